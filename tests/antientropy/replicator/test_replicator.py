"""The promises of the replicator, on dicts in virtual time."""

from __future__ import annotations

import asyncio
import errno
import os
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from antientropy import (
    VALUE_BYTES_MAX,
    AsyncReplicator,
    ConfigError,
    MemoryRowStore,
    RepairError,
    RepairState,
    RepairUpdate,
    Replicator,
    ShardedNode,
)
from antientropy.core import hashing
from gossiper import AsyncGossiper, Gossiper, LifecycleError
from gossiper.testing import MemoryCluster, run

Rows = dict[Any, tuple[int, Any]]
Scenario = Callable[[MemoryCluster], Awaitable[None]]
#: The node whose store is faulty.
SIDES = pytest.mark.parametrize("side", [0, 1], ids=["coordinator", "peer"])


class Store:
    def __init__(self, rows: Rows, interval_seconds: float | None = None, keyspace: str = "kv") -> None:
        self.rows, self.interval_seconds, self.keyspace = dict(rows), interval_seconds, keyspace
        self.scan: Callable[[], Any] = self.list_rows
        self.merge: Callable[[Any], object] = self.store_rows
        self.received: list[Any] = []
        self.scanned_at: list[float] = []
        self._clock = asyncio.get_running_loop().time

    def attach(self, member: AsyncGossiper) -> None:
        self.member = member
        self.replicator = AsyncReplicator(
            member, self.keyspace, self._scan, self._merge, interval_seconds=self.interval_seconds
        )

    def _scan(self) -> Any:
        self.scanned_at.append(self._clock())
        return self.scan()

    def _merge(self, rows: list[Any]) -> None:
        self.merge(rows)

    def list_rows(self) -> list[Any]:
        return [(key, *row) for key, row in self.rows.items()]

    def store_rows(self, rows: Iterable[Any]) -> None:
        for key, version, value in rows:
            self.received.append(key)
            if key not in self.rows or version > self.rows[key][0]:
                self.rows[key] = version, value

    async def repair(self, expected: RepairState = RepairState.COMPLETED) -> RepairUpdate:
        result = await self.replicator.repair()
        assert result.state is expected, result.message
        return result


async def start(cluster: MemoryCluster, *contents: Rows, interval_seconds: float | None = None) -> list[Store]:
    stores = [Store(rows, interval_seconds) for rows in contents]
    for store in stores:
        await cluster.start_node(setup=store.attach)
    await cluster.converged()
    return stores


def in_cluster(scenario: Scenario) -> None:
    """Run the decorated function immediately."""

    async def main() -> None:
        async with MemoryCluster() as cluster:
            await scenario(cluster)

    run(main())


def number_rows(count: int) -> Rows:
    return {f"key{number}": (1, f"value{number}") for number in range(count)}


# -- rows --------------------------------------------------------------------------------------------------------------


FIELDS = st.sampled_from(["", b"", "1", b"1", 1, -(2**70), "é", b"\xff"])
CONTENTS = st.dictionaries(FIELDS, st.tuples(st.sampled_from([0, 1, 2**64 - 1]), st.none() | FIELDS))


@pytest.mark.slow
@pytest.mark.parametrize("has_collisions", [False, True])
@settings(max_examples=40)
@given(st.lists(CONTENTS, min_size=2, max_size=4))
def test_highest_version_spreads_and_conflicts_stay(has_collisions: bool, contents: list[Rows]) -> None:
    async def scenario(cluster: MemoryCluster) -> None:
        stores = await start(cluster, *contents)
        result = await stores[0].replicator.repair()
        has_conflict = False
        for key in set().union(*contents):
            version = max(rows[key][0] for rows in contents if key in rows)
            winners = {rows[key] for rows in contents if key in rows and rows[key][0] == version}
            has_conflict |= len(winners) > 1
            for before, store in zip(contents, stores, strict=True):
                if before.get(key) in winners:
                    assert (store.rows[key], store.received.count(key)) == (before[key], 0)
                else:
                    assert store.rows[key] in winners
        # Keys that share a token are all exchanged, which can also report a conflict that a higher version has ended.
        if has_conflict or not has_collisions:
            assert result.state is (RepairState.PARTIAL if has_conflict else RepairState.COMPLETED), result.message

    with pytest.MonkeyPatch.context() as patch:
        if has_collisions:
            patch.setattr(hashing, "token_of", len)
        in_cluster(scenario)


def test_each_repair_sees_the_current_rows_and_sends_only_the_differences() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(5000), number_rows(5000))
        assert (await a.repair()).statistics.rows_moved == 0
        assert (len(a.scanned_at), len(b.scanned_at)) == (1, 1)
        b.rows["key1"], a.rows["key2"] = (2, None), (2, "new")
        del b.rows["key3"]
        assert (await a.repair()).statistics.rows_moved == 3
        assert a.rows == b.rows == number_rows(5000) | {"key1": (2, None), "key2": (2, "new")}


