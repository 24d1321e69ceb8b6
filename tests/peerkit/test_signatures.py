"""Tests for every reason to reject a signature."""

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
from foreign_certificates import load_key_pair, sign_unchecked

from peerkit.tls.credentials import Tls
from peerkit.tls.signatures import SignatureError, get_certificate, sign, verify_signature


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
    key = rsa.generate_private_key(65537, 2048)
    issuer_key = serialization.load_pem_private_key((ca.directory / "ca.key").read_bytes(), None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    issuer = x509.load_pem_x509_certificate((ca.directory / "ca.crt").read_bytes()).subject
    now = dt.datetime.now(dt.UTC)
    builder = x509.CertificateBuilder(
        issuer, x509.Name.from_rfc4514_string("CN=rsa"), key.public_key(), 1, now, now + dt.timedelta(days=1)
    )
    if uris:
        names = x509.SubjectAlternativeName(map(x509.UniformResourceIdentifier, uris))
        builder = builder.add_extension(names, critical=False)
    certificate = builder.sign(issuer_key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)
    signature = key.sign(b'["gossiper", "shop", "test"]\ntext', padding.PKCS1v15(), hashes.SHA256())
    return base64.b64encode(certificate).decode(), base64.b64encode(signature).decode()


def test_signature_identifies_the_signer(ca: Authority, verifier: Tls) -> None:
    node = Tls(ca.issue("node", host_id="host-1"))
    certificate, signature = sign(node, "test", b"text")
    assert certificate == get_certificate(node)
    assert verify_signature(verifier, "test", certificate, signature, b"text") == node.identity


def test_rsa_signature_is_accepted(ca: Authority, verifier: Tls) -> None:
    assert (
        verify_signature(verifier, "test", *issue_rsa_certificate(ca, ["spiffe://shop/node/rsa"]), b"text").name
        == "rsa"
    )


def test_signature_of_another_text_or_key_is_rejected(ca: Authority, verifier: Tls) -> None:
    certificate, signature = sign(Tls(ca.issue("node", host_id="host-1")), "test", b"text")
    with pytest.raises(SignatureError, match="host-1"):
        verify_signature(verifier, "test", certificate, signature, b"other text")
    with pytest.raises(SignatureError, match="host-1"):
        verify_signature(verifier, "test", certificate, sign(verifier, "test", b"text")[1], b"text")


def test_malformed_base64_is_rejected_even_if_it_would_decode_leniently(verifier: Tls) -> None:
    certificate, signature = sign(verifier, "test", b"text")
    for pair in [(f"!{certificate}", signature), (certificate, f"!{signature}"), ("", signature), (certificate, "")]:
        with pytest.raises(SignatureError):
            verify_signature(verifier, "test", *pair, b"text")


@pytest.mark.parametrize(
    "uris", [[], ["spiffe://shop/node"], ["https://shop/node/a"], ["spiffe://shop/node/a", "spiffe://shop/operator/a"]]
)
def test_certificate_without_exactly_one_identity_is_rejected(ca: Authority, verifier: Tls, uris: list[str]) -> None:
    with pytest.raises(SignatureError):
        verify_signature(verifier, "test", *issue_rsa_certificate(ca, uris), b"text")


def test_certificate_of_an_untrusted_ca_is_rejected(ca: Authority, tmp_path: Path) -> None:
    other_ca = Authority(tmp_path / "other", cluster="shop")
    signed = sign(Tls(other_ca.issue("node")), "test", b"text")
    directory = ca.issue("verifier")
    with pytest.raises(SignatureError, match=r"ca\.crt"):
        verify_signature(Tls(directory), "test", *signed, b"text")
    assert verify_signature(trust_authorities(directory, ca, other_ca), "test", *signed, b"text").cluster == "shop"


def test_certificate_of_another_cluster_is_rejected_even_if_its_ca_is_trusted(ca: Authority, tmp_path: Path) -> None:
    other_ca = Authority(tmp_path / "bank", cluster="bank")
    signed = sign_unchecked([load_key_pair(other_ca.issue("node"))], "shop", "test", b"text")
    with pytest.raises(SignatureError, match="cluster"):
        verify_signature(trust_authorities(ca.issue("verifier"), ca, other_ca), "test", *signed, b"text")


def test_signature_for_another_purpose_is_rejected(verifier: Tls) -> None:
    with pytest.raises(SignatureError, match="match"):
        verify_signature(verifier, "order", *sign(verifier, "state", b"text"), b"text")


def test_expired_certificate_is_accepted_only_for_historical_statements(
    ca: Authority, verifier: Tls, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Tls(ca.issue("node", days=1))
    signed, expires_at = sign(node, "test", b"text"), node.current_files().expires_at
    monkeypatch.setattr(time, "time", lambda: expires_at)
    assert verify_signature(verifier, "test", *signed, b"text") == node.identity
    monkeypatch.setattr(time, "time", lambda: expires_at + 1)
    with pytest.raises(SignatureError, match="expired"):
        verify_signature(verifier, "test", *signed, b"text")
    assert verify_signature(verifier, "test", *signed, b"text", historical=True) == node.identity


def test_certificate_that_only_claims_the_trusted_issuer_is_rejected(
    ca: Authority, verifier: Tls, tmp_path: Path
) -> None:
    forger = Authority(tmp_path / "forger")
    (forger.directory / "ca.crt").write_bytes((ca.directory / "ca.crt").read_bytes())
    with pytest.raises(SignatureError, match=r"ca\.crt"):
        verify_signature(verifier, "test", *issue_rsa_certificate(forger, ["spiffe://shop/operator/a"]), b"text")
