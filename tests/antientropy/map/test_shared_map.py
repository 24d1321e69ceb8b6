"""Tests of the shared map. ``tests/simulation/shared_map.py`` combines its faults."""

import asyncio
import inspect
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, MutableMapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from antientropy import AsyncSharedMap, MapChange, MapError, SharedMap, limits
from gossiper import AsyncGossiper, GossipConfig, Gossiper, LifecycleError, NotRunningError, RemoteError
from gossiper.testing import BlockingCluster, MemoryCluster, run


async def start_map(
    cluster: MemoryCluster,
    endpoint: str | None = None,
    *,
    path: Path | None = None,
    clock: Callable[[], float] = time.time,
    **settings: Any,
) -> AsyncSharedMap:
    """Start a member, and return its map."""
    created = []

    def setup(member: AsyncGossiper) -> None:
        created.append(AsyncSharedMap(member, "flags", path=path, clock=clock))

    await cluster.start_node(endpoint, setup=setup, **settings)
    return created[0]


@contextmanager
def run_real_member(path: Path | None = None, **settings: Any) -> Iterator[tuple[Gossiper, SharedMap]]:
    member = Gossiper(GossipConfig.local(**settings))
    flags = SharedMap(member, "flags", path=path)
    with member:
        yield member, flags


class Maps:
    """Three members in virtual time, which a test restarts with or without the map."""

    def __init__(self, cluster: MemoryCluster, path: Path) -> None:
        self.cluster, self.members, self.path = cluster, list(cluster.nodes), path
        self._endpoints = tuple(member.endpoint for member in self.members)

    async def open(self, number: int, **options: Any) -> AsyncSharedMap:
        await self.cluster.stop(self.members[number])
        flags = await start_map(self.cluster, self._endpoints[number], seeds=self._endpoints, **options)
        self.members[number] = self.cluster.node(self._endpoints[number])
        return flags

    async def close(self, number: int) -> None:
        await self.cluster.stop(self.members[number])
        self.members[number] = await self.cluster.start_node(self._endpoints[number], seeds=self._endpoints)

    def isolate(self, number: int) -> None:
        self.cluster.partition(self.members[number], set(self.members) - {self.members[number]})


