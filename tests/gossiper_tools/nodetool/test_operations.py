"""nodetool's operations against a node whose answers are known: exact output, JSON, refusals, exit statuses.

The names of the fake's methods (N802) are those of the generated code.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any

import grpc
import pytest
from commands import Ran, run_nodetool, serving
from unserved_admin import UnservedAdmin

from gossiper.v1 import admin_pb2 as pb

HOST_ID = "8b244cb0-135d-4745-b498-86f46187348f"
A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


@dataclass
class FakeNode(UnservedAdmin):
    """Answers what it is told to; keeps the requests."""

    fault: tuple[grpc.StatusCode, str] | None = None
    active: bool = True
    left: pb.LeaveResponse = field(default_factory=lambda: pb.LeaveResponse(endpoint=A, knowing=[B, C]))
    seeds: tuple[str, ...] = (B, C)
    faults: tuple[str, ...] = ()
    settled: bool = True
    silent: tuple[str, ...] = ()
    states: dict[str, str] = field(default_factory=dict)
    asked: list[Any] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)

    async def _ask(self, request: Any, context: Any) -> None:
        self.asked.append(request)
        self.seconds.append(context.time_remaining())
        if self.fault is not None:
            await context.abort(*self.fault)

    async def GetNodeInfo(self, request: Any, context: Any) -> pb.GetNodeInfoResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.GetNodeInfoResponse(
            endpoint=A, gossip_active=self.active, status="LEFT", health_reason="leaving", failure="removed\nby x"
        )

    async def GetClusterView(self, request: Any, context: Any) -> pb.GetClusterViewResponse:  # noqa: N802
        await self._ask(request, context)
        views = [
            pb.EndpointView(
                endpoint=endpoint,
                liveness=pb.LIVENESS_DOWN if endpoint == C else pb.LIVENESS_ALIVE,
                states=[
                    pb.StateView(key="STATUS", version=1, value="NORMAL"),
                    *(
                        pb.StateView(key="HEALTH", version=1, value=value)
                        for at, value in self.states.items()
                        if at == endpoint
                    ),
                ],
            )
            for endpoint in (A, B, C)
        ]
        return pb.GetClusterViewResponse(cluster_name="demo", local_endpoint=A, endpoints=views)

    async def Leave(self, request: Any, context: Any) -> pb.LeaveResponse:  # noqa: N802
        await self._ask(request, context)
        return self.left

    async def Drain(self, request: Any, context: Any) -> pb.DrainResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.DrainResponse(endpoint=A)

    async def DisableGossip(self, request: Any, context: Any) -> pb.DisableGossipResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.DisableGossipResponse(endpoint=A, changed=True)

    async def EnableGossip(self, request: Any, context: Any) -> pb.EnableGossipResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.EnableGossipResponse(endpoint=A, changed=False, generation=17)

    async def Remove(self, request: Any, context: Any) -> pb.RemoveResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.RemoveResponse(endpoint=B, host_id=request.host_id)

    async def Assassinate(self, request: Any, context: Any) -> pb.AssassinateResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.AssassinateResponse(endpoint=request.endpoint)

    async def GetSeeds(self, request: Any, context: Any) -> pb.GetSeedsResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.GetSeedsResponse(seeds=self.seeds)

    async def ReloadSeeds(self, request: Any, context: Any) -> pb.ReloadSeedsResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.ReloadSeedsResponse(seeds=self.seeds, added=self.seeds[:1], removed=[A], faults=self.faults)

    async def WaitSettled(self, request: Any, context: Any) -> pb.WaitSettledResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.WaitSettledResponse(settled=self.settled)

    async def Broadcast(self, request: Any, context: Any) -> pb.BroadcastResponse:  # noqa: N802
        await self._ask(request, context)
        return pb.BroadcastResponse(endpoint=A)

    async def AskAll(self, request: Any, context: Any) -> pb.AskAllResponse:  # noqa: N802
        await self._ask(request, context)
        answers = [pb.EndpointAnswer(endpoint=A, payload=b"1"), pb.EndpointAnswer(endpoint=B, payload=b"\xff\n")]
        if request.value == "nobody":
            answers = []
        return pb.AskAllResponse(answers=answers, silent=self.silent)


Run = Callable[..., Awaitable[Ran]]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Run nodetool beside the loop of the server that it asks."""

    async def nodetool(node: FakeNode, *arguments: str) -> Ran:
        async with serving(node) as port:
            ran = await run_nodetool(capsys, *arguments, port=port)
        return replace(ran, err=re.sub(r"127\.0\.0\.1:\d+", "NODE", ran.err))

    return nodetool


# --- leaving


