"""Measure the CPU time that the failure detector needs for 1,000 and 10,000 endpoints.

Usage: ``python -m benchmarks.failure_detector [--json]``

``check_all`` finds all endpoints whose phi exceeds the threshold, as every gossip round does. ``report_half`` records
new heartbeats for half of 1,000 endpoints, as an exchange does.
"""

from __future__ import annotations

from itertools import count
from typing import Any

import numpy as np
import pytest

from benchmarks import micro
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector


def create_detector(endpoints: int, samples: int) -> PhiAccrualFailureDetector:
    """Return a detector that has ``samples`` intervals of about one second for each endpoint."""
    windows = ArrivalWindows(size=1000, first_interval_seconds=2.0, interval_seconds_max=2.0)
    rng = np.random.default_rng(1)
    for second in range(samples + 1):
        windows.report(rng.permutation(endpoints), second + float(rng.random()) / 10)
    return PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)


@pytest.mark.parametrize("endpoints", [1000, 10_000])
def test_check_all(benchmark: Any, endpoints: int) -> None:
    detector, slots = create_detector(endpoints, 50), np.arange(endpoints, dtype=np.intp)
    convicted_slots = benchmark(
        lambda: slots[51.5 - detector.windows.last_arrivals(slots) > detector.timeout_seconds(slots)]
    )
    benchmark.extra_info.update(endpoints=endpoints)
    assert len(convicted_slots) == 0


def test_report_half(benchmark: Any) -> None:
    detector, slots, seconds = create_detector(1000, 1000), np.arange(0, 1000, 2, dtype=np.intp), count(1001)
    benchmark(lambda: detector.windows.report(slots, float(next(seconds))))
    benchmark.extra_info.update(endpoints=1000)


if __name__ == "__main__":
    micro.main(__file__, __doc__)
