"""Tests that monitors are assigned correctly and that a faulty link or observer cannot convict a healthy node."""

from __future__ import annotations

import numpy as np
import pytest
from engine_cluster import Cluster

from gossiper.core.effects import ConnectionLost, RequestReceived, Send, TimerDue
from gossiper.core.events import EndpointDead
from gossiper.core.liveness.local_health import SCORE_MAX, LocalHealth
from gossiper.core.liveness.monitors import OBSERVERS_MAX, MonitorPolicy
from gossiper.core.messages import GossipDigestAck2, GossipDigestSyn, Sender, Suspicion

A, B, C = (f"10.0.0.{number}:7000" for number in range(3))


def make_monitored_cluster(size: int, policy: MonitorPolicy | None = None) -> Cluster:
    """Return a converged cluster that uses monitors."""
    cluster = Cluster(size, monitor_policy=policy or MonitorPolicy())
    cluster.run(12)
    assert all(view[1] == "alive" for engine in cluster.engines for view in cluster.get_view(engine).values())
    return cluster


def get_convictions(cluster: Cluster) -> list[tuple[str, EndpointDead]]:
    """Return every EndpointDead event, paired with the node that emitted it."""
    observed_events = [(observer, event) for observer, events in cluster.events.items() for event in events]
    return [(observer, event) for observer, event in observed_events if isinstance(event, EndpointDead)]


# -- monitor assignment -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 3, 4, 32])
@pytest.mark.parametrize("size", [2, 5, 20])
def test_nodes_agree_on_configured_number_of_monitors(size: int, count: int) -> None:
    cluster = make_monitored_cluster(size, MonitorPolicy(count=count))
    for name, engine in cluster.engines.items():
        state = engine.state
        slot = state.table.find_slot(name)
        assert slot is not None
        monitor_endpoints = [
            other
            for other, observer in cluster.engines.items()
            if observer.state.table.find_slot(name) in observer.monitors.targets
        ]
        assert len(monitor_endpoints) == min(count, size - 1)
        for observer in cluster.engines.values():
            target_slot = observer.state.table.find_slot(name)
            assert target_slot is not None
            assert sorted(observer.monitors.find_monitors(target_slot)) == sorted(monitor_endpoints)


def test_only_one_of_two_mutual_monitors_sends_probes() -> None:
    cluster = make_monitored_cluster(20)
    cluster.sent_counts.clear()
    cluster.run(20)
    assert 2 * 20 * 20 <= cluster.sent_counts["EchoRequest"] <= 2.2 * 20 * 20


# -- convictions ------------------------------------------------------------------------------------------------------


def test_new_monitor_uses_normal_timeout() -> None:
    """A new monitor does not count the time since the assignment as an interval between the target's replies."""
    cluster = make_monitored_cluster(6)
    monitors = [engine.monitors for engine in cluster.engines.values()]
    timeouts = [seconds for monitor in monitors for seconds in monitor.timeout_seconds(np.array([*monitor.targets]))]
    assert len(timeouts) == 24
    assert max(timeouts) < 4.8


@pytest.mark.parametrize(("size", "quorum"), [(2, 1), (3, 2), (4, 3), (12, 3)])
def test_crash_is_agreed_on_by_all_within_five_seconds(size: int, quorum: int) -> None:
    cluster = make_monitored_cluster(size)
    del cluster.engines[C if size > 2 else B]
    cluster.run(5)
    convictions = get_convictions(cluster)
    assert sorted(observer for observer, _ in convictions) == sorted(cluster.engines)
    assert all(len(event.observers) >= quorum for _, event in convictions)


@pytest.mark.parametrize("size", [2, 3, 12])
def test_killed_process_is_detected_faster_than_dead_host(size: int) -> None:
    cluster = make_monitored_cluster(size)
    victim = C if size > 2 else B
    cluster.kill(victim)
    cluster.run(3)
    assert sorted(observer for observer, _ in get_convictions(cluster)) == sorted(cluster.engines)


def kill_and_reset(cluster: Cluster, victim: str) -> None:
    """Kill a process and close all connections to it."""
    cluster.kill(victim)
    for observer in cluster.engines:
        cluster.dispatch(observer, ConnectionLost(victim))


@pytest.mark.parametrize("size", [2, 3, 20])
def test_closed_connections_reveal_crash_within_one_second(size: int) -> None:
    cluster = make_monitored_cluster(size)
    cluster.sent_counts.clear()
    kill_and_reset(cluster, B)
    cluster.advance_time(0.9)
    assert sorted(observer for observer, _ in get_convictions(cluster)) == sorted(cluster.engines)
    assert cluster.sent_counts["GossipDigestAck2"] <= 7 * size, "suspicions should be batched"


