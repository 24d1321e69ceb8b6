"""A node of a ring leaves only after its rows are on their owners."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from effort import in_soak
from placed_dicts import ENDPOINTS, KEYS, Node, Rows, are_placed, fail, in_cluster, place, set_ring, start

from antientropy import ApplicationStore, RepairService
from gossiper import AsyncGossiper, GossipError, LifecycleError, Status
from gossiper.testing import MemoryCluster


@dataclass
class GossipNode(Node):
    """A node whose placement omits the members that are leaving or have left."""

    def owners(self, partition: int) -> list[str]:
        gone = {view.endpoint for view in self.member.members() if view.status in {Status.LEAVING, Status.LEFT}}
        ring = "".join(name for name in self.ring if ENDPOINTS[name] not in gone)
        return place(ring, self.copies, partition)


async def start_ring(cluster: MemoryCluster, ring: str, copies: int) -> list[Node]:
    nodes: list[Node] = [GossipNode(ring, copies) for _ in ring]
    for node, name in zip(nodes, ring, strict=True):
        await cluster.start_node(ENDPOINTS[name], setup=node.attach)
        node.rows = {key: (1, "v") for key in KEYS if node.owns(key)}
    await cluster.converged()
    return nodes


def get_status(observer: Node, node: Node) -> str:
    view = observer.member.member(node.member.endpoint)
    assert view is not None
    return view.status


@pytest.mark.parametrize("copies", [1, 3, *in_soak(2)])
@pytest.mark.parametrize("is_concurrent", [False, True])
def test_three_of_five_nodes_leave_without_a_loss(copies: int, is_concurrent: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = await start_ring(cluster, "abcde", copies)
        if is_concurrent:
            await asyncio.gather(*(node.member.leave() for node in nodes[2:]))
        else:
            for node in nodes[2:]:
                await node.member.leave()
        assert are_placed(nodes[:2])
        assert [(get_status(nodes[0], node), node.rows) for node in nodes[2:]] == [(Status.LEFT, {})] * 3


@pytest.mark.parametrize("is_forced", [False, True])
@pytest.mark.parametrize(
    ("obstacle", "word"),
    [
        ("static placement", "LEAVING"),
        ("owner is down", "down"),
        ("merge fails", "outage"),
        ("scan fails", "outage"),
        ("owner has the same ID", "same store ID"),
        ("owner disagrees", "different replicas"),
    ],
)
def test_node_stays_with_its_rows_unless_it_is_forced(obstacle: str, word: str, is_forced: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        if obstacle == "static placement":
            a, b, c = await start(cluster, 3, "abc", 1)
        else:
            a, b, c = await start_ring(cluster, "abc", 1)
        rows = b.rows.copy()  # They go to both others.
        if obstacle == "owner is down":
            await cluster.stop(c.member)
        elif obstacle == "owner has the same ID":
            c.system_table["id"] = b.system_table["id"]
        elif obstacle == "owner disagrees":
            c.ring = "cab"
        elif obstacle.endswith("fails"):
            c.hooks[obstacle.removesuffix(" fails")] = fail
        if is_forced:
            await b.member.leave(force=True)
        else:
            with pytest.raises(LifecycleError, match=word):
                await b.member.leave()
        assert (b.rows, b.dropped) == (rows, [])
        await asyncio.sleep(5)
        assert get_status(a, b) == (Status.LEFT if is_forced else Status.NORMAL)
        assert is_forced or not b.member.not_ready_reason()


def test_last_node_stays() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        (a,) = await start_ring(cluster, "a", 1)
        with pytest.raises(LifecycleError, match=r"no other node .* placement"):
            await a.member.leave()
        assert (get_status(a, a), set(a.rows)) == (Status.NORMAL, set(KEYS))


def test_node_waits_for_a_placement_that_follows_late() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = a, b = await start(cluster, 2, "ab", 1)
        asyncio.get_running_loop().call_later(6, set_ring, [b], "a")
        asyncio.get_running_loop().call_later(11, set_ring, [a], "a")
        await b.member.leave()
        assert are_placed(nodes)


def test_node_that_owns_none_of_the_rows_may_be_down() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c, d = await start_ring(cluster, "abcd", 1)
        await cluster.stop(d.member)
        rows = a.rows.copy()
        await a.member.leave()
        assert rows.keys() <= b.rows.keys() | c.rows.keys()


@pytest.mark.parametrize("function", ["merge", "drop"])
def test_write_that_arrives_during_the_handoff_is_handed_off(function: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start_ring(cluster, "ab", 1)

        def write(_: Rows) -> None:
            a.hooks = b.hooks = {}
            b.rows["late"] = 1, "v"

        a.hooks = b.hooks = {function: write}
        await b.member.leave()
        assert set(a.rows) == {*KEYS, "late"}


def test_node_that_keeps_getting_rows_stays() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        _, b = await start_ring(cluster, "ab", 1)
        b.hooks["drop"] = lambda rows: b.rows.update({rows[0][0]: (rows[0][1] + 1, "v")})
        with pytest.raises(LifecycleError, match="stop the writes"):
            await b.member.leave()


@pytest.mark.parametrize("ending", ["failure", "cancellation"])
def test_node_that_stays_fetches_the_rows_that_it_has_dropped(ending: str) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nodes = _, b = await start_ring(cluster, "ab", 1)
        leave = asyncio.create_task(b.member.leave())
        b.hooks["drop"] = lambda _: len(b.dropped) > 3 and (fail() if ending == "failure" else leave.cancel())
        (error,) = await asyncio.gather(leave, return_exceptions=True)
        assert isinstance(error, LifecycleError if ending == "failure" else asyncio.CancelledError)
        assert b.dropped
        b.hooks.clear()
        await asyncio.sleep(30)
        assert get_status(b, b) == Status.NORMAL
        assert are_placed(nodes)


def test_stop_hands_nothing_off_and_ends_a_leave() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start_ring(cluster, "abc", 1)
        await cluster.stop(c.member)
        assert a.scan_count == b.scan_count == c.scan_count == 0
        rows, is_scanning = a.rows.copy(), asyncio.Event()

        async def hang(_: Rows) -> None:
            is_scanning.set()
            await asyncio.Event().wait()

        b.hooks["scan"] = hang
        leave = asyncio.create_task(a.member.leave())
        await is_scanning.wait()
        await cluster.stop(a.member)
        with pytest.raises(GossipError):
            await leave
        assert (get_status(b, a), a.rows) == (Status.SHUTDOWN, rows)


def test_all_keyspaces_leave_together_also_without_drop() -> None:
    tables: dict[str, list[Any]] = {f"{name} {keyspace}": [] for name in "ab" for keyspace in ("first", "second")}
    tables["a first"], tables["a second"] = [("x", 1, "v")], [("y", 1, "v")]
    is_broken = True

    def merge_second(rows: Rows) -> None:
        tables["b second"].extend(fail() if is_broken else rows)

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        nonlocal is_broken
        members = []
        for name in "ab":

            def attach(member: AsyncGossiper, name: str = name) -> None:
                first, second = tables[f"{name} first"], tables[f"{name} second"]
                stores = {
                    "first": ApplicationStore(
                        lambda: set(first), first.extend, drop=lambda _: first.clear(), system_table={}
                    ),
                    "second": ApplicationStore(second.copy, merge_second),
                }
                RepairService(stores, placement=lambda _: [ENDPOINTS["b"]], gossiper=member)

            members.append(await cluster.start_node(ENDPOINTS[name], setup=attach))
        await cluster.converged()
        with pytest.raises(LifecycleError, match="second"):
            await members[0].leave()
        assert tables["a first"]
        is_broken = False
        await members[0].leave()

    assert (set(tables["b first"]), tables["b second"], tables["a first"]) == ({("x", 1, "v")}, [("y", 1, "v")], [])


def serve(member: AsyncGossiper, stores: dict[str, ApplicationStore], owners: str) -> None:
    RepairService(stores, placement=lambda _: [ENDPOINTS[name] for name in owners], gossiper=member)


def test_node_that_is_still_starting_stays() -> None:
    members: list[AsyncGossiper] = []

    @asynccontextmanager
    async def open_slowly(_: AsyncGossiper) -> AsyncIterator[None]:
        await asyncio.sleep(5)
        yield

    def attach(member: AsyncGossiper) -> None:
        members.append(member)
        member.attach(open_slowly)
        serve(member, {"kv": ApplicationStore(list, len)}, "b")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        starting = asyncio.create_task(cluster.start_node(ENDPOINTS["a"], setup=attach))
        await cluster.wait_until(lambda: any(member.has_joined for member in members))
        with pytest.raises(LifecycleError, match="not running"):
            await members[0].leave()
        await starting


@pytest.mark.parametrize("lagging", ["owner", "leaver"])
def test_scan_that_lags_loses_no_row_of_a_store_without_drop(lagging: str) -> None:
    row, scanned, merged = ("city", 1, "Paris"), list[Any](), list[Any]()

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        stale = [row] if lagging == "owner" else merged
        owner = ApplicationStore(lambda: set(stale), merged.extend)
        await cluster.start_node(ENDPOINTS["b"], setup=lambda g: serve(g, {"kv": owner}, "b"))
        leaver = ApplicationStore(scanned.copy, fail)
        member = await cluster.start_node(ENDPOINTS["a"], setup=lambda g: serve(g, {"kv": leaver}, "b"))
        await cluster.converged()
        asyncio.get_running_loop().call_later(0 if lagging == "owner" else 4.9, scanned.append, row)
        await member.leave()

    assert set(merged) == {row}


def test_forced_leave_moves_each_keyspace_to_the_owners_that_run() -> None:
    merged: dict[str, list[Any]] = {"first": [], "second": []}

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        owner = {name: ApplicationStore(rows.copy, rows.extend) for name, rows in merged.items()}
        await cluster.start_node(ENDPOINTS["b"], setup=lambda g: serve(g, owner, "bc"))
        leaver = {name: ApplicationStore([(name, 1, "v")].copy, fail) for name in merged}
        member = await cluster.start_node(ENDPOINTS["a"], setup=lambda g: serve(g, leaver, "bc"))
        await cluster.converged()
        await member.leave(force=True)

    assert merged == {name: [(name, 1, "v")] for name in merged}
