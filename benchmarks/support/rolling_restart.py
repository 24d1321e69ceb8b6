"""Counts every message of a rolling restart among complete members in virtual time, including the rumours."""

import asyncio
from collections import Counter
from random import Random
from typing import Final

from benchmarks.support.common import Json, format_bytes
from benchmarks.support.engines import count_sent_bytes
from benchmarks.support.members import LATENCY_SECONDS
from gossiper.testing import MemoryCluster
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

MEMBERS: Final = 20
RESTARTS: Final = 5
#: The time after each restart, and the time in which the new cluster becomes idle before the first.
PAUSE_SECONDS: Final = 10
WARM_UP_SECONDS: Final = 30


async def measure_rolling_restart(metadata: tuple[tuple[str, str], ...] = ()) -> Json:
    """Return the bytes that all members send from the first stop until the last pause ends, in total and by method."""
    sizes, rng = Counter[str](), Random(1)

    def count_and_delay(message: Crossing) -> Fault:
        sizes[message.method] += count_sent_bytes(message.data)
        return Fault(FaultKind.DELAY, rng.uniform(*LATENCY_SECONDS))

    async with MemoryCluster(seed=1, metadata=metadata) as cluster:
        nodes = [await cluster.start_node() for _ in range(MEMBERS)]
        await asyncio.sleep(WARM_UP_SECONDS)
        cluster.network.faults = count_and_delay
        for node in nodes[-RESTARTS:]:
            await cluster.stop(node)
            await cluster.restart(node)
            await asyncio.sleep(PAUSE_SECONDS)
        assert not cluster.differences(), "the members disagree after the restarts"
        return {"members": MEMBERS, "restarts": RESTARTS, "sent_bytes": sizes.total(), "by_method": dict(sizes)}


def describe_rolling_restart(result: Json) -> str:
    """Return the result of :func:`measure_rolling_restart` as a sentence."""
    total, sizes = result["sent_bytes"], result["by_method"]
    return (
        f"Restarting {result['restarts']} of {result['members']} running members, one every {PAUSE_SECONDS} s, takes "
        f"{format_bytes(total)} in all (IPv4, gossiper only): {sizes['rumour'] / total:.0%} for rumours, "
        f"{(sizes['syn'] + sizes['ack2']) / total:.0%} for exchanges, the rest for heartbeats, farewells and probes."
    )
