"""Helpers for asyncio tasks that behave the same on all supported versions of Python."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def shield_quietly(future: asyncio.Future[T]) -> T:
    """Return the result of ``future``, which keeps running if the caller is cancelled.

    Since Python 3.14, ``asyncio.shield`` logs a traceback if the future fails after the caller was cancelled. This
    function does not, so use it where that failure is expected or is handled elsewhere.
    """
    future.add_done_callback(lambda _: future.cancelled() or future.exception())
    if not future.done():
        await asyncio.wait([future])
    return future.result()
