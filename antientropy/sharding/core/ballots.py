"""The rules by which updates of a key are linearizable with each other, and with its reads and writes.

This is CASPaxos (Rystsov, "CASPaxos: Replicated State Machines without logs", 2018) in the form of Disk Paxos (Gafni
and Lamport, "Disk Paxos", 2003), in which storage refuses no row. Repairs, handoffs and purges therefore need not know
of it. The *promise* of a key is the version of a tombstone under a second key in the same partition. A row is *chosen*
if a write quorum has it, and a read that starts afterward finds no higher promise. The invariant is:

    (**) Every update whose ballot is above a chosen row starts from that row, or from a newer one.

That update had not finished its promise when the read started, or the read would have found it by (*) of ``quorum``.
It reads the key later still, and so finds the row by (*) too. The chosen rows, in the order of their versions, thus
form one history in which each update follows the value that it has read. A row that is not chosen either enters that
history as the start of a later update, or is never returned. Seven rules apply:

1. An update promises a ballot, reads the key, stores its result with the ballot as the version, and reads the promise.
2. No two rows of a key have the same ballot. A promise counts only if every replica of its quorum had a lower one, and
   any two such quorums share a replica. Ballots also take a random step, and no other version has their remainder.
3. Only a chosen row is acknowledged or returned, also for a key without a row. A reader that finds a higher promise
   stores the value again under a ballot of its own. A write to a key that has a promise runs as an update.
4. A row that was sent but not chosen is never sent again, because another update may have started from it. Its request
   fails with ``outcome_unknown``. Every earlier failure has had no effect, and a function runs at most once.
5. Rule 3 applies once the roster has the flag ``has_updates``. The flag is part of every view, so a request that has
   found a quorum without it precedes the first promise. It is permanent, and keeps out members that would ignore it.
6. No rule trusts a clock. A promise may be purged during a request, but only below the write fence, and after all
   replicas have any row with its ballot. A replica therefore vouches for a row below its fence only while it has that
   very row. It answers a low ballot with the version to exceed.
7. The members that update a key take :class:`Turns`. That keeps rule 4 from failing them, and is not needed for safety.
"""

import re
from collections.abc import Iterable
from itertools import chain, count
from typing import Final, NamedTuple

from xxhash import xxh3_64_digest

from antientropy.core.fields import decode_field, encode_field
from antientropy.core.hashing import token_of

#: The time after which a turn passes on, unless its member asks again. That member may have crashed.
TURN_SECONDS: Final = 2.0
#: The number of random steps of a ballot. The largest is a sixteenth of a millisecond, so versions stay near the clock.
STEP_COUNT: Final = 1_024
_PROMISE_KEY: Final = re.compile(rb"(?:\xffs)?~[0-9a-f]{17,}")
#: The first endings of the keys of promises. One in 256 leads to the right partition.
_ENDINGS: Final = [b"%x" % number for number in range(2_048)]


def find_promise_key(key: bytes) -> bytes:
    """Return the key of the promise of ``key``, which is stored data. It is text unless ``key`` is ``bytes``."""
    prefix, partition = _encode_like(key, f"~{token_of(key):016x}"), xxh3_64_digest(key)[0]
    endings = chain(_ENDINGS, (b"%x" % number for number in count(len(_ENDINGS))))
    # The first byte of a token is its partition. Calling token_of here would make a scan a third slower.
    return next(prefix + each for each in endings if xxh3_64_digest(prefix + each)[0] == partition)


def find_probe_key(key: bytes) -> bytes:
    """Return a key that is as long as any of a promise, to test whether the column of ``key`` can hold one."""
    return _encode_like(key, "~" + "f" * 20)


def _encode_like(key: bytes, name: str) -> bytes:
    return name.encode() if isinstance(decode_field(key), bytes) else encode_field(name)


def is_promise_key(key: bytes) -> bool:
    """Return True if ``key`` has the form of the key of a promise."""
    return bool(_PROMISE_KEY.fullmatch(key))


def choose_ballot(floor: int, step: int) -> int:
    """Return a ballot above ``floor``, for a random ``step`` below ``STEP_COUNT``."""
    return (floor + 4 * (step + 1)) | 3


def is_ballot(version: int) -> bool:
    """Return True for the version of an update. That of a write is even, and that of an import has the remainder 1."""
    return version % 4 == 3


def choose_write_version(now: int, newest: int) -> int:
    """Return the version of a plain write, for the current time as a version and the version that it must exceed."""
    return max(now, (newest | 1) + 1)


class KeyState(NamedTuple):
    """The versions of a key's promise and row on one replica, or 0, and its write fence. It reads them in order."""

    promise: int
    version: int
    fence: int


def is_chosen(version: int, states: Iterable[KeyState]) -> bool:
    """Return True if a row is chosen, given the ``states`` of a read quorum after a write quorum had it (rule 6)."""
    return all(state.promise <= version and (state.fence <= version or state.version == version) for state in states)


class Turns:
    """The queues of the members that are updating each key, on one of its replicas. A waiting member keeps asking."""

    def __init__(self) -> None:
        self._queues: dict[bytes, dict[int, float]] = {}
        """The time at which each ticket expires, by key. The key that was asked for last is at the end."""

    def ask(self, key: bytes, ticket: int, now: float) -> bool:
        """Queue ``ticket`` unless it is queued, and return True if it has the turn."""
        queue = {other: expiry for other, expiry in self._queues.pop(key, {}).items() if expiry > now}
        queue[ticket] = now + TURN_SECONDS
        self._queues[key] = queue
        if max(self._queues[oldest := next(iter(self._queues))].values()) <= now:
            del self._queues[oldest]  # Its members have crashed.
        return next(iter(queue)) == ticket

    def finish(self, key: bytes, ticket: int) -> None:
        """End the turn or the wait of ``ticket``."""
        queue = self._queues.get(key, {})
        queue.pop(ticket, None)
        if not queue:
            self._queues.pop(key, None)
