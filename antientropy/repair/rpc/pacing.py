"""Splits large messages into pieces, so that a stream never fills the buffers of a slow link.

Everything else waits behind the queued data: heartbeats, keepalive pings, gossip and client requests. A megabyte takes
16 s at 512 kbit/s, after which all of them have timed out, although the link works. HTTP/2 flow control admits one
window plus the message that is being read. The transport keeps the window small, and a :class:`Pacer` keeps the message
small enough to cross the link in about half a second. Each piece also counts as progress, and renews the lease.
"""

import asyncio
from collections.abc import Iterator

from antientropy.errors import PeerMessageError
from antientropy.limits import PIECE_BYTES_MAX, PIECE_BYTES_MIN, PIECE_SECONDS
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.options import MESSAGE_BYTES_MAX


class Pacer:
    """Chooses the size of the pieces of one stream, from the time that the previous ones took to send."""

    def __init__(self) -> None:
        self._piece_bytes = PIECE_BYTES_MIN

    def split(self, data: bytes) -> Iterator[tuple[bytes, bool]]:
        """Yield each piece of ``data``, and whether it is the last. Send a piece before taking the next one."""
        clock = asyncio.get_running_loop().time
        start, is_last = 0, False
        while not is_last:
            piece, started_at = data[start : start + self._piece_bytes], clock()
            start += len(piece)
            is_last = start == len(data)
            yield piece, is_last
            if clock() - started_at > PIECE_SECONDS:
                self._piece_bytes = max(PIECE_BYTES_MIN, self._piece_bytes // 2)
            else:
                # The size follows the piece that was sent, because a short one proves nothing about the link.
                self._piece_bytes = min(PIECE_BYTES_MAX, max(self._piece_bytes, len(piece) * 3 // 2))

    def split_chunk(self, chunk: pb.RowColumns) -> Iterator[pb.RowColumns]:
        """Yield a chunk of rows as :meth:`split` does. Only its last piece has the columns."""
        for piece, is_last in self.split(chunk.content):
            yield pb.RowColumns(columns=chunk.columns if is_last else b"", content=piece)


class Assembler:
    """Joins the pieces of one stream."""

    def __init__(self) -> None:
        self._data = bytearray()

    def add(self, piece: bytes, *, is_last: bool) -> bytes | None:
        """Return the joined data if this is its last piece, and None otherwise.

        Raises:
            PeerMessageError: The data is too large, or the piece is so small that a peer could prolong the stream.
        """
        if not is_last and len(piece) < PIECE_BYTES_MIN:
            raise PeerMessageError(f"invalid piece: expected at least {PIECE_BYTES_MIN} bytes, got {len(piece)}")
        if len(self._data) + len(piece) > MESSAGE_BYTES_MAX:
            raise PeerMessageError(f"the pieces of a message exceed {MESSAGE_BYTES_MAX} bytes")
        self._data += piece
        if not is_last:
            return None
        data, self._data = bytes(self._data), bytearray()
        return data

    def add_chunk(self, piece: pb.RowColumns) -> pb.RowColumns | None:
        """Return the joined chunk of rows if this is its last piece, as :meth:`add` does."""
        content = self.add(piece.content, is_last=bool(piece.columns))
        return None if content is None else pb.RowColumns(columns=piece.columns, content=content)

    def finish(self) -> None:
        """Check the end of the stream.

        Raises:
            PeerMessageError: The last piece of a message is missing.
        """
        if self._data:
            raise PeerMessageError("the stream ended before the last piece of a message")
