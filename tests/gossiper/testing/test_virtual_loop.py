"""Tests for the virtual-time event loop: time, ordering, threads, errors, and the asyncio internals it relies on."""

import asyncio
import contextvars
import inspect
import socket
import threading
import time
from asyncio import base_events
from collections import deque
from collections.abc import Iterator
from typing import Any, NoReturn

import pytest

from gossiper.core.model.versions import Now
from gossiper.testing.virtual_loop import (
    START_MONOTONIC_SECONDS,
    START_WALL_SECONDS,
    VirtualClock,
    VirtualDeadlockError,
    VirtualEventLoop,
    VirtualLimitError,
    VirtualRunner,
    VirtualTimeError,
    get_running_virtual_loop,
    run,
)

DAY_SECONDS = 86_400.0


# -- time -----------------------------------------------------------------------------------------------------------


def test_week_of_virtual_time_passes_without_waiting() -> None:
    async def scenario() -> float:
        for _ in range(7):
            await asyncio.sleep(DAY_SECONDS)
        return get_running_virtual_loop().elapsed_seconds

    started_at = time.process_time()
    assert run(scenario(), limit_seconds=8 * DAY_SECONDS) == 7 * DAY_SECONDS
    assert time.process_time() - started_at < DAY_SECONDS


def test_timers_and_timeouts_fire_in_chronological_order() -> None:
    async def scenario() -> list[tuple[float, str]]:
        loop, timeline = get_running_virtual_loop(), []

        async def record_after(seconds: float, name: str) -> None:
            await asyncio.sleep(seconds)
            timeline.append((round(loop.elapsed_seconds, 6), name))

        async with asyncio.TaskGroup() as tasks:
            for seconds, name in ((3.0, "c"), (1.0, "a"), (0.1 + 0.2, "early"), (2.0, "b")):
                tasks.create_task(record_after(seconds, name))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(2.5):
                    await asyncio.Event().wait()
            timeline.append((loop.elapsed_seconds, "timeout"))
        return timeline

    assert run(scenario()) == [(0.3, "early"), (1.0, "a"), (2.0, "b"), (2.5, "timeout"), (3.0, "c")]


def test_short_sleeps_advance_time_at_large_clock_values() -> None:
    async def scenario() -> float:
        await asyncio.sleep(3e8)
        for _ in range(1000):
            await asyncio.sleep(0.001)
        return get_running_virtual_loop().elapsed_seconds

    assert run(scenario(), limit_seconds=1e9) == pytest.approx(3e8 + 1.0, abs=1e-3)


def test_wall_clock_supports_offset_drift_and_jumps() -> None:
    async def scenario() -> None:
        accurate_clock, skewed_clock = VirtualClock(), VirtualClock(offset_seconds=-60.0, drift=0.01)
        assert accurate_clock.now() == Now(START_MONOTONIC_SECONDS, START_WALL_SECONDS)
        assert skewed_clock.now() == Now(START_MONOTONIC_SECONDS, START_WALL_SECONDS - 60.0)
        await asyncio.sleep(100.0)
        assert accurate_clock.now() == Now(START_MONOTONIC_SECONDS + 100.0, START_WALL_SECONDS + 100.0)
        assert skewed_clock.now() == Now(START_MONOTONIC_SECONDS + 100.0, START_WALL_SECONDS + 41.0)
        skewed_clock.jump_wall(3600.0)
        assert skewed_clock.now() == Now(START_MONOTONIC_SECONDS + 100.0, START_WALL_SECONDS + 3641.0)
        assert accurate_clock.elapsed_seconds == 100.0

    run(scenario())
    assert run(read_wall_clock(), start_wall=5.0) == 5.0


async def read_wall_clock() -> float:
    return VirtualClock().now().wall


def test_stall_delays_timers_but_preserves_order() -> None:
    async def scenario() -> list[tuple[float, str]]:
        loop = get_running_virtual_loop()
        timeline: list[tuple[float, str]] = []

        def record(name: str) -> None:
            timeline.append((loop.elapsed_seconds, name))

        for seconds, name in ((2.0, "b"), (1.0, "a"), (9.0, "c")):
            loop.call_later(seconds, record, name)
        VirtualClock().stall(5.0)
        assert timeline == [], "no timer should run during the stall"
        await asyncio.sleep(5.0)
        with pytest.raises(ValueError, match="negative"):
            loop.stall(-1.0)
        return timeline

    assert run(scenario()) == [(5.0, "a"), (5.0, "b"), (9.0, "c")]


def test_runner_keeps_state_between_runs_and_cancels_tasks_on_close() -> None:
    exits: list[str] = []

    async def run_in_background() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            exits.append("background")

    async def scenario(seconds: float) -> float:
        await asyncio.sleep(seconds)
        return get_running_virtual_loop().elapsed_seconds

    async def start_task() -> asyncio.Task[None]:
        return asyncio.create_task(run_in_background())

    with VirtualRunner() as runner:
        task = runner.run(start_task())
        assert runner.run(scenario(1.0)) == 1.0
        assert runner.run(scenario(1.0), limit_seconds=1.5) == 2.0
        assert not task.done()
    assert task.cancelled()
    assert exits == ["background"]
    assert runner.loop.is_closed()
    runner.close()


