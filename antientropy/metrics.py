"""The metrics of repair; see :mod:`peerkit.metrics` for how a program exposes them."""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

from antientropy.core.modes import RepairMode
from antientropy.models import RepairState, RepairStatistics
from peerkit.metrics import Metrics

#: What each metric means; its labels stand in braces. All sums are since the start.
TEXTS: Final = MappingProxyType(
    {
        "antientropy_sessions_total{keyspace,state}": "Repairs that ended: completed, partial, failed or cancelled.",
        "antientropy_differences_total{keyspace}": "Rows that were not the same on all replicas. Those of a preview "
        "are left to the repair that follows.",
        "antientropy_rows_moved_total{keyspace}": "Copies of rows that travelled.",
        "antientropy_rows_optimal_total{keyspace}": "The fewest copies that could have travelled.",
        "antientropy_rows_conflicting_total{keyspace}": "Rows of the same version and different content.",
        "antientropy_find_bytes_total{keyspace}": "Bytes sent and received to find differences.",
        "antientropy_move_bytes_total{keyspace}": "Bytes of keys and values that travelled.",
        "antientropy_requests_total{keyspace}": "Requests to other replicas.",
        "antientropy_session_seconds_total{keyspace}": "Seconds that repairs took.",
        "antientropy_strategies_total{keyspace,strategy}": "Searches for differences, by the way that was taken.",
        "antientropy_throttled_bytes_total": "Bytes that went through the limit of repair_bytes_per_second.",
        "antientropy_throttle_wait_seconds_total": "Seconds that repairs waited for that limit.",
        "antientropy_scrub_rows_read_total{keyspace}": "Rows that were read and checked.",
        "antientropy_scrub_rows_damaged_total{keyspace}": "Damaged rows that were found; the next repair brings them "
        "back. Should stay 0.",
        "antientropy_scrub_drifts_total{keyspace}": "Indexes that were not those of their rows. Should stay 0.",
        "antientropy_scrub_failures_total{keyspace}": "Parts of the rows that could not be read. Should stay 0.",
        "antientropy_scheduled_repairs_total{outcome}": "Automatic repairs that ended.",
        "antientropy_ranges{keyspace}": "Ranges that this node repairs by itself.",
        "antientropy_ranges_stalled{keyspace}": "Those that were not repaired for longer than their period allows.",
        "antientropy_ranges_waiting{keyspace}": "Those that wait for a replica that is down.",
        "antientropy_unrepaired_seconds_max{keyspace}": "Time since the last repair of the range that waits longest.",
    }
)

#: What ``record_repair`` sums, by the field of the statistics.
_SUMS: Final = {
    "rows_differing": "antientropy_differences_total",
    "rows_moved": "antientropy_rows_moved_total",
    "rows_optimal": "antientropy_rows_optimal_total",
    "rows_conflicting": "antientropy_rows_conflicting_total",
    "find_bytes": "antientropy_find_bytes_total",
    "move_bytes": "antientropy_move_bytes_total",
    "requests": "antientropy_requests_total",
    "elapsed_seconds": "antientropy_session_seconds_total",
}


class RepairMetrics(Metrics):
    """All series of one repair service."""

    def __init__(self) -> None:
        super().__init__(TEXTS)

    def record_repair(
        self, keyspace: str, state: RepairState, statistics: RepairStatistics, mode: RepairMode = RepairMode.REPAIR
    ) -> None:
        """A repair has ended. Once for each.

        Raises:
            ValueError: the state is not final.
        """
        if not state.is_final:
            raise ValueError(f"{state.value} is no end of a repair")
        self.increment("antientropy_sessions_total", keyspace=keyspace, state=state.value)
        for field, name in _SUMS.items():
            if field != "rows_differing" or mode is not RepairMode.PREVIEW:
                self.increment(name, getattr(statistics, field), keyspace=keyspace)
        for strategy, count in statistics.strategies.items():
            self.increment("antientropy_strategies_total", count, keyspace=keyspace, strategy=strategy)
