"""Tests, as tables, which copies are complete and what a store that is not filled does next."""

import math
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from antientropy.core.copies import CopyReport, MergeCounts, find_fault
from antientropy.core.modes import RepairMode
from antientropy.core.repair import LOCAL, DiffResult, Finish, SessionStateMachine
from antientropy.core.rows import RowDigests
from antientropy.core.sync_plan import difference
from antientropy.core.tokens import ALL_TOKENS, TOKEN_MAX
from antientropy.replicator.core.readiness import (
    Attempt,
    Copy,
    EndedStore,
    Filled,
    Situation,
    Wait,
    decide,
    has_tried_enough,
)

NOW = 1000


def from_filled(names: str) -> Copy:
    return Copy(tuple(names), are_filled=True)


def from_all(names: str) -> Copy:
    return Copy(tuple(names), are_filled=False)


def done(copy: Copy) -> Attempt:
    return Attempt(copy, NOW, "")


def failed(copy: Copy, ago_seconds: float = 0) -> Attempt:
    return Attempt(copy, NOW - ago_seconds, f"fault of {''.join(copy.sources)}")


def crashed(ago_seconds: float) -> EndedStore:
    return EndedStore("lost", NOW - ago_seconds, has_crashed=True)


def stopped(ago_seconds: float) -> EndedStore:
    return EndedStore("gone", NOW - ago_seconds, has_crashed=False)


def given(**facts: Any) -> Situation:
    """Return a situation. Each letter of ``filled`` and ``unfilled`` is a store."""
    return Situation("new", **facts)


A, B, C = map(from_filled, "abc")

#: A situation, the decision or a word of the reason for a wait, and whether a member with ``serve_stale`` is ready.
DECISIONS: dict[str, tuple[Situation, Copy | Filled | str, bool]] = {
    "a filled store runs": (given(filled="a", unfilled="b"), A, False),
    "no wait delays a copy": (given(filled="a", ended=[crashed(0)], searched_at=math.inf), A, False),
    "complete copy": (given(filled="ab", ended=[crashed(0)], attempts=[done(A)]), Filled(), False),
    "incomplete copy": (given(filled="a", unfilled="b", attempts=[failed(A)]), "fault of a", True),
    "no time limit": (given(filled="a", attempts=[failed(A, 900)] * 500), A, True),
    "untried source": (given(filled="ab", attempts=[failed(A)]), B, False),
    "other untried source": (given(filled="ab", attempts=[failed(B)]), A, False),
    "last fault": (given(filled="ab", attempts=[failed(A, 50), failed(B)]), "fault of b", True),
    "third source": (given(filled="abc", attempts=[failed(A), failed(B)] * 2), C, False),
    "fourth source": (given(filled="abcd", attempts=[failed(A), failed(B), failed(C)]), from_filled("d"), True),
    "recent crash": (given(unfilled="a", ended=[crashed(119.9)]), "removenode", True),
    "old crash": (given(unfilled="a", ended=[crashed(120)]), from_all("a"), False),
    "recent stop": (given(ended=[stopped(14.9)]), "stopped", True),
    "old stop": (given(ended=[stopped(15)], attempts=[failed(A)]), Filled(), True),
    "longest wait": (given(ended=[stopped(0), crashed(110)]), "gone", True),
    "one wait is left": (given(unfilled="a", ended=[stopped(0), crashed(200)]), "gone", True),
    "alone": (given(searched_at=NOW), Filled(), True),
    "alone during the search": (given(searched_at=math.inf), "searching", True),
    "peer during the search": (given(unfilled="a", searched_at=math.inf), "searching", False),
    "cold start": (given(unfilled="ba", searched_at=NOW), from_all("ab"), False),
    "older store": (given(unfilled="a", searched_at=NOW - 2, delay_seconds=3), "older", False),
    "older store after a wait": (given(unfilled="a", ended=[stopped(16)], delay_seconds=3), "older", False),
    "older store has had its time": (given(unfilled="a", searched_at=NOW - 3, delay_seconds=3), from_all("a"), False),
    "all copied": (given(unfilled="ab", attempts=[failed(A), done(from_all("ab"))]), Filled(), True),
    "source filled meanwhile": (given(filled="a", unfilled="b", attempts=[done(from_all("ab"))]), Filled(), False),
    "store started meanwhile": (given(unfilled="ab", attempts=[done(from_all("a"))]), from_all("ab"), False),
    "filled store found meanwhile": (given(filled="b", unfilled="a", attempts=[done(from_all("a"))]), B, False),
    "crash meanwhile": (given(unfilled="a", ended=[crashed(0)], attempts=[done(from_all("a"))]), "lost", True),
    "broken store": (given(unfilled="ab", attempts=[failed(from_all("ab"))]), "fault of ab", True),
    "broken store has stopped": (given(unfilled="a", attempts=[failed(from_all("ab"))]), from_all("a"), False),
    "stale, new source": (given(filled="b", attempts=[failed(A)], stale_interval_seconds=60), B, False),
    "stale, next source": (given(filled="ab", attempts=[failed(A)], stale_interval_seconds=60), "fault of a", False),
    "miss": (given(filled="ba", has_miss=True, attempts=[failed(B), done(A)]), from_filled("ab"), True),
    "miss with one source": (given(filled="a", has_miss=True, attempts=[done(A)]), Filled(), True),
    "miss, once": (given(filled="ab", has_miss=True, attempts=[done(A), failed(from_filled("ab"))]), Filled(), False),
}


