"""Streams the rows of a repair plan between replicas.

This node fetches the rows that it lacks, and every other replica receives its missing rows from a replica that has
them. All transfers of a plan run concurrently. Each is split into pages, so that a lost connection wastes little work.
When a page finishes, its rows are durable on the receiver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from antientropy.coordinator.context import RepairContext
from antientropy.coordinator.progress import RepairProgress
from antientropy.core.modes import RepairMode
from antientropy.core.repair import SessionStateMachine
from antientropy.core.rows import Row
from antientropy.core.sync_plan import RepairPlan, Transfer
from antientropy.errors import PeerError, RowRejectedError, SessionLostError
from antientropy.limits import CHUNK_ROWS_SENT_MAX, PUSH_BYTES_MAX, ROWS_PER_COMMIT, ROWS_PER_PUSH_MAX
from antientropy.replica.indexed import close_in_thread, read_intact_rows
from antientropy.rpc.client import PeerClient
from antientropy.stores.base import RowReader

Tokens = NDArray[np.uint64]
Result = TypeVar("Result")


class SyncTask:
    """Executes the transfers of one repair plan.

    Args:
        context: The parameters and dependencies of the repair.
        progress: The progress of the repair, which counts the streamed rows.
        state_machine: The state machine of the session, which is notified when a peer fails.
        clients: The clients for replicas 1, 2, ... of the plan. Replica 0 is this node.
        open_session: A function that opens a session on a peer. A peer that is in sync with this node has no session
            yet, and needs one to receive rows from a third replica.
    """

    def __init__(
        self,
        context: RepairContext,
        progress: RepairProgress,
        state_machine: SessionStateMachine,
        clients: list[PeerClient],
        open_session: Callable[[PeerClient], Coroutine[Any, Any, None]],
    ) -> None:
        self._context = context
        self._progress = progress
        self._state_machine = state_machine
        self._clients = clients
        self._open_session = open_session
        self._rows_per_page = max(1, min(ROWS_PER_PUSH_MAX, PUSH_BYTES_MAX // context.average_row_bytes))

    async def run(self, plan: RepairPlan) -> bool:
        """Run all transfers of ``plan`` and wait for them to finish.

        Returns:
            True if all rows were delivered.

        Raises:
            StoreError: The local store failed. Rows that were already applied are kept.
        """
        peer_indexes = {index for transfer in plan.transfers for index in (transfer.source, transfer.target)} - {0}
        if len(plan.colliding_tokens):
            peer_indexes = set(range(1, len(self._clients) + 1))
        clients_without_session = [
            client
            for index, client in enumerate(self._clients, 1)
            if index in peer_indexes and not client.is_session_open
        ]
        await run_concurrently(self._try_step(client, self._open_session(client)) for client in clients_without_session)
        successes = await run_concurrently(map(self._run_transfer, plan.transfers))
        if len(plan.colliding_tokens):
            successes.append(await self._sync_colliding_tokens(plan))
        return all(successes)

    async def _run_transfer(self, transfer: Transfer) -> bool:
        source = self._clients[transfer.source - 1] if transfer.source else None
        target = self._clients[transfer.target - 1] if transfer.target else None
        for start in range(0, len(transfer.tokens), self._rows_per_page):
            page = transfer.tokens[start : start + self._rows_per_page]
            if not (
                self._is_available(source)
                and self._is_available(target)
                and await self._stream_page(source, target, page)
            ):
                return False
        local_endpoint = self._context.local_endpoint
        self._progress.report_detail(
            f"Endpoint {source.endpoint if source else local_endpoint} sent {len(transfer.tokens)} "
            f"row{'s' * (len(transfer.tokens) != 1)} to "
            f"{target.endpoint if target else local_endpoint} for {self._context.keyspace}"
        )
        return True

    def _is_available(self, client: PeerClient | None) -> bool:
        return client is None or self._state_machine.is_participating(client.endpoint)

    async def _stream_page(self, source: PeerClient | None, target: PeerClient | None, tokens: Tokens) -> bool:
        """Stream the rows at ``tokens`` and return True on success. A source or target of None means this node."""
        if source is None and target is not None:
            return await self._try_step(target, self._push(target, tokens))
        if source is not None and target is None:
            return await self._try_step(source, self._fetch(source, tokens))
        if source is None or target is None:
            raise ValueError("invalid transfer: this node is both the source and the target")
        return await self._send_between_peers(source, target, tokens)

    async def _fetch(self, source: PeerClient, tokens: Tokens) -> None:
        batch: list[Row] = []
        async with aclosing(source.fetch(tokens)) as chunks:
            async for rows in chunks:
                batch += rows
                # A short chunk may contain large rows, so apply it now instead of accumulating them in memory.
                if len(batch) >= ROWS_PER_COMMIT or len(rows) < CHUNK_ROWS_SENT_MAX:
                    await self._apply(source, batch)
                    batch = []
        if batch:
            await self._apply(source, batch)

    async def _apply(self, source: PeerClient, rows: Sequence[Row]) -> None:
        apply = partial(self._context.replica.store.apply, from_repair=True)
        try:
            rows_applied = await self._context.run_in_thread(apply, rows)
        except RowRejectedError as error:
            raise PeerError(source.endpoint, f"sent rows that the local store rejected: {error}") from None
        self._progress.add_rows_applied(rows_applied)
        self._progress.add_rows_streamed(len(rows))

    async def _push(self, target: PeerClient, tokens: Tokens) -> None:
        readers: list[RowReader] = []
        store = self._context.replica.store

        def make_rows() -> Iterator[Row]:
            # This runs on the event loop once per attempt. The reader opens lazily, in a worker thread.
            def read_rows() -> Iterator[Row]:
                reader = store.read()
                readers.append(reader)
                try:
                    yield from read_intact_rows(store, reader, tokens.tolist())
                finally:
                    # If the task was cancelled while the reader was opening, the cleanup below has missed it.
                    reader.close()

            return read_rows()

        try:
            with _InFlightCounter(self._progress) as counter:
                result = await target.push(make_rows, counter.set_rows_sent)
                counter.acknowledge(result.rows_sent, result.rows_applied)
        finally:
            for reader in readers:
                await close_in_thread(self._context.executor, reader.close)

    async def _send_between_peers(self, source: PeerClient, target: PeerClient, tokens: Tokens) -> bool:
        """Ask ``source`` to stream rows directly to ``target``, and return whether that succeeded."""
        try:
            with _InFlightCounter(self._progress) as counter:
                result = await source.send_rows(target.endpoint, tokens, counter.set_rows_sent)
                counter.acknowledge(result.rows_sent, result.rows_applied)
        except SessionLostError as error:
            self._state_machine.retry_peer(source.endpoint, error.detail)
        except PeerError as error:
            # The next comparison will show whether one of the peers has failed or only the link between them.
            self._progress.add_broken_link(source.endpoint, target.endpoint)
            self._progress.report(
                f"Endpoint {source.endpoint} could not send rows to {target.endpoint} ({error.detail}): "
                "the rows will be sent by another route"
            )
        else:
            return True
        return False

    async def _sync_colliding_tokens(self, plan: RepairPlan) -> bool:
        """Sync rows whose keys share a token: fetch them from all peers and, except in pull mode, push them back."""
        all_succeeded = True
        for index, client in enumerate(self._clients, start=1):
            all_succeeded &= await self._stream_in_pages(client, plan.colliding[index], self._fetch)
        if self._context.options.mode is not RepairMode.PULL:
            for client in self._clients:
                all_succeeded &= await self._stream_in_pages(client, plan.colliding_tokens, self._push)
        return all_succeeded

    async def _stream_in_pages(
        self, client: PeerClient, tokens: Tokens, stream_page: Callable[[PeerClient, Tokens], Coroutine[Any, Any, None]]
    ) -> bool:
        for start in range(0, len(tokens), self._rows_per_page):
            page = tokens[start : start + self._rows_per_page]
            if not (self._is_available(client) and await self._try_step(client, stream_page(client, page))):
                return False
        return True

    async def _try_step(self, client: PeerClient, step: Coroutine[Any, Any, None]) -> bool:
        """Await ``step`` and return True on success. Peer errors are recorded in the state machine, not raised."""
        try:
            await step
        except SessionLostError as error:
            self._state_machine.retry_peer(client.endpoint, error.detail)
            return False
        except PeerError as error:
            self._state_machine.mark_failed(client.endpoint, error.detail)
            return False
        return True


class _InFlightCounter:
    """A context manager that counts rows as they are sent, and subtracts the unacknowledged ones on exit."""

    def __init__(self, progress: RepairProgress) -> None:
        self._progress = progress
        self._rows_sent = self._rows_acknowledged = 0

    def __enter__(self) -> _InFlightCounter:
        return self

    def set_rows_sent(self, row_count: int) -> None:
        """Set the number of rows sent so far. The number decreases when a stream is retried."""
        self._progress.add_rows_streamed(row_count - self._rows_sent)
        self._rows_sent = row_count

    def acknowledge(self, row_count: int, rows_applied: int) -> None:
        """Record how many rows the receiver acknowledged, and how many of those changed its store."""
        self._progress.add_rows_applied(rows_applied)
        self._rows_acknowledged = row_count

    def __exit__(self, *_error: object) -> None:
        self.set_rows_sent(self._rows_acknowledged)


async def run_concurrently(coroutines: Iterable[Coroutine[Any, Any, Result]]) -> list[Result]:
    """Run coroutines concurrently and return their results. The first error cancels the others and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]
