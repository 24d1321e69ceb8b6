"""Writes to SQLite tables. No row locks are needed, because SQLite allows only one writer at a time.

SQLite cannot disable triggers, so they are dropped and recreated within the transaction, which no other connection can
observe. Triggers that maintain a virtual table, such as a full-text index, are left in place.
"""

from __future__ import annotations

import math
import re
import sqlite3
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final

from gossiper_tools.tablediff.capacity import Capacity
from gossiper_tools.tablediff.dialects.sqlite.affinity import Affinity, find_affinity, predict_stored_value
from gossiper_tools.tablediff.dialects.sqlite.database import Sqlite
from gossiper_tools.tablediff.dialects.target import (
    Action,
    ForeignKey,
    Parameters,
    Target,
    WriteRequest,
    group_foreign_keys,
    quote_value,
)
from gossiper_tools.tablediff.errors import DatabaseError, ReadInterruptedError, Risk, TableRejectedError
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Field, Kind
from gossiper_tools.tablediff.values import (
    DYNAMIC_PARSERS,
    Converter,
    Invalid,
    RawValue,
    choose_time_format,
    choose_uuid_format,
    find_differing_fields,
    format_number,
)

#: A foreign key that names no parent column references the parent's primary key.
_FOREIGN_KEYS_QUERY: Final = """select f.id, child.name, coalesce(parent.name, f."table"), c.name, p.name
    from sqlite_schema child join pragma_foreign_key_list(child.name) f
    join pragma_table_xinfo(child.name) c on c.name = f."from" collate nocase
    left join sqlite_schema parent on parent.type = 'table' and parent.name = f."table" collate nocase
    left join pragma_table_xinfo(parent.name) p on iif(f."to" is null, p.pk = f.seq + 1, p.name = f."to" collate nocase)
    where child.type = 'table' and ? in (child.name, parent.name) order by f.seq"""
#: A primary key without an index is the rowid. It accepts only integers, and replaces NULL with a new number.
_IS_ROWID: Final = "(c.pk and not exists (select 1 from pragma_index_list(t.name) where origin = 'pk'))"
_COLUMNS: Final = "pragma_table_list(?) t join pragma_table_xinfo(t.name) c"
_STRICT_COLUMNS_QUERY: Final = f"select c.name from {_COLUMNS} where t.strict or {_IS_ROWID}"
_IS_REQUIRED_QUERY: Final = f'select c.name, c."notnull" or {_IS_ROWID} from {_COLUMNS}'
#: The decimals that are short enough for SQLite to convert them to the nearest float.
_SHORT_DECIMAL: Final = re.compile(r"-?\d{1,11}\.\d{1,4}")
#: The exponent of the largest power of two that is an SQLite integer.
_SHIFT_MAX: Final = 62


def create_target(request: WriteRequest) -> Target:
    """Inspect an SQLite table for writing."""
    return _SqliteTarget(request)


