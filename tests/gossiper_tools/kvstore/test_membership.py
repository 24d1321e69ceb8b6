"""Tests of the membership view that repair derives from gossip: token ranges, replicas and data centers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.repair.membership import ReplicatedRange
from gossiper import AsyncGossiper, EndpointView
from gossiper.core.messages import Liveness, VersionedValue
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore.membership import SCHEMA_VERSION, ClusterMembership, compute_primary_ranges, token_for_host

A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


def assert_full_coverage(ranges: tuple[ReplicatedRange, ...]) -> None:
    """Assert that the ranges cover every token exactly once, in ascending order."""
    assert ranges[0].token_range.first == 0
    assert ranges[-1].token_range.last == TOKEN_MAX
    for previous, next_part in pairwise(ranges):
        assert next_part.token_range.first == previous.token_range.last + 1


@given(
    st.lists(
        st.tuples(st.integers(0, TOKEN_MAX) | st.sampled_from([0, 1, TOKEN_MAX]), st.sampled_from([A, B, C])),
        min_size=1,
        max_size=9,
    )
)
def test_ranges_cover_every_token_once_regardless_of_input_order(tokens: list[tuple[int, str]]) -> None:
    ranges = compute_primary_ranges(tokens, (A, B, C))
    assert_full_coverage(ranges)
    assert ranges == compute_primary_ranges(reversed(tokens), (A, B, C))
    assert {part.primary for part in ranges} <= {endpoint for _, endpoint in tokens}
    assert all(part.replicas == (A, B, C) and part.is_complete for part in ranges)


def test_ranges_before_the_first_and_after_the_last_token_belong_to_the_first_node() -> None:
    ranges = compute_primary_ranges([(100, A), (300, B), (200, C)], (A, B, C))
    assert [(part.token_range, part.primary) for part in ranges] == [
        (TokenRange(0, 100), A),
        (TokenRange(101, 200), C),
        (TokenRange(201, 300), B),
        (TokenRange(301, TOKEN_MAX), A),
    ]


def test_there_are_no_ranges_without_replicas() -> None:
    assert compute_primary_ranges([], ()) == ()


def make_membership(gossiper: AsyncGossiper, replication_factor: int = 2) -> ClusterMembership:
    return ClusterMembership(lambda: gossiper, replication_factor)


STATES = (("SCHEMA", SCHEMA_VERSION),)


def run_scenario(scenario: Callable[[MemoryCluster], Any]) -> None:
    async def main() -> None:
        async with MemoryCluster() as cluster:
            await scenario(cluster)

    run(main())


def test_converged_nodes_compute_the_same_ranges() -> None:
    async def scenario(cluster: MemoryCluster) -> None:
        first = await cluster.start_node(metadata=STATES, datacenter="east")
        (initial_range,) = make_membership(first).ranges("kv")[:1]
        assert not initial_range.is_complete
        second = await cluster.start_node(metadata=STATES, datacenter="west")
        await cluster.converged()
        ranges = make_membership(first).ranges("kv")
        assert ranges == make_membership(second).ranges("kv")
        tokens = sorted((token_for_host(gossiper.host_id), gossiper.endpoint) for gossiper in (first, second))
        assert [(part.token_range.last, part.primary) for part in ranges] == [*tokens, (TOKEN_MAX, tokens[0][1])]
        assert all(part.is_complete and part.replicas == (first.endpoint, second.endpoint) for part in ranges)
        assert not make_membership(first, 3).ranges("kv")[0].is_complete
        assert make_membership(first).datacenter(second.endpoint) == "west"
        assert make_membership(first).datacenter(C) == ""
        await cluster.kill(second)
        await cluster.wait_until(lambda: not first.is_alive(second.endpoint))
        assert make_membership(first).ranges("kv") == ranges

    run_scenario(scenario)


def test_ranges_are_incomplete_while_a_persisted_peer_is_absent() -> None:
    async def scenario(cluster: MemoryCluster) -> None:
        first = await cluster.start_node(metadata=STATES)
        second = await cluster.start_node(metadata=STATES)
        third = await cluster.start_node(metadata=STATES)
        await cluster.converged()
        assert all(part.is_complete for part in make_membership(first).ranges("kv"))
        for node in (second, third, first):
            await cluster.stop(node)
        first = await cluster.restart(first)
        second = await cluster.restart(second)
        await cluster.converged(first, second)
        ranges = make_membership(first).ranges("kv")
        assert ranges[0].replicas == (first.endpoint, second.endpoint)
        assert not any(part.is_complete for part in ranges)
        # The absent node may hold acknowledged writes, so a majority is still counted out of three.
        assert make_membership(first, 1).placement().replication_factor == 3
        await cluster.restart(third)
        await cluster.converged()
        assert all(part.is_complete for part in make_membership(first).ranges("kv"))

    run_scenario(scenario)


def test_unconfirmed_members_do_not_count_towards_majorities() -> None:
    """Unconfirmed members are not replicas, so a forged message cannot change the size of a majority."""
    values = {"SCHEMA": VersionedValue(16, SCHEMA_VERSION)}
    real, forged, unknown = (
        EndpointView(endpoint, 5, 1, version, 1000, Liveness.DOWN, states, confirmed)
        for endpoint, version, states, confirmed in ((A, 16, values, True), (B, 16, values, False), (C, 0, {}, False))
    )
    gossiper = Mock(members=lambda: (real, forged, unknown), endpoint=A)
    membership = ClusterMembership(lambda: gossiper, 1)
    assert membership.replicas("kv") == (A,)
    assert membership.placement().majority == (1, 1)
    assert all(part.is_complete for part in membership.ranges("kv"))
