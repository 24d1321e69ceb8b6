"""A cluster of member processes in a network namespace, for the benchmarks of real members. It requires Linux.

Members append their events to one file, with their own timestamps. The harness reads that file a few times per second
and takes everything else from ``/proc``, so it uses little CPU time and never calls a member.
"""

import math
import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

NETWORK: Final = "10.77.0.0/16"
START_SECONDS_MAX: Final = 180.0
#: A failure that is not detected within this time counts as undetected.
DETECTION_SECONDS_MAX: Final = 40.0
POLL_SECONDS: Final = 0.2
#: The state of an established connection in ``/proc/net/tcp``.
_ESTABLISHED: Final = "01"

Command = Sequence[str]


def _list_hosts(nodes: int) -> list[str]:
    """Return the IP addresses of the members of a cluster."""
    return [f"10.77.{number // 250}.{number % 250 + 1}" for number in range(nodes)]


def count_ip_bytes(net: Path) -> int:
    """Return the size of all IPv4 packets, with their headers, in the namespace of the directory ``/proc/PID/net``."""
    return _read_ip_counter(net / "netstat", "IpExt:", "InOctets")


def _read_ip_counter(file: Path, group: str, name: str) -> int:
    names, values = (line.split() for line in file.read_text().splitlines() if line.startswith(group))
    return int(values[names.index(name)])


