"""Coordinates one repair by running a session for each of its ranges in turn.

A replica that fails is skipped in all later ranges, so a dead node causes timeouts only once. The repair counts as
completed only if every range was synchronized on every selected replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.index_build import rebuild_index, wait_for_index
from antientropy.coordinator.progress import RepairProgress
from antientropy.coordinator.session import RepairSession, SessionResult, SessionWatermarks
from antientropy.core import tombstones
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import (
    RangeLeasedError,
    StaleReplicaError,
)
from antientropy.history import RepairedRange, RepairHistory
from antientropy.membership import SelectedRange, describe_ring_change
from antientropy.models import RepairInfo, RepairState
from antientropy.replica.watermarks import compute_repair_version

#: The base of the exponential, randomized backoff while another repair holds a range.
_BACKOFF_BASE_SECONDS: Final = 0.5
#: The maximum backoff while another repair holds a range.
_BACKOFF_SECONDS_MAX: Final = 8.0
_PEER_DOWN_REASON: Final = "is down and was not repaired; start it and run the repair again"
_UNKNOWN_REPLICAS_NOTE: Final = (
    "any replicas that have been down since this node started are unknown to it and were not repaired"
)


class RepairCoordinator:
    """Runs one repair. Call :meth:`run` once. The last update from ``progress`` reports the outcome."""

    def __init__(self, context: RepairContext, history: RepairHistory) -> None:
        self._history = history
        all_peers = {endpoint for selection in context.ranges for endpoint in selection.peers}
        self._down_peers = sorted(endpoint for endpoint in all_peers if not context.membership.is_alive(endpoint))
        if context.options.force:
            live_ranges = [
                replace(selection, peers=tuple(peer for peer in selection.peers if peer not in self._down_peers))
                for selection in context.ranges
            ]
            context = replace(context, ranges=live_ranges)
        self.context: Final = context
        self.progress: Final = RepairProgress(context.repair_id, context.clock, trace=context.options.trace)
        self._failed_peers = {} if context.options.force else dict.fromkeys(self._down_peers, _PEER_DOWN_REASON)
        """The replicas that are excluded from the remaining ranges, with the reason for each."""
        self._skipped_ranges: dict[TokenRange, str] = {}
        """The ranges that may still be out of sync, with the reason for each."""
        self._participating_peers: set[str] = set()
        self._repaired_version = compute_repair_version(context.config, self.progress.started_at)
        """The repaired watermark to record if this repair completes, or 0 if versions are not timestamps."""
        self.cancel_reason = ""
        """The reason for a cancellation. Set it before cancelling the task that runs the repair."""

    @property
    def info(self) -> RepairInfo:
        """A snapshot of the repair's current state."""
        context, progress = self.context, self.progress
        return RepairInfo(
            repair_id=context.repair_id,
            keyspace=context.keyspace,
            state=progress.state,
            coordinator=context.local_endpoint,
            replicas=tuple(sorted(context.participants)),
            token_ranges=tuple(selection.token_range for selection in context.ranges),
            started_at=progress.started_at,
            updated_at=context.clock(),
            ended_at=progress.ended_at,
            progress=progress.fraction_done,
            statistics=progress.statistics,
            detail=progress.detail,
            mode=context.options.mode,
            restricted=context.options.is_restricted
            or any(
                not set(selection.replicas) <= {context.local_endpoint, *selection.peers}
                for selection in context.ranges
            ),
        )

    async def run(self) -> None:
        """Run the repair. Its outcome is always reported and recorded in the history, even after an error.

        Raises:
            asyncio.CancelledError: The repair was cancelled.
            StoreError: The local store failed. Rows that were already applied are kept.
        """
        context = self.context
        try:
            async with asyncio.timeout(context.config.repair_seconds_max):
                await self._prepare()
                for index in range(len(context.ranges)):
                    await self._repair_range(index)
            self.progress.finish(*self._summarize_outcome())
        except asyncio.CancelledError:
            self.progress.finish(
                RepairState.CANCELLED, f"Repair cancelled{self.cancel_reason and f': {self.cancel_reason}'}"
            )
            raise
        except TimeoutError:
            limit_seconds = context.config.repair_seconds_max
            self.progress.finish(
                RepairState.FAILED, f"Repair failed: it took longer than {limit_seconds:g} s; run it again"
            )
        except StaleReplicaError as error:
            self.progress.finish(RepairState.FAILED, f"Repair failed: {error}")
        except Exception as error:
            self.progress.finish(RepairState.FAILED, f"Repair failed: {error}")
            raise
        finally:
            self._history.add_repair(self.info)

    async def _prepare(self) -> None:
        context = self.context
        replicas = context.participants
        scope = f", {len(context.ranges)} token ranges"
        if len(context.ranges) == 1:
            token_range = context.ranges[0].token_range
            scope = "" if token_range.is_full else f", tokens {token_range}"
        self.progress.report(
            f"Starting repair of keyspace {context.keyspace} "
            f"with {len(replicas)} replica{'s' * (len(replicas) != 1)}{scope}"
        )
        for endpoint in self._down_peers:
            self.progress.report(f"{endpoint} is down and will be skipped in this repair")
        await wait_for_index(context.replica, self.progress)
        if context.options.full:
            self.progress.report("Rebuilding the index on every replica with a new hash seed")
            epoch = await context.run_in_thread(lambda: context.replica.epoch)
            await rebuild_index(context.replica, epoch + 1, self.progress)

    async def _repair_range(self, index: int) -> None:
        context, selection = self.context, self.context.ranges[index]
        if reason := describe_ring_change(selection, context.keyspace, context.membership):
            self._skip_range(selection, reason)
            return
        peers = tuple(endpoint for endpoint in selection.peers if endpoint not in self._failed_peers)
        if not peers:
            return
        fraction_span = index / len(context.ranges), (index + 1) / len(context.ranges)
        result = await self._run_session(selection, peers, fraction_span)
        if result is None:
            return
        for endpoint, reason in result.failures.items():
            self._failed_peers[endpoint] = reason
            self.progress.report(f"Repair with {endpoint} failed: {reason}")
        self._participating_peers.update(result.peers)
        if not result.final_step.complete:
            self._skip_range(selection, "too many rows differ to fix in one repair; run the repair again")
        elif result.final_step.remaining is not None and context.options.mode is RepairMode.REPAIR:
            self.progress.report_detail(
                f"Tokens {selection.token_range} were written to during this repair; normal replication will sync them"
            )
        await self._mark_repaired(selection, result)
        self.progress.set_fraction_done(fraction_span[1])

    async def _run_session(
        self, selection: SelectedRange, peers: tuple[str, ...], fraction_span: tuple[float, float]
    ) -> SessionResult | None:
        """Run a session for one range, retrying with backoff while another repair holds the range.

        A peer that still reports a conflicting lease after ``lease_wait_seconds`` is skipped, so that a faulty peer
        cannot block the repair of the other replicas.

        Returns:
            The result of the session, or None if the range is still leased on this node or on every peer.
        """
        context, loop = self.context, asyncio.get_running_loop()
        deadline = loop.time() + context.config.lease_wait_seconds
        backoff_seconds = _BACKOFF_BASE_SECONDS
        while peers:
            watermarks = self._build_watermarks(selection, peers)
            try:
                return await RepairSession(
                    context,
                    self.progress,
                    selection.token_range,
                    peers,
                    watermarks=watermarks,
                    fraction_span=fraction_span,
                ).run()
            except RangeLeasedError as error:
                if loop.time() >= deadline and not error.endpoint:
                    self._skip_range(selection, f"{error}; wait for that repair to finish, or cancel it")
                    return None
                if loop.time() >= deadline:
                    self._failed_peers[error.endpoint] = (
                        f"was skipped: {error}; wait for that repair to finish, or cancel it"
                    )
                    self.progress.report(f"{error.endpoint} {self._failed_peers[error.endpoint]}")
                    peers = tuple(peer for peer in peers if peer != error.endpoint)
                    continue
                if backoff_seconds == _BACKOFF_BASE_SECONDS:
                    self.progress.report(f"Waiting: {error}")
            # Randomize the delay so that two conflicting repairs do not keep blocking each other.
            backoff_seconds = min(2 * backoff_seconds, _BACKOFF_SECONDS_MAX)
            await asyncio.sleep(backoff_seconds * (0.1 + 0.9 * context.random.random()))
        return None

    def _skip_range(self, selection: SelectedRange, reason: str) -> None:
        self._skipped_ranges[selection.token_range] = reason
        self.progress.report(f"Tokens {selection.token_range}: {reason}")

    # --- tombstone purging ---

    def _build_watermarks(self, selection: SelectedRange, peers: Collection[str]) -> SessionWatermarks:
        """Return the watermarks to send to ``peers``, or empty ones if the session does not cover all replicas."""
        context = self.context
        is_restricted = context.options.is_restricted or not selection.is_complete
        if not self._repaired_version or not tombstones.counts_as_repaired(
            selection.replicas, {context.local_endpoint, *peers}, restricted=is_restricted
        ):
            return SessionWatermarks()
        replicas = tuple(sorted(selection.replicas))
        previous_repairs = [
            entry
            for entry in self._history.ranges(context.keyspace)
            if entry.replicas == replicas and entry.token_range.intersection(selection.token_range) is not None
        ]
        gaps = subtract(selection.token_range, [entry.token_range for entry in previous_repairs])
        session_ids = {entry.session for entry in previous_repairs}
        return SessionWatermarks(
            repaired_version=self._repaired_version,
            replicas=replicas,
            # A request can confirm only one session. If several cover the range, wait until one replaces them all.
            confirmed_session=session_ids.pop() if len(session_ids) == 1 else 0,
            purge_version=0
            if gaps or not previous_repairs
            else min(entry.acknowledged_version for entry in previous_repairs),
        )

    async def _mark_repaired(self, selection: SelectedRange, result: SessionResult) -> None:
        """Record the range as repaired, provided that the session synchronized all of its replicas."""
        context = self.context
        if (
            context.options.is_restricted
            or not selection.is_complete
            or not set(selection.replicas) <= {context.local_endpoint, *result.peers}
            or not result.final_step.is_settled(self._repaired_version)
            or describe_ring_change(selection, context.keyspace, context.membership)
        ):
            return
        if self._repaired_version:
            local_ranges = [local_range.token_range for local_range in context.membership.ranges(context.keyspace)]
            await context.run_in_thread(
                context.watermarks.confirm, result.session_id, local_ranges, result.purge_watermarks
            )
        self._history.add_range(
            context.keyspace,
            RepairedRange(
                token_range=selection.token_range,
                replicas=tuple(sorted(selection.replicas)),
                session=result.session_id,
                acknowledged_version=result.acknowledged_version,
                repaired_at=self.progress.started_at,
                differences=result.differences,
            ),
        )

    # --- outcome ---

    def _summarize_outcome(self) -> tuple[RepairState, str]:
        """Record the skipped replicas, and return the final state of the repair and a summary message."""
        context = self.context
        skipped_replicas = self._failed_peers | {
            endpoint: self._skipped_ranges[selection.token_range]
            for selection in context.ranges
            if selection.token_range in self._skipped_ranges
            for endpoint in selection.peers
        }
        self.progress.set_skipped_replicas(skipped_replicas)
        operation = {RepairMode.PREVIEW: "Preview", RepairMode.PULL: "Repair (pull)"}.get(
            context.options.mode, "Repair"
        )
        reasons = [f"{endpoint} {reason}" for endpoint, reason in self._failed_peers.items()]
        reasons += [f"tokens {token_range}: {reason}" for token_range, reason in self._skipped_ranges.items()]
        if not self._participating_peers and (reasons or self._down_peers):
            reasons = reasons or [f"{endpoint} {_PEER_DOWN_REASON}" for endpoint in self._down_peers]
            return RepairState.FAILED, f"{operation} failed: no replica participated: {'; '.join(reasons)}"
        if not self._participating_peers:
            if all(set(selection.replicas) <= {context.local_endpoint} for selection in context.ranges):
                message = f"Replication factor is 1. No repair is needed for keyspace '{context.keyspace}'"
                return RepairState.COMPLETED, message
            return RepairState.COMPLETED, f"{operation} completed successfully: no other replica was selected"
        if reasons:
            return (
                RepairState.PARTIAL,
                f"{operation} partially completed: {'; '.join(reasons)} ({self._format_totals()})",
            )
        notes = [f"skipped because down: {', '.join(self._down_peers)}"] if self._down_peers else []
        notes += [] if all(selection.is_complete for selection in context.ranges) else [_UNKNOWN_REPLICAS_NOTE]
        summary = f"{operation} completed successfully: {self._format_totals()}"
        return RepairState.COMPLETED, f"{summary} ({'; '.join(notes)})" if notes else summary

    def _format_totals(self) -> str:
        statistics = self.progress.statistics
        differences_text = f"{statistics.rows_differing:,} row{'s' * (statistics.rows_differing != 1)} differed"
        if self.context.options.mode is RepairMode.PREVIEW:
            return f"{differences_text}, nothing was moved"
        unit = "row copy" if statistics.rows_moved == 1 else "row copies"
        # A replica that failed may have applied rows without acknowledging them.
        qualifier = "at least " if self._failed_peers or self._skipped_ranges else ""
        return f"{differences_text}, {qualifier}{statistics.rows_moved:,} {unit} moved"
