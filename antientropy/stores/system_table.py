"""Reads the identity of an application's database from its system table, as Cassandra does from ``system.local``.

=====================  =================================================================================
Key                    Value
=====================  =================================================================================
``cluster``            the name of the first cluster that has used the database
``id``                 a random ID, which a copy of the database shares
``nonce``, ``copy``,   random values that tell a copy from its original; see
``suffix``             :mod:`antientropy.replicator.identity`
``key_type:KEYSPACE``  ``str``, ``bytes`` or ``int``; see :mod:`antientropy.scanned.key_type`
``key_type``           the same from a process without a service, or ``unknown``
=====================  =================================================================================

These are stored data. The library adds entries, and only an operator deletes one. All functions block.
"""

import secrets
from typing import Final, Protocol, TypeGuard

from antientropy.errors import ConfigError

#: The IDs need to differ only within one cluster, and they appear in the names of stores.
_ID_BYTES: Final = 4


class SystemTable(Protocol):
    """A small mapping of strings in the same database as the rows. A ``dict`` is one."""

    def setdefault(self, key: str, value: str, /) -> str:
        """Store ``value`` unless ``key`` has one, atomically and durably, and return the stored value."""
        ...


class MutableSystemTable(Protocol):
    """The further methods that a system table may have."""

    def get(self, key: str, /) -> str | None:
        """Return the value of ``key``, or None."""
        ...

    def __setitem__(self, key: str, value: str, /) -> None: ...


def is_mutable(table: object) -> TypeGuard[MutableSystemTable]:
    """Return True if ``table`` can read and overwrite the entries that its ``setdefault`` stores."""
    # In a subclass of dict that overrides only setdefault, the inherited methods do not reach the database.
    kinds = [kind for kind in type(table).__mro__ if vars(kind).keys() & {"setdefault", "__setitem__"}]
    return bool(kinds) and "__setitem__" in vars(kinds[0]) and hasattr(table, "get")


def read_entry(table: SystemTable, key: str, default: str) -> str:
    """Return the value of ``key``, which becomes ``default`` if it has none. Raise ``TypeError`` for a faulty table."""
    value: object = table.setdefault(key, default)
    if not (isinstance(value, str) and value):
        raise TypeError(f"system_table.setdefault({key!r}, ...) must return the stored str, got {value!r:.200}")
    return value


def read_store_id(table: SystemTable, cluster_name: str | None) -> str:
    """Return the ID of a database, and adopt the database if it has none.

    Args:
        table: The system table of the database.
        cluster_name: The cluster of this node, or an empty string if it has no name. None accepts any database.

    Raises:
        ConfigError: The database belongs to another cluster, or the table does not keep its entries.
    """
    # setdefault cannot read the entry without creating it, which would keep the cluster from getting a name later.
    if cluster_name == "" and hasattr(table, "get") and isinstance(owner := table.get("cluster"), str):
        problem = (
            f"this database belongs to the cluster {owner!r:.200}, but this service has no cluster_name; pass that "
            "name, or delete the entries 'cluster' and 'id' from the system table to merge its rows into this cluster"
        )
        raise ConfigError([problem])
    if cluster_name and (owner := read_entry(table, "cluster", cluster_name)) != cluster_name:
        problem = (
            f"this database belongs to the cluster {owner!r:.200}, and not to {cluster_name!r}; to adopt it and to "
            "merge its rows into this cluster, delete the entries 'cluster' and 'id' from its system table"
        )
        raise ConfigError([problem])
    new_id = secrets.token_hex(_ID_BYTES)
    if (store_id := read_entry(table, "id", new_id)) != new_id:
        return store_id
    # Without a commit, each worker of one database would get another ID, and would count as another copy.
    if (store_id := read_entry(table, "id", probe := secrets.token_hex(_ID_BYTES))) == probe:
        raise ConfigError(["system_table has not kept its entry 'id'; setdefault() must commit, and must not replace"])
    return store_id
