"""Tests that invariants hold for fixed seeds, that runs are deterministic, and that the simulator itself is correct."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import replace
from random import Random

import pytest
from click.testing import CliRunner
from effort import in_soak

from tests.simulation.__main__ import main
from tests.simulation.faults import FAULTS
from tests.simulation.jobs.plan import FAMILIES
from tests.simulation.options import (
    DATABASE_ACTION_RATES,
    DATABASE_FAULT_RATES,
    GOSSIP_RATES,
    JOB_SECONDS,
    LATE_GOSSIP_RATES,
    LEADER_RATES,
    STORE_ACTION_RATES,
    STORE_FAULT_RATES,
    STORE_SECONDS,
    Options,
)
from tests.simulation.process import Cpu, KilledError, Process, ProcessRunner
from tests.simulation.run import run_seed
from tests.simulation.store.faults import STORE_FAULTS

#: A small sample of seeds. ``make soak`` runs many more. Seed 14 has ten nodes, and seed 104 mixes the modes.
#: In 8901203, a member learns that a node has moved and left before it notices the crash at the old address.
#: In 871036, a node joins through a member that has convicted all others, and that then falls silent.
#: In 910143, the first poll of a newcomer is lost, and its clock steps back to before the start of all others.
#: In 2100149, a node with a slow clock loses its disk, and reuses a generation whose state no running peer has held.
GOSSIP_SEEDS = (*in_soak(14), 100, 101, 104, 8901203, 871036, 910143, 2100149)
#: The seeds of a store run until each expected event has occurred. The later ones stand in if a change alters a run.
#: The first seed once made a coordinator finish its decommission during a request.
#: Seed 28 has the real placement, several data centers and shared sessions.
STORE_SEEDS = (8910036, 28, 2, 6, 7, 3, 0, 1, 4, 5)
DATABASE_SEEDS = (2, 27, 1, 25, 37, 12, 8, 41, 40, 51, 14, 0, 11, *range(42, 51))
UPDATE_COUNTS = {
    "updates",
    "updates aborted",
    "updates with an unknown outcome",
    "updates without an effect",
    "promises purged",
}
#: The first of these seeds recycles members, and the others inject faults.
#: In 881045, the only seed is replaced while another node knows no peer.
LEADER_SEEDS = (0, 18, 129, *in_soak(925), 881045)
#: One seed per family. In the others, a leader meets another one, loses its majority, stops as a candidate starts,
#: or crashes repeatedly.
JOB_SEEDS = (*range(len(FAMILIES)), 27, 483, 693, 1170, 1800, 1936, 6601029, 7803087, 8160245, 8301077, 8692610)
#: With the first seed, the cluster collapses if the rules for overload are removed.
#: In the second, the overload shifts the renewals of the heartbeat streams, and the rate is still 10 % higher.
OVERLOAD_SEEDS = (235, *in_soak(790002))


def assert_no_violation(options: Options) -> dict[str, int]:
    result = run_seed(options)
    assert result.violation is None, "\n".join([*result.trace, str(result.violation), options.command()])
    return result.counts


def assert_store_covers(expected: set[str], seeds: Iterable[int], *, database: bool = False) -> None:
    """Run seeds of the store, none of which may violate an invariant, until each ``expected`` event has occurred."""
    missing = expected | {"writes", "reads", "requests that had to succeed"}
    for seed in seeds:
        counts = assert_no_violation(Options(seed=seed, store=True, database=database, seconds=STORE_SECONDS))
        missing -= {name for name, count in counts.items() if count}
        if not missing:
            break
    assert not missing


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_shared_map_converges_after_faults(seed: int) -> None:
    assert_no_violation(Options(seed=seed, map=True))


@pytest.mark.parametrize("seed", GOSSIP_SEEDS)
def test_gossipers_converge_after_faults(seed: int) -> None:
    assert_no_violation(Options(seed=seed))


@pytest.mark.slow
def test_store_is_linearizable_and_comes_to_rest() -> None:
    expected = {"rows dropped", "tombstones purged", "shared sessions", "seeds with several data centers"}
    assert_store_covers(expected | UPDATE_COUNTS | {"updates after a late start"}, STORE_SEEDS)


@pytest.mark.slow
def test_store_in_a_failing_database_is_linearizable_and_comes_to_rest() -> None:
    expected = {"updates", "failures after save", "outside edits", "rows restored", "rows undone"}
    assert_store_covers(expected, DATABASE_SEEDS, database=True)


@pytest.mark.slow
@pytest.mark.soak
def test_store_survives_each_fault_of_its_database() -> None:
    expected = {"scans of a backup", "crashes before save", "failures before table write", "failures after table write"}
    expected |= {"outside edits", "restarts with a changed table", "lost commits", "rows restored", "rows undone"}
    expected |= {"converted keys", "converted values", "checks of a broken table", *UPDATE_COUNTS}
    for name in ("scan", "get", "save", "drop"):
        expected |= {f"failures {moment} {name}" for moment in ("before", "within", "after")}
    assert_store_covers(expected, DATABASE_SEEDS, database=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", LEADER_SEEDS)
def test_leadership_is_fenced_available_and_recovers(seed: int) -> None:
    counts = assert_no_violation(Options(seed=seed, leaders=True, seconds=30))
    assert counts["tenures"] > 1
    assert counts["writes accepted"]
    assert ("replaced" in counts) == (seed == LEADER_SEEDS[0])


@pytest.mark.slow
def test_leadership_recovers_from_a_node_that_joined_late_with_a_clock_years_ahead() -> None:
    assert_no_violation(Options(seed=730276, leaders=True, seconds=45))


@pytest.mark.slow
def test_leadership_recovers_from_a_node_that_failed_to_start() -> None:
    assert_no_violation(Options(seed=760009, leaders=True, seconds=45))


@pytest.mark.slow
@pytest.mark.parametrize("seed", JOB_SEEDS)
def test_job_completes_each_period_once_within_its_attempts(seed: int) -> None:
    counts = assert_no_violation(Options(seed=seed, schedules=True, seconds=JOB_SECONDS))
    assert counts["runs started"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [770050, 770266])
def test_leader_with_a_broken_job_may_pass_the_role_to_a_member_that_pauses(seed: int) -> None:
    counts = assert_no_violation(Options(seed=seed, schedules=True, seconds=JOB_SECONDS))
    assert counts["role passed on after a pause"]


@pytest.mark.slow
@pytest.mark.soak
def test_failover_is_measured_from_the_first_detection() -> None:
    """In this seed, members detect the crash from heartbeats, and some do so only after the successor has claimed."""
    result = run_seed(Options(seed=1, leaders=True, seconds=1))
    assert result.violation is None
    assert result.measurements["failover seconds"] >= 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", OVERLOAD_SEEDS)
def test_starved_members_are_not_convicted_and_return_to_idle(seed: int) -> None:
    assert_no_violation(Options(seed=seed, overload=True))


@pytest.mark.slow
@pytest.mark.soak
def test_starved_member_may_be_convicted_once_each_voter_has_probed_for_the_longest_timeout(monkeypatch) -> None:
    # This rare case needs the load of members that ignore the checksums in heartbeats, as those of 0.5.0 do.
    monkeypatch.setattr("gossiper.core.exchange.rounds.ExchangeSchedule.record_checksum", lambda *_: None)
    counts = assert_no_violation(Options(seed=2100031, overload=True))
    assert counts["convictions after the longest timeout of each voter"]


def test_every_fault_has_a_rate() -> None:
    assert FAULTS.keys() == GOSSIP_RATES.keys() | LEADER_RATES.keys() | LATE_GOSSIP_RATES.keys()
    assert STORE_FAULTS.keys() == {
        *STORE_ACTION_RATES,
        *STORE_FAULT_RATES,
        *DATABASE_ACTION_RATES,
        *DATABASE_FAULT_RATES,
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", [[], *in_soak(["--store"], ["--store", "--database"])], ids=["gossip", "store", "database"]
)
def test_run_is_deterministic(kind: list[str]) -> None:
    """A seed always produces the same result, even in another process with a different string hash seed."""
    seed = 5 if kind else 104  # These runs are short.
    options = Options(seed=seed, seconds=10, store="--store" in kind, database="--database" in kind)
    local_result = run_seed(options)
    command = [sys.executable, "-m", "tests.simulation", "--seed", str(seed), "--seconds", "10", *kind]
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    subprocess_output = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=100, check=True
    ).stdout
    assert f"trace {local_result.digest}" in subprocess_output
    if not kind:  # All kinds compute the digest in the same way.
        assert run_seed(replace(options, seed=100)).digest != local_result.digest


@pytest.mark.slow
def test_failed_start_is_replayed_exactly() -> None:
    """The error of such a start names the data directory, which is temporary."""
    for seed in (114, 105, *range(100, 150)):  # The later seeds stand in if a change alters the first runs.
        options = Options(seed=seed, seconds=20, nodes=3)
        if "start failed" in (result := run_seed(options)).counts:
            assert run_seed(options) == result
            return
    pytest.fail("no start has failed")


@pytest.mark.slow
def test_violation_is_reported_with_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.liveness.SILENCE_SECONDS_MIN", 1e9)
    result = CliRunner().invoke(main, ["--seed", "100", "--count", "3", "--seconds", "50"])
    assert result.exit_code == 1
    assert "_without_silence: 10.0.0." in result.output
    assert "replay: python -m tests.simulation --seed 10" in result.output


# -- processes ---------------------------------------------------------------------------------------------------------


def test_paused_process_makes_no_progress_and_killed_process_exits() -> None:
    ticks: dict[str, int] = {"first": 0, "second": 0}

    async def tick(name: str) -> None:
        while True:
            await asyncio.sleep(1.0)
            ticks[name] += 1

    async def scenario() -> None:
        first, second = (Process(name, lambda: 0.5) for name in ticks)
        tasks = [process.spawn(tick(process.name)) for process in (first, second)]
        await asyncio.sleep(10.5)
        first.pause()
        await asyncio.sleep(10.0)
        assert ticks == {"first": 10, "second": 20}
        first.resume()
        await asyncio.sleep(10.2)
        assert ticks == {"first": 21, "second": 30}
        write_task = asyncio.create_task(second.run(asyncio.to_thread(ticks.clear)))
        await asyncio.sleep(0.1)
        second.kill(Random(1), lose_writes=True)
        await second.cancel_tasks()
        with pytest.raises(KilledError):
            await write_task
        assert ticks == {"first": 21, "second": 30}
        assert [task.done() for task in tasks] == [False, True]

    with ProcessRunner(limit_seconds=100) as runner:
        runner.run(scenario())


@pytest.mark.parametrize(("cores", "expected_seconds"), [(2.0, [0, 1, 2]), (0.5, [0, 4, 8])])
def test_messages_and_timers_wait_while_a_process_is_busy(cores: float, expected_seconds: list[int]) -> None:
    """A process that shares its machine with another busy one handles two messages of 1 s each, and then a timer."""
    times: list[float] = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        neighbor, process = (Process(name, lambda: 0.0) for name in ("neighbor", "process"))
        neighbor.cpu = process.cpu = Cpu(cores)
        started_at = loop.time()

        def record_time() -> None:
            times.append(loop.time() - started_at)

        async def receive() -> None:
            process.call_soon(record_time, cpu_seconds=1.0)
            await asyncio.sleep(0.1)
            record_time()

        neighbor.use_cpu(10.0)
        process.call_soon(record_time, cpu_seconds=1.0)
        await process.run(receive())

    with ProcessRunner(limit_seconds=100) as runner:
        runner.run(scenario())
    assert times == pytest.approx(expected_seconds, abs=0.11)
