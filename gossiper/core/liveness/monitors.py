"""Monitor-based failure detection: a few peers probe each endpoint, and it is marked down only when they agree.

The monitors of an endpoint are its four neighbors on the hash ring. Each monitor probes it once per interval, unless it
has just received a probe from it, and never has two probes to it in flight. With an interval of 1 s, a failure is
detected as follows:

    immediately   If the connection closes, the monitor sends a probe. If that is refused, so do the other monitors.
    0.75 s later  If it is still refused and no monitor got through, the process has exited. The monitor suspects it.
    after 1.4 s   The monitor asks three random peers for an indirect probe.
    after 4.3 s   Phi exceeds the threshold. The monitor suspects the endpoint, and notifies it and its other monitors.
    then          Once three monitors suspect the endpoint, it is marked down and the conviction is broadcast.

A newer heartbeat from any source ends this sequence at any point. As a result, neither one bad link nor one unhealthy
monitor can convict an endpoint.

Sources: SWIM (Das et al., 2002) for indirect probes, and Rapid (Suresh et al., 2018) for several monitors per node.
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
    Slots,
    Suspicion,
)
from gossiper.core.state import ClusterState
from gossiper.core.table import LIVENESS, LivenessCode
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX, SUSPICIONS_PER_MESSAGE_MAX

#: The number of times per interval that a probe is retried while it gets no reply.
RETRIES_PER_INTERVAL: Final = 4
#: An endpoint that made contact within this fraction of an interval is not probed at the start of the next one.
RECENT_CONTACT_INTERVALS: Final = 0.5
#: The fraction of the suspicion timeout after which indirect probes are requested.
INDIRECT_PROBE_FRACTION: Final = 1 / 3
#: The silence, in intervals, above which the suspicion timeout is evaluated. No timeout is shorter than this.
SILENCE_INTERVALS_MIN: Final = 1.1
#: The number of intervals for which an endpoint must refuse connections before it is suspected. A firewall may refuse
#: connections in one direction only, and a process may restart immediately.
REFUSAL_GRACE_INTERVALS: Final = 0.75
#: A newly assigned monitor counts earlier silence too, up to this multiple of the time that it has been probing. This
#: saves 2 s when a third of all nodes fail together.
INHERITED_SILENCE_FACTOR: Final = 3.0
#: The number of intervals without a direct reply after which this node lists an endpoint as suspect in its peer view.
UNRESPONSIVE_INTERVALS: Final = 2.5
#: The maximum number of concurrent suspects. With more than this, the local node has most likely lost connectivity.
SUSPECTS_MAX: Final = 4096
#: The maximum number of observers stored per suspect. It exceeds the number that must agree.
OBSERVERS_MAX: Final = 64
#: The maximum number of endpoints that this node probes for peers concurrently, and how long it relays the replies.
RELAY_TARGETS_MAX: Final = 64
RELAY_SECONDS_MAX: Final = 10.0
#: How far the heartbeat in a suspicion may exceed the expected one. A suspected node generates extra heartbeats.
SUSPICION_HEARTBEAT_LEAD_MAX: Final = 4
#: The amount by which a timer may fire early, because clocks are not exact.
TIMER_RESOLUTION_SECONDS: Final = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorPolicy:
    """The settings for monitor-based failure detection."""

    count: int = 4
    """The number of monitors per endpoint. 0 disables monitors, leaving only the heartbeats in digests."""
    confirmations: int = 3
    """The number of monitors that must agree on a conviction. If there are fewer monitors, all must agree."""
    majority: bool = False
    """Whether every member monitors every other, and a conviction needs more than half of all members.

    The minority side of a partition then convicts no one, as in Redis Cluster. This suits up to about fifty members.
    """
    relays: int = 3
    """The number of peers that are asked for an indirect probe."""
    threshold: float = 8.0
    """The phi above which an endpoint is suspected."""
    model: NormalModel = field(default=NormalModel())
    fresh_seconds: float = 3.0
    """The maximum age of a heartbeat that can refute a suspicion."""


@dataclass(slots=True, eq=False)
class MonitorTarget:
    """The probing state of one endpoint that this node monitors."""

    generation: int
    since: float
    contacted_at: float = -math.inf
    """The time at which the endpoint last replied to a probe or probed this node."""
    has_replied: bool = True
    """Whether the endpoint has replied in this interval, or needs no probe in it."""
    refused_at: float = math.inf
    """The time of the first refused connection, or infinity if the target has been reached since or never refused."""
    is_suspected: bool = False
    relays: tuple[str, ...] = ()
    """The peers that were asked for an indirect probe in this interval."""


class Monitors:
    """Probes, suspects and convicts peers. The caller must call ``step`` again at the monotonic time ``due``."""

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
        """The failure detector for probe replies."""
        self.targets: dict[int, MonitorTarget] = {}
        """The endpoints that this node monitors, by slot."""
        self.due = math.inf if policy.count == 0 else state.now.monotonic + interval_seconds * rng.random()
        self._state = state
        self._rng = rng
        self._interval_seconds = interval_seconds
        self._next_interval_at = self.due
        self._assigned_membership: tuple[object, ...] = ()
        """The membership snapshot from which ``targets`` was computed."""
        self._suspicions: dict[str, dict[str, Suspicion]] = {}
        """The current suspicions, including this node's own, by endpoint and then by observer."""
        self._relay_requests: dict[str, dict[str, float]] = {}
        """The pending indirect probes, as a mapping from target to requesting peer to request time."""

    # -- monitor assignment ------------------------------------------------------------------------------------------

    def eligible_slots(self) -> Slots:
        """Return the slots that can act as monitors: live members that are not suspected, including this node."""
        slots: Slots = self._member_mask().nonzero()[0]
        return slots

    def target_slots(self) -> Slots:
        """Return the monitored slots, excluding endpoints that restarted or were forgotten since the last ``step``."""
        generation = self._state.table.generation
        slots = [slot for slot, target in self.targets.items() if target.generation == generation[slot]]
        return np.array(slots, dtype=np.intp)

    def find_monitors(self, slot: int) -> list[str]:
        """Return the endpoints that monitor ``slot``."""
        table, members = self._state.table, self.eligible_slots()
        slots = table.find_neighbors(slot, members, len(members) if self.policy.majority else self.policy.count)
        return [table.get_endpoint(monitor) for monitor in slots.tolist()]

    def required_votes(self, monitor_count: int) -> int:
        """Return the number of votes that a conviction needs, given the number of monitors."""
        if self.policy.majority:
            table = self._state.table
            return int(np.count_nonzero(table.is_confirmed & ~table.has_dead_status & ~table.is_guest)) // 2 + 1
        return max(1, min(self.policy.confirmations, monitor_count))

    def _member_mask(self) -> Mask:
        table = self._state.table
        mask: Mask = (
            (table.liveness == LivenessCode.ALIVE) & ~table.has_dead_status & ~table.is_stopped & ~table.is_guest
        )
        return mask

    def _assign_targets(self) -> None:
        """Recompute the endpoints that this node monitors, if the membership has changed."""
        table, now = self._state.table, self._state.now.monotonic
        columns = (table.liveness, table.has_dead_status, table.is_stopped, table.is_guest)
        membership = (table.membership_version, *(column.tobytes() for column in columns))
        if membership == self._assigned_membership:
            return
        is_live = (table.liveness == LivenessCode.ALIVE) | (table.liveness == LivenessCode.SUSPECT)
        is_target = is_live & ~table.is_stopped & ~table.has_dead_status
        members = self._member_mask()
        members[self._state.local_slot] = is_target[self._state.local_slot] = False
        if not self.policy.majority:
            # Select the endpoints that have this node as a ring neighbor, as ``EndpointTable.find_neighbors`` defines.
            distance = (table.hash_high - table.hash_high[self._state.local_slot]).view(np.uint64)
            ring, successor_count = np.sort(distance[members]), self.policy.count // 2
            nearer_predecessors = len(ring) - np.searchsorted(ring, distance, "right")
            is_target &= (np.searchsorted(ring, distance) < self.policy.count - successor_count) | (
                nearer_predecessors < successor_count
            )
        self._assigned_membership = membership
        old_targets, self.targets = self.targets, {}
        for slot in is_target.nonzero()[0].tolist():
            generation = int(table.generation[slot])
            target = old_targets.get(slot)
            if target is None or target.generation != generation:
                target = MonitorTarget(generation, now)
                self.detector.windows.seed(np.array([slot], dtype=np.intp))
            self.targets[slot] = target
        # Keep the arrival history of endpoints that are down, so that the conviction can be explained.
        released_slots = [slot for slot in old_targets if slot not in self.targets and is_live[slot]]
        self.detector.windows.reset(np.array(released_slots, dtype=np.intp))

    # -- silence -----------------------------------------------------------------------------------------------------

    def silent_since(self) -> NDArray[np.float64]:
        """Return the monotonic time at which each slot fell silent. With monitors enabled, local pauses are added."""
        table = self._state.table
        if not self.policy.count:
            return table.silent_since()
        last_alive_at = np.maximum(table.replied_at, table.generated_at)
        since: NDArray[np.float64] = last_alive_at + self.health.paused_seconds_since(last_alive_at)
        return since

    def silence_seconds(self, slots: Slots, now: float | NDArray[np.float64]) -> NDArray[np.float64]:
        """Return the number of seconds for which each of the monitored ``slots`` has been silent."""
        table = self._state.table
        last_alive_at = np.maximum(table.replied_at[slots], table.generated_at[slots])
        since = np.array([self.targets[slot].since for slot in slots.tolist()])
        probing_seconds = now - since - self.health.paused_seconds_since(since)
        silences_seconds: NDArray[np.float64] = np.minimum(
            now - last_alive_at - self.health.paused_seconds_since(last_alive_at),
            INHERITED_SILENCE_FACTOR * probing_seconds,
        )
        return silences_seconds

    def timeout_seconds(self, slots: Slots) -> NDArray[np.float64]:
        """Return the seconds of silence after which each monitored slot is suspected, scaled by local health."""
        return self.detector.timeout_seconds(slots) * self.health.multiplier

    # -- probes ------------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Suspect endpoints that have been silent for too long, and return the probes and reports that are due."""
        state, now = self._state, self._state.now.monotonic
        self._assign_targets()
        is_new_interval = now >= self._next_interval_at - TIMER_RESOLUTION_SECONDS
        if is_new_interval:
            self.health.finish_interval(sum(target.has_replied for target in self.targets.values()), len(self.targets))
            # After a pause, start a single interval instead of catching up on all missed ones.
            next_start = self._next_interval_at + self._interval_seconds
            self._next_interval_at = next_start if next_start > now else now + self._interval_seconds
            for target in self.targets.values():
                # Neighbors monitor each other, so a probe in one direction is enough for both.
                target.has_replied = now - target.contacted_at < RECENT_CONTACT_INTERVALS * self._interval_seconds
                target.relays = ()
        self.due = self._next_interval_at
        silent_slots = np.array(
            [slot for slot, target in self.targets.items() if not target.has_replied], dtype=np.intp
        )
        if not len(silent_slots):
            return []
        self.due = min(self.due, now + self._interval_seconds / RETRIES_PER_INTERVAL)
        for slot in silent_slots.tolist():
            if (deadline := self._refusal_deadline(self.targets[slot])) > now + TIMER_RESOLUTION_SECONDS:
                self.due = min(self.due, deadline)
        effects: list[Effect] = [effect for slot in silent_slots.tolist() for effect in self.probe(slot)]
        silences_seconds = self.silence_seconds(silent_slots, now)
        is_overdue = silences_seconds > SILENCE_INTERVALS_MIN * self._interval_seconds
        suspects = []
        columns = (
            silent_slots[is_overdue],
            silences_seconds[is_overdue],
            self.timeout_seconds(silent_slots[is_overdue]),
        )
        for slot, silent_seconds, timeout_seconds in zip(*(column.tolist() for column in columns), strict=True):
            # If most targets are silent, the problem is local, and more messages would make it worse.
            if (
                is_new_interval
                and silent_seconds > INDIRECT_PROBE_FRACTION * timeout_seconds
                and 2 * len(is_overdue) <= len(self.targets) + 1
            ):
                live_peers = [peer for peer in state.live_slots().tolist() if peer != slot]
                relays = self._rng.sample(live_peers, min(self.policy.relays, len(live_peers)))
                effects += self._request_indirect_probes(slot, [state.table.get_endpoint(peer) for peer in relays])
            if silent_seconds < timeout_seconds:
                self.due = min(self.due, now + max(TIMER_RESOLUTION_SECONDS, timeout_seconds - silent_seconds))
            elif is_new_interval or not self.targets[slot].is_suspected:
                suspects.append(slot)
        return self._suspect(suspects) + effects

    def probe(self, slot: int) -> list[Effect]:
        """Return the effect that probes ``slot``, or an empty list if a probe is already in flight."""
        state, table = self._state, self._state.table
        if table.probe_generation[slot]:
            return []
        state.mark_probe_sent(slot)
        return [Send(table.get_endpoint(slot), EchoRequest(state.sender, int(table.generation[slot])))]

    def _request_indirect_probes(self, slot: int, relays: Iterable[str]) -> list[Effect]:
        state, target = self._state, self.targets[slot]
        target.relays = tuple(relays)
        request = IndirectEchoRequest(state.sender, state.table.get_endpoint(slot), target.generation)
        return [Send(peer, request) for peer in target.relays]

    def _suspect(self, slots: list[int]) -> list[Effect]:
        """Mark ``slots`` as suspect, and return messages that notify those endpoints and their other monitors."""
        state, outbox = self._state, dict[str, dict[Suspicion, None]]()
        for slot in slots:
            endpoint = state.table.get_endpoint(slot)
            # Incoming probes carry no heartbeat, so extrapolate one. With the older heartbeat from the digests, peers
            # would consider the suspicion refuted.
            heartbeat = self._extrapolate_heartbeat(slot, float(state.table.replied_at[slot]))
            self.targets[slot].is_suspected = True
            self._add_suspicion(Suspicion(endpoint, self.targets[slot].generation, heartbeat, state.endpoint))
            state.mark_suspect(slot)
            # In majority mode every member already probes the suspect, and messages to many dead nodes would delay
            # other traffic.
            for peer in (*self.find_monitors(slot), *(() if self.policy.majority else (endpoint,))):
                outbox.setdefault(peer, {}).update(dict.fromkeys(self.get_suspicions(endpoint)))
        outbox.pop(state.endpoint, None)
        messages: list[Effect] = []
        for peer, suspicions in outbox.items():
            # If the message is full, drop other observers' suspicions first, because they send those themselves.
            sorted_suspicions = sorted(suspicions, key=lambda suspicion: suspicion.observer != state.endpoint)
            batch = tuple(sorted_suspicions[:SUSPICIONS_PER_MESSAGE_MAX])
            messages.append(Send(peer, GossipDigestAck2(state.sender, (), suspicions=batch)))
        return messages

    def handle_probe_reply(self, slot: int) -> list[Effect]:
        """Record a probe reply, and return messages that relay the heartbeat to peers awaiting an indirect probe."""
        state, now = self._state, self._state.now.monotonic
        self._record_contact(slot)
        requesters = self._relay_requests.pop(state.table.get_endpoint(slot), {})
        return self._send_heartbeats(
            [slot], [peer for peer, since in requesters.items() if now - since <= RELAY_SECONDS_MAX]
        )

    def handle_incoming_probe(self, slot: int) -> None:
        """Treat a probe from a live target as a reply, which saves this node from probing the target itself."""
        if self._state.table.liveness[slot] == LivenessCode.ALIVE and slot in self.targets:
            self._state.table.replied_at[slot] = self._state.now.monotonic
            self._record_contact(slot)

    def _record_contact(self, slot: int) -> None:
        target, now = self.targets.get(slot), self._state.now.monotonic
        if target is None:
            return
        if now - target.contacted_at >= RECENT_CONTACT_INTERVALS * self._interval_seconds:
            self.detector.windows.report(np.array([slot], dtype=np.intp), now)
        target.has_replied, target.refused_at, target.contacted_at = True, math.inf, now

    def handle_connection_refused(self, slot: int) -> list[Effect]:
        """Request indirect probes after a refused connection, or suspect the endpoint if the refusals persist."""
        target, now = self.targets.get(slot), self._state.now.monotonic
        if target is None or target.is_suspected:
            return []
        if now >= self._refusal_deadline(target) - TIMER_RESOLUTION_SECONDS:
            return self._suspect([slot])
        if target.relays:  # The other monitors were already asked in this interval and may have reached it.
            return []
        target.has_replied, target.refused_at = False, min(target.refused_at, now)
        self.due = min(self.due, self._refusal_deadline(target))
        return self._request_indirect_probes(
            slot, (peer for peer in self.find_monitors(slot) if peer != self._state.endpoint)
        )

    def _refusal_deadline(self, target: MonitorTarget) -> float:
        """Return the time after which another refused connection causes ``target`` to be suspected."""
        return target.refused_at + REFUSAL_GRACE_INTERVALS * self._interval_seconds

    def handle_indirect_ack(self, message: GossipDigestAck2) -> None:
        """Reset the connection-refused timer of each target that a relay was able to reach."""
        for state in message.states:
            slot = self._state.table.find_slot(state.endpoint)
            target = None if slot is None else self.targets.get(slot)
            if target is not None and message.sender.endpoint in target.relays:
                target.refused_at = math.inf

    def handle_indirect_probe(self, request: IndirectEchoRequest) -> list[Effect]:
        """Return the effects that probe an endpoint on a peer's behalf, or an empty list if the request is ignored."""
        state, now = self._state, self._state.now.monotonic
        slot = state.table.find_slot(request.endpoint)
        if slot is None or int(state.table.generation[slot]) != request.generation:
            return []
        if slot == state.local_slot:
            return self._send_heartbeats([slot], [request.sender.endpoint])
        self._relay_requests = {
            endpoint: requesters
            for endpoint, requesters in self._relay_requests.items()
            if now - max(requesters.values()) <= RELAY_SECONDS_MAX
        }
        if len(self._relay_requests) >= RELAY_TARGETS_MAX and request.endpoint not in self._relay_requests:
            return []
        self._relay_requests.setdefault(request.endpoint, {})[request.sender.endpoint] = now
        return self.probe(slot)

    def _send_heartbeats(self, slots: list[int], peers: list[str]) -> list[Effect]:
        if not slots or not peers:
            return []
        table = self._state.table
        states = tuple(table.build_state(slot, int(table.states_version[slot])) for slot in slots)
        return [Send(peer, GossipDigestAck2(self._state.sender, states)) for peer in peers]

    # -- suspicions --------------------------------------------------------------------------------------------------

    def suspects(self) -> list[str]:
        """Return the endpoints that at least one observer suspects."""
        return list(self._suspicions)

    def get_suspicions(self, endpoint: str) -> tuple[Suspicion, ...]:
        """Return the current suspicions about ``endpoint``, one per observer."""
        return tuple(self._suspicions.get(endpoint, {}).values())

    def count_votes(self, endpoint: str) -> int:
        """Return the number of live members that suspect ``endpoint``."""
        slots = (self._state.table.find_slot(observer) for observer in self._suspicions.get(endpoint, {}))
        members = self._member_mask()
        return sum(slot is not None and bool(members[slot]) for slot in slots)

    def apply_suspicions(self, message: GossipDigestAck2) -> tuple[list[Suspicion], list[Effect]]:
        """Apply the suspicions in ``message``. Return the new suspicions and any messages that refute false ones."""
        state, table = self._state, self._state.table
        new_suspicions: list[Suspicion] = []
        refuted_slots: dict[int, None] = {}
        for report in message.suspicions:
            slot = table.find_slot(report.endpoint)
            if slot is None or report.generation != int(table.generation[slot]):
                continue
            # Cap the heartbeat, or else no real heartbeat could ever refute the suspicion.
            heartbeat_max = self._extrapolate_heartbeat(slot, state.now.monotonic) + SUSPICION_HEARTBEAT_LEAD_MAX
            suspicion = replace(report, heartbeat=min(report.heartbeat, heartbeat_max))
            if slot == state.local_slot or self._is_suspicion_refuted(slot, suspicion.heartbeat):
                refuted_slots[slot] = None
            elif table.liveness[slot] in {LivenessCode.ALIVE, LivenessCode.SUSPECT}:
                if suspicion.observer == state.endpoint:
                    continue
                if self._add_suspicion(suspicion):
                    new_suspicions.append(suspicion)
                state.mark_suspect(slot)
        if message.hops:
            return new_suspicions, []
        return new_suspicions, self._send_heartbeats(list(refuted_slots), [message.sender.endpoint])

    def decide(self) -> list[Suspicion]:
        """Clear suspicions that a newer heartbeat refutes, then convict suspects that have enough votes.

        After a local pause, convictions are suspended for the length of the pause, but at most for ``fresh_seconds``,
        because heartbeats from that period may still arrive.

        Returns:
            The suspicions that led to a conviction.
        """
        state, now = self._state, self._state.now.monotonic
        for endpoint in self.suspects():
            slot = state.table.find_slot(endpoint)
            if slot is None or state.table.liveness[slot] != LivenessCode.SUSPECT:
                del self._suspicions[endpoint]
            elif self._is_suspicion_refuted(
                slot, max(suspicion.heartbeat for suspicion in self.get_suspicions(endpoint))
            ):
                del self._suspicions[endpoint]
                state.clear_suspicion(slot)
                if slot in self.targets:
                    self.targets[slot].is_suspected = False
        if now - self.health.resumed_at < min(self.health.paused_seconds or math.inf, self.policy.fresh_seconds):
            return []
        votes: list[Suspicion] = []
        for endpoint in self.suspects():
            slot = state.table.find_slot(endpoint)
            if slot is not None and self.count_votes(endpoint) >= self.required_votes(len(self.find_monitors(slot))):
                suspicions = self.get_suspicions(endpoint)
                votes += suspicions
                del self._suspicions[endpoint]
                state.mark_dead(slot, "convicted", tuple(suspicion.observer for suspicion in suspicions))
        return votes

    def _add_suspicion(self, suspicion: Suspicion) -> bool:
        """Store ``suspicion`` unless a limit has been reached. Return True if it was stored and is new."""
        by_observer = self._suspicions.get(suspicion.endpoint, {})
        previous = by_observer.get(suspicion.observer)
        if (not by_observer and len(self._suspicions) >= SUSPECTS_MAX) or (
            previous is None and len(by_observer) >= OBSERVERS_MAX
        ):
            return False
        self._suspicions[suspicion.endpoint] = {**by_observer, suspicion.observer: suspicion}
        return previous is None or previous.generation != suspicion.generation

    def _extrapolate_heartbeat(self, slot: int, monotonic: float) -> int:
        """Estimate the endpoint's heartbeat at time ``monotonic``. The result is never below the known heartbeat."""
        table = self._state.table
        elapsed_seconds = min(max(0.0, monotonic - float(table.generated_at[slot])), GENERATION_AHEAD_SECONDS_MAX)
        return int(table.heartbeat[slot]) + int(elapsed_seconds * 1000 / max(1, int(table.interval_ms[slot])))

    def _is_suspicion_refuted(self, slot: int, heartbeat: int) -> bool:
        """Return True if the endpoint has a fresh heartbeat that refutes a suspicion raised at ``heartbeat``."""
        table, fresh_after = self._state.table, self._state.now.monotonic - self.policy.fresh_seconds
        # The last heartbeat of a dead endpoint may still be in flight to the observer.
        heartbeats_in_flight = int(2 * self._interval_seconds <= self.policy.fresh_seconds)
        return bool(table.generated_at[slot] > fresh_after and table.heartbeat[slot] > heartbeat + heartbeats_in_flight)

    # -- opinions ----------------------------------------------------------------------------------------------------

    def build_opinion(self, endpoint: str) -> Opinion:
        """Return this node's opinion of ``endpoint``."""
        state, table, slot = self._state, self._state.table, self._state.table.find_slot(endpoint)
        if slot is None:
            rejected_generation = state.quarantine.last_rejected_generation(endpoint, state.now.monotonic)
            return Opinion(state.endpoint, Liveness.UNKNOWN, generation=rejected_generation or 0)
        view = state.get_view(slot)
        last_alive_at, replied_at = (
            max(float(table.replied_at[slot]), float(table.generated_at[slot])),
            float(table.replied_at[slot]),
        )
        return Opinion(
            state.endpoint,
            view.liveness,
            generation=view.generation,
            heartbeat=view.heartbeat,
            silence_seconds=0.0 if slot == state.local_slot else self._seconds_since(last_alive_at),
            direct_silence_seconds=0.0 if slot == state.local_slot else self._seconds_since(replied_at),
            monitoring=slot in self.targets,
            suspecting=state.endpoint in self._suspicions.get(endpoint, {}),
        )

    def find_non_live_members(self) -> dict[str, Liveness]:
        """Return the liveness, by endpoint, of each peer that is down, unknown or not replying to this node."""
        table, now = self._state.table, self._state.now.monotonic
        target_slots = np.array([*self.targets], dtype=np.intp)
        last_contact = np.maximum(
            table.replied_at[target_slots], [self.targets[slot].since for slot in target_slots.tolist()]
        )
        is_silent = (
            now - last_contact - self.health.paused_seconds_since(last_contact)
            > UNRESPONSIVE_INTERVALS * self._interval_seconds
        )
        slots = table.used_slots()
        slots = slots[np.isin(table.liveness[slots], (LivenessCode.DOWN, LivenessCode.UNKNOWN))]
        slots = slots[slots != self._state.local_slot]
        liveness_by_endpoint = {table.get_endpoint(slot): LIVENESS[table.liveness[slot]] for slot in slots.tolist()}
        return (
            dict.fromkeys(map(table.get_endpoint, target_slots[is_silent].tolist()), Liveness.SUSPECT)
            | liveness_by_endpoint
        )

    def _seconds_since(self, time: float) -> float | None:
        return max(0.0, self._state.now.monotonic - time) if math.isfinite(time) else None
