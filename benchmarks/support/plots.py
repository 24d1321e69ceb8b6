"""The plots of the benchmarks. Matplotlib is imported late, because ``make test`` does not install it."""

import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from benchmarks.support.common import Json, format_bytes
from gossiper import PhiAccrualFailureDetector

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

#: For each library, the measured value at each size.
Series = dict[str, dict[int, float]]

#: The color of each library in all plots. The variants of one library differ in their markers and line styles.
LIBRARY_COLORS: Final = {
    "gossiper": "tab:blue",
    "Cassandra": "tab:orange",
    "Akka": "tab:green",
    "memberlist": "tab:purple",
    "kinship": "tab:brown",
    "riblt": "tab:red",
    "negentropy": "tab:olive",
}
_MARKERS: Final = "os^vDx"
_LINE_STYLES: Final = ("-", "--", "-.", ":")


def get_color(label: str) -> str:
    """Return the color of the library that ``label`` starts with, as in "Cassandra, if it used gzip"."""
    return LIBRARY_COLORS[re.split(r"\W", label)[0]]


def group_by_peer(entries: list[Json], size_key: str, value_key: str) -> Series:
    """Return the values of ``entries`` by peer and size."""
    series: Series = {}
    for entry in entries:
        series.setdefault(entry["peer"], {})[entry[size_key]] = entry[value_key]
    return series


@contextmanager
def _open_figure(path: Path, width_inches: float, height_inches: float) -> Iterator[Figure]:
    import matplotlib as mpl  # noqa: PLC0415 - see the module's docstring
    from matplotlib.figure import Figure  # noqa: PLC0415

    figure = Figure(figsize=(width_inches, height_inches), layout="constrained")
    yield figure
    path.parent.mkdir(parents=True, exist_ok=True)
    with mpl.rc_context({"svg.fonttype": "none", "svg.hashsalt": "gossiper"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None})


def _draw_lines(axes: Axes, series: Series, *, library: str = "", suffix: str = "", linestyle: str = "") -> None:
    """Draw each series in the color of its library, which is ``library`` if the names are only its variants."""
    colors = [get_color(library or name) for name in series]
    for number, (name, values) in enumerate(series.items()):
        points = sorted((size, value) for size, value in values.items() if size)
        variant = colors[:number].count(colors[number])
        axes.plot(
            *zip(*points, strict=True),
            label=name + suffix,
            color=colors[number],
            linestyle=linestyle or _LINE_STYLES[variant],
            marker=_MARKERS[number],
            fillstyle="none",  # A line must not hide another with the same figures.
        )


def _format_axes(axes: Axes, series: Series, title: str, x_label: str, *, is_bytes: bool) -> None:
    axes.set(title=title, xlabel=x_label, xscale="log", yscale="log" if is_bytes else "linear")
    sizes = sorted({size for values in series.values() for size in values if size})
    axes.set_xticks(sizes, [f"{size:,}" for size in sizes])
    if is_bytes:
        axes.yaxis.set_major_formatter(lambda value, _: format_bytes(value))
    else:
        axes.set_ylim(bottom=0)
    axes.minorticks_off()
    axes.grid(color="0.9")
    axes.spines[["top", "right"]].set_visible(False)


def draw_plot(path: Path, series: Series, title: str, x_label: str, *, is_bytes: bool) -> None:
    """Draw a line for each library. The x axis is logarithmic, and so is a y axis of bytes."""
    with _open_figure(path, 8, 4) as figure:
        axes = figure.subplots()
        _draw_lines(axes, series)
        _format_axes(axes, series, title, x_label, is_bytes=is_bytes)
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)


def draw_digests(path: Path, cases: list[Json]) -> None:
    """Draw the cases of ``benchmarks.gossip.digests``, with one panel for each scenario."""
    scenarios = {case["scenario"]: case["unit"] for case in cases}
    row_count = (len(scenarios) + 1) // 2
    with _open_figure(path, 9, 3 * row_count + 0.9) as figure:
        for number, (scenario, unit) in enumerate(scenarios.items(), 1):
            axes = figure.add_subplot(row_count, 2, number, sharey=figure.axes[0] if figure.axes else None)
            selected = [case for case in cases if case["scenario"] == scenario]
            series = group_by_peer(selected, "members", "gzip_bytes")
            _draw_lines(axes, series, suffix=", after gzip", linestyle="-")
            _draw_lines(axes, group_by_peer(selected, "members", "bytes"), suffix=", before gzip", linestyle=":")
            _format_axes(axes, series, f"{scenario}\n({unit})", "Members", is_bytes=True)
        # The figures of a small cluster would leave the shared axis with a single label.
        figure.axes[0].set_ylim(top=max(1000, figure.axes[0].get_ylim()[1]))
        title = (
            "gossiper compresses large messages. Cassandra does not compress within a data center.\n"
            "With monitors, the default, heartbeats are streamed to one peer instead of gossiped."
        )
        # Without Java, the first panels can lack Cassandra, so the legend comes from the last.
        figure.legend(
            *figure.axes[-1].get_legend_handles_labels(),
            loc="outside lower center",
            ncols=2,
            title=title,
            frameon=False,
        )


