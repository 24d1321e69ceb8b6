"""Properties of the assignment of partitions to members."""

import random
from collections import Counter
from collections.abc import Sequence

import pytest
import xxhash

from antientropy.core.tokens import PARTITION_RANGES, PARTITIONS, TokenRange
from antientropy.sharding.core.placement import Candidate, assign_owners, partition_of


def make_members(rng: random.Random, count: int, rack_count: int) -> list[Candidate]:
    names = [f"{rng.getrandbits(64):016x}" for _ in range(count)]
    return [Candidate(name, name, ("dc", f"rack{index % rack_count}")) for index, name in enumerate(names)]


def make_sites(rng: random.Random, sites: Sequence[Sequence[int]]) -> list[Candidate]:
    """Return members for the rack sizes of each data center. The data centers use the same rack names."""
    return [
        Candidate(name := f"{rng.getrandbits(64):016x}", name, (f"dc{site}", f"rack{rack}"))
        for site, rack_sizes in enumerate(sites)
        for rack, size in enumerate(rack_sizes)
        for _ in range(size)
    ]


def count_loads(owners: tuple[tuple[str, ...], ...]) -> Counter[str]:
    return Counter(host_id for partition_owners in owners for host_id in partition_owners)


def test_partition_is_the_top_byte_of_the_token() -> None:
    for key in (b"a", b"order:1", b"\xff" * 100):
        assert partition_of(key) == xxhash.xxh3_64_digest(key)[0]


def test_placement_never_changes_between_releases() -> None:
    members = frozenset(Candidate(name, name, ("dc", "rack")) for name in "abcdefghijklmnopqrstuvwx")
    assert xxhash.xxh3_64_hexdigest(repr(assign_owners(members, 3)).encode()) == "dd110f2945219823"


@pytest.mark.parametrize("seed", range(12))
def test_owners_are_distinct_and_in_as_many_racks_as_possible(seed: int) -> None:
    rng = random.Random(seed)
    members = make_members(rng, rng.randint(1, 20), rng.randint(1, 5))
    racks, factor = {member.host_id: member.rack for member in members}, rng.randint(1, 5)
    owners = assign_owners(frozenset(members), factor)
    assert len(owners) == PARTITIONS
    for partition_owners in owners:
        assert len(set(partition_owners)) == len(partition_owners) == min(factor, len(members))
        assert len({racks[host_id] for host_id in partition_owners}) == min(factor, len(set(racks.values())))


def test_no_members_means_no_owners() -> None:
    assert set(assign_owners(frozenset(), 3)) == {()}


@pytest.mark.parametrize("rack_count", [1, 3])
@pytest.mark.parametrize("count", [6, 12, 24, 48])
def test_no_member_owns_more_than_a_quarter_above_its_share(count: int, rack_count: int) -> None:
    for seed in range(4):
        loads = count_loads(assign_owners(frozenset(make_members(random.Random(seed), count, rack_count)), 3))
        assert max(loads.values()) <= 1.25 * 3 * PARTITIONS / count


@pytest.mark.parametrize("rack_count", [1, 3])
@pytest.mark.parametrize(("count", "ratio_max"), [(6, 1.0), (12, 1.2), (24, 1.6)])
def test_join_moves_little_more_than_the_new_member_owns(count: int, ratio_max: float, rack_count: int) -> None:
    moved = gained = 0
    for seed in range(4):
        members = make_members(random.Random(seed), count + 1, rack_count)
        before, after = assign_owners(frozenset(members[:-1]), 3), assign_owners(frozenset(members), 3)
        moved += sum(len(set(new) - set(old)) for old, new in zip(before, after, strict=True))
        gained += count_loads(after)[members[-1].host_id]
    assert gained <= moved <= ratio_max * gained


def test_replacement_owns_exactly_what_its_predecessor_owned() -> None:
    old, *others = make_members(random.Random(1), 24, 3)
    before = assign_owners(frozenset([old, *others]), 3)
    after = assign_owners(frozenset([old._replace(host_id="new"), *others]), 3)
    assert after == tuple(tuple("new" if host_id == old.host_id else host_id for host_id in row) for row in before)


def test_partition_range_covers_the_tokens_with_its_top_byte() -> None:
    assert list(PARTITION_RANGES) == [TokenRange(top << 56, ((top + 1) << 56) - 1) for top in range(256)]


