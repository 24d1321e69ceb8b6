"""Nodes, clients and operators of the key-value store with certificates."""

from __future__ import annotations

import itertools
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from commands import run_nodetool
from kv_nodes import Nodes

from gossiper.cli.main import main as gossiper
from gossiper.core.application_states import removed_value
from gossiper.core.messages import EndpointState, GossipDigestAck2, Sender, VersionedValue
from gossiper.wire.codec import encode
from gossiper.wire.signatures import StateSignatures
from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.cli import main as kvstore
from gossiper_tools.kvstore.devcluster.processes import give_certificates, start_cluster
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.ca import issue, make_authority
from peerkit.tls.credentials import Tls

if TYPE_CHECKING:
    from tests.conftest import NodeFactory, NodeProcess


def certificates(directory: Path) -> Path:
    make_authority(directory, "test")
    for name in "a", "b":
        issue(directory, directory / name, "node", hosts=["127.0.0.1"])
    issue(directory, directory / "web", "client", name="web")
    issue(directory, directory / "alice", "operator", name="alice")
    return directory


async def test_each_certificate_opens_what_it_is_for(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tls = certificates(tmp_path / "tls")
    async with Nodes(tmp_path, capsys) as nodes:
        a = await nodes.start("a", tls=tls / "a", replication_factor=2)
        b = await nodes.start("b", tls=tls / "b", replication_factor=2, seeds=(nodes.address("a"),))
        await nodes.see_each_other(a, b)
        async with AsyncKeyValueClient(a.addresses.clients, tls=tls / "web") as client:
            await client.put(b"city", b"Paris")  # acknowledged by both nodes
            assert (await client.get(b"city")) is not None
        for wrong, said in (None, "--tls must name"), (tls / "b", "PERMISSION_DENIED"):
            async with AsyncKeyValueClient(a.addresses.clients, tls=wrong) as client:
                with pytest.raises(KvStoreError, match=said):
                    await client.get(b"city")
        port = a.addresses.admin.rpartition(":")[2]
        for name, status in ("alice", 0), ("web", 1):
            ran = await run_nodetool(capsys, "-h", "127.0.0.1", "--tls", str(tls / name), "repair", port=port)
            assert ran.status == status, ran
            assert ("you are spiffe://test/client/web" in ran.err) == bool(status)


def test_the_commands_of_the_guide_make_what_they_say(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    guide = (Path(__file__).resolve().parents[3] / "docs" / "security.md").read_text()
    for line in re.findall(r"^gossiper (tls .*)$", guide, re.MULTILINE):
        assert gossiper(line.split()) == 0, line
    assert Tls(tmp_path / "tls" / "10.0.0.2").identity.hosts == ("10.0.0.2", "db-2.shop.internal")
    host_id = Tls(tmp_path / "tls" / "10.0.0.1").identity.name
    assert gossiper(["tls", "node", "10.0.0.1"]) == 0  # renewed
    assert Tls(tmp_path / "tls" / "10.0.0.1").identity.name == host_id
    capsys.readouterr()
    assert gossiper(["tls", "init", "shop"]) == 1
    assert "has an authority already" in capsys.readouterr().err


@pytest.mark.process
def test_a_secure_cluster_is_one_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    options = ["--base-port", "0", "--interval-seconds", "0.1", "--output", "json"]
    command = [sys.executable, "-m", "gossiper_tools.kvstore", "cluster", "--secure", "--data", str(tmp_path), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as cluster:
        try:
            assert cluster.stdout is not None
            node = json.loads(cluster.stdout.readline())["nodes"][0]
            put = ["put", "city", "Paris", "--node", node["clients"]]
            assert kvstore(put) == 5
            monkeypatch.setenv("KVSTORE_TLS", str(tmp_path / "tls" / "operator"))
            assert kvstore(put) == 0
            assert nodetool(["-p", node["admin"].rpartition(":")[2], "status"]) == 0
            assert capfd.readouterr().out.count("\nUN ") == 3
        finally:
            cluster.send_signal(signal.SIGINT)


@pytest.mark.process
def test_a_member_cannot_speak_for_others_and_operators_remove(
    node_factory: NodeFactory,
    eventually: Callable[..., None],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    a, b, c = nodes = [node_factory(start=False) for _ in range(3)]
    give_certificates(nodes, tmp_path / "tls", "test")
    start_cluster(nodes)
    liar = Tls(tmp_path / "tls" / c.name)

    def seen(by: NodeProcess, of: NodeProcess) -> dict[str, Any]:
        assert nodetool(["-p", by.admin, "--output", "json", "gossipinfo"]) == 0
        told = json.loads(capfd.readouterr().out)["endpoints"]
        found: dict[str, Any] = next(each for each in told if each["endpoint"] == of.peers)
        return found | {state["key"]: state["value"] for state in found["states"]}

    # Whoever has the files of one node tells all others that another one is gone, removed, or somebody else.
    victim, generation = seen(a, b), seen(a, c)["generation"]
    host_id = victim["HOST_ID"]
    lies = [
        (victim["generation"], {"STATUS": "shutdown,true", "HOST_ID": host_id}),
        (victim["generation"] + 1, {"STATUS": "NORMAL", "HOST_ID": host_id}),
        (victim["generation"] + 1, {"STATUS": removed_value(host_id, time.time()), "REMOVED_BY": liar.identity.name}),
    ]
    sender = Sender("test", 1, c.peers, generation)
    for target, (wrong, values) in itertools.product((a, b), lies):
        version = (victim["heartbeat"] + 1) << 4
        pairs = tuple((key, VersionedValue(version, value)) for key, value in values.items())
        state = EndpointState(b.peers, wrong, 100, victim["heartbeat"] + 1, 0, version, pairs, version, reset=True)
        message = encode(GossipDigestAck2(sender, (StateSignatures(liar).sign(state),)))
        with grpc.secure_channel(target.peers, liar.credentials()) as channel:
            told: Any = channel.unary_unary("/gossiper.v1.GossipService/Deliver")
            told(message, timeout=10)
    line = f"refused what {c.peers} (host id {liar.identity.name}) says of {b.peers}"
    eventually(lambda: line in a.log and line in b.log)
    for node in a, b:
        assert seen(node, b)["generation"] == victim["generation"]
        assert node.alive_count() == 3

    c.kill()
    eventually(lambda: a.alive_count() == b.alive_count() == 2)
    remove = ["-p", a.admin, "removenode", liar.identity.name]
    assert nodetool(remove) == 1
    assert "with TLS an operator has to sign this" in capfd.readouterr().err
    monkeypatch.setenv("KVSTORE_TLS", str(tmp_path / "tls" / "operator"))
    assert nodetool(remove) == 0
    assert capfd.readouterr().out.startswith("Removed ")
    eventually(lambda: seen(b, c)["STATUS"].startswith("removed,"))
