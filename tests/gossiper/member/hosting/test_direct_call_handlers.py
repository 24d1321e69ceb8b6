"""Tests of where and for how long the handlers of direct calls run, and of which members are called."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import grpc.aio
import pytest

from gossiper import (
    AsyncGossiper,
    CallError,
    CallTimeoutError,
    GossipConfig,
    Gossiper,
    OverloadedError,
    RemoteError,
    UnknownHandlerError,
    UnreachableError,
    limits,
)
from gossiper.testing import BlockingCluster, MemoryCluster, run


@asynccontextmanager
async def start_grpc_pair() -> AsyncIterator[tuple[AsyncGossiper, AsyncGossiper]]:
    async with (
        asyncio.timeout(60),
        AsyncGossiper(GossipConfig.local()) as server,
        AsyncGossiper(GossipConfig.local(seeds=(server.endpoint,))) as client,
    ):
        yield client, server


def find_key(caller: AsyncGossiper | Gossiper, endpoint: str) -> str:
    return next(key for key in map(str, range(1_000)) if caller.owners(key, 1)[0].endpoint == endpoint)


def test_async_handler_runs_on_the_application_loop_and_a_blocking_one_in_a_thread() -> None:
    async def scenario() -> None:
        async with start_grpc_pair() as (client, server):

            @server.handler("async")
            async def get_thread() -> int:
                return threading.get_ident()

            server.handler("blocking")(threading.get_ident)
            for caller in (client, server):
                assert await caller.call(server.endpoint, "async") == threading.get_ident()
                assert await caller.call(server.endpoint, "blocking") != threading.get_ident()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_local", [False, True])
def test_async_handler_is_cancelled_at_the_deadline(is_local: bool) -> None:
    async def scenario() -> None:
        async with start_grpc_pair() as (client, server):
            cancelled = asyncio.Event()

            @server.handler("hang")
            async def hang() -> None:
                try:
                    await asyncio.Event().wait()
                finally:
                    cancelled.set()

            caller = server if is_local else client
            with pytest.raises(UnknownHandlerError):  # This opens the connection, so the deadline need not cover that.
                await caller.call(server.endpoint, "missing")
            with pytest.raises(CallTimeoutError) as caught:
                await caller.call(server.endpoint, "hang", timeout_seconds=1)
            assert caught.value.may_have_run
            await cancelled.wait()

    asyncio.run(scenario())


def test_remote_error_has_the_type_and_the_text_of_the_exception(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL", "gossiper")  # pytest-xdist cannot transmit a log with the invalid text.

    async def scenario() -> None:
        async with start_grpc_pair() as (client, server):

            @server.handler("fail")
            async def fail(text: str) -> None:
                raise TimeoutError(text)  # It must not be mistaken for the deadline of the call.

            with pytest.raises(RemoteError) as caught:
                await client.call(server.endpoint, "fail", "ü")
            error = caught.value
            assert (error.endpoint, error.type_name, error.detail) == (server.endpoint, "TimeoutError", "ü")
            with pytest.raises(RemoteError):  # Neither a long nor an invalid text may break the reply.
                await client.call(server.endpoint, "fail", "\ud800" * 300_000)
            assert server.metrics.value("gossiper_calls_served_total", outcome="raised") == 2

    asyncio.run(scenario())


def test_blocking_handler_counts_as_running_after_its_caller_has_given_up(
    monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    monkeypatch.setattr(limits, "CALLS_PER_HANDLER_MAX", 1)
    release = threading.Event()
    with Gossiper(GossipConfig.local()) as member:
        member.handler("block")(lambda: release.wait(60))
        try:
            with pytest.raises(CallTimeoutError):
                member.call(member.endpoint, "block", timeout_seconds=0.5)
            with pytest.raises(OverloadedError) as caught:
                member.call(member.endpoint, "block")
            assert not caught.value.may_have_run
        finally:
            release.set()
        eventually(lambda: member.call_all("block") == {member.endpoint: True}, "the member accepts calls again")


def test_object_with_an_async_call_method_is_awaited() -> None:
    class Handler:
        async def __call__(self) -> str:
            return "awaited"

    with Gossiper(GossipConfig.local()) as member:
        member.handler("object")(Handler())
        assert member.call(member.endpoint, "object") == "awaited"


def test_handler_may_call_its_caller() -> None:
    with (
        Gossiper(GossipConfig.local()) as server,
        Gossiper(replace(GossipConfig.local(), seeds=(server.endpoint,))) as client,
    ):
        client.handler("inner")(lambda: 7)
        server.handler("outer")(lambda: server.call(client.endpoint, "inner"))
        assert client.call(server.endpoint, "outer", timeout_seconds=30) == 7


def test_blocking_members_call_each_other_in_a_test_cluster() -> None:
    with BlockingCluster() as cluster:
        first, second = members = [cluster.start_node() for _ in range(2)]
        cluster.converged()
        first.handler("who")(lambda: "first")

        @second.handler("who")
        async def who() -> str:
            return "second"

        assert first.call_all("who") == {
            member.endpoint: name for member, name in zip(members, ["first", "second"], strict=True)
        }
        cluster.converged()
        key = find_key(first, second.endpoint)
        assert first.call_owner(key, "who") == "second"
        cluster.kill(second)
        assert first.call_owner(key, "who") == "first"


@pytest.mark.parametrize("error_type", [CallTimeoutError, RemoteError])
def test_call_that_the_owner_has_received_goes_to_no_other_member(error_type: type[CallError]) -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            caller, owner = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            runs: list[str] = []

            async def fail() -> None:
                runs.append("owner")
                await asyncio.sleep(100 if error_type is CallTimeoutError else 0)
                raise ConnectionRefusedError

            caller.handler("work")(lambda: runs.append("caller"))
            owner.handler("work")(fail)
            await cluster.converged()
            with pytest.raises(error_type):
                await caller.call_owner(find_key(caller, owner.endpoint), "work")
            await asyncio.sleep(200)
            assert runs == ["owner"]

    run(scenario())


def test_only_members_with_the_handler_own_its_keys() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            workers = [await cluster.start_node() for _ in range(2)]
            for worker in workers:
                worker.handler("who")(lambda worker=worker: worker.endpoint)
            await cluster.converged()
            keys = list(map(str, range(40)))
            expected = [workers[0].owners(key, 1)[0].endpoint for key in keys]
            tools = [await cluster.start_node() for _ in range(3)]
            await cluster.converged()
            for caller in cluster.nodes:
                assert [await caller.call_owner(key, "who") for key in keys] == expected
            with pytest.raises(UnknownHandlerError):
                await workers[0].call_owner("key", "misspelled")
            cluster.network.hang(tools[0].endpoint)
            assert [await workers[0].call_owner(key, "who", timeout_seconds=0.1) for key in keys] == expected
            cluster.network.resume(tools[0].endpoint)
            tools[0].handler("new")(lambda: "found")
            assert await workers[0].call_owner("key", "new") == "found"
            for worker in workers:
                await cluster.kill(worker)
            for key in keys:
                with pytest.raises(UnreachableError):
                    await tools[0].call_owner(key, "who")

    run(scenario())


@pytest.mark.parametrize("kind", ["plain", "async", "service"])
async def test_failure_is_logged_with_its_traceback(
    kind: str, caplog: pytest.LogCaptureFixture, eventually: Callable[..., None]
) -> None:
    def divide(*_: object) -> float:
        return 1 / 0

    async def divide_later(*_: object) -> float:
        return divide()

    member = AsyncGossiper(replace(GossipConfig.local(), plaintext=True))
    member.handler("plain")(divide)
    member.handler("async")(divide_later)
    service = grpc.method_handlers_generic_handler(
        "shop", {"Divide": grpc.unary_unary_rpc_method_handler(divide_later)}
    )
    member.add_service(lambda server: server.add_generic_rpc_handlers([service]))
    async with member, grpc.aio.insecure_channel(member.endpoint) as channel:
        if kind == "service":
            with pytest.raises(grpc.aio.AioRpcError, match=r"ZeroDivisionError.* log "):
                await channel.unary_unary("/shop/Divide", bytes, bytes)(b"", timeout=30)
        else:
            with pytest.raises(RemoteError, match=rf"{member.endpoint}.*ZeroDivisionError.* log "):
                await member.call(member.endpoint, kind, timeout_seconds=30)
    eventually(lambda: "return 1 / 0" in caplog.text)
    (record,) = (record for record in caplog.records if record.levelname == "ERROR")
    assert not record.name.startswith("grpc"), "that logger is silent by default"


def test_call_all_reports_a_crashed_member_until_it_is_down() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            caller, other = [await cluster.start_node() for _ in range(2)]
            await cluster.converged()
            caller.handler("ping")(lambda: "pong")
            await cluster.kill(other)
            results = await caller.call_all("ping")
            assert isinstance(results.pop(other.endpoint), UnreachableError)
            assert results == {caller.endpoint: "pong"}
            await cluster.wait_until(lambda: not caller.is_alive(other.endpoint))
            assert await caller.call_all("ping") == results

    run(scenario())


@pytest.mark.parametrize("name", ["", "a\n", "ü" * 65, "\ud800"], ids=["empty", "control", "long", "surrogate"])
def test_invalid_handler_name_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="name"):
        Gossiper(GossipConfig.local()).handler(name)
