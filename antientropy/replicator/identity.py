"""Tells the members that share a database from those that have a copy each. A copy has the ID of its original.

Each member gossips its *database*, which is the ID with the entries ``copy`` and ``suffix`` of the system table.
Members that gossip the same database or the same name are *twins*. These rules hold:

1. The newer twin writes a nonce, which the other reads. They share the database if it finds the nonce, or one that has
   replaced it here too. They have a copy each if it finds something else while the nonce is still here.
2. The newer twin then writes a new ``copy``. If the names are equal, it writes a new ``suffix`` instead, which is
   appended to its name. Only that name has to change, and each change costs a repair.
3. A member reads those entries again if another with its ID gossips a different database. All workers of a copy thus
   follow the last one that has applied rule 2.
4. ``deliver`` counts each database once, so it never takes a twin for a copy before this is known.
5. A member without a table that it can overwrite gossips no database, and is known only by its name.
"""

import asyncio
import secrets
from contextlib import suppress
from typing import Final, NamedTuple, cast

from antientropy.gossip import publish_changes
from antientropy.replicator.calls import SURVEY_SECONDS, build_handler_name
from antientropy.replicator.replicas import Stores, get_identity, is_up
from antientropy.replicator.status import SharedStatus
from antientropy.stores.system_table import MutableSystemTable
from antientropy.stores.threads import run_blocking
from gossiper import CallError, EndpointView, EventsMissed, GossipError, StateChanged
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The bounds of the delay before a comparison is repeated. Workers that start together replace each other's nonce.
_RETRY_SECONDS_MIN: Final = 0.02
_RETRY_SECONDS_MAX: Final = 30.0
#: The time for which a slow or locked system table may delay a step of the filling.
_WAIT_SECONDS_MAX: Final = 2.0


class Database(NamedTuple):
    """A system table with its ID, and the name that the application's store has without a suffix."""

    table: MutableSystemTable
    store_id: str
    name: str | None

    def read_labels(self) -> tuple[str | None, str]:
        """Return the name of the store and the database, as a member gossips them. This blocks."""
        copy, suffix = self.table.get("copy") or "", self.table.get("suffix") or ""
        return f"{self.name}:{suffix}" if self.name and suffix else self.name, f"{self.store_id}:{copy}:{suffix}"

    def renew(self, key: str) -> str:
        """Give an entry a new random value, and return it. This blocks."""
        self.table[key] = value = secrets.token_hex(4)
        return value


class Twins:
    """Compares the database of one member with those of its twins, from one start of the member to its stop."""

    def __init__(self, keyspace: str, database: Database, shared: SharedStatus) -> None:
        self._member, self._keyspace, self._database, self._shared = shared.member, keyspace, database, shared
        self._stores = Stores(self._member, keyspace)
        self._sharing: set[tuple[int, str]] = set()
        """The twins that are known to share the database."""
        self._failed: set[tuple[int, str]] = set()
        """The twins with which the last comparison has failed."""

    async def read_nonce(self) -> str | None:
        """Return the nonce in the local database, for a twin."""
        return await run_blocking(self._database.table.get, "nonce")

    async def wait_for_comparison(self) -> None:
        """Wait briefly for the comparisons. A copy must not take a twin for its own worker, and start without rows."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_WAIT_SECONDS_MAX):
                while not self._failed.issuperset(map(get_identity, self._list_unknown())):  # noqa: ASYNC110 - polls gossip
                    await asyncio.sleep(_RETRY_SECONDS_MIN)

    async def follow_members(self) -> None:
        """Apply the rules until the task is cancelled. The member must have joined."""
        events, keys = self._member.events(), self._stores.label_keys | {self._stores.mark_key, "STATUS"}
        await self._identify()
        async for event in events:
            if isinstance(event, StateChanged) and keys.isdisjoint(event.keys):
                continue
            if isinstance(event, EventsMissed) or self._needs_check(getattr(event, "new", None)):
                await self._identify()

    def _get_local_view(self) -> EndpointView:
        return cast("EndpointView", self._member.member(self._member.endpoint))

    def _needs_check(self, view: EndpointView | None) -> bool:
        database = self._stores.get_database(view) if view and view.endpoint != self._member.endpoint else ""
        if not database.startswith(f"{self._database.store_id}:"):
            return False
        return database != self._stores.get_database_at(self._member.endpoint) or bool(self._list_unknown())

    def _list_unknown(self) -> list[EndpointView]:
        """Return the older twins that are up, and may have another database. One that is filling counts as newer."""
        stores, local, views, twins = self._stores, self._get_local_view(), self._member.members(), []
        self._sharing.intersection_update(map(get_identity, views))
        for view in filter(is_up, views):
            is_older = (stores.is_filling(view), get_identity(view)) < (stores.is_filling(local), get_identity(local))
            if is_older and stores.are_twins(view, local) and get_identity(view) not in self._sharing:
                twins.append(view)
        return twins

    async def _identify(self) -> None:
        """Return once the member gossips its database, and shares it with all older twins."""
        delay_seconds = _RETRY_SECONDS_MIN
        while True:
            try:
                await self._publish_labels()
                if not (twins := self._list_unknown()):
                    return
                await self._compare(twins, SURVEY_SECONDS + delay_seconds)
            except GossipError:  # The member has been drained, or has left.
                return
            except Exception as error:  # noqa: BLE001 - the application's table may raise anything
                self._failed = set(map(get_identity, self._list_unknown()))
                delay_seconds = max(delay_seconds, _WAIT_SECONDS_MAX)
                logger.warning("keyspace %s: system_table raised %r; trying again", self._keyspace, error)
            await asyncio.sleep(delay_seconds)
            delay_seconds = min(2 * delay_seconds, _RETRY_SECONDS_MAX)

    async def _publish_labels(self) -> None:
        name, database = await run_blocking(self._database.read_labels)
        old = self._get_local_view()
        await publish_changes(self._member, self._stores.build_labels(name, database))
        is_renamed = self._stores.get_name(old) != self._stores.get_name(self._get_local_view())
        if is_renamed and not self._stores.is_filling(old):  # Each of the two stores has received only some pushes.
            self._shared.record_possible_miss()
            self._shared.request_repair()

    async def _compare(self, twins: list[EndpointView], timeout_seconds: float) -> None:
        """Apply rules 1 and 2."""
        replies: dict[tuple[int, str], object] = {}

        async def fetch_nonce(view: EndpointView) -> None:
            with suppress(CallError):
                name = build_handler_name(self._keyspace, "nonce")
                reply = await self._member.call(view.endpoint, name, timeout_seconds=timeout_seconds)
                replies[get_identity(view)] = reply

        nonce = await run_blocking(self._database.renew, "nonce")
        await asyncio.gather(*map(fetch_nonce, twins))
        latest = await self.read_nonce()
        self._failed = set(map(get_identity, twins)) - replies.keys()
        self._sharing.update(identity for identity, reply in replies.items() if reply in (nonce, latest))
        copies = [view for view in twins if get_identity(view) in replies.keys() - self._sharing]
        if copies and latest == nonce:
            has_same_name = self._stores.get_name_at(self._member.endpoint) in map(self._stores.get_name, copies)
            await run_blocking(self._database.renew, "suffix" if has_same_name else "copy")
            if has_same_name:
                message = "keyspace %s: this store and that of %s are copies with one name, so this one is renamed"
                logger.warning(message, self._keyspace, copies[0].endpoint)
