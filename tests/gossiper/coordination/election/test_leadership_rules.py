"""Tests for the rules by which one node claims, keeps and names a role, with an interval of 2 s."""

import math
from typing import Any

import pytest
from engine_cluster import WALL
from scripted_candidate import ROLE, Candidate
from scripted_peers import GENERATION, LOCAL, STRANGER, list_peers

from gossiper.coordination.events import LeaderChanged
from gossiper.coordination.jobs.effects import HigherTokenReported, JobAdded
from gossiper.coordination.roles import Claim, format_rows
from gossiper.core.model.effects import (
    HealthChangeRequested,
    LeaveRequested,
    Notify,
    Publish,
    ShutdownRequested,
    StatusChangeRequested,
    TimerDue,
    Warn,
)
from gossiper.core.model.messages import GossipDigestSyn, Liveness
from gossiper.engine import NodeEvent
from gossiper.limits import TOKEN_MAX

A, B, C, D = list_peers(4)
#: A token that is far ahead of the clock.
HIGH = TOKEN_MAX // 2


def create_candidate(size: int = 0, **settings: Any) -> Candidate:
    node = Candidate(size, interval_ms=2000, **settings)
    node.handle(Publish({"role": ROLE}, 0))
    return node


def create_leader(size: int = 0, **settings: Any) -> Candidate:
    node = create_candidate(size, **settings)
    assert wait_for_claim(node) == 1
    return node


def wait_for_claim(node: Candidate, seconds_max: float = 30) -> float:
    token = node.token
    return node.run_until(lambda: node.token > token, seconds_max)


def list_changes(node: Candidate) -> list[tuple[str, int] | None]:
    events = [effect.event for effect in node.list_effects(Notify)]
    leaders = [event.leader for event in events if isinstance(event, LeaderChanged) and event.role == ROLE]
    return [None if leader is None else (leader.endpoint, leader.token) for leader in leaders]


def test_first_claim_has_a_token_from_the_clock() -> None:
    node = create_leader(2)
    assert 0 < node.token / 1e6 - (WALL + node.seconds) < 1.1
    node.run(5)
    assert (node.claim, list_changes(node)) == (Claim(node.token, node.token, 3), [(LOCAL, node.token)])
    assert (node.leadership.may_start_work(ROLE), node.leadership.may_start_work("other")) == (True, False)
    assert (node.get_metric("gossiper_leadership_claims_total"), node.leadership.list_roles()) == (1, [ROLE])


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("end", [{"STATUS": "shutdown,true"}, {"LEADERSHIP": ""}, {"LEADERSHIP": "", "role": ROLE}])
def test_successor_of_a_leader_that_gave_up_needs_only_replies(end: dict[str, str], *, is_late: bool) -> None:
    node = Candidate(3) if is_late else create_candidate(3)
    node.opinion = Liveness.ALIVE
    node.learn_claim(A, Claim(HIGH, 5))
    node.handle(Publish({"role": ROLE}, 0))
    node.run(5)
    assert (node.claim, node.token, node.list_effects(Warn)) == (None, 0, [])
    node.learn(A, HEALTH="not_serving,", **end)
    assert wait_for_claim(node) == 0
    assert node.token > HIGH


def test_successor_of_a_restarted_leader_needs_only_replies() -> None:
    node = create_candidate(3)
    node.opinion = Liveness.ALIVE
    node.learn_claim(A, Claim(5, 5))
    node.run(1)
    node.apply(A, generation=GENERATION + 2)
    node.handle(TimerDue())
    assert wait_for_claim(node) == 0


@pytest.mark.parametrize(
    ("opinion", "seconds"), [(Liveness.DOWN, 0), (Liveness.ALIVE, math.inf), (Liveness.SUSPECT, math.inf)]
)
def test_silent_leader_is_replaced_only_if_the_others_agree(opinion: Liveness, seconds: float) -> None:
    node = create_candidate(3)
    node.opinion = opinion
    node.learn_claim(A, Claim(5, 5))
    node.run(1)
    node.lose(A)
    assert wait_for_claim(node, 5) == seconds