# -- determinism ------------------------------------------------------------------------------------------------------


def test_task_cancellation_order_is_deterministic() -> None:
    async def scenario() -> list[int]:
        exits: list[int] = []

        async def wait(number: int) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                exits.append(number)

        try:
            async with asyncio.TaskGroup() as tasks:
                for number in range(200):
                    tasks.create_task(wait(number))
                await asyncio.sleep(1.0)
                raise LookupError
        except* LookupError:
            pass
        return exits

    ballast = [object() for _ in range(1000)]
    first = run(scenario())
    del ballast[::2]
    assert first == run(scenario())
    assert sorted(first) == list(range(200))


# -- threads --------------------------------------------------------------------------------------------------------


def test_thread_work_runs_later_on_loop_thread() -> None:
    variable = contextvars.ContextVar("variable", default="unset")
    loop_thread_id = threading.get_ident()

    def work() -> tuple[int, str]:
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        return threading.get_ident(), variable.get()

    async def scenario() -> None:
        variable.set("set")
        loop = asyncio.get_running_loop()
        order: list[str] = []
        loop.call_soon(order.append, "before")
        future = asyncio.create_task(asyncio.to_thread(order.append, "work"))
        assert order == []
        await future
        assert order == ["before", "work"]
        assert await asyncio.to_thread(work) == (loop_thread_id, "set"), "to_thread should copy the context"
        assert await loop.run_in_executor(None, work) == (loop_thread_id, "unset"), (
            "an executor should not copy the context"
        )
        assert asyncio.get_running_loop() is loop

    run(scenario())


def test_thread_work_takes_virtual_time_and_cannot_be_canceled() -> None:
    finish_times: list[float] = []

    async def scenario() -> None:
        loop = get_running_virtual_loop()
        task = asyncio.create_task(asyncio.to_thread(lambda: finish_times.append(loop.elapsed_seconds)))
        await asyncio.sleep(0.25)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert finish_times == []
        await asyncio.sleep(1.0)
        assert finish_times == [0.5]
        # Work that is still pending when the program exits runs before the loop closes.
        loop.run_in_executor(None, lambda: finish_times.append(loop.elapsed_seconds))

    run(scenario(), thread_seconds=0.5)
    assert finish_times == [0.5, 1.25]


def fail(error: BaseException) -> NoReturn:
    raise error


def test_thread_work_errors_propagate_to_caller() -> None:
    async def scenario() -> None:
        with pytest.raises(LookupError, match="lost"):
            await asyncio.to_thread(fail, LookupError("lost"))
        with pytest.raises(RuntimeError, match="StopIteration"):
            await asyncio.to_thread(fail, StopIteration())

    run(scenario())
    with pytest.raises(SystemExit):
        run(exit_in_thread())


async def exit_in_thread() -> None:
    await asyncio.to_thread(fail, SystemExit(3))


def test_callback_from_real_thread_is_rejected() -> None:
    errors: list[BaseException] = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()

        def call_back() -> None:
            try:
                loop.call_soon_threadsafe(print)
            except VirtualTimeError as error:
                errors.append(error)

        thread = threading.Thread(target=call_back, name="real-worker")
        thread.start()
        thread.join()
        result_future: asyncio.Future[int] = loop.create_future()
        loop.call_soon_threadsafe(result_future.set_result, 1)
        assert await result_future == 1

    run(scenario())
    assert "'real-worker'" in str(errors[0])


# -- errors ---------------------------------------------------------------------------------------------------------


def test_deadlock_error_lists_waiting_tasks_and_locations() -> None:
    async def wait_forever() -> None:
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(25):
                tasks.create_task(wait_forever(), name=f"waiter {number}")

    with pytest.raises(VirtualDeadlockError, match=r"deadlock") as caught:
        run(scenario())
    text = str(caught.value)
    assert "26 tasks" in text
    line = inspect.getsourcelines(wait_forever)[1] + 1
    assert f"waiter 3: {wait_forever.__qualname__} ({__file__}:{line})" in text
    assert "and 6 more" in text


def test_time_limit_error_lists_waiting_tasks() -> None:
    exits: list[str] = []

    async def scenario() -> None:
        try:
            while True:
                await asyncio.sleep(1.0)
        finally:
            await asyncio.sleep(2.0)
            exits.append("cleaned up")

    with pytest.raises(VirtualLimitError, match=r"(?s)\b10\b.*scenario"):
        run(scenario(), limit_seconds=10.0)
    assert exits == ["cleaned up"]


def test_busy_loop_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def spin() -> None:
        while True:
            await asyncio.sleep(0.0)

    monkeypatch.setattr("gossiper.testing.virtual_loop.CALLBACKS_PER_INSTANT_MAX", 500)
    with pytest.raises(VirtualLimitError, match="busy"):
        run(spin())


