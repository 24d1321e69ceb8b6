"""Measure ``Replicator.push`` among three processes: its delay, its cost for the caller, and the rate that it sustains.

Usage: ``python -m benchmarks.replication.pushes [--writes N] [--rates N,...] [--seconds S] [--json]``

Each store is a dict, and each push has one small row. Automatic repairs are off, so a row can arrive only by push. The
delay ends when both other processes can read the row. Pushes and calls of ``call_all`` take turns, and the result is
the median of their ratios. The rates are tried in turn, until the writer cannot keep up or a row does not arrive.
``deliver`` is timed until it returns, which it does when one other process has the row.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from statistics import median
from typing import Any, ClassVar, Final

from antientropy import Replicator
from benchmarks.support.common import Json, create_parser, format_table, parse_numbers, print_result
from gossiper import Gossiper

NODE_COUNT: Final = 3
VALUE: Final = "v" * 20
#: The pause after each timed operation, so that it does not share a call with the next one.
PAUSE_SECONDS: Final = 0.05
WAIT_SECONDS_MAX: Final = 30.0
#: The share of a rate that the writer must reach.
RATE_SHARE_MIN: Final = 0.98


class Node:
    """The replica of a worker process. All processes of a machine share the monotonic clock."""

    gossiper: Gossiper
    replicator: Replicator
    arrival_times: ClassVar[dict[str, float]] = {}

    @classmethod
    def start(cls, seeds: list[str]) -> str:
        """Join the cluster, and return the endpoint."""
        cls.gossiper = Gossiper("benchmark", listen="127.0.0.1:0", seeds=seeds)
        cls.gossiper.handler("merge")(lambda *_row: None)
        cls.replicator = Replicator(cls.gossiper, "kv", list, cls.merge, interval_seconds=None)
        cls.gossiper.start()
        return cls.gossiper.endpoint

    @classmethod
    def wait_for_peers(cls) -> None:
        """Wait until all members reply to a call."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while list(cls.gossiper.call_all("merge").values()) != [None] * NODE_COUNT:
            assert time.monotonic() < deadline, "the cluster has not formed"
            time.sleep(PAUSE_SECONDS)

    @classmethod
    def merge(cls, rows: list[Any]) -> None:
        """Record when each key became readable."""
        cls.arrival_times.update(dict.fromkeys((row[0] for row in rows), time.monotonic()))

    @classmethod
    def take_arrival_times(cls, count: int) -> dict[str, float]:
        """Wait for ``count`` rows, and remove and return the times of those that have arrived."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while len(cls.arrival_times) < count and time.monotonic() < deadline:
            time.sleep(PAUSE_SECONDS)
        arrival_times, cls.arrival_times = cls.arrival_times, {}
        return arrival_times

    @classmethod
    def time_writes(cls, count: int) -> list[tuple[str, float, float, float]]:
        """Return the key, the start and the duration of each push, and the duration of a ``call_all`` after it."""
        samples = []
        for number in range(count):
            key, pushed_at = f"key{number}", time.monotonic()
            cls.replicator.push([(key, 1, VALUE)])
            push_seconds = time.monotonic() - pushed_at
            time.sleep(PAUSE_SECONDS)
            called_at = time.monotonic()
            cls.gossiper.call_all("merge", key, 1, VALUE)
            samples.append((key, pushed_at, push_seconds, time.monotonic() - called_at))
            time.sleep(PAUSE_SECONDS)
        return samples

    @classmethod
    def time_deliveries(cls, count: int) -> list[float]:
        """Return the duration of each of ``count`` writes that wait for one other store."""
        durations = []
        for number in range(count):
            started_at = time.monotonic()
            cls.replicator.deliver([(f"key{number}", 2, VALUE)])
            durations.append(time.monotonic() - started_at)
            time.sleep(PAUSE_SECONDS)
        return durations

    @classmethod
    def write_steadily(cls, count: int, rate: int) -> tuple[float, float]:
        """Push ``count`` rows at ``rate`` per second, and return the times of the start and the end."""
        started_at = time.monotonic()
        for number in range(count):
            if (early_seconds := started_at + number / rate - time.monotonic()) > 0:
                time.sleep(early_seconds)
            cls.replicator.push([(f"key{number}", rate, VALUE)])
        return started_at, time.monotonic()

    @classmethod
    def stop(cls) -> None:
        """Stop the gossiper."""
        cls.gossiper.stop()


@contextmanager
def start_nodes() -> Iterator[list[ProcessPoolExecutor]]:
    with ExitStack() as stack:
        nodes = [stack.enter_context(ProcessPoolExecutor(1, get_context("spawn"))) for _ in range(NODE_COUNT)]
        endpoints: list[str] = []
        for node in nodes:
            endpoints.append(node.submit(Node.start, endpoints[:1]).result())
            stack.callback(node.submit, Node.stop)
        nodes[0].submit(Node.wait_for_peers).result()
        yield nodes


def measure_single_writes(nodes: Sequence[ProcessPoolExecutor], count: int) -> Json:
    keys, start_times, push_seconds, call_seconds = zip(*nodes[0].submit(Node.time_writes, count).result(), strict=True)
    arrivals = [node.submit(Node.take_arrival_times, count).result() for node in nodes[1:]]
    delays = [max(times[key] for times in arrivals) - start for key, start in zip(keys, start_times, strict=True)]
    deliver_seconds = nodes[0].submit(Node.time_deliveries, count).result()
    for node in nodes[1:]:
        node.submit(Node.take_arrival_times, count).result()
    return {
        "delay_ms": 1000 * median(delays),
        "deliver_ms": 1000 * median(deliver_seconds),
        "push_ms": 1000 * median(push_seconds),
        "call_all_ms": 1000 * median(call_seconds),
        "cost_ratio": median(push / call for push, call in zip(push_seconds, call_seconds, strict=True)),
    }


def measure_rate(nodes: Sequence[ProcessPoolExecutor], rate: int, seconds: float) -> Json:
    count = round(rate * seconds)
    started_at, ended_at = nodes[0].submit(Node.write_steadily, count, rate).result()
    futures = [node.submit(Node.take_arrival_times, count) for node in nodes[1:]]
    arrival_times = [arrived_at for future in futures for arrived_at in future.result().values()]
    return {
        "rate": rate,
        "reached_rate": round(count / (ended_at - started_at)),
        "missing_rows": count * len(futures) - len(arrival_times),
        "lag_ms": 1000 * (max(arrival_times) - ended_at),
    }


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--writes", type=int, default=200, help="timed single writes (default: %(default)s)")
    parser.add_argument("--rates", type=parse_numbers, default="5000,10000,20000,40000,80000", help="writes per second")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each rate (default: %(default)s)")
    options = parser.parse_args()
    cases = []
    with start_nodes() as nodes:
        result = measure_single_writes(nodes, options.writes)
        for rate in options.rates:
            cases.append(case := measure_rate(nodes, rate, options.seconds))
            if case["missing_rows"] or case["reached_rate"] < RATE_SHARE_MIN * rate:
                break
    titles = [
        "until both others can read a write, ms",
        "`deliver` to one other store, ms",
        "`push`, ms",
        "`call_all`, ms",
        "`push` / `call_all`",
    ]
    header = [f"writes per second for {options.seconds:g} s", "reached", "missing rows", "last row arrives after, ms"]
    tables = [
        format_table([f"median of {options.writes}", "result"], zip(titles, result.values(), strict=True)),
        format_table(header, [list(case.values()) for case in cases]),
    ]
    print_result(result | {"cases": cases}, "\n\n".join(tables), as_json=options.json)


if __name__ == "__main__":
    main()
