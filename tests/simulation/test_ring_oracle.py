"""Runs a few seeds of the ring's simulation, and shows that it notices when a rule is broken."""

from __future__ import annotations

import gc
from copy import copy
from dataclasses import replace
from typing import Any

import pytest

from antientropy.core.repair import SessionStateMachine
from antientropy.repair.coordinator.batches import BatchClient, ValidatedRange
from antientropy.repair.outcome import Outcome, SyncedRange
from antientropy.repair.placement import Placement
from antientropy.replicas.application import StoreAdapter
from antientropy.replicas.scanned_store import ScannedStore
from antientropy.v1.repair_pb2 import ValidateResponse
from tests.simulation.options import Options
from tests.simulation.run import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

record_response, list_settled, scan = BatchClient._record_response, Outcome.list_settled, StoreAdapter.scan
check_merged_rows = ScannedStore.check_merged_rows


def overlook_strays(client: BatchClient, peer: str, results: list[ValidatedRange], response: ValidateResponse) -> None:
    for result, entry in zip(results, response.ranges, strict=True):
        if peer not in result.selection.peers and entry.outcome == ValidateResponse.OUTCOME_UNEQUAL:
            entry.outcome = ValidateResponse.OUTCOME_EQUAL
    record_response(client, peer, results, response)


def trust_absent_owners(outcome: Outcome) -> list[SyncedRange]:
    synced = [replace(part, nodes=part.nodes.union(part.replicas)) for part in outcome.synced]
    return list_settled(replace(outcome, synced=synced, failed_peers={}))


def trust_failed_owners(outcome: Outcome) -> list[SyncedRange]:
    return list_settled(replace(outcome, failed_peers={}))


async def tolerate_absent_rows(store: ScannedStore, count_rows: Any, **_: bool) -> None:
    await check_merged_rows(store, count_rows, needs_all=False)


async def scan_during_drop(calls: StoreAdapter, *arguments: Any) -> None:
    unguarded = copy(calls)
    unguarded._get_endpoint = str
    await scan(unguarded, *arguments)


#: The attribute to replace, a seed that shows the defect, and the invariant that must fail.
DEFECTS = {
    "only the coordinator sends strays": ((BatchClient, "_record_response", overlook_strays), 1, "false_completion"),
    "a node with strays receives rows": ((SessionStateMachine, "is_receiver", lambda *_: True), 1, "unowned_merge"),
    "a participant may name other owners": ((Placement, "find_objections", lambda *_: {}), 0, "unowned_merge"),
    "the owners may change in a repair": ((Placement, "describe_change", lambda *_: ""), 47, "false_completion"),
    "some owners are enough for a drop": ((Outcome, "list_settled", trust_absent_owners), 3, "early_drop"),
    "an owner that has failed counts": ((Outcome, "list_settled", trust_failed_owners), 1, "early_drop"),
    "merge may omit rows": ((ScannedStore, "check_merged_rows", tolerate_absent_rows), 94, "early_drop"),
    "a drop may outlast its turn": ((StoreAdapter, "scan", scan_during_drop), 21, "lost_row"),
}


@pytest.mark.parametrize("seed", range(3))  # Three seeds cover each number of copies.
def test_rows_reach_their_owners(seed: int) -> None:
    options = Options(seed=seed, ring=True)
    assert run_seed(options).violation is None, options.command()


def test_seed_is_replayed_exactly() -> None:
    assert run_seed(Options(seed=3, ring=True)) == run_seed(Options(seed=3, ring=True))


@pytest.mark.parametrize("defect", DEFECTS)
def test_defect_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replacement, first_seed, invariant = DEFECTS[defect]
    monkeypatch.setattr(*replacement)
    # A change of timing may let the first seed pass. Every third one has the same number of copies.
    results = (run_seed(Options(seed=seed, ring=True)) for seed in range(first_seed, 120, 3))
    assert invariant in (result.violation.invariant for result in results if result.violation)
    gc.collect()  # A file that the interrupted seed has left open must fail this test, and not a later one.
