"""Tests for peer selection, which uses Cassandra's probabilities but tries an unreachable peer in every round."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper.config import GossipConfig
from gossiper.core.exchange.peer_selection import PARTNER_ROTATION_ROUNDS, PARTNERS_DEFAULT, PeerSelector
from gossiper.errors import ConfigError

slots = st.lists(st.integers(1, 12), unique=True, max_size=8)


def make_selector(seed: int, partners: int = PARTNERS_DEFAULT) -> PeerSelector:
    return PeerSelector(partners, Random(seed))


@given(st.integers(0, 2**32), slots, slots, slots)
def test_selection_invariants_hold_for_any_view(seed: int, live: list[int], down: list[int], seeds: list[int]) -> None:
    down = [slot for slot in down if slot not in live]
    targets = make_selector(seed).choose(live, down, seeds)
    assert len(targets) == len(set(targets)) <= 3
    assert set(targets) <= {*live, *down, *seeds}
    if live:
        assert targets[0] in live
    if down:
        assert set(targets) & set(down), "an unreachable peer should be tried in every round"
    if not live and seeds:
        assert set(targets) & set(seeds), "a seed should be contacted if no peer is live"


def test_no_extra_seed_is_chosen_after_live_seed() -> None:
    selector = make_selector(1)
    for _ in range(100):
        assert selector.choose([1, 2], [], [1, 2]) in ([1], [2])


def test_seed_probability_is_ratio_of_seeds_to_peers() -> None:
    selector = make_selector(2)
    target_counts = Counter(len(selector.choose(list(range(1, 9)), [9], ["s:1"])) for _ in range(9000))
    share = target_counts[3] / 9000
    assert 0.09 < share < 0.13, f"expected about 1/9 of the rounds to have three targets, got {share}"


def test_extra_seed_may_be_chosen_if_seeds_outnumber_live_peers() -> None:
    selector = make_selector(3)
    target_counts = {len(selector.choose([1], [], [1, 2])) for _ in range(50)}
    assert 2 in target_counts


def test_partners_are_stable_and_rotate_one_at_a_time() -> None:
    selector, live = make_selector(4, partners=8), list(range(1, 101))
    first_partners = [selector.choose(live, [], [])[0] for _ in range(PARTNER_ROTATION_ROUNDS)]
    assert len(set(first_partners)) == 8
    next_partners = {selector.choose(live, [], [])[0] for _ in range(PARTNER_ROTATION_ROUNDS)}
    assert len(next_partners & set(first_partners)) == 7
    all_partners = {selector.choose(live[:20], [], [])[0] for _ in range(100 * PARTNER_ROTATION_ROUNDS)}
    assert all_partners == set(live[:20]), "every peer should eventually be chosen"


def test_dead_partner_is_replaced_immediately_and_tried_as_unreachable() -> None:
    selector, live = make_selector(7, partners=8), list(range(1, 16))
    initial_partners = {int(selector.choose(live, [], [])[0]) for _ in range(PARTNER_ROTATION_ROUNDS)}
    live.remove(dead_partner := min(initial_partners))
    targets = [selector.choose(live, [dead_partner], []) for _ in range(50)]
    assert {target[1] for target in targets} == {dead_partner}
    assert dead_partner not in {target[0] for target in targets}
    assert len(initial_partners & {target[0] for target in targets}) >= 6, (
        "at least 6 of the initial partners should still be chosen"
    )


def test_partners_setting_is_validated() -> None:
    assert GossipConfig(cluster_name="c", listen="127.0.0.1:0").partners == PARTNERS_DEFAULT
    assert GossipConfig(cluster_name="c", listen="127.0.0.1:0", partners=0).partners == 0
    with pytest.raises(ConfigError, match=r"partners.*3"):
        GossipConfig(cluster_name="c", listen="127.0.0.1:0", partners=3)
