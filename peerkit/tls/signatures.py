"""Signs data with the key of a TLS certificate, so that peers can forward the data but cannot forge or alter it.

The certificate is sent along with the signature. Both are encoded in base64.
"""

from __future__ import annotations

import base64
import json
import time
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

try:
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, padding
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "signing with TLS requires the cryptography package: pip install 'gossiper[tls]'", name=error.name
    ) from None

from peerkit.tls.credentials import CA_FILE, CERTIFICATE_FILE, KEY_FILE, Tls, TlsFiles
from peerkit.tls.identity import Identity, read_identity

#: How long a signature stays valid after its certificate expires. Nodes remember departed members for this long.
EXPIRY_GRACE_SECONDS: Final = 3 * 86_400
#: The maximum number of verified peer certificates to cache. Each uses about 2 kB.
_CERTIFICATE_CACHE_SIZE: Final = 4096


class SignatureError(Exception):
    """A signature is missing, invalid or unauthorized. The message gives the specific cause."""


def get_certificate(tls: Tls) -> str:
    """Return this process's certificate in the base64 form that accompanies its signatures."""
    return _load_key_pair(tls.current_files())[0]


def sign(tls: Tls, purpose: str, data: bytes) -> tuple[str, str]:
    """Sign ``data`` for one ``purpose`` in this cluster, and return this process's certificate and the signature."""
    certificate, key = _load_key_pair(tls.current_files())
    signature = key.sign(_add_context(tls, purpose, data), *_get_signing_arguments(key))
    return certificate, base64.b64encode(signature).decode()


def verify_signature(
    tls: Tls, purpose: str, certificate: str, signature: str, data: bytes, *, historical: bool = False
) -> Identity:
    """Verify a signature over ``data``.

    Args:
        tls: The credentials to verify against.
        purpose: The purpose that was passed to :func:`sign`.
        certificate: The signer's certificate, as returned by :func:`sign`.
        signature: The signature, as returned by :func:`sign`.
        data: The signed bytes.
        historical: Whether to accept a signer whose certificate has since expired or been revoked.

    Returns:
        The identity of the signer.

    Raises:
        SignatureError: If the signature is invalid, or if the certificate is untrusted, expired too long ago or
            belongs to another cluster.
    """
    files = tls.current_files()
    identity, key, expires_at = _verify_certificate(certificate, files.contents[CA_FILE])
    seconds_since_expiry = time.time() - expires_at
    if tls.is_revoked(identity) and not historical:
        raise SignatureError(f"the certificate of {identity} has been revoked")
    if seconds_since_expiry > EXPIRY_GRACE_SECONDS and not historical:
        raise SignatureError(f"the certificate of {identity} expired {seconds_since_expiry / 86_400:.0f} days ago")
    signed_data = _add_context(tls, purpose, data)
    try:
        key.verify(base64.b64decode(signature, validate=True), signed_data, *_get_signing_arguments(key))
    except (InvalidSignature, ValueError):
        raise SignatureError(f"the signature does not match the certificate of {identity}") from None
    if identity.cluster != files.identity.cluster:
        raise SignatureError(f"the signer {identity} belongs to another cluster")
    return identity


def _add_context(tls: Tls, purpose: str, data: bytes) -> bytes:
    """Return the bytes that are signed, so that a signature is valid for only one cluster and one purpose."""
    return json.dumps(["gossiper", tls.identity.cluster, purpose]).encode() + b"\n" + data


def _get_signing_arguments(key: object) -> tuple[Any, ...]:
    """Return the signing arguments for an ECDSA or RSA key. gRPC supports no other key types."""
    if isinstance(key, ec.EllipticCurvePrivateKey | ec.EllipticCurvePublicKey):
        return (ec.ECDSA(hashes.SHA256()),)
    return padding.PKCS1v15(), hashes.SHA256()


@lru_cache(maxsize=8)
def _load_key_pair(files: TlsFiles) -> tuple[str, Any]:
    """Return the base64-encoded certificate and the private key from ``files``."""
    certificate = x509.load_pem_x509_certificate(files.contents[CERTIFICATE_FILE])
    encoded_certificate = base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode()
    return encoded_certificate, serialization.load_pem_private_key(files.contents[KEY_FILE], None)


@lru_cache(maxsize=_CERTIFICATE_CACHE_SIZE)
def _verify_certificate(certificate: str, ca_bundle: bytes) -> tuple[Identity, Any, float]:
    """Return the identity, the public key and the expiry time of a base64 certificate.

    Raises:
        SignatureError: If the certificate is invalid or was not issued by one of the trusted CAs.
    """
    try:
        der = base64.b64decode(certificate, validate=True)
        parsed_certificate, identity = x509.load_der_x509_certificate(der), read_identity(der)
    except ValueError:
        identity = None
    if identity is None:
        raise SignatureError("the signer's certificate is missing or invalid")
    for ca_certificate in x509.load_pem_x509_certificates(ca_bundle):
        with suppress(InvalidSignature, ValueError, TypeError):
            parsed_certificate.verify_directly_issued_by(ca_certificate)
            return identity, parsed_certificate.public_key(), parsed_certificate.not_valid_after_utc.timestamp()
    raise SignatureError(f"the certificate of {identity} was not issued by any CA in {CA_FILE}")
