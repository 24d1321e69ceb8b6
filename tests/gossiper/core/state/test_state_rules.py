"""Tests for each clause of the rules in `ClusterState`: merge, tombstones, rejection, identity, expiry, liveness."""

import itertools
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from state_driver import (
    GENERATION,
    HEARTBEAT,
    LOCAL,
    START,
    A,
    B,
    C,
    StateDriver,
    build_delta,
    build_tombstone,
)

from gossiper.core.detection.heartbeats import GossipedHeartbeats
from gossiper.core.detection.probes import Probes
from gossiper.core.model.effects import Send
from gossiper.core.model.endpoints import Networks
from gossiper.core.model.events import (
    EndpointAlive,
    EndpointDead,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    StateChanged,
)
from gossiper.core.model.messages import (
    PROTOCOL_VERSION,
    EchoReply,
    EchoRequest,
    EndpointState,
    Liveness,
    Sender,
    VersionedValue,
)
from gossiper.core.model.versions import Now, version_of
from gossiper.core.state import cluster as state_module
from gossiper.core.state.hosts import expand_host_id, find_by_host_id, list_current_members
from gossiper.core.state.quarantine import SavedPeer
from gossiper.core.state.retention import GUEST_SILENCE_INTERVALS

DAY = 86_400
LEFT = f"LEFT,{START.wall_ms + 50_000}"
SHUTDOWN = "shutdown,true"
HEARTBEAT_MAX = HEARTBEAT + 2 * DAY


@pytest.fixture
def node() -> StateDriver:
    return StateDriver()


def receive_heartbeat(node: StateDriver, heartbeat: int, endpoint: str = A, sender: str = A) -> None:
    node.state.apply_heartbeat(node.member(endpoint), heartbeat, sender)


def find_endpoint(node: StateDriver, host_id: str) -> str | None:
    members = find_by_host_id(node.table, host_id)
    return members[0].endpoint if members else None


# -- merge -------------------------------------------------------------------------------------------------------------


