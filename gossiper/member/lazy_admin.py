"""Serves ``nodetool`` on the port of every member, without importing the admin code before its first call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import grpc.aio


def add_admin_service(member: Any, server: grpc.aio.Server) -> None:
    """Add the admin service of an ``AsyncGossiper``, unless the application has already added its own.

    It runs on the protocol's event loop, so that it responds while the application's loop is blocked.
    """
    from peerkit.rpc.admission import GOSSIP_ADMIN  # noqa: PLC0415 - in-memory users need no gRPC
    from peerkit.rpc.lazy import add_lazy_service  # noqa: PLC0415

    def register(server: grpc.aio.Server) -> None:
        from gossiper.admin import GossipAdmin  # noqa: PLC0415
        from gossiper.v1.admin_pb2_grpc import add_GossipAdminServiceServicer_to_server  # noqa: PLC0415

        # The member's server authorizes callers. GossipAdmin.register would import a certificate parser on its loop.
        add_GossipAdminServiceServicer_to_server(GossipAdmin(member), server)

    add_lazy_service(server, GOSSIP_ADMIN, register)
