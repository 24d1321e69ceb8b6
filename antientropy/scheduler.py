"""The scheduler that repairs each range once per period, using :mod:`antientropy.core.repair_schedule`."""

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import cache
from typing import Final

from antientropy.core.repair_schedule import RangeState, RepairSchedule, SchedulerSettings
from antientropy.core.tokens import merge_ranges
from antientropy.engine import RepairEngine
from antientropy.errors import AntiEntropyError
from antientropy.placement.membership import Placement
from antientropy.placement.schedule import list_scheduled_ring
from antientropy.repair.descriptions import summarize
from antientropy.repair.membership import select_ranges
from antientropy.repair.models import RangeSummary, RepairOptions, RepairState, ScheduledRange, ScheduleStatus
from antientropy.repair.running import finish_repair
from peerkit.logs import get_logger
from peerkit.metrics import Sample
from peerkit.tasks import cancel_all

logger = get_logger(__name__)

#: The timeout for refreshing the schedule. If a store is too busy to respond in time, the last known status is used.
REFRESH_TIMEOUT_SECONDS: Final = 2.0
#: The time after which a scheduled repair is canceled, so that one that hangs does not block the others. The next
#: repair continues with the rows that still differ.
SCHEDULED_REPAIR_SECONDS_MAX: Final = 3 * 3600.0


