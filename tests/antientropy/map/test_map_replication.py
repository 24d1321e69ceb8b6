"""Tests the rules of replication against scripted peers. ``make mutate`` runs these, so they must be fast."""

import asyncio
import logging
import multiprocessing.pool
import shutil
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from antientropy import AsyncSharedMap
from antientropy.gossip import build_gossip_key, publish_changes
from antientropy.map.file import MapFile
from antientropy.map.replication import announce_map
from antientropy.map.table import MapTable, encode_entries
from gossiper import AsyncGossiper, NotRunningError
from gossiper.testing import MemoryCluster, run

KEY = build_gossip_key("OPEN_MAP_", "flags")


def create_table(**entries: Any) -> MapTable:
    table = MapTable(None, lambda: True, lambda *_: None, lambda _: None)
    table.open()
    table.write(encode_entries(entries), 1)
    return table


class Peer:
    """A holder that never pushes or pulls, and whose ``replies`` a test can replace."""

    member: AsyncGossiper

    def __init__(self, table: MapTable) -> None:
        self.table, self.started_at, self.has_caught_up = table, 1, True
        self.calls: list[str] = []
        self.replies: dict[str, Callable[..., object]] = {
            "describe": lambda: [self.started_at, table.root, self.has_caught_up],
            "locate": table.locate,
            "fetch": table.fetch,
            "push": lambda *chunks: len(table.receive(chunks)),
        }

    def set_up(self, member: AsyncGossiper) -> None:
        self.member = member
        announce_map(member, "flags")
        for operation in self.replies:
            member.handler(f"map/flags/{operation}")(partial(self._reply, operation))

    async def _reply(self, operation: str, *arguments: object) -> object:
        self.calls.append(operation)
        return self.replies[operation](*arguments)

    async def write(self, **entries: Any) -> None:
        self.table.write(encode_entries(entries), 1)
        await publish_changes(self.member, {KEY: f"flags,{self.table.root},{self.table.weight:x}"})


class World:
    """A cluster in virtual time. ``member`` and ``flags`` are those of the latest real map."""

    member: AsyncGossiper
    flags: AsyncSharedMap

    def __init__(self, cluster: MemoryCluster, path: Path, caplog: pytest.LogCaptureFixture) -> None:
        self.cluster, self.path, self._caplog = cluster, path, caplog

    async def start_peer(self, **entries: Any) -> Peer:
        peer = Peer(create_table())
        await self.cluster.start_node(setup=peer.set_up)
        await peer.write(**entries)
        return peer

    async def start_map(self, path: Path | None = None, **settings: Any) -> AsyncSharedMap:
        def setup(member: AsyncGossiper) -> None:
            self.flags = AsyncSharedMap(member, "flags", path=path)

        self.member = await self.cluster.start_node(setup=setup, wait=False, **settings)
        return self.flags

    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()

    def count(self, metric: str, **labels: str) -> float:
        return self.member.metrics.value(f"antientropy_map_{metric}_total", map="flags", **labels)

    def count_saved_rows(self) -> int:
        with closing(MapFile(self.path / "flags.sqlite3", self.member.config.cluster_name)) as file:
            file.open(may_create=False)
            return len(file.read_new_rows()) if file.is_open else 0

    def count_warnings(self, keyword: str = "") -> int:
        records = [record for record in self._caplog.records if record.name.startswith("antientropy")]
        return sum(record.levelno >= logging.WARNING and keyword in record.getMessage() for record in records)


