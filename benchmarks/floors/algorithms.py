"""The failure detector and the Merkle tree, which applications use without a cluster."""

import math
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import accumulate, count, cycle
from random import Random
from typing import Final

import numpy as np
from xxhash import xxh3_64_intdigest, xxh3_128_intdigest

from antientropy import MerkleTree
from antientropy.core.merkle import choose_depth
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper import PhiAccrualFailureDetector

_WINDOW_INTERVALS: Final = 1000


@define_case("detector", 300, "heartbeats", Growth.LINEAR, calls=3)
def rate_heartbeats(size: int) -> Iterator[Workload]:
    """Phi is read before each heartbeat. The floor keeps the running sums of a window, and calls ``erfc``."""
    rng = Random(1)
    arrival_times = list(accumulate(rng.uniform(0.9, 1.1) for _ in range(size)))

    def run() -> object:
        now = 0.0
        detector, phis = PhiAccrualFailureDetector(1.0, clock=lambda: now), []
        for now in arrival_times:  # noqa: B007 - the clock reads it
            phis.append(detector.phi)
            detector.record_heartbeat()
        return phis

    def run_floor() -> object:
        window, total, squares, previous, phis = deque([1.0]), 1.0, 1.0, 0.0, []
        for now in arrival_times:
            gap, mean, previous = now - previous, total / len(window), now
            deviation = math.sqrt(max(squares / len(window) - mean * mean, 0.0025))
            phis.append(-math.log10(math.erfc((gap - mean) / deviation / math.sqrt(2)) / 2))
            oldest = window.popleft() if len(window) == _WINDOW_INTERVALS else 0.0
            window.append(gap)
            total, squares = total + gap - oldest, squares + gap * gap - oldest * oldest
        return phis

    yield Workload(run, run_floor)


class _BareTree:
    """The digest of each key, and the XOR of the digests in each leaf and in the root."""

    def __init__(self, pairs: Mapping[str, str]) -> None:
        bits = 4 * choose_depth(len(pairs))
        self.root, self._shift = 0, 64 - bits
        self._digests: dict[str, int] = {}
        self.leaves = [0] * 2**bits
        for key, value in pairs.items():
            self.set(key, value)

    def set(self, key: str, value: str | None) -> None:
        change = self._digests.pop(key, 0)
        if value is not None:
            digest = self._digests[key] = xxh3_128_intdigest(f"{key} {value}".encode())
            change ^= digest
        self.leaves[xxh3_64_intdigest(key.encode()) >> self._shift] ^= change
        self.root ^= change


def _build_pairs(size: int) -> dict[str, str]:
    return {f"key{number}": "value" for number in range(size)}


@define_case("tree-build", 5000, "keys", Growth.LINEAR)
def build_tree(size: int) -> Iterator[Workload]:
    pairs = _build_pairs(size)
    yield Workload(lambda: MerkleTree(pairs).root, lambda: _BareTree(pairs).root)


@define_case("tree-update", 20_000, "keys", Growth.CONSTANT)
def update_tree(size: int) -> Iterator[Workload]:
    """An operation changes, adds and deletes 500 keys each, and then reads the root."""
    pairs = _build_pairs(size)
    tree, bare_tree, keys, numbers = MerkleTree(pairs), _BareTree(pairs), cycle(pairs), count()

    def run() -> object:
        new_keys = [f"new{next(numbers)}" for _ in range(500)]
        for key in new_keys:
            tree[next(keys)] = tree[key] = key
        for key in new_keys:
            del tree[key]
        return tree.root

    def run_floor() -> object:
        new_keys = [f"new{next(numbers)}" for _ in range(500)]
        for key in new_keys:
            bare_tree.set(next(keys), key)
            bare_tree.set(key, key)
        for key in new_keys:
            bare_tree.set(key, None)
        return bare_tree.root

    yield Workload(run, run_floor)


@define_case("tree-root", 5000, "keys", Growth.CONSTANT, calls=200)
def read_changed_root(size: int) -> Iterator[Workload]:
    """The root is read after each change of a value."""
    pairs = _build_pairs(size)
    tree, bare_tree, keys, values = MerkleTree(pairs), _BareTree(pairs), cycle(pairs), map(str, count())

    def run() -> object:
        tree[next(keys)] = next(values)
        return tree.root

    def run_floor() -> object:
        bare_tree.set(next(keys), next(values))
        return bare_tree.root

    yield Workload(run, run_floor)


@define_case("tree-diff", 5000, "keys", Growth.LINEAR, calls=100)
def compare_trees(size: int) -> Iterator[Workload]:
    """Two trees differ in one value, and are compared at their leaves."""
    pairs = _build_pairs(size)
    local, remote = MerkleTree(pairs), MerkleTree(pairs | {"key0": "changed"})
    left, right = (
        np.array([leaf >> 64 for leaf in _BareTree(each).leaves], np.uint64)
        for each in (pairs, pairs | {"key0": "changed"})
    )
    yield Workload(lambda: local.diff(remote), lambda: np.flatnonzero(left != right).tolist())


CASES: Final = (rate_heartbeats, build_tree, update_tree, read_changed_root, compare_trees)
