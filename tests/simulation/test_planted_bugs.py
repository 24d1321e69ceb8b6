"""The simulation finds bugs: one guard at a time is taken out of the code, and a seed must catch it."""

from __future__ import annotations
import __future__

import asyncio
import inspect
import sys
import textwrap
from contextlib import suppress
from typing import Any

import pytest
from played_nodes import SimulatedNodes, run_scenario

from antientropy.core import tombstones as deletes
from antientropy.core.rows import Row
from antientropy.maintenance import Maintenance
from antientropy.stores.memory import MemoryRowStore
from gossiper.core import state, versions
from gossiper.core.engine import GossipEngine
from gossiper.core.exchange import compact
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.liveness.monitors import Monitors
from gossiper.core.quarantine import Quarantine
from gossiper.core.state import ClusterState
from gossiper.core.table import EndpointTable
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore import coordinator
from gossiper_tools.kvstore.bootstrap import Bootstrap
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.versions import version_at
from tests.simulation.options import Options
from tests.simulation.run import run_seed

#: Tried after the seed that is known to find a bug: a change elsewhere may have another thing happen in that one.
OTHER_SEEDS = range(12)


class Removal:
    """A function, and what is put in the place of a guard: pairs of old and new text."""

    def __init__(self, owner: Any, function: str, *texts: tuple[str, str]) -> None:
        self.owner = owner
        self.function = function
        self.texts = texts

    def plant(self, monkeypatch: pytest.MonkeyPatch) -> None:
        original = getattr(self.owner, self.function)
        source = textwrap.dedent(inspect.getsource(original))
        for old, new in self.texts:
            assert source.count(old) == 1, f"{self.function} has no longer exactly one {old!r}: plant this bug anew"
            source = source.replace(old, new)
        namespace: dict[str, Any] = dict(vars(sys.modules[original.__module__]))
        exec(compile(source, "<planted>", "exec", flags=__future__.annotations.compiler_flag), namespace)
        # Other modules have imported a function by its name.
        for owner in (self.owner, *list(sys.modules.values())):
            if getattr(owner, self.function, None) is original:
                monkeypatch.setattr(owner, self.function, namespace[self.function])


class Planted:
    """A guard, a seed that finds that it is missing, and by which invariant."""

    def __init__(self, guard: str, seed: int, caught_by: str, *removals: Removal, seconds: float = 0) -> None:
        self.guard = guard
        self.seed = seed
        self.caught_by = caught_by
        self.removals = removals
        self.seconds = seconds


