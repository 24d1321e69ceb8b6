"""Peer selection for a gossip round: one live peer, one unreachable peer if any exist, and sometimes a seed.

Source: Cassandra's ``Gossiper.GossipTask``. Cassandra only tries an unreachable peer with probability U / (L + 1), so
in a large cluster two nodes that lost contact can take minutes to reconnect (CASSANDRA-14001).

In a large cluster, the live peer is drawn from a small set of partners. Reusing an open connection is free, whereas a
new connection costs more than the digests. The oldest partner is replaced periodically.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

#: The default number of partners. At one exchange per second, each is contacted about twice a minute, which is often
#: enough that servers do not close the connection as idle.
PARTNERS_DEFAULT: Final = 32
#: The minimum number of partners. With fewer, updates spread noticeably more slowly.
PARTNERS_MIN: Final = 8
#: The number of rounds after which the oldest partner is replaced.
PARTNER_ROTATION_ROUNDS: Final = 60


class PeerSelector:
    """Randomly selects the peers for each gossip round. Peers are identified by their slot in the endpoint table."""

    def __init__(self, partners: int, rng: Random) -> None:
        """Create a selector that draws from a set of ``partners`` live peers, or from all of them if it is 0."""
        self._partner_count = partners
        self._rng = rng
        self._partners: list[int] = []
        self._rounds = 0

    def choose(
        self, live_slots: list[int], unreachable_slots: list[int], seeds: Sequence[int | str]
    ) -> list[int | str]:
        """Return the distinct peers for one round.

        ``seeds`` holds slots, or endpoint strings for seeds without a slot, and must exclude the local node. If the
        chosen live peer is not a seed, or there are fewer live peers than seeds, a seed is added with probability
        S / (L + U), where S, L and U are the numbers of seeds, live peers and unreachable peers. A seed is always added
        if no peer is live. This lets disjoint groups of nodes find each other (CASSANDRA-150).
        """
        partners = self._choose_partners(live_slots)
        targets: list[int | str] = [self._rng.choice(partners)] if partners else []
        if unreachable_slots:
            targets.append(self._rng.choice(unreachable_slots))
        if seeds and (not live_slots or targets[0] not in seeds or len(live_slots) < len(seeds)):
            probability = len(seeds) / (len(live_slots) + len(unreachable_slots)) if live_slots else 1.0
            if self._rng.random() <= probability:
                targets.append(self._rng.choice(seeds))
        return list(dict.fromkeys(targets))

    def _choose_partners(self, live_slots: list[int]) -> list[int]:
        if not self._partner_count or len(live_slots) <= self._partner_count:
            self._partners, self._rounds = [], 0
            return live_slots
        live_set = set(live_slots)
        retained_partners = [slot for slot in self._partners if slot in live_set]
        self._rounds += 1
        if self._rounds > PARTNER_ROTATION_ROUNDS:
            self._rounds = 1
            retained_partners = retained_partners[1:]
        candidates = sorted(live_set.difference(retained_partners))
        self._partners = retained_partners + self._rng.sample(candidates, self._partner_count - len(retained_partners))
        return self._partners
