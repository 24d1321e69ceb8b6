"""User events and queries, which applications broadcast to the cluster.

Both spread as rumours, which ``handover`` repeats if needed. They never appear in digests, so a partitioned node misses
them. Responses go directly to the node that sent the query, and are retried until it accepts them or the query times
out. The gossiper itself responds to queries for an opinion and for a peer view (``VIEW_QUERY_NAME``).

These invariants hold:

1. No node accepts a user event twice while it runs (see ``replay``).
2. The Lamport time of a new event is higher than that of every event this node has seen (Lamport, 1978), except
   for times that no clock can have reached by counting.
3. A node responds to a query at most once, and only if the sender is a known endpoint.
4. Memory is bounded: both the remembered origins and the open queries have a limit.
5. With signatures, an event changes nothing until its origin's signature is verified. Responses and acknowledgments are
   never relayed, so their connection authenticates them.

Source: Serf's user events and queries.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Final

from gossiper.core.dissemination.handover import ABSENT_REASONS, Handover
from gossiper.core.dissemination.peer_views import VIEW_QUERY_NAME, encode_view
from gossiper.core.dissemination.recipients import Recipients
from gossiper.core.dissemination.replay import ReplayWindows
from gossiper.core.dissemination.rumours import TIMER_TOLERANCE_SECONDS, Rumours
from gossiper.core.effects import (
    Broadcast,
    Effect,
    Notify,
    QueryFinished,
    QueryRequested,
    QueryResponseRequested,
    ResponseReceived,
    Send,
)
from gossiper.core.events import matches
from gossiper.core.liveness.monitors import Monitors
from gossiper.core.liveness.opinions import build_opinion, find_non_live_members
from gossiper.core.messages import EventVerification, Opinion, Query, QueryAnswer, QueryResponse, Rumour, UserEvent
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode
from gossiper.errors import PublishError
from gossiper.limits import (
    GENERATION_AHEAD_SECONDS_MAX,
    HOPS_MAX,
    LAMPORT_TIMES_PER_SECOND_MAX,
    QUERY_ENDPOINTS_MAX,
    QUERY_TIMEOUT_MS_MAX,
    QUERY_WHERE_KEYS_MAX,
    USER_EVENT_LIFETIME_SECONDS,
    USER_EVENT_NAME_BYTES_MAX,
    USER_EVENT_PAYLOAD_BYTES_MAX,
)

#: The maximum number of incoming queries that await a response. Further queries are ignored.
INCOMING_QUERIES_MAX: Final = 1024
#: The target rate of responses to one node, at about 1 ms of CPU each. Large clusters spread their responses over time.
RESPONSES_PER_SECOND: Final = 500.0
#: The largest fraction of the remaining timeout over which responses are spread.
RESPONSE_SPREAD_FRACTION_MAX: Final = 0.5
#: The delay before a response that could not be delivered is sent again.
RETRY_SECONDS: Final = 0.25


@dataclass(slots=True)
class _OutgoingQuery:
    """A query sent by this node that is still awaiting responses."""

    ticket: int
    query: Query
    deadline: float
    pending_peers: set[str]
    """The targets that have not responded yet."""
    presumed_peers: set[str]
    """The pending peers that were not marked alive. They may turn out to be down, or not to match the query."""
    responders: set[str] = field(default_factory=set)


@dataclass(slots=True)
class _IncomingQuery:
    """A query that this node received and may respond to."""

    deadline: float
    answer: QueryAnswer | None = None
    due: float = math.inf
    """The time at which to send the response, or infinity if no response is waiting to be sent."""
    is_owed: bool = False
    """Whether the application has responded, and the sender of the query has not acknowledged the response."""


class UserEvents:
    """Handles user events and queries. The caller must call ``step`` again at the monotonic time ``due``."""

    def __init__(
        self,
        state: ClusterState,
        rumours: Rumours,
        rng: Random,
        monitors: Monitors,
        *,
        recipients: Recipients,
        handover: Handover,
    ) -> None:
        self.due = math.inf
        self.lamport_time = 0
        """The highest Lamport time that this node has seen."""
        self.last_rejection = ""
        """The origin and the error of the last event that was rejected as forged or expired. The engine resets it."""
        self._state = state
        self._rumours = rumours
        self._recipients = recipients
        self._handover = handover
        self._is_closing = False
        self._rng = rng
        self._monitors = monitors
        self._replay_windows = ReplayWindows()
        self._outgoing_queries: dict[int, _OutgoingQuery] = {}
        """The outgoing queries, by Lamport time."""
        self._incoming_queries: dict[tuple[str, int, int], _IncomingQuery] = {}
        """The incoming queries, by origin, generation and Lamport time."""

    @property
    def has_room(self) -> bool:
        """Whether the outgoing queue has room for another user event."""
        return self._rumours.has_room and self._handover.has_room

    @property
    def is_idle(self) -> bool:
        """Whether no event, response or published value is waiting for an acknowledgment."""
        return self._handover.is_idle and not self._count_owed_responses()

    # -- user events -------------------------------------------------------------------------------------------------

    def handle_command(self, event: Broadcast | QueryRequested | QueryResponseRequested) -> list[Effect]:
        """Execute a command from the application: broadcast an event, send a query or respond to one.

        Returns:
            The effects that deliver the event or response locally.

        Raises:
            PublishError: If a name, payload or filter is invalid. Nothing is sent.
        """
        if isinstance(event, QueryResponseRequested):
            check_payload(event.payload)
            return self._respond(event.query, event.payload)
        user_event = event.user_event if isinstance(event, Broadcast) else event.query
        check_user_event(user_event)
        self.lamport_time += 1
        stamped_event = replace(user_event, generation=self._state.sender.generation, lamport_time=self.lamport_time)
        stamped_event = self._sign(stamped_event)
        self._rumours.queue_user_event(stamped_event)
        self._handover.add_event(stamped_event)
        if isinstance(event, QueryRequested) and isinstance(stamped_event, Query):
            self._register_outgoing(stamped_event, event.ticket)
        return self._deliver(stamped_event)

    def handle_rumour(self, message: Rumour) -> list[Effect]:
        """Deliver the new and authentic user events in ``message``, and queue them for forwarding."""
        state, source = self._state, message.sender.endpoint
        # The hop count is not signed, so a relay must not be able to end an event's spread with it. Its expiry does.
        hops = message.hops if state.signatures is None else min(message.hops, HOPS_MAX - 1)
        effects: list[Effect] = []
        for event in message.user_events:
            if self._accept(event):
                time_max = int(state.now.wall * LAMPORT_TIMES_PER_SECOND_MAX)
                self.lamport_time = max(self.lamport_time, min(event.lamport_time, time_max))
                self._rumours.queue_user_event(event, source=source, hops=hops)
                self._handover.add_event(event, source=source, hops=hops)
                effects += self._deliver(event)
        return effects

    def handle_response(self, response: QueryResponse) -> list[Effect]:
        """Deliver a peer's answers to this node's queries."""
        return [effect for answer in response.answers for effect in self._handle_answer(answer)]

    def _accept(self, event: UserEvent | Query) -> bool:
        """Record a peer's event and return True, unless it is invalid, forged or a duplicate."""
        state = self._state
        generation_max = state.latest_wall_seconds + GENERATION_AHEAD_SECONDS_MAX
        if event.lamport_time > generation_max * LAMPORT_TIMES_PER_SECOND_MAX:
            state.rejected["invalid_lamport_time"] += 1
            return False
        if event.generation > generation_max:
            state.rejected["invalid_generation"] += 1
            return False
        if state.signatures is not None and event.proof is not None:
            age_seconds = USER_EVENT_LIFETIME_SECONDS + (state.now.wall_ms - event.proof.expires_at_ms) / 1000
            if abs(age_seconds) > USER_EVENT_LIFETIME_SECONDS:
                state.rejected["expired_event"] += 1
                self.last_rejection = (
                    f"{event.endpoint}: its age is {age_seconds:.0f} s, so it is a replay, or the clocks of that node "
                    f"and this one differ by more than {USER_EVENT_LIFETIME_SECONDS} s"
                )
                return False
        if not self._replay_windows.is_new(event):
            return False
        verification = EventVerification()
        if state.signatures is not None:
            verification = state.signatures.verify_event(event, state.find_holder_id(event.endpoint, event.generation))
        if verification.error:
            state.rejected["forged_event"] += 1
            self.last_rejection = f"{event.endpoint}: {verification.error}"
            return False
        if event.endpoint == state.endpoint:
            return False
        self._replay_windows.record(event, verification.signer)
        return True

    def _sign(self, event: UserEvent | Query) -> UserEvent | Query:
        state = self._state
        if state.signatures is None:
            return event
        host_id = state.get_host_id(state.local_slot) or ""
        expires_at_ms = state.now.wall_ms + 1000 * USER_EVENT_LIFETIME_SECONDS
        return replace(event, proof=state.signatures.sign_event(event, host_id, expires_at_ms))

    def _deliver(self, event: UserEvent | Query) -> list[Effect]:
        if isinstance(event, Query) and not self._register_incoming(event):
            return []
        return [Notify(replace(event, proof=None))]

    # -- outgoing queries --------------------------------------------------------------------------------------------

    def _register_outgoing(self, query: Query, ticket: int) -> None:
        """Register a query sent by this node, along with its deadline and the peers that are expected to respond."""
        slots = [self._state.local_slot, *self._state.live_slots().tolist()]
        targets = {self._state.table.get_endpoint(slot) for slot in slots if self._is_target(query, slot)}
        if not query.where:
            targets.update(query.endpoints)
        presumed_peers: set[str] = set()
        if _is_internal(query):
            targets -= {self._state.endpoint, query.opinion_of}
        else:
            presumed_peers = set(filter(partial(self._may_be_target, query), self._recipients.list_all())) - targets
            targets |= presumed_peers
        now = self._state.now.monotonic
        deadline = now + query.timeout_ms / 1000 if targets else now
        self._outgoing_queries[query.lamport_time] = _OutgoingQuery(ticket, query, deadline, targets, presumed_peers)
        self._schedule()

    def _may_be_target(self, query: Query, peer: str) -> bool:
        """Return True if ``peer`` matches ``query``, or if its current values are unknown."""
        table = self._state.table
        slot = table.find_slot(peer)
        if slot is None or table.liveness[slot] == LivenessCode.DOWN:
            return not query.endpoints or peer in query.endpoints
        return self._is_target(query, slot)

    def review_targets(self) -> None:
        """Stop waiting for presumed targets that have turned out to be down or not to match."""
        outgoing_queries = [outgoing for outgoing in self._outgoing_queries.values() if outgoing.presumed_peers]
        recipients = set(self._recipients.list_all() if outgoing_queries else ())
        for outgoing in outgoing_queries:
            matches = set(filter(partial(self._may_be_target, outgoing.query), outgoing.presumed_peers & recipients))
            self._drop_targets(outgoing, outgoing.presumed_peers - matches)

    def _drop_targets(self, outgoing_query: _OutgoingQuery, peers: set[str]) -> None:
        outgoing_query.presumed_peers -= peers
        outgoing_query.pending_peers -= peers
        if not outgoing_query.pending_peers:
            self.due = outgoing_query.deadline = self._state.now.monotonic

    def _handle_answer(self, answer: QueryAnswer) -> list[Effect]:
        outgoing_query = self._outgoing_queries.get(answer.lamport_time)
        is_known_peer = self._state.table.find_slot(answer.peer) is not None
        if (
            outgoing_query is None
            or outgoing_query.query.generation != answer.generation
            or answer.peer in outgoing_query.responders
            or not (is_known_peer or answer.peer in outgoing_query.presumed_peers)
        ):
            return []
        outgoing_query.responders.add(answer.peer)
        outgoing_query.pending_peers.discard(answer.peer)
        effects: list[Effect] = [ResponseReceived(outgoing_query.ticket, answer)]
        return effects if outgoing_query.pending_peers else [*effects, self._finish_query(answer.lamport_time)]

    def _finish_query(self, lamport_time: int) -> QueryFinished:
        outgoing_query = self._outgoing_queries.pop(lamport_time)
        return QueryFinished(outgoing_query.ticket, tuple(sorted(outgoing_query.pending_peers)))

    def _is_target(self, query: Query, slot: int) -> bool:
        if query.endpoints and self._state.table.get_endpoint(slot) not in query.endpoints:
            return False
        return not query.where or matches(self._state.get_view(slot), query.where)

    # -- incoming queries --------------------------------------------------------------------------------------------

    def _register_incoming(self, query: Query) -> bool:
        """Register an incoming query, and return True if it must be delivered to the application."""
        now = self._state.now.monotonic
        if not self._is_target(query, self._state.local_slot):
            return False
        if len(self._incoming_queries) >= INCOMING_QUERIES_MAX:
            self._incoming_queries = {
                key: query for key, query in self._incoming_queries.items() if query.deadline > now
            }
        if len(self._incoming_queries) >= INCOMING_QUERIES_MAX:
            return False
        self._incoming_queries[_query_key(query)] = _IncomingQuery(now + query.timeout_ms / 1000)
        if _is_internal(query) and query.endpoint != self._state.endpoint:
            if query.opinion_of:
                self._respond(query, b"", build_opinion(self._state, self._monitors, query.opinion_of))
            else:
                self._respond(query, encode_view(find_non_live_members(self._state, self._monitors)))
        return not _is_internal(query)

    def is_open(self, query: Query, now: float) -> bool:
        """Return True if this node can still respond to ``query``."""
        incoming_query = self._incoming_queries.get(_query_key(query))
        return incoming_query is not None and incoming_query.answer is None and now < incoming_query.deadline

    def _respond(self, query: Query, payload: bytes, opinion: Opinion | None = None) -> list[Effect]:
        now = self._state.now.monotonic
        if not self.is_open(query, now):
            return []
        answer = QueryAnswer(self._state.endpoint, payload, query.generation, query.lamport_time, opinion)
        incoming_query = self._incoming_queries[_query_key(query)]
        incoming_query.answer = answer
        if query.endpoint == self._state.endpoint:
            return self._handle_answer(answer)
        incoming_query.is_owed = not _is_internal(query)
        spread_seconds = min(
            len(self._state.live_slots()) / RESPONSES_PER_SECOND,
            RESPONSE_SPREAD_FRACTION_MAX * (incoming_query.deadline - now),
        )
        incoming_query.due = now + self._rng.random() * spread_seconds
        self._schedule()
        return []

    def handle_response_receipt(self, peer: str, response: QueryResponse) -> None:
        """Record that ``peer`` has accepted ``response``."""
        for answer in response.answers:
            incoming_query = self._incoming_queries.get((peer, answer.generation, answer.lamport_time))
            if incoming_query is not None:
                incoming_query.is_owed = False

    def handle_response_failure(self, peer: str, response: QueryResponse, reason: str) -> None:
        """Schedule a retry for a response that could not be delivered to ``peer``."""
        for answer in response.answers:
            incoming_query = self._incoming_queries.get((peer, answer.generation, answer.lamport_time))
            if incoming_query is not None:
                incoming_query.is_owed &= not (self._is_closing and reason in ABSENT_REASONS)
                incoming_query.due = self._state.now.monotonic + RETRY_SECONDS
                self._schedule()

    def handle_rumour_failure(self, peer: str, rumour: Rumour, reason: str) -> None:
        """Stop waiting for the answers of a presumed target that has turned out not to be running."""
        for outgoing_query in self._outgoing_queries.values() if reason in ABSENT_REASONS else ():
            if peer in outgoing_query.presumed_peers and outgoing_query.query in rumour.user_events:
                self._drop_targets(outgoing_query, {peer})

    # -- timers ------------------------------------------------------------------------------------------------------

    def step(self) -> list[Effect]:
        """Return the effects for responses that are due and for queries that have timed out."""
        now = self._state.now.monotonic + TIMER_TOLERANCE_SECONDS
        effects: list[Effect] = []
        for (peer, _, _), incoming_query in self._incoming_queries.items():
            if incoming_query.answer is None or incoming_query.due > now:
                continue
            incoming_query.due = math.inf
            if peer in self._state.table or peer in self._recipients.newcomers:
                effects.append(Send(peer, QueryResponse(self._state.sender, (incoming_query.answer,))))
            elif now < incoming_query.deadline:
                incoming_query.due = now + RETRY_SECONDS  # The sender may have just joined, and will be known soon.
        effects += [
            self._finish_query(time)
            for time, outgoing_query in list(self._outgoing_queries.items())
            if outgoing_query.deadline <= now
        ]
        self._schedule()
        return effects

    def close(self) -> list[Effect]:
        """Finish outgoing queries and make the application's responses due when gossip stops."""
        self._is_closing = True
        self._incoming_queries = {key: query for key, query in self._incoming_queries.items() if query.is_owed}
        for incoming_query in self._incoming_queries.values():
            if incoming_query.due < math.inf:
                incoming_query.due = self._state.now.monotonic
        effects: list[Effect] = [self._finish_query(time) for time in list(self._outgoing_queries)]
        self._schedule()
        return effects

    def finish(self) -> list[str]:
        """Give up what ``close`` could not deliver, and return a description of each kind of loss."""
        response_count = self._count_owed_responses()
        self._is_closing = False
        self._incoming_queries.clear()
        self._schedule()
        return [*self._handover.finish(), *([f"{response_count} answer(s)"] if response_count else [])]

    def _count_owed_responses(self) -> int:
        now = self._state.now.monotonic
        return sum(query.is_owed and now < query.deadline for query in self._incoming_queries.values())

    def _schedule(self) -> None:
        response_times = (
            incoming_query.due
            for incoming_query in self._incoming_queries.values()
            if incoming_query.due < incoming_query.deadline
        )
        self.due = min(
            (*response_times, *(outgoing_query.deadline for outgoing_query in self._outgoing_queries.values())),
            default=math.inf,
        )


