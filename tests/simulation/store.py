"""A machine that runs a key-value store node with a simulated clock, disk and network."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final, NoReturn, cast
from unittest.mock import patch

from google.protobuf.message import Message

from antientropy import limits
from antientropy.cluster.node import ReplicaNode
from antientropy.config import RepairConfig
from antientropy.core.diff.locator import Locator, SearchSnapshot
from antientropy.core.modes import Strategy
from antientropy.core.rows import Row
from antientropy.errors import StoreClosedError
from antientropy.repair.membership import Membership
from antientropy.replica.indexed import Replica
from antientropy.stores.base import RowStore
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from antientropy.testing import transport as repair_transport
from gossiper import AsyncGossiper, GossipConfig
from gossiper.transport.memory import MemoryTransport
from gossiper_tools.kvstore.bootstrap import CHECKPOINT_KEY, NO_OWNER
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.environment import Environment, ServiceRegistrar, StopCallback
from gossiper_tools.kvstore.errors import ERRORS_BY_REASON, KvStoreError, UnreachableError
from gossiper_tools.kvstore.node import KvStoreNode
from gossiper_tools.kvstore.peers import ReplicaService
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.wire import rows_from_pb
from peerkit.rpc.admission import OnMalformed
from tests.simulation.machine import Machine, Node
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import Process
from tests.simulation.rows import LOWEST_RANK, Rank, Rows, get_rank

#: A write arrives within 2 s or never, unless the network duplicates it, and clocks differ by up to 2 s.
PROPAGATION_DELAY_SECONDS: Final = 10.0
#: Repair settings with delays short enough to fit into a run.
_REPAIR_SETTINGS: Final[dict[str, Any]] = {
    "bytes_per_second": None,
    "rpc_timeout_seconds": 5.0,
    "scrub_period_seconds": 600.0,
    "propagation_delay_seconds": PROPAGATION_DELAY_SECONDS,
    "purge_interval_seconds": 2.0,
}
#: The name of the replication service on the simulated network.
_REPLICATION_SERVICE: Final = "replication"


class StoreMachine(Machine, Environment):
    """A machine that runs a store node and also serves as that node's ``Environment``.

    Args:
        rows: The record of everything that clients wrote.
        lmdb: Whether to store rows in LMDB instead of in memory.
    """

    def __init__(
        self,
        number: int,
        network: SimulatedNetwork,
        directory: Path,
        rng: Random,
        settings: dict[str, Any],
        *,
        rows: Rows,
        lmdb: bool = False,
    ) -> None:
        super().__init__(number, network, directory, rng, settings)
        self.has_all_rows = True
        """Whether the machine has never lost its rows, or has finished bootstrapping since it did."""
        self.sends_rows = True
        """Whether the writes that this node coordinates are delivered to other replicas."""
        self.withheld_keys: dict[bytes, set[str]] = {}
        """For some keys, the endpoints that do not receive the rows that this node sends."""
        self._rows = rows
        self._lmdb = lmdb
        self._memory = MemoryRowStore()
        self._highest_ranks: dict[bytes, Rank] = {}
        self._handles: list[StoreHandle] = []

    @property
    def running(self) -> KvStoreNode | None:
        """The store node that is running on this machine, if any."""
        return self.node if isinstance(self.node, KvStoreNode) else None

    @property
    def member(self) -> AsyncGossiper | None:
        """The gossiper of the running store node, if any."""
        return None if self.running is None else self.running.gossiper

    def create_node(self, process: Process) -> Node:
        """Create a store node without starting it."""
        config = ShortDelayConfig(
            data_dir=self.directory,
            listen_peers=self.endpoint,
            listen_clients=self.endpoint.replace("7000", "9042"),
            listen_admin="127.0.0.1:7199",
            **{"replace": self.replaces, **self.settings},
        )
        return KvStoreNode(config, environment=self)

    async def discard_node(self, node: KvStoreNode) -> None:
        """Release the resources of a killed node, which can no longer affect the disk or the network."""
        assert self.process is not None
        await node.gossiper.abort()
        await self.process.cancel_tasks()

        async def discard() -> None:
            with suppress(Exception, asyncio.CancelledError):
                await node.stop()

        await self.process.spawn(discard())

    # -- the disk ----------------------------------------------------------------------------------------------------

    def close_disk(self) -> None:
        """Close the stores that the operating system would have closed for a killed process."""
        for handle in self._handles:
            handle.release()
        self._handles.clear()

    def lose_rows(self) -> None:
        """Discard all rows, as if the disk had been replaced."""
        self._memory = MemoryRowStore()
        self._highest_ranks = {}
        shutil.rmtree(self.directory / "rows", ignore_errors=True)
        self.has_all_rows = False

    def reset_as_new_node(self) -> None:
        """Assign a new host id and discard all data, so that the next start creates a new node."""
        super().reset_as_new_node()
        self.lose_rows()

    def record_applied(self, row: Row) -> None:
        """Check and record a row that is now stored on this machine."""
        highest_rank = self._highest_ranks.get(row.key, LOWEST_RANK)
        self._rows.check_stored(row, highest_rank)
        self._highest_ranks[row.key] = max(get_rank(row), highest_rank)

    # -- implementation of gossiper_tools.kvstore.environment.Environment --------------------------------------------

    def wall_clock(self) -> float:
        """Return the machine's wall-clock time, which may be skewed."""
        return self.clock.now().wall

    def open_store(self, config: KvStoreConfig) -> LmdbRowStore:
        """Open the row store for one run of the node."""
        assert self.process is not None
        store = LmdbRowStore(self.directory / "rows", durable=False) if self._lmdb else self._memory
        handle = StoreHandle(store, self.process, self, self._rows)
        self._handles.append(handle)
        return cast("LmdbRowStore", handle)

    def create_gossiper(self, config: GossipConfig, replicas: ReplicaService) -> AsyncGossiper:
        """Create a gossiper on the simulated network, and register the replication service there."""

        async def handle_request(method: str, data: bytes, _source: str) -> bytes:
            request = getattr(pb, f"{method}Request").FromString(data)
            response: Message = await getattr(replicas, method)(request, _Context())
            return response.SerializeToString()

        self.network.serve(self.endpoint, _REPLICATION_SERVICE, handle_request)
        config = replace(config, random_seed=self.rng.getrandbits(63), host_id=self.host_id)
        return AsyncGossiper(config, transport=MemoryTransport(self.network, self.endpoint), clock=self.clock.now)

    def create_replica_transport(self, gossiper: AsyncGossiper) -> ReplicaTransport:
        """Create a replica transport that uses the simulated network."""
        return SimulatedReplicaTransport(self, self._rows)

    def create_replica_node(
        self, gossiper: AsyncGossiper, store: RowStore, membership: Membership, **options: Any
    ) -> ReplicaNode:
        """Create a replica node that repairs over the simulated network and has no listener for operators."""
        node = ReplicaNode(
            gossiper,
            SynchronousReplica(store, tree_depth=self.rng.choice([1, 2, 3])),
            membership,
            transport=repair_transport.MemoryPeerTransport(self.network, self.endpoint),
            random=Random(self.rng.random()),
            clock=self.wall_clock,
            **(options | {"listen_admin": None}),
        )
        repair_transport.serve(self.network, self.endpoint, node.repair_service.peer_service)
        return node

    async def listen(
        self, address: str, gossiper: AsyncGossiper, register: ServiceRegistrar, on_malformed: OnMalformed
    ) -> tuple[str, StopCallback]:
        """Return a dummy listener, because simulated clients call the node's coordinator directly."""

        async def stop() -> None:
            pass

        return f"clients.{self.endpoint}", stop


