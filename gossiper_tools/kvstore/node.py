"""The key-value store node, which starts and stops the store, the replica node and the listener for clients.

This module shows how an application embeds the two libraries. Start reading at :meth:`KvStoreNode._start`.
"""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final, Self

import grpc.aio

from antientropy.cluster.node import ReplicaNode
from antientropy.errors import AntiEntropyError, ClusterError, StoreClosedError, StoreError, StoreInUseError
from antientropy.repair.service import RepairService
from antientropy.replica.watermarks import WatermarkStore, initialize_watermarks
from gossiper import (
    AsyncGossiper,
    DeliveryError,
    EndpointAlive,
    EndpointRestarted,
    GossipError,
    LifecycleError,
    NotRunningError,
    Status,
)
from gossiper.core.application_states import ApplicationState
from gossiper.core.endpoints import canonical_endpoint, is_port
from gossiper_tools.kvstore import metrics
from gossiper_tools.kvstore.announcer import Announcer
from gossiper_tools.kvstore.bootstrap import Bootstrap, DescribePeer, NodeStore, ReplicaStatus
from gossiper_tools.kvstore.commit_marker import MARKER_NAME
from gossiper_tools.kvstore.config import KEYSPACE, ROWS_COMPLETE_UNTIL_KEY, KvStoreConfig
from gossiper_tools.kvstore.coordinator import Coordinator, ReplicaHandle, compute_majority
from gossiper_tools.kvstore.environment import Environment
from gossiper_tools.kvstore.errors import KvStoreError, NotEnoughReplicasError, StartError
from gossiper_tools.kvstore.limits import ANNOUNCE_INTERVAL_SECONDS
from gossiper_tools.kvstore.membership import SCHEMA_VERSION, ClusterMembership, parse_complete_until, token_for_host
from gossiper_tools.kvstore.peers import RemoteReplica, ReplicaService
from gossiper_tools.kvstore.replica import LocalReplica
from gossiper_tools.kvstore.replica_list import ReplicaEntry
from gossiper_tools.kvstore.service import KeyValueService
from gossiper_tools.kvstore.transport import ReplicaTransport
from peerkit.logs import get_logger
from peerkit.metrics import Sample
from peerkit.rpc.health import add_health_and_reflection

_log = get_logger(__name__)

#: The error message for clients, keyed by the reason why the node stopped serving them.
_REJECTION_MESSAGES: Final = {
    "leaving": "this node has left the cluster; connect to another node",
    "draining": "this node was drained; connect to another node, or restart this one",
}


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """The addresses that a running node listens on, with the ports that were actually bound.

    Attributes:
        peers: The ``host:port`` that other nodes connect to.
        clients: The ``host:port`` of the client listener.
        admin: The address of the listener for nodetool.
        web: The ``host:port`` of the status page, or None if it is disabled.
    """

    peers: str
    clients: str
    admin: str
    web: str | None = None


