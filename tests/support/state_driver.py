"""Drivers with a manual clock for one `ClusterState` or one engine, for testing individual rules."""

from __future__ import annotations

import heapq
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

from engine_cluster import create_engine

from gossiper.core.effects import (
    CloseWatch,
    Effect,
    EngineEvent,
    HeartbeatReceived,
    OpenWatch,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    Send,
    SendFailed,
    TimerDue,
    WakeAt,
)
from gossiper.core.engine import EngineConfig
from gossiper.core.events import EndpointView
from gossiper.core.liveness.peers import Trigger
from gossiper.core.member import Member
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestSyn,
    Heartbeat,
    Receipt,
    Reply,
    Request,
    Sender,
    VersionedValue,
)
from gossiper.core.quarantine import SavedPeer
from gossiper.core.state import ClusterState
from gossiper.core.versions import Now
from gossiper.errors import CONNECTION_REFUSED

START = Now(monotonic=1000.0, wall=1_800_000_000.0)
#: A node of this generation with an interval of 1 s reaches `HEARTBEAT` at `START`.
HEARTBEAT = 100
GENERATION = int(START.wall) - HEARTBEAT
LOCAL, A, B, C, D = (f"127.0.0.{host}:7000" for host in range(1, 6))
#: The seconds after which a scripted peer replies, and after which a request to a silent one fails.
LATENCY_SECONDS, DEADLINE_SECONDS = 0.002, 2.0


def build_delta(
    endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
) -> EndpointState:
    """Return a state that is complete up to `version`. Plain strings in `values` are assigned that version."""
    pairs = tuple(
        (key, VersionedValue(version, value) if isinstance(value, str) else value)
        for key, value in (values or {}).items()
    )
    return replace(EndpointState(endpoint, GENERATION, 1000, HEARTBEAT, 0, version, pairs), **fields)


def build_tombstone(version: int) -> VersionedValue:
    return VersionedValue(version, "", deleted=True)


class StateDriver:
    """A wrapper around the cluster state of node `LOCAL`, running in generation `GENERATION`."""

    def __init__(self, *, failure_detection: str = "monitors", **options: Any) -> None:
        sender = Sender("shop", PROTOCOL_VERSION, LOCAL, 0, failure_detection=failure_detection)
        self.state = ClusterState(
            sender, 1000, START, neighbor_count=4, has_verdicts=failure_detection == "monitors", **options
        )
        self.table = self.state.table
        self.state.start_generation(GENERATION)

    def advance(self, seconds: float) -> None:
        self.table.now = Now(self.state.now.monotonic + seconds, self.state.now.wall + seconds)

    def apply(
        self, endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
    ) -> int:
        """Apply a delta as if it came directly from the endpoint that it describes."""
        return self.state.apply([build_delta(endpoint, values, version, **fields)], endpoint)

    def add_member(self, endpoint: str = A, *, generation: int = GENERATION, **values: str) -> Member:
        """Add and return a NORMAL member that has replied to a probe, and discard the events."""
        self.apply(endpoint, {"STATUS": "NORMAL", **values}, generation=generation)
        self.reply(endpoint)
        self.table.drain_events()
        return self.member(endpoint)

    def restore_address(self, endpoint: str = A, host_id: str = "") -> None:
        """Add an endpoint of an earlier run whose generation was not saved."""
        self.state.restore_peers([SavedPeer(endpoint, host_id, "", "", 0)], "local")

    def reply(self, endpoint: str = A) -> None:
        """Record a probe reply from the current generation of `endpoint`."""
        self.state.peers.record_probe_reply(self.member(endpoint), 0)

    def mark_down(self, endpoint: str = A) -> None:
        """Mark `endpoint` down, as the failure detection in use would."""
        self.state.peers.apply(
            self.member(endpoint), Trigger.CONVICTION if self.table.has_verdicts else Trigger.TIMEOUT
        )

    def member(self, endpoint: str = A) -> Member:
        member = self.table.get(endpoint)
        assert member is not None, endpoint
        return member

    def view(self, endpoint: str = A) -> EndpointView:
        return self.table.get_view(self.member(endpoint))

    def export(self, endpoint: str = A) -> EndpointState:
        """Return the full state that this node would send to a peer, including tombstones."""
        return self.member(endpoint).build_state()

    def drain_event_types(self) -> list[type]:
        return [type(event) for event in self.table.drain_events()]


def list_peers(size: int) -> list[str]:
    return [f"127.1.{number // 250}.{number % 250 + 1}:7000" for number in range(size)]


