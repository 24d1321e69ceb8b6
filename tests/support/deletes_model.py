"""A step-by-step model of replicas that write, delete, repair, purge, crash and lose their disks.

The model applies the rules in ``antientropy.core.tombstones`` to simulated stores, messages and sessions, without I/O.
A history is a list of integers, each of which selects one of the enabled steps. Subclass :class:`Rules` to plant a bug.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from antientropy.core import tombstones
from antientropy.core.tokens import BUCKETS, TokenRange
from antientropy.core.tombstones import PurgeMode, SessionLedger, Versions, Watermarks

RowState = tuple[int, bool]
"""The version of a row, and whether the row is a tombstone."""
Rows = dict[str, RowState]
Step = tuple[Any, ...]
"""A method of the model, followed by its arguments."""

#: The token of each key. Two keys share a bucket, and the third is in another.
TOKENS: Final = {"a": 5, "b": 9, "c": 2**63}
EVERY_BUCKET: Final = np.ones(BUCKETS, np.bool_)
FULL: Final = TokenRange.full()


def bucket_of(key: str) -> int:
    return TOKENS[key] >> 56


class DeletedRowReturnedError(AssertionError):
    """A safety violation: a deleted or overwritten row was resurrected."""


class LiveRowLostError(AssertionError):
    """A safety violation: the latest write to a key was lost."""


@dataclass
class Replica:
    """The durable and in-memory state of one simulated replica."""

    name: str
    rows: Rows = field(default_factory=dict)
    watermarks: Watermarks = field(default_factory=Watermarks)
    alive: bool = True
    ledger: SessionLedger = field(default_factory=SessionLedger)
    session: int = 0
    """The number of the open session, or 0 if there is none."""
    snapshot: Rows = field(default_factory=dict)
    pending_purge: Versions = field(default_factory=tombstones.zero_versions)
    """The purge watermarks of a purge that has not finished yet. A crash clears them."""
    highest_versions: dict[str, int] = field(default_factory=dict)
    """The highest version of each key that this disk has ever stored. Only the invariant checks use it."""

    def put(self, key: str, row: RowState) -> None:
        if key not in self.rows or row > self.rows[key]:
            self.rows[key] = row
            self.highest_versions[key] = max(self.highest_versions.get(key, 0), row[0])

    def find_empty_buckets(self) -> np.ndarray[tuple[int, ...], np.dtype[np.bool_]]:
        empty = np.ones(BUCKETS, np.bool_)
        for key in self.snapshot:
            empty[bucket_of(key)] = False
        return empty


class Rules:
    """The correct behavior of replicas. A planted bug overrides one of these rules."""

    def accepts(self, replica: Replica, key: str, row: RowState) -> bool:
        """Return True if the replica accepts a write that does not come from a repair."""
        tokens, versions = np.array([TOKENS[key]], np.uint64), np.array([row[0]], np.uint64)
        return not tombstones.find_rows_below(tokens, versions, replica.watermarks.fence)[0]

    fence_before_snapshot = True
    confirms_all_at_once = True
    """If False, a replica whose rows match the coordinator's records the repair immediately."""
    records_before_purge = True
    pushes_need_their_session = True
    counts_restricted_sessions = False
    rejects_stale_replicas = True
    hides_expired_tombstones = True

    def compute_purge_limit(self, repaired: dict[str, Versions], members: Iterable[str]) -> Versions:
        if not set(members) <= set(repaired):
            return tombstones.zero_versions()
        lowest: Versions = np.minimum.reduce([repaired[name] for name in members])
        return lowest


@dataclass
class Session:
    """The state of one simulated repair session."""

    number: int
    coordinator: str
    members: tuple[str, ...]
    participants: tuple[str, ...]
    as_of: int
    steps: list[tuple[str, str]]
    """The remaining steps in order, as (step name, replica name or push index)."""
    pushes: list[tuple[str, str, RowState]] = field(default_factory=list)
    unconfirmed: set[str] = field(default_factory=set)
    purge_watermarks: Versions = field(default_factory=tombstones.zero_versions)
    forced: bool = False


