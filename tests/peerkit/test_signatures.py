"""Tests for every reason to reject a signature or an operator's order."""

from __future__ import annotations

import base64
import datetime as dt
import time
from pathlib import Path

import pytest
from certificates import Authority
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from peerkit.tls.credentials import Tls
from peerkit.tls.identity import Identity
from peerkit.tls.signatures import SignatureError, get_certificate, sign, sign_order, verify_order, verify_signature

DAY_SECONDS = 86_400


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "shop")


@pytest.fixture
def verifier(ca: Authority) -> Tls:
    return Tls(ca.issue("verifier"))


def trust_authorities(directory: Path, *authorities: Authority) -> Tls:
    """Make the credentials in ``directory`` trust all of ``authorities``, and return them."""
    (directory / "ca.crt").write_bytes(b"".join((ca.directory / "ca.crt").read_bytes() for ca in authorities))
    return Tls(directory)


def issue_rsa_certificate(ca: Authority, uris: list[str]) -> tuple[str, str]:
    """Return an RSA certificate for ``uris`` and a signature of ``b"text"``, both created independently of peerkit."""
    key = rsa.generate_private_key(65537, 1024)
    issuer_key = serialization.load_pem_private_key((ca.directory / "ca.key").read_bytes(), None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    issuer = x509.load_pem_x509_certificate((ca.directory / "ca.crt").read_bytes()).subject
    now = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(issuer, issuer, key.public_key(), 1, now, now + dt.timedelta(days=1))
    if uris:
        names = x509.SubjectAlternativeName(map(x509.UniformResourceIdentifier, uris))
        builder = builder.add_extension(names, critical=False)
    certificate = builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)
    signature = key.sign(b"text", padding.PKCS1v15(), hashes.SHA256())
    return base64.b64encode(certificate).decode(), base64.b64encode(signature).decode()


def test_signature_identifies_the_signer(ca: Authority, verifier: Tls) -> None:
    node = Tls(ca.issue("node", host_id="host-1"))
    certificate, signature = sign(node, b"text")
    assert certificate == get_certificate(node)
    assert verify_signature(verifier, certificate, signature, b"text") == Identity(
        "shop", "node", "host-1", ("127.0.0.1",)
    )


def test_rsa_signature_is_accepted(ca: Authority, verifier: Tls) -> None:
    assert verify_signature(verifier, *issue_rsa_certificate(ca, ["spiffe://shop/node/rsa"]), b"text").name == "rsa"


def test_signature_of_another_text_or_key_is_rejected(ca: Authority, verifier: Tls) -> None:
    certificate, signature = sign(Tls(ca.issue("node", host_id="host-1")), b"text")
    with pytest.raises(SignatureError, match="host-1"):
        verify_signature(verifier, certificate, signature, b"other text")
    with pytest.raises(SignatureError, match="host-1"):
        verify_signature(verifier, certificate, sign(verifier, b"text")[1], b"text")


def test_malformed_base64_is_rejected_even_if_it_would_decode_leniently(verifier: Tls) -> None:
    certificate, signature = sign(verifier, b"text")
    for pair in [(f"!{certificate}", signature), (certificate, f"!{signature}"), ("", signature), (certificate, "")]:
        with pytest.raises(SignatureError):
            verify_signature(verifier, *pair, b"text")


@pytest.mark.parametrize(
    "uris", [[], ["spiffe://shop/node"], ["https://shop/node/a"], ["spiffe://shop/node/a", "spiffe://shop/operator/a"]]
)
def test_certificate_without_exactly_one_identity_is_rejected(ca: Authority, verifier: Tls, uris: list[str]) -> None:
    with pytest.raises(SignatureError):
        verify_signature(verifier, *issue_rsa_certificate(ca, uris), b"text")


def test_certificate_of_an_untrusted_ca_is_rejected(ca: Authority, tmp_path: Path) -> None:
    other_ca = Authority(tmp_path / "other", cluster="shop")
    signed = sign(Tls(other_ca.issue("node")), b"text")
    directory = ca.issue("verifier")
    with pytest.raises(SignatureError, match=r"ca\.crt"):
        verify_signature(Tls(directory), *signed, b"text")
    assert verify_signature(trust_authorities(directory, ca, other_ca), *signed, b"text").cluster == "shop"


def test_certificate_of_another_cluster_is_rejected_even_if_its_ca_is_trusted(ca: Authority, tmp_path: Path) -> None:
    other_ca = Authority(tmp_path / "bank", cluster="bank")
    with pytest.raises(SignatureError, match="cluster"):
        verify_signature(
            trust_authorities(ca.issue("verifier"), ca, other_ca), *sign(Tls(other_ca.issue("node")), b"text"), b"text"
        )


def test_expired_certificate_is_accepted_for_three_days(
    ca: Authority, verifier: Tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Tls(ca.issue("node", days=1))
    signed, expires_at = sign(node, b"text"), node.current_files().expires_at
    monkeypatch.setattr(time, "time", lambda: expires_at + 3 * DAY_SECONDS)
    assert verify_signature(verifier, *signed, b"text") == node.identity
    monkeypatch.setattr(time, "time", lambda: expires_at + 3 * DAY_SECONDS + 1)
    with pytest.raises(SignatureError, match="3 days"):
        verify_signature(verifier, *signed, b"text")


def test_order_carries_its_text_and_expiry(ca: Authority, verifier: Tls) -> None:
    order = sign_order(Tls(ca.issue("alice", "operator")), "remove host-1", 1234)
    assert verify_order(verifier, order) == ("remove host-1", 1234)
    for forged in (order.replace("remove host-1", "remove host-2"), order + "5"):
        with pytest.raises(SignatureError):
            verify_order(verifier, forged)


@pytest.mark.parametrize("role", ["node", "client"])
def test_only_an_operator_can_sign_an_order(ca: Authority, verifier: Tls, role: str) -> None:
    with pytest.raises(SignatureError, match=f"/{role}/"):
        verify_order(verifier, sign_order(Tls(ca.issue("mallory", role)), "remove host-1", 1234))


def test_unsigned_order_is_rejected(verifier: Tls) -> None:
    with pytest.raises(SignatureError, match="--operator"):
        verify_order(verifier, "")


def test_certificate_that_only_claims_the_trusted_issuer_is_rejected(
    ca: Authority, verifier: Tls, tmp_path: Path
) -> None:
    forger = Authority(tmp_path / "forger")
    (forger.directory / "ca.crt").write_bytes((ca.directory / "ca.crt").read_bytes())
    with pytest.raises(SignatureError, match=r"ca\.crt"):
        verify_signature(verifier, *issue_rsa_certificate(forger, ["spiffe://shop/operator/a"]), b"text")
