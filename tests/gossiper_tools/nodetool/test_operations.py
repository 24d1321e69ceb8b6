"""Tests of nodetool's operations against a fake node: exact output, JSON, rejections and exit statuses.

The method names of the fake (N802) are dictated by the generated gRPC code.
"""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any

import grpc
import pytest
from commands import CommandResult, run_nodetool, serve_admin
from unserved_admin import UnimplementedGossipAdmin

from gossiper.v1 import admin_pb2 as pb

HOST_ID = "8b244cb0-135d-4745-b498-86f46187348f"
A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


@dataclass
class FakeNode(UnimplementedGossipAdmin):
    """A node that returns the configured responses and records the requests."""

    fault: tuple[grpc.StatusCode, str] | None = None
    active: bool = True
    leave_response: pb.LeaveResponse = field(
        default_factory=lambda: pb.LeaveResponse(endpoint=A, informed_peers=[B, C])
    )
    seeds: tuple[str, ...] = (B, C)
    seed_errors: tuple[str, ...] = ()
    states: dict[str, str] = field(default_factory=dict)
    metadata: dict[str, dict[str, str]] = field(default_factory=dict)
    requests: list[Any] = field(default_factory=list)
    deadlines_seconds: list[float] = field(default_factory=list)

    async def _record(self, request: Any, context: Any) -> None:
        self.requests.append(request)
        self.deadlines_seconds.append(context.time_remaining())
        if self.fault is not None:
            await context.abort(*self.fault)

    async def GetNodeInfo(self, request: Any, context: Any) -> pb.GetNodeInfoResponse:  # noqa: N802
        await self._record(request, context)
        return pb.GetNodeInfoResponse(
            endpoint=A, gossip_active=self.active, status="LEFT", health_reason="leaving", failure="removed\nby x"
        )

    async def GetClusterView(self, request: Any, context: Any) -> pb.GetClusterViewResponse:  # noqa: N802
        await self._record(request, context)
        views = [
            pb.EndpointView(
                endpoint=endpoint,
                liveness=pb.LIVENESS_DOWN if endpoint == C else pb.LIVENESS_ALIVE,
                states=[
                    pb.StateView(key="STATUS", version=1, value="NORMAL"),
                    *(pb.StateView(key=key, value=value) for key, value in self.metadata.get(endpoint, {}).items()),
                    *(
                        pb.StateView(key="HEALTH", version=1, value=value)
                        for owner, value in self.states.items()
                        if owner == endpoint
                    ),
                ],
            )
            for endpoint in (A, B, C)
        ]
        return pb.GetClusterViewResponse(cluster_name="demo", local_endpoint=A, endpoints=views)

    async def Leave(self, request: Any, context: Any) -> pb.LeaveResponse:  # noqa: N802
        await self._record(request, context)
        return self.leave_response

    async def Drain(self, request: Any, context: Any) -> pb.DrainResponse:  # noqa: N802
        await self._record(request, context)
        return pb.DrainResponse(endpoint=A)

    async def Remove(self, request: Any, context: Any) -> pb.RemoveResponse:  # noqa: N802
        await self._record(request, context)
        return pb.RemoveResponse(endpoint=B, host_id=request.host_id)

    async def Assassinate(self, request: Any, context: Any) -> pb.AssassinateResponse:  # noqa: N802
        await self._record(request, context)
        return pb.AssassinateResponse(endpoint=request.endpoint)

    async def ReloadSeeds(self, request: Any, context: Any) -> pb.ReloadSeedsResponse:  # noqa: N802
        await self._record(request, context)
        return pb.ReloadSeedsResponse(seeds=self.seeds, added=self.seeds[:1], removed=[A], errors=self.seed_errors)

    async def Broadcast(self, request: Any, context: Any) -> pb.BroadcastResponse:  # noqa: N802
        await self._record(request, context)
        return pb.BroadcastResponse(endpoint=A)


