"""The gossip state machine, which makes all of a node's decisions in ``handle(event, now) -> effects``.

The engine performs no I/O and has no clock or random source of its own. ``gossiper.member`` feeds it events and
executes the returned effects in order. A request either produces exactly one ``SendReply`` effect, or is rejected
before any state has changed.

The engine delegates to these modules:

* ``lifecycle`` holds the phase of this node, and ``startup`` searches for the cluster in the first two phases.
* ``overlay`` chooses the few peers that this node calls.
* ``exchange`` finds the differences between two nodes (SYN, ACK and ACK2).
* ``state`` merges updates and emits events.
* ``liveness`` detects failures.
* ``dissemination`` pushes changes to all nodes immediately.
* ``identity`` manages the local generation and the removal of nodes.
* ``leadership`` and ``owners`` decide which member leads a role and which owns a key.
* ``diagnostics`` warns about network and configuration problems between running nodes.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, TypeVar

from gossiper.core.application_states import (
    INITIAL_STATUSES,
    JOINED_STATUSES,
    SILENT_STATUSES,
    ApplicationState,
    Status,
    format_health,
    format_left_status,
    parse_status,
)
from gossiper.core.diagnostics import Diagnostics
from gossiper.core.dissemination.rumours import ABSENT_REASONS, FANOUT, TIMER_TOLERANCE_SECONDS, Push, RumourQueue
from gossiper.core.dissemination.user_events import UserEvents
from gossiper.core.effects import (
    AssassinateRequested,
    Broadcast,
    CandidacyRequested,
    Count,
    Effect,
    EnableRequested,
    EngineEvent,
    GenerationNotPersisted,
    GenerationPersisted,
    HealthChangeRequested,
    HeartbeatReceived,
    HigherTokenReported,
    JobCompleted,
    LeaveRequested,
    Notify,
    Publish,
    Published,
    RemoveRequested,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    SeedsChanged,
    Send,
    SendFailed,
    SendHeartbeat,
    SendReply,
    ShutdownRequested,
    StartRequested,
    StatusChangeRequested,
    TimerDue,
    WakeAt,
    Warn,
    WatchEnded,
)
from gossiper.core.endpoints import Networks
from gossiper.core.events import EndpointAlive, EndpointJoined, EndpointReplaced, Event
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.exchange.schedule import ExchangeSchedule
from gossiper.core.failure_detector import NormalModel
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.identity.removal import build_assassination, build_removal
from gossiper.core.leadership import Leadership
from gossiper.core.lifecycle import Lifecycle, Phase
from gossiper.core.liveness.detection import FailureDetection
from gossiper.core.liveness.heartbeats import HEARTBEAT_PARTNERS, LOCAL_PAUSE_SECONDS, GossipedHeartbeats
from gossiper.core.liveness.local_health import OVERLOAD_SCORE, SLOW_CALL_FRACTION, LocalHealth
from gossiper.core.liveness.monitors import Monitors
from gossiper.core.liveness.opinions import build_view_reply
from gossiper.core.liveness.probes import Probes
from gossiper.core.liveness.timeouts import Timeouts
from gossiper.core.messages import (
    ALL_BUCKETS,
    NO_BUCKETS,
    PROTOCOL_VERSION,
    STARTUP_GENERATION,
    AddressedRequest,
    EchoReply,
    EchoRequest,
    EndpointState,
    Farewell,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Heartbeat,
    IndirectEchoAck,
    IndirectEchoRequest,
    Liveness,
    Receipt,
    Removal,
    Request,
    Rumour,
    Sender,
    Suspicion,
    ViewRequest,
    WatchRequest,
)
from gossiper.core.owners import Owners
from gossiper.core.protocol import check_compatibility
from gossiper.core.quarantine import SavedPeer
from gossiper.core.startup.identity import JoinRequest
from gossiper.core.startup.search import Search
from gossiper.core.state import ClusterState
from gossiper.core.versions import Now
from gossiper.errors import LifecycleError, NotRunningError, PeerProtocolError
from gossiper.limits import HEALTH_SCORE_MAX

#: The maximum number of live peers that are notified of a shutdown or leave directly. They notify the rest.
ANNOUNCE_PEERS_MAX: Final = 16
#: The maximum number of new seeds that are contacted as soon as the seed list changes. The rest is left to the rounds.
NEW_SEEDS_CONTACTED_MAX: Final = 3

_Beat = TypeVar("_Beat", Heartbeat, EchoReply)


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineConfig:
    """The engine's settings. See ``GossipConfig`` for the fields that both classes share."""

    cluster_name: str
    endpoint: str
    interval_ms: int
    phi_threshold: float = 8.0
    acceptable_pause_seconds: float = 3.0
    failure_detection: str = "monitors"
    join: JoinRequest = field(default_factory=JoinRequest)
    saved_peers: tuple[SavedPeer, ...] = ()
    """The peers that an earlier run has saved on disk."""
    min_members: int = 1
    forget_seconds: float = math.inf
    quiet_keys: tuple[str, ...] = ()
    allowed_networks: tuple[str, ...] = ()


