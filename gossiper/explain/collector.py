"""Builds an ``Explanation`` from the engine's state without modifying it.

``AsyncGossiper.explain`` then adds the parts that need the network: a fresh probe and the opinions of peers.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final

import numpy as np

from gossiper.core.application_states import GONE_EXPIRE_SECONDS, GONE_STATUSES, ApplicationState, Status
from gossiper.core.endpoints import canonical_endpoint, parse_endpoint
from gossiper.core.engine import GossipEngine
from gossiper.core.messages import Liveness, Opinion
from gossiper.core.state import ClusterState, is_conviction
from gossiper.core.table import NO_EXPIRY, NO_PEER, LivenessCode
from gossiper.core.versions import Now
from gossiper.explain.explanation import (
    GOSSIP_DISABLED_REASON,
    Explanation,
    HistoryEntry,
    ObserverHealth,
    ProbeResult,
    Reason,
    SuspicionLevel,
)
from gossiper.explain.recorder import History, Recorder, measure_silences

#: The number of intervals by which a heartbeat may be older than those of all live members, and still count as current.
CURRENT_HEARTBEAT_INTERVALS: Final = 20
#: The number of intervals after which a running member that no peer has reached counts as unreachable.
ADMISSION_INTERVALS: Final = 5

_REASON_BY_STATUS: Final = {
    Status.SHUTDOWN: Reason.SHUT_DOWN,
    Status.LEFT: Reason.LEFT,
    Status.REMOVED: Reason.REMOVED,
}
_REASON_BY_LIVENESS: Final = {
    Liveness.ALIVE: Reason.RESPONSIVE,
    Liveness.SUSPECT: Reason.SUSPECTED,
    Liveness.UNKNOWN: Reason.UNCONFIRMED,
    Liveness.DOWN: Reason.CONVICTED,
}
_CONVICTION_REASONS: Final = {Reason.CONVICTED, Reason.UNREACHABLE, Reason.PROBATION}
#: The kinds of history entry that mark when each verdict began. All other verdicts begin with a "dead" entry.
_CHANGE_KINDS_BY_REASON: Final = {
    Reason.RESPONSIVE: {"alive"},
    Reason.SUSPECTED: {"suspected"},
    Reason.FORGOTTEN: {"forgotten", "replaced", "moved"},
}


def resolve_endpoint(engine: GossipEngine, name: str, changes: History | None = None) -> str:
    """Return the endpoint for ``name``, which is a ``host:port``, a host with only one endpoint, or a host id.

    The host ids of former members are looked up in ``changes``.

    Raises:
        ValueError: ``name`` is malformed, matches several endpoints, or is a former member whose address was reused.
    """
    state = engine.state
    if (endpoint := _find_by_host_id(state, name)) is not None:
        return endpoint
    with suppress(ValueError):
        return canonical_endpoint(name)
    try:
        host = parse_endpoint(f"[{name}]:0" if ":" in name else f"{name}:0")[0]
    except ValueError:
        raise ValueError(f"endpoint {name!r} is not a valid host:port, host or host id") from None
    endpoints = sorted(
        endpoint
        for endpoint in map(state.table.get_endpoint, state.table.used_slots().tolist())
        if parse_endpoint(endpoint)[0] == host
    )
    if len(endpoints) > 1:
        raise ValueError(f"{name} has {len(endpoints)} endpoints: {', '.join(endpoints)}; specify the port")
    if endpoints:
        return endpoints[0]
    endpoint = _find_by_host_id(state, state.expand_host_id(name))
    if endpoint is None and changes is not None:
        endpoint = _find_former_member(state, changes, name)
    return endpoint or host


def _find_former_member(state: ClusterState, changes: History, prefix: str) -> str | None:
    departures = changes.find_departures(prefix)
    if not departures:
        return None
    if len(departures) > 1:
        raise ValueError(f"host id prefix {prefix!r} matches {len(departures)} former members; use a longer prefix")
    [(host_id, (endpoint, record))] = departures.items()
    # An explanation describes the latest node at an address, which must not be mistaken for the former member.
    if endpoint in state.table or changes.get(endpoint)[-1] is not record:
        raise ValueError(
            f"{host_id} is no longer a member: it was {record.kind}, and another node has used its address since; "
            f"specify {endpoint} to explain that node"
        )
    return endpoint


def _find_by_host_id(state: ClusterState, host_id: str) -> str | None:
    saved_peer = state.saved_peers.find_by_host_id(host_id)
    return state.find_endpoint(host_id) or (None if saved_peer is None else saved_peer.endpoint)


def explain(engine: GossipEngine, recorder: Recorder, endpoint: str, now: Now) -> Explanation:
    """Explain the liveness of ``endpoint`` as seen by ``engine``. It must be in canonical form, but may be unknown."""
    return _Collector(engine, recorder, endpoint, now).build()


def add_remote_results(
    explanation: Explanation, probe_result: ProbeResult | None, opinions: tuple[Opinion, ...]
) -> Explanation:
    """Return a copy of ``explanation`` that includes the probe result and the opinions of peers."""
    reason = explanation.reason
    if reason is Reason.SHUT_DOWN and probe_result is not None and probe_result.reason == GOSSIP_DISABLED_REASON:
        # Disabling gossip sends the same announcement as a shutdown, but the probe shows that the process is running.
        reason = Reason.GOSSIP_DISABLED
    if explanation.probation_seconds and probe_result is not None and probe_result.succeeded:
        reason = Reason.PROBATION  # Only its monitors and the members that it calls probe it regularly.
    return replace(explanation, reason=reason, live_probe=probe_result, opinions=opinions)


class _Collector:
    """Collects the data for one explanation."""

    def __init__(self, engine: GossipEngine, recorder: Recorder, endpoint: str, now: Now) -> None:
        self.engine = engine
        self.recorder = recorder
        self.state = engine.state
        self.table = engine.state.table
        self.monitors = engine.monitors
        self.endpoint = endpoint
        self.now = now
        self.changes = self._get_history(recorder.changes)
        self.quarantined_generation = engine.state.quarantine.last_rejected_generation(endpoint, now.monotonic)
        """The quarantined generation of the endpoint, if it was recently forgotten."""
        self.saved_peer = engine.state.saved_peers.get(endpoint)
        slot = self.table.find_slot(endpoint)
        self.slot = -1 if slot is None else slot
        self.view = None if slot is None else self.state.get_view(slot)
        self.reason = self._get_reason()

    def build(self) -> Explanation:
        """Build the explanation from local state, without contacting any peer."""
        view, reason, table = self.view, self.reason, self.table
        level = self._get_suspicion_level()
        is_monitored = self.state.uses_monitors and reason in {
            Reason.RESPONSIVE,
            Reason.SUSPECTED,
            Reason.THIS_NODE,
        }
        monitors = tuple(self.monitors.find_monitors(self.slot)) if is_monitored else ()
        required_votes = self.monitors.required_votes(len(monitors)) if is_monitored else 0
        has_heartbeat = (
            view is not None and self.slot != self.state.local_slot and np.isfinite(table.received_at[self.slot])
        )
        return Explanation(
            endpoint=self.endpoint,
            observer=self.engine.config.endpoint,
            time_seconds=self.now.wall,
            liveness=self._get_liveness(),
            reason=reason,
            since_seconds=self._get_verdict_age(),
            gossip_disabled_seconds=self._get_age(self.recorder.last_round_at) if self.engine.stopped else None,
            generation=(view.generation if view else self.quarantined_generation or 0)
            or (self.saved_peer.generation if self.saved_peer else 0),
            heartbeat=view.heartbeat if view else 0,
            status=view.status if view else "",
            host_id=self._get_host_id(),
            removed_by=self._get_removed_by(),
            reply_age_seconds=self._get_age(float(table.replied_at[self.slot])) if view else None,
            heartbeat_received_age_seconds=self._get_age(float(table.received_at[self.slot]))
            if has_heartbeat
            else None,
            heartbeat_generated_age_seconds=self._get_age(float(table.generated_at[self.slot]))
            if has_heartbeat
            else None,
            heartbeat_source=self._get_heartbeat_source() if has_heartbeat else None,
            level=level,
            health=self._get_health(),
            monitors=monitors,
            required_votes=required_votes,
            suspected_by=self.monitors.list_voters(self.slot) if is_monitored else (),
            convicted_by=self._get_convicted_by() if reason in _CONVICTION_REASONS else (),
            probe_history=self._get_history(self.recorder.probe_history),
            changes=self.changes,
            not_serving=None if view is None or view.serving else view.health_reason or "no reason given",
            conviction_count=table.conviction_count.item(self.slot) if view else 0,
            probation_seconds=self.state.measure_probation(self.slot) if reason in _CONVICTION_REASONS else 0.0,
        )

    # -- verdict -----------------------------------------------------------------------------------------------------

    def _get_reason(self) -> Reason:
        view = self.view
        if view is None:
            return Reason.FORGOTTEN if self.changes or self.quarantined_generation else Reason.UNKNOWN_ENDPOINT
        if self.slot == self.state.local_slot and view.status not in GONE_STATUSES:
            return Reason.UNREACHABLE if self._is_local_unreachable() else Reason.THIS_NODE
        if not view.generation:
            return Reason.SAVED_PEER_ONLY
        if view.get(ApplicationState.REMOVED_BY) is not None:
            return Reason.REMOVED
        if view.status in _REASON_BY_STATUS:
            return _REASON_BY_STATUS[Status(view.status)]
        return _REASON_BY_LIVENESS[view.liveness] if view.alive else self._get_absence_reason(view.liveness)

    def _get_absence_reason(self, liveness: Liveness) -> Reason:
        """Return the reason why a peer is not alive, although it has not announced that it stopped."""
        table, slot = self.table, self.slot
        if np.isfinite(table.responsive_since[slot]) and self.state.measure_probation(slot):
            return Reason.PROBATION
        was_reached = bool(np.isfinite(table.replied_at[slot]) or (self.state.uses_monitors and table.verdict[slot]))
        if self._has_current_heartbeat(1 if was_reached else ADMISSION_INTERVALS):
            return Reason.UNREACHABLE
        return _REASON_BY_LIVENESS[liveness] if was_reached or liveness is Liveness.UNKNOWN else Reason.NEVER_ANSWERED

    def _has_current_heartbeat(self, intervals: int) -> bool:
        """Return True if the peer was running ``intervals`` after it went down or appeared, and still seems to be."""
        table, slot, now = self.table, self.slot, self.now
        interval_seconds = table.interval_ms.item(slot) / 1000
        down_times = (now.monotonic - change.age_seconds for change in self.changes if change.kind == "dead")
        since = max(table.known_since.item(slot), table.convicted_at.item(slot), *down_times)
        # The last heartbeats of a dead member arrive late. If all earlier ones did too, ``generated_at`` is too recent,
        # so the member's own wall clock must confirm it.
        wall_age_seconds = now.wall - table.generation.item(slot) - table.heartbeat.item(slot) * interval_seconds
        generated_at = table.generated_at.item(slot)
        oldest_live_time = float(table.generated_at[self.state.live_slots()].min(initial=now.monotonic))
        return bool(
            min(generated_at, now.monotonic - wall_age_seconds) > since + intervals * interval_seconds
            and generated_at > oldest_live_time - CURRENT_HEARTBEAT_INTERVALS * interval_seconds
        )

    def _is_local_unreachable(self) -> bool:
        """Return True if the peers that this node reaches have convicted it, or have failed to admit it."""
        state, verdict = self.state, self.table.verdict.item(self.slot)
        if self.engine.stopped or not state.uses_monitors or state.count_monitoring_members() == 1:
            return False
        seconds_with_peers = self.now.monotonic - self.table.known_since[state.live_slots()].min()
        intervals = min(1000 * seconds_with_peers / self.engine.config.interval_ms, self.engine.heartbeat)
        return is_conviction(verdict) or (not verdict and bool(intervals > ADMISSION_INTERVALS))

    def _get_liveness(self) -> Liveness | None:
        if self.slot == self.state.local_slot and (self.engine.stopped or self.reason is Reason.UNREACHABLE):
            return Liveness.DOWN  # this is how all other nodes see it
        return None if self.view is None else self.view.liveness

    def _get_verdict_age(self) -> float | None:
        """Return the seconds since the verdict last changed, or None if unknown."""
        if self.reason in {Reason.LEFT, Reason.REMOVED} and self.table.expire_ms[self.slot] != NO_EXPIRY:
            return max(0.0, self.now.wall - int(self.table.expire_ms[self.slot]) / 1000 + GONE_EXPIRE_SECONDS)
        if self.reason is Reason.THIS_NODE:
            return max(0.0, self.now.wall - self.engine.generation)
        if self.reason in {Reason.UNCONFIRMED, Reason.SAVED_PEER_ONLY, Reason.NEVER_ANSWERED}:
            return self._get_age(float(self.table.known_since[self.slot]))
        kinds = _CHANGE_KINDS_BY_REASON.get(self.reason, {"dead"})
        return next((change.age_seconds for change in reversed(self.changes) if change.kind in kinds), None)

    def _get_host_id(self) -> str | None:
        return (self.view.host_id if self.view else None) or (self.saved_peer.host_id if self.saved_peer else None)

    def _get_removed_by(self) -> str | None:
        host_id = None if self.view is None else self.view.get(ApplicationState.REMOVED_BY)
        return None if host_id is None else self.state.find_endpoint(host_id) or host_id

    def _get_convicted_by(self) -> tuple[str, ...]:
        return next((change.peers for change in reversed(self.changes) if change.kind == "dead"), ())

    # -- evidence ----------------------------------------------------------------------------------------------------

    def _get_age(self, monotonic: float) -> float | None:
        return max(0.0, self.now.monotonic - monotonic) if np.isfinite(monotonic) else None

    def _get_heartbeat_source(self) -> str:
        peer = int(self.table.received_from[self.slot])
        return self.endpoint if peer == NO_PEER else self.table.get_endpoint(peer)

    def _get_history(self, history: History) -> tuple[HistoryEntry, ...]:
        now = self.now.monotonic
        return tuple(
            HistoryEntry(max(0.0, now - record.monotonic), record.kind, record.reason, record.peers)
            for record in history.get(self.endpoint)
        )

    def _get_suspicion_level(self) -> SuspicionLevel | None:
        """Return the endpoint's current suspicion level, or None if no failure detector is tracking it."""
        reasons = {*_REASON_BY_LIVENESS.values(), *_CONVICTION_REASONS, Reason.NEVER_ANSWERED}
        if self.reason not in reasons or self.slot == self.state.local_slot:
            return None
        monitors, uses_monitors = self.monitors, self.state.uses_monitors
        silences, is_watched = self.recorder.get_silence_curve(self.slot)
        silence_seconds: float | None
        if self.table.liveness[self.slot] == LivenessCode.DOWN and self.endpoint in self.recorder.conviction_curves:
            silences, is_watched = self.recorder.conviction_curves[self.endpoint]
            silence_seconds = float(silences[-1])
        elif uses_monitors:
            silence_seconds = measure_silences(self.engine, self.now.monotonic).get(self.slot)
            is_watched = monitors.watches.is_current(self.slot)
        else:
            silence_seconds = self.now.monotonic - float(self.table.silent_since()[self.slot])
        detector = monitors.detector if uses_monitors else self.state.detector
        # The local slot holds the regular intervals that apply to a member whose heartbeats this node does not receive.
        slots = np.array([self.state.local_slot if uses_monitors and not is_watched else self.slot], dtype=np.intp)
        base_timeout_seconds = float(detector.timeout_seconds(slots)[0])
        if silence_seconds is None or not np.isfinite(base_timeout_seconds):
            return None
        multiplier = monitors.get_multiplier(self.slot) if uses_monitors and self.table.is_alive(self.slot) else 1.0
        return SuspicionLevel(
            detector="monitors" if uses_monitors else "heartbeats",
            phi=float(detector.phi(slots, np.array([silence_seconds]))[0]),
            threshold=detector.threshold,
            silence_seconds=silence_seconds,
            timeout_seconds=base_timeout_seconds * multiplier,
            base_timeout_seconds=base_timeout_seconds,
            silence_curve=tuple(silences.tolist()),
            round_seconds=self.engine.config.interval_ms / 1000,
        )

    def _get_health(self) -> ObserverHealth:
        health = self.monitors.health
        is_degraded = self.state.uses_monitors and health.score > 0
        was_paused = health.paused_seconds > 0
        return ObserverHealth(
            timeout_multiplier=health.multiplier if is_degraded else 1.0,
            reason=health.reason if is_degraded or health.is_overloaded else "",
            paused_seconds=health.paused_seconds if was_paused else None,
            pause_age_seconds=self._get_age(health.resumed_at) if was_paused else None,
            grace_seconds=0.0 if self.state.uses_monitors else self.engine.grace_seconds,
            is_overloaded=health.is_overloaded,
        )
