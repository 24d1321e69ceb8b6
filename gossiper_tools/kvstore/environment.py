"""The surroundings of a node: clock, disk and network. All else is the same in tests that simulate these."""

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
from peerkit.rpc.channels import CONNECTION_AGE, ListenError, listen, new_server, stop_server
from peerkit.tls.credentials import CLIENT, OPERATOR

#: Puts a service on a server; the generated ``add_...Servicer_to_server`` with its servicer.
Register = Callable[[grpc.aio.Server], None]
#: Ends a listener.
Stop = Callable[[], Awaitable[None]]

#: Calls at once, who may make them, and how long connections last: a repair that an operator follows may take days.
_LISTENERS: Final[Mapping[str, tuple[int, Sequence[str], Mapping[str, int]]]] = {
    "clients": (CLIENT_RPCS_MAX, (CLIENT, OPERATOR), CONNECTION_AGE),
    "admin": (ADMIN_RPCS_MAX, (OPERATOR,), {}),
}


class Machine:
    """This machine. Tests override what they simulate. Used from the event loop of the node, but for ``open_store``.

    Args:
        wall: Seconds since the epoch; dates writes.
    """

    def __init__(self, *, wall: Callable[[], float] = time.time) -> None:
        self._wall = wall
        self.random = Random()  # noqa: S311 - jitter

    def wall(self) -> float:
        """Seconds since the epoch."""
        return self._wall()

    def open_store(self, config: KvStoreConfig) -> NodeStore:
        """The rows. May block; called from a worker thread.

        Raises:
            AntiEntropyError, OSError: why it cannot be used.
        """
        return LmdbRowStore(config.data_dir / "rows", map_bytes_max=config.map_bytes_max)

    def gossiper(self, config: GossipConfig, replicas: ReplicaService, repair: RepairService) -> AsyncGossiper:
        """A gossiper that has not started, on whose listener other nodes reach the two services too."""
        # Each call of a client goes on to other nodes, and the event loop of a node never stands still for long.
        return AsyncGossiper(config, services=[replicas.register, repair.register], own_thread=False)

    def replica_transport(self, config: KvStoreConfig) -> ReplicaTransport:
        """Calls to the ``ReplicaService`` of other nodes."""
        return ReplicaTransport(config.credentials())

    def repair_service(self, store: RowStore, membership: Membership, config: RepairConfig) -> RepairService:
        """A repair service that has not started."""
        return RepairService({KEYSPACE: store}, membership, config, clock=self._wall)

    async def listen(
        self, name: str, config: KvStoreConfig, services: Sequence[Register], on_malformed: OnMalformed
    ) -> tuple[str, Stop]:
        """Start a listener; returns its address with the real port, and what ends it.

        Args:
            name: ``clients`` or ``admin``.
            config: Has its address.
            services: What is served there.
            on_malformed: Told the method of each request that is none.

        Raises:
            StartError: the port is in use, or the address is not of this machine.
        """
        address, tls = getattr(config, f"listen_{name}"), config.credentials()
        calls_max, roles, options = _LISTENERS[name]
        server = new_server(calls_max=calls_max, tls=tls, roles=roles, on_malformed=on_malformed, **options)
        for register in services:
            register(server)
        try:
            bound = await listen(server, address if is_port(address) else canonical_endpoint(address), tls)
        except ListenError as error:
            raise StartError(f"{error}, with --listen-{name}") from None
        await server.start()
        return bound, partial(stop_server, server, config.shutdown_grace_seconds)
