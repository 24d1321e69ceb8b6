"""Tests that the overlay follows its rings, and that it is a sparse graph with short paths."""

from __future__ import annotations

from collections import Counter
from random import Random

import numpy as np
import pytest
from state_driver import LOCAL, EngineDriver, list_peers
from xxhash import xxh3_128_intdigest

from gossiper.core.overlay import find_adjacent
from gossiper.core.table import EndpointTable

Graph = dict[int, list[int]]


def walk_rings(endpoint: str, others: list[str], count: int, *, backward: bool = False) -> list[str]:
    """Return the adjacent endpoints by sorting each ring, using only Python integers."""

    def locate(name: str, ring: int) -> int:
        high, low = divmod(xxh3_128_intdigest(name.encode()), 2**64)
        return (high + ring * low) % 2**64

    chosen: list[str] = []
    for ring in range(min(count, len(others))):
        order = [
            name for _, name in sorted(((locate(name, ring), name) for name in (endpoint, *others)), reverse=backward)
        ]
        start = order.index(endpoint)
        chosen.append(next(name for name in order[start + 1 :] + order[:start] if name not in chosen))
    return chosen


def build_table(size: int) -> EndpointTable:
    table = EndpointTable()
    for endpoint in list_peers(size):
        table.add(endpoint)
    return table


def build_graph(table: EndpointTable, slots: list[int]) -> Graph:
    candidates = np.array(slots, dtype=np.intp)
    return {slot: find_adjacent(table, slot, candidates, 4, backward=False) for slot in slots}


def measure_reach(graph: Graph, origin: int) -> tuple[int, int]:
    """Return the number of nodes of `graph` that a flood from `origin` reaches, and its number of hops."""
    reached, frontier, hops = {origin}, {origin}, 0
    while frontier := {peer for node in frontier for peer in graph[node] if peer in graph} - reached:
        reached |= frontier
        hops += 1
    return len(reached), hops


@pytest.mark.parametrize("backward", [False, True])
@pytest.mark.parametrize(("size", "count"), [(1, 4), (2, 4), (5, 4), (40, 1), (40, 4), (12, 32)])
def test_adjacent_members_match_sorted_rings(size: int, count: int, *, backward: bool) -> None:
    table, endpoints = build_table(size), list_peers(size)
    for slot, endpoint in enumerate(endpoints):
        slots = find_adjacent(table, slot, table.used_slots(), count, backward=backward)
        others = [other for other in endpoints if other != endpoint]
        assert list(map(table.get_endpoint, slots)) == walk_rings(endpoint, others, count, backward=backward)


@pytest.mark.parametrize("survivor_count", [1000, 500])
def test_large_overlay_is_connected_with_bounded_degrees_and_short_paths(survivor_count: int) -> None:
    slots = Random(1).sample(range(1000), survivor_count)
    graph = build_graph(build_table(1000), slots)
    in_degrees = Counter(peer for peers in graph.values() for peer in peers)
    assert all(2 <= in_degrees[slot] <= 6 for slot in slots)
    for origin in slots[:100]:
        reached_count, hops = measure_reach(graph, origin)
        assert (reached_count, hops <= 8) == (survivor_count, True)


def test_flood_reaches_most_survivors_before_the_loss_of_half_is_detected() -> None:
    graph = build_graph(build_table(1000), list(range(1000)))
    survivors = {slot: graph[slot] for slot in Random(1).sample(range(1000), 500)}
    assert np.median([measure_reach(survivors, origin)[0] for origin in list(survivors)[:50]]) > 0.85 * 500


def test_join_changes_the_neighbors_of_few_members() -> None:
    table = build_table(301)
    before, after = build_graph(table, list(range(300))), build_graph(table, list(range(301)))
    assert 0 < sum(before[slot] != after[slot] for slot in before) <= 6


def test_neighbors_skip_members_that_are_down_or_silent() -> None:
    node = EngineDriver(30)
    overlay = node.engine.overlay
    assert list(overlay.neighbors) == walk_rings(LOCAL, node.peers, 4)
    down, silent, *_ = overlay.neighbors
    node.state.convict(node.slot(down), ())
    overlay.silent_slots |= {node.slot(silent)}
    assert list(overlay.neighbors) == walk_rings(LOCAL, [peer for peer in node.peers if peer not in (down, silent)], 4)


def test_silent_member_stays_a_neighbor_if_nobody_can_replace_it() -> None:
    node = EngineDriver(3)
    node.engine.overlay.silent_slots |= {node.slot(node.peers[0])}
    assert sorted(node.engine.overlay.neighbors) == node.peers
