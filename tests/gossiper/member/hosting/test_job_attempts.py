"""Tests for the attempts of jobs: their records, delays, timeouts, guards and schedules."""

import asyncio
import itertools
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from job_periods import LONG_SECONDS, compute_long_interval
from members import Members, cluster_of

from gossiper import AsyncGossiper, GossipConfig, Gossiper, Run, Tenure
from gossiper.member.hosting.jobs import build_schedule
from gossiper.testing import VirtualClock
from gossiper_tools.kvstore.devcluster.children import reserve_port

DAY = 86_400
Behavior = Callable[[AsyncGossiper], Awaitable[object]]


class Job:
    """A job that records its starts, and then does what ``behavior`` does."""

    def __init__(self, behavior: Behavior | None = None, **schedule: Any) -> None:
        self.behavior, self.schedule = behavior, schedule
        if "cron" not in schedule:
            schedule.setdefault("interval_seconds", LONG_SECONDS)
        self.runs: list[Run] = []
        self.members: list[AsyncGossiper] = []
        self.times: list[float] = []
        self.finished_count = 0

    def add_to(self, *members: AsyncGossiper) -> Job:
        for member in members:
            member.run_periodically("job", partial(self.run, member), **self.schedule)
        return self

    async def run(self, member: AsyncGossiper, run: Any) -> None:
        self.runs.append(run)
        self.members.append(member)
        self.times.append(asyncio.get_running_loop().time())
        if self.behavior is not None:
            await self.behavior(member)
        self.finished_count += 1

    @property
    def gaps(self) -> list[float]:
        return [later - earlier for earlier, later in itertools.pairwise(self.times)]


async def fail(_member: AsyncGossiper) -> None:
    raise RuntimeError


def count(members: tuple[AsyncGossiper, ...], name: str) -> float:
    return sum(member.metrics.value(f"gossiper_job_periods_{name}_total", role="job") for member in members)


@pytest.mark.slow
@cluster_of(5)
async def test_job_that_kills_its_member_gets_three_attempts(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    job = Job(cluster.kill).add_to(*cluster.nodes)
    await asyncio.sleep(300)
    assert [run.attempt for run in job.runs] == [1, 2, 3]
    assert len({run.period for run in job.runs}) == 1
    assert 10 < job.gaps[0] < 60 < job.gaps[1]
    assert count(cluster.nodes, "abandoned") == 1
    assert "abandoned" in caplog.text
    assert {member.jobs()[0].outcome for member in cluster.nodes} == {"abandoned"}
    assert cluster.nodes[0].jobs()[0].overdue_seconds > 290


@pytest.mark.slow
@pytest.mark.parametrize("is_periodic", [True, False])
@cluster_of(7)
async def test_frequent_job_that_kills_its_member_is_slowed_down(cluster: Members, *, is_periodic: bool) -> None:
    job = Job(cluster.kill, interval_seconds=1)
    for member in cluster.nodes:
        if is_periodic:
            job.add_to(member)
        else:
            member.run_while_leader("job", partial(job.run, member))
    await asyncio.sleep(100)
    assert len(job.runs) == 5


@cluster_of(1)
async def test_attempts_are_counted_across_restarts_of_a_lone_member(cluster: Members) -> None:
    (member,), job = cluster.nodes, Job(cluster.kill)
    for _ in range(5):
        job.add_to(member)
        await asyncio.sleep(70)
        await cluster.kill(member)
        member = await cluster.restart(member)
    assert [run.attempt for run in job.runs] == [1, 2, 3]


@cluster_of(3)
async def test_finished_run_is_remembered_by_every_disk(cluster: Members) -> None:
    members = cluster.nodes
    job = Job().add_to(*members)
    await asyncio.sleep(5)
    for member in members:
        await cluster.kill(member)
    follower = next(member for member in members if member not in job.members)
    job.add_to(restarted := await cluster.restart(follower))
    await asyncio.sleep(100)
    assert (restarted.jobs()[0].leader is not None, len(job.runs)) == (True, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, 20])
