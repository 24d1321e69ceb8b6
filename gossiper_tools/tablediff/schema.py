"""Describes tables and decides how the columns of two tables are compared. This module does no I/O.

Databases name their types differently, for example ``numeric(12,2)``, ``decimal(12,2)`` and ``REAL``, so each type is
mapped to a :class:`Kind`. Two columns can be compared only if their kinds form one of the pairs that are listed here.
Each database then hashes the canonical text of the pair's common kind.

The canonical text is injective: different values never have the same text. It is used only for hashing. Values are
copied in the lossless form that :mod:`gossiper_tools.tablediff.values` defines.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from gossiper_tools.tablediff.errors import TableRejectedError
from gossiper_tools.tablediff.names import TableName, find_name, match_names


class Kind(StrEnum):
    """A database-independent category of column types, which determines the canonical text of a value."""

    NUMBER = "number"
    """A number such as ``-12.5``, without an exponent or trailing zeros. Booleans are 0 and 1."""
    FLOAT = "float"
    """A floating-point number. It is compared as the shortest ``NUMBER`` that converts back to it."""
    TEXT = "text"
    BYTES = "bytes"
    """Binary data, formatted as lowercase hexadecimal."""
    TIMESTAMP = "timestamp"
    """A timestamp such as ``2026-01-31 12:00:00.5``, converted to UTC if the column has a time zone."""
    DATE = "date"
    TIME = "time"
    UUID = "uuid"
    """A UUID in lowercase with hyphens."""
    JSON = "json"
    """A JSON document. It is hashed as it is stored, and documents with different hashes are compared by structure."""
    LIST = "list"
    """A PostgreSQL array of scalars or a MySQL ``SET``. It is compared as JSON with columns of other types."""
    NATIVE = "native"
    """Any other type, in the server's own representation. It can be compared only with the same type."""
    DYNAMIC = "dynamic"
    """A SQLite column, whose values can have any storage class. It is read as the kind of the other column."""


#: The kinds whose canonical text has an arbitrary length, and therefore needs a length prefix in the text of a row.
VARIABLE_LENGTH_KINDS: Final = frozenset((Kind.TEXT, Kind.BYTES, Kind.JSON, Kind.NATIVE))
_PORTABLE_KINDS: Final = (
    Kind.NUMBER,
    Kind.TEXT,
    Kind.BYTES,
    Kind.TIMESTAMP,
    Kind.DATE,
    Kind.TIME,
    Kind.UUID,
    Kind.JSON,
)
#: The supported pairs of column kinds, and the kind as which each pair is compared.
_COMMON_KIND_BY_PAIR: Final = {
    frozenset(pair): common_kind
    for *pair, common_kind in (
        *((kind, kind, kind) for kind in (*_PORTABLE_KINDS, Kind.DYNAMIC)),
        *((kind, Kind.DYNAMIC, kind) for kind in _PORTABLE_KINDS),
        *((Kind.FLOAT, kind, Kind.NUMBER) for kind in (Kind.FLOAT, Kind.NUMBER, Kind.DYNAMIC)),
        *((Kind.LIST, kind, Kind.JSON) for kind in (Kind.LIST, Kind.JSON, Kind.TEXT, Kind.DYNAMIC)),
        (Kind.TEXT, Kind.UUID, Kind.UUID),
        (Kind.TEXT, Kind.JSON, Kind.JSON),
    )
}


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table."""

    name: str
    type: str
    """The name of the type, without its schema, length or precision."""
    kind: Kind
    is_integer: bool = False
    """Whether every value in the column fits into a signed 64-bit integer."""
    is_generated: bool = False
    """Whether the database computes the column from other columns. Such a column is compared, but never written."""
    is_reference: bool = False
    """Whether the values may point to content outside the table, as those of a PostgreSQL large object do."""


@dataclass(frozen=True, slots=True)
class Table:
    """The name, columns and unique keys of a table or view, as reported by its database."""

    name: TableName
    engine: str
    """The kind of database: ``postgresql``, ``mysql`` or ``sqlite``."""
    sql_name: str
    """The quoted, schema-qualified name."""
    columns: tuple[Column, ...]
    keys: tuple[tuple[str, ...], ...]
    """The column names of each unique key that contains no NULLs, with the primary key first."""
    has_hidden_columns: bool = False
    """Whether the table may have further columns that this user cannot see."""
    unwritable_reason: str | None = None
    """Why the table can only be read, as a predicate such as "is a view", or None if it can be written."""

    def list_columns(self) -> list[list[str]]:
        """Return the name and the type of each column, as lists so that they survive a round trip through JSON."""
        return [[column.name, column.type] for column in self.columns]

    def get_column(self, name: str) -> Column:
        """Return the column that has exactly this name."""
        return next(column for column in self.columns if column.name == name)


@dataclass(frozen=True, slots=True)
class Field:
    """A column, and the :class:`Kind` as which its values are read."""

    column: Column
    kind: Kind

    @classmethod
    def from_column(cls, column: Column) -> Field:
        """Return the field that reads ``column`` losslessly, for writing the values back to the same database."""
        return cls(column, _find_common_kind(column, column, is_same_engine=True) or column.kind)

    @property
    def name(self) -> str:
        """The name of the column."""
        return self.column.name

    @property
    def is_uuid_in_text(self) -> bool:
        """Whether the values are UUIDs in a text column of a server."""
        return self.kind is Kind.UUID and self.column.kind is Kind.TEXT


@dataclass(frozen=True, slots=True)
class Selection:
    """The columns and rows to compare in one table. Both tables' selections list the same fields in the same order."""

    table: Table
    fields: tuple[Field, ...]
    """The fields to compare, starting with the key fields."""
    key_length: int
    """The number of leading fields that form the key.

    If it is 0, the table is compared as a multiset: a row is identified by its values, and by its number among the
    rows with the same values.
    """
    has_integer_key: bool
    """Whether the key is a single integer column. Other keys are represented by their 64-bit digest."""
    where: str | None = None
    """The user's SQL condition that selects the rows, or None for all rows."""
    use_native_hash: bool = False
    """Whether both databases format and hash values identically, so that they can use their native hash function."""
    key_values: dict[int, tuple[object, ...]] = field(default_factory=dict, compare=False)
    """The values behind the hashed keys of differing rows, by which an index finds them. Both tables share this."""

    @property
    def key(self) -> tuple[Field, ...]:
        """The fields that form the key."""
        return self.fields[: self.key_length]

    def find_indices(self, names: Sequence[str]) -> list[int]:
        """Return the indices of those columns in ``names`` that are among the fields."""
        index_by_name = {field.name: index for index, field in enumerate(self.fields)}
        return [index_by_name[name] for name in names if name in index_by_name]

    @property
    def has_unique_index(self) -> bool:
        """Whether the database enforces that the key is unique and not NULL."""
        return any({field.name for field in self.key}.issuperset(key) for key in self.table.keys)

    @property
    def is_key_guaranteed(self) -> bool:
        """Whether the key is certainly unique. A conversion can merge keys, such as two spellings of one UUID."""
        return any({field.name for field in self.key} == set(key) for key in self.table.keys) and (
            self.has_integer_key or all(field.kind is field.column.kind for field in self.key)
        )


