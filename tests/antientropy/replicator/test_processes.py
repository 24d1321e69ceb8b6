"""The replicator over gRPC: real stores under writers and ``kill -9``, slow functions, and the guide's examples."""

import asyncio
import itertools
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from typing import Any

import own_stores
import polling
import pytest
import redis
from commands import call_nodetool
from effort import in_soak
from example_programs import EXAMPLES, Programs
from pages import assert_output_matches, find_code_blocks, find_sessions
from skips import find_program

from antientropy import AsyncReplicator, RepairState
from gossiper import AsyncGossiper

pytestmark = pytest.mark.slow
WAIT_SECONDS = 60


def wait_until(condition: Callable[[], object]) -> None:
    polling.wait_until(condition, condition.__qualname__, WAIT_SECONDS)


class Process:
    def __init__(self, stack: ExitStack, command: list[str], environment: dict[str, str]) -> None:
        pipe = subprocess.PIPE
        self.popen: Any = stack.enter_context(
            subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, bufsize=1, env=environment)
        )
        stack.callback(self.popen.kill)

    def send(self, line: str = "") -> str:
        """Send ``line``, if any, and return the next line of output."""
        if line:
            self.popen.stdin.write(f"{line}\n")
        return str(self.popen.stdout.readline().strip())

    def stop(self) -> None:
        _, errors = self.popen.communicate(timeout=WAIT_SECONDS)
        assert (self.popen.returncode, "Traceback" in errors) == (0, False), errors

    def scan(self) -> Any:
        return json.loads(self.send('["scan"]'))

    def merge(self, rows: list[Any]) -> None:
        self.send(json.dumps(["merge", rows]))

    def write(self, rows: list[Any]) -> None:
        """Commit and push ``rows``."""
        assert self.send(json.dumps(["write", rows])) == "null"


class Host:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._stack, self._programs = stack, Programs(directory, stack)
        self._environment = os.environ | self._programs.environment
        self.target: list[str] = []

    def use_default_ports(self) -> None:
        del self._environment["GOSSIPER_LISTEN"], self._environment["GOSSIPER_SEEDS"]

    def start(self, *arguments: object) -> Process:
        return Process(self._stack, [sys.executable, *map(str, arguments)], self._environment)

    def start_workers(self, kind: str, locations: Sequence[str], *flags: str) -> tuple[list[Process], list[str]]:
        """Start a process for each of ``locations``. Return them and their endpoints when they form a cluster."""
        nodes = [self.start(own_stores.__file__, kind, location, *flags) for location in locations]
        endpoints = [node.send() for node in nodes]
        self.select(endpoints[0])
        self.nodetool(f"status --wait-alive {len(nodes)}")
        return nodes, endpoints

    def select(self, endpoint: str) -> None:
        """Send the following commands of nodetool to ``endpoint``."""
        self.target = ["-p", endpoint.rpartition(":")[2]]

    def start_redis(self) -> str:
        port = str(self._programs.port())
        command = [find_program("redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", ""]
        assert any("Ready to accept" in line for line in Process(self._stack, command, self._environment).popen.stdout)
        return f"redis://127.0.0.1:{port}"

    def nodetool(self, command: str, *, succeeds: bool = True) -> str:
        result = call_nodetool(*self.target, *command.split())
        assert (result.status == 0) is succeeds, result
        return result.err + result.out


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(tmp_path, stack)


@pytest.mark.parametrize("kind", ["sqlite", *in_soak("dict", "redis")])
def test_no_write_is_lost_under_writers_and_a_kill(host: Host, tmp_path: Path, kind: str) -> None:
    prefix = host.start_redis() if kind == "redis" else tmp_path
    locations = [f"{prefix}/{number}" for number in range(3)]
    nodes = [
        host.start(own_stores.__file__, kind, location, crash)
        for location, crash in zip(locations, ["", "", "crash"], strict=True)
    ]
    endpoints = [node.send() for node in nodes]
    host.target = ["-p", endpoints[0].rpartition(":")[2]]
    host.nodetool("status --wait-alive 3")
    stores: list[Any] = nodes if kind == "dict" else list(map(own_stores.STORES[kind], locations))
    written: list[Any] = [(f"key{number}", 1, "first") for number in range(3000)]
    stores[0].merge(written)
    is_done = threading.Event()

    def write(side: int) -> None:
        rng = Random(side)
        for version in range(2 + side, 100_000, 2):
            if is_done.wait(0.005):
                return
            row = f"key{rng.randrange(200)}", version, rng.choice([None, str(version)])
            stores[side].merge([row])
            written.append(row)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, side) for side in (0, 1)]
        try:
            assert endpoints[2] in host.nodetool("repair", succeeds=False)
            assert nodes[2].popen.wait(WAIT_SECONDS) == -9
            nodes[2] = host.start(own_stores.__file__, kind, locations[2])
            assert nodes[2].send() == endpoints[2]
            host.nodetool("status --wait-alive 3")
            earlier_writes = list(written)
            host.nodetool("repair")
            versions = {key: version for key, version, _ in stores[2].scan()}
            assert all(versions[key] >= version for key, version, _ in earlier_writes)
        finally:
            is_done.set()
        for writer in writers:
            writer.result()
    host.nodetool("repair")
    newest = {row[0]: row for row in sorted(written)}
    for store in stores:
        assert sorted(map(tuple, store.scan())) == list(newest.values())
    for node in nodes:
        node.stop()


