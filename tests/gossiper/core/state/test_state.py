"""Tests for merging endpoint states: properties checked against the owner's full history, and single transitions.

The owner is a real ``ClusterState`` that publishes, deletes, ticks and restarts. After each step, deltas are built from
several of its versions. Observers receive these messages in any order, with losses and duplicates.
"""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper.core.model.application_states import format_left_status, format_removed_status
from gossiper.core.model.events import EndpointDead, StateChanged
from gossiper.core.model.member import Member
from gossiper.core.model.messages import PROTOCOL_VERSION, EndpointState, Sender, VersionedValue
from gossiper.core.model.versions import Now, tick_of, version_of
from gossiper.core.state.cluster import ClusterState

OWNER = "10.0.0.1:7000"
OBSERVER = "10.0.0.2:7000"
WALL = 1_700_000_000.0
NOW = Now(1000.0, WALL)
GENERATION = int(WALL) - 3600


def make_cluster_state(endpoint: str) -> ClusterState:
    return ClusterState(Sender("test", PROTOCOL_VERSION, endpoint, 0), 1000, NOW, neighbor_count=4)


def get_owner(state: ClusterState) -> Member:
    member = state.table.get(OWNER)
    assert member is not None
    return member


def make_observer() -> ClusterState:
    state = make_cluster_state(OBSERVER)
    state.start_generation(GENERATION)
    state.table.drain_events()
    return state


class Owner:
    """An endpoint that records its history. ``snapshots[generation, version]`` is its full state at that version."""

    def __init__(self) -> None:
        self.state = make_cluster_state(OWNER)
        self.snapshots: dict[tuple[int, int], dict[str, VersionedValue]] = {}
        self.restart()

    @property
    def generation(self) -> int:
        return self.state.table.local.generation

    def restart(self) -> None:
        self.state.start_generation((self.generation or GENERATION) + 1)
        self.snapshots[self.generation, 0] = {}
        self.publish({"STATUS": "NORMAL"})

    def publish(self, values: dict[str, str | None]) -> None:
        version = version_of(self.tick(), 0)
        self.state.publish(values, version)
        self.snapshots[self.generation, version] = dict(self.state.table.local.values)

    def tick(self) -> int:
        table = self.state.table
        table.set_heartbeat(table.local, table.local.heartbeat + 1)
        return table.local.heartbeat

    def purge_tombstones(self) -> None:
        self.state.purge_tombstones(self.state.table.local.states_version)

    def list_versions(self) -> list[int]:
        return sorted(version for generation, version in self.snapshots if generation == self.generation)

    def build_delta(self, from_version: int) -> EndpointState:
        return self.state.table.local.build_state(from_version)


def get_owner_state(state: ClusterState) -> tuple[int, int, dict[str, VersionedValue]] | None:
    member = state.table.get(OWNER)
    if member is None:
        return None
    return member.generation, member.heartbeat, member.values


def check_no_gap(state: ClusterState, owner: Owner) -> None:
    """Check invariants 3 and 4: all values up to ``states_version`` are present, and no deleted value remains."""
    member = state.table.get(OWNER)
    if member is None:
        return
    generation, known_version = member.generation, member.states_version
    expected_values = owner.snapshots[generation, known_version]
    stored_values = member.values
    for key, value in expected_values.items():
        if not value.deleted:
            assert key in stored_values, (
                f"{key} (version {value.version}) is missing although the states version is {known_version}"
            )
            assert stored_values[key].version >= value.version
    for key, value in stored_values.items():
        if value.version <= known_version and not value.deleted:
            assert expected_values.get(key) == value, (
                f"{key} (version {value.version}) does not match the owner's state at version {known_version}"
            )


actions = st.one_of(
    st.dictionaries(st.sampled_from("abcd"), st.one_of(st.none(), st.text(max_size=3)), min_size=1, max_size=3),
    st.just("restart"),
    st.just("gc"),
)


@st.composite
def histories(draw: st.DrawFn) -> tuple[Owner, list[EndpointState]]:
    owner = Owner()
    messages = [owner.build_delta(0)]
    for action in draw(st.lists(actions, max_size=12)):
        if action == "restart":
            owner.restart()
        elif action == "gc":
            owner.purge_tombstones()
        else:
            assert isinstance(action, dict)
            owner.publish(action)
        messages += [owner.build_delta(v) for v in draw(st.lists(st.sampled_from(owner.list_versions()), max_size=2))]
    return owner, messages


