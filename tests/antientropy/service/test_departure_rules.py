"""Tests of the order and the retries of a departure's repairs, with a scripted service in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest

from antientropy import RepairError, RepairOptions, RepairState, RepairUpdate
from antientropy.placement import departure
from antientropy.placement.departure import Departure, FixedDeparture
from antientropy.repair.models import RepairStatistics
from gossiper.testing import run

COMPLETED, PARTIAL, CANCELLED = RepairState.COMPLETED, RepairState.PARTIAL, RepairState.CANCELLED
#: Longer than all waits and retries of a departure together.
LONG_SECONDS = 600
#: How far the guide lets a scan lag behind the database.
DOCUMENTED_LAG_SECONDS = 5


class Repair(NamedTuple):
    keyspace: str
    step: str
    """``copy`` or ``drop`` for the node's own rows, or ``ring``."""
    started_at: float


class Service:
    """Records the repairs, and ends each in the state that ``get_state`` returns."""

    def __init__(self, *keyspaces: str) -> None:
        self.keyspaces, self.repairs, self.owned = keyspaces, list[Repair](), set[str]()
        self.get_state: Callable[[Repair], RepairState] = lambda _: COMPLETED
        self.repair_seconds = self.rows_dropped = 0
        membership = SimpleNamespace(local_endpoint="127.0.0.1:1", ranges=lambda keyspace: keyspace in self.owned)
        membership.keeps_stray_rows = False
        self.node = SimpleNamespace(membership=membership, is_stopped=False)

    def check_started(self) -> None:
        if self.node.is_stopped:
            raise RepairError("stopped")

    async def run(self, keyspace: str, options: RepairOptions | None = None) -> RepairUpdate:
        own_step = "copy" if self.node.membership.keeps_stray_rows else "drop"
        step = own_step if options and options.primary_only else "ring"
        self.repairs.append(repair := Repair(keyspace, step, asyncio.get_running_loop().time()))
        await asyncio.sleep(self.repair_seconds)
        state = self.get_state(repair)
        return RepairUpdate("id", f"it is {state.value}", state, 1, RepairStatistics(), rows_dropped=self.rows_dropped)

    def list_steps(self) -> list[str]:
        return [repair.step for repair in self.repairs]

    def list_pauses(self, step: str) -> list[float]:
        times = [repair.started_at for repair in self.repairs if repair.step == step]
        return [round(later - earlier, 3) for earlier, later in pairwise(times)]


def with_service(*keyspaces: str) -> Callable[[Callable[[Service, Departure], Awaitable[None]]], None]:
    def run_scenario(scenario: Callable[[Service, Departure], Awaitable[None]]) -> None:
        async def main() -> None:
            service: Any = Service(*keyspaces)
            await scenario(service, leaver := Departure(service))
            await leaver.stop()

        run(main(), limit_seconds=10 * LONG_SECONDS)

    return run_scenario


def test_all_keyspaces_are_copied_before_any_is_dropped_and_the_last_scan_waits_for_late_writes() -> None:
    @with_service("a", "b")
    async def _(service: Service, leaver: Departure) -> None:
        assert await leaver.hand_off() == ""
        assert service.repairs[-2].started_at - service.repairs[0].started_at == pytest.approx(DOCUMENTED_LAG_SECONDS)
        service.owned.add("a")
        await asyncio.sleep(LONG_SECONDS)
        assert [repair[:2] for repair in service.repairs] == [
            (keyspace, step) for step in ("copy", "ring", "drop") for keyspace in "ab"
        ]


def test_node_that_owns_a_part_of_any_keyspace_starts_no_repair() -> None:
    @with_service("a", "b")
    async def _(service: Service, leaver: Departure) -> None:
        service.owned.add("b")
        assert "LEAVING" in await leaver.hand_off()
        await asyncio.sleep(LONG_SECONDS)
        assert (service.repairs, service.node.membership.keeps_stray_rows) == ([], False)


def test_node_stays_if_it_becomes_an_owner_again_meanwhile() -> None:
    @with_service("a")
    async def _(service: Service, leaver: Departure) -> None:
        asyncio.get_running_loop().call_later(1, service.owned.add, "a")
        assert "again" in await leaver.hand_off()


def test_failed_repair_is_repeated_after_a_pause_and_the_reason_names_each_keyspace() -> None:
    @with_service("first", "second")
    async def _(service: Service, leaver: Departure) -> None:
        service.get_state = lambda _: PARTIAL
        reason = await leaver.hand_off()
        assert all(word in reason for word in ("first", "second", "partial); the rows"))
        pauses = [departure._RETRY_SECONDS] * (departure._ATTEMPTS_MAX - 1)
        assert (service.list_pauses("copy"), set(service.list_steps())) == ([*pauses, 0, *pauses], {"copy"})
        assert not service.node.membership.keeps_stray_rows


@pytest.mark.parametrize(("state", "seconds"), [(CANCELLED, 0), (PARTIAL, LONG_SECONDS)])
def test_repair_that_was_cancelled_or_slow_is_not_repeated(state: RepairState, seconds: int) -> None:
    @with_service("a")
    async def _(service: Service, leaver: Departure) -> None:
        service.get_state, service.repair_seconds = lambda _: state, seconds
        assert state.value in await leaver.hand_off()
        assert service.list_steps() == ["copy"]


