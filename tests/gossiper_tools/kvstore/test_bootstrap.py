"""Tests that a node with missing rows rejects reads until it has repaired with enough other replicas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any, cast

import pytest

from antientropy.core.rows import Row
from antientropy.errors import RepairError, RepairRunningError, StoreFullError
from antientropy.repair.models import RepairState, RepairStatistics, RepairUpdate
from antientropy.repair.service import RepairService
from antientropy.stores.memory import MemoryRowStore
from gossiper.testing import run
from gossiper_tools.kvstore.bootstrap import CHECKPOINT_KEY, Bootstrap, ReplicaStatus, is_sync_sufficient
from gossiper_tools.kvstore.coordinator import Placement
from gossiper_tools.kvstore.errors import BootstrappingError

LOCAL = "a"
#: The time after which a test assumes that a bootstrap never finishes.
NEVER = 900.0


def make_placement(*alive: str, nodes: str = "abc", replication_factor: int = 3, bootstrapping: str = "") -> Placement:
    return Placement(tuple(nodes), frozenset({LOCAL, *alive}), replication_factor, frozenset(bootstrapping))


class ScriptedRepairs:
    """A fake repair service with scripted results.

    Each repair consumes one entry of ``outcomes``, which is either the nodes to skip or an error. The last entry
    repeats. Nodes that are down are always skipped.
    """

    def __init__(self, *outcomes: tuple[str, ...] | Exception, seconds: float = 1.0) -> None:
        self.outcomes = list(outcomes)
        self.seconds = seconds
        self.repair_count = 0
        self.get_placement: Callable[[], Placement] = lambda: make_placement("b", "c")

    async def repair(self, keyspace: str) -> AsyncGenerator[RepairUpdate, None]:
        self.repair_count += 1
        await asyncio.sleep(self.seconds)
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        down = set(self.get_placement().endpoints) - self.get_placement().alive
        skipped = dict.fromkeys(sorted({*outcome, *down}), "down")
        state = RepairState.PARTIAL if skipped else RepairState.COMPLETED
        yield RepairUpdate("1", "done", state, 1.0, RepairStatistics(), skipped=skipped)


async def initialize_bootstrap(
    store: MemoryRowStore, generation: int, *, last_known: int, host_id: str = LOCAL
) -> Bootstrap:
    bootstrap = Bootstrap(store, lambda: generation)
    await bootstrap.initialize(host_id=host_id, generation=generation, last_known=last_known)
    return bootstrap


async def run_bootstrap(bootstrap: Bootstrap, repairs: ScriptedRepairs) -> None:
    """Run ``bootstrap`` until it has finished, or for ``NEVER`` seconds."""

    async def describe(peer: str) -> ReplicaStatus:
        placement = repairs.get_placement()
        return ReplicaStatus(1, peer not in placement.awaiting_rows, False, "origin", placement.members)

    task = asyncio.create_task(bootstrap.run(cast("RepairService", repairs), repairs.get_placement, LOCAL, describe))
    for _ in range(int(NEVER)):
        await asyncio.sleep(1.0)
        if not bootstrap.reason:
            break
    task.cancel()


def measure_bootstrap_seconds(repairs: ScriptedRepairs, *placements: Placement) -> float:
    """Return the time a node with an empty disk needs to bootstrap.

    Each placement applies for one minute, except the last one, which applies indefinitely.
    """

    async def scenario() -> float:
        loop = asyncio.get_running_loop()
        start_time = loop.time()
        repairs.get_placement = lambda: placements[min(int((loop.time() - start_time) // 60), len(placements) - 1)]
        bootstrap = await initialize_bootstrap(MemoryRowStore(), 8, last_known=7)
        with pytest.raises(BootstrappingError):
            await bootstrap.check_readable()
        await run_bootstrap(bootstrap, repairs)
        return NEVER if bootstrap.reason else loop.time() - start_time

    return run(scenario())


ONE_DOWN, ALL_UP = make_placement("b"), make_placement("b", "c")


@pytest.mark.parametrize(
    ("repairs", "placements", "seconds_min", "seconds_max"),
    [
        pytest.param(ScriptedRepairs(()), [ALL_UP], 0, 2.5, id="one repair with all replicas suffices"),
        pytest.param(ScriptedRepairs(()), [ONE_DOWN, ALL_UP], 60, 100, id="waits for a node that is down"),
        pytest.param(
            ScriptedRepairs(RepairRunningError("another repair is running"), ("c",), (LOCAL,), ()),
            [ALL_UP],
            3,
            30,
            id="retries",
        ),
        pytest.param(ScriptedRepairs(()), [ONE_DOWN], NEVER, NEVER, id="never gives up on a node that stays down"),
        pytest.param(ScriptedRepairs(("c",)), [ALL_UP], NEVER, NEVER, id="never gives up on a node that is skipped"),
        pytest.param(
            ScriptedRepairs(()),
            [make_placement("c", "d", nodes="abcd"), make_placement("b", "c", "d", nodes="abcd")],
            60,
            100,
            id="two of four peers are not enough, because one is new and the absent one may have the row",
        ),
        pytest.param(
            ScriptedRepairs(()),
            [
                make_placement("c", "d", nodes="abcd", bootstrapping="c"),
                make_placement("b", "c", "d", nodes="abcd", bootstrapping="c"),
            ],
            60,
            100,
            id="peers that have lost rows do not count",
        ),
        pytest.param(
            ScriptedRepairs(()), [make_placement("b", "c", bootstrapping="bc")], 0, 2.5, id="all nodes have lost rows"
        ),
        pytest.param(
            ScriptedRepairs(()),
            [ONE_DOWN, make_placement("b", nodes="ab")],
            60,
            100,
            id="does not wait for a removed node",
        ),
        pytest.param(ScriptedRepairs(()), [make_placement(nodes="a", replication_factor=1)], 0, 1.5, id="single node"),
    ],
)
def test_bootstrap_duration(
    repairs: ScriptedRepairs, placements: list[Placement], seconds_min: float, seconds_max: float
) -> None:
    assert seconds_min <= measure_bootstrap_seconds(repairs, *placements) <= seconds_max


@pytest.mark.parametrize(
    ("local", "peer", "peer_members", "expected"),
    [
        pytest.param("empty", "empty", "ab", True, id="a majority of empty nodes founds a cluster"),
        pytest.param("empty", "complete", "ab", True, id="the second founder follows the first"),
        pytest.param("empty", "complete", "abc", False, id="the peer knows of a third node"),
        pytest.param("empty", "empty", "abc", False, id="an empty peer knows of a third node"),
        pytest.param("empty", "incomplete", "ab", False, id="a damaged peer may have forgotten the third node"),
    ],
)
def test_two_of_three_nodes_suffice_only_if_there_is_no_third(
    local: str, peer: str, peer_members: str, expected: bool
) -> None:
    statuses = {
        endpoint: ReplicaStatus(1, state == "complete", state == "empty", "origin", frozenset(members))
        for endpoint, state, members in (("a", local, "ab"), ("b", peer, peer_members))
    }
    assert is_sync_sufficient(make_placement("b", nodes="ab"), LOCAL, statuses) == expected


def test_log_reports_what_blocks_the_bootstrap(caplog: pytest.LogCaptureFixture) -> None:
    reason = "wipe this store: it is stale"
    measure_bootstrap_seconds(ScriptedRepairs(RepairError(reason), RepairError(reason), ()), ALL_UP)
    assert caplog.text.count(reason) == 1
    caplog.clear()
    measure_bootstrap_seconds(ScriptedRepairs(()), ONE_DOWN)
    assert "waiting for c" in caplog.text


async def test_missing_rows_are_detected_at_startup() -> None:
    store = MemoryRowStore()
    assert (await initialize_bootstrap(MemoryRowStore(), 1, last_known=0)).reason, "a new node may be a wiped one"
    await Bootstrap(store, lambda: 1).initialize(host_id=LOCAL, generation=1, last_known=0, is_sole_replica=True)
    store.apply([Row(b"key", 1, b"")])
    backup = MemoryRowStore()
    backup.write_metadata(CHECKPOINT_KEY, store.read_metadata(CHECKPOINT_KEY) or b"")
    assert not (await initialize_bootstrap(store, 2, last_known=1)).reason, (
        "a restarted node should not need to bootstrap"
    )
    assert (await initialize_bootstrap(backup, 3, last_known=2)).reason, (
        "a node restored from an older backup should bootstrap"
    )
    foreign_store = MemoryRowStore()
    foreign_store.write_metadata(CHECKPOINT_KEY, store.read_metadata(CHECKPOINT_KEY) or b"")
    assert (await initialize_bootstrap(foreign_store, 3, last_known=2, host_id="b")).reason, (
        "a node with another node's rows should bootstrap"
    )
    assert (await initialize_bootstrap(MemoryRowStore(), 3, last_known=2)).reason, (
        "a node with an empty disk should bootstrap"
    )
    await (await initialize_bootstrap(store, 3, last_known=2)).record_departure()
    assert (await initialize_bootstrap(store, 4, last_known=3)).reason, "a node that left the cluster should bootstrap"


async def test_failed_checkpoint_write_makes_the_next_start_bootstrap_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = MemoryRowStore()
    bootstrap = await initialize_bootstrap(store, 8, last_known=7)

    def fail_write(*_arguments: Any) -> None:
        raise StoreFullError("no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(store, "write_metadata", fail_write)
        await run_bootstrap(bootstrap, ScriptedRepairs((), seconds=0))
    await bootstrap.check_readable()
    assert (await initialize_bootstrap(store, 9, last_known=8)).reason
