"""Tests for a new node's view of members that died before it started."""

import asyncio

import pytest

from gossiper.core.state.retention import JOINING_SILENCE_INTERVALS
from gossiper.testing import MemoryCluster, run


@pytest.mark.slow
def test_new_node_remembers_members_that_died_before_it_joined() -> None:
    """A new node counts dead members as its peers do, so that it cannot mistake a minority for a majority."""

    async def main() -> None:
        async with MemoryCluster() as cluster:
            _, _, dead = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            endpoint = dead.endpoint
            await cluster.kill(dead)
            newcomer = await cluster.start_node()
            await asyncio.sleep(JOINING_SILENCE_INTERVALS + 10)
            known = {member.endpoint: member for member in newcomer.members()}
            assert known[endpoint].confirmed
            assert not known[endpoint].alive

    run(main())
