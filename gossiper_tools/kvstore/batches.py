"""Sharing: requests that arrive while one is being served are served together, next.

A round trip or an fsync costs about the same for one request as for a hundred. So reads, writes and commits pass
through here. When little is going on nobody waits; the more arrives, the more share one round.

Most clients that were just answered ask again at once. The next batch waits a moment for them: without that, those of
one node would for ever take turns in two halves, at twice the cost.
"""

from __future__ import annotations

import asyncio
import copy
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Generic, TypeVar

from gossiper_tools.kvstore.errors import KvStoreError, OverloadedError

#: How long a batch waits for clients that will ask again: this share of the time that the last one took, or less.
_PATIENCE_SHARE: Final = 0.5
_PATIENCE_SECONDS_MAX: Final = 0.01

Request = TypeVar("Request")
Answer = TypeVar("Answer")


class Batches(Generic[Request, Answer]):
    """One batch at a time, each of what has arrived since the one before. Belongs to one event loop.

    Args:
        serve: takes requests in the order of their arrival; returns an answer, or an error, for each. All get an error
            that it raises.
        size_of: the bytes of a request, and what else it costs.
        batch_size_max: of the requests of one batch together; a single one may be larger.
        waiting_size_max: of the requests that wait; others are refused at once instead of being answered too late.
    """

    def __init__(
        self,
        serve: Callable[[list[Request]], Awaitable[Sequence[Answer | KvStoreError]]],
        *,
        size_of: Callable[[Request], int],
        batch_size_max: int,
        waiting_size_max: int,
    ) -> None:
        self._serve = serve
        self._size_of = size_of
        self._batch_size_max = batch_size_max
        self._waiting_size_max = waiting_size_max
        self._waiting: deque[tuple[Request, int, asyncio.Future[Answer]]] = deque()
        self._waiting_size = 0
        self._serving: asyncio.Task[None] | None = None
        self._expected = 1
        """As many requests as there were during the last batch."""
        self._are_here = asyncio.Event()
        self._patience_seconds = 0.0

    async def ask(self, request: Request) -> Answer:
        """The answer to a request. Whoever is cancelled before its batch has begun is left out of it.

        Raises:
            OverloadedError: too much is waiting; nothing was done.
            KvStoreError: the error of this request, or of its batch.
        """
        size = self._size_of(request)
        if self._waiting and self._waiting_size + size > self._waiting_size_max:
            raise OverloadedError(f"{len(self._waiting)} requests are waiting already; try again later")
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting.append((request, size, answer))
        self._waiting_size += size
        if len(self._waiting) >= self._expected:
            self._are_here.set()
        if self._serving is None:
            self._serving = asyncio.create_task(self._serve_all(), name="kvstore-batches")
        return await answer

    async def close(self) -> None:
        """Wait until all that has arrived is served."""
        if self._serving is not None:
            await asyncio.wait([self._serving])

    async def _serve_all(self) -> None:
        now = asyncio.get_running_loop().time
        try:
            while self._waiting:
                # Whoever has arrived in this turn of the loop comes along.
                await asyncio.sleep(0)
                if len(self._waiting) < self._expected:
                    self._are_here.clear()
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._are_here.wait(), self._patience_seconds)
                begun, batch = now(), self._next_batch()
                if batch:
                    await self._serve_batch([request for request, _ in batch], [answer for _, answer in batch])
                self._expected = len(batch) + len(self._waiting)
                self._patience_seconds = min(_PATIENCE_SHARE * (now() - begun), _PATIENCE_SECONDS_MAX)
        finally:
            self._serving = None

    def _next_batch(self) -> list[tuple[Request, asyncio.Future[Answer]]]:
        batch: list[tuple[Request, asyncio.Future[Answer]]] = []
        batch_size = 0
        while self._waiting and (not batch or batch_size + self._waiting[0][1] <= self._batch_size_max):
            request, size, answer = self._waiting.popleft()
            self._waiting_size -= size
            if not answer.cancelled():
                batch.append((request, answer))
                batch_size += size
        return batch

    async def _serve_batch(self, requests: list[Request], waiting: list[asyncio.Future[Answer]]) -> None:
        answers: Sequence[Answer | Exception]
        try:
            answers = await self._serve(requests)
        except Exception as error:  # noqa: BLE001 - it belongs to those who wait
            # Each gets an error of its own: a traceback belongs to one.
            answers = [copy.copy(error) for _ in requests]
        for one, answer in zip(waiting, answers, strict=True):
            if one.cancelled():
                continue
            if isinstance(answer, Exception):
                one.set_exception(answer)
            else:
                one.set_result(answer)
