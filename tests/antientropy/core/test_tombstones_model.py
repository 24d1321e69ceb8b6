"""Model-based tests that no deleted row is resurrected and no live row is lost.

:mod:`deletes_model` runs random histories of writes, deletes, late deliveries, interrupted sessions, partial repairs,
concurrent sessions and bulk copies, interrupted purges, crashes, restored backups, wiped disks and changes to the
replica set. After every step, no disk may contain a row that was deleted on it, and no healthy replica may be stale. At
the end, all writes are delivered and the replicas are repaired, and each key must have its latest write.

Planted bugs show that the model can detect violations. Random histories find the common ones. Each rare one has a
handwritten history, which passes under the correct rules.
"""

from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from deletes_model import (
    RANGES,
    DeletedRowReturnedError,
    HealthyReplicaRejectedError,
    LiveRowLostError,
    Model,
    Replica,
    RowState,
    Rules,
)
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st

STEP_CHOICES = st.integers(0, 2**32 - 1)


@pytest.mark.slow
@settings(deadline=None, max_examples=scale_for_soak(50))
@given(choices=st.lists(STEP_CHOICES, max_size=120), delay=st.integers(0, 4))
def test_no_deleted_row_returns_and_no_live_row_is_lost(choices: list[int], delay: int) -> None:
    Model(Rules(), delay=delay).run(choices)


def run_random_histories(rules: Rules, *, seeds: range) -> Counter[str]:
    """Run one history per seed, with two or three replicas and one or three keys, and return the event counts."""
    event_counts: Counter[str] = Counter()
    for seed in seeds:
        random = Random(seed)
        model = Model(rules, delay=seed % 3, names="ABC" if seed % 4 else "AB", keys="a" if seed % 2 else "abc")
        model.run(random.randrange(2**32) for _ in range(150))
        event_counts += model.counts
    return event_counts


@pytest.mark.slow
def test_random_histories_are_safe_and_cover_the_important_events() -> None:
    event_counts = run_random_histories(Rules(), seeds=range(80))
    for event in (
        "complete",
        "concurrent",
        "confirmed without a session",
        "purged before the end",
        "late write rejected",
        "stale replica rejected",
        "restored",
    ):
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
    [(FenceOnlyUnknownKeysBug, 130), (MissingFenceBug, 1), (MissingStaleCheckBug, 177), (LatePushBug, 38)],
)
def test_random_histories_find_planted_bugs(bug: type[Rules], first_seed: int) -> None:
    """Random histories expose each planted bug. The search starts at `first_seed`, which is known to expose it."""
    with pytest.raises((DeletedRowReturnedError, LiveRowLostError)):
        run_random_histories(bug(), seeds=range(first_seed, first_seed + 1_500))


def advance(model: Model, steps: int) -> None:
    for _ in range(steps):
        model.advance()


def finish(model: Model, *, confirm: bool = True) -> None:
    """Run the rest of the current repair without purging. Unless `confirm` is set, only the coordinator records it."""
    while model.session is not None:
        model.advance()
    while confirm and model.finished_sessions:
        model.follow_up(0)


def repair(model: Model, coordinator: str, *, restricted: bool = False) -> None:
    model.start_session(coordinator, restricted=restricted)
    finish(model)


def restore(model: Model, name: str) -> None:
    model.restore(0, True)
    model.start(name)


def purge_and_restore(model: Model, name: str) -> None:
    """Back up a replica, repair and purge, and restore it. This is safe only if its repaired watermark is true."""
    model.back_up(name)
    repair(model, "A")
    for replica in model.replicas:
        model.purge_one(replica)
    restore(model, name)
    repair(model, "A")
    model.check()


def delete_between_snapshot_and_fence(model: Model) -> None:
    model.write("a", False, ("A", "B"))
    model.now += 1
    model.deleted[model.now] = True
    model.start_session("A", restricted=False)
    advance(model, 1)
    model.receive_write("A", "a", (model.now, True))
    finish(model)
    purge_and_restore(model, "B")


