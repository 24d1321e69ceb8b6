"""Serves TLS and plaintext on the same port while a running cluster migrates to TLS.

A gRPC port supports only one of the two. This proxy therefore accepts connections itself, inspects the first byte, and
forwards the traffic to one of two Unix sockets on which the gRPC server listens.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import tempfile
from contextlib import suppress
from typing import Final

import grpc
import grpc.aio

#: The first byte of a TLS handshake. No plaintext gRPC connection starts with it.
_TLS_HANDSHAKE_BYTE: Final = b"\x16"
_FIRST_BYTE_TIMEOUT_SECONDS: Final = 3.0
_READ_CHUNK_BYTES: Final = 65_536


class DualPortProxy:
    """A proxy that forwards TLS and plaintext connections to a gRPC server. Create it before starting the server."""

    def __init__(self, server: grpc.aio.Server, credentials: grpc.ServerCredentials) -> None:
        self._directory = tempfile.mkdtemp(prefix="gossiper-")  # Only the current user can access it.
        self._plaintext_path, self._tls_path = (f"{self._directory}/{name}" for name in ("plain", "tls"))
        server.add_insecure_port(f"unix:{self._plaintext_path}")
        server.add_secure_port(f"unix:{self._tls_path}", credentials)
        self._listeners: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()

    async def listen(self, address: str, port: int) -> int:
        """Listen on an additional address.

        Returns:
            The port that was bound.

        Raises:
            OSError: If the address cannot be bound.
        """
        listener = await asyncio.start_server(self._handle_connection, address, port)
        self._listeners.append(listener)
        bound_port: int = listener.sockets[0].getsockname()[1]
        return bound_port

    def stop_accepting(self) -> None:
        """Stop accepting new connections."""
        for listener in self._listeners:
            listener.close()

    async def close(self) -> None:
        """Close all connections and remove the Unix sockets."""
        self.stop_accepting()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)
        shutil.rmtree(self._directory, ignore_errors=True)

    async def _connect(self, path: str, caller: tuple[str, int]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the server from a socket that is named after the caller's address.

        The server sees that name as the peer. Otherwise all callers would share one entry in its logs and its limits.

        Returns:
            The streams of the connection.
        """
        backend = socket.socket(socket.AF_UNIX)
        try:
            backend.setblocking(False)
            name = f"{self._directory}/{caller[0]}:{caller[1]}"
            with suppress(OSError):  # The name may be too long for a socket.
                backend.bind(name)
                os.unlink(name)  # noqa: PTH108 - the socket keeps its name
            await asyncio.get_running_loop().sock_connect(backend, path)
            return await asyncio.open_unix_connection(sock=backend)
        except BaseException:
            backend.close()
            raise

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is not None:
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)
        with suppress(OSError, TimeoutError, asyncio.CancelledError):  # A dropped connection is not worth logging.
            try:
                async with asyncio.timeout(_FIRST_BYTE_TIMEOUT_SECONDS):
                    first_byte = await reader.read(1)
                    path = self._tls_path if first_byte == _TLS_HANDSHAKE_BYTE else self._plaintext_path
                    backend_reader, backend_writer = await self._connect(path, writer.get_extra_info("peername"))
                try:
                    backend_writer.write(first_byte)
                    forwarders = {
                        asyncio.create_task(_forward(*direction))
                        for direction in ((reader, backend_writer), (backend_reader, writer))
                    }
                    try:
                        await asyncio.wait(forwarders, return_when=asyncio.FIRST_COMPLETED)
                    finally:
                        for direction in forwarders:
                            direction.cancel()
                        await asyncio.gather(*forwarders, return_exceptions=True)
                finally:
                    backend_writer.close()
            finally:
                writer.close()


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_READ_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
