"""Tests for a member embedded in an application's process: event loops, threads, forks and shared gRPC services."""

import asyncio
import copy
import dataclasses
import gc
import json
import pickle
import pydoc
import re
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

import grpc
import grpc.aio
import pytest
import uvloop
from raw_channels import open_blocking_member_channel, open_member_channel

from gossiper import (
    AsyncGossiper,
    EndpointAlive,
    EndpointDead,
    EndpointSuspected,
    EndpointView,
    GossipConfig,
    Gossiper,
    LifecycleError,
    NotRunningError,
    PublishError,
    format_explanation,
)
from gossiper_tools.kvstore.devcluster.children import wait_until


def make_config(*seeds: str, data_dir: Path | None = None) -> GossipConfig:
    """Return the configuration of a member that is suspected after just over one second of silence."""
    return GossipConfig(
        cluster_name="test",
        listen="127.0.0.1:0",
        seeds=seeds,
        data_dir=data_dir,
        interval_seconds=0.1,
        acceptable_pause_seconds=0.5,
    )


@pytest.fixture
def observer() -> Iterator[Gossiper]:
    """Start a second member that observes the member under test."""
    with Gossiper(make_config()) as node:
        yield node


def get_health(observer: Gossiper, endpoint: str) -> str:
    view = observer.member(endpoint)
    return "" if view is None else view.get("HEALTH") or ""


def wait_until_all_alive(*members: AsyncGossiper | Gossiper) -> None:
    wait_until(
        lambda: all(a.is_alive(b.endpoint) for a in members for b in members), "all members see each other as alive", 30
    )


def make_member_with(register: Callable[[grpc.aio.Server], None], *seeds: str) -> AsyncGossiper:
    member = AsyncGossiper(make_config(*seeds))
    member.add_service(register)
    return member


@pytest.mark.slow
async def test_member_with_a_blocked_event_loop_is_up_but_not_serving(observer: Gossiper) -> None:
    async with make_member_with(lambda _server: None, observer.endpoint) as node:
        wait_until_all_alive(observer, node)
        events = observer.events()
        # Block this event loop, like a handler that calls time.sleep or runs a long computation.
        wait_until(lambda: "blocked for 2 s" in get_health(observer, node.endpoint), "the blocked loop is reported", 30)
        assert [view.serving for view in observer.members() if view.endpoint == node.endpoint] == [False]
        assert re.search("Not serving +: .*event loop", format_explanation(observer.explain(node.endpoint)))
        async with asyncio.timeout(30):
            while get_health(observer, node.endpoint) != "serving":
                await asyncio.sleep(0.05)
        observer.stop()
        assert not [event async for event in events if isinstance(event, EndpointSuspected | EndpointDead)]


async def test_saturated_default_executor_does_not_delay_the_member(observer: Gossiper, tmp_path: Path) -> None:
    release = threading.Event()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    jobs = [asyncio.create_task(asyncio.to_thread(release.wait)) for _ in range(3)]
    await asyncio.sleep(0)
    try:
        async with asyncio.timeout(30), AsyncGossiper(make_config(observer.endpoint, data_dir=tmp_path)) as node:
            wait_until_all_alive(observer, node)
            assert await node.publish({"a": "1"}) > 0
    finally:
        release.set()
        await asyncio.gather(*jobs)


def test_member_works_under_uvloop(observer: Gossiper) -> None:
    async def application() -> list[str | None]:
        async with AsyncGossiper(make_config(observer.endpoint)) as node:
            wait_until_all_alive(observer, node)
            read = asyncio.create_task(anext(node.watch("answer")))
            await asyncio.sleep(0)
            observer.publish({"answer": "42"})
            async with asyncio.timeout(30):
                value = await read
            protocol_loop_module = await node._loop.run(get_loop_module)
            return [value.value, protocol_loop_module]

    async def get_loop_module() -> str:
        return type(asyncio.get_running_loop()).__module__

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(application()) == ["42", "asyncio.unix_events"]


# -- threads -----------------------------------------------------------------------------------------------------------


def test_blocking_api_works_across_threads(observer: Gossiper) -> None:
    with Gossiper(make_config(observer.endpoint)) as node:
        seen: list[str] = []
        # The event iterator ends when the member stops, which ends the thread.
        reader = threading.Thread(target=lambda: seen.extend(type(event).__name__ for event in node.events()))
        reader.start()
        wait_until_all_alive(observer, node)
        with pytest.raises(PublishError, match="reserved"):
            node.publish({"STATUS": "NORMAL"})
        version = observer.publish({"role": "worker"})
        update = next(node.watch("role"))
        assert (update.endpoint, update.value) == (observer.endpoint, "worker")
        assert node.wait_settled(timeout_seconds=30)
        view = node.member(observer.endpoint)
        assert view is not None
        assert view._versioned["role"].version == version
        assert node.explain(observer.endpoint).liveness == "alive"
    reader.join(30)
    assert not reader.is_alive()
    assert seen[:2] == ["EndpointJoined", "EndpointAlive"]
    with pytest.raises(NotRunningError):
        node.publish({"a": "1"})


