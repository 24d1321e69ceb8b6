"""Keeps one member's copy of a shared map equal to the others, by direct calls.

These rules hold:

1. A local write is pushed to all live members. A push that fails is not repeated, because repair covers it.
2. Each member publishes its Merkle root through gossip. Copies only advance, so a root is *covered* if this member has
   had it, or has pulled from a member that had it. Once per gossip interval, it pulls from one member whose root is not
   covered. Members that agree therefore make no calls, and constant writes cannot postpone a repair.
3. A pull descends both Merkle trees and fetches the rows that win. The peer keeps no session and may change meanwhile.
   The pull still gets every row that the peer had when it started, or a newer one.
4. A member serves only a *complete* copy: one from its file, or from a peer that serves. Before that, it
   pulls from every peer that replies, because its file may be old.
5. A member creates an empty map only if the map exists nowhere. It is in no file if the cluster has no record of one
   (see ``gossiper.coordination.saved_maps``). It is in no memory if every member and seed has replied so, or has no
   process.
6. A seed that has just started may not know its cluster yet, so no member is the first to serve in its first intervals.
   A file is enough only in a cluster of one machine, whose members can all be asked.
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

from antientropy.core.diff.locator import LocateReply, Locator
from antientropy.core.tokens import TOKEN_MAX
from antientropy.errors import MapError, PeerMessageError
from antientropy.gossip import GONE_STATUSES, build_gossip_key, publish_changes
from antientropy.map.file import MapFile
from antientropy.map.table import CHUNK_ROWS, MapTable, encode_entries, encode_key
from antientropy.repair.rpc.codec import encode_tokens
from antientropy.replica.indexed import in_thread
from gossiper import (
    AsyncGossiper,
    CallError,
    GossipError,
    LifecycleError,
    NotRunningError,
    PublishError,
    Status,
    UnknownHandlerError,
    UnreachableError,
)
from peerkit.logs import LogLimiter, get_logger
from peerkit.maps import OPEN_KEY_PREFIX, SAVED_KEY_PREFIX, SAVED_MAPS_MAX, OpenMap, build_handler_name
from peerkit.tasks import WorkerPool

logger = get_logger(__name__)
T = TypeVar("T")

#: The number of covered roots to remember. Every round adds one, so a pull that a hash collision has misled is
#: eventually forgotten and repeated.
_COVERED_ROOTS_MAX: Final = 1_024
#: The number of chunks that may wait for one peer. Beyond that, the oldest are left to repair.
_QUEUED_CHUNKS_MAX: Final = 1_024
#: The number of gossip intervals in which a cluster finds a seed that has been replaced. Each interval brings two calls
#: on average, so about one in 20,000 takes longer.
_DISCOVERY_INTERVALS: Final = 5
#: The time for which a starting map waits for the other members.
_START_SECONDS: Final = 30.0
#: The number of silent peers that a message names. A host that is off has a whole range of them.
_NAMED_PEERS_MAX: Final = 3
#: The size up to which waiting chunks are pushed in one call.
_PUSH_BYTES: Final = 256 * 1024


class _Description(NamedTuple):
    """The state of a peer's copy."""

    endpoint: str
    """The endpoint that the peer advertises. A seed may be called under another name."""
    started_at: object
    root: str
    """The root, or an empty string if there is nothing to pull."""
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
        self._file = None if path is None else MapFile(path, gossiper.config.cluster_name)
        self.table: Final = MapTable(
            self._file,
            on_change=lambda keys, root: self.loop.call_soon_threadsafe(self._handle_change, keys, root),
            on_write=lambda chunks: self.loop.call_soon_threadsafe(self._queue_pushes, chunks),
        )
        self.is_serving = False
        self.on_stop: Final = ExitStack()
        self._gossiper, self._name, self._clock, self._on_change = gossiper, name, clock, on_change
        self._is_complete = False
        self._open_key = build_gossip_key(OPEN_KEY_PREFIX, name)
        self._saved_key = build_gossip_key(SAVED_KEY_PREFIX, name)
        self._random = Random(gossiper.config.random_seed)  # noqa: S311 - only chooses peers and salts
        self._started_at = [gossiper.generation, self.loop.time()]
        """A value that tells this run of the map from a later one at the same endpoint."""
        self._worker = WorkerPool(1, f"antientropy map {name}")
        self._covered_roots = deque[str](maxlen=_COVERED_ROOTS_MAX)
        self._queues: dict[str, deque[bytes]] = {}
        """The chunks that wait for each peer to which a push is in flight."""
        self._pushes: set[asyncio.Task[None]] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._log_limiter = LogLimiter()

    # --- lifecycle ---

    async def start(self) -> None:
        """Load the file, get the map from the peers, and start to serve. After a failure, call :meth:`stop`."""
        try:
            self.add_handler("describe", self._describe)
            self.add_handler("push", self._receive)
            self.add_handler("locate", partial(self._run, self.table.locate))
            self.add_handler("fetch", partial(self._run, self.table.fetch))
        except LifecycleError:
            raise LifecycleError(f"this member already has the map {self._name!r} open; share that object") from None
        await self._run(self.table.open)
        await self._join()
        if self._file is not None and not self._file.is_open:
            self._check_saved_map_count()
            await self._run(self._file.create, self.table.unsaved.values())
            await self._load_file(self._file)
        await self._run(self.table.sync_file)
        await self._publish_root()
        self.is_serving = True
        _spawn(self._tasks, self._run_rounds())

    def add_handler(self, operation: str, handler: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        """Handle the calls of ``operation`` on this map until it stops."""
        name = build_handler_name(self._name, operation)
        self._gossiper.handler(name)(handler)
        self.on_stop.callback(self._gossiper.remove_handler, name)

    async def stop(self) -> None:
        """Finish the writes and their pushes, and release all resources."""
        self.is_serving, self._is_stopping = False, True
        self._on_change([])
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._sync_file()  # The writes in progress are ahead of this in the worker's queue.
        await asyncio.gather(*self._pushes, return_exceptions=True)
        with suppress(GossipError):
            await self._gossiper.publish({self._open_key: None})
        self.on_stop.close()
        await in_thread(self._worker, self.table.close)
        self._worker.shutdown(wait=False)

    async def _run(self, function: Callable[..., T], *arguments: object) -> T:
        """Return the result of ``function``, which runs in the one thread that may use the table."""
        if self._is_stopping:
            raise NotRunningError(f"the map {self._name!r} has stopped")
        return await in_thread(self._worker, function, *arguments)

    async def _call(self, peer: str, operation: str, *arguments: object) -> Any:
        return await self._gossiper.call(peer, build_handler_name(self._name, operation), *arguments)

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

    def _handle_change(self, keys: list[str], root: str) -> None:
        self._on_change(keys)
        # Peers publish their roots late. Without the earlier ones, every write would make all members repair.
        self._covered_roots.append(root)

    def _queue_pushes(self, chunks: list[bytes]) -> None:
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
        if self._file is not None:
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
            except (NotRunningError, LifecycleError):
                pass  # An operator may have drained the node.
            except PublishError as error:
                self._warn("publish", f"other members cannot repair from this one: {error}")
            except Exception:
                # Without rounds, the map would keep serving reads, but never catch up again.
                logger.exception("internal_error map=%s", self._name)

    async def _repair(self) -> None:
        views = self._gossiper.members(alive=True)
        roots = {view.endpoint: OpenMap.parse(view.metadata.get(self._open_key, "")).root for view in views}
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
        root = self.table.root
        self._covered_roots.append(root)
        await publish_changes(self._gossiper, {self._open_key: OpenMap(self._name, root).format()})

    async def _describe(self) -> list[object]:
        is_serving = self.is_serving
        root = await self._run(lambda: self.table.root)
        # Starting members would otherwise pass the remains of a lost map to each other, and never create a new one.
        return [self._gossiper.endpoint, self._started_at, root if self._is_complete else "", is_serving]

    async def _describe_peer(self, peer: str) -> _Description:
        match await self._call(peer, "describe"):
            case [str(endpoint), started_at, str(root), bool(is_serving)]:
                return _Description(endpoint, started_at, root, is_serving)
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

    async def _join(self) -> None:
        """Get a complete copy, or create the map. See rules 4 to 6."""
        await self._load_file_if_present()
        peers = [view.endpoint for view in self._gossiper.members() if view.endpoint != self._gossiper.endpoint]
        problems = [f"the first attempt to ask {', '.join([*peers, 'the seeds'])} has not finished"]
        try:
            async with asyncio.timeout(_START_SECONDS):
                while problems := await self._try_to_join():
                    await asyncio.sleep(self._gossiper.config.interval_seconds)
                    await self._load_file_if_present()  # Another process may have created it.
        except TimeoutError:
            message = f"cannot get the map {self._name!r} within {_START_SECONDS:g} s: {'; '.join(problems)}"
            raise MapError("incomplete", message) from None
        self._is_complete = True

    async def _load_file_if_present(self) -> None:
        if self._file is not None and not self._file.is_open and await self._run(self._file.exists):
            self._check_saved_map_count()
            await self._load_file(self._file)

    async def _load_file(self, file: MapFile) -> None:
        # The key comes first, so that peers do not replace a damaged file with an empty map.
        await publish_changes(self._gossiper, {self._saved_key: self._name})
        await self._run(file.open)
        await self._run(self.table.sync_file)
        self._is_complete = True

    def _is_saved(self) -> bool:
        return any(self._saved_key in view.metadata for view in self._gossiper.members())

    def _check_saved_map_count(self) -> None:
        """Refuse a file that the peers could not remember."""
        peers = [view for view in self._gossiper.members() if view.endpoint != self._gossiper.endpoint]
        keys = {key for view in peers for key in view.metadata if key.startswith(SAVED_KEY_PREFIX)}
        if self._saved_key not in keys and len(keys) >= SAVED_MAPS_MAX:
            raise MapError(
                "limit",
                f"cannot save the map {self._name!r}: {SAVED_MAPS_MAX} others have been saved since the cluster "
                "started; keep the entries in one of them",
            )

    async def _try_to_join(self) -> list[str]:
        """Pull from the members that reply, and return the reasons why this one must not serve yet."""
        views = [view for view in self._gossiper.members() if view.status not in GONE_STATUSES]
        alive = {view.endpoint for view in views if view.alive}
        # A member that was drained looks as if it had stopped. A seed that starts during a partition knows no
        # members, although the other seeds may have the map.
        others = {view.endpoint for view in views if view.status != Status.SHUTDOWN or self._open_key in view.metadata}
        others.update(self._gossiper.info().seeds)
        outcomes: dict[str, _Description | Exception] = {}
        for group in (alive, others - alive):
            outcomes |= await self._pull_from_all(sorted(group - {self._gossiper.endpoint}))
            # A peer that is still starting is not enough, because it may have loaded only an old file so far.
            if any(isinstance(outcome, _Description) and outcome.is_serving for outcome in outcomes.values()):
                return []
        doubts = {peer: doubt for peer, outcome in outcomes.items() if (doubt := _find_doubt(outcome, alive))}
        return self._list_obstacles(doubts)

    def _list_obstacles(self, doubts: Mapping[str, str]) -> list[str]:
        """Return the reasons why this member must not be the first to serve the map."""
        problems = [f"{peer} may have entries ({doubt})" for peer, doubt in doubts.items()]
        if len(problems) > _NAMED_PEERS_MAX:
            problems[_NAMED_PEERS_MAX:] = [f"so may {len(problems) - _NAMED_PEERS_MAX} more"]
        is_new = self._gossiper.info().uptime_seconds < _DISCOVERY_INTERVALS * self._gossiper.config.interval_seconds
        if is_new and not (self._is_complete and self._is_on_one_machine()):
            problems.append("this member has just started, and its cluster may not have found it yet")
        elif self._is_complete:
            # Otherwise one machine that stays off would keep the whole cluster from restarting.
            if problems and not any(map(self._gossiper.is_alive, doubts)):
                self._warn("start", f"starting from the file, which may lack newer writes: {'; '.join(problems)}")
                return []
        elif self._is_saved():
            problems.append("it has been saved, but no member has it open, so start a member that has its file")
        elif self.table.root:
            problems.append("its last member has stopped during the copy, so another start creates an empty map")
        return problems

    def _is_on_one_machine(self) -> bool:
        """Return True if the members share a range of loopback ports, as those of ``Gossiper("shop")`` do."""
        config = self._gossiper.config
        return config.listen.startswith("127.0.0.1:") and "-" in config.listen and config.seeds == (config.listen,)

    async def _pull_from_all(self, peers: list[str]) -> dict[str, _Description | Exception]:
        """Pull from ``peers``, and return the description or the error of each."""
        # Asking them concurrently makes all silent peers cost one timeout. The pulls then fetch each row only once.
        replies = await asyncio.gather(*map(self._describe_peer, peers), return_exceptions=True)
        outcomes: dict[str, _Description | Exception] = {}
        for peer, reply in zip(peers, replies, strict=True):
            try:
                if isinstance(reply, BaseException):
                    raise reply
                await self._pull(peer, reply)
                outcomes[peer] = reply
            except (CallError, PeerMessageError) as error:
                outcomes[peer] = error
        return outcomes


def _find_doubt(outcome: _Description | Exception, alive: set[str]) -> str | None:
    """Return why a peer that has not delivered the map may still have it or know of it, or None if it does neither."""
    if isinstance(outcome, _Description | UnknownHandlerError):
        # A seed can reply before gossip has brought the members and the saved maps that it knows.
        return None if outcome.endpoint in alive else "it is not a live member yet"
    if isinstance(outcome, UnreachableError) and outcome.is_refused:
        return None
    return str(outcome)


def _spawn(tasks: set[asyncio.Task[None]], work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
