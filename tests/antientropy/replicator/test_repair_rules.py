"""The rules of ``status`` and ``triggers``, on members whose view of the cluster the test dictates."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from contextlib import suppress
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, cast

import pytest
from replicated_dicts import HOUR

from antientropy import RepairError, RepairState, RepairUpdate
from antientropy.errors import RepairRequestError, StoreError
from antientropy.gossip import build_gossip_key
from antientropy.pause import RepairPause
from antientropy.repair.models import RepairStatistics
from antientropy.repair.running import finish_repair
from antientropy.replicator.core.repair_status import DISTANCE_SECONDS_MIN, Attempt, RepairStatus
from antientropy.replicator.status import SharedStatus
from antientropy.replicator.triggers import RepairTriggers
from gossiper import AsyncGossiper, EndpointView, EventsMissed, Status
from gossiper.core.model.messages import VersionedValue
from gossiper.testing import run

GOSSIP_SECONDS = 0.25


def in_virtual_time(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run(scenario(), limit_seconds=10 * HOUR)


def read_clock() -> float:
    return 1_700_000_000 + asyncio.get_running_loop().time()


def build_view(endpoint: str, liveness: Any = "alive", generation: int = 1, /, **values: str) -> EndpointView:
    """Return a view in which the member ``b2`` serves the store ``b``. The member ``client`` serves none."""
    if endpoint != "client":
        values[build_gossip_key("REPLICA_", "kv")] = f"kv,{endpoint[0]}"
    versioned = {key: VersionedValue(1, value) for key, value in values.items()}
    return EndpointView(endpoint, generation, 1, 1, 250, liveness, versioned)


def build_update(state: RepairState) -> RepairUpdate:
    return RepairUpdate("id", "the reason", state, 0, RepairStatistics())


B1, B2, B1_DOWN = build_view("b1"), build_view("b2"), build_view("b1", "down")
B1_STOPPED = build_view("b1", "down", STATUS=Status.SHUTDOWN)


class Member:
    """Imitates the gossiper of one member, and holds its status."""

    config = SimpleNamespace(interval_seconds=GOSSIP_SECONDS)
    environment = SimpleNamespace(wall_clock=read_clock)
    has_joined = gossip_active = True

    def __init__(self, endpoint: str, *views: EndpointView, interval_seconds: float = HOUR) -> None:
        self.endpoint, self.views = endpoint, {view.endpoint: view for view in (build_view(endpoint), *views)}
        self.member, self.members, self.info = self.views.get, self.views.values, lambda: self
        self._events: list[object] = []
        self.shared = SharedStatus(cast("AsyncGossiper", self), "kv", interval_seconds)
        self.shared.load()

    @property
    def view(self) -> EndpointView:
        return self.views[self.endpoint]

    async def publish(self, values: dict[str, str]) -> None:
        self.views[self.endpoint] = build_view(self.endpoint, **{**self.view.metadata, **values})

    async def events(self) -> AsyncIterator[object]:
        while self._events:
            yield self._events.pop(0)

    async def learn(self, view: EndpointView, event: object = None) -> None:
        self.views[view.endpoint] = view
        self._events.append(event or SimpleNamespace(new=view))
        await self.shared.follow_members()

    def record_attempt(self, state: RepairState = RepairState.COMPLETED) -> None:
        status = self.shared.status
        attempt = status.create_attempt(self.shared.get_time())
        endings = {
            RepairState.COMPLETED: status.add_completion(attempt, 0),
            RepairState.FAILED: status.add_failure(attempt, needs_retry=True),
        }
        self.shared.update(endings.get(state, RepairStatus(attempt)))

    async def run_triggers(
        self, seconds: float, outcome: RepairState | RepairError = RepairState.COMPLETED
    ) -> list[float]:
        """Return the times from now at which this member starts a repair."""
        times, started_at = [], read_clock()

        async def repair() -> AsyncGenerator[RepairUpdate]:
            times.append(read_clock() - started_at)
            if not isinstance(outcome, RepairRequestError):
                self.record_attempt(outcome if isinstance(outcome, RepairState) else RepairState.FAILED)
            if isinstance(outcome, RepairError):
                raise outcome
            yield build_update(outcome)

        with suppress(TimeoutError):
            triggers = RepairTriggers("kv", self.shared, repair, RepairPause(None, lambda: 0))
            await asyncio.wait_for(triggers.run(), seconds)
        return times


# -- the status --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("known", "new", "is_requested", "is_miss"),
    [
        pytest.param([], B1, True, False, id="store joins"),
        pytest.param([B1_DOWN], B1, True, False, id="store returns"),
        pytest.param([build_view("b1", "unknown")], build_view("b1", "alive", 2), True, False, id="store restarts"),
        pytest.param([B2], B1, False, False, id="further member"),
        pytest.param([], build_view("client"), False, False, id="member without a store"),
        pytest.param([], B1_DOWN, False, False, id="old crash"),
        pytest.param([B1], B1, False, False, id="other change"),
        pytest.param([B1], B1_STOPPED, False, False, id="stop"),
        pytest.param([B1, B2], B1_DOWN, True, True, id="crash"),
        pytest.param([B1, B2], build_view("b1", "alive", 2), True, True, id="crash and restart"),
        pytest.param([build_view("b1", "unknown")], B1_DOWN, False, False, id="never seen alive"),
    ],
)
def test_only_arrivals_and_crashes_request_a_repair(
    known: list[EndpointView], new: EndpointView, is_requested: bool, is_miss: bool
) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member("a1", *known)
        await a.learn(new)
        assert (a.shared.status.is_urgent, a.shared.has_unrepaired_miss) == (is_requested, is_miss)
        a.record_attempt()
        await a.learn(new)
        await a.learn(new, "an event without a view")
        assert (a.shared.status.is_requested, a.shared.has_unrepaired_miss) == (False, False)


@pytest.mark.parametrize("has_miss", [False, True])
@pytest.mark.parametrize("last", [None, RepairState.FAILED, RepairState.COMPLETED])
def test_store_that_is_filling_needs_no_repair_only_if_the_others_are_in_sync(
    last: RepairState | None, has_miss: bool
) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member("a1")
        if last is not None:
            a.record_attempt(last)
        if has_miss:
            a.shared.record_possible_miss()
        await a.learn(build_view("b1", **{build_gossip_key("FILLED_", "kv"): "filling"}))
        assert a.shared.status.is_urgent == (has_miss or last is not RepairState.COMPLETED)


def test_only_the_first_miss_and_the_first_success_after_it_are_urgent() -> None:
    @in_virtual_time
    async def _() -> None:
        a, urgencies = Member("a1", B1), []
        for is_missed in False, True, True, False, False, True:
            a.record_attempt(RepairState.FAILED)
            a.shared.record_push("b", is_missed=is_missed)
            urgencies.append(a.shared.status.is_urgent)
        assert urgencies == [False, True, False, True, False, True]


@pytest.mark.parametrize("offset_ms", [-1, 1])
def test_request_is_repeated_only_for_an_attempt_that_had_started_before_it(offset_ms: int) -> None:
    @in_virtual_time
    async def _() -> None:
        shared = Member("a1", B1).shared
        shared.request_repair()
        shared.update(RepairStatus(Attempt(shared.get_time() + offset_ms)))
        assert shared.status.is_requested is (offset_ms < 0)


def test_peer_learns_of_a_miss_and_of_a_running_repair() -> None:
    @in_virtual_time
    async def _() -> None:
        a, b = Member("a1", B1), Member("b1", build_view("a1"))
        publisher = asyncio.create_task(a.shared.publish_changes())

        async def gossip() -> tuple[bool, bool]:
            await asyncio.sleep(GOSSIP_SECONDS)
            await b.learn(a.view)
            assert (b.shared.status, b.shared.is_repairing) == (a.shared.status, a.shared.is_repairing)
            return b.shared.has_unrepaired_miss, b.shared.is_repairing

        a.shared.record_push("c", is_missed=True)
        assert await gossip() == (True, False)
        with a.shared.announce_repair():
            assert await gossip() == (True, True)
            a.record_attempt()
            assert await gossip() == (False, True)
        assert await gossip() == (False, False)
        publisher.cancel()


def test_member_that_is_new_or_has_missed_events_adopts_the_last_repair() -> None:
    @in_virtual_time
    async def _() -> None:
        a, b = Member("a1", B1), Member("b1")
        await asyncio.sleep(100)
        b.record_attempt()
        await b.shared.publish()
        await asyncio.sleep(600)
        assert Member("c1", b.view).shared.measure_seconds_until_due() == pytest.approx(HOUR - 600)
        assert a.shared.measure_unrepaired_seconds() == pytest.approx(700)
        await a.learn(b.view, EventsMissed(1))
        assert a.shared.measure_unrepaired_seconds() == pytest.approx(600)
        assert a.shared.status.is_requested


@pytest.mark.parametrize("last", [RepairState.COMPLETED, RepairState.FAILED])
def test_running_repair_changes_no_alert_until_it_loses_its_coordinator(last: RepairState) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member("a1", B1)
        a.record_attempt(last)
        assert a.shared.is_failing is (last is RepairState.FAILED)
        with a.shared.announce_repair():
            a.record_attempt(RepairState.COMPARING)
            assert a.shared.is_failing is (last is RepairState.FAILED)
        assert a.shared.is_failing


@pytest.mark.parametrize("stopped", ["a1", "b1"])
def test_alert_ends_if_no_repair_can_follow(stopped: str) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member("a1", B1)
        a.record_attempt(RepairState.FAILED)
        await a.learn(build_view(stopped, STATUS=Status.SHUTDOWN))
        assert not a.shared.is_failing


# -- the triggers ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("failure_count", "order"),
    [
        (0, "a3 b2 c1 a2 b1 a1"),
        (1, "b2 c1 a3 b1 a2 a1"),
        (2, "c1 a3 b2 a2 b1 a1"),
        (3, "a2 b1 c1 a1 b2 a3"),
    ],
)
def test_each_member_has_a_slot_and_failures_rotate_stores_before_members(failure_count: int, order: str) -> None:
    @in_virtual_time
    async def _() -> None:
        views, times = [build_view(name, "alive", int(name[1])) for name in order.split()], []
        for view in views:
            member = Member(view.endpoint, *views, build_view("a4", "down", 4), build_view("d1", "down"))
            member.shared.update(RepairStatus(Attempt(1, failure_count=failure_count)))
            await asyncio.sleep(HOUR)
            times += await member.run_triggers(40 * GOSSIP_SECONDS)
        assert len(times) == len(views)
        # The announcement of each member has time to reach the next.
        assert all(later - earlier > GOSSIP_SECONDS for earlier, later in pairwise([0, *times]))


@pytest.mark.parametrize("obstacle", ["no live peer", "gossip is off", "another repair"])
def test_due_repair_waits_for_the_end_of_an_obstacle(obstacle: str) -> None:
    @in_virtual_time
    async def _() -> None:
        a, b = Member("a1", B1), Member("b1")
        with b.shared.announce_repair():
            await b.shared.publish()
        await asyncio.sleep(HOUR)
        triggers = asyncio.create_task(a.run_triggers(10))
        await asyncio.sleep(1.5 * GOSSIP_SECONDS)  # The member is already waiting for its slot.
        a.gossip_active = obstacle != "gossip is off"
        await a.learn({"no live peer": B1_DOWN, "another repair": b.view}.get(obstacle, B1))
        await asyncio.sleep(5)
        assert a.shared.status.attempt == Attempt()
        a.gossip_active = True
        await a.learn(B1)
        assert len(await triggers) == 1


def test_complete_repairs_are_an_interval_apart_and_log_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    @in_virtual_time
    async def _() -> None:
        first, second = await Member("a1", B1, interval_seconds=10).run_triggers(25)
        assert min(first, second - first) >= 10
        assert "automatic" not in caplog.text


@pytest.mark.parametrize("outcome", [RepairState.FAILED, RepairError("the reason"), RepairRequestError("the reason")])
def test_failure_is_logged_with_its_reason_and_retried_after_the_backoff(
    outcome: RepairState | RepairError, caplog: pytest.LogCaptureFixture
) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member("a1", B1)
        await asyncio.sleep(HOUR)
        assert len(await a.run_triggers(1.5 * DISTANCE_SECONDS_MIN, outcome)) == 2
        loggers = [record.name.partition(".")[0] for record in caplog.records if "the reason" in record.message]
        assert loggers == ["antientropy"] * 2


async def test_repair_whose_store_fails_reports_each_update_and_returns_the_last() -> None:
    updates, reported = [build_update(RepairState.COMPARING), build_update(RepairState.FAILED)], list[RepairUpdate]()

    async def repair() -> AsyncGenerator[RepairUpdate]:
        for update in updates:
            yield update
        raise StoreError("outage")

    assert (await finish_repair(repair(), reported.append), reported) == (updates[-1], updates)
