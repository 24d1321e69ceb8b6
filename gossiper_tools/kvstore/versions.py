"""Versions of rows: one 64-bit integer that sorts as time does.

48 bits of milliseconds since the epoch, then a counter of 16 bits. A coordinator takes the time of its clock, or the
version after the newest that a majority knows of the key, whichever is greater (:mod:`gossiper_tools.kvstore.coordinator`). So a write
wins over all that were acknowledged before it, whatever the clocks say; a version may run ahead of the time.
"""

from __future__ import annotations

from typing import Final

_COUNTER_BITS: Final = 16
VERSION_MAX: Final = 2**64 - 1
_MS_MAX: Final = 2**48 - 1


def version_at(seconds: float) -> int:
    """The least version of a moment, in seconds since the epoch."""
    return min(max(int(seconds * 1000), 0), _MS_MAX) << _COUNTER_BITS


def seconds_of(version: int) -> float:
    """The moment of a version, in seconds since the epoch."""
    return (version >> _COUNTER_BITS) / 1000
