"""This node's answers when an operator asks all members for their views of liveness."""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from gossiper.core.liveness.monitors import Monitors
from gossiper.core.messages import Liveness, Opinion, ViewReply, ViewRequest
from gossiper.core.state import ClusterState
from gossiper.core.table import LIVENESS, LivenessCode

#: The number of suspicion timeouts for which a member is listed as unresponsive after this node's last failed probe.
UNRESPONSIVE_TIMEOUTS: Final = 2


def build_view_reply(state: ClusterState, monitors: Monitors, request: ViewRequest) -> ViewReply:
    """Return the reply to ``request``."""
    if request.endpoint:
        return ViewReply(state.sender, opinion=build_opinion(state, monitors, request.endpoint))
    return ViewReply(state.sender, not_alive=tuple(find_non_live_members(state, monitors).items()))


def build_opinion(state: ClusterState, monitors: Monitors, endpoint: str) -> Opinion:
    """Return this node's opinion of ``endpoint``."""
    table, slot, now = state.table, state.table.find_slot(endpoint), state.now.monotonic
    if slot is None:
        rejected_generation = state.quarantine.last_rejected_generation(endpoint, now)
        return Opinion(state.endpoint, Liveness.UNKNOWN, generation=rejected_generation or 0)
    view, replied_at = state.get_view(slot), float(table.replied_at[slot])

    def measure_age(time: float) -> float | None:
        return 0.0 if slot == state.local_slot else max(0.0, now - time) if math.isfinite(time) else None

    return Opinion(
        state.endpoint,
        view.liveness,
        generation=view.generation,
        heartbeat=view.heartbeat,
        silence_seconds=measure_age(max(replied_at, float(table.generated_at[slot]))),
        direct_silence_seconds=measure_age(replied_at),
        monitoring=state.uses_monitors and view.alive and state.endpoint in monitors.find_monitors(slot),
        suspecting=view.liveness is Liveness.SUSPECT,
    )


def find_non_live_members(state: ClusterState, monitors: Monitors) -> dict[str, Liveness]:
    """Return the liveness, by endpoint, of each peer that is down, unknown or not replying to this node's probes."""
    table = state.table
    recently = state.now.monotonic - UNRESPONSIVE_TIMEOUTS * monitors.base_timeout_seconds
    is_unresponsive = table.probe_failed_at > np.maximum(table.replied_at, recently)
    slots = np.flatnonzero(table.in_use & ((table.liveness != LivenessCode.ALIVE) | is_unresponsive))
    return {
        table.get_endpoint(slot): Liveness.SUSPECT if table.is_alive(slot) else LIVENESS[table.liveness[slot]]
        for slot in slots.tolist()
        if slot != state.local_slot
    }