def test_deltas_in_any_order_yield_only_states_that_the_owner_had() -> None:
    history: list[dict[str, str | VersionedValue]] = [
        {"a": "1", "b": "1"},
        {"a": "2"},
        {"b": build_tombstone(30)},
        {"a": "4"},
    ]
    deltas = [build_delta(A, values, 10 * (i + 1), from_version=10 * i) for i, values in enumerate(history)]
    owner_states = [{key: value for delta in deltas[:count] for key, value in delta.values} for count in range(5)]
    for order in itertools.permutations(deltas):
        node = StateDriver()
        for delta in order:
            node.state.apply([delta], B)
            assert dict(node.export().values) == owner_states[node.view().states_version // 10]


@pytest.mark.parametrize(("version", "is_accepted"), [(9, False), (10, False), (11, True)])
def test_an_unknown_key_needs_a_version_above_the_watermark(node: StateDriver, version: int, is_accepted: bool) -> None:
    node.apply(A, {"other": "x"})
    node.apply(A, {"key": "value"}, version)
    assert ("key" in node.view().metadata) == is_accepted
    assert node.view().states_version == max(10, version)


@pytest.mark.parametrize(("from_version", "is_complete"), [(9, True), (10, True), (11, False)])
def test_values_wait_until_there_is_no_gap(node: StateDriver, from_version: int, is_complete: bool) -> None:
    node.apply(A, {"other": "x"})
    node.apply(A, {"STATUS": "NORMAL", "key": "value"}, 20, from_version=from_version)
    view = node.view()
    assert view.get("key") == ("value" if is_complete else None)
    assert (view.status, view.states_version) == (("NORMAL", 20) if is_complete else ("", 10))


@pytest.mark.parametrize(("from_version", "expected"), [(0, 10), (1, 0)])
def test_a_first_delta_is_complete_only_from_version_zero(node: StateDriver, from_version: int, expected: int) -> None:
    node.apply(A, {"key": VersionedValue(1, "x")}, from_version=from_version)
    assert (node.view().states_version, node.view().get("key")) == (expected, "x" if expected else None)


def test_an_older_generation_and_a_duplicate_change_nothing(node: StateDriver) -> None:
    node.add_member()
    before = node.export()
    node.advance(1)
    assert node.apply(A, {"key": "x"}, 20, generation=GENERATION - 1, heartbeat=HEARTBEAT + 1) == 0
    assert node.state.apply([before, replace(before, heartbeat=HEARTBEAT - 1)], B) == 0
    assert node.export() == before
    assert node.member().heartbeat_at == START.monotonic
    assert node.table.drain_events() == []


def test_a_newer_heartbeat_is_applied_but_is_not_an_update(node: StateDriver) -> None:
    member = node.add_member(A)
    node.advance(1)
    assert node.state.apply([build_delta(heartbeat=HEARTBEAT + 1)], B) == 0
    assert node.view().heartbeat == HEARTBEAT + 1
    assert (member.heartbeat_at, member.replied_at) == (START.monotonic + 1, START.monotonic)


def test_the_sender_of_each_heartbeat_is_recorded(node: StateDriver) -> None:
    for generation in (GENERATION, GENERATION + 2):
        assert node.state.apply([build_delta(generation=generation)], B) == 1
        assert node.member().heartbeat_source == B
    for step, sender in enumerate([A, B, C], 1):
        receive_heartbeat(node, HEARTBEAT + step, A, sender)
        assert node.member().heartbeat_source == sender


def test_deltas_cannot_grow_a_state_beyond_what_peers_accept(node: StateDriver) -> None:
    node.add_member(A)
    for version, updated_count in ((30, 1), (40, 0)):
        values: dict[str, str | VersionedValue] = {f"job{version}.{n}": "running" for n in range(200)}
        assert node.apply(A, values, version, from_version=10) == updated_count
    assert len(node.export(A).values) == 201
    assert node.apply(A, {"STATUS": "NORMAL", "last": "1"}, 50, gc_version=45, reset=True) == 1
    assert {key for key, _ in node.export(A).values} == {"STATUS", "last"}


def test_a_change_event_lists_the_changed_keys_with_status_first(node: StateDriver) -> None:
    node.add_member(A, same="1", deleted="1")
    old = node.view()
    assert node.apply(A, {"new": "1", "DC": "x", "STATUS": "LEAVING", "deleted": build_tombstone(20)}, 20) == 1
    assert node.table.drain_events() == [StateChanged(A, old, node.view(), ("STATUS", "DC", "deleted", "new"))]
    assert node.apply(A, {"never": build_tombstone(30)}, 30) == 1
    assert node.table.drain_events() == []


def test_joining_nodes_are_applied_last_and_older_generations_first(node: StateDriver) -> None:
    deltas = [build_delta(A, {"STATUS": "BOOT"}, generation=GENERATION - 4), build_delta(B)]
    assert node.state.apply([*deltas, build_delta(C, generation=GENERATION - 2)], B) == 3
    assert node.table.drain_events() == [EndpointJoined(endpoint, node.view(endpoint)) for endpoint in (C, B, A)]


def test_a_running_endpoint_may_publish_ahead_of_its_known_heartbeat(node: StateDriver) -> None:
    node.add_member()
    assert node.apply(A, {"key": "x"}, version_of(HEARTBEAT + 1, 0), heartbeat=HEARTBEAT + 1) == 1
    assert (node.view().get("key"), dict(node.state.rejected)) == ("x", {})


# -- tombstones and gc_version -----------------------------------------------------------------------------------------


def test_gc_version_never_decreases_within_a_generation(node: StateDriver) -> None:
    for received, expected in [(5, 5), (3, 5), (8, 8), (0, 8)]:
        node.apply(A, {"key": "x"}, gc_version=received)
        assert node.export().gc_version == expected
    assert node.member().build_state(7).reset
    assert not node.member().build_state(8).reset
    node.apply(A, generation=GENERATION + 2)
    assert node.export().gc_version == 0


@pytest.mark.parametrize(("gc_version", "is_kept"), [(9, True), (10, False), (11, False)])
def test_a_tombstone_is_purged_once_its_owner_has_purged_it(node: StateDriver, gc_version: int, is_kept: bool) -> None:
    node.apply(A, {"live": VersionedValue(5, "x"), "deleted": build_tombstone(10)})
    assert node.apply(A, gc_version=gc_version) == 0
    assert set(dict(node.export().values)) == ({"live", "deleted"} if is_kept else {"live"})
    node.apply(A, {"deleted": "stale"}, 9)
    assert node.view().get("deleted") is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"reset": True, "states_version": 20}, {"listed"}),
        ({"reset": False, "states_version": 20}, {"listed", "omitted"}),
        ({"reset": True, "states_version": 10}, {"listed", "omitted"}),
        ({"reset": True, "states_version": 20, "from_version": 11}, {"listed", "omitted"}),
    ],
)
def test_only_a_newer_reset_drops_omitted_keys(node: StateDriver, fields: dict[str, Any], expected: set[str]) -> None:
    node.apply(A, {"listed": "x", "omitted": "x"})
    node.apply(A, {"listed": "x"}, **fields)
    assert set(node.view().metadata) == expected


