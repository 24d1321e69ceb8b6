"""Derives the identity of a certificate's holder, and the hosts that it is valid for.

The cluster, the role and the name come from the certificate's only URI, which is ``spiffe://CLUSTER/ROLE/NAME``. URIs
of any other form get their cluster and role from the ``tls_roles`` setting (see :func:`parse_roles`).
"""

import ipaddress
import re
import urllib.parse
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

lazy from cryptography import x509

from peerkit.tls.errors import TlsError
lazy from peerkit.tls.chains import PARSE_ERRORS, get_key_id, is_authority

NODE: Final = "node"
CLIENT: Final = "client"
OPERATOR: Final = "operator"
_ROLES: Final = (NODE, CLIENT, OPERATOR)

#: The parsed ``tls_roles`` setting, as sorted tuples of a URI, a cluster and a role.
RoleMap = tuple[tuple[str, str, str], ...]

_NATIVE_URI_PATTERN: Final = re.compile(rf"spiffe://([^/]+)/({'|'.join(_ROLES)})/([^/]+)")
_ROLE_ENTRY_PATTERN: Final = re.compile(rf"(spiffe://[^/\s*=]+(?:/[^/\s*=]+)+)\s*=\s*([^=]+)/({'|'.join(_ROLES)})")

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
    """The hash of the public key."""
    expires_at: float
    """The end of the validity period, in seconds since the epoch."""

    def __str__(self) -> str:
        return self.uri

    def covers_host(self, host: str) -> bool:
        """Return True if the certificate is valid for ``host``.

        As in OpenSSL, a wildcard matches one label of a name, and at least two labels must follow it.
        """
        with suppress(ValueError):
            return str(ipaddress.ip_address(host.strip("[]"))) in self.hosts
        label, _, parent = host.lower().partition(".")
        return host.lower() in self.hosts or bool(label and "." in parent and f"*.{parent}" in self.hosts)


def format_identity_uri(*parts: str) -> str:
    """Return the SPIFFE URI for a cluster, optionally followed by a role and a name."""
    return "spiffe://" + "/".join(urllib.parse.quote(part, safe="") for part in parts)


def parse_roles(entries: str | Iterable[str]) -> RoleMap:
    """Parse the ``tls_roles`` setting.

    The cluster is part of each entry because a trust domain usually contains several clusters.

    Args:
        entries: Entries of the form ``URI=CLUSTER/ROLE``. A string may contain several, separated by commas.

    Returns:
        The mapping for :func:`read_identity`.

    Raises:
        TlsError: If an entry is malformed, a URI has two roles, or the entries name more than one cluster.
    """
    text = entries if isinstance(entries, str) else ",".join(entries)
    roles: dict[str, tuple[str, str, str]] = {}
    for entry in filter(None, map(str.strip, text.split(","))):
        match = _ROLE_ENTRY_PATTERN.fullmatch(entry)
        if match is None:
            raise TlsError(
                f"invalid entry {entry!r}: expected URI=CLUSTER/ROLE with a complete SPIFFE id and the role node, "
                "client or operator, such as spiffe://cluster.local/ns/shop/sa/kvstore=shop/node"
            )
        assignment = (match[1], urllib.parse.unquote(match[2]), match[3])
        if roles.setdefault(match[1], assignment) != assignment:
            raise TlsError(f"{match[1]} is listed with two roles; keep one")
    if len(clusters := {cluster for _, cluster, _ in roles.values()}) > 1:
        raise TlsError(f"all entries must name the same cluster, got {', '.join(sorted(clusters))}")
    return tuple(sorted(roles.values()))


def find_role_errors(entries: Iterable[str], *, has_tls: bool, cluster: str | None = None) -> list[str]:
    """Return the errors in the ``tls_roles`` setting of a node. If ``cluster`` is given, the entries must name it."""
    try:
        roles = parse_roles(entries)
    except TlsError as error:
        return [f"tls_roles: {error}"]
    if roles and not has_tls:
        return ["tls_roles: has no effect without tls; set tls too"]
    if roles and cluster not in {None, roles[0][1]}:
        return [f"tls_roles: the entries must name the cluster {cluster!r}, got {roles[0][1]!r}"]
    return []


@lru_cache(maxsize=_CACHE_SIZE)
def read_identity(der: bytes, roles: RoleMap = ()) -> Identity | None:
    """Return the identity in a DER certificate, or None if it has no valid one. The certificate is not verified.

    If ``roles`` is not empty, only the URIs in it have an identity. The certificate of a CA never has one.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        key_id, expires_at = get_key_id(certificate), certificate.not_valid_after_utc.timestamp()
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
    except (*PARSE_ERRORS, x509.ExtensionNotFound):
        return None
    holder = resolve_uri(uri, roles)
    if holder is None or is_authority(certificate):
        return None
    # A DNS name that looks like an IP address does not make the certificate valid for that address (RFC 9525).
    dns_names = [name for name in names.get_values_for_type(x509.DNSName) if not _is_ip_address(name)]
    hosts = (*map(str, names.get_values_for_type(x509.IPAddress)), *dns_names)
    return Identity(*holder, tuple(host.lower() for host in hosts), canonicalize_uri(uri, roles), key_id, expires_at)


def canonicalize_uri(uri: str, roles: RoleMap) -> str:
    """Return the one spelling of ``uri`` by which identities are compared. A name can be escaped in several ways."""
    holder = resolve_uri(uri, roles)
    return uri if roles or holder is None else format_identity_uri(*holder)


def resolve_uri(uri: str, roles: RoleMap) -> tuple[str, str, str] | None:
    """Return the cluster, the role and the name that ``uri`` stands for, or None if it has no role."""
    native = _NATIVE_URI_PATTERN.fullmatch(uri)
    name = urllib.parse.unquote(native[3]) if native else uri
    if roles:
        return next(((cluster, role, name) for listed_uri, cluster, role in roles if listed_uri == uri), None)
    return (urllib.parse.unquote(native[1]), native[2], name) if native else None


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
