"""Leadership while members join, stop, crash, stop serving and are partitioned."""

import asyncio
from itertools import pairwise

import pytest
from members import DROP_FAULT, Members, cluster_of, end_gossip

from gossiper import AsyncGossiper, Leader, LeaderChanged, Run
from gossiper.coordination.roles import parse_claims
from gossiper.limits import TOKEN_MAX
from gossiper.testing import Crossing, Fault

ROLE = "worker"
WORKERS = (("role", ROLE),)
YEAR_MICROS = 365 * 86_400 * 10**6


def list_claims(cluster: Members) -> list[Leader]:
    """Return the results of the members that consider themselves the leader."""
    return [leader for member in cluster.nodes if (leader := member.leader(ROLE)) and leader.is_local]


def list_named(cluster: Members) -> set[tuple[str, int] | None]:
    leaders = (member.leader(ROLE) for member in cluster.nodes)
    return {None if leader is None else (leader.endpoint, leader.token) for leader in leaders}


async def elect(cluster: Members) -> tuple[AsyncGossiper, int]:
    """Wait until all members name the same leader, and return it and its token."""
    await cluster.wait_until(lambda: len(list_named(cluster)) == len(list_claims(cluster)) == 1)
    (leader,) = list_claims(cluster)
    return cluster.node(leader.endpoint), leader.token


async def assert_leader_stays(cluster: Members, leader: AsyncGossiper, token: int, seconds: int) -> None:
    for _ in range(20 * seconds):
        assert [(claim.endpoint, claim.token) for claim in list_claims(cluster)] == [(leader.endpoint, token)]
        await asyncio.sleep(0.05)


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("seed_count", [1, 5])
@cluster_of(0, metadata=WORKERS)
async def test_cold_start_never_has_two_leaders(cluster: Members, seed_count: int) -> None:
    endpoints = [f"10.0.0.{number}:7000" for number in range(1, 6)]
    async with asyncio.TaskGroup() as tasks:
        for endpoint in endpoints:
            tasks.create_task(cluster.start_node(endpoint, seeds=tuple(endpoints[:seed_count])))
        while len(cluster.nodes) < 5 or None in list_named(cluster):
            assert len(list_claims(cluster)) <= 1
            await asyncio.sleep(0.05)
    assert len(list_named(cluster)) == 1


@cluster_of(1, metadata=WORKERS)
async def test_leader_stays_when_others_join(cluster: Members) -> None:
    leader, token = await elect(cluster)
    for _ in range(6):
        await cluster.start_node()
        await assert_leader_stays(cluster, leader, token, 2)
    assert list_named(cluster) == {(leader.endpoint, token)}


@cluster_of(5, metadata=WORKERS)
async def test_clean_stop_hands_over_at_once_with_a_higher_token(cluster: Members) -> None:
    leader, token = await elect(cluster)
    for _ in range(4):
        await cluster.stop(leader)
        await asyncio.sleep(0.3)
        (claim,) = list_claims(cluster)
        assert list_named(cluster) == {(claim.endpoint, claim.token)}
        assert claim.token > token
        leader, token = cluster.node(claim.endpoint), claim.token


@cluster_of(5, metadata=WORKERS)
async def test_crash_is_followed_by_a_leader_as_soon_as_it_is_detected(cluster: Members) -> None:
    leader, token = await elect(cluster)
    await cluster.crash(leader)
    await asyncio.sleep(0.3)
    (claim,) = list_claims(cluster)
    assert claim.token > token


@cluster_of(1, metadata=WORKERS)
async def test_new_member_does_not_wait_long_for_a_dead_leader(cluster: Members) -> None:
    leader, token = await elect(cluster)
    observer = await cluster.start_node(metadata=())
    await cluster.converged()
    await cluster.crash(leader)
    await cluster.start_node(seeds=(observer.endpoint,))
    await asyncio.sleep(4)
    assert [claim.token > token for claim in list_claims(cluster)] == [True]


