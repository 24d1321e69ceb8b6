"""A cluster of ``kvstore`` processes for :mod:`benchmarks.support.repair_trials`."""

import io
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Final

from benchmarks.support.common import ROOT, Json
from benchmarks.support.repair_trials import Rows, TrialError, measure_cost
from gossiper_tools.kvstore import Consistency, Mutation
from gossiper_tools.kvstore.devcluster.children import wait_until
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster
from gossiper_tools.nodetool.main import main as run_nodetool

_BATCH_ROWS: Final = 1000
#: The default is too short for a large batch while a dozen nodes share two cores.
_REQUEST_SECONDS_MAX: Final = 60


@contextmanager
def run_kvstore(node_count: int, checkout: Path = ROOT) -> Iterator[KvStoreCluster]:
    """Run a cluster from the code in ``checkout``. Its nodes listen on all addresses, so call this only isolated."""
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        # Without a repair period, a returning node does not catch up by itself.
        nodes = [
            LocalNode(Path(directory, f"node{number}"), plaintext=True, repair_period_seconds=0)
            for number in range(node_count)
        ]
        for node in nodes:
            node.settings |= {"listen": f"[::]:{node.port}", "advertise": node.peers}
            node.settings["request_timeout_seconds"] = _REQUEST_SECONDS_MAX
            node.prefix = ["env", f"--chdir={checkout}", f"PYTHONPATH={checkout}"]
        try:
            start_cluster(nodes)
            yield KvStoreCluster(nodes)
        finally:
            for node in nodes:
                node.close()


class KvStoreCluster:
    """The running nodes, with the methods of :class:`benchmarks.support.repair_trials.Cluster`."""

    def __init__(self, nodes: list[LocalNode]) -> None:
        self._nodes = nodes

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""
        return [node.ready["pid"] for node in self._nodes]

    def write(self, rows: Rows) -> None:
        """Write ``rows`` through the first node."""
        mutations = [Mutation(key, value) for key, value in rows.items()]
        with self._nodes[0].client(timeout_seconds=2 * _REQUEST_SECONDS_MAX) as client:
            for start in range(0, len(mutations), _BATCH_ROWS):
                client.write(mutations[start : start + _BATCH_ROWS])

    def miss_writes(self, rows: Rows) -> None:
        """Stop the last node, write ``rows``, and start it again."""
        *others, last = self._nodes
        last.stop()
        self._wait_until_only_alive(others)
        self.write(rows)
        last.start()
        self._wait_until_only_alive(self._nodes)

    def read_last_node(self, rows: Rows) -> Rows:
        """Return the last node's own values for the keys of ``rows``."""
        with self._nodes[-1].client(timeout_seconds=2 * _REQUEST_SECONDS_MAX) as client:
            return {row.key: row.value for row in client.scan(consistency=Consistency.LOCAL) if row.key in rows}

    def repair(self, *, is_full: bool) -> Json:
        """Run ``nodetool repair`` in this process, and return its cost, streamed rows and round trips."""
        arguments = ["--plaintext", "-h", "::1", "-p", self._nodes[0].port, "--output", "json", "repair"]
        if is_full:
            arguments.append("--full")
        with redirect_stdout(io.StringIO()) as output, measure_cost(self.pids) as cost:
            status = run_nodetool(arguments)
        if status:
            raise TrialError(f"nodetool repair exited with status {status}:\n{output.getvalue()}")
        report = json.loads(output.getvalue())
        return cost | {"rows_streamed": report["rows_moved"], "round_trips": report["round_trips"]}

    def kill_second_node(self) -> None:
        """Kill the second node with SIGKILL, and wait until all others have marked it down."""
        first, second, *others = self._nodes
        second.kill()
        self._wait_until_only_alive([first, *others])

    @staticmethod
    def _wait_until_only_alive(nodes: list[LocalNode]) -> None:
        wait_until(
            lambda: all(node.alive_count() == len(nodes) for node in nodes),
            f"not every node counts {len(nodes)} live members",
        )
