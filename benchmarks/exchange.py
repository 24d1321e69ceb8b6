"""What does one whole digest exchange cost, in bytes and CPU, with 10, 100 and 1,000 endpoints?

``python -m benchmarks.exchange [--json]``. Two nodes of a steady cluster (``benchmarks/states.py``) gossip: SYN, ACK,
and ACK2 where something was asked for. ``bytes`` are those of all messages, as protobuf, before gRPC's framing. CPU is
that of both sides, for making, encoding, decoding and applying the messages. ``compact`` is what nodes of this library
speak with each other; any protobuf client can speak ``plain``.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from benchmarks import micro
from benchmarks.common import Json
from benchmarks.states import INTERVAL_MS, state
from gossiper.core.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.messages import (
    EndpointState,
    GossipDigestAck2,
    GossipDigestSyn,
    Reply,
    Request,
    Sender,
    VersionedValue,
)
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.wire import codec


class Pair:
    """Two engines that know what the nodes of a state know."""

    def __init__(self, known: Json) -> None:
        self._now = Now(1e6, known["as_of_ms"] / 1000)
        self._cluster_name = known["cluster_name"]
        self._a, self._b = (self._engine(known[side]) for side in "ab")
        self._heartbeats = [node.state.table.heartbeat.copy() for node in (self._a, self._b)]

    def _engine(self, side: Json) -> GossipEngine:
        entries = {entry["endpoint"]: entry for entry in side["view"]}
        own = entries.pop(side["endpoint"])
        engine = GossipEngine(
            EngineConfig(cluster_name=self._cluster_name, endpoint=own["endpoint"], interval_ms=INTERVAL_MS),
            generation=own["generation"],
            values={value["key"]: value["value"] for value in own["values"]},
            rng=Random(1),
            now=self._now,
        )
        others = tuple(_endpoint_state(entry) for entry in entries.values())
        told = GossipDigestAck2(Sender(self._cluster_name, 1, "192.0.2.1:7000", 1), others)
        engine.handle(RequestReceived(told), self._now)
        table, local = engine.state.table, engine.state.local_slot
        table.heartbeat[local], table.states_version[local] = own["heartbeat"], own["states_version"]
        table.states[local] = dict(_endpoint_state(own).values)
        for slot in table.used_slots().tolist():
            table.set_liveness(slot, LivenessCode.ALIVE)
        table.needs_probe[:] = False
        assert len(table) == len(side["view"]), "all states were taken"
        return engine

    def reset(self) -> None:
        """Forget the last exchange."""
        for node, heartbeats in zip((self._a, self._b), self._heartbeats, strict=True):
            node.state.table.heartbeat[:] = heartbeats

    def exchange(self, form: str) -> list[int]:
        """One exchange from the first node to the second: the bytes of each message."""
        syn = self.syn(form)
        messages = [codec.encode(syn)]
        messages.append(codec.encode(self.answer(codec.decode_syn(messages[0]))))
        for more in self.take(syn, codec.decode_reply_to(syn, messages[1])):
            messages.append(codec.encode(more))
            self.answer(codec.decode_ack2(messages[-1]))
        return [len(message) for message in messages]

    def syn(self, form: str = "compact") -> GossipDigestSyn:
        """What the first node sends."""
        self._a.state.now = self._now
        return DigestExchange(self._a.state, compact=form == "compact").build_syn(self._b.config.endpoint)

    def answer(self, request: Request) -> Reply:
        """What the second node answers."""
        effects = self._b.handle(RequestReceived(request), self._now)
        return next(effect.reply for effect in effects if isinstance(effect, SendReply))

    def take(self, syn: GossipDigestSyn, reply: Reply) -> list[GossipDigestAck2]:
        """What the first node sends then."""
        effects = self._a.handle(ReplyReceived(self._b.config.endpoint, syn, reply), self._now)
        sent = [effect.request for effect in effects if isinstance(effect, Send)]
        assert not any(isinstance(request, GossipDigestSyn) for request in sent), "a steady exchange needs one SYN"
        return [request for request in sent if isinstance(request, GossipDigestAck2)]

    def agree(self) -> bool:
        """Whether both know the same heartbeats."""
        known = [node.state.table.build_digests() for node in (self._a, self._b)]
        a, b = (dict(zip(digests.endpoints, digests.heartbeats.tolist(), strict=True)) for digests in known)
        return a == b


def _endpoint_state(entry: Json) -> EndpointState:
    values = tuple((value["key"], VersionedValue(value["version"], value["value"])) for value in entry["values"])
    return EndpointState(
        entry["endpoint"], entry["generation"], INTERVAL_MS, entry["heartbeat"], 0, entry["states_version"], values
    )


@pytest.mark.parametrize("form", ["compact", "plain"])
@pytest.mark.parametrize("endpoints", [10, 100, 1000])
def test_exchange(benchmark: Any, endpoints: int, form: str) -> None:
    pair = Pair(state(endpoints))
    assert not pair.agree()
    messages = benchmark.pedantic(pair.exchange, (form,), setup=pair.reset, rounds=300, warmup_rounds=30)
    assert pair.agree()
    benchmark.extra_info.update(endpoints=endpoints, form=form, bytes=sum(messages))


if __name__ == "__main__":
    micro.main(__file__, __doc__)
