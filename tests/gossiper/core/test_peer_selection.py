"""The choice of peers: probabilities of Cassandra, and an unreachable peer in every round."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper.config import GossipConfig
from gossiper.core.exchange.peer_selection import PARTNER_ROUNDS, PARTNERS_DEFAULT, PeerSelector
from gossiper.errors import ConfigError

slots = st.lists(st.integers(1, 12), unique=True, max_size=8)


def selector(seed: int, partners: int = PARTNERS_DEFAULT) -> PeerSelector:
    return PeerSelector(partners, Random(seed))


@given(st.integers(0, 2**32), slots, slots, slots)
def test_whatever_is_known(seed: int, live: list[int], down: list[int], seeds: list[int]) -> None:
    down = [slot for slot in down if slot not in live]
    targets = selector(seed).choose(live, down, seeds)
    assert len(targets) == len(set(targets)) <= 3
    assert set(targets) <= {*live, *down, *seeds}
    if live:
        assert targets[0] in live
    if down:
        assert set(targets) & set(down), "an unreachable peer is tried in every round"
    if not live and seeds:
        assert set(targets) & set(seeds), "with nobody live a seed is always asked"


def test_a_live_seed_is_enough() -> None:
    peers = selector(1)
    for _ in range(100):
        assert peers.choose([1, 2], [], [1, 2]) in ([1], [2])


def test_seed_probability_is_seeds_over_others() -> None:
    peers = selector(2)
    asked = Counter(len(peers.choose(list(range(1, 9)), [9], ["s:1"])) for _ in range(9000))
    share = asked[3] / 9000
    assert 0.09 < share < 0.13, f"expected 1/9, saw {share}"


def test_fewer_live_than_seeds_may_ask_a_seed_even_after_one() -> None:
    peers = selector(3)
    seen = {len(peers.choose([1], [], [1, 2])) for _ in range(50)}
    assert 2 in seen


def test_partners_stay_and_one_is_exchanged_after_some_rounds() -> None:
    peers, live = selector(4, partners=8), list(range(1, 101))
    met = [peers.choose(live, [], [])[0] for _ in range(PARTNER_ROUNDS)]
    assert len(set(met)) == 8
    later = {peers.choose(live, [], [])[0] for _ in range(PARTNER_ROUNDS)}
    assert len(later & set(met)) == 7
    everybody = {peers.choose(live[:20], [], [])[0] for _ in range(100 * PARTNER_ROUNDS)}
    assert everybody == set(live[:20]), "in time"


def test_a_dead_partner_is_replaced_at_once_and_still_tried_as_unreachable() -> None:
    peers, live = selector(7, partners=8), list(range(1, 16))
    kept = {int(peers.choose(live, [], [])[0]) for _ in range(PARTNER_ROUNDS)}
    live.remove(dead := min(kept))
    targets = [peers.choose(live, [dead], []) for _ in range(50)]
    assert {target[1] for target in targets} == {dead}
    assert dead not in {target[0] for target in targets}
    assert len(kept & {target[0] for target in targets}) >= 6, "the others stay, but for the oldest"


def test_the_number_of_partners_is_a_setting_with_bounds() -> None:
    assert GossipConfig(cluster_name="c", listen="127.0.0.1:0").partners == PARTNERS_DEFAULT
    assert GossipConfig(cluster_name="c", listen="127.0.0.1:0", partners=0).partners == 0
    with pytest.raises(ConfigError, match="partners.*3"):
        GossipConfig(cluster_name="c", listen="127.0.0.1:0", partners=3)
