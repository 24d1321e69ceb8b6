"""Members that use real gRPC on loopback, and a TCP proxy that injects faults between them."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from random import Random
from typing import Any

from gossiper import AsyncGossiper, GossipConfig

DEADLINE_SECONDS = 60.0


class Relay:
    """A TCP proxy that forwards each connection to one of ``ports``, chosen at random.

    While the relay is cut, it drops all data. Connections that lost data are closed when it is healed.
    """

    def __init__(self, *ports: int, host: str = "127.0.0.1") -> None:
        self.is_cut = False
        self.byte_count = 0
        self.ports = ports
        self._host = host
        self._rng = Random(0)
        self._lossy_sockets: set[socket.socket] = set()
        self._sockets: set[socket.socket] = set()
        self._forgotten_sockets: set[socket.socket] = set()
        self._connections: list[asyncio.Task[None]] = []

    async def serve(self, stack: AsyncExitStack, port: int = 0) -> str:
        """Listen until ``stack`` is closed, and return the listening address."""
        # The stack owns every socket from the moment it is accepted. asyncio's servers leak a connection that arrives
        # while they are closing, and the resulting ResourceWarning fails whichever test runs next.
        sockets = stack.enter_context(ExitStack())
        listener = sockets.enter_context(socket.create_server(("127.0.0.1", port)))
        listener.setblocking(False)

        def accept() -> None:
            with suppress(BlockingIOError, ConnectionError):
                client = sockets.enter_context(listener.accept()[0])
                upstream = sockets.enter_context(socket.socket())
                self._sockets |= {client, upstream}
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

    def forget_connections(self) -> None:
        """Silently drop everything on the existing connections from now on, as a firewall that lost its table does."""
        self._forgotten_sockets |= self._sockets

    async def _cancel_connections(self) -> None:
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _handle_connection(self, client: socket.socket, upstream: socket.socket) -> None:
        with client, upstream, suppress(OSError):
            for end in (client, upstream):
                end.setblocking(False)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await asyncio.get_running_loop().sock_connect(upstream, (self._host, self._rng.choice(self.ports)))
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._forward(client, upstream))
                tasks.create_task(self._forward(upstream, client))

    async def _forward(self, source: socket.socket, target: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await loop.sock_recv(source, 65_536):
                self.byte_count += len(data)
                if target in self._forgotten_sockets:
                    continue
                if self.is_cut:
                    self._lossy_sockets.add(target)
                else:
                    await loop.sock_sendall(target, data)
        if target not in self._forgotten_sockets:
            _shut_down(target)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def create_member(port: int, **settings: Any) -> AsyncGossiper:
    """Create an unstarted member with a short interval, and timeouts that tolerate a busy machine."""
    defaults: dict[str, Any] = {
        "interval_seconds": 0.3,
        "acceptable_pause_seconds": 1.5,
        "rpc_timeout_seconds": 5.0,
        "join_timeout_seconds": DEADLINE_SECONDS,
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
