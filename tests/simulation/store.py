"""A machine with a whole node of the key-value store: its clock, its disk and its connections are simulated."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final, NoReturn, cast

from google.protobuf.message import Message

from antientropy.config import RepairConfig
from antientropy.core.rows import Row
from antientropy.errors import StoreClosedError
from antientropy.membership import Membership
from antientropy.replica.indexed import Replica
from antientropy.service import RepairService
from antientropy.stores.base import RowStore
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from antientropy.testing import transport as repair_transport
from gossiper import AsyncGossiper, GossipConfig
from gossiper.testing import MemoryTransport
from gossiper_tools.kvstore import environment as surroundings
from gossiper_tools.kvstore.bootstrap import MARK, NOBODY
from gossiper_tools.kvstore.config import KEYSPACE, KvStoreConfig
from gossiper_tools.kvstore.environment import Register, Stop
from gossiper_tools.kvstore.errors import BY_REASON, KvStoreError, UnreachableError
from gossiper_tools.kvstore.node import KvStoreNode
from gossiper_tools.kvstore.peers import ReplicaService
from gossiper_tools.kvstore.transport import ReplicaTransport
from gossiper_tools.kvstore.v1 import kvstore_pb2 as pb
from gossiper_tools.kvstore.wire import rows_of
from peerkit.rpc.admission import OnMalformed
from tests.simulation.machine import Machine, Node
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import Process
from tests.simulation.rows import FIRST, Place, Rows, place_of

#: A write arrives within 2 s or never, but for a copy from the network, and clocks are off by up to 2 s.
PROPAGATION_DELAY_SECONDS: Final = 10.0
#: Delays that fit into a run.
_REPAIR_SETTINGS: Final[dict[str, Any]] = {
    "bytes_per_second": None,
    "rpc_timeout_seconds": 5.0,
    "scrub_period_seconds": 600.0,
    "lease_seconds": 6.0,
    "heartbeat_seconds": 2.0,
    "lease_wait_seconds": 20.0,
    "propagation_delay_seconds": PROPAGATION_DELAY_SECONDS,
    "purge_interval_seconds": 2.0,
    "vouch_step_seconds": 1.0,
}
#: The name of replication on the network.
_REPLICATION: Final = "replication"


class StoreMachine(Machine, surroundings.Machine):
    """Also the surroundings of its node.

    Args:
        rows: All that clients wrote.
        lmdb: Keep rows in LMDB instead of memory.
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
        self.random = rng
        self.is_whole = True
        """All that was acknowledged here is still here, or here again."""
        self.sends_rows = True
        """False: the rows of its writes do not reach other replicas."""
        self._rows = rows
        self._lmdb = lmdb
        self._memory = MemoryRowStore()
        self._greatest: dict[bytes, Place] = {}
        self._handles: list[StoreHandle] = []

    @property
    def running(self) -> KvStoreNode | None:
        """The node that runs here."""
        return self.node if isinstance(self.node, KvStoreNode) else None

    @property
    def member(self) -> AsyncGossiper | None:
        """The gossiper of the node that runs here."""
        return None if self.running is None else self.running.gossiper

    def make_node(self, process: Process) -> Node:
        """As for a gossiper alone."""
        config = PromptConfig(
            data_dir=self.directory,
            listen_peers=self.endpoint,
            listen_clients=self.endpoint.replace("7000", "9042"),
            listen_admin="127.0.0.1:7199",
            **{"replace": self.replaces, **self.settings},
        )
        return KvStoreNode(config, machine=self)

    async def end_node(self, node: KvStoreNode) -> None:
        """As for a gossiper alone: what is left of a killed node can do no harm any more, and no good."""
        assert self.process is not None
        await node.gossiper.abort()
        await self.process.end_tasks()

        async def discard() -> None:
            with suppress(Exception, asyncio.CancelledError):
                await node.stop()

        await self.process.spawn(discard())

    # -- the disk ----------------------------------------------------------------------------------------------------

    def close_disk(self) -> None:
        """Give back what a killed process would not have had to."""
        for handle in self._handles:
            handle.release()
        self._handles.clear()

    def lose_rows(self) -> None:
        """Put in a new disk for the rows."""
        self._memory = MemoryRowStore()
        self._greatest = {}
        shutil.rmtree(self.directory / "rows", ignore_errors=True)
        self.is_whole = False

    def renew(self) -> None:
        """Make what starts next a new node, with an empty directory."""
        super().renew()
        self.lose_rows()

    def applied(self, row: Row) -> None:
        """The disk holds this row now."""
        greatest = self._greatest.get(row.key, FIRST)
        self._rows.stored(row, greatest)
        self._greatest[row.key] = max(place_of(row), greatest)

    # -- what a node takes from outside of its process; see gossiper_tools.kvstore.environment.Machine ----------------------------------

    def wall(self) -> float:
        """The wall clock, which may be wrong."""
        return self.clock.now().wall

    def open_store(self, config: KvStoreConfig) -> LmdbRowStore:
        """The rows, for one run of the node."""
        assert self.process is not None
        store = LmdbRowStore(self.directory / "rows", durable=False) if self._lmdb else self._memory
        handle = StoreHandle(store, self.process, self, self._rows)
        self._handles.append(handle)
        return cast("LmdbRowStore", handle)

    def gossiper(self, config: GossipConfig, replicas: ReplicaService, repair: RepairService) -> AsyncGossiper:
        """A gossiper on the simulated network, which reaches the two services too."""

        async def answer(method: str, data: bytes, _source: str) -> bytes:
            request = getattr(pb, f"{method}Request").FromString(data)
            response: Message = await getattr(replicas, method)(request, _Context())
            return response.SerializeToString()

        self.network.serve(self.endpoint, _REPLICATION, answer)
        repair_transport.serve(self.network, self.endpoint, repair.peers)
        config = replace(config, random_seed=self.rng.getrandbits(63), host_id=self.host_id)
        return AsyncGossiper(config, transport=MemoryTransport(self.network, self.endpoint), clock=self.clock.now)

    def replica_transport(self, config: KvStoreConfig) -> ReplicaTransport:
        """Calls over the simulated network."""
        return SimulatedReplicaTransport(self, self._rows)

    def repair_service(self, store: RowStore, membership: Membership, config: RepairConfig) -> RepairService:
        """A repair service on the simulated network."""
        return RepairService(
            {KEYSPACE: PromptReplica(store, tree_depth=self.rng.choice([1, 2, 3]))},
            membership,
            config,
            transport=repair_transport.MemoryTransport(self.network, self.endpoint),
            random=Random(self.rng.random()),
            clock=self.wall,
        )

    async def listen(
        self, name: str, config: KvStoreConfig, services: Sequence[Register], on_malformed: OnMalformed
    ) -> tuple[str, Stop]:
        """Nothing listens: clients of a simulation ask the coordinator of a node."""

        async def stop() -> None:
            pass

        return f"{name}.{self.endpoint}", stop


