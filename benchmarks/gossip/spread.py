"""Measure how many rounds and messages a change takes to reach all members, by exchanges and by rumour.

Usage: ``python -m benchmarks.gossip.spread [--members N,...] [--large] [--changes N] [--plots DIRECTORY] [--json]``

Complete members run in virtual time, and a round is one gossip interval. A random member of an idle cluster changes a
value. For exchanges alone, it changes ``LOAD``, which starts no rumour. The messages are the Syns, Acks, Ack2s and
rumours that are sent until the last member has the change. Each figure is the median of the changes.

The last table shows the effect of lost requests, among at most 30 members, or 100 with ``--large``.
``Cassandra-style`` uses the same members, but gossips heartbeats in every round and starts no rumours.
"""

import asyncio
import gc
import logging
import math
import statistics
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import numpy as np

from benchmarks.support.common import Json, create_parser, format_table, log_progress, parse_numbers, print_result
from benchmarks.support.members import WAIT_SECONDS_MAX, ConvergedCluster, imitate_cassandra
from benchmarks.support.plots import draw_spread
from gossiper.core.exchange.rounds import ACTIVE_ROUNDS
from gossiper.testing import run
from peerkit.rpc.fake_network import Crossing, Fault

#: The key that changes, and the fanout, for each way in which a change can spread.
METHODS: Final = {"fanout 1": ("LOAD", 1), "fanout 2": ("LOAD", 2), "fanout 4": ("LOAD", 4), "rumour": ("color", 1)}
#: Clusters from this size on get fewer changes, because each takes many seconds to simulate.
LARGE_MEMBERS: Final = 1000
LARGE_CHANGES_MAX: Final = 3
#: The shares of informed members at which the time is reported.
PERCENTAGES: Final = (0, 1, 2, 5, *range(10, 100, 10), 95, 98, 99, 100)

VARIANTS: Final[dict[str, Json]] = {
    "gossiper": {},
    "Cassandra-style": {"failure_detection": "heartbeats"},
}
LOSS_RATES: Final = (0.0, 0.1)
LOSS_MEMBERS_MAX: Final = 30
LARGE_LOSS_MEMBERS: Final = 100
LOSS_CHANGES_MAX: Final = 30
SETTLE_SECONDS: Final = 3.0


class CountingCluster(ConvergedCluster):
    """A cluster that follows one change at a time. Its interval is one second, so seconds are rounds."""

    def __init__(self, **config: Any) -> None:
        super().__init__(interval_seconds=1.0, **config)
        self._send_times: list[float] = []

    def _choose_fault(self, message: Crossing) -> Fault:
        # The reply to a Syn is the Ack. The other replies are only receipts.
        if message.method == "syn" or (message.is_request and message.method in {"ack2", "rumour"}):
            self._send_times.append(self.now())
        return super()._choose_fault(message)

    async def _follow_change(self, key: str) -> tuple[list[float], int]:
        """Publish a change. Return the rounds after which each member had it, and the messages until the last did."""
        start_time = self.now()
        times = self._receive_times[key] = [start_time]
        self._send_times.clear()
        await self.rng.choice(self.members).publish({key: str(start_time)})
        await self.wait_until(lambda: len(times) == len(self.members), WAIT_SECONDS_MAX)
        return [time - start_time for time in times], sum(time <= times[-1] for time in self._send_times)

    async def measure_key(self, key: str, changes: int) -> Json:
        """Return the rounds and the messages per member until all have a change, and the rounds for each share."""
        curves, message_counts = [], []
        for _ in range(changes):
            await asyncio.sleep(ACTIVE_ROUNDS + self.rng.random())  # The members become idle again.
            rounds, message_count = await self._follow_change(key)
            curves.append(np.percentile(rounds, PERCENTAGES, method="inverted_cdf"))
            message_counts.append(message_count)
        curve = np.median(curves, axis=0).round(4).tolist()
        return {
            "rounds": curve[-1],
            "messages_per_member": round(statistics.median(message_counts) / len(self.members), 2),
            "rounds_by_percentage": dict(zip(map(str, PERCENTAGES), curve, strict=True)),
        }


