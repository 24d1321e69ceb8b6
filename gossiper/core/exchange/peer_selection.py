"""Whom to gossip with in a round: a live peer, an unreachable one while there is one, and sometimes a seed.

Source: Cassandra's ``Gossiper.GossipTask``. There an unreachable peer is tried with probability U / (L + 1) only, so
that in a large cluster two nodes that lost each other meet again after minutes (CASSANDRA-14001).

In a large cluster the live peer is one of a few partners: a connection that stays open costs nothing, a new one costs
more than the digests. The partner of longest standing is replaced from time to time.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

#: With one exchange per interval each partner is met about twice a minute, before servers close idle connections.
PARTNERS_DEFAULT: Final = 32
#: With fewer partners news takes noticeably longer.
PARTNERS_MIN: Final = 8
#: One partner is replaced after so many rounds.
PARTNER_ROUNDS: Final = 60


class PeerSelector:
    """Draws the peers of each round. Peers are given as rows of the endpoint table."""

    def __init__(self, partners: int, rng: Random) -> None:
        """``partners``: live peers from which that of a round is drawn; 0: all."""
        self._size = partners
        self._rng = rng
        self._partners: list[int] = []
        self._rounds = 0

    def choose(self, live: list[int], unreachable: list[int], seeds: Sequence[int | str]) -> list[int | str]:
        """The peers of one round, without duplicates. ``seeds``: without this node; those without a row as text.

        A seed is added when none was drawn, with probability S / (L + U), and always when no peer is live. So groups of
        nodes that do not know each other meet (CASSANDRA-150).
        """
        partners = self._choose_partners(live)
        targets: list[int | str] = [self._rng.choice(partners)] if partners else []
        if unreachable:
            targets.append(self._rng.choice(unreachable))
        if seeds and (not live or targets[0] not in seeds or len(live) < len(seeds)):
            probability = len(seeds) / (len(live) + len(unreachable)) if live else 1.0
            if self._rng.random() <= probability:
                targets.append(self._rng.choice(seeds))
        return list(dict.fromkeys(targets))

    def _choose_partners(self, live: list[int]) -> list[int]:
        if not self._size or len(live) <= self._size:
            self._partners, self._rounds = [], 0
            return live
        alive = set(live)
        kept = [row for row in self._partners if row in alive]
        self._rounds += 1
        if self._rounds > PARTNER_ROUNDS:
            self._rounds = 1
            kept = kept[1:]
        others = sorted(alive.difference(kept))
        self._partners = kept + self._rng.sample(others, self._size - len(kept))
        return self._partners
