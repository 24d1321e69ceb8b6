"""Tests the invariants of one copy of a map and of its file. ``make mutate`` runs these, so they must be fast."""

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from antientropy import MapError, limits
from antientropy.core.rows import Row
from antientropy.errors import PeerMessageError
from antientropy.map.file import MapFile
from antientropy.map.table import CHUNK_ROWS, MapTable, encode_entries, encode_key
from antientropy.repair.rpc.codec import encode_tokens


class Copy(MapTable):
    """A table that records its callbacks."""

    def __init__(self, path: Path | None = None, cluster_name: str = "shop") -> None:
        self.has_joined = True
        self.changes: list[tuple[list[str], str]] = []
        self.chunks: list[bytes] = []
        super().__init__(
            None if path is None else MapFile(path, cluster_name),
            lambda: self.has_joined,
            lambda keys, root: self.changes.append((keys, root)),
            self.chunks.extend,
        )

    def set(self, now_seconds: float = 1, /, **entries: Any) -> None:
        self.write(encode_entries(entries), now_seconds)


OpenCopy = Callable[..., Copy]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "data" / "flags.sqlite3"


@pytest.fixture
def open_copy() -> Iterator[OpenCopy]:
    def create(*arguments: Any) -> Copy:
        copy = stack.enter_context(closing(Copy(*arguments)))
        copy.open()
        return copy

    with ExitStack() as stack:
        yield create


def expect_error(reason: str, work: Callable[[], object], keyword: str | None = None) -> None:
    with pytest.raises(MapError, match=keyword) as caught:
        work()
    assert caught.value.reason == reason


def test_older_row_does_not_overwrite_a_newer_one_in_the_file(path: Path) -> None:
    """Another worker can save a row between this worker's read and its save."""
    writes = [(255, b"old"), (256, b"new"), (256, b"tie"), (256, b""), (257, b"")]
    with closing(MapFile(path, "shop")) as file, closing(MapFile(path, "shop")) as other:
        file.open(may_create=True)
        other.open(may_create=False)
        for number, pair in enumerate(permutations(writes, 2)):
            first, second = (Row(b"/%d" % number, version, value, deleted=not value) for version, value in pair)
            other.save([first])
            file.save([second])
            assert file.read_new_rows() == [second if second.wins_over(first) else first]
            other.save([first, second])
            assert file.read_new_rows() == []


def test_deleted_file_is_rebuilt_by_the_next_write(
    open_copy: OpenCopy, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("antientropy.stores.base.ROWS_PER_READ_MAX", 1)  # A large map has several pages.
    first, second = open_copy(path), open_copy(path)
    first.set(kept=1, deleted=1)
    first.write({encode_key("deleted"): b""}, 1)
    for number in range(3):
        second.set(only_second=number)
    shutil.rmtree(path.parent)
    first.set(new=1)
    assert open_copy(path).root == first.root
    second.sync_file(may_create=True)
    assert open_copy(path).values == second.values == {"kept": 1, "only_second": 2, "new": 1}


def test_only_a_joined_member_or_a_finished_copy_creates_the_file(open_copy: OpenCopy, path: Path) -> None:
    source, copy, in_memory = open_copy(), open_copy(path), open_copy()
    source.set(key=1)
    copy.has_joined = in_memory.has_joined = False
    copy.receive(source.chunks)
    copy.sync_file(may_create=False)
    expect_error("not_joined", lambda: copy.set(key=2))
    expect_error("not_joined", lambda: in_memory.set(key=2))
    assert list(path.parent.iterdir()) == []
    copy.sync_file(may_create=True)
    copy.set(other=2)
    assert open_copy(path).values == {"key": 1, "other": 2}
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data.replace(b"intact", b"broken"), id="value"),
        pytest.param(lambda data: b"/kez".join(data.rsplit(b"/key", 1)), id="index"),
        pytest.param(lambda data: b"x" * len(data), id="header"),
        pytest.param(lambda data: b"", id="empty"),
    ],
)
def test_damage_is_detected(open_copy: OpenCopy, path: Path, damage: Callable[[bytes], bytes]) -> None:
    open_copy(path).set(key="intact")
    path.write_bytes(damage(path.read_bytes()))
    expect_error("storage", lambda: open_copy(path), "is damaged")


def test_foreign_or_unusable_path_is_rejected(open_copy: OpenCopy, path: Path) -> None:
    open_copy(path).set(key=1)
    expect_error("storage", lambda: open_copy(path, "other"), "cluster")
    expect_error("storage", lambda: open_copy(path / "below"), "cannot")


def test_write_that_cannot_be_saved_has_not_happened(open_copy: OpenCopy, path: Path) -> None:
    copy = open_copy(path)
    copy.sync_file(may_create=True)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(
            "CREATE TRIGGER fail_at_the_second_row BEFORE INSERT ON entries "
            "BEGIN SELECT RAISE(ABORT, 'full') FROM entries; END"
        )
    expect_error("storage", lambda: copy.set(first=1, second=1))
    assert open_copy(path).values == {}
    assert (copy.values, copy.chunks, copy.changes, copy.root, copy.weight) == ({}, [], [], "", 0)