class PromptConfig(KvStoreConfig):
    """Settings of a node whose repairs have delays that fit into a run."""

    def repair_config(self) -> RepairConfig:
        """As every node has it, with other delays."""
        return replace(super().repair_config(), **_REPAIR_SETTINGS)


class PromptReplica(Replica):
    """A replica whose index is made anew while virtual time stands still, and never because it has outgrown its depth.

    When a real thread is done would be a matter of chance.
    """

    def rebuild(self, epoch: int | None = None, *, tree_depth: int | None = None) -> Future[None]:
        """As every replica does it, but done on return."""
        done = super().rebuild(epoch, tree_depth=tree_depth)
        done.exception()
        return done

    def open_in_background(self) -> Future[None]:
        """The same."""
        done = super().open_in_background()
        done.exception()
        return done


class StoreHandle:
    """The rows of a machine as one run of its node sees them: a dead process changes nothing."""

    def __init__(self, store: Any, process: Process, machine: StoreMachine, rows: Rows) -> None:
        self._store = store
        self._process = process
        self._machine = machine
        self._rows = rows
        self._released = False

    def apply(self, rows: Iterable[Row], **options: Any) -> int:
        """See :class:`antientropy.stores.base.RowStore`."""
        self._check_alive()
        rows = list(rows)
        for row in rows:
            self._rows.sent(row, by_repair=bool(options.get("from_repair")))
        applied = int(self._store.apply(rows, **options))
        for stored in self._store.get_many([row.key for row in rows]):
            if stored is not None:
                self._machine.applied(stored)
        return applied

    def write_mark(self, name: str, value: bytes) -> None:
        """See :class:`antientropy.stores.base.RowStore`."""
        self._check_alive()
        self._store.write_mark(name, value)
        if name == MARK:
            self._machine.is_whole = not value.startswith(NOBODY.encode())

    def close(self) -> None:
        """Give the rows back."""
        if self._process.alive:
            self.release()

    def release(self) -> None:
        """Close, dead or alive."""
        if not self._released:
            self._released = True
            if isinstance(self._store, MemoryRowStore):
                self._store.subscribe(None)
            else:
                self._store.close()

    def _check_alive(self) -> None:
        if not self._process.alive or self._released:
            raise StoreClosedError("the power has failed")

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._store, name)
        if not callable(value):
            return value

        def guarded(*arguments: Any, **options: Any) -> Any:
            self._check_alive()
            return value(*arguments, **options)

        return guarded


class _Context:
    """The part of the context of gRPC that the service uses."""

    async def abort(self, _code: object, details: str, trailing_metadata: tuple[tuple[str, str], ...]) -> NoReturn:
        """As on the wire: only the class and the text of an error travel."""
        raise BY_REASON.get(trailing_metadata[0][1], KvStoreError)(details)


class SimulatedReplicaTransport(ReplicaTransport):
    """Calls over the simulated network."""

    def __init__(self, machine: StoreMachine, rows: Rows) -> None:
        super().__init__()
        self._machine = machine
        self._rows = rows

    async def call(self, endpoint: str, method: str, request: Message, timeout_seconds: float) -> Any:
        """As the Protocol says."""
        if isinstance(request, pb.ApplyRowsRequest):
            for row in rows_of(request.rows):
                self._rows.sent(row)
        data, machine = request.SerializeToString(), self._machine
        try:
            async with asyncio.timeout(timeout_seconds):
                if isinstance(request, pb.ApplyRowsRequest) and not machine.sends_rows:
                    await asyncio.Event().wait()
                answer = await machine.network.call(machine.endpoint, endpoint, _REPLICATION, method, data)
        except TimeoutError:
            raise UnreachableError(f"no answer from {endpoint} in time") from None
        except ConnectionError as error:
            raise UnreachableError(str(error)) from None
        return getattr(pb, f"{method}Response").FromString(answer)

    def reconnect(self, endpoint: str) -> None:
        """There are no connections."""

    async def close(self) -> None:
        """There are no connections."""
