"""Rows that differ between replicas, and which of them travel where: exact, on columns.

Rows are matched by token. Where one side has several rows at a token (two keys with one token: once in 2**64 pairs of
keys), columns without keys cannot tell which row answers to which; such tokens are set apart, and their rows are moved
as rows and decided by key when they are applied.

Several replicas are repaired at once around one coordinator. All pairs are compared with one snapshot of it, so what
every replica holds at a differing token is known before a row moves. The winner of a token goes once to each replica
that lacks it, straight from one that holds it: exactly as many copies as are missing, and the holders share the work.
(Cassandra streams whole leaves both ways in each pair; with three replicas of which one is stale four transfers where
one would do.)

Replica 0 is the coordinator, replica i the peer of difference i - 1. A pair whose rows were found by sketches knows no
digests: a digest of zeros says nothing, so that rows of equal version then count as equal.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import RowDigests


@dataclass(frozen=True, slots=True, eq=False)
class States:
    """The rows of one replica at m tokens, at most one each; version and digest are 0 where it has none."""

    present: NDArray[np.bool_]
    versions: NDArray[np.uint64]
    digests: NDArray[np.uint64]
    """Shape (m, 2)."""

    @classmethod
    def at(cls, rows: RowDigests, tokens: NDArray[np.uint64]) -> States:
        """Look ``tokens`` (ascending) up in rows of which none shares a token of theirs with another."""
        if not len(rows):
            return cls(np.zeros(len(tokens), np.bool_), np.zeros(len(tokens), np.uint64), _no_digests(len(tokens)))
        where = np.minimum(np.searchsorted(rows.tokens, tokens), len(rows) - 1)
        present = rows.tokens[where] == tokens
        versions = np.where(present, rows.versions[where], np.uint64(0))
        digests = np.where(present[:, None], rows.digests[where], np.uint64(0))
        return cls(present, versions, digests)

    def same(self, other: States) -> NDArray[np.bool_]:
        """Where both hold the same row, or both none."""
        equal: NDArray[np.bool_] = (self.digests == other.digests).all(axis=1)
        equal &= (self.present == other.present) & (self.versions == other.versions)
        return equal

    def wins_over(self, other: States) -> NDArray[np.bool_]:
        """Where this row is present and greater by (version, digest), or the other is missing."""
        high, low = self.digests[:, 0], self.digests[:, 1]
        other_high, other_low = other.digests[:, 0], other.digests[:, 1]
        digest_greater = (high > other_high) | ((high == other_high) & (low > other_low))
        greater = (self.versions > other.versions) | ((self.versions == other.versions) & digest_greater)
        wins: NDArray[np.bool_] = self.present & (~other.present | greater)
        return wins

    def below(self, version: int) -> States:
        """Only the rows with lesser versions."""
        keep = self.present & (self.versions < np.uint64(version))
        return States(
            keep, np.where(keep, self.versions, np.uint64(0)), np.where(keep[:, None], self.digests, np.uint64(0))
        )

    def take(self, where: NDArray[np.bool_] | NDArray[np.int64]) -> States:
        """Some of the tokens."""
        return States(self.present[where], self.versions[where], self.digests[where])

    def put(self, where: NDArray[np.bool_] | NDArray[np.int64], other: States) -> States:
        """A copy in which some tokens are taken from ``other`` (of just their number)."""
        present, versions, digests = self.present.copy(), self.versions.copy(), self.digests.copy()
        present[where], versions[where], digests[where] = other.present, other.versions, other.digests
        return States(present, versions, digests)


@dataclass(frozen=True, slots=True, eq=False)
class Difference:
    """Where two replicas differ: m tokens, ascending, with what each side holds, and the tokens shared by keys."""

    tokens: NDArray[np.uint64]
    local: States
    remote: States
    colliding: NDArray[np.uint64]
    """Ascending; in none of the columns above."""

    def __len__(self) -> int:
        """Differing tokens, colliding ones included."""
        return len(self.tokens) + len(self.colliding)

    def up_to(self, token: int) -> Difference:
        """The part at tokens not greater than ``token``."""
        keep = self.tokens <= np.uint64(token)
        return Difference(
            self.tokens[keep],
            self.local.take(keep),
            self.remote.take(keep),
            self.colliding[self.colliding <= np.uint64(token)],
        )

    def at(self, tokens: NDArray[np.uint64]) -> Difference:
        """The part at some tokens, without those that keys share."""
        keep = np.isin(self.tokens, tokens)
        return Difference(self.tokens[keep], self.local.take(keep), self.remote.take(keep), self.colliding[:0])

    def without(self, tokens: NDArray[np.uint64]) -> Difference:
        """The part at other tokens; ``colliding`` stays."""
        keep = ~np.isin(self.tokens, tokens)
        return Difference(self.tokens[keep], self.local.take(keep), self.remote.take(keep), self.colliding)

    def repeated_in(self, later: Difference) -> NDArray[np.uint64]:
        """Tokens at which ``later`` shows exactly the same two rows: whatever was done in between had no effect."""
        common, mine, theirs = np.intersect1d(self.tokens, later.tokens, assume_unique=True, return_indices=True)
        same = self.local.take(mine).same(later.local.take(theirs))
        same &= self.remote.take(mine).same(later.remote.take(theirs))
        return common[same]

    @classmethod
    def concatenate(cls, parts: Sequence[Difference]) -> Difference:
        """Differences of ascending, disjoint parts of the token line as one."""
        if not parts:
            return difference(RowDigests.empty(), RowDigests.empty())
        return cls(
            np.concatenate([part.tokens for part in parts]),
            _join([part.local for part in parts]),
            _join([part.remote for part in parts]),
            np.concatenate([part.colliding for part in parts]),
        )


def difference(local: RowDigests, remote: RowDigests) -> Difference:
    """Compare all rows that two replicas hold in the same leaves; both in token order."""
    tokens = _union([local.tokens, remote.tokens])
    shared = np.union1d(_repeated(local.tokens), _repeated(remote.tokens))
    if len(shared):
        tokens = np.setdiff1d(tokens, shared, assume_unique=True)
    here, there = States.at(local, tokens), States.at(remote, tokens)
    differs = ~here.same(there)
    colliding = [token for token in shared.tolist() if _rows_at(local, token) != _rows_at(remote, token)]
    return Difference(tokens[differs], here.take(differs), there.take(differs), np.array(colliding, np.uint64))


def _repeated(tokens: NDArray[np.uint64]) -> NDArray[np.uint64]:
    return np.unique(tokens[1:][tokens[1:] == tokens[:-1]])


def _rows_at(rows: RowDigests, token: int) -> list[tuple[int, int, int]]:
    """The rows at a shared token as a sorted list. The digest covers the key, so equal lists are equal rows."""
    first, last = (int(np.searchsorted(rows.tokens, np.uint64(token), side)) for side in ("left", "right"))
    span = slice(first, last)
    return sorted(zip(rows.versions[span].tolist(), *rows.digests[span].T.tolist(), strict=True))


def _no_digests(count: int) -> NDArray[np.uint64]:
    return np.zeros((count, 2), np.uint64)


def _join(parts: Sequence[States]) -> States:
    return States(
        np.concatenate([part.present for part in parts]),
        np.concatenate([part.versions for part in parts]),
        np.concatenate([part.digests for part in parts]),
    )


@dataclass(frozen=True, slots=True, eq=False)
class Transfer:
    """Rows that go from one replica to another, at strictly ascending tokens."""

    source: int
    target: int
    tokens: NDArray[np.uint64]


@dataclass(frozen=True, slots=True, eq=False)
class RepairPlan:
    """The plan of one pass over m differing tokens."""

    tokens: NDArray[np.uint64]
    """Shape (m,), ascending; those of which one row is to move. Colliding ones are not among them."""
    held: tuple[States, ...]
    """The rows of each replica there, as far as they are known; of the coordinator, those of its snapshot."""
    winners: States
    """The rows that every replica will hold there."""
    lacks: NDArray[np.bool_]
    """Shape (replicas, m): who lacks the winner."""
    sources: NDArray[np.int64]
    """Shape (replicas, m): who gives it to them; -1 where nothing is lacking, or nothing shall be given."""
    colliding: tuple[NDArray[np.uint64], ...]
    """Tokens that several keys share, for each replica where it differs there; empty for the coordinator. All rows
    there are fetched from these replicas, then given to every other: only their receivers see what is new to them."""
    conflicting: NDArray[np.bool_]
    """Shape (m,): where a replica holds the winner's version with another content."""

    def __len__(self) -> int:
        """Differing tokens, colliding ones included."""
        return len(self.tokens) + len(self.colliding_tokens)

    @property
    def local(self) -> States:
        """The rows of the coordinator's snapshot there."""
        return self.held[0]

    @property
    def colliding_tokens(self) -> NDArray[np.uint64]:
        """Those of any replica. Ascending."""
        return _union(self.colliding)

    @property
    def is_moving(self) -> NDArray[np.bool_]:
        """Shape (m,): where a row is to move."""
        moving: NDArray[np.bool_] = np.logical_or.reduce(self.sources >= 0)
        return moving

    @property
    def moving_tokens(self) -> NDArray[np.uint64]:
        """Those of which a row is to move, colliding ones included. Ascending."""
        return _union((self.tokens[self.is_moving], *self.colliding))

    @property
    def copies(self) -> int:
        """The fewest row copies that make all replicas the same; where keys share tokens that is seen on arrival."""
        return int((self.sources >= 0).sum())

    @property
    def is_idle(self) -> bool:
        """True if no row is to move."""
        return not self.copies and not len(self.colliding_tokens)

    @property
    def transfers(self) -> list[Transfer]:
        """Every pair of replicas between which rows move, those to the coordinator first."""
        count = len(self.lacks)
        transfers = [
            Transfer(source, target, self.tokens[self.sources[target] == source])
            for target in range(count)
            for source in range(count)
        ]
        return [transfer for transfer in transfers if len(transfer.tokens)]

    def is_settled(self, as_of: int) -> bool:
        """True if every write with a version below ``as_of`` is on every replica, or something newer in its place.

        A winner that is newer is not enough: who lacks it may lack what it replaced, too.
        """
        if len(self.colliding_tokens):
            return False
        before = [states.below(as_of) for states in self.held]
        due = _nothing(len(self.tokens))
        for states in before:
            better = _wins(states, due)
            due = due.put(better, states.take(better))
        return all(
            bool((~due.present | (states.present & ~older.present) | _same(older, due)).all())
            for states, older in zip(self.held, before, strict=True)
        )

    def only(self, keep: NDArray[np.bool_]) -> RepairPlan:
        """The plan at some of the m tokens; colliding ones stay."""
        return RepairPlan(
            self.tokens[keep],
            tuple(states.take(keep) for states in self.held),
            self.winners.take(keep),
            self.lacks[:, keep],
            self.sources[:, keep],
            self.colliding,
            self.conflicting[keep],
        )


