"""DigestExchange: one node's side of SYN, ACK and ACK2, and the comparison of plain digests.

What the receiver of a digest does:

=============================================  =========================================================
what the digest says                           what the receiver does
=============================================  =========================================================
endpoint unknown, or a greater generation      request everything
equal generation, greater states_version       request what is newer than the own states_version
equal generation, smaller states_version       send what is newer than the digest's states_version
smaller generation                             send everything
gone for good up to that generation            ignore it (quarantine)
equal generation, greater heartbeat            take the heartbeat from the digest
equal generation, smaller heartbeat            send the heartbeat
endpoint not in the digests                    send everything
=============================================  =========================================================

Peers that can do so use the compact form (see ``compact``). The label of ``gossiper_exchanges_total`` says how it went:

* ``compact``: one round trip, and an ACK2 if states were requested.
* ``plain``: the peer does not speak the compact form, there is no roster yet, or more differed than columns show.

An exchange that becomes plain after an attempt in columns is counted as both, and in
``gossiper_exchanges_ended_plain_total``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np

from gossiper.core.effects import Answer, Count, Effect, Send, Warn
from gossiper.core.exchange.compact import (
    NO_NUMBERS,
    NO_ROWS,
    Differences,
    SentColumns,
    describe,
    examine_answer,
    examine_compact,
)
from gossiper.core.exchange.roster import Rosters, cut_of
from gossiper.core.messages import (
    SHADOW_GENERATION,
    CompactAnswer,
    DigestColumns,
    EndpointState,
    GossipDigestAck,
    GossipDigestAck2,
    GossipDigestSyn,
    Rows,
)
from gossiper.core.quarantine import refused_state, saved_state
from gossiper.core.state import ClusterState
from gossiper.limits import GENERATION_AHEAD_SECONDS_MAX, STATES_PER_MESSAGE_MAX


@dataclass(slots=True, eq=False, kw_only=True)
class PlainDifferences(Differences):
    """Differences that a list of digests shows."""

    requests: DigestColumns
    """Wanted from the peer; heartbeat and states_version are those known here, 0 when everything is wanted."""
    send_heartbeats: Rows
    own_generation: int
    """The generation of this node that the peer knows; 0: not said."""
    refused_generations: int


_NO_DIFFERENCES: Final = PlainDifferences(
    take_rows=NO_ROWS,
    take_heartbeats=NO_NUMBERS,
    send_states=[],
    requests=DigestColumns.empty(),
    send_heartbeats=NO_ROWS,
    own_generation=0,
    refused_generations=0,
)


def examine(state: ClusterState, digests: DigestColumns, outside: Rows | None = None) -> PlainDifferences:
    """Compare a peer's digests with what is known here. Nothing is changed.

    ``outside``: the rows that are unknown to the peer when ``digests`` does not list them; None: all.
    """
    if not len(digests) and outside is not None and not len(outside):
        return _NO_DIFFERENCES
    table, now = state.table, state.now
    rows = table.index_of(digests.endpoints)
    known, own = rows >= 0, rows == state.local_row
    possible = digests.generations <= state.latest_wall + GENERATION_AHEAD_SECONDS_MAX
    generation = np.where(known, table.generation[rows], -1)
    heartbeat = np.where(known, table.heartbeat[rows], 0)
    states_version = np.where(known, table.states_version[rows], 0)

    greater = (digests.generations > generation) & possible
    same = known & (digests.generations == generation)
    want_newer = same & (digests.states_versions > states_version) & ~own
    send_newer = same & (digests.states_versions < states_version)
    take = same & (digests.heartbeats > heartbeat) & ~own

    wanted = np.flatnonzero(greater | want_newer)
    if len(state.quarantine):
        refuses = state.quarantine.refuses
        pairs = [(digests.endpoints[i], int(digests.generations[i])) for i in wanted.tolist()]
        wanted = wanted[[not refuses(endpoint, generation, now.monotonic) for endpoint, generation in pairs]]
    requests = DigestColumns(
        tuple(digests.endpoints[i] for i in wanted.tolist()),
        digests.generations[wanted],
        np.where(same, heartbeat, 0)[wanted],
        np.where(same, states_version, 0)[wanted],
    )
    if outside is None:
        unlisted = table.used & (table.generation > 0)
    else:
        unlisted = np.zeros(table.capacity, dtype=np.bool_)
        unlisted[outside] = True
    unlisted[rows[known]] = False
    send_states = list(zip(rows[send_newer].tolist(), digests.states_versions[send_newer].tolist(), strict=True))
    whole = np.concatenate((rows[known & (digests.generations < generation)], unlisted.nonzero()[0]))
    return PlainDifferences(
        take_rows=rows[take],
        take_heartbeats=digests.heartbeats[take],
        send_states=send_states + [(row, 0) for row in whole.tolist()],
        own_version=int(digests.states_versions[own].max(initial=0)),
        requests=requests,
        send_heartbeats=rows[same & (digests.heartbeats < heartbeat) & ~send_newer],
        own_generation=int(digests.generations[own].max(initial=0)),
        refused_generations=int((~possible & ~own).sum()),
    )


def requested_states(state: ClusterState, requests: DigestColumns) -> list[tuple[int, int]]:
    """The (row, from_version) pairs that a peer asks for. Endpoints that have restarted since are sent whole."""
    table = state.table
    rows = table.index_of(requests.endpoints)
    answerable = (rows >= 0) & (requests.generations <= table.generation[rows])
    versions = np.where(requests.generations == table.generation[rows], requests.states_versions, 0)
    return list(zip(rows[answerable].tolist(), versions[answerable].tolist(), strict=True))


class DigestExchange:
    """Makes SYNs, answers them, and takes the answers."""

    def __init__(self, state: ClusterState, *, compact: bool) -> None:
        self._state = state
        self._table = state.table
        self._compact = compact
        self._rosters = Rosters(state.table, state.local_row)

    # -- SYN ---------------------------------------------------------------------------------------------------------

    def syn(self, peer: str) -> GossipDigestSyn:
        """The first leg, in a form that the peer understands."""
        row = self._table.row(peer)
        if self._compact and row is not None and self._table.speaks_compact[row]:
            as_of_ms = self._state.now.wall_ms
            roster = self._rosters.at(cut_of(as_of_ms, int(self._table.interval_ms[self._state.local_row])))
            if len(roster):
                compact, sent = describe(self._table, roster, as_of_ms)
                digests = self._table.digests(roster.outside)
                return GossipDigestSyn(self._state.sender, as_of_ms, digests, compact, sent)
        return self.plain_syn()

    def plain_syn(self) -> GossipDigestSyn:
        """Digests of all endpoints."""
        return GossipDigestSyn(self._state.sender, self._state.now.wall_ms, self._table.digests())

    # -- ACK ---------------------------------------------------------------------------------------------------------

    def answer(self, syn: GossipDigestSyn) -> list[Effect]:
        """Answer a SYN with an ACK, and take the newer heartbeats from it."""
        state, peer = self._state, syn.sender.endpoint
        answer: CompactAnswer | None = None
        columns = Differences(NO_ROWS, NO_NUMBERS, [])
        outside: Rows | None = None
        if syn.compact is not None:
            answer, roster, columns = examine_compact(self._table, self._rosters, syn.compact, syn.as_of_ms)
            if roster is None:
                empty = DigestColumns.empty()
                return [
                    Answer(GossipDigestAck(state.sender, self._state.now.wall_ms, empty, empty, (), compact=answer))
                ]
            outside = roster.outside
        listed = examine(state, syn.digests, outside)
        effects = self._ack(syn, columns.send_states + listed.send_states, listed, answer)
        if syn.sender.generation == SHADOW_GENERATION:
            return effects
        for newer in (columns, listed):
            state.take_heartbeats(newer.take_rows, newer.take_heartbeats, peer)
        state.heard_of_local(peer, listed.own_generation, listed.own_version)
        if columns.own_version:
            state.heard_of_local(peer, state.sender.generation, columns.own_version)
        entries = len(syn.digests) + (syn.compact.count if syn.compact is not None else 0)
        return effects + _count_refused(listed.refused_generations, entries)

    def _ack(
        self,
        syn: GossipDigestSyn,
        wanted: list[tuple[int, int]],
        listed: PlainDifferences,
        answer: CompactAnswer | None,
    ) -> list[Effect]:
        requests, more = listed.requests, 0
        if syn.sender.generation == SHADOW_GENERATION:
            # A node that is about to start has nothing to give. It needs to know first what is known of itself.
            requests = DigestColumns.empty()
            own_row = self._table.row(syn.sender.endpoint)
            # It takes whom it is told of for members that count, so who may be invented is left out.
            real = self._table.confirmed | self._table.dead_status
            wanted = [pair for pair in wanted if pair[0] == own_row or real[pair[0]]]
            wanted.sort(key=lambda pair: pair[0] != own_row)
        states, deferred = self._table.endpoint_states(wanted)
        if syn.sender.generation == SHADOW_GENERATION:
            saved, more = self._saved_peers(syn, 0 if deferred else STATES_PER_MESSAGE_MAX - 1 - len(states))
            states += saved
        states += self._refusal(syn, states)
        heartbeats = self._table.digests(listed.send_heartbeats)
        ack = GossipDigestAck(
            self._state.sender, self._state.now.wall_ms, requests, heartbeats, states, deferred + more, answer
        )
        return [Answer(ack), *_count_deferred(deferred)]

    def _saved_peers(self, syn: GossipDigestSyn, room: int) -> tuple[tuple[EndpointState, ...], int]:
        """Members of an earlier run that stay dead, for a node that may want to replace one; how many did not fit."""
        told = set(syn.digests.endpoints)
        peers = [peer for peer in self._state.saved.all() if peer.endpoint not in told]
        some = peers[:room]
        return tuple(saved_state(peer, self._interval_ms()) for peer in some), len(peers) - len(some)

    def _refusal(self, syn: GossipDigestSyn, states: tuple[EndpointState, ...]) -> tuple[EndpointState, ...]:
        """Tell a node whose generation is refused. It would go on for ever, and nobody would listen."""
        endpoint, generation = syn.sender.endpoint, syn.sender.generation
        if generation != SHADOW_GENERATION:
            refused = generation if self._state.quarantine.refuses_for_ever(endpoint, generation) else None
        elif any(state.endpoint == endpoint for state in states):
            refused = None
        else:
            refused = self._state.quarantine.last_refused(endpoint, self._state.now.monotonic)
        return () if refused is None else (refused_state(endpoint, refused, self._interval_ms()),)

    def _interval_ms(self) -> int:
        return int(self._table.interval_ms[self._state.local_row])

    # -- ACK2 --------------------------------------------------------------------------------------------------------

    def conclude(self, peer: str, syn: GossipDigestSyn, ack: GossipDigestAck) -> list[Effect]:
        """Take what an ACK tells; send what it asks for, and a plain SYN where hashes differed."""
        state, sent = self._state, syn.context
        state.apply(ack.states, ack.sender.endpoint)
        if len(ack.heartbeats):
            rows = self._table.index_of(ack.heartbeats.endpoints)
            current = (rows >= 0) & (self._table.generation[rows] == ack.heartbeats.generations)
            state.take_heartbeats(rows[current], ack.heartbeats.heartbeats[current], ack.sender.endpoint)
        self._note_what_peer_knows(syn, ack)
        wanted = requested_states(state, ack.requests) if len(ack.requests) else []
        kind, differs = "plain", False
        if isinstance(sent, SentColumns) and ack.compact is not None:
            told = examine_answer(self._table, sent, ack.compact)
            state.take_heartbeats(told.take_rows, told.take_heartbeats, ack.sender.endpoint)
            wanted = told.send_states + wanted
            kind, differs = "compact", ack.compact.differs
        states, deferred = self._table.endpoint_states(wanted)
        effects: list[Effect] = []
        if states:
            effects.append(Send(peer, GossipDigestAck2(state.sender, states)))
        effects += _count_deferred(deferred)
        effects.append(Count("gossiper_exchanges_total", kind, label_name="kind"))
        if differs:
            effects += [Count("gossiper_exchanges_ended_plain_total"), Send(peer, self.plain_syn())]
        return effects

    def _note_what_peer_knows(self, syn: GossipDigestSyn, ack: GossipDigestAck) -> None:
        """A peer that does not ask for what the SYN said of this node knows it."""
        own, peer, sent, answer = self._state.endpoint, ack.sender.endpoint, syn.context, ack.compact
        if own in ack.requests.endpoints:
            return
        if own in syn.digests.endpoints:
            at = syn.digests.endpoints.index(own)
            self._state.heard_of_local(peer, int(syn.digests.generations[at]), int(syn.digests.states_versions[at]))
        elif isinstance(sent, SentColumns) and answer is not None and sent.roster.own >= 0:
            at = sent.roster.own
            if not (answer.differs or at in answer.request_index.tolist()):
                self._state.heard_of_local(peer, int(sent.roster.generations[at]), sent.own_version)


def _count_deferred(deferred: int) -> list[Effect]:
    return [Count("gossiper_states_deferred_total", "", deferred)] if deferred else []


def _count_refused(refused: int, entries: int) -> list[Effect]:
    """Count generations from the future. When nearly all are, the own clock is wrong."""
    if not refused:
        return []
    effects: list[Effect] = [Count("gossiper_refused_entries_total", "invalid_generation", refused)]
    # The peer lists itself, and perhaps this node.
    if refused >= max(1, entries - 1):
        text = f"{refused} of {entries} generations lie more than a day ahead: is the clock of this node behind?"
        effects.append(Warn("own_clock", text))
    return effects
