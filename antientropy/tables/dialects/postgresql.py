"""Implements the dialect for PostgreSQL 14 or later. Comparing requires only read access, even on a hot standby."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Final

from antientropy.tables.dialects.base import FREE_FORM_KINDS, Database
from antientropy.tables.dialects.writer import POSITION_COLUMN, STAGING_TABLE, Batch, Writer, quote_string
from antientropy.tables.difference import SEGMENT_DIGEST_BYTES, SEGMENTS, RowText, SegmentLayout
from antientropy.tables.errors import DatabaseError, ReadInterruptedError, RowsRejectedError, TableRejectedError
from antientropy.tables.iblt import CELL_DTYPE, SUBTABLES, Elements, Iblt
from antientropy.tables.schema import Column, Field, Kind, Selection, Table
from antientropy.tables.urls import redact, strip_password

try:
    import psycopg
except ImportError as error:
    raise DatabaseError("PostgreSQL support requires psycopg: pip install 'gossiper[postgresql]'") from error

#: Session settings that make both servers format values identically, and tune the planner. With ``row_security`` off,
#: a policy raises an error instead of silently hiding rows. JIT compilation and sort-based grouping cost more than they
#: save. Rows of integers are cheap to pass between parallel workers, whose number is left at the server's setting.
_SESSION_SETTINGS: Final = """set timezone = 'UTC'; set datestyle = 'ISO'; set intervalstyle = 'postgres';
set extra_float_digits = 1; set bytea_output = 'hex'; set row_security = off; set jit = off; set enable_sort = off;
set work_mem = '64MB'; set parallel_tuple_cost = 0;"""
#: The same settings in SET LOCAL form, because Citus propagates only transaction-level settings to its shards.
_CITUS_SHARD_SETTINGS: Final = f"set citus.propagate_set_commands = 'local'; {_SESSION_SETTINGS}".replace(
    "set ", "set local "
)
_KIND_BY_TYPE: Final = {
    **dict.fromkeys(("smallint", "integer", "bigint", "numeric", "boolean"), Kind.NUMBER),
    **dict.fromkeys(("real", "double precision"), Kind.FLOAT),
    **dict.fromkeys(("text", "character varying", "character", "name", "citext"), Kind.TEXT),
    **dict.fromkeys(("timestamp without time zone", "timestamp with time zone"), Kind.TIMESTAMP),
    **dict.fromkeys(("json", "jsonb"), Kind.JSON),
    "bytea": Kind.BYTES,
    "date": Kind.DATE,
    "time without time zone": Kind.TIME,
    "uuid": Kind.UUID,
}
#: The kinds whose canonical text can be the empty string.
_POSSIBLY_EMPTY_KINDS: Final = FREE_FORM_KINDS | {Kind.BYTES}
_INTEGER_TYPES: Final = ("smallint", "integer", "bigint")
#: A query that fingerprints the server's hash function and detects Citus. It hashes strings of every length that the
#: function handles differently, so two servers with the same result have the same hash function.
_SERVER_PROBE_QUERY: Final = """select bit_xor(hashtextextended(repeat('gossip ', n) collate "C", n)) h,
    to_regclass('pg_dist_partition') is not null c from generate_series(0, 9) n"""
#: A query that describes a table in one JSON value, because separate results would each carry their own header.
_DESCRIBE_QUERY: Final = """select json_build_array(
    c.oid::regclass::text,
    relkind = 'r' and exists (select from pg_inherits where inhparent = c.oid),
    (select json_agg(json_build_array(attname, format_type(coalesce(nullif(typbasetype, 0), t.oid), null),
            typtype = 'e', attnotnull, attgenerated <> '') order by attnum)
        from pg_attribute join pg_type t on t.oid = atttypid
        where attrelid = c.oid and attnum > 0 and not attisdropped),
    (select json_agg(names order by not indisprimary, indexrelid) from (
        select indexrelid, indisprimary, json_agg(attname order by place) names
        from pg_index cross join unnest(indkey::int2[]) with ordinality k(attnum, place)
        join pg_attribute a on attrelid = indrelid and a.attnum = k.attnum
        where indrelid = c.oid and indisunique and indisvalid and indpred is null and indexprs is null
            and place <= indnkeyatts
        group by 1, 2 having bool_and(attnotnull)) i)) t
    from pg_class c where oid = coalesce(to_regclass(%s), to_regclass(quote_ident(%s)))"""
#: The errors that are caused by specific rows, so that the rest of the batch may still succeed.
_ROW_LEVEL_ERRORS: Final = (
    psycopg.IntegrityError,
    psycopg.DataError,
    psycopg.errors.GeneratedAlways,
    psycopg.errors.LockNotAvailable,
    psycopg.errors.DeadlockDetected,
)


def connect(url: str, *, writable: bool = False) -> _Postgresql:
    """Connect to ``postgresql://user:password@host:5432/database``. libpq supplies defaults for omitted parts."""
    scheme, _, rest = url.partition("://")
    return _Postgresql("postgresql://" + rest if scheme else url, strip_password(url), writable=writable)


