"""Runs the recipes in docs/own-store.md and docs/sql-tables.md."""

import asyncio
import hashlib
import socket
import sqlite3
import threading
import time
import uuid
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from pages import ROOT, find_example
from replicated_dicts import HOUR, Store, in_cluster, number_rows, start

from antientropy import RepairState, Replicator, next_version
from antientropy.replicator.replicas import Stores
from gossiper import Gossiper
from gossiper.testing import BlockingCluster, MemoryCluster


def load_recipe(text: str, page: str = "own-store.md", /, **names: Any) -> dict[str, Any]:
    """Run the code block that contains ``text``, and return its names."""
    names |= {"closing": closing, "hashlib": hashlib, "time": time, "uuid": uuid, "next_version": next_version}
    exec(find_example(page, text), names)
    return names


def load_toy_store(replicator: Replicator) -> dict[str, Any]:
    """Return the rows and the function ``put`` of the toy store."""
    names: dict[str, Any] = {"replicator": replicator, "threading": threading}
    exec(find_example("own-store.md", 'Gossiper("toy")').partition("g = Gossiper")[0], names)
    return {name: names[name] for name in ("replicator", "rows", "put")}


def load_sqlite_functions() -> dict[str, Any]:
    """Return the functions of the example on SQLite, without starting its member."""
    source = (ROOT / "examples" / "sqlite_store.py").read_text()
    names: dict[str, Any] = {}
    exec(source[source.index("UPSERT_IF_NEWER =") : source.index("def put(")], names)
    return names


def load_offline_recipe(text: str, store: Store) -> dict[str, Any]:
    """Load a recipe for the toy store, all of whose pushes are lost."""
    return load_recipe(text, rows=store.rows, put=lambda key, value: store.store_rows([(key, next_version(0), value)]))


def test_safe_write_is_on_another_store_when_it_returns(blocking_cluster: BlockingCluster) -> None:
    received, replicators = list[Any](), list[Replicator]()
    for _ in range(2):
        blocking_cluster.start_node(setup=lambda g: replicators.append(Replicator(g, "kv", list, received.extend)))
    recipe = load_recipe("def put_safely", **load_toy_store(replicators[0]))
    recipe["put_safely"]("city", "Paris")
    assert set(received) == {("city", *recipe["rows"]["city"])}


@pytest.mark.parametrize("function", ["put", "put_safely"])
@pytest.mark.parametrize(("key", "value"), [("k" * 503, "v"), ("city", "v" * 2**19), ("city", 1.5)], ids=range(3))
def test_write_that_raises_leaves_no_row(function: str, key: str, value: object) -> None:
    recipe = load_recipe("def put_safely", **load_toy_store(Replicator(Gossiper("toy"), "kv", list, len)))
    recipe["rows"]["city"] = 1, "Paris"
    with pytest.raises((TypeError, ValueError)):
        recipe[function](key, value)
    assert recipe["rows"] == {"city": (1, "Paris")}


def test_recipe_names_two_files_at_one_path_differently(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_name(directory: str) -> str:
        (tmp_path / directory).mkdir(exist_ok=True)
        monkeypatch.chdir(tmp_path / directory)
        g = Gossiper("toy")
        with patch.object(Stores, "offer") as offer:
            names = {"socket": socket, "sqlite3": sqlite3, "Replicator": Replicator}
            load_recipe("SystemTable", path="kv.db", g=g, scan=list, merge=len, **names)
        return str(offer.call_args.args[0])

    assert read_name("a") == read_name("a") != read_name("b")


def test_children_arrive_without_their_parents_only_with_the_recipe(tmp_path: Path) -> None:
    upsert = "INSERT OR IGNORE INTO nodes VALUES (?, ?, ?)"

    def connect() -> sqlite3.Connection:
        db = sqlite3.connect(tmp_path / "db")
        db.execute("PRAGMA foreign_keys = ON")
        return db

    def merge_with_checks(rows: list[Any]) -> None:
        with closing(connect()) as db, db:
            db.executemany(upsert, rows)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {number: (1, min(number + 1, 19)) for number in range(20)}, {})
        with closing(connect()) as db:
            db.execute("CREATE TABLE nodes (id PRIMARY KEY, version, parent REFERENCES nodes)")
            b.scan, b.merge = lambda: db.execute("SELECT * FROM nodes ORDER BY id").fetchall(), merge_with_checks
            await b.repair(RepairState.PARTIAL)
            b.merge = load_recipe("foreign_keys", "sql-tables.md", connect=connect, UPSERT_IF_NEWER=upsert)["merge"]
            await b.repair()
            assert b.scan() == a.scan()


