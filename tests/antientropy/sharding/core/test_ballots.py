"""Tests the keys of promises, the versions of ballots, and the queues of turns."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.fields import decode_field, encode_field
from antientropy.sharding.core.ballots import (
    STEP_COUNT,
    TURN_SECONDS,
    KeyState,
    Turns,
    choose_ballot,
    choose_write_version,
    find_probe_key,
    find_promise_key,
    is_ballot,
    is_chosen,
    is_promise_key,
)
from antientropy.sharding.core.placement import partition_of


@given(st.text() | st.binary(min_size=1) | st.integers())
def test_promise_is_in_the_partition_of_its_key_and_fits_its_column(name):
    promise_key = find_promise_key(key := encode_field(name))
    stored = decode_field(promise_key)
    assert partition_of(promise_key) == partition_of(key)
    assert (type(stored), len(stored) <= 21) == (bytes if isinstance(name, bytes) else str, True)
    assert is_promise_key(promise_key)


@given(st.integers(0, 2**60), st.integers(0, STEP_COUNT - 1))
def test_ballots_and_writes_exceed_the_newest_version_and_never_meet(newest, step):
    ballot, version = choose_ballot(newest, step), choose_write_version(0, newest)
    assert (min(ballot, version) > newest, is_ballot(ballot), is_ballot(version)) == (True, True, False)


def test_turns_are_taken_in_order_and_pass_on_after_a_crash():
    turns = Turns()
    assert [turns.ask(b"key", ticket, 0) for ticket in (1, 2, 3)] == [True, False, False]
    turns.finish(b"key", 1)
    assert [turns.ask(b"key", ticket, 0) for ticket in (1, 3, 2)] == [False, False, True]
    assert [turns.ask(b"key", 3, fraction * TURN_SECONDS) for fraction in (0.9, 1.1)] == [False, True]


def test_queues_that_nobody_finishes_are_forgotten():
    turns = Turns()
    for number in range(100):
        turns.ask(b"%d" % number, 1, number * TURN_SECONDS)
    turns.finish(b"99", 1)
    assert not turns._queues


def test_turn_that_is_unknown_may_be_finished():
    turns = Turns()
    turns.finish(b"key", 1)
    assert turns.ask(b"key", 2, 0)
    turns.finish(b"key", 1)
    assert not turns.ask(b"key", 3, 0)


def test_key_that_needs_a_rare_ending_has_a_promise():
    assert find_promise_key(b"1358") == b"~c5c54f3c5fd92d26814"


@pytest.mark.parametrize(("name", "kind"), [("ada", str), (7, str), (b"ada", bytes)])
def test_probe_has_the_type_and_the_greatest_length_of_a_promise(name, kind):
    stored = decode_field(find_probe_key(encode_field(name)))
    assert (type(stored), len(stored)) == (kind, 21)


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (KeyState(promise=7, version=7, fence=0), True),
        (KeyState(promise=8, version=7, fence=0), False),
        (KeyState(promise=0, version=0, fence=7), True),
        (KeyState(promise=0, version=7, fence=8), True),
        (KeyState(promise=0, version=0, fence=8), False),
        (KeyState(promise=0, version=9, fence=8), False),
    ],
)
def test_row_is_chosen_unless_one_replica_has_or_may_have_purged_a_higher_promise(state, expected):
    assert is_chosen(7, [KeyState(promise=0, version=7, fence=0), state]) is expected
