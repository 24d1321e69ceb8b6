"""The administration of repair: what is asked is checked whole, what is reported arrives whole."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import fields, replace
from typing import Any

import grpc
import pytest
from fake_repair import (
    STARTING,
    COMPLETED,
    NOW,
    OTHER_REPAIR_ID,
    REPAIR_ID,
    REPLICAS,
    FakeRepairService,
    FakeScheduler,
    FakeThrottle,
    make_repair_info,
    serve_repair_admin,
    make_update,
)

from antientropy import admin
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange
from antientropy.errors import (
    RepairError,
    RepairRunningError,
    ServiceStoppedError,
    StoreFullError,
    UnknownKeyspaceError,
)
from antientropy.models import FlowPreview, RangeSummary, RepairState, RepairStatistics, ScheduledRange
from antientropy.rpc.throttle import ThrottleStatus
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1 import admin_pb2_grpc

SECONDS = 10.0
Code = grpc.StatusCode


@asynccontextmanager
async def stub_of(service: FakeRepairService, scheduler: FakeScheduler | None = None) -> AsyncIterator[Any]:
    async with (
        serve_repair_admin(service, scheduler) as port,
        grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.enable_http_proxy", 0)]) as channel,
    ):
        yield admin_pb2_grpc.RepairAdminServiceStub(channel)


async def refusal(call: Awaitable[object]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code(), caught.value.details() or ""


async def repaired(stub: Any, request: pb.RepairRequest) -> list[pb.RepairUpdate]:
    return [one async for one in stub.Repair(request, timeout=SECONDS)]


# --- a repair


def test_every_mode_and_state_has_its_number() -> None:
    modes = {admin.encode_report(pb.RepairInfo(), make_repair_info(mode=mode)).mode for mode in RepairMode}
    states = {admin.encode_report(pb.RepairInfo(), make_repair_info(state=state)).state for state in RepairState}
    assert modes == set(pb.RepairMode.values()) - {pb.REPAIR_MODE_UNSPECIFIED}
    assert states == set(pb.RepairState.values()) - {pb.REPAIR_STATE_UNSPECIFIED}


RANGES = [pb.TokenRange(first=n, last=n) for n in range(admin.REQUEST_RANGES_MAX + 1)]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (pb.RepairRequest(token_ranges=[pb.TokenRange(first=9, last=3)]), "first token 9"),
        (pb.RepairRequest(token_ranges=RANGES), "got 1025"),
        (pb.RepairRequest(peers=["a"] * 65), "got 65"),
        (pb.RepairRequest(peers=[""]), "replica name"),
        (pb.RepairRequest(datacenters=["d" * 301]), "data center name"),
        (pb.RepairRequest(datacenters=["dc\n1"]), "printable"),
        (pb.RepairRequest(mode=99), "mode 99"),  # type: ignore[arg-type]  # that is it
        (pb.RepairRequest(keyspace="k" * 256), "at most 255 bytes"),
    ],
)
async def test_what_cannot_be_is_refused_before_anything_begins(request_: pb.RepairRequest, reason: str) -> None:
    service = FakeRepairService()
    async with stub_of(service) as stub:
        code, details = await refusal(repaired(stub, request_))
    assert code is Code.INVALID_ARGUMENT
    assert reason in details
    assert service.calls == []


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UnknownKeyspaceError("no"), Code.NOT_FOUND),
        (RepairRunningError("no"), Code.ABORTED),
        (RepairError("no"), Code.ABORTED),
        (ServiceStoppedError("no"), Code.UNAVAILABLE),
        (StoreFullError("no"), Code.FAILED_PRECONDITION),
    ],
)
async def test_a_repair_that_fails_says_whose_fault_it_is(error: Exception, code: grpc.StatusCode) -> None:
    async with stub_of(FakeRepairService(error=error)) as stub:
        assert await refusal(repaired(stub, pb.RepairRequest())) == (code, "no")


async def test_a_keyspace_is_named_where_there_are_several() -> None:
    service = FakeRepairService(keyspaces=("kv", "other"))
    async with stub_of(service) as stub:
        assert await refusal(repaired(stub, pb.RepairRequest())) == (
            Code.INVALID_ARGUMENT,
            "specify one of these keyspaces: kv, other",
        )
        assert (await repaired(stub, pb.RepairRequest(keyspace="other")))[-1].keyspace == "other"
        code, _ = await refusal(repaired(stub, pb.RepairRequest(keyspace="third")))
    assert code is Code.NOT_FOUND


async def test_every_number_of_an_update_arrives() -> None:
    sums = RepairStatistics()
    for number, one in enumerate(fields(RepairStatistics), start=1):
        setattr(sums, one.name, {"sketch": 3, "rows": 4} if one.name == "strategies" else number)
    flow = FlowPreview("a:1", "b:1", 5, 600, 2, (b"\xff", b"key"))
    step = make_update("m", RepairState.COMPARING, 0.25, totals=sums, rows_to_move=7, previews=(flow,), trace=True)
    async with stub_of(FakeRepairService(updates=[step, COMPLETED])) as stub:
        first, last = await repaired(stub, pb.RepairRequest())
    arrived = first.statistics
    for one in fields(RepairStatistics):
        value: object = getattr(arrived, one.name)
        if one.name == "strategies":
            value = dict(arrived.strategies)
        assert value == getattr(sums, one.name), one.name
    assert (first.repair_id, first.keyspace, first.message, first.progress) == (REPAIR_ID, "kv", "m", 0.25)
    assert (first.state, first.rows_to_move, first.trace) == (pb.REPAIR_STATE_COMPARING, 7, True)
    assert list(first.previews) == [
        pb.FlowPreview(
            source="a:1",
            target="b:1",
            rows=5,
            row_bytes=600,
            tombstones=2,
            first_keys=[b"\xff", b"key"],
        )
    ]
    assert not last.trace


async def test_cancelling_the_call_closes_the_repair() -> None:
    service = FakeRepairService(updates=[STARTING], should_block=True)
    async with stub_of(service) as stub:
        call = stub.Repair(pb.RepairRequest(), timeout=SECONDS)
        await call.read()
        call.cancel()
        await asyncio.wait_for(service.closed.wait(), SECONDS)
    assert service.repairs[REPAIR_ID].state is RepairState.CANCELLED


async def test_a_replica_is_described() -> None:
    async with stub_of(FakeRepairService()) as stub:
        found = await stub.DescribeReplica(pb.DescribeReplicaRequest(), timeout=SECONDS)
        code, _ = await refusal(stub.DescribeReplica(pb.DescribeReplicaRequest(keyspace="x"), timeout=SECONDS))
    assert found == pb.DescribeReplicaResponse(
        keyspace="kv",
        row_count=10,
        tombstone_count=1,
        root_digest=bytes(16),
        tree_depth=3,
        replication_factor=3,
        replicas=REPLICAS,
        stored_bytes=4096,
    )
    assert code is Code.NOT_FOUND


# --- repairs


def with_repairs() -> FakeRepairService:
    service = FakeRepairService()
    service.add(
        make_repair_info(),
        make_repair_info(OTHER_REPAIR_ID, RepairState.COMPARING, started_at=NOW - 900),
        make_repair_info("a" * 36, RepairState.FAILED, detail="no replica took part", started_at=NOW - 100),
    )
    return service


async def test_the_history_is_bounded() -> None:
    service = with_repairs()
    async with stub_of(service) as stub:
        await stub.ListHistory(pb.ListHistoryRequest(), timeout=SECONDS)
        await stub.ListHistory(pb.ListHistoryRequest(limit=1000), timeout=SECONDS)
        refused = await refusal(stub.ListHistory(pb.ListHistoryRequest(limit=1001), timeout=SECONDS))
    assert service.calls == [("history", 20), ("history", 1000)]
    assert refused == (Code.INVALID_ARGUMENT, "limit must be at most 1000, got 1001")


@pytest.mark.parametrize("name", [REPAIR_ID, REPAIR_ID[:5], "4724", REPAIR_ID.upper()])
async def test_a_repair_is_cancelled_by_the_beginning_of_its_id(name: str) -> None:
    service = with_repairs()
    async with stub_of(service) as stub:
        answer = await stub.CancelRepairs(pb.CancelRepairsRequest(repair_id=name), timeout=SECONDS)
    assert [(one.repair_id, one.state) for one in answer.cancelled] == [(REPAIR_ID, pb.REPAIR_STATE_CANCELLED)]
    assert service.calls[0] == ("cancel", REPAIR_ID)
    assert service.repairs[OTHER_REPAIR_ID].state is RepairState.COMPARING


@pytest.mark.parametrize(
    ("name", "code", "reason"),
    [
        (
            "472",
            Code.INVALID_ARGUMENT,
            f"{REPAIR_ID}, {OTHER_REPAIR_ID}",
        ),
        ("x", Code.INVALID_ARGUMENT, "coordinates"),
        ("aaaa", Code.INVALID_ARGUMENT, "aaaa"),
        ("4" * 65, Code.INVALID_ARGUMENT, "invalid repair ID"),
        ("4\n", Code.INVALID_ARGUMENT, "invalid repair ID"),
        ("é", Code.INVALID_ARGUMENT, "invalid repair ID"),
    ],
)
async def test_a_name_that_is_not_one_repair_changes_nothing(name: str, code: grpc.StatusCode, reason: str) -> None:
    service = with_repairs()
    async with stub_of(service) as stub:
        found, details = await refusal(stub.CancelRepairs(pb.CancelRepairsRequest(repair_id=name), timeout=SECONDS))
    assert found is code
    assert reason in details
    assert service.calls == []


async def test_one_repair_or_all_but_not_both_and_not_none() -> None:
    service = with_repairs()
    async with stub_of(service) as stub:
        for request in (pb.CancelRepairsRequest(), pb.CancelRepairsRequest(repair_id=REPAIR_ID, all=True)):
            refused = await refusal(stub.CancelRepairs(request, timeout=SECONDS))
            assert refused == (Code.INVALID_ARGUMENT, "specify exactly one of repair_id and all")
    assert service.calls == []


# --- summaries, throttle, schedule


async def test_the_schedule_and_the_summary_know_of_what_an_operator_has_just_repaired() -> None:
    service = FakeRepairService()
    service.summaries = (RangeSummary("kv", TokenRange(0, 9), NOW, 0, 0, None, stalled=False),)
    before, after = (ScheduledRange("kv", TokenRange(0, 9), at, NOW + 7) for at in (None, NOW))
    for ask in ("GetSchedule", "PauseSchedule"):
        async with stub_of(service, FakeScheduler((before,), refreshed_ranges=(after,))) as stub:
            answer = await getattr(stub, ask)(getattr(pb, f"{ask}Request")(), timeout=SECONDS)
        assert [one.repaired_at for one in answer.schedule.ranges] == [NOW]
    later = replace(after, due_at=NOW + 99)
    async with stub_of(service, FakeScheduler((before,), refreshed_ranges=(later,))) as stub:
        (one,) = (await stub.SummarizeRepairs(pb.SummarizeRepairsRequest(), timeout=SECONDS)).ranges
    assert one.due_at == NOW + 99


@pytest.mark.parametrize("limit", [-1, float("nan"), float("inf")])
async def test_limits_that_cannot_be_change_nothing(limit: float) -> None:
    before = ThrottleStatus(1.0)
    service = FakeRepairService(throttle=FakeThrottle(before))
    async with stub_of(service) as stub:
        code, details = await refusal(stub.SetThrottle(pb.SetThrottleRequest(bytes_per_second=limit), timeout=SECONDS))
    assert code is Code.INVALID_ARGUMENT
    assert "bytes_per_second" in details
    assert service.throttle.limits is before


async def test_a_node_without_a_schedule_says_so() -> None:
    async with stub_of(FakeRepairService()) as stub:
        for call in (
            stub.GetSchedule(pb.GetScheduleRequest(), timeout=SECONDS),
            stub.PauseSchedule(pb.PauseScheduleRequest(), timeout=SECONDS),
        ):
            assert await refusal(call) == (Code.UNIMPLEMENTED, "this node has no repair schedule")