def plan_repair(
    differences: Sequence[Difference],
    *,
    blind: Collection[int] = (),
    pull: bool = False,
    broken: Collection[tuple[int, int]] = (),
) -> RepairPlan:
    """Plan from each pair's difference with one snapshot of the coordinator.

    Args:
        differences: Of replicas 1, 2, ...
        blind: Differences (0, 1, ...) that were found without digests: content that differs at equal versions is not in
            them.
        pull: Rows come to the coordinator only.
        broken: (source, target) of peers between which nothing gets through. What only such a source has goes to the
            coordinator now, and on from there in the next pass.
    """
    colliding = _union([pair.colliding for pair in differences])
    plain = [pair.without(colliding) for pair in differences]
    tokens = _union([pair.tokens for pair in plain])
    wheres = [np.searchsorted(tokens, pair.tokens) for pair in plain]
    local = _nothing(len(tokens))
    for pair, where in zip(plain, wheres, strict=True):
        local = local.put(where, _better_known(local.take(where), pair.local))
    # A pair that does not list a token holds there what the coordinator holds.
    replicas = [local] + [local.put(where, pair.remote) for pair, where in zip(plain, wheres, strict=True)]
    winners = local
    for states in replicas:
        better = _wins(states, winners)
        winners = winners.put(better, states.take(better))
    lacks = np.array([~_same(states, winners) for states in replicas]).reshape(len(replicas), len(tokens))
    conflicts = np.zeros(len(tokens), np.bool_)
    for states, lack in zip(replicas, lacks, strict=True):
        conflicts |= lack & states.present & (states.versions == winners.versions)
    # What a peer holds that was searched without digests, at another pair's conflict, shows in the next pass.
    unsure = np.zeros(lacks.shape, np.bool_)
    for number, where in enumerate(wheres, start=1):
        states = replicas[number]
        unsure[number] = conflicts & states.present & ~_known(states)
        if number - 1 in blind:
            listed = np.zeros(len(tokens), np.bool_)
            listed[where] = True
            unsure[number] |= conflicts & ~listed
    sources = _sources(lacks, unsure, broken)
    if pull:
        sources[1:] = -1
    # A token that collides in any pair is treated as such by each pair that lists it.
    shared = [np.union1d(pair.colliding, pair.tokens[np.isin(pair.tokens, colliding)]) for pair in differences]
    return RepairPlan(
        tokens,
        tuple(replicas),
        winners,
        lacks,
        sources,
        (np.empty(0, np.uint64), *(pair.astype(np.uint64) for pair in shared)),
        conflicts,
    )


