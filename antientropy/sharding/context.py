"""The objects that all parts of one sharded node share."""

from concurrent.futures import Executor
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from antientropy.core.tombstones import Watermarks
from antientropy.engine import RepairEngine
from antientropy.sharding.ring import Ring
from antientropy.sharding.service import CLUSTER_SERVICE
from antientropy.stores.base import RowStore
from antientropy.stores.threads import run_blocking
from antientropy.stores.watermarks import WatermarkStore
from gossiper import AsyncGossiper


@dataclass(frozen=True, slots=True)
class NodeContext:
    """The member, the rows, the roster and the repair engine of one node."""

    gossiper: AsyncGossiper
    store: RowStore
    keyspace: str
    ring: Ring
    engine: RepairEngine
    watermarks: WatermarkStore
    cleanup_thread: Executor
    """The thread that drops rows. That can take seconds, and must delay neither a commit nor the roster."""

    async def read_watermarks(self) -> Watermarks:
        """Return the watermarks that the store has."""
        return await run_blocking(self.watermarks.read)

    async def call(self, endpoint: str, method: str, request: Message, timeout_seconds: float) -> Any:
        """Return the response of a peer's ``ClusterService``, or raise ``CallError``."""
        connection = self.engine.node.transport.connect(endpoint, CLUSTER_SERVICE)
        return await connection.unary(method, request, timeout_seconds)
