"""Members on a real network, whose connections outlive what names mean: partitions, load balancers, moved addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from typing import Any

from gossiper import AsyncGossiper, GossipConfig

DEADLINE_SECONDS = 60.0


class Relay:
    """Forwards each connection to any of some ports.

    While it is cut it loses all bytes, and a connection that lost some ends.
    """

    def __init__(self, *ports: int) -> None:
        self.is_cut = False
        self.ports = ports
        self._rng = Random(0)
        self._lossy: set[asyncio.StreamWriter] = set()
        self._connections: list[asyncio.Task[None]] = []

    async def serve(self, stack: AsyncExitStack) -> str:
        """Listen until the end of ``stack``; gives the address."""
        stack.push_async_callback(self._end)
        server = await stack.enter_async_context(await asyncio.start_server(self._connected, "127.0.0.1", 0))
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def heal(self) -> None:
        """Let bytes pass again."""
        self.is_cut = False
        for writer in self._lossy:
            writer.close()

    async def _end(self) -> None:
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = asyncio.current_task()
        assert connection is not None
        port = self._rng.choice(self.ports)
        self._connections.append(connection)
        try:
            there, back = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            await _closed(writer)
            return
        await asyncio.gather(self._forward(reader, back), self._forward(there, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError):
                while data := await reader.read(65_536):
                    if self.is_cut:
                        self._lossy.add(writer)
                    else:
                        writer.write(data)
        finally:
            await _closed(writer)


async def _closed(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


def free_port() -> int:
    """A port that nobody uses now."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def member(port: int, **settings: Any) -> AsyncGossiper:
    """A member that is not started, and is quick; but a busy machine may be slow."""
    quick: dict[str, Any] = {
        "interval_seconds": 0.3,
        "acceptable_pause_seconds": 1.5,
        "rpc_timeout_seconds": 5.0,
        "shadow_timeout_seconds": DEADLINE_SECONDS,
    }
    return AsyncGossiper(GossipConfig(cluster_name="test", listen=f"127.0.0.1:{port}", **{**quick, **settings}))


def are_one(*members: AsyncGossiper) -> bool:
    """Whether all see all."""
    return all(a.is_alive(b.endpoint) for a in members for b in members)


async def until(condition: Callable[[], bool]) -> None:
    """Wait until ``condition()`` is true."""
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():
            await asyncio.sleep(0.05)


async def test_members_find_each_other_again_after_a_partition() -> None:
    async with AsyncExitStack() as stack:
        members: list[AsyncGossiper] = []
        relays: list[Relay] = []
        for port in (free_port(), free_port()):
            relays.append(Relay(port))
            seeds = tuple(known.endpoint for known in members)
            joining = member(port, advertise=await relays[-1].serve(stack), seeds=seeds)
            members.append(await stack.enter_async_context(joining))
        a, b = members
        await until(lambda: are_one(a, b))
        for relay in relays:
            relay.is_cut = True
        await until(lambda: not a.is_alive(b.endpoint) and not b.is_alive(a.endpoint))
        await a.publish({"side": "left"})
        for relay in relays:
            relay.heal()
        await until(lambda: are_one(a, b))
        await until(lambda: (view := b.member(a.endpoint)) is not None and view.get("side") == "left")


async def test_members_whose_seed_is_a_load_balancer_become_one_cluster() -> None:
    """Also when it sends questions back to the asker, and one of them begins alone."""
    async with AsyncExitStack() as stack:
        ports = [free_port() for _ in range(3)]
        balancer = Relay(ports[0])
        seed = await balancer.serve(stack)
        members = [member(port, seeds=(seed,)) for port in ports]
        await stack.enter_async_context(members[0])
        balancer.ports = tuple(ports[1:])
        await asyncio.gather(*(stack.enter_async_context(starting) for starting in members[1:]))
        balancer.ports = tuple(ports)
        await until(lambda: are_one(*members))


async def test_members_that_swap_their_addresses_are_found_when_their_names_are_right(tmp_path: Path) -> None:
    """Connections are open to where the names led before."""
    async with AsyncExitStack() as stack:
        ports = [free_port() for _ in range(3)]
        names = [Relay(port) for port in ports]
        endpoints = [await name.serve(stack) for name in names]

        async def start(number: int, port: int) -> AsyncGossiper:
            settings = {"advertise": endpoints[number], "data_dir": tmp_path / str(number), "seeds": (endpoints[0],)}
            return await stack.enter_async_context(member(port, **settings))

        a, b, c = [await start(number, port) for number, port in enumerate(ports)]
        await until(lambda: are_one(a, b, c))
        await asyncio.gather(b.stop(), c.stop())
        b, c = await start(1, ports[2]), await start(2, ports[1])
        mismatches = "gossiper_echo_mismatches_total"
        await until(lambda: a.metrics.value(mismatches) > 0)
        names[1].ports, names[2].ports = names[2].ports, names[1].ports
        await until(lambda: are_one(a, b, c))