async def measure_convergence(members: int, changes: int) -> list[Json]:
    """Return a case for each method. They share one cluster, because starting 1,000 members takes over a minute."""
    cases = []
    async with CountingCluster() as cluster:
        await cluster.start(members)
        for method, (key, fanout) in METHODS.items():
            log_progress(f"{members:,} members, {method}")
            for member in cluster.members:
                member._runner.engine.schedule._fanout = fanout  # noqa: SLF001 - the setting is fixed at startup
            figures = await cluster.measure_key(key, changes)
            cases.append({"members": members, "method": method, "changes": changes} | figures)
    return cases


async def measure(nodes: int, changes: int, **config: Any) -> list[list[float]]:
    """Return the dissemination time of each change in seconds, as one list per loss rate."""
    results = []
    async with ConvergedCluster(**config) as cluster:
        await cluster.start(nodes)
        await asyncio.sleep(SETTLE_SECONDS)
        for cluster.loss_rate in LOSS_RATES:
            results.append(await cluster.measure_changes(changes))
    return results


def compare_loss_rates(members: int, changes: int) -> Json:
    """Return the median and the slowest dissemination time for each variant and loss rate."""
    cases = []
    for variant, config in VARIANTS.items():
        log_progress(f"{members:,} members, {variant}, with and without loss")
        with imitate_cassandra(variant):
            measurements = run(measure(members, changes, **config))
        for loss_rate, seconds in zip(LOSS_RATES, measurements, strict=True):
            median, slowest = np.quantile(seconds, [0.5, 1.0]).round(4).tolist()
            name = f"{variant}, {loss_rate:.0%} lost" if loss_rate else variant
            cases.append({"variant": name, "median_seconds": median, "max_seconds": slowest})
    return {"members": members, "changes": changes, "cases": cases}


def format_tables(cases: list[Json], loss: Json) -> str:
    """Return the tables of the rounds, of the messages, and of the effect of lost requests."""
    sizes, parts = sorted({case["members"] for case in cases}), []
    for title, key in ("Rounds", "rounds"), ("Messages per member", "messages_per_member"):
        rows = []
        for size in sizes:
            figures = [math.log2(size), *(case[key] for case in cases if case["members"] == size)]
            rows.append([size, *(f"{figure:.2f}" if figure < 0.1 else f"{figure:.1f}" for figure in figures)])
        parts += [f"**{title} until all have a change**", format_table(["members", "log2 N", *METHODS], rows)]
    header = [f"{loss['members']:,} members", "median, s", f"slowest of {loss['changes']}, s"]
    parts += ["**With lost requests**", format_table(header, [list(case.values()) for case in loss["cases"]])]
    return "\n\n".join(parts)


def main() -> None:
    """Run the benchmark, draw the plots and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--members", type=parse_numbers, default="10,30,100", metavar="N,...", help="sizes (default: %(default)s)")
    add("--large", action="store_true", help=f"add {LARGE_MEMBERS:,} members, with {LARGE_CHANGES_MAX} changes")
    add("--changes", type=int, default=7, metavar="N", help="changes for each method (default: %(default)s)")
    add("--plots", type=Path, metavar="DIRECTORY", help="draw spread-rounds.svg and spread-informed.svg there")
    options = parser.parse_args()
    if min(options.members) < 2 or options.changes < 1:
        parser.error("--members must be at least 2, and --changes at least 1")
    if options.plots is not None and find_spec("matplotlib") is None:
        parser.error("--plots requires matplotlib; install it, or run 'make setup-dev'")
    logging.disable(logging.WARNING)  # Otherwise every member warns that its clock has jumped.
    gc.set_threshold(100_000)  # The tables of 1,000 members have millions of objects, which are slow to scan.
    sizes, cases = sorted({*options.members, *([LARGE_MEMBERS] if options.large else [])}), []
    for size in sizes:
        changes = options.changes if size < LARGE_MEMBERS else min(options.changes, LARGE_CHANGES_MAX)
        cases += run(measure_convergence(size, changes))
    loss_members = LARGE_LOSS_MEMBERS if options.large else min(sizes[-1], LOSS_MEMBERS_MAX)
    loss = compare_loss_rates(loss_members, min(LOSS_CHANGES_MAX, loss_members))
    if options.plots is not None:
        draw_spread(options.plots, cases)
    print_result({"cases": cases, "loss": loss}, format_tables(cases, loss), as_json=options.json)


if __name__ == "__main__":
    main()
