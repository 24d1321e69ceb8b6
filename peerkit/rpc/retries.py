"""Repeats a call that was never sent, for example because the server has a new certificate or another secret.

The asyncio pool and the blocking channel both run this loop. It must therefore await nothing but its arguments.
"""

from __future__ import annotations

import peerkit.import_grpc  # noqa: F401 - must precede every import of gRPC

# isort: split

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

import grpc

from peerkit.tls.preflight import Pin, should_retry


@dataclass(eq=False, slots=True, kw_only=True)
class Link:
    """The credentials of one channel, and the outcome of its attempts to connect."""

    pin: Pin | None
    has_connected: bool = False
    has_failed: bool = False
    """Whether the channel must be replaced before the next call."""


_L = TypeVar("_L", bound=Link)
_T = TypeVar("_T")


async def call_with_retries(
    get_link: Callable[[int, Pin | None], Awaitable[_L]], send: Callable[[_L], Awaitable[_T]]
) -> tuple[_L, _T]:
    """Make a call, and repeat it on a new link as long as it was never sent and another pre-flight may help.

    Args:
        get_link: A function that returns a link that has not failed. It receives the number of the attempt, counting
            from 0, and the pin of the previous link if that never connected.
        send: A function that makes the call on a link.

    Returns:
        The link that reached the server, and the result of ``send``.

    Raises:
        grpc.RpcError: The last attempt failed.
    """
    attempt, failed_pin = 0, None
    while True:
        link = await get_link(attempt, failed_pin)
        try:
            result = await send(link)
        except grpc.RpcError as error:
            if link.pin is None or not should_retry(link.pin, error.code(), error.details() or "", attempt):
                raise
            link.has_failed = True
            failed_pin = None if link.has_connected else link.pin
            attempt += 1
        else:
            link.has_connected = True
            return link, result
