"""Tests of the key-value store with TLS certificates for nodes, clients and operators."""

from pathlib import Path
from typing import Any

import pytest
from commands import run_nodetool
from kv_nodes import InProcessNodes

from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.tls.ca import create_ca, issue_certificate

pytestmark = pytest.mark.slow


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
        rejected_callers: list[tuple[dict[str, Any], str]] = [
            ({"plaintext": True}, "TLS"),
            ({}, "secret"),
            ({"tls": tls / "b"}, "PERMISSION_DENIED"),
        ]
        for credentials, keyword in rejected_callers:
            async with AsyncKeyValueClient(a.addresses.clients, **credentials) as client:
                with pytest.raises(KvStoreError, match=keyword):
                    await client.get(b"city")
        port = a.addresses.peers.rpartition(":")[2]
        for name, status in ("alice", 0), ("web", 1):
            result = await run_nodetool(capsys, "-h", "127.0.0.1", "--tls", str(tls / name), "repair", port=port)
            assert result.status == status, result
            assert ("spiffe://test/client/web" in result.err) == bool(status)
