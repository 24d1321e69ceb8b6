"""Opens an empty row store of each kind, for the tests that all of them must pass."""

from pathlib import Path
from typing import Final

from dict_database import DictDatabase

from antientropy import ApplicationRowStore, LmdbRowStore, MemoryRowStore

KINDS: Final = ("memory", "lmdb", "application")


def open_store(
    kind: str, directory: Path, *, durable: bool = False
) -> MemoryRowStore | LmdbRowStore | ApplicationRowStore:
    """Return a store that the caller must close. Only LMDB uses the further arguments."""
    if kind == "lmdb":
        return LmdbRowStore(directory, durable=durable)
    return MemoryRowStore() if kind == "memory" else DictDatabase().open()
