"""The input and output types of the membership engine.

An ``EngineEvent`` is an input, such as a received message, a timer or an operator's command. An ``Effect`` is an output
that describes an action, such as sending a message or writing a file. The caller must execute effects in order.

The events that subscribers receive are defined separately in ``events``, and are delivered by the ``Notify`` effect.

Nothing modifies these objects. They are not frozen, because that doubles the time to define and to create them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from gossiper.core.model.events import MembershipEvent
from gossiper.core.model.messages import EndpointState, Heartbeat, Reply, Request, UserEvent, WatchRequest
from gossiper.errors import CONNECTION_REFUSED, UNTRUSTED

# -- events from timers and the network --------------------------------------------------------------------------------


@dataclass(slots=True)
class RoundDue:
    """A gossip interval has elapsed, so the next round should start."""

    late_seconds: float = field(default=0.0, compare=False)
    """The time by which the timer for this round has fired late."""


@dataclass(slots=True)
class TimerDue:
    """The time requested by a ``WakeAt`` effect has arrived. Spurious wakeups are harmless."""


@dataclass(slots=True)
class RequestReceived:
    """A peer sent a valid request."""

    request: Request


@dataclass(slots=True)
class ReplyReceived:
    """A peer replied to a request from this node."""

    peer: str
    request: Request
    reply: Reply
    deadline_fraction: float = 0.0
    """The duration of the call, as a fraction of the configured deadline."""


@dataclass(slots=True)
class SendFailed:
    """A request from this node to ``peer`` failed or got no reply."""

    peer: str
    request: Request
    reason: str
    detail: str = field(default="", compare=False)
    """A description for the operator."""
    is_permanent: bool = field(default=False, compare=False)
    """Whether the peer would reject the request again."""


#: The reasons of a failed send which show that no member of this cluster is running at the address.
ABSENT_REASONS: Final = frozenset({CONNECTION_REFUSED, UNTRUSTED, "refused", "wrong_receiver"})


@dataclass(slots=True)
class HeartbeatReceived:
    """A heartbeat arrived on the stream that an ``OpenWatch`` effect opened to ``peer``."""

    peer: str
    heartbeat: Heartbeat


@dataclass(slots=True)
class WatchEnded:
    """The stream from ``peer`` has ended. ``reason`` is empty if it was complete, and otherwise as in SendFailed."""

    peer: str
    reason: str = ""


@dataclass(slots=True)
class GenerationPersisted:
    """The generation requested by ``PersistGeneration`` has been written to disk."""

    generation: int


@dataclass(slots=True)
class GenerationNotPersisted:
    """The generation requested by ``PersistGeneration`` could not be written to disk."""

    generation: int
    reason: str


# -- commands from the application and operators -----------------------------------------------------------------------


@dataclass(slots=True)
class StartRequested:
    """A request to end the search, and to start ``generation``, which must already be persisted."""

    generation: int
    alone_seconds: float = 0.0
    """How long a node that has found no member keeps searching before it leads alone."""
    gone_states: tuple[EndpointState, ...] = ()
    """The saved states of the members that had left or were removed in an earlier run."""


@dataclass(slots=True)
class Publish:
    """A request to set local application states. A value of None deletes the key.

    The engine reports the result in a ``Published`` effect with the same ``ticket``.
    """

    values: Mapping[str, str | None]
    ticket: int


@dataclass(slots=True)
class StatusChangeRequested:
    """A request to change the local STATUS, for example from BOOT to NORMAL."""

    status: str


@dataclass(slots=True)
class HealthChangeRequested:
    """A request to publish whether the application is serving, and the reason if it is not."""

    serving: bool
    reason: str = ""


@dataclass(slots=True)
class LeaveRequested:
    """A request to leave the cluster."""


@dataclass(slots=True)
class ShutdownRequested:
    """A request to announce a shutdown and stop gossiping."""


@dataclass(slots=True)
class RemoveRequested:
    """A request to remove a dead node by host id."""

    host_id: str


@dataclass(slots=True)
class AssassinateRequested:
    """A request to remove the node at ``endpoint``. ``force`` is required if it is still sending heartbeats."""

    endpoint: str
    force: bool = False


@dataclass(slots=True)
class SeedsChanged:
    """The list of seeds is known, which starts the search for the cluster, or has changed."""

    seeds: tuple[str, ...]
    errors: tuple[str, ...] = ()
    """The errors of the sources that could not be read, and that may list further seeds."""


@dataclass(slots=True)
class Broadcast:
    """A request to send a user event to every node."""

    user_event: UserEvent


Command = (
    Publish
    | StatusChangeRequested
    | HealthChangeRequested
    | LeaveRequested
    | RemoveRequested
    | AssassinateRequested
    | Broadcast
)
"""The events that change what this node publishes, and that it rejects while it has stopped."""
EngineEvent = (
    RoundDue
    | TimerDue
    | RequestReceived
    | ReplyReceived
    | SendFailed
    | HeartbeatReceived
    | WatchEnded
    | GenerationPersisted
    | GenerationNotPersisted
    | StartRequested
    | Command
    | ShutdownRequested
    | SeedsChanged
)

# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class SendReply:
    """Send ``reply`` in response to the request being handled."""

    reply: Reply


@dataclass(slots=True)
class Send:
    """Send ``request`` to ``peer``, then report ReplyReceived or SendFailed."""

    peer: str
    request: Request


@dataclass(slots=True)
class Disconnect:
    """Make the following ``Send`` effects to ``peer`` use a new connection. Calls in progress continue."""

    peer: str


@dataclass(slots=True)
class OpenWatch:
    """Open a heartbeat stream from ``peer``. Report HeartbeatReceived for each message, and finally WatchEnded."""

    peer: str
    request: WatchRequest
    timeout_seconds: float


@dataclass(slots=True)
class CloseWatch:
    """Cancel the heartbeat stream from ``peer``, without reporting WatchEnded."""

    peer: str


@dataclass(slots=True)
class SendHeartbeat:
    """Write ``heartbeat`` to all streams that peers have opened from this node."""

    heartbeat: Heartbeat


@dataclass(slots=True)
class WakeAt:
    """Schedule a ``TimerDue`` event for the given monotonic time. Earlier ``WakeAt`` effects remain scheduled."""

    monotonic: float


@dataclass(slots=True)
class Notify[Kind]:
    """Deliver an event to subscribers."""

    event: Kind


@dataclass(slots=True)
class Published:
    """The values of the ``Publish`` command with this ``ticket`` were published under ``version``."""

    ticket: int
    version: int


@dataclass(slots=True)
class PersistGeneration:
    """Write this generation to disk, then report GenerationPersisted or GenerationNotPersisted."""

    generation: int


@dataclass(slots=True)
class Count:
    """Add ``amount`` to a counter metric. An empty ``label`` means that the metric has no label."""

    name: str
    label: str = ""
    amount: int = 1
    label_name: str = "reason"


@dataclass(slots=True)
class Warn:
    """Log a warning. Warnings with the same ``key`` are rate-limited, unless that is None."""

    key: str | None
    text: str


Effect = (
    SendReply
    | Send
    | Disconnect
    | OpenWatch
    | CloseWatch
    | SendHeartbeat
    | WakeAt
    | Notify[MembershipEvent]
    | Published
    | PersistGeneration
    | Count
    | Warn
)
