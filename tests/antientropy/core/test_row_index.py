"""Tests the index of an application's rows against a dict, and the encoding of their keys and values."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy import Row, TokenRange
from antientropy.core import row_index
from antientropy.core.fields import Field, decode_field, encode_field
from antientropy.core.row_index import RowIndex, build_records, get_key, to_digests
from antientropy.core.rows import RowBatch

TRICKY_BYTES = st.lists(st.sampled_from([b"\xffs", b"\xffi", b"\xffb", b"\xff", b"0", b"1", b"-", b" ", b"_"])).map(
    b"".join
)


@given(st.text() | st.integers() | st.binary() | TRICKY_BYTES)
def test_field_keeps_its_type(field: Field) -> None:
    decoded = decode_field(encode_field(field))
    assert (type(decoded), decoded) == (type(field), field)


@given(TRICKY_BYTES)
def test_every_byte_string_encodes_a_field(data: bytes) -> None:
    assert encode_field(decode_field(data)) == data


@pytest.mark.parametrize("seed", range(3))
def test_index_matches_a_dict_and_old_versions_do_not_change(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_index, "_CHUNK_RECORDS", 2)
    random, index, rows, history = Random(seed), RowIndex.build([], [], 0), dict[bytes, Row](), []
    for _ in range(60):
        keys = [b"%d" % number for number in random.sample(range(50), random.randrange(30))]
        share = random.choice([0, 0.5, 1])
        added = [Row(key, random.randrange(5), b"", random.random() < 0.5) for key in keys if random.random() < share]
        removed = [record for key in keys if (record := index.find(key))]
        index = index.replace(removed, build_records(RowBatch.from_rows(added)))
        rows = {key: row for key, row in rows.items() if key not in keys} | {row.key: row for row in added}
        history.append((index, sorted(rows.values(), key=lambda row: row.token)))
    for index, expected in history:
        assert [*map(get_key, index.iter_range(TokenRange.full()))] == [row.key for row in expected]
        tombstones = sorted((row.version, row.token, row.key) for row in expected if row.deleted)
        assert [*map(get_key, index.iter_tombstones())] == [key for *_, key in tombstones]
        assert (index.row_count, index.tombstone_count) == (len(expected), len(tombstones))
        assert index.stored_bytes == sum(len(row.key) for row in expected)


def test_records_keep_the_headers_of_their_rows() -> None:
    batch = RowBatch.from_rows([Row(b"a", 2**64 - 1, b"value"), Row(b"bb", 3, b"", deleted=True)])
    headers = to_digests(build_records(batch))
    for column in "tokens", "versions", "digests":
        assert getattr(headers, column).tolist() == getattr(batch.headers, column).tolist()


def test_ranges_and_tombstones_can_be_read_from_any_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_index, "_CHUNK_RECORDS", 4)
    rows = [Row(b"%d" % number, number % 3, b"", deleted=True) for number in range(30)]
    index = RowIndex.build([], [], 0).replace([], build_records(RowBatch.from_rows(rows)))
    rows.sort(key=lambda row: (row.version, row.token))
    for count, row in enumerate(rows, 1):
        assert [*map(get_key, index.iter_range(TokenRange(row.token, row.token)))] == [row.key]
        assert [*map(get_key, index.iter_tombstones((row.version, row.token)))] == [each.key for each in rows[count:]]


def test_index_of_records_counts_their_tombstones_and_sizes() -> None:
    rows = [Row(b"a", 1, b"live"), Row(b"b", 2, b"", deleted=True)]
    index = RowIndex.from_records([*build_records(RowBatch.from_rows(rows))])
    assert (index.row_count, index.tombstone_count, index.stored_bytes) == (2, 1, 6)