def test_racks_are_used_equally_often_if_there_are_more_owners_than_racks() -> None:
    members = make_members(random.Random(1), 8, 2)
    first_rack = {member.host_id for member in members if member.rack == members[0].rack}
    assert {len(first_rack.intersection(owners)) for owners in assign_owners(frozenset(members), 4)} == {2}


def assert_even(copies: Counter[object], sizes: Counter[object]) -> None:
    """Check that no group has two copies fewer than another, unless all of its members have a copy."""
    assert all(copies[group] >= min(size, max(copies.values(), default=0) - 1) for group, size in sizes.items())


@pytest.mark.parametrize("seed", range(24))
def test_copies_are_spread_evenly_over_data_centers_and_then_over_their_racks(seed: int) -> None:
    rng = random.Random(seed)
    sites = [[rng.randint(1, 4) for _ in range(rng.randint(1, 3))] for _ in range(rng.randint(2, 4))]
    members, factor = make_sites(rng, sites), rng.randint(2, 7)
    racks = {member.host_id: member.rack for member in members}
    for owners in assign_owners(frozenset(members), factor):
        assert len(set(owners)) == len(owners) == min(factor, len(members))
        used = [racks[host_id] for host_id in owners]
        assert_even(Counter(site for site, _ in used), Counter(site for site, _ in racks.values()))
        for name, _ in used:
            assert_even(
                Counter(rack for site, rack in used if site == name),
                Counter(rack for site, rack in racks.values() if site == name),
            )


@pytest.mark.parametrize(
    ("sites", "copies"),
    [
        ([[1, 1], [1, 1], [1, 1]], [1, 1, 1]),
        ([[3, 3, 3], [2], [1]], [1, 1, 1]),
        ([[1, 1, 1], [1, 1, 1]], [1, 2]),
        ([[2, 2, 2], [1]], [1, 2]),
    ],
)
def test_three_copies_use_every_data_center_and_three_racks(sites: list[list[int]], copies: list[int]) -> None:
    members = make_sites(random.Random(1), sites)
    racks = {member.host_id: member.rack for member in members}
    for owners in assign_owners(frozenset(members), 3):
        assert sorted(Counter(racks[host_id][0] for host_id in owners).values()) == copies
        assert len({racks[host_id] for host_id in owners}) == 3


@pytest.mark.parametrize("sites", [[[2, 2]] * 2, [[2, 2]] * 3])
def test_equal_data_centers_share_the_load(sites: list[list[int]]) -> None:
    members = make_sites(random.Random(1), sites)
    assert max(count_loads(assign_owners(frozenset(members), 3)).values()) <= 1.25 * 3 * PARTITIONS / len(members)


@pytest.mark.parametrize("seed", range(6))
def test_join_changes_at_most_one_owner_of_a_partition_in_several_data_centers(seed: int) -> None:
    rng = random.Random(seed)
    members, factor = make_sites(rng, [[1] * rng.randint(1, 4) for _ in range(3)]), rng.randint(2, 5)
    newcomer = Candidate("new", "new", rng.choice(members).rack)
    before, after = assign_owners(frozenset(members), factor), assign_owners(frozenset([*members, newcomer]), factor)
    assert all(set(new) - set(old) <= {"new"} for old, new in zip(before, after, strict=True))


def spread_over_racks_only(ranking: Sequence[Candidate], count: int) -> list[Candidate]:
    """Apply the rule that ignores data centers: each rack's first member precedes any rack's second."""
    turns = [sum(other.rack == member.rack for other in ranking[:index]) for index, member in enumerate(ranking)]
    return [ranking[index] for index in sorted(range(len(ranking)), key=turns.__getitem__)[:count]]


@pytest.mark.parametrize("seed", range(12))
def test_one_data_center_is_placed_by_its_racks_alone(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    members = frozenset(make_sites(rng, [[rng.randint(1, 6) for _ in range(rng.randint(1, 5))]]))
    owners = assign_owners(members, factor := rng.randint(1, 7))
    monkeypatch.setattr("antientropy.sharding.core.placement._spread", spread_over_racks_only)
    assert owners == assign_owners.__wrapped__(members, factor)
