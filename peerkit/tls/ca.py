"""Implements the cluster's certificate authority (CA), which issues the certificates for ``peerkit.tls.certificates``.

Anyone who has the CA key, ``ca.key``, can join the cluster. Nodes do not need that file.
"""

import datetime as dt
import ipaddress
import os
import re
import urllib.parse
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from peerkit.files import create_directory
from peerkit.tls.certificates import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import NODE, Identity, format_identity_uri, read_identity

CA_KEY_FILE: Final = "ca.key"
CA_VALIDITY_DAYS: Final = 3650
CERTIFICATE_VALIDITY_DAYS: Final = 365
#: How far certificates are backdated, because the clocks of other machines may be behind.
_CLOCK_SKEW_ALLOWANCE: Final = dt.timedelta(hours=1)
#: A host name. A wildcard must be the entire first label, and OpenSSL requires at least two labels after it.
_HOST_NAME_PATTERN: Final = re.compile(r"(\*\.[\w-]+\.)?[\w-]+(\.[\w-]+)*\.?", re.ASCII)


def create_ca(directory: Path, cluster: str, *, renew: bool = False) -> None:
    """Create ``ca.crt`` and ``ca.key``. If ``renew`` is True, the old CA certificates are kept in ``ca.crt``.

    Raises:
        TlsError: If a CA exists and ``renew`` is False, if it is for another cluster, or if writing fails.
    """
    has_ca = (directory / CA_KEY_FILE).exists()
    if has_ca and not renew:
        raise TlsError(
            f"{directory} already contains a CA; use it, replace it with --renew, or choose another directory"
        )
    old_certificates = b""
    if has_ca:
        old_certificates, old_ca, _ = _load_ca(directory)
        if (old_cluster := _get_cluster_name(old_ca)) != cluster:
            raise TlsError(f"{directory} contains the CA of cluster {old_cluster!r}, not of {cluster!r}")
    key = ec.generate_private_key(ec.SECP256R1())
    # Successive CAs of one cluster need distinct subject names.
    name = _make_name(f"{urllib.parse.quote(cluster, safe='')[:40]} {os.urandom(4).hex()}")
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _make_builder(name, name, key, [x509.UniformResourceIdentifier(format_identity_uri(cluster))], CA_VALIDITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write_files(
        directory,
        {
            CA_KEY_FILE: _encode_private_key(key),
            CA_FILE: certificate.public_bytes(serialization.Encoding.PEM) + old_certificates,
        },
    )


def issue_certificate(
    ca_directory: Path,
    target: Path,
    role: str,
    *,
    name: str = "",
    hosts: Sequence[str] = (),
    days: float = CERTIFICATE_VALIDITY_DAYS,
) -> Identity:
    """Issue a certificate, and write ``ca.crt``, ``tls.crt`` and ``tls.key`` to ``target``.

    Args:
        ca_directory: The directory that contains the CA's certificate and key.
        target: The output directory, which is created if necessary. A certificate that it contains is renewed.
        role: ``node``, ``client`` or ``operator``.
        name: The name of the holder. Defaults to the name in the existing certificate, or to the first host
            and a random suffix.
        hosts: The host names and IP addresses at which peers reach the node. A name may start with ``*.``.
        days: The validity period in days.

    Returns:
        The identity in the new certificate.

    Raises:
        TlsError: If the CA cannot be loaded, ``target`` holds a certificate for another cluster or role, an argument
            is invalid, or a file cannot be written.
    """
    if name.startswith("."):  # The name is a part of the URI, and by default also the name of the directory.
        raise TlsError(f"invalid name {name!r}: it must not start with a dot")
    ca_bundle, issuer, issuer_key = _load_ca(ca_directory)
    cluster = _get_cluster_name(issuer)
    old_identity = _read_identity(target / CERTIFICATE_FILE)
    if old_identity is not None and (old_identity.cluster, old_identity.role) != (cluster, role):
        raise TlsError(f"{target} already contains a certificate for {old_identity}; choose another directory")
    if not name and old_identity is not None:
        name = old_identity.name
    # The suffix keeps the nodes of one host apart, so that each can be denied alone.
    name = name or f"{hosts[0].replace('*', 'wildcard')}-{os.urandom(4).hex()}"
    uri = format_identity_uri(cluster, role, name)
    names = [x509.UniformResourceIdentifier(uri), *map(_parse_host, hosts)]
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    certificate = (
        _make_builder(_make_name(name[:64]), issuer.subject, key, names, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages if role == NODE else usages[:1]), critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    pem = certificate.public_bytes(serialization.Encoding.PEM)
    _write_files(target, {KEY_FILE: _encode_private_key(key), CERTIFICATE_FILE: pem, CA_FILE: ca_bundle})
    return cast("Identity", read_identity(certificate.public_bytes(serialization.Encoding.DER)))


def _load_ca(directory: Path) -> tuple[bytes, x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Return the contents of ``ca.crt``, and the certificate and the key of the current CA."""
    try:
        ca_bundle = (directory / CA_FILE).read_bytes()
        key = serialization.load_pem_private_key((directory / CA_KEY_FILE).read_bytes(), None)
        return ca_bundle, x509.load_pem_x509_certificate(ca_bundle), cast("ec.EllipticCurvePrivateKey", key)
    except (OSError, ValueError) as error:
        raise TlsError(f"cannot load a CA from {directory} ({error}); create one with `gossiper tls init`") from None


def _make_builder(
    name: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, names: Sequence[x509.GeneralName], days: float
) -> x509.CertificateBuilder:
    now = dt.datetime.now(dt.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )


def _make_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _parse_host(text: str) -> x509.GeneralName:
    with suppress(ValueError):
        address = ipaddress.ip_address(text)
        if address.is_unspecified:
            raise TlsError(f"no peer can call {text}; specify the address that the node advertises")
        return x509.IPAddress(address)
    if not _HOST_NAME_PATTERN.fullmatch(text):
        if "*" in text:
            raise TlsError(f"invalid wildcard {text!r}: expected '*.' and at least two labels, as in '*.shop.internal'")
        raise TlsError(f"{text!r} is not a host name or an IP address; specify the host without a port")
    return x509.DNSName(text.lower())


def _get_cluster_name(ca_certificate: x509.Certificate) -> str:
    names = ca_certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uri = names.get_values_for_type(x509.UniformResourceIdentifier)[0]
    return urllib.parse.unquote(uri.removeprefix(format_identity_uri("")))


def _read_identity(path: Path) -> Identity | None:
    """Return the identity in a certificate file, or None if the file is missing or contains no identity.

    Raises:
        TlsError: If the file cannot be read.
    """
    if not path.exists():
        return None
    try:
        return read_identity(x509.load_pem_x509_certificate(path.read_bytes()).public_bytes(serialization.Encoding.DER))
    except OSError, ValueError:
        raise TlsError(f"{path} is not a readable certificate; delete it, or choose another directory") from None


def _encode_private_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write_files(directory: Path, files: Mapping[str, bytes]) -> None:
    """Replace each of ``files`` atomically. Private keys are readable only by their owner."""
    try:
        create_directory(directory)
        for name, content in files.items():
            temp_path = directory / f".{name}.new"
            temp_path.unlink(missing_ok=True)
            temp_path.touch(0o600 if name.endswith(".key") else 0o644)
            temp_path.write_bytes(content)
            temp_path.replace(directory / name)
    except OSError as error:
        raise TlsError(f"cannot write to {directory}: {error.strerror}") from None
