"""What writing needs of each kind of database."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from antientropy.tables.dialects.base import Database
from antientropy.tables.dialects.writer import NUMBER, ROWS, Batch, Writer
from antientropy.tables.difference import RowText
from antientropy.tables.errors import DatabaseError, TableRefusedError
from antientropy.tables.schema import Field, Kind, Selection

_is_number: Final = re.compile(r"-?\d+(\.\d+)?").fullmatch


def open_writer(database: Database, selection: Selection) -> Writer:
    """The writer for a database that was opened for writing.

    Raises:
        TableRefusedError: there is no safe way to write into this table.
    """
    return _WRITERS[database.kind](database, selection)


def _quoted(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def _number(value: str) -> str:
    """Without quotes, so that no database makes text of it; whatever else stands there is quoted."""
    return value if _is_number(value) else _quoted(value)


class _PostgresqlWriter(Writer):
    """As a replica writes: without triggers and without the database's own foreign keys, if its user may do that."""

    def prepare(self) -> None:
        ask = self.database.ask
        table = f"{_quoted(self.table)}::regclass"
        if ask("select to_regclass('pg_dist_partition') is not null")[0][0] and ask(
            f"select 1 from pg_dist_partition where logicalrelid = {table}"
        ):
            raise TableRefusedError(
                f"{self.table} lies in shards of Citus, where its rows cannot be locked together; it can be compared,"
                " and be the --source of a repair, but not be written"
            )
        ask("set lock_timeout = '500ms'")
        try:
            ask("set session_replication_role = replica")
        except DatabaseError:
            self.checks_foreign_keys = False
        firing = "'A', 'R'" if self.checks_foreign_keys else "'A', 'O'"
        found = ask(
            f"""select name::text, enabled::text from (
                select tgname name, tgenabled enabled, tgrelid relation from pg_trigger where not tgisinternal
                union all select rulename, ev_enabled, ev_class from pg_rewrite where ev_type <> '1') t
            where enabled in ({firing})
                and relation in (select {table} union all select relid from pg_partition_tree({table}))
            order by 1 limit 1"""
        )
        for name, enabled in found:
            if enabled == "O":
                raise TableRefusedError(
                    f"{self.table} has a trigger, {name}, which would run for each repaired row, and this user may not"
                    " switch it off; let a superuser run: grant set on parameter session_replication_role to"
                    " this_user (PostgreSQL 15), or repair as a superuser"
                )
            raise TableRefusedError(
                f"{self.table} has a trigger, {name}, which runs even for replicas, and so for each repaired row;"
                f" disable it meanwhile: alter table {self.table} disable trigger {name}"
            )
        self._sequences = ask(
            f"""select distinct a.attname::text, s.oid::regclass::text from pg_attribute a
            left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
            join pg_depend on (classid, refclassid, refobjid, refobjsubid)
                    = ('pg_class'::regclass, 'pg_class'::regclass, a.attrelid, a.attnum)
                or (classid, objid, refclassid) = ('pg_attrdef'::regclass, d.oid, 'pg_class'::regclass)
            join pg_class s on s.relkind = 'S' and s.oid in (objid, refobjid)
            where a.attrelid = {table} and a.attnum > 0"""
        )

    def references(self) -> Iterable[Sequence[str]]:
        table = f"{_quoted(self.table)}::regclass"
        # Not again for each partition.
        return self.database.ask(
            f"""select conname::text, conrelid::regclass::text, one.attname::text,
                confrelid::regclass::text, other.attname::text
            from pg_constraint c cross join unnest(conkey, confkey) k(number, parent_number)
            join pg_attribute one on one.attrelid = conrelid and one.attnum = number
            join pg_attribute other on other.attrelid = confrelid and other.attnum = parent_number
            where contype = 'f' and {table} in (conrelid, confrelid) and not exists (
                select from pg_constraint p where p.oid = c.conparentid and {table} in (p.conrelid, p.confrelid))"""
        )

    def settings(self) -> Sequence[str]:
        role = ["set session_replication_role = replica"] if self.checks_foreign_keys else []
        return ["set timezone = 'UTC'", *role]

    def stored(self, field: Field) -> str:
        return f"{self.database.quote(field.name)}::text"

    def literal(self, field: Field, *, is_stored: bool) -> Callable[[str], str]:
        """Text in quotes becomes whatever the column is."""
        if is_stored:
            return _quoted
        convert = _input_of(field)
        return lambda value: _quoted(convert(value))

    def fill(self, batch: Batch) -> None:
        """By COPY; and the database learns how many there are, so that it finds them by its index."""
        fields = self.selection.key if batch.is_deletion else self.fields
        rows: Iterable[RowText] = batch.rows
        if not batch.is_stored:
            inputs = [_input_of(field) for field in fields]
            rows = (tuple(value and convert(value) for convert, value in zip(inputs, row, strict=True)) for row in rows)
        database: Any = self.database  # only this one has COPY
        database.copy(f"{ROWS} ({NUMBER}, {self.names(fields)})", ((number, *row) for number, row in enumerate(rows)))
        self.database.ask(f"analyze {ROWS}")

    #: Identities are written as they are.
    overriding = " overriding system value"

    def count_on(self, table: str) -> Iterator[str]:
        """By the sequences, where these count upwards."""
        written = {field.name for field in self.fields}
        for column, sequence in self._sequences:
            if column in written:
                steps = "ceil((greatest - last_value)::numeric / step)::bigint"
                yield (
                    f"select setval({_quoted(sequence)}, last_value + step * {steps})"
                    f" from {sequence}, (select max({self.database.quote(column)})::bigint greatest from {table}) r,"
                    f" (select seqincrement step from pg_sequence where seqrelid = {_quoted(sequence)}::regclass) s"
                    " where step > 0 and greatest >= last_value"
                )


