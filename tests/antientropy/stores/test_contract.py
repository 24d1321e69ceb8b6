"""Runs the public store contract tests against every built-in row store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from antientropy import LmdbRowStore, MemoryRowStore
from antientropy.stores.base import RowStore
from antientropy.testing import StoreContract


class TestMemory(StoreContract):
    is_durable = False

    def open_store(self, path: Path) -> RowStore:
        return MemoryRowStore()

    def corrupt_row(self, store: RowStore, key: bytes) -> None:
        assert isinstance(store, MemoryRowStore)
        record = store._rows[key]
        store._rows[key] = replace(record, row=replace(record.row, value=b"rot"))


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
