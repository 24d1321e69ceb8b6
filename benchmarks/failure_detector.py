"""Measure the CPU time that the failure detector needs for 1,000 and 10,000 endpoints.

Usage: ``python -m benchmarks.failure_detector [--json]``

``check_all`` finds all endpoints whose phi exceeds the threshold, as every gossip round does with
``failure_detection="heartbeats"``. ``report_half`` records new heartbeats for half of 1,000 endpoints, as an exchange
does in that mode. With monitors, a member has one detector, whatever the size of the cluster.
"""

from __future__ import annotations

from itertools import count
from random import Random
from typing import Any

import pytest

from benchmarks import micro
from gossiper.core.failure_detector import ArrivalWindow, ExponentialModel, PhiAccrualFailureDetector


def create_detectors(endpoints: int, samples: int) -> list[PhiAccrualFailureDetector]:
    """Return a detector for each endpoint, with ``samples`` intervals of about one second."""
    rng, detectors = Random(1), []
    for _ in range(endpoints):
        window = ArrivalWindow(first_interval_seconds=2.0, interval_seconds_max=2.0)
        for second in range(samples + 1):
            window.report(second + rng.random() / 10)
        detectors.append(PhiAccrualFailureDetector(8.0, ExponentialModel(), window))
    return detectors


@pytest.mark.parametrize("endpoints", [1000, 10_000])
def test_check_all(benchmark: Any, endpoints: int) -> None:
    detectors, silence_seconds = create_detectors(endpoints, 50), 1.5
    overdue = benchmark(lambda: [detector for detector in detectors if silence_seconds > detector.timeout_seconds])
    benchmark.extra_info.update(endpoints=endpoints)
    assert not overdue


def test_report_half(benchmark: Any) -> None:
    detectors, seconds = create_detectors(500, 1000), count(1001)

    def report() -> None:
        now = float(next(seconds))
        for detector in detectors:
            detector.window.report(now)

    benchmark(report)
    benchmark.extra_info.update(endpoints=1000)


if __name__ == "__main__":
    micro.main(__file__, __doc__)
