"""Monitors: who looks after whom, and that nobody is convicted for the fault of a link or of an observer."""

from __future__ import annotations

import numpy as np
import pytest
from engine_cluster import Cluster

from gossiper.core.effects import ConnectionEnded, RequestReceived, Send, TimerDue
from gossiper.core.events import EndpointDead
from gossiper.core.liveness.local_health import SCORE_MAX, LocalHealth
from gossiper.core.liveness.monitors import OBSERVERS_MAX, MonitorPolicy
from gossiper.core.messages import GossipDigestAck2, GossipDigestSyn, Sender, Suspicion

A, B, C = (f"10.0.0.{number}:7000" for number in range(3))


def monitored(size: int, policy: MonitorPolicy | None = None) -> Cluster:
    """A cluster that has settled, with monitors."""
    cluster = Cluster(size, monitor_policy=policy or MonitorPolicy())
    cluster.run(12)
    assert all(view[1] == "alive" for engine in cluster.engines for view in cluster.view(engine).values())
    return cluster


def deaths(cluster: Cluster) -> list[tuple[str, EndpointDead]]:
    """Who holds whom for dead."""
    told = [(observer, event) for observer, events in cluster.events.items() for event in events]
    return [(observer, event) for observer, event in told if isinstance(event, EndpointDead)]


# -- who looks after whom ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 3, 4, 32])
@pytest.mark.parametrize("size", [2, 5, 20])
def test_everybody_is_looked_after_by_as_many_as_wanted_and_all_agree_who_they_are(size: int, count: int) -> None:
    cluster = monitored(size, MonitorPolicy(count=count))
    for name, engine in cluster.engines.items():
        state = engine.state
        slot = state.table.find_slot(name)
        assert slot is not None
        looking = [
            other
            for other, observer in cluster.engines.items()
            if observer.state.table.find_slot(name) in observer.monitors.targets
        ]
        assert len(looking) == min(count, size - 1)
        for observer in cluster.engines.values():
            known = observer.state.table.find_slot(name)
            assert known is not None
            assert sorted(observer.monitors.find_monitors(known)) == sorted(looking)


def test_of_two_neighbours_only_one_calls() -> None:
    cluster = monitored(20)
    cluster.sent.clear()
    cluster.run(20)
    assert 2 * 20 * 20 <= cluster.sent["EchoRequest"] <= 2.2 * 20 * 20


# -- convictions ------------------------------------------------------------------------------------------------------


def test_a_monitor_is_no_more_patient_in_its_first_seconds() -> None:
    """When it was given the endpoint says nothing about the rhythm of its answers."""
    cluster = monitored(6)
    monitors = [engine.monitors for engine in cluster.engines.values()]
    patience = [seconds for one in monitors for seconds in one.timeout_seconds(np.array([*one.targets]))]
    assert len(patience) == 24
    assert max(patience) < 4.8


@pytest.mark.parametrize(("size", "agreeing"), [(2, 1), (3, 2), (4, 3), (12, 3)])
def test_a_crash_is_known_to_all_within_five_seconds_and_agreed_upon(size: int, agreeing: int) -> None:
    cluster = monitored(size)
    del cluster.engines[C if size > 2 else B]
    cluster.run(5)
    dead = deaths(cluster)
    assert sorted(observer for observer, _ in dead) == sorted(cluster.engines)
    assert all(len(event.observers) >= agreeing for _, event in dead)


@pytest.mark.parametrize("size", [2, 3, 12])
def test_a_process_that_ended_is_known_to_all_sooner_than_a_host(size: int) -> None:
    cluster = monitored(size)
    killed = C if size > 2 else B
    cluster.kill(killed)
    cluster.run(3)
    assert sorted(observer for observer, _ in deaths(cluster)) == sorted(cluster.engines)


def kill_and_reset(cluster: Cluster, killed: str) -> None:
    """End a process, and with it its connections."""
    cluster.kill(killed)
    for observer in cluster.engines:
        cluster.do(observer, ConnectionEnded(killed))


@pytest.mark.parametrize("size", [2, 3, 20])
def test_a_process_whose_connections_end_is_known_to_all_within_a_second(size: int) -> None:
    cluster = monitored(size)
    cluster.sent.clear()
    kill_and_reset(cluster, B)
    cluster.advance_time(0.9)
    assert sorted(observer for observer, _ in deaths(cluster)) == sorted(cluster.engines)
    assert cluster.sent["GossipDigestAck2"] <= 7 * size, "the suspicions travel together"


