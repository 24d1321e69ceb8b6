"""Tests for the admin service, called directly on real members in virtual time."""

import asyncio
import dataclasses
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from members import Members, cluster_of

from gossiper import AsyncGossiper, GossipConfig, UserEvent
from gossiper.core.model.messages import Liveness, Opinion
from gossiper.core.state.hosts import expand_host_id
from gossiper.explain.explanation import Explanation, HistoryEntry, ObserverHealth, ProbeResult, SuspicionLevel
from gossiper.member.admin import (
    _LIVENESS_TO_PROTO,
    DRAINED_MESSAGE,
    LEFT_CLUSTER_MESSAGE,
    GossipAdmin,
)
from gossiper.testing import MemoryCluster
from gossiper.testing.virtual_loop import run
from gossiper.v1 import admin_pb2 as pb
from peerkit.system import get_resident_memory_bytes

INVALID, FAILED = grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION


class CallAborted(Exception):  # noqa: N818 - it represents a response status
    """Raised when the service aborts a call with a gRPC status."""


class FakeContext:
    """A stub for the part of the gRPC servicer context that the service uses."""

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise CallAborted(code, details)


async def call(admin: GossipAdmin, method: str, **fields: Any) -> Any:
    """Call the service as ``nodetool`` does."""
    request = getattr(pb, f"{method}Request")(**fields)
    return await getattr(admin, method)(request, FakeContext())


async def call_and_get_error(admin: GossipAdmin, method: str, **fields: Any) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(CallAborted) as caught:
        await call(admin, method, **fields)
    code, details = caught.value.args
    return code, details


class FakeApplication:
    """A fake application that records stop requests."""

    def __init__(self) -> None:
        self.stop_reasons: list[str] = []

    async def stop_serving(self, reason: str) -> None:
        self.stop_reasons.append(reason)


def run_scenario(
    scenario: Callable[[MemoryCluster, list[AsyncGossiper], GossipAdmin, FakeApplication], Awaitable[None]],
) -> None:
    """Run a scenario against three members and the admin service of the first one."""

    async def main() -> None:
        async with MemoryCluster() as cluster:
            nodes = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            app = FakeApplication()
            await scenario(cluster, nodes, GossipAdmin(nodes[0], app), app)

    run(main())


# -- queries -----------------------------------------------------------------------------------------------------------


def test_cluster_view_reports_states_liveness_and_phi() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: FakeApplication
    ) -> None:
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
        assert detector.endpoints[0].phi < detector.phi_threshold
        assert [view.detector for view in detector.endpoints] == ["monitors", "monitors"]
        assert {view.observer for view in detector.endpoints} <= {node.endpoint for node in nodes[:2]}

    run_scenario(scenario)


def test_node_info_and_seeds_are_reported() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, __: FakeApplication) -> None:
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

    run_scenario(scenario)


def test_explanation_is_returned_as_text_and_as_fields() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: FakeApplication
    ) -> None:
        cluster.network.hang(nodes[2].endpoint)
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        response = await call(admin, "Explain", endpoint=nodes[2].endpoint)
        assert response.text.startswith(f"{nodes[2].endpoint} is DOWN: ")
        explanation = response.explanation
        assert (explanation.endpoint, explanation.liveness, explanation.reason) == (
            nodes[2].endpoint,
            pb.LIVENESS_DOWN,
            "convicted",
        )
        assert explanation.HasField("since_seconds")
        assert not explanation.HasField("gossip_ended_seconds")
        assert len(explanation.level.silence_curve) >= 5
        assert [(opinion.peer, opinion.liveness) for opinion in explanation.opinions] == [
            (nodes[1].endpoint, pb.LIVENESS_DOWN)
        ]
        narrow = await call(admin, "Explain", endpoint=nodes[2].endpoint, columns_max=60)
        assert max(map(len, narrow.text.splitlines())) <= 60 < max(map(len, response.text.splitlines()))
        code, details = await call_and_get_error(admin, "Explain", endpoint="a b")
        assert (code, "host id" in details) == (INVALID, True)

    run_scenario(scenario)


