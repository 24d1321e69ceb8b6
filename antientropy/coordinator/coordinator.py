"""Coordinates one repair, range by range."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.index_build import rebuild_index, wait_for_index
from antientropy.coordinator.progress import RepairProgress
from antientropy.coordinator.session import DeletesTold, RangeResult, RepairSession
from antientropy.core import tombstones
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import (
    RangeHeldError,
    TooLongAwayError,
)
from antientropy.history import RepairedRange, RepairHistory
from antientropy.membership import ChosenRange, ring_change
from antientropy.models import RepairInfo, RepairState
from antientropy.replica.watermarks import compute_repair_version

#: The first random pause when another repair holds a range is up to this; each further one up to twice as much ...
_BACK_OFF_SECONDS: Final = 0.5
#: ... up to this.
_BACK_OFF_SECONDS_MAX: Final = 8.0
_IS_DOWN: Final = "is down and was not repaired; start it, then repair again"
_MAY_BE_MORE: Final = "replicas that are down, and that this node has not heard of since it started, had no part"


class RepairCoordinator:
    """Carries out one repair. :meth:`run` once; the last update of ``running`` tells the outcome."""

    def __init__(self, context: RepairContext, record: RepairHistory) -> None:
        self._record = record
        everybody = {endpoint for chosen in context.ranges for endpoint in chosen.peers}
        self._dead = sorted(endpoint for endpoint in everybody if not context.membership.is_alive(endpoint))
        if context.options.force:
            live_ranges = [
                replace(chosen, peers=tuple(peer for peer in chosen.peers if peer not in self._dead))
                for chosen in context.ranges
            ]
            context = replace(context, ranges=live_ranges)
        self.context: Final = context
        self.progress: Final = RepairProgress(context.repair_id, context.clock, trace=context.options.trace)
        self._lost = {} if context.options.force else dict.fromkeys(self._dead, _IS_DOWN)
        """Replicas that take no part any more, and why."""
        self._undone: dict[TokenRange, str] = {}
        """Ranges that may still differ, and why."""
        self._took_part: set[str] = set()
        self._as_of = compute_repair_version(context.config, self.progress.started_at)
        """The version that this repair counts for if it is complete; 0: versions tell no time."""
        self.cancelled = ""
        """Why it was ended, to be set before its task is cancelled."""

    @property
    def info(self) -> RepairInfo:
        """A report of the current state of the repair."""
        context, progress = self.context, self.progress
        return RepairInfo(
            repair_id=context.repair_id,
            keyspace=context.keyspace,
            state=progress.state,
            coordinator=context.local_endpoint,
            replicas=tuple(sorted(context.participants)),
            token_ranges=tuple(chosen.token_range for chosen in context.ranges),
            started_at=progress.started_at,
            updated_at=context.clock(),
            ended_at=progress.ended_at,
            progress=progress.fraction_done,
            statistics=progress.statistics,
            detail=progress.detail,
            mode=context.options.mode,
            restricted=context.options.restricted
            or any(not set(chosen.replicas) <= {context.local_endpoint, *chosen.peers} for chosen in context.ranges),
        )

    async def run(self) -> None:
        """Repair. The end is told and recorded, whatever it is.

        Raises:
            StoreError: the own store failed; rows that were applied before stay.
        """
        context = self.context
        try:
            async with asyncio.timeout(context.config.repair_seconds_max):
                await self._prepare()
                for number in range(len(context.ranges)):
                    await self._repair_range(number)
            self.progress.finish(*self._outcome())
        except asyncio.CancelledError:
            self.progress.finish(RepairState.CANCELLED, f"Repair cancelled{self.cancelled and f': {self.cancelled}'}")
            raise
        except TimeoutError:
            limit_seconds = context.config.repair_seconds_max
            self.progress.finish(
                RepairState.FAILED, f"Repair failed: it took longer than {limit_seconds:g} s; start it again"
            )
        except TooLongAwayError as error:
            self.progress.finish(RepairState.FAILED, f"Repair failed: {error}")
        except Exception as error:
            self.progress.finish(RepairState.FAILED, f"Repair failed: {error}")
            raise
        finally:
            self._record.add_repair(self.info)

    async def _prepare(self) -> None:
        context = self.context
        replicas = context.participants
        where = f", {len(context.ranges)} ranges of tokens"
        if len(context.ranges) == 1:
            token_range = context.ranges[0].token_range
            where = "" if token_range.is_full else f", tokens {token_range}"
        self.progress.report(
            f"Starting repair of keyspace {context.keyspace} "
            f"with {len(replicas)} replica{'s' * (len(replicas) != 1)}{where}"
        )
        for endpoint in self._dead:
            self.progress.report(f"{endpoint} is down and is left out of this repair")
        await wait_for_index(context.replica, self.progress)
        if context.options.full:
            self.progress.report("Building every index anew, with other hashes")
            epoch = await context.run_in_thread(lambda: context.replica.epoch)
            await rebuild_index(context.replica, epoch + 1, self.progress)

    async def _repair_range(self, number: int) -> None:
        context, chosen = self.context, self.context.ranges[number]
        if why := ring_change(chosen, context.keyspace, context.membership):
            self._leave_undone(chosen, why)
            return
        peers = tuple(endpoint for endpoint in chosen.peers if endpoint not in self._lost)
        if not peers:
            return
        fraction_span = number / len(context.ranges), (number + 1) / len(context.ranges)
        result = await self._run_range(chosen, peers, fraction_span)
        if result is None:
            return
        for endpoint, reason in result.failures.items():
            self._lost[endpoint] = reason
            self.progress.report(f"Repair with {endpoint} failed: {reason}")
        self._took_part.update(result.peers)
        if not result.end.complete:
            self._leave_undone(chosen, "more differs than could be repaired in one go; repair again")
        elif result.end.left is not None and context.options.mode is RepairMode.REPAIR:
            self.progress.report_detail(
                f"Tokens {chosen.token_range} got new writes during this repair; they are left to them"
            )
        await self._mark_repaired(chosen, result)
        self.progress.set_fraction_done(fraction_span[1])

    async def _run_range(
        self, chosen: ChosenRange, peers: tuple[str, ...], fraction_span: tuple[float, float]
    ) -> RangeResult | None:
        """Repair a range, after the repair of another node that holds it; None: that takes too long.

        A replica that is held for too long, or only says so, is left out: the others do not wait for it.
        """
        context, loop = self.context, asyncio.get_running_loop()
        until = loop.time() + context.config.lease_wait_seconds
        longest = _BACK_OFF_SECONDS
        while peers:
            told = self._told(chosen, peers)
            try:
                return await RepairSession(
                    context, self.progress, chosen.token_range, peers, told=told, fraction_span=fraction_span
                ).run()
            except RangeHeldError as error:
                if loop.time() >= until and not error.endpoint:
                    self._leave_undone(chosen, f"{error}; wait for it to end, or cancel it")
                    return None
                if loop.time() >= until:
                    self._lost[error.endpoint] = f"was left out: {error}; wait for it to end, or cancel it"
                    self.progress.report(f"{error.endpoint} {self._lost[error.endpoint]}")
                    peers = tuple(peer for peer in peers if peer != error.endpoint)
                    continue
                if longest == _BACK_OFF_SECONDS:
                    self.progress.report(f"Waiting: {error}")
            # A random pause, so that of two repairs that meet one gets through.
            longest = min(2 * longest, _BACK_OFF_SECONDS_MAX)
            await asyncio.sleep(longest * (0.1 + 0.9 * context.random.random()))
        return None

    def _leave_undone(self, chosen: ChosenRange, why: str) -> None:
        self._undone[chosen.token_range] = why
        self.progress.report(f"Tokens {chosen.token_range}: {why}")

    # --- deletes ---

    def _told(self, chosen: ChosenRange, peers: Collection[str]) -> DeletesTold:
        """The versions that the peers of a range are told about deletes."""
        context = self.context
        restricted = context.options.restricted or not chosen.complete
        if not self._as_of or not tombstones.counts_as_repaired(
            chosen.replicas, {context.local_endpoint, *peers}, restricted=restricted
        ):
            return DeletesTold()
        replicas = tuple(sorted(chosen.replicas))
        earlier = [
            repaired
            for repaired in self._record.ranges(context.keyspace)
            if repaired.replicas == replicas and repaired.token_range.intersection(chosen.token_range) is not None
        ]
        gaps = subtract(chosen.token_range, [repaired.token_range for repaired in earlier])
        sessions = {repaired.session for repaired in earlier}
        return DeletesTold(
            as_of=self._as_of,
            replicas=replicas,
            # Only one can be told; ranges of several sessions count once they were repaired together.
            confirmed_session=sessions.pop() if len(sessions) == 1 else 0,
            purge_version=0 if gaps or not earlier else min(repaired.acknowledged_version for repaired in earlier),
        )

    async def _mark_repaired(self, chosen: ChosenRange, result: RangeResult) -> None:
        """Record that every replica of a range is repaired, if that is so."""
        context = self.context
        if (
            context.options.restricted
            or not chosen.complete
            or not set(chosen.replicas) <= {context.local_endpoint, *result.peers}
            or not result.end.is_settled(self._as_of)
            or ring_change(chosen, context.keyspace, context.membership)
        ):
            return
        if self._as_of:
            held = [part.token_range for part in context.membership.ranges(context.keyspace)]
            await context.run_in_thread(context.marks.confirm, result.session, held, result.floors)
        self._record.add_range(
            context.keyspace,
            RepairedRange(
                token_range=chosen.token_range,
                replicas=tuple(sorted(chosen.replicas)),
                session=result.session,
                acknowledged_version=result.acknowledged_version,
                repaired_at=self.progress.started_at,
                differences=result.differences,
            ),
        )

    # --- the end ---

    def _outcome(self) -> tuple[RepairState, str]:
        """The final state, and a line for people with the numbers, or with what to do."""
        context = self.context
        skipped_replicas = self._lost | {
            endpoint: self._undone[chosen.token_range]
            for chosen in context.ranges
            if chosen.token_range in self._undone
            for endpoint in chosen.peers
        }
        self.progress.set_skipped_replicas(skipped_replicas)
        what = {RepairMode.PREVIEW: "Preview", RepairMode.PULL: "Repair (pull)"}.get(context.options.mode, "Repair")
        reasons = [f"{endpoint} {why}" for endpoint, why in self._lost.items()]
        reasons += [f"tokens {token_range}: {why}" for token_range, why in self._undone.items()]
        if not self._took_part and (reasons or self._dead):
            reasons = reasons or [f"{endpoint} {_IS_DOWN}" for endpoint in self._dead]
            return RepairState.FAILED, f"{what} failed: no replica took part: {'; '.join(reasons)}"
        if not self._took_part:
            if all(set(chosen.replicas) <= {context.local_endpoint} for chosen in context.ranges):
                alone = f"Replication factor is 1. No repair is needed for keyspace '{context.keyspace}'"
                return RepairState.COMPLETED, alone
            return RepairState.COMPLETED, f"{what} completed successfully: no other replica was to take part"
        if reasons:
            return RepairState.PARTIAL, f"{what} partly done: {'; '.join(reasons)} ({self._moved()})"
        notes = [f"left out: {', '.join(self._dead)}, down"] if self._dead else []
        notes += [] if all(chosen.complete for chosen in context.ranges) else [_MAY_BE_MORE]
        text = f"{what} completed successfully: {self._moved()}"
        return RepairState.COMPLETED, f"{text} ({'; '.join(notes)})" if notes else text

    def _moved(self) -> str:
        statistics = self.progress.statistics
        differing = f"{statistics.rows_differing:,} row{'s' * (statistics.rows_differing != 1)} differed"
        if self.context.options.mode is RepairMode.PREVIEW:
            return f"{differing}, nothing was moved"
        copies = "row copy" if statistics.rows_moved == 1 else "row copies"
        return f"{differing}, {statistics.rows_moved:,} {copies} moved"
