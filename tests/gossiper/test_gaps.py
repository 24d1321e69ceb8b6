"""Tests of the heartbeat gaps that the status page draws, using engines in virtual time."""

from typing import Any

import pytest
from engine_cluster import Cluster, make_converged_cluster, make_monitored_cluster

from gossiper.explain.gaps import GAPS_MAX

MEMBER = "10.0.0.2:7000"


def read_gaps(cluster: Cluster, watcher: str) -> dict[Any, dict[str, Any]]:
    return {row["endpoint"]: row for row in cluster.recorders[watcher].gaps.describe(cluster.time)}


def find_watcher(cluster: Cluster) -> str:
    return next(watcher for watcher, watched in cluster.streams if watched == MEMBER)


def test_punctual_member_has_a_bounded_history_of_regular_gaps() -> None:
    cluster = make_monitored_cluster(3)
    cluster.run(GAPS_MAX + 10)
    rows = read_gaps(cluster, find_watcher(cluster))
    assert list(rows) == [MEMBER]
    assert [gap for gap, _ in rows[MEMBER]["gaps"]] == [1.0] * GAPS_MAX


def test_no_member_is_watched_in_heartbeats_mode() -> None:
    assert read_gaps(make_converged_cluster(3), MEMBER) == {}


def test_convicted_member_keeps_its_row_and_its_second_pause_raises_the_timeout() -> None:
    cluster = make_monitored_cluster(5)
    cluster.run(20)
    watcher = find_watcher(cluster)
    for _ in range(2):
        engine = cluster.engines.pop(MEMBER)
        cluster.run(9)
        rows = read_gaps(cluster, watcher)
        assert len(rows) == 2, "the watcher has moved on to the next member"
        assert rows[MEMBER]["liveness"] == "down"
        assert rows[MEMBER]["silence_seconds"] == pytest.approx(9, abs=1)
        assert rows[MEMBER]["slack_seconds"] == 0
        assert rows[MEMBER]["phi"] > 8
        cluster.engines[MEMBER] = engine
        cluster.run(20)

    rows = read_gaps(cluster, watcher)
    assert list(rows) == [MEMBER]
    pauses = [gap for gap, timeout in rows[MEMBER]["gaps"] if gap > timeout]
    assert len(pauses) == 2
    assert rows[MEMBER]["timeout_seconds"] > max(pauses)


def test_pause_of_the_watcher_is_not_a_gap() -> None:
    cluster = make_monitored_cluster(5)
    cluster.run(20)
    watcher = find_watcher(cluster)
    engine = cluster.engines.pop(watcher)
    cluster.run(9)
    assert read_gaps(cluster, watcher)[MEMBER]["silence_seconds"] <= 2
    cluster.engines[watcher] = engine
    cluster.run(10)
    assert max(gap for gap, _ in read_gaps(cluster, watcher)[MEMBER]["gaps"]) <= 2


def test_restart_replaces_the_row() -> None:
    cluster = make_monitored_cluster(5)
    watcher = find_watcher(cluster)
    del cluster.engines[MEMBER]
    cluster.run(9)
    cluster.add(MEMBER)
    cluster.run(15)
    (row,) = cluster.recorders[watcher].gaps.describe(cluster.time)
    assert (row["endpoint"], row["liveness"]) == (MEMBER, "alive")