def test_conflicts_are_named_until_a_higher_version_is_written(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        damaged: Rows = dict.fromkeys(number_rows(100), (1, "damaged"))
        a, b, c = await start(cluster, number_rows(100), number_rows(100), damaged)
        for store in a, c:
            message = (await store.repair(RepairState.PARTIAL)).message
            assert "conflict" in message
            assert "'key" in message
        assert (a.rows, b.rows, c.rows) == (number_rows(100), number_rows(100), damaged)
        assert all(repr(key) in caplog.text for key in damaged)
        b.rows = dict.fromkeys(damaged, (2, "right"))
        await a.repair()
        assert a.rows == b.rows == c.rows


def test_write_between_the_scan_and_the_merge_is_no_error() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {"k": (2, "new")}, {"k": (1, "old")})
        b.merge = lambda rows: b.store_rows([("k", 3, "newest"), *rows])
        await a.repair()
        await a.repair()
        assert a.rows == b.rows == {"k": (3, "newest")}


def test_concurrent_repairs_all_complete() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, *({number: (1, "v")} for number in range(4)))
        await asyncio.gather(*(store.repair() for store in stores))
        assert [len(store.rows) for store in stores] == [4] * 4


def test_keyspaces_are_separate() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (only,) = await start(cluster, {})
        first, second = Store({"a": (1, "v")}), Store({"b": (1, "v")}, keyspace="other")
        await cluster.start_node(setup=lambda member: list(map(Store.attach, (first, second), (member, member))))
        await cluster.start_node()
        await cluster.converged()
        assert "only replica" in (await second.repair()).message
        await only.repair()
        assert only.rows == {"a": (1, "v")}


# -- faults of the store -----------------------------------------------------------------------------------------------


def break_off() -> Iterator[Any]:
    yield "early", 1, "v"
    raise OSError("cursor lost")


@SIDES
@pytest.mark.parametrize(
    ("scan", "words"),
    [
        (break_off, "OSError cursor"),
        (lambda: None, "TypeError"),
        (lambda: [("bad", 1)], "bad version"),
        (lambda: [("bad", 1.5, "v")], "bad 1.5"),
        (lambda: [("bad", -1, "v")], "bad -1"),
        (lambda: [("bad", 1, {})], "bad dict"),
        (lambda: [("bad", 1, "\ud800")], "bad surrogate"),
        (lambda: [(("bad",), 1, "v")], "bad tuple"),
        (lambda: [("bad", 1, "v"), ("x", 1, "v"), ("bad", 2, "v")], "bad twice"),
    ],
)
def test_failed_scan_is_named_and_never_used(side: int, scan: Callable[[], Any], words: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {}, {}, {})
        await stores[0].repair()  # Its copies must not stand in for the failed scan.
        faulty = stores[side]
        faulty.scan = scan
        message = (await stores[0].repair(RepairState.PARTIAL if side else RepairState.FAILED)).message
        assert all(word in message for word in (faulty.member.endpoint, *words.split())), message
        assert not any(store.received for store in stores)
        faulty.scan = faulty.list_rows
        await stores[0].repair()


@SIDES
@pytest.mark.parametrize("row", [{"big": (1, "x" * VALUE_BYTES_MAX)}, {"big" + "x" * 500: (1, "v")}])
def test_oversized_row_is_named_and_the_others_are_repaired(side: int, row: Rows) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores, largest = await start(cluster, {}, {}), {"k" * 502: (1, "x" * (VALUE_BYTES_MAX - 1))}
        stores[side].rows = row | largest
        message = (await stores[0].repair(RepairState.PARTIAL)).message
        assert "'big" in message
        assert stores[side].member.endpoint in message
        assert stores[1 - side].rows == largest


@SIDES
def test_row_that_merge_rejects_is_named_and_the_others_are_repaired(side: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {}, {})
        faulty, stores[1 - side].rows = stores[side], number_rows(300)

        def merge(rows: list[Any]) -> None:
            if ("key7", 1, "value7") in rows:
                raise ValueError("constraint")
            faulty.store_rows(rows)

        faulty.merge = merge
        message = (await stores[0].repair(RepairState.PARTIAL)).message
        assert all(word in message for word in (faulty.member.endpoint, "'key7'", "constraint")), message
        assert len(faulty.rows) == 299


