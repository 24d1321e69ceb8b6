"""What does it cost to look at the phi of 1,000 and of 10,000 endpoints, and to report half of them?

``python -m benchmarks.failure_detector [--json]``. ``look_at_all`` is what each gossip round does: find everybody whose
phi is above the threshold. ``report_half`` is what an exchange does that brings new heartbeats of half the endpoints.
"""

from __future__ import annotations

from itertools import count
from typing import Any

import numpy as np
import pytest

from benchmarks import micro
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector


def detector(endpoints: int, samples: int) -> PhiAccrualFailureDetector:
    """A detector that knows so many intervals of about a second of each endpoint."""
    windows = ArrivalWindows(size=1000, first_interval_seconds=2.0, interval_seconds_max=2.0)
    rng = np.random.default_rng(1)
    for second in range(samples + 1):
        windows.report(rng.permutation(endpoints), second + float(rng.random()) / 10)
    return PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)


@pytest.mark.parametrize("endpoints", [1000, 10_000])
def test_look_at_all(benchmark: Any, endpoints: int) -> None:
    phi, slots = detector(endpoints, 50), np.arange(endpoints, dtype=np.intp)
    convicted = benchmark(lambda: slots[51.5 - phi.windows.last_arrivals(slots) > phi.timeout_seconds(slots)])
    benchmark.extra_info.update(endpoints=endpoints)
    assert len(convicted) == 0


def test_report_half(benchmark: Any) -> None:
    phi, slots, seconds = detector(1000, 1000), np.arange(0, 1000, 2, dtype=np.intp), count(1001)
    benchmark(lambda: phi.windows.report(slots, float(next(seconds))))
    benchmark.extra_info.update(endpoints=1000)


if __name__ == "__main__":
    micro.main(__file__, __doc__)
