"""Tests of request batching, in virtual time."""

from __future__ import annotations

import asyncio

from gossiper.testing import run
from gossiper_tools.kvstore.batches import Batcher


def test_clients_that_resubmit_immediately_share_each_batch() -> None:
    """Clients that resubmit at slightly different times stay in one batch instead of splitting into two."""
    sizes: list[int] = []

    async def serve(requests: list[int]) -> list[int]:
        sizes.append(len(requests))
        await asyncio.sleep(0.02)
        return requests

    async def run_clients() -> None:
        batcher = Batcher(serve, size_of=lambda _: 1, batch_size_max=100, queue_size_max=100)

        async def client(number: int) -> None:
            for _ in range(10):
                await asyncio.sleep(0.0005 * number)
                assert await batcher.submit(number) == number

        async with asyncio.TaskGroup() as clients:
            for number in range(10):
                clients.create_task(client(number))
        start_time = asyncio.get_running_loop().time()
        await batcher.submit(0)
        await batcher.submit(0)
        assert asyncio.get_running_loop().time() - start_time < 0.051, (
            "only the first request may wait for other clients"
        )

    run(run_clients())
    assert sizes[2:9] == [10] * 7


def test_request_that_is_cancelled_during_its_batch_does_not_affect_the_others() -> None:
    async def serve(requests: list[int]) -> list[int]:
        await asyncio.sleep(2)
        return requests

    async def run_clients() -> None:
        batcher = Batcher(serve, size_of=lambda _: 1, batch_size_max=100, queue_size_max=100)
        first, second = (asyncio.create_task(batcher.submit(number)) for number in (1, 2))
        await asyncio.sleep(1)
        first.cancel()
        assert await asyncio.wait_for(second, 10) == 2

    run(run_clients())


def test_request_that_is_cancelled_in_the_queue_is_not_processed() -> None:
    processed: list[int] = []

    async def serve(requests: list[int]) -> list[int]:
        processed.extend(requests)
        await asyncio.sleep(2)
        return requests

    async def run_clients() -> None:
        batcher = Batcher(serve, size_of=lambda _: 1, batch_size_max=1, queue_size_max=100)
        first, second, third = (asyncio.create_task(batcher.submit(number)) for number in (1, 2, 3))
        await asyncio.sleep(1)
        second.cancel()
        await asyncio.gather(first, third)

    run(run_clients())
    assert processed == [1, 3]
