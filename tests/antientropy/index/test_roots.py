"""``Replica.roots`` agrees with a brute-force oracle, and reads rows only when it must."""

import random
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from effort import scale_for_soak
from numpy.typing import NDArray

from antientropy import LmdbRowStore, MemoryRowStore, Row, TokenRange
from antientropy.core import hashing
from antientropy.core.merkle import Root
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import ALL_TOKENS, TOKEN_MAX, node_range
from antientropy.index.replica import Replica
from antientropy.limits import RANGES_PER_REPAIR_MAX
from antientropy.stores.memory import MemoryReader
from antientropy.stores.source import StoreReader

PARTITION_RANGES = [node_range(2, partition) for partition in range(256)]


def compute_root(rows: Sequence[Row], token_range: TokenRange, watermarks: NDArray[np.uint64], epoch: int) -> Root:
    digest = count = 0
    for row in rows:
        if token_range.contains(row.token) and not (row.deleted and row.version < watermarks[row.token >> 56]):
            high, low = hashing.epoch_digests(hashing.digest_columns(row.digest), epoch)[0].tolist()
            digest ^= high << 64 | low
            count += 1
    return Root(digest.to_bytes(16, "big"), count)


def split_ring(firsts: Sequence[int]) -> list[TokenRange]:
    return [TokenRange(first, end - 1) for first, end in pairwise(sorted({0, *firsts, TOKEN_MAX + 1}))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scale_for_soak(4)))
def test_roots_match_the_oracle(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    keys = [b"%d" % number for number in range(150)]
    # The ends of the ranges are on rows, next to rows, at the ends of partitions and of the ring, and anywhere else.
    cuts = [hashing.token_of(key) + offset for key in keys[:10] for offset in (0, 1)]
    cuts += [1, TOKEN_MAX, *(rng.randrange(256) << 56 for _ in range(5)), *(rng.getrandbits(64) for _ in range(9))]
    store = LmdbRowStore(tmp_path, durable=False) if seed % 2 else MemoryRowStore()
    with Replica(store, tree_depth=1 + seed % 3) as replica:
        for step in range(40):
            watermarks = np.array([rng.choice([0, rng.randrange(step + 9)]) for _ in range(256)], np.uint64)
            ranges = [part for part in split_ring(rng.sample(cuts, rng.randrange(12))) if rng.random() < 0.8]
            match rng.randrange(10):
                case 0:
                    store.purge(watermarks, rng.randrange(30))
                case 1 if ranges:
                    store.drop_range(rng.choice(ranges))
                case 2:
                    epoch, replica._configured_depth = rng.randrange(9), rng.randint(1, 3)
                    replica.rebuild(epoch).result(30)
                case _:
                    rows = [Row(key, rng.randrange(step + 9), b"", rng.random() < 0.4) for key in rng.sample(keys, 30)]
                    store.apply(rows, from_repair=True)
            rows = store.scan()
            expected = [compute_root(rows, part, watermarks, replica.epoch) for part in ranges]
            assert replica.roots(ranges, watermarks) == (replica.epoch, expected)
    store.close()


class CountingStore(MemoryRowStore):
    """A store that counts its readers."""

    reader_count = 0

    def read(self, on_open: Callable[[], None] = lambda: None) -> StoreReader:
        self.reader_count += 1
        return super().read(on_open)


def fill(store: MemoryRowStore, version: int, *, deleted: bool = False) -> None:
    store.apply([Row(b"%d" % number, version, b"", deleted) for number in range(300)])


@pytest.mark.parametrize("depth", [1, 2, 3])
def test_only_ranges_that_cut_a_leaf_need_rows(depth: int) -> None:
    store, rng = CountingStore(), random.Random(depth)
    ranges = split_ring([rng.getrandbits(64) for _ in range(770)])
    fill(store, 1)
    with Replica(store, tree_depth=depth) as replica:
        store.reader_count = 0
        assert sum(root.count for root in replica.roots(PARTITION_RANGES)[1]) == 300
        assert store.reader_count == 0
        assert sum(root.count for root in replica.roots(ranges)[1]) == 300
        assert store.reader_count == 1


def test_tombstones_are_read_only_while_some_may_have_expired_in_the_ranges() -> None:
    store = CountingStore()
    fill(store, 5, deleted=True)
    empty_partitions = [part for part in PARTITION_RANGES if not store.scan(part)]
    watermarks = np.full(256, 6, np.uint64)
    with Replica(store) as replica:
        store.reader_count = 0
        replica.roots(PARTITION_RANGES, watermarks - np.uint64(1))
        replica.roots(empty_partitions, watermarks)
        assert store.reader_count == 0
        assert replica.root(ALL_TOKENS, watermarks).count == 0
        store.purge(watermarks, 1_000)
        for _ in range(3):
            replica.roots(PARTITION_RANGES, watermarks)
        assert store.reader_count == 2


def test_writes_during_the_call_do_not_reach_its_roots(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryRowStore()
    fill(store, 1)
    rows, ranges, read_digests = store.scan(), split_ring([2**63 + 2**55, 2**62 + 2**55]), MemoryReader.digests

    def write_and_read(reader: MemoryReader, edges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        for version in range(2, 6):
            fill(store, version)
        return read_digests(reader, edges)

    with Replica(store) as replica:
        monkeypatch.setattr(MemoryReader, "digests", write_and_read)
        for _ in range(2):
            expected = [compute_root(rows, part, np.zeros(256, np.uint64), 0) for part in ranges]
            assert replica.roots(ranges) == (0, expected)
            rows = store.scan()


def test_invalid_ranges_are_rejected() -> None:
    with Replica(MemoryRowStore()) as replica:
        with pytest.raises(ValueError, match="disjoint"):
            replica.roots([TokenRange(0, 5), TokenRange(5, 6)])
        with pytest.raises(ValueError, match="many"):
            replica.roots(split_ring(range(RANGES_PER_REPAIR_MAX + 1)))
