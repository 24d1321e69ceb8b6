"""The ``revoke`` and ``revocations`` commands, and the revocation that follows the removal of a node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import click

from gossiper_tools.nodetool.errors import ExitStatus, NodetoolError, UnsupportedServiceError
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import address_sort_key, format_endpoints, format_table, to_single_line
from peerkit.cli import seconds
from peerkit.logs import escape_unprintable, format_rfc3339

if TYPE_CHECKING:
    from gossiper.v1.admin_pb2 import GetRevocationsResponse
    from gossiper_tools.nodetool.connection import NodeClient
    from gossiper_tools.nodetool.revocation_client import Outcome

#: How long to wait by default for the live members to confirm a revocation.
CONFIRMATION_SECONDS: Final = 15.0

keep_certificate_option: Final = click.option(
    "--keep-certificate", is_flag=True, help="Do not revoke the node's certificate."
)


@contextmanager
def _require_cryptography() -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        raise NodetoolError(str(error), ExitStatus.USAGE) from None


@node_command(
    "nodetool --tls tls/alice revoke tls/website",
    "nodetool --tls tls/alice revoke spiffe://shop/operator/bob",
    "nodetool --tls tls/alice revoke --resign",
)
@click.argument("subjects", nargs=-1, metavar="SUBJECT...")
@click.option("-f", "--force", is_flag=True, help="Revoke it even if you or a live member use it.")
@click.option("--resign", is_flag=True, help="Sign the existing revocations again, for example with a new CA.")
@click.option(
    "--wait-seconds",
    type=seconds,
    default=CONFIRMATION_SECONDS,
    metavar="SECONDS",
    help=f"How long to wait for the live members to confirm.  [default: {CONFIRMATION_SECONDS:g}]",
)
def revoke(options: Options, *, subjects: tuple[str, ...], force: bool, resign: bool, wait_seconds: float) -> None:
    """Permanently revoke certificates in the whole cluster.

    A SUBJECT that is a certificate file, its directory or a key id (sha256:...) revokes that key. A spiffe:// URI
    revokes all past and future certificates with that URI. The exit status is 4 if some members have not confirmed the
    revocation; they receive it through gossip.
    """  # noqa: DOC501 - This docstring is the --help text.
    if not (subjects or resign):
        raise click.UsageError("specify what to revoke, or --resign", click.get_current_context())
    with _require_cryptography():
        from gossiper_tools.nodetool import revocation_client as client  # noqa: PLC0415 - slow to import

    with connect(options) as node:
        tls = client.require_operator(node.load_tls())
        new_subjects = sorted({client.resolve_subject(tls, text, force=force) for text in subjects})
        status = client.fetch_status(node)
        if not force:
            client.check_nobody_is_locked_out(tls, status, new_subjects)
        outcome = client.revoke_subjects(node, tls, status, new_subjects, wait_seconds)
    lines = [f"Revoked {subject}" for subject in new_subjects] or ["Signed the revocations again"]
    _report(options, {}, lines, new_subjects, outcome)


def _report(
    options: Options, content: Mapping[str, Any], lines: list[str], subjects: list[str], outcome: Outcome
) -> None:
    """Print ``content`` or ``lines``, followed by the outcome of a revocation.

    Raises:
        NodetoolError: The revocation may not be in force everywhere.
    """
    confirmed, unconfirmed = outcome.split_members()
    is_saved = any(member.storage == "saved" for member in confirmed)
    lines = [*lines, f"Confirmed by {len(confirmed)} of {len(confirmed) + len(unconfirmed)} members"]
    if confirmed and not is_saved:
        lines.append("No member has saved the revocations in a data directory, so they end when all members stop")
    options.show(
        {
            **content,
            "revoked": subjects,
            "confirmed_members": [member.endpoint for member in confirmed],
            "unconfirmed_members": [member.endpoint for member in unconfirmed],
            "omitted_subjects": outcome.omitted_subjects,
            "saved": is_saved,
        },
        "\n".join(lines),
    )
    if problems := outcome.list_problems():
        raise NodetoolError("; ".join(problems), ExitStatus.PARTIAL_SUCCESS)


@node_command("nodetool revocations", "nodetool revocations --output json | jq '.unconfirmed_members'")
def revocations(options: Options) -> None:
    """Show the revocations and the members' certificates.

    The exit status is 4 if some members do not hold the same revocations as this node, or cannot save them.
    """  # noqa: DOC501 - This docstring is the --help text.
    with _require_cryptography():
        from gossiper_tools.nodetool import revocation_client as client  # noqa: PLC0415 - slow to import

    with connect(options) as node:
        status = client.fetch_status(node)
    lists, subjects = client.read_lists(status), client.collect_subjects(status)
    members = sorted(
        (member for member in status.members if not member.departed), key=lambda entry: address_sort_key(entry.endpoint)
    )
    member_entries: list[dict[str, Any]] = [
        {
            "endpoint": member.endpoint,
            "host_id": member.host_id,
            "alive": member.alive,
            "uri": member.uri or None,
            "key_id": member.key_id or None,
            "revocations": client.classify_member(status, member, subjects),
        }
        for member in members
    ]
    list_entries: list[dict[str, Any]] = [
        {
            "signer": entry.signer_subjects[0],
            "signed_time": format_rfc3339(entry.signed_at),
            "subjects": sorted(entry.subjects),
        }
        for entry in lists
    ]
    lines = []
    for entry in list_entries:
        lines.append(f"Revoked by {escape_unprintable(entry['signer'])} at {entry['signed_time']}:")
        lines += [f"  {subject}" for subject in entry["subjects"]]
    rows = [
        [escape_unprintable(entry[name] or "?") for name in ("endpoint", "revocations", "uri", "key_id")]
        for entry in member_entries
    ]
    table = format_table([["Member", "Revocations", "URI", "Key"], *rows])
    unconfirmed = [member.endpoint for member in client.list_unconfirmed(status)]
    options.show(
        {"lists": list_entries, "members": member_entries, "unconfirmed_members": unconfirmed},
        "\n".join([*(lines or ["No certificates are revoked"]), "", *table]),
    )
    if unconfirmed:
        raise NodetoolError(
            f"{format_endpoints(unconfirmed)}: the revocations differ from this node's or cannot be saved; if this "
            "lasts on a live member, its log gives the reason",
            ExitStatus.PARTIAL_SUCCESS,
        )


def try_fetch_status(node: NodeClient) -> GetRevocationsResponse | None:
    """Return the certificates of the members, or None if the node runs without TLS.

    Call this before a removal, which replaces the certificate in the state of the removed member.
    """
    with suppress(UnsupportedServiceError):
        status: GetRevocationsResponse = node.query("GetRevocations")
        if status.tls_enabled:
            return status
    return None


def describe_valid_certificate(subject: str, reason: str = "") -> str:
    """Return the sentence that a departed node's certificate has not been revoked, and how to revoke it."""
    cause = f" ({to_single_line(reason)})" if reason else ""
    return (
        f"Its certificate is still valid{cause}. When no node needs it, run: "
        f"nodetool revoke {escape_unprintable(subject) or 'CERTIFICATE_FILE'}"
    )


