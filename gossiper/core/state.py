"""The local node's view of every endpoint. All changes to that view are made in this module.

These invariants hold before and after every method:

1. Counters never decrease. An endpoint's generation only grows. Within a generation, so do its heartbeat, its
   ``states_version`` and the version of each value. Messages may be duplicated or reordered.
2. Only the owner writes. This module never creates a value for another endpoint, and no message modifies the local
   slot. The local node refutes false claims about itself by starting a new generation (see ``identity.local``).
3. There are no gaps. All values up to ``states_version`` are known, and no later ones. A delta that arrives ahead of
   its predecessors changes no value, so every state is one that its owner had. A digest exchange fetches the rest.
4. Deleted values stay deleted. An unknown key is only accepted with a version above ``states_version``.
5. ALIVE means that the endpoint itself replied to a probe in its current generation, from this node or from another
   member. Members share that knowledge as a *verdict*, a counter that each admission makes odd and each conviction
   makes even. The highest verdict wins. An admission takes effect immediately, but only ``convict`` marks a live member
   down. Verdicts are accepted only from live members and in replies to this node.
6. A generation whose STATUS says that it stopped never becomes alive again. The endpoint returns with a higher one.
7. Only a heartbeat above the known one is evidence of liveness. Duplicated and late messages are not.
8. Liveness only changes as ``LIVENESS_TRANSITIONS`` allows. Events are emitted after the change.
9. Impossible input changes nothing and is counted. That covers a generation more than a day ahead of the clock, a
   heartbeat that cannot have been reached yet, and anything published after a generation's final status.
10. A host id belongs to one endpoint. If two claimants have replied to probes, the higher (generation, endpoint) pair
    wins on every node. An endpoint that has never replied cannot take a host id from another.
11. A node that left or was removed is forgotten at the time given in its STATUS, and that generation cannot return.

Sources: Cassandra's ``Gossiper.applyStateLocally``, ``handleMajorStateChange``, ``markAlive``, ``convict``.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

import numpy as np

from gossiper.core.application_states import (
    GONE_EXPIRE_SECONDS,
    GONE_STATUSES,
    JOINED_STATUSES,
    STOPPED_STATUSES,
    ApplicationState,
    Status,
    parse_expiry_ms,
    parse_replaces,
    parse_status,
)
from gossiper.core.endpoints import Networks
from gossiper.core.events import (
    EndpointAlive,
    EndpointDead,
    EndpointForgotten,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    EndpointSuspected,
    EndpointTrusted,
    EndpointView,
    Event,
    StateChanged,
)
from gossiper.core.failure_detector import (
    PhiAccrualFailureDetector,
    correct_clock,
    estimate_heartbeat_time,
    estimate_heartbeat_times,
    is_plausible_heartbeat,
)
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    EchoReply,
    EndpointState,
    GossipDigestAck,
    Heartbeat,
    Int64Column,
    Liveness,
    Mask,
    Sender,
    Slots,
    VersionedValue,
    is_within_state_limits,
)
from gossiper.core.quarantine import FOREVER, PLACEHOLDER_HEARTBEAT, Quarantine, SavedPeer, SavedPeers
from gossiper.core.table import NO_EXPIRY, NO_PEER, EndpointTable, LivenessCode
from gossiper.core.versions import Now, next_tick
from gossiper.limits import ENDPOINTS_MAX, GENERATION_AHEAD_SECONDS_MAX, UNCONFIRMED_ENDPOINTS_MAX

#: The number of silent intervals after which an endpoint without a STATUS is forgotten. Cassandra uses 30 s.
GUEST_SILENCE_INTERVALS: Final = 30
#: The number of silent intervals after which a joining or unconfirmed endpoint is forgotten. Cassandra uses 300 s.
JOINING_SILENCE_INTERVALS: Final = 300
#: The number of intervals for which a silent endpoint is quarantined after it is forgotten. Cassandra uses 60 s.
QUARANTINE_INTERVALS: Final = 60
#: The number of intervals for which a member must reply to every probe before it is readmitted after its first, second,
#: third and any later conviction. Each change of its liveness moves keys and roles, so a flapping member must wait.
PROBATION_INTERVALS: Final = (0, 8, 32, 120)
#: The number of intervals after its last conviction at which the earlier convictions of a member no longer count.
FLAP_MEMORY_INTERVALS: Final = 600
#: The number of intervals for which a new heartbeat shows that a convicted member is running.
RUNNING_INTERVALS: Final = 10


class ClusterState:
    """One node's view of all endpoints in the cluster, including itself."""

    def __init__(
        self,
        detector: PhiAccrualFailureDetector,
        *,
        endpoint: str,
        cluster_name: str,
        now: Now,
        forget_seconds: float = math.inf,
        networks: Networks | None = None,
        uses_monitors: bool = False,
    ) -> None:
        """Create a view that contains only the local endpoint.

        Members that are down are forgotten after ``forget_seconds``. Endpoints outside ``networks`` are rejected.
        Unless ``uses_monitors`` is True, this node relays verdicts, but judges liveness only by its own evidence.
        """
        self.uses_monitors = uses_monitors
        self.changed_verdicts: dict[str, None] = {}
        """The endpoints whose verdicts have risen. The engine reads and resets them."""
        self._slot_cache: tuple[int, Slots, Slots, bool] | None = None
        self.table = EndpointTable()
        self.detector = detector
        """The failure detector for gossiped heartbeats. It uses the same slots as the table."""
        self.endpoint, self.cluster_name = endpoint, cluster_name
        self._forget_seconds = forget_seconds
        self._networks = Networks() if networks is None else networks
        self.local_slot = self.table.add(endpoint)
        self.table.is_confirmed[self.local_slot] = True
        self.quarantine = Quarantine()
        self.saved_peers = SavedPeers()
        self.now = now
        """The time of the event being handled. The engine sets it."""
        self._wall_offset = now.wall - now.monotonic
        self.rejected: Counter[str] = Counter()
        """The number of ignored message entries, by reason. The engine reads and resets these counts."""
        self._host_ids: dict[str, str] = {}
        """The endpoint that owns each host id."""
        self._restored_endpoints: dict[str, list[str]] = {}
        """The endpoints that ``restore_peers`` added, by host id."""
        self._overdue_heartbeats: dict[str, tuple[int, int]] = {}
        """The generation and heartbeat with which each endpoint was first rejected by ``_screen_overdue_state``."""
        self._events: list[Event] = []
        self._new_endpoint_budget = ENDPOINTS_MAX
        """The number of new endpoints that the current message may still add."""

        # Claims that peers make about this node. ``identity.local`` handles them.
        self.claims: list[EndpointState] = []
        """The states of the local endpoint that were received from peers."""
        self.needs_new_generation = False
        """Whether a peer has rejected the local generation or holds state that this node never published."""
        self.host_id_winner: str | None = None
        """The live endpoint that won a host id conflict with this node, or None if there is no such endpoint."""

    @property
    def latest_wall_seconds(self) -> float:
        """The wall-clock time, ignoring backward jumps so that they cannot make valid input invalid."""
        self._wall_offset = max(self._wall_offset, self.now.wall - self.now.monotonic)
        return self.now.monotonic + self._wall_offset

    def drain_events(self) -> list[Event]:
        """Return and clear the events emitted since the last call, in order."""
        events, self._events = self._events, []
        return events

    @property
    def sender(self) -> Sender:
        """The header that identifies this node in every outgoing message."""
        generation = int(self.table.generation[self.local_slot])
        return Sender(self.cluster_name, PROTOCOL_VERSION, self.endpoint, generation)

    # -- the local node ----------------------------------------------------------------------------------------------

    def start_generation(self, generation: int, interval_ms: int) -> None:
        """Start a new local generation with no application states.

        Raises:
            ValueError: If ``generation`` is not higher than the current one.
        """
        table, slot = self.table, self.local_slot
        if generation <= int(table.generation[slot]):
            raise ValueError(f"generation must be higher than {int(table.generation[slot])}, got {generation}")
        table.start_generation(slot, generation, interval_ms, generation * 1000)
        table.heartbeat[slot] = 1
        table.gc_version[slot] = 0
        table.set_liveness(slot, LivenessCode.ALIVE)
        table.acked_local_version[:] = 0
        table.set_states(slot, {}, self.now.wall_ms)

    def tick(self, elapsed_seconds: float) -> None:
        """Advance the local heartbeat, given that the generation started ``elapsed_seconds`` ago."""
        table, slot = self.table, self.local_slot
        table.heartbeat[slot] = next_tick(
            int(table.heartbeat[slot]), elapsed_seconds, int(table.interval_ms[slot]) / 1000
        )

    def publish(self, values: Mapping[str, str | None], version: int, expiries_ms: Mapping[str, int]) -> None:
        """Set local values under ``version``. None deletes a key. ``expiries_ms`` maps keys to Unix expiry times."""
        table, slot = self.table, self.local_slot
        if version <= int(table.states_version[slot]):
            raise ValueError(f"version must be higher than {int(table.states_version[slot])}, got {version}")
        old = self._get_notified_view(slot)
        states = dict(table.states[slot])
        for key, text in values.items():
            expiry_ms = 0 if text is None else expiries_ms.get(key, 0)
            states[key] = VersionedValue(version, text or "", text is None, expiry_ms)
        table.advance_states_version(slot, version)
        self._change_states(slot, states, old)
        # Deleted keys must not use up the limits, so the oldest tombstones give way.
        while not is_within_state_limits(table.states[slot]) and (
            versions := [value.version for value in table.states[slot].values() if value.deleted]
        ):
            self.purge_tombstones(min(versions))
        self._apply_replacements()

    def purge_tombstones(self, up_to_version: int) -> None:
        """Purge local tombstones up to ``up_to_version``. Peers behind that version will receive the full state."""
        table, slot = self.table, self.local_slot
        states = table.states[slot]
        purged_keys = {key for key, value in states.items() if value.deleted and value.version <= up_to_version}
        if purged_keys:
            table.gc_version[slot] = max(states[key].version for key in purged_keys)
            remaining_states = {key: value for key, value in states.items() if key not in purged_keys}
            self._change_states(slot, remaining_states, self._get_notified_view(slot))

    def claim_host_id(self) -> None:
        """Register this node as the owner of its host id."""
        host_id = self.get_host_id(self.local_slot)
        if host_id is not None:
            self._host_ids[host_id] = self.endpoint

    def record_peer_knowledge(self, peer: str, generation: int, states_version: int) -> None:
        """Record that ``peer`` knows the local state up to ``states_version`` in ``generation``."""
        table, slot = self.table, self.table.find_slot(peer)
        if generation != int(table.generation[self.local_slot]):
            return
        self.needs_new_generation |= states_version > int(table.states_version[self.local_slot])
        if slot is not None:
            table.acked_local_version[slot] = max(int(table.acked_local_version[slot]), states_version)

    # -- updates from peers ------------------------------------------------------------------------------------------

    def apply(self, states: Iterable[EndpointState], sender: str, *, solicited: bool = True) -> int:
        """Merge endpoint states that were received from ``sender``.

        ``solicited`` is True if this node requested the states. Unsolicited messages may only add a limited number of
        unconfirmed endpoints, so that they cannot fill the table.

        Older generations are applied first and joining nodes last, so that listeners learn of the current owners of
        data before the nodes that take over from them (CASSANDRA-17676, CASSANDRA-18292).

        Returns:
            The number of endpoints that were added, restarted or had a value changed.
        """
        table = self.table
        is_unconfirmed = table.in_use & ~table.is_confirmed
        if not solicited and np.count_nonzero(is_unconfirmed) >= UNCONFIRMED_ENDPOINTS_MAX:
            # Evict unconfirmed endpoints that do not reply, to make room for nodes that want to join.
            for slot in (is_unconfirmed & (table.liveness == LivenessCode.DOWN) & ~table.is_gone).nonzero()[0].tolist():
                self._forget(slot, "silent", self.now.monotonic + QUARANTINE_INTERVALS)
            is_unconfirmed = table.in_use & ~table.is_confirmed
        self._new_endpoint_budget = ENDPOINTS_MAX - len(table)
        if not solicited:
            self._new_endpoint_budget = min(
                self._new_endpoint_budget, UNCONFIRMED_ENDPOINTS_MAX - int(np.count_nonzero(is_unconfirmed))
            )
        accepts_verdicts = solicited or self.is_live_member(sender)
        return sum(
            self._apply_one(state if accepts_verdicts or not state.verdict else replace(state, verdict=0), sender)
            for state in sorted(states, key=_apply_sort_key)
        )

    def is_live_member(self, endpoint: str) -> bool:
        """Return True if ``endpoint`` is ALIVE or SUSPECT."""
        slot = self.table.find_slot(endpoint)
        return slot is not None and self.table.is_alive(slot)

    def apply_heartbeats(self, slots: Slots, heartbeats: Int64Column, sender: str) -> None:
        """Advance the heartbeats of ``slots``, which must be unique. Stale heartbeats are ignored."""
        if not len(slots):
            return
        table = self.table
        is_newer = (heartbeats > table.heartbeat[slots]) & ~table.is_stopped[slots]
        is_local = slots == self.local_slot
        self.needs_new_generation |= bool((is_newer & is_local).any())
        is_plausible = is_plausible_heartbeat(
            table.generation[slots], table.interval_ms[slots], heartbeats, wall=self.latest_wall_seconds
        )
        invalid_count = int(np.count_nonzero(is_newer & ~is_local & ~is_plausible))
        if invalid_count:
            self.rejected["invalid_heartbeat"] += invalid_count
        is_accepted = is_newer & ~is_local & is_plausible
        self._record_heartbeats(slots[is_accepted], heartbeats[is_accepted], self.table.find_slot(sender))

    def _apply_one(self, state: EndpointState, sender: str) -> bool:
        reason = self._find_rejection_reason(state) or self._screen_overdue_state(state, sender)
        if reason is not None:
            self.rejected[reason] += 1
            return False
        table, has_changed = self.table, True
        slot, sender_slot = table.find_slot(state.endpoint), table.find_slot(sender)
        if state.endpoint == self.endpoint:
            self._record_claim(state)
            has_changed = False
        elif slot is None:
            has_changed = self._add_endpoint(state, sender_slot)
        elif state.generation > table.generation.item(slot):
            self._apply_restart(slot, state, sender_slot)
        else:
            has_changed = state.generation == table.generation.item(slot) and self._merge(slot, state, sender_slot)
        self.apply_verdict(state.endpoint, state.generation, state.verdict)
        return has_changed

    def _record_claim(self, state: EndpointState) -> None:
        """Record a peer's claim about the local node, and flag it if it must be refuted."""
        self.claims.append(state)
        if state.generation == int(self.table.generation[self.local_slot]):
            # A state without a heartbeat is a notice that the peer rejects this generation.
            self.needs_new_generation |= state.heartbeat == PLACEHOLDER_HEARTBEAT
            self.needs_new_generation |= state.heartbeat > int(self.table.heartbeat[self.local_slot])
            self.needs_new_generation |= state.latest_version > int(self.table.states_version[self.local_slot])

    def _find_rejection_reason(self, state: EndpointState) -> str | None:
        now = self.now
        if state.generation > self.latest_wall_seconds + GENERATION_AHEAD_SECONDS_MAX:
            return "invalid_generation"
        if state.endpoint == self.endpoint:
            return None
        if state.heartbeat <= PLACEHOLDER_HEARTBEAT or not is_plausible_heartbeat(
            state.generation, state.interval_ms, state.heartbeat, wall=self.latest_wall_seconds
        ):
            return "invalid_heartbeat"
        if self.quarantine.is_rejected(state.endpoint, state.generation, now.monotonic):
            return "quarantined"
        status = state.get(ApplicationState.STATUS) or ""
        if parse_status(status) in GONE_STATUSES and parse_expiry_ms(status, now.wall) <= now.wall_ms:
            return "expired"
        return None

    def _screen_overdue_state(self, state: EndpointState, sender: str) -> str | None:
        """Return a rejection reason if ``state`` would add an endpoint that is already due to be forgotten.

        A node keeps each endpoint for a while after it learns of it. If newcomers accepted such a state, they would
        pass a dead member on to each other forever, and back to the members that have forgotten it.
        """
        slot, status = self.table.find_slot(state.endpoint), parse_status(state.get(ApplicationState.STATUS))
        if (slot is not None and self.table.generation[slot]) or status in GONE_STATUSES:
            return None
        alive_until = state.generation + state.heartbeat * state.interval_ms / 1000
        is_overdue = self.now.wall - alive_until > self._forget_seconds
        # A wrong clock on either side makes a live member look overdue, so any evidence that it runs overrides the age.
        heartbeat = (state.generation, state.heartbeat)
        first_heartbeat = self._overdue_heartbeats.pop(state.endpoint, heartbeat)
        is_admitted = self.uses_monitors and state.verdict % 2 == 1 and status not in STOPPED_STATUSES
        if not is_overdue or sender == state.endpoint or is_admitted or heartbeat > first_heartbeat:
            return None
        self._overdue_heartbeats[state.endpoint] = first_heartbeat
        if len(self._overdue_heartbeats) > ENDPOINTS_MAX:
            del self._overdue_heartbeats[next(iter(self._overdue_heartbeats))]
        return "expired"

    def is_known(self, state: EndpointState) -> bool:
        """Return True if ``state`` is not newer than the one that this node has for its endpoint."""
        slot = self.table.find_slot(state.endpoint)
        if slot is None:
            return False
        generation, version = self.table.generation.item(slot), self.table.states_version.item(slot)
        return state.generation < generation or (
            state.generation == generation and version > 0 and state.latest_version <= version
        )

    def is_allowed(self, endpoint: str) -> bool:
        """Return True if ``endpoint`` is already known or belongs to an allowed network."""
        return endpoint in self.table or endpoint in self._networks

    def _add_endpoint(self, state: EndpointState, sender_slot: int | None) -> bool:
        if not self.is_allowed(state.endpoint):
            self.rejected["not_allowed"] += 1
            return False
        if self._new_endpoint_budget <= 0:
            self.rejected["too_many_endpoints"] += 1
            return False
        self._new_endpoint_budget -= 1
        slot = self.table.add(state.endpoint)
        self._install(slot, state, sender_slot)
        self._events.append(EndpointJoined(state.endpoint, self.get_view(slot)))
        self._notify_departure(slot, None)
        self._apply_identity(state.endpoint)
        return True

    def _apply_restart(self, slot: int, state: EndpointState, sender_slot: int | None) -> None:
        old = self.get_view(slot)
        self._install(slot, state, sender_slot)
        new = self.get_view(slot)
        if old.generation == 0:
            self._events.append(EndpointJoined(state.endpoint, new))
        elif old.host_id is not None and new.host_id is not None and old.host_id != new.host_id:
            self._events.append(EndpointReplaced(state.endpoint, old, new))
        elif new.get(ApplicationState.REMOVED_BY) is None:
            self._events.append(EndpointRestarted(state.endpoint, old, new))
        if old.alive and new.liveness is Liveness.DOWN:
            self._events.append(EndpointDead(state.endpoint, old, new, new.status))
        self._notify_departure(slot, old)
        self._apply_identity(state.endpoint)

    def _install(self, slot: int, state: EndpointState, sender_slot: int | None) -> None:
        """Initialize a slot for a new generation from ``state``, which may be a delta."""
        table = self.table
        self._release_host_id(slot)
        self.saved_peers.drop(state.endpoint)
        if table.generation[slot]:
            self.detector.windows.reset(_as_slots(slot))
        table.start_generation(slot, state.generation, state.interval_ms, _compute_started_ms(state, self.now))
        table.heartbeat[slot] = state.heartbeat
        full_state = merge_delta({}, 0, state)
        if full_state.states_version:
            table.advance_states_version(slot, full_state.states_version)
        table.gc_version[slot] = state.gc_version
        table.needs_probe[slot] = False
        table.probe_generation[slot] = 0
        table.known_since[slot] = self.now.monotonic
        table.set_states(slot, dict(full_state.values), self.now.wall_ms)
        if table.is_stopped[slot]:
            table.set_liveness(slot, LivenessCode.DOWN)
        else:
            table.set_liveness(slot, LivenessCode.UNKNOWN)
            self._record_heartbeat(slot, state.heartbeat, sender_slot)

    def _merge(self, slot: int, state: EndpointState, sender_slot: int | None) -> bool:
        """Merge a delta for the current generation, and return True if any value changed."""
        table = self.table
        if table.is_stopped[slot] and state.latest_tick > int(table.heartbeat[slot]):
            self.rejected["after_last_words"] += 1
            return False
        if state.heartbeat > int(table.heartbeat[slot]) and not table.is_stopped[slot]:
            self._record_heartbeat(slot, state.heartbeat, sender_slot)
        old_states, known_version = table.states[slot], int(table.states_version[slot])
        full_state = merge_delta(old_states, known_version, state)
        merged_states = dict(full_state.values)
        states = merged_states
        gc_version = max(int(table.gc_version[slot]), state.gc_version)
        if gc_version <= full_state.states_version:
            # The owner has purged these tombstones, and everything up to that version is known (invariant 4).
            states = {key: v for key, v in states.items() if not (v.deleted and v.version <= gc_version)}
        if states != old_states and not is_within_state_limits(states):
            # Each delta was within the limits, but their sum is not. Peers would reject the relayed state.
            self.rejected["too_large"] += 1
            return False
        old = self._get_notified_view(slot)
        if known_version < full_state.states_version:
            table.advance_states_version(slot, full_state.states_version)
        table.gc_version[slot] = gc_version
        if states != old_states:
            self._change_states(slot, states, old)
        if merged_states == old_states:
            return False
        if table.is_stopped[slot]:
            self.mark_dead(slot, self.get_view(slot).status)
        self._notify_departure(slot, old)
        self._apply_identity(state.endpoint)
        return True

    def _get_notified_view(self, slot: int) -> EndpointView:
        """Return the view last delivered to subscribers, however the wall clock has moved since."""
        return self.get_view(slot, wall_ms=int(self.table.last_expiry_ms[slot]))

    def _change_states(self, slot: int, states: dict[str, VersionedValue], old: EndpointView) -> None:
        """Replace the application states of a slot, and emit ``StateChanged`` for keys that differ from ``old``."""
        self.table.set_states(slot, states, self.now.wall_ms)
        new = self.get_view(slot)
        before, after = old._versioned, new._versioned  # noqa: SLF001 - a value that is published again has changed
        keys = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
        if keys:
            self._events.append(StateChanged(new.endpoint, old, new, _sort_keys(keys)))

    def _notify_departure(self, slot: int, old: EndpointView | None) -> None:
        """Emit an event if the endpoint has left or was removed since the view ``old`` was taken."""
        if self.table.expire_ms[slot] == NO_EXPIRY or (old is not None and old.status in GONE_STATUSES):
            return
        new = self.get_view(slot)
        removed_by = new.get(ApplicationState.REMOVED_BY)
        if removed_by is None:
            self._events.append(EndpointLeft(new.endpoint, old or new, new))
        else:
            self._events.append(EndpointRemoved(new.endpoint, old or new, new, removed_by))

    # -- host ids and replacements -----------------------------------------------------------------------------------

    def get_host_id(self, slot: int) -> str | None:
        """Return the host id of a slot, or None if the endpoint has not published one."""
        value = self.table.states[slot].get(ApplicationState.HOST_ID)
        return None if value is None or value.deleted else value.value

    def find_endpoint(self, host_id: str) -> str | None:
        """Return the endpoint that owns ``host_id``, or None if there is none."""
        endpoint = self._host_ids.get(host_id)
        slot = None if endpoint is None else self.table.find_slot(endpoint)
        return endpoint if slot is not None and self.get_host_id(slot) == host_id else None

    def expand_host_id(self, prefix: str) -> str:
        """Return the known host id that starts with ``prefix``, or ``prefix`` itself if none does.

        Raises:
            ValueError: If several host ids match.
        """
        known_host_ids = {*self._host_ids, *(peer.host_id for peer in self.saved_peers.all())}
        if prefix in known_host_ids:
            return prefix
        host_ids = sorted(host_id for host_id in known_host_ids if host_id.lower().startswith(prefix.lower()))
        if len(host_ids) > 1:
            raise ValueError(
                f"host id prefix {prefix!r} is ambiguous: it matches {len(host_ids)} host ids, such as "
                f"{host_ids[0]}; use a longer prefix"
            )
        return host_ids[0] if host_ids else prefix

    def _apply_identity(self, endpoint: str) -> None:
        """Resolve host id conflicts after a change to ``endpoint``, and drop nodes that were replaced."""
        slot = self.table.find_slot(endpoint)
        host_id = None if slot is None else self.get_host_id(slot)
        if slot is not None and host_id is not None:
            self._apply_host_id(host_id, slot)
        self._apply_replacements()

    def _apply_host_id(self, host_id: str, slot: int) -> None:
        table = self.table
        self._forget_restored_peer(host_id, int(table.generation[slot]))
        other_endpoint = self.find_endpoint(host_id)
        other_slot = None if other_endpoint is None else table.find_slot(other_endpoint)
        if other_slot is None or other_slot == slot:
            self._host_ids[host_id] = table.get_endpoint(slot)
            return

        def rank(candidate: int) -> tuple[bool, int, str]:
            return (
                bool(table.liveness[candidate] != LivenessCode.DOWN),
                int(table.generation[candidate]),
                table.get_endpoint(candidate),
            )

        loser, winner = sorted((slot, other_slot), key=rank)
        if table.liveness[winner] == LivenessCode.UNKNOWN and winner != self.local_slot:
            # The winner may be fabricated, so wait for its probe reply. The local node needs no such proof to win
            # against one of its former addresses.
            if table.liveness[loser] != LivenessCode.UNKNOWN:
                self._host_ids[host_id] = table.get_endpoint(loser)
            return
        if loser == self.local_slot:
            self.host_id_winner = table.get_endpoint(winner)
            return
        self._host_ids[host_id] = table.get_endpoint(winner)
        self._replace(loser, winner)

    def _apply_replacements(self) -> None:
        """Drop each dead node that is listed in a member's REPLACES value."""
        for slot in self.table.has_replaces.nonzero()[0].tolist():
            if not self.table.in_use[slot] or self.get_view(slot).status not in JOINED_STATUSES:
                continue
            for host_id, generation in parse_replaces(self.get_view(slot).get(ApplicationState.REPLACES)):
                self._forget_restored_peer(host_id, generation)
                old_endpoint = self.find_endpoint(host_id)
                old_slot = None if old_endpoint is None else self.table.find_slot(old_endpoint)
                if old_slot is None or old_slot in (slot, self.local_slot):
                    continue
                # If the local node is the replacement, it verified at startup that the old node is dead.
                is_dead = self.table.liveness[old_slot] == LivenessCode.DOWN or slot == self.local_slot
                if is_dead and int(self.table.generation[old_slot]) <= generation:
                    self._replace(old_slot, slot)

    def _replace(self, old_slot: int, new_slot: int) -> None:
        old, new = self.get_view(old_slot), self.get_view(new_slot)
        self.quarantine.add(old.endpoint, old.generation, FOREVER)
        self._drop(old_slot)
        self._events.append(EndpointReplaced(new.endpoint, old, new))

    def _forget_restored_peer(self, host_id: str, generation: int) -> None:
        """Drop a restored peer that was replaced or has moved. No event is emitted, because it was never announced.

        The other members drop it too, so its state would never arrive, and it would be listed as down for days.
        """
        saved_peer = self.saved_peers.find_by_host_id(host_id)
        if saved_peer is not None and saved_peer.generation > generation:
            return
        for endpoint in self._restored_endpoints.pop(host_id, ()):
            slot = self.table.find_slot(endpoint)
            if slot is not None and not self.table.generation[slot] and self.get_host_id(slot) == host_id:
                self._drop(slot)

    def _release_host_id(self, slot: int) -> None:
        host_id = self.get_host_id(slot)
        if host_id is not None and self._host_ids.get(host_id) == self.table.get_endpoint(slot):
            del self._host_ids[host_id]

    # -- restoring and forgetting endpoints --------------------------------------------------------------------------

    def restore_peers(self, host_ids: Mapping[str, str], peers: Iterable[SavedPeer] = ()) -> None:
        """Add the endpoints of an earlier run, with their host ids and any other saved details.

        They start as DOWN in generation 0, which never appears in a digest.
        """
        new_peers = [peer for peer in peers if peer.endpoint not in self.table and self.is_allowed(peer.endpoint)]
        self.saved_peers.add((peer for peer in new_peers if peer.host_id not in self._host_ids), self.now.wall)
        for endpoint, host_id in {**{peer.endpoint: peer.host_id for peer in new_peers}, **host_ids}.items():
            if endpoint not in self.table and self.is_allowed(endpoint):
                slot = self.table.add(endpoint)
                self.table.is_confirmed[slot] = True
                self.table.states[slot] = {ApplicationState.HOST_ID: VersionedValue(0, host_id)} if host_id else {}
                self.table.set_liveness(slot, LivenessCode.DOWN)
                self.table.known_since[slot] = self.now.monotonic
                self._restored_endpoints.setdefault(host_id, []).append(endpoint)

    def remove_expired(self) -> None:
        """Forget expired and silent endpoints, and report expired values. The engine calls this once per round."""
        table, now = self.table, self.now
        for slot in (table.expire_ms <= now.wall_ms).nonzero()[0].tolist():
            if slot != self.local_slot:
                self._forget(slot, "expired", FOREVER)
        if len(self._get_slots()[2]):
            self._forget_silent_endpoints()
        # A clock that steps back makes expired values visible again. Unless that is reported too, watchers miss them.
        has_crossed_expiry = (table.value_expiry_ms <= now.wall_ms) | (table.last_expiry_ms > now.wall_ms)
        for slot in has_crossed_expiry.nonzero()[0].tolist():
            self._change_states(slot, table.states[slot], self._get_notified_view(slot))
        self.quarantine.drop_expired(now.monotonic)
        self.saved_peers.drop_expired(now.wall)

    def _forget_silent_endpoints(self) -> None:
        """Forget down members after ``forget_seconds``, and other down endpoints after a shorter timeout."""
        table, now = self.table, self.now.monotonic
        is_address_only = table.generation == 0
        # No peer ever sent the full state, so the slot came from a late message about a forgotten endpoint.
        is_partial = table.states_version == 0
        # The last heartbeat dates when the endpoint was last alive, so all nodes forget it at the same time, even those
        # that learned of it recently. Otherwise new nodes would keep passing on dead endpoints forever.
        alive_until = table.generation + table.heartbeat * (table.interval_ms / 1000)
        is_overdue = (self.now.wall - alive_until > self._forget_seconds) & (table.expire_ms == NO_EXPIRY)
        # An endpoint that was alive for this node is dated locally too, because its clock may have been wrong.
        silences_seconds = now - np.maximum(table.replied_at, table.generated_at)
        is_overdue &= ~table.was_alive | (silences_seconds > self._forget_seconds)
        is_down = table.in_use & (table.liveness == LivenessCode.DOWN)
        # An unconfirmed endpoint may have been fabricated by a peer.
        is_unconfirmed = ~table.is_confirmed & ~table.is_gone
        for slot in (
            (is_down & (table.is_guest | is_address_only | is_partial | is_overdue | is_unconfirmed))
            .nonzero()[0]
            .tolist()
        ):
            interval_seconds = max(int(table.interval_ms[self.local_slot]), int(table.interval_ms[slot])) / 1000
            is_joining = (table.is_guest | is_unconfirmed)[slot] and ApplicationState.STATUS in table.states[slot]
            timeout_seconds = interval_seconds * (JOINING_SILENCE_INTERVALS if is_joining else GUEST_SILENCE_INTERVALS)
            # An address waits long for its state, unless that has arrived and was overdue.
            if is_address_only[slot] and table.get_endpoint(slot) not in self._overdue_heartbeats:
                timeout_seconds = min(GONE_EXPIRE_SECONDS, self._forget_seconds)
            silence_seconds = now - max(float(table.received_at[slot]), float(table.known_since[slot]))
            if silence_seconds > timeout_seconds:
                self._forget(slot, "silent", now + QUARANTINE_INTERVALS * interval_seconds)

    def _forget(self, slot: int, reason: str, quarantined_until: float) -> None:
        old = self.get_view(slot)
        self.quarantine.add(old.endpoint, old.generation, quarantined_until)
        self._drop(slot)
        if old.generation:
            self._events.append(EndpointForgotten(old.endpoint, old, reason))

    def _drop(self, slot: int) -> None:
        endpoint = self.table.get_endpoint(slot)
        self.saved_peers.drop(endpoint)
        self._release_host_id(slot)
        self.detector.windows.reset(_as_slots(slot))
        self.table.remove(endpoint)

    # -- liveness ----------------------------------------------------------------------------------------------------

    def _record_heartbeats(self, slots: Slots, heartbeats: Int64Column, sender_slot: int | None) -> None:
        """Record newer heartbeats for the unique ``slots``, and flag any endpoint that is not alive for probing."""
        if not len(slots):
            return
        table, now = self.table, self.now.monotonic
        table.generated_at[slots] = estimate_heartbeat_times(table, slots, heartbeats, now)
        table.heartbeat[slots] = heartbeats
        table.received_at[slots] = now
        peer = NO_PEER if sender_slot is None else sender_slot
        table.received_from[slots] = np.where(slots == peer, NO_PEER, peer)
        self.detector.windows.report(slots, now)
        if not self.uses_monitors:
            table.needs_probe[slots] = (table.liveness[slots] != LivenessCode.ALIVE) & ~table.is_gone[slots]

    def _record_heartbeat(self, slot: int, heartbeat: int, sender_slot: int | None) -> None:
        """Do the work of ``_record_heartbeats`` for one slot, for which numpy would be slow."""
        table, now = self.table, self.now.monotonic
        table.generated_at[slot] = estimate_heartbeat_time(table, slot, heartbeat, now)
        table.heartbeat[slot] = heartbeat
        table.received_at[slot] = now
        table.received_from[slot] = NO_PEER if sender_slot is None or sender_slot == slot else sender_slot
        self.detector.windows.report_one(slot, now)
        if not self.uses_monitors:
            self.request_probe(slot)

    def request_probe(self, slot: int) -> None:
        """Flag an endpoint for a probe if it is not alive, because it appears to be running."""
        table = self.table
        if not (table.is_alive(slot) or table.is_stopped[slot]):
            table.needs_probe[slot] = True

    def find_returning_slots(self, seconds: float) -> list[int]:
        """Return the slots that are not alive, although a heartbeat has arrived within ``seconds``."""
        slots = self._get_slots()[2]
        returning_slots: list[int] = (
            slots[self.table.received_at[slots] > self.now.monotonic - seconds].tolist() if len(slots) else []
        )
        return returning_slots

    def probe_candidates(self) -> Slots:
        """Return the slots that are flagged for a probe and have not been probed in this round."""
        table = self.table
        is_candidate = table.needs_probe & ~table.probed_this_round & (table.probe_generation == 0)
        is_candidate &= ~table.is_stopped
        return np.flatnonzero(is_candidate)

    def mark_probe_sent(self, slot: int) -> None:
        """Record that a probe of the slot's current generation is in flight."""
        self.table.probe_generation[slot] = self.table.generation[slot]
        self.table.probed_this_round[slot] = True

    def handle_probe_failure(self, slot: int, generation: int) -> None:
        """Record a failed probe.

        An endpoint that is down is probed again only after its next heartbeat. Other endpoints are retried in the next
        round.
        """
        if int(self.table.probe_generation[slot]) == generation:
            self.table.probe_generation[slot] = 0
            self.table.probe_failed_at[slot], self.table.responsive_since[slot] = self.now.monotonic, math.inf
            # One late heartbeat from a dead endpoint must not make this node probe it forever.
            self.table.needs_probe[slot] &= self.table.liveness[slot] != LivenessCode.DOWN

    def handle_probe_reply(self, slot: int, reply: EchoReply | Heartbeat) -> bool:
        """Apply a probe reply or a pushed heartbeat from the endpoint in ``slot``.

        Returns:
            False if the reply was ignored, because it is not from the endpoint's current, running generation.
        """
        table, now, generation = self.table, self.now.monotonic, reply.sender.generation
        if isinstance(reply, EchoReply):
            table.probe_generation[slot] = 0
        if generation != table.generation.item(slot) or table.is_stopped[slot]:
            return False
        if is_plausible_heartbeat(
            generation, table.interval_ms.item(slot), reply.heartbeat, wall=self.latest_wall_seconds
        ):
            correct_clock(table, slot, reply.heartbeat, reply.heartbeat_age_ms / 1000, now)
            if reply.heartbeat > table.heartbeat.item(slot):
                self._record_heartbeat(slot, reply.heartbeat, slot)
        table.replied_at[slot], table.health_score[slot] = now, reply.health_score
        if not table.is_alive(slot):
            table.responsive_since[slot] = min(table.responsive_since.item(slot), now)
            table.needs_probe[slot] = self.measure_probation(slot) > 0
            if table.needs_probe[slot]:
                return True
        self.admit(slot)
        return True

    def record_ack(self, ack: GossipDigestAck, delay_score: int) -> None:
        """Record that a live member has replied to a SYN. ``delay_score`` is the score that the delay implies."""
        table, slot = self.table, self.table.find_slot(ack.sender.endpoint)
        if self.uses_monitors and slot is not None and table.is_alive(slot, ack.sender.generation):
            table.replied_at[slot], table.health_score[slot] = self.now.monotonic, max(ack.health_score, delay_score)

    def measure_probation(self, slot: int) -> float:
        """Return the seconds for which a convicted member must keep replying before this node readmits it."""
        table, now = self.table, self.now.monotonic
        count = min(int(table.conviction_count[slot]), len(PROBATION_INTERVALS))
        if count > 1:
            # Only a majority imposes a probation. Two sides that held each other down would both keep a leader.
            is_flapping, member_count = self._find_flapping_members()
            count *= bool(2 * np.count_nonzero(is_flapping) < member_count)
        seconds = PROBATION_INTERVALS[max(0, count - 1)] * int(table.interval_ms[self.local_slot]) / 1000
        return max(0.0, seconds - max(0.0, now - float(table.responsive_since[slot])))

    def is_on_probation(self) -> bool:
        """Return True if this node is convicted, and has repeatedly lost contact with a majority that is running.

        Members that are cut off together never convict each other. They must not end each other's probation, unless
        nobody else is left to do so.
        """
        table = self.table
        if not is_conviction(table.verdict.item(self.local_slot)):
            return False
        is_flapping, member_count = self._find_flapping_members()
        running_after = self.now.monotonic - RUNNING_INTERVALS * int(table.interval_ms[self.local_slot]) / 1000
        is_running = table.alive_mask() | (table.received_at > running_after)
        return bool(2 * np.count_nonzero(is_flapping) > member_count and (is_flapping & is_running).any())

    def _find_flapping_members(self) -> tuple[Mask, int]:
        """Return a mask of the members that this node has recently convicted twice, and the number of all members."""
        table = self.table
        is_member = table.is_confirmed & ~table.is_stopped
        memory_seconds = FLAP_MEMORY_INTERVALS * int(table.interval_ms[self.local_slot]) / 1000
        is_flapping = (table.conviction_count > 1) & (table.convicted_at > self.now.monotonic - memory_seconds)
        return is_flapping & is_member, int(np.count_nonzero(is_member))

    def admit(self, slot: int) -> None:
        """Mark an endpoint that was reached as alive, and raise its verdict unless that already says so."""
        verdict = self.table.verdict.item(slot)
        if self.uses_monitors and not verdict % 2 and not (self.table.is_alive(slot) and self.is_on_probation()):
            self._set_verdict(slot, verdict + 1)
        self._mark_alive(slot)

    def _mark_alive(self, slot: int) -> None:
        table = self.table
        if not table.is_alive(slot):  # The ``monitors`` module decides when a suspicion is cleared.
            table.is_confirmed[slot], table.needs_probe[slot] = True, False
            self._change_liveness(slot, LivenessCode.ALIVE, EndpointAlive)
            self._apply_identity(table.get_endpoint(slot))

    def convict(self, slot: int, observers: tuple[str, ...]) -> None:
        """Mark a live member as down on the votes of ``observers``, and raise its verdict unless that says so."""
        table, now, endpoint = self.table, self.now.monotonic, self.table.get_endpoint(slot)
        verdict = table.verdict.item(slot)
        self._set_verdict(slot, max(2, verdict + verdict % 2))
        memory_seconds = FLAP_MEMORY_INTERVALS * table.interval_ms.item(self.local_slot) / 1000
        is_repeated = now - table.convicted_at.item(slot) < memory_seconds
        table.conviction_count[slot] = 1 + is_repeated * table.conviction_count.item(slot)
        table.convicted_at[slot], table.responsive_since[slot] = now, math.inf
        self.mark_dead(slot, "convicted", observers)
        self._apply_identity(endpoint)

    def has_unverified_conviction(self, slot: int) -> bool:
        """Return True if other members have convicted a peer that is still alive for this node."""
        is_peer = self.uses_monitors and slot != self.local_slot
        return is_peer and self.table.is_alive(slot) and is_conviction(self.table.verdict.item(slot))

    def apply_verdict(self, endpoint: str, generation: int, verdict: int) -> None:
        """Merge a peer's verdict on a generation of ``endpoint``."""
        table, slot = self.table, self.table.find_slot(endpoint)
        if slot is None or generation != table.generation.item(slot):
            return
        if verdict > table.verdict.item(slot):
            # A verdict rises more slowly than a heartbeat. With this limit, a forged one can always be outbid.
            if is_plausible_heartbeat(generation, table.interval_ms.item(slot), verdict, wall=self.latest_wall_seconds):
                self._set_verdict(slot, verdict)
            else:
                self.rejected["invalid_verdict"] += 1
        verdict = table.verdict.item(slot)
        if not (verdict and self.uses_monitors) or slot == self.local_slot:
            return
        table.is_confirmed[slot] = True
        if is_conviction(verdict):
            if table.liveness[slot] == LivenessCode.UNKNOWN:
                # A newcomer has missed the earlier convictions, and must not cut the probation short.
                table.convicted_at[slot], table.conviction_count[slot] = self.now.monotonic, verdict // 2
                self.mark_dead(slot, "convicted")
                self._apply_identity(endpoint)
        elif not table.is_stopped[slot]:
            self._mark_alive(slot)

    def _set_verdict(self, slot: int, verdict: int) -> None:
        self.table.verdict[slot] = verdict
        self.changed_verdicts[self.table.get_endpoint(slot)] = None

    def mark_suspect(self, slot: int) -> None:
        """Mark a live endpoint as suspect because it stopped replying to this node."""
        if self.table.liveness[slot] == LivenessCode.ALIVE:
            self._change_liveness(slot, LivenessCode.SUSPECT, EndpointSuspected)

    def clear_suspicion(self, slot: int) -> None:
        """Mark a suspected endpoint as alive again because it has been reached."""
        if self.table.liveness[slot] == LivenessCode.SUSPECT:
            self.table.needs_probe[slot] = False
            self._change_liveness(slot, LivenessCode.ALIVE, EndpointTrusted)

    def _change_liveness(
        self, slot: int, code: int, event: type[EndpointAlive | EndpointSuspected | EndpointTrusted]
    ) -> None:
        old = self.get_view(slot)
        self.table.set_liveness(slot, code)
        self._events.append(event(old.endpoint, old, self.get_view(slot)))

    def mark_dead(self, slot: int, reason: str, observers: tuple[str, ...] = ()) -> None:
        """Mark an endpoint as down because it was convicted or announced that it stopped."""
        old = self.get_view(slot)
        self.table.set_liveness(slot, LivenessCode.DOWN)
        self.table.needs_probe[slot] = False
        if old.alive:
            self._events.append(EndpointDead(old.endpoint, old, self.get_view(slot), reason, observers))
        self._apply_replacements()

    def convict_silent(self, *, only_unknown: bool = False) -> None:
        """Convict endpoints whose silence exceeds the phi threshold.

        If ``only_unknown`` is True, only endpoints that have not yet replied to a probe are considered, and all others
        are left to the monitors.
        """
        table = self.table
        if only_unknown and not len(self._get_slots()[2]):
            return
        is_eligible: Mask = (
            table.liveness == LivenessCode.UNKNOWN if only_unknown else table.liveness != LivenessCode.DOWN
        )
        slots = (is_eligible & table.in_use).nonzero()[0]
        slots = slots[slots != self.local_slot]
        silence_seconds = self.now.monotonic - table.silent_since()[slots]
        is_convicted = silence_seconds > self.detector.timeout_seconds(slots)
        for slot in slots[is_convicted].tolist():
            if table.in_use[slot]:  # An earlier conviction may have dropped this slot in a host id conflict.
                endpoint = table.get_endpoint(slot)
                self.mark_dead(slot, "convicted")
                self._apply_identity(endpoint)

    # -- views -------------------------------------------------------------------------------------------------------

    def get_view(self, slot: int, *, wall_ms: int | None = None) -> EndpointView:
        """Return an immutable snapshot of an endpoint as of ``wall_ms``, which defaults to the current time."""
        return self.table.get_view(slot, self.now.wall_ms if wall_ms is None else wall_ms)

    def live_slots(self) -> Slots:
        """Return the slots of all peers that are ALIVE. The array is cached, so callers must not modify it."""
        return self._get_slots()[1]

    def unreachable_slots(self) -> Slots:
        """Return the slots of endpoints that are down but may come back."""
        table, slots = self.table, self._get_slots()[2]
        if not len(slots):
            return slots
        return slots.compress((table.liveness[slots] == LivenessCode.DOWN) & ~table.is_gone[slots])

    def count_monitoring_members(self) -> int:
        """Return the number of ALIVE members that can vote, including this node."""
        return 1 + int(np.count_nonzero(~self.table.uses_heartbeats[self.live_slots()]))

    def needs_gossiped_heartbeats(self) -> bool:
        """Return True if this node or a live peer detects failures from the heartbeats in digests."""
        return not self.uses_monitors or self._get_slots()[3]

    def _get_slots(self) -> tuple[int, Slots, Slots, bool]:
        """Return the view version, the ALIVE peers, the UNKNOWN and DOWN slots, and whether a peer uses heartbeats."""
        table, version, cached = self.table, self.table.view_version, self._slot_cache
        if cached is None or cached[0] != version:
            is_live = table.liveness == LivenessCode.ALIVE
            is_live[self.local_slot] = False
            other_slots = np.flatnonzero(table.in_use & ~table.alive_mask())
            has_reader = bool(np.count_nonzero(is_live & table.uses_heartbeats))
            cached = self._slot_cache = version, np.flatnonzero(is_live), other_slots, has_reader
        return cached


