"""Tests the index of an application's rows against a dict, and the encoding of their keys and values."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from antientropy import Row, TokenRange
from antientropy.core import row_index
from antientropy.core.fields import Field, decode_field, encode_field
from antientropy.core.row_index import RowIndex, build_records, get_key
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
