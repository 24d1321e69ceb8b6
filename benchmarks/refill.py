"""How soon is a node of the store back that has lost its rows, and what do writes feel of it?

``python -m benchmarks.refill [--rows N] [--writes N] [--json]``. Three nodes on this machine. One is killed, and starts
again without its rows. What counts is the time from when it is ready until it answers reads. All the time a client
writes to another node at a steady pace.
"""

from __future__ import annotations

import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Final

from benchmarks.common import Json, parser, say, show, table
from gossiper_tools.kvstore import Consistency
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster, stop_cluster
from gossiper_tools.kvstore.errors import BootstrappingError
from gossiper_tools.kvstore.limits import MUTATIONS_PER_CALL_MAX

VALUE_BYTES: Final = 100
QUIET_SECONDS: Final = 2.0
REFILL_SECONDS_MAX: Final = 600.0


@contextmanager
def writing(node: LocalNode, per_second: int) -> Iterator[list[float]]:
    """Write meanwhile; gives the seconds that each write took."""
    latencies: list[float] = []
    ended = threading.Event()

    def write() -> None:
        with node.client() as client:
            while not latencies or not ended.is_set():
                begun = time.monotonic()
                client.put(b"new%d" % len(latencies), bytes(VALUE_BYTES))
                latencies.append(time.monotonic() - begun)
                ended.wait(1 / per_second - latencies[-1])

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield latencies
    finally:
        ended.set()
        thread.join()


def measure(writer: LocalNode, loser: LocalNode, rows: int, writes: int) -> Json:
    """One loss, and what follows."""
    with writing(writer, writes) as quiet:
        time.sleep(QUIET_SECONDS)
    loser.kill()
    shutil.rmtree(loser.directory / "data" / "rows")
    loser.start()
    begun = time.monotonic()
    with writing(writer, writes) as beside, loser.client() as client:

        def answers() -> bool:
            with suppress(BootstrappingError):
                return client.get(b"key0", consistency=Consistency.LOCAL) is not None
            return False

        wait_until(answers, "the rows are not back", REFILL_SECONDS_MAX)
        seconds = time.monotonic() - begun
        assert client.describe().row_count >= rows
    return {
        "seconds": seconds,
        "rows_per_second": rows / seconds,
        "quiet_write_ms": statistics.median(quiet) * 1000,
        "write_ms": statistics.median(beside) * 1000,
    }


def main() -> None:
    """Entry point."""
    options = parser(__doc__)
    options.add_argument("--rows", type=int, default=200_000, help="default: %(default)s")
    options.add_argument("--writes", type=int, default=100, help="a second, at most (default: %(default)s)")
    options.add_argument("--turns", type=int, default=3, help="default: %(default)s")
    given = options.parse_args()
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        nodes, rng = [LocalNode(Path(directory, f"node{number}")) for number in range(3)], Random(1)
        try:
            start_cluster(nodes)
            say(f"writing {given.rows:,} rows")
            with nodes[0].client() as client:
                for first in range(0, given.rows, MUTATIONS_PER_CALL_MAX):
                    numbers = range(first, min(given.rows, first + MUTATIONS_PER_CALL_MAX))
                    client.write([Mutation(b"key%d" % number, rng.randbytes(VALUE_BYTES)) for number in numbers])
            runs = [measure(nodes[0], nodes[2], given.rows, given.writes) for _ in range(given.turns)]
        finally:
            stop_cluster(nodes)
    medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
    head = ["rows", "seconds", "rows a second", "a write before, ms", "a write meanwhile, ms"]
    show({"rows": given.rows, **medians}, table(head, [[given.rows, *medians.values()]]), as_json=given.json)


if __name__ == "__main__":
    main()
