"""Tests of the public Merkle tree."""

import copy
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random
from typing import Any
from unittest import mock

import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_digest

from antientropy import MerkleTree, TokenRange, token_of
from antientropy.core import hashing
from antientropy.core.merkle import HashTree

TABLES = st.dictionaries(st.binary(max_size=2), st.binary(max_size=1), max_size=6)
#: A tree gets its second level above 512 keys.
SIZES = st.sampled_from([0, 510, 513])
KEYS = st.sampled_from([b"", b"a", b"b", b"c", b"key 0", b"key 1", b"key 2"])
#: The value None deletes the key.
UPDATES = st.lists(st.tuples(KEYS, st.sampled_from([None, b"", b"value"])), max_size=12)
ROOT = [TokenRange.full()]


def make_table(size: int) -> dict[bytes, bytes]:
    return {b"key %d" % number: b"value" for number in range(size)}


def descend(local: MerkleTree[bytes], remote: MerkleTree[bytes], levels: int) -> list[TokenRange]:
    nodes = ROOT
    for _ in range(levels):
        children = local.diff_children(nodes, remote.hash_children(nodes))
        assert remote.diff_children(nodes, local.hash_children(nodes)) == children
        nodes = children
    return nodes


def assert_matches(tree: MerkleTree[bytes], model: dict[bytes, bytes]) -> None:
    built = MerkleTree(model)
    assert tree == built
    assert tree.to_bytes() == built.to_bytes()
    assert tree.keys_in(ROOT) == sorted(model, key=lambda key: (hashing.token_of(key), key))


@settings(max_examples=scale_for_soak(25))
@given(st.sampled_from([0, 511, 512, 513]), UPDATES, st.booleans())
def test_updated_tree_agrees_with_a_dict(size: int, updates: list[tuple[bytes, bytes | None]], collide: bool) -> None:
    with mock.patch.object(hashing, "token_of", (lambda key: len(key) << 60) if collide else token_of):
        model = make_table(size)
        tree = MerkleTree(model)
        for key, value in updates:
            if value is not None:
                tree[key] = model[key] = value
            elif key in model:
                del tree[key]
                del model[key]
            else:
                with pytest.raises(KeyError):
                    del tree[key]
        assert_matches(tree, model)


def test_tree_that_grows_and_shrinks_is_independent_of_its_history() -> None:
    table, tree = make_table(513), MerkleTree[bytes]({})
    for key, value in table.items():
        tree[key] = value
    assert_matches(tree, table)
    larger = MerkleTree(table)
    del tree[b"key 7"]
    del table[b"key 7"]
    assert_matches(tree, table)
    assert tree != larger
    assert tree.diff(larger) == MerkleTree(table).diff(larger)
    assert descend(tree, MerkleTree(table), 2) == []
    assert larger.keys_in(descend(tree, larger, 4)) == [b"key 7"]


@settings(max_examples=scale_for_soak(15))
@given(TABLES, TABLES, st.sampled_from([0, 510]), st.sampled_from([1, 2, 4]))
def test_descent_agrees_with_a_comparison_of_dicts(
    left: dict[bytes, bytes], right: dict[bytes, bytes], size: int, levels: int
) -> None:
    left, right, shift = make_table(size) | left, make_table(size) | right, 64 - 4 * levels
    nodes = {token_of(key) >> shift for key in left | right if left.get(key) != right.get(key)}
    expected = [TokenRange(node << shift, ((node + 1) << shift) - 1) for node in sorted(nodes)]
    assert descend(MerkleTree(left), MerkleTree(right), levels) == expected


def test_descent_of_trees_with_different_depths_finds_every_missing_key() -> None:
    large = MerkleTree(make_table(600))
    assert set(large.keys_in(descend(MerkleTree(make_table(3)), large, 2))) >= make_table(600).keys() - make_table(3)


def test_descent_ends_at_single_tokens() -> None:
    local, remote = MerkleTree({b"a": b"1"}), MerkleTree({b"a": b"2"})
    assert descend(local, remote, 16) == [TokenRange(token_of(b"a"), token_of(b"a"))]
    with pytest.raises(ValueError, match="not a tree node"):
        descend(local, remote, 17)


@pytest.mark.parametrize("node", [TokenRange(1, 16), TokenRange(0, 16), TokenRange(0, 31), TokenRange(0, 2**63 - 1)])
def test_range_that_is_not_a_tree_node_is_rejected(node: TokenRange) -> None:
    with pytest.raises(ValueError, match="not a tree node"):
        MerkleTree({"a": "1"}).hash_children([node])


def test_hashes_that_are_damaged_or_belong_to_other_nodes_are_rejected() -> None:
    tree = MerkleTree({"a": "1"})
    hashes = tree.hash_children(ROOT)
    assert tree.diff_children(ROOT, hashes) == []
    messages = [hashes + b"\0", tree.to_bytes(), tree.hash_children(ROOT * 2), tree.hash_children([TokenRange(0, 15)])]
    for index, byte in enumerate(hashes):
        messages += [hashes[:index], hashes[:index] + bytes([byte ^ 1]) + hashes[index + 1 :]]
    bounds = bytes(8) + b"\xff" * 8
    messages.append(hashes[:12] + xxh3_64_digest(bounds + hashes[4:12]))  # One hash, with a valid checksum.
    for message in messages:
        with pytest.raises(ValueError, match="invalid hashes"):
            tree.diff_children(ROOT, message)


