"""Compare ``nodetool repair`` and the detection of a killed node in kvstore and in a running Apache Cassandra.

Usage: ``python -m benchmarks.kvstore.beside_cassandra [--rows N] [--missed N,...] [--runs N] [--json]``

Each system runs three node processes, which all hold every row. One node misses updates while it is down, and a repair
fixes it. The run fails unless that node has the old values before the repair and the new ones after it. Both systems
run at the same time, and take turns.

This requires Linux with user namespaces, IPv6 on loopback and ``ip``. Cassandra requires ``java`` 17, ``mvn`` and
memory for three heaps of 2 GB. Without ``java`` or ``mvn``, its recorded figures are shown.
"""

import json
import socket
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Final

from benchmarks.peers import CASSANDRA, skip_if_unavailable
from benchmarks.peers.cassandra_cluster import NODES, run_cassandra
from benchmarks.support.bare_repair import time_bare_repair
from benchmarks.support.common import (
    FLOOR,
    RESULTS,
    Json,
    create_parser,
    format_bytes,
    format_environment,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
)
from benchmarks.support.kvstore_cluster import run_kvstore
from benchmarks.support.repair_trials import (
    TAIL_SECONDS,
    Cluster,
    Trials,
    call_isolated,
    measure_cost,
    take_turn,
    wait_until_quiet,
)

IDLE_SECONDS: Final = 10.0
LEGEND: Final = """\
Cassandra's default is the incremental repair. It skips the rows that an earlier repair has covered, so it cannot find
a difference among them. kvstore's default does not skip old rows: it compares hashes of all rows, which it updates with
each write. A full repair reads every row again, in both systems.

Bytes are the whole IP packets between the nodes, without encryption. CPU time is that of all nodes, without Java's JIT
compiler. Both are counted until one second after the repair, and include the idle cost that the second table shows.
Wall time is that of `nodetool repair` in a process that is already running, without the start of Java or Python."""


def measure_cluster(cluster: Cluster, row_count: int, missed_counts: list[int], runs: int, descriptor: int) -> Json:
    """Return the cost of the default and the full repairs, the idle cost, and the time to mark a killed node down."""
    with socket.socket(fileno=descriptor) as baton:
        trials = Trials(cluster, row_count, partial(take_turn, baton))
        trials.load()
        result: Json = {
            "default": [trials.measure(count, runs) for count in missed_counts],
            # These come last, because an incremental repair would have to compare the rows that they stream.
            "full": [trials.measure(count, 1, is_full=True) for count in missed_counts],
        }
        with take_turn(baton), measure_cost(cluster.pids) as idle:
            time.sleep(IDLE_SECONDS - TAIL_SECONDS)
        result["idle_bytes_per_second"] = idle["bytes"] / IDLE_SECONDS
        result["idle_cpu_seconds_per_second"] = idle["cpu_seconds"] / IDLE_SECONDS
        with take_turn(baton):
            wait_until_quiet(cluster.pids)
            start_time = time.monotonic()
            cluster.kill_second_node()
            return result | {"down_seconds": time.monotonic() - start_time}


def measure_kvstore(row_count: int, missed_counts: list[int], runs: int, descriptor: int) -> Json:
    """Start kvstore, and return the result of :func:`measure_cluster`."""
    log_progress("starting kvstore")
    with run_kvstore(len(NODES)) as cluster:
        return measure_cluster(cluster, row_count, missed_counts, runs, descriptor)


def measure_cassandra(row_count: int, missed_counts: list[int], runs: int, descriptor: int) -> Json:
    """Start Cassandra, and return the result of :func:`measure_cluster`."""
    log_progress(f"starting {CASSANDRA.title}")
    with run_cassandra() as cluster:
        return measure_cluster(cluster, row_count, missed_counts, runs, descriptor)


def load_recorded_cassandra(row_count: int) -> Json | None:
    """Return Cassandra's stored result with the machine that it was ``recorded_on``, if it has ``row_count`` rows."""
    stored = json.loads(RESULTS.read_text()).get("beside_cassandra")
    if stored is None or stored["rows"] != row_count:
        return None
    return {**stored["cassandra"], "recorded_on": stored["environment"]}


