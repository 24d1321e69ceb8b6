"""One peer that lies, with one message: the cluster believes it for seconds at most, and loses nobody."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import replace

import pytest
from certificates import Authority, Signatures
from engine_cluster import Cluster, settled

from gossiper.core.application_states import format_left_status, format_removed_status
from gossiper.core.effects import RequestReceived, SendReply, Stop, Warn
from gossiper.core.liveness.monitors import MonitorPolicy
from gossiper.core.messages import (
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Sender,
    Suspicion,
    VersionedValue,
)
from gossiper.core.state import JOINING_SILENCE_INTERVALS
from gossiper.core.versions import GENERATION_STEP
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX, STRANGERS_MAX
from gossiper.member.persistence import collect_peer_states
from gossiper.member.reports import build_failure_detector_report

A, B, C, D = (f"10.0.0.{number}:7000" for number in range(4))
NOBODY = "10.6.6.6:7000"
#: Heartbeats that a victim may take to be back.
ROUNDS = 6


def state(
    endpoint: str, generation: int, heartbeat: int, values: dict[str, str], *, version: int = 0, after: int = 0
) -> EndpointState:
    """A state that passes the checks of the wire."""
    version = version or (heartbeat << 4) + 15
    pairs = tuple((key, VersionedValue(version, value)) for key, value in sorted(values.items()))
    return EndpointState(endpoint, generation, 1000, heartbeat, after, version, pairs)


def tell(cluster: Cluster, target: str, *states: EndpointState, suspicions: Iterable[Suspicion] = ()) -> None:
    """A stranger sends one rumour."""
    sender = Sender("test", 1, NOBODY, int(cluster.now.wall))
    message = GossipDigestAck2(sender, states, hops=1, suspicions=tuple(suspicions))
    cluster.do(target, RequestReceived(message))


def present(cluster: Cluster, victim: str, values: dict[str, str], *, ahead: int = 0, gap: int = 0) -> EndpointState:
    """Values that the victim never published, in its present generation."""
    engine = cluster.engines[victim]
    known = int(engine.state.table.states_version[engine.state.local_slot])
    heartbeat = engine.heartbeat + ahead
    return state(victim, engine.generation, heartbeat, values, after=known + gap)


def removed(cluster: Cluster, victim: str) -> EndpointState:
    text = format_removed_status(f"host-{victim}", cluster.now.wall)
    values = {"STATUS": text, "REMOVED_BY": f"host-{A}", "HOST_ID": f"host-{victim}"}
    return state(victim, cluster.engines[victim].generation + 1, 50, values)


def future(cluster: Cluster, victim: str, **values: str) -> EndpointState:
    """The last generation that is allowed."""
    return state(victim, int(cluster.now.wall) + GENERATION_AHEAD_SECONDS_MAX, 1, {"STATUS": "NORMAL", **values})


def without_values(endpoint: str, generation: int) -> EndpointState:
    """What a node is told whose generation is refused."""
    return EndpointState(endpoint, generation, 1000, 0, 0, 0)


LIES: dict[str, Callable[[Cluster, str], EndpointState]] = {
    "refused": lambda cluster, victim: without_values(victim, cluster.engines[victim].generation),
    "refused for ever": lambda _, victim: without_values(victim, 2**61),
    "shutdown": lambda cluster, victim: present(cluster, victim, {"STATUS": "shutdown,true"}),
    "shutdown after a gap": lambda cluster, victim: present(cluster, victim, {"STATUS": "shutdown,true"}, gap=1),
    "left": lambda cluster, victim: present(cluster, victim, {"STATUS": format_left_status(cluster.now.wall)}),
    "not serving": lambda cluster, victim: present(cluster, victim, {"HEALTH": "not_serving,ill"}, gap=1),
    "no status": lambda cluster, victim: state(
        victim, cluster.engines[victim].generation, 2, {"STATUS": "hibernate,true"}, version=20
    ),
    "removed": removed,
    "future generation": future,
    "future generation of another host": lambda cluster, victim: future(cluster, victim, HOST_ID="another"),
    "same generation of another host": lambda cluster, victim: present(cluster, victim, {"HOST_ID": "another"}),
    "future heartbeat": lambda cluster, victim: present(cluster, victim, {}, ahead=86_000),
    "host id elsewhere": lambda cluster, victim: state(
        NOBODY, cluster.engines[victim].generation + 1, 1, {"STATUS": "NORMAL", "HOST_ID": f"host-{victim}"}
    ),
    "host id elsewhere tomorrow": lambda cluster, victim: state(
        NOBODY, int(cluster.now.wall) + 86_000, 1, {"STATUS": "NORMAL", "HOST_ID": f"host-{victim}"}
    ),
}


#: Heartbeats are not signed, nor that a generation is refused: the victim goes on in its next one.
UNSIGNED = {"refused", "refused for ever", "future heartbeat"}


def is_well(cluster: Cluster, size: int) -> bool:
    """Whether all members see each other alive, serving and with their own host ids."""
    members = list(cluster.engines)[:size]
    views = [cluster.view(observer) for observer in members]
    return all(
        view.get(member, (0, "", {}))[1] == "alive"
        and view[member][2].get("HOST_ID") == f"host-{member}"
        and view[member][2].get("STATUS") == "NORMAL"
        and "HEALTH" not in view[member][2]
        for view in views
        for member in members
    )


@pytest.fixture(scope="module", params=["compact", "plain"])
def members(request: pytest.FixtureRequest) -> Cluster:
    """Four that have known each other for long enough to have a roster."""
    cluster = Cluster(0)
    for member in (A, B, C, D):
        cluster.add(member, values={"CAPABILITIES": f"plain,{request.param}"})
    cluster.run(65 if request.param == "compact" else 5)
    assert is_well(cluster, 4)
    return cluster


@pytest.mark.parametrize("told", ["the victim", "another", "all"])
@pytest.mark.parametrize("lie", LIES)
def test_a_lie_about_a_member_that_lives_holds_for_seconds(members: Cluster, lie: str, told: str) -> None:
    cluster = deepcopy(members)
    message = LIES[lie](cluster, C)
    cluster.effects.clear()
    for target in {"the victim": [C], "another": [B], "all": [A, B, C, D]}[told]:
        tell(cluster, target, message)
    cluster.run(ROUNDS)
    assert not [effect.reason for effect in cluster.effects if isinstance(effect, Stop)]
    assert is_well(cluster, 4), {observer: cluster.view(observer) for observer in cluster.engines}


@pytest.fixture(scope="module")
def signing(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """Four members with certificates."""
    cluster, authority = Cluster(0), Authority(tmp_path_factory.mktemp("tls"), "test")
    for member in (A, B, C, D):
        host = member.partition(":")[0]
        cluster.add(member, signatures=Signatures(authority.issue(host, host=host, host_id=f"host-{member}")))
    cluster.run(5)
    assert is_well(cluster, 4)
    return cluster


def signed_by_liar(cluster: Cluster, told: EndpointState) -> EndpointState:
    signatures = cluster.engines[D].state.signatures
    assert signatures is not None
    return signatures.sign(told)


def with_old_signature(cluster: Cluster, told: EndpointState) -> EndpointState:
    """That of the victim, under what it really published."""
    states = cluster.engines[C].state.table.states[cluster.engines[C].state.local_slot]
    proof = {key: replace(states[key], version=told.states_version) for key in ("CERTIFICATE", "SIGNATURE")}
    return replace(told, values=(*told.values, *proof.items()))


@pytest.mark.parametrize("sign", [lambda _, told: told, signed_by_liar, with_old_signature])
@pytest.mark.parametrize("lie", sorted(set(LIES) - UNSIGNED))
def test_a_member_cannot_speak_for_another_that_signs(
    signing: Cluster, lie: str, sign: Callable[[Cluster, EndpointState], EndpointState]
) -> None:
    cluster = deepcopy(signing)
    told = sign(cluster, LIES[lie](cluster, C))
    cluster.effects.clear()
    before = {observer: cluster.view(observer) for observer in cluster.engines}
    sender = replace(cluster.engines[D].state.sender, host_id=f"host-{D}")
    for target in (A, B, C):
        cluster.do(target, RequestReceived(GossipDigestAck2(sender, (told,), hops=1)))
    assert {observer: cluster.view(observer) for observer in cluster.engines} == before
    named = [
        effect.text for effect in cluster.effects if isinstance(effect, Warn) and f"host id host-{D}" in effect.text
    ]
    # One that lacks what came before it may be late as well, and is asked for.
    assert len(named) == (0 if "gap" in lie or lie == "not serving" else 3), cluster.effects
    cluster.run(ROUNDS)
    assert {observer: cluster.view(observer) for observer in cluster.engines} == before


def test_suspicions_in_the_name_of_others_hold_for_seconds() -> None:
    cluster = settled(4)
    word = Suspicion(C, cluster.engines[C].generation, 2**61, "")
    for target in (A, B, D):
        tell(cluster, target, suspicions=[replace(word, observer=observer) for observer in (A, B, D)])
    cluster.run(ROUNDS)
    assert is_well(cluster, 4)


def test_strangers_cannot_fill_the_table_nor_convict_by_their_number() -> None:
    cluster = settled(3, monitor_policy=MonitorPolicy(majority=True))
    now = int(cluster.now.wall)
    for part in range(3):
        invented = [state(f"10.1.{part}.{n}:7", now, 1, {"STATUS": "NORMAL"}) for n in range(256)]
        more = [state(f"10.2.{part}.{n}:7", now, 1, {"STATUS": "NORMAL"}) for n in range(256)]
        tell(cluster, A, *invented, *more)
    assert len(cluster.engines[A].state.table) == 3 + STRANGERS_MAX
    del cluster.engines[C]
    cluster.run(15)
    assert cluster.view(A)[B][1] == "alive"
    assert cluster.view(A)[C][1] == "down", "two of three members agree, whoever else is invented"
    cluster.add(D)
    cluster.run(40)
    assert cluster.view(A)[D][1] == "alive", "those that never answer make room"


def test_invented_members_are_not_handed_on_to_nodes_that_start_later() -> None:
    """These take whom the cluster or their disk names at the start for members that count."""
    cluster = settled(3)
    del cluster.engines[C]
    tell(cluster, A, state(NOBODY, int(cluster.now.wall), 1, {"STATUS": "NORMAL", "HOST_ID": "invented"}))
    asks = GossipDigestSyn(Sender("test", 1, D, 0), int(cluster.now.wall * 1000), DigestColumns.empty())
    for _ in range(2):  # before it is held to be down, and after
        answer = next(effect for effect in cluster.do(A, RequestReceived(asks)) if isinstance(effect, SendReply))
        assert isinstance(answer.reply, GossipDigestAck)
        assert {told.endpoint for told in answer.reply.states} == {A, B, C}
        assert {told.endpoint for told in collect_peer_states(cluster.engines[A], cluster.now.wall)} == {B, C}
        cluster.run(40)


def test_invented_members_are_marked_and_forgotten() -> None:
    cluster = settled(3)
    now = int(cluster.now.wall)
    invented = [state(f"10.1.0.{n}:7", now, 1, {"STATUS": "NORMAL", "HOST_ID": f"{n}"}) for n in range(50)]
    tell(cluster, A, *invented)
    cluster.run(30)
    for engine in cluster.engines.values():
        views = [engine.state.get_view(slot) for slot in engine.state.table.used_slots()]
        assert {view.endpoint for view in views if view.confirmed} == {A, B, C}
        assert len(views) == 53
    cluster.run(JOINING_SILENCE_INTERVALS + 10)
    for _ in range(20):
        assert [len(engine.state.table) for engine in cluster.engines.values()] == [3, 3, 3]
        cluster.run(10)
    assert is_well(cluster, 3)


def test_a_node_takes_no_generation_that_others_would_refuse() -> None:
    """However often it is told of a greater one."""
    cluster = settled(3)
    for _ in range(30):
        tell(cluster, C, future(cluster, C))
        tell(cluster, C, present(cluster, C, {}, ahead=50))
        cluster.run(1)
    ahead = cluster.engines[C].generation - cluster.now.wall
    assert ahead <= GENERATION_AHEAD_SECONDS_MAX + 2 * GENERATION_STEP
    cluster.run(ROUNDS)
    assert is_well(cluster, 3)


def test_a_report_leaves_out_who_was_just_forgotten() -> None:
    cluster = settled(3, monitor_policy=MonitorPolicy())
    engine, recorder = cluster.engines[A], cluster.recorders[A]
    assert C in {told.endpoint for told in build_failure_detector_report(engine, recorder, cluster.now).endpoints}
    engine.state.table.remove(C)
    assert C not in {told.endpoint for told in build_failure_detector_report(engine, recorder, cluster.now).endpoints}
