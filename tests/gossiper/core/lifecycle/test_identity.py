"""Engine-level tests for member statuses, and for leaving, removal and replacement."""

import pytest
from engine_cluster import WALL, Cluster, make_converged_cluster

from gossiper.core.model.application_states import (
    GONE_EXPIRE_SECONDS,
    STOPPED_STATUSES,
    TRANSITIONS,
    Status,
    can_transition,
    parse_expiry_ms,
)
from gossiper.core.model.effects import (
    GenerationPersisted,
    HealthChangeRequested,
    LeaveRequested,
    Publish,
    Published,
    RequestReceived,
    ShutdownRequested,
    StatusChangeRequested,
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
    assert len(quarantine._permanent_entries) + len(quarantine._temporary_entries) == QUARANTINE_ENTRIES_MAX
    assert not quarantine.is_rejected(A, 1, 0.0), "the oldest entry should be evicted"
