"""Implements ``kvstore demo``: three nodes gossip, and one hangs, misses writes, restarts and is repaired.

At the end, every row is compared across the replicas. Each step verifies its result and raises :class:`DemoError` if
the check fails.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unicodedata
from bisect import bisect
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import batched, permutations
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.progress import track

from gossiper.v1.admin_pb2 import LIVENESS_DOWN, PhiView
from gossiper_tools.kvstore.client import Consistency, Mutation
from gossiper_tools.kvstore.devcluster.children import ChildError, wait_until
from gossiper_tools.kvstore.devcluster.processes import INTERRUPT_SIGNALS, LocalNode, start_cluster, stop_cluster
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.nodetool.connection import NodeClient
from gossiper_tools.nodetool.errors import NodetoolError
from peerkit.logs import TRACE_LOGGER_NAME
from peerkit.signals import handle_stop_signals
from peerkit.tls.settings import SecuritySettings

#: The number of rows changed while a node is down. Every sixth one is deleted, and the rest are overwritten.
CHANGED_ROW_COUNT: Final = 600
_BATCH_ROWS: Final = 500
_COMMAND_SECONDS_MAX: Final = 120.0
#: The time allowed for a hung node to be marked down. This normally takes 4 s, but longer on a busy machine.
_MARK_DOWN_SECONDS_MAX: Final = 60.0
#: The demo shows the first reading of phi from each of these levels on. Phi passes them within a tenth of a second.
_PHI_LEVELS: Final = (0.01, 1, 4)
_PHI_POLL_SECONDS: Final = 0.005
_EXCHANGE_LINES_MAX: Final = 6
#: Matches an exchange with differences, among the lines that its initiator has traced for one peer.
_EXCHANGE_PATTERN: Final = re.compile(
    r"-> \S+ +Syn +\w+ of .*\n(-> \S+ +Syn +digest .*\n)*(<- \S+ +Ack +(state|request) .*\n)+(-> \S+ +Ack2 .*\n)*"
)


class DemoError(KvStoreError):
    """A step of the demo did not produce the expected result."""


def build_unicode_rows(rows_max: int) -> dict[bytes, bytes]:
    """Return up to ``rows_max`` rows that map the code point of a Unicode character to its name and category."""
    rows: dict[bytes, bytes] = {}
    for code in range(sys.maxunicode + 1):
        name = unicodedata.name(chr(code), None)
        if name is not None:
            value = {"name": name, "category": unicodedata.category(chr(code))}
            rows[f"U+{code:04X}".encode()] = json.dumps(value).encode()
        if len(rows) == rows_max:
            break
    return rows


class Demo:
    """Runs the steps of the demo and verifies their results.

    Args:
        console: The console to print to.
        nodes: Three nodes that have not been started.
        rows: The rows to load.
    """

    def __init__(self, console: Console, nodes: Sequence[LocalNode], rows: dict[bytes, bytes]) -> None:
        self._console = console
        self._print = console.print
        self._nodes = nodes
        self._rows = rows
        self._step_number = 0
        self._started_nodes: Sequence[LocalNode] = ()
        """The nodes that must be running when the next step starts."""
        self._expected_values: dict[bytes, bytes | None] = dict(rows)
        """The value that every replica must hold for each key at the end, or None if the key is deleted."""

    def run(self) -> None:
        """Run all steps."""
        first, second, third = self._nodes
        self._start_step("Start three nodes")
        start_cluster(self._nodes)
        self._started_nodes = self._nodes
        self._show_nodetool(first, "status")

        self._start_step("Load the Unicode database")
        self._write(first, "loading", [Mutation(key, value) for key, value in self._rows.items()])
        wait_until(lambda: len(set(self._fetch_root_hashes())) == 1, "the replicas still differ after the load")

        self._start_step("Gossip: an exchange in which two nodes differed")
        self._show_exchange()

        self._start_step(f"Phi accrual detector: {third.name} hangs")
        self._print("Phi stays near 0 during an acceptable pause of 3 s. The threshold is 8.")
        self._hang_until_convicted(third)
        self._show_nodetool(first, "status")
        third.kill()
        self._started_nodes = (first, second)

        self._start_step(f"Kill {third.name}, and write while it is down")
        self._write(second, "changing", self._build_changes())
        self._print(f"Two of the three replicas have the changes. {third.name} needs a repair.")

        self._start_step(f"Restart {third.name}")
        generation = third.ready["generation"]
        third.start()
        self._started_nodes = self._nodes
        wait_until(lambda: all(node.alive_count() == 3 for node in self._nodes), "the nodes do not see each other")
        if third.ready["generation"] <= generation:
            raise DemoError(f"{third.name} restarted without a new generation")
        self._print(
            f"{third.name} is up, but has missed {CHANGED_ROW_COUNT} changes. The roots of the Merkle trees differ:"
        )
        self._show_root_hashes(distinct_count=2)

        self._start_step("Merkle trees: repair the rows that differ")
        self._show_descent(first)
        output = self._show_nodetool(first, "repair")
        for label in ("Rows that differed", "Rows streamed"):
            if not re.search(rf"(?m)^ *{label} *: {CHANGED_ROW_COUNT:,}$", output):
                raise DemoError(f"expected nodetool repair to report '{label}: {CHANGED_ROW_COUNT}'")
        self._print(f"Only {CHANGED_ROW_COUNT} of {len(self._rows):,} rows were streamed. The roots are now equal:")
        self._show_root_hashes(distinct_count=1)

        self._start_step("Read all three replicas and compare every row")
        self._print(self._compare_replicas(), style="bold green")

    def _build_changes(self) -> list[Mutation]:
        """Return updates and deletes spread evenly across the rows, and record the expected values."""
        keys = list(self._rows)
        changes = []
        for number in range(CHANGED_ROW_COUNT):
            key = keys[number * len(keys) // CHANGED_ROW_COUNT]
            self._expected_values[key] = None if number % 6 == 0 else self._rows[key] + b" changed"
            changes.append(Mutation(key, self._expected_values[key] or b"", deleted=number % 6 == 0))
        return changes

    def _compare_replicas(self) -> str:
        """Compare every row with its expected value and with the other replicas, and return a summary line."""
        replicas = []
        for node in self._nodes:
            with node.client(timeout_seconds=_COMMAND_SECONDS_MAX) as client:
                scan = client.scan(consistency=Consistency.LOCAL, include_tombstones=True)
                replicas.append({row.key: row for row in scan})
            values = {key: None if row.deleted else row.value for key, row in replicas[-1].items()}
            wrong_keys = sorted({key for key, _ in values.items() ^ self._expected_values.items()})
            if wrong_keys:
                raise DemoError(f"{node.name} has {len(wrong_keys)} wrong rows, for example {wrong_keys[:3]}")
        if not replicas[0] == replicas[1] == replicas[2]:
            raise DemoError("the replicas have the same values but different row versions")
        (root,) = set(self._fetch_root_hashes())
        tombstone_count = sum(row.deleted for row in replicas[0].values())
        row_count = len(replicas[0]) - tombstone_count
        return f"all replicas identical: {row_count:,} rows, {tombstone_count:,} tombstones, root hash {root}"

    def _show_exchange(self) -> None:
        """Print a short exchange from the nodes' traces, which always include those of the joins."""
        exchanges = []
        for node, peer in permutations(self._nodes, 2):
            pattern = rf"{TRACE_LOGGER_NAME}: (.. {peer.peers} +(?:Syn|Ack).*\n)"
            trace = "".join(re.findall(pattern, node.log_path.read_text(errors="replace")))
            exchanges += [(match[0], node, peer) for match in _EXCHANGE_PATTERN.finditer(trace)]
        if not exchanges:
            raise DemoError("no node has traced an exchange with differences")
        text, node, peer = min(exchanges, key=lambda exchange: _rank_exchange(exchange[0]))
        self._print(f"{node.name} calls {peer.name}, as `kvstore serve --trace` has logged:\n{text.rstrip()}")

    def _hang_until_convicted(self, hung: LocalNode) -> None:
        """Suspend a node, and print its phi, as ``nodetool failuredetector`` reports it, until it is marked down."""
        with ExitStack() as stack:
            others = [node for node in self._nodes if node is not hung]
            clients = [
                stack.enter_context(NodeClient("", int(node.port), _COMMAND_SECONDS_MAX, SecuritySettings()))
                for node in others
            ]
            # A node queries the watcher of each peer, so its report would be late if that is the hung one.
            client = min(
                clients, key=lambda client: any(view.observer == hung.peers for view in _read_phi(client).values())
            )
            hung.set_paused(is_paused=True)
            deadline, shown_level = time.monotonic() + _MARK_DOWN_SECONDS_MAX, -1
            while (view := _read_phi(client)[hung.peers]).liveness != LIVENESS_DOWN and time.monotonic() < deadline:
                if view.silence_seconds >= 1 and (level := bisect(_PHI_LEVELS, view.phi)) > shown_level:
                    shown_level = level
                    self._print(_format_phi(view))
                time.sleep(_PHI_POLL_SECONDS)
            # The report has the watcher's phi of the conviction only once both nodes have learned of that.
            wait_until(lambda: all(node.alive_count() == 2 for node in others), f"{hung.name} is not DOWN")
            self._print(f"{_format_phi(_read_phi(client)[hung.peers])}, convicted by its monitors")

    def _show_descent(self, node: LocalNode) -> None:
        """Print the levels of a descent. It is a preview, so that the differences remain for the repair."""
        arguments = ("repair", "--preview", "--strategy", "tree")
        result = json.loads(self._run_nodetool(node, *arguments, "--output", "json"))
        if result["rows_differing"] != CHANGED_ROW_COUNT:
            raise DemoError(f"the descent found {result['rows_differing']} rows instead of {CHANGED_ROW_COUNT}")
        self._print(f"`nodetool {' '.join(arguments)}` follows the hashes that differ:")
        levels = zip(result["tree_nodes_compared"], result["tree_nodes_differing"], strict=True)
        for level, (compared, differing) in enumerate(levels, start=1):
            self._print(f"  level {level}: {compared:,} tree nodes compared, {differing:,} differed")
        self._print(f"Listing the rows of those leaves finds the {CHANGED_ROW_COUNT} that differ.")
        self._print(f"That took {result['find_bytes']:,} bytes, including the row digests that a preview adds.")
        self._print("By default, a repair finds the rows with sketches instead:")

    def _show_root_hashes(self, *, distinct_count: int) -> None:
        roots = self._fetch_root_hashes()
        for node, root in zip(self._nodes, roots, strict=True):
            self._print(f"  {node.name}: root hash {root}")
        if len(set(roots)) != distinct_count:
            raise DemoError(f"the number of distinct root hashes should be {distinct_count}")

    def _fetch_root_hashes(self) -> list[str]:
        """Return the root hash of each replica."""
        outputs = (self._run_nodetool(node, "replicas", "--output", "json") for node in self._nodes)
        return [json.loads(output)["root_digest"] for output in outputs]

    def _write(self, node: LocalNode, label: str, mutations: Sequence[Mutation]) -> None:
        batches = list(batched(mutations, _BATCH_ROWS, strict=False))
        started_at = time.monotonic()
        with node.client(timeout_seconds=_COMMAND_SECONDS_MAX) as client:
            hide_progress = not self._console.is_terminal
            for batch in track(batches, label, console=self._console, transient=True, disable=hide_progress):
                client.write(batch)
        seconds = time.monotonic() - started_at
        self._print(f"{label} {len(mutations):,} rows took {seconds:.1f} s.")

    def _show_nodetool(self, node: LocalNode, *arguments: str) -> str:
        """Run nodetool against a node, print the command and its output, and return that output."""
        self._print(f"\n$ nodetool -p {node.port} {' '.join(arguments)}", style="bold")
        output = self._run_nodetool(node, *arguments)
        self._print(output.strip("\n"))
        return output

    def _run_nodetool(self, node: LocalNode, *arguments: str) -> str:
        command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", node.port, *arguments]
        result = subprocess.run(  # noqa: S603 - runs the current interpreter
            command, capture_output=True, text=True, check=False, timeout=_COMMAND_SECONDS_MAX
        )
        if result.returncode != 0:
            raise DemoError(f"nodetool {' '.join(arguments)} exited with status {result.returncode}: {result.stderr}")
        return result.stdout

    def _start_step(self, title: str) -> None:
        for node in self._started_nodes:
            if not node.is_running:
                raise ChildError(f"{node.name} exited unexpectedly; its log ends with:\n{node.read_log_tail()}")
        self._step_number += 1
        self._print(f"\n{self._step_number}. {title}", style="bold cyan")


