"""Whole repairs, over the in-memory network and over gRPC: what moves, what is told, and what breaks."""

from __future__ import annotations

import asyncio
import random
import re
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from itertools import pairwise
from pathlib import Path

import pytest
from google.protobuf.message import Message
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from repair_cluster import (
    Cluster,
    Store,
    cluster,
    collected,
    copies_needed,
    diverge,
    grpc_cluster,
    messages,
    repaired,
    rows_named,
    until,
)

from antientropy import (
    ConfigError,
    FixedMembership,
    LmdbRowStore,
    MemoryRowStore,
    RepairConfig,
    RepairMode,
    RepairOptions,
    RepairRequestError,
    RepairRunningError,
    RepairState,
    RepairUpdate,
    ReplicatedRange,
    Row,
    StoreFullError,
    Strategy,
    TokenRange,
    UnknownKeyspaceError,
)
from antientropy.core import hashing
from antientropy.core import tombstones as deletes
from antientropy.core.tokens import TOKEN_MAX
from antientropy.limits import DETAIL_LINES_MAX
from antientropy.rpc import codec as wire
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

HLC = 2**16


def version_at(seconds: float) -> int:
    return int(seconds * 1000) * HLC


def version_time(version: int) -> float:
    return version / HLC / 1000


def stores_of(count: int, rows: int = 3_000) -> list[Store]:
    stores: list[Store] = [MemoryRowStore() for _ in range(count)]
    for store in stores:
        store.apply(rows_named(rows))
    return stores


# --- what moves ---


@pytest.mark.parametrize("strategy", list(Strategy))
@pytest.mark.parametrize("replicas", [2, 4])
async def test_replicas_become_equal_and_exactly_what_differs_moves(replicas: int, strategy: Strategy) -> None:
    stores = stores_of(replicas)
    diverge(stores, replicas, 400)
    async with cluster(*stores) as made:
        differing, copies = copies_needed(made.nodes)
        last = (await repaired(made[0], RepairOptions(strategy=strategy)))[-1]
        assert (last.state, last.progress) == (RepairState.COMPLETED, 1.0)
        statistics = last.statistics
        assert (statistics.rows_differing, statistics.rows_moved, statistics.rows_optimal) == (
            differing,
            copies,
            copies,
        )
        assert made.equal()
        assert made.held() == 0
        if strategy is not Strategy.AUTO:
            assert set(statistics.strategies) == {strategy.value}
        assert statistics.pairs_compared == replicas - 1
        assert statistics.pairs_equal == 0
        assert last.rows_to_move == copies


@pytest.mark.parametrize(
    ("differences", "kind", "bytes_max"),
    [(0, "none", 100), (1, "missing", 300), (1, "updated", 300), (100, "missing", 6_000), (100, "updated", 12_000)],
)
async def test_bytes_to_find_stay_in_their_budget(differences: int, kind: str, bytes_max: int) -> None:
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore()]
    rows = rows_named(20_000)
    stores[0].apply(rows)
    stores[1].apply(rows[differences:] if kind == "missing" else rows)
    stores[0].apply(rows_named(differences if kind == "updated" else 0, version=2))
    async with grpc_cluster(*stores) as made:
        statistics = (await repaired(made[0]))[-1].statistics
        assert made.equal()
        assert statistics.rows_moved == statistics.rows_optimal == differences
        assert statistics.find_bytes <= bytes_max


async def test_equal_replicas_cost_one_round_trip_each_and_nothing_is_opened() -> None:
    async with cluster(*stores_of(3)) as made:
        methods: list[str] = []

        def note(crossing: Crossing) -> None:
            if crossing.is_request:
                methods.append(crossing.method)

        made.network.faults = note
        last = (await repaired(made[0]))[-1]
        assert methods == ["Compare", "Compare"]
        assert (last.statistics.round_trips, last.statistics.requests) == (1, 2)
        assert (last.statistics.pairs_compared, last.statistics.pairs_equal) == (2, 2)
        assert last.statistics.find_bytes <= 2 * 100
        assert last.progress == 1.0
        assert made.held() == 0


@settings(max_examples=12, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 2**32), st.sampled_from(list(Strategy)), st.integers(2, 4))
def test_any_strategy_and_any_interleaving_of_writes_end_equal(seed: int, strategy: Strategy, replicas: int) -> None:
    """Writes that reach some replicas only happen at random messages of a repair; another repair then ends it."""
    # A seed: how many numbers are drawn depends on how threads meet, which hypothesis would hold against the test.
    rng = random.Random(seed)
    stores = stores_of(replicas, rng.choice([0, 10, 300]))
    diverge(stores, rng.randrange(10**6), rng.randrange(100), keys=300)

    async def run() -> None:
        async with cluster(*stores, config=RepairConfig(in_flight_seconds=0.01)) as made:

            def write(_crossing: Crossing) -> None:
                if rng.random() < 0.2:
                    diverge(stores, rng.randrange(10**6), rng.randrange(1, 4), keys=300)

            made.network.faults = write
            updates = await repaired(made[rng.randrange(replicas)], RepairOptions(strategy=strategy))
            assert updates[-1].state is RepairState.COMPLETED, messages(updates)
            made.network.faults = lambda _crossing: None
            _, copies = copies_needed(made.nodes)
            last = (await repaired(made[0], RepairOptions(strategy=strategy)))[-1]
            assert made.equal()
            assert last.statistics.rows_moved == last.statistics.rows_optimal == copies
            assert made.held() == 0

    asyncio.run(run())


