"""Monitors: a few peers watch each endpoint, and it is down only when they agree.

The monitors of an endpoint are its four neighbours in the circle of names. Each sends it an ECHO in every interval,
unless it has just called itself, and never two at once. When an endpoint falls silent, at an interval of 1 s:

    at once       if its connection ends, the monitor sends it an ECHO; if that is refused, the other monitors do, too
    0.75 s later  if it is still refused and none of them reached it, its process has ended: the monitor suspects it
    after 1.4 s   the monitor asks three random peers to send it an ECHO, too
    after 4.3 s   phi is above the threshold: the monitor suspects the endpoint, and tells the other monitors and it
    then          three monitors suspect it: it is down, and everybody is told

A new sign of life, whoever tells it, ends this at any time. So neither a bad link nor a sick monitor can convict.

Sources: SWIM (Das et al., 2002) for asking others; Rapid (Suresh et al., 2018) for several monitors per node.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

import numpy as np
from numpy.typing import NDArray

from gossiper.core.effects import Effect, Send
from gossiper.core.failure_detector import ArrivalWindows, NormalModel, PhiAccrualFailureDetector
from gossiper.core.liveness.local_health import LocalHealth
from gossiper.core.messages import (
    EchoRequest,
    GossipDigestAck2,
    IndirectEchoRequest,
    Liveness,
    Mask,
    Opinion,
    Rows,
    Suspicion,
)
from gossiper.core.state import ClusterState
from gossiper.core.table import LIVENESS, LivenessCode
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX, SUSPICIONS_PER_MESSAGE_MAX

#: An ECHO that is not answered is repeated so often per interval.
REPEATS_PER_INTERVAL: Final = 4
#: Who has called or answered in the last half of an interval needs no ECHO at the beginning of the next.
HEARD_INTERVALS: Final = 0.5
#: After this share of the patience, others are asked to send an ECHO.
DOUBT_SHARE: Final = 1 / 3
#: Only endpoints that are silent for longer are looked at closely; no patience is shorter.
MISSED_INTERVALS: Final = 1.1
#: An endpoint is suspected after it has refused connections for so long: a firewall may refuse in one direction only,
#: and a process may be back at once.
REFUSED_INTERVALS: Final = 0.75
#: A new monitor counts the silence before its time, up to so many times as long as it has asked itself. When a third of
#: all nodes dies at once, that saves 2 s.
TAKEN_OVER_FACTOR: Final = 3.0
#: Who asks how this node sees the others is told of endpoints that have not answered it for so long.
UNANSWERED_INTERVALS: Final = 2.5
#: Suspects at once; when there are more, most likely this node hears nothing.
SUSPECTS_MAX: Final = 4096
#: Observers that are remembered for each suspect; more than have to agree.
OBSERVERS_MAX: Final = 64
#: Endpoints that this node asks for others at once, and for how long an answer is passed on.
RELAYED_MAX: Final = 64
RELAY_SECONDS_MAX: Final = 10.0
#: So many heartbeats beyond the expected one a suspicion may name: who is doubted makes some more.
SUSPECTED_AHEAD_MAX: Final = 4
#: Clocks are not exact: a timer may come so much too early.
TIMER_SECONDS_MIN: Final = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorPolicy:
    """How endpoints are monitored."""

    count: int = 4
    """Monitors of each endpoint; 0: none, only the heartbeats in digests are followed."""
    confirmations: int = 3
    """Monitors that have to agree; all of them in clusters that have fewer."""
    majority: bool = False
    """Everybody monitors everybody, and more than half of all members have to agree. So the smaller side of a partition
    convicts nobody, as in Redis Cluster. For up to some fifty members."""
    relays: int = 3
    """Peers that are asked to send an ECHO, too."""
    threshold: float = 8.0
    """The phi above which an endpoint is suspected."""
    model: NormalModel = field(default=NormalModel())
    fresh_seconds: float = 3.0
    """An older sign of life does not end a suspicion."""


@dataclass(slots=True, eq=False)
class Watched:
    """An endpoint that this node monitors."""

    generation: int
    since: float
    heard_at: float = -math.inf
    """When it last answered or called this node."""
    answered: bool = True
    """It needs no ECHO in this interval, or has answered it."""
    refused_at: float = math.inf
    """Since when its host refuses connections; infinite: it does not, or another monitor reaches it."""
    suspected: bool = False
    relays: tuple[str, ...] = ()
    """The peers that were asked in this interval to send it an ECHO."""


class Monitors:
    """The work of this node as a monitor. ``due``: when ``step`` has to be called next."""

    def __init__(self, state: ClusterState, policy: MonitorPolicy, interval_seconds: float, rng: Random) -> None:
        self.policy = policy
        self.health = LocalHealth(interval_seconds)
        self.detector = PhiAccrualFailureDetector(
            threshold=policy.threshold,
            model=policy.model,
            windows=ArrivalWindows(
                size=1000, first_interval_seconds=interval_seconds, interval_seconds_max=2 * interval_seconds
            ),
        )
        """Follows the answers to ECHOs."""
        self.watched: dict[int, Watched] = {}
        """By row."""
        self.due = math.inf if policy.count == 0 else state.now.monotonic + interval_seconds * rng.random()
        self._state = state
        self._rng = rng
        self._interval_seconds = interval_seconds
        self._next_interval = self.due
        self._assigned_for: tuple[object, ...] = ()
        """The membership for which ``watched`` is right."""
        self._suspicions: dict[str, dict[str, Suspicion]] = {}
        """By endpoint and observer, this node included."""
        self._asked_for: dict[str, dict[str, float]] = {}
        """Endpoints that this node asks for others: who wants to know, and since when."""

    # -- who monitors whom -------------------------------------------------------------------------------------------

    def members(self) -> Rows:
        """Who can be a monitor: live members that nobody suspects, this node included."""
        rows: Rows = self._member_mask().nonzero()[0]
        return rows

    def watched_rows(self) -> Rows:
        """The endpoints in ``watched``, without those that were forgotten or have restarted since the last ``step``."""
        generation = self._state.table.generation
        rows = [row for row, watched in self.watched.items() if watched.generation == generation[row]]
        return np.array(rows, dtype=np.intp)

    def monitors_of(self, row: int) -> list[str]:
        """The monitors of an endpoint."""
        table, members = self._state.table, self.members()
        rows = table.neighbours(row, members, len(members) if self.policy.majority else self.policy.count)
        return [table.endpoint(monitor) for monitor in rows.tolist()]

    def needed(self, monitors: int) -> int:
        """How many of ``monitors`` have to agree."""
        if self.policy.majority:
            table = self._state.table
            return int(np.count_nonzero(table.confirmed & ~table.dead_status & ~table.guest)) // 2 + 1
        return max(1, min(self.policy.confirmations, monitors))

    def _member_mask(self) -> Mask:
        table = self._state.table
        mask: Mask = (table.liveness == LivenessCode.ALIVE) & ~table.dead_status & ~table.stopped & ~table.guest
        return mask

    def _assign(self) -> None:
        """Begin to watch endpoints that are assigned to this node, and stop watching others."""
        table, now = self._state.table, self._state.now.monotonic
        columns = (table.liveness, table.dead_status, table.stopped, table.guest)
        membership = (table.incarnations, *(column.tobytes() for column in columns))
        if membership == self._assigned_for:
            return
        live = (table.liveness == LivenessCode.ALIVE) | (table.liveness == LivenessCode.SUSPECT)
        watched = live & ~table.stopped & ~table.dead_status
        members = self._member_mask()
        members[self._state.local_row] = watched[self._state.local_row] = False
        if not self.policy.majority:
            # Those to which this node is one of the nearest members; see ``EndpointTable.neighbours``.
            distance = (table.name_high - table.name_high[self._state.local_row]).view(np.uint64)
            circle, after = np.sort(distance[members]), self.policy.count // 2
            nearer_before = len(circle) - np.searchsorted(circle, distance, "right")
            watched &= (np.searchsorted(circle, distance) < self.policy.count - after) | (nearer_before < after)
        self._assigned_for = membership
        before, self.watched = self.watched, {}
        for row in watched.nonzero()[0].tolist():
            generation = int(table.generation[row])
            known = before.get(row)
            if known is None or known.generation != generation:
                known = Watched(generation, now)
                self.detector.windows.begin(np.array([row], dtype=np.intp))
            self.watched[row] = known
        # Of those that are down the rhythm is kept, to explain the verdict.
        given_up = [row for row in before if row not in self.watched and live[row]]
        self.detector.windows.reset(np.array(given_up, dtype=np.intp))

    # -- silence -----------------------------------------------------------------------------------------------------

    def silent_since(self) -> NDArray[np.float64]:
        """Since when each row is silent, as the detector in force counts it, without pauses of this process."""
        table = self._state.table
        if not self.policy.count:
            return table.silent_since()
        lived = np.maximum(table.answered_at, table.made_at)
        since: NDArray[np.float64] = lived + self.health.slept_since(lived)
        return since

    def silence(self, rows: Rows, now: float | NDArray[np.float64]) -> NDArray[np.float64]:
        """For how many seconds each of these watched endpoints has been silent."""
        table = self._state.table
        lived = np.maximum(table.answered_at[rows], table.made_at[rows])
        since = np.array([self.watched[row].since for row in rows.tolist()])
        asked = now - since - self.health.slept_since(since)
        silence: NDArray[np.float64] = np.minimum(
            now - lived - self.health.slept_since(lived), TAKEN_OVER_FACTOR * asked
        )
        return silence

    def patience(self, rows: Rows) -> NDArray[np.float64]:
        """The silence after which each watched endpoint is suspected, in the present local health."""
        return self.detector.patience_seconds(rows) * self.health.multiplier

    # -- ECHOs -------------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Send the ECHOs that are due, and suspect endpoints that have been silent for too long."""
        state, now = self._state, self._state.now.monotonic
        self._assign()
        begins = now >= self._next_interval - TIMER_SECONDS_MIN
        if begins:
            self.health.interval_over(sum(watched.answered for watched in self.watched.values()), len(self.watched))
            # After a pause one interval begins, not all that were missed.
            following = self._next_interval + self._interval_seconds
            self._next_interval = following if following > now else now + self._interval_seconds
            for watched in self.watched.values():
                # Of two neighbours only one calls.
                watched.answered = now - watched.heard_at < HEARD_INTERVALS * self._interval_seconds
                watched.relays = ()
        self.due = self._next_interval
        silent = np.array([row for row, watched in self.watched.items() if not watched.answered], dtype=np.intp)
        if not len(silent):
            return []
        self.due = min(self.due, now + self._interval_seconds / REPEATS_PER_INTERVAL)
        for row in silent.tolist():
            if (last_try := self._last_try(self.watched[row])) > now + TIMER_SECONDS_MIN:
                self.due = min(self.due, last_try)
        effects: list[Effect] = [effect for row in silent.tolist() for effect in self.ask(row)]
        silence = self.silence(silent, now)
        missed = silence > MISSED_INTERVALS * self._interval_seconds
        suspects = []
        columns = (silent[missed], silence[missed], self.patience(silent[missed]))
        for row, seconds, patience in zip(*(column.tolist() for column in columns), strict=True):
            # When most are silent the fault is here, and more messages make it worse.
            if begins and seconds > DOUBT_SHARE * patience and 2 * len(missed) <= len(self.watched) + 1:
                live = [peer for peer in state.live_rows().tolist() if peer != row]
                relays = self._rng.sample(live, min(self.policy.relays, len(live)))
                effects += self._ask_others(row, [state.table.endpoint(peer) for peer in relays])
            if seconds < patience:
                self.due = min(self.due, now + max(TIMER_SECONDS_MIN, patience - seconds))
            elif begins or not self.watched[row].suspected:
                suspects.append(row)
        return self._suspect(suspects) + effects

    def ask(self, row: int) -> list[Effect]:
        """Send an ECHO, unless one is under way."""
        state, table = self._state, self._state.table
        if table.echo_generation[row]:
            return []
        state.echo_sent(row)
        return [Send(table.endpoint(row), EchoRequest(state.sender, int(table.generation[row])))]

    def _ask_others(self, row: int, relays: Iterable[str]) -> list[Effect]:
        state, watched = self._state, self.watched[row]
        watched.relays = tuple(relays)
        request = IndirectEchoRequest(state.sender, state.table.endpoint(row), watched.generation)
        return [Send(peer, request) for peer in watched.relays]

    def _suspect(self, rows: list[int]) -> list[Effect]:
        """Suspect endpoints, and tell them and their other monitors; one message to each peer."""
        state, told = self._state, dict[str, dict[Suspicion, None]]()
        for row in rows:
            endpoint = state.table.endpoint(row)
            # Its calls tell no heartbeat. With the older one from digests, others would take the suspicion for refuted.
            heartbeat = self._heartbeat_at(row, float(state.table.answered_at[row]))
            self.watched[row].suspected = True
            self._add(Suspicion(endpoint, self.watched[row].generation, heartbeat, state.endpoint))
            state.suspect(row)
            # With a majority everybody sends ECHOs to the suspect; messages to many dead nodes would be in the way.
            for peer in (*self.monitors_of(row), *(() if self.policy.majority else (endpoint,))):
                told.setdefault(peer, {}).update(dict.fromkeys(self.suspicions_of(endpoint)))
        told.pop(state.endpoint, None)
        messages: list[Effect] = []
        for peer, suspicions in told.items():
            # If there is no room for all, those of other observers are left out: they tell them themselves.
            own_first = sorted(suspicions, key=lambda suspicion: suspicion.observer != state.endpoint)
            some = tuple(own_first[:SUSPICIONS_PER_MESSAGE_MAX])
            messages.append(Send(peer, GossipDigestAck2(state.sender, (), suspicions=some)))
        return messages

    def answered(self, row: int) -> list[Effect]:
        """An endpoint has answered an ECHO. Tell peers that wanted to know."""
        state, now = self._state, self._state.now.monotonic
        self._heard(row)
        waiting = self._asked_for.pop(state.table.endpoint(row), {})
        return self._tell_heartbeats(
            [row], [peer for peer, since in waiting.items() if now - since <= RELAY_SECONDS_MAX]
        )

    def called_by(self, row: int) -> None:
        """An endpoint that is alive has called this node, and need not be called in turn."""
        if self._state.table.liveness[row] == LivenessCode.ALIVE and row in self.watched:
            self._state.table.answered_at[row] = self._state.now.monotonic
            self._heard(row)

    def _heard(self, row: int) -> None:
        watched, now = self.watched.get(row), self._state.now.monotonic
        if watched is None:
            return
        if now - watched.heard_at >= HEARD_INTERVALS * self._interval_seconds:
            self.detector.windows.report(np.array([row], dtype=np.intp), now)
        watched.answered, watched.refused_at, watched.heard_at = True, math.inf, now

    def refused(self, row: int) -> list[Effect]:
        """Nothing listens at the address of an endpoint: have its other monitors ask it, and suspect it at last."""
        watched, now = self.watched.get(row), self._state.now.monotonic
        if watched is None or watched.suspected:
            return []
        if now >= self._last_try(watched) - TIMER_SECONDS_MIN:
            return self._suspect([row])
        if watched.relays:  # they were asked in this interval, and may have reached it
            return []
        watched.answered, watched.refused_at = False, min(watched.refused_at, now)
        self.due = min(self.due, self._last_try(watched))
        return self._ask_others(row, (peer for peer in self.monitors_of(row) if peer != self._state.endpoint))

    def _last_try(self, watched: Watched) -> float:
        """When one more refusal is enough to suspect an endpoint."""
        return watched.refused_at + REFUSED_INTERVALS * self._interval_seconds

    def others_reach(self, message: GossipDigestAck2) -> None:
        """Who was asked for help has reached an endpoint: if it refuses this node, only the way to it is bad."""
        for state in message.states:
            row = self._state.table.row(state.endpoint)
            watched = None if row is None else self.watched.get(row)
            if watched is not None and message.sender.endpoint in watched.relays:
                watched.refused_at = math.inf

    def ask_for(self, request: IndirectEchoRequest) -> list[Effect]:
        """Send an ECHO for a peer that gets no answer itself."""
        state, now = self._state, self._state.now.monotonic
        row = state.table.row(request.endpoint)
        if row is None or int(state.table.generation[row]) != request.generation:
            return []
        if row == state.local_row:
            return self._tell_heartbeats([row], [request.sender.endpoint])
        self._asked_for = {
            endpoint: waiting
            for endpoint, waiting in self._asked_for.items()
            if now - max(waiting.values()) <= RELAY_SECONDS_MAX
        }
        if len(self._asked_for) >= RELAYED_MAX and request.endpoint not in self._asked_for:
            return []
        self._asked_for.setdefault(request.endpoint, {})[request.sender.endpoint] = now
        return self.ask(row)

    def _tell_heartbeats(self, rows: list[int], peers: list[str]) -> list[Effect]:
        if not rows or not peers:
            return []
        table = self._state.table
        states = tuple(table.endpoint_state(row, int(table.states_version[row])) for row in rows)
        return [Send(peer, GossipDigestAck2(self._state.sender, states)) for peer in peers]

    # -- suspicions --------------------------------------------------------------------------------------------------

    def suspects(self) -> list[str]:
        """Endpoints that somebody suspects."""
        return list(self._suspicions)

    def suspicions_of(self, endpoint: str) -> tuple[Suspicion, ...]:
        """Who suspects an endpoint."""
        return tuple(self._suspicions.get(endpoint, {}).values())

    def agreeing(self, endpoint: str) -> int:
        """How many live members suspect an endpoint."""
        rows = (self._state.table.row(observer) for observer in self._suspicions.get(endpoint, {}))
        members = self._member_mask()
        return sum(row is not None and bool(members[row]) for row in rows)

    def take_suspicions(self, message: GossipDigestAck2) -> tuple[list[Suspicion], list[Effect]]:
        """Take the suspicions of a message. Returns those that are new, and an answer to those that are wrong."""
        state, table = self._state, self._state.table
        new: list[Suspicion] = []
        refuted: dict[int, None] = {}
        for told in message.suspicions:
            row = table.row(told.endpoint)
            if row is None or told.generation != int(table.generation[row]):
                continue
            # Else no sign of life could ever refute it.
            latest = self._heartbeat_at(row, state.now.monotonic) + SUSPECTED_AHEAD_MAX
            suspicion = replace(told, heartbeat=min(told.heartbeat, latest))
            if row == state.local_row or self._has_lived_since(row, suspicion.heartbeat):
                refuted[row] = None
            elif table.liveness[row] in {LivenessCode.ALIVE, LivenessCode.SUSPECT}:
                if suspicion.observer == state.endpoint:
                    continue
                if self._add(suspicion):
                    new.append(suspicion)
                state.suspect(row)
        if message.hops:
            return new, []
        return new, self._tell_heartbeats(list(refuted), [message.sender.endpoint])

    def decide(self) -> list[Suspicion]:
        """Trust suspects that have given a new sign of life, then convict those on whom enough monitors agree.

        Returns the suspicions that led to a conviction. After a pause of this process nobody is convicted for as long
        again, up to ``fresh_seconds``: signs of life from that time may still arrive.
        """
        state, now = self._state, self._state.now.monotonic
        for endpoint in self.suspects():
            row = state.table.row(endpoint)
            if row is None or state.table.liveness[row] != LivenessCode.SUSPECT:
                del self._suspicions[endpoint]
            elif self._has_lived_since(row, max(suspicion.heartbeat for suspicion in self.suspicions_of(endpoint))):
                del self._suspicions[endpoint]
                state.trust(row)
                if row in self.watched:
                    self.watched[row].suspected = False
        if now - self.health.awake_since < min(self.health.paused_seconds or math.inf, self.policy.fresh_seconds):
            return []
        convicting: list[Suspicion] = []
        for endpoint in self.suspects():
            row = state.table.row(endpoint)
            if row is not None and self.agreeing(endpoint) >= self.needed(len(self.monitors_of(row))):
                suspicions = self.suspicions_of(endpoint)
                convicting += suspicions
                del self._suspicions[endpoint]
                state.mark_dead(row, "convicted", tuple(suspicion.observer for suspicion in suspicions))
        return convicting

    def _add(self, suspicion: Suspicion) -> bool:
        """Take a suspicion; whether it is new, and there is room for it."""
        known = self._suspicions.get(suspicion.endpoint, {})
        before = known.get(suspicion.observer)
        if (not known and len(self._suspicions) >= SUSPECTS_MAX) or (before is None and len(known) >= OBSERVERS_MAX):
            return False
        self._suspicions[suspicion.endpoint] = {**known, suspicion.observer: suspicion}
        return before is None or before.generation != suspicion.generation

    def _heartbeat_at(self, row: int, monotonic: float) -> int:
        """The heartbeat that an endpoint had at some time, if it lived until then; at least the known one."""
        table = self._state.table
        seconds = min(max(0.0, monotonic - float(table.made_at[row])), GENERATION_AHEAD_SECONDS_MAX)
        return int(table.heartbeat[row]) + int(seconds * 1000 / max(1, int(table.interval_ms[row])))

    def _has_lived_since(self, row: int, heartbeat: int) -> bool:
        """Whether an endpoint has given a new sign of life since an observer that knew ``heartbeat`` suspected it."""
        table, freshest = self._state.table, self._state.now.monotonic - self.policy.fresh_seconds
        # The last heartbeat of a dead endpoint may still be on its way to the observer.
        on_their_way = int(2 * self._interval_seconds <= self.policy.fresh_seconds)
        return bool(table.made_at[row] > freshest and table.heartbeat[row] > heartbeat + on_their_way)

    # -- opinions ----------------------------------------------------------------------------------------------------

    def opinion(self, endpoint: str) -> Opinion:
        """How this node sees an endpoint."""
        state, table, row = self._state, self._state.table, self._state.table.row(endpoint)
        if row is None:
            refused = state.quarantine.last_refused(endpoint, state.now.monotonic)
            return Opinion(state.endpoint, Liveness.UNKNOWN, generation=refused or 0)
        view = state.view(row)
        lived, answered = max(float(table.answered_at[row]), float(table.made_at[row])), float(table.answered_at[row])
        return Opinion(
            state.endpoint,
            view.liveness,
            generation=view.generation,
            heartbeat=view.heartbeat,
            silence_seconds=0.0 if row == state.local_row else self._seconds_since(lived),
            direct_silence_seconds=0.0 if row == state.local_row else self._seconds_since(answered),
            monitoring=row in self.watched,
            suspecting=state.endpoint in self._suspicions.get(endpoint, {}),
        )

    def not_alive(self) -> dict[str, Liveness]:
        """The members that this node does not see as alive, by endpoint; see ``PeerView``."""
        table, now = self._state.table, self._state.now.monotonic
        watched = np.array([*self.watched], dtype=np.intp)
        heard = np.maximum(table.answered_at[watched], [self.watched[row].since for row in watched.tolist()])
        silent = now - heard - self.health.slept_since(heard) > UNANSWERED_INTERVALS * self._interval_seconds
        rows = table.rows()
        rows = rows[np.isin(table.liveness[rows], (LivenessCode.DOWN, LivenessCode.UNKNOWN))]
        rows = rows[rows != self._state.local_row]
        seen = {table.endpoint(row): LIVENESS[table.liveness[row]] for row in rows.tolist()}
        return dict.fromkeys(map(table.endpoint, watched[silent].tolist()), Liveness.SUSPECT) | seen

    def _seconds_since(self, time: float) -> float | None:
        return max(0.0, self._state.now.monotonic - time) if math.isfinite(time) else None
