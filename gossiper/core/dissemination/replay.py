"""Replay windows, which ensure that a node accepts each user event at most once.

The last ``REPLAY_WINDOW`` Lamport times of each origin are remembered, and older events are dropped, as in RFC 4303,
section 3.4.3.
"""

from typing import Final, NamedTuple

from gossiper.core.model.messages import UserEvent
from gossiper.core.model.recency import store_latest

#: The size of the replay window, in Lamport times. It exceeds the number of events that are in flight concurrently.
REPLAY_WINDOW: Final = 1024
#: The maximum number of origins that have a replay window, which takes about 10 MB in total.
ORIGINS_MAX: Final = 16_384


class _Window(NamedTuple):
    generation: int = 0
    latest_time: int = 0
    bitmap: int = 0
    """Bit n is set if the event at ``latest_time - n`` has been accepted."""


class ReplayWindows:
    """The events that this node has accepted from each origin."""

    def __init__(self) -> None:
        self.windows: dict[str, _Window] = {}
        """The window of each originating endpoint, least recent first."""

    def is_new(self, event: UserEvent) -> bool:
        """Return True if ``event`` has not been accepted, and is recent enough for that to be certain."""
        window = self.windows.get(event.endpoint, _Window())
        if event.generation != window.generation:
            return event.generation > window.generation
        age = window.latest_time - event.lamport_time
        return age < 0 or (age < REPLAY_WINDOW and not window.bitmap >> age & 1)

    def record(self, event: UserEvent) -> None:
        """Record a new event."""
        generation, latest_time, bitmap = self.windows.get(event.endpoint, _Window())
        if event.generation > generation:
            latest_time, bitmap = event.lamport_time, 0
        if event.lamport_time > latest_time:
            latest_time, bitmap = event.lamport_time, bitmap << min(event.lamport_time - latest_time, REPLAY_WINDOW)
        bitmap = (bitmap | 1 << (latest_time - event.lamport_time)) & ((1 << REPLAY_WINDOW) - 1)
        store_latest(self.windows, event.endpoint, _Window(event.generation, latest_time, bitmap), ORIGINS_MAX)
