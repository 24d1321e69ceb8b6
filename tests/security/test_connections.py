"""Tests that both ends of every connection check the other's cluster, role and revocation."""

from __future__ import annotations

import asyncio
import datetime as dt
import ipaddress
import itertools
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dns.rdata
import grpc
import grpc.aio
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import antientropy
from antientropy import FixedMembership, MemoryRowStore, RepairConfig, RepairService, Row
from antientropy.repair.rpc.transport import METHODS, CallError, GrpcPeerTransport
from antientropy.v1 import repair_pb2
from gossiper import AsyncGossiper, GossipConfig
from gossiper.core.messages import GossipDigestAck2, Heartbeat, Sender, WatchRequest
from gossiper.errors import CONNECTION_REFUSED, TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper_tools.kvstore import AsyncKeyValueClient, KeyValueClient
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2
from gossiper_tools.nodetool.connection import NodeClient
from gossiper_tools.nodetool.errors import NodetoolError
from peerkit.rpc.admission import require_tls
from peerkit.rpc.channels import Channels, listen, new_server, open_channel
from peerkit.tls.ca import create_ca
from peerkit.tls.credentials import Tls

DEADLINE_SECONDS = 20.0
NODE_URI = "spiffe://shop/node/server"
PUSH = GossipDigestAck2(Sender("shop", 2, "127.0.0.1:9", 1), ())
WATCH = WatchRequest(Sender("shop", 2, "127.0.0.1:9", 1), 1, 5)
CALL_ERRORS = (KvStoreError, NodetoolError, CallError, TransportError)


