"""Runs a *phase*, which is one operation on a quorum of the replicas that one view lists.

A phase waits for a handoff if that can help, merges rosters with a replica that has another view, and has a replica
that misses a write catch up. It raises :class:`ViewChangedError` if it must start again under a new view.
"""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from antientropy.errors import PeerMessageError, StoreError
from antientropy.repair.rpc.transport import PeerTransport
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.core.quorum import View
from antientropy.sharding.core.roster import Roster
from antientropy.sharding.errors import ERROR_PREFIX, Reason, RequestError
from antientropy.sharding.limits import (
    SPECULATIVE_RETRY_SECONDS,
)
from antientropy.sharding.links import Operation, ReplicaLink
from antientropy.sharding.replica import LocalReplica, Result, WriteOperation, find_partitions
from antientropy.sharding.ring import ALONE_ADVICE
from antientropy.sharding.service import CLUSTER_SERVICE
from gossiper import EndpointView
from peerkit.logs import LogLimiter, get_logger

logger = get_logger(__name__)

#: The reasons that reach the client if all failed replicas gave the same one.
_PASSED_REASONS: Final = frozenset({Reason.STORAGE, Reason.ROW_REJECTED, Reason.OVERLOADED, Reason.TOO_OLD})
#: The number of merges after which a replica counts as failed. One makes the views equal, unless they change again.
_MERGES_MAX: Final = 3
#: The interval at which a request that waits for a handoff checks whether a member has gone down.
_HANDOFF_POLL_SECONDS: Final = 0.25


class RosterSource(Protocol):
    """The roster of a member, as :class:`.Ring` keeps it. A member without rows has an empty ``host_id``."""

    roster: Roster
    host_id: str
    rejection: str

    @property
    def is_removed(self) -> bool:
        """Whether this member has been removed."""

    def is_member_alive(self, host_id: str) -> bool:
        """Return True if a member may be called."""

    async def wait_for_change(self, timeout_seconds: float) -> None:
        """Return when the roster may have changed."""

    async def mark_used(self) -> None:
        """Record that the cluster is being written to."""

    async def mark_updated(self) -> None:
        """Record that keys are being updated."""


class Peers(Protocol):
    """The messages to other members beside the requests, as :class:`.RosterExchange` sends them."""

    async def exchange_with(self, host_ids: Iterable[str]) -> Collection[str]:
        """Merge rosters with some members, and return those that have replied."""

    def record_missed_write(self, host_id: str) -> None:
        """Have a member catch up."""


class ViewChangedError(Exception):
    """The view of a partition has changed during a phase, which must therefore start again."""


@dataclass(slots=True)
class Phase:
    """One operation on the replicas of partitions that have the same view."""

    view: View
    operation: Operation
    deadline: float
    is_local: bool = False
    """Whether a read uses only this member's copy. It then needs no quorum, and writes nothing back."""
    has_quorum: bool = False

    def find_partitions(self) -> Collection[int]:
        """Return the partitions that the operation concerns. Only a phase that is delayed or fails needs them."""
        if isinstance(self.operation, WriteOperation):
            return set(map(partition_of, self.operation.rows.keys))
        return find_partitions(self.operation)


