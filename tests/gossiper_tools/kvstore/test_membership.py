"""What gossip knows, as repair asks for it: parts of the token line, replicas, data centres."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.tokens import TOKEN_MAX, TokenRange
from antientropy.membership import ReplicatedRange
from gossiper import AsyncGossiper, EndpointView
from gossiper.core.messages import Liveness, VersionedValue
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore.membership import SCHEMA_VERSION, ClusterMembership, primary_ranges, token_for_host

A, B, C = "10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000"


def check_cover(ranges: tuple[ReplicatedRange, ...]) -> None:
    """Every token once, ascending."""
    assert ranges[0].token_range.first == 0
    assert ranges[-1].token_range.last == TOKEN_MAX
    for one, following in pairwise(ranges):
        assert following.token_range.first == one.token_range.last + 1


@given(
    st.lists(
        st.tuples(st.integers(0, TOKEN_MAX) | st.sampled_from([0, 1, TOKEN_MAX]), st.sampled_from([A, B, C])),
        min_size=1,
        max_size=9,
    )
)
def test_parts_cover_every_token_once_and_do_not_depend_on_order(tokens: list[tuple[int, str]]) -> None:
    ranges = primary_ranges(tokens, (A, B, C))
    check_cover(ranges)
    assert ranges == primary_ranges(reversed(tokens), (A, B, C))
    assert {one.primary for one in ranges} <= {endpoint for _, endpoint in tokens}
    assert all(one.replicas == (A, B, C) and one.is_complete for one in ranges)


def test_the_part_before_the_first_token_and_behind_the_last_belong_to_the_first() -> None:
    ranges = primary_ranges([(100, A), (300, B), (200, C)], (A, B, C))
    assert [(one.token_range, one.primary) for one in ranges] == [
        (TokenRange(0, 100), A),
        (TokenRange(101, 200), C),
        (TokenRange(201, 300), B),
        (TokenRange(301, TOKEN_MAX), A),
    ]


def test_without_replicas_there_is_nothing() -> None:
    assert primary_ranges([], ()) == ()


def member_of(gossiper: AsyncGossiper, replication_factor: int = 2) -> ClusterMembership:
    return ClusterMembership(lambda: gossiper, replication_factor)


STATES = (("SCHEMA", SCHEMA_VERSION),)


def scenario(body: Callable[[MemoryCluster], Any]) -> None:
    async def main() -> None:
        async with MemoryCluster() as cluster:
            await body(cluster)

    run(main())


def test_nodes_that_know_each_other_cut_alike() -> None:
    async def body(cluster: MemoryCluster) -> None:
        first = await cluster.start_node(states=STATES, datacenter="east")
        (alone,) = member_of(first).ranges("kv")[:1]
        assert not alone.is_complete
        second = await cluster.start_node(states=STATES, datacenter="west")
        await cluster.converged()
        ranges = member_of(first).ranges("kv")
        assert ranges == member_of(second).ranges("kv")
        tokens = sorted((token_for_host(gossiper.host_id), gossiper.endpoint) for gossiper in (first, second))
        assert [(one.token_range.last, one.primary) for one in ranges] == [*tokens, (TOKEN_MAX, tokens[0][1])]
        assert all(one.is_complete and one.replicas == (first.endpoint, second.endpoint) for one in ranges)
        assert not member_of(first, 3).ranges("kv")[0].is_complete
        assert member_of(first).datacenter(second.endpoint) == "west"
        assert member_of(first).datacenter(C) == ""
        await cluster.kill(second)
        await cluster.wait_until(lambda: not first.is_alive(second.endpoint))
        assert member_of(first).ranges("kv") == ranges

    scenario(body)


def test_whoever_is_only_remembered_keeps_a_repair_from_counting() -> None:
    async def body(cluster: MemoryCluster) -> None:
        first = await cluster.start_node(states=STATES)
        second = await cluster.start_node(states=STATES)
        third = await cluster.start_node(states=STATES)
        await cluster.converged()
        assert all(one.is_complete for one in member_of(first).ranges("kv"))
        for one in (second, third, first):
            await cluster.stop(one)
        first = await cluster.restart(first)
        second = await cluster.restart(second)
        await cluster.converged(first, second)
        ranges = member_of(first).ranges("kv")
        assert ranges[0].replicas == (first.endpoint, second.endpoint)
        assert not any(one.is_complete for one in ranges)
        # It may hold what was acknowledged before, so that a majority is one of three.
        assert member_of(first, 1).placement().replication_factor == 3
        await cluster.restart(third)
        await cluster.converged()
        assert all(one.is_complete for one in member_of(first).ranges("kv"))

    scenario(body)


def test_members_that_never_answered_have_no_say_in_majorities() -> None:
    """One message may invent replicas."""
    values = {"SCHEMA": VersionedValue(16, SCHEMA_VERSION)}
    real, invented, unknown = (
        EndpointView(endpoint, 5, 1, version, 1000, Liveness.DOWN, states, confirmed)
        for endpoint, version, states, confirmed in ((A, 16, values, True), (B, 16, values, False), (C, 0, {}, False))
    )
    gossiper = Mock(members=lambda: (real, invented, unknown), endpoint=A)
    membership = ClusterMembership(lambda: gossiper, 1)
    assert membership.replicas("kv") == (A,)
    assert membership.placement().majority == (1, 1)
    assert all(part.is_complete for part in membership.ranges("kv"))