@SIDES
def test_merge_that_always_fails_is_not_called_for_every_row(side: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.stores.scanned.MERGE_FAILING_SECONDS_MAX", 0)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores, calls = await start(cluster, {}, {}), []

        def merge(rows: list[Any]) -> None:
            calls.append(rows)
            raise ConnectionError("outage")

        stores[side].merge, stores[1 - side].rows = merge, number_rows(300)
        message = (await stores[0].repair(RepairState.FAILED)).message
        assert all(word in message for word in (stores[side].member.endpoint, "outage")), message
        assert len(calls) < 30


@SIDES
def test_merge_that_stores_nothing_is_noticed(side: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {"k": (1, "old")}, {"k": (1, "old")})
        stores[side].merge, stores[1 - side].rows = len, {"k": (2, "new")}
        for _ in range(2):
            message = (await stores[0].repair(RepairState.PARTIAL)).message
            assert all(word in message for word in (stores[side].member.endpoint, "'k'", "commit")), message


def test_many_rejected_rows_do_not_block_the_others() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(20) | dict.fromkeys(range(200), (1, None)), {})
        b.merge = lambda rows: b.store_rows([(key, version, value.strip()) for key, version, value in rows])
        await a.repair(RepairState.PARTIAL)
        assert b.rows == number_rows(20)


def test_merge_that_stores_another_value_is_noticed() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {"k": (2, "long")}, {})
        b.merge = lambda _rows: b.store_rows([("k", 2, "lo")])
        assert "'k'" in (await a.repair(RepairState.PARTIAL)).message


def test_no_concurrent_repair_completes_over_a_merge_that_stores_nothing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, number_rows(1), number_rows(1), {})
        stores[2].merge = len
        await asyncio.gather(*(store.repair(RepairState.PARTIAL) for store in stores))
        for store in stores:
            store.rows = {}
        await stores[0].repair()


def test_full_temporary_directory_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, number_rows(1), {})
        monkeypatch.setattr(os, "pwrite", fail)
        assert "TMPDIR" in (await a.repair(RepairState.FAILED)).message


def test_copies_are_deleted_after_the_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    files: list[Any] = []

    def create_file(**options: Any) -> Any:
        files.append(tempfile.TemporaryFile(**options))  # noqa: SIM115 - the library must close it
        return files[-1]

    monkeypatch.setattr("antientropy.stores.spool.TemporaryFile", create_file)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _ = await start(cluster, number_rows(1), {})
        await a.repair()
        await cluster.wait_until(lambda: [file.closed for file in files] == [True, True])
        await a.repair()


# -- replicas ----------------------------------------------------------------------------------------------------------


def test_stopped_replica_is_named_and_a_failed_one_makes_the_repair_partial() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c, d = await start(cluster, {}, {}, {}, {})
        await cluster.stop(d.member)
        await cluster.converged()
        assert d.member.endpoint in (await a.repair()).message
        host_id = c.member.info().host_id
        await cluster.kill(c.member)
        a.rows = number_rows(1)
        for seconds in 0, 60:
            await asyncio.sleep(seconds)
            assert list((await a.repair(RepairState.PARTIAL)).skipped) == [c.member.endpoint]
        assert b.rows == a.rows
        a.member.remove(host_id)
        await a.repair()


@pytest.mark.parametrize("has_crashed", [True, False])
def test_absent_replica_is_remembered_when_all_others_restart(has_crashed: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, number_rows(1))
        host_id = c.member.info().host_id
        await (cluster.kill if has_crashed else cluster.stop)(c.member)
        await cluster.converged()
        for store in a, b:
            await cluster.stop(store.member)
        await asyncio.gather(*(cluster.restart(store.member) for store in (a, b)))
        await cluster.wait_until(lambda: len(a.member.members(alive=True)) == 2)
        result = await a.repair(RepairState.PARTIAL if has_crashed else RepairState.COMPLETED)
        assert c.member.endpoint in result.message
        await asyncio.sleep(10)  # A member that has just started refuses to remove a peer that it knows only from disk.
        a.member.remove(host_id)
        assert c.member.endpoint not in (await a.repair()).message


def test_forgotten_replica_no_longer_counts() -> None:
    async def scenario() -> None:
        async with MemoryCluster(forget_seconds=100) as cluster:
            a, _, c = await start(cluster, {}, {}, {})
            await cluster.kill(c.member)
            await a.repair(RepairState.PARTIAL)
            await cluster.wait_until(lambda: a.member.member(c.member.endpoint) is None, timeout_seconds=200)
            await a.repair()

    run(scenario())


def test_views_that_differ_or_change_do_not_fail_a_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, number_rows(3), {})
        monkeypatch.setattr(b.member, "members", tuple)

        def scan() -> list[Any]:
            monkeypatch.setattr(a.member, "members", tuple)
            return a.list_rows()

        a.scan = scan
        await a.repair()
        assert a.rows == b.rows == c.rows


