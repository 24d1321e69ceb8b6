"""The clock, disk and network dependencies of a node. Simulation tests replace only this layer."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final

import grpc

from antientropy.config import RepairConfig
from antientropy.membership import Membership
from antientropy.service import RepairService
from antientropy.stores.base import RowStore
from antientropy.stores.lmdb import LmdbRowStore
from gossiper import AsyncGossiper, GossipConfig
from gossiper.core.endpoints import canonical_endpoint, is_port
from gossiper_tools.kvstore.bootstrap import NodeStore
from gossiper_tools.kvstore.config import KEYSPACE, KvStoreConfig
from gossiper_tools.kvstore.errors import StartError
from gossiper_tools.kvstore.limits import ADMIN_RPCS_MAX, CLIENT_RPCS_MAX
from gossiper_tools.kvstore.peers import ReplicaService
from gossiper_tools.kvstore.transport import ReplicaTransport
from peerkit.rpc.admission import OnMalformed
from peerkit.rpc.channels import CONNECTION_AGE_OPTIONS, ListenError, listen, new_server, stop_server
from peerkit.tls.credentials import CLIENT, OPERATOR

#: A function that adds a service to a gRPC server, typically by calling the generated ``add_...Servicer_to_server``.
ServiceRegistrar = Callable[[grpc.aio.Server], None]
#: A coroutine function that stops a listener.
StopCallback = Callable[[], Awaitable[None]]

#: The concurrency limit, the permitted roles and the connection options of each listener. Admin connections have no
#: maximum age, because an operator may follow a repair for days.
_LISTENER_SETTINGS: Final[Mapping[str, tuple[int, Sequence[str], Mapping[str, int]]]] = {
    "clients": (CLIENT_RPCS_MAX, (CLIENT, OPERATOR), CONNECTION_AGE_OPTIONS),
    "admin": (ADMIN_RPCS_MAX, (OPERATOR,), {}),
}


class Environment:
    """A factory for the node components that use the real clock, disk and network. Simulation tests subclass it.

    All methods except :meth:`open_store` are called from the node's event loop.

    Args:
        wall_clock: Returns the current time in seconds since the epoch. It is used to timestamp writes.
    """

    def __init__(self, *, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock
        self.random = Random()  # noqa: S311 - only used for jitter

    def wall_clock(self) -> float:
        """Return the current time in seconds since the epoch."""
        return self._wall_clock()

    def open_store(self, config: KvStoreConfig) -> NodeStore:
        """Open the row store. This may block, so it is called from a worker thread.

        Returns:
            The open store.

        Raises:
            AntiEntropyError: The store is damaged or in use.
            OSError: The directory cannot be accessed.
        """
        return LmdbRowStore(config.data_dir / "rows", map_bytes_max=config.map_bytes_max)

    def create_gossiper(self, config: GossipConfig, replicas: ReplicaService, repair: RepairService) -> AsyncGossiper:
        """Create, but do not start, a gossiper whose listener also serves the replica and repair services."""
        # The gossiper can share the node's event loop: every client request involves peers, and the loop rarely blocks.
        return AsyncGossiper(config, services=[replicas.register, repair.register], own_thread=False)

    def create_replica_transport(self, config: KvStoreConfig) -> ReplicaTransport:
        """Create the transport for calls to the ``ReplicaService`` of other nodes."""
        return ReplicaTransport(config.credentials())

    def create_repair_service(self, store: RowStore, membership: Membership, config: RepairConfig) -> RepairService:
        """Create the repair service without starting it."""
        return RepairService({KEYSPACE: store}, membership, config, clock=self._wall_clock)

    async def listen(
        self, name: str, config: KvStoreConfig, services: Sequence[ServiceRegistrar], on_malformed: OnMalformed
    ) -> tuple[str, StopCallback]:
        """Start a gRPC listener.

        Args:
            name: The listener to start, either ``clients`` or ``admin``.
            config: The node's settings, which contain the address to listen on.
            services: Functions that register the services to serve.
            on_malformed: Called with the method name whenever a request cannot be parsed.

        Returns:
            The bound address, including the actual port, and a coroutine function that stops the listener.

        Raises:
            StartError: The port is in use, or the address does not belong to this machine.
        """
        address, tls = getattr(config, f"listen_{name}"), config.credentials()
        calls_max, roles, options = _LISTENER_SETTINGS[name]
        server = new_server(calls_max=calls_max, tls=tls, roles=roles, on_malformed=on_malformed, **options)
        for register in services:
            register(server)
        try:
            bound_address = await listen(server, address if is_port(address) else canonical_endpoint(address), tls)
        except ListenError as error:
            raise StartError(f"{error} (see --listen-{name})") from None
        await server.start()
        return bound_address, partial(stop_server, server, config.shutdown_grace_seconds)
