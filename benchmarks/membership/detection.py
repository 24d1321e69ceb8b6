"""Measure crash detection time and false convictions in a simulated cluster.

Usage: ``python -m benchmarks.membership.detection [--nodes N] [--crashes N] [--json]``

Complete members run in virtual time. The hosts of some fail, two per second, and the benchmark measures
the time until the last live member marks each of them down. Each remaining member then pauses once for up to 3 s,
during which it neither sends nor receives. The pauses are repeated with 20 % of requests lost. No member should be
convicted for pausing.

``Cassandra-style`` uses the same members, but each one decides independently from the heartbeats in digests, with the
exponential model and a phi threshold of 8. With ``--nodes 1000``, the benchmark takes about 30 minutes.

In the second table, a share of 90 hosts fails at the same moment. It shows the slowest of three runs.
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.members import ConvergedCluster, imitate_cassandra
from gossiper.testing import run

VARIANTS: Final[dict[str, Json]] = {
    "gossiper": {},
    "Cassandra-style": {"failure_detection": "heartbeats"},
}
#: The time that every member needs to learn the heartbeat intervals of its peers.
SETTLE_SECONDS: Final = {"gossiper": 10.0, "Cassandra-style": 60.0}
PAUSE_SECONDS_MAX: Final = 3.0
PAUSE_WINDOW_SECONDS: Final = 30.0
#: The fractions of requests that are lost while members pause.
LOSS_RATES: Final[dict[str, Sequence[float]]] = {"gossiper": (0.0, 0.2), "Cassandra-style": ()}
CRASH_INTERVAL_SECONDS: Final = 0.5
CORRELATED_NODES: Final = 90
CORRELATED_SHARES: Final = (0.1, 0.5, 0.8)
CORRELATED_RUNS: Final = 3


async def measure(nodes: int, crashes: int, settle_seconds: float, loss_rates: Sequence[float], **config: Any) -> Json:
    """Return the detection time of each crash in seconds, and the number of healthy members that were convicted.

    Every live member pauses once for each entry of ``loss_rates``.
    """
    async with ConvergedCluster(**config) as cluster:
        await cluster.start(nodes)
        await asyncio.sleep(settle_seconds)
        seconds = await cluster.measure_crashes(crashes, CRASH_INTERVAL_SECONDS)
        live_endpoints = cluster.list_live_endpoints()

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
        "seconds": seconds,
        "pauses": len(loss_rates) * len(live_endpoints),
        "healthy_convicted": len(cluster.falsely_convicted),
    }


async def measure_correlated(nodes: int, share: float, seed: int) -> tuple[float, int]:
    """Power off ``share`` of the hosts together.

    Returns:
        The seconds until every survivor knew of every loss, and the number of survivors that were convicted.
    """
    async with ConvergedCluster(seed=seed) as cluster:
        await cluster.start(nodes)
        await asyncio.sleep(SETTLE_SECONDS["gossiper"])
        seconds = await cluster.measure_crashes(round(nodes * share), 0.0)
        await asyncio.sleep(SETTLE_SECONDS["gossiper"])
        return max(seconds), len(cluster.falsely_convicted)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=200, help="cluster size (default: %(default)s)")
    parser.add_argument("--crashes", type=int, default=20, help="number of nodes to crash (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member warns that its clock has jumped.
    results = []
    for variant, config in VARIANTS.items():
        log_progress(f"{options.nodes} nodes, {variant}")
        with imitate_cassandra(variant):
            measurement = run(
                measure(options.nodes, options.crashes, SETTLE_SECONDS[variant], LOSS_RATES[variant], **config)
            )
        median, slowest = np.quantile(measurement.pop("seconds"), [0.5, 1.0]).round(2).tolist()
        results.append({"variant": variant, "median_seconds": median, "max_seconds": slowest, **measurement})
    header = [
        f"{options.nodes:,} nodes",
        "median, s",
        f"slowest of {options.crashes}, s",
        "pauses",
        "healthy nodes convicted",
    ]
    text = format_table(header, [list(row.values()) for row in results])
    correlated = []
    for share in CORRELATED_SHARES:
        log_progress(f"{CORRELATED_NODES} nodes, {share:.0%} lost")
        runs = [run(measure_correlated(CORRELATED_NODES, share, seed)) for seed in range(CORRELATED_RUNS)]
        seconds, convicted = zip(*runs, strict=True)
        correlated.append({"lost": f"{share:.0%}", "max_seconds": max(seconds), "healthy_convicted": sum(convicted)})
    header = [f"share of {CORRELATED_NODES} nodes lost", "all losses detected by all, s", "healthy nodes convicted"]
    text += "\n\n" + format_table(header, [list(row.values()) for row in correlated])
    result = {"nodes": options.nodes, "crashes": options.crashes, "detection": results, "correlated": correlated}
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
