"""What the repair of a range decides, without any I/O: the answers of the peers are made here."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from antientropy import RepairMode, RowDigests, TokenRange
from antientropy.core.repair import (
    PEER_RETRIES_MAX,
    Compare,
    DiffResult,
    Finish,
    Locate,
    PassLimits,
    Rebuild,
    SessionStateMachine,
    Step,
    Stream,
    Wait,
)
from antientropy.core.sync_plan import difference

FULL = TokenRange.full()
#: In these tests versions are seconds.
SECONDS = PassLimits(in_flight_seconds=0.5, version_at=int)


def columns(rows: dict[int, int]) -> RowDigests:
    """Token -> version."""
    tokens = sorted(rows)
    return RowDigests.from_lists(tokens, [rows[token] for token in tokens], [b"%16d" % rows[token] for token in tokens])


def located(here: dict[int, int], there: dict[int, int], **more: object) -> DiffResult:
    return DiffResult(difference(columns(here), columns(there)), **more)  # type: ignore[arg-type] # fields by name


def unequal(repair: SessionStateMachine, found: DiffResult, now: float = 0.0) -> Step:
    """Answer the comparison and the search with every peer, and return what comes next."""
    step = repair.next_step(now)
    assert isinstance(step, Compare), step
    for peer in step.peers:
        repair.record_comparison(peer, equal=False)
    return locate(repair, found, now)


def locate(repair: SessionStateMachine, found: DiffResult, now: float = 0.0) -> Step:
    step = repair.next_step(now)
    while isinstance(step, Locate):
        for peer in step.peers:
            repair.record_diff(
                peer, DiffResult(found.difference, found.complete_to, step.with_digests, found.has_inconsistent_hashes)
            )
        step = repair.next_step(now)
    return step


def test_equal_replicas_end_after_one_comparison() -> None:
    repair = SessionStateMachine(FULL, ["b", "c"])
    assert repair.next_step(0.0) == Compare(("b", "c"))
    for peer in ("b", "c"):
        repair.record_comparison(peer, equal=True)
    assert repair.next_step(0.0) == Finish()
    assert (repair.pairs_equal, repair.rows_differing) == (2, 0)


def test_rows_move_once_and_everybody_is_compared_again() -> None:
    repair = SessionStateMachine(FULL, ["b", "c"])
    repair.next_step(0.0)
    repair.record_comparison("b", equal=True)
    repair.record_comparison("c", equal=False)
    move = locate(repair, located({1: 1}, {1: 2, 5: 1}))
    assert isinstance(move, Stream)
    # Only c has them: they go here, and to b, which is equal to this node. Nothing comes from b: it has no snapshot.
    assert [(one.source, one.target, one.tokens.tolist()) for one in move.plan.transfers] == [
        (2, 0, [1, 5]),
        (2, 1, [1, 5]),
    ]
    repair.record_streamed(all_delivered=True)
    assert repair.next_step(0.0) == Compare(("b", "c"))
    for peer in ("b", "c"):
        repair.record_comparison(peer, equal=True)
    assert repair.next_step(0.0) == Finish()
    assert (repair.pairs_equal, repair.rows_differing) == (1, 2)


def test_a_peer_that_failed_is_not_asked_again() -> None:
    repair = SessionStateMachine(FULL, ["b", "c"])
    repair.mark_failed("b", "cannot be reached")
    assert repair.next_step(0.0) == Compare(("c",))
    repair.mark_failed("c", "is full")
    assert repair.next_step(0.0) == Finish()
    assert (repair.active_peers, repair.failures) == ([], {"b": "cannot be reached", "c": "is full"})


def test_a_peer_that_has_lost_its_session_is_compared_anew_a_few_times() -> None:
    repair = SessionStateMachine(FULL, ["b", "c"])
    for _ in range(PEER_RETRIES_MAX):
        assert isinstance(unequal(repair, located({}, {1: 1})), Stream)
        # Each of several transfers notices it.
        repair.retry_peer("b", "was restarted")
        repair.retry_peer("b", "was restarted")
        assert not repair.is_participating("b")
        repair.record_streamed(all_delivered=False)
        assert repair.active_peers == ["b", "c"]
    assert repair.next_step(0.0) == Compare(("b", "c"))
    repair.retry_peer("b", "was restarted")
    assert repair.next_step(0.0) == Compare(("c",))


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (located({1: 1}, {1: 2}), "still differ"),
        (located({}, {}, has_inconsistent_hashes=True), "rows are equal"),
    ],
)
def test_hashes_that_contradict_the_rows_are_made_anew_once(found: DiffResult, reason: str) -> None:
    repair = SessionStateMachine(FULL, ["b"])
    rebuilds = []
    while not isinstance(step := unequal(repair, found), Finish):
        if isinstance(step, Rebuild):
            rebuilds.append(step.reason)
        else:
            repair.record_streamed(all_delivered=True)
    assert len(rebuilds) == 1
    assert reason in rebuilds[0]
    assert "check the disks" in repair.failures["b"]


def test_rows_that_did_not_arrive_are_no_contradiction() -> None:
    repair = SessionStateMachine(FULL, ["b"])
    for _ in range(4):
        assert isinstance(unequal(repair, located({1: 1}, {1: 2})), Stream)
        repair.record_streamed(all_delivered=False)
    assert isinstance(unequal(repair, located({1: 1}, {1: 2})), Finish)


def test_what_one_pass_does_not_hold_the_next_ones_find() -> None:
    """Passes that get further do not count: a range of any size is repaired."""
    repair = SessionStateMachine(FULL, ["b"], limits=PassLimits(passes_max=2))
    rows = dict.fromkeys(range(100), 1)
    held: dict[int, int] = {}
    for last in range(9, 100, 10):
        step = unequal(repair, located(held, rows, complete_to=last))
        assert isinstance(step, Stream)
        assert step.plan.tokens.tolist() == list(range(last - 9, last + 1))
        held |= dict.fromkeys(range(last + 1), 1)
        repair.record_streamed(all_delivered=True)
    repair.next_step(0.0)
    repair.record_comparison("b", equal=True)
    assert repair.next_step(0.0) == Finish()
    assert repair.rows_differing == 100


def test_an_end_with_more_behind_it_is_not_complete() -> None:
    repair = SessionStateMachine(FULL, ["b"], RepairMode.PREVIEW)
    step = unequal(repair, located({}, {1: 1, 50: 1}, complete_to=9))
    assert isinstance(step, Finish)
    assert not step.complete
    assert repair.rows_differing == 1


def test_rows_written_just_before_are_waited_for_and_then_move() -> None:
    repair = SessionStateMachine(FULL, ["b"], limits=SECONDS)
    step = unequal(repair, located({}, {1: 50, 2: 99}), now=100.0)
    assert isinstance(step, Stream), "version 99 may be half a second old"
    repair = SessionStateMachine(FULL, ["b"], limits=PassLimits(in_flight_seconds=5, version_at=int))
    move = unequal(repair, located({}, {1: 50, 2: 99}), now=100.0)
    assert isinstance(move, Stream)
    assert move.plan.tokens.tolist() == [1]
    repair.record_streamed(all_delivered=True)
    assert unequal(repair, located({}, {2: 99}), now=100.0) == Wait(5)
    move = unequal(repair, located({}, {2: 99}), now=105.0)
    assert isinstance(move, Stream)
    assert move.plan.tokens.tolist() == [2]


def test_rows_written_after_the_beginning_are_left_to_their_writes() -> None:
    repair = SessionStateMachine(FULL, ["b"], limits=SECONDS)
    step = unequal(repair, located({}, {1: 101}), now=100.0)
    assert isinstance(step, Finish)
    assert step.complete
    assert repair.pairs_equal == 1, "a write under way is no difference"
    assert step.is_settled(100)
    assert not step.is_settled(102)


def test_old_rows_that_differ_at_the_end_make_it_incomplete() -> None:
    repair = SessionStateMachine(FULL, ["b"], limits=PassLimits(passes_max=1, version_at=int))
    assert isinstance(unequal(repair, located({}, {1: 1}), now=100.0), Stream)
    repair.record_streamed(all_delivered=True)
    step = unequal(repair, located({}, {2: 1}), now=100.0)
    assert isinstance(step, Finish)
    assert not step.complete
    assert not step.is_settled(50)


def test_content_that_hides_behind_other_rows_is_looked_for_before_the_end() -> None:
    repair = SessionStateMachine(FULL, ["b"], limits=SECONDS)
    repair.next_step(100.0)
    repair.record_comparison("b", equal=False)
    assert repair.next_step(100.0) == Locate(("b",), with_digests=False)
    repair.record_diff("b", located({}, {1: 101}))
    assert repair.next_step(100.0) == Locate(("b",), with_digests=True)


def test_pull_ends_when_this_node_lacks_nothing() -> None:
    repair = SessionStateMachine(FULL, ["b"], RepairMode.PULL)
    move = unequal(repair, located({1: 1}, {2: 1}))
    assert isinstance(move, Stream)
    assert [(one.source, one.target) for one in move.plan.transfers] == [(1, 0)]
    repair.record_streamed(all_delivered=True)
    step = unequal(repair, located({1: 1, 2: 1}, {2: 1}))
    assert isinstance(step, Finish)
    assert step.complete


@settings(max_examples=200, deadline=None)
@given(st.randoms(use_true_random=False), st.integers(1, 4), st.sampled_from(RepairMode))
def test_every_range_ends_whatever_the_peers_say(rng: random.Random, peers: int, mode: RepairMode) -> None:
    repair = SessionStateMachine(FULL, [f"p{number}" for number in range(peers)], mode, SECONDS)
    now = 100.0
    for _ in range(100):
        now += rng.random()
        step = repair.next_step(now)
        match step:
            case Compare(endpoints):
                for endpoint in endpoints:
                    if rng.random() < 0.05:
                        repair.mark_failed(endpoint, "lost")
                    repair.record_comparison(endpoint, equal=rng.random() < 0.3)
            case Locate(endpoints, with_digests):
                for endpoint in endpoints:
                    here, there = ({rng.randrange(9): rng.randrange(1, 110) for _ in range(3)} for _ in range(2))
                    found = difference(columns(here), columns(there))
                    repair.record_diff(
                        endpoint, DiffResult(found, with_digests=with_digests, has_inconsistent_hashes=not len(found))
                    )
            case Stream(plan, _):
                assert plan.copies
                repair.record_streamed(all_delivered=rng.random() < 0.8)
            case Finish():
                return
    pytest.fail("it goes on and on")
