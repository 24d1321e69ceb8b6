"""The shadow round, in which a starting node queries the cluster for existing records of its address and host id.

The node sends SYNs with generation 0 and does not gossip what it learns. The round ends with a ``ShadowResult``, or
with a ``JoinError`` that tells the operator what to do.

Source: Cassandra's ``doShadowRound``, ``checkForEndpointCollision`` and ``prepareForReplacement``. Unlike those, this
implementation repeats the SYN (CASSANDRA-8072), also contacts peers known from disk (CASSANDRA-13851), and does not
accept a reply that lists this node without a host id (CASSANDRA-16588).
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from gossiper.core.application_states import (
    GONE_STATUSES,
    JOINED_STATUSES,
    STOPPED_STATUSES,
    ApplicationState,
    ReplacedNode,
    format_replaces,
    parse_replaces,
    parse_status,
)
from gossiper.core.messages import (
    ALL_BUCKETS,
    PROTOCOL_VERSION,
    STARTUP_GENERATION,
    EndpointState,
    GossipDigest,
    GossipDigestAck,
    GossipDigestSyn,
    Sender,
)
from gossiper.core.quarantine import PLACEHOLDER_HEARTBEAT
from gossiper.core.roles import merge_job_runs
from gossiper.core.state import merge_values
from gossiper.core.versions import Now
from gossiper.errors import CONNECTION_REFUSED, UNTRUSTED, JoinError, TransportError
from gossiper.limits import ENDPOINTS_MAX, GENERATION_AHEAD_SECONDS_MAX

#: The number of gossip intervals after which the SYN is sent again.
RETRY_INTERVALS: Final = 5
#: The number of intervals to wait for a node to start at an address that refuses connections.
ABSENT_PEER_WAIT_INTERVALS: Final = 10
#: The number of intervals without a new heartbeat after which a node is dead. Its last heartbeats spread in less time.
STALL_INTERVALS: Final = 10
#: The factor by which a round may exceed its timeout while deferred states keep arriving.
CATCH_UP_TIMEOUT_FACTOR: Final = 20
#: The clock offset from most peers above which a warning is logged. NTP keeps clocks within a second.
CLOCK_SKEW_WARNING_SECONDS: Final = 60
#: The maximum number of peers that a message about clock skew lists.
_LISTED_PEERS_MAX: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class ShadowConfig:
    """The identity of a starting node and the settings that control how it joins."""

    cluster_name: str
    endpoint: str
    host_id: str
    interval_seconds: float
    seeds: tuple[str, ...]
    """The seed endpoints, excluding this node."""
    known_peers: Mapping[str, str] = field(default_factory=dict)
    """The host ids of the peers from an earlier run, by endpoint."""
    seed_errors: tuple[str, ...] = ()
    """The errors from seed providers that could not be read. Those providers may list additional members."""
    is_seed: bool = False
    """Whether this node may start a new cluster, because it is in the seed list or the list is empty."""
    waits_for_first_seed: bool = False
    """Whether a new node waits until the timeout for the first seed to start the cluster, whose search may be long."""
    replace: str | None = None
    """The host id or endpoint of the dead node that this node replaces."""
    replace_needs_majority: bool = False
    """Whether a replacement is only allowed while a majority of members is alive."""
    restarted: bool = False
    """Whether this node has run before."""
    rejoin: bool = False
    """Whether this node may rejoin after it has left or was removed."""
    timeout_seconds: float = 30.0
    failure_detection: str = "monitors"


@dataclass(frozen=True, slots=True)
class ShadowResult:
    """The outcome of a shadow round that allows the node to join."""

    endpoint_generation: int
    """The highest generation that the cluster knows for this endpoint, or 0 if it knows none."""
    host_id_generation: int
    """The highest generation that the cluster knows for this host id at any endpoint, or 0 if it knows none."""
    previous_values: Mapping[str, str]
    """The application states of the latest generation that the cluster knows for this host id."""
    replaces: str | None
    """The value of REPLACES to publish."""
    is_replacement: bool
    """Whether this startup replaces another node. A replacement made during an earlier run does not count."""
    is_alone: bool
    """True if no member replied, in which case this node starts a new cluster."""
    peers: Mapping[str, str]
    """The host ids of the discovered peers, by endpoint. An unknown host id is an empty string."""
    job_runs: str | None = None
    """The value of JOB_RUNS to inherit from the earlier runs that this node replaces in its peers' views."""
    running_peers: Mapping[str, bool] = field(default_factory=dict)
    """The discovered peers that have not announced a stop, and whether each of them replied itself."""
    clock_ahead_seconds: float | None = None
    """The median amount by which the local clock is ahead of the peers' clocks, or None if no peer replied."""
    clock_warning: str = ""
    """A warning about clock skew for the operator, or an empty string if the clock is correct."""