@cluster_of(4, metadata=WORKERS)
async def test_candidate_that_never_claims_delays_the_others_by_two_intervals(cluster: Members) -> None:
    leader, _ = await elect(cluster)
    successor = min(
        (node for node in cluster.nodes if node is not leader),
        key=lambda node: node._runner.engine.leadership._find_rank(ROLE),
    )
    successor._runner.engine.leadership.contact._min_members = 99
    await cluster.stop(leader)
    await asyncio.sleep(1.9)
    assert list_claims(cluster) == []
    await asyncio.sleep(0.3)
    assert len(list_claims(cluster)) == 1


@cluster_of(3, metadata=WORKERS)
async def test_leader_resigns_when_it_is_no_longer_eligible(cluster: Members) -> None:
    first, _ = await elect(cluster)
    first.set_health(serving=False)
    assert first.leader(ROLE) is None
    second, _ = await elect(cluster)
    await second.publish({"role": "other"})
    third, token = await elect(cluster)
    assert len({first, second, third}) == 3
    first.set_health(serving=True)
    await assert_leader_stays(cluster, third, token, 5)
    await end_gossip(third)
    assert third.leader(ROLE) is None
    _, token = await elect(cluster)
    await cluster.stop(third)
    await cluster.restart(third)
    await assert_leader_stays(cluster, first, token, 15)


async def assert_majority_keeps_leader(
    cluster: Members, leader: AsyncGossiper, token: int, majority: list[AsyncGossiper], seconds: int
) -> None:
    for _ in range(10 * seconds):
        named = [node.leader(ROLE) for node in majority]
        assert {each and (each.endpoint, each.token) for each in named} == {(leader.endpoint, token)}
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [3, 5, 7, 20, 100])
@pytest.mark.parametrize("minority_size", [1, 3])
@cluster_of(7, metadata=WORKERS)
async def test_larger_side_keeps_its_leader(cluster: Members, minority_size: int, seconds: int) -> None:
    leader, token = await elect(cluster)
    await asyncio.sleep(10)
    minority = [node for node in cluster.nodes if node is not leader][:minority_size]
    majority = [node for node in cluster.nodes if node not in minority]
    cluster.split(minority, majority)
    await assert_majority_keeps_leader(cluster, leader, token, majority, seconds)
    assert len(list_claims(cluster)) == (2 if seconds > 60 else 1)
    cluster.network.heal_all()
    await assert_majority_keeps_leader(cluster, leader, token, majority, 20)
    assert list_named(cluster) == {(leader.endpoint, token)}


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1, 9, 12])
@pytest.mark.parametrize("minority_size", [1, 2])
@cluster_of(0, metadata=WORKERS)
async def test_followers_that_have_just_restarted_count_for_the_leader(
    cluster: Members, minority_size: int, seconds: int
) -> None:
    for _ in range(2 * minority_size + 1):
        await cluster.start_node()
    leader, token = await elect(cluster)
    followers = [node for node in cluster.nodes if node is not leader]
    minority, majority = followers[:minority_size], [leader]
    cluster.split(minority, [leader, *followers[minority_size:]])
    await asyncio.sleep(80)
    for node in followers[minority_size:]:
        await cluster.stop(node)
        majority.append(await cluster.restart(node, seeds=(leader.endpoint,)))
    await asyncio.sleep(seconds)
    cluster.network.heal_all()
    await assert_majority_keeps_leader(cluster, leader, token, majority, 20)


@pytest.mark.slow
@cluster_of(3, metadata=WORKERS)
async def test_side_that_has_grown_since_its_election_keeps_its_leader(cluster: Members) -> None:
    old, _ = await elect(cluster)
    isolated, other = (node for node in cluster.nodes if node is not old)
    endpoints = [f"10.0.1.{number}:7000" for number in range(3)]
    cluster.partition([isolated, *endpoints], [old, other])
    await asyncio.sleep(80)
    side = [isolated, *[await cluster.start_node(endpoint, seeds=(isolated.endpoint,)) for endpoint in endpoints]]
    await asyncio.sleep(15)
    (claim,) = (claim for claim in list_claims(cluster) if claim.endpoint != old.endpoint)
    cluster.network.heal_all()
    await assert_majority_keeps_leader(cluster, isolated, claim.token, side, 30)
    assert len(list_claims(cluster)) == 1


