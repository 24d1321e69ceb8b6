"""The LMDB store keeps what it acknowledged, whatever happens to the process, and names what is wrong on disk."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from random import Random

import lmdb
import numpy as np
import pytest
from full_disk import files_of_at_most
from numpy.typing import NDArray

from antientropy import (
    LmdbRowStore,
    MemoryRowStore,
    Row,
    RowReader,
    StoreClosedError,
    StoreCorruptError,
    StoreError,
    StoreFullError,
    StoreInUseError,
    StoreReadOnlyError,
    TokenRange,
)
from antientropy.core import hashing
from antientropy.core.merkle import HashTree, Root
from antientropy.core.rows import RowDigests
from antientropy.limits import LMDB_READERS_MAX
from antientropy.stores import lmdb_files

Store = MemoryRowStore | LmdbRowStore
FULL = TokenRange.full()


def read_rows(reader: RowReader, token_range: TokenRange = FULL) -> list[Row]:
    """All rows with their values, through the digests."""
    tokens = RowDigests.concatenate([*reader.digests([token_range])]).tokens
    return list(reader.rows_at(np.unique(tokens).tolist()))


def rows_of(store: Store, token_range: TokenRange = FULL) -> list[Row]:
    reader = store.read()
    try:
        return read_rows(reader, token_range)
    finally:
        reader.close()


def columns_of(rows: list[Row]) -> RowDigests:
    return RowDigests.from_lists(
        [row.token for row in rows], [row.version for row in rows], [row.digest for row in rows]
    )


def root_of(rows: list[Row]) -> Root:
    """Hashing them again."""
    return HashTree.build(columns_of(rows), 1).root


def check_consistent(store: Store) -> None:
    """Digests, tombstones, counters and rows tell the same."""
    reader = store.read()
    rows = read_rows(reader)
    digests = RowDigests.concatenate([*reader.digests([FULL])])
    assert HashTree.build(digests, 1).root == root_of(rows)
    listed = RowDigests.concatenate([*reader.tombstones(2**64 - 1)])
    dead = [row for row in rows if row.deleted and row.version < 2**64 - 1]
    assert HashTree.build(listed, 2).equals(HashTree.build(columns_of(dead), 2))
    reader.close()
    assert store.row_count == len(rows)
    assert store.tombstone_count == sum(row.deleted for row in rows)
    assert store.version_max == max([row.version for row in rows], default=0)
    assert rows == sorted(rows, key=lambda row: (row.token, row.key))


def floors_at(version: int, **buckets: int) -> NDArray[np.uint64]:
    floors = np.full(256, version, np.uint64)
    for bucket, other in buckets.items():
        floors[int(bucket[1:])] = other
    return floors


# --- LMDB ---


WRITER = """
import sys
from antientropy import LmdbRowStore, Row

store = LmdbRowStore(sys.argv[1])
batch = 0
while True:
    rows = [Row(b"%d-%d" % (batch, number), batch + 1, b"v" * 200) for number in range(50)]
    rows.append(Row(b"hot", batch + 1, b"", deleted=batch % 2 == 0))
    store.apply(rows)
    print(batch, flush=True)
    batch += 1
"""


@pytest.mark.process
@pytest.mark.parametrize("acknowledged_min", [1, 7, 40])
def test_what_was_acknowledged_survives_sigkill(tmp_path: Path, acknowledged_min: int) -> None:
    """Method: a real process writes and reports each acknowledged batch; it is killed while it writes on."""
    writer = subprocess.Popen([sys.executable, "-c", WRITER, str(tmp_path)], stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None
    try:
        for _ in range(acknowledged_min):
            assert writer.stdout.readline()
        os.kill(writer.pid, signal.SIGKILL)
        acknowledged = acknowledged_min + len(writer.stdout.read().splitlines())
    finally:
        writer.kill()
        writer.wait()
        writer.stdout.close()
    with LmdbRowStore(tmp_path) as store:
        written: dict[int, int] = {}
        for row in rows_of(store):
            if row.key != b"hot":
                batch = int(row.key.split(b"-")[0])
                written[batch] = written.get(batch, 0) + 1
        assert set(written.values()) == {50}, "a torn batch"
        assert acknowledged <= len(written) <= acknowledged + 1
        hot = store.get(b"hot")
        assert hot is not None
        assert hot.version == len(written) == store.version_max
        check_consistent(store)
        assert store.apply([Row(b"hot", hot.version + 1, b"alive")]) == 1


def test_a_full_map_refuses_the_batch_and_the_store_stays_usable(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path, map_bytes_max=512 * 1024, durable=False) as store:
        store.apply([Row(b"small", 1, b"v")])
        with pytest.raises(StoreFullError, match="map_bytes_max") as caught:
            store.apply([Row(b"%d" % number, 1, b"v" * 10_000) for number in range(100)])
        assert "\n" not in str(caught.value)
        assert rows_of(store) == [Row(b"small", 1, b"v")]
        assert store.apply([Row(b"small", 2, b"w")]) == 1
        check_consistent(store)


LIMITED = """
import resource, sys
from antientropy import LmdbRowStore, Row, StoreError

