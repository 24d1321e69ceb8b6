"""One node's side of the SYN, ACK and ACK2 exchange, and the comparison of plain digests.

The receiver handles each digest as follows:

=============================================  =========================================================
digest                                         action
=============================================  =========================================================
unknown endpoint, or higher generation         request the full state
same generation, higher states_version         request the values newer than the local states_version
same generation, lower states_version          send the values newer than the digest's states_version
lower generation                               send the full state
quarantined generation                         ignore the digest
same generation, higher heartbeat or verdict   apply it from the digest
same generation, lower heartbeat or verdict    send the local digest
endpoint missing from the digests              send the full state
=============================================  =========================================================

Peers use compact digests (see ``compact``) if both support them. The label of ``gossiper_exchanges_total`` records the
form of each exchange:

* ``compact`` takes one round trip, plus an ACK2 if states were requested.
* ``plain`` is used if the peer lacks compact support, there is no census yet, or compact digests missed a difference.

An exchange that falls back from compact to plain digests is counted under both labels, and also in
``gossiper_exchanges_ended_plain_total``.

A message carries whole states, up to ``limits.STATES_BYTES_MAX``. If more differ, it carries a random selection and the
rest is *deferred*: it still differs in the next exchange, so neither node has to remember it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import chain
from random import Random
from typing import Final

import numpy as np

from gossiper.core.effects import Count, Effect, Send, SendReply, Warn
from gossiper.core.exchange.census import Censuses, compute_cut
from gossiper.core.exchange.compact import (
    EMPTY_COLUMN,
    NO_SLOTS,
    Differences,
    SentColumns,
    build_compact,
    compare_compact,
    compare_reply,
)
from gossiper.core.messages import (
    SHADOW_GENERATION,
    CompactAnswer,
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Slots,
    take_states,
)
from gossiper.core.quarantine import build_rejection_state, build_saved_state
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX


@dataclass(slots=True, eq=False, kw_only=True)
class PlainDifferences(Differences):
    """The differences revealed by a list of plain digests."""

    requests: DigestColumns
    """The digests to request from the peer. Each has the locally known counters, or zeros to request the full state."""
    heartbeats_to_send: Slots
    newer_verdicts: list[tuple[str, int, int]]
    """The (endpoint, generation, verdict) of each digest whose verdict is higher than the local one."""
    has_older_verdicts: bool
    local_generation: int
    """The generation that the peer has recorded for this node, or 0 if the digests did not include this node."""
    rejected_generations: int


_NO_DIFFERENCES: Final = PlainDifferences(
    newer_slots=NO_SLOTS,
    newer_heartbeats=EMPTY_COLUMN,
    states_to_send=[],
    requests=DigestColumns.empty(),
    heartbeats_to_send=NO_SLOTS,
    newer_verdicts=[],
    has_older_verdicts=False,
    local_generation=0,
    rejected_generations=0,
)


def compare_digests(
    state: ClusterState, digests: DigestColumns, uncovered_slots: Slots | None = None
) -> PlainDifferences:
    """Return the differences between a peer's digests and the local state, without modifying that state.

    ``uncovered_slots`` are the slots that compact digests did not cover, or None for all slots. The peer is assumed to
    lack any of them that ``digests`` does not list.
    """
    if not len(digests) and uncovered_slots is not None and not len(uncovered_slots):
        return _NO_DIFFERENCES
    table, now = state.table, state.now
    slots = table.find_slots(digests.endpoints)
    is_known, is_local = slots >= 0, slots == state.local_slot
    is_plausible = digests.generations <= state.latest_wall_seconds + GENERATION_AHEAD_SECONDS_MAX
    generation = np.where(is_known, table.generation[slots], -1)
    heartbeat = np.where(is_known, table.heartbeat[slots], 0)
    states_version = np.where(is_known, table.states_version[slots], 0)

    has_higher_generation = (digests.generations > generation) & is_plausible
    is_same_generation = is_known & (digests.generations == generation)
    should_request = is_same_generation & (digests.states_versions > states_version) & ~is_local
    should_send = is_same_generation & (digests.states_versions < states_version)
    has_newer_heartbeat = is_same_generation & (digests.heartbeats > heartbeat) & ~is_local
    has_older_verdict = is_same_generation & (digests.verdicts < table.verdict[slots])

    requested_indexes = np.flatnonzero(has_higher_generation | should_request)
    if len(state.quarantine):
        is_rejected = state.quarantine.is_rejected
        pairs = [(digests.endpoints[i], int(digests.generations[i])) for i in requested_indexes.tolist()]
        requested_indexes = requested_indexes[
            [not is_rejected(endpoint, generation, now.monotonic) for endpoint, generation in pairs]
        ]
    requests = DigestColumns(
        tuple(digests.endpoints[i] for i in requested_indexes.tolist()),
        digests.generations[requested_indexes],
        np.where(is_same_generation, heartbeat, 0)[requested_indexes],
        np.where(is_same_generation, states_version, 0)[requested_indexes],
        np.zeros(len(requested_indexes), dtype=np.int64),
    )
    if uncovered_slots is None:
        is_unlisted = table.in_use & (table.generation > 0)
    else:
        is_unlisted = np.zeros(table.capacity, dtype=np.bool_)
        is_unlisted[uncovered_slots] = True
    is_unlisted[slots[is_known]] = False
    states_to_send = list(zip(slots[should_send].tolist(), digests.states_versions[should_send].tolist(), strict=True))
    full_state_slots = np.concatenate((slots[is_known & (digests.generations < generation)], is_unlisted.nonzero()[0]))
    return PlainDifferences(
        newer_slots=slots[has_newer_heartbeat],
        newer_heartbeats=digests.heartbeats[has_newer_heartbeat],
        states_to_send=states_to_send + [(slot, 0) for slot in full_state_slots.tolist()],
        local_version=int(digests.states_versions[is_local].max(initial=0)),
        requests=requests,
        heartbeats_to_send=slots[
            has_older_verdict | (is_same_generation & (digests.heartbeats < heartbeat) & ~should_send)
        ],
        newer_verdicts=_list_newer_verdicts(state, digests, slots),
        has_older_verdicts=bool(has_older_verdict.any()),
        local_generation=int(digests.generations[is_local].max(initial=0)),
        rejected_generations=int((~is_plausible & ~is_local).sum()),
    )


def _list_newer_verdicts(state: ClusterState, digests: DigestColumns, slots: Slots) -> list[tuple[str, int, int]]:
    is_newer = (slots >= 0) & (digests.verdicts > state.table.verdict[slots])
    return [
        (digests.endpoints[index], digests.generations.item(index), digests.verdicts.item(index))
        for index in np.flatnonzero(is_newer).tolist()
    ]


def resolve_requests(state: ClusterState, requests: DigestColumns) -> list[tuple[int, int]]:
    """Convert a peer's requests to (slot, from_version) pairs, with version 0 for endpoints that have restarted."""
    table = state.table
    slots = table.find_slots(requests.endpoints)
    can_serve = (slots >= 0) & (requests.generations <= table.generation[slots])
    versions = np.where(requests.generations == table.generation[slots], requests.states_versions, 0)
    return list(zip(slots[can_serve].tolist(), versions[can_serve].tolist(), strict=True))