def _is_internal(query: Query) -> bool:
    """Return True if the gossiper handles the query itself instead of delivering it to the application."""
    return bool(query.opinion_of) or query.name == VIEW_QUERY_NAME


def _query_key(query: Query) -> tuple[str, int, int]:
    return query.endpoint, query.generation, query.lamport_time


def check_user_event(event: UserEvent | Query) -> None:
    """Check that peers will accept a user event or query.

    Raises:
        PublishError: If a field is invalid or exceeds a limit.
    """
    opinion_of = event.opinion_of if isinstance(event, Query) else ""
    name_bytes = len(event.name.encode())
    if not (opinion_of or 0 < name_bytes <= USER_EVENT_NAME_BYTES_MAX):
        raise PublishError(f"the name must be 1 to {USER_EVENT_NAME_BYTES_MAX} bytes long, got {name_bytes} bytes")
    check_payload(event.payload)
    if isinstance(event, Query):
        if not 0 < event.timeout_ms <= QUERY_TIMEOUT_MS_MAX:
            raise PublishError(
                f"timeout_seconds: the query timeout must be positive and at most {QUERY_TIMEOUT_MS_MAX / 1000:g} s, "
                f"got {event.timeout_ms / 1000:g} s"
            )
        if len(event.endpoints) > QUERY_ENDPOINTS_MAX:
            raise PublishError(
                f"a query may list at most {QUERY_ENDPOINTS_MAX} endpoints, got {len(event.endpoints)}; "
                "use `where` to select more"
            )
        if len(event.where) > QUERY_WHERE_KEYS_MAX:
            raise PublishError(f"`where` may have at most {QUERY_WHERE_KEYS_MAX} keys, got {len(event.where)}")
        if (size := sum(len(value.encode()) for _, value in event.where)) > USER_EVENT_PAYLOAD_BYTES_MAX:
            raise PublishError(
                f"the values in `where` must be at most {USER_EVENT_PAYLOAD_BYTES_MAX} bytes, got {size}"
            )


def check_payload(payload: bytes) -> None:
    """Check the payload of a user event, query or response.

    Raises:
        PublishError: If the payload is too large.
    """
    if len(payload) > USER_EVENT_PAYLOAD_BYTES_MAX:
        raise PublishError(
            f"the payload must be at most {USER_EVENT_PAYLOAD_BYTES_MAX} bytes, got {len(payload)} bytes"
        )
