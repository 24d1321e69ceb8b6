"""Reads, extends and submits a cluster's revocation list, and decides what a removal may revoke.

The contacted node is not trusted with what the operator signs: lists and certificates are verified here. This module is
imported lazily, because it needs gRPC.
"""

from __future__ import annotations

import ssl
import time
import uuid
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from gossiper.v1.admin_pb2 import GetRevocationsResponse, MemberCertificate
from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError
from gossiper_tools.nodetool.render import format_endpoints, split_endpoint, to_single_line
from peerkit.tls.credentials import CERTIFICATE_FILE, Tls
from peerkit.tls.identity import NODE, OPERATOR, Identity, format_identity_uri, is_subject
from peerkit.tls.revocation import RevocationList, parse_list, sign_list, verify_list
from peerkit.tls.signatures import SignatureError, verify_certificate

if TYPE_CHECKING:
    from gossiper_tools.nodetool.connection import NodeClient

_POLL_SECONDS: Final = 0.1
#: The number of bytes that are read from a certificate file. A chain takes a few kilobytes.
_CERTIFICATE_BYTES_MAX: Final = 1024 * 1024
#: The results of :func:`classify_member` for a member that holds the same lists as the contacted node.
_CONFIRMED: Final = frozenset({"current", "in_memory"})


@dataclass(frozen=True, slots=True)
class Outcome:
    """The state of the cluster after a revocation."""

    status: GetRevocationsResponse
    """The last report of the contacted node."""
    omitted_subjects: list[str]
    """The subjects in the node's lists that were not signed again, because no valid operator has signed them."""

    def split_members(self) -> tuple[list[MemberCertificate], list[MemberCertificate]]:
        """Return the members that have confirmed the revocation, and those that should but have not."""
        subjects = collect_subjects(self.status)
        members = [member for member in self.status.members if not member.departed]
        confirmed = [member for member in members if classify_member(self.status, member, subjects) in _CONFIRMED]
        return confirmed, list_unconfirmed(self.status)

    def list_problems(self) -> list[str]:
        """Return the reasons why the revocation may not be in force everywhere."""
        problems = []
        if unconfirmed := [member.endpoint for member in list_unconfirmed(self.status)]:
            problems.append(
                f"not confirmed by {format_endpoints(unconfirmed)}; gossip delivers the list when they are reachable, "
                "which 'nodetool revocations' shows. A revoked member cannot confirm until it is renewed or removed"
            )
        if self.omitted_subjects:
            problems.append(
                f"did not sign {to_single_line(format_endpoints(self.omitted_subjects))} again, because the earlier "
                "signature is from a revoked operator or an unknown CA; name those that should stay revoked"
            )
        if open_members := [member.endpoint for member in self.status.members if member.alive and member.tls_optional]:
            problems.append(
                f"tls_optional is set on {format_endpoints(open_members)}, so the holder can still connect without a "
                "certificate"
            )
        return problems


def require_operator(tls: Tls | None) -> Tls:
    """Return ``tls`` if it holds an operator's certificate.

    Raises:
        NodetoolError: It does not.
    """
    if tls is None or tls.identity.role != OPERATOR:
        raise NodetoolError(
            "a revocation must be signed by an operator; create a certificate with "
            "`gossiper tls client NAME --operator` and pass it with --tls DIR",
            ExitStatus.USAGE,
        )
    return tls


def fetch_status(node: NodeClient) -> GetRevocationsResponse:
    """Return the node's revocation lists and its members' certificates.

    Raises:
        NodetoolError: The node runs without TLS.
    """
    status: GetRevocationsResponse = node.query("GetRevocations")
    if not status.tls_enabled:
        raise NodetoolError(f"the node at {node.address} runs without TLS, so it has no certificates to revoke")
    return status


