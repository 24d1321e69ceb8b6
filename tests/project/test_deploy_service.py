"""Runs nodes under the conditions of the files in deploy/: the unit's restart rules and a read-only file system."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from namespaces import require_read_only
from pages import ROOT

from gossiper_tools.kvstore.client import Consistency
from gossiper_tools.kvstore.devcluster.processes import start_cluster
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.secret import generate_secret

if TYPE_CHECKING:
    from tests.conftest import ClusterFactory, NodeFactory

pytestmark = pytest.mark.slow

Eventually = Callable[..., None]
UNIT: dict[str, str] = dict(re.findall(r"(?m)^(\w+)=(.*)", (ROOT / "deploy" / "kvstore.service").read_text()))


def is_restarted(status: int) -> bool:
    """Return True if systemd restarts a node that has exited with ``status``, which is negative for a signal."""
    assert UNIT["Restart"] == "on-failure"
    name = signal.Signals(-status).name if status < 0 else str(status)
    if name in UNIT["RestartPreventExitStatus"].split():
        return False
    is_clean = name in {"0", "SIGHUP", "SIGINT", "SIGTERM", "SIGPIPE"}
    return not is_clean or name in UNIT["RestartForceExitStatus"].split()


def test_sighup_does_not_leave_a_service_down(node_factory: NodeFactory, eventually: Eventually) -> None:
    node = node_factory()
    node.signal(signal.SIGHUP)
    eventually(lambda: "SIGHUP" in node.log)
    assert node.kvstore("put", "city", "Paris").returncode == 0
    assert node.stop() == 0
    assert is_restarted(-signal.SIGHUP), "the signal may arrive before the node handles it"


def test_sighup_stops_a_node_in_a_terminal(node_factory: NodeFactory) -> None:
    node = node_factory(start=False, log_level="error")
    controller, terminal = os.openpty()
    try:
        node.prefix = ["sh", "-c", 'exec "$@" 2>"$0"', os.ttyname(terminal)]
        node.start()
        node.signal(signal.SIGHUP)
        assert node.wait() == 0
    finally:
        os.close(terminal)
        os.close(controller)


def test_former_members_are_not_restarted(cluster_factory: ClusterFactory, eventually: Eventually) -> None:
    one, _, removed, decommissioned = cluster_factory(4)
    assert nodetool(["-p", decommissioned.port, "decommission"]) == 0
    assert not is_restarted(decommissioned.wait())

    removed.pause()
    eventually(lambda: one.alive_count() == 2)
    eventually(lambda: nodetool(["-p", one.port, "removenode", removed.ready["host_id"]]) == 0)
    removed.resume()
    assert not is_restarted(removed.wait())

    for node in (decommissioned, removed):  # Their machines reboot.
        node.start(wait=False)
        assert node.wait() == 3
    assert not is_restarted(3)


def test_node_whose_port_is_in_use_is_restarted(node_factory: NodeFactory) -> None:
    node = node_factory(start=False, listen_clients=node_factory().clients)
    node.start(wait=False)
    assert is_restarted(node.wait())


def test_nodes_write_only_to_their_own_directories(
    node_factory: NodeFactory, eventually: Eventually, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "secret").write_text(generate_secret())
    monkeypatch.setenv("GOSSIPER_SECRET_FILE", str(tmp_path / "secret"))
    monkeypatch.delenv("GOSSIPER_PLAINTEXT", raising=False)
    nodes = [node_factory(start=False, replication_factor=3, repair_period_seconds=0) for _ in range(4)]
    one, two, three, four = nodes
    for node in nodes:
        node.directory.mkdir()
        node.prefix = require_read_only(node.directory)

    def run_nodetool(command: str) -> None:
        argv = [*one.prefix, sys.executable, "-m", "gossiper_tools.nodetool", "-p", one.port, command]
        subprocess.run(argv, check=True, timeout=120)

    start_cluster([one, two, three])
    three.stop()
    with one.client() as client:
        client.put(b"city", b"Paris")
    three.start()
    eventually(lambda: all(node.alive_count() == 3 and node.describe().is_settled for node in (one, two, three)))
    run_nodetool("repair")
    four.settings["seeds"] = [two.peers]
    four.start()
    eventually(lambda: all(node.alive_count() == 4 and node.describe().is_settled for node in nodes))
    run_nodetool("decommission")

    for node in (three, four):
        with node.client() as client:
            assert client.get(b"city", consistency=Consistency.LOCAL) is not None
    for node in nodes:
        assert not re.search(r"Read-only|temporary directory|Traceback", node.log)
