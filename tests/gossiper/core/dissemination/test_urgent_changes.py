"""Tests for the values that an urgent rumour carries."""

import pytest
from engine_cluster import Cluster, make_monitored_cluster

from gossiper.core.dissemination.rumours import SETTLED_INTERVALS
from gossiper.core.model.effects import HealthChangeRequested, Publish, RoundDue, Send, ShutdownRequested
from gossiper.core.model.messages import GossipDigestSyn, Rumour
from gossiper.core.state import local

A, NEWCOMER = "10.0.0.1:7000", "10.0.1.1:7000"
SETTLED_ROUNDS = SETTLED_INTERVALS + 5


def make_settled_cluster(size: int = 8) -> Cluster:
    cluster = make_monitored_cluster(size)
    cluster.dispatch(A, Publish({"tokens": "1234567890" * 500}, 0))
    cluster.run(SETTLED_ROUNDS)
    return cluster


def list_pushed_keys(cluster: Cluster) -> set[str]:
    """Return the keys of A in the rumours of all nodes."""
    requests = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    states = [state for request in requests if isinstance(request, Rumour) for state in request.states]
    return {key for state in states if state.endpoint == A for key, _ in state.values}


def list_uninformed(cluster: Cluster) -> list[str]:
    values = cluster.get_view(A)[A][2]
    return [observer for observer in cluster.engines if cluster.get_view(observer)[A][2] != values]


def change_health(cluster: Cluster) -> None:
    """Change the health of A, and let the rumours spread until the next round has run."""
    cluster.effects.clear()
    cluster.dispatch(A, HealthChangeRequested(serving=False, reason=str(cluster.time)))
    cluster.dropped_request_types = {GossipDigestSyn}
    cluster.advance_time(1.0)
    for endpoint in cluster.engines:
        cluster.dispatch(endpoint, RoundDue())
    cluster.dropped_request_types = set()


@pytest.mark.slow
def test_repeated_urgent_changes_omit_settled_values() -> None:
    cluster = make_settled_cluster(12)
    for _ in range(25):
        change_health(cluster)
        assert list_pushed_keys(cluster) == {"HEALTH"}
        assert not list_uninformed(cluster)
        cluster.run(2)


@pytest.mark.slow
@pytest.mark.parametrize("value", ["5", None])
def test_urgent_change_carries_a_quiet_one_until_that_has_settled(value: str | None) -> None:
    cluster = make_settled_cluster()
    cluster.dispatch(A, Publish({"LOAD": value}, 0))
    change_health(cluster)
    assert list_pushed_keys(cluster) == {"LOAD", "HEALTH"}
    assert not list_uninformed(cluster)
    cluster.run(SETTLED_INTERVALS - 10)
    change_health(cluster)
    assert list_pushed_keys(cluster) == {"LOAD", "HEALTH"}
    cluster.run(15)
    change_health(cluster)
    assert list_pushed_keys(cluster) == {"HEALTH"}


@pytest.mark.slow
def test_old_urgent_change_is_forwarded_by_the_first_member_that_fetches_it() -> None:
    cluster = make_settled_cluster()
    cluster.dropped_request_types = {GossipDigestSyn, Rumour}
    cluster.dispatch(A, HealthChangeRequested(serving=False, reason="draining"))
    cluster.run(SETTLED_ROUNDS)
    cluster.dropped_request_types = set()
    cluster.effects.clear()
    cluster.run(5)
    assert list_pushed_keys(cluster) == {"HEALTH"}


@pytest.mark.slow
def test_purged_tombstone_does_not_cause_a_full_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local, "TOMBSTONE_TICKS", SETTLED_INTERVALS)
    cluster = make_settled_cluster()
    cluster.dispatch(A, Publish({"lease": None}, 0))
    cluster.run(SETTLED_ROUNDS)
    change_health(cluster)
    assert list_pushed_keys(cluster) == {"HEALTH"}
    assert not list_uninformed(cluster)


@pytest.mark.slow
def test_urgent_change_is_acknowledged_by_neighbors_that_have_confirmed_nothing_recent() -> None:
    cluster = make_settled_cluster()
    cluster.dispatch(A, Publish({"LOAD": "5"}, 0))
    cluster.dropped_request_types = {GossipDigestSyn}
    cluster.run(SETTLED_ROUNDS)
    change_health(cluster)
    owner = cluster.engines[A]
    informed_peers, _ = owner.split_peers_by_ack(owner.local.states_version)
    assert set(informed_peers) == set(owner.state.overlay.neighbors)
    assert "tokens" not in list_pushed_keys(cluster)


@pytest.mark.slow
def test_member_that_has_just_joined_is_sent_the_full_state() -> None:
    cluster = make_settled_cluster(12)
    cluster.add(NEWCOMER)
    cluster.run(5)
    change_health(cluster)
    sends = [effect for effect in cluster.effects if isinstance(effect, Send) and effect.peer == NEWCOMER]
    rumours = [send.request for send in sends if isinstance(send.request, Rumour)]
    assert {state.from_version for rumour in rumours for state in rumour.states} == {0}


@pytest.mark.slow
def test_urgent_change_is_sent_in_full_after_an_outage_of_its_owner() -> None:
    cluster = make_settled_cluster(12)
    cluster.isolate(A)
    cluster.dispatch(A, Publish({"LOAD": "5"}, 0))
    cluster.run(SETTLED_ROUNDS)
    cluster.cut_links.clear()
    cluster.run(20)
    change_health(cluster)
    sends = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    assert {state.from_version for send in sends if isinstance(send, Rumour) for state in send.states} == {0}
    assert not list_uninformed(cluster)


@pytest.mark.slow
def test_member_that_lacks_a_settled_value_fetches_it_in_its_next_round() -> None:
    cluster = make_settled_cluster(12)
    cluster.dispatch(A, Publish({"LOAD": "5"}, 0))
    cluster.dropped_request_types = {GossipDigestSyn}
    cluster.run(SETTLED_ROUNDS)
    change_health(cluster)
    cluster.run(1)
    assert not list_uninformed(cluster)


@pytest.mark.slow
def test_final_status_is_forwarded_with_the_full_state() -> None:
    cluster = make_settled_cluster(12)
    cluster.effects.clear()
    cluster.dispatch(A, ShutdownRequested())
    cluster.advance_time(0.5)
    assert {"STATUS", "tokens"} <= list_pushed_keys(cluster)
