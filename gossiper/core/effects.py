"""The inputs and outputs of the engine, as plain values that perform no I/O.

An ``EngineEvent`` is an input, such as a received message, a due round or an operator's command. An ``Effect`` is an
output, such as a message to send or a file to write, and effects must be executed in order. The events that subscribers
receive are separate: they are defined in ``events`` and delivered through the ``Notify`` effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gossiper.core.events import Event
from gossiper.core.messages import Query, QueryAnswer, Reply, Request, UserEvent

# -- events from timers and the network --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RoundDue:
    """One gossip interval has passed."""


@dataclass(frozen=True, slots=True)
class TimerDue:
    """The time requested by a ``WakeAt`` effect has arrived. Spurious wakeups are harmless."""


@dataclass(frozen=True, slots=True)
class RequestReceived:
    """A peer sent a valid request."""

    request: Request


@dataclass(frozen=True, slots=True)
class ReplyReceived:
    """A peer replied to a request from this node."""

    peer: str
    request: Request
    reply: Reply


@dataclass(frozen=True, slots=True)
class SendFailed:
    """A request from this node to ``peer`` failed or got no reply."""

    peer: str
    request: Request
    reason: str


@dataclass(frozen=True, slots=True)
class ConnectionEnded:
    """The connection to ``peer`` closed without this node closing it. The peer's process may have exited."""

    peer: str


@dataclass(frozen=True, slots=True)
class GenerationPersisted:
    """The generation requested by ``PersistGeneration`` has been written to disk."""

    generation: int


@dataclass(frozen=True, slots=True)
class GenerationNotPersisted:
    """The generation requested by ``PersistGeneration`` could not be written to disk."""

    generation: int
    reason: str


# -- commands from the application and operators -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Publish:
    """Set local application states, where None deletes a key. ``Published`` follows with the same ``ticket``."""

    values: Mapping[str, str | None]
    ticket: int
    expires_at_ms: int = 0
    """The wall-clock time in milliseconds after which all nodes treat the values as absent, or 0 for never."""


@dataclass(frozen=True, slots=True)
class ChangeStatus:
    """Change the local STATUS, for example from BOOT to NORMAL."""

    status: str


@dataclass(frozen=True, slots=True)
class ChangeHealth:
    """Publish whether the application can serve requests, and the reason if it cannot."""

    serving: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """Leave the cluster permanently. ``GossipEngine.split_peers_by_ack`` then reports which peers know of it."""


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
    """Stop gossiping in this generation."""


@dataclass(frozen=True, slots=True)
class EnableRequested:
    """Resume gossip after a shutdown, in a new generation that is already persisted."""

    generation: int


@dataclass(frozen=True, slots=True)
class RemoveRequested:
    """Remove a dead node by its host id. ``order`` is the operator's signed authorization, which TLS requires."""

    host_id: str
    order: str = ""


@dataclass(frozen=True, slots=True)
class AssassinateRequested:
    """Remove whichever node is at an endpoint. ``force`` is required if it is still sending heartbeats."""

    endpoint: str
    force: bool = False
    order: str = ""


@dataclass(frozen=True, slots=True)
class SeedsChanged:
    """Replace the list of seeds."""

    seeds: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Send a user event to every node."""

    user_event: UserEvent


@dataclass(frozen=True, slots=True)
class SendQuery:
    """Send a query to its target nodes. ``ResponseReceived`` and ``QueryFinished`` follow with the same ``ticket``."""

    query: Query
    ticket: int


@dataclass(frozen=True, slots=True)
class AnswerQuery:
    """Respond to a query. This has no effect if the query has expired or already has a response."""

    query: Query
    payload: bytes


EngineEvent = (
    RoundDue
    | TimerDue
    | RequestReceived
    | ReplyReceived
    | SendFailed
    | ConnectionEnded
    | GenerationPersisted
    | GenerationNotPersisted
    | Publish
    | ChangeStatus
    | ChangeHealth
    | LeaveRequested
    | ShutdownRequested
    | EnableRequested
    | RemoveRequested
    | AssassinateRequested
    | SeedsChanged
    | Broadcast
    | SendQuery
    | AnswerQuery
)

# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendReply:
    """Send ``reply`` in response to the request being handled."""

    reply: Reply


@dataclass(frozen=True, slots=True)
class Send:
    """Send ``request`` to ``peer``, then report ReplyReceived or SendFailed."""

    peer: str
    request: Request


@dataclass(frozen=True, slots=True)
class WakeAt:
    """Report ``TimerDue`` at the given monotonic time. Earlier ``WakeAt`` effects remain scheduled."""

    monotonic: float


@dataclass(frozen=True, slots=True)
class Notify:
    """Deliver an event to subscribers."""

    event: Event


@dataclass(frozen=True, slots=True)
class Published:
    """The values of the ``Publish`` command with this ``ticket`` were published under ``version``."""

    ticket: int
    version: int


@dataclass(frozen=True, slots=True)
class ResponseReceived:
    """A response arrived for the query with this ``ticket``."""

    ticket: int
    answer: QueryAnswer


@dataclass(frozen=True, slots=True)
class QueryFinished:
    """All targets have responded, or the query timed out. ``unresponsive`` lists the missing targets, sorted."""

    ticket: int
    unresponsive: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PersistGeneration:
    """Write this generation to disk, then report GenerationPersisted or GenerationNotPersisted."""

    generation: int


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop this node immediately and without an announcement, because another node has its host id or address."""

    reason: str


@dataclass(frozen=True, slots=True)
class Count:
    """Add ``amount`` to a counter metric. An empty ``label`` means that the metric has no label."""

    name: str
    label: str = ""
    amount: int = 1
    label_name: str = "reason"


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning. Warnings with the same ``key`` are rate-limited."""

    key: str
    text: str


Effect = (
    SendReply
    | Send
    | WakeAt
    | Notify
    | Published
    | ResponseReceived
    | QueryFinished
    | PersistGeneration
    | Stop
    | Count
    | Warn
)
