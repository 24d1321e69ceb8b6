"""Describes tables and decides how the columns of two tables are compared. This module does no I/O.

Databases name their types differently, for example ``numeric(12,2)``, ``decimal(12,2)`` and ``REAL``, so each type is
mapped to a :class:`Kind`. Each database formats a column's values as the canonical text of a kind that both columns
share. Equal values have the same canonical text, so the comparison uses that text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from antientropy.tables.errors import TableRejectedError


class Kind(StrEnum):
    """A database-independent category of column types, which determines the canonical text of a value."""

    NUMBER = "number"
    """An exact number such as ``-12.5``, without an exponent or trailing zeros. Booleans are 0 and 1."""
    FLOAT = "float"
    """A floating-point number, formatted like ``NUMBER`` with the fewest digits that round-trip."""
    TEXT = "text"
    BYTES = "bytes"
    """Binary data, formatted as lowercase hexadecimal."""
    TIMESTAMP = "timestamp"
    """A timestamp such as ``2026-01-31 12:00:00.5``, converted to UTC if the column has a time zone."""
    DATE = "date"
    TIME = "time"
    UUID = "uuid"
    JSON = "json"
    ARRAY = "array"
    """A PostgreSQL array. It is compared as JSON with columns of other databases."""
    OTHER = "other"
    """A database-specific type, such as a network address or an interval, in that database's own format."""
    ANY = "any"
    """A dynamically typed SQLite column. It is read as the kind of the column in the other database."""


#: The kind that is used to compare two columns of different but compatible kinds.
_COMMON_KIND_BY_PAIR = {
    frozenset((Kind.NUMBER, Kind.FLOAT)): Kind.FLOAT,
    frozenset((Kind.TEXT, Kind.UUID)): Kind.UUID,
    frozenset((Kind.TEXT, Kind.JSON)): Kind.JSON,
    frozenset((Kind.TEXT, Kind.OTHER)): Kind.TEXT,
    frozenset((Kind.ARRAY, Kind.JSON)): Kind.JSON,
    frozenset((Kind.ARRAY, Kind.TEXT)): Kind.JSON,
    frozenset((Kind.ARRAY, Kind.ANY)): Kind.JSON,
}


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table."""

    name: str
    type: str
    """The type name that the database reports."""
    kind: Kind
    nullable: bool = True
    is_integer: bool = False
    """Whether every value in the column fits into a signed 64-bit integer."""
    is_generated: bool = False
    """Whether the database computes the column from other columns."""


@dataclass(frozen=True, slots=True)
class Table:
    """The name, columns and unique keys of a table, as reported by its database."""

    name: str
    """The name to use in SQL, quoted and schema-qualified where necessary."""
    columns: tuple[Column, ...]
    keys: tuple[tuple[str, ...], ...]
    """The column names of each unique key that contains no NULLs, with the primary key first."""

    def find_column(self, name: str) -> Column | None:
        """Return the column called ``name``, or None if there is no such column."""
        return next((column for column in self.columns if column.name == name), None)


@dataclass(frozen=True, slots=True)
class Field:
    """A column to compare, and the :class:`Kind` used for the comparison."""

    column: Column
    kind: Kind

    @property
    def name(self) -> str:
        """The name of the column."""
        return self.column.name


@dataclass(frozen=True, slots=True)
class Selection:
    """The columns and rows to compare in one table. Both tables' selections list the same fields in the same order."""

    table: Table
    fields: tuple[Field, ...]
    """The fields to compare, starting with the key fields."""
    key_length: int
    """The number of leading fields that form the key."""
    has_integer_key: bool
    """Whether the key is a single integer column. Other keys are represented by their 64-bit digest."""
    where: str | None = None
    """The user's SQL condition that selects the rows, or None for all rows."""
    use_native_hash: bool = False
    """Whether both databases format and hash values identically, so that they can use their native hash function."""

    @property
    def key(self) -> tuple[Field, ...]:
        """The fields that form the key."""
        return self.fields[: self.key_length]


def create_selections(
    tables: tuple[Table, Table],
    *,
    columns: Sequence[str] = (),
    where: str | None = None,
    use_native_hash: bool = False,
) -> tuple[Selection, Selection]:
    """Return matching selections for two tables.

    Args:
        tables: The description of the table in each database.
        columns: The columns to compare in addition to the key. If empty, all non-generated columns are compared.
        where: An SQL condition that restricts the rows to compare.
        use_native_hash: Whether both databases format and hash values identically.

    Raises:
        TableRejectedError: The tables have no common key, a column is missing, or two column types are incompatible.
    """
    key = _find_common_key(tables)
    names = list(dict.fromkeys((*key, *(columns or _list_column_names(tables)))))
    pairs = [_find_column_pair(name, tables) for name in names]
    kinds = [_find_common_kind(name, pair, tables) for name, pair in zip(names, pairs, strict=True)]
    has_integer_key = len(key) == 1 and all(column.is_integer for column in pairs[0])

    def create_selection(side: int) -> Selection:
        fields = tuple(Field(pair[side], kind) for pair, kind in zip(pairs, kinds, strict=True))
        return Selection(tables[side], fields, len(key), has_integer_key, where, use_native_hash)

    return create_selection(0), create_selection(1)


def _find_common_key(tables: tuple[Table, Table]) -> tuple[str, ...]:
    for table in tables:
        if not table.keys:
            raise TableRejectedError(
                f"{table.name} has no primary key and no unique key on NOT NULL columns, so its rows cannot be"
                " identified; add a primary key"
            )
    second_keys = {frozenset(key) for key in tables[1].keys}
    for key in tables[0].keys:
        if frozenset(key) in second_keys:
            return key
    keys = " and ".join(", ".join(table.keys[0]) for table in tables)
    raise TableRejectedError(
        f"{tables[0].name} has different keys in the two databases ({keys}); define the same key in both"
    )


def _list_column_names(tables: tuple[Table, Table]) -> Iterable[str]:
    """Yield the names of the non-generated columns of both tables, including columns that only one table has."""
    for table in tables:
        yield from (column.name for column in table.columns if not column.is_generated)


def _find_column_pair(name: str, tables: tuple[Table, Table]) -> tuple[Column, Column]:
    first, second = (table.find_column(name) for table in tables)
    if first is None and second is None:
        raise TableRejectedError(f"{tables[0].name} has no column {name}")
    if first is None or second is None:
        side = "first" if first is None else "second"
        raise TableRejectedError(
            f"{tables[0].name} has no column {name} in the {side} database; list the columns to compare with --columns"
        )
    return first, second


def _find_common_kind(name: str, pair: tuple[Column, Column], tables: tuple[Table, Table]) -> Kind:
    kinds = {column.kind for column in pair}
    if kinds == {Kind.OTHER} and pair[0].type != pair[1].type:
        return Kind.TEXT
    if len(kinds) == 1:
        return pair[0].kind
    if (kind := _COMMON_KIND_BY_PAIR.get(frozenset(kinds))) is not None:
        return kind
    if Kind.ANY in kinds:
        return next(kind for kind in kinds if kind is not Kind.ANY)
    raise TableRejectedError(
        f"{tables[0].name}: column {name} cannot be compared because it is {pair[0].type} in the first database and"
        f" {pair[1].type} in the second; use --columns to select only the other columns"
    )
