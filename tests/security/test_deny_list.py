"""Tests that ``deny.txt`` shuts a certificate out on every port, in both directions, and during calls."""

import asyncio
import logging
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import foreign_certificates as foreign
import grpc
import grpc.aio
import pytest
from certificates import Authority, open_raw_channel
from commands import run_nodetool
from kv_nodes import InProcessNodes, get_alive_endpoints, wait_until
from tls_peers import (
    CALL_ERRORS,
    CALLER_URI,
    CALLERS,
    DEADLINE_SECONDS,
    NODE_URI,
    WATCH,
    World,
    add_port,
    closing_async,
    load_tls,
    make_call,
    ping,
    ping_as,
)

from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService
from antientropy.repair.rpc.transport import REPAIR_SERVICE, CallError, GrpcPeerTransport
from antientropy.sharding.service import CLUSTER_SERVICE
from antientropy.v1 import repair_pb2
from gossiper import AsyncGossiper, ConfigError, GossipConfig
from gossiper.cli.main import main as gossiper_main
from gossiper.errors import TransportError
from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.rpc.blocking_channel import open_blocking_channel
from peerkit.rpc.servers import ListenError, listen, new_server
from peerkit.tls.ca import issue_certificate
from peerkit.tls.certificates import CertificateTls
from peerkit.tls.errors import TlsError

ROOT = foreign.issue_ca("root")
WEB_URI, APP_URI = "spiffe://shop/client/web", "spiffe://shop/client/app"
WEB, APP = foreign.issue(ROOT, WEB_URI), foreign.issue(ROOT, APP_URI)
HEALTH_CHECK = "/grpc.health.v1.Health/Check"

