"""Tests of the public Merkle tree."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_digest

from antientropy import MerkleTree, TokenRange, token_of

TABLES = st.dictionaries(st.binary(max_size=2), st.binary(max_size=1), max_size=6)
#: A tree gets its second level above 512 keys.
SIZES = st.sampled_from([0, 510, 513])


def make_table(size: int) -> dict[bytes, bytes]:
    return {b"key %d" % number: b"value" for number in range(size)}


@given(TABLES, TABLES, SIZES, SIZES)
def test_diff_agrees_with_a_comparison_of_dicts(
    left: dict[bytes, bytes], right: dict[bytes, bytes], left_size: int, right_size: int
) -> None:
    left, right = make_table(left_size) | left, make_table(right_size) | right
    local, remote = MerkleTree(left), MerkleTree.from_bytes(MerkleTree(reversed(right.items())).to_bytes())
    shift = 56 if min(len(left), len(right)) > 512 else 60
    leaves = {token_of(key) >> shift for key in left | right if left.get(key) != right.get(key)}
    ranges = local.diff(remote)
    assert [leaf for part in ranges for leaf in range(part.first >> shift, (part.last + 1) >> shift)] == sorted(leaves)
    assert local.keys_in(ranges) == sorted((key for key in left if token_of(key) >> shift in leaves), key=token_of)
    assert remote.diff(local) == ranges
    assert (local.root == remote.root) == (left == right)


def test_one_changed_value_in_a_large_tree_selects_few_keys() -> None:
    table = make_table(10_000)
    tree = MerkleTree(table)
    keys = tree.keys_in(tree.diff(MerkleTree.from_bytes(MerkleTree(table | {b"key 7": b""}).to_bytes())))
    assert b"key 7" in keys
    assert len(keys) <= 32
    assert tree.keys_in([TokenRange(token_of(b"key 7"), token_of(b"key 7"))]) == [b"key 7"]


def test_str_is_equivalent_to_its_bytes() -> None:
    assert MerkleTree({"é": "ü"}).root == MerkleTree({"é".encode(): "ü".encode()}).root


@pytest.mark.parametrize("key", ["a", b"a"])
def test_duplicate_key_is_rejected(key: str | bytes) -> None:
    with pytest.raises(ValueError, match="duplicate"):
        MerkleTree[str | bytes]([("a", "1"), (key, "1")])


@pytest.mark.parametrize("item", ["ab", b"ab", (1, "a"), ("a", None), ("a", "b", "c")])
def test_item_that_is_not_a_pair_of_strings_is_rejected(item: Any) -> None:
    with pytest.raises(TypeError, match="pair"):
        MerkleTree([item])


def test_deserialized_tree_does_not_report_an_empty_list_of_keys() -> None:
    with pytest.raises(ValueError, match="no keys"):
        MerkleTree.from_bytes(MerkleTree({"a": "1"}).to_bytes()).keys_in([TokenRange.full()])


def test_damage_at_any_position_is_rejected() -> None:
    data = MerkleTree(make_table(100)).to_bytes()
    for index, byte in enumerate(data):
        for tail in (b"", bytes([byte ^ 1]) + data[index + 1 :], b"\0" + data[index:]):
            with pytest.raises(ValueError, match="invalid tree"):
                MerkleTree.from_bytes(data[:index] + tail)


def test_inconsistent_tree_with_a_valid_checksum_is_rejected() -> None:
    header = MerkleTree(make_table(0)).to_bytes()[:4]
    other_version, hash_without_keys = b"MKT\xff" + bytes(320), header + b"\1" + bytes(319)
    wrong_sizes = [header + leaves for leaves in (b"", bytes(321), bytes(340), bytes(5120), b"\xff" * 320)]
    for body in (other_version, hash_without_keys, *wrong_sizes):
        with pytest.raises(ValueError, match="invalid tree"):
            MerkleTree.from_bytes(body + xxh3_64_digest(body))
