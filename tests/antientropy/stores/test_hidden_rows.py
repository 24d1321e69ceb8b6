"""A row store reports damage to LMDB's own pages that hides intact records."""

import mmap
import struct
from pathlib import Path

import pytest

from antientropy import LmdbRowStore, Row
from antientropy.errors import StoreCorruptError
from antientropy.index.replica import Replica

_LEAF_FLAG = 2


def fill(store: LmdbRowStore, *, deleted: bool = False) -> None:
    store.apply([Row(b"k%d" % number, 1, b"" if deleted else b"value", deleted) for number in range(2000)])


def hide_last_record(path: Path, position: int) -> None:
    """Lower the number of entries in one of the leaves that have many, without changing the size of the file."""
    with (path / "data.mdb").open("r+b") as file:
        data = file.read()
        headers = [(page, *struct.unpack_from("=HH", data, page + 10)) for page in range(0, len(data), mmap.PAGESIZE)]
        page, _, end = [header for header in headers if header[1] == _LEAF_FLAG and header[2] > 64][position]
        file.seek(page + 12)
        file.write(struct.pack("=H", end - 2))


@pytest.mark.parametrize("position", [0, -1])
@pytest.mark.parametrize("deleted", [False, True])
def test_store_with_a_hidden_record_does_not_open(position: int, deleted: bool, tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store:
        fill(store, deleted=deleted)
    hide_last_record(tmp_path, position)
    with pytest.raises(StoreCorruptError, match="1,999 records instead of 2,000"):
        LmdbRowStore(tmp_path)


def test_full_check_finds_a_record_that_was_hidden_later(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path) as store, Replica(store) as replica:
        fill(store)
        replica.store.check_rows(lambda _: None)
        hide_last_record(tmp_path, 0)
        with pytest.raises(StoreCorruptError, match="instead of"):
            replica.store.check_rows(lambda _: None)