@pytest.mark.parametrize(
    "events",
    [
        [Publish({"role": "other"}, 0), Publish({"role": ROLE}, 0)],
        [HealthChangeRequested(serving=False), HealthChangeRequested(serving=True)],
        [JobAdded(ROLE, None, math.inf)],
    ],
)
def test_new_candidate_exchanges_digests_and_waits_before_it_claims(events: list[NodeEvent]) -> None:
    node = create_candidate(3)
    node.learn_claim(A, Claim(5, 5))
    node.run(2)
    since = node.seconds
    for event in events:
        node.handle(event)
    node.learn(A, STATUS="shutdown,true")
    assert wait_for_claim(node) == 1
    exchanges = [(round(time - since, 2), peer) for time, peer, _ in node.list_sends(GossipDigestSyn, since)]
    assert sorted(exchanges) == [(0.5, B), (0.5, C)]


def test_stall_does_not_use_up_the_time_for_the_exchanges() -> None:
    node = create_candidate(1)
    node.advance(1.2)
    assert wait_for_claim(node) == 0.5


@pytest.mark.parametrize("has_successor", [False, True])
def test_candidate_that_was_paused_looks_for_a_successor_before_it_claims(*, has_successor: bool) -> None:
    node = create_candidate(3)
    node.learn_claim(A, Claim(5, 5))
    node.run(2)
    node.advance(20)
    since = node.seconds
    node.learn(A, STATUS="shutdown,true")
    node.run(0.4)
    assert {B, C} <= {peer for _, peer, _ in node.list_sends(GossipDigestSyn, since - 0.01)}
    if has_successor:
        node.learn_claim(B, Claim(6, 6))
    node.run(0.2)
    assert node.get_metric("gossiper_leadership_claims_total") == (not has_successor)


def test_pauses_do_not_restart_the_wait_of_a_candidate() -> None:
    node = create_candidate(3)
    for peer in A, B, C:
        node.learn_claim(peer, Claim(has_job=1))
    for _ in range(3):
        node.advance(5)
        node.run(3)
    assert node.token > 0


def test_lone_candidate_claims_although_it_keeps_pausing() -> None:
    node = create_candidate()
    for _ in range(3):
        node.advance(8)
        node.run(0.1)
    assert node.token > 0


def test_roles_that_are_added_together_share_their_exchanges() -> None:
    node = create_candidate(3)
    node.run(0.01)
    node.handle(JobAdded("other", None, math.inf))
    node.run(0.9)
    assert len(node.list_sends(GossipDigestSyn, 0.2)) == 3


def test_candidate_waits_for_each_eligible_peer_that_has_the_job() -> None:
    node = create_candidate(4)
    for peer in node.peers:
        node.learn_claim(peer, Claim(has_job=1))
    node.learn(C, HEALTH="not_serving,")
    node.learn(D, STATUS="LEAVING")
    assert wait_for_claim(node) == 1 + 2 * 4


@pytest.mark.parametrize(("passed_token", "seconds"), [(0, 5), (7, 1)])
def test_order_of_candidates_is_fixed_and_ends_with_those_that_failed(passed_token: int, seconds: int) -> None:
    node = create_candidate(7)
    for peer in node.peers:
        node.learn_claim(peer, Claim(passed_token=passed_token))
    assert wait_for_claim(node) == seconds


@pytest.mark.parametrize(("was_down", "seconds"), [(True, 10), (False, 1)])
def test_claim_waits_for_the_side_of_a_member_that_returns(seconds: int, *, was_down: bool) -> None:
    node = create_candidate(2)
    node.lose(A)
    if was_down:
        node.readmit(A)
    else:
        node.apply(STRANGER, verdict=1)
    assert wait_for_claim(node) == seconds


@pytest.mark.parametrize(
    ("event", "warning_count"),
    [
        (HealthChangeRequested(serving=False, reason="full"), 1),
        (HealthChangeRequested(serving=False), 0),
        (StatusChangeRequested("LEAVING"), 0),
        (Publish({"role": None}, 0), 0),
        (LeaveRequested(), 0),
        (ShutdownRequested(), 0),
    ],
)
def test_leader_that_is_not_eligible_resigns(event: NodeEvent, warning_count: int) -> None:
    node = create_leader(1)
    node.handle(event)
    assert (list_changes(node)[1:], node.count_warnings("resigning")) == ([None], warning_count)
    assert not node.leadership.has_undelivered_resignation


