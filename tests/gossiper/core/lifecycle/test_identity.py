"""Engine-level tests for member statuses, and for leaving, removal and replacement."""

from __future__ import annotations

import pytest
from engine_cluster import WALL, Cluster, make_converged_cluster

from gossiper.core.lifecycle.removal import build_removal
from gossiper.core.model.application_states import (
    GONE_EXPIRE_SECONDS,
    INITIAL_STATUSES,
    REPLACES_BYTES_MAX,
    STOPPED_STATUSES,
    TRANSITIONS,
    ReplacedNode,
    Status,
    can_transition,
    format_left_status,
    format_replaces,
    parse_expiry_ms,
    parse_replaces,
)
from gossiper.core.model.effects import (
    AssassinateRequested,
    GenerationPersisted,
    HealthChangeRequested,
    LeaveRequested,
    Publish,
    Published,
    RemoveRequested,
    RequestReceived,
    ShutdownRequested,
    StatusChangeRequested,
    Stop,
)
from gossiper.core.model.messages import EndpointState, GossipDigestAck2, VersionedValue
from gossiper.core.state.quarantine import FOREVER, QUARANTINE_ENTRIES_MAX, Quarantine, SavedPeer
from gossiper.errors import LifecycleError, NotRunningError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def make_host_id(endpoint: str) -> str:
    return f"host-{endpoint}"


def crash(cluster: Cluster, endpoint: str, rounds: int = 40) -> int:
    """Crash ``endpoint``, wait until every node has marked it down, and return its last generation."""
    generation = cluster.engines.pop(endpoint).generation
    cluster.run(rounds)
    assert {cluster.get_view(observer)[endpoint][1] for observer in cluster.engines} == {"down"}
    return generation


# -- statuses ---------------------------------------------------------------------------------------------------------


def test_transition_table_is_complete() -> None:
    assert set(TRANSITIONS) == set(Status)
    assert all(successors <= set(Status) for successors in TRANSITIONS.values())
    assert set(Status) >= INITIAL_STATUSES
    for status in STOPPED_STATUSES:
        assert not TRANSITIONS[status], f"{status} should be a final status"
    assert not can_transition("nonsense", "NORMAL")


@pytest.mark.parametrize("new_status", [status.value for status in Status])
def test_status_changes_follow_transition_table(new_status: str) -> None:
    cluster = make_converged_cluster(2)
    if can_transition("NORMAL", new_status) and new_status not in {Status.LEFT, Status.SHUTDOWN}:
        cluster.dispatch(B, StatusChangeRequested(new_status))
        assert cluster.engines[B].local.status == new_status
    else:
        with pytest.raises(LifecycleError):
            cluster.dispatch(B, StatusChangeRequested(new_status))
        assert cluster.engines[B].local.status == "NORMAL"


def test_member_cannot_start_with_status_left() -> None:
    with pytest.raises(LifecycleError, match="LEFT"):
        Cluster(1).add(B, values={"STATUS": format_left_status(WALL)})


def test_expiry_is_absolute_with_fallback_for_missing_or_implausible_values() -> None:
    assert parse_expiry_ms("LEFT,1700000000123", WALL) == 1_700_000_000_123
    assert parse_expiry_ms("LEFT", WALL) == round((WALL + GONE_EXPIRE_SECONDS) * 1000)
    assert parse_expiry_ms("removed,some-host", WALL) == round((WALL + GONE_EXPIRE_SECONDS) * 1000)
    assert parse_expiry_ms("LEFT,999999999999999999", WALL) < (WALL + 40 * 86_400) * 1000


# -- departed members -------------------------------------------------------------------------------------------------


def test_partial_state_of_purged_member_is_purged_again() -> None:
    """A replaced node is purged again if its delayed delta reaches a peer that has restarted since the replacement."""
    cluster = make_converged_cluster(4)
    generation = cluster.engines[A].generation - 50
    shutdown = (("STATUS", VersionedValue(96, "shutdown,true")),)
    fragment = EndpointState("10.0.9.9:7000", generation, 1000, 6, 80, 96, shutdown)
    sender = cluster.engines[B].state.sender
    cluster.dispatch(A, RequestReceived(GossipDigestAck2(sender, (fragment,))))
    cluster.run(10)
    assert all("10.0.9.9:7000" in cluster.get_view(observer) for observer in cluster.engines)
    cluster.run(60)
    assert all("10.0.9.9:7000" not in cluster.get_view(observer) for observer in cluster.engines)
    cluster.run(100)
    assert all("10.0.9.9:7000" not in cluster.get_view(observer) for observer in cluster.engines)