async def test_a_broken_way_between_two_replicas_is_gone_around() -> None:
    stores = stores_of(3)
    stores[1].apply(rows_named(200, version=5))
    async with cluster(*stores, config=RepairConfig(rpc_timeout_seconds=0.1)) as made:
        names = made.ring.endpoints

        def cut(crossing: Crossing) -> Fault | None:
            return Fault(FaultKind.DROP) if (crossing.origin, crossing.destination) == (names[1], names[2]) else None

        made.network.faults = cut
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.COMPLETED, messages(updates)
        assert "another route" in messages(updates)
        assert made.equal()
        assert updates[-1].statistics.rows_moved == 400


async def test_equal_versions_with_different_content_are_found_decided_and_counted() -> None:
    stores = stores_of(3)
    stores[0].apply([Row(b"key7", 9, b"left"), Row(b"key8", 9, b"left")])
    stores[1].apply([Row(b"key7", 9, b"right"), Row(b"key8", 9, b"", deleted=True)])
    async with cluster(*stores) as made:
        _, copies = copies_needed(made.nodes)
        statistics = (await repaired(made[0]))[-1].statistics
        assert made.equal()
        assert made[0].rows()[b"key8"].deleted
        assert statistics.rows_conflicting == 2
        assert statistics.rows_moved == statistics.rows_optimal
        assert statistics.rows_moved <= copies + 2


async def test_part_of_the_token_line_is_repaired_and_the_rest_left_alone() -> None:
    stores = stores_of(2, 0)
    rows = rows_named(1_000)
    stores[0].apply(rows[:500])
    stores[1].apply(rows[400:])
    part = TokenRange(TOKEN_MAX // 3 + 12_345, TOKEN_MAX // 2 + 999)
    async with cluster(*stores) as made:
        last = (await repaired(made[0], RepairOptions(token_ranges=(part,))))[-1]
        missing = [row for row in rows if part.contains(row.token) and row not in rows[400:500]]
        assert last.statistics.rows_moved == len(missing) > 50
        assert stores[0].row_count == 500 + len([row for row in missing if row in rows[500:]])
        again = (await repaired(made[0], RepairOptions(token_ranges=(part,))))[-1]
        assert again.statistics.round_trips == 1


@pytest.mark.parametrize("mode", [RepairMode.REPAIR, RepairMode.PULL])
async def test_more_shared_tokens_than_a_page_holds_and_more_keys_than_a_list(
    monkeypatch: pytest.MonkeyPatch, mode: RepairMode
) -> None:
    original = hashing.token_of
    monkeypatch.setattr(hashing, "token_of", lambda key: (original(key) % 7) << 61)
    monkeypatch.setattr("antientropy.core.index.ROWS_LISTED_PER_REPLY_MAX", 20)
    monkeypatch.setattr("antientropy.core.diff.messages.ROWS_LISTED_PER_REPLY_MAX", 20)
    monkeypatch.setattr("antientropy.rpc.codec.TOKENS_PER_REQUEST_MAX", 3)
    monkeypatch.setattr("antientropy.coordinator.streaming.ROWS_PER_PUSH_MAX", 3)
    stores: list[Store] = [MemoryRowStore() for _ in range(3)]
    for number, store in enumerate(stores):
        store.apply(rows_named(600))
        store.apply(rows_named(100, start=1_000 * number))
    async with cluster(*stores) as made:
        others = [node.rows() for node in made.nodes[1:]]
        updates = await repaired(made[0], RepairOptions(mode=mode))
        assert updates[-1].state is RepairState.COMPLETED, messages(updates)
        assert "failed" not in messages(updates)
        assert len(made[0].rows()) == 800
        assert made.equal() is (mode is RepairMode.REPAIR)
        if mode is RepairMode.PULL:
            assert [node.rows() for node in made.nodes[1:]] == others


async def test_different_keys_at_one_token() -> None:
    """One row each side at a token looks like two versions of one row; the second pass sees both keys."""
    one, other = MemoryRowStore(), MemoryRowStore()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hashing, "token_of", lambda key: 42)
        one.apply([Row(b"first", 1, b"a")])
        other.apply([Row(b"second", 2, b"b")])
        async with grpc_cluster(one, other) as made:
            updates = await repaired(made[0])
            assert updates[-1].state is RepairState.COMPLETED, messages(updates)
            assert made.equal()
            assert len(made[0].rows()) == 2
            assert updates[-1].statistics.rows_moved <= 4


