"""Tests of how the admin service relays an operator's requests to the members that have a shared map."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from antientropy import AsyncSharedMap
from gossiper import AsyncGossiper
from gossiper.admin import GossipAdmin
from gossiper.testing import MemoryCluster, run
from gossiper.v1.admin_pb2 import CallMapRequest
from peerkit.values import decode_value, encode_value


class AbortError(Exception):
    """The service has ended a call with a gRPC status."""


class FakeContext:
    async def abort(self, code: grpc.StatusCode, _details: str) -> None:
        raise AbortError(code)


async def call_map(agent: AsyncGossiper, name: str, operation: str, *values: object) -> Any:
    """Return the result of the operation, or the status with which it has failed."""
    request = CallMapRequest(map=name, operation=operation, arguments=map(encode_value, values))
    admin: Any = GossipAdmin(agent)
    try:
        return decode_value((await admin.CallMap(request, FakeContext())).result)
    except AbortError as error:
        return error.args[0]


@asynccontextmanager
async def start_agent_and_workers() -> AsyncIterator[MemoryCluster]:
    async with MemoryCluster() as cluster:
        await cluster.start_node()
        maps: list[AsyncSharedMap] = []
        for _ in range(2):
            await cluster.start_node(setup=lambda member: maps.append(AsyncSharedMap(member, "flags")))
        await cluster.converged()
        await maps[0].set("color", "blue")
        await asyncio.sleep(30)
        yield cluster


@pytest.mark.parametrize(("name", "operation"), [("flags", "private"), ("flags/private", "get"), ("other", "get")])
def test_operator_cannot_call_the_handlers_of_the_application(name: str, operation: str) -> None:
    async def scenario() -> None:
        async with start_agent_and_workers() as cluster:
            for member in cluster.nodes:
                member.handler(f"map/{name}/{operation}")(lambda: "reached")
            status = await call_map(cluster.nodes[0], name, operation)
            assert status in {grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND}

    run(scenario())


@pytest.mark.parametrize("index", [1, 2])
def test_request_skips_a_worker_that_has_crashed(index: int) -> None:
    async def scenario() -> None:
        async with start_agent_and_workers() as cluster:
            cluster.network.kill(cluster.nodes[index].endpoint)
            assert await call_map(cluster.nodes[0], "flags", "get", "color") == "blue"

    run(scenario())


def test_write_that_may_have_run_is_not_repeated() -> None:
    async def scenario() -> None:
        async with start_agent_and_workers() as cluster:
            keys = []

            async def hang(key: str, _value: object) -> None:
                keys.append(key)
                await asyncio.sleep(100)

            for worker in cluster.nodes[1:]:
                worker.remove_handler("map/flags/set")
                worker.handler("map/flags/set")(hang)
            assert await call_map(cluster.nodes[0], "flags", "set", "color", "red") is grpc.StatusCode.UNAVAILABLE
            assert keys == ["color"]

    run(scenario())
