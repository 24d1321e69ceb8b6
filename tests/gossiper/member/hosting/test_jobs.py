"""Tests for the jobs that run on a leader, and for event callbacks."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any

import pytest
from job_periods import LONG_SECONDS
from members import Members, cluster_of

from gossiper import (
    AsyncGossiper,
    EndpointDead,
    Event,
    GossipConfig,
    Gossiper,
    LeaderChanged,
    LifecycleError,
    Run,
    Tenure,
    UserEvent,
)

WAIT_SECONDS = 30


def get_leader(cluster: Members, role: str = "job") -> AsyncGossiper:
    (member,) = (node for node in cluster.nodes if (leader := node.leader(role)) and leader.is_local)
    return member


@pytest.mark.slow
@pytest.mark.parametrize("is_clean", [True, False])
@cluster_of(3)
async def test_periodic_job_runs_once_per_period_while_leaders_change(cluster: Members, *, is_clean: bool) -> None:
    runs: list[tuple[int, int]] = []

    async def record(run: Run) -> None:
        runs.append((int(run.period.timestamp() // 20), run.token))

    for member in cluster.nodes:
        member.run_periodically("job", record, interval_seconds=20)
    for _ in range(16):
        await asyncio.sleep(7)
        leader = get_leader(cluster)
        await (cluster.stop if is_clean else cluster.kill)(leader)
        member = await cluster.start_node(seeds=(cluster.nodes[0].endpoint,))
        member.run_periodically("job", record, interval_seconds=20)
    periods, tokens = (list(column) for column in zip(*runs, strict=True))
    assert periods == list(range(periods[0], periods[-1] + 1))
    assert 6 <= len(periods) <= 10
    assert tokens == sorted(tokens)


@cluster_of(2)
async def test_stop_lets_a_run_finish_before_the_successor_takes_over(cluster: Members) -> None:
    steps: list[str] = []

    async def run(_run: Run) -> None:
        steps.append("started")
        await asyncio.sleep(1.5)
        steps.append("finished")

    for member in cluster.nodes:
        member.run_periodically("job", run, interval_seconds=LONG_SECONDS)
    await cluster.wait_until(lambda: bool(steps))
    await cluster.stop(get_leader(cluster))
    await asyncio.sleep(10)
    assert steps == ["started", "finished"]


@cluster_of(1)
async def test_job_survives_its_exceptions_and_a_clock_that_is_set_back(cluster: Members) -> None:
    (member,), runs = cluster.nodes, []

    async def fail(run: Run) -> None:
        runs.append(run)
        raise asyncio.CancelledError if len(runs) % 2 else RuntimeError

    member.run_periodically("job", fail, interval_seconds=10)
    await asyncio.sleep(30)
    count = len(runs)
    assert count == member.metrics.value("gossiper_job_runs_total", outcome="failed") >= 3
    cluster.clocks[member.endpoint].offset_seconds -= 3600
    await asyncio.sleep(30)
    assert len(runs) >= count + 3


@cluster_of(2)
async def test_coroutine_runs_for_exactly_as_long_as_its_tenure(cluster: Members) -> None:
    active: list[Tenure] = []
    calls = []

    async def lead(tenure: Tenure) -> None:
        calls.append(tenure.token)
        if len(calls) == 1:
            raise RuntimeError
        active.append(tenure)
        try:
            await asyncio.Event().wait()
        finally:
            assert not tenure.is_active
            active.remove(tenure)

    for member in cluster.nodes:
        member.run_while_leader("job", lead)
    await asyncio.sleep(6)
    leader = get_leader(cluster)
    assert calls == [active[0].token] * 2, "it should be called again after an exception"
    for change in (partial(leader.report_higher_token, "job", calls[0] + 1), partial(leader.set_health, serving=False)):
        change()
        await asyncio.sleep(3)
        assert [tenure.token for tenure in active] == [max(calls)]
    assert len(set(calls)) == 3
    await cluster.kill(get_leader(cluster))
    await asyncio.sleep(0.1)
    assert active == []


@cluster_of(1)
async def test_callbacks_receive_events_in_order_and_may_stop_the_member(cluster: Members) -> None:
    (member,), names = cluster.nodes, []

    async def handle(event: Event) -> None:
        if isinstance(event, UserEvent):
            names.append(event.name)
            if event.name == "stop":
                await member.stop()
                names.append("stopped")
        raise RuntimeError

    member.on_event(handle)
    for name in ("first", "stop"):
        await member.broadcast(name)
    await asyncio.sleep(1)
    assert names == ["first", "stop", "stopped"]


async def raise_later(error: type[BaseException]) -> None:
    await asyncio.sleep(0.1)
    raise error


async def fail_in_task_group() -> None:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(raise_later(RuntimeError))


async def cancel_own_task() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("fail", [fail_in_task_group, cancel_own_task, partial(raise_later, BaseException)])
@cluster_of(1)
async def test_callback_survives_any_exception(cluster: Members, fail: Callable[[], Any]) -> None:
    (member,), names = cluster.nodes, []

    async def handle(event: Event) -> None:
        if isinstance(event, UserEvent):
            names.append(event.name)
            await fail()

    member.on_event(handle)
    for name in ("first", "second"):
        await member.broadcast(name)
    await asyncio.sleep(1)
    assert names == ["first", "second"]


@cluster_of(1)
async def test_callback_whose_cleanup_fails_does_not_outlive_the_member(cluster: Members) -> None:
    (member,), names = cluster.nodes, []

    async def handle(event: Event) -> None:
        if isinstance(event, UserEvent):
            names.append(event.name)
            try:
                await asyncio.sleep(100)
            finally:
                raise OSError("the rollback failed")

    member.on_event(handle)
    for name in ("first", "second"):
        await member.broadcast(name)
    await member.stop()
    await asyncio.sleep(200)
    assert names == ["first"]


@cluster_of(1)
async def test_job_that_handles_the_failure_of_its_task_group_is_not_repeated(cluster: Members) -> None:
    (member,), attempts = cluster.nodes, []

    async def work(run: Run) -> None:
        attempts.append(run.attempt)
        with pytest.raises(ExceptionGroup):
            await fail_in_task_group()

    member.run_periodically("job", work, interval_seconds=LONG_SECONDS)
    await asyncio.sleep(100)
    assert (attempts, member.jobs()[0].outcome) == ([1], "succeeded")


def test_exit_during_a_coroutine_job_ends_the_program() -> None:
    async def work(_tenure: Tenure) -> None:
        sys.exit()  # as the application's handler of SIGTERM would

    async def main() -> None:
        async with AsyncGossiper(GossipConfig.local()) as member:
            member.run_while_leader("job", work)
            await asyncio.sleep(WAIT_SECONDS)

    with pytest.raises(SystemExit):
        asyncio.run(main())


def test_threads_run_jobs_and_callbacks_that_were_added_before_the_start() -> None:
    member = Gossiper(GossipConfig.local())
    tokens, tenures, events = SimpleQueue[int](), SimpleQueue[tuple[Tenure, bool]](), SimpleQueue[Event]()
    ended = threading.Event()

    def fail(run: Run) -> None:
        tokens.put(run.token)
        sys.exit()

    def lead(tenure: Tenure) -> None:
        tenures.put((tenure, tenure.sleep(0)))
        if not tenure.sleep(float("inf")) and member.info().gossip_active:
            ended.set()

    member.run_periodically("periodic", fail, interval_seconds=0.1)
    member.run_while_leader("continuous", lead)
    member.on_event(events.put)
    with member:
        assert len({tokens.get(timeout=WAIT_SECONDS) for _ in range(3)}) == 1
        tenure, was_active = tenures.get(timeout=WAIT_SECONDS)
        leader = member.leader("continuous")
        assert (was_active, leader and leader.token) == (True, tenure.token)
    assert ended.is_set(), "the job should end before the member announces its shutdown"
    received = [events.get() for _ in range(events.qsize())]
    assert [
        event.leader is None for event in received if isinstance(event, LeaderChanged) and event.role == "periodic"
    ] == [False, True]
    assert not [
        thread for thread in threading.enumerate() if thread.name.startswith(("gossiper job", "gossiper event"))
    ]


async def accept_token(_run: Run) -> None:
    """Do nothing, as a coroutine function."""


def generate(token: int) -> Any:
    yield token


@pytest.mark.parametrize(
    ("member_type", "arguments", "error", "word"),
    [
        (Gossiper, {"role": 1}, TypeError, "role"),
        (Gossiper, {"role": "x" * 65}, ValueError, "role"),
        (Gossiper, {"function": None}, TypeError, "callable"),
        (Gossiper, {"function": lambda: None}, TypeError, "argument"),
        (Gossiper, {"function": accept_token}, TypeError, "AsyncGossiper"),
        (Gossiper, {"function": generate}, TypeError, "generator"),
        (AsyncGossiper, {}, TypeError, "coroutine"),
        (Gossiper, {"interval_seconds": 0.05}, ValueError, "run_while_leader"),
        (Gossiper, {"interval_seconds": None}, TypeError, "either"),
        (Gossiper, {"cron": "* * * * *"}, TypeError, "either"),
        (Gossiper, {"timezone": "UTC"}, TypeError, "timezone"),
        (Gossiper, {"timeout_seconds": 0}, ValueError, "timeout_seconds"),
        (Gossiper, {"interval_seconds": None, "cron": "* * * * * *"}, ValueError, "five"),
        (Gossiper, {"interval_seconds": None, "cron": "61 * * * *"}, ValueError, "cron"),
        (Gossiper, {"interval_seconds": None, "cron": "0 0 30 2 *"}, ValueError, "cron"),
        (Gossiper, {"interval_seconds": None, "cron": "0 0 * * *", "timezone": "Mars/Base"}, ValueError, "timezone"),
        (Gossiper, {"interval_seconds": "1"}, TypeError, "interval_seconds"),
        (Gossiper, {"interval_seconds": float("nan")}, ValueError, "interval_seconds"),
    ],
)
def test_job_that_could_never_run_is_rejected(
    member_type: Callable[[GossipConfig], Any], arguments: dict[str, Any], error: type[Exception], word: str
) -> None:
    with pytest.raises(error, match=word):
        member_type(GossipConfig.local()).run_periodically(
            **{"role": "job", "function": print, "interval_seconds": 1} | arguments
        )


def test_roles_are_distinct_and_limited() -> None:
    member = Gossiper(GossipConfig.local())
    for number in range(16):
        member.run_while_leader(f"role {number}", print)
    for role, word in (("role 0", "already"), ("another", "16")):
        with pytest.raises(LifecycleError, match=word):
            member.run_while_leader(role, print)


@pytest.mark.parametrize("keeps_identity", [True, False])
@cluster_of(1)
async def test_run_is_remembered_across_restarts_at_the_same_address(cluster: Members, *, keeps_identity: bool) -> None:
    runs: list[Run] = []

    async def run(run: Run) -> None:
        runs.append(run)

    for number, has_job in enumerate((True, True, False, True)):
        identity = {} if keeps_identity else {"data_dir": None, "host_id": None}
        member = await cluster.start_node("10.0.0.9:7000", **identity)
        if has_job:
            member.run_periodically("job", run, interval_seconds=LONG_SECONDS)
        await asyncio.sleep(5)
        assert len(runs) == 1, number
        await cluster.stop(member)


@pytest.mark.parametrize("is_periodic", [True, False])
@cluster_of(1)
async def test_job_can_stop_its_own_member(cluster: Members, *, is_periodic: bool) -> None:
    (member,), durations, clock = cluster.nodes, [], asyncio.get_running_loop().time

    async def stop(_argument: object) -> None:
        started_at = clock()
        await member.stop()
        durations.append(clock() - started_at)

    if is_periodic:
        member.run_periodically("job", stop, interval_seconds=1)
    else:
        member.run_while_leader("job", stop)
    await asyncio.sleep(10)
    assert durations == [pytest.approx(0, abs=0.5)]


@pytest.mark.parametrize("is_stopped_by_own_task", [True, False])
@cluster_of(3)
async def test_run_that_stops_its_member_has_not_succeeded(cluster: Members, *, is_stopped_by_own_task: bool) -> None:
    completed_attempts = []

    async def work(member: AsyncGossiper, run: Run) -> None:
        if run.attempt == 1 and is_stopped_by_own_task:
            await member.stop()
            raise OSError("the database is gone")
        if run.attempt == 1:
            await asyncio.gather(member.stop(), asyncio.sleep(20))
        completed_attempts.append(run.attempt)

    for member in cluster.nodes:
        member.run_periodically("job", partial(work, member), interval_seconds=LONG_SECONDS)
    await asyncio.sleep(60)
    assert completed_attempts == [2]


@cluster_of(1)
async def test_run_times_out_while_its_member_stops(cluster: Members) -> None:
    (member,), has_started, completed_runs = cluster.nodes, asyncio.Event(), []
    grace_seconds = member.config.shutdown_grace_seconds

    async def work(run: Run) -> None:
        has_started.set()
        await asyncio.sleep(grace_seconds / 2)
        completed_runs.append(run)

    member.run_periodically("job", work, interval_seconds=LONG_SECONDS, timeout_seconds=grace_seconds / 4)
    await has_started.wait()
    await member.stop()
    assert completed_runs == []


def test_coroutine_that_a_plain_function_returns_counts_as_a_failure(eventually: Callable[..., None]) -> None:
    with Gossiper(GossipConfig.local()) as member:
        member.run_periodically("job", lambda token: accept_token(token), interval_seconds=60)  # noqa: PLW0108
        eventually(lambda: member.metrics.value("gossiper_job_runs_total", outcome="failed"))


@pytest.mark.slow
def test_exit_finishes_a_stop_that_was_cancelled(eventually: Callable[..., None]) -> None:
    program = """
