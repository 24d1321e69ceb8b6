"""One contract for every transport, then what only gRPC and only the in-memory transport do."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Protocol

import grpc
import grpc.aio
import pytest

from gossiper import limits
from gossiper.core.messages import (
    DigestColumns,
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestAck2Reply,
    GossipDigestSyn,
    IndirectEchoReply,
    IndirectEchoRequest,
    Reply,
    Request,
    Sender,
    VersionedValue,
)
from gossiper.errors import CONNECTION_REFUSED, LocalStateError, NotRunningError, PeerProtocolError, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.base import Handler, Transport
from gossiper.transport.grpc import GrpcTransport
from gossiper.transport.memory import MemoryTransport
from gossiper.wire import codec
from peerkit.rpc.admission import READS_MAX
from peerkit.rpc.channels import new_server, open_channel
from peerkit.rpc.fake_network import MemoryNetwork

TIMEOUT_SECONDS = 5.0
EXCHANGE = "/gossiper.v1.GossipService/Exchange"


def sender(endpoint: str = "127.0.0.1:7001") -> Sender:
    return Sender("test", 1, endpoint, 100)


SYN = GossipDigestSyn(sender(), 1_000_000, DigestColumns.from_tuples([("127.0.0.1:7001", 100, 9, 130)]))
STATE = EndpointState(
    "127.0.0.1:7001", 100, 1000, 9, 0, 130, (("STATUS", VersionedValue(129, "NORMAL")), ("x", VersionedValue(130, "")))
)
ACK = GossipDigestAck(sender("127.0.0.1:7002"), 1_000_001, SYN.digests, DigestColumns.empty(), (STATE,))
ACK2 = GossipDigestAck2(sender(), (STATE,))
ECHO = EchoRequest(sender(), 100)
ECHO_REPLY = EchoReply(sender("127.0.0.1:7002"), 11)
INDIRECT_ECHO = IndirectEchoRequest(sender(), "127.0.0.1:7003", 100)
INDIRECT_ECHO_REPLY = IndirectEchoReply(sender("127.0.0.1:7002"))


def answer(request: Request) -> Reply:
    match request:
        case GossipDigestSyn():
            return ACK
        case GossipDigestAck2():
            return GossipDigestAck2Reply(len(request.states))
        case EchoRequest():
            return ECHO_REPLY
        case IndirectEchoRequest():
            return INDIRECT_ECHO_REPLY


async def until(condition: Callable[[], bool | Awaitable[bool]], seconds: float = 15.0) -> None:
    """Wait for a condition with a deadline, which is generous for a busy machine."""
    async with asyncio.timeout(seconds):
        while True:
            met = condition()
            if met if isinstance(met, bool) else await met:
                return
            await asyncio.sleep(0.01)


def other_tasks() -> set[asyncio.Task[Any]]:
    return asyncio.all_tasks() - {asyncio.current_task()}


async def is_unavailable(client: Transport, peer: str, timeout_seconds: float = TIMEOUT_SECONDS) -> bool:
    """Whether ``peer`` does not answer now; any other failure is raised."""
    try:
        assert await client.send(peer, ECHO, timeout_seconds) == ECHO_REPLY
    except TransportError as error:
        if error.reason not in {"unavailable", CONNECTION_REFUSED}:
            raise
        return True
    return False


async def is_back(client: Transport, peer: str) -> bool:
    return not await is_unavailable(client, peer)


class World(Protocol):
    """What the contract needs of a kind of transport."""

    async def start(self, handler: Handler = answer, listen: str = ...) -> tuple[Transport, str, GossipMetrics]: ...

    async def hanging_peer(self) -> str:
        """The endpoint of a peer that takes calls and never answers."""
        ...

    def hanging_calls(self) -> int:
        """How many calls have reached such a peer."""
        ...


class GrpcWorld:
    def __init__(self) -> None:
        self._ends: list[Callable[[], Awaitable[None]]] = []
        self._hanging_calls = 0

    def hanging_calls(self) -> int:
        return self._hanging_calls

    async def start(
        self, handler: Handler = answer, listen: str = "127.0.0.1:0", **options: Any
    ) -> tuple[GrpcTransport, str, GossipMetrics]:
        metrics = GossipMetrics()
        transport = GrpcTransport(listen, metrics=metrics, **options)
        self._ends.append(lambda: transport.stop(0))
        return transport, await transport.start(handler), metrics

    async def hanging_peer(self) -> str:
        async def hang(_: bytes, context: Any) -> bytes:
            self._hanging_calls += 1
            await asyncio.Event().wait()
            raise AssertionError

        server = new_server(calls_max=100)
        method: Any = grpc.unary_unary_rpc_method_handler(hang)
        methods = dict.fromkeys(("Exchange", "Deliver", "Echo"), method)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("gossiper.v1.GossipService", methods),))
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        self._ends.append(lambda: server.stop(None))
        return f"127.0.0.1:{port}"

    async def close(self) -> None:
        for end in reversed(self._ends):
            await end()
        if self._hanging_calls:  # a bare server leaves gRPC's own tasks to the next turns of the loop
            await until(lambda: not other_tasks())


class MemoryWorld:
    def __init__(self) -> None:
        self.network = MemoryNetwork()
        self._transports: list[MemoryTransport] = []

    def hanging_calls(self) -> int:
        return len(self.network._calls)

    async def start(
        self, handler: Handler = answer, listen: str = "127.0.0.1:0"
    ) -> tuple[MemoryTransport, str, GossipMetrics]:
        metrics = GossipMetrics()
        transport = MemoryTransport(self.network, listen, metrics=metrics)
        self._transports.append(transport)
        return transport, await transport.start(handler), metrics

    async def hanging_peer(self) -> str:
        _, endpoint, _ = await self.start()
        self.network.hang(endpoint)
        return endpoint

    async def close(self) -> None:
        for transport in self._transports:
            await transport.stop(0)


async def no_tasks_left() -> bool:
    """gRPC ends its own task of a refused call a moment after the server has stopped."""
    deadline = time.monotonic() + 5.0
    while other_tasks() and time.monotonic() < deadline:
        await asyncio.sleep(0.01)
    return not other_tasks()


@pytest.fixture(params=[GrpcWorld, MemoryWorld], ids=["grpc", "memory"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    one = request.param()
    yield one
    await one.close()
    assert await no_tasks_left()


@pytest.fixture
async def grpc_world() -> AsyncIterator[GrpcWorld]:
    one = GrpcWorld()
    yield one
    await one.close()


@pytest.fixture
async def memory_world() -> AsyncIterator[MemoryWorld]:
    one = MemoryWorld()
    yield one
    await one.close()


# -- the contract ------------------------------------------------------------------------------------------------------


async def test_answers_every_kind_of_request(world: World) -> None:
    taken: list[Request] = []

    def handler(request: Request) -> Reply:
        taken.append(request)
        return answer(request)

    client, _, sent = await world.start()
    _, server, received = await world.start(handler)
    assert await client.send(server, SYN, TIMEOUT_SECONDS) == ACK
    assert await client.send(server, ACK2, TIMEOUT_SECONDS) == GossipDigestAck2Reply(1)
    assert await client.send(server, ECHO, TIMEOUT_SECONDS) == ECHO_REPLY
    assert await client.send(server, INDIRECT_ECHO, TIMEOUT_SECONDS) == INDIRECT_ECHO_REPLY
    messages: dict[str, Request] = {
        "syn": SYN,
        "ack2": ACK2,
        "echo_request": ECHO,
        "indirect_echo_request": INDIRECT_ECHO,
    }
    assert taken == list(messages.values())
    for kind, message in messages.items():
        size = len(codec.encode(message))
        for metrics, direction in ((sent, "sent"), (received, "received")):
            assert metrics.value("gossiper_messages_total", kind=kind, form="plain", direction=direction) == 1
            assert metrics.value("gossiper_message_bytes_total", kind=kind, form="plain", direction=direction) == size
    size = len(codec.encode(ACK))
    assert sent.value("gossiper_message_bytes_total", kind="ack", form="plain", direction="received") == size
    assert received.value("gossiper_message_bytes_total", kind="ack", form="plain", direction="sent") == size


async def test_a_port_is_filled_in_and_belongs_to_one_node(world: World) -> None:
    _, endpoint, _ = await world.start(listen="127.0.0.1:0")
    assert int(endpoint.removeprefix("127.0.0.1:")) > 0
    with pytest.raises(LocalStateError, match=f"cannot listen on {endpoint}: .*in use.* another port"):
        await world.start(listen=endpoint)


async def test_a_hanging_peer_costs_one_deadline_and_blocks_nobody(world: World) -> None:
    client, _, metrics = await world.start()
    _, healthy, _ = await world.start()
    hanging = await world.hanging_peer()
    slow = asyncio.create_task(client.send(hanging, SYN, 1.0))
    await until(lambda: world.hanging_calls() == 1)
    for _ in range(5):
        assert await client.send(healthy, ECHO, TIMEOUT_SECONDS) == ECHO_REPLY
    with pytest.raises(TransportError) as caught:
        await slow
    assert (caught.value.reason, caught.value.retriable) == ("deadline", True)
    assert metrics.value("gossiper_send_failures_total", reason="deadline") == 1


@pytest.mark.parametrize(
    ("error", "reason", "retriable"),
    [
        (PeerProtocolError("cluster_mismatch", "this is 'a', not 'b'"), "refused", False),
        (PeerProtocolError("invalid_generation", "of tomorrow"), "refused", False),
        (PeerProtocolError("too_large", "too many"), "too_large", False),
        (PeerProtocolError("not_running", "stopped"), "refused", True),
        (NotRunningError("not started"), "refused", True),
    ],
)
async def test_a_refusal_is_told_and_counted(world: World, error: Exception, reason: str, retriable: bool) -> None:
    def handler(request: Request) -> Reply:
        raise error

    client, _, sent = await world.start()
    _, server, received = await world.start(handler)
    with pytest.raises(TransportError) as caught:
        await client.send(server, SYN, TIMEOUT_SECONDS)
    assert (caught.value.reason, caught.value.retriable) == (reason, retriable)
    label = error.reason if isinstance(error, PeerProtocolError) else "not_running"
    detail = error.detail if isinstance(error, PeerProtocolError) else "not started"
    assert f"{label}: {detail}" in str(caught.value)
    assert received.value("gossiper_refused_total", reason=label) == 1
    assert sent.value("gossiper_send_failures_total", reason=reason) == 1


async def test_a_fault_of_the_handler_is_not_the_fault_of_the_peer(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(request: Request) -> Reply:
        raise ZeroDivisionError

    client, _, _ = await world.start()
    _, server, received = await world.start(handler)
    with pytest.raises(TransportError, match="internal error") as caught:
        await client.send(server, SYN, TIMEOUT_SECONDS)
    assert (caught.value.reason, caught.value.retriable) == ("unavailable", True)
    assert received.value("gossiper_internal_errors_total") == 1
    assert not [name for name, _ in received.snapshot() if name.startswith("gossiper_refused_total")]
    assert "ZeroDivisionError" in caplog.text


async def test_a_message_that_is_too_large_is_not_sent(world: World) -> None:
    value = VersionedValue(1, "v" * limits.MESSAGE_BYTES_MAX)
    state = EndpointState("127.0.0.1:7001", 1, 1000, 1, 0, 1, (("x", value),))

    def handler(request: Request) -> Reply:
        return GossipDigestAck(sender(), 1, DigestColumns.empty(), DigestColumns.empty(), (state,))

    client, _, sent = await world.start()
    _, server, received = await world.start(handler)
    for request in (GossipDigestAck2(sender(), (state,)), SYN):
        with pytest.raises(TransportError) as caught:
            await client.send(server, request, TIMEOUT_SECONDS)
        assert (caught.value.reason, caught.value.retriable) == ("too_large", False)
    assert sent.value("gossiper_messages_total", kind="ack2", form="plain", direction="sent") == 0
    assert received.value("gossiper_send_failures_total", reason="too_large") == 1


async def test_an_answer_with_impossible_fields_is_malformed(world: World) -> None:
    def handler(request: Request) -> Reply:
        return EchoReply(sender("NOT-CANONICAL:7000"), 1)

    client, _, metrics = await world.start()
    _, server, _ = await world.start(handler)
    with pytest.raises(TransportError, match="not in canonical form") as caught:
        await client.send(server, ECHO, TIMEOUT_SECONDS)
    assert (caught.value.reason, caught.value.retriable) == ("malformed", False)
    assert metrics.value("gossiper_refused_total", reason="invalid_field") == 1


async def test_stop_ends_calls_under_way_as_a_transport_error(world: World) -> None:
    client, _, _ = await world.start()
    hanging = await world.hanging_peer()
    calls = [asyncio.create_task(client.send(hanging, SYN, 60)) for _ in range(3)]
    await until(lambda: world.hanging_calls() == 3)
    await client.stop(0.05)
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [getattr(result, "reason", result) for result in results] == ["unavailable"] * 3


async def test_cancelling_a_send_cancels_it(world: World) -> None:
    client, _, _ = await world.start()
    call = asyncio.create_task(client.send(await world.hanging_peer(), SYN, 60))
    await until(lambda: world.hanging_calls() == 1)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call


async def test_stop_is_idempotent_also_at_the_same_time_and_before_the_start(world: World) -> None:
    transport, endpoint, _ = await world.start()
    await asyncio.gather(transport.stop(0.1), transport.stop(0.1))
    await transport.stop(0)
    with pytest.raises(TransportError, match="not running") as caught:
        await transport.send(endpoint, ECHO, TIMEOUT_SECONDS)
    assert (caught.value.reason, caught.value.retriable) == ("unavailable", False)
    with pytest.raises(LocalStateError, match="already been started"):
        await transport.start(answer)
    await GrpcTransport("127.0.0.1:0", metrics=GossipMetrics()).stop(0)
    await MemoryTransport(MemoryNetwork(), "127.0.0.1:0").stop(0)


async def test_a_channel_recovers_when_its_peer_restarts_on_the_same_port(world: World) -> None:
    client, _, _ = await world.start()
    first, endpoint, _ = await world.start()
    assert await client.send(endpoint, ECHO, TIMEOUT_SECONDS) == ECHO_REPLY
    await first.stop(0)
    assert await is_unavailable(client, endpoint)  # by the old connection, perhaps
    with pytest.raises(TransportError, match=endpoint) as caught:
        await client.send(endpoint, ECHO, TIMEOUT_SECONDS)
    assert (caught.value.reason, caught.value.retriable) == (CONNECTION_REFUSED, True)
    await world.start(listen=endpoint)
    await until(lambda: is_back(client, endpoint))


async def test_many_calls_at_once(world: World) -> None:
    client, _, _ = await world.start()
    servers = [(await world.start())[1] for _ in range(3)]
    replies = await asyncio.gather(*(client.send(server, SYN, TIMEOUT_SECONDS) for server in servers * 20))
    assert replies == [ACK] * 60


# -- only gRPC ---------------------------------------------------------------------------------------------------------


@pytest.fixture
async def raw(grpc_world: GrpcWorld) -> AsyncIterator[tuple[grpc.aio.Channel, GossipMetrics, list[Request]]]:
    """A channel to a transport for bytes that no codec made, its metrics, and what reached its handler."""
    taken: list[Request] = []

    def handler(request: Request) -> Reply:
        taken.append(request)
        return answer(request)

    _, server, metrics = await grpc_world.start(handler)
    channel = open_channel(server, max_send_message_length=-1)
    yield channel, metrics, taken
    await channel.close()


Raw = tuple[grpc.aio.Channel, GossipMetrics, list[Request]]


async def refusal(channel: grpc.aio.Channel, data: bytes, path: str = EXCHANGE) -> tuple[grpc.StatusCode, str]:
    call: Any = channel.unary_unary(path)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call(data, timeout=TIMEOUT_SECONDS)
    return caught.value.code(), caught.value.details() or ""


@pytest.mark.parametrize("method", ["Exchange", "Deliver", "Echo", "IndirectEcho"])
async def test_garbage_is_refused_and_counted(raw: Raw, method: str) -> None:
    channel, metrics, taken = raw
    status, details = await refusal(channel, b"\xff\xfe garbage", f"/gossiper.v1.GossipService/{method}")
    assert status is grpc.StatusCode.INVALID_ARGUMENT
    assert details.startswith("malformed: ")
    assert metrics.value("gossiper_refused_total", reason="malformed") == 1
    assert taken == []


async def test_a_refused_message_is_freed_at_once(raw: Raw) -> None:
    """Whoever sends many large ones would fill the memory before the garbage collector runs."""
    channel, _, _ = raw
    data = b"\xff" * 1_234_567
    gc.collect()
    gc.disable()
    try:
        await refusal(channel, data)
        async with asyncio.timeout(TIMEOUT_SECONDS):  # the server may still be through with the call
            while any(
                type(part) is bytes and part == data and part is not data
                for thing in gc.get_objects()
                for part in gc.get_referents(thing)
            ):
                await asyncio.sleep(0.05)
    finally:
        gc.enable()


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
async def test_a_message_that_grpc_refuses_for_its_size_is_counted(raw: Raw, compression: grpc.Compression) -> None:
    """A compressed one is small until it is unpacked."""
    channel, metrics, taken = raw
    call: Any = channel.unary_unary(EXCHANGE)
    for _ in range(5):  # now and then gRPC ends the call before this node has seen it
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(bytes(limits.MESSAGE_BYTES_MAX + 1), timeout=TIMEOUT_SECONDS, compression=compression)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    await until(lambda: metrics.value("gossiper_refused_total", reason="malformed") > 0)
    assert taken == []


async def test_a_caller_that_goes_away_before_its_message_sent_nothing_too_large(raw: Raw) -> None:
    channel, metrics, _ = raw
    stream: Any = channel.stream_unary(EXCHANGE)

    async def is_counted() -> bool:
        call = stream(timeout=TIMEOUT_SECONDS)
        await asyncio.sleep(0.01)  # by then most calls have reached the server
        call.cancel()
        return metrics.value("gossiper_refused_total", reason="malformed") > 0

    await until(is_counted)
    assert metrics.value("gossiper_refused_total", reason="too_large") == 0


async def test_a_call_without_a_message_is_malformed(raw: Raw) -> None:
    channel, metrics, _ = raw
    stream: Any = channel.stream_unary(EXCHANGE)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await stream(iter(()), timeout=TIMEOUT_SECONDS)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    # gRPC may end the call before the handler has counted it.
    await until(lambda: metrics.value("gossiper_refused_total", reason="malformed") == 1)


async def test_calls_that_never_send_their_message_end_when_others_wait(raw: Raw) -> None:
    channel, metrics, taken = raw

    async def nothing() -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    stream: Any = channel.stream_unary(EXCHANGE)
    silent = [stream(nothing(), timeout=TIMEOUT_SECONDS) for _ in range(2 * READS_MAX)]
    await asyncio.gather(*(call.wait_for_connection() for call in silent))
    unary: Any = channel.unary_unary(EXCHANGE)
    assert await unary(codec.encode(SYN), timeout=TIMEOUT_SECONDS)
    assert len(taken) == 1
    codes = {await call.code() for call in silent[:READS_MAX]}
    assert codes == {grpc.StatusCode.RESOURCE_EXHAUSTED}
    assert metrics.value("gossiper_refused_total", reason="malformed") >= READS_MAX
    for call in silent:
        call.cancel()


@pytest.mark.parametrize(
    ("reason", "status"),
    [
        ("cluster_mismatch", grpc.StatusCode.FAILED_PRECONDITION),
        ("protocol_version", grpc.StatusCode.FAILED_PRECONDITION),
        ("not_running", grpc.StatusCode.FAILED_PRECONDITION),
        ("invalid_heartbeat", grpc.StatusCode.INVALID_ARGUMENT),
        ("too_large", grpc.StatusCode.RESOURCE_EXHAUSTED),
    ],
)
async def test_the_status_of_a_refusal(grpc_world: GrpcWorld, reason: str, status: grpc.StatusCode) -> None:
    def handler(request: Request) -> Reply:
        raise PeerProtocolError(reason, "because ünicode\n" * 1000)

    _, server, _ = await grpc_world.start(handler)
    async with grpc.aio.insecure_channel(server) as channel:
        found, details = await refusal(channel, codec.encode(SYN))
    assert found is status
    assert details.startswith(f"{reason}: because ünicode\n")
    assert len(details) == 300


async def test_the_end_of_a_connection_is_told_unless_this_node_has_closed_it(grpc_world: GrpcWorld) -> None:
    ended: list[str] = []
    client, _, _ = await grpc_world.start(on_connection_lost=ended.append)
    (_, closed, _), (stopping, stopped, _), (_, living, _) = [await grpc_world.start() for _ in range(3)]
    for peer in (closed, stopped, living):
        await client.send(peer, ACK2, TIMEOUT_SECONDS)
    await client.disconnect(closed)
    await stopping.stop(0)
    await until(lambda: bool(ended))
    await client.stop(0)
    assert ended == [stopped]


async def test_foreign_services_share_the_listener(grpc_world: GrpcWorld) -> None:
    async def shout(request: bytes, _: Any) -> bytes:
        return request.upper()

    def register(server: grpc.aio.Server) -> None:
        methods: Any = {"Shout": grpc.unary_unary_rpc_method_handler(shout)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("application.Service", methods),))

    client, _, _ = await grpc_world.start()
    _, server, _ = await grpc_world.start(services=[register])
    async with grpc.aio.insecure_channel(server) as channel:
        call: Any = channel.unary_unary("/application.Service/Shout")
        assert await call(b"hello", timeout=TIMEOUT_SECONDS) == b"HELLO"
    assert await client.send(server, SYN, TIMEOUT_SECONDS) == ACK


async def test_a_listener_that_is_no_gossiper_refuses(grpc_world: GrpcWorld) -> None:
    client, _, _ = await grpc_world.start()
    server = new_server(calls_max=100)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        with pytest.raises(TransportError) as caught:
            await client.send(f"127.0.0.1:{port}", SYN, TIMEOUT_SECONDS)
        assert (caught.value.reason, caught.value.retriable) == ("refused", False)
    finally:
        await server.stop(None)


async def test_channels_are_capped_and_the_one_used_longest_ago_goes(grpc_world: GrpcWorld) -> None:
    client, _, metrics = await grpc_world.start(channels_max=2)
    servers = [(await grpc_world.start())[1] for _ in range(3)]
    for server in (servers[0], servers[1], servers[0], servers[2]):
        await client.send(server, ACK2, TIMEOUT_SECONDS)
    assert list(client._peers) == [servers[0], servers[2]]
    assert metrics.value("gossiper_channels") == 2
    assert await client.send(servers[1], ECHO, TIMEOUT_SECONDS) == ECHO_REPLY


async def test_nobody_goes_on_connecting_to_a_peer_that_is_gone(grpc_world: GrpcWorld) -> None:
    client, _, metrics = await grpc_world.start()
    server, endpoint, _ = await grpc_world.start()
    await server.stop(0)
    assert await is_unavailable(client, endpoint)
    assert metrics.value("gossiper_channels") == 0


async def test_a_channel_with_a_call_under_way_is_not_closed(grpc_world: GrpcWorld) -> None:
    client, _, _ = await grpc_world.start(channels_max=1)
    _, healthy, _ = await grpc_world.start()
    hanging = await grpc_world.hanging_peer()
    slow = asyncio.create_task(client.send(hanging, SYN, 0.5))
    await asyncio.sleep(0)
    await client.send(healthy, ECHO, TIMEOUT_SECONDS)
    with pytest.raises(TransportError, match="DEADLINE_EXCEEDED"):
        await slow
    assert len(client._peers) == 1


async def test_a_host_with_no_room_for_connections_does_not_refuse_them(grpc_world: GrpcWorld) -> None:
    client, _, _ = await grpc_world.start()
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, contextlib.ExitStack() as waiting:
        for _ in range(3):
            connection = waiting.enter_context(socket.socket())
            connection.setblocking(False)
            connection.connect_ex(listener.getsockname())
        with pytest.raises(TransportError) as caught:
            await client.send(f"127.0.0.1:{listener.getsockname()[1]}", ECHO, 1.0)
    assert caught.value.reason in {"unavailable", "deadline"}


async def test_a_stopping_server_says_unavailable(grpc_world: GrpcWorld) -> None:
    async def is_refused() -> bool:
        # gRPC loses one in some hundred calls that arrive in the very moment in which a server begins to stop.
        try:
            return await is_unavailable(client, server, 1.0)
        except TransportError as error:
            if error.reason != "deadline":
                raise
            return False

    entered, leave = asyncio.Event(), asyncio.Event()

    async def slow(request: bytes, _: Any) -> bytes:
        entered.set()
        await leave.wait()
        return request

    def register(server: grpc.aio.Server) -> None:
        methods: Any = {"Slow": grpc.unary_unary_rpc_method_handler(slow)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("application.Service", methods),))

    client, _, _ = await grpc_world.start()
    transport, server, _ = await grpc_world.start(services=[register])
    assert await client.send(server, ECHO, TIMEOUT_SECONDS) == ECHO_REPLY
    async with grpc.aio.insecure_channel(server) as channel:
        call: Any = channel.unary_unary("/application.Service/Slow")
        under_way = asyncio.ensure_future(call(b"x", timeout=60))
        await entered.wait()
        stopping = asyncio.create_task(transport.stop(60))
        await until(is_refused)
        assert not under_way.done()
        leave.set()
        assert await under_way == b"x"
        await stopping


async def test_refusals_are_logged_once(grpc_world: GrpcWorld, caplog: pytest.LogCaptureFixture) -> None:
    def handler(request: Request) -> Reply:
        if isinstance(request, GossipDigestSyn):
            raise PeerProtocolError("cluster_mismatch", "not ours")
        raise NotRunningError("stopped")

    client, _, _ = await grpc_world.start()
    _, server, _ = await grpc_world.start(handler)
    with caplog.at_level(logging.INFO, "gossiper.transport.base"):
        for request in (SYN, SYN, SYN, ECHO):
            with pytest.raises(TransportError):
                await client.send(server, request, TIMEOUT_SECONDS)
    lines = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert lines == [
        ("WARNING", "message rejected peer=127.0.0.1 kind=syn reason=cluster_mismatch detail=not ours"),
        ("INFO", "message rejected peer=127.0.0.1 kind=echo_request reason=not_running detail=stopped"),
    ]


async def test_long_messages_are_compressed(grpc_world: GrpcWorld) -> None:
    rows = [(f"10.0.{n // 250}.{n % 250}:7000", 1_700_000_000 + n, 9, 130) for n in range(1000)]
    request = GossipDigestSyn(sender(), 1_000_000, DigestColumns.from_tuples(rows))
    reply = GossipDigestAck(sender(), 1_000_000, request.digests, DigestColumns.empty(), ())
    _, server, _ = await grpc_world.start(lambda _: reply)
    client, _, _ = await grpc_world.start()
    carried = [0]
    pumps: list[asyncio.Task[None]] = []

    async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        while data := await source.read(65536):
            carried[0] += len(data)
            sink.write(data)
        sink.close()
        await sink.wait_closed()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, to_there = await asyncio.open_connection("127.0.0.1", int(server.rpartition(":")[2]))
        pumps.extend(map(asyncio.create_task, (pump(reader, to_there), pump(there, writer))))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as relaying:
        port = relaying.sockets[0].getsockname()[1]
        assert await client.send(f"127.0.0.1:{port}", request, TIMEOUT_SECONDS) == reply
        await client.stop(0)
        await asyncio.gather(*pumps)
    assert carried[0] < (len(codec.encode(request)) + len(codec.encode(reply))) / 2


# -- only in memory ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("both", [True, False])
async def test_a_cut_link_loses_requests_or_answers_until_it_is_healed(memory_world: MemoryWorld, both: bool) -> None:
    taken: list[str] = []

    def handler_of(name: str) -> Handler:
        def handler(request: Request) -> Reply:
            taken.append(name)
            return answer(request)

        return handler

    a, a_endpoint, _ = await memory_world.start(handler_of("a"))
    b, b_endpoint, _ = await memory_world.start(handler_of("b"))
    memory_world.network.cut(a_endpoint, b_endpoint, both=both)
    for client, peer in ((a, b_endpoint), (b, a_endpoint)):
        with pytest.raises(TransportError, match="no reply"):
            await client.send(peer, ECHO, 0.01)
    assert taken == ([] if both else ["a"])
    memory_world.network.heal(a_endpoint, b_endpoint)
    assert await a.send(b_endpoint, ECHO, TIMEOUT_SECONDS) == ECHO_REPLY


async def test_a_node_that_hangs_goes_on_when_resumed_and_is_reset_when_it_ends(memory_world: MemoryWorld) -> None:
    a, a_endpoint, _ = await memory_world.start()
    b, b_endpoint, _ = await memory_world.start()
    memory_world.network.hang(b_endpoint)
    with pytest.raises(TransportError):
        await b.send(a_endpoint, ECHO, 0.01)
    waiting = asyncio.create_task(a.send(b_endpoint, ECHO, TIMEOUT_SECONDS))
    await until(lambda: memory_world.hanging_calls() == 1)
    memory_world.network.resume(b_endpoint)
    assert await waiting == ECHO_REPLY
    memory_world.network.hang(b_endpoint)
    waiting = asyncio.create_task(a.send(b_endpoint, ECHO, TIMEOUT_SECONDS))
    await until(lambda: memory_world.hanging_calls() == 1)
    await b.stop(0)
    with pytest.raises(TransportError, match="reset"):
        await waiting


async def test_ports_are_given_in_order(memory_world: MemoryWorld) -> None:
    endpoints = [(await memory_world.start(listen="10.0.0.1:0"))[1] for _ in range(3)]
    assert endpoints == ["10.0.0.1:7000", "10.0.0.1:7001", "10.0.0.1:7002"]


async def test_processes_with_the_same_settings_share_a_range_of_ports(grpc_world: GrpcWorld) -> None:
    _, first, _ = await grpc_world.start()
    port = int(first.rpartition(":")[2])
    _, second, _ = await grpc_world.start(listen=f"127.0.0.1:{port}-{port + 9}")
    assert port < int(second.rpartition(":")[2]) <= port + 9
    with pytest.raises(LocalStateError, match=r"in use.* a range of ports"):
        await grpc_world.start(listen=f"{first}-{port}")