# --- much differs ---


@pytest.fixture
def short_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    """Much differs sooner."""
    monkeypatch.setattr("antientropy.core.index.ROWS_LISTED_PER_REPLY_MAX", 100)
    monkeypatch.setattr("antientropy.core.diff.messages.ROWS_LISTED_PER_REPLY_MAX", 100)


@pytest.mark.usefixtures("short_lists")
async def test_much_that_differs_is_repaired_pass_by_pass() -> None:
    stores = stores_of(3, 0)
    for number, store in enumerate(stores):
        store.apply(rows_named(2_000, start=number * 1_000))
    async with cluster(*stores, config=RepairConfig(pass_rows_max=400)) as made:
        _, copies = copies_needed(made.nodes)
        updates = await repaired(made[0])
        last = updates[-1]
        assert last.state is RepairState.COMPLETED, messages(updates)
        assert last.statistics.rows_moved == last.statistics.rows_optimal == copies
        assert last.statistics.rows_differing == 4_000
        assert made.equal()
        progress = [update.progress for update in updates]
        assert progress == sorted(progress)
        assert len(set(progress)) > 10
        assert sum("rows out of sync" in update.message for update in updates) > 4, "several passes"
        assert made.held() == 0


@pytest.mark.usefixtures("short_lists")
@pytest.mark.parametrize("mode", [RepairMode.PREVIEW, RepairMode.PULL])
async def test_more_than_a_pass_holds_stays_different_on_purpose(
    monkeypatch: pytest.MonkeyPatch, mode: RepairMode
) -> None:
    """The peer lacks more than can be looked at: nothing is moved there, and the repair says that there is more."""
    stores = stores_of(2, 0)
    stores[0].apply(rows_named(3_000))
    async with cluster(*stores) as made:
        last = (await repaired(made[0], RepairOptions(mode=mode)))[-1]
        assert (last.state, last.progress, last.statistics.rows_moved) == (RepairState.COMPLETED, 1.0, 0)
        if mode is RepairMode.PREVIEW:
            assert sum(flow.rows for flow in last.previews) == last.statistics.rows_differing == 3_000
        assert (await made[0].service.summarize("kv"))[0].repaired_at is None
        monkeypatch.setattr("antientropy.coordinator.session.DIFFERENCE_ROWS_MAX", 1_000)
        last = (await repaired(made[0], RepairOptions(mode=mode)))[-1]
        assert last.state is RepairState.PARTIAL
        assert "too many rows" in last.message


async def test_a_repair_in_many_ranges_tells_its_first_steps_and_then_numbers() -> None:
    stores = stores_of(2, 500)
    async with cluster(*stores) as made:
        both = tuple(made.ring.endpoints)
        cuts = [*range(0, 2**64, 2**57), 2**64]
        made.ring.parts = [
            ReplicatedRange(TokenRange(first, last - 1), both, both[0], is_complete=number % 2 == 0)
            for number, (first, last) in enumerate(pairwise(cuts))
        ]
        updates = await repaired(made[0])
        told = [update.message for update in updates if update.message]
        assert DETAIL_LINES_MAX < len(told) <= DETAIL_LINES_MAX + 3
        assert updates[-1].statistics.round_trips == 128


# --- writes under way ---


@pytest.mark.parametrize(("ahead_seconds", "in_flight_seconds"), [(0, 0.05), (10_000, 30)])
async def test_a_row_moves_when_it_is_old_enough_or_of_a_wrong_clock(
    ahead_seconds: float, in_flight_seconds: float
) -> None:
    config = RepairConfig(version_at=version_at, version_time=version_time, in_flight_seconds=in_flight_seconds)
    stores = stores_of(2)
    async with cluster(*stores, config=config) as made:
        # Versions are whole milliseconds: of the same one, the row would count as written after the repair began.
        stores[0].apply([Row(b"new", version_at(made.clock() - 0.001 + ahead_seconds), b"v")])
        assert (await repaired(made[0]))[-1].statistics.rows_moved == 1
        assert made.equal()


@pytest.mark.parametrize("mode", [RepairMode.REPAIR, RepairMode.PREVIEW])
async def test_writes_without_end_neither_hold_a_repair_up_nor_count_as_differences(mode: RepairMode) -> None:
    config = RepairConfig(version_at=version_at, version_time=version_time, in_flight_seconds=10.0)
    stores = stores_of(2)
    async with cluster(*stores, config=config) as made:
        written: list[Row] = []

        def write(crossing: Crossing) -> None:
            # Versions are whole milliseconds: rounded down, the first row would be older than the repair.
            written.append(Row(b"w%d" % len(written), version_at(made.clock() + 0.001), b"v"))
            stores[1].apply(written[-1:])

        made.network.faults = write
        last = (updates := await repaired(made[0], RepairOptions(mode=mode)))[-1]
        assert last.state is RepairState.COMPLETED
        assert (last.statistics.pairs_compared, last.statistics.pairs_equal) == (1, 1)
        assert ("normal replication" in messages(updates)) is (mode is RepairMode.REPAIR)


