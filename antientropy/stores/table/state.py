"""The index of an application's table, and the readers that check each row against it (rule 1)."""

import threading
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, groupby, islice, takewhile
from operator import itemgetter
from typing import Final
from weakref import WeakSet

from antientropy.core.fields import decode_field
from antientropy.core.row_index import HEADER, RowIndex, get_digest, get_key, get_size, to_digests
from antientropy.core.rows import Row, RowBatch, RowDigests
from antientropy.core.tokens import TokenRange
from antientropy.errors import StoreCorruptError, StoreError
from antientropy.limits import COPY_BATCH_BYTES, DIGESTS_PER_CHUNK_MAX, ROWS_PER_SLICE
from antientropy.stores.database import Database, Found, describe_invalid_row
from antientropy.stores.source import StoreReader
from antientropy.stores.transaction import RowHeader

#: The memory for the overwritten rows of one snapshot. Beyond it, reading such a row fails.
_KEPT_BYTES_MAX: Final = 64 * 1024 * 1024
_KEPT_ROW_BYTES: Final = 300
#: The number of rejected rows whose versions are remembered, in case a column has stored them under unknown keys.
_REJECTED_VERSIONS_MAX: Final = 10_000


def to_header(record: bytes) -> RowHeader:
    """Return the header of an index record."""
    token, version, digest, _ = HEADER.unpack_from(record)
    return RowHeader(token, get_key(record), version, digest)


def is_found(found: Found, key: bytes, record: bytes | None) -> bool:
    """Return True if ``key`` has the row of ``record``, or if both have none."""
    return key not in found if record is None else key in found and found[key][1] == get_digest(record)


def take_page(records: Iterator[bytes]) -> list[bytes]:
    """Return the next records whose rows may be read together."""
    page, size_bytes = list[bytes](), 0
    while size_bytes < COPY_BATCH_BYTES and len(page) < ROWS_PER_SLICE and (record := next(records, None)):
        page.append(record)
        size_bytes += get_size(record)
    return page


def explain_mismatch(record: bytes, found: Found, keys: Iterable[bytes]) -> str:
    """Return the likely reason why ``found``, which ``get`` has returned for ``keys``, lacks the row of ``record``."""
    header = to_header(record)
    name = f"the key {decode_field(header.key)!r:.200}"
    if header.key not in found and (others := found.keys() - set(keys)):
        return f"{name} came back as {decode_field(min(others))!r:.200}; its column must keep the type and the spelling"
    if header.key in found and (problem := describe_invalid_row(found[header.key][0].value)):
        return f"the row of {name} came back as {problem}; its columns must keep the type"
    if header.key not in found or found[header.key][0].version < header.version:
        return (
            f"get() lacks the last row of {name}: it lags, save() does not commit, a column has changed the key or the "
            "version, or another program removed the row"
        )
    return f"the row of {name} is not the one that was saved: a column's type or another program has changed it"


class Table:
    """The rows that a table must have, and the known differences from them. A store creates one at each start."""

    def __init__(self, database: Database, index: RowIndex, checksum: int, *, is_verified: bool) -> None:
        self.database, self.index, self.checksum = database, index, checksum
        self.is_verified = is_verified
        """False if the rows had a foreign change at the start. The index is then incomplete until peers rebuild it."""
        self.is_recognized = is_verified or index.row_count > 0
        """Whether the table had a row of the last commit at the start, and thus is not another store's."""
        self.is_closed, self.last_saved_key = False, b""
        self.suspects: set[bytes] = set()
        """The keys at which the table may differ from the index."""
        self.refusal = ""
        """The reason why no row may be written, if most of the table is foreign."""
        self.rescued: dict[bytes, tuple[Row, bytes]] = {}
        """The indexed rows that the library itself has overwritten, and has not been able to save again."""
        self.rejected_versions = deque[int](maxlen=_REJECTED_VERSIONS_MAX)
        self._replacing: Found = {}
        self._readers, self._lock = WeakSet[TableReader](), threading.Lock()

    def suspect(self, keys: Collection[bytes]) -> None:
        """Record that the table may differ from the index at ``keys``."""
        if not self.suspects.issuperset(keys):
            self.database.needs_audit = True
            self.suspects.update(keys)

    def clear(self, keys: Iterable[bytes]) -> None:
        """Record that the table matches the index at ``keys``."""
        for key in keys:
            self.suspects.discard(key)
            self.rescued.pop(key, None)

    def review(self, keys: Sequence[bytes]) -> dict[bytes, Row | None]:
        """Return what the table has at those ``keys`` where it differs from the index. Hold the write lock."""
        found = self.database.get(keys)
        wrong = [key for key in keys if not is_found(found, key, self.index.find(key))]
        self.clear(set(keys).difference(wrong))
        self.suspect(wrong)
        return {key: found[key][0] if key in found else None for key in wrong}

    def open_reader(self) -> TableReader:
        """Return a snapshot of the rows."""
        with self._lock:
            self._readers.add(reader := TableReader(self, self._replacing))
        return reader

    def start_write(self, old_rows: Found) -> None:
        """Keep the indexed rows that a write may overwrite, for the open readers and for those that open meanwhile."""
        with self._lock:
            self._replacing = old_rows
            for reader in self._readers:
                reader.keep(old_rows)

    def finish_write(self, index: RowIndex, checksum: int) -> None:
        """Make ``index`` the index of all later readers."""
        with self._lock:
            self.index, self.checksum, self._replacing = index, checksum, {}


