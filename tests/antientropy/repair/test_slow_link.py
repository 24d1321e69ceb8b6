"""Tests that rows cross a slow, buffered link, and that heartbeats, pings and gossip survive beside them."""

import json
import subprocess
import sys

import pytest
import slow_link
from namespaces import require_isolation

PROBE = "tc qdisc add dev lo root tbf rate 1mbit burst 4k limit 1m"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "kilobits_per_second"),
    [*((scenario, 512) for scenario in slow_link.SCENARIOS), ("fetch", 2_000), ("copy", 2_000)],
)
def test_rows_cross_a_slow_link(scenario: str, kilobits_per_second: int) -> None:
    prefix = require_isolation()
    if subprocess.run([*prefix, "sh", "-c", PROBE], check=False).returncode:
        pytest.skip("this test needs tc and its token bucket filter")
    command = [*prefix, sys.executable, slow_link.__file__, scenario, str(kilobits_per_second)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=110)
    assert result.returncode == 0, result.stderr
    outcome = json.loads(result.stdout)
    assert outcome["is_converged"], outcome
    assert outcome["stayed_alive"], outcome
