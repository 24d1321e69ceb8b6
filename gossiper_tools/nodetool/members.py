"""Interprets the gossip state of each endpoint as a cluster member, for ``status``, ``info`` and other commands."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from gossiper_tools.nodetool.render import LIVENESS_LABELS, address_sort_key, get_enum_name
lazy from antientropy.v1.admin_pb2 import DescribeReplicaResponse
lazy from gossiper.v1 import admin_pb2

if TYPE_CHECKING:  # A dataclass would load the module behind a lazy name.
    from antientropy.sharding.v1.admin_pb2 import DescribeRingResponse, RingMember
    from gossiper.v1.admin_pb2 import EndpointView, GetClusterViewResponse

_STATE_LABELS: Final = {
    "NORMAL": ("N", "normal"),
    "shutdown": ("N", "normal"),
    "LEAVING": ("L", "leaving"),
    "BOOT": ("J", "joining"),
}
#: The statuses of former members, which gossip remembers for a limited time.
_DEPARTED_STATUSES: Final = frozenset({"LEFT", "removed"})
#: The gossip key that every sharded node publishes from its first message on.
_ROSTER_DIGEST_KEY: Final = "kvstore.roster"
#: The prefix of the gossip keys by which a member serves a store of its application. A value is ``keyspace,store``.
_REPLICA_KEY_PREFIX: Final = "REPLICA_"
#: The prefix of the gossip keys that show whether such a store is filled. Both keys of a keyspace have the same suffix.
_MARK_KEY_PREFIX: Final = "FILLED_"
#: The gossip key of the latest pause or resume that a member knows. A value is its time, and 1 for a pause.
_PAUSE_KEY: Final = "antientropy.pause"
_PAUSE_PATTERN: Final = re.compile(r"([0-9]{1,18}),([01])")


@dataclass(frozen=True, slots=True)
class Member:
    """An endpoint from a cluster view, with its application states parsed for display."""

    view: EndpointView
    values: Mapping[str, str]
    ring_member: RingMember | None = None
    """The member's entry in the ring of a sharded cluster, if it has one."""
    is_newcomer: bool = False
    """This is True for a sharded node that the ring does not list yet."""

    @classmethod
    def from_view(cls, view: EndpointView) -> Member:
        """Create a member from the view of its endpoint."""
        return cls(view, {state.key: state.value for state in view.states})

    @property
    def endpoint(self) -> str:
        """The canonical ``host:port`` of the member."""
        return self.view.endpoint

    @property
    def status(self) -> str:
        """The first field of the STATUS state, or an empty string if it is not known yet."""
        return self.values.get("STATUS", "").partition(",")[0]

    @property
    def liveness(self) -> tuple[str, str]:
        """The liveness as a letter and a word: up, down, suspect, or unknown for an unconfirmed endpoint."""
        if self.status == "shutdown":  # The announcement counts, whatever the failure detector reports.
            return "D", "down"
        return LIVENESS_LABELS.get(self.view.liveness, ("?", "unknown"))

    @property
    def state(self) -> tuple[str, str]:
        """The state as a letter and a word: normal, leaving, joining, moving, or unknown if STATUS is missing."""
        state = None if self.ring_member is None else get_enum_name(self.ring_member, "state")
        if state is not None and state != "unknown":
            return state[0].upper(), state
        # A replaced node that was started again and rejected is not in the ring either, but it will never join.
        is_joining = self.is_newcomer and self.alive
        return _STATE_LABELS.get("BOOT" if is_joining else self.status, ("?", "unknown"))

    @property
    def alive(self) -> bool:
        """Whether the member is up or merely suspected."""
        return self.liveness[1] in {"up", "suspect"}

    @property
    def load_bytes(self) -> float | None:
        """The LOAD state in bytes, or None if it is missing or invalid."""
        try:
            load = float(self.values["LOAD"])
        except KeyError, ValueError:
            return None
        return load if 0 <= load < float("inf") else None

    @property
    def datacenter(self) -> str:
        """The member's data center according to gossip or else the ring, or Cassandra's placeholder."""
        return self.values.get("DC", "UNKNOWN_DC" if self.ring_member is None else self.ring_member.datacenter)

    @property
    def rack(self) -> str:
        """The member's rack according to gossip or else the ring, or Cassandra's placeholder."""
        return self.values.get("RACK", "UNKNOWN_RACK" if self.ring_member is None else self.ring_member.rack)

    @property
    def host_id(self) -> str | None:
        """The member's host ID, or None if it has not published one."""
        return self.values.get("HOST_ID")

    @property
    def is_sharded(self) -> bool:
        """Whether the member keeps rows of a sharded store."""
        return self.ring_member is not None or _ROSTER_DIGEST_KEY in self.values

    @property
    def has_placement(self) -> bool:
        """Whether the member has a repair service with a placement, and hands off its rows before it leaves."""
        return "PLACEMENT" in self.values

    @property
    def has_replicator(self) -> bool:
        """Whether the member serves the store of a ``Replicator``."""
        return any(key.startswith(_REPLICA_KEY_PREFIX) for key in self.values)

    @property
    def stores(self) -> dict[str, str]:
        """The name of the store that the member serves, by keyspace. Stores without a name are omitted."""
        offers = [value.partition(",") for key, value in self.values.items() if key.startswith(_REPLICA_KEY_PREFIX)]
        return {keyspace: store for keyspace, _, store in offers if store}

    @property
    def serving(self) -> bool:
        """Whether the member can serve requests, which is assumed after BOOT unless it reports otherwise."""
        return self.status != "BOOT" and self.values.get("HEALTH", "serving").partition(",")[0] == "serving"

    @property
    def health_reason(self) -> str | None:
        """The reason why the member cannot serve requests, or None if it is serving or gave no reason."""
        if self.serving:
            return None
        reason = self.values.get("HEALTH", "").partition(",")[2]
        return reason or ("its status is BOOT" if self.status == "BOOT" else None)