def test_the_owner_purges_only_tombstones_up_to_the_given_version(node: StateDriver) -> None:
    node.state.publish({"live": "x", "a": None}, 10)
    node.state.publish({"b": None}, 20)
    node.state.publish({"c": None}, 30)
    assert dict(node.export(LOCAL).values)["a"] == build_tombstone(10)
    for limit, gc_version, keys in [(9, 0, "a b c"), (20, 20, "c"), (15, 20, "c"), (29, 20, "c"), (99, 30, "")]:
        node.state.purge_tombstones(limit)
        state = node.export(LOCAL)
        assert (state.gc_version, set(dict(state.values))) == (gc_version, {"live", *keys.split()})


# -- the local node ----------------------------------------------------------------------------------------------------


def test_local_versions_and_generations_must_increase(node: StateDriver) -> None:
    node.state.publish({"key": "x"}, 10)
    for step in (0, -1):
        with pytest.raises(ValueError, match="version"):
            node.state.publish({"key": "y"}, 10 + step)
        with pytest.raises(ValueError, match="generation"):
            node.state.start_generation(GENERATION + step)
    assert node.view(LOCAL).get("key") == "x"


def test_a_new_local_generation_starts_empty(node: StateDriver) -> None:
    peer = node.add_member()
    node.state.publish({"key": "x", "deleted": None}, 10)
    node.state.purge_tombstones(10)
    node.state.record_peer_knowledge(peer, GENERATION, 10)
    node.state.start_generation(GENERATION + 2)
    assert node.export(LOCAL) == EndpointState(LOCAL, GENERATION + 2, 1000, 1, 0, 0)
    assert peer.acked_local_version == 0
    assert node.state.sender == Sender("shop", PROTOCOL_VERSION, LOCAL, GENERATION + 2)
    assert (node.view(LOCAL).liveness, node.view(LOCAL).confirmed) == (Liveness.ALIVE, True)


@pytest.mark.parametrize(
    ("fields", "must_refute"),
    [
        ({}, False),
        ({"heartbeat": 0}, True),
        ({"heartbeat": 2}, True),
        ({"states_version": 11}, True),
        ({"heartbeat": 2, "generation": GENERATION - 2}, False),
        ({"heartbeat": 2, "generation": GENERATION + 2}, False),
    ],
)
def test_peers_cannot_change_the_local_state(node: StateDriver, fields: dict[str, Any], must_refute: bool) -> None:
    node.state.publish({"key": "x"}, 10)
    before = node.export(LOCAL)
    claim = replace(before, **fields)
    assert node.state.apply([claim], A) == 0
    assert (node.export(LOCAL), node.state.claims, node.state.needs_new_generation) == (before, [claim], must_refute)
    node.state.apply([before], A)
    node.state.record_peer_knowledge(None, GENERATION, 10)
    receive_heartbeat(node, 1, LOCAL)
    assert node.state.needs_new_generation == must_refute


def test_the_version_that_a_peer_acknowledged_only_increases(node: StateDriver) -> None:
    peer = node.add_member()
    node.state.publish({"key": "x"}, 10)
    for sender, generation, version in [
        (peer, GENERATION, 8),
        (peer, GENERATION, 5),
        (peer, 7, 99),
        (None, GENERATION, 10),
    ]:
        node.state.record_peer_knowledge(sender, generation, version)
        assert (peer.acked_local_version, node.state.needs_new_generation) == (8, False)
    node.state.record_peer_knowledge(None, GENERATION, 11)
    assert node.state.needs_new_generation


@pytest.mark.parametrize("heartbeat", [2, HEARTBEAT_MAX + 1])
def test_a_digest_cannot_advance_the_local_heartbeat(node: StateDriver, heartbeat: int) -> None:
    receive_heartbeat(node, heartbeat, LOCAL)
    assert (node.view(LOCAL).heartbeat, node.state.needs_new_generation, dict(node.state.rejected)) == (1, True, {})


