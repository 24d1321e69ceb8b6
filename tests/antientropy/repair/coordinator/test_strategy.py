"""Tests of ``RepairOptions.strategy``, and of the levels that a descent reports."""

import pytest
from repair_cluster import memory_cluster, run_repair

from antientropy import MemoryRowStore, RepairMode, RepairOptions, RepairState, Row


@pytest.mark.parametrize(
    ("mode", "strategy", "expected"),
    [
        (RepairMode.REPAIR, "sketch", "sketch"),
        (RepairMode.REPAIR, "tree", "tree"),
        (RepairMode.PULL, "tree", "tree"),
        (RepairMode.PREVIEW, "sketch", "tree"),
        (RepairMode.PREVIEW, "tree", "tree"),
    ],
)
async def test_result_names_the_strategy_and_sums_the_levels(mode: RepairMode, strategy: str, expected: str) -> None:
    stores = [MemoryRowStore() for _ in range(3)]
    rows = [Row(b"key%d" % number, 1, b"value") for number in range(2_000)]
    for store in stores:
        store.apply(rows[1:] if store is stores[0] else rows)
    async with memory_cluster(*stores) as cluster:
        last = (await run_repair(cluster[0], RepairOptions(mode=mode, strategy=strategy)))[-1]
        assert cluster.is_converged() == (mode is not RepairMode.PREVIEW)
    assert (last.state, last.strategy, last.statistics.rows_differing) == (RepairState.COMPLETED, expected, 1)
    # With each of the two peers, one of 16 children differs on each level.
    levels = ((32, 32), (2, 2)) if expected == "tree" else ((), ())
    assert (last.tree_nodes_compared, last.tree_nodes_differing) == levels


def test_unknown_strategy_is_rejected() -> None:
    with pytest.raises(ValueError, match="strategy"):
        RepairOptions(strategy="descent")
