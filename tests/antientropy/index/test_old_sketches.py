"""Tests that a replica serves the sketches of the last release, for which it reads its rows only once.

``tests/project/test_rolling_upgrade.py`` shows that the last release decodes them.
"""

import threading
from collections.abc import Iterator
from itertools import count
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import numpy as np
import pytest
from repair_cluster import Cluster, make_rows, memory_cluster, run_repair
from repair_peers import make_compare_request

from antientropy import MemoryRowStore, RepairState, StoreError
from antientropy.core import range_roots
from antientropy.core.diff.messages import LocateReply, LocateRequest, SymbolsRequest
from antientropy.core.merkle import make_root
from antientropy.core.sketch import SketchBank, Symbols
from antientropy.core.tokens import ALL_TOKENS
from antientropy.index import replica as indexed
from antientropy.index.replica import Replica
from antientropy.repair.participant import validation
from antientropy.repair.rpc.transport import CallError
from antientropy.v1 import repair_pb2 as pb

#: The last partition needs more symbols than are precomputed.
SYMBOLS = SymbolsRequest(8, np.array([0, 9, 255]), np.array([0, 5, 100]), np.array([9, 192, 300]))


@pytest.fixture
def index_all_rows() -> Iterator[Mock]:
    with patch.object(indexed, "index_all_rows", wraps=indexed.index_all_rows) as spy:
        yield spy


def make_store() -> MemoryRowStore:
    store = MemoryRowStore()
    store.apply(make_rows(1_000))
    return store


async def compare_as_last_release(cluster: Cluster, session: int, sequence: int = 0) -> Any:
    request = make_compare_request(make_root(1, 2, 3), session, sequence=sequence, owner=cluster[0].endpoint)
    request.decodes_token_sketches = False
    return await cluster[0].service.peer_service.unary("Compare", request, "caller")


async def fetch_symbols(cluster: Cluster, session: int) -> Symbols | None:
    request = LocateRequest(SYMBOLS)
    message = pb.LocateRequest(session=session, body=request.encode())
    pieces: list[Any] = [
        piece async for piece in cluster[0].service.peer_service.response_stream("Locate", message, "caller")
    ]
    return LocateReply.decode(b"".join(piece.body for piece in pieces), request).symbols


def sketch_store(cluster: Cluster) -> bytes:
    bank, rows = SketchBank(0, 300, is_old=True), cluster[0].rows().values()
    bank.apply_changes(
        np.array([row.token for row in rows], np.uint64), np.array([row.version for row in rows], np.uint64), None
    )
    return bank.symbols(8, SYMBOLS.nodes, SYMBOLS.firsts, SYMBOLS.lasts).encode(8)


@patch.object(validation, "_INDEX_WAIT_SECONDS", 60.0)
async def test_all_passes_of_the_last_release_take_one_read_of_the_store(index_all_rows: Mock) -> None:
    async with memory_cluster(make_store(), MemoryRowStore()) as cluster:
        assert (await run_repair(cluster[1]))[-1].state is RepairState.COMPLETED
        assert cluster[0].service.node.replicas["kv"]._get_index().old_bank is None
        index_all_rows.reset_mock()
        for sequence in range(3):
            cluster[0].store.apply(make_rows(900, version=2 + sequence, start=200))
            response = await compare_as_last_release(cluster, 7, sequence)
            assert (response.HasField("rejection"), response.sketch_width) == (False, 0)
            symbols = await fetch_symbols(cluster, 7)
            assert symbols is not None
            assert symbols.encode(8) == sketch_store(cluster)
        assert index_all_rows.call_count == 1


async def test_last_release_is_asked_to_wait_for_a_slow_build(index_all_rows: Mock) -> None:
    async with memory_cluster(make_store()) as cluster:
        cluster[0].service.node.replicas["kv"].open()
        may_build, sessions = threading.Event(), count(1)
        index_all_rows.reset_mock()
        index_all_rows.side_effect = lambda *_: may_build.wait(60) and DEFAULT
        with patch.object(validation, "_INDEX_WAIT_SECONDS", 0.01):
            rejections = [(await compare_as_last_release(cluster, next(sessions))).rejection.kind for _ in range(2)]
        resource_count = cluster.count_resources()
        may_build.set()
        assert (rejections, resource_count) == ([pb.Rejection.KIND_NOT_READY] * 2, 0)
        with patch.object(validation, "_INDEX_WAIT_SECONDS", 60.0):
            assert not (await compare_as_last_release(cluster, next(sessions))).HasField("rejection")
        assert index_all_rows.call_count == 1


@patch.object(validation, "_INDEX_WAIT_SECONDS", 60.0)
async def test_failed_build_is_reported_to_the_last_release(index_all_rows: Mock) -> None:
    async with memory_cluster(make_store()) as cluster:
        cluster[0].service.node.replicas["kv"].open()
        index_all_rows.side_effect = StoreError("simulated disk failure")
        with pytest.raises(CallError, match="simulated"):
            await compare_as_last_release(cluster, 1)
        assert cluster.count_resources() == 0


def has_old_sketches(replica: Replica) -> bool:
    with replica.snapshot(ALL_TOKENS, with_old_sketches=True) as snapshot:
        return snapshot.sketch.is_old


@patch.object(range_roots, "_OLD_SKETCH_CHANGES_MIN", 500)
def test_old_sketches_are_kept_only_while_they_are_used(index_all_rows: Mock) -> None:
    with Replica(store := make_store()) as replica:
        for _ in range(2):
            replica.add_old_sketches().result()
        assert index_all_rows.call_count == 2  # One of them has opened the replica.
        replica.rebuild(1).result()
        for version in range(2, 5):
            store.apply(make_rows(700, version))  # An update is two changes.
            assert has_old_sketches(replica)
        store.apply(make_rows(800, 5))
        assert not has_old_sketches(replica)