def test_store_that_has_missed_a_swap_of_unique_values_is_ready_once_both_rows_are_deleted() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (source,) = await start(cluster, {"ann": (2, "desk 2"), "bob": (2, "desk 1")}, interval_seconds=HOUR)
        with closing(sqlite3.connect(":memory:")) as db:
            db.executescript("""CREATE TABLE kv (key PRIMARY KEY, version, value UNIQUE);
                INSERT INTO kv VALUES ('ann', 1, 'desk 1'), ('bob', 1, 'desk 2'), ('eve', 1, 'desk 3')""")
            recipe, store = load_sqlite_functions(), Store({}, HOUR)
            recipe["connect"] = lambda: nullcontext(db)
            store.scan, store.merge = lambda: list(recipe["scan"]()), recipe["merge"]
            await cluster.start_node(setup=store.attach, wait=False)
            await asyncio.sleep(120)
            assert "rejected" in store.member.not_ready_reason()
            db.executescript("DELETE FROM kv WHERE key IN ('ann', 'bob')")
            await cluster.wait_until(store.is_ready, timeout_seconds=120)
            assert store.scan() == sorted(source.list_rows())
            assert source.rows == {"ann": (2, "desk 2"), "bob": (2, "desk 1"), "eve": (1, "desk 3")}


def test_concurrent_increments_and_updates_are_all_kept() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stores = await start(cluster, {}, {})
        counters = [load_offline_recipe("def increment", store) for store in stores]
        for counter in counters * 3:
            counter["increment"]("visits")
        for store, update in zip(stores, [b"left", b"right"], strict=True):
            load_offline_recipe("def save_update", store)["save_update"]("text", update)
        await stores[0].repair()
        assert [counter["read_counter"]("visits") for counter in counters] == [6, 6]
        for store in stores:
            assert {row[1] for key, row in store.rows.items() if key.startswith("text/")} == {b"left", b"right"}


def test_old_deletion_stays_dropped_unless_a_replica_has_missed_it() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, {"old": (2, None), "recent": (next_version(0), None), "live": (1, "v")}, {})
        for store in a, b:
            store.scan = load_offline_recipe("def scan():", store)["scan"]
        await a.repair()
        assert b.rows.keys() == {"recent", "live"}
        del a.rows["old"]
        await start(cluster, {"old": (1, "deleted long ago")})
        await a.repair()
        assert "old" in b.rows


def test_repair_displaces_the_newest_entries_of_a_cache() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, cache = await start(cluster, number_rows(3), {f"new{number}": (2, "v") for number in range(3)})

        def merge_and_evict(rows: list[Any]) -> None:
            cache.store_rows(rows)
            cache.rows = dict(list(cache.rows.items())[-3:])

        cache.merge = merge_and_evict
        await cache.repair()
        assert cache.rows == number_rows(3)


@pytest.mark.slow
def test_merge_gets_at_most_the_documented_number_of_rows() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a, b), sizes = await start(cluster, number_rows(9000), {}), list[int]()

        def merge(rows: list[Any]) -> None:
            sizes.append(len(rows))
            b.store_rows(rows)

        b.merge = merge
        await a.replicator.deliver(a.list_rows())
        for coordinator in a, b:
            b.rows.clear()
            await coordinator.repair()
        assert (sum(sizes), max(sizes) <= 4096) == (27_000, True)


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_probe_with_a_known_row_blocks_a_store_that_has_founded_its_own_cluster(is_cut_off: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (old,), new = await start(cluster, {"installed": (1, "yes")}, interval_seconds=HOUR), Store({}, HOUR)
        endpoint = "10.0.0.2:7000"
        await cluster.start_node(endpoint, setup=new.attach, seeds=(endpoint if is_cut_off else old.member.endpoint,))
        is_ready = load_recipe("def is_ready", g=new.member, rows=new.rows)["is_ready"]
        assert (new.is_ready(), is_ready()) == (True, not is_cut_off)


def test_deleted_default_stays_deleted_when_old_deletions_are_dropped() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        deleted_at = time.time_ns() - 11 * 86_400 * 10**9
        old, new = (
            Store(dict.fromkeys(["theme", "other"], (deleted_at, None)), HOUR),
            Store({"theme": (1, "light")}, HOUR),
        )
        for store in old, new:
            store.scan = load_recipe("Ten days", rows=store.rows)["scan"]
            await cluster.start_node(setup=store.attach)
        await old.repair()
        assert new.rows == {"theme": (deleted_at, None)}
        assert old.rows["theme"] == (deleted_at, None)
