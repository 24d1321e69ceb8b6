"""Administrative removal of other nodes: the ``remove`` and ``assassinate`` operations.

Both operations create a new generation for the target node and set REMOVED_BY in it. This is the only exception to the
rule that a node's state is written only by that node. Neither operation blocks, because the time of the target's last
heartbeat is already known. (Cassandra's assassinate blocked gossip for 34 s.)
"""

from __future__ import annotations

import zlib
from typing import Final, NamedTuple

from gossiper.core.application_states import (
    GONE_STATUSES,
    JOINED_STATUSES,
    ApplicationState,
    format_left_status,
    format_removed_status,
)
from gossiper.core.liveness.local_health import LocalHealth
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.core.state import ClusterState
from gossiper.core.table import NEVER, LivenessCode
from gossiper.core.versions import COUNTER_BITS, REMOVAL_STEP
from gossiper.errors import LifecycleError
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX, INTERVAL_MS_MIN

#: The number of intervals without a new heartbeat after which an endpoint counts as stalled.
STALL_INTERVALS: Final = 10
#: The heartbeat of a removal generation. Two operators who remove a node concurrently create the same generation. Its
#: version is derived from the content, so that all nodes converge on the same one of the two. This tick leaves room for
#: a million versions.
REMOVAL_TICK: Final = 1 << 16
#: The interval of a removal generation. The minimum is used, so that ``REMOVAL_TICK`` stands for only eleven minutes.
#: Peers reject the heartbeat unless that much time can have passed.
REMOVAL_INTERVAL_MS: Final = INTERVAL_MS_MIN


class _Target(NamedTuple):
    """The member that a removal affects."""

    host_id: str
    """The full host id, or an empty string if this node knows none for the endpoint."""
    endpoint: str
    """The ``host:port`` of the member."""
    generation: int
    """The member's last known generation. If none is known, it is just below the current time."""
    replaces: str
    """The member's REPLACES value, or an empty string. The nodes that it lists must stay replaced."""


def _describe_target(state: ClusterState, slot: int) -> _Target:
    """Return the member in ``slot``, which may have been dead since before a full cluster restart."""
    endpoint = state.table.get_endpoint(slot)
    saved_peer = state.saved_peers.get(endpoint)
    if saved_peer is not None:
        return _Target(saved_peer.host_id, endpoint, saved_peer.generation, "")
    if not state.table.generation[slot]:
        # Its generations are unknown, but the current time is higher than that of any earlier start.
        return _Target("", endpoint, int(state.now.wall) - REMOVAL_STEP, "")
    view = state.get_view(slot)
    replaces = view.get(ApplicationState.REPLACES) if view.status in JOINED_STATUSES else None
    return _Target(view.host_id or "", endpoint, view.generation, replaces or "")


def build_removal(state: ClusterState, host_id: str) -> EndpointState:
    """Return a new generation that marks the node with ``host_id`` as removed.

    Raises:
        LifecycleError: If the node is unknown, is the local node, may be alive, or has already left or been removed.
    """
    status = format_removed_status(host_id, state.now.wall)
    saved_peer = state.saved_peers.find_by_host_id(host_id)
    endpoint = state.find_endpoint(host_id) or (None if saved_peer is None else saved_peer.endpoint)
    slot = None if endpoint is None else state.table.find_slot(endpoint)
    if slot is None:
        raise LifecycleError(f"no node has host id {host_id}; run 'nodetool status' to list the host ids")
    target = _describe_target(state, slot)
    if not state.table.generation[slot]:
        _check_startup_grace(state, slot)
        return _build_next_generation(state, target, status)
    _check_removable(state, slot)
    if state.table.liveness[slot] != LivenessCode.DOWN:
        raise LifecycleError(
            f"cannot remove {endpoint}: it is {state.get_view(slot).liveness.value}, not down; "
            "run 'nodetool decommission' on it, or stop it first"
        )
    table = state.table
    stall_seconds = STALL_INTERVALS * int(table.interval_ms[slot]) / 1000
    is_convicted = table.convicted_at[slot] > NEVER and not table.is_stopped[slot]
    running_after = max(table.convicted_at[slot] + table.interval_ms[slot] / 1000, state.now.monotonic - stall_seconds)
    if is_convicted and max(table.generated_at[slot], table.replied_at[slot]) > running_after:
        raise LifecycleError(
            f"cannot remove {endpoint}: it is down, but still running and sending heartbeats; "
            "ask 'nodetool why' about it, or stop it first"
        )
    return _build_next_generation(state, target, status)


