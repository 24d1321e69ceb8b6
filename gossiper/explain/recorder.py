"""Records verdict changes, probe results and periods of silence, so that verdicts can be explained later.

The recorder only observes the engine and never influences its decisions. All of its history is bounded.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossiper.core.application_states import GONE_STATUSES
from gossiper.core.effects import (
    Effect,
    EngineEvent,
    HeartbeatReceived,
    Notify,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    Send,
    SendFailed,
)
from gossiper.core.engine import GossipEngine
from gossiper.core.events import (
    EndpointAlive,
    EndpointDead,
    EndpointForgotten,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    EndpointSuspected,
    EndpointTrusted,
    Event,
)
from gossiper.core.messages import EchoReply, EchoRequest, IndirectEchoAck, IndirectEchoRequest

#: The maximum number of endpoints with a history. Most have one or two 150-byte records, about 3 MB in total.
ENDPOINTS_MAX: Final = 10_000
#: The maximum number of records per endpoint. It must exceed the number of record kinds.
RECORDS_MAX: Final = 32
#: The number of rounds of silence history kept per endpoint, which is one minute at the default interval.
HISTORY_ROUNDS_MAX: Final = 60
#: The maximum number of silence curves kept for convicted endpoints. Each takes about 400 bytes.
CONVICTIONS_MAX: Final = 1_000


class HistoryRecord(NamedTuple):
    """A timestamped liveness change or probe result of an endpoint."""

    monotonic: float
    kind: str
    """The kind of record, with the same values as ``HistoryEntry.kind``."""
    reason: str = ""
    peers: tuple[str, ...] = ()
    host_id: str | None = None
    """The host id that left the view, if the record is of a member that was replaced or forgotten."""


class History:
    """A bounded history of records per endpoint. Trimming a history keeps the latest record of each kind."""

    def __init__(self) -> None:
        self._records: OrderedDict[str, tuple[HistoryRecord, ...]] = OrderedDict()

    def add(self, endpoint: str, record: HistoryRecord) -> None:
        """Append a record to the history of ``endpoint``, evicting an older one if the history is full."""
        records = self._records.pop(endpoint, ())
        if len(records) >= RECORDS_MAX:
            latest_by_kind = {existing_record.kind: existing_record for existing_record in records}
            evict_index = next(
                i
                for i, existing_record in enumerate(records)
                if latest_by_kind[existing_record.kind] is not existing_record
            )
            records = records[:evict_index] + records[evict_index + 1 :]
        self._records[endpoint] = (*records, record)
        if len(self._records) > ENDPOINTS_MAX:
            self._records.popitem(last=False)

    def get(self, endpoint: str) -> tuple[HistoryRecord, ...]:
        """Return the records of ``endpoint``, oldest first."""
        return self._records.get(endpoint, ())

    def find_departures(self, prefix: str) -> dict[str, tuple[str, HistoryRecord]]:
        """Return the endpoint and the latest record of each departed host id that starts with ``prefix``."""
        departures = [
            (record.host_id, (endpoint, record))
            for endpoint, records in self._records.items()
            for record in records
            if record.host_id and record.host_id.lower().startswith(prefix.lower())
        ]
        return dict(sorted(departures, key=lambda departure: departure[1][1].monotonic))


class SilenceCurve(NamedTuple):
    """The silence of an endpoint in seconds after each recent round, oldest first."""

    seconds: NDArray[np.float32]
    is_watched: bool = False
    """Whether the endpoint pushed its heartbeats to this node, so that the detector has their intervals."""


@dataclass(slots=True)
class _Track:
    """The silence curve of a member that this node currently watches or investigates."""

    known_since: float
    """The value of ``EndpointTable.known_since``, which changes if the slot is reused or the member restarts."""
    is_watched: bool = False
    seconds: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY_ROUNDS_MAX))


def measure_silences(engine: GossipEngine, now: float) -> dict[int, float]:
    """Return the silence in seconds, by slot, of each live member that this node watches or investigates."""
    monitors, table = engine.monitors, engine.state.table
    silences = {}
    for slot, investigation in monitors.investigations.items():
        if table.is_alive(slot, investigation.generation):
            # An old reply does not date the start of a silence, because this node may not have called since then.
            is_dated = investigation.silent_since > table.replied_at.item(slot)
            since = investigation.silent_since if is_dated else investigation.probing_since
            silences[slot] = max(0.0, monitors.health.measure_seconds(since, now))
    for slot in monitors.watches.targets:
        if monitors.watches.is_current(slot):
            silences[slot] = max(0.0, monitors.measure_silence(slot, now) or 0.0)
    return silences


class Recorder:
    """Records the recent liveness history that one node has observed.

    With monitors, it keeps silence curves only for the few members that the node watches or investigates. The gossiped
    heartbeats of the others are normally many intervals old, so their age is not a silence.
    """

    def __init__(self, engine: GossipEngine) -> None:
        self.changes = History()
        self.probe_history = History()
        self.conviction_curves: OrderedDict[str, SilenceCurve] = OrderedDict()
        """The silence curve of each endpoint at its last conviction. The final value is the silence that caused it."""
        self.last_round_at = engine.state.now.monotonic
        """The monotonic time of the last round. It stops advancing while gossip is disabled."""
        self._engine = engine
        self._tracks: dict[int, _Track] = {}
        self._silences = np.full((HISTORY_ROUNDS_MAX, 0), np.inf, dtype=np.float32)
        """A ring buffer with one row per round and one column per slot. It is used only without monitors."""
        self._round_times = np.full(HISTORY_ROUNDS_MAX, -np.inf)
        self._round_count = 0

    def observe(self, event: EngineEvent, effects: Sequence[Effect]) -> None:
        """Record an event that the engine has handled, together with the ``effects`` that it produced."""
        now = self._engine.state.now.monotonic
        relays_by_target: dict[str, tuple[str, ...]] = {}
        for effect in effects:
            if type(effect) is Notify:
                self._record_change(effect.event, now)
            elif type(effect) is Send and type(effect.request) is IndirectEchoRequest:
                for target in effect.request.targets:
                    relays_by_target[target.endpoint] = (*relays_by_target.get(target.endpoint, ()), effect.peer)
        if type(event) is RoundDue:
            self._record_round(now)
        elif type(event) is not HeartbeatReceived:  # An idle member handles little else than these two events.
            self._record_probe_result(event, now)
        for endpoint, peers in relays_by_target.items():
            self.probe_history.add(endpoint, HistoryRecord(now, "asked", peers=peers))

    def get_silence_curve(self, slot: int) -> SilenceCurve:
        """Return the silence curve of the endpoint in ``slot``, without the rounds before its current generation."""
        known_since, track = self._engine.state.table.known_since[slot], self._tracks.get(slot)
        if track is not None and track.known_since == known_since:
            return SilenceCurve(np.array(track.seconds, dtype=np.float32), track.is_watched)
        if slot >= self._silences.shape[1]:
            return SilenceCurve(np.empty(0, dtype=np.float32))
        order = np.arange(self._round_count, self._round_count + HISTORY_ROUNDS_MAX) % HISTORY_ROUNDS_MAX
        return SilenceCurve(self._silences[order[self._round_times[order] > known_since], slot])

    def _record_probe_result(self, event: EngineEvent, now: float) -> None:
        match event:
            case ReplyReceived(peer, EchoRequest(), EchoReply(sender)) if sender.endpoint == peer:
                self.probe_history.add(peer, HistoryRecord(now, "answered"))
            case SendFailed(peer, EchoRequest(), reason):
                self.probe_history.add(peer, HistoryRecord(now, "unanswered", reason))
            case RequestReceived(IndirectEchoAck(sender, endpoint)) if endpoint in self._engine.state.table:
                self.probe_history.add(endpoint, HistoryRecord(now, "relayed", peers=(sender.endpoint,)))

    def _record_round(self, now: float) -> None:
        if self._engine.stopped:
            return
        self.last_round_at = now
        if self._engine.state.uses_monitors:
            self._extend_tracks(now)
            return
        silent_since = self._engine.state.table.silent_since()
        missing_columns = len(silent_since) - self._silences.shape[1]
        if missing_columns > 0:
            self._silences = np.pad(self._silences, ((0, 0), (0, missing_columns)), constant_values=np.inf)
        self._silences[self._round_count % HISTORY_ROUNDS_MAX] = now - silent_since
        self._round_times[self._round_count % HISTORY_ROUNDS_MAX] = now
        self._round_count += 1

    def _extend_tracks(self, now: float) -> None:
        old_tracks, self._tracks = self._tracks, {}
        for slot, seconds in measure_silences(self._engine, now).items():
            track, known_since = old_tracks.get(slot), self._engine.state.table.known_since.item(slot)
            if track is None or track.known_since != known_since:
                track = _Track(known_since)
            track.is_watched = slot in self._engine.monitors.watches.targets
            track.seconds.append(seconds)
            self._tracks[slot] = track

    def _record_change(self, event: Event, now: float) -> None:
        match event:
            case EndpointAlive(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "alive"))
            case EndpointSuspected(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "suspected"))
            case EndpointTrusted(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "trusted"))
            case EndpointDead(endpoint, _, _, reason, observers):
                self.changes.add(endpoint, HistoryRecord(now, "dead", reason, observers))
                if reason == "convicted":
                    self._save_silence_curve(endpoint, observers, now)
            case EndpointRestarted(endpoint, _, new) if new.status not in GONE_STATUSES:
                self.changes.add(endpoint, HistoryRecord(now, "restarted"))
            case EndpointLeft(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "left"))
            case EndpointRemoved(endpoint, _, _, removed_by):
                self.changes.add(endpoint, HistoryRecord(now, "removed", removed_by))
            case EndpointReplaced(endpoint, old, new) if old.host_id == new.host_id:
                self.changes.add(old.endpoint, HistoryRecord(now, "moved", peers=(endpoint,)))
            case EndpointReplaced(endpoint, old):
                self.changes.add(old.endpoint, HistoryRecord(now, "replaced", peers=(endpoint,), host_id=old.host_id))
            case EndpointForgotten(endpoint, old, reason):
                self.changes.add(endpoint, HistoryRecord(now, "forgotten", reason, host_id=old.host_id))

    def _save_silence_curve(self, endpoint: str, observers: tuple[str, ...], now: float) -> None:
        state = self._engine.state
        self.conviction_curves.pop(endpoint, None)
        if (slot := state.table.find_slot(endpoint)) is None:
            return
        silences, is_watched = self.get_silence_curve(slot)
        if not state.uses_monitors:
            silent_since = float(state.table.silent_since()[slot])
        elif len(silences) and (is_watched or state.endpoint in observers):
            silent_since = max(self.last_round_at - float(silences[-1]), state.table.replied_at.item(slot))
        else:
            return  # Other members have measured the silence.
        silences = np.append(silences, np.float32(now - silent_since))[-HISTORY_ROUNDS_MAX:]
        self.conviction_curves[endpoint] = SilenceCurve(silences, is_watched)
        if len(self.conviction_curves) > CONVICTIONS_MAX:
            self.conviction_curves.popitem(last=False)
