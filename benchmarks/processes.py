"""Compare failure detection time and resource usage of real processes with those of other libraries.

Usage: ``python -m benchmarks.processes [--nodes N] [--block-seconds S] [--json]``

Runs clusters of gossiper, kinship and memberlist in sequence, with default settings. Requires Linux. The members share
a network namespace in which each has its own address. After the cluster has converged and idled for a while, some
processes are killed. Then the event loops of other members are blocked, and meanwhile some hosts fail: their processes
are suspended and their packets are dropped. The benchmark measures the time until the last live member detects each
failure. A healthy member counts as convicted if any member ever reports it down.
"""

from __future__ import annotations

import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.common import ROOT, Json, create_parser, format_table, log_progress, print_result, read_cpu_seconds
from benchmarks.peers import BUILD, MEMBERLIST, PYTHON, skip_if_unavailable

NETWORK: Final = "10.77.0.0/16"
START_SECONDS_MAX: Final = 120.0
#: A failure that is not detected within this time counts as undetected.
DETECTION_SECONDS_MAX: Final = 40.0
IDLE_SECONDS: Final = 10.0
#: One in this many members is killed. Equally large groups are stopped and blocked.
MEMBERS_PER_FAILURE: Final = 10
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")

Command = Sequence[str]


@contextmanager
def network_namespace() -> Iterator[Command]:
    """Create a network namespace, and yield the prefix that runs a command inside it."""
    with subprocess.Popen(["unshare", "--map-root-user", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        namespace_prefix = ("nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials")
        while Path(f"/proc/{holder.pid}/comm").read_text() != "cat\n":
            time.sleep(0.01)
        for command in (
            "link set lo up",
            f"route add local {NETWORK} dev lo",
            "link add hole type veth peer name bottom",
            "link set bottom up",
            "link set hole arp off up",
        ):
            subprocess.run([*namespace_prefix, "ip", *command.split()], check=True)
        yield namespace_prefix


class Cluster:
    """A cluster of member processes of one library.

    Each process runs ``command`` with its own endpoint and the seed's endpoint as arguments.
    """

    def __init__(self, command: Command, nodes: int, namespace_prefix: Command, log: Path) -> None:
        self.endpoints = [f"10.77.{number // 250}.{number % 250 + 1}:7000" for number in range(nodes)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.report_times: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        """The time at which each observer first reported an event, keyed by status ("up" or "down") and endpoint."""
        self.failure_times: dict[str, float] = {}
        """The time at which each failed member was killed or stopped."""
        self._command = command
        self._namespace_prefix = namespace_prefix
        self._log = log

    def start(self) -> float:
        """Start the seed and then all other members concurrently. Return the seconds until the cluster converged."""
        first, *others = self.endpoints
        start_time = time.time()
        self._spawn(first)
        self.wait_for_status("up", [first], [first], START_SECONDS_MAX)
        for endpoint in others:
            self._spawn(endpoint, first)
        return max(self.wait_for_status("up", self.endpoints, self.endpoints, START_SECONDS_MAX)) - start_time

    def _spawn(self, endpoint: str, *seeds: str) -> None:
        command = [*self._namespace_prefix, *self._command, endpoint, *seeds]
        with self._log.open("ab") as log:
            self.processes[endpoint] = subprocess.Popen(command, stdout=log, stderr=subprocess.DEVNULL)

    def wait_for_status(
        self, status: str, targets: Sequence[str], observers: Sequence[str], seconds_max: float
    ) -> list[float]:
        """Wait until all observers report ``status`` for every target. Return each target's time, or inf on timeout."""
        deadline = time.time() + seconds_max
        partial_line = ""
        with self._log.open() as log:
            while True:
                *lines, partial_line = (partial_line + log.read()).split("\n")
                for line in lines:
                    timestamp, observer, event, endpoint = line.split()
                    self.report_times[event, endpoint].setdefault(observer, float(timestamp))
                detection_times = [
                    max(self.report_times[status, endpoint].get(observer, math.inf) for observer in observers)
                    for endpoint in targets
                ]
                if max(detection_times) < math.inf or time.time() > deadline:
                    return detection_times
                time.sleep(0.2)

    def fail_members(
        self, endpoints: Sequence[str], stop: Callable[[str], None], blocked: Sequence[str] = ()
    ) -> list[float]:
        """Call ``stop`` on one endpoint per second, and return each detection time, ignoring ``blocked`` observers."""
        for endpoint in endpoints:
            self.failure_times[endpoint] = time.time()
            stop(endpoint)
            time.sleep(1.0)
        observers = [endpoint for endpoint in self.endpoints if endpoint not in {*self.failure_times, *blocked}]
        detection_times = self.wait_for_status("down", endpoints, observers, DETECTION_SECONDS_MAX)
        return [
            timestamp - self.failure_times[endpoint]
            for endpoint, timestamp in zip(endpoints, detection_times, strict=True)
        ]

    def kill(self, endpoint: str) -> None:
        """Kill a member with SIGKILL."""
        self.processes[endpoint].kill()

    def stop_host(self, endpoint: str) -> None:
        """Simulate a host failure by suspending the process and dropping all packets sent to it."""
        self.processes[endpoint].send_signal(signal.SIGSTOP)
        route = f"ip route add {endpoint.partition(':')[0]}/32 dev hole table local"
        subprocess.run([*self._namespace_prefix, *route.split()], check=True)

    def count_false_convictions(self) -> int:
        """Return the number of members that were reported down while they were healthy."""
        return sum(
            status == "down"
            and min(report_times.values(), default=math.inf) < self.failure_times.get(endpoint, math.inf)
            for (status, endpoint), report_times in self.report_times.items()
        )

    def close(self) -> None:
        """Kill all processes and wait for them to exit."""
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()


def measure(command: Command, nodes: int, block_seconds: float) -> Json:
    """Benchmark the members that ``command`` starts. Pass ``block_seconds=0`` if they have no event loop."""
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, network_namespace() as namespace_prefix:
        cluster = Cluster(command, nodes, namespace_prefix, Path(directory, "events"))
        try:
            return {**_start_and_idle(cluster), **_measure_failures(cluster, block_seconds)}
        finally:
            cluster.close()


def _start_and_idle(cluster: Cluster) -> Json:
    start_seconds = cluster.start()
    pids = [process.pid for process in cluster.processes.values()]
    start_cpu = read_cpu_seconds(pids)
    time.sleep(IDLE_SECONDS / 2)
    before = read_cpu_seconds(pids)
    time.sleep(IDLE_SECONDS)
    idle_cpu = (read_cpu_seconds(pids) - before) / IDLE_SECONDS
    memory = statistics.median(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return {
        "start_seconds": start_seconds,
        "start_cpu_seconds": start_cpu / len(pids),
        "idle_cpu_percent": 100 * idle_cpu / len(pids),
        "memory_mb": memory * PAGE_BYTES / 1e6,
    }


def _measure_failures(cluster: Cluster, block_seconds: float) -> Json:
    group_size = math.ceil(len(cluster.endpoints) / MEMBERS_PER_FAILURE)
    kill_targets, stop_targets, sleep_targets, (spin_target, *_) = (
        cluster.endpoints[1 + number * group_size :][:group_size] for number in range(4)
    )
    kill_seconds = cluster.fail_members(kill_targets, cluster.kill)
    block_end = time.time() + block_seconds
    if block_seconds:
        for endpoint in sleep_targets:
            cluster.processes[endpoint].send_signal(signal.SIGUSR1)
        cluster.processes[spin_target].send_signal(signal.SIGUSR2)
    stop_seconds = cluster.fail_members(
        stop_targets, cluster.stop_host, [*sleep_targets, spin_target] if block_seconds else []
    )
    time.sleep(max(0.0, block_end - time.time()))
    cluster.wait_for_status("up", cluster.endpoints[:1], cluster.endpoints[:1], 1.0)
    return {
        "kill_seconds": kill_seconds,
        "stopped_host_seconds": stop_seconds,
        "blocked": len(sleep_targets) + 1 if block_seconds else 0,
        "healthy_convicted": cluster.count_false_convictions(),
    }


def build_member_command(library: str, block_seconds: float) -> Command:
    """Return the command that starts a member of a Python library."""
    program = Path(__file__).parent / "peers" / "python" / "member.py"
    return [sys.executable, "-P", str(program), library, str(block_seconds)]


def measure_import(statement: str) -> Json:
    """Return the CPU time and memory cost of an import statement in a new process (best of five runs)."""
    code = f"import time; {statement}; print(time.process_time(), open('/proc/self/statm').read().split()[1])"
    runs = [subprocess.check_output([sys.executable, "-c", code], text=True).split() for _ in range(5)]
    seconds, pages = (min(map(float, column)) for column in zip(*runs, strict=True))
    return {"import_cpu_seconds": seconds, "import_mb": pages * PAGE_BYTES / 1e6}


def format_result(result: Json) -> str:
    """Return a table with one column per library."""

    def format_median_and_max(seconds: Sequence[float]) -> str:
        return f"{statistics.median(seconds):.1f} / {max(seconds):.1f}"

    columns = result["members"]
    rows: dict[str, Callable[[Json], object]] = {
        "time from start to convergence, s": lambda column: column["start_seconds"],
        "`kill -9`, detection time: median / max, s": lambda column: format_median_and_max(column["kill_seconds"]),
        "stopped host, detection time: median / max, s": lambda column: format_median_and_max(
            column["stopped_host_seconds"]
        ),
        "members with a blocked event loop": lambda column: column["blocked"] or "-",
        "healthy members convicted": lambda column: column["healthy_convicted"],
        "CPU of an idle member, %": lambda column: column["idle_cpu_percent"],
        "memory of a member, MB": lambda column: column["memory_mb"],
        "import alone: CPU, s": lambda column: column.get("import_cpu_seconds", "-"),
        "import alone: memory, MB": lambda column: column.get("import_mb", "-"),
    }
    header = [f"{result['nodes']} processes", *(column["title"] for column in columns)]
    return format_table(header, [[title, *map(cell, columns)] for title, cell in rows.items()])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=20, help="cluster size; two cores support 40 to 50 (default: 20)")
    parser.add_argument("--block-seconds", type=float, default=60.0, help="how long event loops block (default: 60)")
    options = parser.parse_args()
    results: list[Json] = []

    def run(title: str, command: Command, block_seconds: float = 0.0) -> None:
        log_progress(f"{title}: {options.nodes} processes")
        results.append({"title": title, **measure(command, options.nodes, block_seconds)})

    def run_python(title: str, library: str, member: str) -> None:
        run(title, build_member_command(library, options.block_seconds), options.block_seconds)
        results[-1].update(measure_import(f"from {library} import {member}"))

    os.environ["PYTHONDONTWRITEBYTECODE"] = ""  # Cache bytecode, as an installed package would.
    os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), str(BUILD / "python" / "packages")])
    run_python("gossiper", "gossiper", "AsyncGossiper")
    with skip_if_unavailable(PYTHON):
        PYTHON.build()
        run_python(PYTHON.title, "kinship", "Cluster")
    with skip_if_unavailable(MEMBERLIST):
        MEMBERLIST.build()
        run(MEMBERLIST.title, [str(BUILD / "memberlist" / "bin" / "member")])
    result = {"nodes": options.nodes, "members": results}
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
