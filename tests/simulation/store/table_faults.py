"""The faults of an application's table: outside edits, lost commits, bad rows, and a table that takes no row.

The damage stays within what the store promises: one table is damaged at a time, while every row has another replica.

bad_row_blamed_wrongly
    In a healthy cluster, a row that a column refuses or converts fails with ``row_rejected``, and no member becomes
    unready. It is not in the history, so no read may return it. A write that runs as an update fails with
    ``outcome_unknown`` instead. It is in the history, because the next update of its round may read and replace it.
broken_table_ready
    A member whose table has refused to save its own rows is not ready.
not_restored
    A damaged row gets its content back without an operator, if another complete replica has it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Final

from antientropy.sharding.core.ballots import find_promise_key
from antientropy.sharding.core.roster import PartitionState
from antientropy.sharding.errors import RequestError
from gossiper.testing.virtual_loop import get_running_virtual_loop
from tests.simulation.process import KilledError
from tests.simulation.store.database import CONVERTED_VALUE, REFUSED_VALUE, to_fields
from tests.simulation.store.history import Operation
from tests.simulation.store.machine import StoreMachine
from tests.simulation.store.world import StoreWorld
from tests.simulation.violation import Violation

FOREIGN_KEY: Final = b"alien"
#: The time in which a member must report a failure. It reports once in each gossip interval.
_REPORT_SECONDS: Final = 3.0


def _list_failing(world: StoreWorld) -> set[StoreMachine]:
    return {each for each in world.hosts if each.member and "failing" in (each.member.not_ready_reason() or "")}


async def bad_row(world: StoreWorld, machine: StoreMachine, rng: Random, _seconds: float) -> None:
    """Write a value that the tables refuse or convert, or a key that they shorten to another one."""
    node, process, key = machine.running, machine.process, rng.choice(world.keys)
    if node is None or process is None or machine.paused:
        return
    long_key = max(rng.sample(world.keys, len(world.keys)), key=len) + b"x"
    changes = rng.choice([{key: CONVERTED_VALUE}, {key: REFUSED_VALUE}, {long_key: b"under a shortened key"}])
    healthy_since, was_failing = world.healthy_since if node.roster.created_at else None, _list_failing(world)
    history = world.histories[key] if world.updates and key in changes else []
    history.append(operation := Operation(True, changes.get(key), get_running_virtual_loop().elapsed_seconds))
    try:
        await process.run(node.write(changes))
    except KilledError:
        return
    except RequestError as error:
        reason = error.reason
    else:
        return  # A concurrent write has replaced it before any table saw it.
    expected_reasons = {"row_rejected", "stopping"}
    if reason != "outcome_unknown":
        history.remove(operation)
    elif key in changes and any(find_promise_key(key) in each.disk.received for each in world.hosts):
        expected_reasons.add(reason)
    world.counts[f"bad rows that failed with {reason}"] += 1
    await world.hold_fault(_REPORT_SECONDS)
    if healthy_since is not None and healthy_since == world.healthy_since:
        failing = sorted(each.endpoint for each in _list_failing(world) - was_failing)
        if failing or reason not in expected_reasons:
            raise Violation("bad_row_blamed_wrongly", f"{changes} failed with {reason}, and {failing} are not ready")


async def broken_table(world: StoreWorld, machine: StoreMachine, _rng: Random, seconds: float) -> None:
    """Make every ``save`` fail, as a new column does, while everything else works."""
    if machine.refused_own_rows is not None:
        return
    machine.refused_own_rows, process, failing_seconds = 0, machine.process, 0.0
    for _ in range(int(2 * (seconds + _REPORT_SECONDS))):
        await world.hold_fault(0.5)
        member, rows = machine.member, machine.disk.rows
        is_prompt = machine.process is process and not (machine.paused or machine.slow_disk_seconds)
        has_failed = machine.refused_own_rows and rows and not machine.disk.damage
        failing_seconds = failing_seconds + 0.5 if member and is_prompt and has_failed else 0.0
        if member and failing_seconds > _REPORT_SECONDS:
            world.counts["checks of a broken table"] += 1
            if not member.not_ready_reason():
                raise Violation("broken_table_ready", f"{machine.disk.name} takes no row, but is ready")
    machine.refused_own_rows = None


@asynccontextmanager
async def _damage(world: StoreWorld, machine: StoreMachine) -> AsyncIterator[bool]:
    """Yield whether the table may be damaged, and then keep other losses away until it is whole again."""
    async with world.loss_lock, world.factor_lock:
        await world.hold_fault(1e-6)
        is_redundant = min(world.oracle.factors) == max(world.oracle.factors) > 1 and world.oracle.is_fully_replicated()
        yield (
            is_redundant
            and machine in world.members
            and not any(each.disk.is_lost and each.running for each in world.hosts)
        )
        while machine.disk.damage or not world.oracle.is_fully_replicated():
            await world.hold_fault(0.5)


async def _revive_later(world: StoreWorld, machine: StoreMachine) -> None:
    await asyncio.sleep(machine.rng.uniform(1.0, 12.0))
    await world.revive(machine)


async def outside_edit(world: StoreWorld, machine: StoreMachine, rng: Random, _seconds: float) -> None:
    """Change, delete or insert rows behind the back of the node, which often restarts before its peers."""
    while not machine.disk.rows:
        await world.hold_fault(0.2)
    async with _damage(world, machine) as may_damage:
        disk = machine.disk
        if not (may_damage and disk.rows):
            return
        for key in rng.sample(sorted(disk.rows), rng.randint(1, len(disk.rows))):
            version = disk.rows[key].version
            disk.damage[key] = rng.choice([None, (key, version, b"edited"), (key, version, 0.5)])
        if rng.random() < 0.3:
            disk.damage[FOREIGN_KEY] = FOREIGN_KEY, 1, b"inserted"
        disk.undo_log.clear()
        world.oracle.record_fault(disk, "outside edits")
        if rng.random() < 0.5 and machine.running:
            world.counts["restarts with a changed table"] += 1
            others = [each for each in world.members if each is not machine and rng.random() < 0.5]
            await asyncio.gather(*(each.crash() for each in (machine, *others)))
            await asyncio.gather(world.revive(machine), *(_revive_later(world, each) for each in others))


async def lost_commits(world: StoreWorld, machine: StoreMachine, rng: Random, _seconds: float) -> None:
    """Undo the last transactions of the database while the node runs, as a failover does."""
    async with _damage(world, machine) as may_damage:
        disk = machine.disk
        while may_damage and not disk.undo_log and machine.disk is disk:
            await world.hold_fault(0.1)
        is_redundant = machine in world.members and world.oracle.is_fully_replicated()
        if not (may_damage and is_redundant and machine.running and machine.disk is disk):
            return
        for undo in reversed(disk.undo_log[-rng.randint(1, 5) :]):
            undo()
        disk.undo_log.clear()
        disk.damage = {key: row for key, row in disk.damage.items() if row != to_fields(disk.rows.get(key))}
        world.oracle.record_fault(disk, "lost commits")


def list_unrestorable_keys(world: StoreWorld, machine: StoreMachine) -> list[bytes]:
    """Return the keys whose last row no other complete replica has. That row belongs to a write that has failed."""
    disk, others = machine.disk, [each.disk for each in world.members if each is not machine]
    return [
        key
        for key in sorted(disk.rows)
        if not any(
            other.get_state(key) == PartitionState.COMPLETE and other.get_version(key) >= disk.rows[key].version
            for other in others
        )
    ]


def find_damage(world: StoreWorld) -> str:
    """Return a description of the tables that are still damaged, or an empty string."""
    return "; ".join(f"{each.disk.name} has {each.disk.damage}" for each in world.members if each.disk.damage)
