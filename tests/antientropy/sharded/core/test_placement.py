"""Properties of the assignment of partitions to members."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import xxhash

from antientropy.core.tokens import TokenRange
from antientropy.sharded.core.placement import PARTITION_RANGES, PARTITIONS, Candidate, assign_owners, partition_of


def make_members(rng: random.Random, count: int, rack_count: int) -> list[Candidate]:
    names = [f"{rng.getrandbits(64):016x}" for _ in range(count)]
    return [Candidate(name, name, ("dc", f"rack{index % rack_count}")) for index, name in enumerate(names)]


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
