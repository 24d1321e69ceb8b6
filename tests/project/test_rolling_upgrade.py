"""Moves real processes from the last release to the checkout, one at a time, and back, and repairs mixed clusters.

The tests follow docs/upgrading.md, with the default timeouts. The output of a failed test shows the step and the logs.
"""

import itertools
import json
import re
import subprocess
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final
from xmlrpc.client import ServerProxy

import pytest
from commands import CommandResult
from format_samples import ADVICE
from pages import ROOT
from polling import wait_until
from releases import extract_last_release
from upgraded_ring import place

from antientropy import ApplicationStore
from gossiper_tools.kvstore import Consistency, KeyValueClient, KvStoreError, Mutation
from gossiper_tools.kvstore.devcluster.children import Child, reserve_port
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NAMES: Final = ("node1", "node2", "node3")
WAIT_SECONDS_MAX: Final = 90
WRITE_INTERVAL_SECONDS: Final = 0.05
#: Matches the log line of a conviction, of a file that was discarded, or of an exception.
PROBLEM_PATTERN: Final = re.compile(
    r"dead endpoint=(?!.*reason=shutdown)|corrupt|damaged|cannot be read|cannot access|was deleted|Traceback"
)
#: Runs nodetool once for each line of its input, because a process for each of 200 commands would cost much CPU time.
NODETOOL_LOOP: Final = """
import contextlib, io, json, sys
import gossiper
from gossiper_tools.nodetool.main import main
print(gossiper.__file__, flush=True)
for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
        status = main(line.split())
    print(json.dumps([status, out.getvalue(), err.getvalue()]), flush=True)
"""


@dataclass(frozen=True)
class Release:
    """A version of the packages, which runs with the dependencies of the checkout."""

    name: str
    prefix: list[str]
    """The arguments that make a Python command import this release, and not the working directory."""
    nodetool: subprocess.Popen[str]

    def execute_nodetool(self, node: LocalNode | AppNode, command: str) -> CommandResult:
        assert self.nodetool.stdin is not None
        assert self.nodetool.stdout is not None
        print("-p", node.port, command, file=self.nodetool.stdin, flush=True)
        return CommandResult(*json.loads(self.nodetool.stdout.readline()))

    def run_nodetool(self, node: LocalNode | AppNode, command: str) -> Any:
        """Run a command, which must succeed, and return its JSON output."""
        result = self.execute_nodetool(node, f"{command} --output json")
        assert result.status == 0, f"{command} failed with {self.name}:\n{result.out}{result.err}"
        return json.loads(result.out)


