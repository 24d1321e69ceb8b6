"""Tests what happens to the rows that the receiver of a Push call has collected when the stream ends."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
from repair_peers import PeerNetwork, make_row, sort_by_token
from store_rows import to_batches

from antientropy import limits
from antientropy.core.rows import RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.errors import StoreError
from antientropy.repair.participant import handlers
from antientropy.repair.rpc import codec
from antientropy.repair.rpc.transport import CallError
from antientropy.v1 import repair_pb2 as pb
from gossiper.testing import run

ROWS = sort_by_token([make_row(number) for number in range(3)])


class Receiver:
    """A replica with a window. It gets three chunks of one row, of which the first is stored alone."""

    def __init__(self, peers: PeerNetwork) -> None:
        self.node = peers.add_node()
        self.client = peers.make_client(self.node)
        vars(self.node.replica).update(window_rows_max=65_536, apply_rows=self._apply_rows)
        self.window_sizes: list[int] = []
        self.merge_seconds = 0.0
        self.is_rejecting = self.is_failing = False
        self.requests: asyncio.Queue[pb.PushRequest | None] = asyncio.Queue()

    async def _apply_rows(self, rows: RowBatch, skipped: SkippedRows, _run_in_thread: object) -> int:
        await asyncio.sleep(self.merge_seconds)
        if self.is_failing:
            raise StoreError("outage")
        if self.is_rejecting:
            skipped.tokens.update(rows.headers.tokens.tolist())
            return 0
        self.window_sizes.append(len(rows))
        return len(rows)

    async def _read_requests(self) -> AsyncIterator[pb.PushRequest]:
        while (request := await self.requests.get()) is not None:
            yield request

    async def start(self) -> None:
        await self.client.compare(self.node.root(), keep_open=True)
        self.call = asyncio.create_task(self.node.service.request_stream("Push", self._read_requests(), "127.0.0.1:1"))
        for index in range(len(ROWS)):
            self.send_row(index)
        await asyncio.sleep(1)
        assert self.window_sizes == [1]

    def send_row(self, index: int) -> None:
        (chunk,) = codec.encode_batches(to_batches([ROWS[index]]))
        self.requests.put_nowait(pb.PushRequest(session=self.client.session, rows=chunk.message))

    async def finish(self, request: pb.PushRequest | None = None) -> Any:
        self.requests.put_nowait(request)
        return await self.call

    async def break_stream(self) -> None:
        self.call.cancel()
        await asyncio.wait({self.call})
        assert self.call.cancelled()


def with_receiver(scenario: Callable[[Receiver], Coroutine[Any, Any, None]]) -> None:
    """Run the decorated function immediately, while two rows are in the window."""

    async def main() -> None:
        peers = PeerNetwork()
        try:
            receiver = Receiver(peers)
            await receiver.start()
            await scenario(receiver)
        finally:
            await peers.close()

    run(main())


def test_last_window_is_stored_before_the_response() -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        response = await receiver.finish()
        assert (response.rows_received, response.rows_applied, receiver.window_sizes) == (3, 3, [1, 2])


def test_broken_stream_keeps_its_window() -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        await receiver.break_stream()
        assert receiver.window_sizes == [1, 2]


def test_invalid_chunk_keeps_the_earlier_ones() -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        with pytest.raises(CallError, match="INVALID_ARGUMENT"):
            await receiver.finish(pb.PushRequest())
        assert receiver.window_sizes == [1, 2]


@pytest.mark.parametrize(
    ("is_last", "merge_seconds", "sizes"), [(True, 2, [1, 2]), (False, 2, [1, 2, 1]), (True, 100, [1])]
)
def test_merge_outlasts_a_broken_stream_unless_it_hangs(is_last: bool, merge_seconds: float, sizes: list[int]) -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        receiver.merge_seconds = merge_seconds
        if is_last:
            receiver.requests.put_nowait(None)
        else:
            receiver.send_row(0)  # A repeated chunk ends the window.
        await asyncio.sleep(1)
        await receiver.break_stream()
        await asyncio.sleep(merge_seconds)
        assert receiver.window_sizes == sizes


@pytest.mark.parametrize("is_broken", [False, True])
def test_window_is_not_stored_without_the_lease(is_broken: bool) -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        await asyncio.sleep(limits.LEASE_SECONDS)
        if is_broken:
            await receiver.break_stream()
        else:
            with pytest.raises(CallError, match="ABORTED"):
                await receiver.finish()
        assert receiver.window_sizes == [1]


def test_last_window_counts_toward_the_limit_on_skipped_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "TOKENS_PER_REQUEST_MAX", 1)

    @with_receiver
    async def _(receiver: Receiver) -> None:
        receiver.is_rejecting = True
        with pytest.raises(CallError, match="cannot be stored"):
            await receiver.finish()


def test_failure_of_the_last_window_fails_the_call() -> None:
    @with_receiver
    async def _(receiver: Receiver) -> None:
        receiver.is_failing = True
        with pytest.raises(CallError, match="outage"):
            await receiver.finish()
