"""Compact digests: whatever two nodes know, they give the same result as the plain form, and cost no more."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace
from random import Random

from compact_pairs import NOW, WALL, A, B, make_engine, run_exchange, build_first_syn, make_endpoint, push_states, get_known_states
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
class Life:
    """What an endpoint published in one generation: (version, key, value), ascending."""

    generation: int
    interval_ms: int
    ticks: int
    published: tuple[tuple[int, str, str], ...]

    def view(self, ticks: int) -> EndpointState | None:
        """What somebody knows who heard the heartbeat ``ticks``."""
        ticks = max(1, min(ticks, self.ticks))
        known = [entry for entry in self.published if entry[0] >> 4 <= ticks]
        values = {key: VersionedValue(version, value) for version, key, value in known}
        return None if not known else self.state(ticks, known[-1][0], values)

    def state(self, ticks: int, version: int, values: dict[str, VersionedValue]) -> EndpointState:
        endpoint = ""
        return EndpointState(endpoint, self.generation, self.interval_ms, ticks, 0, version, tuple(values.items()))


def life(rng: Random, number: int) -> Life:
    """Of any age; its clock may have been wrong by years when it began."""
    age = rng.choice((3, 12, 20, 40, 100, 1000, 10 * DAY))
    wrong = rng.choice((0, 0, 0, 0, 0, 3, -3, 300, -3600, -10 * 365 * DAY, DAY - 5))
    interval_ms = rng.choice((1000, 1000, 1000, 1000, 500, 3000))
    ticks = max(1, age * 1000 // interval_ms)
    at = sorted({1} | {max(1, ticks - rng.choice((0, 1, 2, 5, 9, 14, 30, 200))) for _ in range(rng.randrange(4))})
    texts = [("STATUS", "NORMAL"), ("HOST_ID", f"22222222-8b86-4d01-b42d-{number:012}"), ("CAPABILITIES", CAPABILITIES)]
    published = [(version_of(1, 0), key, value) for key, value in texts]
    published += [(version_of(tick, counter), f"key{rng.randrange(3)}", f"{tick}") for tick in at for counter in (1, 2)]
    return Life(int(WALL) - age + wrong, interval_ms, ticks, tuple(published))


def lives(rng: Random, number: int) -> list[Life]:
    """One or two incarnations, the second as a rule recent."""
    first = life(rng, number)
    if rng.random() < 0.8:
        return [first]
    second = life(rng, number)
    if second.generation <= first.generation:
        second = replace(second, generation=first.generation + rng.choice((2, 5, 1000)))
    return [first, second] if second.generation < WALL + DAY else [first]


def know(rng: Random, node: GossipEngine, world: dict[str, list[Life]]) -> None:
    """Let a node hear of most of the world, up to some time of each."""
    for endpoint, story in world.items():
        if endpoint == node.config.endpoint or rng.random() < 0.05:
            continue
        chosen = story[-1] if rng.random() < 0.8 else story[0]
        seen: list[EndpointState] = []
        for one in story[: story.index(chosen) + 1]:
            lag = rng.choice((0, 0, 1, 2, 3, 5, 9, 15, 40, 150, 3000))
            if one is chosen or rng.random() < 0.7:
                seen += [state for late in (lag + 6, lag) if (state := one.view(one.ticks - late)) is not None]
        push_states(node, [replace(state, endpoint=endpoint) for state in seen])
        slot = node.state.table.find_slot(endpoint)
        if slot is not None:
            node.state.table.set_liveness(slot, rng.choice((LivenessCode.ALIVE, LivenessCode.ALIVE, LivenessCode.DOWN)))


def pair(rng: Random, size: int) -> tuple[GossipEngine, GossipEngine]:
    """Two nodes that know each other, and different parts of a world."""
    world = {make_endpoint(number): lives(rng, number) for number in range(size)}
    nodes = make_engine(A, age_seconds=rng.choice((5, 1000))), make_engine(B, age_seconds=rng.choice((5, 1000)))
    for node in nodes:
        node.handle(RoundDue(), NOW)
        know(rng, node, world)
    states = [node.state.table for node in nodes]
    for node, table, slot in ((nodes[0], states[1], nodes[1].state.local_slot), (nodes[1], states[0], 0)):
        if rng.random() < 0.9 or node is nodes[0]:
            values = tuple(table.states[slot].items())
            version, generation = int(table.states_version[slot]), int(table.generation[slot])
            heartbeat = max(1, int(table.heartbeat[slot]) - rng.randrange(5))
            push_states(node, [EndpointState(table.get_endpoint(slot), generation, 1000, heartbeat, 0, version, values)])
    return nodes


@settings(max_examples=30, deadline=None)
@given(rng=st.randoms(use_true_random=False), size=st.integers(0, 90))
def test_any_two_views_give_the_same_result_as_plain_digests(rng: Random, size: int) -> None:
    one, other = pair(rng, size)
    plain_one, plain_other = copy.deepcopy((one, other))
    run_exchange(plain_one, plain_other, syn=build_first_syn(plain_one, plain=True))
    run_exchange(one, other)
    assert get_known_states(one) == get_known_states(plain_one)
    assert get_known_states(other) == get_known_states(plain_other)