def resolve_subject(tls: Tls, text: str, *, force: bool) -> str:
    """Return the subject for a key id, a URI, a certificate file or a certificate directory.

    Raises:
        NodetoolError: ``text`` is none of these, or it does not belong to this cluster.
    """
    if text.startswith(("sha256:", "spiffe://")):
        if not is_subject(text):
            raise NodetoolError(
                f"{text!r} is not a valid key id or URI; 'nodetool revocations' shows those of the members",
                ExitStatus.USAGE,
            )
        if text.startswith("spiffe://") and not (force or tls.is_cluster_uri(text)):
            raise NodetoolError(
                f"{text} has no role in cluster {tls.identity.cluster!r}; check the spelling, or use --force",
                ExitStatus.USAGE,
            )
        return tls.canonicalize_subject(text)
    path = Path(text)
    try:
        path = path / CERTIFICATE_FILE if path.is_dir() else path
        with path.open("rb") as file:
            pem = file.read(_CERTIFICATE_BYTES_MAX).decode(errors="replace")
        pem = pem[pem.index(ssl.PEM_HEADER) :].partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
        identity = tls.identify(ssl.PEM_cert_to_DER_cert(pem))
    except OSError as error:
        message = f"cannot read {path}: {error.strerror}; expected a certificate, its directory, a key id or a URI"
        raise NodetoolError(message, ExitStatus.USAGE) from None
    except ValueError:
        identity = None
    if identity is None or identity.cluster != tls.identity.cluster:
        message = f"{path} is not a certificate of a node, client or operator of cluster {tls.identity.cluster!r}"
        raise NodetoolError(message, ExitStatus.USAGE)
    return identity.key_id


def read_lists(status: GetRevocationsResponse) -> list[RevocationList]:
    """Return the node's lists for display, without verifying them.

    Raises:
        NodetoolError: A list is malformed.
    """
    try:
        return [parse_list(text) for text in status.signed_lists]
    except SignatureError as error:
        raise NodetoolError(f"the node sent an invalid reply: {error}") from None


def collect_subjects(status: GetRevocationsResponse) -> set[str]:
    """Return the subjects that the node reports as revoked."""
    return {subject for entry in read_lists(status) for subject in entry.subjects}


def is_covered(member: MemberCertificate, subjects: Collection[str]) -> bool:
    """Return True if one of ``subjects`` revokes the certificate of ``member``."""
    return member.uri in subjects or member.key_id in subjects


def classify_member(status: GetRevocationsResponse, member: MemberCertificate, subjects: Collection[str]) -> str:
    """Return "revoked", "missing", "different", "unsaved", "in_memory" or "current" for the lists of ``member``."""
    if is_covered(member, subjects):
        return "revoked"
    if member.digest != status.digest:
        return "different" if member.digest else "missing"
    return {"unsaved": "unsaved", "memory": "in_memory"}.get(member.storage, "current")


def list_unconfirmed(status: GetRevocationsResponse) -> list[MemberCertificate]:
    """Return the members that are not known to hold and to have saved the same lists as the contacted node.

    A revoked member is among them. It may be cut off and still serving, or about to return with a renewed certificate.
    """
    subjects = collect_subjects(status)
    return [
        member
        for member in status.members
        if not member.departed and classify_member(status, member, subjects) not in _CONFIRMED
    ]


def check_nobody_is_locked_out(tls: Tls, status: GetRevocationsResponse, subjects: Collection[str]) -> None:
    """Check that ``subjects`` cover neither the operator's own certificate nor that of a live member.

    Raises:
        NodetoolError: They do.
    """
    if _covers_operator(tls, subjects):
        raise NodetoolError(f"this would revoke your own certificate ({tls.identity}); use --force if that is intended")
    if users := [member.endpoint for member in status.members if member.alive and is_covered(member, subjects)]:
        raise NodetoolError(
            f"this would exclude the live members {format_endpoints(users)} from the cluster; give them new "
            "certificates first, or use --force"
        )


def _covers_operator(tls: Tls, subjects: Collection[str]) -> bool:
    return tls.identity.uri in subjects or tls.identity.key_id in subjects


def find_member(status: GetRevocationsResponse, host_id_prefix: str, endpoint: str) -> MemberCertificate:
    """Return the only current member with the given host id or endpoint, or an empty entry if there is none."""
    matches = [
        member
        for member in status.members
        if not member.departed
        and (member.host_id.startswith(host_id_prefix) if host_id_prefix else member.endpoint == endpoint)
    ]
    return matches[0] if len(matches) == 1 else MemberCertificate()