class Writers:
    """Writes rows with unique versions, and checks stores against them."""

    def __init__(self) -> None:
        self.attempted: set[Any] = set()
        self.durable: list[Any] = []
        """The rows that were committed to a store that survives."""
        self.is_done = threading.Event()
        self._versions = itertools.count(1)

    def create_row(self, key: str | None = None) -> Any:
        """Return a row. By default its key is new, so that no later write can hide its loss."""
        version = next(self._versions)
        row = key or f"new{version}", version, str(version) if version % 5 else None
        self.attempted.add(row)
        return row

    def write(self, node: Process, count: int, pause_seconds: float = 0.02, *, is_durable: bool = True) -> None:
        """Write ``count`` times, or until ``is_done`` is set."""
        for number in range(count):
            if self.is_done.wait(pause_seconds):
                return
            rows = [self.create_row(), self.create_row(f"contended{number % 5}")]
            node.write(rows)
            if is_durable:
                self.durable += rows

    def wait_for_convergence(self, stores: Sequence[Any]) -> None:
        newest = {row[0]: row for row in sorted(self.durable)}

        def has_converged() -> bool:
            first, *others = ({row[0]: tuple(row) for row in store.scan()} for store in stores)
            assert self.attempted.issuperset(first.values())
            has_all_rows = all(key in first and first[key] >= row for key, row in newest.items())
            return has_all_rows and all(other == first for other in others)

        wait_until(has_converged)


@pytest.mark.parametrize("kind", ["dict", "sqlite", pytest.param("redis", marks=pytest.mark.soak)])
def test_pushes_and_automatic_repairs_deliver_every_write(host: Host, tmp_path: Path, kind: str) -> None:
    prefix, is_shared = host.start_redis() if kind == "redis" else tmp_path, kind != "dict"
    locations = [f"{prefix}/{number}" for number in range(3)]
    databases = list(map(own_stores.STORES[kind], locations))
    flags = ["automatic", "shared"] if is_shared else ["automatic"]
    nodes, _ = host.start_workers(kind, locations * (2 if is_shared else 1), *flags)
    writers = Writers()

    def wait_until_no_repair_is_due() -> None:
        """Keep a repair with an earlier cause from hiding a missing trigger or push."""
        wait_until(lambda: all(node.send('["is_settled"]') == "true" for node in nodes))

    wait_until_no_repair_is_due()
    with ThreadPoolExecutor(len(nodes)) as pool:
        futures = [pool.submit(writers.write, node, 3000, 0.1) for node in nodes[1:]]
        try:
            writers.write(nodes[0], 30, is_durable=is_shared)
            unpushed_row = writers.create_row()
            nodes[0].send(json.dumps(["commit_and_die", [unpushed_row]]))
            assert nodes[0].popen.wait(WAIT_SECONDS) == -9
            if is_shared:
                writers.durable.append(unpushed_row)
            nodes[0] = host.start(own_stores.__file__, kind, locations[0], *flags)
            nodes[0].send()
            writers.write(nodes[0], 30)
        finally:
            writers.is_done.set()
        for future in futures:
            future.result()
    writers.wait_for_convergence(databases if is_shared else nodes)

    wait_until_no_repair_is_due()
    last_rows = [writers.create_row() for _ in range(1000)]
    writers.durable += last_rows
    leaving = nodes.pop()
    leaving.popen.stdin.write(json.dumps(["write", last_rows]) + "\n")
    leaving.stop()
    writers.wait_for_convergence(databases if is_shared else nodes)
    for node in nodes:
        node.stop()


