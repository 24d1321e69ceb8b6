"""How calls between replicas travel."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
from google.protobuf.message import Message

from gossiper_tools.kvstore.errors import UnreachableError
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import error_of
from peerkit.rpc.channels import Channels
from peerkit.tls.credentials import Tls


class ReplicaTransport:
    """One warm channel to each replica. Tests override it.

    Args:
        tls: For encrypted connections.
    """

    def __init__(self, tls: Tls | None = None) -> None:
        self._stubs = Channels(tls, pb_grpc.ReplicaServiceStub)

    async def call(self, endpoint: str, method: str, request: Message, timeout_seconds: float) -> Any:
        """Call a method of ``ReplicaService`` on a replica; returns its answer.

        Raises:
            KvStoreError: what the replica answered; UnreachableError when nothing came in time.
        """
        try:
            return await getattr(await self._stubs.to(endpoint), method)(request, timeout=timeout_seconds)
        except grpc.aio.AioRpcError as error:
            raise error_of(endpoint, error) from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # gRPC says so, too, when a channel was closed under a call.
            raise UnreachableError(f"{endpoint} has come back; the call went to it as it was before") from None

    def reconnect(self, endpoint: str) -> None:
        """Forget the channel to an endpoint, which has come back.

        A channel whose connection was refused waits before it tries again, and fails calls meanwhile.
        """
        self._stubs.forget(endpoint)

    async def close(self) -> None:
        """Close all channels."""
        await self._stubs.close()
