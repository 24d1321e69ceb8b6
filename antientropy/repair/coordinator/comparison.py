"""Validates all ranges that this node coordinates at once, and runs sessions for those that differ.

1. The differing ranges that have the same participants share one session, because a session costs about ten round trips
   however small it is. Only a range that cuts a partition has its own. Validation, confirmation, faults and the history
   remain per range.
2. A fault concerns only its range. A shared session cannot tell which range that is, so it is discarded after a fault,
   and its ranges are repeated one by one. The same happens if another repair keeps it waiting.
3. A replica that does not respond is skipped in all later sessions, so a dead node causes timeouts only once.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from antientropy.core.copies import CopyReport
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import PARTITION_LEVEL, TOKEN_MAX, TokenRange, TokenSet, find_edges
from antientropy.core.tombstones import versions_in_partitions
from antientropy.errors import RangeLeasedError, StaleReplicaError, StoreCorruptError
from antientropy.repair.coordinator.batches import BatchClient, ValidatedRange
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.session import RepairSession, SessionResult
from antientropy.repair.models import RepairState, SelectedRange
from antientropy.repair.outcome import Outcome, SyncedRange
from antientropy.stores.watermarks import compute_repair_version

_Group = list[ValidatedRange]
"""The ascending ranges of one session."""

#: The interval at which a long repair has a checkpoint. A confirmation there costs every replica an fsync.
_CHECKPOINT_INTERVAL_SECONDS: Final = 2.0
#: The base of the exponential, randomized backoff while another repair holds a range.
_BACKOFF_BASE_SECONDS: Final = 0.5
#: The maximum backoff while another repair holds a range.
_BACKOFF_SECONDS_MAX: Final = 8.0
#: How long a shared session waits for another repair. That usually ends sooner, or else holds only some of the ranges.
_SHARED_WAIT_SECONDS: Final = 5.0
_CONFLICT_REASON: Final = "rows with the same version conflict"


class _RingChanged(Exception):  # noqa: N818 - it becomes a fault in the report, and never reaches the caller
    """A range no longer has the replicas that were selected for it."""


@dataclass(slots=True)
class _LeaseWait:
    """The conflicts with other repairs since a session last finished."""

    started_at: float
    conflict_count: int = 0
    """The number of conflicts since the last backoff."""
    backoff_seconds: float = _BACKOFF_BASE_SECONDS


async def _continue(_comparison: Comparison) -> None:
    pass


class Comparison:
    """Makes the replicas of ``ranges`` equal, and records what each session has found. Call :meth:`run` once.

    It awaits ``checkpoint`` after the validation, at intervals, before a backoff, and at its end.
    """

    def __init__(
        self,
        context: RepairContext,
        ranges: Sequence[SelectedRange],
        checkpoint: Callable[[Comparison], Awaitable[None]] = _continue,
    ) -> None:
        self._context, self._progress, self._checkpoint = context, context.progress, checkpoint
        self._finished_count = self._unequal_count = 0
        """The progress, in ranges that differ. Equal ranges take no time, so they would make it jump at the start."""
        self._synced: list[ValidatedRange] = []
        self._repaired_version = compute_repair_version(context.node.config, self._progress.started_at)
        """The repaired watermark to record if this repair completes, or 0 if versions are not timestamps."""
        self.batch_client: Final = BatchClient(context, ranges, self._repaired_version)

    async def run(self) -> bool:
        """Compare the ranges, and stream the rows that differ. Return whether any range was unequal."""
        unequal_ranges = await self._validate()
        await self._repair_unequal_ranges(unequal_ranges)
        return bool(unequal_ranges)

    async def compare_roots(self) -> list[ValidatedRange]:
        """Compare the roots of all ranges, and record the peers that fail or object."""
        results = await self.batch_client.validate()
        for result in results:
            for endpoint, reason in result.objections.items():
                self._context.add_fault(result.selection, reason, endpoint=endpoint)
        return results

    def take_synced(self) -> list[ValidatedRange]:
        """Return the ascending ranges whose ``peers`` have received all rows since the last call."""
        synced, self._synced = self._synced, []
        return sorted(synced, key=lambda result: result.selection.token_range)

    async def _validate(self) -> list[ValidatedRange]:
        """Compare the roots of all ranges, record those that are equal, and return the others."""
        context = self._context
        self._progress.state = RepairState.COMPARING
        unequal_ranges, equal_ranges = [], defaultdict[str, list[TokenRange]](list)
        for result in await self.compare_roots():
            if result.peers and not result.is_equal:
                unequal_ranges.append(result)
                continue
            self._progress.counters.pairs_compared += len(result.peers)
            self._progress.counters.pairs_equal += len(result.peers)
            for endpoint in result.peers:
                equal_ranges[endpoint].append(result.selection.token_range)
            if result.is_equal:
                self._synced.append(result)
        peers, synced = frozenset(equal_ranges), list(map(self._describe_synced, self._synced))
        context.record(Outcome(participants=peers, synced=synced, copy=CopyReport(compared=peers)))
        for endpoint in sorted(set(equal_ranges).difference(*(result.peers for result in unequal_ranges))):
            scope = context.name_ranges(equal_ranges[endpoint])
            self._progress.report_detail(
                f"Endpoints {context.local_endpoint} and {endpoint} are consistent for {scope}"
            )
        self._unequal_count = len(unequal_ranges)
        self._progress.set_fraction_done()  # This publishes the new state and the counters.
        await self._checkpoint(self)
        return unequal_ranges

    async def _repair_unequal_ranges(self, results: Sequence[ValidatedRange]) -> None:
        """Run a session for each group of ranges. A group that another repair holds is tried again after the others."""
        clock = asyncio.get_running_loop().time
        queue, checkpoint_at = deque(_group_ranges(results)), clock()
        wait: _LeaseWait | None = None
        while queue:
            group = queue.popleft()
            try:
                is_finished = await self._repair_group(group)
            except RangeLeasedError as error:
                # The wait starts now, because a session may have run for long before it met the lease.
                wait = wait or _LeaseWait(clock())
                self._requeue(queue, group, error, wait)
                if queue and wait.conflict_count >= len(queue):
                    await self._back_off(error, wait)
                    # The ranges that are left are probably all held by one session, and become free together.
                    queue = deque(_group_ranges([result for group in queue for result in group]))
                continue
            wait = None
            if not is_finished:
                self._progress.report_detail(
                    f"A session for {len(group)} ranges had a fault; repeating them one by one"
                )
                queue.extendleft([result] for result in reversed(group))
                continue
            for result in group:
                result.differences.release_tokens()
            self._finished_count += len(group)
            self._progress.set_fraction_done(self._finished_count / self._unequal_count)
            if clock() - checkpoint_at >= _CHECKPOINT_INTERVAL_SECONDS:
                await self._checkpoint(self)
                checkpoint_at = clock()
        await self._checkpoint(self)

    def _requeue(self, queue: deque[_Group], group: _Group, error: RangeLeasedError, wait: _LeaseWait) -> None:
        """Decide how to continue with a group of which another repair holds at least one range."""
        waited_seconds = asyncio.get_running_loop().time() - wait.started_at
        reason = f"{error}; wait for that repair to finish, or cancel it"
        if waited_seconds < (_SHARED_WAIT_SECONDS if len(group) > 1 else self._context.wait_seconds):
            if not wait.conflict_count:
                # Two repairs that took their ranges in the same order would conflict in every one of them.
                self._context.node.random.shuffle(queue)
            queue.append(group)
            wait.conflict_count += 1
        elif len(group) > 1:
            # One leased range must not keep the others waiting.
            queue.extend([result] for result in group)
        elif error.endpoint:
            # A faulty peer must not block the repair of the other replicas for longer than the caller allows.
            self._context.add_fault(group[0].selection, f"was skipped: {reason}", endpoint=error.endpoint)
            group[0].peers.remove(error.endpoint)
            queue.appendleft(group)
        else:
            self._context.add_fault(group[0].selection, reason)

    async def _back_off(self, error: RangeLeasedError, wait: _LeaseWait) -> None:
        if wait.backoff_seconds == _BACKOFF_BASE_SECONDS:
            self._progress.report_wait(str(error))
        await self._checkpoint(self)
        wait.conflict_count, wait.backoff_seconds = 0, min(2 * wait.backoff_seconds, _BACKOFF_SECONDS_MAX)
        # Randomize the delay so that two conflicting repairs do not keep blocking each other.
        await asyncio.sleep(wait.backoff_seconds * (0.1 + 0.9 * self._context.node.random.random()))

    async def _repair_group(self, group: _Group) -> bool:
        """Run the sessions of a group, usually a single one, and record the outcome of each range.

        Returns:
            False if the group has several ranges and there was a fault. They then have no outcome yet.

        Raises:
            RangeLeasedError: Another repair holds one of the ranges.
        """
        try:
            session = await self._run_sessions(group)
        except StaleReplicaError as error:
            self._context.record(_describe_stale([error]))
            return self._give_up(group, error)
        except (_RingChanged, StoreCorruptError) as error:
            return self._give_up(group, error)
        if session is None:
            return True
        self._context.exclude_peers(
            {endpoint: session.failures[endpoint] for endpoint in sorted(session.unresponsive_peers)}
        )
        if not session.final_step.complete or session.failures.keys() != session.unresponsive_peers:
            if len(group) > 1:
                return False
            self._record_session_faults(group[0].selection, session)
        self._context.record(session.findings)
        for (source, target), sums in session.previews.items():
            self._progress.add_preview(source, target, sums)
        for result in group:
            self._record_result(result, session)
        return True

    def _give_up(self, group: _Group, error: Exception) -> bool:
        """Record ``error`` as the fault of a single range. Return False for several, because any may be the cause."""
        if len(group) == 1:
            self._context.add_fault(group[0].selection, str(error))
        return len(group) == 1

    async def _run_sessions(self, group: _Group) -> SessionResult | None:
        """Return the outcome of the last session that ``group`` needs, or None if none of its peers is left.

        Raises:
            _RingChanged: One of the ranges no longer has the same replicas.
        """
        context = self._context
        tokens = TokenSet.of(*(result.selection.token_range for result in group))
        peers = sorted(endpoint for endpoint in group[0].peers if endpoint not in context.outcome.failed_peers)
        watermarks = {endpoint: self.batch_client.peer_watermarks[endpoint] for endpoint in peers}
        start, end = self._finished_count, self._finished_count + len(group)
        while True:
            # The session takes its lease before it first waits, so no range can be dropped after this check.
            for result in group:
                if reason := self._context.describe_change(result.selection):
                    raise _RingChanged(reason)
            if not peers:
                return None
            session = await RepairSession(
                context,
                tokens,
                watermarks,
                differences=[result.differences for result in group],
                fraction_span=(start / self._unequal_count, end / self._unequal_count),
                send_only=group[0].selection.send_only,
            ).run()
            # A peer that has failed in one part of the tokens must not count as in sync because of the next part.
            if session.final_step.resume_at is None or session.failures:
                return session
            for result in group:  # The next session does not look at these tokens again.
                self._record_conflicts(result.selection, session)
            tokens = TokenSet.of(*tokens.clip([TokenRange(session.final_step.resume_at, TOKEN_MAX)]))

    def _record_session_faults(self, selection: SelectedRange, session: SessionResult) -> None:
        for endpoint, reason in session.failures.items():
            if endpoint not in session.unresponsive_peers:
                self._context.add_fault(selection, reason, endpoint=endpoint)
        self._context.record(_describe_stale(session.stale_peers.values()))
        for reason in session.skipped_rows:
            self._context.add_fault(selection, reason)
        if not session.final_step.complete and not session.skipped_rows:
            self._context.add_fault(selection, "too many rows differ to fix in one repair; run the repair again")

    def _record_conflicts(self, selection: SelectedRange, session: SessionResult) -> None:
        """Record the conflicts that no replica reports, because one that only sends receives no conflicting row."""
        context, remaining = self._context, session.final_step.within(selection.token_range).remaining
        if remaining is None or not remaining.conflicting.any() or not context.replica.rejects_conflicts:
            return
        if context.options.mode is RepairMode.PULL:
            context.add_fault(selection, f"{_CONFLICT_REASON}; repair without --pull to name all")
        elif context.options.mode is RepairMode.REPAIR and selection.send_only:
            context.add_fault(selection, f"{_CONFLICT_REASON}; write the right values with higher versions")

    def _record_result(self, result: ValidatedRange, session: SessionResult) -> None:
        selection, mode = result.selection, self._context.options.mode
        final_step = session.final_step.within(selection.token_range)
        self._progress.counters.pairs_compared += len(session.peers)
        self._progress.counters.pairs_equal += len(set(session.peers) - result.differences.peers)
        is_written = final_step.remaining is not None and len(final_step.remaining.tokens)
        if is_written and final_step.complete and not selection.send_only and mode is RepairMode.REPAIR:
            self._progress.report_detail(
                f"Tokens {selection.token_range} were written to during this repair; normal replication will sync them"
            )
        self._record_conflicts(selection, session)
        result.peers = list(session.peers)
        result.purge_watermarks = versions_in_partitions(session.purge_watermarks, result.partitions)
        if not final_step.complete:
            return
        if is_settled := not self._repaired_version or final_step.is_settled(self._repaired_version):
            self._context.record(Outcome(synced=[self._describe_synced(result)]))
        if is_settled or selection.send_only:  # A replica that only sends is never confirmed, so it need not settle.
            self._synced.append(result)

    def _describe_synced(self, result: ValidatedRange) -> SyncedRange:
        selection, nodes = result.selection, frozenset({self._context.local_endpoint, *result.peers})
        return SyncedRange(selection.token_range, selection.replicas, nodes, result.differences.rows)


def _describe_stale(errors: Iterable[StaleReplicaError]) -> Outcome:
    return Outcome(stale_replicas={str(error): (error.stale_endpoint, error.purged_endpoint) for error in errors})


def _group_ranges(results: Sequence[ValidatedRange]) -> list[_Group]:
    """Group the ranges that have the same peers, of which the same ones only send."""
    alone: list[_Group] = []
    shared: dict[tuple[frozenset[str], tuple[str, ...]], _Group] = {}
    for result in sorted(results, key=lambda result: result.selection.token_range):
        if find_edges(result.selection.token_range, PARTITION_LEVEL):
            alone.append([result])  # The gaps of a token set are whole partitions.
        else:
            shared.setdefault((frozenset(result.peers), result.selection.send_only), []).append(result)
    return [*shared.values(), *alone]
