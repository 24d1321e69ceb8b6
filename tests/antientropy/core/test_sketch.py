"""Tests that sketches are linear, decodable, deterministic and never silently wrong."""

import tracemalloc

import numpy as np
import pytest
from effort import scale_for_soak
from hypothesis import example, given, settings
from hypothesis import strategies as st

from antientropy.core.diff.by_sketch import SketchDecoder
from antientropy.core.rows import RowDigests
from antientropy.core.sketch import (
    COUNT_STEP,
    Indices,
    SketchBank,
    Symbols,
    compute_items,
    compute_symbols,
    divide,
    recover_versions,
    symbol_bytes,
    walk,
    walk_all,
)
from antientropy.core.tokens import ALL_TOKENS, PARTITION_LEVEL, TokenRange, TokenSet, find_edges, partition_of


def build_bank(rows: RowDigests, epoch: int) -> SketchBank:
    bank = SketchBank(epoch)
    bank.apply_changes(rows.tokens, rows.versions, None)
    return bank


def make_rows(count: int, seed: int = 1, *, first: int = 0, last: int = 2**64 - 1) -> RowDigests:
    rng = np.random.default_rng(seed)
    tokens = np.sort(rng.integers(first, last, count, dtype=np.uint64, endpoint=True))
    return RowDigests(tokens, rng.integers(0, 2**60, count, dtype=np.uint64), np.zeros((count, 2), np.uint64))


def indices(*numbers: int) -> Indices:
    return np.array(numbers, np.int64)


def sketch_rows(rows: RowDigests, last: int, *, first: int = 0, bits: int = 0, epoch: int = 1) -> Symbols:
    """Return the symbols from `first` to `last` of every node with a prefix of `bits` bits."""
    return compute_symbols(
        *compute_items(rows.tokens, rows.versions, epoch),
        groups=partition_of(rows.tokens) >> (8 - bits),
        firsts=np.full(1 << bits, first),
        lasts=np.full(1 << bits, last),
    )


def get_decoded_items(decoder: SketchDecoder) -> set[tuple[int, int, int]]:
    items = decoder.items
    return set(zip(items.sketches.tolist(), items.tokens.tolist(), items.symbols.weights.tolist(), strict=True))


def test_symbol_inclusion_probability_matches_the_formula() -> None:
    rows = make_rows(100_000)
    seeds, _ = compute_items(rows.tokens, rows.versions, 0)
    ones = Symbols(*np.ones((3, 100_000), np.uint64))
    counts = compute_symbols(
        seeds, ones, groups=np.zeros(100_000, np.int64), firsts=indices(0), lasts=indices(40)
    ).weights
    shares = 2 / (np.arange(40) + 2)
    expected = 100_000 * shares
    # Allow six standard deviations of the binomial distribution.
    assert (np.abs(counts - expected) <= 6 * np.sqrt(expected * (1 - shares)) + 1e-9).all()


def test_weight_determines_the_version() -> None:
    rows = make_rows(1_000)
    rows.versions[:3] = 0, 2**63 - 1, 2**64 - 1
    seeds, items = compute_items(rows.tokens, rows.versions, 5)
    assert recover_versions(seeds, items.weights).tolist() == rows.versions.tolist()


@pytest.mark.parametrize("bits", [0, 7, 8])
def test_division_recovers_the_token_unless_the_weight_ends_in_17_zeros(bits: int) -> None:
    rows, zeros = make_rows(6_400), np.arange(6_400, dtype=np.uint64) % 64
    seeds, old = compute_items(rows.tokens, rows.versions, 1)
    weights = (make_rows(6_400, seed=2).versions | 1) << zeros
    _, new = compute_items(rows.tokens, recover_versions(seeds, old.weights + weights), 1)
    received = Symbols.decode(old.encode(bits), len(old), bits)
    tokens, is_pure, is_indivisible = divide(new.minus(received), bits, rows.tokens >> (64 - bits) << (64 - bits))
    assert is_pure.all()
    assert is_indivisible.tolist() == (zeros > 16).tolist()
    assert tokens[~is_indivisible].tolist() == rows.tokens[~is_indivisible].tolist()


