"""Answers comparisons of roots. With them sessions open, are renewed, and close.

In this order: the lease, what the session records about deletes (the fence before anything is looked at), the roots,
and only if those differ a snapshot. An equal pair opens nothing and reads no rows.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future
from functools import partial
from typing import Final

import grpc
import numpy as np
from numpy.typing import NDArray

from antientropy.core import hashing
from antientropy.core import tombstones
from antientropy.core.merkle import Root
from antientropy.core.tokens import TokenRange
from antientropy.errors import PeerMessageError, TooLongAwayError
from antientropy.limits import SERVED_SESSIONS_MAX
from antientropy.participant.sessions import Lease, ServedSession, SessionRegistry, late_message, lost_session
from antientropy.replica.indexed import Replica, ReplicaSnapshot, close_in_thread, open_in_thread
from antientropy.replica.watermarks import check_not_stale
from antientropy.rpc import codec
from antientropy.rpc.transport import CallError
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: A comparison waits so long for an index that is being made: a small one is there by then, and far below deadlines.
_INDEX_WAIT_SECONDS: Final = 1.0


class _Refused(Exception):  # noqa: N818 - no error: an answer
    """The comparison is not made; ``refusal`` is the answer."""

    def __init__(self, kind: pb.Refusal.Kind.ValueType, detail: str, holder: str = "") -> None:
        self.refusal: Final = pb.Refusal(kind=kind, detail=detail, holder=holder)
        super().__init__(detail)


class Validator:
    """Answers Compare."""

    def __init__(self, node: SessionRegistry) -> None:
        self._node = node
        self._opening_snapshots = 0
        self._rebuilding: dict[Replica, Future[None]] = {}

    async def compare(self, request: pb.CompareRequest) -> pb.CompareResponse:
        """Compare roots; open, renew or close the session of the request."""
        replica = self._node.replicas.get(request.keyspace)
        try:
            if replica is not None and not replica.is_ready:
                await self._wait_for_index(replica, request.keyspace)
            return await self._compare(request)
        except _Refused as refused:
            return pb.CompareResponse(refusal=refused.refusal)

    async def _wait_for_index(self, replica: Replica, keyspace: str) -> None:
        """Wait briefly for the replica's index, and reject the request if it is still being built.

        Building the index of a large store takes minutes, so neither side waits for it within one call.

        Raises:
            StoreError: The rows cannot be read. The next request retries the build.
            _Refused: The index is not ready yet.
        """
        index_build = asyncio.wrap_future(replica.open_in_background())
        try:
            if (await asyncio.wait({index_build}, timeout=_INDEX_WAIT_SECONDS))[0]:
                return index_build.result()
        finally:
            index_build.cancel()
        raise _Refused(
            pb.Refusal.KIND_NOT_READY,
            f"{self._node.membership.local_endpoint} is making its index of {keyspace}, "
            f"{int(replica.build_progress * 100)}% done; repair again when it is ready",
        )

    async def _compare(self, request: pb.CompareRequest) -> pb.CompareResponse:
        if not request.session:
            if request.open != pb.CompareRequest.OPEN_NONE:
                raise PeerMessageError("a session is to be opened, but has no name")
            keyspace, token_range = self._place(request)
            floors = await self._node.in_thread(self._floors, keyspace, token_range, request)
            replica = self._node.replicas[keyspace]
            return await self._compare_roots(replica, token_range, request, floors, request.hashes)
        known = self._node.find(request.session)
        if known is None and request.session in self._node.closed:
            before = self._node.closed[request.session]
            if request.turn <= before.turn:
                return _repeated(request, before)
        session = await self._open(request) if known is None else known
        if request.keyspace and (request.keyspace, codec.range_of(request)) != (session.keyspace, session.token_range):
            raise PeerMessageError(f"session {session.name:016x} is of another keyspace or range")
        async with session.comparing:
            if request.turn <= session.turn:
                return _repeated(request, session)
            if session.closed:
                # Its first caller had gone, and this is the repetition: as if it had come a moment later.
                return await self._compare(request)
            keeps = known is not None  # whatever fails
            try:
                answer = await self._compare_in(session, request)
                session.turn, session.answer = request.turn, answer
                keeps = _keeps(request, answer)
            except _Refused:
                keeps = False
                raise
            else:
                return answer
            finally:
                if not keeps:
                    await self._node.close(session)

    async def _open(self, request: pb.CompareRequest) -> ServedSession:
        """A session for a request that names all of it."""
        if not request.keyspace:
            raise lost_session()
        keyspace, token_range = self._place(request)
        owner = self._owner(request, keyspace, token_range)
        if len(self._node.sessions) >= SERVED_SESSIONS_MAX:
            raise _Refused(pb.Refusal.KIND_BUSY, f"{SERVED_SESSIONS_MAX} repair sessions are open here; try later")
        session = self._node.open(keyspace, token_range, owner, request.session)
        await self._node.sweep()
        if isinstance(session, Lease):
            raise _Refused(
                pb.Refusal.KIND_LEASED,
                f"{token_range} of {keyspace} is being repaired by {session.owner} (session {session.session:016x})",
                session.owner,
            )
        return session

    def _owner(self, request: pb.CompareRequest, keyspace: str, token_range: TokenRange) -> str:
        """The coordinator: by name, or by its place among the replicas that both sides see alike."""
        if not request.owner_place:
            return codec.check_endpoint(request.owner)
        if not request.replicas:
            raise PeerMessageError("an owner by its place among replicas that are not told")
        self._check_ring(keyspace, token_range, request.replicas)
        held = next(
            part.replicas
            for part in self._node.membership.ranges(keyspace)
            if part.token_range.intersection(token_range) is not None
        )
        if request.owner_place > len(held):
            raise PeerMessageError(f"an owner at place {request.owner_place} of {len(held)} replicas")
        return sorted(held)[request.owner_place - 1]

    def _place(self, request: pb.CompareRequest) -> tuple[str, TokenRange]:
        """Keyspace and range of a request: served here, and held by this node as a whole."""
        keyspace, token_range = codec.check_keyspace(request.keyspace), codec.range_of(request)
        if keyspace not in self._node.replicas:
            raise CallError(grpc.StatusCode.NOT_FOUND, f"keyspace {keyspace!r} is not served here")
        self._check_ring(keyspace, token_range)
        return keyspace, token_range

    def _check_ring(self, keyspace: str, token_range: TokenRange, replicas: int = 0) -> None:
        """Refuse a range that this node does not hold, or that the coordinator believes on other replicas."""
        node = self._node
        if not node.holds(keyspace, token_range):
            detail = f"{node.membership.local_endpoint} does not hold all of {token_range} of {keyspace}"
        elif replicas and any(
            codec.hash_of_replicas(held.replicas) != replicas
            for held in node.membership.ranges(keyspace)
            if held.token_range.intersection(token_range) is not None
        ):
            detail = f"{node.membership.local_endpoint} sees other replicas of {token_range} of {keyspace}"
        else:
            return
        detail += ": the ring has changed, so repair again when it has settled"
        raise _Refused(pb.Refusal.KIND_NOT_A_REPLICA, detail)

    async def _compare_in(self, session: ServedSession, request: pb.CompareRequest) -> pb.CompareResponse:
        """One comparison of a session: what it records first, then roots, then, if they differ, a new snapshot."""
        node, keyspace, token_range = self._node, session.keyspace, session.token_range
        self._check_ring(keyspace, token_range, request.replicas)
        theirs = self._checked(session, request)
        recorded = await self._record(session, request)
        await node.drop_snapshot(session)
        session.hashes = request.hashes or session.hashes
        floors = await node.in_thread(self._floors, keyspace, token_range, request)
        replica = node.replicas[keyspace]
        answer = await self._compare_roots(replica, token_range, request, floors, session.hashes)
        answer.repaired_version = recorded
        if answer.hashes or answer.equal or request.open == pb.CompareRequest.OPEN_NONE:
            return answer
        snapshot = await self._open_snapshot(session, replica, floors)
        # What was purged before the snapshot was opened is gone from it: floors must be no less.
        has_purged = not np.array_equal(await node.in_thread(self._floors, keyspace, token_range, request), floors)
        if has_purged or snapshot.root == theirs or snapshot.epoch != codec.decode_hashes(session.hashes)[1]:
            # Something has changed since the roots were compared.
            return await self._compare_in(session, request)
        if not request.forced:
            try:
                local = node.membership.local_endpoint
                await node.in_thread(check_not_stale, node.marks[keyspace], snapshot, floors, local, node.config)
            except TooLongAwayError as error:
                raise _Refused(pb.Refusal.KIND_TOO_LONG_AWAY, str(error)) from None
        answer.rows_more = snapshot.root.count - request.row_count
        return answer

    def _checked(self, session: ServedSession, request: pb.CompareRequest) -> Root:
        """All that can be wrong with a request, before any of it is recorded. Returns the coordinator's root."""
        floors = codec.decode_floors(request.floors, session.token_range)
        if request.repaired_version:
            self._check_past(int(floors.max()))
        _, epoch = codec.decode_hashes(request.hashes or session.hashes)
        codec.check_epoch(epoch, self._node.replicas[session.keyspace].epoch)
        for version in (request.repaired_version, request.purge_version):
            if version:
                self._past_version(version)
        return codec.root_of(request.root_digest, request.row_count)

    async def _record(self, session: ServedSession, request: pb.CompareRequest) -> bytes:
        """Fence, confirmation and permission of a request. Returns what answers the confirmation."""
        marks = self._node.marks[session.keyspace]
        if request.purge_version:
            permitted = self._node.purges.setdefault(session.keyspace, {})
            permitted[session.token_range] = self._past_version(request.purge_version)
        if request.repaired_version:
            as_of = self._past_version(request.repaired_version)
            told = codec.decode_floors(request.floors, session.token_range)
            await self._node.in_thread(marks.raise_fence, session.name, session.token_range, as_of, told)
        if not request.confirmed_session:
            return b""
        held = [part.token_range for part in self._node.membership.ranges(session.keyspace)]
        floors = codec.decode_floors(request.floors, session.token_range)
        await self._node.in_thread(marks.confirm, request.confirmed_session, held, floors)
        return codec.encode_version(await self._node.in_thread(marks.read_repaired_version, session.token_range))

    def _past_version(self, data: bytes) -> int:
        """A version of the past: a fence in the future would keep the application's own writes out."""
        version = codec.decode_version(data)
        self._check_past(version)
        return version

    def _check_past(self, version: int) -> None:
        version_at = self._node.config.version_at
        if version_at is None:
            raise PeerMessageError("versions tell no time here, so nothing is recorded; set version_at on every node")
        if version > version_at(self._node.epoch_seconds()):
            raise PeerMessageError(f"version {version} lies in the future of this node; look at the clocks of both")

    def _floors(self, keyspace: str, token_range: TokenRange, request: pb.CompareRequest) -> NDArray[np.uint64]:
        """The greatest floors of both sides."""
        if request.forced:
            return codec.NO_FLOORS
        theirs = codec.decode_floors(request.floors, token_range)
        own = self._node.marks[keyspace].read().floors
        return tombstones.merged(theirs, np.where(tombstones.buckets_touched(token_range), own, np.uint64(0)))

    async def _compare_roots(
        self,
        replica: Replica,
        token_range: TokenRange,
        request: pb.CompareRequest,
        floors: NDArray[np.uint64],
        hashes: int,
    ) -> pb.CompareResponse:
        theirs = codec.root_of(request.root_digest, request.row_count)
        hash_version, epoch = codec.decode_hashes(hashes)
        if hash_version != hashing.HASH_VERSION:
            raise _Refused(
                pb.Refusal.KIND_HASH_VERSION,
                f"hash version {hash_version} is not spoken by {self._node.membership.local_endpoint} (but "
                f"{hashing.HASH_VERSION}); run one release on all replicas",
            )
        ours = await self._node.in_thread(replica.root, token_range, floors)
        own = replica.epoch
        if epoch != own:
            self._follow_epoch(replica, epoch, own)
            # That of before, although the hashes of few rows may be ready by now: nothing was compared.
            return pb.CompareResponse(hashes=codec.encode_hashes(hashing.HASH_VERSION, own))
        equal = ours == theirs
        answer = pb.CompareResponse(equal=equal, rows_more=0 if equal else ours.count - theirs.count)
        # Those of an equal replica count as well: a third one may hold what was deleted there and purged.
        encoded = codec.encode_floors(floors, token_range)
        if encoded != request.floors:
            answer.floors = encoded
        return answer

    def _follow_epoch(self, replica: Replica, epoch: int, own: int) -> None:
        """Make the hashes anew in the epoch of a peer that is ahead; it asks again."""
        codec.check_epoch(epoch, own)
        before = self._rebuilding.get(replica)
        if epoch > own and (before is None or before.done()):
            logger.info("hashes are made anew in epoch %d, which a peer uses; that of before was %d", epoch, own)
            self._rebuilding[replica] = replica.rebuild(epoch)

    async def _open_snapshot(
        self, session: ServedSession, replica: Replica, floors: NDArray[np.uint64]
    ) -> ReplicaSnapshot:
        node = self._node
        if node.snapshot_count + self._opening_snapshots >= node.config.sessions_max:
            raise _Refused(
                pb.Refusal.KIND_BUSY,
                f"{node.config.sessions_max} repair sessions are open at {node.membership.local_endpoint}; "
                "try again when one has ended",
            )
        self._opening_snapshots += 1
        try:
            snapshot = await open_in_thread(node.executor, partial(replica.snapshot, session.token_range, floors))
        finally:
            self._opening_snapshots -= 1
        if session.closed or node.stopped:
            await close_in_thread(node.executor, snapshot.close)
            raise lost_session()
        session.snapshot = snapshot
        return snapshot


def _repeated(request: pb.CompareRequest, session: ServedSession) -> pb.CompareResponse:
    """The answer that was given before; a comparison that came too late has none."""
    if request.turn < session.turn or session.answer is None:
        raise late_message()
    return session.answer


def _keeps(request: pb.CompareRequest, answer: pb.CompareResponse) -> bool:
    """Whether the session is open after this answer."""
    if answer.hashes or request.open == pb.CompareRequest.OPEN_NONE:
        return False
    return request.open == pb.CompareRequest.OPEN_ALWAYS or not answer.equal
