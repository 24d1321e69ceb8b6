"""Random messages of every method to the listeners for clients, administration and peers of a running node, over the
wire, and for clients and administration also without it, which is faster.

They follow the schema, with values that matter: limits and their neighbours, names that exist, control characters. Some
are damaged afterwards. Whatever comes, the node answers with a status that says why, and goes on. ``make soak`` sends a
million of them.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Iterable
from contextlib import aclosing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor, MethodDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from kv_nodes import InProcessNodes, create_client

from antientropy.v1 import admin_pb2 as repair_admin
from antientropy.v1 import repair_pb2
from gossiper.v1 import admin_pb2, gossip_pb2
from gossiper_tools.kvstore import KvStoreNode
from gossiper_tools.kvstore.membership import SCHEMA_VERSION
from gossiper_tools.kvstore.v1 import kvstore_pb2
from peerkit.rpc.channels import new_server, open_channel
from peerkit.rpc.safe_parse import get_request_parser

INPUTS: Final = int(os.environ.get("FUZZ_INPUTS", "3000"))
#: Calls at once.
WIDTH: Final = 50
SERVICES: Final = {
    "clients": (kvstore_pb2.DESCRIPTOR.services_by_name["KeyValueService"],),
    "admin": (
        admin_pb2.DESCRIPTOR.services_by_name["GossipAdminService"],
        repair_admin.DESCRIPTOR.services_by_name["RepairAdminService"],
    ),
    "peers": (
        gossip_pb2.DESCRIPTOR.services_by_name["GossipService"],
        repair_pb2.DESCRIPTOR.services_by_name["RepairPeerService"],
        kvstore_pb2.DESCRIPTOR.services_by_name["ReplicaService"],
    ),
}
#: They do what they say.
ENDING: Final = {"Leave", "Drain", "DisableGossip"}
NUMBERS: Final = (
    0,
    1,
    2,
    15,
    16,
    255,
    256,
    257,
    1000,
    65_536,
    2**31 - 1,
    2**32 - 1,
    2**53,
    2**61,
    2**62,
    2**63,
    2**64 - 1,
)
TEXTS: Final = (
    *("", "a", "kv", "STATUS", "HOST_ID", "SCHEMA", "NORMAL", "shutdown,true", "LEFT,1", "removed,x,9", "test"),
    *("\x1b[2J\x07", "a\nb", "\u202eevil", "\0", "ü" * 64, "x" * 300, "%s%n", "{}", "127.0.0.1:9", "[::1]:9", "-:1"),
)
FLOATS: Final = (0.0, 0.01, 0.5, -1.0, 1e308, float("inf"), float("-inf"), float("nan"))
BITS_32: Final = {FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_UINT32}
SIGNED: Final = {FieldDescriptor.CPPTYPE_INT32, FieldDescriptor.CPPTYPE_INT64}


def fill(message: Message, rng: Random, known: dict[str, list[Any]]) -> Message:
    """Give values to most fields; ``known`` has values that fit for some names."""
    for field in message.DESCRIPTOR.fields:
        if rng.random() < 0.15:
            continue
        if field.message_type is None:
            values = [value_of(field, rng, known) for _ in range(rng.choice((1, 1, 2, 20)) if field.is_repeated else 1)]
            if field.is_repeated:
                getattr(message, field.name).extend(values)
            else:
                setattr(message, field.name, values[0])
        elif field.is_repeated:
            for _ in range(rng.choice((0, 1, 1, 3))):
                fill(getattr(message, field.name).add(), rng, known)
        else:
            fill(getattr(message, field.name), rng, known).SetInParent()
    return message


def value_of(field: Any, rng: Random, known: dict[str, list[Any]]) -> Any:
    is_bytes = field.type == FieldDescriptor.TYPE_BYTES
    fitting = [value for value in known.get(field.name, ()) if isinstance(value, bytes) == is_bytes]
    if fitting and rng.random() < 0.8:
        return rng.choice(fitting)
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING if is_bytes:
            return rng.randbytes(rng.choice((0, 1, 8, 16, 64, 503, 5000)))
        case FieldDescriptor.CPPTYPE_STRING:
            return rng.choice(TEXTS)
        case FieldDescriptor.CPPTYPE_BOOL:
            return rng.random() < 0.5
        case FieldDescriptor.CPPTYPE_ENUM:
            return rng.choice((0, 1, 2, 3, 99))
        case FieldDescriptor.CPPTYPE_DOUBLE | FieldDescriptor.CPPTYPE_FLOAT:
            return rng.choice(FLOATS)
    bits = 32 if field.cpp_type in BITS_32 else 64
    number = rng.choice(NUMBERS) % 2**bits
    return number - 2**bits if field.cpp_type in SIGNED and number >= 2 ** (bits - 1) else number


def damaged(data: bytes, rng: Random) -> bytes:
    at, more = rng.randrange(len(data) + 1), rng.randbytes(rng.randrange(4))
    return data[:at] + more + data[at + rng.randrange(4) :]


async def answer(channel: Any, method: MethodDescriptor, data: bytes) -> grpc.StatusCode:
    """The status with which a call ends; of a long answer the beginning is read."""
    path = f"/{method.containing_service.full_name}/{method.name}"
    call: Any
    try:
        if method.server_streaming:
            call = channel.unary_stream(path)(data, timeout=2)
            async for _ in call:
                break
            call.cancel()
        elif method.client_streaming:
            await channel.stream_unary(path)(iter([data]), timeout=2)
        else:
            await channel.unary_unary(path)(data, timeout=2)
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


class Inside:
    """The services of listeners, called without the network."""

    def __init__(self) -> None:
        self.handlers: list[grpc.GenericRpcHandler] = []

    def new_server(self, **options: Any) -> grpc.aio.Server:
        server = new_server(**options)
        add = server.add_generic_rpc_handlers

        def note(generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]) -> None:
            self.handlers += generic_rpc_handlers
            add(generic_rpc_handlers)

        server.add_generic_rpc_handlers = note  # type: ignore[method-assign] # a spy
        return server

    async def answer(self, method: MethodDescriptor, data: bytes) -> grpc.StatusCode:
        """As :func:`answer`; an error that a caller would be told as UNKNOWN is raised."""
        details: Any = SimpleNamespace(method=f"/{method.containing_service.full_name}/{method.name}")
        called: Any = next(filter(None, (handler.service(details) for handler in self.handlers)))
        caller = Caller()
        try:
            async with asyncio.timeout(2):
                request = get_request_parser(called)(data)
                if method.server_streaming:
                    async with aclosing(called.unary_stream(request, caller)) as responses:
                        async for response in responses:
                            called.response_serializer(response)
                            break
                else:
                    called.response_serializer(await called.unary_unary(request, caller))
        except DecodeError:
            return grpc.StatusCode.INVALID_ARGUMENT
        except TimeoutError:
            return grpc.StatusCode.DEADLINE_EXCEEDED
        except grpc.aio.AbortError:
            return caller.code
        return grpc.StatusCode.OK


class Caller:
    """The context of a call."""

    code = grpc.StatusCode.OK

    def peer(self) -> str:
        return "ipv4:127.0.0.1:9"

    def peer_identities(self) -> None:
        return None

    def invocation_metadata(self) -> tuple[()]:
        return ()

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: object = ()) -> None:
        self.code = code
        raise grpc.aio.AbortError


def things_known(node: KvStoreNode) -> dict[str, list[Any]]:
    """Values that get a message past the first checks."""
    gossiper = node.gossiper
    endpoints = [gossiper.endpoint, "127.0.0.1:9"]
    generations = [gossiper.generation, gossiper.generation + 1, gossiper.generation + 86_000]
    return {
        **dict.fromkeys(("endpoint", "observer", "owner", "target", "opinion_of", "endpoints"), endpoints),
        "cluster_name": ["test"],
        "protocol_version": [1],
        "keyspace": ["kv"],
        "interval_ms": [100, 1000],
        "generation": generations,
        "heartbeat": [1, 5, 100],
        "session": [5, 6],
        "timeout_ms": [1, 50],
        "timeout_seconds": [0.01],
        "wait_seconds": [0.01],
        "host_id": [gossiper.host_id, "x"],
        "as_of_ms": [gossiper.generation * 1000],
        "hops": [0, 1],
        "receiver": [""],
        "key": ["STATUS", b"key"],
    }


@pytest.mark.parametrize(("listener", "way"), [*((name, "wire") for name in SERVICES), ("clients", ""), ("admin", "")])
async def test_whatever_is_sent_the_node_says_why_and_goes_on(
    listener: str, way: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    inside = Inside()
    monkeypatch.setattr("gossiper_tools.kvstore.environment.new_server", inside.new_server)
    rng, tally, wrong = Random(os.environ.get("FUZZ_SEED", "1")), Counter[str](), []
    methods = [method for service in SERVICES[listener] for method in service.methods if method.name not in ENDING]
    async with InProcessNodes(tmp_path) as nodes:
        node = await nodes.start("1")
        known = things_known(node)
        async with open_channel(getattr(node.addresses, listener)) as channel:

            async def send() -> None:
                method = rng.choice(methods)
                data = fill(GetMessageClass(method.input_type)(), rng, known).SerializeToString()
                data = damaged(data, rng) if rng.random() < 0.15 else data
                code = await (answer(channel, method, data) if way else inside.answer(method, data))
                tally[f"{method.name} {code.name}"] += 1
                if code in {grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL}:
                    wrong.append((method.name, code.name, data.hex()))

            for _ in range(INPUTS // 5 // WIDTH):
                await asyncio.gather(*(send() for _ in range(WIDTH)))
        # Three replicas that nobody has ever seen must not be needed for a majority.
        invented = gossip_pb2.GossipDigestAck2(sender=gossip_pb2.Sender(cluster_name="test", protocol_version=1))
        invented.sender.endpoint = "127.0.0.1:9"
        for port in (10, 11, 12):
            told = invented.states.add(endpoint=f"127.0.0.1:{port}", interval_ms=1000, heartbeat=1, states_version=16)
            told.generation = node.gossiper.generation
            told.values.add(key="SCHEMA", version=16, value=SCHEMA_VERSION)
            told.values.add(key="STATUS", version=16, value="NORMAL")
        async with open_channel(node.addresses.peers) as channel:
            deliver = gossip_pb2.DESCRIPTOR.services_by_name["GossipService"].methods_by_name["Deliver"]
            assert await answer(channel, deliver, invented.SerializeToString()) is grpc.StatusCode.OK
        assert {member.endpoint for member in node.gossiper.members()} >= {"127.0.0.1:10", "127.0.0.1:12"}
        async with create_client(node) as client:
            assert await client.put(b"city", b"Paris") > 0
    tracebacks = [record.getMessage() + str(record.exc_info[1]) for record in caplog.records if record.exc_info]
    assert not wrong, (wrong[:3], tracebacks[:3])
    assert not tracebacks
    assert sum(count for name, count in tally.items() if name.endswith(" OK")) > INPUTS / 200, tally