@pytest.mark.parametrize("bits", [0, 8])
@pytest.mark.parametrize("token_bits", [20, 40, 56])
def test_two_items_are_not_pure_even_if_their_tokens_are_close(bits: int, token_bits: int) -> None:
    rows = make_rows(20_000, last=2**token_bits - 1)
    _, items = compute_items(rows.tokens, rows.versions, 1)
    pairs = items.take(slice(10_000)).minus(items.take(slice(10_000, None)))
    assert not divide(pairs, bits, np.zeros(10_000, np.uint64))[1].any()


@pytest.mark.parametrize("is_old", [False, True])
def test_updates_leave_the_symbols_of_the_new_rows(is_old: bool) -> None:
    """Adjacent changes of a token are added as one item, also where a block of rows ends between them."""
    rows, newer = make_rows(9_000), make_rows(9_000, seed=2).versions
    bank, expected = SketchBank(1, is_old=is_old), SketchBank(1, is_old=is_old)
    bank.apply_changes(rows.tokens[1:], rows.versions[1:], None)
    versions, signs = np.column_stack((rows.versions, newer)).ravel(), np.tile(np.array([-1, 1], np.int8), 9_000)
    bank.apply_changes(rows.tokens.repeat(2)[1:], versions[1:], signs[1:])
    expected.apply_changes(rows.tokens, newer, None)
    assert bank.equals(expected)


@pytest.mark.parametrize("items", [0, 1, 48, 49, 300])
def test_walk_all_matches_walk(items: int) -> None:
    seeds = np.random.default_rng(items).integers(0, 2**64, items, np.uint64) | np.uint64(1)
    expected = sorted(
        (item, index) for batch, indices in walk(seeds, 5_000) for item, index in zip(batch, indices, strict=True)
    )
    assert sorted(zip(*walk_all(seeds, 5_000), strict=True)) == expected


def test_bank_is_independent_of_how_it_was_built() -> None:
    rows = make_rows(3_000)
    reference = build_bank(rows, 7)
    incremental = SketchBank(7)
    order = np.random.default_rng(3).permutation(3_000)
    for start in range(0, 3_000, 700):
        batch = order[start : start + 700]
        incremental.apply_changes(rows.tokens[batch], rows.versions[batch], np.ones(len(batch), np.int8))
    assert incremental.equals(reference)
    extra = make_rows(500, seed=9)
    extended = incremental.copy_tokens(ALL_TOKENS)
    extended.apply_changes(extra.tokens, extra.versions, np.ones(500, np.int8))
    assert not extended.equals(reference)
    extended.apply_changes(extra.tokens, extra.versions, np.full(500, -1, np.int8))
    assert extended.equals(reference)
    assert incremental.equals(reference)
    assert not build_bank(rows, 8).equals(reference)


@given(st.lists(st.tuples(st.sampled_from(["copy", "write", "drop"]), st.integers(0, 255)), max_size=12))
@example([("copy", 255), ("drop", 0), ("write", 2)])  # A partial copy that has outlived its original.
@settings(max_examples=scale_for_soak(30), deadline=None)
def test_write_reaches_no_other_copy_of_a_bank(steps: list[tuple[str, int]]) -> None:
    banks, contents = [build_bank(make_rows(20), 1)], [make_rows(20)]
    for action, number in steps:
        chosen = number % len(banks)
        if action == "copy":
            tokens = ALL_TOKENS if number % 3 else TokenSet.of(TokenRange(number << 56, 2**64 - 1))
            banks.append(banks[chosen].copy_tokens(tokens))
            contents.append(contents[chosen].take(tokens.contains_each(contents[chosen].tokens)))
        elif action == "write":
            rows = make_rows(5, seed=number)
            banks[chosen].apply_changes(rows.tokens, rows.versions, None)
            contents[chosen] = RowDigests.concatenate([contents[chosen], rows])
        elif len(banks) > 1:
            del banks[chosen], contents[chosen]
    query = 0, indices(0), indices(0), indices(8)
    for bank, rows in zip(banks, contents, strict=True):
        assert bank.symbols(*query).equals(build_bank(rows, 1).symbols(*query))


