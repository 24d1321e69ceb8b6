"""The public API for repairing an application's own store: ``Replicator`` and ``AsyncReplicator``.

They run the ordinary repair service on the gossiper's port. :mod:`antientropy.stores.scanned` adapts the store,
``replicas`` finds the other replicas, and ``triggers`` starts the automatic repairs.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from weakref import WeakValueDictionary

from antientropy.errors import RepairRequestError, ServiceStoppedError, StoreError
from antientropy.gossip import reserve_repair_service
from antientropy.repair.metrics import TEXTS
from antientropy.repair.models import RepairUpdate
from antientropy.repair.rpc import memory
from antientropy.repair.rpc.transport import PeerTransport
from antientropy.repair.service import RepairService
from antientropy.replica.scanned import ScannedReplica
from antientropy.replicator.replicas import GossipMembership, build_replica_key
from antientropy.replicator.triggers import RepairTriggers
from antientropy.stores.scanned import MergeFunction, ScanFunction, ScannedStore
from gossiper import AsyncGossiper, Gossiper, Status
from peerkit.rpc.admission import REPAIR_ADMIN
from peerkit.rpc.lazy import add_lazy_service
from peerkit.tasks import is_async_callable

if TYPE_CHECKING:
    import grpc.aio

_KEYSPACE_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
#: The number of stopped replicas that a result names. Rollouts can leave hundreds within a day.
_STOPPED_NAMED_MAX: Final = 10

G = TypeVar("G", Gossiper, AsyncGossiper)


class _Service(RepairService):
    """A repair service whose results name the replicas that have stopped."""

    def __init__(
        self, gossiper: Gossiper | AsyncGossiper, stores: dict[str, ScannedStore], transport: PeerTransport | None
    ) -> None:
        self._gossiper, self._members = gossiper, GossipMembership(gossiper)
        replicas = {keyspace: ScannedReplica(store) for keyspace, store in stores.items()}
        super().__init__(replicas, self._members, transport=transport, get_credentials=lambda: gossiper.credentials)

    def register(self, server: grpc.aio.Server) -> None:
        super().register(server)
        add_lazy_service(server, REPAIR_ADMIN, self._register_admin, lambda: self._is_started)

    def _register_admin(self, server: grpc.aio.Server) -> None:
        from antientropy.repair.admin import RepairAdmin  # noqa: PLC0415 - loaded on first use

        RepairAdmin(self).register(server)

    async def repair(self, keyspace: str, *arguments: Any, **options: Any) -> AsyncGenerator[RepairUpdate, None]:
        self._check_started()
        if not self._gossiper.has_joined:  # It would complete the repair as the only replica.
            raise RepairRequestError(f"cannot repair, because {self._gossiper.not_ready_reason()}")
        stopped = [
            view.endpoint
            for view in self._members.list_replicas(keyspace)
            if view.status == Status.SHUTDOWN and view.endpoint != self._members.local_endpoint
        ]
        note = f"{len(stopped)} stopped replica(s) not repaired: {', '.join(stopped[:_STOPPED_NAMED_MAX])}"
        async with aclosing(super().repair(keyspace, *arguments, **options)) as updates:
            async for update in updates:
                if update.is_last and stopped:
                    yield replace(update, message=f"{update.message}; {note}", notes=(*update.notes, note))
                else:
                    yield update


class _Keyspaces:
    """All keyspaces of one member. They share a repair service, because a port can serve only one."""

    def __init__(self, gossiper: Gossiper | AsyncGossiper) -> None:
        self.stores: dict[str, ScannedStore] = {}
        self._gossiper = gossiper
        self._service: _Service | None = None
        reserve_repair_service(gossiper)
        gossiper.attach(self._run)
        gossiper.add_service(self._register)

    async def repair(self, keyspace: str) -> RepairUpdate:
        if self._service is None:
            raise ServiceStoppedError("the replicator is not running; start its gossiper")
        with suppress(StoreError):  # The last update has reported it.
            async for update in self._service.repair(keyspace):
                result = update
        return result

    def _register(self, server: grpc.aio.Server) -> None:
        self._service = _Service(self._gossiper, self.stores, None)
        self._service.register(server)

    @asynccontextmanager
    async def _run(self, member: AsyncGossiper) -> AsyncIterator[None]:
        service = self._service
        if service is None:  # A member of gossiper.testing has no gRPC server.
            transport: Any = member._runner.transport  # noqa: SLF001 - internal to the library
            service = _Service(member, self.stores, memory.MemoryPeerTransport(transport.network, member.endpoint))
            memory.serve(transport.network, member.endpoint, service.peer_service)
        self._service = service
        for store in self.stores.values():
            store.is_stopping = False
        async with service:
            remove_metrics = member.metrics.add_source(service.metrics.samples, TEXTS)
            try:
                yield
            finally:
                remove_metrics()
                self._service = None  # A service runs only once.
                for store in self.stores.values():
                    store.is_stopping = True  # A merge that hangs would block the stop of the service.


#: The keyspaces by the ``id`` of their gossiper, which keeps them alive.
_keyspaces: Final = WeakValueDictionary[int, _Keyspaces]()


class _ReplicatorBase(Generic[G]):
    _gossiper_type: type[G]

    def __init__(
        self,
        gossiper: G,
        keyspace: str,
        scan: ScanFunction,
        merge: MergeFunction,
        *,
        interval_seconds: float | None = 3600.0,
    ) -> None:
        if not isinstance(gossiper, self._gossiper_type):
            raise TypeError(
                f"Replicator needs a Gossiper, and AsyncReplicator an AsyncGossiper, got {type(gossiper).__name__}"
            )
        if not _KEYSPACE_PATTERN.fullmatch(keyspace):
            raise ValueError(
                f"invalid keyspace {keyspace!r}: expected a letter or digit, then up to 63 of those or ._-"
            )
        _check_function("scan", scan)
        _check_function("merge", merge)
        if interval_seconds is not None and not interval_seconds > 0:
            raise ValueError(
                f"interval_seconds must be above 0, or None for no automatic repairs, got {interval_seconds}"
            )
        keyspaces = _keyspaces[id(gossiper)] = _keyspaces.get(id(gossiper)) or _Keyspaces(gossiper)
        if keyspace in keyspaces.stores:
            raise ValueError(f"this gossiper already has a replicator for the keyspace {keyspace!r}")
        gossiper.attach(self._run_triggers)
        # With the key in its first state, no peer knows this member without counting it as a replica.
        gossiper.add_metadata({build_replica_key(keyspace): keyspace})
        keyspaces.stores[keyspace] = ScannedStore(keyspace, scan, merge)
        self._gossiper: G = gossiper
        self._keyspace, self._interval_seconds = keyspace, interval_seconds
        self._repair = partial(keyspaces.repair, keyspace)

    @asynccontextmanager
    async def _run_triggers(self, member: AsyncGossiper) -> AsyncIterator[None]:
        tasks = []
        if self._interval_seconds is not None:
            triggers = RepairTriggers(member, self._keyspace, self._interval_seconds, self._repair)
            tasks = [asyncio.create_task(triggers.watch()), asyncio.create_task(triggers.run())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _check_function(name: str, function: object) -> None:
    if not callable(function) or is_async_callable(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{name} must be a plain function, because it runs in a worker thread, got {function!r}")


class Replicator(_ReplicatorBase[Gossiper]):
    """Repairs a store of your own with those of all members that offer the same keyspace.

    A row is ``(key, version, value)``. Keys and values are ``str``, ``bytes`` or ``int``, and the value None is a
    deletion. The highest version wins. As in Cassandra, each repair builds Merkle trees from a scan of every replica,
    and sends only the rows that differ. The gossiper starts and stops the replicator.

    A version is an ``int`` from 0 to 2**64 - 1. A replica is skipped if ``scan`` takes two minutes for a row, or
    ``merge`` for a call. Automatic repairs are at least 30 seconds apart, and one that does not complete is logged and
    repeated. ``nodetool repair_admin schedule`` cannot show or pause them.

    Args:
        gossiper: A gossiper that has not been started.
        keyspace: The name of the data, of up to 64 letters, digits and ``._-``.
        scan: A function that returns or yields every row once, in any order, including the deletions.
        merge: A function that receives a list of rows. It must store each one whose version is higher than the stored
            one, and compare the versions atomically. Both functions run in worker threads.
        interval_seconds: The time between scheduled repairs. None switches them off, together with the repairs after
            a replica joins or returns.

    Raises:
        TypeError: An argument has the wrong type, or a function is async.
        ValueError: The keyspace is invalid or in use on this gossiper, or the interval is not positive.
        ConfigError: The gossiper belongs to a ``ShardedNode``.
        LifecycleError: The gossiper has already been started.

    Example:
        >>> from antientropy import Replicator
        >>> from gossiper import Gossiper
        >>> g = Gossiper("toy", listen="127.0.0.1:0")
        >>> replicator = Replicator(g, "kv", scan=lambda: [("city", 1, "Paris")], merge=print)
        >>> with g:
        ...     print(replicator.repair().message)
        Repair completed successfully: this node is the only replica
    """

    _gossiper_type = Gossiper

    def repair(self) -> RepairUpdate:
        """Repair all replicas of the keyspace, as ``nodetool repair`` does, and wait for the result.

        Returns:
            The outcome. Its ``state`` is ``RepairState.COMPLETED`` only if nothing failed, and its ``message`` names
            what did.

        Raises:
            RepairError: The gossiper is not running or has not joined, or its previous repair did not finish in time.
        """
        return self._gossiper.run_async(lambda _: self._repair())


class AsyncReplicator(_ReplicatorBase[AsyncGossiper]):
    """The :class:`Replicator` for an ``AsyncGossiper``.

    Args:
        gossiper: A gossiper that has not been started.
        keyspace: The name of the data.
        scan: A plain function that returns or yields every row. It runs in a worker thread.
        merge: A plain function that stores the newer ones of a list of rows. It runs in a worker thread.
        interval_seconds: The time between scheduled repairs, or None for no automatic repairs.

    Example:
        >>> import asyncio
        >>> from antientropy import AsyncReplicator
        >>> from gossiper import AsyncGossiper
        >>> async def main():
        ...     g = AsyncGossiper("toy", listen="127.0.0.1:0")
        ...     replicator = AsyncReplicator(g, "kv", scan=lambda: [("city", 1, "Paris")], merge=print)
        ...     async with g:
        ...         print((await replicator.repair()).state)
        >>> asyncio.run(main())
        RepairState.COMPLETED
    """

    _gossiper_type = AsyncGossiper

    async def repair(self) -> RepairUpdate:
        """Repair all replicas of the keyspace, as ``nodetool repair`` does, and wait for the result.

        Returns:
            The outcome. Its ``state`` is ``RepairState.COMPLETED`` only if nothing failed, and its ``message`` names
            what did.

        Raises:
            RepairError: The gossiper is not running or has not joined, or its previous repair did not finish in time.
        """
        return await self._repair()
