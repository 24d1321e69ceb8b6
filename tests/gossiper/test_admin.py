"""The administration service of real members, in virtual time. One test of it over gRPC is in member/test_gossiper.py."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest

from gossiper import AsyncGossiper, GossipConfig, Query, UserEvent
from gossiper.admin import _LIVENESS, DRAINED, GOSSIP_OFF, HAS_LEFT, NOT_READY, GossipAdmin, resident_memory_bytes
from gossiper.core.messages import Liveness, Opinion
from gossiper.errors import LifecycleError
from gossiper.explain.explanation import Explanation, HistoryEntry, ObserverHealth, ProbeResult, SuspicionLevel
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import run
from gossiper.v1 import admin_pb2 as pb

INVALID, FAILED = grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION


class Refused(Exception):  # noqa: N818 - it is an answer
    """The call ended with a status."""


class Context:
    """The part of a gRPC context that the service uses."""

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise Refused(code, details)


async def call(admin: GossipAdmin, method: str, **fields: Any) -> Any:
    """Call the service as ``nodetool`` does."""
    request = getattr(pb, f"{method}Request")(**fields)
    return await getattr(admin, method)(request, Context())


async def refused(admin: GossipAdmin, method: str, **fields: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(Refused) as caught:
        await call(admin, method, **fields)
    code, details = caught.value.args
    return code, details


class App:
    """An application that writes down what it was asked to do."""

    def __init__(self) -> None:
        self.stopped: list[str] = []
        self.needed = False

    def check_leave(self) -> None:
        if self.needed:
            raise LifecycleError("the last copy is here")

    def check_remove(self) -> None:
        if self.needed:
            raise LifecycleError("the others may live elsewhere")

    async def stop_serving(self, reason: str) -> None:
        self.stopped.append(reason)


def play(scenario: Callable[[MemoryCluster, list[AsyncGossiper], GossipAdmin, App], Awaitable[None]]) -> None:
    """Run a scenario with three members and the service of the first."""

    async def main() -> None:
        async with MemoryCluster() as cluster:
            nodes = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            app = App()
            await scenario(cluster, nodes, GossipAdmin(nodes[0], app), app)

    run(main())


# -- what the node knows -----------------------------------------------------------------------------------------------


def test_the_view_of_the_cluster() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: App) -> None:
        await nodes[1].publish({"role": "db", "old": "1"})
        await nodes[1].publish({"old": None})
        cluster.network.hang(nodes[2].endpoint)
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        view = await call(admin, "GetClusterView")
        assert (view.cluster_name, view.local_endpoint) == ("test", nodes[0].endpoint)
        assert [endpoint.endpoint for endpoint in view.endpoints] == [node.endpoint for node in nodes]
        assert [endpoint.liveness for endpoint in view.endpoints] == [1, 1, 2]
        states = {state.key: state.value for state in view.endpoints[1].states}
        assert (states["role"], "old" in states) == ("db", False)
        assert view.endpoints[1].evidence_age_seconds < 3 < view.endpoints[2].evidence_age_seconds
        detector = await call(admin, "GetFailureDetector")
        assert [endpoint.endpoint for endpoint in detector.endpoints] == [node.endpoint for node in nodes[1:]]
        assert detector.endpoints[0].phi < detector.phi_threshold < detector.endpoints[1].phi

    play(scenario)


def test_the_node_itself_and_its_seeds() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, __: App) -> None:
        info = await call(admin, "GetNodeInfo")
        assert (info.endpoint, info.host_id, info.generation) == (
            nodes[0].endpoint,
            nodes[0].host_id,
            nodes[0].generation,
        )
        assert (info.status, info.serving, info.gossip_active, info.failure) == ("NORMAL", True, True, "")
        assert "gossiper_rounds_total" in {counter.name for counter in info.counters}
        assert 2**20 < info.memory_resident_bytes < 2**40
        nodes[0].set_health(serving=False, reason="disk, full")
        info = await call(admin, "GetNodeInfo")
        assert (info.serving, info.health_reason) == (False, "disk, full")
        assert list((await call(admin, "GetSeeds")).seeds) == [], "without the node itself"
        assert list((await call(GossipAdmin(nodes[1]), "GetSeeds")).seeds) == [nodes[0].endpoint]

    play(scenario)


def test_an_explanation_travels_as_text_and_field_by_field() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: App) -> None:
        cluster.network.hang(nodes[2].endpoint)
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        why = await call(admin, "Explain", endpoint=nodes[2].endpoint)
        assert why.text.startswith(f"{nodes[2].endpoint} is DOWN: ")
        told = why.explanation
        assert (told.endpoint, told.liveness, told.reason) == (nodes[2].endpoint, pb.LIVENESS_DOWN, "convicted")
        assert told.HasField("since_seconds")
        assert not told.HasField("gossip_off_seconds")
        assert len(told.level.silence_curve) >= 5
        assert [(it.peer, it.liveness) for it in told.opinions] == [(nodes[1].endpoint, pb.LIVENESS_DOWN)]
        narrow = await call(admin, "Explain", endpoint=nodes[2].endpoint, columns_max=60)
        assert max(map(len, narrow.text.splitlines())) <= 60 < max(map(len, why.text.splitlines()))
        code, details = await refused(admin, "Explain", endpoint="a b")
        assert (code, "host id" in details) == (INVALID, True)

    play(scenario)


def test_a_node_is_named_by_the_beginning_of_its_host_id() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: App) -> None:
        await cluster.kill(nodes[2])
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        beginning = nodes[2].host_id[:8]
        assert (await call(admin, "Explain", endpoint=beginning)).explanation.endpoint == nodes[2].endpoint
        code, details = await refused(admin, "Remove", host_id="")
        assert (code, "3 host ids begin with" in details) == (INVALID, True)
        removed = await call(admin, "Remove", host_id=beginning.upper())
        assert (removed.host_id, removed.endpoint) == (nodes[2].host_id, nodes[2].endpoint)

    play(scenario)


@pytest.mark.parametrize(
    ("fact", "message"),
    [
        (Explanation, pb.Explanation),
        (SuspicionLevel, pb.SuspicionLevel),
        (ObserverHealth, pb.ObserverHealth),
        (HistoryEntry, pb.HistoryEntry),
        (ProbeResult, pb.ProbeResult),
        (Opinion, pb.PeerOpinion),
    ],
)
def test_facts_have_the_same_names_on_the_wire(fact: Any, message: Any) -> None:
    assert [field.name for field in dataclasses.fields(fact)] == [field.name for field in message.DESCRIPTOR.fields]
    assert set(_LIVENESS) == set(Liveness)


def test_resident_memory_with_and_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    now = resident_memory_bytes()
    assert now % os.sysconf("SC_PAGE_SIZE") == 0
    monkeypatch.setattr("gossiper.admin._STATM", Path("/no/such/file"))
    assert resident_memory_bytes() >= now // 2


def test_a_node_that_has_not_started_is_not_ready() -> None:
    async def main() -> None:
        admin = GossipAdmin(AsyncGossiper(GossipConfig.local()))
        for method, fields in {
            "GetClusterView": {},
            "GetNodeInfo": {},
            "Leave": {"timeout_seconds": 1},
            "Drain": {},
            "ReloadSeeds": {},
        }.items():
            assert await refused(admin, method, **fields) == (grpc.StatusCode.UNAVAILABLE, NOT_READY)

    asyncio.run(main())


# -- operations --------------------------------------------------------------------------------------------------------


def test_leaving_stops_the_service_first_and_says_which_nodes_know() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, app: App) -> None:
        app.needed = True
        assert await refused(admin, "Leave", timeout_seconds=3) == (FAILED, "the last copy is here")
        assert app.stopped == []
        cluster.network.cut(nodes[0].endpoint, nodes[2].endpoint)
        cluster.network.cut(nodes[1].endpoint, nodes[2].endpoint)
        left = await call(admin, "Leave", timeout_seconds=1, force=True)
        assert (list(left.informed_peers), list(left.uninformed_peers)) == ([nodes[1].endpoint], [nodes[2].endpoint])
        assert app.stopped == ["leaving"]
        view = nodes[1].member(nodes[0].endpoint)
        assert view is not None
        assert (view.status, view.get("HEALTH")) == ("LEFT", "not_serving,leaving")
        assert await refused(admin, "Leave", timeout_seconds=3) == (FAILED, "this node has already left the cluster")
        assert await refused(admin, "WaitSettled", timeout_seconds=3) == (FAILED, HAS_LEFT)

    play(scenario)


@pytest.mark.parametrize("seconds", [0.0, 3601.0, float("nan")])
def test_a_wait_has_bounds(seconds: float) -> None:
    async def scenario(_: MemoryCluster, __: list[AsyncGossiper], admin: GossipAdmin, app: App) -> None:
        expected = f"timeout_seconds must be above 0 and at most 3600, got {seconds:g}"
        for method in ("Leave", "WaitSettled", "AskAll"):
            assert await refused(admin, method, timeout_seconds=seconds) == (INVALID, expected)
        assert app.stopped == []

    play(scenario)


def test_gossip_off_and_on_is_idempotent() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, __: App) -> None:
        assert [(await call(admin, "DisableGossip")).changed for _ in range(2)] == [True, False]
        for method in ("Leave", "WaitSettled", "AskAll"):
            assert await refused(admin, method, timeout_seconds=3) == (FAILED, GOSSIP_OFF)
        on = [await call(admin, "EnableGossip") for _ in range(2)]
        assert [answer.changed for answer in on] == [True, False]
        assert on[0].generation == nodes[0].generation
        assert (await call(admin, "WaitSettled", timeout_seconds=30)).settled

    play(scenario)


def test_a_drained_node_stays_drained_until_it_is_restarted() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, app: App) -> None:
        drained = [(await call(admin, "Drain")).endpoint for _ in range(2)]
        assert drained == [nodes[0].endpoint] * 2
        assert app.stopped == ["draining"] * 2
        info = await call(admin, "GetNodeInfo")
        assert (info.serving, info.health_reason, info.gossip_active) == (False, "draining", False)
        assert await refused(admin, "EnableGossip") == (FAILED, DRAINED)
        assert await refused(admin, "Leave", timeout_seconds=3) == (FAILED, DRAINED)
        assert await refused(admin, "Broadcast", name="x") == (FAILED, DRAINED)
        why = await call(admin, "Explain", endpoint=nodes[1].endpoint)
        assert "nodetool enablegossip" in " ".join(why.text.split())

    play(scenario)


def test_removing_dead_nodes() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, app: App) -> None:
        host_id = nodes[2].host_id
        code, details = await refused(admin, "Remove", host_id=host_id)
        assert (code, "alive" in details) == (FAILED, True)
        app.needed = True
        assert "may live elsewhere" in (await refused(admin, "Remove", host_id=host_id))[1]
        assert "may live elsewhere" in (await refused(admin, "Assassinate", endpoint=nodes[1].endpoint))[1]
        app.needed = False
        code, details = await refused(admin, "Remove", host_id="status")
        assert (code, "no node has host id status" in details) == (FAILED, True)
        code, details = await refused(admin, "Assassinate", endpoint="x")
        assert (code, "'x' is not host:port" in details) == (INVALID, True)
        await cluster.kill(nodes[2])
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        removed = await call(admin, "Remove", host_id=host_id.upper())
        assert (removed.endpoint, removed.host_id) == (nodes[2].endpoint, host_id)
        await cluster.kill(nodes[1])
        assert (await call(admin, "Assassinate", endpoint=nodes[1].endpoint, force=True)).endpoint == nodes[1].endpoint
        assert [view.status for view in nodes[0].members()] == ["NORMAL", "LEFT", "removed"]

    play(scenario)


def test_seeds_are_read_again(tmp_path: Path) -> None:
    async def main() -> None:
        source = tmp_path / "seeds"
        async with MemoryCluster() as cluster:
            source.write_text("10.0.0.1:7000\n")
            node = await cluster.start_node(seeds=(f"file:{source}",))
            source.write_text("10.0.0.1:7000\n10.0.0.9:7000\n")
            reloaded = await call(GossipAdmin(node), "ReloadSeeds")
            assert (list(reloaded.seeds), list(reloaded.added)) == (["10.0.0.9:7000"], ["10.0.0.9:7000"])
            source.unlink()
            (fault,) = (await call(GossipAdmin(node), "ReloadSeeds")).errors
            assert fault.endswith("No such file or directory")

    run(main())


def test_the_applications_are_told_and_asked() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, __: App) -> None:
        heard: list[str] = []

        async def serve(node: AsyncGossiper) -> None:
            async for event in node.events():
                if isinstance(event, UserEvent):
                    heard.append(f"{event.name} {event.payload!r}")
                elif isinstance(event, Query):
                    await node.answer(event, node.endpoint.encode())

        serving = [asyncio.create_task(serve(node)) for node in nodes[:2]]
        await asyncio.sleep(0)
        await call(admin, "Broadcast", name="x", payload=b"y")
        asked = await call(admin, "AskAll", name="x", timeout_seconds=2)
        assert [(answer.endpoint, answer.payload) for answer in asked.answers] == [
            (node.endpoint, node.endpoint.encode()) for node in nodes[:2]
        ]
        assert list(asked.unresponsive_peers) == [nodes[2].endpoint]
        assert heard == ["x b'y'"] * 2
        one = await call(admin, "AskAll", name="x", timeout_seconds=2, endpoints=[nodes[1].endpoint])
        assert [answer.endpoint for answer in one.answers] == [nodes[1].endpoint]
        code, _details = await refused(admin, "Broadcast", name="x", payload=bytes(1025))
        assert code is INVALID
        for task in serving:
            task.cancel()

    play(scenario)


def test_one_operation_at_a_time_which_goes_on_when_the_caller_has_gone() -> None:
    async def scenario(cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: App) -> None:
        cluster.network.hang(nodes[2].endpoint)
        leaving = asyncio.create_task(call(admin, "Leave", timeout_seconds=2))
        await asyncio.sleep(0.5)
        leaving.cancel()
        busy = "another operation is in progress: leave; try again when it has finished"
        assert await refused(admin, "Drain") == (FAILED, busy)
        await cluster.wait_until(lambda: not nodes[0].info().gossip_active)
        assert nodes[0].members()[0].status == "LEFT"

    play(scenario)
