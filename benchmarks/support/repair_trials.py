"""Repairs of real node processes after one has missed writes, measured and verified in the same way for every system.

A cluster runs in a network namespace that has only loopback, which requires Linux. Its nodes reach each other over
IPv4, and ``nodetool`` reaches them over IPv6. The namespace's counter of IPv4 bytes thus has only the nodes' traffic.
"""

import json
import os
import pkgutil
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from random import Random
from typing import Final, Protocol

from benchmarks.support.common import ROOT, Json, log_progress, read_cpu_seconds
from benchmarks.support.process_cluster import count_ip_bytes
from benchmarks.support.rows import VALUE_BYTES
from gossiper_tools.kvstore.devcluster.children import wait_until

#: Matches the key of any row.
KEY_PATTERN: Final = rb"user\d{12}"
#: Bytes and CPU time are counted for this long after a command, so that work that a node defers is not free.
TAIL_SECONDS: Final = 1.0
#: The nodes are quiet if each uses, on average, at most this share of a core during a sample.
QUIET_SHARE_MAX: Final = 0.05
QUIET_SAMPLE_SECONDS: Final = 0.5

Rows = Mapping[bytes, bytes]


class TrialError(Exception):
    """Raised when a repair did not do the work that it is meant to measure."""


class Cluster(Protocol):
    """A running cluster with three copies of each row, in which nothing but a requested repair fixes a replica."""

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""

    def write(self, rows: Rows) -> None:
        """Write ``rows`` through the first node."""

    def miss_writes(self, rows: Rows) -> None:
        """Write ``rows`` while the last node is down, and wait until all nodes consider it up again."""

    def read_last_node(self, rows: Rows) -> Rows:
        """Return the last node's own values for the keys of ``rows``, without the keys that it does not hold."""

    def repair(self, *, is_full: bool) -> Json:
        """Run ``nodetool repair`` on the first node. Return ``rows_streamed`` and the cost from ``measure_cost``."""

    def kill_second_node(self) -> None:
        """Kill the second node with SIGKILL, and wait until all others have marked it down."""


def wait_until_quiet(pids: list[int]) -> None:
    """Wait until the nodes have finished their background work, such as indexing, compaction and JIT compilation."""

    def is_quiet() -> bool:
        cpu_seconds = read_cpu_seconds(pids)
        time.sleep(QUIET_SAMPLE_SECONDS)
        return read_cpu_seconds(pids) - cpu_seconds <= QUIET_SHARE_MAX * QUIET_SAMPLE_SECONDS * len(pids)

    wait_until(is_quiet, "the nodes are still busy")


