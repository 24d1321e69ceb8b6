"""Tests of how a shared map starts: what it copies, when its member is ready, and when it warns."""

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from antientropy import AsyncSharedMap, MapError
from gossiper import AsyncGossiper
from gossiper.testing import MemoryCluster, run

SEED, A, B, C = (f"127.0.0.{number}:7000" for number in range(1, 5))
#: With ``slow_down``, a copy of these entries takes about a minute.
ENTRIES = {str(number): bytes(60_000) for number in range(600)}


class Worker(NamedTuple):
    member: AsyncGossiper
    flags: AsyncSharedMap

    def is_ready(self) -> bool:
        return not self.member.not_ready_reason()

    def block(self) -> None:
        """Stop replying to requests for the map, while gossip continues."""
        self.member.remove_handler("map/flags/describe")
        self.member.handler("map/flags/describe")(asyncio.Event().wait)


class World(NamedTuple):
    """A cluster in virtual time, whose only seed has no map."""

    cluster: MemoryCluster
    path: Path
    caplog: pytest.LogCaptureFixture

    async def start(self, endpoint: str, directory: str = "", **settings: Any) -> Worker:
        maps = []

        def setup(member: AsyncGossiper) -> None:
            maps.append(AsyncSharedMap(member, "flags", path=self.path / directory if directory else None))

        return Worker(await self.cluster.start_node(endpoint, setup=setup, wait=False, **settings), maps[0])

    async def start_source(self, entries: dict[str, Any], directory: str = "") -> Worker:
        source = await self.start(A, directory)
        await source.flags.update(entries)
        await asyncio.sleep(20)
        return source

    def slow_down(self, source: str, target: str) -> None:
        self.cluster.network.delay(source, target, 0.4)
        self.cluster.network.delay(target, source, 0.4)

    def count_warnings(self) -> int:
        warnings = [record for record in self.caplog.records if record.levelno >= logging.WARNING]
        return sum(record.name.startswith("antientropy") or "behind" in record.message for record in warnings)