GOSSIP = (
    Planted(
        "no gaps: a delta from above states_version does not advance it",
        0,
        "no_gap",
        Removal(state, "merge_delta", (" if state.from_version <= known_version else known_version", "")),
    ),
    Planted(
        "no gaps: a first partial state does not count as whole",
        10,
        "no_gap",
        Removal(
            ClusterState,
            "_install",
            ("if full_state.states_version:", "if True:"),
            (
                "advance_states_version(slot, full_state.states_version)",
                "advance_states_version(slot, state.states_version)",
            ),
        ),
    ),
    Planted(
        "generation fence: an ECHO answered in another generation is void",
        9,
        "alive_unconfirmed",
        Removal(ClusterState, "handle_probe_reply", ("generation != int(table.generation[slot]) or ", "")),
    ),
    Planted(
        "an absent value is only taken above states_version",
        6,
        "no_gap",
        Removal(state, "merge_delta", ("if value.version > known_version", "if True")),
    ),
    Planted(
        "shutdown fence: a generation that says that it stopped is not alive",
        1,
        "stopped_generation_lives",
        Removal(
            EndpointTable,
            "set_states",
            ("self.is_stopped[slot] = status in STOPPED_STATUSES", "self.is_stopped[slot] = False"),
        ),
    ),
    Planted(
        "version check: an older value does not replace a newer one",
        0,
        "version_went_back",
        Removal(
            state,
            "merge_delta",
            ("if value.version > known_version", "if True"),
            ("or value.version > values[key].version", "or True"),
        ),
    ),
    Planted(
        "an older generation is ignored",
        31,
        "generation_went_back",
        Removal(
            ClusterState,
            "_apply_one",
            ("if state.generation > known_generation:", "if state.generation != known_generation:"),
        ),
    ),
    Planted(
        "local pause: after standing still nobody is convicted",
        0,
        "conviction_after_pause",
        Removal(GossipEngine, "_run_round", ("if paused_seconds > max(", "if False and paused_seconds > max(")),
    ),
    Planted(
        "ECHO retry: neither a failed nor an overdue ECHO blocks the next",
        0,
        "core_not_alive",
        Removal(
            GossipEngine,
            "_handle_send_failure",
            ("self.state.handle_probe_failure(slot, event.request.generation)", "pass"),
        ),
    ),
    Planted(
        "a node outruns a greater generation of itself",
        11,
        "core_not_alive",
        Removal(
            LocalEndpoint,
            "supersede_generation",
            ("if seen_generation <= max(self.generation, self._pending_generation - GENERATION_STEP):", "if True:"),
        ),
    ),
    Planted(
        "a new generation is greater than the one on disk",
        11,
        "core_not_running",
        Removal(versions, "next_generation", ("(persisted_generation or 0) + GENERATION_STEP", "0")),
    ),
    Planted(
        "quarantine: a replaced generation does not come back",
        3,
        "removed_generation_lives",
        Removal(Quarantine, "is_rejected", ("rejected_generation is not None and", "False and")),
    ),
    Planted(
        "what others say of the node itself does not change its row",
        11,
        "only_the_owner_writes",
        Removal(ClusterState, "_apply_one", ("if state.endpoint == self.endpoint:", "if False:")),
    ),
    Planted(
        "a heartbeat does not go back",
        0,
        "heartbeat_went_back",
        Removal(
            ClusterState,
            "apply_heartbeats",
            ("(heartbeats > table.heartbeat[slots])", "(heartbeats != table.heartbeat[slots])"),
        ),
    ),
    Planted(
        "nobody is alive before an ECHO was answered",
        0,
        "alive_unconfirmed",
        Removal(ClusterState, "_install", ("else LivenessCode.UNKNOWN", "else LivenessCode.ALIVE")),
    ),
    Planted(
        "columns: rosters are equal, not only of equal length",
        68,
        "heartbeat_invented",
        Removal(compact, "compare_compact", (" or roster.digest != compact.roster_hash", "")),
    ),
    Planted(
        "columns: the heartbeat of a superseded generation is not taken",
        24,
        "heartbeat_invented",
        Removal(compact, "_zero_superseded", ("column[roster.superseded] = 0", "pass")),
    ),
    Planted(
        "who knows less than the dropped tombstones gets the whole state",
        6,
        "no_gap",
        Removal(EndpointTable, "build_state", ("reset = from_version < int(self.gc_version[slot])", "reset = False")),
    ),
    Planted(
        "a conviction takes the words of enough monitors, and names those who said them",
        0,
        "conviction_without_agreement",
        Removal(
            Monitors,
            "decide",
            ("and self.count_votes(endpoint) >= self.required_votes(len(self.find_monitors(slot)))", ""),
            ("tuple(suspicion.observer for suspicion in suspicions)", "tuple(self.find_monitors(slot))"),
        ),
    ),
    Planted(
        "a tick has sixteen versions, the rest waits for the next",
        0,
        "version_ahead_of_tick",
        Removal(
            LocalEndpoint,
            "next_version",
            ("return last_version + 1 if (last_version + 1) % COUNTERS_PER_TICK else None", "return last_version + 1"),
        ),
    ),
    Planted(
        "nothing is published after the last words",
        38,
        "honest_entry_refused",
        Removal(LocalEndpoint, "_check_not_final", ("if ", "if False and ")),
    ),
)
PURGED_EARLY = Removal(
    Maintenance,
    "_purge_batch",
    (
        "self._peer_service.watermarks[keyspace].read().with_purge(purge_limits, self._config.purge).purge_watermarks",
        "tombstones.compute_time_based_watermarks(self._clock(), self._config.version_at, gc_grace_seconds=3.0)",
    ),
)
STORE = (
    Planted(
        "two majorities share a replica",
        0,
        "lost_write",
        Removal(coordinator, "compute_majority", ("total // 2 + 1", "max(1, total // 2)")),
    ),
    Planted(
        "a quorum read takes the newest row",
        1,
        "lost_write",
        Removal(coordinator.Coordinator, "_reconcile", ("or (row != current and row.wins_over(current))", "")),
    ),
    Planted(
        "a write is dated after all that a majority knows",
        1,
        "lost_write",
        Removal(
            coordinator.Coordinator, "_write_batch", ("1 + max(newest[mutation.key] for mutation in mutations)", "0")
        ),
    ),
    Planted(
        "a majority has the row that a read shows",
        1,
        "lost_write",
        Removal(coordinator.Coordinator, "_reconcile", ("if rows_to_repair:", "if False:")),
    ),
    Planted(
        "the smaller side of a broken network replaces nobody",
        928,
        "returned_row",
        Removal(KvStoreConfig, "gossip_config", ("not self.replace_without_majority", "False")),
        # Five minutes do not fit into a run. This alone breaks nothing in that seed.
        Removal(Bootstrap, "run", ("waited_seconds >= BOOTSTRAP_TIMEOUT_SECONDS", "waited_seconds >= 5.0")),
        seconds=45,
    ),
    Planted(
        "rows are applied by compare-and-set",
        4,
        "older_row",
        Removal(
            MemoryRowStore,
            "_put",
            ("(stored.row.version, stored.digest) <= (old.row.version, old.digest)", "stored.digest == old.digest"),
        ),
    ),
    Planted("a deletion is purged when all have been repaired", 0, "never_repaired", PURGED_EARLY),
    Planted(
        "who may hold what purged deletions had deleted is refused",
        4,
        "older_row",
        PURGED_EARLY,
        Removal(deletes, "find_stale_buckets", ("& ~empty", "& False")),
    ),
)


