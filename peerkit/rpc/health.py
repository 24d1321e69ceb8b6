"""What load balancers and grpcurl ask every gRPC server: whether it is ready, and what it serves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc


def answer_tools(server: grpc.aio.Server, why_not_ready: Callable[[], str], *services: str) -> None:
    """Add ``grpc.health.v1.Health`` and reflection to a server that has not started.

    Without the extra ``probes`` it does nothing. ``Watch`` is left out: each of its calls would take one of the places
    of the server, and hold up its end.

    Args:
        server: Its roles and certificates hold for these services, too.
        why_not_ready: Empty while it is.
        services: That it has besides, by their full names.
    """
    try:
        from grpc_health.v1 import health_pb2, health_pb2_grpc  # noqa: PLC0415 - an extra
        from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        return

    class Health(health_pb2_grpc.HealthServicer):
        async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> health_pb2.HealthCheckResponse:  # noqa: N802
            if request.service not in {"", *services}:
                await context.abort(grpc.StatusCode.NOT_FOUND, f"there is {', '.join(services)}")
            return health_pb2.HealthCheckResponse(status="NOT_SERVING" if why_not_ready() else "SERVING")

    health_pb2_grpc.add_HealthServicer_to_server(Health(), server)
    described = reflection.aio.ReflectionServicer(
        [*services, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name]
    )
    reflection_pb2_grpc.add_ServerReflectionServicer_to_server(described, server)  # type: ignore[no-untyped-call]
