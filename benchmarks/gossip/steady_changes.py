"""Measure the traffic of a cluster whose members keep publishing values, and the time for a change to spread.

Usage: ``python -m benchmarks.gossip.steady_changes [--nodes N] [--processes N] [--change-seconds N,...] [--json]``

Complete members run in virtual time, and each publishes one value at the given period. The key is either ``LOAD``,
which spreads only through digests, or an ordinary key, which is also pushed unless it changes more than about once a
second in the whole cluster. The bytes are the payloads of all messages. A change has spread when the last member has
it, or a later value of the same key.

Then real processes publish ``LOAD`` at the same periods, over gRPC in plaintext. They have a network namespace of their
own, in which the kernel counts the bytes of whole IP packets. That requires Linux, and takes a minute for each period.
"""

import asyncio
import logging
import math
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import cycle, islice, product
from pathlib import Path
from random import Random
from typing import Any, Final

from benchmarks.membership.processes import build_command, prepare_process
from benchmarks.support.common import (
    Json,
    create_parser,
    format_compression,
    format_table,
    log_progress,
    parse_numbers,
    print_result,
    report_skip,
)
from benchmarks.support.engines import count_sent_bytes
from benchmarks.support.members import WAIT_SECONDS_MAX, ConvergedCluster
from benchmarks.support.process_cluster import Cluster, open_cluster
from benchmarks.support.states import draw_load
from gossiper import AsyncGossiper, StateChanged
from gossiper.testing import run
from peerkit.rpc.fake_network import Crossing, Fault

#: The value of ``failure_detection`` and the published key, by title.
VARIANTS: Final = {
    "monitors, LOAD": ("monitors", "LOAD"),
    "monitors, ordinary key": ("monitors", "load"),
    "heartbeats, LOAD": ("heartbeats", "LOAD"),
}
#: The time in which the views of the members fall behind as far as they will stay.
WARM_UP_SECONDS: Final = 20
#: The changes of an ordinary key before that. A busy key is pushed until its burst is used up, which must not count as
#: steady traffic. This many suffice if the key changes at least 1.25 times per second in the whole cluster.
WARM_UP_CHANGES: Final = 100
#: A multiple of the period at which a member renews its heartbeat stream.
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
        self.totals.update(gzip_bytes=count_sent_bytes(message.data))
        return super()._choose_fault(message)

    def count_unpacked_bytes(self) -> float:
        """Return the bytes that all members have sent, before packing. The network sees only packed messages."""
        samples = (sample for member in self.members for sample in member.metrics.snapshot())
        return sum(value for name, value in samples if name.startswith("gossiper_message_bytes") and "sent" in name)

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
        if key != "LOAD":
            await asyncio.sleep(WARM_UP_CHANGES * period_seconds / nodes)
        await asyncio.sleep(WARM_UP_SECONDS)
        start_time = cluster.now()
        cluster.totals.clear()
        earlier_bytes = cluster.count_unpacked_bytes()
        await asyncio.sleep(MEASURED_SECONDS)
        totals = {"bytes": cluster.count_unpacked_bytes() - earlier_bytes, **cluster.totals}
        result: Json = {name: total / nodes / MEASURED_SECONDS for name, total in totals.items()}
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


def measure_processes(nodes: int, periods: list[int]) -> list[Json]:
    """Return the IP bytes and packets per member and second of real processes, for each of ``periods``."""
    cases = []
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        command = build_command("gossiper", Path(directory), has_secret=False, block_seconds=0.0)
        with open_cluster(command, nodes, Path(directory)) as cluster:
            assert math.inf not in cluster.start(has_imports=True), "the processes have not formed a cluster"
            publishers = cycle(Random(1).sample(cluster.endpoints, nodes))
            for period in periods:
                log_progress(f"{nodes} processes, every {period} s")
                _publish_in_turn(cluster, publishers, period / nodes, WARM_UP_SECONDS)
                start_time, ip_bytes, packets = time.monotonic(), cluster.count_ip_bytes(), cluster.count_packets()
                _publish_in_turn(cluster, publishers, period / nodes, MEASURED_SECONDS)
                member_seconds = nodes * (time.monotonic() - start_time)
                cases.append(
                    {
                        "change_seconds": period,
                        "ip_bytes": (cluster.count_ip_bytes() - ip_bytes) / member_seconds,
                        "packets": (cluster.count_packets() - packets) / member_seconds,
                    }
                )
            assert not cluster.count_false_convictions(), "a healthy member was convicted; is the machine overloaded?"
    return cases


def _publish_in_turn(cluster: Cluster, publishers: Iterator[str], spacing_seconds: float, seconds: float) -> None:
    """For about ``seconds``, let the next of ``publishers`` publish ``LOAD`` every ``spacing_seconds``."""
    start_time = time.monotonic()
    for number, endpoint in enumerate(islice(publishers, math.ceil(seconds / spacing_seconds)), 1):
        cluster.processes[endpoint].send_signal(signal.SIGALRM)
        time.sleep(max(0.0, start_time + number * spacing_seconds - time.monotonic()))


def _format_processes(nodes: int, cases: list[Json]) -> str:
    rows = [
        [f"every {case['change_seconds']} s: monitors, LOAD", round(case["ip_bytes"]), case["packets"]]
        for case in cases
    ]
    return format_table([f"{nodes:,} real processes", "IP bytes per member and second", "packets"], rows)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--nodes", type=int, default=100, help="cluster size in virtual time (default: %(default)s)")
    add("--processes", type=int, default=30, help="the number of real processes, or 0 (default: %(default)s)")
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
    header = [
        f"{options.nodes:,} members in virtual time",
        "payload per member and second",
        "reaches all: median / max, s",
    ]
    result, text = {"nodes": options.nodes, "cases": cases}, format_table(header, rows)
    if options.processes and sys.platform != "linux":
        report_skip("real processes", "they require Linux")
    elif options.processes:
        prepare_process()
        process_cases = measure_processes(options.processes, options.change_seconds)
        result |= {"processes": options.processes, "process_cases": process_cases}
        text += f"\n\n{_format_processes(options.processes, process_cases)}"
    print_result(result, text, as_json=options.json)


if __name__ == "__main__":
    main()
