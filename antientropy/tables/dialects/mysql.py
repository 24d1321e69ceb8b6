"""Implements the dialect for MySQL 8 and MariaDB 10.6 or later. Comparing tables requires only read privileges."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from antientropy.tables.dialects.base import Database
from antientropy.tables.dialects.writer import STAGING_TABLE, Writer, quote_string, render_number
from antientropy.tables.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, SegmentLayout
from antientropy.tables.errors import DatabaseError, ReadInterruptedError, RowsRejectedError, TableRejectedError
from antientropy.tables.iblt import SUBTABLES, U64, Elements, Iblt
from antientropy.tables.schema import Column, Field, Kind, Selection, Table
from antientropy.tables.urls import redact, strip_password

try:
    import pymysql
except ImportError as error:
    raise DatabaseError("MySQL and MariaDB support requires PyMySQL: pip install 'gossiper[mysql]'") from error

#: Session settings that pin down how values are formatted, and raise some limits. By default, ``group_concat``
#: truncates long results and recursion stops after 1,000 rows (MariaDB and MySQL name that limit differently).
#: Temporary tables are twice as slow once they spill to disk.
_SESSION_SETTINGS: Final = """\
set time_zone = '+00:00', sql_mode = '', max_error_count = 64, group_concat_max_len = 1073741824,
    /*M! max_recursive_iterations = 4194304, */ /*!80000 cte_max_recursion_depth = 4194304, */
    tmp_table_size = 67108864, max_heap_table_size = 67108864"""
_KIND_BY_TYPE: Final = {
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
_INTEGER_TYPES: Final = ("tinyint", "smallint", "mediumint", "int", "bigint")
#: The error codes for an interrupted query, MariaDB's ``max_statement_time`` and MySQL's ``max_execution_time``.
_READ_INTERRUPTED_CODES: Final = (1317, 1969, 3024)
#: The error codes for a lock wait timeout and a deadlock, as prefixes of ``error.args``.
_LOCK_CONFLICT_CODES: Final = ((1205,), (1213,))


def connect(url: str, *, writable: bool = False) -> _Mysql:
    """Return a connection to ``mysql://user:password@host:3306/database``.

    Raises:
        DatabaseError: The URL is invalid or the connection failed.
    """
    display_name = strip_password(url)
    try:
        return _Mysql(parse_connection_options(url), display_name, writable=writable)
    except (AttributeError, TypeError, ValueError) as error:  # PyMySQL does not validate its arguments.
        raise DatabaseError(f"{display_name}: invalid URL: {redact(str(error), url)}") from None


def parse_connection_options(url: str) -> dict[str, Any]:
    """Return the PyMySQL arguments for ``url``. Query parameters such as ``unix_socket`` are passed on unchanged."""
    parts = urlsplit(url)
    return {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or "") or None,
        "password": unquote(parts.password or ""),
        "database": unquote(parts.path.removeprefix("/")) or None,
        **dict(parse_qsl(parts.query)),
    }


def create_writer(database: Database, selection: Selection) -> Writer:
    """Return a writer for a MySQL or MariaDB table."""
    return _MysqlWriter(database, selection)


class _Mysql(Database):
    """A connection to a MySQL or MariaDB server."""

    kind = "mysql"
    identifier_quote = "`"
    division_operator = "div"
    sha256_text_template = sha256_bytes_template = "sha2({}, 256)"
    hash64_template = "cast(conv(left(sha2({}, 256), 16), 16, 10) as unsigned)"  # SHA-256 is faster than MD5 here.
    optimization_fence = " limit 18446744073709551615"

    def __init__(self, options: dict[str, Any], display_name: str, *, writable: bool) -> None:
        self.display_name = display_name
        self._options = {"charset": "utf8mb4", "connect_timeout": 10, **options}
        with self._translate_errors():
            self._connection = pymysql.connect(**self._options)
        self.execute(_SESSION_SETTINGS)
        if writable:
            self.execute("set autocommit = 1")
        else:
            self.execute("set session transaction isolation level repeatable read")
            self.refresh()

    def cancel(self) -> None:
        with self._translate_errors(), pymysql.connect(**self._options) as connection, connection.cursor() as cursor:
            thread_id = self._connection.thread_id()  # type: ignore[no-untyped-call]
            cursor.execute("kill query %s", (thread_id,))

    def close(self) -> None:
        self._connection.close()
        if (monitor := self.__dict__.get("_monitor_connection")) is not None:
            monitor.close()

    def refresh(self) -> None:
        self.execute("rollback")
        self.execute("start transaction read only")

    def is_blocking_others(self) -> bool:
        """Return True if the process list shows a session that is waiting for a metadata lock.

        The check needs a second connection and the privilege to see other sessions. It returns False if either is
        missing.
        """
        if self._monitor_connection is None:
            return False
        query = "select count(*) from information_schema.processlist where state like '%metadata lock%'"
        with self._translate_errors(), self._monitor_connection.cursor() as cursor:
            cursor.execute(query)
            return bool(cursor.fetchall()[0][0])

    @cached_property
    def _monitor_connection(self) -> Any:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(**self._options)
        return None

    def list_tables(self, schema: str | None = None) -> list[str]:
        """Return the names of the base tables in ``schema``, excluding views."""
        query = """select if(%s is null, table_name, concat(table_schema, '.', table_name))
            from information_schema.tables
            where table_schema = coalesce(%s, database()) and table_type = 'BASE TABLE' order by 1"""
        return [name for (name,) in self.execute(query, (schema, schema))]

    def describe(self, name: str) -> Table:
        schema, _, table = name.rpartition(".")
        table_filter = "where table_schema = coalesce(%s, database()) and table_name = %s"
        rows = self.execute(
            f"""select column_name, data_type, column_type, is_nullable = 'YES', generation_expression
            from information_schema.columns {table_filter} order by ordinal_position""",
            (schema or None, table),
        )
        if not rows:
            raise TableRejectedError(f"table {name} does not exist in {self.display_name}")
        columns = tuple(
            Column(
                name=column,
                type=column_type,
                kind=_KIND_BY_TYPE.get(type_, Kind.OTHER),
                nullable=bool(nullable),
                is_integer=type_ in _INTEGER_TYPES and not (type_ == "bigint" and "unsigned" in column_type),
                is_generated=bool(expression),
            )
            for column, type_, column_type, nullable, expression in rows
        )
        index_columns = self.execute(
            f"""select index_name, column_name, nullable <> 'YES' and sub_part is null
            from information_schema.statistics {table_filter} and non_unique = 0
            order by index_name <> 'PRIMARY', index_name, seq_in_index""",
            (schema or None, table),
        )
        keys: dict[str, list[tuple[str, bool]]] = {}
        for index, column, is_usable in index_columns:
            keys.setdefault(index, []).append((column, bool(is_usable and column)))
        qualified_name = ".".join(self.quote(part) for part in (schema, table) if part)
        return Table(
            qualified_name,
            columns,
            tuple(
                tuple(column for column, _ in key) for key in keys.values() if all(is_usable for _, is_usable in key)
            ),
        )

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the row count and the digest XOR, and keep the segment digests in a session variable.

        Raises:
            TableRejectedError: Some rows could not be hashed because they exceed ``max_allowed_packet``.
        """
        where = self.render_where(selection, self.render_segment_filter(selection, layout))
        segment_digests = _render_packed_concat([("h & 16777215", SEGMENT_DIGEST_BYTES)])
        self.execute(f"""
            select coalesce(sum(n), 0), coalesce(bit_xor(h), 0), {segment_digests}
            into @antientropy_rows, @antientropy_total, @antientropy_digests
            from {_render_index_series(SEGMENTS)} left join (
                select {self.render_segment_index(selection, layout)} part, count(*) n,
                    bit_xor({self.render_digest(selection.fields, selection)}) h
                from {selection.table.name}{where} group by 1) r on part = place""")
        ((warning_count, row_count, digest_xor),) = self.execute(
            "select @@warning_count, @antientropy_rows, @antientropy_total"
        )
        if warning_count:
            ((hashed_row_count,),) = self.execute(f"select count(h) from ({self.build_elements_query(selection)}) r")
            if row_count != hashed_row_count:
                raise TableRejectedError(
                    f"{selection.table.name}: {row_count - hashed_row_count} rows are longer than max_allowed_packet on"
                    f" {self.display_name}; increase that setting, or select fewer columns with --columns"
                )
        return int(row_count), int(digest_xor)

    def fetch_segment_digests(self) -> bytes:
        ((digests,),) = self.execute("select @antientropy_digests")
        return bytes(digests)

    def build_iblt(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Iblt]:
        """Return the row count and the IBLT. Cells are fetched in chunks of 4,096 to stay within the packet limit."""
        packed_sql = _render_packed_concat([("n & 65535", 2), ("h", 8), ("k", 8), ("(g >> 24) & 65535", 2)])
        chunks = self.execute(f"""
            select coalesce(sum(n), 0), {packed_sql} from {_render_index_series(SUBTABLES * size)}
            left join ({self.build_iblt_query(selection, condition, size)}) c using (place)
            group by place >> 12 order by place >> 12""")
        return int(sum(row_count for row_count, _ in chunks)) // SUBTABLES, Iblt.unpack(
            b"".join(cells for _, cells in chunks)
        )

    def fetch_elements(self, selection: Selection, condition: str | None) -> Elements:
        """Fetch the digests and keys of the matching rows, packed at 16 bytes per row in up to 1,024 chunks."""
        query = f"""select group_concat({_render_packed_integer("h", 8)}, {_render_packed_integer("k", 8)} separator '')
            from ({self.build_elements_query(selection, condition)}) r group by h & 1023"""
        return Elements.unpack(chunk for (chunk,) in self.execute(query))

    def execute(self, query: str, parameters: Sequence[Any] | None = None) -> Sequence[Any]:
        with self._translate_errors(), self._connection.cursor() as cursor:
            cursor.execute(query, parameters)
            rows: Sequence[Any] = cursor.fetchall()
            return rows

    def render_key(self, selection: Selection) -> str:
        key = super().render_key(selection)
        return f"cast({key} as signed)" if selection.has_integer_key else key

    def to_sql_integers(self, digests: U64) -> list[int]:
        """Convert digests to unsigned integers, because MySQL computes unsigned digests."""
        unsigned_values: list[int] = digests.tolist()
        return unsigned_values

    def render_text(self, field: Field) -> str:
        return _render_text(self.quote(field.name), field)

    def render_concat(self, *texts: str) -> str:
        """Return a ``concat()`` call, because ``||`` means OR in MySQL."""
        return f"concat({', '.join(texts)})"

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except pymysql.MySQLError as error:
            error_type = DatabaseError
            if error.args and error.args[0] in _READ_INTERRUPTED_CODES:
                error_type = ReadInterruptedError
            elif (
                isinstance(error, (pymysql.IntegrityError, pymysql.DataError)) or error.args[:1] in _LOCK_CONFLICT_CODES
            ):
                error_type = RowsRejectedError
            raise error_type(f"{self.display_name}: {error.args[-1] if error.args else error}") from error


