"""Tests that the application cannot block the protocol thread through anything that the two share."""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from types import FrameType
from typing import Any
from unittest.mock import patch

import pytest

from gossiper import AsyncGossiper, GossipConfig, Gossiper, LifecycleError, UserEvent
from gossiper.member.threads.engine_access import EngineAccess
from gossiper.member.threads.protocol_loop import ProtocolLoop, _get_protocol_loop
from gossiper.member.threads.runs import Tenure
from gossiper.testing import MemoryCluster, run
from peerkit import log_queue
from peerkit.logs import get_logger

WAIT_SECONDS = 10.0
logger = get_logger("gossiper.test")


@pytest.fixture
def member() -> Iterator[Gossiper]:
    with Gossiper(GossipConfig.local()) as member:
        yield member


def completes_on_protocol_thread(function: Callable[[], object]) -> bool:
    """Return True if ``function`` returns, and the protocol thread then runs the callbacks that it has scheduled."""
    loop, done = _get_protocol_loop(), threading.Event()

    def run(iterations: int) -> None:
        if iterations:
            loop.call_soon(run, iterations - 1)
        else:
            done.set()

    loop.call_soon_threadsafe(function)
    loop.call_soon_threadsafe(run, 5)
    return done.wait(WAIT_SECONDS)


@contextmanager
def blocked_logging() -> Iterator[None]:
    """Block every part of logging that belongs to the application: the record factory, handlers and the module lock."""
    released, factory = threading.Event(), logging.getLogRecordFactory()

    def make_record(*args: Any, **options: Any) -> logging.LogRecord:
        released.wait()
        return factory(*args, **options)

    logging.setLogRecordFactory(make_record)
    logging.root.setLevel(logging.root.level)  # clears the caches that are filled under the module lock
    try:
        with vars(logging)["_lock"]:
            yield
    finally:
        logging.setLogRecordFactory(factory)
        released.set()


