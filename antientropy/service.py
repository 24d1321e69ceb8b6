"""The repair service of a node: serves its stores to peers, and repairs with them when asked to.

It asks a small :class:`~antientropy.membership.Membership` who holds which range and who is alive, and knows nothing
else of the cluster.

A repair goes range after range, each with all its replicas. A replica that fails is left out of the ranges that follow,
so that a dead node costs its timeouts once. The repair is complete only if every range was made equal on every replica
that was asked for.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import TracebackType
from typing import Final

import grpc.aio

from antientropy.config import RepairConfig
from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.coordinator import RepairCoordinator
from antientropy.core.tokens import TokenRange
from antientropy.errors import (
    RepairRequestError,
    RepairRunningError,
    ServiceStoppedError,
    UnknownKeyspaceError,
)
from antientropy.history import RepairedRange, RepairHistory, records_of_peers, summaries
from antientropy.limits import HISTORY_REPAIRS_MAX
from antientropy.maintenance import Maintenance
from antientropy.membership import ChosenRange, Membership, chosen_ranges
from antientropy.metrics import RepairMetrics
from antientropy.models import RangeSummary, RepairInfo, RepairOptions, RepairUpdate, ReplicaDescription
from antientropy.participant.handlers import PeerService
from antientropy.replica.indexed import Replica, in_thread
from antientropy.rpc.throttle import Throttle
from antientropy.rpc.transport import GrpcTransport, PeerTransport, register
from antientropy.stores.base import RowStore
from peerkit.tracing import span

#: Another repair of this node, as of the schedule, is waited for so long: most take less than a second, and beside
#: steady writes some seconds.
_OWN_REPAIR_SECONDS_MAX: Final = 30.0
_OWN_REPAIR_LOOK_SECONDS: Final = 0.02


class RepairService:
    """Serves and repairs the stores of a node.

    ``register`` it on the peer listener before the server starts; ``start`` and ``stop`` it (or ``async with``) on the
    event loop of the server. The stores stay the caller's: close them after ``stop``.

    Args:
        stores: By keyspace; a store, or a replica that was made around it.
        membership: Who holds what.
        config: Settings.
        transport: How peers are called; None: gRPC.
        random: For pauses and names of sessions.
        clock: Seconds since the epoch.
    """

    def __init__(
        self,
        stores: Mapping[str, RowStore | Replica],
        membership: Membership,
        config: RepairConfig | None = None,
        *,
        transport: PeerTransport | None = None,
        random: Random | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._config = RepairConfig() if config is None else config
        self._replicas = {
            keyspace: store if isinstance(store, Replica) else Replica(store) for keyspace, store in stores.items()
        }
        self._membership = membership
        self._transport = GrpcTransport(self._config.credentials()) if transport is None else transport
        self._random = Random() if random is None else random  # noqa: S311 - jitter and names, no secrets
        self._clock = clock
        # One thread: several would compete with the application for the interpreter while one of them holds a store's
        # write lock, and be no faster. What may take long has another one, so that peers are answered meanwhile.
        self._executor = ThreadPoolExecutor(1, "antientropy")
        self._upkeep_executor = ThreadPoolExecutor(1, "antientropy upkeep")
        self._record = RepairHistory(self._config.data_dir)
        self.metrics: Final = RepairMetrics()
        self.throttle: Final = Throttle(self._config.bytes_per_second, metrics=self.metrics)
        self.peers: Final = PeerService(
            self._replicas,
            membership,
            self._config,
            transport=self._transport,
            executor=self._executor,
            random=self._random,
            spend=self.throttle.spend,
            epoch_seconds=clock,
            repaired=self._record.ranges,
        )
        self._upkeep = Maintenance(
            self._replicas,
            self.peers,
            membership,
            self._config,
            clock=clock,
            executor=self._upkeep_executor,
            metrics=self.metrics,
            purgeable=self._purgeable,
        )
        self._repairs: dict[str, RepairCoordinator] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._started = False

    # --- life ---

    def register(self, server: grpc.aio.Server) -> None:
        """Serve the peer RPCs on this server; see :mod:`peerkit.rpc.channels` for requests that are no protobuf."""
        register(server, self.peers)

    async def start(self) -> None:
        """Open the indexes, close idle sessions, purge; repairs are possible from now on. Idempotent."""
        if self._started:
            return
        self._started = True
        await in_thread(self._executor, self._record.load)
        await self._upkeep.start()

    async def stop(self) -> None:
        """Cancel repairs, close sessions and channels. Idempotent; not to be started again."""
        self._started = False
        for repair_id, task in list(self._tasks.items()):
            self._repairs[repair_id].cancelled = "this node was stopped"
            task.cancel()
        await asyncio.gather(self._upkeep.stop(), *self._tasks.values(), return_exceptions=True)
        await self.peers.stop()
        await self._transport.close()
        for replica in self._replicas.values():
            await asyncio.to_thread(replica.close)
        for executor in (self._executor, self._upkeep_executor):
            await asyncio.to_thread(executor.shutdown)

    async def __aenter__(self) -> RepairService:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    # --- what it knows ---

    @property
    def keyspaces(self) -> tuple[str, ...]:
        """The names of the stores."""
        return tuple(self._replicas)

    @property
    def session_count(self) -> int:
        """Sessions that are open for peers right now."""
        return self.peers.session_count

    async def describe(self, keyspace: str) -> ReplicaDescription:
        """Describe this node's replica.

        Raises:
            UnknownKeyspaceError: no store of that name.
        """
        replica = self._replica(keyspace)
        store = replica.store
        await in_thread(self._upkeep_executor, replica.open)
        root = await in_thread(self._executor, replica.root, TokenRange.full())
        tombstone_count, stored_bytes = await in_thread(
            self._executor, lambda: (store.tombstone_count, store.stored_bytes)
        )
        everybody = {endpoint for part in self._membership.ranges(keyspace) for endpoint in part.replicas}
        return ReplicaDescription(
            keyspace, root, tombstone_count, stored_bytes, replica.tree_depth, tuple(sorted(everybody))
        )

    async def active_repairs(self) -> list[RepairInfo]:
        """Repairs that this node coordinates now, the latest first."""
        return [repair.info for repair in reversed(self._repairs.values())]

    async def history(self, limit: int = HISTORY_REPAIRS_MAX) -> list[RepairInfo]:
        """Repairs that have ended, the latest first."""
        return self._record.repairs[:limit]

    async def summarize(self, keyspace: str, *, ask_peers: bool = False) -> list[RangeSummary]:
        """Summarize when each range that this node holds was repaired with all its replicas.

        A node records the repairs that it coordinates. ``ask_peers``: also by the records of the other replicas that
        are alive, which takes a round trip, or two seconds where one does not answer.

        Raises:
            UnknownKeyspaceError: no store of that name.
            StoreError: the store's marks cannot be read.
        """
        self._replica(keyspace)
        repaired, silent = list(self._record.ranges(keyspace)), frozenset[str]()
        if ask_peers:
            told, silent = await records_of_peers(self._transport, self._membership, keyspace)
            repaired += told
        floors = (await in_thread(self._executor, self.peers.marks[keyspace].read)).floors
        return summaries(keyspace, self._membership.ranges(keyspace), repaired, floors, silent)

    # --- repairing ---

    async def repair(self, keyspace: str, options: RepairOptions | None = None) -> AsyncGenerator[RepairUpdate, None]:
        """Make this replica and its peers equal; yields updates, the last one with a final state.

        Closing the iterator before that cancels the repair. Rows that were moved stay, nothing is left behind, and the
        next repair finds only what still differs.

        Raises:
            UnknownKeyspaceError: no store of that name.
            RepairRequestError: a range that is not held here, a peer that is no replica, ...
            RepairRunningError: another repair of this node works on these tokens, and does not end within seconds.
            ServiceStoppedError: the service is not started, or was stopped during the repair.
            StoreError: the own store failed.
        """
        repair = await self._begin(keyspace, RepairOptions() if options is None else options)
        progress = repair.progress
        task = asyncio.create_task(self._run(repair), name=f"antientropy repair {keyspace}")
        # A task that is cancelled before its first step cannot say so itself.
        task.add_done_callback(lambda _task: progress.close())
        self._tasks[repair.context.repair_id] = task
        try:
            while (update := await progress.next_update()) is not None:
                yield update
            await asyncio.wait({task})
            if not task.cancelled():
                task.result()
            elif not self._started:
                raise ServiceStoppedError("the repair service was stopped during the repair; start the repair again")
        finally:
            if not task.done():
                repair.cancelled = repair.cancelled or "who asked for it has gone, or its time was over"
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
            self._forget(repair)

    async def cancel(self, repair_id: str) -> None:
        """End a repair. Rows that were moved stay.

        Raises:
            RepairRequestError: no such repair is running.
        """
        task = self._tasks.get(repair_id)
        if task is None:
            raise RepairRequestError(f"repair {repair_id} is not running on this node")
        task.cancel()
        await asyncio.wait({task})

    # --- helpers ---

    async def _begin(self, keyspace: str, options: RepairOptions) -> RepairCoordinator:
        replica = self._replica(keyspace)
        ranges = chosen_ranges(keyspace, options, self._membership)
        await self._until_free(keyspace, ranges)
        # From here on nothing is waited for, so that of two repairs at once one sees the other.
        self._check_started()
        context = RepairContext(
            repair_id=str(uuid.UUID(int=self._random.getrandbits(128), version=4)),
            keyspace=keyspace,
            options=options,
            ranges=ranges,
            config=self._config,
            replica=replica,
            marks=self.peers.marks[keyspace],
            membership=self._membership,
            transport=self._transport,
            leases=self.peers,
            executor=self._executor,
            spend=self.throttle.spend,
            random=self._random,
            clock=self._clock,
        )
        repair = RepairCoordinator(context, self._record)
        self._repairs[context.repair_id] = repair
        return repair

    async def _until_free(self, keyspace: str, ranges: Sequence[ChosenRange]) -> None:
        """Returns when no repair of this node works on some ranges: where little differs that takes a moment.

        Raises:
            RepairRunningError: it takes longer.
        """
        now = asyncio.get_running_loop().time
        until = now() + min(_OWN_REPAIR_SECONDS_MAX, self._config.lease_wait_seconds)
        while overlapping := [repair for repair in self._repairs.values() if _overlap(repair, keyspace, ranges)]:
            if now() >= until:
                raise RepairRunningError(
                    f"a repair of keyspace {keyspace} is running on this node "
                    f"(repair {overlapping[0].context.repair_id}); "
                    "wait for it to end, or cancel it"
                )
            await asyncio.sleep(_OWN_REPAIR_LOOK_SECONDS)

    async def _run(self, repair: RepairCoordinator) -> None:
        with span("repair", keyspace=repair.context.keyspace, repair_id=repair.context.repair_id) as told:
            try:
                await repair.run()
            finally:
                info = repair.info
                self.metrics.record_repair(info.keyspace, info.state, info.statistics, info.mode)
                self._forget(repair)
                if told is not None:
                    told.set_attributes({"outcome": info.state.name.lower(), "rows_moved": info.statistics.rows_moved})

    def _forget(self, repair: RepairCoordinator) -> None:
        self._repairs.pop(repair.context.repair_id, None)
        self._tasks.pop(repair.context.repair_id, None)

    def _check_started(self) -> None:
        if not self._started:
            raise ServiceStoppedError("the repair service is not running")

    def _replica(self, keyspace: str) -> Replica:
        replica = self._replicas.get(keyspace)
        if replica is None:
            known = ", ".join(sorted(self._replicas))
            raise UnknownKeyspaceError(f"keyspace {keyspace!r} is not known here; there is: {known}")
        return replica

    def _purgeable(self, keyspace: str) -> Sequence[RepairedRange] | None:
        """By what tombstones may go; None while a repair is under way, here or served: purging changes roots."""
        compares = bool(self.peers.session_count) or any(
            repair.context.keyspace == keyspace for repair in self._repairs.values()
        )
        return None if compares else self._record.ranges(keyspace)


def _overlap(repair: RepairCoordinator, keyspace: str, ranges: Sequence[ChosenRange]) -> bool:
    """True if a repair works on a part of these ranges."""
    return repair.context.keyspace == keyspace and any(
        mine.token_range.intersection(other.token_range) is not None
        for mine in repair.context.ranges
        for other in ranges
    )
