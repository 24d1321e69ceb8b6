"""Creates certificates as other tools do, without using ``peerkit``, and mounts them as Kubernetes does."""

import datetime as dt
import ipaddress
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519

LOOPBACK = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))


@dataclass(frozen=True)
class KeyPair:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: Any

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def der(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.DER)


def issue(
    issuer: KeyPair | None,
    *uris: str,
    subject: str = "",
    hosts: Sequence[x509.GeneralName] = (LOOPBACK,),
    key: Any = None,
    is_ca: bool = False,
    path_length: int | None = None,
    hours: tuple[float, float] = (-1, 24),
    extensions: Sequence[x509.ExtensionType] = (),
    rsa_padding: Any = None,
) -> KeyPair:
    """Return a certificate that is valid between the given ``hours`` from now. Without an issuer, it is self-signed."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(subject)
    start, end = (dt.datetime.now(dt.UTC) + dt.timedelta(hours=offset) for offset in hours)
    issuer_name, issuer_key = (name, key) if issuer is None else (issuer.certificate.subject, issuer.key)
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), x509.random_serial_number(), start, end)
    for extension in (x509.BasicConstraints(is_ca, path_length), *extensions):
        builder = builder.add_extension(extension, critical=not isinstance(extension, x509.ExtendedKeyUsage))
    if names := [*map(x509.UniformResourceIdentifier, uris), *hosts]:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=not subject)
    algorithm = None if isinstance(issuer_key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey) else hashes.SHA256()
    return KeyPair(builder.sign(issuer_key, algorithm, rsa_padding=rsa_padding), key)


def issue_ca(name: str, issuer: KeyPair | None = None, **options: Any) -> KeyPair:
    return issue(issuer, subject=f"CN={name}", **{"hosts": (), "is_ca": True, "hours": (-1000, 1000), **options})


def make_key_usage(*names: str) -> x509.KeyUsage:
    fields = (
        *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
        *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
    )
    return x509.KeyUsage(**{field: field in names for field in fields})


def mount_secret(directory: Path, chain: Sequence[KeyPair], *trusted: KeyPair) -> Path:
    """Write or update the TLS files as the kubelet does: they are links into ``..data``, which changes atomically."""
    directory.mkdir(exist_ok=True)
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    files = {
        "tls.crt": b"".join(pair.pem for pair in chain),
        "ca.crt": b"".join(pair.pem for pair in trusted),
        "tls.key": chain[0].key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8
            if isinstance(chain[0].key, ed25519.Ed25519PrivateKey)
            else serialization.PrivateFormat.TraditionalOpenSSL,  # cert-manager's default
            serialization.NoEncryption(),
        ),
    }
    for name, content in files.items():
        (version / name).write_bytes(content)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(directory / "..data")
    return directory