async def test_repair_completes_while_redis_keys_expire(host: Host) -> None:
    url = host.start_redis()
    brief_keys = [f"brief{number}" for number in range(200)]

    def expire_brief_keys(client: Any) -> None:
        for key in brief_keys:
            client.pexpire(key, 1)
        wait_until(lambda: not client.exists(*brief_keys))

    def replicate(member: AsyncGossiper, client: Any) -> AsyncReplicator:
        def scan() -> list[Any]:
            rows = [(key, 1, client.get(key)) for key in set(client.scan_iter())]
            expire_brief_keys(client)
            return rows

        def merge(rows: list[Any]) -> None:
            for key, _, value in rows:
                client.set(key, value, ex=3600, nx=True)
            expire_brief_keys(client)

        return AsyncReplicator(member, "kv", scan, merge, interval_seconds=None)

    with redis.Redis.from_url(f"{url}/0") as full, redis.Redis.from_url(f"{url}/1") as empty:
        for key in "lasting", *brief_keys:
            full.set(key, "value", ex=3600)
        a = AsyncGossiper("toy", listen="127.0.0.1:0")
        replicator = replicate(a, full)
        async with a:
            b = AsyncGossiper("toy", listen="127.0.0.1:0", seeds=[a.endpoint])
            replicate(b, empty)
            async with b:
                await asyncio.to_thread(wait_until, lambda: a.is_alive(b.endpoint))
                result = await replicator.repair()
        assert (result.state, result.statistics.rows_moved) == (RepairState.COMPLETED, 201), result.message
        assert full.keys() == empty.keys() == [b"lasting"]