@pytest.mark.slow
def test_concurrent_readers_see_atomic_updates(observer: Gossiper) -> None:
    """No reader sees a partial update, because values that are published together share one version."""
    done = threading.Event()
    partial_views: list[EndpointView] = []

    def read() -> None:
        while not done.is_set():
            partial_views.extend(view for view in observer.members() if view.get("a") != view.get("b"))

    with Gossiper(make_config(observer.endpoint)) as node, ExitStack() as stack:
        readers = [threading.Thread(target=read) for _ in range(3)]
        for reader in readers:
            stack.callback(reader.join)
        stack.callback(done.set)
        for reader in readers:
            reader.start()
        for number in range(30):
            node.publish({"a": str(number), "b": str(number)})
        wait_until(lambda: any(view.get("a") == "29" for view in observer.members()), "the last value arrives", 30)
    assert partial_views == []


def test_missed_application_keepalive_is_reported_as_unresponsive(observer: Gossiper) -> None:
    with Gossiper(make_config(observer.endpoint)) as node:
        node.report_progress(within_seconds=0.5)
        wait_until(
            lambda: "unresponsive" in get_health(observer, node.endpoint), "the missed keepalive is reported", 30
        )
        node.report_progress()
        wait_until(lambda: get_health(observer, node.endpoint) == "serving", "the member is serving again", 30)


async def test_blocking_iteration_inside_an_event_loop_is_rejected() -> None:
    async with AsyncGossiper(make_config()) as node:
        with pytest.raises(LifecycleError, match="async"):
            next(node.events())


# -- forks -------------------------------------------------------------------------------------------------------------

FORK_PROGRAM = """
import os, sys, warnings
from gossiper import Gossiper, GossipConfig, LifecycleError

def member():
    return Gossiper(GossipConfig.local())

def in_child(work):
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
    else:
        try:
            work()
        except BaseException as error:
            print(error, file=sys.stderr)
            os._exit(1)
        os._exit(0)

def assert_calls_are_rejected():
    unhealthy = lambda: g.set_health(serving=False)
    for call in (g.members, g.stop, lambda: g.publish({"a": "1"}), g.events, unhealthy, member().start):
        try:
            call()
        except LifecycleError as error:
            assert "fork" in str(error)
        else:
            raise AssertionError(call)

g = member()
def start():
    with g:
        assert g.is_alive(g.endpoint)

in_child(start)  # As with gunicorn --preload: created before the fork and started after it.
with g:
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python 3.12 warns about such a fork.
    in_child(assert_calls_are_rejected)
    assert g.publish({"a": "1"}) > 0
"""