def test_passive_monitor_learns_latest_heartbeat_without_digests() -> None:
    """A passive monitor tracks its target's latest heartbeat, because peers ignore suspicions that cite an old one."""
    cluster = make_monitored_cluster(12)
    cluster.dropped_request_types.add(GossipDigestSyn)
    cluster.run(5)
    cluster.effects.clear()
    last_heartbeat = cluster.engines[B].heartbeat
    kill_and_reset(cluster, B)
    cluster.advance_time(0.9)
    requests = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    suspicions = [
        suspicion for message in requests if isinstance(message, GossipDigestAck2) for suspicion in message.suspicions
    ]
    assert min(suspicion.heartbeat for suspicion in suspicions) >= last_heartbeat - 1


def test_closed_connection_to_live_process_costs_one_probe() -> None:
    cluster = make_monitored_cluster(3)
    cluster.sent_counts.clear()
    cluster.dispatch(A, ConnectionLost(B))
    assert cluster.sent_counts == {"EchoRequest": 1}
    cluster.run(5)
    assert "EndpointSuspected" not in cluster.get_event_names(A, B)


@pytest.mark.parametrize("seconds", [0.1, 0.5, 0.74])
def test_quickly_restarted_process_is_never_marked_down(seconds: float) -> None:
    cluster = make_monitored_cluster(12)
    kill_and_reset(cluster, C)
    cluster.advance_time(seconds)
    cluster.refused_links.clear()
    cluster.add(C)
    cluster.run(5)
    assert cluster.is_converged()
    for observer in cluster.engines.keys() - {C}:
        assert cluster.get_event_names(observer, C)[-2:] == ["EndpointRestarted", "EndpointAlive"]
        assert "EndpointDead" not in cluster.get_event_names(observer, C)


@pytest.mark.parametrize("size", [2, 3])
def test_one_way_firewall_causes_no_conviction(size: int) -> None:
    cluster = make_monitored_cluster(size)
    cluster.refused_links |= {(other, B) for other in cluster.engines}
    cluster.run(40)
    assert not get_convictions(cluster)


def test_firewall_between_two_members_causes_no_suspicion() -> None:
    cluster = make_monitored_cluster(4)
    cluster.refused_links |= {(A, B), (B, A)}
    cluster.run(20)
    assert not [
        name
        for name in cluster.engines
        for endpoint in (A, B)
        if "EndpointSuspected" in cluster.get_event_names(name, endpoint)
    ]


@pytest.mark.parametrize("links", [[(A, C)], [(C, A)], [(A, C), (C, A)]], ids=["outgoing", "incoming", "both"])
@pytest.mark.parametrize("size", [3, 12])
def test_broken_link_causes_no_conviction(size: int, links: list[tuple[str, str]]) -> None:
    cluster = make_monitored_cluster(size)
    cluster.cut_links.update(links)
    cluster.run(40)
    assert not get_convictions(cluster)


def test_mass_failure_detection_is_not_delayed_by_dead_monitors() -> None:
    """A node that takes over from a dead monitor already knows how long the target has been silent."""
    cluster = make_monitored_cluster(30)
    for name in list(cluster.engines)[::3]:
        del cluster.engines[name]
    cluster.run(9)
    assert len(get_convictions(cluster)) == 20 * 10


def test_observer_without_replies_causes_no_conviction_elsewhere() -> None:
    cluster = make_monitored_cluster(12)
    cluster.cut_links.update((other, A) for other in cluster.engines if other != A)
    cluster.run(20)
    assert not [event for observer, event in get_convictions(cluster) if observer != A and event.endpoint != A]


def test_paused_observer_convicts_no_peer() -> None:
    cluster = make_monitored_cluster(6)
    for seconds in (1, 10, 60):
        paused_engine = cluster.engines.pop(A)
        timers = [timer for timer in cluster.timers if timer[1] == A]
        cluster.timers = [timer for timer in cluster.timers if timer[1] != A]
        cluster.run(seconds)
        cluster.engines[A] = paused_engine
        cluster.events[A].clear()
        cluster.timers += timers
        cluster.dispatch(A, TimerDue())
        cluster.run(10)
        assert not [event for observer, event in get_convictions(cluster) if observer == A]
        assert paused_engine.monitors.health.paused_seconds >= seconds - 1


def test_partitions_convict_each_other_and_recover() -> None:
    cluster = make_monitored_cluster(9)
    links = {
        (source, target) for source in cluster.engines for target in cluster.engines if source < "10.0.0.4" <= target
    }
    links |= {(target, source) for source, target in links}
    cluster.cut_links |= links
    cluster.run(25)
    assert all(cluster.get_view(source)[target][1] == "down" for source, target in links)
    cluster.cut_links.clear()
    cluster.run(10)
    assert cluster.is_converged()


def test_majority_policy_prevents_conviction_by_minority() -> None:
    cluster = make_monitored_cluster(5, MonitorPolicy(majority=True))
    outgoing_links = {(A, other) for other in cluster.engines if other != A}
    cluster.cut_links |= outgoing_links | {(target, source) for source, target in outgoing_links}
    cluster.run(15)
    assert {view[1] for name, view in cluster.get_view(A).items() if name != A} == {"suspect"}, (
        "a minority must not convict"
    )
    assert {cluster.get_view(other)[A][1] for other in cluster.engines if other != A} == {"down"}


