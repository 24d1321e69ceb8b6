"""Tests for the repair admin service: request validation and lossless encoding of responses."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import fields, replace
from typing import Any

import grpc
import pytest
from fake_repair import (
    COMPLETED,
    NOW,
    OTHER_REPAIR_ID,
    REPAIR_ID,
    REPLICAS,
    STARTING,
    FakeRepairService,
    FakeScheduler,
    make_repair_info,
    make_update,
    serve_repair_admin,
)
from raw_channels import open_member_channel
from token_ring import token_ring

from antientropy import admin
from antientropy.core.modes import RepairMode
from antientropy.core.tokens import TokenRange
from antientropy.errors import (
    RepairError,
    RepairRequestError,
    RepairRunningError,
    ServiceStoppedError,
    StoreFullError,
    UnknownKeyspaceError,
)
from antientropy.repair.models import FlowPreview, RangeSummary, RepairState, RepairStatistics, ScheduledRange
from antientropy.repair.rpc.reports import encode_report
from antientropy.repair.rpc.throttle import Throttle
from antientropy.v1 import admin_pb2 as pb
from antientropy.v1 import admin_pb2_grpc

TIMEOUT_SECONDS = 10.0
Code = grpc.StatusCode


@asynccontextmanager
async def open_stub(service: FakeRepairService, scheduler: FakeScheduler | None = None) -> AsyncIterator[Any]:
    async with (
        serve_repair_admin(service, scheduler) as port,
        open_member_channel(f"127.0.0.1:{port}") as channel,
    ):
        yield admin_pb2_grpc.RepairAdminServiceStub(channel)


async def expect_rpc_error(call: Awaitable[object]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value.code(), caught.value.details() or ""


async def run_repair(stub: Any, request: pb.RepairRequest) -> list[pb.RepairUpdate]:
    return [update async for update in stub.Repair(request, timeout=TIMEOUT_SECONDS)]


# --- running a repair ---


def test_every_mode_and_state_maps_to_a_protobuf_value() -> None:
    modes = {encode_report(pb.RepairInfo(), make_repair_info(mode=mode)).mode for mode in RepairMode}
    states = {encode_report(pb.RepairInfo(), make_repair_info(state=state)).state for state in RepairState}
    assert modes == set(pb.RepairMode.values()) - {pb.REPAIR_MODE_UNSPECIFIED}
    assert states == set(pb.RepairState.values()) - {pb.REPAIR_STATE_UNSPECIFIED}


TOO_MANY_RANGES = [pb.TokenRange(first=n, last=n) for n in range(admin.REQUEST_RANGES_MAX + 1)]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (pb.RepairRequest(token_ranges=[pb.TokenRange(first=9, last=3)]), "first token 9"),
        (pb.RepairRequest(token_ranges=TOO_MANY_RANGES), "got 1025"),
        (pb.RepairRequest(peers=["a"] * 65), "got 65"),
        (pb.RepairRequest(peers=[""]), "replica name"),
        (pb.RepairRequest(datacenters=["d" * 301]), "data center name"),
        (pb.RepairRequest(datacenters=["dc\n1"]), "printable"),
        (pb.RepairRequest(mode=99), "mode 99"),  # type: ignore[arg-type]  # deliberately invalid
        (pb.RepairRequest(keyspace="k" * 256), "at most 255 bytes"),
    ],
)
async def test_invalid_request_is_rejected_before_repair_starts(request_: pb.RepairRequest, reason: str) -> None:
    service = FakeRepairService()
    async with open_stub(service) as stub:
        code, details = await expect_rpc_error(run_repair(stub, request_))
    assert code is Code.INVALID_ARGUMENT
    assert reason in details
    assert service.calls == []


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UnknownKeyspaceError("simulated failure"), Code.NOT_FOUND),
        (RepairRunningError("simulated failure"), Code.ABORTED),
        (RepairError("simulated failure"), Code.ABORTED),
        (ServiceStoppedError("simulated failure"), Code.UNAVAILABLE),
        (StoreFullError("simulated failure"), Code.ABORTED),
    ],
)
async def test_repair_errors_map_to_status_codes(error: Exception, code: grpc.StatusCode) -> None:
    async with open_stub(FakeRepairService(error=error)) as stub:
        assert await expect_rpc_error(run_repair(stub, pb.RepairRequest())) == (code, "simulated failure")


async def test_keyspace_is_required_when_there_are_several() -> None:
    service = FakeRepairService(keyspaces=("kv", "other"))
    async with open_stub(service) as stub:
        code, details = await expect_rpc_error(run_repair(stub, pb.RepairRequest()))
        assert code is Code.INVALID_ARGUMENT
        assert "kv, other" in details
        assert (await run_repair(stub, pb.RepairRequest(keyspace="other")))[-1].keyspace == "other"
        code, _ = await expect_rpc_error(run_repair(stub, pb.RepairRequest(keyspace="third")))
    assert code is Code.NOT_FOUND


async def test_every_update_field_reaches_the_client() -> None:
    totals = RepairStatistics()
    for number, field in enumerate(fields(RepairStatistics), start=1):
        setattr(totals, field.name, {"sketch": 3, "rows": 4} if field.name == "strategies" else number)
    flow = FlowPreview("a:1", "b:1", 5, 600, 2, (b"\xff", b"key"))
    update = make_update("m", RepairState.COMPARING, 0.25, totals=totals, rows_to_move=7, previews=(flow,), trace=True)
    async with open_stub(FakeRepairService(updates=[update, COMPLETED])) as stub:
        first, last = await run_repair(stub, pb.RepairRequest())
    received = first.statistics
    for field in fields(RepairStatistics):
        value: object = getattr(received, field.name)
        if field.name == "strategies":
            value = dict(received.strategies)
        assert value == getattr(totals, field.name), field.name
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
    async with open_stub(service) as stub:
        call = stub.Repair(pb.RepairRequest(), timeout=TIMEOUT_SECONDS)
        await call.read()
        call.cancel()
        await asyncio.wait_for(service.closed.wait(), TIMEOUT_SECONDS)
    assert service.repairs[REPAIR_ID].state is RepairState.CANCELLED


async def test_describe_replica_returns_replica_details() -> None:
    async with open_stub(FakeRepairService()) as stub:
        response = await stub.DescribeReplica(pb.DescribeReplicaRequest(), timeout=TIMEOUT_SECONDS)
        code, _ = await expect_rpc_error(
            stub.DescribeReplica(pb.DescribeReplicaRequest(keyspace="x"), timeout=TIMEOUT_SECONDS)
        )
    assert response == pb.DescribeReplicaResponse(
        keyspace="kv",
        row_count=10,
        tombstone_count=1,
        root_digest=bytes(16),
        tree_depth=3,
        replication_factor=3,
        replicas=REPLICAS,
        stored_bytes=4096,
        held_ratio=1.0,
        held_ratios=dict.fromkeys(REPLICAS, 1.0),
    )
    assert code is Code.NOT_FOUND


async def test_describe_replica_on_a_ring_of_free_tokens_reports_only_what_the_node_knows() -> None:
    async with token_ring(6, 4) as ring:
        replicas = [await service.describe("kv") for service in ring.services.values()]
        assert {(replica.replication_factor, len(replica.held_ratios)) for replica in replicas} == {(3, 0)}
        assert sum(replica.held_ratio for replica in replicas) == pytest.approx(3)
        endpoint, view = next(iter(ring.views.items()))
        view.local_ranges[0] = replace(view.local_ranges[0], replicas=(endpoint,))
        assert (await ring.services[endpoint].describe("kv")).replication_factor == 0


# --- listing and canceling repairs ---


def make_service_with_repairs() -> FakeRepairService:
    service = FakeRepairService()
    service.add(
        make_repair_info(),
        make_repair_info(OTHER_REPAIR_ID, RepairState.COMPARING, started_at=NOW - 900),
        make_repair_info("a" * 36, RepairState.FAILED, detail="no replica participated", started_at=NOW - 100),
    )
    return service


async def test_history_limit_has_a_default_and_a_maximum() -> None:
    service = make_service_with_repairs()
    for number in range(1001):
        service.add(make_repair_info(f"{number:036}", RepairState.COMPLETED))
    async with open_stub(service) as stub:
        default = await stub.ListHistory(pb.ListHistoryRequest(), timeout=TIMEOUT_SECONDS)
        longest = await stub.ListHistory(pb.ListHistoryRequest(limit=1000), timeout=TIMEOUT_SECONDS)
        code, details = await expect_rpc_error(
            stub.ListHistory(pb.ListHistoryRequest(limit=1001), timeout=TIMEOUT_SECONDS)
        )
    assert (len(default.repairs), len(longest.repairs)) == (20, 1000)
    assert code is Code.INVALID_ARGUMENT
    assert "1001" in details


@pytest.mark.parametrize("repair_id", [REPAIR_ID, REPAIR_ID[:5], "4724", REPAIR_ID.upper()])
async def test_repair_is_cancelled_by_id_prefix(repair_id: str) -> None:
    service = make_service_with_repairs()
    async with open_stub(service) as stub:
        response = await stub.CancelRepairs(pb.CancelRepairsRequest(repair_id=repair_id), timeout=TIMEOUT_SECONDS)
    assert [(repair.repair_id, repair.state) for repair in response.cancelled] == [
        (REPAIR_ID, pb.REPAIR_STATE_CANCELLED)
    ]
    assert service.calls[0] == ("cancel", REPAIR_ID)
    assert service.repairs[OTHER_REPAIR_ID].state is RepairState.COMPARING


@pytest.mark.parametrize(
    ("repair_id", "code", "reason"),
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
async def test_ambiguous_unknown_or_invalid_id_cancels_nothing(
    repair_id: str, code: grpc.StatusCode, reason: str
) -> None:
    service = make_service_with_repairs()
    async with open_stub(service) as stub:
        actual_code, details = await expect_rpc_error(
            stub.CancelRepairs(pb.CancelRepairsRequest(repair_id=repair_id), timeout=TIMEOUT_SECONDS)
        )
    assert actual_code is code
    assert reason in details
    assert service.calls == []


async def test_cancelling_all_repairs_continues_after_one_that_has_just_finished() -> None:
    class RacingService(FakeRepairService):
        async def cancel(self, repair_id: str) -> None:
            await super().cancel(repair_id)
            raise RepairRequestError(f"repair {repair_id} is not running on this node")

    service = RacingService(repairs=make_service_with_repairs().repairs)
    async with open_stub(service) as stub:
        await stub.CancelRepairs(pb.CancelRepairsRequest(all=True), timeout=TIMEOUT_SECONDS)
    assert await service.active_repairs() == []


async def test_cancel_requires_exactly_one_of_repair_id_and_all() -> None:
    service = make_service_with_repairs()
    async with open_stub(service) as stub:
        for request in (pb.CancelRepairsRequest(), pb.CancelRepairsRequest(repair_id=REPAIR_ID, all=True)):
            code, details = await expect_rpc_error(stub.CancelRepairs(request, timeout=TIMEOUT_SECONDS))
            assert code is Code.INVALID_ARGUMENT
            assert "exactly one" in details
    assert service.calls == []


# --- summaries, throttle and schedule ---


async def test_schedule_and_summary_reflect_a_recent_manual_repair() -> None:
    service = FakeRepairService()
    service.summaries = (RangeSummary("kv", TokenRange(0, 9), NOW, 0, 0, None, stalled=False),)
    before, after = (ScheduledRange("kv", TokenRange(0, 9), repaired_at, NOW + 7) for repaired_at in (None, NOW))
    for method in ("GetSchedule", "PauseSchedule"):
        async with open_stub(service, FakeScheduler((before,), refreshed_ranges=(after,))) as stub:
            response = await getattr(stub, method)(getattr(pb, f"{method}Request")(), timeout=TIMEOUT_SECONDS)
        assert [entry.repaired_at for entry in response.schedule.ranges] == [NOW]
    later = replace(after, due_at=NOW + 99)
    async with open_stub(service, FakeScheduler((before,), refreshed_ranges=(later,))) as stub:
        (entry,) = (await stub.SummarizeRepairs(pb.SummarizeRepairsRequest(), timeout=TIMEOUT_SECONDS)).ranges
    assert entry.due_at == NOW + 99


@pytest.mark.parametrize("limit", [-1, float("nan"), float("inf")])
async def test_invalid_throttle_limit_is_rejected(limit: float) -> None:
    before = 1.0
    service = FakeRepairService(throttle=Throttle(before))
    async with open_stub(service) as stub:
        code, details = await expect_rpc_error(
            stub.SetThrottle(pb.SetThrottleRequest(bytes_per_second=limit), timeout=TIMEOUT_SECONDS)
        )
    assert code is Code.INVALID_ARGUMENT
    assert "bytes_per_second" in details
    assert service.throttle.bytes_per_second == before


async def test_schedule_calls_are_unimplemented_without_a_scheduler() -> None:
    async with open_stub(FakeRepairService()) as stub:
        for call in (
            stub.GetSchedule(pb.GetScheduleRequest(), timeout=TIMEOUT_SECONDS),
            stub.PauseSchedule(pb.PauseScheduleRequest(), timeout=TIMEOUT_SECONDS),
        ):
            code, details = await expect_rpc_error(call)
            assert code is Code.UNIMPLEMENTED
            assert "schedule" in details
