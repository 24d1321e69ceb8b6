"""A repair admin servicer that implements no methods. Fakes subclass it and override the methods they need."""

from typing import Any

import grpc

from antientropy.v1 import admin_pb2_grpc


async def _abort_unimplemented(_servicer: object, _request: Any, context: Any) -> None:
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "not part of this test")


_unimplemented: Any = _abort_unimplemented


class UnimplementedRepairAdmin(admin_pb2_grpc.RepairAdminServiceServicer):
    """A servicer whose methods all fail with UNIMPLEMENTED."""

    DescribePlacement = DescribeReplica = Repair = ListRepairs = ListHistory = CancelRepairs = _unimplemented
    SummarizeRepairs = GetThrottle = SetThrottle = GetSchedule = PauseSchedule = _unimplemented
