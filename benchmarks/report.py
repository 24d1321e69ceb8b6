"""Render the stored results as plots, and as the tables of ``benchmarks/README.md``, the summary and the README.

``python -m benchmarks --write`` stores the results and calls this module. After a change to the presentation, run
``python -m benchmarks.report``, which measures nothing. Each table replaces the text between ``<!-- NAME -->`` and
``<!-- end -->``.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from benchmarks.membership.detector_quality import ONE_SETTING, OWN_SETTINGS
from benchmarks.peers import CASSANDRA
from benchmarks.support.common import FLOOR, RESULTS, ROOT, Json, format_bytes, format_environment
from benchmarks.support.digest_tables import format_all_tables, format_summary, wrap_text
from benchmarks.support.engines import MONITORS
from benchmarks.support.plots import (
    Series,
    draw_detector_quality,
    draw_digests,
    draw_phi_models,
    draw_plot,
    draw_spread,
    group_by_peer,
)
from benchmarks.support.rolling_restart import describe_rolling_restart
from benchmarks.support.states import Difference

DOCUMENTS: Final = (ROOT / "docs" / "measured.md", ROOT / "benchmarks" / "README.md", ROOT / "README.md")
PLOTS: Final = ROOT / "docs" / "plots"
#: The benchmarks from which the overview takes its figures.
OVERVIEW_BENCHMARKS: Final = (
    "steady_cpu",
    "digests",
    "exchange",
    "processes",
    "footprint",
    "detector_quality",
    "peers",
    "beside_cassandra",
    "store",
)
#: The names of this project with its default settings. Its variants start with one of them, and are not peers.
OWN_NAMES: Final = ("gossiper", MONITORS, "kvstore")
#: Figures that differ by no more than this factor count as a tie, because the factor would be shown as 1.0.
TIE_FACTOR_MAX: Final = 1.05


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


def _select(cases: list[Json], **fields: object) -> list[Json]:
    """Return the cases that have all of ``fields``."""
    return [case for case in cases if fields.items() <= case.items()]


def collect_traffic(digests: Json) -> Series:
    """Return the bytes per member and second that the README shows."""
    lines = {
        "Cassandra": (CASSANDRA.title, "ipv4", "bytes"),
        "Cassandra, if it used gzip": (CASSANDRA.title, "ipv4", "gzip_bytes"),
        "gossiper, DNS names": (MONITORS, "dns", "gzip_bytes"),
        "gossiper, IPv4": (MONITORS, "ipv4", "gzip_bytes"),
    }
    cases = _select(digests["cases"], scenario="A change every 10 s")
    return {
        label: {case["members"]: case[key] for case in _select(cases, peer=peer, addresses=addresses)}
        for label, (peer, addresses, key) in lines.items()
    }


@dataclass(frozen=True)
class Comparison:
    """One question of the overview, with a figure for each library. Lower figures are better."""

    title: str
    anchor: str
    """The anchor of the section that describes the benchmark."""
    format_figure: Callable[[float], str]
    figures: dict[str, float]
    """The figures by the name of the library. That of ``FLOOR``, if any, is not a peer's."""
    is_in_readme: bool = False

    @property
    def own_figure(self) -> float:
        """The figure of this project with its default settings."""
        (name,) = self.figures.keys() & OWN_NAMES
        return self.figures[name]

    @property
    def best_peer(self) -> str:
        """The name of the other library with the lowest figure."""
        peers = (name for name in self.figures if not name.startswith((*OWN_NAMES, FLOOR)))
        return min(peers, key=self.figures.__getitem__)


def _compare_gossip(results: Json) -> list[Comparison]:
    def collect_bytes(**fields: object) -> dict[str, float]:
        """Return the bytes as sent, which only gossiper compresses."""
        cases = _select(results["digests"]["cases"], **fields)
        return {case["peer"]: case["gzip_bytes" if case["peer"].startswith(OWN_NAMES) else "bytes"] for case in cases}

    exchanges = _select(results["exchange"]["cases"], difference=Difference.ALL_VALUES, endpoints=1000)
    (floor_us,) = (case["floor_cpu_us"] for case in _select(exchanges, peer=MONITORS))
    steady = results["steady_cpu"]
    return [
        *(
            Comparison(
                f"CPU time of gossip per member and second among {steady['members']:,}, {title} (modelled)",
                "steady-cpu-time",
                "{:.2g} ms".format,
                figures,
                is_in_readme=True,
            )
            for title, figures in steady["cases"].items()
        ),
        Comparison(
            "Gossip per member and second, if 1,000 members each change a value every 10 s (IPv4, modelled)",
            "digests",
            format_bytes,
            collect_bytes(scenario="A change every 10 s", members=1000, addresses="ipv4"),
            is_in_readme=True,
        ),
        Comparison(
            "Gossip between two of 10 members after a third has restarted (DNS names)",
            "digests",
            format_bytes,
            collect_bytes(scenario="One member restarted", members=10, addresses="dns"),
        ),
        Comparison(
            "CPU time of one exchange in which all 1,000 members differ",
            "one-exchange",
            "{:.0f} ms".format,
            {case["peer"]: case["cpu_us"] / 1000 for case in exchanges} | {FLOOR: floor_us / 1000},
            is_in_readme=True,
        ),
    ]