def test_busy_leader_starts_nothing_while_it_drains_and_cannot_delay_leaving() -> None:
    node = create_leader()
    node.leadership.set_busy(ROLE, math.inf)
    node.handle(HealthChangeRequested(serving=False))
    assert (node.token > 0, node.leadership.may_start_work(ROLE)) == (True, False)
    node.handle(StatusChangeRequested("LEAVING"))
    assert not node.token


def test_convicted_leader_resigns() -> None:
    node = create_leader(2)
    node.table.set_verdict(node.table.local, 2)
    node.handle(TimerDue())
    assert node.run_until(lambda: not node.token) == 6


def test_leader_without_a_majority_stops_work_and_then_resigns() -> None:
    node = create_leader(2)
    node.learn(B, role=ROLE)
    node.lose(A, B)
    assert not node.leadership.may_start_work(ROLE)
    assert not node.leadership.has_undelivered_resignation
    assert node.run_until(lambda: not node.token) == 3
    assert node.leadership.has_undelivered_resignation
    node.readmit(A)
    assert (wait_for_claim(node), node.leadership.may_start_work(ROLE)) == (10, True)


@pytest.mark.parametrize("is_leader", [False, True])
def test_replies_of_members_that_are_down_count_only_for_a_leader(*, is_leader: bool) -> None:
    node = create_leader(2) if is_leader else create_candidate(2)
    node.convict(A)
    node.convict(B)
    node.handle(TimerDue())
    node.run(0.5 if is_leader else 1.5)
    assert (node.leadership.may_start_work(ROLE), node.leadership.has_undelivered_resignation) == (is_leader, False)


@pytest.mark.parametrize(("verdict", "seconds"), [(2, 120), (0, 1)])
def test_members_known_only_from_gossip_count_if_confirmed_and_never_for_longer(verdict: int, seconds: int) -> None:
    node = create_candidate()
    node.silent.update((A, B))
    for peer in (A, B):
        node.apply(peer, {"STATUS": "NORMAL"}, verdict=verdict, convicted_seconds=int(WALL))

    def has_claimed_despite_calls() -> bool:
        for peer in (A, B):
            node.state.peers.record_call(node.get_member(peer))
        return bool(node.token)

    assert seconds <= node.run_until(has_claimed_despite_calls, 130) <= seconds + 2


def test_leader_needs_min_members() -> None:
    node = create_leader(1, min_members=2)
    node.lose(A)
    assert (node.token, node.count_warnings("min_members")) == (0, 1)


def test_side_shrinks_immediately_and_grows_with_a_delay() -> None:
    node = create_leader(2)
    node.lose(A)
    node.readmit(A)
    assert node.claim == Claim(node.token, node.token, 2)
    assert node.run_until(lambda: node.claim == Claim(node.token, node.token, 3)) == 20.8


@pytest.mark.parametrize(("rival_size", "side_size"), [(1, 4), (2, 3)])
def test_leader_overrules_a_smaller_side_and_keeps_its_token(rival_size: int, side_size: int) -> None:
    node = create_leader(1)
    token = node.token
    for peer in (B, C, D):
        node.apply(peer, verdict=1)
    node.learn_claim(B, Claim(5, 5, 9))
    node.learn_claim(C, Claim(HIGH, HIGH, rival_size))
    assert (node.claim, node.leadership.may_start_work(ROLE)) == (Claim(HIGH + 1, token, side_size), True)


@pytest.mark.parametrize(
    ("size", "lost_count", "rival", "seconds"),
    [
        (2, 0, Claim(HIGH, HIGH, 2), 0),
        (3, 1, Claim(HIGH, HIGH, 2), 10),
        (3, 2, Claim(HIGH, HIGH, 2), 0),
        # The rival has the older tenure.
        (3, 0, Claim(HIGH, 7, 2), 0),
        (4, 1, Claim(HIGH, 7, 2), 10),
        (4, 2, Claim(HIGH, 7, 2), 0),
        (4, 0, Claim(TOKEN_MAX, HIGH, 1), 10),
    ],
)
def test_leader_gives_way_once_it_cannot_win(size: int, lost_count: int, rival: Claim, seconds: int) -> None:
    node = create_leader(size)
    node.lose(*node.peers[size - lost_count :])
    node.apply(B, {"LEADERSHIP": format_rows({ROLE: Claim(HIGH - 1, 5, 1)}) or ""}, 11)
    node.learn_claim(A, rival)
    assert not node.leadership.may_start_work(ROLE)
    assert (node.run_until(lambda: not node.token), list_changes(node)[1:]) == (seconds, [(A, rival.token)])


