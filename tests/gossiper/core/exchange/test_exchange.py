"""Tests for the checksums, the exchange that compares them, and the column of gossiped heartbeats.

The checksums are recomputed here from their description in ``gossip.proto``. All messages pass through the codec.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from random import Random
from typing import Any, Final

import pytest
from effort import scale_for_soak
from engine_cluster import Cluster, create_engine, make_monitored_cluster
from hypothesis import given, settings
from hypothesis import strategies as st
from scripted_peers import list_peers
from state_driver import GENERATION, HEARTBEAT, LOCAL, START, A, B, StateDriver, build_delta
from xxhash import xxh3_64_intdigest, xxh3_128_intdigest, xxh32_intdigest

from gossiper.core.engine import EngineConfig
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.model.effects import ReplyReceived, RequestReceived, Send, SendReply
from gossiper.core.model.messages import (
    ALL_BUCKETS,
    Buckets,
    EndpointState,
    GossipDigest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    HeartbeatColumn,
    Request,
)
from gossiper.core.model.versions import Now, version_of
from gossiper.core.state.quarantine import SavedPeer
from gossiper.core.state.table import EndpointTable
from gossiper.engine import GossipEngine
from gossiper.limits import INTEGER_MAX, INTERVAL_MS_MIN
from gossiper.wire import codec

MODES: Final = pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
PEERS: Final = list_peers(6)
FINAL_STATUSES: Final = ("shutdown", "LEFT", "removed")


@st.composite
def peer_states(draw: st.DrawFn) -> EndpointState:
    """Generate a full state of one of ``PEERS``. Any two of one generation are points of the same history."""
    version = draw(st.integers(1, 4))
    is_stopped = version == 4
    return build_delta(
        draw(st.sampled_from(PEERS)),
        {"STATUS": "shutdown,true" if is_stopped else "NORMAL", "key": str(version)},
        version,
        generation=GENERATION - draw(st.sampled_from([0, 0, 2])),
        heartbeat=HEARTBEAT if is_stopped else HEARTBEAT - draw(st.integers(0, 3)),
        verdict=draw(st.integers(0, 3)),
    )


VIEWS: Final = st.lists(peer_states(), min_size=6, max_size=12)


# -- checksums --------------------------------------------------------------------------------------------------------


def compute_checksums(table: EndpointTable, mode: str, count: int) -> tuple[int, ...]:
    checksums = [0] * count
    for state in (member.build_state() for member in table if member.generation):
        is_final = (state.get("STATUS") or "").startswith(FINAL_STATUSES)
        heartbeat = 0 if mode == "heartbeats" or state.verdict % 2 or is_final else state.heartbeat
        is_gone = (state.get("STATUS") or "").startswith(("LEFT", "removed"))
        values_checksum = 0
        for key, value in state.values:
            if not (is_gone or value.deleted):
                values_checksum ^= xxh32_intdigest(f"{key} {value.value}".encode())
        numbers = (state.generation, state.states_version, state.verdict, heartbeat, values_checksum)
        data = b"".join(number.to_bytes(8, "little") for number in numbers) + state.endpoint.encode()
        checksums[xxh3_128_intdigest(state.endpoint.encode()) % count] ^= xxh3_64_intdigest(data)
    return tuple(checksums)


def change_state(node: StateDriver, action: str, endpoint: str) -> None:
    member, local = node.table.get(endpoint), node.table.local
    if action == "publish":
        node.state.publish({"key": endpoint}, local.states_version + 1)
    elif action == "restart":
        node.state.start_generation(local.generation + 2)
    elif action == "forget":
        node.advance(500)
        node.state.remove_expired()
    elif member is None or not member.generation:
        node.restore_address(endpoint)
    elif action == "heartbeat":
        node.state.apply_heartbeat(member, member.heartbeat + 1, endpoint)
    elif action == "reply":
        node.reply(endpoint)
    else:
        node.mark_down(endpoint)


ACTIONS: Final = st.sampled_from(["publish", "restart", "forget", "heartbeat", "reply", "down"])


@MODES
@given(st.lists(peer_states() | st.tuples(ACTIONS, st.sampled_from(PEERS)), min_size=8, max_size=30))
def test_checksums_match_their_description_after_every_change(
    mode: str, changes: list[EndpointState | tuple[str, str]]
) -> None:
    node = StateDriver(failure_detection=mode, forget_seconds=400)
    for change in changes:
        if isinstance(change, EndpointState):
            node.state.apply([change], A)
        else:
            change_state(node, *change)
        assert (node.table.checksum,) == compute_checksums(node.table, mode, 1)
        for count in (1, 4, 256):
            low_bits = tuple(checksum % 2**32 for checksum in compute_checksums(node.table, mode, count))
            assert node.table.get_bucket_checksums(count) == low_bits


@MODES
@given(VIEWS, st.data())
def test_checksums_do_not_depend_on_the_order(mode: str, states: list[EndpointState], data: st.DataObject) -> None:
    nodes = StateDriver(failure_detection=mode), StateDriver(failure_detection=mode)
    for node, order in zip(nodes, (states, data.draw(st.permutations(states))), strict=True):
        for state in order:
            node.state.apply([state], A)
    assert nodes[0].table.get_bucket_checksums(256) == nodes[1].table.get_bucket_checksums(256)


# -- the exchange -----------------------------------------------------------------------------------------------------


def create_pair(mode: str, states: Iterable[EndpointState] = ()) -> tuple[GossipEngine, GossipEngine]:
    """Return two engines that consider each other alive, and that both know ``states``."""
    first, second = (
        create_engine(
            EngineConfig(cluster_name="shop", endpoint=endpoint, interval_ms=1000, failure_detection=mode),
            GENERATION,
            {"STATUS": "NORMAL", "HOST_ID": f"6f9619ff-8b86-4d01-b42d-00000000000{number}"},
            Random(number),
            START,
        )
        for number, endpoint in enumerate((LOCAL, A))
    )
    shared = [*states, *(replace(engine.state.table.local.build_state(), verdict=1) for engine in (first, second))]
    for engine, other in (first, second), (second, first):
        engine.state.apply(shared, B)
        peer = engine.state.table.get(other.state.endpoint)
        assert peer is not None
        engine.state.peers.record_probe_reply(peer, 0)
    return first, second


def create_large_pair(mode: str, size: int) -> tuple[GossipEngine, GossipEngine]:
    values: dict[str, Any] = {"STATUS": "NORMAL", "DC": "dc1", "RACK": "rack1"}
    return create_pair(mode, [build_delta(peer, values, verdict=1) for peer in list_peers(size - 2)])


def build_syn(engine: GossipEngine) -> GossipDigestSyn:
    return DigestExchange(engine.state, engine.detection, Random(1)).build_syn()


def run_exchange(
    initiator: GossipEngine,
    responder: GossipEngine,
    syn: GossipDigestSyn | None = None,
    syns: list[GossipDigestSyn] | None = None,
) -> list[int]:
    """Run one exchange and no other call, and return the size of each message in bytes. ``syns`` collects the SYNs."""
    requests: list[Request] = [syn or build_syn(initiator)]
    sizes, peer = [], responder.state.endpoint
    for request in requests:
        assert len(requests) <= 3 + len(responder.state.table) // 100, "a small table needs two SYNs and one ACK2"
        if syns is not None and isinstance(request, GossipDigestSyn):
            syns.append(request)
        data = codec.encode(request)
        effects = responder.handle(
            RequestReceived(codec.DECODERS[codec.KINDS[type(request)]](data)), responder.state.now
        )
        (reply,) = (codec.encode(effect.reply) for effect in effects if isinstance(effect, SendReply))
        sizes += [len(data), len(reply)]
        effects = initiator.handle(
            ReplyReceived(peer, request, codec.decode_reply_to(request, reply)), initiator.state.now
        )
        sent = [effect.request for effect in effects if isinstance(effect, Send) and effect.peer == peer]
        requests += [following for following in sent if isinstance(following, GossipDigestSyn | GossipDigestAck2)]
    return sizes


def describe(engine: GossipEngine) -> dict[str, object]:
    """Return everything that must converge, which excludes the heartbeats of admitted members."""
    return {member.endpoint: (member.build_digest(), member.values) for member in engine.state.table}


@MODES
@settings(max_examples=scale_for_soak(100))
@given(st.lists(peer_states(), max_size=4), VIEWS, VIEWS)
def test_one_exchange_makes_any_two_views_equal(
    mode: str, shared: list[EndpointState], first_states: list[EndpointState], second_states: list[EndpointState]
) -> None:
    first, second = create_pair(mode, shared)
    first.state.apply(first_states, B)
    second.state.apply(second_states, B)
    run_exchange(first, second)
    assert describe(first) == describe(second)
    assert len(run_exchange(second, first)) == 2


@pytest.mark.parametrize("watcher_index", [0, 1], ids=["initiator", "responder"])
def test_a_watcher_passes_on_the_last_heartbeat_when_it_learns_of_the_conviction(watcher_index: int) -> None:
    pair = create_pair("monitors", [build_delta(B, verdict=1)])
    pair[watcher_index].state.apply([build_delta(B, verdict=1, heartbeat=HEARTBEAT + 5)], B)
    pair[1 - watcher_index].state.apply([build_delta(B, verdict=2)], B)
    run_exchange(*pair)
    assert describe(pair[0]) == describe(pair[1])


@pytest.mark.parametrize(
    ("mode", "size", "bytes_max"), [("monitors", 10, 150), ("monitors", 1000, 150), ("heartbeats", 1000, 3000)]
)
def test_an_exchange_between_equal_nodes_is_one_small_call(mode: str, size: int, bytes_max: int) -> None:
    sizes = run_exchange(*create_large_pair(mode, size))
    assert len(sizes) == 2
    assert sum(sizes) <= bytes_max


def test_one_changed_value_among_a_thousand_members_takes_at_most_two_kilobytes() -> None:
    pair = create_large_pair("monitors", 1000)
    for number, peer in enumerate(list_peers(998)[::100]):
        pair[number % 2].state.apply([build_delta(peer, {"load": "0.75"}, 20, from_version=10)], peer)
        assert sum(run_exchange(*pair)) <= 2000
        assert describe(pair[0]) == describe(pair[1])


# -- the heartbeat column ---------------------------------------------------------------------------------------------


def get_heartbeats(engine: GossipEngine) -> list[int]:
    return [member.heartbeat for peer in PEERS if (member := engine.state.table.get(peer)) is not None]


@given(
    st.floats(-80_000, 80_000),
    st.lists(st.sampled_from([10, 333, 1000, 60_000]), min_size=6, max_size=6),
    st.lists(st.tuples(st.integers(1, 2000), st.integers(1, 2000)), min_size=6, max_size=6),
)
def test_the_column_is_exact_under_clock_skew(
    skew_seconds: float, intervals_ms: list[int], heartbeats: list[tuple[int, int]]
) -> None:
    pair = create_pair("heartbeats")
    for side, engine in enumerate(pair):
        for peer, interval_ms, both in zip(PEERS, intervals_ms, heartbeats, strict=True):
            engine.state.apply([build_delta(peer, interval_ms=interval_ms, heartbeat=both[side])], B)
    pair[1].state.table.now = Now(START.monotonic, START.wall + skew_seconds)
    assert len(run_exchange(*pair)) == 2
    assert get_heartbeats(pair[0]) == get_heartbeats(pair[1]) == [max(both) for both in heartbeats]


@pytest.mark.parametrize(
    "other",
    [build_delta(B), build_delta(PEERS[0], generation=GENERATION - 2), build_delta(PEERS[0], {"STATUS": "shutdown"})],
    ids=["endpoint", "generation", "stopped"],
)
def test_the_column_of_another_roster_is_ignored(other: EndpointState) -> None:
    first, second = create_pair("heartbeats")
    first.state.apply([other, *(build_delta(peer, heartbeat=HEARTBEAT + 9) for peer in PEERS[1:])], B)
    second.state.apply([build_delta(peer) for peer in PEERS], B)
    second.handle(RequestReceived(build_syn(first)), START)
    assert get_heartbeats(second) == [HEARTBEAT] * len(PEERS)


# -- hostile input that the codec accepts -----------------------------------------------------------------------------


@pytest.mark.parametrize("as_of_ms", [0, START.wall_ms, INTEGER_MAX - 1])
@pytest.mark.parametrize(("lag", "count"), [(-(2**63), 8), (2**63 - 1, 8), (-5, 7), (-5, 9)])
def test_a_hostile_column_changes_no_heartbeat(as_of_ms: int, lag: int, count: int) -> None:
    first, second = create_pair("heartbeats", map(build_delta, PEERS))
    syn, before = build_syn(first), describe(second)
    assert syn.heartbeats is not None
    column = HeartbeatColumn(syn.heartbeats.order_checksum, [lag] * count)
    second.handle(
        RequestReceived(codec.decode_syn(codec.encode(replace(syn, as_of_ms=as_of_ms, heartbeats=column)))), START
    )
    assert describe(second) == before


def test_a_node_with_monitors_ignores_a_column() -> None:
    states = [build_delta(peer) for peer in PEERS]
    source, _ = create_pair("heartbeats", [replace(state, heartbeat=HEARTBEAT + 9) for state in states])
    first, second = create_pair("monitors", states)
    run_exchange(first, second, replace(build_syn(first), heartbeats=build_syn(source).heartbeats))
    assert get_heartbeats(second) == [HEARTBEAT] * len(PEERS)


NUMBERS: Final = st.sampled_from([0, 1, 2, 10, INTEGER_MAX - 1])
HOSTILE_DIGESTS: Final = st.lists(
    st.builds(
        GossipDigest,
        st.sampled_from([LOCAL, A, B, "127.0.0.9:7000", *PEERS]),
        st.sampled_from([0, 1, GENERATION, GENERATION + 2, INTEGER_MAX - 1]),
        NUMBERS,
        NUMBERS,
        NUMBERS,
    ),
    unique_by=lambda digest: digest.endpoint,
).map(tuple)


@MODES
@given(HOSTILE_DIGESTS, st.sampled_from([ALL_BUCKETS, Buckets(256, (255,)), Buckets(2, (1,))]))
def test_hostile_digests_change_nothing_and_get_valid_replies(
    mode: str, digests: tuple[GossipDigest, ...], buckets: Buckets
) -> None:
    first, second = create_pair(mode, map(build_delta, PEERS))
    second.state.restore_peers([SavedPeer(B, "b", "", "", 0)])
    before = {member.endpoint: replace(member.build_state(), heartbeat=0) for member in second.state.table}
    syn = GossipDigestSyn(first.state.sender, 0, 0, buckets, digests)
    ack = GossipDigestAck(first.state.sender, 0, requests=digests)
    own_syn = GossipDigestSyn(second.state.sender, 0, buckets=buckets)
    for effect in second.handle(RequestReceived(syn), START) + second.handle(ReplyReceived(LOCAL, own_syn, ack), START):
        if isinstance(effect, SendReply):
            codec.decode_ack(codec.encode(effect.reply))
        elif isinstance(effect, Send):
            codec.DECODERS[codec.KINDS[type(effect.request)]](codec.encode(effect.request))
    assert {member.endpoint: replace(member.build_state(), heartbeat=0) for member in second.state.table} == before
    assert get_heartbeats(second) == [HEARTBEAT] * len(PEERS)


@MODES
def test_values_are_rejected_with_a_heartbeat_that_only_another_interval_makes_plausible(mode: str) -> None:
    first, second = create_pair(mode, [build_delta(B)])
    forged = build_delta(B, {"key": "forged"}, version_of(10**6, 0), heartbeat=10**6, interval_ms=INTERVAL_MS_MIN)
    first.handle(RequestReceived(GossipDigestAck2(second.state.sender, (forged,))), START)
    run_exchange(first, second, DigestExchange(first.state, first.detection, Random(1)).build_syn(ALL_BUCKETS))
    assert describe(first) == describe(second)
    assert "forged" not in str(describe(first))


def test_false_bucket_checksums_cannot_keep_an_exchange_going() -> None:
    first, second = create_pair("monitors", map(build_delta, PEERS))
    ack = GossipDigestAck(second.state.sender, 0, tuple(range(1, 257)))
    syns = [build_syn(first)]
    for expected_count in (2, 2):
        effects = first.handle(ReplyReceived(A, syns[-1], ack), START)
        syns += [e.request for e in effects if isinstance(e, Send) and isinstance(e.request, GossipDigestSyn)]
        assert len(syns) == expected_count


# -- pages ------------------------------------------------------------------------------------------------------------

#: More members than two SYNs list.
PAGED_PEERS: Final = list_peers(3_200)


@MODES
def test_one_exchange_lists_each_member_of_a_large_table_once(mode: str) -> None:
    pair = create_pair(mode, [build_delta(peer, {"key": "old"}, verdict=1) for peer in PAGED_PEERS])
    for number, engine in enumerate(pair):
        engine.state.apply([build_delta(peer, {"key": "new"}, 11) for peer in PAGED_PEERS[number::2]], B)
    syns: list[GossipDigestSyn] = []
    run_exchange(*pair, syns=syns)
    assert describe(pair[0]) == describe(pair[1])
    listed = [digest.endpoint for syn in syns for digest in syn.digests]
    assert len(listed) == len(set(listed))
    assert sum(len(syn.heartbeats.lags) for syn in syns if syn.heartbeats) <= 2 * len(pair[0].state.table)


def test_node_that_lacks_many_members_does_not_list_those_that_it_has_received() -> None:
    first, second = create_pair("monitors")
    second.state.apply([build_delta(peer, {"key": "x" * 500}, verdict=1) for peer in PAGED_PEERS], B)
    syns: list[GossipDigestSyn] = []
    run_exchange(first, second, syns=syns)
    assert describe(first) == describe(second)
    assert len(syns) > 10
    assert sum(len(syn.digests) for syn in syns) < len(PAGED_PEERS) / 4


def test_pages_that_bring_only_heartbeats_do_not_end_the_exchange() -> None:
    first, second = create_pair("heartbeats", [build_delta(peer, {"key": "old"}) for peer in PAGED_PEERS])
    second.state.apply([build_delta(peer, heartbeat=HEARTBEAT + 1) for peer in PAGED_PEERS], B)
    run_exchange(first, second, DigestExchange(first.state, first.detection, Random(1)).build_syn(ALL_BUCKETS))
    assert describe(first) == describe(second)


def test_view_is_current_and_a_newcomer_is_introduced_only_after_the_last_page() -> None:
    first, second = create_pair("monitors", [build_delta(peer, verdict=1) for peer in PAGED_PEERS])
    syns = [DigestExchange(first.state, first.detection, Random(1)).build_syn(ALL_BUCKETS)]
    first.catch_up.start(A)
    first.state.record_peer_knowledge(first.state.table.get(A), GENERATION, first.state.table.local.states_version)
    for syn in syns:
        assert not first.freshness.is_view_current
        assert not first.catch_up.is_introduced
        effects = first.handle(ReplyReceived(A, syn, GossipDigestAck(second.state.sender, 0)), START)
        syns += [e.request for e in effects if isinstance(e, Send) and isinstance(e.request, GossipDigestSyn)]
    assert len(syns) == 3
    assert first.freshness.is_view_current
    assert first.catch_up.is_introduced


# -- forgetting -------------------------------------------------------------------------------------------------------


def find_watcher(cluster: Cluster, endpoint: str) -> str:
    (watcher,) = (watcher for watcher, watched in cluster.streams if watched == endpoint)
    return watcher


def test_a_member_that_died_with_its_watcher_is_forgotten_by_old_members_and_newcomers_together() -> None:
    """Only the watcher knew the last heartbeat. By the one that the others know, the member is overdue immediately."""
    forget_seconds = 150
    cluster = make_monitored_cluster(5, forget_seconds=forget_seconds)
    cluster.run(forget_seconds)
    seed, *others = cluster.engines
    victim = next(endpoint for endpoint in others if find_watcher(cluster, endpoint) != seed)
    del cluster.engines[find_watcher(cluster, victim)], cluster.engines[victim]
    died_at = cluster.time
    cluster.run(60)
    cluster.add("10.0.0.9:7000")
    cluster.run(10)
    assert cluster.get_liveness(victim) == {"down"}
    forgotten_at: dict[str, float] = {}
    for _ in range(forget_seconds + 60):
        cluster.run(1)
        for endpoint, engine in cluster.engines.items():
            if victim not in engine.state.table:
                forgotten_at.setdefault(endpoint, cluster.time)
    assert forgotten_at.keys() == cluster.engines.keys()
    assert died_at + forget_seconds <= min(forgotten_at.values()) >= max(forgotten_at.values()) - 1
    assert not any(victim in engine.state.table for engine in cluster.engines.values())
    assert len({engine.state.table.checksum for engine in cluster.engines.values()}) == 1
