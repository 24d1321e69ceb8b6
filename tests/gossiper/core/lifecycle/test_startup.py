"""Tests for every outcome of the search for the cluster, without a network."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from engine_cluster import WALL, Cluster, make_monitored_cluster
from starting_node import StartingNode, fetch_ack

from gossiper.core.lifecycle.identity import Inheritance
from gossiper.core.lifecycle.phases import Phase
from gossiper.core.lifecycle.targets import SELF_CONTACTS_MAX
from gossiper.core.model.effects import LeaveRequested, ReplyReceived, RequestReceived, SeedsChanged, ShutdownRequested
from gossiper.core.model.messages import GossipDigestAck, GossipDigestAck2, GossipDigestSyn, Rumour, Sender
from gossiper.core.state.quarantine import SavedPeer
from gossiper.errors import CONNECTION_REFUSED, JoinError, PeerProtocolError
from gossiper.limits import METADATA_BYTES_MAX

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))
SERVICE = "shop.invalid:7000"


def search(cluster: Cluster, endpoint: str = D, **settings: Any) -> Inheritance:
    return StartingNode(cluster, endpoint, **settings).search()


def make_sender(endpoint: str, generation: int = 5, cluster_name: str = "test") -> Sender:
    return Sender(cluster_name, 2, endpoint, generation, failure_detection="heartbeats")


def save(*endpoints: str) -> tuple[SavedPeer, ...]:
    return tuple(SavedPeer(peer, f"host-{peer}", "dc1", "rack1", int(WALL) - 100, int(WALL)) for peer in endpoints)


def make_running_cluster(size: int = 3) -> Cluster:
    cluster = Cluster(size)
    cluster.run(10)
    return cluster


def test_new_node_may_join_and_learns_peers() -> None:
    cluster = make_running_cluster()
    before = {name: cluster.get_view(name) for name in cluster.engines}
    node = StartingNode(cluster)
    result = node.search()
    assert (result.endpoint_generation, result.replaces, node.has_found_members) == (0, None, True)
    assert {member.endpoint for member in node.engine.state.table} == {A, B, C}
    assert {name: cluster.get_view(name) for name in cluster.engines} == before, "a search must not change any view"


def test_restarted_node_learns_its_last_generation() -> None:
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    assert search(cluster, C).endpoint_generation == generation


@pytest.mark.parametrize("mode", ["monitors", "heartbeats"])
def test_newcomer_receives_each_state_only_once(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(6, failure_detection=mode)
    cluster.run(15)
    members, node = sorted(cluster.engines), StartingNode(cluster, "10.0.1.1:7000")
    received: list[str] = []
    handle = node.engine.handle

    def record(event: Any, now: Any) -> Any:
        message = event.reply if isinstance(event, ReplyReceived) else getattr(event, "request", None)
        is_incoming = isinstance(event, ReplyReceived | RequestReceived)
        if is_incoming and isinstance(message, GossipDigestAck | GossipDigestAck2 | Rumour):
            received.extend(state.endpoint for state in message.states if state.values and state.endpoint in members)
        return handle(event, now)

    monkeypatch.setattr(node.engine, "handle", record)
    node.search()
    assert sorted(received) == members
    node.start()
    cluster.run(15)
    assert cluster.is_converged()
    assert node.engine.lifecycle.phase is Phase.MEMBER
    assert sorted(received) == members


# -- starting a cluster ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seeds", [(), (A,)])
def test_only_seed_starts_alone_immediately(seeds: tuple[str, ...]) -> None:
    node = StartingNode(Cluster(0), A, seeds=seeds)
    assert node.get_outcome() is not None
    assert node.warnings == []
    assert node.start().lifecycle.phase is Phase.ALONE


def test_seed_starts_alone_after_other_seeds_time_out() -> None:
    node = StartingNode(Cluster(0), A, seeds=(A, B), timeout_seconds=10.0)
    node.search()
    assert 10.0 <= node.cluster.time < 12.0
    (warning,) = node.warnings
    assert B in warning


@pytest.mark.parametrize(("other_seed", "seconds", "warning_count"), [(B, 30, 1), ("10.0.0.0:7001", 3, 0)])
def test_seed_whose_targets_refuse_starts_immediately_but_keeps_searching(
    other_seed: str, seconds: int, warning_count: int
) -> None:
    node = StartingNode(Cluster(0), A, seeds=(A, other_seed))
    node.search(CONNECTION_REFUSED)
    assert (node.cluster.time, len(node.warnings)) == (0, warning_count)
    lifecycle, phases = node.start().lifecycle, []
    for _ in range(seconds):
        node.cluster.run(1)
        phases.append(lifecycle.phase)
    assert phases == [Phase.ALONE] * (seconds - 1) + [Phase.MEMBER]


def test_lowest_of_seeds_that_start_together_starts_the_cluster() -> None:
    cluster = Cluster(0)
    first, second = (StartingNode(cluster, endpoint, seeds=(A, B)) for endpoint in (A, B))
    first.deliver(B, second.engine)
    assert first.get_outcome() is not None
    assert second.get_outcome() is None
    with pytest.raises(PeerProtocolError) as caught:
        second.deliver(A, first.engine)
    assert caught.value.reason == "not_running", "a node that is about to start must not pass for one that waits"


def test_former_member_waits_for_peers_that_refuse() -> None:
    node = StartingNode(Cluster(0), A, seeds=(A,), saved_peers=save(B))
    node.search(CONNECTION_REFUSED)
    assert node.cluster.time == 10


def test_seed_name_that_leads_only_to_this_node_is_given_up() -> None:
    node = StartingNode(Cluster(0), A, seeds=(SERVICE,))
    for _ in range(SELF_CONTACTS_MAX):
        assert node.get_outcome() is None
        node.deliver(SERVICE, node.engine)
    assert node.get_outcome() is not None


def test_seed_name_that_also_leads_to_another_node_is_kept() -> None:
    cluster = Cluster(0)
    node, other = StartingNode(cluster, B, seeds=(SERVICE,)), StartingNode(cluster, A, seeds=(SERVICE,))
    for _ in range(3):
        for _ in range(SELF_CONTACTS_MAX - 1):
            node.deliver(SERVICE, node.engine)
            assert node.get_outcome() is None, "the node with the lower endpoint should start the cluster"
        node.deliver(SERVICE, other.engine)
        node.wait()


def test_seeds_that_are_discovered_late_get_the_full_time() -> None:
    node = StartingNode(Cluster(0))
    node.handle(SeedsChanged((), ("the name does not resolve",)))
    node.wait(25)
    node.handle(SeedsChanged((A,)))
    with pytest.raises(JoinError, match=A):
        node.search()
    assert node.cluster.time == 55


def test_join_error_names_the_attempted_peers() -> None:
    with pytest.raises(JoinError, match=A):
        search(Cluster(0))


def test_rejection_by_all_peers_fails_immediately() -> None:
    node = StartingNode(Cluster(0))
    node.fail(A, "cluster_mismatch", is_permanent=True)
    with pytest.raises(JoinError, match="mismatch"):
        node.get_outcome()


def test_syn_is_retried_and_then_includes_saved_peers() -> None:
    node, sent = StartingNode(Cluster(0), saved_peers=save(B, C)), []
    for _ in range(11):
        sent.append([call.peer for call in node.calls])
        if B in sent[-1]:
            node.fail(B, "unavailable")
        node.calls.clear()  # The other calls stay in flight.
        node.wait()
    assert sent == [[A], [B, C], [B], [B], [B], [], [], [], [], [B], []]


@pytest.mark.parametrize("sender", [make_sender(B), make_sender(B, 0, "other")], ids=["member", "other cluster"])
def test_starting_node_replies_only_to_starting_nodes_of_same_cluster(sender: Sender) -> None:
    node = StartingNode(Cluster(0))
    assert not fetch_ack(node.engine, GossipDigestSyn(make_sender(B, 0), 0), node.cluster).states
    with pytest.raises(PeerProtocolError) as caught:
        node.handle(RequestReceived(GossipDigestSyn(sender, 0)))
    assert caught.value.reason == "not_running"


# -- states that do not fit in one ACK ---------------------------------------------------------------------------------


def make_cluster_with_large_states() -> Cluster:
    cluster = Cluster(0)
    for number in range(12):
        cluster.add(f"10.0.0.{number}:7000", values={"data": "x" * (METADATA_BYTES_MAX - len("data"))})
    cluster.run(8)
    return cluster


def test_search_outlasts_its_timeout_while_states_arrive() -> None:
    cluster = make_cluster_with_large_states()
    node, started_at = StartingNode(cluster, "10.0.1.1:7000", timeout_seconds=1.0), cluster.time
    while node.get_outcome() is None:
        assert len(node.calls) == 1
        cluster.time += 0.9
        node.deliver(A, cluster.engines[A])
    assert cluster.time - started_at > 1.0
    assert {member.endpoint for member in node.engine.state.table} == cluster.engines.keys()


def test_search_fails_if_the_states_never_end() -> None:
    cluster = Cluster(1)
    node, state = StartingNode(cluster, seeds=(A, D)), cluster.engines[A].state.table.local.build_state()
    with pytest.raises(JoinError, match="slow"):  # noqa: PT012 - only the last call raises
        for number in range(100):
            cluster.time += 10
            new_state = replace(state, generation=state.generation + number)
            ack = GossipDigestAck(make_sender(A), cluster.now.wall_ms, states=(new_state,), deferred=1)
            node.handle(ReplyReceived(A, node.take_call(A), ack))
            assert node.get_outcome() is None


# -- identity ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("caller", "is_proof"),
    [
        (None, False),
        (make_sender(A, 0), False),
        (make_sender(A, 5, "other"), False),
        (make_sender(C), False),
        (make_sender(A), True),
    ],
)
def test_address_of_dead_node_is_free_once_heartbeat_stops_or_member_calls(
    caller: Sender | None, is_proof: bool
) -> None:
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    node, started_at = StartingNode(cluster, C, host_id="new"), cluster.time
    if caller is not None:
        with suppress(PeerProtocolError):
            node.handle(RequestReceived(GossipDigestSyn(caller, 0)))
    assert node.search().endpoint_generation == generation
    assert cluster.time - started_at in ((0,) if is_proof else range(10, 14))


@pytest.mark.parametrize(
    ("endpoint", "host_id", "keyword"), [(C, "new", "address"), (D, f"host-{C}", "copied")], ids=["address", "host id"]
)
def test_identity_of_running_member_is_taken(endpoint: str, host_id: str, keyword: str) -> None:
    with pytest.raises(JoinError, match=keyword):
        search(make_running_cluster(), endpoint, host_id=host_id)


def test_stopped_member_can_be_replaced_without_a_wait() -> None:
    cluster = make_running_cluster()
    cluster.dispatch(C, ShutdownRequested())
    generation, started_at = cluster.engines.pop(C).generation, cluster.time
    assert search(cluster, replace=C).replaces == f"host-{C},{generation}"
    assert cluster.time == started_at


def test_replacement_needs_a_majority_even_if_all_other_members_have_left() -> None:
    cluster = make_running_cluster(2)
    cluster.dispatch(B, ShutdownRequested())
    del cluster.engines[B]
    cluster.dispatch(A, LeaveRequested())
    with pytest.raises(JoinError, match="majority"):
        search(cluster, host_id=f"host-{B}", replace=B, replace_needs_majority=True)


def test_restart_preserves_replaces_value() -> None:
    """A restarted replacement still publishes REPLACES. Otherwise, peers that missed it would keep the dead node."""
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    replaces_value = f"host-{C},{generation}"
    cluster.cut_links = {(B, D), (D, B), (A, B), (B, A)}
    cluster.add(D, values={"REPLACES": replaces_value})
    cluster.run(3)
    assert C not in cluster.get_view(A)
    assert C in cluster.get_view(B)
    del cluster.engines[D]
    cluster.cut_links.clear()
    result = search(cluster, D, has_run_before=True)
    assert result.replaces == replaces_value
    cluster.add(D, generation=result.endpoint_generation + 2, values={"REPLACES": result.replaces})
    cluster.run(10)
    assert all(C not in cluster.get_view(observer) for observer in (A, B, D))
    del cluster.engines[D]
    cluster.run(3)  # Let both peers learn the last heartbeat, since an advancing one indicates a live node.
    assert search(cluster, D, host_id="another", replace=D).replaces != replaces_value


def make_cluster_with_replacement() -> tuple[Cluster, str]:
    """Return a cluster in which ``D`` has replaced ``C``, and the REPLACES value that ``D`` publishes."""
    cluster = make_running_cluster()
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    replaces_value = f"host-{C},{generation}"
    cluster.add(D, values={"REPLACES": replaces_value})
    cluster.run(8)
    return cluster, replaces_value


@pytest.mark.parametrize("endpoint", ["10.0.0.9:7000", D])
def test_replacing_a_replacement_publishes_full_chain(endpoint: str) -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    generation = cluster.engines.pop(D).generation
    cluster.run(40)
    result = search(cluster, endpoint, host_id="third", replace=f"host-{D}")
    assert result.replaces == f"host-{D},{generation};{replaces_value}"


@pytest.mark.parametrize(
    ("endpoint", "host_id"), [(D, f"host-{D}"), ("10.0.0.9:7000", f"host-{D}")], ids=["same address", "new address"]
)
def test_returning_replacement_republishes_replaces_value(endpoint: str, host_id: str) -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    del cluster.engines[D]
    cluster.run(40)
    assert search(cluster, endpoint, host_id=host_id).replaces == replaces_value


def test_new_node_at_address_of_departed_replacement_inherits_replaces_value() -> None:
    cluster, replaces_value = make_cluster_with_replacement()
    cluster.dispatch(D, LeaveRequested())
    departed = cluster.engines.pop(D).state.table.local
    expected = f"{departed.host_id},{departed.generation};{replaces_value}"
    assert search(cluster, D, host_id="another").replaces == expected


def test_completed_replacement_does_not_block_restart() -> None:
    cluster = make_running_cluster()
    with pytest.raises(JoinError, match="know"):
        search(cluster, D, replace="host-of-long-ago")
    assert search(cluster, D, replace="host-of-long-ago", has_run_before=True).replaces is None
    generation = cluster.engines.pop(C).generation
    cluster.run(40)
    assert search(cluster, C, replace=C, has_run_before=True).endpoint_generation == generation


@pytest.mark.parametrize(("target", "keyword"), [("nobody", "know"), (C, "alive"), (B, "gone")])
def test_unknown_live_or_departed_node_cannot_be_replaced(target: str, keyword: str) -> None:
    cluster = make_running_cluster()
    cluster.dispatch(B, LeaveRequested())
    with pytest.raises(JoinError, match=keyword):
        search(cluster, D, replace=target)


def test_reply_without_host_id_for_local_endpoint_is_insufficient() -> None:
    cluster = Cluster(0)
    cluster.add(A, values={"HOST_ID": None})
    cluster.add(B, values={"HOST_ID": None})
    cluster.run(5)
    with pytest.raises(JoinError, match="reported"):
        search(cluster, B)


# -- clocks ------------------------------------------------------------------------------------------------------------

DAY = 86_400.0


def reply_with_clock(node: StartingNode, peer: str, ahead_seconds: float, *, deferred: int = 0) -> None:
    as_of_ms = round((node.cluster.now.wall - ahead_seconds) * 1000)
    ack = GossipDigestAck(make_sender(peer), as_of_ms, deferred=deferred)
    node.handle(ReplyReceived(peer, node.take_call(peer), ack))


def make_skewed_node(*offsets_seconds: float, silent_peers: tuple[str, ...] = ()) -> StartingNode:
    """Return a seed with one reply per offset. An offset is the local clock's lead over that peer's clock."""
    endpoint, peers = "10.0.1.1:7000", [f"10.0.0.{n}:7000" for n in range(len(offsets_seconds))]
    node = StartingNode(Cluster(0), endpoint, seeds=(endpoint, *peers, *silent_peers))
    for peer, ahead_seconds in zip(peers, offsets_seconds, strict=True):
        # Only the last reply is complete, so that the node decides after all of them.
        reply_with_clock(node, peer, ahead_seconds, deferred=int(peer != peers[-1]))
    return node


def test_clock_over_one_day_ahead_of_majority_prevents_start() -> None:
    with pytest.raises(JoinError) as caught:
        make_skewed_node(2 * DAY, 2 * DAY + 1, 3.0).get_outcome()
    message = str(caught.value)
    for detail in ("172800 s", "2.0 days", "ahead of 2 of the 3", f"({A}, {B})", "Correct"):
        assert detail in message
    assert "\n" not in message


@pytest.mark.parametrize("offsets", [(2 * DAY, 0.0), (2 * DAY, 0.0, 1.0), (DAY - 1,), ()])
def test_node_starts_unless_majority_finds_clock_one_day_ahead(offsets: tuple[float, ...]) -> None:
    node = make_skewed_node(*offsets)
    assert node.get_outcome() is not None
    assert node.has_found_members is bool(offsets)


def test_first_reply_with_wrong_clock_is_not_a_majority() -> None:
    node = make_skewed_node(2 * DAY, silent_peers=(B, C))
    node.wait()
    assert node.get_outcome() is None
    for peer in (B, C):
        reply_with_clock(node, peer, 0.0)
    assert node.get_outcome() is not None


@pytest.mark.parametrize("has_failures", [False, True])
def test_single_reply_is_majority_if_no_other_arrives(has_failures: bool) -> None:
    node = make_skewed_node(2 * DAY, silent_peers=(B, C))
    if has_failures:
        for peer in (B, C):
            node.fail(peer, "unavailable")
    node.wait(0 if has_failures else 5)
    with pytest.raises(JoinError, match="clock"):
        node.get_outcome()


@pytest.mark.parametrize(
    ("offsets", "keywords"),
    [
        ((0.0,), ()),
        ((60.0, 60.0), ()),
        ((-60.0,), ()),
        ((61.0,), ("61 s ahead", "1 node", f"({A})", "ever gets")),
        ((3600.0, 0.0, 3600.0), ("3600 s ahead", "3 nodes")),
        ((3600.0, 0.0, 0.0), ()),
        ((-61.0,), ("61 s behind", "1 node", f"({A})", "data directory")),
        ((-2 * DAY, -2 * DAY), ("172800 s", "2.0 days", "behind", "2 nodes")),
        ((-2 * DAY,), ("rejects",)),
        ((-61.0,) * 7, ("10.0.0.4:7000", "2 more")),
    ],
)
def test_clock_skew_produces_warning(offsets: tuple[float, ...], keywords: tuple[str, ...]) -> None:
    node = make_skewed_node(*offsets)
    assert node.get_outcome() is not None
    assert len(node.warnings) == bool(keywords)
    for keyword in keywords:
        assert keyword in node.warnings[0]


# -- admissions --------------------------------------------------------------------------------------------------------


def test_admitted_member_cannot_be_replaced_although_its_heartbeat_does_not_spread() -> None:
    cluster = make_monitored_cluster(10)
    target = min(cluster.engines.keys() - {A, *cluster.engines[A].state.overlay.neighbors})
    cluster.dropped_request_types.add(GossipDigestSyn)
    with pytest.raises(JoinError, match="alive"):
        search(cluster, "10.0.1.1:7000", replace=target)


@pytest.mark.parametrize("rounds", [0, 20])
def test_dead_member_can_be_replaced_once_its_admission_ends(rounds: int) -> None:
    cluster = make_monitored_cluster(6)
    generation = cluster.engines.pop(C).generation
    cluster.run(rounds)
    assert search(cluster, "10.0.1.1:7000", replace=C).replaces == f"host-{C},{generation}"
