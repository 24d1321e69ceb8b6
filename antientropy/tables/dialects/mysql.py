"""Tables in MySQL 8 and MariaDB 10.6 and later. Reading rights are enough."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from antientropy.tables.dialects.base import Database, without_password
from antientropy.tables.dialects.writer import ROWS, Writer, number_literal, string_literal
from antientropy.tables.difference import PART_BYTES, PARTS, Parts
from antientropy.tables.errors import DatabaseError, ReadEndedError, RowsRefusedError, TableRefusedError
from antientropy.tables.iblt import GROUPS, U64, Cells, Elements
from antientropy.tables.schema import Column, Field, Kind, Selection, Table

try:
    import pymysql
except ImportError as error:
    raise DatabaseError("MySQL and MariaDB need PyMySQL: pip install 'gossiper[mysql]'") from error

#: Everything that changes how values are written. ``group_concat`` would cut off long results, and recursion would end
#: after 1,000 rows; MariaDB and MySQL name that differently. Temporary tables on disk take twice as long.
_SETTINGS: Final = """set time_zone = '+00:00', sql_mode = '', max_error_count = 64, group_concat_max_len = 1073741824,
    /*M! max_recursive_iterations = 4194304, */ /*!80000 cte_max_recursion_depth = 4194304, */
    tmp_table_size = 67108864, max_heap_table_size = 67108864"""
_KINDS: Final = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint", "decimal", "bit", "year"), Kind.NUMBER),
    **dict.fromkeys(("float", "double"), Kind.FLOAT),
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "longtext", "enum", "set"), Kind.TEXT),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), Kind.BYTES),
    **dict.fromkeys(("datetime", "timestamp"), Kind.TIMESTAMP),
    "date": Kind.DATE,
    "time": Kind.TIME,
    "uuid": Kind.UUID,
    "json": Kind.JSON,
}
_INTEGERS: Final = ("tinyint", "smallint", "mediumint", "int", "bigint")
#: Error numbers: interrupted, max_statement_time of MariaDB, max_execution_time of MySQL.
_READ_ENDED: Final = (1317, 1969, 3024)
#: Somebody else has a row: a wait that took too long, or a deadlock.
_LOCKED: Final = ((1205,), (1213,))


def connect(url: str, *, writable: bool = False) -> _Mysql:
    """Open ``mysql://user:password@host:3306/database``."""
    title = without_password(url)
    try:
        return _Mysql(options_of(url), title, writable=writable)
    except (AttributeError, TypeError, ValueError) as error:  # PyMySQL does not check what it is given
        raise DatabaseError(f"{title}: this URL cannot be used: {error}") from error


def options_of(url: str) -> dict[str, Any]:
    """What PyMySQL takes; ``?unix_socket=PATH`` and the like are passed on as they are."""
    parts = urlsplit(url)
    return {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or "") or None,
        "password": unquote(parts.password or ""),
        "database": unquote(parts.path.removeprefix("/")) or None,
        **dict(parse_qsl(parts.query)),
    }


