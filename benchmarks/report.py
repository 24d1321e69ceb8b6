"""Render the stored results as the tables of ``docs/measured.md``, its plots and the table in the README.

``python -m benchmarks --write`` stores the results and calls this module. After a change to the presentation, run
``python -m benchmarks.report``, which measures nothing. Each table replaces the text between ``<!-- NAME -->`` and
``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks.peers import CASSANDRA
from benchmarks.support.common import RESULTS, ROOT, Json, format_bytes, format_environment
from benchmarks.support.digest_tables import format_all_tables, format_summary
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
from benchmarks.support.states import Difference

DOCUMENTS: Final = (ROOT / "docs" / "measured.md", ROOT / "README.md")
PLOTS: Final = ROOT / "docs" / "plots"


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


def _format_row(title: str, figures: list[float], format_figure: Callable[[float], str]) -> str:
    """Return a row of the README's table, with gossiper's figure and Cassandra's. The lower one is bold."""
    ours, theirs = (f"**{format_figure(x)}**" if x == min(figures) else format_figure(x) for x in figures)
    return f"| {title} | {ours} | {theirs} |"


def build_summary(results: Json) -> str:
    """Return the table of the README."""
    traffic = collect_traffic(results["digests"])
    exchanges = _select(results["exchange"]["cases"], difference=Difference.ALL_VALUES, endpoints=1000)
    repairs = [results["beside_cassandra"][system]["default"] for system in ("kvstore", "cassandra")]
    rows = [
        _format_row(
            "Gossip per member and second, if 1,000 members each change a value every 10 s (IPv4, modelled)",
            [traffic["gossiper, IPv4"][1000], traffic["Cassandra"][1000]],
            format_bytes,
        ),
        _format_row(
            "CPU time of one exchange in which all 1,000 members differ",
            [_select(exchanges, peer=peer)[0]["cpu_us"] / 1000 for peer in (MONITORS, CASSANDRA.title)],
            "{:.0f} ms".format,
        ),
        _format_row(
            "Traffic to repair 200 missed rows of 200,000 (`kvstore` against an incremental repair)",
            [_select(cases, writes=200)[0]["bytes"] for cases in repairs],
            format_bytes,
        ),
        _format_row(
            "CPU time of that repair if 20,000 rows were missed",
            [_select(cases, writes=20_000)[0]["cpu_seconds"] for cases in repairs],
            "{:.2f} s".format,
        ),
    ]
    commits = sorted({results[name]["environment"]["commit"] for name in ("digests", "exchange", "beside_cassandra")})
    source = f"Measured side by side at commit {' and '.join(commits)}."
    return "\n".join([f"| | gossiper | {CASSANDRA.title} |", "| --- | ---: | ---: |", *rows, "", source])


def build_sections(results: Json) -> dict[str, str]:
    """Return the Markdown of each generated section, by name. Each names its machine and commit."""
    texts = {name: result["markdown"] for name, result in results.items()}
    # The stored run has summaries of every size and kind of address, which would be too long for the page.
    cases = results["digests"]["cases"]
    summaries = [f"```text\n{format_summary(_select(cases, members=1000), kind)}\n```" for kind in ("ipv4", "dns")]
    texts["digests"] = "\n\n".join([*summaries, format_all_tables(cases)])
    sections = {name: f"{text}\n\n> {format_environment(results[name]['environment'])}" for name, text in texts.items()}
    return sections | {"summary": build_summary(results)}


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