# -- rejection ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("accepted", "rejected", "reason"),
    [
        (
            build_delta(generation=int(START.wall) + DAY),
            build_delta(generation=int(START.wall) + DAY + 1),
            "invalid_generation",
        ),
        (build_delta(heartbeat=1), build_delta(heartbeat=0), "invalid_heartbeat"),
        (build_delta(heartbeat=HEARTBEAT_MAX), build_delta(heartbeat=HEARTBEAT_MAX + 1), "invalid_heartbeat"),
        (
            build_delta(A, {"STATUS": f"LEFT,{START.wall_ms + 1}"}),
            build_delta(A, {"STATUS": f"LEFT,{START.wall_ms}"}),
            "expired",
        ),
        (build_delta(A, {"STATUS": "NORMAL,5"}), build_delta(A, {"STATUS": "removed,id,5"}), "expired"),
        (build_delta(A), build_delta("127.0.1.1:7000"), "not_allowed"),
    ],
)
def test_an_invalid_state_is_counted_and_ignored(accepted: EndpointState, rejected: EndpointState, reason: str) -> None:
    node = StateDriver(networks=Networks(["127.0.0.0/24"]))
    assert node.state.apply([rejected, rejected], B) == 0
    assert (dict(node.state.rejected), len(node.table)) == ({reason: 2}, 1)
    assert node.state.is_allowed(LOCAL)
    assert node.state.apply([accepted], B) == 1


def test_setting_the_clock_back_does_not_invalidate_a_generation(node: StateDriver) -> None:
    node.table.now = Now(START.monotonic + 1, START.wall - 5 * DAY)
    assert node.table.generation_max == START.wall + 1 + DAY
    assert node.apply() == 1


def test_only_newer_and_possible_heartbeats_are_applied(node: StateDriver) -> None:
    member = node.add_member()
    node.advance(0.5)
    for heartbeat in (HEARTBEAT - 1, HEARTBEAT, HEARTBEAT_MAX + 1, HEARTBEAT_MAX + 1):
        receive_heartbeat(node, heartbeat)
    assert (member.heartbeat, member.heartbeat_at) == (HEARTBEAT, START.monotonic)
    receive_heartbeat(node, HEARTBEAT_MAX)
    assert (node.view().heartbeat, node.state.needs_new_generation) == (HEARTBEAT_MAX, False)
    assert dict(node.state.rejected) == {"invalid_heartbeat": 2}


def test_a_stopped_generation_accepts_nothing_after_its_last_tick(node: StateDriver) -> None:
    node.apply(A, {"STATUS": SHUTDOWN})
    receive_heartbeat(node, HEARTBEAT + 1)
    assert node.apply(A, {"early": "x"}, version_of(HEARTBEAT, 15), heartbeat=HEARTBEAT + 1) == 1
    for _ in range(2):
        assert node.apply(A, {"late": "x"}, version_of(HEARTBEAT + 1, 0), heartbeat=HEARTBEAT + 1) == 0
    assert (node.view().heartbeat, set(node.view().metadata)) == (HEARTBEAT, {"STATUS", "early"})
    assert dict(node.state.rejected) == {"after_last_words": 2}


@pytest.mark.parametrize(("solicited", "accepted"), [(True, 3), (False, 2)])
def test_new_endpoints_are_limited(
    node: StateDriver, monkeypatch: pytest.MonkeyPatch, solicited: bool, accepted: int
) -> None:
    monkeypatch.setattr(state_module, "ENDPOINTS_MAX", 6)
    monkeypatch.setattr(state_module, "UNCONFIRMED_ENDPOINTS_MAX", 3)
    node.add_member(A)
    node.apply(B)
    deltas = [build_delta(f"127.0.1.{host}:7000") for host in range(5)]
    assert node.state.apply(deltas, A, solicited=solicited) == accepted
    assert dict(node.state.rejected) == {"too_many_endpoints": 5 - accepted}


@pytest.mark.parametrize(("limit", "solicited", "is_evicted"), [(3, False, True), (4, False, False), (3, True, False)])
def test_only_down_unconfirmed_endpoints_are_evicted_at_the_limit(
    node: StateDriver, monkeypatch: pytest.MonkeyPatch, limit: int, solicited: bool, is_evicted: bool
) -> None:
    monkeypatch.setattr(state_module, "UNCONFIRMED_ENDPOINTS_MAX", limit)
    member, newcomer = "127.0.1.1:7000", "127.0.1.2:7000"
    node.add_member(member)
    node.mark_down(member)
    node.state.apply([build_delta(A), build_delta(B), build_delta(C, {"STATUS": LEFT})], member)
    node.mark_down()
    old = node.view()
    node.table.drain_events()
    assert node.state.apply([build_delta(newcomer)], member, solicited=solicited) == 1
    assert node.table.drain_events()[:-1] == [EndpointForgotten(A, old, "silent")] * is_evicted
    assert node.state.quarantine.is_rejected(A, GENERATION, START.monotonic + 59) == is_evicted
    assert not node.state.quarantine.is_rejected(A, GENERATION, START.monotonic + 60)


