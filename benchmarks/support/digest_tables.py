"""Formats the cases of ``benchmarks.gossip.digests``: a summary that fits one screen, and the complete tables."""

import statistics
import textwrap
from random import Random
from typing import Final

from benchmarks.peers import CASSANDRA
from benchmarks.support.common import Json, format_compression, format_table
from benchmarks.support.engines import MODES, MONITORS
from benchmarks.support.states import ADDRESSES, SKEWED_SHARE, draw_endpoint
from gossiper.core.exchange.rounds import TURN_ROUNDS
from gossiper.transport.grpc import COMPRESSION_THRESHOLD_BYTES
from peerkit.text import format_count

HANDSHAKE: Final = ("syn", "ack", "ack2")
RATE_UNIT: Final = "per member and second, modelled"
RECORDED_CASSANDRA: Final = f"{CASSANDRA.title}, recorded"
LINE_CHARACTERS: Final = 100

SUMMARY_LEGEND: Final = f"""\
Bytes as sent, without transport headers. Only gossiper compresses.
Syn, Ack and Ack2 add up all such messages until two nodes agree. A total with /s is per member and second, at
one exchange per second (idle gossiper: one in {TURN_ROUNDS} s). gossiper's totals include receipts and heartbeats."""
LEGEND: Final = f"""\
Each cell gives the payload before → after compression, without the headers of gRPC, TLS, TCP and IP. gossiper packs
small messages against what both nodes know, and uses gzip for the others from {COMPRESSION_THRESHOLD_BYTES} bytes.
Cassandra does not compress within a data center, so its second figure only shows what that gzip would save. If members
have DNS names, it gossips their IPv4 addresses.

With monitors, which is the default, each member streams its heartbeat to one peer. With heartbeats, all members gossip
all heartbeats, as in Cassandra. Cassandra publishes its load every 60 s, so it is never idle in practice.

Modelled: the messages are real, but a model decides what differs between two nodes and how often they gossip. In it,
every member publishes `LOAD` at the given period, and changes spread only through digests. gossiper does the same
for `LOAD`, and for any key that changes more than about once a second in the whole cluster.

In a join, one node knows only itself, and the other knows all members. Cassandra's figure is the one exchange that the
seed starts with the newcomer, without the shadow round. After a restart, only the node that starts the exchange knows
the new generation of a third member. gossiper's first request in a join is not packed, because it is a first call. In
the other scenarios, the two nodes are neighbors that have exchanged digests before."""


def format_summary(cases: list[Json], addresses: str) -> str:
    """Return the assumptions, the bytes as sent and the conclusion for one kind of address, as plain text."""
    cases = [case for case in cases if case["addresses"] == addresses]
    ours = {(case["members"], case["scenario"]): case for case in cases if case["peer"] == MONITORS}
    theirs = {(case["members"], case["scenario"]): case for case in cases if case["peer"] not in MODES}
    columns = [
        ["", "members", *(f"{members:>7,}" for members, _ in ours)],
        ["", "", *(scenario for _, scenario in ours)],
        _format_system("gossiper", list(ours.values()), "gzip_bytes"),
    ]
    if theirs:
        (title,) = {case["peer"] for case in theirs.values()}
        columns.append(_format_system(title, [theirs.get(key) for key in ours], "bytes"))
    widths = [max(map(len, column)) for column in columns]
    table = "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in zip(*columns, strict=True))
    assumptions = (
        f"Assumed: scattered {ADDRESSES[addresses]}, uptimes from minutes to a year, {SKEWED_SHARE:.0%} skewed clocks. "
        f"A member has seven fixed values, and one of {cases[0]['value_bytes']:,} bytes (random digits) that changes."
    )
    if "metadata_keys" in cases[0]:
        assumptions += f" All also publish the {format_count(cases[0]['metadata_keys'], 'value')} of --metadata."
    if addresses == "dns":
        assumptions += f" A name looks like {draw_endpoint('dns', Random(1))}. Cassandra gossips IPv4 addresses."
    else:
        assumptions += " DNS names cost gossiper more: try --addresses dns."
    conclusion = _format_conclusion([(ours[key], theirs[key]) for key in theirs], len(ours))
    return "\n\n".join([wrap_text(assumptions), table, wrap_text(SUMMARY_LEGEND), wrap_text(conclusion)])


def wrap_text(text: str) -> str:
    """Return ``text`` in lines that are no wider than the summary."""
    return textwrap.fill(text, LINE_CHARACTERS, break_on_hyphens=False)


def _format_system(title: str, cases: list[Json | None], size_key: str) -> list[str]:
    """Return the two header lines of one system, and a line with its four figures for each case."""
    rows = [["Syn", "Ack", "Ack2", "total  "]]
    for case in cases:
        if case is None:
            rows.append(["-", "-", "-", "-  "])
        else:
            unit = "/s" if case["unit"] == RATE_UNIT else "  "
            rows.append([*(f"{case[kind][size_key]:,}" for kind in HANDSHAKE), f"{case[size_key]:,}{unit}"])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.rjust, row, widths)) for row in rows]
    return [f" {title} ".center(len(lines[0]), "-"), *lines]


def _format_conclusion(pairs: list[tuple[Json, Json]], case_count: int) -> str:
    """Return who sends less. Each pair has gossiper's case and Cassandra's, which some of ``case_count`` may lack."""
    sentences = []
    if len(pairs) < case_count:
        sentences.append(
            f"Cassandra did not run (it requires java and mvn), and {case_count - len(pairs)} of the {case_count} "
            "cases have no recorded figure, so they show only gossiper."
        )
    if pairs:

        def count_wins(our_key: str, their_key: str) -> int:
            return sum(ours[our_key] < theirs[their_key] for ours, theirs in pairs)

        ratios = sorted((x["gzip_bytes"] / y["bytes"], x["scenario"].lower(), x["members"]) for x, y in pairs)
        median_ratio = statistics.median(ratio for ratio, _, _ in ratios)
        worst_ratio, scenario, members = ratios[-1]
        raw_wins = count_wins("bytes", "bytes")
        sentences += [
            f"gossiper sends fewer bytes in {count_wins('gzip_bytes', 'bytes')} of {len(pairs)} cases.",
            f"It sends a median of {median_ratio:.0%} of Cassandra's bytes,",
            f"and at worst {worst_ratio:.0%} ({scenario}, {members:,} members).",
            f"It would win {raw_wins} {'case' if raw_wins == 1 else 'cases'} if neither compressed,",
            f"and {count_wins('gzip_bytes', 'gzip_bytes')} if both did.",
        ]
    return " ".join(["Conclusion:", *sentences])


def format_all_tables(cases: list[Json]) -> str:
    """Return a Markdown table for each scenario, with every system before and after compression, and the legend."""
    sizes = sorted({case["members"] for case in cases})
    cells: dict[str, dict[str, dict[int, str]]] = {}
    for case in sorted(cases, key=lambda case: list(ADDRESSES).index(case["addresses"])):
        rows = cells.setdefault(f"{case['scenario']} ({case['unit']})", {})
        row = rows.setdefault(f"{ADDRESSES[case['addresses']]}: {case['peer']}", {})
        row[case["members"]] = format_compression(case["bytes"], case["gzip_bytes"])
    parts = []
    for title, rows in cells.items():
        lines = [[name, *(row.get(size, "-") for size in sizes)] for name, row in rows.items()]
        parts += [f"**{title}**", format_table(["members", *(f"{size:,}" for size in sizes)], lines)]
    return "\n\n".join([*parts, LEGEND])
