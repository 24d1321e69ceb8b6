"""The steps that a replica adds before and after the comparison, and those of a row store."""

from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Protocol

from antientropy.core.hashing import EPOCH_MAX, is_newer_epoch, next_epoch
from antientropy.core.modes import RepairMode
from antientropy.index.replica import Replica
from antientropy.index.worker import wait_for_build
from antientropy.repair.coordinator.context import RepairContext, list_local_ranges
from antientropy.repair.coordinator.progress import REPORT_INTERVAL_SECONDS
from antientropy.repair.coordinator.scans import ScanClient


class ReplicaSteps(Protocol):
    """Gets the replicas of one repair ready, and checks them afterward."""

    turn: int
    """The ID under which the repair has the exclusive use of the replicas, or 0."""
    is_checked: bool
    """False while the stores may lack rows that their indexes have. No range is confirmed then."""

    async def prepare(self, required: Collection[str]) -> None:
        """Get the selected replicas ready. Raise ``StoreError`` if one of ``required`` fails."""

    async def prepare_part(self, epoch: int) -> None:
        """Get the local replica ready for a part of a repair whose hash epoch is ``epoch``."""

    async def check(self) -> None:
        """Exclude the replicas whose stores do not have the rows that were compared."""

    async def aclose(self) -> None:
        """Release the replicas, even if the caller is cancelled."""


class IndexSteps:
    """The ``ReplicaSteps`` of a row store, whose index is always current. It claims the local ranges."""

    turn, is_checked = 0, True

    def __init__(self, context: RepairContext, replica: Replica, scans: ScanClient) -> None:
        self._context, self._replica, self._scans = context, replica, scans
        context.claimed_ranges = list_local_ranges(context.ranges, context.local_endpoint)

    async def prepare(self, required: Collection[str]) -> None:  # noqa: ARG002 - each peer prepares in its session
        """Wait for the local index. A full repair rebuilds it in the next epoch."""
        await self._prepare(next_epoch)

    async def prepare_part(self, epoch: int) -> None:
        """Wait for the local index. A full repair rebuilds it, unless an earlier part has made it adopt ``epoch``."""
        await self._prepare(lambda _: epoch & EPOCH_MAX)

    async def _prepare(self, choose_epoch: Callable[[int], int]) -> None:
        context, replica, progress = self._context, self._replica, self._context.progress
        if not replica.is_ready:
            await _track_build(context, replica.open_in_background())
        if not context.options.full:
            return
        epoch = await context.run_in_thread(lambda: replica.epoch)
        if (wanted := choose_epoch(epoch)) != epoch:
            progress.report("Rebuilding the index on every replica with a new hash seed")
            await rebuild_index(context, wanted if is_newer_epoch(wanted, epoch) else next_epoch(epoch))

    async def check(self) -> None:
        """Have the stores read their rows in a full repair, and in the preview of an application's table."""
        options = self._context.options
        if options.full or (self._replica.store.has_blocking_reads and options.mode is RepairMode.PREVIEW):
            self._context.exclude_peers(await self._scans.check())

    async def aclose(self) -> None:
        """Do nothing, because the index outlasts the repair."""


async def rebuild_index(context: RepairContext, epoch: int) -> None:
    """Rebuild the local index for hash epoch ``epoch``. This scans all rows.

    Raises:
        StoreError: The store cannot be read.
    """
    await _track_build(context, context.replica.rebuild(epoch))


async def _track_build(context: RepairContext, build: Future[None]) -> None:
    while not await wait_for_build(build, REPORT_INTERVAL_SECONDS):
        context.progress.report(f"Building the index: {int(context.replica.build_progress * 100)}% done")
