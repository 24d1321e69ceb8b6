"""A plugin for pytest. Enable it with ``pytest_plugins = ["gossiper.testing.plugin"]`` in the root ``conftest.py``.

It isolates each test as ``gossiper.testing.isolated`` does. A member that starts in a fixture with a wider scope is
isolated too, and lasts as long as that scope.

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

from collections.abc import Generator, Iterator
from contextlib import ExitStack
from typing import Final

import pytest

from gossiper.errors import LifecycleError
from gossiper.member.sandbox import Sandbox
from gossiper.testing import BlockingCluster, MemoryCluster, RunVirtual, VirtualClock, isolated
from gossiper.testing.virtual_loop import VirtualRunner

_SANDBOX_KEY: Final = pytest.StashKey[Sandbox]()


def pytest_plugin_registered(plugin: object) -> None:
    """Isolate the members that start outside of tests and fixtures, for example during an import."""
    # pytest passes its Config to this hook at once, while pytest_configure would follow the import of other conftests.
    if not isinstance(plugin, pytest.Config):
        return
    exit_stack = ExitStack()
    try:
        exit_stack.enter_context(isolated())
    except LifecycleError as error:
        raise pytest.UsageError(str(error)) from None
    plugin.add_cleanup(exit_stack.close)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, object]:
    """Set up a fixture in the sandbox of its scope."""
    with _open_sandbox(request.node).activate():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Run a test in its sandbox."""
    with _open_sandbox(item).activate():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None, object, object]:
    """Keep a member that a teardown starts from running on into the next test."""
    with isolated():
        return (yield)


def _open_sandbox(node: pytest.Item | pytest.Collector) -> Sandbox:
    """Return the sandbox of a scope. It closes after all fixtures of that scope, whose teardown may use a map."""
    if _SANDBOX_KEY not in node.stash:
        sandbox = node.stash[_SANDBOX_KEY] = Sandbox()

        def close() -> None:
            del node.stash[_SANDBOX_KEY]  # A module is set up again if its tests are not consecutive.
            sandbox.close()

        node.addfinalizer(close)
    return node.stash[_SANDBOX_KEY]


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
