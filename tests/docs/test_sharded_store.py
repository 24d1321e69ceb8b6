"""Tests that follow docs/sharding.md with real processes of examples/sharded_store.py, and check them by an oracle."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import tempfile
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import httpx
import lmdb
import pytest
from example_programs import EXAMPLES, Program, Programs, request_json
from page_runner import WAIT_SECONDS, OpenPage
from pages import find_code_blocks, find_example

from antientropy import LmdbRowStore
from antientropy.core.placement import PARTITIONS, Candidate, assign_owners, partition_of
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.identity import NODE

pytestmark = pytest.mark.slow

SOURCE = (EXAMPLES / "sharded_store.py").read_text()
#: The number of rows that the guide's client writes here. A handoff takes a session for each partition that has rows.
ROW_COUNT = 8
#: The timeout is long, because a request that the client abandons could overwrite a later one.
CLIENT = httpx.Client(timeout=WAIT_SECONDS)


def wait_until(condition: Callable[[], object], description: str) -> None:
    """Poll at a low rate, because most conditions cost each node a request."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}"
        time.sleep(0.2)


class Node:
    """One process of the example, which runs the command of the guide's ``start`` function on free ports."""

    def __init__(self, programs: Programs, directory: Path, number: int) -> None:
        self._programs, self._start_count, self._number = programs, 0, number
        self.directory = directory / f"node{number}"
        self.host_id = str(uuid.UUID(int=number))
        self.endpoint, self.http, self.admin = f"127.0.0.1:{programs.port()}", programs.port(), programs.port()
        self.substitutions = {
            f"700{number}": self.endpoint.rpartition(":")[2],
            f"800{number}": str(self.http),
            f"720{number}": str(self.admin),
        }
        self.program: Program

    def start(self, seed: Node, *options: str) -> None:
        self._start_count += 1
        function = find_code_blocks("sharding.md", "bash")[1].replace("\\\n", "").replace("$1", str(self._number))
        (command,) = re.findall(r"(?m)^ +python (.*) >> ", function)
        ports = seed.substitutions | self.substitutions
        script, directory, *arguments = shlex.split(re.sub(r"\d{4}", lambda port: ports[port[0]], command))
        self.program = self._programs.start(
            f"{directory}-{self._start_count}.log",
            *(script, str(self.directory.with_name(directory)), *arguments, *options),
            GOSSIPER_HOST_ID=self.host_id,
        )
        self.directory.with_suffix(".pid").write_text(f"{self.program.process.pid}\n")

    def status(self) -> dict[str, Any]:
        assert self.program.process.poll() is None, f"{self.directory.name} has exited"
        return request_json("GET", f"http://127.0.0.1:{self.http}/status") or {}

    def request(self, method: str, key: str, value: bytes | None = None) -> httpx.Response:
        return CLIENT.request(method, f"http://127.0.0.1:{self.http}/rows/{key}", content=value)

    def nodetool(self, *arguments: str) -> int:
        return nodetool(["-p", str(self.admin), *arguments])

    def read_store(self) -> dict[str, bytes | None]:
        """Return the rows on the node's disk, with None for a tombstone. The node may be running."""
        with tempfile.TemporaryDirectory() as copy:
            with lmdb.open(str(self.directory / "rows"), readonly=True) as environment:
                environment.copy(copy)
            with LmdbRowStore(Path(copy)) as store:
                return {row.key.decode(): None if row.deleted else row.value for row in store.scan()}


