"""With TLS, a member cannot change the roster in another member's name."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from certificates import Authority, sign_removal
from sharded_nodes import ShardedCluster, in_cluster

from antientropy import ClusterError
from antientropy.cluster import codec
from antientropy.cluster.admin import ShardedGossipAdmin
from antientropy.cluster.exchange import RosterExchange
from antientropy.cluster.signatures import RosterSignatures
from antientropy.core.roster import Member, Roster
from antientropy.errors import PeerMessageError
from antientropy.limits import REMOVED_MEMBERS_MAX
from antientropy.v1 import repair_pb2 as pb
from peerkit.tls.ca import create_ca
from peerkit.tls.credentials import Tls
from peerkit.tls.orders import Order, sign_order

pytestmark = pytest.mark.slow

VICTIM, ATTACKER = ShardedCluster.host_id(2), ShardedCluster.host_id(3)


class SecureCluster:
    """A sharded cluster in which each node has its own certificate, and node 3 is malicious."""

    def __init__(self, cluster: ShardedCluster, directory: Path) -> None:
        self.cluster = cluster
        self.ca = Authority(directory, "test")
        self.operator = Tls(self.ca.issue("alice", "operator"))

    def issue(self, number: int, host_id: str = "") -> Path:
        return self.ca.issue(f"node{number}", host=f"127.0.0.{number}", host_id=host_id or self.cluster.host_id(number))

    async def start(self, *numbers: int, **settings: Any) -> None:
        for number in numbers:
            directory = self.ca.directory / f"node{number}"
            await self.cluster.start(number, tls=directory if directory.exists() else self.issue(number), **settings)

    @property
    def attacker(self) -> RosterSignatures:
        return RosterSignatures(Tls(self.ca.directory / "node3"), self.cluster.now)

    @property
    def victim(self) -> Member:
        return self.cluster[1].roster.members[VICTIM]

    def order(self, target: str = VICTIM, *, age: int = 0, seconds: int = 60, signer: Tls | None = None) -> str:
        order = Order("remove", target, self.victim.generation - age, int(self.cluster.now()) + seconds)
        return sign_order(signer or self.operator, order)

    async def send(self, number: int, roster: Roster) -> None:
        request = pb.ExchangeRosterRequest(
            keyspace="default",
            host_id=self.cluster.host_id(number),
            caller=ATTACKER,
            roster=codec.encode_roster(roster),
        )
        await self.cluster[number]._exchange.handle(request)

    async def assert_rejected(self, forged: Roster, match: str) -> None:
        before = self.cluster[1].roster
        for number in (1, 2):
            with pytest.raises(PeerMessageError, match=match):
                await self.send(number, forged)
        await asyncio.sleep(10)
        assert all(node.roster == before and not node.failure for node in self.cluster.nodes.values())

    def with_removal(self, proof: str, generation: int | None = None) -> Roster:
        removed = {VICTIM: self.victim.generation if generation is None else generation}
        return replace(self.cluster[3].roster, removed=removed, proofs={VICTIM: proof})


def in_secure_cluster(test: Callable[[SecureCluster], Awaitable[None]]) -> Callable[[Path], None]:
    """Run a coroutine test in virtual time, with three settled nodes."""

    @in_cluster
    async def main(cluster: ShardedCluster, directory: Path) -> None:
        secure = SecureCluster(cluster, directory)
        await secure.start(1, 2, 3, forget_seconds=30)
        await cluster.settle()
        await asyncio.sleep(5)
        await test(secure)

    def wrapper(tmp_path: Path) -> None:
        main(tmp_path)

    return wrapper


@in_secure_cluster
async def test_member_cannot_change_the_partitions_of_another(secure: SecureCluster) -> None:
    roster, victim = secure.cluster[3].roster, secure.victim
    changes: dict[str, Any] = {
        "endpoint": "127.0.0.2:7001",
        "datacenter": "other",
        "rack": "other",
        "placement_key": "other",
        "replication_factor": 4,
        "is_leaving": True,
        "joined": victim.joined + 1,
        "generation": victim.generation - 1,
        "sequence": victim.sequence + 1,
        "partitions": bytes([2] * 256),
        "sources": frozenset(),
    }
    fields = {field.name for field in pb.Roster.Member.DESCRIPTOR.fields}
    assert fields == {*changes, "host_id", "certificate", "signature"}
    for name, value in changes.items():
        await secure.assert_rejected(roster.with_member(replace(victim, **{name: value})), "match")
    await secure.assert_rejected(roster.with_member(replace(victim, signature="AAAA")), "match")
    await secure.assert_rejected(roster.with_member(replace(victim, host_id="invented")), "match")
    await secure.assert_rejected(roster.with_member(replace(victim, certificate="", signature="")), "missing")


@in_secure_cluster
async def test_member_cannot_sign_the_roster_entry_of_another(secure: SecureCluster) -> None:
    forged = secure.attacker.sign_entry(replace(secure.victim, endpoint="127.0.0.3:7001", sequence=1000))
    await secure.assert_rejected(secure.cluster[3].roster.with_member(forged), "signed by")


@in_secure_cluster
async def test_member_cannot_take_the_address_of_another_in_the_roster(secure: SecureCluster) -> None:
    roster = secure.cluster[3].roster
    forged = replace(roster.members[ATTACKER], endpoint=secure.victim.endpoint, sequence=1000)
    await secure.assert_rejected(roster.with_member(secure.attacker.sign_entry(forged)), "not valid for that address")


@in_secure_cluster
async def test_member_cannot_remove_another_from_the_roster(secure: SecureCluster) -> None:
    generation = secure.victim.generation
    own_order = secure.order(signer=Tls(secure.ca.directory / "node3"))
    await secure.assert_rejected(secure.with_removal(""), "neither an operator")
    await secure.assert_rejected(secure.with_removal("consent x"), "removal")
    await secure.assert_rejected(secure.with_removal(own_order), "only operators")
    await secure.assert_rejected(secure.with_removal(secure.attacker.sign_consent([(VICTIM, generation)])), "consent")


@in_secure_cluster
async def test_malicious_member_cannot_prevent_its_removal_from_the_roster(secure: SecureCluster) -> None:
    cluster = secure.cluster
    roster = cluster[3].roster
    await cluster.kill(3)
    entry = secure.attacker.sign_entry(replace(roster.members[ATTACKER], joined=2**62))
    invented = {f"invented{number}": 2**63 for number in range(REMOVED_MEMBERS_MAX)}
    await secure.send(1, replace(roster.with_member(entry), removed=invented))
    await asyncio.sleep(10)
    target = ShardedGossipAdmin(cluster[1], None)._find_removal_target(ATTACKER)
    order = Order("remove", ATTACKER, target.generation, int(cluster.now()) + 60, target.endpoint)
    await cluster[1].remove(ATTACKER, order=sign_order(secure.operator, order))
    await cluster.settle()


@in_secure_cluster
async def test_only_verified_roster_entries_are_merged(secure: SecureCluster) -> None:
    """The entry of a removed member is not verified. It must not return when the removal is forgotten."""
    roster = secure.cluster[3].roster
    await secure.send(1, replace(roster, removed={"invented": 5}))
    unsigned = replace(secure.victim, host_id="invented", joined=1)
    assert not secure.cluster[1]._ring.verify(roster.with_member(unsigned)).members


@in_secure_cluster
async def test_newcomer_rejects_the_unsigned_removal_of_a_member_that_is_down(secure: SecureCluster) -> None:
    cluster = secure.cluster
    await cluster.kill(2)
    with patch.object(RosterExchange, "_merge_from", AsyncMock(return_value=False)):
        await secure.start(4)
        await asyncio.sleep(15)
    assert [view.alive for view in cluster[4].gossiper.members() if view.host_id == VICTIM] == [False]
    forged = Roster(members={ATTACKER: cluster[3].roster.members[ATTACKER]}, removed={VICTIM: 2**62})
    assert VICTIM not in cluster[4].roster.members
    with pytest.raises(PeerMessageError, match="removal"):
        await secure.send(4, forged)


@in_secure_cluster
async def test_order_removes_only_its_target_from_the_roster(secure: SecureCluster) -> None:
    for proof in (secure.order(ATTACKER), secure.order(VICTIM[:8]), secure.order(age=1)):
        await secure.assert_rejected(secure.with_removal(proof), "order is to remove")


@in_secure_cluster
async def test_unused_order_cannot_remove_a_live_member_from_the_roster_later(secure: SecureCluster) -> None:
    await secure.assert_rejected(secure.with_removal(secure.order(seconds=-1)), "expired")
    for node in secure.cluster.nodes.values():  # The attacker also claims in its replies to have carried it out.
        node._ring.reported_removals[ATTACKER] = {VICTIM}
    await secure.assert_rejected(secure.with_removal(secure.order(seconds=-1)), "expired")
    order, generation = secure.order(seconds=1000), secure.victim.generation
    await secure.cluster.kill(2)
    await asyncio.sleep(5)
    await secure.start(2)
    await secure.cluster.settle()
    await asyncio.sleep(5)
    await secure.assert_rejected(secure.with_removal(order, generation), "restarted")
    await secure.cluster.kill(2)
    await asyncio.sleep(10)
    with pytest.raises(PeerMessageError, match="restarted"):
        await secure.send(1, secure.with_removal(order, generation))


@in_secure_cluster
async def test_revoked_key_of_a_member_cannot_consent_to_its_removal(secure: SecureCluster) -> None:
    leaked = Tls(secure.ca.issue("leaked", host="127.0.0.2", host_id=VICTIM))
    for node in secure.cluster.nodes.values():
        node.gossiper.config.credentials().revoke([leaked.identity.key_id])  # type: ignore[union-attr]
    consent = RosterSignatures(leaked, secure.cluster.now).sign_consent([(VICTIM, secure.victim.generation)])
    await secure.assert_rejected(secure.with_removal(consent), "revoked")
    await secure.cluster.kill(2)
    await asyncio.sleep(10)
    with pytest.raises(PeerMessageError, match="revoked"):
        await secure.send(1, secure.with_removal(consent))


@in_secure_cluster
async def test_revoked_operator_cannot_remove_a_member_from_the_roster(secure: SecureCluster) -> None:
    await secure.cluster.kill(2)
    await asyncio.sleep(10)
    tls = secure.cluster[1].gossiper.config.credentials()
    assert tls is not None
    tls.revoke([secure.operator.identity.key_id])
    with pytest.raises(PeerMessageError, match="revoked"):
        await secure.send(1, secure.with_removal(secure.order()))


@in_secure_cluster
async def test_removal_reaches_members_that_were_down_after_its_order_has_expired(secure: SecureCluster) -> None:
    cluster = secure.cluster
    await cluster.kill(2, 3)
    await asyncio.sleep(120)
    assert cluster[1].gossiper.member(cluster.endpoint(2)) is None
    for order in ("", secure.order(seconds=-1), secure.order(ATTACKER)):
        with pytest.raises(ClusterError, match="operator"):
            await cluster[1].remove(VICTIM, force=True, order=order)
    await cluster[1].remove(VICTIM, force=True, order=secure.order())
    await cluster.kill(1)
    await asyncio.sleep(300)
    await secure.start(1, 3, 4)
    await cluster.settle()
    await secure.start(2)
    await cluster.wait_until(lambda: "removed" in (cluster[2].failure or ""))


@in_secure_cluster
async def test_removal_through_gossip_alone_reaches_the_roster(secure: SecureCluster) -> None:
    cluster = secure.cluster
    await cluster.kill(2)
    await asyncio.sleep(10)
    member = cluster[1].gossiper
    member.remove(VICTIM, order=sign_removal(secure.operator, member, "remove", VICTIM, cluster.now()))
    await cluster.settle()


@in_secure_cluster
async def test_removal_can_be_repeated_on_a_member_that_rejects_its_proof(secure: SecureCluster) -> None:
    cluster = secure.cluster
    await cluster.kill(2)
    await asyncio.sleep(120)
    tls, order = cluster[3].gossiper.config.credentials(), secure.order()
    assert tls is not None
    tls.revoke([secure.operator.identity.key_id])
    repeated_order = secure.order(signer=Tls(secure.ca.issue("bob", "operator")))
    await cluster[1].remove(VICTIM, order=order)
    await asyncio.sleep(10)
    assert VICTIM in cluster[3].roster.members
    await cluster[3].remove(VICTIM, order=repeated_order)
    await cluster.settle()


@in_secure_cluster
async def test_members_leave_and_are_replaced_without_an_order(secure: SecureCluster) -> None:
    cluster = secure.cluster
    await secure.start(4)
    await cluster.settle()
    await cluster[4].decommission(timeout_seconds=200)
    await cluster.kill(4)
    await cluster.settle()
    await cluster.kill(2)
    await asyncio.sleep(10)
    await cluster.start(5, tls=secure.issue(5, VICTIM), host_id=None, replace=VICTIM)
    await cluster.settle()


@in_secure_cluster
async def test_newcomer_joins_after_the_authority_was_replaced(secure: SecureCluster) -> None:
    cluster, directory = secure.cluster, secure.ca.directory
    create_ca(directory, "test", renew=True)

    async def reload() -> None:
        for node in cluster.nodes.values():
            node.gossiper.config.credentials()._next_check_at = 0.0  # type: ignore[union-attr]
        await asyncio.sleep(10)

    for number in (1, 2, 3):
        secure.issue(number)
    await reload()
    bundle = (directory / "ca.crt").read_text()
    for path in directory.rglob("ca.crt"):
        path.write_text(bundle[: bundle.index("-----BEGIN", 1)])
    await reload()
    await secure.start(4)
    await cluster.settle()