def draw_spread(directory: Path, cases: list[Json]) -> None:
    """Draw the rounds of ``benchmarks.gossip.spread`` against the size, and the progress in its largest cluster."""
    sizes = sorted({case["members"] for case in cases})
    series: Series = {}
    for case in cases:
        series.setdefault(case["method"], {})[case["members"]] = case["rounds"]
    with _open_figure(directory / "spread-rounds.svg", 8, 4) as figure:
        axes = figure.subplots()
        _draw_lines(axes, series, library="gossiper")
        axes.plot(sizes, [math.log2(size) for size in sizes], color="0.5", linestyle=":", label="log2 N")
        _format_axes(axes, series, "Rounds until all members have a change", "Members (N)", is_bytes=False)
        axes.set(ylabel="Rounds", ylim=(-0.5, None))  # The axis would hide the line of the rumour.
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    with _open_figure(directory / "spread-informed.svg", 8, 4) as figure:
        axes = figure.subplots()
        for number, case in enumerate(case for case in cases if case["members"] == sizes[-1]):
            curve, style = case["rounds_by_percentage"], _LINE_STYLES[number]
            rounds, percentages = list(curve.values()), list(map(int, curve))
            axes.plot(rounds, percentages, label=case["method"], color=get_color("gossiper"), linestyle=style)
        axes.set(title=f"Share of {sizes[-1]:,} members that have a change", xlabel="Rounds since the change")
        axes.yaxis.set_major_formatter("{x:.0f} %")
        axes.grid(color="0.9")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)


def draw_detector_quality(path: Path, traces: list[Json]) -> None:
    """Draw the mistake rate against the detection time, with one panel for each trace of ``detector_quality``."""
    row_count = (len(traces) + 1) // 2
    with _open_figure(path, 9, 2.4 * row_count + 0.9) as figure:
        for number, trace in enumerate(traces, 1):
            axes = figure.add_subplot(row_count, 2, number)
            rates = trace["curve"]["mistakes_per_hour"]
            axes.plot(trace["curve"]["detection_seconds"], rates, color="0.6", label="any fixed timeout")
            for index, (name, quality) in enumerate(trace["detectors"].items()):
                # The rivals' markers are larger and hollow, so that equal results remain visible.
                axes.plot(
                    quality["detection_seconds"],
                    quality["mistakes_per_hour"],
                    "os^D"[index],
                    color="0.4" if name.startswith("fixed") else get_color(name),
                    label=name,
                    markersize=(8, 14, 12, 9)[index],
                    markeredgewidth=1.5,
                    fillstyle="none" if index else "full",
                )
            top = max(1.0, *rates)
            axes.set(title=trace["title"], xlim=(0, 21), xticks=range(0, 21, 5), ylim=(-0.12 * top, 1.15 * top))
            axes.set(xlabel="Detection time, s", ylabel="Mistakes per hour")
            axes.grid(color="0.9")
            axes.spines[["top", "right"]].set_visible(False)
        title = "Lower and further left is better"
        figure.legend(
            *figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, title=title, frameon=False
        )


def _compute_phis(silences: list[float], options: dict[str, Any]) -> list[float]:
    """Return the phi after each silence that follows a minute of punctual heartbeats."""
    now = 0.0
    detector = PhiAccrualFailureDetector(1.0, clock=lambda: now, **options)
    for _ in range(60):
        now += 1
        detector.record_heartbeat()
    arrived_at, phis = now, []
    for seconds in silences:
        now = arrived_at + seconds
        phis.append(detector.phi)
    return phis


def draw_phi_models(path: Path) -> None:
    """Draw phi against the silence for the three detectors of ``docs/algorithms.md``."""
    detectors: dict[str, dict[str, Any]] = {
        "default": {},
        "deviation_seconds_min=1": {"deviation_seconds_min": 1},
        'model="exponential"': {"model": "exponential"},
    }
    silences = [step / 50 for step in range(1001)]
    with _open_figure(path, 8, 4) as figure:
        axes = figure.subplots()
        for (label, options), style in zip(detectors.items(), _LINE_STYLES, strict=False):
            axes.plot(silences, _compute_phis(silences, options), style, label=label, color=get_color("gossiper"))
        axes.axhline(8, color="0.5", linestyle=":", label="threshold")
        axes.set(title="Phi after a minute with one heartbeat per second", xlabel="Silence, s", ylabel="Phi")
        axes.set(xlim=(0, 20), xticks=range(0, 21, 2), ylim=(-0.3, 12))
        axes.grid(color="0.9")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
