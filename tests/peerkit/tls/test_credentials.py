"""Tests how certificates are parsed, loaded and reloaded, and which callers a TLS server admits."""

import logging
import re
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from certificates import Authority

import peerkit.tls.certificates
from peerkit.rpc.health import add_health_and_reflection
from peerkit.rpc.servers import listen, new_server
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.certificates import CertificateTls
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import CLIENT, NODE, OPERATOR

HEALTH_CHECK = "/grpc.health.v1.Health/Check"
DAY_SECONDS = 86_400


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "shop")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Replace the monotonic clock of the credentials with ``clock.now``."""
    fake = SimpleNamespace(now=100.0, time=time.time)
    fake.monotonic = lambda: fake.now
    monkeypatch.setattr(peerkit.tls.certificates, "time", fake)
    return fake


@asynccontextmanager
async def serve(tls: CertificateTls | None, roles: tuple[str, ...] = ("node",)) -> AsyncIterator[str]:
    server = new_server(calls_max=10, tls=tls, roles=roles)
    add_health_and_reflection(server, lambda: "")
    endpoint = await listen(server, "127.0.0.1:0", tls)
    await server.start()
    try:
        yield endpoint
    finally:
        await server.stop(None)


def make_credentials(tls: CertificateTls) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(tls.material.ca_bundle, tls.material.key, tls.material.chain)


async def call(endpoint: str, credentials: grpc.ChannelCredentials) -> grpc.StatusCode:
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.secure_channel(endpoint, credentials, options) as channel:
        try:
            await channel.unary_unary(HEALTH_CHECK, bytes, bytes)(b"", timeout=20)
        except grpc.aio.AioRpcError as error:
            return error.code()
    return grpc.StatusCode.OK


def test_identity_is_parsed_and_hosts_are_canonical(tmp_path: Path) -> None:
    create_ca(tmp_path, "my/shop")
    issue_certificate(tmp_path, tmp_path / "node", "node", name="a b", hosts=["0:0:0:0:0:0:0:1", "LocalHost"])
    identity = CertificateTls(tmp_path / "node").identity
    assert (identity.cluster, identity.role, identity.name) == ("my/shop", "node", "a b")
    assert (str(identity), identity.hosts) == ("spiffe://my%2Fshop/node/a%20b", ("::1", "localhost"))


@pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
def test_missing_or_corrupt_file_is_named(ca: Authority, name: str) -> None:
    directory = ca.issue("node")
    (directory / name).write_text("not PEM")
    with pytest.raises(TlsError, match=name) as error:
        CertificateTls(directory)
    assert "match" not in str(error.value).replace(str(directory), "")
    (directory / name).unlink()
    with pytest.raises(TlsError, match=name):
        CertificateTls(directory)


def test_key_of_another_certificate_is_rejected(ca: Authority) -> None:
    directory = ca.issue("node")
    shutil.copy(ca.issue("other") / "tls.key", directory)
    with pytest.raises(TlsError, match="match"):
        CertificateTls(directory)


def test_certificate_that_peers_would_reject_is_not_loaded(ca: Authority, tmp_path: Path) -> None:
    with pytest.raises(TlsError, match="expired"):
        CertificateTls(ca.issue("old", days=-0.01))
    directory = ca.issue("node")
    shutil.copy(Authority(tmp_path / "other").directory / "ca.crt", directory)
    with pytest.raises(TlsError, match="issuer"):
        CertificateTls(directory)


def test_changed_files_are_reloaded_once_per_second(
    ca: Authority, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    tls = CertificateTls(ca.issue("node", host_id="first"))
    material = tls.material
    assert not caplog.records
    clock.now += 1
    assert tls.material is material
    ca.issue("node", host="127.0.0.2")
    clock.now += 0.5
    assert tls.identity.hosts == ("127.0.0.1",)
    clock.now += 0.5
    assert tls.identity.hosts == ("127.0.0.2",)
    renewed = tls.material
    clock.now += 1
    assert tls.material is renewed is not material


def test_unusable_files_are_logged_once_and_the_old_certificate_is_kept(
    ca: Authority, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    tls = CertificateTls(ca.issue("node", host_id="first"))
    (tls.directory / "tls.key").unlink()
    for _ in range(2):
        clock.now += 1
        assert tls.identity.name == "first"
    assert [record.levelno for record in caplog.records] == [logging.ERROR]


@pytest.mark.parametrize(("days_later", "keyword"), [(350.9999, None), (351.01, "expires"), (366, "expired")])
def test_expiry_is_logged_two_weeks_in_advance(
    ca: Authority, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture, days_later: float, keyword: str | None
) -> None:
    tls = CertificateTls(ca.issue("node", days=365))
    expires_at = CertificateTls(tls.directory).identity.expires_at
    clock.time = lambda: expires_at - (365 - days_later) * DAY_SECONDS
    clock.now += 1
    assert tls.seconds_left == pytest.approx((365 - days_later) * DAY_SECONDS)
    assert len(caplog.records) == (keyword is not None)
    for record in caplog.records:
        assert record.name == CertificateTls.__module__
        assert re.search(f"{tls.directory}/tls.crt.*{keyword}", record.message)


@pytest.mark.parametrize("cluster", ["shop", "bank"])
@pytest.mark.parametrize("role", ["node", "operator", "client"])
async def test_caller_needs_both_the_cluster_and_an_allowed_role(
    ca: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture, cluster: str, role: str
) -> None:
    # Both sides trust both CAs, so the handshake succeeds and only admission control can reject the caller.
    caller_ca = Authority(tmp_path / "caller", cluster)
    directories = ca.issue("server"), caller_ca.issue("caller", role)
    for directory in directories:
        (directory / "ca.crt").write_bytes(b"".join((one.directory / "ca.crt").read_bytes() for one in (ca, caller_ca)))
    server, caller = map(CertificateTls, directories)
    async with serve(server, roles=("node", "operator")) as endpoint:
        status = await call(endpoint, make_credentials(caller))
    is_allowed = cluster == "shop" and role != "client"
    assert status is (grpc.StatusCode.OK if is_allowed else grpc.StatusCode.PERMISSION_DENIED)
    assert (str(caller.identity) in caplog.text) is not is_allowed


async def test_caller_without_a_certificate_is_rejected(ca: Authority) -> None:
    anonymous = grpc.ssl_channel_credentials((ca.directory / "ca.crt").read_bytes())
    async with serve(CertificateTls(ca.issue("server"))) as endpoint:
        assert await call(endpoint, anonymous) is grpc.StatusCode.UNAVAILABLE


async def test_server_presents_a_renewed_certificate(ca: Authority, tmp_path: Path, clock: SimpleNamespace) -> None:
    new_ca = Authority(tmp_path / "new")
    old_caller, new_caller = CertificateTls(ca.issue("caller")), CertificateTls(new_ca.issue("caller"))
    server = CertificateTls(ca.issue("server"))
    async with serve(server) as endpoint:
        assert await call(endpoint, make_credentials(old_caller)) is grpc.StatusCode.OK
        shutil.copytree(new_ca.issue("server", host_id=server.identity.name), server.directory, dirs_exist_ok=True)
        clock.now += 1
        assert await call(endpoint, make_credentials(new_caller)) is grpc.StatusCode.OK
        assert await call(endpoint, make_credentials(old_caller)) is grpc.StatusCode.UNAVAILABLE


def test_role_names_match_existing_certificates() -> None:
    assert (NODE, CLIENT, OPERATOR) == ("node", "client", "operator")


def test_handshake_callback_returns_each_new_certificate_once(
    ca: Authority, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _initial, fetch, **_: fetch)
    tls = CertificateTls(ca.issue("server"))
    fetch: Any = tls.server_credentials()
    assert fetch() is None
    ca.issue("server")
    clock.now += 1
    assert isinstance(fetch(), grpc.ServerCertificateConfiguration)
    assert fetch() is None
