"""Compare the key-value store with etcd, using three local nodes each and the same clients.

Usage: ``python -m benchmarks.kvstore.store [--seconds 9] [--clients 64] [--keys 10000] [--json]``

Both systems use plaintext. A put is acknowledged once a majority has it on disk, and a get is linearizable. The
measurements alternate so that both see the same machine load. A batch puts 100 random keys, and is a transaction only
in etcd. Puts are also sent to the floor in ``support/bare_store.py``.

The clients make a bare gRPC call for each request, because etcd's own client does not merge requests either. In the
last cases, they share one connection: to etcd's leader, or through an ``AsyncKeyValueClient``, which merges them.

Set ``ETCD`` to the etcd executable if it is not on the PATH (Debian provides it in ``etcd-server``). Without etcd,
only the store is measured.
"""

import asyncio
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any, Final

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from benchmarks.support import bare_store
from benchmarks.support.common import (
    FLOOR,
    ROOT,
    Json,
    create_parser,
    format_table,
    log_progress,
    print_result,
    read_cpu_seconds,
    report_skip,
)
from gossiper_tools.kvstore import AsyncKeyValueClient
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster

NODES: Final = 3
VALUE_BYTES: Final = 100
BATCH_ROWS: Final = 100
ROUNDS: Final = 3
#: The rows that are encoded before a measurement. The clients share the cores with the servers, so they must be cheap.
_PREPARED_ROWS: Final = 100_000
#: The method of each system and operation.
_METHODS: Final = {
    ("kvstore", "puts"): "/kvstore.v1.KeyValueService/Write",
    ("kvstore", "gets"): "/kvstore.v1.KeyValueService/Get",
    ("kvstore", "batches"): "/kvstore.v1.KeyValueService/Write",
    (FLOOR, "puts"): f"/{bare_store.SERVICE}/Write",
    ("etcd", "puts"): "/etcdserverpb.KV/Put",
    ("etcd", "gets"): "/etcdserverpb.KV/Range",
    ("etcd", "batches"): "/etcdserverpb.KV/Txn",
}


@dataclass(frozen=True, slots=True)
class Cluster:
    """A running kvstore or etcd cluster under test."""

    name: str
    addresses: Sequence[str]
    """The addresses that clients connect to."""
    pids: Sequence[int]


@contextmanager
def store_cluster(directory: Path) -> Iterator[Cluster]:
    """Run a kvstore cluster for the duration of the context."""
    nodes = [LocalNode(directory / f"node{number}", plaintext=True) for number in range(NODES)]
    try:
        start_cluster(nodes)
        yield Cluster("kvstore", [node.clients for node in nodes], [node.ready["pid"] for node in nodes])
    finally:
        stop_cluster(nodes)


def _choose_addresses(count: int) -> list[str]:
    with ExitStack() as reservations:
        return [f"127.0.0.1:{reservations.enter_context(reserve_port())}" for _ in range(count)]


@contextmanager
def bare_cluster(directory: Path) -> Iterator[Cluster]:
    """Run the nodes of the floor for the duration of the context."""
    addresses, pids = _choose_addresses(NODES), []
    with ExitStack() as stack:
        for number in range(NODES):
            arguments = str(directory / f"bare{number}"), *addresses[number:], *addresses[:number]
            process = subprocess.Popen([sys.executable, "-m", bare_store.__name__, *arguments], cwd=ROOT)
            stack.callback(stack.enter_context(process).kill)
            pids.append(process.pid)
        yield Cluster(FLOOR, addresses, pids)


@contextmanager
def etcd_cluster(program: str, directory: Path) -> Iterator[Cluster]:
    """Run an etcd cluster for the duration of the context."""
    addresses = _choose_addresses(2 * NODES)
    clients, peers = addresses[:NODES], addresses[NODES:]
    members = ",".join(f"n{number}=http://{peer}" for number, peer in enumerate(peers))
    processes = []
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


