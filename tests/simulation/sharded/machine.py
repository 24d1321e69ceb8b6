"""A machine that runs a sharded node, on a store that reports every change to the oracle."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final, cast

import numpy as np

from antientropy import MemoryRowStore, RepairConfig, Row, RowStore, SchedulerSettings, ShardedNode, TokenRange
from antientropy.cluster.ring import ROSTER_KEY
from antientropy.core.tombstones import Buckets, Versions
from antientropy.errors import StoreClosedError
from antientropy.testing import transport as repair_transport
from antientropy.v1 import repair_pb2 as pb
from gossiper import AsyncGossiper, GossipConfig
from gossiper.transport.memory import MemoryTransport
from tests.simulation.machine import Machine
from tests.simulation.network import SimulatedNetwork
from tests.simulation.process import Process
from tests.simulation.sharded.oracle import Disk, Oracle

#: Clocks differ by up to 2 s. A write that is delayed for longer than the rest is rejected, which is harmless.
PROPAGATION_DELAY_SECONDS: Final = 5.0


def version_at(seconds: float) -> int:
    """Return the version of a write at the wall-clock time ``seconds``, which is in milliseconds."""
    return int(seconds * 1000)


_REPAIR_CONFIG: Final = RepairConfig(
    bytes_per_second=None,
    rpc_timeout_seconds=4.0,
    scrub_period_seconds=0.0,
    version_at=version_at,
    propagation_delay_seconds=PROPAGATION_DELAY_SECONDS,
    purge_interval_seconds=8.0,
)


class ShardedMachine(Machine):
    """A machine that runs a :class:`~antientropy.ShardedNode`.

    Args:
        oracle: The oracle to which the store reports.
        replication_factor: The replication factor with which the next node starts.
        schedule: The settings of the repair scheduler.
    """

    def __init__(
        self,
        number: int,
        network: SimulatedNetwork,
        directory: Path,
        rng: Random,
        settings: dict[str, Any],
        *,
        oracle: Oracle,
        replication_factor: int,
        schedule: SchedulerSettings,
    ) -> None:
        super().__init__(number, network, directory, rng, settings)
        self.oracle = oracle
        self.replication_factor = replication_factor
        self.crash_countdown: int | None = None
        """The number of writes to the store that succeed before the process is killed, or None."""
        self.backup: MemoryRowStore | None = None
        self._schedule = schedule
        self._loop = asyncio.get_running_loop()
        self.disk = self._add_disk()

    @property
    def running(self) -> ShardedNode | None:
        """The node that is running on this machine, if any."""
        return self.node if isinstance(self.node, ShardedNode) and self.process and self.process.alive else None

    @property
    def member(self) -> AsyncGossiper | None:
        """The gossiper of the running node, if any."""
        return None if self.running is None else self.running.gossiper

    def create_node(self, process: Process) -> ShardedNode:
        """Create a sharded node without starting it."""
        config = GossipConfig(
            listen=self.endpoint,
            data_dir=self.gossip_directory,
            host_id=self.host_id,
            replace=self.replaces,
            random_seed=self.rng.getrandbits(63),
            **self.settings,
        )
        node = ShardedNode(
            AsyncGossiper(config, transport=MemoryTransport(self.network, self.endpoint), clock=self.clock.now),
            cast("RowStore", _ObservedStore(self, process)),
            replication_factor=self.replication_factor,
            config=_REPAIR_CONFIG,
            schedule=self._schedule,
            transport=repair_transport.MemoryPeerTransport(self.network, self.endpoint),
            random=Random(self.rng.random()),
            clock=lambda: self.clock.now().wall,
        )
        repair_transport.serve(self.network, self.endpoint, node.repair_service.peer_service)
        self._observe_stale_checks(node)
        return node

    def _observe_stale_checks(self, node: ShardedNode) -> None:
        watermarks, disk = node.repair_service.peer_service.watermarks[node.keyspace], self.disk
        find_stale_buckets = watermarks.find_stale_buckets

        def find_and_record(token_range: TokenRange, purge_watermarks: Versions, *, is_trial: bool = False) -> Buckets:
            if (buckets := find_stale_buckets(token_range, purge_watermarks, is_trial=is_trial)).any() and not is_trial:
                self.oracle.record_stale(disk, np.flatnonzero(buckets).tolist())
            return buckets

        watermarks.find_stale_buckets = find_and_record  # type: ignore[method-assign] # observes this instance only

    async def discard_node(self, node: ShardedNode) -> None:
        """Release the resources of a killed node, which can no longer affect the disk or the network."""
        assert self.process is not None
        await node.gossiper.abort()
        await self.process.cancel_tasks()

        async def discard() -> None:
            with suppress(Exception, asyncio.CancelledError):
                await node.stop()

        await self.process.spawn(discard())

    def count_write(self, process: Process) -> None:
        """Kill ``process`` if it is due to crash before its next write to the store."""
        if self.crash_countdown is None or not process.alive:
            return
        self.crash_countdown -= 1
        if self.crash_countdown < 0:
            self.crash_countdown, process.alive = None, False
            self._loop.create_task(self.crash(lose_writes=True), context=contextvars.Context())

    # -- the disk ----------------------------------------------------------------------------------------------------

    def _add_disk(self) -> Disk:
        disk = Disk(f"{self.number}/{self.host_id[:4]}#{len(self.oracle.disks)}", self.host_id)
        self.oracle.disks.append(disk)
        return disk

    def close_disk(self) -> None:
        """Detach the store from the process that has exited."""
        self.disk.store.subscribe(None)

    def wipe_store(self) -> None:
        """Replace the store with an empty one, and keep the gossiper's identity."""
        self.oracle.lose(self.disk)
        self.disk, self.backup = self._add_disk(), None

    def reset_as_new_node(self) -> None:
        """Assign a new host id and discard all data, so that the next start creates a new node."""
        super().reset_as_new_node()
        self.wipe_store()

    def take_backup(self) -> None:
        """Copy the store, if it belongs to a member."""
        if self.disk.entry is not None:
            self.backup = _copy_store(self.disk.store)

    def restore_backup(self) -> None:
        """Replace the store with its backup, unless it has been wiped since."""
        if self.backup is None:
            return
        self.oracle.lose(self.disk)
        self.disk = self._add_disk()
        self.disk.store = _copy_store(self.backup)
        self.disk.roster = pb.Roster.FromString(self.backup.read_metadata(ROSTER_KEY) or b"")
        self.oracle.record_restore(self.disk)


