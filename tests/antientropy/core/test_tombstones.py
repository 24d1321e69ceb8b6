"""Unit tests for the rules that govern watermarks, tombstone purging and stale replicas."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core import tombstones
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import BUCKET_LEVEL, BUCKETS, TOKEN_MAX, TokenRange, node_range
from antientropy.core.tombstones import Confirmation, RepairLedger, Versions, Watermarks

FULL = TokenRange.full()


def repaired_as_of(version: int) -> Watermarks:
    return Watermarks(tombstones.uniform_versions(version), tombstones.uniform_versions(version))


def make_versions(**versions: int) -> Versions:
    """Return per-bucket versions from keywords: ``b3=7`` sets bucket 3 to version 7, and the rest are zero."""
    result = tombstones.zero_versions()
    for name, version in versions.items():
        result[int(name[1:])] = version
    return result


def test_watermarks_round_trip_and_corrupt_ones_are_rejected() -> None:
    watermarks = Watermarks.decode(
        tombstones.encode_versions(make_versions(b2=5)),
        tombstones.encode_versions(make_versions(b2=7, b9=2**64 - 1)),
        None,
    )
    assert (watermarks.fence == watermarks.repaired).all(), "the write fence must cover the repaired watermark"
    assert (watermarks.repaired == make_versions(b2=7, b9=2**64 - 1)).all()
    assert not watermarks.purge_watermarks.any()
    with pytest.raises(ValueError, match="watermark"):
        Watermarks.decode(b"x", None, None)
    with pytest.raises(ValueError, match="uint64"):
        tombstones.encode_versions(np.zeros(3, np.uint64))


def test_only_tombstones_below_the_purge_watermark_are_expired() -> None:
    tokens, tombstone = [0, 1, 1 << 56, TOKEN_MAX], b"\x80" + bytes(15)
    rows = RowDigests.from_lists(tokens, [4, 4, 4, 9], [bytes(16), tombstone, tombstone, tombstone])
    assert tombstones.find_expired(rows, tombstones.uniform_versions(5)).tolist() == [False, True, True, False]
    assert tombstones.find_expired(rows, make_versions(b1=5)).tolist() == [False, False, True, False]


def test_watermarks_only_increase_and_repaired_never_exceeds_the_fence() -> None:
    watermarks = Watermarks().with_fence(10, tombstones.overlapping_buckets(node_range(BUCKET_LEVEL, 3)))
    assert (watermarks.fence == make_versions(b3=10)).all()
    watermarks = watermarks.with_confirmed_repair(tombstones.uniform_versions(12), tombstones.zero_versions())
    assert (watermarks.repaired == make_versions(b3=10)).all()
    assert (watermarks.with_fence(5, np.ones(BUCKETS, np.bool_)).fence[3:5] == [10, 5]).all()
    adopted = watermarks.with_confirmed_repair(tombstones.zero_versions(), make_versions(b3=9, b4=9))
    assert (adopted.purge_watermarks == make_versions(b3=9)).all(), (
        "the purge watermark should be capped at the local repaired watermark"
    )


def test_purge_watermark_is_capped_at_the_repaired_watermark() -> None:
    assert (repaired_as_of(10).with_purge(tombstones.uniform_versions(12)).purge_watermarks == 10).all()


def test_write_fence_in_the_future_is_lowered() -> None:
    assert (repaired_as_of(10).without_future_fence(10).repaired == 10).all()
    fenced = Watermarks(
        tombstones.uniform_versions(90), make_versions(b3=7, b4=8), make_versions(b3=5)
    ).without_future_fence(10)
    assert (fenced.fence == make_versions(b3=7, b4=8)).all()
    assert (fenced.repaired == make_versions(b3=7, b4=8)).all()
    assert (repaired_as_of(90).without_future_fence(10).repaired == 90).all(), (
        "a slow clock must not make the replica stale"
    )


def test_stale_buckets_are_found_and_described() -> None:
    live, tombstone = bytes(16), b"\x80" + bytes(15)
    # Bucket 1 has an old row, 2 an old tombstone, 3 an old row that has been repaired, and 4 a recent row.
    rows = RowDigests.from_lists([bucket << 56 for bucket in (1, 2, 3, 4)], [4, 4, 4, 5], [live, tombstone, live, live])
    stale = tombstones.find_stale_buckets(rows, make_versions(b1=3, b3=5), tombstones.uniform_versions(5))
    assert np.flatnonzero(stale).tolist() == [1]
    message = tombstones.describe_stale_replica(
        "b:1", stale, make_versions(b1=3), make_versions(b1=5), format_version=lambda version: f"day {version}"
    )
    assert message.startswith("b:1 is stale")
    for part in ("--force", "since day 3", "older than day 5"):
        assert part in message
    assert "never been repaired" in tombstones.describe_stale_replica(
        "b:1", stale, tombstones.zero_versions(), make_versions(b1=5)
    )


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


def test_bucket_versions_for_ranges_that_split_a_bucket() -> None:
    """A bucket counts as repaired once every part of it that this node replicates is repaired."""
    middle = (7 << 56) + (1 << 55)
    lower, upper = TokenRange(0, middle - 1), TokenRange(middle, TOKEN_MAX)
    assert (tombstones.bucket_versions([(lower, 5)], [lower]) == [5] * 8 + [0] * 248).all()
    assert (tombstones.bucket_versions([(lower, 5)], [FULL]) == [5] * 7 + [0] * 249).all()
    combined = tombstones.bucket_versions([(lower, 5), (upper, 9)], [lower, upper])
    assert (combined == [5] * 8 + [9] * 248).all()
    assert (tombstones.bucket_versions([(lower, 5), (upper, 9), (FULL, 6)], [FULL])[6:9] == [6, 6, 9]).all()
    assert not tombstones.bucket_versions([(lower, 5)], []).any()


@given(
    pieces=st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40), st.integers(1, 5)), max_size=6),
    bounds=st.tuples(st.integers(0, 40), st.integers(0, 40)),
)
def test_bucket_versions_equal_brute_force(pieces: list[tuple[int, int, int]], bounds: tuple[int, int]) -> None:
    completed = [(TokenRange(min(a, b), max(a, b)), version) for a, b, version in pieces]
    local_range = TokenRange(min(bounds), max(bounds))
    expected = min(
        max([version for token_range, version in completed if token_range.contains(token)], default=0)
        for token in range(local_range.first, local_range.last + 1)
    )
    assert tombstones.bucket_versions(completed, [local_range])[0] == expected


def make_confirmations(*ranges: TokenRange) -> list[Confirmation]:
    return [Confirmation(token_range, 3, tombstones.zero_versions()) for token_range in ranges]


def test_ledger_confirms_only_the_joined_ranges_of_known_repairs() -> None:
    ledger = RepairLedger()
    ledger.join(1, [FULL], 5)
    ledger.join(2, [FULL], 6)
    assert not ledger.confirm(3, make_confirmations(FULL))
    assert not ledger.confirm(1, make_confirmations(TokenRange(0, 100)))
    assert not ledger.repaired.by_bucket([FULL]).any()
    assert not ledger.purgeable.by_bucket([FULL]).any()
    for _ in range(2):  # A retry changes nothing.
        assert ledger.confirm(1, make_confirmations(FULL))
        assert (ledger.repaired.by_bucket([FULL]) == 5).all()
        assert (ledger.purgeable.by_bucket([FULL]) == 3).all()


def test_ledger_merges_ranges_and_evicts_the_oldest_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "JOINED_REPAIRS_MAX", 2)
    ledger = RepairLedger()
    lower, upper = TokenRange(0, 100), TokenRange(101, TOKEN_MAX)
    ledger.join(1, [FULL], 1)
    ledger.join(2, [lower], 5)
    ledger.join(3, [upper], 6)
    assert not ledger.confirm(1, make_confirmations(FULL))
    assert ledger.confirm(2, make_confirmations(lower))
    assert not ledger.repaired.by_bucket([FULL]).any()
    assert ledger.confirm(3, make_confirmations(upper))
    assert (ledger.repaired.by_bucket([FULL]) == [5] + [6] * 255).all()
