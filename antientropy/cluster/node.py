"""Runs everything that a replica needs on top of a gossiper: repair, the scheduler and the administration."""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import ClassVar, Final, Self

import grpc.aio

from antientropy.config import RepairConfig
from antientropy.core.schedule import SchedulerSettings
from antientropy.errors import ClusterError, ConfigError
from antientropy.repair.admin import RepairAdmin, build_repair_overview
from antientropy.repair.membership import Membership
from antientropy.repair.metrics import TEXTS
from antientropy.repair.rpc.transport import PeerTransport
from antientropy.repair.scheduler import RepairScheduler
from antientropy.repair.service import RepairService
from antientropy.replica.indexed import Replica
from antientropy.stores.base import RowStore
from gossiper import AsyncGossiper, DeliveryError, GossipError
from gossiper.admin import Application, GossipAdmin
from peerkit.logs import get_logger
from peerkit.rpc.admission import OnMalformed
from peerkit.rpc.channels import ListenError, listen, new_server, stop_server
from peerkit.rpc.health import add_health_and_reflection
from peerkit.tls.credentials import is_loopback
from peerkit.tls.identity import OPERATOR
from peerkit.tls.settings import copy_security_settings, list_choices

logger = get_logger(__name__)

#: The maximum number of concurrent calls from operators.
_ADMIN_CALLS_MAX: Final = 64
#: The longest time that the status page waits for the data of a section.
_OVERVIEW_TIMEOUT_SECONDS: Final = 30.0


