"""The gRPC transport for calls between replicas."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
from google.protobuf.message import Message

from gossiper_tools.kvstore.errors import UnreachableError
from gossiper_tools.kvstore.v1 import kvstore_pb2_grpc as pb_grpc
from gossiper_tools.kvstore.wire import error_from_rpc
from peerkit.rpc.channels import Channels, is_cancelling
from peerkit.tls.credentials import Tls


class ReplicaTransport:
    """Sends calls to other replicas, using one persistent channel per replica. Simulation tests replace it.

    Args:
        tls: The credentials for encrypted connections, or None for plaintext.
    """

    def __init__(self, tls: Tls | None = None) -> None:
        self._stubs = Channels(tls, pb_grpc.ReplicaServiceStub)

    async def call(self, endpoint: str, method: str, request: Message, timeout_seconds: float) -> Any:
        """Call a ``ReplicaService`` method on another node.

        Returns:
            The response message.

        Raises:
            UnreachableError: The replica did not respond in time.
            KvStoreError: The replica returned an error.
            asyncio.CancelledError: The calling task was canceled.
        """  # noqa: DOC501 - ruff mistakes the factory function for an exception
        try:
            return await self._stubs.call(
                endpoint, lambda stub, seconds: getattr(stub, method)(request, timeout=seconds), timeout_seconds
            )
        except grpc.aio.AioRpcError as error:
            raise error_from_rpc(endpoint, error) from None
        except asyncio.CancelledError:
            if is_cancelling():
                raise
            # The task itself was not canceled. gRPC also raises CancelledError if the channel is closed during a call.
            raise UnreachableError(f"the call was interrupted because the connection to {endpoint} was reset") from None

    def reconnect(self, endpoint: str) -> None:
        """Discard the channel to an endpoint that has recovered, so that the next call opens a new one.

        After a refused connection, a channel backs off before it retries, and fails all calls in the meantime.
        """
        self._stubs.forget(endpoint, grace_seconds=1.0)

    async def close(self) -> None:
        """Close all channels."""
        await self._stubs.close()
