"""Two engines that run single digest exchanges with each other. All messages pass through the codec."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from engine_cluster import create_engine
from state_driver import GENERATION, LOCAL, START, A, B

from gossiper.core.engine import EngineConfig
from gossiper.core.model.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.model.messages import EndpointState, GossipDigestAck, GossipDigestAck2, GossipDigestSyn, SynForm
from gossiper.core.state.quarantine import PLACEHOLDER_HEARTBEAT
from gossiper.engine import GossipEngine, NodeEffect
from gossiper.wire import codec

_CALLS_MAX: Final = 100


def create_pair(mode: str, states: Iterable[EndpointState] = ()) -> tuple[GossipEngine, GossipEngine]:
    """Return two engines that consider each other alive, and that both know ``states``."""
    first, second = (
        create_engine(
            EngineConfig(cluster_name="shop", endpoint=endpoint, interval_ms=1000, failure_detection=mode),
            GENERATION,
            {"STATUS": "NORMAL", "HOST_ID": f"6f9619ff-8b86-4d01-b42d-00000000000{number}"},
            Random(number),
            START,
        )
        for number, endpoint in enumerate((LOCAL, A))
    )
    shared = [*states, *(replace(engine.state.table.local.build_state(), verdict=1) for engine in (first, second))]
    for engine, other in (first, second), (second, first):
        engine.state.apply(shared, B)
        peer = engine.state.table.get(other.state.endpoint)
        assert peer is not None
        engine.state.peers.record_probe_reply(peer, 0)
    return first, second


def describe(engine: GossipEngine) -> dict[str, object]:
    """Return everything that must converge, which excludes the heartbeats of admitted members."""
    return {member.endpoint: (member.build_digest(), member.values) for member in engine.state.table}


@dataclass
class Transcript:
    """The record of one exchange."""

    syns: list[GossipDigestSyn] = field(default_factory=list)
    sizes: list[int] = field(default_factory=list)
    """The size of each request and reply in bytes."""
    conflicts: set[str] = field(default_factory=set)
    """The endpoints that the responder has asked to start a new generation."""

    @property
    def forms(self) -> list[SynForm]:
        return [syn.form for syn in self.syns]

    @property
    def listed(self) -> list[str]:
        """The endpoints of all digests, with repetitions."""
        return [digest.endpoint for syn in self.syns for digest in syn.digests or ()]


def run_exchange(
    initiator: GossipEngine,
    responder: GossipEngine,
    syn: GossipDigestSyn | None = None,
    *,
    intercept: Callable[[GossipDigestSyn, GossipDigestAck], GossipDigestAck] = lambda _syn, ack: ack,
) -> Transcript:
    """Run one exchange and no other call. ``intercept`` runs while an ACK is in flight, and may replace it."""
    requests: list[GossipDigestSyn | GossipDigestAck2] = [syn or initiator.digests.build_short_syn()]
    transcript, peer = Transcript(), responder.state.endpoint
    for request in requests:
        assert len(requests) <= _CALLS_MAX, "the exchange does not end"
        data = codec.encode(request)
        received = RequestReceived(codec.DECODERS[codec.KINDS[type(request)]](data))
        effects = responder.handle(received, responder.state.now)
        transcript.conflicts.update(_list_conflicts(effects))
        (reply,) = (effect.reply for effect in effects if isinstance(effect, SendReply))
        if isinstance(request, GossipDigestSyn):
            assert isinstance(reply, GossipDigestAck)
            transcript.syns.append(request)
            reply = intercept(request, reply)
        reply_data = codec.encode(reply)
        transcript.sizes += [len(data), len(reply_data)]
        replied = ReplyReceived(peer, request, codec.decode_reply_to(request, reply_data))
        effects = initiator.handle(replied, initiator.state.now)
        sent = [effect.request for effect in effects if isinstance(effect, Send) and effect.peer == peer]
        requests += [following for following in sent if isinstance(following, GossipDigestSyn | GossipDigestAck2)]
    return transcript


def _list_conflicts(effects: list[NodeEffect]) -> list[str]:
    requests = [effect.request for effect in effects if isinstance(effect, Send)]
    states = [state for request in requests if isinstance(request, GossipDigestAck2) for state in request.states]
    return [state.endpoint for state in states if state.heartbeat == PLACEHOLDER_HEARTBEAT]
