"""When ranges are repaired by themselves: the rules, and a scheduler at work."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from repair_cluster import Cluster, Members, cluster, diverge, repaired, rows_named, until

from antientropy import (
    ConfigError,
    MemoryRowStore,
    RepairConfig,
    RepairScheduler,
    RepairState,
    ReplicatedRange,
    SchedulerSettings,
    TokenRange,
)
from antientropy.core.schedule import DAY_SECONDS, PlannedRange, RepairSchedule, Window
from antientropy.core.tokens import TOKEN_MAX
from peerkit.rpc.fake_network import Fault, FaultKind

LOW, HIGH = TokenRange(0, TOKEN_MAX // 2), TokenRange(TOKEN_MAX // 2 + 1, TOKEN_MAX)
HOUR = 3600.0


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("22:00-06:00", (22 * HOUR, 0.0, 6 * HOUR - 1), (6 * HOUR, 12 * HOUR, 22 * HOUR - 1)),
        ("1:30-02:00", (1.5 * HOUR,), (2 * HOUR, 0.0)),
        ("00:00-24:00", (0.0, DAY_SECONDS - 0.1), ()),
    ],
)
def test_windows_of_the_day(text: str, inside: tuple[float, ...], outside: tuple[float, ...]) -> None:
    window = Window.parse(text)
    assert all(window.contains(second) for second in inside)
    assert not any(window.contains(second) for second in outside)


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        ({"windows": ("22-06",)}, "HH:MM-HH:MM"),
        ({"windows": ("25:00-06:00",)}, "0 to 23"),
        ({"windows": ("06:00-06:00",)}, "is empty"),
        ({"windows": ("22:00-06:00",)}, "86400"),
        ({"period_seconds": 0}, "period_seconds .* got 0"),
        ({"initial_delay_seconds": float("nan")}, "initial_delay_seconds .* got nan"),
    ],
)
def test_settings_out_of_bounds_are_named(options: dict[str, object], fault: str) -> None:
    with pytest.raises(ConfigError, match=fault):
        SchedulerSettings(**options)  # type: ignore[arg-type] # names of its fields


def planned(token_range: TokenRange = LOW, at: float | None = None, *dead: str, keyspace: str = "kv") -> PlannedRange:
    return PlannedRange(keyspace, token_range, frozenset("ab"), at, dead)


def schedule(**settings: float) -> RepairSchedule:
    return RepairSchedule(SchedulerSettings(initial_delay_seconds=0, **settings), 1_000.0)  # type: ignore[arg-type]


def test_nothing_begins_before_the_initial_delay() -> None:
    made = RepairSchedule(SchedulerSettings(initial_delay_seconds=60), 1_000.0, phase=0.0)
    made.observe([planned()], 1_000.0)
    assert made.get_due_ranges(1_059.0) == []
    assert made.get_due_ranges(1_060.0) == made.ranges


def test_ranges_are_due_late_in_their_period_and_together() -> None:
    made = schedule(period_seconds=100)
    made.observe([planned(LOW, 1_000.0), planned(HIGH, 1_001.0), planned(LOW, 990.0, keyspace="other")], 1_010.0)
    assert made.get_due_ranges(1_069.0) == []
    assert [one.keyspace for one in made.get_due_ranges(1_082.0)] == ["other"], "it has waited longest"
    made.observe([planned(LOW, 1_000.0), planned(HIGH, 1_001.0)], 1_082.0)
    assert [one.token_range for one in made.get_due_ranges(1_082.0)] == [LOW, HIGH]


def test_a_range_with_a_dead_replica_waits_for_it_and_is_stalled_in_the_end() -> None:
    made = schedule(period_seconds=100)
    made.observe([planned(LOW, 1_000.0, "b"), planned(HIGH, 1_000.0)], 1_000.0)
    assert [one.token_range for one in made.get_due_ranges(1_095.0)] == [HIGH]
    assert [made.is_stalled(one, 1_101.0) for one in made.ranges] == [True, True]


def test_failures_pause_for_longer_and_longer_until_a_repair() -> None:
    made = schedule(retry_seconds=10, retry_seconds_max=30)
    made.observe([planned()], 1_000.0)
    for pause_seconds in (10, 20, 30, 30):
        [failed] = made.get_due_ranges(1_000.0)
        made.record_failure(failed, 1_000.0, "no" * 1_000)
        assert made.due_at(failed) == 1_000.0 + pause_seconds
        assert len(failed.last_error) == 500
        made.observe([planned()], 1_000.0)
        made.ranges[0].retry_at = 0.0
    assert made.ranges[0].failures == 4
    made.observe([planned(at=1_000.0)], 1_001.0)
    assert (made.ranges[0].failures, made.ranges[0].last_error) == (0, "")


def test_a_clock_that_is_put_back_holds_nothing_up() -> None:
    made = RepairSchedule(SchedulerSettings(period_seconds=100, initial_delay_seconds=0), 1e6)
    made.observe([planned(LOW, 1e6), planned(HIGH)], 1e6)
    made.record_failure(made.ranges[1], 1e6, "no")
    made.observe([planned(LOW, 1e6), planned(HIGH)], 1_000.0)
    assert [one.token_range for one in made.get_due_ranges(1_000.0 + HOUR)] == [LOW, HIGH]


@given(
    st.tuples(st.integers(0, 23), st.integers(1, 23)),
    st.floats(1.0, 10.0),
    st.floats(0.0, 1.0),
    st.floats(-DAY_SECONDS / 2, DAY_SECONDS / 2),
)
def test_every_range_is_repaired_within_its_period_inside_of_the_windows(
    window: tuple[int, int], days: float, phase: float, offset: float
) -> None:
    begin, length = window
    text = f"{begin:02}:00-{(begin + length) % 24:02}:00"
    settings = SchedulerSettings(period_seconds=days * DAY_SECONDS, windows=(text,), initial_delay_seconds=0)
    made = RepairSchedule(settings, 1e9, phase)
    now, last = 1e9, None
    for _ in range(5):
        made.observe([planned(at=last)], now)
        due_at = made.due_at(made.ranges[0], offset)
        now = max(now, due_at) + 1
        assert made.get_due_ranges(now, offset), "due, and the window is open"
        if last is not None:
            assert 0 < now - last <= settings.period_seconds + 2
        last = now


# --- at work


@asynccontextmanager
async def scheduled(tmp_path: Path, **settings: float) -> AsyncIterator[tuple[Cluster, list[RepairScheduler]]]:
    stores = [MemoryRowStore() for _ in range(2)]
    for store in stores:
        store.apply(rows_named(200))
    diverge([*stores], 3, 50, keys=200)
    async with cluster(*stores, config=lambda number: RepairConfig(data_dir=tmp_path / str(number))) as made:
        both = tuple(made.ring.endpoints)
        made.ring.parts = [ReplicatedRange(part, both, both[n]) for n, part in enumerate((LOW, HIGH))]
        schedulers = [scheduler_of(made, number, **settings) for number in range(2)]
        try:
            yield made, schedulers
        finally:
            for scheduler in schedulers:
                await scheduler.stop()


def scheduler_of(made: Cluster, number: int, **settings: float) -> RepairScheduler:
    quick = {"initial_delay_seconds": 0, "check_interval_seconds": 0.02, "retry_seconds": 0.01} | settings
    return RepairScheduler(
        made[number].service,
        SchedulerSettings(**quick),  # type: ignore[arg-type] # names of its fields
        Members(made[number].endpoint, made.ring),
        random=random.Random(number),
        clock=made.clock,
    )


async def test_the_schedule_knows_what_another_node_has_repaired(tmp_path: Path) -> None:
    async with scheduled(tmp_path, initial_delay_seconds=HOUR) as (made, schedulers):
        await schedulers[0].start()
        last = (await repaired(made[1]))[-1]
        assert last.state is RepairState.COMPLETED
        await schedulers[0].refresh()
        (planned_range,) = schedulers[0].status().ranges
        assert planned_range.repaired_at is not None


async def test_two_nodes_repair_their_halves_and_a_restart_remembers(tmp_path: Path) -> None:
    async with scheduled(tmp_path) as (made, schedulers):
        for scheduler in schedulers:
            await scheduler.start()
        await until(made.equal)
        await until(lambda: all(one.status().ranges[0].repaired_at is not None for one in schedulers))
        summaries = schedulers[0].annotate(await made[0].service.summarize("kv", ask_peers=True))
        assert all(one.repaired_at is not None and not one.stalled for one in summaries)
        assert [one.due_at is None for one in summaries] == [False, True], "the other node repairs the other half"
        await schedulers[0].stop()
        await made.restart(0)
        again = scheduler_of(made, 0)
        await again.start()
        await until(lambda: len(again.status().ranges) > 0)
        assert again.status().ranges[0].due_at > made.clock() + 1_000
        await again.stop()
        assert len(await made[0].service.history()) == 1


async def test_failures_are_told_and_tried_again(tmp_path: Path) -> None:
    async with scheduled(tmp_path) as (made, schedulers):
        made.network.kill(made[1].endpoint)
        await schedulers[0].start()
        await until(lambda: any(one.failures > 1 for one in schedulers[0].status().ranges))
        assert "cannot be reached" in schedulers[0].status().ranges[0].last_error
        made.ring.dead.add(made[1].endpoint)
        await until(lambda: schedulers[0].status().ranges[0].waits_for == (made[1].endpoint,))
        made.ring.dead.clear()
        await made.restart(1)
        await until(lambda: schedulers[0].status().ranges[0].repaired_at is not None)
        assert schedulers[0].status().ranges[0].failures == 0


async def test_a_repair_that_takes_too_long_or_is_stopped_leaves_nothing(tmp_path: Path) -> None:
    async with scheduled(tmp_path, repair_seconds_max=0.3) as (made, schedulers):
        made.network.faults = lambda crossing: Fault(FaultKind.DELAY, 30.0) if crossing.method == "Locate" else None
        await schedulers[0].start()
        await until(lambda: schedulers[0].status().ranges != () and schedulers[0].status().ranges[0].repair_id != "")
        await until(lambda: any(one.failures for one in schedulers[0].status().ranges))
        assert "0.3 s" in schedulers[0].status().ranges[0].last_error
        await schedulers[0].stop()
        await until(lambda: made.held() == 0)
        assert {one.state for one in await made[0].service.history()} == {RepairState.CANCELLED}


async def test_a_pause_begins_nothing_and_disabled_it_does_nothing(tmp_path: Path) -> None:
    async with scheduled(tmp_path) as (made, schedulers):
        schedulers[0].pause()
        await schedulers[0].start()
        await until(lambda: len(schedulers[0].status().ranges) > 0)
        await asyncio.sleep(0.1)
        assert schedulers[0].status().paused
        assert await made[0].service.history() == []
        schedulers[0].resume()
        await until(lambda: schedulers[0].status().ranges[0].repaired_at is not None)
        off = scheduler_of(made, 1, enabled=False)
        await off.start()
        assert off.status().stopped
        assert not off.is_running