class DigestExchange:
    """The initiator and responder logic of the digest exchange."""

    def __init__(self, state: ClusterState, rng: Random, *, compact: bool) -> None:
        self._rng = rng
        self._state = state
        self._table = state.table
        self._compact = compact
        self._censuses = Censuses(state.table, state.local_slot)
        self.has_found_difference = False
        """Whether an exchange has shown a difference other than heartbeats. The engine reads and resets it."""

    # -- SYN ---------------------------------------------------------------------------------------------------------

    def build_syn(self, peer: str, *, is_plain: bool = False) -> GossipDigestSyn:
        """Build a SYN for ``peer``, in compact form if possible. ``is_plain`` is for views that probably differ."""
        slot = self._table.find_slot(peer)
        if self._compact and not is_plain and slot is not None and self._table.supports_compact[slot]:
            as_of_ms = self._state.now.wall_ms
            census = self._censuses.get(compute_cut(as_of_ms, int(self._table.interval_ms[self._state.local_slot])))
            if len(census):
                compact, context = build_compact(self._table, census, as_of_ms)
                digests = self._table.build_digests(census.uncovered_slots)
                return GossipDigestSyn(self._state.sender, as_of_ms, digests, compact, context)
        return self.build_plain_syn()

    def build_plain_syn(self) -> GossipDigestSyn:
        """Build a SYN with plain digests of all endpoints."""
        return GossipDigestSyn(self._state.sender, self._state.now.wall_ms, self._table.build_digests())

    # -- states ------------------------------------------------------------------------------------------------------

    def _select_states(self, requests: list[tuple[int, int]]) -> tuple[EndpointState, ...]:
        """Build the states for as many (slot, from_version) pairs as fit into one message."""
        states = take_states(self._table.build_state(*request) for request in requests)
        if len(states) == len(requests):
            return states
        # In any fixed order, states that keep changing or that the peer keeps rejecting would starve those behind them.
        shuffled_requests = self._rng.sample(requests, len(requests))
        return take_states(self._table.build_state(*request) for request in shuffled_requests)

    # -- ACK ---------------------------------------------------------------------------------------------------------

    def handle_syn(self, syn: GossipDigestSyn, health_score: int = 0) -> list[Effect]:
        """Apply the newer heartbeats in a SYN, and return the effects that reply with an ACK."""
        state, peer = self._state, syn.sender.endpoint
        compact_reply: CompactAnswer | None = None
        compact_differences = Differences(NO_SLOTS, EMPTY_COLUMN, [])
        uncovered_slots: Slots | None = None
        if syn.compact is not None:
            compact_reply, census, compact_differences = compare_compact(
                self._table, self._censuses, syn.compact, syn.as_of_ms, is_exact=state.needs_gossiped_heartbeats()
            )
            self.has_found_difference |= compact_reply.differs or bool(len(compact_reply.request_index))
            if census is None:
                empty_digests = DigestColumns.empty()
                return [
                    SendReply(
                        GossipDigestAck(
                            state.sender,
                            self._state.now.wall_ms,
                            empty_digests,
                            empty_digests,
                            (),
                            compact=compact_reply,
                            health_score=health_score,
                        )
                    )
                ]
            uncovered_slots = census.uncovered_slots
        plain_differences = compare_digests(state, syn.digests, uncovered_slots)
        effects = self._build_ack(
            syn,
            compact_differences.states_to_send + plain_differences.states_to_send,
            plain_differences,
            compact_reply,
            health_score,
        )
        if syn.sender.generation == SHADOW_GENERATION:
            return effects
        for differences in (compact_differences, plain_differences):
            state.apply_heartbeats(differences.newer_slots, differences.newer_heartbeats, peer)
        for verdict in plain_differences.newer_verdicts if state.is_live_member(peer) else ():
            state.apply_verdict(*verdict)
        self.has_found_difference |= bool(
            compact_differences.states_to_send
            or plain_differences.states_to_send
            or len(plain_differences.requests)
            or plain_differences.has_older_verdicts
        )
        # A sender in another generation may be a different node, which cannot acknowledge anything for the known one.
        slot = self._table.find_slot(peer)
        known_peer = peer if slot is not None and self._table.generation[slot] == syn.sender.generation else ""
        state.record_peer_knowledge(known_peer, plain_differences.local_generation, plain_differences.local_version)
        if compact_differences.local_version:
            state.record_peer_knowledge(known_peer, state.sender.generation, compact_differences.local_version)
        entry_count = len(syn.digests) + (syn.compact.count if syn.compact is not None else 0)
        return effects + _report_rejected_generations(plain_differences.rejected_generations, entry_count)

    def _build_ack(
        self,
        syn: GossipDigestSyn,
        states_to_send: list[tuple[int, int]],
        plain_differences: PlainDifferences,
        compact_reply: CompactAnswer | None,
        health_score: int,
    ) -> list[Effect]:
        requests = plain_differences.requests
        if syn.sender.generation == SHADOW_GENERATION:
            # A starting node has no state to offer.
            requests = DigestColumns.empty()
            sender_slot = self._table.find_slot(syn.sender.endpoint)
            # It treats every endpoint in the reply as confirmed, so omit those that may be fabricated.
            is_genuine = self._table.is_confirmed | self._table.is_gone
            states_to_send = [pair for pair in states_to_send if pair[0] == sender_slot or is_genuine[pair[0]]]
        states = self._select_states(states_to_send)
        deferred_count = len(states_to_send) - len(states)
        if syn.sender.generation == SHADOW_GENERATION:
            states, deferred_saved_count = self._add_saved_states(syn, states)
            deferred_count += deferred_saved_count
        states += self._build_rejection(syn, states)
        heartbeats = self._table.build_digests(plain_differences.heartbeats_to_send)
        if syn.sender.generation == SHADOW_GENERATION:
            # It takes an admission as proof that a member is running, so report only those that this node stands by.
            heartbeats.verdicts[self._table.liveness[plain_differences.heartbeats_to_send] != LivenessCode.ALIVE] = 0
            states = tuple(
                state if not state.verdict or self._is_trusted(state.endpoint) else replace(state, verdict=0)
                for state in states
            )
        ack = GossipDigestAck(
            self._state.sender,
            self._state.now.wall_ms,
            requests,
            heartbeats,
            states,
            deferred_count,
            compact_reply,
            health_score,
        )
        return [SendReply(ack), *_count_deferred_states(deferred_count)]

    def _is_trusted(self, endpoint: str) -> bool:
        slot = self._table.find_slot(endpoint)
        return slot is not None and bool(self._table.liveness[slot] == LivenessCode.ALIVE)

    def _add_saved_states(
        self, syn: GossipDigestSyn, states: tuple[EndpointState, ...]
    ) -> tuple[tuple[EndpointState, ...], int]:
        """Fill up ``states`` with the saved peers that ``syn`` does not list. Also return the number deferred."""
        listed_endpoints = set(syn.digests.endpoints)
        peers = [peer for peer in self._state.saved_peers.all() if peer.endpoint not in listed_endpoints]
        all_states = take_states(chain(states, (build_saved_state(peer, self._interval_ms()) for peer in peers)))
        return all_states, len(states) + len(peers) - len(all_states)

    def _build_rejection(self, syn: GossipDigestSyn, states: tuple[EndpointState, ...]) -> tuple[EndpointState, ...]:
        """Build a rejection notice if the sender's generation is quarantined, so that it can start a new one."""
        endpoint, generation = syn.sender.endpoint, syn.sender.generation
        if generation != SHADOW_GENERATION:
            rejected_generation = (
                generation if self._state.quarantine.is_rejected_forever(endpoint, generation) else None
            )
        elif any(state.endpoint == endpoint for state in states):
            rejected_generation = None
        else:
            rejected_generation = self._state.quarantine.last_rejected_generation(endpoint, self._state.now.monotonic)
        return (
            ()
            if rejected_generation is None
            else (build_rejection_state(endpoint, rejected_generation, self._interval_ms()),)
        )

    def _interval_ms(self) -> int:
        return int(self._table.interval_ms[self._state.local_slot])

    # -- ACK2 --------------------------------------------------------------------------------------------------------

    def handle_ack(
        self, called_peer: str, syn: GossipDigestSyn, ack: GossipDigestAck, *, was_fast: bool = False
    ) -> list[Effect]:
        """Apply an ACK.

        ``was_fast`` is True if the ACK arrived long before its deadline, so that the link and the peer can take more.

        Returns:
            The effects that send any requested states, and a plain SYN if differences remain.
        """
        # A seed name may resolve to many nodes, so continue with the node that replied.
        state, context, peer = self._state, syn.context, ack.sender.endpoint
        updated_count = state.apply(ack.states, ack.sender.endpoint)
        if len(ack.heartbeats):
            slots = self._table.find_slots(ack.heartbeats.endpoints)
            is_current = (slots >= 0) & (self._table.generation[slots] == ack.heartbeats.generations)
            state.apply_heartbeats(slots[is_current], ack.heartbeats.heartbeats[is_current], ack.sender.endpoint)
            for verdict in _list_newer_verdicts(state, ack.heartbeats, slots):
                state.apply_verdict(*verdict)
        if peer == called_peer:  # The connection authenticates only the address that was called.
            self._record_peer_knowledge(syn, ack)
        states_to_send = resolve_requests(state, ack.requests) if len(ack.requests) else []
        kind, differs = "plain", False
        if isinstance(context, SentColumns) and ack.compact is not None:
            differences = compare_reply(self._table, context, ack.compact)
            state.apply_heartbeats(differences.newer_slots, differences.newer_heartbeats, ack.sender.endpoint)
            states_to_send = differences.states_to_send + states_to_send
            kind, differs = "compact", ack.compact.differs
        self.has_found_difference |= bool(differs or states_to_send or ack.deferred)
        states = self._select_states(states_to_send)
        effects: list[Effect] = []
        if states:
            effects.append(Send(peer, GossipDigestAck2(state.sender, states)))
        effects += _count_deferred_states(len(states_to_send) - len(states))
        effects.append(Count("gossiper_exchanges_total", kind, label_name="kind"))
        if differs:
            effects += [Count("gossiper_exchanges_ended_plain_total"), Send(peer, self.build_plain_syn())]
        elif ack.deferred and updated_count and was_fast:
            # One message per round would take minutes in a large cluster. Without an update, this could loop forever.
            effects.append(Send(peer, self.build_plain_syn()))
        return effects

    def _record_peer_knowledge(self, syn: GossipDigestSyn, ack: GossipDigestAck) -> None:
        """Record that the peer has the local state advertised in the SYN, unless the ACK requests that state."""
        local_endpoint, peer, context, compact_reply = (
            self._state.endpoint,
            ack.sender.endpoint,
            syn.context,
            ack.compact,
        )
        if local_endpoint in ack.requests.endpoints:
            return
        if local_endpoint in syn.digests.endpoints:
            index = syn.digests.endpoints.index(local_endpoint)
            self._state.record_peer_knowledge(
                peer, int(syn.digests.generations[index]), int(syn.digests.states_versions[index])
            )
        elif isinstance(context, SentColumns) and compact_reply is not None and context.census.local_index >= 0:
            index = context.census.local_index
            if not (compact_reply.differs or index in compact_reply.request_index.tolist()):
                self._state.record_peer_knowledge(peer, int(context.census.generations[index]), context.local_version)


def _count_deferred_states(deferred_count: int) -> list[Effect]:
    return [Count("gossiper_states_deferred_total", "", deferred_count)] if deferred_count else []


def _report_rejected_generations(rejected_count: int, entry_count: int) -> list[Effect]:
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
