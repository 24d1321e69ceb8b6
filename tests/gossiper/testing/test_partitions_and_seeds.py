"""Tests for what both test clusters offer: partitions, and seeds that outlive the first node."""

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from gossiper import Gossiper, LifecycleError, Tenure
from gossiper.testing import BlockingCluster, MemoryCluster, run
from gossiper.testing.virtual_loop import VirtualRunner


class Driver:
    """Calls the methods of either kind of cluster, and waits for their results."""

    def __init__(self, cluster: MemoryCluster | BlockingCluster, runner: VirtualRunner) -> None:
        self._cluster, self._runner = cluster, runner

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **options: Any) -> Any:
            result = getattr(self._cluster, name)(*args, **options)
            return self._runner.run(result) if asyncio.iscoroutine(result) else result

        return call


@pytest.fixture(params=[MemoryCluster, BlockingCluster])
def cluster(request: pytest.FixtureRequest) -> Iterator[Driver]:
    with VirtualRunner() as runner:
        driver = Driver(request.param(), runner)
        yield driver
        driver.close()


@pytest.mark.slow
def test_partition_separates_both_directions_until_healed(cluster: Driver) -> None:
    first, second, third, fourth = (cluster.start_node() for _ in range(4))
    cluster.converged()
    cluster.partition([first, second.endpoint], iter([third, fourth]))
    cluster.converged(first, second)
    cluster.converged(third, fourth)
    cluster.heal()
    cluster.converged()


def test_invalid_partition_is_rejected(cluster: Driver) -> None:
    first, second = cluster.start_node(), cluster.start_node()
    with pytest.raises(ValueError, match="share"):
        cluster.partition([first, second], second.endpoint)
    with pytest.raises(ValueError, match="right"):
        cluster.partition(first, [])
    with pytest.raises(TypeError, match="left"):
        cluster.partition(7000, second)
    cluster.converged()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_cluster_can_be_joined_after_all_original_nodes_have_ended(cluster: Driver, end: str) -> None:
    originals = [cluster.start_node(), cluster.start_node()]
    for node in originals:
        getattr(cluster, end)(node)
        cluster.start_node()
        cluster.converged()
    for node in reversed(originals):
        cluster.restart(node)
        cluster.converged()


def test_first_node_rejoins_nodes_that_it_never_met(cluster: Driver) -> None:
    first = cluster.start_node()
    cluster.stop(first)
    second = cluster.start_node()
    assert cluster.restart(first).member(second.endpoint) is not None
    cluster.converged()


def test_explicit_seeds_are_kept_across_a_restart(cluster: Driver) -> None:
    first = cluster.start_node()
    second = cluster.start_node(seeds=(first.endpoint,))
    cluster.start_node()
    cluster.converged()
    cluster.stop(first)
    cluster.stop(second)
    assert cluster.restart(second, join_timeout_seconds=2.0).config.seeds == (first.endpoint,)


def test_nodes_that_start_together_after_the_first_form_one_cluster() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            await cluster.stop(await cluster.start_node())
            await asyncio.gather(*(cluster.start_node() for _ in range(3)))
            await cluster.converged()

    run(scenario())


def test_blocking_nodes_run_jobs_in_threads_that_end_with_the_node() -> None:
    threads: list[threading.Thread] = []

    def lead(tenure: Tenure) -> None:
        threads.append(threading.current_thread())
        tenure.sleep(60.0)

    with BlockingCluster() as cluster:
        nodes = [cluster.start_node(), cluster.start_node()]
        assert all(type(node) is Gossiper for node in nodes)
        nodes[0].run_while_leader("cron", lead)
        cluster.wait_until(lambda: threads)
        nodes[1].run_while_leader("cron", lead)
        cluster.kill(nodes[0])
        cluster.wait_until(lambda: len(threads) > 1 and not threads[0].is_alive())
        with pytest.raises(TimeoutError, match="nothing"):
            cluster.wait_until(lambda: False, 0.01, description="nothing")
    assert not any(thread.is_alive() for thread in threads)
    with pytest.raises(LifecycleError, match="closed"):
        cluster.start_node()


def test_blocking_node_opens_no_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, BlockingCluster() as cluster:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        assert cluster.start_node(endpoint).endpoint == endpoint
