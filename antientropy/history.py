"""The record of a node's repairs: those that have ended, and when each range was last repaired.

It lives in memory, and in a file with a line of JSON for each entry, so that a restart forgets nothing. People read it,
and the rules of deletes, for which a missing entry means "not repaired yet". So a full disk or a damaged file never
keeps a repair from running.

Each node records the repairs that it coordinated. Together the records of all replicas tell when a range was repaired.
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

from antientropy.core import tombstones as deletes
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import PeerMessageError
from antientropy.limits import HISTORY_REPAIRS_MAX, RECORD_LINES_MAX, REPAIRED_RANGES_MAX
from antientropy.membership import Membership, ReplicatedRange
from antientropy.models import RangeSummary, RepairInfo, RepairState, RepairStatistics
from antientropy.rpc import codec as wire
from antientropy.rpc.transport import CallError, PeerTransport
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import get_logger

logger = get_logger(__name__)

FILE_NAME: Final = "repairs.jsonl"
#: Somebody waits for the answer; a peer that is slower is left out.
RECALL_SECONDS_MAX: Final = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairedRange:
    """A range and its last repair in which every replica took part."""

    token_range: TokenRange
    replicas: tuple[str, ...]
    """The replicas that took part, in order. The record holds for this set of replicas only."""
    session: int
    """The name that the session had on the replicas: they are told that it was complete when they meet next."""
    acknowledged_version: int
    """Every replica has recorded durably that it is repaired up to here, so that older tombstones may go."""
    repaired_at: float
    """Start of that repair, in seconds since the epoch."""
    differences: int
    """Rows that it found different."""


class RepairHistory:
    """See the module. One event loop; writes of about 1 kB go to the file at once, without a sync.

    Args:
        data_dir: Made when missing; None: only in memory.
    """

    def __init__(self, data_dir: Path | None) -> None:
        self._path = None if data_dir is None else data_dir / FILE_NAME
        self._repairs: deque[RepairInfo] = deque(maxlen=HISTORY_REPAIRS_MAX)
        self._ranges: dict[str, list[RepairedRange]] = {}
        self._lines = 0
        self._is_failing = False

    def load(self) -> None:
        """Read the file. Blocks."""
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
            logger.warning("%s: %d lines cannot be read, and are left out", self._path, damaged)
        self._rewrite()

    @property
    def repairs(self) -> list[RepairInfo]:
        """Repairs that have ended, the last one first."""
        return list(reversed(self._repairs))

    def ranges(self, keyspace: str) -> Sequence[RepairedRange]:
        """The last complete repair of each range: ascending, disjoint."""
        return self._ranges.get(keyspace, [])

    def add_repair(self, repair: RepairInfo) -> None:
        """A repair has ended."""
        self._repairs.append(repair)
        self._append(_repair_line(repair))

    def add_range(self, keyspace: str, repaired: RepairedRange) -> None:
        """A range was repaired with all its replicas; what was known of these tokens is forgotten."""
        self._put_range(keyspace, repaired)
        self._append(_range_line(keyspace, repaired))

    def _put_range(self, keyspace: str, repaired: RepairedRange) -> None:
        others = [
            replace(old, token_range=left)
            for old in self._ranges.get(keyspace, [])
            for left in subtract(old.token_range, [repaired.token_range])
        ]
        self._ranges[keyspace] = sorted([*others, repaired], key=lambda part: part.token_range)

    # --- the file ---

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
        """Write the file anew, with what is still of use."""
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
            logger.warning("repairs go on, but are not recorded in %s: %s", self._path, error.strerror)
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


# --- the records of all replicas together ---


def summaries(
    keyspace: str,
    held: Sequence[ReplicatedRange],
    repaired: Iterable[RepairedRange],
    floors: NDArray[np.uint64],
    silent: frozenset[str] = frozenset(),
) -> list[RangeSummary]:
    """Summarize when each range was repaired with the replicas that it has now, by records that may overlap.

    ``silent``: replicas whose records are not among them.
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
        purged_version=int(floors[deletes.buckets_touched(held.token_range)].min()),
        differences_last=0 if left or last is None else last.differences,
        not_asked=tuple(sorted(silent.intersection(held.replicas))),
    )


def recall_response(repaired: Iterable[RepairedRange]) -> pb.RecallResponse:
    """Answer a peer that asks for this node's record."""
    answer = pb.RecallResponse()
    for part in list(repaired)[:REPAIRED_RANGES_MAX]:
        told = answer.ranges.add(
            replicas=wire.hash_of_replicas(part.replicas), repaired_at=part.repaired_at, differences=part.differences
        )
        wire.put_range(told, part.token_range)
    return answer


async def records_of_peers(
    transport: PeerTransport, membership: Membership, keyspace: str
) -> tuple[list[RepairedRange], frozenset[str]]:
    """The records of all other replicas, and who is down or does not answer.

    What was repaired with other replicas than those of now is left out. ``session`` and version are 0: these records
    are for people, not for the rules of deletes.
    """
    ring = membership.ranges(keyspace)
    replicas = {wire.hash_of_replicas(part.replicas): tuple(sorted(part.replicas)) for part in ring}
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
        logger.debug("%s does not say when %s was repaired: %s", endpoint, keyspace, error)
        return None


def _checked(answer: pb.RecallResponse, replicas: dict[int, tuple[str, ...]]) -> list[RepairedRange]:
    if len(answer.ranges) > REPAIRED_RANGES_MAX:
        raise PeerMessageError(f"{len(answer.ranges)} repaired ranges; at most {REPAIRED_RANGES_MAX} are taken")
    if not all(math.isfinite(told.repaired_at) and told.repaired_at >= 0 for told in answer.ranges):
        raise PeerMessageError("the time of a repair is no time")
    return [
        RepairedRange(
            token_range=wire.range_of(told),
            replicas=replicas[told.replicas],
            session=0,
            acknowledged_version=0,
            repaired_at=told.repaired_at,
            differences=told.differences,
        )
        for told in answer.ranges
        if told.replicas in replicas
    ]