store = LmdbRowStore(sys.argv[1])
store.apply([Row(b"small", 1, b"v")])
resource.setrlimit(resource.RLIMIT_FSIZE, (300_000, 300_000))
try:
    store.apply([Row(b"%d" % number, 1, b"v" * 10_000) for number in range(100)])
except StoreError as error:
    assert store.scan() == [Row(b"small", 1, b"v")]
    assert store.apply([Row(b"small", 2, b"w")]) == 1
    print(error)
"""


@pytest.mark.process
def test_a_failed_disk_write_refuses_the_batch_and_the_store_stays_usable(tmp_path: Path) -> None:
    """Method: a limit on file sizes makes the kernel itself refuse LMDB's write, in a process of its own."""
    done = subprocess.run(
        [sys.executable, "-B", "-c", LIMITED, str(tmp_path)], capture_output=True, text=True, check=False, timeout=50
    )
    assert done.returncode == 0, done.stderr
    assert "cannot write" in done.stdout
    with LmdbRowStore(tmp_path) as store:
        assert rows_of(store) == [Row(b"small", 2, b"w")]


def test_errors_of_a_full_disk_are_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """ENOSPC cannot be made without a disk of one's own; the translation is tested on LMDB's error itself."""
    from antientropy.stores.lmdb_files import translate_errors

    with pytest.raises(StoreFullError, match="no space left"), translate_errors(tmp_path, "write"):
        raise lmdb.DiskError("mdb_txn_commit")
    with pytest.raises(StoreReadOnlyError, match="cannot write"), translate_errors(tmp_path, "write"):
        raise lmdb.ReadonlyError("mdb_txn_begin")
    with pytest.raises(StoreFullError, match="no space left"), translate_errors(tmp_path, "write"):
        raise OSError(28, "No space left on device")
    short_write = lmdb.Error("mdb_txn_commit: Input/output error")
    monkeypatch.setattr(short_write, "code", 5, raising=False)
    with pytest.raises(StoreError, match="cannot write"), translate_errors(tmp_path, "write"):
        raise short_write
    monkeypatch.setattr("antientropy.stores.lmdb_files._DISK_FREE_BYTES_MIN", 2**62)
    with pytest.raises(StoreFullError, match="no space left"), translate_errors(tmp_path, "write"):
        raise short_write


def test_the_lock_file_has_no_holes(tmp_path: Path) -> None:
    """It is written through a memory map: without room on disk for it the process would end by SIGBUS."""
    with LmdbRowStore(tmp_path):
        status = (tmp_path / "lock.mdb").stat()
    assert status.st_blocks * 512 >= status.st_size > 64 * LMDB_READERS_MAX


@pytest.mark.parametrize("content", [b"", b"x"])
def test_no_room_for_the_lock_file_is_an_error(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "lock.mdb").write_bytes(content)
    with files_of_at_most(4096), pytest.raises(StoreFullError, match="no space left"):
        LmdbRowStore(tmp_path)
    assert (tmp_path / "lock.mdb").read_bytes() == content
    LmdbRowStore(tmp_path).close()


def test_a_file_in_place_of_the_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(StoreError, match="not a directory"):
            LmdbRowStore(path)


def test_a_read_only_directory_is_named(tmp_path: Path) -> None:
    """Permissions do not bind root, so a root test run takes another user's rights for a moment."""
    with tempfile.TemporaryDirectory() as parent:
        path = Path(parent) / "data"
        path.mkdir()
        Path(parent).chmod(0o755)
        path.chmod(0o555)
        was_root = os.geteuid() == 0
        try:
            if was_root:
                os.seteuid(65_534)
            with pytest.raises(StoreReadOnlyError, match="permissions"):
                LmdbRowStore(path)
            with pytest.raises(StoreReadOnlyError, match="cannot open"):
                LmdbRowStore(path / "below")
        finally:
            if was_root:
                os.seteuid(0)
            path.chmod(0o755)


