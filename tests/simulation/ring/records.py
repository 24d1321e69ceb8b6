"""Records the nodes and repairs of a simulated ring, from their stores and from the network."""

import math
from collections import UserDict
from dataclasses import dataclass, field
from typing import Final

from antientropy import ApplicationStore, RepairMode, RepairOptions, RepairService
from antientropy.v1.repair_pb2 import ScanRequest, ValidateRequest
from gossiper import AsyncGossiper
from peerkit.rpc.fake_network import Crossing

Row = tuple[str, int, str | None]
Ring = tuple[str, ...]

#: The partition of each key that the application writes.
PARTITIONS: Final = {key: ApplicationStore.partition_of(key) for key in (f"key {number}" for number in range(24))}
STEPS: Final = ("turns", "scan", "survey", "sessions", "check", "drop")


@dataclass(eq=False)
class Node:
    """A machine with its disk. It has a member and a service while its process runs."""

    endpoint: str
    views: list[tuple[float, Ring]]
    """Each view of the ring that this node has had, with the time at which it began."""
    rows: dict[str, Row] = field(default_factory=dict)
    system_table: UserDict[str, str] = field(default_factory=UserDict)
    """It stands for the table of a database. With a dict, a handoff would write the rows again and hide a loss."""
    drops: list[tuple[float, Row, Repair | None]] = field(default_factory=list)
    """The rows that have left this machine, each with its time and repair. One that has left with a disk has none."""
    delay_seconds: dict[str, float] = field(default_factory=dict)
    """The duration of ``scan``, ``merge`` and ``drop``."""
    failing_function: str = ""
    process: tuple[AsyncGossiper, RepairService] | None = None
    has_scheduler: bool = False
    crash_count: int = 0
    accepts_writes: bool = True
    leaves_until: float = 0.0
    """The end of its last ``leave()``, during which it keeps its rows because the leave may fail."""
    is_crashing: bool = False
    """True while a killed process cleans up, which a real one cannot do."""
    scan_count: int = 0
    scanned_at: float = 0.0
    finisher: Repair | None = None
    """Of the repairs that have sent Finish to this node, the last to request a scan. No other can have its turn."""

    def mount(self, other: Node) -> None:
        """Use the database of another machine."""
        self.rows, self.system_table, self.drops = other.rows, other.system_table, other.drops

    def unmount(self, now: float) -> None:
        """Go on with an empty database."""
        self.drops = [*self.drops, *((now, row, None) for row in self.rows.values())]
        self.rows, self.system_table = {}, UserDict()

    def has_lost(self, row: Row, since: float) -> bool:
        """Return whether the row, or a newer version, has left with a disk."""
        lost = (old for at, old, repair in self.drops if at >= since and repair is None)
        return any(old[0] == row[0] and old[1] >= row[1] for old in lost)

    def has(self, row: Row) -> bool:
        return row[0] in self.rows and self.rows[row[0]][1] >= row[1]

    def has_had(self, row: Row, since: float) -> bool:
        return self.has(row) or any(at >= since and old[0] == row[0] and old[1] >= row[1] for at, old, _ in self.drops)

    def list_views(self, since: float) -> list[Ring]:
        ends = [at for at, _ in self.views[1:]] + [math.inf]
        return [ring for (_, ring), end in zip(self.views, ends, strict=True) if end >= since]


@dataclass(eq=False)
class Repair:
    """One repair, which the simulation or a scheduler has started."""

    initiator: Node
    options: RepairOptions
    started_at: float
    rows: dict[Node, list[Row]]
    """The rows of every store at the start."""
    members: list[Node]
    """The running members that the initiator considered alive at the start."""
    is_scheduled: bool = False
    id: str = ""
    step: str = ""
    scans: dict[Node, tuple[float, list[Row]]] = field(default_factory=dict)
    """The time at which each node was first asked to scan, and its rows at that time."""
    delegates: list[Node] = field(default_factory=list)
    """The other nodes that were asked to coordinate a part, in that order."""
    dropped_at: dict[Node, float] = field(default_factory=dict)
    """The time at which the last call of ``drop`` on each node has ended."""
    is_completed: bool = False
    worked_at: float = 0.0
    """The time of the first Finish request, or of the last ``scan`` or ``merge`` that only this repair can explain."""
    ended_at: float = math.inf

    def may_merge_into(self, node: Node) -> bool:
        mode = self.options.mode
        return mode is RepairMode.REPAIR or (mode is RepairMode.PULL and node is self.initiator)

    def covers(self, partition: int) -> bool:
        tokens, ranges = (partition << 56, (partition + 1 << 56) - 1), self.options.token_ranges
        return not ranges or any(all(map(part.contains, tokens)) for part in ranges)

    def list_due_rows(self, node: Node, partition: int) -> list[Row]:
        """Return the rows that a node had at the start or for its scan, unless another repair has dropped them."""
        due = []
        for since, rows in (self.started_at, self.rows.get(node, [])), self.scans.get(node, (0.0, [])):
            gone = {row[0] for at, row, repair in node.drops if at >= since and repair is not self}
            due += [row for row in rows if PARTITIONS[row[0]] == partition and row[0] not in gone]
        return due

    def list_kept_rows(self, node: Node, partition: int) -> list[Row]:
        """Return the due rows that a node still has unchanged. A dropped one may have come back since."""
        kept = set(node.rows.values()).difference(row for _, row, repair in node.drops if repair is self)
        return [row for row in self.list_due_rows(node, partition) if row in kept]


def identify_step(request: Crossing, previous_step: str) -> str:
    """Return the step of a repair that a request shows, or an empty string."""
    if request.method == "Scan":
        scan = ScanRequest.FromString(request.data)
        if scan.turn_for:
            return "" if scan.held_turn else "turns"  # A turn is renewed in all steps.
        return "check" if scan.is_check else "scan"
    if request.method == "Validate":
        # Only the survey sends ranges without a root.
        is_survey = not any(entry.root_digest for entry in ValidateRequest.FromString(request.data).ranges)
        return "survey" if is_survey and previous_step in {"scan", "survey"} else "sessions"
    if request.method in {"Repair", "Compare", "Locate", "Fetch", "Push", "Send"}:
        return "sessions"
    return "drop" if request.method in {"Finish", "Keep"} else ""
