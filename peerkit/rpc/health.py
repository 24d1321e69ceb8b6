"""Adds the standard gRPC health and reflection services, which load balancers and grpcurl use."""

from collections.abc import Callable
from typing import Any

import grpc


def add_health_and_reflection(server: grpc.aio.Server, why_not_ready: Callable[[], str], *services: str) -> None:
    """Add ``grpc.health.v1.Health`` and server reflection to a server that has not been started.

    This does nothing unless the ``probes`` extra is installed. ``Watch`` is not implemented, because each call would
    count against the server's concurrency limit and delay its shutdown.

    Args:
        server: The server. Its TLS and role requirements also apply to these services.
        why_not_ready: A function that returns the reason why the node is not ready, or "" if it is ready.
        services: The full names of the server's other services.
    """
    try:
        from grpc_health.v1 import health_pb2, health_pb2_grpc  # noqa: PLC0415 - optional dependency
        from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc  # noqa: PLC0415 - optional dependency
    except ModuleNotFoundError:
        return

    class Health(health_pb2_grpc.HealthServicer):
        async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> health_pb2.HealthCheckResponse:  # noqa: N802
            if request.service not in {"", *services}:
                await context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service; available: {', '.join(services)}")
            return health_pb2.HealthCheckResponse(status="NOT_SERVING" if why_not_ready() else "SERVING")

    health_pb2_grpc.add_HealthServicer_to_server(Health(), server)
    reflection_servicer = reflection.aio.ReflectionServicer(
        [*services, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name]
    )
    reflection_pb2_grpc.add_ServerReflectionServicer_to_server(reflection_servicer, server)  # type: ignore[no-untyped-call]
