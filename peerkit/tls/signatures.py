"""Texts that are signed with the keys of certificates: others can pass them on, but not make or change them.

The certificate travels with the signature, both as base64.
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
        "TLS needs the package cryptography to sign with: pip install 'gossiper[tls]'", name=error.name
    ) from None

from peerkit.tls.credentials import AUTHORITY, CERTIFICATE, KEY, OPERATOR, Files, Identity, Tls, identity_in

#: What was signed before a certificate expired is believed for so long: until then others remember who has left.
EXPIRED_SECONDS_MAX: Final = 3 * 86_400
#: Certificates of others that are kept ready, at some 2 kB each.
_OWNERS_MAX: Final = 4096


class SignatureError(Exception):
    """A signature proves nothing; the message says why."""


def certificate_of(tls: Tls) -> str:
    """The certificate of this process, as it travels with its signatures."""
    return _own(tls.newest())[0]


def sign(tls: Tls, text: bytes) -> tuple[str, str]:
    """The certificate of this process, and its signature under ``text``."""
    certificate, key = _own(tls.newest())
    return certificate, base64.b64encode(key.sign(text, *_algorithm(key))).decode()


def signer(tls: Tls, certificate: str, signature: str, text: bytes) -> Identity:
    """Who has signed ``text``.

    Raises:
        SignatureError: nobody with a certificate of this cluster.
    """
    files = tls.newest()
    identity, key, expires_at = _owner(certificate, files.contents[AUTHORITY])
    expired_seconds = time.time() - expires_at
    if expired_seconds > EXPIRED_SECONDS_MAX:
        raise SignatureError(f"the certificate of {identity} expired {expired_seconds / 86_400:.0f} days ago")
    try:
        key.verify(base64.b64decode(signature, validate=True), text, *_algorithm(key))
    except (InvalidSignature, ValueError):
        raise SignatureError(f"{identity} has not signed this") from None
    if identity.cluster != files.identity.cluster:
        raise SignatureError(f"{identity} is of another cluster")
    return identity


def sign_order(tls: Tls, order: str, until: int) -> str:
    """What an operator wants, for members to pass on: "remove HOST_ID" or "assassinate ENDPOINT".

    It ends generations up to the second ``until``, so nobody can use it later against a node that came back.
    """
    text = f"{order} {until}"
    return " ".join((*sign(tls, text.encode()), text))


def order_in(tls: Tls, signed: str) -> tuple[str, int]:
    """What an operator has signed, and ``until``.

    Raises:
        SignatureError: it was no operator of this cluster.
    """
    if not signed:
        raise SignatureError(
            "with TLS an operator has to sign this; give `nodetool --tls DIR` a certificate of "
            "`gossiper tls client NAME --operator`"
        )
    certificate, signature, text = signed.split(" ", 2)
    who = signer(tls, certificate, signature, text.encode())
    if who.role != OPERATOR:
        raise SignatureError(f"only operators remove others, not {who}")
    order, _, until = text.rpartition(" ")
    return order, int(until)


def _algorithm(key: object) -> tuple[Any, ...]:
    """How keys of this kind sign; gRPC takes no others."""
    if isinstance(key, ec.EllipticCurvePrivateKey | ec.EllipticCurvePublicKey):
        return (ec.ECDSA(hashes.SHA256()),)
    return padding.PKCS1v15(), hashes.SHA256()


@lru_cache(maxsize=8)
def _own(files: Files) -> tuple[str, Any]:
    """Certificate and key."""
    certificate = x509.load_pem_x509_certificate(files.contents[CERTIFICATE])
    encoded = base64.b64encode(certificate.public_bytes(serialization.Encoding.DER)).decode()
    return encoded, serialization.load_pem_private_key(files.contents[KEY], None)


@lru_cache(maxsize=_OWNERS_MAX)
def _owner(certificate: str, authorities: bytes) -> tuple[Identity, Any, float]:
    """Who a certificate is for, the public key, and when it expires.

    Raises:
        SignatureError: it is none, or not from one of the authorities.
    """
    try:
        loaded = x509.load_der_x509_certificate(base64.b64decode(certificate, validate=True))
        names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        identity = identity_in(tuple(str(name.value) for name in names))
    except (ValueError, x509.ExtensionNotFound):
        identity = None
    if identity is None:
        raise SignatureError("it is not signed")
    for authority in x509.load_pem_x509_certificates(authorities):
        with suppress(InvalidSignature, ValueError, TypeError):
            loaded.verify_directly_issued_by(authority)
            return identity, loaded.public_key(), loaded.not_valid_after_utc.timestamp()
    raise SignatureError(f"no authority in {AUTHORITY} has made the certificate of {identity}")
