"""One port for TLS and for plain text, while a running cluster changes over.

gRPC has ports for one or the other. So this process takes the connections itself, looks at the first byte, and passes
all bytes on to one of two unix sockets on which the server listens.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from contextlib import suppress
from typing import Final

import grpc
import grpc.aio

#: The first byte of every TLS connection, and of no other that gRPC takes.
_HANDSHAKE: Final = b"\x16"
_FIRST_BYTE_SECONDS_MAX: Final = 3.0
_READ_BYTES: Final = 65_536


class DualPortProxy:
    """Passes connections on to a server that has not started."""

    def __init__(self, server: grpc.aio.Server, credentials: grpc.ServerCredentials) -> None:
        self._directory = tempfile.mkdtemp(prefix="gossiper-")  # for this user only
        self._plain, self._secure = (f"{self._directory}/{name}" for name in ("plain", "tls"))
        server.add_insecure_port(f"unix:{self._plain}")
        server.add_secure_port(f"unix:{self._secure}", credentials)
        self._listeners: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()

    async def listen(self, address: str, port: int) -> int:
        """Listen on one more address; gives the port.

        Raises:
            OSError: the address cannot be used.
        """
        listener = await asyncio.start_server(self._connected, address, port)
        self._listeners.append(listener)
        bound: int = listener.sockets[0].getsockname()[1]
        return bound

    def refuse(self) -> None:
        """Take no more connections."""
        for listener in self._listeners:
            listener.close()

    async def close(self) -> None:
        """End all connections."""
        self.refuse()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)
        shutil.rmtree(self._directory, ignore_errors=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
        with suppress(OSError, TimeoutError, asyncio.CancelledError):  # the end of a connection is no news
            try:
                async with asyncio.timeout(_FIRST_BYTE_SECONDS_MAX):
                    first = await reader.read(1)
                    path = self._secure if first == _HANDSHAKE else self._plain
                    answers, server = await asyncio.open_unix_connection(path)
                try:
                    server.write(first)
                    ways = {asyncio.create_task(_pass_on(*way)) for way in ((reader, server), (answers, writer))}
                    try:
                        await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
                    finally:
                        for way in ways:
                            way.cancel()
                        await asyncio.gather(*ways, return_exceptions=True)
                finally:
                    server.close()
            finally:
                writer.close()


async def _pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_READ_BYTES):
        writer.write(data)
        await writer.drain()
