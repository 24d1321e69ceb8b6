"""The rules of ``sources`` and ``election``, on a member whose view of the cluster the test dictates."""

import asyncio
import math
from collections.abc import Callable, Coroutine
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from antientropy.gossip import build_gossip_key
from antientropy.replicator.calls import Description
from antientropy.replicator.core.readiness import EndedStore, Situation
from antientropy.replicator.election import Election
from antientropy.replicator.sources import Sources
from gossiper import AsyncGossiper, EndpointView, NotRunningError, Status
from gossiper.core.model.messages import VersionedValue
from gossiper.testing import run

GOSSIP_SECONDS = 0.5
SLOT_SECONDS = 3 * GOSSIP_SECONDS
#: The time on the wall clock at the start of each test.
EPOCH = 1_000
CLAIM = {build_gossip_key("FILLED_BY_", "kv"): "1"}


def in_virtual_time(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run(scenario(), limit_seconds=1_000)


def build_view(
    endpoint: str, mark: str = "filling", liveness: Any = "alive", generation: int = 900, /, **values: str
) -> EndpointView:
    """Return a view in which the member ``b2`` serves the store ``b``, and has run for 20 seconds."""
    values |= {build_gossip_key("REPLICA_", "kv"): f"kv,{endpoint[0]}", build_gossip_key("FILLED_", "kv"): mark}
    versioned = {key: VersionedValue(1, value) for key, value in values.items()}
    return EndpointView(endpoint, generation, 40, 1, 500, liveness, versioned)


FILLED, CRASHED = build_view("b1", "filled"), build_view("b1", "filled", "down")
STOPPED = build_view("b1", "filled", "down", STATUS=Status.SHUTDOWN)


class Member:
    """Imitates the gossiper of the member ``a1``."""

    config = SimpleNamespace(interval_seconds=GOSSIP_SECONDS)
    endpoint, generation, searches = "a1", 950, False

    def __init__(self) -> None:
        self.views = {"a1": build_view("a1", "filling", "alive", self.generation)}
        self.member, self.members, self.clock = self.views.get, self.views.values, asyncio.get_running_loop().time
        self.started_at = self.clock()
        self.environment = SimpleNamespace(
            is_searching=lambda: self.searches, wall_clock=lambda: EPOCH + self.clock() - self.started_at
        )
        self.sources = Sources(cast("AsyncGossiper", self), "kv")
        self.election = Election(cast("AsyncGossiper", self), "kv")

    async def publish(self, values: dict[str, str]) -> None:
        self.views["a1"] = build_view("a1", "filling", "alive", self.generation, **values)

    def observe(self, *views: EndpointView) -> Situation:
        self.views |= {view.endpoint: view for view in views}
        return self.sources.observe({})[0]

    async def wait_for_claim(self, *others: EndpointView) -> float:
        """Return the time after which this member copies, or infinity if it has not after a minute."""
        for count in range(120):
            if await self.election.try_to_claim(list(others)):
                return count * GOSSIP_SECONDS
            await asyncio.sleep(GOSSIP_SECONDS)
        return math.inf


# -- the sources -------------------------------------------------------------------------------------------------------


def test_only_the_filled_members_of_a_filled_store_are_sources() -> None:
    @in_virtual_time
    async def _() -> None:
        a, filling = Member(), build_view("c1")
        situation = a.observe(FILLED, build_view("b2"), filling, build_view("d1", "filling", "down"))
        assert (situation.name, situation.filled, situation.unfilled, situation.ended) == ("a", ["b"], ["c"], [])
        assert a.sources.observe({})[1] == {"b": [FILLED], "c": [filling]}
        assert [store.name for store in a.observe(CRASHED, build_view("b2", "filling", "down")).ended] == ["b"]


@pytest.mark.parametrize(
    ("reply", "filled"), [(Description(900, True), ["b"]), (Description(900, False), []), (Description(901, True), [])]
)
def test_reply_of_the_same_generation_counts_like_a_mark(reply: Description, filled: list[str]) -> None:
    @in_virtual_time
    async def _() -> None:
        (a := Member()).observe(build_view("b1"))
        assert a.sources.observe({"b1": reply})[0].filled == filled


def test_member_of_an_earlier_run_is_left_to_the_search_whose_end_is_remembered() -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member()
        a.searches = True
        situation = a.observe(build_view("b1", "", "unknown", 0))
        assert (situation.unfilled, situation.searched_at) == ([], math.inf)
        a.searches = False
        a.observe()
        await asyncio.sleep(5)
        assert a.observe().searched_at == a.started_at


def test_each_older_store_that_is_filling_goes_first() -> None:
    @in_virtual_time
    async def _() -> None:
        older = [build_view(endpoint) for endpoint in ("b1", "b2", "c1")]
        others = build_view("d1", "unknown"), build_view("e1", "filling", "alive", 951)
        assert Member().observe(*older, *others).delay_seconds == 2 * SLOT_SECONDS


@pytest.mark.parametrize(
    ("view", "ago_seconds"), [(STOPPED, 79), (replace(CRASHED, convicted_at=970), 30), (CRASHED, 0)]
)
@pytest.mark.parametrize("was_seen_up", [False, True])
def test_gossiped_time_of_an_end_counts_only_for_a_member_that_was_never_seen_up(
    view: EndpointView, ago_seconds: int, was_seen_up: bool
) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member()
        if was_seen_up:
            a.observe(FILLED)
        ended = [EndedStore("b", a.started_at - (0 if was_seen_up else ago_seconds), has_crashed=view is not STOPPED)]
        assert a.observe(view).ended == ended
        await asyncio.sleep(5)
        assert a.observe().ended == ended


def test_store_that_was_filled_ends_with_its_last_member_even_after_a_restart() -> None:
    @in_virtual_time
    async def _() -> None:
        (a := Member()).observe(FILLED)
        assert a.observe(build_view("b1", "filling", "down", 990), build_view("b2")).ended == []
        await asyncio.sleep(5)
        ended = a.observe(build_view("b2", "filling", "down", STATUS=Status.SHUTDOWN)).ended
        assert ended == [EndedStore("b", a.clock(), has_crashed=False)]


@pytest.mark.parametrize(
    ("successor", "is_awaited"),
    [
        pytest.param(None, False, id="forgotten"),
        pytest.param(build_view("b1", "filled", "down", STATUS=Status.REMOVED), False, id="removed"),
        pytest.param(build_view("b1", "filling", "down", 990, STATUS=Status.LEFT), False, id="restarted and left"),
        pytest.param(build_view("c1", "filling", "alive", 990), True, id="endpoint taken"),
    ],
)
def test_store_that_is_no_longer_listed_is_awaited_only_if_its_endpoint_was_taken(
    successor: EndpointView | None, is_awaited: bool
) -> None:
    @in_virtual_time
    async def _() -> None:
        (a := Member()).observe(FILLED, build_view("b2", "filled"), build_view("d1", "filled"))
        del a.views["b1"], a.views["b2"]
        if successor is not None:
            a.views["b1"] = replace(successor, endpoint="b1")
        ended = a.observe(build_view("d1", "filled", "down")).ended
        assert [store.name for store in ended] == (["b", "d"] if is_awaited else ["d"])


# -- the election ------------------------------------------------------------------------------------------------------


def build_worker(generation: int, **values: str) -> EndpointView:
    return build_view(f"a{generation}", "filling", "alive", generation, **values)


@pytest.mark.parametrize(
    ("others", "seconds"),
    [
        pytest.param([build_worker(960)], 0, id="oldest"),
        pytest.param([build_worker(940)], SLOT_SECONDS, id="youngest"),
        pytest.param([build_worker(940), build_worker(960), build_worker(970)], 3 * SLOT_SECONDS, id="third youngest"),
        pytest.param([build_worker(960, **CLAIM)], math.inf, id="claim of a younger one"),
    ],
)
def test_worker_claims_after_its_own_delay_unless_another_has(others: list[EndpointView], seconds: float) -> None:
    @in_virtual_time
    async def _() -> None:
        a = Member()
        assert await a.wait_for_claim(*others) == seconds
        assert CLAIM.items() <= a.views["a1"].metadata.items() or seconds == math.inf


def test_delay_counts_from_the_end_of_the_last_claim() -> None:
    @in_virtual_time
    async def _() -> None:
        a, claimant = Member(), build_worker(960, **CLAIM)
        assert not await a.election.try_to_claim([build_worker(940)])
        await a.wait_for_claim(claimant)
        assert a.election.followed == claimant
        assert await a.wait_for_claim(build_worker(955), build_worker(970)) == 2 * SLOT_SECONDS


def test_worker_copies_although_it_cannot_publish_its_claim() -> None:
    async def fail(_: object) -> None:
        raise NotRunningError("stopped")

    @in_virtual_time
    async def _() -> None:
        a = Member()
        vars(a)["publish"] = fail
        assert await a.wait_for_claim() == 0
