"""Measure the traffic of a cluster whose members keep publishing values, and the time for a change to spread.

Usage: ``python -m benchmarks.steady_changes [--nodes N] [--change-seconds N,...] [--json]``

Complete members run in virtual time, and each publishes one value at the given period. The key is either ``LOAD``,
which is quiet and spreads only through digests, or an ordinary key, whose changes are also pushed as rumours. The bytes
are the payloads of all messages. A change has spread when the last member has it, or a later value of the same key.
"""

from __future__ import annotations

import asyncio
import logging
import math
import statistics
from collections import Counter, defaultdict
from itertools import product
from typing import Any, Final

from benchmarks.common import (
    Json,
    create_parser,
    format_compression,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
)
from benchmarks.engines import count_sent_bytes
from benchmarks.members import WAIT_SECONDS_MAX, ConvergedCluster
from benchmarks.states import draw_load
from gossiper import AsyncGossiper, StateChanged
from gossiper.testing import run
from peerkit.rpc.fake_network import Crossing, Fault

#: The value of ``failure_detection`` and the published key, by title.
VARIANTS: Final = {
    "monitors, quiet key": ("monitors", "LOAD"),
    "monitors, ordinary key": ("monitors", "load"),
    "heartbeats, quiet key": ("heartbeats", "LOAD"),
}
#: The time in which the members use up their burst of rumours, and their views fall behind as far as they will stay.
WARM_UP_SECONDS: Final = 20
MEASURED_SECONDS: Final = 30


class _ChangingCluster(ConvergedCluster):
    """A cluster that counts its bytes, and records when its members receive the changes of ``key``."""

    def __init__(self, key: str, **config: Any) -> None:
        super().__init__(**config)
        self.totals: Counter[str] = Counter()
        self.publish_times: dict[str, dict[str, float]] = defaultdict(dict)
        """For each member, the time at which it published each value."""
        self._key = key
        self._arrivals: dict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        """For each owner and observer, the times at which a value was published and received."""

    def _choose_fault(self, message: Crossing) -> Fault:
        self.totals.update(bytes=len(message.data), gzip_bytes=count_sent_bytes(message.data))
        return super()._choose_fault(message)

    def _record_change(self, observer: str, event: StateChanged) -> None:
        if self._key in event.keys:
            published_at = self.publish_times[event.endpoint][event.new.get(self._key) or ""]
            self._arrivals[event.endpoint, observer].append((published_at, self.now()))

    async def publish_periodically(self, member: AsyncGossiper, period_seconds: int) -> None:
        await asyncio.sleep(self.rng.uniform(0, period_seconds))
        while True:
            value = draw_load(self.rng)
            self.publish_times[member.endpoint][value] = self.now()
            await member.publish({self._key: value})
            await asyncio.sleep(period_seconds)

    def measure_spread(self, owner: str, published_at: float) -> float:
        """Return the seconds until all members had a change of ``owner`` or a later one, or inf if they do not yet."""
        receive_times = [
            min((at for version, at in self._arrivals[owner, observer] if version >= published_at), default=math.inf)
            for observer in self.list_live_endpoints()
            if observer != owner
        ]
        return max(receive_times) - published_at


async def measure(nodes: int, period_seconds: int, variant: str) -> Json:
    """Return the bytes per member and second, and the times for a change to reach all members."""
    mode, key = VARIANTS[variant]
    async with _ChangingCluster(key, failure_detection=mode) as cluster, asyncio.TaskGroup() as group:
        await cluster.start(nodes)
        tasks = [group.create_task(cluster.publish_periodically(member, period_seconds)) for member in cluster.members]
        await asyncio.sleep(WARM_UP_SECONDS)
        start_time = cluster.now()
        cluster.totals.clear()
        await asyncio.sleep(MEASURED_SECONDS)
        result: Json = {name: total / nodes / MEASURED_SECONDS for name, total in cluster.totals.items()}
        changes = [
            (owner, at) for owner, times in cluster.publish_times.items() for at in times.values() if at >= start_time
        ]
        for change in changes:  # The members keep publishing, so that the last changes spread under the same load.
            while cluster.measure_spread(*change) == math.inf:
                assert cluster.now() < start_time + WAIT_SECONDS_MAX, "a change has not reached all members"
                await asyncio.sleep(1.0)
        for task in tasks:
            task.cancel()
        assert not cluster.falsely_convicted
        seconds = [cluster.measure_spread(*change) for change in changes]
    return result | {"median_seconds": statistics.median(seconds), "max_seconds": max(seconds)}


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=int, default=100, help="cluster size (default: %(default)s)")
    add("--change-seconds", type=parse_numbers, default="60,10", help="periods of the changes (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member warns that its clock has jumped.
    cases, rows = [], []
    for period, variant in product(options.change_seconds, VARIANTS):
        title = f"every {period} s: {variant}"
        log_progress(f"{options.nodes} nodes, {title}")
        case = run(measure(options.nodes, period, variant))
        cases.append({"change_seconds": period, "variant": variant} | case)
        traffic = format_compression(case["bytes"], case["gzip_bytes"])
        rows.append([title, traffic, f"{case['median_seconds']:.2f} / {case['max_seconds']:.2f}"])
    header = [f"{options.nodes:,} members", "per member and second", "reaches all: median / max, s"]
    print_result({"nodes": options.nodes, "cases": cases}, format_table(header, rows), as_json=options.json)


if __name__ == "__main__":
    main()
