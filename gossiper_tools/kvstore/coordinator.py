"""Coordinates client reads and writes across the replicas.

Every node holds every row, and any node can coordinate any request. Any two majorities share at least one replica, so
a request to a majority sees everything that another majority has acknowledged:

* A **write** queries a majority for the newest version of the key, assigns a higher version to the new row, and sends
  the row to all replicas. The write is acknowledged once a majority has the row on disk.
* A **read** queries a majority for the row and picks the newest. If the replicas disagree, the newest row is written
  back to a majority before it is returned (read repair), so a later read never returns an older row.

This implements one ABD register per key (Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing
Systems", 1995). Clocks are only used to choose versions, and no guarantee depends on them.

The majority is computed over ``max(replication_factor, known replicas)``. With a replication factor of 3, a node that
has not discovered its peers yet therefore rejects requests. A quorum only counts if the list of replicas did not change
while it was collected (see ``replica_list``). Replicas that are down are skipped, and receive the writes that they
missed only through repair.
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
from gossiper_tools.kvstore.batches import Batcher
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
    QUEUED_READS_MAX,
    QUEUED_WRITE_BYTES_MAX,
    ROW_COST_BYTES,
    SCAN_SLICE_ROWS,
    SPECULATIVE_RETRY_SECONDS,
)
from gossiper_tools.kvstore.versions import version_at
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)
_T = TypeVar("_T")

#: The errors that are passed through to the client if all failed replicas raised the same one.
_PASS_THROUGH_ERRORS: Final = (StorageError, OverloadedError, TooOldError)


class Consistency(Enum):
    """The consistency level of a read, which determines how many replicas must respond."""

    LOCAL = "local"
    """Read only the replica of the coordinating node. This is fast, but may miss recent writes."""
    QUORUM = "quorum"
    """Read a majority of the replicas and return the newest row."""


@dataclass(frozen=True, slots=True)
class Mutation:
    """A put or delete requested by a client. The coordinator assigns its version.

    Args:
        key: The key, 1 to 480 bytes long.
        value: The new value, at most 512 KiB long. It must be empty if ``deleted`` is True.
        deleted: Whether to delete the key.

    Example:
        >>> from gossiper_tools.kvstore import Mutation
        >>> Mutation(b"city", b"Paris")
        Mutation(key=b'city', value=b'Paris', deleted=False)
        >>> Mutation(b"lake", deleted=True)
        Mutation(key=b'lake', value=b'', deleted=True)
    """

    key: bytes
    value: bytes = b""
    deleted: bool = False


@dataclass(frozen=True, slots=True)
class Page:
    """One page of a scan, in (token, key) order. ``next_after_key`` is None on the last page."""

    rows: Sequence[Row]
    next_after_key: bytes | None


def compute_majority(replication_factor: int, known_replicas: int) -> tuple[int, int]:
    """Return the size of a majority and the total number of replicas."""
    total = max(replication_factor, known_replicas)
    return total // 2 + 1, total


@dataclass(frozen=True, slots=True)
class Placement:
    """A snapshot of the cluster's replicas and their liveness, according to gossip."""

    endpoints: tuple[str, ...]
    """The sorted endpoints of all replicas, including those that are down."""
    alive: frozenset[str]
    replication_factor: int
    awaiting_rows: frozenset[str] = frozenset()
    """The replicas that are new or have lost rows, and are still bootstrapping."""
    unknown_endpoints: frozenset[str] = frozenset()
    """The members whose state gossip does not know. One whose endpoint is taken appears with its host ID instead."""
    peak_total: int = 0
    """The highest number of replicas since the rows were last copied to a majority."""
    is_split: bool = False
    """Whether the replicas descend from separately founded clusters, and have not exchanged their rows yet."""
    list_digest: str = ""
    """The digest of the list of replicas from which this placement was derived."""
    retired_count: int = 0
    """The number of former replicas that have left, were removed or were replaced."""
    is_copying: bool = False
    """Whether a live replica has yet to copy the rows after the latest retirement."""

    @property
    def members(self) -> frozenset[str]:
        """The endpoints of all nodes that may hold rows."""
        return self.unknown_endpoints.union(self.endpoints)

    @property
    def overlap(self) -> int:
        """The number of complete replicas among which at least one has each acknowledged write.

        After nodes were removed, a write may be left on fewer than a majority of the remaining replicas.
        """
        required, total = self.majority
        former_overlap = len(self.members) if self.is_split else min((self.peak_total + 1) // 2, len(self.members))
        return max(total - required + 1, former_overlap)

    @property
    def majority(self) -> tuple[int, int]:
        """The size of a majority and the total number of replicas."""
        return compute_majority(self.replication_factor, len(self.endpoints))

    def select_write_replicas(self) -> list[str]:
        """Return the replicas to write to.

        Raises:
            NotEnoughReplicasError: Fewer than a majority of the replicas are alive.
        """  # noqa: DOC501 - ruff mistakes the factory method for an exception
        required, total = self.majority
        live_replicas = [endpoint for endpoint in self.endpoints if endpoint in self.alive]
        if len(live_replicas) < required:
            raise NotEnoughReplicasError.from_counts(required, total, len(live_replicas))
        return live_replicas

    def select_read_replicas(self) -> tuple[list[str], int]:
        """Return the replicas to read from, and the number of them that must respond.

        Bootstrapping replicas are skipped if the remaining ones intersect every majority. For example, with two
        replicas both must acknowledge a write, so one is enough for a read.

        Raises:
            NotEnoughReplicasError: Too few replicas are alive to be sure that one has each acknowledged write.
        """  # noqa: DOC501 - ruff mistakes the factory method for an exception
        live_replicas = self.select_write_replicas()
        (majority, total), overlap = self.majority, self.overlap
        required = max(majority, overlap)
        if len(live_replicas) < required:
            raise NotEnoughReplicasError.from_counts(required, total, len(live_replicas))
        complete_replicas = [endpoint for endpoint in live_replicas if endpoint not in self.awaiting_rows]
        if len(complete_replicas) < overlap:
            return live_replicas, required
        return complete_replicas, min(required, len(complete_replicas))


class ReplicaHandle(Protocol):
    """A local or remote replica. Every method returns or raises :class:`KvStoreError` within a bounded time."""

    async def read_versions(self, keys: Sequence[bytes]) -> Sequence[int]:
        """Return the version that a write must exceed to be stored, for each key in ``keys``."""
        ...

    async def read_rows(self, keys: Sequence[bytes]) -> Sequence[Row | None]:
        """Return the row (or None) for each key. A size limit may cut the result short after the first key."""
        ...

    async def apply_rows(self, rows: Sequence[Row], *, is_read_repair: bool) -> None:
        """Store rows durably, unless newer versions exist. Rows from a read repair bypass the write fence."""
        ...

    async def scan_rows(self, after_key: bytes, rows_max: int) -> Page:
        """Return the page of rows that follows ``after_key``, or the first page if ``after_key`` is empty."""
        ...


class Coordinator:
    """Executes the reads and writes of one node's clients against the replicas.

    Args:
        local_endpoint: The endpoint of this node.
        get_placement: Returns the current placement.
        get_replica: Returns the replica at an endpoint.
        wall_clock: Returns the current time in seconds since the epoch.
        timeout_seconds: The deadline of a write, of a read, and of each page of a scan. A write continues even if its
            client gives up earlier.
    """

    def __init__(
        self,
        *,
        local_endpoint: str,
        get_placement: Callable[[], Placement],
        get_replica: Callable[[str], ReplicaHandle],
        wall_clock: Callable[[], float],
        timeout_seconds: float,
    ) -> None:
        self._local_endpoint = local_endpoint
        self._get_placement = get_placement
        self._get_replica = get_replica
        self._wall_clock = wall_clock
        self._timeout_seconds = timeout_seconds
        self._write_batcher = Batcher(
            self._write_batch,
            size_of=lambda mutations: sum(
                len(mutation.key) + len(mutation.value) + ROW_COST_BYTES for mutation in mutations
            ),
            batch_size_max=MUTATIONS_BYTES_MAX,
            queue_size_max=QUEUED_WRITE_BYTES_MAX,
        )
        self._read_batcher = Batcher(
            self._read_batch, size_of=lambda _key: 1, batch_size_max=KEYS_PER_READ_MAX, queue_size_max=QUEUED_READS_MAX
        )
        self._last_slow_at: dict[str, float] = {}
        """The time at which each replica was last slow to respond. Recently slow replicas are queried last."""
        self._calls: set[asyncio.Task[object]] = set()
        """The replica calls in flight. Some outlive the client request that started them."""
        self._log_limiter = LogLimiter()

    async def close(self) -> None:
        """Wait for all requests and replica calls to finish. Each has a deadline, so the wait is bounded."""
        await self._write_batcher.close()
        await self._read_batcher.close()
        if self._calls:
            await asyncio.wait(self._calls)

    # --- Writes ---

    async def write(self, mutations: Sequence[Mutation]) -> int:
        """Apply mutations in order.

        Returns:
            The version of the first mutation. The others have consecutive versions.

        Raises:
            NotEnoughReplicasError: Fewer than a majority of the replicas are alive. Nothing was sent.
            ReplicaFailureError: Too many replicas failed. If they all failed with the same error and it is in
                ``_PASS_THROUGH_ERRORS``, that error is raised instead.
            WriteTimeoutError: A majority did not acknowledge the write in time.
        """
        return await self._write_batcher.submit(mutations)

    async def _write_batch(self, writes: Sequence[Sequence[Mutation]]) -> list[int]:
        """Execute a batch of client writes, and return the first version of each."""
        placement = self._get_placement()
        keys = list({mutation.key: None for mutations in writes for mutation in mutations})
        deadline = asyncio.get_running_loop().time() + self._timeout_seconds
        try:
            placement, replica_versions = await self._query_majority(
                placement, lambda replica: replica.read_versions(keys), deadline
            )
        except TimeoutError as error:
            raise WriteTimeoutError(f"{error}; nothing was written") from None
        newest = {key: max(versions) for key, *versions in zip(keys, *replica_versions, strict=True)}
        now, first_versions, rows = version_at(self._wall_clock()), [], []
        for mutations in writes:
            first_version = max(now, 1 + max(newest[mutation.key] for mutation in mutations))
            first_versions.append(first_version)
            for version, mutation in enumerate(mutations, first_version):
                rows.append(Row(mutation.key, version, mutation.value, mutation.deleted))
                newest[mutation.key] = version
        try:
            await self._replicate(placement, rows, deadline)
        except TimeoutError as error:
            raise WriteTimeoutError(f"{error}; the write may still be applied") from None
        return first_versions

    async def _replicate(
        self, placement: Placement, rows: Sequence[Row], deadline: float, *, is_read_repair: bool = False
    ) -> None:
        """Send rows to all live replicas, and wait until a majority has them on disk."""

        async def apply(replica: ReplicaHandle) -> None:
            await replica.apply_rows(rows, is_read_repair=is_read_repair)

        endpoints = placement.select_write_replicas()
        while True:  # Each round waits for a peer, so the deadline ends the loop.
            await self._call_replicas(endpoints, placement.majority[0], apply, deadline, broadcast=True)
            digest, placement = placement.list_digest, self._get_placement()
            if placement.list_digest == digest:
                return
            try:
                endpoints = placement.select_write_replicas()
            except NotEnoughReplicasError as error:
                raise ReplicaFailureError(f"the replicas changed while the rows were being sent: {error}") from None

    # --- Reads ---

    async def read(self, key: bytes, consistency: Consistency) -> Row | None:
        """Return the newest row for ``key``, which may be a tombstone, or None if there is no row.

        Raises:
            NotEnoughReplicasError: Fewer than a majority of the replicas are alive.
            ReplicaFailureError: Too many replicas failed.
            ReadTimeoutError: A majority did not respond in time.
        """
        if consistency is Consistency.LOCAL:
            return (await self._get_replica(self._local_endpoint).read_rows([key]))[0]
        return await self._read_batcher.submit(key)

    async def _read_batch(self, keys: Sequence[bytes]) -> list[Row | None]:
        """Execute a batch of client reads, and return the newest row for each key."""
        placement = self._get_placement()
        deadline = asyncio.get_running_loop().time() + self._timeout_seconds
        rows: dict[bytes, Row] = {}
        remaining_keys = list(dict.fromkeys(keys))

        async def read(replica: ReplicaHandle) -> Sequence[Row | None]:
            return await replica.read_rows(remaining_keys)

        while remaining_keys:
            placement, responses = await self._read_from_majority(placement, read, deadline)
            count = min(map(len, responses))
            replica_rows = [{row.key: row for row in response[:count] if row is not None} for response in responses]
            rows |= await self._reconcile(placement, replica_rows, deadline)
            remaining_keys = remaining_keys[count:]
        return [rows.get(key) for key in keys]

    async def _read_from_majority(
        self, placement: Placement, call: Callable[[ReplicaHandle], Awaitable[_T]], deadline: float
    ) -> tuple[Placement, list[_T]]:
        try:
            return await self._query_majority(placement, call, deadline)
        except TimeoutError as error:
            raise ReadTimeoutError(str(error)) from None

    async def _reconcile(
        self, placement: Placement, responses: Sequence[Mapping[bytes, Row]], deadline: float
    ) -> dict[bytes, Row]:
        """Return the newest row for each key. Rows that no majority has returned are written back to one."""
        newest: dict[bytes, Row] = {}
        for response in responses:
            for key, row in response.items():
                current = newest.get(key)
                if current is None or (row != current and row.wins_over(current)):
                    newest[key] = row
        # This includes a tombstone whose key the other replicas lack, because one that was not asked may have a value.
        is_minority = len(responses) < placement.majority[0]  # Bootstrapping replicas were skipped.
        divergent_rows = [
            row for key, row in newest.items() if is_minority or any(response.get(key) != row for response in responses)
        ]
        for rows_to_repair in _split_into_calls(divergent_rows):
            try:
                await self._replicate(placement, rows_to_repair, deadline, is_read_repair=True)
            except TimeoutError as error:
                raise ReadTimeoutError(f"read repair failed: {error}") from None
        return newest

    async def scan(
        self,
        *,
        rows_max: int = 0,
        consistency: Consistency = Consistency.QUORUM,
        include_tombstones: bool = False,
    ) -> AsyncIterator[Sequence[Row]]:
        """Yield batches of rows in (token, key) order, up to a total of ``rows_max`` rows (0 means no limit).

        A row that changes during the scan appears with either its old or its new value.

        Raises:
            NotEnoughReplicasError: Fewer than a majority of the replicas are alive.
            ReplicaFailureError: Too many replicas failed.
            ReadTimeoutError: A majority did not respond in time.
        """
        # Tombstones take up space in a page, so request a minimum page size even if only a few rows are needed.
        page_rows = min(max(rows_max, SCAN_SLICE_ROWS), PAGE_ROWS_MAX) if rows_max else PAGE_ROWS_MAX
        rows_remaining = rows_max
        after_key: bytes | None = b""
        while after_key is not None:
            page = await self._scan_page(consistency, after_key, page_rows)
            after_key = page.next_after_key
            rows = [row for row in page.rows if include_tombstones or not row.deleted]
            if rows_max:
                rows = rows[:rows_remaining]
                rows_remaining -= len(rows)
            if rows:
                yield rows
            if rows_max and not rows_remaining:
                return

    async def _scan_page(self, consistency: Consistency, after_key: bytes, rows_max: int) -> Page:
        """Return the next page. At QUORUM, merge the replicas' pages and stop where the shortest one ends."""
        if consistency is Consistency.LOCAL:
            return await self._get_replica(self._local_endpoint).scan_rows(after_key, rows_max)
        placement = self._get_placement()
        deadline = asyncio.get_running_loop().time() + self._timeout_seconds
        placement, pages = await self._read_from_majority(
            placement, lambda replica: replica.scan_rows(after_key, rows_max), deadline
        )
        end_keys = [page.next_after_key for page in pages if page.next_after_key is not None]
        end_key = min(end_keys, key=_scan_position, default=None)
        last_position = (TOKEN_MAX + 1, b"") if end_key is None else _scan_position(end_key)
        replica_rows = [
            {row.key: row for row in page.rows if _scan_position(row.key) <= last_position} for page in pages
        ]
        newest_rows = await self._reconcile(placement, replica_rows, deadline)
        return Page([newest_rows[key] for key in sorted(newest_rows, key=_scan_position)], end_key)

    # --- Replica calls ---

    async def _query_majority(
        self, placement: Placement, call: Callable[[ReplicaHandle], Awaitable[_T]], deadline: float
    ) -> tuple[Placement, list[_T]]:
        """Return the responses of a read quorum, and the placement under which all of them were given."""
        while True:  # Each round waits for a peer, so the deadline ends the loop.
            responses = await self._call_replicas(*placement.select_read_replicas(), call, deadline)
            current = self._get_placement()
            if current.list_digest == placement.list_digest:
                return placement, responses
            placement = current

    async def _call_replicas(
        self,
        endpoints: Iterable[str],
        required: int,
        call: Callable[[ReplicaHandle], Awaitable[_T]],
        deadline: float,
        *,
        broadcast: bool = False,
    ) -> list[_T]:
        """Call replicas and return as soon as ``required`` of them have responded.

        This calls ``required`` replicas, plus a spare for each one that fails or is slow. If ``broadcast`` is True, it
        calls all of them concurrently. Calls that are no longer needed run until their own deadline, because grpc.aio
        leaks canceled calls (https://github.com/grpc/grpc/issues/43360).

        Returns:
            The responses, in order of arrival.

        Raises:
            KvStoreError: Too many replicas failed.
            TimeoutError: The event loop's clock reached ``deadline``.
        """  # noqa: DOC501 - ruff mistakes the factory function for an exception
        loop = asyncio.get_running_loop()
        spare_endpoints = deque(sorted(endpoints, key=self._rank_replica))
        calls: dict[asyncio.Task[_T], str] = {}
        responses: list[_T] = []
        failures: dict[str, BaseException] = {}
        target_count = len(spare_endpoints) if broadcast else required
        while len(responses) < required:
            while spare_endpoints and len(calls) + len(responses) < target_count:
                endpoint = spare_endpoints.popleft()
                calls[self._start_call(endpoint, call, is_write=broadcast)] = endpoint
            if len(calls) + len(responses) < required:
                raise _combine_errors(failures, required, self._get_placement().majority[1])
            remaining_seconds = deadline - loop.time()
            wait_seconds = min(remaining_seconds, SPECULATIVE_RETRY_SECONDS) if spare_endpoints else remaining_seconds
            done, _ = await asyncio.wait(calls, timeout=max(0.0, wait_seconds), return_when=asyncio.FIRST_COMPLETED)
            if not done:
                if loop.time() >= deadline:
                    raise TimeoutError(f"only {len(responses)} of {required} required replicas responded in time")
                self._last_slow_at.update(dict.fromkeys(calls.values(), loop.time()))
                target_count += 1
            for task in done:
                endpoint = calls.pop(task)
                error = task.exception()
                if error is None:
                    responses.append(task.result())
                else:
                    failures[endpoint] = error
        return responses

    def _rank_replica(self, endpoint: str) -> tuple[bool, float, bool]:
        """Return the sort key for choosing replicas: this node first, and recently slow ones last.

        Ties go to the endpoints that follow this one, which spreads the load across the replicas.
        """
        return endpoint != self._local_endpoint, self._last_slow_at.get(endpoint, 0.0), endpoint < self._local_endpoint

    def _start_call(
        self, endpoint: str, call: Callable[[ReplicaHandle], Awaitable[_T]], *, is_write: bool
    ) -> asyncio.Task[_T]:
        async def run() -> _T:
            try:
                return await call(self._get_replica(endpoint))
            except KvStoreError as error:
                if is_write:
                    message = "replica %s missed a write: %s; run `nodetool repair` after it has recovered"
                    self._log_limiter.log(_log, logging.WARNING, endpoint, message, endpoint, error)
                raise

        task = asyncio.create_task(run())
        self._calls.add(task)
        task.add_done_callback(self._on_call_done)
        return task

    def _on_call_done(self, call: asyncio.Task[_T]) -> None:
        self._calls.discard(call)
        if not call.cancelled() and not isinstance(error := call.exception(), KvStoreError | None):
            _log.error("a call to a replica failed unexpectedly", exc_info=error)


def _split_into_calls(rows: Iterable[Row]) -> list[list[Row]]:
    """Split rows into lists that each fit into one call. The pages of several replicas together may not."""
    calls: list[list[Row]] = []
    free_bytes = 0
    for row in rows:
        size_bytes = len(row.key) + len(row.value) + ROW_COST_BYTES
        if size_bytes > free_bytes:
            calls.append([])
            free_bytes = MUTATIONS_BYTES_MAX
        calls[-1].append(row)
        free_bytes -= size_bytes
    return calls


def _scan_position(key: bytes) -> tuple[int, bytes]:
    """Return the (token, key) pair that determines a row's position in a scan."""
    return token_of(key), key


def _combine_errors(failures: Mapping[str, BaseException], required: int, total: int) -> KvStoreError:
    """Combine the replicas' errors into one. If all have the same pass-through type, the result has that type too."""
    details = "; ".join(f"{endpoint}: {error}" for endpoint, error in sorted(failures.items()))
    error_types = {type(error) for error in failures.values()}
    common_type = next(iter(error_types)) if len(error_types) == 1 else ReplicaFailureError
    error_type = common_type if common_type in _PASS_THROUGH_ERRORS else ReplicaFailureError
    return error_type(f"too many replicas failed (need {required} of {total}): {details}")