def _render_packed_integer(expression: str, width: int) -> str:
    return f"unhex(lpad(hex({expression}), {2 * width}, '0'))"


def _render_index_series(count: int) -> str:
    return f"""(with recursive places(place) as (
        select 0 union all select place + 1 from places where place < {count - 1}) select place from places) p"""


def _render_packed_concat(expressions: Sequence[tuple[str, int]]) -> str:
    """Return an SQL aggregate that packs the rows into one binary string, ordered by their ``place`` column.

    ``expressions`` holds ``(SQL expression, width in bytes)`` pairs. NULL values are packed as zeros.
    """
    packed_sql = ", ".join(
        f"coalesce({_render_packed_integer(expression, width)}, x'{'00' * width}')" for expression, width in expressions
    )
    return f"group_concat({packed_sql} order by place separator '')"


def _render_text(name: str, field: Field) -> str:
    type_ = field.column.type
    has_fraction = "(" in type_
    match field.kind:
        case Kind.NUMBER | Kind.FLOAT if type_.startswith(("float", "double")):
            return _render_float_text(name)
        case Kind.NUMBER | Kind.FLOAT if type_.startswith("decimal") and not type_.endswith(",0)"):
            return f"trim(trailing '.' from trim(trailing '0' from {name}))"
        case Kind.NUMBER | Kind.FLOAT:
            return f"cast({name} + 0 as char)"  # Adding 0 removes ZEROFILL padding.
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