@contextmanager
def open_release(name: str, directory: Path) -> Iterator[Release]:
    prefix = ["env", "PYTHONSAFEPATH=1", f"PYTHONPATH={directory}:{ROOT / 'tests' / 'support'}"]
    command = [*prefix, sys.executable, "-c", NODETOOL_LOOP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as nodetool:
        try:
            # Otherwise the checkout would be tested against itself.
            assert nodetool.stdout is not None
            assert nodetool.stdout.readline().startswith(str(directory))
            yield Release(name, prefix, nodetool)
        finally:
            nodetool.kill()


@pytest.fixture(scope="module")
def old_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    extract_last_release(directory := tmp_path_factory.mktemp("release"))
    return directory


@pytest.fixture
def old(old_directory: Path) -> Iterator[Release]:
    with open_release("the last release", old_directory) as release:
        yield release


@pytest.fixture
def new() -> Iterator[Release]:
    with open_release("the checkout", ROOT) as release:
        yield release


@pytest.fixture
def exit_stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def plan_steps[N: Child](nodes: Sequence[N], old: Release, new: Release) -> Iterator[tuple[N, Release]]:
    """Yield each node with the release that it moves to, first for the upgrade and then for the rollback."""
    for release, node in itertools.product((new, old), nodes):
        print(f"{node.name} moves to {release.name}")  # noqa: T201 - shown only when the test fails
        yield node, release


def pair_nodetools[N: Child](nodes: Sequence[N], old: Release, new: Release) -> list[tuple[Release, N]]:
    """Return each release's nodetool with the first and the last node, which differ whenever the cluster is mixed."""
    return list(itertools.product((old, new), (nodes[0], nodes[-1])))


def print_log(node: Child) -> None:
    print(f"--- log of {node.name}\n{node.log_path.read_text()}")  # noqa: T201 - shown only when the test fails


def check_logs(nodes: Sequence[Child]) -> None:
    lines = [line for node in nodes for line in node.log_path.read_text().splitlines()]
    assert any("dead endpoint=" in line for line in lines), "a stop was not logged, so the pattern is out of date"
    assert list(filter(PROBLEM_PATTERN.search, lines)) == []


def read_host_ids(release: Release, node: LocalNode | AppNode) -> dict[str, str]:
    """Wait until ``node`` considers all members up, and return their host IDs by endpoint."""
    members = release.run_nodetool(node, f"status --wait-alive {len(NAMES)}")["nodes"]
    return {member["endpoint"]: member["host_id"] for member in members}


# -- an application with embedded members ----------------------------------------------------------------------------


class AppNode(Child):
    """A process of one of the modules ``tests/support/upgraded_*.py``."""

    def __init__(self, directory: Path, port: int, seed_ports: Sequence[int]) -> None:
        super().__init__(directory)
        self.port = str(port)
        self._endpoints = [f"127.0.0.1:{number}" for number in (port, *seed_ports)]
        self.endpoint = self._endpoints[0]

    def start(self, release: Release, module: str = "upgraded_app") -> None:
        self.prefix = release.prefix
        self.spawn([module, str(self.directory), *self._endpoints])

    def call(self, method: str, *arguments: object) -> Any:
        with ServerProxy(f"http://127.0.0.1:{self.ready['port']}") as proxy:
            return getattr(proxy, method)(*arguments)


class AppCluster:
    """The nodes of the application, and the data that each of them must have."""

    def __init__(self, nodes: Sequence[AppNode]) -> None:
        self._nodes = nodes
        self._expected: dict[str, dict[str, str]] = {"map": {}, "durable": {}, "volatile": {}}
        self._keys = (f"key{number}" for number in itertools.count())

    def wait_until_serving(self) -> None:
        def is_complete(node: AppNode) -> bool:
            return node.is_ready() and node.call("count_serving") == len(NAMES)

        wait_until(lambda: all(map(is_complete, self._nodes)), "not all members are serving", WAIT_SECONDS_MAX)

    def check_data(self) -> None:
        for node in self._nodes:
            assert node.call("read") == self._expected, node.name

    def check_pushes(self) -> None:
        for node in self._nodes:
            key = next(self._keys)
            node.call("write", key, node.name)
            for rows in self._expected.values():
                rows[key] = node.name
        wait_until(
            lambda: all(node.call("read") == self._expected for node in self._nodes),
            "a write has not reached all members",
            WAIT_SECONDS_MAX,
        )

    def check_repair(self, release: Release, coordinator: AppNode) -> None:
        """Check that a repair streams rows in every direction."""
        for node in self._nodes:
            key = next(self._keys)
            node.call("write_without_push", key, node.name)
            self._expected["durable"][key] = node.name
        release.run_nodetool(coordinator, "repair durable")
        self.check_data()

    def check_map_keys(self, release: Release, node: AppNode) -> None:
        assert set(release.run_nodetool(node, "maps settings")["keys"]) == self._expected["map"].keys()

    def check_owners(self) -> None:
        first, *others = (node.call("find_owners", list(self._expected["durable"])) for node in self._nodes)
        assert others == [first, first]


def wait_for_jobs(release: Release, node: AppNode, since: float) -> None:
    """Wait until ``node`` knows the leader of every job, and a run that has started after ``since``."""

    def list_running_roles() -> set[str]:
        jobs = release.run_nodetool(node, "jobs")["jobs"]
        return {job["role"] for job in jobs if job["leader"] and parse_time(job["started_time"]) > since}

    wait_until(lambda: list_running_roles() == {"shared", *NAMES}, f"{node.name} misses a job's runs", WAIT_SECONDS_MAX)


def parse_time(text: str | None) -> float:
    return datetime.fromisoformat(text).timestamp() if text else 0.0


def test_application_is_upgraded_and_rolled_back(
    old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack
) -> None:
    ports = [exit_stack.enter_context(reserve_port()) for _ in NAMES]
    nodes = [AppNode(tmp_path / name, port, ports) for name, port in zip(NAMES, ports, strict=True)]
    for node in nodes:
        node.start(old)
        exit_stack.callback(print_log, node)
        exit_stack.callback(node.kill)
    cluster = AppCluster(nodes)
    cluster.wait_until_serving()
    cluster.check_pushes()
    host_ids = read_host_ids(old, nodes[0])

    for node, release in plan_steps(nodes, old, new):
        node.send_command("stop")
        assert node.wait(WAIT_SECONDS_MAX) == 0
        restarted_at = time.time()
        node.start(release)
        cluster.wait_until_serving()
        cluster.check_data()

        cluster.check_pushes()
        cluster.check_owners()
        for tool_release, target in pair_nodetools(nodes, old, new):
            assert read_host_ids(tool_release, target) == host_ids
            cluster.check_repair(tool_release, target)
            cluster.check_map_keys(tool_release, target)
            wait_for_jobs(tool_release, target, restarted_at)
        periods = (tmp_path / "periods").read_text().split()
        assert len(periods) == len(set(periods)), "the shared job has run twice in one period"
        check_logs(nodes)


def wait_for_workers(workers: Sequence[AppNode], count: int) -> list[AppNode]:
    """Wait until at least ``count`` workers are ready, and return those."""

    def list_ready() -> list[AppNode]:
        return [worker for worker in workers if worker.is_ready() and worker.call("is_ready")]

    wait_until(lambda: len(list_ready()) >= count, "a new store is not ready", WAIT_SECONDS_MAX)
    return list_ready()


def test_rollout_of_volatile_stores_keeps_all_rows(
    old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack
) -> None:
    """Each pod replaces the only other one as soon as it is ready. Some have workers of both releases."""
    keys, previous = {"default"}, list[AppNode]()
    for number, releases in enumerate([[old], [new], [new, old], [old, new], [new], [old]]):
        ports = sorted(exit_stack.enter_context(reserve_port()) for _ in releases)  # The port breaks a tie in age.
        seed_ports = [int(worker.port) for worker in previous] or ports
        workers = [AppNode(tmp_path / f"pod{number}" / str(port), port, seed_ports) for port in ports]
        for worker, release in zip(workers, releases, strict=True):
            worker.start(release, "upgraded_store")
            exit_stack.callback(print_log, worker)
            exit_stack.callback(worker.kill)
        first, *_ = wait_for_workers(workers, 1)
        assert set(first.call("list_keys")) == keys, f"pod{number}"
        wait_for_workers(workers, len(workers))
        for worker in previous:
            worker.send_command("stop")
            assert worker.wait(WAIT_SECONDS_MAX) == 0
            assert "Traceback" not in worker.log_path.read_text()
        written = [f"key{number}-{index}" for index in range(200)]
        workers[0].call("write", written)
        keys.update(written)
        previous = workers


# -- a ring with a placement -----------------------------------------------------------------------------------------


class Ring:
    """The nodes of a ring, and the newest version of each key."""

    def __init__(self, nodes: Sequence[AppNode]) -> None:
        self._nodes = nodes
        self._versions = {f"key{number}": 0 for number in range(200)}
        self.set_members(nodes)

    def set_members(self, members: Sequence[AppNode]) -> None:
        self._endpoints = [member.endpoint for member in members]
        for node in self._nodes:
            node.call("set_ring", self._endpoints)

    def select_owned(self, node: AppNode) -> dict[str, int]:
        return {
            key: version
            for key, version in self._versions.items()
            if node.endpoint in place(self._endpoints, ApplicationStore.partition_of(key))
        }

    def update_all_on_one_owner(self) -> None:
        """Write a new version of each key, alternately to its first and its second owner."""
        writes: dict[str, dict[str, int]] = {node.endpoint: {} for node in self._nodes}
        for number, key in enumerate(self._versions):
            self._versions[key] += 1
            writes[place(self._endpoints, ApplicationStore.partition_of(key))[number % 2]][key] = self._versions[key]
        for node in self._nodes:
            node.call("write", writes[node.endpoint])

    def check_rows(self) -> None:
        """Check that each node has the newest version of the keys that it owns, and no other rows."""
        for node in self._nodes:
            assert node.call("read") == self.select_owned(node), node.name


def start_ring(releases: dict[str, Release], directory: Path, exit_stack: ExitStack) -> list[AppNode]:
    ports = [exit_stack.enter_context(reserve_port()) for _ in releases]
    nodes = [AppNode(directory / name, port, ports) for name, port in zip(releases, ports, strict=True)]
    for node in nodes:
        node.start(releases[node.name], "upgraded_ring")
        exit_stack.callback(print_log, node)
        exit_stack.callback(node.kill)
    wait_for_ring(nodes)
    return nodes


def wait_for_ring(nodes: Sequence[AppNode]) -> None:
    wait_until(
        lambda: all(node.is_ready() and node.call("count_serving") == len(nodes) for node in nodes),
        "not all members are serving",
        WAIT_SECONDS_MAX,
    )


def test_ring_is_upgraded_and_rolled_back(old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack) -> None:
    """Each restart loses the node's rows, and the ring changes before each repair."""
    nodes = start_ring(dict.fromkeys(NAMES, old), tmp_path, exit_stack)
    ring, members = Ring(nodes), deque(nodes)
    ring.update_all_on_one_owner()
    old.run_nodetool(nodes[0], "repair")
    ring.check_rows()
    for node, release in plan_steps(nodes, old, new):
        node.send_command("stop")
        assert node.wait(WAIT_SECONDS_MAX) == 0
        node.start(release, "upgraded_ring")
        wait_for_ring(nodes)
        members.rotate()
        ring.set_members(members)
        release.run_nodetool(node, "repair")
        ring.check_rows()
    assert [node.name for node in nodes if "Traceback" in node.log_path.read_text()] == []


def test_ring_of_both_releases_is_repaired(old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack) -> None:
    nodes = start_ring({"new1": new, "new2": new, "old1": old, "old2": old}, tmp_path, exit_stack)
    new1, new2, old1, old2 = nodes
    ring = Ring(nodes)

    # A quarter of the partitions have only owners of the other release, one of which must coordinate them.
    for release, initiator, (first, second) in (old, new1, (old1, old2)), (new, old1, (new1, new2)):
        assert ring.select_owned(first).keys() & ring.select_owned(second).keys()
        ring.update_all_on_one_owner()
        release.run_nodetool(initiator, "repair")
        ring.check_rows()

    ring.update_all_on_one_owner()
    for node in nodes:
        new.run_nodetool(node, "repair -pr")
    ring.check_rows()

    # Every node gets stray rows, some of which are the only copy of a version. Only gossip names the fourth node.
    for release, initiator, members in (new, new1, [new1, new2, old1]), (old, old1, [old1, old2, new1]):
        ring.update_all_on_one_owner()
        ring.set_members(members)
        release.run_nodetool(initiator, "repair")
        ring.check_rows()

    for release, node, members in (old, new1, [old1, old2, new2]), (new, old1, [old2, new2]):
        ring.update_all_on_one_owner()
        ring.set_members(members)
        release.run_nodetool(node, "decommission")
        assert node.call("read") == {}
        release.run_nodetool(old2, "repair")
        ring.check_rows()
    assert [node.name for node in nodes if "Traceback" in node.log_path.read_text()] == []


def test_each_release_finds_the_updates_of_the_other(
    old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack
) -> None:
    """The last release decodes the sketches of the checkout, of the whole range and of single partitions."""
    nodes = start_ring({"old": old, "new": new}, tmp_path, exit_stack)
    expected = {f"key{number}": 1 for number in range(50_000)}
    for node in nodes:
        node.call("write_json", json.dumps(expected))
    searches = itertools.product((20, 7_000), zip(nodes, ("sketch", "descent"), strict=True))
    for version, (count, (coordinator, strategy)) in enumerate(searches, 2):
        for side, node in enumerate(nodes):
            updates = {f"key{number}": version for number in range(side, count, 2)} | {f"new{side}.{version}": 1}
            node.call("write", updates)
            expected |= updates
        result = new.run_nodetool(coordinator, "repair")
        assert (result["rows_moved"], result["strategies"].keys() - {"rows"}) == (count + 2, {strategy})
        assert [json.loads(node.call("read_json")) for node in nodes] == [expected, expected]


# -- a sharded store in an application's database --------------------------------------------------------------------


def test_sharded_store_is_upgraded_grown_and_rolled_back(
    old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack
) -> None:
    ports = [exit_stack.enter_context(reserve_port()) for _ in range(4)]
    *nodes, newcomer = (AppNode(tmp_path / f"node{number}", port, ports[:3]) for number, port in enumerate(ports, 1))
    keys, expected, steps = list[str](), dict[str, str](), itertools.count()

    def start(node: AppNode, release: Release) -> None:
        node.start(release, "upgraded_shards")
        exit_stack.callback(node.kill)

    def write(node: AppNode) -> None:
        """Add keys, and replace and delete some that earlier steps have written."""
        step = next(steps)
        deleted, replaced = list(expected)[::10], list(expected)[1::10]
        keys.extend(added := [f"key{step}-{number}" for number in range(50)])
        values = dict.fromkeys(replaced + added, f"value{step}")
        node.call("write", values, deleted)
        expected.update(values)
        for key in deleted:
            del expected[key]

    def has_three_copies() -> bool:
        copies = Counter(tuple(row) for node in nodes for row in node.call("read_table"))
        return copies == dict.fromkeys(expected.items(), 3)

    def check_rows() -> None:
        wait_for_ring(nodes)
        for node in nodes:
            assert node.call("read", keys) == expected, node.name
        # A quorum read would conceal a member that has lost its rows.
        wait_until(has_three_copies, "a row is not in exactly three tables", WAIT_SECONDS_MAX)

    def restart(node: AppNode, release: Release) -> None:
        print(f"{node.name} moves to {release.name}")  # noqa: T201 - shown only when the test fails
        host_ids = read_host_ids(release, node)
        node.send_command("stop")
        assert node.wait(WAIT_SECONDS_MAX) == 0
        write(nodes[nodes.index(node) - 1])
        start(node, release)
        wait_for_ring(nodes)
        write(node)
        release.run_nodetool(node, "repair")
        check_rows()
        assert read_host_ids(release, node) == host_ids

    for node in nodes:
        start(node, old)
        exit_stack.callback(print_log, node)
    wait_for_ring(nodes)
    write(nodes[0])
    check_rows()
    for node in nodes:
        restart(node, new)

    start(newcomer, new)
    exit_stack.callback(print_log, newcomer)
    nodes.append(newcomer)
    check_rows()
    assert newcomer.call("read_table")

    restart(nodes[0], old)
    assert "upgrade" in nodes[1].call("append", "cart", "tea")
    check_logs(nodes)

    restart(nodes[0], new)
    assert nodes[1].call("append", "cart", "tea") == "tea"
    nodes[0].send_command("stop")
    assert nodes[0].wait(WAIT_SECONDS_MAX) == 0
    start(nodes[0], old)
    wait_until(lambda: "has used update()" in nodes[0].log_path.read_text(), "it is not refused", WAIT_SECONDS_MAX)
    assert nodes[2].call("append", "cart", ", jam") == "tea, jam"


# -- kvstore ---------------------------------------------------------------------------------------------------------


def write_with_failover(clients: Sequence[KeyValueClient], mutation: Mutation) -> None:
    errors = []
    for client in clients:
        try:
            client.write([mutation])
        except KvStoreError as error:
            errors.append(error)
        else:
            return
    raise ExceptionGroup("no node has accepted a write", errors)


@contextmanager
def keep_writing(nodes: Sequence[LocalNode]) -> Iterator[dict[bytes, bytes | None]]:
    """Write through each node in turn, in a thread. Yield the acknowledged values, in which None is a deletion."""
    acknowledged: dict[bytes, bytes | None] = {}
    is_stopping = threading.Event()

    def write(clients: deque[KeyValueClient]) -> None:
        while not is_stopping.wait(WRITE_INTERVAL_SECONDS):
            number = len(acknowledged)
            key, final_value = b"key%d" % number, (b"value%d" % number if number % 5 else None)
            for value in b"draft", final_value:
                clients.rotate()
                write_with_failover(clients, Mutation(key, value or b"", deleted=value is None))
            acknowledged[key] = final_value

    with ExitStack() as stack, ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write, deque(stack.enter_context(node.client()) for node in nodes))
        try:
            yield acknowledged
        finally:
            is_stopping.set()
            writer.result()


