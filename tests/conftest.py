"""Fixtures that several test files share.

``node_factory`` and ``cluster_factory`` start real ``kvstore serve`` processes, each of which costs a CPU second:

    @pytest.mark.process
    def test_something(cluster_factory: ClusterFactory) -> None:
        one, two, three = cluster_factory(3)            # each sees three alive replicas
        with one.client() as client:
            client.put(b"city", b"Paris")
        two.kill()                                      # SIGKILL
        eventually(lambda: one.alive_count() == 2)      # the fixture of that name
        two.start()                                     # same directory, same ports
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Protocol

import pytest
from hypothesis import settings
from members import WITH_TLS
from sql_servers import NewDatabase, SqlServer, new_sqlite, running_mariadb, running_postgresql

from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.kvstore.devcluster.processes import LocalNode, give_certificates, start_cluster
from gossiper_tools.kvstore.v1.kvstore_pb2 import DescribeNodeResponse

# A slow machine is no failure: no test asserts how long something takes. The same examples in each run, so that a
# change is judged by what it changed; `make soak` looks for new ones.
settings.register_profile("project", deadline=None, derandomize=True, max_examples=50)
settings.register_profile("search", deadline=None, print_blob=True)
settings.load_profile("search" if os.environ.get("NEW_EXAMPLES") else "project")

# A script that runs the tests in the background has them ignore SIGINT, and so would every process that they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _is_ours(record: logging.LogRecord) -> bool:
    """Not what gRPC still tells the closed event loop of an earlier test, in the log of whichever runs then."""
    return not ("PollerCompletionQueue" in record.getMessage() and "is closed" in str(record.exc_info))


logging.getLogger("asyncio").addFilter(_is_ours)

#: These files take longest. They begin first: one that began last would keep one worker busy while the others have
#: nothing left.
SLOW_FILES = (
    "docs/test_examples.py",
    "gossiper_tools/kvstore/test_processes.py",
    "simulation/test_planted_bugs.py",
    "gossiper_tools/kvstore/test_operations.py",
    "gossiper/scenarios/test_grpc.py",
    "project/test_demo.py",
    "project/test_readme.py",
    "simulation/test_simulation.py",
    "antientropy/coordinator/test_repair.py",
    "gossiper_tools/kvstore/test_bootstrap.py",
    "project/test_wheel.py",
    "gossiper_tools/kvstore/test_old_rows.py",
    "gossiper/test_cli.py",
)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the files; what is in each stays as it is."""
    places = {Path(__file__).parent / name: place for place, name in enumerate(SLOW_FILES)}
    items.sort(key=lambda item: places.get(item.path, len(places)))


#: For a condition that is expected to become true; far beyond what a slow machine needs, only reached by failures.
WAIT_SECONDS_MAX: Final = 60.0


class NodeProcess(LocalNode):
    """A node with what only tests ask; see :class:`gossiper_tools.kvstore.devcluster.processes.LocalNode`."""

    @property
    def data_dir(self) -> Path:
        """Of the node."""
        return Path(str(self.settings.get("data_dir", self.directory / "data")))

    @property
    def log(self) -> str:
        """Everything it wrote so far, over all starts."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def wait(self, seconds_max: float = WAIT_SECONDS_MAX) -> int:
        """As every child, but on a slow machine."""
        return super().wait(seconds_max)

    def pause(self) -> None:
        """It hangs."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """It goes on."""
        self.signal(signal.SIGCONT)

    def describe(self) -> DescribeNodeResponse:
        """What it knows."""
        with self.client() as client:
            return client.describe()

    def kvstore(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command of ``kvstore`` against it: ``node.kvstore("get", "city")``."""
        environment = {**os.environ, "KVSTORE_NODE": self.clients}
        return subprocess.run(
            [sys.executable, "-m", "gossiper_tools.kvstore", *arguments],
            input=stdin,
            capture_output=True,
            env=environment,
            timeout=WAIT_SECONDS_MAX,
            check=False,
        )


class NodeFactory(Protocol):
    """Makes nodes that are cleaned up."""

    def __call__(self, *, start: bool = True, **settings: Any) -> NodeProcess:
        """A node; by default alone, with a gossip interval of 0.1 s, started and ready."""
        ...


class ClusterFactory(Protocol):
    """Makes clusters that are cleaned up."""

    def __call__(self, nodes: int = 3, **settings: Any) -> list[NodeProcess]:
        """Nodes that see each other; the first is the seed."""
        ...


@pytest.fixture(autouse=True)
def no_log_outlives_its_test() -> Iterator[None]:
    """A command that ran in this process logs to the standard error of its test, which is closed then."""
    yield
    for handler in logging.root.handlers[:]:
        if type(handler) is logging.StreamHandler:
            logging.root.removeHandler(handler)


@pytest.fixture
def eventually() -> Callable[..., None]:
    """``eventually(condition, "what should be true")``: wait until it holds, or fail."""

    def wait(condition: Callable[[], object], what: str = "", seconds: float = WAIT_SECONDS_MAX) -> None:
        wait_until(condition, what or condition.__qualname__, seconds)

    return wait


@contextmanager
def _making_nodes(directory: Path, *, with_tls: bool = False) -> Iterator[NodeFactory]:
    nodes: list[NodeProcess] = []

    def make(*, start: bool = True, **settings: Any) -> NodeProcess:
        settings = {"replication_factor": 1, "interval_seconds": 0.1, "cluster_name": "test", **settings}
        node = NodeProcess(directory / f"node{len(nodes) + 1}", **settings)
        nodes.append(node)
        if with_tls:
            give_certificates([node], directory / "tls", settings["cluster_name"])
        if start:
            node.start()
        return node

    yield make
    for node in nodes:
        node.close()
    for node in nodes:
        print(f"--- log of {node.name}\n{node.log_end()}")  # noqa: T201 - shown only when the test fails


@pytest.fixture
def node_factory(tmp_path: Path) -> Iterator[NodeFactory]:
    """Starts single nodes; see the head of this file."""
    with _making_nodes(tmp_path, with_tls=WITH_TLS) as make:
        yield make


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """One node for all tests of a module that leave it running."""
    with _making_nodes(tmp_path_factory.mktemp("shared")) as make:
        yield make()


def _make_cluster(make: NodeFactory, nodes: int, **settings: Any) -> list[NodeProcess]:
    members = [make(start=False, **settings) for _ in range(nodes)]
    start_cluster(members)
    return members


@pytest.fixture
def cluster_factory(node_factory: NodeFactory) -> ClusterFactory:
    """Starts whole clusters; see the head of this file."""
    return lambda nodes=3, **settings: _make_cluster(node_factory, nodes, **settings)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[NodeProcess]]:
    """Three nodes for all tests of a module that leave them running."""
    with _making_nodes(tmp_path_factory.mktemp("cluster")) as make:
        yield _make_cluster(make, 3)


@pytest.fixture(scope="session")
def postgresql() -> Iterator[SqlServer]:
    """A server for all tests of a worker; each test makes databases of its own."""
    with running_postgresql() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb() -> Iterator[SqlServer]:
    """The same of the other kind."""
    with running_mariadb() as server:
        yield server


@pytest.fixture
def new_database(request: pytest.FixtureRequest, tmp_path: Path) -> NewDatabase:
    """``new_database("postgresql", "create table t (id int primary key)")``."""

    def new(kind: str, *statements: str) -> str:
        if kind == "sqlite":
            return new_sqlite(tmp_path, *statements)
        server: SqlServer = request.getfixturevalue(kind)
        return server.new_database(*statements)

    return new
