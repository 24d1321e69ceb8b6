"""The row versions of a sharded cluster, which are 64-bit integers that sort chronologically.

A version consists of 48 bits of milliseconds since the epoch, followed by a 16-bit counter. A coordinator uses either
its current time or the successor of the newest version that a majority has for the key, whichever is greater (see
``quorum.py``). A write therefore supersedes all writes acknowledged before it, regardless
of clock skew. As a consequence, a version can be ahead of the clock.
"""

from typing import Final

_COUNTER_BITS: Final = 16
_MILLISECONDS_MAX: Final = 2**48 - 1


def version_at(seconds: float) -> int:
    """Return the lowest version for a time given in seconds since the epoch."""
    return min(max(int(seconds * 1000), 0), _MILLISECONDS_MAX) << _COUNTER_BITS


def version_to_seconds(version: int) -> float:
    """Return the timestamp of a version, in seconds since the epoch."""
    return (version >> _COUNTER_BITS) / 1000
