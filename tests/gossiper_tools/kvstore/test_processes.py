"""Tests of real processes on loopback: crashes, hangs, full disks, signals and the ``kvstore`` commands."""

import json
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from damage import damage_store
from full_disk import build_file_size_limit_prefix
from kv_nodes import fails_with

from gossiper_tools.kvstore.client import Consistency, KeyValue, KeyValueClient, Mutation
from gossiper_tools.kvstore.errors import KvStoreError, UnreachableError
from gossiper_tools.nodetool.main import main

if TYPE_CHECKING:
    from tests.conftest import ClusterFactory, NodeFactory, NodeProcess

pytestmark = pytest.mark.slow

Eventually = Callable[..., None]


@pytest.fixture(params=["true", "false"], ids=["plaintext", "tls"])
def with_and_without_tls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test twice. Its nodes, clients and commands all read the variable."""
    monkeypatch.setenv("GOSSIPER_PLAINTEXT", request.param)


def test_nodes_do_not_leak_memory() -> None:
    """Memory use stays constant during a short soak test. ``make soak`` runs the full version."""
    command = [sys.executable, "-m", "tests.support.memory_soak", "--calls", "2500"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=150)
    assert result.returncode == 0, result.stdout + result.stderr


def scan_local_rows(node: NodeProcess) -> list[KeyValue]:
    """Return every row in the node's local replica, including tombstones."""
    with node.client() as client:
        return list(client.scan(consistency=Consistency.LOCAL, include_tombstones=True))


def read_value(client: KeyValueClient, key: bytes, consistency: Consistency = Consistency.QUORUM) -> bytes | None:
    row = client.get(key, consistency=consistency)
    return None if row is None else row.value


Nodetool = Callable[..., dict[str, Any]]


@pytest.fixture
def nodetool(capsys: pytest.CaptureFixture[str]) -> Nodetool:
    """Return a function that runs a command, such as ``nodetool(node, "status")``, and returns its JSON output."""

    def run(node: NodeProcess, *arguments: str) -> dict[str, Any]:
        capsys.readouterr()
        assert main(["-p", node.port, *arguments, "--output", "json"]) == 0
        content: dict[str, Any] = json.loads(capsys.readouterr().out)
        return content

    return run


def test_rows_round_trip_through_the_commands(
    cluster_factory: ClusterFactory, shared_node: NodeProcess, tmp_path: Path
) -> None:
    one, two = cluster_factory(2)
    path = tmp_path / "people.jsonl"
    path.write_text("".join(f'{{"key": "{n}", "value": "Zürich {n}"}}\n' for n in range(1_200)))
    load_result = one.kvstore("load", str(path))
    assert (load_result.returncode, load_result.stdout, load_result.stderr) == (0, b"1,200 rows\n", b"")
    assert two.kvstore("get", "17").stdout.decode() == "Zürich 17\n"
    with two.client() as client:
        client.put(b"\xff\x00", b"\xfe not text")
        client.put(b"tab\tkey", b"two\nlines")
        client.delete(b"18")
    text_lines = one.kvstore("scan", "--tombstones").stdout.decode().splitlines()
    assert {r"tab\tkey" + "\t" + r"two\nlines", "18\t(deleted)"} <= set(text_lines)
    assert len(text_lines) == 1_202
    backup = one.kvstore("scan", "--output", "json").stdout
    assert shared_node.kvstore("load", "-", stdin=backup).stdout == b"1,201 rows\n"
    copied_rows = {(row.key, row.value) for row in scan_local_rows(shared_node)}
    assert {(row.key, row.value) for row in scan_local_rows(one) if not row.deleted} <= copied_rows


def test_wrong_port_and_port_in_use_are_reported_in_one_line(
    shared_node: NodeProcess, node_factory: NodeFactory
) -> None:
    wrong_port = shared_node.kvstore("get", "x", "--node", shared_node.peers)
    assert wrong_port.returncode == 5
    assert shared_node.peers in wrong_port.stderr.decode()
    other = node_factory(start=False, listen_clients=shared_node.clients)
    other.start(wait=False)
    assert other.wait() == 1
    last_line = other.log.splitlines()[-1]
    assert last_line.startswith("kvstore: ")
    assert f"{shared_node.clients}: Address already in use" in last_line
    assert "Traceback" not in other.log
    assert not other.ready_path.exists()