import asyncio, sys
from gossiper import AsyncGossiper, GossipConfig

async def main():
    member = AsyncGossiper(GossipConfig.local(seeds=(sys.argv[1],)))
    await member.start()
    for _ in range(50):
        await member.broadcast("event")
    stopping = asyncio.create_task(member.stop())
    await asyncio.sleep(0)
    stopping.cancel()

asyncio.run(main())
"""
    with Gossiper(GossipConfig.local()) as peer:
        events: list[Event] = []
        peer.on_event(events.append)
        subprocess.run([sys.executable, "-c", program, peer.endpoint], check=True, timeout=60)
        eventually(lambda: any(isinstance(event, EndpointDead) for event in events))
    assert sum(isinstance(event, UserEvent) for event in events) == 50
    assert [event.reason for event in events if isinstance(event, EndpointDead)] == ["shutdown"]


@cluster_of(1)
async def test_next_tenure_waits_for_a_coroutine_that_is_slow_to_handle_its_cancellation(cluster: Members) -> None:
    (member,), steps, tokens = cluster.nodes, [], []

    async def lead(tenure: Tenure) -> None:
        steps.append("start")
        tokens.append(tenure.token)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(10 if len(tokens) == 1 else 0)
            steps.append("end")

    member.run_while_leader("job", lead)
    await asyncio.sleep(10)
    member.report_higher_token("job", tokens[0] + 1)
    await asyncio.sleep(20)
    assert steps == ["start", "end", "start"]


@cluster_of(1)
async def test_member_stops_although_the_call_is_cancelled_while_a_job_finishes(cluster: Members) -> None:
    (member,), has_started = cluster.nodes, asyncio.Event()

    async def run(_run: Run) -> None:
        has_started.set()
        await asyncio.Event().wait()

    member.run_periodically("job", run, interval_seconds=20)
    await has_started.wait()
    stop_task = asyncio.create_task(member.stop())
    await asyncio.sleep(member.config.shutdown_grace_seconds / 2)
    assert stop_task.cancel()
    await asyncio.wait_for(member.wait_stopped(), 60)