def repair_without_one_replica(model: Model) -> None:
    model.write("a", False, ("A", "B", "C"))
    model.write("a", True, ("A", "B"))
    for _ in range(2):
        repair(model, "A", restricted=True)
    repair(model, "A")


def push_from_an_abandoned_session(model: Model) -> None:
    model.rules.purge_waits_for_sessions = False  # That rule would prevent this history too.
    model.write("a", False, ("A",))
    model.start_session("A", restricted=False)
    while not model.delayed_pushes:
        model.advance()
    model.abandon()
    model.write("a", True, ("A", "B"))
    for _ in range(2):
        repair(model, "A")
    model.purge_one("B")
    model.deliver_push(0)
    model.check()


def copy(model: Model, source: str, target: str) -> None:
    model.start_copy(source, target)
    finish(model)


def wipe(model: Model, name: str) -> None:
    model.reset_store(name)
    model.start(name)


def purge_a_row_of_a_backup(model: Model) -> None:
    """Leave a backup of C with a row whose tombstone all replicas have purged."""
    model.write("a", False, ("A", "B", "C"))
    model.back_up("C")
    model.write("a", True, ("A", "B", "C"))
    for _ in range(2):
        model.run_full_repair("A")


def fill_from_a_stale_replica(model: Model) -> None:
    purge_a_row_of_a_backup(model)
    restore(model, "C")
    wipe(model, "B")
    copy(model, "C", "B")
    copy(model, "B", "A")
    model.check()


def meet_a_stale_replica_after_a_partial_fill(model: Model) -> None:
    purge_a_row_of_a_backup(model)
    restore(model, "C")
    wipe(model, "B")
    copy(model, "A", "B")
    model.replicas["B"].highest_versions = dict(model.replicas["A"].highest_versions)  # It now stands for A.
    model.crash("B")
    model.start("B")
    copy(model, "C", "B")
    model.check()


def fill_from_a_stale_replica_before_the_confirmation(model: Model) -> None:
    purge_a_row_of_a_backup(model)
    wipe(model, "B")
    model.start_session("A", restricted=False)
    finish(model, confirm=False)
    restore(model, "C")
    model.start_copy("C", "B")
    finish(model)
    copy(model, "B", "A")
    model.check()


def confirm_during_a_copy(model: Model) -> None:
    model.write("a", False, ("A", "B", "C"))
    model.back_up("C")
    model.write("a", True, ("A", "B", "C"))
    repair(model, "A")
    model.start_session("A", restricted=False)
    finish(model, confirm=False)
    restore(model, "C")
    model.start_copy("C", "B")
    advance(model, 3)  # Both sides have admitted each other.
    while model.finished_sessions:
        model.follow_up(0)
    model.purge_one("B")
    finish(model)
    model.check()


def repair_half_of_a_partition(model: Model) -> None:
    model.write("b", False, ("A", "B"))
    model.write("b", True, ("A",))
    for _ in range(2):
        model.start_session("A", False, RANGES[1])
        finish(model)
    model.purge_one("A")
    repair(model, "A")
    model.check()


def take_over_after_a_purge(model: Model) -> None:
    model.leave("C")
    model.write("a", True, ("A", "B"))
    for _ in range(2):
        model.run_full_repair("A")
    model.join("C")
    repair(model, "A")


def lower_a_watermark_that_has_been_reported(model: Model) -> None:
    model.write("a", True, ("A", "B", "C"))
    model.start_session("A", restricted=False)
    finish(model, confirm=False)
    wipe(model, "B")
    model.start_session("A", restricted=False)
    advance(model, 4)  # A and B have reported their watermarks.
    model.switch()
    model.start_copy("C", "B")
    finish(model)  # B has the old watermark of C, which is then confirmed.
    model.switch()
    finish(model, confirm=False)
    model.finished_sessions.clear()
    repair(model, "A")


