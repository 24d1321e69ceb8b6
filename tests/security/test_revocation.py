"""Tests for the revocation of certificates, with members that use real connections."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import grpc
import pytest
from certificates import Authority
from commands import CommandResult, run_nodetool

from antientropy import MemoryRowStore, RepairConfig, SchedulerSettings, ShardedNode
from gossiper import AsyncGossiper, GossipConfig, JoinError, LocalStateError
from gossiper.admin import GossipAdmin
from gossiper.errors import TransportError
from gossiper.member.persistence import REVOCATIONS_FILE_NAME
from gossiper.member.revocations import Revocations
from gossiper.transport.grpc import GrpcTransport
from gossiper.v1 import admin_pb2
from gossiper_tools.kvstore import KeyValueClient
from gossiper_tools.kvstore.devcluster.children import ChildError
from gossiper_tools.kvstore.devcluster.processes import configure_tls, start_cluster
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.v1 import kvstore_pb2, kvstore_pb2_grpc
from gossiper_tools.nodetool.main import main as nodetool
from gossiper_tools.nodetool.revocation_client import choose_subject_for_removal
from peerkit.rpc.channels import listen, new_server, stop_server
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import Tls
from peerkit.tls.identity import OPERATOR
from peerkit.tls.revocation import sign_list, verify_list
from peerkit.tls.signatures import SignatureError, get_certificate

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from tests.conftest import NodeFactory

DEADLINE_SECONDS = 30.0
WEB, APP, BOB = "spiffe://shop/client/web", "spiffe://shop/client/app", "spiffe://shop/operator/bob"


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():
            await asyncio.sleep(0.02)


def get_revoked(member: AsyncGossiper) -> set[str]:
    tls = member.config.credentials()
    assert tls is not None
    return set(tls.revoked)


def get_revocations(member: AsyncGossiper) -> Revocations:
    assert member._runner.revocations is not None
    return member._runner.revocations


def count_alive(member: AsyncGossiper) -> int:
    return len(member.members(alive=True))


class Cluster:
    """Members by name. Each start uses a copy of the certificate, so that nothing survives in memory."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str], stack: AsyncExitStack) -> None:
        self.directory = directory
        self.authority = Authority(directory / "ca")
        self.authority.issue("alice", "operator")
        self.authority.issue("bob", "operator")
        self._capsys = capsys
        self._stack = stack
        self._copy_count = 0

    def load(self, name: str) -> Tls:
        return Tls(self.authority.directory / name)

    def create(self, name: str, *seeds: AsyncGossiper, certificate: str = "", **settings: Any) -> AsyncGossiper:
        source = self.authority.directory / (certificate or name)
        if not source.exists():
            self.authority.issue(source.name)
        self._copy_count += 1
        defaults: dict[str, Any] = {
            "cluster_name": "shop",
            "listen": "127.0.0.1:0",
            "seeds": tuple(seed.endpoint for seed in seeds),
            "interval_seconds": 0.05,
            "data_dir": self.directory / name,
            "tls": shutil.copytree(source, self.directory / f"tls{self._copy_count}"),
        }
        member = AsyncGossiper(GossipConfig(**defaults | settings), own_thread=False)
        self._stack.push_async_callback(member.abort)
        return member

    async def start(self, name: str, *seeds: AsyncGossiper, **settings: Any) -> AsyncGossiper:
        member = self.create(name, *seeds, **settings)
        await member.start()
        return member

    async def start_all(self, *names: str, **settings: Any) -> list[AsyncGossiper]:
        members: list[AsyncGossiper] = []
        for name in names:
            members.append(await self.start(name, *members[:1], **settings))
        await wait_until(lambda: all(count_alive(member) == len(names) for member in members))
        return members

    async def kill(self, member: AsyncGossiper, observer: AsyncGossiper) -> None:
        await member.stop()
        await wait_until(lambda: not observer.is_alive(member.endpoint))

    async def nodetool(
        self, target: AsyncGossiper | GossipAdmin, *arguments: str, operator: str = "alice"
    ) -> CommandResult:
        admin = target if isinstance(target, GossipAdmin) else GossipAdmin(target)
        tls = admin._node.config.credentials()
        server = new_server(calls_max=16, tls=tls, roles=(OPERATOR,))
        admin.register(server)
        port = (await listen(server, "127.0.0.1:0", tls)).rpartition(":")[2]
        await server.start()
        try:
            options = "-h", "127.0.0.1", "--tls", str(self.authority.directory / operator)
            return await run_nodetool(self._capsys, *options, *arguments, port=port)
        finally:
            await stop_server(server, 0.0)

    async def revoke(self, member: AsyncGossiper, *arguments: str, operator: str = "alice") -> None:
        result = await self.nodetool(member, "revoke", *arguments, operator=operator)
        assert result.status == (4 if "--force" in arguments else 0), result  # A revoked member cannot confirm.

    async def call(self, member: AsyncGossiper, certificate: str, method: str = "GossipService/Echo") -> str:
        """Send an empty request with a certificate, and return the details of the error or "answered"."""
        files = (self.authority.directory / certificate / name for name in ("ca.crt", "tls.key", "tls.crt"))
        credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in files))
        async with grpc.aio.secure_channel(member.endpoint, credentials) as channel:
            call: Any = channel.unary_unary(f"/gossiper.v1.{method}")
            try:
                await call(b"", timeout=DEADLINE_SECONDS)
            except grpc.aio.AioRpcError as error:
                return error.details() or ""
        return "answered"


