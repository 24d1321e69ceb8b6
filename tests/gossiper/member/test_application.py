"""What applications do to the process that a member shares with them: over gRPC, on loopback."""

from __future__ import annotations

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
from peerkit.rpc.channels import open_channel


def config(*seeds: str, data_dir: Path | None = None) -> GossipConfig:
    """A member that is suspected after little more than a second."""
    return GossipConfig(
        cluster_name="test",
        listen="127.0.0.1:0",
        seeds=seeds,
        data_dir=data_dir,
        interval_seconds=0.1,
        acceptable_pause_seconds=0.5,
    )


@pytest.fixture
def other() -> Iterator[Gossiper]:
    """Another member, which watches."""
    with Gossiper(config()) as g:
        yield g


def health(observer: Gossiper, endpoint: str) -> str:
    view = observer.member(endpoint)
    return "" if view is None else view.get("HEALTH") or ""


def meet(*members: AsyncGossiper | Gossiper) -> None:
    wait_until(lambda: all(a.is_alive(b.endpoint) for a in members for b in members), "all see all", 30)


@pytest.mark.parametrize("services", [(), (lambda _server: None,)], ids=["alone", "with services"])
async def test_who_blocks_its_event_loop_is_up_and_does_not_serve(other: Gossiper, services: Any) -> None:
    async with AsyncGossiper(config(other.endpoint), services=services) as g:
        meet(other, g)
        events = other.events()
        # As a handler does that calls time.sleep or computes: nothing of this loop runs meanwhile.
        wait_until(lambda: "blocked for 2 s" in health(other, g.endpoint), "told", 30)
        assert [view.serving for view in other.members() if view.endpoint == g.endpoint] == [False]
        assert "Not serving     : its event loop" in format_explanation(other.explain(g.endpoint))
        async with asyncio.timeout(30):
            while health(other, g.endpoint) != "serving":
                await asyncio.sleep(0.05)
        other.stop()
        assert not [event async for event in events if isinstance(event, EndpointSuspected | EndpointDead)]


async def test_a_full_thread_pool_of_the_application_delays_nothing(other: Gossiper, tmp_path: Path) -> None:
    release = threading.Event()
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    jobs = [asyncio.create_task(asyncio.to_thread(release.wait)) for _ in range(3)]
    await asyncio.sleep(0)
    try:
        async with asyncio.timeout(30), AsyncGossiper(config(other.endpoint, data_dir=tmp_path)) as g:
            meet(other, g)
            assert await g.publish({"a": "1"}) > 0
    finally:
        release.set()
        await asyncio.gather(*jobs)


def test_under_uvloop(other: Gossiper) -> None:
    async def application() -> list[str | None]:
        async with AsyncGossiper(config(other.endpoint)) as g:
            meet(other, g)
            read = asyncio.create_task(anext(g.watch("answer")))
            await asyncio.sleep(0)
            other.publish({"answer": "42"})
            async with asyncio.timeout(30):
                value = await read
            timers = await g._loop.run(loop_name)
            return [value.value, timers]

    async def loop_name() -> str:
        return type(asyncio.get_running_loop()).__module__

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(application()) == ["42", "asyncio.unix_events"]


# -- threads -----------------------------------------------------------------------------------------------------------


def test_a_member_for_threads(other: Gossiper) -> None:
    with Gossiper(config(other.endpoint)) as g:
        seen: list[str] = []
        # Events end with the member, and so does the thread.
        reader = threading.Thread(target=lambda: seen.extend(type(event).__name__ for event in g.events()))
        reader.start()
        meet(other, g)
        with pytest.raises(PublishError, match="gossiper itself"):
            g.publish({"STATUS": "NORMAL"})
        version = other.publish({"role": "worker"})
        watched = next(g.watch("role"))
        assert (watched.endpoint, watched.value) == (other.endpoint, "worker")
        assert g.wait_settled(timeout_seconds=30)
        view = g.member(other.endpoint)
        assert view is not None
        assert view.states["role"].version == version
        assert sorted(answer.peer for answer in g.query("who", timeout_seconds=0.2)) == []
        assert g.explain(other.endpoint).liveness == "alive"
    reader.join(30)
    assert not reader.is_alive()
    assert seen[:2] == ["EndpointJoined", "EndpointAlive"]
    with pytest.raises(NotRunningError):
        g.publish({"a": "1"})