def test_host_id_prefix_identifies_a_node() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: FakeApplication
    ) -> None:
        await cluster.kill(nodes[2])
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        prefix = nodes[2].host_id[:8]
        assert (await call(admin, "Explain", endpoint=prefix)).explanation.endpoint == nodes[2].endpoint
        code, details = await call_and_get_error(admin, "Remove", host_id="")
        assert (code, "empty" in details) == (INVALID, True)
        with pytest.raises(ValueError, match=r"\b3\b"):
            expand_host_id(nodes[0]._runner.engine.state.table, "")
        removed = await call(admin, "Remove", host_id=prefix.upper())
        assert (removed.host_id, removed.endpoint) == (nodes[2].host_id, nodes[2].endpoint)

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("dataclass_type", "message"),
    [
        (Explanation, pb.Explanation),
        (SuspicionLevel, pb.SuspicionLevel),
        (ObserverHealth, pb.ObserverHealth),
        (HistoryEntry, pb.HistoryEntry),
        (ProbeResult, pb.ProbeResult),
        (Opinion, pb.PeerOpinion),
    ],
)
def test_dataclass_fields_match_the_protobuf_fields(dataclass_type: Any, message: Any) -> None:
    assert [field.name for field in dataclasses.fields(dataclass_type)] == [
        field.name for field in message.DESCRIPTOR.fields
    ]
    assert set(_LIVENESS_TO_PROTO) == set(Liveness)


def test_resident_memory_with_and_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    resident_bytes = get_resident_memory_bytes()
    assert resident_bytes % os.sysconf("SC_PAGE_SIZE") == 0
    monkeypatch.setattr("peerkit.system.posix._STATM", Path("/no/such/file"))
    assert get_resident_memory_bytes() >= resident_bytes // 2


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
            code, message = await call_and_get_error(admin, method, **fields)
            assert (code, "starting" in message) == (grpc.StatusCode.UNAVAILABLE, True)

    asyncio.run(main())


@cluster_of(0)
async def test_a_node_that_has_not_joined_names_the_cause(cluster: Members) -> None:
    node = await cluster.start_node(seeds=("127.0.0.1:7000",), wait=False)
    code, message = await call_and_get_error(GossipAdmin(node), "GetClusterView")
    assert (code, "127.0.0.1:7000" in message) == (grpc.StatusCode.UNAVAILABLE, True)


# -- operations --------------------------------------------------------------------------------------------------------


def test_leave_stops_the_application_and_reports_informed_peers() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, app: FakeApplication
    ) -> None:
        cluster.network.cut(nodes[0].endpoint, nodes[2].endpoint)
        cluster.network.cut(nodes[1].endpoint, nodes[2].endpoint)
        left = await call(admin, "Leave", timeout_seconds=1)
        assert (list(left.informed_peers), list(left.uninformed_peers)) == ([nodes[1].endpoint], [nodes[2].endpoint])
        assert app.stop_reasons == ["leaving"]
        view = nodes[1].member(nodes[0].endpoint)
        assert view is not None
        assert (view.status, view.get("HEALTH")) == ("LEFT", "not_serving,leaving")
        code, details = await call_and_get_error(admin, "Leave", timeout_seconds=3)
        assert (code, "already left" in details) == (FAILED, True)
        assert await call_and_get_error(admin, "Broadcast", name="event") == (FAILED, LEFT_CLUSTER_MESSAGE)

    run_scenario(scenario)


@pytest.mark.parametrize("seconds", [0.0, 3601.0, float("nan")])
def test_out_of_range_timeout_is_rejected(seconds: float) -> None:
    async def scenario(_: MemoryCluster, __: list[AsyncGossiper], admin: GossipAdmin, app: FakeApplication) -> None:
        code, details = await call_and_get_error(admin, "Leave", timeout_seconds=seconds)
        assert code is INVALID
        assert all(part in details for part in ("timeout_seconds", "3600", f"got {seconds:g}"))
        assert app.stop_reasons == []

    run_scenario(scenario)