class Peer(grpc.GenericRpcHandler):
    """A server that records every request. ``Hang`` and ``Fetch`` send one response and never finish."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.hanging = asyncio.Event()
        self.ended = asyncio.Event()
        self.endpoint = ""
        self.server: Any = None

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        async def reply(requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
            await drain(requests)
            self.requests.append(handler_call_details.method)
            yield b""
            if handler_call_details.method.endswith(("Hang", "Fetch")):
                self.hanging.set()
                try:
                    await asyncio.Event().wait()
                finally:
                    self.ended.set()

        return grpc.stream_stream_rpc_method_handler(reply)


class World:
    """A CA that signs anything, and the servers and channels of one test."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.stack = stack
        self._numbers = itertools.count()
        create_ca(directory, "shop")

    def issue(self, uri: str = NODE_URI, hosts: Sequence[str] = ("127.0.0.1",), *, is_ca: bool = False) -> Path:
        ca_pem = (self.directory / "ca.crt").read_bytes()
        ca_key: Any = serialization.load_pem_private_key((self.directory / "ca.key").read_bytes(), None)
        key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri)] if uri else []
        for host in hosts:
            try:
                names.append(x509.IPAddress(ipaddress.ip_address(host)))
            except ValueError:
                names.append(x509.DNSName(host))
        certificate = (
            x509.CertificateBuilder(x509.load_pem_x509_certificate(ca_pem).subject, x509.Name([]), key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(minutes=1))
            .not_valid_after(now + dt.timedelta(days=30))
            .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=True)
            .sign(ca_key, hashes.SHA256())
        )
        target, pem = self.directory / str(next(self._numbers)), serialization.Encoding.PEM
        target.mkdir()
        (target / "ca.crt").write_bytes(ca_pem)
        (target / "tls.crt").write_bytes(certificate.public_bytes(pem))
        (target / "tls.key").write_bytes(
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        return target

    def make_tls(self, *, optional: bool = False) -> Tls:
        return Tls(self.issue("spiffe://shop/node/caller"), optional=optional)

    def make_channels(self, tls: Tls) -> Channels:
        channels = Channels(tls)
        self.stack.push_async_callback(channels.close, 0)
        return channels

    async def start(self, server: grpc.aio.Server) -> None:
        await server.start()
        self.stack.push_async_callback(server.stop, None)

    async def serve(
        self, directory: Path | None, endpoint: str = "127.0.0.1:0", server: Any = None, tls: Tls | None = None
    ) -> Peer:
        """Start a peer that presents the certificate in ``directory``. With ``tls``, its service checks callers."""
        peer = Peer()
        peer.server = server or grpc.aio.server()
        require_tls(peer.server, tls, ["node"]).add_generic_rpc_handlers([peer])
        if directory is None:
            port = peer.server.add_insecure_port(endpoint)
        else:
            ca, key, certificate = read_files(directory)
            port = peer.server.add_secure_port(endpoint, grpc.ssl_server_credentials([(key, certificate)], ca, True))
        peer.endpoint = f"{endpoint.rpartition(':')[0]}:{port}"
        await self.start(peer.server)
        return peer

    async def serve_checked(self, kind: str, tls: Tls) -> Peer:
        """Start a peer whose callers are checked by either its server or its service."""
        if kind == "server":
            return await self.serve(tls.directory, server=new_server(calls_max=10, tls=tls))
        return await self.serve(tls.directory, tls=tls)

    async def start_gossip(self, tls: Tls) -> tuple[GrpcTransport, str]:
        transport = GrpcTransport("127.0.0.1:0", metrics=GossipMetrics(), tls=tls)
        self.stack.push_async_callback(transport.stop, 0)
        return transport, await transport.start(lambda request: Heartbeat(request.sender, 1))


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with AsyncExitStack() as stack:
        yield World(tmp_path / "ca", stack)


def read_files(directory: Path) -> list[bytes]:
    return [(directory / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]


async def ping(channels: Channels, endpoint: str, method: str = "/a/Ping", seconds: float = DEADLINE_SECONDS) -> str:
    """Return "OK", or the status and the details of the failure."""
    try:
        await channels.call(endpoint, lambda channel, left: channel.unary_unary(method)(b"", timeout=left), seconds)
    except grpc.aio.AioRpcError as error:
        return f"{error.code().name}: {error.details()}"
    return "OK"


async def ping_as(directory: Path | None, endpoint: str, method: str = "/a/Ping") -> str:
    credentials = None if directory is None else grpc.ssl_channel_credentials(*read_files(directory))
    async with open_channel(endpoint, credentials) as channel:
        send: Any = channel.unary_unary(method)
        call = send(b"", timeout=DEADLINE_SECONDS)
        return f"{(await call.code()).name}: {await call.details()}"


# -- callers check servers ---------------------------------------------------------------------------------------------

Call = Callable[[], Awaitable[object]]
CALLERS = (
    *("gossip", "repair", "repair stream", "repair upload", "replica", "nodetool"),
    *("client", "client scan", "async client", "async scan"),
)


async def make_call(world: World, caller: str, endpoint: str) -> Call:
    """Return a function that calls ``endpoint``, using the same client each time."""
    tls, stack = world.make_tls(), world.stack
    if caller == "gossip":
        gossip, _ = await world.start_gossip(tls)
        return lambda: gossip.send(endpoint, PUSH, DEADLINE_SECONDS)
    if caller.startswith("repair"):
        connection = (await stack.enter_async_context(closing_async(GrpcPeerTransport(tls)))).connect(endpoint)
        if caller == "repair":
            return lambda: connection.unary("Close", repair_pb2.CloseRequest(), DEADLINE_SECONDS)
        if caller == "repair upload":
            return lambda: connection.request_stream("Push", iter_pushes(), DEADLINE_SECONDS, DEADLINE_SECONDS)
        return lambda: drain(
            connection.response_stream("Send", repair_pb2.SendRequest(), DEADLINE_SECONDS, DEADLINE_SECONDS)
        )
    if caller == "replica":
        replicas = await stack.enter_async_context(closing_async(ReplicaTransport(tls)))
        return lambda: replicas.call(endpoint, "ApplyRows", kvstore_pb2.ApplyRowsRequest(), DEADLINE_SECONDS)
    if caller == "nodetool":
        host, _, port = endpoint.rpartition(":")
        node = stack.enter_context(NodeClient(host, int(port), DEADLINE_SECONDS, tls.directory))
        return lambda: asyncio.to_thread(node.query, "GetNodeInfo")
    if caller.startswith("client"):
        client = stack.enter_context(KeyValueClient(endpoint, tls=tls.directory))
        return lambda: asyncio.to_thread(lambda: client.put(b"k", b"v") if caller == "client" else list(client.scan()))
    async_client = await stack.enter_async_context(AsyncKeyValueClient(endpoint, tls=tls.directory))
    return lambda: async_client.put(b"k", b"v") if caller == "async client" else drain(async_client.scan())


async def iter_pushes() -> AsyncIterator[repair_pb2.PushRequest]:
    yield repair_pb2.PushRequest()


async def drain(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


@asynccontextmanager
async def closing_async(resource: Any) -> AsyncIterator[Any]:
    try:
        yield resource
    finally:
        await resource.close()


@pytest.mark.slow
@pytest.mark.parametrize("caller", CALLERS)
async def test_no_request_reaches_a_server_that_is_not_a_node_of_the_cluster(world: World, caller: str) -> None:
    for directory in (
        world.issue("spiffe://bank/node/a"),
        world.issue("spiffe://shop/client/a"),
        world.issue("", ["127.0.0.1", NODE_URI]),
    ):
        impostor = await world.serve(directory)
        with pytest.raises(CALL_ERRORS, match="spiffe://shop/node/"):
            await (await make_call(world, caller, impostor.endpoint))()
        assert not impostor.requests


@pytest.mark.slow
@pytest.mark.parametrize("caller", CALLERS)
async def test_each_new_certificate_at_an_address_is_verified_again(world: World, caller: str) -> None:
    async def replace(peer: Peer, directory: Path) -> Peer:
        await peer.server.stop(DEADLINE_SECONDS)  # A graceful stop waits until the client has seen it.
        return await world.serve(directory, peer.endpoint)

    first = await world.serve(world.issue())
    call = await make_call(world, caller, first.endpoint)
    await call()
    renewed = await replace(first, world.issue())
    await call()
    impostor = await replace(renewed, world.issue("spiffe://shop/client/a"))
    with pytest.raises(CALL_ERRORS, match="spiffe://shop/client/a"):
        await call()
    assert [len(peer.requests) for peer in (first, renewed, impostor)] == [1, 1, 0]


async def test_server_whose_certificate_can_issue_others_is_not_called(world: World) -> None:
    peer = await world.serve(world.issue(is_ca=True))
    assert "rejected" in await ping(world.make_channels(world.make_tls()), peer.endpoint)


async def test_server_with_the_certificate_of_another_host_is_not_called(world: World) -> None:
    peer = await world.serve(world.issue(hosts=["127.0.0.2"]))
    assert "mismatch" in await ping(world.make_channels(world.make_tls()), peer.endpoint)


async def test_connection_failures_are_explained(world: World, caplog: pytest.LogCaptureFixture) -> None:
    channels, other = world.make_channels(world.make_tls()), World(world.directory.with_name("other"), world.stack)
    distrustful = world.issue()
    (distrustful / "ca.crt").write_bytes((other.directory / "ca.crt").read_bytes())
    for directory, keyword in (
        (None, "plaintext"),
        (other.issue(), "peer's"),
        (distrustful, "ca.crt"),
    ):
        peer = await world.serve(directory)
        assert keyword in await ping(channels, peer.endpoint)
        assert peer.endpoint in caplog.text
        assert not peer.requests
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert "DEADLINE_EXCEEDED" in await ping(channels, f"127.0.0.1:{silent.getsockname()[1]}", seconds=0.05)


async def test_closed_port_is_reported_as_connection_refused_with_tls(world: World) -> None:
    (gossip, _), peer = await world.start_gossip(world.make_tls()), await world.serve(world.issue())
    await gossip.send(peer.endpoint, PUSH, DEADLINE_SECONDS)
    await peer.server.stop(DEADLINE_SECONDS)
    for _ in ("with a pinned certificate", "without one"):
        with pytest.raises(TransportError) as caught:
            await gossip.send(peer.endpoint, PUSH, DEADLINE_SECONDS)
        assert caught.value.reason == CONNECTION_REFUSED


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["client", "async client"])
@pytest.mark.parametrize("count", [2, 7])
async def test_client_reaches_servers_behind_a_load_balancer(world: World, caller: str, count: int) -> None:
    peers = [await world.serve(world.issue()) for _ in range(count)]
    backends = itertools.cycle(peers)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.CancelledError):
            backend_reader, backend_writer = await asyncio.open_connection(*next(backends).endpoint.split(":"))
            await asyncio.gather(copy(reader, backend_writer), copy(backend_reader, writer))

    with closing(await asyncio.start_server(forward, "127.0.0.1", 0)) as balancer:
        await (await make_call(world, caller, f"127.0.0.1:{balancer.sockets[0].getsockname()[1]}"))()
    assert sum(len(peer.requests) for peer in peers) == 1


async def test_host_name_is_served_by_its_first_acceptable_address(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = await world.serve(world.issue(hosts=["*.kvstore.svc"]), "127.0.0.4:0")
    port = good.endpoint.rpartition(":")[2]
    bad = await world.serve(world.issue("spiffe://bank/node/a", ["*.kvstore.svc"]), f"127.0.0.3:{port}")
    infos = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (f"127.0.0.{number}", 0)) for number in (2, 3, 4)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args: infos)
    assert await ping(world.make_channels(world.make_tls()), f"pod.kvstore.svc:{port}") == "OK"
    assert (len(good.requests), len(bad.requests)) == (1, 0)


