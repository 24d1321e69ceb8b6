"""The checks after the faults have ended for a core of machines: all must have the same view, and a true one.

Healing everything would hide what goes wrong for ever while something is broken. So the rest of the cluster stays as it
is: crashed, paused, cut off both ways or one way. The core has to agree all the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Final

from gossiper.core.application_states import ApplicationState
from gossiper.core.engine import GossipEngine
from gossiper.core.messages import VersionedValue
from gossiper.core.table import LIVENESS, NO_EXPIRY, LivenessCode
from tests.simulation.machine import Machine
from tests.simulation.violation import Violation
from tests.simulation.world import World

#: Rounds within which everybody in the core knows what its owners had said, and holds all of it alive.
AGREE_ROUNDS_MAX: Final = 20
#: Rounds within which nobody in the core holds a silent node alive, and all is equal.
REST_ROUNDS_MAX: Final = 100
#: Rounds for which the core then has to stay as it is.
STAY_ROUNDS: Final = 5


def choose_core(world: World, rng: Random) -> list[Machine]:
    """At least half of the machines, among them a seed: without one, who has a new address finds nobody."""
    machines = [machine for machine in world.machines if machine not in world.retired]
    if world.options.store:
        return machines
    seed = rng.choice([machine for machine in machines if world.is_seed(machine)])
    others = [machine for machine in machines if machine is not seed]
    return [seed, *rng.sample(others, rng.randint(len(machines) // 2, len(others)))]


async def come_to_rest(world: World, core: list[Machine]) -> None:
    """Look at the core once per round until it agrees and goes on agreeing.

    In time, everybody knows what the owners had said when the faults ended. Then everything has to be equal for a
    while; values that expire may delay that.

    Raises:
        Violation: it does not.
    """
    await asyncio.sleep(2.0)
    engines = [_engine(world, machine) for machine in core]
    wanted = {engine.config.endpoint: (engine.generation, engine.local.states_version) for engine in engines}
    since = 0
    for number in range(1, REST_ROUNDS_MAX + 1):
        await asyncio.sleep(1.0)
        engines = [_engine(world, machine) for machine in core]
        behind = next(_behind(engines, wanted), None)
        if behind is not None and number >= AGREE_ROUNDS_MAX:
            raise Violation(*behind)
        unequal = behind or next(_unequal(engines), None) or next(_silent_but_alive(world, engines), None)
        since = since + 1 if unequal is None else 0
        if since == STAY_ROUNDS:
            world.tell(f"at rest after {number} rounds")
            return
    raise Violation(*(unequal or ("never_at_rest", "the core goes on changing")))


Difference = tuple[str, str]
"""The invariant that it breaks, and where."""


def _engine(world: World, machine: Machine) -> GossipEngine:
    observer = world.observers.get(machine.endpoint)
    if machine.node is None or observer is None or observer.engine.stopped:
        raise Violation("core_not_running", machine.endpoint)
    return observer.engine


def _behind(engines: list[GossipEngine], wanted: dict[str, tuple[int, int]]) -> Iterator[Difference]:
    """Who does not know the others as far as ``wanted`` says, or does not hold them alive."""
    for engine in engines:
        table, observer = engine.state.table, engine.config.endpoint
        for endpoint, mark in wanted.items():
            slot = table.find_slot(endpoint)
            known = (0, 0) if slot is None else (int(table.generation[slot]), int(table.states_version[slot]))
            if slot is None or known < mark:
                yield "core_unknown", f"{observer} knows {known} of {endpoint}, not {mark}"
            elif endpoint != observer and table.liveness[slot] != LivenessCode.ALIVE:
                yield "core_not_alive", f"{observer} holds {endpoint} {LIVENESS[table.liveness[slot]]}"


def _unequal(engines: list[GossipEngine]) -> Iterator[Difference]:
    """Endpoints of which the first engine and another one do not hold the same."""
    first, *others = (_view(engine) for engine in engines)
    for engine, view in zip(engines[1:], others, strict=True):
        for endpoint in sorted(first.keys() | view.keys()):
            if first.get(endpoint) != view.get(endpoint):
                names = f"{engines[0].config.endpoint} and {engine.config.endpoint}"
                yield "unequal", f"{names} do not know the same of {endpoint}"


def _view(engine: GossipEngine) -> dict[str, tuple[int, int, dict[str, VersionedValue]]]:
    """Generation, version and values of each endpoint, without deletions: an engine may keep them for longer."""
    table = engine.state.table
    return {
        table.get_endpoint(slot): (
            int(table.generation[slot]),
            int(table.states_version[slot]),
            {
                key: value
                for key, value in table.states[slot].items()
                # Of a member that is gone for good, a restart keeps little.
                if not value.deleted and (table.expire_ms[slot] == NO_EXPIRY or key == ApplicationState.STATUS)
            },
        )
        for slot in table.used_slots().tolist()
        if table.generation[slot]
    }


def _silent_but_alive(world: World, engines: list[GossipEngine]) -> Iterator[Difference]:
    """Whom a core node holds alive although nothing runs there."""
    running = {machine.endpoint for machine in world.machines if machine.node is not None and not machine.paused}
    for engine in engines:
        for slot in engine.state.live_slots().tolist():
            endpoint = engine.state.table.get_endpoint(slot)
            if endpoint not in running:
                yield "silent_but_alive", f"{engine.config.endpoint} holds {endpoint} alive"
