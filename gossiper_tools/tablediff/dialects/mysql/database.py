"""Describes, hashes and reads MySQL and MariaDB tables. This requires only the SELECT privilege.

These servers have no transaction-local settings, so the settings last until the connection is closed.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

from gossiper_tools.tablediff.dialects.base import CONNECT_TIMEOUT_SECONDS, LOCK_TIMEOUT_SECONDS
from gossiper_tools.tablediff.dialects.server import Server, shut_down_socket
from gossiper_tools.tablediff.difference import SEGMENT_DIGEST_BYTES, SegmentLayout
from gossiper_tools.tablediff.errors import (
    Cause,
    ConnectionLostError,
    DatabaseError,
    ReadInterruptedError,
    TableRejectedError,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.iblt import SUBTABLES, U64, Elements, Iblt
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Column, Field, Kind, Selection, Table
from gossiper_tools.tablediff.urls import redact, strip_password
from gossiper_tools.tablediff.values import UUID_PATTERN, Converter, trim_fraction

try:
    import pymysql
    import pymysql.cursors
    from pymysql.constants import CLIENT
except ImportError as error:
    raise DatabaseError("MySQL and MariaDB support requires PyMySQL: pip install 'gossiper[mysql]'") from error

#: An SQL mode that stores 0 in an auto-increment column and zero dates as they are, and forbids truncation.
SQL_MODE: Final = "NO_AUTO_VALUE_ON_ZERO,STRICT_ALL_TABLES"
#: Settings that pin down how values are formatted, and raise some limits. By default, ``group_concat`` truncates long
#: results and recursion stops after 1,000 rows (MariaDB and MySQL name that limit differently). Temporary tables are
#: twice as slow once they spill to disk. MariaDB would turn a long IN list of texts into a join without an index.
_SESSION_SETTINGS: Final = f"""set time_zone = '+00:00', sql_mode = '{SQL_MODE}', group_concat_max_len = 1073741824,
    /*M! max_recursive_iterations = 4194304, in_predicate_conversion_threshold = 0, */
    /*!80000 cte_max_recursion_depth = 4194304, */
    tmp_table_size = 67108864, max_heap_table_size = 67108864, sql_select_limit = 18446744073709551615,
    sql_quote_show_create = 1, sql_safe_updates = 0, sql_auto_is_null = 0, unique_checks = 1,
    innodb_lock_wait_timeout = 1, lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}"""
#: The SQL modes that change the text from which a digest is computed.
_UNSUPPORTED_MODES: Final = frozenset(("ORACLE", "EMPTY_STRING_IS_NULL", "PAD_CHAR_TO_FULL_LENGTH"))
#: The SQL modes that reject our queries, and select no other rows. The server lists the parts of ANSI separately.
_GROUPING_MODES: Final = frozenset(("ONLY_FULL_GROUP_BY", "ANSI"))
_INTEGER_TYPES: Final = ("tinyint", "smallint", "mediumint", "int", "bigint")
_KIND_BY_TYPE: Final = {
    **dict.fromkeys((*_INTEGER_TYPES, "decimal", "bit", "year"), Kind.NUMBER),
    **dict.fromkeys(("float", "double"), Kind.FLOAT),
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "longtext", "enum"), Kind.TEXT),
    **dict.fromkeys(("inet4", "inet6"), Kind.TEXT),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), Kind.BYTES),
    **dict.fromkeys(("datetime", "timestamp"), Kind.TIMESTAMP),
    "date": Kind.DATE,
    "time": Kind.TIME,
    "uuid": Kind.UUID,
    "json": Kind.JSON,
    "set": Kind.LIST,
}
#: The character sets in which every stored string has its own Unicode form.
_LOSSLESS_CHARSETS: Final = (None, "utf8", "utf8mb3", "utf8mb4", "latin1")
#: The error codes for an interrupted query, MariaDB's ``max_statement_time`` and MySQL's ``max_execution_time``.
_READ_INTERRUPTED_CODES: Final = (1317, 1969, 3024)
_CAUSE_BY_CODE: Final = {
    **dict.fromkeys((1062, 1586), Cause.UNIQUE),
    **dict.fromkeys((1216, 1217, 1451, 1452), Cause.REFERENCE),
    **dict.fromkeys((1020, 1205, 1213), Cause.CONCURRENT),
    # A value is NULL, too long, out of range, malformed, not in the character set, or rejected by a check or trigger.
    **dict.fromkeys(
        (1048, 1118, 1264, 1265, 1267, 1270, 1271, 1292, 1300, 1301, 1364, 1365, 1366, 1367, 1406, 1416, 1526, 1644),
        Cause.PERMANENT,
    ),
    **dict.fromkeys((1690, 3140, 3141, 3157, 3643, 3819, 3854, 3988, 4025, 4078), Cause.PERMANENT),
}
_NO_SUCH_TABLE_CODE: Final = 1146
_ACCESS_DENIED_CODES: Final = (1142, 1143)
#: The largest unsigned integer. Adding to it raises an error, which SQL has no other way to do in a query.
_OVERFLOW_OPERAND: Final = str(2**64 - 1)
#: The room that a packet needs besides its statements.
_PACKET_OVERHEAD_BYTES: Final = 1_024
_PACKET_BYTES_TARGET: Final = 2**20
_TLS_PARAMETERS: Final = frozenset(
    ("ssl_ca", "ssl_cert", "ssl_key", "ssl_key_password", "ssl_disabled", "ssl_verify_cert", "ssl_verify_identity")
)


@dataclass(frozen=True, slots=True)
class MysqlColumn(Column):
    """A column of a MySQL or MariaDB table."""

    charset: str | None = None
    length: int | None = None
    """The maximum number of characters of a text column."""
    has_empty_member: bool = False
    """Whether an enum has the empty string as a member, which is also how its invalid value is printed."""


def get_details(column: Column) -> MysqlColumn:
    """Return a column that :meth:`Mysql.describe` created, with its specific type."""
    assert isinstance(column, MysqlColumn)  # noqa: S101 - This only narrows the type.
    return column


def connect(url: str, *, writable: bool) -> Mysql:
    """Connect to ``mysql://user:password@host:3306/database``."""
    return Mysql(url, writable=writable)


