"""Render the stored results as the tables of ``docs/measured.md``, its plots and the table in the README.

``python -m benchmarks --write`` stores the results and calls this module. After a change to the presentation, run
``python -m benchmarks.report``, which measures nothing. Each table replaces the text between ``<!-- NAME -->`` and
``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
import statistics
from pathlib import Path
from typing import Final

from benchmarks.common import ROOT, Json, format_environment
from benchmarks.exchange import HEARTBEATS, MONITORS, compute_idle_traffic
from benchmarks.states import Difference

RESULTS: Final = ROOT / "benchmarks" / "results.json"
DOCUMENTS: Final = (ROOT / "docs" / "measured.md", ROOT / "README.md")
PLOTS: Final = ROOT / "docs" / "plots"

#: For each library, the measured value at each size.
Series = dict[str, dict[int, float]]


def group_by_peer(entries: list[Json], size_key: str, value_key: str) -> Series:
    """Return the values of ``entries`` by peer and size."""
    series: Series = {}
    for entry in entries:
        series.setdefault(entry["peer"], {})[entry[size_key]] = entry[value_key]
    return series


def select_steady_exchanges(result: Json) -> list[Json]:
    """Return the cases of ``benchmarks.exchange`` in which the libraries exchange the same gossiped heartbeats."""
    cases = [case for case in result["cases"] if case["difference"] == Difference.HEARTBEATS]
    return [case for case in cases if case["peer"] != MONITORS]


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


def format_bytes(count: float) -> str:
    """Return a size with three significant digits at most, such as ``617 B`` or ``1.54 MB``."""
    divisor, unit = (1e6, "MB") if count >= 999_500 else (1e3, "kB") if count >= 999.5 else (1, "B")
    return f"{count / divisor:.3g} {unit}"


def build_summary(results: Json) -> str:
    """Return the table of the README, in which the best figure of each row is bold."""
    peers, members = results["peers"], results["processes"]["members"]

    def select(series: Series, size: int) -> dict[str, float]:
        return {title: values[size] for title, values in series.items()}

    def select_exchanges(cases: list[Json], own_title: str, key: str, size: int) -> dict[str, float]:
        values = select(group_by_peer(cases, "endpoints", key), size)
        return values | {"gossiper": values[own_title]}

    steady, idle = select_steady_exchanges(results["exchange"]), compute_idle_traffic(results["exchange"]["cases"])
    # One of chitchat's protocols is smaller and the other is faster. Both rows must describe the same one.
    steady = [case for case in steady if not case["peer"].endswith("(V0)")]
    idle_bytes = select_exchanges(idle, MONITORS, "bytes_per_second", 1000)
    exchange_bytes = select_exchanges(steady, HEARTBEATS, "bytes", 1000)
    exchange_cpu = select_exchanges(steady, HEARTBEATS, "cpu_us", 1000)
    # With fewer differences, chance can decide whether gossiper or riblt needs fewer bytes.
    differences = select(group_by_peer(peers["differences"], "differences", "bytes"), 1000)
    detection = {member["title"]: statistics.median(member["kill_seconds"]) for member in members}
    idle_cpu = {member["title"]: member["idle_cpu_percent"] for member in members}
    puts = {
        case["cluster"].replace("kvstore", "gossiper"): case["per_second"]
        for case in results["store"]["results"]
        if case["what"] == "puts" and case["clients"] > 1
    }
    gossipers, swim = ("Cassandra", "chitchat"), ("memberlist", "kinship")
    rows = [
        ("Idle traffic per member and second, 1,000 members †", idle_bytes, ("Cassandra",), format_bytes, min),
        (
            'One exchange with `failure_detection="heartbeats"`, 1,000 members',
            exchange_bytes,
            gossipers,
            format_bytes,
            min,
        ),
        ("CPU time of that exchange", exchange_cpu, gossipers, "{:,.0f} μs".format, min),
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


def draw_plot(path: Path, series: Series, title: str, x_label: str, y_label: str, *, is_log: bool = True) -> None:
    """Draw a line for each library. The x axis is logarithmic, and so is the y axis if ``is_log`` is set."""
    import matplotlib as mpl  # noqa: PLC0415 - only the plots need it, and the import is slow
    from matplotlib.figure import Figure  # noqa: PLC0415

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    for (name, values), marker in zip(series.items(), "os^vDx", strict=False):
        points = sorted((size, value) for size, value in values.items() if size)
        axes.plot(
            *zip(*points, strict=True), marker=marker, label=name, linewidth=3 if name.startswith("gossiper") else 1.5
        )
    axes.set(title=title, xlabel=x_label, ylabel=y_label, xscale="log", yscale="log" if is_log else "linear")
    sizes = sorted({size for values in series.values() for size in values if size})
    axes.set_xticks(sizes, [f"{size:,}" for size in sizes])
    if is_log:
        axes.yaxis.set_major_formatter(lambda value, _: format_bytes(value))
    else:
        axes.set_ylim(bottom=0)
    axes.minorticks_off()
    axes.grid(color="0.9")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "gossiper"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def draw_plots(results: Json, directory: Path) -> None:
    """Draw the plots of ``docs/measured.md`` into ``directory``."""
    peers = results["peers"]
    directory.mkdir(exist_ok=True)
    draw_plot(
        directory / "digest-bytes.svg",
        group_by_peer(select_steady_exchanges(results["exchange"]), "endpoints", "bytes"),
        *("Size of one exchange of gossiped heartbeats", "Members", "All messages"),
    )
    draw_plot(
        directory / "repair-bytes.svg",
        group_by_peer(peers["differences"], "differences", "bytes"),
        *(f"Traffic to find the differences in {peers['rows']:,} rows", "Rows that differ", "Traffic"),
    )
    draw_plot(
        directory / "idle-cpu.svg",
        collect_idle_cpu(results["processes"]),
        *("CPU use of an idle member", "Members", "Percent of one core"),
        is_log=False,
    )


def main() -> None:
    """Regenerate the documents and the plots from the stored results."""
    results = json.loads(RESULTS.read_text())
    sections = build_sections(results)
    for document in DOCUMENTS:
        document.write_text(replace_sections(document.read_text(), sections))
    draw_plots(results, PLOTS)


if __name__ == "__main__":
    main()
