"""Heartbeat streams: each member watches its successor on the first ring, which pushes one heartbeat per interval.

The arrival times feed a phi accrual detector. A stream is a lease of ``WATCH_HEARTBEATS`` heartbeats. Renewing it takes
a new call, so a member that can still send but no longer takes calls falls silent too.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import numpy as np

from gossiper.core.effects import CloseWatch, Effect, OpenWatch
from gossiper.core.failure_detector import PhiAccrualFailureDetector
from gossiper.core.messages import WatchRequest
from gossiper.core.overlay import find_adjacent
from gossiper.core.state import ClusterState

#: The number of heartbeats after which a stream is renewed. A renewal costs as much as three heartbeats.
WATCH_HEARTBEATS: Final = 15
#: The maximum number of streams that a node opens. It needs more than one only if its successors do not watch anybody.
WATCHES_MAX: Final = 8


@dataclass(slots=True, eq=False)
class WatchTarget:
    """The state of the stream from one member."""

    endpoint: str
    generation: int
    heard_at: float
    """The time of the last evidence that the member replies, or at which this node started to watch it."""
    opened_at: float = -math.inf
    is_open: bool = False
    is_renewing: bool = False
    """Whether the last stream was complete, and the next has not started. The member was running a moment before."""
    arrived_at: float = -math.inf
    """The time of the last heartbeat on the current stream."""


class Watches:
    """Opens, renews and cancels the heartbeat streams of this node."""

    def __init__(self, state: ClusterState, detector: PhiAccrualFailureDetector, interval_seconds: float) -> None:
        self.targets: dict[int, WatchTarget] = {}
        """The members that this node watches, by slot."""
        self._state = state
        self._detector = detector
        self._interval_seconds = interval_seconds
        self._view_version = -1

    def find_target(self, endpoint: str) -> int | None:
        """Return the slot of ``endpoint`` if this node watches its current generation, and otherwise None."""
        slot = self._state.table.find_slot(endpoint)
        return slot if slot is not None and self.is_current(slot) else None

    def is_current(self, slot: int) -> bool:
        """Return True if this node watches the live generation that occupies ``slot``."""
        table, target = self._state.table, self.targets.get(slot)
        return (
            target is not None
            and table.find_slot(target.endpoint) == slot
            and target.generation == table.generation.item(slot)
            and table.is_alive(slot)
        )

    def update(self) -> list[Effect]:
        """Return the effects that cancel outdated streams and open missing ones."""
        effects = self._assign() if self._view_version != self._state.table.view_version else []
        for slot in self.targets:
            effects += self.open(slot)
        return effects

    def _assign(self) -> list[Effect]:
        state, table = self._state, self._state.table
        self._view_version = table.view_version
        candidates, slots = np.flatnonzero(table.alive_mask()), list[int]()
        # A member that relies on gossiped heartbeats watches nobody, so its successor is watched from here.
        while len(slots) < WATCHES_MAX and (not slots or table.uses_heartbeats[slots[-1]]):
            successor = find_adjacent(table, state.local_slot, candidates, 1, backward=False)
            if not successor:
                break
            slots += successor
            candidates = candidates[candidates != successor[0]]
        effects = self._cancel([slot for slot in self.targets if slot not in slots or not self.is_current(slot)])
        for slot in slots:
            if slot not in self.targets:
                self.targets[slot] = WatchTarget(
                    table.get_endpoint(slot), table.generation.item(slot), state.now.monotonic
                )
                self._detector.windows.seed(np.array([slot], dtype=np.intp))
        return effects

    def close(self) -> list[Effect]:
        """Return the effects that cancel all streams."""
        self._view_version = -1
        return self._cancel(list(self.targets))

    def _cancel(self, slots: list[int]) -> list[Effect]:
        targets = [self.targets.pop(slot) for slot in slots]
        return [CloseWatch(target.endpoint) for target in targets if target.is_open]

    def open(self, slot: int) -> list[Effect]:
        """Return the effect that opens the stream from ``slot``, unless it is open or was opened a moment ago."""
        target, now = self.targets[slot], self._state.now.monotonic
        if target.is_open or now - target.opened_at < self._interval_seconds / 2:
            return []
        target.is_open, target.opened_at, target.arrived_at = True, now, -math.inf
        lease_seconds = WATCH_HEARTBEATS * self._state.table.interval_ms.item(slot) / 1000
        grace_seconds = float(self._detector.timeout_seconds(np.array([slot], dtype=np.intp))[0])
        request = WatchRequest(self._state.sender, target.generation, WATCH_HEARTBEATS)
        return [OpenWatch(target.endpoint, request, lease_seconds + grace_seconds)]

    def record_arrival(self, slot: int) -> None:
        """Record a heartbeat on the stream from ``slot``."""
        target, now = self.targets[slot], self._state.now.monotonic
        if target.arrived_at > -math.inf:  # The first message answers the request, and is not on the member's schedule.
            self._detector.windows.report_one(slot, now)
        target.arrived_at, target.is_renewing = now, False

    def record_end(self, endpoint: str, *, is_complete: bool) -> None:
        """Record that the stream from ``endpoint`` has ended."""
        for target in self.targets.values():
            if target.endpoint == endpoint:
                target.is_open, target.arrived_at = False, -math.inf
                target.is_renewing |= is_complete
