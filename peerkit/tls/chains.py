"""Encodes and verifies certificate chains, and checks that gRPC can use a certificate's key.

An encoded chain is a comma-separated list of base64 DER certificates. The holder's certificate comes first, and the
intermediate certificate authorities (CAs) follow it.
"""

from __future__ import annotations

import base64
import datetime as dt
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import verification

#: The maximum number of intermediate CAs in a chain, which bounds the work that a peer's chain can cause.
INTERMEDIATES_MAX: Final = 3
#: The maximum size of an encoded chain. It fits in a gossip value, and holds four ordinary RSA-4096 certificates.
CHAIN_BYTES_MAX: Final = 8 * 1024
_RSA_BITS_MIN: Final = 2048
#: The errors that ``cryptography`` raises for a malformed certificate. Some occur only when a field is accessed.
PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    KeyError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


class ChainError(Exception):
    """A certificate chain is invalid or untrusted. The message is a clause that states the cause."""


def encode_chain(certificates: Sequence[x509.Certificate]) -> str:
    """Return the encoded form of the certificates in ``tls.crt``. A root is omitted, because verifiers have it."""
    leaf, *issuers = certificates
    chain = [leaf, *(issuer for issuer in issuers if issuer.subject != issuer.issuer)]
    return ",".join(base64.b64encode(certificate.public_bytes(Encoding.DER)).decode() for certificate in chain)


def verify_chain(encoded_chain: str, ca_bundle: bytes) -> list[x509.Certificate]:
    """Verify that a chain leads to a trusted CA, and that all of its certificates are valid at one common time.

    That time need not be the present, so the result can be cached and the caller must check the dates.

    Args:
        encoded_chain: The chain, as returned by :func:`encode_chain`. It may come from a peer.
        ca_bundle: The PEM certificates of the trusted CAs.

    Returns:
        The path from the holder's certificate to the trusted CA. Of several paths, this is the one that expires last.

    Raises:
        ChainError: If the chain is too long, malformed or untrusted, if it violates a constraint of one of its CAs, or
            if the holder's key is not supported.
    """
    if len(encoded_chain) > CHAIN_BYTES_MAX or encoded_chain.count(",") > INTERMEDIATES_MAX:
        raise ChainError(
            f"the chain is too long: expected at most {INTERMEDIATES_MAX} intermediates and {CHAIN_BYTES_MAX} bytes in "
            f"base64, got {encoded_chain.count(',')} and {len(encoded_chain)}"
        )
    paths, problem = [], "its issuer is not in ca.crt, and no intermediate in tls.crt leads to a CA that is"
    try:
        chain = [
            x509.load_der_x509_certificate(base64.b64decode(text, validate=True)) for text in encoded_chain.split(",")
        ]
        _check_key(chain[0])
        issuer_names = [certificate.issuer for certificate in chain]
        for anchor in _load_bundle(ca_bundle):
            if anchor.subject in issuer_names:
                try:
                    paths.append(_build_path(chain, anchor))
                except verification.VerificationError as error:
                    problem = f"it has no valid path to a CA in ca.crt ({_describe_error(error)})"
    except PARSE_ERRORS:
        raise ChainError("it is missing or malformed") from None
    if not paths:
        raise ChainError(problem)
    return max(paths, key=get_expiry_time)


def get_expiry_time(path: Sequence[x509.Certificate]) -> float:
    """Return the Unix time at which the first certificate in ``path`` expires."""
    return min(certificate.not_valid_after_utc.timestamp() for certificate in path)


def is_authority(certificate: x509.Certificate) -> bool:
    """Return True if ``certificate`` may issue other certificates."""
    return any(isinstance(item.value, x509.BasicConstraints) and item.value.ca for item in certificate.extensions)


def get_uris(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the subject alternative names of ``certificate``."""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            return extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    return []


def _check_key(certificate: x509.Certificate) -> None:
    # gRPC loads Ed25519 and P-521 keys, but then fails every handshake without giving a reason.
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_usable, key_type = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1), f"ECDSA {key.curve.name}"
    elif certificate.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSASSA_PSS:
        is_usable, key_type = False, "RSA-PSS"
    elif isinstance(key, rsa.RSAPublicKey):
        is_usable, key_type = key.key_size >= _RSA_BITS_MIN, f"RSA-{key.key_size}"
    else:
        is_usable, key_type = False, type(key).__name__.removesuffix("PublicKey")
    if not is_usable:
        raise ChainError(
            f"{key_type} keys are not supported; use ECDSA P-256 or P-384, or RSA with at least {_RSA_BITS_MIN} bits"
        )
    usages = [item.value for item in certificate.extensions if isinstance(item.value, x509.KeyUsage)]
    if usages and not usages[0].digital_signature:
        raise ChainError("its key usage does not include `digital signature`")


@lru_cache(maxsize=8)
def _load_bundle(ca_bundle: bytes) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(ca_bundle)


def _build_path(chain: list[x509.Certificate], anchor: x509.Certificate) -> list[x509.Certificate]:
    # The library always checks signatures, algorithms, the CA flag, path lengths, name constraints and unknown critical
    # extensions. Its default policies add rules of the web, such as key identifiers, that private CAs do not follow.
    issuer_policy = (
        verification.ExtensionPolicy.permit_all()
        .require_present(x509.BasicConstraints, verification.Criticality.AGNOSTIC, None)
        .may_be_present(x509.KeyUsage, verification.Criticality.AGNOSTIC, _check_issuer_usage)
    )
    valid_at = max(certificate.not_valid_before_utc for certificate in chain)
    verifier = (
        verification.PolicyBuilder()
        .store(verification.Store([anchor if anchor.not_valid_before_utc <= valid_at else _backdate(anchor)]))
        .time(valid_at)
        .extension_policies(ca_policy=issuer_policy, ee_policy=verification.ExtensionPolicy.permit_all())
        .build_client_verifier()
    )
    return [*verifier.verify(chain[0], chain[1:]).chain[:-1], anchor]


@lru_cache(maxsize=8)
def _backdate(anchor: x509.Certificate) -> x509.Certificate:
    """Return a stand-in for a CA certificate that was renewed with the same key after it had issued a chain.

    A trust anchor is only a name and a key (RFC 5280, section 6.1.1), but the library also checks its dates. It does
    not check the anchor's own signature.
    """
    builder = x509.CertificateBuilder(
        anchor.issuer,
        anchor.subject,
        anchor.public_key(),
        anchor.serial_number,
        dt.datetime(1970, 1, 1),  # noqa: DTZ001 - the constructor expects naive times in UTC
        anchor.not_valid_after_utc.replace(tzinfo=None),
        list(anchor.extensions),
    )
    return builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())


def _describe_error(error: verification.VerificationError) -> str:
    text = str(error).rpartition("exhausted: ")[2]
    if text.startswith("Forbidden"):  # The library's message is a dump of an ASN.1 structure.
        return "a CA must use ECDSA P-256, P-384 or P-521, or RSA, with SHA-256, SHA-384 or SHA-512"
    return text


def _check_issuer_usage(_policy: object, _certificate: x509.Certificate, usage: x509.KeyUsage | None) -> None:
    if usage is not None and not usage.key_cert_sign:
        raise ValueError("the key usage of an issuer does not include signing certificates")
