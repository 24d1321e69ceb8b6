"""How fast is the key-value store, beside etcd? Three nodes each, on this machine, and the same clients for both.

``python -m benchmarks.store [--seconds 5] [--clients 32] [--json]``. A put is answered when a majority has it on disk,
a get is linearizable; that is so for both. They take turns, so that both meet the same machine. Set ``ETCD`` to the
program if it is not in the path (Debian has it in the package ``etcd-server``); without it the store is measured alone.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

import grpc

from benchmarks.common import Json, cpu_seconds, parser, say, show, table
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster

NODES: Final = 3
KEYS: Final = 10_000
VALUE_BYTES: Final = 100
ROUNDS: Final = 3
#: The requests of both have the key in field 1 and the value in field 2; a write here is a list of such.
_METHODS: Final = {
    "here": ("/kvstore.v1.KeyValueService/Write", "/kvstore.v1.KeyValueService/Get"),
    "etcd": ("/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"),
}


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running cluster."""

    name: str
    addresses: Sequence[str]
    """For clients."""
    pids: Sequence[int]


@contextmanager
def store_cluster(directory: Path) -> Iterator[Cluster]:
    """Ours."""
    nodes = [LocalNode(directory / f"node{number}") for number in range(NODES)]
    try:
        start_cluster(nodes)
        yield Cluster("here", [node.clients for node in nodes], [node.ready["pid"] for node in nodes])
    finally:
        stop_cluster(nodes)


@contextmanager
def etcd_cluster(program: str, directory: Path) -> Iterator[Cluster]:
    """That of etcd."""
    reserved = [reserve_port() for _ in range(2 * NODES)]
    ports = [each.getsockname()[1] for each in reserved]
    clients, peers = ([f"127.0.0.1:{port}" for port in some] for some in (ports[:NODES], ports[NODES:]))
    members = ",".join(f"n{number}=http://{peer}" for number, peer in enumerate(peers))
    processes = []
    for each in reserved:
        each.close()
    for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
        command = [program, "--name", f"n{number}", "--data-dir", str(directory / f"etcd{number}")]
        command += ["--initial-cluster", members, "--initial-advertise-peer-urls", f"http://{peer}"]
        command += ["--listen-peer-urls", f"http://{peer}", "--listen-client-urls", f"http://{client}"]
        command += ["--advertise-client-urls", f"http://{client}"]
        processes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
    try:
        yield Cluster("etcd", clients, [process.pid for process in processes])
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


def _field(number: int, content: bytes) -> bytes:
    """A field of protobuf with less than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


async def load(cluster: Cluster, method: str, *, puts: bool, clients: int, seconds: float) -> Json:
    """Have so many clients call one after the other, each at one node."""
    channels = [grpc.aio.insecure_channel(address) for address in cluster.addresses]
    value = _field(2, Random(1).randbytes(VALUE_BYTES)) if puts else b""
    latencies: list[float] = []
    ends_at = 0.0

    async def call_on(number: int) -> None:
        rng = Random(number)
        call: Callable[..., Any] = channels[number % NODES].unary_unary(method)
        while (begun := time.monotonic()) < ends_at:
            request = _field(1, b"key%d" % rng.randrange(KEYS)) + value
            await call(_field(1, request) if method.endswith("Write") else request, timeout=30, wait_for_ready=True)
            latencies.append(time.monotonic() - begun)

    for warm_up in (True, False):
        latencies.clear()
        begun, cpu = time.monotonic(), cpu_seconds(cluster.pids)
        ends_at = begun + (0.5 if warm_up else seconds)
        await asyncio.gather(*(call_on(number) for number in range(clients)))
    elapsed, cpu = time.monotonic() - begun, cpu_seconds(cluster.pids) - cpu
    for channel in channels:
        await channel.close()
    return {
        "per_second": len(latencies) / elapsed,
        "median_ms": statistics.median(latencies) * 1000,
        "server_cpu_ms": cpu / len(latencies) * 1000,
    }


def measure(clusters: Sequence[Cluster], *, clients: int, seconds: float) -> list[Json]:
    """The medians of some rounds, in which the clusters take turns."""
    results = []
    for what, puts, count in (("puts", True, clients), ("gets", False, clients), ("puts", True, 1), ("gets", False, 1)):
        rounds: dict[str, list[Json]] = {cluster.name: [] for cluster in clusters}
        for _ in range(ROUNDS):
            for cluster in clusters:
                say(f"{cluster.name}: {what} of {count} clients")
                method = _METHODS[cluster.name][0 if puts else 1]
                rounds[cluster.name].append(
                    asyncio.run(load(cluster, method, puts=puts, clients=count, seconds=seconds / ROUNDS))
                )
        for name, runs in rounds.items():
            medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
            results.append({"cluster": name, "what": what, "clients": count, **medians})
    return results


def main() -> None:
    """Entry point."""
    options = parser(__doc__)
    options.add_argument("--seconds", type=float, default=9.0, help="for each number (default: %(default)s)")
    options.add_argument("--clients", type=int, default=32, help="at once (default: %(default)s)")
    given = options.parse_args()
    program = os.environ.get("ETCD") or shutil.which("etcd")
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, store_cluster(Path(directory)) as ours:
        if program is None:
            say("etcd is not here: see --help")
            results = measure([ours], clients=given.clients, seconds=given.seconds)
        else:
            with etcd_cluster(program, Path(directory)) as theirs:
                results = measure([ours, theirs], clients=given.clients, seconds=given.seconds)
    rows = [
        (each["what"], each["clients"], each["cluster"], each["per_second"], each["median_ms"], each["server_cpu_ms"])
        for each in results
    ]
    text = table(["", "clients", "", "a second", "median, ms", "CPU of the servers for each, ms"], rows)
    show({"results": results}, text, as_json=given.json)


if __name__ == "__main__":
    main()
