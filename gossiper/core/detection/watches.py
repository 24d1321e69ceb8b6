"""The heartbeat stream: each member watches its successor on the first ring, which pushes one heartbeat per interval.

The arrival times feed a phi accrual detector. A stream is a lease of ``WATCH_HEARTBEATS`` heartbeats. Renewing it takes
a new call, so a member that can still send but no longer takes calls falls silent too.

The detector also learns from each silence after which the member continues. These rules hold:

1. The watcher keeps the detector of a member that it no longer watches. A long pause gets the member convicted, and the
   watcher would otherwise forget it just then. A new generation is another member, and starts afresh.
2. A silence that the watcher may have caused teaches nothing, or one flaky node would slow the detection of its healthy
   successor. That covers its own pauses, and the time in which it reaches no other peer either.
3. A pause that the watcher has come to expect ends the member's probation. Further pauses would keep restarting it.
"""

from dataclasses import dataclass
from typing import Final

from gossiper.core.detection.phi import PhiEstimator
from gossiper.core.model.effects import CloseWatch, Effect, OpenWatch
from gossiper.core.model.member import NEVER, Member
from gossiper.core.model.messages import Sender, WatchRequest

#: The number of heartbeats after which a stream is renewed. A renewal costs as much as three heartbeats.
WATCH_HEARTBEATS: Final = 15
#: The fraction of the member's interval that must pass before a stream is opened again.
REOPEN_INTERVALS: Final = 0.5
#: The number of former watches that a node keeps, at up to 5 kB each.
FORMER_WATCHES_MAX: Final = 16


@dataclass(slots=True, eq=False)
class Watch:
    """The observation of one member through successive streams. Times are on the monotonic clock."""

    member: Member
    detector: PhiEstimator
    heard_at: float
    """The time of the last evidence that the member replies, or at which this node started to watch it."""
    opened_at: float = NEVER
    is_open: bool = False
    is_renewing: bool = False
    """Whether the last stream was complete, and the next has not started. The member was running a moment before."""
    arrived_at: float = NEVER
    """The time of the last heartbeat on the current stream."""
    pause_since: float = NEVER
    """The start of the current silence, or NEVER if its end will teach nothing."""

    def open(self, sender: Sender, now: float) -> list[Effect]:
        """Return the effect that opens a stream, unless one is open or was opened a moment ago."""
        member = self.member
        if self.is_open or now - self.opened_at < REOPEN_INTERVALS * member.interval_seconds:
            return []
        self.is_open, self.opened_at = True, now
        timeout_seconds = WATCH_HEARTBEATS * member.interval_seconds + self.detector.timeout_seconds
        return [OpenWatch(member.endpoint, WatchRequest(sender, member.generation, WATCH_HEARTBEATS), timeout_seconds)]

    def close(self) -> list[Effect]:
        """Return the effect that cancels the stream, if one is open."""
        was_open, self.is_open, self.arrived_at = self.is_open, False, NEVER
        return [CloseWatch(self.member.endpoint)] if was_open else []

    def record_arrival(self, now: float, resumed_at: float) -> None:
        """Record a heartbeat on the stream. ``resumed_at`` is the end of this node's last pause."""
        # The first message answers the request, and those after a pause have queued up. Neither shows the schedule.
        if self.arrived_at > NEVER and now - resumed_at >= self.member.interval_seconds:
            self.detector.window.report(now)
        self.arrived_at, self.is_renewing = now, False

    def record_end(self, *, is_complete: bool) -> None:
        """Record that the stream has ended."""
        self.is_open, self.arrived_at = False, NEVER
        self.is_renewing |= is_complete
