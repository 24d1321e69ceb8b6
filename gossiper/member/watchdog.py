"""Notices that an application stands still while its member goes on, so that the cluster can be told.

It is looked at several times while it may be silent. The looks are counted, and no clock is read: when the whole
process stands still, neither side moves, and the application is not to blame.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress


class ApplicationWatch:
    """Signs of life of one application: from its event loop by themselves, from threads by ``Gossiper.alive``.

    Args:
        look_seconds: Time between two calls of :meth:`look`.
    """

    def __init__(self, look_seconds: float) -> None:
        self.look_seconds = look_seconds
        self._loop: asyncio.AbstractEventLoop | None = None
        self._within_seconds = math.inf
        self._signs = 0
        self._signs_seen = 0
        self._silent_looks = 0

    def follow(self, loop: asyncio.AbstractEventLoop, within_seconds: float) -> None:
        """Expect signs of life from ``loop``, in which this is called."""
        self._loop = loop
        self.alive(within_seconds)

    def alive(self, within_seconds: float) -> None:
        """A sign of life, in any thread; the next one is due within this time."""
        self._within_seconds = within_seconds
        self._signs += 1

    def look(self) -> str:
        """Say for how long the application has stood still, anew whenever that has doubled; "" when it moves."""
        if self._signs != self._signs_seen:
            self._signs_seen = self._signs
            self._silent_looks = 0
        if self._loop is not None:
            with suppress(RuntimeError):  # it has been closed, and moves no more
                self._loop.call_soon_threadsafe(self.alive, self._within_seconds)
        silent_seconds = self._silent_looks * self.look_seconds
        self._silent_looks += 1
        if silent_seconds < self._within_seconds:
            return ""
        told_seconds = self._within_seconds * 2 ** int(math.log2(silent_seconds / self._within_seconds))
        what = "its application has been silent" if self._loop is None else "its event loop has stood still"
        return f"{what} for {told_seconds:g} s"
