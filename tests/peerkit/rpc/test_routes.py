"""Tests where channels connect: host names that only the system knows, new addresses, and servers that are stopping."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from certificates import Authority
from namespaces import require_loopback_network
from tls_peers import load_tls

from peerkit.host_addresses import resolve_endpoint
from peerkit.rpc import routes
from peerkit.rpc.blocking_channel import open_blocking_channel
from peerkit.rpc.channels import Channels
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.credentials import load_user_tls

NAME = "pi.local"
METHOD = "/a/Name"
Call = Callable[[], Awaitable[str]]


class Network:
    """Servers on one port, which reply with their address, and a name that only getaddrinfo knows."""

    def __init__(self, port: int, tls: Any) -> None:
        self.port, self.tls = port, tls
        self.addresses: list[str] = []
        self.stopping: set[str] = set()
        self.servers: dict[str, grpc.aio.Server] = {}
        self.calls: list[str] = []

    def getaddrinfo(self, host: str, *_: object) -> list[Any]:
        assert host == NAME
        return [(0, 0, 0, "", (address, 0)) for address in self.addresses]

    async def serve(self, *addresses: str) -> None:
        for address in addresses:

            async def reply(_request: bytes, context: Any, address: str = address) -> bytes:
                self.calls.append(address)
                if address in self.stopping:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "draining", (("kvstore-reason", "stopping"),))
                return address.encode()

            server = self.servers[address] = new_server(calls_max=10, tls=self.tls)
            handlers: Any = {"Name": grpc.unary_unary_rpc_method_handler(reply)}
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("a", handlers)])
            await listen(server, f"{address}:{self.port}", self.tls)
            await server.start()


@pytest.fixture(params=["plaintext", "secret", "certificates"])
async def network(request: Any, free_port: int, tmp_path: Path, monkeypatch: Any) -> AsyncIterator[Network]:
    require_loopback_network()
    load: dict[str, Callable[[], Any]] = {
        "plaintext": lambda: None,
        "secret": load_user_tls,
        "certificates": lambda: load_tls(Authority(tmp_path).issue("node", host=NAME)),
    }
    network = Network(free_port, load[request.param]())
    monkeypatch.setattr(socket, "getaddrinfo", network.getaddrinfo)
    yield network
    for server in network.servers.values():
        await server.stop(None)


@pytest.fixture(params=["pool", "blocking"])
async def call(request: Any, network: Network) -> AsyncIterator[Call]:
    endpoint = f"{NAME}:{network.port}"
    pool = Channels(network.tls, lambda channel: channel.unary_unary(METHOD))
    channel: Any = open_blocking_channel(endpoint, network.tls, [])

    async def call() -> str:
        if request.param == "pool":
            return str(await pool.call(endpoint, lambda method, seconds: method(b"", timeout=seconds), 60), "ascii")
        return str(await asyncio.to_thread(channel.unary_unary(METHOD), b"", timeout=60), "ascii")

    yield call
    await pool.close()
    channel.close()


async def test_name_is_resolved_by_the_system_and_again_when_its_server_has_moved(network: Network, call: Call) -> None:
    await network.serve("127.0.0.2", "127.0.0.3")
    network.addresses = ["::1", "127.0.0.9", "127.0.0.2"]
    assert await call() == "127.0.0.2"
    network.addresses = ["127.0.0.3"]
    await network.servers["127.0.0.2"].stop(10)
    assert await call() == "127.0.0.3"


async def test_old_addresses_are_replaced_although_they_work(network: Network, call: Call, monkeypatch: Any) -> None:
    monkeypatch.setattr(routes, "_ADDRESS_SECONDS_MAX", 0.2)
    await network.serve("127.0.0.2", "127.0.0.3")
    network.addresses = ["127.0.0.2"]
    assert await call() == "127.0.0.2"
    network.addresses = ["127.0.0.3"]
    await asyncio.sleep(0.25)
    assert await call() == "127.0.0.3"


@pytest.mark.parametrize("is_silent", [False, True])
async def test_known_addresses_outlast_an_outage_of_the_name_server_but_not_their_name(
    network: Network, call: Call, monkeypatch: Any, *, is_silent: bool
) -> None:
    monkeypatch.setattr(routes, "_ADDRESS_SECONDS_MAX", 0.2)
    await network.serve("127.0.0.2")
    network.addresses = ["127.0.0.2"]
    assert await call() == "127.0.0.2"
    may_reply, code = threading.Event(), socket.EAI_AGAIN

    def fail(*_: object) -> None:
        if is_silent:
            may_reply.wait(120)
        raise socket.gaierror(code, "no answer")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    await asyncio.sleep(0.25)
    try:
        assert await call() == "127.0.0.2"
    finally:
        may_reply.set()
    code = socket.EAI_NONAME
    await asyncio.sleep(0.25)
    with pytest.raises(grpc.RpcError) as caught:
        await call()
    assert "DNS" in (caught.value.details() or "")


async def test_call_moves_away_from_servers_that_are_stopping(network: Network, call: Call) -> None:
    network.addresses = ["127.0.0.4", "127.0.0.2", "127.0.0.3"]
    await network.serve(*network.addresses)
    for _ in range(2):
        network.stopping.add(await call())
        reached = await call()
        assert reached not in network.stopping
        network.calls.clear()
        assert [await call()] == network.calls == [reached]
    network.stopping.add(reached)
    network.calls.clear()
    with pytest.raises(grpc.RpcError) as caught:
        await call()
    assert caught.value.details() == "draining"
    assert len(network.calls) == 4


async def test_silent_name_server_leaves_no_thread_that_blocks_the_exit(monkeypatch: Any) -> None:
    may_reply, threads = threading.Event(), []

    def getaddrinfo(*_: object) -> list[Any]:
        threads.append(threading.current_thread())
        may_reply.wait(60)
        return [(0, 0, 0, "", ("fe80::1", 0, 0, 3))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    channel: Any = open_blocking_channel(f"{NAME}:1", None, [])
    with pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary(METHOD)(b"", timeout=0.2)
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    may_reply.set()
    assert await resolve_endpoint(f"{NAME}:1") == ["fe80::1%3"]
    assert all(thread.daemon for thread in threads)


LATE_CALLER = """
import threading, grpc
from peerkit.rpc.blocking_channel import open_blocking_channel
def call():
    threading.main_thread().join()
    try:
        open_blocking_channel("localhost:{port}", None, []).unary_unary("/a/Name")(b"", timeout=60)
    except grpc.RpcError as error:
        print(error.code().name)
threading.Thread(target=call).start()
"""


@pytest.mark.slow
def test_thread_that_outlives_the_main_thread_can_call_a_host_name(free_port: int) -> None:
    command = [sys.executable, "-c", LATE_CALLER.format(port=free_port)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout.strip() == "UNAVAILABLE", result.stderr