@pytest.mark.parametrize("seconds", [7, 8, 9, 10, 12, 16, 25, 80])
@cluster_of(3, metadata=WORKERS, min_members=2)
async def test_former_leader_does_not_claim_while_the_partition_heals(cluster: Members, seconds: int) -> None:
    old, _ = await elect(cluster)
    await asyncio.sleep(15)
    majority = [node for node in cluster.nodes if node is not old]
    cluster.split([old], majority)
    await asyncio.sleep(seconds)
    (claim,) = (claim for claim in list_claims(cluster) if claim.endpoint != old.endpoint)
    cluster.network.heal_all()
    await assert_majority_keeps_leader(cluster, cluster.node(claim.endpoint), claim.token, majority, 20)


@pytest.mark.slow
@cluster_of(5, metadata=WORKERS)
async def test_leader_on_the_smaller_side_resigns_and_does_not_return(cluster: Members) -> None:
    old, old_token = await elect(cluster)
    other, *majority = (node for node in cluster.nodes if node is not old)
    cluster.split([old, other], majority)
    await asyncio.sleep(20)
    (claim,) = list_claims(cluster)
    assert claim.token > old_token
    cluster.network.heal_all()
    await assert_leader_stays(cluster, cluster.node(claim.endpoint), claim.token, 20)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_leader", [True, False])
@cluster_of(5, metadata=WORKERS)
async def test_survivors_lead_a_minute_after_most_hosts_are_lost(cluster: Members, *, keeps_leader: bool) -> None:
    old, _ = await elect(cluster)
    nodes = sorted(cluster.nodes, key=lambda node: (node is old) != keeps_leader)
    survivors = nodes[:2]
    cluster.split(survivors, nodes[2:])
    await asyncio.sleep(55)
    assert not any((leader := node.leader(ROLE)) and leader.is_local for node in survivors)
    await asyncio.sleep(20)
    assert sum(bool((leader := node.leader(ROLE)) and leader.is_local) for node in survivors) == 1
    await cluster.heal()


@pytest.mark.slow
@cluster_of(5, metadata=WORKERS)
async def test_smaller_side_fills_no_vacancy_before_it_has_noticed_the_partition(cluster: Members) -> None:
    old, _ = await elect(cluster)
    other, *majority = (node for node in cluster.nodes if node is not old)
    for node in majority:
        node.set_health(serving=False)  # The smaller side then has the first candidate in line.
    await asyncio.sleep(1)
    cluster.split([old, other], majority)
    old.set_health(serving=False)
    for _ in range(500):
        await asyncio.sleep(0.1)
        assert list_claims(cluster) == []
    await cluster.heal()
    assert (await elect(cluster))[0] is other


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [6, 15, 45, 90])
@cluster_of(5, metadata=WORKERS)
async def test_restart_on_the_smaller_side_neither_shortens_nor_extends_the_minute(
    cluster: Members, seconds: int
) -> None:
    leader, token = await elect(cluster)
    restarted, observer, *others = (node for node in cluster.nodes if node is not leader)
    await observer.publish({"role": "observer"})
    cluster.split([restarted, observer], [leader, *others])
    split_at = now()
    await asyncio.sleep(seconds)
    await cluster.stop(restarted)
    await cluster.start_node(restarted.endpoint, seeds=(observer.endpoint,))
    await assert_leader_stays(cluster, leader, token, int(split_at + 60 - now()))
    await asyncio.sleep(15)
    assert restarted.endpoint in {claim.endpoint for claim in list_claims(cluster)}
    await cluster.heal()


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [True, False])
@cluster_of(7, metadata=WORKERS)
async def test_first_replies_after_a_partition_do_not_elect_the_smaller_side(
    cluster: Members, *, is_restarted: bool
) -> None:
    old, _ = await elect(cluster)
    followers = [node for node in cluster.nodes if node is not old]
    minority_size = 3 if is_restarted else 2
    cluster.split(followers[:minority_size], [old, *followers[minority_size:]])
    await asyncio.sleep(15)
    await cluster.stop(old)
    if is_restarted:
        await cluster.start_node(old.endpoint, seeds=(followers[-1].endpoint,))
    await asyncio.sleep(10)
    (claim,) = list_claims(cluster)
    minority = {node.endpoint for node in followers[:minority_size]}

    def pass_only_polls(crossing: Crossing) -> Fault | None:
        is_across = (crossing.origin in minority) != (crossing.destination in minority)
        return DROP_FAULT if is_across and crossing.method != "view_request" else None

    cluster.network.heal_all()
    cluster.network.faults = pass_only_polls
    await assert_leader_stays(cluster, cluster.node(claim.endpoint), claim.token, 10)
    await cluster.heal()


