"""The ``netstats`` command, which shows the handoff, and gossip traffic by message kind.

All counts are cumulative since the node's process started.
"""

import re
from collections import Counter
from typing import Any, Final

import click

from gossiper_tools.nodetool.options import Options, connect, implied_flag, node_command
from gossiper_tools.nodetool.render import format_bytes, format_field, format_table, get_enum_name
from gossiper_tools.nodetool.ring import format_handoff, handoff_to_json
from peerkit.logs import escape_unprintable
lazy from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse
lazy from gossiper.v1.admin_pb2 import GetNodeInfoResponse

_SERIES_PATTERN: Final = re.compile(r"(\w+)(?:\{(.*)\})?")
_LABEL_PATTERN: Final = re.compile(r'(\w+)="([^"]*)"')
#: The common message kinds, in the order in which the protocol uses them. All other kinds are listed last.
_MESSAGE_KINDS: Final = ("syn", "ack", "ack2", "rumour", "receipt", "watch", "heartbeat", "echo_request", "echo_reply")
#: The counters that are kept for each kind of message.
_TRAFFIC_COUNTERS: Final = ("sent_count", "sent_bytes", "received_count", "received_bytes")
_EXCHANGE_KINDS: Final = ("equal", "different")


class NetworkStatistics:
    """The network statistics of a node, extracted from its counters."""

    def __init__(self, info: GetNodeInfoResponse) -> None:
        traffic: dict[str, Counter[str]] = {}
        self.exchanges: dict[str, int] = dict.fromkeys(_EXCHANGE_KINDS, 0)
        self.rejections: dict[str, int] = {}
        self.send_failures: dict[str, int] = {}
        for counter in info.counters:
            name, labels = _parse_series(counter.name)
            value = int(counter.value)
            match name:
                case "gossiper_messages_total" | "gossiper_message_bytes_total":
                    messages = traffic.setdefault(labels.get("kind", ""), Counter())
                    messages[labels.get("direction", "sent") + ("_bytes" if "bytes" in name else "_count")] += value
                case "gossiper_exchanges_total":
                    self.exchanges[labels.get("kind", "unknown")] = value
                case "gossiper_refused_total":
                    self.rejections[labels.get("reason", "unknown")] = value
                case "gossiper_send_failures_total":
                    self.send_failures[labels.get("reason", "unknown")] = value
        kinds = [*_MESSAGE_KINDS, *sorted(traffic)]
        self.messages = {kind: traffic[kind] for kind in kinds if kind in traffic}

    @property
    def exchange_count(self) -> int:
        """The total number of exchanges."""
        return sum(self.exchanges.values())

    def compute_ratio(self, count: int) -> float:
        """Return ``count`` as a fraction of all exchanges, or 0 if there were none."""
        return count / self.exchange_count if self.exchange_count else 0.0

    def sum_counters(self) -> Counter[str]:
        """Return the traffic counters, summed over all message kinds."""
        return sum(self.messages.values(), Counter())


def _parse_series(text: str) -> tuple[str, dict[str, str]]:
    """Parse a Prometheus series name into the metric name and its labels."""
    match = _SERIES_PATTERN.fullmatch(text)
    return (match[1], dict(_LABEL_PATTERN.findall(match[2] or ""))) if match else (text, {})


def format_netstats(info: GetNodeInfoResponse, ring: DescribeRingResponse | None) -> str:
    """Format the statistics as a table of exchanges and a table of messages."""
    statistics = NetworkStatistics(info)
    entries = () if ring is None else [entry for entry in ring.members if entry.host_id == ring.host_id]
    mode = str(get_enum_name(entries[0], "state")).upper() if entries and info.gossip_active else info.status
    lines = [f"Mode: {escape_unprintable(mode) or 'STARTING'}"]
    if not info.gossip_active:
        lines.append("Gossip is not running.")
    if ring is not None:
        lines += ["", *format_handoff(ring)]
    rows = [("Exchanges", "Count", "Share")]
    rows += [_format_exchange_row(kind, count, statistics) for kind, count in statistics.exchanges.items()]
    lines += ["", *format_table(rows)]
    messages: list[tuple[str, ...]] = [("Messages", "Sent", "Bytes sent", "Received", "Bytes received")]
    messages += [_format_message_row(kind, traffic_counts) for kind, traffic_counts in statistics.messages.items()]
    messages.append(_format_message_row("total", statistics.sum_counters()))
    lines += ["", *format_table(messages), ""]
    for label, counts in (("Rejected", statistics.rejections), ("Not delivered", statistics.send_failures)):
        summary = ", ".join(f"{escape_unprintable(reason)} {count}" for reason, count in counts.items())
        lines.append(format_field(label, summary or 0, 14))
    return "\n".join(lines)


def _format_exchange_row(kind: str, count: int, statistics: NetworkStatistics) -> tuple[str, str, str]:
    return escape_unprintable(kind), str(count), f"{statistics.compute_ratio(count):.1%}"


def _format_message_row(kind: str, traffic_counts: Counter[str]) -> tuple[str, ...]:
    counts = (
        format_bytes(traffic_counts[name]) if name.endswith("bytes") else str(traffic_counts[name])
        for name in _TRAFFIC_COUNTERS
    )
    return (escape_unprintable(kind), *counts)


def netstats_to_json(info: GetNodeInfoResponse) -> dict[str, Any]:
    """Return the JSON output of ``netstats``."""
    statistics = NetworkStatistics(info)
    return {
        "endpoint": info.endpoint,
        "status": info.status or None,
        "gossip_active": info.gossip_active,
        "exchanges": [
            {"kind": kind, "count": count, "share_ratio": statistics.compute_ratio(count)}
            for kind, count in statistics.exchanges.items()
        ],
        "exchange_count": statistics.exchange_count,
        "messages": [
            {"kind": kind, **_traffic_to_json(traffic_counts)} for kind, traffic_counts in statistics.messages.items()
        ],
        **{f"total_{key}": value for key, value in _traffic_to_json(statistics.sum_counters()).items()},
        "refused": _reasons_to_json(statistics.rejections),
        "send_failures": _reasons_to_json(statistics.send_failures),
    }


def _traffic_to_json(traffic_counts: Counter[str]) -> dict[str, int]:
    return {name: traffic_counts[name] for name in _TRAFFIC_COUNTERS}


def _reasons_to_json(counts: dict[str, int]) -> list[dict[str, Any]]:
    return [{"reason": reason, "count": count} for reason, count in counts.items()]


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
            info, ring = node.query("GetNodeInfo"), node.describe_ring()
        handoff = {} if ring is None else {"handoff": handoff_to_json(ring)}
        return netstats_to_json(info) | handoff, format_netstats(info, ring)

    if watch:
        options.watch(poll)
    else:
        options.show(*poll())
