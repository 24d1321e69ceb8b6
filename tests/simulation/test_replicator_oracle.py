"""Runs a few seeds of the replicator's simulation, and shows that it notices when a rule is broken."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from antientropy.core import outbox
from antientropy.replicator.filling import Filler
from antientropy.replicator.status import SharedStatus
from gossiper import EndpointView
from tests.simulation.options import Options
from tests.simulation.run import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROLLOUTS, SINGLE_FAULTS, MIXED_FAULTS = (range(first, 200, 4) for first in range(3))
track_member = SharedStatus._track_member


def overlook_restart(status: SharedStatus, view: EndpointView) -> None:
    old = status._up_views.get(view.endpoint)
    if old is not None and old.generation != view.generation:
        del status._up_views[view.endpoint]
    track_member(status, view)


#: The attribute to replace, the seeds to search, and the invariant that must fail.
DEFECTS = {
    "a new store gives up": ((Filler, "_has_prior_rows", AsyncMock(return_value=True)), MIXED_FAULTS, "ready_too_soon"),
    "a receipt counts rows": (
        (outbox.Receipt, "store_count", property(lambda receipt: receipt.merged_counts.total())),
        MIXED_FAULTS,
        "false_receipt",
    ),
    "a quick restart requests no repair": (
        (SharedStatus, "_track_member", overlook_restart),
        SINGLE_FAULTS,
        "no_convergence",
    ),
    "a store is ready at its start": ((Filler, "run", AsyncMock()), ROLLOUTS, "ready_too_soon"),
}


@pytest.mark.parametrize("seed", range(8))
def test_stores_keep_their_rows(seed: int) -> None:
    options = Options(seed=seed, replicator=True)
    assert run_seed(options).violation is None, options.command()


def test_seed_is_replayed_exactly() -> None:
    assert run_seed(Options(seed=2, replicator=True)) == run_seed(Options(seed=2, replicator=True))


@pytest.mark.parametrize("defect", DEFECTS)
def test_defect_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replacement, seeds, invariant = DEFECTS[defect]
    monkeypatch.setattr(*replacement)
    results = (run_seed(Options(seed=seed, replicator=True)) for seed in seeds)
    assert next((result.violation.invariant for result in results if result.violation), None) == invariant
