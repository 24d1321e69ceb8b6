"""Tests of a batcher whose work ends without a result."""

import asyncio

from antientropy.sharding.batches import Batcher


async def test_requests_end_if_the_work_of_their_batch_is_canceled() -> None:
    job = asyncio.get_running_loop().create_future()
    started = asyncio.Event()

    async def process(requests):
        started.set()
        return requests if requests == ["later"] else await job

    batcher = Batcher(process, size_of=len)
    running = asyncio.create_task(batcher.submit("running"))
    await started.wait()
    queued = asyncio.create_task(batcher.submit("queued"))
    await asyncio.sleep(0)
    job.cancel()
    await asyncio.wait([running, queued], timeout=5)
    assert running.cancelled()
    assert queued.cancelled()
    assert await batcher.submit("later") == "later"
