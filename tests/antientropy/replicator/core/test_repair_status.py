"""The status that the replicas of an application's store gossip."""

from hypothesis import given
from hypothesis import strategies as st

from antientropy.replicator.core.repair_status import Attempt, Completion, RepairStatus, Request

NUMBERS = st.sampled_from([0, 1, 2, 1_800_000_000_000, 2**64 - 1])
STATUSES = st.builds(
    RepairStatus,
    st.builds(Attempt, NUMBERS, st.booleans(), NUMBERS),
    st.builds(Request, NUMBERS, st.booleans()),
    st.builds(Completion, NUMBERS, NUMBERS),
    NUMBERS,
)


def end(status: RepairStatus, attempt: Attempt, *, has_failed: bool) -> RepairStatus:
    return status.add_failure(attempt, needs_retry=True) if has_failed else status.add_completion(attempt, 0)


@given(STATUSES, STATUSES, STATUSES)
def test_members_agree_in_whatever_order_they_merge(a: RepairStatus, b: RepairStatus, c: RepairStatus) -> None:
    assert a.merge(b).merge(c) == c.merge(a).merge(b).merge(a)
    assert a.merge(RepairStatus()) == a.merge(a) or a.attempt < Attempt()


@given(STATUSES)
def test_encoding_keeps_the_status(status: RepairStatus) -> None:
    assert RepairStatus.decode(status.encode()) == status


@given(st.text("0123456789,-x", max_size=14) | st.just("1,1,1,1,1,1,1," + "9" * 5000))
def test_malformed_text_is_the_empty_status(text: str) -> None:
    assert RepairStatus.decode(text) == RepairStatus()


@given(NUMBERS, NUMBERS, NUMBERS)
def test_only_a_later_attempt_settles_a_request_whatever_the_clocks_say(first: int, second: int, failed: int) -> None:
    attempt = RepairStatus().create_attempt(first)
    status = end(RepairStatus(attempt, failed_at=failed).add_request(is_urgent=False), attempt, has_failed=False)
    assert status.compute_delay_seconds(3600) == 30
    attempt = status.create_attempt(second)
    assert attempt.started_at >= max(second, failed + 1)
    assert end(status, attempt, has_failed=False).compute_delay_seconds(3600) == 3600


def test_attempt_that_never_ends_is_retried() -> None:
    assert RepairStatus().compute_delay_seconds(3600) == 3600
    assert RepairStatus(RepairStatus().create_attempt(1)).compute_delay_seconds(3600) == 30


def test_delay_doubles_up_to_the_interval_unless_a_request_is_urgent() -> None:
    status, delays = RepairStatus(), []
    for _ in range(2000):
        status = end(status, status.create_attempt(0), has_failed=True)
        delays.append(status.compute_delay_seconds(200))
    assert delays == [30, 60, 120, *[200] * 1997]
    assert status.add_request(is_urgent=False).compute_delay_seconds(200) == 200
    urgent = status.add_request(is_urgent=True).add_request(is_urgent=False)
    assert (urgent.compute_delay_seconds(200), urgent.compute_delay_seconds(10)) == (30, 10)
    assert end(urgent, urgent.create_attempt(0), has_failed=True).compute_delay_seconds(200) == 30


def test_end_of_an_attempt_is_recorded() -> None:
    attempt = RepairStatus().create_attempt(5)
    status = RepairStatus(attempt)
    assert status.add_completion(attempt, 7) == RepairStatus(Attempt(5, True, 0), completion=Completion(5, 7))
    assert status.add_failure(attempt, needs_retry=True) == RepairStatus(Attempt(5, True, 1), failed_at=5)
    assert status.add_failure(attempt, needs_retry=False) == RepairStatus(Attempt(5, True, 0), failed_at=5)