@pytest.mark.slow
def test_member_can_start_after_a_fork_but_cannot_be_inherited_while_running() -> None:
    result = subprocess.run(
        [sys.executable, "-c", FORK_PROGRAM], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_green_threads_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Green threads are rejected with an error, because ``start`` would otherwise hang forever."""
    monkeypatch.setattr("gossiper.member.threads.protocol_loop._loops", {})
    monkeypatch.setattr("_thread.start_new_thread", lambda *_: 0)
    with pytest.raises(LifecycleError, match="gthread"):
        Gossiper(make_config()).start()


# -- application services ----------------------------------------------------------------------------------------------


async def test_services_run_in_the_application_event_loop() -> None:
    loops = set()

    async def handle_unary(request: bytes, context: Any) -> bytes:
        loops.add(asyncio.get_running_loop())
        if request == b"no":
            await context.abort(grpc.StatusCode.NOT_FOUND, "item not found")
        return request * 2

    async def handle_stream(requests: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        loops.add(asyncio.get_running_loop())
        async for request in requests:
            yield request
            yield request

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {
            "One": grpc.unary_unary_rpc_method_handler(handle_unary),
            "Many": grpc.stream_stream_rpc_method_handler(handle_stream),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    async with make_member_with(register) as node, open_member_channel(node.endpoint) as channel:
        call: Any = channel.unary_unary("/shop.Shop/One")
        assert await call(b"a", timeout=30) == b"aa"
        with pytest.raises(grpc.aio.AioRpcError, match="item not found"):
            await call(b"no", timeout=30)
        stream: Any = cast("Any", channel).stream_stream("/shop.Shop/Many")(iter([b"a", b"b"]))
        assert [reply async for reply in stream] == [b"a", b"a", b"b", b"b"]
        assert loops == {asyncio.get_running_loop()}


async def test_message_rejected_by_the_application_is_freed_immediately() -> None:
    """A rejected message is freed without the garbage collector, so unknown peers cannot exhaust memory."""

    async def reject(_request: bytes, context: Any) -> bytes:
        return cast("bytes", await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no"))

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {"Refuse": grpc.unary_unary_rpc_method_handler(reject)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    data = b"\xff" * 1_234_567
    async with (
        make_member_with(register) as node,
        open_member_channel(node.endpoint) as channel,
    ):
        call: Any = channel.unary_unary("/shop.Shop/Refuse")
        gc.collect()
        gc.disable()
        try:
            with pytest.raises(grpc.aio.AioRpcError, match="no"):
                await call(data, timeout=30)
            async with asyncio.timeout(30):  # The server thread may still be finishing the call.
                while any(
                    type(referent) is bytes and referent == data and referent is not data
                    for referrer in gc.get_objects()
                    for referent in gc.get_referents(referrer)
                ):
                    await asyncio.sleep(0.05)
        finally:
            gc.enable()


async def test_application_can_safely_use_a_cancelled_call() -> None:
    """A handler can still use its context after gRPC has freed the cancelled call, without crashing the process."""
    outcomes: list[str] = []
    call_started, call_cancelled, done = threading.Event(), threading.Event(), asyncio.Event()

    async def handle_slowly(request: bytes, context: Any) -> bytes:
        call_started.set()
        call_cancelled.wait(30)
        wait_until(lambda: context.is_finished, "the server sees the cancellation", 30)
        for _ in range(10):  # Let the protocol loop finish the call.
            node._loop.call(lambda: None)
        assert context.peer().startswith("ipv4:127.0.0.1:")
        for operation in (context.read, lambda: context.write(b"late"), lambda: context.abort(grpc.StatusCode.ABORTED)):
            try:
                await operation()
            except asyncio.CancelledError:
                outcomes.append("cancelled")
        done.set()
        return request

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {"Busy": grpc.unary_unary_rpc_method_handler(handle_slowly)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    def start_and_cancel_call() -> None:
        with open_blocking_member_channel(node.endpoint) as channel:
            call: Any = channel.unary_unary("/shop.Shop/Busy")
            reply = call.future(b"a")
            call_started.wait(30)
            reply.cancel()
        call_cancelled.set()

    async with make_member_with(register) as node:
        await asyncio.to_thread(start_and_cancel_call)
        async with asyncio.timeout(30):
            await done.wait()
    assert outcomes == ["cancelled"] * 3


# -- serialization, documentation and exit -----------------------------------------------------------------------------


def test_members_and_events_can_be_hashed_serialized_and_copied(observer: Gossiper) -> None:
    (member,) = observer.members()
    for value in (member, EndpointAlive(member.endpoint, member, member)):
        assert {value, pickle.loads(pickle.dumps(value)), copy.deepcopy(value)} == {value}
        assert json.loads(json.dumps(dataclasses.asdict(value)))["endpoint"] == observer.endpoint
    assert repr(member) == f"<{observer.endpoint} alive NORMAL>"
    with pytest.raises(TypeError, match="publish"):
        cast("Any", member.metadata)["role"] = None


@pytest.mark.parametrize(
    "send",
    [
        lambda node, text: node.publish({"a": text}),
        lambda node, text: node.broadcast(text),
    ],
)
def test_unencodable_string_is_rejected(observer: Gossiper, send: Callable[[Gossiper, str], object]) -> None:
    with pytest.raises(PublishError, match="surrogate"):
        send(observer, "caf\udce9")


def test_help_shows_every_setting() -> None:
    text = pydoc.render_doc(GossipConfig)
    assert [field.name for field in dataclasses.fields(GossipConfig) if f" {field.name}: " not in text] == []


@pytest.mark.slow
def test_running_member_announces_its_shutdown_at_interpreter_exit(observer: Gossiper) -> None:
    program = f"""
import sys
from gossiper import EndpointAlive, Gossiper, GossipConfig
g = Gossiper(GossipConfig.local(seeds=("{observer.endpoint}",)))
g.start()
next(event for event in g.events() if isinstance(event, EndpointAlive) and event.endpoint == "{observer.endpoint}")
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        events = observer.events()
        next(event for event in events if isinstance(event, EndpointAlive))
        process.communicate(timeout=60)
        dead = next(event for event in events if isinstance(event, EndpointDead))
    assert (process.returncode, dead.reason) == (0, "shutdown")