def test_an_impossible_heartbeat_of_a_stopped_generation_is_not_counted(node: StateDriver) -> None:
    node.apply(A, {"STATUS": SHUTDOWN})
    receive_heartbeat(node, HEARTBEAT_MAX + 1)
    assert (node.view().heartbeat, dict(node.state.rejected)) == (HEARTBEAT, {})


def test_states_are_solicited_by_default(node: StateDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_module, "UNCONFIRMED_ENDPOINTS_MAX", 1)
    assert node.state.apply([build_delta(A), build_delta(B)], A) == 2


def test_each_eviction_makes_room_for_one_new_endpoint(node: StateDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_module, "UNCONFIRMED_ENDPOINTS_MAX", 3)
    node.state.apply([build_delta(A), build_delta(B), build_delta(C)], A)
    node.mark_down()
    deltas = [build_delta(f"127.0.1.{host}:7000") for host in range(3)]
    assert node.state.apply(deltas, B, solicited=False) == 1


def test_a_known_endpoint_is_allowed_outside_the_networks() -> None:
    state = StateDriver(networks=Networks(["127.0.1.0/24"])).state
    assert (state.is_allowed(LOCAL), state.is_allowed(A)) == (True, False)


# -- restarts and departures -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old_id", "new_id", "event"),
    [
        ("a", "a", EndpointRestarted),
        ("a", "b", EndpointReplaced),
        ("", "b", EndpointRestarted),
        ("a", "", EndpointRestarted),
    ],
)
def test_a_restart_discards_the_previous_generation(node: StateDriver, old_id: str, new_id: str, event: type) -> None:
    node.apply(A, {"key": "x", **({"HOST_ID": old_id} if old_id else {})})
    node.reply()
    node.table.drain_events()
    old = node.view()
    node.advance(1)
    delta = build_delta(A, {"HOST_ID": new_id} if new_id else {}, 5, generation=GENERATION + 1, heartbeat=3)
    assert node.state.apply([delta], B) == 1
    assert (node.export(), node.view().liveness) == (delta, Liveness.UNKNOWN)
    assert node.table.drain_events() == [event(A, old, node.view())]
    assert [find_endpoint(node, host_id) for host_id in "ab"] == [A if new_id == name else None for name in "ab"]


@pytest.mark.parametrize("generation", [GENERATION, GENERATION + 1])
@pytest.mark.parametrize("status", [SHUTDOWN, LEFT, f"removed,id,{START.wall_ms + 1}"])
def test_a_terminal_status_marks_a_member_down(node: StateDriver, status: str, generation: int) -> None:
    node.add_member()
    name = status.partition(",")[0]
    old = node.view()
    node.apply(A, {"STATUS": status, **({"REMOVED_BY": "b"} if name == "removed" else {})}, 20, generation=generation)
    node.reply()
    new = node.view()
    events = [event for event in node.table.drain_events() if not isinstance(event, StateChanged)]
    if generation > GENERATION and name != "removed":  # a removal is not a restart
        assert isinstance(events.pop(0), EndpointRestarted)
    dead, *rest = events
    assert isinstance(dead, EndpointDead)
    assert (dead.endpoint, dead.old.alive, dead.new, dead.reason) == (A, True, new, name)
    assert rest == {"LEFT": [EndpointLeft(A, old, new)], "removed": [EndpointRemoved(A, old, new, "b")]}.get(name, [])
    assert new.liveness is Liveness.DOWN


@pytest.mark.parametrize("extra", [{}, {"REMOVED_BY": "b"}])
def test_a_departure_is_reported_once(node: StateDriver, extra: dict[str, str]) -> None:
    node.apply(A, {"STATUS": LEFT, **extra})
    view = node.view()
    event = EndpointRemoved(A, view, view, "b") if extra else EndpointLeft(A, view, view)
    assert node.table.drain_events() == [EndpointJoined(A, view), event]
    node.apply(A, {"key": "x"}, 20)
    node.apply(A, {"STATUS": LEFT}, generation=GENERATION + 1)
    assert node.drain_event_types() == [StateChanged, EndpointRestarted]


# -- host ids and replacement ------------------------------------------------------------------------------------------


def test_a_changed_or_deleted_host_id_no_longer_resolves(node: StateDriver) -> None:
    node.add_member(A, HOST_ID="old")
    node.apply(A, {"HOST_ID": "new"}, 20)
    assert (find_endpoint(node, "old"), find_endpoint(node, "new")) == (None, A)
    node.apply(A, {"HOST_ID": build_tombstone(30)}, 30)
    assert node.view().host_id is None


