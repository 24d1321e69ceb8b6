"""Tests for each rule of `DigestExchange`, with one message at a time."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest
from engine_cluster import create_engine
from scripted_peers import list_peers
from state_driver import GENERATION, HEARTBEAT, LOCAL, START, A, B, C, D, StateDriver

from gossiper.core.engine import EngineConfig
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.model.effects import Count, Effect, Send, SendReply, Warn
from gossiper.core.model.messages import (
    ALL_BUCKETS,
    NO_BUCKETS,
    STARTUP_GENERATION,
    Buckets,
    GossipDigest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
)
from gossiper.core.state.quarantine import SavedPeer, build_rejection_state
from gossiper.limits import BUCKETS_MAX, GENERATION_AHEAD_SECONDS_MAX

EQUAL = Count("gossiper_exchanges_total", "equal", label_name="kind")
DIFFERENT = Count("gossiper_exchanges_total", "different", label_name="kind")
GENERATION_MAX = int(START.wall) + GENERATION_AHEAD_SECONDS_MAX
SAVED_PEER = SavedPeer(D, "d", "", "", GENERATION, int(START.wall))


class Node(StateDriver):
    """A node that exchanges digests with the member `A`."""

    def __init__(self, mode: str = "monitors") -> None:
        config = EngineConfig(cluster_name="shop", endpoint=LOCAL, interval_ms=1000, failure_detection=mode)
        engine = create_engine(config, GENERATION, {"STATUS": "NORMAL"}, Random(1), START)
        self.state, self.table = engine.state, engine.state.table
        self.exchange = DigestExchange(self.state, engine.detection, Random(1))
        self.add_member(A)
        self.peer = replace(self.state.sender, endpoint=A)

    @property
    def is_acknowledged(self) -> bool:
        return self.member(A).acked_local_version == self.table.local.states_version

    def add_large_members(self) -> list[str]:
        """Add ten members, of which eight fit into a message."""
        return [self.add_member(peer, key="x" * 16_000).endpoint for peer in list_peers(10)]

    def receive_syn(self, **fields: Any) -> tuple[GossipDigestAck, list[Effect], bool]:
        syn = replace(GossipDigestSyn(self.peer, START.wall_ms), **fields)
        (first, *effects), has_updates = self.exchange.handle_syn(syn, 3)
        assert isinstance(first, SendReply)
        assert isinstance(first.reply, GossipDigestAck)
        return first.reply, effects, has_updates

    def receive_digests(self, *digests: GossipDigest) -> tuple[GossipDigestAck, list[Effect], bool]:
        """Receive `digests` from a peer that agrees on itself and on this node."""
        shared = (self.member(LOCAL).build_digest(), self.member(A).build_digest())
        return self.receive_syn(buckets=ALL_BUCKETS, digests=shared + digests)

    def receive_ack(
        self, buckets: Buckets, called_peer: str = A, *, was_fast: bool = True, **fields: Any
    ) -> tuple[list[Effect], bool]:
        ack = replace(GossipDigestAck(self.peer, START.wall_ms), **fields)
        return self.exchange.handle_ack(called_peer, self.exchange.build_syn(buckets), ack, was_fast=was_fast)


# -- the responder -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("buckets", [NO_BUCKETS, ALL_BUCKETS])
@pytest.mark.parametrize("generation", [GENERATION, GENERATION + 2])
def test_equal_view_acknowledges_the_local_state_in_the_known_generation(buckets: Buckets, generation: int) -> None:
    node = Node()
    syn, sender = node.exchange.build_syn(buckets), replace(node.peer, generation=generation)
    assert (syn.sender, syn.as_of_ms, syn.buckets) == (node.state.sender, START.wall_ms, buckets)
    result = node.receive_syn(sender=sender, checksum=syn.checksum, buckets=buckets, digests=syn.digests)
    assert result == (GossipDigestAck(node.state.sender, START.wall_ms, health_score=3), [], False)
    assert node.is_acknowledged == (generation == GENERATION)


@pytest.mark.parametrize(("size", "count"), [(4, 4), (5, 8), (16, 8), (17, 16)])
def test_other_checksum_gets_more_buckets_in_a_larger_cluster(size: int, count: int) -> None:
    node = Node()
    for peer in list_peers(size - 2):
        node.apply(peer)
    assert node.receive_syn()[0].bucket_checksums == node.table.get_bucket_checksums(count)
    assert not node.is_acknowledged


@pytest.mark.parametrize(
    ("change", "requested_versions", "sent_versions", "has_updates"),
    [
        ({}, [], [], False),
        ({"generation": GENERATION + 1}, [0], [], True),
        ({"generation": GENERATION_MAX}, [0], [], True),
        ({"generation": GENERATION - 1}, [], [0], True),
        ({"endpoint": C}, [0], [0], True),
        ({"states_version": 11}, [10], [], True),
        ({"states_version": 9}, [], [9], True),
        ({"verdict": 4, "heartbeat": 0}, [10], [], True),
        ({"verdict": 0}, [], [10], True),
        ({"heartbeat": HEARTBEAT + 1}, [], [], False),
        ({"heartbeat": 1}, [], [10], False),
    ],
)
def test_digest_determines_what_is_requested_and_sent(
    change: dict[str, Any], requested_versions: list[int], sent_versions: list[int], has_updates: bool
) -> None:
    node = Node()
    node.apply(B, verdict=2)
    digest = node.member(B).build_digest()._replace(**change)
    ack, *rest = node.receive_digests(digest)
    assert list(ack.requests) == [GossipDigest(*digest[:2], version) for version in requested_versions]
    assert list(ack.states) == [node.member(B).build_state(version) for version in sent_versions]
    assert rest == [[], has_updates]
    assert node.member(B).heartbeat == max(HEARTBEAT, digest.heartbeat)


@pytest.mark.parametrize(("verdict", "request_count"), [(4, 1), (5, 0)])
def test_heartbeat_that_an_admission_hides_is_requested_after_a_conviction(verdict: int, request_count: int) -> None:
    node = Node()
    node.apply(B, verdict=verdict, heartbeat=1)
    assert len(node.receive_digests(GossipDigest(B, GENERATION, 10, 3))[0].requests) == request_count


@pytest.mark.parametrize(
    ("future", "current", "count", "warns"),
    [([B], [], 1, True), ([B], [A], 1, True), ([B], [A, C], 1, False), ([B, C, LOCAL], [], 2, True)],
)
def test_future_generations_are_counted_and_warn_if_nearly_all_are(
    future: list[str], current: list[str], count: int, warns: bool
) -> None:
    digests = [GossipDigest(peer, GENERATION_MAX + 1 if peer in future else GENERATION) for peer in future + current]
    ack, (counter, *warnings), _ = Node().receive_syn(buckets=ALL_BUCKETS, digests=tuple(digests))
    assert counter == Count("gossiper_refused_entries_total", "invalid_generation", count)
    assert {request.endpoint for request in ack.requests}.isdisjoint(future)
    keys = [warning.key for warning in warnings if isinstance(warning, Warn) and "clock" in warning.text]
    assert keys == (["own_clock"] if warns else [])


@pytest.mark.parametrize("generation", [GENERATION, STARTUP_GENERATION])
@pytest.mark.parametrize("has_restarted", [False, True])
def test_quarantined_sender_gets_a_rejection_or_its_later_state(generation: int, has_restarted: bool) -> None:
    node = Node()
    node.state.quarantine.add(B, GENERATION, START.monotonic + 1)
    node.peer = replace(node.peer, endpoint=B, generation=generation)
    expected = build_rejection_state(B, GENERATION, 1000)
    if has_restarted:
        node.apply(B, generation=GENERATION + 2)
        expected = node.export(B)
    ack, _, _ = node.receive_syn(buckets=ALL_BUCKETS, digests=(GossipDigest(B, GENERATION),))
    assert (ack.requests, set(ack.states)) == ((), {node.export(LOCAL), node.export(A), expected})


def test_newcomer_gets_the_confirmed_and_gone_members_that_it_lacks() -> None:
    node = Node()
    node.peer = replace(node.peer, generation=STARTUP_GENERATION)
    node.apply(B)
    node.apply(C, {"STATUS": f"LEFT,{START.wall_ms + 1000}"})
    node.state.restore_peers([SAVED_PEER])
    ack, *rest = node.receive_digests()
    assert (ack.states, ack.deferred, rest) == ((node.export(C),), (), [[], False])


@pytest.mark.parametrize("generation", [GENERATION, STARTUP_GENERATION])
def test_states_that_do_not_fit_are_deferred_and_none_starves(generation: int) -> None:
    node = Node()
    node.peer = replace(node.peer, generation=generation)
    unsent = set(node.add_large_members())
    for _ in range(8):
        ack, effects, _ = node.receive_digests()
        assert (len(ack.states), len(ack.deferred), effects) == (8, 2, [Count("gossiper_states_deferred_total", "", 2)])
        unsent -= {state.endpoint for state in ack.states}
    assert not unsent


def test_syn_and_ack_carry_the_heartbeats_without_monitors() -> None:
    initiator, responder = Node("heartbeats"), Node("heartbeats")
    for node, leading_peer in (initiator, B), (responder, C):
        for peer in B, C:
            node.apply(peer, heartbeat=HEARTBEAT + (peer == leading_peer))
    ack, _, _ = responder.receive_syn(heartbeats=initiator.exchange.build_syn().heartbeats)
    initiator.receive_ack(NO_BUCKETS, heartbeats=ack.heartbeats)
    assert initiator.member(C).heartbeat == responder.member(B).heartbeat == HEARTBEAT + 1


@pytest.mark.parametrize(("seconds", "is_sender_new", "count"), [(30, False, 0), (31, False, 1), (31, True, 0)])
def test_one_member_is_verified_if_an_established_peer_still_lacks_it(
    seconds: int, is_sender_new: bool, count: int
) -> None:
    node = Node()
    lacked = {node.add_member(B), node.add_member(C)}
    node.advance(seconds)
    node.add_member(D)
    if is_sender_new:
        node.peer = replace(node.peer, endpoint=D)
    node.receive_digests()
    assert len(node.state.peers.investigations) == count
    assert node.state.peers.investigations.keys() <= lacked


# -- the initiator -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("called_peer", [A, B])
@pytest.mark.parametrize("generation", [GENERATION, GENERATION + 2])
@pytest.mark.parametrize("indexes", [(), (0,), (1,)])
def test_differing_buckets_are_listed_and_an_equal_one_acknowledges(
    called_peer: str, generation: int, indexes: tuple[int, ...]
) -> None:
    node = Node()
    node.peer = replace(node.peer, generation=generation)
    checksums = tuple(value ^ (index in indexes) for index, value in enumerate(node.table.get_bucket_checksums(2)))
    expected = Send(A, node.exchange.build_syn(Buckets(2, indexes))) if indexes else EQUAL
    assert node.receive_ack(NO_BUCKETS, called_peer, bucket_checksums=checksums) == ([expected], False)
    is_equal = node.table.local not in node.table.list_gossiped(Buckets(2, indexes))
    assert node.is_acknowledged == (is_equal and (called_peer, generation) == (A, GENERATION))


@pytest.mark.parametrize("called_peer", [A, B])
@pytest.mark.parametrize("buckets", [NO_BUCKETS, Buckets(2, (0,)), Buckets(2, (1,))])
def test_empty_ack_of_the_called_peer_acknowledges_what_was_compared(called_peer: str, buckets: Buckets) -> None:
    node = Node()
    assert node.receive_ack(buckets, called_peer) == ([DIFFERENT if buckets.indexes else EQUAL], False)
    is_compared = buckets == NO_BUCKETS or node.table.local in node.table.list_gossiped(buckets)
    assert node.is_acknowledged == (is_compared and called_peer == A)


@pytest.mark.parametrize("endpoint", [LOCAL, A])
@pytest.mark.parametrize(("generation", "from_version"), [(GENERATION, 1), (GENERATION - 1, 0)])
def test_request_gets_a_delta_only_in_the_same_generation(endpoint: str, generation: int, from_version: int) -> None:
    node = Node()
    result = node.receive_ack(ALL_BUCKETS, requests=(GossipDigest(endpoint, generation, 1),))
    ack2 = GossipDigestAck2(node.state.sender, (node.member(endpoint).build_state(from_version),))
    assert result == ([Send(A, ack2), DIFFERENT], True)
    assert node.is_acknowledged == (endpoint != LOCAL)


def test_requests_for_unknown_generations_and_repeated_bucket_checksums_are_ignored() -> None:
    node = Node()
    node.restore_address(B)
    requests = (GossipDigest(A, GENERATION + 1), GossipDigest(B, 0), GossipDigest(C, GENERATION))
    assert node.receive_ack(ALL_BUCKETS, requests=requests, bucket_checksums=(1, 2)) == ([DIFFERENT], True)


def test_requested_states_that_do_not_fit_are_counted() -> None:
    node = Node()
    requests = tuple(GossipDigest(peer, GENERATION) for peer in node.add_large_members())
    assert Count("gossiper_states_deferred_total", "", 2) in node.receive_ack(ALL_BUCKETS, requests=requests)[0]


@pytest.mark.parametrize(
    ("deferred", "is_update", "was_fast", "continues"),
    [
        ((3, 7), True, True, True),
        ((3,), False, True, True),
        ((3, 7), False, True, False),
        ((1, 2), False, True, False),
        ((3,), True, False, False),
        ((), True, True, False),
    ],
)
def test_deferred_states_are_fetched_immediately_after_fast_progress(
    deferred: tuple[int, ...], is_update: bool, was_fast: bool, continues: bool
) -> None:
    node = Node()
    states = (replace(node.export(A), endpoint=B if is_update else A),)
    result = node.receive_ack(Buckets(BUCKETS_MAX, (3, 7)), was_fast=was_fast, states=states, deferred=deferred)
    following = [Send(A, node.exchange.build_syn(Buckets(BUCKETS_MAX, deferred)))] if continues else []
    assert result == ([DIFFERENT, *following], bool(deferred))