@dataclass(slots=True)
class _ReportedNode:
    """An endpoint that was reported during the shadow round, which may be the local endpoint."""

    state: EndpointState
    first_seen: float
    heartbeat: int
    advanced_at: float
    """The time at which the heartbeat was last seen to advance. It initially equals ``first_seen``."""
    is_admitted: bool = False
    """Whether the last reply said that its monitors reach it. Its heartbeats may then take long to spread."""
    admitted_at: float = -math.inf

    @property
    def status(self) -> str:
        return parse_status(self.state.get(ApplicationState.STATUS))

    @property
    def is_gone(self) -> bool:
        return self.status in GONE_STATUSES

    @property
    def host_id(self) -> str | None:
        return self.state.get(ApplicationState.HOST_ID)

    def record_verdict(self, verdict: int, now: Now) -> None:
        self.is_admitted = bool(verdict % 2)
        if self.is_admitted:
            self.admitted_at = now.monotonic

    def record_heartbeat(self, heartbeat: int, now: Now) -> None:
        if heartbeat > self.heartbeat:
            self.heartbeat, self.advanced_at = heartbeat, now.monotonic


class ShadowRound:
    """The state machine of one shadow round.

    Call ``poll`` once per interval and ``handle_ack`` for every ACK, until ``decide`` returns a result.
    """

    def __init__(self, config: ShadowConfig, now: Now) -> None:
        self.config = config
        self._started_at = now.monotonic
        self._sent_at: float | None = None
        self._sent_to: frozenset[str] = frozenset()
        self._round_count = 0
        self._complete_ack_count = 0
        self._first_view_at = math.inf
        """The time of the first complete ACK."""
        self._is_incomplete = False
        """Whether the last ACK deferred states that did not fit."""
        self.source: str | None = None
        """The peer that is sending more states than fit in one ACK. No other peer is asked in the meantime."""
        self._is_source_due = False
        self._progressed_at = -math.inf
        """The time of the last incomplete ACK that brought something new."""
        self._starting_peers: dict[str, str] = {}
        """A mapping from contacted address to advertised endpoint for peers that are in their own shadow round."""
        self._has_seed_alias = False
        """Whether a seed address turned out to be an alias for a node that advertises a different endpoint."""
        self._peers: dict[str, _ReportedNode] = {}
        self._saved_peers: dict[str, _ReportedNode] = {}
        """The members saved by an earlier run and not seen since. They are treated as dead and reserve no address."""
        self._failures: dict[str, TransportError] = {}
        """The last error of each peer that did not reply as a member."""
        self._is_reachable = False
        """Whether a member has reached this node at its advertised endpoint."""
        self._clock_offsets: dict[str, float] = {}
        """The number of seconds by which the local clock is ahead of each peer that replied."""

    @property
    def targets(self) -> tuple[str, ...]:
        """The endpoints to contact. At first these are the seeds, and later also the peers from an earlier run."""
        seeds, known_peers = self.config.seeds, self.config.known_peers
        seeds_may_reply = self._round_count < 2 and not all(map(self._is_absent, seeds))
        return seeds if seeds_may_reply else tuple(dict.fromkeys((*seeds, *known_peers)))

    @property
    def has_reply(self) -> bool:
        """Whether a member has replied."""
        return bool(self._complete_ack_count) or self._is_incomplete

    def restart_timers(self, now: Now) -> None:
        """Restart the timers, so that seeds that were discovered late get the full time to reply."""
        self._started_at, self._sent_at, self._round_count = now.monotonic, None, 0

    # -- contacting peers --------------------------------------------------------------------------------------------

    def poll(self, now: Now) -> list[tuple[str, GossipDigestSyn]]:
        """Return the SYNs that are due, as (peer, SYN) pairs."""
        config = self.config
        wait_seconds = config.interval_seconds
        if not self._is_tracking_heartbeats() and not self._is_incomplete and not self._starting_peers:
            wait_seconds *= RETRY_INTERVALS
        has_contacted_all = self._sent_to.issuperset(self.targets)
        if self.source is not None:
            if not self._is_source_due:
                return []
            self._is_source_due = False
        elif self._sent_at is not None and has_contacted_all and now.monotonic - self._sent_at < wait_seconds:
            return []
        self._sent_at = now.monotonic
        self._round_count += 1
        self._sent_to = frozenset(self.targets)
        # Send digests of what is already known, so that the ACK carries only the rest and newer heartbeats.
        digests = tuple(
            GossipDigest(endpoint, peer.state.generation, peer.state.states_version, 0, peer.state.heartbeat)
            for endpoint, peer in sorted({**self._saved_peers, **self._peers}.items())
        )
        syn = GossipDigestSyn(_build_sender(config), round(now.wall * 1000), 0, ALL_BUCKETS, digests)
        return [
            # Any node at a seed address is acceptable, so those SYNs name no receiver.
            (peer, replace(syn, receiver="" if peer in config.seeds else config.known_peers.get(peer, "")))
            for peer in (self.targets if self.source is None else (self.source,))
        ]

    def handle_ack(self, peer: str, ack: GossipDigestAck, now: Now) -> None:
        """Process an ACK. ``peer`` is the address that was contacted, which may differ from the advertised one."""
        self.source = None if self.source == peer else self.source
        if ack.sender.cluster_name != self.config.cluster_name:
            return
        if ack.as_of_ms:
            self._clock_offsets[ack.sender.endpoint] = now.wall - ack.as_of_ms / 1000
        if ack.sender.generation == STARTUP_GENERATION:
            self._has_seed_alias |= ack.sender.endpoint != peer
            self._record_starting_peer(peer, ack.sender.endpoint)
            return
        self._is_incomplete = ack.deferred > 0
        if not self._is_incomplete:
            self._complete_ack_count += 1
            self._first_view_at = min(self._first_view_at, now.monotonic)
        known_versions = self._list_versions(ack.states)
        for state in ack.states:
            if state.generation <= now.wall + GENERATION_AHEAD_SECONDS_MAX:
                self._merge_state(state, now)
        # Ask again immediately, but only after progress, because rejected states would be sent again without end.
        if self._is_incomplete and self._list_versions(ack.states) != known_versions:
            self._progressed_at = now.monotonic
            if self.source is None and not self._complete_ack_count:
                self.source, self._is_source_due = peer, True

    def _list_versions(self, states: Iterable[EndpointState]) -> list[tuple[int, int]]:
        """Return the known generation and version of each endpoint in ``states``, omitting unknown endpoints."""
        nodes = (self._peers.get(state.endpoint) or self._saved_peers.get(state.endpoint) for state in states)
        return [(node.state.generation, node.state.states_version) for node in nodes if node is not None]

    def handle_failure(self, peer: str, error: TransportError) -> None:
        """Record that a SYN to ``peer`` failed."""
        self._starting_peers.pop(peer, None)
        self.source = None if self.source == peer else self.source
        self._failures[peer] = error

    def handle_request(self, sender: Sender) -> None:
        """Record an incoming request. A request from a member proves that no other node holds the local address."""
        if sender.cluster_name != self.config.cluster_name or sender.endpoint == self.config.endpoint:
            return
        self._is_reachable |= sender.generation != STARTUP_GENERATION
        if sender.generation == STARTUP_GENERATION and sender.endpoint in self.config.seeds:
            self._record_starting_peer(sender.endpoint, sender.endpoint)

    @property
    def unresponsive_targets(self) -> list[str]:
        """The targets that have neither replied nor refused the connection."""
        return [peer for peer in self.targets if peer not in self._starting_peers and not self._is_absent(peer)]

    @property
    def first_starting_seed(self) -> str | None:
        """The starting seed that has the lowest endpoint, or None if none of them takes precedence over this node."""
        seeds = [(endpoint, peer) for peer, endpoint in self._starting_peers.items() if peer in self.config.seeds]
        return min(seeds)[1] if seeds and min(seeds)[0] < self.config.endpoint else None

    def get_failure(self, peer: str) -> TransportError | None:
        """Return the last error of ``peer``, or None if no call to it has failed."""
        return self._failures.get(peer)

    def _record_starting_peer(self, peer: str, endpoint: str) -> None:
        self._starting_peers[peer] = endpoint
        message = "it is also starting; one node must list itself as a seed or have no seeds"
        self._failures[peer] = TransportError(message, reason="starting")

    def _is_absent(self, peer: str) -> bool:
        """Return True if ``peer`` cannot be a member, because it refused the connection or failed permanently."""
        error = self._failures.get(peer)
        return error is not None and (error.reason == CONNECTION_REFUSED or not error.retriable)

    def _merge_state(self, state: EndpointState, now: Now) -> None:
        is_saved_peer = state.heartbeat == PLACEHOLDER_HEARTBEAT
        peers = self._saved_peers if is_saved_peer else self._peers
        known_node = peers.get(state.endpoint)
        if len(peers) >= ENDPOINTS_MAX if known_node is None else state.generation < known_node.state.generation:
            return
        if known_node is not None and state.generation == known_node.state.generation:
            known_node.record_heartbeat(state.heartbeat, now)
            values, version = merge_values(dict(known_node.state.values), known_node.state.states_version, state)
            full_state = replace(state, from_version=0, states_version=version, values=tuple(values.items()))
            state = replace(
                full_state, heartbeat=max(state.heartbeat, known_node.state.heartbeat)
            )  # ACKs may arrive late.
        if known_node is None or (state.generation > known_node.state.generation and not is_saved_peer):
            peers[state.endpoint] = _ReportedNode(state, now.monotonic, state.heartbeat, now.monotonic)
        else:
            known_node.state = state
        peers[state.endpoint].record_verdict(state.verdict, now)

    # -- the decision ------------------------------------------------------------------------------------------------

    def decide(self, now: Now) -> ShadowResult | None:
        """Return the result of the round, or None if the caller must keep polling.

        Raises:
            JoinError: If this node may not join, or reached no member in time.
        """
        config, local_record = self.config, self._peers.get(self.config.endpoint)
        if self._is_clock_far_ahead():
            self._reject_clock_skew(now)
            return None
        if not config.seeds and not config.known_peers and not config.seed_errors:
            if config.replace is not None:
                raise JoinError(f"cannot replace {config.replace}: there is no seed to contact; configure `seeds`")
            return self._build_result(now, is_alone=True)
        if not self._complete_ack_count:
            return None if self._is_receiving(now) else self._decide_without_replies(now)
        if local_record is not None and local_record.host_id is None and not local_record.is_gone:
            if now.monotonic - self._started_at < config.timeout_seconds:
                return None
            raise JoinError(f"cannot join: the cluster knows {config.endpoint}, but no peer reported its host id")
        if config.replace is None:
            result = self._join_unless_taken(now)
        else:
            result = self._decide_replacement(config.replace, now)
        # The last report of a member stays in force if the peers stop or forget it, so this wait needs a deadline too.
        if result is None and now.monotonic - self._first_view_at >= config.timeout_seconds + 2 * self._stall_seconds:
            raise JoinError(
                "cannot tell whether the node that this one would take over from is still running, because the members "
                "have stopped reporting on it; check that they are running, and try again"
            )
        return result

    def _is_receiving(self, now: Now) -> bool:
        """Return True if a member has recently sent some of the states, and the rest is worth waiting for.

        Raises:
            JoinError: If the states take too long. This node must not start a cluster of its own instead.
        """
        timeout_seconds, waited_seconds = self.config.timeout_seconds, now.monotonic - self._started_at
        is_receiving = now.monotonic - self._progressed_at < timeout_seconds
        if is_receiving and waited_seconds >= CATCH_UP_TIMEOUT_FACTOR * timeout_seconds:
            raise JoinError(
                f"the members' states have not all arrived in {waited_seconds:.0f} s, because the link is too slow "
                "for them; publish less metadata, or raise `shadow_timeout_seconds`"
            )
        return is_receiving

    def _decide_without_replies(self, now: Now) -> ShadowResult | None:
        """Decide whether to start a new cluster, keep waiting or fail when no member has replied."""
        config = self.config
        failures = [self._failures.get(peer) for peer in self.targets]
        is_rejected_by_all = (
            bool(failures) and not config.seed_errors and all(error and not error.retriable for error in failures)
        )
        # While a seed provider cannot be read, there may be a cluster that this node does not know about.
        is_seed, was_member = config.is_seed and not config.seed_errors, bool(config.known_peers)
        waited_seconds = now.monotonic - self._started_at
        if self._is_replacement_pending():
            if not is_rejected_by_all and waited_seconds < config.timeout_seconds:
                return None
        elif not is_rejected_by_all:
            if is_seed and self._should_start_first():
                return self._build_result(now, is_alone=True)
            has_waited_enough = waited_seconds >= ABSENT_PEER_WAIT_INTERVALS * config.interval_seconds
            has_waited_enough &= bool(self._starting_peers) or not self.unresponsive_targets
            has_waited_enough &= was_member or not config.waits_for_first_seed
            # A seed that is also starting takes precedence.
            may_start = is_seed or (was_member and self._starting_peers.keys().isdisjoint(config.seeds))
            if has_waited_enough and (may_start or self._has_seed_alias):
                return self._build_result(now, is_alone=True)
            if waited_seconds < config.timeout_seconds:
                return None
            if is_seed or was_member:
                return self._build_result(now, is_alone=True)
        attempts = [f"{peer} ({error or 'no reply yet'})" for peer, error in zip(self.targets, failures, strict=True)]
        if failures and all(error and error.reason == UNTRUSTED for error in failures):
            raise JoinError(f"cannot join cluster {config.cluster_name!r} through {attempts[0]}")
        if self._is_replacement_pending():
            raise JoinError(
                f"cannot replace {config.replace}: reached no member of cluster {config.cluster_name!r} in "
                f"{waited_seconds:.1f} s; tried {'; '.join((*attempts, *config.seed_errors))}. A replacement never "
                "starts a new cluster, so try again when another seed is running, or add a running member to the seeds"
            )
        raise JoinError(
            f"reached no member of cluster {config.cluster_name!r} in {waited_seconds:.1f} s; "
            f"tried {'; '.join((*attempts, *config.seed_errors))}. "
            "Check that a seed is running, and that its address and the cluster name are correct"
        )

    def _is_replacement_pending(self) -> bool:
        """Return True if this node must replace another, and its saved peers do not show that it already has."""
        target, known_peers = self.config.replace, self.config.known_peers
        return target is not None and (not known_peers or target in known_peers or target in known_peers.values())

    def _should_start_first(self) -> bool:
        """Return True if this seed can start the cluster without waiting for another node.

        When several seeds start concurrently, the one with the lowest endpoint starts the cluster and the others join
        it. Each seed listens before it sends, so in any pair of seeds at least one discovers the other. This node must
        still wait for absent peers from an earlier run, because they may be restarting and may have a record of its
        removal.
        """
        local_endpoint, former_peers = self.config.endpoint, self.config.known_peers
        return all(
            self._starting_peers[peer] > local_endpoint or peer not in self.config.seeds
            if peer in self._starting_peers
            else self._is_absent(peer) and peer not in former_peers
            for peer in self.targets
        )

    def _join_unless_taken(self, now: Now, *, replaces: _ReportedNode | None = None) -> ShadowResult | None:
        """Return the result of the round, or None if it is too early to rule out an identity conflict.

        Raises:
            JoinError: If a live node has the same address or host id, or if this node has left, or was removed
                or replaced, and ``rejoin`` is not set.
        """
        config = self.config
        if not config.rejoin and (departure := self._describe_departure()):
            raise JoinError(
                f"this node (host id {config.host_id}) {departure}; set rejoin to come back with its data, "
                "or start it as a new node with an empty data directory"
            )
        conflicts = self._find_identity_conflicts()
        for peer in conflicts:
            if not self._is_alive(peer, now):
                continue
            if peer.state.endpoint == config.endpoint:
                raise JoinError(
                    f"another node (host id {peer.host_id}) is alive at {config.endpoint}; choose a different address "
                    "for this node, or stop the other node"
                )
            raise JoinError(
                f"host id {config.host_id} is used by {peer.state.endpoint}, which is still sending heartbeats; two "
                "nodes cannot share a host id. If a data directory was copied, delete the identity file in the copy"
            )
        return (
            None
            if any(self._may_be_alive(peer, now) for peer in conflicts)
            else self._build_result(now, replaces=replaces)
        )

    def _find_last_run(self) -> _ReportedNode | None:
        """Return the highest generation that peers report for the local host id, at whichever address."""
        nodes = (*self._peers.values(), *self._saved_peers.values())
        runs = [node for node in nodes if node.host_id == self.config.host_id]
        return max(runs, key=lambda node: node.state.generation, default=None)

    def _describe_departure(self) -> str:
        """Return how the local host id has departed from the cluster, or an empty string if it has not.

        A departure belongs to the host id. Otherwise a node with stale data would return by changing its address.
        """
        last_run = self._find_last_run()
        if last_run is not None and last_run.is_gone:
            removed_by = last_run.state.get(ApplicationState.REMOVED_BY)
            return "has left the cluster" if removed_by is None else f"was removed from the cluster by {removed_by}"
        last_generation = 0 if last_run is None else last_run.state.generation
        for endpoint, peer in sorted(self._peers.items()):
            if peer.status not in JOINED_STATUSES:
                continue
            for host_id, generation in parse_replaces(peer.state.get(ApplicationState.REPLACES)):
                if host_id == self.config.host_id and last_generation <= generation:
                    return f"was replaced by {endpoint}"
        return ""

    def _decide_replacement(self, target: str, now: Now) -> ShadowResult | None:
        """Decide whether this node may replace ``target``, which is a host id or an endpoint."""
        config = self.config
        host_ids = {peer.host_id for peer in self._peers.values()}
        saved_peers = {endpoint: peer for endpoint, peer in self._saved_peers.items() if peer.host_id not in host_ids}
        matches = [
            peer
            for endpoint, peer in sorted({**saved_peers, **self._peers}.items())
            if target in {endpoint, peer.host_id}
        ]
        old_node = max(matches, key=lambda peer: peer.state.generation, default=None)
        if config.restarted and (old_node is None or old_node.is_gone or old_node.host_id == config.host_id):
            # The replacement happened in an earlier start, and the setting was left in place.
            return self._join_unless_taken(now)
        if old_node is None:
            raise JoinError(f"cannot replace {target}: the cluster does not know it")
        if old_node.is_gone:
            raise JoinError(
                f"cannot replace {target}: it is already gone (status {old_node.status}); join as a new node"
            )
        if self._is_alive(old_node, now):
            raise JoinError(
                f"cannot replace {target}: {old_node.state.endpoint} is alive and sending heartbeats; stop it first"
            )
        if old_node.host_id is None:
            raise JoinError(f"cannot replace {target}: no peer knows the host id of {old_node.state.endpoint}")
        if self._may_be_alive(old_node, now):
            return None
        if config.replace_needs_majority and not self._has_live_majority(
            target, [*saved_peers.values(), *self._peers.values()], now
        ):
            return None
        return self._join_unless_taken(now, replaces=old_node)

    def _has_live_majority(self, target: str, peers: Iterable[_ReportedNode], now: Now) -> bool:
        """Return True if most members are alive, or False if it is too early to tell.

        Raises:
            JoinError: If no majority has appeared in time, in which case ``target`` must not be replaced.
        """
        members = [peer for peer in peers if not peer.is_gone and peer.host_id != self.config.host_id]
        live_members = [
            peer
            for peer in members
            if (peer.is_admitted or peer.advanced_at > peer.first_seen) and self._may_be_alive(peer, now)
        ]
        if 2 * len(live_members) > len(members):
            return True
        if now.monotonic - self._started_at >= self._stall_seconds:
            raise JoinError(
                f"cannot replace {target}: only {len(live_members)} of {len(members)} members are alive as seen from "
                "here. The others may be running on the other side of a partition; try again when a majority is "
                "reachable"
            )
        return False

    def _find_identity_conflicts(self) -> list[_ReportedNode]:
        """Return the nodes that have not stopped and share either this node's address or its host id.

        Each result is either an earlier run of this node or a different node. For example, a container that restarts
        without a volume is a new node at a known address.
        """
        return [
            peer
            for endpoint, peer in sorted(self._peers.items())
            if (endpoint == self.config.endpoint) != (peer.host_id == self.config.host_id)
            and peer.status not in STOPPED_STATUSES
        ]

    def _is_alive(self, peer: _ReportedNode, now: Now) -> bool:
        """Return True if the peer was reported as running over a longer period than gossip delays can explain."""
        seen_seconds = max(peer.advanced_at, peer.admitted_at if peer.is_admitted else -math.inf) - peer.first_seen
        return self._may_be_alive(peer, now) and seen_seconds >= self._stall_seconds

    def _may_be_alive(self, peer: _ReportedNode, now: Now) -> bool:
        """Return True if the peer cannot be considered dead yet."""
        if peer.state.endpoint == self.config.endpoint and self._is_reachable:
            # Only one process can hold the local address, and peers reach this one there.
            return False
        return peer.is_admitted or now.monotonic - peer.advanced_at < self._stall_seconds

    @property
    def _stall_seconds(self) -> float:
        return STALL_INTERVALS * self.config.interval_seconds

    def _is_tracking_heartbeats(self) -> bool:
        is_replacing = self.config.replace is not None and bool(self._peers or self._saved_peers)
        return is_replacing or bool(self._find_identity_conflicts())

    def _build_result(self, now: Now, *, is_alone: bool = False, replaces: _ReportedNode | None = None) -> ShadowResult:
        config = self.config
        all_nodes = (*self._peers.values(), *self._saved_peers.values())
        last_run = self._find_last_run()
        last_values = () if last_run is None else last_run.state.values
        return ShadowResult(
            endpoint_generation=max(
                (peer.state.generation for peer in all_nodes if peer.state.endpoint == config.endpoint), default=0
            ),
            host_id_generation=0 if last_run is None else last_run.state.generation,
            previous_values={
                key: value.value
                for key, value in last_values
                if not value.deleted and not 0 < value.expires_at_ms <= now.wall_ms
            },
            replaces=self._build_replaces(replaces),
            job_runs=merge_job_runs(
                peer.state.get(ApplicationState.JOB_RUNS)
                for peer in all_nodes
                if peer.host_id == config.host_id or peer.state.endpoint == config.endpoint
            ),
            is_replacement=replaces is not None,
            is_alone=is_alone,
            peers={
                endpoint: peer.host_id or ""
                for endpoint, peer in sorted(self._peers.items())
                if endpoint != config.endpoint
            },
            running_peers={
                endpoint: endpoint in self._clock_offsets
                for endpoint, peer in sorted(self._peers.items())
                if endpoint != config.endpoint and peer.status not in STOPPED_STATUSES
            },
            clock_ahead_seconds=self._clock_ahead_seconds(),
            clock_warning=self._format_clock_warning(),
        )

    def _build_replaces(self, old_node: _ReportedNode | None) -> str | None:
        """Return the REPLACES value, which lists ``old_node`` and the entries inherited from superseded nodes.

        The superseded nodes are the replaced node and any node that previously had this address or host id.
        """
        config = self.config
        superseded_nodes = [
            peer
            for endpoint, peer in sorted(self._peers.items())
            if peer is not old_node and (endpoint == config.endpoint or peer.host_id == config.host_id)
        ]
        superseded_nodes.sort(key=lambda peer: peer.state.generation, reverse=True)
        replaced_nodes: list[ReplacedNode] = []
        if old_node is not None:
            replaced_nodes.append(ReplacedNode(old_node.host_id or "", old_node.state.generation))
            superseded_nodes.insert(0, old_node)
        for peer in superseded_nodes:
            if peer.status in JOINED_STATUSES:
                replaced_nodes += parse_replaces(peer.state.get(ApplicationState.REPLACES))
        return format_replaces(node for node in replaced_nodes if node.host_id != config.host_id)

    # -- clock skew --------------------------------------------------------------------------------------------------

    def _is_clock_far_ahead(self) -> bool:
        """Return True if most peers that replied would reject a generation from the local clock (CASSANDRA-8113)."""
        ahead_count = sum(seconds > GENERATION_AHEAD_SECONDS_MAX for seconds in self._clock_offsets.values())
        return 2 * ahead_count > len(self._clock_offsets)

    def _reject_clock_skew(self, now: Now) -> None:
        """Raise ``JoinError`` for clock skew, unless more peers may still reply and show that this clock is right."""
        pending_peers = [
            peer for peer in self.targets if peer not in self._clock_offsets and peer not in self._failures
        ]
        if pending_peers and now.monotonic - self._started_at < RETRY_INTERVALS * self.config.interval_seconds:
            return
        lagging_peers = [
            peer for peer, seconds in self._clock_offsets.items() if seconds > GENERATION_AHEAD_SECONDS_MAX
        ]
        raise JoinError(
            f"the clock of this node is {_format_duration(self._clock_ahead_seconds() or 0.0)} ahead of "
            f"{len(lagging_peers)} of the {len(self._clock_offsets)} nodes that replied "
            f"({_format_peers(lagging_peers)}); they reject generations more than a day ahead, so no peer would see "
            "this node. Correct its clock, then restart it"
        )

    def _clock_ahead_seconds(self) -> float | None:
        return statistics.median(self._clock_offsets.values()) if self._clock_offsets else None

    def _format_clock_warning(self) -> str:
        ahead_seconds = self._clock_ahead_seconds()
        if ahead_seconds is None or abs(ahead_seconds) <= CLOCK_SKEW_WARNING_SECONDS:
            return ""
        if ahead_seconds > 0:
            offset = f"{_format_duration(ahead_seconds)} ahead of"
            consequence = "if it ever gets more than a day ahead, they will reject this node"
        elif -ahead_seconds <= GENERATION_AHEAD_SECONDS_MAX:
            offset = f"{_format_duration(-ahead_seconds)} behind"
            consequence = "if its data directory is lost, they may ignore this node"
        else:
            offset = f"{_format_duration(-ahead_seconds)} behind"
            consequence = "this node rejects their generations as more than a day ahead, and sees no peers"
        peers_text = f"{len(self._clock_offsets)} nodes that replied ({_format_peers(self._clock_offsets)})"
        return f"the clock of this node is {offset} the clocks of {peers_text}: {consequence}; correct its clock"


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" + (f" ({seconds / 86_400:.1f} days)" if seconds >= 86_400 else "")


def _format_peers(peers: Iterable[str]) -> str:
    sorted_peers = sorted(peers)
    omitted_count = len(sorted_peers) - _LISTED_PEERS_MAX
    return ", ".join(sorted_peers[:_LISTED_PEERS_MAX]) + (f" and {omitted_count} more" if omitted_count > 0 else "")


def _build_sender(config: ShadowConfig) -> Sender:
    return Sender(
        config.cluster_name,
        PROTOCOL_VERSION,
        config.endpoint,
        STARTUP_GENERATION,
        failure_detection=config.failure_detection,
    )


def build_shadow_ack(config: ShadowConfig, syn: GossipDigestSyn, now: Now) -> GossipDigestAck | None:
    """Return an empty ACK if the SYN is from another starting node of this cluster, or None to send no reply."""
    if syn.sender.generation != STARTUP_GENERATION or syn.sender.cluster_name != config.cluster_name:
        return None
    return GossipDigestAck(_build_sender(config), round(now.wall * 1000))