def wait_for_more_writes(acknowledged: dict[bytes, bytes | None]) -> None:
    count = len(acknowledged) + 10
    wait_until(lambda: len(acknowledged) >= count, "the client cannot write", WAIT_SECONDS_MAX)


def check_local_rows(node: LocalNode, expected: dict[bytes, bytes | None]) -> None:
    with node.client() as client:
        stored = {row.key: row.value for row in client.scan(consistency=Consistency.LOCAL)}
    assert {key: stored.get(key) for key in expected} == expected, node.name


def read_repair_ids(release: Release, node: LocalNode) -> set[str]:
    return {
        repair["repair_id"] for repair in release.run_nodetool(node, "repair_admin history --limit 1000")["repairs"]
    }


def test_kvstore_is_upgraded_and_rolled_back(old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack) -> None:
    # Without automatic repairs, the writes that a node has missed are left to the repair that the test runs.
    nodes = [LocalNode(tmp_path / name, repair_period_seconds=0) for name in NAMES]
    for node in nodes:
        node.prefix = old.prefix
        exit_stack.callback(print_log, node)
        exit_stack.callback(node.close)
    start_cluster(nodes)
    host_ids = read_host_ids(old, nodes[0])

    with keep_writing(nodes) as acknowledged:
        for node, release in plan_steps(nodes, old, new):
            repair_ids = read_repair_ids(release, node)
            release.run_nodetool(node, "drain")
            assert node.stop() == 0
            wait_for_more_writes(acknowledged)
            node.prefix = release.prefix
            node.start()
            wait_for_more_writes(acknowledged)

            assert read_repair_ids(release, node) >= repair_ids
            assert read_host_ids(release, node) == host_ids
            assert release.run_nodetool(node, "repair")["rows_moved"] > 0
            assert new.run_nodetool(node, "repair --strategy=tree")["strategy"] == "tree"
            for tool_release, target in pair_nodetools(nodes, old, new):
                assert read_host_ids(tool_release, target) == host_ids
                expected = acknowledged.copy()
                tool_release.run_nodetool(target, "repair")
                for replica in nodes:
                    check_local_rows(replica, expected)
            check_logs(nodes)


