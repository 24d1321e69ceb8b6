"""Tests for merging endpoint states: properties checked against the owner's full history, and single transitions.

The owner is a real ``ClusterState`` that publishes, deletes, ticks and restarts. After each step, deltas are built from
several of its versions. Observers receive these messages in any order, with losses and duplicates.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from state_driver import build_reply

from gossiper.core.application_states import format_left_status, format_removed_status
from gossiper.core.events import (
    EndpointAlive,
    EndpointDead,
    EndpointJoined,
    EndpointRestarted,
    StateChanged,
)
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.messages import EndpointState, Liveness, VersionedValue
from gossiper.core.state import ClusterState
from gossiper.core.versions import Now, tick_of, version_of

OWNER = "10.0.0.1:7000"
OBSERVER = "10.0.0.2:7000"
WALL = 1_700_000_000.0
NOW = Now(1000.0, WALL)
GENERATION = int(WALL) - 3600


def make_cluster_state(endpoint: str) -> ClusterState:
    windows = ArrivalWindows(size=1000, first_interval_seconds=2.0, interval_seconds_max=2.0)
    detector = PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)
    return ClusterState(detector, endpoint=endpoint, cluster_name="test", now=NOW)


def make_observer() -> ClusterState:
    state = make_cluster_state(OBSERVER)
    state.start_generation(GENERATION, 1000)
    state.drain_events()
    return state


class Owner:
    """An endpoint that records its history. ``snapshots[generation, version]`` is its full state at that version."""

    def __init__(self) -> None:
        self.state = make_cluster_state(OWNER)
        self.snapshots: dict[tuple[int, int], dict[str, VersionedValue]] = {}
        self.restart()

    @property
    def generation(self) -> int:
        return int(self.state.table.generation[0])

    def restart(self) -> None:
        self.state.start_generation((self.generation or GENERATION) + 1, 1000)
        self.snapshots[self.generation, 0] = {}
        self.publish({"STATUS": "NORMAL"})

    def publish(self, values: dict[str, str | None]) -> None:
        version = version_of(self.tick(), 0)
        self.state.publish(values, version, {})
        self.snapshots[self.generation, version] = dict(self.state.table.states[0])

    def tick(self) -> int:
        self.state.tick(0.0)
        return int(self.state.table.heartbeat[0])

    def purge_tombstones(self) -> None:
        self.state.purge_tombstones(int(self.state.table.states_version[0]))

    def list_versions(self) -> list[int]:
        return sorted(version for generation, version in self.snapshots if generation == self.generation)

    def build_delta(self, from_version: int) -> EndpointState:
        return self.state.table.build_state(0, from_version)


def get_owner_state(state: ClusterState) -> tuple[int, int, dict[str, VersionedValue]] | None:
    slot = state.table.find_slot(OWNER)
    if slot is None:
        return None
    return int(state.table.generation[slot]), int(state.table.heartbeat[slot]), dict(state.table.states[slot])


def check_no_gap(state: ClusterState, owner: Owner) -> None:
    """Check invariants 3 and 4: all values up to ``states_version`` are present, and no deleted value remains."""
    slot = state.table.find_slot(OWNER)
    if slot is None:
        return
    generation, known_version = int(state.table.generation[slot]), int(state.table.states_version[slot])
    expected_values = owner.snapshots[generation, known_version]
    stored_values = state.table.states[slot]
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
    assert get_owner_state(first) == get_owner_state(second)


@given(histories(), st.data())
def test_relaying_partial_state_leaves_no_gap(history: tuple[Owner, list[EndpointState]], data: st.DataObject) -> None:
    """A relay whose own state has gaps must not hide them from the next observer."""
    owner, messages = history
    relay, receiver = make_observer(), make_observer()
    for message in data.draw(st.lists(st.sampled_from(messages), max_size=8)):
        relay.apply([message], OWNER)
        slot = relay.table.find_slot(OWNER)
        assert slot is not None
        from_version = data.draw(st.sampled_from([0, int(relay.table.states_version[slot])]))
        receiver.apply([relay.table.build_state(slot, from_version)], OBSERVER)
        check_no_gap(receiver, owner)
    relay.apply([owner.build_delta(0)], OWNER)
    slot = relay.table.find_slot(OWNER)
    assert slot is not None
    receiver.apply([relay.table.build_state(slot, 0)], OBSERVER)
    check_no_gap(receiver, owner)
    stored_values = {key: value for key, value in receiver.table.states[slot].items() if not value.deleted}
    assert stored_values == {k: v for k, v in owner.state.table.states[0].items() if not v.deleted}


def test_pushed_value_does_not_hide_missing_value() -> None:
    owner = Owner()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    known_version = owner.list_versions()[-1]
    owner.publish({"a": "1"})
    owner.publish({"b": "2"})
    state.apply([owner.build_delta(owner.list_versions()[-2])], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert set(state.table.states[slot]) == {"STATUS"}
    assert int(state.table.states_version[slot]) == known_version, (
        "receiving 'b' must not advance the version while 'a' is missing"
    )
    state.apply([owner.build_delta(known_version)], OWNER)
    assert set(state.table.states[slot]) == {"STATUS", "a", "b"}
    assert int(state.table.states_version[slot]) == owner.list_versions()[-1]


def test_late_message_does_not_resurrect_purged_value() -> None:
    owner = Owner()
    owner.publish({"a": "1"})
    late_message = owner.build_delta(0)
    owner.publish({"a": None})
    owner.purge_tombstones()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    assert state.apply([late_message], OWNER) == 0
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert "a" not in state.table.states[slot]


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
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert set(state.table.states[slot]) == {"STATUS", "b"}


def make_observer_of_live_owner(owner: Owner) -> tuple[ClusterState, int]:
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, build_reply(owner.generation, 2))
    state.drain_events()
    assert state.get_view(slot).alive
    return state, slot


def test_endpoint_is_alive_only_after_probe_reply() -> None:
    owner = Owner()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert [type(event) for event in state.drain_events()] == [EndpointJoined]
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    assert state.probe_candidates().tolist() == [slot]
    state.mark_probe_sent(slot)
    assert state.probe_candidates().tolist() == [], "only one probe should be in flight"
    state.handle_probe_failure(slot, owner.generation)
    assert state.probe_candidates().tolist() == [], "only one probe should be sent per round"
    state.table.probed_this_round[:] = False
    assert state.probe_candidates().tolist() == [slot], "a failed probe should be retried"
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, build_reply(owner.generation, 2))
    assert [type(event) for event in state.drain_events()] == [EndpointAlive]


def test_probe_reply_from_older_generation_is_ignored() -> None:
    owner = Owner()
    state = make_observer()
    state.apply([owner.build_delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    probed_generation = owner.generation
    state.mark_probe_sent(slot)
    owner.restart()
    state.apply([owner.build_delta(0)], OWNER)
    state.handle_probe_reply(slot, build_reply(probed_generation, 99))
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, build_reply(probed_generation, 99))
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    assert int(state.table.heartbeat[slot]) < 99


def test_restart_resets_liveness_and_arrival_window() -> None:
    owner = Owner()
    state, slot = make_observer_of_live_owner(owner)
    for second in range(5):
        heartbeats = np.array([owner.tick()])
        state.now = Now(1001.0 + second, WALL)
        state.apply_heartbeats(np.array([slot]), heartbeats, OWNER)
    owner.restart()
    state.now = Now(1010.0, WALL)
    state.apply([owner.build_delta(0)], OWNER)
    events = state.drain_events()
    assert [type(event) for event in events] == [EndpointRestarted]
    restarted = events[0]
    assert isinstance(restarted, EndpointRestarted)
    assert restarted.old.alive
    assert restarted.new.liveness is Liveness.UNKNOWN
    assert state.detector.windows.sample_counts(np.array([slot]))[0] == 1


def test_shutdown_marks_down_immediately_and_is_fenced_by_generation() -> None:
    owner = Owner()
    state, slot = make_observer_of_live_owner(owner)
    owner.publish({"STATUS": "shutdown,true"})
    announcement = owner.build_delta(owner.list_versions()[-2])
    state.apply([announcement], OWNER)
    events = state.drain_events()
    assert [type(event) for event in events] == [StateChanged, EndpointDead]
    dead = events[1]
    assert isinstance(dead, EndpointDead)
    assert dead.reason == "shutdown"
    state.apply([replace(announcement, heartbeat=announcement.heartbeat + 5)], OBSERVER)
    assert state.probe_candidates().tolist() == [], "a stopped generation should not be probed"
    owner.restart()
    state.apply([owner.build_delta(0)], OWNER)
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, build_reply(owner.generation, 1))
    state.drain_events()
    assert state.apply([announcement], OBSERVER) == 0, "an older generation's shutdown should be ignored"
    assert state.get_view(slot).alive


def check_within_tick(state: ClusterState) -> None:
    """Check that no version is ahead of the heartbeat, because peers reject such a state."""
    slot = state.table.find_slot(OWNER)
    if slot is not None:
        newest = max((value.version for value in state.table.states[slot].values()), default=0)
        assert tick_of(max(newest, int(state.table.states_version[slot]))) <= int(state.table.heartbeat[slot])


@pytest.mark.parametrize(
    "final_status", [format_left_status(WALL), "shutdown,true", format_removed_status("host", WALL)]
)
def test_updates_after_final_status_are_rejected(final_status: str) -> None:
    owner = Owner()
    state, _ = make_observer_of_live_owner(owner)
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
        check_within_tick(state)


def test_table_records_heartbeat_source_and_reply_time() -> None:
    owner = Owner()
    state, slot = make_observer_of_live_owner(owner)
    third = "10.0.0.3:7000"
    state.apply([replace(owner.build_delta(0), endpoint=third)], third)
    third_slot = state.table.find_slot(third)
    state.now = Now(1001.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([7]), third)
    table = state.table
    assert (table.received_at[slot], table.heartbeat[slot]) == (1001.0, 7)
    assert table.received_from[slot] == third_slot
    state.now = Now(1002.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([8]), OWNER)
    assert (table.received_from[slot], table.replied_at[slot]) == (-1, 1000.0), (
        "only a probe reply should count as direct evidence"
    )
    state.now = Now(1003.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([8]), OWNER)
    assert table.received_at[slot] == 1002.0, "a duplicate heartbeat should be ignored"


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


def test_peers_cannot_modify_local_slot() -> None:
    state = make_observer()
    forged_state = EndpointState(OBSERVER, GENERATION + 5, 1000, 99, 0, 16, (("STATUS", VersionedValue(16, "LEFT")),))
    assert state.apply([forged_state], OWNER) == 0
    assert int(state.table.generation[state.local_slot]) == GENERATION
    with pytest.raises(ValueError, match="higher"):
        state.start_generation(GENERATION, 1000)
    state.publish({"a": "1"}, 32, {})
    with pytest.raises(ValueError, match="higher"):
        state.publish({"a": "2"}, 32, {})


def test_views_are_immutable_snapshots() -> None:
    owner = Owner()
    state, slot = make_observer_of_live_owner(owner)
    before = state.get_view(slot)
    owner.publish({"a": "1", "STATUS": None})
    state.apply([owner.build_delta(0)], OWNER)
    assert before.status == "NORMAL"
    assert before.get("a") is None
    assert state.get_view(slot).status == "", "a tombstone should be hidden"
    with pytest.raises(TypeError):
        state.get_view(slot).metadata["a"] = "x"  # type: ignore[index]