@pytest.mark.slow
async def test_server_is_verified_at_an_ipv6_address(world: World) -> None:
    try:
        peer = await world.serve(world.issue(hosts=["::1"]), "[::1]:0")
    except RuntimeError:
        pytest.skip("this machine has no IPv6 loopback address")
    assert await ping(world.make_channels(world.make_tls()), peer.endpoint) == "OK"


@pytest.mark.parametrize("uri", [NODE_URI, "spiffe://shop/client/a"])
async def test_rejected_server_is_not_called_in_plaintext_while_tls_is_optional(world: World, uri: str) -> None:
    tls = world.make_tls(optional=True)
    tls.revoke([NODE_URI])
    channels, peer = world.make_channels(tls), await world.serve(None)
    assert await ping(channels, peer.endpoint) == "OK"
    for directory, keyword in (world.issue(uri), "rejected"), (None, "plaintext"):
        await peer.server.stop(DEADLINE_SECONDS)
        peer = await world.serve(directory, peer.endpoint)
        assert keyword in await ping(channels, peer.endpoint)
        assert not peer.requests


async def test_calls_to_a_revoked_server_are_ended(world: World) -> None:
    tls, peer, streamer = world.make_tls(), await world.serve(world.issue()), await world.serve(world.issue())
    channels, repair = (
        world.make_channels(tls),
        await world.stack.enter_async_context(closing_async(GrpcPeerTransport(tls))),
    )
    call = asyncio.create_task(ping(channels, peer.endpoint, "/a/Hang", seconds=5))
    stream = repair.connect(streamer.endpoint).response_stream("Fetch", repair_pb2.FetchRequest(), 5, 5)
    await anext(stream)
    await peer.hanging.wait()
    await asyncio.to_thread(tls.revoke, [NODE_URI])
    assert "revoked" in await call
    with pytest.raises(CallError, match="revoked"):
        await anext(stream)
    assert "revoked" in await ping(channels, peer.endpoint)
    assert len(peer.requests) == 1