def _compare_members(results: Json) -> list[Comparison]:
    count, members = results["processes"]["nodes"], results["processes"]["members"]

    def compare(title: str, format_figure: Callable[[float], str], key: str, **floor: float) -> Comparison:
        figures = {member["title"]: float(np.median(member[key])) for member in members} | floor
        return Comparison(title, "real-processes", format_figure, figures)

    return [
        compare("Idle traffic per member and second", format_bytes, "idle_ip_bytes_per_second"),
        compare("Idle CPU use of a member", "{:.2g}%".format, "idle_cpu_percent"),
        compare("Memory of a member", "{:.0f} MB".format, "memory_mb", floor=results["footprint"]["server_mb"]),
        compare(f"Time to start {count} members on one machine", "{:.1f} s".format, "start_seconds"),
        compare(f"Time until all of {count} members detect a killed process", "{:.1f} s".format, "kill_seconds"),
        compare(f"Time until all of {count} members detect a stopped host", "{:.1f} s".format, "stopped_host_seconds"),
    ]


def _compare_detectors(results: Json) -> list[Comparison]:
    titles = {ONE_SETTING: "with one setting for all six traces", OWN_SETTINGS: "if the peer is tuned to each trace"}
    return [
        Comparison(
            f"Mean time to suspect a crashed process at equal mistakes, {title}",
            "detector-quality",
            "{:.1f} s".format,
            results["detector_quality"]["equal_mistakes"][case]["detection_seconds"],
        )
        for case, title in titles.items()
    ]


def _compare_replicas(results: Json) -> list[Comparison]:
    def collect_repairs(writes: int, key: str) -> dict[str, float]:
        systems = {"kvstore": "kvstore", CASSANDRA.title: "cassandra"}
        repairs = {name: results["beside_cassandra"][system]["default"] for name, system in systems.items()}
        return {name: _select(cases, writes=writes)[0][key] for name, cases in repairs.items()}

    (floor,) = _select(results["beside_cassandra"][FLOOR], writes=20_000)
    return [
        Comparison(
            f"Traffic to find 1,000 differing rows of {results['peers']['rows']:,}",
            "peers",
            format_bytes,
            {case["peer"]: case["bytes"] for case in _select(results["peers"]["differences"], differences=1000)},
        ),
        Comparison(
            "Traffic to repair 200 missed rows of 200,000 (`kvstore`, and Cassandra's incremental repair)",
            "beside-a-running-cassandra",
            format_bytes,
            collect_repairs(200, "bytes"),
            is_in_readme=True,
        ),
        Comparison(
            "CPU time of that repair if 20,000 rows were missed",
            "beside-a-running-cassandra",
            "{:.2f} s".format,
            collect_repairs(20_000, "cpu_seconds") | {FLOOR: floor["cpu_seconds"]},
            is_in_readme=True,
        ),
        Comparison(
            "Latency of a put in `kvstore`, with one client",
            "key-value-store",
            "{:.1f} ms".format,
            {
                case["cluster"]: case["median_ms"]
                for case in _select(results["store"]["results"], what="puts", clients=1)
            },
        ),
    ]


def collect_comparisons(results: Json) -> list[Comparison]:
    """Return the rows of the overview, some of which the README also shows."""
    groups = _compare_gossip, _compare_members, _compare_detectors, _compare_replicas
    return [comparison for compare in groups for comparison in compare(results)]


def format_verdict(ours: float, theirs: float) -> str:
    """Return whether the figure ``ours`` wins or loses, and by what factor. The lower figure wins."""
    lower, higher = sorted((ours, theirs))
    if higher <= lower * TIE_FACTOR_MAX:
        return "tie"
    verdict = "wins" if ours < theirs else "**loses**"
    if lower == 0:
        return verdict
    factor = higher / lower
    return f"{verdict}, {factor:,.{1 if factor < 10 else 0}f} times"


