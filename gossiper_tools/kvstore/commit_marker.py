"""A file next to the row store that records its last transaction, so that a restored backup is always recognized."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Final

from antientropy.errors import StoreError

#: The name of the file in the data directory.
MARKER_NAME: Final = "rows.transaction"
#: The file has a fixed size, so that an update needs no new disk space.
_DIGITS: Final = 20


class CommitMarker:
    """The number of the last transaction that was acknowledged to a peer or a client.

    Updates are not flushed, because that would double the cost of a commit. They survive a crash of the process. After
    a power failure the number may be too low, but it is never too high.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._transaction_id = 0
        self._lock = threading.Lock()

    def is_ahead_of(self, transaction_id: int) -> bool:
        """Return True if a later transaction was recorded, or if the file is missing or damaged."""
        try:
            return int(self._path.read_bytes()) > transaction_id
        except (OSError, ValueError):
            return True

    def reset(self, transaction_id: int) -> None:
        """Create the file durably, with ``transaction_id`` even if that is lower than before.

        Raises:
            StoreError: The file cannot be written.
        """
        with self._lock:
            self._write(transaction_id, is_durable=True)

    def advance(self, transaction_id: int) -> None:
        """Record ``transaction_id`` unless a later one has been recorded.

        Raises:
            StoreError: The file cannot be written.
        """
        with self._lock:
            if transaction_id > self._transaction_id:
                self._write(transaction_id, is_durable=False)

    def _write(self, transaction_id: int, *, is_durable: bool) -> None:
        try:
            with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=0) as file:
                file.write(b"%0*d" % (_DIGITS, transaction_id))
                if is_durable:
                    file.truncate()
                    os.fsync(file.fileno())
            if is_durable:
                directory = os.open(self._path.parent, os.O_RDONLY)
                try:
                    os.fsync(directory)
                finally:
                    os.close(directory)
        except OSError as error:
            raise StoreError(f"cannot write {self._path}: {error.strerror}") from None
        self._transaction_id = transaction_id
