"""Describes, hashes and reads PostgreSQL tables. This requires only read access, even on a hot standby.

Every setting is local to its transaction, so nothing leaks through a connection pool. The search path is pinned to
``pg_catalog``, and values of user-defined types are formatted by their output functions instead of by casts, which
their owner could define (compare CVE-2018-1058). Only queries with the user's condition use the user's search path.
"""

from __future__ import annotations

import secrets
from collections.abc import Generator, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final

from gossiper_tools.tablediff.dialects.base import CONNECT_TIMEOUT_SECONDS, LOCK_TIMEOUT_SECONDS
from gossiper_tools.tablediff.dialects.postgresql.owner_code import OVERLOAD_QUERY, OWNER_CODE_QUERY
from gossiper_tools.tablediff.dialects.server import COPY_NUMBER_COLUMN, Server, shut_down_socket
from gossiper_tools.tablediff.difference import SEGMENT_DIGEST_BYTES, SegmentLayout
from gossiper_tools.tablediff.errors import (
    Cause,
    ConnectionLostError,
    DatabaseError,
    ReadInterruptedError,
    Risk,
    TableRejectedError,
    UnwritableRowsError,
)
from gossiper_tools.tablediff.iblt import CELL_DTYPE, SUBTABLES, Elements, Iblt
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import VARIABLE_LENGTH_KINDS, Column, Field, Kind, Selection, Table
from gossiper_tools.tablediff.urls import redact, strip_password
from gossiper_tools.tablediff.values import UUID_PATTERN

try:
    import psycopg
    import psycopg.sql
except ImportError as error:
    raise DatabaseError("PostgreSQL support requires psycopg: pip install 'gossiper[postgresql]'") from error

#: The settings that determine how names are resolved and how values are formatted and parsed. With ``row_security``
#: off, a policy raises an error instead of silently hiding rows.
FORMAT_SETTINGS: Final = (
    "search_path = pg_catalog, pg_temp",
    "timezone = 'UTC'",
    "datestyle = 'ISO'",
    "intervalstyle = 'postgres'",
    "lc_monetary = 'C'",
    "xmloption = content",
    "array_nulls = on",
    "row_security = off",
)
#: JIT compilation costs more than it saves. A transaction that waits for the other database must not be terminated.
_COMMON_SETTINGS: Final = (
    *FORMAT_SETTINGS,
    "standard_conforming_strings = on",
    "extra_float_digits = 1",
    "bytea_output = 'hex'",
    "quote_all_identifiers = off",
    "jit = off",
    "idle_in_transaction_session_timeout = 0",
)
#: Sort-based grouping is slower than hashing. Rows of integers are cheap to pass between parallel workers.
_READ_SETTINGS: Final = (
    *_COMMON_SETTINGS,
    "enable_sort = off",
    "work_mem = '64MB'",
    "parallel_tuple_cost = 0",
    f"lock_timeout = '{LOCK_TIMEOUT_SECONDS}s'",
)
_WRITE_SETTINGS: Final = (*_COMMON_SETTINGS, "lock_timeout = '500ms'")
#: The settings besides the search path that decide what the user's condition means.
_USER_SETTING_NAMES: Final = ("timezone", "intervalstyle", "lc_monetary", "array_nulls", "standard_conforming_strings")

