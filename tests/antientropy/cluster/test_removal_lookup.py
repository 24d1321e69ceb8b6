"""Tests that an order for what the admin service describes removes a member of a sharded cluster with TLS."""

from __future__ import annotations

import asyncio

import pytest

from antientropy.cluster.admin import ShardedGossipAdmin
from peerkit.tls.orders import Order, sign_order
from tests.antientropy.cluster.test_signed_roster import VICTIM, SecureCluster, in_secure_cluster


async def crash_and_remove(secure: SecureCluster, seconds: float, *, is_forgotten: bool) -> None:
    node = secure.cluster[1]
    await secure.cluster.kill(2)
    await asyncio.sleep(seconds)
    assert all(view.host_id != VICTIM for view in node.gossiper.members()) == is_forgotten
    target = ShardedGossipAdmin(node, None)._find_removal_target(VICTIM)
    order = Order("remove", target.host_id, target.generation, int(secure.cluster.now()) + 60, target.endpoint)
    await node.remove(VICTIM, order=sign_order(secure.operator, order))
    assert VICTIM not in secure.cluster[3].roster.members


@pytest.mark.slow
@in_secure_cluster
async def test_lookup_finds_a_member_that_gossip_knows(secure: SecureCluster) -> None:
    await crash_and_remove(secure, 20, is_forgotten=False)


@pytest.mark.slow
@in_secure_cluster
async def test_lookup_finds_a_member_that_gossip_has_forgotten(secure: SecureCluster) -> None:
    await crash_and_remove(secure, 90, is_forgotten=True)
