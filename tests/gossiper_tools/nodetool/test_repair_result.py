"""Tests that the exit status, the headline and the JSON output of ``nodetool repair`` agree about its result."""

import re
from dataclasses import replace
from typing import Any

import pytest
from commands import CommandResult, run_nodetool
from fake_repair import COMPLETED, LOCAL, REPLICAS, FakeRepairService, make_statistics, serve_repair_admin

from antientropy import RepairState, RepairUpdate, TokenRange

Capture = pytest.CaptureFixture[str]


def make_result(*, pairs: int = 2, rows_differing: int = 0, **changes: Any) -> RepairUpdate:
    statistics = make_statistics(rows_differing=rows_differing, pairs_compared=pairs, pairs_equal=pairs)
    update = replace(COMPLETED, statistics=statistics, compared_endpoints=REPLICAS, selected_ratio=1.0)
    return replace(update, **changes)


STRAY = make_result(stray_rows={"127.0.0.10:7000": 1200, "127.0.0.2:7000": 3})
ALONE = make_result(pairs=0, compared_endpoints=(LOCAL,))
NO_TOKEN = replace(ALONE, selected_ratio=0.0)
#: The last update and the options of a check, followed by its exit status and the value of ``differences_found``.
CHECKS: dict[str, tuple[RepairUpdate, str, int, bool | None]] = {
    "equal": (make_result(), "", 0, False),
    "one copy of each row": (make_result(pairs=0), "", 0, False),
    "different": (make_result(rows_differing=1), "", 3, True),
    "stray rows": (STRAY, "", 3, True),
    "stray rows and no pair": (replace(ALONE, stray_rows={LOCAL: 1}), "", 3, True),
    "only replica": (ALONE, "", 4, None),
    "only replica with -pr": (ALONE, "-pr", 4, None),
    "no primary range": (NO_TOKEN, "-pr", 0, None),
    "no token without -pr": (NO_TOKEN, "", 4, None),
    "several nodes and no token": (make_result(pairs=0, selected_ratio=0.0), "", 4, None),
    "unknown share with -pr": (replace(ALONE, selected_ratio=None), "-pr", 4, None),
    "skipped tokens": (make_result(unheld_ranges=(TokenRange(0, 9),)), "", 4, None),
    "partial": (make_result(state=RepairState.PARTIAL, message="one is down"), "", 4, None),
    "partial and different": (replace(STRAY, state=RepairState.PARTIAL, message="one is down"), "", 4, True),
    "failed": (make_result(state=RepairState.FAILED, message="all are down"), "", 1, None),
}


async def run_repair(
    capsys: Capture, update: RepairUpdate, options: str = "", keyspaces: tuple[str, ...] = ("kv",)
) -> tuple[CommandResult, CommandResult]:
    """Return the results of the command with text output and with JSON output."""
    async with serve_repair_admin(FakeRepairService(updates=[update], keyspaces=keyspaces)) as port:
        text = await run_nodetool(capsys, "repair", *options.split(), port=port)
        return text, await run_nodetool(capsys, "repair", *options.split(), "--output=json", port=port)


@pytest.mark.parametrize("keyspaces", [("kv",), ("a", "b")])
@pytest.mark.parametrize("case", CHECKS)
async def test_validation_claims_success_only_for_equal_replicas(
    capsys: Capture, case: str, keyspaces: tuple[str, ...]
) -> None:
    update, options, status, differences_found = CHECKS[case]
    text, data = await run_repair(capsys, update, f"--validate {options}", keyspaces)
    is_equal = differences_found is False
    assert (text.status, data.status, bool(text.err)) == (status, status, bool(status))
    assert text.out.count("success") == text.out.count("in sync") == (len(keyspaces) if is_equal else 0)
    for report in data.json.get("keyspaces", [data.json]):
        assert (report["differences_found"], "success" in report["message"]) == (differences_found, is_equal)


@pytest.mark.parametrize("case", CHECKS)
async def test_preview_has_the_status_of_a_validation_on_request(capsys: Capture, case: str) -> None:
    update, options, status, differences_found = CHECKS[case]
    text, data = await run_repair(capsys, update, f"--preview --exit-code {options}")
    assert (text.status, data.json["differences_found"]) == (status, differences_found)
    assert ("in sync" in text.out) is (differences_found is False)


@pytest.mark.parametrize("options", ["-pr", "-pr --preview"])
async def test_node_without_primary_ranges_does_not_claim_success(capsys: Capture, options: str) -> None:
    text, data = await run_repair(capsys, NO_TOKEN, options)
    assert (text.status, "success" in text.out + data.out) == (0, False)


@pytest.mark.parametrize(("options", "status"), [("", 0), ("--pull", 0), ("--preview", 0), ("--validate", 3)])
async def test_stray_and_dropped_rows_are_shown_in_every_mode(capsys: Capture, options: str, status: int) -> None:
    text, data = await run_repair(capsys, replace(STRAY, rows_dropped=4000), options)
    assert (text.status, data.json["stray_rows"]) == (status, STRAY.stray_rows)
    assert re.search(r"dropped +: 4,000\n", text.out)
    assert re.search(r": 1,203\n +127.0.0.2:7000 +: 3\n +127.0.0.10:7000 +: 1,200\n", text.out)
    assert ("stray" in text.err) is bool(status)
    text, _ = await run_repair(capsys, make_result(), options)
    assert not re.search(r"(?i)stray|dropped", text.out)
