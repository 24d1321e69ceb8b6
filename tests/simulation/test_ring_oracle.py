"""Runs a few seeds of the ring's simulation, and shows that it notices when a rule is broken."""

import gc
from copy import copy
from dataclasses import replace
from typing import Any

import pytest
from effort import one_in_ci

from antientropy import engine, scheduler
from antientropy.core import repair_schedule
from antientropy.core.repair import SessionStateMachine
from antientropy.errors import PeerError
from antientropy.placement import drops, strays
from antientropy.placement.departure import Departure
from antientropy.placement.membership import Placement
from antientropy.repair.coordinator import parts
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.models import RepairOptions, SelectedRange
from antientropy.repair.outcome import Outcome, SyncedRange
from antientropy.scanned.application import StoreAdapter
from antientropy.scanned.store import ScannedStore
from antientropy.v1.admin_pb2 import RepairPart
from antientropy.v1.repair_pb2 import ValidateResponse
from tests.simulation.options import Options
from tests.simulation.run import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

list_settled, scan = Outcome.list_settled, StoreAdapter.scan
check_merged_rows, select = ScannedStore.check_merged_rows, Placement.select


def overlook_strays(response: ValidateResponse, _count: int) -> None:
    for entry in response.ranges:
        if entry.outcome == ValidateResponse.OUTCOME_UNEQUAL:
            entry.outcome = ValidateResponse.OUTCOME_EQUAL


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


def select_own_partitions(placement: Placement, keyspace: str, options: RepairOptions) -> list[SelectedRange]:
    return [part for part in select(placement, keyspace, options) if placement.local_endpoint in part.replicas]


async def find_no_members(_: RepairContext) -> set[str]:
    return set()


def select_part_without_senders(ring: Placement, keyspace: str, options: RepairOptions, _: RepairPart) -> Any:
    return parts.select_part(ring, keyspace, options, RepairPart())


def trust_absent_senders(outcome: Outcome) -> list[SyncedRange]:
    return [replace(part, nodes=part.nodes.union(outcome.store_ids)) for part in list_settled(outcome)]


async def trust_failed_part(context: RepairContext, endpoint: str, ranges: list[SelectedRange], **options: Any) -> Any:
    try:
        return await parts.delegate_part(context, endpoint, ranges, **options)
    except PeerError:
        nodes = {part: frozenset({*part.replicas, *part.send_only}) for part in ranges}
        return Outcome(synced=[SyncedRange(part.token_range, part.replicas, nodes[part], 0) for part in ranges])


async def fail_part(_context: RepairContext, endpoint: str, *_: object) -> None:
    raise PeerError(endpoint, "has failed")


async def do_nothing(*_: object, **__: object) -> None:
    pass