@cluster_of(5, metadata=WORKERS)
async def test_leader_stays_when_all_followers_return_from_a_crash(cluster: Members) -> None:
    leader, token = await elect(cluster)
    followers = [node for node in cluster.nodes if node is not leader]
    for node in followers:
        await cluster.kill(node)
    await asyncio.sleep(12)
    await asyncio.gather(*(cluster.start_node(node.endpoint, seeds=(leader.endpoint,)) for node in followers))
    await assert_leader_stays(cluster, leader, token, 5)


@pytest.mark.slow
@cluster_of(7)
async def test_candidate_that_reaches_most_members_only_through_a_relay_leads_after_a_minute(cluster: Members) -> None:
    candidate, _, flapping, *others = cluster.nodes
    for other in others:
        cluster.network.cut(candidate.endpoint, other.endpoint)
    await candidate.publish(dict(WORKERS))
    await asyncio.sleep(20)
    cluster.pause(flapping)  # Its return delays a claim, but must not restart the minute.
    await asyncio.sleep(15)
    cluster.resume(flapping)
    await asyncio.sleep(23)
    assert list_claims(cluster) == []
    await asyncio.sleep(10)
    (claim,) = list_claims(cluster)
    await assert_leader_stays(cluster, candidate, claim.token, 10)
    await cluster.heal()