def is_conviction(verdict: int) -> bool:
    """Return True if ``verdict`` says that a member was reached once, and has been convicted since."""
    return verdict > 0 and not verdict % 2


def _apply_sort_key(state: EndpointState) -> tuple[bool, int, str]:
    is_joining = parse_status(state.get(ApplicationState.STATUS)) == Status.BOOT
    return is_joining, state.generation, state.endpoint


def merge_delta(values: dict[str, VersionedValue], known_version: int, state: EndpointState) -> EndpointState:
    """Return the full state that results from merging the delta ``state`` into ``values``.

    ``values`` must be complete up to ``known_version``.
    """
    complete_version = (
        max(known_version, state.states_version) if state.from_version <= known_version else known_version
    )
    if state.reset and known_version < complete_version:
        delta_keys = {key for key, _ in state.values}
        values = {key: value for key, value in values.items() if key in delta_keys}
    # Values beyond a gap would be mixed with the older ones that the missing delta replaces or deletes.
    new_values = {key: value for key, value in state.values if known_version < value.version <= complete_version}
    return replace(
        state, from_version=0, states_version=complete_version, values=tuple({**values, **new_values}.items())
    )


def _compute_started_ms(state: EndpointState, now: Now) -> int:
    """Return the Unix time, in milliseconds, at which the generation was created.

    For a removal, the time is derived from the expiry in STATUS, which is set three days ahead.
    """
    if state.get(ApplicationState.REMOVED_BY) is None:
        return state.generation * 1000
    expire_ms = parse_expiry_ms(state.get(ApplicationState.STATUS) or "", now.wall)
    return max(state.generation * 1000, expire_ms - GONE_EXPIRE_SECONDS * 1000)


def _sort_keys(keys: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(keys, key=lambda key: (key != ApplicationState.STATUS, key)))


def _as_slots(slot: int) -> Slots:
    return np.array([slot], dtype=np.intp)