def measure(row_count: int, missed_counts: list[int], runs: int) -> Json:
    """Measure the systems in turns. The result for ``cassandra`` is recorded or None if it cannot run."""
    futures, (ours, theirs) = list[Future[Json]](), socket.socketpair()
    with ours, theirs, ThreadPoolExecutor(1) as pool:
        theirs.send(b".")
        with skip_if_unavailable(CASSANDRA):
            CASSANDRA.build()
            futures.append(pool.submit(call_isolated, measure_cassandra, row_count, missed_counts, runs, theirs))
        if not futures:
            theirs.close()
        kvstore = call_isolated(measure_kvstore, row_count, missed_counts, runs, ours)
    return {
        "rows": row_count,
        "runs": runs,
        "cassandra": futures[0].result() if futures else load_recorded_cassandra(row_count),
        "kvstore": kvstore,
        FLOOR: [
            {"writes": count, "cpu_seconds": time_bare_repair(row_count, count, runs)}
            for count in missed_counts
            if count
        ],
    }


def format_repairs(result: Json, mark: str) -> str:
    """Return the table of the repairs, with ``mark`` after Cassandra's name."""
    series = {"kvstore, default": result["kvstore"]["default"], "kvstore, full": result["kvstore"]["full"]}
    if cassandra := result["cassandra"]:
        series[f"Cassandra{mark}, incremental"] = cassandra["default"]
        series[f"Cassandra{mark}, full"] = cassandra["full"]
    lines = []
    for count in (case["writes"] for case in result["kvstore"]["default"]):
        situation = f"{count:,} missed" if count else "equal"
        for title, cases in series.items():
            lines += [
                [f"{situation}: {title}", format_bytes(case["bytes"])]
                + [case[name] for name in ("cpu_seconds", "seconds", "rows_streamed")]
                for case in cases
                if case["writes"] == count
            ]
        floors = [case["cpu_seconds"] for case in result[FLOOR] if case["writes"] == count]
        lines += [[f"{situation}: {FLOOR}", "-", seconds, "-", count] for seconds in floors]
    header = [f"three replicas of {result['rows']:,} rows", "bytes", "CPU time, s", "wall time, s", "rows streamed"]
    return format_table(header, lines)


def format_result(result: Json) -> str:
    """Return the tables and their legend."""
    systems, mark, notes = {"kvstore": result["kvstore"]}, "", list[str]()
    if cassandra := result["cassandra"]:
        if machine := cassandra.get("recorded_on"):
            mark = " (recorded)"
            notes.append(
                "Recorded: Cassandra did not run here, because that requires `java` and `mvn`. Its times are not "
                f"comparable with those of this machine.\nThey come from: {format_environment(machine)}."
            )
        systems[CASSANDRA.title + mark] = cassandra
    else:
        notes.append(f"Cassandra did not run here, and has no recorded figures for {result['rows']:,} rows.")
    header = ["three nodes", "idle bytes per second", "idle CPU time per second, s", "a killed node is down after, s"]
    lines = [
        [title, format_bytes(one["idle_bytes_per_second"]), one["idle_cpu_seconds_per_second"], one["down_seconds"]]
        for title, one in systems.items()
    ]
    runs = f"The full repairs and the kill ran once. The other repairs show the median of {result['runs']}."
    return "\n\n".join([format_repairs(result, mark), format_table(header, lines), LEGEND, runs, *notes])


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--rows", type=int, default=200_000, help="rows per replica (default: %(default)s)")
    add("--missed", type=parse_numbers, default="0,200,20000", metavar="N,...", help="numbers of missed updates")
    add("--runs", type=int, default=5, help="repetitions of each default repair (default: %(default)s)")
    options = parser.parse_args()
    if max(options.missed) > options.rows:
        parser.error(f"--missed must be at most the {options.rows} rows, got {max(options.missed)}")
    result = measure(options.rows, options.missed, options.runs)
    print_result(result, format_result(result), as_json=options.json)


if __name__ == "__main__":
    main()
