"""Tests that a readiness probe and a scrape of a healthy cluster do not visit every member."""

from unittest import mock

from gossiper.core.model.messages import Liveness
from gossiper.testing import MemoryCluster, run


def test_readiness_collects_no_metrics() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node, source = await cluster.start_node(), mock.Mock(return_value=[])
            node.metrics.add_source(source)
            assert (node.not_ready_reason(), source.call_count) == ("", 0)

    run(scenario())


def test_live_members_are_counted_without_a_scan() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            first, second, third, fourth = [await cluster.start_node() for _ in range(4)]

            def count(*kinds: str) -> list[float]:
                return [first.metrics.value("gossiper_members", liveness=kind) for kind in kinds]

            await cluster.stop(fourth)
            await cluster.converged()
            with mock.patch("gossiper.core.state.table.EndpointTable.list_with_local") as scan:
                assert (count("alive", "down"), scan.call_count) == ([3, 0], 0)
            cluster.partition(first, [second, third])
            await cluster.wait_until(lambda: any(view.liveness == "suspect" for view in first.members()))
            states = [view.liveness for view in first.members(alive=True)]
            assert count("alive", "suspect") == [states.count(Liveness.ALIVE), states.count(Liveness.SUSPECT)]
            cluster.heal()
            await cluster.kill(third)
            await cluster.wait_until(lambda: count("alive", "suspect", "down") == [2, 0, 1])

    run(scenario())
