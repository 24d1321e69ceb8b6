"""Tests of direct calls, in virtual time and over real gRPC."""

import asyncio
import functools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest

from gossiper import (
    AsyncGossiper,
    CallTimeoutError,
    GossipConfig,
    Gossiper,
    LifecycleError,
    NotRunningError,
    OverloadedError,
    RemoteError,
    UnknownHandlerError,
    UnreachableError,
    limits,
)
from gossiper.testing import MemoryCluster, run
from peerkit.tls.secret import generate_secret

VALUES = [None, True, 7, 2**80, 0.5, "", "ü\ud800", b"", b"\xff", [1, [2]], {"a": {"b": None}}]


def in_cluster(test: Callable[..., Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time with three members, which reply to "who" with their endpoint."""

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            for number in range(3):
                member = await cluster.start_node(metadata={"kind": "web" if number else "cron"})
                member.handler("who")(functools.partial(str, member.endpoint))
            await cluster.converged()
            await test(cluster, *cluster.nodes)

    return lambda: run(scenario())


def find_key(caller: AsyncGossiper | Gossiper, endpoint: str) -> str:
    return next(key for key in map(str, range(1_000)) if caller.owners(key, 1)[0].endpoint == endpoint)


@in_cluster
async def test_values_arrive_unchanged_as_copies(
    cluster: MemoryCluster, a: AsyncGossiper, b: AsyncGossiper, *_: Any
) -> None:
    b.handler("echo")(lambda value: value)
    b.handler("append")(lambda items: items.append(1))
    for caller in (a, b):
        results = [await caller.call(b.endpoint, "echo", value) for value in VALUES]
        assert repr(results) == repr(VALUES)
        items: list[int] = []
        await caller.call(b.endpoint, "append", items)
        assert not items


@in_cluster
async def test_value_that_would_change_is_rejected(cluster: MemoryCluster, a: AsyncGossiper, *_: Any) -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    for value in ((1,), {1: 2}, [b""], object(), {1}):
        with pytest.raises(TypeError):
            await a.call(a.endpoint, "who", value)
    for invalid in (float("nan"), cycle):
        with pytest.raises(ValueError, match=r"JSON|nested"):
            await a.call(a.endpoint, "who", invalid)


@in_cluster
async def test_call_to_oneself_needs_no_network(cluster: MemoryCluster, a: AsyncGossiper, *_: Any) -> None:
    cluster.network.cut(a.endpoint, a.endpoint)
    assert await a.call(a.endpoint, "who") == a.endpoint


@in_cluster
async def test_each_failure_has_its_own_error(
    cluster: MemoryCluster, a: AsyncGossiper, b: AsyncGossiper, c: AsyncGossiper
) -> None:
    @b.handler("sleep")
    async def sleep() -> None:
        await asyncio.sleep(100)

    b.handler("exit")(sys.exit)
    b.handler("set")(set)
    for caller in (a, b):
        for name, type_name in (("exit", "SystemExit"), ("set", "TypeError")):
            with pytest.raises(RemoteError) as remote:
                await caller.call(b.endpoint, name)
            assert (remote.value.type_name, remote.value.may_have_run) == (type_name, True)
        with pytest.raises(UnknownHandlerError):
            await caller.call(b.endpoint, "missing")
        with pytest.raises(CallTimeoutError):
            await caller.call(b.endpoint, "sleep")
    await cluster.kill(c)
    with pytest.raises(UnreachableError) as unreachable:
        await a.call(c.endpoint, "who")
    assert (unreachable.value.endpoint, unreachable.value.may_have_run) == (c.endpoint, False)
    with pytest.raises(NotRunningError):
        await c.call(a.endpoint, "who")
    for outcome, count in {"remote_error": 2, "unknown_handler": 1, "timeout": 1, "unreachable": 1}.items():
        assert a.metrics.value("gossiper_calls_total", outcome=outcome) == count


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise SystemExit


@in_cluster
async def test_any_exception_is_a_remote_error(
    cluster: MemoryCluster, a: AsyncGossiper, b: AsyncGossiper, *_: Any
) -> None:
    errors = [UnprintableError, GeneratorExit, asyncio.CancelledError, BaseException]

    @b.handler("blocking")
    def fail(index: int) -> None:
        raise errors[index]

    @b.handler("async")
    async def fail_later(index: int) -> None:
        await asyncio.sleep(0)
        fail(index)

    for name in ("blocking", "async"):
        for index, error in enumerate(errors):
            with pytest.raises(RemoteError) as remote:
                await a.call(b.endpoint, name, index)
            assert remote.value.type_name == error.__name__


@in_cluster
async def test_name_has_one_handler(cluster: MemoryCluster, a: AsyncGossiper, *_: Any) -> None:
    with pytest.raises(LifecycleError):
        a.handler("who")(print)
    a.remove_handler("who")
    with pytest.raises(UnknownHandlerError):
        await a.call(a.endpoint, "who")


@in_cluster
async def test_undelivered_call_goes_to_the_next_owner(
    cluster: MemoryCluster, a: AsyncGossiper, b: Any, *_: Any
) -> None:
    key = find_key(a, b.endpoint)
    assert await a.call_owner(key, "who") == b.endpoint
    second = a.owners(key, 2)[1].endpoint
    cluster.network.kill(b.endpoint)
    assert await a.call_owner(key, "who") == second
    with pytest.raises(UnreachableError):
        await a.call_owner(key, "who", where={"kind": "none"})


@in_cluster
async def test_call_that_may_have_run_is_not_repeated(
    cluster: MemoryCluster, a: AsyncGossiper, b: Any, *_: Any
) -> None:
    runs = []

    async def crash() -> None:
        runs.append(1)
        cluster.network.kill(b.endpoint)

    for member in cluster.nodes:
        member.handler("crash")(crash)
    await cluster.converged()
    with pytest.raises(UnreachableError) as caught:
        await a.call_owner(find_key(a, b.endpoint), "crash")
    assert (caught.value.may_have_run, runs) == (True, [1])


@in_cluster
async def test_call_all_has_a_result_or_an_error_for_each(
    cluster: MemoryCluster, a: AsyncGossiper, b: Any, c: Any
) -> None:
    c.remove_handler("who")
    results = await a.call_all("who", where={"kind": "web"})
    assert isinstance(results.pop(c.endpoint), UnknownHandlerError)
    assert results == {b.endpoint: b.endpoint}
    a.set_health(serving=False)
    assert await a.call_all("who", serving=False) == {a.endpoint: a.endpoint}
    assert await a.call_owner(find_key(a, b.endpoint), "who", serving=False) == a.endpoint


def test_call_all_bounds_its_concurrency(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CALLS_CONCURRENT_MAX", 2)
    running: list[int] = []

    async def count() -> int:
        running.append(1)
        running_count = len(running)
        await asyncio.sleep(1)
        running.pop()
        return running_count

    async def scenario(cluster: MemoryCluster, a: AsyncGossiper, *_: Any) -> None:
        for member in cluster.nodes:
            member.handler("count")(count)
        assert max((await a.call_all("count")).values()) == 2

    in_cluster(scenario)()


# --- real gRPC ---


@pytest.fixture
def pair() -> Iterator[tuple[Gossiper, Gossiper]]:
    settings: dict[str, Any] = {"interval_seconds": 0.1}
    server = Gossiper(replace(GossipConfig.local(), **settings))
    server.handler("echo")(lambda value: value)
    with server, Gossiper(replace(GossipConfig.local(seeds=(server.endpoint,)), **settings)) as client:
        yield client, server


def test_call_carries_one_mebibyte_each_way(pair: tuple[Gossiper, Gossiper]) -> None:
    client, server = pair
    data = os.urandom(2**20)
    assert client.call(server.endpoint, "echo", data) == data
    with pytest.raises(ValueError, match="bytes"):
        client.call(server.endpoint, "echo", data, b"x")
    server.handler("more")(lambda: data + b"x")
    with pytest.raises(RemoteError):
        client.call(server.endpoint, "more")


@pytest.mark.parametrize("stranger", [{"secret": generate_secret()}, {"cluster_name": "other"}])
def test_call_needs_the_credentials_and_the_cluster(pair: tuple[Gossiper, Gossiper], stranger: Any) -> None:
    with Gossiper(replace(GossipConfig.local(), **stranger)) as client, pytest.raises(UnreachableError) as caught:
        client.call(pair[1].endpoint, "echo", 1)
    assert not caught.value.may_have_run


@pytest.mark.parametrize("is_async", [False, True])
def test_blocked_handlers_overload_the_member_but_not_gossip(
    pair: tuple[Gossiper, Gossiper], eventually: Callable[..., None], monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    monkeypatch.setattr(limits, "CALLS_PER_HANDLER_MAX", 1)
    client, server = pair
    entered, release = threading.Event(), threading.Event()

    def block() -> None:
        entered.set()
        release.wait(60)

    async def block_loop() -> None:
        block()

    server.handler("block")(block_loop if is_async else block)
    with ThreadPoolExecutor() as pool:
        try:
            blocked = pool.submit(client.call, server.endpoint, "block", timeout_seconds=60)
            assert entered.wait(30)
            with pytest.raises(OverloadedError):
                client.call(server.endpoint, "block")
            assert client.call(server.endpoint, "echo", 1) == 1
            server.publish({"color": "blue"})
            eventually(lambda: client.members(where={"color": "blue"}), "gossip continues")
        finally:
            release.set()
        assert blocked.result() is None
    assert client.call(server.endpoint, "block") is None


@pytest.mark.slow
def test_burst_of_calls_is_rejected_as_overload(pair: tuple[Gossiper, Gossiper]) -> None:
    client, server = pair

    async def send_burst(member: AsyncGossiper) -> list[Any]:
        calls = [member.call(server.endpoint, "echo", 1, timeout_seconds=60) for _ in range(1_000)]
        return await asyncio.gather(*calls, return_exceptions=True)

    assert {type(result) for result in client.run_async(send_burst)} <= {int, OverloadedError}


def test_run_async_refuses_to_wait_for_itself(pair: tuple[Gossiper, Gossiper]) -> None:
    client, server = pair

    async def nest(member: AsyncGossiper) -> None:
        assert await member.call(server.endpoint, "echo", 1) == 1
        with pytest.raises(LifecycleError):
            client.call(server.endpoint, "echo", 1)
        client.run_async(nest)

    with pytest.raises(LifecycleError):
        client.run_async(nest)


PEER = """
import os, sys, time
from gossiper import GossipConfig, Gossiper
member = Gossiper(GossipConfig.local(seeds=(sys.argv[1],)))
member.handler("who")(lambda: "peer")
member.handler("die")(lambda: os._exit(1))
member.handler("hang")(lambda: time.sleep(600))
with member:
    print(member.endpoint, flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["die", "hang", "kill"])
def test_real_peer_that_ends(eventually: Callable[..., None], end: str) -> None:
    with Gossiper(GossipConfig.local()) as member:
        member.handler("who")(lambda: "local")
        member.handler("die")(lambda: "repeated")
        command = [sys.executable, "-c", PEER, member.endpoint]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer:
            assert peer.stdout is not None
            endpoint = peer.stdout.readline().strip()
            eventually(lambda: member.is_alive(endpoint), "the peer is up")
            key = find_key(member, endpoint)
            assert member.call_owner(key, "who") == "peer"
            if end == "kill":
                peer.send_signal(signal.SIGKILL)
                peer.wait()
                eventually(lambda: _is_refused(member, endpoint), "the connection is refused")
                assert member.call_owner(key, "who") == "local"
            else:
                with pytest.raises(UnreachableError if end == "die" else CallTimeoutError) as caught:
                    member.call_owner(key, end, timeout_seconds=30 if end == "die" else 2)
                assert getattr(caught.value, "may_have_run", False)
            peer.communicate(timeout=30)  # A hung handler does not block the exit.


def _is_refused(member: Gossiper, endpoint: str) -> bool:
    with pytest.raises(UnreachableError) as caught:
        member.call(endpoint, "who")
    return "refused" in str(caught.value).lower()


INTERRUPTED_PROGRAM = """
import asyncio, signal, sys, threading
from gossiper import AsyncGossiper, GossipConfig, Gossiper

def interrupt(*_):
    raise {error}

async def work():
    signal.raise_signal(signal.SIGTERM)

async def main():
    async with AsyncGossiper(GossipConfig.local()) as member:
        member.handler("work")(work)
        threading.Thread(target=caller.call, args=(member.endpoint, "work"), daemon=True).start()
        await asyncio.sleep(30)

signal.signal(signal.SIGTERM, interrupt)
with Gossiper(GossipConfig.local()) as caller:
    try:
        asyncio.run(main())
    except {error}:
        print("interrupted")
"""


@pytest.mark.slow
@pytest.mark.parametrize("error", ["SystemExit", "KeyboardInterrupt"])
def test_signal_during_a_coroutine_handler_ends_the_program(error: str) -> None:
    command = [sys.executable, "-c", INTERRUPTED_PROGRAM.format(error=error)]
    assert subprocess.run(command, capture_output=True, text=True, timeout=40, check=True).stdout == "interrupted\n"


def test_deadline_between_two_owners_is_not_reported_as_a_missing_handler() -> None:
    async def scenario() -> None:
        async with (
            AsyncGossiper(GossipConfig.local()) as web,
            AsyncGossiper(replace(GossipConfig.local(), seeds=(web.endpoint,))) as worker,
        ):
            await worker.wait_settled()
            # The caller's loop stalls while the first owner, which lacks the handler, replies.
            asyncio.get_running_loop().call_soon(time.sleep, 0.3)
            with pytest.raises(CallTimeoutError):
                await worker.call_owner(find_key(worker, worker.endpoint), "who", timeout_seconds=0.2)

    asyncio.run(scenario())
