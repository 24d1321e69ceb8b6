"""The durable list of replicas, by host ID, over which majorities are counted.

Gossip cannot serve as this list. It is keyed by endpoint, so a node disappears when another one takes its address, and
it forgets nodes that are down for days. Each node therefore keeps a list in its store, and two rules apply:

1. **Only a retirement shortens the list.** A node is retired when it leaves, is removed or is replaced.
2. **All replicas of a quorum have the same list.** Each call carries a digest of the coordinator's list. A replica with
   another digest rejects it, both merge their lists, and the coordinator counts its quorum again.

A retired node that returns is listed again, because its generation is higher. By the second rule it learns of its
retirement before it shares a quorum with a node that knows of it, and it then fetches the rows like a new node.

Merging takes the maximum of each field, so the order in which lists are merged does not matter.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple

from gossiper_tools.kvstore.limits import RETIRED_REPLICAS_MAX

_HOST_ID: Final = re.compile(r"[!-~]{1,64}")
_ENDPOINT: Final = re.compile(r"[!-~]{0,261}")


class ReplicaEntry(NamedTuple):
    """The facts about one host ID."""

    host_id: str
    generation: int = 0
    """The generation of the node's latest known run."""
    endpoint: str = ""
    """The endpoint of that run."""
    retired_generation: int = 0
    """The generation up to which the runs of this host ID are retired, or 0."""

    @property
    def is_active(self) -> bool:
        """Whether the node counts toward majorities."""
        return self.generation > self.retired_generation

    @property
    def is_valid(self) -> bool:
        """Whether the host ID and the endpoint are short and printable."""
        return bool(_HOST_ID.fullmatch(self.host_id) and _ENDPOINT.fullmatch(self.endpoint))


class Seat(NamedTuple):
    """The place and time at which the local node became a replica. It replaces the earlier nodes at that endpoint."""

    host_id: str = ""
    generation: int = 0
    endpoint: str = ""


@dataclass(frozen=True)
class ReplicaList:
    """An immutable set of entries, keyed by host ID."""

    entries: Mapping[str, ReplicaEntry] = field(default_factory=dict)

    @cached_property
    def active(self) -> tuple[ReplicaEntry, ...]:
        """The entries of the nodes that count toward majorities."""
        return tuple(entry for entry in self.entries.values() if entry.is_active)

    @cached_property
    def digest(self) -> str:
        """A hash of the replicas and the retirements. A restart or a change of address does not alter it."""
        facts = sorted((entry.host_id, entry.is_active, entry.retired_generation) for entry in self.entries.values())
        return hashlib.sha256(repr(facts).encode()).hexdigest()[:24] if facts else ""

    def get(self, host_id: str) -> ReplicaEntry:
        """Return the entry of ``host_id``, which is blank if the host ID is unknown."""
        return self.entries.get(host_id) or ReplicaEntry(host_id)

    def merge(self, updates: Iterable[ReplicaEntry]) -> ReplicaList:
        """Return the list with ``updates`` merged in, or this very object if they change nothing."""
        entries = dict(self.entries)
        for update in updates:
            current = entries.get(update.host_id, update)
            if update is current or update != current:
                run = max((current.generation, current.endpoint), (update.generation, update.endpoint))
                retired_generation = max(current.retired_generation, update.retired_generation)
                entries[update.host_id] = ReplicaEntry(update.host_id, *run, retired_generation)
        if len(entries) > RETIRED_REPLICAS_MAX:
            retired = sorted((entry.retired_generation, key) for key, entry in entries.items() if not entry.is_active)
            for _, host_id in retired[:-RETIRED_REPLICAS_MAX]:
                del entries[host_id]
        return self if entries == self.entries else ReplicaList(entries)

    def retire_predecessors(self, seat: Seat) -> ReplicaList:
        """Return the list in which the nodes that last ran at the endpoint of ``seat``, and before it, are retired."""
        predecessors = [
            entry._replace(retired_generation=entry.generation)
            for entry in self.active
            if entry.endpoint == seat.endpoint and entry.generation < seat.generation and entry.host_id != seat.host_id
        ]
        return self.merge(predecessors) if predecessors else self
