"""Monitor-based failure detection: a member is marked down only when several of its peers cannot reach it.

While all is well, the only traffic is one heartbeat stream per member (see ``watches``). A late heartbeat, an ended
stream or a failed call to a neighbor opens an *investigation*. With an interval of 1 s, it proceeds as follows:

    immediately   If the stream ends, the watcher probes. If that is refused, it asks the other monitors to probe too.
    0.75 s later  Each that is still refused votes: the process has exited.
    after 2.1 s   If a heartbeat is late, the watcher probes. It asks the other monitors a quarter of an interval later.
    after 4.3 s   Phi exceeds the threshold. Each that has had no reply votes, by sending a suspicion to the watcher.
    then          With three votes, the watcher convicts the member, and the conviction spreads as a rumour.

These invariants hold:

1. Only a reply to a call ends an investigation. Gossiped heartbeats do not, so an unreachable member is convicted.
2. A node votes only after it has itself probed without a reply, while it was running and not paused.
3. A node convicts only with its own vote, or with the votes of enough of the member's monitors. A conviction from
   anywhere else, such as the other side of a partition, takes effect only after this node's own probes have failed.
4. The work is bounded: at most ``PROBES_IN_FLIGHT_MAX`` probes and ``REQUESTS_IN_FLIGHT_MAX`` indirect probes are in
   flight, and every delay grows with the health scores of this node and of the silent member.

Members often fail together with their watchers. While a member is silent, this node therefore probes all of its
neighbors, and the overlay replaces each silent one with the next on its ring.

Sources: SWIM (Das et al., 2002) for indirect probes, and Rapid (Suresh et al., 2018) for several monitors per node.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Final

import numpy as np

from gossiper.core.effects import Effect, Send
from gossiper.core.failure_detector import ArrivalWindows, NormalModel, PhiAccrualFailureDetector
from gossiper.core.liveness.local_health import OVERLOAD_SCORE, LocalHealth, compute_multiplier
from gossiper.core.liveness.watches import Watches
from gossiper.core.messages import (
    Conviction,
    EchoRequest,
    Heartbeat,
    IndirectEchoAck,
    IndirectEchoRequest,
    SilentMember,
    Suspicion,
)
from gossiper.core.overlay import Overlay, find_adjacent
from gossiper.core.state import ClusterState
from gossiper.core.table import NO_PEER, LivenessCode
from gossiper.errors import CONNECTION_REFUSED
from gossiper.limits import HEALTH_SCORE_MAX, OBSERVERS_MAX, SUSPICIONS_PER_MESSAGE_MAX

#: The number of peers that monitor each member.
MONITOR_COUNT: Final = 4
#: The number of monitors that must agree on a conviction. One broken link then neither causes nor prevents it.
VOTES_REQUIRED: Final = 3
#: A heartbeat is late after this many intervals or this fraction of the suspicion timeout, whichever is longer.
LATE_INTERVALS: Final = 1.25
LATE_FRACTION: Final = 1 / 2
#: The delay before a failed probe is repeated, and the time that a first probe gets before other nodes are asked.
RETRY_INTERVALS: Final = 0.25
#: The fraction of the suspicion timeout for which a node must have probed before it votes. The rest of the silence may
#: have been observed by the node that asked. No indirect probe is requested after a shorter silence.
OWN_SILENCE_FRACTION: Final = 1 / 3
#: The fraction of the suspicion timeout after which a probed member counts as silent, and gives way in the overlay.
SILENT_FRACTION: Final = 1 / 6
#: The number of intervals for which an endpoint must refuse connections before it is suspected. A firewall may refuse
#: connections in one direction only, and a process may restart immediately.
REFUSAL_GRACE_INTERVALS: Final = 0.75
#: The least factor that extends the timeout of a member whose heartbeats show that it is running. It may only be busy.
RUNNING_TIMEOUT_FACTOR: Final = 4.0
#: While more than this many members have run for less than this many intervals, any slowness extends timeouts fully.
YOUNG_MEMBERS_MAX: Final = 8
YOUNG_INTERVALS: Final = 60
#: The factor that extends the timeout of a seed in that case. With 200 processes on two cores, calls waited for 30 s.
CROWDED_SEED_TIMEOUT_FACTOR: Final = 15.0
#: The number of intervals for which a request for an indirect probe or a vote is valid. Both are repeated.
VALID_INTERVALS: Final = 3
#: The number of suspicion timeouts for which the health score in a member's last reply extends its timeouts.
SCORE_VALID_TIMEOUTS: Final = 7
#: The maximum numbers of probes and of requests for indirect probes in flight. Further ones wait.
PROBES_IN_FLIGHT_MAX: Final = 32
REQUESTS_IN_FLIGHT_MAX: Final = 32
#: The amount by which a timer may fire early, because clocks are not exact.
TIMER_RESOLUTION_SECONDS: Final = 0.001


@dataclass(slots=True, eq=False)
class Investigation:
    """What this node knows about a live member that may have failed. Times are on the monotonic clock."""

    endpoint: str
    generation: int
    timeout_seconds: float
    """The silence at which phi reaches the threshold."""
    silent_since: float
    probe_at: float
    probing_since: float = math.inf
    refused_since: float = math.inf
    has_exited: bool = False
    """Whether connections were still refused after the grace period."""
    is_coordinator: bool = False
    """Whether this node asks others and collects their votes, and does not only probe for others."""
    ask_at: float = -math.inf
    relays: dict[str, bool] = field(default_factory=dict)
    """The peers that this node has asked to probe, and whether each has acknowledged that."""
    votes: dict[str, float] = field(default_factory=dict)
    """The time of each relay's last vote."""
    requesters: dict[str, float] = field(default_factory=dict)
    """The time of each coordinator's last request to probe."""
    unanswered: set[str] = field(default_factory=set)
    """The coordinators that have not been sent a vote since their last request."""


