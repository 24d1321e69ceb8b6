"""Mutation tests for the simulation: each removes one safeguard from the product, and a seed must detect the bug."""

from __future__ import annotations
import __future__

import asyncio
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from simulated_nodes import SimulatedNodes, run_scenario

from antientropy.cluster import ring
from antientropy.cluster.exchange import RosterExchange
from antientropy.cluster.handoff import Handoff
from antientropy.core import roster, tombstones
from antientropy.core.rows import Row
from antientropy.repair.coordinator.coordinator import RepairCoordinator
from antientropy.repair.coordinator.session import RepairSession
from antientropy.repair.maintenance import Maintenance
from antientropy.stores.template import BaseRowStore
from gossiper.core import state, versions
from gossiper.core.engine import GossipEngine
from gossiper.core.exchange import compact
from gossiper.core.identity.local import LocalEndpoint
from gossiper.core.identity.shadow import ShadowRound, _ReportedNode
from gossiper.core.leadership import Leadership
from gossiper.core.liveness.local_health import LocalHealth
from gossiper.core.liveness.monitors import Monitors
from gossiper.core.quarantine import Quarantine
from gossiper.core.state import ClusterState
from gossiper.core.table import EndpointTable
from gossiper.testing import MemoryCluster, run
from gossiper_tools.kvstore import bootstrap, coordinator
from gossiper_tools.kvstore.bootstrap import Bootstrap
from gossiper_tools.kvstore.config import KvStoreConfig
from gossiper_tools.kvstore.errors import KvStoreError
from gossiper_tools.kvstore.versions import version_at
from tests.simulation.options import SHARDED_SECONDS, Options
from tests.simulation.run import run_seed

#: Fallback seeds, tried after a bug's known seed, because an unrelated change can alter the course of that run.
FALLBACK_SEEDS = range(12)


class SourcePatch:
    """A change to the source text of one function, given as pairs of old and new text."""

    def __init__(self, owner: Any, function_name: str, *replacements: tuple[str, str]) -> None:
        self.owner = owner
        self.function_name = function_name
        self.replacements = replacements

    def apply(self, monkeypatch: pytest.MonkeyPatch, errors: list[Exception]) -> None:
        """Install the patched function. Exceptions that indicate an outdated patch are later added to ``errors``."""
        name = self.function_name
        original = getattr(self.owner, name)
        source = textwrap.dedent(inspect.getsource(original))
        for old, new in self.replacements:
            assert source.count(old) == 1, f"expected exactly one {old!r} in {name}; update this patch"
            source = source.replace(old, new)
        namespace: dict[str, Any] = dict(vars(sys.modules[original.__module__]))
        exec(compile(source, "<planted>", "exec", flags=__future__.annotations.compiler_flag), namespace)
        patched_function = record_patch_errors(namespace[name], errors)
        # Also patch the modules that imported the function by name.
        for owner in (self.owner, *list(sys.modules.values())):
            if getattr(owner, name, None) is original:
                monkeypatch.setattr(owner, name, patched_function)


def record_patch_errors(function: Callable[..., Any], errors: list[Exception]) -> Callable[..., Any]:
    """Wrap ``function`` so that errors caused by an outdated name or signature are also appended to ``errors``."""

    @contextmanager
    def record_errors() -> Iterator[None]:
        try:
            yield
        except (NameError, AttributeError, TypeError) as error:
            errors.append(error)
            raise

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with record_errors():
            return await function(*args, **kwargs)

    return call_async if inspect.iscoroutinefunction(function) else record_errors()(function)


ApplyPatch = Callable[[SourcePatch], None]


@pytest.fixture
def apply_patch(monkeypatch: pytest.MonkeyPatch) -> Iterator[ApplyPatch]:
    """Provide a function that applies a patch, and fail the test if the patched code is broken.

    The product survives many internal errors, so a patch that merely raises NameError could otherwise cause the
    expected violation and count as a detected bug.

    Yields:
        A function that applies a patch until the end of the test.
    """
    errors: list[Exception] = []
    yield lambda patch: patch.apply(monkeypatch, errors)
    assert not errors, f"the patched code raised {errors[0]!r}; update the patch"


class PlantedBug:
    """A safeguard, the patches that remove it, and the seed and invariant that detect its absence."""

    def __init__(self, safeguard: str, seed: int, invariant: str, *patches: SourcePatch, seconds: float = 0) -> None:
        self.safeguard = safeguard
        self.seed = seed
        self.invariant = invariant
        self.patches = patches
        self.seconds = seconds


