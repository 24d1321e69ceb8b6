"""Tests of the binding between an engine and a member."""

import socket

import pytest

from antientropy import MemoryRowStore, RepairService, RepairState
from antientropy.sharding.node import ShardedNode
from gossiper import AsyncGossiper, GossipError
from gossiper.testing import MemoryNetwork, run
from gossiper.transport.memory import MemoryTransport


def test_cut_link_stops_the_repair_of_a_member_whose_port_was_chosen_at_its_start():
    async def main():
        network, endpoints = MemoryNetwork(), []
        first, second = members = [
            AsyncGossiper("test", listen="127.0.0.1:0", seeds=seeds, transport=MemoryTransport(network, "127.0.0.1:0"))
            for seeds in ((), ("127.0.0.1:7000",))
        ]
        service, _ = (
            RepairService({"kv": MemoryRowStore()}, placement=lambda _: endpoints, gossiper=g) for g in members
        )
        async with first, second:
            endpoints += first.endpoint, second.endpoint
            await first.wait_settled()
            assert (await service.run("kv")).state is RepairState.COMPLETED
            network.cut(*endpoints)
            assert (await service.run("kv")).state is RepairState.FAILED

    run(main())


async def test_node_whose_port_is_in_use_releases_its_engine(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        member = AsyncGossiper("test", listen=f"127.0.0.1:{listener.getsockname()[1]}", seeds=(), data_dir=tmp_path)
        node = ShardedNode(member, MemoryRowStore())
        with pytest.raises(GossipError):
            await node.start()
    assert node.engine.node.is_stopped
