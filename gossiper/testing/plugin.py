"""Fixtures for pytest. Enable them with ``pytest_plugins = ["gossiper.testing.plugin"]`` in the root ``conftest.py``.

The plugin is deliberately not registered on installation, so that the library does not add fixtures and import time to
every pytest run.

``blocking_cluster`` is for synchronous programs. Tests that use the other fixtures are ordinary functions that run an
inner coroutine::

    def test_two_find_each_other(run_virtual, memory_cluster):
        async def scenario():
            await memory_cluster.start_node()
            await memory_cluster.start_node()
            await memory_cluster.converged()

        run_virtual(scenario())

Such tests need no other plugin, and do not conflict with plugins that run ``async def`` tests on a real event loop.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from gossiper.testing import BlockingCluster, MemoryCluster, RunVirtual, VirtualClock
from gossiper.testing.virtual_loop import VirtualRunner


@pytest.fixture
def virtual_runner() -> Iterator[VirtualRunner]:
    """Provide the runner that owns this test's virtual-time loop, and close it after the test."""
    with VirtualRunner() as runner:
        yield runner


@pytest.fixture
def run_virtual(virtual_runner: VirtualRunner) -> RunVirtual:
    """Return a function ``run_virtual(coroutine, limit_seconds=...)`` that runs a coroutine in virtual time.

    A test can call it several times. Virtual time and background tasks continue from the previous call.
    """
    return virtual_runner.run


@pytest.fixture
def virtual_clock(virtual_runner: VirtualRunner) -> VirtualClock:
    """Return a clock on this test's virtual-time loop. Pass ``virtual_clock.now`` to ``AsyncGossiper(clock=...)``."""
    return VirtualClock(virtual_runner.loop)


@pytest.fixture
def memory_cluster(virtual_runner: VirtualRunner) -> Iterator[MemoryCluster]:
    """Provide an empty cluster on this test's virtual-time loop, and stop its nodes after the test."""
    cluster = MemoryCluster()
    yield cluster
    virtual_runner.run(cluster.close())


@pytest.fixture
def blocking_cluster() -> Iterator[BlockingCluster]:
    """Provide an empty cluster of blocking gossipers in real time, and stop its nodes after the test."""
    with BlockingCluster() as cluster:
        yield cluster
