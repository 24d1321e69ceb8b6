"""The simulation of one seed: a fault phase, after which a subset of the machines is healed and must converge."""

import asyncio
import gc
import logging
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from unittest.mock import patch

import xxhash

from gossiper.testing import run as run_virtual
from gossiper.testing.virtual_loop import get_running_virtual_loop
from tests.simulation.convergence import choose_core, wait_for_convergence
from tests.simulation.faults import heal, inject_faults, inject_long_pauses
from tests.simulation.jobs.scenarios import run_job_phases
from tests.simulation.leadership import run_leadership_phases
from tests.simulation.observer import observe_engines
from tests.simulation.options import Options
from tests.simulation.overload import run_overload_phases
from tests.simulation.process import ProcessRunner
from tests.simulation.replicator import ReplicatorSimulation
from tests.simulation.ring.simulation import RingSimulation
from tests.simulation.shared_map import MapSimulation
from tests.simulation.store.phases import run_store_phases
from tests.simulation.store.world import StoreWorld
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: The virtual time after the fault phase within which the run must finish.
_FINISH_TIMEOUT_SECONDS: Final = 3_600.0
#: The same for a map, a replicator or a ring, whose own deadlines grow with the time of a scan.
_ATTACHMENT_TIMEOUT_SECONDS: Final = 20_000.0
#: How long all standalone gossipers are suspended after they start, and how long they then get to reconnect.
_SUSPENDED_SECONDS: Final = 60.0
_RECONNECT_SECONDS: Final = 5.0
#: The number of allocations between two garbage collections.
_GC_THRESHOLD: Final = 50_000


@dataclass(frozen=True, slots=True)
class SeedResult:
    """The outcome of one seed."""

    violation: Violation | None
    nodes: int
    counts: dict[str, int]
    """The number of faults and operations, by kind and outcome."""
    measurements: dict[str, float]
    messages: int
    digest: str
    """A hash of the run. Identical runs have the same hash."""
    trace: tuple[str, ...]
    """The last lines of the trace."""


def run_seed(options: Options) -> SeedResult:
    """Run one seed. The same options always produce the same result."""
    if options.map or options.replicator or options.ring:
        return _run_attachment_seed(options)
    with (
        tempfile.TemporaryDirectory(prefix="simulation-") as directory,
        _disable_logging_and_fsync(),
        _collect_garbage_rarely(),
        ProcessRunner(limit_seconds=options.seconds + _FINISH_TIMEOUT_SECONDS) as runner,
    ):
        world = (StoreWorld if options.store else World)(options, Path(directory))
        with ExitStack() as stack:
            if isinstance(world, StoreWorld):
                stack.enter_context(world.patch_library())
            elif not (options.leaders or options.schedules or options.overload):
                world.observers = stack.enter_context(observe_engines(world.owners, world.network, world.report))
            try:
                runner.run(_run_until_violation(world))
            except* Violation as group:
                world.report(_get_first_violation(group))
            except* Exception:  # noqa: BLE001 - any exception from the code under test is a finding for this seed
                world.report(Violation("internal_error", traceback.format_exc(limit=-8)))
        return SeedResult(
            violation=world.violation,
            nodes=len(world.machines),
            counts=dict(sorted((world.counts + world.network.counts).items())),
            measurements=world.measurements,
            messages=sum(world.network.messages.values()),
            digest=world.digest,
            trace=tuple(world.trace),
        )


def _run_attachment_seed(options: Options) -> SeedResult:
    violation = None
    with (
        tempfile.TemporaryDirectory(prefix="simulation-") as directory,
        _disable_logging_and_fsync(),
        _collect_garbage_rarely(),
    ):
        simulation: MapSimulation | ReplicatorSimulation | RingSimulation
        if options.map:
            simulation = MapSimulation(options.seed, Path(directory))
        elif options.ring:
            simulation = RingSimulation(options.seed)
        else:
            simulation = ReplicatorSimulation(options.seed)
        try:
            run_virtual(simulation.run(options.seconds), limit_seconds=options.seconds + _ATTACHMENT_TIMEOUT_SECONDS)
        except Violation as error:
            violation = error
        except Exception:  # noqa: BLE001 - any exception from the code under test is a finding for this seed
            violation = Violation("internal_error", traceback.format_exc(limit=-8))
    return SeedResult(
        violation=violation,
        nodes=len(simulation.machines),
        counts=dict(simulation.counts),
        measurements={},
        messages=simulation.message_count,
        digest=xxhash.xxh3_64_hexdigest("".join(simulation.trace).encode()),
        trace=tuple(simulation.trace),
    )


async def _run_until_violation(world: World) -> None:
    """Run the simulation until it finishes or an invariant is violated."""
    run_task, violation_task = (
        asyncio.create_task(_run_phases(world)),
        asyncio.create_task(world.violation_found.wait()),
    )
    await asyncio.wait({run_task, violation_task}, return_when=asyncio.FIRST_COMPLETED)
    if run_task.done():
        run_task.result()


async def _run_phases(world: World) -> None:
    for _ in range(world.swarm.nodes):
        world.add_machine()
    await asyncio.gather(*(world.revive(machine) for machine in world.machines))
    if isinstance(world, StoreWorld):
        await run_store_phases(world)
    elif world.options.leaders:
        await run_leadership_phases(world)
    elif world.options.schedules:
        await run_job_phases(world)
    elif world.options.overload:
        await run_overload_phases(world)
    else:
        await _run_state_phases(world)
    await asyncio.gather(*(machine.stop() for machine in world.machines))
    await world.network.close()
    leaked_tasks = [task.get_name() for task in asyncio.all_tasks() if task is not asyncio.current_task()]
    if len(leaked_tasks) > 2:
        world.report(Violation("leaked_task", "tasks still running after shutdown: " + ", ".join(sorted(leaked_tasks))))


async def _run_state_phases(world: World) -> None:
    # Members that have just started get longer timeouts, which would hide the ordinary ones.
    get_running_virtual_loop().stall(_SUSPENDED_SECONDS)
    await asyncio.sleep(_RECONNECT_SECONDS)
    await inject_long_pauses(world)
    await inject_faults(world, world.options.seconds)
    core = choose_core(world, world.create_rng("core"))
    await heal(world, core)
    await wait_for_convergence(world, core)


def _get_first_violation(group: BaseExceptionGroup[Violation]) -> Violation:
    first = group.exceptions[0]
    return _get_first_violation(first) if isinstance(first, BaseExceptionGroup) else first


@contextmanager
def _collect_garbage_rarely() -> Iterator[None]:
    """Save CPU time, because a run allocates many short-lived objects."""
    thresholds = gc.get_threshold()
    gc.set_threshold(_GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@contextmanager
def _disable_logging_and_fsync() -> Iterator[None]:
    """Disable logging, and skip fsync so that the run does not wait for the real disk."""
    logger = logging.getLogger()
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        with patch("os.fsync", lambda _descriptor: None):
            yield
    finally:
        logger.setLevel(level)
