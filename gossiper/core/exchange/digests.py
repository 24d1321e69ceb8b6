"""One node's side of the SYN, ACK and ACK2 exchange.

Two nodes first compare checksums (see ``state.table``), and then run Cassandra's exchange on the buckets that differ:

    A -- SYN   the checksum of A's table -------------------------> B
    A <- ACK   nothing if it is equal, or B's bucket checksums ----- B
    A -- SYN   digests of the members in the buckets that differ --> B
    A <- ACK   the states that are newer at B, and B's requests ---- B
    A -- ACK2  the states that B requested, if any ----------------> B

A node that expects a difference, because it is joining, starts with the digests of all members. The receiver handles
each digest as follows:

=============================================  =========================================================
digest                                         action
=============================================  =========================================================
unknown endpoint, or higher generation         request the full state, unless it is quarantined
generation that is quarantined for good        report it as dropped
same generation, higher version or verdict     request the values newer than the local version
same generation and version, other values      make the owner start a new generation
same generation, higher heartbeat              apply the heartbeat
same generation, anything lower                send the values newer than the digest's version
lower generation, or missing from its bucket   send the full state
=============================================  =========================================================

A large difference takes several *pages*, each of which is a SYN, an ACK and an ACK2. A SYN *postpones* the buckets
beyond ``DIGESTS_PER_SYN``, and an ACK *defers* those whose states exceed ``limits.STATES_BYTES_MAX``. The next SYN
lists only the buckets that remain, so the bytes grow linearly with the difference. If an exchange breaks off, or states
do not fit into an ACK2, their buckets still differ in the next exchange.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from operator import attrgetter
from random import Random
from typing import Final

from gossiper.core.detection.base import FailureDetection
from gossiper.core.model.effects import Count, Effect, Send, SendReply, Warn
from gossiper.core.model.member import Member
from gossiper.core.model.messages import (
    NO_BUCKETS,
    STARTUP_GENERATION,
    Buckets,
    EndpointState,
    GossipDigest,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    take_states,
)
from gossiper.core.state.cluster import ClusterState
from gossiper.core.state.quarantine import build_rejection_state
from gossiper.limits import BUCKETS_MAX

#: The size of a digest in bucket checksums. Finding one difference is cheapest with sqrt(this * members) buckets.
DIGEST_SIZE_IN_CHECKSUMS: Final = 4
#: The number of intervals in which a live peer learns of a live member, unless it rejects that member.
LEARNING_INTERVALS: Final = 30
#: The approximate number of members that one SYN lists. If each node has a newer value of half of them, those fit into
#: the ACK and the ACK2. A longer list would be repeated for each message of states.
DIGESTS_PER_SYN: Final = 1_500

_COUNT_EQUAL: Final = Count("gossiper_exchanges_total", "equal", label_name="kind")
_COUNT_DIFFERENT: Final = Count("gossiper_exchanges_total", "different", label_name="kind")


@dataclass(slots=True)
class _Differences:
    """What a peer's digests reveal."""

    requests: list[GossipDigest] = field(default_factory=list)
    """The states to request. Each has the version that is known here, or 0 for the full state."""
    to_send: list[tuple[Member, int]] = field(default_factory=list)
    """The states to send, each with the version that the peer has."""
    unlisted: list[Member] = field(default_factory=list)
    """The members whose current generation the peer does not have."""
    dropped: list[GossipDigest] = field(default_factory=list)
    conflicts: list[Member] = field(default_factory=list)
    newer_heartbeats: list[tuple[Member, int]] = field(default_factory=list)
    has_updates: bool = False
    """Whether more than heartbeats differ."""
    future_count: int = 0
    """The number of generations that are too far ahead of the local clock."""


