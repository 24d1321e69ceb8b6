"""Compare failure detection time and resource usage of real processes with those of other libraries.

Usage: ``python -m benchmarks.membership.processes [--nodes N] [--only LIBRARY] [--plaintext] [--skip PHASE] [--json]``

Runs clusters of gossiper (in plaintext and with a secret), kinship (with a key) and memberlist (in plaintext) in
sequence, with default settings. Requires Linux.

The members share a network namespace in which each has its own address. Python members import their library and wait
for each other, so that the start can be reported with and without imports. These phases follow:

* ``idle``: After 30 quiet seconds, CPU time, traffic and connections are measured for 90 s.
* ``overload``: Busy loops starve all members of CPU time. Afterward, the benchmark measures the time until the packet
  rate stays within 25 % of the idle rate. This phase requires ``idle``, and runs only for gossiper in plaintext.
* ``failures``: Some processes are killed, and then some hosts fail: their processes are suspended and their packets are
  dropped. The benchmark measures the time until the last live member detects each failure. The failures are spaced out,
  because all members share the machine's cores, and would otherwise be measured under overload. Finally, the event
  loops of other members are blocked, which must not get them convicted.
* ``small``: The idle CPU time is measured again in new clusters of 10 and 30 members.

A healthy member counts as convicted if any member ever reports it down. Each library takes about six minutes.
"""

import argparse
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from benchmarks.peers import BUILD, MEMBERLIST, PYTHON, skip_if_unavailable
from benchmarks.support.common import (
    ROOT,
    Json,
    create_parser,
    format_table,
    log_progress,
    print_result,
    read_cpu_seconds,
)
from benchmarks.support.process_cluster import Cluster, Command, open_cluster
from peerkit.tls.secret import generate_secret

LIBRARIES: Final = ("gossiper", "kinship", "memberlist")
PHASES: Final = ("idle", "overload", "failures", "small")
QUIET_SECONDS: Final = 30.0
#: A multiple of the periods at which an idle member exchanges digests and renews its heartbeat stream. It is also
#: the period at which each of 100 members of memberlist exchanges its full state, for the first time after 90 to 120 s.
IDLE_SECONDS: Final = 90.0
SMALL_SIZES: Final = (10, 30)
#: The share of those times that small clusters get.
SMALL_TIME_SHARE: Final = 1 / 3
#: After an overload, the packet rate is observed for this long, as a moving average over the window.
RECOVERY_SECONDS: Final = 60
RATE_WINDOW_SECONDS: Final = 10
#: The multiple of the idle packet rate that still counts as idle.
RATE_TOLERANCE: Final = 1.25
#: One in this many members is killed. Equally large groups are stopped and blocked.
MEMBERS_PER_FAILURE: Final = 20
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
ROW_TITLES: Final = {
    "start_seconds": "start until all views are complete, s",
    "start_after_imports_seconds": "the same after imports, s",
    "kill_seconds": "`kill -9`, detection time: median / max, s",
    "stopped_host_seconds": "stopped host, detection time: median / max, s",
    "blocked": "members with a blocked event loop",
    "healthy_convicted": "healthy members convicted, in all phases",
    "idle_cpu_percent": "CPU of an idle member, %",
    **{f"idle_cpu_percent_{size}": f"the same with {size} members, %" for size in SMALL_SIZES},
    "idle_packets_per_second": "packets of an idle member per second",
    "idle_ip_bytes_per_second": "IP bytes of an idle member per second",
    "connections": "open connections of a member: median / max",
    "memory_mb": "memory of a member, MB",
    "starved_cpu_percent": "overload: CPU that a member got, %",
    "starved_convicted": "overload: healthy members convicted",
    "overload_logged": "overload: members that logged it",
    "recovery_seconds": "overload: time until the packet rate is idle again, s",
    "import_cpu_seconds": "import alone: CPU, s",
    "import_mb": "import alone: memory, MB",
}