@pytest.mark.parametrize("name", DECISIONS)
def test_decision(name: str) -> None:
    situation, expected, may_serve = DECISIONS[name]
    step = decide(situation, NOW)
    if isinstance(expected, str):
        assert isinstance(step, Wait)
        assert (expected in step.reason, step.is_bounded) == (True, "fault" not in expected)
    else:
        assert step == expected
    assert has_tried_enough(situation, NOW) == may_serve


@pytest.mark.parametrize(
    ("sources", "interval_seconds", "delays"),
    [
        ("a", None, [2, 4, 8, 16, 32, 60, 60]),
        ("abc", None, [0, 0, 2, 4, 4, 4, 8]),
        ("a", 200, [30, 60, 120, 200, 200]),
        ("a", 5, [5, 5]),
    ],
)
def test_sources_are_tried_in_turn_with_backoff(sources: str, interval_seconds: int | None, delays: list[int]) -> None:
    attempts: list[Attempt] = []
    situation = given(filled=sources, attempts=attempts, stale_interval_seconds=interval_seconds)
    for now in range(sum(delays) + 1):
        while len(attempts) <= len(delays) and isinstance(step := decide(situation, now), Copy):
            attempts.append(Attempt(step, now, "fault"))
    assert [later.ended_at - earlier.ended_at for earlier, later in pairwise(attempts)] == delays
    copies = [attempt.copy for attempt in attempts]
    assert (len(set(copies)), copies[len(sources) :]) == (len(sources), copies[: -len(sources)])


def test_new_stores_choose_different_sources() -> None:
    assert {decide(Situation(f"new{number}", filled="abc"), NOW) for number in range(20)} == {A, B, C}


def report(compared: str = "ab", lacking: int = 0, oversized: str = "", unreadable: str = "", **counts: Any) -> Any:
    """Return the report of the member "l". Each letter is an endpoint, whose store has the capital letter."""
    return CopyReport(MergeCounts(**counts), set(compared), lacking, set(oversized), set(unreadable))


@pytest.mark.parametrize(
    ("outcome", "words"),
    [
        (CopyReport(compared={"a", "b"}), []),
        (report(unreadable="a"), []),  # Only its second scan has failed.
        (report(oversized="a"), []),  # Another source has sent the row.
        (report(may_have_dropped=True), []),  # The rows may have expired.
        (report(dropped=1), ["L", "dropped 1 row;"]),
        (report(outdated=1, dropped=2), ["dropped 3 rows"]),
        (report(rejected=1, lacking=1), ["L", "rejected 1 row;"]),
        (report("", rejected=2000), ["at least 2,000 rows"]),
        (report(lacking=2, oversized="b"), ["B", "2 rows", "too large"]),
        (report("", unreadable="la"), ["L", "scan()"]),
        (report("a", unreadable="ab"), ["B", "scan()", "stop", "ready without"]),
        (CopyReport(), ["did not finish"]),
        (report("a"), ["B", "did not finish"]),
        (report(lacking=1), ["did not finish"]),
        (report(is_checked=False), ["did not finish"]),
    ],
)
def test_fault_of_a_copy(outcome: CopyReport, words: list[str]) -> None:
    fault = find_fault(outcome, "L", ["A", "B"], str.upper)
    assert (bool(fault), "stop" in fault) == (bool(words), "stop" in words)
    assert all(word in fault for word in words), fault


