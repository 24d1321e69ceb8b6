"""An application's database on a simulated disk, whose functions fail before, within and after their commit.

The disk's ``metadata`` is the system table, so a backup has the rows and the table from the same moment.
"""

from __future__ import annotations

import math
from base64 import b64decode
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from antientropy import ApplicationRowStore, Row, StoreError
from antientropy.sharding.codec import decode_roster
from antientropy.sharding.ring import ROSTER_KEY
from antientropy.sharding.v1 import cluster_pb2 as pb
from tests.simulation.process import Process
from tests.simulation.store import gaps

if TYPE_CHECKING:
    from tests.simulation.store.machine import StoreMachine

T = TypeVar("T")

#: The fraction of faults in which each function fails. Frequent failures of the early steps of a write would hide the
#: later ones, and ``scan`` and ``drop`` are rarely called.
FAILING_FRACTIONS: Final = {"scan": 0.8, "get": 0.4, "save": 0.7, "drop": 0.9, "table read": 0.2, "table write": 0.3}
#: Most drops follow the fault phase. They can fail at any time, because no request depends on them.
_LASTING_PROBABILITIES: Final = {"drop": 0.3}
_ROSTER_ENTRY: Final = f"metadata:{ROSTER_KEY}"


class DatabaseStore(ApplicationRowStore):
    """The store of one process, which knows nothing of its machine's disk until it has scanned it."""

    def __init__(self, machine: StoreMachine, process: Process) -> None:
        database = _Connection(machine, process)
        super().__init__(database.scan, database.find, database.save, database.drop, system_table=database)
        self.disk = machine.disk


class _Connection:
    """The four functions and the system table."""

    def __init__(self, machine: StoreMachine, process: Process) -> None:
        self._machine, self._process = machine, process
        self._disk, self._oracle = machine.disk, machine.oracle
        self._has_scanned = False

    def _iter_until_failure(self, name: str, items: Sequence[T], *, is_write: bool = False) -> Iterator[T]:
        """Yield ``items``. A failure or a crash can precede the first one, and follow each."""
        rng = self._machine.rng
        probability = (_LASTING_PROBABILITIES | self._machine.failure_probabilities).get(name, 0.0)
        failing_position = rng.randint(0, len(items)) if rng.random() < probability else math.inf
        for position in range(len(items) + 1):
            if not self._process.alive:
                raise ConnectionError("the simulated process was killed")
            moment = "before" if position == 0 else "after" if position == len(items) else "within"
            if is_write:
                self._check_write(f"{moment} {name}")
            if position == failing_position:
                self._oracle.record_fault(self._disk, f"failures {moment} {name}")
                raise ConnectionError(f"a simulated failure {moment} {name}")
            yield from items[position : position + 1]

    def _check_write(self, moment: str) -> None:
        try:
            self._machine.check_write(self._process)
        except StoreError as error:
            if not self._process.alive:
                self._oracle.record_fault(self._disk, f"crashes {moment}")
            raise OSError(str(error)) from None  # A database does not raise the library's errors.

    # -- rows --------------------------------------------------------------------------------------------------------

    def _read(self, name: str, rows: Sequence[Row]) -> Iterator[tuple[bytes, int, bytes | None]]:
        for row in self._iter_until_failure(name, rows):
            yield row.key, row.version, None if row.deleted else row.value

    def scan(self) -> Iterator[Any]:
        yield from self._read("scan", [*self._disk.rows.values()])
        self._oracle.record_scan(self._disk, is_repeated=self._has_scanned)

    def find(self, keys: list[bytes]) -> Iterator[Any]:
        return self._read("get", [self._disk.rows[key] for key in keys if key in self._disk.rows])

    def save(self, rows: list[Any]) -> None:
        for key, version, value in self._iter_until_failure("save", rows, is_write=True):
            row = Row(key, version, value or b"", deleted=value is None)
            gaps.check_write(self._disk.name, row.token)
            self._oracle.record_stored(self._disk, row)

    def drop(self, rows: list[Any]) -> None:
        for key, _, _ in self._iter_until_failure("drop", rows, is_write=True):
            if key in self._disk.rows:
                gaps.check_write(self._disk.name, self._disk.rows[key].token)
                self._oracle.record_removed(self._disk, key)

    # -- the system table --------------------------------------------------------------------------------------------

    def get(self, key: str) -> str | None:
        (value,) = self._iter_until_failure("table read", [self._disk.metadata.get(key)])
        self._has_scanned |= key == "commit"  # The store checks a scan against this entry.
        self._report_roster(key)
        return None if value is None else value.decode()

    def setdefault(self, key: str, value: str) -> str:
        if (stored := self.get(key)) is None:
            self[key] = stored = value
        return stored

    def __setitem__(self, key: str, value: str) -> None:
        for text in self._iter_until_failure("table write", [value], is_write=True):
            self._disk.metadata[key] = text.encode()
            self._disk.has_unreported_roster |= key == _ROSTER_ENTRY
        self._report_roster(key)

    def _report_roster(self, key: str) -> None:
        """Report the roster that the node now acts on. One whose write has raised counts only if a start reads it."""
        if key == _ROSTER_ENTRY and self._disk.has_unreported_roster:
            self._disk.has_unreported_roster = False
            if data := b64decode(self._disk.metadata[key]):  # An undone first roster leaves none.
                self._oracle.record_roster(self._disk, decode_roster(pb.Roster.FromString(data)))
