"""Checks that a repair session stays out of the gaps between its ranges.

Each session is followed through its tasks, its thread jobs and its requests to other nodes. The stores report what they
are asked to do meanwhile. The checks use plain sets of partitions, and none of the library's code for ranges with gaps.

gap_included
    A session has only partitions that its repair has validated with each peer of the session.
gap_read, gap_written
    On no node does a session read or change the rows of another partition, or have them in a root or a snapshot.
gap_watermark
    On no node does a session change a watermark of another partition. Neither does a confirmation.
gap_confirmed
    A repair confirms to a peer only the partitions that the peer has reported as equal, or that were in a session.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final
from unittest.mock import patch

from antientropy import TokenRange
from antientropy.core.tokens import PARTITION_SHIFT, PARTITIONS, TOKEN_MAX, TokenSet
from antientropy.core.tombstones import CONFIRMED_KEY, WATERMARK_KEYS
from antientropy.repair.coordinator.coordinator import RepairCoordinator
from antientropy.repair.coordinator.session import RepairSession, SessionResult
from antientropy.repair.participant.handlers import PeerService
from antientropy.repair.rpc.memory import MemoryConnection
from antientropy.stores.watermarks import WatermarkStore
from antientropy.v1 import repair_pb2 as pb
from tests.simulation.process import ProcessLoop
from tests.simulation.violation import Report, Violation


@dataclass(frozen=True, slots=True)
class Scope:
    """The partitions that one session or one confirmation may touch."""

    name: str
    partitions: frozenset[int]
    report: Report

    def check(self, invariant: str, action: str, partitions: Iterable[int]) -> None:
        """Report a violation of ``invariant`` if ``action`` concerns a partition outside the scope."""
        if outside := sorted(set(partitions) - self.partitions):
            self.report(Violation(invariant, f"{self.name} for {sorted(self.partitions)} {action} {outside}"))


@dataclass(slots=True)
class _Repair:
    """The partitions that one repair has validated, and those that it may confirm, by the endpoint of the peer."""

    validated: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    confirmable: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))


_SCOPE: Final[ContextVar[Scope | None]] = ContextVar("scope", default=None)
_REPAIR: Final[ContextVar[_Repair]] = ContextVar("repair")


@contextmanager
def _enter(scope: Scope | None) -> Iterator[None]:
    token = _SCOPE.set(scope)
    try:
        yield
    finally:
        _SCOPE.reset(token)


def _find_partitions(ranges: Iterable[TokenRange]) -> frozenset[int]:
    spans = (range(part.first >> PARTITION_SHIFT, (part.last >> PARTITION_SHIFT) + 1) for part in ranges)
    return frozenset().union(*spans)


def _decode_partitions(entries: Iterable[pb.ValidateRequest.Range | pb.ConfirmRequest.Range]) -> frozenset[int]:
    return _find_partitions(TokenRange(entry.first_token, TOKEN_MAX - entry.tokens_after) for entry in entries)


# -- what the stores report --------------------------------------------------------------------------------------------


def check_read(disk_name: str, ranges: Iterable[TokenRange]) -> None:
    """Check a read of the rows in ``ranges``, whether or not there are any."""
    if scope := _SCOPE.get():
        scope.check("gap_read", f"reads on {disk_name}", _find_partitions(ranges))


def check_snapshot(disk_name: str, row_count: int, stored_tokens: Collection[int]) -> None:
    """Check that a snapshot has no more rows than the disk has in the partitions of the session."""
    if (scope := _SCOPE.get()) and row_count > sum(
        token >> PARTITION_SHIFT in scope.partitions for token in stored_tokens
    ):
        partitions = (token >> PARTITION_SHIFT for token in stored_tokens)
        scope.check("gap_read", f"has a snapshot of {disk_name} with a row of one of", partitions)


def check_write(disk_name: str, token: int) -> None:
    """Check that the row at ``token`` may be stored or removed."""
    if scope := _SCOPE.get():
        scope.check("gap_written", f"writes on {disk_name}", [token >> PARTITION_SHIFT])


def check_metadata(disk_name: str, name: str, before: bytes | None, after: bytes) -> None:
    """Check a change to the metadata entry ``name``. A watermark has the same number of bytes for each partition."""
    if (scope := _SCOPE.get()) and name in {*WATERMARK_KEYS, CONFIRMED_KEY}:
        pairs = enumerate(zip(before or bytes(len(after)), after, strict=True))
        changed = (offset * PARTITIONS // len(after) for offset, (old, new) in pairs if old != new)
        scope.check("gap_watermark", f"changes {name!r} on {disk_name} in", changed)


# -- following the sessions --------------------------------------------------------------------------------------------


@contextmanager
def observe_sessions(report: Report, counts: Counter[str]) -> Iterator[None]:
    """Count the repair sessions, and give each the scope against which the stores check its work."""
    scopes: dict[int, Scope | None] = {}
    with _observe_coordinators(report, counts, scopes), _observe_participants(report, scopes), _observe_jobs():
        yield


@contextmanager
def _observe_coordinators(report: Report, counts: Counter[str], scopes: dict[int, Scope | None]) -> Iterator[None]:
    """Check what coordinators request, and add the scope of each session ID that they send to ``scopes``."""
    run_repair, send = RepairCoordinator._report_outcome, MemoryConnection.unary

    async def run_observed_repair(coordinator: RepairCoordinator, run_steps: Any) -> None:
        _REPAIR.set(_Repair())  # Each repair has its own task.
        await run_repair(coordinator, run_steps)

    class ObservedSession(RepairSession):
        def __init__(self, context: Any, tokens: TokenSet, peers: Mapping[str, Any], **options: Any) -> None:
            super().__init__(context, tokens, peers, **options)
            self.scope = Scope(f"a session of {context.local_endpoint}", _find_partitions(tokens.ranges), report)
            self.is_shared = len(tokens.ranges) > 1
            repair = _REPAIR.get()
            for peer in peers:
                validated = Scope(f"a repair with {peer}", frozenset(repair.validated[peer]), report)
                validated.check("gap_included", f"starts {self.scope.name} with", self.scope.partitions)
                repair.confirmable[peer] |= self.scope.partitions

        async def run(self) -> SessionResult:
            with _enter(self.scope):
                result = await super().run()
            # An attempt that finds its ranges leased does not count, because it is repeated many times.
            counts["sessions"] += 1
            counts["shared sessions"] += self.is_shared
            return result

    async def send_observed(connection: MemoryConnection, method: str, request: Any, timeout_seconds: float) -> Any:
        peer = connection._endpoint
        if isinstance(request, pb.CompareRequest):
            scopes[request.session] = _SCOPE.get()
        elif isinstance(request, pb.ConfirmRequest):
            confirmable = Scope(f"a repair with {peer}", frozenset(_REPAIR.get().confirmable[peer]), report)
            confirmable.check("gap_confirmed", "confirms", _decode_partitions(request.ranges))
        response = await send(connection, method, request, timeout_seconds)
        if isinstance(response, pb.ValidateResponse):
            pairs = zip(request.ranges, response.ranges, strict=True)
            equal = (entry for entry, result in pairs if result.outcome == pb.ValidateResponse.OUTCOME_EQUAL)
            _REPAIR.get().validated[peer] |= _decode_partitions(request.ranges)
            _REPAIR.get().confirmable[peer] |= _decode_partitions(equal)
        return response

    with (
        patch.object(RepairCoordinator, "_report_outcome", run_observed_repair),
        patch("antientropy.repair.coordinator.comparison.RepairSession", ObservedSession),
        patch.object(MemoryConnection, "unary", send_observed),
    ):
        yield


@contextmanager
def _observe_participants(report: Report, scopes: Mapping[int, Scope | None]) -> Iterator[None]:
    """Handle each request in the scope of its session. Each request has its own task, with which the scope ends."""
    unary, response_stream, request_stream = PeerService.unary, PeerService.response_stream, PeerService.request_stream

    def enter_scope(request: Any, caller: str) -> None:
        if isinstance(request, pb.ConfirmRequest):
            _SCOPE.set(Scope(f"a confirmation of {caller}", _decode_partitions(request.ranges), report))
        elif session_id := getattr(request, "session", 0):
            _SCOPE.set(scopes.get(session_id))

    async def handle_unary(service: PeerService, method: str, request: Any, caller: str) -> Any:
        enter_scope(request, caller)
        return await unary(service, method, request, caller)

    def handle_response_stream(service: PeerService, method: str, request: Any, caller: str) -> Any:
        enter_scope(request, caller)
        return response_stream(service, method, request, caller)

    async def handle_request_stream(
        service: PeerService, method: str, requests: AsyncIterator[Any], caller: str
    ) -> Any:
        async def receive() -> AsyncGenerator[Any]:
            async for request in requests:
                enter_scope(request, caller)
                yield request

        async with aclosing(receive()) as received:
            return await request_stream(service, method, received, caller)

    with patch.multiple(
        PeerService, unary=handle_unary, response_stream=handle_response_stream, request_stream=handle_request_stream
    ):
        yield


@contextmanager
def _observe_jobs() -> Iterator[None]:
    """Run each thread job in the scope of the task that has submitted it."""
    submit, initialize = ProcessLoop.run_in_executor, WatermarkStore.initialize

    def submit_in_scope(loop: ProcessLoop, executor: Any, function: Callable[..., Any], *arguments: Any) -> Any:
        return submit(loop, executor, _enter(_SCOPE.get())(function), *arguments)

    # A node initializes all of its watermarks when it starts. A request that arrives earlier only triggers that.
    with (
        patch.object(ProcessLoop, "run_in_executor", submit_in_scope),
        patch.object(WatermarkStore, "initialize", _enter(None)(initialize)),
    ):
        yield
