"""A member that follows only the comments of ``gossip.proto`` works with real members, over real gRPC."""

import ast
import asyncio
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import foreign_member
import pytest
from certificates import Authority
from commands import run_nodetool
from foreign_member import ForeignMember
from relays import wait_until

from gossiper import AsyncGossiper, GossipConfig
from gossiper.v1 import gossip_pb2
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

CLUSTER = "shop"
ROLE = "scheduler"
#: The seconds for which a voter without an opinion delays an election. A test must not wait that long.
ELECTION_GRACE_SECONDS = 60
CANDIDATE_PROGRAM = f"""
import asyncio, sys
from gossiper import AsyncGossiper, GossipConfig

async def lead(tenure):
    await asyncio.Event().wait()

async def main(listen, seed, tls):
    config = GossipConfig(cluster_name={CLUSTER!r}, listen=listen, seeds=(seed,), tls=tls or None, plaintext=not tls)
    async with AsyncGossiper(config) as member:
        member.run_while_leader({ROLE!r}, lead)
        await asyncio.sleep(120)

asyncio.run(main(*sys.argv[1:]))
"""


class AbstainingMember(ForeignMember):
    """Acknowledges the requests for its vote, but ignores them until ``is_voting`` is set."""

    def __init__(self, endpoint: str, tls: Path | None) -> None:
        super().__init__(CLUSTER, endpoint, tls)
        self.is_voting = False
        self.request_counts: Counter[tuple[str, str]] = Counter()

    async def vote(self, requester: str, target: gossip_pb2.SilentMember) -> None:
        self.request_counts[requester, target.endpoint] += 1
        if self.is_voting:
            await super().vote(requester, target)


def reserve_endpoint(stack: AsyncExitStack) -> str:
    return f"127.0.0.1:{stack.enter_context(reserve_port())}"


def create_member(tls: Path | None, *seeds: str) -> AsyncGossiper:
    config = GossipConfig(cluster_name=CLUSTER, listen="127.0.0.1:0", seeds=seeds, tls=tls, plaintext=not tls)
    return AsyncGossiper(config)


@asynccontextmanager
async def run_candidate(endpoint: str, seed: str, tls: Path | None) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a real member in a process that can be killed."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", CANDIDATE_PROGRAM, endpoint, seed, tls or "")
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def test_member_imports_only_grpc_and_the_stubs() -> None:
    nodes = list(ast.walk(ast.parse(Path(foreign_member.__file__).read_text())))
    names = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    names |= {
        f"{node.module}.{alias.name}" for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names
    }
    other_names = {name for name in names if name.partition(".")[0] not in sys.stdlib_module_names}
    assert other_names == {"grpc", "gossiper.v1.gossip_pb2", "stubs.add_servicer", "stubs.make_stub"}


@pytest.mark.parametrize("security", ["plaintext", "certificates"])
async def test_member_joins_and_its_vote_convicts_a_killed_member(
    security: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Three members remain, so a conviction needs the votes of all."""
    tls = Authority(tmp_path, CLUSTER).issue("node") if security == "certificates" else None
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(create_member(tls))
        b = await stack.enter_async_context(create_member(tls, a.endpoint))
        endpoint = reserve_endpoint(stack)
        foreign = AbstainingMember(endpoint, tls)
        await stack.enter_async_context(foreign.run(a.endpoint))
        victim = reserve_endpoint(stack)
        process = await stack.enter_async_context(run_candidate(victim, a.endpoint, tls))
        await wait_until(lambda: all(x.is_alive(y) for x in (a, b) for y in (a.endpoint, b.endpoint, endpoint, victim)))

        # B has learned of the foreign member through gossip.
        options = ["--tls", str(tls)] if tls else ["--plaintext"]
        status = await run_nodetool(capsys, *options, "status", port=b.endpoint.rpartition(":")[2])
        assert re.search(rf"(?m)^UN +{re.escape(endpoint)} .*{foreign.host_id[:8]}", status.out), status

        # A member repeats its request once per interval. With enough votes, it would convict after the first or second.
        process.kill()
        await wait_until(lambda: any(foreign.request_counts[x.endpoint, victim] >= 8 for x in (a, b)))
        assert [view and view.liveness for view in (a.member(victim), b.member(victim))] == ["suspect", "suspect"]

        foreign.is_voting = True
        await wait_until(lambda: not a.is_alive(victim) and not b.is_alive(victim))
        assert a.is_alive(endpoint)
        assert b.is_alive(endpoint)


async def test_opinions_of_members_let_a_candidate_replace_a_killed_leader() -> None:
    """The candidate is one of three members that remain, so it needs the support of a foreign one."""
    async with AsyncExitStack() as stack:
        candidate = await stack.enter_async_context(create_member(None))
        leader = reserve_endpoint(stack)
        process = await stack.enter_async_context(run_candidate(leader, candidate.endpoint, None))

        def is_leader(endpoint: str) -> bool:
            return (current := candidate.leader(ROLE)) is not None and current.endpoint == endpoint

        await wait_until(lambda: is_leader(leader))
        for _ in range(2):
            await stack.enter_async_context(ForeignMember(CLUSTER, reserve_endpoint(stack)).run(candidate.endpoint))
        await wait_until(lambda: sum(candidate.is_alive(view.endpoint) for view in candidate.members()) == 4)

        async def lead(_: object) -> None:
            await asyncio.Event().wait()

        candidate.run_while_leader(ROLE, lead)
        process.kill()
        async with asyncio.timeout(ELECTION_GRACE_SECONDS * 0.75):
            await wait_until(lambda: is_leader(candidate.endpoint))
