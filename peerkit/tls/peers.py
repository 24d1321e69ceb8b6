"""Decides whether the certificate at the other end of a connection is acceptable. Clients and servers share the rule."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from peerkit.tls.credentials import Tls
from peerkit.tls.identity import Identity, format_identity_uri


@dataclass(frozen=True, slots=True)
class PeerCertificate:
    """The certificate that a peer presented in a TLS handshake."""

    der: bytes
    identity: Identity | None
    expires_at: float
    """The end of the validity period, in seconds since the epoch."""
    is_ca: bool


def read_peer_certificate(tls: Tls, der: bytes) -> PeerCertificate:
    """Parse a DER certificate that a handshake has verified. One that cannot be parsed has no identity."""
    from cryptography import x509  # noqa: PLC0415 - an optional dependency

    identity = tls.identify(der)
    if identity is None:
        return PeerCertificate(der, None, 0.0, is_ca=False)
    certificate = x509.load_der_x509_certificate(der)
    is_ca = any(isinstance(item.value, x509.BasicConstraints) and item.value.ca for item in certificate.extensions)
    return PeerCertificate(der, identity, certificate.not_valid_after_utc.timestamp(), is_ca)


def find_rejection(
    tls: Tls, certificate: PeerCertificate, roles: Sequence[str], *, allows_revoked: bool = False
) -> str:
    """Return the reason to reject a peer that must have one of ``roles`` in our cluster, or "" if there is none."""
    identity, cluster = certificate.identity, tls.identity.cluster
    if identity is None or identity.cluster != cluster or identity.role not in roles:
        expected = " or ".join(f"{format_identity_uri(cluster, role, '')}..." for role in roles)
        return f"the certificate is for {identity or 'no identity'}, but only {expected} is accepted"
    if tls.is_revoked(identity) and not allows_revoked:
        return f"the certificate of {identity} has been revoked"
    if time.time() > certificate.expires_at:
        return f"the certificate of {identity} has expired"
    if certificate.is_ca:  # Callers pin a server's certificate, and would then trust everything that it has issued.
        return f"the certificate of {identity} is a CA certificate; issue one with CA:FALSE"
    return ""
