"""The ``kvstore.v1.ClusterService``, through which nodes exchange rosters and reach each other's replicas."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from google.protobuf.message import Message

from antientropy.repair.rpc.statuses import ErrorTranslator
from antientropy.repair.rpc.transport import Service
from antientropy.sharding.v1 import cluster_pb2 as pb

CLUSTER_SERVICE: Final = Service.from_descriptor(pb.DESCRIPTOR.services_by_name["ClusterService"])


class ClusterHandler:
    """Passes each call of a peer to the part of the node that handles it.

    Args:
        **handlers: The handler of each method of ``CLUSTER_SERVICE``, by name.
    """

    def __init__(self, **handlers: Callable[[Any], Awaitable[Message]]) -> None:
        self.handlers: Final = handlers
        self._is_stopped = False
        self._errors = ErrorTranslator("cluster", lambda: self._is_stopped)

    def stop(self) -> None:
        """Reject all further calls."""
        self._is_stopped = True

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        """Handle one request and return the response."""
        with self._errors.translate(caller):
            return await self.handlers[method](request)
