"""Runs the repairs of one process. It opens no port, and does not know whether a gossiper exists."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from random import Random
from typing import Final

import grpc.aio

from antientropy.config import RepairConfig
from antientropy.core.arguments import check_type
from antientropy.errors import ConfigError, ServiceStoppedError
from antientropy.index.replica import BaseReplica, Replica
from antientropy.limits import HISTORY_REPAIRS_MAX, REPAIR_SECONDS_MAX
from antientropy.pause import RepairPause
from antientropy.repair.coordinator.parts import select_part
from antientropy.repair.descriptions import describe_replica, summarize
from antientropy.repair.history import fetch_peer_histories
from antientropy.repair.local import LocalNode
from antientropy.repair.membership import Membership, list_primaries
from antientropy.repair.metrics import RepairMetrics
from antientropy.repair.models import (
    RangeSummary,
    RepairInfo,
    RepairOptions,
    RepairUpdate,
    ReplicaDescription,
    SelectedRange,
)
from antientropy.repair.participant.bulk_copy import CopyReceiver
from antientropy.repair.rpc.throttle import Throttle
from antientropy.repair.rpc.transport import GrpcPeerTransport, PeerTransport, register
from antientropy.repair.running import WHOLE, Role, RunningRepairs, finish_repair
from antientropy.roles import create_coordinator, create_maintenance, create_peer_service
from antientropy.scanned.application import ApplicationStore, StoreAdapter, claim_store
from antientropy.scanned.replica import ScannedReplica
from antientropy.stores.base import RowStore
from antientropy.stores.threads import in_thread, start_store
from antientropy.v1.admin_pb2 import RepairPart
from peerkit.metrics import Sample
from peerkit.rpc.admission import require_callee, require_tls
from peerkit.tls.credentials import Tls
from peerkit.tls.errors import TlsError
from peerkit.tls.identity import NODE
from peerkit.tls.preflight import (
    HandshakeError,
    PlaintextPeerError,
    PreflightError,
    verify_server,
    warn_about_handshake,
)

#: The deadline for checking at the start that the local port uses TLS.
_PORT_CHECK_SECONDS: Final = 1.0


class RepairEngine:
    """Coordinates repairs, and participates in those of its peers.

    Its owner calls :meth:`open`, lets peers reach ``peer_service``, and then calls :meth:`start`. It may repeat
    those steps after :meth:`stop`. The arguments are those of :class:`.RepairService`, and must be valid.
    ``check_member`` raises ``RepairError`` while the process must not repair for a reason of its own.

    Attributes:
        node: The state of the current start, which the coordinators and ``peer_service`` share.
        peer_service: The handler of the calls from other coordinators.
    """

    def __init__(
        self,
        stores: Mapping[str, ApplicationStore | RowStore | BaseReplica],
        membership: Membership,
        config: RepairConfig,
        *,
        cluster_name: str,
        random: Random | None,
        clock: Callable[[], float],
        get_credentials: Callable[[], Tls | None],
        get_host_id: Callable[[], str] = str,
        check_member: Callable[[], None] = lambda: None,
    ) -> None:
        self._store_ids = {
            keyspace: claim_store(store, keyspace, cluster_name)
            for keyspace, store in stores.items()
            if isinstance(store, ApplicationStore)
        }
        self._stores = {keyspace: (store, True) for keyspace, store in stores.items()}
        self.config, self.membership, self.clock = config, membership, clock
        self.random: Final = random or Random()  # noqa: S311 - used only for jitter and IDs
        self.metrics: Final = RepairMetrics()
        self.pause: Final = RepairPause(config.data_dir, clock)
        self.metrics.add_source(lambda: [Sample("antientropy_repairs_paused", int(self.pause.is_paused))])
        self._cluster_name, self._get_credentials = cluster_name, get_credentials
        self._get_host_id, self._check_member = get_host_id, check_member
        self.is_started = False

    @property
    def keyspaces(self) -> tuple[str, ...]:
        """The names of the keyspaces that this service serves."""
        return tuple(self._stores)

    def add_keyspace(self, keyspace: str, store: ApplicationStore, *, needs_all_rows: bool) -> None:
        """Serve another keyspace from the next :meth:`open`. ``ScannedReplica`` explains the flag."""
        self._stores[keyspace] = store, needs_all_rows

    @property
    def credentials(self) -> Tls | None:
        """The credentials of this service for :func:`new_server` and :func:`listen`, or None for plaintext."""
        return self._get_credentials()

    # --- lifecycle ---

    def open(self, transport: PeerTransport | None) -> None:
        """Create the node that a stop uses up, and its three roles. Without ``transport``, it calls through gRPC."""
        self._checks_port = transport is None
        self.node = LocalNode(
            {keyspace: self._create_replica(keyspace) for keyspace in self._stores},
            self.membership,
            self.config,
            GrpcPeerTransport(self.credentials) if transport is None else transport,
            random=self.random,
            clock=self.clock,
            metrics=self.metrics,
            cluster_name=self._cluster_name,
            get_host_id=self._get_host_id,
        )
        self.peer_service, self._running = create_peer_service(self.node), RunningRepairs(self.node, create_coordinator)
        self._maintenance = create_maintenance(self.node, self._running.is_repairing)

    def _create_replica(self, keyspace: str) -> BaseReplica:
        store, needs_all_rows = self._stores[keyspace]
        if isinstance(store, ApplicationStore):
            application = StoreAdapter(keyspace, store, lambda: self.membership.local_endpoint, self._cluster_name)
            return ScannedReplica(application, needs_all=needs_all_rows, store_id=self._store_ids.get(keyspace, ""))
        return store if isinstance(store, BaseReplica) else Replica(store)

    def register(self, server: grpc.aio.Server) -> None:
        """Add the RPCs for peers to a server that has not been started. They reject every caller that is not a node."""
        server = require_tls(server, self.credentials, (NODE,))
        register(require_callee(server, lambda: self.membership.local_endpoint), self.peer_service)

    async def start(self) -> None:
        """Load the stores and start the background tasks, so that repairs can run. This is idempotent."""
        if self.is_started:
            return
        if self._checks_port and self.credentials is not None:
            await _check_local_port(self.credentials, self.membership.local_endpoint)
        for replica in self.node.store_replicas.values():
            await start_store(replica.store, self._cluster_name)
        self.is_started = True
        await in_thread(self.node.executor, self.node.history.load)
        await self._maintenance.start()

    async def stop(self) -> None:
        """Cancel all repairs and close all channels. This is idempotent."""
        self.is_started = False
        await asyncio.gather(self._maintenance.stop(), self._running.stop())
        await self.node.release()

    def check_started(self) -> None:
        """Raise ``RepairError`` unless the engine may run a repair."""
        self._check_member()
        if not self.is_started:
            raise ServiceStoppedError("the repair service is not running")

    # --- status ---

    @property
    def throttle(self) -> Throttle:
        """The limit on this node's repair traffic."""
        return self.node.throttle

    async def describe(self, keyspace: str) -> ReplicaDescription:
        """Describe this node's replica of a keyspace, waiting for its index to be built if necessary.

        Args:
            keyspace: The name of the keyspace.

        Returns:
            The root hash, size and replicas of the keyspace.

        Raises:
            UnknownKeyspaceError: The service has no store for this keyspace.
            StoreError: The store cannot be read.
        """
        return await describe_replica(self.node, keyspace)

    async def active_repairs(self) -> list[RepairInfo]:
        """List the repairs that this node is coordinating.

        Returns:
            The running repairs, most recent first.
        """
        return self._running.list_all()

    async def history(self, limit: int = HISTORY_REPAIRS_MAX) -> list[RepairInfo]:
        """List the finished repairs that this node has started.

        Args:
            limit: The maximum number of repairs to return.

        Returns:
            The finished repairs, most recent first.
        """
        return self.node.history.repairs[:limit]

    async def summarize(self, keyspace: str, *, ask_peers: bool = False) -> list[RangeSummary]:
        """Report when each local range was last repaired with all of its replicas.

        Args:
            keyspace: The name of the keyspace.
            ask_peers: Also fetch the histories of the other live replicas, which may know of later repairs. Fetching
                takes one round trip, or two seconds if a replica does not respond.

        Returns:
            One summary for each range that this node holds.

        Raises:
            UnknownKeyspaceError: The service has no store for this keyspace.
            StoreError: The watermarks of the store cannot be read.
        """
        self.node.get_replica(keyspace)
        return await summarize(self.node, keyspace, self.membership.ranges(keyspace), ask_peers=ask_peers)

    # --- repairs ---

    async def repair(
        self, keyspace: str, options: RepairOptions | None = None, *, wait_seconds: float | None = None
    ) -> AsyncGenerator[RepairUpdate]:
        """Make the replicas of a keyspace equal in the whole cluster, as :meth:`.RepairService.repair` describes."""
        options = await self.resolve_options(keyspace, options)
        ranges = self.membership.select(keyspace, options)
        async with aclosing(self.synchronize(keyspace, ranges, options, wait_seconds=wait_seconds)) as updates:
            async for update in updates:
                yield update

    async def resolve_options(self, keyspace: str, options: RepairOptions | None) -> RepairOptions:
        """Check ``options``, and return them without ``primary_only`` if the primary of all tokens does not reply."""
        self.node.get_replica(keyspace)
        check_type("options", options := RepairOptions() if options is None else options, RepairOptions)
        self.check_started()
        ranges = self.membership.list_known_ranges(keyspace) if options.primary_only else ()
        primaries = list_primaries(ranges, options.datacenters, self.membership)
        if len(primaries) == 1 and primaries[0] != self.membership.local_endpoint:
            # Every other node would compare nothing. All take over, because the next may not have noticed the crash.
            _, unreachable, _ = await fetch_peer_histories(
                self.node.transport, self.membership, keyspace, cluster=self.node.cluster
            )
            return replace(options, primary_only=primaries[0] not in unreachable)
        return options

    def synchronize(
        self,
        keyspace: str,
        ranges: Sequence[SelectedRange],
        options: RepairOptions | None = None,
        *,
        wait_seconds: float | None = None,
    ) -> AsyncGenerator[RepairUpdate]:
        """Repair ascending, disjoint ranges, each with its own peers. In all other respects, this is :meth:`repair`."""
        self.node.get_replica(keyspace)
        self.check_started()
        return self._running.follow(keyspace, ranges, options or RepairOptions(), wait_seconds)

    def run_part(self, keyspace: str, options: RepairOptions, part: RepairPart | None) -> AsyncGenerator[RepairUpdate]:
        """Repair the requested ranges that this node holds, for another node. Without ``part``, run all steps."""
        self.node.get_replica(keyspace)
        self.check_started()
        self.node.check_cluster(part.cluster if part else 0)
        ranges = select_part(self.membership, keyspace, options, part or RepairPart())
        return self._running.follow(
            keyspace, ranges, options, REPAIR_SECONDS_MAX, Role.for_part(part) if part else WHOLE
        )

    async def copy(self, keyspace: str, source_endpoint: str, partitions: Collection[int]) -> None:
        """Copy whole partitions from another replica in one stream. This is the fast way to fill an empty replica.

        A partition is omitted if this node already has half as many rows in it as the source, and so is a row that the
        store rejects. Run a repair afterward, which finds the rest. Client writes continue during the copy, but repairs
        of a partition wait until it has been copied. After a failure, the rows that were already copied are kept.

        Args:
            keyspace: The name of the keyspace.
            source_endpoint: The ``host:port`` of another replica of all the partitions.
            partitions: Numbers from 0 to 255. Partition n has the tokens whose first byte is n.

        Raises:
            RepairRequestError: The keyspace is unknown, or this node does not share a partition with the source.
            RangeLeasedError: Another copy holds a partition, or a repair did not release it in time.
            StaleReplicaError: One of the two replicas has missed a purge. No row was copied.
            PeerError: The source failed, stalled or violated the protocol.
            ServiceStoppedError: The service has not been started, or was stopped during the copy.
            StoreError: The local store failed.
        """
        self.node.get_replica(keyspace)
        self.check_started()
        receiver = CopyReceiver(self.node, keyspace, source_endpoint)
        await self._running.copy(receiver.run(partitions))

    async def cancel(self, repair_id: str) -> None:
        """Cancel a running repair and wait for it to stop. Rows that were already streamed are kept.

        Args:
            repair_id: The full ID of the repair.

        Raises:
            RepairRequestError: No repair with this ID is running on this node.
        """
        await self._running.cancel(repair_id)

    async def run(self, keyspace: str, options: RepairOptions | None = None) -> RepairUpdate:
        """Run a repair to its end, and return its last update."""
        return await finish_repair(self.repair(keyspace, options))


async def _check_local_port(tls: Tls, endpoint: str) -> None:
    """Connect to the local endpoint as a peer would. A port that is not reachable from here cannot be checked.

    Raises:
        ConfigError: Peers would not be able to call this node over TLS.
    """
    try:
        tls.check_node(endpoint)
        await verify_server(tls, endpoint, _PORT_CHECK_SECONDS)
    except TlsError as error:
        raise ConfigError([str(error)]) from None
    except PlaintextPeerError:
        advice = (
            "use new_server(..., tls=tls) and `await listen(server, endpoint, tls)`, with tls = service.credentials, "
            "or set `plaintext` to accept anyone"
        )
        raise ConfigError([f"{endpoint} is a plaintext port; {advice}"]) from None
    except HandshakeError as error:
        warn_about_handshake(endpoint, error)
    except PreflightError:
        pass  # The server may not have been started yet.