async def test_decommission_says_how_many_know(run: Run) -> None:
    node = FakeNode()
    assert await run(node, "decommission") == Ran(0, "Left the cluster: 2 of 2 live peers know\n", "")
    assert node.asked == [pb.LeaveRequest(timeout_seconds=10.0)]
    assert 10.0 < node.seconds[0] < 21.0, "the wait of the node and that of nodetool add up"
    await run(node, "decommission", "-f", "--wait-seconds", "2.5")
    assert node.asked[1] == pb.LeaveRequest(timeout_seconds=2.5, force=True)


async def test_decommission_that_not_all_are_known_to_know_is_partly_done(run: Run) -> None:
    unaware = [f"10.0.1.{number}:7000" for number in range(1, 8)]
    node = FakeNode(left=pb.LeaveResponse(endpoint=A, knowing=[B], unaware=unaware))
    ran = await run(node, "decommission")
    assert ran == Ran(
        4,
        "Left the cluster: 1 of 8 live peers know\n",
        "nodetool: the node has left, but after 10 s these may not know it yet: 10.0.1.1:7000, 10.0.1.2:7000, "
        "10.0.1.3:7000, 10.0.1.4:7000, 10.0.1.5:7000 and 2 more; they will hear it from the other nodes\n",
    )
    as_json = await run(node, "decommission", "--output", "json")
    assert as_json.status == 4
    assert as_json.json == {"endpoint": A, "live_peer_count": 8, "knowing": [B], "unaware": unaware}


# --- the others


@pytest.mark.parametrize(
    ("arguments", "out", "content"),
    [
        (["drain"], "", {"endpoint": A, "gossip_active": False}),
        (["disablegossip"], "", {"endpoint": A, "gossip_active": False, "changed": True}),
        (["enablegossip"], "", {"endpoint": A, "gossip_active": True, "changed": False, "generation": 17}),
        (["statusgossip"], "running\n", {"endpoint": A, "gossip_active": True}),
        (
            ["removenode", HOST_ID.upper()],
            f"Removed {B} (host id {HOST_ID})\n",
            {"endpoint": B, "host_id": HOST_ID},
        ),
        (["assassinate", C], f"Assassinated {C}\n", {"endpoint": C, "forced": False}),
        (["assassinate", "--force", C], f"Assassinated {C}\n", {"endpoint": C, "forced": True}),
        (["getseeds"], f"Current list of seed node IPs, excluding the current node's IP: {B} {C}\n", {"seeds": [B, C]}),
        (
            ["reloadseeds"],
            f"Updated seed node IP list, excluding the current node's IP: {B} {C}\n",
            {"seeds": [B, C], "added": [B], "removed": [A], "faults": []},
        ),
        (["waitsettled"], "settled\n", {"settled": True}),
        (["event", "deploy", "v42"], "", {"endpoint": A, "name": "deploy", "payload": "v42"}),
        (
            ["query", "load"],
            f"{A}  1\n{B}  \\xff\\x0a\n",
            {
                "name": "load",
                "answers": [{"endpoint": A, "payload": "1"}, {"endpoint": B, "payload": "\\xff\n"}],
                "silent": [],
            },
        ),
    ],
)
async def test_what_an_operation_prints(run: Run, arguments: list[str], out: str, content: dict[str, Any]) -> None:
    assert await run(FakeNode(), *arguments) == Ran(0, out, "")
    as_json = await run(FakeNode(), *arguments, "--output", "json")
    assert (as_json.status, as_json.err) == (0, "")
    assert as_json.json == content


async def test_gossip_that_is_off(run: Run) -> None:
    assert await run(FakeNode(active=False), "statusgossip") == Ran(0, "not running\n", "")


async def test_no_seed_but_the_node_itself(run: Run) -> None:
    text = "This node has no seed except itself\n"
    assert await run(FakeNode(seeds=()), "getseeds") == Ran(0, text, "")
    assert await run(FakeNode(seeds=()), "reloadseeds") == Ran(0, text, "")


async def test_bad_seed_sources_are_named(run: Run) -> None:
    node = FakeNode(faults=("seeds.txt: line 2: 'x' is not host:port", "db.example: no such name"))
    ran = await run(node, "reloadseeds")
    assert ran == Ran(
        4,
        f"Updated seed node IP list, excluding the current node's IP: {B} {C}\n",
        "nodetool: Failed to reload the seed node list. seeds.txt: line 2: 'x' is not host:port; "
        "db.example: no such name\n",
    )
    as_json = await run(node, "reloadseeds", "--output", "json")
    assert as_json.status == 4
    assert as_json.json["faults"] == list(node.faults)


async def test_gossip_that_does_not_settle(run: Run) -> None:
    node = FakeNode(settled=False)
    text = "nodetool: gossip has not settled after 0.5 s; see 'nodetool status'\n"
    assert await run(node, "waitsettled", "--wait-seconds", "0.5") == Ran(1, "", text)
    assert node.asked == [pb.WaitSettledRequest(timeout_seconds=0.5)]
    as_json = await run(node, "waitsettled", "--output", "json")
    assert (as_json.status, as_json.json) == (1, {"settled": False})