def test_a_monitor_that_is_always_called_knows_the_last_heartbeat_without_digests() -> None:
    """With an old one in its suspicion, whoever knows a newer one would take the endpoint for alive."""
    cluster = monitored(12)
    cluster.lost.add(GossipDigestSyn)
    cluster.run(5)
    cluster.effects.clear()
    last_heartbeat = cluster.engines[B].heartbeat
    kill_and_reset(cluster, B)
    cluster.advance_time(0.9)
    told = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    words = [word for message in told if isinstance(message, GossipDigestAck2) for word in message.suspicions]
    assert min(word.heartbeat for word in words) >= last_heartbeat - 1


def test_a_connection_that_ends_while_the_process_lives_costs_one_echo() -> None:
    cluster = monitored(3)
    cluster.sent.clear()
    cluster.do(A, ConnectionEnded(B))
    assert cluster.sent == {"EchoRequest": 1}
    cluster.run(5)
    assert "EndpointSuspected" not in cluster.kinds(A, B)


@pytest.mark.parametrize("seconds", [0.1, 0.5, 0.74])
def test_a_process_that_is_back_at_once_was_never_dead(seconds: float) -> None:
    cluster = monitored(12)
    kill_and_reset(cluster, C)
    cluster.advance_time(seconds)
    cluster.refused.clear()
    cluster.add(C)
    cluster.run(5)
    assert cluster.converged()
    for observer in cluster.engines.keys() - {C}:
        assert cluster.kinds(observer, C)[-2:] == ["EndpointRestarted", "EndpointAlive"]
        assert "EndpointDead" not in cluster.kinds(observer, C)


@pytest.mark.parametrize("size", [2, 3])
def test_a_firewall_that_refuses_in_one_direction_convicts_nobody(size: int) -> None:
    cluster = monitored(size)
    cluster.refused |= {(other, B) for other in cluster.engines}
    cluster.run(40)
    assert not deaths(cluster)


def test_a_firewall_between_two_members_makes_no_suspects() -> None:
    cluster = monitored(4)
    cluster.refused |= {(A, B), (B, A)}
    cluster.run(20)
    assert not [name for name in cluster.engines for one in (A, B) if "EndpointSuspected" in cluster.kinds(name, one)]


@pytest.mark.parametrize("links", [[(A, C)], [(C, A)], [(A, C), (C, A)]], ids=["one way", "the other way", "both"])
@pytest.mark.parametrize("size", [3, 12])
def test_a_bad_link_convicts_nobody(size: int, links: list[tuple[str, str]]) -> None:
    cluster = monitored(size)
    cluster.cut.update(links)
    cluster.run(40)
    assert not deaths(cluster)


def test_where_a_third_dies_at_once_those_without_monitors_are_not_late_by_another_silence() -> None:
    """Who takes over from dead monitors knows how long the endpoint has been silent."""
    cluster = monitored(30)
    for name in list(cluster.engines)[::3]:
        del cluster.engines[name]
    cluster.run(9)
    assert len(deaths(cluster)) == 20 * 10


def test_an_observer_that_gets_no_answers_convicts_nobody() -> None:
    cluster = monitored(12)
    cluster.cut.update((other, A) for other in cluster.engines if other != A)
    cluster.run(20)
    assert not [event for observer, event in deaths(cluster) if observer != A and event.endpoint != A]


def test_an_observer_that_stood_still_convicts_nobody() -> None:
    cluster = monitored(6)
    for seconds in (1, 10, 60):
        sleeper = cluster.engines.pop(A)
        timers = [timer for timer in cluster.timers if timer[1] == A]
        cluster.timers = [timer for timer in cluster.timers if timer[1] != A]
        cluster.run(seconds)
        cluster.engines[A] = sleeper
        cluster.events[A].clear()
        cluster.timers += timers
        cluster.do(A, TimerDue())
        cluster.run(10)
        assert not [event for observer, event in deaths(cluster) if observer == A]
        assert sleeper.monitors.health.paused_seconds >= seconds - 1


def test_of_a_cluster_cut_in_two_each_side_convicts_the_other_and_takes_it_back() -> None:
    cluster = monitored(9)
    links = {(one, other) for one in cluster.engines for other in cluster.engines if one < "10.0.0.4" <= other}
    links |= {(other, one) for one, other in links}
    cluster.cut |= links
    cluster.run(25)
    assert all(cluster.view(one)[other][1] == "down" for one, other in links)
    cluster.cut.clear()
    cluster.run(10)
    assert cluster.converged()


