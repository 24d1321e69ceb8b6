"""Signs and verifies the roster of a cluster with TLS, so that members can forward it but cannot forge it.

Each member signs its own entry. A removal needs a proof, which is either an operator's order, or the *consent* of a
certificate that may use the host ID. A member consents when it leaves, and a replacement consents for its predecessor.

Entries stay valid after their certificates have expired or been revoked, because a member that is down keeps its
partitions indefinitely, and every newcomer must learn of it. A removal is permanent, so an outdated proof counts only
once a majority of the members has carried it out.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Final

from antientropy.cluster import codec
from antientropy.core.roster import Member, Roster
from antientropy.errors import PeerMessageError
from antientropy.limits import REMOVED_MEMBERS_MAX, RING_MEMBERS_MAX
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import verify_order
from peerkit.tls.signatures import SignatureError, get_certificate, sign, verify_signature

_ENTRY_PURPOSE: Final = "roster entry"
_CONSENT_PURPOSE: Final = "roster removal"
_CONSENT_PREFIX: Final = "consent "
#: The number of removals beyond which those of unknown members are ignored, so that invented ones cannot fill the list.
_HISTORY_MAX: Final = REMOVED_MEMBERS_MAX - RING_MEMBERS_MAX


class RosterSignatures:
    """A signer and verifier of rosters.

    Args:
        tls: The credentials to sign with and to verify against.
        clock: A function that returns the current time in seconds since the epoch.
    """

    def __init__(self, tls: Tls, clock: Callable[[], float]) -> None:
        self._tls = tls
        self._clock = clock

    @property
    def certificate(self) -> str:
        """This node's current certificate, in the form in which it accompanies an entry."""
        return get_certificate(self._tls)

    def sign_entry(self, member: Member) -> Member:
        """Return a signed copy of this member's entry."""
        certificate, signature = sign(self._tls, _ENTRY_PURPOSE, codec.serialize_entry(member))
        return replace(member, certificate=certificate, signature=signature)

    def sign_consent(self, removals: Iterable[tuple[str, int]]) -> str:
        """Return a proof for the removal of each host ID, up to the given generation."""
        text = json.dumps(dict(removals))
        return _CONSENT_PREFIX + " ".join((*sign(self._tls, _CONSENT_PURPOSE, text.encode()), text))

    def verify(
        self, local: Roster, other: Roster, liveness: Mapping[str, bool], reports: Mapping[str, Collection[str]]
    ) -> Roster:
        """Verify everything in ``other`` that would change ``local``.

        Args:
            local: This member's roster.
            other: The roster to merge into it.
            liveness: Whether each member that gossip knows is alive, by host ID. Departed members are not included.
            reports: The host IDs that each member has reported as removed, in a reply that only it could have sent.

        Returns:
            The part of ``other`` that is new and has been verified.

        Raises:
            PeerMessageError: An entry is not signed by its member, or a member is removed without a proof.
        """
        members = {host_id: member for host_id, member in other.members.items() if _is_new(local, member)}
        if not self._tls.optional:
            for member in members.values():
                self._verify_entry(member)
        removed: dict[str, int] = {}
        proofs = {}
        for host_id, generation in other.removed.items():
            if generation <= local.removed.get(host_id, -1):
                continue
            target = local.members.get(host_id) or members.get(host_id)
            # Members that are down are counted too, because a conviction can be forged.
            voters = local.members.keys() - {host_id}
            is_confirmed = 2 * sum(host_id in reports.get(voter, ()) for voter in voters) > len(voters)
            proof, is_alive = other.proofs.get(host_id, ""), liveness.get(host_id, False)
            error = self.find_proof_error(
                proof, host_id, generation, target, is_alive=is_alive, is_confirmed=is_confirmed
            )
            # Old removals have no proof. They are history that a newcomer needs, and harm nobody that it knows.
            has_effect = host_id in liveness if target is None else target.joined <= generation
            if error and has_effect and not self._tls.optional:
                raise PeerMessageError(
                    f"rejected the removal of {host_id}: {error}; if it is gone, run nodetool removenode on this node"
                )
            if has_effect or len(local.removed) + len(removed) < _HISTORY_MAX:
                removed[host_id] = generation
                if not error:
                    proofs[host_id] = proof
        return Roster(other.created_at, members, removed, proofs)

    def _verify_entry(self, member: Member) -> None:
        data = codec.serialize_entry(member)
        try:
            signer = verify_signature(
                self._tls, _ENTRY_PURPOSE, member.certificate, member.signature, data, historical=True
            )
            if not signer.can_use_host_id(member.host_id):
                error = f"it was signed by {signer}"
            elif not signer.covers_host(member.endpoint.rpartition(":")[0]):
                error = f"the certificate of {signer} is not valid for that address"
            else:
                return
        except (SignatureError, ValueError) as cause:
            error = f"{cause}; if that member is down, start it with a current certificate or remove it"
        raise PeerMessageError(f"rejected the roster entry of {member.host_id} at {member.endpoint}: {error}")

    def find_proof_error(
        self, proof: str, host_id: str, generation: int, member: Member | None, *, is_alive: bool, is_confirmed: bool
    ) -> str:
        """Return the reason why ``proof`` does not justify a removal, or an empty string if it does.

        Args:
            proof: An operator's signed order, or the result of :meth:`sign_consent`.
            host_id: The host ID to remove.
            generation: The highest generation to remove.
            member: The entry of the member to remove, if it is known.
            is_alive: Whether the member is alive. An expired order still applies to a generation that is down.
            is_confirmed: Whether a majority has already removed the member. The proof may then be outdated, because it
                must still reach the members that missed it.
        """
        try:
            if proof.startswith(_CONSENT_PREFIX):
                certificate, signature, text = proof.removeprefix(_CONSENT_PREFIX).split(" ", 2)
                signer = verify_signature(
                    self._tls, _CONSENT_PURPOSE, certificate, signature, text.encode(), historical=is_confirmed
                )
                removals = json.loads(text) if signer.can_use_host_id(host_id) else None
                is_covered = isinstance(removals, dict) and removals.get(host_id) == generation
                return "" if is_covered else f"{signer} cannot consent to it"
            order, _ = verify_order(self._tls, proof, historical=is_confirmed)
        except (SignatureError, ValueError, RecursionError) as error:
            return str(error) if proof else "neither an operator nor the member has signed it"
        if order.action not in {"remove", "assassinate"} or order.target != host_id or generation > order.generation:
            return f"the operator's order is to {order.action} {order.target} in generation {order.generation}"
        has_expired = is_alive and self._clock() > order.expires_at
        has_restarted = member is not None and member.generation > order.generation
        if (has_expired or has_restarted) and not is_confirmed:
            return "the operator's order has expired, or the member has restarted since it was signed"
        return ""


def _is_new(local: Roster, member: Member) -> bool:
    """Return True if merging ``member`` would change the entry in ``local``, or its signature."""
    known = local.members.get(member.host_id)
    if known is None or local.is_removed(member):
        return not local.is_removed(member)
    is_same = (member, member.certificate, member.signature) == (known, known.certificate, known.signature)
    return member.version >= known.version and not is_same
