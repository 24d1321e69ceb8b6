"""A snapshot shows the digests of its moment, although it keeps no reader open."""

from __future__ import annotations

from random import Random

import pytest

from antientropy import MemoryRowStore, Row, TokenRange
from antientropy.core import hashing
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import ALL_TOKENS, TOKEN_MAX, TokenSet
from antientropy.errors import StoreClosedError
from antientropy.replicas import undo_log
from antientropy.replicas.indexed import Replica
from antientropy.stores import memory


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


def test_snapshot_expires_instead_of_recording_without_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(undo_log, "SNAPSHOT_CHANGES_MAX", 1_000)
    store = MemoryRowStore()
    with Replica(store) as replica, replica.snapshot(ALL_TOKENS) as snapshot:
        store.apply(Row(b"%d" % number, 1, b"") for number in range(2_000))
        with pytest.raises(StoreClosedError, match="changes"):
            list(snapshot.digests([TokenRange.full()]))
