"""Engines against each other in virtual time: what one decides, the other gets, unless the link is cut.

Method: ``Cluster`` carries out effects at once, in order, with a seeded source of randomness, so a failure replays
from its seed. Whole histories are hunted for elsewhere; here each rule is seen by itself.
"""

from __future__ import annotations

import numpy as np
import pytest
from engine_cluster import WALL, Cluster

from gossiper.core.effects import (
    Count,
    Publish,
    Published,
    RequestReceived,
    RoundDue,
    Send,
    SendReply,
    ShutdownRequested,
    Warn,
)
from gossiper.core.exchange.digests import resolve_requests
from gossiper.core.messages import (
    DigestColumns,
    EchoRequest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestAck2Reply,
    GossipDigestSyn,
    Sender,
)
from gossiper.core.versions import COUNTERS_PER_TICK, next_generation, next_tick, tick_of, version_of
from gossiper.errors import PeerProtocolError, PublishError
from gossiper.limits import STATES_PER_ENDPOINT_MAX, VALUE_BYTES_MAX

A, B, C = "10.0.0.0:7000", "10.0.0.1:7000", "10.0.0.2:7000"


def test_a_steady_exchange_is_one_round_trip_without_ack2() -> None:
    cluster = Cluster(3)
    cluster.run(5)
    cluster.sent.clear()
    cluster.run(10)
    assert set(cluster.sent) == {"GossipDigestSyn"}


def test_all_keys_of_one_call_share_a_version_and_surplus_calls_are_merged() -> None:
    cluster = Cluster(1)
    cluster.run(1)
    published = [cluster.do(A, Publish({"a": str(n), f"k{n}": ""}, n)) for n in range(COUNTERS_PER_TICK + 2)]
    versions = [effect.version for effects in published for effect in effects if isinstance(effect, Published)]
    heartbeat = cluster.engines[A].heartbeat
    assert versions == [version_of(heartbeat, counter) for counter in range(COUNTERS_PER_TICK)]
    assert cluster.view(A)[A][2]["a"] == str(COUNTERS_PER_TICK - 1), "the last two calls wait"
    cluster.effects.clear()
    cluster.run(1)
    late = [effect for effect in cluster.effects if isinstance(effect, Published)]
    assert [effect.ticket for effect in late] == [COUNTERS_PER_TICK, COUNTERS_PER_TICK + 1]
    assert {effect.version for effect in late} == {version_of(heartbeat + 1, 0)}
    assert cluster.view(A)[A][2]["a"] == str(COUNTERS_PER_TICK + 1)


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({}, "nothing"),
        ({"STATUS": "NORMAL"}, "reserved"),
        ({"no key": "x"}, "invalid key"),
        ({"k" * 300: "x"}, "invalid key"),
        ({"big": "x" * (VALUE_BYTES_MAX + 1)}, "at most"),
        ({f"k{n}": "" for n in range(STATES_PER_ENDPOINT_MAX)}, "application states"),
        ({f"k{n}": "x" * VALUE_BYTES_MAX for n in range(17)}, "in total"),
    ],
)
def test_what_may_not_be_published_changes_nothing(values: dict[str, str], words: str) -> None:
    cluster = Cluster(1)
    before = cluster.view(A)
    with pytest.raises(PublishError, match=words):
        cluster.do(A, Publish(values, 1))
    assert cluster.view(A) == before


def test_tombstones_count_in_the_limit_that_peers_enforce() -> None:
    cluster = Cluster(1)
    cluster.run(1)
    cluster.do(A, Publish({f"k{n}": "" for n in range(240)}, 1))
    cluster.do(A, Publish({f"k{n}": None for n in range(240)}, 2))
    with pytest.raises(PublishError, match="application states"):
        cluster.do(A, Publish({f"new{n}": "" for n in range(10)}, 3))


def test_shutdown_takes_along_what_waits() -> None:
    cluster = Cluster(2)
    cluster.run(3)
    for n in range(COUNTERS_PER_TICK + 1):
        cluster.do(B, Publish({"a": str(n)}, n))
    cluster.do(B, ShutdownRequested())
    assert cluster.view(A)[B][2]["a"] == str(COUNTERS_PER_TICK)
    assert cluster.view(A)[B][2]["STATUS"] == "shutdown,true"


def test_an_unreachable_peer_is_tried_in_every_round() -> None:
    cluster = Cluster(6)
    cluster.run(30)
    del cluster.engines[C]
    cluster.run(40)
    cluster.effects.clear()
    cluster.do(A, RoundDue())
    targets = {effect.peer for effect in cluster.effects if isinstance(effect, Send)}
    assert C in targets


