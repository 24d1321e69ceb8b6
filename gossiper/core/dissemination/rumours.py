"""Rumours: updates that are pushed immediately and forwarded by each node the first time it receives them.

A node that learns of an update sends it to its neighbors in the overlay. Every member is the neighbor of several
others, so the update reaches all of them within a few message delays. Digest exchanges repair any remaining gaps.

Verdicts and changes of ``URGENT_KEYS``, such as STATUS, are always forwarded. For other values, the owner decides by
key whether to start a rumour, and other nodes only forward what arrived as a rumour. An exchange with many updates
means that this node is catching up, so those updates are not forwarded.

A rumour costs every member several calls. After it has sent joins, a node therefore collects further ones for a time
that grows with the cluster. An overloaded node leaves joins to the digests, and collects other updates for longer.

Source: rumour mongering of Demers et al., "Epidemic algorithms for replicated database maintenance" (1987).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final

from gossiper.core.application_states import ApplicationState
from gossiper.core.effects import Effect, Send
from gossiper.core.events import (
    EndpointDead,
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    Event,
    StateChanged,
)
from gossiper.core.liveness.local_health import LocalHealth
from gossiper.core.member import Member
from gossiper.core.messages import Conviction, EndpointState, Rumour, UserEvent, measure_state, take_states
from gossiper.core.overlay import Overlay
from gossiper.core.state import ClusterState
from gossiper.limits import HOPS_MAX

#: The number of neighbors to which each node pushes an update.
FANOUT: Final = 4
#: The time after a push during which further updates are batched into the next message.
BATCH_SECONDS: Final = 0.02
#: The time by which each point of the local health score extends that.
BATCH_SECONDS_PER_POINT: Final = 0.05
#: The time for which a join is held back, so that one rumour carries both the member's state and its admission.
JOIN_DELAY_SECONDS: Final = 0.05
#: The time between two batches of joins, per member of the cluster and at most. The cost of a rumour grows with both.
JOIN_INTERVALS_PER_MEMBER: Final = 0.02
JOIN_INTERVALS_MAX: Final = 3.0
#: If an exchange updated more endpoints than this, this node is catching up and does not forward their states.
RUMOURS_PER_MESSAGE_MAX: Final = 8
#: The rate limit for pushes, which cost about 1 ms of CPU each. Urgent rumours may exceed it by one burst.
PUSHES_PER_SECOND_MAX: Final = 100.0
#: The burst size and rate for forwarding changes that are not urgent. Each such rumour costs every node four messages,
#: whereas digests deliver the change within seconds at a tenth of the cost.
NON_URGENT_BURST_MAX: Final = 20.0
NON_URGENT_RUMOURS_PER_SECOND_MAX: Final = 1.0
#: The maximum number of rumours in one message and in the queue. Any excess is left to the digest exchange.
QUEUED_RUMOURS_MAX: Final = 256
#: The maximum number of queued user events, enough for one from every node of a large cluster. Any excess is dropped.
QUEUED_USER_EVENTS_MAX: Final = 1024
#: The queue length at which the local application must wait, which leaves room for the events of other nodes.
USER_EVENT_BACKPRESSURE_THRESHOLD: Final = 64
#: The amount by which a timer may fire early because of floating-point rounding.
TIMER_TOLERANCE_SECONDS: Final = 1e-6
#: Changes of ``URGENT_KEYS`` are always pushed immediately. Changes of ``QUIET_KEYS`` never start a rumour.
URGENT_KEYS: Final = frozenset(
    {
        ApplicationState.STATUS,
        ApplicationState.REMOVED_BY,
        ApplicationState.REPLACES,
        ApplicationState.HEALTH,
        ApplicationState.LEADERSHIP,
    }
)
QUIET_KEYS: Final = frozenset({ApplicationState.LOAD, ApplicationState.JOB_RUNS})

Update = str | UserEvent
"""The subject of a rumour: an endpoint whose application states or verdict changed, or a user event."""


@dataclass(slots=True)
class _Rumour:
    """The dissemination state of one update."""

    from_version: int = 0
    """The base version of the delta. Only application states with a higher version are sent."""
    hops: int = 1
    is_urgent: bool = False
    is_join: bool = False
    conviction: Conviction | None = None
    known_by: set[str] = field(default_factory=set)
    """The peers that already have the update."""

    def merge(self, other: _Rumour) -> None:
        """Include an earlier update about the same endpoint that has not been sent yet."""
        self.from_version = min(self.from_version, other.from_version)
        self.is_urgent |= other.is_urgent
        self.conviction = self.conviction or other.conviction
        self.known_by &= other.known_by


class Rumours:
    """Queues and batches outgoing rumours. The caller must call ``send`` again at the monotonic time ``due``."""

    def __init__(
        self, state: ClusterState, overlay: Overlay, health: LocalHealth, *, quiet_keys: Iterable[str] = ()
    ) -> None:
        self.due = math.inf
        self.dropped_count = 0
        """The number of updates that were not pushed because of a limit. The engine reads and resets it."""
        self._state, self._overlay, self._health = state, overlay, health
        self._quiet_keys = QUIET_KEYS | set(quiet_keys)
        self._queue: dict[Update, _Rumour] = {}
        self._user_event_queue: dict[Update, _Rumour] = {}
        self._join_queue: dict[Update, _Rumour] = {}
        self._pushed_version = 0
        """The local ``states_version`` at the last rumour about a local change that was not urgent."""
        self._next_message_at = 0.0
        self._next_joins_at = 0.0
        self._push_budget = _TokenBucket(PUSHES_PER_SECOND_MAX, PUSHES_PER_SECOND_MAX)
        self._non_urgent_budget = _TokenBucket(NON_URGENT_BURST_MAX, NON_URGENT_RUMOURS_PER_SECOND_MAX)

    # -- queueing ----------------------------------------------------------------------------------------------------

    def queue_changes(
        self,
        events: Iterable[Event],
        verdicts: Iterable[Member],
        *,
        source: str,
        received: Rumour | None,
        skips_joins: bool,
    ) -> None:
        """Queue rumours for the changes in ``events`` and the endpoints in ``verdicts``, which came from ``source``.

        ``received`` is the rumour that brought the changes, if any. ``skips_joins`` is True while this node is joining.
        """
        hops = 0 if received is None else received.hops
        base_versions = {} if received is None else {state.endpoint: state.from_version for state in received.states}
        rumours: dict[str, _Rumour] = {}
        observers: dict[str, tuple[str, ...]] = {}
        for event in events:
            if isinstance(event, EndpointDead):
                observers[event.endpoint] = event.observers
            elif (change := self._describe_change(event, base_versions)) is not None:
                endpoint, rumour = change
                rumour.known_by = {source, endpoint}
                _add_rumour(rumours, endpoint, rumour)
        if len(rumours) > RUMOURS_PER_MESSAGE_MAX and not hops:
            rumours.clear()
            verdicts = ()
        for member in verdicts:
            endpoint, verdict = member.endpoint, member.verdict
            # A first admission includes the state, because the receiver may not know the endpoint yet.
            rumour = _Rumour(member.states_version * (verdict > 1), is_urgent=True, is_join=verdict == 1)
            # Votes and admissions of this node are news to the peer whose message led to them.
            rumour.known_by = {source} if hops else set()
            if observers.get(endpoint) and member.is_convicted:
                rumour.conviction = Conviction(endpoint, member.generation, verdict, observers[endpoint])
            _add_rumour(rumours, endpoint, rumour)
        for endpoint, rumour in rumours.items():
            # The member that a newcomer calls announces it. One that learns of it from an exchange leaves it at that.
            if not rumour.is_join or ((hops or endpoint == source) and not (skips_joins or self._health.is_overloaded)):
                self._enqueue(endpoint, rumour, hops)

    def _describe_change(self, event: Event, base_versions: Mapping[str, int]) -> tuple[str, _Rumour] | None:
        match event:
            case StateChanged(endpoint, old, new, keys):
                # A receiver ignores a delta that follows a gap, so an urgent change is sent with the full state.
                if not URGENT_KEYS.isdisjoint(keys):
                    return endpoint, _Rumour(is_urgent=True)
                # Any other delta starts where the last rumour ended, and so includes the quiet changes since then.
                if endpoint == self._state.endpoint:
                    if not self._quiet_keys.issuperset(keys) and self._acquire_non_urgent_token():
                        base_version, self._pushed_version = self._pushed_version, new.states_version
                        return endpoint, _Rumour(min(base_version, old.states_version))
                elif endpoint in base_versions and self._acquire_non_urgent_token():
                    return endpoint, _Rumour(base_versions[endpoint])
            case EndpointJoined(endpoint) | EndpointRestarted(endpoint) | EndpointReplaced(endpoint):
                return endpoint, _Rumour(is_urgent=True, is_join=True)
            case EndpointLeft(endpoint) | EndpointRemoved(endpoint):
                return endpoint, _Rumour(is_urgent=True)
        return None

    def _acquire_non_urgent_token(self) -> bool:
        has_token = self._non_urgent_budget.refill(self._state.now.monotonic) >= 1
        self._non_urgent_budget.spend(int(has_token))
        self.dropped_count += not has_token
        return has_token

    def queue_user_event(self, event: UserEvent, *, source: str = "", hops: int = 0) -> None:
        """Queue a user event for dissemination to all nodes."""
        self._enqueue(event, _Rumour(known_by={source, event.endpoint}), hops)

    @property
    def has_room(self) -> bool:
        """Whether the queue has room for another user event from the local application."""
        return len(self._user_event_queue) < USER_EVENT_BACKPRESSURE_THRESHOLD

    def _enqueue(self, update: Update, rumour: _Rumour, hops: int) -> None:
        is_user_event = isinstance(update, UserEvent)
        if hops >= HOPS_MAX:
            return
        queue = self._user_event_queue if is_user_event else self._queue
        if rumour.is_join and update not in queue:
            queue = self._join_queue
            if not (queue or hops):
                self._next_joins_at = max(self._next_joins_at, self._state.now.monotonic + JOIN_DELAY_SECONDS)
        elif (join := self._join_queue.pop(update, None)) is not None:
            rumour.merge(join)
        if update not in queue and len(queue) >= (QUEUED_USER_EVENTS_MAX if is_user_event else QUEUED_RUMOURS_MAX):
            self.dropped_count += 1
            return
        rumour.hops = hops + 1
        _add_rumour(queue, update, rumour)
        self._schedule()

    # -- sending -----------------------------------------------------------------------------------------------------

    def send(self) -> list[Effect]:
        """Return ``Send`` effects for the rumours that are due, within the rate limit."""
        table, now = self._state.table, self._state.now.monotonic
        if self._join_queue and self._next_joins_at <= now + TIMER_TOLERANCE_SECONDS:
            for update in list(islice(self._join_queue, QUEUED_RUMOURS_MAX - len(self._queue))):
                _add_rumour(self._queue, update, self._join_queue.pop(update))
            intervals = min(JOIN_INTERVALS_PER_MEMBER * len(table), JOIN_INTERVALS_MAX) * self._health.multiplier
            self._next_joins_at = now + intervals * table.local.interval_seconds
        effects: list[Effect] = []
        is_urgent = any(rumour.is_urgent for rumour in self._queue.values())
        if self._push_budget.refill(now) < (-PUSHES_PER_SECOND_MAX if is_urgent else FANOUT):
            self._next_message_at = now + FANOUT / PUSHES_PER_SECOND_MAX
        elif now >= self._next_message_at - TIMER_TOLERANCE_SECONDS:
            rumours, self._queue = self._queue, {}
            for event in list(islice(self._user_event_queue, QUEUED_RUMOURS_MAX - len(rumours))):
                rumours[event] = self._user_event_queue.pop(event)
            effects = self._push(rumours)
            self._next_message_at = now + BATCH_SECONDS + BATCH_SECONDS_PER_POINT * self._health.score
        self._push_budget.spend(len(effects))
        self._schedule()
        return effects

    def flush(self) -> list[Effect]:
        """Return ``Send`` effects for the queued states of peers, whose only relay may be this stopping node."""
        rumours = {**self._join_queue, **self._queue}
        rumours.pop(self._state.endpoint, None)
        return self._push(dict(islice(rumours.items(), QUEUED_RUMOURS_MAX)))

    def _schedule(self) -> None:
        self.due = self._next_message_at if self._queue or self._user_event_queue else math.inf
        if self._join_queue:
            self.due = min(self.due, self._next_joins_at)

    def _push(self, rumours: dict[Update, _Rumour]) -> list[Effect]:
        table = self._state.table
        all_states = [
            member.build_state(rumour.from_version)
            for update, rumour in rumours.items()
            if isinstance(update, str) and (member := table.get(update)) is not None and member.generation
        ]
        # Small states go first, so that bulky metadata cannot displace a verdict. Digest exchanges deliver the rest.
        states: dict[Update, EndpointState] = {
            state.endpoint: state for state in take_states(sorted(all_states, key=measure_state))
        }
        self.dropped_count += len(all_states) - len(states)
        effects: list[Effect] = []
        for peer in self._overlay.neighbors[:FANOUT]:
            news = {update: rumour for update, rumour in rumours.items() if peer not in rumour.known_by}
            if news:
                message = Rumour(
                    self._state.sender,
                    tuple(states[update] for update in news if update in states),
                    # Use the minimum, or else the hop counts of rumours that are batched together would accumulate.
                    hops=min(rumour.hops for rumour in news.values()),
                    convictions=tuple(rumour.conviction for rumour in news.values() if rumour.conviction is not None),
                    user_events=tuple(update for update in news if not isinstance(update, str)),
                )
                effects.append(Send(peer, message))
        return effects


def _add_rumour(rumours: dict[Any, _Rumour], update: Update, rumour: _Rumour) -> None:
    if (previous := rumours.get(update)) is not None:
        rumour.merge(previous)
        rumour.is_join &= previous.is_join
    rumours[update] = rumour


class _TokenBucket:
    """A token bucket that gains ``per_second`` tokens each second, up to ``capacity``."""

    def __init__(self, capacity: float, per_second: float) -> None:
        self._capacity = self._tokens = capacity
        self._per_second = per_second
        self._refilled_at = 0.0

    def refill(self, now: float) -> float:
        self._tokens = min(self._capacity, self._tokens + (now - self._refilled_at) * self._per_second)
        self._refilled_at = now
        return self._tokens

    def spend(self, amount: int) -> None:
        self._tokens -= amount