async def test_open_channel_is_not_used_after_a_revocation(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Channels, "enforce_revocations", lambda _self: None)  # The channel has not been closed yet.
    tls, peer = world.make_tls(), await world.serve(world.issue())
    channels = world.make_channels(tls)
    assert await ping(channels, peer.endpoint) == "OK"
    tls.revoke([NODE_URI])
    assert "revoked" in await ping(channels, peer.endpoint)
    assert len(peer.requests) == 1


# -- servers check callers ---------------------------------------------------------------------------------------------

EVERY_CHECK = pytest.mark.parametrize("kind", ["server", "service"])


@EVERY_CHECK
async def test_caller_is_identified_by_its_uri_alone(world: World, kind: str) -> None:
    peer = await world.serve_checked(kind, Tls(world.issue()))
    for uri, hosts in ("spiffe://bank/node/a", []), ("spiffe://shop/client/a", []), ("", [NODE_URI]):
        assert "PERMISSION_DENIED" in await ping_as(world.issue(uri, hosts), peer.endpoint)
    assert not peer.requests
    assert "OK" in await ping_as(world.issue(), peer.endpoint)


@EVERY_CHECK
async def test_calls_of_a_revoked_caller_are_ended_and_rejected(world: World, kind: str) -> None:
    server_tls, caller = Tls(world.issue()), world.make_tls()
    peer, channels = await world.serve_checked(kind, server_tls), world.make_channels(caller)
    call = asyncio.create_task(ping(channels, peer.endpoint, "/a/Hang", seconds=5))
    await peer.hanging.wait()
    await asyncio.to_thread(server_tls.revoke, [caller.identity.key_id])
    for outcome in await call, await ping(channels, peer.endpoint):
        assert outcome.startswith("PERMISSION_DENIED")
        assert "revoked" in outcome
    assert peer.ended.is_set()
    assert await ping(world.make_channels(world.make_tls()), peer.endpoint) == "OK"


@pytest.mark.slow
async def test_heartbeat_stream_of_a_revoked_node_is_ended(world: World) -> None:
    server_tls, caller = Tls(world.issue()), world.make_tls()
    (_, endpoint), (gossip, _) = await world.start_gossip(server_tls), await world.start_gossip(caller)
    with pytest.raises(TransportError, match="revoked"):
        await gossip.watch(endpoint, WATCH, lambda _heartbeat: server_tls.revoke([caller.identity.uri]), 5)