def in_cluster(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    def run_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        async def scenario() -> None:
            async with MemoryCluster() as cluster:
                for _ in range(3):
                    await cluster.start_node()
                await cluster.converged()
                arguments = Maps(cluster, tmp_path), monkeypatch
                await test(*arguments[: len(inspect.signature(test).parameters)])

        run(scenario())

    return run_test


async def expect_error(reason: str, work: Awaitable[object]) -> None:
    with pytest.raises(MapError) as caught:
        await work
    assert caught.value.reason == reason


@in_cluster
async def test_any_key_and_value_is_pushed_within_milliseconds(maps: Maps) -> None:
    a, b = await maps.open(0), await maps.open(1)
    entries = {"": None, "\0ü\ud800": b"", "k" * 500: b"\xff" * 2**16, "list": [1, {"a": 0.5}], "off": False}
    await a.update(entries)
    await asyncio.sleep(0.01)
    assert a == b == entries
    await b.delete("")
    await asyncio.sleep(0.01)
    assert "" not in a


@in_cluster
async def test_changing_a_value_does_not_change_the_map(maps: Maps) -> None:
    a, value = await maps.open(0), [1]
    await a.set("key", value)
    for copy in (value, a["key"], a.copy()["key"], *a.values()):
        copy.append(2)
    assert a["key"] == [1]


@in_cluster
async def test_write_wins_over_what_its_writer_saw_whatever_the_clocks(maps: Maps) -> None:
    ahead, behind = await maps.open(0, clock=lambda: 4e9), await maps.open(1, clock=lambda: -5.0)
    await ahead.set("key", "first")
    await asyncio.sleep(0.01)
    await behind.set("key", "second")
    await asyncio.sleep(10)
    assert ahead["key"] == behind["key"] == "second"


@pytest.mark.slow
@in_cluster
async def test_sides_that_exceed_the_limit_together_converge(maps: Maps, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAP_KEYS_MAX", 2_001)
    a, b = await maps.open(0, clock=lambda: 1.0), await maps.open(1, clock=lambda: 1.0)
    maps.isolate(0)
    await a.update({"tie": "a", **{f"a{number}": number for number in range(2_000)}})
    await b.update({"tie": "b", **{f"b{number}": number for number in range(2_000)}})
    await asyncio.sleep(30)
    maps.cluster.heal()
    await maps.cluster.converged()
    await maps.cluster.wait_until(lambda: a == b and len(a) == 4_001, 10)
    await expect_error("limit", a.set("new", 1))
    await a.set("tie", "still writable")
    assert len(await maps.open(2)) == 4_001


@in_cluster
async def test_write_beyond_a_limit_changes_nothing(maps: Maps, monkeypatch: pytest.MonkeyPatch) -> None:
    a = await maps.open(0)
    await expect_error("limit", a.update({"small": 1, "large": bytes(2**16 + 1)}))
    await expect_error("limit", a.update({"small": 1, "k" * 501: 1}))
    monkeypatch.setattr(limits, "MAP_BYTES_MAX", 100)
    await expect_error("limit", a.update({"small": 1, "large": bytes(100)}))
    with pytest.raises(TypeError):
        await a.update({"small": 1, "tuple": (1,)})
    assert not a


@pytest.mark.slow
@in_cluster
async def test_members_that_agree_make_no_calls(maps: Maps) -> None:
    opened = [await maps.open(number) for number in range(3)]
    await opened[0].set("key", 1)
    await asyncio.sleep(10)
    before = [member.metrics.value("gossiper_calls_total", outcome="succeeded") for member in maps.members]
    await asyncio.sleep(200)
    assert [member.metrics.value("gossiper_calls_total", outcome="succeeded") for member in maps.members] == before
    assert ('antientropy_map_entries{map="flags"}', 1) in maps.members[2].metrics.snapshot()


@pytest.mark.slow
@in_cluster
async def test_constant_writes_do_not_postpone_a_repair(maps: Maps) -> None:
    a, b = await maps.open(0), await maps.open(1)
    maps.isolate(0)
    await a.set("missed", 1)
    await asyncio.sleep(30)
    maps.cluster.heal()
    await maps.cluster.converged()
    for number in range(100):
        await asyncio.gather(a.set("a", number), b.set("b", number), asyncio.sleep(0.1))
    assert "missed" in b


@pytest.mark.slow
@in_cluster
async def test_new_file_has_the_whole_map(maps: Maps) -> None:
    await (await maps.open(0)).update(entries := {str(number): number for number in range(3_000)})
    await maps.open(1, path=maps.path)
    async with MemoryCluster() as other:
        assert await start_map(other, path=maps.path) == entries


@in_cluster
async def test_map_without_a_file_ends_with_its_last_member(maps: Maps) -> None:
    await (await maps.open(0)).set("key", 1)
    await asyncio.sleep(5)
    await maps.cluster.kill(maps.members[0])
    assert await maps.open(1) == {}


@in_cluster
async def test_member_that_is_down_does_not_delay_a_copy(maps: Maps) -> None:
    await (await maps.open(0)).set("key", 1)
    maps.isolate(2)
    await asyncio.sleep(60)
    await maps.open(1)
    assert not maps.members[1].metrics.value("gossiper_calls_total", outcome="timeout")
    assert not maps.members[1].metrics.value("gossiper_calls_total", outcome="unreachable")


@in_cluster
async def test_map_runs_whenever_a_handler_does(maps: Maps) -> None:
    await (await maps.open(0)).set("limit", 10)
    caller, endpoint, replies = maps.members[0], maps.members[1].endpoint, []
    caller.handler("read")(lambda: "caller")

    def setup(member: AsyncGossiper) -> None:
        flags = AsyncSharedMap(member, "flags")
        with pytest.raises(NotRunningError):
            flags.get("limit")

        @member.handler("read")
        async def read() -> object:
            before = flags["limit"]
            await asyncio.sleep(0.1)
            return before + flags["limit"]

    async def start_and_stop() -> None:
        member = await maps.cluster.start_node(endpoint, setup=setup)
        await asyncio.sleep(3)
        await member.stop()

    for member in maps.members[1:]:
        await member.stop()
    maps.cluster.network.delay(caller.endpoint, endpoint, 0.05)
    worker = asyncio.create_task(start_and_stop())
    for key in range(500):
        replies.append(asyncio.create_task(caller.call_owner(str(key), "read")))
        await asyncio.sleep(0.02)
    await worker
    assert set(await asyncio.gather(*replies)) == {"caller", 20}


@in_cluster
async def test_no_callback_outlives_the_stop(maps: Maps) -> None:
    flags, ended = await maps.open(0), asyncio.Event()

    async def hang(_: MapChange) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    flags.on_change(hang)
    await flags.set("key", 1)
    await asyncio.sleep(1)
    await maps.members[0].stop()
    assert ended.is_set()


@in_cluster
async def test_file_of_another_cluster_is_rejected(maps: Maps) -> None:
    await maps.open(0, path=maps.path)
    async with MemoryCluster(cluster_name="other") as other:
        await expect_error("storage", start_map(other, path=maps.path))
        await start_map(other, path=maps.path / "other")


@in_cluster
async def test_complete_file_starts_without_the_members_that_are_down(maps: Maps) -> None:
    await (await maps.open(0)).set("key", 1)
    await maps.open(1, path=maps.path)
    await maps.close(1)
    await asyncio.sleep(5)
    await maps.cluster.kill(maps.members[0])
    assert await maps.open(2, path=maps.path) == {"key": 1}


@in_cluster
async def test_write_that_was_saved_but_not_pushed_reaches_the_others(maps: Maps) -> None:
    a, _, remote = await maps.open(0, path=maps.path), await maps.open(1, path=maps.path), await maps.open(2)
    maps.isolate(0)
    await a.set("key", 1)
    await maps.cluster.kill(maps.members[0])
    await maps.cluster.wait_until(lambda: "key" in remote)
    with pytest.raises(NotRunningError):
        len(a)


@in_cluster
async def test_old_directory_does_not_bring_a_deleted_key_back(maps: Maps) -> None:
    old, b = await maps.open(0, path=maps.path), await maps.open(1)
    await old.set("key", 1)
    await maps.close(0)
    await b.delete("key")
    returned = await maps.open(0, path=maps.path)
    assert not returned
    await asyncio.sleep(10)
    assert not b


@in_cluster
async def test_damaged_file_is_an_error(maps: Maps) -> None:
    a = await maps.open(0, path=maps.path)
    await a.set("key", "intact")
    await maps.close(0)
    file = maps.path / "flags.sqlite3"
    data = file.read_bytes()
    for damaged in (data.replace(b"intact", b"broken"), data[: len(data) // 2], b"x" * len(data), b""):
        file.write_bytes(damaged)
        await expect_error("storage", maps.open(0, path=maps.path))
    await expect_error("storage", maps.open(0, path=file))


@in_cluster
async def test_map_needs_its_own_name_and_a_member_that_has_not_started(maps: Maps) -> None:
    with pytest.raises(LifecycleError, match="already has"):
        await maps.cluster.start_node(setup=lambda member: [AsyncSharedMap(member, "flags") for _ in range(2)])
    with pytest.raises(LifecycleError, match="before"):
        AsyncSharedMap(maps.members[0], "flags")


@in_cluster
async def test_malformed_requests_change_nothing(maps: Maps) -> None:
    a = await maps.open(0)
    for operation in ("push", "locate", "fetch"):
        for argument in (b"", b"\xff" * 9, 7, None):
            with pytest.raises(RemoteError):
                await maps.members[1].call(maps.members[0].endpoint, f"map/flags/{operation}", argument)
    assert not a


@in_cluster
async def test_changes_start_with_the_entries_and_end_with_the_map(maps: Maps) -> None:
    a, b = await maps.open(0), await maps.open(1)
    await b.set("old", 1)
    received: list[MapChange] = []

    def record_and_fail(change: MapChange) -> None:
        received.append(change)
        raise [OSError, asyncio.CancelledError, BaseException][len(received) - 1]

    async def iterate() -> list[MapChange]:
        return [change async for change in b.changes()]

    b.on_change(record_and_fail)
    task = asyncio.create_task(iterate())
    await asyncio.sleep(1)
    await a.set("new", None)
    await a.delete("old")
    await asyncio.sleep(1)
    await maps.close(1)
    assert await task == received == [("old", 1, False), ("new", None, False), ("old", None, True)]


@in_cluster
async def test_callback_that_cancels_its_own_task_receives_the_next_change(maps: Maps) -> None:
    flags, keys = await maps.open(0), []

    async def record(change: MapChange) -> None:
        keys.append(change.key)
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    flags.on_change(record)
    await flags.update({"first": 1, "second": 2})
    await asyncio.sleep(1)
    assert sorted(keys) == ["first", "second"]


@in_cluster
async def test_callback_can_stop_its_member(maps: Maps) -> None:
    flags = await maps.open(0)
    await flags.set("key", 1)
    flags.on_change(lambda _: maps.members[0].stop())
    await asyncio.wait_for(maps.members[0].wait_stopped(), 60)


def test_blocking_map_is_a_mutable_mapping() -> None:
    with BlockingCluster() as cluster:
        created: list[SharedMap] = []
        received: list[MapChange] = []

        def create_watched_map(member: Gossiper) -> None:
            created.append(SharedMap(member, "flags"))
            created[-1].on_change(received.append)

        cluster.start_node(setup=lambda member: created.append(SharedMap(member, "flags")))
        cluster.start_node(setup=create_watched_map)
        cluster.converged()
        a, b = created
        assert isinstance(a, MutableMapping)
        changes = b.changes()
        a["one"] = 1
        assert next(changes) == ("one", 1, False)
        a.update(two=2, three=3)
        assert (a.pop("one"), a.setdefault("two", 0)) == (1, 2)
        with pytest.raises(KeyError):
            del a["one"]
        cluster.wait_until(lambda: b == {"two": 2, "three": 3} and ("three", 3, False) in received)
        b.clear()
        cluster.wait_until(lambda: not a)


# --- real processes ---

PRELUDE = """
import os, resource, signal, sys
from antientropy import MapError, SharedMap
from gossiper import GossipConfig, Gossiper, NotRunningError
member = Gossiper(GossipConfig.local(seeds=tuple(sys.argv[2:])))
flags = SharedMap(member, "flags", path=sys.argv[1] or None)
member.start()
"""


def run_worker(code: str, *arguments: object) -> None:
    command = [sys.executable, "-c", PRELUDE + inspect.cleandoc(code), *map(str, arguments)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert process.returncode == 0, process.stderr
    assert "Traceback" not in process.stderr


@pytest.mark.slow
def test_returned_writes_survive_the_kill_of_all_workers(tmp_path: Path) -> None:
    code = PRELUDE + "for n in range(100_000):\n    flags[key := f'{os.getpid()} {n}'] = n\n    print(key, flush=True)"
    with ExitStack() as exit_stack:
        workers = []
        for _ in range(3):
            worker = subprocess.Popen([sys.executable, "-c", code, tmp_path], stdout=subprocess.PIPE, text=True)
            workers.append(exit_stack.enter_context(worker))
            exit_stack.callback(worker.kill)
        keys = [worker.stdout.readline().strip() for worker in workers if worker.stdout]
        time.sleep(0.5)
        for worker in workers:
            worker.kill()
        keys += [line.strip() for worker in workers for line in worker.stdout or ()]
    with run_real_member(tmp_path) as (_, flags):
        assert flags.keys() >= set(keys)


@pytest.mark.slow
def test_full_disk_rejects_the_write_and_loses_nothing(tmp_path: Path) -> None:
    code = """
        flags["before"] = 1
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (40_000, -1))
        try:
            flags["large"] = bytes(60_000)
        except MapError as error:
            assert error.reason == "storage"
        assert flags == {"before": 1}
        resource.setrlimit(resource.RLIMIT_FSIZE, (-1, -1))
        flags["after"] = 2
    """
    run_worker(code, tmp_path)
    run_worker('assert flags == {"before": 1, "after": 2}', tmp_path)


@pytest.mark.slow
def test_last_write_is_pushed_at_exit_and_a_forked_child_cannot_read() -> None:
    code = """
        if not os.fork():
            try:
                len(flags)
            except NotRunningError:
                os._exit(0)
            os._exit(1)
        assert os.wait()[1] == 0
        flags["key"] += 1
    """
    with run_real_member() as (member, flags):
        flags["key"] = 1
        run_worker(code, "", member.endpoint)
        assert flags["key"] == 2