async def test_a_repair_under_a_stream_of_writes_loses_none(tmp_path: Path) -> None:
    """A thread writes to random replicas all the while; repairs afterwards make all equal, and nothing is lost."""
    stores: list[Store] = [LmdbRowStore(tmp_path / str(number), durable=False) for number in range(3)]
    newest: dict[bytes, int] = {}
    stop = threading.Event()
    rng = random.Random(7)
    config = RepairConfig(in_flight_seconds=0.01)

    def write() -> None:
        version = 10
        # Rows of a repair wait for gaps between writes: without any it would take minutes.
        while not stop.wait(0.001):
            version += 1
            key = b"key%d" % rng.randrange(500)
            for store in rng.sample(stores, rng.randrange(1, 4)):
                store.apply([Row(key, version, b"%d" % version)])
            newest[key] = version

    try:
        for store in stores:
            store.apply(rows_named(500))
        async with grpc_cluster(*stores, config=config) as made:
            writer = threading.Thread(target=write)
            writer.start()
            try:
                for node in made.nodes:
                    assert (await repaired(node))[-1].state is RepairState.COMPLETED
            finally:
                stop.set()
                await asyncio.to_thread(writer.join)
            _, copies = copies_needed(made.nodes)
            statistics = (await repaired(made[0]))[-1].statistics
            assert statistics.rows_moved == statistics.rows_optimal == copies
            assert made.equal()
            rows = made[0].rows()
            assert newest
            assert all(rows[key].version == version for key, version in newest.items())
    finally:
        for store in stores:
            store.close()


# --- modes ---


async def test_a_preview_tells_exactly_what_a_repair_then_does_and_moves_nothing() -> None:
    stores = stores_of(3)
    diverge(stores, 3, 300)
    async with cluster(*stores) as made:
        before = [node.rows() for node in made.nodes]
        differing, copies = copies_needed(made.nodes)
        last = (await repaired(made[0], RepairOptions(mode=RepairMode.PREVIEW)))[-1]
        assert [node.rows() for node in made.nodes] == before
        assert last.state is RepairState.COMPLETED
        assert last.statistics.rows_differing == differing
        assert last.statistics.move_bytes == 0
        assert sum(flow.rows for flow in last.previews) == copies
        winners = {
            key: max((rows[key] for rows in before if key in rows), key=lambda row: (row.version, row.digest))
            for key in set().union(*before)
        }
        by_name = dict(zip(made.ring.endpoints, before, strict=True))
        for target, rows in by_name.items():
            lacking = [row for key, row in winners.items() if rows.get(key) != row]
            flows = [flow for flow in last.previews if flow.target == target]
            assert sum(flow.rows for flow in flows) == len(lacking)
            assert sum(flow.row_bytes for flow in flows) == sum(len(row.key) + len(row.value) for row in lacking)
            assert sum(flow.tombstones for flow in flows) == sum(row.deleted for row in lacking)
            for flow in flows:
                assert flow.source != target
                assert len(flow.first_keys) == min(10, flow.rows)
                assert all(by_name[flow.source][key] == winners[key] for key in flow.first_keys)
        assert made.held() == 0


@pytest.mark.parametrize("mode", [RepairMode.PREVIEW, RepairMode.PULL])
async def test_other_content_of_the_same_version_does_not_hide_behind_a_newer_row(mode: RepairMode) -> None:
    stores = stores_of(2, 100)
    for store, value in zip(stores, (b"a", b"b"), strict=True):
        store.apply([Row(b"key%d" % number, 5, value) for number in range(10)])
    stores[0].apply([Row(b"key50", 6, b"")])
    async with cluster(*stores) as made:
        last = (await repaired(made[0], RepairOptions(mode=mode)))[-1]
        wins = sum(Row(b"key%d" % n, 5, b"b").digest > Row(b"key%d" % n, 5, b"a").digest for n in range(10))
        assert 0 < wins < 10
        if mode is RepairMode.PREVIEW:
            assert last.statistics.rows_differing == 11
            assert last.statistics.rows_conflicting == 10
        else:
            assert last.statistics.rows_moved == last.statistics.rows_optimal == wins


async def test_pull_brings_rows_to_the_coordinator_only() -> None:
    stores = stores_of(3)
    diverge(stores, 11, 300)
    async with cluster(*stores) as made:
        others = [node.rows() for node in made.nodes[1:]]
        last = (await repaired(made[0], RepairOptions(mode=RepairMode.PULL)))[-1]
        assert last.state is RepairState.COMPLETED
        assert [node.rows() for node in made.nodes[1:]] == others
        everything = [made[0].rows(), *others]
        for key in set().union(*others):
            newest = max((rows[key] for rows in everything if key in rows), key=lambda row: (row.version, row.digest))
            assert made[0].rows()[key] == newest
        assert last.statistics.rows_moved == last.statistics.rows_optimal == last.statistics.rows_differing > 50


