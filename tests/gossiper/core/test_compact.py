"""Property test that compact digests produce the same result as plain digests for any two views."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace
from random import Random

import pytest
from compact_pairs import (
    NOW,
    WALL,
    A,
    B,
    build_first_syn,
    get_known_states,
    make_endpoint,
    make_engine,
    push_states,
    run_exchange,
)
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st

from gossiper.core.effects import RoundDue
from gossiper.core.engine import CAPABILITIES, GossipEngine
from gossiper.core.messages import (
    EndpointState,
    VersionedValue,
)
from gossiper.core.table import LivenessCode
from gossiper.core.versions import version_of

DAY = 86_400


@dataclass(frozen=True)
class Incarnation:
    """One generation of an endpoint. ``history`` holds its (version, key, value) updates in ascending order."""

    generation: int
    interval_ms: int
    ticks: int
    history: tuple[tuple[int, str, str], ...]

    def get_state_at(self, ticks: int) -> EndpointState | None:
        """Return the state as seen by a node that has received heartbeats up to ``ticks``."""
        ticks = max(1, min(ticks, self.ticks))
        entries = [entry for entry in self.history if entry[0] >> 4 <= ticks]
        values = {key: VersionedValue(version, value) for version, key, value in entries}
        return None if not entries else self.build_state(ticks, entries[-1][0], values)

    def build_state(self, ticks: int, version: int, values: dict[str, VersionedValue]) -> EndpointState:
        endpoint = ""
        return EndpointState(endpoint, self.generation, self.interval_ms, ticks, 0, version, tuple(values.items()))


def make_incarnation(rng: Random, number: int) -> Incarnation:
    """Return an incarnation of random age, whose clock may have been off by years when it started."""
    age = rng.choice((3, 12, 20, 40, 100, 1000, 10 * DAY))
    clock_error = rng.choice((0, 0, 0, 0, 0, 3, -3, 300, -3600, -10 * 365 * DAY, DAY - 5))
    interval_ms = rng.choice((1000, 1000, 1000, 1000, 500, 3000))
    ticks = max(1, age * 1000 // interval_ms)
    update_ticks = sorted(
        {1} | {max(1, ticks - rng.choice((0, 1, 2, 5, 9, 14, 30, 200))) for _ in range(rng.randrange(4))}
    )
    initial_values = [
        ("STATUS", "NORMAL"),
        ("HOST_ID", f"22222222-8b86-4d01-b42d-{number:012}"),
        ("CAPABILITIES", CAPABILITIES),
    ]
    history = [(version_of(1, 0), key, value) for key, value in initial_values]
    history += [
        (version_of(tick, counter), f"key{rng.randrange(3)}", f"{tick}") for tick in update_ticks for counter in (1, 2)
    ]
    return Incarnation(int(WALL) - age + clock_error, interval_ms, ticks, tuple(history))


def make_incarnations(rng: Random, number: int) -> list[Incarnation]:
    """Return one or two incarnations of an endpoint, in ascending order of generation."""
    first = make_incarnation(rng, number)
    if rng.random() < 0.8:
        return [first]
    second = make_incarnation(rng, number)
    if second.generation <= first.generation:
        second = replace(second, generation=first.generation + rng.choice((2, 5, 1000)))
    return [first, second] if second.generation < WALL + DAY else [first]


def populate_view(rng: Random, node: GossipEngine, histories: dict[str, list[Incarnation]]) -> None:
    """Send ``node`` the states of most endpoints, each with a random lag."""
    for endpoint, incarnations in histories.items():
        if endpoint == node.config.endpoint or rng.random() < 0.05:
            continue
        chosen = incarnations[-1] if rng.random() < 0.8 else incarnations[0]
        states: list[EndpointState] = []
        for incarnation in incarnations[: incarnations.index(chosen) + 1]:
            lag = rng.choice((0, 0, 1, 2, 3, 5, 9, 15, 40, 150, 3000))
            if incarnation is chosen or rng.random() < 0.7:
                states += [
                    state
                    for delay in (lag + 6, lag)
                    if (state := incarnation.get_state_at(incarnation.ticks - delay)) is not None
                ]
        push_states(node, [replace(state, endpoint=endpoint) for state in states])
        slot = node.state.table.find_slot(endpoint)
        if slot is not None:
            node.state.table.set_liveness(slot, rng.choice((LivenessCode.ALIVE, LivenessCode.ALIVE, LivenessCode.DOWN)))


def make_random_pair(rng: Random, size: int) -> tuple[GossipEngine, GossipEngine]:
    """Return two engines with different partial views of ``size`` endpoints. The first always knows the second."""
    histories = {make_endpoint(number): make_incarnations(rng, number) for number in range(size)}
    nodes = make_engine(A, age_seconds=rng.choice((5, 1000))), make_engine(B, age_seconds=rng.choice((5, 1000)))
    for node in nodes:
        node.handle(RoundDue(), NOW)
        populate_view(rng, node, histories)
    tables = [node.state.table for node in nodes]
    for node, table, slot in ((nodes[0], tables[1], nodes[1].state.local_slot), (nodes[1], tables[0], 0)):
        if rng.random() < 0.9 or node is nodes[0]:
            values = tuple(table.states[slot].items())
            version, generation = int(table.states_version[slot]), int(table.generation[slot])
            heartbeat = max(1, int(table.heartbeat[slot]) - rng.randrange(5))
            push_states(
                node, [EndpointState(table.get_endpoint(slot), generation, 1000, heartbeat, 0, version, values)]
            )
    return nodes


@pytest.mark.slow
@settings(max_examples=scale_for_soak(12), deadline=None)
@given(rng=st.randoms(use_true_random=False), size=st.integers(0, 90))
def test_compact_and_plain_digests_give_same_result(rng: Random, size: int) -> None:
    initiator, responder = make_random_pair(rng, size)
    plain_initiator, plain_responder = copy.deepcopy((initiator, responder))
    run_exchange(plain_initiator, plain_responder, syn=build_first_syn(plain_initiator, plain=True))
    run_exchange(initiator, responder)
    assert get_known_states(initiator) == get_known_states(plain_initiator)
    assert get_known_states(responder) == get_known_states(plain_responder)