@contextmanager
def patch_repair(rng: Random) -> Iterator[None]:
    """Shorten the leases to fit into a run, and vary the search to cover every strategy."""

    def create_locator(snapshot: SearchSnapshot, **options: Any) -> Locator:
        return Locator(snapshot, strategy=rng.choice([Strategy.AUTO, Strategy.AUTO, *Strategy]), **options)

    with (
        patch.multiple(limits, LEASE_SECONDS=6.0, LEASE_WAIT_SECONDS=20.0),
        patch("antientropy.repair.coordinator.session.Locator", create_locator),
    ):
        yield


class ShortDelayConfig(KvStoreConfig):
    """A node configuration whose repair delays are short enough to fit into a run."""

    def repair_config(self) -> RepairConfig:
        """Return the usual repair configuration with shorter delays."""
        return replace(super().repair_config(), **_REPAIR_SETTINGS)


class SynchronousReplica(Replica):
    """A replica that opens and rebuilds its index synchronously, without advancing virtual time.

    Waiting for the background thread keeps runs deterministic, because a real thread finishes at an arbitrary time.
    In a simulation run, growth of the store alone never triggers a rebuild.
    """

    def rebuild(self, epoch: int | None = None, *, tree_depth: int | None = None) -> Future[None]:
        """Rebuild the index, and block until the rebuild has finished."""
        future = super().rebuild(epoch, tree_depth=tree_depth)
        future.exception()
        return future

    def open_in_background(self) -> Future[None]:
        """Open the replica, and block until it is ready."""
        future = super().open_in_background()
        future.exception()
        return future