def test_late_message_does_not_resurrect_expired_member() -> None:
    cluster = make_converged_cluster(3)
    cluster.dispatch(C, LeaveRequested())
    generation, version = cluster.engines[C].generation, cluster.engines[C].local.states_version
    values = tuple(sorted(get_local_values(cluster, C)[1].items()))
    message = EndpointState(C, generation, 1000, cluster.engines[C].heartbeat, 0, version, values)
    del cluster.engines[C]
    cluster.time += GONE_EXPIRE_SECONDS
    cluster.run(3)
    cluster.add(D)  # D has never learned of C.
    cluster.run(3)
    sender = cluster.engines[B].state.sender
    cluster.dispatch(D, RequestReceived(GossipDigestAck2(sender, (message,))))
    assert cluster.get_event_names(D, C) == []


def get_local_values(cluster: Cluster, endpoint: str) -> tuple[int, dict[str, VersionedValue]]:
    local = cluster.engines[endpoint].state.table.local
    return local.states_version, local.values


def test_left_status_is_last_version_of_generation() -> None:
    cluster = make_converged_cluster(3)
    for number in range(20):
        cluster.dispatch(C, Publish({"key": str(number)}, number))
    cluster.effects.clear()
    cluster.dispatch(C, LeaveRequested())
    tickets = [effect.ticket for effect in cluster.effects if isinstance(effect, Published)]
    assert tickets == [16, 17, 18, 19], "pending values should be published before leaving"
    before = get_local_values(cluster, C)
    assert before[1]["STATUS"].version == before[0]
    assert before[1]["key"].value == "19"
    for event in (Publish({"key": "late"}, 21), HealthChangeRequested(False, "leaving")):
        with pytest.raises(LifecycleError, match="final"):
            cluster.dispatch(C, event)
    cluster.run(5)
    assert get_local_values(cluster, C) == before
    assert cluster.get_view(A) == cluster.get_view(B)


# -- replacement ------------------------------------------------------------------------------------------------------


def retire_replacement(cluster: Cluster, replacement: str, departure: str) -> None:
    """Remove the replacement for ``C`` from the cluster, using the method given by ``departure``."""
    match departure:
        case "left":
            cluster.dispatch(replacement, LeaveRequested())
            cluster.dispatch(replacement, ShutdownRequested())
        case "shutdown":
            cluster.dispatch(replacement, ShutdownRequested())
        case "leaving":
            cluster.dispatch(replacement, StatusChangeRequested("LEAVING"))
    if departure == "leaving":
        cluster.run(3)
        del cluster.engines[replacement]
        return
    generation = cluster.engines[replacement].generation
    replaces_value = cluster.get_view(replacement)[replacement][2]["REPLACES"]
    crash(cluster, replacement)
    if departure == "removed":
        cluster.dispatch(A, RemoveRequested(make_host_id(replacement)))
    elif departure == "assassinated":
        cluster.dispatch(A, AssassinateRequested(replacement))
    elif departure == "replaced":
        cluster.add("10.0.0.99:7000", values={"REPLACES": f"{make_host_id(replacement)},{generation};{replaces_value}"})
    cluster.run(3)


@pytest.mark.slow
@pytest.mark.parametrize("departure", ["left", "leaving", "shutdown", "removed", "assassinated", "replaced"])
def test_replaced_member_does_not_return_after_replacement_departs(departure: str) -> None:
    cluster = make_converged_cluster(4)
    generation = crash(cluster, C)
    stale_engine = cluster.engines.pop(D)
    new_endpoint = "10.0.0.88:7000"
    cluster.add(new_endpoint, values={"REPLACES": f"{make_host_id(C)},{generation}"})
    cluster.run(8)
    retire_replacement(cluster, new_endpoint, departure)
    cluster.engines[D] = stale_engine
    cluster.add("10.0.0.5:7000", seeds=(D,))
    cluster.run(45)
    assert [observer for observer in cluster.engines if C in cluster.get_view(observer)] == []
    assert (new_endpoint in cluster.get_view(A)) == (departure != "replaced")
    assert cluster.is_converged()


def test_removals_with_different_replaces_values_have_different_versions() -> None:
    cluster = make_converged_cluster(3)
    crash(cluster, C)
    state = cluster.engines[A].state
    plain_removal = build_removal(state, make_host_id(C))
    member = state.table.get(C)
    assert member is not None
    member.values = {**member.values, "REPLACES": VersionedValue(16, "another,5")}
    removal_with_replaces = build_removal(state, make_host_id(C))
    assert dict(removal_with_replaces.values)["REPLACES"].value == "another,5"
    assert removal_with_replaces.states_version != plain_removal.states_version


@pytest.mark.parametrize(
    ("value", "replaced"),
    [
        (None, ()),
        ("", ()),
        ("one,5", (("one", 5),)),
        ("one,5;two,7", (("one", 5), ("two", 7))),
        ("one;two,x;three,;,5;four,²;five,-1;six,9", (("six", 9),)),
        (f"one,{10**20};two,7", (("two", 7),)),
    ],
)
def test_parse_replaces_skips_invalid_entries(value: str | None, replaced: tuple[tuple[str, int], ...]) -> None:
    assert tuple(map(tuple, parse_replaces(value))) == replaced


