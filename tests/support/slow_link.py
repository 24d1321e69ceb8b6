"""Moves rows between nodes whose gossip and repair traffic all share one slow link with a deep buffer.

Usage: ``python slow_link.py SCENARIO KILOBITS_PER_SECOND``, in a network namespace that has only loopback. It prints
the outcome as JSON.
"""

import asyncio
import json
import socket
import subprocess
import sys
from contextlib import AsyncExitStack
from random import Random

from repair_cluster import Cluster, grpc_cluster, make_rows, run_repair, wait_until

from antientropy import MemoryRowStore, Row
from antientropy.limits import VALUE_BYTES_MAX
from gossiper import AsyncGossiper, GossipConfig

#: The number of nodes of each scenario, and those that have the rows. Node 0 coordinates.
SCENARIOS = {
    "fetch": (2, [1]),
    "push": (2, [0]),
    "send": (3, [1]),
    "small rows": (2, [1]),
    "copy": (4, [1, 2, 3]),
}
#: The time that the rows need to cross the link, which exceeds every deadline that could wait behind them.
TRANSFER_SECONDS = 24


def configure_link(command: str) -> None:
    subprocess.run(command.split(), check=True)


async def move_rows(scenario: str, cluster: Cluster) -> str:
    if scenario != "copy":
        return (await run_repair(cluster[0]))[-1].message
    sources = cluster.nodes[1:]
    await asyncio.gather(
        *(
            cluster[0].service.copy("kv", source.endpoint, range(number, 256, len(sources)))
            for number, source in enumerate(sources)
        )
    )
    return ""


def create_rows(scenario: str, kilobits_per_second: int) -> list[Row]:
    if scenario == "small rows":
        return make_rows(40_000)  # Listing them takes as long as sending them.
    copy_count = 2 if scenario == "send" else 1
    row_count = round(TRANSFER_SECONDS * kilobits_per_second * 125 / VALUE_BYTES_MAX / copy_count)
    return [Row(b"row%d" % number, 1, Random(number).randbytes(VALUE_BYTES_MAX)) for number in range(row_count)]


async def run(scenario: str, kilobits_per_second: int) -> dict[str, object]:
    node_count, holders = SCENARIOS[scenario]
    stores = [MemoryRowStore() for _ in range(node_count)]
    for holder in holders:
        stores[holder].apply(create_rows(scenario, kilobits_per_second))
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(grpc_cluster(*stores))
        gossipers: list[AsyncGossiper] = []
        for _ in range(node_count):
            seeds = tuple(gossiper.endpoint for gossiper in gossipers)
            config = GossipConfig(cluster_name="slow", listen="127.0.0.1:0", seeds=seeds)
            gossipers.append(await stack.enter_async_context(AsyncGossiper(config)))

        def count_live_members() -> int:
            return min(sum(member.alive for member in gossiper.members()) for gossiper in gossipers)

        await wait_until(lambda: count_live_members() == node_count, 30)
        configure_link(f"tc qdisc add dev lo root tbf rate {kilobits_per_second}kbit burst 4k limit 4m")
        transfer, live_count_min = asyncio.create_task(move_rows(scenario, cluster)), node_count
        while not (await asyncio.wait({transfer}, timeout=0.1))[0]:
            live_count_min = min(live_count_min, count_live_members())
        configure_link("tc qdisc del dev lo root")
        return {
            "message": transfer.result(),
            "is_converged": cluster.is_converged(),
            "stayed_alive": live_count_min == node_count,
        }


if __name__ == "__main__":
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run this in a network namespace of its own"
    configure_link("ip link set lo mtu 1500")
    json.dump(asyncio.run(run(sys.argv[1], int(sys.argv[2]))), sys.stdout)
