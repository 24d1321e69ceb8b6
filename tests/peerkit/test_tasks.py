"""Tests for waiting on a task that must outlive its caller."""

import asyncio
import gc

import pytest

from peerkit.tasks import shield_quietly


async def test_failure_after_the_caller_was_cancelled_is_not_logged() -> None:
    loop, reports = asyncio.get_running_loop(), list[object]()
    loop.set_exception_handler(lambda _, context: reports.append(context))
    work: asyncio.Future[None] = loop.create_future()
    caller = asyncio.create_task(shield_quietly(work))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    assert not work.done()
    work.set_exception(ValueError("late"))
    await asyncio.sleep(0)
    del work, caller
    gc.collect()
    assert reports == []


async def test_waiting_caller_gets_the_result_or_the_error() -> None:
    assert await shield_quietly(asyncio.create_task(asyncio.sleep(0, "result"))) == "result"
    with pytest.raises(ValueError, match="literal"):
        await shield_quietly(asyncio.create_task(asyncio.to_thread(int, "x")))