@given(histories(), st.data())
def test_merge_is_commutative_and_idempotent(history: tuple[Owner, list[EndpointState]], data: st.DataObject) -> None:
    owner, messages = history
    first, second = make_observer(), make_observer()
    for message in messages:
        first.apply([message], OWNER)
        check_no_gap(first, owner)
    shuffled = data.draw(st.permutations(messages)) + data.draw(st.lists(st.sampled_from(messages), max_size=5))
    for message in shuffled:
        before = get_owner_state(second)
        second.apply([message], OWNER)
        check_no_gap(second, owner)
        after = get_owner_state(second)
        assert after is not None
        assert before is None or before[:2] <= after[:2], "generation and heartbeat must not decrease"
    # A delta that arrives before the one that it builds on is ignored, so it counts only when it is sent again.
    for observer, order in ((first, messages), (second, shuffled)):
        for message in order * len(owner.list_versions()):
            observer.apply([message], OWNER)
    assert get_owner_state(first) == get_owner_state(second)


@given(histories(), st.data())
def test_relaying_partial_state_leaves_no_gap(history: tuple[Owner, list[EndpointState]], data: st.DataObject) -> None:
    """A relay whose own state has gaps must not hide them from the next observer."""
    owner, messages = history
    relay, receiver = make_observer(), make_observer()
    for message in data.draw(st.lists(st.sampled_from(messages), max_size=8)):
        relay.apply([message], OWNER)
        from_version = data.draw(st.sampled_from([0, get_owner(relay).states_version]))
        receiver.apply([get_owner(relay).build_state(from_version)], OBSERVER)
        check_no_gap(receiver, owner)
    relay.apply([owner.build_delta(0)], OWNER)
    receiver.apply([get_owner(relay).build_state(0)], OBSERVER)
    check_no_gap(receiver, owner)
    stored_values = {key: value for key, value in get_owner(receiver).values.items() if not value.deleted}
    assert stored_values == {k: v for k, v in owner.state.table.local.values.items() if not v.deleted}


def test_pushed_value_does_not_hide_missing_value() -> None:
    owner = Owner()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    known_version = owner.list_versions()[-1]
    owner.publish({"a": "1"})
    owner.publish({"b": "2"})
    state.apply([owner.build_delta(owner.list_versions()[-2])], OWNER)
    assert set(get_owner(state).values) == {"STATUS"}
    assert get_owner(state).states_version == known_version, (
        "receiving 'b' must not advance the version while 'a' is missing"
    )
    state.apply([owner.build_delta(known_version)], OWNER)
    assert set(get_owner(state).values) == {"STATUS", "a", "b"}
    assert get_owner(state).states_version == owner.list_versions()[-1]


def test_late_message_does_not_resurrect_purged_value() -> None:
    owner = Owner()
    owner.publish({"a": "1"})
    late_message = owner.build_delta(0)
    owner.publish({"a": None})
    owner.purge_tombstones()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    assert state.apply([late_message], OWNER) == 0
    assert "a" not in get_owner(state).values


@pytest.mark.parametrize("step", [1, -1], ids=["in order", "reversed"])
def test_copy_that_is_behind_purges_tombstones_and_still_relays_the_deletion(step: int) -> None:
    owner, relay, receiver = Owner(), make_observer(), make_observer()
    owner.publish({"a": "1"})
    receiver.apply([owner.build_delta(0)], OWNER)
    owner.publish({"a": None})
    relay.apply([owner.build_delta(0)], OWNER)
    messages = []
    for _ in range(2):  # The relay misses each deletion of "b", and learns only that the owner has purged.
        owner.purge_tombstones()
        owner.publish({"b": None})
        messages.append(owner.build_delta(owner.list_versions()[-1]))
    for message in messages[::step]:
        relay.apply([message], OWNER)
    assert get_owner(relay).states_version < get_owner(relay).gc_version
    receiver.apply([get_owner(relay).build_state(get_owner(receiver).states_version)], OBSERVER)
    assert set(get_owner(relay).values) == set(get_owner(receiver).values) == {"STATUS"}


