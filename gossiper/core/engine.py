"""The gossip state machine, which makes all of a node's decisions in ``handle(event, now) -> effects``.

The engine performs no I/O and has no clock or random source of its own. ``gossiper.member`` feeds it events and
executes the returned effects in order. A request either produces exactly one ``SendReply`` effect, or is rejected
before any state has changed.

The engine delegates to these modules:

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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final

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
from gossiper.core.dissemination.handover import Handover
from gossiper.core.dissemination.recipients import Recipients
from gossiper.core.dissemination.rumours import FANOUT_DEFAULT, TIMER_TOLERANCE_SECONDS, Rumours
from gossiper.core.dissemination.user_events import UserEvents
from gossiper.core.effects import (
    AssassinateRequested,
    Broadcast,
    CandidacyRequested,
    ConnectionLost,
    Count,
    Effect,
    EnableRequested,
    EngineEvent,
    GenerationNotPersisted,
    GenerationPersisted,
    HealthChangeRequested,
    HigherTokenReported,
    JobCompleted,
    LeaveRequested,
    Notify,
    Publish,
    Published,
    QueryRequested,
    QueryResponseRequested,
    RemoveRequested,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    SeedsChanged,
    Send,
    SendFailed,
    SendReply,
    ShutdownRequested,
    StatusChangeRequested,
    TimerDue,
    WakeAt,
    Warn,
)
from gossiper.core.endpoints import Networks
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.exchange.peer_selection import PARTNERS_DEFAULT, PeerSelector
from gossiper.core.exchange.transfers import Transfers
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.identity.removal import build_assassination, build_removal
from gossiper.core.leadership import Leadership
from gossiper.core.liveness.monitors import MonitorPolicy, Monitors
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    SHADOW_GENERATION,
    EchoReply,
    EchoRequest,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestAck2Reply,
    GossipDigestSyn,
    IndirectEchoReply,
    IndirectEchoRequest,
    Request,
    Sender,
    Signatures,
    VersionedValue,
)
from gossiper.core.owners import Owners
from gossiper.core.participation import Participation
from gossiper.core.quarantine import SavedPeer
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.errors import CONNECTION_REFUSED, LifecycleError, NotRunningError, PeerProtocolError

#: The number of heartbeat intervals that the failure detector keeps per endpoint.
PHI_WINDOW_SIZE: Final = 1000
#: The CAPABILITIES values of a node with and without support for compact digests.
CAPABILITIES: Final = f"plain,{COMPACT}"
CAPABILITIES_PLAIN: Final = "plain"
#: With monitors enabled, missing heartbeats alone convict an endpoint only after this multiple of ``fresh_seconds``.
HEARTBEAT_FALLBACK_FACTOR: Final = 4.0
#: The probability that a round considers a seed that is not a known endpoint, such as the name of a load balancer.
#: Members that contacted a round-robin balancer in lockstep would always reach the same nodes, so clusters that started
#: separately would never merge.
SEED_ALIAS_PROBABILITY: Final = 0.5
#: The number of in-flight probes at which further probes are deferred, so that slow replies reduce the probe rate.
PROBES_IN_FLIGHT_MAX: Final = 8
#: The maximum number of live peers that are notified of a shutdown or leave directly. They notify the rest.
ANNOUNCE_PEERS_MAX: Final = 64
#: The maximum number of new seeds that are contacted as soon as the seed list changes. The rest is left to the rounds.
NEW_SEEDS_CONTACTED_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineConfig:
    """The engine's settings. See ``GossipConfig`` for the fields that both classes share."""

    cluster_name: str
    endpoint: str
    interval_ms: int
    phi_threshold: float = 8.0
    local_pause_seconds: float = 5.0
    monitor_policy: MonitorPolicy = field(default=MonitorPolicy(count=0))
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
    push_fanout: int = FANOUT_DEFAULT
    quiet_keys: tuple[str, ...] = ()
    partners: int = PARTNERS_DEFAULT
    allowed_networks: tuple[str, ...] = ()
    signatures: Signatures | None = None
    """The signer and verifier of published states, or None if states are not signed."""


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
        transfers: Transfers | None = None,
    ) -> None:
        """Create an engine that publishes ``values`` in ``generation``, which must already be persisted.

        ``transfers`` holds the large states that the shadow round has received, and what it learned about the links.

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
            signatures=config.signatures,
        )
        self.local = LocalEndpoint(self.state, config.interval_ms)
        self.local.start(generation, values)
        self.state.claim_host_id()
        self.state.restore_peers(config.known_peers, config.saved_peers)
        self.state.drain_events()
        self.monitors = Monitors(self.state, config.monitor_policy, interval_seconds, rng)
        self._rumours = Rumours(
            self.state,
            rng,
            fanout=config.push_fanout,
            quiet_keys=config.quiet_keys,
        )
        self._diagnostics = Diagnostics(self.state, interval_seconds)
        self._recipients = Recipients(self.state, config.reported_peers, interval_seconds, rng)
        self._handover = Handover(self.state, self._recipients, config.push_fanout or FANOUT_DEFAULT)
        self.user_events = UserEvents(
            self.state, self._rumours, rng, self.monitors, recipients=self._recipients, handover=self._handover
        )
        supports_compact = COMPACT in (values.get(ApplicationState.CAPABILITIES) or "").split(",")
        self._participation = Participation(
            self.state, interval_seconds, found_members=config.found_members, search_intervals=config.search_intervals
        )
        if transfers is not None and transfers.cursors:
            transfers.renew(now.monotonic)
            self._participation.record_transfer()
        self._participation.update()
        self.owners = Owners(self.state, self._participation)
        self.leadership = Leadership(self.state, self.local, self._participation, rng, min_members=config.min_members)
        self._digests = DigestExchange(self.state, compact=supports_compact, transfers=transfers)
        self._first_peer = next((peer for peer, has_replied in config.reported_peers.items() if has_replied), None)
        self.is_introduced = self._first_peer is None
        """Whether a member has received this node's state, and has afterward reported the members that it knows.

        Of two nodes that join through the same member, one then knows the other, even if that member stops at once.
        """
        self._peer_selector = PeerSelector(config.partners, rng)
        self._rng = rng
        self._last_round_at = now.monotonic
        self._round_due = math.inf
        self._no_conviction_until = -math.inf
        self._wake_at = math.inf
        self._set_seeds(config.seeds)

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
        self._detect_pause()
        effects = self._dispatch(event)
        if self.state.claims or self.state.needs_new_generation or self.state.host_id_winner:
            effects += self.local.handle_claims()
        effects += self._run_timers()
        if not isinstance(event, SendFailed):  # Otherwise each Send rejected as busy would trigger another one.
            effects += self._send_probes()
        changes = self.state.drain_events()
        self._participation.update()
        self.leadership.handle_events(changes)
        leader_changes, leadership_effects = self.leadership.step()
        effects += leadership_effects
        changes += self.state.drain_events()
        self.owners.handle_events(changes)
        effects += self._diagnostics.handle_events(changes) if changes else []
        if changes and not self.stopped and not isinstance(event, LeaveRequested):
            source, hops = _get_origin(event)
            self._rumours.queue_changes(changes, source=source, hops=hops)
        if changes:
            self._recipients.handle_events(changes)
            self.user_events.review_targets()
        self._record_publishes(effects)
        effects += self._send_rumours()
        effects += self._report_rejections(event)
        # Notify first, because a Send rejected as busy re-enters handle() before the rest of this list is executed.
        return [*map(Notify, (*changes, *leader_changes)), *map(self._address_to_receiver, effects)]

    def _record_publishes(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Published):
                self._handover.record_publish(effect.version)

    def _report_rejections(self, event: EngineEvent) -> list[Effect]:
        """Return the metrics for rejected message entries, and a warning if any were forged."""
        rejections, self.state.rejected = self.state.rejected, Counter()
        effects: list[Effect] = [Count("gossiper_refused_entries_total", *entry) for entry in rejections.items()]
        if "forged" in rejections:
            sender, _ = _get_origin(event)
            if isinstance(event, RequestReceived):
                sender += f" (host id {event.request.sender.host_id})"
            effects.append(
                Warn(f"forged {sender}", f"rejected a forged state from {sender} for {self.state.last_forgery}")
            )
        return effects

    def _dispatch(self, event: EngineEvent) -> list[Effect]:  # noqa: PLR0912 - One case per event.
        match event:
            case RoundDue():
                return [] if self.stopped else self._run_round()
            case TimerDue():
                return []  # Timers run after every event.
            case RequestReceived(request):
                return self._handle_request(request)
            case ReplyReceived():
                return [*self._digests.record_reply(event), *self._handle_reply(event)]
            case SendFailed():
                return self._handle_send_failure(event)
            case ConnectionLost(peer):
                slot = self.state.table.find_slot(peer)
                return (
                    []
                    if self.stopped or slot is None or slot not in self.monitors.targets
                    else self.monitors.probe(slot)
                )
            case GenerationPersisted(generation):
                self.local.handle_generation_persisted(generation)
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
                return [] if self.stopped else [*self._shut_down(), *self.user_events.close()]
        if self.stopped:
            raise NotRunningError("this node has announced its shutdown and no longer accepts operations")
        return self._handle_command(event)

    # -- rounds and timers -------------------------------------------------------------------------------------------

    def _run_round(self) -> list[Effect]:
        """Run one gossip round: advance the heartbeat, check all endpoints and exchange digests with a few peers."""
        state, now, policy = self.state, self.state.now.monotonic, self.config.monitor_policy
        paused_seconds = now - self._last_round_at
        self._last_round_at = now
        self._round_due = now + self.config.interval_ms / 1000
        effects: list[Effect] = [*self.local.tick()]
        if paused_seconds > max(self.config.local_pause_seconds, 2 * self.config.interval_ms / 1000):
            # This process was paused, so every peer falsely appears to have been silent.
            self._no_conviction_until = now + self.config.local_pause_seconds
            text = f"this process was paused for {paused_seconds:.1f} s; convictions are temporarily suspended"
            effects += [Count("gossiper_local_pauses_total"), Warn("local_pause", text)]
        if now >= self._no_conviction_until:
            state.convict_silent(
                only_unknown=bool(policy.count) and policy.majority,
                seconds_min=HEARTBEAT_FALLBACK_FACTOR * policy.fresh_seconds if policy.count else 0.0,
            )
        # With failure_detection='heartbeats' no monitor timer runs, but peers still send suspicions to evaluate.
        self._rumours.queue_suspicions(self.monitors.decide())
        state.remove_expired()
        self._digests.transfers.drop_unused(now, self.config.interval_ms / 1000)
        self.leadership.start_round()
        effects += self._diagnostics.check()
        effects += self.local.persist_if_due()
        state.table.probed_this_round[:] = False
        seed_slots = (state.table.find_slot(seed) for seed in self._seeds)
        seeds: list[int | str] = [slot for slot in seed_slots if slot not in {None, state.local_slot}]
        aliases = [seed for seed in self._seeds if seed not in state.table]
        if aliases and self._rng.random() < SEED_ALIAS_PROBABILITY:
            # Pick only one. Aliases of members known by another address would otherwise be contacted in every round.
            seeds.append(self._rng.choice(aliases))
        peers = self._peer_selector.choose(state.live_slots().tolist(), state.unreachable_slots().tolist(), seeds)
        # The first exchange is with a member that has just replied, because ``start`` waits for it.
        first_peer, self._first_peer = self._first_peer, None
        peers = peers if first_peer is None else [first_peer]
        if self.config.min_members > 1 and (last_peer := self._participation.peer_to_confirm) is not None:
            peers = [*peers, last_peer]
        for peer in peers:
            endpoint = peer if isinstance(peer, str) else state.table.get_endpoint(peer)
            effects.append(Send(endpoint, self._digests.build_syn(endpoint)))
            if self._participation.is_cut_off and self.leadership.has_resigned:
                # If only the replies are lost, the SYN keeps this node alive, but no exchange delivers its resignation.
                effects.append(Send(endpoint, self._build_announcement()))
        return [*effects, Count("gossiper_rounds_total")]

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
            self._rumours.queue_suspicions(self.monitors.decide())
        if self.user_events.due <= due:
            effects += self.user_events.step()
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
        self._handover.record_sends(effects)
        if self._handover.due <= now:
            effects += self._handover.step()
        due = min(self._handover.due, self.user_events.due)
        if not self.stopped:
            due = min(due, self.monitors.due, self._rumours.due, self.leadership.due)
        if due < self._wake_at:
            self._wake_at = due
            effects.append(WakeAt(due))
        return effects

    def _send_probes(self) -> list[Effect]:
        """Return probes for endpoints that sent a heartbeat but are not marked alive, at most once per round."""
        table = self.state.table
        if self.stopped or not np.count_nonzero(table.needs_probe):
            return []
        free_capacity = PROBES_IN_FLIGHT_MAX - int(np.count_nonzero(table.probe_generation))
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
        self._check_identity(request)
        if isinstance(request, GossipDigestSyn | GossipDigestAck2):
            self._check_receiver(request.receiver)
        state = self.state
        match request:
            case GossipDigestSyn():
                if request.sender.generation == SHADOW_GENERATION:
                    self._recipients.record_newcomer(request.sender.endpoint)
                return self._digests.handle_syn(request)
            case GossipDigestAck2():
                if request.hops:
                    self._rumours.record_duplicate(request)
                else:
                    self.monitors.handle_indirect_ack(request)
                new_count = self._apply_push(request)
                effects: list[Effect] = [SendReply(GossipDigestAck2Reply(new_count))]
                if request.suspicions:
                    effects += self._handle_suspicions(request)
                if request.user_events or request.answers:
                    effects += self.user_events.handle_message(request)
                return effects
            case EchoRequest(_, generation):
                slot = state.table.find_slot(request.sender.endpoint)
                if slot is not None and request.sender.generation == int(state.table.generation[slot]):
                    self.monitors.handle_incoming_probe(slot)
                self._diagnostics.was_probed |= generation == self.generation
                self.local.record_probe(generation)
                if generation == self.generation:
                    self._participation.record_probe()
                return [SendReply(EchoReply(state.sender, self.heartbeat, self.local.heartbeat_age_ms()))]
            case IndirectEchoRequest():
                return [SendReply(IndirectEchoReply(state.sender)), *self.monitors.handle_indirect_probe(request)]

    def _apply_push(self, push: GossipDigestAck2) -> int:
        if push.partial_states:
            self._participation.record_transfer()
        return self.state.apply(self._digests.assemble(push), push.sender.endpoint, solicited=False)

    def _address_to_receiver(self, effect: Effect) -> Effect:
        """Return ``effect`` with the peer's host id as its receiver, so that any other node at that address rejects it.

        Compact digests between live members omit the host id. A foreign node has a different roster, so it learns
        nothing from them.
        """
        if not isinstance(effect, Send) or not isinstance(effect.request, GossipDigestSyn | GossipDigestAck2):
            return effect
        peer, request, table = effect.peer, effect.request, self.state.table
        if isinstance(request, GossipDigestAck2) and request.states:
            is_final = self.stopped or bool(table.is_stopped[self.state.local_slot])
            request = self._digests.fit_push(peer, request, is_final=is_final)
            effect = Send(peer, request)
        slot = table.find_slot(peer)
        if slot is None or self._is_last_seed(peer):
            return effect
        if isinstance(request, GossipDigestAck2) and not request.states and peer in self._recipients.newcomers:
            return effect  # The table may still hold the previous node at this address.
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
        other_seeds = (table.find_slot(seed) for seed in self._seeds if seed != peer)
        return peer in self._seeds and all(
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
        if sender.protocol_version != PROTOCOL_VERSION:
            raise PeerProtocolError(
                "protocol_version", f"expected protocol version {PROTOCOL_VERSION}, got {sender.protocol_version}"
            )
        if sender.endpoint == self.config.endpoint:
            if sender.generation == self.generation:
                raise PeerProtocolError("came_back", "this node contacted itself through a seed that resolves to it")
            raise PeerProtocolError("own_endpoint", f"two nodes advertise {sender.endpoint}; give each its own address")
        if not self.state.is_allowed(sender.endpoint):
            raise PeerProtocolError("not_allowed", f"{sender.endpoint} is not in this node's allowed_networks")

    def _check_identity(self, request: Request) -> None:
        """Reject the request if the sender's certificate belongs to a node other than the one at its endpoint."""
        sender, table = request.sender, self.state.table
        slot = table.find_slot(sender.endpoint)
        if not sender.host_id or slot is None or sender.generation == SHADOW_GENERATION:
            return
        if sender.generation == int(table.generation[slot]) and self.state.get_host_id(slot) not in {
            None,
            sender.host_id,
        }:
            raise PeerProtocolError(
                "wrong_sender",
                f"host id {sender.host_id} claims endpoint {sender.endpoint}, which belongs to another node",
            )

    def _handle_suspicions(self, message: GossipDigestAck2) -> list[Effect]:
        if any(suspicion.endpoint == self.config.endpoint for suspicion in message.suspicions):
            self.local.advance_heartbeat()
            if message.hops:
                self._rumours.queue_local_heartbeat()
        new_suspicions, effects = self.monitors.apply_suspicions(message)
        votes = self.monitors.decide()
        # Forward a rumour if it is new. After a direct report, broadcast only the suspicions that led to a conviction.
        if message.hops:
            self._rumours.queue_suspicions(new_suspicions, source=message.sender.endpoint, hops=message.hops)
        else:
            self._rumours.queue_suspicions(votes)
        return effects

    def _handle_reply(self, event: ReplyReceived) -> list[Effect]:
        peer, request, reply = event.peer, event.request, event.reply
        if isinstance(reply, GossipDigestAck2Reply) or reply.sender.endpoint == peer:
            self._diagnostics.record_reply(peer, request)
        if not isinstance(reply, GossipDigestAck2Reply) and reply.sender.cluster_name != self.config.cluster_name:
            return self._handle_send_failure(SendFailed(peer, request, "cluster_mismatch"))
        if not isinstance(reply, GossipDigestAck2Reply) and not self.state.is_allowed(reply.sender.endpoint):
            return self._handle_send_failure(SendFailed(peer, request, "not_allowed"))
        self._participation.record_reply(peer)
        if isinstance(request, GossipDigestSyn) and isinstance(reply, GossipDigestAck):
            if self.stopped or reply.sender.generation == SHADOW_GENERATION:
                return []
            if reply.deferred or reply.partial_states:
                self._participation.record_transfer()
            if not reply.deferred:
                self._participation.record_exchange()
            # A seed name may resolve to many nodes, so continue with the node that replied.
            effects = self._digests.handle_ack(reply.sender.endpoint, request, reply)
            if not self.is_introduced:
                slot = self.state.table.find_slot(reply.sender.endpoint)
                self.is_introduced = slot is not None and bool(self.state.table.acked_local_version[slot])
            return effects
        if isinstance(request, EchoRequest) and isinstance(reply, EchoReply):
            return self._handle_probe_reply(peer, request, reply)
        if isinstance(request, GossipDigestAck2) and isinstance(reply, GossipDigestAck2Reply):
            return self._handle_ack2_reply(peer, request, reply)
        return []

    def _handle_ack2_reply(self, peer: str, request: GossipDigestAck2, reply: GossipDigestAck2Reply) -> list[Effect]:
        self.user_events.handle_reply(peer, request)
        slot = self.state.table.find_slot(peer)
        acked_version = 0 if slot is None else int(self.state.table.acked_local_version[slot])
        effects: list[Effect] = (
            [Count("gossiper_push_news_total", "", reply.updated_count)] if reply.updated_count else []
        )
        for state in request.states:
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
            self.state.handle_probe_failure(slot, request.generation)
            self.owners.handle_probe_failure(slot)
            mismatch = f"{reply.sender.endpoint} replied instead"
            return [Count("gossiper_echo_mismatches_total"), *self._diagnostics.record_failure(peer, request, mismatch)]
        self.state.handle_probe_reply(slot, reply.sender.generation, reply.heartbeat, reply.heartbeat_age_ms / 1000)
        # The peer may have been dropped because it lost its host id to an endpoint that replied earlier.
        return self.monitors.handle_probe_reply(slot) if peer in self.state.table else []

    def _handle_send_failure(self, event: SendFailed) -> list[Effect]:
        if isinstance(event.request, GossipDigestAck2):
            self.user_events.handle_send_failure(event.peer, event.request, event.reason)
        if event.reason == "deadline" and isinstance(event.request, GossipDigestSyn | GossipDigestAck2):
            self._digests.transfers.record_timeout(event.peer, self.state.now.monotonic)
        effects = self._diagnostics.record_failure(event.peer, event.request, event.reason)
        slot = self.state.table.find_slot(event.peer)
        if slot is not None and isinstance(event.request, EchoRequest):
            self.state.handle_probe_failure(slot, event.request.generation)
            if event.reason != "busy":
                self.owners.handle_probe_failure(slot)
            if event.reason == CONNECTION_REFUSED and not self.stopped:
                effects += self.monitors.handle_connection_refused(slot)
                self._rumours.queue_suspicions(self.monitors.decide())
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
        | Broadcast
        | QueryRequested
        | QueryResponseRequested,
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
            case RemoveRequested(host_id, order):
                return self._remove(build_removal(self.state, host_id), order)
            case AssassinateRequested(endpoint, force, order):
                removal_state = build_assassination(self.state, endpoint, health=self.monitors.health, force=force)
                return self._remove(removal_state, order)
            case Broadcast() | QueryRequested() | QueryResponseRequested():
                return self.user_events.handle_command(event)

    def _remove(self, removal_state: EndpointState, order: str) -> list[Effect]:
        """Apply a removal and return a message for the removed node. All other nodes receive it as a rumour."""
        signatures = self.state.signatures
        if signatures is not None:
            proof = (str(ApplicationState.ORDER), VersionedValue(removal_state.states_version, order))
            removal_state = signatures.sign(replace(removal_state, values=(*removal_state.values, proof)))
            if error := signatures.find_error(removal_state):
                raise LifecycleError(f"cannot remove {removal_state.endpoint}: {error}")
        self.state.apply([removal_state], self.config.endpoint)
        return [Send(removal_state.endpoint, GossipDigestAck2(self.state.sender, (removal_state,)))]

    def _shut_down(self) -> list[Effect]:
        effects = self._rumours.flush()
        if self.local.status not in SILENT_STATUSES:
            self.leadership.publish_job_runs()
            effects += self.local.change_status(f"{Status.SHUTDOWN},true", {})
            effects += self._announce()
        self.local.stopped = True
        self._record_publishes(effects)
        self._handover.close(has_left=self.local.status == Status.LEFT)
        self._handover.record_sends(effects)
        # Events go first, so that peers normally receive them before they learn that their sender has stopped.
        return [*self._handover.step(), *effects]

    def _build_announcement(self) -> GossipDigestAck2:
        return GossipDigestAck2(self.state.sender, (self.state.table.build_state(self.state.local_slot, 0),))

    def _announce(self) -> list[Effect]:
        """Return messages that push the full local state to its peers before this node stops gossiping."""
        announcement = self._build_announcement()
        peers = [self.state.table.get_endpoint(slot) for slot in self.state.live_slots().tolist()]
        peers = self._rng.sample(peers, min(len(peers), ANNOUNCE_PEERS_MAX))
        # A node that has just started has not marked any peer alive.
        return [Send(peer, announcement) for peer in peers or self._recipients.rank()[:FANOUT_DEFAULT]]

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
        self._no_conviction_until = now + self.config.local_pause_seconds
        self._participation.rejoin()

    def _change_seeds(self, seeds: tuple[str, ...]) -> list[Effect]:
        """Contact new seeds that are not known members at once, because they may belong to a separate cluster."""
        old_seeds = set(self._seeds)
        self._set_seeds(seeds)
        strangers = [seed for seed in self._seeds if seed not in old_seeds and seed not in self.state.table]
        count = 0 if self.stopped else min(len(strangers), NEW_SEEDS_CONTACTED_MAX)
        return [Send(seed, self._digests.build_syn(seed)) for seed in self._rng.sample(strangers, count)]

    def _set_seeds(self, seeds: Iterable[str]) -> None:
        self._seeds = tuple(dict.fromkeys(seeds))


def _get_origin(event: EngineEvent) -> tuple[str, int]:
    """Return the sender and hop count of the message behind ``event``. The count is 0 unless it is a rumour."""
    if isinstance(event, RequestReceived):
        request = event.request
        return request.sender.endpoint, request.hops if isinstance(request, GossipDigestAck2) else 0
    return (event.peer, 0) if isinstance(event, ReplyReceived) else ("", 0)