GOSSIP_BUGS = (
    PlantedBug(
        "no gaps: a delta from above states_version does not advance it",
        0,
        "version_gap",
        SourcePatch(state, "merge_delta", (" if state.from_version <= known_version else known_version", "")),
    ),
    PlantedBug(
        "no gaps: an initial partial state does not count as a full state",
        46,
        "version_gap",
        SourcePatch(
            ClusterState,
            "_install",
            ("if full_state.states_version:", "if True:"),
            (
                "advance_states_version(slot, full_state.states_version)",
                "advance_states_version(slot, state.states_version)",
            ),
        ),
    ),
    PlantedBug(
        "generation fence: a probe reply from another generation is ignored",
        1957,
        "alive_without_probe_reply",
        SourcePatch(ClusterState, "handle_probe_reply", ("generation != table.generation.item(slot) or ", "")),
    ),
    PlantedBug(
        "a value for an absent key is only accepted above states_version",
        164,
        "version_gap",
        SourcePatch(state, "merge_delta", ("if value.version > known_version", "if True")),
    ),
    PlantedBug(
        "shutdown fence: a generation that announced its shutdown is not alive",
        1,
        "stopped_generation_revived",
        SourcePatch(
            EndpointTable,
            "set_states",
            ("self.is_stopped[slot] = status in STOPPED_STATUSES", "self.is_stopped[slot] = False"),
        ),
    ),
    PlantedBug(
        "version check: an older value does not replace a newer one",
        0,
        "value_version_regressed",
        SourcePatch(
            state,
            "merge_delta",
            ("if value.version > known_version", "if True"),
            ("or value.version > values[key].version", "or True"),
        ),
    ),
    PlantedBug(
        "an older generation is ignored",
        31,
        "generation_regressed",
        SourcePatch(
            ClusterState,
            "_apply_one",
            ("state.generation > table.generation.item(slot)", "state.generation != table.generation.item(slot)"),
        ),
    ),
    PlantedBug(
        "local pause: no peer is convicted right after a local pause",
        482,
        "conviction_after_pause",
        SourcePatch(GossipEngine, "_run_round", ("if paused_seconds > max(", "if False and paused_seconds > max(")),
    ),
    PlantedBug(
        "probe retry: a failed or overdue probe does not block the next one",
        0,
        "silent_but_alive",
        SourcePatch(
            GossipEngine,
            "_handle_send_failure",
            ("self.state.handle_probe_failure(slot, generation)", "pass"),
        ),
    ),
    PlantedBug(
        "a node supersedes a higher generation of its own endpoint",
        11,
        "core_not_alive",
        SourcePatch(
            LocalEndpoint,
            "supersede_generation",
            ("if seen_generation <= max(self.generation, self._pending_generation - GENERATION_STEP):", "if True:"),
        ),
    ),
    PlantedBug(
        "a new generation is greater than the one on disk",
        11,
        "core_not_running",
        SourcePatch(versions, "next_generation", ("(persisted_generation or 0) + GENERATION_STEP", "0")),
    ),
    PlantedBug(
        "quarantine: a replaced generation does not come back",
        920,
        "removed_generation_reappeared",
        SourcePatch(Quarantine, "is_rejected", ("rejected_generation is not None and", "False and")),
    ),
    PlantedBug(
        "gossip about the local node does not change its slot",
        11,
        "write_by_non_owner",
        SourcePatch(ClusterState, "_apply_one", ("if state.endpoint == self.endpoint:", "if False:")),
    ),
    PlantedBug(
        "a heartbeat never decreases",
        0,
        "heartbeat_regressed",
        SourcePatch(
            ClusterState,
            "apply_heartbeats",
            ("(heartbeats > table.heartbeat[slots])", "(heartbeats != table.heartbeat[slots])"),
        ),
    ),
    PlantedBug(
        "a peer is not alive until it has replied to a probe",
        0,
        "alive_without_probe_reply",
        SourcePatch(ClusterState, "_install", ("else LivenessCode.UNKNOWN", "else LivenessCode.ALIVE")),
    ),
    PlantedBug(
        "compact digests: rosters must match by hash, not only by length",
        68,
        "heartbeat_ahead_of_owner",
        SourcePatch(compact, "compare_compact", (" or roster.digest != compact.roster_hash", "")),
    ),
    PlantedBug(
        "compact digests: the heartbeat of a superseded generation is ignored",
        24,
        "heartbeat_ahead_of_owner",
        SourcePatch(compact, "_zero_superseded", ("column[roster.superseded] = 0", "pass")),
    ),
    PlantedBug(
        "a peer that is behind the purged tombstones receives the full state",
        6,
        "version_gap",
        SourcePatch(
            EndpointTable, "build_state", ("reset = from_version < int(self.gc_version[slot])", "reset = False")
        ),
    ),
    PlantedBug(
        "a conviction requires enough votes",
        989,
        "conviction_without_agreement",
        SourcePatch(Monitors, "_convict", ("len(voters) >= required_votes", "True")),
    ),
    PlantedBug(
        "a monitor that was asked to probe has not voted yet",
        989,
        "vote_never_cast",
        SourcePatch(Monitors, "list_voters", ("self._list_valid(investigation.votes)", "investigation.relays")),
    ),
    PlantedBug(
        "a conviction without votes takes effect only after the receiver's own probe has failed",
        1491,
        "conviction_without_probe",
        SourcePatch(
            ClusterState,
            "apply_verdict",
            ("table.liveness[slot] == LivenessCode.UNKNOWN", "table.liveness[slot] != LivenessCode.DOWN"),
        ),
    ),
    PlantedBug(
        "local pause: a monitor does not vote right after a local pause",
        383,
        "vote_after_pause",
        SourcePatch(GossipEngine, "_detect_pause", ("if is_late and", "if False and")),
    ),
    PlantedBug(
        "gossiped heartbeats do not end an investigation",
        544,
        "ack_without_reply",
        SourcePatch(
            Monitors,
            "start_round",
            (
                "self._check_watches()",
                """self._check_watches()
    for slot, investigation in list(self.investigations.items()):
        if self._state.table.generated_at[slot] > investigation.probing_since:
            effects += self.handle_reply(slot)""",
            ),
        ),
    ),
    PlantedBug(
        "compact digests: the hash covers the verdicts",
        1134,
        "verdicts_differ",
        SourcePatch(compact, "_hash_states", ("np.concatenate((versions, verdicts))", "versions")),
    ),
    PlantedBug(
        "the shadow round does not replace an admitted member whose heartbeats spread slowly",
        267,
        "live_member_replaced",
        SourcePatch(_ReportedNode, "record_verdict", ("bool(verdict % 2)", "False")),
    ),
    PlantedBug(
        "a tick has sixteen versions, and further updates wait for the next tick",
        0,
        "version_ahead_of_tick",
        SourcePatch(
            LocalEndpoint,
            "next_version",
            ("return last_version + 1 if (last_version + 1) % COUNTERS_PER_TICK else None", "return last_version + 1"),
        ),
    ),
    PlantedBug(
        "nothing is published after the shutdown announcement",
        38,
        "valid_entry_rejected",
        SourcePatch(LocalEndpoint, "_check_not_final", ("if ", "if False and ")),
    ),
)
EARLY_PURGE_PATCH = SourcePatch(
    Maintenance,
    "_purge_batch",
    (
        "watermark_store.read().with_purge(purge_limits, self._config.purge).purge_watermarks",
        "tombstones.compute_time_based_watermarks(self._clock(), self._config.version_at, gc_grace_seconds=3.0)",
    ),
)
#: A node that is missing rows is satisfied with one peer, so it does not wait for the other side of a partition.
IMPATIENT_BOOTSTRAP_PATCH = SourcePatch(
    bootstrap, "is_sync_sufficient", ("return members <= statuses.keys() and", "return len(statuses) > 1 or")
)
STORE_BUGS = (
    PlantedBug(
        "two majorities share a replica",
        0,
        "lost_write",
        SourcePatch(coordinator, "compute_majority", ("total // 2 + 1", "max(1, total // 2)")),
        SourcePatch(coordinator.Placement, "select_read_replicas", ("max(majority, overlap)", "majority")),
    ),
    PlantedBug(
        "a quorum read takes the newest row",
        0,
        "lost_write",
        SourcePatch(coordinator.Coordinator, "_reconcile", ("or (row != current and row.wins_over(current))", "")),
    ),
    PlantedBug(
        "a write gets a higher version than any that a majority holds",
        1,
        "lost_write",
        SourcePatch(
            coordinator.Coordinator, "_write_batch", ("1 + max(newest[mutation.key] for mutation in mutations)", "0")
        ),
    ),
    PlantedBug(
        "a row is stored on a majority before a read returns it",
        1,
        "resurrected_row",
        SourcePatch(coordinator.Coordinator, "_reconcile", ("_split_into_calls(divergent_rows)", "()")),
    ),
    PlantedBug(
        "the minority side of a partition cannot replace a node",
        8481,
        "lost_write",
        SourcePatch(KvStoreConfig, "gossip_config", ("not self.replace_without_majority", "False")),
        IMPATIENT_BOOTSTRAP_PATCH,
        seconds=45,
    ),
    PlantedBug(
        "a tombstone is stored on a majority before a read reports the deletion",
        1682,
        "resurrected_row",
        SourcePatch(
            coordinator.Coordinator,
            "_reconcile",
            (
                "    for rows_to_repair in",
                """    for row in divergent_rows:
        if row.deleted and all(response.get(row.key, row) == row for response in responses):
            del newest[row.key]
    divergent_rows = [row for row in divergent_rows if row.key in newest]
    for rows_to_repair in""",
            ),
        ),
    ),
    PlantedBug(
        "a replacement that reaches no member neither starts a cluster nor serves reads",
        19,
        "lost_write",
        SourcePatch(ShadowRound, "_is_replacement_pending", ("return target", "return False and target")),
        SourcePatch(
            Bootstrap,
            "initialize",
            ("and not is_sole_replica", "and not self._is_new_node"),
            ('f"{generation}-{host_id}"', '"same"'),
        ),
    ),
    PlantedBug(
        "rows are applied by compare-and-set",
        4,
        "stored_row_regressed",
        SourcePatch(
            BaseRowStore,
            "_write_rows",
            ("(version, digest) <= (previous.version, previous.digest)", "digest == previous.digest"),
        ),
    ),
    PlantedBug(
        "a tombstone is purged only after all replicas are repaired", 4, "repair_never_completed", EARLY_PURGE_PATCH
    ),
    PlantedBug(
        "a stale replica is rejected",
        1,
        "stored_row_regressed",
        EARLY_PURGE_PATCH,
        SourcePatch(tombstones, "find_stale_buckets", ("has_old_rows & (", "has_old_rows & False & (")),
    ),
)


