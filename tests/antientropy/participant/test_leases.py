"""Leases: one repair at a time per range of a keyspace, and none for ever."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.limits import LEASE_AGE_SECONDS_MAX
from antientropy.participant.sessions import Lease, LeaseTable, new_session_id

FULL = TokenRange.full()
LOWER, UPPER = TokenRange(0, 2**63 - 1), TokenRange(2**63, TOKEN_MAX)


def take(
    table: LeaseTable, session: int, owner: str = "a:1", *, at: TokenRange = FULL, now: float = 0.0
) -> Lease | None:
    return table.acquire("kv", at, owner=owner, session_id=session, now=now)


def test_an_overlapping_range_of_another_owner_is_denied_with_holder_and_time() -> None:
    table = LeaseTable(15.0)
    assert take(table, 7, at=LOWER, now=100.0) is None
    in_the_way = take(table, 8, "b:1", at=TokenRange(5, 5), now=104.0)
    assert in_the_way is not None
    assert (in_the_way.owner, in_the_way.session, in_the_way.expires_at) == ("a:1", 7, 115.0)
    assert table.is_held(7, 104.0)
    assert not table.is_held(8, 104.0)


def test_disjoint_ranges_and_other_keyspaces_do_not_meet() -> None:
    table = LeaseTable(15.0)
    take(table, 1, at=LOWER)
    assert take(table, 2, "b:1", at=UPPER) is None
    assert table.acquire("other", FULL, owner="c:1", session_id=3, now=0.0) is None
    assert all(table.is_held(session, 0.0) for session in (1, 2, 3))


def test_a_lease_ends_when_it_is_not_renewed() -> None:
    table = LeaseTable(15.0)
    take(table, 1)
    assert table.renew(1, 14.9)
    assert take(table, 2, "b:1", now=29.0) is not None
    assert not table.renew(1, 29.9)
    assert take(table, 2, "b:1", now=29.9) is None


def test_an_expired_lease_is_not_renewed_even_if_nobody_has_noticed() -> None:
    table = LeaseTable(15.0)
    take(table, 1)
    assert not table.renew(1, 15.0)
    assert not table.is_held(1, 15.0)


def test_a_released_range_is_free_at_once() -> None:
    table = LeaseTable(15.0)
    take(table, 1)
    table.release(1)
    table.release(1)
    assert take(table, 2, "b:1") is None


def test_a_restarted_coordinator_takes_its_range_over_and_its_earlier_session_cannot_come_back() -> None:
    table = LeaseTable(15.0)
    take(table, 5)
    assert take(table, 6, at=LOWER) is None
    assert not table.is_held(5, 0.0)
    assert take(table, 5) is not None
    assert table.is_held(6, 0.0)


def test_a_lease_can_be_taken_again_by_its_session_but_not_for_something_else() -> None:
    table = LeaseTable(15.0)
    take(table, 1, at=LOWER)
    assert take(table, 1, at=LOWER, now=3.0) is None
    assert take(table, 1, at=UPPER, now=3.0) is not None
    assert take(table, 1, "b:1", at=LOWER, now=3.0) is not None


def test_names_of_sessions_ascend_with_time_and_differ() -> None:
    random = Random(1)
    names = [new_session_id(1.8e9 + step * 0.04, random) for step in range(100)]
    assert names == sorted(set(names))
    assert all(0 < name < 2**64 for name in names)
    assert len({new_session_id(1.8e9, random) for _ in range(1000)}) == 1000


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["take", "renew", "release"]),
            st.integers(0, 5),
            st.sampled_from(["a:1", "b:1"]),
            st.integers(0, 3),
            st.integers(0, 3),
            st.floats(0, 8),
        ),
        max_size=60,
    )
)
def test_no_two_leases_in_force_ever_overlap(steps: list[tuple[str, int, str, int, int, float]]) -> None:
    table = LeaseTable(10.0)
    now = 0.0
    for what, session, owner, first, last, pause in steps:
        now += pause
        if what == "take":
            take(table, session, owner, at=TokenRange(min(first, last), max(first, last)), now=now)
        elif what == "renew":
            table.renew(session, now)
        else:
            table.release(session)
        held = [lease for lease in table._leases.values() if table.is_held(lease.session, now)]
        assert all(lease.expires_at <= now + 10.0 for lease in held)
        for number, one in enumerate(held):
            assert all(one.token_range.intersection(other.token_range) is None for other in held[number + 1 :])


def test_no_lease_is_kept_for_ever() -> None:
    table = LeaseTable(15.0)
    take(table, 1)
    now = 0.0
    while table.renew(1, now):
        now += 14.0
    assert LEASE_AGE_SECONDS_MAX <= now < LEASE_AGE_SECONDS_MAX + 15
    assert take(table, 2, "b:1", now=now) is None
