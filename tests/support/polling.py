"""Waits for a condition whose check is expensive, such as a request over a new TLS connection."""

import time
from collections.abc import Callable
from typing import Final

from gossiper_tools.kvstore.devcluster import children

#: A failed check is followed by a pause this many times as long, so that polling takes little CPU time.
_PAUSE_FACTOR: Final = 10
_PAUSE_SECONDS_MAX: Final = 0.25


def wait_until(condition: Callable[[], object], message: str, seconds_max: float) -> None:
    """Poll until ``condition()`` is true, or fail with ``message``. A slow condition is checked less often."""

    def check() -> bool:
        started_at = time.monotonic()
        if condition():
            return True
        time.sleep(min(_PAUSE_FACTOR * (time.monotonic() - started_at), _PAUSE_SECONDS_MAX))
        return False

    children.wait_until(check, message, seconds_max)
