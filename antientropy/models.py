"""The values that go into a repair and come out of it: its options, and what is told of it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from antientropy.core.modes import RepairMode, Strategy
from antientropy.core.tokens import TokenRange

if TYPE_CHECKING:  # those who print reports need no numpy
    from antientropy.core.merkle import Root


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairOptions:
    """The request of an operator or of the scheduler; the defaults repair everything with everybody."""

    token_ranges: tuple[TokenRange, ...] = ()
    """Disjoint, ascending; empty: all ranges of the keyspace that this node holds."""
    primary_only: bool = False
    """Only ranges whose primary replica is this node (``-pr``)."""
    peers: tuple[str, ...] = ()
    """Only these replicas (``-hosts``): ``host:port``, or all at a ``host``; empty: all. The coordinator always takes
    part."""
    datacenters: tuple[str, ...] = ()
    """Only replicas of these data centres (``-dc``, ``-local``); empty: all."""
    mode: RepairMode = RepairMode.REPAIR
    full: bool = False
    """Do not trust the maintained trees: every participant builds its own anew, from its rows' digests (``-full``)."""
    force: bool = False
    """Leave dead replicas out and call the result complete; it never counts as repaired (``--force``)."""
    strategy: Strategy = Strategy.AUTO
    trace: bool = False
    """Report every request with its bytes and its time."""

    @property
    def restricted(self) -> bool:
        """True if such a repair never counts for the purge of tombstones, whichever replicas take part."""
        return self.force or self.mode is not RepairMode.REPAIR


class RepairState(Enum):
    """The state of a repair; the first three are under way. Recorded by these names."""

    PREPARING = "preparing"
    COMPARING = "comparing"
    STREAMING = "streaming"
    COMPLETED = "completed"
    PARTIAL = "partial"
    """Some replicas or ranges failed; the others are equal."""
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def is_final(self) -> bool:
        """True if the repair has ended."""
        return self in (RepairState.COMPLETED, RepairState.PARTIAL, RepairState.FAILED, RepairState.CANCELLED)


@dataclass(slots=True)
class RepairStatistics:
    """Sums of one repair, or of one pair. ``bytes`` are serialized messages, without HTTP/2 framing."""

    rows_differing: int = 0
    """Rows that were not the same on all replicas that took part."""
    rows_moved: int = 0
    """Row copies that travelled ..."""
    rows_optimal: int = 0
    """... and the fewest that could have; where keys share tokens, those that changed their receiver."""
    rows_conflicting: int = 0
    """Rows of equal version and different content."""
    find_bytes: int = 0
    """Everything that travelled but keys and values of rows."""
    move_bytes: int = 0
    """Keys and values of rows."""
    round_trips: int = 0
    """The longest chain of requests that waited for each other, summed over passes."""
    requests: int = 0
    pairs_compared: int = 0
    pairs_equal: int = 0
    strategies: dict[str, int] = field(default_factory=dict)
    """Number of searches by each strategy: sketch, descent, rows."""
    elapsed_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class FlowPreview:
    """The rows that would go from one replica to another."""

    source: str
    target: str
    rows: int
    row_bytes: int
    """Keys and values."""
    tombstones: int
    first_keys: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class RepairUpdate:
    """A step of a repair, for people (``message``) and for programs (the rest)."""

    repair_id: str
    message: str
    """One line in nodetool's words; empty when only numbers changed."""
    state: RepairState
    progress: float
    """Share of the work that is done, 0 to 1."""
    statistics: RepairStatistics
    """A copy."""
    rows_to_move: int = 0
    """As far as is known yet; ``statistics.rows_moved`` of them have moved."""
    previews: tuple[FlowPreview, ...] = ()
    """Of a preview: in its last update."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Replicas that missed anything, and why: in the last update, of a repair that is partial or failed."""
    trace: bool = False
    """A line that only ``--trace`` shows."""

    @property
    def is_last(self) -> bool:
        """True if the repair has ended with this."""
        return self.state.is_final


@dataclass(frozen=True, slots=True)
class RepairInfo:
    """A repair as ``nodetool repair_admin list`` and ``history`` show it."""

    repair_id: str
    keyspace: str
    state: RepairState
    coordinator: str
    replicas: tuple[str, ...]
    token_ranges: tuple[TokenRange, ...]
    started_at: float
    """Seconds since the epoch, as the two below."""
    updated_at: float
    ended_at: float | None
    progress: float
    statistics: RepairStatistics
    detail: str = ""
    """Why it failed, or is partial; for people."""
    mode: RepairMode = RepairMode.REPAIR
    restricted: bool = False
    """It does not count as a repair of all replicas: some were not asked for, or see ``RepairOptions.restricted``."""


@dataclass(frozen=True, slots=True)
class RangeSummary:
    """``nodetool repair_admin summarize``: how long ago each part of a keyspace was repaired."""

    keyspace: str
    token_range: TokenRange
    repaired_at: float | None
    """Start of the last complete repair in seconds since the epoch; None: never."""
    purged_version: int
    """Tombstones with a lesser version are gone."""
    differences_last: int
    """Rows that its last repair found different."""
    due_at: float | None = None
    """Time when the scheduler will repair it; None: no schedule."""
    stalled: bool = False
    """Not repaired for longer than its period allows."""
    not_asked: tuple[str, ...] = ()
    """Replicas that are down or did not answer: they may have coordinated a later repair, or the only one."""


@dataclass(frozen=True, slots=True)
class ScheduledRange:
    """A range as the scheduler sees it."""

    keyspace: str
    token_range: TokenRange
    repaired_at: float | None
    """Start of its last complete repair in seconds since the epoch; None: never."""
    due_at: float
    repair_id: str = ""
    """Of the repair that is under way; empty: none."""
    stalled: bool = False
    """Not repaired for longer than the period allows."""
    failures: int = 0
    """In a row."""
    last_error: str = ""
    """Of the last of them."""
    waits_for: tuple[str, ...] = ()
    """Replicas without which it is not begun, as they are down."""


@dataclass(frozen=True, slots=True)
class ScheduleStatus:
    """``nodetool repair_admin schedule``."""

    paused: bool
    period_seconds: float
    windows: tuple[str, ...]
    """``22:00-06:00`` each; empty: always."""
    in_window: bool
    ranges: tuple[ScheduledRange, ...]
    """By the time when they are due."""
    stopped: bool = False
    """It has not been started, or was stopped: nothing is repaired by itself."""


@dataclass(frozen=True, slots=True)
class ReplicaDescription:
    """This node's replica of a keyspace."""

    keyspace: str
    root: Root
    """``root.count`` rows, tombstones included."""
    tombstone_count: int
    stored_bytes: int
    tree_depth: int
    replicas: tuple[str, ...]
