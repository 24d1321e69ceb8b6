"""Sends the application's writes to the other stores, as a coordinator in Dynamo or Cassandra does before any repair.

These rules hold:

1. A writer never waits. Each queue has a limit, and the rows that exceed it are missed.
2. Each store that is up has one call in flight, to one of its members. Rows that are written meanwhile share the next
   call. A store that is down is skipped, because its return starts a repair.
3. A failed call is repeated, with another member of the store if there is one. A recycled worker thus causes no miss.
4. A stop waits for the queued rows, for the grace period. Those that remain are missed.
5. Every miss is reported, and makes a repair due.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from antientropy.errors import StoreError
from antientropy.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from antientropy.repair.metrics import RepairMetrics
from antientropy.replicator.replicas import Stores, is_up
from antientropy.replicator.status import SharedStatus
from antientropy.stores.application import LOG_HINT, ApplicationStore, decode_field, encode_row
from antientropy.stores.spool import SpoolRow
from gossiper import AsyncGossiper, CallError, EndpointView, GossipError, NotRunningError
from peerkit.logs import LogLimiter, get_logger

logger = get_logger(__name__)

#: The size at which a call ends. With the largest row added, its arguments still fit.
CALL_BYTES: Final = 256 * 1024
#: The size of the rows that may wait for the event loop, and for each store. The queues share the rows.
QUEUED_BYTES_MAX: Final = 16 * 1024 * 1024
#: The memory that a queued row takes in addition to its key and its value.
_ROW_OVERHEAD_BYTES: Final = 200
#: The number of calls for the same rows. Two workers in a row may be stopping during a reload.
_ATTEMPTS_MAX: Final = 3


def encode_pushed_row(row: Any) -> SpoolRow:
    """Return the encoding of a row that a repair could send too, or raise ``ValueError``."""
    key, version, value = encode_row(row)
    if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
        raise ValueError(
            f"invalid row for the key {decode_field(key)!r:.200}: expected a key of at most {KEY_BYTES_MAX - 1} bytes "
            f"and a value of less than {VALUE_BYTES_MAX:,}, got {len(key) - 1:,} and {len(value[1:]):,}"
        )
    return key, version, value


def build_handler_name(keyspace: str) -> str:
    """Return the name of the handler that receives the pushes of ``keyspace``."""
    return f"replicator/{keyspace}/push"


async def is_receiving(member: AsyncGossiper, keyspace: str, endpoint: str) -> bool:
    """Return True if the replicator at ``endpoint`` accepts a push without rows."""
    try:
        await member.call(endpoint, build_handler_name(keyspace), [])
    except GossipError:
        return False
    return True


def _measure(row: SpoolRow) -> int:
    return len(row[0]) + len(row[2]) + _ROW_OVERHEAD_BYTES


class RowQueue:
    """A bounded queue of rows, which any thread may use."""

    def __init__(self) -> None:
        self._rows = deque[SpoolRow]()
        self._size_bytes = 0
        self._has_overflowed = False
        self._lock = threading.RLock()  # A signal handler may push while its thread holds the lock.

    def add(self, rows: Iterable[SpoolRow]) -> None:
        """Append those of ``rows`` that fit."""
        with self._lock:
            for row in rows:
                if self._size_bytes >= QUEUED_BYTES_MAX:
                    self._has_overflowed = True
                    return
                self._rows.append(row)
                self._size_bytes += _measure(row)

    def take(self, size_bytes: int) -> list[SpoolRow]:
        """Remove and return the oldest rows, up to and including the one at which they reach ``size_bytes``."""
        rows = []
        with self._lock:
            while self._rows and size_bytes > 0:
                rows.append(self._rows.popleft())
                row_bytes = _measure(rows[-1])
                self._size_bytes -= row_bytes
                size_bytes -= row_bytes
        return rows

    def take_overflow(self) -> bool:
        """Return True if rows have been dropped since the last call."""
        with self._lock:
            has_overflowed, self._has_overflowed = self._has_overflowed, False
        return has_overflowed


class PushSender:
    """Sends the rows that the application adds to ``written``, on the event loop on which this is created."""

    def __init__(
        self, member: AsyncGossiper, keyspace: str, written: RowQueue, shared: SharedStatus, metrics: RepairMetrics
    ) -> None:
        self._member, self._keyspace, self._stores = member, keyspace, Stores(member, keyspace)
        self._written, self._shared, self._metrics = written, shared, metrics
        self._loop = asyncio.get_running_loop()
        self._is_waking = self._is_stopping = False
        self._senders: dict[str, tuple[RowQueue, asyncio.Task[None]]] = {}
        """The queue of each store that has rows to receive, and the task that sends them."""
        self._log_limiter = LogLimiter()

    def wake(self) -> None:
        """Have the written rows sent. Any thread may call this, and a burst of calls wakes the event loop only once."""
        if not self._is_waking:
            self._is_waking = True
            with suppress(RuntimeError):  # The event loop has been closed.
                self._loop.call_soon_threadsafe(self._distribute)

    def _distribute(self) -> None:
        self._is_waking = False
        if self._is_stopping or not self._member.has_joined:
            return  # The rows wait for the join, or for the next start.
        rows, has_overflowed = self._written.take(2 * QUEUED_BYTES_MAX), self._written.take_overflow()
        if not (rows or has_overflowed):
            return
        for store in self._stores.list_others(is_up):
            if store not in self._senders:
                queue = RowQueue()
                self._senders[store] = queue, asyncio.create_task(self._send_queue(store, queue))
            queue, _ = self._senders[store]
            queue.add(rows)
            if queue.take_overflow() or has_overflowed:
                self._record_miss(store, "too many rows are waiting")

    async def _send_queue(self, store: str, queue: RowQueue) -> None:
        try:
            while rows := queue.take(CALL_BYTES):
                await self._send(store, rows)
        except NotRunningError:
            pass  # This member has failed, which the others notice.
        finally:
            del self._senders[store]

    async def _send(self, store: str, rows: Sequence[SpoolRow]) -> None:
        keys, versions, values = zip(*rows, strict=True)
        failures = Counter[str]()
        for _ in range(_ATTEMPTS_MAX):
            views = self._list_members(store)
            if views and all(failures[view.endpoint] for view in views):
                await asyncio.sleep(self._member.config.interval_seconds)
                views = self._list_members(store)
            if not views:
                return
            endpoint = min((view.endpoint for view in views), key=lambda endpoint: failures[endpoint])
            try:
                name = build_handler_name(self._keyspace)
                problem = await self._member.call(endpoint, name, list(versions), *keys, *values)
            except CallError as error:
                problem = str(error)
            if not problem:
                self._shared.record_push(store, is_missed=False)
                return
            failures[endpoint] += 1
        self._record_miss(store, problem)

    def _list_members(self, store: str) -> list[EndpointView]:
        return self._stores.list_others(is_up).get(store, [])

    def _record_miss(self, store: str, problem: str) -> None:
        self._shared.record_push(store, is_missed=True)
        self._metrics.increment("antientropy_missed_pushes_total", keyspace=self._keyspace)
        message = "keyspace %s: the store %s has missed a write, and must get it by repair: %s"
        self._log_limiter.log(logger, logging.WARNING, store, message, self._keyspace, store, problem)

    async def stop(self) -> None:
        """Send the queued rows, by rule 4."""
        self._distribute()
        self._is_stopping = True
        if tasks := [task for _, task in self._senders.values()]:
            await asyncio.wait(tasks, timeout=self._member.config.shutdown_grace_seconds)
            for store, (_, task) in list(self._senders.items()):
                self._record_miss(store, "this member is stopping, and shutdown_grace_seconds have passed")
                task.cancel()
            await asyncio.wait(tasks)


class PushReceiver:
    """The handler that passes the pushed rows of one keyspace to the application."""

    def __init__(self, application: ApplicationStore) -> None:
        self._application = application
        self._log_limiter = LogLimiter()

    async def __call__(self, versions: list[int], *fields: bytes) -> str:
        """Merge rows, whose keys precede their values in ``fields``. Return the reason for a failure, if any."""
        newest: dict[bytes, SpoolRow] = {}
        for key, version, value in zip(fields[: len(versions)], versions, fields[len(versions) :], strict=True):
            row = encode_pushed_row((decode_field(key), version, decode_field(value)))
            # A repair never passes a key twice, and PostgreSQL rejects an upsert that does.
            if key not in newest or version > newest[key][1]:
                newest[key] = row
        try:
            error = await self._application.merge(newest.values()) if newest else None
        except StoreError as failure:
            return str(failure)
        if error is None:
            return ""
        # As an exception, an outage of the database would log a traceback for every write.
        if self._log_limiter.acquire(type(error).__name__) is not None:
            logger.error("keyspace %s: merge() failed for pushed rows", self._application.keyspace, exc_info=error)
        return f"merge() raised {error!r:.300} {LOG_HINT}"