async def test_full_builds_every_index_anew_first() -> None:
    stores = stores_of(2)
    async with cluster(*stores) as made:
        replicas = [node.service._replicas["kv"] for node in made.nodes]
        epochs = [replica.epoch for replica in replicas]
        updates = await repaired(made[0], RepairOptions(full=True))
        assert updates[-1].state is RepairState.COMPLETED
        assert [replica.epoch for replica in replicas] == [epoch + 1 for epoch in epochs]


async def test_trace_tells_every_request() -> None:
    stores = stores_of(2)
    stores[0].apply(rows_named(3, version=2))
    async with cluster(*stores) as made:
        updates = await repaired(made[0], RepairOptions(trace=True))
        traced = [update for update in updates if update.trace]
        assert len(traced) == updates[-1].statistics.requests
        assert any("Push to n1:1" in update.message and "bytes" in update.message for update in traced)
        assert not [update for update in await repaired(made[0]) if update.trace]


# --- who takes part ---


async def test_chosen_peers_data_centres_and_dead_replicas() -> None:
    async with cluster(*stores_of(4, 10)) as made:
        names = made.ring.endpoints
        made.ring.datacenters = {names[0]: "a", names[1]: "a", names[2]: "b", names[3]: "b"}
        made[0].store.apply([Row(b"new", 1, b"")])

        async def reached(options: RepairOptions) -> set[str]:
            seen: set[str] = set()
            made.network.faults = lambda crossing: seen.add(crossing.destination)
            assert (await repaired(made[0], options))[-1].state is RepairState.COMPLETED
            return seen - {names[0]}

        assert await reached(RepairOptions(peers=(names[3],))) == {names[3]}
        assert (await made[0].service.summarize("kv"))[0].repaired_at is None
        assert await reached(RepairOptions(peers=tuple(names[1:]))) == set(names[1:])
        assert [ended.restricted for ended in await made[0].service.history()] == [False, True]
        assert (await made[0].service.summarize("kv"))[0].repaired_at is not None, "all were named"
        assert await reached(RepairOptions(datacenters=("a",))) == {names[1]}
        assert await reached(RepairOptions()) == set(names[1:])
        made.ring.dead.add(names[2])
        assert await reached(RepairOptions(force=True)) == {names[1], names[3]}
        alone = (await repaired(made[0], RepairOptions(peers=(names[2],), force=True)))[-1]
        down = f"{names[2]} is down"
        assert alone.state is RepairState.FAILED
        assert down in alone.message
        some = (await repaired(made[0], RepairOptions(peers=tuple(names[2:]), force=True)))[-1]
        assert some.message.endswith(f"0 rows differed, 0 row copies moved (skipped because down: {names[2]})")
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.PARTIAL
        assert f"{names[2]} is down and will be skipped" in messages(updates)
        assert names[2] in updates[-1].message


async def test_primary_ranges_only_and_neighbours_with_the_same_replicas_are_one() -> None:
    async with cluster(*stores_of(2, 500)) as made:
        both = tuple(made.ring.endpoints)
        cuts = [0, 2**62, 2**63, 2**63 + 2**62, 2**64]
        made.ring.parts = [
            ReplicatedRange(TokenRange(first, last - 1), both, both[number % 2])
            for number, (first, last) in enumerate(pairwise(cuts))
        ]
        assert (await repaired(made[0]))[-1].statistics.requests == 1
        made[1].store.apply(rows_named(500, version=2))
        last = (await repaired(made[0], RepairOptions(primary_only=True)))[-1]
        assert last.statistics.pairs_compared == 2
        for row in made[0].store.scan():
            assert row.version == (2 if (row.token >> 62) % 2 == 0 else 1)


async def test_wrong_requests() -> None:
    async with cluster(*stores_of(2, 1)) as made:
        service, names = made[0].service, made.ring.endpoints
        half = TokenRange(0, 2**63)
        made.ring.parts = [ReplicatedRange(half, tuple(names), names[1])]
        for options, words in (
            (RepairOptions(peers=("stranger:1",)), "stranger:1"),
            (RepairOptions(datacenters=("mars",)), "data center mars"),
            (RepairOptions(token_ranges=(TokenRange(5, 2**63 + 1),)), "not held by this node"),
            (RepairOptions(token_ranges=(TokenRange(5, 9), TokenRange(9, 10))), "overlap"),
            (RepairOptions(primary_only=True), "no primary range"),
        ):
            with pytest.raises(RepairRequestError, match=words):
                await anext(service.repair("kv", options))
        with pytest.raises(UnknownKeyspaceError, match="serves: kv"):
            await anext(service.repair("other"))
        with pytest.raises(RepairRequestError, match="not running"):
            await service.cancel("nonsense")
        assert await service.active_repairs() == await service.history() == []


# --- what breaks ---