def test_a_host_id_prefix_must_be_unambiguous(node: StateDriver) -> None:
    node.add_member(A, HOST_ID="ab")
    node.add_member(B, HOST_ID="aBc")
    node.state.restore_peers([SavedPeer(C, "saved", "", "", GENERATION, int(START.wall))])
    assert [expand_host_id(node.table, prefix) for prefix in ("ab", "AbC", "s", "x")] == ["ab", "aBc", "saved", "x"]
    with pytest.raises(ValueError, match="ambiguous"):
        expand_host_id(node.table, "a")
    node.apply(B, generation=GENERATION + 2)
    assert expand_host_id(node.table, "a") == "ab"


def test_restored_endpoints_are_down_until_they_rejoin() -> None:
    node = StateDriver(networks=Networks(["127.0.0.0/24"]))
    outside = "127.0.1.1:7000"
    ids = {A: "a", C: "", LOCAL: "predecessor", outside: "outside"}
    node.state.restore_peers([SavedPeer(*pair, "", "", GENERATION, int(START.wall)) for pair in ids.items()])
    assert list(node.state.saved_peers) == [A]
    assert (outside in node.table, node.view(LOCAL).generation, node.view(C).host_id) == (False, GENERATION, None)
    view = node.view(A)
    assert (view.generation, view.liveness, view.confirmed) == (0, Liveness.DOWN, True)
    assert view._versioned == {"HOST_ID": VersionedValue(0, "a")}
    node.apply(A)
    assert node.table.drain_events() == [EndpointJoined(A, node.view())]
    assert node.state.saved_peers == {}


# -- expiry ------------------------------------------------------------------------------------------------------------


def assert_forgotten_after(node: StateDriver, seconds: float) -> None:
    """Assert that `A` is still known after `seconds` and is forgotten immediately afterwards."""
    for step, is_known in [(seconds, True), (2**-8, False)]:
        node.advance(step)
        node.state.remove_expired()
        assert (A in node.table) == is_known


def test_a_departed_generation_expires_and_never_returns(node: StateDriver) -> None:
    node.state.publish({"STATUS": LEFT}, 10)
    node.add_member()
    node.apply(A, {"STATUS": LEFT}, 20)
    old = node.view()
    node.table.drain_events()
    for step, events in [(49, []), (1, [EndpointForgotten(A, old, "expired")])]:
        node.advance(step)
        node.state.remove_expired()
        assert node.table.drain_events() == events
    node.advance(DAY)
    assert (node.apply(A), dict(node.state.rejected)) == (0, {"quarantined": 1})
    assert node.apply(A, generation=GENERATION + 1) == 1


@pytest.mark.parametrize(
    ("status", "is_confirmed", "interval_ms", "seconds"),
    [
        ("", True, 1000, 30),
        ("", True, 500, 30),
        ("", True, 2000, 60),
        ("", False, 1000, 30),
        ("BOOT", True, 1000, 300),
    ],
)
def test_a_silent_non_member_is_forgotten_and_quarantined(
    node: StateDriver, status: str, is_confirmed: bool, interval_ms: int, seconds: int
) -> None:
    node.apply(A, {"STATUS": status} if status else {}, interval_ms=interval_ms)
    node.advance(5)
    receive_heartbeat(node, HEARTBEAT + 1)
    if is_confirmed:
        node.reply()
    node.mark_down()
    old = node.view()
    assert_forgotten_after(node, seconds)
    assert node.table.drain_events()[-1] == EndpointForgotten(A, old, "silent")
    for step, entries in [(60 * max(1, interval_ms / 1000) - 2**-8, 1), (2**-8, 0)]:
        node.advance(step)
        node.state.remove_expired()
        quarantine = node.state.quarantine
        assert len(quarantine._permanent_entries) + len(quarantine._temporary_entries) == entries


def test_members_and_endpoints_that_are_not_down_are_kept(node: StateDriver) -> None:
    node.add_member(A)
    node.mark_down()
    node.apply(B)
    node.advance(10 * DAY)
    node.state.remove_expired()
    assert len(node.table) == 3


@pytest.mark.parametrize(("heartbeat", "seconds"), [(HEARTBEAT, 1000), (HEARTBEAT - 50, 950)])
def test_a_down_member_is_forgotten_relative_to_its_last_heartbeat(heartbeat: int, seconds: int) -> None:
    node = StateDriver(forget_seconds=1000)
    node.restore_address()
    node.apply(A, {"STATUS": SHUTDOWN}, heartbeat=heartbeat)
    node.apply(B, {"STATUS": f"LEFT,{START.wall_ms + DAY * 1000}"}, heartbeat=1)
    assert_forgotten_after(node, seconds)
    assert B in node.table


