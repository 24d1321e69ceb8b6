"""Decides what to do next until all replicas of a range are equal. No I/O, no clock.

This node is replica 0, its peers are replicas 1, 2, ... :class:`~antientropy.coordinator.session.RepairSession` asks
:meth:`SessionStateMachine.next` for a step, carries it out, reports what came of it, and asks again:

* ``Compare`` the roots. If all are equal, the range has ended after one round trip for each peer.
* ``Locate`` the rows that differ, with each peer whose root is another one.
* ``Move`` the newest version of each row to the replicas that lack it; then compare again.
* ``Wait`` a moment, where rows differ that were written just before the repair: they may still be on their way.
* ``Rebuild`` the hashes of this node, which contradict its rows. Once; if that does not help, the peer has failed.
* ``End``.

Rules:

1. A range ends without differences only if every peer that takes part had the same root as this node, all compared
   with one root.
2. A peer that fails is left out of the range and not asked again; the others go on. One that has only lost its session,
   because it was restarted or this node stood still for too long, is compared anew, a few times.
3. Passes, waits and rebuilds are bounded, so the range ends whatever the peers answer and however fast rows are
   written.
4. A row that was written less than ``in_flight_seconds`` before it was looked at does not move: its write brings it.
5. What differs is found in the order of tokens. If it is too much for one pass, the next pass finds the rest.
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

#: A peer that has to be compared anew more often than this in one range has failed.
STARTS_ANEW_MAX: Final = 3
_NOTHING: Final = Difference.concatenate([])


@dataclass(frozen=True, slots=True)
class Compare:
    """Compare the own root, taken now, with those of these peers."""

    peers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Locate:
    """Find the rows that differ with these peers; all peers of a range are searched against one snapshot."""

    peers: tuple[str, ...]
    with_digests: bool
    """Also find rows of equal version and different content, whatever else differs."""


@dataclass(frozen=True, slots=True)
class Move:
    """Move rows, then tell :meth:`SessionStateMachine.moved`."""

    plan: RepairPlan
    complete_to: int
    """The plan holds all differences up to this token."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Let so many seconds pass."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Rebuild:
    """Make the hashes of this node anew; peers follow when they are compared."""

    reason: str


@dataclass(frozen=True, slots=True)
class End:
    """The range has ended."""

    left: RepairPlan | None = None
    """Rows that still differ: of a preview all, else those that were written meanwhile. None: no rows."""
    complete: bool = True
    """False: rows may differ that were written before the repair began."""

    def is_settled(self, version: int) -> bool:
        """True if every replica has all rows of lesser versions, or newer ones in their place."""
        return self.left is None or (self.complete and version > 0 and self.left.is_settled(version))


Step = Compare | Locate | Move | Wait | Rebuild | End


@dataclass(frozen=True, slots=True, kw_only=True)
class PassLimits:
    """See :class:`~antientropy.config.RepairConfig`."""

    passes_max: int = 4
    in_flight_seconds: float = 0.5
    version_at: Callable[[float], int] | None = None
    """None: versions do not tell when a row was written, so that none passes for one that is on its way."""


@dataclass(frozen=True, slots=True)
class Located:
    """The rows that differ with one peer."""

    difference: Difference
    complete_to: int = TOKEN_MAX
    """All differences up to this token are in it."""
    with_digests: bool = False
    hashes_lie: bool = False
    """The roots differ, and no row does."""


@dataclass(slots=True)
class _Peer:
    """The state of a peer."""

    equal: bool | None = None
    """None: it has to be compared."""
    located: Located | None = None
    sent: Difference | None = None
    """Rows that differed in the last pass and were moved. If they differ as before, somebody did not keep them."""
    differed: bool = False
    starts_anew: int = 0
    failure: str = ""


