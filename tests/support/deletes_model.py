"""A step-by-step model of replicas that write, delete, repair, purge, crash and lose their disks.

The model applies the rules in ``antientropy.core.tombstones`` to simulated stores, messages and sessions, without I/O.
Two sessions can run concurrently, over all keys or over a part of a partition, and either may be a bulk copy.
A history is a list of integers, each of which selects one of the enabled steps. Subclass :class:`Rules` to plant a bug.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

import numpy as np

from antientropy.core import tombstones
from antientropy.core.tokens import PARTITIONS, TOKEN_MAX, PartitionMask, TokenRange, overlapping_partitions
from antientropy.core.tombstones import Confirmation, RepairLedger, Versions, Watermarks

RowState = tuple[int, bool]
"""The version of a row, and whether the row is a tombstone."""
Rows = dict[str, RowState]
Step = tuple[Any, ...]
"""A method of the model, followed by its arguments."""

#: The token of each key. Two keys share a partition, and the third is in another.
TOKENS: Final = {"a": 5, "b": 9, "c": 2**63}
EVERY_PARTITION: Final = np.ones(PARTITIONS, np.bool_)
FULL: Final = TokenRange.full()
#: The ranges of sessions. The last two cut the partition that two keys share.
RANGES: Final = (FULL, TokenRange(0, 7), TokenRange(8, TOKEN_MAX))


def partition_of(key: str) -> int:
    return TOKENS[key] >> 56


class DeletedRowReturnedError(AssertionError):
    """A safety violation: a deleted or overwritten row was resurrected."""


class LiveRowLostError(AssertionError):
    """A safety violation: the latest write to a key was lost."""


class HealthyReplicaRejectedError(AssertionError):
    """A liveness violation: a replica was rejected as stale, although neither it nor its source was away."""


@dataclass
class Replica:
    """The durable and in-memory state of one simulated replica."""

    name: str
    rows: Rows = field(default_factory=dict)
    watermarks: Watermarks = field(default_factory=Watermarks)
    alive: bool = True
    was_away: bool = False
    """True if this disk, or one that may have filled it, has left the replica set or comes from a backup. Only the
    invariant checks use it."""
    ledger: RepairLedger = field(default_factory=RepairLedger)
    leases: dict[int, TokenRange] = field(default_factory=dict)
    """The range of each open session, by its number."""
    pending_purge: Versions = field(default_factory=tombstones.zero_versions)
    """The purge watermarks of a purge that has not finished yet. A crash clears them."""
    highest_versions: dict[str, int] = field(default_factory=dict)
    """The highest version of each key that this disk has ever stored. Only the invariant checks use it."""

    def put(self, key: str, row: RowState) -> None:
        if key not in self.rows or row > self.rows[key]:
            self.rows[key] = row
            self.highest_versions[key] = max(self.highest_versions.get(key, 0), row[0])


class Rules:
    """The correct behavior of replicas. A planted bug overrides one of these rules."""

    def accepts(self, replica: Replica, key: str, row: RowState) -> bool:
        """Return True if the replica accepts a write that does not come from a repair."""
        tokens, versions = np.array([TOKENS[key]], np.uint64), np.array([row[0]], np.uint64)
        return not tombstones.find_rows_below(tokens, versions, replica.watermarks.fence)[0]

    checks_replica_set = True
    """Step 1. If False, a repair that omits a replica is confirmed."""
    fence_before_snapshot = True
    """Step 1. If False, a replica reads its rows before it raises its write fence."""
    leased_ranges_are_unequal = True
    """Step 1. If False, equal replicas are confirmed although a session is still open on one of them."""
    hides_expired_tombstones = True
    """Step 1."""
    rejects_stale_replicas = True
    """The rule for stale replicas."""
    adopts_purge_before_rows = True
    """The rule for stale replicas. If False, a new replica learns of a purge only from a confirmation."""
    lowers_unconfirmed_watermark = True
    """The rule for stale replicas. If False, a new replica vouches for the rows of whoever fills it."""
    renews_empty_partitions = True
    """If False, a partition keeps its watermarks while the node does not replicate it."""
    pushes_need_their_session = True
    """Step 2."""
    confirms_all_at_once = True
    """Step 3. If False, a replica whose rows match the coordinator's records the repair immediately."""
    confirms_whole_partitions = True
    """Step 3. If False, the repair of a part of a partition confirms all of it."""
    restart_clears_ledger = True
    """Step 3. If False, a repair that a replica joined before a restart is confirmed afterward."""
    stale_replica_ignores_confirmation = True
    """Step 3. If False, a late confirmation hides that a new replica has since been filled by a stale one."""
    purges_below_earlier_repair = True
    """Step 4. If False, a confirmation permits purging below the version of its own repair."""
    purge_needs_confirmed_watermarks = True
    """Step 4. If False, the watermark of a new replica permits a purge, although it may still fall."""
    purge_waits_for_sessions = True
    """Step 4. If False, a late confirmation purges a tombstone while the row that it shadows is still arriving."""
    records_before_purge = True
    """The purge watermark."""


