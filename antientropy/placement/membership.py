"""The membership of an application that places the 256 partitions with a function of its own.

Nothing makes the nodes agree on that function's results. A node may also have *stray* rows, in partitions that it does
not own. These rules hold:

1. A repair covers all partitions, or the tokens that it names, from any node. With ``primary_only``, it covers the
   partitions of which this node is the primary, and those in which it has stray rows.
2. Rows move only toward owners. Every participant sends its stray rows. Three nodes that join together and take over a
   partition would otherwise complete while empty.
3. A range is not repaired with a participant that names other owners, and a change of owners is a fault. "Completed"
   would otherwise describe a ring that is not in use.

:mod:`antientropy.placement.drops` has the rules for dropping stray rows.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace

import numpy as np

from antientropy.core.modes import RepairMode
from antientropy.core.tokens import PARTITION_RANGES, PARTITION_SHIFT, PARTITIONS, TokenRange, overlapping_partitions
from antientropy.errors import PlacementError
from antientropy.limits import REPLICAS_MAX
from antientropy.repair.membership import Membership, Nodes, ReplicatedRange, filter_peers, is_endpoint, select_ranges
from antientropy.repair.models import RepairOptions, SelectedRange
from antientropy.repair.rpc.codec import hash_replicas
from antientropy.v1.repair_pb2 import ValidateResponse

PlacementFunction = Callable[[int], Sequence[str]]


class Placement(Membership):
    """Asks ``function`` for the owners of a partition, and ``nodes`` for the rest. It raises ``PlacementError``."""

    empty_scope = "and on the owners of any stray rows"
    no_primary_reason = f"{Membership.no_primary_reason}, and has no stray rows"
    force_notes = ("force skips only the nodes that gossip shows as down; select hosts to omit other nodes",)

    def __init__(self, function: PlacementFunction, nodes: Nodes, list_members: Callable[[], set[str]] = set) -> None:
        self._function, self._nodes, self._list_members = function, nodes, list_members
        self.keeps_stray_rows = False
        """Whether repairs only check that the owners have this node's stray rows, because its leave may yet fail."""

    @property
    def local_endpoint(self) -> str:
        """The ``host:port`` by which the placement names this node."""
        return self._nodes.local_endpoint

    def is_alive(self, endpoint: str) -> bool:
        """Return True unless the node at ``endpoint`` is known to be down."""
        return self._nodes.is_alive(endpoint)

    def datacenter(self, endpoint: str) -> str:
        """Return the data center of the node at ``endpoint``, or an empty string if it is unknown."""
        return self._nodes.datacenter(endpoint)

    def ranges(self, keyspace: str) -> list[ReplicatedRange]:
        """Return the partitions that this node owns."""
        local_endpoint = self.local_endpoint
        return [part for part in self.list_known_ranges(keyspace) if local_endpoint in part.replicas]

    def list_known_ranges(self, keyspace: str) -> list[ReplicatedRange]:  # noqa: ARG002 - all have the same owners
        """Return all partitions."""
        return [self._place(partition) for partition in range(PARTITIONS)]

    def find_replicas(self, keyspace: str, token: int) -> tuple[str, ...]:  # noqa: ARG002 - as above
        """Return the owners of a token."""
        return self._place(token >> PARTITION_SHIFT).replicas

    def list_members(self) -> set[str]:
        """Return the live members that may have a placement. Without gossip, none is known."""
        return self._list_members()

    def select(self, keyspace: str, options: RepairOptions) -> list[SelectedRange]:
        """Return the requested ranges, without those that are added for stray rows, which only a scan shows."""
        is_local = options.primary_only or options.mode is RepairMode.PULL
        selected = super().select(keyspace, options) if not is_local or self.ranges(keyspace) else []
        if not selected and (options.peers or options.datacenters):  # A misspelled filter would skip all stray rows.
            super().select(keyspace, RepairOptions(peers=options.peers, datacenters=options.datacenters))
        return selected

    def select_strays(self, keyspace: str, options: RepairOptions, partitions: Collection[int]) -> list[SelectedRange]:
        """Select those of ``partitions`` that this node does not own, as far as ``options`` includes their tokens."""
        ring = [
            part
            for part in map(self._place, sorted(partitions))
            if self.local_endpoint not in part.replicas
            and any(map(part.token_range.intersection, options.token_ranges or [TokenRange.full()]))
        ]
        # select() has checked the filters, which may name none of these owners.
        ranges = select_ranges(keyspace, RepairOptions(token_ranges=options.token_ranges), self, ring) if ring else []
        return [replace(part, peers=tuple(filter_peers(part.peers, options, self))) for part in ranges]

    def describe_change(self, keyspace: str, selection: SelectedRange) -> str:  # noqa: ARG002 - as above
        """Return a fault if the function names other owners than at the selection, or else an empty string."""
        if any(part.replicas != selection.replicas for part in self._place_range(selection.token_range)):
            return "the owners have changed during the repair; run the repair again"
        return ""

    def hash_agreed_replicas(self, selection: SelectedRange, **_: bool) -> int:
        """Return the hash of the owners even if some are absent, because rows move only toward owners."""
        return hash_replicas(selection.replicas)

    def find_objections(
        self,
        keyspace: str,  # noqa: ARG002 - as above
        coordinator: str,  # noqa: ARG002 - neither node needs to be an owner
        replicas_hashes: dict[TokenRange, int],
    ) -> dict[TokenRange, ValidateResponse.Outcome.ValueType]:
        """Dispute each range for which this node names other owners than the coordinator does."""
        return {
            token_range: ValidateResponse.OUTCOME_DISPUTED
            for token_range, replicas_hash in replicas_hashes.items()
            if any(hash_replicas(part.replicas) != replicas_hash for part in self._place_range(token_range))
        }

    def accepts_session(self, keyspace: str, ranges: Iterable[TokenRange], endpoint: str = "") -> bool:  # noqa: ARG002
        """Return True, because the owners were agreed on before, and a node that is not one of them only sends."""
        return True

    def _place_range(self, token_range: TokenRange) -> list[ReplicatedRange]:
        return list(map(self._place, np.flatnonzero(overlapping_partitions(token_range)).tolist()))

    def _place(self, partition: int) -> ReplicatedRange:
        try:
            owners: object = self._function(partition)
        except Exception as error:
            raise PlacementError(f"placement({partition}) raised {error!r:.300}") from error
        # A set would name the owners too, but each process would take another one for the primary.
        if not (
            isinstance(owners, list | tuple)
            and all(map(is_endpoint, owners))
            and 0 < len(set(owners)) == len(owners) <= REPLICAS_MAX
        ):
            expected = f"a list of 1 to {REPLICAS_MAX} different 'host:port' strings"
            raise PlacementError(f"placement({partition}) must return {expected}, got {owners!r:.300}")
        return ReplicatedRange(PARTITION_RANGES[partition], tuple(sorted(owners)), owners[0], ranking=tuple(owners))
