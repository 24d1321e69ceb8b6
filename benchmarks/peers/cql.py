"""The few requests of Cassandra's native protocol, version 4, that a benchmark needs for a table of two blobs.

Unlike a driver, this calls only the node that it is given, and sends nothing in the background.
"""

import io
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

_ONE: Final = 1
_QUORUM: Final = 4

_PORT: Final = 9042
_TIMEOUT_SECONDS: Final = 120.0
_VERSION: Final = 4
#: The version, flags, stream, opcode and length of a frame.
_HEADER: Final = struct.Struct(">BBhBi")
_ERROR, _STARTUP, _QUERY, _PREPARE, _BATCH = 0x00, 0x01, 0x07, 0x09, 0x0D
_WARNING_FLAG: Final = 0x08
_SKIP_METADATA_FLAG: Final = 0x02
_UNLOGGED_BATCH: Final = b"\x01"
_PREPARED_STATEMENT: Final = b"\x01"


class CqlError(Exception):
    """Raised when a node rejects a request."""


def _encode_short(number: int) -> bytes:
    return number.to_bytes(2, "big")


def _encode_string(text: bytes) -> bytes:
    return _encode_short(len(text)) + text


def _encode_bytes(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def _read_number(body: io.BytesIO, size_bytes: int) -> int:
    return int.from_bytes(body.read(size_bytes), "big")


def _read_string(body: io.BytesIO) -> bytes:
    return body.read(_read_number(body, 2))


def _read_bytes(body: io.BytesIO) -> bytes:
    return body.read(_read_number(body, 4))


@contextmanager
def connect(host: str) -> Iterator[Session]:
    """Yield a session with the node at ``host``."""
    with socket.create_connection((host, _PORT), _TIMEOUT_SECONDS) as connection, connection.makefile("rwb") as stream:
        yield Session(stream)


class Session:
    """A connection that sends one request at a time."""

    def __init__(self, stream: io.BufferedRWPair) -> None:
        self._stream = stream
        self._call(_STARTUP, _encode_short(1) + _encode_string(b"CQL_VERSION") + _encode_string(b"3.0.0"))

    def execute(self, statement: str) -> None:
        """Run a statement that returns no rows."""
        self._query(statement)

    def select_pairs(self, statement: str) -> dict[bytes, bytes]:
        """Run a query for two columns at consistency ONE, and return the second column by the first."""
        body = self._query(statement)
        body.read(12)  # The kind of the result, its flags and the number of columns.
        return {_read_bytes(body): _read_bytes(body) for _ in range(_read_number(body, 4))}

    def execute_batch(self, statement: str, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        """Run a statement with two parameters for each of ``pairs``, as an unlogged batch at consistency QUORUM."""
        body = self._call(_PREPARE, _encode_bytes(statement.encode()))
        body.read(4)  # The kind of the result.
        prefix = _PREPARED_STATEMENT + _encode_string(_read_string(body)) + _encode_short(2)
        entries = b"".join(prefix + _encode_bytes(key) + _encode_bytes(value) for key, value in pairs)
        self._call(_BATCH, _UNLOGGED_BATCH + _encode_short(len(pairs)) + entries + _encode_short(_QUORUM) + b"\0")

    def _query(self, statement: str) -> io.BytesIO:
        return self._call(
            _QUERY, _encode_bytes(statement.encode()) + _encode_short(_ONE) + bytes([_SKIP_METADATA_FLAG])
        )

    def _call(self, opcode: int, request: bytes) -> io.BytesIO:
        self._stream.write(_HEADER.pack(_VERSION, 0, 0, opcode, len(request)) + request)
        self._stream.flush()
        _, flags, _, reply_opcode, length = _HEADER.unpack(self._stream.read(_HEADER.size))
        body = io.BytesIO(self._stream.read(length))
        if flags & _WARNING_FLAG:
            for _ in range(_read_number(body, 2)):
                _read_string(body)
        if reply_opcode == _ERROR:
            raise CqlError(f"error {_read_number(body, 4):#x}: {_read_string(body).decode()}")
        return body