@dataclass(frozen=True, slots=True)
class ColumnOptions:
    """The user's choice of columns. A column can be named as in either table."""

    key: Sequence[str] = ()
    """The columns that identify a row. If empty, a unique key of the tables is used."""
    columns: Sequence[str] = ()
    """The columns to compare in addition to the key. If empty, all columns are compared."""
    exclude_columns: Sequence[str] = ()
    column_map: Mapping[str, str] = field(default_factory=dict)
    """The name in the second table of each column of the first table that was renamed."""


#: The name of one column in the first and in the second table. It is None if that table lacks the column.
_NamePair = tuple[str | None, str | None]


def create_selections(
    tables: tuple[Table, Table], options: ColumnOptions, *, where: str | None, use_native_hash: bool
) -> tuple[Selection, Selection]:
    """Return matching selections for two tables.

    Raises:
        TableRejectedError: A column is missing or hidden, or the types of two columns are not a supported pair.
    """
    for table, label in zip(tables, "AB", strict=True):
        if table.has_hidden_columns and not options.columns:
            raise TableRejectedError(
                f"this user may read only some columns of {table.name} in {label}; grant SELECT on the whole table, or"
                " list the columns to compare with --columns"
            )
    all_pairs = _match_columns(tables, options.column_map)

    def find_pairs(names: Sequence[str]) -> list[_NamePair]:
        return list(dict.fromkeys(_find_pair(name, all_pairs, tables[0]) for name in names))

    excluded, key = find_pairs(options.exclude_columns), find_pairs(options.key)
    listed = find_pairs(options.columns)
    for first_name, second_name in excluded:
        if (first_name, second_name) in (*key, *listed):
            raise TableRejectedError(
                f"column {first_name or second_name} is listed in --key or --columns, so it cannot be excluded"
            )
    included = [pair for pair in all_pairs if pair not in excluded]
    key = key or _choose_key(tables, included)
    others = [pair for pair in listed or included if pair not in key]
    if not key and not others:
        raise TableRejectedError(f"{tables[0].name} has no columns left to compare")
    field_pairs = [_create_fields(pair, tables) for pair in (*key, *others)]
    has_integer_key = len(key) == 1 and all(field.column.is_integer for field in field_pairs[0])
    key_values: dict[int, tuple[object, ...]] = {}
    first, second = (
        Selection(
            table,
            tuple(pair[side] for pair in field_pairs),
            len(key),
            has_integer_key,
            where,
            use_native_hash,
            key_values,
        )
        for side, table in enumerate(tables)
    )
    return first, second


