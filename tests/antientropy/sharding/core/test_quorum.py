"""The sizes of quorums, checked against the overlap that they exist for. The cluster's tests cover rules 1, 4 and 5."""

from collections.abc import Callable, Collection
from itertools import combinations

import pytest

from antientropy import Row
from antientropy.sharding.core.quorum import View, reconcile

FACTORS = pytest.mark.parametrize("factor", [1, 2, 3, 4, 5])


def build_view(factor: int, complete: str, filling: str = "", read_factor: int = 0) -> View:
    return View.build(factor, read_factor or factor, dict.fromkeys(complete + filling, 1), complete, cluster=None)


def list_quorums(view: View, is_quorum: Callable[[Collection[str]], bool]) -> list[set[str]]:
    subsets = (set(part) for size in range(len(view.writable) + 1) for part in combinations(view.writable, size))
    return list(filter(is_quorum, subsets))


def assert_overlap(writing: View, reading: View) -> None:
    writes, reads = list_quorums(writing, writing.is_write_quorum), list_quorums(reading, reading.is_read_quorum)
    assert writes
    assert reads
    assert all(write & read & reading.complete for write in writes for read in reads)


@FACTORS
def test_majority_is_a_quorum_at_rest(factor: int) -> None:
    view = build_view(factor, "abcde"[:factor])
    for is_quorum in (view.is_read_quorum, view.is_write_quorum):
        assert min(map(len, list_quorums(view, is_quorum))) == factor // 2 + 1


@FACTORS
def test_write_during_a_handoff_is_found_after_it(factor: int) -> None:
    """Rule 2: the newcomers had copied the key before the write, and the members that they replace have gone."""
    old = "abcde"[:factor]
    assert_overlap(build_view(factor, old, "x"), build_view(factor, old[1:] + "x"))
    assert_overlap(build_view(factor, old, "xy"), build_view(factor, (old + "xy")[2:]))


@FACTORS
@pytest.mark.parametrize("surplus", [-1, 0, 2])
def test_write_quorum_size_is_that_of_the_smallest_quorum(factor: int, surplus: int) -> None:
    view = build_view(factor, "abcdefg"[: factor + surplus])
    assert view.write_quorum_size == min(map(len, list_quorums(view, view.is_write_quorum)), default=view.majority)


def test_newcomers_do_not_make_up_a_write_quorum() -> None:
    """Rule 2: a removed member that is still running could otherwise acknowledge writes with a newcomer."""
    view = build_view(3, "ab", "x")
    assert view.is_write_quorum("ab")
    assert not view.is_write_quorum("ax")


@FACTORS
def test_read_during_a_handoff_overlaps_the_fill_and_every_other_read(factor: int) -> None:
    """Rule 3: with more complete members than the factor, two majorities of the factor can be disjoint."""
    view = build_view(factor, "abcdefg"[: factor + 2])
    assert all(first & second for first, second in combinations(list_quorums(view, view.is_read_quorum), 2))


def test_write_under_a_higher_factor_is_found_while_the_factor_is_lowered() -> None:
    """Rule 3: a majority of the lower factor may consist of members that the write has missed."""
    for higher, lower in ((3, 1), (5, 3), (5, 1), (3, 2)):
        assert_overlap(build_view(higher, "abcde"[:higher]), build_view(lower, "abcde"[:higher]))


def test_lowering_the_factor_tolerates_as_many_lost_disks_as_before() -> None:
    lowering = build_view(3, "cde", "ab", read_factor=5)
    assert not lowering.is_read_quorum("de"), "a row may have been acknowledged by a, b and c"
    assert lowering.is_read_quorum("cde")
    assert not lowering.can_lose("c")


def test_last_complete_member_is_not_a_read_quorum() -> None:
    assert not build_view(3, "a", "xy").is_read_quorum("axy")


def test_row_is_written_back_unless_a_write_quorum_has_returned_it() -> None:
    old, new, other = Row(b"key", 1, b"old"), Row(b"key", 2, b"", deleted=True), Row(b"other", 1, b"")
    at_rest, joining = build_view(3, "abc"), build_view(3, "abc", "x")
    assert reconcile(at_rest, {"a": {b"key": old}, "b": {b"key": old}}) == ({b"key": old}, [])
    assert reconcile(joining, {"a": {b"key": old}, "b": {b"key": old}}) == ({b"key": old}, [old])
    assert reconcile(at_rest, {"a": {}, "b": {b"key": new}}) == ({b"key": new}, [new])
    for first, second in ((old, new), (new, old)):
        replies = {"a": {b"key": first, b"other": other}, "b": {b"key": second, b"other": other}}
        assert reconcile(at_rest, replies) == ({b"key": new, b"other": other}, [new])


def test_one_newer_reply_outweighs_any_number_that_agree() -> None:
    old, new = Row(b"key", 1, b"old"), Row(b"key", 2, b"new")
    replies = {"a": {b"key": old}, "b": {b"key": old}, "c": {b"key": new}}
    assert reconcile(build_view(5, "abcde"), replies) == ({b"key": new}, [new])


@FACTORS
def test_member_can_be_lost_at_rest_unless_it_has_the_only_copy(factor: int) -> None:
    assert build_view(factor, "abcde"[:factor]).can_lose("a") == (factor > 1)


def test_views_have_the_same_digest_only_if_they_have_the_same_quorums() -> None:
    views = [build_view(3, "abc"), build_view(3, "ab", "c"), build_view(3, "ab"), build_view(3, "abc", read_factor=5)]
    assert len({view.digest for view in views}) == len(views)
    assert build_view(3, "cba").digest == views[0].digest


def test_members_that_can_serve_only_reads_are_not_available() -> None:
    view = build_view(3, "abc", "x")
    assert (view.is_read_quorum("ab"), view.is_available("ab"), view.is_available("abx")) == (True, False, True)


def test_digest_of_a_view_is_that_of_the_last_release() -> None:
    assert View.build(3, 3, {"a": 1, "b": 2}, ["a"], cluster=(5, 0, True)).digest == 16206350799724451435