_INTEGER_TYPES: Final = ("int2", "int4", "int8")
_KIND_BY_BUILTIN_TYPE: Final = {
    **dict.fromkeys((*_INTEGER_TYPES, "numeric", "bool"), Kind.NUMBER),
    **dict.fromkeys(("float4", "float8"), Kind.FLOAT),
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "xml", "inet", "cidr", "macaddr"), Kind.TEXT),
    **dict.fromkeys(("timestamp", "timestamptz"), Kind.TIMESTAMP),
    **dict.fromkeys(("json", "jsonb"), Kind.JSON),
    **dict.fromkeys(
        (f"_{name}" for name in (*_INTEGER_TYPES, "numeric", "bool", "text", "varchar", "uuid")), Kind.LIST
    ),
    "bytea": Kind.BYTES,
    "date": Kind.DATE,
    "time": Kind.TIME,
    "uuid": Kind.UUID,
}
_UNWRITABLE_REASON_BY_RELKIND: Final = {"v": "is a view", "m": "is a materialized view", "f": "is a foreign table"}
#: The cause of each SQLSTATE, or class of them, that is raised by specific rows.
_CAUSE_BY_SQLSTATE: Final = {
    **dict.fromkeys(("23505", "23P01"), Cause.UNIQUE),
    **dict.fromkeys(("23503", "23001"), Cause.REFERENCE),
    **dict.fromkeys(("55P03", "40P01"), Cause.CONCURRENT),
    **dict.fromkeys(("22", "23", "54", "P0"), Cause.PERMANENT),
}
#: The SQLSTATEs of a cancelled query and of a recovery conflict.
_READ_INTERRUPTED_SQLSTATES: Final = ("57014", "40001")
#: A query that detects Citus and fingerprints the server's hash function. It hashes strings of every length that the
#: function handles differently, so two servers with the same result have the same hash function.
_SERVER_PROBE_QUERY: Final = """select bit_xor(hashtextextended(repeat('gossip ', n) collate "C", n)) h,
    to_regclass('pg_catalog.pg_dist_partition') is not null c from generate_series(0, 9) n"""
#: A query that describes a table in one JSON value, because separate results would each carry their own header.
#: Domains are resolved to their base types. An extension's type has its equality operator in its own schema.
_DESCRIBE_QUERY: Final = """select json_build_array(
    relkind,
    relkind = 'r' and exists (select from pg_inherits where inhparent = c.oid),
    (with recursive base(attnum, type) as (
            select attnum, atttypid from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped
            union all select attnum, (select typbasetype from pg_type where oid = type) from base where type <> 0)
        select json_agg(json_build_array(attname, t.typname, nullif(nspname, 'pg_catalog'), concat(
            case when t.typtype = 'e' or (t.typtype = 'b' and t.typname = 'citext') then 't' end,
            case when e.typtype = 'e' then 'l' end,
            case when attgenerated <> '' then 'g' end,
            case when attidentity = 'a' then 'i' end,
            case when exists (select from pg_amop join pg_operator o on o.oid = amopopr
                where amoplefttype = t.oid and oprname = '=' and oprnamespace = n.oid and nspname <> 'pg_catalog')
                then 'o' end)) order by attnum)
        from base join pg_attribute using (attnum) join pg_type t on t.oid = type and t.typtype <> 'd'
        join pg_namespace n on n.oid = t.typnamespace left join pg_type e on e.oid = t.typelem where attrelid = c.oid),
    (select json_agg(names order by not indisprimary, indexrelid) from (
        select indexrelid, indisprimary, json_agg(attname order by place) names
        from (select * from pg_index where indrelid = c.oid offset 0) x
        cross join unnest(indkey::int2[]) with ordinality k(attnum, place)
        join pg_attribute a on attrelid = indrelid and a.attnum = k.attnum
        where indisunique and indisvalid and indpred is null and indexprs is null
            and place <= indnkeyatts
        group by 1, 2 having bool_and(attnotnull)) i)) t
    from pg_class c where oid = to_regclass($1)"""
#: The columns that contain an oid, also inside a domain, an array or a composite type.
_OID_COLUMNS_QUERY: Final = """with recursive parts(name, type) as (
        select attname::text, atttypid from pg_attribute where attrelid = to_regclass($1) and attnum > 0
        union select name, part from parts join pg_type on oid = type, unnest(array[typbasetype, typelem]
            || array(select atttypid from pg_attribute where attrelid = typrelid and attnum > 0)) part)
    select name from parts where type = 'oid'::regtype"""
_RELATIONS: Final = "pg_class c join pg_namespace n on n.oid = relnamespace"


@dataclass(frozen=True, slots=True)
class PostgresqlColumn(Column):
    """A column of a PostgreSQL table. Its ``type`` is the base type, as ``pg_type`` names it."""

    type_schema: str | None = None
    """The schema of the type, or None if the type is built in."""
    has_own_operator: bool = False
    """Whether the equality operator is in ``type_schema``."""
    is_always_identity: bool = False


def get_details(column: Column) -> PostgresqlColumn:
    """Return a column that :meth:`Postgresql.describe` created, with its specific type."""
    assert isinstance(column, PostgresqlColumn)  # noqa: S101 - This only narrows the type.
    return column


