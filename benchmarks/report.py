"""Render the stored results as the tables of ``docs/measured.md``, its plots and the table in the README.

``python -m benchmarks --write`` stores the results and calls this module. After a change to the presentation, run
``python -m benchmarks.report``, which measures nothing. Each table replaces the text between ``<!-- NAME -->`` and
``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, TypeVar

from benchmarks.support.common import RESULTS, ROOT, Json, format_bytes, format_compression, format_environment
from benchmarks.support.engines import MONITORS
from benchmarks.support.plots import Series, draw_detector_quality, draw_digests, draw_plot, group_by_peer
from benchmarks.support.states import Difference

DOCUMENTS: Final = (ROOT / "docs" / "measured.md", ROOT / "README.md")
PLOTS: Final = ROOT / "docs" / "plots"

_V = TypeVar("_V", float, tuple[float, float])


def collect_idle_cpu(result: Json) -> Series:
    """Return the CPU time of an idle member, in percent of a core, from the result of ``processes``."""
    prefix = "idle_cpu_percent"
    return {
        member["title"]: {
            int(key.removeprefix(prefix).lstrip("_") or result["nodes"]): value
            for key, value in member.items()
            if key.startswith(prefix)
        }
        for member in result["members"]
    }


def _format_row(
    title: str,
    values: dict[str, _V],
    rivals: tuple[str, ...],
    format_value: Callable[[_V], str],
    choose_best: Callable[[Iterable[_V]], _V],
) -> str:
    """Return a row of the README's table, in which the best figure is bold. ``values`` are by library."""
    figures = {"gossiper": values["gossiper"]}
    for rival in rivals:
        (figures[rival],) = (value for name, value in values.items() if name.startswith(rival))
    best = choose_best(figures.values())
    cells = {name: f"**{format_value(x)}**" if x == best else format_value(x) for name, x in figures.items()}
    return f"| {title} | {cells['gossiper']} | {', '.join(f'{name} {cells[name]}' for name in rivals)} |"


def _format_digest_row(title: str, cases: list[Json], scenario: str) -> str:
    """Return the row for 1,000 members in ``scenario``. The smaller size after gzip is the best."""
    values = {
        case["peer"].replace(MONITORS, "gossiper"): (case["gzip_bytes"], case["bytes"])
        for case in cases
        if (case["scenario"], case["members"]) == (scenario, 1000)
    }
    return _format_row(title, values, ("Cassandra",), lambda sizes: format_compression(sizes[1], sizes[0]), min)


def _format_repair_row(title: str, result: Json, missed: int, figure: str, format_value: Callable[[float], str]) -> str:
    """Return the row for one figure of the default repair after ``missed`` writes, beside a running Cassandra."""
    values = {
        name: case[figure]
        for name, system in (("gossiper", "kvstore"), ("Cassandra", "cassandra"))
        for case in result[system]["default"]
        if case["writes"] == missed
    }
    return _format_row(title, values, ("Cassandra",), format_value, min)


def _format_stall_row(traces: list[Json]) -> str:
    """Return the row for a member that stalls every minute. No detector is the best in both figures."""
    (detectors,) = (trace["detectors"] for trace in traces if trace["title"].startswith("6 s pause every minute"))
    cells = {
        name.removesuffix(", reimplemented"): f"{figures['mistakes']} / {figures['detection_seconds']:.1f} s"
        for name, figures in detectors.items()
    }
    title = "A member stalls for 6 s every minute: false suspicions in 6 h / time to detect its death ³"
    return f"| {title} | {cells['gossiper']} | Akka {cells['Akka']}, Cassandra {cells['Cassandra']} |"


def build_summary(results: Json) -> str:
    """Return the table of the README."""
    digests, members = results["digests"]["cases"], results["processes"]["members"]
    exchange_ms = {
        case["peer"].replace(MONITORS, "gossiper"): case["cpu_us"] / 1000
        for case in results["exchange"]["cases"]
        if (case["difference"], case["endpoints"]) == (Difference.ALL_VALUES, 1000)
    }
    ip_bytes = {member["title"]: member["idle_ip_bytes_per_second"] for member in members}
    idle_cpu = {member["title"]: member["idle_cpu_percent"] for member in members}
    # With fewer differences, chance can decide whether gossiper or riblt needs fewer bytes.
    differences = {
        case["peer"]: case["bytes"] for case in results["peers"]["differences"] if case["differences"] == 1000
    }
    puts = {
        case["cluster"].replace("kvstore", "gossiper"): case["per_second"]
        for case in results["store"]["results"]
        if case["what"] == "puts" and case["clients"] > 1
    }
    repairs = results["beside_cassandra"]
    swim = ("memberlist", "kinship")
    rows = [
        _format_digest_row(
            "Gossip per member and second if 1,000 members each change a value every 10 s ¹",
            digests,
            "A change every 10 s",
        ),
        _format_row(
            "CPU time of an exchange in which all of them differ", exchange_ms, ("Cassandra",), "{:.1f} ms".format, min
        ),
        _format_row("IP traffic per second of an idle process, one of 100 ²", ip_bytes, swim, format_bytes, min),
        _format_row("CPU use of that process ²", idle_cpu, swim, "{:.2f} %".format, min),
        _format_stall_row(results["detector_quality"]["traces"]),
        f"| A pushed write is readable on both other replicas | {results['pushes']['delay_ms']:.1f} ms | |",
        _format_repair_row("`nodetool repair` of 200 missed rows in 200,000 ⁴", repairs, 200, "bytes", format_bytes),
        _format_repair_row("CPU time if 20,000 were missed ⁴", repairs, 20_000, "cpu_seconds", "{:.1f} s".format),
        _format_row("Finding 1,000 changed rows in a million ²", differences, ("riblt",), format_bytes, min),
        _format_row("Writes per second in `kvstore`, 32 clients ²", puts, ("etcd",), "{:,.0f}".format, max),
    ]
    return "\n".join(["| | gossiper | Others |", "| --- | ---: | --- |", *rows])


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
    draw_detector_quality(directory / "detector-quality.svg", results["detector_quality"]["traces"])


def main() -> None:
    """Regenerate the documents and the plots from the stored results."""
    results = json.loads(RESULTS.read_text())
    sections = build_sections(results)
    for document in DOCUMENTS:
        document.write_text(replace_sections(document.read_text(), sections))
    draw_plots(results, PLOTS)


if __name__ == "__main__":
    main()
