"""Records the gaps between the heartbeats of the watched member, which the status page draws.

A watcher moves on when its member is convicted. The recorder keeps following that member, so that the page shows the
whole silence. Like the detector, it counts the reply to a probe as a heartbeat.
"""

from array import array
from dataclasses import dataclass, field
from typing import Final

from gossiper.core.detection.base import Silence
from gossiper.core.detection.phi import PhiEstimator
from gossiper.core.detection.watches import Watch
from gossiper.core.engine import MembershipEngine
from gossiper.core.model.member import NEVER, Member
from gossiper.core.model.recency import store_latest

#: The number of gaps kept per member, which is one minute at the default interval.
GAPS_MAX: Final = 60
#: The number of members whose gaps are kept, at about 700 bytes each.
MEMBERS_MAX: Final = 8
#: The shortest gap, in intervals. Shorter ones come from the renewal of a stream, or from the backlog after a pause.
_GAP_INTERVALS_MIN: Final = 0.5


@dataclass(slots=True)
class _Gaps:
    """The recent gaps of one member, oldest first."""

    detector: PhiEstimator
    heard_at: float = NEVER
    """The monotonic time at which the current silence started, or NEVER while the member is not followed."""
    timeout_seconds: float = 0.0
    """The timeout at that time."""
    seconds: array[float] = field(default_factory=lambda: array("f"))
    timeouts: array[float] = field(default_factory=lambda: array("f"))
    """The timeout that applied to each gap, in seconds."""


class GapRecorder:
    """Records the gaps of the watched member, and of members that were convicted while this node watched them."""

    def __init__(self, engine: MembershipEngine) -> None:
        self._engine = engine
        self._watch: Watch | None = None
        self._gaps: dict[Member, _Gaps] = {}

    def record(self) -> None:
        """Record the silences that the engine's last event has ended."""
        watch = self._engine.detection.get_watch()
        if watch is not self._watch:
            self._switch_watch(watch)
        for member, gaps in self._gaps.items():
            if watch is not None and member is watch.member:
                self._record_arrival(member, gaps, watch.heard_at)
            elif gaps.heard_at > NEVER:
                self._record_arrival(member, gaps, member.replied_at)

    def drop_members(self) -> None:
        """Forget the members that have ended, and stop following those that another node watches. Call it per round."""
        for member, gaps in list(self._gaps.items()):
            if self._watch is not None and member is self._watch.member:
                continue
            if member.is_stopped or self._engine.state.table.get(member.endpoint) is not member:
                del self._gaps[member]
            elif member.is_alive:
                gaps.heard_at = NEVER

    def describe(self, now: float) -> list[dict[str, object]]:
        """Return the gaps and the reading of each followed member at the monotonic time ``now``, as JSON values."""
        engine = self._engine
        if engine.stopped:
            return []
        # After a pause of this process, a reader can run before the engine has noticed the pause.
        now = min(now, engine.state.now.monotonic + engine.state.table.local.interval_seconds)
        return [
            self._describe_member(member, gaps, now) for member, gaps in self._gaps.items() if gaps.heard_at > NEVER
        ]

    def _describe_member(self, member: Member, gaps: _Gaps, now: float) -> dict[str, object]:
        seconds = max(0.0, self._engine.health.measure_seconds(gaps.heard_at, now))
        multiplier = self._engine.detection.get_multiplier(member) if member.is_alive else 1.0
        reading = Silence(seconds, gaps.detector, has_arrivals=True, multiplier=multiplier).read()
        return {
            "endpoint": member.endpoint,
            "watcher": self._engine.state.endpoint,
            "liveness": member.liveness,
            "interval_seconds": member.interval_seconds,
            "gaps": [[round(gap, 3), round(limit, 3)] for gap, limit in zip(gaps.seconds, gaps.timeouts, strict=True)],
            "phi": reading.phi,
            "silence_seconds": seconds,
            "timeout_seconds": gaps.detector.timeout_seconds,
            "extended_timeout_seconds": reading.timeout_seconds,
            "slack_seconds": reading.slack_seconds,
        }

    def _switch_watch(self, watch: Watch | None) -> None:
        self._watch = watch
        if watch is None:
            return
        gaps = self._gaps.get(watch.member, _Gaps(watch.detector))
        gaps.detector = watch.detector
        store_latest(self._gaps, watch.member, gaps, MEMBERS_MAX)

    def _record_arrival(self, member: Member, gaps: _Gaps, heard_at: float) -> None:
        if heard_at <= gaps.heard_at:
            return
        seconds = heard_at - gaps.heard_at
        # A gap that contains a pause of this process is not the member's.
        is_measured = gaps.heard_at > NEVER and gaps.heard_at >= self._engine.health.resumed_at
        if is_measured and seconds >= _GAP_INTERVALS_MIN * member.interval_seconds:
            gaps.seconds.append(seconds)
            gaps.timeouts.append(gaps.timeout_seconds)
            del gaps.seconds[:-GAPS_MAX], gaps.timeouts[:-GAPS_MAX]
        gaps.heard_at, gaps.timeout_seconds = heard_at, gaps.detector.timeout_seconds
