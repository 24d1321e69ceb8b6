"""The commands of ``nodetool`` and ``kvstore``. A time includes the start of the process, and the work of one node.

The floor of a command is :mod:`benchmarks.floors.bare_client`. Its server keeps the rows in LMDB, in token order.
"""

import json
import marshal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import batched, islice
from pathlib import Path
from typing import Final

import lmdb
from xxhash import xxh3_64_digest, xxh3_128_digest

from benchmarks.floors import bare_client
from benchmarks.floors.bare_server import Handler, serve
from benchmarks.floors.members import copy_table, run_member_among
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper_tools.kvstore import Mutation
from gossiper_tools.kvstore.devcluster.processes import LocalNode, start_cluster

_COMMAND_SECONDS_MAX: Final = 120
_VALUE: Final = "v" * 100
_TOKEN_BYTES: Final = 8
_DIGEST_BYTES: Final = 16


def _run_python(*arguments: str) -> None:
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL, timeout=_COMMAND_SECONDS_MAX)


@contextmanager
def _prepare_bare_command(handler: Handler, *arguments: str) -> Iterator[Callable[[], None]]:
    with serve(handler) as address:
        yield partial(_run_python, "-P", bare_client.__file__, address, *arguments)


@define_case("nodetool-status", 100, "members", Growth.LINEAR)
def show_status(size: int) -> Iterator[Workload]:
    with run_member_among(size, has_listener=True) as member:
        table = copy_table(member)

        def format_status(_request: bytes) -> bytes:
            lines = (
                f"{record['alive']} {endpoint:21} {record['values'].get('RACK')} {record['values']['HOST_ID']}"
                for endpoint, record in sorted(table.items())
            )
            return "\n".join(lines).encode()

        command = "-m", "gossiper_tools.nodetool", "--plaintext", "-h", member.endpoint, "status"
        with _prepare_bare_command(format_status, "call") as run_floor:
            yield Workload(partial(_run_python, *command), run_floor)


class _BareStore:
    """The rows of the floors, each with the digest that a repair needs."""

    def __init__(self, directory: Path) -> None:
        self._environment = lmdb.open(str(directory), map_size=2**30)

    def close(self) -> None:
        self._environment.close()

    def write(self, rows: Iterable[tuple[bytes, bytes]]) -> bytes:
        records = sorted((xxh3_64_digest(key) + key, xxh3_128_digest(key + value) + value) for key, value in rows)
        with self._environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(records)
        return b"written"

    def get(self, key: bytes) -> bytes:
        with self._environment.begin() as transaction:
            record = transaction.get(xxh3_64_digest(key) + key)
        assert record is not None
        return record[_DIGEST_BYTES:]

    def scan(self, start: bytes) -> bytes:
        with self._environment.begin() as transaction, transaction.cursor() as cursor:
            cursor.set_range(start)
            records = list(islice(cursor, bare_client.BATCH_ROWS + 1))
        next_start = records.pop()[0] if len(records) > bare_client.BATCH_ROWS else None
        return marshal.dumps(([(key[_TOKEN_BYTES:], value[_DIGEST_BYTES:]) for key, value in records], next_start))


@dataclass(frozen=True)
class _Stores:
    """A node and a bare store with the same rows, which ``rows_path`` also has as JSON lines."""

    node: LocalNode
    bare: _BareStore
    rows_path: Path

    def build_workload(self, arguments: list[str], run_floor: Callable[[], None]) -> Workload:
        command = "-m", "gossiper_tools.kvstore", *arguments, "--plaintext", "--node", self.node.clients
        return Workload(partial(_run_python, *command), run_floor, (self.node.ready["pid"],))


@contextmanager
def _fill_stores(size: int) -> Iterator[_Stores]:
    keys = [f"key{number}" for number in range(size)]
    with (
        tempfile.TemporaryDirectory(prefix="benchmark-") as directory,
        closing(LocalNode(Path(directory, "node"), plaintext=True, repair_period_seconds=0)) as node,
        closing(_BareStore(Path(directory, "bare"))) as bare,
    ):
        start_cluster([node])
        with node.client(timeout_seconds=_COMMAND_SECONDS_MAX) as client:
            for batch in batched(keys, bare_client.BATCH_ROWS, strict=False):
                client.write([Mutation(key.encode(), _VALUE.encode()) for key in batch])
                bare.write((key.encode(), _VALUE.encode()) for key in batch)
        rows_path = Path(directory, "rows.jsonl")
        rows_path.write_text("".join(json.dumps({"key": key, "value": _VALUE}) + "\n" for key in keys))
        yield _Stores(node, bare, rows_path)


@define_case("kvstore-get", 2000, "rows", Growth.CONSTANT)
def get_row(size: int) -> Iterator[Workload]:
    with _fill_stores(size) as stores, _prepare_bare_command(stores.bare.get, "call", "key0") as run_floor:
        yield stores.build_workload(["get", "key0"], run_floor)


@define_case("kvstore-put", 2000, "rows", Growth.CONSTANT)
def put_row(size: int) -> Iterator[Workload]:
    with (
        _fill_stores(size) as stores,
        _prepare_bare_command(lambda value: stores.bare.write([(b"key0", value)]), "call", _VALUE) as run_floor,
    ):
        yield stores.build_workload(["put", "key0", _VALUE], run_floor)


@define_case("kvstore-load", 2000, "rows", Growth.LINEAR)
def load_rows(size: int) -> Iterator[Workload]:
    """Each turn replaces all rows, so that the stores keep their size."""
    with _fill_stores(size) as stores:
        arguments = ["load", str(stores.rows_path)]
        with _prepare_bare_command(lambda rows: stores.bare.write(marshal.loads(rows)), *arguments) as run_floor:
            yield stores.build_workload(arguments, run_floor)


@define_case("kvstore-scan", 2000, "rows", Growth.LINEAR)
def scan_rows(size: int) -> Iterator[Workload]:
    with _fill_stores(size) as stores, _prepare_bare_command(stores.bare.scan, "scan") as run_floor:
        yield stores.build_workload(["scan"], run_floor)


CASES: Final = (show_status, get_row, put_row, load_rows, scan_rows)