def test_members_are_read_in_all_threads_while_they_change(other: Gossiper) -> None:
    """No reader sees half a change: the two values of one call have one version."""
    done = threading.Event()
    halves: list[EndpointView] = []

    def read() -> None:
        while not done.is_set():
            halves.extend(view for view in other.members() if view.get("a") != view.get("b"))

    with Gossiper(config(other.endpoint)) as g, ExitStack() as stack:
        readers = [threading.Thread(target=read) for _ in range(3)]
        for reader in readers:
            stack.callback(reader.join)
        stack.callback(done.set)
        for reader in readers:
            reader.start()
        for number in range(30):
            g.publish({"a": str(number), "b": str(number)})
        wait_until(lambda: any(view.get("a") == "29" for view in other.members()), "the last value arrives", 30)
    assert halves == []


def test_an_application_that_said_it_lives_and_says_so_no_more(other: Gossiper) -> None:
    with Gossiper(config(other.endpoint)) as g:
        g.alive(within_seconds=0.5)
        wait_until(lambda: "unresponsive" in health(other, g.endpoint), "told", 30)
        g.alive()
        wait_until(lambda: health(other, g.endpoint) == "serving", "withdrawn", 30)


async def test_a_plain_for_does_not_block_an_event_loop() -> None:
    async with AsyncGossiper(config()) as g:
        with pytest.raises(LifecycleError, match="async for"):
            next(g.events())


# -- forks -------------------------------------------------------------------------------------------------------------

FORKS = """
import os, sys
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

def refused():
    unhealthy = lambda: g.set_health(serving=False)
    for call in (g.members, g.stop, lambda: g.publish({"a": "1"}), g.events, unhealthy, member().start):
        try:
            call()
        except LifecycleError as error:
            assert "after the fork" in str(error)
        else:
            raise AssertionError(call)

g = member()
def start():
    with g:
        assert g.is_alive(g.endpoint)

in_child(start)  # gunicorn --preload: made before the fork, started after it
with g:
    in_child(refused)
    assert g.publish({"a": "1"}) > 0
"""


def test_a_member_is_started_after_a_fork() -> None:
    ran = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_green_threads_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """With them the start would hang for ever."""
    monkeypatch.setattr("gossiper.member.protocol_loop._loops", {})
    monkeypatch.setattr("_thread.start_new_thread", lambda *_: 0)
    with pytest.raises(LifecycleError, match="gthread"):
        Gossiper(config()).start()


# -- services of the application ---------------------------------------------------------------------------------------


