"""Tests for how keys move between owners when membership changes."""

from collections import Counter
from collections.abc import Iterable

import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from gossiper.coordination.owners import Candidates
from gossiper.core.model.events import EndpointView
from gossiper.core.model.messages import Liveness, VersionedValue

KEYS = [f"user:{number}" for number in range(200)]

endpoints = st.lists(st.integers(0, 60).map("10.0.0.{}:7000".format), min_size=1, max_size=12, unique=True)


def make_candidates(members: Iterable[str], locations: dict[str, tuple[str, str]] | None = None) -> Candidates:
    views = []
    for member in members:
        datacenter, rack = (locations or {}).get(member, ("a", "1"))
        values = {"DC": VersionedValue(1, datacenter), "RACK": VersionedValue(1, rack)}
        views.append(EndpointView(member, 1, 1, 1, 1000, Liveness.ALIVE, values))
    return Candidates(views)


@settings(max_examples=scale_for_soak(20), deadline=None)
@given(endpoints, st.data())
def test_owners_are_spread_over_racks_and_at_most_one_moves(members: list[str], data: st.DataObject) -> None:
    locations = {member: data.draw(st.tuples(st.sampled_from("abc"), st.sampled_from("123"))) for member in members}
    lost_member, count = data.draw(st.sampled_from(members)), data.draw(st.integers(1, len(members)))
    before = make_candidates(data.draw(st.permutations(members)), locations)
    after = make_candidates([member for member in members if member != lost_member], locations)
    without_racks = make_candidates(members)
    for key in KEYS[:25]:
        owners = before.find_owners(key, count)
        assert len(set(owners)) == count
        assert owners[:1] == before.find_owners(key, 1) == without_racks.find_owners(key, 1)
        assert len({locations[owner] for owner in owners}) == min(count, len(set(locations.values())))
        datacenters = {datacenter for datacenter, _ in locations.values()}
        assert len({locations[owner][0] for owner in owners}) == min(count, len(datacenters))
        assert set(owners) - set(after.find_owners(key, count)) <= {lost_member}


@pytest.mark.slow
@settings(max_examples=scale_for_soak(20), deadline=None)
@given(endpoints, st.data())
def test_only_keys_of_lost_member_move_to_next_owner(members: list[str], data: st.DataObject) -> None:
    """Only the keys of a lost member move. By symmetry, a join moves keys only to the new member."""
    lost_member = data.draw(st.sampled_from(members))
    remaining_members = [member for member in members if member != lost_member]
    # Different nodes may list the members in different orders.
    before, after = make_candidates(data.draw(st.permutations(members))), make_candidates(remaining_members)
    for key in KEYS:
        expected = tuple(member for member in before.find_owners(key, len(members)) if member != lost_member)
        assert after.find_owners(key, len(members)) == expected
        assert after.find_owners(key, 1) == expected[:1]


def test_keys_are_evenly_distributed() -> None:
    candidates = make_candidates(f"10.0.0.{number}:7000" for number in range(10))
    shares = Counter(candidates.find_owners(f"user:{number}", 1) for number in range(20_000))
    assert len(shares) == 10
    assert min(shares.values()) > 1700
    assert max(shares.values()) < 2300


def test_owner_is_the_first_of_the_ranking_even_if_scores_tie(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "gossiper.coordination.owners.xxh3_64_intdigest", lambda data, seed=0: xxh3_64_intdigest(data, seed) % 3
    )
    locations = {f"10.0.0.{number}:7000": ("ab"[number % 2], "123"[number % 3]) for number in range(12)}
    for key in KEYS[:10]:
        candidates = make_candidates(locations, locations)
        assert candidates.find_owners(key, 1) == candidates.find_owners(key, 12)[:1]
