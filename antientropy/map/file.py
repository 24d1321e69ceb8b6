"""The file of a shared map: one SQLite database, which all processes of a machine use at the same time.

SQLite does the locking and the crash recovery. No process owns any part of the file, so processes can come and go
freely. It uses the rollback journal, because a damaged write-ahead log would lose its last commits without an error.
"""

import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from antientropy.core.rows import Row
from antientropy.errors import MapError
from peerkit import system
from peerkit.files import create_directory, make_private
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: How long to wait for another process that is using the file. It holds the lock for one transaction.
_LOCK_TIMEOUT_SECONDS: Final = 10.0
_VERSION_BYTES: Final = 8
# A rank is the version followed by the digest, so ranks compare as rows do. An empty value is a tombstone.
_CREATE: Final = """
    CREATE TABLE cluster (name TEXT NOT NULL);
    CREATE TABLE entries (
        sequence INTEGER PRIMARY KEY AUTOINCREMENT, key BLOB NOT NULL UNIQUE, rank BLOB NOT NULL, value BLOB NOT NULL
    )
"""
_SAVE: Final = """
    INSERT OR REPLACE INTO entries (key, rank, value) SELECT :key, :rank, :value
    WHERE NOT EXISTS (SELECT 1 FROM entries WHERE key = :key AND rank >= :rank)
"""
_READ: Final = """
    SELECT sequence, CAST(key AS BLOB), CAST(rank AS BLOB), CAST(value AS BLOB) FROM entries
    WHERE sequence > ? ORDER BY sequence
"""


def _compute_rank(row: Row) -> bytes:
    return row.version.to_bytes(_VERSION_BYTES, "big") + row.digest


class MapFile:
    """One process's connection to the file of a map. All methods raise ``MapError``."""

    def __init__(self, path: Path, cluster_name: str, *, is_durable: bool = True) -> None:
        self.is_open, self._is_durable = False, is_durable
        self._path, self._cluster_name = path, cluster_name
        self._connection: sqlite3.Connection
        self._status: os.stat_result
        self._last_sequence: int

    def check_directory(self) -> None:
        """Create the directory, and check that the file could be created in it."""
        with self._translate_errors("create"):
            create_directory(self._path.parent)
            TemporaryDirectory(dir=self._path.parent).cleanup()

    def _create(self) -> None:
        """Create the file atomically, unless another process is faster. An empty file is then always a damaged one."""
        self.check_directory()
        with self._translate_errors("create"), TemporaryDirectory(dir=self._path.parent) as directory:
            draft = Path(directory, self._path.name)
            draft.touch(0o600)  # Other users must not read the rows. SQLite gives its journal the same mode.
            with closing(sqlite3.connect(draft)) as connection, connection:
                connection.executescript(_CREATE)
                connection.execute("INSERT INTO cluster VALUES (?)", [self._cluster_name])
            with suppress(FileExistsError):
                system.publish_file(draft, self._path)

    def open(self, *, may_create: bool) -> None:
        """Connect to the file and check it, unless it is already open, or is missing and must not be created."""
        if self.is_open:
            return
        with self._translate_errors("open"):
            try:
                self._path.lstat()
            except FileNotFoundError:
                if not may_create:
                    return
                self._create()
            if system.is_alias(self._path):  # Two maps would mix their rows, and reading a device can hang.
                raise MapError("storage", f"{self._path} names a device or the file of another map; rename this map")
            for suffix in "", "-journal":
                make_private(f"{self._path}{suffix}")
            self._status, self._last_sequence = self._path.stat(), 0
            uri = f"{self._path.as_uri()}?mode=rw"
            self._connection = sqlite3.connect(
                uri, timeout=_LOCK_TIMEOUT_SECONDS, isolation_level="IMMEDIATE", check_same_thread=False, uri=True
            )
            try:
                self._prepare()
            except BaseException:
                self._connection.close()
                raise
        self.is_open = True

    def close_if_deleted(self) -> bool:
        """Close the file and return True if its path no longer leads to it. SQLite would reject every write to it."""
        if not self.is_open:
            return False
        with self._translate_errors("read"), suppress(FileNotFoundError):
            if os.path.samestat(self._path.stat(), self._status):
                return False
        logger.warning(
            "%s was deleted or replaced, and is saved again; to reset a map, stop all members first", self._path
        )
        self.close()
        return True

    def _prepare(self) -> None:
        self._connection.execute(f"PRAGMA synchronous = {'EXTRA' if self._is_durable else 'OFF'}")
        ((verdict,),) = self._connection.execute("PRAGMA integrity_check(1)")
        if verdict != "ok":
            raise self._describe_damage(verdict)
        if not self._connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'cluster'").fetchall():
            raise self._describe_damage("it is empty, or is not the file of a map")
        name = self._cluster_name
        if not self._connection.execute("SELECT 1 FROM cluster WHERE name = ?", [name]).fetchall():
            raise MapError("storage", f"{self._path} does not belong to the cluster {name!r}; use another path")

    def read_new_rows(self) -> list[Row]:
        """Return the rows that any process has saved since the last call."""
        with self._translate_errors("read"):
            records = self._connection.execute(_READ, [self._last_sequence]).fetchall()
        rows = []
        for _, key, rank, value in records:
            if None in {key, rank, value}:
                raise self._describe_damage("an entry is incomplete")
            row = Row(key, int.from_bytes(rank[:_VERSION_BYTES], "big"), value, deleted=not value)
            # SQLite has no checksums, and a damaged row could win over the intact ones on all members.
            if _compute_rank(row) != rank:
                raise self._describe_damage("an entry does not match its checksum")
            rows.append(row)
        if records:
            self._last_sequence = records[-1][0]
        return rows

    def save(self, rows: Iterable[Row]) -> None:
        """Save those ``rows`` that win over the saved ones, in one durable transaction."""
        with self._translate_errors("write"), self._connection:
            records = ({"key": row.key, "rank": _compute_rank(row), "value": row.value} for row in rows)
            self._connection.executemany(_SAVE, records)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self.is_open:
            self.is_open = False
            self._connection.close()

    def _describe_damage(self, detail: object) -> MapError:
        return MapError(
            "storage",
            f"{self._path} is damaged: {detail}; stop the processes that use it and move it away, so that they fetch "
            "the map from other members, or restore a backup",
        )

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            raise MapError("storage", f"cannot {action} {self._path}: {error}") from error
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            raise self._describe_damage(error) from error


def copy_rows(source: Path, target: Path, cluster_name: str) -> None:
    """Merge the rows of ``source``, if it exists, into ``target``. This blocks."""
    with closing(MapFile(source, cluster_name)) as original, closing(MapFile(target, cluster_name)) as copy:
        original.open(may_create=False)
        if original.is_open:
            copy.open(may_create=True)
            copy.save(original.read_new_rows())
