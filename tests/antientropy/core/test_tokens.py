"""Token sets, compared with plain sets of partitions."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy.core.tokens import PARTITION_RANGES, TOKEN_MAX, TokenRange, TokenSet, argsort_tokens

partition_sets = st.sets(st.integers(0, 255), min_size=1, max_size=40)


@given(partition_sets, partition_sets, st.lists(st.integers(0, TOKEN_MAX)))
def test_token_set_contains_only_its_ranges(own: set[int], other: set[int], samples: list[int]) -> None:
    tokens = TokenSet.of(*(PARTITION_RANGES[partition] for partition in sorted(own)))
    assert set(np.flatnonzero(tokens.partitions)) == own
    assert tokens.contains_each(np.array(samples, np.uint64)).tolist() == [token >> 56 in own for token in samples]
    assert tokens.clip([TokenRange.full()]) == list(tokens.ranges)
    clipped = tokens.clip([PARTITION_RANGES[partition] for partition in sorted(other)])
    assert clipped == [PARTITION_RANGES[partition] for partition in sorted(own & other)]


@pytest.mark.parametrize(
    "ranges",
    [
        (),
        (PARTITION_RANGES[2], PARTITION_RANGES[1]),
        (PARTITION_RANGES[1], PARTITION_RANGES[1]),
        (TokenRange(0, 5), PARTITION_RANGES[2]),
        (PARTITION_RANGES[0], TokenRange(PARTITION_RANGES[2].first + 1, TOKEN_MAX)),
    ],
)
def test_token_set_rejects_ranges_that_are_out_of_order_or_cut_a_partition_at_a_gap(
    ranges: tuple[TokenRange, ...],
) -> None:
    with pytest.raises(ValueError, match="token set"):
        TokenSet(ranges)


@pytest.mark.parametrize("count", [0, 3, 512, 5_000])
@pytest.mark.parametrize("token_max", [7, 2**20, TOKEN_MAX])
def test_tokens_are_sorted_stably_even_if_only_their_lowest_bits_differ(count: int, token_max: int) -> None:
    tokens = np.random.default_rng(count).integers(0, token_max, count, np.uint64, endpoint=True)
    assert argsort_tokens(tokens).tolist() == tokens.argsort(kind="stable").tolist()