OVERLOAD_BUGS = (
    PlantedBug(
        "late timers extend the timeouts, and make a member send less",
        235,
        "healthy_member_convicted",
        SourcePatch(LocalHealth, "record_delay", ("if late_seconds < self._late_threshold_seconds:", "if True:")),
    ),
)
#: No seed is known that detects the removal of three further rules: that a new owner enrolls with two holders, that a
#: repair counts only if ``Ring.change_counts`` has not changed, and that all participants must see the same replicas.
#: Directed tests cover them, in ``test_roster``, ``test_sharded_node`` and ``test_free_tokens``.
SHARDED_BUGS = (
    PlantedBug(
        "a new owner enrolls before it accepts rows",
        3,
        "holder_omitted",
        SourcePatch(
            roster,
            "follow_placement",
            ("transitions[partition] = PartitionState.ENROLLING", "transitions[partition] = PartitionState.FILLING"),
        ),
    ),
    PlantedBug(
        "a new owner inherits the watermarks",
        18,
        "healthy_replica_stale",
        SourcePatch(tombstones.Watermarks, "with_inherited", ("return Watermarks(", "return self or Watermarks(")),
    ),
    PlantedBug(
        "a partition is released only after a full repair",
        1,
        "dropped_too_early",
        SourcePatch(
            Handoff,
            "_repair",
            (
                "    options = ",
                """    draining = {part: counts[part] for part in counts if self._ring.member.partitions[part] == 4}
    await self._release(draining, dict.fromkeys(draining, set(self._ring.roster.members)))
    options = """,
            ),
        ),
    ),
    PlantedBug(
        "a partition is released only when its owners are complete",
        0,
        "dropped_too_early",
        SourcePatch(roster.Roster, "are_owners_complete", ("states == {PartitionState.COMPLETE}", "True")),
        SourcePatch(roster, "can_release", ("return ", "return True or ")),
    ),
    PlantedBug(
        "a draining partition accepts no writes",
        1,
        "lost_row",
        SourcePatch(ring, "_find_writable", ("_IS_WRITABLE[", "(np.arange(5) >= PartitionState.FILLING)[")),
    ),
    PlantedBug(
        "a partition becomes complete only through a full repair",
        117,
        "incomplete_partition",
        SourcePatch(RepairCoordinator, "_mark_repaired", ("if result.includes_all", "if True or result.includes_all")),
    ),
    PlantedBug(
        "a member that gossip has forgotten keeps its partitions",
        32,
        "member_forgotten",
        SourcePatch(
            RosterExchange,
            "run_round",
            (
                "    peers = [",
                """    host_ids = {view.host_id for view in views}
    forgotten = (vars(self).get("host_ids", set()) - host_ids) & ring.roster.members.keys()
    self.host_ids = host_ids
    await ring.merge(Roster(removed={host_id: ring.roster.members[host_id].generation for host_id in forgotten}))
    peers = [""",
            ),
        ),
    ),
    PlantedBug(
        "the store of a removed member is not accepted again",
        38,
        "removed_member_accepted",
        SourcePatch(roster.Roster, "is_removed", ("member.joined", "member.generation")),
        SourcePatch(roster.Roster, "merge", ("member.joined", "member.generation")),
    ),
    PlantedBug(
        "a node that is behind believes a purge for which a majority was repaired",
        777,
        "handoff_stuck",
        SourcePatch(RepairSession, "_adopt_peer_watermarks", ("self._majority_version", "0")),
    ),
    PlantedBug(
        "a released partition is dropped",
        1,
        "tombstones_remain",
        SourcePatch(BaseRowStore, "drop_range", ("removed_count = 0", "return 0")),
    ),
)
LEADERSHIP_BUGS = (
    PlantedBug(
        "a member does not claim while it knows of a running leader",
        18,
        "no_first_leader",
        SourcePatch(
            Leadership,
            "_decide",
            ("(rival is not None and rival >", "(candidacy.term and rival is not None and rival >"),
        ),
    ),
    PlantedBug(
        "a random step keeps the terms of two sides of a partition apart",
        925,
        "token_shared",
        SourcePatch(Leadership, "_claim", ("self._rng.randint(1, TERM_STEP_MAX)", "1")),
    ),
    PlantedBug(
        "a leader that the store rejects claims again",
        690,
        "no_recovery",
        SourcePatch(Leadership, "_decide", ("elif candidacy.highest_term > candidacy.term:", "elif False:")),
    ),
    PlantedBug(
        "a leader steps down below min_members",
        129,
        "too_few_members",
        SourcePatch(Leadership, "_is_eligible", ("self._min_members == 1 or", "True or")),
    ),
)


