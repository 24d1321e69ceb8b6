"""A snapshot shows the digests of its moment, although it keeps no reader open."""

from contextlib import closing
from pathlib import Path
from random import Random

import numpy as np
import pytest

from antientropy import LmdbRowStore, MemoryRowStore, Row, TokenRange
from antientropy.core import hashing
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import ALL_TOKENS, TOKEN_MAX, TokenSet
from antientropy.errors import StoreClosedError
from antientropy.index import undo_log
from antientropy.index.replica import Replica
from antientropy.stores import lmdb_files, memory


@pytest.mark.parametrize("seed", range(20))
def test_snapshot_is_unaffected_by_later_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, token_of = Random(seed), hashing.token_of
    # Keys share tokens, and the rows of one token span several chunks.
    monkeypatch.setattr(hashing, "token_of", lambda key: token_of(key) >> 59 << 59)
    monkeypatch.setattr(memory, "DIGESTS_PER_CHUNK_MAX", 3)
    monkeypatch.setattr(undo_log, "PENDING_CHANGES_MAX", 8)
    store = MemoryRowStore()

    def random_ranges() -> list[TokenRange]:
        bounds = sorted(rng.randrange(TOKEN_MAX) for _ in range(4))
        return [TokenRange(*bounds[:2]), TokenRange(*bounds[2:])] if rng.random() < 0.7 else [TokenRange.full()]

    def write() -> None:
        store.apply(Row(b"%d" % rng.randrange(80), rng.randrange(9), b"%d" % rng.randrange(2)) for _ in range(30))

    write()
    with Replica(store) as replica, replica.snapshot(TokenSet.of(random_ranges()[0])) as snapshot:
        rows = [row for row in store.scan() if snapshot.tokens.span.contains(row.token)]
        for _ in range(6):
            write()
            store.drop_range(random_ranges()[0])
            ranges = random_ranges()
            actual = RowDigests.concatenate([*snapshot.digests(ranges)])
            expected = [row for row in rows if any(part.contains(row.token) for part in ranges)]
            assert actual.tokens.tolist() == [row.token for row in expected]
            assert sorted(map(hashing.digest_bytes, actual.digests)) == sorted(row.digest for row in expected)

            tokens = sorted(number << 59 for number in rng.sample(range(32), 12))
            actual = snapshot.digests_at(np.array(tokens, np.uint64))
            expected = [row for row in rows if row.token in tokens]
            assert actual.tokens.tolist() == [row.token for row in expected]
            assert sorted(map(hashing.digest_bytes, actual.digests)) == sorted(row.digest for row in expected)


def test_lookup_returns_all_digests_although_the_rows_exceed_a_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hashing, "token_of", lambda key: int(key) // 3 * 10)
    monkeypatch.setattr(lmdb_files, "COPY_BATCH_BYTES", 200)
    monkeypatch.setattr(lmdb_files, "DIGESTS_PER_CHUNK_MAX", 7)
    rows = [Row(b"%02d" % number, number, bytes(90)) for number in range(60)]
    with LmdbRowStore(tmp_path, durable=False) as store:
        store.apply(rows)
        with closing(store.read()) as reader:
            parts = [*reader.digests_at([*range(1, 9), *range(10, 300, 5)])]
    assert RowDigests.concatenate(parts).versions.tolist() == list(range(3, 60))
    assert {len(part) for part in parts} == {3}


def test_lookup_hides_expired_tombstones() -> None:
    store, rows = MemoryRowStore(), [Row(b"old", 1, b"", deleted=True), Row(b"new", 9, b"", deleted=True)]
    store.apply(rows)
    with Replica(store) as replica, replica.snapshot(ALL_TOKENS, np.full(256, 5, np.uint64)) as snapshot:
        assert snapshot.digests_at(np.array(sorted(row.token for row in rows), np.uint64)).versions.tolist() == [9]


def test_snapshot_expires_instead_of_recording_without_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(undo_log, "SNAPSHOT_CHANGES_MAX", 1_000)
    store = MemoryRowStore()
    with Replica(store) as replica, replica.snapshot(ALL_TOKENS) as snapshot:
        store.apply(Row(b"%d" % number, 1, b"") for number in range(2_000))
        with pytest.raises(StoreClosedError, match="changes"):
            list(snapshot.digests([TokenRange.full()]))