def parse_connection_options(url: str) -> dict[str, Any]:
    """Return the PyMySQL arguments for ``url``. Query parameters such as ``unix_socket`` are passed on unchanged."""
    parts = urlsplit(url)
    parameters = parse_qsl(parts.query, keep_blank_values=True)
    return {
        "host": parts.hostname or "localhost",
        "port": parts.port or 3306,
        "user": unquote(parts.username or "") or None,
        "password": unquote_to_bytes(parts.password or ""),
        "database": unquote(parts.path.removeprefix("/")) or None,
        **{name: value for name, value in parameters if value and name not in _TLS_PARAMETERS},
        **_parse_tls_options({name: value for name, value in parameters if name in _TLS_PARAMETERS}),
    }


def _parse_tls_options(parameters: dict[str, str]) -> dict[str, Any]:
    """Return the PyMySQL arguments for the TLS parameters of a URL. Any of them requires a verified server by default.

    They are not passed on, because PyMySQL takes the text "false" for true, ignores ``ssl_ca`` unless verification is
    requested too, and ignores ``ssl_verify_identity`` without ``ssl_ca``.

    Raises:
        ValueError: A parameter is empty or invalid, or contradicts another one.
        OSError: A certificate or key cannot be loaded.
    """
    if not parameters:
        return {}
    for name, value in parameters.items():
        if not value:  # An unset shell variable must not change whom the client trusts.
            raise ValueError(f"{name} is empty")
    if _parse_flag(parameters, "ssl_disabled", default=False):
        if len(parameters) > 1:
            raise ValueError("ssl_disabled cannot be combined with other TLS parameters")
        return {"ssl_disabled": True}
    verifies_certificate = _parse_flag(parameters, "ssl_verify_cert", default=True)
    verifies_host = _parse_flag(parameters, "ssl_verify_identity", default=verifies_certificate)
    if verifies_host and not verifies_certificate:
        raise ValueError("ssl_verify_identity requires ssl_verify_cert")
    context = ssl.create_default_context(cafile=parameters.get("ssl_ca"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # The certificates that MySQL generates would fail this check.
    context.check_hostname = verifies_host
    context.verify_mode = ssl.CERT_REQUIRED if verifies_certificate else ssl.CERT_NONE
    if "ssl_cert" in parameters:
        context.load_cert_chain(parameters["ssl_cert"], parameters.get("ssl_key"), parameters.get("ssl_key_password"))
    return {"ssl": context}


def _parse_flag(parameters: dict[str, str], name: str, *, default: bool) -> bool:
    value = parameters.get(name, str(default)).lower()
    if value not in {"true", "1", "false", "0"}:
        raise ValueError(f"{name} must be true or false")
    return value in {"true", "1"}


class Mysql(Server):
    """A connection to a MySQL or MariaDB server."""

    engine = "mysql"
    identifier_quote = "`"
    division_operator = "div"
    row_list_template = "{}"
    sha256_text_template = sha256_bytes_template = "sha2({}, 256)"
    optimization_fence = f" limit {2**64 - 1}"

    def __init__(self, url: str, *, writable: bool) -> None:
        self.display_name = strip_password(url)
        self._is_in_transaction = True
        try:
            self._options = {
                "connect_timeout": CONNECT_TIMEOUT_SECONDS,
                "read_timeout": CONNECT_TIMEOUT_SECONDS,  # The other timeout does not cover the handshake.
                **parse_connection_options(url),
                "charset": "utf8mb4",  # Any other would replace characters with question marks.
                "use_unicode": True,
                "local_infile": False,  # Otherwise the server could request any file of this machine.
                "autocommit": True,
                "client_flag": CLIENT.FOUND_ROWS | (CLIENT.MULTI_STATEMENTS if writable else 0),
            }
            self._check_option_file()
            self._connection = pymysql.connect(**self._options)
        except pymysql.MySQLError as error:
            # The cause is dropped because a traceback would print the driver's message unredacted.
            raise DatabaseError(f"{self.display_name}: {redact(_format_error(error), url)}") from None
        except (AttributeError, OSError, RuntimeError, TypeError, ValueError) as error:  # PyMySQL validates nothing.
            raise DatabaseError(f"{self.display_name}: invalid URL: {redact(str(error), url)}") from None
        try:
            ((self._default_schema, self._packet_bytes_max, self._user_time_zone, self._user_sql_mode),) = self.execute(
                "select database() d, @@max_allowed_packet p, @@time_zone z, @@sql_mode m"
            )
            self.execute(_SESSION_SETTINGS)
            self._connection._read_timeout = None  # type: ignore[attr-defined]  # noqa: SLF001 - It has no setter.
        except BaseException:
            self.close()
            raise
        self._is_in_transaction = False

    def _check_option_file(self) -> None:
        """Check that the option file is readable, because PyMySQL silently continues without it.

        Raises:
            DatabaseError: The file is missing or cannot be read.
        """
        if path := self._options.get("read_default_file"):
            try:
                Path(path).expanduser().open("rb").close()
            except OSError as error:
                problem = (
                    "does not exist" if isinstance(error, FileNotFoundError) else f"is unreadable: {error.strerror}"
                )
                raise DatabaseError(f"{self.display_name}: the file named by read_default_file {problem}") from None

    def _begin(self, isolation: str, mode: str) -> None:
        self._is_in_transaction = True
        self.execute(f"set transaction isolation level {isolation}")
        self.execute(f"start transaction {mode}")

    @contextmanager
    def _open_cursor(self, cursor_type: type[pymysql.cursors.Cursor] = pymysql.cursors.Cursor) -> Iterator[Any]:
        if not self._is_in_transaction:
            self._begin("repeatable read", "read only")
        with self._translate_errors(), self._connection.cursor(cursor_type) as cursor:
            yield cursor

    def execute(self, query: str, parameters: Sequence[Any] = ()) -> Sequence[Any]:
        """Execute a query, whose placeholders are ``%s`` if there are ``parameters``, and return its rows."""
        with self._open_cursor() as cursor:
            cursor.execute(self._check_size(cursor.mogrify(query, parameters or None)))
            rows: Sequence[Any] = cursor.fetchall()
            return rows

    def fetch_records(self, query: str) -> Sequence[dict[str, Any]]:
        """Execute a query and return its rows as dicts."""
        with self._open_cursor(pymysql.cursors.DictCursor) as cursor:
            cursor.execute(query)
            rows: Sequence[dict[str, Any]] = cursor.fetchall()
            return rows

    def execute_writes(self, statements: Iterable[str]) -> int:
        """Execute statements in as few packets as possible, and return the number of rows that they matched."""
        count, size = 0, 0
        packet: list[bytes] = []
        for statement in map(self._check_size, statements):
            if packet and size + len(statement) > min(_PACKET_BYTES_TARGET, self._packet_bytes_max // 2):
                count += self._execute_packet(packet)
                packet, size = [], 0
            packet.append(statement)
            size += len(statement) + 1
        return count + self._execute_packet(packet)

    def _execute_packet(self, statements: Sequence[bytes]) -> int:
        """Return the number of matched rows.

        Raises:
            UnwritableRowsError: The server rejected a row or issued a warning, which means that it altered a value.
        """
        with self._open_cursor() as cursor:
            count, warning_count = cursor.execute(b";".join(statements)), cursor.warning_count
            while cursor.nextset():
                count, warning_count = count + cursor.rowcount, warning_count + cursor.warning_count
        if warning_count:
            # Only the last statement's warnings can be fetched. The caller isolates the row and then gets its warning.
            raise UnwritableRowsError(
                "; ".join(row[2] for row in self.execute("show warnings")), database=self.display_name
            )
        return int(count)

    def _check_size(self, query: str) -> bytes:
        """Return the encoded query.

        Raises:
            UnwritableRowsError: The query is so long that the server would close the connection.
        """
        data = query.encode(errors="surrogateescape")
        if len(data) + _PACKET_OVERHEAD_BYTES > getattr(self, "_packet_bytes_max", 2**30):
            raise UnwritableRowsError(
                f"a statement of {len(data):,} bytes exceeds max_allowed_packet ({self._packet_bytes_max:,}); increase"
                " that setting",
                database=self.display_name,
            )
        return data

    def generate_rows(self, query: str, parameters: Sequence[Any]) -> Generator[Sequence[Any]]:
        """Yield the rows of a query without buffering them. Text is not decoded, because it may be invalid."""
        del parameters  # bind() has inlined them.
        with self._open_cursor(pymysql.cursors.SSCursor) as cursor:
            self._connection.use_unicode = False
            try:
                cursor.execute(self._check_size(query))
            finally:
                self._connection.use_unicode = True
            yield from cursor

    def bind(self, value: Any, parameters: list[Any]) -> str:
        """Return ``value`` as the driver escapes it. PyMySQL binds parameters on the client."""
        del parameters
        return str(self._connection.escape(value))

    def refresh(self) -> None:
        """Roll back the current transaction."""
        self.close_streams()
        if self._is_in_transaction:
            self.execute("rollback and no chain no release")
            self._is_in_transaction = False

    def begin_write(self) -> None:
        """Start a write transaction."""
        self.refresh()
        self._begin("read committed", "")

    def commit(self) -> None:
        """Commit the current transaction."""
        self.execute("commit and no chain no release")
        self._is_in_transaction = False

    def cancel(self) -> None:
        """Kill the running query through another connection."""
        with (
            suppress(pymysql.MySQLError),
            pymysql.connect(**self._options) as connection,
            connection.cursor() as cursor,
        ):
            cursor.execute("kill query %s", (self._connection.thread_id(),))  # type: ignore[no-untyped-call]

    def disconnect(self) -> None:
        """Shut down the socket. The other connections have a read timeout."""
        if (socket := getattr(self._connection, "_sock", None)) is not None:
            shut_down_socket(socket.fileno())

    @contextmanager
    def use_user_settings(self) -> Iterator[None]:
        """Restore the session's own time zone and SQL mode during the block.

        Raises:
            TableRejectedError: Rows cannot be hashed in that mode.
            DatabaseError: The settings could not be changed.
        """
        modes = set((self._user_sql_mode or "").split(",")) - _GROUPING_MODES
        if unsupported := modes & _UNSUPPORTED_MODES:
            raise TableRejectedError(
                f"--where cannot be evaluated in the SQL mode {min(unsupported)} of {self.display_name}; choose another"
                " one with the URL parameter sql_mode"
            )
        self.execute("set time_zone = %s, sql_mode = %s", (self._user_time_zone, ",".join(modes)))
        try:
            yield
        finally:
            self.close_streams()
            try:
                self.execute(_SESSION_SETTINGS)
            except DatabaseError:
                self.close()  # Otherwise timestamps would be written in the wrong zone.
                raise

    def disable_binary_log(self) -> None:
        """Keep all further writes out of the binary log."""
        self.refresh()  # The setting cannot be changed in a transaction.
        with self._translate_errors(), self._connection.cursor() as cursor:
            cursor.execute("set sql_log_bin = 0")

    def fetch_address(self) -> str:
        """Return the address and the ID of the server, and the default schema."""
        connection = self._connection
        ((server_id,),) = self.execute("select @@server_id")
        address = connection.unix_socket or f"{connection.host}:{connection.port}"
        return f"{address!s}/{self._default_schema or ''} (server_id {server_id})"

    def close(self) -> None:
        """Close the connections."""
        for connection in (self._connection, self.__dict__.get("_monitor_connection")):
            if connection is not None:
                with suppress(pymysql.Error):
                    connection.close()

    def is_blocking_others(self, table: Table) -> bool:
        """Return True if the process list shows a statement that names ``table`` and waits for a metadata lock.

        The check needs a second connection and the privilege to see other sessions. It returns False if either is
        missing.
        """
        if self._monitor_connection is None:
            return False
        query = """select db, info from information_schema.processlist
            where state like '%table metadata lock%' and info is not null and info not like 'select %'"""
        schema, name = map(re.escape, (table.name.schema, table.name.name))
        with suppress(pymysql.MySQLError), self._monitor_connection.cursor() as cursor:
            cursor.execute(query)
            for default_schema, statement in cursor.fetchall():
                qualifier = rf"({schema}\.)?" if default_schema == table.name.schema else rf"{schema}\."
                if re.search(rf"(?<![\w.]){qualifier}{name}(?![\w.])", statement.replace("`", "")):
                    return True
        return False

    @cached_property
    def _monitor_connection(self) -> Any:
        with suppress(pymysql.OperationalError):
            return pymysql.connect(**self._options)
        return None

    def list_tables(self, schema: str | None) -> list[TableName]:
        """Return everything in ``schema`` except views and sequences."""
        query = """select table_schema, table_name from information_schema.tables where table_schema = %s
            and table_type not in ('VIEW', 'SEQUENCE', 'TEMPORARY') order by 2"""
        return [TableName(*row) for row in self.execute(query, (schema or self._default_schema,))]

    def may_hide_tables(self, schema: str | None) -> bool:
        """Return True unless this user may read the whole schema, and is therefore told that a table is missing."""
        try:
            self.execute(f"select 1 from {self.quote(schema or self._default_schema or '')}.`tablediff probe` limit 0")
        except DatabaseError as error:
            return _get_error_code(error.__cause__) != _NO_SUCH_TABLE_CODE
        return False

    def search_tables(self, schema: str | None, name: str) -> list[TableName]:
        """Return the tables and views that are called ``name`` apart from case and underscores."""
        query = """select table_schema s, table_name t from information_schema.tables
            where table_schema = %s
                and replace(lower(convert(table_name using utf8mb4)), '_', '') = replace(lower(%s), '_', '')"""
        return [TableName(*row) for row in self.execute(query, (schema or self._default_schema, name))]

    def query_catalog(self, columns: str, view: str, name: TableName, suffix: str = "") -> list[Any]:
        """Return the rows of an ``information_schema`` view for exactly this table, whose name is case-sensitive."""
        query = (
            f"select table_name t, {columns} from information_schema.{view} where table_schema = %s and table_name = %s"
        )
        return [row[1:] for row in self.execute(f"{query} {suffix}", (name.schema, name.name)) if row[0] == name.name]

    def locate(self, table: Table) -> tuple[Hashable, Hashable]:
        """Identify the whole server, because a view can read any of its schemas."""
        # Containers can have the same settings. The high bits of uuid_short() add the server's ID and start time.
        (server,) = self.execute("select @@hostname h, @@port p, @@datadir d, uuid_short() >> 24 s")
        return tuple(server), table.name

    def describe(self, name: TableName) -> Table:
        """Return the columns and unique keys of a table.

        Raises:
            TableRejectedError: The table does not exist, or this user cannot see it.
        """
        rows = self.query_catalog(
            """column_name c, data_type d, column_type like '%%unsigned%%' u, generation_expression <> '' g,
            character_set_name s, character_maximum_length l,
            data_type = 'enum' and column_type regexp '[(,]''''[,)]' e""",
            "columns",
            name,
            "order by ordinal_position",
        )
        if not rows:
            raise TableRejectedError(f"table {name} does not exist in {self.display_name}, or this user cannot see it")
        keys: dict[str, list[str | None]] = {}
        for index, column in self.query_catalog(
            "index_name i, if(nullable = 'YES', null, column_name) c",
            "statistics",
            name,
            "and non_unique = 0 order by index_name <> 'PRIMARY', index_name, seq_in_index",
        ):
            keys.setdefault(index, []).append(column)
        ((table_type,),) = self.query_catalog("table_type y", "tables", name)
        sql_name = f"{self.quote(name.schema)}.{self.quote(name.name)}"
        definition = self._fetch_definition(sql_name, is_view=table_type == "VIEW")
        # In MariaDB, JSON is an alias for LONGTEXT with this constraint.
        columns = tuple(
            replace(column, type="json", kind=Kind.JSON)
            if column.type == "longtext" and f"CHECK (json_valid({self.quote(column.name)}))" in (definition or "")
            else column
            for column in map(_create_column, rows)
        )
        return Table(
            name=name,
            engine=self.engine,
            sql_name=sql_name,
            columns=columns,
            keys=tuple(
                tuple(map(str, key)) for key in keys.values() if {column.name for column in columns} >= set(key)
            ),
            has_hidden_columns=definition is None,
            unwritable_reason="is a view" if table_type == "VIEW" else None,
        )

    def _fetch_definition(self, table: str, *, is_view: bool) -> str | None:
        """Return a table's CREATE statement, or None if this user has privileges for only some of its columns."""
        try:
            self.execute(f"select 1 from (select * from {table} limit 0) t")
            # The asterisk skips invisible columns, but SHOW CREATE TABLE needs a privilege on the whole table.
            return "" if is_view else str(self.execute(f"show create table {table}")[0][1])
        except DatabaseError as error:
            if _get_error_code(error.__cause__) not in _ACCESS_DENIED_CODES:
                raise
            return None

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the row count and the digest XOR, and keep the segment digests in a session variable."""
        digest = _render_packed_integer("h & 16777215", SEGMENT_DIGEST_BYTES)
        self.execute(f"""
            select coalesce(sum(n), 0), coalesce(bit_xor(h), 0),
                coalesce(group_concat(repeat(x'00', gap), {digest} order by part separator ''), x'')
            into @tablediff_rows, @tablediff_total, @tablediff_digests
            from ({self.build_segments_query(selection, layout)}) r""")
        ((row_count, digest_xor),) = self.execute("select @tablediff_rows n, @tablediff_total h")
        return int(row_count), int(digest_xor) % 2**64

    def fetch_segment_digests(self) -> bytes:
        """Return the segment digests of the last scan."""
        ((digests,),) = self.execute("select @tablediff_digests")
        return bytes(digests)

    def build_iblt(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int], size: int
    ) -> tuple[int, Iblt]:
        """Return the row count and the IBLT. Cells are fetched in chunks of 4,096 to stay within the packet limit."""
        packed_sql = _render_packed_concat([("n & 65535", 2), ("h", 8), ("k", 8), ("(g >> 24) & 65535", 2)])
        chunks = self.execute(f"""
            select coalesce(sum(n), 0) n, {packed_sql} c from {_render_index_series(SUBTABLES * size)}
            left join ({self.build_iblt_query(selection, layout, segments, size)}) c using (place)
            group by place >> 12 order by place >> 12""")
        row_count = int(sum(count for count, _ in chunks)) // SUBTABLES
        return row_count, Iblt.unpack(b"".join(cells for _, cells in chunks))

    def fetch_packed_elements(self, query: str) -> Elements:
        """Fetch the digests and keys that ``query`` selects, in up to 1,024 chunks."""
        packed_sql = f"group_concat({_render_packed_integer('h', 8)}, {_render_packed_integer('k', 8)} separator '')"
        return Elements.unpack(
            chunk for (chunk,) in self.execute(f"select {packed_sql} e from ({query}) r group by h & 1023")
        )

    def render_key(self, selection: Selection) -> str:
        """Return SQL for a row's key as a 64-bit integer."""
        key = super().render_key(selection)
        return f"cast({key} as signed)" if selection.has_integer_key else key

    def render_key_literal(self, field: Field, value: object) -> str | None:
        """Return a literal that needs no conversion to the character set of its column."""
        column, literal = get_details(field.column), super().render_key_literal(field, value)
        if field.kind is Kind.BYTES and isinstance(value, bytes):
            return f"x'{value.hex()}'"
        if literal is None or column.type in ("bit", "year", "enum", "inet4", "inet6"):
            return None
        is_compatible = literal.isascii() and column.charset in (*_LOSSLESS_CHARSETS, "ascii")
        return literal if is_compatible or column.charset == "utf8mb4" else None

    def to_sql_integers(self, digests: U64) -> list[int]:
        """Convert digests to unsigned integers, because MySQL computes unsigned digests."""
        unsigned_values: list[int] = digests.tolist()
        return unsigned_values

    def render_concat(self, *texts: str) -> str:
        """Return a ``concat()`` call, because ``||`` means OR in MySQL."""
        return f"concat({', '.join(texts)})"

    def render_is_null(self, field: Field) -> str:
        """Return a condition that is true for NULL. In a WHERE clause, IS NULL would also match a zero date."""
        return f"{self.quote(field.name)} {'is' if self.is_binary(field) else '<=>'} null"

    def render_digest(self, selection: Selection, fields: Sequence[Field], *, is_numbered: bool = False) -> str:
        """Return SQL for a digest, which fails for a row without a text because aggregates would skip a NULL."""
        del selection
        text = self.render_row_text(fields, is_numbered=is_numbered)
        digest = f"cast(conv(left(sha2({text}, 256), 16), 16, 10) as unsigned)"
        # The optimizer would evaluate a constant operand, even if no row needs it.
        return f"coalesce({digest}, {_OVERFLOW_OPERAND} + cast(rand() + 1 as unsigned))"

    def is_binary(self, field: Field) -> bool:
        """Return True for binary strings, and for types such as geometries that are read in their internal format."""
        return field.column.kind in (Kind.BYTES, Kind.NATIVE)

    def render_value(self, field: Field, qualifier: str = "") -> str:
        """Return SQL that reads a column as text, or as bytes if it is binary."""
        name = qualifier + self.quote(field.name)
        if self.is_binary(field):
            return name if field.column.kind is Kind.BYTES else f"cast({name} as binary)"
        if field.kind is Kind.NUMBER:  # The addition removes ZEROFILL padding, and widens FLOAT and BIT.
            return f"cast({name} + {'0e0' if field.column.kind is Kind.FLOAT else '0'} as char)"
        if field.column.type == "timestamp":  # This is in UTC whatever the session's zone. A zero date has no zone.
            in_utc = f"timestamp '1970-01-01 00:00:00' + interval unix_timestamp({name}) second"
            return f"if(unix_timestamp({name}) > 0, cast({in_utc} as char), cast({name} as char))"
        if get_details(field.column).charset is None:
            return f"cast({name} as char)"
        text = f"convert({name} using utf8mb4)"
        if field.column.kind is Kind.LIST and field.kind is Kind.JSON:  # A member of a set cannot contain a comma.
            members = f"""convert(replace(json_quote({text}), ',', '", "') using utf8mb4) collate utf8mb4_bin"""
            return f"convert(if(octet_length({name}) = 0, '[]', concat('[', {members}, ']')) using utf8mb4)"
        return text

    def make_parser(self, field: Field) -> Converter:
        """Return a function that converts the bytes of a value to a database-independent value."""
        if self.is_binary(field):
            return bytes
        parse = trim_fraction if field.kind in (Kind.TIMESTAMP, Kind.TIME) else super().make_parser(field)
        return lambda raw: parse(raw.decode(errors="surrogateescape"))

    def render_text(self, field: Field) -> str:
        """Return SQL for the canonical text of a field. It is NULL if the value has no exact Unicode form."""
        column, name, text = get_details(field.column), self.quote(field.name), self.render_value(field)
        if self.is_binary(field):
            return f"lower(hex({text}))"
        if column.kind is Kind.FLOAT:
            return _render_float_text(name)
        if column.type == "decimal" or field.kind in (Kind.TIMESTAMP, Kind.TIME):
            return f"if(locate('.', {text}), trim(trailing '.' from trim(trailing '0' from {text})), {text})"
        if field.is_uuid_in_text:
            parts = (
                f"substr({text}, {start}, {length})" for start, length in ((1, 8), (9, 4), (13, 4), (17, 4), (21, 12))
            )
            is_valid = f"octet_length({text}) in (32, 36) and {text} regexp '^({UUID_PATTERN})$'"
            spelled = f"lower(if(octet_length({text}) = 32, concat_ws('-', {', '.join(parts)}), {text}))"
            return f"if({is_valid}, {spelled}, concat('?', sha2({text}, 256)))"
        if column.has_empty_member:
            text = f"if({name} + 0 = 0, null, {text})"
        if column.charset in _LOSSLESS_CHARSETS:
            return text
        round_trip = f"convert(convert({name} using utf8mb4) using {self.quote(column.charset or '')})"
        return f"if(cast({round_trip} as binary) = cast({name} as binary), {text}, null)"

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except pymysql.MySQLError as error:
            code, reason = _get_error_code(error), _format_error(error)
            message = f"{self.display_name}: {reason}"
            if not self._connection.open:
                raise ConnectionLostError(message) from error
            if _OVERFLOW_OPERAND in reason:
                raise TableRejectedError(
                    f"{self.display_name}: a row cannot be hashed, because it is longer than max_allowed_packet or has"
                    " an invalid enum or text without an exact Unicode form; increase that setting, or"
                    " compare with --exclude-columns (an undo file needs all columns of a row)"
                ) from error
            if code in _READ_INTERRUPTED_CODES:
                raise ReadInterruptedError(message) from error
            if cause := _CAUSE_BY_CODE.get(code):
                raise UnwritableRowsError(reason, cause, database=self.display_name) from error
            raise DatabaseError(message) from error


def _get_error_code(error: BaseException | None) -> int:
    code: int = error.args[0] if error is not None and error.args else 0
    return code


def _format_error(error: Exception) -> str:
    return " ".join(str(error.args[-1] if error.args else error).split()) or "the connection is closed"


def _create_column(row: Sequence[Any]) -> MysqlColumn:
    name, type_, is_unsigned, is_generated, charset, length, has_empty_member = row
    return MysqlColumn(
        name=name,
        type="geometry" if re.search("geom|point|linestring|polygon", type_) else type_,
        kind=_KIND_BY_TYPE.get(type_, Kind.NATIVE),
        is_integer=type_ in _INTEGER_TYPES and not (type_ == "bigint" and is_unsigned),
        is_generated=bool(is_generated),
        charset=charset,
        length=length,
        has_empty_member=bool(has_empty_member),
    )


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
