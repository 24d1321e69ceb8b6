"""Three nodes of Apache Cassandra for :mod:`benchmarks.support.repair_trials`, run from the jars of the built peer."""

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from benchmarks.peers import BUILD, CASSANDRA, JAVA, cql
from benchmarks.support.common import Json
from benchmarks.support.repair_trials import KEY_PATTERN, Rows, TrialError, measure_cost, wait_until_quiet
from gossiper_tools.kvstore.devcluster.children import wait_until

NODES: Final = range(3)
_HOSTS: Final = [f"127.0.0.{11 + node}" for node in NODES]
_JMX_PORTS: Final = [7190 + node for node in NODES]
_TOKENS_PER_NODE: Final = 16
_START_SECONDS_MAX: Final = 300.0
_BATCH_ROWS: Final = 250
_TARGET: Final = BUILD / CASSANDRA.name / "target"
#: The internal JDK packages that a node accesses, by module. Cassandra's startup scripts open them too.
_JDK_PACKAGES: Final = {
    "java.base": "java.io java.lang java.lang.module java.lang.ref java.lang.reflect java.math java.net java.nio "
    "java.util java.util.concurrent java.util.concurrent.atomic jdk.internal.loader jdk.internal.math "
    "jdk.internal.misc jdk.internal.module jdk.internal.ref jdk.internal.reflect jdk.internal.util.jar sun.nio.ch",
    "java.management": "com.sun.jmx.remote.security",
    "java.management.rmi": "com.sun.jmx.remote.internal.rmi",
    "java.rmi": "sun.rmi.registry sun.rmi.server sun.rmi.transport",
    "java.sql": "java.sql",
    "jdk.management": "com.sun.management.internal",
}
_JAVA: Final = (
    *("setpriv", "--pdeathsig=KILL"),  # No JVM outlives the benchmark, even if that is killed.
    JAVA,
    *(f"--add-opens={module}/{name}=ALL-UNNAMED" for module, names in _JDK_PACKAGES.items() for name in names.split()),
    *("-cp", f"{_TARGET}/classes:{_TARGET}/dependency/*"),
)
_SCHEMA: Final = (
    "CREATE KEYSPACE kv WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}",
    # The reads that verify a replica must not consult or repair another one.
    "CREATE TABLE kv.rows (k blob PRIMARY KEY, v blob) WITH read_repair = 'NONE' AND speculative_retry = 'NONE'",
)


