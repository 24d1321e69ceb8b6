"""All stores of the library keep one contract, the one that users run against their own."""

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
        stored = store._rows[key]
        store._rows[key] = replace(stored, row=replace(stored.row, value=b"rot"))


class TestLmdb(StoreContract):
    def open_store(self, path: Path) -> RowStore:
        return LmdbRowStore(path, durable=False)

    def corrupt_row(self, store: RowStore, key: bytes) -> None:
        assert isinstance(store, LmdbRowStore)
        with (
            store._environment.begin(write=True, db=store._databases.rows) as transaction,
            transaction.cursor() as all_,
        ):
            for place, stored in list(all_):
                if bytes(place[8:]) == key:
                    transaction.put(place, bytes(stored[:-1]) + b"!")
