"""Buffers fetched rows in a temporary file, so that memory use does not depend on the size of the rows."""

from __future__ import annotations

import marshal
from collections.abc import Iterable, Sequence
from tempfile import SpooledTemporaryFile
from typing import Final, Self

from gossiper_tools.tablediff.errors import TableRejectedError
from gossiper_tools.tablediff.values import Converter, RawValue, Row, convert_row

#: The number of bytes that a spool keeps in memory before it moves to a file.
_MEMORY_BYTES_MAX: Final = 8 * 2**20
#: The 64-bit key of a row, its digest, and its values as the driver returned them.
RawRow = tuple[int, int, Sequence[RawValue]]


class RowSpool:
    """Rows by their 64-bit key. The file has no name and is readable only by this process."""

    def __init__(self, rows: Iterable[RawRow], parsers: Sequence[Converter]) -> None:
        """Consume ``rows``. The ``parsers`` are applied whenever a row is loaded.

        Raises:
            TableRejectedError: Two rows have the same key.
        """
        self._parsers = parsers
        self._file = SpooledTemporaryFile(_MEMORY_BYTES_MAX)  # noqa: SIM115 - close() closes it.
        self._entries: dict[int, tuple[int, int, int]] = {}
        offset = 0
        try:
            for key, digest, values in rows:
                if key in self._entries:
                    raise TableRejectedError("two rows have the same key; choose a unique key with --key")  # noqa: TRY301
                size = self._file.write(marshal.dumps(tuple(values)))
                self._entries[key] = (digest, offset, size)
                offset += size
        except BaseException:
            self.close()
            raise

    def __contains__(self, key: int) -> bool:
        return key in self._entries

    def get_digest(self, key: int) -> int | None:
        """Return the digest of a row, or None if there is no row with this key."""
        entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def get_size(self, key: int) -> int:
        """Return the size of a row in bytes, or 0 if there is no row with this key."""
        entry = self._entries.get(key)
        return 0 if entry is None else entry[2]

    def load(self, key: int) -> Row:
        """Return the values of a row."""
        _, offset, size = self._entries[key]
        self._file.seek(offset)
        return convert_row(self._parsers, marshal.loads(self._file.read(size)))  # noqa: S302 - We wrote these bytes.

    def find(self, key: int) -> Row | None:
        """Return the values of a row, or None if there is no row with this key."""
        return self.load(key) if key in self else None

    def close(self) -> None:
        """Delete the file."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
