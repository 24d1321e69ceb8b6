"""Tests that clusters with monitors detect failures, and that a faulty link or observer convicts no healthy member."""

from itertools import combinations
from random import Random

import pytest
from engine_cluster import Cluster, make_monitored_cluster

from gossiper.core.detection.watches import WATCH_HEARTBEATS
from gossiper.core.model.effects import Publish, Send, ShutdownRequested, TimerDue, Warn, WatchEnded
from gossiper.core.model.messages import Rumour

A, B, C = (f"10.0.0.{number}:7000" for number in range(3))


def list_convicting_nodes(cluster: Cluster) -> list[str]:
    return sorted(observer for observer, _ in cluster.get_convictions())


def find_watcher(cluster: Cluster, endpoint: str) -> str:
    (watcher,) = (source for source, target in cluster.streams if target == endpoint)
    return watcher


# -- a healthy cluster -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [2, 5, 12])
def test_nodes_agree_on_the_monitors_and_the_first_one_watches(size: int) -> None:
    cluster = make_monitored_cluster(size)
    for name in cluster.engines:
        (monitors,) = {
            engine.detection.get_ballot(member).monitors
            for engine in cluster.engines.values()
            for member in engine.state.table
            if member.endpoint == name
        }
        assert len(set(monitors) - {name}) == min(4, size - 1)
        assert monitors[0] == find_watcher(cluster, name)


def test_idle_cluster_only_renews_streams_and_exchanges_digests() -> None:
    cluster = make_monitored_cluster(12)
    cluster.sent_counts.clear()
    cluster.run(2 * WATCH_HEARTBEATS)
    assert cluster.sent_counts.keys() == {"WatchRequest", "GossipDigestSyn"}
    assert cluster.sent_counts["WatchRequest"] == 2 * 12
    assert cluster.sent_counts["GossipDigestSyn"] <= 12 * 30 / 4
    assert not cluster.timers


# -- failures ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("size", "quorum"), [(2, 1), (3, 2), (4, 3), (12, 3)])
def test_dead_host_is_convicted_by_all_within_five_seconds(size: int, quorum: int) -> None:
    cluster = make_monitored_cluster(size)
    del cluster.engines[B]
    cluster.run(4)
    assert not cluster.get_convictions()
    cluster.run(1)
    assert list_convicting_nodes(cluster) == sorted(cluster.engines)
    assert all(len(event.observers) >= quorum for _, event in cluster.get_convictions())


@pytest.mark.parametrize("size", [2, 3, 20])
def test_killed_process_is_convicted_by_all_within_one_second(size: int) -> None:
    cluster = make_monitored_cluster(size)
    cluster.sent_counts.clear()
    cluster.kill(B)
    cluster.advance_time(0.9)
    assert list_convicting_nodes(cluster) == sorted(cluster.engines)
    assert cluster.sent_counts["Rumour"] <= 4 * size
    assert cluster.sent_counts["EchoRequest"] <= 4 * (2 + 4), "only the monitors should probe it and their neighbors"


def test_member_that_takes_no_calls_is_convicted_and_learns_it() -> None:
    cluster = make_monitored_cluster(6)
    cluster.refused_links |= {(other, B) for other in cluster.engines}
    cluster.run(WATCH_HEARTBEATS + 15)
    assert cluster.get_liveness(B) == {"down"}
    assert {event.endpoint for _, event in cluster.get_convictions()} == {B}
    assert list_convicting_nodes(cluster) == sorted(cluster.engines.keys() - {B}), (
        "its heartbeats should not readmit it"
    )
    assert "convicted" in {effect.key for effect in cluster.effects if isinstance(effect, Warn)}
    cluster.refused_links.clear()
    cluster.run(3)
    assert cluster.get_liveness(B) == {"alive"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_members_that_fail_with_their_monitors_are_convicted(seed: int) -> None:
    cluster = make_monitored_cluster(24)
    for name in Random(seed).sample(list(cluster.engines), 12):
        del cluster.engines[name]
    cluster.run(15)
    assert len(cluster.get_convictions()) == 12 * 12
    assert cluster.is_converged()
    assert not any(
        engine.state.peers.investigations or engine.state.overlay.silent for engine in cluster.engines.values()
    )


@pytest.mark.slow
@pytest.mark.parametrize("survivor_count", [1, 2])
def test_last_survivors_convict_all_others(survivor_count: int) -> None:
    cluster = make_monitored_cluster(12)
    for name in list(cluster.engines)[survivor_count:]:
        del cluster.engines[name]
    cluster.run(15)
    assert len(cluster.get_convictions()) == survivor_count * (12 - survivor_count)


@pytest.mark.slow
def test_partitions_convict_each_other_and_recover_without_convicting_their_own_side() -> None:
    cluster = make_monitored_cluster(9)
    cluster.isolate(*list(cluster.engines)[:4])
    links = set(cluster.cut_links)
    cluster.run(15)
    assert all(cluster.get_view(source)[target][1] == "down" for source, target in links)
    cluster.cut_links.clear()
    cluster.run(10)
    assert all(cluster.get_liveness(name) == {"alive"} for name in cluster.engines)
    assert sorted((observer, event.endpoint) for observer, event in cluster.get_convictions()) == sorted(links)


# -- false alarms ------------------------------------------------------------------------------------------------------


def test_broken_stream_from_live_process_costs_one_probe() -> None:
    cluster = make_monitored_cluster(3)
    watcher = find_watcher(cluster, B)
    cluster.sent_counts.clear()
    del cluster.streams[watcher, B]
    cluster.dispatch(watcher, WatchEnded(B, "unavailable"))
    assert cluster.sent_counts == {"EchoRequest": 1}
    cluster.run(6)
    assert find_watcher(cluster, B) == watcher
    assert cluster.sent_counts["EchoRequest"] == 1


@pytest.mark.slow
def test_announced_shutdown_is_not_investigated() -> None:
    cluster = make_monitored_cluster(20)
    cluster.sent_counts.clear()
    cluster.dispatch(B, ShutdownRequested())
    cluster.kill(B)
    cluster.run(6)
    assert {event.reason for _, event in cluster.get_convictions()} == {"shutdown"}
    assert not cluster.sent_counts["EchoRequest"]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.1, 0.5, 0.74])
