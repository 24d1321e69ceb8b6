"""Sessions that this node answers as a replica, with their leases and snapshots.

A session belongs to a coordinator and a range. It opens with a comparison of roots and is kept by every request of its
coordinator, heartbeats included. When those stop, its lease ends, and :meth:`Serving.sweep` closes it: who was killed
blocks nobody for longer than a lease lasts. The coordinator holds a lease of its own node, too, so that a range of a
keyspace is repaired once at a time.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final, TypeVar, TypeVarTuple

import grpc

from antientropy.config import RepairConfig
from antientropy.core.tokens import TokenRange, subtract
from antientropy.limits import FINISHED_SESSIONS_MAX, LEASE_AGE_SECONDS_MAX
from antientropy.membership import Membership
from antientropy.replica.indexed import Replica, ReplicaSnapshot, close_in_thread
from antientropy.replica.watermarks import ReplicaMarks
from antientropy.rpc.client import Spend
from antientropy.rpc.transport import CallError, PeerTransport
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import get_logger

#: Bits of a session's name that are drawn: two coordinators that begin in the same 32 ms meet once in 2**27.
_RANDOM_BITS: Final = 27
#: The rest counts 32 ms since the epoch, until the year 2109.
_TICK_BITS: Final = 5


def new_session(epoch_seconds: float, random: Random) -> int:
    """The name of a session that begins now: 64 bits, greater than those of earlier sessions of the same owner.

    By that order a coordinator that was restarted takes its own leases over.
    """
    ticks = int(epoch_seconds * 1000) >> _TICK_BITS
    return (ticks << _RANDOM_BITS | random.getrandbits(_RANDOM_BITS)) & (2**64 - 1)


@dataclass(frozen=True, slots=True)
class Lease:
    """The right of a session to repair a range."""

    keyspace: str
    token_range: TokenRange
    owner: str
    """The coordinator's endpoint."""
    session: int
    expires_at: float
    """Seconds of the clock that the table is asked with."""
    ends_at: float
    """No renewal goes beyond it."""


class LeaseTable:
    """The leases of a node. Time is an argument; nothing here waits.

    Args:
        lease_seconds: How long a lease lives without being renewed.
    """

    def __init__(self, lease_seconds: float) -> None:
        self.lease_seconds: Final = lease_seconds
        self._leases: dict[int, Lease] = {}

    def acquire(self, keyspace: str, token_range: TokenRange, *, owner: str, session: int, now: float) -> Lease | None:
        """Take or renew the lease of a session, or return the one that is in the way.

        A later session of the same owner takes over: its earlier ones are those of a coordinator that was restarted.
        """
        self._leases = {name: held for name, held in self._leases.items() if held.expires_at > now}
        own = self._leases.get(session)
        ends_at = now + LEASE_AGE_SECONDS_MAX if own is None else own.ends_at
        lease = Lease(keyspace, token_range, owner, session, min(now + self.lease_seconds, ends_at), ends_at)
        in_the_way = [
            held
            for held in self._leases.values()
            if held.keyspace == keyspace and held.token_range.intersection(token_range) is not None
        ]
        denying = [held for held in in_the_way if held.owner != owner or held.session > session]
        if own is not None and replace(own, expires_at=lease.expires_at) != lease:
            # Two sessions of one name.
            denying = [own]
        if denying:
            return denying[0]
        for held in in_the_way:
            del self._leases[held.session]
        self._leases[session] = lease
        return None

    def renew(self, session: int, now: float) -> bool:
        """Keep a lease; False: there is none any more."""
        if not self.holds(session, now):
            return False
        lease = self._leases[session]
        self._leases[session] = replace(lease, expires_at=min(now + self.lease_seconds, lease.ends_at))
        return True

    def release(self, session: int) -> None:
        """Give a lease back, if there is one."""
        self._leases.pop(session, None)

    def holds(self, session: int, now: float) -> bool:
        """Whether the session's lease is in force."""
        lease = self._leases.get(session)
        return lease is not None and lease.expires_at > now


logger = get_logger(__name__)

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")


@dataclass(slots=True, eq=False)
class ServedSession:
    """One session of a coordinator."""

    name: int
    keyspace: str
    token_range: TokenRange
    owner: str
    """The coordinator's endpoint."""
    snapshot: ReplicaSnapshot | None = None
    turn: int = -1
    """Of the last comparison that was answered. One that is repeated gets the same answer."""
    answer: pb.CompareResponse | None = None
    hashes: int = 0
    """Which hashes its coordinator speaks."""
    owed_bytes: int = 0
    """Of answers that the throttle has not been told of yet."""
    closed: bool = False
    comparing: asyncio.Lock = field(default_factory=asyncio.Lock)

    def rows(self) -> ReplicaSnapshot:
        """The snapshot.

        Raises:
            CallError: there is none.
        """
        if self.snapshot is None:
            raise lost_session()
        return self.snapshot


