"""Replicas that serve each other in one process, over the in-process transport, and clients that ask them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from random import Random
from typing import Any

import numpy as np
from google.protobuf.message import Message
from numpy.typing import NDArray

from antientropy.config import RepairConfig
from antientropy.core.hashing import HASH_VERSION
from antientropy.core.merkle import Root
from antientropy.core.rows import Row
from antientropy.core.sync_plan import Difference
from antientropy.core.tokens import TokenRange
from antientropy.membership import ReplicatedRange
from antientropy.models import RepairStatistics
from antientropy.participant.handlers import PeerService
from antientropy.participant.sessions import new_session_id
from antientropy.replica.indexed import Replica
from antientropy.rpc import codec as wire
from antientropy.rpc.client import PeerClient, RetryPolicy
from antientropy.rpc.transport import METHODS, MethodKind
from antientropy.stores.memory import MemoryRowStore
from antientropy.testing.transport import MemoryTransport, serve
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.fake_network import Crossing, Fault, FaultKind, MemoryNetwork

FULL = TokenRange.full()
NOW = 1_750_000_000.0
#: Versions of the tests: milliseconds, shifted as those of a hybrid logical clock.
CONFIG: dict[str, Any] = {
    "version_at": lambda seconds: int(seconds * 1000) << 16,
    "version_time": lambda version: (version >> 16) / 1000,
    "rpc_timeout_seconds": 5.0,
}
FAST = RetryPolicy(initial_delay_seconds=0.001, delay_seconds_max=0.002)


def row(number: int, version: int = 1, value: bytes = b"value") -> Row:
    return Row(b"key%06d" % number, version, value)


def gone(number: int, version: int) -> Row:
    return Row(b"key%06d" % number, version, b"", deleted=True)


def in_order(rows: list[Row]) -> list[Row]:
    return sorted(rows, key=lambda one: one.token)


@dataclass
class Once:
    """A fault for the first message of a method on one way, of some index where it is a stream."""

    kind: FaultKind
    method: str
    is_request: bool = True
    index: int = 0
    seconds: float = 0.0
    times: int = 1

    def __call__(self, crossing: Crossing) -> Fault | None:
        if (crossing.method, crossing.is_request, crossing.index) != (self.method, self.is_request, self.index):
            return None
        self.times -= 1
        return Fault(self.kind, self.seconds) if self.times >= 0 else None


@dataclass
class Ring:
    """Who holds what, as one node sees it."""

    local_endpoint: str
    ring: list[ReplicatedRange]
    dead: set[str] = field(default_factory=set)

    def ranges(self, keyspace: str) -> Sequence[ReplicatedRange]:
        return self.ring

    def is_alive(self, endpoint: str) -> bool:
        return endpoint not in self.dead

    def datacenter(self, endpoint: str) -> str:
        return ""


@dataclass
class Node:
    """One replica of keyspace "kv" and its answering side."""

    endpoint: str
    store: MemoryRowStore
    replica: Replica
    ring: Ring
    service: PeerService
    spent: list[int]

    def root(self, token_range: TokenRange = FULL, floors: NDArray[np.uint64] | None = None) -> Root:
        return self.replica.root(token_range, floors)

    def rows(self) -> list[Row]:
        rows = self.store.scan(limit=100_000)
        return sorted(rows, key=lambda one: one.key)


class World:
    """Nodes 1, 2, ... of one network. Close it."""

    def __init__(self) -> None:
        self.network = MemoryNetwork()
        self.executor = ThreadPoolExecutor(4)
        self.random = Random(7)
        self.now = NOW
        self.nodes: list[Node] = []
        self.statistics = RepairStatistics()
        self._sessions = 0

    def node(self, rows: Iterable[Row] = (), *, store: MemoryRowStore | None = None, **config: Any) -> Node:
        endpoint = f"127.0.0.1:{7000 + len(self.nodes)}"
        if store is None:
            store = MemoryRowStore()
        store.apply(rows)
        replica = Replica(store)
        replica.open()
        ring = Ring(endpoint, [])
        spent: list[int] = []

        async def spend(size: int) -> None:
            spent.append(size)

        service = PeerService(
            {"kv": replica},
            ring,
            RepairConfig(**{**CONFIG, **config}),
            transport=MemoryTransport(self.network, endpoint),
            executor=self.executor,
            random=self.random,
            throttle=spend,
            clock=lambda: self.now,
        )
        node = Node(endpoint, store, replica, ring, service, spent)
        self.nodes.append(node)
        for one in self.nodes:
            one.ring.ring = [ReplicatedRange(FULL, tuple(each.endpoint for each in self.nodes), endpoint)]
        serve(self.network, endpoint, service)
        return node

    def session(self) -> int:
        """A name for a session that is later than all before."""
        self._sessions += 1
        return new_session_id(NOW + self._sessions, self.random)

    def client(
        self,
        node: Node,
        *,
        session: int = 0,
        owner: str = "127.0.0.1:9000",
        token_range: TokenRange = FULL,
        alive: Callable[[], bool] = lambda: True,
        retry: RetryPolicy = FAST,
        **config: Any,
    ) -> PeerClient:
        return PeerClient(
            node.endpoint,
            MemoryTransport(self.network, owner).connect(node.endpoint),
            keyspace="kv",
            token_range=token_range,
            session=session or self.session(),
            owner=owner,
            config=RepairConfig(**{**CONFIG, **config}),
            statistics=self.statistics,
            random=self.random,
            retry=retry,
            is_alive=alive,
            executor=self.executor,
        )

    async def close(self) -> None:
        await self.network.close()
        for node in self.nodes:
            await node.service.stop()
            node.replica.close()
        self.executor.shutdown()


async def until(condition: Callable[[], bool]) -> None:
    """Wait until it is so."""
    async with asyncio.timeout(10):
        while not condition():
            await asyncio.sleep(0.002)


async def raw(world: World, node: Node, method: str, request: Message) -> Any:
    """The answer to a request, the last one of a stream."""
    calls = MemoryTransport(world.network, "127.0.0.1:6666").connect(node.endpoint)
    if METHODS[method].kind is MethodKind.UNARY:
        return await calls.unary(method, request, 5)
    return [answer async for answer in calls.response_stream(method, request, 5, 5)][-1]


def opening(root: Root, session: int, **fields: Any) -> pb.CompareRequest:
    request = pb.CompareRequest(
        keyspace="kv",
        session=session,
        root_digest=root.digest if root.count else b"",
        row_count=root.count,
        hash_scheme=wire.encode_hash_scheme(HASH_VERSION, 0),
        owner="127.0.0.1:9000",
    )
    request.MergeFrom(pb.CompareRequest(**fields))
    return request


def fetch_tokens(found: Difference) -> NDArray[np.uint64]:
    """Where the remote row wins."""
    return found.tokens[found.remote.wins_over(found.local)]


def push_tokens(found: Difference) -> NDArray[np.uint64]:
    """Where the local row wins."""
    return found.tokens[found.local.wins_over(found.remote)]
