"""Rumours: news is told at once, not with the next round, and passed on by everybody who did not know it.

A node that learns something tells it to four random live peers. That reaches nearly everybody within a few message
delays. A moment later it tells those of its neighbours that have not told it themselves, so that nobody is left out by
chance. (The neighbours are next to each other when endpoints are ordered by their hash.) Digests bring the rest.

A change of STATUS and the like is always passed on. Of all other values the owner decides by the key, and everybody
else passes on what came as a rumour. Many news in one message mean that this node is catching up; they are not passed
on.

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

#: Live peers that each node tells news.
FANOUT_DEFAULT: Final = 4
#: One of each pair of neighbours tells the other.
NEIGHBOURS: Final = 4
#: By then random messages have reached nearly everybody, and most neighbours need not be told.
NEIGHBOUR_DELAY_SECONDS: Final = 0.05
#: News that comes so soon after a message goes into the next one together.
GATHER_SECONDS: Final = 0.02
#: More endpoints than this in one event, or not reached yet: this node is catching up.
RUMOURS_PER_MESSAGE_MAX: Final = 8
#: Messages per second, at about 1 ms CPU each. Changes of status may exceed it once.
PUSHES_PER_SECOND_MAX: Final = 100.0
#: Changes of other values that a node passes on: so many at once, then so many per second. Each costs every node six
#: messages; digests bring it for a tenth of that within some seconds.
ORDINARY_MAX: Final = 20.0
ORDINARY_PER_SECOND: Final = 1.0
#: News in one message, and news that waits for one. What is over is left to the digests.
WAITING_MAX: Final = 256
#: User events that wait: one of every node of a large cluster at once. What is over is lost.
USER_EVENTS_WAITING_MAX: Final = 1024
#: While so many wait, the application has to wait, too, so that there is room for the events of others.
USER_EVENTS_BEGUN_MAX: Final = 64
#: Clocks are floating-point numbers: a timer may come so much too early.
CLOCK_SECONDS: Final = 1e-6
#: Changes of these are always told at once, changes of the others never.
URGENT_KEYS: Final = frozenset(
    {ApplicationState.STATUS, ApplicationState.REMOVED_BY, ApplicationState.REPLACES, ApplicationState.HEALTH}
)
QUIET_KEYS: Final = frozenset({ApplicationState.LOAD})

News = str | Suspicion | UserEvent | Query
"""An endpoint (its application states have changed), a suspicion, or what an application sends."""


@dataclass(slots=True)
class _Rumour:
    """One piece of news on its way."""

    from_version: int = 0
    """Of an endpoint: application states above this version are news."""
    hops: int = 1
    urgent: bool = False
    due: float = 0.0
    """When the neighbours are told."""
    known_by: set[str] = field(default_factory=set)
    """Peers that told it, or were told."""


class Rumours:
    """Decides what is told to whom. ``due``: when ``send`` has to be called next."""

    def __init__(
        self,
        state: ClusterState,
        rng: Random,
        *,
        fanout: int = FANOUT_DEFAULT,
        quiet_keys: Iterable[str] = (),
    ) -> None:
        self.due = math.inf
        self.dropped = 0
        """News that was left to the digests for want of room. The engine takes and clears it."""
        self._state = state
        self._rng = rng
        self._fanout = fanout or FANOUT_DEFAULT
        self._tells_states = fanout > 0
        """User events are told even so: they have no other way."""
        self._quiet_keys = QUIET_KEYS | set(quiet_keys)
        # In the order of a rumour's life: it is told to random peers, then to neighbours.
        self._waiting: dict[News, _Rumour] = {}
        self._waiting_user_events: dict[News, _Rumour] = {}
        self._told: dict[News, _Rumour] = {}
        self._next_message_at = 0.0
        self._messages = _Budget(PUSHES_PER_SECOND_MAX, PUSHES_PER_SECOND_MAX)
        self._ordinary = _Budget(ORDINARY_MAX, ORDINARY_PER_SECOND)

    # -- news --------------------------------------------------------------------------------------------------------

    def learn(self, events: Iterable[Event], *, told_by: str, hops: int) -> None:
        """Pass on what ``events`` tell. ``hops``: of the message that brought it; 0: it was no rumour."""
        news: dict[str, _Rumour] = {}
        for event in events:
            from_version, urgent = 0, True
            match event:
                case StateChanged(endpoint, old, _, keys):
                    # A new STATUS comes with all that was said before: it only counts without a gap.
                    from_version = 0 if ApplicationState.STATUS in keys else old.states_version
                    urgent = not URGENT_KEYS.isdisjoint(keys)
                    own = endpoint == self._state.endpoint and not self._quiet_keys.issuperset(keys)
                    if not urgent and not ((hops or own) and self._affords_ordinary()):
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
            rumour = news.setdefault(endpoint, _Rumour(from_version))
            rumour.from_version = min(rumour.from_version, from_version)
            rumour.urgent |= urgent
        if len(news) + np.count_nonzero(self._state.table.echo_wanted) <= RUMOURS_PER_MESSAGE_MAX:
            for endpoint, rumour in news.items():
                self._add(endpoint, rumour, told_by, hops)

    def _affords_ordinary(self) -> bool:
        affords = self._ordinary.left(self._state.now.monotonic) >= 1
        self._ordinary.spend(int(affords))
        self.dropped += not affords
        return affords

    def tell_suspicions(self, suspicions: Iterable[Suspicion], *, told_by: str = "", hops: int = 0) -> None:
        """Tell everybody who is suspected."""
        for suspicion in suspicions:
            self._add(suspicion, _Rumour(urgent=True), told_by, hops)

    def tell_own_heartbeat(self) -> None:
        """Tell everybody that this node is alive."""
        version = int(self._state.table.states_version[self._state.local_row])
        self._add(self._state.endpoint, _Rumour(version, urgent=True), "", 0)

    def tell_user_event(self, event: UserEvent | Query, *, told_by: str = "", hops: int = 0) -> None:
        """Tell everybody what an application sends."""
        self._add(event, _Rumour(), told_by, hops)

    @property
    def has_room(self) -> bool:
        """Whether the application may send one more user event."""
        return len(self._waiting_user_events) < USER_EVENTS_BEGUN_MAX

    def _add(self, news: News, rumour: _Rumour, told_by: str, hops: int) -> None:
        is_user_event = isinstance(news, UserEvent | Query)
        if hops >= HOPS_MAX or not (is_user_event or self._tells_states):
            return
        waiting = self._waiting_user_events if is_user_event else self._waiting
        before = waiting.get(news)
        if before is None and len(waiting) >= (USER_EVENTS_WAITING_MAX if is_user_event else WAITING_MAX):
            self.dropped += 1
            return
        before = before or self._told.pop(news, None)
        if before is not None:
            rumour.from_version = min(rumour.from_version, before.from_version)
            rumour.urgent |= before.urgent
        rumour.hops = hops + 1
        rumour.known_by.add(told_by)
        waiting[news] = rumour
        self.due = min(self.due, self._next_message_at)

    def heard_again(self, message: GossipDigestAck2) -> None:
        """The sender of a rumour need not be told what it says."""
        if self._told:
            states = [state.endpoint for state in message.states]
            for news in (*states, *message.suspicions, *message.user_events):
                if news in self._told:
                    self._told[news].known_by.add(message.sender.endpoint)

    # -- messages ----------------------------------------------------------------------------------------------------

    def send(self) -> list[Effect]:
        """The messages that are due."""
        now = self._state.now.monotonic
        messages: list[tuple[str, GossipDigestAck2]] = []
        urgent = any(rumour.urgent for rumour in self._waiting.values())
        if self._messages.left(now) < (-PUSHES_PER_SECOND_MAX if urgent else self._fanout):
            self._next_message_at = now + self._fanout / PUSHES_PER_SECOND_MAX
        elif now >= self._next_message_at - CLOCK_SECONDS:
            messages += self._tell_neighbours()
            messages += self._tell_random_peers()
        self._messages.spend(len(messages))
        self._schedule()
        return [Send(peer, message) for peer, message in messages]

    def _schedule(self) -> None:
        times = [self._next_message_at] if self._waiting or self._waiting_user_events else []
        if self._told:
            times.append(max(self._next_message_at, min(rumour.due for rumour in self._told.values())))
        self.due = min(times, default=math.inf)

    def _tell_random_peers(self) -> list[tuple[str, GossipDigestAck2]]:
        news, self._waiting = self._waiting, {}
        for event in list(islice(self._waiting_user_events, WAITING_MAX - len(news))):
            news[event] = self._waiting_user_events.pop(event)
        if not news:
            return []
        known_by = set.intersection(*(rumour.known_by for rumour in news.values()))
        if len(news) == 1:
            known_by |= {endpoint for endpoint in news if isinstance(endpoint, str)}
        live = self._state.live_rows().tolist()
        names = [self._state.table.endpoint(row) for row in self._rng.sample(live, min(len(live), self._fanout + 2))]
        peers = [name for name in names if name not in known_by][: self._fanout]
        now = self._state.now.monotonic
        # The same for all: what has travelled together goes to the neighbours in one message, too.
        due = now + NEIGHBOUR_DELAY_SECONDS * (0.5 + self._rng.random())
        for rumour in news.values():
            rumour.known_by.update(peers)
            rumour.due = due
        self._told.update(news)
        self._next_message_at = now + GATHER_SECONDS
        message = self._message(news)
        return [(peer, message) for peer in peers]

    def _tell_neighbours(self) -> list[tuple[str, GossipDigestAck2]]:
        """Tell neighbours what random peers were told a moment ago, unless they know it."""
        now = self._state.now.monotonic
        ripe = ((news, rumour) for news, rumour in self._told.items() if rumour.due <= now + CLOCK_SECONDS)
        due = dict(islice(ripe, WAITING_MAX))
        for news in due:
            del self._told[news]
        messages = []
        for neighbour in self._neighbours() if due else ():
            unknown = {news: rumour for news, rumour in due.items() if neighbour not in {news, *rumour.known_by}}
            if unknown:
                messages.append((neighbour, self._message(unknown)))
        return messages

    def _message(self, news: dict[News, _Rumour]) -> GossipDigestAck2:
        table = self._state.table
        rows = [
            (table.row(endpoint), item.from_version) for endpoint, item in news.items() if isinstance(endpoint, str)
        ]
        states, _ = table.endpoint_states([(row, version) for row, version in rows if row is not None])
        return GossipDigestAck2(
            self._state.sender,
            states,
            # The least: else the hops of news that travels together would add up.
            hops=min(rumour.hops for rumour in news.values()),
            suspicions=tuple(item for item in news if isinstance(item, Suspicion)),
            user_events=tuple(item for item in news if isinstance(item, UserEvent | Query)),
        )

    def _neighbours(self) -> list[str]:
        table, live = self._state.table, self._state.live_rows()
        return [table.endpoint(row) for row in table.neighbours(self._state.local_row, live, NEIGHBOURS).tolist()]


class _Budget:
    """An amount that grows by ``per_second`` up to ``most``."""

    def __init__(self, most: float, per_second: float) -> None:
        self._most = self._left = most
        self._per_second = per_second
        self._counted_at = 0.0

    def left(self, now: float) -> float:
        self._left = min(self._most, self._left + (now - self._counted_at) * self._per_second)
        self._counted_at = now
        return self._left

    def spend(self, amount: int) -> None:
        self._left -= amount