class StoreHandle:
    """A proxy for a machine's row store that rejects all access once the owning process is dead."""

    def __init__(self, store: Any, process: Process, machine: StoreMachine, rows: Rows) -> None:
        self._store = store
        self._process = process
        self._machine = machine
        self._rows = rows
        self._released = False

    def apply(self, rows: Iterable[Row], **options: Any) -> int:
        """Apply ``rows`` to the store, and check both the incoming and the resulting rows."""
        with self._observe(rows := list(rows), by_repair=bool(options.get("from_repair"))):
            return int(self._store.apply(rows, **options))

    def apply_read_repair(self, rows: Iterable[Row]) -> bool:
        """Apply the ``rows`` of a read repair, with the same checks."""
        with self._observe(rows := list(rows), by_repair=True):
            return bool(self._store.apply_read_repair(rows))

    @contextmanager
    def _observe(self, rows: list[Row], *, by_repair: bool) -> Iterator[None]:
        self._check_alive()
        for row in rows:
            self._rows.record_sent(row, by_repair=by_repair)
        yield
        for stored_row in self._store.get_many([row.key for row in rows]):
            if stored_row is not None:
                self._machine.record_applied(stored_row)

    def write_metadata(self, name: str, value: bytes) -> None:
        """Write a metadata entry, and use the bootstrap checkpoint to track whether the machine has all its rows."""
        self._check_alive()
        self._store.write_metadata(name, value)
        if name == CHECKPOINT_KEY:
            self._machine.has_all_rows = not value.startswith(NO_OWNER.encode())

    def close(self) -> None:
        """Close the store, unless the process is dead."""
        if self._process.alive:
            self.release()

    def release(self) -> None:
        """Close the store, even if the process is dead."""
        if not self._released:
            self._released = True
            if isinstance(self._store, MemoryRowStore):
                self._store.subscribe(None)
            else:
                self._store.close()

    def _check_alive(self) -> None:
        if not self._process.alive or self._released:
            raise StoreClosedError("the simulated process was killed or has closed its store")

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._store, name)
        if not callable(value):
            return value

        def call_if_alive(*arguments: Any, **options: Any) -> Any:
            self._check_alive()
            return value(*arguments, **options)

        return call_if_alive


class _Context:
    """A stand-in for the part of the gRPC servicer context that the replica service uses."""

    async def abort(self, _code: object, details: str, trailing_metadata: tuple[tuple[str, str], ...]) -> NoReturn:
        """Raise the error as a client would see it, with only its class and message preserved."""
        raise ERRORS_BY_REASON.get(trailing_metadata[0][1], KvStoreError)(details)


class SimulatedReplicaTransport(ReplicaTransport):
    """A replica transport that uses the simulated network."""

    def __init__(self, machine: StoreMachine, rows: Rows) -> None:
        super().__init__()
        self._machine = machine
        self._rows = rows

    async def call(self, endpoint: str, method: str, request: Message, timeout_seconds: float) -> Any:
        """Call ``method`` on the replica at ``endpoint``, and return its response."""
        data, machine, is_dropped = request.SerializeToString(), self._machine, False
        if isinstance(request, pb.ApplyRowsRequest):
            for row in rows_from_pb(request.rows):
                self._rows.record_sent(row)
                is_dropped |= not machine.sends_rows or endpoint in machine.withheld_keys.get(row.key, ())
        try:
            async with asyncio.timeout(timeout_seconds):
                if is_dropped:
                    await asyncio.Event().wait()
                response_data = await machine.network.call(
                    machine.endpoint, endpoint, _REPLICATION_SERVICE, method, data
                )
        except TimeoutError:
            raise UnreachableError(f"the request to {endpoint} timed out") from None
        except ConnectionError as error:
            raise UnreachableError(str(error)) from None
        return getattr(pb, f"{method}Response").FromString(response_data)

    def reconnect(self, endpoint: str) -> None:
        """Do nothing, because the simulated network has no connections."""

    async def close(self) -> None:
        """Do nothing, because the simulated network has no connections."""
