"""Tests that ``TRANSITIONS`` has no unused row, and that no other module changes the liveness of a member."""

import ast
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

import pytest
from engine_cluster import Cluster, make_converged_cluster, make_monitored_cluster

import gossiper
from gossiper.core.detection.watches import WATCH_HEARTBEATS
from gossiper.core.model.effects import ShutdownRequested
from gossiper.core.model.member import LivenessState, Member
from gossiper.core.model.messages import EchoRequest, Suspicion, WatchRequest
from gossiper.core.state import liveness
from gossiper.core.state.liveness import TRANSITIONS, PeerLiveness, Trigger

A, B, NEWCOMER = "10.0.0.0:7000", "10.0.0.1:7000", "10.0.1.1:7000"


def cut_off(cluster: Cluster, rounds: int, healed_rounds: int) -> None:
    cluster.isolate(B)
    cluster.run(rounds)
    cluster.cut_links.clear()
    cluster.run(healed_rounds)


def flap(cluster: Cluster) -> None:
    """Let a member pass a probation, and then start another."""
    cut_off(cluster, 20, 4)
    cut_off(cluster, 20, 14)
    cut_off(cluster, 20, 4)


def interrupt_probation(cluster: Cluster) -> None:
    flap(cluster)
    cut_off(cluster, 3, 0)


def lose_votes(cluster: Cluster) -> None:
    cluster.dropped_request_types.add(Suspicion)
    cut_off(cluster, 8, 0)


def refuse_calls(cluster: Cluster) -> None:
    """Make the monitors suspect a member that can still call them."""
    cluster.dropped_request_types.add(Suspicion)
    cluster.refused_links |= {(other, B) for other in cluster.engines}
    cluster.run(WATCH_HEARTBEATS + 2)


def recover_from_suspicion(cluster: Cluster) -> None:
    lose_votes(cluster)
    cluster.run(3)


def stop_while_suspecting(cluster: Cluster) -> None:
    lose_votes(cluster)
    for endpoint in list(cluster.engines):
        cluster.dispatch(endpoint, ShutdownRequested())


def stop_while_probing(cluster: Cluster) -> None:
    cut_off(cluster, 3, 0)
    cluster.dispatch(next(watcher for watcher, watched in cluster.streams if watched == B), ShutdownRequested())


def join_after_conviction(cluster: Cluster) -> None:
    cluster.kill(B)
    cluster.run(2)
    cluster.add(NEWCOMER)
    cluster.run(3)


def restart_unreachable(cluster: Cluster) -> None:
    cluster.dropped_request_types |= {EchoRequest, WatchRequest}
    cluster.add(B)
    cluster.run(2)


def die_before_admission(cluster: Cluster) -> None:
    restart_unreachable(cluster)
    cluster.dropped_request_types.clear()
    del cluster.engines[B]
    cluster.run(45)


def shut_down(cluster: Cluster) -> None:
    cluster.dispatch(B, ShutdownRequested())
    cluster.advance_time(0.2)


#: The schedules of faults, each for a healthy cluster with monitors.
SCHEDULES: list[list[Callable[[Cluster], None]]] = [
    [interrupt_probation, shut_down],
    [flap, shut_down],
    [recover_from_suspicion, shut_down],
    [refuse_calls, shut_down],
    [stop_while_suspecting],
    [stop_while_probing, shut_down],
    [join_after_conviction],
    [restart_unreachable, shut_down],
    [die_before_admission],
]


@pytest.mark.slow
def test_schedules_of_faults_reach_every_transition(monkeypatch: pytest.MonkeyPatch) -> None:
    reached_rows: set[tuple[LivenessState, Trigger]] = set()
    apply = PeerLiveness.apply

    def record(self: PeerLiveness, member: Member, trigger: Trigger, observers: tuple[str, ...] = ()) -> None:
        row = (member.state, trigger)
        reached_rows.add(row)
        apply(self, member, trigger, observers)
        assert member.state is (TRANSITIONS[row][0] if row in TRANSITIONS else row[0])

    monkeypatch.setattr(PeerLiveness, "apply", record)
    for steps in SCHEDULES:
        cluster = make_monitored_cluster(6)
        for step in steps:
            step(cluster)
    cut_off(make_converged_cluster(3, failure_detection="heartbeats"), 30, 3)
    assert TRANSITIONS.keys() - reached_rows == set()


def list_written_attributes(path: Path) -> set[str]:
    """Return the attributes that a module assigns on objects other than ``self``."""
    nodes = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Attribute)]
    targets = [node for node in nodes if isinstance(node.ctx, ast.Store)]
    names = {node.attr for node in targets if ast.unparse(node.value) != "self" or path.name == "member.py"}
    # Other classes have an attribute of that name too.
    return names if "LivenessState" in path.read_text() else names - {"state"}


@pytest.mark.slow
def test_only_the_state_machine_assigns_the_liveness_fields() -> None:
    names = [field.name for field in fields(Member)]
    liveness_fields = set(names[names.index("state") : names.index("recovering_since") + 1])
    writers = {
        path: written_fields
        for path in Path(gossiper.__file__).parent.rglob("*.py")
        if (written_fields := liveness_fields & list_written_attributes(path))
    }
    assert writers == {Path(liveness.__file__): liveness_fields}
