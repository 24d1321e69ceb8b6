"""Tests of the key-value store with TLS certificates for nodes, clients and operators."""

from __future__ import annotations

import itertools
import json
import re
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from commands import run_nodetool
from kv_nodes import InProcessNodes, wait_until

from gossiper import LifecycleError
from gossiper.admin import GossipAdmin
from gossiper.core.application_states import format_removed_status
from gossiper.core.messages import PROTOCOL_VERSION, EndpointState, GossipDigestAck2, Sender, VersionedValue
from gossiper.v1 import admin_pb2
from gossiper.wire.codec import encode
from gossiper.wire.signatures import StateSignatures
from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.devcluster.processes import configure_tls, start_cluster
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.replica_list import ReplicaEntry
from gossiper_tools.nodetool.main import main as nodetool
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import Order, sign_order

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from tests.conftest import NodeFactory, NodeProcess


def create_certificates(directory: Path) -> Path:
    create_ca(directory, "test")
    for name in "a", "b":
        issue_certificate(directory, directory / name, "node", hosts=["127.0.0.1"])
    issue_certificate(directory, directory / "web", "client", name="web")
    issue_certificate(directory, directory / "alice", "operator", name="alice")
    return directory


async def test_each_certificate_grants_only_the_access_of_its_role(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tls = create_certificates(tmp_path / "tls")
    async with InProcessNodes(tmp_path, capsys) as nodes:
        a = await nodes.start("a", tls=tls / "a", replication_factor=2)
        b = await nodes.start("b", tls=tls / "b", replication_factor=2, seeds=(nodes.get_address("a"),))
        await nodes.wait_until_alive(a, b)
        async with AsyncKeyValueClient(a.addresses.clients, tls=str(tls / "web")) as client:
            await client.put(b"city", b"Paris")  # acknowledged by both nodes
            assert (await client.get(b"city")) is not None
        for wrong_tls, keyword in (None, "--tls"), (tls / "b", "PERMISSION_DENIED"):
            async with AsyncKeyValueClient(a.addresses.clients, tls=wrong_tls) as client:
                with pytest.raises(KvStoreError, match=keyword):
                    await client.get(b"city")
        port = a.addresses.admin.rpartition(":")[2]
        for name, status in ("alice", 0), ("web", 1):
            result = await run_nodetool(capsys, "-h", "127.0.0.1", "--tls", str(tls / name), "repair", port=port)
            assert result.status == status, result
            assert ("spiffe://test/client/web" in result.err) == bool(status)


@pytest.mark.parametrize("has_tls", [False, True])
async def test_removal_of_a_forgotten_replica_needs_an_order_with_tls(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], has_tls: bool
) -> None:
    tls, host_id = create_certificates(tmp_path / "tls"), "4b4d9af6-3e23-40ca-90ea-1c6f7df0e3d0"
    async with InProcessNodes(tmp_path, capsys) as nodes:
        node = await nodes.start("a", tls=tls / "a" if has_tls else None)
        node.membership.merge_replicas([ReplicaEntry(host_id, 7, "127.0.0.9:7000")])
        await wait_until(lambda: any(member.get("absent-members") for member in node.gossiper.members()))
        port = node.addresses.admin.rpartition(":")[2]
        options = ("-h", "127.0.0.1", "--tls", str(tls / "alice")) if has_tls else ()
        assert f"Note: host ID {host_id} is down" in (await run_nodetool(capsys, *options, "status", port=port)).out
        if has_tls:
            operator = Tls(tls / "alice")
            order = Order("remove", host_id, 7, int(time.time()) + 600, "127.0.0.9:7000")
            changes: list[dict[str, Any]] = [
                {"action": "assassinate"},
                {"target": "another"},
                {"generation": 6},
                {"endpoint": "127.0.0.8:7000"},
                {"expires_at": 1},
            ]
            invalid_orders = [sign_order(operator, replace(order, **change)) for change in changes]
            for text in "", sign_order(Tls(tls / "b"), order), *invalid_orders:
                request = admin_pb2.RemoveRequest(host_id=host_id, order=text, force=True)
                with pytest.raises(LifecycleError, match="operator"):
                    await GossipAdmin(node.gossiper, node)._remove(request)
            assert node.list_absent_members()
        result = await run_nodetool(capsys, *options, "removenode", "--force", host_id[:8], port=port)
        assert result.out.startswith("Removed 127.0.0.9:7000"), result
        assert not node.list_absent_members()


def test_members_cannot_forge_state_and_only_operators_can_remove_nodes(
    node_factory: NodeFactory,
    eventually: Callable[..., None],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    a, b, c = nodes = [node_factory(start=False) for _ in range(3)]
    configure_tls(nodes, tmp_path / "tls", "test")
    start_cluster(nodes)
    attacker = Tls(tmp_path / "tls" / c.name)

    def get_gossip_state(observer: NodeProcess, subject: NodeProcess) -> dict[str, Any]:
        assert nodetool(["-p", observer.admin, "--output", "json", "gossipinfo"]) == 0
        entries = json.loads(capfd.readouterr().out)["endpoints"]
        endpoint_info: dict[str, Any] = next(entry for entry in entries if entry["endpoint"] == subject.peers)
        return endpoint_info | {state["key"]: state["value"] for state in endpoint_info["states"]}

    # An attacker with one node's key claims that another node has shut down, restarted or been removed.
    victim, generation = get_gossip_state(a, b), get_gossip_state(a, c)["generation"]
    host_id = victim["HOST_ID"]
    forgeries = [
        (victim["generation"], {"STATUS": "shutdown,true", "HOST_ID": host_id}),
        (victim["generation"] + 1, {"STATUS": "NORMAL", "HOST_ID": host_id}),
        (
            victim["generation"] + 1,
            {"STATUS": format_removed_status(host_id, time.time()), "REMOVED_BY": attacker.identity.name},
        ),
    ]
    sender = Sender("test", PROTOCOL_VERSION, c.peers, generation)
    for target, (forged_generation, values) in itertools.product((a, b), forgeries):
        version = (victim["heartbeat"] + 1) << 4
        pairs = tuple((key, VersionedValue(version, value)) for key, value in values.items())
        state = EndpointState(
            b.peers, forged_generation, 100, victim["heartbeat"] + 1, 0, version, pairs, version, reset=True
        )
        message = encode(GossipDigestAck2(sender, (StateSignatures(attacker).sign(state),)))
        with grpc.secure_channel(target.peers, attacker.credentials()) as channel:
            deliver: Any = channel.unary_unary("/gossiper.v1.GossipService/Deliver")
            deliver(message, timeout=10)
    pattern = re.compile(".*".join(map(re.escape, ("forged", c.peers, attacker.identity.name, b.peers))))
    eventually(lambda: all(pattern.search(node.log) for node in (a, b)))
    for node in a, b:
        assert get_gossip_state(node, b)["generation"] == victim["generation"]
        assert node.alive_count() == 3

    c.kill()
    eventually(lambda: a.alive_count() == b.alive_count() == 2)
    remove_command = ["-p", a.admin, "removenode", get_gossip_state(a, c)["HOST_ID"][:8]]
    assert nodetool(remove_command) == 1
    assert "operator" in capfd.readouterr().err
    monkeypatch.setenv("KVSTORE_TLS", str(tmp_path / "tls" / "operator"))
    assert nodetool(remove_command) == 0
    output = capfd.readouterr()
    assert output.out.startswith("Removed ")
    assert f"remove {get_gossip_state(a, c)['HOST_ID']} at {c.peers} in generation {generation}," in output.err
    eventually(lambda: get_gossip_state(b, c)["STATUS"].startswith("removed,"))
