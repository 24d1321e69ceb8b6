"""A Merkle tree for use without a cluster. It adds keys and a serialized form to the tree that repair compares."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, Generic, TypeVar

import numpy as np
from xxhash import xxh3_64_digest

from antientropy.core import hashing
from antientropy.core.arguments import check_type
from antientropy.core.merkle import FAN_OUT, HashTree, Level, choose_depth
from antientropy.core.rows import RowDigests
from antientropy.core.tokens import LEVEL_BITS, TokenRange, ranges_for_nodes, slice_tokens

#: A serialized tree is this header, the leaves, and a checksum of both.
_HEADER: Final = b"MKT" + bytes([hashing.HASH_VERSION])
_LEAF: Final = np.dtype([("high", "<u8"), ("low", "<u8"), ("count", "<u4")])
_CHECKSUM_BYTES: Final = 8

Key = TypeVar("Key", bound=str | bytes)


class MerkleTree(Generic[Key]):
    """An immutable Merkle tree (Merkle, CRYPTO 1987) that finds where two sets of keys and values differ.

    Args:
        pairs: A mapping, or (key, value) pairs in any order. A str is equivalent to its UTF-8 bytes.

    Raises:
        TypeError: An item is not a pair of str or bytes.
        ValueError: A key occurs twice.

    Example:
        >>> from antientropy import MerkleTree
        >>> local = MerkleTree({"ada": "paid", "bob": "open"})
        >>> remote = MerkleTree.from_bytes(MerkleTree({"ada": "paid", "bob": "paid"}).to_bytes())
        >>> local.keys_in(local.diff(remote))
        ['bob']
    """

    def __init__(self, pairs: Mapping[Key, str | bytes] | Iterable[tuple[Key, str | bytes]]) -> None:
        keys: dict[bytes, Key] = {}
        digests = []
        items = pairs.items() if isinstance(pairs, Mapping) else check_type("pairs", pairs, Iterable)
        for pair in items:
            key, value = _encode_pair(pair)
            if key in keys:
                raise ValueError(f"duplicate key {pair[0]!r}: pass each key once")
            keys[key] = pair[0]
            digests.append(hashing.row_digest(key, 0, False, value))
        rows = RowDigests.from_lists(list(map(hashing.token_of, keys)), [0] * len(keys), digests)
        order = np.argsort(rows.tokens)
        self._tree = HashTree.build(rows)
        self._tokens, self._keys = rows.tokens[order], np.fromiter(keys.values(), object)[order]
        self._has_keys = True

    @property
    def root(self) -> bytes:
        """The 16-byte hash of all pairs, which does not depend on their order."""
        return self._tree.root.digest

    def diff(self, other: MerkleTree[Any]) -> list[TokenRange]:
        """Find the token ranges in which two trees differ.

        Args:
            other: A tree of any size. The trees are compared at the leaves of the smaller one.

        Returns:
            Ascending, disjoint ranges that contain every key that only one tree has, or whose values differ.
        """
        check_type("other", other, MerkleTree)
        level = min(self._tree.depth, other._tree.depth)
        nodes = np.flatnonzero(self._tree.node_hashes(level) != other._tree.node_hashes(level))
        return ranges_for_nodes(LEVEL_BITS * level, nodes)

    def keys_in(self, ranges: Iterable[TokenRange]) -> list[Key]:
        """List this tree's keys in the given ranges.

        Args:
            ranges: Token ranges, usually from :meth:`diff`. Those also contain keys that do not differ.

        Returns:
            The keys of each range in token order, as they were passed to the constructor.

        Raises:
            ValueError: This tree comes from :meth:`from_bytes`.
        """
        if not self._has_keys:
            raise ValueError("a deserialized tree has no keys; call keys_in() on the tree that was built from pairs")
        keys: list[Key] = []
        for part in check_type("ranges", ranges, tuple[TokenRange, ...]):
            keys.extend(self._keys[slice_tokens(self._tokens, part)])
        return keys

    def to_bytes(self) -> bytes:
        """Serialize the hashes, without keys or values.

        Returns:
            The input for :meth:`from_bytes`, which takes 20 bytes per leaf.
        """
        level = self._tree.levels[-1]
        leaves = np.empty(len(level.counts), _LEAF)
        leaves["high"], leaves["low"], leaves["count"] = level.high, level.low, level.counts
        body = _HEADER + leaves.tobytes()
        return body + xxh3_64_digest(body)

    @staticmethod
    def from_bytes(data: bytes) -> MerkleTree[bytes]:
        """Validate and load a serialized tree.

        Args:
            data: The result of :meth:`to_bytes`.

        Returns:
            A tree that can be compared, but has no keys.

        Raises:
            ValueError: The data is damaged or inconsistent, or was written with other hash functions.
        """
        check_type("data", data, bytes | bytearray | memoryview)
        body, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        if body[: len(_HEADER)] != _HEADER:
            raise ValueError(f"invalid tree: expected the header {_HEADER!r}, got {body[: len(_HEADER)]!r}")
        if xxh3_64_digest(body) != checksum or len(body) % _LEAF.itemsize != len(_HEADER):
            raise ValueError(f"invalid tree: its {len(data)} bytes are truncated or damaged")
        leaves = np.frombuffer(body, _LEAF, offset=len(_HEADER))
        depth = choose_depth(int(leaves["count"].sum()))
        if len(leaves) != FAN_OUT**depth or (leaves["high"] | leaves["low"])[leaves["count"] == 0].any():
            raise ValueError(f"invalid tree: its {len(leaves)} leaves do not match their key counts")
        levels = [Level(leaves["high"].copy(), leaves["low"].copy(), leaves["count"].astype(np.int64))]
        for _ in range(depth):
            levels.insert(0, levels[0].compute_parent())
        tree = MerkleTree[bytes](())
        tree._tree, tree._has_keys = HashTree(depth, levels), False
        return tree


def _encode_pair(pair: object) -> list[bytes]:
    match pair:  # Unpacking would accept a string of two characters as a pair.
        case (str() | bytes() as key, str() | bytes() as value):
            return [part.encode() if isinstance(part, str) else part for part in (key, value)]
    raise TypeError(f"each item of pairs must be a (key, value) pair of str or bytes, got {pair!r:.80}")