@cluster_of(3)
async def test_drain_hands_the_role_over_after_the_run(cluster: Members, seconds: int) -> None:
    async def drain(member: AsyncGossiper) -> None:
        member.set_health(serving=False)
        await asyncio.sleep(seconds)

    job = Job(drain).add_to(*cluster.nodes)
    await asyncio.sleep(100)
    leader = cluster.nodes[0].leader("job")
    assert (len(job.runs), job.finished_count) == (1, 1)
    assert leader is not None
    assert leader.endpoint != job.members[0].endpoint


@cluster_of(2)
async def test_member_that_hangs_during_a_run_loses_the_role_after_the_period(cluster: Members) -> None:
    async def hang_once(member: AsyncGossiper) -> None:
        if len(job.runs) == 1:
            member.set_health(serving=False)
            await asyncio.Event().wait()

    job = Job(hang_once, interval_seconds=30).add_to(*cluster.nodes)
    await asyncio.sleep(80)
    assert job.finished_count > 0


@pytest.mark.slow
@cluster_of(3)
async def test_failing_leader_passes_the_role_to_each_other_candidate(cluster: Members) -> None:
    async def fail_on_two_members(member: AsyncGossiper) -> None:
        if member in list(dict.fromkeys(job.members))[:2]:
            raise RuntimeError

    job = Job(fail_on_two_members, interval_seconds=5).add_to(*cluster.nodes)
    await asyncio.sleep(60)
    assert [len(list(group)) for _, group in itertools.groupby(job.members)] == [2, 2, job.finished_count]
    assert count(cluster.nodes, "abandoned") == 4


@cluster_of(1)
async def test_failing_leader_without_a_substitute_keeps_its_tenure(cluster: Members) -> None:
    job = Job(fail).add_to(*cluster.nodes)
    await asyncio.sleep(200)
    assert job.gaps == pytest.approx([10, 60, 120], abs=0.1)
    assert len({run.token for run in job.runs}) == 1


@cluster_of(1)
async def test_coroutine_is_cancelled_at_its_timeout(cluster: Members) -> None:
    job = Job(lambda _: asyncio.sleep(6 if len(job.runs) == 1 else 4), timeout_seconds=5)
    job.add_to(*cluster.nodes)
    await asyncio.sleep(11)
    (report,) = cluster.nodes[0].jobs()
    assert (report.outcome, job.runs[0].is_active) == ("timed_out", False)
    await asyncio.sleep(100)
    assert job.gaps == pytest.approx([15], abs=0.1)
    assert job.finished_count == 1