def read_compiler_seconds(pids: list[int]) -> float:
    """Return the CPU time that the JIT compilers of the given processes have used, which is 0 except for a JVM."""
    ticks = 0
    for path in (path for pid in pids for path in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has exited.
            name, _, fields = (path / "stat").read_text().rpartition(")")
            if "CompilerThre" in name:
                ticks += sum(map(int, fields.split()[11:13]))  # The user time and the system time.
    return ticks / os.sysconf("SC_CLK_TCK")


@contextmanager
def measure_cost(pids: list[int]) -> Iterator[Json]:
    """Yield a dict that afterward has the block's ``seconds``, and the nodes' ``bytes`` and ``cpu_seconds``.

    ``cpu_seconds`` excludes ``compiler_seconds``, which a JVM that has run for days would no longer need.
    """
    wait_until_quiet(pids)
    cost: Json = {}
    net = Path("/proc/self/net")
    compiler_seconds = read_compiler_seconds(pids)
    ip_bytes, cpu_seconds, start_time = count_ip_bytes(net), read_cpu_seconds(pids), time.monotonic()
    yield cost
    cost["seconds"] = time.monotonic() - start_time
    time.sleep(TAIL_SECONDS)
    cost["bytes"] = count_ip_bytes(net) - ip_bytes
    cost["compiler_seconds"] = read_compiler_seconds(pids) - compiler_seconds
    cost["cpu_seconds"] = read_cpu_seconds(pids) - cpu_seconds - cost["compiler_seconds"]


def _log_repair(title: str, result: Json) -> None:
    log_progress(f"{title}: {', '.join(f'{name} {round(value, 2)}' for name, value in result.items())}")


class Trials:
    """A series of repairs of ``cluster``. Every system gets the same rows, and misses the same updates."""

    def __init__(
        self, cluster: Cluster, row_count: int, take_turn: Callable[[], AbstractContextManager[None]] = nullcontext
    ) -> None:
        self._cluster, self._take_turn = cluster, take_turn
        self._keys = [b"user%012d" % number for number in range(row_count)]
        self._rng = Random(1)

    def load(self) -> None:
        """Write all rows, and repair them once, so that the trials start from equal and repaired replicas."""
        log_progress(f"writing {len(self._keys):,} rows")
        with self._take_turn():
            self._cluster.write(self._generate_rows(self._keys))
            _log_repair("first repair", self._cluster.repair(is_full=False))

    def measure(self, write_count: int, runs: int, *, is_full: bool = False) -> Json:
        """Return the medians of ``runs`` repairs, before each of which the last node misses ``write_count`` updates.

        Raises:
            TrialError: If a repair had nothing to fix, left a row stale, or streamed rows between equal replicas.
        """
        results = []
        for _ in range(runs):
            with self._take_turn():
                results.append(self._run_trial(write_count, is_full=is_full))
        medians = {name: statistics.median_low(result[name] for result in results) for name in results[0]}
        return {"writes": write_count, "runs": runs} | medians

    def _generate_rows(self, keys: list[bytes]) -> Rows:
        return {key: self._rng.randbytes(VALUE_BYTES) for key in keys}

    def _run_trial(self, write_count: int, *, is_full: bool) -> Json:
        updates = self._generate_rows(self._rng.sample(self._keys, write_count))
        missed_keys = self._miss_writes(updates) if updates else []
        result = self._cluster.repair(is_full=is_full) | {"rows_missed": len(missed_keys)}
        _log_repair(f"{'full ' if is_full else ''}repair after {write_count:,} writes", result)
        streamed_count = result["rows_streamed"]
        if not updates:
            if streamed_count:
                raise TrialError(f"the repair streamed {streamed_count} rows between replicas that should be equal")
            return result
        if streamed_count < len(missed_keys):
            raise TrialError(f"the repair streamed only {streamed_count} of {len(missed_keys)} missed rows")
        values = self._cluster.read_last_node(updates)
        if stale_count := sum(values.get(key) != updates[key] for key in missed_keys):
            raise TrialError(f"{stale_count} of {len(missed_keys)} missed rows are still stale after the repair")
        return result

    def _miss_writes(self, updates: Rows) -> list[bytes]:
        """Have the last node miss ``updates``, and return the keys among them that it holds."""
        self._cluster.miss_writes(updates)
        values = self._cluster.read_last_node(updates)
        if not values:
            raise TrialError(f"the last node holds none of the {len(updates)} updated rows; write more of them")
        if received_count := sum(value == updates[key] for key, value in values.items()):
            raise TrialError(f"the last node received {received_count} of {len(values)} updates before the repair")
        return list(values)


@contextmanager
def take_turn(baton: socket.socket) -> Iterator[None]:
    """Wait until the process at the other end of ``baton`` has passed its turn or has ended, and pass it afterward."""
    with suppress(ConnectionError):
        baton.recv(1)
    yield
    with suppress(ConnectionError):
        baton.send(b".")


def call_isolated(function: Callable[..., Json], *arguments: object) -> Json:
    """Call a module's function in a new process and network namespace.

    Its arguments and result are sent as JSON. A socket is passed as the number of its descriptor, and is closed here.
    """
    sockets = [argument for argument in arguments if isinstance(argument, socket.socket)]
    spec = sys.modules[function.__module__].__spec__  # This has the real name of a module that runs as __main__.
    assert spec is not None
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command += [
        sys.executable,
        "-m",
        __name__,
        f"{spec.name}:{function.__name__}",
        json.dumps(arguments, default=socket.socket.fileno),
    ]
    # After Ctrl-C, subprocess.run would kill the process before it has stopped its nodes.
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, pass_fds=[*map(socket.socket.fileno, sockets)]
    ) as process:
        for passed in sockets:
            passed.close()
        output, _ = process.communicate()
    if process.returncode:
        sys.exit(f"{function.__name__} failed with exit status {process.returncode}")
    result: Json = json.loads(output)
    return result


if __name__ == "__main__":
    print(json.dumps(pkgutil.resolve_name(sys.argv[1])(*json.loads(sys.argv[2]))))