class PhaseRunner:
    """Runs the phases of one member.

    Args:
        ring: The roster of this member.
        exchange: The means to merge rosters with a replica, and to have it catch up.
        replica: The local replica, if the member has rows.
        transport: The connections to the other replicas.
        timeout_seconds: The deadline of a call.
        find_member: A function that returns what gossip knows of an endpoint.
    """

    def __init__(
        self,
        ring: RosterSource,
        exchange: Peers,
        replica: LocalReplica | None,
        transport: PeerTransport,
        timeout_seconds: float,
        *,
        find_member: Callable[[str], EndpointView | None],
    ) -> None:
        self.ring, self.timeout_seconds, self._find_member = ring, timeout_seconds, find_member
        self._exchange, self._replica, self._transport = exchange, replica, transport
        self._links: dict[str, ReplicaLink] = {}
        self._calls: set[asyncio.Task[Result]] = set()
        """The operations in flight. Some outlive their request, which needed only a quorum."""
        self._log_limiter = LogLimiter()

    async def close(self) -> None:
        """Wait for all calls to finish."""
        if self._calls:
            await asyncio.wait(self._calls)
        for link in list(self._links.values()):
            await link.close()

    async def query(self, phase: Phase) -> dict[str, Result]:
        """Return the results of a read quorum, or for a local read only that of this member, by host ID."""
        view, local_id = phase.view, self.ring.host_id
        if phase.is_local:
            if local_id not in view.complete:
                message = (
                    f"this node has no complete copy of partition {min(phase.find_partitions())}; read from a quorum"
                )
                raise RequestError(message, Reason.INCOMPLETE)
            return await self.collect(phase, [local_id], lambda host_ids: local_id in host_ids)
        live_members = await self.wait_for_replicas(phase, view.is_read_quorum)

        def rank(host_id: str) -> tuple[float, bool, bool, str]:
            # Ties go to the members that follow this one, which spreads the load.
            return self._get_link(host_id).slow_at, host_id != local_id, host_id < local_id, host_id

        return await self.collect(phase, sorted(view.complete & live_members, key=rank), view.is_read_quorum)

    async def write(self, phase: Phase, live_members: set[str]) -> None:
        """Return once a write quorum of ``live_members`` has stored the rows. The other replicas catch up later."""
        for host_id in phase.view.writable - live_members:
            self._exchange.record_missed_write(host_id)
        await self.collect(phase, sorted(live_members), phase.view.is_write_quorum)

    def group_by_view(self, keys: Iterable[bytes]) -> list[tuple[View, list[bytes]]]:
        """Return each current view of some ``keys``, with those keys."""
        views = self.ring.roster.views
        groups: defaultdict[int, list[bytes]] = defaultdict(list)
        for key in keys:
            groups[views[partition_of(key)].digest].append(key)
        return [(views[partition_of(group[0])], group) for group in groups.values()]

    async def run_by_view(self, keys: Iterable[bytes], run: Callable[[View, list[bytes]], Awaitable[int]]) -> None:
        """Call ``run`` for the ``keys`` of each view until all are done. It returns how many leading keys it did."""

        async def run_group(view: View, group: list[bytes]) -> list[bytes]:
            try:
                return group[await run(view, group) :]
            except ViewChangedError:
                return group

        while groups := self.group_by_view(keys):
            keys = [key for rest in await gather([run_group(*group) for group in groups]) for key in rest]

    def _check_view(self, phase: Phase) -> None:
        views = self.ring.roster.views
        if any(views[partition].digest != phase.view.digest for partition in phase.find_partitions()):
            raise ViewChangedError

    def check_membership(self) -> None:
        """Raise ``RequestError`` if this member has left its cluster, or has been rejected."""
        # The replicas reject a coordinator that has left. Blaming them would keep the client from using another node.
        if self.ring.is_removed or self.ring.rejection:
            raise RequestError("this node does not belong to the cluster; use another node", Reason.STOPPING)

    async def wait_for_replicas(self, phase: Phase, is_quorum: Callable[[Collection[str]], bool]) -> set[str]:
        """Return the live members of the view if they form a quorum. Otherwise wait for a handoff, if that can help.

        Raises:
            RequestError: Too few replicas are alive, or too few became complete in time.
        """
        ring, view, now = self.ring, phase.view, asyncio.get_running_loop().time
        while True:
            self.check_membership()
            live_members = set(filter(ring.is_member_alive, view.writable))
            if is_quorum(live_members):
                return live_members
            try:
                self._check_handoff_can_help(phase)
            except RequestError:
                await self._refresh_view(phase, failed=())
                raise
            await ring.wait_for_change(min(_HANDOFF_POLL_SECONDS, max(0.0, phase.deadline - now())))
            self._check_view(phase)

    async def _refresh_view(self, phase: Phase, failed: Collection[str]) -> None:
        """Restart a failing phase if its view has changed. An owner is ready before its peers learn of that."""
        owners = {host_id for partition in phase.find_partitions() for host_id in self.ring.roster.owners[partition]}
        newcomers = sorted(owners.difference(phase.view.complete, failed))
        with suppress(TimeoutError, StoreError):
            async with asyncio.timeout_at(phase.deadline):
                await gather([self._get_link(host_id).merge_rosters() for host_id in newcomers])
        self._check_view(phase)

    def _check_handoff_can_help(self, phase: Phase) -> None:
        roster, view, partition = self.ring.roster, phase.view, min(phase.find_partitions())
        replicas = view.writable.union(roster.owners[partition])
        live_count = sum(map(self.ring.is_member_alive, replicas))
        required = view.write_quorum_size
        if live_count < required:
            is_alone = not roster.created_at and len(roster.members) == 1
            raise RequestError(
                f"not enough replicas: need {required} of {max(view.factor, len(view.writable))}, {live_count} alive"
                f"{self._describe_uncounted(view, {})}; {ALONE_ADVICE if is_alone else 'see `nodetool status`'}",
                Reason.NOT_ENOUGH_REPLICAS,
            )
        # Without a read quorum, a newcomer needs every holder in order to fill.
        is_stuck = not all(map(self.ring.is_member_alive, view.writable)) or partition in roster.find_lost_partitions()
        if is_stuck or asyncio.get_running_loop().time() >= phase.deadline:
            raise RequestError(
                f"too few live replicas of partition {partition} have all of their rows"
                f"{self._describe_uncounted(view, {})}; {self._find_advice(view)}",
                Reason.INCOMPLETE,
            )

    def _find_advice(self, view: View) -> str:
        """Return the error of one live replica that cannot get its rows, such as a stale one, or general advice."""
        for host_id in sorted(filter(self.ring.is_member_alive, view.writable - view.complete)):
            member = self._find_member(self.ring.roster.members[host_id].endpoint)
            if member is not None and member.health_reason.startswith(ERROR_PREFIX):
                return f"{member.endpoint} reports: {member.health_reason.removeprefix(ERROR_PREFIX)}"
        return "see `nodetool status`"

    async def collect(
        self, phase: Phase, candidates: Sequence[str], is_quorum: Callable[[Collection[str]], bool]
    ) -> dict[str, Result]:
        """Return the results of the first ``candidates`` that form a quorum, by host ID.

        A write goes to all candidates. A read goes to a quorum of them, and to a spare for each that fails or is slow.

        Raises:
            RequestError: Too many replicas failed.
            TimeoutError: The deadline of the phase has passed.
        """
        now, is_write = asyncio.get_running_loop().time, isinstance(phase.operation, WriteOperation)
        spares = deque(candidates)
        calls: dict[asyncio.Task[Result], str] = {}
        expected: set[str] = set()
        results: dict[str, Result] = {}
        failures: dict[str, RequestError] = {}

        def describe() -> str:
            return self._describe_uncounted(phase.view, dict.fromkeys(calls.values(), "has not replied yet") | failures)

        while not is_quorum(results):
            if now() >= phase.deadline:
                raise TimeoutError(
                    f"only {len(results)} of {len(candidates)} live replicas responded in time{describe()}"
                )
            while spares and (is_write or not is_quorum(expected)):
                host_id = spares.popleft()
                expected.add(host_id)
                calls[self.start_call(host_id, phase)] = host_id
            if not is_quorum([*results, *calls.values()]):
                await self._refresh_view(phase, failures)
                self.check_membership()
                message = f"too many replicas failed{describe()}; see `nodetool status`"
                raise RequestError(message, _combine_reasons(failures.values()))
            timeout_seconds = min(phase.deadline - now(), SPECULATIVE_RETRY_SECONDS if spares else self.timeout_seconds)
            done, _ = await asyncio.wait(calls, timeout=timeout_seconds, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                for host_id in expected.intersection(calls.values()):
                    expected.remove(host_id)
                    self._get_link(host_id).record_slow_read()
            for task in [task for task in calls if task in done]:
                host_id = calls[task]
                try:
                    results[host_id] = task.result()
                    expected.add(host_id)
                except TimeoutError as error:
                    raise TimeoutError(f"{error}{describe()}") from None
                except RequestError as error:
                    failures[host_id] = error
                    expected.discard(host_id)
                del calls[task]
        phase.has_quorum = True
        return results

    def _describe_uncounted(self, view: View, failures: Mapping[str, object]) -> str:
        """Return the part of a message that names the ``failures``, and each replica that is down or is filling."""
        causes: dict[str, object] = dict.fromkeys(view.writable - view.complete, "lacks rows")
        causes |= dict.fromkeys(filterfalse(self.ring.is_member_alive, view.writable), "is down")
        causes |= failures
        endpoints = self.ring.roster.endpoints
        details = sorted(f"{endpoints.get(host_id, host_id)}: {cause}" for host_id, cause in causes.items())
        return f" ({'; '.join(details)})" if details else ""

    # --- calls ---

    def start_call(self, host_id: str, phase: Phase) -> asyncio.Task[Result]:
        """Return the task that runs ``phase`` on one member."""
        task = asyncio.create_task(self._call(host_id, phase), name="kvstore request")
        self._calls.add(task)
        task.add_done_callback(partial(self._on_call_done, host_id, phase))
        return task

    async def _call(self, host_id: str, phase: Phase) -> Result:
        """Return the result of the phase on one member, merging the rosters first if its view differs."""
        link = self._get_link(host_id)
        try:
            async with asyncio.timeout_at(phase.deadline):
                for _ in range(_MERGES_MAX):
                    result = await link.execute(phase.operation)
                    if result.outcome == Result.OUTCOME_DONE:
                        return result
                    self._check_view(phase)
                    is_merged = await link.merge_rosters()
                    self._check_view(phase)
                    if not is_merged:
                        break
        except TimeoutError:
            raise TimeoutError("too few replicas responded in time") from None
        except (PeerMessageError, StoreError) as error:
            raise RequestError(str(error), Reason.REPLICA_FAILURE) from None
        raise RequestError("has another roster, and merging it failed", Reason.REPLICA_FAILURE)

    def _on_call_done(self, host_id: str, phase: Phase, task: asyncio.Task[Result]) -> None:
        self._calls.discard(task)
        error = None if task.cancelled() else task.exception()
        if not isinstance(error, RequestError | TimeoutError | ViewChangedError | None):
            logger.error("a call to a replica failed unexpectedly", exc_info=error)
        is_repeated = isinstance(error, ViewChangedError) and not phase.has_quorum
        if error is not None and isinstance(phase.operation, WriteOperation) and not is_repeated:
            self._exchange.record_missed_write(host_id)
            if not isinstance(error, ViewChangedError):
                endpoint = self.ring.roster.endpoints.get(host_id, host_id)
                self._log_limiter.log(logger, logging.WARNING, host_id, "%s missed a write: %s", endpoint, error)

    def _get_link(self, host_id: str) -> ReplicaLink:
        if host_id not in self._links:
            members = self.ring.roster.members
            self._links = {other: link for other, link in self._links.items() if other in members or not link.is_idle}
            self._links[host_id] = ReplicaLink(
                host_id, partial(self._send, host_id), lambda: self._exchange.exchange_with([host_id])
            )
        return self._links[host_id]

    async def _send(self, host_id: str, method: str, request: Any) -> Message:
        if self._replica is not None and host_id == self.ring.host_id:
            return await (self._replica.write(request) if method == "Write" else self._replica.read(request))
        member = self.ring.roster.members.get(host_id)
        if member is None:
            raise RequestError("was removed from the cluster", Reason.REPLICA_FAILURE)
        connection = self._transport.connect(member.endpoint, CLUSTER_SERVICE)
        return await connection.unary(method, request, self.timeout_seconds)


def _combine_reasons(errors: Iterable[RequestError]) -> Reason:
    reasons = {error.reason for error in errors}
    return min(reasons) if len(reasons) == 1 and reasons <= _PASSED_REASONS else Reason.REPLICA_FAILURE


async def gather[T](awaitables: Sequence[Awaitable[T]]) -> list[T]:
    """Return the results of ``awaitables``, or raise the first of their errors once all of them have finished."""
    if len(awaitables) == 1:  # This is the usual case, which needs no task.
        return [await awaitables[0]]
    results: list[T] = []
    for result in await asyncio.gather(*awaitables, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