def build_sender(endpoint: str) -> Sender:
    return Sender("shop", PROTOCOL_VERSION, endpoint, GENERATION)


class EngineDriver(StateDriver):
    """The engine of node `LOCAL` among `size` admitted, scripted peers.

    The peers reply to requests and push heartbeats on a stream that never ends. They send nothing else.
    """

    def __init__(self, size: int = 12, **settings: Any) -> None:
        config = EngineConfig(cluster_name="shop", endpoint=LOCAL, interval_ms=1000, **settings)
        self.engine = create_engine(config, GENERATION, {"STATUS": "NORMAL"}, Random(1), START)
        self.state, self.table = self.engine.state, self.engine.state.table
        self.peers = list_peers(size)
        self.silent: set[str] = set()
        self.refusing: set[str] = set()
        self.watched: set[str] = set()
        self.health_scores: dict[str, int] = {}
        self.effects: list[tuple[float, Effect]] = []
        """All effects, each with the seconds since `START`."""
        self.timer_count = 0
        self._agenda: list[tuple[float, int, EngineEvent]] = []
        self._order = count()
        self.state.apply([build_delta(peer, {"STATUS": "NORMAL"}, verdict=1) for peer in self.peers], A)
        self.table.drain_events()
        self.table.drain_verdicts()
        self.schedule(0.0, RoundDue())
        self.run(0.0)

    @property
    def seconds(self) -> float:
        return self.state.now.monotonic - START.monotonic

    def schedule(self, seconds: float, event: EngineEvent) -> None:
        heapq.heappush(self._agenda, (self.state.now.monotonic + seconds, next(self._order), event))

    def run(self, seconds: float) -> None:
        """Handle the events of the next `seconds`. After `advance`, which acts as a pause, they are late."""
        end = self.state.now.monotonic + seconds
        for _ in range(100_000):
            if self._agenda[0][0] > end:
                self.advance(end - self.state.now.monotonic)
                return
            due, _, event = heapq.heappop(self._agenda)
            self.advance(max(0.0, due - self.state.now.monotonic))
            self.handle(event)
        raise AssertionError("the engine handled 100,000 events without finishing the period")

    def receive(self, request: Request) -> list[Effect]:
        return self.handle(RequestReceived(request))

    def handle(self, event: EngineEvent) -> list[Effect]:
        effects = self.engine.handle(event, self.state.now)
        self.effects += [(self.seconds, effect) for effect in effects]
        self.timer_count += isinstance(event, TimerDue)
        for effect in effects:
            match effect:
                case Send(peer, request) if peer in self.refusing:
                    self.schedule(LATENCY_SECONDS, SendFailed(peer, request, CONNECTION_REFUSED))
                case Send(peer, request) if peer in self.silent:
                    self.schedule(DEADLINE_SECONDS, SendFailed(peer, request, "deadline"))
                case Send(peer, request):
                    self.schedule(LATENCY_SECONDS, ReplyReceived(peer, request, self.respond(peer, request)))
                case OpenWatch(peer):
                    self.watched.add(peer)
                case CloseWatch(peer):
                    self.watched.discard(peer)
                case WakeAt(monotonic):
                    self.schedule(monotonic - self.state.now.monotonic, TimerDue())
        if isinstance(event, RoundDue):
            self.schedule(1.0, event)
            for peer in sorted(self.watched - self.silent - self.refusing):
                heartbeat = Heartbeat(build_sender(peer), self.peer_heartbeat, self.health_scores.get(peer, 0))
                self.schedule(LATENCY_SECONDS, HeartbeatReceived(peer, heartbeat))
        return effects

    @property
    def peer_heartbeat(self) -> int:
        return HEARTBEAT + int(self.seconds)

    def respond(self, peer: str, request: Request) -> Reply:
        """Return the reply of a scripted peer."""
        if isinstance(request, EchoRequest):
            return EchoReply(build_sender(peer), self.peer_heartbeat, self.health_scores.get(peer, 0))
        if isinstance(request, GossipDigestSyn):
            return GossipDigestAck(build_sender(peer), self.state.now.wall_ms)
        return Receipt()

    def list_sends(self, kind: type[Request], since: float = 0.0) -> list[tuple[float, str, Any]]:
        """Return the time, receiver and content of each request of type `kind` from the time `since` on."""
        return [
            (time, effect.peer, effect.request)
            for time, effect in self.effects
            if isinstance(effect, Send) and isinstance(effect.request, kind) and time >= since
        ]