def in_world(test: Callable[[World], Awaitable[None]]) -> Callable[..., None]:
    def run_test(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
        async def scenario() -> None:
            async with MemoryCluster(seeds=(SEED,)) as cluster:
                await cluster.start_node(SEED)
                await test(World(cluster, tmp_path, caplog))

        run(scenario())

    return run_test


@pytest.mark.slow
@in_world
async def test_first_start_and_reloads_neither_wait_nor_warn(world: World) -> None:
    for number, endpoints in enumerate([(A, B, C), (A, B), (A,), (B, C)]):
        async with asyncio.timeout(1):
            workers = await asyncio.gather(*(world.start(endpoint, "data") for endpoint in endpoints))
        assert all(worker.is_ready() and len(worker.flags) == number for worker in workers)
        await workers[0].flags.set(str(number), 1)
        await asyncio.sleep(15)
        await asyncio.gather(*(world.cluster.stop(worker.member) for worker in workers))
    assert world.count_warnings() == 0


@in_world
async def test_lost_directory_does_not_prevent_a_start(world: World) -> None:
    source = await world.start_source({"key": 1}, "data")
    await world.cluster.stop(source.member)
    shutil.rmtree(world.path / "data")
    worker = await world.start(A, "data")
    assert worker.is_ready()
    await worker.flags.set("new", 2)
    assert worker.flags == {"new": 2}


@in_world
async def test_map_warns_of_a_stopped_member_with_more_writes_and_merges_later(world: World) -> None:
    source = await world.start(A, "a")
    await source.flags.set("old", 1)
    await world.cluster.stop(source.member)
    worker = await world.start(B, "b")
    assert worker.is_ready()
    await worker.flags.set("new", 2)
    source = await world.start(A, "a")
    await world.cluster.wait_until(lambda: source.flags == worker.flags == {"old": 1, "new": 2})
    assert world.count_warnings() == 1


@pytest.mark.slow
@in_world
async def test_only_a_map_with_a_file_accepts_writes_before_the_join(world: World) -> None:
    source = await world.start_source({"key": 1})
    await world.cluster.stop((await world.start(B, "old")).member)
    world.cluster.partition([SEED, A], [B, C])
    for directory in ("", "new", "new"):  # The first run must not leave a file for the second.
        worker = await world.start(C, directory)
        await asyncio.sleep(5)
        with pytest.raises(MapError) as caught:
            await worker.flags.set("key", "default")
        assert (caught.value.reason, worker.flags.copy()) == ("not_joined", {})
        await world.cluster.stop(worker.member)
    async with asyncio.timeout(2.5):
        old, new = await asyncio.gather(world.start(B, "old"), world.start(C, "new"))
    assert not old.member.has_joined
    await old.flags.set("next", old.flags["key"] + 1)
    await asyncio.sleep(300)
    assert not new.is_ready()
    world.cluster.heal()
    await world.cluster.wait_until(new.is_ready)
    assert new.flags["key"] == 1
    await new.flags.set("last", 3)
    await world.cluster.wait_until(lambda: source.flags == old.flags == new.flags == {"key": 1, "next": 2, "last": 3})
    assert world.count_warnings() == 5, "one for each start"


@in_world
async def test_unusable_directory_fails_the_start_before_the_join(world: World) -> None:
    (world.path / "link").symlink_to(world.path / "missing")
    world.cluster.partition(SEED, A)
    with pytest.raises(MapError, match="create"):
        await world.start(A, "link")


@pytest.mark.slow
@in_world
async def test_long_copy_continues_in_the_background_and_keeps_concurrent_writes(world: World) -> None:
    source = await world.start_source(ENTRIES)
    world.slow_down(A, B)
    worker = await asyncio.wait_for(world.start(B, "data"), 10.5)
    assert 50 < len(worker.flags) < len(ENTRIES), "the start has waited while the copy made progress"
    assert "flags" in worker.member.not_ready_reason()
    first, second, *_ = ENTRIES.keys() - worker.flags.keys()
    await worker.flags.set(first, "local")
    await source.flags.update({second: "remote", "new": 1})
    await world.cluster.wait_until(worker.is_ready, 200)
    assert worker.flags == source.flags == {**ENTRIES, first: "local", second: "remote", "new": 1}
    assert world.count_warnings() == 1


@pytest.mark.slow
@in_world
async def test_member_that_is_still_copying_is_not_enough_as_a_source(world: World) -> None:
    source = await world.start(A)
    await source.flags.set("key", 1)
    source.block()
    workers = await asyncio.wait_for(asyncio.gather(world.start(B), world.start(C)), 2.5)
    await asyncio.sleep(100)
    assert not any(worker.is_ready() for worker in workers)
    assert world.count_warnings() == 2
    await world.cluster.kill(source.member)
    await world.cluster.wait_until(lambda: all(worker.is_ready() for worker in workers))
    assert world.count_warnings() == 4, "each must report that its copy has ended without the source"


@pytest.mark.slow
@in_world
async def test_copy_continues_from_another_member_if_its_source_dies(world: World) -> None:
    source = await world.start_source(ENTRIES)
    await world.start(B)
    world.slow_down(A, C)
    worker = await world.start(C)
    assert not worker.is_ready()
    await world.cluster.kill(source.member)
    await world.cluster.wait_until(worker.is_ready)
    assert worker.flags == ENTRIES


@in_world
async def test_source_that_closes_its_map_before_the_copy_causes_a_warning(world: World) -> None:
    source = await world.start_source({"key": 1})
    source.member.remove_handler("map/flags/describe")
    assert (await world.start(B)).is_ready()
    assert world.count_warnings() == 1


@in_world
async def test_member_that_is_down_causes_one_warning_and_no_delay(world: World) -> None:
    await world.cluster.kill((await world.start(A)).member)
    await world.cluster.converged()
    for endpoint in (B, C):  # The second has a live source, so it does not warn.
        assert (await asyncio.wait_for(world.start(endpoint), 0.5)).is_ready()
    assert world.count_warnings() == 1


@in_world
async def test_blocked_member_is_skipped_if_another_delivers(world: World) -> None:
    source = await world.start_source({"key": 1})
    await world.start(B)
    source.block()
    worker = await world.start(C)
    assert (worker.is_ready(), worker.flags.copy()) == (True, {"key": 1})
    assert world.count_warnings() == 0


@in_world
async def test_blocked_member_is_not_skipped_if_it_announces_a_missing_write(world: World) -> None:
    source, other = await world.start(A), await world.start(B)
    source.block()
    other.member.remove_handler("map/flags/push")
    await source.flags.set("key", 1)
    await asyncio.sleep(20)
    worker = await world.start(C)
    await asyncio.sleep(30)
    assert not worker.is_ready()


@in_world
async def test_member_without_the_map_gets_no_calls(world: World) -> None:
    await world.start_source({"key": 1})
    assert (await world.start(B)).flags == {"key": 1}
    assert not world.cluster.node(SEED).metrics.value("gossiper_calls_served_total", outcome="unknown_handler")


@in_world
async def test_writes_start_no_rumours(world: World) -> None:
    source = await world.start_source({})
    kinds: list[str] = []
    world.cluster.network.faults = lambda sent: kinds.append(sent.method)
    for number in range(10):
        await source.flags.set("key", number)
        await asyncio.sleep(1)
    assert "rumour" not in kinds
    await source.member.publish({"loud": "1"})
    await world.cluster.wait_until(lambda: "rumour" in kinds)


@in_world
async def test_interrupted_copy_leaves_no_file_that_would_admit_defaults(world: World) -> None:
    source = await world.start_source({"key": 1})
    source.block()
    await world.cluster.stop((await world.start(B, "data")).member)
    world.cluster.partition(B, [A, SEED])
    restarted = await world.start(B, "data")
    with pytest.raises(MapError, match="joined"):
        await restarted.flags.set("key", "default")