@contextmanager
def open_cluster(command: Command, nodes: int, directory: Path) -> Iterator[Cluster]:
    """Yield a cluster that has not been started, in a new network namespace. Its logs are written to ``directory``."""
    directory.mkdir(parents=True, exist_ok=True)
    with subprocess.Popen(["unshare", "--map-root-user", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        while Path(f"/proc/{holder.pid}/comm").read_text() != "cat\n":
            time.sleep(0.01)
        cluster = Cluster(command, nodes, holder.pid, directory)
        try:
            yield cluster
        finally:
            cluster.close()


class Cluster:
    """A cluster of member processes of one library, in the network namespace of the process ``namespace_pid``.

    Each process runs ``command`` with its own endpoint and the seed's endpoint as arguments.
    """

    def __init__(self, command: Command, nodes: int, namespace_pid: int, directory: Path) -> None:
        self.endpoints = [f"{host}:7000" for host in _list_hosts(nodes)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._report_times: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
        """For each status and endpoint, the observers whose latest report it is, and the time of that report."""
        self._failure_times: dict[str, float] = {}
        self._false_convictions: list[tuple[float, str]] = []
        self._command = command
        self._namespace_prefix = ("nsenter", f"--target={namespace_pid}", "--user", "--net", "--preserve-credentials")
        self._net = Path(f"/proc/{namespace_pid}/net")
        self._directory = directory
        self._events = directory / "events"
        self._events.write_bytes(b"")
        self._read_bytes = 0
        self._run_ip("link set lo up")
        self._run_ip(f"route add local {NETWORK} dev lo")
        self._run_ip("link add hole type veth peer name bottom")
        self._run_ip("link set bottom up")
        self._run_ip("link set hole arp off up")

    @property
    def pids(self) -> list[int]:
        """The process ids of the members."""
        return [process.pid for process in self.processes.values()]

    def start(self, *, has_imports: bool) -> tuple[float, float]:
        """Start the seed and then all other members concurrently.

        If ``has_imports`` is True, all members first import their library, and wait until their input is closed.

        Returns:
            The seconds that the imports took, and the further seconds until all members knew all, or inf on timeout.
        """
        seed, *others = self.endpoints
        start_time = ready_time = time.time()
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as gate:
            seed_process = self._spawn([seed], subprocess.PIPE)
            assert seed_process.stdin is not None
            assert gate.stdout is not None
            if not has_imports:
                self.wait_for_status("up", [seed], [seed], START_SECONDS_MAX)
            for endpoint in others:
                self._spawn([endpoint, seed], gate.stdout.fileno())
            if has_imports:
                self.wait_for_status("ready", ["-"], self.endpoints, START_SECONDS_MAX)
                ready_time = time.time()
            seed_process.stdin.close()
            self.wait_for_status("up", [seed], [seed], START_SECONDS_MAX)
        end_time = max(self.wait_for_status("up", self.endpoints, self.endpoints, START_SECONDS_MAX))
        return ready_time - start_time, end_time - ready_time

    def _spawn(self, arguments: Sequence[str], stdin: int) -> subprocess.Popen[bytes]:
        command = [*self._namespace_prefix, *self._command, *arguments]
        with self._events.open("ab") as events, self._get_log(arguments[0]).open("wb") as log:
            process = self.processes[arguments[0]] = subprocess.Popen(command, stdin=stdin, stdout=events, stderr=log)
        return process

    def _get_log(self, endpoint: str) -> Path:
        return self._directory / f"{endpoint.partition(':')[0]}.log"

    def _run_ip(self, arguments: str) -> None:
        subprocess.run([*self._namespace_prefix, "ip", *arguments.split()], check=True)

    def _read_events(self) -> None:
        with self._events.open("rb") as events:
            events.seek(self._read_bytes)
            lines, newline, _ = events.read().rpartition(b"\n")
        self._read_bytes += len(lines) + len(newline)
        for line in lines.decode().splitlines():
            timestamp, observer, status, endpoint = line.split()
            self._report_times[status, endpoint].setdefault(observer, float(timestamp))
            self._report_times["down" if status == "up" else "up", endpoint].pop(observer, None)
            if status == "down" and float(timestamp) < self._failure_times.get(endpoint, math.inf):
                self._false_convictions.append((float(timestamp), endpoint))

    def wait_for_status(
        self, status: str, targets: Sequence[str], observers: Sequence[str], seconds_max: float
    ) -> list[float]:
        """Wait until all observers report ``status`` for every target. Return each target's time, or inf on timeout."""
        deadline, expected = time.time() + seconds_max, set(observers)
        reports = [self._report_times[status, endpoint] for endpoint in targets]
        self._read_events()
        while time.time() < deadline and not all(times.keys() >= expected for times in reports):
            # The rest of a start waits for a single report, so poll for it more often.
            time.sleep(POLL_SECONDS if len(expected) > 1 else 0.005)
            self._read_events()
        return [max(times.get(observer, math.inf) for observer in observers) for times in reports]

    def fail_members(
        self, endpoints: Sequence[str], stop: Callable[[str], None], spacing_seconds: float
    ) -> list[float]:
        """Call ``stop`` on one endpoint after the other, and return each detection time."""
        for endpoint in endpoints:
            self._failure_times[endpoint] = time.time()
            stop(endpoint)
            time.sleep(spacing_seconds)
        observers = [endpoint for endpoint in self.endpoints if endpoint not in self._failure_times]
        detection_times = self.wait_for_status("down", endpoints, observers, DETECTION_SECONDS_MAX)
        return [
            timestamp - self._failure_times[endpoint]
            for endpoint, timestamp in zip(endpoints, detection_times, strict=True)
        ]

    def kill(self, endpoint: str) -> None:
        """Kill a member with SIGKILL."""
        self.processes[endpoint].kill()

    def stop_host(self, endpoint: str) -> None:
        """Simulate a host failure by suspending the process and dropping all packets sent to it."""
        self.processes[endpoint].send_signal(signal.SIGSTOP)
        self._run_ip(f"route add {endpoint.partition(':')[0]}/32 dev hole table local")

    def starve(self, seconds: float, loops_per_core: int) -> None:
        """Run busy loops for ``seconds``, beside which the members have the lowest priority.

        Beside one loop, a thread at nice 19 still gets 1.4 % of a core, which is more than an idle member needs. The
        members keep that priority, because raising it requires privileges. It has no effect once the loops have exited.
        """
        for pid in self.pids:
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, int(thread.name), 19)
        command = ["timeout", str(seconds), "sh", "-c", "while :; do :; done"]
        for loop in [subprocess.Popen(command) for _ in range(loops_per_core * len(os.sched_getaffinity(0)))]:
            loop.wait()

    def count_false_convictions(self, since: float = 0.0) -> int:
        """Return the number of members that were reported down while they were healthy, after a Unix time."""
        self._read_events()
        return len({endpoint for timestamp, endpoint in self._false_convictions if timestamp >= since})

    def count_packets(self) -> int:
        """Return the number of packets that the members have sent to each other."""
        return _read_ip_counter(self._net / "snmp", "Ip:", "InReceives")

    def count_ip_bytes(self) -> int:
        """Return the size of those packets, including their IP headers."""
        return count_ip_bytes(self._net)

    def count_connections(self) -> list[int]:
        """Return the number of established TCP connections of each member, both incoming and outgoing."""
        rows = [line.split() for table in self._net.glob("tcp*") for line in table.read_text().splitlines()[1:]]
        sockets = {f"socket:[{row[9]}]" for row in rows if row[3] == _ESTABLISHED}
        counts = dict.fromkeys(self.pids, 0)
        for pid in counts:
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    counts[pid] += str(descriptor.readlink()) in sockets
        return list(counts.values())

    def count_in_logs(self, word: str) -> list[int]:
        """Return how often the log of each member contains the lowercase ``word``."""
        return [self._get_log(endpoint).read_text(errors="replace").lower().count(word) for endpoint in self.endpoints]

    def close(self) -> None:
        """Kill all processes and wait for them to exit."""
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()
