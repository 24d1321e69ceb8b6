"""Writes rows into one table of a database, each only if it still is what was compared.

Rows travel in batches. A batch is first put into a temporary table, then its rows are locked and looked at, and then a
few statements write all of them, in one transaction. What each database writes in its own way is in its own module.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import numpy as np

from antientropy.tables.dialects.base import Database
from antientropy.tables.difference import RowText
from antientropy.tables.errors import DatabaseError, RowsRefusedError, TableRefusedError
from antientropy.tables.iblt import U64, Elements, among
from antientropy.tables.schema import Column, Field, Kind, Selection

#: The rows of a batch, and the number of each in it.
ROWS: Final = "antientropy_rows"
NUMBER: Final = "antientropy_number"
#: Rows that are taken out for a moment.
KEPT: Final = "antientropy_kept"
#: The rows of the batch once more: MySQL reads a temporary table only once in a query.
COPY: Final = "antientropy_copy"
#: How often the rows are looked for that refer to one that was left out, before the whole batch is.
_ROUNDS_MAX: Final = 100
#: Rows that one statement puts into the temporary table.
_ROWS_PER_STATEMENT: Final = 1_000
#: When so many rows have been refused, one by one, the others of their batches are not tried any more.
_REFUSED_MAX: Final = 1_000
#: Rows of the same table, which the same repair may change later.
_REFERRED_TO: Final = "other rows refer to it"

_is_number: Final = re.compile(r"-?\d+(\.\d+)?").fullmatch

#: Why rows were not written, by their number in the batch.
Reasons = dict[int, str]


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """Columns of one table that name a row of another."""

    table: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Batch:
    """Rows that are written together."""

    keys: U64
    rows: Sequence[RowText]
    """Values as text: of all columns, or of the key if the rows are to be deleted."""
    is_deletion: bool = False
    is_stored: bool = True
    """The values are texts of :meth:`Writer.stored`; else those of their kinds."""

    def split(self) -> tuple[Batch, Batch]:
        """Two halves."""
        middle = len(self.rows) // 2
        return (
            replace(self, keys=self.keys[:middle], rows=self.rows[:middle]),
            replace(self, keys=self.keys[middle:], rows=self.rows[middle:]),
        )


class Writer(ABC):
    """Writes into one table.

    Foreign keys are looked after here: a database that did it itself would follow cascades, and so change other
    tables. Only where its user may not switch that off, it goes on to check them as well.
    """

    checks_foreign_keys = True
    """Whether nobody else does."""

    def __init__(self, database: Database, selection: Selection) -> None:
        """Begin to write.

        Args:
            database: opened for writing.
            selection: what was compared of the table, without a condition.

        Raises:
            TableRefusedError: there is no safe way to write into this table.
        """
        self.database: Final = database
        self.selection: Final = selection
        self.table: Final = selection.table.name
        self.fields: Final = tuple(field for field in selection.fields if not field.column.is_generated)
        self._refused = 0
        if any(field.column.is_generated for field in selection.key):
            raise TableRefusedError(f"the key of {self.table} is computed from other columns, so it cannot be written")
        self.prepare()
        self.foreign_keys: Final = self._foreign_keys()
        self._has_rows = False

    # -- what each database does in its own way

    @abstractmethod
    def prepare(self) -> None:
        """Refuse the table if something would happen that nobody asked for, and set what writing needs."""

    @abstractmethod
    def references(self) -> Iterable[Sequence[str]]:
        """Foreign keys of this table, and those of others that refer to it.

        Of each column: the name of the foreign key, its table and the column, and table and column that it refers to.
        """

    @abstractmethod
    def stored(self, field: Field) -> str:
        """SQL for a value as a text from which a database of the same kind makes exactly this value."""

    @abstractmethod
    def literal(self, field: Field, *, is_stored: bool) -> Callable[[str], str]:
        """What makes SQL for a value of such a text; else of text of the field's kind."""

    #: Of the rows that are looked at before they are written. Rows that somebody else holds are left to them.
    lock = " for update skip locked"
    #: Of the rows that written ones refer to.
    lock_parents = " for key share"
    emptying = f"truncate {ROWS}"
    dropping = "drop table if exists pg_temp.{}"

    def settings(self) -> Sequence[str]:
        """What :meth:`prepare` has set, for those who run the statements themselves."""
        return ()

    def beginning(self) -> Iterator[str]:
        """Of a transaction."""
        yield "start transaction"

    def ending(self) -> Iterator[str]:
        """Of a transaction."""
        yield "commit"

    def unchanged(self) -> Iterator[str]:
        """Names of columns that an update has to keep as they are."""
        yield from ()

    def update(self, names: Sequence[str]) -> str:
        """Change these columns in the rows of the table that have the keys of the batch."""
        changes = ", ".join(f"{name} = r.{name}" for name in names)
        return f"update {self.table} as t set {changes} from {ROWS} r where {self.same_key}"

    def delete(self) -> str:
        """Remove them."""
        return f"delete from {self.table} where {self.in_batch}"

    #: Between the columns and the values of an insert.
    overriding = ""

    def count_on(self, table: str) -> Iterator[str]:
        """Have the database number its next rows after those of a table."""
        del table
        yield from ()

    def same_fields(self, other: Selection) -> tuple[Field, ...]:
        """What is written, as the other table calls it."""
        pairs = zip(other.fields, self.selection.fields, strict=True)
        return tuple(field for field, mine in pairs if not mine.column.is_generated)

    def _foreign_keys(self) -> list[ForeignKey]:
        keys: dict[tuple[str, str, str], list[tuple[str, str]]] = {}
        for name, table, column, parent, parent_column in self.references():
            keys.setdefault((name, table, parent), []).append((column, parent_column))
        return [
            ForeignKey(table, tuple(column for column, _ in columns), parent, tuple(column for _, column in columns))
            for (_, table, parent), columns in keys.items()
        ]

    # -- SQL that all understand

    def names(self, columns: Sequence[Field | Column], prefix: str = "") -> str:
        """Their list."""
        return ", ".join(f"{prefix}{self.database.quote(column.name)}" for column in columns)

    @property
    def same_key(self) -> str:
        """Row ``t`` of the table and row ``r`` of the batch are the same."""
        quoted = [self.database.quote(field.name) for field in self.selection.key]
        return " and ".join(f"t.{name} = r.{name}" for name in quoted)

    @property
    def in_batch(self) -> str:
        """A row has a key of the batch."""
        key = self.names(self.selection.key)
        return f"({key}) in (select {key} from {ROWS})"

    def put(self, batch: Batch) -> None:
        """Put a batch into the temporary table, which is made first if need be."""
        if not self._has_rows:
            # The outer join allows NULL in each column.
            self.database.ask(
                f"create temporary table {ROWS} as select 0 as {NUMBER}, {self.names(self.fields, 't.')}"
                f" from (select 1 as one) as o left join {self.table} as t on 1 = 0 limit 0"
            )
            self._has_rows = True
        self.database.ask(self.emptying)
        self.fill(batch)

    def fill(self, batch: Batch) -> None:
        """Put it there."""
        literals = self._literals(batch)
        columns = f"{NUMBER}, {self.names(self.fields[: len(literals)])}"
        for start in range(0, len(batch.rows), _ROWS_PER_STATEMENT):
            rows = enumerate(batch.rows[start : start + _ROWS_PER_STATEMENT], start)
            lines = (f"({number}, {', '.join(_values(literals, row))})" for number, row in rows)
            self.database.ask(f"insert into {ROWS} ({columns}) values {', '.join(lines)}")

    def _literals(self, batch: Batch) -> list[Callable[[str], str]]:
        fields = self.selection.key if batch.is_deletion else self.fields
        return [self.literal(field, is_stored=batch.is_stored) for field in fields]

    def write_rows(self, *, is_deletion: bool) -> Iterator[str]:
        """Make the table's rows equal to those of the batch."""
        if is_deletion:
            yield self.delete()
            return
        quoted = [self.database.quote(field.name) for field in self._changing()]
        if quoted:
            yield self.update(quoted)
        yield from self._insert_new()

    def replace_rows(self) -> Iterator[str]:
        """The same for rows that exchange unique values: they are taken out of the table and put back changed."""
        selected = {field.name for field in self.fields}
        columns = [column for column in self.selection.table.columns if not column.is_generated]
        values = (f"{'r' if column.name in selected else 't'}.{self.database.quote(column.name)}" for column in columns)
        yield self.dropping.format(KEPT)
        yield (
            f"create temporary table {KEPT} as select {', '.join(values)}"
            f" from {self.table} as t join {ROWS} as r on {self.same_key}"
        )
        yield self.delete()
        yield f"insert into {self.table} ({self.names(columns)}){self.overriding} select * from {KEPT}"
        yield from self._insert_new()

    def _changing(self) -> list[Field]:
        """Of a key only text can be written in two ways: a collation may hold 'Ann' and 'ann' for the same."""
        length = self.selection.key_length
        return [field for place, field in enumerate(self.fields) if place >= length or _is_text(field)]

    def _insert_new(self) -> Iterator[str]:
        new = f"not exists (select 1 from {self.table} as t where {self.same_key})"
        yield (
            f"insert into {self.table} ({self.names(self.fields)}){self.overriding}"
            f" select {self.names(self.fields, 'r.')} from {ROWS} as r where {new}"
        )
        yield from self.count_on(ROWS)

    def script(self, batch: Batch, compared: Elements, left: dict[int, str]) -> Iterator[str]:
        """Lines of SQL that do the same row by row, for people who want to read or to run them.

        Args:
            batch: the rows.
            compared: as for :meth:`write`.
            left: what :meth:`check` found; of these rows only a comment tells.
        """
        yield from map("{};\n".format, self.beginning())
        literals = self._literals(batch)
        exist = among(batch.keys, compared.keys).tolist()
        for key, row, exists in zip(batch.keys.tolist(), batch.rows, exist, strict=True):
            if key in left:
                names = ", ".join(f"{one.name} {value}" for one, value in zip(self.selection.key, row, strict=False))
                yield f"-- {' '.join(f'{names} left out: {left[key]}'.split())}\n"  # a value may have several lines
            else:
                yield from map("{};\n".format, self._write_one(_values(literals, row), batch, exists=exists))
        if not batch.is_deletion:
            yield from map("{};\n".format, self.count_on(self.table))
        yield from map("{};\n".format, self.ending())

    def _write_one(self, values: Sequence[str], batch: Batch, *, exists: bool) -> Iterator[str]:
        fields = self.fields[: len(values)]
        pairs = [f"{self.database.quote(field.name)} = {value}" for field, value in zip(fields, values, strict=True)]
        where = f"where {' and '.join(pairs[: self.selection.key_length])}"
        changes = [pair for field, pair in zip(fields, pairs, strict=True) if field in self._changing()]
        if batch.is_deletion:
            yield f"delete from {self.table} {where}"
        elif not exists:
            yield f"insert into {self.table} ({self.names(self.fields)}){self.overriding} values ({', '.join(values)})"
        elif changes:
            changes += [f"{name} = {name}" for name in self.unchanged()]
            yield f"update {self.table} set {', '.join(changes)} {where}"

    # -- the way of a batch

    def write(self, batch: Batch, compared: Elements) -> dict[int, str]:
        """Write rows, in one transaction if the database takes all of them, else in several.

        Args:
            batch: the rows.
            compared: all rows of this table that differed, as they were then, ascending by key.

        Returns:
            Why rows were left as they are, by key.
        """
        both = not batch.is_deletion and self.checks_foreign_keys
        ways = [partial(self._write, compared=compared, replacing=way) for way in ((False, True) if both else (False,))]
        return self._try(batch, ways)

    def check(self, batch: Batch) -> dict[int, str]:
        """Why :meth:`write` would leave rows for the sake of foreign keys, by key. Nothing is written or locked."""
        left = self._try(batch, [self._check]) if self.foreign_keys else {}
        later = f"{_REFERRED_TO}; --apply tries it again when those are repaired"
        return {key: later if reason == _REFERRED_TO else reason for key, reason in left.items()}

    def _try(self, batch: Batch, ways: Sequence[Callable[[Batch], Reasons]]) -> dict[int, str]:
        """One way after the other, and then with half of the rows, until the database takes them."""
        refused: RowsRefusedError | None = None
        for way in ways:
            try:
                left = way(batch)
            except RowsRefusedError as error:
                refused = refused or error
            else:
                return {int(batch.keys[number]): reason for number, reason in left.items()}
        if len(batch.rows) == 1 or self._refused >= _REFUSED_MAX:
            self._refused += 1
            return dict.fromkeys(batch.keys.tolist(), str(refused))
        first, second = batch.split()
        return self._try(first, ways) | self._try(second, ways)

    def _check(self, batch: Batch) -> Reasons:
        self.put(batch)
        return self._drop_breaking(batch, "")

    def _write(self, batch: Batch, compared: Elements, *, replacing: bool) -> Reasons:
        self.put(batch)
        with self._transaction():
            left = self._drop(self._written_meanwhile(batch, compared))
            left |= self._drop_breaking(batch, self.lock_parents)
            if len(left) < len(batch.rows):
                for statement in self.replace_rows() if replacing else self.write_rows(is_deletion=batch.is_deletion):
                    self.database.ask(statement)
        return left

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            for statement in self.beginning():
                self.database.ask(statement)
            yield
            for statement in self.ending():
                self.database.ask(statement)
        except BaseException:
            with suppress(DatabaseError):
                self.database.ask("rollback")
            raise

    def _written_meanwhile(self, batch: Batch, compared: Elements) -> Reasons:
        """Lock the rows, and find those that are no longer what was compared."""
        found = self.database.ask(self.database.rows_query(self.selection, self.in_batch) + self.lock)
        columns = [[int(number) % 2**64 for number in column] for column in zip(*found, strict=True)] or [[], []]
        now = Elements(*(np.array(column, np.uint64) for column in columns))
        places = np.minimum(np.searchsorted(compared.keys, batch.keys), max(0, len(compared) - 1))
        before = compared.take(places[compared.keys[places] == batch.keys]) if len(compared) else compared
        new = now.without(before)
        # Under a collation another spelling of a key is the same row, and may have been compared as well.
        new = new.take(~among(new.digests, compared.digests))
        if len(np.setdiff1d(new.keys, batch.keys)):
            raise RowsRefusedError("another row has this key, written differently")
        moved = among(batch.keys, np.concatenate((new.keys, before.without(now).keys)))
        return dict.fromkeys(np.flatnonzero(moved).tolist(), "somebody else changes it")

    @property
    def refers_to_itself(self) -> bool:
        """Rows of the table name others of it, such as a parent."""
        return any(foreign.table == foreign.parent for foreign in self.foreign_keys)

    def _drop_breaking(self, batch: Batch, lock_parents: str) -> Reasons:
        """Take out rows that would break a reference, then those that depend on them, and so on."""
        left: Reasons = {}
        for _ in range(_ROUNDS_MAX):
            more = self._drop(self._breaking_references(lock_parents, is_deletion=batch.is_deletion))
            if not more:
                return left
            left |= more
        return dict.fromkeys(range(len(batch.rows)), "it depends on a row that is left, through many others")

    def _breaking_references(self, lock_parents: str, *, is_deletion: bool) -> Reasons:
        """Rows that must stay as they are, or some row would refer to one that does not exist."""
        if self.refers_to_itself:
            self.database.ask(self.dropping.format(COPY))
            self.database.ask(f"create temporary table {COPY} as select * from {ROWS}")
        left: Reasons = {}
        for foreign in self.foreign_keys:
            if foreign.parent == self.table:
                left |= self._with_children(foreign, is_deletion=is_deletion)
            if foreign.table == self.table and self.checks_foreign_keys and not is_deletion:
                left |= self._without_parent(foreign, lock_parents)
        return left

    def _list(self, alias: str, columns: Iterable[str]) -> str:
        return ", ".join(f"{alias}.{self.database.quote(name)}" for name in columns)

    def _outside(self, alias: str) -> str:
        """A row of this table is not in the batch."""
        key = [field.name for field in self.selection.key]
        return f"({self._list(alias, key)}) not in (select {self._list('o', key)} from {COPY} as o)"

    def _with_children(self, foreign: ForeignKey, *, is_deletion: bool) -> Reasons:
        """Rows to which others refer, by what is to be deleted or changed of them."""
        written = {field.name for field in self.fields[self.selection.key_length :]}
        changing = [self.database.quote(name) for name in foreign.parent_columns if name in written]
        if not is_deletion and not changing:
            return {}
        children, reason = f"{foreign.table} as c", f"rows of {foreign.table} refer to it; repair {foreign.table} first"
        if foreign.table == self.table:
            children, reason = f"{children} where {self._outside('c')}", _REFERRED_TO
        query = (
            f"select r.{NUMBER} from {ROWS} as r join {self.table} as t on {self.same_key}"
            f" where ({self._list('t', foreign.parent_columns)}) in"
            f" (select {self._list('c', foreign.columns)} from {children})"
        )
        if not is_deletion:
            query += f" and ({' and '.join(f't.{name} = r.{name}' for name in changing)}) is not true"
        return dict.fromkeys((number for (number,) in self.database.ask(query)), reason)

    def _without_parent(self, foreign: ForeignKey, lock: str) -> Reasons:
        """Rows that refer to one that does not exist."""
        if not {field.name for field in self.fields}.issuperset(foreign.columns):
            return {}
        is_own = foreign.parent == self.table
        names, parents = self._list("r", foreign.columns), self._list("p", foreign.parent_columns)
        if lock:
            needed = f"({parents}) in (select {names} from {ROWS} as r)"
            self.database.ask(f"select 1 from {foreign.parent} as p where {needed}{lock}")
        exists = [f"exists (select 1 from {foreign.parent} as p where ({parents}) = ({names})"]
        if is_own:
            exists = [f"{exists[0]} and {self._outside('p')}", f"({names}) in (select {parents} from {COPY} as p"]
        is_given = " and ".join(f"r.{self.database.quote(name)} is not null" for name in foreign.columns)
        queries = (f"select r.{NUMBER} from {ROWS} as r where {is_given} and ({one})) is not true" for one in exists)
        left = set.intersection(*({number for (number,) in self.database.ask(query)} for query in queries))
        reason = f"it refers to a row that {foreign.parent} does not have; repair {foreign.parent} first"
        return dict.fromkeys(left, reason)

    def _drop(self, left: Reasons) -> Reasons:
        """Take rows out of the batch."""
        if left:
            self.database.ask(f"delete from {ROWS} where {NUMBER} in ({', '.join(map(str, left))})")
        return left


def _values(literals: Sequence[Callable[[str], str]], row: RowText) -> list[str]:
    return ["null" if value is None else literal(value) for literal, value in zip(literals, row, strict=True)]


def _is_text(field: Field) -> bool:
    return field.column.kind is Kind.TEXT or (field.column.kind is Kind.ANY and not field.column.is_integer)


def string_literal(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def number_literal(value: str) -> str:
    """Without quotes, so that no database makes text of it; whatever else stands there is quoted."""
    return value if _is_number(value) else string_literal(value)
