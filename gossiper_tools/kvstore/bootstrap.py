"""A node that has lost rows gets them from the others before it answers reads.

A replica may lose rows that it has acknowledged: with its disk, or because an old backup was put in their place. A new
node that takes the place of a dead one lacks them, too. Reads that meet a write only in this replica would miss it. So
it answers no reads until a repair has brought it every acknowledged row. Writes go to it all the time.

How a node knows that rows are missing:

* The store has a mark: whose rows these are, and until when they are whole. It is renewed at each start and clean stop,
  and once a minute.
* After the mark is on disk, the cluster is told the same time. If it remembers a later one than the mark, the rows are
  those of an old backup.
* While rows are awaited, the mark is nobody's: a restart changes nothing.

A node that was added has acknowledged nothing yet, so reads need not wait. It gets the rows of the others all the same.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from typing import Final

from antientropy.errors import AntiEntropyError, StoreError
from antientropy.models import RepairState
from antientropy.service import RepairService
from antientropy.stores.lmdb import LmdbRowStore
from antientropy.stores.memory import MemoryRowStore
from gossiper_tools.kvstore.config import KEYSPACE
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.errors import BootstrappingError, StartError
from gossiper_tools.kvstore.limits import BOOTSTRAP_PATIENCE_SECONDS, BOOTSTRAP_RETRY_SECONDS_MAX, REASON_LENGTH_MAX
from peerkit.logs import LogLimiter, get_logger

_log = get_logger(__name__)

#: The rows of a node; those of tests may be in memory.
NodeStore = LmdbRowStore | MemoryRowStore
#: The name of the mark in the store.
MARK: Final = "kvstore.bootstrap"
#: Whose rows they are while some are awaited.
NOBODY: Final = "awaited"
_RETRY_SECONDS: Final = 0.2
#: Repair purges no tombstone that is younger.
_RETURN_SECONDS_MAX: Final = 3_600.0


class Bootstrap:
    """Of one node and start.

    Args:
        store: the rows.
        wall: seconds since the epoch.
    """

    def __init__(self, store: NodeStore, wall: Callable[[], float] = time.time) -> None:
        self._store = store
        self._wall = wall
        self.reason = ""
        """Why this replica answers no reads; empty: it does."""
        self.whole_until = 0
        """Seconds since the epoch, or a later gossip generation; others may be told this time."""
        self.generation = 0
        """The gossip generation that the mark covers."""
        self._host_id = ""
        self._is_added = False
        self._has_left = False
        self._renewing = threading.Lock()
        self._decided = asyncio.Event()
        self._log_limiter = LogLimiter()

    # --- the mark ---

    async def decide(self, *, host_id: str, generation: int, last_known: int, takes_over: bool = False) -> None:
        """Find out whether rows are missing.

        Args:
            host_id: of this node.
            generation: of this start.
            last_known: the latest :attr:`whole_until` or generation that is remembered elsewhere; 0: none.
            takes_over: this start takes the place of another node.

        Raises:
            StoreError: the mark cannot be written.
        """
        self._host_id = host_id
        owner, whole_until = self._mark()
        if owner:
            awaited = owner != host_id or whole_until < last_known
        else:
            awaited = last_known > 0
            self._is_added = not awaited
        self.whole_until = max(whole_until, last_known)
        if awaited or takes_over:
            self.reason = "rows that this node had lost are on their way from the others"
        await self.renew(generation)
        self._decided.set()

    def _mark(self) -> tuple[str, int]:
        """Whose rows these are, and until when they are whole; empty and 0: there has never been a node here."""
        owner, _, whole_until = (self._store.read_mark(MARK) or b"").decode().partition(" ")
        return owner, int(whole_until or 0)

    def check_return(self) -> None:
        """Refuse to come back with rows after the cluster went on without this node.

        The others purge tombstones without waiting for a node that has left. A row that was deleted since then would
        come back from here.

        Raises:
            StartError: the node was away for longer than every tombstone is kept.
        """
        away_seconds = self._wall() - self._mark()[1]
        if self._store.row_count and away_seconds > _RETURN_SECONDS_MAX:
            raise StartError(
                f"this node was last alive {away_seconds / 3_600:.1f} hours ago. If it had left, rows that were "
                "deleted since then could come back from here: move the directory rows away and start again; the node "
                "gets the rows of the others. If it had not left, start it without rejoin"
            )

    async def check_writable(self) -> None:
        """Write the mark as it is.

        A full disk has to stop the start before gossip takes a generation: the next start would take that for a run
        that has acknowledged writes.
        """
        mark = self._store.read_mark(MARK)
        if mark is not None:
            await asyncio.to_thread(self._store.write_mark, MARK, mark)

    async def renew(self, generation: int = 0) -> None:
        """Mark the rows as whole until now, if they are.

        Args:
            generation: of gossip, which takes a new one when it is switched off and on.

        Raises:
            StoreError: the mark cannot be written; then nobody may be told another time.
        """
        await asyncio.to_thread(self._renew, generation)

    def _renew(self, generation: int) -> None:
        with self._renewing:
            # Greater each time, also after the clock was set back.
            whole_until = max(self.whole_until + 1, generation, int(self._wall()))
            owner = NOBODY if self.reason or self._has_left else self._host_id
            self._store.write_mark(MARK, f"{owner} {whole_until}".encode())
            self.generation, self.whole_until = max(self.generation, generation), whole_until

    async def until_decided(self) -> None:
        """Wait before rows are written: they could hide that others are missing."""
        if not self._decided.is_set():
            await self._decided.wait()

    async def check_readable(self) -> None:
        """Refuse reads while rows are missing.

        Raises:
            BootstrappingError: some have not come yet.
        """
        await self.until_decided()
        if self.reason:
            raise BootstrappingError(self.reason)

    async def left(self) -> None:
        """This node has left the cluster: it will lack what the others acknowledge from now on."""
        self._has_left = True
        with suppress(StoreError):
            await self.renew()

    # --- getting the rows ---

    async def run(
        self,
        repairs: RepairService,
        placement: Callable[[], Placement],
        local_endpoint: str,
        *,
        fills_added: bool = True,
    ) -> None:
        """Get missing rows from the others; returns when they are here.

        Nothing is missing after a repair with so many whole replicas that they share a member with every majority. A
        node that is down may have the only copy. It is waited for, but no longer than ``BOOTSTRAP_PATIENCE_SECONDS``.

        Args:
            repairs: of this node.
            placement: returns the placement as it is now.
            local_endpoint: this node.
            fills_added: get rows also if this node was added, and never had them.
        """
        if not self.reason and not (self._is_added and fills_added):
            return
        waited_seconds, pause_seconds = 0.0, _RETRY_SECONDS
        replicas_met = 0
        """Some may have been removed since: those are not waited for."""
        while True:
            here = placement()
            others = frozenset(here.endpoints) - {local_endpoint}
            replicas_met = max(replicas_met, len(others))
            required, total = here.majority
            equal = await self._repaired(repairs, others) if others & here.alive else frozenset()
            whole = equal - placement().awaiting_rows
            has_all = bool(equal) and equal >= others and replicas_met >= total - 1
            if total == 1 or len(whole) >= min(required, total - 1) or has_all:
                _log.info("start-up repair done, %d rows", self._store.row_count)
                break
            if waited_seconds >= BOOTSTRAP_PATIENCE_SECONDS and (equal or not self.reason):
                if self.reason:
                    absent = ", ".join(sorted(others - whole)) or "nodes that this one has not met"
                    _log.warning("this node answers reads again, but %s may have the only copies of some rows", absent)
                break
            if not others & here.alive - equal and waited_seconds >= BOOTSTRAP_RETRY_SECONDS_MAX / 3:
                self._waits(f"waiting for {', '.join(sorted(others - whole)) or 'the other nodes'}")
            await asyncio.sleep(pause_seconds)
            waited_seconds += pause_seconds
            pause_seconds = min(2 * pause_seconds, BOOTSTRAP_RETRY_SECONDS_MAX)
        self.reason = ""
        try:
            await self.renew()
        except StoreError as error:
            _log.warning("the next start will get the rows again: %s", error)

    async def _repaired(self, repairs: RepairService, others: frozenset[str]) -> frozenset[str]:
        """Repair all rows with all replicas; returns the replicas that are equal to this one after it."""
        last = None
        try:
            async with aclosing(repairs.repair(KEYSPACE)) as updates:
                async for update in updates:
                    last = update
        except AntiEntropyError as error:
            self._waits(f"they cannot be fetched yet: {error}")
            return frozenset()
        if last is None or last.state not in (RepairState.COMPLETED, RepairState.PARTIAL):
            self._waits(f"they cannot be fetched yet: {'no result' if last is None else last.message}")
            return frozenset()
        if last.skipped:
            self._waits("; ".join(f"{endpoint} {why}" for endpoint, why in last.skipped.items()))
        return frozenset() if last.skipped.keys() - others else others - last.skipped.keys()

    def _waits(self, why: str) -> None:
        """Say what is in the way; an operator may have to help, for example to wipe a backup that is too old."""
        if self.reason:
            self.reason = f"rows are missing here: {why}"[:REASON_LENGTH_MAX]
            self._log_limiter.log(_log, logging.WARNING, why, "%s", self.reason)