# -- suspicions --------------------------------------------------------------------------------------------------------


def make_suspicion_rumour(
    cluster: Cluster, endpoint: str, observer: str, generation: int | None = None
) -> GossipDigestAck2:
    """Return a rumour in which ``observer`` suspects ``endpoint``, based on a heartbeat that is four ticks old."""
    engine = cluster.engines[endpoint]
    suspicion = Suspicion(endpoint, generation or engine.generation, engine.heartbeat - 4, observer)
    return GossipDigestAck2(
        Sender("test", 1, observer, cluster.engines[observer].generation), (), suspicions=(suspicion,)
    )


def test_suspicion_is_refuted_by_witness_and_by_suspect() -> None:
    cluster = make_monitored_cluster(6)
    for receiver in (A, C):
        previous_received_at = cluster.engines[B].state.table.received_at.copy()
        cluster.run(0)
        cluster.time += 0.5
        cluster.dispatch(receiver, RequestReceived(make_suspicion_rumour(cluster, C, B)))
        slot = cluster.engines[B].state.table.find_slot(C)
        assert cluster.get_view(receiver)[C][1] == "alive"
        assert slot is not None
        assert cluster.engines[B].state.table.received_at[slot] >= previous_received_at[slot]
    assert cluster.engines[B].state.table.heartbeat[slot] == cluster.engines[C].heartbeat, (
        "C should have sent its heartbeat"
    )


def test_suspicions_of_other_generation_or_unknown_observers_do_not_convict() -> None:
    cluster = make_monitored_cluster(4)
    cluster.time += 3.5  # No node has a recent heartbeat.
    observer = cluster.engines[A]
    observer.handle(RequestReceived(make_suspicion_rumour(cluster, C, B, generation=5)), cluster.now)
    assert cluster.get_view(A)[C][1] == "alive"
    engine = cluster.engines[C]
    suspicions = tuple(Suspicion(C, engine.generation, 1, f"10.9.9.{n}:7000") for n in range(5))
    message = GossipDigestAck2(Sender("test", 1, B, cluster.engines[B].generation), (), 1, suspicions)
    observer.handle(RequestReceived(message), cluster.now)
    assert cluster.get_view(A)[C][1] == "suspect", "unknown observers should not count toward the quorum"


@pytest.mark.parametrize(("ahead", "verdict"), [(1, "down"), (2, "alive")])
def test_heartbeat_in_flight_at_crash_does_not_refute_suspicion(ahead: int, verdict: str) -> None:
    cluster = make_monitored_cluster(6)
    observer, victim = cluster.engines[A], cluster.engines[C]
    table = observer.state.table
    slot = table.find_slot(C)
    assert slot is not None
    del cluster.engines[C]
    cluster.run(3)
    table.replied_at[slot] = cluster.now.monotonic - 3.5
    # The heartbeat arrived with an unknown delay.
    table.heartbeat[slot] = victim.heartbeat + ahead
    table.generated_at[slot] = cluster.now.monotonic - 1.0
    suspicions = tuple(
        Suspicion(C, victim.generation, victim.heartbeat, endpoint) for endpoint in cluster.engines if endpoint != A
    )
    message = GossipDigestAck2(Sender("test", 1, B, cluster.engines[B].generation), (), 1, suspicions)
    observer.handle(RequestReceived(message), cluster.now)
    assert cluster.get_view(A)[C][1] == verdict


def test_suspicions_are_bounded() -> None:
    cluster = make_monitored_cluster(3)
    cluster.time += 3.5  # No node has a recent heartbeat.
    monitors, generation = cluster.engines[A].monitors, cluster.engines[C].generation
    suspicions = tuple(Suspicion(C, generation, 1, f"{n}:7000") for n in range(OBSERVERS_MAX + 3))
    message = GossipDigestAck2(Sender("test", 1, B, 1), (), 1, suspicions)
    cluster.engines[A].handle(RequestReceived(message), cluster.now)
    assert len(monitors.get_suspicions(C)) == OBSERVERS_MAX


# -- local health ------------------------------------------------------------------------------------------------------


def test_unhealthy_observer_extends_timeouts_until_it_recovers() -> None:
    health = LocalHealth(1.0)
    assert not health.record_delay(0.9, 1.0)
    assert health.multiplier == 1.0
    assert [health.record_delay(1.7, now) for now in (2.0, 2.05, 2.1)] == [False] * 3
    assert health.score == 1, "one late timer should count only once"
    assert health.record_delay(4.0, 9.0)
    assert (health.resumed_at, health.score) == (9.0, 2)
    assert health.paused_seconds_since(np.array([3.0, 9.5])).tolist() == [5.0, 0.0]
    for _ in range(20):
        health.finish_interval(reply_count=1, target_count=5)
    assert health.score == SCORE_MAX
    assert "4 of 5" in health.reason
    for _ in range(SCORE_MAX):
        health.finish_interval(reply_count=5, target_count=5)
    assert health.multiplier == 1.0
