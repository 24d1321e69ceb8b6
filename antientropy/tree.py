"""A Merkle tree for use without a cluster. It adds keys and a serialized form to the tree that repair compares."""

import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np
from xxhash import xxh3_64_digest

from antientropy.core import hashing
from antientropy.core.arguments import check_type
from antientropy.core.merkle import FAN_OUT, HashTree, Level, choose_depth
from antientropy.core.rows import RowDigests
from antientropy.core.sorted_entries import Entry, SortedEntries
from antientropy.core.tokens import LEVEL_BITS, TOKEN_BITS, TokenRange, ranges_for_nodes
from peerkit import system

#: A serialized tree is this header, the leaves, and a checksum of both.
_HEADER: Final = b"MKT" + bytes([hashing.HASH_VERSION])
_LEAF: Final = np.dtype([("high", "<u8"), ("low", "<u8"), ("count", "<u4")])
_CHECKSUM_BYTES: Final = 8
_STRING_TYPES: Final = str | bytes
#: The number of changes that may wait for the next read. Hashing a batch costs little more than hashing one change.
_PENDING_CHANGES_MAX: Final = 1_024
#: The lock under which the pending changes of any tree are applied, because a read does that too. A lock in each tree
#: would keep it from being pickled.
_pending_lock: Final = threading.Lock()
# A child must inherit neither a lock that no thread will release, nor changes that are half applied.
system.register_at_fork(
    before=_pending_lock.acquire, after_in_parent=_pending_lock.release, after_in_child=_pending_lock.release
)


