"""Unit tests for the rules that govern watermarks, tombstone purging and stale replicas."""

import numpy as np
import pytest

from antientropy.core import tombstones
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import (
    PARTITION_LEVEL,
    PARTITIONS,
    TOKEN_MAX,
    TokenRange,
    node_range,
    overlapping_partitions,
)
from antientropy.core.tombstones import Confirmation, RepairLedger, Versions, Watermarks

FULL = TokenRange.full()
ALL = np.ones(PARTITIONS, np.bool_)


def repaired_as_of(version: int, purged: int = 0) -> Watermarks:
    return Watermarks(*map(tombstones.uniform_versions, (version, version, purged)), is_confirmed=ALL)


def make_versions(**versions: int) -> Versions:
    """Return per-partition versions from keywords: ``b3=7`` sets partition 3 to version 7, and the rest are zero."""
    result = tombstones.zero_versions()
    for name, version in versions.items():
        result[int(name[1:])] = version
    return result


def test_watermarks_round_trip_and_corrupt_ones_are_rejected() -> None:
    watermarks = Watermarks.decode(
        tombstones.encode_versions(make_versions(b2=5)),
        tombstones.encode_versions(make_versions(b2=7, b9=2**64 - 1)),
        None,
        None,
    )
    assert (watermarks.fence == watermarks.repaired).all(), "the write fence must cover the repaired watermark"
    assert (watermarks.repaired == make_versions(b2=7, b9=2**64 - 1)).all()
    assert not watermarks.purge_watermarks.any()
    with pytest.raises(ValueError, match="watermark"):
        Watermarks.decode(b"x", None, None, None)
    with pytest.raises(ValueError, match="confirmed"):
        Watermarks.decode(None, None, None, b"x")
    with pytest.raises(ValueError, match="uint64"):
        tombstones.encode_versions(np.zeros(3, np.uint64))


def test_only_tombstones_below_the_purge_watermark_are_expired() -> None:
    tokens, tombstone = [0, 1, 1 << 56, TOKEN_MAX], b"\x80" + bytes(15)
    rows = RowDigests.from_lists(tokens, [4, 4, 4, 9], [bytes(16), tombstone, tombstone, tombstone])
    assert tombstones.find_expired(rows, tombstones.uniform_versions(5)).tolist() == [False, True, True, False]
    assert tombstones.find_expired(rows, make_versions(b1=5)).tolist() == [False, False, True, False]


def test_purge_watermark_is_capped_at_the_repaired_watermark() -> None:
    assert (repaired_as_of(10).with_purge(12, ALL).purge_watermarks == 10).all()


@pytest.mark.parametrize(
    ("repaired", "is_confirmed", "expected"), [(7, True, 7), (90, True, 90), (7, False, 7), (90, False, 8)]
)
def test_write_fence_in_the_future_is_lowered_but_not_below_a_confirmed_repair(
    repaired: int, is_confirmed: bool, expected: int
) -> None:
    before = Watermarks(*map(tombstones.uniform_versions, (90, repaired, 5)), is_confirmed=ALL & is_confirmed)
    after = before.without_future_fence(10, 8)
    assert {*after.fence.tolist(), *after.repaired.tolist()} == {expected}


def test_combined_watermarks_ignore_the_repaired_watermark_of_a_stale_replica() -> None:
    replicas = [repaired_as_of(30, 10), repaired_as_of(20), repaired_as_of(9)]
    shared = tombstones.combine(replicas, overlapping_partitions(node_range(PARTITION_LEVEL, 3)))
    assert (shared.repaired == make_versions(b3=20)).all()
    assert (shared.purge_watermarks == make_versions(b3=10)).all()
    assert [one.find_stale_partitions(shared, ALL).any() for one in replicas] == [False, False, True]


def version_at(seconds: float) -> int:
    return int(seconds * 1000) << 16


def test_session_version_is_rounded_down_to_a_whole_step() -> None:
    as_of = tombstones.session_version(10_000.0, version_at, propagation_delay_seconds=3_600.0)
    assert as_of == version_at(6_360.0)
    assert tombstones.session_version(10.0, version_at, propagation_delay_seconds=3_600.0) == 0