def test_a_place_where_nothing_can_be_made() -> None:
    with pytest.raises(StoreError, match="cannot open"):
        LmdbRowStore("/proc/antientropy-test")


def test_damaged_and_foreign_files_are_refused(tmp_path: Path) -> None:
    (tmp_path / "garbage").mkdir()
    (tmp_path / "garbage" / "data.mdb").write_bytes(b"garbage " * 2_000)
    with pytest.raises(StoreCorruptError, match="not a usable row store"):
        LmdbRowStore(tmp_path / "garbage")
    with lmdb.open(str(tmp_path / "foreign"), max_dbs=5) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"not", b"ours")
    with pytest.raises(StoreCorruptError, match="not a row store"):
        LmdbRowStore(tmp_path / "foreign")
    LmdbRowStore(tmp_path / "future").close()
    with lmdb.open(str(tmp_path / "future"), max_dbs=5) as environment:
        meta = environment.open_db(b"meta")
        with environment.begin(write=True) as transaction:
            transaction.put(b"format", b"antientropy rows 9", db=meta)
    with pytest.raises(StoreCorruptError, match="unknown store format"):
        LmdbRowStore(tmp_path / "future")


def _overwrite(path: Path, change: Callable[[bytes], bytes]) -> None:
    with lmdb.open(str(path), max_dbs=5) as environment:
        database = environment.open_db(b"rows")
        with environment.begin(write=True, db=database) as transaction:
            place, stored = next(iter(transaction.cursor()))
            transaction.put(bytes(place), change(bytes(stored)))