def _encode_field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field. ``content`` must be shorter than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def _encode_request(method: str, keys: Sequence[bytes], value: bytes) -> bytes:
    """Encode a request. Both systems use field 1 for the key and field 2 for the value."""
    if method.endswith(("Get", "Range")):
        return _encode_field(1, keys[0])
    pairs = [_encode_field(1, key) + _encode_field(2, value) for key in keys]
    if method.endswith("Write"):
        return b"".join(_encode_field(1, pair) for pair in pairs)
    if method.endswith("Txn"):  # Each put is the `request_put` of one `success` operation.
        return b"".join(_encode_field(2, _encode_field(2, pair)) for pair in pairs)
    return pairs[0]


@dataclass(frozen=True, slots=True)
class Case:
    """One kind of load."""

    what: str
    clients: int
    is_shared: bool = False
    """Whether all clients share one connection to one node. Otherwise they are spread over the nodes."""

    @property
    def rows_per_request(self) -> int:
        """The number of keys in each request."""
        return BATCH_ROWS if self.what == "batches" else 1


async def _connect(
    stack: AsyncExitStack, cluster: Cluster, case: Case, key_count: int
) -> list[Callable[[], Awaitable[Any]]]:
    """Return a function for each connection, which sends the next request."""
    method, rng = _METHODS[cluster.name, case.what], Random(1)
    value, rows = rng.randbytes(VALUE_BYTES), case.rows_per_request
    key_lists = [[b"key%d" % n for n in rng.sample(range(key_count), rows)] for _ in range(_PREPARED_ROWS // rows)]
    if case.is_shared and cluster.name == "kvstore":
        client = await stack.enter_async_context(AsyncKeyValueClient(cluster.addresses[0], plaintext=True))
        keys = cycle([key for (key,) in key_lists])
        return [lambda: client.get(next(keys)) if case.what == "gets" else client.put(next(keys), value)]
    requests = cycle([_encode_request(method, key_list, value) for key_list in key_lists])
    addresses = [await _find_leader(cluster)] if case.is_shared else cluster.addresses
    channels = [await stack.enter_async_context(grpc.aio.insecure_channel(address)) for address in addresses]

    def send(call: Callable[..., Awaitable[Any]]) -> Awaitable[Any]:
        return call(next(requests), timeout=30, wait_for_ready=True)

    return [partial(send, channel.unary_unary(method)) for channel in channels]


async def _find_leader(cluster: Cluster) -> str:
    """Return the address of etcd's leader. Another node would have to forward the requests."""
    for address in cluster.addresses:
        async with grpc.aio.insecure_channel(address) as channel:
            call: Callable[..., Any] = channel.unary_unary("/etcdserverpb.Maintenance/Status")
            status = _parse_fields(await call(b"", timeout=30, wait_for_ready=True))
        if status.get(4) == _parse_fields(status[1])[2]:  # These are `leader` and `header.member_id`.
            return address
    raise RuntimeError("etcd has no leader")


def _parse_fields(message: bytes) -> dict[int, Any]:
    """Return the fields of a protobuf message by number."""
    fields: Any = UnknownFieldSet(Empty.FromString(message))  # The stubs do not declare it as iterable.
    return {field.field_number: field.data for field in fields}


async def generate_load(cluster: Cluster, case: Case, *, key_count: int, seconds: float) -> Json:
    """Run concurrent clients that each call one node in a loop. Return throughput, latency and CPU time."""
    latencies: list[float] = []
    deadline = 0.0

    async def run_client(send: Callable[[], Awaitable[Any]]) -> None:
        while (start_time := time.monotonic()) < deadline:
            await send()
            latencies.append(time.monotonic() - start_time)

    async with AsyncExitStack() as stack:
        senders = await _connect(stack, cluster, case, key_count)
        for is_warm_up in (True, False):
            latencies.clear()
            start_time, cpu, client_cpu = time.monotonic(), read_cpu_seconds(cluster.pids), time.process_time()
            deadline = start_time + (0.5 if is_warm_up else seconds)
            await asyncio.gather(*(run_client(senders[number % len(senders)]) for number in range(case.clients)))
        elapsed, cpu = time.monotonic() - start_time, read_cpu_seconds(cluster.pids) - cpu
        client_cpu = time.process_time() - client_cpu
    return {
        "per_second": len(latencies) * case.rows_per_request / elapsed,
        "median_ms": statistics.median(latencies) * 1000,
        "server_cpu_ms": cpu / len(latencies) * 1000,
        "client_cpu_ms": client_cpu / len(latencies) * 1000,
    }


def measure(clusters: Sequence[Cluster], *, clients: int, key_count: int, seconds: float) -> list[Json]:
    """Return the median results of several rounds, alternating between the clusters."""
    cases = [Case(what, count) for count in (clients, 1) for what in ("puts", "gets")]
    cases += [Case("batches", clients), Case("puts", clients, is_shared=True), Case("gets", clients, is_shared=True)]
    results = []
    for case in cases:
        selected = [cluster for cluster in clusters if (cluster.name, case.what) in _METHODS]
        if case.is_shared:
            selected = [cluster for cluster in selected if cluster.name != FLOOR]
        rounds: dict[str, list[Json]] = {cluster.name: [] for cluster in selected}
        for _ in range(ROUNDS):
            for cluster in selected:
                log_progress(f"{cluster.name}: {case.what} with {case.clients} clients")
                load = generate_load(cluster, case, key_count=key_count, seconds=seconds / ROUNDS)
                rounds[cluster.name].append(asyncio.run(load))
        for name, runs in rounds.items():
            medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
            results.append({"cluster": name, **asdict(case), **medians})
    return results


def _format_results(results: Sequence[Json]) -> str:
    etcd_rates = {
        (case["what"], case["clients"], case["is_shared"]): case["per_second"]
        for case in results
        if case["cluster"] == "etcd"
    }
    rows = []
    for case in results:
        etcd_rate = etcd_rates.get((case["what"], case["clients"], case["is_shared"]))
        sharing = "one, merging" if case["cluster"] == "kvstore" else "one, not merging"
        rows.append(
            case
            | {
                "ratio": case["per_second"] / etcd_rate if etcd_rate else "-",
                "client": sharing if case["is_shared"] else "bare calls",
            }
        )
    columns = {"what": "operation", "clients": "callers", "cluster": "system", "client": "client"}
    columns |= {"per_second": "rows per second", "ratio": "relative to etcd", "median_ms": "median, ms"}
    columns |= {"server_cpu_ms": "server CPU per request, ms", "client_cpu_ms": "client CPU, ms"}
    return format_table(list(columns.values()), [[row[key] for key in columns] for row in rows])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=9.0, help="duration of each case (default: %(default)s)")
    parser.add_argument("--clients", type=int, default=64, help="number of concurrent clients (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=10_000, help="number of distinct keys (default: %(default)s)")
    options = parser.parse_args()
    if options.keys < BATCH_ROWS:
        parser.error(f"--keys must be at least {BATCH_ROWS}, which is the size of a batch; got {options.keys}")
    program = os.environ.get("ETCD") or shutil.which("etcd")
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, ExitStack() as stack:
        clusters = [stack.enter_context(run(Path(directory))) for run in (store_cluster, bare_cluster)]
        if program is None:
            report_skip("etcd", "it is not installed; install it, or set ETCD to its path")
        else:
            clusters.append(stack.enter_context(etcd_cluster(program, Path(directory))))
        results = measure(clusters, clients=options.clients, key_count=options.keys, seconds=options.seconds)
    text = _format_results(results)
    version = program and subprocess.check_output([program, "--version"], text=True).splitlines()[0].split()[-1]
    if version:
        text += f"\n\nThe version of etcd is {version}."
    print_result({"results": results}, text, as_json=options.json)


if __name__ == "__main__":
    main()
