"""Tests for the decision of how far a sequence advances."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper_tools.tablediff.sequences import GAP_STEPS_MAX, SequenceState, plan_advance


@given(step=st.sampled_from([1, 2, 10, -1, -3]), position=st.integers(-50, 50), values=st.sets(st.integers(-100, 100)))
def test_sequence_never_generates_a_written_value_and_moves_no_further(
    step: int, position: int, values: set[int]
) -> None:
    limit = 90 if step > 0 else -90
    future = list(range(position, limit + (1 if step > 0 else -1), step))
    collisions = [value for value in future if value in values]
    state = SequenceState(position, step, limit, position, is_used=True)
    assert plan_advance(state, values, source_start=None) == (collisions[-1] if collisions else None, None)


@pytest.mark.parametrize(("is_used", "expected"), [(True, None), (False, GAP_STEPS_MAX + 2)])
def test_only_an_unused_sequence_skips_a_large_gap(*, is_used: bool, expected: int | None) -> None:
    state = SequenceState(1, 1, 2**31, 1, is_used)
    assert plan_advance(state, [GAP_STEPS_MAX + 2], source_start=None)[0] == expected


@pytest.mark.parametrize("is_used", [False, True])
def test_sequence_stops_before_the_first_large_gap(*, is_used: bool) -> None:
    state = SequenceState(1, 1, 2**31, 1, is_used)
    assert plan_advance(state, [100_001, 200_001, 300_002], source_start=None) == (200_001, 300_002)


@pytest.mark.parametrize(
    ("start", "position", "source_start", "expected"),
    [(1, 5, 8, (7, 8)), (1, 5, 6, (5, 6)), (1, 5, 5, (9, None)), (1, 5, 1, (9, None)), (8, 5, 8, (9, None))],
)
def test_range_of_the_other_site_begins_where_its_sequence_starts(
    start: int, position: int, source_start: int, expected: tuple[int, int | None]
) -> None:
    state = SequenceState(start, 1, 9, position, is_used=True)
    assert plan_advance(state, range(12), source_start=source_start) == expected