@pytest.mark.parametrize("later_heartbeats", [0, 20])
def test_a_member_with_a_slow_clock_is_forgotten_relative_to_its_conviction(later_heartbeats: int) -> None:
    """The local timeout is 30 intervals short, so that a late conviction does not make this node forget it last."""
    node = StateDriver(failure_detection="heartbeats", forget_seconds=1000)
    node.add_member(A, generation=GENERATION - 500)
    node.advance(later_heartbeats)
    receive_heartbeat(node, HEARTBEAT + later_heartbeats)
    node.mark_down()
    assert_forgotten_after(node, 970 - 2**-8)


@pytest.mark.parametrize(("forget_seconds", "seconds"), [(1000, 1000), (9 * DAY, 3 * DAY)])
def test_a_restored_address_expires_without_an_event(forget_seconds: int, seconds: int) -> None:
    node = StateDriver(forget_seconds=forget_seconds)
    node.restore_address(A, "a")
    node.state.restore_peers([SavedPeer(B, "b", "", "", GENERATION, int(START.wall) - 3 * DAY + 10)])
    node.advance(10)
    node.state.remove_expired()
    assert node.state.saved_peers == {}
    assert_forgotten_after(node, seconds - 10)
    assert node.table.drain_events() == []


def test_a_confirmed_endpoint_with_a_partial_state_is_forgotten(node: StateDriver) -> None:
    node.restore_address(A, "a")
    node.apply(A, {"STATUS": "NORMAL"}, from_version=5)
    node.mark_down()
    assert_forgotten_after(node, 30)


def test_a_down_member_does_not_get_the_timeout_of_a_joining_node() -> None:
    node = StateDriver(forget_seconds=100)
    node.add_member()
    node.mark_down()
    assert_forgotten_after(node, 100)


def test_a_member_that_never_replied_is_forgotten_by_its_own_clock() -> None:
    node = StateDriver(failure_detection="heartbeats", forget_seconds=1000)
    node.restore_address()
    node.apply(A, {"STATUS": "NORMAL"}, heartbeat=HEARTBEAT - 50)
    node.mark_down()
    assert_forgotten_after(node, 950)


# -- verdicts ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offset", [-50, 0, 10**9])
def test_a_conviction_is_never_dated_in_the_future(node: StateDriver, offset: int) -> None:
    node.apply(A, verdict=2, convicted_seconds=int(START.wall) + offset)
    assert node.export().convicted_seconds == int(START.wall) + min(0, offset)


def test_only_a_higher_verdict_can_postpone_the_date_of_a_conviction(node: StateDriver) -> None:
    now = int(START.wall)
    for verdict, age, expected_age in [(2, 50, 50), (2, 10, 50), (4, 90, 50), (6, 20, 20)]:
        node.apply(A, verdict=verdict, convicted_seconds=now - age)
        assert node.export().convicted_seconds == now - expected_age


def test_verdicts_are_ignored_without_monitors() -> None:
    """No member could outbid a forged admission, so every copy of it would revive a dead member."""
    node = StateDriver(failure_detection="heartbeats")
    node.add_member()
    node.mark_down()
    node.apply(A, verdict=1, convicted_seconds=int(START.wall))
    assert (node.view().liveness, node.export().verdict, node.export().convicted_seconds) == (Liveness.DOWN, 0, 0)


# -- probes and timeouts with gossiped heartbeats ----------------------------------------------------------------------


class HeartbeatDriver(StateDriver):
    """The state of a node together with its probes and its failure detection."""

    def __init__(self, phi_threshold: float = 8.0) -> None:
        super().__init__(failure_detection="heartbeats")
        self.probes = Probes(self.state, Random(1))
        self.detection = GossipedHeartbeats(self.state, self.probes, phi_threshold=phi_threshold)

    def send_probes(self) -> list[str]:
        return [effect.peer for effect in self.probes.send_waiting() if isinstance(effect, Send)]

    def fail_probe(self, generation: int = GENERATION) -> None:
        self.probes.record_outcome(A, EchoRequest(self.state.sender, generation))

    def run(self, seconds: float) -> None:
        """Run a round every quarter of a second, so that no gap counts as a pause."""
        for _ in range(int(4 * seconds)):
            self.advance(0.25)
            self.detection.start_round()