class Monitors:
    """Probes, suspects and convicts peers. The caller must call ``step`` again at the monotonic time ``due``.

    It opens no investigations unless ``state.uses_monitors`` is True.
    """

    def __init__(
        self,
        state: ClusterState,
        overlay: Overlay,
        interval_seconds: float,
        rng: Random,
        *,
        phi_threshold: float,
        acceptable_pause_seconds: float,
    ) -> None:
        self.health = LocalHealth(interval_seconds)
        windows = ArrivalWindows(
            size=1000, first_interval_seconds=interval_seconds, interval_seconds_max=2 * interval_seconds
        )
        model = NormalModel(acceptable_pause_seconds=acceptable_pause_seconds)
        self.detector = PhiAccrualFailureDetector(threshold=phi_threshold, model=model, windows=windows)
        """The failure detector for pushed heartbeats."""
        self.watches = Watches(state, self.detector, interval_seconds)
        self.investigations: dict[int, Investigation] = {}
        """The open investigations, by slot."""
        self.seeds: frozenset[str] = frozenset()
        """The members that newcomers call first. The engine maintains them."""
        self.due = math.inf
        local_slots = np.array([state.local_slot], dtype=np.intp)
        windows.seed(local_slots)
        self.base_timeout_seconds = float(self.detector.timeout_seconds(local_slots)[0])
        """The suspicion timeout of a member with perfectly regular heartbeats."""
        self._state, self._overlay, self._rng = state, overlay, rng
        self._interval_seconds = interval_seconds
        self._late_seconds = max(LATE_INTERVALS * interval_seconds, LATE_FRACTION * self.base_timeout_seconds)
        self._has_unverified_convictions = False
        self._asked_peers: set[str] = set()
        """The peers to which a request for indirect probes is in flight."""
        self._queued_requests: dict[str, dict[int, None]] = {}
        """The slots that each peer has yet to be asked to probe."""
        self._relayed: dict[int, tuple[float, str]] = {}
        """The time at which a relay last reached each slot for this node, and that relay."""

    # -- monitors and votes ------------------------------------------------------------------------------------------

    def find_monitors(self, slot: int) -> list[str]:
        """Return the endpoints that monitor ``slot``. A member that this node suspects gives way to the next one."""
        table = self._state.table
        is_eligible = (table.liveness == LivenessCode.ALIVE) & ~table.uses_heartbeats
        slots = find_adjacent(table, slot, np.flatnonzero(is_eligible), MONITOR_COUNT, backward=True)
        return list(map(table.get_endpoint, slots))

    def required_votes(self, monitor_count: int) -> int:
        """Return the number of votes that a conviction needs, given the number of monitors. Fewer must all agree."""
        return max(1, min(VOTES_REQUIRED, monitor_count))

    def list_voters(self, slot: int) -> tuple[str, ...]:
        """Return the members whose current votes against ``slot`` this node holds, starting with its own."""
        investigation = self.investigations.get(slot)
        if investigation is None:
            return ()
        own_vote = [self._state.endpoint] * bool(self._state.table.liveness[slot] == LivenessCode.SUSPECT)
        return (*own_vote, *self._list_valid(investigation.votes))

    def _list_valid(self, times: dict[str, float]) -> list[str]:
        valid_seconds = max(VALID_INTERVALS * self._interval_seconds, self._late_seconds) * self.health.multiplier
        return [peer for peer, time in times.items() if self._state.now.monotonic - time <= valid_seconds]

    # -- silence -----------------------------------------------------------------------------------------------------

    def measure_silence(self, slot: int, now: float) -> float | None:
        """Return the seconds for which ``slot`` has not replied, or None if this node neither watches nor probes it."""
        if (investigation := self.investigations.get(slot)) is not None:
            return self.health.measure_seconds(investigation.silent_since, now)
        if self.watches.is_current(slot):
            return self.health.measure_seconds(self.watches.targets[slot].heard_at, now)
        return None

    def get_multiplier(self, slot: int) -> float:
        """Return the factor that extends the timeouts for ``slot``, because this node or that member is slow."""
        table = self._state.table
        score, age_seconds = table.health_score.item(slot), self._state.now.monotonic - table.replied_at.item(slot)
        # Only the watcher receives the score regularly. For others, a low one may be left from a short burst of work.
        is_current = slot in self.watches.targets or (
            score >= OVERLOAD_SCORE and age_seconds < SCORE_VALID_TIMEOUTS * self.base_timeout_seconds
        )
        return compute_multiplier(max(self.health.score, score if is_current else 0))

    def is_cluster_forming(self) -> bool:
        """Return True if many members have started recently."""
        since = self._state.now.wall - YOUNG_INTERVALS * self._interval_seconds
        return int(np.count_nonzero(self._state.table.generation > since)) > YOUNG_MEMBERS_MAX

    def _get_vote_multiplier(self, slot: int) -> float:
        """Return the factor that extends the timeout for a vote, given everything that may make ``slot`` only slow.

        A member that very many others call keeps punctual timers while the calls queue up inside gRPC, so its own score
        does not show that. It happens when many members start together.
        """
        table, now = self._state.table, self._state.now
        since = now.monotonic - SCORE_VALID_TIMEOUTS * self.base_timeout_seconds
        scores = sorted([0, 0, *table.health_score[table.replied_at > since].tolist()])
        is_crowded = self.is_cluster_forming() and (scores[-1] or self.health.raised_at > since)
        shared_score = scores[-2] if scores[-2] >= OVERLOAD_SCORE else 0  # Two overloaded peers suggest a common cause.
        multiplier = max(
            self.get_multiplier(slot), compute_multiplier(HEALTH_SCORE_MAX if is_crowded else shared_score)
        )
        if is_crowded and table.get_endpoint(slot) in self.seeds:
            return CROWDED_SEED_TIMEOUT_FACTOR
        return max(2 * multiplier, RUNNING_TIMEOUT_FACTOR) if self._is_running(slot) else multiplier

    def _is_running(self, slot: int) -> bool:
        """Return True if a member under investigation has shown that it is running, although it does not reply."""
        table, now, target = self._state.table, self._state.now, self.watches.targets.get(slot)
        generated_at = table.generated_at.item(slot)
        if table.received_from[slot] != NO_PEER:
            # If all heartbeats arrive by way of many peers, their age is underestimated. The wall clock bounds it.
            wall = table.generation.item(slot) + table.heartbeat.item(slot) * table.interval_ms.item(slot) / 1000
            generated_at = min(generated_at, wall - now.wall + now.monotonic)
        return generated_at > self.investigations[slot].probing_since or (target is not None and target.is_renewing)

    def get_deadline_multiplier(self, peer: str) -> float:
        """Return the factor that extends the deadline of a call. A slow peer must handle abandoned calls too."""
        slot = self._state.table.find_slot(peer)
        return self.health.multiplier if slot is None else self.get_multiplier(slot)

    def _measure(self, since: float) -> float:
        return self.health.measure_seconds(since, self._state.now.monotonic) + TIMER_RESOLUTION_SECONDS

    def _has_lasted(self, since: float, seconds: float) -> bool:
        """Return True if this process has run for ``seconds`` since ``since``. Otherwise wake up at that time."""
        remaining_seconds = seconds - self._measure(since)
        if remaining_seconds > 0:
            self._wake(self._state.now.monotonic + remaining_seconds + TIMER_RESOLUTION_SECONDS)
        return remaining_seconds <= 0

    def _wake(self, time: float) -> None:
        self.due = min(self.due, time)

    # -- heartbeat streams -------------------------------------------------------------------------------------------

    def start_round(self, *, may_watch: bool) -> list[Effect]:
        """Renew the streams, check that their heartbeats are on time, and look for members to readmit."""
        if not self._state.uses_monitors:
            return []
        effects = self.watches.update() if may_watch else []
        self._check_watches()
        if self.investigations:
            self._wake(self._state.now.monotonic)
        if self._has_unverified_convictions:  # A node on probation does not refute them, so it keeps checking.
            self._has_unverified_convictions = False
            self.verify_convictions(self._state.live_slots().tolist())
        slots = self._state.find_returning_slots(self._interval_seconds * 2)
        for slot in self._rng.sample(slots, min(len(slots), PROBES_IN_FLIGHT_MAX)) if not self.health.score else ():
            if self._state.endpoint in self.find_monitors(slot):
                self._state.request_probe(slot)
        return effects

    def replace_lost_watch(self) -> list[Effect]:
        """Watch the next member immediately if none is watched. Other changes of the ring wait for the next round."""
        is_watching = any(map(self.watches.is_current, self.watches.targets))
        return [] if is_watching or not self._state.uses_monitors else self.watches.update()

    def _check_watches(self) -> None:
        now = self._state.now.monotonic
        for slot, target in self.watches.targets.items():
            remaining_seconds = self._late_seconds * self.get_multiplier(slot) - self._measure(target.heard_at)
            if remaining_seconds <= 0:
                if self.watches.is_current(slot):
                    self._coordinate(slot, target.heard_at)
            elif remaining_seconds < self._interval_seconds:  # A punctual stream needs no timer between the rounds.
                self._wake(now + remaining_seconds + TIMER_RESOLUTION_SECONDS)

    def handle_heartbeat(self, peer: str, heartbeat: Heartbeat) -> list[Effect]:
        """Record a pushed heartbeat, which counts as a reply."""
        slot, sender = self.watches.find_target(peer), heartbeat.sender
        if slot is None or (sender.endpoint, sender.generation) != (peer, self.watches.targets[slot].generation):
            return []
        self.watches.record_arrival(slot)
        self._state.handle_probe_reply(slot, heartbeat)
        return self.handle_reply(slot)

    def handle_watch_end(self, peer: str, reason: str) -> list[Effect]:
        """Renew a stream that is complete, or investigate why it failed."""
        self.watches.record_end(peer, is_complete=not reason)
        slot = self.watches.find_target(peer)
        if slot is None:
            return []
        if not reason:
            return self.watches.open(slot)
        self._coordinate(slot, self.watches.targets[slot].heard_at)
        return []

    def close(self) -> list[Effect]:
        """Cancel all streams and investigations, because gossip stops."""
        for slot in list(self.investigations):
            self._close(slot)
        self._queued_requests.clear()
        return self.watches.close()

    # -- opening and closing investigations --------------------------------------------------------------------------

    def handle_call_failure(self, peer: str) -> None:
        """Investigate a neighbor after a call to it has failed. Other members are left to their own monitors."""
        slot = self._state.table.find_slot(peer)
        if self._state.uses_monitors and slot is not None and peer in self._overlay.neighbors:
            self._coordinate(slot, self._state.now.monotonic)

    def _coordinate(self, slot: int, silent_since: float) -> None:
        investigation = self._open(slot, silent_since)
        if not investigation.is_coordinator:
            investigation.is_coordinator = True
            self._wake(self._state.now.monotonic)

    def _open(self, slot: int, silent_since: float, delay_seconds: float = 0.0) -> Investigation:
        table, probe_at = self._state.table, self._state.now.monotonic + delay_seconds
        investigation = self._find(slot)
        if investigation is None:
            timeout_seconds = self.base_timeout_seconds
            if self.watches.is_current(slot):
                timeout_seconds = float(self.detector.timeout_seconds(np.array([slot], dtype=np.intp))[0])
            investigation = self.investigations[slot] = Investigation(
                table.get_endpoint(slot),
                table.generation.item(slot),
                timeout_seconds,
                max(silent_since, table.replied_at.item(slot)),
                probe_at,
            )
            self._wake(probe_at)
        # A failed call may have opened the investigation, later than the start of the silence that the watcher saw.
        investigation.silent_since = min(investigation.silent_since, max(silent_since, table.replied_at.item(slot)))
        return investigation

    def _find(self, slot: int | None) -> Investigation | None:
        """Return the investigation of ``slot``, unless the member has since gone down, restarted or been forgotten."""
        table = self._state.table
        if slot is None or (investigation := self.investigations.get(slot)) is None:
            return None
        if self._find_live_slot(investigation.endpoint, investigation.generation) == slot:
            return investigation
        del self.investigations[slot]
        self._overlay.silent_slots -= {slot}
        if not table.in_use[slot]:
            self.detector.windows.reset(np.array([slot], dtype=np.intp))
        return None

    def _find_live_slot(self, endpoint: str, generation: int) -> int | None:
        table, slot = self._state.table, self._state.table.find_slot(endpoint)
        is_peer = slot is not None and slot != self._state.local_slot
        return slot if is_peer and slot is not None and table.is_alive(slot, generation) else None

    def _close(self, slot: int) -> None:
        del self.investigations[slot]
        self._overlay.silent_slots -= {slot}
        self._state.clear_suspicion(slot)

    def handle_reply(self, slot: int) -> list[Effect]:
        """Close the investigation of a member that was reached, and return messages for the nodes that asked."""
        state = self._state
        if (target := self.watches.targets.get(slot)) is not None:
            target.heard_at = state.now.monotonic
        if self.investigations:
            self._wake(state.now.monotonic)  # A probe may be waiting for its turn.
        if (investigation := self._find(slot)) is None:
            return []
        self._close(slot)
        heartbeat = state.table.heartbeat.item(slot)
        ack = IndirectEchoAck(state.sender, investigation.endpoint, investigation.generation, heartbeat)
        return [Send(peer, ack) for peer in self._list_valid(investigation.requesters)]

    def handle_probe_failure(self, slot: int, reason: str) -> None:
        """Schedule the next probe of a member under investigation, and note whether it refuses connections."""
        now = self._state.now.monotonic
        if self.investigations:
            self._wake(now)
        if (investigation := self._find(slot)) is None:
            return
        is_suspect = self._state.table.liveness[slot] == LivenessCode.SUSPECT
        delay_seconds = self._interval_seconds * (1.0 if is_suspect else RETRY_INTERVALS) * self.health.multiplier
        investigation.probe_at = now + delay_seconds
        if reason == CONNECTION_REFUSED and not is_suspect:
            investigation.refused_since = min(investigation.refused_since, now)
            investigation.probe_at = investigation.refused_since + REFUSAL_GRACE_INTERVALS * self._interval_seconds
            investigation.has_exited = now >= investigation.probe_at - TIMER_RESOLUTION_SECONDS
            investigation.has_exited |= self._state.has_unverified_conviction(slot)
            if investigation.has_exited:
                investigation.probe_at = now + self._interval_seconds

    # -- messages from other nodes -----------------------------------------------------------------------------------

    def handle_indirect_probe(self, request: IndirectEchoRequest) -> None:
        """Start or continue probing members for the sender of ``request``."""
        now, peer = self._state.now.monotonic, request.sender.endpoint
        for target in request.targets if self._state.uses_monitors and peer in self._state.table else ():
            if (slot := self._find_live_slot(target.endpoint, target.generation)) is None:
                continue
            silent_since = now - target.silence_ms / 1000
            investigation = self._open(slot, silent_since)
            if peer in investigation.requesters or len(investigation.requesters) < OBSERVERS_MAX:
                investigation.requesters[peer] = now
                investigation.unanswered.add(peer)
                self._wake(now)

    def handle_request_result(self, peer: str, request: IndirectEchoRequest, *, is_acknowledged: bool) -> None:
        """Record whether ``peer`` has received a request for indirect probes."""
        self._asked_peers.discard(peer)
        if self._queued_requests:
            self._wake(self._state.now.monotonic)
        for target in request.targets:
            investigation = self._find(self._state.table.find_slot(target.endpoint))
            if investigation is not None and peer in investigation.relays:
                investigation.relays[peer] = is_acknowledged

    def handle_indirect_ack(self, ack: IndirectEchoAck) -> list[Effect]:
        """Close an investigation, because a relay has reached the member. Only this node's link to it is broken."""
        slot = self._find_live_slot(ack.endpoint, ack.generation)
        investigation = self._find(slot)
        if slot is None or investigation is None or ack.sender.endpoint not in investigation.relays:
            return []
        self._state.apply_heartbeats(np.array([slot]), np.array([ack.heartbeat]), ack.sender.endpoint)
        self._state.admit(slot)
        self._relayed[slot] = (self._state.now.monotonic, ack.sender.endpoint)
        return self.handle_reply(slot)

    def handle_suspicion(self, suspicion: Suspicion) -> None:
        """Record the votes of a relay."""
        now, peer = self._state.now.monotonic, suspicion.sender.endpoint
        for suspect in suspicion.suspects:
            investigation = self._find(self._find_live_slot(suspect.endpoint, suspect.generation))
            if investigation is not None and peer in investigation.relays:
                investigation.votes[peer] = now
                self._wake(now)

    def handle_convictions(self, convictions: Iterable[Conviction]) -> None:
        """Apply the convictions on which enough monitors have agreed. Their verdicts must have been applied already."""
        state = self._state
        for conviction in convictions if self._state.uses_monitors else ():
            slot = self._find_live_slot(conviction.endpoint, conviction.generation)
            if slot is None or conviction.verdict != state.table.verdict[slot] or conviction.verdict % 2:
                continue
            monitors = self.find_monitors(slot)
            has_quorum = len(set(monitors).intersection(conviction.observers)) >= self.required_votes(len(monitors))
            if has_quorum and not self._is_streaming(slot):
                state.convict(slot, conviction.observers)
                self._find(slot)  # Drop its investigation, whose votes must not count after a readmission.

    def _is_streaming(self, slot: int) -> bool:
        target = self.watches.targets.get(slot)
        return target is not None and self._state.now.monotonic - target.arrived_at < self._late_seconds

    def verify_convictions(self, slots: Iterable[int]) -> None:
        """Investigate those of ``slots`` that were convicted elsewhere, but are still alive for this node."""
        for slot in slots:
            if self._state.has_unverified_conviction(slot):
                self._has_unverified_convictions = True
                # If the conviction is wrong, the member's watcher refutes it before the others probe.
                delay_seconds = (
                    0.0 if slot in self.watches.targets else self._late_seconds * self._rng.uniform(0.2, 0.5)
                )
                self._open(slot, -math.inf, delay_seconds * self.health.multiplier)
                self._wake(self._state.now.monotonic)

    # -- deciding ----------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Advance all investigations, and return the probes, requests and votes that are due."""
        self.due = math.inf
        self._check_watches()
        suspects: dict[str, list[SilentMember]] = {}
        for slot in list(self.investigations):
            if (investigation := self._find(slot)) is None:
                continue
            is_needed = investigation.is_coordinator or self._list_valid(investigation.requesters)
            if not (is_needed or self._state.has_unverified_conviction(slot)):
                self._close(slot)
            elif self._should_vote(slot, investigation):
                self._state.mark_suspect(slot)
                for peer in sorted(investigation.unanswered):
                    suspects.setdefault(peer, []).append(self._describe(investigation))
                investigation.unanswered.clear()
        for slot in list(self.investigations):
            self._decide(slot)
        self._probe_neighbors()
        votes = [
            Send(peer, Suspicion(self._state.sender, tuple(members[:SUSPICIONS_PER_MESSAGE_MAX])))
            for peer, members in suspects.items()
        ]
        return [*votes, *self._send_probes(), *self._send_requests()]

    def _should_vote(self, slot: int, investigation: Investigation) -> bool:
        table, health = self._state.table, self.health
        if investigation.has_exited:
            return True
        if investigation.probing_since == math.inf:
            return False
        timeout_seconds = investigation.timeout_seconds * self._get_vote_multiplier(slot)
        return (
            self._has_lasted(investigation.probing_since, OWN_SILENCE_FRACTION * timeout_seconds)
            and self._has_lasted(max(investigation.silent_since, table.replied_at.item(slot)), timeout_seconds)
            # Replies from the time of a pause may still be waiting to be read.
            and self._has_lasted(health.resumed_at, min(health.paused_seconds or math.inf, self._late_seconds))
        )

    def _decide(self, slot: int) -> None:
        """Convict a member that has enough votes against it, and otherwise ask for them."""
        state, investigation = self._state, self._find(slot)
        if investigation is None or investigation.probing_since == math.inf:
            return
        is_refused = investigation.refused_since < math.inf
        timeout_seconds = investigation.timeout_seconds * self.get_multiplier(slot)
        if is_refused or self._has_lasted(investigation.probing_since, SILENT_FRACTION * timeout_seconds):
            self._overlay.silent_slots |= {slot}
        if state.table.liveness[slot] == LivenessCode.SUSPECT and self._convict(slot, investigation):
            return
        if investigation.is_coordinator and (
            is_refused
            or (
                self._has_lasted(investigation.probing_since, RETRY_INTERVALS * self._interval_seconds)
                and self._has_lasted(investigation.silent_since, OWN_SILENCE_FRACTION * timeout_seconds)
            )
        ):
            self._ask(slot, investigation)

    def _convict(self, slot: int, investigation: Investigation) -> bool:
        state, voters = self._state, self.list_voters(slot)
        # The suspect itself is not alive, and a small cluster has fewer monitors than a conviction normally needs.
        required_votes = self.required_votes(state.count_monitoring_members())
        if investigation.is_coordinator and len(voters) >= required_votes and not self._awaits_watcher(slot, voters):
            state.convict(slot, voters[:OBSERVERS_MAX])
        elif state.has_unverified_conviction(slot):
            state.convict(slot, (state.endpoint,))
        return self._find(slot) is None

    def _awaits_watcher(self, slot: int, voters: tuple[str, ...]) -> bool:
        """Return True if the member's watcher is probing it but has not voted. Only it knows if the member is slow."""
        relays = self.investigations[slot].relays
        watchers = self.find_monitors(slot)[:1]
        return any(relays.get(watcher) and watcher not in voters for watcher in watchers)

    def _ask(self, slot: int, investigation: Investigation) -> None:
        """Queue requests to probe ``slot`` for its monitors, and later for this node's neighbors if there is doubt."""
        state, now = self._state, self._state.now.monotonic
        if self._overlay.silent_slots - {slot} and investigation.refused_since == math.inf:
            # The neighbors change while silent ones give way, and a new one may be the only one to reach the member.
            self._queue_requests(slot, [peer for peer in self._overlay.neighbors if peer not in investigation.relays])
        if now >= investigation.ask_at - TIMER_RESOLUTION_SECONDS:
            investigation.ask_at = now + self._interval_seconds * self.health.multiplier
            peers = self.find_monitors(slot)
            acknowledged_peers = [peer for peer, is_acknowledged in investigation.relays.items() if is_acknowledged]
            # After a mass failure, too few monitors are left to vote. In a partial partition, they may all be on this
            # side, while another member still reaches both sides.
            has_other_failures = not all(investigation.relays.values()) or self._overlay.silent_slots - {slot}
            is_doubtful = state.table.liveness[slot] == LivenessCode.SUSPECT or state.table.conviction_count[slot]
            if investigation.relays and (has_other_failures or is_doubtful):
                peers += self._overlay.neighbors
            # A peer that has recently reached a member which this node cannot reach may be a bridge to this one too.
            since = now - SCORE_VALID_TIMEOUTS * self.base_timeout_seconds
            peers += (relay for relayed_at, relay in self._relayed.values() if relayed_at > since)
            self._queue_requests(slot, (*acknowledged_peers, *peers))
        self._wake(investigation.ask_at)

    def _queue_requests(self, slot: int, peers: Iterable[str]) -> None:
        for peer in peers:
            peer_slot = self._state.table.find_slot(peer)
            if peer_slot not in {None, slot, self._state.local_slot} and peer_slot not in self._overlay.silent_slots:
                self.investigations[slot].relays.setdefault(peer, False)
                self._queued_requests.setdefault(peer, {})[slot] = None

    def _describe(self, investigation: Investigation) -> SilentMember:
        silence_seconds = min(self._measure(investigation.silent_since), investigation.timeout_seconds * 10)
        return SilentMember(investigation.endpoint, investigation.generation, int(silence_seconds * 1000))

    def _probe_neighbors(self) -> None:
        """Investigate the neighbors that neither this node nor a relay has reached recently, while one is silent."""
        table, now = self._state.table, self._state.now.monotonic
        for peer in self._overlay.neighbors if self._overlay.silent_slots and not self.health.is_overloaded else ():
            if (slot := table.find_slot(peer)) is None:
                continue
            reached_at = max(table.replied_at.item(slot), self._relayed.get(slot, (-math.inf, ""))[0])
            if now - reached_at > self.base_timeout_seconds:
                self._coordinate(slot, now)

    # -- sending -----------------------------------------------------------------------------------------------------

    def probe(self, slot: int) -> list[Effect]:
        """Return the effect that probes ``slot``, or an empty list if a probe is already in flight."""
        state, table = self._state, self._state.table
        if table.probe_generation[slot]:
            return []
        state.mark_probe_sent(slot)
        return [Send(table.get_endpoint(slot), EchoRequest(state.sender, int(table.generation[slot])))]

    def _send_probes(self) -> list[Effect]:
        table, now = self._state.table, self._state.now.monotonic
        capacity = PROBES_IN_FLIGHT_MAX - int(np.count_nonzero(table.probe_generation))
        effects: list[Effect] = []
        # First probes go before repeated ones, because no investigation advances without one.
        for slot, investigation in sorted(
            self.investigations.items(), key=lambda item: (item[1].probing_since < math.inf, item[1].probe_at)
        ):
            if investigation.probe_at > now + TIMER_RESOLUTION_SECONDS:
                self._wake(investigation.probe_at)
            elif len(effects) < capacity and (probe := self.probe(slot)):
                effects += probe
                if investigation.probing_since == math.inf:
                    investigation.probing_since = now
                    self._wake(
                        now + min(RETRY_INTERVALS * self._interval_seconds, SILENT_FRACTION * self._late_seconds)
                    )
        return effects

    def _send_requests(self) -> list[Effect]:
        effects: list[Effect] = []
        neighbors = self._overlay.neighbors if self._queued_requests else ()
        # Requests to dead hosts last until their deadlines, and must not hold back those to the neighbors.
        for peer in list(self._queued_requests):
            limit = REQUESTS_IN_FLIGHT_MAX if peer in neighbors else REQUESTS_IN_FLIGHT_MAX // 2
            if peer in self._asked_peers or len(self._asked_peers) >= limit:
                continue
            investigations = filter(None, map(self._find, self._queued_requests.pop(peer)))
            targets = tuple(self._describe(item) for item in investigations if peer in item.relays)
            if targets:
                self._asked_peers.add(peer)
                effects.append(
                    Send(peer, IndirectEchoRequest(self._state.sender, targets[:SUSPICIONS_PER_MESSAGE_MAX]))
                )
        return effects