def build_assassination(state: ClusterState, endpoint: str, *, health: LocalHealth, force: bool) -> EndpointState:
    """Return a new generation that marks the node at ``endpoint`` as having left.

    Local pauses recorded in ``health`` do not count toward the endpoint's silence.

    Raises:
        LifecycleError: If the endpoint is unknown, is the local node, has already left or been removed, or may still be
            sending heartbeats and ``force`` is not set.
    """
    now, status = state.now, format_left_status(state.now.wall)
    slot = state.table.find_slot(endpoint)
    # Otherwise a mistyped address is reported as removed, while the intended member stays.
    if slot is None:
        raise LifecycleError(
            f"cannot assassinate {endpoint}: it is unknown to gossip on this node; check the address with "
            "'nodetool status', and use 'nodetool removenode' if it is listed there"
        )
    target = _describe_target(state, slot)
    if not state.table.generation[slot]:
        if not force:
            _check_startup_grace(state, slot)
        return _build_next_generation(state, target, status)
    _check_removable(state, slot)
    received_at = float(state.table.received_at[slot])
    silence_seconds = now.monotonic - received_at
    paused_seconds = silence_seconds - health.measure_seconds(received_at, now.monotonic)
    interval_ms = max(int(state.table.interval_ms[slot]), int(state.table.interval_ms[state.local_slot]))
    # Heartbeats spread slowly in an idle cluster, so a long silence proves nothing while its monitors reach it.
    is_admitted = state.uses_monitors and state.table.liveness[slot] == LivenessCode.ALIVE
    if (is_admitted or silence_seconds - paused_seconds < STALL_INTERVALS * interval_ms / 1000) and not force:
        if paused_seconds > 1:
            raise LifecycleError(
                f"cannot assassinate {endpoint}: it may be alive, because this node was paused for "
                f"{paused_seconds:.0f} s since its last heartbeat; try again shortly, or use --force"
            )
        raise LifecycleError(
            f"cannot assassinate {endpoint}: it is alive and sent a heartbeat {silence_seconds:.1f} s ago; "
            "stop it first, or use --force"
        )
    return _build_next_generation(state, target, status)


def _check_removable(state: ClusterState, slot: int) -> None:
    if slot == state.local_slot:
        raise LifecycleError(
            "a node cannot remove itself; run 'nodetool decommission' on it, or stop it and remove it from another node"
        )
    view = state.get_view(slot)
    if view.status in GONE_STATUSES:
        raise LifecycleError(f"{view.endpoint} is already gone from the cluster (status {view.status})")


def _check_startup_grace(state: ClusterState, slot: int) -> None:
    """Raise ``LifecycleError`` if this node started too recently to tell whether a saved peer is alive."""
    elapsed_seconds = state.now.monotonic - float(state.table.known_since[slot])
    grace_seconds = STALL_INTERVALS * int(state.table.interval_ms[state.local_slot]) / 1000
    if elapsed_seconds < grace_seconds:
        raise LifecycleError(
            f"{state.table.get_endpoint(slot)} is only known from disk and may still be alive, because this node "
            f"started just {elapsed_seconds:.1f} s ago; try again in {grace_seconds - elapsed_seconds:.1f} s"
        )


def _build_next_generation(state: ClusterState, target: _Target, status: str) -> EndpointState:
    """Build the state that records a removal, in the generation after the target's last known one."""
    endpoint, generation = target.endpoint, target.generation + REMOVAL_STEP
    if generation > state.latest_wall_seconds + GENERATION_AHEAD_SECONDS_MAX:
        raise LifecycleError(
            f"cannot remove {endpoint}: generation {generation} is too far in the future for peers to accept it"
        )
    values = {ApplicationState.STATUS: status}
    if target.host_id:
        values[ApplicationState.HOST_ID] = target.host_id
    if target.replaces:
        values[ApplicationState.REPLACES] = target.replaces
    values[ApplicationState.REMOVED_BY] = state.get_host_id(state.local_slot) or ""
    content = " ".join(f"{key}={value}" for key, value in sorted(values.items()))
    # Of two removals, the higher version wins completely, because ``gc_version`` discards all older values.
    version = 1 + zlib.crc32(content.encode()) % (REMOVAL_TICK << COUNTER_BITS)
    return EndpointState(
        endpoint=endpoint,
        generation=generation,
        interval_ms=REMOVAL_INTERVAL_MS,
        heartbeat=REMOVAL_TICK,
        from_version=0,
        states_version=version,
        gc_version=version,
        reset=True,
        values=tuple((str(key), VersionedValue(version, value)) for key, value in sorted(values.items())),
    )
