"""Runs the public store contract tests against every built-in row store."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from antientropy import LmdbRowStore, MemoryRowStore
from antientropy.stores.base import RowStore
from antientropy.testing import StoreContract


class TestMemory(StoreContract):
    is_durable = False
    value_bytes_max = 1_000

    def open_store(self, path: Path) -> RowStore:
        return MemoryRowStore(value_bytes_max=self.value_bytes_max)

    def corrupt_row(self, store: RowStore, key: bytes) -> None:
        assert isinstance(store, MemoryRowStore)
        record = store._table.rows[key]
        store._table.rows[key] = replace(record, row=replace(record.row, value=b"rot"))

    def test_rows_and_metadata_survive_reopening(self, tmp_path: Path) -> None:
        """The contract skips this test for a store that is not durable, so check that this one really is not."""
        with self.temporary_store(tmp_path) as store:
            store.write_metadata("mine", b"1")
        with self.temporary_store(tmp_path) as store:
            assert store.read_metadata("mine") is None


class TestLmdb(StoreContract):
    def open_store(self, path: Path) -> RowStore:
        return LmdbRowStore(path, durable=False)

    def corrupt_row(self, store: RowStore, key: bytes) -> None:
        assert isinstance(store, LmdbRowStore)
        with (
            store._environment.begin(write=True, db=store._databases.rows) as transaction,
            transaction.cursor() as cursor,
        ):
            for lmdb_key, record in list(cursor):
                if bytes(lmdb_key[8:]) == key:
                    transaction.put(lmdb_key, bytes(record[:-1]) + b"!")


BROKEN_STORE_TESTS = """
from antientropy import MemoryRowStore
from antientropy.testing import StoreContract


class Store(MemoryRowStore):
    def drop_range(self, token_range):
        return super().drop_range(token_range) + 1_000


class TestStore(StoreContract):
    def open_store(self, path):
        return Store()
"""


@pytest.mark.slow
def test_a_failure_shows_the_compared_values(tmp_path: Path) -> None:
    (tmp_path / "test_broken.py").write_text(BROKEN_STORE_TESTS)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-k", "keys_of_a_token"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )
    assert "assert 1600 == 600" in result.stdout, result.stdout + result.stderr
