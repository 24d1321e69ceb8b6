"""A gossip admin servicer that implements no methods. Fakes subclass it and override the methods they need."""

from typing import Any

import grpc

from gossiper.v1 import admin_pb2, admin_pb2_grpc

_SERVICER: Any = admin_pb2_grpc.GossipAdminServiceServicer


class UnimplementedGossipAdmin(_SERVICER):  # type: ignore[misc]  # the type stub is abstract, but all methods are optional here
    """A servicer whose methods all fail with UNIMPLEMENTED."""


async def _abort_unimplemented(_self: UnimplementedGossipAdmin, _request: Any, context: Any) -> None:
    await context.abort(grpc.StatusCode.UNIMPLEMENTED, "not part of this test")


for _method in admin_pb2.DESCRIPTOR.services_by_name["GossipAdminService"].methods:
    setattr(UnimplementedGossipAdmin, _method.name, _abort_unimplemented)
