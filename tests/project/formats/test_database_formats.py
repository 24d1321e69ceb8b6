"""Tests that what an ``ApplicationRowStore`` keeps in an application's database keeps its format."""

import ast
from pathlib import Path

import pytest
from dict_database import DictDatabase
from format_samples import ROWS, VERSION, check_text, check_values

from antientropy import Row, StoreError
from antientropy.core.fields import decode_field, encode_field
from antientropy.core.tombstones import PURGE_WATERMARK_KEY, decode_versions, uniform_versions

#: The last ones are bytes that look like an encoding, or that only start like one.
FIELDS = ("", "Zürich", "1", 1, 0, -(2**70), b"", b"1", b"\xffs1", b"\xffi1", b"\xffb\xffs1", b"\xffi01", b"\xffs\xff")


def test_encoding_of_keys_and_values() -> None:
    """The encoding determines the token and the digest of a row, and is what peers and other row stores see."""
    with check_values("application_fields", {ascii(field): encode_field(field).hex() for field in FIELDS}) as sample:
        assert [decode_field(bytes.fromhex(text)) for text in sample.values()] == list(FIELDS)


def test_rows_and_system_table(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The last commit of the sample adds one row and replaces another. The write of ``lost`` has been undone."""

    class Table(dict[str, str]):
        def __setitem__(self, key: str, value: str) -> None:
            if key == "metadata:lost" and value != "-":
                raise ConnectionError
            super().__setitem__(key, value)

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))  # The fixed ID names a lock file, which runs must not share.
    rows = [*ROWS, Row(encode_field("cart"), VERSION + 2, encode_field(7)), Row(encode_field(7), VERSION, b"")]
    new, old = DictDatabase(), DictDatabase()
    new.system_table = Table(id="5eed1d00")
    with new.open() as store:
        store.claim("shop")
        store.apply([*ROWS, Row(encode_field("cart"), VERSION, encode_field("3 apples"))])
        store.purge(uniform_versions(VERSION - 1), 1)
        with pytest.raises(StoreError):
            store.write_metadata("lost", b"value")
        store.apply(rows)
    lines = [
        *(f"table {key} {value}" for key, value in new.system_table.items()),
        *(f"row {row!a}" for row in new.rows.values()),
    ]
    with check_text("application_database", "\n".join(sorted(lines))) as sample, old.open() as store:
        for kind, text in (line.split(" ", 1) for line in sample.splitlines()):
            if kind == "row":
                old.save([ast.literal_eval(text)])
            else:
                key, value = text.split(" ", 1)
                old.system_table[key] = value
        store.claim("shop")
        assert (set(store.scan()), store.commit_count, store.read_metadata("lost")) == (set(rows), 2, None)
        assert set(decode_versions(store.read_metadata(PURGE_WATERMARK_KEY))) == {VERSION - 1}
