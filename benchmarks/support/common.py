"""Helpers shared by the benchmarks: argument parsing, machine information and table formatting."""

import argparse
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
#: The stored results of the last complete run.
RESULTS: Final = ROOT / "benchmarks" / "results.json"
#: The title of a bare Python program that does only the work which any implementation must do.
FLOOR: Final = "floor"

Json = dict[str, Any]

_skipped_peers: set[str] = set()


def create_parser(doc: str | None) -> argparse.ArgumentParser:
    """Return an argument parser that uses ``doc`` as its description and has a ``--json`` option."""
    parser = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the results as JSON instead of a table")
    return parser


def parse_numbers(text: str) -> list[int]:
    """Parse a comma-separated list of integers, for use as an argparse ``type``."""
    try:
        return [int(part) for part in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected whole numbers separated by commas, got {text!r}") from None


def report_skip(name: str, reason: object) -> None:
    """Log that the peer ``name`` is not measured, and name it in the result of this benchmark."""
    log_progress(f"{name}: skipped, {reason}")
    _skipped_peers.add(name)


def print_result(result: Json, text: str, *, as_json: bool) -> None:
    """Print the result of a benchmark, the peers that it skipped, and a description of the machine that it ran on."""
    machine, skipped = collect_environment(), sorted(_skipped_peers)
    if skipped:
        text += f"\n\nSkipped: {', '.join(skipped)}."
    print(
        json.dumps(result | {"markdown": text, "skipped": skipped, "environment": machine}, indent=1)
        if as_json
        else f"{text}\n\n{format_environment(machine)}"
    )


def log_progress(text: str) -> None:
    """Print progress to standard error."""
    print(text, file=sys.stderr, flush=True)


def format_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return a Markdown table whose first column is left-aligned and whose other columns are right-aligned."""
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *([_format_cell(value) for value in row] for row in rows)]
    first_width, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
    padded = [[first.ljust(first_width), *map(str.rjust, cells, widths)] for first, *cells in lines]
    return "\n".join(f"| {' | '.join(line)} |" for line in padded)


def format_bytes(count: float) -> str:
    """Return a size with three significant digits at most, such as ``617 B`` or ``1.54 MB``."""
    divisor, unit = (1e6, "MB") if count >= 999_500 else (1e3, "kB") if count >= 999.5 else (1, "B")
    return f"{count / divisor:.3g} {unit}"


def format_compression(size_bytes: float, gzip_bytes: float) -> str:
    """Return a size before and after compression."""
    return f"{format_bytes(size_bytes)} → {format_bytes(gzip_bytes)}"


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def read_cpu_seconds(pids: Iterable[int]) -> float:
    """Return the total CPU time that the given processes have used. Works only on Linux."""
    # This is the clock id that clock_getcpuclockid(3) returns. The clock sums the scheduler's nanosecond counters of
    # all threads, including those that have exited.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def collect_environment() -> Json:
    """Return the processor, platform, Python version, commit and date, but no host names or paths."""
    return {
        "cpu": _read_cpu_model(),
        "cores": os.cpu_count(),
        "system": f"{platform.system()} {platform.machine()}",
        "python": platform.python_version(),
        "commit": _describe_commit(),
        "date": datetime.now(UTC).date().isoformat(),
    }


def format_environment(machine: Json) -> str:
    """Return a one-line description of the machine."""
    return (
        f"{machine['cpu']}, {machine['cores']} cores, {machine['system']}, Python {machine['python']}, "
        f"commit {machine['commit']}, {machine['date']}"
    )


def _describe_commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--abbrev=10"]
    try:
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def _read_cpu_model() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return models[0] if models else platform.machine()
