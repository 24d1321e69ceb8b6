"""Tests certificates from other authorities: chains, key types, SPIFFE ids of other forms, expiry and renewal."""

import asyncio
import json
import logging
import ssl
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from certificates import open_raw_channel
from commands import run_nodetool
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from foreign_certificates import KeyPair, issue, issue_ca, make_key_usage, mount_secret
from grpc_health.v1 import health_pb2, health_pb2_grpc
from kv_nodes import InProcessNodes

import antientropy
import peerkit.tls.certificates
from gossiper import AsyncGossiper, ConfigError, GossipConfig
from gossiper.cli.main import main as gossiper_main
from gossiper.v1 import admin_pb2, admin_pb2_grpc
from gossiper.web import WebPage
from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.cli import main as kvstore_main
from peerkit.tls.certificates import CertificateTls
from peerkit.tls.chains import INTERMEDIATES_MAX
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import read_identity

pytestmark = pytest.mark.slow

NODE_URI = "spiffe://shop/node/a"
OPERATOR_URI = "spiffe://shop/operator/mallory"
ACCOUNTS = "spiffe://cluster.local/ns/shop/sa"
ROLES = (f"{ACCOUNTS}/kvstore=shop/node", f"{ACCOUNTS}/web=shop/client", f"{ACCOUNTS}/admin=shop/operator")
HOUR_SECONDS = 3600
ROOT = issue_ca("root")
INTERMEDIATE = issue_ca("intermediate", ROOT)

#: The contents of ``tls.crt`` and the only CA in ``ca.crt``.
Files = tuple[list[KeyPair], KeyPair]


@cache
def get_rsa_key(bits: int) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, bits)


def make_files(issuer: KeyPair = ROOT, **options: Any) -> Files:
    return [issue(issuer, NODE_URI, **options)], issuer


def make_chain(length: int, key: Any = None, uri: str = NODE_URI) -> Files:
    """Return a certificate that has ``length`` intermediates, all of which use ``key`` if it is given."""
    chain = [root := issue_ca("root", key=key)]
    for index in range(length):
        chain.insert(0, issue_ca(f"intermediate {index}", chain[0], key=key))
    return [issue(chain[0], uri, key=key), *chain[:-1]], root


def make_intermediate_files(root: KeyPair) -> Files:
    intermediate = issue_ca("intermediate", root)
    return [issue(intermediate, NODE_URI), intermediate], root


def make_chain_below(intermediate: KeyPair, *others: KeyPair, **options: Any) -> Files:
    return [issue(intermediate, OPERATOR_URI, **options), intermediate, *others], ROOT


