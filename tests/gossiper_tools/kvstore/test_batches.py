"""Requests that are served together, in virtual time."""

from __future__ import annotations

import asyncio

from gossiper.testing import run
from gossiper_tools.kvstore.batches import Batches


def test_clients_that_ask_again_at_once_share_each_batch() -> None:
    """They do not come back in the same moment, and must not take turns in two halves for ever."""
    sizes: list[int] = []

    async def serve(requests: list[int]) -> list[int]:
        sizes.append(len(requests))
        await asyncio.sleep(0.02)
        return requests

    async def ask() -> None:
        batches = Batches(serve, size_of=lambda _: 1, batch_size_max=100, waiting_size_max=100)

        async def client(number: int) -> None:
            for _ in range(10):
                await asyncio.sleep(0.0005 * number)
                assert await batches.ask(number) == number

        async with asyncio.TaskGroup() as clients:
            for number in range(10):
                clients.create_task(client(number))
        begun = asyncio.get_running_loop().time()
        await batches.ask(0)
        await batches.ask(0)
        assert asyncio.get_running_loop().time() - begun < 0.051, "only the first one alone has waited for the others"

    run(ask())
    assert sizes[2:9] == [10] * 7
