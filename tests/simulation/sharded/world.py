"""The state of a sharded run, and the operator's routine of keeping nodes running."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, aclosing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from antientropy import RepairOptions, RepairState, SchedulerSettings, ShardedNode, limits
from antientropy.cluster.admin import JOINING_KEY
from antientropy.cluster.ring import DIGEST_KEY
from antientropy.core.hashing import token_of
from antientropy.core.placement import PARTITIONS, Candidate, assign_owners
from antientropy.core.roster import PartitionState
from antientropy.core.tokens import BUCKET_LEVEL, node_span
from antientropy.errors import AntiEntropyError
from antientropy.repair.coordinator.coordinator import RepairCoordinator
from antientropy.repair.membership import SelectedRange
from gossiper import GossipError
from tests.simulation.machine import Machine
from tests.simulation.options import Options
from tests.simulation.process import KilledError
from tests.simulation.sharded.machine import ShardedMachine
from tests.simulation.sharded.oracle import Disk, Oracle, generate_keys
from tests.simulation.store import SynchronousReplica
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: The number of partitions that have keys. The others change hands too, but are empty and therefore cheap.
_USED_PARTITIONS: Final = 6
#: In most seeds, this many adjacent partitions get the owners of the first of them, so that a repair has few ranges.
_BLOCK_SIZE: Final = 32
_EXACT_PLACEMENT_FRACTION: Final = 0.05
#: The fraction of seeds in which roster digests are pushed. Rounds take fewer messages and leave staler views.
_PUSH_FRACTION: Final = 0.1
#: The number of failed starts after which a replacement joins as an ordinary new node.
_REPLACE_ATTEMPTS: Final = 3


class ShardedWorld(World):
    """The state of one run with sharded nodes."""

    def __init__(self, options: Options, directory: Path) -> None:
        super().__init__(options, directory)
        rng = self.create_rng("cluster")
        keys = generate_keys(rng.sample(range(PARTITIONS), _USED_PARTITIONS), rng.choice([1, 3, 6]))
        self.oracle = Oracle(keys, self.report, self.log, self.counts)
        self.oracle.listeners.append(self._announce_transition)
        self._transition_waiters: list[tuple[PartitionState, asyncio.Future[Disk]]] = []
        self.replication_factor = rng.choice([1, 2, 2, 3, 3])
        """The replication factor of the machines that are added from now on."""
        self.losses_left = rng.choice([1, 1, 1, 2, 3])
        """The number of stores that faults may still destroy or remove."""
        self.hosts: list[ShardedMachine] = []
        """The same as ``machines``, with the precise type."""
        self.free_endpoints: list[str] = []
        """The addresses that nodes have vacated."""
        self._block_size = 1 if rng.random() < _EXACT_PLACEMENT_FRACTION else _BLOCK_SIZE
        self._quiet_keys = () if rng.random() < _PUSH_FRACTION else (DIGEST_KEY,)
        self._rack_count = rng.choice([1, 1, 2, 3])
        self._forget_seconds = rng.choice([15.0, 86_400.0])
        period_seconds = self.swarm.repair_period_seconds
        self._schedule = SchedulerSettings(
            enabled=bool(period_seconds),
            period_seconds=period_seconds or 1.0,
        )

    def add_machine(self) -> ShardedMachine:
        """Add a machine without starting a node on it."""
        number = len(self.machines) + 1
        self.log(f"adding machine {number} with replication factor {self.replication_factor}")
        directory = self._directory / str(number)
        directory.mkdir()
        rng = self.create_rng(f"machine {number}")
        settings = {
            "cluster_name": "simulation",
            "interval_seconds": 2.0,
            "join_timeout_seconds": 6.0,
            "forget_seconds": self._forget_seconds,
            "quiet_keys": (*self._quiet_keys, JOINING_KEY),
            "rack": f"rack{rng.randrange(self._rack_count)}",
        }
        machine = ShardedMachine(
            number,
            self.network,
            directory,
            rng,
            settings,
            oracle=self.oracle,
            replication_factor=self.replication_factor,
            schedule=self._schedule,
        )
        machine.clock.offset_seconds = rng.uniform(-1.0, 1.0) * self.swarm.clock_skew_seconds
        self.machines.append(machine)
        self.hosts.append(machine)
        return machine

    @property
    def members(self) -> list[ShardedMachine]:
        """The machines that belong to the cluster or are about to join it, whether they are up or down."""
        return [machine for machine in self.hosts if machine not in self.retired and not machine.disk.is_lost]

    # -- nodes -------------------------------------------------------------------------------------------------------

    async def revive(self, machine: Machine) -> None:
        """Start a node, and retry until it runs, it turns out to have been removed, or the machine is retired."""
        assert isinstance(machine, ShardedMachine)
        failure_count = 0
        while machine.node is None and machine not in self.retired:
            # A node that is its own seed starts even if it reaches nobody, and may then create a second cluster.
            is_seed = machine.disk.roster.members or self.is_seed(machine) or failure_count >= _REPLACE_ATTEMPTS
            seeds = [other.endpoint for other in self.members if other is not machine]
            machine.settings["seeds"] = (*seeds, *([machine.endpoint] if is_seed and not machine.replaces else []))
            if (error := await self._start(machine)) is None:
                return
            self.log(f"{machine.endpoint} failed to start: {str(error)[:150]}")
            self.counts["start failed"] += 1
            failure_count += 1
            if machine.disk.is_lost or "was removed" in str(error) or "has left" in str(error):
                self._retire(machine)
            elif failure_count >= _REPLACE_ATTEMPTS:
                machine.replaces = None
            await asyncio.sleep(machine.rng.uniform(1.0, 4.0))

    async def _watch(self, machine: Machine) -> None:
        """Stop the process when its node has left or has been removed, and restart it if it crashed by itself."""
        assert isinstance(machine, ShardedMachine)
        node, process = machine.running, machine.process
        if node is None or process is None:
            return
        failure = await node.wait_stopped()
        if machine.node is node and process.alive:
            self.log(f"{machine.endpoint} stopped by itself: {(failure or 'it has left')[:150]}")
            self.counts["stopped by itself" if failure else "left"] += 1
            await machine.stop()
            self._retire(machine)

    def _retire(self, machine: ShardedMachine) -> None:
        disk = machine.disk
        # A backup can be restored after the node has left with a later store.
        has_left = any(
            other.host_id == disk.host_id and other.entry and other.entry.is_leaving and not any(other.states)
            for other in (disk, *self.oracle.disks)
        )
        if not (has_left or disk.is_lost or disk.host_id in self.oracle.removable):
            self.report(Violation("unexpected_stop", f"{disk.name} cannot run, although it was not removed"))
        self.oracle.lose(disk)
        if machine not in self.retired:
            self.retired.add(machine)
            self.free_endpoints.append(machine.endpoint)

    async def operate(
        self, machine: ShardedMachine, name: str, command: Callable[[ShardedNode], Coroutine[Any, Any, object]]
    ) -> bool:
        """Run an operator's ``command`` on the node of ``machine``, and return True if it succeeded."""
        node, process = machine.running, machine.process
        if node is None or process is None:
            return False
        # The task is cancelled if the node is stopped, which must not look like a cancellation of the caller.
        task = process.spawn(command(node), name)
        await asyncio.wait({task})
        try:
            result = task.result()
        except (AntiEntropyError, GossipError, KilledError, asyncio.CancelledError) as error:
            self.log(f"{name} on {machine.endpoint} failed: {str(error)[:200]}")
            return False
        except Exception:
            if process.alive:
                raise
            return False
        self.log(f"{name} on {machine.endpoint}: {str(result or 'done')[:200]}")
        return result is not False

    async def repair(self, machine: ShardedMachine, options: RepairOptions) -> bool:
        """Run a repair on ``machine``, and return True if it completed."""

        async def run_repair(node: ShardedNode) -> bool:
            async with aclosing(node.repair_service.repair(node.keyspace, options)) as updates:
                last = [update async for update in updates][-1]
            if last.state is not RepairState.COMPLETED:
                raise AntiEntropyError(last.message)
            return True

        return await self.operate(machine, "repair", run_repair)

    # -- observation -------------------------------------------------------------------------------------------------

    async def wait_for_transition(self, state: PartitionState) -> Disk:
        """Return the next store in which a partition enters ``state``.

        Raises:
            FaultPhaseEndedError: The fault phase ends first.
        """
        future: asyncio.Future[Disk] = asyncio.get_running_loop().create_future()
        self._transition_waiters.append((state, future))
        while not (await asyncio.wait({future}, timeout=1.0))[0]:
            await self.hold_fault(1e-6)
        return future.result()

    def _announce_transition(self, disk: Disk, _partition: int, state: PartitionState) -> None:
        for waiter in self._transition_waiters:
            if waiter[0] == state:
                self._transition_waiters.remove(waiter)
                waiter[1].set_result(disk)
                return

    @contextmanager
    def patch_library(self) -> Iterator[None]:
        """Check the outcome of every repair, whoever starts it, place blocks, and build indexes without threads."""
        run = RepairCoordinator.run

        async def run_and_check(repair: RepairCoordinator) -> None:
            expectations = list(self._list_expectations(repair))
            tenures, on_repaired = self.oracle.list_tenures(), repair.on_repaired

            async def check_full(selections: Sequence[SelectedRange]) -> None:
                for selection in selections:
                    first, last = node_span(selection.token_range, BUCKET_LEVEL)
                    self.oracle.check_full_repair(range(first, last + 1), selection.replicas, tenures)
                if on_repaired is not None:
                    await on_repaired(selections)

            repair.on_repaired = check_full
            await run(repair)
            self.counts[f"repairs {repair.info.state.value}"] += 1
            if repair.info.state is RepairState.COMPLETED:
                for key, versions in expectations:
                    self.oracle.check_repaired(key, versions, repair.context.local_endpoint)

        @cache
        def assign_blocks(candidates: frozenset[Candidate], replication_factor: int) -> tuple[tuple[str, ...], ...]:
            owners = assign_owners(candidates, replication_factor)
            return tuple(owners[partition - partition % self._block_size] for partition in range(PARTITIONS))

        with ExitStack() as stack:
            stack.enter_context(
                patch.multiple(limits, LEASE_SECONDS=9.0, LEASE_RENEWAL_SECONDS=3.0, LEASE_WAIT_SECONDS=10.0)
            )
            # A stream that has lost a message stalls for this long, because the simulated network does not retransmit.
            stack.enter_context(patch.object(limits, "NO_PROGRESS_SECONDS_MAX", 30.0))
            stack.enter_context(patch.multiple("antientropy.core.schedule", RETRY_SECONDS=10.0, RETRY_SECONDS_MAX=20.0))
            stack.enter_context(patch("antientropy.core.roster.assign_owners", assign_blocks))
            stack.enter_context(patch.object(RepairCoordinator, "run", run_and_check))
            stack.enter_context(patch("antientropy.repair.service.Replica", SynchronousReplica))
            yield

    def _list_expectations(self, repair: RepairCoordinator) -> Iterator[tuple[bytes, dict[Disk, int]]]:
        """Yield each key that ``repair`` covers, with its version on each of its replicas."""
        disks = {machine.endpoint: machine.disk for machine in self.hosts if machine.running is not None}
        for key, partition in self.oracle.partitions.items():
            token = token_of(key)
            for selection in repair.context.ranges:
                if selection.token_range.first <= token <= selection.token_range.last:
                    replicas = [disks[endpoint] for endpoint in selection.replicas if endpoint in disks]
                    yield key, {disk: disk.get_version(key) * disk.is_holding(partition) for disk in replicas}
