"""Tests for automatic repair: the scheduling rules and the running scheduler."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st
from repair_cluster import Cluster, diverge, make_rows, memory_cluster, run_repair, wait_until

from antientropy import (
    ConfigError,
    MemoryRowStore,
    RepairConfig,
    RepairState,
    SchedulerSettings,
    TokenRange,
)
from antientropy.core.repair_schedule import DAY_SECONDS, RangeState, RepairSchedule, Window
from antientropy.core.tokens import TOKEN_MAX
from antientropy.repair.membership import ReplicatedRange
from antientropy.scheduler import Scheduler
from peerkit.rpc.fake_network import Fault, FaultKind

LOW, HIGH = TokenRange(0, TOKEN_MAX // 2), TokenRange(TOKEN_MAX // 2 + 1, TOKEN_MAX)
HOUR_SECONDS = 3600.0
SCHEDULE = "antientropy.core.repair_schedule"


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        (
            "22:00-06:00",
            (22 * HOUR_SECONDS, 0.0, 6 * HOUR_SECONDS - 1),
            (6 * HOUR_SECONDS, 12 * HOUR_SECONDS, 22 * HOUR_SECONDS - 1),
        ),
        ("1:30-02:00", (1.5 * HOUR_SECONDS,), (2 * HOUR_SECONDS, 0.0)),
        ("00:00-24:00", (0.0, DAY_SECONDS - 0.1), ()),
    ],
)
def test_window_contains_expected_times_of_day(
    text: str, inside: tuple[float, ...], outside: tuple[float, ...]
) -> None:
    window = Window.parse(text)
    assert all(window.contains(second) for second in inside)
    assert not any(window.contains(second) for second in outside)


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ({"windows": ("22-06",)}, "HH:MM-HH:MM"),
        ({"windows": ("25:00-06:00",)}, "23"),
        ({"windows": ("06:00-06:00",)}, "empty"),
        ({"windows": ("22:00-06:00",)}, "86400"),
        ({"period_seconds": 0}, "period_seconds"),
        ({"period_seconds": float("nan")}, "period_seconds"),
    ],
)
def test_invalid_settings_are_rejected(options: dict[str, object], expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        SchedulerSettings(**options)  # type: ignore[arg-type] # the keys are field names


def make_planned_range(
    token_range: TokenRange = LOW, repaired_at: float | None = None, *dead: str, keyspace: str = "kv"
) -> RangeState:
    return RangeState(keyspace, token_range, frozenset("ab"), repaired_at, dead)


def make_schedule(period_seconds: float = HOUR_SECONDS) -> RepairSchedule:
    return RepairSchedule(SchedulerSettings(period_seconds=period_seconds), 1_000.0)


@pytest.mark.parametrize(("period_seconds", "delay_seconds", "check_seconds"), [(HOUR_SECONDS, 60, 30), (50, 5, 5)])
def test_initial_delay_and_checks_fit_into_the_period(
    period_seconds: float, delay_seconds: float, check_seconds: float
) -> None:
    schedule = RepairSchedule(SchedulerSettings(period_seconds=period_seconds), 1_000.0, phase=0.0)
    assert schedule.check_interval_seconds == check_seconds
    schedule.observe([make_planned_range()], 1_000.0)
    assert schedule.get_due_ranges(999.0 + delay_seconds) == []
    assert schedule.get_due_ranges(1_000.0 + delay_seconds) == schedule.ranges


def test_ranges_become_due_together_late_in_their_period() -> None:
    schedule = make_schedule(period_seconds=100)
    schedule.observe([make_planned_range(LOW, 1_000.0), make_planned_range(HIGH, 1_001.0)], 1_010.0)
    assert schedule.get_due_ranges(1_069.0) == []
    assert [entry.token_range for entry in schedule.get_due_ranges(1_082.0)] == [LOW, HIGH]


def test_range_with_down_replica_waits_and_eventually_stalls() -> None:
    schedule = make_schedule(period_seconds=100)
    schedule.observe([make_planned_range(LOW, 1_000.0, "b"), make_planned_range(HIGH, 1_000.0)], 1_000.0)
    assert [entry.token_range for entry in schedule.get_due_ranges(1_095.0)] == [HIGH]
    assert [schedule.is_stalled(entry, 1_101.0) for entry in schedule.ranges] == [True, True]


@patch.multiple(SCHEDULE, INITIAL_DELAY_SECONDS=0, RETRY_SECONDS=10, RETRY_SECONDS_MAX=30)
def test_retry_backoff_grows_until_a_repair_succeeds() -> None:
    schedule = make_schedule()
    schedule.observe([make_planned_range()], 1_000.0)
    for pause_seconds in (10, 20, 30, 30):
        [failed_range] = schedule.get_due_ranges(1_000.0)
        schedule.record_failure(failed_range, 1_000.0, "no" * 1_000)
        assert schedule.due_at(failed_range) == 1_000.0 + pause_seconds
        assert len(failed_range.last_error) == 500
        schedule.observe([make_planned_range()], 1_000.0)
        schedule.ranges[0].retry_at = 0.0
    assert schedule.ranges[0].failures == 4
    schedule.observe([make_planned_range(repaired_at=1_000.0)], 1_001.0)
    assert (schedule.ranges[0].failures, schedule.ranges[0].last_error) == (0, "")


def test_backward_clock_jump_does_not_delay_repairs() -> None:
    schedule = RepairSchedule(SchedulerSettings(period_seconds=100), 1e6)
    schedule.observe([make_planned_range(LOW, 1e6), make_planned_range(HIGH)], 1e6)
    schedule.record_failure(schedule.ranges[1], 1e6, "no")
    schedule.observe([make_planned_range(LOW, 1e6), make_planned_range(HIGH)], 1_000.0)
    assert [entry.token_range for entry in schedule.get_due_ranges(1_000.0 + HOUR_SECONDS)] == [LOW, HIGH]


@given(
    st.tuples(st.integers(0, 23), st.integers(1, 23)),
    st.floats(1.0, 10.0),
    st.floats(0.0, 1.0),
    st.floats(-DAY_SECONDS / 2, DAY_SECONDS / 2),
)
def test_range_is_repaired_within_its_period_and_window(
    window: tuple[int, int], days: float, phase: float, offset: float
) -> None:
    start_hour, length = window
    text = f"{start_hour:02}:00-{(start_hour + length) % 24:02}:00"
    settings = SchedulerSettings(period_seconds=days * DAY_SECONDS, windows=(text,))
    schedule = RepairSchedule(settings, 1e9, phase)
    now, last = 1e9, None
    for _ in range(5):
        schedule.observe([make_planned_range(repaired_at=last)], now)
        due_at = schedule.due_at(schedule.ranges[0], offset)
        now = max(now, due_at) + 1
        assert schedule.get_due_ranges(now, offset), "the range must be due and the window open"
        if last is not None:
            assert 0 < now - last <= settings.period_seconds + 2
        last = now


# --- running scheduler ---


@pytest.fixture
def short_delays() -> Iterator[None]:
    with patch.multiple(SCHEDULE, INITIAL_DELAY_SECONDS=0, CHECK_INTERVAL_SECONDS=0.02, RETRY_SECONDS=0.01):
        yield


@asynccontextmanager
async def scheduled_cluster(tmp_path: Path) -> AsyncIterator[tuple[Cluster, list[Scheduler]]]:
    stores = [MemoryRowStore() for _ in range(2)]
    for store in stores:
        store.apply(make_rows(200))
    diverge([*stores], 3, 50, keys=200)
    async with memory_cluster(*stores, config=lambda number: RepairConfig(data_dir=tmp_path / str(number))) as cluster:
        replicas = tuple(cluster.ring.endpoints)
        cluster.ring.parts = [ReplicatedRange(part, replicas, replicas[n]) for n, part in enumerate((LOW, HIGH))]
        schedulers = [Scheduler(cluster[number].service) for number in range(2)]
        try:
            yield cluster, schedulers
        finally:
            for scheduler in schedulers:
                await scheduler.stop()


async def test_schedule_reflects_repairs_by_other_nodes(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, schedulers):
        await schedulers[0].start()
        last = (await run_repair(cluster[1]))[-1]
        assert last.state is RepairState.COMPLETED
        await schedulers[0].refresh()
        (planned_range,) = schedulers[0].status().ranges
        assert planned_range.repaired_at is not None


async def test_paused_or_stopped_scheduler_reports_no_next_repair(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, (scheduler, _)):
        summaries = await cluster[0].service.summarize("kv")

        def has_next_repair() -> bool:
            return any(entry.due_at is not None for entry in scheduler.annotate(summaries))

        await scheduler.start()
        await wait_until(has_next_repair)
        await cluster[0].service.pause.set_paused(is_paused=True)
        assert not has_next_repair()
        await cluster[0].service.pause.set_paused(is_paused=False)
        assert has_next_repair()
        await scheduler.stop()
        assert not has_next_repair()


@pytest.mark.usefixtures("short_delays")
async def test_nodes_repair_their_primary_ranges_and_schedule_survives_restart(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, schedulers):
        for scheduler in schedulers:
            await scheduler.start()
        await wait_until(cluster.is_converged)
        await wait_until(lambda: all(entry.status().ranges[0].repaired_at is not None for entry in schedulers))
        summaries = schedulers[0].annotate(await cluster[0].service.summarize("kv", ask_peers=True))
        assert all(entry.repaired_at is not None and not entry.stalled for entry in summaries)
        assert [entry.due_at is None for entry in summaries] == [False, True], (
            "the second range should be left to the other node"
        )
        await schedulers[0].stop()
        await cluster.restart(0)
        restarted = Scheduler(cluster[0].service)
        await restarted.start()
        await wait_until(lambda: len(restarted.status().ranges) > 0)
        assert restarted.status().ranges[0].due_at > cluster.clock() + 1_000
        await restarted.stop()
        assert len(await cluster[0].service.history()) == 1


@pytest.mark.usefixtures("short_delays")
async def test_failed_repair_is_reported_and_retried(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, schedulers):
        cluster.network.kill(cluster[1].endpoint)
        await schedulers[0].start()
        await wait_until(lambda: any(entry.failures > 1 for entry in schedulers[0].status().ranges))
        assert "reached" in schedulers[0].status().ranges[0].last_error
        cluster.ring.dead.add(cluster[1].endpoint)
        await wait_until(lambda: schedulers[0].status().ranges[0].waits_for == (cluster[1].endpoint,))
        cluster.ring.dead.clear()
        await cluster.restart(1)
        await wait_until(lambda: schedulers[0].status().ranges[0].repaired_at is not None)
        assert schedulers[0].status().ranges[0].failures == 0


@patch("antientropy.scheduler.SCHEDULED_REPAIR_SECONDS_MAX", 0.3)
@pytest.mark.usefixtures("short_delays")
async def test_timed_out_or_stopped_repair_releases_resources(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, schedulers):
        cluster.network.faults = lambda crossing: Fault(FaultKind.DELAY, 30.0) if crossing.method == "Locate" else None
        await schedulers[0].start()
        await wait_until(
            lambda: schedulers[0].status().ranges != () and schedulers[0].status().ranges[0].repair_id != ""
        )
        await wait_until(lambda: any(entry.failures for entry in schedulers[0].status().ranges))
        assert "0.3 s" in schedulers[0].status().ranges[0].last_error
        await schedulers[0].stop()
        await wait_until(lambda: cluster.count_resources() == 0)
        assert {entry.state for entry in await cluster[0].service.history()} == {RepairState.CANCELLED}


@pytest.mark.usefixtures("short_delays")
async def test_paused_or_disabled_scheduler_starts_no_repair(tmp_path: Path) -> None:
    async with scheduled_cluster(tmp_path) as (cluster, schedulers):
        await cluster[0].service.pause.set_paused(is_paused=True)
        await schedulers[0].start()
        await wait_until(lambda: len(schedulers[0].status().ranges) > 0)
        await asyncio.sleep(0.1)
        assert schedulers[0].status().paused
        assert await cluster[0].service.history() == []
        await cluster[0].service.pause.set_paused(is_paused=False)
        schedulers[0].wake()
        await wait_until(lambda: schedulers[0].status().ranges[0].repaired_at is not None)
        disabled_scheduler = Scheduler(cluster[1].service, SchedulerSettings(enabled=False))
        await disabled_scheduler.start()
        assert disabled_scheduler.status().stopped
        assert not disabled_scheduler.is_running


@pytest.mark.usefixtures("short_delays")
async def test_range_with_a_single_replica_is_repaired() -> None:
    store = MemoryRowStore()
    store.apply(make_rows(10))
    async with memory_cluster(store) as cluster:
        scheduler = Scheduler(cluster[0].service)
        await scheduler.start()
        try:
            await wait_until(lambda: any(entry.repaired_at is not None for entry in scheduler.status().ranges))
            assert [entry.failures for entry in scheduler.status().ranges] == [0]
        finally:
            await scheduler.stop()
