"""The replicator over gRPC: real stores under writers and ``kill -9``, slow functions, and the guide's examples."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from typing import Any

import own_stores
import pytest
from example_programs import EXAMPLES, Programs
from pages import assert_output_matches, find_code_blocks, find_sessions
from skips import find_program

from antientropy import AsyncReplicator, RepairState
from gossiper import AsyncGossiper

pytestmark = pytest.mark.slow
WAIT_SECONDS = 60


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


class Host:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._stack, self._programs = stack, Programs(directory, stack)
        self._environment = os.environ | self._programs.environment
        self.target: list[str] = []

    def use_default_ports(self) -> None:
        del self._environment["GOSSIPER_LISTEN"], self._environment["GOSSIPER_SEEDS"]

    def start(self, *arguments: object) -> Process:
        return Process(self._stack, [sys.executable, *map(str, arguments)], self._environment)

    def start_redis(self) -> str:
        port = str(self._programs.port())
        command = [find_program("redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", ""]
        assert any("Ready to accept" in line for line in Process(self._stack, command, self._environment).popen.stdout)
        return f"redis://127.0.0.1:{port}"

    def nodetool(self, command: str, *, succeeds: bool = True) -> str:
        popen = self.start("-m", "gossiper_tools.nodetool", *self.target, *command.split()).popen
        output = "".join(reversed(popen.communicate(timeout=WAIT_SECONDS)))
        assert (popen.returncode == 0) is succeeds, output
        return output


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(tmp_path, stack)


@pytest.mark.parametrize("kind", own_stores.STORES)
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


def test_toy_store_works_as_the_guide_shows(host: Host) -> None:
    example = EXAMPLES / "toy_store.py"
    code, _ = find_code_blocks("own-store.md")
    assert example.read_text().endswith(code)
    assert len(list(filter(None, code.splitlines()))) <= 25
    host.use_default_ports()
    host.target = ["--cluster", "toy"]
    nodes = [host.start(example) for _ in range(3)]
    assert [node.send("get city") for node in nodes] == ["None"] * 3
    nodes.pop().stop()
    assert nodes[0].send("put city Rome\nput city Paris\nget city") == "Paris"
    nodes.append(host.start(example))
    nodes[2].send("get city")
    host.nodetool("status --wait-alive 3")
    ((_, documented),) = find_sessions("own-store.md")
    assert_output_matches(documented, host.nodetool("repair"))
    assert [node.send("get city") for node in nodes] == ["Paris"] * 3
    nodes[1].send("delete city\nget city")
    host.nodetool("repair")
    assert [node.send("get city") for node in nodes] == ["None"] * 3


def test_nodetool_operates_existing_sqlite_tables(host: Host, tmp_path: Path) -> None:
    example, paths = EXAMPLES / "sqlite_table.py", [str(tmp_path / name) for name in "ab"]
    assert find_code_blocks("own-store.md")[1] in example.read_text()
    a, b = map(own_stores.SqliteStore, paths)
    a.merge([("city", 2, "Paris"), (7, 1, b"\xff")])
    b.merge([("city", 1, "Rome")])
    nodes = [host.start(example, path) for path in paths]
    endpoints = [node.send().split()[-1] for node in nodes]
    host.target = ["-p", endpoints[0].rpartition(":")[2]]
    assert "100.0%" in host.nodetool("status --wait-alive 2")
    assert "city" in re.findall(r"\w+", host.nodetool("repair --preview"))
    assert b.scan() == [("city", 1, "Rome")]
    with closing(sqlite3.connect(paths[1])) as db:
        db.execute("CREATE TRIGGER discard BEFORE INSERT ON kv BEGIN SELECT RAISE(IGNORE); END")
        assert "merge()" in host.nodetool("repair", succeeds=False)
        assert json.loads(host.nodetool("info --output json"))["repaired_at"] is None
        db.execute("DROP TRIGGER discard")
    host.nodetool("repair --full")
    assert a.scan() == b.scan()
    # Nothing is known about the rows between repairs, so no command may show them as none or as equal.
    info = json.loads(host.nodetool("info --output json"))
    assert (info["row_count"], bool(info["repaired_at"])) == (None, True)
    assert "--validate" in host.nodetool("replicas", succeeds=False)
    a.merge([("city", 3, "Oslo")])
    b.merge([("city", 3, "Bern")])
    for local, peer in endpoints, endpoints[::-1]:
        host.target = ["-p", local.rpartition(":")[2]]
        assert "conflict" in host.nodetool(f"repair --pull -hosts {peer}", succeeds=False)
    for node in nodes:
        node.popen.terminate()
        node.stop()