def test_full_state_is_sent_if_delta_would_need_purged_tombstones() -> None:
    owner = Owner()
    owner.publish({"a": "1"})
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    known_version = owner.list_versions()[-1]
    owner.publish({"a": None, "b": "2"})
    owner.purge_tombstones()
    full_state = owner.build_delta(known_version)
    assert full_state.reset
    assert full_state.from_version == 0
    state.apply([full_state], OWNER)
    assert set(get_owner(state).values) == {"STATUS", "b"}


def make_observer_of_live_owner(owner: Owner) -> ClusterState:
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    state.peers.record_probe_reply(get_owner(state), 0)
    state.table.drain_events()
    assert get_owner(state).is_alive
    return state


def test_shutdown_marks_down_immediately_and_is_fenced_by_generation() -> None:
    owner = Owner()
    state = make_observer_of_live_owner(owner)
    owner.publish({"STATUS": "shutdown,true"})
    announcement = owner.build_delta(owner.list_versions()[-2])
    state.apply([announcement], OWNER)
    events = state.table.drain_events()
    assert [type(event) for event in events] == [StateChanged, EndpointDead]
    dead = events[1]
    assert isinstance(dead, EndpointDead)
    assert dead.reason == "shutdown"
    owner.restart()
    state.apply([owner.build_delta(0)], OWNER)
    state.peers.record_probe_reply(get_owner(state), 0)
    assert state.apply([announcement], OBSERVER) == 0, "an older generation's shutdown should be ignored"
    assert get_owner(state).build_view().alive


def check_within_tick(member: Member) -> None:
    """Check that no version is ahead of the heartbeat, because peers reject such a state."""
    assert tick_of(member.build_state().latest_version) <= member.heartbeat


@pytest.mark.parametrize(
    "final_status", [format_left_status(WALL), "shutdown,true", format_removed_status("host", WALL)]
)
def test_updates_after_final_status_are_rejected(final_status: str) -> None:
    owner = Owner()
    state = make_observer_of_live_owner(owner)
    owner.publish({"STATUS": final_status})
    state.apply([owner.build_delta(0)], OWNER)
    before = get_owner_state(state)
    owner.publish({"late": "value"})
    for late_message in (
        owner.build_delta(owner.list_versions()[-2]),
        owner.build_delta(0),
        replace(owner.build_delta(0), values=()),
    ):
        state.rejected.clear()
        assert state.apply([late_message], OWNER) == 0
        assert state.rejected == {"after_last_words": 1}
        assert get_owner_state(state) == before
        check_within_tick(get_owner(state))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"generation": int(WALL) + 86_401}, "invalid_generation"),
        ({"generation": int(WALL) + 86_399, "heartbeat": 1}, None),
        ({"generation": int(WALL) + 86_400, "heartbeat": 60}, None),
        ({"heartbeat": 0}, "invalid_heartbeat"),
        ({"heartbeat": 3600 + 2 * 86_400 + 2}, "invalid_heartbeat"),
        ({"heartbeat": 3600 + 2 * 86_400 - 2}, None),
    ],
)
@pytest.mark.parametrize("is_known", [False, True])
def test_state_inconsistent_with_wall_clock_is_rejected(
    changes: dict[str, int], reason: str | None, is_known: bool
) -> None:
    owner = Owner()
    state = make_observer()
    if is_known:
        state.apply([owner.build_delta(0)], OWNER)
    before = get_owner_state(state)
    message = replace(owner.build_delta(0), **{"generation": GENERATION, **changes})  # type: ignore[arg-type]
    state.apply([message], OWNER)
    if reason is not None:
        assert get_owner_state(state) == before
        assert state.rejected == {reason: 1}
    else:
        assert not state.rejected


def test_views_are_immutable_snapshots() -> None:
    owner = Owner()
    state = make_observer_of_live_owner(owner)
    before = get_owner(state).build_view()
    owner.publish({"a": "1", "STATUS": None})
    state.apply([owner.build_delta(0)], OWNER)
    assert before.status == "NORMAL"
    assert before.get("a") is None
    assert get_owner(state).build_view().status == "", "a tombstone should be hidden"
    with pytest.raises(TypeError):
        get_owner(state).build_view().metadata["a"] = "x"  # type: ignore[index]