@pytest.mark.parametrize("bug", GOSSIP_BUGS, ids=lambda bug: bug.safeguard)
def test_planted_gossip_bug_is_detected(bug: PlantedBug, apply_patch: ApplyPatch) -> None:
    assert_detected(bug, apply_patch)


@pytest.mark.parametrize("bug", STORE_BUGS, ids=lambda bug: bug.safeguard)
def test_planted_store_bug_is_detected(bug: PlantedBug, apply_patch: ApplyPatch) -> None:
    assert_detected(bug, apply_patch, store=True)


@pytest.mark.parametrize("bug", LEADERSHIP_BUGS, ids=lambda bug: bug.safeguard)
def test_planted_leadership_bug_is_detected(bug: PlantedBug, apply_patch: ApplyPatch) -> None:
    assert_detected(bug, apply_patch, leaders=True)


@pytest.mark.parametrize("bug", OVERLOAD_BUGS, ids=lambda bug: bug.safeguard)
def test_planted_overload_bug_is_detected(bug: PlantedBug, apply_patch: ApplyPatch) -> None:
    assert_detected(bug, apply_patch, overload=True)


@pytest.mark.parametrize("bug", SHARDED_BUGS, ids=lambda bug: bug.safeguard)
def test_planted_handoff_bug_is_detected(bug: PlantedBug, apply_patch: ApplyPatch) -> None:
    assert_detected(bug, apply_patch, sharded=True)


