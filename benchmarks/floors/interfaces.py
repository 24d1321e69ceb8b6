"""Time each feature through the interface that users call, beside a bare Python program that does the same job.

Usage: ``python -m benchmarks.floors.interfaces [CASE ...] [--turns N] [--scale X] [--json]``

Each case runs at a small size and at ten times that size, in a process and network namespace of its own, which requires
Linux. The interface and its floor take turns, and the ratio is the median of the ratios of their CPU times. The exit
status is 1 if ten times the size raises a cost more than three times as much as it raises the work of the job.
"""

import faulthandler
import logging
import sys
from typing import Final

from benchmarks.floors import algorithms, commands, messages, monitoring, queries, sharded_store, shared_data, testing
from benchmarks.floors.timing import SIZE_FACTOR, has_excessive_growth, measure_case
from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.repair_trials import call_isolated

SUBJECTS: Final = (queries, messages, shared_data, sharded_store, algorithms, testing, monitoring, commands)
CASES: Final = {case.name: case for subject in SUBJECTS for case in subject.CASES}
#: The deadline of a case, per turn. The slowest turn takes about two seconds on an idle machine.
TURN_SECONDS_MAX: Final = 30


def measure(name: str, scale: float, turns: int) -> Json:
    """Time one case in this process."""
    faulthandler.dump_traceback_later(TURN_SECONDS_MAX * (1 + turns), exit=True)
    logging.disable(logging.WARNING)
    case = CASES[name]
    return measure_case(case, max(2, round(scale * case.size)), turns)


def format_result(results: list[Json]) -> str:
    """Return a table with one row for each case."""
    header = ["case", "small size", "CPU, ms", "ratio", f"CPU at {SIZE_FACTOR} times the size, ms", "ratio"]
    rows = [
        [
            f"`{result['name']}`",
            f"{result['small']['size']:,} {result['unit']}",
            *(cell for size in ("small", "large") for cell in (1000 * result[size]["seconds"], result[size]["ratio"])),
            result["growth"],
            result["job_growth"],
        ]
        for result in results
    ]
    return format_table([*header, "growth", "of the job"], rows)


def main() -> int:
    """Run the selected cases, and return exit status 1 if the cost of any grows too fast."""
    parser = create_parser(__doc__)
    parser.add_argument("names", nargs="*", metavar="CASE", help=f"cases to run (default: {', '.join(CASES)})")
    parser.add_argument("--turns", type=int, default=5, help="timed turns of each program (default: %(default)s)")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for all sizes (default: %(default)s)")
    options = parser.parse_args()
    if unknown_names := set(options.names) - set(CASES):
        parser.error(f"unknown case {', '.join(sorted(unknown_names))}; choose from {', '.join(CASES)}")
    if options.turns < 1 or not 0 < options.scale <= 3:  # Beyond that, tables and maps exceed their limits.
        parser.error("--turns must be at least 1, and --scale must be above 0 and at most 3")
    results = []
    for name in options.names or CASES:
        log_progress(name)
        results.append(call_isolated(measure, name, options.scale, options.turns))
    results.sort(key=lambda result: result["large"]["ratio"], reverse=True)
    print_result({"cases": results}, format_result(results), as_json=options.json)
    failures = list(filter(has_excessive_growth, results))
    for result in failures:
        log_progress(
            f"{result['name']} failed: {SIZE_FACTOR} times the {result['unit']} cost {result['growth']:.1f} times as "
            f"much, but the job grows by a factor of {result['job_growth']}"
        )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
