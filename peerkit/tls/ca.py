"""The authority of a cluster: it makes the certificates that ``peerkit.tls.credentials`` uses.

Its key, ``ca.key``, lets whoever has it in. Nodes do not need it.
"""

from __future__ import annotations

import datetime as dt
import ipaddress
import os
import urllib.parse
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, cast

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "to make certificates, install the package cryptography: pip install 'gossiper[tls]'", name=error.name
    ) from None

from peerkit.tls.credentials import AUTHORITY, CERTIFICATE, KEY, NODE, Identity, TlsError, identity_in, uri_of

AUTHORITY_KEY: Final = "ca.key"
AUTHORITY_DAYS: Final = 3650
CERTIFICATE_DAYS: Final = 365
#: Clocks of other machines may be behind.
_BACKDATED: Final = dt.timedelta(hours=1)


def make_authority(directory: Path, cluster: str, *, renew: bool = False) -> None:
    """Make ``ca.crt`` and ``ca.key``. With ``renew``, the authority of before stays behind the new one in ``ca.crt``.

    Raises:
        TlsError: there is one already, or the directory cannot be written.
    """
    is_there = (directory / AUTHORITY_KEY).exists()
    if is_there and not renew:
        raise TlsError(
            f"{directory} has an authority already; use it, replace it (--renew), or choose another directory"
        )
    old = (directory / AUTHORITY).read_bytes() if is_there else b""
    key = ec.generate_private_key(ec.SECP256R1())
    # Two authorities of a cluster, one after the other, need different names.
    name = _name(f"{urllib.parse.quote(cluster, safe='')[:40]} {os.urandom(4).hex()}")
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
        _builder(name, name, key, [x509.UniformResourceIdentifier(uri_of(cluster))], AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write(directory, {AUTHORITY_KEY: _pem(key), AUTHORITY: certificate.public_bytes(serialization.Encoding.PEM) + old})


def issue(
    authority: Path,
    target: Path,
    role: str,
    *,
    name: str = "",
    hosts: Sequence[str] = (),
    days: float = CERTIFICATE_DAYS,
) -> Identity:
    """Make a certificate, and put the three files of its owner into ``target``.

    Args:
        authority: The directory of the authority.
        target: Made if it is missing. With a certificate in it, that is renewed.
        role: ``node``, ``client`` or ``operator``.
        name: The host id of a node. Default: that of the certificate in ``target``, or a new one.
        hosts: Names and addresses at which others reach a node.
        days: How long it is good.

    Raises:
        TlsError: there is no authority, a host is none, or a file cannot be written.
    """
    try:
        authorities = (authority / AUTHORITY).read_bytes()
        issuer = x509.load_pem_x509_certificate(authorities)
        issuer_key = serialization.load_pem_private_key((authority / AUTHORITY_KEY).read_bytes(), None)
    except (OSError, ValueError) as error:
        raise TlsError(f"there is no authority in {authority} ({error}); `gossiper tls init` makes one") from None
    cluster = _cluster_of(issuer)
    old = _identity_of(target / CERTIFICATE)
    if old is not None and (old.cluster, old.role) != (cluster, role):
        raise TlsError(f"{target} has the certificate of {old}; choose another directory")
    name = name or (str(uuid.uuid4()) if old is None else old.name)
    uri = uri_of(cluster, role, name)
    names = [x509.UniformResourceIdentifier(uri), *map(_host, hosts)]
    key = ec.generate_private_key(ec.SECP256R1())
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    certificate = (
        _builder(_name(name[:64]), issuer.subject, key, names, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses if role == NODE else uses[:1]), critical=False)
        .sign(cast("ec.EllipticCurvePrivateKey", issuer_key), hashes.SHA256())
    )
    pem = certificate.public_bytes(serialization.Encoding.PEM)
    _write(target, {KEY: _pem(key), CERTIFICATE: pem, AUTHORITY: authorities})
    return Identity(cluster, role, name, tuple(hosts))


def _builder(
    name: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, names: Sequence[x509.GeneralName], days: float
) -> x509.CertificateBuilder:
    now = dt.datetime.now(dt.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATED)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        pass
    if not text.isascii() or not text or set(text) & set("/:[] "):
        raise TlsError(f"{text!r} is not a host name or an address; give it without a port")
    return x509.DNSName(text.lower())


def _cluster_of(authority: x509.Certificate) -> str:
    names = authority.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    uri = names.get_values_for_type(x509.UniformResourceIdentifier)[0]
    return urllib.parse.unquote(uri.removeprefix(uri_of("")))


def _identity_of(path: Path) -> Identity | None:
    """Who the certificate in a file is for; None: there is none."""
    if not path.exists():
        return None
    names = x509.load_pem_x509_certificate(path.read_bytes()).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return identity_in(tuple(names.value.get_values_for_type(x509.UniformResourceIdentifier)))


def _pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write(directory: Path, files: Mapping[str, bytes]) -> None:
    """Replace files. Only their owner can read keys."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            new = directory / f".{name}.new"
            new.unlink(missing_ok=True)
            new.touch(0o600 if name.endswith(".key") else 0o644)
            new.write_bytes(content)
            new.replace(directory / name)
    except OSError as error:
        raise TlsError(f"{directory} cannot be written: {error.strerror}") from None
