"""Which keys move when members come and go, and that the example of the document is true."""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from typing import cast

from hypothesis import given, settings
from hypothesis import strategies as st
from members import Members, cluster_of
from pages import example

from gossiper.core.owners import Candidates

KEYS = [f"user:{number}" for number in range(200)]

endpoints = st.lists(st.integers(0, 60).map("10.0.0.{}:7000".format), min_size=1, max_size=12, unique=True)


@settings(max_examples=40, deadline=None)
@given(endpoints, st.data())
def test_only_the_keys_of_a_lost_member_move_and_each_to_the_next(members: list[str], data: st.DataObject) -> None:
    """Read backwards: a new member takes only keys, and gives none to others."""
    lost = data.draw(st.sampled_from(members))
    left = [member for member in members if member != lost]
    # Nodes may know the members in another order.
    before, after = Candidates(data.draw(st.permutations(members))), Candidates(left)
    for key in KEYS:
        expected = tuple(member for member in before.find_owners(key, len(members)) if member != lost)
        assert after.find_owners(key, len(members)) == expected
        assert after.find_owners(key, 1) == expected[:1]


def test_the_shares_are_alike() -> None:
    candidates = Candidates(f"10.0.0.{number}:7000" for number in range(10))
    shares = Counter(candidates.find_owners(f"user:{number}", 1) for number in range(20_000))
    assert len(shares) == 10
    assert min(shares.values()) > 1700
    assert max(shares.values()) < 2300


@cluster_of(3, states=(("role", "reports"),))
async def test_the_example_of_the_document(cluster: Members) -> None:
    names: dict[str, object] = {}
    exec(example("in-a-web-service.md", "write_report"), names)
    write_report = cast("Callable[..., bool]", names["write_report"])
    await cluster.still_agree(5)
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE reports (name TEXT PRIMARY KEY, runs INTEGER, epoch INTEGER)")
        database.execute("INSERT INTO reports VALUES ('daily', 0, 0)")
        assert sorted(write_report(member, database) for member in cluster.nodes) == [False, False, True]
        database.execute("UPDATE reports SET epoch = epoch + 60000000")  # somebody has taken over meanwhile
        assert not any(write_report(member, database) for member in cluster.nodes)
        assert database.execute("SELECT runs FROM reports").fetchone() == (1,)