OPERATIONS = (
    ["decommission"],
    ["drain"],
    ["disablegossip"],
    ["enablegossip"],
    ["removenode", HOST_ID],
    ["assassinate", B],
    ["reloadseeds"],
    ["waitsettled"],
    ["event", "deploy"],
    ["query", "load"],
)


@pytest.mark.parametrize("arguments", OPERATIONS, ids=lambda arguments: arguments[0])
@pytest.mark.parametrize(
    ("code", "status", "line"),
    [
        (grpc.StatusCode.FAILED_PRECONDITION, 1, "refused by NODE: why not"),
        (grpc.StatusCode.INVALID_ARGUMENT, 2, "refused by NODE: why not"),
        (grpc.StatusCode.UNAVAILABLE, 5, "the node at NODE is not ready: why not"),
        (grpc.StatusCode.INTERNAL, 1, "NODE answered INTERNAL: why not"),
        (grpc.StatusCode.UNIMPLEMENTED, 1, "the node at NODE does not offer gossip operations"),
    ],
    ids=lambda value: value.name if isinstance(value, grpc.StatusCode) else None,
)
async def test_an_operation_that_is_refused_is_one_line(
    run: Run, arguments: list[str], code: grpc.StatusCode, status: int, line: str
) -> None:
    node = FakeNode(fault=(code, "why\n  not"))
    assert await run(node, *arguments) == Ran(status, "", f"nodetool: {line}\n")


async def test_who_is_asked_and_who_does_not_answer(run: Run) -> None:
    node = FakeNode(silent=(C,))
    terms = ["--endpoint", C, "--endpoint", A, "--where", "role=a=b", "--wait-seconds", "1.5"]
    ran = await run(node, "query", "load", "avg", *terms)
    assert ran.status == 4
    assert ran.out.startswith(f"{A}  1\n")
    assert ran.err == f"nodetool: no answer within 1.5 s from {C}; can the application answer 'load'?\n"
    asked = pb.AskAllRequest(
        name="load", payload=b"avg", timeout_seconds=1.5, endpoints=[C, A], key="role", value="a=b"
    )
    assert node.asked == [asked]
    assert (await run(node, "query", "load", "--where", "role")).err == (
        "nodetool: Invalid value for '--where': 'role' is not KEY=VALUE. See 'nodetool query --help'.\n"
    )


async def test_a_payload_may_be_any_bytes_and_a_name_may_not(run: Run) -> None:
    node = FakeNode()
    assert (await run(node, "query", "load", "\udcff")).status == 0
    assert node.asked[0].payload == b"\xff"
    ran = await run(node, "event", "\udcff")
    assert (ran.status, ran.out) == (2, "")
    assert ran.err.startswith("nodetool: Invalid value for 'NAME': '\\udcff' is not UTF-8.")


async def test_a_query_that_means_nobody_says_so(run: Run) -> None:
    ran = await run(FakeNode(), "query", "load", "--where", "role=nobody")
    assert ran == Ran(0, "", "nodetool: nobody was asked: no live node publishes role=nobody\n")


async def test_a_host_id_is_checked_before_the_node_is_asked(run: Run) -> None:
    node = FakeNode()
    ran = await run(node, "removenode", "status")
    assert (ran.status, ran.out, node.asked) == (2, "", [])
    assert ran.err == (
        "nodetool: Invalid value for 'HOST_ID': 'status' is not a host id (a UUID); 'nodetool status' shows host ids. "
        "See 'nodetool removenode --help'.\n"
    )
    for arguments in (
        ["removenode"],
        ["assassinate"],
        ["decommission", "--wait-seconds", "0"],
    ):
        ran = await run(node, *arguments)
        assert (ran.status, ran.out, node.asked) == (2, "", [])
        assert ran.err.count("\n") == 1


# --- health


async def test_status_names_who_is_up_and_does_not_serve(run: Run) -> None:
    node = FakeNode(
        states={A: "serving", B: "not_serving,no space left, \x1b[2J free some", C: "not_serving,down anyway"}
    )
    ran = await run(node, "status")
    first, second = re.findall(r"(?m)^Note: (.*)$", ran.out)
    assert first == r"10.0.0.2 is up and does not serve: no space left, \x1b[2J free some"
    assert second.startswith("ownership is not known: ")
    assert re.findall(r"(?m)^([UD?][N?]) ", ran.out) == ["UN", "UN", "DN"]
    content = (await run(node, "status", "--output", "json")).json
    assert [one["serving"] for one in content["nodes"]] == [True, False, False]
    assert content["nodes"][1]["health_reason"] == "no space left, \x1b[2J free some"
    assert (await run(FakeNode(states={B: "not_serving"}), "status")).out.count("does not serve: (no reason)") == 1


async def test_info_of_a_node_that_does_not_serve_and_has_stopped(run: Run) -> None:
    node = FakeNode(active=False)
    ran = await run(node, "info")
    assert ran.out.endswith(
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
