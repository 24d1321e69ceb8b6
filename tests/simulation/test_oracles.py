"""Tests that the oracles of the simulation can fail. Each test injects a defect that an oracle must find."""

from __future__ import annotations

import math
from typing import Any

import pytest

from antientropy import MemoryRowStore, TokenRange
from antientropy.sharded.core.quorum import View
from tests.simulation.network import SimulatedNetwork
from tests.simulation.options import STORE_SECONDS, Options
from tests.simulation.run import run_seed
from tests.simulation.store.history import Operation, find_anomaly
from tests.simulation.tenures import Reign, Tenures

#: Several seeds are tried, because an unrelated change can alter the course of a run.
SEEDS = (4, 13, 21, 22, 15, 24, 1, 2, 3, 5, 6, 7, 8)


def assert_detected(*invariants: str, **options: Any) -> None:
    """Fail unless a seed violates one of ``invariants``."""
    violations = []
    for seed in SEEDS:
        violation = run_seed(Options(seed=seed, **options)).violation
        if violation is not None and violation.invariant in invariants:
            return
        violations.append(str(violation))
    pytest.fail(f"no seed violated {invariants}; got {violations}")


def test_network_that_alters_a_published_value_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    call = SimulatedNetwork.call

    async def call_and_alter(*arguments: Any) -> bytes:
        return (await call(*arguments)).replace(b"rack1", b"rack2")

    monkeypatch.setattr(SimulatedNetwork, "call", call_and_alter)
    assert_detected("phantom_value", seconds=10)


@pytest.mark.slow
def test_network_that_never_heals_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedNetwork, "heal", lambda *_, **__: None)
    assert_detected("core_not_alive", seconds=20)


def test_write_without_a_quorum_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(View, "is_write_quorum", lambda _view, host_ids: bool(host_ids))
    assert_detected("not_durable", store=True, seconds=STORE_SECONDS)


@pytest.mark.slow
def test_read_without_a_quorum_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(View, "is_read_quorum", lambda view, host_ids: not view.complete.isdisjoint(host_ids))
    assert_detected("not_linearizable", "version_regressed", store=True, seconds=STORE_SECONDS)


def write(value: bytes | None, started_at: float, finished_at: float = math.inf) -> Operation:
    return Operation(True, value, started_at, finished_at)


def read(value: bytes | None, started_at: float) -> Operation:
    return Operation(False, value, started_at, started_at + 0.5)


@pytest.mark.parametrize(
    "history",
    [
        pytest.param([write(b"a", 0, 1), write(b"b", 2, 3), read(b"b", 4), read(b"a", 5)], id="stale read"),
        pytest.param(
            [write(b"a", 0, 1), write(b"b", 2, 9), read(b"a", 3), read(b"b", 4), read(b"a", 5)], id="inversion"
        ),
        pytest.param(
            [write(b"a", 0, 1), write(b"b", 2), write(b"c", 3, 4), read(b"b", 5), read(b"c", 6)], id="failed put"
        ),
        pytest.param(
            [write(b"a", 0, 1), write(None, 2), read(b"a", 3), read(None, 4), read(b"a", 5)], id="resurrection"
        ),
        pytest.param(
            [write(None, 0), write(b"a", 1, 2), read(None, 3), write(b"b", 4, 5), read(None, 6)], id="deleted twice"
        ),
        pytest.param([write(b"a", 0, 1), write(None, 5), read(None, 3)], id="deleted too early"),
        pytest.param([write(b"a", 0, 1), read(b"b", 2)], id="invented value"),
    ],
)
def test_history_is_linearizable_until_its_last_read(history: list[Operation]) -> None:
    assert find_anomaly(history[:-1]) is None
    assert find_anomaly(history) is not None


def test_store_that_drops_too_many_rows_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    drop_range = MemoryRowStore.drop_range
    monkeypatch.setattr(MemoryRowStore, "drop_range", lambda store, _range: drop_range(store, TokenRange.full()))
    assert_detected("lost_row", store=True, seconds=STORE_SECONDS)


@pytest.mark.slow
def test_store_that_ignores_fencing_tokens_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    write = Tenures.write

    def write_without_fence(tenures: Tenures, reign: Reign, token: int) -> bool:
        tenures.highest_token = 0
        return write(tenures, reign, token)

    monkeypatch.setattr(Tenures, "write", write_without_fence)
    assert_detected("tenure_accepted_again", leaders=True, seconds=60)
