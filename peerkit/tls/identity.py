"""Derives the identity of a certificate's holder, and decides which hosts and host ids the holder may use.

The cluster, the role and the name come from the certificate's only URI, which is ``spiffe://CLUSTER/ROLE/NAME``.
"""

from __future__ import annotations

import hashlib
import ipaddress
import urllib.parse
import uuid
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

NODE: Final = "node"
CLIENT: Final = "client"
OPERATOR: Final = "operator"

#: The number of hexadecimal digits at the end of a host id that bind it to a URI. They follow the UUID's variant.
_TAG_DIGITS: Final = 15
#: The maximum number of parsed certificates to cache.
_CACHE_SIZE: Final = 4096


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of a certificate's holder."""

    cluster: str
    role: str
    """The holder's role: ``node``, ``client`` or ``operator``."""
    name: str
    hosts: tuple[str, ...]
    """The host names and IP addresses in the certificate, in canonical form. A name may start with a wildcard."""
    uri: str
    key_id: str
    """``sha256:`` and the hash of the public key. Anybody can alter the hash of an ECDSA certificate, but not this."""

    def __str__(self) -> str:
        return self.uri

    def covers_host(self, host: str) -> bool:
        """Return True if the certificate is valid for ``host``. A wildcard matches one label of a name, as in TLS."""
        with suppress(ValueError):
            return str(ipaddress.ip_address(host.strip("[]"))) in self.hosts
        label, _, parent = host.lower().partition(".")
        return host.lower() in self.hosts or bool(label and parent and f"*.{parent}" in self.hosts)

    def make_host_id(self, random_id: str) -> str:
        """Return a copy of the UUID ``random_id`` whose last digits bind it to this identity."""
        return str(uuid.UUID(uuid.UUID(random_id).hex[:-_TAG_DIGITS] + self._tag))

    def can_use_host_id(self, host_id: str) -> bool:
        """Return True if this is a node whose name is ``host_id``, or for which :meth:`make_host_id` made it."""
        return self.role == NODE and (host_id == self.name or host_id.replace("-", "").endswith(self._tag))

    @property
    def _tag(self) -> str:
        return hashlib.sha256(self.uri.encode()).hexdigest()[:_TAG_DIGITS]


def format_identity_uri(*parts: str) -> str:
    """Return the SPIFFE URI for a cluster, optionally followed by a role and a name."""
    return "spiffe://" + "/".join(urllib.parse.quote(part, safe="") for part in parts)


@lru_cache(maxsize=_CACHE_SIZE)
def read_identity(der: bytes) -> Identity | None:
    """Return the identity in a DER certificate, or None if it has no valid one. The certificate is not verified."""
    from cryptography import x509  # noqa: PLC0415 - an optional dependency
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat  # noqa: PLC0415

    try:
        certificate = x509.load_der_x509_certificate(der)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        cluster, role, name = map(urllib.parse.unquote, uri.removeprefix("spiffe://").split("/"))
    except (ValueError, x509.ExtensionNotFound):
        return None
    if not uri.startswith("spiffe://"):
        return None
    hosts = (*map(str, names.get_values_for_type(x509.IPAddress)), *names.get_values_for_type(x509.DNSName))
    key_id = f"sha256:{hashlib.sha256(key).hexdigest()}"
    return Identity(cluster, role, name, tuple(host.lower() for host in hosts), uri, key_id)
