"""The clock, disk and network dependencies of a node. Simulation tests replace only this layer."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc

from antientropy.cluster.node import ReplicaNode
from antientropy.repair.membership import Membership
from antientropy.stores.base import RowStore
from antientropy.stores.lmdb import LmdbRowStore
from gossiper import AsyncGossiper, GossipConfig
from gossiper.core.endpoints import canonical_endpoint
from gossiper_tools.kvstore.bootstrap import NodeStore
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.errors import StartError
from gossiper_tools.kvstore.limits import CLIENT_RPCS_MAX
from gossiper_tools.kvstore.peers import ReplicaService
from gossiper_tools.kvstore.transport import ReplicaTransport
from peerkit.rpc.admission import OnMalformed
from peerkit.rpc.channels import CONNECTION_AGE_OPTIONS, ListenError, listen, new_server, stop_server
from peerkit.tls.identity import CLIENT, OPERATOR

#: A function that adds a service to a gRPC server, typically by calling the generated ``add_...Servicer_to_server``.
ServiceRegistrar = Callable[[grpc.aio.Server], None]
#: A coroutine function that stops a listener.
StopCallback = Callable[[], Awaitable[None]]


class Environment:
    """A factory for the node components that use the real clock, disk and network. Simulation tests subclass it.

    All methods except :meth:`open_store` are called from the node's event loop.

    Args:
        wall_clock: Returns the current time in seconds since the epoch. It is used to timestamp writes.
    """

    def __init__(self, *, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock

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

    def create_gossiper(self, config: GossipConfig, replicas: ReplicaService) -> AsyncGossiper:
        """Create, but do not start, a gossiper whose listener also serves the replica service."""
        # The gossiper can share the node's event loop: every client request involves peers, and the loop rarely blocks.
        gossiper = AsyncGossiper(config, own_thread=False)
        gossiper.add_service(replicas.register)
        return gossiper

    def create_replica_transport(self, gossiper: AsyncGossiper) -> ReplicaTransport:
        """Create the transport for calls to the ``ReplicaService`` of other nodes."""
        return ReplicaTransport(gossiper.credentials)

    def create_replica_node(
        self, gossiper: AsyncGossiper, store: RowStore, membership: Membership, **options: Any
    ) -> ReplicaNode:
        """Create, but do not start, the node that runs gossip, repair and administration with these ``options``."""
        return ReplicaNode(gossiper, store, membership, clock=self._wall_clock, **options)

    async def listen(
        self, address: str, gossiper: AsyncGossiper, register: ServiceRegistrar, on_malformed: OnMalformed
    ) -> tuple[str, StopCallback]:
        """Start the gRPC listener for clients.

        Args:
            address: The ``host:port`` to listen on.
            gossiper: The node's gossiper, whose credentials clients must match.
            register: A function that registers the services to serve.
            on_malformed: Called with the method name whenever a request cannot be parsed.

        Returns:
            The bound address, including the actual port, and a coroutine function that stops the listener.

        Raises:
            StartError: The port is in use, or the address does not belong to this machine.
        """
        tls = gossiper.credentials
        server = new_server(
            calls_max=CLIENT_RPCS_MAX,
            tls=tls,
            roles=(CLIENT, OPERATOR),
            on_malformed=on_malformed,
            **CONNECTION_AGE_OPTIONS,
        )
        register(server)
        try:
            bound_address = await listen(server, canonical_endpoint(address), tls)
        except ListenError as error:
            raise StartError(f"{error} (see --listen-clients)") from None
        await server.start()
        return bound_address, partial(stop_server, server, gossiper.config.shutdown_grace_seconds)
