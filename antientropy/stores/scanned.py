"""Presents an application's own store to the repair service, as a temporary copy of its rows.

A repair works on the copy, as Cassandra validates a snapshot. These rules hold:

1. Only a scan that has reached its end becomes the copy. Without a copy, the store fails instead of appearing empty.
2. A row enters the copy only after ``merge`` has accepted it, so a failed write cannot pass for a repaired row.
3. A repair merges only rows with a higher version than the scanned one. Another value with the same version is
   rejected, because a tie-break would spread a damaged value half of the time.
4. A later scan must show one merged row unchanged, and none older or damaged. A ``merge`` that does not commit, or a
   trigger that changes versions, would otherwise go unnoticed. The other rows may have expired. Nothing is left to
   check if later writes have replaced all of them, as happens to a few busy keys.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Sequence
from typing import Final

from antientropy.core.rows import Changes, Row
from antientropy.errors import RowRejectedError, StoreError
from antientropy.limits import VALUE_BYTES_MAX
from antientropy.stores.application import LOG_HINT, ApplicationStore, decode_field, run_blocking
from antientropy.stores.base import RowHeader, check_row, list_changes
from antientropy.stores.spool import Spool, SpoolReader, SpoolRow
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: How long ``merge`` may fail without a success before the store counts as failed, and not just some of the rows.
MERGE_FAILING_SECONDS_MAX: Final = 10.0
#: The number of rejected rows that are logged per scan. The result of a repair names only the first few.
ROWS_LOGGED_MAX: Final = 1_000
NOT_SCANNED_MESSAGE: Final = "the rows have not been scanned for this repair; run the repair again"


class _MergeCheck:
    """Compares the rows of a scan with those that were merged, by rule 4."""

    def __init__(self, merged: dict[bytes, tuple[int, int]]) -> None:
        self._merged = merged
        self._unchanged_count = self._replaced_count = self._wrong_count = 0
        self._wrong_key = b""

    def add(self, rows: list[SpoolRow]) -> None:
        for key, version, value in rows:
            if key not in self._merged:
                continue
            merged_version, value_hash = self._merged[key]
            has_same_value = hash(value) == value_hash
            if version > merged_version:
                # Another value shows a later write. The same value with a new version is what a trigger leaves.
                self._replaced_count += not has_same_value
            elif version == merged_version and has_same_value:
                self._unchanged_count += 1
            else:
                self._wrong_count += 1
                self._wrong_key = key

    def describe_problem(self) -> str:
        if self._wrong_count:
            return (
                f"{self._wrong_count:,} merged row(s), such as {decode_field(self._wrong_key)!r}, came back older or "
                "with a conflicting value; merge() must commit newer rows unchanged"
            )
        if not self._unchanged_count and self._replaced_count < len(self._merged):
            return (
                f"none of {len(self._merged):,} merged row(s), such as {decode_field(min(self._merged))!r}, came back "
                "unchanged from scan(): merge() may lack a commit, a trigger, auto_now or a later write may have "
                "changed the version, or the rows have expired"
            )
        return ""


def _check_rows(rows: Sequence[Row]) -> Sequence[Row]:
    for row in rows:
        check_row(row)
    return rows


class ScannedStore:
    """The rows of the last scan, and those that were merged since. Only a repair writes to it, with :meth:`merge`.

    Args:
        application: The application's store.
        listener: A function that receives the changes of each merge before a snapshot can contain them.
    """

    value_bytes_max: Final = VALUE_BYTES_MAX

    def __init__(self, application: ApplicationStore, listener: Callable[[Changes], None]) -> None:
        self._lock = threading.RLock()
        self._listener = listener
        self._application = application
        self._spool: Spool | None = None
        self._unchecked: dict[bytes, tuple[int, int]] = {}
        """The version and the hash of the value of each merged row that no check has covered yet, by key."""
        self._has_failed_check = False
        self._failing_since = math.inf
        self._logged_count = 0
        self.rejection_count = 0
        """The number of times that ``merge`` has failed for a single row."""

    # --- scanning ---

    async def copy_rows(self, count_rows: Callable[[int], None]) -> Spool:
        """Scan the application's store into a new copy for :meth:`replace_copy`, or raise ``StoreError``."""
        spool = Spool()
        try:
            await self._application.scan(spool.add, count_rows)
            duplicate_key = await run_blocking(spool.sort)
            if duplicate_key is None:
                return spool
        except BaseException:
            spool.close()
            raise
        spool.close()
        raise StoreError(f"scan() returned the key {decode_field(duplicate_key)!r:.200} twice; skip repeated keys")

    def replace_copy(self, spool: Spool | None) -> None:
        """Delete the copy, and use ``spool`` instead. The listener is not notified."""
        with self._lock:
            if self._spool is not None:
                self._spool.close()
            self._spool = spool
            self._failing_since, self._logged_count = math.inf, 0
            # Missing rows have been reported, and the new copy no longer claims to have them.
            if spool is None or self._has_failed_check:
                self._unchecked, self._has_failed_check = {}, False

    async def check_merged_rows(self, count_rows: Callable[[int], None]) -> None:
        """Scan again if rows were merged, and raise ``StoreError`` unless that shows that ``merge`` works."""
        if not self._unchecked:
            return
        check = _MergeCheck(self._unchecked)
        await self._application.scan(check.add, count_rows)
        problem = check.describe_problem()
        self._has_failed_check = bool(problem)
        if problem:  # The rows stay unchecked, because a concurrent repair has compared the same copy.
            raise StoreError(problem)
        self._unchecked = {}

    # --- merging ---

    async def merge(self, rows: Sequence[Row]) -> int:
        """Pass the rows that are newer than the copy to the application, and then add them to the copy.

        Returns:
            The number of those rows.

        Raises:
            RowRejectedError: A row conflicts, or ``merge`` failed. The repair then tries each half of the rows.
            StoreError: ``merge`` keeps failing, or the copy cannot be used.
        """
        newer_rows, _ = await run_blocking(lambda: self._select_newer(_check_rows(rows)))
        if newer_rows:
            await self._call_merge(newer_rows)
            await run_blocking(self._add_to_copy, newer_rows)
        return len(newer_rows)

    def _select_newer(self, rows: Sequence[Row]) -> tuple[list[Row], list[RowHeader]]:
        """Return the rows that are newer than those of the copy, and the headers that they would replace."""
        with self._lock:
            headers = self._get_spool().get_headers(rows)
        newer_rows = []
        for row in rows:
            stored = headers.get(row.key)
            if stored is None or row.version > stored.version:
                newer_rows.append(row)
            elif row.version == stored.version and row.digest != stored.digest:
                self._log_rejection(rows, f"conflict at version {row.version}")
                raise RowRejectedError(
                    f"conflict: another replica has a different value with the same version {row.version}; "
                    "write the right value with a higher version"
                )
        return newer_rows, [headers[row.key] for row in newer_rows if row.key in headers]

    def _add_to_copy(self, rows: Sequence[Row]) -> None:
        with self._lock:
            # A repeated stream or a new scan may have changed the copy while the application merged the rows.
            newer_rows, replaced = self._select_newer(rows)
            if not newer_rows:
                return
            self._get_spool().put(newer_rows, replaced)
            self._unchecked.update((row.key, (row.version, hash(row.value))) for row in newer_rows)
            added = [RowHeader(row.token, row.key, row.version, row.digest) for row in newer_rows]
            self._listener(list_changes(added, replaced))

    async def _call_merge(self, rows: list[Row]) -> None:
        error = await self._application.merge([(row.key, row.version, row.value) for row in rows])
        if error is None:
            self._failing_since = math.inf
            return
        # A database that is down must not be called once for every row.
        now = asyncio.get_running_loop().time()
        self._failing_since = min(self._failing_since, now)
        if now - self._failing_since >= MERGE_FAILING_SECONDS_MAX:
            logger.error("keyspace %s: merge() keeps failing", self._application.keyspace, exc_info=error)
            key = decode_field(rows[0].key)
            raise StoreError(f"merge() keeps failing, last at the key {key!r}: {error!r:.300} {LOG_HINT}")
        if len(rows) == 1:
            self.rejection_count += 1
        self._log_rejection(rows, f"merge() raised {error!r:.300}", error)
        raise RowRejectedError(f"merge() raised {error!r} {LOG_HINT}")

    def _log_rejection(self, rows: Sequence[Row], reason: str, error: BaseException | None = None) -> None:
        """Log a row once the repair has isolated it. Only the first gets a traceback."""
        if len(rows) == 1 and self._logged_count < ROWS_LOGGED_MAX:
            keyspace, key = self._application.keyspace, decode_field(rows[0].key)
            traceback = None if self._logged_count else error
            logger.warning("keyspace %s: cannot repair the key %r: %s", keyspace, key, reason, exc_info=traceback)
            self._logged_count += 1

    # --- reading ---

    def _get_spool(self) -> Spool:
        if self._spool is None:
            raise StoreError(NOT_SCANNED_MESSAGE)
        return self._spool

    def read(self, on_open: Callable[[], None] = lambda: None) -> SpoolReader:
        """Open a snapshot of the copy, and call ``on_open`` before another merge can change the copy."""
        with self._lock:
            reader = SpoolReader(self._get_spool())
            on_open()
            return reader

    @property
    def row_count(self) -> int:
        """The number of rows in the copy."""
        spool = self._spool
        return 0 if spool is None else sum(map(len, spool.parts))

    @property
    def stored_bytes(self) -> int:
        """The size of the copy."""
        spool = self._spool
        return 0 if spool is None else spool.size_bytes
