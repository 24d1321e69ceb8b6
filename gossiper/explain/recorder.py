"""Remembers how verdicts changed, which ECHOs were answered, and how long endpoints were silent.

It watches the engine from outside, to explain a verdict later. Nothing is decided by it. Everything it keeps is
bounded.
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
from gossiper.core.messages import EchoReply, EchoRequest, GossipDigestAck2, IndirectEchoRequest
from gossiper.core.table import NO_PEER

#: Endpoints with a history; most have one or two moments of 150 bytes: 3 MB.
ENDPOINTS_MAX: Final = 10_000
#: Moments of an endpoint; more than there are kinds.
MOMENTS_MAX: Final = 32
#: Rounds for which the silence of each endpoint is kept: a minute at the usual interval.
ROUNDS: Final = 60
#: Convictions for which the silence before is kept, at 400 bytes each.
CONVICTIONS_MAX: Final = 1_000


class Moment(NamedTuple):
    """Something that happened to an endpoint."""

    monotonic: float
    what: str
    """See ``explanation.Past``."""
    reason: str = ""
    peers: tuple[str, ...] = ()


class History:
    """The last moments of each endpoint; the last one of each kind is kept longest."""

    def __init__(self) -> None:
        self._moments: OrderedDict[str, tuple[Moment, ...]] = OrderedDict()

    def add(self, endpoint: str, moment: Moment) -> None:
        """Add the newest moment of an endpoint."""
        moments = self._moments.pop(endpoint, ())
        if len(moments) >= MOMENTS_MAX:
            last = {kept.what: kept for kept in moments}
            drop = next(i for i, kept in enumerate(moments) if last[kept.what] is not kept)
            moments = moments[:drop] + moments[drop + 1 :]
        self._moments[endpoint] = (*moments, moment)
        if len(self._moments) > ENDPOINTS_MAX:
            self._moments.popitem(last=False)

    def of(self, endpoint: str) -> tuple[Moment, ...]:
        """The moments of an endpoint, oldest first."""
        return self._moments.get(endpoint, ())


class Recorder:
    """What happened lately at one node."""

    def __init__(self, engine: GossipEngine) -> None:
        self.changes = History()
        self.echos = History()
        self.convictions: OrderedDict[str, NDArray[np.float32]] = OrderedDict()
        """By endpoint: ``silences`` when it was convicted last; at the end the silence that convicted it."""
        self.round_at = engine.state.now.monotonic
        """When the last round was; longer ago than an interval when gossip is off."""
        self._engine = engine
        self._silences = np.full((ROUNDS, 0), np.inf, dtype=np.float32)
        """A ring of rounds, with a column per row of the table."""
        self._round_times = np.full(ROUNDS, -np.inf)
        self._rounds = 0

    def observe(self, event: EngineEvent, effects: Sequence[Effect]) -> None:
        """Take note of an event that the engine has handled, and of its ``effects``."""
        now = self._engine.state.now.monotonic
        match event:
            case RoundDue() if not self._engine.stopped:
                self._end_round(now)
            case ReplyReceived(peer, EchoRequest(), EchoReply(sender)) if sender.endpoint == peer:
                self.echos.add(peer, Moment(now, "answered"))
            case SendFailed(peer, EchoRequest(), reason) if reason != "busy":  # else none was sent
                self.echos.add(peer, Moment(now, "unanswered", reason))
            case RequestReceived(GossipDigestAck2() as message) if not message.hops:
                self._note_relayed(message, now)
        asked: dict[str, tuple[str, ...]] = {}
        for effect in effects:
            if isinstance(effect, Notify):
                self._note_change(effect.event, now)
            elif isinstance(effect, Send) and isinstance(effect.request, IndirectEchoRequest):
                asked[effect.request.endpoint] = (*asked.get(effect.request.endpoint, ()), effect.peer)
        for endpoint, peers in asked.items():
            self.echos.add(endpoint, Moment(now, "asked", peers=peers))

    def silences(self, row: int) -> NDArray[np.float32]:
        """Seconds of silence at the end of each of the last rounds in which this generation was known, oldest first."""
        if row >= self._silences.shape[1]:
            return self._silences[:0, 0]
        order = np.arange(self._rounds, self._rounds + ROUNDS) % ROUNDS
        order = order[self._round_times[order] > self._engine.state.table.known_since[row]]
        silences: NDArray[np.float32] = self._silences[order, row]
        return silences

    def _end_round(self, now: float) -> None:
        self.round_at = now
        silent_since = self._engine.monitors.silent_since()
        missing = len(silent_since) - self._silences.shape[1]
        if missing > 0:
            self._silences = np.pad(self._silences, ((0, 0), (0, missing)), constant_values=np.inf)
        self._silences[self._rounds % ROUNDS] = now - silent_since
        self._round_times[self._rounds % ROUNDS] = now
        self._rounds += 1

    def _note_relayed(self, message: GossipDigestAck2, now: float) -> None:
        """A peer that was asked for help may have got an answer from an endpoint that does not answer this node."""
        for state in message.states:
            row = self._engine.state.table.row(state.endpoint)
            watched = None if row is None else self._engine.monitors.watched.get(row)
            if watched is not None and not watched.answered and message.sender.endpoint in watched.relays:
                self.echos.add(state.endpoint, Moment(now, "relayed", peers=(message.sender.endpoint,)))

    def _note_change(self, event: Event, now: float) -> None:
        match event:
            case EndpointAlive(endpoint):
                self.changes.add(endpoint, Moment(now, "alive"))
            case EndpointSuspected(endpoint):
                self.changes.add(endpoint, Moment(now, "suspected"))
            case EndpointTrusted(endpoint):
                self.changes.add(endpoint, Moment(now, "trusted", peers=self._heard_from(endpoint)))
            case EndpointDead(endpoint, _, _, reason, observers):
                self.changes.add(endpoint, Moment(now, "dead", reason, observers))
                if reason == "convicted":
                    self._keep_silences(endpoint, now)
            case EndpointRestarted(endpoint, _, new) if new.status not in GONE_STATUSES:
                self.changes.add(endpoint, Moment(now, "restarted"))
            case EndpointLeft(endpoint):
                self.changes.add(endpoint, Moment(now, "left"))
            case EndpointRemoved(endpoint, _, _, removed_by):
                self.changes.add(endpoint, Moment(now, "removed", removed_by))
            case EndpointReplaced(endpoint, old):
                self.changes.add(old.endpoint, Moment(now, "replaced", peers=(endpoint,)))
            case EndpointForgotten(endpoint, _, reason):
                self.changes.add(endpoint, Moment(now, "forgotten", reason))

    def _heard_from(self, endpoint: str) -> tuple[str, ...]:
        """The peer that reported the last sign of life; empty when it was the endpoint itself."""
        table = self._engine.state.table
        row = table.row(endpoint)
        if row is None or table.answered_at[row] >= table.made_at[row] or table.heard_from[row] == NO_PEER:
            return ()
        return (table.endpoint(int(table.heard_from[row])),)

    def _keep_silences(self, endpoint: str, now: float) -> None:
        row = self._engine.state.table.row(endpoint)
        if row is None:
            return
        self.convictions.pop(endpoint, None)
        silence = np.float32(now - self._engine.monitors.silent_since()[row])
        self.convictions[endpoint] = np.append(self.silences(row), silence)[-ROUNDS:]
        if len(self.convictions) > CONVICTIONS_MAX:
            self.convictions.popitem(last=False)
