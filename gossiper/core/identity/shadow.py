"""The shadow round: before a node takes part, it asks the cluster what it knows of its address and its host id.

It sends SYNs as a sender of generation 0, and keeps the answers to itself. In the end there is a ``Verdict``, or a
``JoinError`` that says what to do.

Source: Cassandra's ``doShadowRound``, ``checkForEndpointCollision`` and ``prepareForReplacement``; but the SYN is
repeated (CASSANDRA-8072), peers known from disk are asked, too (CASSANDRA-13851), and an answer that lists this node
without a host id is not enough (CASSANDRA-16588).
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from gossiper.core.application_states import (
    GONE_STATUSES,
    JOINED_STATUSES,
    PROOF_KEYS,
    STOPPED_STATUSES,
    ApplicationState,
    Replaced,
    replaced_in,
    replaces_value,
    status_of,
)
from gossiper.core.messages import (
    PROTOCOL_VERSION,
    SHADOW_GENERATION,
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestSyn,
    Sender,
    Signatures,
)
from gossiper.core.quarantine import REMEMBERED_HEARTBEAT
from gossiper.core.state import whole_after
from gossiper.core.versions import Now
from gossiper.errors import CONNECTION_REFUSED, JoinError, TransportError
from gossiper.limits import ENDPOINTS_MAX, GENERATION_AHEAD_SECONDS_MAX

#: Who has not answered is asked again after so many gossip intervals.
REPEAT_INTERVALS: Final = 5
#: Whoever may come to an address that refuses connections has come after so many.
ABSENT_INTERVALS: Final = 10
#: A node whose heartbeat stood still for so many intervals is dead. News of its last heartbeats takes less.
STANDSTILL_INTERVALS: Final = 10
#: A clock that differs by more from those of most peers is warned of. NTP keeps them within a second.
CLOCK_OFFSET_SECONDS_WARN: Final = 60
#: Peers that are named in a line about the clock.
_CLOCK_PEERS_NAMED_MAX: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class ShadowConfig:
    """Who wants to join, and how."""

    cluster_name: str
    endpoint: str
    host_id: str
    interval_seconds: float
    seeds: tuple[str, ...]
    """Without this node."""
    known_peers: Mapping[str, str] = field(default_factory=dict)
    """Peers of an earlier run, and their host ids."""
    seed_faults: tuple[str, ...] = ()
    """Why sources of seeds cannot be read now; they may name members that this node does not know."""
    is_seed: bool = False
    """This node is in the list of seeds, or the list is empty: it may begin a cluster."""
    replace: str | None = None
    """Host id or endpoint of the dead node that this one replaces."""
    replace_needs_majority: bool = False
    """Do so only while most members are alive."""
    restarted: bool = False
    """This node has run before."""
    rejoin: bool = False
    """Come back although this node left."""
    timeout_seconds: float = 30.0
    signatures: Signatures | None = None


@dataclass(frozen=True, slots=True)
class Verdict:
    """The node may join."""

    own_generation_seen: int
    """The greatest generation that the cluster knows of this endpoint; 0: none."""
    host_generation_seen: int
    """The greatest generation that the cluster knows of this host id, at whatever endpoint; 0: none."""
    values_seen: Mapping[str, str]
    """The application states of that generation."""
    replaces: str | None
    """The value of REPLACES to publish."""
    takes_over: bool
    """This node replaces another one now, not at an earlier start."""
    alone: bool
    """Nobody answered: this node begins a cluster."""
    peers: Mapping[str, str]
    """Endpoints that were heard of, and their host ids; empty: not known."""
    clock_ahead_seconds: float | None = None
    """How far the clock of this node is ahead of the others (median of the answers); None: nobody answered."""
    clock_warning: str = ""
    """For an operator; empty when the clock is right."""


@dataclass(slots=True)
class _HeardOf:
    """An endpoint that was heard of, perhaps this one."""

    state: EndpointState
    first_seen: float
    heartbeat: int
    moved_at: float
    """When its heartbeat was last seen to grow; at first the same as ``first_seen``."""

    @property
    def status(self) -> str:
        return status_of(self.state.get(ApplicationState.STATUS))

    @property
    def is_gone(self) -> bool:
        return self.status in GONE_STATUSES

    @property
    def host_id(self) -> str | None:
        return self.state.get(ApplicationState.HOST_ID)

    def beat(self, heartbeat: int, now: Now) -> None:
        if heartbeat > self.heartbeat:
            self.heartbeat, self.moved_at = heartbeat, now.monotonic


class ShadowRound:
    """Call ``poll`` in every interval and ``answered`` for every ACK, until ``verdict`` returns one."""

    def __init__(self, config: ShadowConfig, now: Now) -> None:
        self.config = config
        self._began = now.monotonic
        self._sent_at: float | None = None
        self._sent_to: frozenset[str] = frozenset()
        self._rounds = 0
        self._answers = 0
        self._incomplete = False
        """The last answer had no room for everything."""
        self._starting: dict[str, str] = {}
        """Peers that are in a shadow round, too, and what they advertise."""
        self._seeds_are_names = False
        """A seed was answered by a node with another endpoint."""
        self._peers: dict[str, _HeardOf] = {}
        self._saved: dict[str, _HeardOf] = {}
        """Members of an earlier run that nobody has heard of since. They are dead and hold no address."""
        self._failures: dict[str, TransportError] = {}
        """Why peers did not answer as members."""
        self._is_reached = False
        """Members reach this node at its endpoint."""
        self._clocks: dict[str, float] = {}
        """By how many seconds the clock of this node is ahead of each peer that answered."""

    @property
    def asked(self) -> tuple[str, ...]:
        """Who is asked: at first the seeds, later also the peers of an earlier run."""
        seeds, known_peers = self.config.seeds, self.config.known_peers
        some_may_answer = self._rounds < 2 and not all(map(self._is_absent, seeds))
        return seeds if some_may_answer else tuple(dict.fromkeys((*seeds, *known_peers)))

    def begin_again(self, now: Now) -> None:
        """Give seeds that were found late the same time to answer as others had."""
        self._began, self._sent_at, self._rounds = now.monotonic, None, 0

    # -- asking ------------------------------------------------------------------------------------------------------

    def poll(self, now: Now) -> list[tuple[str, GossipDigestSyn]]:
        """SYNs to send now, by peer."""
        config = self.config
        wait_seconds = config.interval_seconds
        if not self._is_watching() and not self._incomplete and not self._starting:
            wait_seconds *= REPEAT_INTERVALS
        asked_before = self._sent_to.issuperset(self.asked)
        if self._sent_at is not None and asked_before and now.monotonic - self._sent_at < wait_seconds:
            return []
        self._sent_at = now.monotonic
        self._rounds += 1
        self._sent_to = frozenset(self.asked)
        # Digests of what was heard already: the answer brings the rest, and newer heartbeats.
        digests = DigestColumns.from_rows(
            [
                (endpoint, peer.state.generation, peer.state.heartbeat, peer.state.states_version)
                for endpoint, peer in sorted({**self._saved, **self._peers}.items())
            ]
        )
        syn = GossipDigestSyn(_sender(config), round(now.wall * 1000), digests)
        return [
            # Whoever is at the address of a seed will do.
            (peer, syn if peer in config.seeds else replace(syn, receiver=config.known_peers.get(peer, "")))
            for peer in self.asked
        ]

    def answered(self, peer: str, ack: GossipDigestAck, now: Now) -> None:
        """Take an answer. ``peer`` is the endpoint that was asked; it may advertise another one."""
        if ack.sender.cluster_name != self.config.cluster_name:
            return
        if ack.as_of_ms:
            self._clocks[ack.sender.endpoint] = now.wall - ack.as_of_ms / 1000
        if ack.sender.generation == SHADOW_GENERATION:
            self._seeds_are_names |= ack.sender.endpoint != peer
            self._note_starting(peer, ack.sender.endpoint)
            return
        self._answers += not ack.deferred
        self._incomplete = ack.deferred > 0
        for state in ack.states:
            if state.generation <= now.wall + GENERATION_AHEAD_SECONDS_MAX:
                self._learn(state, now)
        for index, endpoint in enumerate(ack.heartbeats.endpoints):
            known = self._peers.get(endpoint)
            if known is not None and known.state.generation == int(ack.heartbeats.generations[index]):
                known.beat(int(ack.heartbeats.heartbeats[index]), now)

    def failed(self, peer: str, error: TransportError) -> None:
        """``peer`` did not answer."""
        self._starting.pop(peer, None)
        self._failures[peer] = error

    def called_by(self, sender: Sender) -> None:
        """``sender`` called this node. Members call the endpoint that they know: its former owner is gone."""
        if sender.cluster_name != self.config.cluster_name or sender.endpoint == self.config.endpoint:
            return
        self._is_reached |= sender.generation != SHADOW_GENERATION
        if sender.generation == SHADOW_GENERATION and sender.endpoint in self.config.seeds:
            self._note_starting(sender.endpoint, sender.endpoint)

    @property
    def silent(self) -> list[str]:
        """Who is asked and has not answered, so that nobody knows what is there."""
        return [peer for peer in self.asked if peer not in self._starting and not self._is_absent(peer)]

    def _note_starting(self, peer: str, endpoint: str) -> None:
        self._starting[peer] = endpoint
        why = "is starting too; one node must name itself as a seed, or have none"
        self._failures[peer] = TransportError(why, reason="starting")

    def _is_absent(self, peer: str) -> bool:
        """Whether surely no member is there: nobody listens, or somebody who refuses this node for good."""
        error = self._failures.get(peer)
        return error is not None and (error.reason == CONNECTION_REFUSED or not error.retriable)

    def _learn(self, state: EndpointState, now: Now) -> None:
        is_saved = state.heartbeat == REMEMBERED_HEARTBEAT
        peers = self._saved if is_saved else self._peers
        known = peers.get(state.endpoint)
        if len(peers) >= ENDPOINTS_MAX if known is None else state.generation < known.state.generation:
            return
        if known is not None and state.generation == known.state.generation:
            known.beat(state.heartbeat, now)
            whole = whole_after(dict(known.state.values), known.state.states_version, state)
            state = replace(whole, heartbeat=max(state.heartbeat, known.state.heartbeat))  # answers may come late
        if self.config.signatures is not None and not is_saved and self.config.signatures.fault(state):
            return
        if known is None or (state.generation > known.state.generation and not is_saved):
            peers[state.endpoint] = _HeardOf(state, now.monotonic, state.heartbeat, now.monotonic)
        else:
            known.state = state

    # -- the verdict -------------------------------------------------------------------------------------------------

    def verdict(self, now: Now) -> Verdict | None:
        """The end of the round; None: go on asking.

        Raises:
            JoinError: this node may not join, or reached nobody in time.
        """
        config, own = self.config, self._peers.get(self.config.endpoint)
        if self._is_clock_far_ahead():
            self._refuse_clock(now)
            return None
        if not config.seeds and not config.known_peers and not config.seed_faults:
            if config.replace is not None:
                raise JoinError(f"cannot replace {config.replace}: there is no seed to ask")
            return self._join(alone=True)
        if not self._answers:
            return self._without_answers(now)
        if own is not None and own.host_id is None and not own.is_gone:
            if now.monotonic - self._began < config.timeout_seconds:
                return None
            raise JoinError(f"the cluster knows {config.endpoint} but nobody could say whose host id it has")
        return self._join_unless_taken(now) if config.replace is None else self._replace(config.replace, now)

    def _without_answers(self, now: Now) -> Verdict | None:
        """Who meets no member may begin a cluster: a seed, a former member, or anybody whose seed is a mere name."""
        config = self.config
        failures = [self._failures.get(peer) for peer in self.asked]
        refused = bool(failures) and not config.seed_faults and all(error and not error.retriable for error in failures)
        # While a source of seeds cannot be read, there may be a cluster that this node does not know.
        is_seed, was_member = config.is_seed and not config.seed_faults, bool(config.known_peers)
        waited_seconds = now.monotonic - self._began
        if not refused:
            if is_seed and self._goes_first():
                return self._join(alone=True)
            is_late = waited_seconds >= ABSENT_INTERVALS * config.interval_seconds
            is_late &= bool(self._starting) or not self.silent
            # A seed that is starting goes first.
            may_begin = is_seed or (was_member and self._starting.keys().isdisjoint(config.seeds))
            if is_late and (may_begin or self._seeds_are_names):
                return self._join(alone=True)
            if waited_seconds < config.timeout_seconds:
                return None
            if is_seed or was_member:
                return self._join(alone=True)
        tried = [f"{peer} ({error or 'no answer yet'})" for peer, error in zip(self.asked, failures, strict=True)]
        raise JoinError(
            f"reached no member of cluster {config.cluster_name!r} in {waited_seconds:.1f} s; "
            f"tried {'; '.join((*tried, *config.seed_faults))}. "
            "Check that a seed is running, its address and the cluster name"
        )

    def _goes_first(self) -> bool:
        """Whether this seed need not wait for anybody.

        Of the seeds that are starting, the one with the least endpoint begins, and the others join it. Each listens
        before it asks, so of any two at least one knows of the other. A former peer that is absent may be starting
        again, and know that this node was removed.
        """
        own, former = self.config.endpoint, self.config.known_peers
        return all(
            self._starting[peer] > own or peer not in self.config.seeds
            if peer in self._starting
            else self._is_absent(peer) and peer not in former
            for peer in self.asked
        )

    def _join_unless_taken(self, now: Now, *, replaces: _HeardOf | None = None) -> Verdict | None:
        """Join, unless a node that is alive has the address or the host id of this one."""
        config, own = self.config, self._peers.get(self.config.endpoint)
        if own is not None and own.host_id == config.host_id and own.is_gone and not config.rejoin:
            removed_by = own.state.get(ApplicationState.REMOVED_BY)
            how = "has left the cluster" if removed_by is None else f"was removed from the cluster by {removed_by}"
            raise JoinError(
                f"this node (host id {config.host_id}) {how}; set rejoin to come back with its data, or start it as a "
                "new node with an empty data directory"
            )
        others = self._others_with_own_identity()
        for peer in others:
            if not self._is_alive(peer, now):
                continue
            if peer.state.endpoint == config.endpoint:
                raise JoinError(
                    f"another node (host id {peer.host_id}) is alive at {config.endpoint}: choose another address for "
                    "this one, or stop that node"
                )
            raise JoinError(
                f"host id {config.host_id} is used by {peer.state.endpoint}, whose heartbeat moves; two nodes "
                "cannot have one host id (was a data directory copied? then remove its identity file)"
            )
        return None if any(self._may_be_alive(peer, now) for peer in others) else self._join(replaces=replaces)

    def _replace(self, wanted: str, now: Now) -> Verdict | None:
        """``wanted`` is a host id or an endpoint."""
        config = self.config
        host_ids = {peer.host_id for peer in self._peers.values()}
        saved = {endpoint: peer for endpoint, peer in self._saved.items() if peer.host_id not in host_ids}
        matching = [
            peer for endpoint, peer in sorted({**saved, **self._peers}.items()) if wanted in {endpoint, peer.host_id}
        ]
        old = max(matching, key=lambda peer: peer.state.generation, default=None)
        if config.restarted and (old is None or old.is_gone or old.host_id == config.host_id):
            # It was replaced at an earlier start, and the setting is still there.
            return self._join_unless_taken(now)
        if old is None:
            raise JoinError(f"cannot replace {wanted}: the cluster does not know it")
        if old.is_gone:
            raise JoinError(f"cannot replace {wanted}: it is gone already (status {old.status}); join as a new node")
        if self._is_alive(old, now):
            raise JoinError(f"cannot replace {wanted}: {old.state.endpoint} is alive, its heartbeat moves")
        if old.host_id is None:
            raise JoinError(f"cannot replace {wanted}: nobody knows the host id of {old.state.endpoint}")
        if self._may_be_alive(old, now):
            return None
        if config.replace_needs_majority and not self._see_majority(
            wanted, [*saved.values(), *self._peers.values()], now
        ):
            return None
        return self._join_unless_taken(now, replaces=old)

    def _see_majority(self, wanted: str, peers: Iterable[_HeardOf], now: Now) -> bool:
        """Whether the heartbeats of most members move; False: there was no time for that yet."""
        members = [peer for peer in peers if not peer.is_gone and peer.host_id != self.config.host_id]
        alive = [peer for peer in members if peer.moved_at > peer.first_seen and self._may_be_alive(peer, now)]
        if 2 * len(alive) > len(members):
            return True
        if now.monotonic - self._began >= self._standstill_seconds:
            raise JoinError(
                f"cannot replace {wanted}: only {len(alive)} of {len(members)} members are alive as seen from here. "
                "The others may live on the other side of a broken network; try again when most are alive"
            )
        return False

    def _others_with_own_identity(self) -> list[_HeardOf]:
        """Nodes that have not stopped, and have the address or the host id of this one: its own past, or somebody else.

        Example: a container without a volume that is started again is somebody new at a known address.
        """
        return [
            peer
            for endpoint, peer in sorted(self._peers.items())
            if (endpoint == self.config.endpoint) != (peer.host_id == self.config.host_id)
            and peer.status not in STOPPED_STATUSES
        ]

    def _is_alive(self, peer: _HeardOf, now: Now) -> bool:
        """Whether the heartbeat of a peer still moves when news of a dead one would have ended."""
        return self._may_be_alive(peer, now) and peer.moved_at - peer.first_seen >= self._standstill_seconds

    def _may_be_alive(self, peer: _HeardOf, now: Now) -> bool:
        """Whether it is too early to say that a peer is dead. Only one process can be at the address of this node."""
        if peer.state.endpoint == self.config.endpoint and self._is_reached:
            return False
        return now.monotonic - peer.moved_at < self._standstill_seconds

    @property
    def _standstill_seconds(self) -> float:
        return STANDSTILL_INTERVALS * self.config.interval_seconds

    def _is_watching(self) -> bool:
        replaces = self.config.replace is not None and bool(self._peers or self._saved)
        return replaces or bool(self._others_with_own_identity())

    def _join(self, *, alone: bool = False, replaces: _HeardOf | None = None) -> Verdict:
        config = self.config
        everybody = (*self._peers.values(), *self._saved.values())
        own_runs = [peer for peer in everybody if peer.host_id == config.host_id]
        last_run = max(own_runs, key=lambda peer: peer.state.generation, default=None)
        seen = () if last_run is None else last_run.state.values
        return Verdict(
            own_generation_seen=max(
                (peer.state.generation for peer in everybody if peer.state.endpoint == config.endpoint), default=0
            ),
            host_generation_seen=0 if last_run is None else last_run.state.generation,
            values_seen={key: value.value for key, value in seen if not value.deleted and key not in PROOF_KEYS},
            replaces=self._replaces(replaces),
            takes_over=replaces is not None,
            alone=alone,
            peers={
                endpoint: peer.host_id or ""
                for endpoint, peer in sorted(self._peers.items())
                if endpoint != config.endpoint
            },
            clock_ahead_seconds=self._clock_ahead_seconds(),
            clock_warning=self._clock_warning(),
        )

    def _replaces(self, old: _HeardOf | None) -> str | None:
        """The value of REPLACES: the replaced node, and all that were named by nodes whose word this one's supersedes.

        Those are the replaced node, and the one that had this address or host id before.
        """
        config = self.config
        superseded = [
            peer
            for endpoint, peer in sorted(self._peers.items())
            if peer is not old and (endpoint == config.endpoint or peer.host_id == config.host_id)
        ]
        superseded.sort(key=lambda peer: peer.state.generation, reverse=True)
        replaced: list[Replaced] = []
        if old is not None:
            replaced.append(Replaced(old.host_id or "", old.state.generation))
            superseded.insert(0, old)
        for peer in superseded:
            if peer.status in JOINED_STATUSES:
                replaced += replaced_in(peer.state.get(ApplicationState.REPLACES))
        return replaces_value(node for node in replaced if node.host_id != config.host_id)

    # -- the clock ---------------------------------------------------------------------------------------------------

    def _is_clock_far_ahead(self) -> bool:
        """Whether most peers that answered would refuse a generation of this node's clock (CASSANDRA-8113)."""
        ahead = sum(seconds > GENERATION_AHEAD_SECONDS_MAX for seconds in self._clocks.values())
        return 2 * ahead > len(self._clocks)

    def _refuse_clock(self, now: Now) -> None:
        """The first answer may come from the one wrong clock. So the others get some time."""
        waiting = [peer for peer in self.asked if peer not in self._clocks and peer not in self._failures]
        if waiting and now.monotonic - self._began < REPEAT_INTERVALS * self.config.interval_seconds:
            return
        ahead = [peer for peer, seconds in self._clocks.items() if seconds > GENERATION_AHEAD_SECONDS_MAX]
        raise JoinError(
            f"the clock of this node is {_duration(self._clock_ahead_seconds() or 0.0)} ahead of {len(ahead)} of the "
            f"{len(self._clocks)} nodes that answered ({_named(ahead)}); they refuse generations over a day ahead, so "
            "nobody would see this node. Set its clock, then start it again"
        )

    def _clock_ahead_seconds(self) -> float | None:
        return statistics.median(self._clocks.values()) if self._clocks else None

    def _clock_warning(self) -> str:
        ahead_seconds = self._clock_ahead_seconds()
        if ahead_seconds is None or abs(ahead_seconds) <= CLOCK_OFFSET_SECONDS_WARN:
            return ""
        if ahead_seconds > 0:
            wrong = f"{_duration(ahead_seconds)} ahead of"
            so = "if it is ever more than a day ahead, they will refuse this node"
        elif -ahead_seconds <= GENERATION_AHEAD_SECONDS_MAX:
            wrong = f"{_duration(-ahead_seconds)} behind"
            so = "if its data directory is lost, they may ignore this node"
        else:
            wrong = f"{_duration(-ahead_seconds)} behind"
            so = "this node refuses their generations, which lie over a day ahead for it, and sees nobody"
        asked = f"{len(self._clocks)} nodes that answered ({_named(self._clocks)})"
        return f"the clock of this node is {wrong} the clocks of {asked}: {so}; set its clock"


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" + (f" ({seconds / 86_400:.1f} days)" if seconds >= 86_400 else "")


def _named(peers: Iterable[str]) -> str:
    ordered = sorted(peers)
    rest = len(ordered) - _CLOCK_PEERS_NAMED_MAX
    return ", ".join(ordered[:_CLOCK_PEERS_NAMED_MAX]) + (f" and {rest} more" if rest > 0 else "")


def _sender(config: ShadowConfig) -> Sender:
    return Sender(config.cluster_name, PROTOCOL_VERSION, config.endpoint, SHADOW_GENERATION)


def answer_while_in_shadow(config: ShadowConfig, syn: GossipDigestSyn, now: Now) -> GossipDigestAck | None:
    """The answer of a node that is starting to another one that is, too: it knows nothing. None: do not answer."""
    if syn.sender.generation != SHADOW_GENERATION or syn.sender.cluster_name != config.cluster_name:
        return None
    empty = DigestColumns.empty()
    return GossipDigestAck(_sender(config), round(now.wall * 1000), empty, empty, ())
