"""Repairs the primary ranges of a node by itself, each once in a period; see :mod:`antientropy.core.schedule`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from random import Random
from typing import Final

from antientropy.core.schedule import PlannedRange, RepairSchedule, SchedulerSettings
from antientropy.errors import AntiEntropyError
from antientropy.membership import Membership
from antientropy.metrics import RepairMetrics
from antientropy.models import RangeSummary, RepairOptions, RepairState, ScheduledRange, ScheduleStatus
from antientropy.service import RepairService
from peerkit.logs import get_logger
from peerkit.metrics import Sample

logger = get_logger(__name__)

#: Who asks for the status gets that of the last look when a new one takes longer: a store may be busy or gone.
REFRESH_SECONDS_MAX: Final = 2.0


class RepairScheduler:
    """Start and stop it on the service's event loop, after the service has been started and before it is stopped.

    When a range was repaired it knows from the records of all replicas, so a restart forgets nothing but failures, and
    what another node has just repaired is not repaired again. Ranges with
    a dead replica are left out, and :meth:`status` says so: such a repair could not be complete.

    ``clock``: seconds since the epoch. ``utc_offset``: of local time at such a time, for the windows of the day.
    ``random``: nodes that are started together drift apart.
    """

    def __init__(
        self,
        service: RepairService,
        settings: SchedulerSettings,
        membership: Membership,
        *,
        metrics: RepairMetrics | None = None,
        random: Random | None = None,
        clock: Callable[[], float] = time.time,
        utc_offset: Callable[[float], float] | None = None,
    ) -> None:
        self._service = service
        self._settings = settings
        self._membership = membership
        self._metrics = RepairMetrics() if metrics is None else metrics
        self._random = Random() if random is None else random  # noqa: S311 - jitter, no secret
        self._clock = clock
        self._utc_offset = _local_offset if utc_offset is None else utc_offset
        self._schedule = RepairSchedule(settings, clock())
        self._task: asyncio.Task[None] | None = None
        self._repairing: list[PlannedRange] = []
        self._repair_id = ""
        self._paused = False
        self._wake = asyncio.Event()
        self._forget: Callable[[], None] = lambda: None

    @property
    def is_running(self) -> bool:
        """True from start to stop."""
        return self._task is not None

    async def start(self) -> None:
        """Begin to watch and repair. Idempotent; nothing happens if the settings say ``enabled=False``."""
        if self._task is not None or not self._settings.enabled:
            return
        self._schedule = RepairSchedule(self._settings, self._clock(), self._random.random())
        self._forget = self._metrics.add_source(self._gauges)
        self._task = asyncio.create_task(self._watch(), name="antientropy scheduler")

    async def stop(self) -> None:
        """End the repair that is under way, and begin nothing more. Idempotent; it can be started again."""
        task, self._task = self._task, None
        if task is not None:
            self._forget()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def pause(self) -> None:
        """Begin nothing more until :meth:`resume` or a restart; what is under way goes on."""
        self._paused = True

    def resume(self) -> None:
        """Begin again what is due."""
        self._paused = False
        self._wake.set()

    async def refresh(self) -> None:
        """Take note of what was repaired since the last look, so that :meth:`status` agrees with the record."""
        if not self.is_running:
            return
        try:
            async with asyncio.timeout(REFRESH_SECONDS_MAX):
                await self._observe()
        except Exception as error:  # noqa: BLE001 - the loop meets it as well, and reports it
            logger.debug("the schedule is shown as it was: %r", error)

    def status(self) -> ScheduleStatus:
        """The schedule by the last look or :meth:`refresh`; ranges in the order in which they are due."""
        now = self._clock()
        offset = self._utc_offset(now)
        busy = {(planned.keyspace, planned.token_range) for planned in self._repairing}
        ranges = [
            ScheduledRange(
                keyspace=planned.keyspace,
                token_range=planned.token_range,
                repaired_at=planned.repaired_at,
                due_at=self._schedule.due_at(planned, offset),
                repair_id=self._repair_id if (planned.keyspace, planned.token_range) in busy else "",
                stalled=self._schedule.is_stalled(planned, now),
                failures=planned.failures,
                last_error=planned.last_error,
                waits_for=planned.dead,
            )
            for planned in self._schedule.ranges
        ]
        return ScheduleStatus(
            paused=self._paused,
            period_seconds=self._settings.period_seconds,
            windows=self._settings.windows,
            in_window=self._schedule.in_window(now, offset),
            ranges=tuple(sorted(ranges, key=lambda part: (part.due_at, part.keyspace, part.token_range))),
            stopped=not self.is_running,
        )

    def annotated(self, summaries: Sequence[RangeSummary]) -> list[RangeSummary]:
        """The service's summaries with when each range is due, and whether it is stalled.

        Ranges that another replica repairs are stalled when their last repair is too long ago for the period here.
        """
        now = self._clock()
        offset = self._utc_offset(now)
        planned = {(part.keyspace, part.token_range): part for part in self._schedule.ranges}
        made = []
        for summary in summaries:
            own = planned.get((summary.keyspace, summary.token_range))
            if own is not None:
                due_at, stalled = self._schedule.due_at(own, offset), self._schedule.is_stalled(own, now)
                made.append(replace(summary, due_at=due_at, stalled=stalled))
                continue
            age = 0.0 if summary.repaired_at is None else now - summary.repaired_at
            made.append(replace(summary, stalled=self.is_running and age > self._settings.period_seconds))
        return made

    # --- the loop ---

    async def _watch(self) -> None:
        while True:
            self._wake.clear()
            try:
                await self._observe()
                while not self._paused and (due := self._schedule.due(now := self._clock(), self._utc_offset(now))):
                    await self._repair(due)
            except AntiEntropyError as error:
                logger.warning("the schedule of repairs cannot be made: %s", error)
            except Exception:  # a defect, or of the application's membership: automatic repair must not end with it
                logger.exception("the schedule of repairs broke off; it goes on with the next look")
            with suppress(TimeoutError):
                async with asyncio.timeout(self._settings.check_interval_seconds):
                    await self._wake.wait()

    async def _observe(self) -> None:
        local = self._membership.local_endpoint
        planned = []
        for keyspace in self._service.keyspaces:
            summaries = await self._service.summarize(keyspace, ask_peers=True)
            repaired = {summary.token_range: summary.repaired_at for summary in summaries}
            planned += [
                PlannedRange(
                    keyspace,
                    part.token_range,
                    frozenset(part.replicas),
                    repaired.get(part.token_range),
                    dead=tuple(peer for peer in part.replicas if peer != local and not self._membership.is_alive(peer)),
                )
                for part in self._membership.ranges(keyspace)
                if part.primary == local and set(part.replicas) != {local}
            ]
        self._schedule.observe(planned, self._clock())

    async def _repair(self, due: list[PlannedRange]) -> None:
        """Repair some ranges at once: neighbours with the same replicas cost one round trip together."""
        self._repairing, began, outcome = due, self._clock(), "failed"
        options = RepairOptions(token_ranges=tuple(sorted(planned.token_range for planned in due)))
        reason = "the repair ended without a result"
        try:
            async with asyncio.timeout(self._settings.repair_seconds_max):
                async with aclosing(self._service.repair(due[0].keyspace, options)) as updates:
                    async for update in updates:
                        self._repair_id = update.repair_id
                        reason = update.message or reason
                        outcome = update.state.value if update.is_last else outcome
        except TimeoutError:
            reason = f"took longer than {self._settings.repair_seconds_max:g} s"
        except AntiEntropyError as error:
            reason = str(error)
        finally:
            self._repairing, self._repair_id = [], ""
        self._metrics.increment("antientropy_scheduled_repairs_total", outcome=outcome)
        if outcome != RepairState.COMPLETED.value:
            logger.warning("scheduled repair of keyspace %s: %s", due[0].keyspace, reason)
        await self._observe()
        # Those that were repaired are in the record now, whatever became of the others.
        tried = {planned.token_range for planned in due}
        for planned in self._schedule.ranges:
            repaired = planned.repaired_at is not None and planned.repaired_at >= began
            if planned.keyspace == due[0].keyspace and planned.token_range in tried and not repaired:
                self._schedule.failed(planned, self._clock(), reason)

    # --- metrics ---

    def _gauges(self) -> Iterable[Sample]:
        now = self._clock()
        for keyspace in sorted({planned.keyspace for planned in self._schedule.ranges}):
            ranges = [planned for planned in self._schedule.ranges if planned.keyspace == keyspace]
            stalled = sum(self._schedule.is_stalled(planned, now) for planned in ranges)
            labels = (("keyspace", keyspace),)
            yield Sample("antientropy_ranges", len(ranges), labels)
            yield Sample("antientropy_ranges_stalled", stalled, labels)
            yield Sample("antientropy_ranges_waiting", sum(bool(planned.dead) for planned in ranges), labels)
            yield Sample(
                "antientropy_unrepaired_seconds_max", max(now - planned.age_from for planned in ranges), labels
            )


def _local_offset(now: float) -> float:
    return float(time.localtime(now).tm_gmtoff)