@dataclass(slots=True)
class SessionStateMachine:
    """See the module.

    Args:
        token_range: The range.
        peers: Endpoints, in the order of the plan's replicas 1, 2, ...
        mode: Of the repair.
        limits: As configured.
        broken_links: (source, target) of peers that cannot reach each other; may grow.
    """

    token_range: TokenRange
    peers: Sequence[str]
    mode: RepairMode = RepairMode.REPAIR
    limits: PassLimits = field(default_factory=PassLimits)
    broken_links: Collection[tuple[str, str]] = ()
    rows_differing: int = 0
    """Rows that were to be moved, or in a preview would be."""
    rows_conflicting: int = 0
    """Those of them of which two replicas had the same version with different content."""

    _states: dict[str, _Peer] = field(init=False)
    _began: float = math.inf
    _compared_at: float = math.inf
    _passes: int = 0
    _reached: int = -1
    """The last token of the last pass."""
    _counted: NDArray[np.uint64] = field(default_factory=lambda: np.empty(0, np.uint64))
    """Of the last pass: a row that is found twice counts once."""
    _waited: bool = False
    _rebuilt: bool = False
    _anew: set[str] = field(default_factory=set)
    """Peers that have to be compared anew since the last step."""

    def __post_init__(self) -> None:
        self._states = {endpoint: _Peer() for endpoint in self.peers}

    @property
    def live(self) -> list[str]:
        """Peers that have not failed, in order."""
        return [endpoint for endpoint, peer in self._states.items() if not peer.failure]

    @property
    def failures(self) -> dict[str, str]:
        """Peers that have failed, and why."""
        return {endpoint: peer.failure for endpoint, peer in self._states.items() if peer.failure}

    @property
    def pairs_equal(self) -> int:
        """Peers that differed in nothing but what was being written."""
        return sum(not peer.failure and not peer.differed for peer in self._states.values())

    # --- what has happened ---

    def compared(self, endpoint: str, *, equal: bool) -> None:
        """The roots were compared."""
        peer = self._states[endpoint]
        peer.equal, peer.located = equal, None

    def located(self, endpoint: str, located: Located) -> None:
        """The rows that differ with a peer were found."""
        self._states[endpoint].located = located

    def moved(self, *, all_arrived: bool) -> None:
        """The rows of the plan were moved, as far as that was possible."""
        self._compare_again()
        if not all_arrived:
            self._forget_sent()

    def failed(self, endpoint: str, reason: str) -> None:
        """A peer is left out from now on."""
        self._states[endpoint].failure = reason

    def compare_anew(self, endpoint: str, reason: str) -> None:
        """A peer does not know the session any more, has purged deletes, or made its hashes anew."""
        self._anew.add(endpoint)
        if self._states[endpoint].starts_anew >= STARTS_ANEW_MAX:
            self.failed(endpoint, reason)
        self.restart()

    def takes_part(self, endpoint: str) -> bool:
        """True if rows can be moved to and from a peer now."""
        peer = self._states[endpoint]
        return not peer.failure and peer.equal is not None

    def restart(self) -> None:
        """Hashes were made anew, or other rows count: everything is compared again."""
        self._compare_again()
        self._forget_sent()

    def _compare_again(self) -> None:
        for peer in self._states.values():
            peer.equal, peer.located = None, None

    def _forget_sent(self) -> None:
        for peer in self._states.values():
            peer.sent = None

    # --- what to do ---

    def next(self, now: float) -> Step:
        """The next step. ``now``: seconds since the epoch."""
        self._began = min(self._began, now)
        for endpoint in self._anew:
            self._states[endpoint].starts_anew += 1
        self._anew.clear()
        live = self.live
        unknown = tuple(endpoint for endpoint in live if self._states[endpoint].equal is None)
        if unknown:
            self._compared_at = now
            return Compare(unknown)
        differing: dict[str, Located] = {}
        unlocated: list[str] = []
        for endpoint in live:
            peer = self._states[endpoint]
            if peer.located is not None:
                differing[endpoint] = peer.located
            elif not peer.equal:
                unlocated.append(endpoint)
        if unlocated:
            return Locate(tuple(unlocated), with_digests=self.mode is RepairMode.PREVIEW)
        return self._decide(live, differing) if differing else End()

    def _decide(self, live: list[str], differing: dict[str, Located]) -> Step:
        """All differences are known."""
        if contradicting := {endpoint: why for endpoint in differing if (why := self._contradiction(endpoint))}:
            return self._distrust(contradicting)
        complete_to = min(located.complete_to for located in differing.values())
        plan = self._plan(live, differing, complete_to)
        written_before, on_their_way = self._ages(plan)
        due = plan.only(~on_their_way)
        for endpoint, located in differing.items():
            difference = located.difference
            differs = len(difference.colliding) > 0 or bool(np.isin(difference.tokens, due.tokens).any())
            self._states[endpoint].differed |= differs
        previews = self.mode is RepairMode.PREVIEW
        if not self._waited and (previews or due.is_idle) and (written_before & on_their_way).any():
            self._waited = True
            self._compare_again()
            return Wait(self.limits.in_flight_seconds)
        if not (previews or due.is_idle or self._passes >= self.limits.passes_max):
            return self._move(live, due, complete_to)
        # Rows of equal version and different content may hide behind those that are left.
        if blind := tuple(endpoint for endpoint, located in differing.items() if not located.with_digests):
            return Locate(blind, with_digests=True)
        is_whole = complete_to >= self.token_range.last
        if previews:
            self._count(due)
            return End(due, complete=is_whole)
        return End(plan, complete=is_whole and not (written_before & ~on_their_way & plan.is_moving).any())

    def _plan(self, live: list[str], differing: dict[str, Located], complete_to: int) -> RepairPlan:
        numbers = {endpoint: number for number, endpoint in enumerate(live, start=1)}
        return plan_repair(
            [
                differing[endpoint].difference.up_to(complete_to) if endpoint in differing else _NOTHING
                for endpoint in live
            ],
            blind=[numbers[endpoint] - 1 for endpoint, located in differing.items() if not located.with_digests],
            pull=self.mode is RepairMode.PULL,
            # A peer that is equal has no snapshot open, and this node has its rows.
            broken=[
                (numbers[source], numbers[target])
                for source in live
                for target in live
                if source not in differing or (source, target) in self.broken_links
            ],
        )

    def _ages(self, plan: RepairPlan) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Which rows were written before the repair began, and which so lately that their writes may bring them."""
        versions, version_at = plan.winners.versions, self.limits.version_at
        if version_at is None:
            return np.zeros(len(versions), np.bool_), np.zeros(len(versions), np.bool_)
        written_before = versions < np.uint64(version_at(self._began))
        lately = versions >= np.uint64(version_at(self._compared_at - self.limits.in_flight_seconds))
        # A version far ahead of this clock is that of a wrong clock, and would never become old enough.
        possible = versions <= np.uint64(version_at(self._compared_at + CLOCK_AHEAD_SECONDS_MAX))
        return written_before, lately & possible & (self.limits.in_flight_seconds > 0)

    def _move(self, live: list[str], plan: RepairPlan, complete_to: int) -> Move:
        # Where more differs than one pass holds, passes count only if they get no further.
        if complete_to >= self.token_range.last or complete_to <= self._reached:
            self._passes += 1
        self._reached = complete_to
        self._count(plan)
        for number, endpoint in enumerate(live, start=1):
            peer = self._states[endpoint]
            arriving = plan.tokens[(plan.sources[number] >= 0) | (plan.sources[0] >= 0)]
            peer.sent = None if peer.located is None else peer.located.difference.at(arriving)
        return Move(plan, complete_to)

    def _count(self, plan: RepairPlan) -> None:
        tokens = plan.moving_tokens
        fresh = np.setdiff1d(tokens, self._counted, assume_unique=True)
        self.rows_differing += len(fresh)
        self.rows_conflicting += int(np.isin(plan.tokens[plan.conflicting], fresh).sum())
        self._counted = tokens

    def _contradiction(self, endpoint: str) -> str:
        """Why hashes or disks of a pair cannot be trusted; empty: they can."""
        peer = self._states[endpoint]
        if peer.located is None:
            return ""
        if peer.sent is not None and len(peer.sent.repeated_in(peer.located.difference)):
            return "rows that were moved differ as before"
        return "the hashes differ, but all rows are equal" if peer.located.hashes_lie else ""

    def _distrust(self, contradicting: dict[str, str]) -> Step:
        if not self._rebuilt:
            self._rebuilt = True
            self.restart()
            return Rebuild(next(iter(contradicting.values())))
        for endpoint, why in contradicting.items():
            self.failed(
                endpoint,
                f"cannot be made equal: {why}, even with new hashes; its log names rows that it refused; if there are"
                " none, check the disks of both nodes",
            )
        # What the others lack can still be moved.
        return self.next(self._compared_at)
