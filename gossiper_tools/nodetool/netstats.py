"""``netstats``: what gossip costs on the network, by kind and form of message, and how many exchanges fell back.

Cassandra's command of this name shows streams and message pools; here there is gossip to show. Numbers are the node's
counters since its process began.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from gossiper_tools.nodetool.options import Options, connect, node_command
from gossiper_tools.nodetool.render import byte_size, labelled, table
from peerkit.logs import printable

if TYPE_CHECKING:
    from gossiper.v1.admin_pb2 import GetNodeInfoResponse

_SERIES: Final = re.compile(r"(\w+)(?:\{(.*)\})?")
_LABEL: Final = re.compile(r'(\w+)="([^"]*)"')
#: In the order of an exchange; whatever a newer node counts beside them comes last.
_KINDS: Final = ("syn", "ack", "ack2", "ack2_reply", "echo_request", "echo_reply")
_FORMS: Final = ("compact", "plain", "unknown")
#: Of messages of one kind and form.
_NUMBERS: Final = ("sent_count", "sent_bytes", "received_count", "received_bytes")
_EXCHANGES: Final = ("compact", "plain")


class NetworkStatistics:
    """The counters of a node that concern its network."""

    def __init__(self, info: GetNodeInfoResponse) -> None:
        traffic: dict[tuple[str, str], Counter[str]] = {}
        self.exchanges: dict[str, int] = dict.fromkeys(_EXCHANGES, 0)
        self.fell_back = 0
        """Exchanges that began compact and ended plain; they are counted as both."""
        self.refused: dict[str, int] = {}
        self.send_failures: dict[str, int] = {}
        for counter in info.counters:
            name, labels = _series(counter.name)
            value = int(counter.value)
            match name:
                case "gossiper_messages_total" | "gossiper_message_bytes_total":
                    messages = traffic.setdefault((labels.get("kind", ""), labels.get("form", "unknown")), Counter())
                    messages[labels.get("direction", "sent") + ("_bytes" if "bytes" in name else "_count")] += value
                case "gossiper_exchanges_total":
                    self.exchanges[labels.get("kind", "unknown")] = value
                case "gossiper_exchanges_ended_plain_total":
                    self.fell_back = value
                case "gossiper_refused_total":
                    self.refused[labels.get("reason", "unknown")] = value
                case "gossiper_send_failures_total":
                    self.send_failures[labels.get("reason", "unknown")] = value
        order = {key: index for index, key in enumerate(_KINDS + _FORMS)}
        last = len(order)
        self.messages = dict(
            sorted(traffic.items(), key=lambda item: (*(order.get(word, last) for word in item[0]), *item[0]))
        )

    @property
    def exchange_count(self) -> int:
        """All exchanges."""
        return sum(self.exchanges.values()) - min(self.fell_back, self.exchanges["plain"])

    def ratio(self, count: int) -> float:
        """The share of all exchanges; 0 when there was none."""
        return count / self.exchange_count if self.exchange_count else 0.0

    def total(self) -> Counter[str]:
        """All kinds and forms together."""
        return sum(self.messages.values(), Counter())


def _series(text: str) -> tuple[str, dict[str, str]]:
    """Name and labels of a counter, as Prometheus writes them."""
    match = _SERIES.fullmatch(text)
    return (match[1], dict(_LABEL.findall(match[2] or ""))) if match else (text, {})


def netstats_text(info: GetNodeInfoResponse) -> str:
    """Two tables, as people compare them."""
    statistics = NetworkStatistics(info)
    lines = [f"Mode: {printable(info.status) or 'STARTING'}"]
    if not info.gossip_active:
        lines.append("Gossip is not running.")
    rows = [("Exchanges", "Count", "Share")]
    rows += [_exchange_row(kind, count, statistics) for kind, count in statistics.exchanges.items()]
    rows.append(_exchange_row("fell back", statistics.fell_back, statistics))
    lines += ["", *table(rows)]
    messages: list[tuple[str, ...]] = [("Messages", "Form", "Sent", "Bytes sent", "Received", "Bytes received")]
    messages += [_row(kind, form, one) for (kind, form), one in statistics.messages.items()]
    messages.append(_row("total", "", statistics.total()))
    lines += ["", *table(messages)]
    for label, counts in (("Refused", statistics.refused), ("Not delivered", statistics.send_failures)):
        listed = ", ".join(f"{printable(reason)} {count}" for reason, count in counts.items())
        lines += ([""] if label == "Refused" else []) + [labelled(label, listed or 0, 14)]
    return "\n".join(lines)


def _exchange_row(kind: str, count: int, statistics: NetworkStatistics) -> tuple[str, str, str]:
    return printable(kind), str(count), f"{statistics.ratio(count):.1%}"


def _row(kind: str, form: str, one: Counter[str]) -> tuple[str, ...]:
    counts = (byte_size(one[name]) if name.endswith("bytes") else str(one[name]) for name in _NUMBERS)
    return (printable(kind), printable(form), *counts)


def netstats_content(info: GetNodeInfoResponse) -> dict[str, Any]:
    """The same for programs."""
    statistics = NetworkStatistics(info)
    return {
        "endpoint": info.endpoint,
        "status": info.status or None,
        "gossip_active": info.gossip_active,
        "exchanges": [
            {"kind": kind, "count": count, "share_ratio": statistics.ratio(count)}
            for kind, count in statistics.exchanges.items()
        ],
        "exchange_count": statistics.exchange_count,
        "fell_back_count": statistics.fell_back,
        "fell_back_ratio": statistics.ratio(statistics.fell_back),
        "messages": [
            {"kind": kind, "form": form, **_numbers(one)} for (kind, form), one in statistics.messages.items()
        ],
        **{f"total_{key}": value for key, value in _numbers(statistics.total()).items()},
        "refused": _reasons(statistics.refused),
        "send_failures": _reasons(statistics.send_failures),
    }


def _numbers(one: Counter[str]) -> dict[str, int]:
    return {name: one[name] for name in _NUMBERS}


def _reasons(counts: dict[str, int]) -> list[dict[str, Any]]:
    return [{"reason": reason, "count": count} for reason, count in counts.items()]


@node_command("nodetool netstats", "nodetool netstats --output json | jq .fell_back_ratio")
def netstats(options: Options) -> None:
    """Show what gossip costs in messages and bytes.

    Bytes are those of the messages before compression, without what gRPC and TCP add.
    """
    with connect(options) as node:
        info = node.ask("GetNodeInfo")
    options.show(netstats_content(info), netstats_text(info))
