"""The answering side of a repair: what peers ask of this node's replicas.

===========  ====================================================  ==================================
a peer asks  for                                                   answered by
===========  ====================================================  ==================================
Compare      whether the root of a range is equal                  :mod:`antientropy.participant.validation`
Locate       symbols of the sketch, hashes of the tree, digests    :class:`RowCalls`
Fetch, Push  rows, in either direction                             :class:`RowCalls`
Send         rows to be given to a third replica                   :class:`RowCalls`
===========  ====================================================  ==================================

Work on stores runs in worker threads. Every request may arrive twice, or late. Nothing of a message is applied before
all of it has been checked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import aclosing, contextmanager
from functools import partial
from random import Random
from typing import Final

import grpc
from google.protobuf.message import Message

from antientropy.config import RepairConfig
from antientropy.core.diff import locator
from antientropy.core.diff.messages import LocateRequest
from antientropy.core.rows import RowSums
from antientropy.core.tokens import TokenRange
from antientropy.errors import PeerError, PeerMessageError, StoreClosedError, StoreError, StoreFullError
from antientropy.history import RepairedRange, recall_response
from antientropy.membership import Membership
from antientropy.models import RepairStatistics
from antientropy.participant.sessions import (
    Lease,
    LeaseTable,
    ServedSession,
    SessionRegistry,
    lost_session,
    shutting_down,
)
from antientropy.participant.validation import Validator
from antientropy.replica.indexed import Replica, ReplicaSnapshot
from antientropy.replica.watermarks import WatermarkStore
from antientropy.rpc import codec
from antientropy.rpc.client import PeerClient, Spend, unthrottled
from antientropy.rpc.transport import CallError, PeerTransport
from antientropy.v1 import repair_pb2 as pb
from peerkit.logs import LogLimiter, get_logger

#: A transfer to another replica tells so often how far it is: its coordinator sees progress, and that this node lives.
_TELL_SECONDS: Final = 1.0


class RowCalls:
    """Answers Locate, Fetch, Measure, Push and Send."""

    def __init__(self, node: SessionRegistry) -> None:
        self._node = node

    async def locate(self, request: pb.LocateRequest) -> pb.LocateResponse:
        """Answer one step of finding the difference, from the snapshot of the session."""
        session = self._node.session(request.session)
        body = await self._node.in_thread(_located, request.body, session.rows())
        # Paid for with the next rows: an answer that waited for the throttle would miss its deadline.
        session.owed_bytes += len(request.body) + len(body)
        return pb.LocateResponse(body=body)

    async def fetch(self, request: pb.FetchRequest) -> AsyncGenerator[pb.RowColumns, None]:
        """Give the rows at some tokens, from the snapshot of the session."""
        session = self._node.session(request.session)
        tokens = codec.decode_tokens(request.tokens, session.token_range)
        chunks = codec.encode_rows(session.rows().rows_at(tokens.tolist()))
        while (chunk := await self._node.in_thread(next, chunks, None)) is not None:
            await self._spend(session, chunk.message.ByteSize())
            yield chunk.message

    async def measure(self, request: pb.MeasureRequest) -> pb.MeasureResponse:
        """Say how many the rows at some tokens are, and how large."""
        session = self._node.session(request.session)
        tokens = codec.decode_tokens(request.tokens, session.token_range)
        return codec.encode_sums(await self._node.in_thread(RowSums.of, session.rows().rows_at(tokens.tolist())))

    async def push(self, requests: AsyncIterator[Message]) -> pb.PushResponse:
        """Take rows: each chunk is checked whole, then applied where its rows win, durable before the next is read.

        A chunk that is repeated changes nothing.
        """
        session: ServedSession | None = None
        answer = pb.PushResponse()
        async for request in requests:
            if not isinstance(request, pb.PushRequest):
                raise TypeError(f"the transport gave a {type(request).__name__} to Push")
            if request.session and session is not None and request.session != session.name:
                raise PeerMessageError("a stream of rows belongs to two sessions")
            session = self._node.session(request.session if session is None else session.name)
            rows = await self._node.in_thread(codec.decode_rows, request.rows, session.token_range)
            await self._spend(session, request.ByteSize())
            apply = partial(self._node.replicas[session.keyspace].store.apply, rows, from_repair=True)
            answer.rows_applied += await self._node.in_thread(apply)
            answer.rows_received += len(rows)
        return answer

    async def _spend(self, session: ServedSession, size: int) -> None:
        """Wait for the throttle.

        Raises:
            CallError: the session has ended meanwhile.
        """
        owed, session.owed_bytes = session.owed_bytes, 0
        await self._node.spend(owed + size)
        if session.closed:
            raise lost_session()

    async def send(self, request: pb.SendRequest) -> AsyncGenerator[pb.SendResponse, None]:
        """Give rows of the snapshot to another replica, and tell how far it is; the last answer is the result."""
        session = self._node.session(request.session)
        tokens = codec.decode_tokens(request.tokens, session.token_range).tolist()
        target = codec.check_endpoint(request.target)
        here = self._node.membership.local_endpoint
        if target == here or not self._node.holds(session.keyspace, session.token_range, target):
            raise PeerMessageError(f"{target} is no other replica of {session.token_range} of {session.keyspace}")
        snapshot, statistics, sent = session.rows(), RepairStatistics(), [0]
        client = PeerClient(
            target,
            self._node.transport.calls(target),
            keyspace=session.keyspace,
            token_range=session.token_range,
            session=session.name,
            owner=session.owner,
            config=self._node.config,
            statistics=statistics,
            random=self._node.random,
            alive=lambda: self._node.membership.is_alive(target) and not session.closed,
            spend=self._node.spend,
            executor=self._node.executor,
        )
        client.join_session()
        pushing = asyncio.create_task(client.push(lambda: snapshot.rows_at(tokens), sent.append), name="repair send")
        try:
            pause = min(_TELL_SECONDS, self._node.config.rpc_timeout_seconds / 4)
            while not (await asyncio.wait({pushing}, timeout=pause))[0]:
                if session.closed:
                    raise lost_session()
                yield pb.SendResponse(rows_sent=sent[-1])
            answer = pb.SendResponse()
            try:
                moved = pushing.result()
                answer.rows_sent, answer.rows_applied = moved.sent, moved.applied
            except PeerError as error:
                answer.target_failure = error.detail
            answer.row_bytes, answer.other_bytes = statistics.move_bytes, statistics.find_bytes
            yield answer
        finally:
            pushing.cancel()
            await asyncio.gather(pushing, return_exceptions=True)


def _located(body: bytes, snapshot: ReplicaSnapshot) -> bytes:
    """Answer a step of the locator. Runs in a worker thread."""
    request = LocateRequest.decode(body)
    return locator.answer(request, snapshot).encode(request)


logger = get_logger(__name__)


class PeerService:
    """Serves the replicas of a node to its peers: a :class:`~antientropy.rpc.transport.PeerAnswers`.

    Give it to a transport (``antientropy.rpc.transport.register``), call :meth:`sweep` now and then, :meth:`stop` it.

    Args:
        replicas: By keyspace.
        membership: Who holds what.
        config: Deadlines and limits.
        transport: For rows that go to a third replica directly.
        executor: For all work on stores.
        random: Pauses between attempts.
        spend: The throttle.
        epoch_seconds: The wall clock.
        repaired: The ranges of a keyspace that this node has repaired with all replicas.
    """

    def __init__(
        self,
        replicas: Mapping[str, Replica],
        membership: Membership,
        config: RepairConfig,
        *,
        transport: PeerTransport,
        executor: Executor,
        random: Random,
        spend: Spend = unthrottled,
        epoch_seconds: Callable[[], float] = time.time,
        repaired: Callable[[str], Sequence[RepairedRange]] = lambda _keyspace: (),
    ) -> None:
        self._repaired = repaired
        self.marks: Final = {name: WatermarkStore(replica.store) for name, replica in replicas.items()}
        """What each replica has promised about deletes, by keyspace; the coordinator of this node works with it too."""
        self._node = SessionRegistry(
            replicas=replicas,
            marks=self.marks,
            membership=membership,
            config=config,
            transport=transport,
            executor=executor,
            random=random,
            spend=spend,
            epoch_seconds=epoch_seconds,
            leases=LeaseTable(config.lease_seconds),
        )
        self._comparisons = Validator(self._node)
        self._rows = RowCalls(self._node)
        self._refusals = LogLimiter()

    @property
    def session_count(self) -> int:
        """Sessions that are open here."""
        return len(self._node.sessions)

    @property
    def snapshot_count(self) -> int:
        """Snapshots that are held for coordinators."""
        return self._node.snapshot_count

    def purges_permitted(self, keyspace: str) -> list[tuple[TokenRange, int]]:
        """Ranges, and up to which version coordinators have said that all their replicas are repaired."""
        return list(self._node.purges.get(keyspace, {}).items())

    # --- leases of the own sessions, for the coordinator of this node ---

    def hold(self, keyspace: str, token_range: TokenRange, session: int) -> Lease | None:
        """Take or renew the lease that this node needs as a coordinator, or return the one that is in the way."""
        now, owner = asyncio.get_running_loop().time(), self._node.membership.local_endpoint
        return self._node.leases.acquire(keyspace, token_range, owner=owner, session=session, now=now)

    def keep(self, session: int) -> bool:
        """Renew it; False: it is gone."""
        return self._node.leases.renew(session, asyncio.get_running_loop().time())

    def release(self, session: int) -> None:
        """Give it back."""
        self._node.leases.release(session)

    # --- life ---

    async def sweep(self) -> None:
        """Close the sessions whose coordinator is silent. To be called a few times in ``lease_seconds``."""
        await self._node.sweep()

    async def stop(self) -> None:
        """Close every session and refuse further calls. Idempotent."""
        self._node.stopped = True
        for session in list(self._node.sessions.values()):
            await self._node.close(session)

    # --- calls ---

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        """As the Protocol says."""
        with self._answering(caller):
            match request:
                case pb.CompareRequest():
                    return await self._comparisons.compare(request)
                case pb.LocateRequest():
                    return await self._rows.locate(request)
                case pb.MeasureRequest():
                    return await self._rows.measure(request)
                case pb.RecallRequest():
                    return recall_response(self._repaired(request.keyspace))
                case pb.HeartbeatRequest():
                    self._node.session(request.session)
                    return pb.HeartbeatResponse()
                case pb.CloseRequest():
                    session = self._node.find(request.session)
                    if session is not None:
                        await self._node.close(session)
                    return pb.CloseResponse()
            raise CallError(grpc.StatusCode.UNIMPLEMENTED, f"{method} is not served")

    async def response_stream(self, method: str, request: Message, caller: str) -> AsyncGenerator[Message, None]:
        """As the Protocol says."""
        with self._answering(caller):
            stream: AsyncGenerator[Message, None]
            match request:
                case pb.FetchRequest():
                    stream = self._rows.fetch(request)
                case pb.SendRequest():
                    stream = self._rows.send(request)
                case _:
                    raise CallError(grpc.StatusCode.UNIMPLEMENTED, f"{method} is not served")
            async with aclosing(stream):
                async for answer in stream:
                    yield answer

    async def request_stream(self, method: str, requests: AsyncIterator[Message], caller: str) -> Message:
        """As the Protocol says."""
        with self._answering(caller):
            if method != "Push":
                raise CallError(grpc.StatusCode.UNIMPLEMENTED, f"{method} is not served")
            return await self._rows.push(requests)

    @contextmanager
    def _answering(self, caller: str) -> Iterator[None]:
        """Turns what can go wrong in a call into its status: one translation for all calls."""
        try:
            if self._node.stopped:
                raise shutting_down()
            yield
        except CallError as error:
            self._log(caller, error)
            raise
        except PeerMessageError as error:
            raise self._log(caller, CallError(grpc.StatusCode.INVALID_ARGUMENT, str(error))) from error
        except StoreClosedError as error:
            raise self._log(caller, lost_session()) from error
        except StoreFullError as error:
            raise self._log(caller, CallError(grpc.StatusCode.RESOURCE_EXHAUSTED, str(error))) from error
        except StoreError as error:
            raise self._log(caller, CallError(grpc.StatusCode.FAILED_PRECONDITION, str(error))) from error

    def _log(self, caller: str, error: CallError) -> CallError:
        # A peer that is wrong repeats itself; texts of one reason differ in names and numbers, so the status counts.
        held_back = self._refusals.acquire((caller.rpartition(":")[0] or caller, error.code))
        if held_back is not None:
            logger.warning(
                "repair call of %s refused: %s: %s (held_back=%d)", caller, error.code.name, error.detail, held_back
            )
        return error