def measure(library: str, options: argparse.Namespace, *, has_secret: bool = False) -> Json:
    """Benchmark the members of ``library``. A cluster that does not converge is not measured any further."""
    name, is_python = f"{library}-secret" if has_secret else library, library != "memberlist"
    phases = set(PHASES) - set(options.skip)
    result: Json = {}

    def record(phase: str, values: Json) -> None:
        log_progress(f"{name}, {phase}: {values}")
        result.update(values)

    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        command = build_command(library, Path(directory), has_secret=has_secret, block_seconds=options.block_seconds)
        logs = options.log_dir or Path(directory)
        with open_cluster(command, options.nodes, logs / name) as cluster:
            record("start", _measure_start(cluster, has_imports=is_python))
            if result["start_seconds"] == math.inf:
                phases.clear()
            if "idle" in phases:
                record("idle", _measure_idle(cluster, 1.0))
                if "overload" in phases and options.starve_seconds and name == "gossiper":
                    record("overload", _measure_overload(cluster, options, result["idle_packets_per_second"]))
            if "failures" in phases:
                block_seconds = options.block_seconds if is_python else 0.0
                record("failures", _measure_failures(cluster, block_seconds, options.spacing_seconds))
            record("end", {"healthy_convicted": cluster.count_false_convictions()})
        if "small" not in phases:
            return result
        for size in SMALL_SIZES:
            with open_cluster(command, size, logs / f"{name}-{size}") as cluster:
                if math.inf not in cluster.start(has_imports=is_python):
                    idle = _measure_idle(cluster, SMALL_TIME_SHARE)
                    record("small", {f"idle_cpu_percent_{size}": idle["idle_cpu_percent"]})
    return result


def build_command(library: str, directory: Path, *, has_secret: bool, block_seconds: float) -> Command:
    """Return the command of a member. If ``has_secret`` is True, create its secret file in ``directory``."""
    if library == "memberlist":
        return [str(BUILD / "memberlist" / "bin" / "member")]
    secret_file = ""
    if has_secret:
        secret_file = str(directory / "secret")
        Path(secret_file).write_text(generate_secret())
    program = Path(__file__).parents[1] / "peers" / "python" / "member.py"
    return [sys.executable, "-P", str(program), library, str(block_seconds), secret_file]