def _sources(
    lacks: NDArray[np.bool_], unsure: NDArray[np.bool_], broken: Collection[tuple[int, int]]
) -> NDArray[np.int64]:
    """For each replica and token who gives it the winner; the holders of a token take turns from token to token.

    Those of which it is ``unsure`` what they hold neither give nor get.
    """
    replicas, count = lacks.shape
    turn = np.arange(count)
    sources = np.full(lacks.shape, -1, np.int64)
    for target in range(replicas):
        usable = np.array([(source, target) not in broken for source in range(replicas)])
        holds = ~lacks & ~unsure & usable[:, None]
        rank = np.cumsum(holds, axis=0)
        holders = rank[-1]
        chosen = np.argmax(holds & (rank == turn % np.maximum(holders, 1) + 1), axis=0)
        sources[target] = np.where(lacks[target] & ~unsure[target] & (holders > 0), chosen, -1)
        # Of one token, the next target asks the next holder.
        turn = turn + lacks[target]
    return sources


def _known(states: States) -> NDArray[np.bool_]:
    known: NDArray[np.bool_] = (states.digests[:, 0] | states.digests[:, 1]) != 0
    return known


def _same(left: States, right: States) -> NDArray[np.bool_]:
    """As :meth:`States.same`, but an unknown digest is like any."""
    unknown = ~(_known(left) & _known(right))
    same_row = (left.present == right.present) & (left.versions == right.versions)
    equal: NDArray[np.bool_] = np.where(unknown, same_row, same_row & (left.digests == right.digests).all(axis=1))
    return equal


def _wins(left: States, right: States) -> NDArray[np.bool_]:
    """As :meth:`States.wins_over`, but of rows with equal versions and an unknown digest none wins."""
    tie = left.present & right.present & (left.versions == right.versions) & ~(_known(left) & _known(right))
    return np.where(tie, False, left.wins_over(right))


def _better_known(left: States, right: States) -> States:
    """The same rows as two pairs tell them: with the digest, if one of them knows it."""
    return left.put(~_known(left), right.take(~_known(left)))


def _union(columns: Sequence[NDArray[np.uint64]]) -> NDArray[np.uint64]:
    """Each token once, ascending. ``np.unique`` takes four times as long since it hashes (numpy 2.3)."""
    tokens = np.sort(np.concatenate([*columns, np.empty(0, np.uint64)]))
    return np.delete(tokens, np.flatnonzero(tokens[1:] == tokens[:-1]))


def _nothing(count: int) -> States:
    return States(np.zeros(count, np.bool_), np.zeros(count, np.uint64), np.zeros((count, 2), np.uint64))