def test_replaces_list_is_bounded_and_keeps_newest_entries() -> None:
    nodes = [ReplacedNode(f"6f9619ff-8b86-4d01-b42d-{n:012}", 1_700_000_000 + n) for n in range(60)]
    value = format_replaces(nodes)
    assert value is not None
    kept_nodes = parse_replaces(value)
    assert kept_nodes == tuple(nodes[: len(kept_nodes)])
    assert len(kept_nodes) >= 20
    assert len(value) <= REPLACES_BYTES_MAX
    assert format_replaces([]) is None
    assert format_replaces([ReplacedNode("one", 5), ReplacedNode("two", 6), ReplacedNode("one", 9)]) == "one,9;two,6"
    long_id = "x" * 2000
    assert format_replaces([ReplacedNode(long_id, 1), ReplacedNode("two", 6)]) == f"{long_id},1", (
        "the first entry should be kept"
    )


def test_live_node_is_not_replaced() -> None:
    cluster = make_converged_cluster(4)
    new_endpoint = "10.0.0.88:7000"
    cluster.add(new_endpoint, values={"REPLACES": f"{make_host_id(C)},{cluster.engines[C].generation}"})
    cluster.run(8)
    assert cluster.get_view(A)[C][1] == "alive"
    del cluster.engines[C]
    cluster.run(45)
    assert {cluster.get_view(observer)[C][1] for observer in cluster.engines} == {"down"}, (
        "a replacement should be void once the node was seen alive after it"
    )


def test_duplicate_generation_and_address_stops_one_node() -> None:
    cluster = Cluster(2)  # No peer has contacted B yet.
    engine = cluster.engines[B]
    other_host_id = VersionedValue(16, "aaa")
    claim = EndpointState(B, engine.generation, 1000, 5, 0, 16, (("HOST_ID", other_host_id),))
    sender = cluster.engines[A].state.sender
    cluster.effects.clear()
    cluster.dispatch(B, RequestReceived(GossipDigestAck2(sender, (claim,))))
    assert [type(effect) for effect in cluster.effects if isinstance(effect, Stop)] == [Stop]


def test_joining_node_stops_without_announcement() -> None:
    cluster = make_converged_cluster(3)
    cluster.add(D, values={"STATUS": "BOOT"})
    cluster.run(4)
    cluster.sent_counts.clear()
    cluster.dispatch(D, ShutdownRequested())
    assert not cluster.sent_counts
    assert cluster.engines[D].stopped


def test_generation_persisted_after_shutdown_is_ignored() -> None:
    cluster = make_converged_cluster(2)
    cluster.dispatch(B, ShutdownRequested())
    generation = cluster.engines[B].generation
    cluster.dispatch(B, GenerationPersisted(generation + 2))
    assert cluster.engines[B].generation == generation
    with pytest.raises(NotRunningError):
        cluster.dispatch(B, HealthChangeRequested(True))


def test_saved_peer_that_never_replies_is_eventually_purged() -> None:
    cluster = Cluster(0)
    cluster.add(A, saved_peers=(SavedPeer("10.9.9.9:7000", "", "", "", 0),))
    cluster.run(5)
    assert cluster.get_view(A)["10.9.9.9:7000"][:2] == (0, "down")
    cluster.time += GONE_EXPIRE_SECONDS + 10
    cluster.run(2)
    assert "10.9.9.9:7000" not in cluster.get_view(A)


def test_old_address_is_purged_when_both_addresses_are_learned_together() -> None:
    cluster = make_converged_cluster(2)
    old_endpoint, new_endpoint = "10.0.0.8:7000", "10.0.0.9:7000"
    values = (("HOST_ID", VersionedValue(16, "moved")), ("STATUS", VersionedValue(16, "NORMAL")))
    late_state = EndpointState(old_endpoint, int(cluster.now.wall), 1000, 1, 0, 16, values)
    cluster.dispatch(A, RequestReceived(GossipDigestAck2(cluster.engines[B].state.sender, (late_state,))))
    cluster.run(2)
    cluster.add(new_endpoint, host_id="moved")
    cluster.run(40)
    assert cluster.get_view(A).keys() == {A, B, new_endpoint}


# -- quarantine -------------------------------------------------------------------------------------------------------


def test_quarantine_rejects_up_to_generation_and_evicts_oldest() -> None:
    quarantine = Quarantine()
    quarantine.add(A, 10, FOREVER)
    quarantine.add(A, 5, 0.0)
    assert quarantine.is_rejected(A, 10, 1e12)
    assert not quarantine.is_rejected(A, 11, 0.0)
    quarantine.add(B, 3, 100.0)
    assert quarantine.is_rejected(B, 3, 99.0)
    quarantine.drop_expired(100.0)
    assert not quarantine.is_rejected(B, 3, 100.0)
    for n in range(QUARANTINE_ENTRIES_MAX):
        quarantine.add(f"x{n}", 1, FOREVER)
    assert len(quarantine) == QUARANTINE_ENTRIES_MAX
    assert not quarantine.is_rejected(A, 1, 0.0), "the oldest entry should be evicted"
