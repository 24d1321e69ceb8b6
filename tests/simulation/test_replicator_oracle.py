"""Runs a few seeds of the replicator's simulation, and shows that it notices when a rule is broken."""

from __future__ import annotations

import gc
from typing import Any
from unittest.mock import AsyncMock

import pytest

from antientropy.core.copies import CopyReport, find_fault
from antientropy.replicator import filling
from antientropy.replicator.core import outbox
from antientropy.replicator.core.readiness import Filled, Situation, decide, has_tried_enough
from antientropy.replicator.filling import Filler
from antientropy.replicator.status import SharedStatus
from gossiper import EndpointView
from gossiper.core.lifecycle.phases import Lifecycle
from tests.simulation.options import Options
from tests.simulation.run import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SINGLE_FAULTS, MIXED_FAULTS = (range(first, 200, 4) for first in (1, 2))
ROLLOUTS, HELD_ROLLOUTS, SINGLE_SEEDS = (range(first, 200, 8) for first in (0, 3, 4))
track_member, repair = SharedStatus._track_member, Filler._repair


def overlook_restart(status: SharedStatus, view: EndpointView) -> None:
    old = status._up_views.get(view.endpoint)
    if old is not None and old.generation != view.generation:
        del status._up_views[view.endpoint]
    track_member(status, view)


def give_up(situation: Situation, now: float) -> object:
    return Filled() if situation.attempts and has_tried_enough(situation, now) else decide(situation, now)


def limit_time(situation: Situation, now: float) -> object:
    has_tried_all = any(not attempt.copy.are_filled for attempt in situation.attempts)
    return Filled() if has_tried_all and now > situation.searched_at + 120 else decide(situation, now)


def tolerate_rows(report: CopyReport, *arguments: Any) -> str:
    return "" if 0 < report.merges.rejected <= 10 else find_fault(report, *arguments)


async def demand_completion(*arguments: Any, is_retry: bool) -> tuple[CopyReport, str]:
    report, message = await repair(*arguments, is_retry=is_retry)
    return report if "successfully" in message else CopyReport(), message


#: The attribute to replace, the seeds to search, and the invariant that must fail.
DEFECTS = {
    "a store gives up after three sources": ((filling, "decide", give_up), MIXED_FAULTS, "ready_too_soon"),
    "a few rows may be rejected": ((filling, "find_fault", tolerate_rows), HELD_ROLLOUTS, "ready_too_soon"),
    "a failure is tolerated after two minutes": ((filling, "decide", limit_time), HELD_ROLLOUTS, "ready_too_soon"),
    "only a completed repair counts": ((Filler, "_repair", demand_completion), ROLLOUTS, "no_convergence"),
    "a store that has ended is not awaited": ((Filler, "_track_ends", lambda *_: []), HELD_ROLLOUTS, "ready_too_soon"),
    "the search is not awaited": ((Lifecycle, "is_searching", False), SINGLE_SEEDS, "ready_too_soon"),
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
    "a store is ready at its start": (
        (Filler, "_try_to_fill", AsyncMock(return_value=True)),
        ROLLOUTS,
        "ready_too_soon",
    ),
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
    gc.collect()  # A file that the interrupted seed has left open must fail this test, and not a later one.
