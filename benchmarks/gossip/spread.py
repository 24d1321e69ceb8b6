"""Measure how long a changed value takes to reach every node in a cluster.

Usage: ``python -m benchmarks.gossip.spread [--nodes N] [--changes N] [--json]``

Complete members run in virtual time and take turns changing a value. The benchmark measures the time until the last
member receives it. ``Cassandra-style`` uses the same members, but spreads changes only through digest exchanges.
``10% lost`` drops that fraction of all requests.
``benchmarks.gossip.cold_start`` measures the same with 1,000 members, without the comparison.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import numpy as np

from benchmarks.support.common import Json, create_parser, format_table, log_progress, print_result
from benchmarks.support.members import ConvergedCluster, imitate_cassandra
from gossiper.testing import run

VARIANTS: Final[dict[str, Json]] = {
    "gossiper": {},
    "Cassandra-style": {"failure_detection": "heartbeats"},
}
LOSS_RATES: Final = (0.0, 0.1)
SETTLE_SECONDS: Final = 3.0


async def measure(nodes: int, changes: int, **config: Any) -> list[list[float]]:
    """Return the dissemination time of each change in seconds, as one list per loss rate."""
    results = []
    async with ConvergedCluster(**config) as cluster:
        await cluster.start(nodes)
        await asyncio.sleep(SETTLE_SECONDS)
        for cluster.loss_rate in LOSS_RATES:
            results.append(await cluster.measure_changes(changes))
    return results


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=200, help="cluster size (default: %(default)s)")
    parser.add_argument("--changes", type=int, default=30, help="number of changes to publish (default: %(default)s)")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Otherwise every member warns that its clock has jumped.
    results = []
    for variant, config in VARIANTS.items():
        log_progress(f"{options.nodes} nodes, {variant}")
        with imitate_cassandra(variant):
            measurements = run(measure(options.nodes, options.changes, **config))
        for loss_rate, seconds in zip(LOSS_RATES, measurements, strict=True):
            median, slowest = np.quantile(seconds, [0.5, 1.0]).round(4).tolist()
            name = f"{variant}, {loss_rate:.0%} lost" if loss_rate else variant
            results.append({"variant": name, "median_seconds": median, "max_seconds": slowest})
    result = {"nodes": options.nodes, "changes": options.changes, "spread": results}
    text = format_table(
        [f"{options.nodes:,} nodes", "median, s", f"slowest of {options.changes}, s"],
        [list(row.values()) for row in results],
    )
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
