"""Scans an application's table, compares it with the index, and makes it match the index again (rule 1)."""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import batched, compress, islice
from typing import Any, Final, cast

import numpy as np
from numpy.typing import NDArray

from antientropy.core.fields import decode_field
from antientropy.core.row_index import RowIndex, build_records, get_digest, get_key, is_tombstone, to_digests
from antientropy.core.rows import Row, RowBatch, RowDigests
from antientropy.core.tokens import TokenRange
from antientropy.errors import RowRejectedError, StoreClosedError, StoreCorruptError, StoreError
from antientropy.limits import DIGESTS_PER_CHUNK_MAX, ROWS_PER_SLICE
from antientropy.stores.database import Database
from antientropy.stores.table.blame import REFUSED_ROWS_MAX
from antientropy.stores.table.state import Table, to_header
from antientropy.stores.table.writes import Writer
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: If a table has more rows than this at a start, and all of them are outdated, it is more likely another store's.
_OUTDATED_ROWS_MAX: Final = 16


def name_keys(keys: Collection[bytes]) -> str:
    """Return the first ten of the encoded ``keys`` for a message."""
    names = ", ".join(f"{decode_field(key)!r:.100}" for key in islice(keys, 10))
    return names + (f" and {len(keys) - 10:,} more" if len(keys) > 10 else "")


def load_table(database: Database, accept_changes: str) -> tuple[Table, int]:
    """Scan a table at a start, and return it with the number of its last commit, or raise ``StoreError``."""
    # The garbage collector skips arrays of objects, and numpy sorts tokens faster than Python sorts records.
    parts, headers, sizes = [np.empty(0, object)], list[RowDigests](), list[int]()

    def add(batch: RowBatch) -> None:
        parts.append(np.fromiter(build_records(batch), object, len(batch)))
        headers.append(batch.headers)
        sizes.append(batch.row_bytes)

    invalid_row = database.read("scan", add)
    columns, scanned = RowDigests.concatenate(headers), np.concatenate(parts)
    parts.clear()
    headers.clear()
    records = scanned[np.argsort(columns.tokens)].tolist()
    index = RowIndex.build(records, scanned[columns.tombstones].tolist(), sum(sizes))
    for position in np.flatnonzero(np.diff(np.sort(columns.tokens)) == 0).tolist():
        if (
            index.find(key := get_key(records[position + 1])) != records[position + 1]
            or records[position] == records[position + 1]
        ):
            raise StoreCorruptError(f"scan() has returned the key {decode_field(key)!r:.200} twice")
    fingerprints, commit = columns.digests[:, 1], database.read_commit()
    checksum, is_accepted = int(np.bitwise_xor.reduce(fingerprints)), database.is_new_name(accept_changes)
    count = commit.number if is_accepted or commit.checksum is None else commit.count_complete(fingerprints)
    if count is None:  # The last commit still vouches for its own rows.
        index = RowIndex.from_records(scanned[np.isin(fingerprints, commit.new)].tolist())
    elif invalid_row:
        raise StoreCorruptError(f"scan() has returned {invalid_row}")
    elif is_accepted:
        database.accept_changes(accept_changes, count, checksum)
    table = Table(database, index, checksum, is_verified=count is not None)
    if len(scanned):
        table.last_saved_key = get_key(scanned[columns.versions.argmax()])
    return table, commit.number if count is None else count


def _list_fingerprints(index: RowIndex) -> NDArray[np.uint64]:
    chunks = batched(index.iter_range(TokenRange.full()), DIGESTS_PER_CHUNK_MAX, strict=False)
    return RowDigests.concatenate([*map(to_digests, chunks)]).digests[:, 1]


