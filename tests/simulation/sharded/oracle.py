"""The ground truth of a sharded run, which checks every change to a store against what the clients were promised.

The oracle sees the acknowledgements and the contents of all stores, including the saved rosters. It uses none of the
rules of handoff. Every write has a unique version, so versions stand for rows.

lost_row
    An acknowledged row, or a newer one, is on a holder until an operator or a fault destroys its last copy.
dropped_too_early
    A member releases a partition only when every owner has received its rows.
incomplete_partition
    A partition that becomes COMPLETE has every row that was acknowledged before it enrolled, or a newer one.
holder_omitted
    A repair that counts as full includes every store that has held the partition since the repair started.
resurrected_row
    Once a tombstone has been purged, no holder has or accepts an older row for its key.
healthy_replica_stale
    A replica is rejected as stale only if it was restored from a backup or belonged to a second cluster.
unequal_after_repair
    After a repair that reports "completed", each replica has received what any of them had when it started.
member_forgotten
    A member is removed only by an operator, or after it has handed everything off.
removed_member_accepted
    A member that has saved a removal never lists the removed store again.

The limitations in :mod:`antientropy.core.roster` and :mod:`antientropy.core.tombstones` make a partition *exposed*: all
of its holders were lost, or all that a new holder had to enroll with. Only ``incomplete_partition``,
``holder_omitted``, ``resurrected_row`` and ``healthy_replica_stale`` are waived for such a partition.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from antientropy.cluster.codec import decode_roster
from antientropy.core.placement import PARTITIONS, partition_of
from antientropy.core.roster import PartitionState, Roster
from antientropy.core.rows import Row
from antientropy.stores.memory import MemoryRowStore
from antientropy.v1 import repair_pb2 as pb
from tests.simulation.violation import Report, Violation

_HOLDING: Final = (PartitionState.FILLING, PartitionState.COMPLETE, PartitionState.DRAINING)
#: The number of lost holders that it takes to leave a new one unknown, if the partition had that many.
_LOSSES_TO_EXPOSE: Final = 2


@dataclass(eq=False)
class Disk:
    """One store, from its creation or restoration until it is lost."""

    name: str
    host_id: str
    store: MemoryRowStore = field(default_factory=MemoryRowStore)
    roster: pb.Roster = field(default_factory=pb.Roster)
    """The saved roster."""
    entry: pb.Roster.Member | None = None
    """The member's own entry in the saved roster, or None until a node has run with this store."""
    first_generation: int = 0
    endpoints: set[str] = field(default_factory=set)
    """The addresses at which nodes have run with this store."""
    states: bytes = bytes(PARTITIONS)
    is_lost: bool = False
    """True if the store was wiped, overwritten or removed from the cluster. A removed one may still be in use."""
    may_be_stale: bool = False
    """True if the store comes from a backup or from a second cluster."""
    is_unknown: bool = False
    """True if such a store has yet to announce its partitions to all members."""
    is_stale: bool = False
    received: dict[bytes, int] = field(default_factory=dict)
    """The highest version that the store has ever had for each key."""
    promised: dict[bytes, int] = field(default_factory=dict)
    """The highest acknowledged version of each key at the time when its partition enrolled."""
    draining: dict[bytes, int] = field(default_factory=dict)
    """The version of each key at the time when its partition started to drain."""
    tenures: Counter[int] = field(default_factory=Counter)
    """The number of times that the store has started to hold each partition."""
    removed_disks: list[Disk] = field(default_factory=list)
    """The stores whose removal this member has saved."""
    sponsors: dict[int, list[Disk]] = field(default_factory=dict)
    """The holders that the member knew when it enrolled, for each partition that has not been complete since."""

    @property
    def is_trusted(self) -> bool:
        """True if the cluster is responsible for the rows in this store."""
        return not (self.is_lost or self.is_unknown)

    def is_holding(self, partition: int) -> bool:
        """Return True if the saved roster says that the store may have rows of ``partition``."""
        return self.states[partition] in _HOLDING

    def get_version(self, key: bytes) -> int:
        """Return the version of the stored row or tombstone, or 0."""
        row = self.store.get(key)
        return 0 if row is None else row.version