def build_overview(results: Json) -> str:
    """Return the table that opens ``docs/measured.md``."""
    lines = ["| Lower is better | gossiper | Best peer | Result | Floor |", "| --- | ---: | --- | --- | ---: |"]
    for row in collect_comparisons(results):
        ours, theirs = row.own_figure, row.figures[row.best_peer]
        peer = f"{row.format_figure(theirs)} ({row.best_peer})"
        title = f"[{row.title}](../benchmarks/README.md#{row.anchor})"
        cells = title, row.format_figure(ours), peer, format_verdict(ours, theirs)
        floor = row.format_figure(row.figures[FLOOR]) if FLOOR in row.figures else "-"
        lines.append(f"| {' | '.join(cells)} | {floor} |")
    machines = sorted({format_environment(results[name]["environment"]) for name in OVERVIEW_BENCHMARKS})
    return "\n\n".join(["\n".join(lines), *(f"> {machine}" for machine in machines)])


def _format_readme_row(row: Comparison) -> str:
    """Return a row of the README's table, with gossiper's figure and Cassandra's. The lower one is bold."""
    figures = row.own_figure, row.figures[CASSANDRA.title]
    ours, theirs = (f"**{row.format_figure(x)}**" if x == min(figures) else row.format_figure(x) for x in figures)
    return f"| {row.title} | {ours} | {theirs} |"


def build_summary(results: Json) -> str:
    """Return the table of the README."""
    rows = [_format_readme_row(row) for row in collect_comparisons(results) if row.is_in_readme]
    return "\n".join([f"| | gossiper | {CASSANDRA.title} |", "| --- | ---: | ---: |", *rows])


def build_sections(results: Json) -> dict[str, str]:
    """Return the Markdown of each generated section, by name. Each names its machine and commit."""
    texts = {name: result["markdown"] for name, result in results.items()}
    # The stored run has summaries of every size and kind of address, which would be too long for the page.
    cases = results["digests"]["cases"]
    summaries = [f"```text\n{format_summary(_select(cases, members=1000), kind)}\n```" for kind in ("ipv4", "dns")]
    restart = wrap_text(describe_rolling_restart(results["digests"]["rolling_restart"]))
    texts["digests"] = "\n\n".join([*summaries, restart, format_all_tables(cases)])
    sections = {name: f"{text}\n\n> {format_environment(results[name]['environment'])}" for name, text in texts.items()}
    return sections | {"overview": build_overview(results), "summary": build_summary(results)}


def replace_sections(text: str, sections: dict[str, str]) -> str:
    """Return ``text`` with each of its generated sections replaced."""
    return re.sub(
        r"(?s)(<!-- (\w+) -->\n).*?(<!-- end -->)",
        lambda match: f"{match[1]}\n{sections[match[2]]}\n\n{match[3]}",
        text,
    )


def draw_plots(results: Json, directory: Path) -> None:
    """Draw the plots of the documentation and the README into ``directory``."""
    peers = results["peers"]
    draw_digests(directory / "digest-bytes.svg", _select(results["digests"]["cases"], addresses="ipv4"))
    title = "Gossip per member and second (modelled),\nif each member changes a value every 10 s"
    draw_plot(directory / "gossip-traffic.svg", collect_traffic(results["digests"]), title, "Members", is_bytes=True)
    differences = group_by_peer(peers["differences"], "differences", "bytes")
    title = f"Traffic to find the differences in {peers['rows']:,} rows"
    draw_plot(directory / "repair-bytes.svg", differences, title, "Rows that differ", is_bytes=True)
    title = "CPU use of an idle member, in percent of one core"
    draw_plot(directory / "idle-cpu.svg", collect_idle_cpu(results["processes"]), title, "Members", is_bytes=False)
    draw_detector_quality(directory / "detector-quality.svg", results["detector_quality"]["traces"])
    draw_spread(directory, results["spread"]["cases"])
    draw_phi_models(directory / "phi-models.svg")


def main() -> None:
    """Regenerate the documents and the plots from the stored results."""
    results = json.loads(RESULTS.read_text())
    sections = build_sections(results)
    for document in DOCUMENTS:
        document.write_text(replace_sections(document.read_text(), sections))
    draw_plots(results, PLOTS)


if __name__ == "__main__":
    main()
