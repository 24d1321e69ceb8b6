"""Render the stored results as the tables of ``docs/measured.md``, its plots and the table in the README.

``python -m benchmarks --write`` stores the results and calls this module. After a change to the presentation, run
``python -m benchmarks.report``, which measures nothing. Each table replaces the text between ``<!-- NAME -->`` and
``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from benchmarks.common import RESULTS, ROOT, Json, format_bytes, format_environment
from benchmarks.engines import MONITORS
from benchmarks.plots import Series, draw_digests, draw_plot, group_by_peer
from benchmarks.states import Difference

DOCUMENTS: Final = (ROOT / "docs" / "measured.md", ROOT / "README.md")
PLOTS: Final = ROOT / "docs" / "plots"


def collect_idle_cpu(result: Json) -> Series:
    """Return the CPU time of an idle member, in percent of a core, from the result of ``benchmarks.processes``."""
    prefix = "idle_cpu_percent"
    return {
        member["title"]: {
            int(key.removeprefix(prefix).lstrip("_") or result["nodes"]): value
            for key, value in member.items()
            if key.startswith(prefix)
        }
        for member in result["members"]
    }


def build_summary(results: Json) -> str:
    """Return the table of the README, in which the best figure of each row is bold."""
    peers, members = results["peers"], results["processes"]["members"]

    def select(series: Series, size: int) -> dict[str, float]:
        return {title: values[size] for title, values in series.items()}

    def select_digests(scenario: str) -> dict[str, tuple[float, float]]:
        cases = [
            case for case in results["digests"]["cases"] if (case["scenario"], case["members"]) == (scenario, 1000)
        ]
        return {case["peer"].replace(MONITORS, "gossiper"): (case["gzip_bytes"], case["bytes"]) for case in cases}

    def format_digests(sizes: tuple[float, float]) -> str:
        return f"{format_bytes(sizes[0])} ({format_bytes(sizes[1])})"

    exchange_cpu = {
        case["peer"].replace(MONITORS, "gossiper"): case["cpu_us"] / 1000
        for case in results["exchange"]["cases"]
        if (case["difference"], case["endpoints"]) == (Difference.ALL_VALUES, 1000)
    }
    ip_bytes = {member["title"]: member["idle_ip_bytes_per_second"] for member in members}
    # With fewer differences, chance can decide whether gossiper or riblt needs fewer bytes.
    differences = select(group_by_peer(peers["differences"], "differences", "bytes"), 1000)
    detection = {member["title"]: statistics.median(member["kill_seconds"]) for member in members}
    idle_cpu = {member["title"]: member["idle_cpu_percent"] for member in members}
    puts = {
        case["cluster"].replace("kvstore", "gossiper"): case["per_second"]
        for case in results["store"]["results"]
        if case["what"] == "puts" and case["clients"] > 1
    }
    cassandra, swim = ("Cassandra",), ("memberlist", "kinship")
    rows: list[tuple[str, dict[str, Any], tuple[str, ...], Callable[[Any], str], Callable[..., Any]]] = [
        ("Gossip per member and second, idle \\*", select_digests("Idle"), cassandra, format_digests, min),
        *(
            (
                f"The same if each member changes a value every {period} s \\*",
                select_digests(f"A change every {period} s"),
                cassandra,
                format_digests,
                min,
            )
            for period in (60, 10)
        ),
        (
            "Two nodes that differ in all 1,000 members",
            select_digests("All members differ"),
            cassandra,
            format_digests,
            min,
        ),
        ("CPU time of that exchange", exchange_cpu, cassandra, "{:.1f} ms".format, min),
        ("IP traffic per second of an idle member, one of 100", ip_bytes, ("memberlist",), format_bytes, min),
        ("All 100 members detect a `kill -9`", detection, swim, "{:.1f} s".format, min),
        ("CPU use of an idle member, one of 100 †", idle_cpu, swim, "{:.2f} %".format, min),
        ("Finding 1,000 changed rows in a million †", differences, ("Cassandra", "riblt"), format_bytes, min),
        ("Writes per second in the example store, 32 clients †", puts, ("etcd",), "{:,.0f}".format, max),
    ]
    lines = ["| | gossiper | Others |", "| --- | ---: | --- |"]
    for title, values, rivals, format_value, choose_best in rows:
        figures = {"gossiper": values["gossiper"]}
        for rival in rivals:
            (figures[rival],) = (value for name, value in values.items() if name.startswith(rival))
        best = choose_best(figures.values())
        cells = {name: f"**{format_value(x)}**" if x == best else format_value(x) for name, x in figures.items()}
        lines.append(f"| {title} | {cells['gossiper']} | {', '.join(f'{name} {cells[name]}' for name in rivals)} |")
    return "\n".join(lines)


def build_sections(results: Json) -> dict[str, str]:
    """Return the Markdown of each generated section, by name."""
    machine = min((result["environment"] for result in results.values()), key=lambda machine: machine["date"])
    sections = {name: result["markdown"] for name, result in results.items()}
    for name, result in results.items():
        if result["environment"]["commit"] != machine["commit"]:
            sections[name] += f"\n\n> {format_environment(result['environment'])}"
    return sections | {"summary": build_summary(results), "environment": f"> {format_environment(machine)}"}


def replace_sections(text: str, sections: dict[str, str]) -> str:
    """Return ``text`` with each of its generated sections replaced."""
    return re.sub(
        r"(?s)(<!-- (\w+) -->\n).*?(<!-- end -->)",
        lambda match: f"{match[1]}\n{sections[match[2]]}\n\n{match[3]}",
        text,
    )


def draw_plots(results: Json, directory: Path) -> None:
    """Draw the plots of ``docs/measured.md`` into ``directory``."""
    peers = results["peers"]
    draw_digests(directory / "digest-bytes.svg", results["digests"]["cases"])
    differences = group_by_peer(peers["differences"], "differences", "bytes")
    title = f"Traffic to find the differences in {peers['rows']:,} rows"
    draw_plot(directory / "repair-bytes.svg", differences, title, "Rows that differ", is_bytes=True)
    title = "CPU use of an idle member, in percent of one core"
    draw_plot(directory / "idle-cpu.svg", collect_idle_cpu(results["processes"]), title, "Members", is_bytes=False)


def main() -> None:
    """Regenerate the documents and the plots from the stored results."""
    results = json.loads(RESULTS.read_text())
    sections = build_sections(results)
    for document in DOCUMENTS:
        document.write_text(replace_sections(document.read_text(), sections))
    draw_plots(results, PLOTS)


if __name__ == "__main__":
    main()