# -- automatic repairs -------------------------------------------------------------------------------------------------


def test_cluster_repairs_once_per_interval_even_if_a_replica_has_failed() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, {}, {}, interval_seconds=100)
        await asyncio.sleep(350)
        assert len(a.scanned_at) == len(c.scanned_at) == 4
        await cluster.kill(a.member)
        c.rows = number_rows(1)
        await cluster.wait_until(lambda: b.rows == c.rows, timeout_seconds=110)


@pytest.mark.parametrize("absence", ["restart", "partition", "join"])
@pytest.mark.parametrize("index", [0, 2])
def test_replica_is_repaired_soon_after_it_appears(absence: str, index: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {}, {}, {}, interval_seconds=3600)
        await asyncio.sleep(70)
        absent = stores.pop(index)
        stores[0].rows = number_rows(3)
        if absence == "restart":
            await cluster.kill(absent.member)
            await cluster.restart(absent.member)
        elif absence == "partition":
            cluster.partition(absent.member, [store.member for store in stores])
            await asyncio.sleep(40)
            cluster.heal()
        else:
            (absent,) = await start(cluster, {}, interval_seconds=3600)
        await cluster.wait_until(lambda: absent.rows == number_rows(3), timeout_seconds=20)


@pytest.mark.slow
def test_rollout_keeps_the_minimum_distance() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        *stores, witness = await start(cluster, *[number_rows(1)] * 9, interval_seconds=3600)
        await asyncio.sleep(70)
        for store in stores:
            await cluster.stop(store.member)
            store.rows = {}
            await cluster.restart(store.member)
            await asyncio.sleep(5)
        await asyncio.sleep(100)
        assert all(store.rows for store in stores)
        assert min(later - earlier for earlier, later in pairwise(witness.scanned_at)) >= 30
        assert len(witness.scanned_at) <= 5


def test_failed_automatic_repair_is_logged_and_repeated(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(1), {}, interval_seconds=3600)
        b.scan = break_off
        await cluster.wait_until(lambda: "automatic" in caplog.text)
        b.scan = b.list_rows
        await cluster.wait_until(lambda: a.rows == b.rows)


@pytest.mark.parametrize("fault", ["scan fails", "crash"])
def test_another_replica_takes_over_from_a_faulty_coordinator(fault: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, {}, number_rows(1), {}, interval_seconds=3600)
        a.scan = break_off
        if fault == "crash":
            await cluster.wait_until(lambda: bool(a.scanned_at))
            await cluster.kill(a.member)
        await cluster.wait_until(lambda: b.rows == c.rows, timeout_seconds=80)


def test_nothing_is_scanned_without_an_interval() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, number_rows(1), {})
        await asyncio.sleep(100)
        assert a.scanned_at == b.scanned_at == []


# -- misuse ------------------------------------------------------------------------------------------------------------


def test_misuse_is_rejected() -> None:
    g, wrong = Gossiper("toy", listen="127.0.0.1:0"), cast("Any", asyncio.sleep)
    replicator = Replicator(g, "kv", list, len)
    with pytest.raises(ValueError, match="already"):
        Replicator(g, "kv", list, len)
    with pytest.raises(ValueError, match="keyspace"):
        Replicator(g, "a b", list, len)
    with pytest.raises(ValueError, match="interval_seconds"):
        Replicator(g, "other", list, len, interval_seconds=0)
    with pytest.raises(TypeError, match="merge"):
        Replicator(g, "other", list, wrong)
    with pytest.raises(TypeError, match="AsyncGossiper"):
        AsyncReplicator(wrong, "other", list, len)
    with pytest.raises(RepairError, match="not running"):
        replicator.repair()
    with g, pytest.raises(LifecycleError):
        Replicator(g, "late", list, len)
    with pytest.raises(RepairError, match="not running"):
        replicator.repair()


async def test_sharded_node_does_not_share_its_gossiper(tmp_path: Path) -> None:
    first, second = AsyncGossiper("toy", data_dir=tmp_path / "1"), AsyncGossiper("toy", data_dir=tmp_path / "2")
    AsyncReplicator(first, "own", list, len)
    with pytest.raises(ConfigError, match="replicator"):
        ShardedNode(first, MemoryRowStore())
    ShardedNode(second, MemoryRowStore())
    with pytest.raises(ConfigError, match="replicator"):
        AsyncReplicator(second, "own", list, len)


def test_member_that_has_not_joined_refuses_to_repair() -> None:
    @in_cluster
    async def scenario(cluster: MemoryCluster) -> None:
        store = Store({"a": (1, "x")})
        await cluster.start_node(setup=store.attach, seeds=("127.0.0.1:7000",), wait=False)
        with pytest.raises(RepairError, match="not joined"):
            await store.repair()
