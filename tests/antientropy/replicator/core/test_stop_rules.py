"""Tests of the decisions about a stop and about catching up, as tables."""

from typing import Any

import pytest

from antientropy.replicator.core.catch_up import FirstCopy, has_only_caught_up
from antientropy.replicator.core.handover import compute_wait_seconds, must_hand_over


@pytest.mark.parametrize(
    ("grace_seconds", "risk", "seconds"),
    [
        (2, {}, 5),
        (2, {"has_miss": True}, 20),
        (2, {"has_pending_pushes": True}, 20),
        (2, {"has_filled_peer": False}, 20),
        (8, {}, 8),
        (8, {"has_miss": True}, 20),
        (60, {}, 60),
        (60, {"has_miss": True}, 60),
    ],
)
def test_wait(grace_seconds: float, risk: dict[str, bool], seconds: float) -> None:
    routine = {"has_miss": False, "has_pending_pushes": False, "has_filled_peer": True}
    assert compute_wait_seconds(grace_seconds, **routine | risk) == seconds


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"was_ready": True},
        {"has_pushed": True},
        {"was_asked": True},
        {"may_have_last_copy": True},
        {"has_filled_peer": False},
    ],
)
def test_only_an_unused_store_beside_a_filled_one_hands_nothing_over(change: dict[str, bool]) -> None:
    unused = dict.fromkeys(["was_ready", "has_pushed", "was_asked", "may_have_last_copy"], False)
    unused["has_filled_peer"] = True
    assert must_hand_over(**unused | change) == bool(change)


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"is_source_filled": False},
        {"has_completed": False},
        {"differing_count": 50},
        {"differing_count": 0, "row_count": 0},
        {"do_all_push": False},
        {"were_stores_in_sync": False},
    ],
)
def test_catching_up_needs_every_condition(change: dict[str, Any]) -> None:
    copy = FirstCopy(
        is_source_filled=True,
        has_completed=True,
        differing_count=49,
        row_count=100,
        do_all_push=True,
        were_stores_in_sync=True,
    )
    assert has_only_caught_up(copy._replace(**change)) == (not change)
