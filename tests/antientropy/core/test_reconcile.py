"""Tests that reconciliation finds exactly the rows that differ, and that the last write wins."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st
from repair_peers import tokens_to_fetch, tokens_to_push

from antientropy.core.rows import Row, RowDigests
from antientropy.core.sync_plan import Difference, difference

State = tuple[int, bytes]
#: Generates a replica with at most one row, as (version, digest), per token.
replica_strategy = st.dictionaries(
    st.integers(0, 12),
    st.tuples(st.integers(0, 3), st.sampled_from([b"\x00" * 16, b"\x00" * 15 + b"\x01", b"\x80" + b"\x00" * 15])),
)
#: Generates rows whose tokens may collide.
colliding_rows_strategy = st.lists(
    st.tuples(st.integers(0, 4), st.integers(0, 2), st.sampled_from([b"\x01" * 16, b"\x02" * 16])),
    max_size=8,
    unique=True,
)


def to_digests(rows: dict[int, State]) -> RowDigests:
    tokens = sorted(rows)
    return RowDigests.from_lists(tokens, [rows[token][0] for token in tokens], [rows[token][1] for token in tokens])


def to_colliding_digests(rows: list[tuple[int, int, bytes]]) -> RowDigests:
    rows = sorted(rows, key=lambda row: row[0])
    return RowDigests.from_lists([row[0] for row in rows], [row[1] for row in rows], [row[2] for row in rows])


@given(replica_strategy, replica_strategy)
def test_difference_matches_brute_force(local: dict[int, State], remote: dict[int, State]) -> None:
    diff = difference(to_digests(local), to_digests(remote))
    tokens = sorted(local.keys() | remote.keys())
    missing = (-1, b"")
    assert diff.tokens.tolist() == [token for token in tokens if local.get(token) != remote.get(token)]
    assert tokens_to_fetch(diff).tolist() == [t for t in tokens if remote.get(t, missing) > local.get(t, missing)]
    assert tokens_to_push(diff).tolist() == [t for t in tokens if local.get(t, missing) > remote.get(t, missing)]
    assert not len(diff.colliding)


@given(colliding_rows_strategy, colliding_rows_strategy)
def test_colliding_tokens_are_reported_separately(
    local: list[tuple[int, int, bytes]], remote: list[tuple[int, int, bytes]]
) -> None:
    diff = difference(to_colliding_digests(local), to_colliding_digests(remote))
    for token in range(5):
        local_rows = sorted(row for row in local if row[0] == token)
        remote_rows = sorted(row for row in remote if row[0] == token)
        is_shared = len(local_rows) > 1 or len(remote_rows) > 1
        assert (token in diff.colliding.tolist()) is (is_shared and local_rows != remote_rows)
        assert (token in diff.tokens.tolist()) is (not is_shared and local_rows != remote_rows)
    assert len(diff) == len(diff.tokens) + len(diff.colliding)


def test_unchanged_differences_are_recognized() -> None:
    one, two = (1, b"\x01" * 16), (2, b"\x02" * 16)
    before = difference(to_digests({1: one, 2: one, 3: one}), to_digests({1: two, 2: two}))
    after = difference(to_digests({1: one, 2: two, 3: one}), to_digests({1: two, 3: two}))
    assert before.unchanged_in(after).tolist() == [1]
    assert before.up_to(1).tokens.tolist() == [1]
    assert before.without(np.array([1, 3], np.uint64)).tokens.tolist() == [2]
    assert Difference.concatenate([before.up_to(1), before.without(before.up_to(1).tokens)]).tokens.tolist() == [
        1,
        2,
        3,
    ]
    assert len(Difference.concatenate([])) == 0


# --- Last write wins ---

versions = st.integers(0, 2)
rows = st.one_of(
    st.builds(Row, key=st.just(b"k"), version=versions, value=st.binary(max_size=1)),
    st.builds(Row, key=st.just(b"k"), version=versions, value=st.just(b""), deleted=st.just(True)),
)


def merge(*candidates: Row) -> Row:
    winner = candidates[0]
    for candidate in candidates[1:]:
        winner = candidate if candidate.wins_over(winner) else winner
    return winner


@given(rows, rows, rows)
def test_last_write_wins_is_total_idempotent_commutative_and_associative(one: Row, two: Row, three: Row) -> None:
    assert (one == two) is not (one.wins_over(two) != two.wins_over(one))
    assert merge(one, one) == one
    assert merge(one, two) == merge(two, one)
    assert merge(merge(one, two), three) == merge(one, merge(two, three))


@given(st.binary(max_size=3), versions)
def test_tombstone_wins_a_version_tie(value: bytes, version: int) -> None:
    assert Row(b"k", version, b"", deleted=True).wins_over(Row(b"k", version, value))
    assert Row(b"k", version + 1, value).wins_over(Row(b"k", version, b"", deleted=True))