class _Mysql(Database):
    """A connection with a snapshot."""

    kind = "mysql"
    quotes = "`"
    division = "div"
    sha256_of_text = sha256_of_bytes = "sha2({}, 256)"
    hashed = "cast(conv(left(sha2({}, 256), 16), 16, 10) as unsigned)"  # faster here than MD5
    fence = " limit 18446744073709551615"

    def __init__(self, options: dict[str, Any], title: str, *, writable: bool) -> None:
        self.title = title
        self._options = {"charset": "utf8mb4", "connect_timeout": 10, **options}
        with self._errors():
            self._connection = pymysql.connect(**self._options)
        self.ask(_SETTINGS)
        if writable:
            self.ask("set autocommit = 1")
        else:
            self.ask("set session transaction isolation level repeatable read")
            self.refresh()

    def cancel(self) -> None:
        with self._errors(), pymysql.connect(**self._options) as other, other.cursor() as cursor:
            thread = self._connection.thread_id()  # type: ignore[no-untyped-call]
            cursor.execute("kill query %s", (thread,))

    def close(self) -> None:
        self._connection.close()
        if (watcher := self.__dict__.get("_watcher")) is not None:
            watcher.close()

    def refresh(self) -> None:
        self.ask("rollback")
        self.ask("start transaction read only")

    def blocks_others(self) -> bool:
        """By the list of processes; without the right to see those of others, or a second connection, never."""
        if self._watcher is None:
            return False
        waiting = "select count(*) from information_schema.processlist where state like '%metadata lock%'"
        with self._errors(), self._watcher.cursor() as cursor:
            cursor.execute(waiting)
            return bool(cursor.fetchall()[0][0])

    @cached_property
    def _watcher(self) -> Any:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(**self._options)
        return None

    def tables(self, schema: str | None = None) -> list[str]:
        """Without views."""
        query = """select if(%s is null, table_name, concat(table_schema, '.', table_name))
            from information_schema.tables
            where table_schema = coalesce(%s, database()) and table_type = 'BASE TABLE' order by 1"""
        return [name for (name,) in self.ask(query, (schema, schema))]

    def describe(self, name: str) -> Table:
        schema, _, table = name.rpartition(".")
        among = "where table_schema = coalesce(%s, database()) and table_name = %s"
        rows = self.ask(
            f"""select column_name, data_type, column_type, is_nullable = 'YES', generation_expression
            from information_schema.columns {among} order by ordinal_position""",
            (schema or None, table),
        )
        if not rows:
            raise TableRefusedError(f"{self.title} has no table {name}")
        columns = tuple(
            Column(
                name=column,
                type=column_type,
                kind=_KINDS.get(type_, Kind.OTHER),
                nullable=bool(nullable),
                is_integer=type_ in _INTEGERS and not (type_ == "bigint" and "unsigned" in column_type),
                is_generated=bool(expression),
            )
            for column, type_, column_type, nullable, expression in rows
        )
        parts = self.ask(
            f"""select index_name, column_name, nullable <> 'YES' and sub_part is null
            from information_schema.statistics {among} and non_unique = 0
            order by index_name <> 'PRIMARY', index_name, seq_in_index""",
            (schema or None, table),
        )
        keys: dict[str, list[tuple[str, bool]]] = {}
        for index, column, whole in parts:
            keys.setdefault(index, []).append((column, bool(whole and column)))
        quoted = ".".join(self.quote(part) for part in (schema, table) if part)
        return Table(
            quoted,
            columns,
            tuple(tuple(column for column, _ in key) for key in keys.values() if all(whole for _, whole in key)),
        )

    def scan(self, selection: Selection, parts: Parts) -> tuple[int, int]:
        """What is kept are variables of the session."""
        where = self.where(selection, self.in_parts(selection, parts))
        self.ask(f"""
            select coalesce(sum(n), 0), coalesce(bit_xor(h), 0), {_concatenated([("h & 16777215", PART_BYTES)])}
            into @antientropy_rows, @antientropy_total, @antientropy_digests
            from {_places(PARTS)} left join (
                select {self.part(selection, parts)} part, count(*) n,
                    bit_xor({self.digest(selection.fields, selection)}) h
                from {selection.table.name}{where} group by 1) r on part = place""")
        ((warnings, rows, digests),) = self.ask("select @@warning_count, @antientropy_rows, @antientropy_total")
        if warnings:
            ((complete,),) = self.ask(f"select count(h) from ({self.rows_query(selection)}) r")
            if rows != complete:
                raise TableRefusedError(
                    f"{selection.table.name}: {rows - complete} rows are longer than max_allowed_packet of"
                    f" {self.title}; raise it, or leave columns out with --columns"
                )
        return int(rows), int(digests)

    def part_digests(self) -> bytes:
        ((digests,),) = self.ask("select @antientropy_digests")
        return bytes(digests)

    def cells(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Cells]:
        """Packed by the database, some thousands in each value, which may not be longer than a packet."""
        packed = _concatenated([("n & 65535", 2), ("h", 8), ("k", 8), ("(g >> 24) & 65535", 2)])
        found = self.ask(f"""
            select coalesce(sum(n), 0), {packed} from {_places(GROUPS * size)}
            left join ({self.cells_query(selection, condition, size)}) c using (place)
            group by place >> 12 order by place >> 12""")
        return int(sum(rows for rows, _ in found)) // GROUPS, Cells.unpack(b"".join(cells for _, cells in found))

    def packed(self, selection: Selection, condition: str | None) -> Elements:
        """16 bytes a row, some thousands of rows in each value."""
        query = f"""select group_concat({_packed("h", 8)}, {_packed("k", 8)} separator '')
            from ({self.rows_query(selection, condition)}) r group by h & 1023"""
        return Elements.unpack(part for (part,) in self.ask(query))

    def ask(self, query: str, parameters: Sequence[Any] | None = None) -> Sequence[Any]:
        with self._errors(), self._connection.cursor() as cursor:
            cursor.execute(query, parameters)
            rows: Sequence[Any] = cursor.fetchall()
            return rows

    def key(self, selection: Selection) -> str:
        key = super().key(selection)
        return f"cast({key} as signed)" if selection.has_integer_key else key

    def numbers(self, digests: U64) -> list[int]:
        """Here digests have no sign."""
        unsigned: list[int] = digests.tolist()
        return unsigned

    def text(self, field: Field) -> str:
        return _text(self.quote(field.name), field)

    def joined(self, *texts: str) -> str:
        """The usual operator means ``or`` here."""
        return f"concat({', '.join(texts)})"

    def open_writer(self, selection: Selection) -> Writer:
        return _MysqlWriter(self, selection)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except pymysql.MySQLError as error:
            kind = DatabaseError
            if error.args and error.args[0] in _READ_ENDED:
                kind = ReadEndedError
            elif isinstance(error, (pymysql.IntegrityError, pymysql.DataError)) or error.args[:1] in _LOCKED:
                kind = RowsRefusedError
            raise kind(f"{self.title}: {error.args[-1] if error.args else error}") from error