def _render_float_text(name: str) -> str:
    """Return SQL that formats a float without an exponent. MySQL and MariaDB both use the shortest exact digits."""
    text = f"cast(abs({name} + 0e0) as char)"
    digits = f"replace(substring_index({text}, 'e', 1), '.', '')"
    exponent = f"cast(substring_index({text}, 'e', -1) as signed)"
    large_text = (
        f"if(length({digits}) > {exponent} + 1,"
        f" concat(left({digits}, {exponent} + 1), '.', substr({digits}, {exponent} + 2)),"
        f" rpad({digits}, {exponent} + 1, '0'))"
    )
    small_text = f"concat('0.', repeat('0', -1 - {exponent}), {digits})"
    unsigned_text = f"if(locate('e', {text}) = 0, {text}, if({exponent} > 0, {large_text}, {small_text}))"
    return f"concat(if({name} < 0, '-', ''), {unsigned_text})"


class _MysqlWriter(Writer):
    """A writer for MySQL and MariaDB. It rejects tables with triggers, which these databases cannot disable."""

    parent_lock_clause = " lock in share mode"
    drop_temp_table_template = "drop temporary table if exists {}"

    def prepare(self) -> None:
        execute = self.database.execute
        for statement in self.get_session_settings():
            execute(statement)
        execute("set session transaction isolation level read committed")
        execute("set innodb_lock_wait_timeout = 1")
        parts = [part.replace("``", "`") for part in re.findall("`((?:[^`]|``)+)`", self.table)]
        self._schema, self._name = parts if len(parts) > 1 else (execute("select database()")[0][0], parts[0])
        schema, name = quote_string(self._schema), quote_string(self._name)
        ((engine,),) = execute(
            f"select engine from information_schema.tables where table_schema = {schema} and table_name = {name}"
        )
        if engine != "InnoDB":
            raise TableRejectedError(
                f"{self._name} uses the {engine} engine, which has no transactions, so a failed write could not be"
                f" rolled back; convert it with: alter table {self._name} engine = InnoDB"
            )
        if not execute(
            f"""select 1 from (
                select privilege_type, '%' s, {name} t from information_schema.user_privileges
                union all select privilege_type, table_schema, {name} from information_schema.schema_privileges
                union all select privilege_type, table_schema, table_name from information_schema.table_privileges) p
            where privilege_type = 'TRIGGER' and {schema} like s and t = {name} limit 1"""
        ):
            raise TableRejectedError(
                f"cannot check whether {self._name} has triggers because this user lacks the TRIGGER privilege;"
                f" grant it with: grant trigger on {self._name} to this_user"
            )
        triggers = execute(
            f"""select trigger_name from information_schema.triggers
            where event_object_schema = {schema} and event_object_table = {name}"""
        )
        if triggers:
            raise TableRejectedError(
                f"{self._name} has a trigger, {triggers[0][0]}, that would fire for each repaired row and cannot be"
                " disabled in this database; drop the trigger, run the repair, and then recreate it"
            )

    def fetch_foreign_key_columns(self) -> Iterable[Sequence[str]]:
        this_table = f"({quote_string(self._schema)}, {quote_string(self._name)})"
        rows = self.database.execute(
            f"""select constraint_name, column_name, referenced_column_name,
                table_schema, table_name, referenced_table_schema, referenced_table_name
            from information_schema.key_column_usage where referenced_table_name is not null
                and {this_table} in ((table_schema, table_name), (referenced_table_schema, referenced_table_name))
            order by ordinal_position"""
        )
        for name, column, parent_column, *tables in rows:
            yield (
                name,
                self._qualify_table_name(*tables[:2]),
                column,
                self._qualify_table_name(*tables[2:]),
                parent_column,
            )

    def _qualify_table_name(self, schema: str, name: str) -> str:
        if (schema, name) == (self._schema, self._name):
            return self.table
        return f"{self.database.quote(schema)}.{self.database.quote(name)}"

    def get_session_settings(self) -> Sequence[str]:
        """Return settings that store 0 and backslashes literally, forbid truncation, and skip foreign key checks."""
        return (
            "set time_zone = '+00:00'",
            "set sql_mode = 'NO_AUTO_VALUE_ON_ZERO,NO_BACKSLASH_ESCAPES,STRICT_ALL_TABLES'",
            "set foreign_key_checks = 0",
        )

    def render_native_text(self, field: Field) -> str:
        """Return SQL for a lossless text form: hexadecimal for spatial values, and the canonical text otherwise."""
        if field.kind is Kind.OTHER:
            return f"hex({self.database.quote(field.name)})"
        return self.database.render_text(field)

    def make_literal_renderer(self, field: Field, *, is_native: bool) -> Callable[[str], str]:
        """Return a renderer that leaves numbers unquoted, because a BIT column would treat a string as bytes."""
        if field.kind is Kind.BYTES or (field.kind is Kind.OTHER and is_native):
            return "x'{}'".format
        return render_number if field.kind is Kind.NUMBER else quote_string

    def list_preserved_columns(self) -> Iterator[str]:
        """Yield the quoted names of the uncompared columns, which ``ON UPDATE CURRENT_TIMESTAMP`` could modify."""
        compared_names = {field.name for field in self.fields}
        for column in self.selection.table.columns:
            if column.name not in compared_names and not column.is_generated:
                yield self.database.quote(column.name)

    def render_update(self, names: Sequence[str]) -> str:
        changes = [f"t.{name} = r.{name}" for name in names] + [
            f"t.{name} = t.{name}" for name in self.list_preserved_columns()
        ]
        return (
            f"update {self.table} as t join {STAGING_TABLE} as r on {self.key_join_condition} set {', '.join(changes)}"
        )

    def render_delete(self) -> str:
        return f"delete t from {self.table} as t join {STAGING_TABLE} as r on {self.key_join_condition}"