def test_copy_that_is_only_read_takes_no_memory_for_symbols() -> None:
    bank, rows = SketchBank(1), make_rows(5)
    tracemalloc.start()
    try:
        bank.copy_tokens(ALL_TOKENS).symbols(0, indices(0), indices(0), indices(8))
        bank.apply_changes(rows.tokens, rows.versions, None)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    symbols = bank._symbols
    assert peak_bytes < (symbols.tokens.nbytes + symbols.weights.nbytes + symbols.checksums.nbytes) / 2


@pytest.mark.parametrize("bits", range(9))
def test_precomputed_symbols_of_a_node_match_its_rows(bits: int) -> None:
    rows = make_rows(2_000)
    bank = build_bank(rows, 1)
    nodes = np.unique(np.random.default_rng(bits).integers(0, 1 << bits, 5))
    groups = (partition_of(rows.tokens) >> (8 - bits)).astype(np.int64)
    keep = np.isin(groups, nodes)
    firsts = np.arange(len(nodes)) * 7
    lasts = firsts + 30
    direct = compute_symbols(
        *compute_items(rows.tokens[keep], rows.versions[keep], 1),
        groups=np.searchsorted(nodes, groups[keep]),
        firsts=firsts,
        lasts=lasts,
    )
    precomputed = bank.symbols(bits, nodes, firsts, lasts)
    assert precomputed.equals(direct)
    data = precomputed.encode(bits)
    assert len(data) == len(precomputed) * symbol_bytes(bits)
    assert Symbols.decode(data, len(precomputed), bits).encode(bits) == data


@given(st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1))
@settings(max_examples=scale_for_soak(20), deadline=None)
def test_restricted_bank_equals_bank_built_from_rows_in_range(one: int, other: int) -> None:
    token_range = TokenRange(min(one, other), max(one, other))
    rows = make_rows(1_000)
    edges = find_edges(token_range, PARTITION_LEVEL)
    assert len(edges) <= 2

    def select_rows(part: TokenRange) -> RowDigests:
        return rows.take((rows.tokens >= np.uint64(part.first)) & (rows.tokens <= np.uint64(part.last)))

    bank = build_bank(rows, 1)
    restricted = bank.copy_tokens(TokenSet.of(token_range))
    restricted.trim(TokenSet.of(token_range), RowDigests.concatenate([select_rows(part) for part in edges]))
    assert restricted.equals(build_bank(select_rows(token_range), 1))
    assert bank.equals(build_bank(rows, 1))


@pytest.mark.slow
@given(st.integers(0, 2**32), st.integers(0, 60), st.integers(0, 60), st.integers(0, 8))
@settings(max_examples=scale_for_soak(25), deadline=None)
def test_any_difference_is_decoded_from_incremental_symbols(
    seed: int, local_count: int, remote_count: int, bits: int
) -> None:
    rng = np.random.default_rng(seed)
    common, local, remote = make_rows(300, seed), make_rows(local_count, seed + 1), make_rows(remote_count, seed + 2)
    count = 1 << bits
    nodes = np.arange(count)

    def encode_side(rows: RowDigests, first: int, last: int) -> Symbols:
        return sketch_rows(RowDigests.concatenate([common, rows]), last, first=first, bits=bits, epoch=seed % 3)

    decoder = SketchDecoder(bits, nodes, seed % 3)
    first = 0
    while not decoder.is_decoded.all():
        last = first + int(rng.integers(1, 20))
        assert last < 2_000
        remote_bytes = encode_side(remote, first, last).encode(bits)
        difference = encode_side(local, first, last).minus(Symbols.decode(remote_bytes, count * (last - first), bits))
        pending = np.flatnonzero(~decoder.is_decoded)
        cells = (pending[:, None] * (last - first) + np.arange(last - first)).ravel()
        decoder.add(pending, np.full(len(pending), last - first), difference.take(cells))
        first = last
    expected = {
        (token >> (64 - bits), token, sign * weight % 2**64)
        for rows, sign in ((local, 1), (remote, -1))
        for token, weight in zip(
            rows.tokens.tolist(), compute_items(rows.tokens, rows.versions, seed % 3)[1].weights.tolist(), strict=True
        )
    }
    assert get_decoded_items(decoder) == expected
    assert not decoder.has_failed.any()


