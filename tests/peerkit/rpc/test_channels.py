"""Tests for binding listeners: exclusive ports, host names with several addresses, and error messages."""

import asyncio
import logging
import resource
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from interleaving import interleave
from namespaces import require_loopback_network

from peerkit.rpc import blocking_channel
from peerkit.rpc.channels import Channels
from peerkit.rpc.routes import Route
from peerkit.rpc.servers import ListenError, PortInUseError, listen, new_server

Listen = Callable[[str], Awaitable[str]]


@pytest.fixture
async def bind() -> AsyncIterator[Listen]:
    """Provide a function that binds an endpoint until the end of the test."""
    servers = []

    async def bind(endpoint: str) -> str:
        servers.append(server := new_server(calls_max=1))
        return await listen(server, endpoint, None)

    yield bind
    for server in servers:
        await server.stop(None)


async def test_bind_errors_name_the_endpoint_and_the_cause(bind: Listen) -> None:
    with socket.socket() as blocker:
        blocker.bind(("127.0.0.1", 0))
        blocker.listen()
        endpoint = f"127.0.0.1:{blocker.getsockname()[1]}"
        with pytest.raises(PortInUseError, match=endpoint):
            await bind(endpoint)
    with pytest.raises(ListenError, match=r"192\.0\.2\.1:0"):
        await bind("192.0.2.1:0")


async def test_host_name_is_bound_on_all_of_its_local_addresses(bind: Listen, monkeypatch: pytest.MonkeyPatch) -> None:
    require_loopback_network()
    addresses = ["127.0.0.1", "192.0.2.1", "127.0.0.2"]

    async def getaddrinfo(*_: object, **__: object) -> list[Any]:
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in addresses]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    port = (await bind("several:0")).removeprefix("several:")
    for address in ("127.0.0.1", "127.0.0.2"):
        with pytest.raises(PortInUseError):
            await bind(f"{address}:{port}")
    addresses[:] = ["192.0.2.1"]
    with pytest.raises(ListenError, match="several:0"):
        await bind("several:0")
    addresses.clear()
    with pytest.raises(ListenError, match="elsewhere:7000"):
        await bind("elsewhere:7000")


@pytest.mark.slow
async def test_ipv6_address_can_be_bound(bind: Listen) -> None:
    try:
        assert (await bind("[::1]:0")).startswith("[::1]:")
    except ListenError as error:
        pytest.skip(f"IPv6 is not available: {error}")


async def test_connection_limit_reserves_file_descriptors_for_other_listeners(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (40, 40))
    server = new_server(calls_max=1)
    host, port = (await listen(server, "127.0.0.1:0", None)).split(":")
    await server.start()
    connections = [await asyncio.open_connection(host, int(port)) for _ in range(15)]
    for _, writer in connections:
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
    replies = await asyncio.gather(*(reader.read(9) for reader, _ in connections), return_exceptions=True)
    assert sum(isinstance(reply, bytes) and len(reply) > 0 for reply in replies) == 10
    for _, writer in connections:
        writer.close()
    await server.stop(None)


async def test_grpc_traceback_about_an_abandoned_call_is_dropped_only_for_our_services(
    bind: Listen, caplog: pytest.LogCaptureFixture
) -> None:
    await bind("127.0.0.1:0")
    for method in ("/gossiper.v1.GossipService/Echo", "/shop.Orders/List"):
        logging.getLogger("grpc._cython.cygrpc").error(
            "ExecuteBatchError raised in core by servicer method [%s]", method
        )
    assert [record.args for record in caplog.records] == [("/shop.Orders/List",)]
    caplog.clear()


async def test_replacing_a_channel_disturbs_neither_its_last_call_nor_its_successor() -> None:
    channels, endpoint, may_fail = Channels(None), "127.0.0.1:1", asyncio.Event()
    states: list[grpc.ChannelConnectivity] = []

    async def fail_late(channel: grpc.aio.Channel, _seconds: float) -> None:
        await may_fail.wait()
        states.append(channel.get_state())
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())

    async def get_channel(channel: grpc.aio.Channel, _seconds: float) -> grpc.aio.Channel:
        return channel

    old_call = asyncio.create_task(channels.call(endpoint, fail_late, 10, forget_on=[grpc.StatusCode.UNAVAILABLE]))
    await asyncio.sleep(0)
    channels.forget(endpoint)
    successor = await channels.call(endpoint, get_channel, 10)
    may_fail.set()
    with pytest.raises(grpc.aio.AioRpcError):
        await old_call
    assert states != [grpc.ChannelConnectivity.SHUTDOWN]
    assert await channels.call(endpoint, get_channel, 10) is successor
    await channels.close()


async def connect(channel: grpc.aio.Channel, seconds: float) -> grpc.aio.Channel:
    await asyncio.wait_for(channel.channel_ready(), seconds)
    return channel


async def wait_for_close(channel: grpc.aio.Channel) -> None:
    async with asyncio.timeout(30):
        while channel.get_state() is not grpc.ChannelConnectivity.SHUTDOWN:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("cause", ["gone", "idle"])
async def test_unused_channel_is_closed_but_never_during_a_call(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peerkit.rpc.channels._LOST_IDLE_SECONDS", 0.01)
    if cause == "idle":
        monkeypatch.setattr("peerkit.rpc.channels._IDLE_SECONDS", 0.01)
    channels, servers = Channels(None), [new_server(calls_max=1) for _ in range(3)]
    staying, busy, unused = [await listen(server, "127.0.0.1:0", None) for server in servers]
    try:
        for server in servers:
            await server.start()
        await channels.call(staying, connect, 10)
        async with channels.stream(busy, connect, 10) as busy_channel:
            unused_channel = await channels.call(unused, connect, 10)
            if cause == "gone":
                for server in servers[1:]:
                    await server.stop(None)
            await wait_for_close(unused_channel)
            assert busy in channels.endpoints
        await wait_for_close(busy_channel)
        assert list(channels.endpoints) == ([staying] if cause == "gone" else [])
    finally:
        await channels.close()
        for server in servers:
            await server.stop(None)


def test_threads_that_make_their_first_calls_together_share_one_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing the channel would not end the calls on a second connection."""
    monkeypatch.setattr(blocking_channel, "find_route", AsyncMock(return_value=Route("node:1", ["127.0.0.1:1"])))
    monkeypatch.setattr(grpc, "insecure_channel", connect := Mock())
    call: Any = blocking_channel.open_blocking_channel("node:1", None, []).unary_unary("/service/Method")
    with interleave(blocking_channel, "find_route", lambda: call(b"", timeout=60)):
        call(b"", timeout=60)
    assert connect.call_count == 1