def create_writer(database: Database, selection: Selection) -> Writer:
    """Return a writer for a PostgreSQL table."""
    return _PostgresqlWriter(database, selection)


class _Postgresql(Database):
    """A connection to a PostgreSQL server."""

    kind = "postgresql"
    optimization_fence = " offset 0"
    _is_citus = False
    sha256_text_template = "encode(sha256(convert_to({}, 'UTF8')), 'hex')"
    sha256_bytes_template = "encode(sha256({}), 'hex')"
    hash64_template = "('x' || encode(substr(sha256(convert_to({}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"

    def __init__(self, url: str, display_name: str, *, writable: bool) -> None:
        self.display_name = display_name
        self._url = url
        with self._translate_errors():
            self._connection = psycopg.connect(
                url,
                autocommit=True,
                connect_timeout=10,
                client_encoding="UTF8",
                prepare_threshold=None,  # Otherwise psycopg caches 100 queries, each with megabytes of keys.
                fallback_application_name="antientropy",
            )
            self._connection.execute(f"do $$begin {_SESSION_SETTINGS} end$$")
            if not writable:
                self._connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                self._connection.read_only = True
                self._connection.autocommit = False
            encoding = self._connection.info.parameter_status("server_encoding")
            ((probe, self._is_citus),) = self._connection.execute(_SERVER_PROBE_QUERY, binary=True)
        self.native_hash_id = f"postgresql {probe}" if encoding == "UTF8" else ""
        if self._is_citus:
            self.refresh()

    def cancel(self) -> None:
        self._connection.cancel_safe()

    def close(self) -> None:
        self._connection.close()
        if (monitor := self.__dict__.get("_monitor_connection")) is not None:
            monitor.close()

    def refresh(self) -> None:
        with self._translate_errors():
            self._connection.rollback()

    def is_blocking_others(self) -> bool:
        """Return True if another session is waiting on our locks.

        This connection is busy, so the check uses a second one. It is skipped if no second connection can be opened.
        """
        if self._monitor_connection is None:
            return False
        pid = self._connection.info.backend_pid
        with self._translate_errors():
            query = f"select from pg_locks where not granted and {pid} = any(pg_blocking_pids(pid)) limit 1"
            return bool(self._monitor_connection.execute(query.encode()).fetchall())

    @cached_property
    def _monitor_connection(self) -> psycopg.Connection | None:
        with suppress(psycopg.OperationalError):
            return psycopg.connect(self._url, autocommit=True, connect_timeout=10)
        return None

    def list_tables(self, schema: str | None = None) -> list[str]:
        """Return the names of the tables in ``schema``. Partitions are omitted because their parent covers them."""
        query = """select c.oid::regclass::text from pg_class c where relkind in ('r', 'p') and not relispartition
            and relnamespace = to_regnamespace(coalesce(%s, quote_ident(current_schema()))) order by 1"""
        return [name for (name,) in self.execute(query, (schema,))]

    def describe(self, name: str) -> Table:
        rows = self.execute(_DESCRIBE_QUERY, (name, name))
        if not rows:
            raise TableRejectedError(f"table {name} does not exist in {self.display_name}")
        full_name, has_children, columns, keys = rows[0][0]
        if has_children:
            raise TableRejectedError(
                f"{name} has inherited child tables, which may contain duplicate keys; compare each table separately"
            )
        return Table(
            name=full_name,
            columns=tuple(
                Column(
                    name=column,
                    type=type_,
                    kind=_classify_type(type_, is_enum=is_enum),
                    nullable=not not_null,
                    is_integer=type_ in _INTEGER_TYPES,
                    is_generated=is_generated,
                )
                for column, type_, is_enum, not_null, is_generated in columns or ()
            ),
            keys=tuple(map(tuple, keys or ())),
        )

    def scan(self, selection: Selection, layout: SegmentLayout) -> tuple[int, int]:
        """Return the row count and the digest XOR, and keep the segment digests in a transaction-local setting.

        The query runs in a DO block so that the server can use parallel workers, as it does for other long queries.
        Each worker, partition or shard aggregates its own rows.
        """
        where = self.render_where(selection, self.render_segment_filter(selection, layout))
        segment_index = self.render_segment_index(selection, layout)
        row_digest = self.render_digest(selection.fields, selection)
        first_byte = 9 - SEGMENT_DIGEST_BYTES  # substr() counts from 1.
        self.execute(f"""do $antientropy$
            #variable_conflict use_column
            declare total text; digests text;
            begin
                select concat(coalesce(sum(n), 0), ' ', coalesce(bit_xor(h), 0)),
                    string_agg(encode(substr(int8send(coalesce(h, 0)), {first_byte}), 'hex'), '' order by part)
                into total, digests
                from generate_series(0, {SEGMENTS - 1}) part left join (
                    select part, count(*) n, bit_xor(h) h
                    from (select {segment_index} part, {row_digest} h
                        from {selection.table.name}{where}) r group by 1) r using (part);
                perform set_config('antientropy.total', total, true), set_config('antientropy.digests', digests, true);
            end $antientropy$""")
        ((total,),) = self.execute("select current_setting('antientropy.total') t")
        row_count, digest_xor = map(int, total.split())
        return row_count, digest_xor % 2**64

    def fetch_segment_digests(self) -> bytes:
        ((digests,),) = self.execute("select decode(current_setting('antientropy.digests'), 'hex')")
        return bytes(digests)

    def build_iblt(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Iblt]:
        packed_sql = "substr(int8send(n), 7) || int8send(h) || int8send(k) || substr(int8send(g), 4, 2)"
        ((row_count, cells),) = self.execute(f"""
            select coalesce(sum(n), 0)::bigint / {SUBTABLES},
                string_agg(coalesce({packed_sql}, '\\x{"00" * CELL_DTYPE.itemsize}'), '' order by place)
            from generate_series(0, {SUBTABLES * size - 1}) place
            left join ({self.build_iblt_query(selection, condition, size)}) c using (place)""")
        return row_count, Iblt.unpack(cells)

    def fetch_elements(self, selection: Selection, condition: str | None) -> Elements:
        """Fetch the digests and keys of the matching rows, packed at 16 bytes per row in up to 1,024 chunks."""
        query = self.build_elements_query(selection, condition)
        chunks = self.execute(f"select string_agg(int8send(h) || int8send(k), '') from ({query}) r group by h & 1023")
        return Elements.unpack(chunk for (chunk,) in chunks)

    def execute(self, query: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        with self._translate_errors(), self._connection.cursor(binary=True) as cursor:
            starts_transaction = self._connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
            if self._is_citus and starts_transaction and not self._connection.autocommit:
                self._connection.execute(_CITUS_SHARD_SETTINGS)
            cursor.execute(query.encode(), parameters)
            return cursor.fetchall() if cursor.description else []

    def render_key(self, selection: Selection) -> str:
        return (
            f"{super().render_key(selection)}::bigint" if selection.has_integer_key else super().render_key(selection)
        )

    def render_text(self, field: Field) -> str:
        return _render_text(self.quote(field.name), field)

    def render_digest(self, fields: Sequence[Field], selection: Selection) -> str:
        """Return SQL for a row digest, using the native hash if possible because it is three times as fast.

        The native hash is chained: the hash of each value is the seed for the next one.
        """
        if not selection.use_native_hash:
            return super().render_digest(fields, selection)
        digest = "0::bigint"
        for field in fields:
            text = self.render_text(field)
            if field.column.nullable:
                text = f"coalesce({text}, '')"
                if field.kind in _POSSIBLY_EMPTY_KINDS:  # Distinguish NULL from the empty string.
                    digest = f"{digest} # ({self.quote(field.name)} is null)::int"
            digest = f'hashtextextended({text} collate "C", {digest})'
        return digest

    def copy(self, target: str, rows: Iterable[Sequence[object]]) -> None:
        """Load rows into ``target`` with COPY, which is eight times as fast as multi-row INSERT statements."""
        query = f"copy {target} from stdin".encode()
        with self._translate_errors(), self._connection.cursor() as cursor, cursor.copy(query) as stream:
            for row in rows:
                stream.write_row(row)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            error_type = DatabaseError
            if isinstance(error, (psycopg.errors.QueryCanceled, psycopg.errors.SerializationFailure)):
                error_type = ReadInterruptedError
            elif isinstance(error, _ROW_LEVEL_ERRORS):
                error_type = RowsRejectedError
            raise error_type(f"{self.display_name}: {' '.join(redact(str(error), self._url).split())}") from error


def _classify_type(type_: str, *, is_enum: bool) -> Kind:
    if type_.endswith("[]"):
        return Kind.ARRAY
    return Kind.TEXT if is_enum else _KIND_BY_TYPE.get(type_, Kind.OTHER)


def _render_text(name: str, field: Field) -> str:
    type_ = field.column.type
    match field.kind:
        case Kind.NUMBER | Kind.FLOAT if type_ in _INTEGER_TYPES:
            return f"{name}::text"
        case Kind.NUMBER | Kind.FLOAT if type_ == "boolean":
            return f"{name}::int::text"
        case Kind.NUMBER | Kind.FLOAT if type_ == "numeric":
            return f"trim_scale({name})::text"
        case Kind.FLOAT:
            # Use the shortest text that round-trips, without an exponent. Adding 0 turns -0 into 0.
            return f"trim_scale(({name}::float8 + 0)::text::numeric)::text"
        case Kind.BYTES:
            return f"encode({name}, 'hex')"
        case Kind.TIMESTAMP if type_ == "timestamp with time zone":
            return f"({name} at time zone 'UTC')::text"
        case Kind.JSON if type_.endswith("[]"):
            return f"to_jsonb({name})::text"
        case Kind.JSON:
            return f"{name}::jsonb::text"
        case Kind.UUID:
            return f"lower({name}::text)"
    return f"{name}::text"


class _PostgresqlWriter(Writer):
    """A writer for PostgreSQL. If permitted, it uses the replica role to skip triggers and foreign key checks."""

    def prepare(self) -> None:
        execute = self.database.execute
        table = f"{quote_string(self.table)}::regclass"
        if execute("select to_regclass('pg_dist_partition') is not null")[0][0] and execute(
            f"select 1 from pg_dist_partition where logicalrelid = {table}"
        ):
            raise TableRejectedError(
                f"{self.table} is distributed across Citus shards, where its rows cannot be locked together; it can be"
                " compared or used as the --source of a repair, but it cannot be written"
            )
        execute("set lock_timeout = '500ms'")
        try:
            execute("set session_replication_role = replica")
        except DatabaseError:
            self.must_check_foreign_keys = False
        firing_modes = "'A', 'R'" if self.must_check_foreign_keys else "'A', 'O'"
        triggers = execute(
            f"""select name::text, enabled::text from (
                select tgname name, tgenabled enabled, tgrelid relation from pg_trigger where not tgisinternal
                union all select rulename, ev_enabled, ev_class from pg_rewrite where ev_type <> '1') t
            where enabled in ({firing_modes})
                and relation in (select {table} union all select relid from pg_partition_tree({table}))
            order by 1 limit 1"""
        )
        for name, mode in triggers:
            if mode == "O":
                raise TableRejectedError(
                    f"{self.table} has a trigger, {name}, that would fire for each repaired row, and this user is not"
                    " allowed to disable it; repair as a superuser, or (PostgreSQL 15+) ask a superuser to run:"
                    " grant set on parameter session_replication_role to this_user"
                )
            raise TableRejectedError(
                f"{self.table} has a trigger, {name}, that fires even in the replica role and so would fire for each"
                f" repaired row; disable it during the repair with: alter table {self.table} disable trigger {name}"
            )
        self._sequences = execute(
            f"""select distinct a.attname::text, s.oid::regclass::text from pg_attribute a
            left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
            join pg_depend on (classid, refclassid, refobjid, refobjsubid)
                    = ('pg_class'::regclass, 'pg_class'::regclass, a.attrelid, a.attnum)
                or (classid, objid, refclassid) = ('pg_attrdef'::regclass, d.oid, 'pg_class'::regclass)
            join pg_class s on s.relkind = 'S' and s.oid in (objid, refobjid)
            where a.attrelid = {table} and a.attnum > 0"""
        )

    def fetch_foreign_key_columns(self) -> Iterable[Sequence[str]]:
        table = f"{quote_string(self.table)}::regclass"
        # The NOT EXISTS clause skips the copies of a constraint that partitions inherit.
        return self.database.execute(
            f"""select conname::text, conrelid::regclass::text, one.attname::text,
                confrelid::regclass::text, other.attname::text
            from pg_constraint c cross join unnest(conkey, confkey) k(number, parent_number)
            join pg_attribute one on one.attrelid = conrelid and one.attnum = number
            join pg_attribute other on other.attrelid = confrelid and other.attnum = parent_number
            where contype = 'f' and {table} in (conrelid, confrelid) and not exists (
                select from pg_constraint p where p.oid = c.conparentid and {table} in (p.conrelid, p.confrelid))"""
        )

    def get_session_settings(self) -> Sequence[str]:
        role = ["set session_replication_role = replica"] if self.must_check_foreign_keys else []
        return ["set timezone = 'UTC'", *role]

    def render_native_text(self, field: Field) -> str:
        return f"{self.database.quote(field.name)}::text"

    def make_literal_renderer(self, field: Field, *, is_native: bool) -> Callable[[str], str]:
        """Return a renderer that quotes every value, because PostgreSQL casts string literals to the column type."""
        if is_native:
            return quote_string
        convert = _make_input_converter(field)
        return lambda value: quote_string(convert(value))

    def load_staging_table(self, batch: Batch) -> None:
        """Load the batch with COPY, then run ANALYZE so that the planner uses the target table's index."""
        fields = self.selection.key if batch.is_deletion else self.fields
        rows: Iterable[RowText] = batch.rows
        if not batch.is_native:
            converters = [_make_input_converter(field) for field in fields]
            rows = (
                tuple(value and convert(value) for convert, value in zip(converters, row, strict=True)) for row in rows
            )
        database: Any = self.database  # copy() exists only in the PostgreSQL dialect.
        database.copy(
            f"{STAGING_TABLE} ({POSITION_COLUMN}, {self.render_column_list(fields)})",
            ((position, *row) for position, row in enumerate(rows)),
        )
        self.database.execute(f"analyze {STAGING_TABLE}")

    #: Allows explicit values in identity columns.
    insert_override_clause = " overriding system value"

    def render_sequence_updates(self, table: str) -> Iterator[str]:
        """Yield statements that advance each ascending sequence to at least the highest value in ``table``."""
        written_names = {field.name for field in self.fields}
        for column, sequence in self._sequences:
            if column in written_names:
                steps = "ceil((greatest - last_value)::numeric / step)::bigint"
                yield (
                    f"select setval({quote_string(sequence)}, last_value + step * {steps})"
                    f" from {sequence}, (select max({self.database.quote(column)})::bigint greatest from {table}) r,"
                    " (select seqincrement step from pg_sequence"
                    f" where seqrelid = {quote_string(sequence)}::regclass) s"
                    " where step > 0 and greatest >= last_value"
                )


def _make_input_converter(field: Field) -> Callable[[str], str]:
    """Return a function that converts the canonical text of ``field`` to PostgreSQL's input format."""
    if field.kind is Kind.BYTES:
        return "\\x{}".format
    return _to_array_literal if field.column.kind is Kind.ARRAY else str


def _to_array_literal(text: str) -> str:
    """Convert a JSON array such as ``[1, "two", null]`` to a PostgreSQL array literal."""

    def render(value: object) -> str:
        if isinstance(value, list):
            return f"{{{','.join(map(render, value))}}}"
        if isinstance(value, str):
            escaped = value.replace("\\", "\\\\").replace('"', '\\"')
            return f'"{escaped}"'
        return json.dumps(value)

    return render(json.loads(text, parse_float=str, parse_int=str))
