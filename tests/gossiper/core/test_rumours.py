"""Changes that are pushed to other members at once, and values that expire."""

from __future__ import annotations

import pytest
from engine_cluster import Cluster, settled

from gossiper.core.effects import (
    ChangeHealth,
    ChangeStatus,
    Publish,
    RoundDue,
)
from gossiper.core.events import StateChanged
from gossiper.core.identity.local import TOMBSTONE_TICKS
from gossiper.errors import PublishError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


# -- pushes -----------------------------------------------------------------------------------------------------------


def knowing(cluster: Cluster, key: str, value: str) -> int:
    """How many nodes hold this value of C."""
    return sum(cluster.view(observer)[C][2].get(key) == value for observer in cluster.engines)


def test_news_reaches_everybody_without_a_round() -> None:
    cluster = settled(40)
    changes: list[Publish | ChangeStatus] = [Publish({"a": str(n)}, n) for n in range(3)]
    for change in (*changes, ChangeStatus("LEAVING")):
        cluster.sent.clear()
        cluster.do(C, change)
        [(key, value)] = change.values.items() if isinstance(change, Publish) else [("STATUS", change.status)]
        assert knowing(cluster, key, str(value)) >= 34, "random pushes reach nearly all at once"
        cluster.advance_time(0.2)
        assert knowing(cluster, key, str(value)) == 40, "neighbours the rest"
        assert cluster.sent["GossipDigestAck2"] <= 8 * 40


def test_quick_changes_travel_in_few_messages() -> None:
    cluster = settled(12)
    cluster.sent.clear()
    for n in range(15):
        cluster.do(C, Publish({"a": str(n)}, n))
    cluster.advance_time(0.3)
    assert knowing(cluster, "a", "14") == 12
    assert cluster.sent["GossipDigestAck2"] <= 2 * 12 * 8


def test_quiet_keys_and_old_news_are_not_pushed() -> None:
    cluster = settled(30, quiet_keys=("noise",))
    cluster.sent.clear()
    cluster.do(C, Publish({"noise": "1", "LOAD": "5"}, 1))
    cluster.advance_time(0.5)
    assert not cluster.sent
    cluster.add("10.0.1.1:7000")
    cluster.run(1)
    pushes = cluster.sent["GossipDigestAck2"]
    assert pushes < 4 * 40, "the newcomer does not push what it has just learned of thirty others"


def test_the_push_can_be_switched_off() -> None:
    cluster = settled(10, push_fanout=0)
    cluster.sent.clear()
    cluster.do(C, ChangeStatus("LEAVING"))
    assert not cluster.sent


def test_pushes_keep_to_their_budget() -> None:
    cluster = settled(12)
    cluster.sent.clear()
    for n in range(200):
        cluster.do(C, ChangeHealth(n % 2 == 0, str(n)))
    assert cluster.sent["GossipDigestAck2"] <= 12 * 100 + 100


# -- publishing -------------------------------------------------------------------------------------------------------


def test_values_expire_also_when_their_owner_is_dead() -> None:
    cluster = settled(3)
    expires_at_ms = round((cluster.now.wall + 20) * 1000)
    cluster.do(C, Publish({"lease": "mine"}, 1, expires_at_ms))
    cluster.run(5)
    assert cluster.view(A)[C][2]["lease"] == "mine"
    del cluster.engines[C]
    cluster.run(20)
    assert "lease" not in cluster.view(A)[C][2]
    changed = [event for event in cluster.events[A] if "lease" in getattr(event, "keys", ())]
    assert len(changed) == 2, "told when it came and when it expired"


def test_an_owner_deletes_what_expired_and_drops_old_tombstones() -> None:
    cluster = settled(2)
    cluster.do(B, Publish({"lease": "mine"}, 1, round((cluster.now.wall + 5) * 1000)))
    cluster.run(8)
    states = cluster.engines[B].state.table.states[0]
    assert states["lease"].deleted
    cluster.time += TOMBSTONE_TICKS + 10
    cluster.run(3)
    assert "lease" not in cluster.engines[B].state.table.states[0]
    cluster.do(B, Publish({"other": "x"}, 2))
    cluster.run(4)
    slot = cluster.engines[A].state.table.find_slot(B)
    assert slot is not None
    assert "lease" not in cluster.engines[A].state.table.states[slot]
    cluster.add(D)
    cluster.run(5)
    assert cluster.view(D)[B][2]["other"] == "x"


@pytest.mark.parametrize("observer", [A, B])
def test_an_expiry_is_told_once_with_the_value_that_there_was(observer: str) -> None:
    """Also where the deletion by the owner arrives before the own round, as at A."""
    cluster = settled(2)
    expires_at_ms = round((cluster.now.wall + 5) * 1000)
    cluster.do(B, Publish({"lease": "mine"}, 1, expires_at_ms))
    cluster.do(B, Publish({"other": "x"}, 2, expires_at_ms))
    cluster.run(1)
    cluster.events[observer].clear()
    cluster.advance_time(6)
    cluster.do(B, RoundDue())
    cluster.run(5)
    (changed,) = [event for event in cluster.events[observer] if isinstance(event, StateChanged)]
    assert changed.keys == ("lease", "other")
    assert (changed.old.get("lease"), changed.new.get("lease")) == ("mine", None)


def test_a_change_tells_also_what_has_expired_since_the_last_round() -> None:
    cluster = settled(2)
    cluster.do(B, Publish({"lease": "mine"}, 1, round((cluster.now.wall + 5) * 1000)))
    cluster.run(4)
    cluster.events[A].clear()
    cluster.advance_time(1.5)
    cluster.do(B, Publish({"other": "x"}, 2))
    cluster.run(3)
    told = [event.keys for event in cluster.events[A] if isinstance(event, StateChanged)]
    assert told == [("lease", "other")]


def test_an_expiry_just_after_a_round_is_told_once() -> None:
    cluster = settled(2)
    cluster.do(B, Publish({"lease": "mine"}, 1, round(cluster.now.wall * 1000) + 5000))
    cluster.run(1)
    del cluster.engines[B]
    cluster.events[A].clear()
    cluster.advance_time(3.9996)
    cluster.do(A, RoundDue())
    cluster.run(3)
    assert len([event for event in cluster.events[A] if isinstance(event, StateChanged)]) == 1


def test_calls_with_different_expiries_wait_apart() -> None:
    cluster = settled(1)
    for n in range(16):
        cluster.do(A, Publish({"a": str(n)}, n))
    cluster.do(A, Publish({"b": "1"}, 20, round((cluster.now.wall + 50) * 1000)))
    cluster.do(A, Publish({"c": "1"}, 21))
    cluster.run(1)
    states = cluster.engines[A].state.table.states[0]
    assert states["b"].expires_at_ms
    assert not states["c"].expires_at_ms
    with pytest.raises(PublishError):
        cluster.do(A, Publish({"HEALTH": "x"}, 22))