class KvStoreNode:
    """A node of a key-value store cluster that runs in the current event loop.

    Use it as an async context manager, or call :meth:`start` and :meth:`stop`. A node can only be started once.

    Args:
        config: The node's settings.
        environment: Provides the clock, the disk and the network. Defaults to the real ones.

    Attributes:
        gossiper: The node's gossiper. Like the other attributes, it is available while the node is running.
        repair: The repair service.
        store: The local row store.
        coordinator: The coordinator, which executes reads and writes without a client connection.
        addresses: The addresses that the node listens on.

    Example:
        >>> import asyncio
        >>> from pathlib import Path
        >>> from gossiper_tools.kvstore import KvStoreConfig, KvStoreNode, Mutation
        >>> config = KvStoreConfig(
        ...     data_dir=Path("data"),
        ...     replication_factor=1,
        ...     listen_peers="127.0.0.1:0",
        ...     listen_clients="127.0.0.1:0",
        ...     listen_admin="127.0.0.1:0",
        ... )
        >>> async def main():
        ...     async with KvStoreNode(config) as node:
        ...         await node.coordinator.write([Mutation(b"city", b"Paris")])
        ...         print(node.store.row_count)
        >>> asyncio.run(main())
        1
    """

    gossiper: AsyncGossiper
    repair: RepairService
    store: NodeStore
    coordinator: Coordinator
    addresses: NodeAddresses

    def __init__(self, config: KvStoreConfig, *, environment: Environment | None = None) -> None:
        self.config = config
        self.membership = ClusterMembership(lambda: self.gossiper, config.replication_factor)
        self._environment = Environment() if environment is None else environment
        self._service: KeyValueService | None = None
        self._bootstrap: Bootstrap | None = None
        self._announcer: Announcer | None = None
        self._event_task: asyncio.Task[None] | None = None
        self._background_tasks: list[asyncio.Task[None]] = []
        """The tasks that run while the node is a replica. They are canceled when the node leaves the cluster."""
        self._exit_stack = AsyncExitStack()
        """The cleanup callbacks, which close the components in reverse order of creation."""

    async def __aenter__(self) -> Self:
        """Start the node."""
        await self.start()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        """Stop the node."""
        await self.stop()

    async def start(self, *, on_locked: Callable[[], None] = lambda: None) -> None:
        """Open the store, join the cluster, start serving clients, and announce that the node is ready.

        Args:
            on_locked: Called once this process holds the lock on the data directory.

        Raises:
            StartError: A port is in use, the cluster rejected this node, or the data directory is full, read-only,
                damaged or used by another process.
        """
        try:
            await self._start(on_locked)
        except BaseException as error:
            await self._exit_stack.aclose()
            if isinstance(error, StoreError):
                raise StartError(f"cannot use the data directory {self.config.data_dir}: {error}") from None
            raise

    async def _start(self, on_locked: Callable[[], None]) -> None:
        config = self.config
        # Open the store and the local replica.
        store = self.store = await self._open_store()
        on_locked()
        bootstrap = self._bootstrap = Bootstrap(store, self._environment.wall_clock, config.data_dir / MARKER_NAME)
        self.membership.merge_replicas = bootstrap.merge_replicas
        if config.rejoin:
            bootstrap.check_rejoin()
        await bootstrap.check_store()
        replica = LocalReplica(store, bootstrap)
        self._exit_stack.push_async_callback(replica.close)

        # Start gossip, repair and the listeners for operators.
        gossiper = self._create_gossiper(replica, bootstrap)
        transport = self._environment.create_replica_transport(gossiper)
        self._exit_stack.push_async_callback(transport.close)
        on_joined = partial(self._prepare_serving, bootstrap, replica, transport)
        replica_node = self._create_replica_node(gossiper, on_joined)
        self._exit_stack.push_async_callback(replica_node.stop)
        gossiper, repair = self.gossiper, self.repair = replica_node.gossiper, replica_node.repair_service
        try:
            await replica_node.start()
        except GossipError as error:
            raise StartError(str(error)) from None
        except ClusterError as error:
            setting, _, reason = str(error).partition(": ")
            raise StartError(f"{reason} (see --{setting.replace('_', '-')})") from None

        # Start the listener for clients.
        clients, admin = await self._serve_clients(), replica_node.admin_address or ""
        self.addresses = NodeAddresses(gossiper.endpoint, clients, admin, replica_node.web_address)

        # Announce the node and start the background tasks.
        announcer = self._announcer = Announcer(gossiper, store, replica, bootstrap, self.membership)
        await announcer.publish_health()
        await self._announce_start(gossiper, bootstrap)

        async def describe_peer(peer: str) -> ReplicaStatus:
            return await RemoteReplica(peer, transport, config, bootstrap).describe()

        fetch_rows = bootstrap.run(repair, self.membership.placement, gossiper.endpoint, describe_peer)
        self._background_tasks += [
            asyncio.create_task(fetch_rows, name="kvstore-bootstrap"),
            asyncio.create_task(announcer.run(), name="kvstore-announcer"),
            asyncio.create_task(self._exchange_replica_lists(describe_peer), name="kvstore-replica-list"),
        ]
        self._exit_stack.push_async_callback(_cancel_all, self._background_tasks)
        self._event_task = asyncio.create_task(self._watch_events(gossiper, transport), name="kvstore-events")
        self._exit_stack.push_async_callback(_cancel_all, [self._event_task])
        _log.info("ready: peers %s, clients %s, admin %s, %d rows", gossiper.endpoint, clients, admin, store.row_count)

    async def _open_store(self) -> NodeStore:
        config = self.config
        try:
            store = await asyncio.to_thread(self._environment.open_store, config)
        except StoreInUseError:
            raise StartError(f"{config.data_dir} is used by another node; give each node its own --data-dir") from None
        except (AntiEntropyError, OSError) as error:
            raise StartError(f"cannot use the data directory {config.data_dir}: {error}") from None
        self._exit_stack.callback(store.close)
        return store

    def _create_gossiper(self, replica: LocalReplica, bootstrap: Bootstrap) -> AsyncGossiper:
        config = self.config
        states = {
            ApplicationState.SCHEMA.value: SCHEMA_VERSION,
            ApplicationState.LOAD.value: str(float(self.store.stored_bytes)),
            ApplicationState.RPC_READY.value: "false",
            # A peer must never count this node without these values.
            **{key: value for key, value in bootstrap.gossip_values.items() if value is not None},
        }
        self._replica_service = ReplicaService(
            cluster_name=config.cluster_name, replica=replica, get_members=lambda: self.membership.placement().members
        )
        return self._environment.create_gossiper(config.gossip_config(metadata=states), self._replica_service)

    def _create_replica_node(self, gossiper: AsyncGossiper, on_joined: Callable[[], Awaitable[None]]) -> ReplicaNode:
        config, admin = self.config, self.config.listen_admin
        return self._environment.create_replica_node(
            gossiper,
            self.store,
            self.membership,
            keyspace=KEYSPACE,
            config=config.repair_config(),
            schedule=config.scheduler_settings(),
            listen_admin=admin if is_port(admin) else canonical_endpoint(admin),
            listen_web=config.listen_web,
            application=self,
            on_joined=on_joined,
            on_malformed=self._count_malformed,
        )

    async def _prepare_serving(self, bootstrap: Bootstrap, replica: LocalReplica, transport: ReplicaTransport) -> None:
        """Create the coordinator and the client service, before repair starts and before an operator can drain."""
        config, endpoint = self.config, self.gossiper.endpoint
        await self._initialize_bootstrap(bootstrap)
        self.gossiper.metrics.add_source(partial(_collect_samples, self.store, replica), metrics.TEXTS)
        replicas: dict[str, ReplicaHandle] = {endpoint: replica}
        self.coordinator = Coordinator(
            local_endpoint=endpoint,
            get_placement=self.membership.placement,
            get_replica=lambda peer: (
                replicas.get(peer) or replicas.setdefault(peer, RemoteReplica(peer, transport, config, bootstrap))
            ),
            wall_clock=self._environment.wall_clock,
            timeout_seconds=config.request_timeout_seconds,
        )
        self._exit_stack.push_async_callback(self.coordinator.close)
        self._service = KeyValueService(self.coordinator, self.membership.placement, self.store)

    async def _initialize_bootstrap(self, bootstrap: Bootstrap) -> None:
        """Determine whether this node is missing rows. This must happen before any client can write."""
        gossiper, repair_config = self.gossiper, self.config.repair_config()
        watermarks = WatermarkStore(self.store)
        await asyncio.to_thread(initialize_watermarks, watermarks, repair_config, self._environment.wall_clock())
        local_view = gossiper.member(gossiper.endpoint)
        known_host_ids = {gossiper.host_id, *(entry.host_id for entry in bootstrap.replicas.active)}
        await bootstrap.initialize(
            host_id=gossiper.host_id,
            generation=gossiper.generation,
            last_known=max(gossiper.previous_generation, parse_complete_until(gossiper.previous_values)),
            # The peers of a node that rejoins have accepted writes and purged tombstones without it.
            is_outdated=self.config.rejoin or gossiper.previous_generation == gossiper.generation,
            is_sole_replica=self.config.replication_factor == len(gossiper.members()) == len(known_host_ids) == 1,
            endpoint=gossiper.endpoint,
            has_run_before=gossiper.has_run_before,
            replaces=() if local_view is None else local_view.replaces,
        )

    async def _serve_clients(self) -> str:
        """Start the listener for clients and return its bound address."""

        def register(server: grpc.aio.Server) -> None:
            if self._service is not None:
                self._service.register(server)
            add_health_and_reflection(server, self.gossiper.not_ready_reason, "kvstore.v1.KeyValueService")

        address, stop = await self._environment.listen(
            self.config.listen_clients, self.gossiper, register, self._count_malformed
        )
        self._exit_stack.push_async_callback(stop)
        return address

    def _count_malformed(self, method: str) -> None:
        self.gossiper.metrics.increment("kvstore_malformed_total", method=method)

    async def _announce_start(self, gossiper: AsyncGossiper, bootstrap: Bootstrap) -> None:
        await gossiper.publish(
            {
                ApplicationState.TOKENS: str(token_for_host(gossiper.host_id)),
                ApplicationState.RPC_READY: "true",
                ROWS_COMPLETE_UNTIL_KEY: str(bootstrap.complete_until),
            }
        )

    async def _watch_events(self, gossiper: AsyncGossiper, transport: ReplicaTransport) -> None:
        """Reconnect to peers whenever they recover or restart, until the gossiper stops."""
        async for event in gossiper.events():
            if isinstance(event, EndpointAlive | EndpointRestarted):
                transport.reconnect(event.endpoint)

    async def _exchange_replica_lists(self, describe_peer: DescribePeer) -> None:
        """Merge lists of replicas with the peers that have another one, so that this needs no client request."""

        async def exchange(peer: str) -> None:
            with suppress(KvStoreError):
                await describe_peer(peer)

        while True:
            await asyncio.gather(*map(exchange, self.membership.list_divergent_peers()))
            await asyncio.sleep(ANNOUNCE_INTERVAL_SECONDS)

    def handle_command(self, command: str) -> None:
        """Execute a command from the parent process of a local cluster.

        Args:
            command: ``"cut off"`` to isolate this node from its peers, or ``"heal"`` to reconnect it. Any other
                command is ignored.
        """
        if command in {"cut off", "heal"}:
            _log.warning("received the command %r from the parent process", command)
            is_cut_off = self.membership.cut_off = self._replica_service.cut_off = command == "cut off"
            self.gossiper.cut_off(cut=is_cut_off)

    # --- Shutdown ---

    async def wait_stopped(self) -> None:
        """Wait until the gossiper stops. The caller should then stop the node, which cannot run without gossip.

        Raises:
            NotRunningError: The node has not been started.
            LifecycleError: The gossiper stopped on its own, for example because an operator removed this node.
        """
        if self._event_task is None:
            raise NotRunningError("the node has not been started; call start() first")
        await asyncio.wait([self._event_task])
        await self.gossiper.stop()
        if self.gossiper.failure is not None:
            raise LifecycleError(self.gossiper.failure)

    async def stop(self) -> None:
        """Notify clients and peers, finish pending requests and release all resources. Safe to call more than once."""
        if self._service is not None:
            self._service.stop()
        if self._event_task is not None:
            await self._publish_not_ready()
            # The tasks have already been canceled if the node has left the cluster.
            if self._announcer is not None and not all(task.done() for task in self._background_tasks):
                await self._announcer.publish_checkpoint()
            # Stop the gossiper first, so that peers learn of the shutdown and stop sending rows to this node.
            with suppress(DeliveryError):  # it is logged, and the resources must still be released
                await self.gossiper.stop()
        await self._exit_stack.aclose()

    async def _publish_not_ready(self) -> None:
        if not self.gossiper.info().gossip_active:
            return
        try:
            async with asyncio.timeout(self.gossiper.config.shutdown_grace_seconds):
                await self.gossiper.publish({ApplicationState.RPC_READY: "false"})
        except (GossipError, TimeoutError) as error:
            _log.warning("failed to publish RPC_READY=false: %s", error)

    # --- Application hooks for nodetool (see gossiper.admin) ---

    def check_leave(self) -> None:
        """Check that the remaining nodes can still accept writes if this node leaves.

        Raises:
            LifecycleError: Too few of the other nodes are alive and have their rows.
        """
        placement = self.membership.placement()
        other_replicas = frozenset(placement.endpoints) - {self.gossiper.endpoint}
        alive_count = len(other_replicas & placement.alive)
        required, total = compute_majority(
            max(self.config.replication_factor, placement.replication_factor - 1), len(other_replicas)
        )
        if alive_count < required:
            raise LifecycleError(
                f"cannot leave: without this node, writes would need {required} of {total} replicas, "
                f"{alive_count} alive; add or start a node first, or use --force to leave anyway"
            )
        if (
            placement.awaiting_rows & other_replicas
            or placement.peak_total > placement.majority[1]
            or placement.is_split
            or placement.is_copying
        ):
            raise LifecycleError(
                "cannot leave: the other nodes are still copying rows after a change of membership, and this node may "
                "hold the only copy of some; try again when they have finished, or use --force to leave anyway"
            )

    def check_remove(self) -> None:
        """Check that this node can reach a majority, which is required before it removes another node.

        Otherwise the unreachable nodes may be on the other side of a partition, where they still accept writes.

        Raises:
            LifecycleError: Fewer than a majority of the replicas are alive.
        """
        try:
            self.membership.placement().select_write_replicas()
        except NotEnoughReplicasError as error:
            raise LifecycleError(
                f"cannot remove a node: {error}. The other nodes may be on the other side of a network partition, in "
                "which case removing them loses writes. If they are permanently gone, use nodetool assassinate --force"
            ) from None

    def list_absent_members(self) -> dict[str, str]:
        """List the replicas that count toward majorities although gossip does not know them.

        Returns:
            The last known endpoint of each, by host ID.
        """
        return {entry.host_id: entry.last_endpoint for entry in self.membership.list_absent_replicas()}

    async def remove_absent_member(self, host_id: str) -> None:
        """Retire a replica that gossip does not know. The other nodes learn of it when they merge their lists.

        Args:
            host_id: The full host ID, from :meth:`list_absent_members`.

        Raises:
            LifecycleError: The removal cannot be written to disk.
        """
        if self._bootstrap is not None:
            generation = self._bootstrap.replicas.get(host_id).generation
            self._bootstrap.merge_replicas([ReplicaEntry(host_id, retired_generation=generation)])
            try:
                await self._bootstrap.write_checkpoint()
            except StoreError as error:
                raise LifecycleError(f"the removal of {host_id} may be lost in a restart: {error}") from None

    async def stop_serving(self, reason: str) -> None:
        """Permanently stop serving clients, and notify the cluster.

        Args:
            reason: Either ``"leaving"`` or ``"draining"``.
        """
        if self._service is not None:
            self._service.stop(_REJECTION_MESSAGES[reason])
        await self._publish_not_ready()
        if reason == "leaving":
            # From now on, peers accept writes and purge tombstones without this node.
            await _cancel_all(self._background_tasks)
            if self._bootstrap is not None:
                await self._bootstrap.record_departure()
            with suppress(LifecycleError, NotRunningError):
                self.gossiper.set_status(Status.LEAVING)
        _log.info("no longer serving clients: %s", _REJECTION_MESSAGES[reason])


async def _cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            _log.error("a background task failed: %s", result, exc_info=result)


def _collect_samples(store: NodeStore, replica: LocalReplica) -> Iterable[Sample]:
    """Yield the replica's metrics, or nothing if the store has been closed."""
    with suppress(StoreClosedError):
        yield Sample("kvstore_rows", store.row_count)
        yield Sample("kvstore_tombstones", store.tombstone_count)
        yield Sample("kvstore_stored_bytes", store.stored_bytes)
        yield Sample("kvstore_rows_refused_total", store.rows_rejected)
        yield Sample("kvstore_commits_total", replica.commit_count)
        yield Sample("kvstore_commit_seconds_total", replica.commit_seconds)
        yield Sample("kvstore_commit_failures_total", replica.failure_count)


def describe_process(node: KvStoreNode) -> dict[str, Any]:
    """Return the description of the node that ``serve --ready-file`` writes as JSON."""
    return {
        **asdict(node.addresses),
        "pid": os.getpid(),
        "cluster_name": node.config.cluster_name,
        "host_id": node.gossiper.host_id,
        "generation": node.gossiper.generation,
        "data_dir": str(node.config.data_dir),
    }
