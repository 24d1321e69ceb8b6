"""Tests, in virtual time, that streams adapt their pieces to the link, and that progress counts as liveness."""

import asyncio

import pytest
from repair_cluster import make_rows, memory_cluster, run_repair

from antientropy import MemoryRowStore, RepairState, limits
from antientropy.repair.rpc.pacing import Pacer
from gossiper.testing.virtual_loop import run
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind

SLOW_BYTES_PER_SECOND = 64_000


def test_pieces_follow_the_speed_of_the_link() -> None:
    async def find_late_sizes(pacer: Pacer, bytes_per_second: float) -> list[int]:
        sizes = []
        for piece, _ in pacer.split(bytes(10 * limits.PIECE_BYTES_MAX)):
            await asyncio.sleep(len(piece) / bytes_per_second)
            sizes.append(len(piece))
        return sizes[-5:]

    pacer = Pacer()
    assert max(run(find_late_sizes(pacer, 1e8))) == limits.PIECE_BYTES_MAX
    assert max(run(find_late_sizes(pacer, SLOW_BYTES_PER_SECOND))) < SLOW_BYTES_PER_SECOND


@pytest.mark.parametrize("method", ["Push", "Fetch", "Copy"])
def test_a_stream_that_makes_progress_outlives_gossip(method: str) -> None:
    """Each row takes longer than a lease. Only the source of a Fetch receives nothing else, and needs heartbeats."""

    async def scenario() -> None:
        full, empty = (MemoryRowStore(value_bytes_max=limits.VALUE_BYTES_CEILING) for _ in range(2))
        full.apply(make_rows(2, value=bytes(limits.VALUE_BYTES_CEILING)))
        async with memory_cluster(full, empty) as cluster:
            for node in cluster.nodes:
                await node.service.describe("kv")  # Virtual time does not wait for an index build in the background.

            def congest(crossing: Crossing) -> Fault | None:
                if crossing.method == method:
                    cluster.ring.dead.update(cluster.ring.endpoints)
                return Fault(FaultKind.DROP) if (method, crossing.method) == ("Push", "Heartbeat") else None

            cluster.network.faults = congest
            cluster.network.limit_bandwidth(cluster[0].endpoint, SLOW_BYTES_PER_SECOND)
            if method == "Copy":
                await cluster[1].service.copy("kv", cluster[0].endpoint, range(256))
            else:
                assert (await run_repair(cluster[method == "Fetch"]))[-1].state is RepairState.COMPLETED
            assert empty.row_count == 2

    run(scenario())