class Audit:
    """Checks and restores the rows of one table. All methods block, and may raise ``StoreError``.

    Args:
        writer: The writer of the table.
        run_write: A function that calls its first argument with the others, under the write lock of the store.
    """

    def __init__(self, writer: Writer, run_write: Callable[..., Any]) -> None:
        self.table, self._blame, self._run_write = writer.table, writer.blame, run_write

    def _check_open(self) -> None:
        if self.table.is_closed:
            raise StoreClosedError("the store has been closed")

    def _run_locked[Result](self, step: Callable[[], Result]) -> Result:
        def run() -> Result:
            self._check_open()  # A restarted store has another table.
            return step()

        return cast("Result", self._run_write(run))

    def compare(self, count_rows: Callable[[int], object]) -> tuple[dict[bytes, int | None], int]:
        """Return the scanned version or None for each key that differs from the index, and the number of rows."""
        index, differences, seen = self.table.index, dict[bytes, int | None](), [np.empty(0, np.uint64)]
        expected = _list_fingerprints(index)
        known = np.sort(np.append(expected, ~np.uint64(0)))

        def add(batch: RowBatch) -> None:
            self._check_open()
            count_rows(len(batch))
            seen.append(fingerprints := batch.headers.digests[:, 1].copy())
            unknown = batch.take(known[np.searchsorted(known, fingerprints)] != fingerprints)
            differences.update(zip(unknown.keys, unknown.headers.versions.tolist(), strict=True))

        self.table.database.read("scan", add)
        if (is_missing := ~np.isin(expected, np.concatenate(seen))).any():
            missing_keys = map(get_key, compress(index.iter_range(TokenRange.full()), is_missing))
            differences = dict.fromkeys(missing_keys) | differences
        current = self._run_locked(lambda: self.table.index)  # The scan may have seen the writes since its start.
        unwritten = {key: version for key, version in differences.items() if index.find(key) == current.find(key)}
        return unwritten, sum(map(len, seen))

    def review(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return those ``keys`` for which ``get`` differs from the index. They become suspect, and the others not."""
        pages = batched(keys, ROWS_PER_SLICE, strict=False)
        return [key for page in pages for key in self._run_locked(partial(self.table.review, page))]

    def inspect(self, version_min: int) -> list[bytes]:
        """Make the keys that differ from the index suspect, unless most rows of the table are foreign.

        A row is not foreign if it has the indexed version, whatever its value, or a lower one from ``version_min`` on.

        Returns:
            The keys that differ in ``scan``, but not in ``get``.

        Raises:
            StoreError: The scan has failed.
            StoreCorruptError: The table is mostly foreign. It takes no write until a later call finds otherwise.
        """
        table = self.table
        table.database.needs_audit = False
        try:
            differences, row_count = self.compare(lambda _: None)
        except StoreError:
            table.database.needs_audit = True
            raise
        rejected_versions, outdated, foreign = set(table.rejected_versions.copy()), list[bytes](), list[bytes]()
        for key, version in differences.items():
            indexed = to_header(record).version if (record := table.index.find(key)) else -1
            if version is not None and version != indexed and version not in rejected_versions:
                (outdated if version_min <= version < indexed else foreign).append(key)
        if not table.is_recognized and len(outdated) + len(foreign) == row_count > _OUTDATED_ROWS_MAX:
            foreign += outdated
        if 2 * len(foreign) > row_count:
            table.refusal = (
                f"{len(foreign):,} of the {row_count:,} rows that scan() returns were not saved by this store, such as "
                f"{name_keys(foreign[:3])}, so the table is left as it is; check that the functions name the right "
                "table. If you have migrated all tables, restart with accept_changes. Otherwise remove those rows"
            )
            raise StoreCorruptError(table.refusal)
        table.refusal = ""
        table.suspects.update(differences)  # These need no further scan.
        return sorted(differences.keys() - self.review(differences))

    def adopt(self, records: list[bytes], *, is_complete: bool) -> bool:
        """Make ``records`` the index and return True, if they are known to be complete or match the checksum."""
        commit, index = self.table.database.read_commit(), RowIndex.from_records(records)
        fingerprints = _list_fingerprints(index)
        # A part of the last commit proves nothing, because its other rows may be the changed ones.
        if is_proven := is_complete or commit.count_complete(fingerprints) == commit.number:
            self.table.finish_write(index, int(np.bitwise_xor.reduce(fingerprints)))
        return is_proven

    def confirm(self, number: int) -> None:
        """Record the checksum of the adopted index as that of the commit ``number``."""
        self._run_locked(partial(self.table.database.announce_commit, number, self.table.checksum, []))
        self.table.is_verified = self.table.is_recognized = True

    def restore(self, keys: Sequence[bytes], copies: Iterable[Row] = ()) -> list[bytes]:
        """Save the indexed rows of those ``keys`` that differ, and return the keys for which there is no copy."""
        table, by_digest = self.table, {row.digest: row for row in copies}

        def find_row(key: bytes, record: bytes) -> Row | None:
            if is_tombstone(record):
                return Row(key, to_header(record).version, b"", deleted=True)
            rescued = table.rescued.get(key)
            return rescued[0] if rescued and rescued[1] == get_digest(record) else by_digest.get(get_digest(record))

        def save() -> list[bytes]:
            rows = {key: find_row(key, record) for key in table.review(keys) if (record := table.index.find(key))}
            saved = [*filter(None, rows.values())]
            refused = self._write(table.database.save, saved, "restored the missing, outdated or changed rows of %s")
            if not table.suspects.issuperset(keys):
                self._blame.forget_refused_copies()
            elif refused and not self._blame.save_own_row():
                self._blame.record_refused_copies(refused, f"the table does not keep the rows of {name_keys(refused)}")
            return [key for key, row in rows.items() if row is None]

        return self._run_locked(save)

    def remove(self, keys: Iterable[bytes]) -> None:
        """Drop the rows of those ``keys`` that the index lacks."""

        def drop(page: Sequence[bytes]) -> None:
            rows = [row for key, row in self.table.review(page).items() if row and not self.table.index.find(key)]
            self._write(self.table.database.drop, rows, "removed the rows of %s, which the store had not saved")

        for page in batched(keys, ROWS_PER_SLICE, strict=False):
            self._run_locked(partial(drop, page))

    def _write(self, write: Callable[[Sequence[Row]], None], rows: list[Row], message: str) -> list[bytes]:
        """Pass ``rows`` to ``save`` or ``drop``, log those that the table has taken, and return the other keys."""
        if not rows or self.table.refusal:
            return []
        self.table.database.prepare_write()
        try:
            self._blame.attempt(write, rows)
        except RowRejectedError:
            refused_count = 0
            for row in rows:  # The limit keeps the write lock short. The next attempt has another order.
                try:
                    write([row])
                except StoreError:
                    if (refused_count := refused_count + 1) == REFUSED_ROWS_MAX:
                        break
        wrong = self.table.review([row.key for row in rows])
        if done := [row.key for row in rows if row.key not in wrong]:
            logger.warning(message, name_keys(done))
        return [*wrong]