class _SqliteTarget(Target):
    """An SQLite table. ``OR ABORT`` overrides an ``ON CONFLICT`` clause that would replace or ignore rows."""

    row_lock_clause = ""
    insert_verb = "insert or abort"
    update_verb = "update or abort"
    script_hint = "sqlite3 -bail DATABASE < FILE"

    def inspect(self) -> None:
        assert isinstance(self.database, Sqlite)  # noqa: S101 - This only narrows the type.
        self._file = self.database
        ((self._encoding,),) = self.database.execute("pragma encoding")
        self._strict_columns = {
            name for (name,) in self.database.execute(_STRICT_COLUMNS_QUERY, (self.table.name.name,))
        }
        self._index_triggers: set[str] = set()
        self._index_triggers = self._find_index_triggers()
        self._suspended_triggers = self._list_suspended_triggers()
        self.note_suspended_triggers([trigger for trigger, _ in self._suspended_triggers])

    def fetch_foreign_keys(self, name: TableName) -> tuple[list[ForeignKey], list[ForeignKey]]:
        columns: dict[tuple[int, TableName, TableName], list[tuple[str, str]]] = {}
        for number, child, parent, *pair in self.database.execute(_FOREIGN_KEYS_QUERY, (name.name,)):
            if pair[1] is None:
                raise TableRejectedError(
                    f"a foreign key of {child} references a column of {parent} that does not exist, so it cannot be"
                    " checked; correct the schema"
                )
            key = (number, TableName("main", child), TableName("main", parent))
            columns.setdefault(key, []).append((pair[0], pair[1]))
        return group_foreign_keys(name, columns, cascades=False)

    def fetch_capacities(self) -> dict[str, Capacity]:
        rows = self.database.execute(_IS_REQUIRED_QUERY, (self.table.name.name,))
        return {name: Capacity(is_nullable=not is_required) for name, is_required in rows}

    def _find_index_triggers(self) -> set[str]:
        """Return the triggers that write to a virtual table, and must therefore fire."""
        triggers = {trigger for trigger, _ in self._list_suspended_triggers()}
        virtual_tables = {
            name for (name,) in self.database.execute("select name from pragma_table_list where type = 'virtual'")
        }
        if not triggers or not virtual_tables:
            return set()
        table, fields = self.table.sql_name, (*self.fields, *self.kept_fields)
        assignments = ", ".join(f"{self.database.quote(field.name)} = null" for field in fields)
        writes: list[tuple[str, str]] = []
        try:
            for statement in (
                f"insert into {table} default values",
                f"update {table} set {assignments}",
                f"delete from {table}",
            ):
                writes += self._file.list_written_tables(statement)
        except ReadInterruptedError:
            raise
        except DatabaseError as error:
            self.require(Risk.TRIGGERS, f"its triggers may maintain a virtual table, but cannot run here ({error})")
            return set()
        index_triggers = {trigger for trigger, written in writes if written in virtual_tables} & triggers
        if mixed := sorted({trigger for trigger, written in writes if written not in virtual_tables} & index_triggers):
            self.require(
                Risk.TRIGGERS,
                f"the triggers {', '.join(mixed)} must fire to maintain an index, but also write to other tables",
            )
        return index_triggers

    def _list_suspended_triggers(self) -> list[tuple[str, str]]:
        """Return the name and the definition of each trigger that is dropped while rows are written.

        Raises:
            TableRejectedError: A definition is followed by further text, which a script would execute.
        """
        query = (
            "select name, sql from sqlite_schema where type = 'trigger' and tbl_name = ? collate nocase order by rowid"
        )
        triggers = [
            row for row in self.database.execute(query, (self.table.name.name,)) if row[0] not in self._index_triggers
        ]
        for name, sql in triggers:
            if any(char == ";" and sqlite3.complete_statement(sql[: index + 1]) for index, char in enumerate(sql)):
                raise TableRejectedError(f"the definition of the trigger {name} contains more than one statement")
        return triggers

    def is_enforcing(self, action: Action, *, is_joint: bool) -> bool:
        del action, is_joint
        return False

    def render_setup(self, *, is_enforcing: bool, is_joint: bool) -> list[str]:
        del is_enforcing, is_joint
        self._suspended_triggers = self._list_suspended_triggers()
        return [f"drop trigger {self.database.quote(name)}" for name, _ in self._suspended_triggers]

    def render_teardown(self) -> list[str]:
        return [sql for _, sql in self._suspended_triggers]

    def make_encoder(self, field: Field) -> Converter:
        """Return a function that stores a value in the form that the column's other values have.

        Raises:
            TableRejectedError: The column stores its values in an unknown form, such as Unix times.
        """
        if field.kind is Kind.DYNAMIC:
            return lambda value: value
        samples, type_ = self.fetch_samples(field.column), field.column.type
        invalid = [raw for raw in samples if isinstance(DYNAMIC_PARSERS[field.kind](raw), Invalid)]
        is_temporal = field.kind in (Kind.TIMESTAMP, Kind.DATE, Kind.TIME)
        # The affinity cannot tell, because that of DATETIME is numeric too.
        is_numeric_column = any(word in type_ for word in ("int", "real", "floa", "doub"))
        if 2 * len(invalid) > len(samples) or (is_temporal and is_numeric_column and not samples):
            content = f"values such as {quote_value(invalid[0])}" if invalid else f"{type_} values"
            raise TableRejectedError(
                f"column {field.name} of {self.table.name.name} holds {content}, so it is unknown in which form a"
                f" {field.kind} value must be written; leave it out with --exclude-columns"
            )
        if field.kind is Kind.UUID:
            return choose_uuid_format(
                samples, "hex" if "(32)" in type_ else "bytes" if "blob" in type_ or "(16)" in type_ else "text"
            )
        if field.kind is Kind.NUMBER:
            return _choose_number_format(find_affinity(type_, is_strict=field.name in self._strict_columns), samples)
        return choose_time_format(field.kind, samples) if is_temporal else lambda value: value

    def has_one_form(self, field: Field) -> bool:
        if field.kind is Kind.NUMBER:
            affinity = find_affinity(field.column.type, is_strict=field.name in self._strict_columns)
            return affinity in (Affinity.NUMERIC, Affinity.REAL)
        return field.kind in (Kind.TEXT, Kind.BYTES, Kind.DYNAMIC)

    def check_stored_value(self, field: Field, value: Any, parameter: Any) -> None:
        """Reject a value that would not be read back as it is, which a script would not notice."""
        if field.column.is_generated:  # It is not written, and some versions of SQLite do not enforce its type.
            return
        stored = predict_stored_value(parameter, field.column.type, is_strict=field.name in self._strict_columns)
        if stored is value:  # Nothing has converted it, so it need not be parsed.
            return
        read_back = self.database.make_parser(field)(stored)
        if find_differing_fields((value,), (read_back,), [field]):
            raise ValueError(f"it would be stored as {'text' if isinstance(stored, str) else repr(stored)}")

    def render_literal(self, parameter: Any) -> str:
        if isinstance(parameter, str):
            if parameter.isprintable():
                return "'" + parameter.replace("'", "''") + "'"
            return f"cast(x'{parameter.encode(self._encoding, 'surrogateescape').hex()}' as text)"
        if isinstance(parameter, bytes):
            return f"x'{parameter.hex()}'"
        if isinstance(parameter, float):
            return _render_float(parameter)
        return "null" if parameter is None else repr(parameter)

    def render_join(self, foreign_key: ForeignKey, parent_qualifier: str, child_qualifier: str) -> str:
        """Return the join condition. A foreign key applies the parent's affinity and collation to the child's value."""
        pairs = zip(foreign_key.parent_columns, foreign_key.columns, strict=True)
        quote = self.database.quote
        return " and ".join(
            f"{parent_qualifier}{quote(parent)} = +{child_qualifier}{quote(child)}" for parent, child in pairs
        )

    def render_tuple_filter(
        self, fields: Sequence[Field], rows: Sequence[Parameters], qualifier: str, parameters: list[Any]
    ) -> str:
        values = ", ".join(f"({', '.join(self.database.bind(value, parameters) for value in row)})" for row in rows)
        return f"({self.render_columns(fields, qualifier)}) in (select * from (values {values}))"

    def execute_rows(self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]) -> int:
        return self._file.execute_writes(self.build_row_statements(action, fields, rows))

    def render_script_frame(self) -> tuple[list[str], list[str]]:
        return ["pragma foreign_keys = off", "begin immediate"], ["commit"]