def in_world(test: Callable[[World], Awaitable[None]]) -> Callable[..., None]:
    def run_test(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
        async def scenario() -> None:
            async with MemoryCluster() as cluster, asyncio.timeout(60):
                world = World(cluster, tmp_path / "data", caplog)
                await test(world)
            assert world.count_warnings("internal_error") == 0

        run(scenario())

    return run_test


@in_world
async def test_pull_from_a_peer_that_has_restarted_does_not_count(world: World) -> None:
    """The peer is empty during the descent, and then regains its rows. Their root must not be considered covered."""
    peer = await world.start_peer(key=1)

    def restart(request: bytes) -> bytes:
        peer.started_at = 2
        is_first_pull = peer.calls.count("describe") == 1
        return (create_table() if is_first_pull else peer.table).locate(request)

    peer.replies["locate"] = restart
    flags = await world.start_map()
    await world.cluster.wait_until(world.is_ready)
    assert flags == {"key": 1}
    assert world.count("repairs", outcome="failed") == world.count("repairs", outcome="completed") == 1


@in_world
async def test_description_reveals_a_restart(world: World) -> None:
    caller = await world.cluster.start_node()
    await world.start_map()
    before = await caller.call(world.member.endpoint, "map/flags/describe")
    await world.cluster.stop(world.member)
    member = await world.cluster.restart(world.member)
    await world.cluster.converged()
    after = await caller.call(member.endpoint, "map/flags/describe")
    assert before[0] != after[0]
    assert after[1:] == ["", True]


@in_world
async def test_each_root_is_pulled_once_and_pushed_writes_need_no_pull(world: World) -> None:
    peer = await world.start_peer()
    flags = await world.start_map()
    await flags.set("pushed", 1)
    await asyncio.sleep(0.01)
    await peer.write()
    peer.replies["push"] = lambda *_: 1 / 0
    await flags.set("missed", 1)
    await asyncio.sleep(3)
    assert peer.calls == ["describe", "push", "push"]
    assert world.count("push_failures") == world.count_warnings() == 1
    await peer.write(**{str(number): bytes(2**16) for number in range(9)})
    await world.cluster.wait_until(lambda: world.count("repairs", outcome="completed") > 0)
    assert (len(flags), world.count("repaired_rows"), world.count("writes")) == (11, 9, 2)
    peer.calls.clear()
    await asyncio.sleep(2)
    assert peer.calls == []


@in_world
async def test_failed_repair_is_reported_and_repeated(world: World) -> None:
    peer = await world.start_peer()
    flags = await world.start_map()
    peer.replies["locate"] = lambda _: None
    await peer.write(key=1)
    await world.cluster.wait_until(lambda: world.count("repairs", outcome="failed") > 0)
    assert world.count_warnings("cannot repair") == 1
    peer.replies["locate"] = peer.table.locate
    await world.cluster.wait_until(lambda: flags == {"key": 1})


@in_world
async def test_failing_holder_is_skipped_only_for_a_full_copy_with_its_writes(world: World) -> None:
    failing, source = await world.start_peer(key=1), await world.start_peer(key=1)
    failing.replies["describe"] = lambda: None
    source.has_caught_up = False
    await world.start_map(world.path)
    assert not world.is_ready()
    await failing.write(other=1)
    await asyncio.sleep(2)
    source.has_caught_up = True
    await asyncio.sleep(1)
    assert (world.is_ready(), world.count_saved_rows()) == (False, 0)
    await source.write(other=1)
    await world.cluster.wait_until(world.is_ready)
    assert world.count_saved_rows() == 2


@in_world
async def test_copy_and_pushes_are_saved_immediately(world: World) -> None:
    source = await world.start_map()
    writer = world.member
    await source.set("copied", 1)
    await world.start_map(world.path)
    assert (world.is_ready(), world.count_saved_rows()) == (True, 1)
    await asyncio.sleep(0.1)
    await asyncio.gather(*(source.set(str(number), 1) for number in range(3)))
    await asyncio.sleep(0.01)
    assert world.count_saved_rows() == 4
    await source.delete("last")
    await world.cluster.stop(writer)
    assert (world.count_saved_rows(), world.count_warnings()) == (5, 0)
    with pytest.raises(NotRunningError):
        len(source)


@in_world
async def test_stopped_holder_causes_a_warning_only_if_its_writes_are_missing(world: World) -> None:
    await world.cluster.start_node()
    await (await world.start_map(world.path)).set("key", 1)
    for path, warnings in (world.path, 0), (None, 1):
        await world.cluster.stop(world.member)
        await world.start_map(path)
        assert (world.is_ready(), world.count_warnings("behind")) == (True, warnings)


@in_world
async def test_deleted_directory_is_restored_without_a_write(world: World) -> None:
    flags = await world.start_map(world.path)
    await flags.set("key", 1)
    shutil.rmtree(world.path)
    world.path.touch()
    await world.cluster.wait_until(lambda: world.count("save_failures") > 0)
    world.path.unlink()
    await world.cluster.wait_until(lambda: world.count_saved_rows() == 1)
    assert world.count_warnings("was deleted") == world.count_warnings("not being saved") == 1
    await flags.set("other", 1)
    assert world.count_saved_rows() == 2


@in_world
async def test_root_is_published_after_the_copy_and_after_writes(world: World) -> None:
    def get_announcement() -> str:
        return next(view.metadata[KEY] for view in world.member.members() if view.endpoint == world.member.endpoint)

    peer = await world.start_peer(key=1)
    flags = await world.start_map()
    assert peer.table.root in get_announcement()
    await flags.update({"first": 1, "second": 2})
    await asyncio.sleep(2)
    assert peer.table.root in get_announcement()
    assert world.count("writes") == len(peer.table.values) - 1 == 2


@in_world
async def test_crashed_holder_causes_a_warning_because_it_may_have_unannounced_writes(world: World) -> None:
    await world.cluster.start_node()
    peer = await world.start_peer()
    await world.cluster.converged()
    await world.cluster.kill(peer.member)
    await world.start_map()
    await world.cluster.wait_until(world.is_ready)
    assert world.count_warnings("may have other writes") == 1


@in_world
async def test_stop_waits_for_a_push_in_flight(world: World) -> None:
    peer = await world.start_peer()
    flags = await world.start_map()
    world.cluster.network.delay(world.member.endpoint, peer.member.endpoint, 0.4)
    await flags.set("in flight", 1)
    await asyncio.sleep(0.01)
    await flags.set("queued", 1)
    await world.cluster.stop(world.member)
    assert len(peer.table.values) == 2


POOL_WORKER = vars(multiprocessing.pool)["worker"]


@pytest.mark.parametrize(
    ("is_daemon", "target", "is_on_standby", "should_wait"),
    [
        (True, POOL_WORKER, False, True),
        (True, print, True, True),
        (True, print, False, False),
        (False, None, True, False),
        (True, None, True, True),
    ],
)
def test_write_waits_for_all_holders_only_in_a_child_that_will_be_killed(
    monkeypatch: pytest.MonkeyPatch, target: object, *, is_daemon: bool, is_on_standby: bool, should_wait: bool
) -> None:
    process = SimpleNamespace(daemon=is_daemon, name="child", **({"_target": target} if target else {}))
    monkeypatch.setattr(multiprocessing, "current_process", lambda: process)

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            sibling, parent = Peer(create_table()), Peer(create_table())
            for peer in sibling, parent:
                await cluster.start_node(setup=peer.set_up)
            maps: list[AsyncSharedMap] = []
            member = await cluster.start_node(setup=lambda member: maps.append(AsyncSharedMap(member, "flags")))
            await member.stop()
            await member.start(standby=is_on_standby)
            await cluster.converged()
            cluster.network.delay(member.endpoint, parent.member.endpoint, 0.4)
            await maps[0].set("key", 1)
            assert ("key" in parent.table.values) == should_wait

    run(scenario())


def test_pool_worker_does_not_keep_waiting_for_a_holder_that_hangs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = SimpleNamespace(daemon=True, _target=POOL_WORKER, name="child")
    monkeypatch.setattr(multiprocessing, "current_process", lambda: process)

    async def scenario(world: World) -> None:
        peer, flags = await world.start_peer(), await world.start_map()
        await world.cluster.wait_until(world.is_ready)
        may_reply = asyncio.Event()

        async def push(*chunks: bytes) -> None:
            await may_reply.wait()
            await asyncio.sleep(0.1)
            peer.table.receive(chunks)

        peer.member.remove_handler("map/flags/push")
        peer.member.handler("map/flags/push")(push)
        for number in range(5):
            await flags.set("key", number)
        assert world.count("push_failures") == 1
        may_reply.set()
        await asyncio.sleep(1)
        await flags.set("key", "last")
        assert peer.table.values["key"] == "last"

    in_world(scenario)(tmp_path, caplog)


@in_world
async def test_push_to_a_map_that_is_stopping_is_not_reported(world: World) -> None:
    def reject(*_: bytes) -> None:
        raise NotRunningError("the map has stopped")

    peer = await world.start_peer()
    flags = await world.start_map()
    peer.replies["push"] = reject
    await flags.set("key", 1)
    await asyncio.sleep(1)
    assert ("push" in peer.calls, world.count_warnings()) == (True, 0)


@in_world
async def test_default_loses_to_an_older_write_of_another_member(world: World) -> None:
    peer, flags = await world.start_peer(), await world.start_map()
    await world.cluster.wait_until(world.is_ready)
    peer.replies["push"] = lambda *_: 0
    await flags._get_replicator().write({"key": "default"}, is_default=True)  # As SharedMap.setdefault() does.
    assert flags["key"] == "default"
    peer.table.write(encode_entries({"key": "chosen"}), world.member.environment.wall_clock() - 60)
    await peer.write()
    await world.cluster.wait_until(lambda: flags["key"] == "chosen")


@in_world
async def test_push_to_a_member_that_has_crashed_counts_as_a_failure(world: World) -> None:
    peer, flags = await world.start_peer(), await world.start_map()
    await world.cluster.wait_until(world.is_ready)
    await world.cluster.kill(peer.member)
    await flags.set("key", 1)
    await world.cluster.wait_until(lambda: world.count("push_failures") == 1)