@pytest.mark.parametrize(
    ("participants", "restricted", "expected"),
    [({"a", "b", "c"}, False, True), ({"a", "b"}, False, False), ({"a", "b", "c"}, True, False), (set(), False, False)],
)
def test_only_unrestricted_sessions_with_all_replicas_count_as_repaired(
    participants: set[str], restricted: bool, expected: bool
) -> None:
    assert tombstones.counts_as_repaired({"a", "b", "c"}, participants, restricted=restricted) is expected


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [(0, 2**57 - 1, [0, 1]), (1, 2**57 - 1, [1]), (0, 2**57 - 2, [0]), (1, 5, []), (255 << 56, TOKEN_MAX, [255])],
)
def test_whole_partitions_exclude_those_that_a_range_cuts(first: int, last: int, expected: list[int]) -> None:
    assert np.flatnonzero(tombstones.whole_partitions(TokenRange(first, last))).tolist() == expected


def test_ledger_evicts_the_repair_that_was_joined_longest_ago(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "JOINED_REPAIRS_MAX", 2)
    ledger, confirmation = RepairLedger(), Confirmation(FULL, 0, tombstones.zero_versions())
    for repair in (1, 2, 1, 3):
        ledger.join(repair, ALL, 100)
    fenced = Watermarks().with_fence(100, ALL)
    results = [ledger.confirm(fenced, repair, confirmation, purge=False) for repair in (1, 2, 3)]
    assert [int(result.repaired.min()) for result in results] == [100, 0, 100]


@pytest.mark.parametrize(
    ("repaired", "purged", "expected"), [(20, 10, True), (21, 9, True), (19, 10, False), (20, 11, False)]
)
def test_session_accounts_for_a_replica_unless_it_has_purged_more_or_repaired_less(
    repaired: int, purged: int, expected: bool
) -> None:
    replica, shared = repaired_as_of(repaired, purged), repaired_as_of(20, 10)
    assert replica.is_within(shared, ALL) is expected
    assert replica.is_within(shared, ~ALL)


def test_range_is_confirmed_up_to_the_lowest_of_its_whole_partitions() -> None:
    repaired = make_versions(b0=7, b1=9, b2=8)
    watermarks = Watermarks(repaired, repaired, is_confirmed=np.arange(PARTITIONS) < 2)
    assert watermarks.get_confirmed_version(TokenRange(0, 2 << 56)) == 7
    assert watermarks.get_confirmed_version(TokenRange(1, 2 << 56)) == 9
    assert watermarks.get_confirmed_version(TokenRange(0, 3 << 56)) == 0, "partition 2 was only found empty"
    assert watermarks.get_confirmed_version(TokenRange(1, 5)) == 0


def test_new_replica_is_not_made_stale_by_an_old_cutoff() -> None:
    new = Watermarks().with_fence(100, ALL).with_empty(ALL)
    assert (new.with_confirmed_repair(50, tombstones.uniform_versions(80), ALL).repaired == 80).all()
    assert (new.without_future_fence(100, 50).repaired == 100).all()


def test_confirmation_lets_no_stale_replica_purge() -> None:
    ledger, stale = RepairLedger(), Watermarks(*map(tombstones.uniform_versions, (100, 20)))
    ledger.join(1, ALL, 100)
    after = ledger.confirm(stale, 1, Confirmation(FULL, 90, tombstones.uniform_versions(80)), purge=True)
    assert not after.is_confirmed.any()
    assert not after.purge_watermarks.any()


def test_resetting_a_partition_confirms_no_other() -> None:
    watermarks = Watermarks(is_confirmed=np.arange(PARTITIONS) < 2).with_empty(np.arange(PARTITIONS) == 0)
    assert np.flatnonzero(watermarks.is_confirmed).tolist() == [1]


def test_pardon_confirms_no_watermark() -> None:
    before = Watermarks(*map(tombstones.uniform_versions, (10, 10, 0)), is_confirmed=~ALL)
    assert not before.with_pardon(tombstones.uniform_versions(5), ALL).is_confirmed.any()
