"""Tests of the batches, the retries and the fingerprint of an import, with a scripted node."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

import pytest

from antientropy.core.hashing import row_digest
from antientropy.limits import KEY_BYTES_MAX
from antientropy.sharding import imports
from antientropy.sharding.errors import Reason, RequestError
from antientropy.sharding.imports import import_rows

ROWS = {b"k%d" % number: b"v%d" % number for number in range(5)}


class Node:
    """Accepts every batch, after it has failed with each of ``reasons``."""

    def __init__(self) -> None:
        self.batches: list[dict[bytes, bytes]] = []
        self.fingerprints: list[int] = []
        self.reasons: list[Reason] = []

    async def has_imported(self, fingerprint: int) -> bool:
        return fingerprint in self.fingerprints

    async def record_import(self, fingerprint: int) -> None:
        self.fingerprints.append(fingerprint)

    async def insert(self, batch: Mapping[bytes, bytes]) -> int:
        if self.reasons:
            raise RequestError("failed", self.reasons.pop())
        self.batches.append(dict(batch))
        return len(batch)


@pytest.fixture
def node() -> Any:
    return Node()


async def test_same_rows_are_imported_once_in_any_order_and_other_rows_again(node: Any) -> None:
    assert await import_rows(node, ROWS.items) == len(ROWS)
    assert await import_rows(node, lambda: reversed(ROWS.items())) == 0
    assert node.batches == [ROWS]
    assert await import_rows(node, (ROWS | {b"k0": b"other"}).items) == len(ROWS)


async def test_fingerprint_is_the_sum_of_the_digests_at_version_zero(node: Any) -> None:
    """Rosters store it, so another formula would repeat the finished imports."""
    await import_rows(node, ROWS.items)
    low_halves = (int.from_bytes(row_digest(key, 0, False, value)[8:]) for key, value in ROWS.items())
    assert node.fingerprints == [sum(low_halves) % 2**64]


async def test_rows_without_a_value_are_omitted(node: Any) -> None:
    assert await import_rows(node, lambda: [(b"gone", None)]) == 0
    assert node.fingerprints == []
    await import_rows(node, lambda: [(b"gone", None), *ROWS.items()])
    assert node.batches == [ROWS]


@pytest.mark.parametrize(
    ("limit", "value", "counts"),
    [("KEYS_PER_REQUEST_MAX", 2, [2, 2, 1]), ("REQUEST_BYTES_MAX", 8, [2, 2, 1]), ("REQUEST_BYTES_MAX", 7, [1] * 5)],
)
async def test_batches_are_as_large_as_a_request_allows(
    node: Any, limit: str, value: int, counts: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(imports, limit, value)
    assert await import_rows(node, ROWS.items) == len(ROWS)
    assert [*map(len, node.batches)] == counts
    assert [row for batch in node.batches for row in batch.items()] == [*ROWS.items()]


async def test_only_a_batch_that_is_too_old_is_repeated_and_only_up_to_the_limit(node: Any) -> None:
    for reasons in [Reason.INVALID_REQUEST], [Reason.TOO_OLD] * imports._ATTEMPTS_MAX:
        node.reasons = reasons.copy()
        with pytest.raises(RequestError) as raised:
            await import_rows(node, ROWS.items)
        assert (raised.value.reason, node.reasons, node.fingerprints) == (reasons[0], [], [])
    node.reasons = [Reason.TOO_OLD] * (imports._ATTEMPTS_MAX - 1)
    assert await import_rows(node, ROWS.items) == len(ROWS)


@pytest.mark.parametrize(("problem", "word"), [("long key", "key"), ("used cursor", "second")])
async def test_invalid_scan_is_an_invalid_request(node: Any, problem: str, word: str) -> None:
    cursor = iter([*ROWS.items(), (b"k" * (KEY_BYTES_MAX + 1), b"")] if problem == "long key" else ROWS.items())
    with pytest.raises(RequestError, match=word) as raised:
        await import_rows(node, lambda: cursor)
    assert (raised.value.reason, node.batches, node.fingerprints) == (Reason.INVALID_REQUEST, [], [])


async def test_async_scan_may_return_or_yield_its_rows(node: Any) -> None:
    async def fetch() -> Any:
        return ROWS.items()

    async def stream() -> AsyncIterator[Any]:
        for row in ROWS.items():
            yield row

    for scan in fetch, stream, lambda: fetch():  # noqa: PLW0108 - a plain function that returns an awaitable
        node.fingerprints.clear()
        assert await import_rows(node, scan) == len(ROWS)


async def test_cursor_stays_in_the_worker_thread_that_opened_it(node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(imports, "_PAGE_ROWS", 2)

    def read(opener: threading.Thread) -> Iterator[Any]:
        for row in ROWS.items():
            assert threading.current_thread() is opener is not threading.main_thread()
            yield row

    assert await import_rows(node, lambda: read(threading.current_thread())) == len(ROWS)