async def test_services_work_in_the_event_loop_of_the_application() -> None:
    loops = set()

    async def one(request: bytes, context: Any) -> bytes:
        loops.add(asyncio.get_running_loop())
        if request == b"no":
            await context.abort(grpc.StatusCode.NOT_FOUND, "there is none")
        return request * 2

    async def many(requests: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        loops.add(asyncio.get_running_loop())
        async for request in requests:
            yield request
            yield request

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {
            "One": grpc.unary_unary_rpc_method_handler(one),
            "Many": grpc.stream_stream_rpc_method_handler(many),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    async with AsyncGossiper(config(), services=[register]) as g, open_channel(g.endpoint) as channel:
        call: Any = channel.unary_unary("/shop.Shop/One")
        assert await call(b"a", timeout=30) == b"aa"
        with pytest.raises(grpc.aio.AioRpcError, match="there is none"):
            await call(b"no", timeout=30)
        stream: Any = cast("Any", channel).stream_stream("/shop.Shop/Many")(iter([b"a", b"b"]))
        assert [answer async for answer in stream] == [b"a", b"a", b"b", b"b"]
        assert loops == {asyncio.get_running_loop()}


async def test_a_message_that_the_application_refuses_is_freed_at_once() -> None:
    """As that of gossip: else strangers would fill the memory before the garbage collector runs."""

    async def refuse(_request: bytes, context: Any) -> bytes:
        return cast("bytes", await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no"))

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {"Refuse": grpc.unary_unary_rpc_method_handler(refuse)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    data = b"\xff" * 1_234_567
    async with AsyncGossiper(config(), services=[register]) as g, grpc.aio.insecure_channel(g.endpoint) as channel:
        call: Any = channel.unary_unary("/shop.Shop/Refuse")
        gc.collect()
        gc.disable()
        try:
            with pytest.raises(grpc.aio.AioRpcError, match="no"):
                await call(data, timeout=30)
            async with asyncio.timeout(30):  # the server may still be through with it in its thread
                while any(
                    type(part) is bytes and part == data and part is not data
                    for thing in gc.get_objects()
                    for part in gc.get_referents(thing)
                ):
                    await asyncio.sleep(0.05)
        finally:
            gc.enable()


async def test_the_application_may_use_a_call_that_its_client_has_given_up() -> None:
    """gRPC has freed it by then, and a busy event loop learns that later. Whoever reads freed memory crashes."""
    outcomes: list[str] = []
    begun, given_up, done = threading.Event(), threading.Event(), asyncio.Event()

    async def busy(request: bytes, context: Any) -> bytes:
        begun.set()
        given_up.wait(30)
        wait_until(lambda: context.ended, "the server knows", 30)
        for _ in range(10):  # until it is through with the call
            g._loop.call(lambda: None)
        assert context.peer().startswith("ipv4:127.0.0.1:")
        for use in (context.read, lambda: context.write(b"late"), lambda: context.abort(grpc.StatusCode.ABORTED)):
            try:
                await use()
            except asyncio.CancelledError:
                outcomes.append("cancelled")
        done.set()
        return request

    def register(server: grpc.aio.Server) -> None:
        methods: dict[str, Any] = {"Busy": grpc.unary_unary_rpc_method_handler(busy)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("shop.Shop", methods),))

    def give_up() -> None:
        with grpc.insecure_channel(g.endpoint) as channel:
            call: Any = channel.unary_unary("/shop.Shop/Busy")
            answer = call.future(b"a")
            begun.wait(30)
            answer.cancel()
        given_up.set()

    async with AsyncGossiper(config(), services=[register]) as g:
        await asyncio.to_thread(give_up)
        async with asyncio.timeout(30):
            await done.wait()
    assert outcomes == ["cancelled"] * 3


# -- what members look like elsewhere ----------------------------------------------------------------------------------


def test_members_and_events_fit_into_sets_json_pickle_and_copies(other: Gossiper) -> None:
    (member,) = other.members()
    for value in (member, EndpointAlive(member.endpoint, member, member)):
        assert {value, pickle.loads(pickle.dumps(value)), copy.deepcopy(value)} == {value}
        assert json.loads(json.dumps(dataclasses.asdict(value)))["endpoint"] == other.endpoint
    assert repr(member) == f"<{other.endpoint} alive NORMAL>"
    with pytest.raises(TypeError, match="publish"):
        cast("Any", member.states)["role"] = None


@pytest.mark.parametrize(
    "send",
    [
        lambda g, text: g.publish({"a": text}),
        lambda g, text: g.broadcast(text),
        lambda g, text: g.query(text),
        lambda g, text: g.set_health(serving=False, reason=text),
    ],
)
def test_text_that_cannot_be_sent_is_refused(other: Gossiper, send: Callable[[Gossiper, str], object]) -> None:
    with pytest.raises(PublishError, match="surrogate"):
        send(other, "caf\udce9")


def test_help_shows_every_setting() -> None:
    text = pydoc.render_doc(GossipConfig)
    assert [field.name for field in dataclasses.fields(GossipConfig) if f" {field.name}: " not in text] == []


def test_the_document_of_web_services_names_what_exists() -> None:
    text = (Path(__file__).resolve().parents[3] / "docs/in-a-web-service.md").read_text()
    for called in re.findall(r"\bg\.(\w+)", text) + re.findall(r"`(\w+)\(\)`", text):
        assert hasattr(Gossiper, called), called
    for attribute in re.findall(r"`member\.(\w+)", text):
        assert hasattr(EndpointView, attribute), attribute
    for block in re.findall(r"(?s)```python\n(.*?)```", text):
        compile(block, "docs/in-a-web-service.md", "exec")


def test_a_member_that_nobody_stopped_says_goodbye_at_the_end(other: Gossiper) -> None:
    program = f"""
import sys
from gossiper import EndpointAlive, Gossiper, GossipConfig
g = Gossiper(GossipConfig.local(seeds=("{other.endpoint}",)))
g.start()
next(event for event in g.events() if isinstance(event, EndpointAlive) and event.endpoint == "{other.endpoint}")
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as process:
        events = other.events()
        next(event for event in events if isinstance(event, EndpointAlive))
        process.communicate(timeout=60)
        dead = next(event for event in events if isinstance(event, EndpointDead))
    assert (process.returncode, dead.reason) == (0, "shutdown")