@pytest.mark.parametrize("kind", ["missing on both sides", "missing on one side", "updated"])
@pytest.mark.parametrize("count", [300, 3_000, 30_000])
def test_estimate_is_close_for_any_difference_size(count: int, kind: str) -> None:
    rows, is_local = make_rows(count), np.arange(count) % 3 == 0
    local, remote = {
        "missing on both sides": (rows.take(is_local), rows.take(~is_local)),
        "missing on one side": (rows, RowDigests.empty()),
        "updated": (rows, RowDigests(rows.tokens, rows.versions + 1, rows.digests)),
    }[kind]
    decoder = SketchDecoder(0, indices(0), 1)
    decoder.add(indices(0), indices(100), sketch_rows(local, 100).minus(sketch_rows(remote, 100)))
    assert not decoder.is_decoded[0]
    assert 0.6 * count < decoder.estimates()[0] < 1.5 * count


def test_duplicate_row_does_not_cancel_out() -> None:
    rows = make_rows(1)
    decoder = SketchDecoder(0, indices(0), 1)
    decoder.add(indices(0), indices(50), sketch_rows(RowDigests.concatenate([rows, rows]), 50))
    assert decoder.items.tokens.tolist() == rows.tokens.tolist()
    assert (decoder.items.symbols.counts % COUNT_STEP).tolist() == [2]


def make_random_symbols(count: int, seed: int) -> Symbols:
    rng = np.random.default_rng(seed)
    columns = rng.integers(0, 2**64, (3, count), dtype=np.uint64)
    return Symbols(columns[0], columns[1], columns[2])


def test_random_symbols_never_decode_and_take_bounded_work() -> None:
    decoder = SketchDecoder(4, np.arange(16), 1)
    for _ in range(5):
        decoder.add(np.arange(16), np.full(16, 200), make_random_symbols(3_200, 1))
    assert not decoder.is_decoded.any()
    assert len(decoder.items) <= 16 * 1_000


def test_decoder_never_yields_more_items_than_symbols() -> None:
    """The number of decoded items stays bounded even if a malicious peer keeps forging new ones."""
    rows = make_rows(50)
    _, forged = compute_items(rows.tokens, rows.versions, 1)
    decoder = SketchDecoder(0, indices(0), 1)
    for _ in range(20):
        decoder.add(indices(0), indices(50), forged)
        if decoder.has_failed[0]:
            break
    assert not decoder.is_decoded[0]
    assert len(decoder.items) <= decoder.lengths[0]


def test_item_from_another_tree_node_is_ignored() -> None:
    rows = make_rows(1, first=0, last=2**56)
    symbols = sketch_rows(rows, 4)
    for bits, node in ((8, 3), (3, 1)):
        decoder = SketchDecoder(bits, indices(node), 1)
        decoder.add(indices(0), indices(4), symbols)
        assert not decoder.is_decoded[0]
        assert not len(decoder.items)


def test_item_on_both_sides_does_not_decode() -> None:
    """Symbols that reveal an item and then its negation sum to zero, but must not count as decoded."""
    rows = make_rows(1)
    one = sketch_rows(rows, 1)
    decoder = SketchDecoder(0, indices(0, 0), 1)
    decoder.add(indices(0), indices(2), Symbols(*(np.append(column, -column) for column in one.columns)))
    assert not decoder.is_decoded[0]
