"""Signs and verifies lists of revoked certificates.

A *subject* is a key id, which revokes every certificate for that key, or a URI, which revokes every certificate with
that URI. A signed list is one line of JSON.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from peerkit.tls.credentials import Tls
from peerkit.tls.identity import OPERATOR, is_subject
from peerkit.tls.signatures import SignatureError, sign, verify_signature

#: The maximum size of a signed list, which is enough for 6,000 key ids. All lists of a node must fit in one message.
LIST_BYTES_MAX: Final = 480 * 1024

_PURPOSE: Final = "revocation"
#: A SPIFFE ID has at most 2,048 bytes.
#: The year 10000, which the tools cannot display.
_SIGNED_AT_MAX: Final = 253_402_300_800


@dataclass(frozen=True, slots=True)
class RevocationList:
    """A signed list of revoked certificates."""

    subjects: frozenset[str]
    signed_at: int
    """The Unix time of the signature, in seconds."""
    signer_subjects: tuple[str, str]
    """The URI and the key id of the operator who signed the list."""
    text: str
    """The form in which the list is sent and stored."""


def sign_list(tls: Tls, subjects: Iterable[str], signed_at: int) -> RevocationList:
    """Sign a complete list of subjects at the Unix time ``signed_at``.

    Returns:
        The signed list.

    Raises:
        SignatureError: If a subject is invalid or the list is too large.
    """
    content = [tls.identity.uri, tls.identity.key_id, signed_at, *sorted(set(subjects))]
    certificate, signature = sign(tls, _PURPOSE, json.dumps(content).encode())
    return parse_list(json.dumps([certificate, signature, *content]))


def parse_list(text: str) -> RevocationList:
    """Parse a signed list without verifying its signature.

    Returns:
        The list.

    Raises:
        SignatureError: If the list is malformed or too large.
    """
    if len(text) > LIST_BYTES_MAX:
        raise SignatureError(
            f"the revocation list has {len(text)} bytes, but the limit is {LIST_BYTES_MAX}; revoke URIs instead of keys"
        )
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        # Requiring the canonical form keeps a member from padding a list that it forwards.
        case [str(), str(), str(uri), str(key_id), int(signed_at), *subjects] if (
            subjects
            and 0 <= signed_at < _SIGNED_AT_MAX
            and all(isinstance(subject, str) and is_subject(subject) for subject in subjects)
            and json.dumps(fields) == text
        ):
            return RevocationList(frozenset(subjects), signed_at, (uri, key_id), text)
    raise SignatureError("the revocation list is malformed")


def verify_list(tls: Tls, text: str, *, historical: bool = True) -> RevocationList:
    """Parse a signed list, and verify that an operator of this cluster signed it.

    Args:
        tls: The credentials to verify against.
        text: The signed list.
        historical: Whether to accept a signer whose certificate has since expired or been revoked. A list must outlive
            that certificate.

    Returns:
        The list.

    Raises:
        SignatureError: If the list is malformed, or if its signature is invalid or not an operator's.
    """
    revocations = parse_list(text)
    certificate, signature, *content = json.loads(text)
    data = json.dumps(content).encode()
    signer = verify_signature(tls, _PURPOSE, certificate, signature, data, historical=historical)
    if signer.role != OPERATOR:
        raise SignatureError(f"only operators may revoke certificates, but the list was signed by {signer}")
    if (signer.uri, signer.key_id) != revocations.signer_subjects:
        raise SignatureError(f"the list was signed by {signer}, but it names another signer")
    return revocations
