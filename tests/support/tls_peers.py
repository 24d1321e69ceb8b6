"""Servers that record their requests, every kind of caller, and credentials for both that may be invalid."""

import asyncio
import datetime as dt
import ipaddress
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from raw_channels import open_bare_channel

from antientropy.repair.rpc.transport import CallError, GrpcPeerTransport
from antientropy.v1 import repair_pb2
from gossiper.core.model.messages import PROTOCOL_VERSION, GossipDigestAck2, Heartbeat, Sender, WatchRequest
from gossiper.errors import TransportError
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper_tools.kvstore import AsyncKeyValueClient, KeyValueClient
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.nodetool.connection import NodeClient
from gossiper_tools.nodetool.errors import NodetoolError
from peerkit.rpc.admission import require_tls
from peerkit.rpc.channels import Channels
from peerkit.rpc.servers import new_server
from peerkit.tls.ca import create_ca
from peerkit.tls.credentials import Tls
from peerkit.tls.preflight import Pin
from peerkit.tls.secret import MEMBER_NAME, KeyMaterial, derive_key_material, generate_secret
from peerkit.tls.settings import SecuritySettings, load_credentials

DEADLINE_SECONDS = 20.0
NODE_URI = "spiffe://shop/node/server"
CALLER_URI = "spiffe://shop/node/caller"
PUSH = GossipDigestAck2(Sender("shop", PROTOCOL_VERSION, "127.0.0.1:9", 1), ())
WATCH = WatchRequest(Sender("shop", PROTOCOL_VERSION, "127.0.0.1:9", 1), 1, 5)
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

    def make_other(self) -> World:
        """Return a world of the same kind and cluster name, with another CA or secret."""
        return type(self)(self.directory / f"other{next(self._numbers)}", self.stack)

    def issue_outsider(self) -> Path:
        """Return the credentials of another world, whose holder trusts this one, so that only we can reject it."""
        target = self.make_other().issue()
        (target / "ca.crt").write_bytes((self.issue() / "ca.crt").read_bytes())
        return target

    def make_tls(self) -> Tls:
        return load_tls(self.issue(CALLER_URI))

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

    async def serve_checked(self, kind: str, directory: Path) -> Peer:
        """Start a peer whose callers are checked by its ``server``, its ``service`` or ``both``."""
        tls = load_tls(directory)
        server = None if kind == "service" else new_server(calls_max=10, tls=tls)
        return await self.serve(directory, server=server, tls=None if kind == "server" else tls)

    async def start_gossip(self, tls: Tls) -> tuple[GrpcTransport, str]:
        transport = GrpcTransport("127.0.0.1:0", metrics=GossipMetrics(), tls=tls)
        self.stack.push_async_callback(transport.stop, 0)
        return transport, await transport.start(lambda request: Heartbeat(request.sender, 1))


class SecretWorld(World):
    """A world in which everyone has the same secret."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        super().__init__(directory, stack)
        self.secret = generate_secret()

    def issue(self, *args: Any, **options: Any) -> Path:
        """Return a directory with the secret and the files that are derived from it, which have no role or host."""
        target, material = super().issue(*args, **options), derive_key_material([self.secret])
        (target / "secret").write_text(self.secret)
        for name, content in ("ca.crt", material.ca_bundle), ("tls.crt", material.chain), ("tls.key", material.key):
            (target / name).write_bytes(content)
        return target


def make_settings(directory: Path) -> dict[str, Any]:
    """Return the settings that choose the secret or the certificate in ``directory``."""
    return {"secret_file": directory / "secret"} if (directory / "secret").exists() else {"tls": directory}


def load_tls(directory: Path) -> Tls:
    tls = load_credentials(SecuritySettings(**make_settings(directory)))
    assert tls is not None
    return tls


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
    """Call without checking the files in ``directory``, as an attacker would, or in plaintext if it is None."""
    pin = None
    if directory is not None:
        ca_bundle, key, chain = read_files(directory)
        server_name = MEMBER_NAME if (directory / "secret").exists() else endpoint.rpartition(":")[0]
        pin = Pin(KeyMaterial(key, chain, ca_bundle), endpoint, server_name)
    is_socket = endpoint.startswith("unix:")
    async with grpc.aio.insecure_channel(endpoint) if is_socket else open_bare_channel(endpoint, pin) as channel:
        send: Any = channel.unary_unary(method)
        call = send(b"", timeout=DEADLINE_SECONDS)
        return f"{(await call.code()).name}: {await call.details()}"


Call = Callable[[], Awaitable[object]]
CALLERS = (
    *("gossip", "repair", "repair stream", "repair upload", "nodetool"),
    *("client", "client scan", "async client", "async scan"),
)


async def make_call(world: World, caller: str, endpoint: str, directory: Path | None = None) -> Call:
    """Return a function that calls ``endpoint``, using the same client each time."""
    directory = directory or world.issue(CALLER_URI)
    tls, settings, stack = load_tls(directory), make_settings(directory), world.stack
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
    if caller == "nodetool":
        host, _, port = endpoint.rpartition(":")
        node = stack.enter_context(NodeClient(host, int(port), DEADLINE_SECONDS, SecuritySettings(**settings)))
        return lambda: asyncio.to_thread(node.query, "GetNodeInfo")
    if caller.startswith("client"):
        client = stack.enter_context(KeyValueClient(endpoint, **settings))
        return lambda: asyncio.to_thread(lambda: client.put(b"k", b"v") if caller == "client" else list(client.scan()))
    async_client = await stack.enter_async_context(AsyncKeyValueClient(endpoint, **settings))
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


def add_port(server: grpc.aio.Server, tls: Tls | None) -> str:
    """Bind a server as an application would that does not use ``new_server`` and ``listen``."""
    assert tls is not None
    return f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', tls.server_credentials())}"
