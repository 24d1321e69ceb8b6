"""Tests that run examples/sharded_store.py as real processes against an oracle, and the code in docs/sharding.md."""

from __future__ import annotations

import ast
import re
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Any

import httpx
import pytest
from example_programs import EXAMPLES, Program, Programs, request_json
from pages import find_code_blocks, find_example, read_page

from antientropy import LmdbRowStore, partition_of
from antientropy.core.placement import PARTITIONS, Candidate, assign_owners
from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.identity import NODE

SOURCE = (EXAMPLES / "sharded_store.py").read_text()
GLUE = re.split(r"(?m)^# --- .* ---$", SOURCE)[1].strip()
WAIT_SECONDS = 120
#: The timeout is long, because a request that the client abandons could overwrite a later one.
CLIENT = httpx.Client(timeout=WAIT_SECONDS)


class Node:
    """One process of the example, which keeps its ports and its directory across restarts."""

    def __init__(self, programs: Programs, directory: Path, number: int) -> None:
        self._programs, self._start_count = programs, 0
        self.directory = directory / f"node{number}"
        self.host_id, self.rack = str(uuid.UUID(int=number + 1)), f"rack{number % 2}"
        self.endpoint, self.http, self.admin = f"127.0.0.1:{programs.port()}", programs.port(), programs.port()
        self.program: Program

    def start(self, seed: Node, *options: str) -> None:
        self._start_count += 1
        self.program = self._programs.start(
            f"{self.directory.name}-{self._start_count}.log",
            *("sharded_store.py", str(self.directory), f"--listen={self.endpoint}", f"--seed={seed.endpoint}"),
            *(f"--http={self.http}", f"--admin=127.0.0.1:{self.admin}", f"--rack={self.rack}", *options),
            GOSSIPER_HOST_ID=self.host_id,
        )

    def status(self) -> dict[str, Any]:
        assert self.program.process.poll() is None, f"{self.directory.name} has exited"
        return request_json("GET", f"http://127.0.0.1:{self.http}/status") or {}

    def request(self, method: str, key: str, value: bytes | None = None) -> httpx.Response:
        return CLIENT.request(method, f"http://127.0.0.1:{self.http}/rows/{key}", content=value)

    def nodetool(self, *arguments: str) -> int:
        return nodetool(["-h", "127.0.0.1", "-p", str(self.admin), *arguments])

    def read_store(self) -> dict[str, bytes | None]:
        """Return the rows of a node that has exited, with None for a tombstone."""
        with LmdbRowStore(self.directory / "rows") as store:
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

        wait_until(is_acknowledged, f"the write of {key} is acknowledged", WAIT_SECONDS)
        if value:
            self.rows[key] = value
        else:
            del self.rows[key]
            self.deleted.append(key)

    def generate_key(self) -> str:
        """Return a new key in one of every four partitions, because a handoff takes time for each that has rows."""
        keys = (self._random.randbytes(8).hex() for _ in range(1000))
        return next(key for key in keys if partition_of(key.encode()) % 4 == 0)

    @contextmanager
    def keep_writing(self) -> Iterator[None]:
        """Insert, update and delete rows in a thread. Most rows are written once, so that a loss stays visible."""
        stop_event = threading.Event()

        def write_until_stopped() -> None:
            while not stop_event.wait(0.05):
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
        yield [Node(programs, tmp_path, number) for number in range(6)]


def wait_for_handoff(nodes: list[Node], copies: int = 3) -> None:
    def is_finished() -> bool:
        statuses = [node.status() for node in nodes]
        is_idle = all(status and not status["incoming"] and not status["outgoing"] for status in statuses)
        return is_idle and sum(status["owned"] for status in statuses) == copies * PARTITIONS

    wait_until(is_finished, f"{len(nodes)} nodes have finished their handoff", WAIT_SECONDS)


def test_cluster_code_has_at_most_30_lines() -> None:
    assert len([line for line in GLUE.splitlines() if line.strip()]) <= 30
    # The rest of the example may only read and write rows, show the status, and use the gossiper's certificate.
    rest = SOURCE.replace(GLUE, "")
    assert set(re.findall(r"\bnode\.(\w[\w.]*)", rest)) == {
        "apply",
        "get",
        "status",
        "store",
        "gossiper.config.credentials",
    }
    called = {ast.unparse(call.func) for call in ast.walk(ast.parse(rest)) if isinstance(call, ast.Call)}
    assert called.isdisjoint({"ShardedNode", "AsyncGossiper", "GossipConfig", "RepairConfig"})


def test_guide_quotes_the_example() -> None:
    assert find_example("sharding.md", "def create_node(").strip() == GLUE
    assert len(find_code_blocks("sharding.md")) == 2, "every code block needs a test"