@dataclass(slots=True, eq=False)
class SessionRegistry:
    """The answering side of one node. For its event loop."""

    replicas: Mapping[str, Replica]
    marks: Mapping[str, ReplicaMarks]
    membership: Membership
    config: RepairConfig
    transport: PeerTransport
    executor: Executor
    random: Random
    spend: Spend
    epoch_seconds: Callable[[], float]
    leases: LeaseTable
    """Also those that this node holds as a coordinator."""
    sessions: dict[int, ServedSession] = field(default_factory=dict)
    """Those that are open, by name."""
    closed: OrderedDict[int, ServedSession] = field(default_factory=OrderedDict)
    """The last ones that have closed, by name: late messages must not open them again."""
    purges: dict[str, dict[TokenRange, int]] = field(default_factory=dict)
    """By keyspace and range: all replicas have recorded that they are repaired up to this version."""
    stopped: bool = False

    async def in_thread(self, function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
        """Run work on a store in a worker thread.

        Raises:
            CallError: the node is shutting down.
        """
        if self.stopped:
            raise shutting_down()
        return await asyncio.get_running_loop().run_in_executor(self.executor, function, *arguments)

    def holds(self, keyspace: str, token_range: TokenRange, endpoint: str = "") -> bool:
        """Whether this node, and ``endpoint`` with it, holds every token of a range."""
        held = [part for part in self.membership.ranges(keyspace) if not endpoint or endpoint in part.replicas]
        return not subtract(token_range, [part.token_range for part in held])

    # --- sessions ---

    @property
    def snapshot_count(self) -> int:
        """Sessions that hold a snapshot."""
        return sum(session.snapshot is not None for session in self.sessions.values())

    def open(self, keyspace: str, token_range: TokenRange, owner: str, name: int) -> ServedSession | Lease:
        """Open a session, or return the lease that is in the way; :meth:`sweep` closes what it supersedes."""
        in_the_way = self.leases.acquire(keyspace, token_range, owner=owner, session=name, now=_now())
        if in_the_way is not None:
            return in_the_way
        turn = self.closed[name].turn if name in self.closed else -1
        return self.sessions.setdefault(name, ServedSession(name, keyspace, token_range, owner, turn=turn))

    def find(self, name: int) -> ServedSession | None:
        """The open session of that name, its lease renewed."""
        return self.sessions.get(name) if self.leases.renew(name, _now()) else None

    def session(self, name: int) -> ServedSession:
        """As :meth:`find`.

        Raises:
            CallError: it is not open.
        """
        session = self.find(name)
        if session is None:
            raise lost_session()
        return session

    async def close(self, session: ServedSession) -> None:
        """Give snapshot and lease back, also when the caller is cancelled meanwhile. Idempotent."""
        if session.closed:
            return
        session.closed = True
        self.closed[session.name] = session
        self.closed.move_to_end(session.name)
        if len(self.closed) > FINISHED_SESSIONS_MAX:
            self.closed.popitem(last=False)
        if self.sessions.get(session.name) is session:
            del self.sessions[session.name]
            self.leases.release(session.name)
        await self.drop_snapshot(session)

    async def drop_snapshot(self, session: ServedSession) -> None:
        """Close the snapshot; the session stays."""
        snapshot, session.snapshot = session.snapshot, None
        if snapshot is not None:
            await close_in_thread(self.executor, snapshot.close)

    async def sweep(self) -> None:
        """Close the sessions whose lease has expired or was taken over."""
        for session in list(self.sessions.values()):
            if not self.leases.holds(session.name, _now()):
                logger.warning(
                    "repair session %016x of %s closed: its coordinator was silent for %g s, or has begun another one",
                    session.name,
                    session.owner,
                    self.leases.lease_seconds,
                )
                await self.close(session)


def lost_session() -> CallError:
    """The answer to messages of a session that is not open."""
    return CallError(
        grpc.StatusCode.ABORTED,
        "unknown repair session: it was closed, its coordinator was silent for too long, or this node was restarted",
    )


def late_message() -> CallError:
    """The answer to messages that a session has left behind."""
    return CallError(grpc.StatusCode.ABORTED, "late message of a repair session that has gone on since")


def shutting_down() -> CallError:
    """The answer to calls when the node stops."""
    return CallError(grpc.StatusCode.UNAVAILABLE, "this node is shutting down")


def _now() -> float:
    return asyncio.get_running_loop().time()
