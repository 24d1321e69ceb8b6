"""Tests for the public test helpers: the in-memory cluster, the pytest fixtures, and their documentation."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from pages import ROOT, assert_output_matches, find_files, find_sessions

from gossiper import AsyncGossiper, ConfigError, EndpointRestarted, LifecycleError, LocalStateError, NotRunningError
from gossiper.core.model.versions import GENERATION_STEP, Now
from gossiper.testing import MemoryCluster, RunVirtual, VirtualClock, run
from gossiper.testing.virtual_loop import VirtualTimeError

# -- documentation ----------------------------------------------------------------------------------------------------


ASYNCIO_AUTO_OPTIONS = ["-o", "asyncio_mode=auto", "-o", "asyncio_default_fixture_loop_scope=function"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "plugins"), [(0, ASYNCIO_AUTO_OPTIONS), (1, ["-p", "no:asyncio"])], ids=["auto", "without"]
)
def test_documented_example_passes(tmp_path: Path, step: int, plugins: list[str]) -> None:
    command, documented = find_sessions("testing.md")[step]
    for name, text in find_files("testing.md").items():
        (tmp_path / name).write_text(text)
    options = ["-p", "no:cacheprovider", "-p", "no:randomly", "-W", "error", "--rootdir", str(tmp_path)]
    completed = subprocess.run(
        [sys.executable, "-m", *command.split(), *options, *plugins],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(tmp_path)])},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert_output_matches(documented, completed.stdout)


# -- fixtures ---------------------------------------------------------------------------------------------------------


def test_fixtures_share_one_virtual_clock(
    run_virtual: RunVirtual, memory_cluster: MemoryCluster, virtual_clock: VirtualClock
) -> None:
    async def start_first_node() -> AsyncGossiper:
        assert VirtualClock().now() == virtual_clock.now()
        return await memory_cluster.start_node()

    async def count_rounds(node: AsyncGossiper) -> float:
        await asyncio.sleep(10.5)
        return node.metrics.value("gossiper_rounds_total")

    node = run_virtual(start_first_node())
    assert run_virtual(count_rounds(node)) == 11.0
    assert virtual_clock.elapsed_seconds == 10.5
    assert node.info().gossip_active, "the node should run until the fixture is torn down"


async def test_run_virtual_is_rejected_in_async_test(run_virtual: RunVirtual) -> None:
    with pytest.raises(VirtualTimeError, match="already"):
        run_virtual(asyncio.sleep(0))


# -- MemoryCluster ----------------------------------------------------------------------------------------------------


def test_nodes_get_endpoints_seeds_identities_and_settings() -> None:
    async def scenario() -> None:
        async with MemoryCluster(datacenter="dc1", metadata=(("role", "x"),)) as cluster:
            first = await cluster.start_node()
            named_node = await cluster.start_node("10.9.0.1:7001", datacenter="dc2")
            third = await cluster.start_node()
            assert [node.endpoint for node in cluster.nodes] == ["10.0.0.1:7000", "10.9.0.1:7001", "10.0.0.2:7000"]
            assert cluster.node("10.9.0.1:7001") is named_node
            await cluster.converged()
            view = third.member(named_node.endpoint)
            assert view is not None
            assert (view.get("DC"), view.get("role")) == ("dc2", "x")
            assert named_node.config.seeds == (first.endpoint,)
            assert len({node.host_id for node in cluster.nodes}) == 3
            with pytest.raises(LocalStateError, match=r"\buse\b"):
                await cluster.start_node(first.endpoint)
            with pytest.raises(ConfigError, match="phi_threshold"):
                await cluster.start_node(phi_threshold=-1.0)
            with pytest.raises(KeyError):
                cluster.node("10.0.0.99:7000")
            assert len(cluster.nodes) == 3

    run(scenario())


def test_kill_is_silent_stop_is_announced_and_restart_keeps_identity() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            first, second, third = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            await cluster.kill(third)
            await asyncio.sleep(1.0)
            assert first.is_alive(third.endpoint), "the crash should not be detected yet"
            with pytest.raises(NotRunningError):
                await third.publish({"key": "1"})
            assert [node.endpoint for node in cluster.nodes] == [first.endpoint, second.endpoint]
            await cluster.stop(second)
            assert not first.is_alive(second.endpoint), "the shutdown should be known immediately"

            events = first.events()
            restarted_node = await cluster.restart(third)
            assert (restarted_node.endpoint, restarted_node.host_id) == (third.endpoint, third.host_id)
            assert restarted_node.generation > third.generation
            async for event in events:
                if isinstance(event, EndpointRestarted):
                    assert event.new.generation == restarted_node.generation
                    break
            with pytest.raises(LocalStateError, match=r"\buse\b"):
                await cluster.restart(restarted_node)
            await cluster.restart(second, datacenter="elsewhere")
            await cluster.converged()
            assert len(cluster.nodes) == 3

    run(scenario())


def test_kill_is_safe_at_any_point_in_lifecycle() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            first = await cluster.start_node()
            for _ in range(3):
                node = await cluster.start_node("10.0.0.50:7000")
                await cluster.kill(node)
                await cluster.kill(node)
                await node.stop()
            stop_task = asyncio.create_task(cluster.stop(first))
            await asyncio.sleep(0)
            await cluster.kill(first)
            await stop_task
            assert cluster.nodes == ()
        assert [task for task in asyncio.all_tasks() if task is not asyncio.current_task()] == []

    run(scenario())


def test_stopping_or_killing_old_instance_does_not_affect_restarted_node() -> None:
    async def scenario() -> AsyncGossiper:
        async with MemoryCluster() as cluster:
            _, old = [await cluster.start_node() for _ in range(2)]
            await cluster.kill(old)
            new = await cluster.restart(old)
            await cluster.kill(old)
            await cluster.stop(old)
            assert cluster.node(old.endpoint) is new
        return new

    assert not run(scenario()).info().gossip_active


def test_clock_survives_restart_and_can_be_injected() -> None:
    async def scenario() -> None:
        readings: list[Now] = []

        async with MemoryCluster() as cluster:
            first = await cluster.start_node()
            cluster.clocks[first.endpoint].jump_wall(-1000.0)
            await cluster.kill(first)
            restarted_node = await cluster.restart(first)
            assert restarted_node.generation == first.generation + GENERATION_STEP, (
                "the wall clock should still be behind"
            )
            accurate_clock = VirtualClock()

            def read_clock() -> Now:
                readings.append(accurate_clock.now())
                return readings[-1]

            await cluster.start_node(clock=read_clock)
            await cluster.converged()
        assert len(readings) > 5

    run(scenario())


def test_timeout_error_describes_unmet_condition() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            first, second = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            started_at = asyncio.get_running_loop().time()
            with pytest.raises(TimeoutError, match=r"(?s)the moon is green.*alive"):
                await cluster.wait_until(lambda: False, 5.0, description="the moon is green")
            assert asyncio.get_running_loop().time() - started_at == pytest.approx(5.0)
            cluster.network.hang(second.endpoint)
            await cluster.wait_until(lambda: not first.is_alive(second.endpoint))
            with pytest.raises(TimeoutError, match=f"{first.endpoint} .*not.* {second.endpoint}"):
                await cluster.converged(timeout_seconds=1.0)
            with pytest.raises(TimeoutError, match=r"\b60\b"):
                await cluster.wait_until(lambda: False)

    run(scenario())


def test_differences_reports_liveness_version_and_generation() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            first, second = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            assert cluster.differences() == []
            (unexpected,) = cluster.differences(first)
            assert re.fullmatch(rf"{first.endpoint} \w+ {second.endpoint} alive", unexpected)
            version = await second.publish({"key": "1"})
            (stale,) = cluster.differences()
            assert re.fullmatch(
                f"{first.endpoint} .*{second.endpoint} .*version [0-9]+.*expected.*version {version}", stale
            )
            await cluster.converged()
            await cluster.kill(second)
            cluster.network.cut(second.endpoint, first.endpoint)
            await cluster.restart(second, seeds=(second.endpoint,))
            assert any(f"at generation {second.generation} " in line for line in cluster.differences())

    run(scenario())


@pytest.mark.slow
def test_same_seed_produces_same_traffic() -> None:
    async def scenario(seed: int) -> list[tuple[tuple[str, str], int]]:
        async with MemoryCluster(seed=seed) as cluster:
            for _ in range(5):
                await cluster.start_node()
            await asyncio.sleep(20.0)
            return sorted(cluster.network.message_bytes.items())

    assert run(scenario(1)) == run(scenario(1)) != run(scenario(2))


def test_close_stops_hung_nodes_and_removes_files() -> None:
    async def scenario() -> Path:
        cluster = MemoryCluster()
        first, second = [await cluster.start_node() for _ in range(2)]
        await cluster.converged()
        cluster.network.hang(first.endpoint)
        directory = first.config.data_dir
        assert directory is not None
        assert directory.is_dir()
        await cluster.close()
        await cluster.close()
        assert not second.info().gossip_active
        for coroutine in (cluster.start_node(), cluster.restart(second)):
            with pytest.raises(LifecycleError, match="closed"):
                await coroutine
        return directory.parent

    assert not run(scenario()).exists()


async def test_cluster_works_in_real_time() -> None:
    async with MemoryCluster(interval_seconds=0.02) as cluster:
        first, second = [await cluster.start_node() for _ in range(2)]
        await cluster.converged(timeout_seconds=20.0)
        assert cluster.clocks == {}
        await cluster.stop(second)
        await cluster.wait_until(lambda: not first.is_alive(second.endpoint), timeout_seconds=20.0)


def test_comparison_of_views_looks_up_each_node_once() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            nodes = [await cluster.start_node() for _ in range(4)]
            await cluster.converged()
            with mock.patch.object(AsyncGossiper, "member", autospec=True, side_effect=AsyncGossiper.member) as member:
                assert cluster.differences() == []
            assert member.call_count == len(nodes)

    run(scenario())
