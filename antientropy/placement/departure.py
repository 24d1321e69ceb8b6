"""Hands off the rows of a node that leaves a ring. Its member has announced the status LEAVING by then.

These rules hold:

1. The placement must omit the node. Otherwise its rows have no other owners, and writes would keep arriving.
2. The first repair of each keyspace drops no row of the node. If it fails, the node stays with all of its rows.
3. A repair of the whole ring follows, because the other nodes may have to exchange partitions too. It may be partial.
4. Those scans may have missed a write that was on its way, or may lag behind the database. At least one more repair
   therefore follows some seconds after the last write was due. A store with ``drop`` is repaired until it is empty.
5. In rules 2 and 4, only the owners of the node's rows participate, so no other node that is down blocks the leave.
6. If the node stays, it fetches the writes that have gone to other nodes meanwhile, and any rows that it has dropped.

A replica of a ``FixedMembership`` only repairs with the replicas that run. It leaves even if that fails, as a
replicator does, because the last replicas could otherwise never leave.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, cast

from antientropy.errors import PlacementError, RepairError
from antientropy.placement.membership import Placement
from antientropy.placement.nodes import GossipNodes
from antientropy.repair.local import LocalNode
from antientropy.repair.models import RepairOptions, RepairState, RepairUpdate
from gossiper import AsyncGossiper, Gossiper
from peerkit.logs import get_logger
from peerkit.tasks import cancel_all

logger = get_logger(__name__)

#: How long the placement may take to follow a change of the node's status.
_PLACEMENT_WAIT_SECONDS: Final = 10.0
_PLACEMENT_POLL_SECONDS: Final = 0.2
#: The time from the change of the placement to the last scan of rule 4.
_SETTLE_SECONDS: Final = 5.0
#: The number of repairs in each step, and the pause after one that has failed. Other nodes may learn of the ring late.
_ATTEMPTS_MAX: Final = 5
_RETRY_SECONDS: Final = 2.0
#: The time after which a failed repair is not repeated, because one that waits for a hanging store takes minutes.
_RETRYING_SECONDS_MAX: Final = 30.0
#: A node that owns nothing is the primary of no partition, so this selects exactly those in which it has rows.
_OWN_ROWS: Final = RepairOptions(primary_only=True)


class Engine(Protocol):
    """The part of :class:`.RepairEngine` that a departure uses. That class documents it."""

    node: LocalNode

    @property
    def keyspaces(self) -> tuple[str, ...]: ...  # noqa: D102
    def check_started(self) -> None: ...  # noqa: D102
    async def run(self, keyspace: str, options: RepairOptions | None = None) -> RepairUpdate: ...  # noqa: D102


class _HandoffError(RepairError):
    """The node must stay."""


class FixedDeparture:
    """The last repair of a replica that has a gossiper and a ``FixedMembership``."""

    def __init__(self, engine: Engine, gossiper: AsyncGossiper | Gossiper) -> None:
        self._engine, self._gossiper = engine, gossiper

    async def hand_off(self) -> str:
        """Repair each keyspace, however long that takes. This never keeps the node from leaving."""
        problems = []
        # A write that follows the scan would be lost, so the member must stop serving first.
        self._gossiper.environment.set_obstacle("leaving")
        try:
            for keyspace in self._engine.keyspaces:
                if reason := await self._repair(keyspace):
                    problems.append(f"other replicas may lack its rows of keyspace {keyspace}: {reason}")
                    logger.warning("this node is leaving, but %s", problems[-1])
        except BaseException:  # The member stays.
            self._gossiper.environment.set_obstacle("")
            raise

        async def report_problems() -> str:
            return "; ".join(problems)

        if problems:  # The handovers run next. Their failure is reported, but does not prevent the leave.
            self._gossiper.environment.drain_steps.append(report_problems)
        return ""

    async def _repair(self, keyspace: str) -> str:
        """Return the reason why a running replica may lack rows, or an empty string."""
        membership, nodes, problem = self._engine.node.membership, GossipNodes(self._gossiper), ""
        others = set(membership.ranges(keyspace)[0].replicas) - {membership.local_endpoint}
        peers = {peer for peer in others if not nodes.is_down(peer)}  # A silent one would cost several timeouts.
        if others and not peers:
            logger.warning("this node is leaving, but no other replica of keyspace %s runs to take its rows", keyspace)
        while peers:
            try:
                result = await self._engine.run(keyspace, RepairOptions(peers=tuple(sorted(peers))))
            except RepairError as error:
                return str(error)
            if result.state is RepairState.COMPLETED:
                return ""
            # A replica may have ended meanwhile, or may never have joined.
            problem, absent = result.message, {peer for peer in peers & result.skipped.keys() if not nodes.is_up(peer)}
            if not absent:
                break
            peers -= absent
        return problem


class Departure:
    """The handoffs of one start of a service that has a gossiper and a placement. Use it from the event loop."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._node, self._placement = engine, engine.node, cast("Placement", engine.node.membership)
        self._lock = asyncio.Lock()
        self._return_task: asyncio.Task[None] | None = None
        self._has_left_placement = False

    async def hand_off(self) -> str:
        """Move this node's rows to their new owners, and return the reason if the node must stay."""
        async with self._lock:
            await self.stop()
            self._placement.keeps_stray_rows, has_succeeded = True, False
            try:
                await self._leave_placement()
                await self._move_rows()
                has_succeeded = True
            except RepairError as error:
                return str(error)
            finally:
                self._placement.keeps_stray_rows = False
                if self._has_left_placement and not (has_succeeded or self._node.is_stopped):
                    self._return_task = asyncio.create_task(self._return_to_ring(), name="antientropy return")
        return ""

    async def stop(self) -> None:
        """Cancel the repairs that fetch the rows again after a failed leave."""
        task, self._return_task = self._return_task, None
        if task is not None:
            await cancel_all(task)

    async def _leave_placement(self) -> None:
        try:
            has_left = await self._wait_until(lambda: not self._is_owner())
        except PlacementError as error:
            raise _HandoffError(f"no other node may be left to take the rows: {error}") from None
        if not has_left:
            raise _HandoffError(
                f"the placement still names {self._placement.local_endpoint} as an owner; take the node out of "
                "the placement first, or let the placement omit the members whose status is LEAVING"
            )
        self._has_left_placement = True

    async def _move_rows(self) -> None:
        clock, problems = asyncio.get_running_loop().time, []
        settled_at = clock() + _SETTLE_SECONDS
        for keyspace in self._engine.keyspaces:
            try:
                await self._repair(keyspace, _OWN_ROWS)
            except _HandoffError as error:  # A forced leave must still move the rows of the other keyspaces.
                problems.append(str(error))
        if problems:
            raise _HandoffError("; ".join(problems))
        self._placement.keeps_stray_rows = False
        for keyspace in self._engine.keyspaces:
            await self._repair_ring(keyspace)
        await asyncio.sleep(settled_at - clock())
        for keyspace in self._engine.keyspaces:
            await self._empty(keyspace)
        if self._is_owner():
            raise _HandoffError("the placement names this node as an owner again")

    async def _repair_ring(self, keyspace: str) -> None:
        """Let the other nodes exchange partitions too (rule 3). A failure only logs a warning."""
        if (result := await self._engine.run(keyspace)).state is RepairState.CANCELLED:
            raise _HandoffError(result.message)
        if result.state is not RepairState.COMPLETED:
            logger.warning("the ring needs a repair after this node has left: %s", result.message)

    async def _empty(self, keyspace: str) -> None:
        """Repair until no further row is dropped, which catches late writes (rule 4)."""
        for attempt in range(_ATTEMPTS_MAX):
            if not (await self._repair(keyspace, _OWN_ROWS)).rows_dropped:
                return
            await asyncio.sleep(_RETRY_SECONDS if attempt else 0)  # The scan may lag behind the drops.
        raise _HandoffError(
            f"scan() still returns rows of keyspace {keyspace} after {_ATTEMPTS_MAX} handoffs; stop the writes to this "
            "node, and check that drop() commits"
        )

    async def _repair(self, keyspace: str, options: RepairOptions) -> RepairUpdate:
        """Return the result of the first repair that completes, or raise ``RepairError``."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + _RETRYING_SECONDS_MAX
        for attempt in range(_ATTEMPTS_MAX):
            await asyncio.sleep(_RETRY_SECONDS if attempt else 0)
            if (result := await self._engine.run(keyspace, options)).state is RepairState.COMPLETED:
                return result
            if result.state is RepairState.CANCELLED or clock() > deadline:
                break
        raise _HandoffError(f"the rows of keyspace {keyspace} cannot be handed off ({result.message})")

    async def _return_to_ring(self) -> None:
        """Fetch the rows that this node lacks, if the placement names it again (rule 6)."""
        await asyncio.sleep(_RETRY_SECONDS)  # The member announces its return only after the handoff has failed.
        with suppress(RepairError):  # The service is stopping, or the placement fails for the application too.
            if not await self._wait_until(self._is_owner):
                return
            for keyspace in self._engine.keyspaces:
                try:
                    await self._repair(keyspace, RepairOptions())
                except _HandoffError as error:
                    logger.warning("this node has returned to the ring, and needs a repair: %s", error)

    def _is_owner(self) -> bool:
        return any(map(self._placement.ranges, self._engine.keyspaces))

    async def _wait_until(self, condition: Callable[[], bool]) -> bool:
        """Return whether the placement meets ``condition`` in time."""
        for _ in range(round(_PLACEMENT_WAIT_SECONDS / _PLACEMENT_POLL_SECONDS)):
            self._engine.check_started()
            if condition():
                return True
            await asyncio.sleep(_PLACEMENT_POLL_SECONDS)
        return False