def test_debug_records_leave_room_for_a_warning(
    member: Gossiper, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def log() -> None:
        for level in [logging.DEBUG] * 50 + [logging.WARNING]:
            logger.log(level, "at level %d", level)

    monkeypatch.setattr(log_queue, "LOG_QUEUE_MAX", 20)
    caplog.set_level(logging.DEBUG, "gossiper.test")
    with blocked_logging():
        assert completes_on_protocol_thread(log)
    member.stop()
    assert f"at level {logging.WARNING}" in caplog.text


def test_blocked_logging_drops_and_counts_records(
    member: Gossiper, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_dropped() -> float:
        return dict(member.metrics.snapshot())["gossiper_log_records_dropped_total"]

    monkeypatch.setattr(log_queue, "LOG_QUEUE_MAX", 10)
    earlier_count = count_dropped()
    with blocked_logging():
        assert completes_on_protocol_thread(lambda: [logger.warning("line %d", number) for number in range(50)])  # type: ignore[func-returns-value]  # a loop in a lambda
    member.stop()
    lines = [record.getMessage() for record in caplog.records if record.name == "gossiper.test"]
    assert lines[:5] == [f"line {number}" for number in range(5)]
    assert len(lines) <= 11
    assert count_dropped() - earlier_count == 50 - len(lines)
    assert "log records because" in caplog.text


def test_blocked_handler_delays_neither_asyncio_errors_nor_the_stop(member: Gossiper) -> None:
    handler = logging.StreamHandler()
    logging.root.addHandler(handler)
    handler.acquire()
    try:
        assert completes_on_protocol_thread(lambda: 1 / 0)
        member.stop()
    finally:
        handler.release()
        logging.root.removeHandler(handler)
        ProtocolLoop(own_thread=True).wait(log_queue.flush_logs)


def test_blocked_handler_delays_neither_a_failing_job_nor_its_stop() -> None:
    def fail_then_hang(_: object) -> None:
        runs.append(None)
        if len(runs) == 1:
            raise ValueError("the job failed")
        is_hanging.set()
        released.wait()

    runs: list[None] = []
    is_hanging, released, handler = threading.Event(), threading.Event(), logging.StreamHandler()
    member = Gossiper(replace(GossipConfig.local(), shutdown_grace_seconds=0.1))
    member.run_periodically("report", fail_then_hang, interval_seconds=0.1)
    stopper = threading.Thread(target=member.stop)
    logging.root.addHandler(handler)
    handler.acquire()
    try:
        member.start()
        assert is_hanging.wait(WAIT_SECONDS)
        stopper.start()
        stopper.join(WAIT_SECONDS)
        assert not stopper.is_alive()
    finally:
        released.set()
        handler.release()
        logging.root.removeHandler(handler)
        member.stop()
        ProtocolLoop(own_thread=True).wait(log_queue.flush_logs)


def test_queued_record_describes_its_origin(member: Gossiper, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        values = ["a\n"]
        try:
            values.remove("b")
        except ValueError:
            logger.exception("failed with %s", values)
        values.clear()

    with blocked_logging():
        assert completes_on_protocol_thread(fail)
    fail()
    member.stop()
    records = [record for record in caplog.records if record.name == "gossiper.test"]
    assert {record.threadName for record in records} == {"gossiper", threading.current_thread().name}
    for record in records:
        assert (record.funcName, record.getMessage()) == ("fail", "failed with ['a\\n']")
        assert record.exc_info
        assert record.exc_info[0] is ValueError


@pytest.mark.usefixtures("member")
def test_record_of_another_thread_is_emitted_in_its_context_before_the_call_returns() -> None:
    request, seen = ContextVar[str]("request"), list[str]()
    request.set("mine")
    ProtocolLoop(own_thread=True).wait(log_queue.flush_logs)
    with patch.object(logger.logger, "filters", [lambda _: seen.append(request.get())]):
        logger.warning("a record")
        assert seen == ["mine"]


def test_error_of_the_event_loop_is_escaped(member: Gossiper, caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> None:
        raise ValueError("a\nb")

    assert completes_on_protocol_thread(fail)
    member.stop()
    assert "ValueError: a\\x0ab" in caplog.text


def test_no_level_shows_the_payload_of_a_broadcast(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.DEBUG, "gossiper.trace")
    with Gossiper(GossipConfig.local()) as a, Gossiper(replace(GossipConfig.local(), seeds=(a.endpoint,))) as b:
        b.wait_joined()
        events = a.events()
        b.broadcast("rotate", "hunter2")
        assert next(event for event in events if isinstance(event, UserEvent)).text == "hunter2"
    assert "name='rotate', payload_bytes=7" in caplog.text
    assert "hunter2" not in caplog.text


CALLS: dict[str, Callable[[Gossiper], object]] = {
    "members": lambda g: g.members(),
    "leader": lambda g: g.leader("cron"),
    "metrics": lambda g: (g.metrics.increment("own_total"), g.metrics.snapshot()),  # type: ignore[func-returns-value]  # two calls
    "publish": lambda g: g.publish({"own": "1"}),
    "events": lambda g: next(g.events()),
    "batch": lambda g: g.events().batch(1.0),
}


@pytest.mark.parametrize("name", CALLS)
def test_thread_that_stalls_at_any_line_of_a_call_does_not_block_the_protocol(member: Gossiper, name: str) -> None:
    """A signal handler, a finalizer or a debugger can stop a thread anywhere. Here it stops at every line once."""
    visited: set[tuple[str, int]] = set()
    blocking_lines: list[tuple[str, int]] = []

    def change_state() -> None:
        member.set_health(serving=False, reason=str(len(visited)))
        member.metrics.increment("own_total")

    def trace(frame: FrameType, *_: object) -> Any:
        line = (frame.f_code.co_filename, frame.f_lineno)
        if line not in visited and not blocking_lines:
            visited.add(line)
            if not completes_on_protocol_thread(change_state):
                blocking_lines.append(line)
        return trace

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        CALLS[name](member)
    finally:
        sys.settrace(previous_trace)
    assert len(visited) > 10
    assert not blocking_lines


@pytest.mark.parametrize("raises", [False, True])
def test_read_that_overlaps_a_change_is_repeated_on_the_protocol_thread(raises: bool) -> None:
    access, pair = EngineAccess(), [0, 0]
    access.loop = _get_protocol_loop()

    def change() -> None:
        with access:
            pair[:] = 1, 1

    def read() -> tuple[int, int, str]:
        first = pair[0]
        if not first:
            assert completes_on_protocol_thread(change)
            if raises:
                raise IndexError
        return first, pair[1], threading.current_thread().name

    assert access.read(read) == (1, 1, "gossiper")
    assert access.read(read) == (1, 1, threading.current_thread().name)
    with access:
        assert access.read(read) == (1, 1, "gossiper")


def test_blocking_call_from_a_finalizer_on_the_protocol_thread_is_rejected(member: Gossiper) -> None:
    with pytest.raises(LifecycleError, match="finalizer"):
        ProtocolLoop(own_thread=True).call(member.publish, {"a": "1"})


async def test_end_of_a_tenure_wakes_all_sleepers() -> None:
    tenure = Tenure("cron", 1)
    assert tenure.sleep(0)
    sleepers = [asyncio.get_running_loop().run_in_executor(None, tenure.sleep, 600) for _ in range(3)]
    await asyncio.sleep(0.01)
    tenure._end()
    tenure._end()
    assert await asyncio.gather(*sleepers) == [False] * 3


@pytest.fixture
def slow_log(member: Gossiper) -> Iterator[list[str]]:
    """Provide the errors that a slow handler has written. ``member`` has started the log thread, as any test may."""
    messages: list[str] = []

    class SlowHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            time.sleep(0.02)
            messages.append(record.getMessage())

    logging.root.addHandler(handler := SlowHandler(logging.ERROR))
    yield messages
    logging.root.removeHandler(handler)


def test_failure_in_virtual_time_is_logged_immediately(slow_log: list[str]) -> None:
    async def scenario() -> None:
        async with MemoryCluster() as cluster:
            node = await cluster.start_node()
            node.on_event(lambda _: 1 / 0)
            await asyncio.sleep(1)
            await node.broadcast("deploy")
            await asyncio.sleep(1)
            assert slow_log

    run(scenario())


@pytest.mark.parametrize("own_thread", [False, True])
async def test_failure_of_a_last_async_callback_is_logged_before_stop_returns(
    slow_log: list[str], own_thread: bool
) -> None:
    async def fail_after_the_stop(event: object) -> None:
        if isinstance(event, UserEvent):
            await node.wait_stopped()
            raise ZeroDivisionError

    async with AsyncGossiper(GossipConfig.local(), own_thread=own_thread) as node:
        node.on_event(fail_after_the_stop)
        await node.broadcast("deploy")
    assert len(slow_log) == 1


def test_failure_of_a_last_callback_is_logged_before_stop_returns(member: Gossiper, slow_log: list[str]) -> None:
    def fail_after_the_stop(event: object) -> None:
        if isinstance(event, UserEvent):
            member.wait_stopped()
            time.sleep(0.05)
            raise ZeroDivisionError

    member.on_event(fail_after_the_stop)
    member.broadcast("deploy")
    member.stop()
    assert len(slow_log) == 1