@pytest.mark.parametrize("method", ["Compare", "Locate", "Fetch", "Push", "Send", "Measure"])
@pytest.mark.parametrize("kind", [FaultKind.KILL, FaultKind.DROP])
async def test_a_replica_that_is_lost_at_any_call_fails_alone(method: str, kind: FaultKind) -> None:
    stores = stores_of(3)
    diverge(stores, 23, 200)
    config = RepairConfig(rpc_timeout_seconds=0.05)
    async with cluster(*stores, config=config) as made:
        lost = made.ring.endpoints[2]
        silent = False

        def die(crossing: Crossing) -> Fault | None:
            nonlocal silent
            silent = silent or (crossing.method == method and crossing.destination == lost)
            return Fault(kind) if silent and lost == crossing.destination else None

        made.network.faults = die
        _, copies = copies_needed(made.nodes[:2])
        mode = RepairMode.PREVIEW if method == "Measure" else RepairMode.REPAIR
        last = (await repaired(made[0], RepairOptions(mode=mode)))[-1]
        assert silent
        assert last.state is RepairState.PARTIAL, last.message
        if mode is RepairMode.PREVIEW:
            assert sum(flow.rows for flow in last.previews) == copies
        else:
            assert made[0].rows() == made[1].rows()
        assert made[0].held == made[1].held == 0


@pytest.mark.parametrize("seed", range(6))
async def test_dropped_delayed_repeated_and_reordered_messages_change_nothing(seed: int) -> None:
    rng = random.Random(seed)
    stores = stores_of(3, 500)
    diverge(stores, seed, 200, keys=600)
    config = RepairConfig(rpc_timeout_seconds=0.05)
    async with cluster(*stores, config=config) as made:

        def disturb(_crossing: Crossing) -> Fault | None:
            if rng.random() < 0.85:
                return None
            kinds = (FaultKind.DROP, FaultKind.DELAY, FaultKind.REPEAT)
            return Fault(rng.choice(kinds), rng.random() * 0.02)

        made.network.faults = disturb
        updates = await repaired(made[0])
        assert updates[-1].state in (RepairState.COMPLETED, RepairState.PARTIAL), messages(updates)
        made.network.faults = lambda _crossing: None
        last = (await repaired(made[0]))[-1]
        assert last.state is RepairState.COMPLETED
        assert made.equal()
        await until(lambda: made[0].held == 0)


class FullStore(MemoryRowStore):
    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        raise StoreFullError("no space left")


async def test_the_own_store_failing_ends_the_repair() -> None:
    one, other = FullStore(), MemoryRowStore()
    other.apply(rows_named(10))
    async with cluster(one, other) as made:
        updates: list[RepairUpdate] = []
        with pytest.raises(StoreFullError):
            await collected(made[0].service.repair("kv"), updates)
        assert updates[-1].state is RepairState.FAILED
        assert made.held() == 0
        [info] = await made[0].service.history()
        assert "no space left" in info.detail


async def test_a_peer_whose_store_is_full_fails_alone() -> None:
    stores = [MemoryRowStore(), FullStore(), MemoryRowStore()]
    stores[0].apply(rows_named(10))
    async with cluster(*stores) as made:
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.PARTIAL
        assert "no space left" in messages(updates)
        assert made[2].rows() == made[0].rows()


async def test_rows_that_do_not_take_fail_clearly_after_a_rebuild() -> None:
    class Forgetful(MemoryRowStore):
        def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
            return 0

    one, other = MemoryRowStore(), Forgetful()
    one.apply(rows_named(10))
    async with cluster(one, other, config=RepairConfig()) as made:
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.FAILED
        assert "rebuilding the index" in messages(updates)
        assert "check the disks" in messages(updates)


async def test_an_index_that_has_drifted_is_rebuilt_and_the_repair_completes() -> None:
    stores = stores_of(2, 100)
    async with cluster(*stores) as made:
        replica = made[1].service._replicas["kv"]
        await asyncio.to_thread(replica.open)
        from antientropy import Changes

        replica._record_changes(Changes.from_lists([12_345], [1], [b"\x01" * 16], [1]))
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.COMPLETED, messages(updates)
        assert "rebuilding the index" in messages(updates)
        assert updates[-1].statistics.rows_moved == 0


async def test_a_replica_whose_hashes_stay_behind_is_not_waited_for_without_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stores = stores_of(2, 10)
    async with cluster(*stores, config=RepairConfig(not_ready_wait_seconds=0.3)) as made:
        failed: Future[None] = Future()
        failed.set_exception(StoreFullError("no space left"))
        monkeypatch.setattr(made[1].service._replicas["kv"], "rebuild", lambda _epoch: failed)
        updates = await repaired(made[0], RepairOptions(full=True))
        assert updates[-1].state is RepairState.FAILED
        assert f"{made[1].endpoint} has not finished rebuilding" in updates[-1].message
        assert made.held() == 0


