"""The rules of the roster and of handoff, one at a time. The store simulation tests them in combination."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.tokens import PARTITIONS
from antientropy.sharding.core.placement import Candidate, assign_owners
from antientropy.sharding.core.roster import (
    HOLDING_STATES,
    LISTED_STATES,
    WRITABLE_STATES,
    Member,
    PartitionState,
    Roster,
    can_adopt_factor,
    can_complete,
    can_release,
    choose_participants,
    find_pending_partitions,
    find_replaced_members,
    find_sponsors,
    follow_placement,
    merge_peer_roster,
    needs_other_members,
    prepare_merge,
    take_over_placement,
)
from antientropy.sharding.limits import REMOVED_MEMBERS_MAX

NONE, ENROLLING, FILLING, COMPLETE, DRAINING = PartitionState


def member(host_id: str, state: PartitionState = NONE, **fields: Any) -> Member:
    """Return a member on which partition 0 is in ``state``."""
    defaults: dict[str, Any] = {"endpoint": f"{host_id}:7000", "replication_factor": 3, "joined": 10, "generation": 10}
    return Member(host_id=host_id, **defaults | fields).with_states({0: state})


def roster(*members: Member, created_at: int = 100, **removed: int) -> Roster:
    return Roster(created_at, {entry.host_id: entry for entry in members}, removed, replication_factor=3)


@st.composite
def rosters(draw: st.DrawFn) -> Roster:
    numbers = st.integers(1, 3)
    members = [
        member(host_id, joined=draw(numbers), sequence=draw(numbers), generation=draw(numbers))
        for host_id in sorted(draw(st.sets(st.sampled_from("abc"))))
    ]
    removed = draw(st.dictionaries(st.sampled_from("abc"), numbers))
    result = roster(*members, created_at=draw(st.integers(0, 2)), **removed)
    return replace(result, replication_factor=draw(numbers), factor_sequence=draw(numbers)).merge(Roster())


@pytest.mark.slow
@given(rosters(), rosters(), rosters())
def test_rosters_converge_in_any_order(first: Roster, second: Roster, third: Roster) -> None:
    assert first.merge(first) == first
    assert first.merge(second) == second.merge(first)
    assert first.merge(second).merge(third) == first.merge(second.merge(third))


def test_states() -> None:
    assert {FILLING, COMPLETE} == WRITABLE_STATES
    assert {FILLING, COMPLETE, DRAINING} == HOLDING_STATES
    assert {ENROLLING, FILLING, COMPLETE, DRAINING} == LISTED_STATES
    assert [int(state) for state in PartitionState] == [0, 1, 2, 3, 4], "stores and peers depend on the numbers"


def test_merge_keeps_the_latest_entry() -> None:
    old, new, wiped = member("a", sequence=4), member("a", sequence=5, generation=11), member("a", joined=12)
    assert roster(new, created_at=0).merge(roster(old, member("b"))) == roster(new, member("b"))
    assert roster(new).merge(roster(wiped)) == roster(wiped)
    assert Roster().merge(Roster()).created_at == 0


def test_removal_applies_to_the_store_whatever_its_generation() -> None:
    removed = roster(a=10).merge(roster(a=3))
    assert not removed.merge(roster(member("a", generation=99, sequence=99))).members
    assert removed.is_removed(member("a", generation=99))
    assert list(removed.merge(roster(member("a", joined=11))).members) == ["a"]
    assert not removed.is_removed(member("a", joined=11))
    assert not removed.is_removed(member("b", joined=0))
    assert list(removed.merge(roster(member("b", joined=0))).members) == ["b"]


def test_oldest_removals_are_forgotten_first() -> None:
    full = Roster(removed={f"host{number}": number + 1 for number in range(REMOVED_MEMBERS_MAX)})
    assert full.merge(Roster(removed={"a": 10**9})).removed.keys() ^ full.removed.keys() == {"a", "host0"}


def test_latest_factor_of_the_cluster_applies() -> None:
    first = roster(member("a"))
    changed = replace(first, replication_factor=1, factor_sequence=1)
    assert first.merge(changed) == changed
    assert first.merge(replace(changed, created_at=0)) == first


@pytest.mark.parametrize("factor", [1, 5])
def test_placement_follows_the_higher_factor_and_quorums_the_lower_until_all_have_adopted_it(factor: int) -> None:
    adopters = [member(name, replication_factor=factor) for name in "abcde"]
    during = replace(roster(*adopters, member("f", is_leaving=True)), replication_factor=factor)
    assert (during.is_changing_factor, len(during.owners[0])) == (True, max(3, factor))
    assert (during.views[0].factor, during.views[0].read_factor) == (min(3, factor), 3)
    after = during.with_member(member("f", replication_factor=factor))
    assert (after.is_changing_factor, len(after.owners[0]), after.views[0].factor) == (False, factor, factor)


def test_factor_is_adopted_once_the_partitions_are_repaired_and_their_owners_complete() -> None:
    me, peer = (member(name).with_states(dict.fromkeys(range(PARTITIONS), COMPLETE)) for name in ("me", "peer"))
    assert can_adopt_factor(roster(me, peer), "me", range(PARTITIONS))
    assert not can_adopt_factor(roster(me, peer), "me", range(1, PARTITIONS))
    assert not can_adopt_factor(roster(me, peer.with_states({0: FILLING})), "me", range(PARTITIONS))
    assert not can_adopt_factor(roster(me.with_states({0: FILLING}), peer), "me", range(PARTITIONS))


def test_view_changes_with_whatever_could_change_a_quorum() -> None:
    a, b = member("a", COMPLETE), member("b", FILLING)
    view = roster(a, b).views[0]
    assert (sorted(view.complete), sorted(view.writable)) == (["a"], ["a", "b"])
    assert roster(a.with_states({1: COMPLETE}), b, member("c", ENROLLING), member("d", DRAINING)).views[0] == view
    others = [
        roster(a),
        roster(a, member("b", COMPLETE)),
        roster(replace(a, generation=11), b),
        roster(replace(a, replication_factor=1), b),
        roster(a, b, a=10),
    ]
    assert view.digest not in {other.views[0].digest for other in others}


def test_removal_endangers_a_partition_unless_the_rest_overlaps_every_write_quorum() -> None:
    a, b, c = (member(name, COMPLETE) for name in "abc")
    assert roster(a, b, c).find_endangered_partitions("a") == []
    assert roster(a, b, c.with_states({0: FILLING})).find_endangered_partitions("a") == [0]
    assert roster(a, b, member("c", FILLING)).find_endangered_partitions("c") == []


def test_participants_are_the_complete_members_if_they_form_a_quorum_and_otherwise_all() -> None:
    me, a, b, c = member("me", FILLING), *(member(name, COMPLETE) for name in "abc")
    other = member("other", FILLING)
    assert choose_participants(roster(me, a, b, c, other), "me", 0, {"me", "a", "b", "other"}) == {"me", "a", "b"}
    assert choose_participants(roster(me, a, b, c), "me", 0, {"me", "a"}) == set()
    assert choose_participants(roster(me, a, other), "me", 0, {"me", "a", "other"}) == {"me", "a", "other"}
    assert choose_participants(roster(member("me", DRAINING), a, b, c), "me", 0, {"me", "a", "b"}) == set()


def test_completion_needs_a_read_quorum_that_stayed_complete() -> None:
    me, a, b, c = member("me", FILLING), *(member(name, COMPLETE) for name in "abc")
    before, participants = roster(me, a, b, c), {"me", "a", "b"}
    assert can_complete(before, 0, participants, [me, a, b])
    assert not can_complete(before, 0, {"me", "a"}, [me, a, b])
    assert not can_complete(before, 0, participants, [me, a, replace(b, generation=11)])
    assert not can_complete(before, 0, participants, [me, a, b.without_sources([0])])


def test_placement_follows_racks_and_placement_keys() -> None:
    view = roster(*(member(name) for name in "abcd"), member("e", rack="other"), member("f", datacenter="other"))
    assert all({"e", "f"} < set(owners) for owners in view.owners)
    before = roster(*(member(name) for name in "abcde"))
    after = roster(*(member(name) for name in "abcd"), member("z", placement_key="e"))
    assert ["z" in owners for owners in after.owners] == ["e" in owners for owners in before.owners]
    assert before.owners == assign_owners(frozenset(Candidate(name, name, ("", "")) for name in "abcde"), 3)


def test_node_at_the_address_of_a_dead_member_does_not_stand_in_for_it() -> None:
    view = roster(member("a", endpoint="h:1", generation=11), member("b", endpoint="h:1"))
    assert view.endpoints == {"a": "h:1", "b": "b:0"}
    assert view.host_ids == {"h:1": "a", "b:0": "b"}


def test_partition_is_lost_when_no_holder_has_been_complete() -> None:
    source = member("a", COMPLETE)
    for state in (FILLING, DRAINING):
        assert roster(source.with_states({0: state})).find_lost_partitions() == list(range(1, PARTITIONS))
        assert roster(member("a", state)).find_lost_partitions() == list(range(PARTITIONS))
    assert not source.with_states({0: NONE}).with_states({0: FILLING}).sources
    assert roster(member("a"), created_at=0).find_lost_partitions() == []
    assert source.with_states({1: COMPLETE}).without_sources({1, 2}) == source.with_states({1: FILLING})


def test_completion_without_a_quorum_needs_all_replicas_and_one_that_was_a_source_throughout() -> None:
    me, source, filling = member("me", FILLING), member("a", COMPLETE), member("a", FILLING)
    assert can_complete(roster(me, source), 0, {"me", "a"}, [me, source])
    assert not can_complete(roster(me, source), 0, {"me"}, [me, source])
    assert not can_complete(roster(me, source), 0, {"me", "a"}, [me, filling])
    assert not can_complete(roster(me, filling), 0, {"me", "a"}, [me, source])
    assert not can_complete(roster(me), 0, {"me", "a"}, [me, source])
    assert not can_complete(roster(me, source), 0, {"me", "a"}, [me, replace(source, joined=11)])


@pytest.mark.parametrize(
    ("is_owner", "state", "peer_state", "expected"),
    [
        (True, NONE, DRAINING, ENROLLING),
        (True, NONE, ENROLLING, None),
        (True, ENROLLING, COMPLETE, None),
        (True, FILLING, COMPLETE, None),
        (True, COMPLETE, COMPLETE, None),
        (True, DRAINING, COMPLETE, FILLING),
        (False, NONE, COMPLETE, None),
        (False, ENROLLING, COMPLETE, NONE),
        (False, FILLING, COMPLETE, DRAINING),
        (False, COMPLETE, COMPLETE, DRAINING),
        (False, COMPLETE, FILLING, None),
        (False, DRAINING, COMPLETE, None),
    ],
)
def test_transitions(
    *, is_owner: bool, state: PartitionState, peer_state: PartitionState, expected: PartitionState | None
) -> None:
    view = roster(member("me", state, is_leaving=not is_owner), member("peer", peer_state))
    assert follow_placement(view, "me") == ({} if expected is None else {0: expected})


def test_partition_without_owners_is_not_drained() -> None:
    assert follow_placement(roster(member("me", COMPLETE, is_leaving=True)), "me") == {}


@pytest.mark.parametrize(
    ("is_owner", "state", "peer_state", "is_pending"),
    [
        (True, FILLING, COMPLETE, True),
        (True, FILLING, FILLING, False),
        (True, COMPLETE, COMPLETE, False),
        (False, FILLING, COMPLETE, False),
        (False, DRAINING, COMPLETE, True),
        (False, DRAINING, FILLING, False),
    ],
)
def test_pending_partitions(
    *, is_owner: bool, state: PartitionState, peer_state: PartitionState, is_pending: bool
) -> None:
    view = roster(member("me", state, is_leaving=not is_owner), member("peer", peer_state))
    assert find_pending_partitions(view, "me") == [0] * is_pending


def test_enrollment_needs_two_holders_unless_only_one_exists() -> None:
    a, b, c, enrolling = member("a", COMPLETE), member("b", DRAINING), member("c", FILLING), member("d", ENROLLING)
    assert find_sponsors(roster(a, b, c), 0, [a, b]) == ["a", "b"]
    assert find_sponsors(roster(a, b, enrolling), 0, [a, enrolling]) == []
    assert find_sponsors(roster(a, enrolling), 0, [a, enrolling]) == ["a"]
    assert find_sponsors(roster(a, c, b=10), 0, [a, b]) == []
    assert find_sponsors(roster(enrolling), 0, [enrolling]) == []


def test_release_needs_every_owner_to_have_participated_and_to_be_complete_afterward() -> None:
    me, a, b = member("me", DRAINING, is_leaving=True), member("a", COMPLETE), member("b", COMPLETE)
    view = roster(me, a, b)
    assert can_release(view, view, 0, {"me", "a", "b"}, [a, b])
    assert not can_release(roster(me, a, b, member("c", ENROLLING)), view, 0, {"me", "a", "b"}, [a, b])
    assert not can_release(view, view, 0, {"me", "a"}, [a, b])
    assert not can_release(view, view, 0, {"me", "a", "b"}, [a])
    assert not can_release(view, view, 0, {"me", "a", "b"}, [a, member("b", DRAINING)])
    assert not can_release(view, roster(me, a, member("b", DRAINING)), 0, {"me", "a", "b"}, [a, b])
    assert not can_release(roster(me), roster(me), 0, {"me"}, [])


def test_release_does_not_rely_on_a_member_that_was_leaving_during_the_repair() -> None:
    me, a, b = member("me", DRAINING, is_leaving=True), member("a", COMPLETE), member("b", COMPLETE)
    before = roster(me, a, member("b", COMPLETE, is_leaving=True))
    assert not can_release(before, roster(me, a, b), 0, {"me", "a", "b"}, [a, b])


def test_release_does_not_rely_on_an_owner_that_has_enrolled_since_the_repair_started() -> None:
    me, a, b = member("me", DRAINING, is_leaving=True), member("a", COMPLETE), member("b", COMPLETE)
    assert not can_release(roster(me, a, member("b")), roster(me, a, b), 0, {"me", "a"}, [a, b])


def test_peer_cannot_change_the_local_entry() -> None:
    me = member("me", COMPLETE, sequence=5)
    assert merge_peer_roster(roster(me), "me", roster(member("me"), member("a"))) == (
        roster(me, member("a")),
        False,
    )
    assert merge_peer_roster(roster(me), "me", roster(member("me", joined=11), me=10)) == (roster(me, me=10), False)
    assert merge_peer_roster(roster(me), "me", roster(me=10)) == (roster(me, me=10), False)


@pytest.mark.parametrize(
    "remembered",
    [member("me", sequence=9), member("me", sequence=5, generation=9), member("me", joined=11, sequence=2)],
    ids=["later changes", "the same number of changes", "an empty store meanwhile"],
)
def test_restored_store_is_incomplete_and_supersedes_what_the_cluster_remembers(remembered: Member) -> None:
    me = member("me", COMPLETE, sequence=5).with_states({1: DRAINING})
    merged, may_lack_rows = merge_peer_roster(roster(me), "me", roster(remembered))
    expected = replace(me.without_sources([0]), joined=remembered.joined, sequence=remembered.sequence + 1)
    assert (merged, may_lack_rows) == (roster(expected), True)
    assert roster(remembered).merge(merged) == merged


def test_newcomer_does_not_claim_a_factor_that_is_still_being_raised() -> None:
    raising = roster(member("a", COMPLETE, replication_factor=1))
    prepared = prepare_merge(roster(member("me"), created_at=0), "me", raising, is_configured=False)
    assert prepared is not None
    reverted = replace(prepared.merge(raising), replication_factor=1)
    assert reverted.views[0].is_read_quorum(["a"])


def test_restored_store_keeps_the_factor_that_its_member_had_adopted() -> None:
    backup, remembered = member("me", replication_factor=5), member("me", sequence=1)
    assert not merge_peer_roster(roster(backup), "me", roster(remembered))[0].is_changing_factor


def test_enrollment_waits_for_a_second_holder_although_one_is_a_read_quorum() -> None:
    members = [member(name, state, replication_factor=1) for name, state in (("a", COMPLETE), ("b", DRAINING))]
    leaving = [replace(entry, is_leaving=True) for entry in members]
    for state, is_waiting in ((ENROLLING, True), (FILLING, False)):
        view = replace(roster(member("me", state, replication_factor=1), *leaving), replication_factor=1)
        assert needs_other_members(view, "me", 0, {"me", "a"}) == is_waiting


@pytest.mark.parametrize(
    ("own", "other", "outcome"),
    [
        ((100, False), (99, False), "joins"),
        ((100, False), (101, True), "joins"),
        ((100, False), (101, False), "ignores"),
        ((100, True), (99, False), "ignores"),
        ((100, True), (99, True), "ignores"),
        ((100, False), (100, True), "merges"),
        ((100, True), (0, False), "merges"),
    ],
)
def test_only_a_member_without_rows_changes_to_another_cluster(
    own: tuple[int, bool], other: tuple[int, bool], outcome: str
) -> None:
    local = replace(roster(member("me", COMPLETE), member("peer"), created_at=own[0]), is_used=own[1])
    remote = replace(roster(member("a", COMPLETE), created_at=other[0]), is_used=other[1])
    expected = {"joins": roster(member("me", sequence=1), created_at=0), "ignores": None, "merges": local}[outcome]
    assert prepare_merge(local, "me", remote, is_configured=True) == expected


@pytest.mark.parametrize("created_at", [0, 100])
@pytest.mark.parametrize("is_configured", [False, True])
def test_newcomer_adopts_another_factor_only_from_a_cluster_and_if_its_own_is_a_default(
    *, created_at: int, is_configured: bool
) -> None:
    local = replace(roster(member("me", replication_factor=5), created_at=0), replication_factor=5)
    prepared = prepare_merge(local, "me", roster(member("a"), created_at=created_at), is_configured=is_configured)
    is_adopted = created_at and not is_configured
    assert prepared == (roster(member("me", sequence=1), created_at=0) if is_adopted else None)


def test_only_the_listed_stores_follow_an_accepted_loss() -> None:
    me = member("me", COMPLETE, sequence=5)
    local = replace(roster(me, member("outsider")), is_used=True, recreated_at=200)
    recreated = replace(roster(me, member("a")), is_used=True, recreated_at=300)
    assert prepare_merge(local, "me", recreated, is_configured=True) == replace(local, recreated_at=300)
    for other in (
        replace(recreated, members={}),
        recreated.with_member(member("me", joined=11)),
        replace(recreated, created_at=99),
        replace(recreated, recreated_at=199),
    ):
        assert prepare_merge(local, "me", other, is_configured=True) is None


def test_store_from_before_an_accepted_loss_counts_as_a_backup() -> None:
    local = replace(roster(member("me", COMPLETE, sequence=9, generation=11), member("outsider")), is_used=True)
    recreated = replace(roster(member("me", COMPLETE, sequence=5), member("a")), is_used=True, recreated_at=300)
    prepared = prepare_merge(local, "me", recreated, is_configured=True)
    assert prepared is not None
    expected = recreated.with_member(member("me", FILLING, sequence=6, generation=11))
    assert merge_peer_roster(prepared, "me", recreated) == (expected, True)


def test_new_node_takes_the_placement_of_the_last_member_at_its_address() -> None:
    me = member("me", endpoint="h:1", joined=20, generation=20)
    first, last = member("first", endpoint="h:1"), member("last", endpoint="h:1", generation=15)
    elsewhere = member("elsewhere", generation=19)
    assert take_over_placement(roster(me, first, last, elsewhere), "me") == replace(me, placement_key="last")
    assert take_over_placement(roster(me, replace(last, placement_key="first")), "me").placement_key == "first"
    assert take_over_placement(roster(replace(me, placement_key="chosen"), last), "me").placement_key == "chosen"
    assert take_over_placement(roster(me, replace(last, generation=20)), "me") == me


def test_member_is_replaced_unless_it_has_run_since_its_successor_joined() -> None:
    first = member("first")
    second, third = (member(f"n{joined}", placement_key="first", joined=joined) for joined in (20, 30))
    assert find_replaced_members(roster(first, second, member("other"))) == [first]
    assert find_replaced_members(roster(second, third)) == [second]
    assert find_replaced_members(roster(replace(first, generation=20), second)) == []


@pytest.mark.parametrize(("is_owner", "state"), [(True, COMPLETE), (False, FILLING), (False, DRAINING)])
def test_giving_a_partition_away_needs_all_owners_and_holders(*, is_owner: bool, state: PartitionState) -> None:
    holders = [member(name, COMPLETE, is_leaving=True) for name in "abc"]
    view = roster(member("me", state, is_leaving=not is_owner), member("owner"), *holders)
    assert not needs_other_members(view, "me", 0, view.members)
    for absent in ("owner", "a"):
        assert needs_other_members(view, "me", 0, view.members.keys() - {absent})