@pytest.mark.parametrize(
    ("name", "operation"),
    [
        ("create_connection", lambda loop: asyncio.open_connection("127.0.0.1", 1)),
        ("create_server", lambda loop: asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)),
        ("getaddrinfo", lambda loop: loop.getaddrinfo("localhost", 1)),
        ("subprocess_exec", lambda loop: asyncio.create_subprocess_exec("true")),
        ("add_reader", lambda loop: loop.add_reader(0, print)),
        ("add_signal_handler", lambda loop: loop.add_signal_handler(10, print)),
        ("sock_recv", lambda loop: loop.sock_recv(None, 1)),
    ],
)
def test_real_io_is_rejected(name: str, operation: Any) -> None:
    async def scenario() -> None:
        result = operation(asyncio.get_running_loop())
        if inspect.isawaitable(result):
            await result

    with pytest.raises(VirtualTimeError, match=name):
        run(scenario())


def test_every_io_method_of_abstract_loop_is_overridden() -> None:
    """Every I/O method is implemented or explicitly rejected, so that none fails without a helpful message."""
    keywords = (
        "sock_",
        "connect",
        "server",
        "endpoint",
        "reader",
        "writer",
        "pipe",
        "subprocess",
        "addrinfo",
        "signal",
    )
    for name, member in inspect.getmembers(asyncio.AbstractEventLoop, inspect.isfunction):
        if any(keyword in name for keyword in keywords) and not name.startswith(("remove_", "_")):
            assert getattr(VirtualEventLoop, name) is not member, name
            assert getattr(VirtualEventLoop, name).func.__name__ == "_raise_unsupported", name


async def test_misuse_inside_real_loop_raises_clear_error() -> None:
    with pytest.raises(VirtualTimeError, match="virtual-time"):
        VirtualClock()
    with pytest.raises(VirtualTimeError, match="already"):
        run(read_wall_clock())


def test_misuse_raises_clear_error() -> None:
    with pytest.raises(VirtualTimeError, match="virtual-time"):
        VirtualClock()
    with pytest.raises(TypeError, match=r"run\(scenario\(\)\)"):
        run(read_wall_clock)  # type: ignore[arg-type]  # Passing the function is the mistake under test.
    with VirtualRunner() as runner:
        loop = runner.loop
    with pytest.raises(RuntimeError, match="closed"):
        loop.run_in_executor(None, print)
    coroutine = read_wall_clock()
    with pytest.raises(RuntimeError, match="closed"):
        loop.create_task(coroutine)
    coroutine.close()


def test_no_socket_is_opened_and_no_thread_is_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_on_call(*_: object, **__: object) -> NoReturn:
        raise AssertionError("the virtual loop must not open a socket or start a thread")

    monkeypatch.setattr(socket, "socketpair", fail_on_call)
    monkeypatch.setattr(threading.Thread, "start", fail_on_call)

    async def scenario() -> int:
        await asyncio.sleep(1.0)
        return await asyncio.to_thread(lambda: 7)

    assert run(scenario()) == 7


# -- assumptions about asyncio internals ------------------------------------------------------------------------------


@pytest.fixture
def loop() -> Iterator[VirtualEventLoop]:
    virtual_loop = VirtualEventLoop()
    yield virtual_loop
    virtual_loop.close()


def test_base_event_loop_internals_are_unchanged(loop: VirtualEventLoop) -> None:
    """The asyncio internals that ``virtual_loop.py`` relies on are unchanged in this Python version."""
    assert isinstance(loop._ready, deque)
    assert isinstance(loop._clock_resolution, float)
    source = inspect.getsource(vars(base_events.BaseEventLoop)["_run_once"])
    for fragment in (
        "self._selector.select(timeout)",
        "self._process_events(",
        "self._clock_resolution",
        "self.time()",
    ):
        assert fragment in source
    assert callable(asyncio._set_running_loop)
    assert asyncio.Task.__hash__ is object.__hash__, "the loop assumes that tasks hash by address"


def test_select_timeout_contract_is_unchanged(loop: VirtualEventLoop) -> None:
    """Each iteration calls select once, with 0 if a callback is ready and otherwise the time until the next timer."""
    timeouts: list[float | None] = []
    original_advance_time = loop.advance_time

    def spy(timeout: float | None) -> None:
        timeouts.append(timeout)
        original_advance_time(timeout)

    loop._selector.select = spy
    loop.call_later(5.0, loop.stop)
    timer = loop.call_later(1.0, print)
    timer.cancel()
    loop.run_forever()
    assert timeouts[0] == pytest.approx(5.0), "a canceled timer should be ignored"
    timeouts.clear()
    loop.call_soon(loop.call_soon, loop.stop)
    loop.run_forever()
    assert timeouts == [0, 0]
    with pytest.raises(VirtualDeadlockError):
        loop.run_forever()
    assert timeouts[-1] is None
