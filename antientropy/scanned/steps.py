"""Scans the stores of applications before a repair, and checks afterward that they have kept the merged rows.

These rules hold:

1. A repair takes its turn on every replica before it requests the scans, so that no copy ages while it waits.
2. All repairs take their turns in the order of the endpoints, so they cannot deadlock. A turn belongs to a member and
   not to its store, so this also holds if two coordinators choose different members of a store.
3. The wait for a turn has no deadline. The repair that has the turn fails if a scan or a stream makes no progress.
4. A turn ends as soon as its replica has failed to scan or has checked its rows, and at the latest with the repair.
   Under a placement, all turns last to the end, so that no other repair relies on rows that are being dropped.
5. A peer that is down is skipped, because a request to it would hold the earlier turns until it timed out.
"""

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress

import grpc

from antientropy import limits
from antientropy.core.copies import CopyReport
from antientropy.core.tokens import ALL_TOKENS
from antientropy.errors import PeerError, StoreError
from antientropy.repair.coordinator.context import RepairContext
from antientropy.repair.coordinator.scans import ScanClient, sanitize
from antientropy.repair.coordinator.session import CLOSE_TIMEOUT_SECONDS
from antientropy.repair.coordinator.streaming import run_concurrently
from antientropy.repair.models import UpdateKind
from antientropy.repair.outcome import Outcome
from antientropy.repair.rpc.codec import encode_scope
from antientropy.scanned.key_type import check_key_types
from antientropy.scanned.replica import ScannedReplica
from antientropy.v1 import repair_pb2 as pb
from peerkit.tasks import run_to_completion


class ScanSteps:
    """The ``ReplicaSteps`` of an application's store. With ``holds_turns``, a successful check ends no turn."""

    def __init__(
        self, context: RepairContext, replica: ScannedReplica, scans: ScanClient, *, holds_turns: bool
    ) -> None:
        self._context, self._progress, self._replica = context, context.progress, replica
        self._scans, self._holds_turns = scans, holds_turns
        self.turn, self.is_checked = 0, True
        self._turns: dict[str, asyncio.Task[None]] = {}
        """The task that renews each turn that this repair has asked for, by endpoint."""

    async def prepare(self, required: Collection[str]) -> None:
        """Take the turns, have each replica copy its rows, and exclude those that cannot, unless one is required."""
        context = self._context

        async def end_scan(endpoint: str, error: str) -> None:
            if error and endpoint in required:
                raise StoreError(error)  # The peers would scan and hold their turns in vain.
            if error:
                await self._end_turn(endpoint)

        self.is_checked = False
        context.record(Outcome(copy=CopyReport(is_scanned=True)))
        failures = await self._take_turns(context.nodes)
        self._progress.report("Scanning the stores")
        request = pb.ScanRequest(scan=self.turn, held_turn=self.turn, cuts=encode_scope(context.scope))
        failures |= await self._scans.run(self._turns, request, end_scan)
        context.record(context.identify_store() + Outcome(copy=CopyReport(self._replica.store.counts, is_scanned=True)))
        context.exclude_peers(failures)
        check_key_types(self._scans.key_types)

    async def prepare_part(self, epoch: int) -> None:
        """Do nothing, because the node that has started the repair has had this replica scan."""

    async def check(self) -> None:
        """Have each replica that has merged rows scan again, and exclude those that have not kept them."""

        async def end_check(endpoint: str, error: str) -> None:
            if error or not self._holds_turns:
                await self._end_turn(endpoint)

        self._context.exclude_peers(failures := await self._scans.check(self.turn, end_check))
        self.is_checked = not failures

    async def aclose(self) -> None:
        """End the remaining turns, even if the caller is cancelled."""
        if self._turns:
            await run_to_completion(run_concurrently(map(self._end_turn, list(self._turns))))

    async def _take_turns(self, endpoints: Iterable[str]) -> dict[str, str]:
        """Wait for the turn on each replica, and return the reason for each peer that failed, by endpoint."""
        self.turn, failures = self._context.node.random.getrandbits(64), {}
        for endpoint in sorted(endpoints):
            if endpoint != self._context.local_endpoint and not self._context.node.membership.is_alive(endpoint):
                failures[endpoint] = "has gone down; start it unless it has left, and run the repair again"
                continue
            try:
                await self._take_turn(endpoint)
            except PeerError as error:
                if endpoint == self._context.local_endpoint:
                    raise
                failures[endpoint] = error.detail
                if getattr(error.__cause__, "code", None) is grpc.StatusCode.FAILED_PRECONDITION:
                    self._turns.pop(endpoint).cancel()  # This is a second name of a node, whose turn must not end.
                await self._end_turn(endpoint)
        return failures

    async def _take_turn(self, endpoint: str) -> None:
        self._turns[endpoint] = asyncio.create_task(self._renew_turn(endpoint), name="antientropy scan lease")
        request, reported_holder = pb.ScanRequest(scan=self.turn, turn_for=self._context.local_endpoint), ""
        while holder := sanitize(
            (await self._scans.poll(endpoint, request)).waits_for
        ):  # The replica delays its reply.
            if holder != reported_holder:
                reported_holder = holder
                message = f"Waiting for a turn: {endpoint} is in a repair that {holder} coordinates"
                self._progress.report(message, kind=UpdateKind.TURN_WAIT)
            self._progress.set_fraction_done()  # A start waits while updates come.

    async def _renew_turn(self, endpoint: str) -> None:
        request = pb.ScanRequest(scan=self.turn, turn_for=self._context.local_endpoint, held_turn=self.turn)
        while True:
            await asyncio.sleep(limits.LEASE_RENEWAL_SECONDS)
            with suppress(PeerError):  # If the turn was lost, the scan or the check reports it.
                await self._scans.poll(endpoint, request)

    async def _end_turn(self, endpoint: str) -> None:
        if (renewal := self._turns.pop(endpoint, None)) is None:
            return
        renewal.cancel()
        if endpoint == self._context.local_endpoint:
            self._context.node.turns.close(self.turn)
            return
        with suppress(PeerError, TimeoutError):  # The turn then ends with its lease.
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self._context.create_client(endpoint, ALL_TOKENS, 0).close_scan(self.turn)
