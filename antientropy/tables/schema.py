"""What a table is, and which columns of two tables can be compared as what. No I/O.

Databases name their types differently: ``numeric(12,2)``, ``decimal(12,2)``, ``REAL``. What counts is the kind of the
values. Both sides write a column as text of the agreed kind, the same text for equal values; that text is compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from antientropy.tables.errors import TableRefusedError


class Kind(StrEnum):
    """What the values of a column are, and how they are written as text."""

    NUMBER = "number"
    """``-12.5``: no exponent, no zeros at the end. Booleans are 0 and 1."""
    FLOAT = "float"
    """The same of a binary number: the shortest text that means it."""
    TEXT = "text"
    BYTES = "bytes"
    """Hexadecimal, in lower case."""
    TIMESTAMP = "timestamp"
    """``2026-01-31 12:00:00.5``, in UTC if the column knows its zone."""
    DATE = "date"
    TIME = "time"
    UUID = "uuid"
    JSON = "json"
    ARRAY = "array"
    """Of PostgreSQL; other databases have JSON instead."""
    OTHER = "other"
    """A type that only its own database has (an address, an interval): as that database writes it."""
    ANY = "any"
    """Columns of SQLite hold values of every type; they are read as what the other side has."""


#: Kinds of which one can be read as the other.
_READ_AS = {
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
    """As the database says it."""
    kind: Kind
    nullable: bool = True
    is_integer: bool = False
    """It holds nothing but integers of at most 64 bits with a sign."""
    is_generated: bool = False
    """The database computes it from other columns."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table as its database describes it."""

    name: str
    """As the database is to be asked for it, with the schema if there is one."""
    columns: tuple[Column, ...]
    keys: tuple[tuple[str, ...], ...]
    """The columns of each unique key without NULL, the primary key first."""

    def column(self, name: str) -> Column | None:
        """The column of that name."""
        return next((column for column in self.columns if column.name == name), None)


@dataclass(frozen=True, slots=True)
class Field:
    """A column that is compared, and as what."""

    column: Column
    kind: Kind

    @property
    def name(self) -> str:
        """Of the column."""
        return self.column.name


@dataclass(frozen=True, slots=True)
class Selection:
    """What is compared of one of the two tables. The other one has the same fields in the same order."""

    table: Table
    fields: tuple[Field, ...]
    """The key first."""
    key_length: int
    """How many fields are the key."""
    has_integer_key: bool
    """The key is one integer and stands for itself; else its digest does."""
    where: str | None = None
    """A condition in SQL, as the user wrote it."""
    own_hash: bool = False
    """Both databases write and hash all values alike, so they may do it in their own way."""

    @property
    def key(self) -> tuple[Field, ...]:
        """The fields of the key."""
        return self.fields[: self.key_length]


def select(
    tables: tuple[Table, Table],
    *,
    columns: Sequence[str] = (),
    where: str | None = None,
    own_hash: bool = False,
) -> tuple[Selection, Selection]:
    """What of two tables can be compared.

    Args:
        tables: as both databases describe them.
        columns: only these and the key; all that are not generated when empty.
        where: a condition that rows must meet.
        own_hash: see :class:`Selection`.

    Raises:
        TableRefusedError: no common key, a column that only one table has, or types that cannot be compared.
    """
    key = _common_key(tables)
    names = list(dict.fromkeys((*key, *(columns or _names_of_all(tables)))))
    pairs = [_pair(name, tables) for name in names]
    kinds = [_common_kind(name, pair, tables) for name, pair in zip(names, pairs, strict=True)]
    has_integer_key = len(key) == 1 and all(column.is_integer for column in pairs[0])

    def of(side: int) -> Selection:
        fields = tuple(Field(pair[side], kind) for pair, kind in zip(pairs, kinds, strict=True))
        return Selection(tables[side], fields, len(key), has_integer_key, where, own_hash)

    return of(0), of(1)


def _common_key(tables: tuple[Table, Table]) -> tuple[str, ...]:
    for table in tables:
        if not table.keys:
            raise TableRefusedError(
                f"{table.name} has no primary key and no unique key without NULL, so its rows cannot be told apart;"
                " add one"
            )
    theirs = {frozenset(key) for key in tables[1].keys}
    for key in tables[0].keys:
        if frozenset(key) in theirs:
            return key
    keys = " and ".join(", ".join(table.keys[0]) for table in tables)
    raise TableRefusedError(f"{tables[0].name} has different keys in both databases ({keys}); give both the same one")


def _names_of_all(tables: tuple[Table, Table]) -> Iterable[str]:
    """Of the first table's columns, and of those that only the second one has, which are refused later."""
    for table in tables:
        yield from (column.name for column in table.columns if not column.is_generated)


def _pair(name: str, tables: tuple[Table, Table]) -> tuple[Column, Column]:
    first, second = (table.column(name) for table in tables)
    if first is None and second is None:
        raise TableRefusedError(f"{tables[0].name} has no column {name}")
    if first is None or second is None:
        side = "first" if first is None else "second"
        raise TableRefusedError(
            f"{tables[0].name} has no column {name} in the {side} database; name the columns to compare with --columns"
        )
    return first, second


def _common_kind(name: str, pair: tuple[Column, Column], tables: tuple[Table, Table]) -> Kind:
    kinds = {column.kind for column in pair}
    if kinds == {Kind.OTHER} and pair[0].type != pair[1].type:
        return Kind.TEXT
    if len(kinds) == 1:
        return pair[0].kind
    if (kind := _READ_AS.get(frozenset(kinds))) is not None:
        return kind
    if Kind.ANY in kinds:
        return next(kind for kind in kinds if kind is not Kind.ANY)
    raise TableRefusedError(
        f"{tables[0].name}: {name} is {pair[0].type} in the first database and {pair[1].type} in the second, which"
        " cannot be compared; leave it out with --columns"
    )