def _input_of(field: Field) -> Callable[[str], str]:
    """What makes the text that PostgreSQL reads of one that all databases share."""
    if field.kind is Kind.BYTES:
        return "\\x{}".format
    return _array if field.column.kind is Kind.ARRAY else str


def _array(text: str) -> str:
    """``{1,"two",null}`` of ``[1, "two", null]``."""

    def written(value: object) -> str:
        if isinstance(value, list):
            return f"{{{','.join(map(written, value))}}}"
        if isinstance(value, str):
            escaped = value.replace("\\", "\\\\").replace('"', '\\"')
            return f'"{escaped}"'
        return json.dumps(value)

    return written(json.loads(text, parse_float=str, parse_int=str))


class _MysqlWriter(Writer):
    """Triggers cannot be switched off there, so tables that have some are refused."""

    lock_parents = " lock in share mode"
    dropping = "drop temporary table if exists {}"

    def prepare(self) -> None:
        ask = self.database.ask
        for statement in self.settings():
            ask(statement)
        ask("set session transaction isolation level read committed")
        ask("set innodb_lock_wait_timeout = 1")
        parts = [part.replace("``", "`") for part in re.findall("`((?:[^`]|``)+)`", self.table)]
        self._schema, self._name = parts if len(parts) > 1 else (ask("select database()")[0][0], parts[0])
        schema, name = _quoted(self._schema), _quoted(self._name)
        ((engine,),) = ask(
            f"select engine from information_schema.tables where table_schema = {schema} and table_name = {name}"
        )
        if engine != "InnoDB":
            raise TableRefusedError(
                f"{self._name} is a table of {engine}, which has no transactions, so what fails in the middle would"
                f" stay so; change it: alter table {self._name} engine = InnoDB"
            )
        if not ask(
            f"""select 1 from (
                select privilege_type, '%' s, {name} t from information_schema.user_privileges
                union all select privilege_type, table_schema, {name} from information_schema.schema_privileges
                union all select privilege_type, table_schema, table_name from information_schema.table_privileges) p
            where privilege_type = 'TRIGGER' and {schema} like s and t = {name} limit 1"""
        ):
            raise TableRefusedError(
                f"without the right to see them nobody knows whether {self._name} has triggers, which would run for"
                f" each repaired row; grant it: grant trigger on {self._name} to this_user"
            )
        triggers = ask(
            f"""select trigger_name from information_schema.triggers
            where event_object_schema = {schema} and event_object_table = {name}"""
        )
        if triggers:
            raise TableRefusedError(
                f"{self._name} has a trigger, {triggers[0][0]}, which would run for each repaired row, and this"
                " database cannot switch it off; drop it, repair, and create it again"
            )

    def references(self) -> Iterable[Sequence[str]]:
        this = f"({_quoted(self._schema)}, {_quoted(self._name)})"
        found = self.database.ask(
            f"""select constraint_name, column_name, referenced_column_name,
                table_schema, table_name, referenced_table_schema, referenced_table_name
            from information_schema.key_column_usage where referenced_table_name is not null
                and {this} in ((table_schema, table_name), (referenced_table_schema, referenced_table_name))
            order by ordinal_position"""
        )
        for name, column, parent_column, *tables in found:
            yield name, self._full(*tables[:2]), column, self._full(*tables[2:]), parent_column

    def _full(self, schema: str, name: str) -> str:
        if (schema, name) == (self._schema, self._name):
            return self.table
        return f"{self.database.quote(schema)}.{self.database.quote(name)}"

    def settings(self) -> Sequence[str]:
        """Of the session: 0 is a value, a backslash is one, and nothing is cut off in silence."""
        return (
            "set time_zone = '+00:00'",
            "set sql_mode = 'NO_AUTO_VALUE_ON_ZERO,NO_BACKSLASH_ESCAPES,STRICT_ALL_TABLES'",
            "set foreign_key_checks = 0",
        )

    def stored(self, field: Field) -> str:
        """Its texts are exact; of places on a map the bytes are."""
        if field.kind is Kind.OTHER:
            return f"hex({self.database.quote(field.name)})"
        return self.database.text(field)

    def literal(self, field: Field, *, is_stored: bool) -> Callable[[str], str]:
        """Bits are made of numbers, not of text."""
        if field.kind is Kind.BYTES or (field.kind is Kind.OTHER and is_stored):
            return "x'{}'".format
        return _number if field.kind is Kind.NUMBER else _quoted

    def unchanged(self) -> Iterator[str]:
        """Those that are not compared, since one may take the time of each change."""
        known = {field.name for field in self.fields}
        for column in self.selection.table.columns:
            if column.name not in known and not column.is_generated:
                yield self.database.quote(column.name)

    def update(self, names: Sequence[str]) -> str:
        changes = [f"t.{name} = r.{name}" for name in names] + [f"t.{name} = t.{name}" for name in self.unchanged()]
        return f"update {self.table} as t join {ROWS} as r on {self.same_key} set {', '.join(changes)}"

    def delete(self) -> str:
        return f"delete t from {self.table} as t join {ROWS} as r on {self.same_key}"


