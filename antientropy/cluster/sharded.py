"""A replica whose partitions are placed by gossip, and handed off when nodes join and leave."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Final

import grpc.aio

from antientropy.cluster.admin import (
    JOINING_KEY,
    RingAdmin,
    ShardedGossipAdmin,
    ShardedRepairAdmin,
    build_ring_overview,
)
from antientropy.cluster.exchange import RosterExchange
from antientropy.cluster.handoff import Handoff, HandoffStatus
from antientropy.cluster.node import ReplicaNode
from antientropy.cluster.ring import DIGEST_KEY, REMOVED_MESSAGE, Ring
from antientropy.config import RepairConfig
from antientropy.core.hashing import token_of
from antientropy.core.placement import partition_of
from antientropy.core.roster import WRITABLE_STATES, PartitionState, Roster
from antientropy.core.rows import Row
from antientropy.core.schedule import SchedulerSettings
from antientropy.errors import (
    AntiEntropyError,
    ClusterError,
    ConfigError,
    ReadRejectedError,
    WriteRejectedError,
)
from antientropy.limits import REPLICAS_MAX
from antientropy.repair.rpc.transport import PeerTransport
from antientropy.replica.indexed import in_thread
from antientropy.stores.base import RowStore
from gossiper import AsyncGossiper, DeliveryError, GossipError, LeaveReport, Status
from gossiper.admin import Application
from peerkit.logs import LogLimiter, get_logger

logger = get_logger(__name__)

#: The pause after each step of a background task, in gossip intervals. It lets a burst of changes be handled together.
_PAUSE_INTERVALS: Final = 0.1
#: The number of gossip intervals for which the handoff may be blocked before that is logged.
_BLOCKED_INTERVALS_MAX: Final = 10
#: The minimum time between two publications of the store's size, in gossip intervals.
_LOAD_INTERVALS: Final = 10
#: The values that a node publishes from its first message on, so that peers can tell it from a member without a store.
#: Each is as long as every later value of its key. Otherwise the application's metadata could leave no room for them.
_INITIAL_VALUES: Final = {DIGEST_KEY: "starting".ljust(16, "."), JOINING_KEY: "0", "LOAD": "unknown".ljust(15, ".")}


class ShardedNode(ReplicaNode):
    """A node of a sharded store, which places partitions by gossip and hands them off when the members change.

    Keys are hashed into 256 partitions, each of which has ``replication_factor`` owners in as many racks as possible.
    The application sends each write to :meth:`write_replicas`, which call :meth:`apply`, and each read to
    :meth:`read_replicas`, which call :meth:`get`. The cluster is created when ``replication_factor`` nodes have joined.
    A node that is down keeps its partitions until an operator removes it.

    The design follows Dynamo (DeCandia et al., 2007), with the fixed partitions of its third strategy.

    Args:
        gossiper: A gossiper that has not been started. It needs a ``data_dir`` or a ``host_id`` to keep its identity.
        store: The local rows. It must be empty when the node first starts, and it also keeps the list of members.
        replication_factor: The number of copies of each row. The highest value of any member applies.
        keyspace: The name of the store in ``nodetool``. It must be the same on all nodes.
        config: The repair settings. Tombstones are purged only if ``version_at`` is set.
        schedule: The settings of the periodic repairs. By default, every partition is repaired once an hour.
        listen_admin: The ``host:port`` for ``nodetool``, a bare port number for a local socket, or None.
        listen_web: The ``host:port`` of the status page and the metrics, or None.
        application: The application's hooks for leaving, draining and removing nodes.
        transport: A replacement for the gRPC transport of repair, for tests.
        random: The source of randomness, for tests.
        clock: A function that returns the current time in seconds since the epoch.

    Raises:
        ConfigError: ``replication_factor`` is out of range, or ``config`` has different credentials than the gossiper.

    Example:
        >>> import asyncio
        >>> from antientropy import MemoryRowStore, Row, ShardedNode
        >>> from gossiper import AsyncGossiper, GossipConfig
        >>> async def main():
        ...     gossiper = AsyncGossiper(GossipConfig.local())
        ...     async with ShardedNode(gossiper, MemoryRowStore(), replication_factor=1) as node:
        ...         await node.wait_ready()
        ...         await node.apply([Row(b"city", 1, b"Paris")])
        ...         print(node.replicas(b"city") == (gossiper.endpoint,), (await node.get(b"city")).value)
        >>> asyncio.run(main())
        True b'Paris'
    """

    _ADMIN_SERVICE_NAMES = (*ReplicaNode._ADMIN_SERVICE_NAMES, "antientropy.v1.RingAdminService")  # noqa: SLF001 - the base class

    def __init__(
        self,
        gossiper: AsyncGossiper,
        store: RowStore,
        *,
        replication_factor: int = 3,
        keyspace: str = "default",
        config: RepairConfig | None = None,
        schedule: SchedulerSettings | None = None,
        listen_admin: str | None = None,
        listen_web: str | None = None,
        application: Application | None = None,
        transport: PeerTransport | None = None,
        random: Random | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        # While a partition changes hands, its old and its new owners are all replicas.
        if type(replication_factor) is not int or not 1 <= replication_factor <= REPLICAS_MAX // 2:
            raise ConfigError([f"replication_factor must be from 1 to {REPLICAS_MAX // 2}, got {replication_factor!r}"])
        random = Random() if random is None else random  # noqa: S311 - used only for jitter and peer selection
        # Dropping a partition can take seconds, and must not delay the reply to a peer's roster.
        self._executors = ThreadPoolExecutor(1, "antientropy roster"), ThreadPoolExecutor(1, "antientropy cleanup")
        self._ring = Ring(gossiper, store, self._executors[0])
        super().__init__(
            gossiper,
            store,
            self._ring,
            keyspace=keyspace,
            config=config,
            schedule=schedule,
            listen_admin=listen_admin,
            listen_web=listen_web,
            application=application,
            transport=transport,
            random=random,
            clock=clock,
        )
        self._replication_factor = replication_factor
        self._exchange = RosterExchange(self._ring, gossiper, self.repair_service, random, clock)
        self._handoff = Handoff(
            self._ring,
            self._exchange,
            self.repair_service,
            store,
            self._executors[1],
            interval_seconds=gossiper.config.interval_seconds,
        )
        self.repair_service.peer_service.exchange_roster = self._exchange.handle
        gossiper.add_metadata(_INITIAL_VALUES)
        self._write_lock = threading.Lock()
        self._decommission_lock = asyncio.Lock()
        self._tasks: list[asyncio.Task[None]] = []
        self._log_limiter = LogLimiter()
        self._blocked_since: float | None = None
        self._has_left = False
        self._leave_report: LeaveReport | None = None
        self._is_joining = False
        self._load_due_at = 0.0

    # --- lifecycle ---

    async def start(self) -> None:
        """Join the cluster, and start repair, handoff and the listeners. This does not wait for any partition.

        Raises:
            GossipError: The gossiper could not start.
            ClusterError: A listener's address is not available, or the store belongs to another node, has rows from
                outside the cluster, or was removed from it.
            StoreError: The store failed.
        """
        self._exit_stack.push_async_callback(self._stop_threads)
        await super().start()

    async def _start_repair(self) -> None:
        await self._ring.open(self._replication_factor)
        self._is_joining = not self._ring.member.find_partitions(PartitionState.COMPLETE)
        await super()._start_repair()
        self._handoff.schedule_sweep()
        self._exit_stack.push_async_callback(self._stop_tasks)
        steps = (self._exchange.run_round, self._handoff.advance, self._handoff.repair_pending, self._supervise)
        self._tasks = [asyncio.create_task(self._repeat(step), name="antientropy handoff") for step in steps]

    async def _stop_tasks(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._ring.notify()

    async def _stop_threads(self) -> None:
        await self._ring.close()
        for executor in self._executors:
            await asyncio.to_thread(executor.shutdown)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run ``step`` after every change of the roster, and at least once per gossip interval."""
        ring, interval_seconds = self._ring, self.gossiper.config.interval_seconds
        while not (self.failure or self._has_left):
            digest = ring.digest
            try:
                await step()
            except (AntiEntropyError, GossipError) as error:
                self._log_limiter.log(logger, logging.WARNING, step, "handoff failed and will be retried: %s", error)
            except Exception:  # An error in the application's store must not stop the handoff for good.
                logger.exception("unexpected error in the handoff; retrying")
            if ring.digest == digest:
                await ring.wait_for_change(interval_seconds)
            await asyncio.sleep(_PAUSE_INTERVALS * interval_seconds)
        ring.notify()

    async def _supervise(self) -> None:
        """Log a handoff that stays blocked, and leave the cluster once a decommission has handed everything off."""
        status, now = self._handoff.status(), asyncio.get_running_loop().time()
        self._blocked_since = (self._blocked_since or now) if status.blocker else None
        if (
            self._blocked_since
            and now - self._blocked_since > _BLOCKED_INTERVALS_MAX * self.gossiper.config.interval_seconds
        ):
            self._log_limiter.log(logger, logging.WARNING, "blocked", "handoff is blocked: %s", status.blocker)
        await self._report(status)
        async with self._decommission_lock:
            if not (self._ring.member.is_leaving and self._handoff.status().is_idle):
                return
            # Otherwise a peer that misses the gossip would wait for this member for ever.
            is_known = self._ring.is_removed or await self._exchange.exchange_with(self._ring.roster.members)
            # A change whose caller has given up is saved without the lock, and may have given partitions back.
            if is_known and self._handoff.status().is_idle:
                if self._application is not None:
                    await self._application.stop_serving("leaving")
                with suppress(DeliveryError):  # The node has left nevertheless, and the gossiper has logged the error.
                    self._leave_report = await self.gossiper.leave()
                self._has_left = True

    async def _report(self, status: HandoffStatus) -> None:
        """Update the metrics of the handoff, and the gossip values that ``nodetool status`` shows."""
        gossiper, now = self.gossiper, asyncio.get_running_loop().time()
        gauges = {
            "antientropy_partitions_owned": status.owned,
            "antientropy_partitions_incoming": status.incoming,
            "antientropy_partitions_outgoing": status.outgoing,
            "antientropy_partitions_lost": len(self.roster.find_lost_partitions()),
            "antientropy_handoff_blocked": int(bool(status.blocker)),
        }
        for name, value in gauges.items():
            self.repair_service.metrics.set(name, value, keyspace=self.keyspace)
        self._is_joining &= bool(status.incoming)
        values = {JOINING_KEY: "1" if self._is_joining else "0"}
        if now >= self._load_due_at:
            self._load_due_at = now + _LOAD_INTERVALS * gossiper.config.interval_seconds
            stored_bytes = await in_thread(self._executors[0], lambda: self.store.stored_bytes)
            values["LOAD"] = f"{stored_bytes:.9e}"
        view = gossiper.member(gossiper.endpoint)
        if view is not None and (changes := {key: value for key, value in values.items() if view.get(key) != value}):
            with suppress(GossipError):  # An operator may have disabled gossip.
                await gossiper.publish(changes)

    def register_admin(self, server: grpc.aio.Server) -> None:
        """Add the services that ``nodetool`` uses to the application's own server, instead of using ``listen_admin``.

        Args:
            server: A server that has not been started yet. The services require the secret or an operator's
                certificate. With ``plaintext``, make sure that only operators can reach the server.
        """
        ShardedGossipAdmin(self, self._application).register(server)
        ShardedRepairAdmin(self, self.repair_service, self.scheduler).register(server)
        RingAdmin(self, self._application).register(server)

    async def _build_ring_overview(self) -> object:
        return build_ring_overview(self)

    @property
    def leave_report(self) -> LeaveReport | None:
        """The peers that did and did not confirm this node's departure, or None if it has not left."""
        return self._leave_report

    @property
    def failure(self) -> str | None:
        """The reason why this node has stopped working, such as its removal or a corrupt store, or None."""
        ring = self._ring
        has_handed_off = ring.is_removed and ring.member.is_leaving and not any(ring.member.partitions)
        if ring.is_removed and not has_handed_off:
            return REMOVED_MESSAGE
        return self.store.failure or self.gossiper.failure

    async def wait_stopped(self) -> str | None:
        """Wait until this node has been decommissioned, has failed or has been stopped. Then stop the process.

        Returns:
            The :attr:`failure`, or None if there is none.
        """
        while self._tasks and not (self.failure or self._has_left):
            await self._ring.wait_for_change(self.gossiper.config.interval_seconds)
        return self.failure

    async def wait_ready(self, *, timeout_seconds: float | None = None) -> None:
        """Wait until the cluster exists and every partition that this node owns is complete on it.

        The node accepts writes before that, and :meth:`read_replicas` leaves it out where it is not complete.

        Args:
            timeout_seconds: The longest time to wait, or None to wait indefinitely.

        Raises:
            ClusterError: The time ran out, or the node has stopped. The message says what the node was waiting for.
        """
        await self._wait_until(lambda: bool(self.roster.created_at) and not self.status().incoming, timeout_seconds)

    async def _wait_until(self, is_done: Callable[[], bool], timeout_seconds: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_seconds):
                while not is_done():
                    self._check_running()
                    await self._ring.wait_for_change(self.gossiper.config.interval_seconds)
        except TimeoutError:
            status = self.status()
            reason = status.blocker or f"{status.incoming + status.outgoing} partitions are still being handed off"
            raise ClusterError(f"timed out after {timeout_seconds:g} s: {reason}") from None

    def _check_running(self, error_type: type[AntiEntropyError] = ClusterError) -> None:
        if not self._tasks or self.failure or self._has_left:
            raise error_type(
                self.failure or ("this node has left the cluster" if self._has_left else "this node is not running")
            )

    # --- placement ---

    @property
    def roster(self) -> Roster:
        """This node's current view of the members, the owners and the state of every partition."""
        return self._ring.roster

    def is_member_alive(self, host_id: str) -> bool:
        """Check whether a member of the :attr:`roster` is up.

        Args:
            host_id: The host ID of the member.

        Returns:
            True if gossip considers it alive.
        """
        return self._ring.is_member_alive(host_id)

    def status(self) -> HandoffStatus:
        """Report the progress of the handoff on this node.

        Returns:
            The numbers of partitions that are arriving and leaving, and the reason if they are not making progress.

        Raises:
            ClusterError: The node has not been started.
        """
        if not self._ring.host_id:
            raise ClusterError("this node is not running")
        return self._handoff.status()

    def replicas(self, key: bytes) -> tuple[str, ...]:
        """Find the owners of a key, which hold it when no handoff is in progress. This method is thread-safe.

        Args:
            key: The key of a row.

        Returns:
            The gossip endpoints of the owners, up or down, with the primary first.
        """
        return self._select(key, (), with_owners=True)

    def write_replicas(self, key: bytes) -> tuple[str, ...]:
        """Find the nodes to which a write must be sent. This method is thread-safe.

        Args:
            key: The key of a row.

        Returns:
            The gossip endpoints of the owners, and of the previous owners that still serve reads, up or down. A new
            owner rejects writes for the first moments.
        """
        return self._select(key, WRITABLE_STATES, with_owners=True)

    def read_replicas(self, key: bytes) -> tuple[str, ...]:
        """Find the nodes that are complete enough to read a key from. This method is thread-safe.

        Args:
            key: The key of a row.

        Returns:
            The gossip endpoints of the nodes on which the key's partition is complete, up or down, with owners first.
        """
        return self._select(key, {PartitionState.COMPLETE}, with_owners=False)

    def _select(self, key: bytes, states: Collection[PartitionState], *, with_owners: bool) -> tuple[str, ...]:
        roster, partition = self.roster, partition_of(key)
        holders = roster.find_members(partition, states) if states else []
        owners = [host_id for host_id in roster.owners[partition] if with_owners or host_id in holders]
        return tuple(roster.endpoints[host_id] for host_id in dict.fromkeys([*owners, *holders]))

    # --- rows ---

    async def apply(self, rows: Iterable[Row]) -> None:
        """Durably store rows on this node. A row that is older than the stored one for its key has no effect.

        Acknowledge a write only if this method returns. Applying a row again is harmless.

        Args:
            rows: The rows and tombstones to store.

        Raises:
            WriteRejectedError: This node does not accept writes for a row's partition, or a row's version is older than
                the propagation delay. The other rows may have been stored.
            StoreError: A row exceeds a limit, or the store failed.
        """
        self._check_running(WriteRejectedError)
        batch = list(rows)
        if not await asyncio.to_thread(self._apply, batch):
            states = self._ring.member.partitions
            for row in batch:
                if states[partition_of(row.key)] not in WRITABLE_STATES:
                    raise WriteRejectedError(f"this node does not accept writes for {self._describe(row.key)}")
            raise WriteRejectedError(
                "a row was rejected because its partition is changing hands, or because its version is older than the "
                "propagation delay; write it again with a current version"
            )

    def _apply(self, rows: Sequence[Row]) -> bool:
        # Only the store knows whether it rejected a row, and its counter is shared by all writers.
        with self._write_lock:
            rejected_count = self.store.rows_rejected
            self.store.apply(rows)
            return self.store.rows_rejected == rejected_count

    async def get(self, key: bytes) -> Row | None:
        """Read a row from this node, provided that its partition is complete here.

        Args:
            key: The key of the row.

        Returns:
            The row, which may be a tombstone, or None if this node has none.

        Raises:
            ReadRejectedError: The partition is not complete on this node. Read from another replica.
            StoreError: The store failed.
        """
        self._check_running(ReadRejectedError)
        ring, partition = self._ring, partition_of(key)
        if ring.member.partitions[partition] == PartitionState.COMPLETE:
            change_count = ring.change_counts[partition]
            row = await asyncio.to_thread(self._read, key)
            if ring.change_counts[partition] == change_count:
                return row
        raise ReadRejectedError(f"this node does not serve reads for {self._describe(key)}")

    def _read(self, key: bytes) -> Row | None:
        reader = self.store.read()
        try:
            return next((row for row in reader.rows_at([token_of(key)]) if row.key == key), None)
        finally:
            reader.close()

    def _describe(self, key: bytes) -> str:
        partition = partition_of(key)
        if not self.roster.created_at:
            return f"any key yet: {self.status().blocker}"
        state = PartitionState(self._ring.member.partitions[partition])
        return f"partition {partition}, which is {state.name.lower() if state else 'not held'} here"

    # --- operations ---

    async def decommission(self, *, force: bool = False, timeout_seconds: float | None = None) -> None:
        """Hand off all partitions, and then leave the cluster permanently.

        The decommission continues if this call is cancelled or times out, and resumes if the node restarts.

        Args:
            force: Leave even if fewer nodes than the replication factor remain. The rows are still handed off.
            timeout_seconds: The longest time to wait, or None to wait indefinitely.

        Raises:
            ClusterError: Too few nodes would remain, the time ran out, or the decommission was cancelled.
        """
        self._check_running()
        await asyncio.shield(self._begin_decommission(force=force))
        await self._wait_until(lambda: self._has_left or not self._ring.member.is_leaving, timeout_seconds)
        if not self._has_left:
            raise ClusterError("the decommission was cancelled")

    async def _begin_decommission(self, *, force: bool) -> None:
        async with self._decommission_lock:
            if self._ring.member.is_leaving:
                return
            self._check_enough_remain(self.roster.members, force=force)
            await self._set_leaving(is_leaving=True)
            # Only the members that reply are counted, because any other may be leaving at the same time.
            replies = await self._exchange.exchange_with(self.roster.members)
            try:
                self._check_enough_remain(replies, force=force)
            except ClusterError:
                await self._set_leaving(is_leaving=False)
                raise

    def _check_enough_remain(self, host_ids: Collection[str], *, force: bool) -> None:
        counted = set(host_ids) - {self._ring.host_id}
        others = [member for member in self.roster.staying_members if member.host_id in counted]
        if not others:
            raise ClusterError("cannot decommission the last node of the cluster that is up")
        if not force and len(others) < (required := max(member.replication_factor for member in others)):
            raise ClusterError(
                f"cannot decommission: {len(others)} live nodes would remain, but the replication factor is "
                f"{required}; add or start a node first, or force the decommission and keep fewer copies"
            )

    async def cancel_decommission(self) -> None:
        """Stop a decommission in progress, if there is one. The node takes its partitions back.

        Raises:
            ClusterError: The node has already left.
        """
        async with self._decommission_lock:
            self._check_running()
            await self._set_leaving(is_leaving=False)

    async def _set_leaving(self, *, is_leaving: bool) -> None:
        ring = self._ring
        await ring.update_member(lambda roster: replace(roster.members[ring.host_id], is_leaving=is_leaving))

    async def remove(self, host_id: str, *, force: bool = False) -> None:
        """Permanently remove a dead member, even one that gossip has forgotten. Its partitions get new owners.

        Args:
            host_id: The host ID of the member.
            force: Remove the member even if this node cannot reach a majority, or if rows would be lost.

        Raises:
            ClusterError: The member is unknown or alive, or removing it is unsafe.
            LifecycleError: Gossip rejected the removal, because the member was alive very recently.
        """
        self._check_running()
        replies = await self._exchange.exchange_with(self.roster.members)
        member = self.roster.members.get(host_id)
        if member is None or self._ring.is_member_alive(host_id):
            state = "is not a member" if member is None else "is alive; decommission it instead"
            raise ClusterError(f"cannot remove {host_id}: it {state}")
        if not force:
            self._check_removal(host_id, len(replies) + 1)
        removal = Roster(removed={host_id: member.last_generation})
        if not self.roster.merge(removal).is_removed(member):
            raise ClusterError(f"cannot remove {host_id}: the list of removed members is full of later generations")
        if any(view.host_id == host_id and view.status != Status.REMOVED for view in self.gossiper.members()):
            self.gossiper.remove(host_id)
        await self._ring.merge(removal)
        await self._exchange.exchange_with(self.roster.members)

    def _check_removal(self, host_id: str, reached_count: int) -> None:
        roster = self.roster
        if sole_count := len(roster.find_sole_sources(host_id)):
            raise ClusterError(
                f"cannot remove {host_id}: no other member has a complete copy of {sole_count} of its partitions; "
                "start it again, or force the removal and accept the loss of rows"
            )
        # The member itself is counted, because otherwise both halves of an even split could remove each other.
        if 2 * reached_count <= len(roster.members):
            raise ClusterError(
                f"cannot remove {host_id}: only {reached_count} of {len(roster.members)} members are up, so the others "
                "may be on the other side of a network partition; force the removal if they are gone for good"
            )

    async def cleanup(self, *, timeout_seconds: float | None = None) -> int:
        """Wait until this node has handed off and dropped every partition that it does not own.

        The handoff is automatic, so this method only waits for it. It includes the partitions that move to a node that
        has just joined, provided that this node considers it alive.

        Args:
            timeout_seconds: The longest time to wait, or None to wait indefinitely.

        Returns:
            The number of rows that were dropped during the call.

        Raises:
            ClusterError: The time ran out, the node has stopped, or it does not reach a majority of the members.
        """
        self._check_running()
        dropped_count = self.status().rows_dropped
        await self._exchange.exchange_with_newcomers()
        reached_count = len(await self._exchange.exchange_with(self.roster.members)) + 1
        if 2 * reached_count <= len(self.roster.members):
            raise ClusterError(
                f"cannot tell which partitions this node owns: it reaches only {reached_count} of "
                f"{len(self.roster.members)} members"
            )
        self._handoff.schedule_sweep()
        await self._wait_until(lambda: not self.status().outgoing, timeout_seconds)
        return self.status().rows_dropped - dropped_count

    async def recreate_lost_partitions(self, partitions: Collection[int] | None = None) -> int:
        """Accept the loss of the partitions that have no complete replica, and make them available with what is left.

        Args:
            partitions: The partitions whose loss is accepted, or None for all that are lost.

        Returns:
            The number of partitions that were recreated.

        Raises:
            ClusterError: A member did not respond. It may have one of the partitions.
        """
        self._check_running()
        replies = await self._exchange.exchange_with(self.roster.members)
        roster = self.roster
        if silent := sorted(roster.endpoints[peer] for peer in roster.members.keys() - {self._ring.host_id, *replies}):
            raise ClusterError(f"cannot recreate partitions: no reply from {', '.join(silent)}; start or remove them")
        lost = [
            partition for partition in roster.find_lost_partitions() if partitions is None or partition in partitions
        ]
        # A node that has decided to leave would take the recreated partitions, and their first writes, with it.
        async with self._decommission_lock:
            self._check_running()
            await self._handoff.recreate(lost)
        if lost:
            logger.warning("an operator recreated %d lost partitions, whose missing rows are now gone", len(lost))
        return len(lost)
