"""Tests of how a member starts and stops what is attached to it."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import patch

import grpc
import pytest

from gossiper import AsyncGossiper, Gossiper, LifecycleError, NotRunningError, Status, UnreachableError
from gossiper.member.protocol.persistence import MemberFiles
from gossiper.testing import BlockingCluster, MemoryCluster, run

ENDPOINT = "127.0.0.9:7000"


@asynccontextmanager
async def record(log: list[str], name: str, _member: AsyncGossiper) -> AsyncIterator[None]:
    await asyncio.sleep(0.01)
    log.append(f"enter {name}")
    yield
    await asyncio.sleep(0.01)
    log.append(f"exit {name}")


def test_attachments_enclose_jobs_and_handlers() -> None:
    log: list[str] = []

    async def job(_: object) -> None:
        log.append("job")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            log.append("job ended")

    async def handle() -> None:
        await asyncio.sleep(0.5)
        log.append("handled")

    def setup(member: AsyncGossiper) -> None:
        member.run_while_leader("role", job)
        member.handler("handle")(handle)
        member.attach(partial(record, log, "a"))
        member.attach(partial(record, log, "b"))

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            peer, member = await cluster.start_node(), await cluster.start_node(setup=setup)
            await cluster.wait_until(lambda: "job" in log)
            call = asyncio.create_task(peer.call(member.endpoint, "handle"))
            await asyncio.sleep(0.1)
            await asyncio.gather(call, member.stop(), member.stop())
            assert log == ["enter a", "enter b", "job", "job ended", "handled", "exit b", "exit a"]
            await cluster.restart(member)
            assert log[7:9] == ["enter a", "enter b"]

    run(scenario())


def test_member_serves_only_while_its_attachments_run() -> None:
    async def scenario() -> None:
        observations: list[set[bool]] = []

        async def observe(member: AsyncGossiper) -> None:
            await cluster.converged(peer, member)
            try:
                has_run = await peer.call(member.endpoint, "application")
            except UnreachableError as error:
                has_run = error.may_have_run
            assert await peer.call(member.endpoint, "attachment")
            owns = [len(observer.owners("key", 2)) == 2 for observer in (peer, member)]
            observations.append({has_run, not member.not_ready_reason(), *owns})

        @asynccontextmanager
        async def attachment(member: AsyncGossiper) -> AsyncIterator[None]:
            member.handler("attachment")(lambda: True)
            await observe(member)
            yield
            await observe(member)
            member.set_health(serving=True)
            await observe(member)

        def setup(member: AsyncGossiper) -> None:
            member.handler("application")(lambda: True)
            member.attach(attachment)

        async with MemoryCluster() as cluster:
            peer = await cluster.start_node()
            await observe(await cluster.start_node(setup=setup))
        assert observations == [{False}, {True}, {False}, {False}]

    run(scenario())


@pytest.mark.parametrize("cause", ["error", "stop", "abort", "cancel"])
def test_start_that_does_not_finish_stops_everything(cause: str) -> None:
    log: list[str] = []
    members: list[AsyncGossiper] = []

    @asynccontextmanager
    async def fail(member: AsyncGossiper) -> AsyncIterator[None]:
        members.append(member)
        if cause == "error":
            raise OSError
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        yield

    def setup(member: AsyncGossiper) -> None:
        member.attach(partial(record, log, "a"))
        member.attach(fail)
        member.attach(partial(record, log, "b"))

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            start = asyncio.create_task(cluster.start_node(setup=setup))
            await cluster.wait_until(lambda: bool(members))
            if cause == "cancel":
                start.cancel()
            elif cause != "error":
                await getattr(members[0], cause)()
            with pytest.raises({"error": OSError, "cancel": asyncio.CancelledError}.get(cause, NotRunningError)):
                await start
            assert log == ["enter a", "exit a"]
            assert not members[0].info().gossip_active

    run(scenario())


@pytest.mark.parametrize("is_awaited", [False, True])
def test_member_that_stops_by_itself_exits_its_attachments(*, is_awaited: bool) -> None:
    async def scenario() -> None:
        log: list[str] = []
        async with MemoryCluster() as cluster:
            member = await cluster.start_node(
                "127.0.0.2:7000",
                seeds=(ENDPOINT,),
                setup=lambda member: member.attach(partial(record, log, "a")),
                wait=False,
            )
            await cluster.start_node(ENDPOINT, seeds=(ENDPOINT,))
            with patch.object(MemberFiles, "store_generation", side_effect=OSError("the disk is full")):
                await asyncio.wait_for(member.wait_stopped() if is_awaited else asyncio.sleep(100), 200)
            assert member.failure
            assert log == ["enter a", "exit a"]

    run(scenario())


def test_failed_exit_and_hung_handler_are_logged_and_the_stop_continues(caplog: pytest.LogCaptureFixture) -> None:
    log: list[str] = []

    @asynccontextmanager
    async def fail(_: AsyncGossiper) -> AsyncIterator[None]:
        yield
        raise OSError("cannot close")

    def setup(member: AsyncGossiper) -> None:
        member.handler("hang")(asyncio.Event().wait)
        member.attach(partial(record, log, "a"))
        member.attach(fail)

    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            peer, member = await cluster.start_node(), await cluster.start_node(setup=setup)
            call = asyncio.create_task(peer.call(member.endpoint, "hang", timeout_seconds=60))
            await asyncio.sleep(1)
            await member.stop()
            await asyncio.gather(call, return_exceptions=True)
            assert [view.status for view in peer.members()] == [Status.NORMAL, Status.SHUTDOWN]

    run(scenario())
    assert log == ["enter a", "exit a"]
    assert "cannot close" in caplog.text
    assert "'hang'" in caplog.text


def test_stop_in_a_partition_reports_no_loss_if_the_application_published_nothing() -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            peer = await cluster.start_node()
            member = await cluster.start_node(setup=lambda member: member.attach(partial(record, [], "a")))
            await asyncio.sleep(10)
            cluster.partition(peer, member)
            await member.stop()

    run(scenario())


def test_blocking_member_exits_on_abort_and_is_set_up_again() -> None:
    log: list[str] = []
    with BlockingCluster() as cluster:
        member = cluster.start_node(setup=lambda member: member.attach(partial(record, log, "a")))
        with pytest.raises(LifecycleError, match="before"):
            member.attach(partial(record, log, "late"))
        member.abort()
        assert log == ["enter a", "exit a"]
        cluster.kill(member)
        cluster.restart(member)
    assert log == ["enter a", "exit a"] * 2


def test_attachments_their_callbacks_and_services_share_the_loop_of_run_async() -> None:
    loops = {}

    async def note(name: str, *_: object) -> bytes:
        loops[name] = asyncio.get_running_loop()
        return b""

    @asynccontextmanager
    async def attachment(member: AsyncGossiper) -> AsyncIterator[None]:
        member.on_event(partial(note, "callback"))
        yield
        await note("attachment")

    method: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(partial(note, "service"))
    service = grpc.method_handlers_generic_handler("test.Service", {"Note": method})
    member = Gossiper("test", listen="127.0.0.1:0", plaintext=True)
    member.attach(attachment)
    member.add_service(lambda server: server.add_generic_rpc_handlers([service]))
    with member, grpc.insecure_channel(member.endpoint) as channel:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/test.Service/Note")
        call(b"", timeout=30)
        member.broadcast("event")
        member.run_async(partial(note, "run_async"))
    assert loops == dict.fromkeys(["attachment", "callback", "service", "run_async"], loops["run_async"])


PROGRAM = """
import asyncio, contextlib, threading
from gossiper import AsyncGossiper, GossipConfig, Gossiper

@contextlib.asynccontextmanager
async def attachment(member):
    yield
    await (asyncio.to_thread(int) if isinstance(g, Gossiper) else asyncio.sleep(0.01))
    print("exited", member.info().gossip_active)

def run_in_thread(work):
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    asyncio.run_coroutine_threadsafe(work, loop).result()

g = {kind}(GossipConfig.local())
g.attach(attachment)
{runner}(g.start())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "runner"), [("Gossiper", ""), ("AsyncGossiper", "asyncio.run"), ("AsyncGossiper", "run_in_thread")]
)
def test_program_that_never_stops_its_member_exits_its_attachments(kind: str, runner: str) -> None:
    command = [sys.executable, "-c", PROGRAM.format(kind=kind, runner=runner)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert process.stdout == "exited True\n"
    assert "Traceback" not in process.stderr
