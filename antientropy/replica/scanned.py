"""The replica of an application's own store, whose index is built from a scan for each repair."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

from antientropy.errors import StoreError
from antientropy.replica.indexed import Replica
from antientropy.stores.scanned import NOT_SCANNED_MESSAGE, ScannedStore
from antientropy.stores.spool import Spool


class ScannedReplica(Replica):
    """A replica that has rows and an index only from :meth:`scan` to :meth:`release`. All methods block."""

    is_scanned = True

    def __init__(self, store: ScannedStore) -> None:
        super().__init__(store)
        self._scanned_store = store
        store.subscribe(self._record_changes)

    def open(self) -> None:
        """Raise ``StoreError`` unless there is an index."""
        if not self.is_ready:
            raise StoreError(NOT_SCANNED_MESSAGE)

    def open_in_background(self) -> Future[None]:
        """Fail immediately, because only a scan can build the missing index."""
        raise StoreError(NOT_SCANNED_MESSAGE)

    def close(self) -> None:
        """Stop the worker thread, and delete the copy of the rows."""
        super().close()
        self._scanned_store.replace_copy(None)

    def scan(self, count_rows: Callable[[int], None]) -> None:
        """Replace the copy and the index with the application's current rows. No session may be open."""
        spool = self._scanned_store.copy_rows(count_rows)
        try:
            # The worker thread keeps a rebuild of the old index from overtaking this one.
            self._worker.submit(self._install, spool).result()
        except BaseException:
            spool.close()
            raise

    def release(self) -> None:
        """Delete the copy and the index. No session may be open."""
        self._worker.submit(self._install, None).result()

    def check_rows(self, count_rows: Callable[[int], None]) -> None:
        """Raise ``StoreError`` if the application's store lacks a row that was merged into it."""
        self._scanned_store.check_rows(count_rows)

    def to_application_key(self, key: bytes) -> bytes:
        """Return a key without the byte for its type."""
        return key[1:]

    def _install(self, spool: Spool | None) -> None:
        self._scanned_store.replace_copy(spool)
        if spool is None:
            self._index = None
        else:
            self._build_index(epoch=0, depth=None)
