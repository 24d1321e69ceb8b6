"""Keeps one member's copy of a shared map equal to the others, by direct calls.

These rules hold:

1. A local write is pushed to all live members. A push that fails is not repeated, because repair covers it.
2. Each member publishes its Merkle root through gossip. Copies only advance, so a root is *covered* if this member has
   had it, or has pulled from a member that had it. Once per gossip interval, it pulls from one member whose root is not
   covered. Members that agree therefore make no calls, and constant writes cannot postpone a repair.
3. A pull descends both Merkle trees and fetches the rows that win. The peer keeps no session and may change meanwhile.
   The pull still gets every row that the peer had when it started, or a newer one.
4. A member serves once it has pulled from a member that serves. Otherwise it needs evidence about every peer and seed:
   it has pulled from it, or its map is closed and the last root that it has shown is covered. A member with a file
   shows a root while its map is closed too. A member whose own file is complete waits only for live, silent peers.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from antientropy.cluster.map_table import CHUNK_ROWS, MapTable, encode_entries, encode_key
from antientropy.cluster.ring import GONE_STATUSES
from antientropy.core.diff.locator import LocateReply, Locator
from antientropy.core.hashing import token_of
from antientropy.core.tokens import TOKEN_MAX
from antientropy.errors import MapError, PeerMessageError
from antientropy.repair.rpc.codec import encode_tokens
from antientropy.replica.indexed import in_thread
from gossiper import (
    AsyncGossiper,
    CallError,
    EndpointView,
    Gossiper,
    GossipError,
    LifecycleError,
    NotRunningError,
    PublishError,
    Status,
    UnknownHandlerError,
    UnreachableError,
)
from peerkit.logs import LogLimiter, get_logger
from peerkit.tasks import WorkerPool, shield_quietly

logger = get_logger(__name__)
T = TypeVar("T")

#: The number of covered roots to remember. Every round adds one, so a pull that a hash collision has misled is
#: eventually forgotten and repeated.
_COVERED_ROOTS_MAX: Final = 1_024
#: The number of chunks that may wait for one peer. Beyond that, the oldest are left to repair.
_QUEUED_CHUNKS_MAX: Final = 1_024
#: The size up to which waiting chunks are pushed in one call.
_PUSH_BYTES: Final = 256 * 1024
#: The root that a member shows for a file that it has not opened yet. It is never covered.
_UNREAD_ROOT: Final = "unread"


def announce_file(gossiper: AsyncGossiper | Gossiper, name: str) -> None:
    """Show from a member's first message on that it has a file, so that no peer starts empty before that is opened."""
    with suppress(LifecycleError):  # The first message has been sent.
        gossiper.add_metadata({_build_gossip_key(name): f",{_UNREAD_ROOT}"})


def _build_gossip_key(name: str) -> str:
    """Return the key whose value is ``name,root`` while the map is open, and ``,root`` while it is only in a file."""
    return f"SHARED_MAP_{token_of(name.encode()):016X}"


class _Description(NamedTuple):
    """The state of a peer's copy."""

    started_at: object
    root: str
    is_serving: bool


