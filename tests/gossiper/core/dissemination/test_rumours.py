"""Tests for changes that are pushed to other members immediately, and for their tombstones."""

import pytest
from engine_cluster import Cluster, make_converged_cluster

from gossiper.core.model.effects import (
    HealthChangeRequested,
    Publish,
    StatusChangeRequested,
)
from gossiper.core.state.local import TOMBSTONE_TICKS

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


# -- pushes -----------------------------------------------------------------------------------------------------------


def count_nodes_with_value(cluster: Cluster, key: str, value: str) -> int:
    """Return the number of nodes that see ``value`` under ``key`` in the state of C."""
    return sum(cluster.get_view(observer)[C][2].get(key) == value for observer in cluster.engines)


@pytest.mark.slow
def test_update_reaches_all_nodes_without_gossip_round() -> None:
    cluster = make_converged_cluster(40)
    changes: list[Publish | StatusChangeRequested] = [Publish({"a": str(n)}, n) for n in range(3)]
    for change in (*changes, StatusChangeRequested("LEAVING")):
        cluster.sent_counts.clear()
        cluster.dispatch(C, change)
        [(key, value)] = change.values.items() if isinstance(change, Publish) else [("STATUS", change.status)]
        cluster.advance_time(0.2)
        assert count_nodes_with_value(cluster, key, str(value)) == 40
        assert cluster.sent_counts["Rumour"] <= 4 * 40


def test_rapid_changes_are_batched() -> None:
    cluster = make_converged_cluster(12)
    cluster.sent_counts.clear()
    for n in range(15):
        cluster.dispatch(C, Publish({"a": str(n)}, n))
    cluster.advance_time(0.3)
    assert count_nodes_with_value(cluster, "a", "14") == 12
    assert cluster.sent_counts["Rumour"] <= 2 * 12 * 4


@pytest.mark.slow
def test_quiet_keys_and_old_states_are_not_pushed() -> None:
    cluster = make_converged_cluster(30, quiet_keys=("noise",))
    cluster.sent_counts.clear()
    cluster.dispatch(C, Publish({"noise": "1", "LOAD": "5"}, 1))
    cluster.advance_time(0.5)
    assert not cluster.sent_counts
    cluster.add("10.0.1.1:7000")
    cluster.run(1)
    pushes = cluster.sent_counts["Rumour"]
    assert pushes < 4 * 40, "the new node should not push the 30 states that it has just learned"


def test_pushes_stay_within_budget() -> None:
    cluster = make_converged_cluster(12)
    cluster.sent_counts.clear()
    for n in range(200):
        cluster.dispatch(C, HealthChangeRequested(n % 2 == 0, str(n)))
    assert cluster.sent_counts["Rumour"] <= 12 * 100 + 100


# -- publishing -------------------------------------------------------------------------------------------------------


def test_owner_purges_old_tombstones() -> None:
    cluster = make_converged_cluster(2)
    cluster.dispatch(B, Publish({"lease": None}, 1))
    cluster.run(8)
    assert cluster.engines[B].state.table.local.values["lease"].deleted
    cluster.time += TOMBSTONE_TICKS + 10
    cluster.run(3)
    assert "lease" not in cluster.engines[B].state.table.local.values
    cluster.dispatch(B, Publish({"other": "x"}, 2))
    cluster.run(4)
    member = cluster.engines[A].state.table.get(B)
    assert member is not None
    assert "lease" not in member.values
    cluster.add(D)
    cluster.run(5)
    assert cluster.get_view(D)[B][2]["other"] == "x"