def read_local_keys(node: LocalNode) -> set[bytes]:
    with node.client() as client:
        return {row.key for row in client.scan(consistency=Consistency.LOCAL)}


def test_kvstore_delegates_repairs_to_the_other_release(
    old: Release, new: Release, tmp_path: Path, exit_stack: ExitStack
) -> None:
    """Four nodes have three copies, and each initiator is the only node of its release."""
    nodes = [LocalNode(tmp_path / f"node{number}", repair_period_seconds=0) for number in range(1, 5)]
    for node, release in zip(nodes, [new, old, old, old], strict=True):
        node.prefix = release.prefix
        exit_stack.callback(print_log, node)
        exit_stack.callback(node.close)
    start_cluster(nodes)
    keys: list[bytes] = []

    def restart_after_missed_writes(node: LocalNode, release: Release) -> None:
        assert node.stop() == 0
        missed = [b"key%d" % (len(keys) + number) for number in range(100)]
        with nodes[0].client() as client:
            client.write([Mutation(key, b"value") for key in missed])
        keys.extend(missed)
        node.prefix = release.prefix
        node.start()
        wait_until(lambda: all(each.alive_count() == len(nodes) for each in nodes), "a node is down", WAIT_SECONDS_MAX)

    def list_incomplete_keys() -> set[bytes]:
        copies = Counter(key for node in nodes for key in read_local_keys(node))
        return {key for key in keys if copies[key] != 3}

    def check_repair(release: Release, initiator: LocalNode) -> None:
        assert list_incomplete_keys() - read_local_keys(initiator), "no missed row needs another coordinator"
        release.run_nodetool(initiator, "repair")
        assert list_incomplete_keys() == set()

    restart_after_missed_writes(nodes[1], old)
    check_repair(new, nodes[0])
    restart_after_missed_writes(nodes[1], new)
    restart_after_missed_writes(nodes[2], new)
    check_repair(old, nodes[3])
    check_logs(nodes)


# -- the format samples ----------------------------------------------------------------------------------------------


def test_samples_of_the_last_release_are_unchanged(old_directory: Path) -> None:
    """A test in ``formats`` must not be silenced by overwriting its sample."""
    for pattern in "formats/*", "gossip_protocol_*":
        paths = [path.relative_to(old_directory) for path in old_directory.glob(f"tests/data/{pattern}")]
        assert paths
        assert [path for path in paths if (ROOT / path).read_bytes() != (old_directory / path).read_bytes()] == [], (
            ADVICE
        )