def test_report_lists_the_sent_rows_until_there_are_too_many() -> None:
    outcome = CopyReport(sent_tokens=set(range(16_384))) + CopyReport(sent_tokens={0})
    assert outcome.sent_tokens == set(range(16_384))
    for token in 16_384, 0:  # A partial list would pass for all rows that the other stores lack.
        outcome += CopyReport(sent_tokens={token})
        assert outcome.sent_tokens is None


def test_report_of_a_repair_that_has_not_started_claims_nothing() -> None:
    outcome = CopyReport()
    assert (outcome.compared, outcome.merges.tokens) == (set(), set())


@pytest.mark.parametrize(("complete_to", "expected"), [(TOKEN_MAX, 3), (100, None)])
def test_session_counts_the_missing_versions_only_if_it_has_compared_all_rows(complete_to: int, expected: int) -> None:
    def build(rows: list[tuple[int, int]], digest: int) -> RowDigests:
        tokens, versions = np.array(rows, np.uint64).T
        return RowDigests(tokens, versions, np.full((len(rows), 2), digest, np.uint64))

    # The local row is missing, older, conflicting, newer and the only one. Two keys share the last token.
    local = build([(2, 1), (3, 1), (4, 2), (5, 1), (6, 1)], 1)
    remote = build([(1, 0), (2, 2), (3, 1), (4, 1), (6, 1), (6, 2)], 2)
    session = SessionStateMachine(ALL_TOKENS, ["b"], RepairMode.PULL)
    session.record_skipped(LOCAL, [1, 2, 3, 6], is_source=False)
    for _ in range(10):
        session.record_comparison("b", equal=False)
        session.record_diff("b", DiffResult(difference(local, remote), complete_to, with_digests=True))
        if isinstance(step := session.next_step(0), Finish):
            break
        session.record_streamed(all_delivered=True)
    assert isinstance(step, Finish)
    assert step.lacking_count == expected


def test_row_that_has_kept_its_older_version_makes_the_copy_incomplete() -> None:
    assert "dropped" in find_fault(report(outdated=1), "L", ["A", "B"], str.upper)


def test_fault_names_the_first_store_that_cannot_send_a_row() -> None:
    fault = find_fault(report(lacking=2, oversized="ba"), "L", ["A", "B"], str.upper)
    assert ("A" in fault, "B" in fault) == (True, False)


def test_new_report_has_counted_nothing_and_seen_no_row() -> None:
    outcome, merges = CopyReport(), MergeCounts()
    assert (merges.rejected, merges.outdated, merges.dropped, outcome.lacking_count) == (0, 0, 0, 0)
    assert not merges.may_have_dropped
    assert not outcome.has_peer_rows
    assert (outcome.oversized, merges.tokens) == (set(), set())


def test_empty_source_is_checked_against_all_others_and_after_a_failure_against_each() -> None:
    attempts = [done(A)._replace(is_empty=True)]
    situation = Situation("new", filled="abc", attempts=attempts)
    assert decide(situation, NOW) == from_filled("bc")
    attempts.append(failed(from_filled("bc"), ago_seconds=600))
    assert decide(situation, NOW) in {B, C}
    attempts += [done(B)._replace(is_empty=True), failed(C)]
    assert decide(situation, NOW) == Filled()


def test_sum_of_two_reports_keeps_what_either_has_found() -> None:
    names = ("compared", "oversized", "unreadable")
    first, second, both = (dict[str, Any].fromkeys(names, set(peers)) for peers in ("a", "b", "ab"))
    flags: dict[str, Any] = {"is_scanned": True, "has_peer_rows": True, "merges": MergeCounts(rejected=1)}
    scanned, other = CopyReport(**first, **flags), CopyReport(**second)
    assert scanned + other == other + scanned == CopyReport(**both, **flags)