class Oracle:
    """A client that repeats each write until it is acknowledged, and so knows what the cluster must contain."""

    def __init__(self, coordinators: list[Node]) -> None:
        self._coordinators, self._random = coordinators, Random(1)
        self.rows: dict[str, bytes] = {}
        self.deleted: list[str] = []

    def write(self, key: str, value: bytes | None) -> None:
        def is_acknowledged() -> bool:
            response = self._random.choice(self._coordinators).request("PUT" if value else "DELETE", key, value)
            assert response.status_code in (204, 503), response.text
            return response.is_success

        wait_until(is_acknowledged, f"the write of {key} is acknowledged")
        if value:
            self.rows[key] = value
        else:
            del self.rows[key]
            self.deleted.append(key)

    def generate_key(self) -> str:
        """Return a new key in one of eight partitions, because a handoff takes time for each that has rows."""
        keys = (self._random.randbytes(8).hex() for _ in range(10_000))
        return next(key for key in keys if partition_of(key.encode()) % 32 == 0)

    @contextmanager
    def keep_writing(self) -> Iterator[None]:
        """Insert, update and delete rows in a thread. Most rows are written once, so that a loss stays visible."""
        stop_event = threading.Event()

        def write_until_stopped() -> None:
            while not stop_event.wait(0.1):
                old_key, value = self._random.choice(list(self.rows)), self._random.randbytes(20)
                self.write(
                    *self._random.choice([(self.generate_key(), value)] * 3 + [(old_key, value), (old_key, None)])
                )

        with ThreadPoolExecutor(1) as executor:
            writer = executor.submit(write_until_stopped)
            try:
                yield
            finally:
                stop_event.set()
            writer.result()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        del programs.environment["GOSSIPER_LISTEN"], programs.environment["GOSSIPER_SEEDS"]
        programs.environment |= {"GOSSIPER_INTERVAL_SECONDS": "0.2", "OPENBLAS_NUM_THREADS": "1"}
        yield [Node(programs, tmp_path, number) for number in range(1, 6)]


def wait_for_handoff(nodes: list[Node], copies: int = 3) -> None:
    def is_finished() -> bool:
        statuses = [node.status() for node in nodes]
        is_idle = all(status and not status["incoming"] and not status["outgoing"] for status in statuses)
        return is_idle and sum(status["owned"] for status in statuses) == copies * PARTITIONS

    wait_until(is_finished, f"{len(nodes)} nodes have finished their handoff")


def repair_all(nodes: list[Node]) -> bool:
    return not max(node.nodetool("repair", "-pr") for node in nodes)


def assert_rows_are_on_exactly_their_owners(nodes: list[Node], rows: dict[str, bytes]) -> None:
    copies: dict[str, dict[str, bytes]] = defaultdict(dict)
    for node in nodes:
        for key, value in node.read_store().items():
            if value is not None:
                copies[key][node.host_id] = value
    candidates = frozenset(Candidate(node.host_id, node.host_id, ("datacenter1", "rack1")) for node in nodes)
    owners = assign_owners(candidates, 3)
    assert copies == {key: dict.fromkeys(owners[partition_of(key.encode())], value) for key, value in rows.items()}


def test_setup_commands_copy_the_example(tmp_path: Path) -> None:
    setup, start_function = find_code_blocks("sharding.md", "bash")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    script = f"pip() {{ :; }}; python() {{ echo $@; }}\n{setup}{start_function}start 2; wait"
    subprocess.run(["/bin/sh", "-ec", script], cwd=tmp_path, check=True)
    (directory,) = (path.parent for path in tmp_path.glob("*/node2.pid"))
    assert (directory / "sharded_store.py").read_text() == SOURCE
    assert (directory / "node2.log").read_text().startswith("sharded_store.py node2 ")


@pytest.mark.timeout(300)
def test_cluster_in_one_process_prints_the_documented_output(capsys: pytest.CaptureFixture[str]) -> None:
    program = find_example("sharding.md", "MemoryRowStore()")
    exec(program.replace("GossipConfig(", "GossipConfig(interval_seconds=0.25, "), {})
    assert [capsys.readouterr().out] == find_code_blocks("sharding.md", "text")


