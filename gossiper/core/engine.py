"""GossipEngine: everything that a node decides, as ``handle(event, now) -> effects``.

The engine has no clock, no I/O and no randomness of its own. ``gossiper.member`` tells it what happened and carries out
the effects, in order. A request gives exactly one ``Answer``, or is refused before anything has changed.

Where to look further:

* ``exchange``: what do two nodes know differently? (SYN, ACK, ACK2)
* ``state``: what does a message change, and which events follow?
* ``liveness``: who is down?
* ``news``: how does everybody learn of a change at once?
* ``identity``: in which generation does this node speak, and who is gone?
* ``trouble``: what is wrong between nodes that run?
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
    left_value,
    status_of,
)
from gossiper.core.diagnostics import Diagnostics
from gossiper.core.dissemination.rumours import CLOCK_SECONDS, FANOUT_DEFAULT, Rumours
from gossiper.core.dissemination.user_events import UserEvents
from gossiper.core.effects import (
    Answer,
    AnswerQuery,
    AskAll,
    AssassinateRequested,
    Broadcast,
    ChangeHealth,
    ChangeStatus,
    ConnectionEnded,
    Count,
    Effect,
    EnableRequested,
    EngineEvent,
    GenerationNotPersisted,
    GenerationPersisted,
    LeaveRequested,
    Notify,
    Publish,
    RemoveRequested,
    ReplyReceived,
    RequestReceived,
    RoundDue,
    SeedsChanged,
    Send,
    SendFailed,
    ShutdownRequested,
    TimerDue,
    WakeAt,
    Warn,
)
from gossiper.core.endpoints import Networks
from gossiper.core.exchange.digests import DigestExchange
from gossiper.core.exchange.peer_selection import PARTNERS_DEFAULT, PeerSelector
from gossiper.core.failure_detector import ArrivalWindows, ExponentialModel, PhiAccrualFailureDetector
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.identity.removal import assassination, removal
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
from gossiper.core.quarantine import SavedPeer
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode
from gossiper.core.versions import Now
from gossiper.errors import CONNECTION_REFUSED, LifecycleError, NotRunningError, PeerProtocolError

#: Intervals between heartbeats that are kept for each endpoint.
PHI_WINDOW: Final = 1000
#: CAPABILITIES of a node that speaks compact digests, and of one that does not.
CAPABILITIES: Final = f"plain,{COMPACT}"
CAPABILITIES_PLAIN: Final = "plain"
#: With monitors on, missing heartbeats alone convict only after this many times ``fresh_seconds``.
HEARTBEATS_PATIENCE: Final = 4.0
#: Seeds that are mere names are asked in half of the rounds. Members that ask in step would always be led to the same
#: nodes by a load balancer that takes turns, and clusters that began apart would never meet.
NAME_PROBABILITY: Final = 0.5
#: While so many ECHOs are under way, others wait: the slower the answers, the fewer questions.
ECHOS_UNDER_WAY_MAX: Final = 8
#: Live peers that are told of a shutdown or leave directly; they tell the others.
ANNOUNCE_PEERS_MAX: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineConfig:
    """Settings of the engine; see ``GossipConfig`` for those with the same name."""

    cluster_name: str
    endpoint: str
    interval_ms: int
    phi_threshold: float = 8.0
    local_pause_seconds: float = 5.0
    monitor_policy: MonitorPolicy = field(default=MonitorPolicy(count=0))
    seeds: tuple[str, ...] = ()
    known_peers: Mapping[str, str] = field(default_factory=dict)
    """Endpoints that were known in an earlier run, or heard of in the shadow round, and their host ids."""
    saved_peers: tuple[SavedPeer, ...] = ()
    """Those of them of which the disk has more than the address."""
    forget_seconds: float = math.inf
    push_fanout: int = FANOUT_DEFAULT
    quiet_keys: tuple[str, ...] = ()
    partners: int = PARTNERS_DEFAULT
    allowed_networks: tuple[str, ...] = ()
    signatures: Signatures | None = None
    """None: members do not prove what they publish."""


class GossipEngine:
    """One node's decisions. ``state`` may be read between two calls of ``handle``."""

    def __init__(
        self, config: EngineConfig, *, generation: int, values: Mapping[str, str | None], rng: Random, now: Now
    ) -> None:
        """Begin ``generation``, which is on disk already, and publish ``values`` in it."""
        status = status_of(values.get(ApplicationState.STATUS))
        if status not in INITIAL_STATUSES:
            raise LifecycleError(f"a generation cannot begin as {status}")
        interval_seconds = config.interval_ms / 1000
        windows = ArrivalWindows(
            size=PHI_WINDOW, first_interval_seconds=2 * interval_seconds, interval_seconds_max=2 * interval_seconds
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
        self.local.begin(generation, values)
        self.state.claim_host_id()
        self.state.remember(config.known_peers, config.saved_peers)
        self.state.take_events()
        self.monitors = Monitors(self.state, config.monitor_policy, interval_seconds, rng)
        self._rumours = Rumours(
            self.state,
            rng,
            fanout=config.push_fanout,
            quiet_keys=config.quiet_keys,
        )
        self._troubles = Diagnostics(self.state, interval_seconds)
        self.user_events = UserEvents(self.state, self._rumours, rng, self.monitors)
        speaks_compact = COMPACT in (values.get(ApplicationState.CAPABILITIES) or "").split(",")
        self.owners = Owners(self.state, config.monitor_policy.fresh_seconds)
        self._digests = DigestExchange(self.state, compact=speaks_compact)
        self._peers = PeerSelector(config.partners, rng)
        self._rng = rng
        self._last_round = now.monotonic
        self._round_due = math.inf
        self._no_conviction_until = -math.inf
        self._wake_at = math.inf
        self._set_seeds(config.seeds)

    @property
    def stopped(self) -> bool:
        """This node takes no part in gossip any more."""
        return self.local.stopped

    @property
    def generation(self) -> int:
        """The generation of this node."""
        return self.local.generation

    @property
    def heartbeat(self) -> int:
        """The newest heartbeat of this node."""
        return self.local.heartbeat

    def peers_that_know(self, version: int) -> tuple[list[str], list[str]]:
        """Live peers that know this node up to ``version``, and live peers that may not."""
        table, rows = self.state.table, self.state.live_rows()
        known = table.knows_local_version[rows] >= version
        knowing, others = ([table.endpoint(row) for row in some.tolist()] for some in (rows[known], rows[~known]))
        return knowing, others

    def handle(self, event: EngineEvent, now: Now) -> list[Effect]:
        """Decide what follows from ``event``. ``now.monotonic`` never goes back.

        Raises:
            PeerProtocolError: a request is refused; nothing has changed.
            PublishError: values are not acceptable; nothing has changed.
            LifecycleError: this is not possible in the present status; nothing has changed.
            NotRunningError: this node has stopped.
        """
        self.state.now = now
        self._notice_pause()
        effects = self._react(event)
        if self.state.claims or self.state.outdone or self.state.host_id_winner:
            effects += self.local.answer_claims()
        effects += self._run_timers()
        if not isinstance(event, SendFailed):  # or a Send that is refused as busy would lead to the next one
            effects += self._send_echos()
        changes = self.state.take_events()
        self.owners.members_changed(changes)
        effects += self._troubles.changed(changes) if changes else []
        if changes and not self.stopped and not isinstance(event, LeaveRequested):
            told_by, hops = _origin(event)
            self._rumours.learn(changes, told_by=told_by, hops=hops)
        effects += self._send_rumours()
        effects += self._refusals(event)
        # Notify first: a Send refused as busy calls handle() again before the rest of this list is carried out.
        return [*(Notify(change) for change in changes), *map(self._for_its_receiver, effects)]

    def _refusals(self, event: EngineEvent) -> list[Effect]:
        """Tell what was left out of a message."""
        refused, self.state.rejected = self.state.rejected, Counter()
        effects: list[Effect] = [Count("gossiper_refused_entries_total", *each) for each in refused.items()]
        if "forged" in refused:
            sender, _ = _origin(event)
            if isinstance(event, RequestReceived):
                sender += f" (host id {event.request.sender.host_id})"
            effects.append(Warn(f"forged {sender}", f"refused what {sender} says of {self.state.forgery}"))
        return effects

    def _react(self, event: EngineEvent) -> list[Effect]:
        match event:
            case RoundDue():
                return [] if self.stopped else self._round()
            case TimerDue():
                return []  # timers run after every event
            case RequestReceived(request):
                return self._answer(request)
            case ReplyReceived():
                return self._take_reply(event)
            case SendFailed():
                return self._send_failed(event)
            case ConnectionEnded(peer):
                row = self.state.table.row(peer)
                return [] if self.stopped or row is None or row not in self.monitors.watched else self.monitors.ask(row)
            case GenerationPersisted(generation):
                self.local.generation_persisted(generation)
                return []
            case GenerationNotPersisted():
                return self.local.generation_not_persisted(event)
            case EnableRequested(generation):
                self._enable(generation)
                return []
            case SeedsChanged(seeds):
                self._set_seeds(seeds)
                return []
            case ShutdownRequested():
                return [] if self.stopped else [*self._shut_down(), *self.user_events.close()]
        if self.stopped:
            raise NotRunningError("this node has announced its shutdown")
        return self._operate(event)

    # -- time --------------------------------------------------------------------------------------------------------

    def _round(self) -> list[Effect]:
        """Once per interval: a new heartbeat, a look at everybody, and an exchange of digests with some peers."""
        state, now, policy = self.state, self.state.now.monotonic, self.config.monitor_policy
        paused_seconds = now - self._last_round
        self._last_round = now
        self._round_due = now + self.config.interval_ms / 1000
        effects: list[Effect] = [*self.local.tick()]
        if paused_seconds > max(self.config.local_pause_seconds, 2 * self.config.interval_ms / 1000):
            # This process stood still: all others seem to have been silent.
            self._no_conviction_until = now + self.config.local_pause_seconds
            text = f"this process stood still for {paused_seconds:.1f} s; nobody is convicted for a while"
            effects += [Count("gossiper_local_pauses_total"), Warn("local_pause", text)]
        if now >= self._no_conviction_until:
            state.convict_silent(
                only_unknown=bool(policy.count) and policy.majority,
                seconds_min=HEARTBEATS_PATIENCE * policy.fresh_seconds if policy.count else 0.0,
            )
        # Also here: with failure_detection='heartbeats' no monitor timer runs, but peers still send suspicions.
        self._rumours.tell_suspicions(self.monitors.decide())
        state.forget_past()
        self.owners.round_begins()
        effects += self._troubles.look()
        effects += self.local.persist_again()
        state.table.echo_tried[:] = False
        known = (state.table.row(seed) for seed in self._seeds)
        seeds: list[int | str] = [row for row in known if row not in {None, state.local_row}]
        names = [seed for seed in self._seeds if seed not in state.table]
        if names and self._rng.random() < NAME_PROBABILITY:
            # One at a time: names of members that are known by others would be asked in every round.
            seeds.append(self._rng.choice(names))
        for peer in self._peers.choose(state.live_rows().tolist(), state.unreachable_rows().tolist(), seeds):
            endpoint = peer if isinstance(peer, str) else state.table.endpoint(peer)
            effects.append(Send(endpoint, self._digests.syn(endpoint)))
        return [*effects, Count("gossiper_rounds_total")]

    def _notice_pause(self) -> None:
        """When an event comes long after a round was due, this process stood still."""
        late = self.state.now.monotonic > self._round_due and not self.stopped
        if late and self.monitors.health.woke(self._round_due, self.state.now.monotonic):
            self._round_due = math.inf  # noticed once

    @property
    def grace_seconds(self) -> float:
        """For how much longer nobody is convicted by missing heartbeats, after a pause of this process."""
        return max(0.0, self._no_conviction_until - self.state.now.monotonic)

    def _run_timers(self) -> list[Effect]:
        """Do what is due, whatever the event was."""
        effects: list[Effect] = []
        due = self.state.now.monotonic + CLOCK_SECONDS
        if self.monitors.due <= due and not self.stopped:
            effects += self.monitors.step()
            self._rumours.tell_suspicions(self.monitors.decide())
        if self.user_events.due <= due:
            effects += self.user_events.step()
        return effects

    def _send_rumours(self) -> list[Effect]:
        """Send the rumours that are due, and ask to be woken for what is due next."""
        now = self.state.now.monotonic + CLOCK_SECONDS
        if self._wake_at <= now:
            self._wake_at = math.inf
        if self.stopped:
            return []
        effects: list[Effect] = []
        if self._rumours.due <= now:
            effects += self._rumours.send()
            effects += [Count("gossiper_pushes_total", "", len(effects))] if effects else []
        if self._rumours.dropped:
            effects.append(Count("gossiper_rumours_dropped_total", "", self._rumours.dropped))
            self._rumours.dropped = 0
        due = min(self.monitors.due, self._rumours.due, self.user_events.due)
        if due < self._wake_at:
            self._wake_at = due
            effects.append(WakeAt(due))
        return effects

    def _send_echos(self) -> list[Effect]:
        """Send an ECHO to endpoints that gave a sign of life and are not alive, once in each round."""
        table = self.state.table
        if self.stopped or not np.count_nonzero(table.echo_wanted):
            return []
        room = ECHOS_UNDER_WAY_MAX - int(np.count_nonzero(table.echo_generation))
        if room <= 0:
            return []
        rows = self.state.echo_candidates().tolist()
        # In no order: others have learnt of the same endpoints, and would all call the same one.
        return [effect for row in self._rng.sample(rows, min(room, len(rows))) for effect in self.monitors.ask(row)]

    # -- messages ----------------------------------------------------------------------------------------------------

    def _answer(self, request: Request) -> list[Effect]:
        self._check_sender(request.sender)
        self._check_identity(request)
        if isinstance(request, GossipDigestSyn | GossipDigestAck2):
            self._check_receiver(request.receiver)
        state = self.state
        match request:
            case GossipDigestSyn():
                return self._digests.answer(request)
            case GossipDigestAck2():
                if request.hops:
                    self._rumours.heard_again(request)
                else:
                    self.monitors.others_reach(request)
                news = state.apply(request.states, request.sender.endpoint, asked=False)
                effects: list[Effect] = [Answer(GossipDigestAck2Reply(news))]
                if request.suspicions:
                    effects += self._take_suspicions(request)
                if request.user_events or request.answers:
                    effects += self.user_events.take(request)
                return effects
            case EchoRequest(_, generation):
                row = state.table.row(request.sender.endpoint)
                if row is not None and request.sender.generation == int(state.table.generation[row]):
                    self.monitors.called_by(row)
                self._troubles.called |= generation == self.generation
                self.local.called(generation)
                return [Answer(EchoReply(state.sender, self.heartbeat, self.local.heartbeat_age_ms()))]
            case IndirectEchoRequest():
                return [Answer(IndirectEchoReply(state.sender)), *self.monitors.ask_for(request)]

    def _for_its_receiver(self, effect: Effect) -> Effect:
        """Name the host id that a message is for. A stranger that has that address now refuses it.

        Only compact digests between live members go without: a stranger has another roster, and learns nothing.
        """
        if not isinstance(effect, Send) or not isinstance(effect.request, GossipDigestSyn | GossipDigestAck2):
            return effect
        peer, request, table = effect.peer, effect.request, self.state.table
        row = table.row(peer)
        if row is None or self._welcomes_anybody_at(peer):
            return effect
        compact = request.compact if isinstance(request, GossipDigestSyn) else None
        if compact is not None and table.liveness[row] == LivenessCode.ALIVE:
            return effect
        return Send(peer, replace(request, receiver=self.state.host_id_at(row) or ""))

    def _welcomes_anybody_at(self, peer: str) -> bool:
        """Whether ``peer`` is a seed, and all others are down (this node may be one).

        A member that has lost its files finds the cluster through a living seed. Without one it has begun a cluster of
        its own, and is found here.
        """
        table = self.state.table
        others = (table.row(seed) for seed in self._seeds if seed != peer)
        return peer in self._seeds and all(row is None or table.liveness[row] == LivenessCode.DOWN for row in others)

    def _check_receiver(self, receiver: str) -> None:
        if receiver not in {"", self.state.host_id_at(self.state.local_row)}:
            raise PeerProtocolError("wrong_receiver", "it is for another node, which had this address before")

    def _check_sender(self, sender: Sender) -> None:
        if self.stopped:
            raise PeerProtocolError("not_running", "this node has announced its shutdown")
        if sender.cluster_name != self.config.cluster_name:
            raise PeerProtocolError(
                "cluster_mismatch", f"this is cluster {self.config.cluster_name!r}, not {sender.cluster_name!r}"
            )
        if sender.protocol_version != PROTOCOL_VERSION:
            raise PeerProtocolError(
                "protocol_version", f"version {sender.protocol_version} is not spoken here, only {PROTOCOL_VERSION}"
            )
        if sender.endpoint == self.config.endpoint:
            if sender.generation == self.generation:
                raise PeerProtocolError("came_back", "a seed is a name that leads to this node, too")
            raise PeerProtocolError("own_endpoint", f"two nodes advertise {sender.endpoint}")
        if not self.state.may_know(sender.endpoint):
            raise PeerProtocolError("not_allowed", f"{sender.endpoint} is not in allowed_networks of this node")

    def _check_identity(self, request: Request) -> None:
        """With TLS: who speaks for an endpoint has the host id of that endpoint."""
        sender, table = request.sender, self.state.table
        row = table.row(sender.endpoint)
        if not sender.host_id or row is None or sender.generation == SHADOW_GENERATION:
            return
        if sender.generation == int(table.generation[row]) and self.state.host_id_at(row) not in {None, sender.host_id}:
            raise PeerProtocolError("wrong_sender", f"{sender.host_id} speaks as {sender.endpoint}, another node")

    def _take_suspicions(self, message: GossipDigestAck2) -> list[Effect]:
        if any(suspicion.endpoint == self.config.endpoint for suspicion in message.suspicions):
            self.local.beat()
            if message.hops:
                self._rumours.tell_own_heartbeat()
        new, effects = self.monitors.take_suspicions(message)
        convicting = self.monitors.decide()
        # Pass on a rumour if it is new; after a direct report, tell everybody only what led to a conviction.
        if message.hops:
            self._rumours.tell_suspicions(new, told_by=message.sender.endpoint, hops=message.hops)
        else:
            self._rumours.tell_suspicions(convicting)
        return effects

    def _take_reply(self, event: ReplyReceived) -> list[Effect]:
        peer, request, reply = event.peer, event.request, event.reply
        if isinstance(reply, GossipDigestAck2Reply) or reply.sender.endpoint == peer:
            self._troubles.answered(peer, request)
        if not isinstance(reply, GossipDigestAck2Reply) and reply.sender.cluster_name != self.config.cluster_name:
            return self._send_failed(SendFailed(peer, request, "cluster_mismatch"))
        if not isinstance(reply, GossipDigestAck2Reply) and not self.state.may_know(reply.sender.endpoint):
            return self._send_failed(SendFailed(peer, request, "not_allowed"))
        if isinstance(request, GossipDigestSyn) and isinstance(reply, GossipDigestAck):
            if self.stopped or reply.sender.generation == SHADOW_GENERATION:
                return []
            # A seed may be a name behind which there are many nodes: go on with the one that answered.
            return self._digests.conclude(reply.sender.endpoint, request, reply)
        if isinstance(request, EchoRequest) and isinstance(reply, EchoReply):
            return self._take_echo(peer, request, reply)
        if isinstance(request, GossipDigestAck2) and isinstance(reply, GossipDigestAck2Reply):
            for state in request.states:
                if state.endpoint == self.config.endpoint and state.from_version == 0:
                    self.state.heard_of_local(peer, state.generation, state.states_version)
            return [Count("gossiper_push_news_total", "", reply.news)] if reply.news else []
        return []

    def _take_echo(self, peer: str, request: EchoRequest, reply: EchoReply) -> list[Effect]:
        row = self.state.table.row(peer)
        if row is None:
            return []
        if reply.sender.endpoint != peer:
            self.state.echo_failed(row, request.generation)
            mismatch = f"{reply.sender.endpoint} answers there"
            return [Count("gossiper_echo_mismatches_total"), *self._troubles.failed(peer, request, mismatch)]
        self.state.echo_answered(row, reply.sender.generation, reply.heartbeat, reply.heartbeat_age_ms / 1000)
        # It may have lost its host id to another endpoint, which answered before.
        return self.monitors.answered(row) if peer in self.state.table else []

    def _send_failed(self, event: SendFailed) -> list[Effect]:
        if isinstance(event.request, GossipDigestAck2):
            self.user_events.failed(event.peer, event.request)
        effects = self._troubles.failed(event.peer, event.request, event.reason)
        row = self.state.table.row(event.peer)
        if row is not None and isinstance(event.request, EchoRequest):
            self.state.echo_failed(row, event.request.generation)
            if event.reason == CONNECTION_REFUSED and not self.stopped:
                effects += self.monitors.refused(row)
                self._rumours.tell_suspicions(self.monitors.decide())
        return effects

    # -- the application and operators -------------------------------------------------------------------------------

    def _operate(
        self,
        event: Publish
        | ChangeStatus
        | ChangeHealth
        | LeaveRequested
        | RemoveRequested
        | AssassinateRequested
        | Broadcast
        | AskAll
        | AnswerQuery,
    ) -> list[Effect]:
        match event:
            case Publish():
                return [*self.local.publish(event)]
            case ChangeStatus(status):
                if status in {Status.LEFT, Status.SHUTDOWN}:
                    raise LifecycleError(f"{status} is not set, it follows from leaving or shutting down")
                return [*self.local.change_status(status, {})]
            case ChangeHealth(serving, reason):
                health = "serving" if serving else f"not_serving,{reason}"
                self.local.publish_managed({ApplicationState.HEALTH: health})
                return []
            case LeaveRequested():
                # Leaving before NORMAL withdraws REPLACES, so the dead node is not forgotten.
                joined = self.local.status in JOINED_STATUSES or ApplicationState.REPLACES not in self.local.values()
                published = self.local.change_status(
                    left_value(self.state.now.wall), {} if joined else {ApplicationState.REPLACES: None}
                )
                return [*published, *self._announce()]
            case RemoveRequested(host_id, order):
                return self._remove(removal(self.state, host_id), order)
            case AssassinateRequested(endpoint, force, order):
                removed = assassination(self.state, endpoint, health=self.monitors.health, force=force)
                return self._remove(removed, order)
            case Broadcast() | AskAll() | AnswerQuery():
                return self.user_events.operate(event)

    def _remove(self, removed: EndpointState, order: str) -> list[Effect]:
        """Take a removal, and tell the removed node. Everybody else hears of it as a rumour."""
        signatures = self.state.signatures
        if signatures is not None:
            proof = (str(ApplicationState.ORDER), VersionedValue(removed.states_version, order))
            removed = signatures.sign(replace(removed, values=(*removed.values, proof)))
            if fault := signatures.fault(removed):
                raise LifecycleError(f"cannot remove {removed.endpoint}: {fault}")
        self.state.apply([removed], self.config.endpoint)
        return [Send(removed.endpoint, GossipDigestAck2(self.state.sender, (removed,)))]

    def _shut_down(self) -> list[Effect]:
        effects: list[Effect] = []
        if self.local.status not in SILENT_STATUSES:
            effects += self.local.change_status(f"{Status.SHUTDOWN},true", {})
            effects += self._announce()
        self.local.stopped = True
        return effects

    def _announce(self) -> list[Effect]:
        """Tell live peers the whole state of this node: soon nobody can ask it for more."""
        last_words = GossipDigestAck2(self.state.sender, (self.state.table.endpoint_state(self.state.local_row, 0),))
        live = [self.state.table.endpoint(row) for row in self.state.live_rows().tolist()]
        return [Send(peer, last_words) for peer in self._rng.sample(live, min(len(live), ANNOUNCE_PEERS_MAX))]

    def _enable(self, generation: int) -> None:
        if not self.stopped:
            raise LifecycleError("gossip is running")
        if self.local.status != Status.SHUTDOWN:
            raise LifecycleError(f"a node that is {self.local.status} does not come back")
        self.local.resume(generation, {ApplicationState.STATUS: Status.NORMAL.value})
        self.local.stopped = False
        # All others seem to have been silent, and this process is not to blame.
        now = self.state.now.monotonic
        self.monitors.health.gossip_was_off(self._last_round, now)
        self._last_round, self._round_due = now, math.inf
        self._no_conviction_until = now + self.config.local_pause_seconds
        self.owners = Owners(self.state, self.config.monitor_policy.fresh_seconds)

    def _set_seeds(self, seeds: Iterable[str]) -> None:
        self._seeds = tuple(dict.fromkeys(seeds))


def _origin(event: EngineEvent) -> tuple[str, int]:
    """The peer that sent a message, and its hops; 0: it was no rumour."""
    if isinstance(event, RequestReceived):
        request = event.request
        return request.sender.endpoint, request.hops if isinstance(request, GossipDigestAck2) else 0
    return (event.peer, 0) if isinstance(event, ReplyReceived) else ("", 0)
