"""Handles Scan requests, which read all rows of a replica in the background while the coordinator polls.

These rules hold for a scanned replica:

1. Each repair gets a scan that started after its request arrived, so it misses no earlier write.
2. A scan leases the whole keyspace. The copy would otherwise change under a session, or miss a row that it merges.
3. A repair may continue on the copy of a later one, because rows only get newer.
4. The copy is deleted once no coordinator has repeated its request for a lease period.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import grpc

from antientropy import limits
from antientropy.core.tokens import BUCKETS, TokenRange
from antientropy.errors import StoreError
from antientropy.repair.participant.sessions import SessionRegistry
from antientropy.repair.rpc.transport import CallError
from antientropy.replica.scanned import ScannedReplica
from antientropy.stores.application import run_blocking
from antientropy.v1 import repair_pb2 as pb

#: How long a request, or a stop, waits for the end of a scan.
_WAIT_SECONDS: Final = 1.0
_LEASE_POLL_SECONDS: Final = 0.05
_ALL_PARTITIONS: Final = range(BUCKETS)


@dataclass(slots=True)
class _Scan:
    task: asyncio.Task[str] = field(init=False)
    """The task, which returns the reason for its failure, or an empty string."""
    expires_at: float = 0.0
    rows_read: int = 0
    is_abandoned: bool = False

    def check_needed(self) -> None:
        if self.is_abandoned:
            raise StoreError("the scan was abandoned")

    def count_rows(self, count: int) -> None:
        self.check_needed()
        self.rows_read += count


class Scanner:
    """The scans of one node, for its own coordinator and for others."""

    def __init__(self, registry: SessionRegistry) -> None:
        self._registry = registry
        self._scans: dict[tuple[str, int], _Scan] = {}

    async def handle(self, request: pb.ScanRequest) -> pb.ScanResponse:
        """Start the scan unless it is known, wait briefly for it, and return its state."""
        keyspace = self._registry.resolve_keyspace(request.keyspace)
        scan = self._scans.get((keyspace, request.scan))
        if scan is None:
            if sum(not other.task.done() for other in self._scans.values()) >= limits.OPEN_SESSIONS_MAX:
                raise CallError(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many scans are waiting; retry later")
            scan = self._scans[keyspace, request.scan] = _Scan()
            work = self._run(keyspace, scan, is_check=request.is_check)
            scan.task = asyncio.create_task(work, name=f"antientropy scan {keyspace}")
        scan.expires_at = asyncio.get_running_loop().time() + limits.LEASE_SECONDS
        await asyncio.wait({scan.task}, timeout=min(_WAIT_SECONDS, self._registry.config.rpc_timeout_seconds / 2))
        if not scan.task.done():
            return pb.ScanResponse(rows_read=scan.rows_read)
        return pb.ScanResponse(rows_read=scan.rows_read, is_finished=True, error=scan.task.result())

    async def close_expired(self) -> None:
        """Abandon the scans that no coordinator polls, and delete the copies that no repair needs."""
        now = asyncio.get_running_loop().time()
        for key, scan in list(self._scans.items()):
            scan.is_abandoned |= scan.expires_at <= now
            if scan.is_abandoned and scan.task.done():
                del self._scans[key]
        for keyspace, replica in self._registry.replicas.items():
            is_needed = any(name == keyspace for name, _ in self._scans) or self._registry.is_leased(
                keyspace, TokenRange.full()
            )
            if isinstance(replica, ScannedReplica) and replica.is_ready and not is_needed:
                await self._run_with_lease(keyspace, _Scan(), replica.release)

    async def stop(self) -> None:
        """Abandon all scans. Each ends at its next row, so that the application can close its store."""
        for scan in self._scans.values():
            scan.is_abandoned = True
        if tasks := [scan.task for scan in self._scans.values()]:
            await asyncio.wait(tasks, timeout=_WAIT_SECONDS)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _run(self, keyspace: str, scan: _Scan, *, is_check: bool) -> str:
        replica = self._registry.replicas[keyspace]
        try:
            if isinstance(replica, ScannedReplica):
                read = replica.check_merged_rows if is_check else replica.scan
                await self._run_with_lease(keyspace, scan, partial(read, scan.count_rows))
            elif is_check:
                await run_blocking(self._registry.store_replicas[keyspace].check_rows, scan.count_rows)
            else:
                return "this keyspace has a row store here, which cannot be repaired with a Replicator"
        except StoreError as error:
            return str(error)[: limits.SCAN_ERROR_CHARACTERS_MAX] or repr(error)
        return ""

    async def _run_with_lease(self, keyspace: str, scan: _Scan, function: Callable[[], Awaitable[None]]) -> None:
        leases, clock = self._registry.leases, asyncio.get_running_loop().time
        while not leases.acquire_partitions(keyspace, _ALL_PARTITIONS, ""):
            await _pause(scan)
        try:
            while leases.find_session(keyspace, _ALL_PARTITIONS, clock()) is not None:
                await _pause(scan)
            await function()
        finally:
            leases.release_partitions(keyspace, _ALL_PARTITIONS)


async def _pause(scan: _Scan) -> None:
    await asyncio.sleep(_LEASE_POLL_SECONDS)
    scan.check_needed()