def prepare_process() -> None:
    """Set the environment that the members inherit, and make SIGTERM end them too."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Exit through the blocks that kill the members.
    os.environ["PYTHONDONTWRITEBYTECODE"] = ""  # Cache bytecode, as an installed package would.
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(BUILD / "python" / "packages")])


def _measure_start(cluster: Cluster, *, has_imports: bool) -> Json:
    import_seconds, join_seconds = cluster.start(has_imports=has_imports)
    result = {"start_seconds": import_seconds + join_seconds}
    return result | {"start_after_imports_seconds": join_seconds} if has_imports else result


def _measure_idle(cluster: Cluster, time_share: float) -> Json:
    pids, idle_seconds = cluster.pids, time_share * IDLE_SECONDS
    time.sleep(time_share * QUIET_SECONDS)
    cpu_seconds, packets, ip_bytes = read_cpu_seconds(pids), cluster.count_packets(), cluster.count_ip_bytes()
    time.sleep(idle_seconds)
    ip_bytes = cluster.count_ip_bytes() - ip_bytes
    cpu_seconds, packets = read_cpu_seconds(pids) - cpu_seconds, cluster.count_packets() - packets
    pages = statistics.median(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return {
        "idle_cpu_percent": 100 * cpu_seconds / idle_seconds / len(pids),
        "idle_packets_per_second": packets / idle_seconds / len(pids),
        "idle_ip_bytes_per_second": ip_bytes / idle_seconds / len(pids),
        "connections": cluster.count_connections(),
        "memory_mb": pages * PAGE_BYTES / 1e6,
    }


def _measure_overload(cluster: Cluster, options: argparse.Namespace, idle_rate: float) -> Json:
    pids, old_warnings = cluster.pids, cluster.count_in_logs("overload")
    start_time, cpu_seconds = time.time(), read_cpu_seconds(pids)
    cluster.starve(options.starve_seconds, options.busy_loops)
    cpu_share = (read_cpu_seconds(pids) - cpu_seconds) / (time.time() - start_time) / len(pids)
    rates = []
    for _ in range(RECOVERY_SECONDS):
        sample_time, packets = time.monotonic(), cluster.count_packets()
        time.sleep(1.0)
        rates.append((cluster.count_packets() - packets) / (time.monotonic() - sample_time) / len(pids))
    warnings = cluster.count_in_logs("overload")
    return {
        "starved_cpu_percent": 100 * cpu_share,
        "starved_convicted": cluster.count_false_convictions(start_time),
        "overload_logged": sum(new > old for old, new in zip(old_warnings, warnings, strict=True)),
        "recovery_seconds": find_recovery_seconds(rates, idle_rate),
        "recovery_packets_per_second": [round(rate, 1) for rate in rates],
    }


def find_recovery_seconds(rates: Sequence[float], idle_rate: float) -> float:
    """Return the second from which the moving average of ``rates`` stays idle, or inf if it is still high."""
    starts = range(len(rates) - RATE_WINDOW_SECONDS + 1)
    limit = RATE_TOLERANCE * idle_rate
    last = max((start for start in starts if statistics.mean(rates[start:][:RATE_WINDOW_SECONDS]) > limit), default=-1)
    return math.inf if last == starts[-1] else last + 1.0


def _measure_failures(cluster: Cluster, block_seconds: float, spacing_seconds: float) -> Json:
    group_size = math.ceil(len(cluster.endpoints) / MEMBERS_PER_FAILURE)
    kill_targets, stop_targets, sleep_targets, (spin_target, *_) = (
        cluster.endpoints[1 + number * group_size :][:group_size] for number in range(4)
    )
    kill_seconds = cluster.fail_members(kill_targets, cluster.kill, spacing_seconds)
    stop_seconds = cluster.fail_members(stop_targets, cluster.stop_host, spacing_seconds)
    blocked = [*sleep_targets, spin_target] if block_seconds else []
    for endpoint in blocked:
        cluster.processes[endpoint].send_signal(signal.SIGUSR2 if endpoint == spin_target else signal.SIGUSR1)
    time.sleep(block_seconds)
    return {"kill_seconds": kill_seconds, "stopped_host_seconds": stop_seconds, "blocked": len(blocked)}


def measure_import(statement: str) -> Json:
    """Return the CPU time and memory cost of an import statement in a new process (the median of five runs)."""
    code = f"import time; {statement}; print(time.process_time(), open('/proc/self/statm').read().split()[1])"
    runs = [subprocess.check_output([sys.executable, "-c", code], text=True).split() for _ in range(5)]
    seconds, pages = (statistics.median(map(float, column)) for column in zip(*runs, strict=True))
    return {"import_cpu_seconds": seconds, "import_mb": pages * PAGE_BYTES / 1e6}


def format_result(result: Json) -> str:
    """Return a table with one column per library, without the rows of skipped phases."""

    def format_cell(value: object) -> object:
        return f"{statistics.median(value):.3g} / {max(value):.3g}" if isinstance(value, list) else value

    columns = result["members"]
    rows = [
        [title, *(format_cell(column.get(key, "-")) for column in columns)]
        for key, title in ROW_TITLES.items()
        if any(key in column for column in columns)
    ]
    return format_table([f"{result['nodes']} processes", *(column["title"] for column in columns)], rows)


def parse_options(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse ``arguments``, or the command line."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=int, default=100, help="cluster size, at least 5 (default: %(default)s)")
    add("--only", action="append", choices=LIBRARIES, help="run only this library; may be repeated")
    add("--plaintext", action=argparse.BooleanOptionalAction, help="run gossiper only without or with a secret")
    add("--skip", nargs="+", action="extend", default=[], choices=PHASES, help="phases to skip")
    add("--block-seconds", type=float, default=30.0, help="how long event loops block, or 0 (default: 30)")
    add("--spacing-seconds", type=float, default=6.3, help="the time between two failures (default: %(default)s)")
    add("--starve-seconds", type=float, default=30.0, help="how long the overload lasts, or 0 (default: 30)")
    add("--busy-loops", type=int, default=16, help="busy loops per core during the overload (default: %(default)s)")
    add("--log-dir", type=Path, help="keep the events and each member's standard error in this directory")
    return parser.parse_args(arguments)


def main() -> None:
    """Run the benchmark and print the results."""
    options = parse_options()
    libraries: Collection[str] = options.only or LIBRARIES
    prepare_process()
    results: list[Json] = []
    if "gossiper" in libraries:
        imports = measure_import("from gossiper import AsyncGossiper; import gossiper.transport.grpc")
        if options.plaintext is not False:
            results.append({"title": "gossiper", **imports, **measure("gossiper", options)})
        if options.plaintext is not True:
            results.append({"title": "gossiper, secret", **measure("gossiper", options, has_secret=True)})
    if "kinship" in libraries:
        with skip_if_unavailable(PYTHON):
            PYTHON.build()
            imports = measure_import("from kinship import Cluster")
            results.append({"title": PYTHON.title, **imports, **measure("kinship", options)})
    if "memberlist" in libraries:
        with skip_if_unavailable(MEMBERLIST):
            MEMBERLIST.build()
            results.append({"title": MEMBERLIST.title, **measure("memberlist", options)})
    result = {"nodes": options.nodes, "members": results}
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