#: A function that returns the entry of a deny list for the certificate in a directory.
MakeEntry = Callable[[Path], str]
EVERY_ENTRY = pytest.mark.parametrize(
    "make_entry",
    [lambda path: CertificateTls(path).identity.uri, lambda path: (path / "tls.crt").read_text()],
    ids=["URI", "PEM"],
)


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Make a change take effect on the next use, and on calls in progress within milliseconds."""
    caplog.set_level(logging.WARNING)
    monkeypatch.setattr("peerkit.tls.certificates._RELOAD_INTERVAL_SECONDS", 0.0)
    for module in "admission", "channels":
        monkeypatch.setattr(f"peerkit.rpc.{module}.DENY_CHECK_INTERVAL_SECONDS", 0.01)


@pytest.fixture
async def world(tmp_path: Path, frequent_checks: None) -> AsyncIterator[World]:
    async with AsyncExitStack() as stack:
        yield World(tmp_path / "ca", stack)


@pytest.fixture
def tls(tmp_path: Path, frequent_checks: None) -> CertificateTls:
    return CertificateTls(foreign.mount_secret(tmp_path / "tls", [foreign.issue(ROOT, NODE_URI)], ROOT))


def write_deny_list(directory: Path, *entries: str) -> None:
    (directory / "deny.new").write_text("\n".join(entries), encoding="utf-8")
    (directory / "deny.new").replace(directory / "deny.txt")


def list_denied(tls: CertificateTls, *pairs: foreign.KeyPair) -> list[bool]:
    """Return whether each certificate is denied, and check that new calls and calls in progress agree."""
    verdicts = [tls.is_denied(pair.der) for pair in pairs]
    assert [bool(tls.find_rejection(pair.der, ("client",))) for pair in pairs] == verdicts
    return verdicts


def make_config(directory: Path) -> GossipConfig:
    return GossipConfig(cluster_name="shop", listen="127.0.0.1:0", interval_seconds=0.1, tls=directory)


# -- the file ----------------------------------------------------------------------------------------------------------


def test_uri_denies_every_key_and_a_certificate_denies_every_use_of_its_key(tls: CertificateTls) -> None:
    new_key, same_key = foreign.issue(ROOT, WEB_URI), foreign.issue(ROOT, APP_URI, key=WEB.key)
    write_deny_list(tls.directory, WEB_URI)
    assert list_denied(tls, WEB, new_key, same_key, APP) == [True, True, False, False]
    write_deny_list(tls.directory, WEB.pem.decode())
    assert list_denied(CertificateTls(tls.directory), WEB, new_key, same_key, APP) == [True, False, True, False]


def test_deny_list_may_have_comments_and_come_from_windows(tls: CertificateTls) -> None:
    text = f"\ufeff{WEB_URI}  # stolen\n\n# {NODE_URI}\n{APP.pem.decode()}"
    write_deny_list(tls.directory, text.replace("\n", "\r\n"))
    assert list_denied(CertificateTls(tls.directory), WEB, APP) == [True, True]


@pytest.mark.parametrize(
    ("issued", "listed"),
    [("eve", "%65ve"), ("%65ve", "eve"), ("bob@corp.com", "bob%40corp.com"), ("bob%40corp.com", "bob@corp.com")],
)
def test_denied_uri_matches_however_it_is_escaped(tls: CertificateTls, issued: str, listed: str) -> None:
    write_deny_list(tls.directory, f"spiffe://shop/client/{listed}")
    assert list_denied(tls, foreign.issue(ROOT, f"spiffe://shop/client/{issued}"), WEB) == [True, False]


def test_uri_of_a_service_account_can_be_denied(tmp_path: Path) -> None:
    node, web, app = (f"spiffe://cluster.local/ns/shop/sa/{name}" for name in ("node", "web", "app"))
    directory = foreign.mount_secret(tmp_path / "tls", [foreign.issue(ROOT, node)], ROOT)
    write_deny_list(directory, web)
    tls = CertificateTls(directory, roles=[f"{node}=shop/node", f"{web}=shop/client", f"{app}=shop/client"])
    assert list_denied(tls, foreign.issue(ROOT, web), foreign.issue(ROOT, app)) == [True, False]


def test_only_a_restart_readmits(tls: CertificateTls) -> None:
    write_deny_list(tls.directory, WEB_URI, APP_URI)
    assert list_denied(tls, WEB, APP) == [True, True]
    (tls.directory / "deny.txt").write_text("")  # As for a moment during a copy.
    assert list_denied(tls, WEB, APP) == [True, True]
    (tls.directory / "deny.txt").unlink()
    assert list_denied(tls, WEB, APP) == [True, True]
    write_deny_list(tls.directory, APP_URI)
    assert list_denied(CertificateTls(tls.directory), WEB, APP) == [False, True]


@pytest.mark.parametrize("name", ["deny.txt", "tls.key"])
async def test_every_rejected_change_is_logged_and_shown_in_the_metrics(
    tls: CertificateTls, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    write_deny_list(tls.directory)
    path = tls.directory / name
    valid_text = path.read_text()
    async with AsyncGossiper(make_config(tls.directory)) as member:
        for text, expected in [("mistake", 1), (valid_text, 0)] * 2:
            path.write_text(text)
            values = {sample.name: sample.value for sample in member.metrics.samples()}
            assert values["gossiper_tls_files_rejected"] == expected
    await wait_until(lambda: sum(record.levelno == logging.ERROR for record in caplog.records) == 2)


def test_bundle_that_is_cut_off_is_rejected_as_a_whole(tls: CertificateTls) -> None:
    (tls.directory / "ca.crt").write_bytes(ROOT.pem + foreign.issue_ca("second").pem[:-100])
    assert tls.has_rejected_files


def test_deny_list_must_be_a_regular_file(tls: CertificateTls) -> None:
    os.mkfifo(tls.directory / "deny.txt")
    assert tls.has_rejected_files


async def test_root_that_was_renewed_with_the_same_key_is_used_in_any_order(world: World, tmp_path: Path) -> None:
    expired = foreign.issue_ca("root", key=ROOT.key, hours=(-1000, -1))
    server, caller = (
        foreign.mount_secret(tmp_path / name, [foreign.issue(ROOT, uri)], expired, ROOT)
        for name, uri in (("server", NODE_URI), ("caller", CALLER_URI))
    )
    _, endpoint = await world.start_gossip(load_tls(server))
    outcome = await ping(world.make_channels(load_tls(caller)), endpoint)
    assert outcome.startswith("UNIMPLEMENTED")  # Both sides have accepted the handshake.


@pytest.mark.parametrize(
    "arguments", ["init other --renew", "client z --days nan", "client z --days 0", "client ..", "node 0.0.0.0"]
)
def test_tls_command_writes_nothing_that_cannot_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: str
) -> None:
    monkeypatch.chdir(tmp_path)
    assert gossiper_main(["tls", "init", "shop"]) == 0
    files = {path: path.read_bytes() for path in tmp_path.rglob("*.*")}
    assert gossiper_main(["tls", *arguments.split()]) != 0
    assert {path: path.read_bytes() for path in tmp_path.rglob("*.*")} == files


def test_deny_list_that_is_a_broken_link_prevents_the_start(tls: CertificateTls) -> None:
    (tls.directory / "deny.txt").symlink_to("unmounted/deny.txt")
    with pytest.raises(TlsError, match=r"deny\.txt"):
        CertificateTls(tls.directory)


def test_change_that_keeps_the_size_and_the_modification_time_is_loaded(tls: CertificateTls) -> None:
    path = tls.directory / "deny.txt"
    for uri in WEB_URI, APP_URI:
        time.sleep(0.02)  # The clock of a file system is coarse.
        path.write_text(uri)
        os.utime(path, (0, 0))
        assert list_denied(tls, WEB, APP) == [True, uri == APP_URI]


def test_deny_list_follows_the_symbolic_links_of_a_kubernetes_volume(tls: CertificateTls) -> None:
    (tls.directory / "deny.txt").symlink_to("..data/deny.txt")
    for uri in WEB_URI, APP_URI:  # Both versions have the same size.
        version = shutil.copytree(tls.directory / "..data", tls.directory / f"..{uri[-3:]}")
        (version / "deny.txt").write_text(uri)
        (tls.directory / "..data_tmp").symlink_to(version.name)
        (tls.directory / "..data_tmp").replace(tls.directory / "..data")
        assert list_denied(tls, WEB, APP) == [True, uri == APP_URI]


INVALID_ENTRIES = {
    "name": "web",
    "wildcard": "spiffe://shop/client/*",
    "comma": f"{WEB_URI},",
    "cluster": "spiffe://shop",
    "misspelled role": "spiffe://shop/clients/web",
    "other cluster": "spiffe://shp/client/web",
    "full stop": f"{WEB_URI}.",
    "no name": "spiffe://shop/client",
    "truncated certificate": WEB.pem.decode()[:200],
    "CA": ROOT.pem.decode(),
}


@pytest.mark.parametrize("kind", INVALID_ENTRIES)
async def test_invalid_deny_list_prevents_the_start(tls: CertificateTls, kind: str) -> None:
    write_deny_list(tls.directory, APP_URI, INVALID_ENTRIES[kind])
    with pytest.raises(ConfigError, match=r"deny\.txt, line 2"):
        async with AsyncGossiper(make_config(tls.directory)):
            pass


def test_unreadable_deny_list_prevents_the_start_and_readmits_nobody(tls: CertificateTls) -> None:
    write_deny_list(tls.directory, WEB_URI)
    assert list_denied(tls, WEB) == [True]
    (tls.directory / "deny.txt").unlink()
    (tls.directory / "deny.txt").mkdir()
    assert list_denied(tls, WEB) == [True]
    with pytest.raises(TlsError, match=r"deny\.txt"):
        CertificateTls(tls.directory)


def test_invalid_deny_list_readmits_nobody_and_its_valid_entries_apply(
    tls: CertificateTls, caplog: pytest.LogCaptureFixture
) -> None:
    write_deny_list(tls.directory, WEB_URI)
    assert list_denied(tls, WEB, APP) == [True, False]
    write_deny_list(tls.directory, "web", APP_URI)
    assert list_denied(tls, WEB, APP) == [True, True]
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert "deny.txt" in record.message


def test_renewal_leaves_the_deny_list_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for arguments in "init shop", "node 127.0.0.1":
        assert gossiper_main(["tls", *arguments.split()]) == 0
    write_deny_list(Path("tls"), APP_URI)
    write_deny_list(Path("tls/127.0.0.1"), WEB_URI)
    assert gossiper_main(["tls", "node", "127.0.0.1"]) == 0
    tls = CertificateTls(Path("tls/127.0.0.1"))
    assert list_denied(tls, WEB, APP) == [True, False]


async def test_server_that_would_ignore_the_deny_list_cannot_listen(tls: CertificateTls) -> None:
    with pytest.raises(ListenError, match="new_server"):
        await listen(grpc.aio.server(), "127.0.0.1:0", tls)


# -- a denied caller ---------------------------------------------------------------------------------------------------


@EVERY_ENTRY
@pytest.mark.parametrize("kind", ["server", "service", "both"])
async def test_calls_of_a_denied_caller_are_ended_and_rejected(
    world: World, caplog: pytest.LogCaptureFixture, kind: str, make_entry: MakeEntry
) -> None:
    server, caller = world.issue(), world.issue(CALLER_URI)
    peer, channels = await world.serve_checked(kind, server), world.make_channels(load_tls(caller))
    call = asyncio.create_task(ping(channels, peer.endpoint, "/a/Hang"))
    await peer.hanging.wait()
    write_deny_list(server, make_entry(caller))
    for outcome in await call, await ping(channels, peer.endpoint), await ping_as(caller, peer.endpoint):
        assert outcome.startswith("PERMISSION_DENIED")
        assert CALLER_URI in outcome
    assert peer.ended.is_set()
    assert len(peer.requests) == 1
    assert (await ping_as(world.issue("spiffe://shop/node/other"), peer.endpoint)).startswith("OK")
    assert {record.levelno for record in caplog.records} == {logging.WARNING}


async def test_removing_a_ca_shuts_its_certificates_out_on_open_connections(world: World) -> None:
    other, directory = world.make_other(), world.issue()
    own_ca, other_ca = ((path / "ca.crt").read_text() for path in (directory, other.directory))
    caller = other.issue(CALLER_URI)
    for path in directory, caller:
        (path / "ca.crt").write_text(own_ca + other_ca)
    peer = await world.serve(directory, server=new_server(calls_max=10, tls=load_tls(directory)))
    async with open_raw_channel(peer.endpoint, load_tls(caller)) as channel:
        hang: Any = channel.unary_stream("/a/Hang")
        stream = hang(b"", timeout=DEADLINE_SECONDS)
        await stream.read()
        (directory / "ca.crt").write_text(own_ca)
        assert await stream.code() is grpc.StatusCode.PERMISSION_DENIED
        method: Any = channel.unary_unary("/a/Ping")
        assert await method(b"", timeout=DEADLINE_SECONDS).code() is grpc.StatusCode.PERMISSION_DENIED


async def test_calls_of_other_callers_continue(world: World) -> None:
    server = world.issue()
    peer = await world.serve_checked("server", server)
    denied = asyncio.create_task(ping_as(world.issue(CALLER_URI), peer.endpoint, "/a/Hang"))
    await peer.hanging.wait()  # gRPC cannot send a status while the first response is in flight.
    other = asyncio.create_task(ping_as(world.issue("spiffe://shop/node/other"), peer.endpoint, "/a/Hang"))
    await wait_until(lambda: len(peer.requests) == 2)
    write_deny_list(server, CALLER_URI)
    assert (await denied).startswith("PERMISSION_DENIED")
    await peer.server.stop(None)
    assert not (await other).startswith("PERMISSION_DENIED")


@pytest.mark.parametrize("side", ["server", "caller"])
async def test_heartbeat_stream_of_a_denied_node_is_ended(world: World, side: str) -> None:
    server, caller = world.issue(), world.issue(CALLER_URI)
    (_, endpoint), (gossip, _) = await world.start_gossip(load_tls(server)), await world.start_gossip(load_tls(caller))
    directory, uri = (caller, NODE_URI) if side == "server" else (server, CALLER_URI)
    with pytest.raises(TransportError, match="denied"):
        await gossip.watch(endpoint, WATCH, lambda _heartbeat: write_deny_list(directory, uri), DEADLINE_SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize("is_plain_server", [True, False])
async def test_idle_repair_server_ends_the_stream_of_a_denied_node(tmp_path: Path, is_plain_server: bool) -> None:
    """No gossip and no other call makes this server read the file. The intervals are the real ones."""
    async with AsyncExitStack() as stack:
        world = World(tmp_path, stack)
        directory = world.issue()
        config = RepairConfig(tls=directory)
        server = grpc.aio.server() if is_plain_server else new_server(calls_max=10, tls=config.credentials())
        endpoint = add_port(server, config.credentials())
        service = RepairService({"a": MemoryRowStore()}, FixedMembership(endpoint, []), config)
        service.register(server)
        await world.start(server)
        await stack.enter_async_context(service)
        channel: Any = await stack.enter_async_context(open_raw_channel(endpoint, world.make_tls()))
        upload = channel.stream_unary(REPAIR_SERVICE.get_path("Push"))(timeout=DEADLINE_SECONDS)
        await upload.wait_for_connection()
        # The server handles the calls of one connection in order, so it has admitted the upload after this one.
        await channel.unary_unary(REPAIR_SERVICE.get_path("Close"))(b"", timeout=DEADLINE_SECONDS).code()
        assert not upload.done()
        write_deny_list(directory, CALLER_URI)
        assert await upload.code() is grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.slow
@EVERY_ENTRY
async def test_every_port_rejects_a_denied_holder_on_an_open_connection_and_after_a_restart(
    world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str], make_entry: MakeEntry
) -> None:
    server = world.issue()
    roles = ("node", "client", "operator")
    denied, others = ({role: world.issue(f"spiffe://shop/{role}/{name}") for role in roles} for name in ("eve", "bob"))
    calls = [
        ("node", "peers", "/gossiper.v1.GossipService/Echo"),
        ("node", "peers", REPAIR_SERVICE.get_path("Close")),
        ("node", "peers", CLUSTER_SERVICE.get_path("Write")),
        ("client", "clients", "/kvstore.v1.KeyValueService/DescribeNode"),
        ("operator", "clients", HEALTH_CHECK),
        ("operator", "peers", "/gossiper.v1.GossipAdminService/GetNodeInfo"),
    ]
    async with InProcessNodes(tmp_path) as nodes:

        async def list_rejections(channels: dict[str, Any]) -> set[bool]:
            outcomes = [await ping(channels[role], nodes.get_address("a", port), path) for role, port, path in calls]
            assert not any(outcome.startswith(("UNAVAILABLE", "UNIMPLEMENTED")) for outcome in outcomes), outcomes
            return {outcome.startswith("PERMISSION_DENIED") for outcome in outcomes}

        def connect(holders: dict[str, Path]) -> dict[str, Any]:
            return {role: world.make_channels(load_tls(directory)) for role, directory in holders.items()}

        await nodes.start("a", cluster_name="shop", tls=server)
        open_channels = connect(denied)
        assert await list_rejections(open_channels) == {False}
        write_deny_list(server, *map(make_entry, denied.values()))
        assert await list_rejections(open_channels) == {True}
        await nodes.stop("a")
        await nodes.start("a", cluster_name="shop", tls=server)
        assert await list_rejections(connect(denied)) == {True}
        assert await list_rejections(connect(others)) == {False}
        async with AsyncKeyValueClient(nodes.get_address("a", "clients"), tls=denied["client"]) as client:
            with pytest.raises(KvStoreError, match="client/eve"):
                await client.put(b"city", b"Paris")
        port = nodes.get_address("a", "peers").rpartition(":")[2]
        assert "operator/eve" in (await run_nodetool(capsys, f"--tls={denied['operator']}", "status", port=port)).err


# -- a denied server ---------------------------------------------------------------------------------------------------


@EVERY_ENTRY
async def test_calls_to_a_denied_server_are_ended(world: World, make_entry: MakeEntry) -> None:
    server, caller = world.issue(), world.issue(CALLER_URI)
    tls, peer, streamer = load_tls(caller), await world.serve(server), await world.serve(server)
    channels = world.make_channels(tls)
    repair = await world.stack.enter_async_context(closing_async(GrpcPeerTransport(tls)))
    call = asyncio.create_task(ping(channels, peer.endpoint, "/a/Hang"))
    stream = repair.connect(streamer.endpoint).response_stream(
        "Fetch", repair_pb2.FetchRequest(), DEADLINE_SECONDS, DEADLINE_SECONDS
    )
    await anext(stream)
    await peer.hanging.wait()
    write_deny_list(caller, make_entry(server))
    assert "denied" in await call
    with pytest.raises(CallError, match="denied"):
        await anext(stream)
    assert "denied" in await ping(channels, peer.endpoint)
    assert len(peer.requests) == 1


@pytest.mark.parametrize("caller", CALLERS)
async def test_open_channel_to_a_denied_server_is_not_used(
    world: World, monkeypatch: pytest.MonkeyPatch, caller: str
) -> None:
    monkeypatch.setattr("peerkit.rpc.channels.DENY_CHECK_INTERVAL_SECONDS", 3600.0)  # The channel stays open.
    directory, peer = world.issue(CALLER_URI), await world.serve(world.issue())
    call = await make_call(world, caller, peer.endpoint, directory)
    await call()
    write_deny_list(directory, NODE_URI)
    with pytest.raises(CALL_ERRORS, match="denied"):
        await call()
    assert len(peer.requests) == 1


async def test_blocking_stream_accepts_no_further_response_from_a_denied_server(world: World) -> None:
    async def send_rows(_request: bytes, _context: Any) -> AsyncIterator[bytes]:
        for _ in range(3):
            yield b"row"

    server, directory = grpc.aio.server(), world.issue(CALLER_URI)
    methods: Any = {"Scan": grpc.unary_stream_rpc_method_handler(send_rows)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("rows", methods)])
    peer = await world.serve(world.issue(), server=server)
    channel: Any = open_blocking_channel(peer.endpoint, load_tls(directory), [])
    world.stack.callback(channel.close)
    responses = channel.unary_stream("/rows/Scan")(b"", timeout=DEADLINE_SECONDS)
    assert await asyncio.to_thread(next, responses) == b"row"
    write_deny_list(directory, NODE_URI)
    with pytest.raises(grpc.RpcError, match="denied"):
        await asyncio.to_thread(next, responses)


# -- the denied node ---------------------------------------------------------------------------------------------------


@EVERY_ENTRY
async def test_member_with_a_denied_certificate_is_not_ready_until_it_has_a_new_one(
    tls: CertificateTls, make_entry: MakeEntry
) -> None:
    async with AsyncGossiper(make_config(tls.directory)) as member:
        assert not member.not_ready_reason()
        write_deny_list(tls.directory, make_entry(tls.directory))
        assert "deny.txt" in member.not_ready_reason()
        with pytest.raises(TlsError, match=r"deny\.txt"):
            CertificateTls(tls.directory)  # A new process does not start.
        foreign.mount_secret(tls.directory, [foreign.issue(ROOT, "spiffe://shop/node/new")], ROOT)
        assert not member.not_ready_reason()


@pytest.mark.slow
async def test_denied_member_is_marked_down_and_returns_with_a_new_certificate(tmp_path: Path) -> None:
    """The denied node does not have the list, as if it had been stolen. The intervals are the real ones."""
    authority = Authority(tmp_path / "ca", "test")
    directories = {name: authority.issue(name) for name in "abc"}
    async with InProcessNodes(tmp_path) as nodes:
        settings: dict[str, Any] = {"seeds": (nodes.get_address("a"),), "replication_factor": 3}
        a, b, c = [await nodes.start(name, tls=directory, **settings) for name, directory in directories.items()]
        await nodes.wait_until_alive(a, b, c)
        for name in "ab":
            write_deny_list(directories[name], CertificateTls(directories["c"]).identity.uri)
        await nodes.wait_until_alive(a, b)
        await c.gossiper.publish({"color": "red"})
        await wait_until(lambda: get_alive_endpoints(c) == {c.gossiper.endpoint})
        assert not a.gossiper.members(where={"color": "red"})
        issue_certificate(tmp_path / "ca", directories["c"], "node", name="new", hosts=["127.0.0.1"])
        await nodes.wait_until_alive(a, b, c)
        await wait_until(lambda: a.gossiper.members(where={"color": "red"}))
