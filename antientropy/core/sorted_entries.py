"""The keys of a ``MerkleTree`` in token order."""

from bisect import bisect_left
from itertools import chain, pairwise

from antientropy.core.tokens import LEVEL_BITS, TOKEN_BITS, TokenRange

#: A key's token, its bytes, the digest of its pair, and the key as it was passed. The bytes order equal tokens.
type Entry[Key] = tuple[int, bytes, bytes, Key]


class SortedEntries[Key]:
    """Entries in one sorted list for each node of a tree level, so that an insertion moves only those of its node.

    Args:
        entries: The initial entries, in ascending order.
        level: The tree level, where 0 is the root.
    """

    def __init__(self, entries: list[Entry[Key]], level: int) -> None:
        self._level, self._shift, self._count = level, TOKEN_BITS - LEVEL_BITS * level, len(entries)
        bounds = [bisect_left(entries, (token,)) for token in range(0, 2**TOKEN_BITS + 1, 2**self._shift)]
        self._nodes = [entries[start:end] for start, end in pairwise(bounds)]

    def __len__(self) -> int:
        return self._count

    def copy(self) -> SortedEntries[Key]:
        """Return an independent copy."""
        return SortedEntries(self.select(TokenRange.full()), self._level)

    def put(self, entry: Entry[Key]) -> Entry[Key] | None:
        """Add an entry, and return the one that it replaces, if any."""
        node, index, replaced = self._find(entry[0], entry[1])
        if replaced is None:
            node.insert(index, entry)
            self._count += 1
        else:
            node[index] = entry
        return replaced

    def pop(self, token: int, key_bytes: bytes) -> Entry[Key] | None:
        """Remove and return the entry of a key, or return None if it has none."""
        node, index, removed = self._find(token, key_bytes)
        if removed is not None:
            del node[index]
            self._count -= 1
        return removed

    def select(self, part: TokenRange) -> list[Entry[Key]]:
        """Return the entries in a token range, in ascending order."""
        nodes = self._nodes[part.first >> self._shift : (part.last >> self._shift) + 1]
        nodes[0] = nodes[0][bisect_left(nodes[0], (part.first,)) :]
        nodes[-1] = nodes[-1][: bisect_left(nodes[-1], (part.last + 1,))]
        return list(chain.from_iterable(nodes))

    def _find(self, token: int, key_bytes: bytes) -> tuple[list[Entry[Key]], int, Entry[Key] | None]:
        """Return the list in which a key belongs, its position there, and its entry if it has one."""
        node = self._nodes[token >> self._shift]
        index = bisect_left(node, (token, key_bytes))
        return node, index, node[index] if index < len(node) and node[index][1] == key_bytes else None