@pytest.mark.parametrize(("key", "value"), [(b"a", None), (b"b", 1), (1, b""), (b"a", "\ud800")])
def test_invalid_update_changes_nothing(key: Any, value: Any) -> None:
    tree = MerkleTree({b"a": b"1"})
    with pytest.raises((TypeError, UnicodeError)):
        tree[key] = value
    assert_matches(tree, {b"a": b"1"})


def test_update_treats_a_str_as_its_bytes() -> None:
    tree = MerkleTree[str | bytes]([("é", "1")])
    tree["é".encode()] = "2"
    assert tree == MerkleTree({"é": "2"})
    del tree["é"]
    assert tree.keys_in(ROOT) == []


def test_copy_is_independent() -> None:
    tree = MerkleTree({b"a": b"1"})
    snapshot = copy.copy(tree)
    tree[b"b"] = b"2"
    assert_matches(snapshot, {b"a": b"1"})
    del snapshot[b"a"]
    assert_matches(tree, {b"a": b"1", b"b": b"2"})


def test_deserialized_tree_rejects_updates_and_a_descent_below_its_leaves() -> None:
    built, other = MerkleTree({b"a": b"1"}), MerkleTree({b"a": b"2"})
    tree = copy.copy(MerkleTree.from_bytes(built.to_bytes()))
    with pytest.raises(ValueError, match="deserialized"):
        tree[b"a"] = b"2"
    with pytest.raises(ValueError, match="deserialized"):
        del tree[b"a"]
    with pytest.raises(ValueError, match="deserialized"):
        descend(tree, other, 2)
    assert descend(tree, other, 1) == built.diff(other)
    assert tree == built


def test_tree_is_neither_hashable_nor_a_container() -> None:
    tree: Any = MerkleTree({"a": "1"})
    assert tree != tree.root
    for operation in (hash, iter, lambda tree: "a" in tree):
        with pytest.raises(TypeError):
            operation(tree)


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


def test_updates_are_hashed_in_batches_of_a_bounded_size() -> None:
    table = make_table(3000)
    tree = MerkleTree(table)
    with mock.patch.object(HashTree, "apply_changes", autospec=True, side_effect=HashTree.apply_changes) as apply:
        for key in list(table):
            tree[key] = table[key] = b"changed"
    assert 1 < apply.call_count < 10
    assert_matches(tree, table)


@pytest.mark.parametrize("clone", [copy.copy, copy.deepcopy, lambda tree: pickle.loads(pickle.dumps(tree))])
def test_copy_has_the_updates_that_nobody_has_read(clone: Callable[[Any], Any]) -> None:
    tree = MerkleTree({b"a": b"1"})
    tree[b"b"] = b"2"
    for each in clone(tree), tree:
        assert_matches(each, {b"a": b"1", b"b": b"2"})


def test_concurrent_readers_apply_an_update_once() -> None:
    tree, expected = MerkleTree({b"a": b"1"}), MerkleTree({b"a": b"2"}).root
    tree[b"a"] = b"2"
    apply_changes, both_are_applying = HashTree.apply_changes, threading.Barrier(2)

    def apply_together(*arguments: Any) -> None:
        with suppress(threading.BrokenBarrierError):
            both_are_applying.wait(0.1)
        apply_changes(*arguments)

    with mock.patch.object(HashTree, "apply_changes", apply_together), ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda _: tree.root, range(2))) == [expected, expected]


FORK_DURING_A_READ = """
import os, signal, threading, time
from antientropy import MerkleTree
from antientropy.core.merkle import HashTree

tree, expected = MerkleTree({"a": "1"}), MerkleTree({"a": "2"}).root
tree["a"] = "2"
apply_changes, is_applying = HashTree.apply_changes, threading.Event()

def apply_slowly(*arguments):
    apply_changes(*arguments)
    is_applying.set()
    time.sleep(0.2)

HashTree.apply_changes = apply_slowly
threading.Thread(target=lambda: tree.root).start()
assert is_applying.wait(10)
pid = os.fork()
signal.alarm(20 if pid else 5)
other = MerkleTree({})
other["a"] = "2"
assert tree.root == other.root == expected
if pid:
    assert os.waitpid(pid, 0)[1] == 0
"""


@pytest.mark.slow
def test_trees_work_in_a_child_that_was_forked_while_another_thread_read_one() -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_DURING_A_READ]
    subprocess.run(command, timeout=60, check=True)


def test_keys_of_any_range_are_listed_after_updates() -> None:
    table, rng = make_table(9000), Random(1)
    tree = MerkleTree(table)
    for number in range(300):
        tree[b"new %d" % number] = table[b"new %d" % number] = b""
        del tree[b"key %d" % number]
        del table[b"key %d" % number]
    keys = sorted(table, key=token_of)
    tokens = list(map(token_of, keys))
    for length in 1, 2, 30, 100, 5000:
        start = rng.randrange(len(keys) - length)
        first, last = tokens[start], tokens[start + length - 1]
        assert tree.keys_in([TokenRange(first, last)]) == keys[start : start + length]
        assert tree.keys_in([TokenRange(first + 1, last + 1)]) == keys[start + 1 : start + length]
