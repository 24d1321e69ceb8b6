"""Tests the limits of the outbox, which a cluster reaches only after minutes or with megabytes of rows."""

import tracemalloc

import pytest

from antientropy.replicator.core.outbox import HINT_SECONDS_MAX, Entry, Outbox, Receipt

ROW = b"key", 1, b"value"
ROW_BYTES = Entry(ROW).size_bytes


def fill_outbox(row_count: int, receipt: Receipt | None = None) -> tuple[Outbox, list[Entry]]:
    """Return an outbox with a limit of three rows, and the entries that were added for the store "b" at time 0."""
    outbox, entries = Outbox(3 * ROW_BYTES), [Entry(ROW, receipt) for _ in range(row_count)]
    outbox.open_queue("b", [], 0.0)
    outbox.add(entries, 0.0)
    return outbox, entries


@pytest.mark.parametrize(
    ("is_replying", "age_seconds", "kept_count"),
    [(False, HINT_SECONDS_MAX, 3), (False, HINT_SECONDS_MAX + 1, 0), (True, HINT_SECONDS_MAX + 1, 6)],
)
def test_store_that_replies_keeps_twice_the_rows_at_any_age(
    is_replying: bool, age_seconds: float, kept_count: int
) -> None:
    outbox, entries = fill_outbox(10)
    dropped_count = outbox.trim("b", age_seconds, is_replying=is_replying)
    assert dropped_count == 10 - kept_count
    assert list(outbox.queues["b"]) == entries[dropped_count:]


def test_new_store_gets_no_more_recent_rows_than_the_limit() -> None:
    outbox, entries = fill_outbox(10)
    outbox.open_queue("new", [], 0.0)
    assert list(outbox.queues["new"]) == entries[-3:]


@pytest.mark.parametrize("row_count", [0, 10])
def test_offset_counts_the_bytes_of_all_rows_that_were_added(row_count: int) -> None:
    assert fill_outbox(row_count)[0].offset == row_count * ROW_BYTES


def test_memory_is_bounded_if_no_store_ever_appears() -> None:
    outbox = Outbox(100_000)
    tracemalloc.start()
    try:
        for version in range(1000):
            outbox.add([Entry((b"key", version, bytes(10_000)))], 0.0)
        size_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size_bytes < 1_000_000


@pytest.mark.parametrize("call_seconds", [0.0, HINT_SECONDS_MAX + 1], ids=["some", "all"])
def test_rows_that_were_dropped_during_their_call_still_count_as_merged(call_seconds: float) -> None:
    receipt = Receipt(5)
    outbox, entries = fill_outbox(5, receipt)
    outbox.trim("b", call_seconds, is_replying=False)
    outbox.remove("b", entries, is_merged=True)
    assert (len(outbox.queues["b"]), len(receipt.stores)) == (0, 1)