@dataclass
class Session:
    """The state of one simulated repair, from its validation to its confirmation, or of one bulk copy."""

    number: int
    coordinator: str
    participants: tuple[str, ...]
    as_of: int
    steps: list[tuple[str, str]]
    """The remaining steps in order, as (step name, replica name or push index)."""
    token_range: TokenRange = FULL
    pushes: list[tuple[str, str, str]] = field(default_factory=list)
    """The source, the target and the key of each push."""
    unconfirmed: set[str] = field(default_factory=set)
    reported: dict[str, Watermarks] = field(default_factory=dict)
    """The watermarks that each participant has last reported."""
    shared: Watermarks = field(default_factory=Watermarks)
    """The combined watermarks."""
    purge_version: int = 0
    """The lowest confirmed version that the participants have reported."""
    root: Rows = field(default_factory=dict)
    """The coordinator's rows during validation."""
    snapshots: dict[str, Rows] = field(default_factory=dict)
    is_equal: bool = True
    has_source_been_away: bool = False
    """Only the invariant checks use it."""

    @property
    def partitions(self) -> PartitionMask:
        return overlapping_partitions(self.token_range)


class Model:
    """The simulated cluster: its replicas, its in-flight messages and a log of writes for checking invariants."""

    def __init__(self, rules: Rules, *, delay: int = 0, names: str = "ABC", keys: str = "abc") -> None:
        self.rules, self.delay = rules, delay
        self.now = 1
        self.keys = keys
        self.replicas = {name: Replica(name) for name in names}
        self.members = set(self.replicas)
        self.deleted: dict[int, bool] = {}
        """A mapping from each write's version to whether the write was a delete."""
        self.delayed_writes: list[tuple[str, str, RowState]] = []
        self.delayed_pushes: list[tuple[int, str, str, RowState]] = []
        self.backups: list[tuple[str, Rows, Watermarks, dict[str, int]]] = []
        self.session: Session | None = None
        self.suspended_session: Session | None = None
        """The other one of two concurrent sessions."""
        self.session_count = 0
        self.finished_sessions: list[Session] = []
        self.counts: Counter[str] = Counter()

    # --- Step selection ---

    def list_step_groups(self) -> list[tuple[int, list[Step]]]:
        """Return the enabled steps in weighted groups. A group is drawn first, and then one of its steps."""
        alive = self._list_alive_members()
        dead = [name for name, replica in self.replicas.items() if not replica.alive]
        purging_names = [
            name for name, replica in self.replicas.items() if replica.pending_purge.any() and replica.alive
        ]
        targets = [tuple(alive), *[(name,) for name in alive]] if alive else []
        full_repair_coordinators = [name for name in alive if len(alive) == len(self.members)]
        members = sorted(self.members)
        step_groups: list[tuple[int, list[Step]]] = [
            (
                8,
                [
                    (self.write, key, delete, recipients)
                    for key in self.keys
                    for delete in (False, True)
                    for recipients in targets
                ],
            ),
            (6, [(self.deliver, number) for number in range(len(self.delayed_writes))]),
            (4, [(self.deliver_push, number) for number in range(len(self.delayed_pushes))]),
            (12, [(self.follow_up, number) for number in range(len(self.finished_sessions))]),
            (12, [(self.purge_one, name) for name in purging_names]),
            (6, [(self.start, name) for name in dead]),
            (1, [(self.crash, name) for name in alive]),
            (1, [(self.back_up, name) for name in members]),
            (
                1,
                [
                    (self.restore, number, with_watermarks)
                    for number in range(len(self.backups))
                    for with_watermarks in (True, True, False)
                ],
            ),
            (1, [*[(self.leave, name) for name in members], *[(self.wipe, name) for name in members]]),
            (6, [(self.join, name) for name in sorted(set(self.replicas) - self.members)]),
        ]
        if self.session is not None:
            step_groups += [(40, [(self.advance,)]), (1, [(self.abandon,)]), (4, [(self.switch,)])]
        else:
            step_groups += [
                (8, [(self.start_session, name, False) for name in full_repair_coordinators]),
                # A purge needs two complete repairs, which would be too rare if every one could be interrupted.
                (8, [(self.run_full_repair, name) for name in full_repair_coordinators]),
                (2, [(self.start_session, name, True) for name in alive]),
                (2, [(self.start_session, name, False, part) for name in alive for part in RANGES[1:]]),
                (3, [(self.start_copy, source, target) for source in alive for target in alive if source != target]),
                (8, [(self.switch,)] if self.suspended_session else []),
            ]
        return [(weight, steps) for weight, steps in step_groups if steps]

    def step(self, choice: int) -> None:
        """Run the step that `choice` selects."""
        step_groups = self.list_step_groups()
        choice, offset = divmod(choice, sum(weight for weight, _ in step_groups))
        for weight, steps in step_groups:
            if offset < weight:
                step, *arguments = steps[choice % len(steps)]
                step(*arguments)
                return
            offset -= weight

    def run(self, choices: Iterable[int]) -> None:
        """Run one history, heal the cluster, and check that every key has its latest write."""
        for choice in choices:
            self.step(choice)
            self.check()
        self.counts["purged before the end"] = self.counts["purged"]
        self.heal()

    def _list_alive_members(self) -> list[str]:
        return [name for name in sorted(self.members) if self.replicas[name].alive]

    # --- Writes ---

    def write(self, key: str, delete: bool, targets: tuple[str, ...]) -> None:
        """Write to `targets` now. The other members receive the write later, or never."""
        self.now += 1
        row = (self.now, delete)
        self.deleted[self.now] = delete
        for name in targets:
            self.receive_write(name, key, row)
        self.delayed_writes += [(name, key, row) for name in sorted(self.members - set(targets))]
        if len(targets) == 1 and self.now % 3 == 0:
            # Add a write that is still in flight, so that no replica has it yet.
            self.delayed_writes.append((targets[0], key, (self.now + 1, not delete)))
            self.deleted[self.now + 1] = not delete
            self.now += 1

    def receive_write(self, name: str, key: str, row: RowState) -> None:
        replica = self.replicas[name]
        if not replica.alive:
            return
        if self.rules.accepts(replica, key, row):
            replica.put(key, row)
        elif key not in replica.rows or row > replica.rows[key]:
            self.counts["late write rejected"] += 1

    def deliver(self, number: int) -> None:
        if self.replicas[self.delayed_writes[number][0]].alive:
            self.receive_write(*self.delayed_writes.pop(number))

    def deliver_push(self, number: int) -> None:
        """Deliver a duplicate or long-delayed push."""
        session, name, key, row = self.delayed_pushes[number]
        replica = self.replicas[name]
        if replica.alive and (session in replica.leases or not self.rules.pushes_need_their_session):
            replica.put(key, row)
        else:
            del self.delayed_pushes[number]

    # --- Disks and membership ---

    def crash(self, name: str) -> None:
        replica = self.replicas[name]
        replica.alive = False
        replica.leases = {}
        if self.rules.restart_clears_ledger:
            replica.ledger = RepairLedger()
        replica.pending_purge = tombstones.zero_versions()
        self.finished_sessions = [one for one in self.finished_sessions if one.coordinator != name]
        if self.session is not None and self.session.coordinator == name:
            self.session = None
        if self.suspended_session is not None and self.suspended_session.coordinator == name:
            self.suspended_session = None

    def start(self, name: str) -> None:
        replica = self.replicas[name]
        replica.alive = True
        self.renew(replica, ~replica.watermarks.is_confirmed & ((replica.watermarks.fence > 0) | (not replica.rows)))

    def renew(self, replica: Replica, partitions: PartitionMask) -> None:
        is_empty = partitions.copy()
        is_empty[[partition_of(key) for key in replica.rows]] = False
        replica.watermarks = replica.watermarks.with_fence(self.as_of(), partitions).with_empty(is_empty)
        replica.ledger.withdraw(partitions)

    def back_up(self, name: str) -> None:
        replica = self.replicas[name]
        if len(self.backups) < 3:
            self.backups.append((name, dict(replica.rows), replica.watermarks, dict(replica.highest_versions)))

    def restore(self, number: int, with_watermarks: bool) -> None:
        name, rows, watermarks, highest_versions = self.backups.pop(number)
        if self.has_only_copy_of_purge_watermarks(name):
            return
        self.crash(name)
        replica = self.replicas[name]
        replica.rows, replica.watermarks, replica.highest_versions = dict(rows), watermarks, dict(highest_versions)
        replica.was_away = True
        if not with_watermarks:
            # A new store adopts the old rows without their watermarks.
            replica.watermarks = Watermarks()
            replica.highest_versions = {key: version for key, (version, _) in rows.items()}
        self.counts["restored"] += 1

    def has_only_copy_of_purge_watermarks(self, name: str) -> bool:
        """Return True if only this disk has the highest purge watermarks, which are needed to detect stale replicas."""
        highest = tombstones.merge_versions(
            *[replica.watermarks.purge_watermarks for replica in self.replicas.values()]
        )
        others = [other.watermarks.purge_watermarks for other in self.replicas.values() if other.name != name]
        return bool((tombstones.merge_versions(*others) < highest).any())

    def wipe(self, name: str) -> None:
        if not self.has_only_copy_of_purge_watermarks(name):
            self.reset_store(name)

    def reset_store(self, name: str) -> None:
        self.crash(name)
        replica = self.replicas[name]
        replica.rows, replica.highest_versions, replica.watermarks = {}, {}, Watermarks()
        replica.was_away = False
        self.backups = [one for one in self.backups if one[0] != name]

    def leave(self, name: str) -> None:
        """Remove a node from the replica set. The node keeps its rows."""
        if len(self.members) > 2:
            self._abort_sessions()
            self.members.discard(name)
            self.replicas[name].was_away = True

    def join(self, name: str) -> None:
        self._abort_sessions()
        replica = self.replicas[name]
        replica.leases = {}
        replica.was_away = bool(replica.rows)
        if self.rules.renews_empty_partitions:
            self.renew(replica, EVERY_PARTITION)
        self.members.add(name)

    def _abort_sessions(self) -> None:
        self.session = self.suspended_session = None
        self.finished_sessions = []

    # --- Repair ---

    def as_of(self) -> int:
        return max(0, self.now + 1 - self.delay)

    def start_session(self, coordinator: str, restricted: bool, token_range: TokenRange = FULL) -> None:
        alive = self._list_alive_members()
        participants = [coordinator, *[name for name in alive if name != coordinator]]
        if restricted and len(participants) > 2:
            participants.pop()
        if len(participants) < 2:
            return
        counts_as_repaired = not self.rules.checks_replica_set or tombstones.counts_as_repaired(
            self.members, participants, restricted=restricted
        )
        self.session_count += 1
        order = ("join_repair", "read_root") if self.rules.fence_before_snapshot else ("read_root", "join_repair")
        as_of = self.as_of() if counts_as_repaired else 0
        self.session = Session(
            number=self.session_count,
            coordinator=coordinator,
            participants=tuple(participants),
            as_of=as_of,
            token_range=token_range,
            purge_version=as_of,
            steps=[*((step, name) for name in participants for step in order), ("compare_roots", coordinator)],
        )

    def start_copy(self, source: str, target: str) -> None:
        """Start sending all rows of `source`, without a comparison."""
        self.session_count += 1
        steps = [("lease", target), ("admit_pair", source), ("admit_pair", target)]
        steps += [("push", str(index)) for index in range(len(self.keys))]
        pushes = [(source, target, key) for key in self.keys]
        self.session = Session(self.session_count, target, (target, source), 0, steps, pushes=pushes, is_equal=False)

    def switch(self) -> None:
        self.session, self.suspended_session = self.suspended_session, self.session
        self.counts["concurrent"] += bool(self.session and self.suspended_session)

    def abandon(self) -> None:
        """Drop the session on the coordinator only. Peers accept its pushes until the next session starts."""
        self.session = None

    def advance(self) -> None:
        """Run the next step of the session, or fail the session if a participant is down."""
        session = self.session
        assert session is not None
        if not all(self.replicas[name].alive for name in session.participants):
            self.session = None
            return
        if not session.steps:
            self.finish(session)
            return
        step, name = session.steps.pop(0)
        if step == "push":
            self.push(session, name)
        else:
            getattr(self, step)(session, self.replicas[name])

    def get_confirmed_range(self, session: Session) -> TokenRange:
        return session.token_range if self.rules.confirms_whole_partitions else FULL

    def join_repair(self, session: Session, replica: Replica) -> None:
        token_range = self.get_confirmed_range(session)
        if session.as_of:
            replica.watermarks = replica.watermarks.with_fence(session.as_of, session.partitions)
            replica.ledger.join(session.number, tombstones.whole_partitions(token_range), session.as_of)
        watermarks = replica.watermarks
        if not self.rules.purge_needs_confirmed_watermarks:
            watermarks = replace(watermarks, is_confirmed=EVERY_PARTITION)
        if self.rules.purges_below_earlier_repair:
            session.purge_version = min(session.purge_version, watermarks.get_confirmed_version(token_range))

    def report(self, session: Session, replica: Replica) -> None:
        session.reported[replica.name] = replica.watermarks
        session.has_source_been_away |= replica.was_away

    def read_root(self, session: Session, replica: Replica) -> None:
        self.report(session, replica)
        pair = tombstones.combine([session.reported[session.coordinator], replica.watermarks], session.partitions)
        root = self.read_rows(session, replica.rows, pair.purge_watermarks)
        if replica.name == session.coordinator:
            session.root = root
        is_leased = any(part.intersection(session.token_range) for part in replica.leases.values())
        if root != session.root or (is_leased and self.rules.leased_ranges_are_unequal):
            session.is_equal = False

    def compare_roots(self, session: Session, coordinator: Replica) -> None:
        """Go straight to the confirmation, unless a root differs or a replica is stale."""
        session.shared = tombstones.combine(session.reported.values(), session.partitions)
        if any(
            one.find_stale_partitions(session.shared, session.partitions).any() for one in session.reported.values()
        ):
            session.is_equal = False
        if session.is_equal:
            self.counts["confirmed without a session"] += bool(session.as_of)
        else:
            self.start_comparison(session)

    def start_comparison(self, session: Session) -> None:
        session.steps = [*(("open_snapshot", name) for name in session.participants), ("plan", session.coordinator)]

    def lease(self, session: Session, replica: Replica) -> None:
        """Open the session. The lease of any session that overlaps it expires first."""
        others = {number: part for number, part in replica.leases.items() if not part.intersection(session.token_range)}
        replica.leases = others | {session.number: session.token_range}
        self.report(session, replica)

    def admit(self, session: Session, replica: Replica, shared: Watermarks) -> bool:
        """Apply the rule for stale replicas to `replica`. If it is stale, end the session and return False."""
        before = replica.watermarks
        if self.rules.rejects_stale_replicas and before.find_stale_partitions(shared, session.partitions).any():
            if not replica.was_away:
                raise HealthyReplicaRejectedError(replica.name)
            self.counts["stale replica rejected"] += 1
            self.session = None
            return False
        after = before.with_admitted(shared, session.partitions)
        if not self.rules.lowers_unconfirmed_watermark:
            after = replace(after, repaired=before.repaired)
        if not self.rules.adopts_purge_before_rows:
            after = replace(after, purge_watermarks=before.purge_watermarks)
        if session.has_source_been_away and (after.repaired < before.repaired).any():
            replica.was_away = True
        replica.watermarks = after
        return True

    def admit_pair(self, session: Session, replica: Replica) -> None:
        if replica.name != session.coordinator:
            self.lease(session, replica)
        [peer] = [watermarks for name, watermarks in session.reported.items() if name != replica.name]
        session.shared = tombstones.combine([replica.watermarks, peer], session.partitions)
        if self.rules.rejects_stale_replicas and peer.find_stale_partitions(session.shared, session.partitions).any():
            self.session = None
        else:
            self.admit(session, replica, session.shared)

    def open_snapshot(self, session: Session, replica: Replica) -> None:
        self.lease(session, replica)
        if replica.name == session.coordinator:
            session.shared = tombstones.combine(session.reported.values(), session.partitions)
        if self.admit(session, replica, tombstones.combine([replica.watermarks, session.shared], session.partitions)):
            self.report(session, replica)
            session.snapshots[replica.name] = dict(replica.rows)

    def plan(self, session: Session, coordinator: Replica) -> None:
        self.report(session, coordinator)
        is_outdated = not all(one.is_within(session.shared, session.partitions) for one in session.reported.values())
        if is_outdated and self.rules.rejects_stale_replicas:
            self.start_comparison(session)
            return
        views = {
            name: self.read_rows(session, session.snapshots[name], session.shared.purge_watermarks)
            for name in session.participants
        }
        if not self.rules.confirms_all_at_once and session.as_of:
            for name in session.participants:
                if views[name] == views[session.coordinator]:
                    self.confirm(name, session)
        for key in self.keys:
            winner = max([view[key] for view in views.values() if key in view], default=None)
            for name, view in views.items():
                if winner is not None and view.get(key) != winner:
                    source = next(other for other in views if views[other].get(key) == winner)
                    session.pushes.append((source, name, key))
                    session.steps.append(("push", str(len(session.pushes) - 1)))

    def read_rows(self, session: Session, rows: Rows, watermarks: Versions) -> Rows:
        """Return the rows in the session's range, without expired tombstones."""
        return {
            key: (version, deleted)
            for key, (version, deleted) in rows.items()
            if session.token_range.contains(TOKENS[key])
            and not (self.rules.hides_expired_tombstones and deleted and version < watermarks[partition_of(key)])
        }

    def push(self, session: Session, number: str) -> None:
        source, name, key = session.pushes[int(number)]
        if any(session.number not in self.replicas[replica].leases for replica in (source, name)):
            self.session = None
            return
        row = self.read_rows(session, self.replicas[source].rows, session.shared.purge_watermarks).get(key)
        if row is None:
            return
        self.replicas[name].put(key, row)
        if len(self.delayed_pushes) < 4:
            self.delayed_pushes.append((session.number, name, key, row))

    def finish(self, session: Session) -> None:
        self.session = None
        if not session.is_equal:
            if any(session.number not in self.replicas[name].leases for name in session.participants):
                return
            for name in session.participants:
                del self.replicas[name].leases[session.number]
        if session.as_of:
            self.counts["complete"] += 1
            self.confirm(session.coordinator, session)
            session.unconfirmed = set(session.participants) - {session.coordinator}
            self.finished_sessions = [*self.finished_sessions[-1:], session]

    def confirm(self, name: str, session: Session) -> None:
        replica = self.replicas[name]
        before, purged = replica.watermarks, session.shared.purge_watermarks
        if not self.rules.stale_replica_ignores_confirmation:
            before = before.with_pardon(purged, session.partitions)
        confirmation = Confirmation(self.get_confirmed_range(session), session.purge_version, purged)
        has_tombstones = any(deleted for _, deleted in replica.rows.values())
        after = replica.ledger.confirm(before, session.number, confirmation, purge=has_tombstones)
        replica.pending_purge = after.purge_watermarks
        if not self.rules.records_before_purge:
            after = replace(after, purge_watermarks=before.purge_watermarks)
        replica.watermarks = after

    def follow_up(self, number: int) -> None:
        """Send the confirmation of a finished repair to one more replica. It is lost if that replica is down."""
        session = self.finished_sessions[number]
        name = sorted(session.unconfirmed)[self.now % len(session.unconfirmed)]
        session.unconfirmed.discard(name)
        if not session.unconfirmed:
            del self.finished_sessions[number]
        if self.replicas[name].alive:
            self.confirm(name, session)

    def purge_one(self, name: str) -> None:
        """Purge one tombstone. If `records_before_purge` is off, record the watermark once no tombstones are left."""
        replica = self.replicas[name]
        if self.rules.purge_waits_for_sessions:
            replica.leases = {}  # They have expired by the time that the purge runs.
        for key, (version, deleted) in replica.rows.items():
            if deleted and version < replica.pending_purge[partition_of(key)]:
                del replica.rows[key]
                self.counts["purged"] += 1
                return
        if not self.rules.records_before_purge:
            replica.watermarks = replica.watermarks.with_purge(replica.pending_purge, EVERY_PARTITION)
        replica.pending_purge = tombstones.zero_versions()

    # --- Invariant checks ---

    def check(self) -> None:
        """Check that no disk contains a row that was previously deleted or overwritten on that disk."""
        for replica in self.replicas.values():
            for key, (version, deleted) in replica.rows.items():
                if version < replica.highest_versions[key] and not deleted:
                    raise DeletedRowReturnedError(
                        f"{replica.name}: key {key} reverted from version {replica.highest_versions[key]} to {version} "
                        f"(deletes by version: {self.deleted})"
                    )

    def heal(self) -> None:
        """Deliver all writes, restart all nodes, wipe stale replicas, repair and purge, and check the final rows."""
        for name, replica in self.replicas.items():
            if not replica.alive:
                self.start(name)
            if name not in self.members:
                self.join(name)
        self._abort_sessions()
        for write in self.delayed_writes:
            self.receive_write(*write)
        self.check()
        shared = tombstones.combine([replica.watermarks for replica in self.replicas.values()], EVERY_PARTITION)
        stale_replicas = [
            name
            for name, one in self.replicas.items()
            if one.watermarks.find_stale_partitions(shared, EVERY_PARTITION).any()
        ]
        if healthy_replicas := [name for name in stale_replicas if not self.replicas[name].was_away]:
            raise HealthyReplicaRejectedError(*healthy_replicas)
        assert len(stale_replicas) < len(self.replicas), "no replica is left to refill the stale ones"
        if not self.rules.rejects_stale_replicas:
            stale_replicas = []
        for name in stale_replicas:
            self.counts["stale replica wiped"] += 1
            self.reset_store(name)
            self.start(name)
        expected = {
            key: max(replica.highest_versions.get(key, 0) for replica in self.replicas.values()) for key in self.keys
        }
        for coordinator in "ABA":
            if coordinator in self.replicas:
                self.run_full_repair(coordinator)
        for key, version in expected.items():
            for replica in self.replicas.values():
                row = replica.rows.get(key)
                if version and not self.deleted[version]:
                    if row != (version, False):
                        raise LiveRowLostError(f"{replica.name}: expected version {version} of key {key}, got {row}")
                elif row is not None and not row[1]:
                    raise DeletedRowReturnedError(
                        f"{replica.name}: key {key} is {row}, but was deleted at version {version}"
                    )

    def run_full_repair(self, coordinator: str) -> None:
        self.now += 1
        self.start_session(coordinator, restricted=False)
        while self.session is not None:
            self.advance()
            self.check()
        while self.finished_sessions:
            self.follow_up(0)
        for name, replica in self.replicas.items():
            while replica.pending_purge.any():
                self.purge_one(name)
                self.check()
