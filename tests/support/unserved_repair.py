"""A servicer of the administration of repair that offers nothing; fakes override what they answer."""

from __future__ import annotations

from typing import Any

import grpc

from antientropy.v1 import admin_pb2_grpc


async def _abort(_servicer: object, _request: Any, context: Any) -> None:
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "not part of this test")


_unserved: Any = _abort


class UnservedRepairAdmin(admin_pb2_grpc.RepairAdminServiceServicer):
    """Each method refuses."""

    DescribeReplica = Repair = ListRepairs = ListHistory = CancelRepairs = _unserved
    SummarizeRepairs = GetThrottle = SetThrottle = GetSchedule = PauseSchedule = _unserved
