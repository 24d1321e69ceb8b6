"""Coordinates one repair, range by range."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.session import DeletesTold, RangeResult, RepairSession
from antientropy.core import tombstones as deletes
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import (
    RangeHeldError,
    TooLongAwayError,
)
from antientropy.history import RepairedRange, RepairHistory
from antientropy.membership import ChosenRange, ring_change
from antientropy.models import RepairState
from antientropy.replica.watermarks import version_vouched

#: The first random pause when another repair holds a range is up to this; each further one up to twice as much ...
_BACK_OFF_SECONDS: Final = 0.5
#: ... up to this.
_BACK_OFF_SECONDS_MAX: Final = 8.0
_IS_DOWN: Final = "is down and was not repaired; start it, then repair again"
_MAY_BE_MORE: Final = "replicas that are down, and that this node has not heard of since it started, had no part"


class RepairCoordinator:
    """Carries out one repair. :meth:`run` once; the last update of ``running`` tells the outcome."""

    def __init__(self, running: RepairContext, record: RepairHistory) -> None:
        self.running: Final = running
        self._record = record
        everybody = {endpoint for chosen in running.ranges for endpoint in chosen.peers}
        self._dead = sorted(endpoint for endpoint in everybody if not running.membership.is_alive(endpoint))
        if running.options.force:
            running.ranges = [
                replace(chosen, peers=tuple(peer for peer in chosen.peers if peer not in self._dead))
                for chosen in running.ranges
            ]
        self._lost = {} if running.options.force else dict.fromkeys(self._dead, _IS_DOWN)
        """Replicas that take no part any more, and why."""
        self._undone: dict[TokenRange, str] = {}
        """Ranges that may still differ, and why."""
        self._took_part: set[str] = set()
        self._as_of = version_vouched(running.config, running.started_at)
        """The version that this repair counts for if it is complete; 0: versions tell no time."""
        self.cancelled = ""
        """Why it was ended, to be set before its task is cancelled."""

    async def run(self) -> None:
        """Repair. The end is told and recorded, whatever it is.

        Raises:
            StoreError: the own store failed; rows that were applied before stay.
        """
        running = self.running
        try:
            async with asyncio.timeout(running.config.repair_seconds_max):
                await self._prepare()
                for number in range(len(running.ranges)):
                    await self._repair_range(number)
            running.end(*self._outcome())
        except asyncio.CancelledError:
            running.end(RepairState.CANCELLED, f"Repair cancelled{self.cancelled and f': {self.cancelled}'}")
            raise
        except TimeoutError:
            limit_seconds = running.config.repair_seconds_max
            running.end(RepairState.FAILED, f"Repair failed: it took longer than {limit_seconds:g} s; start it again")
        except TooLongAwayError as error:
            running.end(RepairState.FAILED, f"Repair failed: {error}")
        except Exception as error:
            running.end(RepairState.FAILED, f"Repair failed: {error}")
            raise
        finally:
            self._record.add_repair(running.info)

    async def _prepare(self) -> None:
        running = self.running
        replicas = {running.local}.union(*(chosen.peers for chosen in running.ranges))
        where = f", {len(running.ranges)} ranges of tokens"
        if len(running.ranges) == 1:
            token_range = running.ranges[0].token_range
            where = "" if token_range.is_full else f", tokens {token_range}"
        running.say(
            f"Starting repair of keyspace {running.keyspace} "
            f"with {len(replicas)} replica{'s' * (len(replicas) != 1)}{where}"
        )
        for endpoint in self._dead:
            running.say(f"{endpoint} is down and is left out of this repair")
        await running.wait_for_index()
        if running.options.full:
            running.say("Building every index anew, with other hashes")
            epoch = await running.in_thread(lambda: running.replica.epoch)
            await running.rebuild(epoch + 1)

    async def _repair_range(self, number: int) -> None:
        running, chosen = self.running, self.running.ranges[number]
        if why := ring_change(chosen, running.keyspace, running.membership):
            self._leave_undone(chosen, why)
            return
        peers = tuple(endpoint for endpoint in chosen.peers if endpoint not in self._lost)
        if not peers:
            return
        progress = number / len(running.ranges), (number + 1) / len(running.ranges)
        result = await self._run_range(chosen, peers, progress)
        if result is None:
            return
        for endpoint, reason in result.failures.items():
            self._lost[endpoint] = reason
            running.say(f"Repair with {endpoint} failed: {reason}")
        self._took_part.update(result.peers)
        if not result.end.complete:
            self._leave_undone(chosen, "more differs than could be repaired in one go; repair again")
        elif result.end.left is not None and running.options.mode is RepairMode.REPAIR:
            running.say_detail(f"Tokens {chosen.token_range} got new writes during this repair; they are left to them")
        await self._mark_repaired(chosen, result)
        running.reached(progress[1])

    async def _run_range(
        self, chosen: ChosenRange, peers: tuple[str, ...], progress: tuple[float, float]
    ) -> RangeResult | None:
        """Repair a range, after the repair of another node that holds it; None: that takes too long.

        A replica that is held for too long, or only says so, is left out: the others do not wait for it.
        """
        running, loop = self.running, asyncio.get_running_loop()
        until = loop.time() + running.config.lease_wait_seconds
        longest = _BACK_OFF_SECONDS
        while peers:
            told = self._told(chosen, peers)
            try:
                return await RepairSession(running, chosen.token_range, peers, told=told, progress=progress).run()
            except RangeHeldError as error:
                if loop.time() >= until and not error.endpoint:
                    self._leave_undone(chosen, f"{error}; wait for it to end, or cancel it")
                    return None
                if loop.time() >= until:
                    self._lost[error.endpoint] = f"was left out: {error}; wait for it to end, or cancel it"
                    running.say(f"{error.endpoint} {self._lost[error.endpoint]}")
                    peers = tuple(peer for peer in peers if peer != error.endpoint)
                    continue
                if longest == _BACK_OFF_SECONDS:
                    running.say(f"Waiting: {error}")
            # A random pause, so that of two repairs that meet one gets through.
            longest = min(2 * longest, _BACK_OFF_SECONDS_MAX)
            await asyncio.sleep(longest * (0.1 + 0.9 * running.random.random()))
        return None

    def _leave_undone(self, chosen: ChosenRange, why: str) -> None:
        self._undone[chosen.token_range] = why
        self.running.say(f"Tokens {chosen.token_range}: {why}")

    # --- deletes ---

    def _told(self, chosen: ChosenRange, peers: Collection[str]) -> DeletesTold:
        """The versions that the peers of a range are told about deletes."""
        running = self.running
        restricted = running.options.restricted or not chosen.complete
        if not self._as_of or not deletes.counts_as_repaired(
            chosen.replicas, {running.local, *peers}, restricted=restricted
        ):
            return DeletesTold()
        replicas = tuple(sorted(chosen.replicas))
        earlier = [
            repaired
            for repaired in self._record.ranges(running.keyspace)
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
        running = self.running
        if (
            running.options.restricted
            or not chosen.complete
            or not set(chosen.replicas) <= {running.local, *result.peers}
            or not result.end.is_settled(self._as_of)
            or ring_change(chosen, running.keyspace, running.membership)
        ):
            return
        if self._as_of:
            held = [part.token_range for part in running.membership.ranges(running.keyspace)]
            await running.in_thread(running.marks.confirm, result.session, held, result.floors)
        self._record.add_range(
            running.keyspace,
            RepairedRange(
                token_range=chosen.token_range,
                replicas=tuple(sorted(chosen.replicas)),
                session=result.session,
                acknowledged_version=result.acknowledged_version,
                repaired_at=running.started_at,
                differences=result.differences,
            ),
        )

    # --- the end ---

    def _outcome(self) -> tuple[RepairState, str]:
        """The final state, and a line for people with the numbers, or with what to do."""
        running = self.running
        running.left_out = self._lost | {
            endpoint: self._undone[chosen.token_range]
            for chosen in running.ranges
            if chosen.token_range in self._undone
            for endpoint in chosen.peers
        }
        what = {RepairMode.PREVIEW: "Preview", RepairMode.PULL: "Repair (pull)"}.get(running.options.mode, "Repair")
        reasons = [f"{endpoint} {why}" for endpoint, why in self._lost.items()]
        reasons += [f"tokens {token_range}: {why}" for token_range, why in self._undone.items()]
        if not self._took_part and (reasons or self._dead):
            reasons = reasons or [f"{endpoint} {_IS_DOWN}" for endpoint in self._dead]
            return RepairState.FAILED, f"{what} failed: no replica took part: {'; '.join(reasons)}"
        if not self._took_part:
            if all(set(chosen.replicas) <= {running.local} for chosen in running.ranges):
                alone = f"Replication factor is 1. No repair is needed for keyspace '{running.keyspace}'"
                return RepairState.COMPLETED, alone
            return RepairState.COMPLETED, f"{what} completed successfully: no other replica was to take part"
        if reasons:
            return RepairState.PARTIAL, f"{what} partly done: {'; '.join(reasons)} ({self._moved()})"
        notes = [f"left out: {', '.join(self._dead)}, down"] if self._dead else []
        notes += [] if all(chosen.complete for chosen in running.ranges) else [_MAY_BE_MORE]
        text = f"{what} completed successfully: {self._moved()}"
        return RepairState.COMPLETED, f"{text} ({'; '.join(notes)})" if notes else text

    def _moved(self) -> str:
        statistics = self.running.statistics
        differing = f"{statistics.rows_differing:,} row{'s' * (statistics.rows_differing != 1)} differed"
        if self.running.options.mode is RepairMode.PREVIEW:
            return f"{differing}, nothing was moved"
        copies = "row copy" if statistics.rows_moved == 1 else "row copies"
        return f"{differing}, {statistics.rows_moved:,} {copies} moved"
