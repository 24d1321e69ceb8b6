"""Keeps the keys of a store that drops rows to one type.

The keys ``1`` and ``"1"`` have different partitions, and a database may turn one into the other. A repair would then
move the row away from the nodes on which the application reads it. These rules hold:

1. The first key that ``partition_of`` or a scan sees sets the type, unless the system table has one already.
2. The system table keeps the type, because a repair may follow a restart before the application has named any key.
3. The first ``partition_of`` waits only briefly for the table, because its caller may hold the database's write lock.
   For the same reason, a scan uses the table only after it has closed its cursor.
4. A call of ``partition_of`` on the class, or in a process without a service, names no keyspace. But a store whose type
   is not set does not take one from a scan if those calls have had only other types.
"""

import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from antientropy.errors import ScanError, StoreError
from antientropy.stores.system_table import SystemTable, read_entry
from peerkit.logs import get_logger

logger = get_logger(__name__)

#: The name of each type, by the first byte of an encoded key.
_TYPE_NAMES: Final = {ord("s"): "str", ord("b"): "bytes", ord("i"): "int"}
#: The entry for a process without a service, and the value that a scan gives it if no such process was first.
_NAMED_ENTRY, _NOT_NAMED = "key_type", "unknown"
#: The wait of rule 3.
_SAVE_SECONDS_MAX: Final = 0.5
_ADVICE: Final = (
    "pass partition_of() the type that scan() returns. To change the type, stop all nodes, and delete the "
    "entries that start with 'key_type' from their system tables"
)
#: The number of calls on the class, by the name of the type.
_class_calls: Final = Counter[str]()


def count_class_call(key: bytes) -> None:
    """Record a call of ``partition_of`` on the class for an encoded key."""
    _class_calls[_TYPE_NAMES[key[0]]] += 1


def check_key_types(key_types: Mapping[str, str]) -> None:
    """Raise ``StoreError`` unless all nodes have keys of one type, because each type has other partitions."""
    examples = {name: endpoint for endpoint, name in sorted(key_types.items(), reverse=True)}
    if len(examples) > 1:
        found = " and ".join(f"{name} on {endpoint}" for name, endpoint in sorted(examples.items()))
        raise StoreError(
            f"no row was moved, because the keys are {found}; pass partition_of() the type that scan() returns"
        )


class KeyType:
    """The type of one store's keys. Any thread may use it.

    Attributes:
        name: The name of the type, or an empty string until it is set.
        named_elsewhere: The type for which rule 4 has failed a scan, or an empty string.
    """

    def __init__(self, table: SystemTable) -> None:
        self.name = self.named_elsewhere = ""
        self._table, self._entry = table, ""
        self._earlier_class_calls = _class_calls.copy()

    def bind(self, keyspace: str) -> None:
        """Choose the entry of the system table, which several keyspaces may share, and save the type. This blocks."""
        self._entry = f"key_type:{keyspace}"
        self._save()

    def check_named_key(self, key: bytes) -> None:
        """Raise ``TypeError`` if the application has named an encoded key of another type."""
        name = _TYPE_NAMES[key[0]]
        if not self.name:
            self.name = name
            (thread := threading.Thread(target=self._try_to_save, name="antientropy key type", daemon=True)).start()
            thread.join(_SAVE_SECONDS_MAX)
        if name != self.name:
            raise TypeError(f"the keys of this store are {self.name}, got {name}; {_ADVICE}")

    def check_scanned_keys(self, first_bytes: Iterable[int]) -> None:
        """Raise ``ScanError`` if the first bytes of a scan's encoded keys show another type. This blocks."""
        names = sorted(_TYPE_NAMES[byte] for byte in first_bytes)
        if len(names) > 1:
            raise ScanError(f"scan() returned keys of the types {' and '.join(names)}; with drop, they must have one")
        for name in names:
            if not self.name:
                self._check_other_callers(name)
                self.name = name
                self._save()
            if name != self.name:
                raise ScanError(f"scan() returned a key of type {name}, but the keys are {self.name}; {_ADVICE}")

    def _check_other_callers(self, name: str) -> None:
        """Raise ``ScanError`` if the calls that name no keyspace have had only other types than ``name``."""
        named = {*(_class_calls.copy() - self._earlier_class_calls), read_entry(self._table, _NAMED_ENTRY, _NOT_NAMED)}
        named.discard(_NOT_NAMED)
        if named and name not in named:
            self.named_elsewhere = min(named)
            raise ScanError(
                f"scan() returned a key of type {name}, but partition_of() got only {min(named)}; use one type. If "
                f"that call was for another store, call partition_of() on this one, with a key of type {name}"
            )

    def _save(self) -> None:
        """Write a type that has been set to the system table, or adopt the one that is there."""
        if self.name and self._entry:
            self.name = read_entry(self._table, self._entry, self.name)
        elif self.name:
            read_entry(self._table, _NAMED_ENTRY, self.name)

    def _try_to_save(self) -> None:
        try:
            self._save()
        except Exception as error:  # noqa: BLE001 - the next scan tries again, and fails if the error lasts
            logger.warning("cannot write the type of the keys to the system table: %r", error)
