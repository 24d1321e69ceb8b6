"""Tests the keys of promises, the versions of ballots, and the queues of turns."""

from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.fields import decode_field, encode_field
from antientropy.sharding.core.ballots import (
    STEP_COUNT,
    TURN_SECONDS,
    Turns,
    choose_ballot,
    choose_write_version,
    find_promise_key,
    is_ballot,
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