@pytest.mark.parametrize("planted", GOSSIP, ids=lambda planted: planted.guard)
def test_a_guard_that_is_taken_out_of_gossip_is_found(planted: Planted, monkeypatch: pytest.MonkeyPatch) -> None:
    find(planted, monkeypatch, store=False)


@pytest.mark.parametrize("planted", STORE, ids=lambda planted: planted.guard)
def test_a_guard_that_is_taken_out_of_the_store_is_found(planted: Planted, monkeypatch: pytest.MonkeyPatch) -> None:
    find(planted, monkeypatch, store=True)


def find(planted: Planted, monkeypatch: pytest.MonkeyPatch, *, store: bool) -> None:
    for removal in planted.removals:
        removal.plant(monkeypatch)
    found: list[str] = []
    seconds = planted.seconds or (30 if store else 45)
    for seed in (planted.seed, *OTHER_SEEDS):
        violation = run_seed(Options(seed=seed, store=store, seconds=seconds)).violation
        if violation is not None and violation.invariant == planted.caught_by:
            return
        found.append(str(violation))
    pytest.fail(f"not found, but {found}")


def test_a_member_that_returns_with_a_longer_interval_is_judged_by_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulation has one interval for all, so that it does not find this one."""

    async def times_dead() -> int:
        async with MemoryCluster(interval_seconds=0.1, failure_detection="heartbeats") as cluster:
            observer, member = [await cluster.start_node() for _ in range(2)]
            await asyncio.sleep(30.0)
            await cluster.kill(member)
            member = await cluster.restart(member, interval_seconds=2.0)
            await cluster.converged()
            times = 0
            for _ in range(600):
                await asyncio.sleep(0.1)
                times += not observer.is_alive(member.endpoint)
            return times

    assert run(times_dead()) == 0
    Removal(ClusterState, "_install", ("self.detector.windows.reset(_as_slots(slot))", "pass")).plant(monkeypatch)
    assert run(times_dead()) > 0


def test_a_store_that_has_lost_its_rows_answers_no_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets them back so soon that seeds seldom find this one."""
    answers: list[object] = []

    async def history(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(3)
        await nodes.put(1, b"city", b"Paris")
        await nodes.machines[2].crash()
        nodes.machines[2].lose_rows()
        await nodes.start(3)
        await nodes.wait_until_alive(1, 3)  # so that it is told that 1 stops
        await nodes.stop(1)
        await nodes.start(2)
        await nodes.wait_until_alive(2, 3)
        answers.append(await nodes.get(3, b"city"))

    run_scenario(history)
    Removal(Bootstrap, "check_readable", ("if self.reason:", "if False:")).plant(monkeypatch)
    run_scenario(history)
    assert isinstance(answers[0], str), "an error"
    assert answers[1] is None, "the acknowledged write is lost"


def test_what_was_read_once_is_read_from_then_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """A write that failed has reached one replica."""
    answers: list[list[object]] = []

    async def history(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        nodes[1].store.apply([Row(b"city", version_at(nodes.machines[1].wall_clock()), b"Paris")])
        answers.append([await nodes.get(number, b"city") for number in (1, 2)])

    run_scenario(history)
    Removal(coordinator.Coordinator, "_reconcile", ("if rows_to_repair:", "if False:")).plant(monkeypatch)
    run_scenario(history)
    assert answers == [[b"Paris", b"Paris"], [b"Paris", None]]


def test_two_sides_of_a_broken_network_never_both_have_a_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """The smaller one replaces a node that lives on the other."""
    monkeypatch.setattr(
        "gossiper_tools.kvstore.bootstrap.BOOTSTRAP_TIMEOUT_SECONDS", 20.0
    )  # then it does without the others' rows
    writing_sides: list[list[int]] = []

    async def history(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        lives_elsewhere = nodes[2].gossiper.host_id
        nodes.cut_off([1, 4], [2, 3])
        while len(nodes[1].membership.placement().alive) > 1:
            await asyncio.sleep(1.0)
        await nodes.get_start_error(4, replace=lives_elsewhere)
        await asyncio.sleep(60.0)
        writing_sides.append([])
        for number in (1, 3):
            with suppress(KvStoreError):
                await nodes.put(number, b"city", b"Paris")
                writing_sides[-1].append(number)

    run_scenario(history)
    Removal(KvStoreConfig, "gossip_config", ("not self.replace_without_majority", "False")).plant(monkeypatch)
    run_scenario(history)
    assert writing_sides == [[3], [1, 3]]