async def test_open_connection_is_useless_after_its_certificate_expires(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = await world.serve_checked("server", Tls(world.issue()))
    async with open_channel(peer.endpoint, world.make_tls().credentials()) as channel:
        method: Any = channel.unary_unary("/a/Ping")
        await method(b"", timeout=DEADLINE_SECONDS)
        monkeypatch.setattr("peerkit.tls.peers.time", SimpleNamespace(time=lambda: time.time() + 31 * 86_400))
        assert "expired" in await method(b"", timeout=DEADLINE_SECONDS).details()


async def test_service_rejects_a_certificate_of_a_ca_that_only_its_server_trusts(world: World) -> None:
    other = World(world.directory.with_name("other"), world.stack)
    peer = await world.serve(other.issue(), tls=world.make_tls())
    assert "trusted" in await ping_as(other.issue(), peer.endpoint)


async def test_server_with_tls_rejects_calls_on_a_plaintext_port(world: World) -> None:
    peer = await world.serve(None, server=new_server(calls_max=10, tls=world.make_tls()))
    assert "UNAUTHENTICATED" in await ping_as(None, peer.endpoint)


# -- an application that embeds repair ---------------------------------------------------------------------------------


@pytest.mark.parametrize("make_server", [grpc.aio.server, lambda: new_server(calls_max=10)], ids=["plain", "ours"])
async def test_repair_service_with_tls_rejects_plaintext_on_any_server(world: World, make_server: Any) -> None:
    server = make_server()
    endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    service = RepairService({"a": MemoryRowStore()}, FixedMembership(endpoint, []), RepairConfig(tls=world.issue()))
    world.stack.push_async_callback(service.stop)
    service.register(server)
    await world.start(server)
    for method in METHODS.values():
        assert "UNAUTHENTICATED" in await ping_as(None, endpoint, method.path)
    with pytest.raises(antientropy.ConfigError, match="plaintext"):
        await service.start()


@pytest.mark.parametrize(("uri", "host"), [("spiffe://shop/client/a", "127.0.0.1"), (NODE_URI, "127.0.0.2")])
async def test_repair_service_does_not_start_with_a_useless_certificate(world: World, uri: str, host: str) -> None:
    config = RepairConfig(tls=world.issue(uri, [host]))
    service = RepairService({"a": MemoryRowStore()}, FixedMembership("127.0.0.1:1", []), config)
    world.stack.push_async_callback(service.stop)
    with pytest.raises(antientropy.ConfigError, match="certificate"):
        await service.start()


async def test_embedded_replicas_repair_over_tls(world: World) -> None:
    configs, stores = [RepairConfig(tls=world.issue()) for _ in range(2)], [MemoryRowStore(), MemoryRowStore()]
    servers = [new_server(calls_max=100, tls=configs[0].credentials()), grpc.aio.server()]
    endpoints = [await listen(servers[i], "127.0.0.1:0", configs[i].credentials()) for i in range(2)]
    for i in range(2):
        stores[i].apply([Row(b"key %d" % i, 1, b"value")])
        service = RepairService({"a": stores[i]}, FixedMembership(endpoints[i], [endpoints[1 - i]]), configs[i])
        service.register(servers[i])
        await world.start(servers[i])
        await world.stack.enter_async_context(service)
    await drain(service.repair("a"))
    assert [store.row_count for store in stores] == [2, 2]


# -- seeds -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seed", "name"),
    [("dns:kvstore:{port}", "kvstore"), ("srv:_g._tcp.kvstore", "kvstore"), ("srv:_g._tcp.kvstore", "*.kvstore.svc")],
)
async def test_seed_from_dns_is_verified_by_its_name(
    world: World, monkeypatch: pytest.MonkeyPatch, seed: str, name: str
) -> None:
    def make_config(*seeds: str) -> GossipConfig:
        # The seed resolves to 127.0.0.1, which is not in the certificate.
        return GossipConfig(cluster_name="shop", listen="localhost:0", seeds=seeds, interval_seconds=0.1, tls=secret)

    async def resolve(_resolver: object, _name: object, kind: str, **_options: object) -> Any:
        records = {"A": ["127.0.0.1"], "AAAA": [], "SRV": [f"0 0 {port} pod-0.kvstore.svc."]}[kind]
        return Answer(dns.rdata.from_text("IN", kind, record) for record in records)

    class Answer(list[Any]):
        qname = "kvstore."

    monkeypatch.setattr("gossiper.seeds_dns.Resolver", type("Resolver", (), {"resolve": resolve}))
    secret = world.issue(hosts=["localhost", name])
    async with AsyncGossiper(make_config()) as first:
        port = first.endpoint.rpartition(":")[2]
        async with asyncio.timeout(DEADLINE_SECONDS), AsyncGossiper(make_config(seed.format(port=port))) as second:
            assert first.endpoint in [member.endpoint for member in second.members()]
