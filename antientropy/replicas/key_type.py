"""Keeps the keys of a store that drops rows to one type.

The keys ``1`` and ``"1"`` have different partitions, and a database may turn one into the other. A repair would then
move the row away from the nodes on which the application reads it. These rules hold:

1. The first key that ``partition_of`` or a scan sees sets the type, unless the system table has one already.
2. The system table keeps the type, because a repair may follow a restart before the application has named any key.
3. ``partition_of`` never waits for the table, because its caller may hold the database's write lock.
4. A call of ``partition_of`` on the class names no store, so it sets no type. But a store whose type is not set does
   not take one from a scan if all such calls since its creation had other types.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable
from typing import Final

from antientropy.errors import ScanError
from antientropy.replicas.system_table import SystemTable, read_entry
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The name of each type, by the first byte of an encoded key.
_TYPE_NAMES: Final = {ord("s"): "str", ord("b"): "bytes", ord("i"): "int"}
#: The number of calls of rule 4, by the name of the type.
_class_calls: Final = Counter[str]()


def count_class_call(key: bytes) -> None:
    """Record a call of rule 4 for an encoded key."""
    _class_calls[_TYPE_NAMES[key[0]]] += 1


class KeyType:
    """The type of one store's keys. Any thread may use it.

    Attributes:
        name: The name of the type, or an empty string until it is set.
    """

    def __init__(self, table: SystemTable) -> None:
        self.name = ""
        self._table, self._entry = table, ""
        self._earlier_class_calls = _class_calls.copy()

    def bind(self, keyspace: str) -> None:
        """Choose the entry of the system table, which several keyspaces may share, and call :meth:`save`."""
        self._entry = f"key_type:{keyspace}"
        self.save()

    def save(self) -> None:
        """Write a type that has been set to the system table, or adopt the one that is there. This blocks."""
        if self.name and self._entry:
            self.name = read_entry(self._table, self._entry, self.name)

    def check_named_key(self, key: bytes) -> None:
        """Raise ``TypeError`` if the application has named an encoded key of another type."""
        name = _TYPE_NAMES[key[0]]
        if not self.name:
            self.name = name
            threading.Thread(target=self._try_to_save, name="antientropy key type", daemon=True).start()
        elif name != self.name:
            raise TypeError(f"the keys of this store are {self.name}, got {name}; {self._advise()}")

    def check_scanned_keys(self, keys: Iterable[bytes]) -> None:
        """Raise ``ScanError`` if a scan has returned an encoded key of another type. This blocks."""
        for name in sorted(_TYPE_NAMES[tag] for tag in {key[0] for key in keys}):
            if not self.name:
                self._check_class_calls(name)
                self.name = name
                self.save()
            if name != self.name:
                raise ScanError(f"scan() returned a key of type {name}, but the keys are {self.name}; {self._advise()}")

    def _check_class_calls(self, name: str) -> None:
        named = sorted(_class_calls.copy() - self._earlier_class_calls)
        if named and name not in named:
            raise ScanError(
                f"scan() returned a key of type {name}, but ApplicationStore.partition_of() got only {named[0]}; use "
                "one type, and call partition_of() on the store that has the key"
            )

    def _try_to_save(self) -> None:
        try:
            self.save()
        except Exception as error:  # noqa: BLE001 - the next scan tries again, and fails if the error lasts
            logger.warning("cannot write the type of the keys to the system table: %r", error)

    def _advise(self) -> str:
        return (
            "pass partition_of() the type that scan() returns. To change the type, stop all nodes, and delete the "
            f"entry {self._entry or 'key_type:KEYSPACE'!r} from their system tables"
        )