def _build_settings(node: int) -> Json:
    """Return the content of a node's ``cassandra.yaml``. Everything else has Cassandra's default."""
    tokens = range(-(2**63) + 1, 2**63, 2**64 // (_TOKENS_PER_NODE * len(NODES)) + 1)[node :: len(NODES)]
    seeds = {"seeds": ",".join(_HOSTS)}
    return {
        "cluster_name": "benchmark",
        "listen_address": _HOSTS[node],
        "rpc_address": _HOSTS[node],
        "seed_provider": [{"class_name": "org.apache.cassandra.locator.SimpleSeedProvider", "parameters": [seeds]}],
        "num_tokens": _TOKENS_PER_NODE,
        "initial_token": ",".join(map(str, tokens)),
        # These four are as in the file that Cassandra ships.
        "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
        "commitlog_sync": "periodic",
        "commitlog_sync_period": "10000ms",
        "internode_compression": "dc",
        # Hints would deliver the missed writes before the repair.
        "hinted_handoff_enabled": False,
        # With these two, a node answers a read at consistency ONE from its own replica.
        "endpoint_snitch": "RackInferringSnitch",
        "dynamic_snitch": False,
        # This is the default for a heap of 4 GB. A smaller heap would make the trees coarser, and stream more rows.
        "repair_session_space": "256MiB",
        # The benchmark writes large batches on few cores.
        "write_request_timeout": "60s",
        "read_request_timeout": "60s",
        "unlogged_batch_across_partitions_warn_threshold": _BATCH_ROWS,
        "batch_size_warn_threshold": "500KiB",
        "batch_size_fail_threshold": "1000KiB",
    }


def _build_command(node: int, directory: Path) -> list[str]:
    """Return the command that runs a node from the settings and the data in ``directory``."""
    properties = {
        "cassandra-foreground": "yes",
        "cassandra.config": (directory / "cassandra.yaml").as_uri(),
        "cassandra.storagedir": directory,
        "cassandra.triggers_dir": directory,
        "cassandra.skip_wait_for_gossip_to_settle": 0,
        "cassandra.shutdown_announce_in_ms": 200,  # This shortens only the command disablegossip.
        "cassandra.jmx.remote.port": _JMX_PORTS[node],
        "java.rmi.server.hostname": "::1",
        "jdk.attach.allowAttachSelf": "true",
        "io.netty.tryReflectionSetAccessible": "true",
    }
    (memory_meter,) = _TARGET.glob("dependency/jamm-*.jar")
    options = ["-Xmx2g", "-XX:+UseG1GC", f"-javaagent:{memory_meter}"]
    options.append("-XX:-UseDynamicNumberOfCompilerThreads")  # The CPU time of a thread is lost when it exits.
    options += [f"-D{name}={value}" for name, value in properties.items()]
    return [*_JAVA, *options, "org.apache.cassandra.service.CassandraDaemon"]


@contextmanager
def run_cassandra() -> Iterator[CassandraCluster]:
    """Run a cluster with an empty table. JMX listens on all addresses, so call this only isolated."""
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory, ExitStack() as stack:
        cluster = CassandraCluster(stack, Path(directory))
        cluster.create_table()
        yield cluster


class CassandraCluster:
    """The nodes, with the methods of ``repair_trials.Cluster``. They stop when ``stack`` closes."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directories = [directory / f"node{node}" for node in NODES]
        self._processes = [self._start_node(node) for node in NODES]
        # Without its logging configuration, JMX does not warn about the connection to the killed node.
        options = ["-Xmx256m", "-XX:TieredStopAtLevel=1", "-Djava.util.logging.config.file=/dev/null"]
        command = [*_JAVA, *options, "org.apache.cassandra.tools.NodeToolShell"]
        self._shell = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._shell.kill)

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""
        return [process.pid for process in self._processes]

    def create_table(self) -> None:
        """Wait until the cluster has formed, and create the table on all nodes."""
        wait_until(lambda: all(map(self._accepts_clients, NODES)), "Cassandra did not start", _START_SECONDS_MAX)
        self._wait_until_only_alive(NODES)
        with cql.connect(_HOSTS[0]) as session:
            for statement in _SCHEMA:
                session.execute(statement)
        wait_until(
            lambda: all(any(directory.glob("data/kv/rows-*")) for directory in self._directories),
            "the table did not reach all nodes",
        )
        wait_until_quiet(self.pids)

    def write(self, rows: Rows) -> None:
        """Write ``rows`` through the first node."""
        pairs = list(rows.items())
        with cql.connect(_HOSTS[0]) as session:
            for start in range(0, len(pairs), _BATCH_ROWS):
                session.execute_batch("INSERT INTO kv.rows (k, v) VALUES (?, ?)", pairs[start : start + _BATCH_ROWS])

    def miss_writes(self, rows: Rows) -> None:
        """Write ``rows`` while the last node does not gossip. A restart would discard its compiled code."""
        *others, last = NODES
        self._run_nodetool(last, "disablegossip")
        self._wait_until_only_alive(others)
        self.write(rows)
        self._run_nodetool(last, "enablegossip")
        self._wait_until_only_alive(NODES)

    def read_last_node(self, rows: Rows) -> Rows:
        """Return the last node's own values for the keys of ``rows``."""
        literals, values = [f"0x{key.hex()}" for key in rows], dict[bytes, bytes]()
        with cql.connect(_HOSTS[-1]) as session:
            for start in range(0, len(literals), _BATCH_ROWS):
                keys = ",".join(literals[start : start + _BATCH_ROWS])
                values |= session.select_pairs(f"SELECT k, v FROM kv.rows WHERE k IN ({keys})")
        return values

    def repair(self, *, is_full: bool) -> Json:
        """Run ``nodetool repair``, and return its cost and the streamed rows.

        Cassandra reports no count of streamed rows, so they are counted in the SSTables that appear during the repair.
        Flushes and compactions also create SSTables, and therefore run only before and after it.
        """
        self._run_on_all_nodes("flush kv")
        if is_full:
            # Otherwise, the repair would also read and stream the duplicates that earlier trials have left.
            self._run_on_all_nodes("compact kv")
        self._run_on_all_nodes("disableautocompaction kv")
        wait_until_quiet(self.pids)
        old_indexes = self._list_indexes()
        with measure_cost(self.pids) as cost:
            self._run_nodetool(0, "repair --full kv" if is_full else "repair kv")
        new_indexes = self._list_indexes() - old_indexes
        streamed_count = sum(len(re.findall(KEY_PATTERN, path.read_bytes())) for path in new_indexes)
        self._run_on_all_nodes("enableautocompaction kv")
        return cost | {"rows_streamed": streamed_count}

    def kill_second_node(self) -> None:
        """Kill the second node with SIGKILL, and wait until all others have marked it down."""
        self._processes[1].kill()
        self._wait_until_only_alive([0, 2])

    def _start_node(self, node: int) -> subprocess.Popen[bytes]:
        directory = self._directories[node]
        directory.mkdir()
        (directory / "cassandra.yaml").write_text(json.dumps(_build_settings(node)))  # JSON is valid YAML.
        with (directory / "log").open("wb") as log:
            process = subprocess.Popen(_build_command(node, directory), cwd=directory, stdout=log, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _accepts_clients(self, node: int) -> bool:
        if self._processes[node].poll() is not None:
            raise TrialError(f"Cassandra exited:\n{(self._directories[node] / 'log').read_text()[-3000:]}")
        try:
            with cql.connect(_HOSTS[node]):
                return True
        except ConnectionRefusedError:
            return False

    def _list_indexes(self) -> set[Path]:
        """Return the partition index of each SSTable of the table. It contains each of the SSTable's keys once."""
        return {path for directory in self._directories for path in directory.glob("data/kv/rows-*/*-Index.db")}

    def _wait_until_only_alive(self, nodes: Sequence[int]) -> None:
        wait_until(
            lambda: all(self._run_nodetool(node, "status").count("\nUN ") == len(nodes) for node in nodes),
            f"not every node counts {len(nodes)} live members",
        )

    def _run_on_all_nodes(self, command: str) -> None:
        for node in NODES:
            self._run_nodetool(node, command)

    def _run_nodetool(self, node: int, command: str) -> str:
        """Run a command of Cassandra's ``nodetool`` in the JVM that is already running, and return its output."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        print(f"-h ::1 -p {_JMX_PORTS[node]} {command}", file=self._shell.stdin, flush=True)
        output = ""
        for line in self._shell.stdout:
            if line == "exit 0\n":
                return output
            output += line
            if line.startswith("exit "):
                break
        raise TrialError(f"nodetool {command} failed:\n{output}")
