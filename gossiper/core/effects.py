"""What goes into the engine and comes out of it, as plain values: no I/O happens here.

In go ``EngineEvent`` (a message came, a round is due, an operator wants something), out come ``Effect`` (send, write,
notify), to be carried out in order. Subscribers get other events, those of ``events``, in the effect ``Notify``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from gossiper.core.events import Event
from gossiper.core.messages import Query, QueryAnswer, Reply, Request, UserEvent

# -- events: time and network ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RoundDue:
    """One gossip interval has passed."""


@dataclass(frozen=True, slots=True)
class TimerDue:
    """The time that ``WakeAt`` asked for has come. One too many does no harm."""


@dataclass(frozen=True, slots=True)
class RequestReceived:
    """A peer sent a valid request."""

    request: Request


@dataclass(frozen=True, slots=True)
class ReplyReceived:
    """``peer`` answered a request of this node."""

    peer: str
    request: Request
    reply: Reply


@dataclass(frozen=True, slots=True)
class SendFailed:
    """``peer`` did not answer a request of this node."""

    peer: str
    request: Request
    reason: str


@dataclass(frozen=True, slots=True)
class ConnectionEnded:
    """The connection to ``peer`` has ended, and this node did not close it. Perhaps its process has ended."""

    peer: str


@dataclass(frozen=True, slots=True)
class GenerationPersisted:
    """The generation of a ``PersistGeneration`` is on disk."""

    generation: int


@dataclass(frozen=True, slots=True)
class GenerationNotPersisted:
    """The generation of a ``PersistGeneration`` could not be written."""

    generation: int
    reason: str


# -- events: what the application and operators want -------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Publish:
    """Set application states of this node (None deletes). ``Published`` with the same ``ticket`` follows."""

    values: Mapping[str, str | None]
    ticket: int
    expires_at_ms: int = 0
    """Wall-clock milliseconds after which these values count as absent everywhere; 0: never."""


@dataclass(frozen=True, slots=True)
class ChangeStatus:
    """Take another STATUS, such as NORMAL after BOOT."""

    status: str


@dataclass(frozen=True, slots=True)
class ChangeHealth:
    """Say whether the application can serve, and why not."""

    serving: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class LeaveRequested:
    """Leave the cluster for good. Afterwards ``peers_that_know`` says who has heard of it."""


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
    """Stop gossiping in this generation."""


@dataclass(frozen=True, slots=True)
class EnableRequested:
    """Gossip again after a shutdown, in a new generation that is on disk."""

    generation: int


@dataclass(frozen=True, slots=True)
class RemoveRequested:
    """Remove a dead node by its host id. ``order``: see ``AsyncGossiper.remove``."""

    host_id: str
    order: str = ""


@dataclass(frozen=True, slots=True)
class AssassinateRequested:
    """Remove whatever is at an endpoint. While its heartbeat moves this needs ``force``."""

    endpoint: str
    force: bool = False
    order: str = ""


@dataclass(frozen=True, slots=True)
class SeedsChanged:
    """Use other seeds."""

    seeds: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Send a user event to every node."""

    user_event: UserEvent


@dataclass(frozen=True, slots=True)
class AskAll:
    """Send a query to the nodes that it names. ``Answered`` and ``QueryOver`` with the same ``ticket`` follow."""

    query: Query
    ticket: int


@dataclass(frozen=True, slots=True)
class AnswerQuery:
    """Answer a query. Nothing happens when it is over or has been answered."""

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
    | AskAll
    | AnswerQuery
)

# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Answer:
    """Answer the request being handled."""

    reply: Reply


@dataclass(frozen=True, slots=True)
class Send:
    """Send ``request`` to ``peer``, then report ReplyReceived or SendFailed."""

    peer: str
    request: Request


@dataclass(frozen=True, slots=True)
class WakeAt:
    """Report ``TimerDue`` at this time of the monotonic clock. Earlier requests stay in force."""

    monotonic: float


@dataclass(frozen=True, slots=True)
class Notify:
    """Tell subscribers."""

    event: Event


@dataclass(frozen=True, slots=True)
class Published:
    """The values of a Publish have this version."""

    ticket: int
    version: int


@dataclass(frozen=True, slots=True)
class Answered:
    """An answer to the query of this ``ticket`` came."""

    ticket: int
    answer: QueryAnswer


@dataclass(frozen=True, slots=True)
class QueryOver:
    """All have answered, or the time is over. ``silent``: who did not answer, ordered."""

    ticket: int
    silent: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PersistGeneration:
    """Write this generation to disk, then report GenerationPersisted or GenerationNotPersisted."""

    generation: int


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop this node at once, without announcing it: it was removed, or another node speaks in its name."""

    reason: str


@dataclass(frozen=True, slots=True)
class Count:
    """Add ``amount`` to a metric. Without a ``label`` it has none."""

    name: str
    label: str = ""
    amount: int = 1
    label_name: str = "reason"


@dataclass(frozen=True, slots=True)
class Warn:
    """Log a warning, not too often for the same ``key``."""

    key: str
    text: str


Effect = Answer | Send | WakeAt | Notify | Published | Answered | QueryOver | PersistGeneration | Stop | Count | Warn