@pytest.fixture
async def cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        yield Cluster(tmp_path, capsys, stack)


# -- spreading and persistence -----------------------------------------------------------------------------------------


async def test_revocation_reaches_every_member(cluster: Cluster) -> None:
    a, b, c = await cluster.start_all("a", "b", "c")
    assert not any(view.get("REVOCATIONS") for view in a.members())
    stolen = cluster.authority.issue("stolen")
    assert "revoked" not in await cluster.call(c, "stolen")
    result = await cluster.nodetool(a, "revoke", str(stolen), WEB, "--output", "json")
    assert (result.status, result.json["unconfirmed_members"], result.json["saved"]) == (0, [], True)
    for member in a, b, c:
        assert get_revoked(member) == {Tls(stolen).identity.key_id, WEB}
        assert "revoked" in await cluster.call(member, "stolen")
    listing = (await cluster.nodetool(a, "revocations", "--output", "json")).json
    assert [entry["signer"] for entry in listing["lists"]] == ["spiffe://shop/operator/alice"]
    assert {(entry["key_id"], entry["revocations"]) for entry in listing["members"]} == {
        (cluster.load(name).identity.key_id, "current") for name in "abc"
    }


async def test_members_that_agree_do_not_fetch_revocations(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = await cluster.start_all("a", "b")
    await cluster.revoke(a, *(f"sha256:{number:064x}" for number in range(500)))
    get_texts = Mock(return_value=[])
    monkeypatch.setattr(Revocations, "get_texts", get_texts)
    await b.publish({"role": "db"})
    heartbeat = b.info().heartbeat
    await wait_until(lambda: b.info().heartbeat > heartbeat + 10)
    assert not get_texts.called
    assert all(len(view.metadata["REVOCATIONS"]) < 50 for view in a.members())


async def test_saved_revocations_apply_before_any_port_opens(cluster: Cluster) -> None:
    a, b = await cluster.start_all("a", "b")
    await cluster.revoke(a, WEB)
    await a.abort()
    await b.abort()
    restarted = cluster.create("b")
    assert get_revoked(restarted) == {WEB}


async def test_newcomer_has_the_revocations_when_its_start_returns(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await cluster.start("a", data_dir=None)
    result = await cluster.nodetool(a, "revoke", WEB)
    assert (result.status, "data directory" in result.out) == (0, True)
    monkeypatch.setattr(Revocations, "run", lambda *_: asyncio.Event().wait())
    assert get_revoked(await cluster.start("b", a)) == {WEB}


async def test_newcomer_waits_for_slow_revocations_and_does_not_start_without_them(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await cluster.start("a")
    await cluster.revoke(a, WEB)
    await wait_until(lambda: any(view.get("REVOCATIONS") for view in a.members()))
    fetch, needed_seconds = GrpcTransport.fetch_revocations, 10.0

    async def fetch_slowly(transport: GrpcTransport, peer: str, timeout_seconds: float) -> list[str]:
        if timeout_seconds < needed_seconds:
            raise TransportError("timed out", reason="deadline")
        return await fetch(transport, peer, timeout_seconds)

    monkeypatch.setattr(GrpcTransport, "fetch_revocations", fetch_slowly)
    b = await cluster.start("b", a)
    assert get_revoked(b) == {WEB}
    await cluster.revoke(a, APP)
    assert get_revoked(b) == {WEB, APP}
    needed_seconds = 1e6
    with pytest.raises(JoinError, match="cannot fetch"):
        await cluster.start("c", a)
    needed_seconds = 0.0
    monkeypatch.setattr(get_revocations(a), "lists", ())  # The seed announces a list, and then withholds it.
    with pytest.raises(JoinError, match="cannot fetch"):
        await cluster.start("d", a)


def test_application_cannot_revoke_nothing_by_mistake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = Authority(tmp_path).issue("node")
    monkeypatch.chdir(tmp_path)
    tls, same_tls = (RepairConfig(tls=path).credentials() for path in (directory, Path("node")))
    assert tls is not None
    assert tls is same_tls
    for subjects in WEB, [str(directory)]:
        with pytest.raises(ValueError, match="key id"):
            tls.revoke(subjects)


async def test_revoked_uri_matches_however_it_is_escaped(cluster: Cluster) -> None:
    a = await cluster.start("a")
    for name, spelling in ("bob@corp.com", "bob@corp.com"), ("eve", "%65ve"):
        identity = Tls(cluster.authority.issue(name, "operator")).identity
        await cluster.revoke(a, f"spiffe://shop/operator/{spelling}")
        assert identity.uri in get_revocations(a).lists[0].subjects
        assert "revoked" in (await cluster.nodetool(a, "status", operator=name)).err


async def test_revoked_node_serves_nobody(cluster: Cluster) -> None:
    """It would otherwise serve those that are revoked later, because it receives no further list."""
    a, b = await cluster.start_all("a", "b")
    await cluster.revoke(a, "--force", cluster.load("b").identity.uri)
    await wait_until(lambda: "revoked" in b.not_ready_reason())
    assert "this node has been revoked" in await cluster.call(b, "a")
    assert "this node has been revoked" in (await cluster.nodetool(b, "status")).err


async def test_revocation_outlives_the_certificate_of_its_signer(cluster: Cluster) -> None:
    a = await cluster.start("a")
    result = await cluster.nodetool(a, "revoke", "--force", WEB, BOB, operator="bob")
    result.assert_error(4, "accepted")
    assert get_revoked(await cluster.start("b", a)) == {WEB, BOB}
    await cluster.revoke(a, APP)


async def test_damaged_revocation_file_prevents_the_start(cluster: Cluster) -> None:
    a = await cluster.start("a")
    await cluster.revoke(a, WEB)
    await a.stop()
    path = cluster.directory / "a" / REVOCATIONS_FILE_NAME
    path.write_bytes(path.read_bytes().replace(b"web", b"wed"))
    with pytest.raises(LocalStateError, match="corrupt"):
        await cluster.start("a")


async def test_members_that_lack_or_cannot_save_a_revocation_are_named(cluster: Cluster) -> None:
    a, b, c = await cluster.start_all("a", "b", "c")
    await cluster.kill(c, a)
    obstacle = cluster.directory / "b" / f"{REVOCATIONS_FILE_NAME}.tmp"
    obstacle.mkdir()  # Writing fails as it does on a full disk.
    (await cluster.nodetool(a, "revoke", WEB, "--wait-seconds", "0.1")).assert_error(4, b.endpoint, c.endpoint)
    await wait_until(
        lambda: len(a.members(where={"REVOCATIONS": get_revocations(b).format_state()})) == 1 and get_revoked(b)
    )
    result = await cluster.nodetool(a, "revocations", "--output", "json")
    states = {entry["endpoint"]: entry["revocations"] for entry in result.json["members"]}
    assert (result.status, states) == (4, {a.endpoint: "current", b.endpoint: "unsaved", c.endpoint: "missing"})
    obstacle.rmdir()
    await wait_until((cluster.directory / "b" / REVOCATIONS_FILE_NAME).exists)


async def test_concurrent_revocations_both_take_effect(cluster: Cluster) -> None:
    a, b = await cluster.start_all("a", "b")
    await get_revocations(a).submit(sign_list(cluster.load("alice"), [WEB], 1).text)
    await get_revocations(b).submit(sign_list(cluster.load("bob"), [APP], 1).text)
    await wait_until(lambda: get_revoked(a) == get_revoked(b) == {WEB, APP})
    await cluster.revoke(a, "--resign")
    assert len(get_revocations(b).lists) == 1


async def test_resigned_revocations_reach_nodes_that_trust_only_the_new_authority(cluster: Cluster) -> None:
    a = await cluster.start("a")
    await cluster.revoke(a, WEB)
    await a.stop()
    create_ca(cluster.authority.directory, "shop", renew=True)
    cluster.authority.issue("alice", "operator")
    cluster.authority.issue("a")
    a = await cluster.start("a")
    await cluster.revoke(a, "--resign")
    delete_old_authority(cluster.authority)
    assert get_revoked(await cluster.start("b", a)) == {WEB}


def delete_old_authority(authority: Authority) -> None:
    bundle = authority.directory / "ca.crt"
    bundle.write_text("".join(bundle.read_text().partition("-----END CERTIFICATE-----\n")[:2]))


async def test_revocations_of_a_deleted_authority_stay_in_force(cluster: Cluster) -> None:
    a = await cluster.start("a")
    await cluster.revoke(a, WEB)
    await a.stop()
    create_ca(cluster.authority.directory, "shop", renew=True)
    delete_old_authority(cluster.authority)
    cluster.authority.issue("alice", "operator")
    cluster.authority.issue("a")
    a = await cluster.start("a")
    assert get_revoked(a) == {WEB}
    await wait_until(lambda: any(view.get("REVOCATIONS") for view in a.members()))
    with pytest.raises(JoinError, match="revoke its subjects again"):
        await cluster.start("b", a)
    (await cluster.nodetool(a, "revoke", APP, "--wait-seconds", "0.1")).assert_error(4, WEB, "unknown CA")
    await cluster.revoke(a, WEB)
    assert get_revoked(await cluster.start("b", a)) == {WEB, APP}


# -- hostile members and revoked operators -----------------------------------------------------------------------------


async def test_member_cannot_forge_a_revocation(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    a = await cluster.start("a")
    genuine = sign_list(cluster.load("alice"), [WEB], 1).text
    forgeries = [
        sign_list(cluster.load("a"), [APP], 2).text,
        sign_list(Tls(Authority(cluster.directory / "other").issue("alice", "operator")), [APP], 2).text,
        genuine.replace(WEB, APP),
        "[" * 100_000,
    ]
    monkeypatch.setattr(get_revocations(a), "get_texts", lambda: [*forgeries, genuine])
    assert get_revoked(await cluster.start("b", a)) == {WEB}


async def test_member_cannot_withhold_a_revocation(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    a, liar, victim = await cluster.start_all("a", "liar", "victim")
    get_texts = Mock(return_value=[])
    monkeypatch.setattr(get_revocations(liar), "get_texts", get_texts)
    text = sign_list(cluster.load("alice"), [WEB], 1).text
    await get_revocations(liar).submit(text)  # It publishes the true digest, but serves nothing.
    await wait_until(lambda: get_texts.call_count >= 2)
    await get_revocations(a).submit(text)
    await wait_until(lambda: get_revoked(victim) == {WEB})


async def test_revoked_operator_cannot_revoke(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    a, accomplice = await cluster.start_all("a", "accomplice")
    await cluster.revoke(a, BOB)
    (await cluster.nodetool(a, "revoke", WEB, operator="bob")).assert_error(1, "revoked")
    text = sign_list(cluster.load("bob"), [BOB, WEB], 2**33).text
    monkeypatch.setattr(get_revocations(accomplice), "get_texts", lambda: [text])
    assert await get_revocations(a)._fetch_from(accomplice.endpoint, DEADLINE_SECONDS)
    assert get_revoked(a) == {BOB}


def test_revocation_list_cannot_name_another_signer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path)
    alice, bob = (Tls(authority.issue(name, "operator")) for name in ("alice", "bob"))
    with monkeypatch.context() as patch:
        patch.setattr(Tls, "identity", property(lambda _: alice.current_files().identity))
        text = sign_list(bob, [WEB], 1).text
    with pytest.raises(SignatureError, match="another signer"):
        verify_list(alice, text)


@pytest.mark.parametrize("signer", ["a", "bob"])
async def test_node_cannot_make_nodetool_sign_other_subjects(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, signer: str
) -> None:
    a = await cluster.start("a")
    await cluster.revoke(a, BOB)
    revocations, planted = get_revocations(a), sign_list(cluster.load(signer), [APP], 1).text
    monkeypatch.setattr(revocations, "get_texts", lambda: [planted, *Revocations.get_texts(revocations)])
    (await cluster.nodetool(a, "revoke", WEB)).assert_error(4, APP)
    assert get_revoked(a) == {BOB, WEB}


# -- the revoked node --------------------------------------------------------------------------------------------------


async def test_revoked_node_is_excluded_and_says_why(cluster: Cluster) -> None:
    a, b, c = await cluster.start_all("a", "b", "c")
    await cluster.revoke(a, "--force", cluster.load("c").identity.uri)
    await wait_until(lambda: "revoked" in c.not_ready_reason())
    await wait_until(lambda: count_alive(a) == count_alive(b) == 2)
    assert await cluster.call(a, "c", "RevocationService/FetchRevocations") == "answered"
    await c.abort()
    for name in "c", "empty":
        with pytest.raises(LocalStateError, match="has revoked"):
            await cluster.start(name, a, certificate="c", rejoin=True)
    newcomer = await cluster.start("d", a)
    await wait_until(lambda: count_alive(newcomer) == count_alive(a) == 3)


async def test_state_of_a_revoked_node_is_rejected_even_if_relayed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, accomplice, c = await cluster.start_all("a", "accomplice", "c")
    monkeypatch.setattr(get_revocations(accomplice), "_accept", lambda _: None)
    result = await cluster.nodetool(a, "revoke", "--force", "--wait-seconds", "0.1", cluster.load("c").identity.uri)
    result.assert_error(4, accomplice.endpoint)
    await c.publish({"role": "leader"})
    await wait_until(lambda: accomplice.members(where={"role": "leader"}))
    await accomplice.publish({"relayed": "true"})
    await wait_until(lambda: a.members(where={"relayed": "true"}))
    await wait_until(lambda: any(sample.name == "gossiper_refused_entries_total" for sample in a.metrics.samples()))
    assert not a.members(where={"role": "leader"})


async def test_revoke_protects_the_operator_and_live_members(cluster: Cluster) -> None:
    a, b = await cluster.start_all("a", "b")
    directory = cluster.authority.directory
    for subject, status, keyword in (
        (str(directory / "b" / "tls.crt"), 1, b.endpoint),
        (cluster.load("b").identity.uri, 1, b.endpoint),
        (str(directory / "alice"), 1, "your own"),
        (str(directory / "ca.crt"), 2, "not a certificate of"),
        (str(directory / "missing"), 2, "cannot read"),
        ("spiffe://shop/clients/web", 2, "no role"),
        ("sha256:abc", 2, "not a valid"),
    ):
        (await cluster.nodetool(a, "revoke", WEB, subject)).assert_error(status, keyword)
    assert not get_revoked(a)


async def test_revoke_reports_members_that_accept_plaintext(cluster: Cluster) -> None:
    a = await cluster.start("a")
    b = await cluster.start("b", a, tls_optional=True)
    await wait_until(lambda: count_alive(a) == 2)
    (await cluster.nodetool(a, "revoke", WEB)).assert_error(4, "tls_optional", b.endpoint)


# -- removals ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["removenode", "assassinate"])
async def test_removal_revokes_every_certificate_of_the_node(cluster: Cluster, command: str) -> None:
    a, b, c = await cluster.start_all("a", "b", "c")
    await cluster.kill(c, a)
    result = await cluster.nodetool(a, command, "--force", c.host_id[:8] if command == "removenode" else c.endpoint)
    assert (result.status, "Revoked" in result.out) == (0, True), result
    cluster.authority.issue("c")  # A renewed certificate has another key.
    assert "revoked" in await cluster.call(b, "c")


async def test_removal_keeps_a_certificate_that_others_need(cluster: Cluster) -> None:
    a, b, c, d = await cluster.start_all("a", "b", "c", "d", certificate="workers")
    for member, options, keyword in (d, ["--keep-certificate"], "--keep"), (c, [], "shared"):
        await cluster.kill(member, a)
        result = await cluster.nodetool(a, "removenode", member.host_id, *options)
        assert (result.status, "still valid" in result.out, keyword in result.out) == (0, True, True), result
    result = await cluster.nodetool(b, "decommission")
    assert f"nodetool revoke {cluster.load('workers').identity.key_id}" in result.out
    assert not get_revoked(a)


async def test_assassination_does_not_revoke_a_live_member(cluster: Cluster) -> None:
    a, b = await cluster.start_all("a", "b")
    result = await cluster.nodetool(a, "assassinate", "--force", b.endpoint, "--output", "json")
    assert (result.status, result.json["certificate_valid"], get_revoked(a)) == (0, True, set())


def test_removal_chooses_the_widest_subject_that_affects_nobody_else(tmp_path: Path) -> None:
    authority, forger = Authority(tmp_path / "ca"), Authority(tmp_path / "forger")
    operator = Tls(authority.issue("alice", "operator"))

    def describe(tls: Tls, number: int, host: str = "127.0.0.1", **fields: Any) -> admin_pb2.MemberCertificate:
        identity = tls.identity
        defaults = {"certificate": get_certificate(tls), "uri": identity.uri, "key_id": identity.key_id}
        host_id = identity.make_host_id(f"{number}{'0' * 31}")
        return admin_pb2.MemberCertificate(endpoint=f"{host}:{number}", host_id=host_id, **defaults | fields)

    def choose(*members: admin_pb2.MemberCertificate) -> str:
        return choose_subject_for_removal(operator, members[0], members)[0]

    own, other = Tls(authority.issue("own")), Tls(authority.issue("other"))
    renewed = Tls(authority.issue("renewed", host_id=own.identity.name))
    named = Tls(authority.issue("named", host_id="workers"))
    issue_certificate(authority.directory, tmp_path / "pods", "node", hosts=["*.shop.local"])
    unknown = {"certificate": "", "uri": "", "key_id": ""}
    assert choose(describe(own, 1), describe(other, 2)) == own.identity.uri
    assert choose(describe(own, 1), describe(renewed, 2, "127.0.0.2")) == own.identity.key_id
    assert not choose(describe(own, 1), describe(renewed, 2))  # Workers on one host may read the same directory.
    assert choose(describe(own, 1), describe(own, 2, departed=True, **unknown)) == own.identity.key_id
    assert choose(describe(named, 1)) == named.identity.key_id
    assert not choose(describe(own, 1), describe(own, 2))
    assert not choose(describe(own, 1), describe(own, 2, **unknown))
    assert not choose(describe(Tls(tmp_path / "pods"), 1, "a.shop.local"))
    # The contacted node reports a certificate that is not the member's.
    assert not choose(describe(own, 1, certificate=get_certificate(other)))
    assert not choose(describe(Tls(forger.issue("own", host_id=other.identity.name)), 1))


async def test_sharded_removal_revokes_a_member_that_gossip_has_forgotten(cluster: Cluster) -> None:
    stores = {name: MemoryRowStore() for name in "abc"}
    async with AsyncExitStack() as stack:

        async def start(name: str, *seeds: ShardedNode) -> ShardedNode:
            member = cluster.create(name, *(seed.gossiper for seed in seeds))
            node = ShardedNode(
                member, stores[name], schedule=SchedulerSettings(enabled=False), listen_admin="127.0.0.1:0"
            )
            return await stack.enter_async_context(node)

        a = await start("a")
        b, c = await start("b", a), await start("c", a)
        await wait_until(lambda: all(len(node.roster.members) == 3 and node.roster.created_at for node in (a, b)))
        for node in c, b, a:
            await node.stop()
        for name in "ab":
            (cluster.directory / name / "gossip.peers").unlink()
        a = await start("a")
        b = await start("b", a)
        await wait_until(lambda: a.is_member_alive(b.gossiper.host_id))
        assert a.gossiper.member(c.gossiper.endpoint) is None
        options = "-h", "127.0.0.1", "--tls", str(cluster.authority.directory / "alice"), "--output", "json"
        port = str(a.admin_address).rpartition(":")[2]
        result = await run_nodetool(cluster._capsys, *options, "removenode", "--force", c.gossiper.host_id, port=port)
        assert result.status == 0, result
        assert json.loads(result.out)["revoked"] == [*get_revoked(b.gossiper)] == [cluster.load("c").identity.uri]


# -- real processes ----------------------------------------------------------------------------------------------------


def test_removed_node_and_revoked_client_stay_out_after_a_cluster_restart(
    node_factory: NodeFactory, eventually: Callable[..., None], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    a, b, c = nodes = [node_factory(start=False) for _ in range(3)]
    tls = tmp_path / "tls"
    configure_tls(nodes, tls, "test")
    issue_certificate(tls, tls / "web", "client", name="web")
    start_cluster(nodes)
    options = ["-p", a.admin.rpartition(":")[2], "--tls", str(tls / "operator")]
    host_id = c.log.partition("host_id=")[2].split()[0]

    def check_rows_cannot_be_read() -> None:
        files = (tls / c.name / name for name in ("ca.crt", "tls.key", "tls.crt"))
        credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in files))
        request = kvstore_pb2.ScanRowsRequest(cluster_name="test")
        with grpc.secure_channel(b.peers, credentials) as channel, pytest.raises(grpc.RpcError, match="revoked"):
            kvstore_pb2_grpc.ReplicaServiceStub(channel).ScanRows(request, timeout=DEADLINE_SECONDS)

    with KeyValueClient(b.clients, tls=tls / "web") as client:
        client.put(b"city", b"Paris")
        c.kill()
        eventually(lambda: a.alive_count() == 2)
        assert nodetool([*options, "removenode", host_id]) == 0, capfd.readouterr()
        assert nodetool([*options, "revoke", str(tls / "web")]) == 0, capfd.readouterr()
        assert nodetool([*options, "revocations"]) == 0, capfd.readouterr()
        with pytest.raises(KvStoreError, match="revoked"):
            client.get(b"city")  # The connection is older than the revocation.
    check_rows_cannot_be_read()
    a.kill()
    b.kill()
    b.start()  # The node that received the orders stays down.
    check_rows_cannot_be_read()
    with KeyValueClient(b.clients, tls=tls / "web") as client, pytest.raises(KvStoreError, match="revoked"):
        client.get(b"city")
    shutil.rmtree(c.data_dir)
    c.settings.update(seeds=b.peers, rejoin=True)
    with pytest.raises(ChildError):
        c.start()
    assert "has revoked the certificate" in c.log