class TableReader(StoreReader):
    """A snapshot of the index, and the rows that have been overwritten since."""

    def __init__(self, table: Table, replacing: Found) -> None:
        super().__init__()
        self.index, self._table, self._replacing = table.index, table, replacing
        self._kept: dict[bytes, tuple[Row, bytes]] = {}
        self._kept_bytes = 0

    def keep(self, found: Found) -> None:
        """Keep those rows of ``found`` that belong to this snapshot."""
        for key, entry in found.items():
            if (
                not self._is_closed
                and self._kept_bytes < _KEPT_BYTES_MAX
                and is_found(found, key, self.index.find(key))
            ):
                self._kept[key] = entry
                self._kept_bytes += len(key) + len(entry[0].value) + _KEPT_ROW_BYTES

    def load(self, records: Iterator[bytes]) -> Iterator[Row]:
        """Yield the row of each record, or raise ``StoreCorruptError`` for the first one that the table lacks."""
        while page := take_page(records):
            self._check_open()
            found = self._table.database.get(keys := [*map(get_key, page)])
            for key, record in zip(keys, page, strict=True):
                for source in (found, self._kept, self._replacing, self._table.rescued):
                    if (entry := source.get(key)) and entry[1] == get_digest(record):
                        yield entry[0]
                        break
                else:
                    if self._is_closed or self._kept_bytes >= _KEPT_BYTES_MAX:
                        raise StoreError("too many rows were written while a snapshot was open; try again")
                    self._table.suspect([key])
                    raise StoreCorruptError(explain_mismatch(record, found, keys))

    def iter_records(self, token_range: TokenRange) -> Iterator[bytes]:
        """Return the records of a range, ordered by token and key."""
        groups = groupby(self.index.iter_range(token_range), itemgetter(slice(8)))
        return chain.from_iterable(sorted(group, key=get_key) for _, group in groups)

    def _split(self, records: Iterator[bytes]) -> Iterator[RowDigests]:
        self._check_open()
        while chunk := to_digests(islice(records, DIGESTS_PER_CHUNK_MAX)):
            yield chunk
            self._check_open()

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Return the digests of the rows in ``ranges``."""
        return self._split(chain.from_iterable(map(self.index.iter_range, ranges)))

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Return the digests of the tombstones below ``before_version``."""
        return self._split(
            takewhile(lambda each: to_header(each).version < before_version, self.index.iter_tombstones())
        )

    def batch_at(self, tokens: Sequence[int]) -> RowBatch:
        """Return the rows at the first of ``tokens``."""
        self._check_open()
        records, size_bytes = [], 0
        for token in tokens:
            for record in sorted(self.index.iter_range(TokenRange(token, token)), key=get_key):
                records.append(record)
                size_bytes += get_size(record)
            if size_bytes >= COPY_BATCH_BYTES:
                break
        values = [row.value for row in self.load(iter(records))]
        return RowBatch([*map(get_key, records)], values, to_digests(records))

    def scrub(self, token_range: TokenRange) -> int:
        """Read the rows of a range, and return their number."""
        return sum(1 for _ in self.load(self.index.iter_range(token_range)))

    def _release(self) -> None:
        self._kept, self._replacing = {}, {}
