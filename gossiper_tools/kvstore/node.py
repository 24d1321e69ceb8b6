"""One node: it puts store, gossiper, repair and three listeners together, and starts and stops them in order.

This is how an application embeds the two libraries; begin to read at :meth:`KvStoreNode._start`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final, Self

from antientropy.admin import RepairAdmin, repair_overview
from antientropy.errors import AntiEntropyError, StoreClosedError, StoreError, StoreInUseError
from antientropy.metrics import TEXTS as REPAIR_TEXTS
from antientropy.replica.watermarks import ReplicaMarks, record_birth
from antientropy.scheduler import RepairScheduler
from antientropy.service import RepairService
from gossiper import (
    ApplicationState,
    AsyncGossiper,
    EndpointAlive,
    EndpointRestarted,
    GossipError,
    LifecycleError,
    NotRunningError,
    Status,
)
from gossiper.admin import GossipAdmin
from gossiper.core.endpoints import format_endpoint, is_port, parse_endpoint
from gossiper_tools.kvstore import metrics
from gossiper_tools.kvstore.announcer import Announcer
from gossiper_tools.kvstore.bootstrap import Bootstrap, NodeStore
from gossiper_tools.kvstore.config import ROWS_WHOLE_UNTIL, KvStoreConfig
from gossiper_tools.kvstore.coordinator import Coordinator, Replica, majority_of
from gossiper_tools.kvstore.environment import Machine, Register
from gossiper_tools.kvstore.errors import NotEnoughReplicasError, StartError
from gossiper_tools.kvstore.membership import SCHEMA_VERSION, ClusterMembership, own_token, whole_until_of
from gossiper_tools.kvstore.peers import RemoteReplica, ReplicaService
from gossiper_tools.kvstore.replica import LocalReplica
from gossiper_tools.kvstore.service import KeyValueService
from gossiper_tools.kvstore.transport import ReplicaTransport
from peerkit.logs import get_logger
from peerkit.metrics import Sample
from peerkit.rpc.channels import ListenError, is_loopback
from peerkit.rpc.health import answer_tools

_log = get_logger(__name__)

#: What clients are told, by the reason why the node stops serving.
_REFUSALS: Final = {
    "leaving": "this node has left the cluster; ask another one",
    "draining": "this node was drained; ask another one, or start it anew",
}


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """Where a running node listens, with the real ports."""

    peers: str
    clients: str
    admin: str
    web: str | None = None


class KvStoreNode:
    """A node of a cluster. Use it as ``async with KvStoreNode(config) as node:``. It starts once.

    ``gossiper``, ``repair``, ``store`` and ``coordinator`` may be used in this process while it runs.

    Args:
        config: its settings.
        machine: clock, disk and network; default: those of this machine.
    """

    gossiper: AsyncGossiper
    repair: RepairService
    store: NodeStore
    coordinator: Coordinator
    addresses: NodeAddresses

    def __init__(self, config: KvStoreConfig, *, machine: Machine | None = None) -> None:
        self.config = config
        self.membership = ClusterMembership(lambda: self.gossiper, config.replication_factor)
        self._machine = Machine() if machine is None else machine
        self._service: KeyValueService | None = None
        self._bootstrap: Bootstrap | None = None
        self._announcer: Announcer | None = None
        self._following: asyncio.Task[None] | None = None
        self._announcing: list[asyncio.Task[None]] = []
        """Gets missing rows, and tells the cluster about this node; both end when the node leaves."""
        self._stack = AsyncExitStack()
        """Closes everything in reverse order."""

    async def __aenter__(self) -> Self:
        """Start."""
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        """Stop."""
        await self.stop()

    async def start(self, *, on_locked: Callable[[], None] = lambda: None) -> None:
        """Open the store, join the cluster, serve clients, and say so.

        Args:
            on_locked: called once no other process can use the data directory.

        Raises:
            StartError: a port in use; a data directory that is full, read-only, damaged or used by another process; or
                the cluster refuses this node.
        """
        admin = self.config.listen_admin
        if self.config.tls is None and not is_port(admin) and not is_loopback(parse_endpoint(admin)[0]):
            _log.warning("listen_admin is %s: who reaches it administers this node; set tls, or use 127.0.0.1", admin)
        try:
            await self._start(on_locked)
        except BaseException as error:
            await self._stack.aclose()
            if isinstance(error, StoreError):
                raise StartError(f"the data directory {self.config.data_dir} cannot be used: {error}") from None
            raise

    async def _start(self, on_locked: Callable[[], None]) -> None:
        config = self.config
        # The rows, and what writes them.
        store = self.store = await self._open_store()
        on_locked()
        bootstrap = self._bootstrap = Bootstrap(store, self._machine.wall)
        if config.rejoin:
            bootstrap.check_return()
        await bootstrap.check_writable()
        replica = LocalReplica(store, bootstrap)
        self._stack.push_async_callback(replica.close)

        # Repair, and gossip: the listener of the gossiper serves the calls of both.
        repair = self.repair = self._machine.repair_service(store, self.membership, config.repair_config())
        self._stack.push_async_callback(repair.stop)
        self._replicas = ReplicaService(cluster_name=config.cluster_name, replica=replica)
        gossiper = await self._start_gossiper(self._replicas)
        await self._decide(bootstrap)
        gossiper.metrics.add_source(partial(_samples, store, replica), metrics.TEXTS)
        gossiper.metrics.add_source(repair.metrics.samples, REPAIR_TEXTS)
        await repair.start()
        scheduler = RepairScheduler(
            repair,
            config.scheduler_settings(),
            self.membership,
            metrics=repair.metrics,
            random=self._machine.random,
            clock=self._machine.wall,
        )

        # Clients and operators.
        transport = self._machine.replica_transport(config)
        self._stack.push_async_callback(transport.close)
        replicas: dict[str, Replica] = {gossiper.endpoint: replica}
        coordinator = self.coordinator = Coordinator(
            local_endpoint=gossiper.endpoint,
            placement=self.membership.placement,
            replica=lambda endpoint: (
                replicas.get(endpoint) or replicas.setdefault(endpoint, RemoteReplica(endpoint, transport, config))
            ),
            wall=self._machine.wall,
            write_timeout_seconds=config.write_timeout_seconds,
            read_timeout_seconds=config.read_timeout_seconds,
        )
        self._stack.push_async_callback(coordinator.close)
        self._service = KeyValueService(coordinator, self.membership.placement, store)
        clients = await self._listen("clients", [self._service.register], "kvstore.v1.KeyValueService")
        admin_services = [GossipAdmin(gossiper, self).register, RepairAdmin(repair, scheduler=scheduler).register]
        admin = await self._listen(
            "admin", admin_services, "gossiper.v1.GossipAdminService", "antientropy.v1.RepairAdminService"
        )
        web = self._serve_page(scheduler)
        self.addresses = NodeAddresses(peers=gossiper.endpoint, clients=clients, admin=admin, web=web)

        # What goes on while the node runs.
        announcer = self._announcer = Announcer(gossiper, store, replica, bootstrap)
        await announcer.tell_health()
        await self._announce_start(gossiper, bootstrap)
        fills_added = config.repair_period_seconds > 0
        getting_rows = bootstrap.run(repair, self.membership.placement, gossiper.endpoint, fills_added=fills_added)
        self._announcing += [
            asyncio.create_task(getting_rows, name="kvstore-bootstrap"),
            asyncio.create_task(announcer.run(), name="kvstore-announcer"),
        ]
        self._stack.push_async_callback(_cancel_all, self._announcing)
        self._following = asyncio.create_task(self._follow(gossiper, transport), name="kvstore-events")
        self._stack.push_async_callback(_cancel_all, [self._following])
        await scheduler.start()
        self._stack.push_async_callback(scheduler.stop)
        _log.info("ready: peers %s, clients %s, admin %s, %d rows", gossiper.endpoint, clients, admin, store.row_count)

    async def _open_store(self) -> NodeStore:
        config = self.config
        try:
            store = await asyncio.to_thread(self._machine.open_store, config)
        except StoreInUseError:
            raise StartError(f"{config.data_dir} is used by another node; give each node its own --data-dir") from None
        except (AntiEntropyError, OSError) as error:
            raise StartError(f"the data directory {config.data_dir} cannot be used: {error}") from None
        self._stack.callback(store.close)
        return store

    async def _start_gossiper(self, replicas: ReplicaService) -> AsyncGossiper:
        states = {
            ApplicationState.SCHEMA.value: SCHEMA_VERSION,
            ApplicationState.LOAD.value: str(float(self.store.stored_bytes)),
            ApplicationState.RPC_READY.value: "false",
        }
        gossiper = self.gossiper = self._machine.gossiper(
            self.config.gossip_config(states=states), replicas, self.repair
        )
        try:
            await gossiper.start()
        except GossipError as error:
            raise StartError(str(error)) from None
        self._stack.push_async_callback(gossiper.stop)
        return gossiper

    async def _decide(self, bootstrap: Bootstrap) -> None:
        """Find out whether rows are missing here, before a client can write."""
        gossiper, repair_config = self.gossiper, self.config.repair_config()
        marks = ReplicaMarks(self.store)
        await asyncio.to_thread(record_birth, marks, repair_config, self._machine.wall())
        await bootstrap.decide(
            host_id=gossiper.host_id,
            generation=gossiper.generation,
            last_known=max(gossiper.generation_before, whole_until_of(gossiper.values_before)),
            takes_over=gossiper.generation_before == gossiper.generation,
        )

    async def _listen(self, name: str, services: Iterable[Register], *names: str) -> str:
        """Start a listener; returns its address with the real port."""
        services = [*services, lambda server: answer_tools(server, self.gossiper.why_not_ready, *names)]
        address, stop = await self._machine.listen(name, self.config, services, self._count_malformed)
        self._stack.push_async_callback(stop)
        return address

    def _serve_page(self, scheduler: RepairScheduler) -> str | None:
        """Serve the page for browsers, if it is wanted; returns its address."""
        if self.config.listen_web is None:
            return None
        from gossiper.web import WebPage  # noqa: PLC0415 - only who wants it pays for the memory
        from peerkit.http import WebListener  # noqa: PLC0415 - as above

        loop = asyncio.get_running_loop()

        def repairs() -> object:
            return asyncio.run_coroutine_threadsafe(repair_overview(self.repair, scheduler), loop).result()

        try:
            listener = WebListener(WebPage(self.gossiper, repairs=repairs), self.config.listen_web)
        except ListenError as error:
            raise StartError(f"{error}, with --listen-web") from None
        self._stack.push_async_callback(asyncio.to_thread, listener.close)
        return listener.address

    def _count_malformed(self, method: str) -> None:
        self.gossiper.metrics.increment("kvstore_malformed_total", method=method)

    async def _announce_start(self, gossiper: AsyncGossiper, bootstrap: Bootstrap) -> None:
        clients = self.addresses.clients
        if self.config.advertise_clients is not None:
            host, port = parse_endpoint(self.config.advertise_clients)
            clients = format_endpoint(host, port or parse_endpoint(clients)[1])
        await gossiper.publish(
            {
                ApplicationState.NATIVE_ADDRESS_AND_PORT: clients,
                ApplicationState.TOKENS: str(own_token(gossiper.host_id)),
                ApplicationState.RPC_READY: "true",
                ROWS_WHOLE_UNTIL: str(bootstrap.whole_until),
            }
        )

    async def _follow(self, gossiper: AsyncGossiper, transport: ReplicaTransport) -> None:
        """Connect anew to nodes that come back; ends with the gossiper."""
        async for event in gossiper.events():
            if isinstance(event, EndpointAlive | EndpointRestarted):
                transport.reconnect(event.endpoint)

    def order(self, word: str) -> None:
        """Do what the parent process of a local cluster wants: "cut off" this node from the others, or "heal" that."""
        if word in {"cut off", "heal"}:
            _log.warning("%s, as the parent process wants", word)
            cut = self.membership.cut_off = self._replicas.cut_off = word == "cut off"
            self.gossiper.cut_off(cut=cut)

    # --- the end ---

    async def wait_ended(self) -> None:
        """Return when the gossiper has ended by itself; a node without one is of no use.

        Raises:
            LifecycleError: why it ended, for example because an operator removed this node.
        """
        if self._following is None:
            raise NotRunningError("the node has not started")
        await asyncio.wait([self._following])
        await self.gossiper.stop()
        if self.gossiper.failure is not None:
            raise LifecycleError(self.gossiper.failure)

    async def stop(self) -> None:
        """Tell clients and peers, finish what is under way, close everything. Idempotent."""
        if self._service is not None:
            self._service.stop()
        if self._following is not None:
            await self._tell_not_ready()
            if self._announcer is not None and not all(task.done() for task in self._announcing):  # it has not left
                await self._announcer.tell_whole()
            # The peer listener goes first: from now on the others know, and send no more rows here.
            await self.gossiper.stop()
        await self._stack.aclose()

    async def _tell_not_ready(self) -> None:
        if not self.gossiper.info().gossip_active:
            return
        try:
            async with asyncio.timeout(self.config.shutdown_grace_seconds):
                await self.gossiper.publish({ApplicationState.RPC_READY: "false"})
        except (GossipError, TimeoutError) as error:
            _log.warning("RPC_READY=false was not published: %s", error)

    # --- what nodetool asks of an application: see gossiper.admin ---

    def check_leave(self) -> None:
        """Refuse to leave if the others could take no writes without this node.

        Raises:
            LifecycleError: too few of them are alive.
        """
        placement = self.membership.placement()
        others = frozenset(placement.endpoints) - {self.gossiper.endpoint}
        alive = len(others & placement.alive)
        required, total = majority_of(
            max(self.config.replication_factor, placement.replication_factor - 1), len(others)
        )
        if alive < required:
            raise LifecycleError(
                f"without this node writes would need {required} of {total} replicas, {alive} alive; add or start a "
                "node first, or leave all the same (--force)"
            )

    def check_remove(self) -> None:
        """Refuse to have others removed while this node cannot see a majority: they may live elsewhere, and write on.

        Raises:
            LifecycleError: too few are alive.
        """
        try:
            self.membership.placement().for_write()
        except NotEnoughReplicasError as error:
            raise LifecycleError(
                f"removing a node {error}: the others may live on the other side of a broken network. If they are gone "
                "for good, nodetool assassinate --force removes them all the same; if not, writes will be lost"
            ) from None

    async def stop_serving(self, reason: str) -> None:
        """Refuse clients for good, and tell the cluster; ``reason`` is "leaving" or "draining"."""
        if self._service is not None:
            self._service.stop(_REFUSALS[reason])
        await self._tell_not_ready()
        if reason == "leaving":
            # From now on the others write, and purge tombstones, without this node.
            await _cancel_all(self._announcing)
            if self._bootstrap is not None:
                await self._bootstrap.left()
            with suppress(LifecycleError, NotRunningError):
                self.gossiper.set_status(Status.LEAVING)
        _log.info("clients are refused from now on: %s", _REFUSALS[reason])


async def _cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            _log.error("a background task of the node had failed: %s", result, exc_info=result)


def _samples(store: NodeStore, replica: LocalReplica) -> Iterable[Sample]:
    """The metrics of the replica; none once the store is closed."""
    with suppress(StoreClosedError):
        yield Sample("kvstore_rows", store.row_count)
        yield Sample("kvstore_tombstones", store.tombstone_count)
        yield Sample("kvstore_stored_bytes", store.stored_bytes)
        yield Sample("kvstore_rows_refused_total", store.rows_refused)
        yield Sample("kvstore_commits_total", replica.commits)
        yield Sample("kvstore_commit_seconds_total", replica.commit_seconds)
        yield Sample("kvstore_commit_failures_total", replica.failures)


def process_info(node: KvStoreNode) -> dict[str, Any]:
    """The content of the file of ``serve --ready-file``."""
    return {
        **asdict(node.addresses),
        "pid": os.getpid(),
        "cluster_name": node.config.cluster_name,
        "host_id": node.gossiper.host_id,
        "generation": node.gossiper.generation,
        "data_dir": str(node.config.data_dir),
    }
