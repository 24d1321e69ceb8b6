"""Records verdict changes, probe results and periods of silence, so that verdicts can be explained later.

The recorder only observes the engine and never influences its decisions. All of its history is bounded.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossiper.core.application_states import GONE_STATUSES
from gossiper.core.effects import (
    Effect,
    EngineEvent,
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
from gossiper.core.table import NO_PEER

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


class Recorder:
    """Records the recent liveness history that one node has observed."""

    def __init__(self, engine: GossipEngine) -> None:
        self.changes = History()
        self.probe_history = History()
        self.conviction_curves: OrderedDict[str, NDArray[np.float32]] = OrderedDict()
        """The silence curve of each endpoint at its last conviction. The final value is the silence that caused it."""
        self.last_round_at = engine.state.now.monotonic
        """The monotonic time of the last round. It stops advancing while gossip is disabled."""
        self._engine = engine
        self._silences = np.full((HISTORY_ROUNDS_MAX, 0), np.inf, dtype=np.float32)
        """A ring buffer with one row per round and one column per slot of the endpoint table."""
        self._round_times = np.full(HISTORY_ROUNDS_MAX, -np.inf)
        self._round_count = 0

    def observe(self, event: EngineEvent, effects: Sequence[Effect]) -> None:
        """Record an event that the engine has handled, together with the ``effects`` that it produced."""
        now = self._engine.state.now.monotonic
        match event:
            case RoundDue() if not self._engine.stopped:
                self._record_round(now)
            case ReplyReceived(peer, EchoRequest(), EchoReply(sender)) if sender.endpoint == peer:
                self.probe_history.add(peer, HistoryRecord(now, "answered"))
            case SendFailed(peer, EchoRequest(), reason):
                self.probe_history.add(peer, HistoryRecord(now, "unanswered", reason))
            case RequestReceived(IndirectEchoAck(sender, endpoint)) if endpoint in self._engine.state.table:
                self.probe_history.add(endpoint, HistoryRecord(now, "relayed", peers=(sender.endpoint,)))
        relays_by_target: dict[str, tuple[str, ...]] = {}
        for effect in effects:
            if isinstance(effect, Notify):
                self._record_change(effect.event, now)
            elif isinstance(effect, Send) and isinstance(effect.request, IndirectEchoRequest):
                for target in effect.request.targets:
                    relays_by_target[target.endpoint] = (*relays_by_target.get(target.endpoint, ()), effect.peer)
        for endpoint, peers in relays_by_target.items():
            self.probe_history.add(endpoint, HistoryRecord(now, "asked", peers=peers))

    def get_silence_curve(self, slot: int) -> NDArray[np.float32]:
        """Return the silence in seconds of the endpoint in ``slot`` after each recent round, oldest first.

        Rounds from before the endpoint's current generation are excluded.
        """
        if slot >= self._silences.shape[1]:
            return self._silences[:0, 0]
        order = np.arange(self._round_count, self._round_count + HISTORY_ROUNDS_MAX) % HISTORY_ROUNDS_MAX
        order = order[self._round_times[order] > self._engine.state.table.known_since[slot]]
        silences: NDArray[np.float32] = self._silences[order, slot]
        return silences

    def _record_round(self, now: float) -> None:
        self.last_round_at = now
        silent_since = self._engine.state.table.silent_since()
        missing_columns = len(silent_since) - self._silences.shape[1]
        if missing_columns > 0:
            self._silences = np.pad(self._silences, ((0, 0), (0, missing_columns)), constant_values=np.inf)
        self._silences[self._round_count % HISTORY_ROUNDS_MAX] = now - silent_since
        self._round_times[self._round_count % HISTORY_ROUNDS_MAX] = now
        self._round_count += 1

    def _record_change(self, event: Event, now: float) -> None:
        match event:
            case EndpointAlive(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "alive"))
            case EndpointSuspected(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "suspected"))
            case EndpointTrusted(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "trusted", peers=self._get_heartbeat_relay(endpoint)))
            case EndpointDead(endpoint, _, _, reason, observers):
                self.changes.add(endpoint, HistoryRecord(now, "dead", reason, observers))
                if reason == "convicted":
                    self._save_silence_curve(endpoint, now)
            case EndpointRestarted(endpoint, _, new) if new.status not in GONE_STATUSES:
                self.changes.add(endpoint, HistoryRecord(now, "restarted"))
            case EndpointLeft(endpoint):
                self.changes.add(endpoint, HistoryRecord(now, "left"))
            case EndpointRemoved(endpoint, _, _, removed_by):
                self.changes.add(endpoint, HistoryRecord(now, "removed", removed_by))
            case EndpointReplaced(endpoint, old):
                self.changes.add(old.endpoint, HistoryRecord(now, "replaced", peers=(endpoint,)))
            case EndpointForgotten(endpoint, _, reason):
                self.changes.add(endpoint, HistoryRecord(now, "forgotten", reason))

    def _get_heartbeat_relay(self, endpoint: str) -> tuple[str, ...]:
        """Return ``(peer,)`` if a peer relayed the latest heartbeat of ``endpoint``, or ``()`` otherwise."""
        table = self._engine.state.table
        slot = table.find_slot(endpoint)
        if slot is None or table.replied_at[slot] >= table.generated_at[slot] or table.received_from[slot] == NO_PEER:
            return ()
        return (table.get_endpoint(int(table.received_from[slot])),)

    def _save_silence_curve(self, endpoint: str, now: float) -> None:
        slot = self._engine.state.table.find_slot(endpoint)
        if slot is None:
            return
        self.conviction_curves.pop(endpoint, None)
        silence_seconds = np.float32(now - self._engine.state.table.silent_since()[slot])
        self.conviction_curves[endpoint] = np.append(self.get_silence_curve(slot), silence_seconds)[
            -HISTORY_ROUNDS_MAX:
        ]
        if len(self.conviction_curves) > CONVICTIONS_MAX:
            self.conviction_curves.popitem(last=False)