def _read_phi(client: NodeClient) -> dict[str, PhiView]:
    """Query the admin service directly, because starting nodetool takes longer than the rise of phi."""
    try:
        return {view.endpoint: view for view in client.query("GetFailureDetector").endpoints}
    except NodetoolError as error:
        raise DemoError(f"cannot read the failure detector: {error}") from None


def _format_phi(view: PhiView) -> str:
    return f"  silent for {view.silence_seconds:.2f} s: phi {view.phi:5.2f}"


def _rank_exchange(text: str) -> tuple[object, ...]:
    """Return a sort key that puts first the shortest exchange that has an Ack2, and a value with its @version."""
    return text.count("\n") > _EXCHANGE_LINES_MAX, "Ack2" not in text, "@" not in text, len(text)


def run_demo(*, interval_seconds: float, rows: int) -> None:
    """Run the demo in a temporary directory.

    Args:
        interval_seconds: The gossip interval.
        rows: The number of rows to load.

    Raises:
        DemoError: A step failed. The directory is kept for inspection.
    """
    console = Console(highlight=False, emoji=False, markup=False, soft_wrap=True)
    directory = Path(tempfile.mkdtemp(prefix="kvstore-demo-"))
    nodes = [
        LocalNode(
            directory / f"node{number}",
            interval_seconds=interval_seconds,
            trace=True,
            repair_period_seconds=0,  # Otherwise the third node would catch up by itself.
            request_timeout_seconds=30,  # Requests can be slow on a busy machine.
        )
        for number in (1, 2, 3)
    ]
    with ExitStack() as removal:
        removal.callback(shutil.rmtree, directory, ignore_errors=True)
        try:
            with handle_stop_signals(signal.default_int_handler, INTERRUPT_SIGNALS):
                Demo(console, nodes, build_unicode_rows(rows)).run()
        except (KvStoreError, ChildError) as error:
            removal.pop_all()
            raise DemoError(f"{error}\nthe logs and data of the nodes are kept in {directory}") from None
        finally:
            stop_cluster(nodes)
