"""The rule by which a node merges signed lists of revoked certificates.

An operator signs a complete list, like a CRL (RFC 5280), so a later list endorses the earlier ones again. A node
normally holds one list. It holds several after operators have signed concurrently, until the next list covers them all.

1. No list removes a revocation.
2. A list is rejected if the lists that the node already holds revoke its signer.
3. No list that a node holds subsumes another one.
4. Unless a list revokes the signer of another, the result does not depend on the order of arrival.
5. Lists are kept in the order of arrival, so a new node that merges them in this order accepts all of them.

Rule 2 makes two operators who revoke each other a race that each node decides for itself. The alternative, applying
both lists, would let the holder of a revoked key revoke anybody at any time.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from typing import Final, Protocol, TypeVar

from gossiper.limits import REVOCATION_LISTS_MAX

#: The length of a digest. Its 128 bits keep a member from finding other lists with the same digest.
_DIGEST_DIGITS: Final = 32


class SignedList(Protocol):
    """A revocation list whose signature has been verified."""

    @property
    def subjects(self) -> frozenset[str]:
        """The revoked key ids and URIs."""
        ...

    @property
    def signed_at(self) -> int:
        """The Unix time of the signature, in seconds."""
        ...

    @property
    def signer_subjects(self) -> tuple[str, str]:
        """The URI and the key id of the signer."""
        ...


_L = TypeVar("_L", bound=SignedList)


class ListRejectedError(Exception):
    """A list has a valid signature but cannot be accepted. The message states why."""


def is_subsumed(candidate: SignedList, by: SignedList) -> bool:
    """Return True if ``by`` has more subjects than ``candidate``, or the same ones and is at least as recent."""
    return candidate.subjects < by.subjects or (
        candidate.subjects == by.subjects and candidate.signed_at <= by.signed_at
    )


def collect_subjects(lists: Iterable[SignedList]) -> frozenset[str]:
    """Return the subjects that any of ``lists`` revokes."""
    return frozenset().union(*(entry.subjects for entry in lists))


def merge_list(held: tuple[_L, ...], received: _L) -> tuple[_L, ...]:
    """Return the lists that a node holds after it has received a list, or ``held`` itself if that adds nothing.

    Raises:
        ListRejectedError: The signer has been revoked, or the node would hold too many lists.
    """
    if any(is_subsumed(received, entry) for entry in held):
        return held
    if not collect_subjects(held).isdisjoint(received.signer_subjects):
        raise ListRejectedError(f"its signer {received.signer_subjects[0]} has been revoked")
    remaining = tuple(entry for entry in held if not is_subsumed(entry, received))
    if len(remaining) >= REVOCATION_LISTS_MAX:
        raise ListRejectedError(
            f"this node already holds {REVOCATION_LISTS_MAX} lists; combine them with `nodetool revoke --resign`"
        )
    return (*remaining, received)


def compute_digest(lists: Iterable[SignedList]) -> str:
    """Return a hash of ``lists`` that does not depend on their order, or an empty string if there are none."""
    contents = sorted((entry.signed_at, sorted(entry.subjects)) for entry in lists)
    return hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:_DIGEST_DIGITS] if contents else ""