@cluster_of(1)
async def test_skipped_periods_are_logged_and_counted(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    job = Job(lambda _: asyncio.sleep(35 if len(job.runs) == 2 else 0), interval_seconds=10).add_to(*cluster.nodes)
    await asyncio.sleep(70)
    assert (job.runs[2].period - job.runs[1].period, count(cluster.nodes, "skipped")) == (timedelta(seconds=30), 2)
    assert "skipped" in caplog.text


@pytest.mark.slow
@cluster_of(3)
async def test_leader_that_gets_no_reply_starts_no_run(cluster: Members) -> None:
    job = Job(interval_seconds=1).add_to(*cluster.nodes)
    await asyncio.sleep(10)
    leader = job.members[0]
    cluster.split([leader], [member for member in cluster.nodes if member is not leader])
    await asyncio.sleep(2.1)
    run_count = len(job.runs)
    await asyncio.sleep(30)
    assert len(job.runs) > run_count
    assert leader not in job.members[run_count:]
    await cluster.heal()


@pytest.mark.slow
@cluster_of(2)
async def test_clock_that_is_a_little_behind_repeats_nothing(cluster: Members) -> None:
    job = Job(interval_seconds=3600).add_to(*cluster.nodes)
    await asyncio.sleep(5)
    for clock in cluster.clocks.values():
        clock.offset_seconds -= 600
    await cluster.stop(job.members[0])
    await asyncio.sleep(700)
    assert len(job.runs) == 1


@pytest.mark.slow
@cluster_of(2)
async def test_cron_job_waits_for_its_time_and_is_reported(cluster: Members) -> None:
    member, observer = cluster.nodes
    job = Job(cron="5 9 * * *", timezone="Europe/Paris").add_to(member)
    start = datetime(2027, 1, 15, 8, 5, tzinfo=UTC)  # Virtual time starts five minutes earlier.
    await asyncio.sleep(100)
    assert [(report.outcome, report.next_run_at) for report in observer.jobs()] == [("scheduled", start)]
    await asyncio.sleep(300)
    assert [run.period.isoformat() for run in job.runs] == ["2027-01-15T09:05:00+01:00"]
    (report,) = observer.jobs()
    assert (report.outcome, report.period, report.overdue_seconds) == ("succeeded", start, 0)
    assert report.next_run_at == start + timedelta(days=1)


@pytest.mark.parametrize(
    ("cron", "day", "expected"),
    [
        ("30 2 * * *", "2027-03-27", ["27 02:30+0100", "28 03:00+0200", "29 02:30+0200"]),
        ("30 2 * * *", "2027-10-30", ["30 02:30+0200", "31 02:30+0200", "01 02:30+0100"]),
        ("30 * * * *", "2027-03-28T01:00", ["28 01:30+0100", "28 03:30+0200", "28 04:30+0200"]),
        ("30 * * * *", "2027-10-31T02:00", ["31 02:30+0200", "31 02:30+0100", "31 03:30+0100"]),
    ],
)
def test_cron_periods_follow_each_other_across_daylight_saving_time(cron: str, day: str, expected: list[str]) -> None:
    zone = ZoneInfo("Europe/Paris")
    schedule = build_schedule(None, cron, "Europe/Paris", 0, 1.0)
    first_ms = int(1000 * datetime.fromisoformat(day).replace(tzinfo=zone).timestamp())
    times_ms = range(first_ms, first_ms + 3 * DAY * 1000, 450_000)
    periods = [schedule.find_period(now_ms) for now_ms in times_ms]
    assert all(start_ms <= now_ms < end_ms for now_ms, (start_ms, end_ms) in zip(times_ms, periods, strict=True))
    periods = list(dict.fromkeys(periods))
    assert all(earlier[1] == later[0] for earlier, later in itertools.pairwise(periods))
    assert [f"{datetime.fromtimestamp(start / 1000, zone):%d %H:%M%z}" for start, _ in periods[1:4]] == expected


@cluster_of(1)
async def test_changed_schedule_is_not_reported_as_overdue(cluster: Members) -> None:
    (member,) = cluster.nodes
    Job(interval_seconds=10).add_to(member)
    await asyncio.sleep(5)
    await cluster.stop(member)
    job = Job().add_to(member := await cluster.restart(member))
    await asyncio.sleep(100)
    assert (job.runs, member.jobs()[0].overdue_seconds) == ([], 0)


@cluster_of(1)
async def test_changed_cron_expression_waits_for_its_next_match(cluster: Members) -> None:
    (member,) = cluster.nodes
    Job(cron="0 8 * * *").add_to(member)
    await asyncio.sleep(200)
    await cluster.stop(member)
    job = Job(cron="1 8 * * *").add_to(member := await cluster.restart(member))
    await asyncio.sleep(10)
    assert (job.runs, member.jobs()[0].outcome) == ([], "succeeded")


@pytest.mark.slow
@cluster_of(5, metadata={"role": "job"})
async def test_leader_without_the_job_is_reported_and_is_succeeded_by_a_member_that_has_it(
    cluster: Members, caplog: pytest.LogCaptureFixture
) -> None:
    await asyncio.sleep(5)
    job = Job().add_to(await cluster.start_node())
    await asyncio.sleep(5)
    leader = cluster.nodes[0].leader("job")
    assert leader is not None
    assert (job.runs, "no such job" in caplog.text) == ([], True)
    await cluster.stop(cluster.node(leader.endpoint))
    await asyncio.sleep(1)
    assert job.finished_count == 1


@cluster_of(2)
async def test_function_that_outlasts_its_tenure_does_not_block_the_role(cluster: Members) -> None:
    async def outlast(member: AsyncGossiper) -> None:
        if len(job.runs) == 1:
            member.report_higher_token("job", job.runs[0].token + 1)
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(100)
            await asyncio.sleep(100)

    job = Job(outlast).add_to(*cluster.nodes)
    await asyncio.sleep(30)
    assert (len(set(job.members)), job.finished_count) == (2, 1)


@cluster_of(1)
async def test_loop_that_fails_after_a_long_time_is_not_taken_for_lost(cluster: Members) -> None:
    async def fail_later(member: AsyncGossiper) -> None:
        await asyncio.sleep(100 if len(job.runs) == 2 else 0 if len(job.runs) < 5 else 1000)
        await fail(member)

    (member,), job = cluster.nodes, Job(fail_later)
    member.run_while_leader("job", partial(job.run, member))
    await asyncio.sleep(150)
    assert job.gaps == pytest.approx([1, 102, 1, 2], abs=0.1)


@cluster_of(1)
async def test_coroutine_that_swallows_its_cancellation_has_not_succeeded(cluster: Members) -> None:
    async def swallow(_member: AsyncGossiper) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(100)

    job = Job(swallow, timeout_seconds=1, retries=2).add_to(*cluster.nodes)
    await asyncio.sleep(100)
    assert (len(job.runs), cluster.nodes[0].jobs()[0].outcome) == (3, "abandoned")


@cluster_of(1)
async def test_every_abandoned_period_is_logged(cluster: Members, caplog: pytest.LogCaptureFixture) -> None:
    Job(fail, interval_seconds=5).add_to(*cluster.nodes)
    await asyncio.sleep(30)
    assert caplog.text.count("abandoned") == count(cluster.nodes, "abandoned") > 3


@cluster_of(0)
async def test_periods_differ_when_the_clocks_go_back(cluster: Members) -> None:
    clock = VirtualClock()
    clock.offset_seconds = datetime(2027, 10, 31, 0, 30, tzinfo=UTC).timestamp() - clock.now().wall
    job = Job(cron="30 * * * *", timezone="Europe/Paris").add_to(await cluster.start_node(clock=clock.now))
    await asyncio.sleep(5)
    clock.offset_seconds += 3600
    await asyncio.sleep(5)
    assert [f"{period:%H:%M}" for period in {run.period for run in job.runs}] == ["02:30", "02:30"]


@pytest.mark.slow
@cluster_of(3)
async def test_run_is_reported_as_running_after_an_isolated_member_has_given_up(cluster: Members) -> None:
    job = Job(lambda member: asyncio.sleep(300) if member is job.members[0] else fail(member), retries=2)
    job.add_to(*cluster.nodes)
    await asyncio.sleep(15)
    isolated = next(member for member in cluster.nodes if member is not job.members[0])
    cluster.split([isolated], [member for member in cluster.nodes if member is not isolated])
    await asyncio.sleep(160)
    assert isolated.jobs()[0].outcome == "abandoned"
    cluster.network.heal_all()
    for seconds, outcome in ((20, "running"), (120, "succeeded")):
        await asyncio.sleep(seconds)
        assert {member.jobs()[0].outcome for member in cluster.nodes} == {outcome}


@cluster_of(2)
async def test_attempt_of_the_only_candidate_is_reported_as_lost_after_its_crash(cluster: Members) -> None:
    member, observer = cluster.nodes
    Job(cluster.kill).add_to(member)
    await asyncio.sleep(30)
    (report,) = observer.jobs()
    assert (report.outcome, report.leader, report.overdue_seconds > 20) == ("lost", None, True)


@cluster_of(2)
@pytest.mark.parametrize("is_periodic", [False, True])
async def test_crashed_attempt_is_reported_as_lost_under_a_leader_without_the_job(
    cluster: Members, is_periodic: bool
) -> None:
    member, observer = cluster.nodes
    job = Job(lambda _: asyncio.sleep(DAY))
    if is_periodic:
        job.add_to(member)
    else:
        member.run_while_leader("job", partial(job.run, member))
    await asyncio.sleep(5)
    successor = await cluster.start_node(metadata={"role": "job"})
    assert observer.jobs()[0].outcome == "running"
    await cluster.kill(member)
    await asyncio.sleep(30)
    for (report,) in (observer.jobs(), successor.jobs()):
        assert report.leader is not None
        assert (report.outcome, report.overdue_seconds > 30) == ("lost", is_periodic)


@pytest.mark.slow
@cluster_of(4)
@pytest.mark.parametrize("does_crash", [False, True])
async def test_old_and_new_members_report_the_next_period_whatever_happens_to_the_attempts(
    cluster: Members, does_crash: bool
) -> None:
    seed, *workers = cluster.nodes
    job = Job(cluster.kill if does_crash else fail).add_to(*workers)
    observers, interval = [seed], timedelta(seconds=LONG_SECONDS)
    for _ in range(4):
        observers.append(await cluster.start_node())
        await asyncio.sleep(25)
        assert {observer.jobs()[0].next_run_at for observer in observers} == {job.runs[0].period + interval}
    assert len(job.runs) == 3


@cluster_of(2)
async def test_job_that_is_stuck_on_its_only_candidate_is_reported_as_overdue(cluster: Members) -> None:
    async def ignore_timeout(_member: AsyncGossiper) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(DAY)
        await asyncio.sleep(60)

    member, observer = cluster.nodes
    Job(ignore_timeout, timeout_seconds=3).add_to(member)
    await asyncio.sleep(30)
    (report,) = observer.jobs()
    assert (report.outcome, report.leader, report.overdue_seconds > 20) == ("timed_out", None, True)


@pytest.mark.slow
@cluster_of(2)
@pytest.mark.parametrize("behavior", [fail, lambda _: asyncio.sleep(DAY)], ids=["fails", "hangs"])
@pytest.mark.parametrize(("interval_seconds", "late_seconds"), [(10, 35), (200, 61)])
async def test_delay_of_an_outage_counts_until_the_next_success(
    cluster: Members, behavior: Behavior, interval_seconds: int, late_seconds: int
) -> None:
    member, observer = cluster.nodes
    job = Job(interval_seconds=interval_seconds).add_to(member)
    await asyncio.sleep(5)
    member.set_health(serving=False, reason="drained")
    await asyncio.sleep(1)
    await cluster.wait_until(lambda: observer.jobs()[0].overdue_seconds > late_seconds, timeout_seconds=300)
    overdue_seconds, run_count = observer.jobs()[0].overdue_seconds, len(job.runs)
    job.behavior = behavior
    member.set_health(serving=True)
    for seconds in range(1, 30):
        await asyncio.sleep(1)
        assert observer.jobs()[0].overdue_seconds == pytest.approx(overdue_seconds + seconds)
    assert len(job.runs) > run_count


@cluster_of(1)
async def test_success_of_a_run_that_outlasts_its_period_ends_the_delay(cluster: Members) -> None:
    (member,) = cluster.nodes
    job = Job(lambda _: asyncio.sleep(25), interval_seconds=10).add_to(member)
    await cluster.wait_until(lambda: len(job.runs) == 3, timeout_seconds=60)
    assert member.jobs()[0].overdue_seconds == 0


@cluster_of(2)
@pytest.mark.parametrize("restarted", ["observer", "worker"])
async def test_job_stays_overdue_when_its_last_candidate_is_no_longer_known(cluster: Members, restarted: str) -> None:
    observer, worker = cluster.nodes
    Job(interval_seconds=5).add_to(worker)
    await asyncio.sleep(5)
    await cluster.kill(worker)
    if restarted == "observer":
        await cluster.stop(observer)
        observer = await cluster.restart(observer)
    else:
        await cluster.restart(worker)
    await asyncio.sleep(30)
    assert observer.metrics.value("gossiper_job_overdue_seconds", role="job") > 20


@pytest.mark.slow
@cluster_of(2)
@pytest.mark.parametrize(("settings", "outcome"), [({}, "succeeded"), ({"retries": 2}, "abandoned")])
async def test_monthly_job_outlasts_an_outage_unless_its_retries_are_limited(
    cluster: Members, settings: dict[str, Any], outcome: str
) -> None:
    job = Job(fail, cron="0 8 15 * *", **settings).add_to(*cluster.nodes)
    await asyncio.sleep(90)
    job.behavior = None
    await asyncio.sleep(110)
    assert {member.jobs()[0].outcome for member in cluster.nodes} == {outcome}


@pytest.mark.slow
@cluster_of(2)
@pytest.mark.parametrize("method", ["stop", "leave"])
async def test_orderly_stops_use_up_no_retry(cluster: Members, method: str) -> None:
    seed = cluster.nodes[0]
    job = Job(lambda _: asyncio.sleep(30), retries=0).add_to(cluster.nodes[1])
    for _ in range(4):
        await asyncio.sleep(3)
        job.add_to(await cluster.start_node())
        await getattr(job.members[-1], method)()
    await asyncio.sleep(35)
    assert ([run.attempt for run in job.runs], seed.jobs()[0].outcome) == ([1, 2, 3, 4, 5], "succeeded")


@pytest.mark.slow
@cluster_of(1)
async def test_replacing_the_leader_does_not_move_the_retry_of_a_long_run(cluster: Members) -> None:
    member = await cluster.start_node()
    job = Job(lambda _: asyncio.sleep(DAY), timeout_seconds=40).add_to(member)
    await asyncio.sleep(95)
    for _ in range(3):
        await cluster.stop(member)
        job.add_to(member := await cluster.start_node())
        await asyncio.sleep(20)
    assert job.gaps == pytest.approx([40 + 10, 40 + 60], abs=0.1)


async def split_in_half(cluster: Members, leader: AsyncGossiper, seconds: float) -> None:
    members = sorted(cluster.nodes, key=lambda member: member is not leader)
    cluster.split(members[: len(members) // 2], members[len(members) // 2 :])
    await asyncio.sleep(seconds)
    cluster.network.heal_all()


@pytest.mark.slow
@cluster_of(0)
@pytest.mark.parametrize("seconds", [8, 12, 25])
@pytest.mark.parametrize("size", [2, 4])
async def test_run_survives_partitions_into_equal_sides(cluster: Members, size: int, seconds: int) -> None:
    members = [await cluster.start_node() for _ in range(size)]
    job = Job(lambda _: asyncio.sleep(DAY)).add_to(*members)
    await asyncio.sleep(15)
    for _ in range(3):
        await split_in_half(cluster, job.members[0], seconds)
        await asyncio.sleep(30)
        assert [run for run in job.runs if run.is_active] == job.runs[:1]
        for (report,) in (member.jobs() for member in members):
            assert (report.outcome, report.leader and report.leader.token) == ("running", job.runs[0].token)


@pytest.mark.slow
@cluster_of(2)
@pytest.mark.parametrize("does_report", [True, False])
async def test_older_tenure_recovers_if_the_store_has_seen_the_newer_token(cluster: Members, does_report: bool) -> None:
    async def write_at_start_and_end(member: AsyncGossiper) -> None:
        token = job.runs[-1].token
        await asyncio.sleep(60)
        stored_token = max(run.token for run in job.runs)
        if stored_token > token:
            if does_report:
                member.report_higher_token("job", stored_token)
            await fail(member)

    job = Job(write_at_start_and_end).add_to(*cluster.nodes)
    await asyncio.sleep(15)
    await split_in_half(cluster, job.members[0], 25)
    await cluster.wait_until(lambda: job.finished_count > 0, timeout_seconds=300)
    assert len(job.runs) == (3 if does_report else 4)


@cluster_of(0)
@pytest.mark.parametrize("schedule", [{"interval_seconds": 300}, {"cron": "*/5 * * * *"}])
async def test_worker_without_any_record_waits_for_the_next_period_and_logs_that(
    cluster: Members, schedule: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    await asyncio.sleep(61)
    job = Job(**schedule).add_to(await cluster.start_node())
    await asyncio.sleep(250)
    assert [f"{run.period:%H:%M}" for run in job.runs] == ["08:05"]
    (record,) = (record for record in caplog.records if "T08:00:00" in record.message)
    assert (record.levelname, "T08:05:00" in record.message) == ("WARNING", True)


# -- real threads and files --------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_job_that_blocks_the_event_loop_keeps_its_role() -> None:
    async def block(member: AsyncGossiper) -> None:
        time.sleep(2.5)  # noqa: ASYNC251
        reasons.append(member.not_ready_reason())
        await asyncio.sleep(0.05)

    reasons: list[str] = []
    settings: dict[str, Any] = {"listen": "127.0.0.1:0", "interval_seconds": 0.1, "acceptable_pause_seconds": 1}
    async with AsyncGossiper("blocked", **settings) as member, asyncio.timeout(60):
        job = Job(block, interval_seconds=compute_long_interval()).add_to(member)
        while member.jobs()[0].outcome in {"", "running"}:
            await asyncio.sleep(0.05)
        assert (member.jobs()[0].outcome, len(job.runs)) == ("succeeded", 1)
        assert "blocked" in reasons[0]


@pytest.mark.slow
def test_guard_passes_the_role_on_and_ends_with_its_job(eventually: Callable[..., None]) -> None:
    is_released, callers = threading.Event(), list[Gossiper]()

    def relay(member: Gossiper, tenure: Tenure) -> None:
        callers.append(member)
        if len(callers) == 1:
            member.report_progress(within_seconds=0.1)
            is_released.wait(60)
        tenure.sleep(60)

    with Gossiper(GossipConfig.local()) as first, Gossiper(GossipConfig.local(seeds=(first.endpoint,))) as second:
        for member in (first, second):
            member.run_while_leader("job", partial(relay, member))
        eventually(lambda: len(set(callers)) == 2)
        assert callers[0].not_ready_reason() == ""
        is_released.set()
        callers[1].stop()
        eventually(lambda: len(callers) >= 3 and callers[-1] is callers[0])


@pytest.mark.slow
def test_guard_ends_with_its_thread(eventually: Callable[..., None]) -> None:
    def work() -> None:
        member.report_progress(within_seconds=0.1)
        is_released.wait(60)

    is_released = threading.Event()
    with Gossiper(GossipConfig.local()) as member:
        threading.Thread(target=work).start()
        eventually(member.not_ready_reason)
        is_released.set()
        eventually(lambda: not member.not_ready_reason())


@pytest.mark.slow
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_user_directory_remembers_a_run(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    eventually: Callable[..., None],
    caplog: pytest.LogCaptureFixture,
    *,
    is_corrupt: bool,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    runs: list[Run] = []
    interval_seconds = compute_long_interval()
    for _ in range(2):
        with reserve_port() as reserved_port:
            listen = f"127.0.0.1:{reserved_port}"
        with Gossiper(GossipConfig.local(cluster_name="a/b", listen=listen)) as member:
            member.run_periodically("job", runs.append, interval_seconds=interval_seconds)
            eventually(lambda: member.leader("job") and member.jobs()[0].outcome == "succeeded")
        if is_corrupt:
            (path,) = tmp_path.glob("gossiper/*.jobs")
            path.write_bytes(b"\xff")
    assert len(runs) == 1 + is_corrupt
    eventually(lambda: ("corrupt" in caplog.text) == is_corrupt)
