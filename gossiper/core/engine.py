"""The gossip state machine, which makes all of a node's decisions in ``handle(event, now) -> effects``.

The engine performs no I/O and has no clock or random source of its own. ``gossiper.member`` feeds it events and
executes the returned effects in order. A request either produces exactly one ``SendReply`` effect, or is rejected
before any state has changed.

The engine delegates to these modules:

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
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, TypeVar

import numpy as np

from gossiper.core.application_states import (
    COMPACT,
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
from gossiper.core.dissemination.handover import ABSENT_REASONS, Handover, Push
from gossiper.core.dissemination.recipients import Recipients
from gossiper.core.dissemination.rumours import FANOUT, TIMER_TOLERANCE_SECONDS, Rumours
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
    StatusChangeRequested,
    TimerDue,
    WakeAt,
    Warn,
    WatchEnded,
)
from gossiper.core.endpoints import Networks
from gossiper.core.events import EndpointAlive, EndpointJoined, Event
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.exchange.schedule import ExchangeSchedule
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.identity.removal import build_assassination, build_removal
from gossiper.core.leadership import Leadership
from gossiper.core.liveness.local_health import OVERLOAD_SCORE, SLOW_CALL_FRACTION
from gossiper.core.liveness.monitors import MONITOR_COUNT, PROBES_IN_FLIGHT_MAX, Monitors
from gossiper.core.liveness.opinions import build_view_reply
from gossiper.core.messages import (
    SHADOW_GENERATION,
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
    Receipt,
    Removal,
    Request,
    Rumour,
    Sender,
    Suspicion,
    ViewRequest,
    WatchRequest,
)
from gossiper.core.overlay import Overlay
from gossiper.core.owners import Owners
from gossiper.core.participation import Participation
from gossiper.core.protocol import check_protocol_version
from gossiper.core.quarantine import SavedPeer
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.errors import LifecycleError, NotRunningError, PeerProtocolError
from gossiper.limits import HEALTH_SCORE_MAX

#: The number of heartbeat intervals that the failure detector keeps per endpoint.
PHI_WINDOW_SIZE: Final = 1000
#: The CAPABILITIES values of a node with and without support for compact digests.
CAPABILITIES: Final = f"plain,{COMPACT}"
CAPABILITIES_PLAIN: Final = "plain"
#: The number of neighbors of a member that relies on gossiped heartbeats. With fewer, they spread more slowly.
HEARTBEAT_PARTNERS: Final = 32
#: A longer gap between rounds means that this process was paused. Heartbeats that arrived meanwhile are still unread,
#: so it convicts nobody on gossiped heartbeats for this long afterward. This is Cassandra's ``max_local_pause``.
LOCAL_PAUSE_SECONDS: Final = 5.0
#: The cap on that time without monitors. A pause must be noticed before it can make phi exceed the threshold.
LOCAL_PAUSE_INTERVALS_MAX: Final = 10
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
    uses_monitors: bool = False
    """Whether monitors detect failures. Otherwise this node decides alone, from the heartbeats in digests."""
    seeds: tuple[str, ...] = ()
    known_peers: Mapping[str, str] = field(default_factory=dict)
    """A mapping from endpoint to host id for the peers known from an earlier run or from the shadow round."""
    reported_peers: Mapping[str, bool] = field(default_factory=dict)
    """The members that the shadow round reported as running, and whether each of them replied itself."""
    saved_peers: tuple[SavedPeer, ...] = ()
    """The peers whose details, such as host id and generation, were saved on disk by an earlier run."""
    found_members: bool = False
    """Whether a member replied during the shadow round."""
    search_intervals: int = 0
    """How long this node searches for members before it leads alone, if none replied during the shadow round."""
    min_members: int = 1
    forget_seconds: float = math.inf
    quiet_keys: tuple[str, ...] = ()
    allowed_networks: tuple[str, ...] = ()


class GossipEngine:
    """The gossip state machine of one node. ``state`` may be read between calls to ``handle``."""

    def __init__(
        self,
        config: EngineConfig,
        *,
        generation: int,
        values: Mapping[str, str | None],
        rng: Random,
        now: Now,
    ) -> None:
        """Create an engine that publishes ``values`` in ``generation``, which must already be persisted.

        Raises:
            LifecycleError: If ``values`` has a status in which a node cannot start.
        """
        status = parse_status(values.get(ApplicationState.STATUS))
        if status not in INITIAL_STATUSES:
            expected_statuses = ", ".join(sorted(filter(None, INITIAL_STATUSES)))
            raise LifecycleError(f"cannot start with status {status}: expected no status or one of {expected_statuses}")
        interval_seconds = config.interval_ms / 1000
        windows = ArrivalWindows(
            size=PHI_WINDOW_SIZE, first_interval_seconds=2 * interval_seconds, interval_seconds_max=2 * interval_seconds
        )
        detector = PhiAccrualFailureDetector(threshold=config.phi_threshold, model=ExponentialModel(), windows=windows)
        self.config = config
        self.state = ClusterState(
            detector,
            endpoint=config.endpoint,
            cluster_name=config.cluster_name,
            now=now,
            forget_seconds=config.forget_seconds,
            networks=Networks(config.allowed_networks),
            uses_monitors=config.uses_monitors,
        )
        self.local = LocalEndpoint(self.state, config.interval_ms)
        self.local.start(generation, values)
        self.state.claim_host_id()
        self.state.restore_peers(config.known_peers, config.saved_peers)
        self.state.drain_events()
        self.overlay = Overlay(self.state, max(FANOUT, MONITOR_COUNT) if config.uses_monitors else HEARTBEAT_PARTNERS)
        self.monitors = Monitors(
            self.state,
            self.overlay,
            interval_seconds,
            rng,
            phi_threshold=config.phi_threshold,
            acceptable_pause_seconds=config.acceptable_pause_seconds,
        )
        health = self.monitors.health
        self._rumours = Rumours(self.state, self.overlay, health, quiet_keys=config.quiet_keys)
        self._diagnostics = Diagnostics(self.state, health, interval_seconds)
        self._recipients = Recipients(self.state, self.overlay, config.reported_peers, interval_seconds, rng)
        self.handover = Handover(self.state, self._recipients)
        self.user_events = UserEvents(self.state, self._rumours, self.handover)
        supports_compact = COMPACT in (values.get(ApplicationState.CAPABILITIES) or "").split(",")
        self._participation = Participation(
            self.state, interval_seconds, found_members=config.found_members, search_intervals=config.search_intervals
        )
        self._participation.update()
        self.owners = Owners(self.state, self._participation)
        self.leadership = Leadership(self.state, self.local, self._participation, rng, min_members=config.min_members)
        self._digests = DigestExchange(self.state, rng, compact=supports_compact)
        first_peer = next((peer for peer, has_replied in config.reported_peers.items() if has_replied), None)
        self.is_introduced = first_peer is None
        """Whether a member has received this node's state, and has afterward reported the members that it knows.

        Of two nodes that join through the same member, one then knows the other, even if that member stops at once.
        """
        self.schedule = ExchangeSchedule(self.state, self.overlay, health, rng, first_peer=first_peer)
        self._set_seeds(config.seeds)
        self._is_watched = False
        self._rng = rng
        self._last_round_at = now.monotonic
        self._round_due = math.inf
        self._local_pause_seconds = LOCAL_PAUSE_SECONDS
        if not config.uses_monitors:
            self._local_pause_seconds = min(LOCAL_PAUSE_SECONDS, LOCAL_PAUSE_INTERVALS_MAX * interval_seconds)
        self._no_conviction_until = -math.inf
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

    def split_peers_by_ack(self, version: int) -> tuple[list[str], list[str]]:
        """Split the live peers into those that have acknowledged the local ``version`` and those that have not."""
        table, slots = self.state.table, self.state.live_slots()
        has_version = table.acked_local_version[slots] >= version
        informed_peers, uninformed_peers = (
            [table.get_endpoint(slot) for slot in group.tolist()] for group in (slots[has_version], slots[~has_version])
        )
        return informed_peers, uninformed_peers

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
        self.state.now = now
        health_score = self.monitors.health.score
        self._detect_pause()
        effects = self._dispatch(event)
        if self.monitors.health.score > health_score and self._is_watched and not isinstance(event, RoundDue):
            # The overdue round may be queued behind many messages, and the watcher must learn that this node is slow.
            effects.append(SendHeartbeat(self._build_heartbeat(Heartbeat)))
        if self.state.claims or self.state.needs_new_generation or self.state.host_id_winner:
            effects += self.local.handle_claims()
        if self.state.changed_verdicts and not self.stopped:
            slots = map(self.state.table.find_slot, self.state.changed_verdicts)
            self.monitors.verify_convictions(slot for slot in slots if slot is not None)
        effects += self._run_timers()
        effects += self._send_probes()
        changes = self.state.drain_events()
        self._participation.update()
        self.leadership.handle_events(changes)
        leader_changes, leadership_effects = self.leadership.step()
        effects += leadership_effects
        changes += self.state.drain_events()
        self.owners.handle_events(changes)
        effects += self._diagnostics.handle_events(changes) if changes else []
        effects += self._spread_changes(event, changes)
        if changes:
            self._recipients.handle_events(changes)
        self._record_publishes(effects)
        effects += self._send_rumours()
        effects += self._report_rejections()
        # Notify first, because a Send rejected as busy re-enters handle() before the rest of this list is executed.
        return [*map(Notify, (*changes, *leader_changes)), *map(self._address_to_receiver, effects)]

    def _spread_changes(self, event: EngineEvent, changes: list[Event]) -> list[Effect]:
        """Queue rumours for what has changed, and adapt the digest exchanges and the heartbeat stream to it."""
        verdicts, self.state.changed_verdicts = self.state.changed_verdicts, {}
        source, rumour = _get_origin(event)
        is_poll = source == self.schedule.polled_peer and isinstance(getattr(event, "request", None), GossipDigestSyn)
        if is_poll and isinstance(event, ReplyReceived):
            has_news = any(isinstance(change, EndpointJoined | EndpointAlive) for change in changes)
            has_news |= isinstance(event.reply, GossipDigestAck) and event.reply.health_score >= OVERLOAD_SCORE
            self.schedule.record_poll_reply(
                has_news=has_news or not self.is_introduced, deadline_fraction=event.deadline_fraction
            )
        # A change that arrives as a rumour has probably reached the other members too.
        if self._digests.has_found_difference or ((changes or verdicts) and rumour is None):
            self._digests.has_found_difference = False
            self.schedule.record_difference()
        if self.stopped or not (changes or verdicts or is_poll):
            return []
        if not isinstance(event, LeaveRequested):
            skips_joins = is_poll or not self._may_watch
            self._rumours.queue_changes(changes, verdicts, source=source, received=rumour, skips_joins=skips_joins)
        return self.monitors.replace_lost_watch() if self._may_watch else []

    @property
    def _may_watch(self) -> bool:
        """False while this node joins together with many others, because the rings keep changing."""
        is_admitted = bool(self.state.table.verdict.item(self.state.local_slot))
        return self.schedule.polled_peer is None or (is_admitted and not self.monitors.is_cluster_forming())

    def _record_publishes(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Published):
                self.handover.record_publish(effect.version)

    def _report_rejections(self) -> list[Effect]:
        """Return the metrics for rejected message entries."""
        if not self.state.rejected:
            return []
        rejections, self.state.rejected = self.state.rejected, Counter()
        return [Count("gossiper_refused_entries_total", *entry) for entry in rejections.items()]

    def _dispatch(self, event: EngineEvent) -> list[Effect]:  # noqa: PLR0912 - One case per event.
        match event:
            case RoundDue(late_seconds):
                return [] if self.stopped else self._run_round(late_seconds)
            case TimerDue():
                return []  # Timers run after every event.
            case RequestReceived(request):
                return self._handle_request(request)
            case ReplyReceived():
                self._record_call_duration(event)
                return self._handle_reply(event)
            case SendFailed():
                return self._handle_send_failure(event)
            case HeartbeatReceived(peer, heartbeat):
                return self.monitors.handle_heartbeat(peer, heartbeat)
            case WatchEnded(peer, reason):
                return self.monitors.handle_watch_end(peer, reason)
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
        state, now, health = self.state, self.state.now.monotonic, self.monitors.health
        paused_seconds = now - self._last_round_at
        self._last_round_at = now
        self._round_due = now + self.config.interval_ms / 1000
        health.start_round(now, late_seconds)
        effects: list[Effect] = [*self.local.tick()]
        if self._is_watched:
            effects.append(SendHeartbeat(self._build_heartbeat(Heartbeat)))
        if paused_seconds > max(self._local_pause_seconds, 2 * self.config.interval_ms / 1000):
            # This process was paused, so every peer falsely appears to have been silent.
            self._no_conviction_until = now + self._local_pause_seconds
            text = f"this process was paused for {paused_seconds:.1f} s; convictions are temporarily suspended"
            effects += [Count("gossiper_local_pauses_total"), Warn("local_pause", text)]
        if now >= self._no_conviction_until:
            state.convict_silent(only_unknown=state.uses_monitors)
        state.remove_expired()
        self.leadership.start_round()
        self.owners.start_round()
        effects += self._diagnostics.check(is_convicted=self._participation.is_convicted)
        effects += self.local.persist_if_due()
        state.table.probed_this_round[:] = False
        effects += self.monitors.start_round(may_watch=self._may_watch)
        # Peers may have convicted a node that was paused, and they readmit one that calls them.
        is_in_doubt = paused_seconds > self.monitors.base_timeout_seconds / 2 or self._participation.is_convicted
        if is_in_doubt or self.overlay.silent_slots:
            self.schedule.record_difference()
        return [*effects, *self._start_exchanges(), Count("gossiper_rounds_total")]

    def _start_exchanges(self) -> list[Effect]:
        peers = self.schedule.start_round()
        if self.config.min_members > 1 and (last_peer := self._participation.peer_to_confirm) is not None:
            peers = list(dict.fromkeys((*peers, last_peer)))
        effects: list[Effect] = []
        for peer in peers:
            effects.append(Send(peer, self._digests.build_syn(peer)))
            if self.config.min_members > 1 and self._participation.is_cut_off and self.leadership.has_resigned:
                # If only the replies are lost, no exchange delivers this node's resignation.
                effects.append(Send(peer, Rumour(self.state.sender, (self._build_local_state(),))))
        return effects

    def _build_heartbeat(self, message_type: type[_Beat]) -> _Beat:
        return message_type(
            self.state.sender, self.heartbeat, self.local.heartbeat_age_ms(), self.monitors.health.score
        )

    def _detect_pause(self) -> None:
        """Record a local pause if the current event arrives long after a round was due."""
        is_late = self.state.now.monotonic > self._round_due and not self.stopped
        if is_late and self.monitors.health.record_delay(self._round_due, self.state.now.monotonic):
            self._round_due = math.inf  # Record each pause only once.

    @property
    def grace_seconds(self) -> float:
        """The seconds left in the grace period after a local pause, during which missing heartbeats are ignored."""
        return max(0.0, self._no_conviction_until - self.state.now.monotonic)

    def _run_timers(self) -> list[Effect]:
        """Run all timers that are due, regardless of which event is being handled."""
        effects: list[Effect] = []
        due = self.state.now.monotonic + TIMER_TOLERANCE_SECONDS
        if self.monitors.due <= due and not self.stopped:
            effects += self.monitors.step()
        if self.schedule.due <= due and not self.stopped:
            effects += [Send(peer, self._digests.build_syn(peer, is_plain=True)) for peer in self.schedule.poll()]
        return effects

    def _send_rumours(self) -> list[Effect]:
        """Return the effects that send due rumours and schedule the next wakeup."""
        now = self.state.now.monotonic + TIMER_TOLERANCE_SECONDS
        if self._wake_at <= now:
            self._wake_at = math.inf
        effects: list[Effect] = []
        if self._rumours.due <= now and not self.stopped:
            effects += self._rumours.send()
            effects += [Count("gossiper_pushes_total", "", len(effects))] if effects else []
        if self._rumours.dropped_count:
            effects.append(Count("gossiper_rumours_dropped_total", "", self._rumours.dropped_count))
            self._rumours.dropped_count = 0
        self.handover.record_sends(effects)
        if self.handover.due <= now:
            effects += self.handover.step()
        due = self.handover.due
        if not self.stopped:
            due = min(due, self.monitors.due, self._rumours.due, self.schedule.due)
            due = min(due, self.leadership.due, self._participation.due)
        if due < self._wake_at:
            self._wake_at = due
            effects.append(WakeAt(due))
        return effects

    def _send_probes(self) -> list[Effect]:
        """Return probes for endpoints that appear to be running but are not marked alive, at most once per round."""
        table = self.state.table
        if self.stopped or not np.count_nonzero(table.needs_probe):
            return []
        # Leave half of the budget to investigations, because invented endpoints can use up this part.
        free_capacity = PROBES_IN_FLIGHT_MAX // 2 - int(np.count_nonzero(table.probe_generation))
        if free_capacity <= 0:
            return []
        slots = self.state.probe_candidates().tolist()
        # Randomize the order, because peers learned of the same endpoints and would all probe the same one first.
        return [
            effect
            for slot in self._rng.sample(slots, min(free_capacity, len(slots)))
            for effect in self.monitors.probe(slot)
        ]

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
                if request.sender.generation == SHADOW_GENERATION:
                    self._recipients.record_newcomer(request.sender.endpoint)
                return self._digests.handle_syn(request, self.monitors.health.score)
            case GossipDigestAck2():
                return [SendReply(Receipt(self._apply_push(request)))]
            case Rumour():
                new_count = self._apply_push(request)
                if self.state.is_live_member(request.sender.endpoint):
                    self.monitors.handle_convictions(request.convictions)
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
            case IndirectEchoRequest():
                self.monitors.handle_indirect_probe(request)
                return [SendReply(Receipt())]
            case IndirectEchoAck():
                return [SendReply(Receipt()), *self.monitors.handle_indirect_ack(request)]
            case Suspicion():
                self.monitors.handle_suspicion(request)
                return [SendReply(Receipt())]
            case ViewRequest():
                return [SendReply(build_view_reply(self.state, self.monitors, request))]

    def _record_probe(self, generation: int) -> None:
        if generation == self.generation:
            self._diagnostics.was_probed = True
            self.local.record_probe(generation)
            self._participation.record_probe()

    def _record_contact(self, sender: Sender) -> None:
        """Have the sender of a message probed if it is not alive, so that one of its first contacts admits it."""
        table, slot = self.state.table, self.state.table.find_slot(sender.endpoint)
        if self.state.uses_monitors and slot is not None and sender.generation == table.generation.item(slot) > 0:
            self.state.request_probe(slot)

    def _apply_push(self, push: GossipDigestAck2 | Rumour) -> int:
        updated_count = self.state.apply(push.states, push.sender.endpoint, solicited=False)
        if any(state.from_version and not self.state.is_known(state) for state in push.states):
            self.schedule.record_difference()  # An earlier delta is missing.
        return updated_count

    def _address_to_receiver(self, effect: Effect) -> Effect:
        """Return ``effect`` with the peer's host id as its receiver, so that any other node at that address rejects it.

        Compact digests between live members omit the host id. A foreign node has a different census, so it learns
        nothing from them.
        """
        if not isinstance(effect, Send) or not isinstance(effect.request, AddressedRequest):
            return effect
        peer, request, table = effect.peer, effect.request, self.state.table
        slot = table.find_slot(peer)
        is_stateless = isinstance(request, Rumour) and not request.states
        if slot is None or self._is_last_seed(peer):
            return Send(peer, request)
        if is_stateless and peer in self._recipients.newcomers:
            return Send(peer, request)  # The table may still hold the previous node at this address.
        compact = request.compact if isinstance(request, GossipDigestSyn) else None
        if compact is not None and table.liveness[slot] == LivenessCode.ALIVE:
            return effect
        return Send(peer, replace(request, receiver=self.state.get_host_id(slot) or ""))

    def _is_last_seed(self, peer: str) -> bool:
        """Return True if ``peer`` is a seed and all other seeds, which may include this node, are down or unknown.

        A member that lost its data directory rejoins through a live seed. If no seed is live, the member starts its own
        cluster under a new host id. Contacting the last seed regardless of its host id lets the two clusters merge.
        """
        table = self.state.table
        other_seeds = (table.find_slot(seed) for seed in self.schedule.seeds if seed != peer)
        return peer in self.schedule.seeds and all(
            slot is None or table.liveness[slot] == LivenessCode.DOWN for slot in other_seeds
        )

    def _check_receiver(self, receiver: str) -> None:
        if receiver not in {"", self.state.get_host_id(self.state.local_slot)}:
            raise PeerProtocolError(
                "wrong_receiver", "the message is for another node that previously had this address"
            )

    def _check_sender(self, sender: Sender) -> None:
        if self.stopped:
            raise PeerProtocolError("not_running", "this node has announced its shutdown")
        if sender.cluster_name != self.config.cluster_name:
            raise PeerProtocolError(
                "cluster_mismatch", f"expected cluster name {self.config.cluster_name!r}, got {sender.cluster_name!r}"
            )
        check_protocol_version(sender)
        if sender.endpoint == self.config.endpoint:
            if sender.generation == self.generation:
                raise PeerProtocolError("came_back", "this node contacted itself through a seed that resolves to it")
            raise PeerProtocolError("own_endpoint", f"two nodes advertise {sender.endpoint}; give each its own address")
        if not self.state.is_allowed(sender.endpoint):
            raise PeerProtocolError("not_allowed", f"{sender.endpoint} is not in this node's allowed_networks")

    def _record_call_duration(self, event: ReplyReceived) -> None:
        if isinstance(event.request, EchoRequest | IndirectEchoRequest | IndirectEchoAck | Suspicion) or (
            isinstance(event.reply, GossipDigestAck) and event.reply.compact and not event.reply.states
        ):
            self.monitors.health.record_call(event.deadline_fraction)

    def _handle_reply(self, event: ReplyReceived) -> list[Effect]:
        peer, request, reply = event.peer, event.request, event.reply
        if isinstance(reply, Receipt) or reply.sender.endpoint == peer:
            self._diagnostics.record_reply(peer, request)
        if not isinstance(reply, Receipt):
            if reply.sender.cluster_name != self.config.cluster_name:
                return self._handle_send_failure(SendFailed(peer, request, "cluster_mismatch"))
            if not self.state.is_allowed(reply.sender.endpoint):
                return self._handle_send_failure(SendFailed(peer, request, "not_allowed"))
            try:
                check_protocol_version(reply.sender)
            except PeerProtocolError as error:
                failure_effects = self._handle_send_failure(SendFailed(peer, request, error.reason))
                return [Warn(f"{peer} {error.reason}", f"rejected a reply from {peer}: {error}"), *failure_effects]
        self._participation.record_reply(peer)
        self.schedule.silent_seeds.pop(peer, None)
        match request, reply:
            case GossipDigestSyn() as syn, GossipDigestAck() as ack:
                fraction = event.deadline_fraction * self.schedule.get_deadline_factor(peer)
                effects = self._handle_ack(peer, syn, ack, was_fast=fraction < SLOW_CALL_FRACTION)
                if ack.sender.endpoint == peer:
                    self.state.record_ack(ack, min(HEALTH_SCORE_MAX, int(fraction / SLOW_CALL_FRACTION)))
                return effects
            case EchoRequest() as probe, EchoReply() as echo:
                return self._handle_probe_reply(peer, probe, echo)
            case IndirectEchoRequest() as indirect_probe, _:
                self.monitors.handle_request_result(peer, indirect_probe, is_acknowledged=True)
            case GossipDigestAck2() | Rumour() | Farewell() as push, Receipt() as receipt:
                return self._handle_receipt(peer, push, receipt)
        return []

    def _handle_ack(self, peer: str, syn: GossipDigestSyn, ack: GossipDigestAck, *, was_fast: bool) -> list[Effect]:
        if self.stopped or ack.sender.generation == SHADOW_GENERATION:
            return []
        if ack.deferred:
            self._participation.record_deferred_states()
        else:
            self._participation.record_exchange()
        effects = self._digests.handle_ack(peer, syn, ack, was_fast=was_fast and not ack.health_score)
        self._record_contact(ack.sender)
        if not self.is_introduced:
            slot = self.state.table.find_slot(ack.sender.endpoint)
            self.is_introduced = slot is not None and bool(self.state.table.acked_local_version[slot])
        return effects

    def _handle_receipt(self, peer: str, push: Push, receipt: Receipt) -> list[Effect]:
        self.handover.handle_reply(peer, push)
        slot = self.state.table.find_slot(peer)
        acked_version = 0 if slot is None else int(self.state.table.acked_local_version[slot])
        effects: list[Effect] = (
            [Count("gossiper_push_news_total", "", receipt.updated_count)] if receipt.updated_count else []
        )
        for state in (push.state,) if isinstance(push, Farewell) else push.states:
            if state.endpoint == self.config.endpoint and state.from_version <= acked_version:
                self.state.record_peer_knowledge(peer, state.generation, state.states_version)
                if not (self.is_introduced or acked_version or self.stopped):
                    effects.append(Send(peer, self._digests.build_syn(peer)))
        return effects

    def _handle_probe_reply(self, peer: str, request: EchoRequest, reply: EchoReply) -> list[Effect]:
        slot = self.state.table.find_slot(peer)
        if slot is None:
            return []
        if reply.sender.endpoint != peer:
            failure = SendFailed(peer, request, f"{reply.sender.endpoint} replied instead")
            return [Count("gossiper_echo_mismatches_total"), *self._handle_send_failure(failure)]
        if self.state.handle_probe_reply(slot, reply):
            return self.monitors.handle_reply(slot)
        self.monitors.handle_probe_failure(slot, "restarted")
        is_newer = reply.sender.generation > self.state.table.generation[slot] and not self.stopped
        return [Send(peer, self._digests.build_syn(peer))] if is_newer and self.state.is_live_member(peer) else []

    def _handle_send_failure(self, event: SendFailed) -> list[Effect]:
        peer, request, reason = event.peer, event.request, event.reason
        slot = self.state.table.find_slot(peer)
        if isinstance(request, Push):
            self.handover.handle_send_failure(peer, request, reason)
        if reason in ABSENT_REASONS:
            self.schedule.silent_seeds.pop(peer, None)
        effects = self._diagnostics.record_failure(peer, request, reason)
        match request:
            case EchoRequest(_, generation) if slot is not None:
                self.state.handle_probe_failure(slot, generation)
                self.owners.handle_probe_failure(slot)
                self.monitors.handle_probe_failure(slot, reason)
                return effects
            case GossipDigestSyn() if peer == self.schedule.polled_peer:
                self.schedule.record_poll_failure(is_late=reason in {"deadline", "busy"})
            case IndirectEchoRequest():
                self.monitors.handle_request_result(peer, request, is_acknowledged=False)
        if isinstance(request, GossipDigestSyn | Push) and self.state.is_live_member(peer) and not self.stopped:
            self.schedule.record_difference()
            if reason != "busy" and self._may_watch:
                self.monitors.handle_call_failure(peer)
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
                return self._remove(build_assassination(self.state, endpoint, health=self.monitors.health, force=force))
            case Broadcast(user_event):
                return self.user_events.broadcast(user_event)

    def _remove(self, removal_state: EndpointState) -> list[Effect]:
        """Apply a removal and return a message for the removed node. All other nodes receive it as a rumour."""
        self.state.apply([removal_state], self.config.endpoint)
        return [Send(removal_state.endpoint, Removal(self.state.sender, removal_state))]

    def _shut_down(self) -> list[Effect]:
        effects = [*self.monitors.close(), *self._rumours.flush()]
        self.schedule.stop_polling()
        if self.local.status not in SILENT_STATUSES:
            self.leadership.publish_job_runs()
            effects += self.local.change_status(f"{Status.SHUTDOWN},true", {})
            effects += self._announce()
        self.local.stopped = True
        self._record_publishes(effects)
        self.handover.close(has_left=self.local.status == Status.LEFT)
        self.handover.record_sends(effects)
        # Events go first, so that peers normally receive them before they learn that their sender has stopped.
        return [*self.handover.step(), *effects]

    def _build_local_state(self) -> EndpointState:
        return self.state.table.build_state(self.state.local_slot, 0)

    def _announce(self) -> list[Effect]:
        """Return messages that push the full local state to its peers before this node stops gossiping."""
        state, farewell = self.state, Farewell(self.state.sender, self._build_local_state())
        # The monitors come first, because they would otherwise investigate this node's silence.
        monitors = self.monitors.find_monitors(state.local_slot) if state.uses_monitors else []
        count = min(len(state.live_slots()), ANNOUNCE_PEERS_MAX) or FANOUT
        return [Send(peer, farewell) for peer in list(dict.fromkeys((*monitors, *self._recipients.rank())))[:count]]

    def _enable(self, generation: int) -> None:
        if not self.stopped:
            raise LifecycleError("cannot enable gossip: it is already running")
        if self.local.status != Status.SHUTDOWN:
            raise LifecycleError(f"cannot enable gossip: expected status shutdown, got {self.local.status}")
        self.local.resume(generation, {ApplicationState.STATUS: Status.NORMAL.value})
        self.local.stopped = False
        # Every peer appears to have been silent, but this was not a pause and must not lower local health.
        now = self.state.now.monotonic
        self.monitors.health.record_gossip_disabled(self._last_round_at, now)
        self._last_round_at, self._round_due = now, math.inf
        self._no_conviction_until = now + self._local_pause_seconds
        self._participation.rejoin()
        self.monitors.verify_convictions(self.state.live_slots().tolist())
        self.schedule.record_difference()

    def _change_seeds(self, seeds: tuple[str, ...]) -> list[Effect]:
        """Contact new seeds that are not known members at once, because they may belong to a separate cluster."""
        old_seeds = set(self.schedule.seeds)
        self._set_seeds(seeds)
        strangers = [seed for seed in self.schedule.seeds if seed not in old_seeds and seed not in self.state.table]
        count = 0 if self.stopped else min(len(strangers), NEW_SEEDS_CONTACTED_MAX)
        return [Send(seed, self._digests.build_syn(seed)) for seed in self._rng.sample(strangers, count)]

    def _set_seeds(self, seeds: tuple[str, ...]) -> None:
        self.schedule.set_seeds(seeds)
        # A seed may be a name for a member that advertises another endpoint, and replied in the shadow round.
        replied_peers = (peer for peer, has_replied in self.config.reported_peers.items() if has_replied)
        self.monitors.seeds = frozenset((*seeds, *replied_peers))


def _get_origin(event: EngineEvent) -> tuple[str, Rumour | None]:
    """Return the sender of the message behind ``event``, and the message itself if it is a rumour."""
    if isinstance(event, RequestReceived):
        request = event.request
        return request.sender.endpoint, request if isinstance(request, Rumour) else None
    return (event.peer, None) if isinstance(event, ReplyReceived) else ("", None)
