"""Helpers that wait for the local index to be built and report the progress of the build."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future

from antientropy.index.replica import BaseReplica
from antientropy.repair.coordinator.progress import REPORT_INTERVAL_SECONDS, RepairProgress


async def wait_for_index(replica: BaseReplica, progress: RepairProgress) -> None:
    """Wait until the index of ``replica`` has been built.

    Raises:
        StoreError: The store cannot be read.
    """
    if not replica.is_ready:
        await _track_build(replica.open_in_background(), replica, progress)


async def rebuild_index(replica: BaseReplica, epoch: int, progress: RepairProgress) -> None:
    """Rebuild the index of ``replica`` for hash epoch ``epoch``. This scans all rows.

    Raises:
        StoreError: The store cannot be read.
    """
    await _track_build(replica.rebuild(epoch), replica, progress)


async def _track_build(build: Future[None], replica: BaseReplica, progress: RepairProgress) -> None:
    future = asyncio.wrap_future(build)
    try:
        while not (await asyncio.wait({future}, timeout=REPORT_INTERVAL_SECONDS))[0]:
            progress.report(f"Building the index: {int(replica.build_progress * 100)}% done")
        future.result()
    finally:
        future.cancel()