def test_a_row_that_rotted_is_not_spread(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply([Row(b"k", 1, b"value")])
    _overwrite(tmp_path, lambda stored: stored[:-1] + b"!")
    with LmdbRowStore(tmp_path) as store, pytest.raises(StoreCorruptError, match="does not match its digest"):
        rows_of(store)


def test_a_row_without_a_header_is_refused(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply([Row(b"k", 1, b"value")])
    _overwrite(tmp_path, lambda stored: stored[:5])
    with LmdbRowStore(tmp_path) as store, pytest.raises(StoreCorruptError, match="shorter than its header"):
        rows_of(store)


def test_one_owner_at_a_time(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path), pytest.raises(StoreInUseError, match="in use"):
        LmdbRowStore(tmp_path)
    LmdbRowStore(tmp_path).close()


def test_a_forked_process_may_not_use_the_store_of_its_parent(tmp_path: Path) -> None:
    """It does not hold the lock, and the parent's index would not hear of its writes."""
    script = """
import os, sys
from antientropy import StoreError
from antientropy.stores.lmdb import LmdbRowStore
path = sys.argv[1]
store = LmdbRowStore(path)
if not os.fork():
    try:
        store.read()
    except StoreError as error:
        print(error, flush=True)
    store.close()
    os._exit(0)
os.wait()
store.read().close()
"""
    ran = subprocess.run([sys.executable, "-c", script, str(tmp_path)], capture_output=True, text=True, check=True)
    assert "process forked" in ran.stdout


def test_a_reader_moves_between_threads(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        store.apply([Row(b"%d" % number, 1, b"") for number in range(200)])
        reader = store.read()
        rows = reader.rows_at(sorted(Row(b"%d" % number, 1, b"").token for number in range(200)))
        found = [next(rows)]
        thread = threading.Thread(target=lambda: found.extend(rows))
        thread.start()
        thread.join()
        assert len(found) == 200
        reader.close()


@pytest.mark.parametrize("copied_bytes_max", [0, 1_000_000])
def test_lmdb_reads_ranges_and_single_tokens_in_chunks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copied_bytes_max: int
) -> None:
    """Method: small chunks and turns, keys that share tokens, ranges at random; a store in memory knows the answer."""
    monkeypatch.setattr(hashing, "token_of", lambda key: int(key) % 200 << int(key) % 7 * 8)
    monkeypatch.setattr(lmdb_files, "_COPIED_BYTES_MAX", copied_bytes_max)
    random = Random(copied_bytes_max)
    rows = [Row(b"%d" % number, 1, b"v") for number in range(900)]
    tokens = sorted({row.token for row in rows} | {random.getrandbits(64) for _ in range(30)})
    with LmdbRowStore(tmp_path, durable=False) as store:
        known = MemoryRowStore()
        for one in (store, known):
            one.apply(rows)
        for _ in range(50):
            chunk_rows_max = random.choice([1, 3, 50])
            monkeypatch.setattr(lmdb_files, "DIGESTS_PER_CHUNK_MAX", chunk_rows_max)
            monkeypatch.setattr(lmdb_files, "_SCAN_BATCH_ROWS_MIN", random.choice([1, 4]))
            monkeypatch.setattr(lmdb_files, "_LOOKUPS_PER_BATCH", random.choice([1, 4]))
            some = sorted(random.sample(tokens, 40))
            ranges = [
                TokenRange(first, first if random.random() < 0.7 else following - 1)
                for first, following in pairwise(some)
            ]
            chunks = [*store.read().digests(ranges)]
            assert {len(chunk) for chunk in chunks} <= set(range(1, chunk_rows_max + 1))
            found, wanted = (RowDigests.concatenate(parts) for parts in (chunks, [*known.read().digests(ranges)]))
            assert (found.tokens == wanted.tokens).all()
            assert sorted(found.digests.tolist()) == sorted(wanted.digests.tolist())


def test_lmdb_reads_many_rows_of_one_token_in_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Method: what was read before the reader was closed still comes."""
    monkeypatch.setattr(hashing, "token_of", lambda key: key[0])
    monkeypatch.setattr(lmdb_files, "_ROWS_PER_BATCH", 10)
    store = LmdbRowStore(tmp_path)
    rows = [
        Row(b"%c%02d" % (token, number), 1, b"value")
        for token, count in ((1, 3), (2, 37), (4, 10))
        for number in range(count)
    ]
    store.apply(rows)
    reader = store.read()
    assert list(reader.rows_at([0, 1, 2, 3, 4, 5])) == rows
    assert list(reader.rows_at([4])) == rows[40:]
    found = reader.rows_at([2])
    assert next(found) == rows[3]
    reader.close()
    for row in rows[4:13]:
        assert next(found) == row
    with pytest.raises(StoreClosedError):
        next(found)
    store.close()


def test_too_many_keys_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.stores.lmdb.ROWS_PER_READ_MAX", 2)
    with LmdbRowStore(tmp_path) as store, pytest.raises(StoreError, match="at most 2"):
        store.get_many([b"a", b"b", b"c"])


def test_format_1_is_brought_up(tmp_path: Path) -> None:
    rows = [Row(b"%d" % number, number, b"" if number % 5 == 0 else b"v", number % 5 == 0) for number in range(100)]
    with LmdbRowStore(tmp_path) as store:
        store.apply(rows)
    with lmdb.open(str(tmp_path), max_dbs=5) as environment:
        meta = environment.open_db(b"meta")
        databases = [environment.open_db(name) for name in (b"tombstones", b"marks", b"quarantine")]
        with environment.begin(write=True) as transaction:
            for database in databases:
                transaction.drop(database)
            transaction.delete(b"version_max", db=meta)
            transaction.put(b"format", b"antientropy rows 1", db=meta)
    for _ in range(2):
        with LmdbRowStore(tmp_path) as store:
            assert (store.row_count, store.tombstone_count, store.version_max) == (100, 20, 99)
            check_consistent(store)
    with LmdbRowStore(tmp_path) as store:
        assert store.purge(floors_at(100), 100) == 20


def test_a_data_file_that_was_cut_off_is_an_error_at_the_start(tmp_path: Path) -> None:
    """LMDB reads it through a memory map: whoever reads what is missing is killed by SIGBUS."""
    with LmdbRowStore(tmp_path) as store:
        store.apply([Row(b"%d" % number, 5, bytes(9_000)) for number in range(100)])
    file = tmp_path / "data.mdb"
    os.truncate(file, file.stat().st_size // 2)
    with pytest.raises(StoreCorruptError, match=r"data.mdb is truncated"):
        LmdbRowStore(tmp_path)
    os.truncate(file, 0)
    with pytest.raises(StoreCorruptError, match=r"data.mdb is empty"):
        LmdbRowStore(tmp_path)
    file.unlink()
    with LmdbRowStore(tmp_path) as store:
        assert store.row_count == 0