async def test_a_ring_that_changes_in_mid_repair_is_noticed_and_nothing_counts_as_repaired() -> None:
    stores = stores_of(3, 0)
    stores[0].apply(rows_named(2_000))
    async with cluster(*stores, config=RepairConfig(pass_rows_max=200)) as made:
        names = made.ring.endpoints
        pushes = 0

        def change(crossing: Crossing) -> None:
            nonlocal pushes
            pushes += crossing.method == "Push" and crossing.is_request
            if pushes == 6:
                made.ring.parts = [
                    ReplicatedRange(TokenRange(0, 2**63 - 1), tuple(names), names[0]),
                    ReplicatedRange(TokenRange(2**63, TOKEN_MAX), (names[0], names[1]), names[0]),
                ]

        made.network.faults = change
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.PARTIAL, messages(updates)
        assert "the ring has changed" in updates[-1].message
        assert all(one.repaired_at is None for one in await made[0].service.summarize("kv"))
        assert made.held() == 0


async def test_a_replica_that_takes_long_over_its_rows_is_no_dead_one() -> None:
    class Slow(MemoryRowStore):
        def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
            if from_repair:
                assert not stuck.wait(0.5)
            return super().apply(rows, from_repair=from_repair)

    stuck = threading.Event()
    here, there = MemoryRowStore(), Slow()
    here.apply(rows_named(5_000))
    config = RepairConfig(rpc_timeout_seconds=0.2)
    async with grpc_cluster(here, there, config=config) as made:
        last = (await repaired(made[0]))[-1]
        assert (last.state, last.statistics.rows_moved) == (RepairState.COMPLETED, 5_000)
        assert made.equal()


async def test_a_replica_that_does_not_get_on_with_its_rows_counts_as_lost() -> None:
    class Stuck(MemoryRowStore):
        def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
            assert not from_repair or go_on.wait(20)
            return super().apply(rows, from_repair=from_repair)

    go_on = threading.Event()
    here, there = MemoryRowStore(), Stuck()
    here.apply(rows_named(10))
    config = RepairConfig(rpc_timeout_seconds=0.1, not_ready_wait_seconds=0.2)
    async with grpc_cluster(here, there, config=config) as made:
        updates = await repaired(made[0])
        go_on.set()
        assert updates[-1].state is RepairState.FAILED
        assert "no progress" in messages(updates)


# --- several at once ---


async def test_one_repair_of_the_same_tokens_at_a_time_on_a_node() -> None:
    stores = stores_of(2, 100)
    stores[1].apply(rows_named(100, version=2))
    async with cluster(*stores, config=RepairConfig(lease_wait_seconds=0.3)) as made:
        reached, go_on = asyncio.Event(), asyncio.Event()
        hold(made, "Locate", reached, go_on)
        first = asyncio.create_task(repaired(made[0], RepairOptions(token_ranges=(TokenRange(0, 2**63 - 1),))))
        await reached.wait()
        with pytest.raises(RepairRunningError, match="already running"):
            await anext(made[0].service.repair("kv"))
        other = await repaired(made[0], RepairOptions(token_ranges=(TokenRange(2**63, TOKEN_MAX),)))
        assert other[-1].state is RepairState.COMPLETED
        go_on.set()
        assert (await first)[-1].state is RepairState.COMPLETED
        assert made.equal()


async def test_a_repair_waits_for_a_short_one_of_the_same_node() -> None:
    stores = stores_of(2, 100)
    stores[1].apply(rows_named(100, version=2))
    async with cluster(*stores) as made:
        states = [updates[-1].state for updates in await asyncio.gather(*(repaired(made[0]) for _ in range(3)))]
        assert states == [RepairState.COMPLETED] * 3
        assert made.equal()


def hold(made: Cluster, method: str, reached: asyncio.Event, go_on: asyncio.Event) -> None:
    """The first request of a kind waits at every peer until it may go on."""
    for node in made.nodes:
        original = node.service.peer_service.unary

        async def unary(name: str, request: object, caller: str, original: object = original) -> object:
            if name == method and not reached.is_set():
                reached.set()
                await go_on.wait()
            return await original(name, request, caller)  # type: ignore[operator] # bound above

        node.service.peer_service.unary = unary  # type: ignore[method-assign,assignment] # a spy


async def test_two_coordinators_back_off_and_both_succeed() -> None:
    stores = stores_of(3)
    diverge(stores, 31, 500)
    async with cluster(*stores) as made:
        results = await asyncio.gather(*(repaired(node) for node in made.nodes))
        for updates in results:
            assert updates[-1].state is RepairState.COMPLETED, messages(updates)
        assert made.equal()
        assert made.held() == 0


async def test_a_coordinator_that_waits_too_long_for_another_fails_clearly() -> None:
    stores = stores_of(2)
    stores[0].apply(rows_named(10, version=2))
    async with cluster(*stores, config=RepairConfig(lease_wait_seconds=0.0)) as made:
        reached, go_on = asyncio.Event(), asyncio.Event()
        hold(made, "Locate", reached, go_on)
        first = asyncio.create_task(repaired(made[0]))
        await reached.wait()
        updates = await repaired(made[1])
        assert updates[-1].state is RepairState.FAILED
        assert "n0:1" in updates[-1].message
        assert "cancel it" in updates[-1].message
        go_on.set()
        assert (await first)[-1].state is RepairState.COMPLETED


