"""Whole clusters from seeds: nothing breaks, a seed decides everything, and the simulation itself does not lie."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from random import Random

import pytest
from click.testing import CliRunner

from antientropy.core.rows import Row
from gossiper_tools.kvstore.coordinator import Mutation
from tests.simulation.__main__ import main
from tests.simulation.faults import FAULTS
from tests.simulation.options import GOSSIP_RATES, STORE_RATES, Options
from tests.simulation.process import KilledError, Process, ProcessRunner
from tests.simulation.rows import Rows, place_of, value_of
from tests.simulation.run import run_seed

#: ``make soak`` runs many.
GOSSIP_SEEDS = range(100, 108)
STORE_SEEDS = range(1, 4)


def check(options: Options) -> dict[str, int]:
    result = run_seed(options)
    assert result.violation is None, "\n".join([*result.trace, str(result.violation), options.command()])
    return result.counts


@pytest.mark.parametrize("seed", GOSSIP_SEEDS)
def test_gossipers_agree_after_faults(seed: int) -> None:
    check(Options(seed=seed, tls=seed % 2 == 1))


@pytest.mark.parametrize("seed", STORE_SEEDS)
def test_no_write_is_lost_nothing_deleted_returns_and_replicas_are_equal(seed: int) -> None:
    counts = check(Options(seed=seed, store=True, seconds=30, lmdb=seed == STORE_SEEDS[0]))
    assert counts.get("put")


def test_every_fault_has_a_rate() -> None:
    assert FAULTS.keys() == GOSSIP_RATES.keys() | STORE_RATES.keys()


@pytest.mark.parametrize("kind", [[], ["--store"]], ids=["gossip", "store"])
def test_a_seed_decides_everything(kind: list[str]) -> None:
    """In another process too, where hashes of texts are others."""
    here = run_seed(Options(seed=5, seconds=10, store=bool(kind)))
    command = [sys.executable, "-m", "tests.simulation", "--seed", "5", "--seconds", "10", *kind]
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    there = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=True).stdout
    assert f"trace {here.digest}" in there
    assert run_seed(Options(seed=6, seconds=10, store=bool(kind))).digest != here.digest


def test_a_violation_is_told_with_the_command_that_repeats_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.observer.GONE_KEYS", ())
    monkeypatch.setattr("tests.simulation.observer.SILENCE_SECONDS_MIN", 1e9)
    result = CliRunner().invoke(main, ["--seed", "100", "--count", "3", "--seconds", "50"])
    assert result.exit_code == 1
    assert "breaks conviction_without_silence: 10.0.0." in result.output
    assert "replay: python -m tests.simulation --seed 10" in result.output


# -- processes ---------------------------------------------------------------------------------------------------------


def test_a_paused_process_stands_still_and_a_killed_one_ends() -> None:
    ticks: dict[str, int] = {"first": 0, "second": 0}

    async def tick(name: str) -> None:
        while True:
            await asyncio.sleep(1.0)
            ticks[name] += 1

    async def play() -> None:
        first, second = (Process(name, lambda: 0.5) for name in ticks)
        running = [process.spawn(tick(process.name)) for process in (first, second)]
        await asyncio.sleep(10.5)
        first.pause()
        await asyncio.sleep(10.0)
        assert ticks == {"first": 10, "second": 20}
        first.resume()
        await asyncio.sleep(10.2)
        assert ticks == {"first": 21, "second": 30}
        writing = asyncio.create_task(second.run(asyncio.to_thread(ticks.clear)))
        await asyncio.sleep(0.1)
        second.kill(Random(1), lose=True)
        await second.end_tasks()
        with pytest.raises(KilledError):
            await writing
        assert ticks == {"first": 21, "second": 30}
        assert [task.done() for task in running] == [False, True]

    with ProcessRunner(limit_seconds=100) as runner:
        runner.run(play())


# -- the checks of rows ------------------------------------------------------------------------------------------------


class World:
    """A key with a put (version 10), a deletion (20) and a put (30), all acknowledged."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.rows = Rows(1, lambda violation: self.violations.append(violation.invariant))
        self.history: list[Row] = []
        for version, deletes in ((10, 0.0), (20, 1.0), (30, 0.0)):
            mutation = self.rows.next_mutation(b"key", Random(0), deletes)
            row = Row(b"key", version, mutation.value, mutation.deleted)
            self.rows.sent(row)
            self.rows.acknowledged(mutation, version, self.rows.expected(b"key"))
            self.history.append(row)
        assert self.violations == []


def test_the_newest_acknowledged_row_is_right_and_what_is_older_is_not() -> None:
    world = World()
    first, deletion, last = world.history
    expected = world.rows.expected(b"key")
    for row in (last, first, deletion, None):
        world.rows.check_read(b"key", row, expected, "here")
    assert world.violations == ["returned_row", "lost_write", "lost_write"]
    for row in (deletion, None, last):  # all that a read may show that began before the last put
        world.rows.check_read(b"key", row, (place_of(deletion), place_of(deletion)), "here")
    world.rows.stored(last, place_of(first))
    assert len(world.violations) == 3
    world.rows.acknowledged(Mutation(b"key", first.value), first.version, expected)
    assert world.violations.pop() == "lost_write"
    world.rows.stored(first, place_of(last))
    assert world.violations[3:] == ["older_row"]


@pytest.mark.parametrize(
    ("row", "by_repair", "invariant"),
    [
        (Row(b"other", 5, b"x"), False, "phantom_row"),
        (Row(b"key", 15, b"x"), False, "damaged_row"),
        (Row(b"key", 10, b"x"), False, "damaged_row"),
        (Row(b"key", 15, value_of(1, 2)), True, "phantom_row"),
        (Row(b"key", 15, value_of(2, 2)), False, "damaged_row"),
        (Row(b"key", 10, b"", deleted=True), True, "phantom_row"),
    ],
)
def test_rows_that_nobody_wrote_are_found_on_the_way(row: Row, by_repair: bool, invariant: str) -> None:
    world = World()
    world.rows.sent(row, by_repair=by_repair)
    assert world.violations == [invariant]
