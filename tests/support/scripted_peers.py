"""One engine among scripted peers, with a manual clock, for testing the individual rules of failure detection."""

import heapq
import math
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any

from engine_cluster import WALL, Cluster

from gossiper.core.model.effects import (
    CloseWatch,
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
from gossiper.core.model.member import Member
from gossiper.core.model.messages import (
    PROTOCOL_VERSION,
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestSyn,
    Heartbeat,
    Liveness,
    Receipt,
    Reply,
    Request,
    Sender,
    VersionedValue,
)
from gossiper.core.model.versions import Now
from gossiper.core.state.liveness import Trigger
from gossiper.engine import NodeEffect, NodeEvent
from gossiper.errors import CONNECTION_REFUSED

#: A node of ``GENERATION`` has this heartbeat when a test starts.
HEARTBEAT = 100
GENERATION = int(WALL) - HEARTBEAT
LOCAL, STRANGER = "127.0.0.1:7000", "127.0.9.9:7000"
#: The seconds after which a scripted peer replies, and after which a request to a silent one fails.
LATENCY_SECONDS, DEADLINE_SECONDS = 0.002, 2.0


def list_peers(size: int) -> list[str]:
    return [f"127.1.{number // 250}.{number % 250 + 1}:7000" for number in range(size)]


def build_sender(endpoint: str, failure_detection: str = "monitors") -> Sender:
    return Sender("test", PROTOCOL_VERSION, endpoint, GENERATION, failure_detection=failure_detection)


def build_state(endpoint: str, values: dict[str, str] | None = None, version: int = 10, **fields: Any) -> EndpointState:
    """Return a state that is complete up to ``version``. By default, it has only the status NORMAL."""
    pairs = tuple((key, VersionedValue(version, value)) for key, value in (values or {"STATUS": "NORMAL"}).items())
    return replace(EndpointState(endpoint, GENERATION, 1000, HEARTBEAT, 0, version, pairs), **fields)


class ScriptedNode:
    """The engine of node ``LOCAL`` among ``size`` live peers.

    The peers reply to requests and push heartbeats on a stream that never ends. They send nothing else.
    """

    def __init__(
        self, size: int = 12, *, failure_detection: str = "monitors", polled_peer: str | None = None, **settings: Any
    ) -> None:
        cluster = Cluster(0, failure_detection=failure_detection)
        self.engine = cluster.add(LOCAL, generation=GENERATION, **{"seeds": (), **settings})
        self.engine.catch_up.peer = polled_peer
        self.state, self.table = self.engine.state, self.engine.state.table
        self.peers = list_peers(size)
        self.seconds = 0.0
        self.silent: set[str] = set()
        self.refusing: set[str] = set()
        self.watched: set[str] = set()
        self.health_scores: dict[str, int] = {}
        self.get_checksum: Callable[[], int | None] = lambda: None
        """The function that returns the checksum in the heartbeats of the peers."""
        self.effects: list[tuple[float, NodeEffect]] = []
        """All effects, each with its time."""
        self.timer_count = 0
        self._agenda: list[tuple[float, int, NodeEvent]] = []
        self._order = count()
        verdict = int(failure_detection == "monitors")
        self.state.apply([build_state(peer, verdict=verdict) for peer in self.peers], STRANGER)
        self.table.drain_events()
        self.table.drain_verdicts()
        self.schedule(0.0, RoundDue())
        self.run(0.0)

    def get_member(self, endpoint: str) -> Member:
        member = self.table.get(endpoint)
        assert member is not None, endpoint
        return member

    def get_liveness(self, endpoint: str) -> Liveness:
        return self.get_member(endpoint).liveness

    def apply(self, endpoint: str, values: dict[str, str] | None = None, version: int = 10, **fields: Any) -> None:
        """Apply a state as if this node had requested it from the endpoint that it describes."""
        self.state.apply([build_state(endpoint, values, version, **fields)], endpoint)

    def convict(self, endpoint: str) -> None:
        self.state.peers.apply(self.get_member(endpoint), Trigger.CONVICTION)

    def advance(self, seconds: float) -> None:
        """Advance the clock without handling events, as in a pause of the process."""
        self.seconds += seconds
        self.table.now = Now(self.seconds, WALL + self.seconds)

    def schedule(self, seconds: float, event: NodeEvent) -> None:
        heapq.heappush(self._agenda, (self.seconds + seconds, next(self._order), event))

    def run(self, seconds: float) -> None:
        """Handle the events of the next ``seconds``."""
        end = self.seconds + seconds
        for _ in range(100_000):
            if self._agenda[0][0] > end:
                self.advance(max(0.0, end - self.seconds))
                return
            due, _, event = heapq.heappop(self._agenda)
            self.advance(max(0.0, due - self.seconds))
            self.handle(event)
        raise AssertionError("the engine handled 100,000 events without finishing the period")

    def run_until(self, condition: Callable[[], object], seconds_max: float = 30.0) -> float:
        """Return the seconds until ``condition`` holds, rounded to hide the latency, or infinity if it never does."""
        start = self.seconds
        while not condition():
            if self.seconds - start > seconds_max:
                return math.inf
            self.run(max(0.0, self._agenda[0][0] - self.seconds) + 1e-9)
        return round(self.seconds - start, 1)

    def receive(self, request: Request) -> list[NodeEffect]:
        return self.handle(RequestReceived(request))

    def handle(self, event: NodeEvent) -> list[NodeEffect]:
        effects = self.engine.handle(event, self.table.now)
        self.effects += [(self.seconds, effect) for effect in effects]
        self.timer_count += isinstance(event, TimerDue)
        for effect in effects:
            self.execute(effect)
        if isinstance(event, RoundDue):
            self.schedule(self.table.local.interval_seconds, event)
            for peer in sorted(self.watched - self.silent - self.refusing):
                score = self.health_scores.get(peer, 0)
                heartbeat = Heartbeat(build_sender(peer), self.peer_heartbeat, score, checksum=self.get_checksum())
                self.schedule(LATENCY_SECONDS, HeartbeatReceived(peer, heartbeat))
        return effects

    def execute(self, effect: NodeEffect) -> None:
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
                self.schedule(monotonic - self.seconds, TimerDue())

    @property
    def peer_heartbeat(self) -> int:
        return HEARTBEAT + int(self.seconds)

    def respond(self, peer: str, request: Request) -> Reply:
        """Return the reply of a scripted peer. Its table always equals that of this node."""
        sender, health_score = build_sender(peer, self.engine.config.failure_detection), self.health_scores.get(peer, 0)
        if isinstance(request, EchoRequest):
            return EchoReply(sender, self.peer_heartbeat, health_score)
        if isinstance(request, GossipDigestSyn):
            return GossipDigestAck(sender, self.table.now.wall_ms, health_score=health_score)
        return Receipt()

    def list_sends(self, kind: type[Request], since: float = 0.0) -> list[tuple[float, str, Any]]:
        """Return the time, receiver and content of each request of type ``kind`` from the time ``since`` on."""
        return [
            (time, effect.peer, effect.request)
            for time, effect in self.effects
            if isinstance(effect, Send) and isinstance(effect.request, kind) and time >= since
        ]
