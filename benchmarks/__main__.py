"""Run the benchmarks: ``python -m benchmarks [--write] [NAME ...]``.

Each benchmark is also a standalone script with ``--help`` and ``--json``. A full run takes about two hours.

``--write`` stores the results, keeps those of the benchmarks that were not named, and regenerates the tables and the
plots of the documentation. It requires a clean checkout and all peers, and waits for an idle machine before each
benchmark that measures real time. Results are also kept in ``build/benchmarks``, so that an interrupted run continues
where it stopped, if the commit is the same.
"""

import argparse
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks import report
from benchmarks.support.common import RESULTS, ROOT, Json, collect_environment, format_environment, log_progress

#: The benchmarks that report only counts and virtual time, so they run concurrently. Other load affects only the trace
#: that ``detector_quality`` records, which all of its detectors replay, and slightly the packets that
#: ``steady_changes`` counts.
SIMULATED: Final = (
    "cold_start",
    "digests",
    "steady_changes",
    "detection",
    "detector_quality",
    "spread",
    "data_centers",
    "sharded_balance",
)
#: The benchmarks that depend on real time. They run one after the other.
TIMED: Final = (
    "interfaces",
    "exchange",
    "steady_cpu",
    "large_table",
    "algorithms",
    "repair",
    "peers",
    "beside_cassandra",
    "sharded_repair",
    "missed_writes",
    "sharded_join",
    "store",
    "processes",
    "footprint",
    "sharded_fill",
    "sharded_database",
    "shared_map",
    "calls",
    "own_store",
    "store_fill",
    "pushes",
    "store_scans",
    "store_restart",
    "ring_repair",
)
NAMES: Final = SIMULATED + TIMED
#: The stored run of ``digests`` covers more than its default, because it supplies Cassandra's figures without Java.
#: The documents show ``spread`` with 1,000 members.
ARGUMENTS: Final = {
    "digests": ("--all-tables", "--members=10,100,1000,10000", "--addresses=ipv4,ipv6,dns"),
    "spread": ("--large",),
}
#: The machine counts as idle if its cores are busy for at most this share of a sample.
BUSY_SHARE_MAX: Final = 0.05
IDLE_SAMPLE_SECONDS: Final = 2.0
IDLE_SAMPLES_MAX: Final = 300


class BenchmarkError(Exception):
    """Raised when a benchmark has no result that can be published."""


def measure_busy_share() -> float:
    """Return the share of a short sample for which the cores were not idle. Works only on Linux."""

    def read_ticks() -> tuple[int, int]:
        ticks = [int(field) for field in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
        return sum(ticks), ticks[3]

    total_before, idle_before = read_ticks()
    time.sleep(IDLE_SAMPLE_SECONDS)
    total, idle = read_ticks()
    return 1 - (idle - idle_before) / (total - total_before)


def wait_until_idle() -> None:
    """Return when the machine is idle, or raise :class:`BenchmarkError` after ten minutes."""
    for sample in range(IDLE_SAMPLES_MAX):
        if (share := measure_busy_share()) <= BUSY_SHARE_MAX:
            return
        if sample % 15 == 1:
            log_progress(f"waiting for an idle machine: its cores are {share:.0%} busy")
    raise BenchmarkError("the machine did not become idle; stop the other work and run the command again")


def find_module(name: str) -> str:
    """Return the module of a benchmark, which is in the folder of its subject unless it covers several."""
    directory = Path(__file__).parent
    if (directory / f"{name}.py").exists() or (directory / name).is_dir():
        return f"benchmarks.{name}"
    (path,) = directory.glob(f"*/{name}.py")
    return f"benchmarks.{path.parent.name}.{name}"


def run_benchmark(name: str) -> Json:
    """Run one benchmark in a new process, print its tables and return its result."""
    log_progress(f"== {name}")
    command = [sys.executable, "-m", find_module(name), *ARGUMENTS.get(name, ()), "--json"]
    process = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode:
        raise BenchmarkError(f"it exited with status {process.returncode}")
    result: Json = json.loads(process.stdout)
    print(f"{result['markdown']}\n\n{format_environment(result['environment'])}\n", flush=True)
    return result


def load_or_measure(name: str, commit: str) -> Json:
    """Return the complete result of a benchmark at ``commit``, from an earlier run if there is one."""
    path = ROOT / "build" / "benchmarks" / commit / f"{name}.json"
    if not path.exists():
        if name in TIMED:
            wait_until_idle()
        result = run_benchmark(name)
        if result["skipped"]:
            raise BenchmarkError(f"it skipped {', '.join(result['skipped'])}")
        if result["environment"]["commit"] != commit:
            raise BenchmarkError("the checkout was changed during the run")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".tmp").write_text(json.dumps(result))
        path.with_suffix(".tmp").replace(path)
    stored_result: Json = json.loads(path.read_text())
    return stored_result


def main() -> int:
    """Run the selected benchmarks, and return exit status 1 if any of them failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"benchmarks to run (default: {', '.join(NAMES)})")
    parser.add_argument("--write", action="store_true", help="store the results and regenerate the documentation")
    options = parser.parse_args()
    if unknown_names := set(options.names) - set(NAMES):
        parser.error(f"unknown benchmark {', '.join(sorted(unknown_names))}; choose from {', '.join(NAMES)}")
    commit = collect_environment()["commit"]
    results: dict[str, Json] = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    if options.write and (missing_names := set(NAMES) - {*results, *(options.names or NAMES)}):
        parser.error(f"no result is stored for {', '.join(sorted(missing_names))}; add these to the names")
    if options.write and (commit == "unknown" or commit.endswith("-dirty")):
        parser.error("--write requires a Git checkout without uncommitted changes")
    failures = []

    def run(name: str) -> None:
        try:
            results[name] = load_or_measure(name, commit) if options.write else run_benchmark(name)
        except BenchmarkError as error:
            failures.append(f"{name} failed: {error}")
            log_progress(failures[-1])

    for group, workers in (SIMULATED, 2), (TIMED, 1):
        pool = ThreadPoolExecutor(workers)
        try:
            list(pool.map(run, [name for name in group if name in (options.names or NAMES)]))
        finally:
            pool.shutdown(cancel_futures=True)  # After Ctrl-C, the remaining benchmarks must not start.
    if failures:
        log_progress("\n".join(["", *failures, *(["Nothing was written."] if options.write else [])]))
        return 1
    if options.write:
        RESULTS.write_text(json.dumps({name: results[name] for name in NAMES}, indent=1) + "\n")
        report.main()
    return 0


if __name__ == "__main__":
    sys.exit(main())
