"""Decides, for clients and servers alike, whether the certificate at the other end of a connection is acceptable."""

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


def read_peer_certificate(tls: Tls, der: bytes) -> PeerCertificate:
    """Parse a DER certificate that a handshake has verified. One that cannot be parsed has no identity."""
    from cryptography import x509  # noqa: PLC0415 - an optional dependency

    identity = tls.identify(der)
    if identity is None:
        return PeerCertificate(der, None, 0.0)
    certificate = x509.load_der_x509_certificate(der)
    return PeerCertificate(der, identity, certificate.not_valid_after_utc.timestamp())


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
    return ""
