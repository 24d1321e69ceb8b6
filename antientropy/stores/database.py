"""Calls the functions and the system table of an application's database for a row store. All methods block.

Besides the entries of :mod:`antientropy.stores.system_table`, the table has these, which are stored data too:

=================  ==========================================================================================
``metadata:NAME``  a metadata entry of the store in Base64, or ``-`` for none
``commit``         the number of the last commit, the checksum of the rows before it, and its changes
=================  ==========================================================================================

The rows and the table share no transaction, so a commit is announced before its rows are saved. A start thus knows
every state in which a crash can leave the rows, and notices any other. A row's *fingerprint* is the low half of its
digest. The checksum is the XOR of all fingerprints. A change is an old and a new fingerprint, with 0 for no row.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from base64 import b64decode, b64encode
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core.fields import decode_field, encode_field
from antientropy.core.rows import Row, RowBatch, RowDigests
from antientropy.errors import AntiEntropyError, StoreCorruptError, StoreError, StoreInUseError
from antientropy.limits import ROWS_PER_SLICE, VERSION_MAX
from antientropy.stores.system_table import read_store_id
from peerkit.files import FileLock, create_directory
from peerkit.user_directory import open_user_directory

_COMMIT_KEY: Final = "commit"
_SCAN_BATCH_ROWS: Final = 1_024
_CHANGED_MESSAGE: Final = (
    "scan() does not return the rows that the library has saved: another program or a column has changed them, scan() "
    "lags or omits some, or they were restored without the system table. Restore both from one backup, or empty both "
    "and let the other replicas fill them. Only if no other replica has the rows, accept them by deleting "
    f"{_COMMIT_KEY!r} from the system table; a changed row could otherwise overwrite its healthy copies"
)


def _encode_rows(rows: Sequence[Any]) -> RowBatch:
    """Return an application's rows as columns, in the given order, or raise ``TypeError`` or ``ValueError``."""
    if set(map(len, rows)) != {3}:
        raise ValueError("a row must be (key, version, value)")
    keys, versions, values = zip(*rows, strict=True)
    if set(map(type, versions)) != {int} or not 0 <= min(versions) <= max(versions) <= VERSION_MAX:
        raise ValueError("a version must be an int from 0 to 2**64 - 1")
    encoded_keys, encoded = [*map(encode_field, keys)], [b"" if each is None else encode_field(each) for each in values]
    tokens, column = np.fromiter(map(hashing.token_of, encoded_keys), np.uint64), np.array(versions, np.uint64)
    digests = hashing.row_digests(encoded_keys, column, np.array([each is None for each in values]), encoded)
    return RowBatch(encoded_keys, encoded, RowDigests(tokens, column, digests))


