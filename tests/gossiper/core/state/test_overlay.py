"""Tests that the overlay follows its rings, and that it is a sparse graph with short paths."""

from collections import Counter
from random import Random
from statistics import median

import pytest
from scripted_peers import LOCAL, ScriptedNode, list_peers
from xxhash import xxh3_128_intdigest

from gossiper.core.model.member import LivenessState, Member
from gossiper.core.model.versions import Now
from gossiper.core.state.overlay import RING_COUNT, Overlay
from gossiper.core.state.table import EndpointTable

Graph = dict[str, list[str]]


def walk_rings(endpoint: str, others: list[str], count: int, *, backward: bool = False) -> list[str]:
    """Return the adjacent endpoints by sorting each ring."""

    def locate(name: str, ring: int) -> int:
        high, low = divmod(xxh3_128_intdigest(name.encode()), 2**64)
        return (high + ring * low) % 2**64

    chosen: list[str] = []
    for ring in range(min(count, len(others))):
        order = [
            name
            for _, name in sorted(
                ((locate(name, ring % RING_COUNT), name) for name in (endpoint, *others)), reverse=backward
            )
        ]
        start = order.index(endpoint)
        chosen.append(next(name for name in order[start + 1 :] + order[:start] if name not in chosen))
    return chosen


def build_overlay(endpoints: list[str], neighbor_count: int = 4) -> tuple[EndpointTable, Overlay]:
    """Return the table and the overlay of the first endpoint."""
    local, *peers = (Member(endpoint, 1, 1000, 0.0) for endpoint in endpoints)
    table = EndpointTable(local, Now(0.0, 0.0), has_verdicts=True)
    overlay = Overlay(table, neighbor_count)
    for member in (local, *peers):
        table.add(member)
        overlay.add(member)
    return table, overlay


def build_graph(endpoints: list[str]) -> Graph:
    table, overlay = build_overlay(endpoints)
    graph = {}
    for member in table:
        table.local = member
        overlay.remove(member)  # A change of the rings makes the overlay choose its neighbors again.
        overlay.add(member)
        graph[member.endpoint] = list(overlay.neighbors)
    return graph


def measure_reach(graph: Graph, origin: str) -> tuple[int, int]:
    """Return the number of nodes of `graph` that a flood from `origin` reaches, and its number of hops."""
    reached, frontier, hops = {origin}, {origin}, 0
    while frontier := {peer for node in frontier for peer in graph[node] if peer in graph} - reached:
        reached |= frontier
        hops += 1
    return len(reached), hops


@pytest.mark.parametrize(("size", "count"), [(1, 4), (2, 4), (5, 4), (40, 1), (40, 4), (12, 32)])
def test_neighbors_and_monitors_match_sorted_rings(size: int, count: int) -> None:
    for endpoint in list_peers(size):
        others = [other for other in list_peers(size) if other != endpoint]
        table, overlay = build_overlay([endpoint, *others], count)
        assert list(overlay.neighbors) == walk_rings(endpoint, others, count)
        assert overlay.find_monitors(table.local) == walk_rings(endpoint, others, RING_COUNT, backward=True)
        successor = overlay.find_successor()
        assert ([] if successor is None else [successor.endpoint]) == walk_rings(endpoint, others, 1)


@pytest.mark.parametrize("survivor_count", [1000, 500])
def test_large_overlay_is_connected_with_bounded_degrees_and_short_paths(survivor_count: int) -> None:
    endpoints = Random(1).sample(list_peers(1000), survivor_count)
    graph = build_graph(endpoints)
    in_degrees = Counter(peer for peers in graph.values() for peer in peers)
    assert all(2 <= in_degrees[endpoint] <= 6 for endpoint in endpoints)
    for origin in endpoints[:100]:
        reached_count, hops = measure_reach(graph, origin)
        assert (reached_count, hops <= 8) == (survivor_count, True)


def test_flood_reaches_most_survivors_before_the_loss_of_half_is_detected() -> None:
    graph = build_graph(list_peers(1000))
    survivors = {endpoint: graph[endpoint] for endpoint in Random(1).sample(list_peers(1000), 500)}
    assert median([measure_reach(survivors, origin)[0] for origin in list(survivors)[:50]]) > 0.85 * 500


def test_join_changes_the_neighbors_of_few_members() -> None:
    before, after = build_graph(list_peers(300)), build_graph(list_peers(301))
    assert 0 < sum(before[endpoint] != after[endpoint] for endpoint in before) <= 6


def test_neighbors_skip_members_that_are_down_or_silent() -> None:
    node = ScriptedNode(30)
    overlay = node.state.overlay
    assert list(overlay.neighbors) == walk_rings(LOCAL, node.peers, 4)
    down, silent, *_ = overlay.neighbors
    node.convict(down)
    overlay.set_silent(node.get_member(silent), is_silent=True)
    assert list(overlay.neighbors) == walk_rings(LOCAL, [peer for peer in node.peers if peer not in (down, silent)], 4)


def test_silent_member_stays_a_neighbor_if_nobody_can_replace_it() -> None:
    node = ScriptedNode(3)
    node.state.overlay.set_silent(node.get_member(node.peers[0]), is_silent=True)
    assert sorted(node.state.overlay.neighbors) == node.peers


def test_suspect_gives_way_so_that_a_member_keeps_four_monitors() -> None:
    peers = list_peers(12)
    table, overlay = build_overlay([LOCAL, *peers])
    watcher = table.get(overlay.find_monitors(table.local)[0])
    assert watcher is not None
    watcher.state = LivenessState.SUSPECT
    peers.remove(watcher.endpoint)
    assert overlay.find_monitors(table.local) == walk_rings(LOCAL, peers, 4, backward=True)
