"""Measure crash detection time and false convictions in a cluster of 1,000 nodes.

Usage: ``python -m benchmarks.detection [--nodes N] [--crashes N] [--json]``

Complete members run in virtual time. Some are disconnected from the network, two per second, and the benchmark measures
the time until the last live member marks each of them down. Each remaining member then pauses once for up to 3 s,
during which it neither sends nor receives. The pauses are repeated with 20 % of requests lost. No member should be
convicted for pausing.

``Cassandra-style`` uses the same members, but each one decides independently from the heartbeats in digests, with the
exponential model and a phi threshold of 8. The benchmark takes about 15 minutes with 1,000 nodes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from benchmarks.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.members import ConvergedCluster
from gossiper import EndpointDead, Event
from gossiper.testing import run

VARIANTS: Final[dict[str, Json]] = {
    "gossiper": {},
    "Cassandra-style": {"failure_detection": "heartbeats", "push_fanout": 0, "partners": 0},
}
#: The time that every member needs to learn the heartbeat intervals of its peers.
SETTLE_SECONDS: Final = {"gossiper": 10.0, "Cassandra-style": 60.0}
PAUSE_SECONDS_MAX: Final = 3.0
PAUSE_WINDOW_SECONDS: Final = 30.0
#: The fractions of requests that are lost while members pause.
LOSS_RATES: Final[dict[str, Sequence[float]]] = {"gossiper": (0.0, 0.2), "Cassandra-style": ()}
CRASH_INTERVAL_SECONDS: Final = 0.5


async def measure(nodes: int, crashes: int, settle_seconds: float, loss_rates: Sequence[float], **config: Any) -> Json:
    """Return the detection time of each crash in seconds, and the number of healthy members that were convicted.

    Every live member pauses once for each entry of ``loss_rates``.
    """
    conviction_times: dict[str, dict[str, float]] = {}

    def on_event(observer: str, event: Event) -> None:
        if isinstance(event, EndpointDead) and observer not in cluster.dead_endpoints:
            conviction_times.setdefault(event.endpoint, {}).setdefault(observer, cluster.now())

    async with ConvergedCluster(**config) as cluster:
        members = [member.endpoint for member in await cluster.start(nodes, on_event)]
        await asyncio.sleep(settle_seconds)

        crash_times: dict[str, float] = {}
        for endpoint in cluster.rng.sample(members, crashes):
            await asyncio.sleep(CRASH_INTERVAL_SECONDS)
            cluster.dead_endpoints.add(endpoint)
            crash_times[endpoint] = cluster.now()
        live_endpoints = [endpoint for endpoint in members if endpoint not in crash_times]
        await cluster.wait_until(
            lambda: all(len(conviction_times.get(endpoint, ())) >= len(live_endpoints) for endpoint in crash_times),
            90.0,
        )

        async def pause(endpoint: str) -> None:
            await asyncio.sleep(cluster.rng.uniform(0.0, PAUSE_WINDOW_SECONDS))
            cluster.network.hang(endpoint)
            await asyncio.sleep(cluster.rng.uniform(0.0, PAUSE_SECONDS_MAX))
            cluster.network.resume(endpoint)

        for cluster.loss_rate in loss_rates:
            await asyncio.sleep(settle_seconds)
            await asyncio.gather(*(pause(endpoint) for endpoint in live_endpoints))
            await asyncio.sleep(2 * PAUSE_SECONDS_MAX)
    return {
        "seconds": [
            max(conviction_times[endpoint][observer] for observer in live_endpoints) - crash_time
            for endpoint, crash_time in crash_times.items()
        ],
        "pauses": len(loss_rates) * len(live_endpoints),
        "healthy_convicted": len(conviction_times.keys() - crash_times.keys()),
    }


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=1000, help="cluster size (default: %(default)s)")
    parser.add_argument("--crashes", type=int, default=50, help="number of nodes to crash (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member warns that its clock has jumped.
    results = []
    for variant, config in VARIANTS.items():
        log_progress(f"{options.nodes} nodes, {variant}")
        measurement = run(
            measure(options.nodes, options.crashes, SETTLE_SECONDS[variant], LOSS_RATES[variant], **config)
        )
        median, p99 = np.quantile(measurement.pop("seconds"), [0.5, 0.99]).round(2).tolist()
        results.append({"way": variant, "median_seconds": median, "p99_seconds": p99, **measurement})
    header = [f"{options.nodes:,} nodes", "median, s", "p99, s", "pauses", "healthy nodes convicted"]
    result = {"nodes": options.nodes, "crashes": options.crashes, "detection": results}
    print_result(result, format_table(header, [list(row.values()) for row in results]), as_json=options.json)


if __name__ == "__main__":
    main()
