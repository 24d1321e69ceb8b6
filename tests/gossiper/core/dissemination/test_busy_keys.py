"""Tests for keys that change too often to be pushed."""

import math
from collections.abc import Sequence

import pytest
from engine_cluster import Cluster, make_monitored_cluster

from gossiper.core.dissemination.rumours import COUNTED_KEYS_MAX
from gossiper.core.model.effects import HealthChangeRequested, Publish, RoundDue

ENDPOINTS = [f"10.0.0.{number}:7000" for number in range(8)]
A, B = ENDPOINTS[:2]


def finish_round(cluster: Cluster) -> None:
    """Run the next round on time, because a node whose round is late delays its pushes."""
    cluster.advance_time(math.floor(cluster.time) + 1 - cluster.time)
    for endpoint in cluster.engines:
        cluster.dispatch(endpoint, RoundDue())


def is_pushed(cluster: Cluster, owner: str, *keys: str) -> bool:
    """Change ``keys``, and return True if all nodes have the owner's values without a gossip round."""
    if cluster.time % 1 == 0.875:
        finish_round(cluster)
    cluster.dispatch(owner, Publish(dict.fromkeys(keys, f"at {cluster.time}"), 0))
    cluster.advance_time(0.125)
    return is_known_to_all(cluster, owner)


def is_known_to_all(cluster: Cluster, owner: str) -> bool:
    values = cluster.get_view(owner)[owner][2]
    return all(cluster.get_view(observer)[owner][2] == values for observer in cluster.engines)


def keep_changing(cluster: Cluster, owners: Sequence[str], keys: Sequence[str], per_round: int, rounds: int) -> None:
    """Change each key ``per_round`` times in each round. The owners take turns."""
    for number in range(per_round * rounds):
        for key in keys:
            cluster.dispatch(owners[number % len(owners)], Publish({key: f"{cluster.time} {number}"}, 0))
        if (number + 1) % per_round == 0:
            finish_round(cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owners", "keys", "per_round"),
    [([A], ["load"], 10), (ENDPOINTS, ["load"], 3), (ENDPOINTS, ["load", "queue", "memory"], 3)],
    ids=["one member", "all members", "several keys"],
)
def test_busy_keys_spread_through_exchanges(owners: list[str], keys: list[str], per_round: int) -> None:
    cluster = make_monitored_cluster(8)
    keep_changing(cluster, owners, keys, per_round, rounds=25)
    cluster.sent_counts.clear()
    keep_changing(cluster, owners, keys, per_round, rounds=10)
    assert not cluster.sent_counts["Rumour"]
    assert all(is_pushed(cluster, owner, "version") for owner in ENDPOINTS)
    keep_changing(cluster, owners, keys, per_round, rounds=1)
    cluster.run(8)
    assert cluster.is_converged()


@pytest.mark.slow
def test_key_that_is_becoming_busy_does_not_delay_others() -> None:
    cluster = make_monitored_cluster(8)
    for number in range(32):
        is_pushed(cluster, ENDPOINTS[number % 8], "load")
        if number % 2 == 0:
            assert is_pushed(cluster, B, f"key{number}")


@pytest.mark.slow
def test_key_that_all_members_change_at_the_same_moment_does_not_delay_others() -> None:
    cluster = make_monitored_cluster(50)
    for endpoint in cluster.engines:
        cluster.dispatch(endpoint, Publish({"load": "1"}, 0))
    cluster.advance_time(0.25)
    assert is_pushed(cluster, A, "version")


@pytest.mark.slow
def test_key_that_changes_once_a_second_is_pushed_and_does_not_delay_others() -> None:
    cluster = make_monitored_cluster(8)
    for number in range(60):
        assert is_pushed(cluster, A, "load")
        assert is_pushed(cluster, B, f"key{number}")
        finish_round(cluster)


@pytest.mark.slow
def test_busy_key_is_pushed_again_after_it_has_calmed_down() -> None:
    cluster = make_monitored_cluster(8)
    keep_changing(cluster, [A], ["load"], per_round=10, rounds=30)
    cluster.run(5)
    assert not is_pushed(cluster, A, "load")
    finish_round(cluster)
    cluster.run(20)
    assert is_pushed(cluster, A, "load")


@pytest.mark.slow
def test_busy_key_is_pushed_together_with_a_calm_or_urgent_one() -> None:
    cluster = make_monitored_cluster(8)
    keep_changing(cluster, [A], ["load"], per_round=10, rounds=6)
    assert is_pushed(cluster, A, "load", "version")
    for number in range(50):
        assert not is_pushed(cluster, A, "load")
        cluster.dispatch(A, HealthChangeRequested(serving=False, reason=str(number)))
        cluster.advance_time(0.125)
        assert is_known_to_all(cluster, A)
        keep_changing(cluster, [A], ["load"], per_round=3, rounds=1)


@pytest.mark.slow
def test_distinct_keys_share_a_budget_and_displace_the_counts_of_others() -> None:
    cluster = make_monitored_cluster(8)
    keep_changing(cluster, [A], ["load"], per_round=10, rounds=6)
    for start in range(0, COUNTED_KEYS_MAX, 128):
        cluster.dispatch(ENDPOINTS[start // 128], Publish({f"key{start + number}": "x" for number in range(128)}, 0))
    cluster.advance_time(0.125)
    assert is_pushed(cluster, A, "load")
    assert not all(is_pushed(cluster, ENDPOINTS[number % 8], f"other{number}") for number in range(80))
