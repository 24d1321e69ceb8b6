"""The settings of a seed whose clients update keys, and the hook by which the oracle learns of the ballots."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from random import Random
from typing import Any, Final
from unittest.mock import patch

from antientropy import Row
from antientropy.sharding.coordinator import Coordinator
from antientropy.sharding.updates import Updater
from tests.simulation.options import Options
from tests.simulation.store.oracle import Oracle

#: The length of the longest key of a promise, which a table's column must hold.
PROMISE_KEY_BYTES_MAX: Final = 21
_LATE_START_FRACTION: Final = 0.5
_TURNS_FRACTION: Final = 0.6


@dataclass(frozen=True, slots=True)
class UpdatePlan:
    """The way in which the clients of one seed update keys."""

    start_seconds: float
    """The time for which the clients send only other requests."""
    has_turns: bool
    """False if every member gets its turn immediately. Turns hide most races, and safety must not depend on them."""


def draw_update_plan(options: Options, rng: Random) -> UpdatePlan | None:
    """Return None for a seed without updates. Seeds alternate in pairs, because odd ones have other faults."""
    if not (options.seed % 4 >= 2 if options.updates is None else options.updates):
        return None
    start_seconds = rng.uniform(0.2, 0.8) * options.seconds if rng.random() < _LATE_START_FRACTION else 0.0
    return UpdatePlan(start_seconds, has_turns=rng.random() < _TURNS_FRACTION)


@contextmanager
def observe_updates(plan: UpdatePlan | None, oracle: Oracle) -> Iterator[None]:
    """Report each round that succeeds to ``oracle``, because an update does not return its version to the client."""
    run_round = Updater._run_round

    async def run_observed_round(updater: Updater, key: bytes, functions: Any) -> list[Row | Exception]:
        previous_version, factor = oracle.acknowledged.get(key), min(oracle.factors)
        outcomes = await run_round(updater, key, functions)
        rows = [outcome for outcome in outcomes if isinstance(outcome, Row)]
        if rows and previous_version is not None:
            oracle.acknowledge_ballot(key, rows[0].version, previous_version, factor)
        return outcomes

    async def grant_turn(*_: object) -> bool:
        return True

    with ExitStack() as stack:
        if plan is not None:
            stack.enter_context(patch.object(Updater, "_run_round", run_observed_round))
            if not plan.has_turns:
                stack.enter_context(patch.object(Coordinator, "ask_for_turn", grant_turn))
        yield
