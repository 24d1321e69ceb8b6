"""ClusterState: what this node believes of every endpoint. Every change of that belief happens in this file.

Rules that hold before and after every method:

1. Nothing goes back. The generation of an endpoint only grows; within a generation its heartbeat, its
   ``states_version`` and the version of each value only grow. Messages may be repeated or come in any order.
2. Only the owner writes. Nothing here invents a value of another endpoint, and no message changes the row of this node.
   What peers say of this node that it has not said itself, it refutes with its next generation (``identity.local``).
3. No gaps. All values up to ``states_version`` are known. Values that come without the ones before them are taken, but
   ``states_version`` stays, so that the next exchange of digests asks for the rest. STATUS and other values of the
   library have to come complete: then the digests show the owner whatever it never said.
4. Deleted values stay deleted. A key that is not known is only taken with a version above ``states_version``.
5. ALIVE means that the endpoint itself answered an ECHO in its present generation. Answers of older ones do not count.
6. A generation whose STATUS says that it stopped is never alive again. The endpoint comes back with a greater one.
7. Only a heartbeat greater than the known one is a sign of life. Repeated and late messages are none.
8. Liveness changes as ``LIVENESS_TRANSITIONS`` says. Events tell of it afterwards.
9. What cannot be true changes nothing and is counted: a generation more than a day ahead of the clock, a heartbeat that
   had no time to happen, anything that a stopped generation says after its last word.
10. A host id belongs to one endpoint. Of two that have answered, the one with the greater (generation, endpoint) stays,
    on every node. Who never answered takes nothing from anybody.
11. Nodes that left or were removed are forgotten at the time in their STATUS, and that generation does not come back.
12. With ``signatures``, values and generations of others are taken only as their owners signed them: whole, so that a
    value waits for those before it.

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
    MANAGED_KEYS,
    ApplicationState,
    Status,
    expire_ms_of,
    replaced_in,
    status_of,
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
from gossiper.core.failure_detector import PhiAccrualFailureDetector, correct_clock, heartbeat_made, is_possible
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    EndpointState,
    Int64Column,
    Liveness,
    Mask,
    Rows,
    Sender,
    Signatures,
    VersionedValue,
)
from gossiper.core.quarantine import FOR_EVER, REMEMBERED_HEARTBEAT, Quarantine, SavedPeer, SavedPeers
from gossiper.core.table import NEVER, NO_EXPIRY, NO_PEER, EndpointTable, LivenessCode
from gossiper.core.versions import Now, next_tick
from gossiper.limits import ENDPOINTS_MAX, GENERATION_AHEAD_SECONDS_MAX, STRANGERS_MAX

#: Intervals of silence until an endpoint without STATUS is forgotten; until one is that joins or has never answered;
#: and how long it is then refused. Cassandra: 30 s, 300 s and 60 s.
GUEST_SILENCE_INTERVALS: Final = 30
JOINING_SILENCE_INTERVALS: Final = 300
QUARANTINE_INTERVALS: Final = 60
#: After so many in one message the rest of it is not looked at: each costs 0.1 ms, and only a liar sends them.
FORGERIES_PER_MESSAGE_MAX: Final = 16


class ClusterState:
    """The beliefs of one node about all endpoints, itself included."""

    def __init__(
        self,
        detector: PhiAccrualFailureDetector,
        *,
        endpoint: str,
        cluster_name: str,
        now: Now,
        forget_seconds: float = math.inf,
        networks: Networks | None = None,
        signatures: Signatures | None = None,
    ) -> None:
        """``forget_seconds``: how long a member that is down is remembered; ``networks``: others are never taken."""
        self.table = EndpointTable()
        self.detector = detector
        """Follows the heartbeats in digests; its rows are those of the table."""
        self.endpoint, self.cluster_name = endpoint, cluster_name
        self._forget_seconds = forget_seconds
        self._networks = Networks() if networks is None else networks
        self.signatures = signatures
        self.local_row = self.table.add(endpoint)
        self.table.confirmed[self.local_row] = True
        self.quarantine = Quarantine()
        self.saved = SavedPeers()
        self.now = now
        """The time of the event being handled; set by the engine."""
        self._wall_offset = now.wall - now.monotonic
        self.rejected: Counter[str] = Counter()
        """Entries of messages that were ignored, by reason. The engine takes and clears them."""
        self.forgery = ""
        """The last one that was "forged", and why it is not believed."""
        self._host_ids: dict[str, str] = {}
        """The endpoint of each host id."""
        self._events: list[Event] = []
        self._room = ENDPOINTS_MAX
        """How many new endpoints the present message may name."""

        # What peers say of this node. ``identity.local`` reacts.
        self.claims: list[EndpointState] = []
        """States of this node that peers sent."""
        self.outdone = False
        """A peer knows more of this generation than this node has said, or refuses it."""
        self.host_id_winner: str | None = None
        """Another endpoint that has this node's host id, answers, and started later."""

    @property
    def latest_wall(self) -> float:
        """The wall clock as if it had never been set back. What was possible before stays so."""
        self._wall_offset = max(self._wall_offset, self.now.wall - self.now.monotonic)
        return self.now.monotonic + self._wall_offset

    def take_events(self) -> list[Event]:
        """Events since the last call, in order."""
        events, self._events = self._events, []
        return events

    @property
    def sender(self) -> Sender:
        """This node, as it introduces itself in every message."""
        generation = int(self.table.generation[self.local_row])
        return Sender(self.cluster_name, PROTOCOL_VERSION, self.endpoint, generation)

    # -- this node ---------------------------------------------------------------------------------------------------

    def begin_generation(self, generation: int, interval_ms: int) -> None:
        """Begin a new generation of this node, without any values.

        Raises:
            ValueError: the generation is not greater than the last one.
        """
        table, row = self.table, self.local_row
        if generation <= int(table.generation[row]):
            raise ValueError(f"generation {generation} does not follow {int(table.generation[row])}")
        table.begin_generation(row, generation, interval_ms, generation * 1000)
        table.heartbeat[row] = 1
        table.gc_version[row] = 0
        table.set_liveness(row, LivenessCode.ALIVE)
        table.knows_local_version[:] = 0
        table.set_states(row, {}, self.now.wall_ms)

    def tick(self, elapsed_seconds: float) -> None:
        """Advance this node's heartbeat, ``elapsed_seconds`` after its generation began."""
        table, row = self.table, self.local_row
        table.heartbeat[row] = next_tick(int(table.heartbeat[row]), elapsed_seconds, int(table.interval_ms[row]) / 1000)

    def publish(self, values: Mapping[str, str | None], version: int, expiries_ms: Mapping[str, int]) -> None:
        """Set values of this node (None deletes), all with the same version. ``expiries_ms``: of those that expire."""
        table, row = self.table, self.local_row
        if version <= int(table.states_version[row]):
            raise ValueError(f"version {version} does not follow {int(table.states_version[row])}")
        old = self._view_told(row)
        states = dict(table.states[row])
        for key, text in values.items():
            expiry_ms = 0 if text is None else expiries_ms.get(key, 0)
            states[key] = VersionedValue(version, text or "", text is None, expiry_ms)
        table.advance_states_version(row, version)
        self._change_states(row, states, old)
        if self.signatures is not None:
            whole = self.signatures.sign(table.endpoint_state(row, 0))
            table.set_states(row, dict(whole.values), self.now.wall_ms)
        self._apply_replacements()

    def has_new_certificate(self) -> bool:
        """Whether this node has another certificate than the one that it has published."""
        published = self.table.states[self.local_row].get(ApplicationState.CERTIFICATE)
        return published is not None and self.signatures is not None and published.value != self.signatures.certificate

    def drop_deletions(self, up_to_version: int) -> None:
        """Drop old deletions of this node. A peer that knows less than that gets the whole state."""
        table, row = self.table, self.local_row
        states = table.states[row]
        old = {key for key, value in states.items() if value.deleted and value.version <= up_to_version}
        if old:
            table.gc_version[row] = max(states[key].version for key in old)
            kept = {key: value for key, value in states.items() if key not in old}
            self._change_states(row, kept, self._view_told(row))

    def claim_host_id(self) -> None:
        """This node has its host id, until another one wins it."""
        host_id = self.host_id_at(self.local_row)
        if host_id is not None:
            self._host_ids[host_id] = self.endpoint

    def heard_of_local(self, peer: str, generation: int, states_version: int) -> None:
        """``peer`` has shown that it knows this node up to a version of a generation."""
        table, row = self.table, self.table.row(peer)
        if generation != int(table.generation[self.local_row]):
            return
        self.outdone |= states_version > int(table.states_version[self.local_row])
        if row is not None:
            table.knows_local_version[row] = max(int(table.knows_local_version[row]), states_version)

    # -- what peers say ----------------------------------------------------------------------------------------------

    def apply(self, states: Iterable[EndpointState], sender: str, *, asked: bool = True) -> int:
        """Take what ``sender`` says of endpoints; return for how many it was news (more than a heartbeat).

        ``asked``: this node has chosen to ask ``sender``. Who speaks unasked cannot fill the table.

        Joining nodes come last and older generations first, so that listeners hear of the owners of data before those
        who take over from them (CASSANDRA-17676, CASSANDRA-18292).
        """
        table = self.table
        strangers = table.used & ~table.confirmed
        if not asked and np.count_nonzero(strangers) >= STRANGERS_MAX:
            # Those that do not answer make room for nodes that want to join.
            for row in (strangers & (table.liveness == LivenessCode.DOWN) & ~table.dead_status).nonzero()[0].tolist():
                self._forget(row, "silent", self.now.monotonic + QUARANTINE_INTERVALS)
            strangers = table.used & ~table.confirmed
        self._room = ENDPOINTS_MAX - len(table)
        if not asked:
            self._room = min(self._room, STRANGERS_MAX - int(np.count_nonzero(strangers)))
        return sum(self._apply_one(state, sender) for state in sorted(states, key=_apply_order))

    def take_heartbeats(self, rows: Rows, heartbeats: Int64Column, sender: str) -> None:
        """Advance heartbeats within the present generations of ``rows`` (no duplicates); older ones are ignored."""
        if not len(rows):
            return
        table = self.table
        newer = (heartbeats > table.heartbeat[rows]) & ~table.stopped[rows]
        own = rows == self.local_row
        self.outdone |= bool((newer & own).any())
        possible = is_possible(table.generation[rows], table.interval_ms[rows], heartbeats, wall=self.latest_wall)
        impossible = int(np.count_nonzero(newer & ~own & ~possible))
        if impossible:
            self.rejected["invalid_heartbeat"] += impossible
        taken = newer & ~own & possible
        self._take_signs_of_life(rows[taken], heartbeats[taken], self.table.row(sender))

    def _apply_one(self, state: EndpointState, sender: str) -> bool:
        reason = self._reason_to_refuse(state)
        if reason is not None:
            self.rejected[reason] += 1
            return False
        if self.signatures is not None and not self._is_proven(state, self.signatures):
            return False
        if state.endpoint == self.endpoint:
            self._hear_of_local(state)
            return False
        table = self.table
        row, sender_row = table.row(state.endpoint), table.row(sender)
        if row is None:
            return self._join(state, sender_row)
        known = int(table.generation[row])
        if state.generation > known:
            self._restart(row, state, sender_row)
            return True
        return state.generation == known and self._merge(row, state, sender_row)

    def _hear_of_local(self, state: EndpointState) -> None:
        """A peer tells this node of itself."""
        self.claims.append(state)
        if state.generation == int(self.table.generation[self.local_row]):
            # Without a heartbeat it says that this generation is refused.
            self.outdone |= state.heartbeat == REMEMBERED_HEARTBEAT
            self.outdone |= state.heartbeat > int(self.table.heartbeat[self.local_row])
            self.outdone |= state.latest_version > int(self.table.states_version[self.local_row])

    def _reason_to_refuse(self, state: EndpointState) -> str | None:
        now = self.now
        if state.generation > self.latest_wall + GENERATION_AHEAD_SECONDS_MAX:
            return "invalid_generation"
        if state.endpoint == self.endpoint:
            return None
        numbers = np.array([state.generation, state.interval_ms, state.heartbeat])
        if state.heartbeat <= REMEMBERED_HEARTBEAT or not is_possible(*numbers, wall=self.latest_wall):
            return "invalid_heartbeat"
        if self.quarantine.refuses(state.endpoint, state.generation, now.monotonic):
            return "quarantined"
        status = state.get(ApplicationState.STATUS) or ""
        if status_of(status) in GONE_STATUSES and expire_ms_of(status, now.wall) <= now.wall_ms:
            return "expired"
        return None

    def _is_proven(self, state: EndpointState, signatures: Signatures) -> bool:
        """Whether ``state`` tells no more than a heartbeat, or all values are as somebody has signed them who may."""
        row = self.table.row(state.endpoint)
        generation = 0 if row is None else int(self.table.generation[row])
        values: dict[str, VersionedValue] = {}
        known = 0
        if row is not None and state.generation == generation:
            values, known = self.table.states[row], int(self.table.states_version[row])
        if state.generation < generation or (known and state.latest_version <= known):
            return True
        if state.from_version > known:
            return False  # it has overtaken others; the next exchange of digests brings them all
        if self.rejected["forged"] < FORGERIES_PER_MESSAGE_MAX:
            fault = signatures.fault(whole_after(values, known, state))
            if not fault:
                return True
            self.forgery = f"{state.endpoint}: {fault}"
        self.rejected["forged"] += 1
        return False

    def may_know(self, endpoint: str) -> bool:
        """Whether an endpoint is where members may be. Others are not stored, and so nothing is sent to them."""
        return endpoint in self.table or endpoint in self._networks

    def _join(self, state: EndpointState, sender_row: int | None) -> bool:
        if not self.may_know(state.endpoint):
            self.rejected["not_allowed"] += 1
            return False
        if self._room <= 0:
            self.rejected["too_many_endpoints"] += 1
            return False
        self._room -= 1
        row = self.table.add(state.endpoint)
        self._install(row, state, sender_row)
        self._events.append(EndpointJoined(state.endpoint, self.view(row)))
        self._tell_gone(row, None)
        self._apply_identity(state.endpoint)
        return True

    def _restart(self, row: int, state: EndpointState, sender_row: int | None) -> None:
        old = self.view(row)
        self._install(row, state, sender_row)
        new = self.view(row)
        if old.generation == 0:
            self._events.append(EndpointJoined(state.endpoint, new))
        elif old.host_id is not None and new.host_id is not None and old.host_id != new.host_id:
            self._events.append(EndpointReplaced(state.endpoint, old, new))
        else:
            self._events.append(EndpointRestarted(state.endpoint, old, new))
        if old.alive and new.liveness is Liveness.DOWN:
            self._events.append(EndpointDead(state.endpoint, old, new, new.status))
        self._tell_gone(row, old)
        self._apply_identity(state.endpoint)

    def _install(self, row: int, state: EndpointState, sender_row: int | None) -> None:
        """Begin a generation with what is known of it, which may be a part."""
        table = self.table
        self._release_host_id(row)
        self.saved.drop(state.endpoint)
        self.detector.windows.reset(_one(row))
        table.begin_generation(row, state.generation, state.interval_ms, _began_ms(state, self.now))
        table.heartbeat[row] = state.heartbeat
        whole = whole_after({}, 0, state)
        if whole.states_version:
            table.advance_states_version(row, whole.states_version)
        table.gc_version[row] = state.gc_version
        table.echo_wanted[row] = False
        table.echo_generation[row] = 0
        table.known_since[row] = self.now.monotonic
        table.set_states(row, dict(whole.values), self.now.wall_ms)
        dead = table.stopped[row] or table.dead_status[row]
        table.set_liveness(row, LivenessCode.DOWN if dead else LivenessCode.UNKNOWN)
        if not table.stopped[row]:
            self._take_signs_of_life(_one(row), np.array([state.heartbeat]), sender_row)

    def _merge(self, row: int, state: EndpointState, sender_row: int | None) -> bool:
        """Take a newer heartbeat and newer values of the present generation."""
        table = self.table
        if table.stopped[row] and state.latest_tick > int(table.heartbeat[row]):
            self.rejected["after_last_words"] += 1
            return False
        if state.heartbeat > int(table.heartbeat[row]) and not table.stopped[row]:
            self._take_signs_of_life(_one(row), np.array([state.heartbeat]), sender_row)
        old_states, known = table.states[row], int(table.states_version[row])
        whole = whole_after(old_states, known, state)
        told = dict(whole.values)
        old = self._view_told(row)
        if known < whole.states_version:
            table.advance_states_version(row, whole.states_version)
        table.gc_version[row] = max(int(table.gc_version[row]), state.gc_version)
        states = told
        collected = int(table.gc_version[row])
        if collected <= int(table.states_version[row]):
            # The owner has dropped these deletions, and everything up to there is known (rule 4).
            states = {key: v for key, v in states.items() if not (v.deleted and v.version <= collected)}
        if states != old_states:
            self._change_states(row, states, old)
        if told == old_states:
            return False
        if table.stopped[row] or table.dead_status[row]:
            self.mark_dead(row, self.view(row).status)
        self._tell_gone(row, old)
        self._apply_identity(state.endpoint)
        return True

    def _view_told(self, row: int) -> EndpointView:
        """An endpoint as subscribers know it: with values that have expired, while nobody was told."""
        return self.view(row, wall_ms=min(self.now.wall_ms, int(self.table.value_expiry_ms[row]) - 1))

    def _change_states(self, row: int, states: dict[str, VersionedValue], old: EndpointView) -> None:
        """Replace the application states of a row. Tell subscribers, who know it as ``old``, what they see change."""
        self.table.set_states(row, states, self.now.wall_ms)
        new = self.view(row)
        keys = [key for key in old.states.keys() | new.states.keys() if old.states.get(key) != new.states.get(key)]
        if keys:
            self._events.append(StateChanged(new.endpoint, old, new, _ordered(keys)))

    def _tell_gone(self, row: int, old: EndpointView | None) -> None:
        """Tell that an endpoint has left or was removed, if ``old`` had not."""
        if self.table.expire_ms[row] == NO_EXPIRY or (old is not None and old.status in GONE_STATUSES):
            return
        new = self.view(row)
        removed_by = new.get(ApplicationState.REMOVED_BY)
        if removed_by is None:
            self._events.append(EndpointLeft(new.endpoint, old or new, new))
        else:
            self._events.append(EndpointRemoved(new.endpoint, old or new, new, removed_by))

    # -- host ids and replacements -----------------------------------------------------------------------------------

    def host_id_at(self, row: int) -> str | None:
        """The host id of a row; None when it has published none."""
        value = self.table.states[row].get(ApplicationState.HOST_ID)
        return None if value is None or value.deleted else value.value

    def endpoint_of(self, host_id: str) -> str | None:
        """The endpoint that has a host id."""
        endpoint = self._host_ids.get(host_id)
        row = None if endpoint is None else self.table.row(endpoint)
        return endpoint if row is not None and self.host_id_at(row) == host_id else None

    def full_host_id(self, beginning: str) -> str:
        """The known host id that begins so; ``beginning`` itself when there is none.

        Raises:
            ValueError: there are several.
        """
        known = {*self._host_ids, *(peer.host_id for peer in self.saved.all())}
        if beginning in known:
            return beginning
        host_ids = sorted(host_id for host_id in known if host_id.lower().startswith(beginning.lower()))
        if len(host_ids) > 1:
            raise ValueError(
                f"{len(host_ids)} host ids begin with {beginning!r}, for example {host_ids[0]}; write more"
            )
        return host_ids[0] if host_ids else beginning

    def _apply_identity(self, endpoint: str) -> None:
        """After a change of ``endpoint``: settle who has its host id, and forget nodes that were replaced."""
        row = self.table.row(endpoint)
        host_id = None if row is None else self.host_id_at(row)
        if row is not None and host_id is not None:
            self._apply_host_id(host_id, row)
        self._apply_replacements()

    def _apply_host_id(self, host_id: str, row: int) -> None:
        table = self.table
        self._forget_saved(host_id, int(table.generation[row]))
        other = self.endpoint_of(host_id)
        other_row = None if other is None else table.row(other)
        if other_row is None or other_row == row:
            self._host_ids[host_id] = table.endpoint(row)
            return

        def order(one: int) -> tuple[bool, int, str]:
            return bool(table.liveness[one] != LivenessCode.DOWN), int(table.generation[one]), table.endpoint(one)

        loser, winner = sorted((row, other_row), key=order)
        if table.liveness[winner] == LivenessCode.UNKNOWN and winner != self.local_row:
            # It may be invented; see ``echo_answered``. An address that this node has left is not.
            if table.liveness[loser] != LivenessCode.UNKNOWN:
                self._host_ids[host_id] = table.endpoint(loser)
            return
        if loser == self.local_row:
            self.host_id_winner = table.endpoint(winner)
            return
        self._host_ids[host_id] = table.endpoint(winner)
        self._replace(loser, winner)

    def _apply_replacements(self) -> None:
        """Forget dead nodes that a member says it replaces."""
        for row in self.table.replaces.nonzero()[0].tolist():
            if not self.table.used[row] or self.view(row).status not in JOINED_STATUSES:
                continue
            for host_id, generation in replaced_in(self.view(row).get(ApplicationState.REPLACES)):
                self._forget_saved(host_id, generation)
                old = self.endpoint_of(host_id)
                old_row = None if old is None else self.table.row(old)
                if old_row is None or old_row in (row, self.local_row):
                    continue
                # This node made sure at its start that the one it replaces is dead.
                is_dead = self.table.liveness[old_row] == LivenessCode.DOWN or row == self.local_row
                if is_dead and int(self.table.generation[old_row]) <= generation:
                    self._replace(old_row, row)

    def _replace(self, old_row: int, new_row: int) -> None:
        old, new = self.view(old_row), self.view(new_row)
        self.quarantine.add(old.endpoint, old.generation, FOR_EVER)
        self._drop(old_row)
        self._events.append(EndpointReplaced(new.endpoint, old, new))

    def _forget_saved(self, host_id: str, generation: int) -> None:
        """The saved peer with ``host_id`` was replaced or has moved. No event: nobody was told of it in this run."""
        peer = self.saved.with_host_id(host_id)
        row = None if peer is None else self.table.row(peer.endpoint)
        if peer is not None and row is not None and peer.generation <= generation:
            self._drop(row)

    def _release_host_id(self, row: int) -> None:
        host_id = self.host_id_at(row)
        if host_id is not None and self._host_ids.get(host_id) == self.table.endpoint(row):
            del self._host_ids[host_id]

    # -- remembering and forgetting ----------------------------------------------------------------------------------

    def remember(self, host_ids: Mapping[str, str], peers: Iterable[SavedPeer] = ()) -> None:
        """Take endpoints of an earlier run, with their host ids, and what else is saved of them.

        They are DOWN, in generation 0, which is in no digest.
        """
        others = [peer for peer in peers if peer.endpoint not in self.table and self.may_know(peer.endpoint)]
        self.saved.add((peer for peer in others if peer.host_id not in self._host_ids), self.now.wall)
        for endpoint, host_id in {**{peer.endpoint: peer.host_id for peer in others}, **host_ids}.items():
            if endpoint not in self.table and self.may_know(endpoint):
                row = self.table.add(endpoint)
                self.table.confirmed[row] = True
                self.table.states[row] = {ApplicationState.HOST_ID: VersionedValue(0, host_id)} if host_id else {}
                self.table.set_liveness(row, LivenessCode.DOWN)
                self.table.known_since[row] = self.now.monotonic

    def forget_past(self) -> None:
        """Forget endpoints whose time is over, and tell of values that have expired. Once per round."""
        table, now = self.table, self.now
        for row in (table.expire_ms <= now.wall_ms).nonzero()[0].tolist():
            if row != self.local_row:
                self._forget(row, "expired", FOR_EVER)
        self._forget_silent()
        for row in (table.value_expiry_ms <= now.wall_ms).nonzero()[0].tolist():
            self._change_states(row, table.states[row], self._view_told(row))
        self.quarantine.drop_past(now.monotonic)
        self.saved.drop_past(now.wall)

    def _forget_silent(self) -> None:
        """Forget endpoints that are down: members after ``forget_seconds``, all others after some silence."""
        table, now = self.table, self.now.monotonic
        address_only = table.generation == 0
        # No peer ever sent its whole state: the row came from a late message about a forgotten endpoint.
        fragment = table.states_version == 0
        # The last heartbeat tells when an endpoint was alive. So all forget it at the same time, also those that have
        # heard of it only lately; else new nodes would hand on the memory of the dead for ever.
        alive_until = table.generation + table.heartbeat * (table.interval_ms / 1000)
        past = (self.now.wall - alive_until > self._forget_seconds) & (table.expire_ms == NO_EXPIRY)
        # Whoever has answered this node was alive then, whatever the clocks said when its generation began.
        answered = table.answered_at > NEVER
        past &= ~answered | (now - np.maximum(table.answered_at, table.made_at) > self._forget_seconds)
        is_down = table.used & (table.liveness == LivenessCode.DOWN)
        # Perhaps somebody has invented it.
        stranger = ~table.confirmed & ~table.dead_status
        for row in (is_down & (table.guest | address_only | fragment | past | stranger)).nonzero()[0].tolist():
            interval = max(int(table.interval_ms[self.local_row]), int(table.interval_ms[row])) / 1000
            joining = (table.guest | stranger)[row] and ApplicationState.STATUS in table.states[row]
            patience = interval * (JOINING_SILENCE_INTERVALS if joining else GUEST_SILENCE_INTERVALS)
            silence = now - max(float(table.heard_at[row]), float(table.known_since[row]))
            if silence > (min(GONE_EXPIRE_SECONDS, self._forget_seconds) if address_only[row] else patience):
                self._forget(row, "silent", now + QUARANTINE_INTERVALS * interval)

    def _forget(self, row: int, reason: str, refused_until: float) -> None:
        old = self.view(row)
        self.quarantine.add(old.endpoint, old.generation, refused_until)
        self._drop(row)
        if old.generation:
            self._events.append(EndpointForgotten(old.endpoint, old, reason))

    def _drop(self, row: int) -> None:
        endpoint = self.table.endpoint(row)
        self.saved.drop(endpoint)
        self._release_host_id(row)
        self.detector.windows.reset(_one(row))
        self.table.remove(endpoint)

    # -- liveness ----------------------------------------------------------------------------------------------------

    def _take_signs_of_life(self, rows: Rows, heartbeats: Int64Column, sender_row: int | None) -> None:
        """Newer heartbeats of ``rows`` (no duplicates) arrived. Endpoints that are not alive are sent an ECHO."""
        if not len(rows):
            return
        table, now = self.table, self.now.monotonic
        table.made_at[rows] = heartbeat_made(table, rows, heartbeats, now)
        table.heartbeat[rows] = heartbeats
        table.heard_at[rows] = now
        peer = NO_PEER if sender_row is None else sender_row
        table.heard_from[rows] = np.where(rows == peer, NO_PEER, peer)
        self.detector.windows.report(rows, now)
        table.echo_wanted[rows] = (table.liveness[rows] != LivenessCode.ALIVE) & ~table.dead_status[rows]

    def echo_candidates(self) -> Rows:
        """Endpoints that gave a sign of life while they were not alive, and were not sent an ECHO in this round."""
        table = self.table
        wanted = table.echo_wanted & ~table.echo_tried & (table.echo_generation == 0)
        wanted &= ~table.stopped & ~table.dead_status
        return np.flatnonzero(wanted)

    def echo_sent(self, row: int) -> None:
        """An ECHO to the present generation of a row is under way."""
        self.table.echo_generation[row] = self.table.generation[row]
        self.table.echo_tried[row] = True

    def echo_failed(self, row: int, generation: int) -> None:
        """It was not answered. It is sent again in the next round, or if it is down, with the next sign of life."""
        if int(self.table.echo_generation[row]) == generation:
            self.table.echo_generation[row] = 0
            # Late news of a dead endpoint is no reason to call it for ever.
            self.table.echo_wanted[row] &= self.table.liveness[row] != LivenessCode.DOWN

    def echo_answered(self, row: int, generation: int, heartbeat: int, age_seconds: float = 0.0) -> None:
        """The endpoint itself answered in ``generation``; its ``heartbeat`` had been due for ``age_seconds``."""
        table = self.table
        table.echo_generation[row] = 0
        if generation != int(table.generation[row]) or table.stopped[row] or table.dead_status[row]:
            return
        if is_possible(table.generation[row], table.interval_ms[row], np.array(heartbeat), wall=self.latest_wall):
            correct_clock(table, row, heartbeat, age_seconds, self.now.monotonic)
            if heartbeat > int(table.heartbeat[row]):
                self._take_signs_of_life(_one(row), np.array([heartbeat]), row)
        table.answered_at[row] = self.now.monotonic
        table.confirmed[row] = True
        table.echo_wanted[row] = False
        if table.liveness[row] in {LivenessCode.ALIVE, LivenessCode.SUSPECT}:
            return  # ``monitors`` decides about suspects
        self._change_liveness(row, LivenessCode.ALIVE, EndpointAlive)
        self._apply_identity(table.endpoint(row))

    def suspect(self, row: int) -> None:
        """Some monitor gets no answer from a live endpoint."""
        if self.table.liveness[row] == LivenessCode.ALIVE:
            self._change_liveness(row, LivenessCode.SUSPECT, EndpointSuspected)

    def trust(self, row: int) -> None:
        """A suspect has given a new sign of life."""
        if self.table.liveness[row] == LivenessCode.SUSPECT:
            self.table.echo_wanted[row] = False
            self._change_liveness(row, LivenessCode.ALIVE, EndpointTrusted)

    def _change_liveness(
        self, row: int, code: int, event: type[EndpointAlive | EndpointSuspected | EndpointTrusted]
    ) -> None:
        old = self.view(row)
        self.table.set_liveness(row, code)
        self._events.append(event(old.endpoint, old, self.view(row)))

    def mark_dead(self, row: int, reason: str, observers: tuple[str, ...] = ()) -> None:
        """An endpoint was convicted, or said itself that it stopped."""
        old = self.view(row)
        self.table.set_liveness(row, LivenessCode.DOWN)
        self.table.echo_wanted[row] = False
        if old.alive:
            self._events.append(EndpointDead(old.endpoint, old, self.view(row), reason, observers))
        self._apply_replacements()

    def convict_silent(self, *, only_unknown: bool = False, seconds_min: float = 0.0) -> None:
        """Mark endpoints dead whose heartbeats have been missing for too long, and for ``seconds_min`` at least.

        ``only_unknown``: only those that never answered an ECHO; monitors decide about the others.
        """
        table = self.table
        watched: Mask = table.liveness == LivenessCode.UNKNOWN if only_unknown else table.liveness != LivenessCode.DOWN
        rows = (watched & table.used).nonzero()[0]
        rows = rows[rows != self.local_row]
        silence = self.now.monotonic - table.silent_since()[rows]
        convicted = (silence > self.detector.patience_seconds(rows)) & (silence >= seconds_min)
        for row in rows[convicted].tolist():
            if table.used[row]:  # else the last one took it along: they had one host id
                endpoint = table.endpoint(row)
                self.mark_dead(row, "convicted")
                self._apply_identity(endpoint)

    # -- views -------------------------------------------------------------------------------------------------------

    def view(self, row: int, *, wall_ms: int | None = None) -> EndpointView:
        """An immutable picture of an endpoint, without values that are deleted or had expired at ``wall_ms`` (now)."""
        return self.table.view(row, self.now.wall_ms if wall_ms is None else wall_ms)

    def live_rows(self) -> Rows:
        """Live endpoints without this node."""
        live = self.table.liveness == LivenessCode.ALIVE
        live[self.local_row] = False
        return np.flatnonzero(live)

    def unreachable_rows(self) -> Rows:
        """Endpoints that are down and may come back."""
        table = self.table
        return np.flatnonzero(table.used & (table.liveness == LivenessCode.DOWN) & ~table.dead_status)


