"""The state machine that drives a repair session until all replicas of a range are equal.

It has no I/O and no clock. This node is replica 0, and its peers are replicas 1, 2 and so on.
:class:`~antientropy.coordinator.session.RepairSession` calls :meth:`SessionStateMachine.next_step`, executes the step,
reports the outcome, and repeats. The steps are:

* ``Compare``: compare the roots. If all are equal, the session finishes after one round trip per peer.
* ``Locate``: find the differing rows with each peer whose root differs.
* ``Stream``: send the newest version of each row to the replicas that lack it, and then compare again.
* ``Wait``: pause if the differing rows were written just before the repair, because they may still be in flight.
* ``Rebuild``: rebuild the local index, because the hashes contradict the rows. This is tried once, and the peer is
  marked as failed if the contradiction remains.
* ``Finish``: stop.

Invariants:

1. A session finishes without differences only if the root of every participating peer equaled the same local root.
2. A peer that fails is skipped for the rest of the session, and the others continue. A peer that has merely lost its
   session, because it restarted or this node stalled, is compared again a limited number of times.
3. Passes, waits and rebuilds are bounded, so the session finishes regardless of the replies and the write rate.
4. A row that was written less than ``in_flight_seconds`` before the comparison is not streamed, because the original
   write will deliver it.
5. Differences are found in token order. If there are too many for one pass, the next pass finds the rest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.modes import RepairMode
from antientropy.core.sync_plan import Difference, RepairPlan, plan_repair
from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.limits import CLOCK_AHEAD_SECONDS_MAX

#: The number of times that a peer may be retried in one session before it is marked as failed.
PEER_RETRIES_MAX: Final = 3
_NO_DIFFERENCE: Final = Difference.concatenate([])


@dataclass(frozen=True, slots=True)
class Compare:
    """A step that compares the current local root with the roots of the given peers."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Locate:
    """A step that diffs one local snapshot against each of the given peers."""

    peers: tuple[str, ...]
    with_digests: bool
    """Whether to compare digests, which also finds rows with equal versions and different content."""


@dataclass(frozen=True, slots=True)
class Stream:
    """A step that streams rows. Report its outcome with :meth:`SessionStateMachine.record_streamed`."""

    plan: RepairPlan
    complete_to: int
    """The last token up to which the plan covers all differences."""


@dataclass(frozen=True, slots=True)
class Wait:
    """A step that waits for in-flight writes to arrive."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Rebuild:
    """A step that rebuilds the local index in a new hash epoch. Peers adopt the epoch at the next comparison."""

    reason: str


@dataclass(frozen=True, slots=True)
class Finish:
    """The final step of a session."""

    remaining: RepairPlan | None = None
    """The rows that still differ, or None. Outside a preview, these are usually recent writes."""
    complete: bool = True
    """False if rows that were written before the repair started may still differ."""

    def is_settled(self, version: int) -> bool:
        """Return True if all writes older than `version` have reached every replica or been superseded there."""
        return self.remaining is None or (self.complete and version > 0 and self.remaining.is_settled(version))


Step = Compare | Locate | Stream | Wait | Rebuild | Finish


@dataclass(frozen=True, slots=True, kw_only=True)
class PassLimits:
    """The limits of a repair session. Each field matches a setting in :class:`~antientropy.config.RepairConfig`."""

    passes_max: int = 4
    in_flight_seconds: float = 0.5
    version_at: Callable[[float], int] | None = None
    """A function that converts a Unix time to a version. If None, no row is considered to be in flight."""


@dataclass(frozen=True, slots=True)
class DiffResult:
    """The result of diffing the local replica against one peer."""

    difference: Difference
    complete_to: int = TOKEN_MAX
    """The last token up to which the difference is complete."""
    with_digests: bool = False
    has_inconsistent_hashes: bool = False
    """Whether the roots differ although all rows are equal."""


@dataclass(slots=True)
class _PeerState:
    """The state of one peer within a session."""

    equal: bool | None = None
    """Whether the peer's root equals the local root, or None if it has yet to be compared."""
    diff: DiffResult | None = None
    streamed: Difference | None = None
    """The differences streamed in the last pass. If they reappear unchanged, a replica failed to store the rows."""
    has_differed: bool = False
    retries: int = 0
    failure: str = ""


