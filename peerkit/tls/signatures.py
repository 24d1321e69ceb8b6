"""Signs data with the key of a TLS certificate, so that peers can forward the data but cannot forge or alter it.

The certificate and its intermediates (see ``peerkit.tls.chains``) are sent along with the signature, all in base64.
"""

from __future__ import annotations

import base64
import json
import time
from functools import lru_cache
from typing import Any, Final

try:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, padding
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "signing with TLS requires the cryptography package: pip install 'gossiper[tls]'", name=error.name
    ) from None

from peerkit.tls.chains import ChainError, get_expiry_time, verify_chain
from peerkit.tls.credentials import CA_FILE, KEY_FILE, Tls, TlsFiles
from peerkit.tls.identity import Identity

#: The maximum number of verified peer certificates to cache. Each uses about 2 kB, and more with intermediates.
_CERTIFICATE_CACHE_SIZE: Final = 4096


class SignatureError(Exception):
    """A signature is missing, invalid or unauthorized. The message gives the specific cause."""


def get_certificate(tls: Tls) -> str:
    """Return this process's certificate chain in the form that accompanies its signatures."""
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
        SignatureError: If the signature is invalid, or if the certificate is untrusted, revoked, expired or
            belongs to another cluster.
    """
    files = tls.current_files()
    der, key, expires_at = _verify_certificate(certificate, files.contents[CA_FILE])
    identity = tls.identify(der)
    if identity is None:
        raise SignatureError("the signer's certificate has no role; check that tls_roles is the same on all nodes")
    seconds_since_expiry = time.time() - expires_at
    if tls.is_revoked(identity) and not historical:
        raise SignatureError(f"the certificate of {identity} has been revoked")
    if seconds_since_expiry > 0 and not historical:
        raise SignatureError(f"the certificate of {identity} expired {seconds_since_expiry:.0f} s ago")
    signed_data = _add_context(tls, purpose, data)
    try:
        key.verify(base64.b64decode(signature, validate=True), signed_data, *_get_signing_arguments(key))
    except (InvalidSignature, ValueError):
        raise SignatureError(f"the signature does not match the certificate of {identity}") from None
    if identity.cluster != files.identity.cluster:
        raise SignatureError(f"the signer {identity} belongs to another cluster")
    return identity


def verify_certificate(tls: Tls, certificate: str) -> Identity:
    """Return the identity in a certificate of this cluster, even if it has since expired or been revoked.

    Raises:
        SignatureError: If the certificate is untrusted, has no role or belongs to another cluster.
    """
    identity = tls.identify(_verify_certificate(certificate, tls.current_files().contents[CA_FILE])[0])
    if identity is None or identity.cluster != tls.identity.cluster:
        raise SignatureError(f"the certificate has no role in cluster {tls.identity.cluster!r}")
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
    """Return the encoded certificate chain and the private key from ``files``."""
    # Loading the files has already used this key in a handshake. Validating an RSA key again would block for 0.3 s.
    key = serialization.load_pem_private_key(files.contents[KEY_FILE], None, unsafe_skip_rsa_key_validation=True)
    return files.encoded_chain, key


@lru_cache(maxsize=_CERTIFICATE_CACHE_SIZE)
def _verify_certificate(certificate: str, ca_bundle: bytes) -> tuple[bytes, Any, float]:
    """Return the signer's DER certificate, its public key and the time at which the chain ``certificate`` expires.

    Raises:
        SignatureError: If the chain is invalid or does not lead to one of the trusted CAs.
    """
    try:
        path = verify_chain(certificate, ca_bundle)
    except ChainError as error:
        raise SignatureError(f"the signer's certificate is invalid: {error}") from None
    return path[0].public_bytes(serialization.Encoding.DER), path[0].public_key(), get_expiry_time(path)
