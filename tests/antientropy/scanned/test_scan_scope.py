"""Tests that a repair copies only the rows of its ranges from an application's store, and relies on no others."""

from collections.abc import AsyncIterator, Sequence
from contextlib import closing, nullcontext
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from placed_dicts import KEYS, Node, are_placed, in_cluster, start

from antientropy import ApplicationStore, RepairMode, RepairState, Row, StoreError, TokenRange, token_of
from antientropy.core import hashing
from antientropy.core.rows import RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.core.tokens import ALL_TOKENS, PARTITION_RANGES, TOKEN_MAX, TokenSet
from antientropy.errors import PeerMessageError
from antientropy.repair.rpc import codec
from antientropy.scanned.application import StoreAdapter, decode_tagged, encode_row
from antientropy.scanned.replica import ScannedReplica
from gossiper.testing import MemoryCluster

TOKENS = {key: token_of(encode_row((key, 1, "v"))[0]) for key in KEYS}
LOWER_HALF = TokenRange(0, 2**63 - 1)


def select_keys(*keys: str) -> tuple[TokenRange, ...]:
    return tuple(sorted(TokenRange(TOKENS[key], TOKENS[key]) for key in keys))


def list_keys(ranges: Sequence[TokenRange]) -> set[str]:
    return {key for key, token in TOKENS.items() if any(part.contains(token) for part in ranges)}


def get_replica(node: Node) -> Any:
    return node.service._engine.node.replicas["kv"]


@pytest.fixture
def hashed_keys(monkeypatch: pytest.MonkeyPatch) -> set[object]:
    """The keys of the rows whose digests have been computed."""
    hashed, row_digests = set[object](), hashing.row_digests

    def record(keys: list[bytes], *columns: Any) -> Any:
        hashed.update(map(decode_tagged, keys))
        return row_digests(keys, *columns)

    monkeypatch.setattr(hashing, "row_digests", record)
    return hashed


@pytest.mark.parametrize(
    "ranges",
    [
        select_keys("key7"),
        select_keys("key1", "key2", "key3"),
        (TokenRange(min(TOKENS.values()) + 1, max(TOKENS.values()) - 1),),
        (LOWER_HALF,),
        PARTITION_RANGES[1::2],
    ],
    ids=["key", "keys", "range", "half", "partitions"],
)
def test_repair_hashes_and_copies_only_the_rows_in_its_ranges(
    ranges: tuple[TokenRange, ...], hashed_keys: set[object]
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes, selected = await start(cluster, 3, "abc", copies=3), list_keys(ranges)
        nodes[1].rows = dict.fromkeys(KEYS, (2, "new"))
        assert (await nodes[0].repair(token_ranges=ranges)).state is RepairState.COMPLETED
        assert hashed_keys == selected
        assert get_replica(nodes[1]).store.stored_bytes == sum(len(f"s{key}snew") for key in selected)
        assert all({key for key in KEYS if node.rows[key] == (2, "new")} == selected for node in nodes[::2])

        assert (await nodes[2].repair()).state is RepairState.COMPLETED
        assert nodes[0].rows == nodes[2].rows == dict.fromkeys(KEYS, (2, "new"))


def test_primary_repair_copies_only_its_partitions_and_those_of_its_stray_rows(hashed_keys: set[object]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 3, "abc")
        local = nodes[0].member.endpoint
        primary = {key for key in KEYS if nodes[0].owners(ApplicationStore.partition_of(key))[0] == local}
        assert (await nodes[0].repair(primary_only=True)).state is RepairState.COMPLETED
        assert (hashed_keys, [node.scan_count for node in nodes]) == (primary, [1, 1, 0])

        stray = next(key for key in KEYS if not nodes[0].owns(key))
        nodes[0].rows[stray] = 2, "stray"
        result = await nodes[0].repair(primary_only=True)
        assert (result.state, result.rows_dropped, are_placed(nodes)) == (RepairState.COMPLETED, 1, True)
        assert nodes[1].rows[stray] == nodes[2].rows[stray] == (2, "stray")
        assert hashed_keys == primary | list_keys([PARTITION_RANGES[ApplicationStore.partition_of(stray)]])


def test_primary_repair_scans_again_for_stray_rows_of_nodes_that_it_has_scanned() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 2, "ab")
        endpoints = [node.member.endpoint for node in nodes]
        stray = min(list_keys([LOWER_HALF]))
        for node in nodes:
            node.owners = lambda partition: endpoints[partition < 128 :]  # type: ignore[method-assign]
        nodes[0].rows[stray] = 2, "stray"
        assert (await nodes[0].repair(primary_only=True)).state is RepairState.COMPLETED
        assert (nodes[1].rows[stray], are_placed(nodes)) == ((2, "stray"), True)


