"""Tests which workers run the copy of a new store, what they send, and what they report, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from replicated_dicts import HOUR, SlowStore, Store, count_scans, fail, in_cluster, number_rows

from antientropy import AsyncReplicator
from antientropy.gossip import build_gossip_key
from antientropy.replicator.calls import fetch_description
from antientropy.replicator.replicas import Mark, Stores
from gossiper import AsyncGossiper, JoinError
from gossiper.testing import MemoryCluster

ROWS = number_rows(5)


class SteadyStore(Store):
    """A store whose scan takes ``row_seconds`` for each row."""

    row_seconds = 0.0

    async def _scan(self) -> AsyncIterator[Any]:
        for row in super()._scan():
            await asyncio.sleep(self.row_seconds)
            yield row


async def start(cluster: MemoryCluster, *workers: Store) -> None:
    """Start workers of different ages. Each has its own dict, even if they share a name, which shows who scans."""
    for worker in workers:
        await cluster.start_node(setup=worker.attach, wait=False, join_timeout_seconds=5)
        await asyncio.sleep(1)


async def start_source(cluster: MemoryCluster, *, row_seconds: float = 0, name: str | None = None) -> SteadyStore:
    source = SteadyStore(ROWS, HOUR, name=name)
    await cluster.start_node(setup=source.attach)
    source.row_seconds = row_seconds
    return source


def test_youngest_worker_takes_over_unless_it_is_newer_than_the_one_that_has_ended() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start_source(cluster)
        oldest, middle, youngest, script = workers = [SlowStore({}, HOUR, name="db") for _ in range(4)]
        for worker in workers:
            worker.scan_seconds = 50
        await start(cluster, oldest, middle, youngest)
        assert [worker for worker in workers if worker.scanned_at] == [oldest]
        await cluster.stop(oldest.member)
        await cluster.wait_until(lambda: count_scans(workers) > 1)
        await start(cluster, script)
        assert [worker for worker in workers if worker.scanned_at] == [oldest, youngest]
        await cluster.stop(youngest.member)
        await cluster.wait_until(lambda: count_scans(workers) > 2)
        assert (len(middle.scanned_at), script.scanned_at) == (1, [])


@pytest.mark.parametrize("has_claim", [False, True])
def test_copy_is_left_to_a_worker_of_another_release_only_if_it_has_a_claim(has_claim: bool) -> None:
    def pretend_to_fill(member: AsyncGossiper) -> None:
        Stores(member, "kv").offer("db", Mark.FILLING)
        if has_claim:
            member.add_metadata({build_gossip_key("FILLED_BY_", "kv"): "1"})

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node(setup=pretend_to_fill)
        await start(cluster, new := Store({}, HOUR, name="db"))
        await asyncio.sleep(15)
        assert new.is_ready() != has_claim


def test_youngest_worker_of_the_source_scans() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        oldest, youngest = await start_source(cluster, name="db"), Store(ROWS, HOUR, name="db")
        await start(cluster, youngest)
        await cluster.start_node(setup=Store({}, HOUR).attach)
        assert (len(oldest.scanned_at), len(youngest.scanned_at)) == (0, 1)


@pytest.mark.parametrize("serve_stale", [False, True])
def test_worker_follows_a_stale_one_only_if_it_may_serve_stale_rows_too(serve_stale: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (await start_source(cluster)).scan = fail
        first, second = (Store({}, HOUR, name="db") for _ in range(2))
        first.replicator_type = partial(AsyncReplicator, serve_stale=True)
        second.replicator_type = partial(AsyncReplicator, serve_stale=serve_stale)
        await start(cluster, first, second)
        assert (first.is_ready(), second.is_ready()) == (True, serve_stale)
        assert serve_stale or "kv" in second.member.not_ready_reason()


@pytest.mark.slow
def test_crashed_store_with_one_filled_worker_is_awaited_for_a_limited_time_after_its_endpoint_is_taken() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, manual, new = await start_source(cluster, name="db"), Store({}, name="db"), Store({}, HOUR)
        source.scan = manual.scan = fail
        await start(cluster, manual, new)
        for worker in manual, source:
            await cluster.kill(worker.member)
            await cluster.start_node(worker.member.endpoint, seeds=[new.member.endpoint])
        await asyncio.sleep(10)
        assert "store db, which is down" in new.member.not_ready_reason()
        await cluster.wait_until(new.is_ready, timeout_seconds=125)


def test_first_copy_sends_the_local_rows_to_its_source_and_a_repair_to_the_others() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        sources = [await start_source(cluster) for _ in range(2)]
        await sources[0].repair()
        await cluster.start_node(setup=Store({"own": (1, "v")}, HOUR).attach)
        assert sum("own" in source.rows for source in sources) == 1
        await cluster.wait_until(lambda: all("own" in source.rows for source in sources), timeout_seconds=45)


def test_retry_only_pulls_but_ends_the_backoff_of_the_repairs() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new = await start_source(cluster), Store({"own": (1, "v")}, HOUR)
        source.scan = fail
        await start(cluster, new)
        for _ in range(5):
            await new.replicator.repair()
        source.scan = source.list_rows
        await cluster.wait_until(new.is_ready)
        assert "own" not in source.rows
        await cluster.wait_until(lambda: "own" in source.rows, timeout_seconds=45)


def test_wait_joined_of_every_worker_fails_if_the_copy_keeps_failing() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (await start_source(cluster)).scan = fail
        workers = [Store({}, HOUR, name="db") for _ in range(2)]
        await start(cluster, *workers)
        for worker in workers:
            with pytest.raises(JoinError):
                await asyncio.wait_for(worker.member.wait_joined(), 20)


def test_slow_scan_of_the_source_counts_as_progress() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new = await start_source(cluster, row_seconds=0.01), Store({}, HOUR)
        source.rows = number_rows(3_000)
        await start(cluster, new)
        describe = partial(fetch_description, source.member, "kv", new.member.endpoint, 1)
        earlier = await describe()
        await asyncio.sleep(10)
        assert (await describe()).progress > earlier.progress
        assert not new.rows


def test_retry_that_waits_for_a_turn_reports_that_as_progress() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new, other = await start_source(cluster), Store({}, HOUR), Store({}, HOUR)
        source.scan = fail
        await start(cluster, new)
        source.scan, source.row_seconds = source.list_rows, 8
        await start(cluster, other)
        await cluster.wait_until(lambda: "a turn" in new.member.not_ready_reason())
        describe = partial(fetch_description, source.member, "kv", new.member.endpoint, 1)
        earlier = await describe()
        await asyncio.sleep(10)
        assert (await describe()).progress > earlier.progress


def test_copy_that_cannot_start_logs_the_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start_source(cluster)
        monkeypatch.setattr("antientropy.repair.membership.REPLICAS_MAX", 1)
        await start(cluster, new := Store({}, HOUR))
        record = next(record for record in caplog.records if "cannot copy" in record.message)
        assert "replicas" in record.message
        assert (record.name.partition(".")[0], new.is_ready()) == ("antientropy", False)


def test_copy_does_not_count_if_its_source_has_restarted_before_its_end() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new = await start_source(cluster), SteadyStore({}, HOUR)
        new.row_seconds = 3
        await start(cluster, new)
        await cluster.wait_until(lambda: new.rows == ROWS)
        await cluster.kill(source.member)
        await cluster.restart(source.member, wait=False)
        source.scan = fail
        await asyncio.sleep(20)
        assert not new.is_ready()


def test_copy_from_all_stores_does_not_count_if_the_last_has_restarted_before_its_end() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first, last, new = Store(ROWS), Store(ROWS), SteadyStore({}, HOUR)
        new.row_seconds = 1
        await start(cluster, first, last, new)
        await cluster.wait_until(lambda: new.rows == ROWS)
        await cluster.kill(last.member)
        await cluster.restart(last.member, wait=False)
        last.scan = fail
        await asyncio.sleep(10)
        assert not new.is_ready()


def test_failed_copy_names_the_store_and_the_function() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await start_source(cluster)
        new = Store({}, HOUR, name="broken")
        new.merge = fail
        await start(cluster, new)
        assert all(word in new.member.not_ready_reason() for word in ("merge()", "broken"))


def test_rows_that_a_store_has_sent_before_it_stops_during_its_first_copy_reach_the_others() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        sources, new = [await start_source(cluster) for _ in range(2)], SlowStore({"own": (1, "v")}, HOUR)
        await sources[0].repair()
        new.scan_seconds = 2
        await cluster.start_node(setup=new.attach, wait=False, join_timeout_seconds=1)
        await cluster.wait_until(lambda: any("own" in source.rows for source in sources))
        assert not new.is_ready()
        await cluster.stop(new.member)
        await cluster.wait_until(lambda: all("own" in source.rows for source in sources), timeout_seconds=45)


@pytest.mark.parametrize("count", [1, 2])
def test_late_mark_is_awaited_unless_all_filled_stores_have_been_copied(count: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        sources, mark_key = [await start_source(cluster) for _ in range(count)], build_gossip_key("FILLED_", "kv")
        await sources[0].member.publish({mark_key: "filling"})
        await cluster.converged()
        await start(cluster, new := Store({}, HOUR))
        assert (new.rows, new.is_ready()) == (ROWS, count == 1)
        await sources[0].member.publish({mark_key: "filled"})
        await cluster.wait_until(new.is_ready)


def test_worker_that_takes_over_waits_for_a_store_that_was_filled_while_it_followed() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, (first, second) = await start_source(cluster, name="old"), (Store({}, HOUR, name="db") for _ in "12")
        source.scan = fail
        await start(cluster, first, second)
        await cluster.kill(source.member)
        await cluster.start_node(source.member.endpoint, seeds=[second.member.endpoint])
        await cluster.converged()
        await cluster.stop(first.member)
        await asyncio.sleep(10)
        assert "store old" in second.member.not_ready_reason()


def test_store_warns_if_a_broken_one_may_have_a_missed_write(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        behind, broken = [await start_source(cluster) for _ in range(2)]
        behind.reject("missed".__eq__)
        broken.scan = fail
        broken.replicator.push([("missed", 1, "v"), ("other", 1, "v")])
        await asyncio.sleep(2)
        await cluster.start_node(setup=Store({}, HOUR).attach)
        (record,) = (record for record in caplog.records if "may be behind" in record.message)
        assert record.name.startswith("antientropy.")


def test_oldest_store_copies_first_if_none_is_filled() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, older, younger = await start_source(cluster), SlowStore({}, HOUR), Store({}, HOUR)
        source.scan = fail
        await start(cluster, older, younger)
        await cluster.stop(source.member)
        older.scan_seconds = 10
        await cluster.wait_until(lambda: "older store" in younger.member.not_ready_reason())
        await cluster.wait_until(lambda: "copying" in older.member.not_ready_reason(), timeout_seconds=1)


@pytest.mark.parametrize(
    ("case", "waits"),
    [("empty", True), ("own rows", False), ("serve_stale", False), ("filled peer", False), ("scan fails", True)],
)
def test_only_an_empty_store_without_a_source_waits_for_a_seed_that_refuses_it(
    case: str, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    seeds = ["127.0.0.99:7000"]

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        new = Store(ROWS if case == "own rows" else {}, HOUR)
        new.replicator_type = partial(AsyncReplicator, serve_stale=case == "serve_stale")
        if case == "filled peer":
            await cluster.start_node(setup=Store({}, HOUR).attach)
        elif case == "scan fails":
            new.scan = fail
        monkeypatch.setattr("gossiper.member.protocol.outbound.OutboundCalls.list_refusing_seeds", lambda _: seeds)
        await cluster.start_node(setup=new.attach, wait=False)
        await asyncio.sleep(15)
        assert (seeds[0] in new.member.not_ready_reason(), new.is_ready()) == (waits, not waits)
        new.rows, new.scan = ROWS.copy(), new.list_rows
        await asyncio.sleep(5)
        assert new.is_ready() is (case != "empty"), "only the first scan that succeeds counts"
        seeds.clear()
        await cluster.wait_until(new.is_ready)


def test_retry_that_only_pulls_counts_as_a_miss() -> None:
    """The source lacks the local rows, so it alone must not fill a third store."""

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        source, new = await start_source(cluster), Store({"own": (1, "v")}, HOUR)
        source.scan = fail
        await start(cluster, new)
        shared = new.replicator._repairs.statuses["kv"]
        assert not shared.has_unrepaired_miss
        source.scan = source.list_rows
        await cluster.wait_until(new.is_ready)
        assert ("own" in source.rows, shared.has_unrepaired_miss) == (False, True)