class MerkleTree[Key: str | bytes]:  # noqa: PLW1641 - a mutable tree must not be hashable
    """A Merkle tree (Merkle, CRYPTO 1987) that finds where two sets of keys and values differ.

    ``tree[key] = value`` and ``del tree[key]`` update one path, and ``==`` compares the roots. The tree stores no
    values, takes about 200 bytes per key, and is not thread-safe.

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
        >>> local["bob"] = "paid"
        >>> local == remote
        True
    """

    def __init__(self, pairs: Mapping[Key, str | bytes] | Iterable[tuple[Key, str | bytes]]) -> None:
        entries: dict[bytes, Entry[Key]] = {}
        items = pairs.items() if isinstance(pairs, Mapping) else check_type("pairs", pairs, Iterable)
        for pair in items:
            entry = _build_entry(*_check_pair(pair))
            if entries.setdefault(entry[1], entry) is not entry:
                raise ValueError(f"duplicate key {pair[0]!r}: pass each key once")
        self._entries: SortedEntries[Key] | None
        self._build(sorted(entries.values()))

    def __setitem__(self, key: Key, value: str | bytes) -> None:
        """Add a key, or replace its value."""
        entry = _build_entry(check_type("key", key, _STRING_TYPES), check_type("value", value, _STRING_TYPES))
        entries = self._get_entries()
        replaced = entries.put(entry)
        self._record_change(entry, 1)
        if replaced is not None:
            self._record_change(replaced, -1)
        # Levels are never removed, or a size that hovers around a threshold would cause a rebuild for each update.
        elif choose_depth(len(entries)) > self._applied_tree.depth:
            self._build(entries.select(TokenRange.full()))

    def __delitem__(self, key: Key) -> None:
        """Remove a key, or raise KeyError if the tree does not have it."""
        key_bytes = _encode(check_type("key", key, _STRING_TYPES))
        removed = self._get_entries().pop(hashing.token_of(key_bytes), key_bytes)
        if removed is None:
            raise KeyError(key)
        self._record_change(removed, -1)

    def __eq__(self, other: object) -> bool:
        """Compare the roots."""
        return self.root == other.root if isinstance(other, MerkleTree) else NotImplemented

    def __copy__(self) -> MerkleTree[Key]:
        """Return a tree that later updates of this one do not change."""
        tree = MerkleTree[Key](())
        tree._applied_tree, tree._entries = self._tree.copy(), None if self._entries is None else self._entries.copy()
        return tree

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
        level = choose_depth(min(self._tree.root.count, other._tree.root.count))
        nodes = np.flatnonzero(self._tree.node_hashes(level) != other._tree.node_hashes(level))
        return ranges_for_nodes(LEVEL_BITS * level, nodes)

    def hash_children(self, nodes: Sequence[TokenRange]) -> bytes:
        """Serialize the hashes of the 16 children of each tree node, for the peer's :meth:`diff_children`.

        Args:
            nodes: ``[TokenRange.full()]`` for the root, or nodes from :meth:`diff_children`. A tree of any size can
                be descended 16 times, down to single tokens.

        Returns:
            A message of 128 bytes per node, plus 12 bytes.

        Raises:
            ValueError: A range is not a node with children, or is below the leaves of a deserialized tree.
        """
        nodes = check_type("nodes", nodes, tuple[TokenRange, ...])
        return _frame_hashes(nodes, b"".join(map(self._hash_children, nodes)))

    def diff_children(self, nodes: Sequence[TokenRange], hashes: bytes) -> list[TokenRange]:
        """Descend one level, by comparing the children of tree nodes with those of a peer.

        Args:
            nodes: The nodes that the peer passed to :meth:`hash_children`.
            hashes: The result of that call.

        Returns:
            The children that differ, for the next level or for :meth:`keys_in`. The peer finds the same children.

        Raises:
            ValueError: `hashes` is damaged or belongs to other nodes, or :meth:`hash_children` rejects `nodes`.
        """
        nodes = check_type("nodes", nodes, tuple[TokenRange, ...])
        remote = bytes(check_type("hashes", hashes, bytes | bytearray | memoryview))[len(_HEADER) : -_CHECKSUM_BYTES]
        local = b"".join(map(self._hash_children, nodes))
        if len(remote) != len(local) or hashes != _frame_hashes(nodes, remote):
            raise ValueError(f"invalid hashes: the {len(hashes)} bytes are damaged, or not those of the given nodes")
        children = []
        for index in np.flatnonzero(np.frombuffer(local, "<u8") != np.frombuffer(remote, "<u8")).tolist():
            node, child = nodes[index // FAN_OUT], index % FAN_OUT
            width = (node.last - node.first + 1) // FAN_OUT
            children.append(TokenRange(node.first + child * width, node.first + (child + 1) * width - 1))
        return children

    def keys_in(self, ranges: Iterable[TokenRange]) -> list[Key]:
        """List this tree's keys in the given ranges.

        Args:
            ranges: Token ranges, usually from :meth:`diff`. Those also contain keys that do not differ.

        Returns:
            The keys of each range in token order, as they were last passed to this tree.

        Raises:
            ValueError: This tree comes from :meth:`from_bytes`.
        """
        entries = self._get_entries()
        parts = check_type("ranges", ranges, tuple[TokenRange, ...])
        return [entry[3] for part in parts for entry in entries.select(part)]

    def to_bytes(self) -> bytes:
        """Serialize the hashes, without keys or values.

        Returns:
            The input for :meth:`from_bytes`, which takes 20 bytes per leaf.
        """
        level = self._tree.levels[choose_depth(self._tree.root.count)]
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
            A tree that can be compared, but has no keys and cannot be updated.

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
        tree._applied_tree, tree._entries = HashTree(depth, levels), None
        return tree

    def _get_entries(self) -> SortedEntries[Key]:
        if self._entries is None:
            raise ValueError("a deserialized tree has no keys to list, update or descend to; use one built from pairs")
        return self._entries

    def _build(self, entries: list[Entry[Key]]) -> None:
        """Replace the contents of the tree with `entries`, which are sorted."""
        self._applied_tree = HashTree.build(_build_rows(entries))
        """The hashes, without the pending changes."""
        self._entries = SortedEntries(entries, self._applied_tree.depth - 1)
        self._pending_changes: list[tuple[Entry[Key], int]] = []
        """The entries that were added, each with the sign 1, and those that were removed, with -1."""

    @property
    def _tree(self) -> HashTree:
        """The current hashes."""
        if self._pending_changes:
            self._apply_pending_changes()
        return self._applied_tree

    def _record_change(self, entry: Entry[Key], sign: int) -> None:
        self._pending_changes.append((entry, sign))
        if len(self._pending_changes) >= _PENDING_CHANGES_MAX:
            self._apply_pending_changes()

    def _apply_pending_changes(self) -> None:
        with _pending_lock:
            rows = _build_rows([entry for entry, _ in self._pending_changes])
            signs = np.array([sign for _, sign in self._pending_changes], np.int8)
            self._applied_tree.apply_changes(rows.tokens, rows.digests, signs)
            self._pending_changes = []

    def _hash_children(self, node: TokenRange) -> bytes:
        width = node.last - node.first + 1
        level = (TOKEN_BITS + 1 - width.bit_length()) // LEVEL_BITS
        if width == 1 or width != 2**TOKEN_BITS // FAN_OUT**level or node.first % width:
            raise ValueError(f"{node} is not a tree node with children; pass the full range or diff_children()'s nodes")
        if level < self._tree.depth:
            hashes = self._tree.node_hashes(level + 1, np.arange(FAN_OUT, dtype="u4") + node.first // width * FAN_OUT)
        else:  # Below the leaves, the node's keys form a tree of their own once their common prefix is shifted out.
            rows = _build_rows(self._get_entries().select(node))
            tokens = rows.tokens << np.uint64(LEVEL_BITS * level)
            hashes = HashTree.build(RowDigests(tokens, rows.versions, rows.digests), 1).node_hashes(1)
        return hashes.astype("<u8").tobytes()


def _frame_hashes(nodes: Sequence[TokenRange], hashes: bytes) -> bytes:
    """Add the header and a checksum. It covers the nodes too, so that peers notice if their descents diverge."""
    bounds = np.array([(node.first, node.last) for node in nodes], "<u8").tobytes()
    return _HEADER + hashes + xxh3_64_digest(bounds + hashes)


def _build_rows[Key: str | bytes](entries: list[Entry[Key]]) -> RowDigests:
    return RowDigests.from_lists([entry[0] for entry in entries], [0] * len(entries), [entry[2] for entry in entries])


def _check_pair(pair: object) -> tuple[Any, str | bytes]:
    match pair:  # Unpacking would accept a string of two characters as a pair.
        case (key, value) if isinstance(key, _STRING_TYPES) and isinstance(value, _STRING_TYPES):
            return key, value
    raise TypeError(f"each item of pairs must be a (key, value) pair of str or bytes, got {pair!r:.80}")


def _build_entry[Key: str | bytes](key: Key, value: str | bytes) -> Entry[Key]:
    key_bytes = _encode(key)
    return hashing.token_of(key_bytes), key_bytes, hashing.row_digest(key_bytes, 0, False, _encode(value)), key


def _encode(text: str | bytes) -> bytes:
    return text.encode() if isinstance(text, str) else text
