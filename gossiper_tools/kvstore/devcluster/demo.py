"""The demonstration: three nodes, one dies, misses writes, comes back, is repaired; then every row is compared.

Each step checks what it says, and raises :class:`DemoError` if it is not true.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import grpc
from rich.console import Console
from rich.progress import track

from antientropy.v1 import admin_pb2, admin_pb2_grpc
from gossiper_tools.kvstore.coordinator import Consistency, Mutation
from gossiper_tools.kvstore.devcluster.children import ChildError, wait_until
from gossiper_tools.kvstore.devcluster.processes import LocalNode, call_until_signal, start_cluster, stop_cluster
from gossiper_tools.kvstore.errors import KvStoreError
from peerkit.rpc.channels import CHANNEL_OPTIONS, with_options

#: Changed while a node is down: five of six are overwritten, the sixth is deleted.
CHANGES: Final = 600
_BATCH_ROWS: Final = 500
_COMMAND_SECONDS_MAX: Final = 120.0
#: A node that is killed is DOWN after 4 s; a busy machine may take longer.
_DOWN_SECONDS_MAX: Final = 60.0


class DemoError(KvStoreError):
    """Something in the demonstration is not as it should be."""


def unicode_rows(rows_max: int) -> dict[bytes, bytes]:
    """Each named character of the Unicode database: the key is its code point, the value says what it is."""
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
    """The steps, in their order.

    Args:
        console: where everything is shown.
        nodes: three, not started.
        rows: what is loaded.
    """

    def __init__(self, console: Console, nodes: Sequence[LocalNode], rows: dict[bytes, bytes]) -> None:
        self._console = console
        self._nodes = nodes
        self._rows = rows
        self._section = 0
        self._expected: dict[bytes, bytes | None] = dict(rows)
        """The value that every replica must hold in the end; None: deleted."""

    def run(self) -> int:
        """All steps."""
        first, second, third = self._nodes
        self._begin("Start three nodes")
        start_cluster(self._nodes)
        self._nodetool(first, "-pp", "status")

        self._begin("Load the Unicode database")
        self._write(first, "loading", [Mutation(key, value) for key, value in self._rows.items()])
        wait_until(lambda: len(self._roots()) == 1, "the replicas are not equal after all rows were written")

        self._begin(f"Kill {third.name}")
        third.kill()
        killed_at = time.monotonic()
        wait_until(
            lambda: first.alive_count() == second.alive_count() == 2, f"{third.name} is not DOWN", _DOWN_SECONDS_MAX
        )
        self._say(f"{time.monotonic() - killed_at:.1f} s later both other nodes know that it is down:")
        self._nodetool(first, "-pp", "status")
        self._nodetool(first, "why", third.peers)

        self._begin(f"Write while {third.name} is down")
        self._write(second, "changing", self._changes())
        self._say(f"Two of three replicas have the changes. Only repair brings them to {third.name}.")

        self._begin(f"Start {third.name} again")
        generation = third.ready["generation"]
        third.start()
        wait_until(lambda: all(node.alive_count() == 3 for node in self._nodes), "the nodes do not see each other")
        if third.ready["generation"] <= generation:
            raise DemoError(f"{third.name} came back without a new generation")
        if len(self._roots()) != 2:
            raise DemoError(f"{third.name} should differ from the others, and only {third.name}")
        self._say(f"{third.name} is up, and lacks {CHANGES} changes.")

        self._begin("Repair")
        lines = self._nodetool(first, "repair")
        for label in ("Rows that differed", "Rows moved"):
            if _number_after(label, lines) != CHANGES:
                raise DemoError(f"nodetool repair should say {label}: {CHANGES}")
        self._say(
            f"Only the {CHANGES} rows that differ moved. To find them among {len(self._rows):,} took "
            f"{_number_after('Bytes for finding', lines):,} bytes."
        )

        self._begin("Read all three replicas and compare every row")
        self._console.print(self._compare(), style="bold green", soft_wrap=True)
        return 0

    def _changes(self) -> list[Mutation]:
        """Overwrites and deletions, spread evenly over all rows."""
        keys = list(self._rows)
        changes = []
        for number in range(CHANGES):
            key = keys[number * len(keys) // CHANGES]
            self._expected[key] = None if number % 6 == 0 else self._rows[key] + b" changed"
            changes.append(Mutation(key, self._expected[key] or b"", deleted=number % 6 == 0))
        return changes

    def _compare(self) -> str:
        """Compare every row with what was written last, and with the other replicas."""
        replicas = []
        for node in self._nodes:
            with node.client(timeout_seconds=_COMMAND_SECONDS_MAX) as client:
                scan = client.scan(consistency=Consistency.LOCAL, include_tombstones=True)
                replicas.append({row.key: row for row in scan})
            values = {key: None if row.deleted else row.value for key, row in replicas[-1].items()}
            wrong = [key for key in values.keys() | self._expected.keys() if values.get(key) != self._expected.get(key)]
            if wrong or values.keys() != self._expected.keys():
                raise DemoError(f"{node.name} has {len(wrong)} wrong rows, for example {wrong[:3]}")
        if not replicas[0] == replicas[1] == replicas[2]:
            raise DemoError("the versions of the rows differ")
        (root,) = self._roots()
        deleted = sum(row.deleted for row in replicas[0].values())
        return f"all replicas identical: {len(replicas[0]) - deleted:,} rows, {deleted:,} tombstones, root hash {root}"

    def _roots(self) -> set[str]:
        """The different root hashes of the replicas."""
        roots = set()
        for node in self._nodes:
            with grpc.insecure_channel(node.ready["admin"], options=with_options(CHANNEL_OPTIONS)) as channel:
                stub = admin_pb2_grpc.RepairAdminServiceStub(channel)
                answer = stub.DescribeReplica(admin_pb2.DescribeReplicaRequest(), timeout=_COMMAND_SECONDS_MAX)
            roots.add(answer.root_digest.hex())
        return roots

    def _write(self, node: LocalNode, label: str, mutations: Sequence[Mutation]) -> None:
        batches = [mutations[begin : begin + _BATCH_ROWS] for begin in range(0, len(mutations), _BATCH_ROWS)]
        begun = time.monotonic()
        with node.client(timeout_seconds=_COMMAND_SECONDS_MAX) as client:
            hidden = not self._console.is_terminal
            for batch in track(batches, label, console=self._console, transient=True, disable=hidden):
                client.write(batch)
        seconds = time.monotonic() - begun
        self._say(f"{label} {len(mutations):,} rows took {seconds:.1f} s.")

    def _nodetool(self, node: LocalNode, *arguments: str) -> list[str]:
        """Run the command as an operator does, and show it with its output."""
        self._console.print(f"\n$ nodetool -p {node.admin} {' '.join(arguments)}", style="bold", soft_wrap=True)
        output = self._run(node, *arguments)
        self._console.print(output.strip("\n"), soft_wrap=True)
        return output.splitlines()

    def _run(self, node: LocalNode, *arguments: str) -> str:
        command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", node.admin, *arguments]
        ended = subprocess.run(  # noqa: S603 - this Python
            command, capture_output=True, text=True, check=False, timeout=_COMMAND_SECONDS_MAX
        )
        if ended.returncode != 0:
            raise DemoError(f"nodetool {' '.join(arguments)} ended with status {ended.returncode}: {ended.stderr}")
        return ended.stdout

    def _begin(self, title: str) -> None:
        for node in self._nodes[: 3 if self._section else 0]:
            if self._section not in (3, 4) and not node.is_running:
                raise ChildError(f"{node.name} has ended; its log ends with:\n{node.log_end()}")
        self._section += 1
        self._console.print(f"\n{self._section}. {title}", style="bold cyan")

    def _say(self, text: str) -> None:
        self._console.print(text)


def _number_after(label: str, lines: Sequence[str]) -> int:
    """The number in the line of a summary with this label; -1: there is none."""
    for line in lines:
        if match := re.match(rf"\s*{re.escape(label)}\s*:\s*([\d,]+)", line):
            return int(match[1].replace(",", ""))
    return -1


def run_demo(*, interval_seconds: float, rows: int) -> int:
    """Run the demonstration; returns the exit status.

    Args:
        interval_seconds: gossip interval.
        rows: load so many.

    Raises:
        DemoError, ChildError: something was not as it should be.
    """
    console = Console(highlight=False, emoji=False, markup=False)
    directory = Path(tempfile.mkdtemp(prefix="kvstore-demo-"))
    nodes = [
        LocalNode(
            directory / f"node{number}",
            interval_seconds=interval_seconds,
            repair_period_seconds=0,  # a repair that begins by itself would heal the third node too early
            write_timeout_seconds=30,  # on a busy machine a write takes long
            read_timeout_seconds=30,
        )
        for number in (1, 2, 3)
    ]
    try:
        call_until_signal(Demo(console, nodes, unicode_rows(rows)).run)
    except (KvStoreError, ChildError) as error:
        stop_cluster(nodes)
        raise DemoError(f"{error}\nthe logs and data of the nodes are kept in {directory}") from None
    except BaseException:
        stop_cluster(nodes)
        shutil.rmtree(directory)
        raise
    stop_cluster(nodes)
    shutil.rmtree(directory)
    return 0