def test_a_majority_can_be_asked_for() -> None:
    cluster = monitored(5, MonitorPolicy(majority=True))
    lonely = {(A, other) for other in cluster.engines if other != A}
    cluster.cut |= lonely | {(other, one) for one, other in lonely}
    cluster.run(15)
    assert {view[1] for name, view in cluster.view(A).items() if name != A} == {"suspect"}, "the smaller side may not"
    assert {cluster.view(other)[A][1] for other in cluster.engines if other != A} == {"down"}


# -- suspicions --------------------------------------------------------------------------------------------------------


def suspicion(cluster: Cluster, endpoint: str, observer: str, generation: int | None = None) -> GossipDigestAck2:
    """Said after some silence."""
    engine = cluster.engines[endpoint]
    said = Suspicion(endpoint, generation or engine.generation, engine.heartbeat - 4, observer)
    return GossipDigestAck2(Sender("test", 1, observer, cluster.engines[observer].generation), (), suspicions=(said,))


def test_who_has_heard_from_the_suspect_says_so_and_the_suspect_itself_does() -> None:
    cluster = monitored(6)
    for receiver in (A, C):
        heard = cluster.engines[B].state.table.received_at.copy()
        cluster.run(0)
        cluster.time += 0.5
        cluster.do(receiver, RequestReceived(suspicion(cluster, C, B)))
        slot = cluster.engines[B].state.table.find_slot(C)
        assert cluster.view(receiver)[C][1] == "alive"
        assert slot is not None
        assert cluster.engines[B].state.table.received_at[slot] >= heard[slot]
    assert cluster.engines[B].state.table.heartbeat[slot] == cluster.engines[C].heartbeat, "it said a new heartbeat"


def test_words_of_another_generation_or_of_strangers_change_nothing() -> None:
    cluster = monitored(4)
    cluster.time += 3.5  # nobody has heard anything fresh
    observer = cluster.engines[A]
    observer.handle(RequestReceived(suspicion(cluster, C, B, generation=5)), cluster.now)
    assert cluster.view(A)[C][1] == "alive"
    engine = cluster.engines[C]
    said = tuple(Suspicion(C, engine.generation, 1, f"10.9.9.{n}:7000") for n in range(5))
    message = GossipDigestAck2(Sender("test", 1, B, cluster.engines[B].generation), (), 1, said)
    observer.handle(RequestReceived(message), cluster.now)
    assert cluster.view(A)[C][1] == "suspect", "five observers that nobody knows are no agreement"


@pytest.mark.parametrize(("ahead", "verdict"), [(1, "down"), (2, "alive")])
def test_a_heartbeat_that_was_on_its_way_at_the_end_refutes_nobody(ahead: int, verdict: str) -> None:
    cluster = monitored(6)
    observer, dead = cluster.engines[A], cluster.engines[C]
    table = observer.state.table
    slot = table.find_slot(C)
    assert slot is not None
    del cluster.engines[C]
    cluster.run(3)
    table.replied_at[slot] = cluster.now.monotonic - 3.5
    # It came late, and how late is not known.
    table.heartbeat[slot] = dead.heartbeat + ahead
    table.generated_at[slot] = cluster.now.monotonic - 1.0
    said = tuple(Suspicion(C, dead.generation, dead.heartbeat, one) for one in cluster.engines if one != A)
    message = GossipDigestAck2(Sender("test", 1, B, cluster.engines[B].generation), (), 1, said)
    observer.handle(RequestReceived(message), cluster.now)
    assert cluster.view(A)[C][1] == verdict


def test_suspicions_are_bounded() -> None:
    cluster = monitored(3)
    cluster.time += 3.5  # nobody has heard anything fresh
    monitors, generation = cluster.engines[A].monitors, cluster.engines[C].generation
    said = tuple(Suspicion(C, generation, 1, f"{n}:7000") for n in range(OBSERVERS_MAX + 3))
    message = GossipDigestAck2(Sender("test", 1, B, 1), (), 1, said)
    cluster.engines[A].handle(RequestReceived(message), cluster.now)
    assert len(monitors.get_suspicions(C)) == OBSERVERS_MAX


# -- local health ------------------------------------------------------------------------------------------------------


def test_a_sick_observer_gives_others_more_time_until_it_is_well_again() -> None:
    health = LocalHealth(1.0)
    assert not health.record_delay(0.9, 1.0)
    assert health.multiplier == 1.0
    assert [health.record_delay(1.7, now) for now in (2.0, 2.05, 2.1)] == [False] * 3
    assert health.score == 1, "one timer that is late counts once"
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
