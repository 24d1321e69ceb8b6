"""Model-based tests that no deleted row is resurrected and no live row is lost.

:mod:`deletes_model` runs random histories of writes, deletes, late deliveries, interrupted sessions, partial repairs,
interrupted purges, crashes, restored backups, wiped disks and changes to the replica set. After every step, no disk may
contain a row that was deleted on it. At the end, all writes are delivered and the replicas are repaired, and each key
must have its latest write.

Planted bugs show that the model can detect violations. Random histories find the common ones. Each rare one has a
handwritten history, which passes under the correct rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from deletes_model import DeletedRowReturnedError, LiveRowLostError, Model, Replica, RowState, Rules
from hypothesis import given, settings
from hypothesis import strategies as st

from antientropy.core.tombstones import PurgeMode

STEP_CHOICES = st.integers(0, 2**32 - 1)


@settings(deadline=None, max_examples=150)
@given(choices=st.lists(STEP_CHOICES, max_size=120), delay=st.integers(0, 4))
def test_no_deleted_row_returns_and_no_live_row_is_lost(choices: list[int], delay: int) -> None:
    Model(Rules(), delay=delay).run(choices)


@settings(deadline=None, max_examples=60)
@given(choices=st.lists(STEP_CHOICES, max_size=120))
def test_no_deleted_row_returns_and_no_live_row_is_lost_with_time_based_purging(choices: list[int]) -> None:
    Model(Rules(), mode=PurgeMode.TIME).run(choices)


def run_random_histories(rules: Rules, *, seeds: range, mode: PurgeMode = PurgeMode.REPAIR) -> Counter[str]:
    """Run one history per seed, with two or three replicas and one or three keys, and return the event counts."""
    event_counts: Counter[str] = Counter()
    for seed in seeds:
        random = Random(seed)
        model = Model(
            rules, mode=mode, delay=seed % 3, names="ABC" if seed % 4 else "AB", keys="a" if seed % 2 else "abc"
        )
        model.run(random.randrange(2**32) for _ in range(150))
        event_counts += model.counts
    return event_counts


@pytest.mark.parametrize("mode", [PurgeMode.REPAIR, PurgeMode.TIME])
def test_random_histories_are_safe_and_cover_the_important_events(mode: PurgeMode) -> None:
    event_counts = run_random_histories(Rules(), seeds=range(80), mode=mode)
    for event in ("complete", "purged before the end", "late write rejected", "stale replica rejected", "restored"):
        assert event_counts[event] > 10, event_counts


class FenceOnlyUnknownKeysBug(Rules):
    """A planted bug: a late tombstone for a stored row is accepted, and then purged immediately."""

    def accepts(self, replica: Replica, key: str, row: RowState) -> bool:
        return key in replica.rows or super().accepts(replica, key, row)


class MissingFenceBug(Rules):
    """A planted bug: late writes are accepted even though their tombstone may have been purged."""

    def accepts(self, replica: Replica, key: str, row: RowState) -> bool:
        return True


class MissingStaleCheckBug(Rules):
    """A planted bug: replicas that missed repairs, such as restored backups, are not rejected."""

    rejects_stale_replicas = False


class LatePushBug(Rules):
    """A planted bug: a push is applied even if its session has ended."""

    pushes_need_their_session = False


@pytest.mark.parametrize(
    ("bug", "first_seed"),
    [(FenceOnlyUnknownKeysBug, 74), (MissingFenceBug, 74), (MissingStaleCheckBug, 268), (LatePushBug, 8)],
)
def test_random_histories_find_planted_bugs(bug: type[Rules], first_seed: int) -> None:
    """Random histories expose each planted bug. The search starts at `first_seed`, which is known to expose it."""
    with pytest.raises((DeletedRowReturnedError, LiveRowLostError)):
        run_random_histories(bug(), seeds=range(first_seed, first_seed + 1_500))


def advance(model: Model, steps: int) -> None:
    for _ in range(steps):
        model.advance()


def repair(model: Model, coordinator: str) -> None:
    """Run a repair session and all its follow-up steps, without purging any tombstones."""
    model.start_session(coordinator, restricted=False)
    while model.session is not None:
        model.advance()
    while model.finished_sessions:
        model.follow_up(0)


def delete_between_snapshot_and_fence(model: Model) -> None:
    model.write("a", False, ("A", "B"))
    model.now += 1
    model.deleted[model.now] = True
    model.start_session("A", restricted=False)
    advance(model, 1)
    model.receive_write("A", "a", (model.now, True))
    while model.session is not None:
        model.advance()
    while model.finished_sessions:
        model.follow_up(0)
    model.purge_one("A")
    repair(model, "B")
    model.check()


def update_coordinator_after_peer_matched(model: Model) -> None:
    model.write("a", False, ("A", "B", "C"))
    model.write("a", True, ("C",))
    model.delayed_writes.clear()
    model.start_session("B", restricted=False)
    advance(model, 8)  # three fences, three snapshots, the plan, and the push of the tombstone to B
    assert model.replicas["B"].rows["a"][1]
    model.abandon()  # before the push to A
    for _ in range(2):
        # All replicas report their repaired watermarks, and then the coordinator abandons the session.
        model.start_session("C", restricted=False)
        advance(model, 7)
        model.abandon()
    assert not model.replicas["A"].rows["a"][1]
    model.purge_one("B")
    model.purge_one("C")
    repair(model, "C")
    model.check()


def crash_during_purge(model: Model) -> None:
    model.write("a", False, ("A", "B"))
    model.back_up("B")
    model.write("a", True, ("A", "B"))
    repair(model, "A")
    model.purge_one("A")
    assert "a" not in model.replicas["A"].rows
    model.crash("A")
    model.start("A")
    model.restore(0, True)
    model.start("B")
    repair(model, "A")
    model.check()


class SnapshotBeforeFenceBug(Rules):
    """A planted bug: the write fence is raised after the snapshot is opened."""

    fence_before_snapshot = False


class EarlyConfirmationBug(Rules):
    """A planted bug: a replica that equals the coordinator counts as repaired, although both may lack rows."""

    confirms_all_at_once = False


class PurgeBeforeWatermarkBug(Rules):
    """A planted bug: tombstones are purged before the purge watermark is recorded."""

    records_before_purge = False


@pytest.mark.parametrize(
    ("bug", "history", "names"),
    [
        (SnapshotBeforeFenceBug, delete_between_snapshot_and_fence, "AB"),
        (EarlyConfirmationBug, update_coordinator_after_peer_matched, "ABC"),
        (PurgeBeforeWatermarkBug, crash_during_purge, "AB"),
    ],
)
def test_handwritten_histories_find_rare_bugs(bug: type[Rules], history: Callable[[Model], None], names: str) -> None:
    model = Model(Rules(), names=names, keys="a")
    history(model)
    model.heal()
    with pytest.raises(DeletedRowReturnedError):
        history(Model(bug(), names=names, keys="a"))
