"""Reads ``deny.txt``, the list of certificates that are shut out although their CA is trusted.

Each entry is a URI, which denies every certificate with that URI, or a PEM certificate, which denies every certificate
for its key. ``#`` starts a comment.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509

from peerkit.files import decode_text, read_file
from peerkit.tls.chains import PARSE_ERRORS, get_key_id, is_authority
from peerkit.tls.identity import Identity, RoleMap, canonicalize_uri, format_identity_uri, resolve_uri

DENY_FILE: Final = "deny.txt"

_ENTRY_PATTERN: Final = re.compile(r"#.*|-----BEGIN CERTIFICATE-----[\w\s+/=]+-----END CERTIFICATE-----|\S+", re.ASCII)
#: The syntax of a SPIFFE ID with a path. It excludes wildcards and trailing punctuation, which would deny nobody.
_URI_PATTERN: Final = re.compile(r"spiffe://[\w.~%-]+(/[\w.~%@-]+)+(?<!\.)", re.ASCII)


@dataclass(frozen=True, slots=True)
class DenyList:
    """The contents of a deny list."""

    subjects: frozenset[str] = frozenset()
    """The denied URIs and key ids, spelled as in :class:`Identity`."""
    error: str = ""
    """The first problem in the file, or "" if there is none. The other entries are valid even so."""

    def __contains__(self, identity: Identity) -> bool:
        """Return True if the key or the URI of a certificate is denied."""
        return identity.key_id in self.subjects or identity.uri in self.subjects


def read_deny_list(directory: Path, roles: RoleMap, cluster: str) -> DenyList:
    """Return the deny list of ``cluster`` in ``directory``. A missing one is empty."""
    path = directory / DENY_FILE
    try:
        text = decode_text(read_file(path))
    except UnicodeDecodeError:
        return DenyList(error=f"cannot read {path}: it is not valid UTF-16; save it as UTF-8")
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not path.is_symlink():
            return DenyList()
        return DenyList(error=f"cannot read {path}: {error.strerror}")
    if not path.is_file():
        return DenyList(error=f"{path} is not a regular file")
    subjects, errors = set(), []
    for match in _ENTRY_PATTERN.finditer(text):
        if match[0].startswith("#"):
            continue
        try:
            subjects.add(_parse_entry(match[0], roles, cluster))
        except ValueError as error:
            line_number = text.count("\n", 0, match.start()) + 1
            errors.append(f"{path}, line {line_number}: {error}")
    return DenyList(frozenset(subjects), errors[0] if errors else "")


def _parse_entry(entry: str, roles: RoleMap, cluster: str) -> str:
    if _URI_PATTERN.fullmatch(entry):
        holder = resolve_uri(entry, roles)
        if holder is None or holder[0] != cluster:  # Otherwise a misspelled entry would silently deny nobody.
            expected = "a URI from tls_roles" if roles else f"{format_identity_uri(cluster)}/ROLE/NAME"
            raise ValueError(f"no certificate with this URI has a role in this cluster; expected {expected}")
        return canonicalize_uri(entry, roles)
    try:
        certificate = x509.load_pem_x509_certificate(entry.encode())
        is_ca, key_id = is_authority(certificate), get_key_id(certificate)
    except PARSE_ERRORS:
        raise ValueError("expected a complete URI, such as spiffe://shop/client/web, or a PEM certificate") from None
    if is_ca:
        raise ValueError("a CA cannot be denied; list only the first certificate of a tls.crt, or replace the CA")
    return key_id
