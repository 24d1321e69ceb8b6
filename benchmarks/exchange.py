"""Measure the bytes and CPU time of one complete digest exchange with 10, 100 and 1,000 endpoints.

Usage: ``python -m benchmarks.exchange [--json]``

Two nodes of a steady-state cluster (see ``benchmarks/states.py``) exchange SYN, ACK and, if any state was requested,
ACK2. ``bytes`` is the protobuf size of all messages, without gRPC framing. CPU time covers building, encoding, decoding
and applying the messages on both nodes. Nodes of this library use the ``compact`` encoding with each other. Any
protobuf client can use the ``plain`` encoding.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from benchmarks import micro
from benchmarks.common import Json
from benchmarks.states import INTERVAL_MS, admit_all, build_snapshot
from gossiper.core.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.engine import EngineConfig, GossipEngine
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.messages import (
    EndpointState,
    GossipDigestAck2,
    GossipDigestSyn,
    Reply,
    Request,
    VersionedValue,
)
from gossiper.core.versions import Now
from gossiper.wire import codec


class EnginePair:
    """An initiator and a responder engine, initialized from a snapshot made by ``benchmarks.states``."""

    def __init__(self, snapshot: Json) -> None:
        self._now = Now(1e6, snapshot["as_of_ms"] / 1000)
        self._cluster_name = snapshot["cluster_name"]
        self._initiator, self._responder = (self._create_engine(snapshot[side]) for side in "ab")
        self._heartbeats = [node.state.table.heartbeat.copy() for node in (self._initiator, self._responder)]

    def _create_engine(self, side: Json) -> GossipEngine:
        entries = {entry["endpoint"]: entry for entry in side["view"]}
        local_entry = entries.pop(side["endpoint"])
        engine = GossipEngine(
            EngineConfig(cluster_name=self._cluster_name, endpoint=local_entry["endpoint"], interval_ms=INTERVAL_MS),
            generation=local_entry["generation"],
            values={value["key"]: value["value"] for value in local_entry["values"]},
            rng=Random(1),
            now=self._now,
        )
        others = tuple(_parse_endpoint_state(entry) for entry in entries.values())
        engine.state.apply(others, others[0].endpoint)
        table, local = engine.state.table, engine.state.local_slot
        table.heartbeat[local], table.states_version[local] = local_entry["heartbeat"], local_entry["states_version"]
        table.states[local] = dict(_parse_endpoint_state(local_entry).values)
        admit_all(table)
        engine.state.drain_events()
        assert len(table) == len(side["view"]), f"the engine accepted {len(table)} of {len(side['view'])} endpoints"
        return engine

    def reset(self) -> None:
        """Restore the initial heartbeats, undoing the last exchange."""
        for node, heartbeats in zip((self._initiator, self._responder), self._heartbeats, strict=True):
            node.state.table.heartbeat[:] = heartbeats

    def exchange(self, encoding: str) -> list[int]:
        """Run one exchange and return the size of each message in bytes."""
        syn = self.build_syn(encoding)
        messages = [codec.encode(syn)]
        messages.append(codec.encode(self.handle_request(codec.decode_syn(messages[0]))))
        for ack2 in self.handle_reply(syn, codec.decode_reply_to(syn, messages[1])):
            messages.append(codec.encode(ack2))
            self.handle_request(codec.decode_ack2(messages[-1]))
        return [len(message) for message in messages]

    def build_syn(self, encoding: str = "compact") -> GossipDigestSyn:
        """Return the SYN that the initiator sends."""
        self._initiator.state.now = self._now
        return DigestExchange(self._initiator.state, Random(0), compact=encoding == "compact").build_syn(
            self._responder.config.endpoint
        )

    def handle_request(self, request: Request) -> Reply:
        """Deliver ``request`` to the responder and return its reply."""
        effects = self._responder.handle(RequestReceived(request), self._now)
        return next(effect.reply for effect in effects if isinstance(effect, SendReply))

    def handle_reply(self, syn: GossipDigestSyn, reply: Reply) -> list[GossipDigestAck2]:
        """Deliver ``reply`` to the initiator and return the ACK2 messages that it sends."""
        effects = self._initiator.handle(ReplyReceived(self._responder.config.endpoint, syn, reply), self._now)
        requests = [effect.request for effect in effects if isinstance(effect, Send)]
        assert not any(isinstance(request, GossipDigestSyn) for request in requests), (
            "the initiator sent a second SYN in one exchange"
        )
        return [request for request in requests if isinstance(request, GossipDigestAck2)]

    def is_converged(self) -> bool:
        """Return True if both nodes have the same heartbeat for every endpoint."""
        node_digests = [node.state.table.build_digests() for node in (self._initiator, self._responder)]
        a, b = (dict(zip(digests.endpoints, digests.heartbeats.tolist(), strict=True)) for digests in node_digests)
        return a == b


def _parse_endpoint_state(entry: Json) -> EndpointState:
    values = tuple((value["key"], VersionedValue(value["version"], value["value"])) for value in entry["values"])
    return EndpointState(
        entry["endpoint"], entry["generation"], INTERVAL_MS, entry["heartbeat"], 0, entry["states_version"], values
    )


@pytest.mark.parametrize("form", ["compact", "plain"])
@pytest.mark.parametrize("endpoints", [10, 100, 1000])
def test_exchange(benchmark: Any, endpoints: int, form: str) -> None:
    pair = EnginePair(build_snapshot(endpoints))
    assert not pair.is_converged()
    messages = benchmark.pedantic(pair.exchange, (form,), setup=pair.reset, rounds=300, warmup_rounds=30)
    assert pair.is_converged()
    benchmark.extra_info.update(endpoints=endpoints, form=form, bytes=sum(messages))


if __name__ == "__main__":
    micro.main(__file__, __doc__)
