"""Decides when this node starts a digest exchange, and with which peers.

* While views differ, it exchanges digests with one neighbor in every round.
* While nothing differs, or while this process is overloaded, it does so in every fifth round. Gossiped heartbeats
  need every round.
* A node that has just joined also polls the member through which it joined, one request at a time and with growing
  delays, until no more members appear. That replaces a flood for each of many members that start together. In the
  meantime it is otherwise idle. If that member is slow, it polls a neighbor instead, so that the load spreads.
* Seeds and members that are down are contacted occasionally, so that partitions heal and separate clusters merge.

Source: Cassandra's ``Gossiper.GossipTask``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from random import Random
from typing import Final

from gossiper.core.liveness.local_health import LocalHealth
from gossiper.core.messages import Liveness
from gossiper.core.state import ClusterState

#: The number of rounds between two exchanges while nothing differs.
IDLE_ROUNDS: Final = 5
#: The number of rounds after a difference in which digests are exchanged in every round.
ACTIVE_ROUNDS: Final = 5
#: The number of members that contact each unreachable member in a round, on average. Cassandra uses 1, with which two
#: nodes that lost contact can take long to reconnect (CASSANDRA-14001).
CONTACTS_PER_UNREACHABLE: Final = 2
#: The probability that a round considers a seed that is not a known endpoint, such as the name of a load balancer.
#: Members that contacted a round-robin balancer in lockstep would always reach the same nodes, so clusters that started
#: separately would never merge.
SEED_ALIAS_PROBABILITY: Final = 0.5
#: The delay of a newcomer's next poll, in intervals. It grows with the cluster, so that the load of a seed is bounded.
POLL_INTERVALS_MIN: Final = 0.2
POLL_INTERVALS_PER_MEMBER: Final = 0.015
#: A newcomer stops polling after this many polls in a row without a new member, or after this many polls in total.
QUIET_POLLS: Final = 2
POLLS_MAX: Final = 16
#: The factor that extends the deadlines of a newcomer's calls. A seed that hundreds of nodes call answers late, and
#: would only get slower if they gave up and asked again.
POLL_DEADLINE_FACTOR: Final = 5.0
#: The fraction of that deadline after which a newcomer turns to another member.
SLOW_POLL_FRACTION: Final = 0.2


class ExchangeSchedule:
    """Chooses the peers for digest exchanges. The caller must call ``poll`` at the monotonic time ``due``.

    Attributes:
        seeds: The distinct endpoints of the seeds.
        silent_seeds: The local ports that did not reply during startup, and have neither replied nor refused since.
        polled_peer: The member through which this node joined, until this node has caught up with the cluster.
        is_introduced: Whether a member has received this node's state, and has afterward reported the members that it
            knows. Of two nodes that join through the same member, one then knows the other, even if it stops at once.
    """

    def __init__(
        self,
        state: ClusterState,
        health: LocalHealth,
        rng: Random,
        *,
        needs_every_round: bool,
    ) -> None:
        self.due = math.inf
        self.seeds: tuple[str, ...] = ()
        self.silent_seeds: dict[str, None] = {}
        self.polled_peer: str | None = None
        self.is_introduced = True
        self._state, self._overlay, self._health, self._rng = state, state.overlay, health, rng
        self._idle_rounds = 1 if needs_every_round else IDLE_ROUNDS
        self._next_peer: str | None = None
        self._poll_count = 0
        self._quiet_poll_count = 0
        self._active_rounds = ACTIVE_ROUNDS
        self._round = rng.randrange(IDLE_ROUNDS)

    def set_seeds(self, seeds: Iterable[str]) -> None:
        """Replace the seeds."""
        self.seeds = tuple(dict.fromkeys(seeds))

    def start(self, first_peer: str | None, silent_seeds: Iterable[str]) -> None:
        """Begin with what the search has found: the member that replied first, and the ports that it has skipped."""
        self.polled_peer, self.is_introduced = first_peer, first_peer is None
        self.silent_seeds = dict.fromkeys(silent_seeds)

    def record_difference(self) -> None:
        """Record that a peer's view differs from the local one, or probably does."""
        self._active_rounds = ACTIVE_ROUNDS

    def start_round(self) -> list[str]:
        """Return the distinct peers with which this round exchanges digests."""
        if self.polled_peer is not None and not self._poll_count:
            return self.poll()
        self._round += 1
        may_hurry = not self._health.is_overloaded and self.polled_peer is None
        is_due = self._round % self._idle_rounds == 0
        if may_hurry:
            is_due |= self._active_rounds > 0 or not self._overlay.neighbors
            self._active_rounds = max(0, self._active_rounds - 1)
        if is_due:
            return self._choose_peers()
        return self._choose_unreachable(self._list_unreachable()) if may_hurry else []

    def _choose_peers(self) -> list[str]:
        neighbors, unreachable_peers = self._overlay.neighbors, self._list_unreachable()
        partners = [self._rng.choice(neighbors)] if neighbors else []
        peers = partners + self._choose_unreachable(unreachable_peers)
        peers += self._choose_seed(partners, len(self._state.peers.live), len(unreachable_peers))
        # A stalled member leads a cluster of its own, and chance would take minutes to find it.
        if self.silent_seeds:
            peers.append(self._rng.choice(list(self.silent_seeds)))
        # A crowd of newcomers knows only its seed. Their rounds, on top of their polls, would keep it from catching up.
        return [peer for peer in dict.fromkeys(peers) if peer != self.polled_peer]

    def _list_unreachable(self) -> list[str]:
        absent_peers = self._state.peers.absent
        return [peer.endpoint for peer in absent_peers if peer.liveness is Liveness.DOWN and not peer.is_gone]

    def _choose_unreachable(self, peers: list[str]) -> list[str]:
        probability = CONTACTS_PER_UNREACHABLE * len(peers) / (len(self._state.peers.live) + 1)
        return [self._rng.choice(peers)] if peers and self._rng.random() < probability else []

    def _choose_seed(self, partners: list[str], live_count: int, unreachable_count: int) -> list[str]:
        """Return a seed with probability S / (L + U), or always if no peer is live (CASSANDRA-150).

        S, L and U are the numbers of seeds, live peers and unreachable peers.
        """
        seeds = self._list_seed_candidates()
        if not seeds or (live_count >= len(seeds) and not set(seeds).isdisjoint(partners)):
            return []
        probability = len(seeds) / (live_count + unreachable_count) if live_count else 1.0
        return [self._rng.choice(seeds)] if self._rng.random() <= probability else []

    def _list_seed_candidates(self) -> list[str]:
        table = self._state.table
        seeds = [seed for seed in self.seeds if seed in table and seed != self._state.endpoint]
        aliases = [seed for seed in self.seeds if seed not in table]
        if aliases and self._rng.random() < SEED_ALIAS_PROBABILITY:
            # Pick only one. Aliases of members known by another address would otherwise be contacted in every round.
            seeds.append(self._rng.choice(aliases))
        return seeds

    # -- catching up -------------------------------------------------------------------------------------------------

    def poll(self) -> list[str]:
        """Return the peer to poll now, if there is one."""
        self.due = math.inf
        self._poll_count += 1
        self.polled_peer, self._next_peer = self._next_peer or self.polled_peer, None
        return [] if self.polled_peer is None else [self.polled_peer]

    def get_deadline_factor(self, peer: str) -> float:
        """Return the factor that extends the configured deadline of a call to ``peer``."""
        return POLL_DEADLINE_FACTOR if peer == self.polled_peer else 1.0

    def record_poll_reply(self, *, has_news: bool, deadline_fraction: float = 0.0) -> None:
        """Schedule the next poll after an ACK from ``polled_peer``, or stop polling."""
        if self.due < math.inf:  # The ACK belongs to a follow-up of the last poll.
            self._quiet_poll_count *= not has_news
            return
        self._quiet_poll_count = 0 if has_news else self._quiet_poll_count + 1
        if self._quiet_poll_count >= QUIET_POLLS or self._poll_count >= POLLS_MAX:
            self.stop_polling()
            return
        table = self._state.table
        if deadline_fraction > SLOW_POLL_FRACTION:
            self._next_peer = next((peer for peer in self._overlay.neighbors if peer != self.polled_peer), None)
        intervals = max(POLL_INTERVALS_MIN, POLL_INTERVALS_PER_MEMBER * len(table)) * (1 + self._quiet_poll_count)
        intervals += deadline_fraction * POLL_DEADLINE_FACTOR * 2  # about as long as the reply took
        seconds = min(intervals, IDLE_ROUNDS) * table.local.interval_seconds
        self.due = self._state.now.monotonic + seconds * self._rng.uniform(0.5, 1.5)

    def record_poll_failure(self, *, is_late: bool) -> None:
        """Stop polling, unless the peer may only be slow. A late poll counts as one without news."""
        if is_late:
            self.record_poll_reply(has_news=False, deadline_fraction=1.0)
        else:
            self.stop_polling()

    def stop_polling(self) -> None:
        """Leave further updates to the rounds."""
        self.polled_peer, self._next_peer, self.due = None, None, math.inf