@pytest.mark.parametrize("state", [COMPLETED, PARTIAL, CANCELLED])
def test_repair_of_the_ring_may_be_partial_but_not_cancelled(
    state: RepairState, caplog: pytest.LogCaptureFixture
) -> None:
    @with_service("a")
    async def _(service: Service, leaver: Departure) -> None:
        service.get_state = lambda repair: state if repair.step == "ring" else COMPLETED
        reason = await leaver.hand_off()
        assert "cancelled" in reason if state is CANCELLED else reason == ""
        assert ("drop" in service.list_steps()) is (state is not CANCELLED)
        assert [record.levelname for record in caplog.records] == ["WARNING"] * (state is PARTIAL)


def test_scan_that_still_has_rows_is_repeated_at_once_and_then_after_pauses() -> None:
    @with_service("a")
    async def _(service: Service, leaver: Departure) -> None:
        service.rows_dropped = 1
        assert "drop()" in await leaver.hand_off()
        assert service.list_pauses("drop") == [0, *[departure._RETRY_SECONDS] * (departure._ATTEMPTS_MAX - 2)]


@pytest.mark.parametrize("event", ["return", "no return", "stopped service", "stop", "second leave"])
def test_node_that_stays_repairs_each_keyspace_only_once_it_is_back_in_the_ring(
    event: str, caplog: pytest.LogCaptureFixture
) -> None:
    @with_service("a", "b")
    async def _(service: Service, leaver: Departure) -> None:
        service.get_state = lambda _: CANCELLED
        assert await leaver.hand_off()
        service.node.is_stopped = event == "stopped service"
        if event == "stop":
            service.owned.add("a")
            await leaver.stop()
            assert "ring" not in service.list_steps()
        elif event == "second leave":
            assert await leaver.hand_off()
        service.repairs.clear()
        if event != "no return":
            asyncio.get_running_loop().call_later(departure._PLACEMENT_WAIT_SECONDS, service.owned.add, "a")
        await asyncio.sleep(LONG_SECONDS)
        expected = [("a", "ring"), ("b", "ring")] if event in {"return", "second leave"} else []
        assert [repair[:2] for repair in service.repairs] == expected
        assert [(log.name, log.levelname) for log in caplog.records] == [(departure.__name__, "WARNING")] * len(
            expected
        )


def test_handoff_starts_within_a_second_after_the_placement_has_followed() -> None:
    @with_service("a")
    async def _(service: Service, leaver: Departure) -> None:
        service.owned.add("a")
        follower = asyncio.get_running_loop().call_later(0.01, service.owned.clear)
        assert await leaver.hand_off() == ""
        assert 0 <= service.repairs[0].started_at - follower.when() < 1


@pytest.mark.parametrize("state", [COMPLETED, PARTIAL])
async def test_fixed_replica_stops_serving_repairs_with_its_running_peers_and_leaves_in_any_case(
    state: RepairState, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(departure, "GossipNodes", lambda _: Mock(is_down="down".__eq__))
    member, engine = Mock(), Mock(keyspaces=["a"])
    member.environment.drain_steps = []
    engine.node.membership = Mock(local_endpoint="local", ranges=lambda _: [Mock(replicas=("local", "up", "down"))])
    engine.run = AsyncMock(return_value=RepairUpdate("id", f"it is {state.value}", state, 1, RepairStatistics()))
    assert await FixedDeparture(engine, member).hand_off() == ""
    member.environment.set_obstacle.assert_called_once_with("leaving")
    engine.run.assert_awaited_once_with("a", RepairOptions(peers=("up",)))
    expected = [True] * (state is PARTIAL)
    assert ["partial" in await step() for step in member.environment.drain_steps] == expected
    assert ["partial" in message for message in caplog.messages] == expected


@pytest.mark.parametrize(
    ("down", "attempts"), [((), [("gone", "new", "up"), ("new", "up")]), (("gone", "new", "up"), [])]
)
async def test_fixed_replica_repeats_its_repair_without_an_absent_peer_and_warns_if_none_runs(
    down: tuple[str, ...],
    attempts: list[tuple[str, ...]],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(departure, "GossipNodes", lambda _: Mock(is_down=down.__contains__, is_up="up".__eq__))
    engine = Mock(keyspaces=["kv"])
    ranges = {"kv": [Mock(replicas=("local", "up", "gone", "new"))]}
    engine.node.membership = Mock(local_endpoint="local", ranges=ranges.get)
    engine.run = AsyncMock(side_effect=[Mock(state=PARTIAL, skipped={"gone": "", "up": ""}), Mock(state=COMPLETED)])
    assert await FixedDeparture(engine, Mock()).hand_off() == ""
    assert [call.args[1].peers for call in engine.run.await_args_list] == attempts
    assert ["no other replica of keyspace kv" in message for message in caplog.messages] == [True] * (not attempts)


async def test_fixed_replica_serves_again_if_its_leave_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FixedDeparture, "_repair", AsyncMock(side_effect=asyncio.CancelledError))
    with pytest.raises(asyncio.CancelledError):
        await FixedDeparture(Mock(keyspaces=["kv"]), member := Mock()).hand_off()
    member.environment.set_obstacle.assert_called_with("")
