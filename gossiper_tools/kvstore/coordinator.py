"""The coordinator: what a node does with the reads and writes of its clients.

Every node of the cluster holds every row, and any node coordinates any request. Two majorities always share a replica,
so whoever asks a majority meets all that another majority has acknowledged:

* A **write** asks a majority which version of the key is the newest, dates the row after it, and sends it to all
  replicas. It is acknowledged when a majority has the row on disk.
* A **read** asks a majority for the row, and takes the newest. If they do not agree, a majority gets the newest row
  before the client does: so what was read once is read from then on.

This is the register of Attiya, Bar-Noy and Dolev ("Sharing Memory Robustly in Message-Passing Systems", 1995), one for
each key. Clocks only help to choose versions; no promise rests on them.

The majority is one of ``max(replication_factor, replicas known)``: with replication factor 3, a node that has not met
the others yet accepts nothing. Replicas that are DOWN are not asked. Only repair brings them what they missed.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, Protocol, TypeVar

from antientropy.core.hashing import token_of
from antientropy.core.rows import Row
from antientropy.core.tokens import TOKEN_MAX
from gossiper_tools.kvstore.batches import Batches
from gossiper_tools.kvstore.errors import (
    KvStoreError,
    NotEnoughReplicasError,
    OverloadedError,
    ReadTimeoutError,
    ReplicaFailureError,
    StorageError,
    TooOldError,
    WriteTimeoutError,
)
from gossiper_tools.kvstore.limits import (
    KEYS_PER_READ_MAX,
    MUTATIONS_BYTES_MAX,
    PAGE_ROWS_MAX,
    READS_WAITING_MAX,
    ROW_COST_BYTES,
    SCAN_SLICE_ROWS,
    SPARE_AFTER_SECONDS,
    WRITES_WAITING_BYTES_MAX,
)
from gossiper_tools.kvstore.versions import version_at
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)
_T = TypeVar("_T")

#: Errors that a client gets as they are if all replicas fail with the same one.
_COMMON: Final = (StorageError, OverloadedError, TooOldError)


class Consistency(Enum):
    """How many replicas answer a read."""

    LOCAL = "local"
    """Only that of the node that is asked: fast, but it may lack what this node missed."""
    QUORUM = "quorum"
    """A majority."""


@dataclass(frozen=True, slots=True)
class Mutation:
    """A put or a delete, as a client asks for it. The coordinator adds the version."""

    key: bytes
    value: bytes = b""
    deleted: bool = False


@dataclass(frozen=True, slots=True)
class Page:
    """Some rows of a scan, in the order of (token, key); ``next_after_key`` is None on the last page."""

    rows: Sequence[Row]
    next_after_key: bytes | None


def majority_of(replication_factor: int, replicas_known: int) -> tuple[int, int]:
    """(how many must answer, of how many)."""
    total = max(replication_factor, replicas_known)
    return total // 2 + 1, total


@dataclass(frozen=True, slots=True)
class Placement:
    """The replicas of the cluster at one moment, as gossip has them."""

    endpoints: tuple[str, ...]
    """All of them, dead ones included, ordered."""
    alive: frozenset[str]
    replication_factor: int
    awaiting_rows: frozenset[str] = frozenset()
    """Replicas that have lost rows, and do not have them back yet."""

    @property
    def majority(self) -> tuple[int, int]:
        """(how many must answer, of how many)."""
        return majority_of(self.replication_factor, len(self.endpoints))

    def for_write(self) -> list[str]:
        """The replicas to write to.

        Raises:
            NotEnoughReplicasError: fewer than a majority are alive.
        """
        required, total = self.majority
        live = [endpoint for endpoint in self.endpoints if endpoint in self.alive]
        if len(live) < required:
            raise NotEnoughReplicasError.of(required, total, len(live))
        return live

    def for_read(self) -> tuple[list[str], int]:
        """The replicas to read from, and how many of them must answer.

        Replicas that await rows are left out if the others share a member with every majority: of two replicas both
        must take a write, so one is enough for a read.
        """
        live = self.for_write()
        required, total = self.majority
        whole = [endpoint for endpoint in live if endpoint not in self.awaiting_rows]
        if len(whole) < total - required + 1:
            return live, required
        return whole, min(required, len(whole))


class Replica(Protocol):
    """The rows of one node, this one or another. Each method returns, or raises a :class:`KvStoreError`, in time."""

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """For each key the version that a new row has to exceed, to be kept."""
        ...

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """The rows of as many of the first keys as fit one answer, at least of one; None: there is none."""
        ...

    async def apply_rows(self, rows: Sequence[Row], *, again: bool) -> None:
        """Make rows durable, unless newer ones are there. ``again``: another replica has had them for a while."""
        ...

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """One page of rows behind ``after_key`` (empty: from the beginning)."""
        ...


class Coordinator:
    """Serves reads and writes of clients; every node has one.

    Args:
        local_endpoint: this node.
        placement: returns the placement as it is now.
        replica: returns the replica at an endpoint.
        wall: seconds since the epoch.
        write_timeout_seconds: the deadline of a write. A client that has a shorter one goes away; the write does not.
        read_timeout_seconds: the same for a read, and for each page of a scan.
    """

    def __init__(
        self,
        *,
        local_endpoint: str,
        placement: Callable[[], Placement],
        replica: Callable[[str], Replica],
        wall: Callable[[], float],
        write_timeout_seconds: float,
        read_timeout_seconds: float,
    ) -> None:
        self._local_endpoint = local_endpoint
        self._placement = placement
        self._replica = replica
        self._wall = wall
        self._write_timeout_seconds = write_timeout_seconds
        self._read_timeout_seconds = read_timeout_seconds
        self._writes = Batches(
            self._write_all,
            size_of=lambda mutations: sum(len(each.key) + len(each.value) + ROW_COST_BYTES for each in mutations),
            batch_size_max=MUTATIONS_BYTES_MAX,
            waiting_size_max=WRITES_WAITING_BYTES_MAX,
        )
        self._reads = Batches(
            self._read_all, size_of=lambda _key: 1, batch_size_max=KEYS_PER_READ_MAX, waiting_size_max=READS_WAITING_MAX
        )
        self._late_at: dict[str, float] = {}
        """When a replica was late the last time: it is asked last."""
        self._calls: set[asyncio.Task[object]] = set()
        """Under way; some go on after their request was answered."""
        self._log_limiter = LogLimiter()

    async def close(self) -> None:
        """Wait for all that is under way; everything has a deadline."""
        await self._writes.close()
        await self._reads.close()
        if self._calls:
            await asyncio.wait(self._calls)

    # --- writes ---

    async def write(self, mutations: Sequence[Mutation]) -> int:
        """Write in this order; returns the version of the first, the others follow by one.

        Raises:
            NotEnoughReplicasError: nothing was sent.
            ReplicaFailureError: a majority cannot be reached any more. If all replicas failed with the same error, it
                may be that one: see ``_COMMON``.
            WriteTimeoutError: no majority acknowledged in time.
        """
        return await self._writes.ask(mutations)

    async def _write_all(self, writes: Sequence[Sequence[Mutation]]) -> list[int]:
        """Write what several clients want to have written; returns the first version of each."""
        placement = self._placement()
        keys = list({mutation.key: None for mutations in writes for mutation in mutations})
        ends_at = asyncio.get_running_loop().time() + self._write_timeout_seconds
        try:
            known = await self._ask(*placement.for_read(), lambda replica: replica.read_versions(keys), ends_at)
        except TimeoutError as error:
            raise WriteTimeoutError(f"{error}; nothing was written") from None
        newest = {key: max(versions) for key, *versions in zip(keys, *known, strict=True)}
        now, first_versions, rows = version_at(self._wall()), [], []
        for mutations in writes:
            first_version = max(now, 1 + max(newest[mutation.key] for mutation in mutations))
            first_versions.append(first_version)
            for version, mutation in enumerate(mutations, first_version):
                rows.append(Row(mutation.key, version, mutation.value, mutation.deleted))
                newest[mutation.key] = version
        try:
            await self._apply(placement, rows, ends_at)
        except TimeoutError as error:
            raise WriteTimeoutError(f"{error}; the write may still arrive") from None
        return first_versions

    async def _apply(self, placement: Placement, rows: Sequence[Row], ends_at: float, *, again: bool = False) -> None:
        """Have rows on disk at a majority; all others get them, too."""

        async def apply(replica: Replica) -> None:
            await replica.apply_rows(rows, again=again)

        await self._ask(placement.for_write(), placement.majority[0], apply, ends_at, everybody=True)

    # --- reads ---

    async def read(self, key: bytes, consistency: Consistency) -> Row | None:
        """The newest row of ``key``, which may be a tombstone; None if there is none.

        Raises:
            NotEnoughReplicasError, ReplicaFailureError, ReadTimeoutError: as their names say.
        """
        if consistency is Consistency.LOCAL:
            return (await self._replica(self._local_endpoint).read_rows([key]))[0]
        return await self._reads.ask(key)

    async def _read_all(self, keys: Sequence[bytes]) -> list[Row | None]:
        """Read what several clients want to read."""
        placement = self._placement()
        ends_at = asyncio.get_running_loop().time() + self._read_timeout_seconds
        rows: dict[bytes, Row] = {}
        missing = list(dict.fromkeys(keys))

        async def read(replica: Replica) -> Sequence[Row | None]:
            return await replica.read_rows(missing)

        while missing:
            answers = await self._ask_to_read(placement, read, ends_at)
            count = min(map(len, answers))
            found = [{row.key: row for row in answer[:count] if row is not None} for answer in answers]
            rows |= await self._agree(placement, found, ends_at)
            missing = missing[count:]
        return [rows.get(key) for key in keys]

    async def _ask_to_read(
        self, placement: Placement, call: Callable[[Replica], Awaitable[_T]], ends_at: float
    ) -> list[_T]:
        try:
            return await self._ask(*placement.for_read(), call, ends_at)
        except TimeoutError as error:
            raise ReadTimeoutError(str(error)) from None

    async def _agree(
        self, placement: Placement, answers: Sequence[Mapping[bytes, Row]], ends_at: float
    ) -> dict[bytes, Row]:
        """The newest row of each key; on return a majority has it."""
        newest: dict[bytes, Row] = {}
        for answer in answers:
            for key, row in answer.items():
                known = newest.get(key)
                if known is None or (row != known and row.wins_over(known)):
                    newest[key] = row
        apart = [row for key, row in newest.items() if any(answer.get(key) != row for answer in answers)]
        for row in apart:
            if row.deleted and all(answer.get(row.key, row) == row for answer in answers):
                # Some have purged the tombstone already, or the deletion failed: either way there is no row.
                del newest[row.key]
        behind = [row for row in apart if row.key in newest]
        if behind:
            try:
                await self._apply(placement, behind, ends_at, again=True)
            except TimeoutError as error:
                raise ReadTimeoutError(f"{error}, to take the newest row") from None
        return newest

    async def scan(
        self,
        *,
        rows_max: int = 0,
        consistency: Consistency = Consistency.QUORUM,
        include_tombstones: bool = False,
    ) -> AsyncIterator[Sequence[Row]]:
        """Batches of rows in the order of (token, key); ``rows_max`` 0 is no limit.

        Rows that change meanwhile appear in their old or their new form.

        Raises:
            NotEnoughReplicasError, ReplicaFailureError, ReadTimeoutError: as their names say.
        """
        # Tombstones count too, so a page has more rows than the few that are wanted.
        page_rows = min(max(rows_max, SCAN_SLICE_ROWS), PAGE_ROWS_MAX) if rows_max else PAGE_ROWS_MAX
        left = rows_max
        after: bytes | None = b""
        while after is not None:
            page = await self._scan_page(consistency, after, page_rows)
            after = page.next_after_key
            rows = [row for row in page.rows if include_tombstones or not row.deleted]
            if rows_max:
                rows = rows[:left]
                left -= len(rows)
            if rows:
                yield rows
            if rows_max and not left:
                return

    async def _scan_page(self, consistency: Consistency, after_key: bytes, rows_max: int) -> Page:
        """The rows that follow, the newest of a majority; as far as the shortest of their pages goes."""
        if consistency is Consistency.LOCAL:
            return await self._replica(self._local_endpoint).scan_rows(after_key, rows_max)
        placement = self._placement()
        ends_at = asyncio.get_running_loop().time() + self._read_timeout_seconds
        pages = await self._ask_to_read(placement, lambda replica: replica.scan_rows(after_key, rows_max), ends_at)
        ends = [page.next_after_key for page in pages if page.next_after_key is not None]
        end = min(ends, key=_place, default=None)
        last = (TOKEN_MAX + 1, b"") if end is None else _place(end)
        found = [{row.key: row for row in page.rows if _place(row.key) <= last} for page in pages]
        newest = await self._agree(placement, found, ends_at)
        return Page([newest[key] for key in sorted(newest, key=_place)], end)

    # --- both ---

    async def _ask(
        self,
        endpoints: Iterable[str],
        required: int,
        call: Callable[[Replica], Awaitable[_T]],
        ends_at: float,
        *,
        everybody: bool = False,
    ) -> list[_T]:
        """The first ``required`` answers.

        Asks as many replicas as have to answer, and a spare one for each that fails or is late; ``everybody``: all at
        once. Calls that are no longer needed go on to their own deadline: grpc.aio leaks those that are cancelled
        (https://github.com/grpc/grpc/issues/43360).

        Raises:
            KvStoreError: so many have failed that no majority is left.
            TimeoutError: ``ends_at`` (of the loop's clock) has come.
        """
        loop = asyncio.get_running_loop()
        spare = deque(sorted(endpoints, key=self._preference))
        calls: dict[asyncio.Task[_T], str] = {}
        answers: list[_T] = []
        failures: dict[str, BaseException] = {}
        wanted = len(spare) if everybody else required
        while len(answers) < required:
            while spare and len(calls) + len(answers) < wanted:
                endpoint = spare.popleft()
                calls[self._begin(endpoint, call, is_write=everybody)] = endpoint
            if len(calls) + len(answers) < required:
                raise _combined(failures, *self._placement().majority)
            left_seconds = ends_at - loop.time()
            wait_seconds = min(left_seconds, SPARE_AFTER_SECONDS) if spare else left_seconds
            done, _ = await asyncio.wait(calls, timeout=max(0.0, wait_seconds), return_when=asyncio.FIRST_COMPLETED)
            if not done:
                if loop.time() >= ends_at:
                    raise TimeoutError(f"only {len(answers)} of {required} replicas that are needed answered in time")
                self._late_at.update(dict.fromkeys(calls.values(), loop.time()))
                wanted += 1
            for task in done:
                endpoint = calls.pop(task)
                error = task.exception()
                if error is None:
                    answers.append(task.result())
                else:
                    failures[endpoint] = error
        return answers

    def _preference(self, endpoint: str) -> tuple[bool, float, bool]:
        """This node first, those that were late last; else whoever follows, so that not all ask the same one."""
        return endpoint != self._local_endpoint, self._late_at.get(endpoint, 0.0), endpoint < self._local_endpoint

    def _begin(self, endpoint: str, call: Callable[[Replica], Awaitable[_T]], *, is_write: bool) -> asyncio.Task[_T]:
        async def run() -> _T:
            try:
                return await call(self._replica(endpoint))
            except KvStoreError as error:
                if is_write:
                    message = "replica %s missed a write: %s; run `nodetool repair` when it is well again"
                    self._log_limiter.log(_log, logging.WARNING, endpoint, message, endpoint, error)
                raise

        task = asyncio.create_task(run())
        self._calls.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, call: asyncio.Task[_T]) -> None:
        self._calls.discard(call)
        if not call.cancelled() and not isinstance(error := call.exception(), KvStoreError | None):
            _log.error("a call to a replica failed unexpectedly", exc_info=error)


def _place(key: bytes) -> tuple[int, bytes]:
    """Where a row stands in a scan."""
    return token_of(key), key


def _combined(failures: Mapping[str, BaseException], required: int, total: int) -> KvStoreError:
    """One error for all; of their class if they agree and the class tells a client what to do."""
    text = "; ".join(f"{endpoint}: {error}" for endpoint, error in sorted(failures.items()))
    kinds = {type(error) for error in failures.values()}
    kind = next(iter(kinds)) if len(kinds) == 1 else ReplicaFailureError
    return (kind if kind in _COMMON else ReplicaFailureError)(f"needs {required} of {total} replicas: {text}")
