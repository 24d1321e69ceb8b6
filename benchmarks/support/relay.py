"""A TCP relay that counts the bytes that it forwards."""

import asyncio


class Relay:
    """A proxy that forwards connections to a server and counts the bytes.

    Attributes:
        bytes_forwarded: The number of bytes forwarded in both directions.
    """

    def __init__(self) -> None:
        self.bytes_forwarded = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, port: int) -> str:
        """Start listening and return the relay's endpoint. The server is at ``port`` on 127.0.0.1."""

        def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.append(asyncio.create_task(self._connect(port, reader, writer)))

        server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _connect(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(self._forward(reader, server_writer), self._forward(server_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 18):
            self.bytes_forwarded += len(data)
            writer.write(data)
            await writer.drain()
        writer.close()
