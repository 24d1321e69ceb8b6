"""The names under which shared maps appear in gossip and in direct calls.

``antientropy`` implements the maps. ``gossiper`` needs these names too, because a member without a map relays an
operator's requests for it, and remembers that it has been saved.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Self

#: The prefix of the key whose value is an :class:`OpenMap`. It is a quiet key, because every write changes the root.
OPEN_KEY_PREFIX: Final = "OPEN_MAP_"
#: The prefix of the key that records that some member has saved a map. Its value is the name. All members copy it.
SAVED_KEY_PREFIX: Final = "SAVED_MAP_"
#: The number of saved maps that a cluster remembers. Each takes one key in the metadata of every member.
SAVED_MAPS_MAX: Final = 64
#: The operations that an operator may call. The others replicate the map.
OPERATOR_OPERATIONS: Final = frozenset({"list", "get", "set", "delete"})


class OpenMap(NamedTuple):
    """The name and the Merkle root of a map that a member serves."""

    name: str
    root: str

    @classmethod
    def parse(cls, value: str) -> Self:
        """Return the map that a gossip value describes."""
        name, _, root = value.partition(",")
        return cls(name, root)

    def format(self) -> str:
        """Return the gossip value."""
        return f"{self.name},{self.root}"


def build_handler_name(map_name: str, operation: str) -> str:
    """Return the name of the handler for one operation on a map."""
    return f"map/{map_name}/{operation}"
