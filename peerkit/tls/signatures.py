"""Signs data with the key of a TLS certificate, so that peers can forward the data but cannot forge or alter it.

The certificate is sent along with the signature. Both are encoded in base64.
"""

from __future__ import annotations

import base64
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

from peerkit.tls.credentials import (
    CA_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    OPERATOR,
    Identity,
    Tls,
    TlsFiles,
    parse_identity,
)

#: How long a signature stays valid after its certificate expires. Nodes remember departed members for this long.
EXPIRY_GRACE_SECONDS: Final = 3 * 86_400
#: The maximum number of verified peer certificates to cache. Each uses about 2 kB.
_CERTIFICATE_CACHE_SIZE: Final = 4096


class SignatureError(Exception):
    """A signature is missing, invalid or unauthorized. The message gives the specific cause."""


def get_certificate(tls: Tls) -> str:
    """Return this process's certificate in the base64 form that accompanies its signatures."""
    return _load_key_pair(tls.current_files())[0]


def sign(tls: Tls, data: bytes) -> tuple[str, str]:
    """Sign ``data``, and return this process's certificate and the signature."""
    certificate, key = _load_key_pair(tls.current_files())
    return certificate, base64.b64encode(key.sign(data, *_get_signing_arguments(key))).decode()


def verify_signature(tls: Tls, certificate: str, signature: str, data: bytes) -> Identity:
    """Verify a signature over ``data``.

    Returns:
        The identity of the signer.

    Raises:
        SignatureError: If the signature is invalid, or if the certificate is untrusted, expired too long ago or
            belongs to another cluster.
    """
    files = tls.current_files()
    identity, key, expires_at = _verify_certificate(certificate, files.contents[CA_FILE])
    seconds_since_expiry = time.time() - expires_at
    if seconds_since_expiry > EXPIRY_GRACE_SECONDS:
        raise SignatureError(f"the certificate of {identity} expired {seconds_since_expiry / 86_400:.0f} days ago")
    try:
        key.verify(base64.b64decode(signature, validate=True), data, *_get_signing_arguments(key))
    except (InvalidSignature, ValueError):
        raise SignatureError(f"the signature does not match the certificate of {identity}") from None
    if identity.cluster != files.identity.cluster:
        raise SignatureError(f"the signer {identity} belongs to another cluster")
    return identity


def sign_order(tls: Tls, order: str, generation_max: int) -> str:
    """Sign an operator's order to remove a node, so that members can verify and forward it.

    Args:
        tls: The operator's credentials.
        order: Either "remove HOST_ID" or "assassinate ENDPOINT".
        generation_max: The highest generation, in Unix seconds, that the order applies to. This prevents a replay
            against a node that has since restarted.

    Returns:
        The certificate, the signature and the signed text, separated by spaces.
    """
    text = f"{order} {generation_max}"
    return " ".join((*sign(tls, text.encode()), text))


def verify_order(tls: Tls, signed_order: str) -> tuple[str, int]:
    """Verify an order that :func:`sign_order` produced.

    Returns:
        The order and the highest generation that it applies to.

    Raises:
        SignatureError: If the order was not signed by an operator of this cluster.
    """
    if not signed_order:
        raise SignatureError(
            "with TLS, this request must be signed by an operator; create a certificate with "
            "`gossiper tls client NAME --operator` and pass it to `nodetool --tls DIR`"
        )
    certificate, signature, text = signed_order.split(" ", 2)
    identity = verify_signature(tls, certificate, signature, text.encode())
    if identity.role != OPERATOR:
        raise SignatureError(f"only operators may remove nodes, but the order was signed by {identity}")
    order, _, generation_max = text.rpartition(" ")
    return order, int(generation_max)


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
        parsed_certificate = x509.load_der_x509_certificate(base64.b64decode(certificate, validate=True))
        names = parsed_certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        identity = parse_identity(tuple(str(name.value) for name in names))
    except (ValueError, x509.ExtensionNotFound):
        identity = None
    if identity is None:
        raise SignatureError("the signer's certificate is missing or invalid")
    for ca_certificate in x509.load_pem_x509_certificates(ca_bundle):
        with suppress(InvalidSignature, ValueError, TypeError):
            parsed_certificate.verify_directly_issued_by(ca_certificate)
            return identity, parsed_certificate.public_key(), parsed_certificate.not_valid_after_utc.timestamp()
    raise SignatureError(f"the certificate of {identity} was not issued by any CA in {CA_FILE}")
