"""``why``: why the node sees an endpoint as UP or DOWN. The node has the words, in ``gossiper/explain/text.py``."""

from __future__ import annotations

import re
import sys
from typing import Final

import click

from gossiper_tools.nodetool.errors import ExitStatus
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import colour_wanted, fields_of, width_wanted
from peerkit.logs import printable

_COLOURS: Final = {"UP": "green", "DOWN": "red"}
_VERDICT: Final = re.compile(r"\b(UP|DOWN|SUSPECT|LEFT|REMOVED|UNKNOWN)\b")
#: How long the node asks others before it answers.
_EXPLAIN_SECONDS: Final = 2.0
#: The variable COLUMNS may have any value; the field takes 32 bits.
_COLUMNS_MAX: Final = 10_000
#: Endpoints that are named when the one that was asked for is unknown.
_KNOWN_MAX: Final = 8


def verdict_coloured(text: str) -> str:
    """The text with its first verdict in colour."""
    return _VERDICT.sub(lambda word: click.style(word[0], fg=_COLOURS.get(word[0], "yellow"), bold=True), text, count=1)


@node_command(
    "nodetool why 10.0.0.3:7000",
    "nodetool why 8b244cb0-135d-4745-b498-86f46187348f",
    "nodetool why 10.0.0.3 --output json | jq -r .summary",
)
@click.argument("endpoint", metavar="ENDPOINT")
def why(options: Options, endpoint: str) -> int:
    """Explain why an endpoint is up or down, and what to do.

    ENDPOINT is host:port, a host alone if it has one endpoint, or a host id. The exit status is 1 if the node has never
    heard of it.
    """
    columns_max = min(width_wanted(sys.stdout) or 0, _COLUMNS_MAX)
    with connect(options) as node:
        answer = node.order("Explain", _EXPLAIN_SECONDS, endpoint=endpoint, columns_max=columns_max)
        is_unknown = answer.explanation.reason == "never_heard_of"
        known = [view.endpoint for view in node.ask("GetClusterView").endpoints] if is_unknown else []
    text = "\n".join(map(printable, answer.text.splitlines()))
    summary = " ".join(text.partition("\n\n")[0].split())
    if known:
        names = printable(", ".join(known[:_KNOWN_MAX])) + ", ..." * (len(known) > _KNOWN_MAX)
        # A name without a port is a typing error rather than a node that has not joined yet.
        text = f"{text}\n\nKnown here: {names}" if ":" in endpoint else f"No endpoint {endpoint!r} here. Known: {names}"
    options.show(
        {"summary": summary, **fields_of(answer.explanation)},
        verdict_coloured(text) if colour_wanted(sys.stdout) else text,
    )
    return int(ExitStatus.FAILED if is_unknown else ExitStatus.DONE)
