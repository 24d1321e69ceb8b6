"""Tests of the replica summary in ``nodetool info``: rows, tombstones and the time of the last repair."""

import pytest

from antientropy.v1 import admin_pb2 as pb
from gossiper_tools.nodetool.info import summarize_replica
from gossiper_tools.nodetool.render import format_fields

NOW = 1_800_000_000.0


def make_summary(*repaired_at: float | None) -> tuple[dict[str, object], dict[str, str]]:
    ranges = [pb.RangeSummary(keyspace="kv", repaired_at=time) for time in repaired_at]
    ranges.append(pb.RangeSummary(keyspace="another", repaired_at=1.0))
    replica = pb.DescribeReplicaResponse(keyspace="kv", row_count=1_100, tombstone_count=100, root_digest=bytes(16))
    return summarize_replica(replica, pb.SummarizeRepairsResponse(now=NOW, ranges=ranges))


@pytest.mark.parametrize(
    ("repaired_at", "text"),
    [
        ((NOW - 300.0, NOW - 10.0), "5 min ago"),
        ((NOW - 300.0, None), "(not fully repaired yet)"),
        ((None,), "(not fully repaired yet)"),
        ((), "(not fully repaired yet)"),
    ],
)
def test_last_repair_shows_the_least_recently_repaired_range(repaired_at: tuple[float | None, ...], text: str) -> None:
    assert format_fields(make_summary(*repaired_at)[1]) == [
        "Rows                   : 1,000",
        "Tombstones             : 100",
        f"Last repair            : {text}",
    ]


def test_summary_as_json() -> None:
    assert make_summary(NOW - 1.0)[0] == {
        "row_count": 1_000,
        "tombstone_count": 100,
        "repaired_at": "2027-01-15T07:59:59.000Z",
        "repair_incomplete": False,
    }
    assert make_summary(None)[0]["repaired_at"] is None
    content, _ = summarize_replica(pb.DescribeReplicaResponse(row_count=1), pb.SummarizeRepairsResponse())
    assert content["repaired_at"] is None
