"""The checks after every step of an engine, which compare its view with what the owners really said.

An observer keeps what its node held before the step, and looks at each row that has changed. It trusts nothing that the
core says of itself.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final
from unittest.mock import patch

from gossiper.core.application_states import GONE_STATUSES, STOPPED_STATUSES, ApplicationState, parse_status
from gossiper.core.effects import (
    AssassinateRequested,
    Count,
    Effect,
    EngineEvent,
    Notify,
    Publish,
    Published,
    RemoveRequested,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    Send,
    SendFailed,
    SendReply,
)
from gossiper.core.engine import GossipEngine
from gossiper.core.events import EndpointDead, EndpointForgotten, EndpointReplaced, Event
from gossiper.core.messages import EchoReply, GossipDigestAck2, VersionedValue
from gossiper.core.table import LIVENESS, LivenessCode
from gossiper.core.versions import Now, tick_of
from gossiper.errors import CONNECTION_REFUSED, GossipError
from gossiper.limits import ENDPOINTS_MAX, STATES_PER_ENDPOINT_MAX
from tests.simulation.owners import Generation, Owners
from tests.simulation.violation import Report, Violation

#: Nobody is convicted who has lived so recently, unless the process has ended.
SILENCE_SECONDS_MIN: Final = 2.0
GONE_KEYS: Final = (ApplicationState.STATUS, ApplicationState.HOST_ID, ApplicationState.REMOVED_BY)
#: An observer that stood still for so long distrusts itself for as long.
PAUSE_SECONDS: Final = 5.0
#: Reasons for which an entry of an honest message may be left out.
LEFT_OUT_EXPECTED: Final = frozenset({"quarantined", "expired"})
#: Reasons for which an honest message may not arrive.
FAILURES_EXPECTED: Final = frozenset(
    {"deadline", "unavailable", CONNECTION_REFUSED, "refused", "wrong_receiver", "busy"}
)


@contextmanager
def observed(owners: Owners, report: Report) -> Iterator[dict[str, Observer]]:
    """Look at every step of every engine; gives the latest observer of each endpoint."""
    observers: dict[str, Observer] = {}
    handle = GossipEngine.handle

    def observe(engine: GossipEngine, event: EngineEvent, now: Now) -> list[Effect]:
        endpoint = engine.config.endpoint
        try:
            observer = observers.get(endpoint)
            if observer is None or observer.engine is not engine:
                observer = observers[endpoint] = Observer(engine, owners)
            effects = handle(engine, event, now)
            observer.check(event, effects, now)
        except Violation as violation:
            report(violation)
            raise
        except GossipError:
            raise
        except Exception as error:
            report(Violation("internal_error", f"{endpoint}, {type(event).__name__}: {error!r}"))
            raise
        return effects

    with patch.object(GossipEngine, "handle", observe):
        yield observers


@dataclass(slots=True)
class Held:
    """The view that a node had of an endpoint after the last step."""

    generation: int = 0
    heartbeat: int = 0
    states_version: int = 0
    liveness: int = LivenessCode.UNKNOWN
    states: Mapping[str, VersionedValue] = field(default_factory=dict)
    stopped: bool = False
    """It has said that it stops in this generation."""
    lived_at: float = -math.inf
    """When its newest heartbeat was made, or an answer of it to an ECHO came."""


class Observer:
    """The checks of one engine."""

    def __init__(self, engine: GossipEngine, owners: Owners) -> None:
        self.engine = engine
        self._owners = owners
        self._name = engine.config.endpoint
        self._table = engine.state.table
        self._held: dict[str, Held] = {}
        self._columns: tuple[object, ...] = ()
        self._greatest: dict[str, int] = {}
        """The greatest generation ever held of each endpoint."""
        self._buried: dict[str, int] = {}
        """The generation of each endpoint that must not come back."""
        self._publishes: dict[int, Publish] = {}
        self._last_round = math.inf
        self._distrust_until = -math.inf
        self._own: tuple[int, int, object] = (0, 0, None)
        if owners.of(self._name, engine.generation) is not None:
            raise Violation("generation_reused", f"{self._name} begins generation {engine.generation} again")
        self.own_slot_changed()

    def check(self, event: EngineEvent, effects: list[Effect], now: Now) -> None:
        """Compare what the node holds now with what it held, and with what the owners said."""
        self._check_effects(event, effects)
        self._check_own_slot(event, now)
        if type(event) is RoundDue:
            if now.monotonic - self._last_round > PAUSE_SECONDS:
                self._distrust_until = now.monotonic + PAUSE_SECONDS
            self._last_round = now.monotonic
        table = self._table
        columns = (
            table.in_use.tobytes(),
            table.generation.tobytes(),
            table.heartbeat.tobytes(),
            table.states_version.tobytes(),
            table.liveness.tobytes(),
        )
        told = [effect.event for effect in effects if type(effect) is Notify]
        if columns != self._columns or told:
            self._columns = columns
            self._note_burials(told)
            known = {
                table.get_endpoint(slot): slot
                for slot in table.used_slots().tolist()
                if slot != self.engine.state.local_slot
            }
            for endpoint in self._held.keys() - known.keys():
                del self._held[endpoint]
            for endpoint, slot in known.items():
                self._check_slot(endpoint, slot, event, told, now)
        if isinstance(event, ReplyReceived) and isinstance(event.reply, EchoReply):
            held = self._held.get(event.peer)
            if held is not None and held.generation == event.reply.sender.generation:
                held.lived_at = now.monotonic

    # -- effects -----------------------------------------------------------------------------------------------------

    def _check_effects(self, event: EngineEvent, effects: list[Effect]) -> None:
        if isinstance(event, Publish):
            self._publishes[event.ticket] = event
        if isinstance(event, SendFailed) and event.reason not in FAILURES_EXPECTED:
            raise Violation("honest_message_refused", f"{event.peer} to {self._name}: {event.reason}")
        if sum(type(effect) is SendReply for effect in effects) != isinstance(event, RequestReceived):
            raise Violation("one_answer", f"{self._name} to {type(event).__name__}")
        published: dict[int, dict[str, str | None]] = {}
        for effect in effects:
            if isinstance(effect, Published):
                published.setdefault(effect.version, {}).update(self._publishes.pop(effect.ticket).values)
            elif isinstance(effect, Count):
                if effect.name == "gossiper_refused_entries_total" and effect.label not in LEFT_OUT_EXPECTED:
                    raise Violation("honest_entry_refused", f"{self._name}: {effect.label}")
            elif isinstance(effect, Send) and isinstance(effect.request, GossipDigestAck2):
                for word in effect.request.suspicions:
                    if word.observer == self._name:
                        self._owners.suspicions.add((word.endpoint, word.generation, self._name))
        for version, values in published.items():
            self._check_published(version, values)

    def _check_published(self, version: int, values: Mapping[str, str | None]) -> None:
        """Check that the node holds the values that it has acknowledged."""
        for key, text in values.items():
            value = self._table.states[self.engine.state.local_slot].get(key)
            expected = (text or "", text is None)
            if value is None or value.version < version:
                raise Violation("publish_lost", f"{self._name} {key} is {_told(value)}, not {text!r}")
            if value.version == version and (value.value, value.deleted) != expected:
                raise Violation("publish_lost", f"{self._name} {key} is {_told(value)}, not {text!r}")

    # -- the own row -------------------------------------------------------------------------------------------------

    def _check_own_slot(self, event: EngineEvent, now: Now) -> None:
        slot = self.engine.state.local_slot
        generation, version, states = self._own
        changed = self._table.states[slot] is not states or self._table.states_version[slot] != version
        if changed or self._table.generation[slot] != generation:
            if isinstance(event, RequestReceived | ReplyReceived | SendFailed):
                raise Violation("only_the_owner_writes", f"{self._name}: {type(event).__name__} changed its own row")
            self.own_slot_changed()
        truth, heartbeat = self._owners.of(self._name, self._own[0]), int(self._table.heartbeat[slot])
        if truth is None or heartbeat < truth.heartbeat:
            raise Violation("owner_went_back", f"{self._name}: heartbeat {heartbeat}")
        truth.beat(heartbeat, now)

    def own_slot_changed(self) -> None:
        """The owner has changed its own row."""
        table, slot = self._table, self.engine.state.local_slot
        generation, version, states = int(table.generation[slot]), int(table.states_version[slot]), table.states[slot]
        if generation < self._own[0]:
            raise Violation("generation_went_back", f"{self._name} of itself: {generation}")
        heartbeat, gc_version = int(table.heartbeat[slot]), int(table.gc_version[slot])
        self._owners.wrote(self._name, generation, heartbeat, version, gc_version, states)
        self._own = generation, version, states

    # -- other rows --------------------------------------------------------------------------------------------------

    def _note_burials(self, told: list[Event]) -> None:
        """Who was replaced or has expired does not come back in that generation."""
        for event in told:
            replaced = isinstance(event, EndpointReplaced) and event.old.endpoint != event.endpoint
            expired = isinstance(event, EndpointForgotten) and event.reason == "expired"
            if isinstance(event, EndpointReplaced | EndpointForgotten) and (replaced or expired):
                self._buried[event.old.endpoint] = event.old.generation

    def _check_slot(self, endpoint: str, slot: int, event: EngineEvent, told: list[Event], now: Now) -> None:
        table = self._table
        generation, liveness = int(table.generation[slot]), int(table.liveness[slot])
        if not generation:  # remembered from an earlier run: nothing is known of it
            if liveness == LivenessCode.ALIVE:
                raise Violation("saved_endpoint_lives", f"{self._name}: {endpoint}")
            return
        where = f"{self._name}: {endpoint} generation {generation}"
        held = self._held.get(endpoint)
        if held is None or generation != held.generation:
            if held is None and generation <= self._buried.get(endpoint, 0):
                raise Violation("removed_generation_lives", where)
            if generation < self._greatest.get(endpoint, 0):
                raise Violation("generation_went_back", f"{where}, after {self._greatest[endpoint]}")
            if isinstance(event, RemoveRequested | AssassinateRequested):
                self._owners.removed(endpoint, generation, int(table.heartbeat[slot]), table.states[slot])
            self._greatest[endpoint] = generation
            held = self._held[endpoint] = Held(generation)
        truth = self._owners.of(endpoint, generation)
        if truth is None:
            raise Violation("generation_invented", where)
        self._check_heartbeat(held, int(table.heartbeat[slot]), truth, where)
        self._check_states(slot, held, truth, where)
        if liveness != held.liveness:
            self._check_liveness(endpoint, held, liveness, event, told, now, where)
            held.liveness = liveness

    def _check_heartbeat(self, held: Held, heartbeat: int, truth: Generation, where: str) -> None:
        if heartbeat == held.heartbeat:
            return
        if heartbeat < held.heartbeat:
            raise Violation("heartbeat_went_back", f"{where}: {held.heartbeat} to {heartbeat}")
        if heartbeat > truth.heartbeat:
            raise Violation("heartbeat_invented", f"{where}: {heartbeat}, its owner is at {truth.heartbeat}")
        if held.stopped:
            raise Violation("stopped_generation_lives", f"{where}: heartbeat {held.heartbeat} to {heartbeat}")
        held.heartbeat = heartbeat
        held.lived_at = max(held.lived_at, truth.made_at.get(heartbeat, -math.inf))

    def _check_states(self, slot: int, held: Held, truth: Generation, where: str) -> None:
        """Up to states_version every value is the owner's latest, and beyond it each is one of the owner's."""
        table = self._table
        version, states = int(table.states_version[slot]), table.states[slot]
        if version == held.states_version and states is held.states:
            return
        if version < held.states_version:
            raise Violation("states_version_went_back", f"{where}: {held.states_version} to {version}")
        if version > truth.states_version:
            raise Violation("version_invented", f"{where}: {version}, its owner is at {truth.states_version}")
        if len(states) > STATES_PER_ENDPOINT_MAX or len(table) > ENDPOINTS_MAX:
            raise Violation("limit_exceeded", f"{where}: {len(states)} values, {len(table)} endpoints")
        if tick_of(max(version, *(value.version for value in states.values()), 0)) > held.heartbeat:
            raise Violation("version_ahead_of_tick", f"{where}: heartbeat {held.heartbeat}")
        for key, value in states.items():
            if truth.value_at(key, value.version) != value:
                raise Violation("value_invented", f"{where}: {key} is {_told(value)}")
            old = held.states.get(key)
            if old is not None and value.version < old.version:
                raise Violation("version_went_back", f"{where}: {key} from {_told(old)} to {_told(value)}")
        status = states.get(ApplicationState.STATUS)
        word = "" if status is None or status.deleted else parse_status(status.value)
        # Of a member that is gone for good, a restart keeps only what it takes to refuse it.
        for key in GONE_KEYS if word in GONE_STATUSES else truth.written:
            latest, value_or_none = truth.value_at(key, version), states.get(key)
            purged = latest is not None and latest.deleted and latest.version <= truth.gc_version
            if latest is None or (value_or_none is None and purged):
                continue
            if value_or_none is None or value_or_none.version < latest.version:
                raise Violation(
                    "no_gap",
                    f"{where}: complete up to {version}, but {key} is {_told(value_or_none)}, not {_told(latest)}",
                )
        held.states_version, held.states = version, states
        held.stopped |= word in STOPPED_STATUSES

    # -- liveness ----------------------------------------------------------------------------------------------------

    def _check_liveness(
        self, endpoint: str, held: Held, liveness: int, event: EngineEvent, told: list[Event], now: Now, where: str
    ) -> None:
        alive = {LivenessCode.ALIVE, LivenessCode.SUSPECT}
        changed = (liveness in alive) != (held.liveness in alive)
        if changed and not any(getattr(each, "endpoint", "") == endpoint for each in told):
            raise Violation("event_missing", f"{where}: {LIVENESS[liveness]}")
        if liveness == LivenessCode.ALIVE:
            if held.stopped:
                raise Violation("stopped_generation_lives", where)
            if held.liveness != LivenessCode.SUSPECT:
                self._check_confirmed(endpoint, held, event, where)
        if liveness == LivenessCode.DOWN and held.liveness in alive and not held.stopped:
            dead = next(each for each in told if isinstance(each, EndpointDead) and each.endpoint == endpoint)
            self._check_conviction(endpoint, held, dead.observers, now, where)

    def _check_confirmed(self, endpoint: str, held: Held, event: EngineEvent, where: str) -> None:
        """Alive only because the endpoint itself answered an ECHO in this very generation."""
        if isinstance(event, ReplyReceived) and isinstance(event.reply, EchoReply):
            sender = event.reply.sender
            if (sender.endpoint, sender.generation) == (endpoint, held.generation):
                return
        raise Violation("alive_unconfirmed", f"{where}: alive by {type(event).__name__}")

    def _check_conviction(self, endpoint: str, held: Held, observers: tuple[str, ...], now: Now, where: str) -> None:
        """Down only after silence, not just after the observer itself stood still, and by the word of those named."""
        silence = now.monotonic - held.lived_at
        truth = self._owners.of(endpoint, held.generation)
        runs = truth is not None and truth.process is not None and truth.process.alive
        if silence < SILENCE_SECONDS_MIN and runs:
            raise Violation("conviction_without_silence", f"{where}: it lived {silence:.3f} s ago")
        if not observers and now.monotonic < self._distrust_until:
            raise Violation("conviction_after_pause", f"{where}: the observer itself stood still just before")
        for observer in observers:
            if (endpoint, held.generation, observer) not in self._owners.suspicions:
                raise Violation("conviction_without_agreement", f"{where}: {observer} never suspected it")


def _told(value: VersionedValue | None) -> str:
    if value is None:
        return "absent"
    return f"{'deleted' if value.deleted else repr(value.value[:24])} at {value.version}"