def test_first_program_of_the_guide_prints_the_documented_output(capsys: pytest.CaptureFixture[str]) -> None:
    exec(find_example("sharding.md", "MemoryRowStore()"), {})
    assert f"```text\n{capsys.readouterr().out}```" in read_page("sharding.md")


@pytest.mark.process
@pytest.mark.timeout(400)
def test_rows_survive_growth_a_crash_shrinking_and_a_removal(
    nodes: list[Node], eventually: Callable[..., None]
) -> None:
    seed, _, leaving, dead, _, crashing = nodes
    oracle, delay = Oracle(nodes[:2]), "--propagation-delay=2"
    for node in nodes[:3]:
        node.start(seed, delay)
    wait_for_handoff(nodes[:3])
    for number in range(200):
        oracle.write(oracle.generate_key(), Random(number).randbytes(20_000))

    with oracle.keep_writing():
        # The throttle stretches the handoff of one node, so that it is killed in the middle.
        for node in nodes[3:]:
            node.start(seed, delay, *(["--throttle=200000"] if node is crashing else []))
        eventually(lambda: crashing.status().get("rows_streamed"), "rows are being streamed", WAIT_SECONDS)
        assert crashing.status()["incoming"]
        crashing.program.kill()
        crashing.start(seed, delay)
        wait_for_handoff(nodes)

        assert leaving.nodetool("decommission") == 0
        assert leaving.program.process.wait(WAIT_SECONDS) == 0
        assert leaving.read_store() == {}
        nodes.remove(leaving)
        wait_for_handoff(nodes)

        dead.program.kill()
        nodes.remove(dead)
        assert sum(node.status()["owned"] for node in nodes) < 3 * PARTITIONS, "a dead member keeps its partitions"
        eventually(lambda: seed.nodetool("removenode", dead.host_id) == 0, "the dead node is removed", WAIT_SECONDS)
        wait_for_handoff(nodes)

    for key in list(oracle.rows)[:20]:
        oracle.write(key, None)
    assert any(node.status()["tombstones"] for node in nodes)

    def repair_and_check_purge() -> bool:
        for node in nodes:
            node.nodetool("repair", "-pr")
        return not any(node.status()["tombstones"] for node in nodes)

    eventually(repair_and_check_purge, "all tombstones are purged", WAIT_SECONDS)
    for key in [*list(oracle.rows)[::10], *oracle.deleted[::5]]:
        response = crashing.request("GET", key)
        assert (response.status_code, response.content) == (
            (200, oracle.rows[key]) if key in oracle.rows else (404, b"")
        )
    for node in nodes:
        node.program.process.terminate()
    assert [node.program.process.wait(WAIT_SECONDS) for node in nodes] == [0] * 4

    copies: dict[str, dict[str, bytes | None]] = defaultdict(dict)
    for node in nodes:
        assert "Traceback" not in node.program.log
        for key, value in node.read_store().items():
            copies[key][node.host_id] = value
    owners = assign_owners(
        frozenset(Candidate(node.host_id, node.host_id, ("datacenter1", node.rack)) for node in nodes), 3
    )
    assert copies.keys() == oracle.rows.keys()
    for key, value in oracle.rows.items():
        assert len(copies[key]) == 3, key
        assert copies[key] == dict.fromkeys(owners[partition_of(key.encode())], value), key


@pytest.mark.process
@pytest.mark.timeout(200)
def test_dead_node_is_replaced_over_tls(nodes: list[Node], tmp_path: Path) -> None:
    seed, dead, replacement = nodes[:3]
    create_ca(tmp_path / "tls", "sharded-store")

    def start(node: Node, *options: str, name: str = "") -> None:
        tls = tmp_path / "tls" / node.host_id
        identity = issue_certificate(tmp_path / "tls", tls, NODE, name=name, hosts=["127.0.0.1"])
        node.host_id = identity.make_host_id(node.host_id)
        node.start(seed, f"--tls={tls}", "--replication-factor=2", *options)

    start(seed)
    wait_until(seed.status, "the first node has started", WAIT_SECONDS)
    response = seed.request("PUT", "city", b"Oslo")
    assert (response.status_code, "waiting for 2 nodes" in response.text) == (503, True)
    start(dead)
    wait_for_handoff([seed, dead], copies=2)
    Oracle([seed]).write("city", b"Paris")
    assert seed.request("PUT", "", b"no key").status_code == 400
    dead.program.kill()
    assert seed.request("GET", "city").status_code == 503
    start(replacement, f"--replace={dead.host_id}", name=dead.host_id)
    wait_for_handoff([seed, replacement], copies=2)
    replacement.program.kill()
    assert replacement.read_store() == {"city": b"Paris"}