class Model:
    """The simulated cluster: its replicas, its in-flight messages and a log of writes for checking invariants."""

    def __init__(
        self, rules: Rules, *, mode: PurgeMode = PurgeMode.REPAIR, delay: int = 0, names: str = "ABC", keys: str = "abc"
    ) -> None:
        self.rules, self.mode, self.delay = rules, mode, delay
        self.now = 1
        self.keys = keys
        self.replicas = {name: Replica(name, watermarks=Watermarks.for_new_store(0)) for name in names}
        self.members = set(self.replicas)
        self.deleted: dict[int, bool] = {}
        """A mapping from each write's version to whether the write was a delete."""
        self.delayed_writes: list[tuple[str, str, RowState]] = []
        self.delayed_pushes: list[tuple[int, str, str, RowState]] = []
        self.backups: list[tuple[str, Rows, Watermarks, dict[str, int]]] = []
        self.session: Session | None = None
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
        if self.mode is PurgeMode.TIME:
            step_groups.append((2, [(self.purge_by_time, name) for name in alive]))
        if self.session is not None:
            step_groups += [(40, [(self.advance,)]), (1, [(self.abandon,)])]
        else:
            step_groups += [
                (8, [(self.start_session, name, False) for name in full_repair_coordinators]),
                (2, [(self.start_session, name, True) for name in alive]),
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
        if replica.alive and (replica.session == session or not self.rules.pushes_need_their_session):
            replica.put(key, row)
        else:
            del self.delayed_pushes[number]

    # --- Disks and membership ---

    def crash(self, name: str) -> None:
        replica = self.replicas[name]
        replica.alive = False
        replica.ledger, replica.session, replica.snapshot = SessionLedger(), 0, {}
        replica.pending_purge = tombstones.zero_versions()
        self.finished_sessions = [one for one in self.finished_sessions if one.coordinator != name]
        if self.session is not None and self.session.coordinator == name:
            self.session = None

    def start(self, name: str) -> None:
        self.replicas[name].alive = True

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
        if not with_watermarks:
            # A new store adopts the old rows without their watermarks.
            replica.watermarks, replica.highest_versions = (
                Watermarks(),
                {key: version for key, (version, _) in rows.items()},
            )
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
        replica.rows, replica.highest_versions, replica.watermarks = {}, {}, Watermarks.for_new_store(self.as_of())
        self.backups = [one for one in self.backups if one[0] != name]

    def leave(self, name: str) -> None:
        """Remove a node from the replica set. The node keeps its rows."""
        if len(self.members) > 2:
            self._abort_sessions()
            self.members.discard(name)

    def join(self, name: str) -> None:
        self._abort_sessions()
        self.members.add(name)

    def _abort_sessions(self) -> None:
        self.session = None
        self.finished_sessions = []

    # --- Repair ---

    def as_of(self) -> int:
        return max(0, self.now + 1 - self.delay)

    def start_session(self, coordinator: str, restricted: bool, forced: bool = False) -> None:
        alive = self._list_alive_members()
        participants = [coordinator, *[name for name in alive if name != coordinator]]
        if restricted and len(participants) > 2:
            participants.pop()
        if len(participants) < 2:
            return
        counts_as_repaired = self.rules.counts_restricted_sessions or tombstones.counts_as_repaired(
            self.members, participants, restricted=restricted
        )
        self.session_count += 1
        steps = [(step, name) for name in participants for step in ("raise_fence", "open_snapshot")]
        if not self.rules.fence_before_snapshot:
            steps = [(step, name) for name in participants for step in ("open_snapshot", "raise_fence")]
        self.session = Session(
            number=self.session_count,
            coordinator=coordinator,
            members=tuple(self.members),
            participants=tuple(participants),
            as_of=self.as_of() if counts_as_repaired else 0,
            steps=[*steps, ("plan", coordinator)],
            forced=forced,
        )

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

    def raise_fence(self, session: Session, replica: Replica) -> None:
        if session.as_of:
            replica.watermarks = replica.watermarks.with_fence(session.as_of, EVERY_BUCKET)
        purge_watermarks = self.replicas[session.coordinator].watermarks.purge_watermarks
        replica.watermarks = Watermarks(
            tombstones.merge_versions(replica.watermarks.fence, purge_watermarks),
            replica.watermarks.repaired,
            replica.watermarks.purge_watermarks,
        )

    def open_snapshot(self, session: Session, replica: Replica) -> None:
        replica.session, replica.snapshot = session.number, dict(replica.rows)
        if session.as_of:
            replica.ledger.record_participation(session.number, FULL, session.as_of)
        session.purge_watermarks = (
            tombstones.zero_versions()
            if session.forced
            else tombstones.merge_versions(session.purge_watermarks, replica.watermarks.purge_watermarks)
        )

    def is_stale(self, name: str, others: Iterable[str]) -> bool:
        replica = self.replicas[name]
        purge_watermarks = tombstones.merge_versions(
            *[self.replicas[other].watermarks.purge_watermarks for other in others if other != name]
        )
        return bool(
            tombstones.find_stale_buckets(
                replica.watermarks.repaired, replica.find_empty_buckets(), purge_watermarks
            ).any()
        )

    def plan(self, session: Session, coordinator: Replica) -> None:
        if self.rules.rejects_stale_replicas and not session.forced:
            for name in session.participants:
                if self.is_stale(name, session.participants):
                    self.counts["stale replica rejected"] += 1
                    self.session = None
                    return
        if set(session.members) == set(session.participants):
            self.permit_purge_on_all(session)
        views = {
            name: self.drop_expired_tombstones(self.replicas[name].snapshot, session) for name in session.participants
        }
        if not self.rules.confirms_all_at_once and session.as_of:
            for name in session.participants:
                if views[name] == views[session.coordinator]:
                    self.record_repair(name, session.number, session.purge_watermarks)
        for key in self.keys:
            winner = max([view[key] for view in views.values() if key in view], default=None)
            for name, view in views.items():
                if winner is not None and view.get(key) != winner:
                    session.pushes.append((name, key, winner))
                    session.steps.append(("push", str(len(session.pushes) - 1)))

    def drop_expired_tombstones(self, rows: Rows, session: Session) -> Rows:
        if not rows or not self.rules.hides_expired_tombstones:
            return rows
        purge_watermarks = session.purge_watermarks.tolist()
        return {
            key: (version, deleted)
            for key, (version, deleted) in rows.items()
            if not (deleted and tombstones.is_below(TOKENS[key], version, purge_watermarks))
        }

    def push(self, session: Session, number: str) -> None:
        name, key, row = session.pushes[int(number)]
        if self.replicas[name].session != session.number:
            self.session = None
            return
        self.replicas[name].put(key, row)
        if len(self.delayed_pushes) < 4:
            self.delayed_pushes.append((session.number, name, key, row))

    def finish(self, session: Session) -> None:
        self.session = None
        if any(self.replicas[name].session != session.number for name in session.participants):
            return
        for name in session.participants:
            self.replicas[name].session, self.replicas[name].snapshot = 0, {}
        if session.as_of:
            self.counts["complete"] += 1
            self.record_repair(session.coordinator, session.number, session.purge_watermarks)
            session.unconfirmed = set(session.participants) - {session.coordinator}
            self.finished_sessions = [*self.finished_sessions[-1:], session]

    def record_repair(self, name: str, session: int, purge_watermarks: Versions) -> bool:
        replica = self.replicas[name]
        versions = replica.ledger.confirm(session, [FULL])
        if versions is not None:
            replica.watermarks = replica.watermarks.with_confirmed_repair(versions, purge_watermarks)
        return versions is not None

    def follow_up(self, number: int) -> None:
        """Confirm a completed session to one replica, or permit purging once all replicas have confirmed it."""
        session = self.finished_sessions[number]
        if session.unconfirmed:
            name = sorted(session.unconfirmed)[self.now % len(session.unconfirmed)]
            if self.replicas[name].alive:
                session.unconfirmed.discard(name)
                if not self.record_repair(name, session.number, session.purge_watermarks):
                    self.finished_sessions.remove(session)
            return
        self.finished_sessions.remove(session)
        self.permit_purge_on_all(session)

    def permit_purge_on_all(self, session: Session) -> None:
        """Permit purging on all live members, based on their repaired watermarks from this or any earlier session."""
        if self.mode is not PurgeMode.REPAIR:
            return
        repaired = {name: self.replicas[name].watermarks.repaired for name in session.members}
        purge_limit = self.rules.compute_purge_limit(repaired, session.members)
        for name in session.members:
            if self.replicas[name].alive:
                self.permit_purge(self.replicas[name], purge_limit, PurgeMode.REPAIR)

    def permit_purge(self, replica: Replica, purge_limit: Versions, mode: PurgeMode) -> None:
        watermarks = replica.watermarks.with_purge(purge_limit, mode)
        replica.pending_purge = watermarks.purge_watermarks
        if self.rules.records_before_purge:
            replica.watermarks = watermarks

    def purge_one(self, name: str) -> None:
        """Purge one tombstone. If `records_before_purge` is off, record the watermark once no tombstones are left."""
        replica = self.replicas[name]
        for key, (version, deleted) in replica.rows.items():
            if deleted and version < replica.pending_purge[bucket_of(key)]:
                del replica.rows[key]
                self.counts["purged"] += 1
                return
        if not self.rules.records_before_purge:
            replica.watermarks = replica.watermarks.with_purge(replica.pending_purge, self.mode)
        replica.pending_purge = tombstones.zero_versions()

    def purge_by_time(self, name: str) -> None:
        self.permit_purge(self.replicas[name], tombstones.uniform_versions(max(0, self.now - 12)), PurgeMode.TIME)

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
            replica.alive = True
            self.members.add(name)
        self._abort_sessions()
        for write in self.delayed_writes:
            self.receive_write(*write)
        self.check()
        for replica in self.replicas.values():
            replica.snapshot = dict(replica.rows)
        stale_replicas = [name for name in self.replicas if self.is_stale(name, self.replicas)]
        if len(stale_replicas) == len(self.replicas) or (stale_replicas and not self.rules.rejects_stale_replicas):
            # Under the correct rules, only time-based purging gets here. No replica can rebuild the others.
            self.counts["unrecoverable"] += 1
            if self.rules.rejects_stale_replicas:
                return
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