def test_quickly_restarted_process_is_never_marked_down(seconds: float) -> None:
    cluster = make_monitored_cluster(12)
    cluster.kill(C)
    cluster.advance_time(seconds)
    cluster.refused_links.clear()
    cluster.add(C)
    cluster.run(5)
    assert cluster.is_converged()
    assert not cluster.get_convictions()
    for observer in cluster.engines.keys() - {C}:
        assert cluster.get_event_names(observer, C)[-2:] == ["EndpointRestarted", "EndpointAlive"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut_links", "refused_links"])
@pytest.mark.parametrize("directions", [[1], [-1], [1, -1]], ids=["outgoing", "incoming", "both"])
@pytest.mark.parametrize("size", [3, 12])
def test_broken_link_of_a_watcher_causes_no_suspicion(size: int, directions: list[int], fault: str) -> None:
    cluster = make_monitored_cluster(size)
    link = (find_watcher(cluster, C), C)
    getattr(cluster, fault).update(link[::direction] for direction in directions)
    cluster.run(2 * WATCH_HEARTBEATS)
    assert not any("EndpointSuspected" in cluster.get_event_names(*pair) for pair in (link, link[::-1]))
    assert not cluster.get_convictions()


def test_firewall_between_two_groups_causes_bounded_traffic() -> None:
    """A relay's acknowledgment ends an investigation, which another silent neighbor must not reopen immediately."""
    cluster = make_monitored_cluster(5)
    cluster.refused_links |= {link for pair in combinations((A, B, C), 2) for link in (pair, pair[::-1])}
    cluster.sent_counts.clear()
    cluster.run(2 * WATCH_HEARTBEATS)
    assert not cluster.get_convictions()
    assert cluster.sent_counts["EchoRequest"] < 20 * 30


@pytest.mark.slow
def test_observer_without_replies_causes_no_conviction_elsewhere() -> None:
    cluster = make_monitored_cluster(12)
    cluster.cut_links.update((other, A) for other in cluster.engines if other != A)
    cluster.run(20)
    assert not [event for observer, event in cluster.get_convictions() if A not in (observer, event.endpoint)]


def test_paused_observer_convicts_no_peer_and_is_readmitted() -> None:
    cluster = make_monitored_cluster(6)
    for seconds in (1, 10, 60):
        paused_engine = cluster.engines.pop(A)
        cluster.run(seconds)
        cluster.engines[A] = paused_engine
        cluster.dispatch(A, TimerDue())
        cluster.run(12)
        assert A not in list_convicting_nodes(cluster)
        assert paused_engine.health.paused_seconds >= seconds - 1
        assert cluster.get_liveness(A) == {"alive"}


# -- members that rely on gossiped heartbeats --------------------------------------------------------------------------


def test_members_without_monitors_create_no_verdicts() -> None:
    cluster = Cluster(4)
    cluster.run(8)
    del cluster.engines[C]
    cluster.run(40)
    assert cluster.get_liveness(C) == {"down"}
    assert not any(member.verdict for engine in cluster.engines.values() for member in engine.state.table)
    assert not cluster.sent_counts.keys() & {"WatchRequest", "IndirectEchoRequest", "Suspicion"}


# -- rumours -----------------------------------------------------------------------------------------------------------


def test_rumours_go_only_to_neighbors() -> None:
    cluster = make_monitored_cluster(20)
    cluster.effects.clear()
    cluster.dispatch(C, Publish({"a": "1"}, 1))
    cluster.advance_time(0.2)
    sends = [effect for effect in cluster.effects if isinstance(effect, Send) and isinstance(effect.request, Rumour)]
    assert {send.peer for send in sends} == cluster.engines.keys() - {C}
    assert all(send.peer in cluster.engines[send.request.sender.endpoint].state.overlay.neighbors for send in sends)
