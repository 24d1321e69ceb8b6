"""Administrative removal of other nodes: the ``remove`` and ``assassinate`` operations.

Both operations create a new generation for the target node and set REMOVED_BY in it. This is the only exception to the
rule that a node's state is written only by that node. Neither operation blocks, because the time of the target's last
heartbeat is already known. (Cassandra's assassinate blocked gossip for 34 s.)
"""

import zlib
from typing import Final

from gossiper.core.model.application_states import (
    ApplicationState,
    format_left_status,
    format_removed_status,
)
from gossiper.core.model.member import Member
from gossiper.core.model.messages import EndpointState, Liveness, VersionedValue
from gossiper.core.model.versions import COUNTER_BITS, REMOVAL_STEP
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.hosts import find_by_host_id
from gossiper.core.state.liveness import RUNNING_INTERVALS
from gossiper.errors import LifecycleError
from gossiper.limits import INTERVAL_MS_MIN

#: The heartbeat of a removal generation. Two operators who remove a node concurrently create the same generation. Its
#: version is derived from the content, so that all nodes converge on the same one of the two. This tick leaves room for
#: a million versions.
REMOVAL_TICK: Final = 1 << 16
#: The interval of a removal generation. The minimum is used, so that ``REMOVAL_TICK`` stands for only eleven minutes.
#: Peers reject the heartbeat unless that much time can have passed.
REMOVAL_INTERVAL_MS: Final = INTERVAL_MS_MIN


def _identify(state: ClusterState, member: Member) -> tuple[str | None, int]:
    """Return the host id and last generation of a member, which may have been dead since before a cluster restart."""
    saved_peer = state.saved_peers.get(member.endpoint)
    if saved_peer is not None:
        return saved_peer.host_id, saved_peer.generation
    if not member.generation:
        # Its generations are unknown, but the current time is higher than that of any earlier start.
        return None, int(state.now.wall) - REMOVAL_STEP
    return member.host_id, member.generation


def build_removals(state: ClusterState, host_id: str) -> list[EndpointState]:
    """Return the new generations that mark the node with ``host_id`` as removed, at each address that it has had.

    Raises:
        LifecycleError: If the node is unknown, is the local node, may be alive, or has already left or been removed.
    """
    members = find_by_host_id(state.table, host_id)
    if not members:
        raise LifecycleError(f"no node has host id {host_id}; run 'nodetool status' to list the host ids")
    remaining = [member for member in members if not member.is_gone]
    if len(remaining) > 1 and remaining[0].is_alive:
        raise LifecycleError(
            f"cannot remove {host_id}: {len(remaining)} members have this host id, and {remaining[0].endpoint} is "
            "alive; use 'nodetool assassinate' with the address of a dead one"
        )
    return [_build_removal(state, member, host_id) for member in remaining or members]


def _build_removal(state: ClusterState, member: Member, host_id: str) -> EndpointState:
    _check_removable(state, member)
    _check_startup_grace(state, member)
    if member.liveness is not Liveness.DOWN:
        raise LifecycleError(
            f"cannot remove {member.endpoint}: it is {member.liveness.value}, not down; "
            "run 'nodetool decommission' on it, or stop it first"
        )
    if state.peers.is_running(member):
        raise LifecycleError(
            f"cannot remove {member.endpoint}: it is down, but still running and sending heartbeats; "
            "ask 'nodetool why' about it, or stop it first"
        )
    status = format_removed_status(host_id, state.now.wall)
    return _build_next_generation(state, member, status)


def build_assassination(state: ClusterState, endpoint: str, *, force: bool) -> EndpointState:
    """Return a new generation that marks the node at ``endpoint`` as having left.

    Raises:
        LifecycleError: If the endpoint is unknown, is the local node, has already left or been removed, or may still be
            running and ``force`` is not set.
    """
    member = state.table.get(endpoint)
    # Otherwise a mistyped address is reported as removed, while the intended member stays.
    if member is None:
        raise LifecycleError(
            f"cannot assassinate {endpoint}: it is unknown to gossip on this node; check the address with "
            "'nodetool status', and use 'nodetool removenode' if it is listed there"
        )
    _check_removable(state, member)
    if not force:
        _check_startup_grace(state, member)
        if state.peers.is_running(member):
            raise LifecycleError(
                f"cannot assassinate {endpoint}: it may be alive, because it is not down yet or still sends "
                "heartbeats; stop it and try again, or use --force"
            )
    return _build_next_generation(state, member, format_left_status(state.now.wall))


def _check_removable(state: ClusterState, member: Member) -> None:
    if member is state.table.local:
        raise LifecycleError(
            "a node cannot remove itself; run 'nodetool decommission' on it, or stop it and remove it from another node"
        )
    if member.is_gone:
        raise LifecycleError(f"{member.endpoint} is already gone from the cluster (status {member.status})")


def _check_startup_grace(state: ClusterState, member: Member) -> None:
    """Raise ``LifecycleError`` if this node started too recently to tell whether a saved peer is alive."""
    elapsed_seconds = state.now.monotonic - state.table.local.known_since
    grace_seconds = RUNNING_INTERVALS * state.table.local.interval_seconds
    if not member.generation and elapsed_seconds < grace_seconds:
        raise LifecycleError(
            f"{member.endpoint} is only known from disk and may still be alive, because this node "
            f"started just {elapsed_seconds:.1f} s ago; try again in {grace_seconds - elapsed_seconds:.1f} s"
        )


def _build_next_generation(state: ClusterState, member: Member, status: str) -> EndpointState:
    """Build the state that records a removal, in the generation after the member's last known one."""
    host_id, last_generation = _identify(state, member)
    endpoint, generation = member.endpoint, last_generation + REMOVAL_STEP
    if generation > state.table.generation_max:
        raise LifecycleError(
            f"cannot remove {endpoint}: generation {generation} is too far in the future for peers to accept it"
        )
    values = {ApplicationState.STATUS: status}
    if host_id:
        values[ApplicationState.HOST_ID] = host_id
    values[ApplicationState.REMOVED_BY] = state.table.local.host_id or ""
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
