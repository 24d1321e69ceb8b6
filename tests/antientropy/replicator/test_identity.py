"""Members with one store ID, which share a database or have a copy each, in virtual time."""

import asyncio
from collections import UserDict
from functools import partial
from typing import Any
from unittest import mock

import pytest
from replicated_dicts import HOUR, Store, count_scans, fail, in_cluster, number_rows

from antientropy import AsyncReplicator, SqlSystemTable
from antientropy.replicator.replicas import Stores
from antientropy.stores.system_table import is_mutable
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster

ROW = "order", 1, "paid"


class Table(dict[str, str]):
    """Counts its reads and overwrites, and fails the latter while it is read-only."""

    read_count, write_count, is_read_only = 0, 0, False

    def get(self, key: str) -> str | None:
        self.read_count += 1
        return super().get(key)

    def __setitem__(self, key: str, value: str) -> None:
        if self.is_read_only:
            fail()
        self.write_count += 1
        super().__setitem__(key, value)


class MinimalTable(dict[str, str]):
    """Keeps its entries in a database that the methods of ``dict`` do not reach."""

    def __init__(self, entries: dict[str, str]) -> None:
        self.entries = entries

    def setdefault(self, key: str, value: str) -> str:
        return self.entries.setdefault(key, value)


class Database(Store):
    """Rows with a system table."""

    def __init__(self, name: str | None, original: Database | None = None) -> None:
        super().__init__(original.rows if original else {}, HOUR, name=name)
        self.table = Table(original.table if original else {})
        self.replicator_type = partial(AsyncReplicator, system_table=self.table)

    async def start(self, cluster: MemoryCluster, worker_count: int = 1) -> list[AsyncGossiper]:
        return list(await asyncio.gather(*(cluster.start_node(setup=self.attach) for _ in range(worker_count))))

    async def deliver(self, stores: int = 1) -> None:
        self.store_rows([ROW])
        await self.replicator.deliver([ROW], stores=stores)


def list_names(cluster: MemoryCluster) -> set[str]:
    return {name for member in cluster.nodes for name in Stores(member, "kv").list_all()}


@pytest.mark.parametrize("names", [(None, None), ("web1", "web2"), ("web1", None)])
def test_database_counts_once_whatever_its_workers_call_it(names: tuple[str | None, ...]) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        shared, other = Database(None), Database(None)
        for name in names:
            shared.name = name
            await shared.start(cluster)
        with pytest.raises(TimeoutError, match="0 of 1"):
            await shared.deliver()
        await other.start(cluster)
        await shared.deliver()
        await other.deliver()
        with pytest.raises(TimeoutError, match="1 of 2"):
            await other.deliver(stores=2)
        assert "2 stores compared" in (await other.repair()).message


@pytest.mark.parametrize(
    ("names", "worker_count"),
    [
        *((names, 1) for names in [("web", "web"), ("web1", "web2"), (None, None)]),
        pytest.param(("web", "web"), 3, marks=pytest.mark.slow),
        pytest.param((None, None), 2, marks=pytest.mark.slow),
    ],
)
def test_copies_are_filled_and_get_every_write(names: tuple[str | None, ...], worker_count: int) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        original, other = Database(names[0]), Database("other")
        for database in original, other:
            await database.start(cluster, worker_count)
        await cluster.converged()
        old_names, copies = list_names(cluster), [Database(names[1], original) for _ in range(2)]
        original.rows |= number_rows(3)
        other.rows |= number_rows(3)
        await asyncio.gather(*(copy.start(cluster, worker_count) for copy in copies))
        assert all(copy.rows == original.rows for copy in copies if copy.is_ready())
        await asyncio.sleep(10)
        await other.deliver(stores=3)
        await copies[0].deliver(stores=3)
        with pytest.raises(TimeoutError, match="3 of 4"):
            await other.deliver(stores=4)
        assert all(copy.is_ready() and copy.rows == original.rows for copy in copies)
        assert "4 stores compared" in (await other.repair()).message
        assert old_names < list_names(cluster)
        if names[1] == "web2":
            assert f"web2:{original.table['id']}" in list_names(cluster)


@pytest.mark.slow
def test_copies_that_are_found_late_are_repaired() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await (original := Database("web")).start(cluster)
        (copy := Database("web", original)).table.is_read_only = True  # This postpones the comparison.
        await copy.start(cluster, 2)
        await asyncio.sleep(100)
        assert copy.is_ready()
        original.put("a")
        copy.put("b")
        copy.table.is_read_only = False
        await asyncio.sleep(100)
        assert (sorted(original.rows), sorted(copy.rows), len(list_names(cluster))) == (["a", "b"], ["a", "b"], 2)


@pytest.mark.slow
def test_restarts_add_no_entry_no_name_and_no_scan() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await (original := Database("web")).start(cluster)
        workers = await (copy := Database("web", original)).start(cluster, 3)
        await asyncio.sleep(100)
        before = sorted(copy.table), list_names(cluster), count_scans([original, copy])
        write_count = copy.table.write_count
        for _ in range(6):
            await cluster.stop(oldest := workers.pop(0))
            workers.append(await cluster.restart(oldest))
            await asyncio.sleep(5)
        await asyncio.sleep(100)
        assert (sorted(copy.table), list_names(cluster), count_scans([original, copy])) == before
        assert (copy.table.write_count - write_count, original.table.write_count) == (6, 0)


def test_delivery_ends_as_soon_as_a_store_that_has_the_row_turns_out_to_be_a_copy() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        for database in (local := Database("first")), (copy := Database("second")):
            await database.start(cluster)
        await cluster.converged()
        sender: Any = local.replicator._sender
        with mock.patch.object(sender._stores, "get_database", return_value=sender._local_database):
            sender._refresh()
            delivery = asyncio.create_task(local.deliver())
            await asyncio.sleep(1)
            assert (list(copy.rows), delivery.done()) == (["order"], False)
        sender._refresh()
        await asyncio.sleep(0.01)
        assert delivery.result() is None


def test_table_with_only_setdefault_is_known_by_its_name() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        database = Database("web")
        await database.start(cluster)
        for _ in range(2):
            database.replicator_type = partial(AsyncReplicator, system_table=MinimalTable(database.table))
            await database.start(cluster)
        await asyncio.sleep(10)
        assert (len(list_names(cluster)), sorted(database.table)) == (1, ["cluster", "id"])
        with pytest.raises(TimeoutError):
            await database.deliver()


def test_usual_tables_can_be_overwritten() -> None:
    tables: list[Any] = [{}, UserDict(), SqlSystemTable(print), MinimalTable({}), None]
    assert list(map(is_mutable, tables)) == [True, True, True, False, False]


def test_values_that_a_copy_publishes_cause_no_query() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await (original := Database("first")).start(cluster)
        (member,) = await Database("second", original).start(cluster)
        await asyncio.sleep(30)
        read_count = original.table.read_count
        for number in range(5):
            await member.publish({"load": str(number)})
            await asyncio.sleep(5)
        assert original.table.read_count == read_count