def _render_float(value: float) -> str:
    """Return SQL for exactly ``value``. SQLite can misround a long decimal, but scales by powers of two exactly."""
    if math.isinf(value):
        return "9e999" if value > 0 else "-9e999"
    if _SHORT_DECIMAL.fullmatch(repr(value)):
        return repr(value)
    fraction, exponent = math.frexp(value)
    mantissa, exponent = int(fraction * 2**53), exponent - 53
    operator = "*" if exponent > 0 else "/"
    count, rest = divmod(abs(exponent), _SHIFT_MAX)
    scaling = "".join(f" {operator} {2**shift}" for shift in [rest] + [_SHIFT_MAX] * count)
    return f"(/* {value!r} */ cast({mantissa} as real){scaling})"


def _choose_number_format(affinity: Affinity, samples: Sequence[RawValue]) -> Converter:
    """Return the encoder of numbers. A column without an affinity gets text if most of its values are text."""
    is_mostly_text = 2 * sum(isinstance(raw, str) for raw in samples) > len(samples)
    if affinity is Affinity.TEXT or (affinity is Affinity.NONE and is_mostly_text):
        return _encode_number_as_text
    return _encode_number


def _encode_number(value: Any) -> int | float | str:
    """Return an integer or a float if SQLite can store the number exactly as one, and a string otherwise."""
    if isinstance(value, Decimal) and value.is_finite():
        if value == value.to_integral_value() and -(2**63) <= value < 2**63:
            return int(value)
        if format_number(float(value)) != format_number(value):
            return format(value, "f")
    if isinstance(value, int):
        return value
    if math.isnan(value):
        raise ValueError("SQLite would store NULL")
    return float(value)


def _encode_number_as_text(value: Any) -> str:
    return format(value, "f") if isinstance(value, Decimal) else format_number(value)
