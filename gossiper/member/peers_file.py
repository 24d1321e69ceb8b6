"""Saved peers: the other members as endpoint states, as messages carry them, too. ``files`` writes them to disk."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from gossiper.core.application_states import GONE_EXPIRE_SECONDS, GONE_STATUSES, ApplicationState
from gossiper.core.engine import GossipEngine
from gossiper.core.events import (
    EndpointAlive,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    Event,
    StateChanged,
)
from gossiper.core.messages import EndpointState, VersionedValue
from gossiper.core.quarantine import REMEMBERED_HEARTBEAT, SavedPeer, seen_now
from gossiper.core.versions import version_of

#: Enough to refuse a member that is gone for good.
_GONE_KEYS: Final = frozenset(
    {ApplicationState.STATUS, ApplicationState.HOST_ID, ApplicationState.REMOVED_BY, ApplicationState.REPLACES}
)
#: The states of other members that are kept.
_KEYS: Final = _GONE_KEYS | {ApplicationState.DC, ApplicationState.RACK}


def peers_to_keep(engine: GossipEngine, wall_seconds: float) -> tuple[EndpointState, ...]:
    """The states to write to disk: members that are gone for good, then all others.

    Heartbeats are left out, so that nothing has to be written while the cluster stays as it is.
    """
    state = engine.state
    gone: list[int] = []
    peers: list[SavedPeer] = []
    for row in state.table.rows().tolist():
        view = state.view(row)
        if row == state.local_row or not view.generation:
            continue
        if view.status in GONE_STATUSES:
            gone.append(row)
            continue
        if not view.confirmed:
            continue  # perhaps invented, and would count after a restart
        host_id, datacenter, rack = (
            view.get(key) or "" for key in (ApplicationState.HOST_ID, ApplicationState.DC, ApplicationState.RACK)
        )
        peers.append(SavedPeer(view.endpoint, host_id, datacenter, rack, view.generation, seen_now(wall_seconds)))
    # If there is no room for all, removals are kept, which are short, and those that will be forgotten last.
    gone.sort(key=lambda row: (ApplicationState.REMOVED_BY not in state.table.states[row], -state.table.expire_ms[row]))
    # A member that is dead since an earlier run stays saved, until its time is over.
    peers += state.saved.all()
    peers.sort(key=lambda peer: peer.endpoint)
    return (
        *(_gone_state(state.table.endpoint_state(row, 0)) for row in gone),
        *(_peer_state(peer, engine.config.interval_ms) for peer in peers),
    )


def changes_peers(event: Event) -> bool:
    """True if ``event`` changes what :func:`peers_to_keep` returns."""
    if isinstance(event, StateChanged):
        return not _KEYS.isdisjoint(event.keys)
    return isinstance(
        event,
        EndpointJoined
        | EndpointAlive
        | EndpointRestarted
        | EndpointLeft
        | EndpointRemoved
        | EndpointReplaced
        | EndpointForgotten,
    )


def saved_peers(states: Iterable[EndpointState]) -> tuple[SavedPeer, ...]:
    """The peers among ``states`` that were members in the last run."""
    return tuple(_peer(state) for state in states if not _is_gone(state))


def refuse_gone(engine: GossipEngine, states: Iterable[EndpointState]) -> None:
    """Have ``engine`` refuse those among ``states`` that are gone for good, unless their time is over."""
    own = engine.config.endpoint
    engine.state.apply([state for state in states if _is_gone(state) and state.endpoint != own], own)
    engine.state.take_events()
    engine.state.rejected.clear()  # from a time without TLS


def _is_gone(state: EndpointState) -> bool:
    return any(key == ApplicationState.STATUS for key, _ in state.values)


def _gone_state(state: EndpointState) -> EndpointState:
    if state.get(ApplicationState.SIGNATURE) is not None:
        return state  # a part would prove nothing
    return replace(state, values=tuple((key, value) for key, value in state.values if key in _GONE_KEYS))


def _peer_state(peer: SavedPeer, interval_ms: int) -> EndpointState:
    """The values expire when the peer is to be forgotten."""
    expires_at_ms = 1000 * (peer.seen_seconds + GONE_EXPIRE_SECONDS)
    texts = (
        (ApplicationState.HOST_ID, peer.host_id),
        (ApplicationState.DC, peer.datacenter),
        (ApplicationState.RACK, peer.rack),
    )
    version = version_of(REMEMBERED_HEARTBEAT, 1)
    values = tuple((str(key), VersionedValue(version, text, expires_at_ms=expires_at_ms)) for key, text in texts)
    return EndpointState(peer.endpoint, peer.generation, interval_ms, REMEMBERED_HEARTBEAT, 0, 0, values)


def _peer(state: EndpointState) -> SavedPeer:
    values = dict(state.values)
    host_id = values[ApplicationState.HOST_ID]
    return SavedPeer(
        state.endpoint,
        host_id.value,
        values[ApplicationState.DC].value,
        values[ApplicationState.RACK].value,
        state.generation,
        host_id.expires_at_ms // 1000 - GONE_EXPIRE_SECONDS,
    )