def assert_detected(bug: PlantedBug, apply_patch: ApplyPatch, **mode: Any) -> None:
    """Plant ``bug``, and fail unless a seed violates the expected invariant."""
    for patch in bug.patches:
        apply_patch(patch)
    outcomes: list[str] = []
    seconds = bug.seconds or (30 if "store" in mode else SHARDED_SECONDS if "sharded" in mode else 45)
    for seed in (bug.seed, *FALLBACK_SEEDS):
        violation = run_seed(Options(seed=seed, seconds=seconds, **mode)).violation
        if violation is not None and violation.invariant == bug.invariant:
            return
        outcomes.append(str(violation))
    pytest.fail(f"no seed violated {bug.invariant}; got {outcomes}")


def test_member_that_restarts_with_longer_interval_is_not_convicted(apply_patch: ApplyPatch) -> None:
    """A member that restarts with a longer gossip interval is not convicted based on its old heartbeat intervals.

    This safeguard needs its own test, because all nodes in a simulation run use the same interval.
    """

    async def count_down_samples() -> int:
        async with MemoryCluster(interval_seconds=0.1, failure_detection="heartbeats") as cluster:
            observer, member = [await cluster.start_node() for _ in range(2)]
            await asyncio.sleep(10.0)
            await cluster.kill(member)
            member = await cluster.restart(member, interval_seconds=2.0)
            await cluster.converged()
            down_count = 0
            for _ in range(200):
                await asyncio.sleep(0.1)
                down_count += not observer.is_alive(member.endpoint)
            return down_count

    assert run(count_down_samples()) == 0
    apply_patch(SourcePatch(ClusterState, "_install", ("self.detector.windows.reset(_as_slots(slot))", "pass")))
    assert run(count_down_samples()) > 0


