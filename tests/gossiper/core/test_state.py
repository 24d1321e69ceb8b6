"""Merging what peers say: properties against an owner whose whole history is known, and each transition by itself.

Method: a real ``ClusterState`` is the owner. It publishes, deletes, ticks and restarts; after each step deltas of it
are taken from several versions. Observers get those messages in any order, with losses and repetitions.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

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


def cluster_state(endpoint: str) -> ClusterState:
    windows = ArrivalWindows(size=1000, first_interval_seconds=2.0, interval_seconds_max=2.0)
    detector = PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)
    return ClusterState(detector, endpoint=endpoint, cluster_name="test", now=NOW)


def observer() -> ClusterState:
    state = cluster_state(OBSERVER)
    state.start_generation(GENERATION, 1000)
    state.drain_events()
    return state


class Owner:
    """An endpoint with a memory: ``at[(generation, version)]`` is its whole state when it had published that much."""

    def __init__(self) -> None:
        self.state = cluster_state(OWNER)
        self.at: dict[tuple[int, int], dict[str, VersionedValue]] = {}
        self.restart()

    @property
    def generation(self) -> int:
        return int(self.state.table.generation[0])

    def restart(self) -> None:
        self.state.start_generation((self.generation or GENERATION) + 1, 1000)
        self.at[self.generation, 0] = {}
        self.publish({"STATUS": "NORMAL"})

    def publish(self, values: dict[str, str | None]) -> None:
        version = version_of(self.tick(), 0)
        self.state.publish(values, version, {})
        self.at[self.generation, version] = dict(self.state.table.states[0])

    def tick(self) -> int:
        self.state.tick(0.0)
        return int(self.state.table.heartbeat[0])

    def purge_tombstones(self) -> None:
        self.state.purge_tombstones(int(self.state.table.states_version[0]))

    def versions(self) -> list[int]:
        return sorted(version for generation, version in self.at if generation == self.generation)

    def delta(self, from_version: int) -> EndpointState:
        return self.state.table.build_state(0, from_version)


def contents(state: ClusterState) -> tuple[int, int, dict[str, VersionedValue]] | None:
    slot = state.table.find_slot(OWNER)
    if slot is None:
        return None
    return int(state.table.generation[slot]), int(state.table.heartbeat[slot]), dict(state.table.states[slot])


def check_no_gap(state: ClusterState, owner: Owner) -> None:
    """Invariants 3 and 4: everything up to states_version is held, and nothing that was deleted below it."""
    slot = state.table.find_slot(OWNER)
    if slot is None:
        return
    generation, known = int(state.table.generation[slot]), int(state.table.states_version[slot])
    truth = owner.at[generation, known]
    held = state.table.states[slot]
    for key, value in truth.items():
        if not value.deleted:
            assert key in held, f"{key} was published at {value.version} and is missing below {known}"
            assert held[key].version >= value.version
    for key, value in held.items():
        if value.version <= known and not value.deleted:
            assert truth.get(key) == value, f"{key} at {value.version} does not exist at {known}"


step = st.one_of(
    st.dictionaries(st.sampled_from("abcd"), st.one_of(st.none(), st.text(max_size=3)), min_size=1, max_size=3),
    st.just("restart"),
    st.just("gc"),
)


@st.composite
def histories(draw: st.DrawFn) -> tuple[Owner, list[EndpointState]]:
    owner = Owner()
    messages = [owner.delta(0)]
    for action in draw(st.lists(step, max_size=12)):
        if action == "restart":
            owner.restart()
        elif action == "gc":
            owner.purge_tombstones()
        else:
            assert isinstance(action, dict)
            owner.publish(action)
        messages += [owner.delta(v) for v in draw(st.lists(st.sampled_from(owner.versions()), max_size=2))]
    return owner, messages


@given(histories(), st.data())
def test_any_order_and_any_repetition_give_the_same_state(
    history: tuple[Owner, list[EndpointState]], data: st.DataObject
) -> None:
    owner, messages = history
    one, other = observer(), observer()
    for message in messages:
        one.apply([message], OWNER)
        check_no_gap(one, owner)
    shuffled = data.draw(st.permutations(messages)) + data.draw(st.lists(st.sampled_from(messages), max_size=5))
    for message in shuffled:
        before = contents(other)
        other.apply([message], OWNER)
        check_no_gap(other, owner)
        after = contents(other)
        assert after is not None
        assert before is None or before[:2] <= after[:2], "neither generation nor heartbeat may go back"
    assert contents(one) == contents(other)


@given(histories(), st.data())
def test_a_subset_then_a_relay_through_another_observer_leaves_no_gap(
    history: tuple[Owner, list[EndpointState]], data: st.DataObject
) -> None:
    """A forwarder that has gaps itself must not hide them from the next one."""
    owner, messages = history
    relay, last = observer(), observer()
    for message in data.draw(st.lists(st.sampled_from(messages), max_size=8)):
        relay.apply([message], OWNER)
        slot = relay.table.find_slot(OWNER)
        assert slot is not None
        from_version = data.draw(st.sampled_from([0, int(relay.table.states_version[slot])]))
        last.apply([relay.table.build_state(slot, from_version)], OBSERVER)
        check_no_gap(last, owner)
    relay.apply([owner.delta(0)], OWNER)
    slot = relay.table.find_slot(OWNER)
    assert slot is not None
    last.apply([relay.table.build_state(slot, 0)], OBSERVER)
    check_no_gap(last, owner)
    held = {key: value for key, value in last.table.states[slot].items() if not value.deleted}
    assert held == {k: v for k, v in owner.state.table.states[0].items() if not v.deleted}


def test_a_pushed_value_does_not_hide_a_missing_one() -> None:
    owner = Owner()
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    known = owner.versions()[-1]
    owner.publish({"a": "1"})
    owner.publish({"b": "2"})
    state.apply([owner.delta(owner.versions()[-2])], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert set(state.table.states[slot]) == {"STATUS", "b"}
    assert int(state.table.states_version[slot]) == known, "b must not move the watermark over a"
    state.apply([owner.delta(known)], OWNER)
    assert set(state.table.states[slot]) == {"STATUS", "a", "b"}
    assert int(state.table.states_version[slot]) == owner.versions()[-1]


def test_a_late_message_does_not_resurrect_what_was_deleted_and_collected() -> None:
    owner = Owner()
    owner.publish({"a": "1"})
    late = owner.delta(0)
    owner.publish({"a": None})
    owner.purge_tombstones()
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    assert state.apply([late], OWNER) == 0
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert "a" not in state.table.states[slot]


def test_a_delta_cannot_convey_collected_tombstones_so_the_whole_state_is_sent() -> None:
    owner = Owner()
    owner.publish({"a": "1"})
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    known = owner.versions()[-1]
    owner.publish({"a": None, "b": "2"})
    owner.purge_tombstones()
    whole = owner.delta(known)
    assert whole.reset
    assert whole.from_version == 0
    state.apply([whole], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert set(state.table.states[slot]) == {"STATUS", "b"}


def alive_observer(owner: Owner) -> tuple[ClusterState, int]:
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, owner.generation, 2)
    state.drain_events()
    assert state.get_view(slot).alive
    return state, slot


def test_up_only_after_an_echo() -> None:
    owner = Owner()
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    assert [type(event) for event in state.drain_events()] == [EndpointJoined]
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    assert state.probe_candidates().tolist() == [slot]
    state.mark_probe_sent(slot)
    assert state.probe_candidates().tolist() == [], "one ECHO at a time"
    state.handle_probe_failure(slot, owner.generation)
    assert state.probe_candidates().tolist() == [], "once in each round"
    state.table.probed_this_round[:] = False
    assert state.probe_candidates().tolist() == [slot], "a failed ECHO is tried again"
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, owner.generation, 2)
    assert [type(event) for event in state.drain_events()] == [EndpointAlive]


def test_an_echo_of_an_older_generation_proves_nothing() -> None:
    owner = Owner()
    state = observer()
    state.apply([owner.delta(0)], OWNER)
    slot = state.table.find_slot(OWNER)
    assert slot is not None
    asked = owner.generation
    state.mark_probe_sent(slot)
    owner.restart()
    state.apply([owner.delta(0)], OWNER)
    state.handle_probe_reply(slot, asked, 99)
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, asked, 99)
    assert state.get_view(slot).liveness is Liveness.UNKNOWN
    assert int(state.table.heartbeat[slot]) < 99


def test_restart_of_a_live_endpoint_goes_through_unknown_with_a_new_window() -> None:
    owner = Owner()
    state, slot = alive_observer(owner)
    for second in range(5):
        beat = np.array([owner.tick()])
        state.now = Now(1001.0 + second, WALL)
        state.apply_heartbeats(np.array([slot]), beat, OWNER)
    owner.restart()
    state.now = Now(1010.0, WALL)
    state.apply([owner.delta(0)], OWNER)
    events = state.drain_events()
    assert [type(event) for event in events] == [EndpointRestarted]
    restarted = events[0]
    assert isinstance(restarted, EndpointRestarted)
    assert restarted.old.alive
    assert restarted.new.liveness is Liveness.UNKNOWN
    assert state.detector.windows.sample_counts(np.array([slot]))[0] == 1


def test_shutdown_is_dead_at_once_and_fenced_by_the_generation() -> None:
    owner = Owner()
    state, slot = alive_observer(owner)
    owner.publish({"STATUS": "shutdown,true"})
    last_words = owner.delta(owner.versions()[-2])
    state.apply([last_words], OWNER)
    events = state.drain_events()
    assert [type(event) for event in events] == [StateChanged, EndpointDead]
    dead = events[1]
    assert isinstance(dead, EndpointDead)
    assert dead.reason == "shutdown"
    state.apply([replace(last_words, heartbeat=last_words.heartbeat + 5)], OBSERVER)
    assert state.probe_candidates().tolist() == [], "a stopped generation is not asked for a sign of life"
    owner.restart()
    state.apply([owner.delta(0)], OWNER)
    state.mark_probe_sent(slot)
    state.handle_probe_reply(slot, owner.generation, 1)
    state.drain_events()
    assert state.apply([last_words], OBSERVER) == 0, "a late announcement of the older incarnation"
    assert state.get_view(slot).alive


def check_within_tick(state: ClusterState) -> None:
    """Peers refuse whoever says that a version is later than the heartbeat."""
    slot = state.table.find_slot(OWNER)
    if slot is not None:
        newest = max((value.version for value in state.table.states[slot].values()), default=0)
        assert tick_of(max(newest, int(state.table.states_version[slot]))) <= int(state.table.heartbeat[slot])


@pytest.mark.parametrize("last_word", [format_left_status(WALL), "shutdown,true", format_removed_status("host", WALL)])
def test_what_is_said_after_the_last_word_is_refused_whole(last_word: str) -> None:
    owner = Owner()
    state, _ = alive_observer(owner)
    owner.publish({"STATUS": last_word})
    state.apply([owner.delta(0)], OWNER)
    before = contents(state)
    owner.publish({"late": "value"})
    for late in (owner.delta(owner.versions()[-2]), owner.delta(0), replace(owner.delta(0), values=())):
        state.rejected.clear()
        assert state.apply([late], OWNER) == 0
        assert state.rejected == {"after_last_words": 1}
        assert contents(state) == before
        check_within_tick(state)


def test_evidence_tells_path_and_directness() -> None:
    owner = Owner()
    state, slot = alive_observer(owner)
    third = "10.0.0.3:7000"
    state.apply([replace(owner.delta(0), endpoint=third)], third)
    third_slot = state.table.find_slot(third)
    state.now = Now(1001.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([7]), third)
    table = state.table
    assert (table.received_at[slot], table.heartbeat[slot]) == (1001.0, 7)
    assert table.received_from[slot] == third_slot
    state.now = Now(1002.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([8]), OWNER)
    assert (table.received_from[slot], table.replied_at[slot]) == (-1, 1000.0), "only an answer is direct evidence"
    state.now = Now(1003.0, WALL)
    state.apply_heartbeats(np.array([slot]), np.array([8]), OWNER)
    assert table.received_at[slot] == 1002.0, "a repeated heartbeat is no evidence"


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
@pytest.mark.parametrize("known", [False, True])
def test_what_the_wall_clock_refutes_changes_nothing(changes: dict[str, int], reason: str | None, known: bool) -> None:
    owner = Owner()
    state = observer()
    if known:
        state.apply([owner.delta(0)], OWNER)
    before = contents(state)
    message = replace(owner.delta(0), **{"generation": GENERATION, **changes})  # type: ignore[arg-type]
    state.apply([message], OWNER)
    if reason is not None:
        assert contents(state) == before
        assert state.rejected == {reason: 1}
    else:
        assert not state.rejected


def test_nobody_else_writes_the_local_row() -> None:
    state = observer()
    forged = EndpointState(OBSERVER, GENERATION + 5, 1000, 99, 0, 16, (("STATUS", VersionedValue(16, "LEFT")),))
    assert state.apply([forged], OWNER) == 0
    assert int(state.table.generation[state.local_slot]) == GENERATION
    with pytest.raises(ValueError, match="must be higher"):
        state.start_generation(GENERATION, 1000)
    state.publish({"a": "1"}, 32, {})
    with pytest.raises(ValueError, match="must be higher"):
        state.publish({"a": "2"}, 32, {})


def test_views_do_not_change_afterwards() -> None:
    owner = Owner()
    state, slot = alive_observer(owner)
    before = state.get_view(slot)
    owner.publish({"a": "1", "STATUS": None})
    state.apply([owner.delta(0)], OWNER)
    assert before.status == "NORMAL"
    assert before.get("a") is None
    assert state.get_view(slot).status == "", "a tombstone is not shown"
    with pytest.raises(TypeError):
        state.get_view(slot).states["a"] = VersionedValue(1, "x")  # type: ignore[index]
