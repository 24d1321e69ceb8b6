"""Tests the rules of the temporary copy of an application's store, without a cluster."""

from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from antientropy import Row, StoreError
from antientropy.core.copies import MergeCounts
from antientropy.core.rows import RowBatch
from antientropy.core.skipped_rows import SkippedRows
from antientropy.limits import CHUNK_BYTES_MAX
from antientropy.scanned import store as scanned
from antientropy.scanned.application import ApplicationStore, StoreAdapter, encode_row


class Table:
    """An application's store that rejects the value "invalid", and its copy."""

    def __init__(self) -> None:
        self.rows: dict[str, tuple[int, str]] = {}
        self.calls: list[list[str]] = []
        self.skipped = SkippedRows()
        self.application = StoreAdapter("rows", ApplicationStore(self._scan, self._merge))
        self.copy = scanned.ScannedStore(self.application, lambda _: None)

    def _scan(self) -> list[tuple[str, int, str]]:
        return [(key, *row) for key, row in self.rows.items()]

    def _merge(self, rows: list[tuple[str, int, str]]) -> None:
        self.calls.append([key for key, _, _ in rows])
        if any(value == "invalid" for _, _, value in rows):
            raise ValueError("simulated constraint")
        self.rows |= {key: (version, value) for key, version, value in rows}

    async def rescan(self) -> None:
        self.copy.replace_copy(await self.copy.copy_rows(lambda _: None))

    async def receive(self, keys: str, version: int = 5, value: str = "merged") -> int:
        """Merge one row for each character of `keys`, as a repair does."""
        rows = RowBatch.from_winners(Row(*encode_row((key, version, value))) for key in keys)
        return await self.copy.merge(rows, self.skipped)

    async def check(self) -> None:
        await self.copy.check_merged_rows(lambda _: None, needs_all=False)


@pytest.fixture
async def table(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Table]:
    # Mutation testing attributes a thread's lines to the test that started it, so each test needs its own thread.
    with ThreadPoolExecutor(1) as threads:
        monkeypatch.setattr("antientropy.stores.threads.application_threads", threads)
        table = Table()
        await table.rescan()
        yield table
        table.copy.replace_copy(None)


async def test_deleted_copy_has_no_size_and_cannot_be_read(table: Table) -> None:
    await table.receive("abc")
    assert table.copy.row_count == 3
    table.copy.replace_copy(None)
    assert (table.copy.row_count, table.copy.stored_bytes) == (0, 0)
    with pytest.raises(StoreError, match="scanned"):
        table.copy.read()


@pytest.mark.parametrize(
    ("version", "value", "merged_count", "conflict_count"),
    [(4, "other", 0, 0), (5, "merged", 0, 0), (5, "other", 0, 1), (6, "other", 1, 0)],
)
async def test_only_newer_rows_are_merged_and_conflicts_are_skipped(
    table: Table, version: int, value: str, merged_count: int, conflict_count: int
) -> None:
    await table.receive("a")
    assert (await table.receive("a", version, value), len(table.skipped.tokens)) == (merged_count, conflict_count)


# --- the check of merged rows ---


@pytest.mark.parametrize("version", [5, 2**62, 2**64 - 2])
async def test_check_counts_outdated_and_absent_rows_among_the_merged_ones(table: Table, version: int) -> None:
    await table.receive("ab", version)
    await table.receive("cde", version)
    table.rows |= {"a": (version - 1, "merged"), "b": (version, "damaged"), "c": (version + 1, "later")}
    table.rows["unrelated"] = (1, "old")
    del table.rows["d"]
    with pytest.raises(StoreError, match=r"^2 .* older"):
        await table.check()
    assert table.copy.counts == MergeCounts(outdated=1, may_have_dropped=True)


async def test_check_passes_if_later_writes_have_replaced_all_merged_rows(table: Table) -> None:
    await table.receive("ab")
    table.rows = dict.fromkeys("ab", (6, "later"))
    await table.check()
    assert table.copy.counts == MergeCounts()


