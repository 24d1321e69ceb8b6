"""Statuses of members, and how they leave, are removed and replaced, where whole members do not show it."""

from __future__ import annotations

import pytest
from engine_cluster import WALL, Cluster, settled

from gossiper.core.application_states import (
    DEAD_STATUSES,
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
from gossiper.core.effects import (
    AssassinateRequested,
    ChangeHealth,
    ChangeStatus,
    GenerationPersisted,
    LeaveRequested,
    Publish,
    Published,
    RemoveRequested,
    RequestReceived,
    ShutdownRequested,
    Stop,
)
from gossiper.core.identity.removal import build_removal
from gossiper.core.messages import LIVENESS_TRANSITIONS, EndpointState, GossipDigestAck2, Sender, VersionedValue
from gossiper.core.quarantine import FOREVER, QUARANTINE_MAX, Quarantine
from gossiper.errors import LifecycleError, NotRunningError

A, B, C, D = (f"10.0.0.{n}:7000" for n in range(4))


def host(endpoint: str) -> str:
    return f"host-{endpoint}"


def crash(cluster: Cluster, endpoint: str, rounds: int = 40) -> int:
    """Kill an endpoint and wait until everybody holds it DOWN; its last generation."""
    generation = cluster.engines.pop(endpoint).generation
    cluster.run(rounds)
    assert {cluster.view(observer)[endpoint][1] for observer in cluster.engines} == {"down"}
    return generation


# -- statuses ---------------------------------------------------------------------------------------------------------


def test_the_table_of_transitions_is_whole() -> None:
    assert set(TRANSITIONS) == set(Status)
    assert all(follows <= set(Status) for follows in TRANSITIONS.values())
    assert set(Status) >= INITIAL_STATUSES
    for status in STOPPED_STATUSES - {Status.REMOVING}:
        assert not TRANSITIONS[status], f"{status} is the last word of a generation"
    assert not can_transition("nonsense", "NORMAL")
    assert set(LIVENESS_TRANSITIONS) == {"unknown", "alive", "suspect", "down"}
    assert Status.HIBERNATE in DEAD_STATUSES - STOPPED_STATUSES


@pytest.mark.parametrize("wanted", [status.value for status in Status])
def test_a_member_changes_its_status_only_as_the_table_says(wanted: str) -> None:
    cluster = settled(2)
    if can_transition("NORMAL", wanted) and wanted not in {Status.LEFT, Status.SHUTDOWN}:
        cluster.do(B, ChangeStatus(wanted))
        assert cluster.engines[B].local.status == wanted
    else:
        with pytest.raises(LifecycleError):
            cluster.do(B, ChangeStatus(wanted))
        assert cluster.engines[B].local.status == "NORMAL"


def test_a_member_cannot_start_as_left() -> None:
    with pytest.raises(LifecycleError, match="status LEFT"):
        Cluster(1).add(B, values={"STATUS": format_left_status(WALL)})


def test_expiry_is_absolute_and_recorded_when_it_is_missing_or_absurd() -> None:
    assert parse_expiry_ms("LEFT,1700000000123", WALL) == 1_700_000_000_123
    assert parse_expiry_ms("LEFT", WALL) == round((WALL + GONE_EXPIRE_SECONDS) * 1000)
    assert parse_expiry_ms("removed,some-host", WALL) == round((WALL + GONE_EXPIRE_SECONDS) * 1000)
    assert parse_expiry_ms("LEFT,999999999999999999", WALL) < (WALL + 40 * 86_400) * 1000


# -- members that are gone --------------------------------------------------------------------------------------------


def test_part_of_the_state_of_a_forgotten_member_is_forgotten_again() -> None:
    """A delayed delta of a replaced node reached a node that had restarted, and so forgotten who was replaced."""
    cluster = settled(4)
    generation = cluster.engines[A].generation - 50
    shutdown = (("STATUS", VersionedValue(96, "shutdown,true")),)
    fragment = EndpointState("10.0.9.9:7000", generation, 1000, 6, 80, 96, shutdown)
    sender = Sender("test", 1, B, cluster.engines[B].generation)
    cluster.do(A, RequestReceived(GossipDigestAck2(sender, (fragment,))))
    cluster.run(10)
    assert all("10.0.9.9:7000" in cluster.view(observer) for observer in cluster.engines)
    cluster.run(60)
    assert all("10.0.9.9:7000" not in cluster.view(observer) for observer in cluster.engines)
    cluster.run(100)
    assert all("10.0.9.9:7000" not in cluster.view(observer) for observer in cluster.engines)


def test_a_late_message_does_not_bring_back_an_expired_member() -> None:
    cluster = settled(3)
    cluster.do(C, LeaveRequested())
    generation, version = cluster.engines[C].generation, cluster.engines[C].local.states_version
    values = tuple(sorted(own_values(cluster, C)[1].items()))
    message = EndpointState(C, generation, 1000, cluster.engines[C].heartbeat, 0, version, values)
    del cluster.engines[C]
    cluster.time += GONE_EXPIRE_SECONDS
    cluster.run(3)
    cluster.add(D)  # it has never heard of C
    cluster.run(3)
    sender = Sender("test", 1, B, cluster.engines[B].generation)
    cluster.do(D, RequestReceived(GossipDigestAck2(sender, (message,))))
    assert cluster.kinds(D, C) == []


def own_values(cluster: Cluster, endpoint: str) -> tuple[int, dict[str, VersionedValue]]:
    state = cluster.engines[endpoint].state
    return int(state.table.states_version[state.local_slot]), dict(state.table.states[state.local_slot])


def test_left_is_the_last_version_of_a_generation() -> None:
    cluster = settled(3)
    for number in range(20):
        cluster.do(C, Publish({"key": str(number)}, number))
    cluster.effects.clear()
    cluster.do(C, LeaveRequested())
    waited = [effect.ticket for effect in cluster.effects if isinstance(effect, Published)]
    assert waited == [16, 17, 18, 19], "what waits for the next tick is published before"
    before = own_values(cluster, C)
    assert before[1]["STATUS"].version == before[0]
    assert before[1]["key"].value == "19"
    for refused in (Publish({"key": "late"}, 21), ChangeHealth(False, "leaving")):
        with pytest.raises(LifecycleError, match="final status LEFT"):
            cluster.do(C, refused)
    cluster.run(5)
    assert own_values(cluster, C) == before
    assert cluster.view(A) == cluster.view(B)


def test_a_value_that_expires_after_leaving_adds_no_version() -> None:
    cluster = settled(3)
    cluster.do(C, Publish({"lease": "held"}, 1, round((cluster.now.wall + 3) * 1000)))
    cluster.do(C, LeaveRequested())
    before = own_values(cluster, C)
    cluster.run(10)
    assert own_values(cluster, C) == before
    assert "lease" not in cluster.view(A)[C][2], "it counts as absent all the same"
    assert cluster.view(A) == cluster.view(B)


# -- replacement ------------------------------------------------------------------------------------------------------


def ends(cluster: Cluster, replacer: str, how: str) -> None:
    """Whoever took the place of ``C`` is gone in its turn."""
    match how:
        case "left":
            cluster.do(replacer, LeaveRequested())
            cluster.do(replacer, ShutdownRequested())
        case "shutdown":
            cluster.do(replacer, ShutdownRequested())
        case "leaving":
            cluster.do(replacer, ChangeStatus("LEAVING"))
    if how == "leaving":
        cluster.run(3)
        del cluster.engines[replacer]
        return
    generation = cluster.engines[replacer].generation
    statement = cluster.view(replacer)[replacer][2]["REPLACES"]
    crash(cluster, replacer)
    if how == "removed":
        cluster.do(A, RemoveRequested(host(replacer)))
    elif how == "assassinated":
        cluster.do(A, AssassinateRequested(replacer))
    elif how == "replaced":
        cluster.add("10.0.0.99:7000", values={"REPLACES": f"{host(replacer)},{generation};{statement}"})
    cluster.run(3)


@pytest.mark.parametrize("how", ["left", "leaving", "shutdown", "removed", "assassinated", "replaced"])
def test_a_replaced_member_stays_away_when_its_replacement_is_gone_too(how: str) -> None:
    cluster = settled(4)
    generation = crash(cluster, C)
    slow = cluster.engines.pop(D)
    new = "10.0.0.88:7000"
    cluster.add(new, values={"REPLACES": f"{host(C)},{generation}"})
    cluster.run(8)
    ends(cluster, new, how)
    cluster.engines[D] = slow
    cluster.add("10.0.0.5:7000", seeds=(D,))
    cluster.run(45)
    assert [observer for observer in cluster.engines if C in cluster.view(observer)] == []
    assert (new in cluster.view(A)) == (how != "replaced")
    assert cluster.converged()


def test_removals_that_name_different_replacements_have_different_versions() -> None:
    cluster = settled(3)
    crash(cluster, C)
    state = cluster.engines[A].state
    plain = build_removal(state, host(C))
    slot = state.table.find_slot(C)
    assert slot is not None
    state.table.states[slot] = {**state.table.states[slot], "REPLACES": VersionedValue(16, "another,5")}
    stating = build_removal(state, host(C))
    assert dict(stating.values)["REPLACES"].value == "another,5"
    assert stating.states_version != plain.states_version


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
def test_the_value_of_replaces_is_parsed(value: str | None, replaced: tuple[tuple[str, int], ...]) -> None:
    assert tuple(map(tuple, parse_replaces(value))) == replaced


def test_the_list_of_the_replaced_is_bounded_and_the_newest_are_kept() -> None:
    ids = [ReplacedNode(f"6f9619ff-8b86-4d01-b42d-{n:012}", 1_700_000_000 + n) for n in range(60)]
    value = format_replaces(ids)
    assert value is not None
    kept = parse_replaces(value)
    assert kept == tuple(ids[: len(kept)])
    assert len(kept) >= 20
    assert len(value) <= REPLACES_BYTES_MAX
    assert format_replaces([]) is None
    assert format_replaces([ReplacedNode("one", 5), ReplacedNode("two", 6), ReplacedNode("one", 9)]) == "one,9;two,6"
    long = "x" * 2000
    assert format_replaces([ReplacedNode(long, 1), ReplacedNode("two", 6)]) == f"{long},1", "the first is always named"


def test_a_live_node_is_not_replaced() -> None:
    cluster = settled(4)
    new = "10.0.0.88:7000"
    cluster.add(new, values={"REPLACES": f"{host(C)},{cluster.engines[C].generation}"})
    cluster.run(8)
    assert cluster.view(A)[C][1] == "alive"
    del cluster.engines[C]
    cluster.run(45)
    assert {cluster.view(observer)[C][1] for observer in cluster.engines} == {"down"}, (
        "what held before it lived is void"
    )


def test_of_two_nodes_with_the_same_generation_and_address_one_stops() -> None:
    cluster = Cluster(2)  # nobody has called it yet
    engine = cluster.engines[B]
    other = VersionedValue(16, "aaa")
    claim = EndpointState(B, engine.generation, 1000, 5, 0, 16, (("HOST_ID", other),))
    sender = Sender("test", 1, A, cluster.engines[A].generation)
    cluster.effects.clear()
    cluster.do(B, RequestReceived(GossipDigestAck2(sender, (claim,))))
    assert [type(effect) for effect in cluster.effects if isinstance(effect, Stop)] == [Stop]


def test_a_node_that_is_no_member_yet_stops_without_telling_anybody() -> None:
    cluster = settled(3)
    cluster.add(D, values={"STATUS": "BOOT"})
    cluster.run(4)
    cluster.sent.clear()
    cluster.do(D, ShutdownRequested())
    assert not cluster.sent
    assert cluster.engines[D].stopped


def test_a_persisted_generation_that_comes_too_late_changes_nothing() -> None:
    cluster = settled(2)
    cluster.do(B, ShutdownRequested())
    generation = cluster.engines[B].generation
    cluster.do(B, GenerationPersisted(generation + 2))
    assert cluster.engines[B].generation == generation
    with pytest.raises(NotRunningError):
        cluster.do(B, ChangeHealth(True))


def test_a_peer_from_disk_that_never_answers_is_forgotten_in_the_end() -> None:
    cluster = Cluster(0)
    cluster.add(A, known_peers={"10.9.9.9:7000": ""})
    cluster.run(5)
    assert cluster.view(A)["10.9.9.9:7000"][:2] == (0, "down")
    cluster.time += GONE_EXPIRE_SECONDS + 10
    cluster.run(2)
    assert "10.9.9.9:7000" not in cluster.view(A)


def test_who_hears_of_both_at_once_forgets_the_old_address_of_a_member() -> None:
    cluster = settled(2)
    old, new = "10.0.0.8:7000", "10.0.0.9:7000"
    values = (("HOST_ID", VersionedValue(16, "moved")), ("STATUS", VersionedValue(16, "NORMAL")))
    late = EndpointState(old, int(cluster.now.wall), 1000, 1, 0, 16, values)
    cluster.do(A, RequestReceived(GossipDigestAck2(cluster.engines[B].state.sender, (late,))))
    cluster.run(2)
    cluster.add(new, host_id="moved")
    cluster.run(40)
    assert cluster.view(A).keys() == {A, B, new}


# -- quarantine -------------------------------------------------------------------------------------------------------


def test_quarantine_refuses_up_to_a_generation_and_forgets_the_oldest() -> None:
    quarantine = Quarantine()
    quarantine.add(A, 10, FOREVER)
    quarantine.add(A, 5, 0.0)
    assert quarantine.is_rejected(A, 10, 1e12)
    assert not quarantine.is_rejected(A, 11, 0.0)
    quarantine.add(B, 3, 100.0)
    assert quarantine.is_rejected(B, 3, 99.0)
    quarantine.drop_expired(100.0)
    assert not quarantine.is_rejected(B, 3, 100.0)
    for n in range(QUARANTINE_MAX):
        quarantine.add(f"x{n}", 1, FOREVER)
    assert len(quarantine) == QUARANTINE_MAX
    assert not quarantine.is_rejected(A, 1, 0.0), "the oldest is dropped"