def _packed(number: str, width: int) -> str:
    return f"unhex(lpad(hex({number}), {2 * width}, '0'))"


def _places(count: int) -> str:
    return f"""(with recursive places(place) as (
        select 0 union all select place + 1 from places where place < {count - 1}) select place from places) p"""


def _concatenated(numbers: Sequence[tuple[str, int]]) -> str:
    """These numbers of so many bytes in the order of places; zeros where there are no rows."""
    packed = ", ".join(f"coalesce({_packed(number, width)}, x'{'00' * width}')" for number, width in numbers)
    return f"group_concat({packed} order by place separator '')"


def _text(name: str, field: Field) -> str:
    type_ = field.column.type
    has_fraction = "(" in type_
    match field.kind:
        case Kind.NUMBER | Kind.FLOAT if type_.startswith(("float", "double")):
            return _float_text(name)
        case Kind.NUMBER | Kind.FLOAT if type_.startswith("decimal") and not type_.endswith(",0)"):
            return f"trim(trailing '.' from trim(trailing '0' from {name}))"
        case Kind.NUMBER | Kind.FLOAT:
            return f"cast({name} + 0 as char)"  # without the zeros that fill it
        case Kind.BYTES:
            return f"lower(hex({name}))"
        case Kind.TIMESTAMP if has_fraction:
            text = f"date_format({name}, '%Y-%m-%d %H:%i:%s.%f')"
            return f"trim(trailing '.' from trim(trailing '0' from {text}))"
        case Kind.TIME if has_fraction:
            return f"trim(trailing '.' from trim(trailing '0' from {name}))"
        case Kind.TIMESTAMP | Kind.DATE | Kind.TIME:
            return f"cast({name} as char)"
        case Kind.UUID if field.column.kind is Kind.TEXT:
            parts = ", ".join(
                f"substr({name}, {first}, {length})" for first, length in ((1, 8), (9, 4), (13, 4), (17, 4), (21, 12))
            )
            return f"lower(if(char_length({name}) = 32, concat_ws('-', {parts}), {name}))"
        case Kind.UUID | Kind.JSON if field.column.kind is field.kind:
            return f"cast({name} as char)"
        case Kind.OTHER:
            return f"st_astext({name})"
    return f"convert({name} using utf8mb4)"


def _float_text(name: str) -> str:
    """Without an exponent; both databases find the shortest digits that are this number."""
    text = f"cast(abs({name} + 0e0) as char)"
    digits = f"replace(substring_index({text}, 'e', 1), '.', '')"
    power = f"cast(substring_index({text}, 'e', -1) as signed)"
    large = (
        f"if(length({digits}) > {power} + 1, concat(left({digits}, {power} + 1), '.', substr({digits}, {power} + 2)),"
        f" rpad({digits}, {power} + 1, '0'))"
    )
    small = f"concat('0.', repeat('0', -1 - {power}), {digits})"
    plain = f"if(locate('e', {text}) = 0, {text}, if({power} > 0, {large}, {small}))"
    return f"concat(if({name} < 0, '-', ''), {plain})"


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
        schema, name = string_literal(self._schema), string_literal(self._name)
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
        this = f"({string_literal(self._schema)}, {string_literal(self._name)})"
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
        return number_literal if field.kind is Kind.NUMBER else string_literal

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