def update_coordinator_after_peer_matched(model: Model) -> None:
    model.write("a", False, ("A", "B", "C"))
    model.write("a", True, ("A",))
    model.delayed_writes.clear()
    model.start_session("B", restricted=False)
    while model.session is not None and not model.session.pushes:
        model.advance()
    model.abandon()  # C equals the coordinator, and neither has received the tombstone.
    model.back_up("C")
    for _ in range(2):
        repair(model, "A")
    model.purge_one("A")
    restore(model, "C")
    repair(model, "A")
    model.check()


def restore_before_the_confirmation(model: Model) -> None:
    repair(model, "A")
    model.write("a", False, ("A", "B"))
    model.write("a", True, ("A",))
    model.start_session("A", restricted=False)
    advance(model, 4)  # Both replicas have joined the repair.
    model.back_up("B")
    finish(model, confirm=False)
    restore(model, "B")
    finish(model)
    purge_and_restore(model, "B")


def lose_a_confirmation(model: Model) -> None:
    model.write("a", True, ("A", "B"))
    model.start_session("A", restricted=False)
    finish(model, confirm=False)
    model.finished_sessions.clear()
    model.write("b", False, ("A",))
    repair(model, "A")


def crash_during_purge(model: Model) -> None:
    model.write("a", False, ("A", "B"))
    model.back_up("B")
    model.write("a", True, ("A", "B"))
    for _ in range(2):
        repair(model, "A")
    model.purge_one("A")
    assert "a" not in model.replicas["A"].rows
    model.crash("A")
    model.start("A")
    restore(model, "B")
    repair(model, "A")
    model.check()


@pytest.mark.parametrize(
    ("rule", "history", "names", "violation"),
    [
        ("checks_replica_set", repair_without_one_replica, "ABC", HealthyReplicaRejectedError),
        ("fence_before_snapshot", delete_between_snapshot_and_fence, "AB", DeletedRowReturnedError),
        ("leased_ranges_are_unequal", push_from_an_abandoned_session, "AB", DeletedRowReturnedError),
        ("lowers_unconfirmed_watermark", fill_from_a_stale_replica, "ABC", DeletedRowReturnedError),
        ("adopts_purge_before_rows", meet_a_stale_replica_after_a_partial_fill, "ABC", DeletedRowReturnedError),
        ("renews_empty_partitions", take_over_after_a_purge, "ABC", HealthyReplicaRejectedError),
        ("confirms_whole_partitions", repair_half_of_a_partition, "AB", DeletedRowReturnedError),
        (
            "stale_replica_ignores_confirmation",
            fill_from_a_stale_replica_before_the_confirmation,
            "ABC",
            DeletedRowReturnedError,
        ),
        (
            "purge_needs_confirmed_watermarks",
            lower_a_watermark_that_has_been_reported,
            "ABC",
            HealthyReplicaRejectedError,
        ),
        ("purge_waits_for_sessions", confirm_during_a_copy, "ABC", DeletedRowReturnedError),
        ("confirms_all_at_once", update_coordinator_after_peer_matched, "ABC", DeletedRowReturnedError),
        ("restart_clears_ledger", restore_before_the_confirmation, "AB", DeletedRowReturnedError),
        ("purges_below_earlier_repair", lose_a_confirmation, "AB", HealthyReplicaRejectedError),
        ("records_before_purge", crash_during_purge, "AB", DeletedRowReturnedError),
    ],
)
def test_handwritten_history_fails_only_without_its_rule(
    rule: str, history: Callable[[Model], None], names: str, violation: type[AssertionError]
) -> None:
    rules = Rules()
    model = Model(rules, names=names)
    history(model)
    model.heal()
    setattr(rules, rule, False)
    with pytest.raises(violation):
        history(Model(rules, names=names))
