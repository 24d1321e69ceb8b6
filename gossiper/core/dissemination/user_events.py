"""User events and queries: what applications tell all nodes, and ask them.

A user event travels as a rumour and in no digest: a node that is cut off misses it. A query does, too; answers go
straight to the node that asks, and are repeated until it has taken them or the time is over. Queries for an opinion,
and for the view of a node (``VIEW_QUERY``), are answered by the gossiper itself.

Rules:

1. No node takes a user event twice. For each origin the last ``WINDOW`` Lamport times are remembered, and older ones
   are dropped, as in RFC 4303, section 3.4.3.
2. The Lamport time of a new event is greater than that of all that this node has heard of (Lamport, 1978).
3. A node answers a query at most once, and only members are answered.
4. Everything has a limit: origins that are remembered, queries that are open.

Source: Serf's user events and queries.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

from gossiper.core.application_states import is_key
from gossiper.core.dissemination.peer_views import VIEW_QUERY, encode_view
from gossiper.core.dissemination.rumours import CLOCK_SECONDS, Rumours
from gossiper.core.effects import Answered, AnswerQuery, AskAll, Broadcast, Effect, Notify, QueryOver, Send
from gossiper.core.liveness.monitors import Monitors
from gossiper.core.messages import GossipDigestAck2, Opinion, Query, QueryAnswer, UserEvent
from gossiper.core.state import ClusterState
from gossiper.errors import PublishError
from gossiper.limits import (
    GENERATION_AHEAD_SECONDS_MAX,
    KEY_BYTES_MAX,
    LAMPORT_LEAD_MAX,
    QUERY_ENDPOINTS_MAX,
    QUERY_TIMEOUT_MS_MAX,
    USER_EVENT_NAME_BYTES_MAX,
    USER_EVENT_PAYLOAD_BYTES_MAX,
)

#: More than are on their way at once.
WINDOW: Final = 1024
#: Nodes whose user events are remembered; 5 MB.
ORIGINS_MAX: Final = 16_384
#: Queries that wait for an answer from here; more are ignored.
OPEN_MAX: Final = 1024
#: Answers per second that one node should get, at about 1 ms CPU each. In large clusters they are spread over time ...
ANSWERS_PER_SECOND: Final = 500.0
#: ... but over half of the time there is at most.
SPREAD_SHARE: Final = 0.5
#: An answer that was not taken is sent again after so long.
REPEAT_SECONDS: Final = 0.25


@dataclass(slots=True)
class _Asked:
    """A query of this node."""

    ticket: int
    generation: int
    deadline: float
    silent: set[str]
    """Who was asked and has not answered."""
    answered: set[str] = field(default_factory=set)


@dataclass(slots=True)
class _Open:
    """A query that this node may answer."""

    deadline: float
    answer: QueryAnswer | None = None
    due: float = math.inf
    """When the answer is sent; infinite: it is on its way, or there is none."""


class UserEvents:
    """This node's part in user events and queries. ``due``: when ``step`` has to be called next."""

    def __init__(self, state: ClusterState, rumours: Rumours, rng: Random, monitors: Monitors) -> None:
        self.due = math.inf
        self.lamport_time = 0
        """The greatest that this node has heard of."""
        self._state = state
        self._rumours = rumours
        self._rng = rng
        self._monitors = monitors
        self._heard: dict[str, tuple[int, int, int]] = {}
        """By origin: its generation, its newest Lamport time, and a bit for each time before that was heard."""
        self._asked: dict[int, _Asked] = {}
        """By Lamport time."""
        self._open: dict[tuple[str, int, int], _Open] = {}
        """By origin, generation and Lamport time."""

    @property
    def has_room(self) -> bool:
        """Whether another user event can be sent now."""
        return self._rumours.has_room

    # -- user events -------------------------------------------------------------------------------------------------

    def operate(self, event: Broadcast | AskAll | AnswerQuery) -> list[Effect]:
        """Do what the application wants.

        Raises:
            PublishError: a name, a payload or a filter is not acceptable; nothing was sent.
        """
        if isinstance(event, AnswerQuery):
            check_payload(event.payload)
            return self._answer(event.query, event.payload)
        user_event = event.user_event if isinstance(event, Broadcast) else event.query
        check(user_event)
        self.lamport_time += 1
        sent = replace(user_event, generation=self._state.sender.generation, lamport_time=self.lamport_time)
        self._rumours.tell_user_event(sent)
        if isinstance(event, AskAll) and isinstance(sent, Query):
            self._ask(sent, event.ticket)
        return self._deliver(sent)

    def take(self, message: GossipDigestAck2) -> list[Effect]:
        """Take new user events and answers from a message, and pass the events on."""
        effects: list[Effect] = []
        for event in message.user_events:
            if event.lamport_time > self.lamport_time + LAMPORT_LEAD_MAX:
                self._state.rejected["invalid_lamport_time"] += 1
            elif event.generation > self._state.latest_wall + GENERATION_AHEAD_SECONDS_MAX:
                self._state.rejected["invalid_generation"] += 1
            elif event.endpoint != self._state.endpoint and self._is_new(event):
                self.lamport_time = max(self.lamport_time, event.lamport_time)
                self._rumours.tell_user_event(event, told_by=message.sender.endpoint, hops=message.hops)
                effects += self._deliver(event)
        for answer in message.answers:
            effects += self._take_answer(answer)
        return effects

    def _is_new(self, event: UserEvent | Query) -> bool:
        """Whether an event is heard for the first time; remembers it."""
        generation, newest, bits = self._heard.get(event.endpoint, (0, 0, 0))
        if event.generation > generation:
            generation, newest, bits = event.generation, event.lamport_time, 0
        behind = newest - event.lamport_time
        if event.generation < generation or behind >= WINDOW or (behind >= 0 and bits >> behind & 1):
            return False
        if behind < 0:
            newest, bits, behind = event.lamport_time, bits << min(-behind, WINDOW), 0
        self._heard.pop(event.endpoint, None)  # so that those heard last come last
        self._heard[event.endpoint] = (generation, newest, (bits | 1 << behind) & ((1 << WINDOW) - 1))
        if len(self._heard) > ORIGINS_MAX:
            del self._heard[next(iter(self._heard))]
        return True

    def _deliver(self, event: UserEvent | Query) -> list[Effect]:
        if isinstance(event, Query) and not self._open_query(event):
            return []
        return [Notify(event)]

    # -- asking ------------------------------------------------------------------------------------------------------

    def _ask(self, query: Query, ticket: int) -> None:
        """Remember who is asked: live nodes that match, and with ``endpoints`` those in whatever state."""
        rows = [self._state.local_row, *self._state.live_rows().tolist()]
        asked = {self._state.table.endpoint(row) for row in rows if self._is_asked(query, row)}
        if query.where is None:
            asked.update(query.endpoints)
        if _asks_gossiper(query):
            asked -= {self._state.endpoint, query.opinion_of}
        now = self._state.now.monotonic
        deadline = now + query.timeout_ms / 1000 if asked else now
        self._asked[query.lamport_time] = _Asked(ticket, query.generation, deadline, asked)
        self._schedule()

    def _take_answer(self, answer: QueryAnswer) -> list[Effect]:
        asked = self._asked.get(answer.lamport_time)
        known = self._state.table.row(answer.peer) is not None
        if asked is None or asked.generation != answer.generation or answer.peer in asked.answered or not known:
            return []
        asked.answered.add(answer.peer)
        asked.silent.discard(answer.peer)
        effects: list[Effect] = [Answered(asked.ticket, answer)]
        return effects if asked.silent else [*effects, self._end(answer.lamport_time)]

    def _end(self, lamport_time: int) -> QueryOver:
        asked = self._asked.pop(lamport_time)
        return QueryOver(asked.ticket, tuple(sorted(asked.silent)))

    def _is_asked(self, query: Query, row: int) -> bool:
        if query.endpoints and self._state.table.endpoint(row) not in query.endpoints:
            return False
        return query.where is None or self._state.view(row).get(query.where[0]) == query.where[1]

    # -- answering ---------------------------------------------------------------------------------------------------

    def _open_query(self, query: Query) -> bool:
        """A query has come. Whether the application is asked."""
        now = self._state.now.monotonic
        if not self._is_asked(query, self._state.local_row):
            return False
        if len(self._open) >= OPEN_MAX:
            self._open = {key: query for key, query in self._open.items() if query.deadline > now}
        if len(self._open) >= OPEN_MAX:
            return False
        self._open[_key(query)] = _Open(now + query.timeout_ms / 1000)
        if _asks_gossiper(query) and query.endpoint != self._state.endpoint:
            if query.opinion_of:
                self._answer(query, b"", self._monitors.opinion(query.opinion_of))
            else:
                self._answer(query, encode_view(self._monitors.not_alive()))
        return not _asks_gossiper(query)

    def is_open(self, query: Query, now: float) -> bool:
        """Whether an answer to ``query`` from here still counts."""
        waiting = self._open.get(_key(query))
        return waiting is not None and waiting.answer is None and now < waiting.deadline

    def _answer(self, query: Query, payload: bytes, opinion: Opinion | None = None) -> list[Effect]:
        now = self._state.now.monotonic
        if not self.is_open(query, now):
            return []
        answer = QueryAnswer(self._state.endpoint, payload, query.generation, query.lamport_time, opinion)
        waiting = self._open[_key(query)]
        waiting.answer = answer
        if query.endpoint == self._state.endpoint:
            return self._take_answer(answer)
        spread_seconds = min(len(self._state.live_rows()) / ANSWERS_PER_SECOND, SPREAD_SHARE * (waiting.deadline - now))
        waiting.due = now + self._rng.random() * spread_seconds
        self._schedule()
        return []

    def failed(self, peer: str, message: GossipDigestAck2) -> None:
        """``peer`` has not taken the answers in a message."""
        for answer in message.answers:
            waiting = self._open.get((peer, answer.generation, answer.lamport_time))
            if waiting is not None:
                waiting.due = self._state.now.monotonic + REPEAT_SECONDS
                self._schedule()

    # -- time --------------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Send the answers that are due, and end the queries whose time is over."""
        now = self._state.now.monotonic + CLOCK_SECONDS
        effects: list[Effect] = []
        for (peer, _, _), waiting in self._open.items():
            if waiting.answer is None or waiting.due > now:
                continue
            waiting.due = math.inf
            if self._state.table.row(peer) is not None:
                effects.append(Send(peer, GossipDigestAck2(self._state.sender, (), answers=(waiting.answer,))))
            elif now < waiting.deadline:
                waiting.due = now + REPEAT_SECONDS  # a node that has just joined will be known soon
        effects += [self._end(time) for time, asked in list(self._asked.items()) if asked.deadline <= now]
        self._schedule()
        return effects

    def close(self) -> list[Effect]:
        """Gossip ends here: end all queries."""
        self._open.clear()
        effects: list[Effect] = [self._end(time) for time in list(self._asked)]
        self._schedule()
        return effects

    def _schedule(self) -> None:
        answers = (waiting.due for waiting in self._open.values() if waiting.due < waiting.deadline)
        self.due = min((*answers, *(asked.deadline for asked in self._asked.values())), default=math.inf)