def connect(url: str, *, writable: bool) -> Postgresql:
    """Connect to ``postgresql://user:password@host:5432/database``. libpq supplies defaults for omitted parts."""
    del writable  # Each transaction declares whether it writes.
    return Postgresql(f"postgresql://{url.partition('://')[2]}")


class Postgresql(Server):
    """A connection to a PostgreSQL server.

    Attributes:
        search_path: The schemas in which the user's unqualified table names are looked up.
        is_citus: Whether the Citus extension is installed.
    """

    engine = "postgresql"
    optimization_fence = " offset 0"
    sha256_text_template = "encode(sha256(convert_to({}, 'UTF8')), 'hex')"
    sha256_bytes_template = "encode(sha256({}), 'hex')"

    def __init__(self, url: str) -> None:
        self.display_name = strip_password(url)
        self.is_citus = False
        self._url = url
        self._statement_names: dict[str, str] = {}
        try:
            self._connection = self._open_connection()
        except (psycopg.Error, ValueError) as error:
            # The cause is dropped because a traceback would print the driver's message unredacted.
            raise DatabaseError(f"{self.display_name}: {redact(' '.join(str(error).split()), url)}") from None
        try:
            with self._translate_errors():
                query = "select pg_catalog.current_schemas(false) p, pg_catalog.pg_backend_pid() i"
                ((self.search_path, process_id),) = self._connection.execute(query).fetchall()
            self._user_date_style = self._connection.info.parameter_status("DateStyle") or "ISO"
            # A pooler such as PgBouncer announces a process ID of its own.
            self._is_pooled = process_id != self._connection.info.backend_pid
            ((probe, self.is_citus),) = self.execute(_SERVER_PROBE_QUERY)
            if self.is_citus:
                self.refresh()
        except BaseException:
            self.close()
            raise
        if self._connection.info.parameter_status("server_encoding") == "UTF8":
            self.native_hash_id = f"postgresql {probe}"
        else:
            self.text_length_template = "octet_length(convert_to({}, 'UTF8'))"

    def _open_connection(self) -> psycopg.Connection:
        options: dict[str, Any] = {
            "connect_timeout": CONNECT_TIMEOUT_SECONDS,
            "fallback_application_name": "tablediff",
        }
        return psycopg.connect(
            psycopg.conninfo.make_conninfo("", **{**options, **psycopg.conninfo.conninfo_to_dict(self._url)}),
            autocommit=True,
            client_encoding="UTF8",
            prepare_threshold=None,  # A prepared statement would outlive its transaction.
            cursor_factory=psycopg.RawCursor,  # A percent sign in a name or in the user's condition is literal.
        )

    def _begin(self, mode: str, settings: Sequence[str]) -> None:
        statements = "".join(f"set local {setting}; " for setting in settings)
        # A DO block gets one reply instead of one per setting, but Citus propagates only top-level settings.
        block = f"set local citus.propagate_set_commands = 'local'; {statements}"
        self._connection.execute(
            f"begin {mode}; {block if self.is_citus else f'do $$begin {statements}end$$'}".encode()
        )

    @contextmanager
    def _open_cursor(self) -> Iterator[psycopg.Cursor]:
        with self._translate_errors(), self._connection.cursor(binary=True) as cursor:
            if self._connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE:
                self._begin("isolation level repeatable read read only", _READ_SETTINGS)
            yield cursor

    def execute(self, query: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute a query, whose placeholders are ``$1``, ``$2`` and so on, and return its rows."""
        with self._open_cursor() as cursor:
            cursor.execute(query.encode(), parameters)
            return [] if cursor.description is None else cursor.fetchall()

    def _execute_prepared(self, query: str, parameters: Sequence[Any]) -> list[Any]:
        """Execute a catalog query that runs for each table, and takes longer to plan than a small table to scan."""
        if self._is_pooled:  # The next transaction may run in another session.
            return self.execute(query, parameters)
        # The statements that psycopg prepares itself are discarded at each rollback.
        if query not in self._statement_names:
            name = f"tablediff_{secrets.token_hex(8)}"
            self._execute_script(f"prepare {name} as {query}")
            self._statement_names[query] = name
        arguments = ", ".join(psycopg.sql.quote(value, self._connection) for value in parameters)
        cursor = self._execute_script(f"""set local plan_cache_mode = force_generic_plan;
            execute {self._statement_names[query]}({arguments}); set local plan_cache_mode = auto""")
        cursor.nextset()
        return cursor.fetchall()

    def _execute_script(self, statements: str) -> psycopg.Cursor:
        with self._open_cursor():
            return self._connection.execute(statements.encode())

    def execute_write(self, statement: str, parameters: Sequence[Any]) -> int:
        """Execute a statement and return the number of rows that it affected."""
        with self._open_cursor() as cursor:
            return cursor.execute(statement.encode(), parameters).rowcount

    def generate_rows(self, query: str, parameters: Sequence[Any]) -> Generator[Sequence[Any]]:
        """Yield the rows of a query without buffering them."""
        with self._open_cursor() as cursor:
            yield from cursor.stream(query.encode(), parameters, binary=True)

    def bind(self, value: Any, parameters: list[Any]) -> str:
        """Add ``value`` to ``parameters`` and return its placeholder."""
        parameters.append(value)
        return f"${len(parameters)}"

    def refresh(self) -> None:
        """Roll back the current transaction."""
        self.close_streams()
        with self._translate_errors():
            self._connection.rollback()

    def begin_write(self) -> None:
        """Start a write transaction, in which each statement checks its constraints."""
        self.refresh()
        with self._translate_errors():
            self._begin("isolation level read committed", _WRITE_SETTINGS)
        self.execute("set constraints all immediate")

    def commit(self) -> None:
        """Commit the current transaction."""
        self.execute("select")  # This fails in an aborted transaction, which COMMIT would silently roll back.
        with self._translate_errors():
            self._connection.commit()

    def cancel(self) -> None:
        """Ask the server to abort the running query."""
        with suppress(psycopg.Error):
            self._connection.cancel_safe(timeout=CONNECT_TIMEOUT_SECONDS)

    def disconnect(self) -> None:
        """Shut down the sockets."""
        for connection in filter(None, (self._connection, self.__dict__.get("_monitor_connection"))):
            with suppress(psycopg.Error):
                shut_down_socket(connection.fileno())

    @property
    def user_path_setting(self) -> str:
        """The setting that resolves names as the user's own session does, except that built-in ones come first."""
        return f"search_path = {', '.join(map(self.quote, ('pg_catalog', *self.search_path, 'pg_temp')))}"

    @contextmanager
    def use_user_settings(self) -> Iterator[None]:
        """Restore the session's own search path, time zone and input formats during the block.

        Raises:
            TableRejectedError: With those settings, our queries could call a function of a less privileged role, or
                would hash dates in another format.
        """
        if not self._user_date_style.startswith("ISO"):
            raise TableRejectedError(
                f"--where cannot be evaluated in the DateStyle {self._user_date_style} of {self.display_name}; choose"
                f" the ISO output with PGDATESTYLE=ISO,{self._user_date_style[-3:]}"
            )
        if Risk.OWNER_CODE not in self.allowed_risks and (rows := self.execute(OVERLOAD_QUERY, (self.search_path,))):
            ((name, role),) = rows
            raise TableRejectedError(
                f"--where uses your search path in {self.display_name}, where {name} of the role {role} could replace a"
                f" built-in; connect as {role}, or use --allow {Risk.OWNER_CODE} if you trust that role"
            )
        self._set_locally([self.user_path_setting, *(f"{name} to default" for name in _USER_SETTING_NAMES)])
        try:
            yield
        finally:
            if self._connection.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS:
                self._set_locally(_COMMON_SETTINGS)

    def _set_locally(self, settings: Sequence[str]) -> None:
        self._execute_script("; ".join(f"set local {setting}" for setting in settings))

    def fetch_address(self) -> str:
        """Return the host, the port, and the name and the oid of the database."""
        info = self._connection.info
        ((oid,),) = self.execute("select oid from pg_database where datname = current_database()")
        return f"{info.host}:{info.port}/{info.dbname} (oid {oid})"

    def close(self) -> None:
        """Close the connections."""
        # A pool discards a server connection that is returned inside a transaction. An interrupted stream may still
        # hold the connection's lock, so the low-level call is used.
        if self._connection.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS:
            with suppress(psycopg.Error):
                self._connection.pgconn.exec_(b"rollback")
        self._connection.close()
        if (monitor := self.__dict__.get("_monitor_connection")) is not None:
            monitor.close()

    def is_blocking_others(self, table: Table) -> bool:
        """Return True if a session waits for an exclusive lock on ``table``. This needs a second connection."""
        if self._monitor_connection is None:
            return False
        # This connection has the user's search path, so every name is qualified.
        equals = "operator(pg_catalog.=)"
        query = f"""select from pg_catalog.pg_locks, pg_catalog.pg_database d
            where not granted and mode {equals} 'AccessExclusiveLock'
                and database {equals} d.oid and datname {equals} pg_catalog.current_database()
                and (relation {equals} $1::pg_catalog.regclass or $1::pg_catalog.regclass {equals} any (
                    select pg_catalog.pg_partition_ancestors(relation::pg_catalog.regclass))) limit 1"""
        with suppress(psycopg.Error):
            return bool(self._monitor_connection.execute(query.encode(), (table.sql_name,)).fetchall())
        return False

    @cached_property
    def _monitor_connection(self) -> psycopg.Connection | None:
        with suppress(psycopg.OperationalError):
            return self._open_connection()
        return None

    def list_tables(self, schema: str | None) -> list[TableName]:
        """Return the tables of ``schema``, by precedence. A partition is omitted if its parent is listed."""
        schemas = self.search_path if schema is None else [schema]
        query = f"""select nspname::text, relname::text from {_RELATIONS}
            where relkind in ('r', 'p', 'f', 'm') and relispopulated and nspname = any ($1::text[])
                and nspname <> 'pg_catalog' and not (relispartition and exists (
                    select from pg_class p where p.oid = pg_partition_root(c.oid) and p.relnamespace = n.oid))
            order by relname, array_position($1::text[], nspname::text)"""
        return [TableName(*row) for row in self.execute(query, (schemas,))]

    def search_tables(self, schema: str | None, name: str) -> list[TableName]:
        """Return the tables and views that are called ``name`` apart from case and underscores."""
        query = f"""select nspname::text s, relname::text t from {_RELATIONS} where relkind in ('r', 'p', 'f', 'm', 'v')
                and replace(lower(relname::text collate "default"), '_', '') = replace(lower($1), '_', '')
                and (nspname = any ($2::text[]) or lower(nspname::text collate "default") = lower($3))
            order by array_position($2::text[], nspname::text)"""
        return [TableName(*row) for row in self.execute(query, (name, [] if schema else self.search_path, schema))]

    def locate(self, table: Table) -> tuple[Hashable, Hashable]:
        """Identify the server by the microsecond of its start, and a partition by its root, which shows its rows."""
        query = """select extract(epoch from pg_postmaster_start_time())::text || current_database()::text d,
            coalesce(pg_partition_root($1::regclass), $1::regclass)::oid t"""
        ((database, root),) = self.execute(query, (table.sql_name,))
        return database, root

    def describe(self, name: TableName) -> Table:
        """Return the columns and unique keys of a table.

        Raises:
            TableRejectedError: The table does not exist, or using it would run code that another role controls.
        """
        sql_name = f"{self.quote(name.schema)}.{self.quote(name.name)}"
        rows = self._execute_prepared(_DESCRIBE_QUERY, (sql_name,))
        if not rows:
            raise TableRejectedError(f"table {name} does not exist in {self.display_name}")
        self.reject_owner_code(name, sql_name, is_writing=False)
        relkind, has_children, definitions, keys = rows[0][0]
        columns = [_create_column(*definition) for definition in definitions or ()]
        if any(column.kind is Kind.NATIVE for column in columns):
            references = {column for (column,) in self.execute(_OID_COLUMNS_QUERY, (sql_name,))}
            columns = [replace(column, is_reference=column.name in references) for column in columns]
        return Table(
            name=name,
            engine=self.engine,
            sql_name=sql_name,
            columns=tuple(columns),
            # A unique index does not cover the rows of inheriting tables, which are read too.
            keys=() if has_children else tuple(map(tuple, keys or ())),
            unwritable_reason="has child tables" if has_children else _UNWRITABLE_REASON_BY_RELKIND.get(relkind),
        )

    def reject_owner_code(
        self,
        name: TableName,
        sql_name: str,
        *,
        is_writing: bool,
        fires_triggers: bool = False,
        uses_defaults: bool = False,
    ) -> None:
        """Check that reading or writing a table runs no code that a less privileged role controls.

        Raises:
            TableRejectedError: There is such code, and the user has not accepted the risk.
        """
        if Risk.OWNER_CODE in self.allowed_risks:
            return
        if rows := self._execute_prepared(OWNER_CODE_QUERY, (sql_name, is_writing, fires_triggers, uses_defaults)):
            ((subject, role),) = rows
            raise TableRejectedError(
                f"{'writing' if is_writing else 'reading'} {name} in {self.display_name} would run {subject} with your"
                f" privileges, under the control of the role {role}; connect as {role}, or use --allow"
                f" {Risk.OWNER_CODE} if you trust that role"
            )

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the row count and the digest XOR, and keep the segment digests in a transaction-local setting.

        The query runs in a DO block so that the server can use parallel workers, as it does for other long queries.
        Each worker, partition or shard aggregates its own rows.
        """
        first_byte = 9 - SEGMENT_DIGEST_BYTES  # substr() counts from 1.
        tag = f"$t{secrets.token_hex(16)}$"  # A table or column name could contain any fixed tag.
        self.execute(f"""do {tag}
            #variable_conflict use_column
            declare total text; digests text;
            begin
                select concat(coalesce(sum(n), 0), ' ', coalesce(bit_xor(h), 0)),
                    string_agg(repeat('00', gap::int) || encode(substr(int8send(h), {first_byte}), 'hex'), ''
                        order by part)
                into total, digests from ({self.build_segments_query(selection, layout)}) r;
                perform set_config('tablediff.total', total, true), set_config('tablediff.digests', digests, true);
            end {tag}""")
        ((total,),) = self.execute("select current_setting('tablediff.total') t")
        row_count, digest_xor = map(int, total.split())
        return row_count, digest_xor % 2**64

    def fetch_segment_digests(self) -> bytes:
        """Return the segment digests of the last scan."""
        ((digests,),) = self.execute("select decode(current_setting('tablediff.digests'), 'hex')")
        return bytes(digests)

    def build_iblt(
        self, selection: Selection, layout: SegmentLayout, segments: Sequence[int], size: int
    ) -> tuple[int, Iblt]:
        """Return the number of selected rows in ``segments``, and their IBLT."""
        packed_sql = "substr(int8send(n), 7) || int8send(h) || int8send(k) || substr(int8send(g), 4, 2)"
        ((row_count, cells),) = self.execute(f"""
            select coalesce(sum(n), 0)::bigint / {SUBTABLES},
                string_agg(coalesce({packed_sql}, decode('{"00" * CELL_DTYPE.itemsize}', 'hex')), '' order by place)
            from generate_series(0, {SUBTABLES * size - 1}) place
            left join ({self.build_iblt_query(selection, layout, segments, size)}) c using (place)""")
        return row_count, Iblt.unpack(cells)

    def fetch_packed_elements(self, query: str) -> Elements:
        """Fetch the digests and keys that ``query`` selects, in up to 1,024 chunks."""
        chunks = self.execute(f"select string_agg(int8send(h) || int8send(k), '') from ({query}) r group by h & 1023")
        return Elements.unpack(chunk for (chunk,) in chunks)

    def render_key(self, selection: Selection) -> str:
        """Return SQL for a row's key as a ``bigint``."""
        return super().render_key(selection) + ("::bigint" if selection.has_integer_key else "")

    def render_key_literal(self, field: Field, value: object) -> str | None:
        """Return a literal with the type of its column. A type such as an enum would reject some texts."""
        column, literal = get_details(field.column), super().render_key_literal(field, value)
        if field.kind is Kind.BYTES and isinstance(value, bytes):
            return f"decode('{value.hex()}', 'hex')"
        if literal is None or column.type_schema or column.type in ("bool", "name", "xml", "inet", "cidr", "macaddr"):
            return None
        if not literal.isascii() and self._connection.info.parameter_status("server_encoding") != "UTF8":
            return None
        return literal if field.kind is Kind.NUMBER else f"{literal}::{column.type}"

    def render_concat(self, *texts: str) -> str:
        """Return SQL that concatenates strings. The columns' collations may conflict, so each is replaced."""
        return " || ".join(f'({text})::text collate "C"' for text in texts)

    def render_is_null(self, field: Field) -> str:
        """Return a condition that is true for NULL, but not for a composite value whose fields are all NULL."""
        return f"{self.quote(field.name)} is not distinct from null"

    def render_value(self, field: Field, qualifier: str = "") -> str:
        """Return SQL that reads a column as text, or as bytes if it is binary."""
        column, name = get_details(field.column), qualifier + self.quote(field.name)
        if field.kind is Kind.BYTES:
            return f"{name}::bytea"
        if column.type_schema is not None or column.type == "inet":  # Casting an address to text appends its mask.
            text = f"case when {name} is distinct from null then format('%s', {name}) end"
        else:
            text = _TEXT_TEMPLATE_BY_TYPE.get(column.type, "{}::text").format(name)
        if column.kind is Kind.LIST and field.kind is Kind.JSON:
            # JSON cannot express a lower bound other than 1, so such an array keeps its text, like [0:1]={1,2}.
            array = name if column.type_schema is None else f"({text})::text[]"
            return f"case when array_dims({name}) ~ '[[](?!1:)' then {text} else to_jsonb({array})::text end"
        return text

    def render_text(self, field: Field) -> str:
        """Return SQL for the canonical text of a field."""
        name, value = self.quote(field.name), self.render_value(field)
        if field.kind is Kind.BYTES:
            return f"encode({name}, 'hex')"
        if field.column.kind is Kind.FLOAT:
            return f"trim_scale({value}::numeric)::text"  # This removes the exponent, and turns -0 into 0.
        if field.kind is Kind.NUMBER and field.column.type == "numeric":
            return f"trim_scale({name})::text"
        if field.is_uuid_in_text:
            return (
                f"""case when ({value}) collate "C" ~ '^({UUID_PATTERN})$' then ({value})::uuid::text"""
                f" else '?' || {self.sha256_text_template.format(value)} end"
            )
        return value

    def render_digest(self, selection: Selection, fields: Sequence[Field], *, is_numbered: bool = False) -> str:
        """Return SQL for a row digest, using the native hash if possible because it is three times as fast.

        The native hash is chained: the hash of each value is the seed for the next one.
        """
        if not selection.use_native_hash:
            text = self.render_row_text(fields, is_numbered=is_numbered)
            return f"('x' || encode(substr(sha256(convert_to({text}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"
        digest = "0::bigint"
        for field in fields:
            if field.kind in VARIABLE_LENGTH_KINDS:  # Distinguish NULL from the empty string.
                digest = f"{digest} # ({self.render_is_null(field)})::int"
            digest = f"""hashtextextended(coalesce({self.render_text(field)}, '') collate "C", {digest})"""
        return f"hashint8extended({COPY_NUMBER_COLUMN}, {digest})" if is_numbered else digest

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            state, reason = error.sqlstate or "", " ".join((error.diag.message_primary or str(error)).split())
            message = f"{self.display_name}: {reason}"
            if self._connection.closed:
                raise ConnectionLostError(message) from error
            if state in _READ_INTERRUPTED_SQLSTATES:
                raise ReadInterruptedError(message) from error
            if cause := _CAUSE_BY_SQLSTATE.get(state) or _CAUSE_BY_SQLSTATE.get(state[:2]):
                raise UnwritableRowsError(reason, cause, database=self.display_name) from error
            raise DatabaseError(message) from error


#: The SQL for the text of those built-in types whose plain cast differs from the form that other databases use.
_TEXT_TEMPLATE_BY_TYPE: Final = {
    "bool": "{}::int::text",
    "float4": "{}::float8::text",
    "timestamptz": "({} at time zone 'UTC')::text",
}


def _create_column(name: str, type_: str, type_schema: str | None, flags: str) -> PostgresqlColumn:
    if type_schema is None:
        kind = _KIND_BY_BUILTIN_TYPE.get(type_, Kind.NATIVE)
    else:
        kind = Kind.TEXT if "t" in flags else Kind.LIST if "l" in flags else Kind.NATIVE
    return PostgresqlColumn(
        name=name,
        type=type_,
        kind=kind,
        is_integer=type_schema is None and type_ in _INTEGER_TYPES,
        is_generated="g" in flags,
        type_schema=type_schema,
        has_own_operator="o" in flags,
        is_always_identity="i" in flags,
    )