@pytest.mark.parametrize("side_size", [1, 2])
@pytest.mark.parametrize("is_rejected", [False, True])
def test_older_tenure_wins_a_tie_unless_the_store_has_rejected_it(side_size: int, *, is_rejected: bool) -> None:
    node = create_leader(2 * side_size - 1)
    token = node.token
    if is_rejected:
        node.handle(HigherTokenReported(ROLE, HIGH))
    node.learn_claim(A, Claim(HIGH, HIGH, side_size))
    assert node.leadership.leaders[ROLE].token == (HIGH if is_rejected else token)


def test_rejected_token_is_renewed_with_a_growing_delay() -> None:
    node, delays = create_leader(), []
    node.handle(HigherTokenReported(ROLE, node.token))
    assert (wait_for_claim(node, 5), node.leadership.may_start_work(ROLE)) == (math.inf, True)
    for pause in (0.3, *[0] * 6, 255, 257):
        node.run(pause)
        node.handle(HigherTokenReported(ROLE, stored_token := node.token + 10**12))
        assert not node.leadership.may_start_work(ROLE)
        delays.append(wait_for_claim(node, 200))
        assert node.token > stored_token
        assert node.claim == Claim(node.token, node.token, 1)
    assert delays == [2, 4, 8, 16, 32, 64, 128, 128, 2]


def test_token_never_exceeds_its_limit() -> None:
    node = create_candidate()
    node.handle(HigherTokenReported(ROLE, TOKEN_MAX))
    node.run(1.1)
    assert (node.token, node.count_warnings("exceed")) == (0, 1)


def test_observer_names_its_leader_until_that_withdraws() -> None:
    node = Candidate(3)
    for peer, ballot in ((A, 5), (C, 6), (B, 7), (A, 0), (B, 8)):
        node.learn_claim(peer, Claim(ballot, ballot))
        node.run(1)
    assert (list_changes(node), node.leadership.list_roles()) == ([(A, 5), (B, 7), (B, 8)], [ROLE])
    for peer in node.peers:
        node.apply(peer, generation=GENERATION + 2)
    node.run(1)
    assert (node.leadership.leaders, node.leadership.list_roles()) == ({}, [])


@pytest.mark.parametrize(("verdict", "seconds"), [(0, 10), (2, 0)])
def test_unreached_claimant_leads_while_it_runs_unless_it_is_convicted(verdict: int, seconds: int) -> None:
    node = Candidate()
    node.silent.add(A)
    node.apply(A, verdict=verdict)
    node.run(2)
    node.state.peers.record_call(node.get_member(A))
    node.learn_claim(A, Claim(5, 5))
    assert node.run_until(lambda: not node.leadership.leaders) == seconds


@pytest.mark.parametrize("other", ["none", "draining local", "local", "peer", "draining leader"])
def test_candidate_is_irreplaceable_if_nobody_else_can_lead(other: str) -> None:
    node = create_candidate(4) if "local" in other else Candidate(4)
    node.handle(HealthChangeRequested(serving=other != "draining local"))
    node.learn(C, role="another role", HEALTH="not_serving,")
    node.learn(A, role=ROLE)
    if other == "peer":
        node.learn(B, role=ROLE)
    if other == "draining leader":
        node.learn_claim(C, Claim(5, 5))
    node.lose(A)
    endpoints = [member.endpoint for member in node.state.peers.probation_waivers]
    assert endpoints == ([A] if other in {"none", "draining local"} else [])


def test_leader_without_the_job_is_reported() -> None:
    node = Candidate(1)
    node.leadership.add_role(ROLE, passed_token=0)
    for has_job, warning_count in ((1, 0), (0, 1)):
        node.learn_claim(A, Claim(5, 5, has_job=has_job))
        assert node.count_warnings(A) == warning_count