def make_config(directory: Path, *seeds: AsyncGossiper, **settings: Any) -> GossipConfig:
    endpoints = tuple(seed.endpoint for seed in seeds)
    return GossipConfig(
        cluster_name="shop", listen="127.0.0.1:0", seeds=endpoints, interval_seconds=0.1, tls=directory, **settings
    )


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.02)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Let the credentials see the time ``clock.hours`` from now, and check for new files on every use."""
    fake = SimpleNamespace(hours=0.0, monotonic=time.monotonic)
    fake.time = lambda: time.time() + fake.hours * HOUR_SECONDS
    monkeypatch.setattr(peerkit.tls.certificates, "time", fake)
    monkeypatch.setattr(peerkit.tls.certificates, "_RELOAD_INTERVAL_SECONDS", 0.0)
    return fake


@pytest.fixture
def verifier(tmp_path: Path, clock: SimpleNamespace) -> CertificateTls:
    return CertificateTls(mount_secret(tmp_path / "verifier", *make_files()))


# -- what works, and what is rejected at the start ---------------------------------------------------------------------

SUPPORTED: dict[str, Callable[[], Files]] = {
    "P-384": lambda: make_files(key=ec.generate_private_key(ec.SECP384R1())),
    "Ed25519 CA": lambda: make_files(issue_ca("root", key=ed25519.Ed25519PrivateKey.generate())),
    "P-521 CA": lambda: make_files(issue_ca("root", key=ec.generate_private_key(ec.SECP521R1()))),
    "RSA with a PSS signature": lambda: make_files(
        issue_ca("root", key=get_rsa_key(2048)),
        key=get_rsa_key(2048),
        rsa_padding=padding.PSS(padding.MGF1(hashes.SHA256()), 32),
    ),
    "intermediate": lambda: make_chain(1),
    "intermediate and root": lambda: ([issue(INTERMEDIATE, NODE_URI), INTERMEDIATE, ROOT], ROOT),
    "intermediate as the trusted CA": lambda: make_files(INTERMEDIATE),
    "longest RSA-4096 chain": lambda: make_chain(INTERMEDIATES_MAX, get_rsa_key(4096)),
}


@pytest.mark.parametrize("kind", SUPPORTED)
async def test_members_with_foreign_certificates_exchange_values(tmp_path: Path, kind: str) -> None:
    directory = mount_secret(tmp_path / "tls", *SUPPORTED[kind]())
    async with AsyncGossiper(make_config(directory)) as a, AsyncGossiper(make_config(directory, a)) as b:
        await b.publish({"color": "red"})
        await wait_until(lambda: (view := a.member(b.endpoint)) and view.alive and view.get("color") == "red")


CLIENT_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
SERVER_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
UNSUPPORTED: dict[str, tuple[Callable[[], Files], str]] = {
    "Ed25519": (lambda: make_files(key=ed25519.Ed25519PrivateKey.generate()), "Ed25519"),
    "Ed448 CA": (lambda: make_files(issue_ca("root", key=ed448.Ed448PrivateKey.generate())), "Ed448"),
    "secp256k1 root": (
        lambda: make_intermediate_files(issue_ca("root", key=ec.generate_private_key(ec.SECP256K1()))),
        "secp256k1",
    ),
    "PSS signature with another salt length": (
        lambda: make_files(
            issue_ca("root", key=get_rsa_key(2048)), rsa_padding=padding.PSS(padding.MGF1(hashes.SHA256()), 20)
        ),
        "salt",
    ),
    "P-521": (lambda: make_files(key=ec.generate_private_key(ec.SECP521R1())), "secp521r1"),
    "RSA-1024": (lambda: make_files(key=get_rsa_key(1024)), "RSA-1024"),
    "RSA-1024 CA": (lambda: make_files(issue_ca("root", key=get_rsa_key(1024))), "RSA-1024"),
    "no server auth": (lambda: make_files(extensions=[CLIENT_ONLY]), "server auth"),
    "no client auth": (lambda: make_files(extensions=[SERVER_ONLY]), "client auth"),
    "no digital signature": (lambda: make_files(extensions=[make_key_usage("key_agreement")]), "digital signature"),
    "not yet valid": (lambda: make_files(hours=(1, 2)), "clock"),
    "expired": (lambda: make_files(hours=(-2, -1)), "expired"),
    "expired CA": (lambda: make_files(issue_ca("old", hours=(-9, -1)), hours=(-2, 9)), "CN=old.*expired"),
    "CA": (lambda: make_files(is_ca=True), "CA:FALSE"),
    "two URIs": (lambda: ([issue(ROOT, NODE_URI, "https://shop")], ROOT), "exactly"),
    "no URI": (lambda: ([issue(ROOT)], ROOT), "exactly"),
    "unmapped id": (lambda: ([issue(ROOT, f"{ACCOUNTS}/kvstore")], ROOT), "tls_roles"),
    "missing intermediate": (lambda: ([issue(INTERMEDIATE, NODE_URI)], ROOT), "intermediate"),
    "too many intermediates": (lambda: make_chain(INTERMEDIATES_MAX + 1), "intermediates"),
}


@pytest.mark.parametrize("kind", UNSUPPORTED)
async def test_unusable_certificate_is_rejected_at_the_start_in_one_line(tmp_path: Path, kind: str) -> None:
    make, keyword = UNSUPPORTED[kind]
    with pytest.raises(ConfigError, match=keyword) as error:
        async with AsyncGossiper(make_config(mount_secret(tmp_path / "tls", *make()))):
            pass
    (problem,) = error.value.problems
    assert "\n" not in problem
    assert len(problem.replace(str(tmp_path), "")) < 250


def test_encrypted_key_is_rejected(verifier: CertificateTls) -> None:
    path = verifier.directory / "tls.key"
    key = serialization.load_pem_private_key(path.read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    path.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    with pytest.raises(TlsError, match="openssl"):
        CertificateTls(verifier.directory)


# -- chains ------------------------------------------------------------------------------------------------------------


def constrain(name: x509.GeneralName) -> KeyPair:
    return issue_ca("constrained", ROOT, extensions=[x509.NameConstraints([name], None)])


LAST_CA = issue_ca("last", ROOT, path_length=0)
INVALID_CHAINS: dict[str, Callable[[], Files]] = {
    "leaf as issuer": lambda: make_chain_below(issue(ROOT, NODE_URI, subject="CN=node")),
    "issuer may not sign certificates": lambda: make_chain_below(
        issue_ca("signer", ROOT, extensions=[make_key_usage("digital_signature")])
    ),
    "path length": lambda: make_chain_below(issue_ca("below", LAST_CA), LAST_CA),
    "host constraint": lambda: make_chain_below(constrain(x509.DNSName("a.test")), hosts=[x509.DNSName("b.test")]),
    "URI constraint": lambda: make_chain_below(constrain(x509.UniformResourceIdentifier("bank"))),
    "forged intermediate": lambda: make_chain_below(issue_ca("intermediate", issue_ca("root"))),
    "forged root in the chain": lambda: make_chain_below(issue_ca("root")),
    "unrelated intermediate": lambda: ([issue(issue_ca("intermediate"), OPERATOR_URI), INTERMEDIATE], ROOT),
    "issued after the intermediate expired": lambda: make_chain_below(issue_ca("old", ROOT, hours=(-9, -8))),
    "padded with intermediates": lambda: make_chain_below(
        *(issue_ca(f"intermediate {index}", ROOT) for index in range(INTERMEDIATES_MAX + 1))
    ),
}


@pytest.mark.parametrize("kind", INVALID_CHAINS)
def test_invalid_chain_is_rejected_at_the_start(tmp_path: Path, kind: str) -> None:
    valid_files = make_chain_below(constrain(x509.DNSName("a.test")), hosts=[x509.DNSName("a.test")])
    assert CertificateTls(mount_secret(tmp_path / "valid", *valid_files)).identity.uri == OPERATOR_URI
    with pytest.raises(TlsError):
        CertificateTls(mount_secret(tmp_path / "invalid", *INVALID_CHAINS[kind]()))


def test_ca_that_was_renewed_with_the_same_key_is_preferred(tmp_path: Path) -> None:
    old = issue_ca("root", hours=(-900, -1))
    chain, renewed = [issue(old, NODE_URI, hours=(-800, 24))], issue_ca("root", key=old.key, hours=(-2, 900))
    assert not CertificateTls(mount_secret(tmp_path / "tls", chain, old, renewed)).rejection_reason


# -- roles -------------------------------------------------------------------------------------------------------------


def test_only_the_single_uri_confers_a_role() -> None:
    for pair in (
        issue(ROOT, subject=f"CN={OPERATOR_URI}", hosts=()),
        issue(ROOT, hosts=[x509.DNSName(OPERATOR_URI)]),
        issue(ROOT, hosts=[x509.RFC822Name(OPERATOR_URI)]),
        issue(ROOT, OPERATOR_URI, NODE_URI),
        issue(ROOT, f"{OPERATOR_URI}/more"),
        issue(ROOT, "spiffe://shop/ns/default"),
    ):
        assert read_identity(pair.der) is None


@pytest.mark.parametrize(
    ("name", "host", "is_covered"),
    [
        ("*.shop.svc", "A.shop.svc", True),
        ("*.shop.svc", "shop.svc", False),
        ("*.shop.svc", "a.b.shop.svc", False),
        ("*.shop", "a.shop", False),
        ("127.0.0.1", "127.0.0.1", False),
        ("*.0.0.1", "127.0.0.1", False),
    ],
)
def test_host_names_are_matched_as_openssl_matches_them(tmp_path: Path, name: str, host: str, is_covered: bool) -> None:
    directory = mount_secret(tmp_path / "tls", *make_files(hosts=[x509.DNSName(name)]))
    assert CertificateTls(directory).identity.covers_host(host) is is_covered
    client_context, server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client_context.load_verify_locations(directory / "ca.crt")
    server_context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=host)
    with nullcontext() if is_covered else pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        for side in (client, server_context.wrap_bio(to_server, to_client, server_side=True), client):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()


def mount_account(directory: Path, account: str) -> Path:
    return mount_secret(directory / account, [issue(INTERMEDIATE, f"{ACCOUNTS}/{account}"), INTERMEDIATE], ROOT)


def test_ids_that_are_not_in_tls_roles_get_no_role(tmp_path: Path) -> None:
    tls = CertificateTls(mount_account(tmp_path, "kvstore"), roles=ROLES)
    assert (tls.identity.cluster, tls.identity.role) == ("shop", "node")
    for uri in (f"{ACCOUNTS}/admin2", f"{ACCOUNTS}/admin/x", "spiffe://other.local/ns/shop/sa/admin", OPERATOR_URI):
        assert tls.find_rejection(issue(ROOT, uri).der, ("node", "client", "operator"))
    assert not tls.find_rejection(issue(ROOT, f"{ACCOUNTS}/admin").der, ("operator",))


@pytest.mark.parametrize(
    ("roles", "keyword"),
    [
        ((f"{ACCOUNTS}/a=node",), "URI=CLUSTER/ROLE"),
        ((f"{ACCOUNTS}/a=shop/root",), "URI=CLUSTER/ROLE"),
        ((f"{ACCOUNTS}/*=shop/node",), "complete"),
        ((f"{ACCOUNTS}/a=shop/node", f"{ACCOUNTS}/a=shop/operator"), "two"),
        ((f"{ACCOUNTS}/a=shop/node", f"{ACCOUNTS}/b=bank/node"), "bank"),
    ],
)
def test_invalid_tls_roles_are_rejected(tmp_path: Path, roles: tuple[str, ...], keyword: str) -> None:
    with pytest.raises(ConfigError, match=keyword):
        make_config(tmp_path, tls_roles=roles)
    with pytest.raises(antientropy.ConfigError, match=keyword):
        antientropy.RepairConfig(tls=tmp_path, tls_roles=roles)
    with pytest.raises(TlsError, match=keyword):
        CertificateTls(tmp_path, roles=roles)


def test_tls_roles_require_tls_and_the_same_cluster(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="tls_roles"):
        GossipConfig(cluster_name="shop", listen="127.0.0.1:0", tls_roles=ROLES)
    with pytest.raises(ConfigError, match="'bank'"):
        GossipConfig(cluster_name="bank", listen="127.0.0.1:0", tls=tmp_path, tls_roles=ROLES)


async def test_store_runs_with_the_ids_of_service_accounts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, web, admin, other = (mount_account(tmp_path, name) for name in ("kvstore", "web", "admin", "other"))
    async with InProcessNodes(tmp_path) as nodes:
        await nodes.start_cluster("a", "b", cluster_name="shop", tls=node, tls_roles=ROLES)
        clients, port = nodes.get_address("a", "clients"), nodes.get_address("a").rpartition(":")[2]
        async with AsyncKeyValueClient(clients, tls=web, tls_roles=ROLES) as client:
            await client.put(b"city", b"Paris")

        async def run_get(directory: Path, *options: str) -> int:
            return await asyncio.to_thread(
                kvstore_main, ["get", "city", f"--node={clients}", f"--tls={directory}", *options]
            )

        result = await run_nodetool(capsys, f"--tls={admin}", f"--tls-roles={','.join(ROLES)}", "status", port=port)
        assert result.status == 0, result
        assert (await run_get(web, f"--tls-roles={','.join(ROLES)}"), capsys.readouterr().out) == (0, "Paris\n")
        assert await run_get(other, f"--tls-roles={ROLES[0]},{ACCOUNTS}/other=shop/client") != 0
        assert "Paris" not in capsys.readouterr().out
        monkeypatch.setenv("GOSSIPER_TLS", str(admin))
        monkeypatch.setenv("GOSSIPER_TLS_ROLES", ",".join(ROLES))
        assert (await run_nodetool(capsys, "repair", port=port)).status == 0
        assert (await run_nodetool(capsys, f"--tls={web}", "status", port=port)).status != 0


# -- expiry and renewal ------------------------------------------------------------------------------------------------


def request_page(member: AsyncGossiper, path: str) -> tuple[str, str]:
    statuses: list[str] = []
    environ = {"PATH_INFO": path, "REQUEST_METHOD": "GET", "HTTP_HOST": "127.0.0.1"}
    start_response: Any = lambda status, _: statuses.append(status)  # noqa: E731
    body = b"".join(WebPage(member)(environ, start_response))
    return statuses[0][:3], body.decode()


@pytest.mark.parametrize("expiring", ["certificate", "intermediate", "root"])
async def test_member_is_not_ready_from_expiry_until_renewal(
    tmp_path: Path, clock: SimpleNamespace, expiring: str
) -> None:
    hours = {"certificate": (-1, 24), "intermediate": (-1, 24), "root": (-1, 24), expiring: (-1, 1)}
    root = issue_ca("root", hours=hours["root"])
    intermediate = issue_ca("intermediate", root, hours=hours["intermediate"])
    leaf = issue(intermediate, NODE_URI, hours=hours["certificate"])
    directory = mount_secret(tmp_path / "tls", [leaf, intermediate], root)
    # The root is renewed with the same key, so that the operator's certificate stays valid.
    new_root = issue_ca("root", key=root.key)
    operator = mount_secret(tmp_path / "operator", [issue(new_root, OPERATOR_URI)], new_root)
    async with InProcessNodes(tmp_path) as nodes:
        member = (await nodes.start("a", cluster_name="shop", tls=directory)).gossiper

        async def get_reports() -> tuple[list[bool], list[str]]:
            """Return the readiness and the reason according to each interface."""
            async with open_raw_channel(nodes.get_address("a", "clients"), CertificateTls(operator)) as link:
                stub: Any = health_pb2_grpc.HealthStub(link)
                health = await stub.Check(health_pb2.HealthCheckRequest(), timeout=20)
            # nodetool would reject the expired node, so this channel does not check it.
            async with open_raw_channel(member.endpoint, CertificateTls(operator)) as link:
                stub = admin_pb2_grpc.GossipAdminServiceStub(link)
                info = await stub.GetNodeInfo(admin_pb2.GetNodeInfoRequest(), timeout=20)
            status, body = await asyncio.to_thread(request_page, member, "/readyz")
            verdicts = [health.status == health_pb2.HealthCheckResponse.SERVING, info.serving, status == "200"]
            return verdicts, [member.not_ready_reason(), info.health_reason, body]

        await wait_until(lambda: not member.not_ready_reason())
        clock.hours = 2
        verdicts, reasons = await get_reports()
        assert not any(verdicts)
        assert all(expiring in reason.replace(str(tmp_path), "") and "expired" in reason for reason in reasons)
        assert (await asyncio.to_thread(request_page, member, "/healthz"))[0] == "200"  # A restart would not help.
        mount_secret(directory, *make_files(new_root))
        assert all((await get_reports())[0])


@pytest.mark.parametrize("uri", ["spiffe://bank/node/a", "spiffe://shop/operator/a"])
def test_renewal_for_another_cluster_or_role_is_rejected(
    verifier: CertificateTls, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture, uri: str
) -> None:
    mount_secret(verifier.directory, [issue(ROOT, uri, hours=(-1, 48))], ROOT)
    assert verifier.identity.uri == verifier.identity.uri == NODE_URI
    (message,) = caplog.messages
    assert uri in message
    clock.hours = 25
    assert uri in verifier.rejection_reason


def test_renewal_for_another_host_is_rejected(verifier: CertificateTls, caplog: pytest.LogCaptureFixture) -> None:
    verifier.check_node("127.0.0.1:7000")
    mount_secret(verifier.directory, [issue(ROOT, NODE_URI, hosts=[x509.DNSName("elsewhere")])], ROOT)
    assert verifier.identity.covers_host("127.0.0.1")
    assert "127.0.0.1" in caplog.text


def test_renewal_may_change_the_name(verifier: CertificateTls) -> None:
    mount_secret(verifier.directory, [issue(ROOT, "spiffe://shop/node/b")], ROOT)
    assert verifier.identity.name == "b"


def test_renewal_from_an_issuer_whose_clock_is_ahead_is_loaded_once_it_is_valid(
    verifier: CertificateTls, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    old_key_id = verifier.identity.key_id
    mount_secret(verifier.directory, *make_files(hours=(0, 24)))
    clock.hours = -0.1
    assert verifier.identity.key_id == verifier.identity.key_id == old_key_id
    assert len(caplog.records) == 1
    clock.hours = 0
    assert verifier.identity.key_id != old_key_id


@pytest.mark.parametrize("lifetime_hours", [1, 24, 90 * 24])
def test_certificate_that_is_renewed_on_schedule_causes_no_warning(
    tmp_path: Path, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture, lifetime_hours: int
) -> None:
    root = issue_ca("root", hours=(-1, 87_600))
    tls = CertificateTls(mount_secret(tmp_path / "tls", *make_files(root, hours=(0, lifetime_hours))))
    for fraction, levels in ((0.8, []), (0.95, [logging.WARNING]), (0.96, [logging.WARNING])):
        clock.hours = fraction * lifetime_hours
        assert not tls.rejection_reason
        assert [record.levelno for record in caplog.records] == levels


# -- gossiper tls node -------------------------------------------------------------------------------------------------


def test_node_certificate_can_have_a_wildcard_and_a_new_identity(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def issue_node(*arguments: str) -> CertificateTls:
        capsys.readouterr()
        assert gossiper_main(["tls", "node", "*.shop.internal", "--output=json", *arguments]) == 0
        return CertificateTls(Path(json.loads(capsys.readouterr().out)["directory"]))

    monkeypatch.chdir(tmp_path)
    assert gossiper_main(["tls", "init", "shop"]) == 0
    identity = issue_node().identity
    assert identity.covers_host("db-1.shop.internal")
    assert issue_node().identity.uri == identity.uri
    assert issue_node("--name=other").identity.uri != identity.uri
    for arguments in (["*.shop"], ["a*.shop.internal"], [".."]):
        assert gossiper_main(["tls", "node", *arguments]) != 0