def is_repair_paused(members: Sequence[Member]) -> bool:
    """Return True if the latest command that any of ``members`` knows is a pause of the automatic repairs."""
    matches = (_PAUSE_PATTERN.fullmatch(member.values.get(_PAUSE_KEY, "")) for member in members)
    _, is_paused = max(((int(match[1]), match[2] == "1") for match in matches if match), default=(0, False))
    return is_paused


def list_members(view: GetClusterViewResponse, ring: DescribeRingResponse | None = None) -> list[Member]:
    """Return the current members of the cluster, sorted by address. Endpoints that have left are excluded.

    A member of ``ring`` that gossip has forgotten is included as down, because it still owns partitions.
    """
    entries = {} if ring is None else {(entry.endpoint, entry.host_id): entry for entry in ring.members}
    members = []
    for member in map(Member.from_view, view.endpoints):
        key = (member.endpoint, member.host_id or "")
        if member.status not in _DEPARTED_STATUSES:
            is_newcomer = ring is not None and key not in entries and member.is_sharded
            members.append(replace(member, ring_member=entries.pop(key, None), is_newcomer=is_newcomer))
        elif key in entries and not (entries[key].owned_count or entries[key].outgoing_count):
            # The roster drops it a round later. Until then, a finished decommission would look like a failed node.
            del entries[key]
    # Gossip may know nothing about a member but its address.
    unmatched_endpoints = {endpoint for endpoint, _host_id in entries}
    members = [member for member in members if member.host_id or member.endpoint not in unmatched_endpoints]
    members += map(_build_forgotten_member, entries.values())
    return sorted(members, key=lambda member: address_sort_key(member.endpoint))


def list_filling_stores(members: Sequence[Member]) -> list[tuple[str, str]]:
    """Return the keyspace and the name, or else the endpoint, of each running store that is not filled yet."""
    marks: dict[tuple[str, str], set[str | None]] = {}
    for member in members:
        for key, value in member.values.items():
            if member.alive and key.startswith(_REPLICA_KEY_PREFIX):
                keyspace, _, name = value.partition(",")
                mark = member.values.get(_MARK_KEY_PREFIX + key.removeprefix(_REPLICA_KEY_PREFIX))
                marks.setdefault((keyspace, name or member.endpoint), set()).add(mark)
    return sorted(store for store, found in marks.items() if "filling" in found and "filled" not in found)


def _build_forgotten_member(entry: RingMember) -> Member:
    liveness = admin_pb2.LIVENESS_ALIVE if entry.alive else admin_pb2.LIVENESS_DOWN
    view = admin_pb2.EndpointView(endpoint=entry.endpoint, liveness=liveness, evidence_age_seconds=-1)
    return Member(view, {"HOST_ID": entry.host_id}, entry)


def compute_ownership(replica: DescribeReplicaResponse, view: GetClusterViewResponse) -> dict[str, float]:
    """Return the fraction of all tokens that each endpoint of an unsharded cluster holds, as far as that is known.

    A node knows the shares of the others only if it knows the replicas of every token, and if repair and gossip use the
    same addresses.
    """
    if view.local_endpoint not in replica.held_ratios:
        return {view.local_endpoint: replica.held_ratio}
    return {endpoint.endpoint: replica.held_ratios.get(endpoint.endpoint, 0.0) for endpoint in view.endpoints}
