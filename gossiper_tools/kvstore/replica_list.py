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
_ENDPOINT_LENGTH_MAX: Final = 261
_ENDPOINT: Final = re.compile(rf"[!-~]{{0,{_ENDPOINT_LENGTH_MAX}}}")
#: The prefix of an endpoint that another node has taken. It is the highest character, so it prevails in a merge.
_DISPLACED_PREFIX: Final = "~"


class ReplicaEntry(NamedTuple):
    """The facts about one host ID."""

    host_id: str
    generation: int = 0
    """The generation of the node's latest known run."""
    endpoint: str = ""
    """The endpoint of that run, with a prefix if another node has taken it without replacing this one."""
    retired_generation: int = 0
    """The generation up to which the runs of this host ID are retired, or 0."""

    @property
    def is_active(self) -> bool:
        """Whether the node counts toward majorities."""
        return self.generation > self.retired_generation

    @property
    def last_endpoint(self) -> str:
        """The endpoint of the latest known run, even if another node has taken it."""
        return self.endpoint.removeprefix(_DISPLACED_PREFIX)

    @property
    def is_valid(self) -> bool:
        """Whether the host ID and the endpoint are short and printable."""
        return bool(_HOST_ID.fullmatch(self.host_id) and _ENDPOINT.fullmatch(self.endpoint))


class Seat(NamedTuple):
    """The place and time at which the local node became a replica. The endpoint is empty if it replaces nobody."""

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
        """A hash of the replicas, retirements and displacements. A restart or an unused address does not alter it."""
        return _hash_facts(
            (entry.host_id, entry.is_active, entry.retired_generation, entry.endpoint != entry.last_endpoint)
            for entry in self.entries.values()
        )

    @cached_property
    def retirement_digest(self) -> str:
        """A hash of the retired nodes, or an empty string if there are none."""
        return _hash_facts(
            (entry.host_id, entry.retired_generation) for entry in self.entries.values() if not entry.is_active
        )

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

    def take_endpoint(self, seat: Seat, run: Seat) -> ReplicaList:
        """Return the list with the effects of the local node on the earlier holders of its endpoints.

        The last node before ``seat`` at that endpoint is retired. The other nodes that last ran at the endpoint of
        ``run`` stay listed, but are marked as displaced, so that no later node at that endpoint replaces them.
        """
        updates = [
            entry._replace(endpoint=f"{_DISPLACED_PREFIX}{entry.endpoint}"[:_ENDPOINT_LENGTH_MAX])
            for entry in self._list_earlier_holders(run)
            if entry.is_active
        ]
        last = max(self._list_earlier_holders(seat), key=lambda entry: entry.generation, default=None)
        if last is not None and last.is_active:
            updates = [entry for entry in updates if entry.host_id != last.host_id]
            updates.append(last._replace(retired_generation=last.generation))
        return self.merge(updates) if updates else self

    def _list_earlier_holders(self, seat: Seat) -> list[ReplicaEntry]:
        return [
            entry
            for entry in self.entries.values()
            if entry.endpoint == seat.endpoint and entry.generation < seat.generation and entry.host_id != seat.host_id
        ]


def _hash_facts(facts: Iterable[tuple[str | int, ...]]) -> str:
    """Return a hash that does not depend on the order of ``facts``, or an empty string if there are none."""
    ordered = sorted(facts)
    return hashlib.sha256(repr(ordered).encode()).hexdigest()[:24] if ordered else ""
