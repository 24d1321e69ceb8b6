"""Moves the rows of a plan: this node fetches what it lacks, and every other replica gets rows from who has them.

All transfers of a plan run at once. Each is cut into pages, so that a lost connection costs little. The rows of a page
are durable on their receiver when the page ends.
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
from antientropy.errors import PeerError, RowRefusedError, SessionLostError
from antientropy.limits import CHUNK_ROWS_SENT_MAX, PUSH_BYTES_MAX, ROWS_PER_COMMIT, ROWS_PER_PUSH_MAX
from antientropy.replica.indexed import close_in_thread, read_intact_rows
from antientropy.rpc.client import PeerClient
from antientropy.stores.base import RowReader

Tokens = NDArray[np.uint64]
Result = TypeVar("Result")


class SyncTask:
    """Carries one plan out.

    Args:
        repair: The repair.
        decider: Of the range; told of peers that fail.
        clients: Of the plan's replicas 1, 2, ...
        open_session: Opens the session of a peer that is equal, so that it can be given rows.
    """

    def __init__(
        self,
        context: RepairContext,
        progress: RepairProgress,
        decider: SessionStateMachine,
        clients: list[PeerClient],
        open_session: Callable[[PeerClient], Coroutine[Any, Any, None]],
    ) -> None:
        self._context = context
        self._progress = progress
        self._decider = decider
        self._clients = clients
        self._open_session = open_session
        self._page_rows = max(1, min(ROWS_PER_PUSH_MAX, PUSH_BYTES_MAX // context.average_row_bytes))

    async def move(self, plan: RepairPlan) -> bool:
        """Returns when all transfers have ended, and whether all rows have arrived.

        Raises:
            StoreError: the own store failed; rows that were applied before stay.
        """
        peers = {number for transfer in plan.transfers for number in (transfer.source, transfer.target)} - {0}
        if len(plan.colliding_tokens):
            peers = set(range(1, len(self._clients) + 1))
        closed = [
            client for number, client in enumerate(self._clients, 1) if number in peers and not client.session_open
        ]
        await together(self._guarded(client, self._open_session(client)) for client in closed)
        arrived = await together(map(self._transfer, plan.transfers))
        if len(plan.colliding_tokens):
            arrived.append(await self._move_colliding(plan))
        return all(arrived)

    async def _transfer(self, transfer: Transfer) -> bool:
        source = self._clients[transfer.source - 1] if transfer.source else None
        target = self._clients[transfer.target - 1] if transfer.target else None
        for start in range(0, len(transfer.tokens), self._page_rows):
            page = transfer.tokens[start : start + self._page_rows]
            if not (self._usable(source) and self._usable(target) and await self._page(source, target, page)):
                return False
        here = self._context.local_endpoint
        self._progress.report_detail(
            f"Endpoint {source.endpoint if source else here} sent {len(transfer.tokens)} "
            f"row{'s' * (len(transfer.tokens) != 1)} to "
            f"{target.endpoint if target else here} for {self._context.keyspace}"
        )
        return True

    def _usable(self, client: PeerClient | None) -> bool:
        return client is None or self._decider.takes_part(client.endpoint)

    async def _page(self, source: PeerClient | None, target: PeerClient | None, tokens: Tokens) -> bool:
        """Move the rows at some tokens; False: that was not possible."""
        if source is None and target is not None:
            return await self._guarded(target, self._push(target, tokens))
        if source is not None and target is None:
            return await self._guarded(source, self._fetch(source, tokens))
        if source is None or target is None:
            raise ValueError("a transfer from this node to itself")
        return await self._send(source, target, tokens)

    async def _fetch(self, source: PeerClient, tokens: Tokens) -> None:
        arrived: list[Row] = []
        async with aclosing(source.fetch(tokens)) as chunks:
            async for rows in chunks:
                arrived += rows
                # A chunk with few rows has large ones: they do not gather in memory.
                if len(arrived) >= ROWS_PER_COMMIT or len(rows) < CHUNK_ROWS_SENT_MAX:
                    await self._apply(source, arrived)
                    arrived = []
        if arrived:
            await self._apply(source, arrived)

    async def _apply(self, source: PeerClient, rows: Sequence[Row]) -> None:
        apply = partial(self._context.replica.store.apply, from_repair=True)
        try:
            won = await self._context.run_in_thread(apply, rows)
        except RowRefusedError as error:
            raise PeerError(source.endpoint, f"gives rows that do not fit here: {error}") from None
        self._progress.add_rows_applied(won)
        self._progress.add_rows_moved(len(rows))

    async def _push(self, target: PeerClient, tokens: Tokens) -> None:
        readers: list[RowReader] = []
        store = self._context.replica.store

        def rows() -> Iterator[Row]:
            # Called once for each attempt, in the event loop; the reader opens with the first row, in a thread.
            def read() -> Iterator[Row]:
                reader = store.read()
                readers.append(reader)
                try:
                    yield from read_intact_rows(store, reader, tokens.tolist())
                finally:
                    # Cancelled while it opened, nobody below knew of it to close it.
                    reader.close()

            return read()

        try:
            with _Travelling(self._progress) as travelling:
                moved = await target.push(rows, travelling.told)
                travelling.arrived(moved.sent, moved.applied)
        finally:
            for reader in readers:
                await close_in_thread(self._context.executor, reader.close)

    async def _send(self, source: PeerClient, target: PeerClient, tokens: Tokens) -> bool:
        """Have a peer give its rows to another one."""
        try:
            with _Travelling(self._progress) as travelling:
                moved = await source.send_rows(target.endpoint, tokens, travelling.told)
                travelling.arrived(moved.sent, moved.applied)
        except SessionLostError as error:
            self._decider.compare_anew(source.endpoint, error.detail)
        except PeerError as error:
            # Whether it is one of the two, or only the way between them, shows when they are compared next.
            self._progress.add_broken_link(source.endpoint, target.endpoint)
            self._progress.report(
                f"Endpoint {source.endpoint} could not send rows to {target.endpoint} ({error.detail}): "
                "they will go another way"
            )
        else:
            return True
        return False

    async def _move_colliding(self, plan: RepairPlan) -> bool:
        """Where several keys share a token: fetch all rows there from peers that differ, then give them to all."""
        arrived = True
        for number, client in enumerate(self._clients, start=1):
            arrived &= await self._move_shared(client, plan.colliding[number], self._fetch)
        if self._context.options.mode is not RepairMode.PULL:
            for client in self._clients:
                arrived &= await self._move_shared(client, plan.colliding_tokens, self._push)
        return arrived

    async def _move_shared(
        self, client: PeerClient, tokens: Tokens, move: Callable[[PeerClient, Tokens], Coroutine[Any, Any, None]]
    ) -> bool:
        for start in range(0, len(tokens), self._page_rows):
            page = tokens[start : start + self._page_rows]
            if not (self._usable(client) and await self._guarded(client, move(client, page))):
                return False
        return True

    async def _guarded(self, client: PeerClient, step: Coroutine[Any, Any, None]) -> bool:
        """A peer's fault fails the peer (False); any other ends the repair."""
        try:
            await step
        except SessionLostError as error:
            self._decider.compare_anew(client.endpoint, error.detail)
            return False
        except PeerError as error:
            self._decider.failed(client.endpoint, error.detail)
            return False
        return True


class _Travelling:
    """Counts the rows of a page while they travel; those that are not known to have arrived do not stay counted."""

    def __init__(self, progress: RepairProgress) -> None:
        self._progress = progress
        self._rows = self._arrived = 0

    def __enter__(self) -> _Travelling:
        return self

    def told(self, rows: int) -> None:
        """So many have been sent so far; less again when a stream is repeated."""
        self._progress.add_rows_moved(rows - self._rows)
        self._rows = rows

    def arrived(self, rows: int, won: int) -> None:
        """So many have arrived, and so many of them were new there."""
        self._progress.add_rows_applied(won)
        self._arrived = rows

    def __exit__(self, *_error: object) -> None:
        self.told(self._arrived)


async def together(steps: Iterable[Coroutine[Any, Any, Result]]) -> list[Result]:
    """Do some steps at once. The first fault ends the others and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(step) for step in steps]
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]