class Database:
    """An application's rows and system table. Every failure of theirs is raised as a ``StoreError``."""

    def __init__(self, functions: Mapping[str, Callable[..., Any]], system_table: Any) -> None:
        for name, function in functions.items():
            if not callable(function):
                raise TypeError(f"{name} must be a function, got {function!r}")
        if not all(hasattr(system_table, name) for name in ("get", "setdefault", "__setitem__")):
            raise TypeError("system_table needs the methods get, setdefault and __setitem__, as a dict has them")
        self._functions, self._table = functions, system_table
        self._loop: tuple[asyncio.AbstractEventLoop, int] | None = None
        self._file_lock: FileLock | None = None
        self._lock_path: Path
        self._metadata: dict[str, bytes | None] = {}
        self._uncertain_names: set[str] = set()
        """The metadata entries whose write has raised an exception. They must get their old value back."""
        self._commits: set[str | None] = set()
        """The values that the entry of the commit may have, unless somebody else has written it."""
        self.failure: str | None = None

    def use_running_loop(self) -> None:
        """Run the async functions on the event loop of the caller."""
        self._loop = asyncio.get_running_loop(), threading.get_ident()

    def claim(self, cluster_name: str) -> None:
        """Keep other processes of this user and machine out, or raise ``StoreInUseError`` or ``ConfigError``."""
        store_id = self._call("system_table", read_store_id, self._table, cluster_name)
        if self._file_lock is None or not self._file_lock.is_locked:
            self._metadata, self._uncertain_names, self.failure = {}, set(), None
            with suppress(OSError):  # Without a lock, a second process is still noticed at the next write.
                create_directory(directory := open_user_directory() / "stores")
                self._lock_path = directory / f"{hashing.token_of(store_id.encode()):016x}.lock"
                with suppress(BlockingIOError):
                    lock = FileLock(self._lock_path)
                    if self._lock_path.exists():  # Otherwise it was opened just before its last holder removed it.
                        self._file_lock = lock
                        return
                    lock.release()
                raise StoreInUseError("this database, or a copy, is in use by another store; give each process its own")

    def release(self) -> None:
        """Undo :meth:`claim`."""
        if self._file_lock is not None and self._file_lock.is_locked:
            with suppress(OSError):
                self._lock_path.unlink()
            self._file_lock.release()

    def _call(self, name: str, function: Callable[..., Any], *arguments: object) -> Any:
        try:
            result = function(*arguments)
            return self._wait(result) if inspect.isawaitable(result) else result
        except AntiEntropyError:
            raise
        except Exception as error:
            raise StoreError(f"{name} failed: {error!r:.300}") from error

    def _wait(self, awaitable: Awaitable[Any]) -> Any:
        async def run() -> Any:
            return await awaitable

        if self._loop is None or self._loop[1] == threading.get_ident():  # Virtual time has no worker threads.
            return asyncio.run(run())
        return asyncio.run_coroutine_threadsafe(run(), self._loop[0]).result()

    # --- rows ---

    def read(self, name: str, handle: Callable[[RowBatch], object], *arguments: object) -> None:
        """Pass the rows that the function ``name`` returns to ``handle``, some at a time."""

        def consume(rows: Iterable[Any] | AsyncIterable[Any] | Awaitable[Any]) -> Awaitable[None] | None:
            if isinstance(rows, AsyncIterable | Awaitable):
                return consume_async(rows)
            iterator = iter(rows)
            while batch := list(islice(iterator, _SCAN_BATCH_ROWS)):
                handle(_encode_rows(batch))
            return None

        async def consume_async(result: AsyncIterable[Any] | Awaitable[Any]) -> None:
            rows, batch = await result if isinstance(result, Awaitable) else result, []
            if isinstance(rows, AsyncIterable):
                async for row in rows:
                    batch.append(row)
                    if len(batch) == _SCAN_BATCH_ROWS:
                        consume(batch)
                        batch.clear()
                        await asyncio.sleep(0)
            consume(batch if isinstance(rows, AsyncIterable) else rows)

        self._call(f"{name}()", lambda: consume(self._functions[name](*arguments)))

    def get(self, keys: Sequence[bytes]) -> dict[bytes, tuple[Row, bytes]]:
        """Return each row that ``get`` finds for ``keys`` with its digest, by the key that it has in the database."""
        batches: list[RowBatch] = []
        for start in range(0, len(keys), ROWS_PER_SLICE):  # A statement takes a limited number of parameters.
            self.read("get", batches.append, [*map(decode_field, keys[start : start + ROWS_PER_SLICE])])
        batch = RowBatch.concatenate(batches)
        digests = np.frombuffer(hashing.digest_bytes(batch.headers.digests), "V16").tolist()
        return dict(zip(batch.keys, zip(batch.to_rows(), digests, strict=True), strict=True))

    def write(self, name: str, rows: Sequence[Row]) -> None:
        """Pass ``rows`` to ``save`` or ``drop``, unless there are none."""
        fields = [
            (decode_field(row.key), row.version, None if row.deleted else decode_field(row.value)) for row in rows
        ]
        if fields:
            self._call(f"{name}()", self._functions[name], fields)

    # --- the system table ---

    def _read_entry(self, key: str) -> str | None:
        value: str | None = self._call("system_table", self._table.get, key)
        return value

    def read_metadata(self, name: str) -> bytes | None:
        """Return a metadata entry, which only the first call reads from the table."""
        if name not in self._metadata:
            text = self._read_entry(f"metadata:{name}")
            self._metadata.setdefault(
                name, None if text in {None, "-"} else self._call("system_table", b64decode, text)
            )
        return self._metadata[name]

    def write_metadata(self, name: str, value: bytes | None) -> None:
        """Store a metadata entry. If that fails, it keeps its old value."""
        self.read_metadata(name)
        self._uncertain_names.add(name)
        text = "-" if value is None else b64encode(value).decode()
        self._call("system_table", self._table.__setitem__, f"metadata:{name}", text)
        self._metadata[name] = value
        self._uncertain_names.remove(name)

    def prepare_write(self) -> None:
        """Check that nobody else has used the database, and undo any write of metadata that has failed."""
        if self.failure is None and self._read_entry(_COMMIT_KEY) not in self._commits:
            self.failure = "another process has written to this database, or it was restored while in use; restart"
        if self.failure is not None:
            raise StoreInUseError(self.failure)
        for name in sorted(self._uncertain_names):
            self.write_metadata(name, self._metadata[name])

    def announce_commit(self, number: int, checksum: int, changes: Sequence[tuple[int, int]]) -> None:
        """Record a commit before its rows are saved."""
        text = f"{number} {checksum} {b64encode(np.array(changes or [(0, 0)], '>u8').tobytes()).decode()}"
        self._commits.add(text)
        self._call("system_table", self._table.__setitem__, _COMMIT_KEY, text)
        self._commits = {text}

    def verify_scan(self, fingerprints: NDArray[np.uint64]) -> int:
        """Return the number of the last complete commit, or raise ``StoreCorruptError`` for any foreign change."""
        self._commits = {text := self._read_entry(_COMMIT_KEY)}
        if text is None:
            return 0
        with suppress(ValueError):
            number, checksum, changes = text.split()
            old, new = np.frombuffer(b64decode(changes), ">u8").astype(np.uint64).reshape(-1, 2).T
            is_applied = np.isin(np.where(new == 0, old, new), fingerprints) == (new != 0)
            if np.bitwise_xor.reduce(np.concatenate([fingerprints, (old ^ new)[is_applied]])) == np.uint64(checksum):
                return int(number) if is_applied.all() else int(number) - 1
        raise StoreCorruptError(_CHANGED_MESSAGE)