def revoke_subjects(
    node: NodeClient, tls: Tls, status: GetRevocationsResponse, subjects: Collection[str], wait_seconds: float
) -> Outcome:
    """Sign the verified lists in ``status`` together with ``subjects``, and wait for the live members to confirm.

    Returns:
        What the members have confirmed within ``wait_seconds``.

    Raises:
        NodetoolError: There is nothing to sign, the list is too large, or the node rejected it.
    """
    endorsed_lists = _select_endorsed_lists(tls, status.signed_lists)
    all_subjects = {*subjects}.union(*(entry.subjects for entry in endorsed_lists))
    if not all_subjects:
        raise NodetoolError("the node has no revocations that a valid operator has signed; name the subjects to revoke")
    # A list replaces one with the same subjects only if it is more recent, whatever the clock of this machine says.
    earlier_times = (entry.signed_at for entry in endorsed_lists if entry.subjects == all_subjects)
    signed_at = max(int(time.time()), max(earlier_times, default=0) + 1)
    try:
        signed_list = sign_list(tls, all_subjects, signed_at)
    except SignatureError as error:
        raise NodetoolError(str(error)) from None
    omitted_subjects = sorted(collect_subjects(status) - all_subjects)
    try:
        node.execute("Revoke", signed_list=signed_list.text)
    except NodetoolError as error:
        # A node ends the calls of a revoked operator, including the call that has revoked them.
        if not (_covers_operator(tls, subjects) and "PERMISSION_DENIED" in error.message):
            raise
    deadline = time.monotonic() + wait_seconds
    while True:
        try:
            status = fetch_status(node)
        except NodetoolError as error:  # This is expected if the operator has revoked their own certificate.
            message = f"the node accepted the revocation, but its spread cannot be confirmed: {error.message}"
            raise NodetoolError(message, ExitStatus.PARTIAL_SUCCESS) from None
        if time.monotonic() >= deadline or not any(member.alive for member in list_unconfirmed(status)):
            return Outcome(status, omitted_subjects)
        time.sleep(_POLL_SECONDS)


def _select_endorsed_lists(tls: Tls, texts: Sequence[str]) -> list[RevocationList]:
    """Return the lists that were signed by an operator whom none of the other lists revokes."""
    verified_lists = []
    for text in texts:
        try:
            verified_lists.append(verify_list(tls, text))
        except SignatureError:
            continue
    return [
        entry
        for entry in verified_lists
        if all(other is entry or other.subjects.isdisjoint(entry.signer_subjects) for other in verified_lists)
    ]


def choose_subject_for_removal(
    tls: Tls, target: MemberCertificate, members: Sequence[MemberCertificate]
) -> tuple[str, str]:
    """Decide what can be revoked with the removal of ``target`` without affecting any other of ``members``.

    Returns:
        The subject and an empty string, or an empty string and the reason why nothing can be revoked.
    """
    if not target.certificate:
        return "", "the contacted node does not know it"
    try:
        identity = verify_certificate(tls, target.certificate)
    except SignatureError as error:
        return "", f"it cannot be verified: {error}"
    host = split_endpoint(target.endpoint)[0]
    if not (identity.can_use_host_id(target.host_id) and identity.covers_host(host)):
        return "", f"the contacted node reported the certificate of {identity}, which is not valid for this member"
    if target.alive:
        return "", "the node was alive"
    if any(host.startswith("*") for host in identity.hosts):
        return "", "it has a wildcard name, so other nodes may need it"
    # A host id shows which URI it was made for, even if the member's certificate is unknown.
    sharers = [
        member
        for member in members
        if member != target and (member.uri == identity.uri or identity.can_use_host_id(member.host_id))
    ]
    if _has_random_name(identity) and not sharers:
        return identity.uri, ""  # This includes the earlier certificates of the node, which have other keys.
    # A member that is down may have received this certificate since it published another one.
    key_users = [
        member.endpoint
        for member in members
        if member != target
        and not member.departed
        and (
            member.key_id == identity.key_id
            or (member in sharers and (not member.key_id or identity.covers_host(split_endpoint(member.endpoint)[0])))
        )
    ]
    if key_users:
        return "", f"it is shared with {format_endpoints(key_users)}"
    return identity.key_id, ""


def _has_random_name(identity: Identity) -> bool:
    """Return True if the URI has the form that `gossiper tls node` creates, so that no later node will receive it."""
    try:
        return identity.uri == format_identity_uri(identity.cluster, NODE, str(uuid.UUID(identity.name)))
    except ValueError:
        return False