def _apply_order(state: EndpointState) -> tuple[bool, int, str]:
    joining = status_of(state.get(ApplicationState.STATUS)) in {Status.BOOT, Status.BOOT_REPLACE}
    return joining, state.generation, state.endpoint


def whole_after(values: dict[str, VersionedValue], known: int, state: EndpointState) -> EndpointState:
    """All that is known after ``state`` by who knew ``values`` before, among them all up to ``known``."""
    complete = max(known, state.states_version) if state.from_version <= known else known
    if state.reset and known < complete:
        named = {key for key, _ in state.values}
        values = {key: value for key, value in values.items() if key in named or value.version > complete}
    told = {
        key: value
        for key, value in state.values
        if value.version > known
        and (value.version <= complete or key not in MANAGED_KEYS)
        and (key not in values or value.version > values[key].version)
    }
    return replace(state, from_version=0, states_version=complete, values=tuple({**values, **told}.items()))


def _began_ms(state: EndpointState, now: Now) -> int:
    """When the generation was made. For a removal: the time in STATUS minus three days."""
    if state.get(ApplicationState.REMOVED_BY) is None:
        return state.generation * 1000
    expire_ms = expire_ms_of(state.get(ApplicationState.STATUS) or "", now.wall)
    return max(state.generation * 1000, expire_ms - GONE_EXPIRE_SECONDS * 1000)


def _ordered(keys: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(keys, key=lambda key: (key != ApplicationState.STATUS, key)))


def _one(row: int) -> Rows:
    return np.array([row], dtype=np.intp)