def _copy_store(store: MemoryRowStore) -> MemoryRowStore:
    copy = MemoryRowStore()
    copy.apply(store.scan())
    for name, value in store._table.metadata.items():
        copy.write_metadata(name, value)
    return copy


class _ObservedStore:
    """A proxy for a machine's store that reports changes to the oracle, and fails once its process is dead."""

    def __init__(self, machine: ShardedMachine, process: Process) -> None:
        self._machine, self._process = machine, process
        self._oracle, self._disk, self._store = machine.oracle, machine.disk, machine.disk.store

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """Apply ``rows``, and report those that were stored."""
        self._begin_write()
        rows = list(rows)
        previous_rows = [self._store.get(row.key) for row in rows]
        applied_count = self._store.apply(rows, from_repair=from_repair)
        for row, previous_row in zip(rows, previous_rows, strict=True):
            if previous_row != row == self._store.get(row.key):
                self._oracle.record_stored(self._disk, row)
        return applied_count

    def write_metadata(self, name: str, value: bytes) -> None:
        """Write a metadata entry, and report it if it is the roster."""
        self._begin_write()
        self._store.write_metadata(name, value)
        if name == ROSTER_KEY:
            self._oracle.record_roster(self._disk, value)

    def purge(self, purge_watermarks: Versions, rows_max: int) -> int:
        """Purge tombstones, and report them."""
        self._begin_write()
        rows = self._remove_rows(lambda: self._store.purge(purge_watermarks, rows_max))
        self._oracle.record_purge(self._disk, purge_watermarks.tolist(), rows)
        return len(rows)

    def drop_range(self, token_range: TokenRange) -> int:
        """Drop a range, and report its rows. Most ranges are empty, and a crash before those would test nothing new."""
        self._check_alive()
        if not self._store.scan(token_range, limit=1):
            return 0
        self._begin_write()
        rows = self._remove_rows(lambda: self._store.drop_range(token_range))
        self._oracle.record_drop(self._disk, rows)
        return len(rows)

    def _remove_rows(self, remove: Callable[[], int]) -> list[Row]:
        rows = self._store.scan()
        return [row for row in rows if self._store.get(row.key) is None] if remove() else []

    def _begin_write(self) -> None:
        self._machine.count_write(self._process)
        self._check_alive()

    def _check_alive(self) -> None:
        if not self._process.alive:
            raise StoreClosedError("the simulated process was killed")

    def __getattr__(self, name: str) -> Any:
        self._check_alive()
        return getattr(self._store, name)
