"""A sharded cluster in one process, over gRPC on loopback, which counts the rows and calls of its nodes."""

import asyncio
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest.mock import patch

from antientropy import LmdbRowStore, RepairConfig, Row, SchedulerSettings
from antientropy.core.rows import RowBatch
from antientropy.repair.rpc.transport import REPAIR_SERVICE, GrpcPeerTransport, Service
from antientropy.sharding.core.versions import version_at
from antientropy.sharding.node import ShardedNode
from antientropy.sharding.ring import DIGEST_KEY
from benchmarks.support.rows import build_row
from gossiper import AsyncGossiper, GossipConfig

REPLICATION_FACTOR: Final = 3
HANDOFF_SECONDS_MAX: Final = 600.0
_BATCH_ROWS: Final = 50_000


def generate_host_id(rng: Random) -> str:
    """Return a reproducible random host ID."""
    return str(uuid.UUID(int=rng.getrandbits(128), version=4))


class _Spy:
    """A proxy that passes the name and the result of each method call through ``observe``."""

    def __init__(self, target: object, observe: Callable[[str, tuple[Any, ...], Any], Any]) -> None:
        self._target, self._observe = target, observe

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not callable(value):
            return value
        return lambda *arguments, **options: self._observe(name, arguments, value(*arguments, **options))


class CountingStore(LmdbRowStore):
    """A store that counts the rows that are read from it, even as digests, and the rows that handoffs send to it."""

    rows_read = 0
    rows_received = 0

    def apply_batch(self, batch: RowBatch) -> int:
        """Store and count the rows of a repair or a bulk copy, whether or not they change anything."""
        self.rows_received += len(batch)
        return super().apply_batch(batch)

    def read(self, on_open: Callable[[], None] = lambda: None) -> Any:
        """Return a reader that counts everything that it yields."""

        def count(items: Iterator[Any]) -> Iterator[Any]:
            for item in items:
                self.rows_read += len(item) if hasattr(item, "digests") else 1
                yield item

        def observe(_name: str, _arguments: object, result: Any) -> Any:
            if isinstance(result, RowBatch):
                self.rows_read += len(result)
            return count(result) if isinstance(result, Iterator) else result

        return _Spy(super().read(on_open), observe)


class CountingTransport(GrpcPeerTransport):
    """A transport that counts its calls by peer and method."""

    def __init__(self, config: GossipConfig) -> None:
        super().__init__(config.credentials())
        self.calls: Counter[tuple[str, str]] = Counter()

    def connect(self, endpoint: str, service: Service = REPAIR_SERVICE) -> Any:
        """Return a connection that counts its calls."""

        def count(_name: str, arguments: tuple[Any, ...], result: Any) -> Any:
            self.calls[endpoint, arguments[0]] += 1
            return result

        return _Spy(super().connect(endpoint, service), count)


class Cluster:
    """The nodes of a cluster, which stop when ``stack`` closes. Nothing reads rows in the background."""

    def __init__(self, stack: AsyncExitStack, directory: Path, rng: Random) -> None:
        self._stack, self._directory, self._rng = stack, directory, rng
        self.nodes: list[ShardedNode] = []
        self.stores: list[CountingStore] = []
        self.transports: list[CountingTransport] = []

    async def add_nodes(self, count: int, racks: int) -> None:
        """Add ``count`` nodes, which take turns among ``racks`` racks, and wait until the handoff has finished."""
        for number in range(len(self.nodes), len(self.nodes) + count):
            config = GossipConfig(
                cluster_name="benchmark",
                listen="127.0.0.1:0",
                seeds=tuple(node.gossiper.endpoint for node in self.nodes[:1]),
                host_id=generate_host_id(self._rng),
                data_dir=self._directory / f"gossip{number}",
                rack=f"rack{number % racks}",
                acceptable_pause_seconds=60,  # All nodes share one interpreter.
            )
            self.stores.append(CountingStore(self._directory / str(number), durable=False))
            self._stack.enter_context(self.stores[-1])
            self.transports.append(CountingTransport(config))
            self._stack.push_async_callback(self.transports[-1].close)
            with patch("antientropy.engine.GrpcPeerTransport", return_value=self.transports[-1]):
                node = ShardedNode(
                    AsyncGossiper(config),
                    self.stores[-1],
                    replication_factor=REPLICATION_FACTOR,
                    config=RepairConfig(scrub_period_seconds=0),
                    schedule=SchedulerSettings(enabled=False),
                )
            self.nodes.append(await self._stack.enter_async_context(node))
        async with asyncio.timeout(HANDOFF_SECONDS_MAX):
            while not self._is_at_rest():  # noqa: ASYNC110 - no event spans several nodes
                await asyncio.sleep(0.1)

    def _is_at_rest(self) -> bool:
        """Return True if no handoff is in progress, and no node has a reason to exchange its roster."""
        digests = {view.get(DIGEST_KEY) for node in self.nodes for view in node.gossiper.members()}
        return len(digests) == 1 and all(
            node.status().is_idle and node.status().repair is None and node.roster == self.nodes[0].roster
            for node in self.nodes
        )

    async def load(self, row_count: int) -> None:
        """Put ``row_count`` rows that are a minute old directly into the stores of all of their replicas."""
        version = version_at(time.time() - 60)
        for first in range(0, row_count, _BATCH_ROWS):
            batches: dict[str, list[Row]] = {node.gossiper.endpoint: [] for node in self.nodes}
            for number in range(first, min(row_count, first + _BATCH_ROWS)):
                row = build_row(number, version)
                for endpoint in self.nodes[0].replicas(row.key):
                    batches[endpoint].append(row)
            for node in self.nodes:
                await asyncio.to_thread(node.store.apply, batches[node.gossiper.endpoint], from_repair=True)
        assert sum(store.row_count for store in self.stores) == REPLICATION_FACTOR * row_count
