"""The overlay: the few peers that a member calls, however large the cluster is.

The members are ordered on several independent hash rings. A member's *neighbors* are its successors, one on each ring,
and its *monitors* are its predecessors. It sends rumours, digests and probes to its neighbors, so each member has a
bounded number of connections in both directions. The first ring connects all members, and the other rings make the
graph an expander, which has a logarithmic diameter and stays connected when many members fail together.

Source: Suresh et al., "Stable and consistent membership at scale with Rapid" (2018).
"""

from __future__ import annotations

import numpy as np

from gossiper.core.messages import Slots
from gossiper.core.state import ClusterState
from gossiper.core.table import EndpointTable


def find_adjacent(table: EndpointTable, slot: int, candidates: Slots, count: int, *, backward: bool) -> list[int]:
    """Return the nearest of ``candidates`` after ``slot``, or before it, on each of ``count`` rings.

    A slot that an earlier ring has chosen is skipped, so the result has ``count`` distinct slots if there are enough.
    """
    candidates = candidates[candidates != slot]
    # The position on ring r is hash_high + r * hash_low, modulo 2**64 (Kirsch and Mitzenmacher, 2006).
    offsets = table.hash_high[candidates] - table.hash_high[slot]
    steps = table.hash_low[candidates] - table.hash_low[slot]
    if backward:
        offsets, steps = -offsets, -steps
    chosen: list[int] = []
    for _ in range(min(count, len(candidates))):
        offsets[chosen] = -1  # As an unsigned number, this is the largest distance.
        chosen.append(int(offsets.view(np.uint64).argmin()))
        offsets += steps
    slots: list[int] = candidates[chosen].tolist()
    return slots


class Overlay:
    """The neighbors of the local node.

    Attributes:
        silent_slots: The live members that currently do not reply to this node. ``liveness.monitors`` maintains them.
    """

    def __init__(self, state: ClusterState, size: int) -> None:
        self.silent_slots: frozenset[int] = frozenset()
        self._state = state
        self._size = size
        self._cached: tuple[tuple[int, frozenset[int]], tuple[str, ...]] = ((-1, self.silent_slots), ())

    @property
    def neighbors(self) -> tuple[str, ...]:
        """The live peers that this node calls. A silent one gives way to the next on its ring, if there is one."""
        state, table = self._state, self._state.table
        key = (table.view_version, self.silent_slots)
        if key != self._cached[0]:
            live_slots = state.live_slots()
            is_silent = np.zeros(table.capacity, dtype=np.bool_)
            is_silent[list(self.silent_slots)] = True
            is_silent = is_silent[live_slots]
            slots = find_adjacent(table, state.local_slot, live_slots[~is_silent], self._size, backward=False)
            slots += live_slots[is_silent][: self._size - len(slots)].tolist()
            self._cached = key, tuple(map(table.get_endpoint, slots))
        return self._cached[1]
