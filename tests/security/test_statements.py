"""Scenarios for shared certificates, removal orders, replacements, and states whose signer is no longer valid."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
from certificates import Authority, sign_removal
from members import Members
from state_driver import LOCAL, START, A, build_delta, build_sender

from gossiper import AsyncGossiper, GossipConfig, JoinError, LifecycleError, LocalStateError, RemovalTarget
from gossiper.core.endpoints import parse_endpoint
from gossiper.core.exchange.digests import compare_digests
from gossiper.core.identity import local
from gossiper.core.identity.shadow import ShadowConfig, ShadowRound
from gossiper.core.messages import DigestColumns, EndpointState, GossipDigestAck, VersionedValue
from gossiper.core.state import ClusterState
from gossiper.testing import MemoryCluster, run
from gossiper.wire.signatures import StateSignatures
from gossiper_tools.nodetool.connection import NodeClient
from gossiper_tools.nodetool.errors import NodetoolError
from peerkit.tls.credentials import Tls

pytestmark = pytest.mark.slow

OLD_HOST_ID = "6f9619ff-8b86-4d01-b42d-00cf4fc964ff"


class SecureMembers(Members):
    """A cluster in which each address has a certificate of its own, unless a test passes another one."""

    def __init__(self, directory: Path) -> None:
        super().__init__(host_id=None)
        self.authority = Authority(directory, "test")
        self.operator = Tls(self.authority.issue("alice", "operator"))
        self._revoked: list[str] = []

    async def _start(self, config: GossipConfig, endpoint: str) -> AsyncGossiper:
        if config.tls is None:
            host = parse_endpoint(endpoint)[0]
            config = replace(config, tls=self.authority.issue(host, host=host))
        cast("Tls", config.credentials()).revoke(self._revoked)
        return await MemoryCluster._start(self, config, endpoint)

    def revoke(self, tls: Tls) -> None:
        """Revoke a certificate on all present and future members, without gossip."""
        self._revoked.append(tls.identity.key_id)
        for member in self.nodes:
            get_tls(member).revoke(self._revoked)

    def sign(self, member: AsyncGossiper, action: str, name: str) -> str:
        return sign_removal(self.operator, member, action, name, get_state(member).now.wall)

    async def start_replacement(self, host: str, old: AsyncGossiper) -> AsyncGossiper:
        tls = self.authority.issue(host, host=host, host_id=old.host_id)
        return await self.start_node(f"{host}:7000", tls=tls, replace=old.host_id)


def secure_cluster_of(size: int) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    def decorate(scenario: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @functools.wraps(scenario)
        def test(tmp_path: Path, **arguments: Any) -> None:
            async def run_scenario() -> None:
                async with SecureMembers(tmp_path) as cluster:
                    for _ in range(size):
                        await cluster.start_node()
                    await cluster.converged()
                    await scenario(cluster, **arguments)
                cluster.check()

            run(run_scenario())

        first, *others = inspect.signature(scenario).parameters.values()
        cast("Any", test).__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
        return test

    return decorate


def get_tls(member: AsyncGossiper) -> Tls:
    return cast("Tls", member.config.credentials())


def get_state(member: AsyncGossiper) -> ClusterState:
    return member._runner.engine.state


def export(observer: AsyncGossiper, endpoint: str) -> EndpointState:
    table = get_state(observer).table
    return table.build_state(cast("int", table.find_slot(endpoint)), 0)


def send(attacker: AsyncGossiper, receiver: AsyncGossiper, state: EndpointState) -> dict[str, int]:
    """Apply ``state`` as if ``attacker`` had sent it, and return the rejections by reason."""
    receiver_state = get_state(receiver)
    receiver_state.apply([state], attacker.endpoint)
    rejections = dict(+receiver_state.rejected)
    receiver_state.rejected.clear()
    return rejections


def resign(tls: Tls, state: EndpointState, **texts: str) -> EndpointState:
    values = dict(state.values) | {key: VersionedValue(state.states_version, text) for key, text in texts.items()}
    return StateSignatures(tls).sign(replace(state, values=tuple(values.items())))


def count_forgeries(cluster: Members) -> float:
    return sum(node.metrics.value("gossiper_refused_entries_total", reason="forged") for node in cluster.nodes)


# -- shared certificates -----------------------------------------------------------------------------------------------


@secure_cluster_of(1)
async def test_members_that_share_a_certificate_keep_distinct_host_ids(cluster: SecureMembers) -> None:
    tls = cluster.authority.issue("shared", host="10.0.0.9")
    stateful = await cluster.start_node("10.0.0.9:7100", tls=tls)
    stateless = await cluster.start_node("10.0.0.9:7101", tls=tls, data_dir=None)
    await cluster.converged()
    await cluster.kill(stateless)
    await cluster.kill(stateful)
    assert (await cluster.restart(stateful)).host_id == stateful.host_id != stateless.host_id
    successor = await cluster.start_node(stateless.endpoint, tls=tls, data_dir=None)
    await cluster.converged()
    assert successor.host_id != stateless.host_id
    assert len(cluster.nodes[0].members()) == 3


@secure_cluster_of(1)
async def test_existing_host_id_needs_a_certificate_that_may_use_it(cluster: SecureMembers) -> None:
    with pytest.raises(LocalStateError, match=f"--host-id {OLD_HOST_ID}"):
        await cluster.start_node("10.0.0.9:7000", host_id=OLD_HOST_ID)
    tls = cluster.authority.issue("old", host="10.0.0.9", host_id=OLD_HOST_ID)
    member = await cluster.start_node("10.0.0.9:7000", host_id=OLD_HOST_ID, tls=tls)
    await cluster.converged()
    await cluster.kill(member)
    with pytest.raises(LocalStateError, match=f"--host-id {OLD_HOST_ID}"):
        await cluster.restart(member, host_id=None, tls=cluster.authority.issue("other", host="10.0.0.9"))


# -- orders ------------------------------------------------------------------------------------------------------------


@secure_cluster_of(4)
async def test_order_for_one_member_cannot_remove_another(cluster: SecureMembers) -> None:
    a, victim, attacker, dead = cluster.nodes
    await cluster.crash(dead)
    a.remove(dead.host_id, order=cluster.sign(a, "remove", dead.host_id))
    removal = replace(export(a, dead.endpoint), endpoint=victim.endpoint, generation=victim.generation + 1)
    for texts in ({}, {"HOST_ID": victim.host_id}):
        forgery = resign(get_tls(attacker), removal, REMOVED_BY=attacker.host_id, **texts)
        assert send(attacker, a, forgery) == {"forged": 1}
    assert a.is_alive(victim.endpoint)


@pytest.mark.parametrize("cause", ["expired", "revoked"])
@secure_cluster_of(3)
async def test_withheld_order_cannot_remove_a_live_member_later(cluster: SecureMembers, cause: str) -> None:
    a, victim, attacker = cluster.nodes
    order = cluster.sign(attacker, "assassinate", victim.endpoint)
    cluster.split([attacker], [a, victim])
    attacker.assassinate(victim.endpoint, force=True, order=order)
    if cause == "expired":
        await asyncio.sleep(62)
    else:
        cluster.revoke(cluster.operator)
    assert send(attacker, a, export(attacker, victim.endpoint)) == {"member_not_down": 1}
    assert a.is_alive(victim.endpoint)


@secure_cluster_of(3)
async def test_new_removal_needs_a_current_order_even_for_a_dead_member(cluster: SecureMembers) -> None:
    a, _, dead = cluster.nodes
    await cluster.crash(dead)
    order = cluster.sign(a, "remove", dead.host_id)
    cluster.revoke(cluster.operator)
    with pytest.raises(LifecycleError, match="revoked"):
        a.remove(dead.host_id, order=order)


@secure_cluster_of(2)
async def test_unknown_endpoint_is_assassinated_some_seconds_after_the_lookup(cluster: SecureMembers) -> None:
    a, _ = cluster.nodes
    order = cluster.sign(a, "assassinate", "10.0.0.9:7000")
    await asyncio.sleep(5)
    a.assassinate("10.0.0.9:7000", order=order)
    await cluster.wait_for_view("10.0.0.9:7000", "LEFT")


@secure_cluster_of(5)
async def test_removal_outlives_its_order_and_both_certificates(cluster: SecureMembers) -> None:
    a, remover, absent, cut_off, dead = cluster.nodes
    await cluster.crash(dead, absent)
    cluster.split([cut_off], [a, remover])
    remover.remove(dead.host_id, order=cluster.sign(remover, "remove", dead.host_id))
    await cluster.wait_for_view(dead, "removed", by=[a])
    await cluster.kill(remover)
    cluster.revoke(cluster.operator)
    cluster.revoke(get_tls(remover))
    await asyncio.sleep(70)
    cluster.network.heal_all()
    await cluster.restart(absent)
    await cluster.start_node("10.0.0.9:7000")
    await cluster.wait_for_view(dead, "removed")
    assert count_forgeries(cluster) == 0


# -- replacements ------------------------------------------------------------------------------------------------------


@secure_cluster_of(3)
async def test_replacement_without_the_right_certificate_fails_with_advice(cluster: SecureMembers) -> None:
    dead = cluster.nodes[2]
    await cluster.crash(dead)
    with pytest.raises(JoinError, match=f"gossiper tls node 10.0.0.9 --host-id {dead.host_id}"):
        await cluster.start_node("10.0.0.9:7000", replace=dead.endpoint)


@secure_cluster_of(3)
async def test_member_cannot_claim_to_replace_another(cluster: SecureMembers) -> None:
    a, attacker, dead = cluster.nodes
    await cluster.crash(dead)
    state = replace(export(attacker, attacker.endpoint), generation=attacker.generation + 2)
    forgery = resign(get_tls(attacker), state, REPLACES=f"{dead.host_id},{dead.generation}")
    assert send(attacker, a, forgery) == {"forged": 1}
    assert a.member(dead.endpoint) is not None


@pytest.mark.parametrize("is_removed", [False, True])
@secure_cluster_of(4)
async def test_chain_of_replacements_reaches_a_member_that_missed_it(cluster: SecureMembers, is_removed: bool) -> None:
    a, b, cut_off, first = cluster.nodes
    await cluster.crash(first)
    cluster.pause(cut_off)
    last = first
    for host in ("10.0.0.7", "10.0.0.8", "10.0.0.9"):
        old, last = last, await cluster.start_replacement(host, last)
        await cluster.wait_for_view(old, "missing", by=[a, b])
        await cluster.kill(last)
        await cluster.wait_for_view(last, "down", by=[a, b])
    if is_removed:
        a.remove(last.host_id, order=cluster.sign(a, "remove", last.host_id))
    cluster.resume(cut_off)
    await cluster.wait_for_view(first, "missing", by=[cut_off])
    assert count_forgeries(cluster) == 0


@secure_cluster_of(2)
async def test_replacement_omits_inherited_claims_that_it_cannot_prove(cluster: SecureMembers) -> None:
    first = cluster.nodes[1]
    await cluster.crash(first)
    second = await cluster.start_node("10.0.0.2:7001", tls=first.config.tls, replace=first.host_id)
    await cluster.converged()
    await cluster.crash(second)
    third = await cluster.start_replacement("10.0.0.9", second)
    await cluster.converged()
    assert export(third, third.endpoint).get("REPLACES") == f"{second.host_id},{second.generation}"


@secure_cluster_of(3)
async def test_another_identity_gets_an_address_only_after_its_member_is_down(cluster: SecureMembers) -> None:
    a, b, victim = cluster.nodes
    neighbor = Tls(cluster.authority.issue("neighbor", host="10.0.0.3"))
    state = replace(export(a, victim.endpoint), generation=victim.generation + 2)
    assert send(b, a, resign(neighbor, state, HOST_ID=neighbor.identity.name)) == {"member_not_down": 1}
    await cluster.kill(victim)
    await cluster.start_node(victim.endpoint, tls=neighbor.directory, data_dir=None)
    await cluster.converged()
    assert count_forgeries(cluster) == 0


# -- outdated states ---------------------------------------------------------------------------------------------------


@secure_cluster_of(3)
async def test_new_state_of_a_revoked_member_is_rejected_and_not_requested_again(cluster: SecureMembers) -> None:
    a, relay, revoked = cluster.nodes
    state = replace(export(a, revoked.endpoint), generation=revoked.generation + 2, verdict=0)
    new_state = resign(get_tls(revoked), state, key="new")
    invented_state = resign(get_tls(revoked), replace(state, endpoint="10.0.0.3:7001"))
    await cluster.crash(revoked)
    assert send(revoked, relay, new_state) == {}
    cluster.revoke(get_tls(revoked))
    digests = get_state(relay).table.build_digests()
    assert revoked.endpoint in compare_digests(get_state(a), digests).requests.endpoints
    assert send(relay, a, new_state) == send(relay, a, invented_state) == {"outdated": 1}
    assert revoked.endpoint not in compare_digests(get_state(a), digests).requests.endpoints
    await cluster.assert_stays_converged()
    assert (export(a, revoked.endpoint).get("key"), len(a.members()), count_forgeries(cluster)) == (None, 3, 0)


@secure_cluster_of(3)
async def test_newcomer_counts_and_can_replace_a_member_with_a_revoked_certificate(cluster: SecureMembers) -> None:
    revoked = cluster.nodes[2]
    await cluster.crash(revoked)
    cluster.revoke(get_tls(revoked))
    newcomer = await cluster.start_node("10.0.0.8:7000")
    await cluster.wait_for_view(revoked, "down", "NORMAL")
    assert newcomer.metrics.value("gossiper_refused_entries_total", reason="outdated") == 0
    await cluster.start_replacement("10.0.0.9", revoked)
    await cluster.wait_for_view(revoked, "missing")
    assert count_forgeries(cluster) == 0


@secure_cluster_of(2)
async def test_departure_of_a_revoked_member_survives_a_restart(cluster: SecureMembers) -> None:
    a, departed = cluster.nodes
    await departed.leave()
    await cluster.wait_for_view(departed, "LEFT", by=[a])
    await cluster.kill(departed)
    cluster.revoke(get_tls(departed))
    await asyncio.sleep(5)
    await cluster.kill(a)
    assert "LEFT" in cluster.get_labels(await cluster.restart(a), departed)


# -- tombstones --------------------------------------------------------------------------------------------------------


@secure_cluster_of(3)
async def test_relay_cannot_raise_the_purge_version_of_a_known_state(cluster: SecureMembers) -> None:
    a, victim, attacker = cluster.nodes
    state = export(a, victim.endpoint)
    send(attacker, a, replace(state, gc_version=state.states_version))
    assert export(a, victim.endpoint) == state


@secure_cluster_of(2)
async def test_purging_tombstones_keeps_a_state_verifiable(
    cluster: SecureMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "TOMBSTONE_TICKS", 5)
    a, b = cluster.nodes
    await a.publish({"key": "value"})
    await a.publish({"key": None})
    await asyncio.sleep(10)
    assert export(a, a.endpoint).gc_version
    assert StateSignatures(get_tls(b)).find_error(export(a, a.endpoint)) == ""
    await cluster.start_node()
    await cluster.converged()
    assert count_forgeries(cluster) == 0


# -- unsigned input ----------------------------------------------------------------------------------------------------


def test_unsigned_saved_peer_passes_on_only_its_host_id() -> None:
    config = ShadowConfig(cluster_name="shop", endpoint=LOCAL, host_id=OLD_HOST_ID, interval_seconds=1.0, seeds=(A,))
    shadow, empty = ShadowRound(config, START), DigestColumns.empty()
    saved_peer = build_delta(LOCAL, {"HOST_ID": OLD_HOST_ID, "key": "forged"}, 1, heartbeat=0)
    shadow.handle_ack(A, GossipDigestAck(build_sender(A), START.wall_ms, empty, empty, (saved_peer,)), START)
    result = shadow.decide(START)
    assert result is not None
    assert result.previous_values == {"HOST_ID": OLD_HOST_ID}


@pytest.mark.parametrize(("action", "name"), [("remove", "8b244cb0"), ("assassinate", "10.0.0.8:7000")])
def test_nodetool_signs_only_for_the_member_that_was_named(tmp_path: Path, action: str, name: str) -> None:
    client = Mock(_tls=Authority(tmp_path).issue("alice", "operator"), _tls_roles=())
    client.execute.return_value = RemovalTarget(OLD_HOST_ID, "10.0.0.9:7000", 1, "")
    with pytest.raises(NodetoolError, match="nothing was signed"):
        NodeClient.sign_removal(client, action, name)
