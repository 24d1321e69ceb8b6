"""Drivers with a manual clock for one `ClusterState` or one engine, for testing individual rules."""

from __future__ import annotations

import heapq
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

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
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.events import EndpointView
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    DigestColumns,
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


def build_reply(generation: int, heartbeat: int, age_ms: int = 0) -> EchoReply:
    """Return a probe reply. `ClusterState` identifies its sender by slot, so the endpoint is arbitrary."""
    return EchoReply(Sender("shop", PROTOCOL_VERSION, A, generation), heartbeat, age_ms)


class StateDriver:
    """A wrapper around the cluster state of node `LOCAL`, running in generation `GENERATION`."""

    def __init__(self, **options: Any) -> None:
        windows = ArrivalWindows(size=100, first_interval_seconds=1.0, interval_seconds_max=2.0)
        detector = PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)
        self.state = ClusterState(detector, endpoint=LOCAL, cluster_name="shop", now=START, **options)
        self.table = self.state.table
        self.state.start_generation(GENERATION, 1000)

    def advance(self, seconds: float) -> None:
        self.state.now = Now(self.state.now.monotonic + seconds, self.state.now.wall + seconds)

    def apply(
        self, endpoint: str = A, values: dict[str, str | VersionedValue] | None = None, version: int = 10, **fields: Any
    ) -> int:
        """Apply a delta as if it came directly from the endpoint that it describes."""
        return self.state.apply([build_delta(endpoint, values, version, **fields)], endpoint)

    def add_member(self, endpoint: str = A, *, generation: int = GENERATION, **values: str) -> int:
        """Add a NORMAL member that has replied to a probe, discard the events, and return its slot."""
        self.apply(endpoint, {"STATUS": "NORMAL", **values}, generation=generation)
        slot = self.slot(endpoint)
        self.reply(endpoint, generation=generation)
        self.state.drain_events()
        return slot

    def reply(self, endpoint: str = A, *, generation: int = GENERATION, heartbeat: int = HEARTBEAT) -> bool:
        """Apply a probe reply from `endpoint`, and return whether it was accepted."""
        return self.state.handle_probe_reply(self.slot(endpoint), build_reply(generation, heartbeat))

    def slot(self, endpoint: str = A) -> int:
        slot = self.table.find_slot(endpoint)
        assert slot is not None, endpoint
        return slot

    def view(self, endpoint: str = A) -> EndpointView:
        return self.state.get_view(self.slot(endpoint))

    def export(self, endpoint: str = A) -> EndpointState:
        """Return the full state that this node would send to a peer, including tombstones."""
        return self.table.build_state(self.slot(endpoint), 0)

    def drain_event_types(self) -> list[type]:
        return [type(event) for event in self.state.drain_events()]


def list_peers(size: int) -> list[str]:
    return [f"127.1.{number // 250}.{number % 250 + 1}:7000" for number in range(size)]


def build_sender(endpoint: str) -> Sender:
    return Sender("shop", PROTOCOL_VERSION, endpoint, GENERATION)


class EngineDriver(StateDriver):
    """The engine of node `LOCAL` among `size` admitted, scripted peers.

    The peers reply to requests and push heartbeats on a stream that never ends. They send nothing else.
    """

    def __init__(self, size: int = 12, *, uses_monitors: bool = True, **settings: Any) -> None:
        config = EngineConfig(
            cluster_name="shop", endpoint=LOCAL, interval_ms=1000, uses_monitors=uses_monitors, **settings
        )
        self.engine = GossipEngine(config, generation=GENERATION, values={"STATUS": "NORMAL"}, rng=Random(1), now=START)
        self.state, self.table, self.monitors = self.engine.state, self.engine.state.table, self.engine.monitors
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
        self.state.drain_events()
        self.state.changed_verdicts.clear()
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
                heartbeat = Heartbeat(build_sender(peer), self.peer_heartbeat, 0, self.health_scores.get(peer, 0))
                self.schedule(LATENCY_SECONDS, HeartbeatReceived(peer, heartbeat))
        return effects

    @property
    def peer_heartbeat(self) -> int:
        return HEARTBEAT + int(self.seconds)

    def respond(self, peer: str, request: Request) -> Reply:
        """Return the reply of a scripted peer."""
        if isinstance(request, EchoRequest):
            return EchoReply(build_sender(peer), self.peer_heartbeat, 0, self.health_scores.get(peer, 0))
        if isinstance(request, GossipDigestSyn):
            empty = DigestColumns.empty()
            return GossipDigestAck(build_sender(peer), self.state.now.wall_ms, empty, empty, ())
        return Receipt()

    def list_sends(self, kind: type[Request], since: float = 0.0) -> list[tuple[float, str, Any]]:
        """Return the time, receiver and content of each request of type `kind` from the time `since` on."""
        return [
            (time, effect.peer, effect.request)
            for time, effect in self.effects
            if isinstance(effect, Send) and isinstance(effect.request, kind) and time >= since
        ]