class Scheduler:
    """Starts the periodic repairs of an engine, as the public :class:`.RepairScheduler` describes."""

    def __init__(self, engine: RepairEngine, settings: SchedulerSettings | None = None) -> None:
        self._engine = engine
        self._settings = SchedulerSettings() if settings is None else settings
        self._membership, self._is_placed = engine.membership, isinstance(engine.membership, Placement)
        self._metrics = engine.metrics
        self._clock = engine.clock
        self._schedules = self._create_schedules(0.5)
        self._task: asyncio.Task[None] | None = None
        self._active_ranges: list[RangeState] = []
        self._repair_id = ""
        self._wakeup_event = asyncio.Event()
        self._unregister_gauges: Callable[[], None] = lambda: None
        self._handoff_times: dict[str, float] = {}

    def _create_schedules(self, phase: float) -> dict[str, RepairSchedule]:
        return {name: RepairSchedule(self._settings, self._clock(), phase) for name in self._engine.keyspaces}

    def _list_ranges(self) -> list[tuple[RepairSchedule, RangeState]]:
        return [(schedule, state) for schedule in self._schedules.values() for state in schedule.ranges]

    @property
    def is_running(self) -> bool:
        """True if the scheduler has been started and not yet stopped."""
        return self._task is not None

    @property
    def is_active(self) -> bool:
        """True if the scheduler is running and no operator has paused it."""
        return self.is_running and not self._engine.pause.is_paused

    async def start(self) -> None:
        """Start scheduling repairs. This does nothing if the scheduler is already running or is disabled."""
        if self._task is not None or not self._settings.enabled:
            return
        self._schedules = self._create_schedules(self._engine.random.random())
        self._wakeup_event = asyncio.Event()  # A gossiper that is started again has another event loop.
        self._unregister_gauges = self._metrics.add_source(self._collect_gauges)
        self._task = asyncio.create_task(self._run(), name="antientropy scheduler")

    async def stop(self) -> None:
        """Stop the scheduler and cancel any running repair. This is idempotent, and the scheduler can be restarted."""
        task, self._task = self._task, None
        if task is not None:
            self._unregister_gauges()
            await cancel_all(task)
            self._engine.node.scheduled_rings.clear()

    def wake(self) -> None:
        """Start any repairs that are due, without waiting for the next check."""
        self._wakeup_event.set()

    async def refresh(self) -> None:
        """Reload the repair histories, so that :meth:`status` reflects repairs that finished since the last check."""
        if not self.is_running:
            return
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_SECONDS):
                await self.update()
        except Exception as error:  # noqa: BLE001 - the main loop hits the same error and reports it
            logger.debug("failed to refresh the repair schedule, so its last known status is reported: %r", error)

    def status(self) -> ScheduleStatus:
        """Return the status of the schedule.

        Returns:
            The status as of the last periodic check or :meth:`refresh`, with the ranges ordered by due time.
        """
        now = self._clock()
        utc_offset_seconds = _get_local_utc_offset(now)
        active_keys = {(state.keyspace, state.token_range) for state in self._active_ranges}
        ranges = [
            ScheduledRange(
                keyspace=state.keyspace,
                token_range=state.token_range,
                repaired_at=state.repaired_at,
                due_at=schedule.due_at(state, utc_offset_seconds),
                repair_id=self._repair_id if (state.keyspace, state.token_range) in active_keys else "",
                stalled=schedule.is_stalled(state, now),
                failures=state.failures,
                last_error=state.last_error,
                waits_for=state.dead_replicas,
            )
            for schedule, state in self._list_ranges()
        ]
        return ScheduleStatus(
            paused=self._engine.pause.is_paused,
            period_seconds=self._settings.period_seconds,
            windows=self._settings.windows,
            in_window=RepairSchedule(self._settings, now).is_in_window(now, utc_offset_seconds),
            ranges=tuple(sorted(ranges, key=lambda entry: (entry.due_at, entry.keyspace, entry.token_range))),
            stopped=not self.is_running,
        )

    def annotate(self, summaries: Sequence[RangeSummary]) -> list[RangeSummary]:
        """Add scheduling information to range summaries.

        No range has a due time while the scheduler is paused or stopped. A range whose repair another node starts
        never has one, and is reported as stalled if its last repair is older than this node's repair period.

        Args:
            summaries: The result of :meth:`RepairEngine.summarize`.

        Returns:
            Copies of the summaries with ``due_at`` and ``stalled`` filled in.
        """
        now = self._clock()
        utc_offset_seconds = _get_local_utc_offset(now)
        states = {(entry.keyspace, entry.token_range): entry for _, entry in self._list_ranges()}
        annotated_summaries = []
        for summary in summaries:
            primary_range = states.get((summary.keyspace, summary.token_range))
            if primary_range is not None:
                schedule = self._schedules[summary.keyspace]
                due_at = schedule.due_at(primary_range, utc_offset_seconds) if self.is_active else None
                is_stalled = schedule.is_stalled(primary_range, now)
                annotated_summaries.append(replace(summary, due_at=due_at, stalled=is_stalled))
                continue
            age_seconds = 0.0 if summary.repaired_at is None else now - summary.repaired_at
            annotated_summaries.append(
                replace(summary, stalled=self.is_running and age_seconds > self._settings.period_seconds)
            )
        return annotated_summaries

    async def update(self) -> list[RangeSummary]:
        """Fetch the histories of all replicas, update the schedule, and return the summaries of those ranges."""
        return [summary for keyspace in self._schedules for summary in await self._update(keyspace)]

    # --- main loop ---

    async def _run(self) -> None:
        while True:
            self._wakeup_event.clear()
            for keyspace in self._schedules:
                try:
                    await self._check(keyspace)
                except AntiEntropyError as error:
                    logger.warning("failed to update the repair schedule: %s", error)
                except Exception:  # A bug must not stop scheduled repairs for good.
                    logger.exception("unexpected error in the repair scheduler; retrying at the next check")
            with suppress(TimeoutError):
                async with asyncio.timeout(RepairSchedule(self._settings, 0).check_interval_seconds):
                    await self._wakeup_event.wait()

    async def _check(self, keyspace: str) -> None:
        """Start the repair of a keyspace if one is due."""
        await self._update(keyspace)
        schedule, now = self._schedules[keyspace], self._clock()
        if not self.is_active or not schedule.is_in_window(now, utc_offset := _get_local_utc_offset(now)):
            return
        if due_ranges := schedule.get_due_ranges(now, utc_offset):
            if self._is_placed:  # The scans cost the same, and all ranges then stay due together.
                due_ranges = [state for state in schedule.ranges if not state.dead_replicas]
            await self._repair(due_ranges)
        elif self._is_placed and keyspace not in self._engine.node.scheduled_rings:
            await self._hand_off(keyspace, now)

    async def _hand_off(self, keyspace: str, now: float) -> None:
        """Once per period, hand off the rows of a node that is known neither from the placement nor by gossip."""
        if now - self._handoff_times.get(keyspace, -math.inf) < self._settings.period_seconds:
            return
        self._handoff_times[keyspace] = now
        # This node is the primary of no token, so only those with stray rows are selected.
        result = await finish_repair(self._engine.repair(keyspace, RepairOptions(primary_only=True)))
        if result.state is not RepairState.COMPLETED:
            logger.warning("scheduled handoff of keyspace %s did not complete: %s", keyspace, result.message)

    async def _update(self, keyspace: str) -> list[RangeSummary]:
        membership, local_endpoint = self._membership, self._membership.local_endpoint
        if self._is_placed:
            # The choice outlasts a pause of the whole cluster, or several nodes would start a repair after it.
            is_candidate = self.is_active or (self._engine.pause.is_shared and self.is_running)
            ranges = await list_scheduled_ring(self._engine.node, keyspace, is_candidate=is_candidate)
        else:
            ranges = membership.ranges(keyspace)
        summaries = await summarize(self._engine.node, keyspace, ranges, ask_peers=True)
        is_down = cache(lambda peer: peer != local_endpoint and not membership.is_alive(peer))
        states = [
            RangeState(
                keyspace,
                part.token_range,
                frozenset(part.replicas),
                summary.repaired_at,
                dead_replicas=tuple(filter(is_down, part.replicas)),
            )
            for part, summary in zip(ranges, summaries, strict=True)
            if self._is_placed or part.primary == local_endpoint
        ]
        self._schedules[keyspace].observe(states, self._clock())
        return summaries

    async def _repair(self, due_ranges: list[RangeState]) -> None:
        """Repair the due ranges together, so that adjacent ranges with the same replicas share one round trip."""
        self._active_ranges, started_at, outcome = due_ranges, self._clock(), "failed"
        keyspace, options = (
            due_ranges[0].keyspace,
            RepairOptions(token_ranges=merge_ranges(state.token_range for state in due_ranges)),
        )
        reason = "the repair ended without a result"
        try:
            async with asyncio.timeout(SCHEDULED_REPAIR_SECONDS_MAX):
                ring = self._membership.list_known_ranges(keyspace) if self._is_placed else None
                ranges = select_ranges(keyspace, options, self._membership, ring)
                async with aclosing(self._engine.synchronize(keyspace, ranges, options)) as updates:
                    async for update in updates:
                        self._repair_id = update.repair_id
                        reason = update.message or reason
                        outcome = update.state.value if update.is_last else outcome
        except TimeoutError:
            reason = f"the repair took longer than {SCHEDULED_REPAIR_SECONDS_MAX:g} s"
        except AntiEntropyError as error:
            reason = str(error)
        finally:
            self._active_ranges, self._repair_id = [], ""
        self._metrics.increment("antientropy_scheduled_repairs_total", outcome=outcome)
        if outcome != RepairState.COMPLETED.value:
            logger.warning("scheduled repair of keyspace %s did not complete: %s", keyspace, reason)
        await self._update(keyspace)
        # Even after a failure, the ranges that were repaired are now in the history. Only the others have failed.
        attempted_ranges = {state.token_range for state in due_ranges}
        for state in (schedule := self._schedules[keyspace]).ranges:
            was_repaired = state.repaired_at is not None and state.repaired_at >= started_at
            if state.token_range in attempted_ranges and not was_repaired:
                schedule.record_failure(state, self._clock(), reason, within_period=self._is_placed)

    # --- metrics ---

    def _collect_gauges(self) -> Iterable[Sample]:
        now = self._clock()
        for keyspace, schedule in sorted(self._schedules.items()):
            if not (ranges := schedule.ranges):
                continue
            stalled_count = sum(schedule.is_stalled(state, now) for state in ranges)
            labels = (("keyspace", keyspace),)
            yield Sample("antientropy_ranges", len(ranges), labels)
            yield Sample("antientropy_ranges_stalled", stalled_count, labels)
            yield Sample("antientropy_ranges_waiting", sum(bool(state.dead_replicas) for state in ranges), labels)
            yield Sample(
                "antientropy_unrepaired_seconds_max",
                max(now - state.period_start for state in ranges),
                labels,
            )


def _get_local_utc_offset(now: float) -> float:
    return float(time.localtime(now).tm_gmtoff)