def held(_asked: int) -> pb.CompareResponse:
    return pb.CompareResponse(rejection=pb.Rejection(kind=pb.Rejection.KIND_LEASED, holder="n9:1"))


def purged(version: int) -> pb.CompareResponse:
    return pb.CompareResponse(
        purge_watermarks=wire.encode_purge_watermarks(deletes.uniform_versions(version), TokenRange.full())
    )


def other_hashes(epoch: int) -> pb.CompareResponse:
    return pb.CompareResponse(hash_scheme=wire.encode_hash_scheme(hashing.HASH_VERSION, epoch))


@pytest.mark.parametrize(
    ("lie", "said"),
    [
        (held, "was skipped"),
        (purged, "keeps raising"),
        (lambda asked: purged(2**40 + asked), "reports purging"),
        (lambda asked: other_hashes(asked + 1), "keeps requesting"),
        (lambda _: other_hashes(2**20), "violated the protocol: hash epoch 1048576"),
    ],
)
async def test_a_replica_that_lies_is_left_out_and_named(lie: Callable[[int], pb.CompareResponse], said: str) -> None:
    """Each of its answers says something new, and the others are repaired."""
    stores = stores_of(3)
    stores[0].apply(rows_named(10, version=2))
    for store in stores:
        for mark in (deletes.WRITE_FENCE_KEY, deletes.REPAIRED_WATERMARK_KEY):
            store.write_metadata(mark, deletes.encode_versions(deletes.uniform_versions(2**20)))
    async with cluster(*stores, config=RepairConfig(lease_wait_seconds=0.0)) as made:
        answer, asked = made[2].service.peer_service.unary, 0

        async def answer_lies(method: str, request: Message, caller: str) -> Message:
            nonlocal asked
            asked += method == "Compare"
            return lie(asked) if method == "Compare" else await answer(method, request, caller)

        made[2].service.peer_service.unary = answer_lies  # type: ignore[method-assign] # it lies
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.PARTIAL
        assert f"n2:1 {said}" in updates[-1].message
        assert made[0].rows() == made[1].rows() != made[2].rows()


async def test_heartbeats_keep_a_session_during_long_work(monkeypatch: pytest.MonkeyPatch) -> None:
    stores = stores_of(2)
    stores[1].apply(rows_named(10, version=2))
    config = RepairConfig(lease_seconds=3.0, heartbeat_seconds=0.25)
    async with cluster(*stores, config=config) as made:
        applied = stores[0].apply
        beats = 0

        def note(crossing: Crossing) -> None:
            nonlocal beats
            beats += crossing.method == "Heartbeat" and crossing.is_request

        made.network.faults = note

        def slow(rows: Iterable[Row], *, from_repair: bool = False) -> int:
            import time

            deadline = time.monotonic() + 30
            while beats < 15 and time.monotonic() < deadline:
                time.sleep(0.005)
            return applied(rows, from_repair=from_repair)

        monkeypatch.setattr(stores[0], "apply", slow)
        updates = await repaired(made[0])
        assert updates[-1].state is RepairState.COMPLETED, messages(updates)
        assert beats >= 15
        assert made.equal()


# --- settings ---


@pytest.mark.parametrize(
    ("local", "others", "fault"),
    [
        ("127.0.0.1:1", "127.0.0.1:2", "string '127.0.0.1:2'"),
        ("127.0.0.1:1", ["127.0.0.1:1"], "only this node"),
        ("127.0.0.1", ["127.0.0.1:2"], "endpoint '127.0.0.1'"),
        ("127.0.0.1:1", ["db2"], "endpoint 'db2'"),
        ("127.0.0.1:1", ["::1"], "endpoint '::1'"),
        ("127.0.0.1:1", ["db2:0"], "endpoint 'db2:0'"),
        ("127.0.0.1:1", ["db2:65536"], "endpoint 'db2:65536'"),
    ],
)
def test_members_that_cannot_be_are_refused(local: str, others: list[str] | str, fault: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(fault)):
        FixedMembership(local, others)


def test_members_are_the_node_and_the_others() -> None:
    (held,) = FixedMembership("db1:1", iter(["[::1]:7100", "db1:1", "10.0.0.1:65535"])).ranges("kv")
    assert held.replicas == ("10.0.0.1:65535", "[::1]:7100", "db1:1")


def test_wrong_settings_are_named_all_at_once() -> None:
    with pytest.raises(ConfigError) as caught:
        RepairConfig(rpc_timeout_seconds=0, sessions_max=-1, in_flight_seconds=-1, heartbeat_seconds=9)
    assert len(caught.value.problems) == 4
    assert "rpc_timeout_seconds" in str(caught.value)
    assert "heartbeat_seconds" in str(caught.value)
