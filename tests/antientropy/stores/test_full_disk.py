"""A disk that is full at any write of a repair, of rows, marks and purges: nothing is held, and the next one heals."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import numpy as np
import pytest
from numpy.typing import NDArray
from repair_cluster import collect_updates, diverge, make_rows, memory_cluster, run_repair, wait_until

from antientropy import MemoryRowStore, RepairConfig, RepairState, RepairUpdate, Row, StoreError, StoreFullError

EPOCH_SECONDS = 1_799_999_000
CONFIG = RepairConfig(
    purge_interval_seconds=0.05,
    propagation_delay_seconds=0.0,
    vouch_step_seconds=1.0,
    version_at=lambda seconds: max(0, int((seconds - EPOCH_SECONDS) * 1_000)),
    version_time=lambda version: EPOCH_SECONDS + version / 1_000,
)


class FullStore(MemoryRowStore):
    """Has no room for some of its writes."""

    def __init__(self) -> None:
        super().__init__()
        self.writes = 0
        self.full = range(0)
        """Which of them fail, counted from 1."""
        self.refused: list[str] = []

    def _write(self, what: str) -> None:
        self.writes += 1
        if self.writes in self.full:
            self.refused.append(what)
            raise StoreFullError("no space left")

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        self._write("rows")
        return super().apply(rows, from_repair=from_repair)

    def write_metadata(self, name: str, value: bytes) -> None:
        self._write(f"mark {name}")
        super().write_metadata(name, value)

    def purge(self, floors: NDArray[np.uint64], rows_max: int) -> int:
        self._write("purge")
        return super().purge(floors, rows_max)


async def refused_writes(node: int, first: int, count: int) -> list[str]:
    """Repair with a disk of a node that is full from its ``first`` write on, then with room; what had no room."""
    stores = [FullStore() for _ in range(3)]
    for store in stores:
        store.apply(make_rows(300, version=10))
    diverge([*stores], first, 100, keys=300)
    for number, store in enumerate(stores):
        store.apply([Row(b"only %d" % number, 20, b"x"), Row(b"dead %d" % number, 12, b"", deleted=True)])
    async with memory_cluster(*stores, config=CONFIG) as made:
        # The repair after a complete one has the peers record that.
        assert (await run_repair(made[0]))[-1].state is RepairState.COMPLETED
        made.clock.offset_seconds += 5
        now = int(made.clock() - EPOCH_SECONDS) * 1_000
        for number, store in enumerate(stores):
            store.apply([Row(b"late %d" % number, now, b"x")])
        made.clock.offset_seconds += 5
        begun = stores[node].writes + 1
        stores[node].full = range(begun + first, begun + first + count)
        updates: list[RepairUpdate] = []
        try:
            async with asyncio.timeout(20):
                await collect_updates(made[0].service.repair("kv"), updates)
        except StoreError as error:
            assert "no space left" in str(error)  # noqa: PT017 - only where the coordinator's own disk is full
        stores[node].full = range(0)
        made.clock.offset_seconds += 5
        assert (await run_repair(made[0]))[-1].state is RepairState.COMPLETED
        live = [{key: row for key, row in one.rows().items() if not row.deleted} for one in made.nodes]
        assert live[0] == live[1] == live[2]
        assert len(live[0]) > 200
        await wait_until(lambda: made.count_resources() == 0)
    return stores[node].refused


@pytest.mark.parametrize("count", [1, 1_000])
@pytest.mark.parametrize("node", [0, 1])
async def test_a_disk_that_is_full_at_any_write_leaves_nothing_wrong(node: int, count: int) -> None:
    refused = [what for first in range(8) for what in await refused_writes(node, first, count)]
    # Purges, too, most of the time: they run by themselves.
    assert {"rows", "mark fence", "mark repaired"} <= set(refused)