class MapReplicator:
    """Replicates the map ``name`` on the event loop on which it is created.

    Args:
        gossiper: The member, which must be running.
        name: The name of the map.
        path: The file of the map, if it has one.
        clock: A function that returns the current time in seconds since the epoch.
        on_change: A function that receives the keys that have changed, which may be none. A stop calls it too.
    """

    def __init__(
        self,
        gossiper: AsyncGossiper,
        name: str,
        path: Path | None,
        clock: Callable[[], float],
        on_change: Callable[[list[str]], None],
    ) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self.table: Final = MapTable(lambda *change: self.loop.call_soon_threadsafe(self._handle_change, *change))
        self.is_serving = False
        self.on_stop: Final = ExitStack()
        self._gossiper, self._name, self._clock, self._on_change = gossiper, name, clock, on_change
        self._path = path
        self._has_published = False
        self._gossip_key = _build_gossip_key(name)
        self._random = Random(gossiper.config.random_seed)  # noqa: S311 - only chooses peers and salts
        self._started_at = [gossiper.generation, self.loop.time()]
        """A value that tells this run of the map from a later one at the same endpoint."""
        self._worker = WorkerPool(1, f"antientropy map {name}")
        self._covered_roots = deque[str](maxlen=_COVERED_ROOTS_MAX)
        self._opening: asyncio.Future[bool]
        """The loading of the file. Its result is whether the file has a map that was once complete."""
        self._last_roots: dict[str, str] = {}
        """The last root that each peer has shown during the start, by gossip or in a reply. See rule 4."""
        self._queues: dict[str, deque[bytes]] = {}
        """The chunks that wait for each peer to which a push is in flight."""
        self._pushes: set[asyncio.Task[None]] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._stop_task: asyncio.Task[None] | None = None
        self._log_limiter = LogLimiter()

    # --- lifecycle ---

    async def start(self, timeout_seconds: float) -> None:
        """Load the file, get the map from the peers, and start to serve. After a failure, call :meth:`stop`."""
        # The file is queued first, so that no peer gets a reply from a copy that has not been loaded yet.
        self._opening = self.loop.run_in_executor(
            self._worker, self.table.open, self._path, self._gossiper.config.cluster_name
        )
        try:
            self.add_handler("describe", self._describe)
            self.add_handler("push", self._receive)
            self.add_handler("locate", partial(self._run, self.table.locate))
            self.add_handler("fetch", partial(self._run, self.table.fetch))
        except LifecycleError:
            raise LifecycleError(f"this member already has the map {self._name!r} open; share that object") from None
        finally:
            was_complete = await self._opening
        await self._join(timeout_seconds, was_complete=was_complete)
        await self._run(self.table.mark_complete)
        await self._publish_root()
        self._check_not_stopping()
        self.is_serving = True
        _spawn(self._tasks, self._run_rounds())
        _spawn(self._tasks, self._stop_with_gossiper())

    def add_handler(self, operation: str, handler: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        """Handle the calls of ``operation`` on this map until it stops."""
        name = f"map/{self._name}/{operation}"
        self._gossiper.handler(name)(handler)
        self.on_stop.callback(self._gossiper.remove_handler, name)

    async def stop(self) -> None:
        """Finish the writes and their pushes, and release all resources. This is idempotent."""
        self.is_serving = False
        if self._stop_task is None:
            self._stop_task = asyncio.create_task(self._close())
        await shield_quietly(self._stop_task)

    async def _stop_with_gossiper(self) -> None:
        await self._gossiper.wait_stopped()
        await self.stop()

    async def _close(self) -> None:
        self._on_change([])
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._sync_file()  # The writes in progress are ahead of this in the worker's queue.
        await asyncio.gather(*self._pushes, return_exceptions=True)
        # A second map of the same name fails to start, and must leave the key of the first alone.
        if self._has_published:
            # Saved rows outlast the map, so their root stays without the name. Nobody may start empty because of them.
            last_value = None if self._path is None else f",{self.table.root}"
            with suppress(GossipError):
                await self._gossiper.publish({self._gossip_key: last_value})
        self.on_stop.close()
        await in_thread(self._worker, self.table.close)
        self._worker.shutdown(wait=False)

    def _check_not_stopping(self) -> None:
        if self._stop_task is not None:
            raise NotRunningError(f"the map {self._name!r} has stopped")

    async def _run(self, function: Callable[..., T], *arguments: object) -> T:
        """Return the result of ``function``, which runs in the one thread that may use the table."""
        self._check_not_stopping()
        return await in_thread(self._worker, function, *arguments)

    async def _call(self, peer: str, operation: str, *arguments: object) -> Any:
        return await self._gossiper.call(peer, f"map/{self._name}/{operation}", *arguments)

    def _count(self, metric: str, amount: int = 1, **labels: str) -> None:
        self._gossiper.metrics.increment(f"antientropy_map_{metric}_total", amount, map=self._name, **labels)

    def _warn(self, key: object, message: str) -> None:
        self._log_limiter.log(logger, logging.WARNING, key, "map %s: %s", self._name, message)

    # --- writes ---

    async def write(self, entries: Mapping[str, Any], deleted_keys: Iterable[str] = ()) -> None:
        """Set ``entries`` and delete ``deleted_keys``, or do neither."""
        if asyncio.get_running_loop() is not self.loop:
            raise LifecycleError(f"the map {self._name!r} must be written on the event loop on which it was started")
        encoded = encode_entries(entries) | dict.fromkeys(map(encode_key, deleted_keys), b"")
        await self._run(self.table.write, encoded, self._clock())
        self._count("writes", len(encoded))

    def _handle_change(self, keys: list[str], root: str, chunks: list[bytes]) -> None:
        self._on_change(keys)
        # Peers publish their roots late. Without the earlier ones, every write would make all members repair.
        self._covered_roots.append(root)
        if not chunks:
            return
        # A member that has just opened the map has not been seen with its quiet key yet, so all members are called.
        for view in self._gossiper.members(alive=True):
            if view.endpoint == self._gossiper.endpoint:
                continue
            if view.endpoint not in self._queues:
                self._queues[view.endpoint] = deque(maxlen=_QUEUED_CHUNKS_MAX)
                _spawn(self._pushes, self._push(view.endpoint))
            self._queues[view.endpoint].extend(chunks)

    async def _push(self, peer: str) -> None:
        queue = self._queues[peer]
        try:
            while queue:
                chunks, size = [], 0
                while queue and size < _PUSH_BYTES:
                    chunks.append(queue.popleft())
                    size += len(chunks[-1])
                await self._call(peer, "push", *chunks)
        except UnknownHandlerError:
            pass  # The member does not have this map.
        except GossipError as error:
            self._count("push_failures")
            self._warn(("push", peer), f"{peer} has missed a write, and must get it by repair: {error}")
        finally:
            del self._queues[peer]

    async def _receive(self, *chunks: bytes) -> None:
        await self._run(self.table.receive, chunks)
        if self._path is not None:
            await self._sync_file()

    async def _sync_file(self) -> None:
        try:
            await in_thread(self._worker, self.table.sync_file)
        except MapError as error:
            # Reads stay current, and the next round tries again.
            self._count("save_failures")
            self._warn("save", f"the writes of other members are not being saved: {error}")

    # --- repair ---

    async def _run_rounds(self) -> None:
        while True:
            await asyncio.sleep(self._gossiper.config.interval_seconds)
            try:
                await self._sync_file()
                await self._repair()
                await self._publish_root()
            except PublishError as error:
                self._warn("publish", f"other members cannot repair from this one: {error}")
            except Exception:
                # Without rounds, the map would keep serving reads, but never catch up again.
                logger.exception("internal_error map=%s", self._name)

    async def _repair(self) -> None:
        roots = {view.endpoint: self._get_published_root(view) for view in self._find_holders()}
        peers = [peer for peer, root in roots.items() if root and root not in self._covered_roots]
        if not peers:
            return
        peer = self._random.choice(peers)
        try:
            await self._pull(peer, await self._describe_peer(peer))
        except UnknownHandlerError:
            pass  # The member has just closed the map.
        except (GossipError, PeerMessageError) as error:
            self._count("repairs", outcome="failed")
            self._warn(("repair", peer), f"cannot repair with {peer}: {error}")

    async def _publish_root(self) -> None:
        root, self._has_published = self.table.root, True
        self._covered_roots.append(root)
        view = self._gossiper.member(self._gossiper.endpoint)
        if view is None or view.get(self._gossip_key) != f"{self._name},{root}":
            # An operator may have disabled gossip. The next round tries again.
            with suppress(NotRunningError, LifecycleError):
                await self._gossiper.publish({self._gossip_key: f"{self._name},{root}"})

    def _find_holders(self) -> list[EndpointView]:
        """Return the live members that have the map open."""
        views = self._gossiper.members(alive=True)
        return [view for view in views if view.metadata.get(self._gossip_key, "").startswith(self._name)]

    def _get_published_root(self, view: EndpointView) -> str:
        return view.metadata.get(self._gossip_key, "").rpartition(",")[2]

    async def _describe(self) -> list[object]:
        await shield_quietly(self._opening)  # A file that cannot be loaded must not be described as empty.
        is_serving = self.is_serving
        return [self._started_at, await self._run(lambda: self.table.root), is_serving]

    async def _describe_peer(self, peer: str) -> _Description:
        match await self._call(peer, "describe"):
            case [started_at, str(root), bool(is_serving)]:
                return _Description(started_at, root, is_serving)
        raise PeerMessageError("invalid description of a map")

    async def _pull(self, peer: str, description: _Description) -> None:
        """Fetch the rows that ``peer`` had at the time of its ``description``, where they win over the local ones."""
        if not description.root or description.root in self._covered_roots:
            return
        await self._fetch(peer, await self._locate(peer))
        if (await self._describe_peer(peer)).started_at != description.started_at:
            raise PeerMessageError("it has restarted during the repair")
        # The root that the peer has published is not covered by this, because it may be that of an earlier run.
        self._covered_roots.append(description.root)
        self._count("repairs", outcome="completed")

    async def _locate(self, peer: str) -> NDArray[np.uint64]:
        """Return the ascending tokens at which ``peer`` has a row that may win."""
        with await self._run(self.table.take_snapshot) as snapshot:
            # A sketch would need the peer to keep a snapshot, and cannot see concurrent writes with the same version.
            salt = self._random.getrandbits(32)
            locator = Locator(snapshot, remote_count=0, with_digests=True, salt=salt, rows_max=TOKEN_MAX)
            while (request := await self._run(locator.next_request)) is not None:
                data = await self._call(peer, "locate", request.encode())
                if not isinstance(data, bytes):
                    raise PeerMessageError("invalid reply to a step of a descent")
                await self._run(locator.feed, LocateReply.decode(data, request))
        difference = locator.difference
        return np.union1d(difference.tokens[difference.remote.wins_over(difference.local)], difference.colliding)

    async def _fetch(self, peer: str, tokens: NDArray[np.uint64]) -> None:
        while len(tokens):
            chunk = await self._call(peer, "fetch", encode_tokens(tokens[:CHUNK_ROWS]))
            rows = await self._run(self.table.receive, [chunk])
            if rows[-1].token < tokens[0]:
                raise PeerMessageError("the fetched rows are not those that were requested")
            tokens = tokens[tokens > np.uint64(rows[-1].token)]
            self._count("repaired_rows", len(rows))

    # --- starting ---

    async def _join(self, timeout_seconds: float, *, was_complete: bool) -> None:
        peers = [view.endpoint for view in self._gossiper.members() if view.endpoint != self._gossiper.endpoint]
        problems = [f"the first attempt to ask {', '.join([*peers, 'the seeds'])} has not finished"]
        try:
            async with asyncio.timeout(timeout_seconds):
                while problems := await self._try_to_join(was_complete=was_complete):  # noqa: ASYNC110 - retries
                    await asyncio.sleep(self._gossiper.config.interval_seconds)
        except TimeoutError:
            raise MapError(
                "incomplete",
                f"cannot get the map {self._name!r} within {timeout_seconds:g} s: {'; '.join(problems)}. Start these "
                "members, or if they are gone for good, remove them from the cluster and from the seeds",
            ) from None

    async def _try_to_join(self, *, was_complete: bool) -> list[str]:
        """Pull from every member that replies, and return the reasons why this one must not serve yet."""
        gossiper, views = self._gossiper, self._gossiper.members()
        self._record_roots(views)
        alive = {view.endpoint for view in views if view.alive}
        running = {view.endpoint for view in views if view.status not in {*GONE_STATUSES, Status.SHUTDOWN}}
        # A seed that starts during a partition knows no members, although the other seeds may have the map.
        others = {*self._last_roots, *gossiper.info().seeds} - running
        errors: dict[str, Exception] = {}
        for group in (running, others):
            has_source, group_errors = await self._pull_from_all(sorted(group - {gossiper.endpoint}))
            if has_source:
                return []
            errors |= group_errors
        possibly_open = {peer for peer, error in errors.items() if not _proves_closed_map(error, alive)}
        problems = [
            f"{peer} may have entries ({error})"
            for peer, error in errors.items()
            if peer in possibly_open or self._has_shown_unknown_rows(peer)
        ]
        # Otherwise one machine that stays off would keep the whole cluster from restarting.
        if problems and was_complete and not any(map(gossiper.is_alive, possibly_open)):
            self._warn("start", f"starting from the file, without any newer writes: {'; '.join(problems)}")
            return []
        return problems

    def _record_roots(self, views: Iterable[EndpointView]) -> None:
        """Remember the published roots, because a peer that restarts may lack its key until it opens the map."""
        for view in views:
            if view.status in GONE_STATUSES:
                self._last_roots.pop(view.endpoint, None)
            elif self._gossip_key in view.metadata:
                self._last_roots[view.endpoint] = self._get_published_root(view)

    def _has_shown_unknown_rows(self, peer: str) -> bool:
        root = self._last_roots.get(peer)
        return bool(root) and root not in self._covered_roots

    async def _pull_from_all(self, peers: list[str]) -> tuple[bool, dict[str, Exception]]:
        """Pull from ``peers``. Return whether one of them was serving the map, and the error of each that failed."""
        # Asking them concurrently makes all silent peers cost one timeout. The pulls then fetch each row only once.
        replies = await asyncio.gather(*map(self._describe_peer, peers), return_exceptions=True)
        has_source = False
        errors: dict[str, Exception] = {}
        for peer, reply in zip(peers, replies, strict=True):
            try:
                if isinstance(reply, BaseException):
                    raise reply
                self._last_roots[peer] = reply.root
                await self._pull(peer, reply)
                has_source |= reply.is_serving
            except (CallError, PeerMessageError) as error:
                errors[peer] = error
        return has_source, errors


def _proves_closed_map(error: Exception, alive: set[str]) -> bool:
    """Return True if ``error`` proves that a peer neither has the map open nor knows an unknown member that has."""
    if isinstance(error, UnknownHandlerError):
        return error.endpoint in alive  # A seed can reply before gossip has brought the members that it knows.
    return isinstance(error, UnreachableError) and error.is_refused


def _spawn(tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
