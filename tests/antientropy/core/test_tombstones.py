"""The rules of purge and refusal, one by one."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core import tombstones as deletes
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import BUCKET_LEVEL, BUCKETS, TOKEN_MAX, TokenRange, node_range
from antientropy.core.tombstones import PurgeMode, SessionLedger, Versions, Watermarks

FULL = TokenRange.full()


def column(**versions: int) -> Versions:
    """By bucket, as ``b3=7``."""
    made = deletes.zero_versions()
    for name, version in versions.items():
        made[int(name[1:])] = version
    return made


def test_marks_come_back_and_damaged_ones_are_refused() -> None:
    marks = Watermarks.decode(
        deletes.encode_versions(column(b2=5)), deletes.encode_versions(column(b2=7, b9=2**64 - 1)), None
    )
    assert (marks.fence == marks.repaired).all(), "what is repaired is fenced"
    assert (marks.repaired == column(b2=7, b9=2**64 - 1)).all()
    assert not marks.purge_watermarks.any()
    with pytest.raises(ValueError, match="invalid watermark"):
        Watermarks.decode(b"x", None, None)
    with pytest.raises(ValueError, match="uint64"):
        deletes.encode_versions(np.zeros(3, np.uint64))


def test_only_tombstones_below_the_floor_of_their_bucket_are_expired() -> None:
    tokens, tombstone = [0, 1, 1 << 56, TOKEN_MAX], b"\x80" + bytes(15)
    rows = RowDigests.from_lists(tokens, [4, 4, 4, 9], [bytes(16), tombstone, tombstone, tombstone])
    assert deletes.find_expired(rows, deletes.uniform_versions(5)).tolist() == [False, True, True, False]
    assert deletes.find_expired(rows, column(b1=5)).tolist() == [False, False, True, False]


def test_marks_only_grow_and_only_what_was_fenced_is_repaired() -> None:
    marks = Watermarks().with_fence(10, deletes.overlapping_buckets(node_range(BUCKET_LEVEL, 3)))
    assert (marks.fence == column(b3=10)).all()
    marks = marks.with_confirmed_repair(deletes.uniform_versions(12), deletes.zero_versions())
    assert (marks.repaired == column(b3=10)).all()
    assert (marks.with_fence(5, np.ones(BUCKETS, np.bool_)).fence[3:5] == [10, 5]).all()
    adopted = marks.with_confirmed_repair(deletes.zero_versions(), column(b3=9, b4=9))
    assert (adopted.purge_watermarks == column(b3=9)).all(), "nothing beyond what is repaired here"


def test_a_purge_goes_no_further_than_its_mode_permits() -> None:
    marks = Watermarks.for_new_store(10)
    assert (marks.with_purge(deletes.uniform_versions(12), PurgeMode.REPAIR).purge_watermarks == 10).all()
    by_time = marks.with_purge(deletes.uniform_versions(12), PurgeMode.TIME)
    assert (by_time.purge_watermarks == 12).all()
    assert (by_time.fence == 12).all(), "what was purged is fenced"
    assert not marks.with_purge(deletes.uniform_versions(12), PurgeMode.NEVER).purge_watermarks.any()


def test_what_a_clock_that_ran_ahead_has_promised_is_taken_back() -> None:
    assert (Watermarks.for_new_store(10).without_future_fence(10).repaired == 10).all()
    fenced = Watermarks(deletes.uniform_versions(90), column(b3=7, b4=8), column(b3=5)).without_future_fence(10)
    assert (fenced.fence == column(b3=7, b4=8)).all()
    assert (fenced.repaired == column(b3=7, b4=8)).all()
    assert (Watermarks.for_new_store(90).without_future_fence(10).repaired == 90).all(), (
        "a clock that is behind costs no replica"
    )


def test_unclean_buckets_and_the_sentence_about_them() -> None:
    empty = np.zeros(BUCKETS, np.bool_)
    empty[2] = True
    unclean = deletes.find_stale_buckets(column(b1=3, b3=9), empty, column(b1=5, b2=5, b3=5))
    assert np.flatnonzero(unclean).tolist() == [1]
    sentence = deletes.describe_stale_replica(
        "b:1", unclean, column(b1=3), column(b1=5), format_version=lambda version: f"day {version}"
    )
    assert sentence.startswith("b:1 is stale")
    for part in ("--force", "since day 3", "older than day 5", "1 of 256"):
        assert part in sentence
    assert "never been repaired" in deletes.describe_stale_replica(
        "b:1", unclean, deletes.zero_versions(), column(b1=5)
    )


def version_at(seconds: float) -> int:
    return int(seconds * 1000) << 16


def test_a_session_counts_as_of_whole_steps_before_its_start() -> None:
    as_of = deletes.session_version(10_000.0, version_at, propagation_delay_seconds=3_600.0)
    assert as_of == version_at(6_360.0)
    assert deletes.session_version(10.0, version_at, propagation_delay_seconds=3_600.0) == 0


@pytest.mark.parametrize(
    ("took_part", "restricted", "counts"),
    [({"a", "b", "c"}, False, True), ({"a", "b"}, False, False), ({"a", "b", "c"}, True, False), (set(), False, False)],
)
def test_which_sessions_count(took_part: set[str], restricted: bool, counts: bool) -> None:
    assert deletes.counts_as_repaired({"a", "b", "c"}, took_part, restricted=restricted) is counts


def test_ranges_that_cut_buckets() -> None:
    """A bucket is repaired when all of it that is held here is."""
    middle = (7 << 56) + (1 << 55)
    lower, upper = TokenRange(0, middle - 1), TokenRange(middle, TOKEN_MAX)
    assert (deletes.bucket_versions([(lower, 5)], [lower]) == [5] * 8 + [0] * 248).all()
    assert (deletes.bucket_versions([(lower, 5)], [FULL]) == [5] * 7 + [0] * 249).all()
    both = deletes.bucket_versions([(lower, 5), (upper, 9)], [lower, upper])
    assert (both == [5] * 8 + [9] * 248).all()
    assert (deletes.bucket_versions([(lower, 5), (upper, 9), (FULL, 6)], [FULL])[6:9] == [6, 6, 9]).all()
    assert not deletes.bucket_versions([(lower, 5)], []).any()


@given(
    pieces=st.lists(st.tuples(st.integers(0, 40), st.integers(0, 40), st.integers(1, 5)), max_size=6),
    held=st.tuples(st.integers(0, 40), st.integers(0, 40)),
)
def test_bucket_versions_equal_brute_force(pieces: list[tuple[int, int, int]], held: tuple[int, int]) -> None:
    completed = [(TokenRange(min(a, b), max(a, b)), version) for a, b, version in pieces]
    mine = TokenRange(min(held), max(held))
    expected = min(
        max([version for one, version in completed if one.contains(token)], default=0)
        for token in range(mine.first, mine.last + 1)
    )
    assert deletes.bucket_versions(completed, [mine])[0] == expected


def test_ledger_confirms_only_sessions_that_it_knows() -> None:
    ledger = SessionLedger()
    ledger.record_participation(1, FULL, 5)
    ledger.record_participation(2, FULL, 6)
    assert ledger.confirm(3, [FULL]) is None
    confirmed = ledger.confirm(1, [FULL])
    assert confirmed is not None
    assert (confirmed == 5).all()
    assert ledger.confirm(1, [FULL]) is None, "once"
    ledger.discard(2)
    assert ledger.confirm(2, [FULL]) is None


def test_ledger_joins_ranges_and_forgets_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deletes, "PENDING_SESSIONS_MAX", 2)
    ledger = SessionLedger()
    lower, upper = TokenRange(0, 100), TokenRange(101, TOKEN_MAX)
    ledger.record_participation(1, FULL, 1)
    ledger.record_participation(2, lower, 5)
    ledger.record_participation(3, upper, 6)
    assert ledger.confirm(1, [FULL]) is None
    first = ledger.confirm(2, [FULL])
    assert first is not None
    assert not first.any()
    second = ledger.confirm(3, [FULL])
    assert second is not None
    assert (second == [5] + [6] * 255).all()
