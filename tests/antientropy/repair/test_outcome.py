"""Tests of the ledger that decides the verdict of a repair, and which ranges are settled."""

from typing import Any

import pytest

from antientropy import RepairState, TokenRange
from antientropy.core.copies import CopyReport, MergeCounts
from antientropy.repair.models import RepairFault
from antientropy.repair.outcome import Outcome, SyncedRange

LOW, HIGH = TokenRange(0, 9), TokenRange(10, 19)


def sync(token_range: TokenRange, owners: str, nodes: str) -> SyncedRange:
    return SyncedRange(token_range, tuple(owners), frozenset(nodes), 0)


def test_range_is_settled_only_if_it_is_synced_on_all_owners() -> None:
    low, high = sync(LOW, "ab", "abc"), sync(HIGH, "ab", "ab")
    assert Outcome(synced=[high, sync(TokenRange(20, 29), "ab", "ac"), low]).list_settled() == [low, high]


@pytest.mark.parametrize(("failed", "is_settled"), [("b", False), ("c", True)])
def test_later_failure_of_an_owner_unsettles_its_range(failed: str, is_settled: bool) -> None:
    outcome = Outcome(synced=[sync(LOW, "ab", "abc")], failed_peers={failed: "is silent"})
    assert bool(outcome.list_settled()) is is_settled


def test_fault_of_one_token_unsettles_only_its_range() -> None:
    outcome = Outcome(synced=[sync(LOW, "ab", "ab"), high := sync(HIGH, "ab", "ab")])
    outcome += Outcome(faults={"conflict": [TokenRange(9, 9)]})
    assert outcome.list_settled() == [high]


def test_fault_is_recorded_once_and_a_node_keeps_its_first_reason() -> None:
    outcome = first = Outcome(faults={"first": [HIGH]}, skipped={"a": "first"})
    outcome += first
    outcome += Outcome(faults={"first": [LOW]})
    outcome += Outcome(faults={"second": [HIGH]}, skipped={"a": "second", "b": "second"})
    assert outcome.skipped == {"a": "first", "b": "second"}
    assert outcome.list_faults() == [RepairFault("first", (LOW, HIGH)), RepairFault("second", (HIGH,))]


def test_faults_of_nodes_and_of_the_selection_precede_those_of_ranges() -> None:
    outcome = Outcome(failed_peers={"node": "silent"}, scope_faults=["scope"], stale_replicas={"stale": ("a", "b")})
    outcome += Outcome(faults={"stale": [LOW]})
    node, *others = outcome.list_faults()
    assert ("node" in node.reason, "silent" in node.reason, node.token_ranges) == (True, True, ())
    assert others == [RepairFault("scope"), RepairFault("stale", (LOW,), stale_endpoint="a", purged_endpoint="b")]


def test_sum_has_the_findings_of_both_steps_and_changes_neither() -> None:
    def find(node: str, count: int) -> Outcome:
        copy = CopyReport(MergeCounts(count), {node}, count, {node}, {node}, count == 1, {count}, is_scanned=True)
        return Outcome(
            participants={node},
            down_peers={node},
            failed_peers={node: node, "c": node},
            scope_faults=[node],
            stale_replicas={node: (node, node)},
            synced=[sync(LOW, node, node)],
            confirmed=[count],
            store_ids={node: count, "c": count},
            stray_rows={node: count},
            handed_off=[count],
            dropped_count=count,
            copy=copy,
        )

    first, second, both = find("a", 1), find("b", 2), {"a", "b"}
    total = first + second + Outcome()
    assert total == Outcome(
        participants=both,
        down_peers=both,
        failed_peers={"a": "a", "c": "a", "b": "b"},
        scope_faults=("a", "b"),
        stale_replicas={"a": ("a", "a"), "b": ("b", "b")},
        synced=(sync(LOW, "a", "a"), sync(LOW, "b", "b")),
        confirmed=(1, 2),
        store_ids={"a": 1, "b": 2, "c": 2},
        stray_rows={"a": 1, "b": 2},
        handed_off=(1, 2),
        dropped_count=3,
        copy=CopyReport(MergeCounts(2), both, 3, both, both, True, {1, 2}, is_scanned=True),
    )
    assert list(total.failed_peers) == ["a", "c", "b"]
    assert (first, second) == (find("a", 1), find("b", 2))


def test_node_that_has_reported_no_store_has_the_id_zero() -> None:
    assert Outcome(store_ids={"a": 7, "c": 9}).list_store_ids("cba") == (9, 0, 7)


@pytest.mark.parametrize(
    ("findings", "verdict"),
    [
        ({}, RepairState.COMPLETED),
        ({"down_peers": {"b"}}, RepairState.FAILED),
        ({"down_peers": {"b"}, "participants": {"c"}}, RepairState.COMPLETED),
        ({"failed_peers": {"b": "is silent"}}, RepairState.FAILED),
        ({"failed_peers": {"b": "is silent"}, "participants": {"c"}}, RepairState.PARTIAL),
        ({"faults": {"conflict": [LOW]}}, RepairState.FAILED),
        ({"faults": {"conflict": [LOW]}, "participants": {"c"}}, RepairState.PARTIAL),
        ({"faults": {"conflict": [LOW]}, "synced": [sync(HIGH, "a", "a")]}, RepairState.PARTIAL),
        ({"scope_faults": ["other primaries"]}, RepairState.PARTIAL),
    ],
)
def test_repair_with_a_fault_is_partial_unless_it_has_achieved_nothing(
    findings: dict[str, Any], verdict: RepairState
) -> None:
    assert Outcome(**findings).verdict is verdict