class GossipEngine:
    """The gossip state machine of one node. ``state`` may be read between calls to ``handle``."""

    def __init__(self, config: EngineConfig, *, rng: Random, now: Now) -> None:
        """Create an engine in generation 0.

        ``SeedsChanged`` starts its search for the cluster. When ``search.outcome`` allows it, the caller persists a
        generation and sends ``StartRequested``.
        """
        interval_seconds = config.interval_ms / 1000
        uses_monitors = config.failure_detection == Monitors.name
        self.config = config
        self.state = ClusterState(
            Sender(
                config.cluster_name,
                PROTOCOL_VERSION,
                config.endpoint,
                STARTUP_GENERATION,
                failure_detection=config.failure_detection,
            ),
            config.interval_ms,
            now,
            neighbor_count=FANOUT if uses_monitors else HEARTBEAT_PARTNERS,
            forget_seconds=config.forget_seconds,
            networks=Networks(config.allowed_networks),
        )
        self.health = health = LocalHealth(interval_seconds)
        self._probes = Probes(self.state, rng)
        self.detection: FailureDetection
        if uses_monitors:
            timeouts = Timeouts(self.state, health, config.phi_threshold, NormalModel(config.acceptable_pause_seconds))
            self.detection = Monitors(self.state, self._probes, timeouts, rng, self._may_watch)
        else:
            self.detection = GossipedHeartbeats(self.state, self._probes, phi_threshold=config.phi_threshold)
        self.local = LocalEndpoint(self.state, config.interval_ms)
        self.state.restore_peers(config.saved_peers, config.join.host_id)
        self.rumours = RumourQueue(self.state, health, rng, quiet_keys=config.quiet_keys)
        self._diagnostics = Diagnostics(self.state, health, interval_seconds)
        self.user_events = UserEvents(self.state, self.rumours)
        self.lifecycle = Lifecycle(self.state)
        self.owners = Owners(self.state, self.lifecycle)
        self.leadership = Leadership(self.state, self.local, self.lifecycle, rng, min_members=config.min_members)
        self._digests = DigestExchange(self.state, self.detection, rng)
        former_peers = {peer.endpoint: peer.host_id for peer in config.saved_peers if peer.endpoint in self.state.table}
        self.search = Search(self.state, self.lifecycle, self._digests, config.join, former_peers)
        self.is_introduced = True
        """Whether a member has received this node's state, and has afterward reported the members that it knows.

        Of two nodes that join through the same member, one then knows the other, even if that member stops at once.
        """
        self.schedule = ExchangeSchedule(
            self.state,
            self.state.overlay,
            health,
            rng,
            needs_every_round=self.detection.needs_every_round,
        )
        self._is_watched = False
        self._rng = rng
        self._last_round_at = now.monotonic
        self._round_due = math.inf
        self._wake_at = math.inf

    @property
    def stopped(self) -> bool:
        """Whether this node has stopped participating in gossip."""
        return self.local.stopped

    @property
    def generation(self) -> int:
        """The current generation of this node."""
        return self.local.generation

    @property
    def heartbeat(self) -> int:
        """The latest heartbeat of this node."""
        return self.local.heartbeat

    def get_deadline_multiplier(self, peer: str) -> float:
        """Return the factor that extends the deadline of a call. A slow peer must handle abandoned calls too."""
        return max(self.health.multiplier, self.detection.get_multiplier(self.state.table.get(peer)))

    def split_peers_by_ack(self, version: int) -> tuple[list[str], list[str]]:
        """Split the live peers into those that have acknowledged the local ``version`` and those that have not."""
        peers = self.state.peers.live
        informed_peers = [peer.endpoint for peer in peers if peer.acked_local_version >= version]
        return informed_peers, [peer.endpoint for peer in peers if peer.acked_local_version < version]

    def handle(self, event: EngineEvent, now: Now) -> list[Effect]:
        """Process one event. ``now.monotonic`` must never decrease between calls.

        Returns:
            The effects that the caller must execute, in order.

        Raises:
            PeerProtocolError: If a request is rejected. No state has changed.
            PublishError: If a value is invalid. No state has changed.
            LifecycleError: If the current status does not allow the operation. No state has changed.
            NotRunningError: If this node has stopped.
        """
        self.state.table.now = now
        if self.lifecycle.is_starting:
            return self._handle_while_starting(event)
        health_score = self.health.score
        self._detect_pause()
        effects = self._dispatch(event)
        effects += self.detection.handle(event)
        if self.health.score > health_score and self._is_watched and not isinstance(event, RoundDue):
            # The overdue round may be queued behind many messages, and the watcher must learn that this node is slow.
            effects.append(SendHeartbeat(self._build_heartbeat(Heartbeat)))
        if self.state.claims or self.state.needs_new_generation or self.state.hosts.winner:
            effects += self.local.handle_claims()
        effects += self._run_timers()
        if not self.stopped:
            effects += self._probes.send_waiting()
        changes = self.state.table.drain_events()
        self.lifecycle.update()
        self.leadership.handle_events(changes)
        leader_changes, leadership_effects = self.leadership.step()
        effects += leadership_effects
        changes += self.state.table.drain_events()
        self.owners.handle_events(changes)
        effects += self._diagnostics.handle_events(changes) if changes else []
        effects += self._spread_changes(event, changes)
        self._record_publishes(effects)
        effects += self._send_rumours()
        effects += self._report_rejections()
        # Notify first, because a Send rejected as busy re-enters handle() before the rest of this list is executed.
        return [*map(Notify, (*changes, *leader_changes)), *map(self._address_to_receiver, effects)]

    def _handle_while_starting(self, event: EngineEvent) -> list[Effect]:
        effects: list[Effect] = []
        match event:
            case SeedsChanged(seeds, errors):
                self.schedule.set_seeds(seeds)
                self.search.set_seeds(seeds, errors)
            case RequestReceived(request):
                try:
                    self._check_peer(request.sender)
                except PeerProtocolError as error:
                    # This node speaks for no cluster yet, so its rejection must not end the search of the sender.
                    raise PeerProtocolError("not_running", f"this node is starting; {error.detail}") from None
                effects = self.search.handle_request(request)
            case ReplyReceived(peer, GossipDigestSyn() as syn, GossipDigestAck() as ack):
                failure = self._find_reply_failure(event)
                effects = self.search.handle_failure(failure) if failure else self.search.handle_ack(peer, syn, ack)
            case SendFailed():
                effects = self.search.handle_failure(event)
            case StartRequested():
                self._start(event)
                return list(map(Notify, self._drain_peer_events()))
        return [*map(Notify, self._drain_peer_events()), *effects, *self.search.step(), *self._report_rejections()]

    def _drain_peer_events(self) -> list[Event]:
        """Return the events of a starting node. Subscribers would take the former node at its address for itself."""
        self.state.table.drain_verdicts()
        changes = self.state.table.drain_events()
        self.leadership.handle_events(changes)
        return [
            c for c in changes if isinstance(c, EndpointReplaced) or getattr(c, "endpoint", "") != self.state.endpoint
        ]

    def _start(self, request: StartRequested) -> None:
        status = parse_status(request.values.get(ApplicationState.STATUS))
        if status not in INITIAL_STATUSES:
            expected_statuses = ", ".join(sorted(filter(None, INITIAL_STATUSES)))
            raise LifecycleError(f"cannot start with status {status}: expected no status or one of {expected_statuses}")
        self.local.start(request.generation, request.values)
        self.lifecycle.start(request.alone_seconds)
        self.lifecycle.update()
        self.leadership.contact.record_reply(None)
        self._last_round_at = self.state.now.monotonic
        self._set_seeds(self.schedule.seeds)
        self.schedule.silent_seeds = dict.fromkeys(self.search.targets.skipped)
        self.schedule.polled_peer = next(iter(self.search.members_that_replied), None)
        self.is_introduced = self.schedule.polled_peer is None

    def _spread_changes(self, event: EngineEvent, changes: list[Event]) -> list[Effect]:
        """Queue rumours for what has changed, and adapt the digest exchanges and the heartbeat stream to it."""
        verdicts = self.state.table.drain_verdicts()
        source, rumour = _get_origin(event)
        is_poll = source == self.schedule.polled_peer and isinstance(getattr(event, "request", None), GossipDigestSyn)
        if is_poll and isinstance(event, ReplyReceived):
            has_news = any(isinstance(change, EndpointJoined | EndpointAlive) for change in changes)
            has_news |= isinstance(event.reply, GossipDigestAck) and event.reply.health_score >= OVERLOAD_SCORE
            self.schedule.record_poll_reply(
                has_news=has_news or not self.is_introduced, deadline_fraction=event.deadline_fraction
            )
        # A change that arrives as a rumour has probably reached the other members too.
        if (changes or verdicts) and rumour is None:
            self.schedule.record_difference()
        if self.stopped or not (changes or verdicts or is_poll):
            return []
        if not isinstance(event, LeaveRequested):
            skips_joins = is_poll or not self._may_watch()
            self.rumours.add_changes(changes, verdicts, source=source, received=rumour, skips_joins=skips_joins)
        return self.detection.handle_changes(verdicts)

    def _may_watch(self) -> bool:
        """Return False while this node is stopped, or joins together with many others, which changes the rings."""
        if self.stopped:
            return False
        return self.schedule.polled_peer is None or (
            self.state.table.local.verdict > 0 and not self.state.is_cluster_forming
        )

    def _record_publishes(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Published):
                self.rumours.record_publish(effect.version)

    def _report_rejections(self) -> list[Effect]:
        """Return the metrics for rejected message entries."""
        if not self.state.rejected:
            return []
        rejections, self.state.rejected = self.state.rejected, Counter()
        return [Count("gossiper_refused_entries_total", *entry) for entry in rejections.items()]

    def _dispatch(self, event: EngineEvent) -> list[Effect]:
        match event:
            case RoundDue(late_seconds):
                return [] if self.stopped else self._run_round(late_seconds)
            case TimerDue() | HeartbeatReceived() | WatchEnded():
                return []  # The timers run, and the failure detection observes, after every event.
            case RequestReceived(request):
                return self._handle_request(request)
            case ReplyReceived():
                self._record_call_duration(event)
                return self._handle_reply(event)
            case SendFailed():
                return self._handle_send_failure(event)
            case GenerationPersisted(generation):
                self.local.handle_generation_persisted(generation)
                self.schedule.record_difference()
                return []
            case GenerationNotPersisted():
                return self.local.handle_persist_failure(event)
            case EnableRequested(generation):
                self._enable(generation)
                return []
            case SeedsChanged(seeds):
                return self._change_seeds(seeds)
            case CandidacyRequested() | HigherTokenReported() | JobCompleted():
                self.leadership.handle_command(event)
                return []
            case ShutdownRequested():
                return [] if self.stopped else self._shut_down()
        if self.stopped:
            raise NotRunningError("this node has announced its shutdown and no longer accepts operations")
        return self._handle_command(event)

    # -- rounds and timers -------------------------------------------------------------------------------------------

    def _run_round(self, late_seconds: float) -> list[Effect]:
        """Run one gossip round: push the next heartbeat, check all endpoints and exchange digests if that is due."""
        state, now, health = self.state, self.state.now.monotonic, self.health
        paused_seconds = now - self._last_round_at
        self._last_round_at = now
        self._round_due = now + self.config.interval_ms / 1000
        health.start_round(now, late_seconds)
        effects: list[Effect] = [*self.local.tick()]
        if self._is_watched:
            effects.append(SendHeartbeat(self._build_heartbeat(Heartbeat)))
        if paused_seconds > max(LOCAL_PAUSE_SECONDS, 2 * self.config.interval_ms / 1000):
            text = f"this process was paused for {paused_seconds:.1f} s; convictions are temporarily suspended"
            effects += [Count("gossiper_local_pauses_total"), Warn("local_pause", text)]
        state.remove_expired()
        is_convicted = self.lifecycle.phase is Phase.ISOLATED and state.table.local.is_convicted
        self.leadership.start_round()
        self.owners.review_unjudged()
        effects += self._diagnostics.check(is_convicted=is_convicted)
        effects += self.local.persist_if_due()
        self._probes.start_round()
        effects += self.detection.start_round()
        # Peers may have convicted a node that was paused, and they readmit one that calls them.
        is_in_doubt = paused_seconds > self.detection.base_timeout_seconds / 2 or is_convicted
        if is_in_doubt or self.state.overlay.silent:
            self.schedule.record_difference()
        return [*effects, *self._start_exchanges(), Count("gossiper_rounds_total")]

    def _start_exchanges(self) -> list[Effect]:
        peers = self.schedule.start_round()
        if self.config.min_members > 1 and (last_peer := self.leadership.contact.peer_to_confirm) is not None:
            peers = list(dict.fromkeys((*peers, last_peer)))
        effects: list[Effect] = []
        for peer in peers:
            effects.append(self._start_exchange(peer))
            if self.config.min_members > 1 and self.leadership.contact.is_cut_off and self.leadership.has_resigned:
                # If only the replies are lost, no exchange delivers this node's resignation.
                effects.append(Send(peer, Rumour(self.state.sender, (self._build_local_state(),))))
        return effects

    def _start_exchange(self, peer: str) -> Send:
        # A node that is catching up expects differences, so checksums would only cost it another round trip.
        return Send(peer, self._digests.build_syn(ALL_BUCKETS if peer == self.schedule.polled_peer else NO_BUCKETS))

    def _build_heartbeat(self, message_type: type[_Beat]) -> _Beat:
        return message_type(self.state.sender, self.heartbeat, self.health.score)

    def _detect_pause(self) -> None:
        """Record a local pause if the current event arrives long after a round was due."""
        is_late = self.state.now.monotonic > self._round_due and not self.stopped
        if is_late and self.health.record_delay(self._round_due, self.state.now.monotonic):
            self._round_due = math.inf  # Record each pause only once.

    def _run_timers(self) -> list[Effect]:
        """Run all timers that are due, regardless of which event is being handled."""
        effects: list[Effect] = []
        due = self.state.now.monotonic + TIMER_TOLERANCE_SECONDS
        if self.detection.due <= due and not self.stopped:
            effects += self.detection.step()
        if self.schedule.due <= due and not self.stopped:
            effects += [self._start_exchange(peer) for peer in self.schedule.poll()]
        return effects

    def _send_rumours(self) -> list[Effect]:
        """Return the effects that send due rumours and schedule the next wakeup."""
        now = self.state.now.monotonic + TIMER_TOLERANCE_SECONDS
        if self._wake_at <= now:
            self._wake_at = math.inf
        effects = self.rumours.step()
        due = self.rumours.due
        if not self.stopped:
            due = min(due, self.detection.due, self.schedule.due)
            due = min(due, self.leadership.due, self.lifecycle.due)
        if due < self._wake_at:
            self._wake_at = due
            effects.append(WakeAt(due))
        return effects

    # -- messages ----------------------------------------------------------------------------------------------------

    def _handle_request(self, request: Request) -> list[Effect]:
        self._check_sender(request.sender)
        if isinstance(request, AddressedRequest):
            self._check_receiver(request.receiver)
        effects = self._dispatch_request(request)
        self._record_contact(request.sender)
        return effects

    def _dispatch_request(self, request: Request) -> list[Effect]:
        match request:
            case GossipDigestSyn():
                if request.sender.generation == STARTUP_GENERATION:
                    self.rumours.record_newcomer(request.sender.endpoint)
                effects, has_updates = self._digests.handle_syn(request, self.health.score)
                if has_updates:
                    self.schedule.record_difference()
                return effects
            case GossipDigestAck2():
                return [SendReply(Receipt(self._apply_push(request)))]
            case Rumour():
                new_count = self._apply_push(request)
                return [SendReply(Receipt(new_count)), *self.user_events.handle_rumour(request)]
            case Farewell(sender, state) | Removal(sender, state):
                return [SendReply(Receipt(self.state.apply([state], sender.endpoint, solicited=False)))]
            case EchoRequest(_, generation):
                self._record_probe(generation)
                return [SendReply(self._build_heartbeat(EchoReply))]
            case WatchRequest(_, generation):
                self._record_probe(generation)
                self._is_watched = True
                return [SendReply(self._build_heartbeat(Heartbeat))]
            case IndirectEchoRequest() | IndirectEchoAck() | Suspicion():
                return [SendReply(Receipt())]
            case ViewRequest():
                return [SendReply(build_view_reply(self.state, self.detection, request))]

    def _record_probe(self, generation: int) -> None:
        if generation == self.generation:
            self._diagnostics.was_probed = True
            self.local.record_probe(generation)
            self.lifecycle.was_reached = True

    def _record_contact(self, sender: Sender) -> None:
        """Have the sender of a message probed if it is not alive, so that one of its first contacts admits it."""
        member = self.state.table.get(sender.endpoint, sender.generation)
        if member is not None and member.generation:
            self.state.peers.record_call(member)
            self._probes.request(member)

    def _apply_push(self, push: GossipDigestAck2 | Rumour) -> int:
        updated_count = self.state.apply(push.states, push.sender.endpoint, solicited=False)
        if any(state.from_version and not self.state.is_known(state) for state in push.states):
            self.schedule.record_difference()  # An earlier delta is missing.
        return updated_count

    def _address_to_receiver(self, effect: Effect) -> Effect:
        """Return ``effect`` with the peer's host id as its receiver, so that any other node at that address rejects it.

        A checksum for a live member omits the host id. A foreign node learns nothing from it, and rejects what follows.
        """
        if not isinstance(effect, Send) or not isinstance(effect.request, AddressedRequest):
            return effect
        peer, request, member = effect.peer, effect.request, self.state.table.get(effect.peer)
        if member is None or self._is_last_seed(peer):
            return effect
        if isinstance(request, Rumour) and not request.states and peer in self.rumours.newcomers:
            return effect  # The table may still hold the previous node at this address.
        if isinstance(request, GossipDigestSyn) and not request.buckets.indexes and member.liveness is Liveness.ALIVE:
            return effect
        return Send(peer, replace(request, receiver=member.host_id or ""))

    def _is_last_seed(self, peer: str) -> bool:
        """Return True if ``peer`` is a seed and all other seeds, which may include this node, are down or unknown.

        A member that lost its data directory rejoins through a live seed. If no seed is live, the member starts its own
        cluster under a new host id. Contacting the last seed regardless of its host id lets the two clusters merge.
        """
        other_seeds = (self.state.table.get(seed) for seed in self.schedule.seeds if seed != peer)
        return peer in self.schedule.seeds and all(
            seed is None or seed.liveness is Liveness.DOWN for seed in other_seeds
        )

    def _check_receiver(self, receiver: str) -> None:
        if receiver not in {"", self.state.table.local.host_id}:
            raise PeerProtocolError(
                "wrong_receiver", "the message is for another node that previously had this address"
            )

    def _check_sender(self, sender: Sender) -> None:
        if self.stopped:
            raise PeerProtocolError("not_running", "this node has announced its shutdown")
        self._check_peer(sender)
        if sender.endpoint == self.config.endpoint:
            if sender.generation == self.generation:
                raise PeerProtocolError("came_back", "this node contacted itself through a seed that resolves to it")
            raise PeerProtocolError("own_endpoint", f"two nodes advertise {sender.endpoint}; give each its own address")

    def _check_peer(self, sender: Sender) -> None:
        check_compatibility(self.state.sender, sender)
        if sender.endpoint != self.state.endpoint and not self.state.is_allowed(sender.endpoint):
            raise PeerProtocolError("not_allowed", f"{sender.endpoint} is not in this node's allowed_networks")

    def _record_call_duration(self, event: ReplyReceived) -> None:
        if isinstance(event.request, EchoRequest | IndirectEchoRequest | IndirectEchoAck | Suspicion) or (
            isinstance(event.reply, GossipDigestAck)
            and not (isinstance(event.request, GossipDigestSyn) and event.request.buckets.indexes)
        ):
            self.health.record_call(event.deadline_fraction)

    def _find_reply_failure(self, event: ReplyReceived) -> SendFailed | None:
        """Return the failure that a reply amounts to if its sender cannot be a member, and otherwise None."""
        try:
            if not isinstance(event.reply, Receipt):
                self._check_peer(event.reply.sender)
        except PeerProtocolError as error:
            return SendFailed(event.peer, event.request, error.reason, str(error), is_permanent=True)
        return None

    def _handle_reply(self, event: ReplyReceived) -> list[Effect]:
        peer, request, reply = event.peer, event.request, event.reply
        if isinstance(reply, Receipt) or reply.sender.endpoint == peer:
            self._diagnostics.record_reply(peer, request)
        if (failure := self._find_reply_failure(event)) is not None:
            warning = Warn(f"{peer} {failure.reason}", f"rejected a reply from {peer}: {failure.detail}")
            return [warning, *self._reject_reply(failure)]
        self.leadership.contact.record_reply(peer)
        self.schedule.silent_seeds.pop(peer, None)
        match request, reply:
            case GossipDigestSyn() as syn, GossipDigestAck() as ack:
                fraction = event.deadline_fraction * self.schedule.get_deadline_factor(peer)
                effects = self._handle_ack(peer, syn, ack, was_fast=fraction < SLOW_CALL_FRACTION)
                member = self.state.table.get(peer, ack.sender.generation)
                if ack.sender.endpoint == peer and member is not None and member.is_alive:
                    delay_score = min(HEALTH_SCORE_MAX, int(fraction / SLOW_CALL_FRACTION))
                    self.state.peers.record_reply(member, max(ack.health_score, delay_score))
                return effects
            case EchoRequest() as probe, EchoReply() as echo:
                return self._handle_probe_reply(peer, probe, echo)
            case GossipDigestAck2() | Rumour() | Farewell() as push, Receipt() as receipt:
                return self._handle_receipt(peer, push, receipt)
        return []

    def _handle_ack(self, peer: str, syn: GossipDigestSyn, ack: GossipDigestAck, *, was_fast: bool) -> list[Effect]:
        if self.stopped or ack.sender.generation == STARTUP_GENERATION:
            return []
        if not ack.bucket_checksums:
            self.lifecycle.record_exchange(is_complete=not ack.deferred)
        effects, has_updates = self._digests.handle_ack(peer, syn, ack, was_fast=was_fast and not ack.health_score)
        if has_updates:
            self.schedule.record_difference()
        self._record_contact(ack.sender)
        if not self.is_introduced:
            member = self.state.table.get(ack.sender.endpoint)
            self.is_introduced = member is not None and member.acked_local_version > 0
        return effects

    def _handle_receipt(self, peer: str, push: Push, receipt: Receipt) -> list[Effect]:
        self.rumours.record_reply(peer, push)
        member = self.state.table.get(peer)
        acked_version = 0 if member is None else member.acked_local_version
        effects: list[Effect] = (
            [Count("gossiper_push_news_total", "", receipt.updated_count)] if receipt.updated_count else []
        )
        for state in (push.state,) if isinstance(push, Farewell) else push.states:
            if state.endpoint == self.config.endpoint and state.from_version <= acked_version:
                self.state.record_peer_knowledge(member, state.generation, state.states_version)
                if not (self.is_introduced or acked_version or self.stopped):
                    effects.append(self._start_exchange(peer))
        return effects

    def _handle_probe_reply(self, peer: str, request: EchoRequest, reply: EchoReply) -> list[Effect]:
        if reply.sender.endpoint != peer:
            failure = SendFailed(peer, request, f"{reply.sender.endpoint} replied instead")
            return [Count("gossiper_echo_mismatches_total"), *self._reject_reply(failure)]
        self._probes.record_outcome(peer, request)
        member = self.state.table.get(peer)
        if member is None or member.is_stopped:
            return []
        if reply.sender.generation == member.generation:
            return self.detection.handle_probe_reply(member, reply)
        effects = self.detection.handle(SendFailed(peer, request, "restarted"))
        if reply.sender.generation > member.generation and member.is_alive and not self.stopped:
            effects.append(self._start_exchange(peer))
        return effects

    def _reject_reply(self, failure: SendFailed) -> list[Effect]:
        """Treat a reply as a failure of its call."""
        return [*self._handle_send_failure(failure), *self.detection.handle(failure)]

    def _handle_send_failure(self, event: SendFailed) -> list[Effect]:
        peer, request, reason = event.peer, event.request, event.reason
        if isinstance(request, Push):
            self.rumours.record_failure(peer, request, reason)
        if reason in ABSENT_REASONS:
            self.schedule.silent_seeds.pop(peer, None)
        effects = self._diagnostics.record_failure(peer, request, reason)
        match request:
            case EchoRequest(_, generation):
                self._probes.record_outcome(peer, request)
                if (member := self.state.table.get(peer, generation)) is not None:
                    self.state.peers.record_probe_failure(member)
                    self.owners.review_unjudged()
            case GossipDigestSyn() if peer == self.schedule.polled_peer:
                self.schedule.record_poll_failure(is_late=reason in {"deadline", "busy"})
        if isinstance(request, GossipDigestSyn | Push) and self.state.is_live_member(peer) and not self.stopped:
            self.schedule.record_difference()
        return effects

    # -- application and operator commands ---------------------------------------------------------------------------

    def _handle_command(
        self,
        event: Publish
        | StatusChangeRequested
        | HealthChangeRequested
        | LeaveRequested
        | RemoveRequested
        | AssassinateRequested
        | Broadcast,
    ) -> list[Effect]:
        match event:
            case Publish():
                return [*self.local.publish(event)]
            case StatusChangeRequested(status):
                if status in {Status.LEFT, Status.SHUTDOWN}:
                    raise LifecycleError(
                        f"cannot set status {status} directly; leave the cluster or stop the node instead"
                    )
                return [*self.local.change_status(status, {})]
            case HealthChangeRequested(serving, reason):
                self.local.publish_managed({ApplicationState.HEALTH: format_health(serving=serving, reason=reason)})
                return []
            case LeaveRequested():
                # Leaving before NORMAL withdraws REPLACES, so the dead node is not forgotten.
                keeps_replaces = (
                    self.local.status in JOINED_STATUSES or ApplicationState.REPLACES not in self.local.values()
                )
                published_effects = self.local.change_status(
                    format_left_status(self.state.now.wall), {} if keeps_replaces else {ApplicationState.REPLACES: None}
                )
                return [*published_effects, *self._announce()]
            case RemoveRequested(host_id):
                return self._remove(build_removal(self.state, host_id))
            case AssassinateRequested(endpoint, force):
                return self._remove(build_assassination(self.state, endpoint, force=force))
            case Broadcast(user_event):
                return self.user_events.broadcast(user_event)

    def _remove(self, removal_state: EndpointState) -> list[Effect]:
        """Apply a removal and return a message for the removed node. All other nodes receive it as a rumour."""
        self.state.apply([removal_state], self.config.endpoint)
        return [Send(removal_state.endpoint, Removal(self.state.sender, removal_state))]

    def _shut_down(self) -> list[Effect]:
        effects = [*self.detection.stop()]
        self.schedule.stop_polling()
        if self.local.status not in SILENT_STATUSES:
            self.leadership.publish_job_runs()
            effects += self.local.change_status(f"{Status.SHUTDOWN},true", {})
            effects += self._announce()
        self.local.stopped = True
        self._record_publishes(effects)
        # Events go first, so that peers normally receive them before they learn that their sender has stopped.
        return [*self.rumours.close(), *effects]

    def _build_local_state(self) -> EndpointState:
        return self.state.table.local.build_state()

    def _announce(self) -> list[Effect]:
        """Return messages that push the full local state to its peers before this node stops gossiping."""
        state, farewell = self.state, Farewell(self.state.sender, self._build_local_state())
        # The monitors come first, because they would otherwise investigate this node's silence.
        monitors = self.detection.get_ballot(state.table.local).monitors
        count = min(len(state.peers.live), ANNOUNCE_PEERS_MAX) or FANOUT
        return [Send(peer, farewell) for peer in list(dict.fromkeys((*monitors, *self.rumours.rank_peers())))[:count]]

    def _enable(self, generation: int) -> None:
        if not self.stopped:
            raise LifecycleError("cannot enable gossip: it is already running")
        if self.local.status != Status.SHUTDOWN:
            raise LifecycleError(f"cannot enable gossip: expected status shutdown, got {self.local.status}")
        self.local.resume(generation, {ApplicationState.STATUS: Status.NORMAL.value})
        self.local.stopped = False
        # Every peer appears to have been silent, but this was not a pause and must not lower local health.
        now = self.state.now.monotonic
        self.health.record_gossip_disabled(self._last_round_at, now)
        self._last_round_at, self._round_due = now, math.inf
        self.lifecycle.resume()
        self.detection.resume()
        self.schedule.record_difference()

    def _change_seeds(self, seeds: tuple[str, ...]) -> list[Effect]:
        """Contact new seeds that are not known members at once, because they may belong to a separate cluster."""
        old_seeds = set(self.schedule.seeds)
        self._set_seeds(seeds)
        strangers = [seed for seed in self.schedule.seeds if seed not in old_seeds and seed not in self.state.table]
        count = 0 if self.stopped else min(len(strangers), NEW_SEEDS_CONTACTED_MAX)
        return [self._start_exchange(seed) for seed in self._rng.sample(strangers, count)]

    def _set_seeds(self, seeds: tuple[str, ...]) -> None:
        self.schedule.set_seeds(seeds)
        # A seed may be a name for a member that advertises another endpoint, and replied during the search.
        self.state.seeds = frozenset((*seeds, *self.search.members_that_replied))


def _get_origin(event: EngineEvent) -> tuple[str, Rumour | None]:
    """Return the sender of the message behind ``event``, and the message itself if it is a rumour."""
    if isinstance(event, RequestReceived):
        request = event.request
        return request.sender.endpoint, request if isinstance(request, Rumour) else None
    return (event.peer, None) if isinstance(event, ReplyReceived) else ("", None)
