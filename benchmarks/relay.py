"""A TCP relay that counts the bytes that it forwards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Relay:
    """A proxy that forwards connections to a server and counts the bytes in each direction.

    Attributes:
        bytes_sent: The number of bytes forwarded to the server.
        bytes_received: The number of bytes received from the server.
    """

    def __init__(self) -> None:
        self.bytes_sent = self.bytes_received = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, connect: Callable[[], Awaitable[Streams]]) -> str:
        """Start listening and return the relay's endpoint. ``connect`` opens a connection to the server."""

        def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.append(asyncio.create_task(self._connect(connect, reader, writer)))

        server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _connect(
        self, connect: Callable[[], Awaitable[Streams]], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        server_reader, server_writer = await connect()
        await asyncio.gather(self._send(reader, server_writer), self._receive(server_reader, writer))

    async def _send(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 18):
            self.bytes_sent += len(data)
            await _write(writer, data)
        writer.close()

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 18):
            self.bytes_received += len(data)
            await _write(writer, data)
        writer.close()


async def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    writer.write(data)
    await writer.drain()
