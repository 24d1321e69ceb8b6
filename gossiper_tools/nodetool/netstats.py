"""The ``netstats`` command, which shows the handoff, and gossip traffic by message kind.

All counts are cumulative since the node's process started.
"""

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

import click

from gossiper_tools.nodetool.options import Options, connect, implied_flag, node_command
from gossiper_tools.nodetool.render import format_bytes, format_fields, format_table, get_enum_name
from gossiper_tools.nodetool.ring import format_handoff, handoff_to_json
from peerkit.logs import escape_unprintable
lazy from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
lazy from gossiper.v1.admin_pb2 import GetNodeInfoResponse

_LABEL_PATTERN: Final = re.compile(r'(\w+)="([^"]*)"')
#: The common message kinds, in the order in which the protocol uses them. All other kinds are listed last.
_MESSAGE_KINDS: Final = ("syn", "ack", "ack2", "rumour", "receipt", "watch", "heartbeat", "echo_request", "echo_reply")
#: The counters that are kept for each kind of message.
_TRAFFIC_COUNTERS: Final = ("sent_count", "sent_bytes", "received_count", "received_bytes")
_EXCHANGE_KINDS: Final = ("equal", "different")


def netstats_to_json(info: GetNodeInfoResponse) -> dict[str, Any]:
    """Return the JSON output of ``netstats``, which is extracted from the node's counters."""
    traffic: dict[str, Counter[str]] = {}
    exchanges = dict.fromkeys(_EXCHANGE_KINDS, 0)
    failures: dict[str, list[dict[str, Any]]] = {"gossiper_refused_total": [], "gossiper_send_failures_total": []}
    for counter in info.counters:
        name, _, label_text = counter.name.partition("{")
        labels = dict(_LABEL_PATTERN.findall(label_text))
        value = int(counter.value)
        if name in {"gossiper_messages_total", "gossiper_message_bytes_total"}:
            messages = traffic.setdefault(labels.get("kind", ""), Counter())
            messages[labels.get("direction", "sent") + ("_bytes" if "bytes" in name else "_count")] += value
        elif name == "gossiper_exchanges_total":
            exchanges[labels.get("kind", "unknown")] = value
        elif name in failures:
            failures[name].append({"reason": labels.get("reason", "unknown"), "count": value})
    exchange_count = sum(exchanges.values())
    kinds = [kind for kind in dict.fromkeys([*_MESSAGE_KINDS, *sorted(traffic)]) if kind in traffic]
    return {
        "endpoint": info.endpoint,
        "status": info.status or None,
        "gossip_active": info.gossip_active,
        "exchanges": [
            {"kind": kind, "count": count, "share_ratio": count / (exchange_count or 1)}
            for kind, count in exchanges.items()
        ],
        "exchange_count": exchange_count,
        "messages": [{"kind": kind, **{name: traffic[kind][name] for name in _TRAFFIC_COUNTERS}} for kind in kinds],
        **{f"total_{name}": sum(counts[name] for counts in traffic.values()) for name in _TRAFFIC_COUNTERS},
        "refused": failures["gossiper_refused_total"],
        "send_failures": failures["gossiper_send_failures_total"],
    }


def format_netstats(content: Mapping[str, Any], ring: DescribeRingResponse | None) -> str:
    """Format the statistics as a table of exchanges and a table of messages."""
    entries = () if ring is None else [entry for entry in ring.members if entry.host_id == ring.host_id]
    is_active = content["gossip_active"]
    mode = str(get_enum_name(entries[0], "state")).upper() if entries and is_active else content["status"]
    lines = [f"Mode: {escape_unprintable(mode or 'STARTING')}"]
    if not is_active:
        lines.append("Gossip is not running.")
    if ring is not None:
        lines += ["", *format_handoff(ring)]
    rows = [("Exchanges", "Count", "Share")]
    rows += [(entry["kind"], str(entry["count"]), f"{entry['share_ratio']:.1%}") for entry in content["exchanges"]]
    lines += ["", *format_table(rows)]
    total = {"kind": "total", **{name: content[f"total_{name}"] for name in _TRAFFIC_COUNTERS}}
    messages = [["Messages", "Sent", "Bytes sent", "Received", "Bytes received"]]
    for entry in (*content["messages"], total):
        cells = (format_bytes(entry[name]) if "bytes" in name else str(entry[name]) for name in _TRAFFIC_COUNTERS)
        messages.append([entry["kind"], *cells])
    lines += ["", *format_table(messages), ""]
    for label, key in (("Rejected", "refused"), ("Not delivered", "send_failures")):
        summary = ", ".join(f"{entry['reason']} {entry['count']}" for entry in content[key])
        lines += format_fields({label: summary or 0}, 14)
    return "\n".join(lines)


@node_command(
    "nodetool netstats",
    "nodetool netstats --watch",
    "nodetool netstats --output json | jq .handoff.blocker",
)
@click.option("-w", "--watch", is_flag=True, help="Refresh until Ctrl-C. In a pipe, print each change.")
@implied_flag("-H", "--human-readable")
def netstats(options: Options, *, watch: bool) -> None:
    """Show the progress of a handoff, and gossip traffic.

    Only sharded stores hand off partitions. Message sizes are measured before compression, and exclude
    gRPC and TCP overhead.
    """

    def poll() -> tuple[dict[str, Any], str]:
        with connect(options) as node:
            content, ring = netstats_to_json(node.query("GetNodeInfo")), node.describe_ring()
        handoff = {} if ring is None else {"handoff": handoff_to_json(ring)}
        return content | handoff, format_netstats(content, ring)

    if watch:
        options.watch(poll)
    else:
        options.show(*poll())