class _SqliteWriter(Writer):
    """One writer at a time: nobody else can come between."""

    lock = lock_parents = ""
    emptying = f"delete from {ROWS}"
    dropping = "drop table if exists temp.{}"

    def prepare(self) -> None:
        self.database.ask("pragma foreign_keys = off")
        self._name = _quoted(self.table[1:-1].replace('""', '"'))

    def references(self) -> Iterable[Sequence[str]]:
        # A key of which no column is named is the primary one.
        found = self.database.ask(
            f"""select f.id, child.name, f."from", parent.name, coalesce(f."to", p.name)
            from sqlite_schema child join pragma_foreign_key_list(child.name) f
            join sqlite_schema parent on parent.type = 'table' and parent.name = f."table" collate nocase
            left join pragma_table_info(parent.name) p on f."to" is null and p.pk = f.seq + 1
            where child.type = 'table' and {self._name} in (child.name, parent.name) order by f.seq"""
        )
        quote = self.database.quote
        return [(name, quote(table), column, quote(parent), other) for name, table, column, parent, other in found]

    def beginning(self) -> Iterator[str]:
        """Triggers cannot be switched off, but for the transaction nobody sees that they are gone."""
        yield "begin immediate"
        self._triggers = self.database.ask(
            f"""select name, sql from sqlite_schema
            where type = 'trigger' and tbl_name = {self._name} collate nocase order by rowid"""
        )
        for name, _ in self._triggers:
            yield f"drop trigger {self.database.quote(name)}"

    def ending(self) -> Iterator[str]:
        for _, sql in self._triggers:
            yield sql
        yield "commit"

    def stored(self, field: Field) -> str:
        """A literal of SQLite itself, where that is exact: it ends at a zero byte, and knows nothing infinite."""
        name = self.database.quote(field.name)
        return f"""cast(case when {name} is null then null
            when typeof({name}) = 'text' and length({name}) <> length(cast({name} as blob))
                then 'cast(x''' || hex({name}) || ''' as text)'
            when typeof({name}) = 'real' and abs({name}) = 9e999 then iif({name} > 0, '9e999', '-9e999')
            else quote({name}) end as blob)"""

    def literal(self, field: Field, *, is_stored: bool) -> Callable[[str], str]:
        """Numbers without quotes, since a column takes what it gets."""
        if is_stored:
            return str
        if field.kind is Kind.BYTES:
            return "x'{}'".format
        if field.kind is Kind.NUMBER:
            return _short_number
        return _number if field.kind is Kind.FLOAT else _quoted


def _short_number(value: str) -> str:
    """What SQLite keeps exactly as a number: 64 bits, or a float. A longer one stays a text."""
    return _number(value) if len(value) <= (15 if "." in value else 18) else _quoted(value)


_WRITERS: Final[dict[str, type[Writer]]] = {
    "postgresql": _PostgresqlWriter,
    "mysql": _MysqlWriter,
    "sqlite": _SqliteWriter,
}
