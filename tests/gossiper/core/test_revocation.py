"""Properties of the rule that merges revocation lists."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper.core.revocation import ListRejectedError, collect_subjects, compute_digest, merge_list
from gossiper.limits import REVOCATION_LISTS_MAX


@dataclass(frozen=True)
class FakeList:
    subjects: frozenset[str]
    signed_at: int = 0
    signer_subjects: tuple[str, str] = ("alice", "alice's key")


def build_lists(subjects: list[str]) -> st.SearchStrategy[list[FakeList]]:
    signers = st.sampled_from([("alice", "alice's key"), ("bob", "bob's key")])
    entries = st.builds(FakeList, st.frozensets(st.sampled_from(subjects), min_size=1), st.integers(0, 2), signers)
    return st.lists(entries, max_size=REVOCATION_LISTS_MAX)


def merge_all(lists: Iterable[FakeList], held: tuple[FakeList, ...] = ()) -> tuple[FakeList, ...]:
    for entry in lists:
        with suppress(ListRejectedError):
            held = merge_list(held, entry)
    return held


@given(build_lists(["a", "b", "c", "d"]), st.data())
def test_order_of_arrival_does_not_matter_unless_a_signer_is_revoked(
    lists: list[FakeList], data: st.DataObject
) -> None:
    held, other = merge_all(lists), merge_all(data.draw(st.permutations(lists)))
    assert collect_subjects(held) == {subject for entry in lists for subject in entry.subjects}
    assert compute_digest(held) == compute_digest(other)
    assert not any(a is not b and a.subjects <= b.subjects for a in held for b in held)


@given(build_lists(["a", "b", "alice", "bob's key"]))
def test_revocations_only_grow_and_never_by_a_revoked_signer(lists: list[FakeList]) -> None:
    held: tuple[FakeList, ...] = ()
    expected: set[str] = set()
    for entry in lists:
        if expected.isdisjoint(entry.signer_subjects):
            expected |= entry.subjects
        held = merge_all([entry], held)
        assert collect_subjects(held) == expected
    assert merge_all(held) == held  # A new node accepts all of them.
    combined = FakeList(frozenset({*expected, "z"}), signer_subjects=("carol", "carol's key"))
    assert merge_list(held, combined) == (combined,)


def test_number_of_revocation_lists_is_limited() -> None:
    held = merge_all(FakeList(frozenset({str(number)})) for number in range(REVOCATION_LISTS_MAX))
    with pytest.raises(ListRejectedError, match="--resign"):
        merge_list(held, FakeList(frozenset({"another"})))
    assert len(merge_list(held, FakeList(collect_subjects(held)))) == 1
