"""How long the monitors wait for a member, measured without the pauses of this process."""

import heapq
from typing import Final

from gossiper.core.detection.local_health import OVERLOAD_SCORE, LocalHealth, compute_multiplier
from gossiper.core.detection.phi import NormalModel, PhiEstimator
from gossiper.core.detection.watches import Watch
from gossiper.core.model.member import Member
from gossiper.core.model.timer import Timer
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.investigation import Investigation
from gossiper.limits import HEALTH_SCORE_MAX

#: A heartbeat is late after this many intervals or this fraction of the suspicion timeout, whichever is longer.
LATE_HEARTBEAT_INTERVALS: Final = 1.25
LATE_FRACTION: Final = 1 / 2
#: The number of intervals for which a request for an indirect probe or a vote is valid. Both are repeated.
VALID_INTERVALS: Final = 3
#: The number of suspicion timeouts for which the health score in a reply, or the success of a relay, is remembered.
MEMORY_TIMEOUTS: Final = 7
#: The least factor that extends the timeout of a member that shows that it is running. It may only be busy.
RUNNING_TIMEOUT_FACTOR: Final = 4.0
#: The factor for a seed while a crowd joins through it. With 200 processes on two cores, calls waited for 30 s.
CROWDED_SEED_TIMEOUT_FACTOR: Final = 15.0
#: The amount by which a timer may fire early, because clocks are not exact.
TIMER_RESOLUTION_SECONDS: Final = 0.001


class Timeouts(Timer):
    """Computes the timeouts of the monitors. A check that fails sets ``due`` to the time at which it will pass.

    Attributes:
        due: The monotonic time at which the monitors must take their next step.
        watch: The member whose heartbeats this node receives, and whose own intervals therefore set its timeout.
        regular_detector: The detector for all other members, which assumes perfectly regular heartbeats.
        base_seconds: The suspicion timeout of that detector.
        late_seconds: The time after a heartbeat at which the next one is late.
        memory_seconds: How long a health score or the success of a relay is remembered.
    """

    tolerance_seconds = TIMER_RESOLUTION_SECONDS

    def __init__(self, state: ClusterState, health: LocalHealth, phi_threshold: float, model: NormalModel) -> None:
        super().__init__(state.table)
        self._state, self._phi_threshold, self._model = state, phi_threshold, model
        self._interval_seconds = state.table.local.interval_seconds
        self.health = health
        self.watch: Watch | None = None
        self.regular_detector = self.create_detector()
        self.base_seconds = self.regular_detector.timeout_seconds
        self.late_seconds = max(LATE_HEARTBEAT_INTERVALS * self._interval_seconds, LATE_FRACTION * self.base_seconds)
        self.memory_seconds = MEMORY_TIMEOUTS * self.base_seconds

    def create_detector(self) -> PhiEstimator:
        """Return a detector for pushed heartbeats that has seen none yet."""
        return PhiEstimator.for_interval(self._phi_threshold, self._model, self._interval_seconds)

    def find_watch(self, member: Member | None) -> Watch | None:
        """Return the watch if it observes ``member`` and that is alive, and otherwise None."""
        watch = self.watch
        return watch if watch is not None and watch.member is member and watch.member.is_alive else None

    # -- timeouts ----------------------------------------------------------------------------------------------------

    def get_multiplier(self, member: Member | None) -> float:
        """Return the factor that extends the timeouts for a member, because this node or that member is slow."""
        return compute_multiplier(max(self.health.score, 0 if member is None else self._get_score(member)))

    def _get_score(self, member: Member) -> int:
        # Only the watcher receives the score regularly. For others, a low one may be left from a short burst of work.
        if self.find_watch(member) is not None:
            return member.health_score
        is_recent = self._state.now.monotonic - member.replied_at < self.memory_seconds
        return member.health_score if is_recent and member.health_score >= OVERLOAD_SCORE else 0

    def _get_regular_timeout(self, member: Member) -> float:
        # Slack must delay no probe, which may find the port closed. Nor may the factors for slowness multiply it.
        watch = self.find_watch(member)
        return self.base_seconds if watch is None else watch.detector.regular_timeout_seconds

    def get_learned_timeout(self, member: Member) -> float:
        """Return the seconds of silence that the member's own history makes acceptable, or 0 if it is not watched."""
        watch = self.find_watch(member)
        return 0.0 if watch is None else watch.detector.timeout_seconds

    def get_timeout(self, member: Member) -> float:
        """Return the suspicion timeout without slack, extended by the health scores."""
        return self._get_regular_timeout(member) * self.get_multiplier(member)

    def get_vote_timeout(self, member: Member, investigation: Investigation) -> float:
        """Return the seconds of silence after which this node votes, given everything that may make the member slow."""
        return self._get_regular_timeout(member) * self._compute_timeout_factor(member, investigation)

    def _compute_timeout_factor(self, member: Member, investigation: Investigation) -> float:
        """Weigh the evidence. Each term protects a member that is slow, starting or only partly reachable."""
        state, watch = self._state, self.find_watch(member)
        since = state.now.monotonic - self.memory_seconds
        peer_scores = [peer.health_score for peer in state.peers.slow if peer.replied_at > since]
        # A slow observer misses replies, and a slow member sends them late.
        score = max(self.health.score, self._get_score(member))
        # Two overloaded peers suggest a common cause, such as one machine, which affects this member too.
        second_highest_score = heapq.nlargest(2, [0, 0, *peer_scores])[1]
        if second_highest_score >= OVERLOAD_SCORE:
            score = max(score, second_highest_score)
        # A member that very many others call keeps punctual timers while the calls queue up inside gRPC, so its own
        # score does not show that.
        was_anyone_slow = bool(peer_scores) or self.health.raised_at > since
        is_crowded = was_anyone_slow and state.is_cluster_forming
        if is_crowded:
            score = HEALTH_SCORE_MAX
        factors = [compute_multiplier(score)]
        if is_crowded and member.endpoint in state.seeds:
            factors.append(CROWDED_SEED_TIMEOUT_FACTOR)
        # The member has sent something since the probing began, or has just completed a stream.
        if member.running_at > investigation.probing_since or (watch is not None and watch.is_renewing):
            factors += [2 * compute_multiplier(score), RUNNING_TIMEOUT_FACTOR]
        return max(factors)

    def list_current(self, times: dict[str, float]) -> list[str]:
        """Return the peers whose votes or requests, which arrived at ``times``, are still valid."""
        valid_seconds = max(VALID_INTERVALS * self._interval_seconds, self.late_seconds) * self.health.multiplier
        return [peer for peer, time in times.items() if self._state.now.monotonic - time <= valid_seconds]

    # -- time --------------------------------------------------------------------------------------------------------

    def measure(self, since: float) -> float:
        """Return the seconds for which this process has run since the monotonic time ``since``."""
        return self.health.measure_seconds(since, self._state.now.monotonic) + TIMER_RESOLUTION_SECONDS

    def has_lasted(self, since: float, seconds: float) -> bool:
        """Return True if this process has run for ``seconds`` since ``since``."""
        remaining_seconds = seconds - self.measure(since)
        if remaining_seconds > 0:
            self.wake_in(remaining_seconds + TIMER_RESOLUTION_SECONDS)
        return remaining_seconds <= 0

    def has_caught_up(self) -> bool:
        """Return False just after a pause, because replies from that time may still be waiting to be read."""
        return self.has_lasted(self.health.resumed_at, min(self.health.paused_seconds, self.late_seconds))

    def wake_in(self, seconds: float) -> None:
        """Make the monitors take a step in ``seconds`` at the latest."""
        self.wake_at(self._state.now.monotonic + seconds)
