"""The ``why`` command, which explains why an endpoint is up or down. The text comes from the node."""

import re
import sys
from typing import Final

import click

from gossiper_tools.nodetool.errors import ExitStatus
from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import get_terminal_width, message_to_dict
from gossiper_tools.progress import should_use_color
from peerkit.logs import escape_unprintable

_VERDICT_COLORS: Final = {"UP": "green", "DOWN": "red"}
_VERDICT_PATTERN: Final = re.compile(r"\b(UP|DOWN|SUSPECT|LEFT|REMOVED|UNKNOWN)\b")
#: The time that the node spends asking its peers before it responds.
_EXPLAIN_WAIT_SECONDS: Final = 2.0
#: The maximum width to request. COLUMNS can have any value, but the protobuf field has only 32 bits.
_COLUMNS_MAX: Final = 10_000
#: The maximum number of known endpoints to list when the requested one is unknown.
_LISTED_ENDPOINTS_MAX: Final = 8


def highlight_verdict(text: str) -> str:
    """Color the first verdict (such as UP or DOWN) in ``text``."""
    return _VERDICT_PATTERN.sub(
        lambda match: click.style(match[0], fg=_VERDICT_COLORS.get(match[0], "yellow"), bold=True), text, count=1
    )


@node_command(
    "nodetool why 10.0.0.3:7000",
    "nodetool why 8b244cb0-135d-4745-b498-86f46187348f",
    "nodetool why 10.0.0.3 --output json | jq -r .summary",
)
@click.argument("endpoint", metavar="ENDPOINT")
def why(options: Options, endpoint: str) -> int:
    """Explain why a node is up or down, and what to do.

    ENDPOINT is a host:port, a host with only one endpoint, or a host ID. The exit status is 1 if the node does not know
    the endpoint.
    """  # noqa: DOC201 - This docstring is the --help text.
    columns_max = min(get_terminal_width(sys.stdout) or 0, _COLUMNS_MAX)
    with connect(options) as node:
        response = node.execute("Explain", _EXPLAIN_WAIT_SECONDS, endpoint=endpoint, columns_max=columns_max)
        is_unknown_endpoint = response.explanation.reason == "never_heard_of"
        known_endpoints = (
            [view.endpoint for view in node.query("GetClusterView").endpoints] if is_unknown_endpoint else []
        )
    text = "\n".join(map(escape_unprintable, response.text.splitlines()))
    summary = " ".join(text.partition("\n\n")[0].split())
    if known_endpoints:
        names = escape_unprintable(", ".join(known_endpoints[:_LISTED_ENDPOINTS_MAX]))
        if len(known_endpoints) > _LISTED_ENDPOINTS_MAX:
            names += ", ..."
        # A name without a port is more likely to be a typo than a node that has not joined yet.
        text = f"{text}\n\n" if ":" in endpoint else f"Unknown endpoint {endpoint!r}. "
        text += f"Known endpoints: {names}"
    options.show(
        {"summary": summary, **message_to_dict(response.explanation)},
        highlight_verdict(text) if should_use_color(sys.stdout) else text,
    )
    return int(ExitStatus.FAILED if is_unknown_endpoint else ExitStatus.SUCCESS)