def finish_removal(
    options: Options,
    node: NodeClient,
    status: GetRevocationsResponse | None,
    *,
    host_id: str = "",
    endpoint: str = "",
    keep_certificate: bool,
    content: Mapping[str, Any],
    text: str,
) -> None:
    """Revoke the certificate of a removed member if no other member needs it, and print the command's result.

    Args:
        options: The common options.
        node: The node that has performed the removal.
        status: The result of :func:`try_fetch_status` from before the removal.
        host_id: The host id, or its prefix, that the operator specified.
        endpoint: The endpoint that was assassinated, if no host id was specified.
        keep_certificate: Whether the operator asked not to revoke the certificate.
        content: The result of the removal for JSON output.
        text: The result of the removal for text output.

    Raises:
        NodetoolError: The member has been removed, but the revocation failed or may not be in force everywhere.
    """
    if status is None:
        options.show(content, text)
        return
    with _require_cryptography():
        from gossiper_tools.nodetool import revocation_client as client  # noqa: PLC0415 - slow to import

    target = client.find_member(status, host_id, endpoint)
    subject, reason, failure = "", "--keep-certificate", None
    if not keep_certificate:
        try:
            tls = client.require_operator(node.load_tls())
            subject, reason = client.choose_subject_for_removal(tls, target, status.members)
            if subject:
                outcome = client.revoke_subjects(node, tls, client.fetch_status(node), [subject], CONFIRMATION_SECONDS)
        except NodetoolError as error:
            failure, reason = error, "the revocation failed"
    if subject and failure is None:
        _report(options, {**content, "certificate_valid": False}, [text, f"Revoked {subject}"], [subject], outcome)
        return
    if client.is_covered(target, client.collect_subjects(status)):
        options.show({**content, "certificate_valid": False}, f"{text}\nIts certificate was already revoked")
    else:
        options.show(
            {**content, "certificate_valid": True, "certificate_note": reason, "key_id": target.key_id or None},
            f"{text}\n{describe_valid_certificate(subject or target.key_id, reason)}",
        )
    if failure is not None:
        raise NodetoolError(f"the node was removed, but {failure.message}", ExitStatus.PARTIAL_SUCCESS)
