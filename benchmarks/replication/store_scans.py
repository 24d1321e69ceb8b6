"""Count the scans that a Replicator makes under gunicorn: in a repair, while workers are recycled, and at a cold start.

Usage: ``python -m benchmarks.replication.store_scans [--workers N] [--replicas N] [--writes N]
[--time-scale X] [--json]``

A host is a gunicorn master with a SQLite file and a loopback address of its own, which needs Linux. Each count ends
when nothing has been scanned for 45 s, because a repair that is due starts after 30 s. The writes pause unless most
workers of each host are up. Otherwise all of them can be recycled together, and then the store does need a repair.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.replication.own_store import merge, scan
from benchmarks.support.common import ROOT, Json, create_parser, format_table, log_progress, print_result

ROW_COUNT: Final = 1000
QUIET_SECONDS: Final = 45.0
WRITES_PER_SECOND: Final = 20
#: The number of requests after which gunicorn recycles a worker. It adds a random number up to the same again.
REQUESTS_PER_WORKER: Final = 20
WAIT_SECONDS_MAX: Final = 300.0
_FIRST_GOSSIP_PORT: Final = 17000


@dataclass(frozen=True)
class Host:
    """A gunicorn master and its database."""

    path: Path
    http_port: int

    def request(self, method: str, path: str = "/") -> str:
        """Send a request to any worker, and return the body of the response."""
        with closing(HTTPConnection("127.0.0.1", self.http_port, timeout=WAIT_SECONDS_MAX)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            assert response.status == 200, response.status
            return response.read().decode()


def kill_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@contextmanager
def start_hosts(row_counts: Sequence[int], worker_count: int, time_scale: float) -> Iterator[list[Host]]:
    """Start a host for each of ``row_counts`` concurrently, and wait until their workers form one cluster."""
    network = "127.{}.{}".format(*divmod(256 + os.getpid() % 60_000, 256))  # Concurrent runs must not meet.
    ports = f"{_FIRST_GOSSIP_PORT}-{_FIRST_GOSSIP_PORT + worker_count}"
    addresses = [f"{network}.{number + 1}:{ports}" for number in range(len(row_counts))]
    with TemporaryDirectory() as directory, ExitStack() as stack:
        hosts = []
        for number, row_count in enumerate(row_counts):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            hosts.append(host := Host(Path(directory, f"host{number}.db"), listener.getsockname()[1]))
            merge(host.path, [(f"key{key}", 1, "value") for key in range(row_count)])
            host.path.with_suffix(".events").touch()
            command = [sys.executable, "-m", "gunicorn", "--config=examples/gunicorn.conf.py", "--log-level=warning"]
            command += [f"--bind=fd://{listener.fileno()}", f"--workers={worker_count}", "--no-control-socket"]
            command += [f"--max-requests={REQUESTS_PER_WORKER}", f"--max-requests-jitter={REQUESTS_PER_WORKER}"]
            environment = os.environ | {
                "GOSSIPER_LISTEN": addresses[number],
                "GOSSIPER_SEEDS": ",".join(addresses),
                "STORE_PATH": str(host.path),
                "STORE_TIME_SCALE": str(time_scale),
            }
            process = subprocess.Popen(
                [*command, "benchmarks.support.store_worker:app"],
                cwd=ROOT,
                env=environment,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
            stack.callback(kill_group, process)
        wait_until(lambda: all(int(host.request("GET")) == len(hosts) * worker_count for host in hosts))
        yield hosts


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the hosts have not settled within {WAIT_SECONDS_MAX:g} s")
        time.sleep(0.5)


def count_events(hosts: Sequence[Host], name: str) -> int:
    return sum(host.path.with_suffix(".events").read_text().split().count(name) for host in hosts)


def count_live_workers(host: Host) -> int:
    return count_events([host], "start") - count_events([host], "stop")


def count_scans_when_quiet(hosts: Sequence[Host], quiet_seconds: float) -> int:
    """Return the number of all scans so far, as soon as there has been none for ``quiet_seconds``."""
    first_seen_at: dict[int, float] = {}

    def is_quiet() -> bool:
        now = time.monotonic()
        return now - first_seen_at.setdefault(count_events(hosts, "scan"), now) >= quiet_seconds

    wait_until(is_quiet)
    return max(first_seen_at)


def count_missing_rows(hosts: Sequence[Host], row_count: int) -> int:
    return sum(row_count - sum(1 for _ in scan(host.path)) for host in hosts)


def measure_workers(worker_count: int, write_count: int, time_scale: float) -> Json:
    with start_hosts([ROW_COUNT] * 2, worker_count, time_scale) as hosts:
        settled_scans = count_scans_when_quiet(hosts, QUIET_SECONDS * time_scale)
        assert hosts[0].request("POST") == "COMPLETED"
        repaired_scans, start_count = count_events(hosts, "scan"), count_events(hosts, "start")
        log_progress("writing while workers are recycled")
        for number in range(write_count):
            wait_until(lambda: min(map(count_live_workers, hosts)) > worker_count / 2)
            hosts[number % 2].request("PUT", f"/new{number}")
            time.sleep(1 / WRITES_PER_SECOND)
        return {
            "equal_repair_scans": repaired_scans - settled_scans,
            "recycling_scans": count_scans_when_quiet(hosts, QUIET_SECONDS * time_scale) - repaired_scans,
            "recycled_workers": count_events(hosts, "start") - start_count,
            "recycling_missing_rows": count_missing_rows(hosts, ROW_COUNT + write_count),
        }


def measure_cold_start(replica_count: int, time_scale: float) -> Json:
    log_progress(f"starting {replica_count} replicas together")
    with start_hosts([0] * (replica_count - 1) + [ROW_COUNT], 1, time_scale) as hosts:
        return {
            "cold_start_scans": count_scans_when_quiet(hosts, QUIET_SECONDS * time_scale),
            "cold_start_missing_rows": count_missing_rows(hosts, ROW_COUNT),
        }


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--workers", type=int, default=4, help="workers on each of two hosts (default: %(default)s)")
    parser.add_argument("--replicas", type=int, default=8, help="replicas that start together (default: %(default)s)")
    parser.add_argument("--writes", type=int, default=600, help="writes during recycling (default: %(default)s)")
    parser.add_argument("--time-scale", type=float, default=1.0, help="factor for the intervals of gossip and repair")
    options = parser.parse_args()
    result = measure_workers(options.workers, options.writes, options.time_scale)
    result |= measure_cold_start(options.replicas, options.time_scale)
    recycling = f"{options.writes:,} writes while {result['recycled_workers']} workers are recycled"
    rows = [
        [f"repair of two equal hosts with {options.workers} workers each", result["equal_repair_scans"], "-"],
        [recycling, result["recycling_scans"], result["recycling_missing_rows"]],
        [f"{options.replicas} replicas start together", result["cold_start_scans"], result["cold_start_missing_rows"]],
    ]
    print_result(result, format_table(["case", "scans", "missing rows"], rows), as_json=options.json)


if __name__ == "__main__":
    main()
