"""Rumours: updates that are pushed immediately and forwarded by each node the first time it receives them.

A node that learns of an update sends it to four random live peers, which reaches almost all nodes within a few message
delays. Shortly afterward, it also sends the update to those ring neighbors that did not send it themselves, so that no
node is missed by chance. The ring orders endpoints by their hash. Digest exchanges repair any remaining gaps.

Changes of ``URGENT_KEYS``, such as STATUS, are always forwarded. For other values, the owner decides by key whether to
start a rumour, and other nodes only forward what arrived as a rumour. A message with many updates means that this node
is catching up, so those updates are not forwarded.

Source: rumour mongering of Demers et al., "Epidemic algorithms for replicated database maintenance" (1987).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from random import Random
from typing import Final

import numpy as np

from gossiper.core.application_states import ApplicationState
from gossiper.core.effects import Effect, Send
from gossiper.core.events import (
    EndpointJoined,
    EndpointLeft,
    EndpointRemoved,
    EndpointReplaced,
    EndpointRestarted,
    Event,
    StateChanged,
)
from gossiper.core.messages import GossipDigestAck2, Query, Suspicion, UserEvent
from gossiper.core.state import ClusterState
from gossiper.limits import HOPS_MAX

#: The default number of random live peers to which each node pushes an update.
FANOUT_DEFAULT: Final = 4
#: The number of ring neighbors. In each pair of neighbors, one sends the update to the other.
NEIGHBOR_COUNT: Final = 4
#: The delay before neighbors are notified. By then, random pushes have reached most of them.
NEIGHBOR_DELAY_SECONDS: Final = 0.05
#: The time after a push during which further updates are batched into the next message.
BATCH_SECONDS: Final = 0.02
#: If more endpoints than this were just updated or await a probe, this node is catching up and forwards no changes.
RUMOURS_PER_MESSAGE_MAX: Final = 8
#: The rate limit for pushes, which cost about 1 ms of CPU each. Urgent rumours may exceed it by one burst.
PUSHES_PER_SECOND_MAX: Final = 100.0
#: The burst size and rate for forwarding changes that are not urgent. Each such rumour costs every node six messages,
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

Update = str | Suspicion | UserEvent | Query
"""The subject of a rumour: an endpoint whose application states changed, a suspicion, a user event or a query."""


@dataclass(slots=True)
class _Rumour:
    """The dissemination state of one update."""

    from_version: int = 0
    """The base version of the delta. Only application states with a higher version are sent."""
    hops: int = 1
    is_urgent: bool = False
    due: float = 0.0
    """The time at which the ring neighbors are notified."""
    known_by: set[str] = field(default_factory=set)
    """The peers that already have the rumour, because they sent it to this node or received it from this node."""


class Rumours:
    """Queues and batches outgoing rumours. The caller must call ``send`` again at the monotonic time ``due``."""

    def __init__(
        self,
        state: ClusterState,
        rng: Random,
        *,
        fanout: int = FANOUT_DEFAULT,
        quiet_keys: Iterable[str] = (),
    ) -> None:
        self.due = math.inf
        self.dropped_count = 0
        """The number of updates that were not pushed because of a limit. The engine reads and resets it."""
        self._state = state
        self._rng = rng
        self._fanout = fanout or FANOUT_DEFAULT
        self._pushes_states = fanout > 0
        """Whether state changes are pushed. User events are always pushed, because digests do not carry them."""
        self._quiet_keys = QUIET_KEYS | set(quiet_keys)
        # A rumour is first queued for random peers, and then waits to be sent to the ring neighbors.
        self._queue: dict[Update, _Rumour] = {}
        self._user_event_queue: dict[Update, _Rumour] = {}
        self._neighbor_queue: dict[Update, _Rumour] = {}
        self._next_message_at = 0.0
        self._push_budget = _TokenBucket(PUSHES_PER_SECOND_MAX, PUSHES_PER_SECOND_MAX)
        self._non_urgent_budget = _TokenBucket(NON_URGENT_BURST_MAX, NON_URGENT_RUMOURS_PER_SECOND_MAX)

    # -- queueing ----------------------------------------------------------------------------------------------------

    def queue_changes(self, events: Iterable[Event], *, source: str, hops: int) -> None:
        """Queue rumours for the changes in ``events``, which came from the peer ``source``.

        ``hops`` is 0 unless the changes arrived as a rumour.
        """
        rumours: dict[str, _Rumour] = {}
        for event in events:
            from_version, is_urgent = 0, True
            match event:
                case StateChanged(endpoint, old, _, keys):
                    # An urgent key is only accepted without a gap, so send the full state with it.
                    is_urgent = not URGENT_KEYS.isdisjoint(keys)
                    from_version = 0 if is_urgent else old.states_version
                    is_local_change = endpoint == self._state.endpoint and not self._quiet_keys.issuperset(keys)
                    if not is_urgent and not ((hops or is_local_change) and self._acquire_non_urgent_token()):
                        continue
                case (
                    EndpointJoined(endpoint)
                    | EndpointRestarted(endpoint)
                    | EndpointReplaced(endpoint)
                    | EndpointLeft(endpoint)
                    | EndpointRemoved(endpoint)
                ):
                    pass
                case _:
                    continue
            rumour = rumours.setdefault(endpoint, _Rumour(from_version))
            rumour.from_version = min(rumour.from_version, from_version)
            rumour.is_urgent |= is_urgent
        if len(rumours) + np.count_nonzero(self._state.table.needs_probe) <= RUMOURS_PER_MESSAGE_MAX:
            for endpoint, rumour in rumours.items():
                self._enqueue(endpoint, rumour, source, hops)

    def _acquire_non_urgent_token(self) -> bool:
        has_token = self._non_urgent_budget.refill(self._state.now.monotonic) >= 1
        self._non_urgent_budget.spend(int(has_token))
        self.dropped_count += not has_token
        return has_token

    def queue_suspicions(self, suspicions: Iterable[Suspicion], *, source: str = "", hops: int = 0) -> None:
        """Queue suspicions for dissemination to all nodes."""
        for suspicion in suspicions:
            self._enqueue(suspicion, _Rumour(is_urgent=True), source, hops)

    def queue_local_heartbeat(self) -> None:
        """Queue the local heartbeat for dissemination, to refute a suspicion about this node."""
        version = int(self._state.table.states_version[self._state.local_slot])
        self._enqueue(self._state.endpoint, _Rumour(version, is_urgent=True), "", 0)

    def queue_user_event(self, event: UserEvent | Query, *, source: str = "", hops: int = 0) -> None:
        """Queue a user event or query for dissemination to all nodes."""
        self._enqueue(event, _Rumour(), source, hops)

    @property
    def has_room(self) -> bool:
        """Whether the queue has room for another user event from the local application."""
        return len(self._user_event_queue) < USER_EVENT_BACKPRESSURE_THRESHOLD

    def _enqueue(self, update: Update, rumour: _Rumour, source: str, hops: int) -> None:
        is_user_event = isinstance(update, UserEvent | Query)
        if hops >= HOPS_MAX or not (is_user_event or self._pushes_states):
            return
        queue = self._user_event_queue if is_user_event else self._queue
        previous = queue.get(update)
        if previous is None and len(queue) >= (QUEUED_USER_EVENTS_MAX if is_user_event else QUEUED_RUMOURS_MAX):
            self.dropped_count += 1
            return
        previous = previous or self._neighbor_queue.pop(update, None)
        if previous is not None:
            rumour.from_version = min(rumour.from_version, previous.from_version)
            rumour.is_urgent |= previous.is_urgent
        rumour.hops = hops + 1
        rumour.known_by.add(source)
        queue[update] = rumour
        self.due = min(self.due, self._next_message_at)

    def record_duplicate(self, message: GossipDigestAck2) -> None:
        """Record that the sender of ``message`` already has the rumours in it, so that they are not sent back."""
        if self._neighbor_queue:
            states = [state.endpoint for state in message.states]
            for update in (*states, *message.suspicions, *message.user_events):
                if update in self._neighbor_queue:
                    self._neighbor_queue[update].known_by.add(message.sender.endpoint)

    # -- sending -----------------------------------------------------------------------------------------------------

    def send(self) -> list[Effect]:
        """Return ``Send`` effects for the rumours that are due, within the rate limit."""
        now = self._state.now.monotonic
        messages: list[tuple[str, GossipDigestAck2]] = []
        is_urgent = any(rumour.is_urgent for rumour in self._queue.values())
        if self._push_budget.refill(now) < (-PUSHES_PER_SECOND_MAX if is_urgent else self._fanout):
            self._next_message_at = now + self._fanout / PUSHES_PER_SECOND_MAX
        elif now >= self._next_message_at - TIMER_TOLERANCE_SECONDS:
            messages += self._push_to_neighbors()
            messages += self._push_to_random_peers()
        self._push_budget.spend(len(messages))
        self._schedule()
        return [Send(peer, message) for peer, message in messages]

    def flush(self) -> list[Effect]:
        """Return ``Send`` effects for the queued states of peers, whose only relay may be this stopping node."""
        rumours: dict[Update, _Rumour] = {
            update: rumour
            for update, rumour in self._queue.items()
            if isinstance(update, str) and update != self._state.endpoint
        }
        if not rumours:
            return []
        known_by = set.intersection(*(rumour.known_by for rumour in rumours.values()))
        peers = [peer for peer in self._find_neighbors() if peer not in known_by]
        return [Send(peer, self._build_message(rumours)) for peer in peers]

    def _schedule(self) -> None:
        due_times = [self._next_message_at] if self._queue or self._user_event_queue else []
        if self._neighbor_queue:
            due_times.append(max(self._next_message_at, min(rumour.due for rumour in self._neighbor_queue.values())))
        self.due = min(due_times, default=math.inf)

    def _push_to_random_peers(self) -> list[tuple[str, GossipDigestAck2]]:
        rumours, self._queue = self._queue, {}
        for event in list(islice(self._user_event_queue, QUEUED_RUMOURS_MAX - len(rumours))):
            rumours[event] = self._user_event_queue.pop(event)
        if not rumours:
            return []
        known_by = set.intersection(*(rumour.known_by for rumour in rumours.values()))
        if len(rumours) == 1:
            known_by |= {endpoint for endpoint in rumours if isinstance(endpoint, str)}
        live_slots = self._state.live_slots().tolist()
        candidates = [
            self._state.table.get_endpoint(slot)
            for slot in self._rng.sample(live_slots, min(len(live_slots), self._fanout + 2))
        ]
        peers = [peer for peer in candidates if peer not in known_by][: self._fanout]
        now = self._state.now.monotonic
        # Use one deadline, so that rumours that were batched together also reach the neighbors in one message.
        due = now + NEIGHBOR_DELAY_SECONDS * (0.5 + self._rng.random())
        for rumour in rumours.values():
            rumour.known_by.update(peers)
            rumour.due = due
        self._neighbor_queue.update(rumours)
        self._next_message_at = now + BATCH_SECONDS
        message = self._build_message(rumours)
        return [(peer, message) for peer in peers]

    def _push_to_neighbors(self) -> list[tuple[str, GossipDigestAck2]]:
        """Build messages for the ring neighbors that may have missed recently pushed rumours."""
        now = self._state.now.monotonic
        due_rumours = (
            (update, rumour)
            for update, rumour in self._neighbor_queue.items()
            if rumour.due <= now + TIMER_TOLERANCE_SECONDS
        )
        due = dict(islice(due_rumours, QUEUED_RUMOURS_MAX))
        for update in due:
            del self._neighbor_queue[update]
        messages = []
        for neighbor in self._find_neighbors() if due else ():
            unsent_rumours = {
                update: rumour for update, rumour in due.items() if neighbor not in {update, *rumour.known_by}
            }
            if unsent_rumours:
                messages.append((neighbor, self._build_message(unsent_rumours)))
        return messages

    def _build_message(self, rumours: dict[Update, _Rumour]) -> GossipDigestAck2:
        table = self._state.table
        requests = [
            (table.find_slot(endpoint), item.from_version)
            for endpoint, item in rumours.items()
            if isinstance(endpoint, str)
        ]
        # The engine cuts the message down to the budget of each receiver.
        states = tuple(table.build_state(slot, version) for slot, version in requests if slot is not None)
        return GossipDigestAck2(
            self._state.sender,
            states,
            # Use the minimum, or else the hop counts of rumours that are batched together would accumulate.
            hops=min(rumour.hops for rumour in rumours.values()),
            suspicions=tuple(item for item in rumours if isinstance(item, Suspicion)),
            user_events=tuple(item for item in rumours if isinstance(item, UserEvent | Query)),
        )

    def _find_neighbors(self) -> list[str]:
        table, live_slots = self._state.table, self._state.live_slots()
        return [
            table.get_endpoint(slot)
            for slot in table.find_neighbors(self._state.local_slot, live_slots, NEIGHBOR_COUNT).tolist()
        ]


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
