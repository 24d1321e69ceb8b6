"""Tests of what a member with a valid certificate can and cannot do in the name of another member.

The engines run in virtual time with real certificates. Unless a test says otherwise, the attacker's certificate covers
the victim's host too, which is the harder case.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from copy import deepcopy
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, Final

import pytest
from certificates import Authority, Signatures
from engine_cluster import Cluster

from gossiper import AsyncGossiper, GossipConfig, limits
from gossiper.core.dissemination import replay
from gossiper.core.effects import (
    Broadcast,
    CandidacyRequested,
    Count,
    Publish,
    ReplyReceived,
    RequestReceived,
    Send,
    Stop,
    Warn,
)
from gossiper.core.identity.shadow import ShadowConfig, ShadowRound
from gossiper.core.messages import (
    Conviction,
    DigestColumns,
    EndpointState,
    EventProof,
    Farewell,
    GossipDigestAck,
    GossipDigestSyn,
    IndirectEchoAck,
    IndirectEchoRequest,
    Receipt,
    Request,
    Rumour,
    Sender,
    SilentMember,
    Suspicion,
    UserEvent,
    VersionedValue,
)
from gossiper.core.quarantine import SavedPeer, build_saved_state
from gossiper.errors import PeerProtocolError
from gossiper.metrics import GossipMetrics
from gossiper.transport.grpc import GrpcTransport
from gossiper.wire import codec
from gossiper.wire.event_signatures import sign_event, verify_event
from peerkit.tls.credentials import Tls

pytestmark = pytest.mark.slow

A, B, VICTIM, EVE = "10.0.0.0:7000", "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.2:7001"
MEMBERS: Final = (A, B, VICTIM, EVE)
#: An endpoint on the victim's host that no member knows.
UNKNOWN: Final = "10.0.0.2:7002"
#: The number of gossip rounds within which a victim must recover.
RECOVERY_ROUNDS: Final = 6


class SignedCluster(Cluster):
    """A cluster whose members sign with certificates, and whose attacker sends through the codec."""

    def __init__(self, directory: Path) -> None:
        super().__init__(0, uses_monitors=True)
        self.authority = Authority(directory, "test")
        for endpoint in MEMBERS:
            self.authority.issue(endpoint, host=endpoint.partition(":")[0], host_id=f"host-{endpoint}")
            self.start(endpoint)
        self.run(12)
        assert self.is_converged()

    def start(self, endpoint: str) -> None:
        self.add(endpoint, signatures=Signatures(self.authority.directory / endpoint))

    def get_tls(self, endpoint: str) -> Tls:
        return Tls(self.authority.directory / endpoint)

    def get_sender(self, endpoint: str = EVE, generation: int | None = None) -> Sender:
        sender = self.engines[endpoint].state.sender
        return sender if generation is None else replace(sender, generation=generation)

    def attack(self, target: str, request: Request) -> list[Any]:
        """Deliver ``request`` as the transport would after receiving it over a connection of the attacker."""
        request = codec.DECODERS[codec.KINDS[type(request)]](codec.encode(request))
        sender = replace(request.sender, identity=self.get_tls(EVE).identity)
        return self.dispatch(target, RequestReceived(replace(request, sender=sender)))

    def push_events(self, target: str, *events: UserEvent, hops: int = 1) -> list[Any]:
        return self.attack(target, Rumour(self.get_sender(), (), hops, user_events=events))

    def push_state(self, target: str, state: EndpointState) -> None:
        self.attack(target, Rumour(self.get_sender(), (state,)))

    def sign(self, signer: str, event: Any, host_id: str = "") -> Any:
        expires_at_ms = self.now.wall_ms + 1000 * limits.USER_EVENT_LIFETIME_SECONDS
        return replace(event, proof=sign_event(self.get_tls(signer), event, host_id or f"host-{signer}", expires_at_ms))

    def broadcast(self, endpoint: str, name: str) -> Any:
        """Broadcast an event, and return it as the attacker has seen it in transit."""
        self.dispatch(endpoint, Broadcast(UserEvent(endpoint, name)))
        self.advance_time(0.5)
        return next(event for event in self.list_sent_events() if event.name == name)

    def list_sent_events(self) -> list[UserEvent]:
        requests = [effect.request for effect in self.effects if isinstance(effect, Send)]
        return [event for request in requests if isinstance(request, Rumour) for event in request.user_events]

    def list_names(self, endpoint: str) -> list[str]:
        return [event.name for event in self.events[endpoint] if isinstance(event, UserEvent)]

    def count_rejections(self) -> Counter[str]:
        counts = (effect for effect in self.effects if isinstance(effect, Count) and "refused_entries" in effect.name)
        return Counter(count.label for count in counts for _ in range(count.amount))

    def export(self, endpoint: str) -> EndpointState:
        state = self.engines[endpoint].state
        return state.table.build_state(state.local_slot, 0)

    def list_owners(self, observer: str) -> list[str]:
        state, owners = self.engines[observer].state, self.engines[observer].owners
        views = {view.endpoint: view for view in map(state.get_view, state.table.used_slots().tolist())}
        return [
            owners.find_owners(str(key), 1, where=(), serving=True, members=views.values, member=views.get)[0].endpoint
            for key in range(64)
        ]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> SignedCluster:
    return SignedCluster(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def cluster(template: SignedCluster) -> SignedCluster:
    copy = deepcopy(template)
    copy.effects.clear()
    return copy


def add_values(state: EndpointState, values: dict[str, VersionedValue], **changes: Any) -> EndpointState:
    state = replace(state, values=tuple({**dict(state.values), **values}.items()), **changes)
    return replace(state, heartbeat=max(state.heartbeat, state.latest_tick))


# -- user events ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ahead_seconds", [0, 80_000])
@pytest.mark.parametrize("proof", ["none", "own host id", "victim's host id", "copied"])
def test_forged_event_is_rejected_and_does_not_silence_its_victim(
    cluster: SignedCluster, ahead_seconds: int, proof: str
) -> None:
    genuine_event = cluster.broadcast(VICTIM, "before")
    event = UserEvent(VICTIM, "forged", generation=genuine_event.generation + ahead_seconds, lamport_time=5000)
    event = {
        "none": event,
        "own host id": cluster.sign(EVE, event),
        "victim's host id": cluster.sign(EVE, event, f"host-{VICTIM}"),
        "copied": replace(event, proof=genuine_event.proof),
    }[proof]
    for target in A, VICTIM:
        (warning,) = [effect.text for effect in cluster.push_events(target, event) if isinstance(effect, Warn)]
        assert f"from {EVE} ({cluster.get_tls(EVE).identity})" in warning
        assert VICTIM in warning
    assert cluster.broadcast(VICTIM, "after").lamport_time == 2
    assert [cluster.list_names(member) for member in MEMBERS] == [["before", "after"]] * 4
    assert event not in cluster.list_sent_events()
    assert cluster.count_rejections() == {"forged_event": 2}


EVENT: Final = UserEvent(VICTIM, "load", b"?", 5, 6)
CHANGES: Final = {
    "endpoint": UNKNOWN,
    "name": "other",
    "payload": b"!",
    "generation": 6,
    "lamport_time": 7,
}


def test_event_signature_covers_every_field(cluster: SignedCluster) -> None:
    tls = cluster.get_tls(A)
    host_ids = [cluster.get_tls(VICTIM).identity.make_host_id(digit * 32) for digit in "12"]
    event = cluster.sign(VICTIM, EVENT, host_ids[0])
    assert verify_event(tls, event, None).signer == cluster.get_tls(VICTIM).identity.uri
    assert {*CHANGES, "proof"} == {field.name for field in fields(UserEvent)}
    for forgery in (
        *(replace(event, **{name: value}) for name, value in CHANGES.items()),
        replace(event, proof=replace(event.proof, host_id=host_ids[1])),
        replace(event, proof=replace(event.proof, expires_at_ms=event.proof.expires_at_ms + 1)),
    ):
        assert "signature" in verify_event(tls, forgery, None).error, forgery


def test_event_of_an_unknown_origin_needs_a_certificate_for_its_host_and_host_id(
    cluster: SignedCluster, tmp_path: Path
) -> None:
    cluster.authority.issue("website", "client", host="10.0.0.2")
    foreign_tls = Tls(Authority(tmp_path, "test").issue("node", host="10.0.0.2", host_id="foreign"))
    event = UserEvent(UNKNOWN, "forged", b"", 5, 1)
    cluster.push_events(
        A,
        cluster.sign(B, event),
        cluster.sign(EVE, event, f"host-{VICTIM}"),
        cluster.sign("website", event, "website"),
        replace(event, proof=sign_event(foreign_tls, event, "foreign", cluster.now.wall_ms + 1000)),
        cluster.sign(VICTIM, replace(event, name="genuine")),
    )
    cluster.advance_time(0.5)
    assert cluster.list_names(A) == cluster.list_names(B) == ["genuine"]
    assert cluster.count_rejections() == {"forged_event": 4}


def test_nodes_on_one_host_do_not_share_a_replay_window(cluster: SignedCluster) -> None:
    cluster.push_events(A, cluster.sign(EVE, UserEvent(UNKNOWN, "early", b"", int(cluster.now.wall) + 80_000, 1)))
    cluster.push_events(A, cluster.sign(VICTIM, UserEvent(UNKNOWN, "genuine", b"", int(cluster.now.wall), 1)))
    assert cluster.list_names(A) == ["early", "genuine"]


def test_new_node_can_send_events_from_the_address_of_a_dead_member(cluster: SignedCluster) -> None:
    generation = cluster.engines[VICTIM].generation
    cluster.kill(VICTIM)
    cluster.run(8)
    for name, step in ("same run", 0), ("new run", 2):
        cluster.push_events(A, cluster.sign(EVE, UserEvent(VICTIM, name, b"", generation + step, 1)))
    assert cluster.list_names(A) == ["new run"]


def test_members_that_share_a_certificate_can_send_events(cluster: SignedCluster) -> None:
    tls = cluster.get_tls(VICTIM)
    for digit in "34":
        endpoint, host_id = f"10.0.0.2:700{digit}", tls.identity.make_host_id(digit * 32)
        cluster.add(endpoint, host_id=host_id, signatures=Signatures(tls.directory))
        cluster.run(12)
        cluster.broadcast(endpoint, digit)
    assert cluster.list_names(A) == ["3", "4"]


def test_events_from_before_and_after_a_renewal_are_accepted(tmp_path: Path) -> None:
    cluster = SignedCluster(tmp_path)
    event = UserEvent(VICTIM, "old", b"", cluster.engines[VICTIM].generation, 1)
    old_event = cluster.sign(VICTIM, event)
    cluster.authority.issue(VICTIM, host="10.0.0.2", host_id=f"host-{VICTIM}")
    new_event = cluster.sign(VICTIM, replace(event, name="new", lamport_time=2))
    assert old_event.proof.certificate != new_event.proof.certificate
    cluster.push_events(A, new_event, old_event)
    assert cluster.list_names(A) == ["new", "old"]


def test_event_of_a_revoked_origin_is_rejected(cluster: SignedCluster) -> None:
    tls, event = cluster.get_tls(A), cluster.broadcast(VICTIM, "event")
    assert not verify_event(tls, event, None).error
    tls.revoke([cluster.get_tls(VICTIM).identity.key_id])
    assert "revoked" in verify_event(tls, event, None).error


def test_events_cross_every_step_of_a_migration_to_tls(cluster: SignedCluster) -> None:
    optional_tls = Tls(cluster.get_tls(B).directory, optional=True)
    event = UserEvent(B, "event", b"", 5, 1)
    signed_event = replace(event, proof=sign_event(optional_tls, event, f"host-{B}", 2**50))
    assert not verify_event(optional_tls, event, None).error
    assert not verify_event(cluster.get_tls(A), signed_event, None).error
    plaintext_cluster = Cluster(2)
    plaintext_cluster.run(5)
    plaintext_cluster.dispatch(A, RequestReceived(Rumour(cluster.get_sender(), (), user_events=(signed_event,))))
    assert event in plaintext_cluster.events[A]


def test_replayed_event_reaches_only_a_restarted_node_and_only_until_it_expires(cluster: SignedCluster) -> None:
    event = cluster.broadcast(VICTIM, "event")

    def restart_and_replay() -> None:
        cluster.start(B)
        for target in A, B, B:
            cluster.push_events(target, event)

    cluster.time += 298
    restart_and_replay()
    assert (cluster.list_names(A), cluster.list_names(B)) == (["event"], ["event"] * 2)
    cluster.time += 2
    restart_and_replay()
    assert (cluster.list_names(A), cluster.list_names(B)) == (["event"], ["event"] * 2)
    assert cluster.count_rejections()["expired_event"] == 3
    assert any(
        isinstance(effect, Warn) and EVE in effect.text and "replay" in effect.text for effect in cluster.effects
    )


@pytest.mark.parametrize(("skew_seconds", "is_accepted"), [(-301, False), (-299, True), (299, True), (301, False)])
def test_signed_events_need_clocks_within_five_minutes(
    cluster: SignedCluster, skew_seconds: int, is_accepted: bool
) -> None:
    cluster.time += skew_seconds
    event = cluster.sign(VICTIM, UserEvent(VICTIM, "event", b"", cluster.engines[VICTIM].generation, 1))
    cluster.time -= skew_seconds
    warnings = [effect.text for effect in cluster.push_events(A, event) if isinstance(effect, Warn)]
    assert bool(cluster.list_names(A)) == is_accepted
    assert any("clock" in warning for warning in warnings) != is_accepted


def test_invented_origins_do_not_evict_the_replay_window_of_another_signer(
    cluster: SignedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay, "ORIGINS_MAX", 4)
    event = cluster.broadcast(VICTIM, "event")
    cluster.isolate(A)
    flood = [cluster.sign(EVE, UserEvent(f"10.0.0.2:{8000 + n}", str(n), b"", 5, 1)) for n in range(8)]
    cluster.push_events(A, *flood, event, flood[-1], flood[0])
    assert cluster.list_names(A) == ["event", *"01234567", "0"]


def test_member_cannot_push_a_lamport_clock_to_where_its_events_are_rejected(cluster: SignedCluster) -> None:
    highest_time = int(cluster.now.wall + limits.GENERATION_AHEAD_SECONDS_MAX) * limits.LAMPORT_TIMES_PER_SECOND_MAX
    cluster.push_events(VICTIM, cluster.sign(EVE, UserEvent(UNKNOWN, "high", b"", 5, highest_time)))
    assert cluster.list_names(VICTIM) == ["high"]
    cluster.dispatch(VICTIM, Broadcast(UserEvent(VICTIM, "genuine")))
    assert cluster.engines[VICTIM].user_events.lamport_time < highest_time - 10**10  # Slower clocks accept it too.
    cluster.advance_time(0.5)
    assert "genuine" in cluster.list_names(A)


def test_relay_cannot_stop_an_event_with_its_hop_count(cluster: SignedCluster) -> None:
    event = cluster.sign(VICTIM, UserEvent(VICTIM, "event", b"", cluster.engines[VICTIM].generation, 1))
    cluster.push_events(A, event, hops=limits.HOPS_MAX)
    cluster.advance_time(0.5)
    assert cluster.list_names(B) == ["event"]


def test_largest_events_are_forwarded_in_messages_within_the_size_limit() -> None:
    cluster = Cluster(3)
    cluster.run(5)
    cluster.dropped_request_types.add(Rumour)  # The first push and its repetitions are batched separately.
    proof = EventProof(
        "h" * limits.KEY_BYTES_MAX, 1, "c" * limits.MANAGED_STATES_BYTES_MAX, "s" * limits.SIGNATURE_BYTES_MAX
    )
    events = tuple(UserEvent(UNKNOWN, "n" * 256, b"p" * 1024, 5, time, proof) for time in range(1, 257))
    for half in events[:128], events[128:]:
        cluster.dispatch(A, RequestReceived(Rumour(cluster.engines[B].state.sender, (), user_events=half)))
    cluster.advance_time(1.0)
    rumours = [effect.request for effect in cluster.effects if isinstance(effect, Send)]
    assert max(len(codec.encode(rumour)) for rumour in rumours) < limits.USER_EVENTS_BYTES_MAX + 1024
    cluster.dropped_request_types.clear()
    cluster.advance_time(2.0)
    assert set(events) <= set(cluster.events[VICTIM])


@pytest.mark.parametrize("field", ["host_id", "certificate", "signature"])
def test_oversized_proof_is_rejected(field: str) -> None:
    change: dict[str, Any] = {field: "x" * (limits.MANAGED_STATES_BYTES_MAX + 1)}
    event = UserEvent(A, "event", b"", 5, 1, replace(EventProof("", 1, "", ""), **change))
    with pytest.raises(PeerProtocolError, match="too_large"):
        codec.DECODERS["rumour"](codec.encode(Rumour(Sender("test", 2, A, 5), (), user_events=(event,))))


async def test_events_are_authenticated_over_real_connections(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = Authority(tmp_path)
    config = GossipConfig(cluster_name="shop", listen="127.0.0.1:0", interval_seconds=0.1, tls=authority.issue("a"))
    eve = Tls(authority.issue("eve"))
    async with asyncio.timeout(60), AsyncGossiper(config) as receiver:
        events = receiver.events()
        script_config = replace(config, seeds=(receiver.endpoint,), tls=authority.issue("script"))
        async with AsyncGossiper(script_config) as script:
            await script.broadcast("first")
            forgery = UserEvent(script.endpoint, "forged", b"", script.generation + 80_000, 5)
            rumour = Rumour(Sender("shop", 2, "127.0.0.1:9", 5), (), user_events=(forgery,))
            transport = GrpcTransport("127.0.0.1:0", metrics=GossipMetrics(), tls=eve)
            await transport.start(lambda request: Receipt())
            try:
                await transport.send(receiver.endpoint, rumour, 30)
            finally:
                await transport.stop(0)
            await script.broadcast("last")
        received: list[UserEvent] = []
        async for event in events:
            received += [event] if isinstance(event, UserEvent) else []
            if len(received) == 2:
                break
        assert {(event.name, event.proof) for event in received} == {("first", None), ("last", None)}
        assert receiver.metrics.value("gossiper_refused_entries_total", reason="forged_event") == 1
        assert eve.identity.uri in caplog.text


# -- votes and acknowledgments ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("generation_step", [None, -1, 0, 2])
def test_member_cannot_vote_in_the_name_of_another(cluster: SignedCluster, generation_step: int | None) -> None:
    generation = 0 if generation_step is None else cluster.engines[VICTIM].generation + generation_step
    sender, suspects = cluster.get_sender(VICTIM, generation), (SilentMember(B, cluster.engines[B].generation),)
    for request in (
        Suspicion(sender, suspects),
        IndirectEchoRequest(sender, suspects),
        IndirectEchoAck(sender, B, cluster.engines[B].generation, 1),
    ):
        with pytest.raises(PeerProtocolError, match="wrong_sender"):
            cluster.attack(A, request)


@pytest.mark.parametrize("message", ["syn", "ack"])
def test_member_cannot_acknowledge_values_in_the_name_of_another(cluster: SignedCluster, message: str) -> None:
    cluster.isolate(VICTIM)
    engine, empty = cluster.engines[A], DigestColumns.empty()
    cluster.dispatch(A, Publish({"key": "value"}, ticket=1))
    syn = GossipDigestSyn(engine.state.sender, cluster.now.wall_ms, engine.state.table.build_digests())
    if message == "syn":
        cluster.attack(A, replace(syn, sender=cluster.get_sender(VICTIM, cluster.engines[VICTIM].generation + 2)))
    else:
        ack = GossipDigestAck(cluster.get_sender(VICTIM), syn.as_of_ms, empty, empty, ())
        cluster.dispatch(A, ReplyReceived(EVE, syn, ack))
    assert VICTIM in engine.split_peers_by_ack(engine.local.states_version)[1]


# -- leadership, jobs and ownership -----------------------------------------------------------------------------------


@pytest.mark.parametrize("signature", ["kept", "attacker's"])
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("LEADERSHIP", '{"backup":4000000000000000}'),
        ("LEADERSHIP", None),
        ("JOB_RUNS", '{"backup":1700000000000}'),
        ("HEALTH", "not_serving,forged"),
        ("STATUS", "shutdown,true"),
        ("RACK", "forged"),
    ],
)
def test_member_cannot_change_the_leadership_job_runs_or_keys_of_another(
    cluster: SignedCluster, key: str, value: str | None, signature: str
) -> None:
    cluster.dispatch(VICTIM, CandidacyRequested("backup"))
    cluster.run(5)
    cluster.dispatch(A, CandidacyRequested("backup"))
    cluster.run(1)

    def observe() -> list[Any]:
        leaderships = [cluster.engines[member].leadership for member in MEMBERS]
        leaders = [(item.leaders["backup"].endpoint, item.leaders["backup"].token) for item in leaderships]
        runs = [dict(item.job_runs) for item in leaderships]
        return [leaders, runs, *map(cluster.list_owners, MEMBERS), *map(cluster.get_view, MEMBERS)]

    before, state = observe(), cluster.export(VICTIM)
    assert before[0][0][0] == VICTIM
    assert VICTIM in cluster.list_owners(A)
    version = state.states_version + 1
    state = add_values(state, {key: VersionedValue(version, value or "", value is None)}, states_version=version)
    if signature == "attacker's":
        state = Signatures(cluster.get_tls(EVE).directory).sign(state)
    for target in A, B, VICTIM:
        cluster.push_state(target, state)
    cluster.attack(A, Farewell(cluster.get_sender(VICTIM, state.generation + 2), state))
    cluster.run(RECOVERY_ROUNDS)
    assert observe() == before
    assert cluster.count_rejections() == {"forged": 4}


@pytest.mark.parametrize("forgery", ["future tombstone", "many tombstones"])
def test_forged_tombstones_do_not_block_the_later_claims_of_a_member(cluster: SignedCluster, forgery: str) -> None:
    cluster.cut_links |= {(member, A) for member in MEMBERS}
    cluster.dispatch(VICTIM, Publish({"key": "value"}, ticket=1))
    state = cluster.export(VICTIM)
    if forgery == "future tombstone":
        tombstones = {"role": VersionedValue(state.states_version + 10_000, "", deleted=True)}
    else:
        keys = [f"key{number}" for number in range(limits.STATES_PER_ENDPOINT_MAX - len(state.values))]
        tombstones = dict.fromkeys(keys, VersionedValue(state.states_version, "", deleted=True))
    cluster.push_state(A, add_values(state, tombstones))
    cluster.cut_links.clear()
    cluster.dispatch(VICTIM, Publish({"role": "backup"}, ticket=1))
    cluster.run(2 * RECOVERY_ROUNDS)
    assert cluster.engines[VICTIM].generation == state.generation
    assert [cluster.engines[member].leadership.leaders["backup"].endpoint for member in MEMBERS] == [VICTIM] * 4


@pytest.mark.parametrize("version_step", [0, 1])
def test_member_cannot_stop_another_with_a_forged_address_conflict(cluster: SignedCluster, version_step: int) -> None:
    """A node gives way to another host id at its address until it has been probed, so the attacker restarts it."""
    cluster.isolate(VICTIM)
    generation = cluster.engines[VICTIM].generation
    cluster.push_state(VICTIM, EndpointState(VICTIM, generation, 1000, 0, 0, 0))
    state = cluster.export(VICTIM)
    assert state.generation > generation
    cluster.push_state(VICTIM, add_values(state, {"HOST_ID": VersionedValue(state.states_version + version_step, "a")}))
    assert not [effect for effect in cluster.effects if isinstance(effect, Stop)]


# -- what is not signed -----------------------------------------------------------------------------------------------


def test_member_can_claim_any_role_in_its_own_name(cluster: SignedCluster) -> None:
    cluster.dispatch(VICTIM, CandidacyRequested("backup"))
    cluster.run(5)
    state = cluster.export(EVE)
    version = state.states_version + 1
    values = {
        "LEADERSHIP": VersionedValue(version, json.dumps({"backup": limits.TOKEN_MAX})),
        "JOB_RUNS": VersionedValue(version, json.dumps({"backup": cluster.now.wall_ms})),
    }
    cluster.push_state(
        VICTIM, Signatures(cluster.get_tls(EVE).directory).sign(add_values(state, values, states_version=version))
    )
    leadership = cluster.engines[VICTIM].leadership
    assert (leadership.leaders["backup"].endpoint, leadership.job_runs["backup"]) == (EVE, cluster.now.wall_ms)


@pytest.mark.parametrize("heartbeat", [0, 5000])
def test_forged_heartbeat_costs_a_new_generation_but_no_values(cluster: SignedCluster, heartbeat: int) -> None:
    """A heartbeat of 0 is the notice that a generation was rejected."""
    cluster.dispatch(VICTIM, Publish({"key": "value"}, ticket=1))
    generation, owners = cluster.engines[VICTIM].generation, cluster.list_owners(A)
    cluster.push_state(VICTIM, EndpointState(VICTIM, generation, 1000, heartbeat, 0, 0))
    cluster.run(RECOVERY_ROUNDS)
    new_generation, liveness, values = cluster.get_view(A)[VICTIM]
    assert (new_generation > generation, liveness, values["key"]) == (True, "alive", "value")
    assert cluster.list_owners(A) == owners


def test_forged_conviction_moves_keys_until_the_victim_is_reached(cluster: SignedCluster) -> None:
    state, owners = replace(cluster.export(VICTIM), verdict=2), cluster.list_owners(A)
    conviction = Conviction(VICTIM, state.generation, 2, (A, B, EVE))
    for target in A, B:
        cluster.attack(target, Rumour(cluster.get_sender(), (state,), convictions=(conviction,)))
    assert any(VICTIM not in cluster.list_owners(member) for member in (A, B))
    cluster.run(RECOVERY_ROUNDS)
    assert cluster.get_liveness(VICTIM) == {"alive"}
    assert cluster.list_owners(A) == cluster.list_owners(B) == owners


def test_forged_admission_revives_a_dead_leader_until_it_is_convicted_again(cluster: SignedCluster) -> None:
    cluster.dispatch(VICTIM, CandidacyRequested("backup"))
    cluster.run(5)
    state = cluster.export(VICTIM)
    cluster.kill(VICTIM)
    cluster.run(8)
    assert not cluster.engines[A].leadership.leaders
    cluster.push_state(A, replace(state, verdict=101))
    assert cluster.engines[A].leadership.leaders["backup"].endpoint == VICTIM
    cluster.run(RECOVERY_ROUNDS)
    assert cluster.get_liveness(VICTIM) == {"down"}
    assert not cluster.engines[A].leadership.leaders


def test_false_votes_and_probe_requests_do_not_convict_a_reachable_member(cluster: SignedCluster) -> None:
    suspects = (SilentMember(VICTIM, cluster.engines[VICTIM].generation, 10**6),)
    for _ in range(RECOVERY_ROUNDS):
        for target in A, B:
            cluster.attack(target, IndirectEchoRequest(cluster.get_sender(), suspects))
            cluster.attack(target, Suspicion(cluster.get_sender(), suspects))
        cluster.run(1)
    assert not cluster.get_convictions()


def test_member_can_invent_members_on_its_own_host_until_they_are_convicted(cluster: SignedCluster) -> None:
    tls = cluster.get_tls(EVE)
    state = replace(cluster.export(EVE), endpoint=UNKNOWN)
    state = add_values(state, {"HOST_ID": VersionedValue(state.states_version, tls.identity.make_host_id("1" * 32))})
    cluster.push_state(A, Signatures(tls.directory).sign(state))
    assert UNKNOWN in cluster.list_owners(A)
    cluster.run(3 * RECOVERY_ROUNDS)
    assert cluster.get_liveness(UNKNOWN) == {"down"}
    assert UNKNOWN not in cluster.list_owners(A)


def test_starting_node_does_not_adopt_peers_that_its_seed_invents(cluster: SignedCluster) -> None:
    config = ShadowConfig(
        cluster_name="test",
        endpoint=UNKNOWN,
        host_id="new",
        seeds=(EVE,),
        interval_seconds=1.0,
        timeout_seconds=30.0,
        signatures=Signatures(cluster.get_tls(VICTIM).directory),
    )
    shadow_round, empty = ShadowRound(config, cluster.now), DigestColumns.empty()
    saved_state = build_saved_state(SavedPeer("10.0.0.8:7000", "saved", "", "", 5), 1000)
    states = (cluster.export(EVE), saved_state, replace(cluster.export(A), endpoint="10.0.0.9:7000"))
    ack = GossipDigestAck(cluster.get_sender(), cluster.now.wall_ms, empty, empty, states)
    shadow_round.handle_ack(EVE, ack, cluster.now)
    result = shadow_round.decide(cluster.now)
    assert result is not None
    assert set(result.running_peers) == set(result.peers) == {EVE}
