"""The repair history of a node: its finished repairs, and when each range was last repaired.

The history is kept in memory and in a JSON Lines file, so that it survives a restart. It is used for reports to
operators and for tombstone purging, which treats a missing entry as "not repaired yet". Losing entries is therefore
safe, and a full disk or a corrupt file never prevents a repair from running.

Each node records only the repairs that it coordinated. To find out when a range was last repaired, the histories of all
of its replicas must be combined.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from enum import Enum
from pathlib import Path
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core import tombstones
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import PeerMessageError
from antientropy.limits import HISTORY_REPAIRS_MAX, RECORD_LINES_MAX, REPAIRED_RANGES_MAX
from antientropy.membership import Membership, ReplicatedRange
from antientropy.models import RangeSummary, RepairInfo, RepairState, RepairStatistics
from antientropy.rpc import codec
from antientropy.rpc.transport import CallError, PeerTransport
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import get_logger

logger = get_logger(__name__)

FILE_NAME: Final = "repairs.jsonl"
#: The timeout for fetching a peer's history. It is short because an operator is waiting. Slower peers are skipped.
RECALL_SECONDS_MAX: Final = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairedRange:
    """The most recent repair of a range in which every replica participated."""

    token_range: TokenRange
    replicas: tuple[str, ...]
    """The sorted endpoints of the participants. The entry is valid only for this exact set of replicas."""
    session: int
    """The session ID. The next repair of the range sends it to the replicas to confirm that the session completed."""
    acknowledged_version: int
    """The repaired watermark that every replica has durably recorded. Older tombstones may be purged."""
    repaired_at: float
    """The start time of the repair, in seconds since the epoch."""
    differences: int
    """The number of differing rows that the repair found."""


class RepairHistory:
    """The finished repairs and repaired ranges of one node.

    Use it from a single event loop. Each entry (about 1 kB) is appended to the file immediately, without an fsync.

    Args:
        data_dir: The directory of the history file, which is created if it is missing. If None, the history is kept in
            memory only.
    """

    def __init__(self, data_dir: Path | None) -> None:
        self._path = None if data_dir is None else data_dir / FILE_NAME
        self._repairs: deque[RepairInfo] = deque(maxlen=HISTORY_REPAIRS_MAX)
        self._ranges: dict[str, list[RepairedRange]] = {}
        self._lines = 0
        self._is_failing = False

    def load(self) -> None:
        """Load the history file, skipping corrupt lines, and compact it. This method blocks."""
        if self._path is None:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            text = self._path.read_text("utf-8", errors="replace") if self._path.exists() else ""
        except OSError as error:
            self._failed(error)
            return
        damaged = 0
        for line in text.splitlines():
            try:
                self._take(json.loads(line))
            except (ValueError, TypeError, KeyError):
                damaged += 1
        if damaged:
            logger.warning("skipped %d corrupt lines in the repair history %s", damaged, self._path)
        self._rewrite()

    @property
    def repairs(self) -> list[RepairInfo]:
        """The finished repairs, most recent first."""
        return list(reversed(self._repairs))

    def ranges(self, keyspace: str) -> Sequence[RepairedRange]:
        """Return the last complete repair of each range. The ranges are disjoint and in ascending order."""
        return self._ranges.get(keyspace, [])

    def add_repair(self, repair: RepairInfo) -> None:
        """Record a finished repair."""
        self._repairs.append(repair)
        self._append(_repair_line(repair))

    def add_range(self, keyspace: str, repaired: RepairedRange) -> None:
        """Record that a range was repaired with all of its replicas, replacing older entries for the same tokens."""
        self._put_range(keyspace, repaired)
        self._append(_range_line(keyspace, repaired))

    def _put_range(self, keyspace: str, repaired: RepairedRange) -> None:
        others = [
            replace(old, token_range=left)
            for old in self._ranges.get(keyspace, [])
            for left in subtract(old.token_range, [repaired.token_range])
        ]
        self._ranges[keyspace] = sorted([*others, repaired], key=lambda part: part.token_range)

    # --- persistence ---

    def _take(self, entry: dict[str, Any]) -> None:
        if "repair" in entry:
            self._repairs.append(_repair_of(entry["repair"]))
            return
        fields = entry["repaired"]
        fields |= {"token_range": TokenRange(**fields["token_range"]), "replicas": tuple(fields["replicas"])}
        self._put_range(entry["keyspace"], RepairedRange(**fields))

    def _append(self, line: str) -> None:
        if self._path is None:
            return
        self._lines += 1
        if self._lines > RECORD_LINES_MAX:
            self._rewrite()
            return
        try:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(line)
        except OSError as error:
            self._failed(error)
        else:
            self._is_failing = False

    def _rewrite(self) -> None:
        """Compact the file by rewriting it with only the current entries."""
        if self._path is None:
            return
        lines = [*self._all_lines()]
        self._lines = len(lines)
        new = self._path.with_suffix(".new")
        try:
            new.write_text("".join(lines), "utf-8")
            new.replace(self._path)
        except OSError as error:
            self._failed(error)

    def _all_lines(self) -> Iterator[str]:
        for keyspace, ranges in self._ranges.items():
            yield from (_range_line(keyspace, repaired) for repaired in ranges)
        yield from map(_repair_line, self._repairs)

    def _failed(self, error: OSError) -> None:
        if not self._is_failing:
            logger.warning(
                "cannot access the repair history %s: %s; repairs continue but are not saved", self._path, error.strerror
            )
        self._is_failing = True


def _line(entry: dict[str, Any]) -> str:
    def name(value: Enum) -> Any:
        return value.value

    return json.dumps(entry, default=name, separators=(",", ":")) + "\n"


def _repair_line(repair: RepairInfo) -> str:
    return _line({"repair": asdict(repair)})


def _range_line(keyspace: str, repaired: RepairedRange) -> str:
    return _line({"keyspace": keyspace, "repaired": asdict(repaired)})


def _repair_of(fields: dict[str, Any]) -> RepairInfo:
    return RepairInfo(
        **fields
        | {
            "state": RepairState(fields["state"]),
            "mode": RepairMode(fields["mode"]),
            "replicas": tuple(fields["replicas"]),
            "token_ranges": tuple(TokenRange(**token_range) for token_range in fields["token_ranges"]),
            "statistics": RepairStatistics(**fields["statistics"]),
        }
    )


# --- combining the histories of all replicas ---


def summaries(
    keyspace: str,
    held: Sequence[ReplicatedRange],
    repaired: Iterable[RepairedRange],
    floors: NDArray[np.uint64],
    silent: frozenset[str] = frozenset(),
) -> list[RangeSummary]:
    """Return when each local range was last repaired with its current set of replicas.

    Args:
        keyspace: The keyspace of the ranges.
        local_ranges: The ranges that this node holds.
        repaired_ranges: The history entries of all replicas, which may overlap.
        purge_watermarks: The local purge watermark of each bucket, with shape (256,).
        unreachable: The replicas whose history could not be fetched.
    """
    latest_first = sorted(repaired, key=lambda part: -part.repaired_at)
    return [_summary(keyspace, part, latest_first, floors, silent) for part in held]


def _summary(
    keyspace: str,
    held: ReplicatedRange,
    latest_first: Sequence[RepairedRange],
    floors: NDArray[np.uint64],
    silent: frozenset[str],
) -> RangeSummary:
    replicas = tuple(sorted(held.replicas))
    left, last = [held.token_range], None
    for repaired in latest_first:
        after = [rest for part in left for rest in subtract(part, [repaired.token_range])]
        if repaired.replicas == replicas and after != left:
            left, last = after, repaired
        if not left:
            break
    return RangeSummary(
        keyspace=keyspace,
        token_range=held.token_range,
        repaired_at=None if left or last is None else last.repaired_at,
        purged_version=int(floors[tombstones.buckets_touched(held.token_range)].min()),
        differences_last=0 if left or last is None else last.differences,
        not_asked=tuple(sorted(silent.intersection(held.replicas))),
    )


def recall_response(repaired: Iterable[RepairedRange]) -> pb.RecallResponse:
    """Build the response to a peer's request for this node's history."""
    answer = pb.RecallResponse()
    for part in list(repaired)[:REPAIRED_RANGES_MAX]:
        told = answer.ranges.add(
            replicas=codec.hash_of_replicas(part.replicas), repaired_at=part.repaired_at, differences=part.differences
        )
        codec.put_range(told, part.token_range)
    return answer


async def records_of_peers(
    transport: PeerTransport, membership: Membership, keyspace: str
) -> tuple[list[RepairedRange], frozenset[str]]:
    """Fetch the histories of all other replicas.

    Repairs that involved a different set of replicas than the current one are ignored. The entries are used only for
    reporting and never for tombstone purging, so their ``session`` and ``acknowledged_version`` are 0.

    Returns:
        The history entries, and the endpoints of the replicas that are down or did not respond.
    """
    ring = membership.ranges(keyspace)
    replicas = {codec.hash_of_replicas(part.replicas): tuple(sorted(part.replicas)) for part in ring}
    others = {endpoint for part in ring for endpoint in part.replicas} - {membership.local_endpoint}
    alive = sorted(endpoint for endpoint in others if membership.is_alive(endpoint))
    answers = await asyncio.gather(*[_ask(transport, endpoint, keyspace, replicas) for endpoint in alive])
    told = {endpoint: repaired for endpoint, repaired in zip(alive, answers, strict=True) if repaired is not None}
    return [part for repaired in told.values() for part in repaired], frozenset(others - told.keys())


async def _ask(
    transport: PeerTransport, endpoint: str, keyspace: str, replicas: dict[int, tuple[str, ...]]
) -> list[RepairedRange] | None:
    try:
        answer = await transport.calls(endpoint).unary(
            "Recall", pb.RecallRequest(keyspace=keyspace), RECALL_SECONDS_MAX
        )
        return None if not isinstance(answer, pb.RecallResponse) else _checked(answer, replicas)
    except (CallError, PeerMessageError) as error:
        logger.debug("failed to fetch the repair history from %s for keyspace %s: %s", endpoint, keyspace, error)
        return None


def _checked(answer: pb.RecallResponse, replicas: dict[int, tuple[str, ...]]) -> list[RepairedRange]:
    if len(answer.ranges) > REPAIRED_RANGES_MAX:
        raise PeerMessageError(
            f"too many repaired ranges: expected at most {REPAIRED_RANGES_MAX}, got {len(answer.ranges)}"
        )
    if not all(math.isfinite(told.repaired_at) and told.repaired_at >= 0 for told in answer.ranges):
        raise PeerMessageError("invalid repair time: expected a finite, non-negative number of seconds")
    return [
        RepairedRange(
            token_range=codec.range_of(told),
            replicas=replicas[told.replicas],
            session=0,
            acknowledged_version=0,
            repaired_at=told.repaired_at,
            differences=told.differences,
        )
        for told in answer.ranges
        if told.replicas in replicas
    ]