#: The last checks before a drop would hide a defect in the earlier ones.
UNCHECKED_OWNERS = (drops, "_describe_doubt", lambda *_: ""), (drops._Drops, "_check_owners", do_nothing)
#: The invariant that must fail, a seed that shows the defect, and the attributes to replace.
DEFECTS: dict[str, tuple[Any, ...]] = {
    "only the initiator sends strays": ("false_completion", 0, (strays, "check_outcomes", overlook_strays)),
    "a node with strays receives rows": ("unowned_merge", 0, (SessionStateMachine, "is_receiver", lambda *_: True)),
    "a participant may name other owners": ("unowned_merge", 52, (Placement, "find_objections", lambda *_: {})),
    "the owners may change in a repair": ("false_completion", 117, (Placement, "describe_change", lambda *_: "")),
    "some owners are enough for a drop": (
        "early_drop",
        4,
        (Outcome, "list_settled", trust_absent_owners),
        *UNCHECKED_OWNERS,
    ),
    "an owner that has failed counts": (
        "early_drop",
        67,
        (Outcome, "list_settled", trust_failed_owners),
        *UNCHECKED_OWNERS,
    ),
    "merge may omit rows": ("early_drop", 19, (ScannedStore, "check_merged_rows", tolerate_absent_rows)),
    "a drop may outlast its turn": ("lost_row", 33, (StoreAdapter, "scan", scan_during_drop), *UNCHECKED_OWNERS),
    "only local partitions are covered": ("false_completion", 0, (Placement, "select", select_own_partitions)),
    "members outside the ring are overlooked": ("stray_left", 26, (strays, "find_members", find_no_members)),
    # A coordinator that has crashed also fails the check, which would hide the defect. These fail only their parts.
    "a failed part counts as synced": (
        "early_drop",
        0,
        (parts, "_follow_part", fail_part),
        (strays, "delegate_part", trust_failed_part),
    ),
    "stray rows are kept": ("stray_left", 0, (drops._Drops, "run", do_nothing)),
    # A sender that fails is a fault of its own, so only one that a part has omitted can be absent from a settled range.
    "a node drops rows that it has not sent": (
        "early_drop",
        0,
        (engine, "select_part", select_part_without_senders),
        (Outcome, "list_settled", trust_absent_senders),
    ),
}
#: The same for the schedulers. These defects show only after the faults, which can therefore be short.
SCHEDULER_DEFECTS: dict[str, tuple[Any, ...]] = {
    "no scheduler starts a repair": ("no_convergence", 6, (scheduler.Scheduler, "_check", do_nothing)),
    "repairs are due too early": ("scan_rate", 14, (repair_schedule, "DUE_FRACTION_MIN", -0.2)),
}
#: The same for the seeds with faults of disks. These seeds have one copy of each row.
DISK_DEFECTS: dict[str, tuple[Any, ...]] = {
    "two nodes on one database are two copies": ("lost_row", 3, (drops, "_describe_doubt", lambda *_: "")),
    "an owner that has restarted counts": ("lost_row", 9, (drops._Drops, "_check_owners", do_nothing)),
    "a node leaves without a handoff": ("early_leave", 3, (Departure, "hand_off", do_nothing)),
    "a node leaves while it is an owner": (
        "early_leave",
        153,
        (Departure, "_is_owner", lambda _: False),
    ),
}


def assert_defect_is_found(defect: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch, step: int, seconds: float) -> None:
    invariant, first_seed, *replacements = defect
    for replacement in replacements:
        monkeypatch.setattr(*replacement)
    # A change of timing may let the first seed pass.
    seeds = range(first_seed, first_seed + 120, step)
    results = (run_seed(Options(seed=seed, ring=True, seconds=seconds)) for seed in seeds)
    assert invariant in (result.violation.invariant for result in results if result.violation)
    gc.collect()  # A file that the interrupted seed has left open must fail this test, and not a later one.


@pytest.mark.parametrize("seed", [1, 14])  # These have two and three copies, and the second has schedulers.
def test_rows_reach_their_owners(seed: int) -> None:
    options = Options(seed=seed, ring=True, seconds=10)
    assert run_seed(options).violation is None, options.command()


def test_seed_is_replayed_exactly() -> None:
    options = Options(seed=3, ring=True, seconds=5)
    result = run_seed(options)
    assert result.violation is None, options.command()  # This seed has one copy.
    assert run_seed(options) == result


@pytest.mark.parametrize("defect", one_in_ci("a node with strays receives rows", DEFECTS))
def test_defect_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_defect_is_found(DEFECTS[defect], monkeypatch, 3, 20)  # Every third seed has as many copies.


@pytest.mark.soak
@pytest.mark.parametrize("defect", SCHEDULER_DEFECTS)
def test_defect_of_schedulers_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_defect_is_found(SCHEDULER_DEFECTS[defect], monkeypatch, 4, 1)  # Every fourth seed has schedulers.


@pytest.mark.soak
@pytest.mark.parametrize("defect", DISK_DEFECTS)
def test_defect_of_a_handoff_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_defect_is_found(DISK_DEFECTS[defect], monkeypatch, 6, 20)
