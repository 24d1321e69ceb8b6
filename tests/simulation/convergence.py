"""Convergence checks for the core, the subset of machines that is healed after the fault phase.

All core machines must reach the same, correct view. Healing the entire cluster would hide bugs that persist only while
something is broken, so the other machines stay crashed, paused or partitioned in one or both directions.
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

#: The number of rounds within which every core node must learn the state of the others and consider them alive.
AGREEMENT_ROUNDS_MAX: Final = 20
#: The number of rounds within which all views must be equal, and no core node may consider a silent node alive.
CONVERGENCE_ROUNDS_MAX: Final = 100
#: The number of consecutive rounds for which the core must stay converged.
STABLE_ROUNDS: Final = 5


def choose_core(world: World, rng: Random) -> list[Machine]:
    """Choose the core: the machines to heal after the fault phase.

    The core has at least half of the machines. It includes a seed, which a node with a new address needs to find peers.
    """
    machines = [machine for machine in world.machines if machine not in world.retired]
    if world.options.store:
        return machines
    seed = rng.choice([machine for machine in machines if world.is_seed(machine)])
    others = [machine for machine in machines if machine is not seed]
    return [seed, *rng.sample(others, rng.randint(len(machines) // 2, len(others)))]


async def wait_for_convergence(world: World, core: list[Machine]) -> None:
    """Check the healed machines in ``core`` once per round until they have converged and stay converged.

    Within ``AGREEMENT_ROUNDS_MAX`` rounds, every node must know what the others had published when the faults stopped.
    All views must then stay equal for ``STABLE_ROUNDS`` rounds. This can take longer if values are still expiring.

    Raises:
        Violation: If the machines do not converge in time.
    """
    await asyncio.sleep(2.0)
    engines = [_get_engine(world, machine) for machine in core]
    target_versions = {engine.config.endpoint: (engine.generation, engine.local.states_version) for engine in engines}
    stable_rounds = 0
    for round_number in range(1, CONVERGENCE_ROUNDS_MAX + 1):
        await asyncio.sleep(1.0)
        engines = [_get_engine(world, machine) for machine in core]
        lag = next(_find_lagging_peers(engines, target_versions), None)
        if lag is not None and round_number >= AGREEMENT_ROUNDS_MAX:
            raise Violation(*lag)
        difference = (
            lag or next(_find_unequal_views(engines), None) or next(_find_silent_live_peers(world, engines), None)
        )
        stable_rounds = stable_rounds + 1 if difference is None else 0
        if stable_rounds == STABLE_ROUNDS:
            world.log(f"converged after {round_number} rounds")
            return
    raise Violation(*(difference or ("core_not_stable", "the views of the core nodes did not stabilize")))


Difference = tuple[str, str]
"""The name of a violated invariant, and a description of the violation."""


def _get_engine(world: World, machine: Machine) -> GossipEngine:
    observer = world.observers.get(machine.endpoint)
    if machine.node is None or observer is None or observer.engine.stopped:
        raise Violation("core_not_running", f"{machine.endpoint} is not gossiping after it was healed")
    return observer.engine


def _find_lagging_peers(
    engines: list[GossipEngine], target_versions: dict[str, tuple[int, int]]
) -> Iterator[Difference]:
    """Yield a difference for each peer that an engine considers down or knows only at an outdated version."""
    for engine in engines:
        table, observer = engine.state.table, engine.config.endpoint
        for endpoint, target_version in target_versions.items():
            slot = table.find_slot(endpoint)
            known_version = (0, 0) if slot is None else (int(table.generation[slot]), int(table.states_version[slot]))
            if slot is None or known_version < target_version:
                yield (
                    "core_state_outdated",
                    f"{observer} has {endpoint} at (generation, version) {known_version}, expected {target_version}",
                )
            elif endpoint != observer and table.liveness[slot] != LivenessCode.ALIVE:
                yield "core_not_alive", f"{observer} considers {endpoint} {LIVENESS[table.liveness[slot]]}"


def _find_unequal_views(engines: list[GossipEngine]) -> Iterator[Difference]:
    """Yield a difference for each endpoint on which the first engine and another engine disagree."""
    first, *others = (_get_view(engine) for engine in engines)
    for engine, view in zip(engines[1:], others, strict=True):
        for endpoint in sorted(first.keys() | view.keys()):
            if first.get(endpoint) != view.get(endpoint):
                names = f"{engines[0].config.endpoint} and {engine.config.endpoint}"
                yield "views_differ", f"{names} disagree about {endpoint}"


def _get_view(engine: GossipEngine) -> dict[str, tuple[int, int, dict[str, VersionedValue]]]:
    """Return each endpoint's generation, version and values. Tombstones are omitted, because purge times vary."""
    table = engine.state.table
    return {
        table.get_endpoint(slot): (
            int(table.generation[slot]),
            int(table.states_version[slot]),
            {
                key: value
                for key, value in table.states[slot].items()
                # A restart preserves only a few values of a member that has left or was removed.
                if not value.deleted and (table.expire_ms[slot] == NO_EXPIRY or key == ApplicationState.STATUS)
            },
        )
        for slot in table.used_slots().tolist()
        if table.generation[slot]
    }


def _find_silent_live_peers(world: World, engines: list[GossipEngine]) -> Iterator[Difference]:
    """Yield a difference for each endpoint that a healed node considers alive although it is stopped or paused."""
    running_endpoints = {
        machine.endpoint for machine in world.machines if machine.node is not None and not machine.paused
    }
    for engine in engines:
        for slot in engine.state.live_slots().tolist():
            endpoint = engine.state.table.get_endpoint(slot)
            if endpoint not in running_endpoints:
                yield "silent_but_alive", f"{engine.config.endpoint} considers the silent node {endpoint} alive"