@pytest.mark.parametrize("ending", ["return", "stop", "timeout"])
@pytest.mark.parametrize("slow_function", ["scan", "merge"])
async def test_slow_function_blocks_neither_gossip_nor_a_stop(
    slow_function: str, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if ending == "timeout":
        monkeypatch.setattr("antientropy.limits.NO_PROGRESS_SECONDS_MAX", 1.0)
    has_entered, may_return, store = threading.Event(), threading.Event(), own_stores.DictStore("")
    functions: dict[str, Any] = {"scan": store.scan, "merge": store.merge}

    def block(*arguments: Any) -> Any:
        has_entered.set()
        assert may_return.wait(WAIT_SECONDS + 10)
        return getattr(store, slow_function)(*arguments)

    functions[slow_function] = block
    a = AsyncGossiper("toy", listen="127.0.0.1:0", interval_seconds=0.1)
    replicator = AsyncReplicator(a, "kv", lambda: [("k", 1, "v")], len, interval_seconds=None)
    async with a:
        b = AsyncGossiper("toy", listen="127.0.0.1:0", interval_seconds=0.1, seeds=[a.endpoint])
        AsyncReplicator(b, "kv", **functions, interval_seconds=None)
        async with b, asyncio.timeout(WAIT_SECONDS):
            await a.wait_settled()
            repair = asyncio.create_task(replicator.repair())
            await asyncio.to_thread(has_entered.wait, WAIT_SECONDS)
            await b.publish({"color": "red"})
            assert (await anext(a.watch("color"))).value == "red"
            if ending == "return":
                may_return.set()
            elif ending == "stop":
                await b.stop()
            assert (await repair).state is (RepairState.COMPLETED if ending == "return" else RepairState.FAILED)
            may_return.set()


def test_toy_store_works_as_the_guide_shows(host: Host, eventually: Callable[..., None]) -> None:
    example = EXAMPLES / "toy_store.py"
    code = find_code_blocks("own-store.md")[0]
    assert code in example.read_text()
    assert len(list(filter(None, example.read_text().partition("import signal")[2].splitlines()))) <= 35
    host.use_default_ports()
    host.target = ["--cluster", "toy"]
    nodes = [host.start(example) for _ in range(2)]
    assert [node.send("get city") for node in nodes] == ["None"] * 2
    assert nodes[0].send("put city Rome\nput city Paris\nget city") == "Paris"
    nodes.append(host.start(example))
    eventually(lambda: [node.send("get city") for node in nodes] == ["Paris"] * 3, "all replicas have the write")
    host.nodetool("status --wait-alive 3")
    documented = dict(find_sessions("own-store.md"))["nodetool --cluster toy repair"]
    assert_output_matches(documented, host.nodetool("repair"))
    writer = nodes.pop()
    writer.popen.stdin.write("delete city\n")
    writer.stop()
    assert [node.send("get city") for node in nodes] == ["None"] * 2


def test_toy_store_greets_explains_itself_and_ends_at_ctrl_c(host: Host) -> None:
    node = host.start(EXAMPLES / "toy_store.py")
    assert node.send("put city New York\nhelp\nget city") == "New York"
    node.popen.send_signal(signal.SIGINT)
    assert node.popen.wait(WAIT_SECONDS) == 0
    errors = node.popen.stderr.read()
    assert (errors.count("put KEY VALUE"), "at 127.0.0.1:" in errors, "Traceback" in errors) == (2, True, False)


def test_sqlite_store_keeps_its_rows_and_both_toy_stores_stop_at_sigterm(host: Host, tmp_path: Path) -> None:
    example = EXAMPLES / "sqlite_store.py"
    assert find_code_blocks("own-store.md")[1] in example.read_text()
    assert len(list(filter(None, example.read_text().splitlines()))) <= 65
    toy = host.start(EXAMPLES / "toy_store.py")
    assert toy.send("".join(f"put {number} v\n" for number in range(2500)) + "get 0") == "v"
    first = host.start(example, tmp_path / "a.db")
    wait_until(lambda: first.send("get 0") == "v")
    assert first.send("delete 0\nput city Rome\nput city Paris\nget city") == "Paris"
    wait_until(lambda: toy.send("get city") == "Paris")
    for node in first, toy:
        node.popen.terminate()
        assert node.popen.wait(WAIT_SECONDS) == 0
        node.stop()
    first = host.start(example, tmp_path / "a.db")
    assert (first.send("get city"), first.send("get 0")) == ("Paris", "None")
    second = host.start(example, tmp_path / "b.db")
    wait_until(lambda: second.send("get city") == "Paris")
    with closing(sqlite3.connect(tmp_path / "b.db")) as db:
        wait_until(lambda: db.execute("SELECT count(*), count(value) FROM kv").fetchall() == [(2501, 2500)])


@pytest.mark.parametrize(("key", "value"), [("é" * 252, "v"), ("city", "v" * 2**19)], ids=["key", "value"])
def test_sqlite_store_keeps_no_row_that_it_cannot_send(host: Host, tmp_path: Path, key: str, value: str) -> None:
    node = host.start(EXAMPLES / "sqlite_store.py", tmp_path / "a.db")
    node.popen.communicate(f"put {'k' * 502} {'v' * (2**19 - 1)}\nput {key} {value}\n", timeout=WAIT_SECONDS)
    with closing(sqlite3.connect(tmp_path / "a.db")) as db:
        assert db.execute("SELECT length(key) FROM kv").fetchall() == [(502,)]


@pytest.mark.timeout(400)
def test_overlapping_rollout_keeps_all_rows(host: Host, eventually: Callable[..., None]) -> None:
    rows = [[f"key{number:05}", 1, "v"] for number in range(50_000)]
    old, endpoints = host.start_workers("dict", ["", ""], "automatic")
    for node in old:
        wait_until(lambda: node.send('["not_ready_reason"]') == '""')  # noqa: B023 - called in this iteration
    for node in old:
        node.merge(rows)
    new = host.start(own_stores.__file__, "dict", "", "automatic", "slow")
    new.send()
    wait_until(new.scan)
    reason = new.send('["not_ready_reason"]')
    source, other = old if endpoints[0] in reason else reversed(old)
    source.stop()
    assert len(new.scan()) < len(rows)
    new.send('["speed_up"]')
    eventually(lambda: new.send('["not_ready_reason"]') == '""', "the new store is ready", 300)
    other.stop()
    assert sorted(new.scan()) == rows


def test_replacing_both_stores_during_a_bulk_write_loses_no_row(host: Host) -> None:
    def start_ready_stores() -> list[Process]:
        nodes = [host.start(own_stores.__file__, "dict", "", "automatic") for _ in range(2)]
        for node in nodes:
            node.send()
        wait_until(lambda: all(node.send('["not_ready_reason"]') == '""' for node in nodes))
        return nodes

    old = start_ready_stores()
    old[0].write([["first", 1, "v"]])
    new = start_ready_stores()
    # Each write overflows the queue of 16 MiB, so its pushes cannot deliver all of it.
    writes = [[[f"{side}{number:04}", 1, "v" * 10_000] for number in range(2000)] for side in "ab"]
    for node, rows in zip(old, writes, strict=True):
        node.write(rows)
        node.stop()
    expected = sorted([["first", 1, "v"], *writes[0], *writes[1]])
    wait_until(lambda: all(sorted(node.scan()) == expected for node in new))


def test_killed_writer_loses_no_acknowledged_write(host: Host) -> None:
    (writer, other), _ = host.start_workers("dict", ["", ""])
    rows = [[number, 1, "v"] for number in range(200)]
    commands = [*(["deliver", [row]] for row in rows), ["commit_and_die", []]]
    writer.send("\n".join(map(json.dumps, commands)))
    assert writer.popen.wait(WAIT_SECONDS) == -signal.SIGKILL
    assert sorted(other.scan()) == rows


def test_nodetool_operates_existing_sqlite_tables(host: Host, tmp_path: Path) -> None:
    paths = [str(tmp_path / name) for name in "ab"]
    a, b = map(own_stores.SqliteStore, paths)
    a.merge([("city", 2, "Paris"), (7, 1, b"\xff")])
    b.merge([("city", 1, "Rome")])
    nodes, endpoints = host.start_workers("sqlite", paths * 2, "shared")
    status = host.nodetool("status")
    assert status.count("100.0%") == 4
    for path, workers in zip(paths, (endpoints[::2], endpoints[1::2]), strict=True):
        (served_by,) = re.findall(rf"(?m)^kv +{re.escape(path)} +(.*)", status)
        assert set(re.findall(r"[:-](\d+)", served_by)) == {worker.rpartition(":")[2] for worker in workers}
    members = json.loads(host.nodetool("status --output json"))["nodes"]
    assert {member["endpoint"]: member["stores"] for member in members} == {
        endpoint: {"kv": path} for endpoint, path in zip(endpoints, paths * 2, strict=True)
    }
    assert re.search(r"(?m)^Seeds *: 127\.0\.0\.1:\d+-\d+$", host.nodetool("info"))
    assert_keys_are_shown_as_written(host.nodetool("repair --preview"))
    assert b.scan() == [("city", 1, "Rome")]
    with closing(sqlite3.connect(paths[1])) as db:
        db.execute("CREATE TRIGGER discard BEFORE INSERT ON kv BEGIN SELECT RAISE(IGNORE); END")
        assert "merge()" in host.nodetool("repair", succeeds=False)
        assert json.loads(host.nodetool("info --output json"))["repaired_at"] is None
        db.execute("DROP TRIGGER discard")
    assert re.search(r"Stores compared *: 2\n", host.nodetool("repair --full"))
    assert a.scan() == b.scan()
    # Nothing is known about the rows between repairs, so no command may show them as none or as equal.
    info = json.loads(host.nodetool("info --output json"))
    assert (info["row_count"], bool(info["repaired_at"])) == (None, True)
    assert "--validate" in host.nodetool("replicas", succeeds=False)
    a.merge([("city", 3, "Oslo"), (7, 3, "Oslo")])
    b.merge([("city", 3, "Bern"), (7, 3, "Bern")])
    for local, peer in (0, 1), (0, 3), (1, 0), (1, 2):
        host.select(endpoints[local])
        assert "conflict" in host.nodetool(f"repair --pull -hosts {endpoints[peer]}", succeeds=False)
    assert_keys_are_shown_as_written(host.nodetool("repair", succeeds=False))
    for node in nodes:
        node.stop()


def test_summary_counts_many_rejected_rows_and_names_their_range_once(host: Host, tmp_path: Path) -> None:
    paths = [str(tmp_path / name) for name in "ab"]
    source, _ = map(own_stores.SqliteStore, paths)
    source.merge([(number, 1, "v") for number in range(50)])
    with closing(sqlite3.connect(paths[1])) as db:
        db.execute("CREATE TRIGGER reject BEFORE INSERT ON kv BEGIN SELECT RAISE(ABORT, 'no room'); END")
    host.start_workers("sqlite", paths)
    faults = host.nodetool("repair", succeeds=False).partition("Faults:")[2]
    assert f"{50 - faults.count('no room')} more rows were skipped" in faults
    assert faults.count("-st 0x") == 1


def assert_keys_are_shown_as_written(output: str) -> None:
    assert "city" in re.findall(r"\w+", output)
    assert re.search(r"(?m)^ +7\b|(row|key) 7\b", output), output
    assert not re.search(r"\bb['\"]", output), output


def test_every_worker_summarizes_an_incomplete_repair(host: Host, tmp_path: Path) -> None:
    paths = [str(tmp_path / name) for name in "ab"]
    a, b = map(own_stores.SqliteStore, paths)
    nodes, endpoints = host.start_workers("sqlite", [*paths, paths[0]], "shared")

    def summarize() -> tuple[Any, bool]:
        (summary,) = json.loads(host.nodetool("repair_admin summarize --output json"))["ranges"]
        return summary["repaired_time"], summary["incomplete"]

    def wait_for_summaries(repaired_at: Any, state: str) -> None:
        for endpoint in endpoints:
            host.select(endpoint)
            wait_until(lambda: summarize() == (repaired_at, state == "incomplete"))
        assert re.search(rf"(?m)^kv .* {state}$", host.nodetool("repair_admin summarize"))

    host.nodetool("repair")
    first_time, is_incomplete = summarize()
    assert (bool(first_time), is_incomplete) == (True, False)
    a.merge([("city", 1, "Oslo")])
    b.merge([("city", 1, "Bern")])
    assert "conflict" in host.nodetool("repair", succeeds=False)
    wait_for_summaries(first_time, "incomplete")

    nodes[0].stop()
    nodes[0] = host.start(own_stores.__file__, "sqlite", paths[0], "shared")
    endpoints[0] = nodes[0].send()
    wait_for_summaries(first_time, "incomplete")

    a.merge([("city", 2, "Oslo")])
    host.nodetool("repair")
    second_time, _ = summarize()
    assert second_time > first_time
    wait_for_summaries(second_time, "ok")
    for node in nodes:
        node.stop()
