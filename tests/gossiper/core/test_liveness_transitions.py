"""Checks that every change of liveness goes through ``LIVENESS_TRANSITIONS``."""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

import pytest

from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.messages import LIVENESS_TRANSITIONS, EchoReply, EndpointState, Liveness, Sender, VersionedValue
from gossiper.core.state import ClusterState
from gossiper.core.table import LIVENESS, EndpointTable, LivenessCode, LivenessTransitionError
from gossiper.core.versions import Now, version_of

LOCAL, PEER = "127.0.0.1:7000", "127.0.0.2:7000"
PEER_SLOT = 1
WALL = 1_700_000_000.0
GENERATION = int(WALL) - 60
UNKNOWN, ALIVE, SUSPECT, DOWN = Liveness.UNKNOWN, Liveness.ALIVE, Liveness.SUSPECT, Liveness.DOWN

Step = Callable[[ClusterState], None]


def create_state(*steps: Step) -> ClusterState:
    windows = ArrivalWindows(size=10, first_interval_seconds=2.0, interval_seconds_max=2.0)
    detector = PhiAccrualFailureDetector(threshold=8.0, model=ExponentialModel(), windows=windows)
    state = ClusterState(detector, endpoint=LOCAL, cluster_name="test", now=Now(0.0, WALL))
    for step in steps:
        step(state)
    return state


def receive_status(state: ClusterState, status: str, generation: int, heartbeat: int) -> None:
    version = version_of(heartbeat, 0)
    values = (("STATUS", VersionedValue(version, status)),)
    state.apply([EndpointState(PEER, generation, 1000, heartbeat, 0, version, values)], PEER)


def start_local_node(state: ClusterState) -> None:
    state.start_generation(GENERATION, 1000)


def load_from_disk(state: ClusterState) -> None:
    state.restore_peers({PEER: "peer"})


def join(state: ClusterState) -> None:
    receive_status(state, "NORMAL", GENERATION, 1)


def restart(state: ClusterState) -> None:
    receive_status(state, "NORMAL", GENERATION + 2, 1)


def shut_down(state: ClusterState) -> None:
    receive_status(state, "shutdown,true", GENERATION, 2)


def restart_and_shut_down(state: ClusterState) -> None:
    receive_status(state, "shutdown,true", GENERATION + 2, 2)


def reply_to_probe(state: ClusterState) -> None:
    state.handle_probe_reply(PEER_SLOT, EchoReply(Sender("test", 2, PEER, GENERATION), 1))


def suspect(state: ClusterState) -> None:
    state.mark_suspect(PEER_SLOT)


def refute(state: ClusterState) -> None:
    state.clear_suspicion(PEER_SLOT)


def time_out(state: ClusterState) -> None:
    state.now = Now(100.0, WALL + 100.0)
    state.convict_silent()


def free_slot(state: ClusterState) -> None:
    state.table.remove(PEER)


#: The steps that bring the peer into each state.
PATHS: dict[Liveness, tuple[Step, ...]] = {
    UNKNOWN: (join,),
    ALIVE: (join, reply_to_probe),
    SUSPECT: (join, reply_to_probe, suspect),
    DOWN: (join, time_out),
}
#: Each scenario consists of an edge, the steps that lead to its start, and the step that takes it.
SCENARIOS: list[tuple[Liveness, Liveness, tuple[Step, ...], Step]] = [
    (UNKNOWN, ALIVE, (), start_local_node),
    (UNKNOWN, DOWN, (), load_from_disk),
    (ALIVE, SUSPECT, PATHS[ALIVE], suspect),
    (SUSPECT, ALIVE, PATHS[SUSPECT], refute),
    *((old, ALIVE, PATHS[old], reply_to_probe) for old in (UNKNOWN, DOWN)),
    *(
        (old, DOWN, PATHS[old], step)
        for old in (UNKNOWN, ALIVE, SUSPECT)
        for step in (time_out, shut_down, restart_and_shut_down)
    ),
    *((old, UNKNOWN, PATHS[old], step) for old in (ALIVE, SUSPECT, DOWN) for step in (restart, free_slot)),
]
EDGES = {(old, new) for old, targets in LIVENESS_TRANSITIONS.items() for new in targets}


def test_every_edge_has_a_scenario() -> None:
    assert {(old, new) for old, new, _, _ in SCENARIOS} == EDGES


@pytest.mark.parametrize(("old", "new", "path", "step"), SCENARIOS)
def test_removing_an_edge_breaks_the_scenario_that_uses_it(
    old: Liveness, new: Liveness, path: tuple[Step, ...], step: Step, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = create_state(*path, step)
    assert LIVENESS[state.table.liveness[state.local_slot if step is start_local_node else PEER_SLOT]] is new

    state = create_state(*path)
    transitions = {**LIVENESS_TRANSITIONS, old: LIVENESS_TRANSITIONS[old] - {new}}
    monkeypatch.setattr("gossiper.core.table.LIVENESS_TRANSITIONS", transitions)
    with pytest.raises(LivenessTransitionError, match=str(new)):
        step(state)


@pytest.mark.parametrize(("old", "new"), sorted(set(permutations(Liveness, 2)) - EDGES))
def test_unlisted_transition_is_rejected(old: Liveness, new: Liveness) -> None:
    table = create_state(*PATHS[old]).table
    with pytest.raises(LivenessTransitionError, match=PEER):
        table.set_liveness(PEER_SLOT, LIVENESS.index(new))
    assert LIVENESS[table.liveness[PEER_SLOT]] is old


@pytest.mark.parametrize("old", PATHS)
@pytest.mark.parametrize(
    "step", [join, restart, shut_down, restart_and_shut_down, reply_to_probe, suspect, refute, time_out, free_slot]
)
def test_no_step_makes_an_unlisted_transition(old: Liveness, step: Step) -> None:
    new = LIVENESS[create_state(*PATHS[old], step).table.liveness[PEER_SLOT]]
    assert new is old or (old, new) in EDGES


def test_liveness_column_stays_read_only() -> None:
    def assert_read_only() -> None:
        with pytest.raises(ValueError, match="read-only"):
            table.liveness[:] = LivenessCode.SUSPECT

    table = EndpointTable()
    assert_read_only()
    slot = table.add(PEER)
    table.set_liveness(slot, LivenessCode.ALIVE)
    assert_read_only()
    for port in range(table.capacity):  # Adding this many endpoints reallocates the columns.
        table.add(f"127.0.0.3:{port}")
    assert_read_only()
    assert table.liveness[slot] == LivenessCode.ALIVE
    table.remove(PEER)
    assert_read_only()
    assert table.liveness[table.add(LOCAL)] == LivenessCode.UNKNOWN