def _match_columns(tables: tuple[Table, Table], column_map: Mapping[str, str]) -> list[_NamePair]:
    names = [[column.name for column in table.columns] for table in tables]
    mapping: dict[str, str] = {}
    for pair in column_map.items():
        first, second = (find_name(name, names[side]) for side, name in enumerate(pair))
        if first is None or second is None:
            side = 0 if first is None else 1
            raise TableRejectedError(f"{tables[side].name} has no column {pair[side]} in {'AB'[side]}")
        if first in mapping or second in mapping.values():
            raise TableRejectedError(f"the mapping {pair[0]}={pair[1]} uses a column that is already mapped")
        mapping[first] = second
    return match_names(names[0], names[1], mapping)


def _find_pair(name: str, pairs: Sequence[_NamePair], table: Table) -> _NamePair:
    # The second table's names come first, so that the first table wins if both use a name for different columns.
    pair_by_name = {pair_name: pair for side in (1, 0) for pair in pairs if (pair_name := pair[side]) is not None}
    first_names = [pair[0] for pair in pairs if pair[0] is not None]
    match = name if name in pair_by_name else find_name(name, first_names) or find_name(name, pair_by_name)
    if match is None:
        raise TableRejectedError(f"{table.name} has no column {name}")
    return pair_by_name[match]


def _choose_key(tables: tuple[Table, Table], pairs: Sequence[_NamePair]) -> list[_NamePair]:
    """Return a key that both tables declare, or else one that either declares, or else no columns."""
    candidates: list[list[list[_NamePair]]] = []
    for side, table in enumerate(tables):
        pair_by_name = {pair[side]: pair for pair in pairs if None not in pair}
        candidates.append(
            [[pair_by_name[name] for name in key] for key in table.keys if pair_by_name.keys() >= set(key)]
        )
    common = [key for key in candidates[0] if set(key) in map(set, candidates[1])]
    return next(iter((*common, *candidates[0], *candidates[1])), [])


def _create_fields(names: _NamePair, tables: tuple[Table, Table]) -> tuple[Field, Field]:
    if names[0] is None or names[1] is None:
        side = names.index(None)
        raise TableRejectedError(
            f"{tables[side].name} has no column {names[1 - side]} in {'AB'[side]}; name its counterpart with"
            " --map-column, or leave it out with --exclude-columns"
        )
    first, second = tables[0].get_column(names[0]), tables[1].get_column(names[1])
    if first.is_reference or second.is_reference:
        raise TableRejectedError(
            f"column {first.name} of {tables[0].name} holds oids, which may refer to large objects whose content is"
            " neither compared nor copied; leave it out with --exclude-columns, or compare lo_get() of it in a view"
        )
    kind = _find_common_kind(first, second, is_same_engine=tables[0].engine == tables[1].engine)
    if kind is None:
        raise TableRejectedError(
            f"column {first.name} of {tables[0].name} cannot be compared because it is {first.type} in A and"
            f" {second.type} in B; leave it out with --exclude-columns, or convert it in a view"
        )
    return Field(first, kind), Field(second, kind)


def _find_common_kind(first: Column, second: Column, *, is_same_engine: bool) -> Kind | None:
    if is_same_engine and first.type == second.type and first.kind is second.kind in (Kind.NATIVE, Kind.LIST):
        return Kind.NATIVE
    return _COMMON_KIND_BY_PAIR.get(frozenset((first.kind, second.kind)))


def has_canonical_text(selections: tuple[Selection, Selection]) -> bool:
    """Return True if rows with different digests are guaranteed to have different values.

    This is not the case for JSON, because only some databases preserve key order and number formatting. Nor is it the
    case for a float that is compared with another type or engine, which may choose other digits for the same value.
    """
    is_same_engine = selections[0].table.engine == selections[1].table.engine
    for first, second in zip(selections[0].fields, selections[1].fields, strict=True):
        has_float = Kind.FLOAT in (first.column.kind, second.column.kind)
        has_same_format = is_same_engine and first.column.kind is second.column.kind
        if first.kind is Kind.JSON or (has_float and not has_same_format):
            return False
    return True