def test_store_that_lost_its_rows_rejects_reads(apply_patch: ApplyPatch) -> None:
    """A node that lost its rows rejects reads until it recovers them. Random runs rarely hit this short window."""
    read_results: list[object] = []

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        await nodes.stop(3)
        await nodes.put(1, b"city", b"Paris")
        await nodes.machines[2].crash()
        nodes.machines[2].lose_rows()
        await nodes.start(3)
        await nodes.wait_until_alive(1, 3)  # so that node 3 receives the shutdown announcement of node 1
        await nodes.stop(1)
        await nodes.start(2)
        await nodes.wait_until_alive(2, 3)
        read_results.append(await nodes.get(3, b"city"))

    run_scenario(scenario)
    apply_patch(SourcePatch(Bootstrap, "check_readable", ("if self.reason:", "if False:")))
    run_scenario(scenario)
    assert isinstance(read_results[0], str), "with the safeguard, the read should fail"
    assert read_results[1] is None, "without the safeguard, the acknowledged write should be lost"


def test_quorum_reads_are_monotonic(apply_patch: ApplyPatch) -> None:
    """Once a read has returned a write that reached only one replica, every later read returns it too."""
    read_results: list[list[object]] = []

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        nodes[1].store.apply([Row(b"city", version_at(nodes.machines[1].wall_clock()), b"Paris")])
        read_results.append([await nodes.get(number, b"city") for number in (1, 2)])

    run_scenario(scenario)
    apply_patch(SourcePatch(coordinator.Coordinator, "_reconcile", ("_split_into_calls(divergent_rows)", "()")))
    run_scenario(scenario)
    assert read_results == [[b"Paris", b"Paris"], [b"Paris", None]]


def test_only_one_side_of_partition_has_majority(apply_patch: ApplyPatch) -> None:
    """Only the majority side accepts writes, even if the minority tries to replace a node on the other side."""
    apply_patch(IMPATIENT_BOOTSTRAP_PATCH)
    writable_nodes: list[list[int]] = []

    async def scenario(nodes: SimulatedNodes) -> None:
        await nodes.start(1, 2, 3)
        live_host_id = nodes[2].gossiper.host_id
        nodes.cut_off([1, 4], [2, 3])
        while len(nodes[1].membership.placement().alive) > 1:
            await asyncio.sleep(1.0)
        await nodes.get_start_error(4, replace=live_host_id)
        await asyncio.sleep(60.0)
        writable_nodes.append([])
        for number in (1, 3):
            with suppress(KvStoreError):
                await nodes.put(number, b"city", b"Paris")
                writable_nodes[-1].append(number)

    run_scenario(scenario)
    apply_patch(SourcePatch(KvStoreConfig, "gossip_config", ("not self.replace_without_majority", "False")))
    run_scenario(scenario)
    assert writable_nodes == [[3], [1, 3]]
