"""Tests that the replica of an application's store computes its sketches only when a repair needs them."""

from collections.abc import Iterator
from contextlib import closing, nullcontext
from unittest.mock import Mock, patch

import pytest
from placed_dicts import in_cluster, start

from antientropy import ApplicationStore, RepairState, Row
from antientropy.core import sketch
from antientropy.core.index import Index
from antientropy.core.rows import RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tokens import ALL_TOKENS, PARTITION_RANGES, TokenSet
from antientropy.scanned.application import StoreAdapter, encode_row
from antientropy.scanned.replica import ScannedReplica
from gossiper.testing import MemoryCluster


@pytest.fixture
def compute_symbols() -> Iterator[Mock]:
    with patch.object(sketch, "compute_symbols", wraps=sketch.compute_symbols) as spy:
        yield spy


@pytest.fixture
def replica() -> Iterator[ScannedReplica]:
    store = ApplicationStore(lambda: [(number, 1, "v") for number in range(300)], Mock())
    with closing(ScannedReplica(StoreAdapter("kv", store))) as replica:
        yield replica


def test_equal_stores_compute_no_sketch(compute_symbols: Mock) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 2, "ab")
        assert (await nodes[0].repair()).state is RepairState.COMPLETED
        assert not compute_symbols.called
        nodes[1].rows["key1"] = 2, "new"
        assert (await nodes[0].repair()).state is RepairState.COMPLETED
        assert (nodes[0].rows["key1"], compute_symbols.called) == ((2, "new"), True)


async def test_sketches_cover_the_rows_merged_before_and_after_the_first_snapshot(replica: ScannedReplica) -> None:
    await replica.prepare(nullcontext(), lambda _: None)
    for version in (2, 3):
        rows = RowBatch.from_winners(Row(*encode_row((number, version, "new"))) for number in range(290, 310))
        await replica.store.merge(rows, SkippedRows())
        replica.snapshot(TokenSet.of(PARTITION_RANGES[0])).close()
    with replica.snapshot(ALL_TOKENS) as snapshot:
        expected = Index.empty(snapshot.tree.depth, snapshot.epoch)
        for part in snapshot.digests(ALL_TOKENS.ranges):
            expected.add_rows(part)
        assert (snapshot.root.count, snapshot.index.equals(expected)) == (310, True)


async def test_large_store_is_sketched_during_its_scan(replica: ScannedReplica, compute_symbols: Mock) -> None:
    with patch.object(ScannedReplica, "sketched_rows_min", 300):
        await replica.prepare(nullcontext(), lambda _: None)
    compute_symbols.reset_mock()
    replica.rebuild().result()
    assert compute_symbols.called  # A rebuilt index keeps its sketches.
    compute_symbols.reset_mock()
    replica.snapshot(ALL_TOKENS).close()
    assert not compute_symbols.called
