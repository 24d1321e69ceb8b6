"""Scenarios over real gRPC connections, which outlive address changes: partitions, load balancers and moved nodes."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from gossiper import AsyncGossiper, GossipConfig

DEADLINE_SECONDS = 60.0


class Relay:
    """A TCP proxy that forwards each connection to one of ``ports``, chosen at random.

    While the relay is cut, it drops all data. Connections that lost data are closed when it is healed.
    """

    def __init__(self, *ports: int) -> None:
        self.is_cut = False
        self.ports = ports
        self._rng = Random(0)
        self._lossy_sockets: set[socket.socket] = set()
        self._connections: list[asyncio.Task[None]] = []

    async def serve(self, stack: AsyncExitStack) -> str:
        """Listen until ``stack`` is closed, and return the listening address."""
        # The stack owns every socket from the moment it is accepted. asyncio's servers leak a connection that arrives
        # while they are closing, and the resulting ResourceWarning fails whichever test runs next.
        sockets = stack.enter_context(ExitStack())
        listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setblocking(False)

        def accept() -> None:
            with suppress(BlockingIOError, ConnectionError):
                client = sockets.enter_context(listener.accept()[0])
                upstream = sockets.enter_context(socket.socket())
                self._connections.append(asyncio.create_task(self._handle_connection(client, upstream)))

        loop = asyncio.get_running_loop()
        stack.push_async_callback(self._cancel_connections)
        loop.add_reader(listener, accept)
        stack.callback(loop.remove_reader, listener)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def heal(self) -> None:
        """Resume forwarding, and close the connections that lost data."""
        self.is_cut = False
        for lossy_socket in self._lossy_sockets:
            _shut_down(lossy_socket)

    async def _cancel_connections(self) -> None:
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _handle_connection(self, client: socket.socket, upstream: socket.socket) -> None:
        with client, upstream, suppress(OSError):
            for end in (client, upstream):
                end.setblocking(False)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().sock_connect(upstream, ("127.0.0.1", self._rng.choice(self.ports)))
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._forward(client, upstream))
                tasks.create_task(self._forward(upstream, client))

    async def _forward(self, source: socket.socket, target: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await loop.sock_recv(source, 65_536):
                if self.is_cut:
                    self._lossy_sockets.add(target)
                else:
                    await loop.sock_sendall(target, data)
        _shut_down(target)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def find_free_port() -> int:
    """Return a port that is currently unused."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def create_member(port: int, **settings: Any) -> AsyncGossiper:
    """Create an unstarted member with a short interval, and timeouts that tolerate a busy machine."""
    defaults: dict[str, Any] = {
        "interval_seconds": 0.3,
        "acceptable_pause_seconds": 1.5,
        "rpc_timeout_seconds": 5.0,
        "shadow_timeout_seconds": DEADLINE_SECONDS,
    }
    return AsyncGossiper(GossipConfig(cluster_name="test", listen=f"127.0.0.1:{port}", **{**defaults, **settings}))


def are_all_alive(*members: AsyncGossiper) -> bool:
    """Return True if all ``members`` consider each other alive."""
    return all(a.is_alive(b.endpoint) for a in members for b in members)


async def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until ``condition()`` is true."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():
            await asyncio.sleep(0.05)


async def test_members_reconnect_after_partition() -> None:
    async with AsyncExitStack() as stack:
        members: list[AsyncGossiper] = []
        relays: list[Relay] = []
        for port in (find_free_port(), find_free_port()):
            relays.append(Relay(port))
            seeds = tuple(known.endpoint for known in members)
            new_member = create_member(port, advertise=await relays[-1].serve(stack), seeds=seeds)
            members.append(await stack.enter_async_context(new_member))
        a, b = members
        await wait_until(lambda: are_all_alive(a, b))
        for relay in relays:
            relay.is_cut = True
        await wait_until(lambda: not a.is_alive(b.endpoint) and not b.is_alive(a.endpoint))
        await a.publish({"side": "left"})
        for relay in relays:
            relay.heal()
        await wait_until(lambda: are_all_alive(a, b))
        await wait_until(lambda: (view := b.member(a.endpoint)) is not None and view.get("side") == "left")


@pytest.mark.slow
async def test_members_seeded_by_load_balancer_form_one_cluster() -> None:
    """The members form one cluster even if the first starts alone and requests are routed back to their senders."""
    async with AsyncExitStack() as stack:
        ports = [find_free_port() for _ in range(3)]
        balancer = Relay(ports[0])
        seed = await balancer.serve(stack)
        members = [create_member(port, seeds=(seed,)) for port in ports]
        await stack.enter_async_context(members[0])
        balancer.ports = tuple(ports[1:])
        await asyncio.gather(*(stack.enter_async_context(new_member) for new_member in members[1:]))
        balancer.ports = tuple(ports)
        await wait_until(lambda: are_all_alive(*members))


async def test_members_that_swap_addresses_are_found_once_names_are_updated(tmp_path: Path) -> None:
    """Members find each other again, although existing connections still lead to the previously resolved addresses."""
    async with AsyncExitStack() as stack:
        ports = [find_free_port() for _ in range(3)]
        names = [Relay(port) for port in ports]
        endpoints = [await name.serve(stack) for name in names]

        async def start(number: int, port: int) -> AsyncGossiper:
            settings = {"advertise": endpoints[number], "data_dir": tmp_path / str(number), "seeds": (endpoints[0],)}
            return await stack.enter_async_context(create_member(port, **settings))

        a, b, c = [await start(number, port) for number, port in enumerate(ports)]
        await wait_until(lambda: are_all_alive(a, b, c))
        await asyncio.gather(b.stop(), c.stop())
        b, c = await start(1, ports[2]), await start(2, ports[1])
        mismatches = "gossiper_echo_mismatches_total"
        await wait_until(lambda: a.metrics.value(mismatches) > 0)
        names[1].ports, names[2].ports = names[2].ports, names[1].ports
        await wait_until(lambda: are_all_alive(a, b, c))