@pytest.mark.slow
@cluster_of(7, metadata=WORKERS)
async def test_members_that_have_exited_do_not_count_against_the_rest(cluster: Members) -> None:
    leader, token = await elect(cluster)
    for node in [node for node in cluster.nodes if node is not leader][:4]:
        await cluster.kill(node)
    await assert_leader_stays(cluster, leader, token, 15)
    await cluster.kill(leader)
    await asyncio.sleep(3)
    assert len(list_claims(cluster)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_substitute", [True, False])
@cluster_of(4)
async def test_probation_gives_way_only_if_there_is_no_substitute(cluster: Members, *, has_substitute: bool) -> None:
    others = list(cluster.nodes)
    flapping = await cluster.start_node(metadata=WORKERS)
    if has_substitute:
        await others[0].publish(dict(WORKERS))
    for seconds in (15, 40, 60, 20):
        cluster.split([flapping], others)
        await asyncio.sleep(20)  # Its watcher would learn to expect a shorter silence.
        cluster.network.heal_all()
        await asyncio.sleep(seconds)
    assert len(list_claims(cluster)) == 1
    assert others[1].is_alive(flapping.endpoint) != has_substitute
    await asyncio.sleep(130)


@pytest.mark.slow
@cluster_of(5, metadata=WORKERS, min_members=3)
async def test_minority_does_not_lead(cluster: Members) -> None:
    old, _ = await elect(cluster)
    other, *majority = (node for node in cluster.nodes if node is not old)
    cluster.split([old, other], majority)
    await asyncio.sleep(60)
    assert (old.leader(ROLE), other.leader(ROLE), len(list_claims(cluster))) == (None, None, 1)
    await cluster.heal()


async def assert_cut_off_leader_is_replaced(cluster: Members, *, sends: bool, receives: bool) -> None:
    old, _ = await elect(cluster)
    others = [node for node in cluster.nodes if node is not old]
    for other in others:
        if not sends:
            cluster.network.cut(old.endpoint, other.endpoint, both=False)
        if not receives:
            cluster.network.cut(other.endpoint, old.endpoint, both=False)
    await asyncio.sleep(30)
    (claim,) = list_claims(cluster)
    assert claim.endpoint != old.endpoint
    await assert_leader_stays(cluster, cluster.node(claim.endpoint), claim.token, 60)
    await cluster.heal()


@pytest.mark.slow
@pytest.mark.parametrize(("sends", "receives"), [(True, False), (False, True), (False, False)])
@cluster_of(3, metadata=WORKERS, min_members=2)
async def test_leader_that_gets_no_replies_is_replaced(cluster: Members, *, sends: bool, receives: bool) -> None:
    await assert_cut_off_leader_is_replaced(cluster, sends=sends, receives=receives)


@pytest.mark.slow
@cluster_of(5, metadata=WORKERS, min_members=3, failure_detection="heartbeats")
async def test_leader_that_reaches_its_majority_through_one_peer_stays(cluster: Members) -> None:
    """Without monitors, only the randomly chosen peers of a round reply, and those can all be unreachable."""
    leader, token = await elect(cluster)
    for other in [node for node in cluster.nodes if node is not leader][1:]:
        cluster.network.cut(leader.endpoint, other.endpoint)
    await assert_leader_stays(cluster, leader, token, 300)
    await cluster.heal()


@cluster_of(5, metadata=WORKERS, min_members=3)
async def test_idle_leader_does_not_depend_on_the_peer_that_replied_last(cluster: Members) -> None:
    leader, _ = await elect(cluster)
    await asyncio.sleep(30)
    freshness, ages = leader._runner.engine.freshness, []
    for _ in range(120):
        await asyncio.sleep(0.25)
        ages.append(now() - freshness.replied_at)
    assert max(ages) <= 5.1, "the call to that peer must remain a second attempt"


@cluster_of(2, metadata=WORKERS, min_members=2)
async def test_leader_says_why_it_resigns(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    leader, _ = await elect(cluster)
    await cluster.stop(next(node for node in cluster.nodes if node is not leader))
    await cluster.wait_until(lambda: "in contact with 1 member, but min_members is 2" in caplog.text)


@pytest.mark.slow
@cluster_of(5, metadata=WORKERS, min_members=3)
async def test_silent_suspects_do_not_count_as_members(cluster: Members) -> None:
    old, _ = await elect(cluster)
    other, *majority = (node for node in cluster.nodes if node is not old)
    cluster.split([old, other], majority)
    cluster.network.faults = lambda crossing: DROP_FAULT if crossing.method == "suspicion" else None
    await asyncio.sleep(30)
    assert len(old.members(alive=True)) >= 3, "without votes, nobody can convict a member"
    assert not {claim.endpoint for claim in list_claims(cluster)} & {old.endpoint, other.endpoint}
    await cluster.heal()


@pytest.mark.parametrize(
    ("endpoint", "seed", "seconds"),
    [
        ("10.0.0.1:7000", "10.0.0.2:7000", 30.5),
        ("10.0.0.1:7000", "10.0.0.1:7001-7063", 3.5),
        ("10.0.0.1:7000", "10.0.0.1:7000", 3.5),
        ("127.0.0.1:7000", "127.0.0.1:7001", 3.5),
        ("127.0.0.1:7000", "127.0.0.1:7001-7063", 0.5),
        ("127.0.0.1:7000", "127.0.0.1:7000", 0.5),
    ],
)
@cluster_of(0, metadata=WORKERS)
async def test_member_with_other_seeds_searches_before_it_leads_alone(
    cluster: Members, endpoint: str, seed: str, seconds: float
) -> None:
    member = await cluster.start_node(endpoint, seeds=(endpoint, seed))
    await asyncio.sleep(seconds - 0.1)
    assert member.leader(ROLE) is None
    await asyncio.sleep(0.2)
    assert list_claims(cluster)


@pytest.mark.parametrize("has_led_alone", [False, True])
@cluster_of(3, metadata=WORKERS)
async def test_member_that_nobody_can_reach_does_not_lead(cluster: Members, *, has_led_alone: bool) -> None:
    old, _ = await elect(cluster)
    endpoint, others = "10.0.0.9:7000", cluster.nodes
    cluster.block_calls_to(endpoint)
    if has_led_alone:
        for node in others:
            cluster.network.cut(node.endpoint, endpoint)
    hidden = await cluster.start_node(endpoint, seeds=(endpoint, *(node.endpoint for node in others)))
    await asyncio.sleep(15)
    assert any(claim.endpoint == endpoint for claim in list_claims(cluster)) == has_led_alone
    cluster.network.heal_all()
    await asyncio.sleep(30)
    await cluster.stop(cluster.node(list_claims(cluster)[0].endpoint) if has_led_alone else old)
    await asyncio.sleep(10)
    assert (await elect(cluster))[0] is not hidden
    await cluster.stop(hidden)


@pytest.mark.slow
@cluster_of(3, metadata=WORKERS)
async def test_leader_is_not_displaced_by_a_member_that_cannot_reach_it(cluster: Members) -> None:
    leader, token = await elect(cluster)
    seed = next(node for node in cluster.nodes if node is not leader)
    cluster.network.cut(leader.endpoint, "10.0.0.9:7000")
    new = await cluster.start_node("10.0.0.9:7000", seeds=(seed.endpoint,))
    await assert_leader_stays(cluster, leader, token, 60)
    assert list_named(cluster) == {(leader.endpoint, token)}
    await cluster.stop(new)


@cluster_of(1, metadata=WORKERS)
async def test_rejected_leader_claims_again_with_a_growing_delay(cluster: Members) -> None:
    leader, token = await elect(cluster)
    leader.report_higher_token(ROLE, token)
    leader.report_higher_token("another role", TOKEN_MAX // 2)
    await assert_leader_stays(cluster, leader, token, 2)
    delays = []
    for pause in (*[0] * 8, 129):
        await asyncio.sleep(pause)
        stored, reported_at = list_claims(cluster)[0].token + YEAR_MICROS, now()
        while list_claims(cluster)[0].token <= stored:
            leader.report_higher_token(ROLE, stored)
            await asyncio.sleep(0.25)
        delays.append(int(now() - reported_at + 0.01))
    assert delays == [1, 2, 4, 8, 16, 32, 64, 64, 1]


@cluster_of(2, metadata=WORKERS)
async def test_events_name_the_current_leader_and_every_change(cluster: Members) -> None:
    leader, token = await elect(cluster)
    (follower,) = (node for node in cluster.nodes if node is not leader)
    events = follower.events()
    await cluster.stop(leader)
    await asyncio.sleep(1)
    await cluster.stop(follower)
    changes = [event.leader async for event in events if isinstance(event, LeaderChanged)]
    assert [change and (change.is_local, change.token > token) for change in changes] == [
        (False, False),
        (True, True),
        None,
    ]


@pytest.mark.parametrize(
    "value",
    [
        "",
        "[",
        "[1]",
        "[" * 9999,
        '{"a": 1}',
        '{"a": [1]}',
        '{"": [1, 1, 1, 1, 1]}',
        '{"\\ud800": [1, 1, 1, 1, 1]}',
        *(f'{{"a": [1, {number}, 1, 1, 1]}}' for number in ("true", -1, 2**53)),
    ],
)
def test_malformed_claim_is_ignored(value: str) -> None:
    assert parse_claims(value) == {}


def test_claims_are_limited_in_number_and_size() -> None:
    def format_claims(count: int) -> str:
        return "{" + ",".join(f'"{number:064}": {[2**53 - 1] * 5}' for number in range(count)) + "}"

    assert [len(parse_claims(format_claims(count))) for count in (17, 18)] == [17, 0]


@pytest.mark.parametrize("is_clean", [True, False])
@cluster_of(1, metadata=WORKERS)
async def test_members_stay_together_if_their_seed_goes_as_soon_as_they_have_started(
    cluster: Members, *, is_clean: bool
) -> None:
    (seed,) = cluster.nodes
    await asyncio.gather(*(cluster.start_node() for _ in range(3)))
    await (cluster.stop if is_clean else cluster.kill)(seed)
    await cluster.converged()
    await elect(cluster)


# -- members that are not candidates -----------------------------------------------------------------------------------


async def start_two_workers_and_five_others(
    cluster: Members, **settings: int
) -> tuple[AsyncGossiper, AsyncGossiper, list[AsyncGossiper], int]:
    """Return the leader, the other candidate, the members that are not candidates, and the token."""
    others = [await cluster.start_node(**settings) for _ in range(5)]
    workers = [await cluster.start_node(metadata=WORKERS, **settings) for _ in range(2)]
    await cluster.converged()
    leader, token = await elect(cluster)
    return leader, workers[workers[0] is leader], others, token


@pytest.mark.slow
@pytest.mark.parametrize("other_candidate", ["running", "stopped", "killed"])
@cluster_of(0)
async def test_leader_stays_in_a_minority_if_no_candidate_is_on_the_other_side(
    cluster: Members, other_candidate: str
) -> None:
    leader, worker, others, token = await start_two_workers_and_five_others(cluster)
    if other_candidate != "running":
        await (cluster.stop if other_candidate == "stopped" else cluster.kill)(worker)
    cluster.partition(others, [member for member in cluster.nodes if member not in others])
    await assert_leader_stays(cluster, leader, token, 40)
    await cluster.heal()
    await assert_leader_stays(cluster, leader, token, 30)
    assert list_named(cluster) == {(leader.endpoint, token)}


@pytest.mark.slow
@cluster_of(0)
async def test_job_keeps_running_in_a_minority_that_has_all_candidates(cluster: Members) -> None:
    leader, worker, others, _ = await start_two_workers_and_five_others(cluster)
    periods: list[float] = []

    async def job(run: Run) -> None:
        periods.append(run.period.timestamp())

    leader.run_periodically("report", job, interval_seconds=2)
    await cluster.wait_until(lambda: bool(periods))
    cluster.partition(others, [leader, worker])
    await asyncio.sleep(40)
    assert len(periods) >= 20
    assert {later - earlier for earlier, later in pairwise(periods)} == {2}


@pytest.mark.slow
@cluster_of(0)
async def test_leader_in_a_minority_resigns_if_one_candidate_is_on_the_other_side(cluster: Members) -> None:
    leader, worker, others, token = await start_two_workers_and_five_others(cluster)
    cluster.partition([worker, *others[1:]], [leader, others[0]])
    await asyncio.sleep(30)
    assert [(claim.endpoint, claim.token > token) for claim in list_claims(cluster)] == [(worker.endpoint, True)]


@pytest.mark.slow
@cluster_of(0)
async def test_min_members_applies_to_a_minority_that_has_all_candidates(cluster: Members) -> None:
    leader, worker, others, _ = await start_two_workers_and_five_others(cluster, min_members=3)
    cluster.partition(others, [leader, worker])
    await asyncio.sleep(30)
    assert list_claims(cluster) == []


@pytest.mark.slow
@cluster_of(0)
async def test_minority_that_has_all_candidates_fills_no_vacancy_at_first(cluster: Members) -> None:
    leader, worker, others, _ = await start_two_workers_and_five_others(cluster)
    cluster.partition(others, [leader, worker])
    await asyncio.sleep(15)
    await cluster.stop(leader)
    await asyncio.sleep(20)
    assert list_claims(cluster) == []
    await cluster.wait_until(lambda: bool(list_claims(cluster)), timeout_seconds=90)


@pytest.mark.slow
@cluster_of(0)
async def test_candidate_that_starts_on_the_other_side_leads_too_until_the_partition_heals(cluster: Members) -> None:
    leader, worker, others, _ = await start_two_workers_and_five_others(cluster)
    cluster.partition(others, [leader, worker])
    await others[0].publish(dict(WORKERS))
    await cluster.wait_until(lambda: len(list_claims(cluster)) == 2)
    await cluster.heal()
    await elect(cluster)