@pytest.mark.usefixtures("with_and_without_tls")
@pytest.mark.parametrize("with_and_without_tls", ["false", pytest.param("true", marks=pytest.mark.soak)], indirect=True)
def test_cluster_survives_hangs_partitions_and_crashes_and_is_repaired(
    cluster_factory: ClusterFactory, eventually: Eventually, nodetool: Nodetool
) -> None:
    """One cluster survives each kind of fault in turn. The steps share it because startup takes seconds."""
    one, two, three = cluster_factory(3, repair_period_seconds=0)
    with one.client() as client:
        client.write([Mutation(b"key%03d" % number, b"old") for number in range(300)])
        three.pause()
        client.put(b"city", b"Paris")
        assert read_value(client, b"city") == b"Paris", "a hung replica must not block a quorum read"
        eventually(lambda: one.alive_count() == 2)
        three.resume()
        eventually(lambda: one.alive_count() == three.alive_count() == 3)

        three.send_command("cut off")
        eventually(lambda: (one.alive_count(), three.alive_count()) == (2, 1))
        client.put(b"city", b"Lyon")
        with three.client() as isolated_client:
            assert read_value(isolated_client, b"city", Consistency.LOCAL) != b"Lyon"
            with fails_with("not_enough_replicas"):
                isolated_client.put(b"city", b"Rome")
        three.send_command("heal")
        eventually(lambda: one.alive_count() == three.alive_count() == 3)
        client.put(b"city", b"Paris")

        three.kill()
        eventually(lambda: one.alive_count() == two.alive_count() == 2)
        client.write([Mutation(b"key%03d" % number, b"new") for number in range(20)])
        client.write([Mutation(b"key%03d" % number, deleted=True) for number in range(20, 30)])
        two.kill()
        eventually(lambda: one.alive_count() == 1)
        with fails_with("not_enough_replicas"):
            client.put(b"city", b"Rome")
        assert read_value(client, b"city", Consistency.LOCAL) == b"Paris"
        generation = three.ready["generation"]
        two.start()
        three.start()
        eventually(lambda: one.alive_count() == two.alive_count() == three.alive_count() == 3)
        assert three.ready["generation"] > generation
        assert (read_value(client, b"key005"), read_value(client, b"key025")) == (b"new", None)
    assert scan_local_rows(one) == scan_local_rows(two) != scan_local_rows(three), (
        "the third replica should remain out of sync until it is repaired"
    )

    report = nodetool(one, "repair")
    assert report["outcome"] == "completed"
    assert report["rows_moved"] == report["rows_optimal"] >= 28, (
        "the repair should stream the optimal number of rows (at least 28)"
    )
    assert scan_local_rows(one) == scan_local_rows(two) == scan_local_rows(three)
    assert nodetool(three, "repair")["rows_differing"] == 0

    assert two.stop() == 0
    eventually(lambda: one.alive_count() == 2)
    assert "SIGTERM" in two.log
    assert not any("Traceback" in node.log for node in (one, two, three))


WRITER_SCRIPT = """
import sys
from gossiper_tools.kvstore.client import KeyValueClient
from gossiper_tools.kvstore.errors import KvStoreError
with KeyValueClient(sys.argv[1]) as client:
    for number in range(1_000_000):
        try:
            client.put(b"%d" % number, b"x" * 2_000)
        except KvStoreError:
            break
        print(number, flush=True)
"""


@pytest.mark.usefixtures("with_and_without_tls")
def test_kill_during_writes_loses_no_acknowledged_write(node_factory: NodeFactory) -> None:
    node = node_factory()
    acknowledged_keys: set[bytes] = set()
    command = [sys.executable, "-c", WRITER_SCRIPT, node.clients]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        for line in writer.stdout:
            acknowledged_keys.add(line.strip())
            if len(acknowledged_keys) == 100:
                node.kill()
    assert len(acknowledged_keys) >= 100
    node.start()
    assert acknowledged_keys <= {row.key for row in scan_local_rows(node)}
    # A paused process receives both signals when it resumes, so the second arrives during the shutdown.
    node.pause()
    node.signal(signal.SIGTERM)
    node.signal(signal.SIGINT)
    node.resume()
    assert node.wait() in {128 + signal.SIGTERM, 128 + signal.SIGINT}
    assert "aborting" in node.log


