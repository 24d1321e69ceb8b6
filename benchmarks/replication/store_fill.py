"""Measure the CPU time of filling an empty Replicator, beside a bare program that moves the same SQLite rows.

Usage: ``python -m benchmarks.replication.store_fill [--rows N,...] [--runs N] [--only CASE] [--json]``

The bare program is the floor. It reads the rows, sends them over gRPC, and commits 2,048 at a time, without comparing
or verifying anything. Both take turns, and the CPU time is that of their two processes. The cases other than
``ordered`` run only with the smallest number of rows.
"""

import logging
import marshal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final

import grpc

from antientropy import RepairState
from benchmarks.replication.own_store import VALUE_BYTES, Node, merge, read_peak_megabytes, scan, start_replicas
from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result

CASES: Final = {
    "ordered": "ordered keys",
    "random": "random keys",
    "reverse": "the source coordinates",
    "conflicts": "all rows conflict",
}
BATCH_ROWS: Final = 2_048
CALL_SECONDS_MAX: Final = 600.0


class BareProgram:
    """The floor, which runs in the processes of the replicas while those are idle."""

    server: grpc.Server

    @classmethod
    def serve(cls, path: Path) -> int:
        """Offer the rows of a file, and return the port."""

        def send(*_: object) -> Iterator[bytes]:
            rows = scan(path)
            while batch := list(islice(rows, BATCH_ROWS)):
                yield marshal.dumps(batch)

        handlers: dict[str, Any] = {"Send": grpc.unary_stream_rpc_method_handler(send)}
        cls.server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler("Bare", handlers)])
        port = cls.server.add_insecure_port("127.0.0.1:0")
        cls.server.start()
        return port

    @staticmethod
    def receive(path: Path, port: int) -> None:
        """Copy the offered rows into a file."""
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            send: Any = channel.unary_stream("/Bare/Send")
            for message in send(b"", timeout=CALL_SECONDS_MAX):
                merge(path, marshal.loads(message))


def measure_cpu_seconds(nodes: Sequence[ProcessPoolExecutor], start: Callable[[], Future[Any]]) -> float:
    before = sum(node.submit(time.process_time).result() for node in nodes)
    start().result()
    return sum(node.submit(time.process_time).result() for node in nodes) - before


def measure_once(case: str, row_count: int) -> tuple[float, float, float]:
    """Return the CPU time of the bare program and of the repair, and the peak memory of the receiver."""
    rng = Random(1)
    keys = (rng.randbytes(16).hex() if case == "random" else f"key{number:09}" for number in range(row_count))
    with start_replicas(0, VALUE_BYTES) as (nodes, (source, target)):
        merge(source, ((key, time.time_ns(), rng.randbytes(VALUE_BYTES)) for key in keys))
        if case == "conflicts":
            merge(target, ((key, version, value + b"column") for key, version, value in scan(source)))
            for node in nodes:
                node.submit(logging.basicConfig, filename=source.with_name("log")).result()
        port, bare = nodes[0].submit(BareProgram.serve, source).result(), target.with_name("bare")
        bare_seconds = measure_cpu_seconds(nodes, lambda: nodes[1].submit(BareProgram.receive, bare, port))
        coordinator = nodes[0] if case == "reverse" else nodes[1]
        state = RepairState.PARTIAL if case == "conflicts" else RepairState.COMPLETED
        seconds = measure_cpu_seconds(nodes, lambda: coordinator.submit(Node.repair, state))
        assert (sum(map(hash, scan(target))) == sum(map(hash, scan(bare)))) == (case != "conflicts")
        return bare_seconds, seconds, nodes[1].submit(read_peak_megabytes).result()


def measure_case(case: str, row_count: int, run_count: int) -> Json:
    log_progress(f"{row_count:,} rows, {CASES[case]}")
    runs = [measure_once(case, row_count) for _ in range(run_count)]
    bare_seconds, seconds, peak_megabytes = map(median, zip(*runs, strict=True))
    return {
        "case": CASES[case],
        "rows": row_count,
        "bare_seconds": bare_seconds,
        "repair_seconds": seconds,
        "ratio": median(ours / bare for bare, ours, _ in runs),
        "peak_megabytes": peak_megabytes,
    }


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=parse_numbers, default="200000,1000000", help="numbers of rows to fill in")
    parser.add_argument("--runs", type=int, default=3, help="repetitions (default: %(default)s)")
    parser.add_argument("--only", choices=CASES, help="measure only this case")
    options = parser.parse_args()
    cases = [
        measure_case(case, row_count, options.runs)
        for case in ([options.only] if options.only else CASES)
        for row_count in (options.rows if case == "ordered" else [min(options.rows)])
    ]
    header = [f"median of {options.runs}", "rows", "bare, CPU s", "repair, CPU s", "ratio", "receiver's peak, MB"]
    print_result({"cases": cases}, format_table(header, [list(case.values()) for case in cases]), as_json=options.json)


if __name__ == "__main__":
    main()