def test_copies_agree_whatever_the_order_of_the_rows(open_copy: OpenCopy) -> None:
    source = open_copy()
    source.set(5, kept=1, deleted=1)
    source.set(1, kept=2)
    source.write({encode_key("deleted"): b"", encode_key("unknown"): b""}, -1)
    assert [sorted(keys) for keys, _ in source.changes] == [["deleted", "kept"], ["kept"], ["deleted"]]
    assert len({root for _, root in source.changes}) == 3
    for chunks in permutations(source.chunks):
        together, separately = open_copy(), open_copy()
        together.receive(chunks)
        for chunk in chunks * 2:
            separately.receive([chunk])
        for copy in (source, together, separately):
            assert (copy.values, copy.root, copy.weight) == ({"kept": 2}, source.root, 2 * 5_000_001)


def test_limits_apply_only_to_local_growth(open_copy: OpenCopy, monkeypatch: pytest.MonkeyPatch) -> None:
    source, copy = open_copy(), open_copy()
    source.set(a=10, b=10)
    monkeypatch.setattr(limits, "MAP_KEYS_MAX", 2)
    monkeypatch.setattr(limits, "MAP_BYTES_MAX", source.store.stored_bytes)
    expect_error("limit", lambda: copy.set(c=1, d=1, e=1), "keys")
    expect_error("limit", lambda: copy.set(c=10, d=100), "bytes")
    copy.set(c=10, d=10)
    copy.receive(source.chunks)
    copy.set(a=1, b=100)
    expect_error("limit", lambda: copy.set(a=10), "bytes")
    expect_error("limit", lambda: copy.set(e=1), "keys")
    expect_error("limit", lambda: copy.set(1e15, a=1), "version")
    assert copy.values == {"a": 1, "b": 100, "c": 10, "d": 10}


def test_entries_are_validated(open_copy: OpenCopy, monkeypatch: pytest.MonkeyPatch) -> None:
    source, copy, value = open_copy(), open_copy(), bytes(limits.MAP_VALUE_BYTES_MAX)
    source.set(**{"\ud800": {"list": [1]}, "large": value})
    source.values["\ud800"].copy()["list"].clear()
    assert source.values["\ud800"].copy() == {"list": [1]}
    expect_error("limit", lambda: source.set(large=value + b"x"))
    expect_error("limit", lambda: encode_key("k" * (limits.MAP_KEY_BYTES_MAX + 1)))
    monkeypatch.setattr(limits, "MAP_VALUE_BYTES_MAX", len(value) - 1)
    with pytest.raises(PeerMessageError):
        copy.receive(source.chunks)
    assert not copy.root


@pytest.mark.parametrize(("value_bytes", "chunk_rows"), [(1, CHUNK_ROWS), (2**16, 8)])
def test_rows_are_sent_in_bounded_chunks(open_copy: OpenCopy, value_bytes: int, chunk_rows: int) -> None:
    source, copy = open_copy(), open_copy()
    source.set(**{str(number): bytes(value_bytes) for number in range(chunk_rows + 2)})
    first, second = (copy.receive([chunk]) for chunk in source.chunks)
    assert (len(first), len(second)) == (chunk_rows, 2)
    tokens = np.array([row.token for row in first + second], dtype=np.uint64)
    assert copy.receive([source.fetch(encode_tokens(tokens))]) == first


def test_rows_that_the_file_has_need_no_write_lock(
    open_copy: OpenCopy, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each write would make all workers of a machine queue for the lock."""
    monkeypatch.setattr("antientropy.map.file._LOCK_TIMEOUT_SECONDS", 0)
    source, copy = open_copy(path), open_copy(path)
    source.set(key=1)
    copy.receive(source.chunks)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        copy.sync_file(may_create=True)
        source.sync_file(may_create=True)
        expect_error("storage", lambda: copy.set(key=2), "locked")


def test_close_releases_the_file(path: Path) -> None:
    file = MapFile(path, "shop")
    with closing(MapTable(file, lambda: True, lambda *_: None, lambda _: None)) as table:
        table.sync_file(may_create=True)
    assert not file.is_open


def test_local_write_wins_without_a_comparison_of_digests(open_copy: OpenCopy) -> None:
    copy = open_copy()
    copy.set(key=1)
    with mock.patch.object(Row, "wins_over") as wins_over:
        copy.set(key=2)
    assert (copy.values, wins_over.call_count) == ({"key": 2}, 0)


def test_limit_names_a_key_that_has_braces() -> None:
    with pytest.raises(MapError, match=r"'\{0\}\{x\}' has 70,000 bytes"):
        encode_entries({"{0}{x}": bytes(70_000)})
