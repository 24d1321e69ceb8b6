"""Calls between replicas over a network that loses, delays, repeats, reorders and replays, and with peers that lie."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any

import grpc
import numpy as np
import pytest
from google.protobuf.message import Message
from repair_peers import FULL, Node, Once, World, fetch_tokens, gone, in_order, opening, push_tokens, row, until

from antientropy.core import hashing
from antientropy.core.diff.locator import Locator
from antientropy.core.diff.messages import LocateRequest, RowsRequest
from antientropy.core.merkle import EMPTY_ROOT, Root
from antientropy.core.rows import Row
from antientropy.errors import PeerError, SessionLostError, StoreClosedError
from antientropy.replica.indexed import ReplicaSnapshot
from antientropy.rpc import codec as wire
from antientropy.rpc.client import PeerClient, RetryPolicy
from antientropy.rpc.codec import OpenSession
from antientropy.rpc.transport import CallError
from antientropy.testing.transport import MemoryTransport, serve
from antientropy.v1 import repair_pb2 as pb
from peerkit.rpc.fake_network import Crossing, FaultKind

SHORT: dict[str, Any] = {"rpc_timeout_seconds": 0.1, "not_ready_wait_seconds": 0.2}
PATIENT = RetryPolicy(30, 0.001, 0.002)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    yield world
    await world.close()


def watch(world: World) -> list[Crossing]:
    """The requests that cross from now on."""
    seen: list[Crossing] = []

    def faults(crossing: Crossing) -> None:
        if crossing.is_request:
            seen.append(crossing)

    world.network.faults = faults
    return seen


def tokens_of(rows: list[Row]) -> Any:
    return np.unique(np.array([one.token for one in rows], np.uint64))


async def fetched(client: PeerClient, rows: list[Row]) -> list[Row]:
    return [one async for some in client.fetch(tokens_of(rows)) for one in some]


async def repaired(client: PeerClient, here: Node) -> None:
    """Everything that one session does: compare, locate, fetch, push, verify; ``here`` and the peer are equal then."""
    answer = await client.compare(here.root())
    snapshot = here.replica.snapshot(FULL)
    try:
        locator = Locator(snapshot, remote_count=answer.root_count)
        while (request := locator.next_request()) is not None:
            locator.feed(await client.locate(request))
        found = locator.difference
        if len(push_tokens(found)):
            moved = await client.push(lambda: snapshot.rows_at(push_tokens(found).tolist()))
            assert moved.rows_sent == len(push_tokens(found))
        if len(fetch_tokens(found)):
            rows = [one async for some in client.fetch(fetch_tokens(found)) for one in some]
            assert [one.token for one in rows] == fetch_tokens(found).tolist()
            here.store.apply(rows, from_repair=True)
    finally:
        snapshot.close()
    assert (await client.compare(here.root())).equal


# --- every fault, at every step ---

CALLS = ["Compare", "Locate", "Push", "Fetch"]


@pytest.mark.parametrize("is_request", [True, False], ids=["request", "answer"])
@pytest.mark.parametrize("method", CALLS)
@pytest.mark.parametrize("kind", [FaultKind.DROP, FaultKind.DELAY, FaultKind.REPEAT])
async def test_one_fault_anywhere_changes_nothing_but_the_time(
    world: World, kind: FaultKind, method: str, is_request: bool
) -> None:
    common = [row(number) for number in range(300)]
    here = world.node(common + [row(number) for number in range(1_000, 1_050)])
    there = world.node(common + [row(number) for number in range(2_000, 2_050)] + [gone(5, 9)])
    world.network.faults = Once(kind, method, is_request, seconds=0.02)
    client = world.client(there, retry=PATIENT, **SHORT)
    await repaired(client, here)
    assert here.rows() == there.rows()
    assert (there.service.session_count, there.service.snapshot_count, client.is_session_open) == (0, 0, False)
    await asyncio.sleep(0.03)
    assert (there.service.session_count, there.service.snapshot_count) == (0, 0)
    assert here.rows() == there.rows()


# --- what is repeated is answered as before ---


async def test_a_push_that_gets_further_each_time_is_not_given_up_and_pays_for_its_rows_once(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("antientropy.rpc.codec.CHUNK_ROWS_SENT_MAX", 10)
    there = world.node([row(1)])
    client = world.client(there, **SHORT)
    await client.compare(EMPTY_ROOT)
    faults = [Once(FaultKind.DROP, "Push", index=index) for index in range(2, 8)]
    world.network.faults = lambda crossing: next(filter(None, (fault(crossing) for fault in faults)), None)
    moved = await client.push(lambda: iter(in_order([row(number) for number in range(100, 200)])))
    assert moved.rows_sent == 100
    assert len(there.rows()) == 101
    assert client.request_count >= 1 + 7


async def test_a_fetch_that_is_cut_off_goes_on_where_it_was_and_gives_no_row_twice(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("antientropy.rpc.codec.CHUNK_ROWS_SENT_MAX", 10)
    monkeypatch.setattr(hashing, "token_of", lambda key: int(key[3:]) // 4)
    rows = in_order([row(number) for number in range(100)])
    there = world.node(rows)
    client = world.client(there, **SHORT)
    await client.compare(EMPTY_ROOT)
    world.network.faults = Once(FaultKind.DROP, "Fetch", is_request=False, index=4)
    got = await fetched(client, rows)
    assert sorted(one.key for one in got) == sorted(one.key for one in rows)
    assert client.request_count == 3


async def test_a_holder_that_could_not_reach_the_target_tries_again_within_the_call(world: World) -> None:
    rows = in_order([row(number) for number in range(50)])
    holder, target = world.node(rows, **SHORT), world.node()
    session = world.session()
    client, at_target = world.client(holder, session=session), world.client(target, session=session)
    await client.compare(EMPTY_ROOT)
    await at_target.compare(EMPTY_ROOT, open_session=OpenSession.ALWAYS)
    world.network.faults = Once(FaultKind.DROP, "Push", is_request=False)
    moved = await client.send_rows(target.endpoint, tokens_of(rows))
    assert moved.rows_sent == 50
    assert target.rows() == holder.rows()


async def test_a_transfer_ends_with_its_session(world: World) -> None:
    rows = in_order([row(number) for number in range(50)])
    holder, target = world.node(rows), world.node()
    client, at_target = (
        world.client(node, session=session) for session in [world.session()] for node in (holder, target)
    )
    await client.compare(EMPTY_ROOT)
    await at_target.compare(EMPTY_ROOT, open_session=OpenSession.ALWAYS)
    world.network.faults = Once(FaultKind.DROP, "Push", times=100)
    sending = asyncio.ensure_future(client.send_rows(target.endpoint, tokens_of(rows)))
    seen = world.network.messages
    await until(lambda: seen[holder.endpoint, target.endpoint] > 0)
    await client.close_session()
    with pytest.raises(SessionLostError):
        await sending
    assert holder.service.session_count == 0
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "repair send"]


# --- late and replayed messages ---


async def test_messages_of_a_closed_session_are_refused_or_answered_as_then(world: World) -> None:
    here, there = world.node(), world.node([row(1)])
    seen = watch(world)
    client = world.client(there)
    await repaired(client, here)
    await client.compare(EMPTY_ROOT)
    await client.push(lambda: iter([row(2)]))
    await client.close_session()
    there.store.apply([replace(row(2), version=5, value=b"newer")])
    rows = there.rows()
    world.network.faults = lambda _crossing: None
    calls = MemoryTransport(world.network, "127.0.0.1:9000").connect(there.endpoint)
    statuses = set()
    for crossing in seen:
        if crossing.method == "Push":
            statuses.add(await status(replayed_push(calls, crossing.data)))
        elif crossing.method == "Fetch":
            stream = calls.response_stream("Fetch", pb.FetchRequest.FromString(crossing.data), 5, 5)
            statuses.add(await status(anext(stream)))
        elif crossing.method == "Compare":
            await status(calls.unary("Compare", pb.CompareRequest.FromString(crossing.data), 5))
        elif crossing.method == "Locate":
            statuses.add(await status(calls.unary("Locate", pb.LocateRequest.FromString(crossing.data), 5)))
    assert statuses == {grpc.StatusCode.ABORTED}
    assert there.rows() == rows
    assert (there.service.session_count, there.service.snapshot_count) == (0, 0)


async def replayed_push(calls: Any, data: bytes) -> Message:
    async def requests() -> AsyncIterator[Message]:
        yield pb.PushRequest.FromString(data)

    answer: Message = await calls.request_stream("Push", requests(), 5, 5)
    return answer


async def status(call: Any) -> grpc.StatusCode | None:
    try:
        await call
    except CallError as error:
        return error.code
    return None


async def test_a_comparison_that_arrives_after_a_later_one_is_refused(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there)
    await client.compare(EMPTY_ROOT)
    calls = MemoryTransport(world.network, "127.0.0.1:9000").connect(there.endpoint)
    second = pb.CompareRequest(session=client.session, sequence=1)
    first_answer = await calls.unary("Compare", second, 5)
    assert await calls.unary("Compare", second, 5) == first_answer, "it is repeated"
    await calls.unary("Compare", pb.CompareRequest(session=client.session, sequence=2), 5)
    assert await status(calls.unary("Compare", second, 5)) is grpc.StatusCode.ABORTED
    assert there.service.session_count == 1


async def test_the_verification_that_closed_a_session_is_answered_again_when_its_answer_was_lost(world: World) -> None:
    here, there = world.node([row(1)]), world.node([row(1), row(2)])
    client = world.client(there, **SHORT)
    await client.compare(here.root())
    here.store.apply([row(2)])
    world.network.faults = Once(FaultKind.DROP, "Compare", is_request=False)
    assert (await client.compare(here.root())).equal
    assert there.service.session_count == 0


# --- retries ---


async def test_attempts_are_bounded_and_their_pauses_double_with_jitter(world: World) -> None:
    policy = RetryPolicy(attempts_max=5, initial_delay_seconds=1.0, delay_seconds_max=4.0)
    for attempt, whole in enumerate((1, 2, 4, 4)):
        pauses = {policy.compute_delay(attempt, Random(seed)) for seed in range(20)}
        assert len(pauses) > 10
        assert all(whole / 2 <= pause <= whole for pause in pauses)
    there = world.node([row(1)])
    client = world.client(there, retry=RetryPolicy(5, 0.001, 0.002))
    world.network.kill(there.endpoint)
    with pytest.raises(PeerError, match="cannot be reached"):
        await client.compare(EMPTY_ROOT)
    assert client.request_count == 5


async def test_a_peer_that_is_known_to_be_dead_is_not_tried_again(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there, alive=lambda: False)
    world.network.kill(there.endpoint)
    with pytest.raises(PeerError, match="cannot be reached"):
        await client.compare(EMPTY_ROOT)
    assert client.request_count == 1


async def test_refusals_are_not_repeated(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there)
    client._keyspace = "other"
    with pytest.raises(PeerError, match="NOT_FOUND"):
        await client.compare(EMPTY_ROOT)
    assert client.request_count == 1


async def test_a_peer_that_was_restarted_has_lost_the_session_and_is_compared_anew(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there)
    await client.compare(EMPTY_ROOT)
    world.network.kill(there.endpoint)
    await there.service.stop()
    restarted = world.node(store=there.store)
    serve(world.network, there.endpoint, restarted.service)
    with pytest.raises(SessionLostError):
        await client.push(lambda: iter([row(2)]))
    await client.compare(EMPTY_ROOT)
    assert restarted.service.snapshot_count == 1
    assert (await client.push(lambda: iter([row(2)]))).rows_applied == 1


async def test_a_first_comparison_that_is_repeated_before_its_caller_is_known_to_be_gone_opens_the_session_anew(
    world: World,
) -> None:
    there = world.node([row(1)])
    looking, go_on, root = threading.Event(), threading.Event(), there.replica.root

    def slow(*arguments: Any) -> Root:
        looking.set()
        assert go_on.wait(10)
        return root(*arguments)

    there.replica.root = slow  # type: ignore[method-assign,assignment] # a busy disk
    request = opening(EMPTY_ROOT, 77)
    first = asyncio.ensure_future(there.service.unary("Compare", request, "first"))
    await until(looking.is_set)
    again = asyncio.ensure_future(there.service.unary("Compare", request, "again"))
    await asyncio.sleep(0.01)
    first.cancel()
    go_on.set()
    answer = await again
    assert isinstance(answer, pb.CompareResponse)
    assert answer.row_count_delta == 1
    assert there.service.session_count == there.service.snapshot_count == 1


async def test_a_session_that_may_have_been_opened_is_closed(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there, retry=RetryPolicy(10, 0.001, 0.002), **SHORT)
    world.network.faults = Once(FaultKind.DROP, "Compare", is_request=False, times=100)
    with pytest.raises(PeerError, match="in time"):
        await client.compare(EMPTY_ROOT)
    assert there.service.session_count == 1
    await client.close_session()
    assert there.service.session_count == 0


async def test_a_caller_that_gives_up_leaves_no_snapshot(world: World) -> None:
    """Method: it does while a busy disk opens the snapshot."""
    there = world.node([row(1)])
    client = world.client(there)
    opening_one, go_on, snapshot = threading.Event(), threading.Event(), there.replica.snapshot
    made: list[ReplicaSnapshot] = []

    def slow(*arguments: Any) -> ReplicaSnapshot:
        opening_one.set()
        assert go_on.wait(10)
        made.append(snapshot(*arguments))
        return made[0]

    def is_closed() -> bool:
        with suppress(StoreClosedError):
            for one in made:
                list(one.digests([FULL]))
            return False
        return True

    there.replica.snapshot = slow  # type: ignore[method-assign,assignment]
    comparing = asyncio.ensure_future(client.compare(EMPTY_ROOT))
    await until(opening_one.is_set)
    comparing.cancel()
    await asyncio.wait({comparing})
    closing = asyncio.ensure_future(client.close_session())
    go_on.set()
    await closing
    await until(is_closed)
    assert there.service.snapshot_count == there.service.session_count == 0


# --- peers that lie ---


@dataclass
class Liar:
    """Answers what it is told to."""

    answers: list[Message]

    async def unary(self, method: str, request: Message, caller: str) -> Message:
        return self.answers[0]

    async def response_stream(self, method: str, request: Message, caller: str) -> AsyncGenerator[Message, None]:
        for message in self.answers:
            yield message

    async def request_stream(self, method: str, requests: AsyncIterator[Message], caller: str) -> Message:
        async for _ in requests:
            pass
        return self.answers[0]


def chunk(*rows: Row) -> pb.RowColumns:
    [message] = wire.encode_rows(rows)
    return message.message


async def compare(client: PeerClient) -> object:
    return await client.compare(EMPTY_ROOT)


async def fetch(client: PeerClient) -> object:
    return await fetched(client, [row(1), row(2)])


async def push(client: PeerClient) -> object:
    return await client.push(lambda: iter([row(1)]))


async def send(client: PeerClient) -> object:
    return await client.send_rows("127.0.0.1:1", tokens_of([row(1)]))


async def measure(client: PeerClient) -> object:
    return await client.measure(tokens_of([row(1)]))


async def locate(client: PeerClient) -> object:
    return await client.locate(LocateRequest(rows=RowsRequest(0, np.zeros(1, np.int64), 0, with_digests=False)))


@pytest.mark.parametrize(
    ("ask", "lies", "match"),
    [
        (compare, [pb.CompareResponse(purge_watermarks=b"\x08")], "truncated"),
        (compare, [pb.CompareResponse(row_count_delta=-5)], "got -5"),
        (compare, [pb.CompareResponse(repaired_version=bytes(9))], "version"),
        (compare, [pb.CompareResponse(rejection=pb.Rejection())], "rejection kind"),
        (locate, [pb.LocateResponse(body=b"no answer")], "protocol"),
        (fetch, [chunk(row(3))], "not requested"),
        (fetch, [chunk(row(1)), chunk(row(2), row(3))], "not requested|out of order"),
        (fetch, [pb.RowColumns(columns=chunk(row(1)).columns, content=b"another content")], "protocol"),
        (fetch, [pb.RowColumns()], "row count"),
        (push, [pb.PushResponse(rows_received=2, rows_applied=1)], "acknowledgment"),
        (push, [pb.PushResponse()], "acknowledgment"),
        (push, [pb.PushResponse(rows_received=1, rows_applied=2)], "acknowledgment"),
        (send, [pb.SendResponse(rows_sent=1, rows_applied=2)], "more rows applied"),
        (measure, [pb.MeasureResponse(rows=2, row_bytes=20, first_keys=[b"key"])], "protocol"),
        (measure, [pb.MeasureResponse(rows=1, row_bytes=20, first_keys=[b"k" * 600])], "protocol"),
        (measure, [pb.MeasureResponse(rows=1, row_bytes=20, tombstones=2, first_keys=[b"key"])], "protocol"),
        (measure, [pb.MeasureResponse(rows=1, first_keys=[b"key"])], "protocol"),
    ],
)
async def test_lies_are_refused(
    world: World, ask: Callable[[PeerClient], Awaitable[object]], lies: list[Message], match: str
) -> None:
    there = world.node()
    serve(world.network, there.endpoint, Liar(lies))
    client = world.client(there)
    with pytest.raises(PeerError, match=match):
        await ask(client)
    assert not client.is_session_open