@dataclass(slots=True)
class SessionStateMachine:
    """A state machine that chooses the steps needed to make all replicas of one range equal.

    Args:
        token_range: The range to repair.
        peers: The endpoints of the peers, which are replicas 1, 2 and so on in a plan.
        mode: The repair mode.
        limits: The limits on passes and in-flight writes.
        broken_links: The (source, target) pairs of peers that cannot reach each other. The caller may add to it.
    """

    token_range: TokenRange
    peers: Sequence[str]
    mode: RepairMode = RepairMode.REPAIR
    limits: PassLimits = field(default_factory=PassLimits)
    broken_links: Collection[tuple[str, str]] = ()
    rows_differing: int = 0
    """The number of rows that had to be streamed, or that a preview would stream."""
    rows_conflicting: int = 0
    """The number of differing rows for which two replicas had the same version but different content."""

    _states: dict[str, _PeerState] = field(init=False)
    _started_at: float = math.inf
    _compared_at: float = math.inf
    _passes: int = 0
    _previous_complete_to: int = -1
    """The last token that the previous pass covered."""
    _counted_tokens: NDArray[np.uint64] = field(default_factory=lambda: np.empty(0, np.uint64))
    """The tokens that the previous pass counted, so that a row that is found again is not counted twice."""
    _has_waited: bool = False
    _has_rebuilt: bool = False
    _peers_to_retry: set[str] = field(default_factory=set)
    """The peers for which a retry has been requested since the last step."""

    def __post_init__(self) -> None:
        self._states = {endpoint: _PeerState() for endpoint in self.peers}

    @property
    def active_peers(self) -> list[str]:
        """The peers that have not failed, in their original order."""
        return [endpoint for endpoint, peer in self._states.items() if not peer.failure]

    @property
    def failures(self) -> dict[str, str]:
        """The failure reason of each peer that has failed."""
        return {endpoint: peer.failure for endpoint, peer in self._states.items() if peer.failure}

    @property
    def pairs_equal(self) -> int:
        """The number of active peers that had no differences other than in-flight writes."""
        return sum(not peer.failure and not peer.has_differed for peer in self._states.values())

    # --- outcomes of steps ---

    def record_comparison(self, endpoint: str, *, equal: bool) -> None:
        """Record the result of comparing roots with a peer."""
        peer = self._states[endpoint]
        peer.equal, peer.diff = equal, None

    def record_diff(self, endpoint: str, diff: DiffResult) -> None:
        """Record the diff between the local replica and `endpoint`."""
        self._states[endpoint].diff = diff

    def record_streamed(self, *, all_delivered: bool) -> None:
        """Record that the plan was executed. `all_delivered` is False if some rows could not be streamed."""
        self._clear_comparisons()
        if not all_delivered:
            self._clear_streamed()

    def mark_failed(self, endpoint: str, reason: str) -> None:
        """Mark a peer as failed, so that it is skipped for the rest of the session."""
        self._states[endpoint].failure = reason

    def retry_peer(self, endpoint: str, reason: str) -> None:
        """Restart the comparison after a peer lost the session, purged tombstones or rebuilt its index.

        A peer that has used up its retries is marked as failed with `reason`.
        """
        self._peers_to_retry.add(endpoint)
        if self._states[endpoint].retries >= PEER_RETRIES_MAX:
            self.mark_failed(endpoint, reason)
        self.restart()

    def is_participating(self, endpoint: str) -> bool:
        """Return True if rows can currently be streamed to and from a peer."""
        peer = self._states[endpoint]
        return not peer.failure and peer.equal is not None

    def restart(self) -> None:
        """Discard all comparison results, for example after an index rebuild or a change of the purge watermarks."""
        self._clear_comparisons()
        self._clear_streamed()

    def _clear_comparisons(self) -> None:
        for peer in self._states.values():
            peer.equal, peer.diff = None, None

    def _clear_streamed(self) -> None:
        for peer in self._states.values():
            peer.streamed = None

    # --- choosing the next step ---

    def next_step(self, now: float) -> Step:
        """Return the next step, given the current Unix time in seconds."""
        self._started_at = min(self._started_at, now)
        for endpoint in self._peers_to_retry:
            self._states[endpoint].retries += 1
        self._peers_to_retry.clear()
        active_peers = self.active_peers
        uncompared_peers = tuple(endpoint for endpoint in active_peers if self._states[endpoint].equal is None)
        if uncompared_peers:
            self._compared_at = now
            return Compare(uncompared_peers)
        diffs_by_peer: dict[str, DiffResult] = {}
        undiffed_peers: list[str] = []
        for endpoint in active_peers:
            peer = self._states[endpoint]
            if peer.diff is not None:
                diffs_by_peer[endpoint] = peer.diff
            elif not peer.equal:
                undiffed_peers.append(endpoint)
        if undiffed_peers:
            return Locate(tuple(undiffed_peers), with_digests=self.mode is RepairMode.PREVIEW)
        return self._choose_step_after_diff(active_peers, diffs_by_peer) if diffs_by_peer else Finish()

    def _choose_step_after_diff(self, active_peers: list[str], diffs_by_peer: dict[str, DiffResult]) -> Step:
        """Choose the next step once the differences with all peers are known."""
        if contradictions := {
            endpoint: reason for endpoint in diffs_by_peer if (reason := self._find_contradiction(endpoint))
        }:
            return self._handle_contradictions(contradictions)
        complete_to = min(diff.complete_to for diff in diffs_by_peer.values())
        plan = self._make_plan(active_peers, diffs_by_peer, complete_to)
        written_before, in_flight = self._classify_by_age(plan)
        due_plan = plan.select(~in_flight)
        for endpoint, diff in diffs_by_peer.items():
            difference = diff.difference
            has_difference = len(difference.colliding) > 0 or bool(np.isin(difference.tokens, due_plan.tokens).any())
            self._states[endpoint].has_differed |= has_difference
        is_preview = self.mode is RepairMode.PREVIEW
        if not self._has_waited and (is_preview or due_plan.is_idle) and (written_before & in_flight).any():
            self._has_waited = True
            self._clear_comparisons()
            return Wait(self.limits.in_flight_seconds)
        if not (is_preview or due_plan.is_idle or self._passes >= self.limits.passes_max):
            return self._start_streaming(active_peers, due_plan, complete_to)
        # The remaining differences may mask rows with equal versions and different content.
        if peers_without_digests := tuple(
            endpoint for endpoint, diff in diffs_by_peer.items() if not diff.with_digests
        ):
            return Locate(peers_without_digests, with_digests=True)
        is_complete = complete_to >= self.token_range.last
        if is_preview:
            self._count_rows(due_plan)
            return Finish(due_plan, complete=is_complete)
        return Finish(plan, complete=is_complete and not (written_before & ~in_flight & plan.transfer_mask).any())

    def _make_plan(self, active_peers: list[str], diffs_by_peer: dict[str, DiffResult], complete_to: int) -> RepairPlan:
        replica_numbers = {endpoint: number for number, endpoint in enumerate(active_peers, start=1)}
        return plan_repair(
            [
                diffs_by_peer[endpoint].difference.up_to(complete_to) if endpoint in diffs_by_peer else _NO_DIFFERENCE
                for endpoint in active_peers
            ],
            without_digests=[
                replica_numbers[endpoint] - 1 for endpoint, diff in diffs_by_peer.items() if not diff.with_digests
            ],
            pull=self.mode is RepairMode.PULL,
            # An equal peer cannot be a source, because it has no open snapshot. This node has the same rows.
            broken_links=[
                (replica_numbers[source], replica_numbers[target])
                for source in active_peers
                for target in active_peers
                if source not in diffs_by_peer or (source, target) in self.broken_links
            ],
        )

    def _classify_by_age(self, plan: RepairPlan) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Return two masks: the rows written before the repair started, and the rows that may still be in flight."""
        versions, version_at = plan.winners.versions, self.limits.version_at
        if version_at is None:
            return np.zeros(len(versions), np.bool_), np.zeros(len(versions), np.bool_)
        written_before = versions < np.uint64(version_at(self._started_at))
        is_recent = versions >= np.uint64(version_at(self._compared_at - self.limits.in_flight_seconds))
        # A version far in the future comes from a wrong clock. Treating it as in flight would block it indefinitely.
        is_plausible = versions <= np.uint64(version_at(self._compared_at + CLOCK_AHEAD_SECONDS_MAX))
        return written_before, is_recent & is_plausible & (self.limits.in_flight_seconds > 0)

    def _start_streaming(self, active_peers: list[str], plan: RepairPlan, complete_to: int) -> Stream:
        # When the difference spans several passes, only the passes that make no progress count toward the limit.
        if complete_to >= self.token_range.last or complete_to <= self._previous_complete_to:
            self._passes += 1
        self._previous_complete_to = complete_to
        self._count_rows(plan)
        for number, endpoint in enumerate(active_peers, start=1):
            peer = self._states[endpoint]
            streamed_tokens = plan.tokens[(plan.sources[number] >= 0) | (plan.sources[0] >= 0)]
            peer.streamed = None if peer.diff is None else peer.diff.difference.at(streamed_tokens)
        return Stream(plan, complete_to)

    def _count_rows(self, plan: RepairPlan) -> None:
        tokens = plan.transfer_tokens
        new_tokens = np.setdiff1d(tokens, self._counted_tokens, assume_unique=True)
        self.rows_differing += len(new_tokens)
        self.rows_conflicting += int(np.isin(plan.tokens[plan.conflicting], new_tokens).sum())
        self._counted_tokens = tokens

    def _find_contradiction(self, endpoint: str) -> str:
        """Describe how the diff with `endpoint` contradicts the hashes or the last pass, or return "" if it doesn't."""
        peer = self._states[endpoint]
        if peer.diff is None:
            return ""
        if peer.streamed is not None and len(peer.streamed.unchanged_in(peer.diff.difference)):
            return "rows that were streamed still differ"
        return "the hashes differ although all rows are equal" if peer.diff.has_inconsistent_hashes else ""

    def _handle_contradictions(self, contradictions: dict[str, str]) -> Step:
        if not self._has_rebuilt:
            self._has_rebuilt = True
            self.restart()
            return Rebuild(next(iter(contradictions.values())))
        for endpoint, reason in contradictions.items():
            self.mark_failed(
                endpoint,
                f"cannot be made equal: {reason}, even after rebuilding the index. Check its log for rejected rows,"
                " and if there are none, check the disks of both nodes",
            )
        # The remaining peers can still be repaired.
        return self.next_step(self._compared_at)
