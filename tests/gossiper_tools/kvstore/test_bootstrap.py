"""A node that has lost rows answers no reads until it is equal to enough of the others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, cast

import pytest

from antientropy.core.rows import Row
from antientropy.errors import RepairError, RepairRunningError, StoreFullError
from antientropy.models import RepairState, RepairStatistics, RepairUpdate
from antientropy.service import RepairService
from antientropy.stores.memory import MemoryRowStore
from gossiper.testing import run
from gossiper_tools.kvstore.bootstrap import MARK, Bootstrap
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.errors import BootstrappingError
from gossiper_tools.kvstore.limits import BOOTSTRAP_PATIENCE_SECONDS

HERE = "a"


def placement(*alive: str, nodes: str = "abc", replication_factor: int = 3, awaiting: str = "") -> Placement:
    return Placement(tuple(nodes), frozenset({HERE, *alive}), replication_factor, frozenset(awaiting))


class PlayedRepairs:
    """Each repair ends as the next of ``outcomes`` says: who is left out, or an error. Who is down always is."""

    def __init__(self, *outcomes: tuple[str, ...] | Exception, seconds: float = 1.0) -> None:
        self.outcomes = list(outcomes)
        self.seconds = seconds
        self.begun = 0
        self.now: Callable[[], Placement] = lambda: placement("b", "c")

    async def repair(self, keyspace: str) -> AsyncGenerator[RepairUpdate, None]:
        self.begun += 1
        await asyncio.sleep(self.seconds)
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        down = set(self.now().endpoints) - self.now().alive
        left_out = dict.fromkeys(sorted({*outcome, *down}), "down")
        state = RepairState.PARTIAL if left_out else RepairState.COMPLETED
        yield RepairUpdate("1", "done", state, 1.0, RepairStatistics(), skipped=left_out)


async def started(store: MemoryRowStore, generation: int, *, before: int, host_id: str = HERE) -> Bootstrap:
    bootstrap = Bootstrap(store, lambda: generation)
    await bootstrap.decide(host_id=host_id, generation=generation, last_known=before)
    return bootstrap


def seconds_until_whole(repairs: PlayedRepairs, *placements: Placement) -> float:
    """How long a node with a new disk takes; each placement holds for a minute, the last one for ever."""

    async def play() -> float:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        repairs.now = lambda: placements[min(int((loop.time() - begun) // 60), len(placements) - 1)]
        bootstrap = await started(MemoryRowStore(), 8, before=7)
        with pytest.raises(BootstrappingError):
            await bootstrap.check_readable()
        await bootstrap.run(cast("RepairService", repairs), repairs.now, HERE)
        await bootstrap.check_readable()
        return loop.time() - begun

    return run(play())


AWAY, THERE = placement("b"), placement("b", "c")
PATIENCE = BOOTSTRAP_PATIENCE_SECONDS


@pytest.mark.parametrize(
    ("repairs", "placements", "least", "most"),
    [
        pytest.param(PlayedRepairs(()), [THERE], 0, 2, id="one repair with all is enough"),
        pytest.param(PlayedRepairs(()), [AWAY, THERE], 60, 100, id="a node that is down is waited for"),
        pytest.param(
            PlayedRepairs(RepairRunningError("another one"), ("c",), (HERE,), ()), [THERE], 3, 30, id="it tries again"
        ),
        pytest.param(PlayedRepairs(()), [AWAY], PATIENCE, 1.3 * PATIENCE, id="but not for ever"),
        pytest.param(PlayedRepairs(("c",)), [THERE], PATIENCE, 1.5 * PATIENCE, id="nor for one that never takes part"),
        pytest.param(
            PlayedRepairs((), seconds=PATIENCE + 50), [AWAY] * 7 + [THERE], PATIENCE, 4 * PATIENCE, id="long repairs"
        ),
        pytest.param(
            PlayedRepairs(()),
            [placement("c", "d", nodes="abcd"), placement("b", "c", "d", nodes="abcd")],
            60,
            100,
            id="half of four is not enough: the first may have had the row, the fourth is new",
        ),
        pytest.param(
            PlayedRepairs(()),
            [placement("c", "d", nodes="abcd", awaiting="c"), placement("b", "c", "d", nodes="abcd", awaiting="c")],
            60,
            100,
            id="others that have lost rows do not count",
        ),
        pytest.param(PlayedRepairs(()), [placement("b", "c", awaiting="bc")], 0, 2, id="unless all have lost them"),
        pytest.param(
            PlayedRepairs(()), [AWAY, placement("b", nodes="ab")], 60, 100, id="a removed node is not waited for"
        ),
        pytest.param(PlayedRepairs(()), [placement(nodes="a", replication_factor=1)], 0, 1, id="nobody else is there"),
    ],
)
def test_how_long_a_node_waits_for_its_rows(
    repairs: PlayedRepairs, placements: list[Placement], least: float, most: float
) -> None:
    assert least <= seconds_until_whole(repairs, *placements) <= most


def test_an_operator_reads_what_is_in_the_way(caplog: pytest.LogCaptureFixture) -> None:
    why = "wipe this store: it was away for too long"
    seconds_until_whole(PlayedRepairs(RepairError(why), RepairError(why), ()), THERE)
    assert caplog.text.count(f"rows are missing here: they cannot be fetched yet: {why}") == 1
    caplog.clear()
    seconds_until_whole(PlayedRepairs(()), AWAY)
    assert "this node answers reads again, but c may have the only copies of some rows" in caplog.text


async def test_who_awaits_rows() -> None:
    store = MemoryRowStore()
    assert not (await started(store, 1, before=0)).reason, "a new node"
    store.apply([Row(b"key", 1, b"")])
    backup = MemoryRowStore()
    backup.write_mark(MARK, store.read_mark(MARK) or b"")
    assert not (await started(store, 2, before=1)).reason, "a restart"
    assert (await started(backup, 3, before=2)).reason, "the backup of an earlier run"
    foreign = MemoryRowStore()
    foreign.write_mark(MARK, store.read_mark(MARK) or b"")
    assert (await started(foreign, 3, before=2, host_id="b")).reason, "the rows of another node"
    assert (await started(MemoryRowStore(), 3, before=2)).reason, "a new disk"
    await (await started(store, 3, before=2)).left()
    assert (await started(store, 4, before=3)).reason, "it had left, and the others went on without it"


async def test_a_disk_that_refuses_the_mark_has_the_next_start_get_the_rows_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = MemoryRowStore()
    bootstrap = await started(store, 8, before=7)

    def refuse(*_arguments: Any) -> None:
        raise StoreFullError("full")

    with monkeypatch.context() as patch:
        patch.setattr(store, "write_mark", refuse)
        await bootstrap.run(cast("RepairService", PlayedRepairs(())), lambda: THERE, HERE)
    await bootstrap.check_readable()
    assert (await started(store, 9, before=8)).reason