class DigestExchange:
    """The initiator and responder logic of the digest exchange."""

    def __init__(self, state: ClusterState, detection: FailureDetection, rng: Random) -> None:
        self._state, self._table, self._detection, self._rng = state, state.table, detection, rng

    def build_syn(self, buckets: Buckets = NO_BUCKETS) -> GossipDigestSyn:
        """Build a SYN with the checksum of the table, and the digests of the members in one page of ``buckets``."""
        table, as_of_ms = self._table, self._table.now.wall_ms
        listed, postponed = self._split_page(buckets)
        return GossipDigestSyn(
            self._state.sender,
            as_of_ms,
            table.checksum,
            listed,
            # Sorted addresses compress better.
            tuple(sorted([member.build_digest() for member in table.list_gossiped(listed)])),
            # Only the last page has the heartbeats of the other buckets. Until then, their members may differ too.
            None if postponed else self._detection.pack_heartbeats(listed, as_of_ms),
            local_version=table.local.states_version,
            postponed=postponed,
        )

    def _split_page(self, buckets: Buckets) -> tuple[Buckets, tuple[int, ...]]:
        """Return the part of ``buckets`` that one SYN lists, and the indexes of the buckets that it postpones."""
        member_count = len(self._table.list_gossiped(buckets))
        if member_count <= DIGESTS_PER_SYN:
            return buckets, ()
        indexes = buckets.list_finest_indexes()
        self._rng.shuffle(indexes)  # If exchanges keep breaking off, a fixed order would starve the last buckets.
        count = max(1, len(indexes) * DIGESTS_PER_SYN // member_count)
        return Buckets(BUCKETS_MAX, tuple(sorted(indexes[:count]))), tuple(indexes[count:])

    # -- the responder -----------------------------------------------------------------------------------------------

    def handle_syn(self, syn: GossipDigestSyn, health_score: int) -> tuple[list[Effect], bool]:
        """Return the effects that reply with an ACK, and whether the two views differ in more than heartbeats."""
        state, table = self._state, self._table
        if syn.heartbeats is not None and syn.sender.generation != STARTUP_GENERATION:
            self._detection.unpack_heartbeats(syn.heartbeats, syn.buckets, syn.as_of_ms, syn.sender.endpoint)
        as_of_ms = table.now.wall_ms
        heartbeats = None if syn.heartbeats is None else self._detection.pack_heartbeats(syn.buckets, as_of_ms)
        ack = GossipDigestAck(state.sender, as_of_ms, heartbeats=heartbeats, health_score=health_score)
        if syn.sender.generation == STARTUP_GENERATION:
            return self._reply_to_newcomer(syn, ack), False
        # A sender in another generation may be a different node, which cannot acknowledge anything for the known one.
        peer = table.get(syn.sender.endpoint, syn.sender.generation)
        if syn.buckets.indexes:
            return self._reply_to_digests(syn, ack, peer)
        if syn.checksum == table.checksum:
            state.record_peer_knowledge(peer, table.local.generation, table.local.states_version)
        else:
            ack = replace(ack, bucket_checksums=table.get_bucket_checksums(_choose_bucket_count(len(table))))
        return [SendReply(ack)], False

    def _reply_to_digests(
        self, syn: GossipDigestSyn, ack: GossipDigestAck, peer: Member | None
    ) -> tuple[list[Effect], bool]:
        state, sender, differences = self._state, syn.sender, self._compare(syn)
        for member, heartbeat in differences.newer_heartbeats:
            state.apply_heartbeat(member, heartbeat, sender.endpoint)
        for digest in syn.digests:
            if digest.endpoint == state.endpoint:
                state.record_peer_knowledge(peer, digest.generation, digest.states_version)
        if peer is not None:
            self._verify_unlisted(peer, differences.unlisted)
        states, unsent = self._select_states(differences.to_send)
        if state.quarantine.is_rejected(sender.endpoint, sender.generation, state.now.monotonic):
            states += self._build_rejection(sender.endpoint, sender.generation, states)
        ack = replace(
            ack,
            requests=tuple(differences.requests),
            states=states,
            deferred=_list_buckets(unsent),
            dropped=tuple(differences.dropped),
        )
        warnings = _report_future_generations(differences.future_count, len(syn.digests))
        notices = self._report_conflict(differences.conflicts)
        return [SendReply(ack), *_count_deferred_states(unsent), *warnings, *notices], differences.has_updates

    def _reply_to_newcomer(self, syn: GossipDigestSyn, ack: GossipDigestAck) -> list[Effect]:
        """Reply to a node that is starting. It has no state to offer, and needs its address's last generation."""
        state, endpoint = self._state, syn.sender.endpoint
        # It treats every endpoint in the reply as confirmed, so omit those that may be fabricated.
        to_send = [
            (member, version)
            for member, version in self._compare(syn).to_send
            if member.is_confirmed or member.is_gone or member.endpoint == endpoint
        ]
        states, unsent = self._select_states(to_send)
        generation = state.quarantine.last_rejected_generation(endpoint, state.now.monotonic) or 0
        if (saved_peer := state.saved_peers.get(endpoint)) is not None:
            generation = max(generation, saved_peer.generation)
        if generation:
            states += self._build_rejection(endpoint, generation, states)
        return [SendReply(replace(ack, states=states, deferred=_list_buckets(unsent))), *_count_deferred_states(unsent)]

    def _verify_unlisted(self, peer: Member, unlisted: list[Member]) -> None:
        """Check a live member that ``peer`` still lacks, for example because of its clock or ``allowed_networks``.

        Peers neither watch such a member nor vote on it, so it would otherwise stay alive here after its death.
        """
        since = self._table.now.monotonic - LEARNING_INTERVALS * self._table.local.interval_seconds

        def is_established(member: Member) -> bool:
            return member is not self._table.local and member.is_alive and member.alive_since < since

        members = list(filter(is_established, unlisted))
        if members and is_established(peer):
            # A peer with a wrong clock may reject all members, and one SYN must not cause many calls.
            self._detection.verify_without_votes(self._rng.choice(members))

    def _report_conflict(self, conflicts: list[Member]) -> list[Effect]:
        """Make the owner of one of ``conflicts`` start a new generation, which replaces all copies of its state."""
        if not conflicts:
            return []
        # One SYN must not cause many calls, and an owner that is dead must not starve the others.
        owner = self._rng.choice(conflicts)
        if owner is self._table.local:
            self._state.needs_new_generation = True
            return []
        notice = build_rejection_state(owner.endpoint, owner.generation, owner.interval_ms)
        return [Send(owner.endpoint, GossipDigestAck2(self._state.sender, (notice,)))]

    def _build_rejection(
        self, endpoint: str, generation: int, states: tuple[EndpointState, ...]
    ) -> tuple[EndpointState, ...]:
        """Return the notice that makes a quarantined node start a new generation, unless ``states`` has a later one."""
        if any(state.endpoint == endpoint for state in states):
            return ()
        return (build_rejection_state(endpoint, generation, self._table.local.interval_ms),)

    def _compare(self, syn: GossipDigestSyn) -> _Differences:
        """Return the differences between the digests of a SYN and the local table, without changing that."""
        differences = _Differences()
        unlisted_members = dict.fromkeys(self._table.list_gossiped(syn.buckets))
        for digest in syn.digests:
            member = self._table.get(digest.endpoint)
            if member is None or digest.generation > member.generation:
                self._request_generation(digest, differences)
            elif digest.generation == member.generation:
                _compare_counters(member, digest, differences)
            else:
                continue
            if member is not None:
                unlisted_members.pop(member, None)
        differences.unlisted = list(unlisted_members)
        differences.to_send += [(member, 0) for member in unlisted_members]
        differences.has_updates |= bool(differences.requests or unlisted_members)
        return differences

    def _request_generation(self, digest: GossipDigest, differences: _Differences) -> None:
        if digest.generation > self._table.generation_max:
            if digest.endpoint != self._state.endpoint:
                differences.future_count += 1
        elif self._state.quarantine.is_permanent(digest.endpoint, digest.generation):
            differences.dropped.append(GossipDigest(digest.endpoint, digest.generation))
        elif not self._state.quarantine.is_rejected(digest.endpoint, digest.generation, self._table.now.monotonic):
            differences.requests.append(GossipDigest(digest.endpoint, digest.generation))

    def _select_states(self, to_send: list[tuple[Member, int]]) -> tuple[tuple[EndpointState, ...], list[Member]]:
        """Return the states of as many (member, from_version) pairs as fit into one message, and the other members."""
        states = take_states(member.build_state(version) for member, version in to_send)
        if len(states) < len(to_send):
            to_send = self._shuffle_by_bucket(to_send)
            states = take_states(member.build_state(version) for member, version in to_send)
        unsent = [member for member, _ in to_send[len(states) :]]
        return tuple(sorted(states, key=attrgetter("endpoint"))), unsent  # Sorted addresses compress better.

    def _shuffle_by_bucket(self, to_send: list[tuple[Member, int]]) -> list[tuple[Member, int]]:
        """Return the pairs in a random order in which each bucket is contiguous, so that a message finishes buckets.

        In any fixed order, states that keep changing or that the peer keeps rejecting would starve those behind them.
        """
        ranks = self._rng.sample(range(BUCKETS_MAX), BUCKETS_MAX)
        shuffled = self._rng.sample(to_send, len(to_send))
        return sorted(shuffled, key=lambda pair: ranks[pair[0].address_hash % BUCKETS_MAX])

    # -- the initiator -----------------------------------------------------------------------------------------------

    def handle_ack(
        self, called_peer: str, syn: GossipDigestSyn, ack: GossipDigestAck, *, was_fast: bool
    ) -> tuple[list[Effect], bool]:
        """Apply an ACK.

        ``was_fast`` is True if the ACK arrived long before its deadline, so that the link and the peer can take more.

        Returns:
            The effects that continue the exchange, and whether the peer lacks anything or has more to send.
        """
        state, endpoint = self._state, ack.sender.endpoint  # A seed name may resolve to many nodes.
        if ack.heartbeats is not None:
            self._detection.unpack_heartbeats(ack.heartbeats, syn.buckets, ack.as_of_ms, endpoint)
        if ack.bucket_checksums and not syn.buckets.indexes:
            return self._list_differing_buckets(called_peer, ack), False
        updated_count = state.apply(ack.states, endpoint)
        if self._has_local_state(called_peer, syn, ack):
            state.record_peer_knowledge(self._table.get(endpoint), syn.sender.generation, syn.local_version)
        if not syn.buckets.indexes:
            return [_COUNT_EQUAL], False
        effects = [*self._send_requested_states(ack), _COUNT_DIFFERENT]
        remaining = list_remaining_buckets(syn, ack)
        # One page per round would take minutes in a large cluster. However, full pages could congest a slow link.
        if remaining.indexes and has_progressed(syn, remaining, updated_count) and (was_fast or not ack.deferred):
            effects.append(Send(endpoint, self.build_syn(remaining)))
        return effects, bool(ack.requests or remaining.indexes)

    def _list_differing_buckets(self, called_peer: str, ack: GossipDigestAck) -> list[Effect]:
        table, total = self._table, len(ack.bucket_checksums)
        checksums = table.get_bucket_checksums(total)
        indexes = tuple(index for index in range(total) if checksums[index] != ack.bucket_checksums[index])
        if ack.sender.endpoint == called_peer and table.local.address_hash % total not in indexes:
            peer = table.get(ack.sender.endpoint, ack.sender.generation)
            self._state.record_peer_knowledge(peer, table.local.generation, table.local.states_version)
        if not indexes:  # An update has arrived in the meantime.
            return [_COUNT_EQUAL]
        return [Send(ack.sender.endpoint, self.build_syn(Buckets(total, indexes)))]

    def _has_local_state(self, called_peer: str, syn: GossipDigestSyn, ack: GossipDigestAck) -> bool:
        """Return True if the ACK shows that the peer has the local state as it was when the SYN was sent."""
        if ack.sender.endpoint != called_peer:  # Only the called address is authenticated.
            return False
        is_compared = (
            not syn.buckets.indexes or self._table.local.address_hash % syn.buckets.total in syn.buckets.indexes
        )
        return is_compared and all(request.endpoint != self._state.endpoint for request in ack.requests)

    def _send_requested_states(self, ack: GossipDigestAck) -> list[Effect]:
        to_send = []
        for request in ack.requests:
            member = self._table.get(request.endpoint)
            if member is not None and member.generation >= max(1, request.generation):
                to_send.append((member, request.states_version if request.generation == member.generation else 0))
        if not to_send:
            return []
        states, unsent = self._select_states(to_send)
        ack2 = GossipDigestAck2(self._state.sender, states)
        return [Send(ack.sender.endpoint, ack2), *_count_deferred_states(unsent)]


def list_remaining_buckets(syn: GossipDigestSyn, ack: GossipDigestAck) -> Buckets:
    """Return the buckets whose states may still be missing after ``ack``. The exchange is complete without any."""
    return Buckets(BUCKETS_MAX, tuple(sorted({*syn.postponed, *ack.deferred})))


def has_progressed(syn: GossipDigestSyn, remaining: Buckets, updated_count: int) -> bool:
    """Return True if a page has updated a state or finished a bucket. Without that, pages could repeat forever."""
    return updated_count > 0 or len(remaining.indexes) < len(syn.buckets.list_finest_indexes()) + len(syn.postponed)


def _list_buckets(members: list[Member]) -> tuple[int, ...]:
    return tuple(sorted({member.address_hash % BUCKETS_MAX for member in members}))


def _compare_counters(member: Member, digest: GossipDigest, differences: _Differences) -> None:
    """Compare a digest with the member that has its generation."""
    local = member.build_digest()
    if digest == local:
        return
    if _is_conflicting(member, digest):
        differences.conflicts.append(member)
    # The digest of an admitted member omits the heartbeat, although its watcher knows a later one than its convictor.
    hides_heartbeat = digest.verdict % 2 == 1 and local.heartbeat > 0
    if digest.states_version > local.states_version or digest.verdict > local.verdict or hides_heartbeat:
        differences.requests.append(GossipDigest(member.endpoint, member.generation, member.states_version))
    if digest.heartbeat > member.heartbeat:
        differences.newer_heartbeats.append((member, digest.heartbeat))
    is_outdated = digest.states_version < local.states_version or digest.verdict < local.verdict
    if is_outdated or 0 < digest.heartbeat < member.heartbeat:
        differences.to_send.append((member, digest.states_version))
    differences.has_updates |= is_outdated


def _is_conflicting(member: Member, digest: GossipDigest) -> bool:
    """Return True if no single run can have published both states. A node without a disk may repeat a generation."""
    if not (member.generation and member.values_checksum and digest.values_checksum):
        return False
    if digest.states_version == member.states_version:
        return digest.values_checksum != member.values_checksum
    return member.is_stopped and digest.states_version > member.states_version


def _choose_bucket_count(member_count: int) -> int:
    count = 1
    while count < BUCKETS_MAX and count * count < DIGEST_SIZE_IN_CHECKSUMS * member_count:
        count *= 2
    return count


def _count_deferred_states(unsent: list[Member]) -> list[Effect]:
    return [Count("gossiper_states_deferred_total", "", len(unsent))] if unsent else []


def _report_future_generations(rejected_count: int, entry_count: int) -> list[Effect]:
    """Return a metric for generations rejected as too far in the future.

    If nearly all entries were rejected, the result also includes a warning about the local clock.
    """
    if not rejected_count:
        return []
    effects: list[Effect] = [Count("gossiper_refused_entries_total", "invalid_generation", rejected_count)]
    # The digests include the peer itself, and possibly this node.
    if rejected_count >= max(1, entry_count - 1):
        text = (
            f"{rejected_count} of {entry_count} generations are more than a day ahead; "
            "check whether the clock of this node is behind"
        )
        effects.append(Warn("own_clock", text))
    return effects
