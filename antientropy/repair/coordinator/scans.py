"""Has all replicas of a repair read their rows concurrently. ``participant.scans`` is the other side."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from antientropy import limits
from antientropy.core.tokens import ALL_TOKENS
from antientropy.errors import PeerError
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.progress import RepairProgress
from antientropy.repair.coordinator.streaming import run_concurrently
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import escape_unprintable

#: The interval at which a repair names each replica whose scan it is waiting for.
_REPORT_SECONDS: Final = 5.0


class ScanClient:
    """One scan on this node and on its peers. Call :meth:`close` when the repair no longer needs their copies."""

    def __init__(self, context: RepairContext, progress: RepairProgress, *, is_check: bool) -> None:
        self._context, self._progress = context, progress
        self._request = pb.ScanRequest(
            keyspace=context.keyspace, scan=context.random.getrandbits(64), is_check=is_check
        )
        self._renewals: list[asyncio.Task[None]] = []

    async def run(self, peers: Iterable[str]) -> dict[str, str]:
        """Wait for all scans, and return the reason for each one that failed, by endpoint."""
        endpoints = [self._context.local_endpoint, *sorted(peers)]
        reasons = await run_concurrently(map(self._wait, endpoints))
        return {endpoint: reason for endpoint, reason in zip(endpoints, reasons, strict=True) if reason}

    def close(self) -> None:
        """Stop renewing the leases."""
        for task in self._renewals:
            task.cancel()

    async def _wait(self, endpoint: str) -> str:
        clock = asyncio.get_running_loop().time
        rows_read, progressed_at, reported_at = 0, clock(), clock()
        try:
            while not (response := await self._poll(endpoint)).is_finished:
                if response.rows_read != rows_read:
                    rows_read, progressed_at = response.rows_read, clock()
                    self._progress.set_fraction_done(self._progress.fraction_done)  # A start waits while updates come.
                elif clock() - progressed_at > limits.NO_PROGRESS_SECONDS_MAX:
                    return (
                        f"has scanned no row for {limits.NO_PROGRESS_SECONDS_MAX:g} s: its store does not respond, or "
                        "another repair is using it"
                    )
                if clock() - reported_at >= _REPORT_SECONDS:
                    reported_at = clock()
                    self._progress.report(f"Waiting: {endpoint} has scanned {rows_read:,} rows")
        except PeerError as error:
            return error.detail
        if response.error:
            return f"failed: {escape_unprintable(response.error[: limits.SCAN_ERROR_CHARACTERS_MAX])}"
        if not self._request.is_check:
            self._renewals.append(asyncio.create_task(self._renew(endpoint), name="antientropy scan lease"))
        return ""

    async def _renew(self, endpoint: str) -> None:
        while True:
            await asyncio.sleep(limits.LEASE_RENEWAL_SECONDS)
            with suppress(PeerError):  # If the copy was lost, the next comparison reports it.
                await self._poll(endpoint)

    async def _poll(self, endpoint: str) -> pb.ScanResponse:
        if endpoint == self._context.local_endpoint:
            return await self._context.peer_service.scanner.handle(self._request)
        return await self._context.create_client(endpoint, ALL_TOKENS, 0, self._progress).scan(self._request)
