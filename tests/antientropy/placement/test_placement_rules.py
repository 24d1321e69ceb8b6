"""Tests of the ranges that a placement selects and disputes, without a cluster."""

from typing import Any

import pytest

from antientropy import RepairMode, RepairOptions, TokenRange
from antientropy.core.tokens import PARTITION_RANGES
from antientropy.errors import PlacementError, RepairRequestError
from antientropy.limits import REPLICAS_MAX
from antientropy.placement.membership import Placement
from antientropy.repair.rpc.codec import hash_replicas
from antientropy.v1.repair_pb2 import ValidateResponse

A, B, C = "127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1"
LOCAL_OPTIONS = [{"primary_only": True}, {"mode": RepairMode.PULL}]


class Nodes:
    local_endpoint = A

    def is_alive(self, endpoint: str) -> bool:
        return endpoint in {A, B, C}

    def datacenter(self, endpoint: str) -> str:
        return "east" if endpoint == C else "west"


@pytest.mark.parametrize("options", LOCAL_OPTIONS)
@pytest.mark.parametrize("filters", [{"peers": ("nosuch",)}, {"datacenters": ("nosuch",)}])
def test_node_that_owns_nothing_still_checks_its_filters(options: dict[str, Any], filters: dict[str, Any]) -> None:
    placement = Placement(lambda _: [B, C], Nodes())
    assert placement.select("kv", RepairOptions(peers=(B,), datacenters=("west",), **options)) == []
    with pytest.raises(RepairRequestError, match=r"kv.*nosuch"):
        placement.select("kv", RepairOptions(**options, **filters))


def test_stray_partitions_outside_the_named_tokens_are_not_selected() -> None:
    placement = Placement(lambda _: [B], Nodes())
    options = RepairOptions(token_ranges=(PARTITION_RANGES[5],))
    assert placement.select_strays("kv", options, [3]) == []
    assert [part.token_range for part in placement.select_strays("kv", options, [3, 5])] == [PARTITION_RANGES[5]]


def test_stray_rows_go_only_to_the_selected_data_centers() -> None:
    (part,) = Placement(lambda _: [B, C], Nodes()).select_strays("kv", RepairOptions(datacenters=("east",)), [3])
    assert (part.replicas, part.peers) == ((B, C), (C,))


def test_one_partition_with_other_owners_disputes_its_whole_range() -> None:
    placement = Placement(lambda partition: [C] if partition == 1 else [B], Nodes())
    disputed, agreed = (TokenRange(PARTITION_RANGES[n].first, PARTITION_RANGES[n + 2].last) for n in (0, 3))
    objections = placement.find_objections("kv", B, dict.fromkeys([disputed, agreed], hash_replicas([B])))
    assert objections == {disputed: ValidateResponse.OUTCOME_DISPUTED}


@pytest.mark.parametrize("sequence", [list, tuple])
def test_partition_may_have_owners_up_to_the_limit(sequence: Any) -> None:
    owners = sequence(f"127.0.0.1:{port}" for port in range(1, REPLICAS_MAX + 2))
    assert set(Placement(lambda _: owners[1:], Nodes()).find_replicas("kv", 0)) == set(owners[1:])
    with pytest.raises(PlacementError, match=rf"\b{REPLICAS_MAX}\b"):
        Placement(lambda _: owners, Nodes()).find_replicas("kv", 0)