def test_late_news_of_a_dead_peer_makes_one_echo_not_one_in_every_round() -> None:
    cluster = Cluster(3)
    cluster.run(10)
    del cluster.engines[C]
    cluster.run(40)
    state = cluster.engines[A].state
    slots = state.table.find_slots((C,))
    assert cluster.view(A)[C][1] == "down"
    state.apply_heartbeats(slots, state.table.heartbeat[slots] + 1, B)
    cluster.sent.clear()
    for _ in range(5):
        cluster.do(A, RoundDue())
    assert cluster.sent["EchoRequest"] == 2, "one by each of the two that hear of it"


@pytest.mark.parametrize(
    ("sender", "reason"),
    [(Sender("test", 2, B, 1), "protocol_version"), (Sender("test", 1, A, 1), "own_endpoint")],
)
def test_senders_that_cannot_be_spoken_with(sender: Sender, reason: str) -> None:
    with pytest.raises(PeerProtocolError, match=reason):
        Cluster(1).do(A, RequestReceived(EchoRequest(sender, 1)))


def test_when_everybody_seems_to_be_from_the_future_the_own_clock_is_suspected() -> None:
    cluster = Cluster(1)
    digests = DigestColumns.from_tuples([(f"10.0.1.{n}:7000", int(WALL) + 10**8, 1, 16) for n in range(3)])
    sender = Sender("test", 1, "10.0.1.0:7000", int(WALL) + 10**8)
    effects = cluster.do(A, RequestReceived(GossipDigestSyn(sender, 0, digests)))
    assert [effect.key for effect in effects if isinstance(effect, Warn)] == ["own_clock"]
    assert Count("gossiper_refused_entries_total", "invalid_generation", 3) in effects
    ack = next(effect.reply for effect in effects if isinstance(effect, SendReply))
    assert isinstance(ack, GossipDigestAck)
    assert len(ack.requests) == 0, "what will be refused is not requested"


def test_a_request_that_belongs_to_an_older_incarnation_gets_the_whole_new_one() -> None:
    """Cassandra sends a delta counted in the old generation's versions here, and leaves a gap."""
    cluster = Cluster(2)
    cluster.run(4)
    a = cluster.engines[A]
    slot = a.state.table.find_slot(B)
    assert slot is not None
    current = int(a.state.table.generation[slot])
    asked = DigestColumns.from_tuples([(B, current - 1, 5, 10**6), (B.replace("1:", "9:"), 1, 1, 1)])
    assert resolve_requests(a.state, asked) == [(slot, 0)]
    newer = DigestColumns.from_tuples([(B, current + 1, 5, 0)])
    assert resolve_requests(a.state, newer) == []


def test_states_over_the_budget_come_with_later_exchanges() -> None:
    cluster = Cluster(30)
    cluster.run(15)
    engine = cluster.engines[A]
    wanted = [(int(slot), 0) for slot in engine.state.table.used_slots()]
    states, left_out = engine.state.table.build_states(wanted, bytes_max=500)
    assert 0 < len(states) < 30
    assert left_out == 30 - len(states)
    assert len(engine.state.table.build_states(wanted, bytes_max=1)[0]) == 1, "always some progress"


def test_ticks_versions_generations() -> None:
    assert next_tick(5, 100.0, 1.0) == 100, "after a pause it catches up"
    assert next_tick(100, 0.0, 1.0) == 101, "it always advances"
    assert version_of(7, 15) == 127
    assert tick_of(127) == 7
    assert next_generation(None, 1000.9) == 1000
    assert next_generation(1000, 1000.9) == 1002
    assert next_generation(5000, 1000.9) == 5002
    assert next_generation(5000, 1000.9, seen_generation=7000) == 7002


def test_an_ack2_answers_whether_it_was_news() -> None:
    cluster = Cluster(2, push_fanout=0)
    cluster.run(4)
    b = cluster.engines[B]
    cluster.do(B, Publish({"a": "1"}, 1))
    states, _ = b.state.table.build_states([(b.state.local_slot, 0)])
    push = GossipDigestAck2(Sender("test", 1, B, b.generation), states)
    for expected in (1, 0):
        answers = [effect.reply for effect in cluster.do(A, RequestReceived(push)) if isinstance(effect, SendReply)]
        assert answers == [GossipDigestAck2Reply(expected)]


def test_the_table_reuses_rows_and_forgets_what_they_held() -> None:
    table = Cluster(3).engines[A].state.table
    slot = table.add("10.1.1.1:1")
    table.heartbeat[slot] = 9
    table.received_from[0] = slot
    table.remove("10.1.1.1:1")
    assert table.received_from[0] == -1
    assert table.add("10.1.1.2:1") == slot
    assert table.heartbeat[slot] == 0
    for number in range(100):
        table.add(f"10.2.0.{number}:1")
    assert len(table) == 102
    table.generation[:50] = 1
    assert len(table.build_digests()) == 50, "those never told of are not told on"
    assert np.array_equal(table.find_slots(("10.1.1.2:1", "nobody:1")), [slot, -1])
    with pytest.raises(ValueError, match="already"):
        table.add("10.1.1.2:1")