def test_an_endpoint_is_alive_after_its_first_reply_and_needs_no_further_probe() -> None:
    node = HeartbeatDriver()
    node.apply()
    assert (node.view().liveness, node.view().confirmed, node.send_probes()) == (Liveness.UNKNOWN, False, [A])
    node.probes.record_outcome(A, EchoRequest(node.state.sender, GENERATION))
    node.reply()
    node.reply()
    assert (node.drain_event_types(), node.view().confirmed) == ([EndpointJoined, EndpointAlive], True)
    receive_heartbeat(node, HEARTBEAT + 1)
    node.probes.start_round()
    assert node.send_probes() == []


@pytest.mark.parametrize(("heartbeat", "is_applied"), [(99, False), (100, False), (101, True), (10**9, False)])
def test_a_reply_advances_only_a_newer_possible_heartbeat(heartbeat: int, is_applied: bool) -> None:
    node = HeartbeatDriver()
    member = node.add_member()
    node.advance(1)
    node.detection.handle_probe_reply(member, EchoReply(replace(node.state.sender, endpoint=A), heartbeat))
    assert member.heartbeat == (heartbeat if is_applied else HEARTBEAT)
    assert (member.heartbeat_at, member.replied_at) == (START.monotonic + is_applied, START.monotonic + 1)


def test_an_endpoint_gets_one_probe_at_a_time_and_one_per_round() -> None:
    node = HeartbeatDriver()
    node.apply()
    assert node.send_probes() == [A]
    node.fail_probe(GENERATION - 2)
    node.probes.start_round()
    assert node.send_probes() == []
    node.fail_probe()
    node.probes.start_round()
    assert node.send_probes() == [A]
    node.fail_probe()
    receive_heartbeat(node, HEARTBEAT + 1)
    assert node.send_probes() == []


def test_a_down_endpoint_is_probed_once_per_new_heartbeat() -> None:
    node = HeartbeatDriver()
    node.add_member()
    assert node.send_probes() == []
    node.mark_down()
    assert node.send_probes() == []
    receive_heartbeat(node, HEARTBEAT + 1)
    assert node.send_probes() == [A]
    node.fail_probe()
    node.probes.start_round()
    assert node.send_probes() == []


def test_a_stopped_generation_is_not_probed() -> None:
    node = HeartbeatDriver()
    node.apply()
    node.apply(A, {"STATUS": SHUTDOWN}, 20)
    assert node.send_probes() == []


# Phi reaches 8 after 8 ln(10) = 18.42 mean intervals, and the first interval is assumed to be 2 s.
@pytest.mark.parametrize(
    ("threshold", "seconds", "down"), [(8.0, 36.75, set()), (8.0, 37.0, {A, B}), (0.01, 0.25, {A, B})]
)
def test_silence_convicts_after_the_timeout(threshold: float, seconds: float, down: set[str]) -> None:
    node = HeartbeatDriver(threshold)
    node.add_member(A)
    node.apply(B)
    node.run(seconds)
    assert {endpoint for endpoint in (LOCAL, A, B) if node.view(endpoint).liveness is Liveness.DOWN} == down
    reasons = [event.reason for event in node.table.drain_events() if isinstance(event, EndpointDead)]
    assert reasons == ["convicted"] * (A in down)


def test_a_restart_resets_the_arrival_window() -> None:
    node = HeartbeatDriver()
    node.add_member()
    for step in range(1, 20):
        node.run(1)
        receive_heartbeat(node, HEARTBEAT + step)
    node.apply(generation=GENERATION + 2)
    node.run(30)
    assert node.view().liveness is Liveness.UNKNOWN


def test_only_a_confirmed_later_member_hides_one_that_is_down(node: StateDriver) -> None:
    old = node.add_member(A, HOST_ID="id")
    node.mark_down(A)
    node.apply(B, {"HOST_ID": "id"}, generation=GENERATION + 2)
    assert old in list_current_members(node.table)
    node.reply(B)
    assert old not in list_current_members(node.table)
    assert A in node.table


def test_member_that_a_peer_has_dropped_is_forgotten_only_after_a_silence() -> None:
    driver = StateDriver()
    member = driver.add_member()
    driver.advance(100)
    driver.mark_down()
    driver.advance(GUEST_SILENCE_INTERVALS)
    driver.state.forget_dropped(member)
    assert A in driver.table
    driver.advance(1)
    driver.state.forget_dropped(member)
    assert A not in driver.table


def test_members_that_are_not_joining_are_applied_by_generation_with_or_without_a_status() -> None:
    driver = StateDriver()
    states = [build_delta(A), build_delta(B, {"STATUS": "NORMAL"}, generation=GENERATION - 1)]
    driver.state.apply(states, A)
    assert [event.endpoint for event in driver.table.drain_events() if isinstance(event, EndpointJoined)] == [B, A]