def _asks_gossiper(query: Query) -> bool:
    """Whether a query is not for the application."""
    return bool(query.opinion_of) or query.name == VIEW_QUERY


def _key(query: Query) -> tuple[str, int, int]:
    return query.endpoint, query.generation, query.lamport_time


def check(event: UserEvent | Query) -> None:
    """Check that peers will accept an event.

    Raises:
        PublishError: they will not.
    """
    opinion_of = event.opinion_of if isinstance(event, Query) else ""
    name_bytes = len(event.name.encode())
    if not (opinion_of or 0 < name_bytes <= USER_EVENT_NAME_BYTES_MAX):
        raise PublishError(f"the name has {name_bytes} bytes; it must have 1 to {USER_EVENT_NAME_BYTES_MAX}")
    check_payload(event.payload)
    if isinstance(event, Query):
        if not 0 < event.timeout_ms <= QUERY_TIMEOUT_MS_MAX:
            raise PublishError(
                f"a query takes up to {QUERY_TIMEOUT_MS_MAX / 1000:g} s, not {event.timeout_ms / 1000:g}"
            )
        if len(event.endpoints) > QUERY_ENDPOINTS_MAX:
            raise PublishError(f"{len(event.endpoints)} endpoints; a query names at most {QUERY_ENDPOINTS_MAX}")
        key, value = event.where or ("STATUS", "")
        if not is_key(key) or len(key.encode()) > KEY_BYTES_MAX:
            raise PublishError(f"{key!r} is no key of an application state")
        if len(value.encode()) > USER_EVENT_PAYLOAD_BYTES_MAX:
            raise PublishError(f"a value to ask for has at most {USER_EVENT_PAYLOAD_BYTES_MAX} bytes")


def check_payload(payload: bytes) -> None:
    """Check the payload of a user event, a query or an answer.

    Raises:
        PublishError: it is not acceptable.
    """
    if not isinstance(payload, bytes):
        raise PublishError(f"the payload must be bytes, not {type(payload).__name__}")
    if len(payload) > USER_EVENT_PAYLOAD_BYTES_MAX:
        raise PublishError(f"the payload has {len(payload)} bytes; at most {USER_EVENT_PAYLOAD_BYTES_MAX} are allowed")
