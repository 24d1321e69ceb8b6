"""Reads certificates, finds the path from one to a trusted CA, and checks that gRPC can use that path."""

import hashlib
from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

#: The maximum number of intermediate CAs in a chain, which bounds the work that a peer's chain can cause.
INTERMEDIATES_MAX: Final = 3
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


def find_path(chain: bytes, ca_bundle: bytes) -> list[x509.Certificate]:
    """Return the path from the first certificate in ``chain`` to a trusted CA.

    Only the signatures, and that each issuer is a CA, are checked here. A TLS handshake checks the rest.

    Args:
        chain: The PEM certificate, followed by its intermediate CAs. It may come from a peer.
        ca_bundle: The PEM certificates of the trusted CAs.

    Returns:
        The holder's certificate, its intermediates and the trusted CA. Of several issuers, the one that expires last
        is chosen.

    Raises:
        ChainError: If the chain is too long, malformed or untrusted.
    """
    try:
        certificate, *issuers = dict.fromkeys(x509.load_pem_x509_certificates(chain))
        trusted_cas = x509.load_pem_x509_certificates(ca_bundle)
        intermediates = [issuer for issuer in issuers if issuer.subject != issuer.issuer]
        if len(intermediates) > INTERMEDIATES_MAX:
            raise ChainError(f"expected at most {INTERMEDIATES_MAX} intermediates, got {len(intermediates)}")
        path = [certificate]
        while (trusted_ca := _find_issuer(path[-1], trusted_cas)) is None:
            intermediate = _find_issuer(path[-1], [other for other in intermediates if other not in path])
            if intermediate is None:
                raise ChainError("its issuer is not in ca.crt, and no intermediate in tls.crt leads to a CA that is")
            path.append(intermediate)
    except PARSE_ERRORS:
        raise ChainError("it is missing or malformed") from None
    return [*path, trusted_ca]


def _find_issuer(certificate: x509.Certificate, candidates: Sequence[x509.Certificate]) -> x509.Certificate | None:
    for candidate in sorted(candidates, key=lambda other: other.not_valid_after_utc, reverse=True):
        try:
            certificate.verify_directly_issued_by(candidate)
        except ValueError, TypeError, InvalidSignature:
            continue
        if is_authority(candidate):  # Otherwise any holder could issue itself another role.
            return candidate
    return None


def is_authority(certificate: x509.Certificate) -> bool:
    """Return True if ``certificate`` may issue other certificates."""
    return any(isinstance(item.value, x509.BasicConstraints) and item.value.ca for item in certificate.extensions)


def get_uris(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the subject alternative names of ``certificate``."""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            return extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    return []


def get_key_id(certificate: x509.Certificate) -> str:
    """Return the hash of the public key. Anybody can alter the hash of an ECDSA certificate, but not this."""
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).hexdigest()


def check_key(certificate: x509.Certificate) -> None:
    """Raise ``ChainError`` unless gRPC can use the key of ``certificate``."""
    # gRPC loads Ed25519 and P-521 keys, but then fails every handshake without giving a reason.
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_usable = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    else:
        is_usable = _has_usable_rsa_key(certificate)
    if not is_usable:
        raise ChainError(
            f"{_describe_key(certificate)} keys are not supported; use ECDSA P-256 or P-384, or RSA with at least "
            f"{_RSA_BITS_MIN} bits"
        )
    usages = [item.value for item in certificate.extensions if isinstance(item.value, x509.KeyUsage)]
    if usages and not usages[0].digital_signature:
        raise ChainError("its key usage does not include `digital signature`")


def check_signature(certificate: x509.Certificate, issuer: x509.Certificate) -> None:
    """Raise ``ChainError`` unless gRPC can verify the signature that ``issuer`` has put on ``certificate``."""
    # OpenSSL accepts more than gRPC's BoringSSL, which then fails every handshake without giving a reason.
    key, algorithm = issuer.public_key(), certificate.signature_hash_algorithm
    if isinstance(key, ec.EllipticCurvePublicKey):
        is_usable = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1)
    else:
        is_usable = isinstance(key, ed25519.Ed25519PublicKey) or _has_usable_rsa_key(issuer)
    if not is_usable:
        raise ChainError(
            f"CAs with {_describe_key(issuer)} keys are not supported; use ECDSA P-256, P-384 or P-521, Ed25519, or "
            f"RSA with at least {_RSA_BITS_MIN} bits"
        )
    is_pss = certificate.signature_algorithm_oid == x509.SignatureAlgorithmOID.RSASSA_PSS
    if is_pss and isinstance(key, rsa.RSAPublicKey) and algorithm is not None:
        supported_padding = padding.PSS(padding.MGF1(algorithm), algorithm.digest_size)
        try:
            key.verify(certificate.signature, certificate.tbs_certificate_bytes, supported_padding, algorithm)
        except InvalidSignature:
            raise ChainError("an RSA-PSS signature needs a salt as long as its hash, and that hash in MGF1") from None


def _describe_key(certificate: x509.Certificate) -> str:
    key = certificate.public_key()
    if isinstance(key, ec.EllipticCurvePublicKey):
        return f"ECDSA {key.curve.name}"
    if isinstance(key, rsa.RSAPublicKey):
        return "RSA-PSS" if _has_pss_key(certificate) else f"RSA-{key.key_size}"
    return type(key).__name__.removesuffix("PublicKey")


def _has_usable_rsa_key(certificate: x509.Certificate) -> bool:
    key = certificate.public_key()
    return isinstance(key, rsa.RSAPublicKey) and key.key_size >= _RSA_BITS_MIN and not _has_pss_key(certificate)


def _has_pss_key(certificate: x509.Certificate) -> bool:
    return certificate.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSASSA_PSS
