"""A replica of a fixed set repairs before it leaves."""

import asyncio
from typing import Any

import pytest
from commands import run_nodetool
from replicated_dicts import SlowStore, fail, in_cluster, number_rows

from antientropy import ApplicationStore, FixedMembership, RepairService
from gossiper import AsyncGossiper, GossipConfig
from gossiper.testing import MemoryCluster

ENDPOINTS = [f"127.0.0.{number}:7000" for number in (11, 12, 13)]


class Replica(SlowStore):
    endpoints = ENDPOINTS

    def attach(self, member: AsyncGossiper) -> None:
        self.member, membership = member, FixedMembership(member.config.listen, self.endpoints)
        RepairService({"kv": ApplicationStore(self._scan, self._merge)}, membership, gossiper=member)


async def start(cluster: MemoryCluster, count: int) -> list[Replica]:
    replicas = [Replica({}) for _ in range(count)]
    for replica, endpoint in zip(replicas, ENDPOINTS, strict=False):
        await cluster.start_node(endpoint, setup=replica.attach)
    await cluster.converged()
    replicas[0].rows = number_rows(5)
    return replicas


@pytest.mark.parametrize("third", ["running", "stopped", "crashed", "left", "never started"])
def test_running_replicas_get_the_rows(third: str, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, *others = await start(cluster, 2 if third == "never started" else 3)
        endings: dict[str, Any] = {"stopped": cluster.stop, "crashed": cluster.kill, "left": AsyncGossiper.leave}
        if third in endings:
            await endings[third](others.pop().member)
            await asyncio.sleep(60)
        a.rows["last"] = 1, "v"
        await a.member.leave()
        assert all(replica.rows == a.rows for replica in (b, *others))
        assert "is leaving, but" not in caplog.text


def test_replicas_leave_together_and_the_last_one_alone() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, 3)
        await asyncio.gather(a.member.leave(), b.member.leave())
        await c.member.leave()
        assert c.rows == number_rows(5)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_replica_is_not_ready_during_its_last_repair(is_cancelled: bool) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, _ = await start(cluster, 3)
        b.merge_seconds = 5
        leave = asyncio.create_task(a.member.leave())
        await asyncio.sleep(2)
        assert (leave.done(), "leaving" in (a.member.not_ready_reason() or "")) == (False, True)
        if is_cancelled:
            leave.cancel()
            await cluster.wait_until(lambda: not a.member.not_ready_reason())
        else:
            await leave
            assert b.rows == a.rows


def test_leave_logs_a_replica_that_rejects_the_rows(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, 3)
        b.merge = fail
        await a.member.leave()
        assert (c.rows, "may lack its rows" in caplog.text) == (a.rows, True)


@pytest.mark.slow
@pytest.mark.parametrize("peer", ["works", "rejects", "stopped"])
async def test_decommission_fails_if_a_running_peer_lacks_the_rows(
    peer: str, free_port: int, capsys: pytest.CaptureFixture[str]
) -> None:
    endpoints = [f"{host}:{free_port}" for host in ("127.0.0.11", "127.0.0.12")]
    a, b = Replica(number_rows(5)), Replica({})
    for replica, endpoint in zip((a, b), endpoints, strict=True):
        replica.endpoints = endpoints
        replica.attach(AsyncGossiper(GossipConfig.local(listen=endpoint, seeds=(endpoints[0],))))
    async with a.member, b.member:
        await b.member.wait_joined()
        if peer == "rejects":
            b.merge = fail
        elif peer == "stopped":
            await b.member.stop()
        result = await run_nodetool(capsys, "-h", endpoints[0], "decommission")
        assert (result.status, b.rows == a.rows) == (int(peer == "rejects"), peer == "works"), result.err
        assert not a.member.info().gossip_active