class Oracle:
    """Records the writes to ``keys``, and reports each change to a store that breaks a promise."""

    def __init__(self, keys: Iterable[bytes], report: Report, log: Callable[[str], None], counts: Counter[str]) -> None:
        self.partitions: Final = {key: partition_of(key) for key in keys}
        self.disks: list[Disk] = []
        self.removable: set[str] = set()
        """The host IDs that an operator has tried to remove or replace."""
        self.listeners: list[Callable[[Disk, int, PartitionState], None]] = []
        """The callbacks for each saved transition of a partition that has keys."""
        self._keys: dict[int, list[bytes]] = {}
        for key, partition in self.partitions.items():
            self._keys.setdefault(partition, []).append(key)
        self._report, self._log, self._counts = report, log, counts
        self._issued: dict[bytes, dict[int, Row]] = {key: {} for key in self.partitions}
        self._acknowledged: dict[bytes, set[int]] = {key: set() for key in self.partitions}
        self._stored_tombstones: dict[bytes, set[int]] = {key: set() for key in self.partitions}
        self._purged = dict.fromkeys(self.partitions, 0)
        """The version of the newest tombstone of each key that a trusted store has purged."""
        self._purge_watermarks = dict.fromkeys(self._keys, 0)
        self._exposed: set[int] = set()
        self._is_created = False

    def _fail(self, invariant: str, detail: str) -> None:
        self._report(Violation(invariant, detail))

    def _describe(self, key: bytes, version: int) -> str:
        return f"{key.decode()} (partition {self.partitions[key]}) version {version}"

    def _find_holders(self, partition: int) -> list[Disk]:
        return [disk for disk in self.disks if disk.is_trusted and disk.is_holding(partition)]

    def _is_expired(self, key: bytes, version: int) -> bool:
        """Return True if a tombstone that is at least as new as ``version`` may have been purged."""
        watermark = self._purge_watermarks[self.partitions[key]]
        return any(version <= tombstone < watermark for tombstone in self._stored_tombstones[key])

    def _covers(self, key: bytes, version: int, required_version: int) -> bool:
        return version >= required_version or self._is_expired(key, required_version)

    # -- clients -----------------------------------------------------------------------------------------------------

    def issue(self, key: bytes, version: int, *, deleted: bool) -> Row:
        """Return a new row with the lowest unused version from ``version`` on."""
        version = next(candidate for candidate in count(version) if candidate not in self._issued[key])
        row = self._issued[key][version] = Row(key, version, b"" if deleted else b"%d" % version, deleted)
        return row

    def acknowledge(self, disk: Disk, row: Row) -> None:
        """Record that the node on ``disk`` has accepted ``row``."""
        if disk.is_trusted:
            self._acknowledged[row.key].add(row.version)

    # -- changes to a store ------------------------------------------------------------------------------------------

    def record_stored(self, disk: Disk, row: Row) -> None:
        """Check a row that has just been stored."""
        key = row.key
        disk.received[key] = max(row.version, disk.received.get(key, 0))
        if row.deleted:
            self._stored_tombstones[key].add(row.version)
        if self._issued[key].get(row.version) != row:
            self._fail("invented_row", f"{disk.name} stored {row}, which no client wrote")
        if disk.is_trusted:
            self._check_not_resurrected(disk, key)

    def _check_not_resurrected(self, disk: Disk, key: bytes) -> None:
        row = disk.store.get(key)
        if row and not row.deleted and row.version < self._purged[key] and self.partitions[key] not in self._exposed:
            detail = f"{disk.name} has {self._describe(key, row.version)}, but tombstone {self._purged[key]} is purged"
            self._fail("resurrected_row", detail)

    def record_purge(self, disk: Disk, watermarks: Sequence[int], tombstones: Iterable[Row]) -> None:
        """Check that the ``tombstones`` that were just purged had nothing left to shadow."""
        for partition, watermark in self._purge_watermarks.items():
            self._purge_watermarks[partition] = max(watermark, int(watermarks[partition]))
        for row in tombstones:
            self._counts["tombstones purged"] += 1
            if disk.is_trusted:
                self._purged[row.key] = max(row.version, self._purged[row.key])
                for holder in self._find_holders(self.partitions[row.key]):
                    if not holder.may_be_stale:
                        self._check_not_resurrected(holder, row.key)

    def record_drop(self, disk: Disk, rows: Iterable[Row]) -> None:
        """Check that the ``rows`` that were just dropped belong to released partitions."""
        for row in rows:
            self._counts["rows dropped"] += 1
            if disk.is_holding(self.partitions[row.key]):
                self._fail("lost_row", f"{disk.name} dropped {self._describe(row.key, row.version)}, which it holds")

    def record_stale(self, disk: Disk, partitions: Iterable[int]) -> None:
        """Check that ``disk`` deserves to be rejected as stale."""
        self._counts["stale replicas"] += not disk.is_stale
        disk.is_stale = True
        if not (disk.is_lost or disk.may_be_stale) and (healthy := set(partitions) - self._exposed):
            self._fail("healthy_replica_stale", f"{disk.name} is rejected as stale in partitions {sorted(healthy)}")

    def record_roster(self, disk: Disk, data: bytes) -> None:
        """Check the removals and the transitions in a roster that has just been saved."""
        previous_roster, previous_entry = disk.roster, disk.entry
        disk.roster = pb.Roster.FromString(data)
        disk.entry = entry = next(member for member in disk.roster.members if member.host_id == disk.host_id)
        disk.first_generation = disk.first_generation or entry.generation
        disk.endpoints.add(entry.endpoint)
        if disk.roster.removed != previous_roster.removed:
            self._record_removals(disk)
        if previous_entry is None or entry.partitions != previous_entry.partitions:
            roster = decode_roster(disk.roster)
            previous_states, disk.states = disk.states, roster.members[disk.host_id].partitions
            if (
                not any(previous_states)
                and set(disk.states) == {PartitionState.COMPLETE}
                and not previous_roster.created_at
            ):
                self._log(f"{disk.name} created a cluster")
                disk.may_be_stale = disk.is_unknown = self._is_created
                self._is_created = True
            for partition in self._keys:
                if previous_states[partition] != disk.states[partition]:
                    self._record_transition(disk, roster, partition, previous_states[partition])
        for removed in disk.removed_disks:
            # A store that has handed everything off may join again, as a new member.
            is_same_member = removed.entry is not None and removed.entry.joined <= disk.roster.removed.get(
                removed.host_id, 0
            )
            if removed is not disk and is_same_member and any(removed.states) and removed.entry in disk.roster.members:
                self._fail("removed_member_accepted", f"{disk.name} has accepted {removed.name} again")
        for stranger in self.disks:
            if stranger.is_unknown and self._is_known(stranger):
                stranger.is_unknown = False

    def _is_known(self, stranger: Disk) -> bool:
        return stranger.entry is not None and all(
            stranger.entry in disk.roster.members for disk in self.disks if disk.entry is not None and not disk.is_lost
        )

    def _record_removals(self, observer: Disk) -> None:
        for disk in self.disks:
            if disk.entry is None or observer.roster.removed.get(disk.host_id, -1) < disk.entry.joined:
                continue
            observer.removed_disks.append(disk)
            if disk.is_lost:
                continue
            if disk.host_id not in self.removable and (any(disk.states) or not disk.entry.is_leaving):
                self._fail("member_forgotten", f"{observer.name} removed {disk.name}, which no operator asked for")
            self.lose(disk)

    def _record_transition(self, disk: Disk, roster: Roster, partition: int, previous_state: int) -> None:
        state, keys = PartitionState(disk.states[partition]), self._keys[partition]
        self._log(f"{disk.name}: partition {partition} is {state.name}")
        for listener in self.listeners:
            listener(disk, partition, state)
        if state in _HOLDING and previous_state not in _HOLDING:
            disk.promised |= {key: max(self._acknowledged[key], default=0) for key in keys}
            disk.tenures[partition] += 1
        if state == PartitionState.FILLING and previous_state not in _HOLDING:
            holders = [member for member in roster.members.values() if member.partitions[partition] in _HOLDING]
            disk.sponsors[partition] = [
                self._find_disk(member.host_id, member.generation)
                for member in holders
                if member.host_id != disk.host_id
            ]
            self._update_exposure()
        elif state == PartitionState.DRAINING:
            disk.draining |= {key: disk.get_version(key) for key in keys}
        elif state == PartitionState.COMPLETE:
            disk.sponsors.pop(partition, None)
            if disk.is_trusted and partition not in self._exposed:
                self._check_complete(disk, keys)
        elif state == PartitionState.NONE and previous_state in _HOLDING:
            disk.sponsors.pop(partition, None)
            if disk.is_trusted:
                self._check_release(disk, roster.owners[partition], keys)

    def _find_disk(self, host_id: str, generation: int) -> Disk:
        disks = [disk for disk in self.disks if disk.host_id == host_id]
        return next((disk for disk in reversed(disks) if 0 < disk.first_generation <= generation), disks[0])

    def _check_complete(self, disk: Disk, keys: Iterable[bytes]) -> None:
        for key in keys:
            version = max((old for old in self._acknowledged[key] if old <= disk.promised.get(key, 0)), default=0)
            if not self._covers(key, disk.get_version(key), version):
                self._fail("incomplete_partition", f"{disk.name} is complete without {self._describe(key, version)}")

    def _check_release(self, disk: Disk, owners: Sequence[str], keys: Iterable[bytes]) -> None:
        self._counts["partitions released"] += 1
        for key in keys:
            version = disk.draining.pop(key, None)
            version = disk.get_version(key) if version is None else version
            for owner in owners:
                received = max(other.received.get(key, 0) for other in self.disks if other.host_id == owner)
                if not self._covers(key, received, version):
                    detail = f"{disk.name} released {self._describe(key, version)}, which {owner} never received"
                    self._fail("dropped_too_early", detail)
            missing = {version for version in self._find_missing(key) if not self._is_expired(key, version)}
            # A member cannot know that an owner has just been lost, which is no worse than losing it a moment later.
            lost = [other for other in self.disks if not other.is_trusted and other.host_id in owners]
            if missing and max(missing) > max((other.received.get(key, 0) for other in lost), default=0):
                self._fail("lost_row", f"{disk.name} released the last copy of {self._describe(key, max(missing))}")
            self._acknowledged[key] -= missing
        self._update_exposure()

    def _find_missing(self, key: bytes) -> set[int]:
        newest = max((disk.get_version(key) for disk in self._find_holders(self.partitions[key])), default=0)
        return {version for version in self._acknowledged[key] if version > newest}

    # -- losses ------------------------------------------------------------------------------------------------------

    def lose(self, disk: Disk) -> None:
        """Record that the cluster has lost ``disk``, and with it the rows of which it had the last copy."""
        if disk.is_lost:
            return
        self._log(f"{disk.name} is lost")
        disk.is_lost = True
        for key, partition in self.partitions.items():
            if disk.is_holding(partition):
                self._acknowledged[key] -= self._find_missing(key)
        self._update_exposure()

    def record_restore(self, disk: Disk) -> None:
        """Record that ``disk`` is a backup, whose partitions the other members may no longer list."""
        disk.may_be_stale = disk.is_unknown = True
        roster = decode_roster(disk.roster)
        disk.states = roster.members[disk.host_id].partitions
        disk.received = {key: disk.get_version(key) for key in self.partitions}
        # A backup that lists no other holder repairs by itself, so one store serves two different sets of replicas.
        self._expose(
            partition for partition in self._keys if roster.find_members(partition, _HOLDING) == [disk.host_id]
        )

    def _update_exposure(self) -> None:
        if self._is_created:
            self._expose(partition for partition in self._keys if not self._find_holders(partition))
        for disk in self.disks:
            self._expose(
                partition
                for partition, sponsors in disk.sponsors.items()
                if sum(not sponsor.is_trusted for sponsor in sponsors) >= min(_LOSSES_TO_EXPOSE, len(sponsors))
                and not disk.is_lost
            )

    def _expose(self, partitions: Iterable[int]) -> None:
        for partition in sorted(set(partitions) - self._exposed):
            self._log(f"partition {partition} is exposed")
            self._counts["partitions exposed"] += 1
            self._exposed.add(partition)

    # -- repairs and the final state ---------------------------------------------------------------------------------

    def list_tenures(self) -> set[tuple[int, Disk, int]]:
        """Return each partition that has keys with each of its holders, and the number of that holder's tenure."""
        return {(index, disk, disk.tenures[index]) for index in self._keys for disk in self._find_holders(index)}

    def check_full_repair(
        self, partitions: Container[int], replicas: Sequence[str], tenures: set[tuple[int, Disk, int]]
    ) -> None:
        """Check that the endpoints in ``replicas`` include the holders whose ``tenures`` have lasted a whole repair."""
        omitted = [
            f"{disk.name}, which holds partition {index}"
            for index, disk, _ in tenures & self.list_tenures()
            if index in partitions and index not in self._exposed and disk.endpoints.isdisjoint(replicas)
        ]
        if omitted:
            self._fail("holder_omitted", f"a repair of {', '.join(replicas)} counts as full without {min(omitted)}")

    def check_repaired(self, key: bytes, versions: Mapping[Disk, int], coordinator: str) -> None:
        """Check that all replicas have the newest of the ``versions`` that they had when a completed repair started."""
        version = max((version for disk, version in versions.items() if not disk.is_lost), default=0)
        for disk in versions:
            if not (disk.is_lost or self._covers(key, disk.received.get(key, 0), version)):
                detail = f"a repair on {coordinator} completed, but {disk.name} lacks {self._describe(key, version)}"
                self._fail("unequal_after_repair", detail)

    def check_final_row(self, key: bytes, owners: Sequence[Disk], members: Iterable[Disk]) -> None:
        """Check that the newest row for ``key`` is on its ``owners``, and on none of the other ``members``."""
        version = max(disk.get_version(key) for disk in owners)
        for disk in members:
            if disk.get_version(key) != (version if disk in owners else 0):
                role = "an owner" if disk in owners else "not an owner"
                detail = f"{disk.name} is {role} of {self._describe(key, version)}, and has {disk.get_version(key)}"
                self._fail("misplaced_row", detail)
        self._check_not_resurrected(owners[0], key)
        required = max(self._acknowledged[key], default=0)
        if version < required and not self._is_expired(key, required):
            invariant = "resurrected_row" if self._issued[key][required].deleted else "lost_row"
            if version or invariant == "lost_row":
                self._fail(
                    invariant, f"{self._describe(key, required)} was acknowledged, but the owners have {version}"
                )


def generate_keys(partitions: Iterable[int], keys_per_partition: int) -> Iterator[bytes]:
    """Yield ``keys_per_partition`` keys in each of ``partitions``."""
    remaining = Counter(dict.fromkeys(partitions, keys_per_partition))
    for key in (b"key%d" % number for number in count()):
        if remaining[partition := partition_of(key)]:
            remaining[partition] -= 1
            yield key
            if not remaining.total():
                return