class ReplicaNode:
    """A gossiper and a store with their repair service, repair scheduler, administration listener and status page.

    The application decides which nodes replicate which ranges. To have that decided by gossip, with handoff when nodes
    join and leave, use the subclass :class:`~antientropy.ShardedNode`.

    The node starts and stops the gossiper. Repair shares the gossiper's port, and every listener uses the gossiper's
    credentials. Use the node as an async context manager, and close the store afterward. It can be started only once.

    Args:
        gossiper: A gossiper that has not been started.
        store: The local rows.
        membership: The source of replica placement. Its endpoints are those of the gossipers.
        keyspace: The name of the store in ``nodetool``. It must be the same on all nodes.
        config: The repair settings. The history is kept in the gossiper's data directory unless ``data_dir`` is set.
        schedule: The settings of the periodic repairs. By default, every range is repaired once an hour.
        listen_admin: The ``host:port`` for ``nodetool``, or None for no listener. A bare port number selects a local
            socket that only the current user can open.
        listen_web: The ``host:port`` of the status page and the metrics, or None for no listener.
        application: The application's hooks for leaving, draining and removing nodes.
        on_joined: A coroutine function that runs once the gossiper has started, and before repair and the listeners
            start. It can prepare the store with what it learns from the gossiper. If it raises, the start fails.
        on_malformed: A function that receives the method name of each request to ``listen_admin`` that is malformed.
        transport: A replacement for the gRPC transport of repair, for tests.
        random: The source of randomness, for tests.
        clock: A function that returns the current time in seconds since the epoch.

    Attributes:
        gossiper: The gossiper.
        store: The store.
        keyspace: The name of the store.
        repair_service: The repair service.
        scheduler: The repair scheduler.
        admin_address: The address of the administration listener once the node has started, or None.
        web_address: The address of the status page once the node has started, or None.

    Raises:
        ConfigError: ``config`` has credentials that differ from the gossiper's.

    Example:
        >>> import asyncio
        >>> from antientropy import FixedMembership, MemoryRowStore, ReplicaNode
        >>> from gossiper import AsyncGossiper, GossipConfig
        >>> async def main():
        ...     gossiper = AsyncGossiper(GossipConfig.local())
        ...     async with ReplicaNode(gossiper, MemoryRowStore(), FixedMembership("127.0.0.1:7100", [])) as node:
        ...         print(node.scheduler.is_running)
        >>> asyncio.run(main())
        True
    """

    _ADMIN_SERVICE_NAMES: ClassVar[tuple[str, ...]] = (
        "gossiper.v1.GossipAdminService",
        "antientropy.v1.RepairAdminService",
    )

    def __init__(
        self,
        gossiper: AsyncGossiper,
        store: RowStore | Replica,
        membership: Membership,
        *,
        keyspace: str = "default",
        config: RepairConfig | None = None,
        schedule: SchedulerSettings | None = None,
        listen_admin: str | None = None,
        listen_web: str | None = None,
        application: Application | None = None,
        on_joined: Callable[[], Awaitable[None]] | None = None,
        on_malformed: OnMalformed = lambda _method: None,
        transport: PeerTransport | None = None,
        random: Random | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        if not isinstance(gossiper, AsyncGossiper):
            raise TypeError(f"gossiper must be an AsyncGossiper, got {type(gossiper).__name__}")
        self.gossiper: Final = gossiper
        self.store: Final = store.store if isinstance(store, Replica) else store
        self.keyspace: Final = keyspace
        self.repair_service: Final = RepairService(
            {keyspace: store},
            membership,
            _inherit_settings(config, gossiper),
            transport=transport,
            random=random,
            clock=clock,
            get_credentials=lambda: gossiper.credentials,
        )
        self.scheduler: Final = RepairScheduler(self.repair_service, schedule)
        self.admin_address: str | None = None
        self.web_address: str | None = None
        self._listen_admin, self._listen_web = listen_admin, listen_web
        self._application = application
        self._on_joined, self._on_malformed = on_joined, on_malformed
        self._clock = clock
        self._exit_stack = AsyncExitStack()
        self._stop_task: asyncio.Task[None] | None = None
        gossiper.add_service(self.repair_service.register)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Join the cluster, and start repair and the listeners. If this fails, everything is stopped again.

        Raises:
            GossipError: The gossiper could not start.
            ClusterError: A listener's address is not available, or the store cannot be used in this cluster.
            StoreError: The store failed.
        """
        try:
            self._exit_stack.push_async_callback(self.repair_service.stop)
            await self.gossiper.start()
            self._exit_stack.push_async_callback(self._stop_gossiper)
            self.gossiper.metrics.add_source(self.repair_service.metrics.samples, TEXTS)
            if self._on_joined is not None:
                await self._on_joined()
            await self._start_repair()
            store_watcher = asyncio.create_task(self._watch_store(), name="antientropy store watcher")
            self._exit_stack.push_async_callback(asyncio.wait, [store_watcher])
            self._exit_stack.callback(store_watcher.cancel)
            await self.scheduler.start()
            self._exit_stack.push_async_callback(self.scheduler.stop)
            await self._start_listeners()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Stop the listeners, repair and the gossiper. This is idempotent. The node remains a member of the cluster."""
        if self._stop_task is None:
            self._stop_task = asyncio.create_task(self._exit_stack.aclose(), name="antientropy node stop")
        await asyncio.shield(self._stop_task)

    async def _start_repair(self) -> None:
        await self.repair_service.start()

    async def _watch_store(self) -> None:
        """Report that this node is not serving once its store has failed, even if the application resets its health."""
        gossiper = self.gossiper
        while True:
            await asyncio.sleep(gossiper.config.interval_seconds)
            if self.store.failure is not None:
                with suppress(GossipError):  # An operator may have disabled gossip.
                    if (view := gossiper.member(gossiper.endpoint)) is not None and view.serving:
                        gossiper.set_health(serving=False, reason="the store is corrupt; see the log of this node")

    async def _stop_gossiper(self) -> None:
        with suppress(DeliveryError):  # The gossiper has logged it, and the remaining resources must be released.
            await self.gossiper.stop()

    def register_admin(self, server: grpc.aio.Server) -> None:
        """Add the services that ``nodetool`` uses to the application's own server, instead of using ``listen_admin``.

        Args:
            server: A server that has not been started yet. The services require the secret or an operator's
                certificate. With ``plaintext``, make sure that only operators can reach the server.
        """
        GossipAdmin(self.gossiper, self._application).register(server)
        RepairAdmin(self.repair_service, self.scheduler).register(server)

    async def _build_overview(self) -> object:
        """Return the repair data for the status page."""
        return await build_repair_overview(self.repair_service, self.scheduler)

    async def _build_ring_overview(self) -> object:
        """Return the partitions of each member for the status page, or None if the cluster is not sharded."""
        return None

    async def _start_listeners(self) -> None:
        try:
            if self._listen_admin is not None:
                self.admin_address = await self._serve_admin(self._listen_admin)
        except (ListenError, ValueError) as error:
            raise ClusterError(f"listen_admin: {error}") from None
        try:
            if self._listen_web is not None:
                self.web_address = self._serve_page(self._listen_web)
        except (ListenError, ValueError) as error:
            raise ClusterError(f"listen_web: {error}") from None

    async def _serve_admin(self, address: str) -> str:
        config = self.gossiper.config
        tls, host = self.gossiper.credentials, address.rpartition(":")[0].strip("[]")
        if tls is None and host and not is_loopback(host):
            logger.warning(
                "listen_admin is %s in plaintext, so anyone who can connect can administer this node; set a secret, or "
                "listen on 127.0.0.1",
                address,
            )
        server = new_server(calls_max=_ADMIN_CALLS_MAX, tls=tls, roles=(OPERATOR,), on_malformed=self._on_malformed)
        self.register_admin(server)
        add_health_and_reflection(server, self.gossiper.not_ready_reason, *self._ADMIN_SERVICE_NAMES)
        bound_address = await listen(server, address, tls)
        await server.start()
        self._exit_stack.push_async_callback(stop_server, server, config.shutdown_grace_seconds)
        return bound_address

    def _serve_page(self, address: str) -> str:
        from gossiper.web import WebPage  # noqa: PLC0415 - saves memory when the page is disabled
        from peerkit.http import WebListener  # noqa: PLC0415 - saves memory when the page is disabled

        loop = asyncio.get_running_loop()

        def fetch(build: Callable[[], Coroutine[None, None, object]]) -> object:
            # A page that is still open outlives the node, and possibly its event loop.
            if self._stop_task is not None:
                return None
            return asyncio.run_coroutine_threadsafe(build(), loop).result(_OVERVIEW_TIMEOUT_SECONDS)

        repairs, ring = partial(fetch, self._build_overview), partial(fetch, self._build_ring_overview)
        listener = WebListener(WebPage(self.gossiper, repairs=repairs, ring=ring), address)
        self._exit_stack.push_async_callback(asyncio.to_thread, listener.close)
        return listener.address


def _inherit_settings(config: RepairConfig | None, gossiper: AsyncGossiper) -> RepairConfig:
    """Return ``config`` with the gossiper's data directory unless it has one. It must not choose other credentials."""
    config, gossip = RepairConfig() if config is None else config, gossiper.config
    if list_choices(config) and copy_security_settings(config) != copy_security_settings(gossip):
        raise ConfigError([f"{list_choices(config)[0]} must be set on the gossiper, because repair shares its port"])
    return replace(config, data_dir=config.data_dir or gossip.data_dir)