def test_a_drained_node_stays_drained_until_it_is_restarted() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, app: FakeApplication) -> None:
        drained = [(await call(admin, "Drain")).endpoint for _ in range(2)]
        assert drained == [nodes[0].endpoint] * 2
        assert app.stop_reasons == ["draining"] * 2
        info = await call(admin, "GetNodeInfo")
        assert (info.serving, info.health_reason, info.gossip_active) == (False, "draining", False)
        assert await call_and_get_error(admin, "Leave", timeout_seconds=3) == (FAILED, DRAINED_MESSAGE)
        assert await call_and_get_error(admin, "Broadcast", name="x") == (FAILED, DRAINED_MESSAGE)
        response = await call(admin, "Explain", endpoint=nodes[1].endpoint)
        assert "Restart" in response.text

    run_scenario(scenario)


def test_only_dead_nodes_can_be_removed() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: FakeApplication
    ) -> None:
        host_id = nodes[2].host_id
        code, details = await call_and_get_error(admin, "Remove", host_id=host_id)
        assert (code, "alive" in details) == (FAILED, True)
        code, details = await call_and_get_error(admin, "Remove", host_id="status")
        assert (code, "host id status" in details) == (FAILED, True)
        code, details = await call_and_get_error(admin, "Assassinate", endpoint="x")
        assert (code, "invalid endpoint 'x'" in details) == (INVALID, True)
        await cluster.kill(nodes[2])
        await cluster.wait_until(lambda: not nodes[0].is_alive(nodes[2].endpoint))
        removed = await call(admin, "Remove", host_id=host_id.upper())
        assert (removed.endpoint, removed.host_id) == (nodes[2].endpoint, host_id)
        await cluster.kill(nodes[1])
        assert (await call(admin, "Assassinate", endpoint=nodes[1].endpoint, force=True)).endpoint == nodes[1].endpoint
        assert [view.status for view in nodes[0].members()] == ["NORMAL", "LEFT", "removed"]

    run_scenario(scenario)


def test_reload_seeds_rereads_the_seed_file(tmp_path: Path) -> None:
    async def main() -> None:
        source = tmp_path / "seeds"
        async with MemoryCluster() as cluster:
            source.write_text("10.0.0.1:7000\n")
            node = await cluster.start_node(seeds=(f"file:{source}",))
            source.write_text("10.0.0.1:7000\n10.0.0.9:7000\n")
            reloaded = await call(GossipAdmin(node), "ReloadSeeds")
            assert (list(reloaded.seeds), list(reloaded.added)) == (["10.0.0.9:7000"], ["10.0.0.9:7000"])
            source.unlink()
            (error,) = (await call(GossipAdmin(node), "ReloadSeeds")).errors
            assert error.endswith("No such file or directory")

    run(main())


def test_broadcasts_reach_the_applications() -> None:
    async def scenario(_: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, __: FakeApplication) -> None:
        received: list[str] = []

        async def serve(node: AsyncGossiper) -> None:
            async for event in node.events():
                if isinstance(event, UserEvent):
                    received.append(f"{event.name} {event.payload!r}")  # noqa: PERF401 - read while it grows

        serving = [asyncio.create_task(serve(node)) for node in nodes[:2]]
        await asyncio.sleep(0)
        await call(admin, "Broadcast", name="x", payload=b"y")
        await asyncio.sleep(2)
        assert received == ["x b'y'"] * 2
        code, _details = await call_and_get_error(admin, "Broadcast", name="x", payload=bytes(1025))
        assert code is INVALID
        for task in serving:
            task.cancel()

    run_scenario(scenario)


def test_operations_are_exclusive_and_survive_client_cancellation() -> None:
    async def scenario(
        cluster: MemoryCluster, nodes: list[AsyncGossiper], admin: GossipAdmin, _: FakeApplication
    ) -> None:
        cluster.network.hang(nodes[2].endpoint)
        leaving = asyncio.create_task(call(admin, "Leave", timeout_seconds=2))
        await asyncio.sleep(0.5)
        leaving.cancel()
        code, details = await call_and_get_error(admin, "Drain")
        assert (code, "in progress: leave" in details) == (FAILED, True)
        await cluster.wait_until(lambda: not nodes[0].info().gossip_active)
        assert nodes[0].members()[0].status == "LEFT"

    run_scenario(scenario)
