"""Tests for members that authenticate each other with mutual TLS over real connections."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from certificates import Authority, open_raw_channel
from raw_channels import open_bare_channel

from gossiper import AsyncGossiper, ConfigError, GossipConfig, JoinError, LocalStateError
from gossiper.core.model.messages import (
    PROTOCOL_VERSION,
    EndpointState,
    GossipDigestAck2,
    Heartbeat,
    Reply,
    Request,
    Sender,
    WatchRequest,
)
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper.v1 import gossip_pb2
from gossiper.wire import codec
from peerkit.rpc.options import CHANNEL_OPTIONS, merge_options
from peerkit.tls.ca import create_ca
from peerkit.tls.certificates import CertificateTls

DEADLINE_SECONDS = 30.0


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def make_config(tls: Path | None, *seeds: AsyncGossiper, **settings: object) -> GossipConfig:
    return GossipConfig(
        cluster_name="shop",
        listen="127.0.0.1:0",
        seeds=tuple(seed.endpoint for seed in seeds),
        interval_seconds=0.1,
        tls=tls,
        **settings,  # type: ignore[arg-type]
    )


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not condition():
            await asyncio.sleep(0.02)


def count_alive(member: AsyncGossiper) -> int:
    return sum(view.alive for view in member.members())


async def test_members_with_certificates_discover_each_other(authority: Authority) -> None:
    async with (
        AsyncGossiper(make_config(authority.issue("a"))) as a,
        AsyncGossiper(make_config(authority.issue("b"), a)) as b,
    ):
        await wait_until(lambda: count_alive(a) == count_alive(b) == 2)
        seconds_left = next(s.value for s in a.metrics.samples() if s.name == "gossiper_certificate_seconds_left")
        assert 29 * 86_400 < seconds_left < 30 * 86_400


def make_credentials(directory: Path, trusted: Path | None = None) -> grpc.ChannelCredentials:
    """Build channel credentials without validating the certificate, as an attacker would."""
    ca_file = (directory if trusted is None else trusted) / "ca.crt"
    return grpc.ssl_channel_credentials(
        *(path.read_bytes() for path in (ca_file, directory / "tls.key", directory / "tls.crt"))
    )


def connect(target: str, credentials: grpc.ChannelCredentials | None) -> grpc.aio.Channel:
    if credentials is None:
        return open_bare_channel(target)
    return grpc.aio.secure_channel(target, credentials, merge_options(CHANNEL_OPTIONS))


async def send_echo(target: str, certificate: grpc.ChannelCredentials | None, sender: str, generation: int) -> str:
    """Send an ECHO that claims to be from ``sender``, and return "answered" or the gRPC error."""
    async with connect(target, certificate) as channel:
        echo: Any = channel.unary_unary("/gossiper.v1.GossipService/Echo")
        request = gossip_pb2.EchoRequest(
            sender=gossip_pb2.Sender(
                cluster_name="shop", protocol_version=PROTOCOL_VERSION, endpoint=sender, generation=generation
            )
        )
        try:
            await echo(request.SerializeToString(), timeout=DEADLINE_SECONDS)
        except grpc.aio.AioRpcError as error:
            return f"{error.code().name} {error.details()}"
        return "answered"


async def test_missing_certificate_and_wrong_role_are_rejected(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    foreign = make_credentials(Authority(tmp_path / "foreign").issue("b"), authority.directory)
    async with (
        AsyncGossiper(make_config(authority.issue("a"))) as a,
        AsyncGossiper(make_config(authority.issue("b"), a)) as b,
    ):
        await wait_until(lambda: count_alive(a) == 2)
        claimed_sender = b.endpoint, b.generation
        assert await send_echo(a.endpoint, make_credentials(authority.directory / "b"), *claimed_sender) == "answered"
        # These credentials fail the TLS handshake.
        for bad_credentials in (
            None,
            grpc.ssl_channel_credentials((authority.directory / "ca.crt").read_bytes()),
            foreign,
            make_credentials(authority.issue("old", days=-0.01)),
        ):
            assert (await send_echo(a.endpoint, bad_credentials, *claimed_sender)).startswith("UNAVAILABLE")
        # This certificate passes the handshake, but has the wrong role.
        outcome = await send_echo(a.endpoint, make_credentials(authority.issue("web", "client")), *claimed_sender)
        assert outcome.startswith("PERMISSION_DENIED")
        assert "/client/web" in outcome
        await wait_until(lambda: "/client/web" in caplog.text)


async def test_heartbeat_stream_requires_a_node_certificate(authority: Authority) -> None:
    requests: list[Request] = []

    def handler(request: Request) -> Reply:
        requests.append(request)
        return Heartbeat(request.sender, 1)

    server = GrpcTransport("127.0.0.1:0", metrics=GossipMetrics(), tls=CertificateTls(authority.issue("a")))
    endpoint = await server.start(handler)
    data = codec.encode(WatchRequest(Sender("shop", PROTOCOL_VERSION, "127.0.0.1:9", 1), 1, 1))

    async def read_first_heartbeat(tls: Path | None) -> str:
        async with connect(endpoint, None if tls is None else make_credentials(tls)) as channel:
            watch: Any = channel.unary_stream("/gossiper.v1.GossipService/Watch")
            try:
                await watch(data, timeout=DEADLINE_SECONDS).read()
            except grpc.aio.AioRpcError as error:
                return error.code().name
            return "OK"

    try:
        assert await read_first_heartbeat(None) == "UNAVAILABLE"
        assert await read_first_heartbeat(authority.issue("web", "client")) == "PERMISSION_DENIED"
        assert await read_first_heartbeat(authority.issue("b")) == "OK"
    finally:
        await server.stop(0)
    assert len(requests) == 1


@pytest.mark.slow
async def test_certificate_problems_are_reported_at_startup(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for tls, keyword in (
        (tmp_path, "ca.crt"),
        (authority.issue("old", days=-0.01), "expired"),
        (Authority(tmp_path / "bank", "bank").issue("a"), "spiffe://bank/node/"),
        (authority.issue("web", "client"), "spiffe://shop/client/web"),
        (authority.issue("far", host="10.0.0.9"), "10.0.0.9"),
    ):
        with pytest.raises((ConfigError, LocalStateError), match=keyword):
            await AsyncGossiper(make_config(tls)).start()
    # These problems only appear on contact with a peer, which trusts a different CA or does not use TLS.
    foreign = Authority(tmp_path / "foreign").issue("b")
    for other, keyword in (
        (authority.issue("a"), "rejected"),
        (None, "plaintext"),
    ):
        async with AsyncGossiper(make_config(other, plaintext=other is None)) as a:
            async with AsyncGossiper(make_config(foreign, a)) as b:
                with pytest.raises(JoinError, match=keyword):
                    await b.wait_joined()
            await wait_until(lambda: any(a.endpoint in line and keyword in line for line in caplog.messages))  # noqa: B023 - awaited within the iteration


async def test_endpoints_outside_allowed_networks_are_ignored() -> None:
    """By default, a member on a loopback address accepts only other loopback endpoints."""
    for allowed, is_known in ((), False), (("127.0.0.0/8", "10.0.0.0/8"), True):
        async with AsyncGossiper(make_config(None, allowed_networks=allowed)) as a:
            sender = Sender("shop", PROTOCOL_VERSION, "127.0.0.1:9", 1)
            state = EndpointState("10.0.0.9:7000", a.generation, 100, 1, 0, 0)
            async with open_raw_channel(a.endpoint, a.credentials) as channel:
                push: Any = channel.unary_unary("/gossiper.v1.GossipService/Deliver")
                await push(codec.encode(GossipDigestAck2(sender, (state,))), timeout=DEADLINE_SECONDS)
            assert (a.member("10.0.0.9:7000") is not None) == is_known
            assert a.metrics.value("gossiper_refused_entries_total", reason="not_allowed") == (not is_known)


@pytest.mark.slow
async def test_new_certificates_are_used_without_a_restart(authority: Authority) -> None:
    """Running members adopt new certificates, including during a CA rotation (trust both, reissue, drop the old CA)."""
    trusted = authority.directory / "ca.crt"
    a_tls, b_tls = authority.issue("a"), authority.issue("b")
    old = make_credentials(b_tls)
    async with AsyncGossiper(make_config(a_tls)) as a, AsyncGossiper(make_config(b_tls, a)) as b:
        create_ca(authority.directory, "shop", renew=True)
        ca_bundle = trusted.read_bytes()
        for tls in authority.issue("a"), authority.issue("b"):
            assert (tls / "ca.crt").read_bytes() == ca_bundle
        await wait_until(lambda: count_alive(a) == count_alive(b) == 2)
        pem_footer = b"-----END CERTIFICATE-----\n"
        trusted.write_bytes(ca_bundle.partition(pem_footer)[0] + pem_footer)
        for tls in a_tls, b_tls:
            shutil.copy(trusted, tls)
        a_credentials, b_credentials = a.credentials, b.credentials
        assert a_credentials is not None
        assert b_credentials is not None
        await wait_until(
            lambda: a_credentials.material.ca_bundle == b_credentials.material.ca_bundle == trusted.read_bytes()
        )
        async with AsyncGossiper(make_config(authority.issue("c"), a)) as c:  # This node trusts only the new CA.
            await wait_until(lambda: count_alive(a) == count_alive(b) == count_alive(c) == 3)
            assert (await send_echo(a.endpoint, old, b.endpoint, b.generation)).startswith("UNAVAILABLE")