def test_client_waits_for_a_paused_node_until_its_timeout(node_factory: NodeFactory) -> None:
    node = node_factory()
    node.pause()
    # The pause exceeds the connection timeout between nodes.
    resume_timer = threading.Timer(2.5, node.resume)
    resume_timer.start()
    with node.client(timeout_seconds=30) as client:
        assert client.put(b"key", b"value") > 0, "the client must wait for the node"
        for number in range(40):  # More data than gRPC reads ahead.
            client.write([Mutation(b"%d-%d" % (number, index), bytes(100_000)) for index in range(10)])
    resume_timer.join()
    with node.client(timeout_seconds=1.0) as client:
        rows = client.scan()
        next(rows)
        node.pause()
        with pytest.raises(UnreachableError):
            list(rows)
        node.resume()
    assert node.process is not None
    assert node.process.stdin is not None
    node.process.stdin.close()
    assert node.wait() == 0, "the node must exit with its parent"


def fill_disk(client: KeyValueClient) -> None:
    for number in range(1_000):
        client.put(b"key%d" % number, bytes(20_000))


@pytest.mark.skipif(sys.platform != "linux", reason="resource.prlimit is only available on Linux")
def test_full_disk_fails_writes_but_the_node_stays_up(
    node_factory: NodeFactory, eventually: Eventually, nodetool: Nodetool
) -> None:
    one = node_factory(replication_factor=2)
    two = node_factory(start=False, replication_factor=2, seeds=[one.peers])
    # Writes beyond the file size limit fail until the test lifts the limit.
    two.prefix = build_file_size_limit_prefix(1024)
    two.start()
    eventually(lambda: one.alive_count() == two.alive_count() == 2)

    def get_health_reason() -> str:
        entries = nodetool(one, "status")["nodes"]
        return next(str(entry["health_reason"] or "") for entry in entries if entry["endpoint"] == two.peers)

    with one.client() as client:
        with fails_with("storage", "replica_failure"):
            fill_disk(client)
        eventually(lambda: "failing" in get_health_reason())
        assert two.alive_count() == 2, "the node must stay up and serve reads"
        assert scan_local_rows(two)
        assert two.process is not None
        _soft, hard = resource.prlimit(two.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(two.process.pid, resource.RLIMIT_FSIZE, (hard, hard))
        client.put(b"after", b"there is room again")
    eventually(lambda: get_health_reason() == "")


def test_node_whose_store_has_failed_exits_with_an_error(node_factory: NodeFactory) -> None:
    node = node_factory()
    with node.client() as client:
        client.put(b"account", b"balance=1000")
        damage_store(node.data_dir / "rows", b"balance=1000", b"balance=9000")
        with fails_with("storage"):
            client.get(b"account")
    assert node.wait() == 1
    assert "corrupt" in node.log.splitlines()[-1]
    assert "Traceback" not in node.log


def test_interrupted_load_keeps_the_rows_already_written(shared_node: NodeProcess, eventually: Eventually) -> None:
    initial_row_count = shared_node.describe().row_count
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "load", "-", "--node", shared_node.clients]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, process_group=0) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(b"".join(b'{"key": "interrupted %d", "value": ""}\n' % n for n in range(501)))
        process.stdin.flush()
        eventually(lambda: shared_node.describe().row_count == initial_row_count + 501)
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
        assert process.stderr.read().decode() == "kvstore: interrupted\n"


def is_running(pid: int) -> bool:
    """Return True if the process exists and is not a zombie that is waiting to be reaped."""
    try:
        return "\nState:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


@pytest.mark.parametrize("stop_signal", [signal.SIGINT, signal.SIGKILL])
def test_local_cluster_restarts_nodes_and_leaves_no_processes(
    stop_signal: signal.Signals, tmp_path: Path, eventually: Eventually
) -> None:
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", "--nodes", "2", "--data-dir", str(tmp_path)]
    command += ["--base-port", "0", "--interval-seconds", "0.1", "--output", "json"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        first, second = json.loads(process.stdout.readline())["nodes"]
        if stop_signal is signal.SIGINT:
            with KeyValueClient(second["clients"]) as client:
                client.put(b"city", b"Paris")
            os.kill(first["pid"], signal.SIGKILL)
            assert process.stderr.readline().startswith("node1 was killed by SIGKILL")
            assert process.stderr.readline().endswith("type: start node1\n")
            process.stdin.write("start node1\n")
            process.stdin.flush()

            def is_serving() -> bool:
                try:
                    with KeyValueClient(first["clients"]) as client:
                        return read_value(client, b"city") == b"Paris"
                except KvStoreError:
                    return False

            eventually(is_serving, "the restarted node serves reads")
        process.send_signal(stop_signal)
        assert process.wait(30) == (0 if stop_signal is signal.SIGINT else -signal.SIGKILL)
    eventually(lambda: not is_running(first["pid"]) and not is_running(second["pid"]), "no process is left")
