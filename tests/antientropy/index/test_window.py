"""Tests when the rows that a transfer has collected are stored."""

import asyncio
from collections.abc import Iterable

import pytest

from antientropy import Row
from antientropy.core.rows import RowBatch
from antientropy.index import window
from gossiper.testing import run

ROWS = RowBatch.from_winners(Row(b"%02d" % number, 1, bytes(8)) for number in range(100))
CHUNKS = [ROWS.take(slice(start, start + 10)) for start in range(0, 100, 10)]


def list_window_sizes(
    chunks: Iterable[RowBatch] = CHUNKS,
    *,
    is_scanned: bool = True,
    are_new: bool = True,
    row_seconds: float = 0,
    pause_seconds: float = 0,
) -> list[int]:
    sizes = []

    async def apply(rows: RowBatch) -> int:
        sizes.append(len(rows))
        await asyncio.sleep(row_seconds * len(rows))
        return len(rows) if are_new else 0

    async def transfer() -> None:
        rows = window.RowWindow(apply, window.WINDOW_ROWS if is_scanned else 0)
        for chunk in chunks:
            await asyncio.sleep(pause_seconds)
            await rows.add(chunk)
        await rows.flush()

    run(transfer())
    return sizes


def test_only_an_application_store_gets_chunks_together() -> None:
    assert (list_window_sizes(), list_window_sizes(is_scanned=False)) == ([10, 90], [10] * 10)


@pytest.mark.parametrize(("limit", "value"), [("WINDOW_ROWS", 40), ("WINDOW_BYTES", 400), ("WINDOW_SECONDS", 0.35)])
def test_window_ends_at_each_limit(limit: str, value: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(window, limit, value)
    assert list_window_sizes(pause_seconds=0.1) == [10, 40, 40, 10]


def test_window_follows_the_rate_at_which_rows_change_the_store() -> None:
    assert list_window_sizes(row_seconds=0.2) == [10, 30, 30, 30]
    assert list_window_sizes(are_new=False) == [10] * 10


def test_repeated_chunk_starts_a_new_window() -> None:
    assert list_window_sizes(CHUNKS[:3] + CHUNKS[2:]) == [10, 20, 80]