def test_repair_of_a_key_drops_only_that_key_and_counts_all_stray_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 3, "abc")
        strays = [key for key in KEYS if not nodes[0].owns(key)]
        nodes[0].rows |= dict.fromkeys(strays, (2, "stray"))
        assert (await nodes[1].repair(token_ranges=select_keys(strays[0]))).state is RepairState.COMPLETED
        assert nodes[0].dropped == [(strays[0], 2, "stray")]
        assert nodes[0].service.metrics.value("antientropy_stray_rows", keyspace="kv") == len(strays) - 1


def test_repair_of_a_key_still_rejects_an_invalid_row_elsewhere() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start(cluster, 2, "ab")
        nodes[1].rows["key2"] = -1, "v"
        result = await nodes[0].repair(token_ranges=select_keys("key1"), mode=RepairMode.PREVIEW)
        assert result.state is not RepairState.COMPLETED
        assert "key2" in result.message


@pytest.fixture
async def replica() -> AsyncIterator[ScannedReplica]:
    """A replica whose ``merge`` stores nothing, and that has copied the lower half of the tokens."""
    store = ApplicationStore(lambda: [(key, 1, "v") for key in KEYS], Mock(), drop=Mock(), system_table={})
    with closing(ScannedReplica(StoreAdapter("kv", store))) as replica:
        await replica.prepare(nullcontext(), lambda _: None, [LOWER_HALF])
        yield replica


async def test_narrow_copy_fails_for_wider_ranges_instead_of_appearing_empty(replica: ScannedReplica) -> None:
    wider = TokenRange(0, LOWER_HALF.last + 1)
    assert replica.root(TokenSet.of(LOWER_HALF)).count == len(list_keys([LOWER_HALF]))
    with pytest.raises(StoreError, match="not been scanned"):
        replica.roots([wider])
    with pytest.raises(StoreError, match="not been scanned"):
        replica.snapshot(ALL_TOKENS)
    with pytest.raises(StoreError, match="not been scanned"):
        await replica.drop(wider, Mock(), AsyncMock())
    with pytest.raises(StoreError, match="not been scanned"):
        replica.store.read().batch_at(sorted(TOKENS.values()))
    with pytest.raises(StoreError, match="lacks"):
        await replica.keep([max(TOKENS.values())], writes_all=False)


async def test_check_covers_the_rows_that_an_earlier_repair_has_merged_elsewhere(replica: ScannedReplica) -> None:
    key = min(list_keys([LOWER_HALF]))
    await replica.store.merge(RowBatch.from_winners([Row(*encode_row((key, 2, "lost")))]), SkippedRows())
    await replica.prepare(nullcontext(), lambda _: None, [PARTITION_RANGES[-1]])
    with pytest.raises(StoreError, match="older"):
        await replica.check(nullcontext(), lambda _: None)


@pytest.mark.parametrize(
    "ranges",
    [(), (TokenRange.full(),), (TokenRange(0, 0),), (TokenRange(TOKEN_MAX, TOKEN_MAX),), PARTITION_RANGES[::2]],
)
def test_scope_survives_its_encoding(ranges: tuple[TokenRange, ...]) -> None:
    assert codec.decode_scope(codec.encode_scope(ranges)) == ranges


def test_scope_of_all_tokens_needs_no_cuts() -> None:
    assert codec.encode_scope([TokenRange.full()]) == []


@pytest.mark.parametrize("cuts", [[b"\2", b"\1"], [b"\1", b"\1"], [b"\1" * 9]])
def test_invalid_scope_is_rejected(cuts: list[bytes]) -> None:
    with pytest.raises(PeerMessageError):
        codec.decode_scope(cuts)