async def test_one_absent_row_fails_only_a_check_that_needs_all(table: Table) -> None:
    await table.receive("ab")
    del table.rows["a"]
    with pytest.raises(StoreError, match="lacks 1 "):
        await table.copy.check_merged_rows(lambda _: None, needs_all=True)
    await table.check()


async def test_later_writes_to_other_keys_do_not_hide_a_missing_commit(table: Table) -> None:
    await table.receive("ab")
    table.rows = dict.fromkeys("xy", (6, "later"))
    with pytest.raises(StoreError, match="commit"):
        await table.check()


async def test_new_copy_keeps_merged_rows_unchecked_until_their_loss_is_reported(table: Table) -> None:
    await table.receive("a")
    table.rows.clear()
    await table.rescan()
    with pytest.raises(StoreError, match="commit"):
        await table.check()
    await table.rescan()
    await table.check()


# --- calls of merge ---


@pytest.mark.parametrize(("share", "expected"), [(2, "a b c d e"), (3, "ab cd e"), (100, "abcde")])
async def test_calls_are_sorted_by_key_and_bounded_in_size(table: Table, share: int, expected: str) -> None:
    await table.receive("abcde", value="x" * (CHUNK_BYTES_MAX // share))
    assert table.calls == [list(keys) for keys in expected.split()]


async def test_all_rejected_rows_are_counted_and_the_first_few_of_each_scan_are_logged(
    table: Table, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(scanned, "ROWS_LOGGED_MAX", 3)
    for _ in range(2):
        assert await table.receive("abcde", value="invalid") == 0
        assert (table.copy.counts.rejected, table.copy.row_count) == (5, 0)
        await table.rescan()
    records = [record for record in caplog.records if record.name == scanned.__name__]
    assert [bool(record.exc_info) for record in records] == [True, False, False] * 2


async def test_outage_adds_to_the_rejected_rows_and_logs_the_traceback(
    table: Table, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await table.receive("ab", value="invalid")
    caplog.clear()
    monkeypatch.setattr(scanned, "MERGE_FAILING_SECONDS_MAX", 0)
    with pytest.raises(StoreError, match="failing"):
        await table.receive("c", value="invalid")
    assert table.copy.counts.rejected == 3
    assert "ValueError: simulated constraint" in caplog.text


async def test_row_that_arrives_after_a_stop_adds_to_the_rejected_rows(table: Table) -> None:
    await table.receive("ab", value="invalid")
    await table.application.stop(0)
    with pytest.raises(StoreError, match="stopping"):
        await table.receive("c")
    assert (table.copy.counts.rejected, table.rows) == (3, {})


# --- writes that prove a copy ---


def list_tokens(keys: str) -> list[int]:
    return sorted(Row(*encode_row((key, 1, ""))).token for key in keys)


@pytest.mark.parametrize(("writes_all", "expected"), [(False, "abc"), (True, "abcd")])
async def test_rows_that_only_the_scan_has_shown_are_merged_again(
    table: Table, writes_all: bool, expected: str
) -> None:
    table.rows = dict.fromkeys("cbax", (1, "scanned"))
    await table.rescan()
    await table.receive("d")
    await table.copy.merge_again(list_tokens("abcd"), writes_all=writes_all)
    assert table.calls == [["d"], list(expected)]


async def test_row_that_cannot_be_merged_again_is_an_error(table: Table) -> None:
    table.rows = {"a": (1, "invalid")}
    await table.rescan()
    with pytest.raises(StoreError, match="constraint"):
        await table.copy.merge_again(list_tokens("a"), writes_all=False)


@pytest.mark.parametrize("is_tombstone", [False, True])
async def test_row_that_is_absent_after_two_repairs_fails_the_check_unless_it_is_a_tombstone(
    table: Table, is_tombstone: bool
) -> None:
    for version in 1, 2:
        await table.rescan()
        await table.receive("a", version)
        row = Row(*encode_row(("b", 1, None if is_tombstone else "v")), deleted=is_tombstone)
        await table.copy.merge(RowBatch.from_winners([row]), table.skipped)
        del table.rows["b"]
        with nullcontext() if is_tombstone or version == 1 else pytest.raises(StoreError, match="lacks"):
            await table.check()
