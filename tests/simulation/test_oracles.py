"""Tests that the oracles of the simulation can fail. Each test gives correct nodes a store or network with a defect."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from antientropy import MemoryRowStore, Row, TokenRange
from tests.simulation.network import SimulatedNetwork
from tests.simulation.options import SHARDED_SECONDS, Options
from tests.simulation.run import run_seed
from tests.simulation.tenures import Reign, Tenures

#: Several seeds are tried, because an unrelated change can alter the course of a run.
SEEDS = (4, 1, 2, 3, 5, 6, 7, 8)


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


def test_store_that_loses_a_write_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = MemoryRowStore.apply

    def apply_without_deletes(store: MemoryRowStore, rows: Iterable[Row], **options: Any) -> int:
        return apply(store, [row for row in rows if not row.deleted], **options)

    monkeypatch.setattr(MemoryRowStore, "apply", apply_without_deletes)
    assert_detected("resurrected_row", "lost_write", store=True, seconds=30)


def test_store_that_drops_too_many_rows_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    drop_range = MemoryRowStore.drop_range
    monkeypatch.setattr(MemoryRowStore, "drop_range", lambda store, _range: drop_range(store, TokenRange.full()))
    assert_detected("dropped_too_early", "lost_row", sharded=True, seconds=SHARDED_SECONDS)


def test_store_that_ignores_fencing_tokens_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    write = Tenures.write

    def write_without_fence(tenures: Tenures, reign: Reign, token: int) -> bool:
        tenures.highest_token = 0
        return write(tenures, reign, token)

    monkeypatch.setattr(Tenures, "write", write_without_fence)
    assert_detected("tenure_accepted_again", leaders=True, seconds=30)