Run = Callable[..., Awaitable[CommandResult]]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that serves a fake node and runs nodetool against it."""

    async def nodetool(node: FakeNode, *arguments: str) -> CommandResult:
        async with serve_admin(node) as port:
            result = await run_nodetool(capsys, *arguments, port=port)
        return replace(result, err=re.sub(r"127\.0\.0\.1:\d+", "NODE", result.err))

    return nodetool


# --- decommission


async def test_decommission_reports_how_many_peers_confirmed(run: Run) -> None:
    node = FakeNode()
    result = await run(node, "decommission")
    assert (result.status, result.err) == (0, "")
    assert "2 of 2" in result.out
    assert node.requests == [pb.GetClusterViewRequest(), pb.LeaveRequest(timeout_seconds=10.0)]
    assert 10.0 < node.deadlines_seconds[-1] < 21.0, "the deadline must be the node's wait plus nodetool's timeout"


async def test_decommission_is_partial_if_some_peers_do_not_confirm(run: Run) -> None:
    uninformed = [f"10.0.1.{number}:7000" for number in range(1, 8)]
    node = FakeNode(leave_response=pb.LeaveResponse(endpoint=A, informed_peers=[B], uninformed_peers=uninformed))
    result = await run(node, "decommission")
    result.assert_error(4, "10 s", "10.0.1.1:7000", "10.0.1.5:7000", "more")
    assert "1 of 8" in result.out
    json_result = await run(node, "decommission", "--output", "json")
    assert json_result.status == 4
    assert json_result.json == {
        "endpoint": A,
        "live_peer_count": 8,
        "informed_peers": [B],
        "uninformed_peers": uninformed,
    }


# --- other operations


@pytest.mark.parametrize(
    ("arguments", "out", "content"),
    [
        (
            ["drain"],
            f"Drained {A}; its process can now be stopped\n",
            {"endpoint": A, "gossip_active": False, "warnings": []},
        ),
        (
            ["removenode", HOST_ID.upper()],
            f"Removed {B} (host ID {HOST_ID})\n",
            {"endpoint": B, "host_id": HOST_ID},
        ),
        (["assassinate", C], f"Assassinated {C}\n", {"endpoint": C, "forced": False}),
        *(
            (["assassinate", host], "Assassinated [::1]:7000\n", {"endpoint": "[::1]:7000", "forced": False})
            for host in ("::1", "[::1]", "[::1]:7000")
        ),
        (["assassinate", "--force", C], f"Assassinated {C}\n", {"endpoint": C, "forced": True}),
        (
            ["reloadseeds"],
            f"Updated seed node IP list, excluding the current node's IP: {B} {C}\n",
            {"seeds": [B, C], "added": [B], "removed": [A], "errors": []},
        ),
        (["event", "deploy", "v42"], "", {"endpoint": A, "name": "deploy", "payload": "v42"}),
    ],
)
async def test_text_and_json_output_of_each_operation(
    run: Run, arguments: list[str], out: str, content: dict[str, Any]
) -> None:
    assert await run(FakeNode(), *arguments) == CommandResult(0, out, "")
    json_result = await run(FakeNode(), *arguments, "--output", "json")
    assert (json_result.status, json_result.err) == (0, "")
    assert json_result.json == content


async def test_reloadseeds_reports_a_node_without_other_seeds(run: Run) -> None:
    result = await run(FakeNode(seeds=()), "reloadseeds")
    assert (result.status, result.err) == (0, "")
    assert "no seeds" in result.out


async def test_reloadseeds_reports_invalid_seed_sources(run: Run) -> None:
    node = FakeNode(seed_errors=("seeds.txt: line 2: 'x' is not host:port", "db.example: no such name"))
    result = await run(node, "reloadseeds")
    assert result == CommandResult(
        4,
        f"Updated seed node IP list, excluding the current node's IP: {B} {C}\n",
        "nodetool: Failed to reload the seed node list. seeds.txt: line 2: 'x' is not host:port; "
        "db.example: no such name\n",
    )
    json_result = await run(node, "reloadseeds", "--output", "json")
    assert json_result.status == 4
    assert json_result.json["errors"] == list(node.seed_errors)


OPERATIONS = (
    ["decommission"],
    ["drain"],
    ["removenode", HOST_ID],
    ["assassinate", B],
    ["reloadseeds"],
    ["event", "deploy"],
)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", OPERATIONS, ids=lambda arguments: arguments[0])
@pytest.mark.parametrize(
    ("code", "status", "line"),
    [
        (grpc.StatusCode.FAILED_PRECONDITION, 1, "rejected by NODE: why not"),
        (grpc.StatusCode.INVALID_ARGUMENT, 2, "rejected by NODE: why not"),
        (grpc.StatusCode.UNAVAILABLE, 5, "not ready: why not"),
        (grpc.StatusCode.INTERNAL, 1, "INTERNAL: why not"),
        (grpc.StatusCode.UNIMPLEMENTED, 1, "support gossip operations"),
    ],
    ids=lambda value: value.name if isinstance(value, grpc.StatusCode) else None,
)
async def test_rejected_operation_prints_one_line(
    run: Run, arguments: list[str], code: grpc.StatusCode, status: int, line: str
) -> None:
    node = FakeNode(fault=(code, "why\n  not"))
    result = await run(node, *arguments)
    result.assert_error(status, "NODE", line)
    assert not result.out


async def test_payload_may_be_any_bytes_but_the_name_must_be_utf8(run: Run) -> None:
    node = FakeNode()
    assert (await run(node, "event", "load", "\udcff")).status == 0
    assert node.requests[0].payload == b"\xff"
    result = await run(node, "event", "\udcff")
    assert (result.status, result.out) == (2, "")
    result.assert_error(2, "NAME", "UTF-8")


async def test_arguments_are_validated_before_the_request_is_sent(run: Run) -> None:
    node = FakeNode()
    result = await run(node, "removenode", "node3")
    assert (result.status, result.out, node.requests) == (2, "", [])
    result.assert_error(2, "HOST_ID", "'node3'", "UUID")
    for arguments in (
        ["removenode"],
        ["assassinate"],
    ):
        result = await run(node, *arguments)
        assert (result.status, result.out, node.requests) == (2, "", [])
        assert result.err.count("\n") == 1


# --- health


async def test_status_lists_nodes_that_are_up_but_not_serving(run: Run) -> None:
    node = FakeNode(
        states={A: "serving", B: "not_serving,no space left, \x1b[2J free some", C: "not_serving,down anyway"}
    )
    result = await run(node, "status")
    first, second = re.findall(r"(?m)^Note: (.*)$", result.out)
    assert first == r"10.0.0.2:7000 is up but not serving: no space left, \x1b[2J free some"
    assert second.startswith("ownership ")
    assert re.findall(r"(?m)^([UD?][N?]) ", result.out) == ["UN", "UN", "DN"]
    content = (await run(node, "status", "--output", "json")).json
    assert [entry["serving"] for entry in content["nodes"]] == [True, False, False]
    assert content["nodes"][1]["health_reason"] == "no space left, \x1b[2J free some"
    assert (await run(FakeNode(states={B: "not_serving"}), "status")).out.count("not serving: (no reason)") == 1


@pytest.mark.parametrize(
    ("name", "marks", "status", "expected"),
    [
        ("", {A: "filled", B: "filling", C: "filling"}, "NORMAL", [B]),
        ("", {A: "filling", B: "unknown"}, "NORMAL", [A]),
        ("", {B: "filling"}, "shutdown", []),
        ("db", {A: "filled", B: "filling"}, "NORMAL", []),
        ("db", {A: "filling", B: "filling", C: "filled"}, "NORMAL", ["db"]),
        ("db", {A: "filling", B: "unknown"}, "NORMAL", ["db"]),
    ],
)
async def test_status_lists_running_stores_that_are_filling(
    run: Run, name: str, marks: dict[str, str], status: str, expected: list[str]
) -> None:
    common = {"STATUS": status, "REPLICA_1": f"kv,{name}", "REPLICA_2": f"other,{name}", "FILLED_2": "filled"}
    node = FakeNode(metadata={endpoint: common | {"FILLED_1": mark} for endpoint, mark in marks.items()})
    assert re.findall(r"store (\S+) .* filling", (await run(node, "status")).out) == expected
    content = (await run(node, "status", "--output", "json")).json
    assert content["filling_stores"] == [{"keyspace": "kv", "store": store} for store in expected]


async def test_info_of_a_stopped_node_that_is_not_serving(run: Run) -> None:
    node = FakeNode(active=False)
    result = await run(node, "info")
    assert result.out.endswith(
        "Status                 : LEFT\n"
        "Health                 : not serving: leaving\n"
        "Stopped because        : removed\\x0aby x\n"
    )
    content = (await run(node, "info", "--output", "json")).json
    assert {key: content[key] for key in ("status", "serving", "health_reason", "failure")} == {
        "status": "LEFT",
        "serving": False,
        "health_reason": "leaving",
        "failure": "removed\nby x",
    }
