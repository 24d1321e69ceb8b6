"""Immutable data classes that describe why this node considers an endpoint UP, DOWN or SUSPECT.

``gossiper.explain.collector`` builds them, ``gossiper.explain.text`` formats them, and the admin service sends them in
protobuf messages with the same field names. Ages are in seconds before the explanation was created. An age of None
means that the event never happened or that its time is unknown.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from gossiper.core.model.messages import Liveness, Opinion

#: The ``ProbeResult.reason`` for an endpoint that is reachable but has ended its gossip.
GOSSIP_ENDED_REASON: Final = "its gossip has ended"


class Reason(StrEnum):
    """The reason for the observer's verdict on an endpoint."""

    THIS_NODE = "this_node"
    RESPONSIVE = "answers"
    """UP: a member has reached the endpoint in this generation, and it has not been convicted since."""
    SUSPECTED = "suspected"
    """SUSPECT: this node gets no reply from the endpoint, but too few monitors have confirmed that."""
    UNCONFIRMED = "unconfirmed"
    """Other nodes have reported the endpoint, but it has not replied to a probe yet."""
    CONVICTED = "convicted"
    """DOWN: the endpoint was silent for too long, according to its monitors or, without monitors, to this node."""
    UNREACHABLE = "unreachable"
    """DOWN or never admitted: the endpoint takes no calls, although its heartbeats advance. It may be this node."""
    PROBATION = "probation"
    """DOWN: the endpoint replies again, but was convicted repeatedly and must keep replying for a while."""
    NEVER_ANSWERED = "never_answered"
    """DOWN: the endpoint went silent before it ever replied to a probe."""
    SHUT_DOWN = "shut_down"
    GOSSIP_ENDED = "gossip_off"
    """DOWN: the process is running, but gossip has ended on it, as after a drain."""
    LEFT = "left"
    REMOVED = "removed"
    """An operator removed the endpoint by running a command on the node in ``removed_by``."""
    SAVED_PEER_ONLY = "only_on_disk"
    """DOWN: the endpoint is known only from this node's saved peers, and no other node has reported it since."""
    FORGOTTEN = "forgotten"
    """The endpoint is a former member. Gossip about its last generation is ignored during a quarantine period."""
    UNKNOWN_ENDPOINT = "never_heard_of"


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """A past liveness change (in ``Explanation.changes``) or probe result (in ``Explanation.probe_history``)."""

    age_seconds: float
    kind: str
    """The kind of entry. A change is "alive", "suspected", "trusted", "dead", "restarted", "left", "removed",
    "replaced" or "forgotten". A probe result is "answered", "unanswered", "asked" (an indirect probe was
    requested from ``peers``) or "relayed" (``peers`` received a reply)."""
    reason: str = ""
    peers: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SuspicionLevel:
    """An endpoint's phi value, the conviction threshold, and the period of silence from which phi was computed."""

    detector: str
    """Either "monitors" if this node watches or probes the endpoint, or "heartbeats" if it relies on digests."""
    phi: float
    """The current phi value, or the value at the time of conviction if the endpoint is DOWN."""
    threshold: float
    silence_seconds: float
    """The time without a heartbeat or reply. With monitors, it excludes the pauses of this node."""
    timeout_seconds: float
    """The effective suspicion timeout in seconds. It is extended while this node or the endpoint is slow."""
    base_timeout_seconds: float
    """The base suspicion timeout: the seconds of silence after which phi reaches the threshold."""
    silence_curve: tuple[float, ...]
    """The silence in seconds at the end of each recent round (at most 60), oldest first."""
    round_seconds: float
    """The time between consecutive points of ``silence_curve``."""
    slack_seconds: float = 0.0
    """The part of the base timeout that the endpoint's recurring pauses have added."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObserverHealth:
    """The local health of the observer, which indicates how reliable its own verdicts are."""

    timeout_multiplier: float
    """The multiplier that the observer currently applies to its suspicion timeout."""
    reason: str
    """The reason for the extended timeout, or an empty string if it is not extended."""
    paused_seconds: float | None
    """The duration of the most recent pause of the observer's process."""
    pause_age_seconds: float | None
    """The time since that pause ended."""
    grace_seconds: float
    """The seconds left in the grace period after the pause, during which silence does not lead to a conviction."""
    is_overloaded: bool = False
    """Whether the observer's timers have been late repeatedly, so that it gossips less."""


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of the on-demand probe sent for an explanation."""

    succeeded: bool
    """True if the endpoint replied to the probe."""
    reason: str = ""
    """The cause of a failure: a reason code such as "deadline" or "unavailable", a colon, and the network error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """The verdict of the node ``observer`` on ``endpoint``, with its reason and the supporting evidence.

    Ages are in seconds before the explanation was created. An age of None means that the event never happened or that
    its time is unknown. Use :func:`format_explanation` to get a human-readable report.

    Attributes:
        endpoint: The ``host:port`` address of the endpoint that the verdict is about.
        observer: The ``host:port`` address of the node that reached the verdict.
        time_seconds: The Unix time at which the explanation was created, according to the observer's clock.
        liveness: The verdict, or None if the observer does not know the endpoint.
        reason: The reason for the verdict.
        since_seconds: The time since the verdict last changed.
        gossip_ended_seconds: The time since gossip ended on the observer, which froze its view, or None if
            gossip is running.
        generation: The endpoint's latest known generation, or 0 if it is unknown.
        heartbeat: The endpoint's latest known heartbeat, or 0 if it is unknown.
        status: The first field of the endpoint's STATUS, or an empty string if it is unknown.
        host_id: The endpoint's host id, or None if it is unknown.
        removed_by: The node on which an operator ran the removal. It is given by its address if that is known, and by
            its host id otherwise.
        reply_age_seconds: The time since the endpoint last replied to a probe from the observer, or pushed a
            heartbeat to it.
        heartbeat_received_age_seconds: The time since the endpoint's latest heartbeat arrived at the observer.
        heartbeat_generated_age_seconds: The time since the endpoint generated that heartbeat. With monitors, only the
            watcher of a live member receives its heartbeats. Both ages are None if its monitors have reached it long
            after the heartbeat that the observer has.
        heartbeat_source: The node that delivered that heartbeat.
        level: The endpoint's phi value and its threshold, or None if the observer does not measure its silence. With
            monitors, it measures only the member that it watches and those that it investigates.
        health: The local health of the observer, or None if it is not available.
        monitors: The live nodes that monitor the endpoint. It is empty if failure detection uses only heartbeats.
        required_votes: The number of monitors that must agree on a conviction.
        suspected_by: The monitors whose votes against the endpoint the observer currently holds.
        convicted_by: The monitors that agreed on the current conviction.
        probe_history: The results of recent probes, oldest first.
        changes: The recent changes of the verdict, oldest first.
        live_probe: The result of probing the endpoint for this explanation, or None if it was not probed.
        opinions: Each live peer's view of the endpoint, including placeholders for peers that did not reply.
        not_serving: The reason that the endpoint's application gave for not serving, or None if it is serving.
        conviction_count: The number of recent convictions of the endpoint's generation on the observer.
        probation_seconds: The longest time for which a convicted endpoint must keep replying before it is readmitted.
    """

    endpoint: str
    observer: str
    time_seconds: float
    liveness: Liveness | None
    reason: Reason
    since_seconds: float | None = None
    gossip_ended_seconds: float | None = None

    generation: int = 0
    heartbeat: int = 0
    status: str = ""
    host_id: str | None = None
    removed_by: str | None = None
    reply_age_seconds: float | None = None
    heartbeat_received_age_seconds: float | None = None
    heartbeat_generated_age_seconds: float | None = None
    heartbeat_source: str | None = None

    level: SuspicionLevel | None = None
    health: ObserverHealth | None = None
    monitors: tuple[str, ...] = ()
    required_votes: int = 0
    suspected_by: tuple[str, ...] = ()
    convicted_by: tuple[str, ...] = ()
    probe_history: tuple[HistoryEntry, ...] = ()
    changes: tuple[HistoryEntry, ...] = ()

    live_probe: ProbeResult | None = None
    opinions: tuple[Opinion, ...] = ()
    not_serving: str | None = None
    conviction_count: int = 0
    probation_seconds: float = 0.0