@pytest.mark.timeout(600)
def test_rows_survive_growth_a_crash_shrinking_and_a_removal(
    nodes: list[Node], tmp_path: Path, open_page: OpenPage
) -> None:
    """Run every command of the guide. In addition, a client writes during each handoff, and a joining node crashes."""
    seed, _, _, dead, crashing = nodes
    oracle, delay = Oracle(nodes[:2]), "--propagation-delay=2"
    guide = open_page("sharding.md")
    guide.substitutions = {"200": str(ROW_COUNT)} | {a: b for node in nodes for a, b in node.substitutions.items()}
    (tmp_path / "rows.py").write_text(find_example("sharding.md", "Usage: python rows.py"))
    guide_rows = {f"user:{number}": b"name %d" % number for number in range(ROW_COUNT)} | {"city": b"Paris"}

    guide.take("start 1; start 2; start 3")
    for node in nodes[:3]:
        node.start(seed, delay)
    wait_for_handoff(nodes[:3])
    guide.run("--wait-alive 3", retry=True)
    for command in ("rows.py write", "-X PUT", "/rows/city"):
        guide.run(command, exact=True, retry=True)
    for number in range(30):
        oracle.write(oracle.generate_key(), Random(number).randbytes(30_000))

    with oracle.keep_writing():
        guide.take("start 4; start 5")
        dead.start(seed, delay)
        # The throttle stretches the handoff of this node, so that it is killed in the middle.
        crashing.start(seed, delay, "--throttle=50000")
        wait_until(lambda: crashing.status().get("rows_streamed"), "rows are being streamed")
        guide.run("--wait-alive 5", retry=True)
        assert crashing.status()["incoming"]
        crashing.program.kill()
        crashing.start(seed, delay)
        wait_for_handoff(nodes)
    guide.run("cleanup", retry=True)
    guide.run("7201 status", retry=True)
    guide.run("rows.py check", exact=True)
    # A write during a handoff may have missed a replica.
    wait_until(lambda: repair_all(nodes), "the five nodes are repaired")
    assert_rows_are_on_exactly_their_owners(nodes, guide_rows | oracle.rows)
    assert all("rows" in json.loads(line) for line in guide.run("/status", retry=True).splitlines())
    guide.run("--validate", retry=True)
    guide.run("REPAIR FAILED", retry=True)
    guide.run("getendpoints")

    with oracle.keep_writing():
        guide.run("decommission")
        assert crashing.program.process.wait(WAIT_SECONDS) == 0
        assert crashing.read_store() == {}
        nodes.remove(crashing)
        crashing.directory.with_suffix(".pid").unlink()
        wait_for_handoff(nodes)

        guide.run("kill -9")
        nodes.remove(dead)
        dead.directory.with_suffix(".pid").unlink()
        guide.run("7201 status", retry=True)
        assert sum(node.status()["owned"] for node in nodes) < 3 * PARTITIONS, "a dead member keeps its partitions"
        (documented_id,) = (command.split()[-1] for command, _ in guide.remaining if "removenode" in command)
        guide.substitutions[documented_id] = dead.host_id
        guide.run("removenode", retry=True)
        wait_for_handoff(nodes)

    for key in list(oracle.rows)[:5]:
        oracle.write(key, None)
    assert any(node.status()["tombstones"] for node in nodes)
    wait_until(
        lambda: repair_all(nodes) and not any(node.status()["tombstones"] for node in nodes), "tombstones are purged"
    )
    for key in [*list(oracle.rows)[::10], *oracle.deleted[::5]]:
        response = nodes[2].request("GET", key)
        assert (response.status_code, response.content) == (
            (200, oracle.rows[key]) if key in oracle.rows else (404, b"")
        )
    guide.run("kill $(cat node*.pid)")
    assert [node.program.process.wait(WAIT_SECONDS) for node in nodes] == [0] * 3
    assert not any("Traceback" in node.program.log for node in (*nodes, dead, crashing))
    assert_rows_are_on_exactly_their_owners(nodes, guide_rows | oracle.rows)
    assert guide.remaining == []


@pytest.mark.timeout(200)
def test_dead_node_is_replaced_over_tls(nodes: list[Node], tmp_path: Path) -> None:
    seed, dead, replacement = nodes[:3]
    create_ca(tmp_path / "tls", "sharded-store")

    def start(node: Node, *options: str) -> None:
        tls = tmp_path / "tls" / node.host_id
        issue_certificate(tmp_path / "tls", tls, NODE, hosts=["127.0.0.1"])
        node.start(seed, f"--tls={tls}", "--rack=rack2", "--replication-factor=2", *options)

    start(seed)
    wait_until(seed.status, "the first node has started")
    response = seed.request("PUT", "city", b"Oslo")
    assert (response.status_code, "waiting for 2 nodes" in response.text) == (503, True)
    start(dead)
    wait_for_handoff([seed, dead], copies=2)
    Oracle([seed]).write("city", b"Paris")
    assert seed.request("PUT", "", b"no key").status_code == 400
    assert seed.request("PUT", "key?query", b"value").status_code == 400
    dead.program.kill()
    assert seed.request("GET", "city").status_code == 503
    start(replacement, f"--replace={dead.host_id}")
    wait_for_handoff([seed, replacement], copies=2)
    replacement.program.kill()
    assert replacement.read_store() == {"city": b"Paris"}
