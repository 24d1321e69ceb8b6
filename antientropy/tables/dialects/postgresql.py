"""Tables in PostgreSQL 14 and later. Reading rights are enough, and a hot standby will do."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Any, Final

from antientropy.tables.dialects.base import FREE_KINDS, Database, without_password
from antientropy.tables.dialects.writer import NUMBER, ROWS, Batch, Writer, string_literal
from antientropy.tables.difference import PART_BYTES, PARTS, Parts, RowText
from antientropy.tables.errors import DatabaseError, ReadEndedError, RowsRefusedError, TableRefusedError
from antientropy.tables.iblt import CELL, GROUPS, Cells, Elements
from antientropy.tables.schema import Column, Field, Kind, Selection, Table

try:
    import psycopg
except ImportError as error:
    raise DatabaseError("PostgreSQL needs psycopg: pip install 'gossiper[postgresql]'") from error

#: Everything that changes how values are written, so that both sides write them alike. Row security would hide rows in
#: silence; now it is an error. Compiling one query takes longer than it saves, and so does sorting rows to group them.
#: Rows of numbers are cheap to hand on between processes; how many of these there are stays as the server has it.
_SETTINGS: Final = """set timezone = 'UTC'; set datestyle = 'ISO'; set intervalstyle = 'postgres';
set extra_float_digits = 1; set bytea_output = 'hex'; set row_security = off; set jit = off; set enable_sort = off;
set work_mem = '64MB'; set parallel_tuple_cost = 0;"""
#: Citus tells its shards only the settings of a transaction.
_SETTINGS_OF_SHARDS: Final = f"set citus.propagate_set_commands = 'local'; {_SETTINGS}".replace("set ", "set local ")
_KINDS: Final = {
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
#: Kinds with values whose text is empty.
_EMPTY_KINDS: Final = FREE_KINDS | {Kind.BYTES}
_INTEGERS: Final = ("smallint", "integer", "bigint")
#: Texts of all lengths that the hash treats differently; two servers that agree on these have the same hash.
#: And whether this is Citus.
_PROBE: Final = """select bit_xor(hashtextextended(repeat('gossip ', n) collate "C", n)) h,
    to_regclass('pg_dist_partition') is not null c from generate_series(0, 9) n"""
#: Everything about a table in one value, since each of several answers would have a head of its own.
_DESCRIPTION: Final = """select json_build_array(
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
#: What other rows would not have caused.
_REFUSED: Final = (
    psycopg.IntegrityError,
    psycopg.DataError,
    psycopg.errors.GeneratedAlways,
    psycopg.errors.LockNotAvailable,
    psycopg.errors.DeadlockDetected,
)


def connect(url: str, *, writable: bool = False) -> _Postgresql:
    """Open ``postgresql://user:password@host:5432/database``; libpq knows what is left out."""
    scheme, _, rest = url.partition("://")
    return _Postgresql("postgresql://" + rest if scheme else url, without_password(url), writable=writable)


class _Postgresql(Database):
    """A connection with a snapshot."""

    kind = "postgresql"
    fence = " offset 0"
    _is_citus = False
    sha256_of_text = "encode(sha256(convert_to({}, 'UTF8')), 'hex')"
    sha256_of_bytes = "encode(sha256({}), 'hex')"
    hashed = "('x' || encode(substr(sha256(convert_to({}, 'UTF8')), 1, 8), 'hex'))::bit(64)::bigint"

    def __init__(self, url: str, title: str, *, writable: bool) -> None:
        self.title = title
        self._url = url
        with self._errors():
            self._connection = psycopg.connect(
                url,
                autocommit=True,
                connect_timeout=10,
                client_encoding="UTF8",
                prepare_threshold=None,  # or psycopg keeps the last hundred queries, with megabytes of keys in each
                fallback_application_name="antientropy",
            )
            self._connection.execute(f"do $$begin {_SETTINGS} end$$")
            if not writable:
                self._connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
                self._connection.read_only = True
                self._connection.autocommit = False
            encoding = self._connection.info.parameter_status("server_encoding")
            ((probe, self._is_citus),) = self._connection.execute(_PROBE, binary=True)
        self.own_hash = f"postgresql {probe}" if encoding == "UTF8" else ""
        if self._is_citus:
            self.refresh()

    def cancel(self) -> None:
        self._connection.cancel_safe()

    def close(self) -> None:
        self._connection.close()
        if (watcher := self.__dict__.get("_watcher")) is not None:
            watcher.close()

    def refresh(self) -> None:
        with self._errors():
            self._connection.rollback()

    def blocks_others(self) -> bool:
        """By a second connection, since this one is busy. If we may have no second one, nobody watches."""
        if self._watcher is None:
            return False
        pid = self._connection.info.backend_pid
        with self._errors():
            waiting = f"select from pg_locks where not granted and {pid} = any(pg_blocking_pids(pid)) limit 1"
            return bool(self._watcher.execute(waiting.encode()).fetchall())

    @cached_property
    def _watcher(self) -> psycopg.Connection | None:
        with suppress(psycopg.OperationalError):
            return psycopg.connect(self._url, autocommit=True, connect_timeout=10)
        return None

    def tables(self, schema: str | None = None) -> list[str]:
        """Without partitions, which their table holds."""
        query = """select c.oid::regclass::text from pg_class c where relkind in ('r', 'p') and not relispartition
            and relnamespace = to_regnamespace(coalesce(%s, quote_ident(current_schema()))) order by 1"""
        return [name for (name,) in self.ask(query, (schema,))]

    def describe(self, name: str) -> Table:
        found = self.ask(_DESCRIPTION, (name, name))
        if not found:
            raise TableRefusedError(f"{self.title} has no table {name}")
        full_name, has_children, columns, keys = found[0][0]
        if has_children:
            raise TableRefusedError(
                f"{name} has child tables by inheritance, which may repeat its keys; compare these tables one by one"
            )
        return Table(
            name=full_name,
            columns=tuple(
                Column(
                    name=column,
                    type=type_,
                    kind=_kind_of(type_, is_enum=is_enum),
                    nullable=not not_null,
                    is_integer=type_ in _INTEGERS,
                    is_generated=is_generated,
                )
                for column, type_, is_enum, not_null, is_generated in columns or ()
            ),
            keys=tuple(map(tuple, keys or ())),
        )

    def scan(self, selection: Selection, parts: Parts) -> tuple[int, int]:
        """In a block of code, since the database then uses several processes, as it does for other long queries.

        Each process, partition or shard sums up its own rows. What is kept are settings of the transaction.
        """
        where = self.where(selection, self.in_parts(selection, parts))
        self.ask(f"""do $antientropy$
            #variable_conflict use_column
            declare total text; digests text;
            begin
                select concat(coalesce(sum(n), 0), ' ', coalesce(bit_xor(h), 0)),
                    string_agg(encode(substr(int8send(coalesce(h, 0)), {9 - PART_BYTES}), 'hex'), '' order by part)
                into total, digests
                from generate_series(0, {PARTS - 1}) part left join (
                    select part, count(*) n, bit_xor(h) h
                    from (select {self.part(selection, parts)} part, {self.digest(selection.fields, selection)} h
                        from {selection.table.name}{where}) r group by 1) r using (part);
                perform set_config('antientropy.total', total, true), set_config('antientropy.digests', digests, true);
            end $antientropy$""")
        ((total,),) = self.ask("select current_setting('antientropy.total') t")
        rows, digests = map(int, total.split())
        return rows, digests % 2**64

    def part_digests(self) -> bytes:
        ((digests,),) = self.ask("select decode(current_setting('antientropy.digests'), 'hex')")
        return bytes(digests)

    def cells(self, selection: Selection, condition: str | None, size: int) -> tuple[int, Cells]:
        packed = "substr(int8send(n), 7) || int8send(h) || int8send(k) || substr(int8send(g), 4, 2)"
        ((rows, cells),) = self.ask(f"""
            select coalesce(sum(n), 0)::bigint / {GROUPS},
                string_agg(coalesce({packed}, '\\x{"00" * CELL.itemsize}'), '' order by place)
            from generate_series(0, {GROUPS * size - 1}) place
            left join ({self.cells_query(selection, condition, size)}) c using (place)""")
        return rows, Cells.unpack(cells)

    def packed(self, selection: Selection, condition: str | None) -> Elements:
        """16 bytes a row, some thousands of rows in each value."""
        query = self.rows_query(selection, condition)
        parts = self.ask(f"select string_agg(int8send(h) || int8send(k), '') from ({query}) r group by h & 1023")
        return Elements.unpack(part for (part,) in parts)

    def ask(self, query: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        with self._errors(), self._connection.cursor(binary=True) as cursor:
            is_first = self._connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
            if self._is_citus and is_first and not self._connection.autocommit:
                self._connection.execute(_SETTINGS_OF_SHARDS)
            cursor.execute(query.encode(), parameters)
            return cursor.fetchall() if cursor.description else []

    def key(self, selection: Selection) -> str:
        return f"{super().key(selection)}::bigint" if selection.has_integer_key else super().key(selection)

    def text(self, field: Field) -> str:
        return _text(self.quote(field.name), field)

    def digest(self, fields: Sequence[Field], selection: Selection) -> str:
        """The database's own hash takes a third of the time. Of each value it is the seed of the next."""
        if not selection.own_hash:
            return super().digest(fields, selection)
        digest = "0::bigint"
        for field in fields:
            text = self.text(field)
            if field.column.nullable:
                text = f"coalesce({text}, '')"
                if field.kind in _EMPTY_KINDS:  # an empty text is not NULL
                    digest = f"{digest} # ({self.quote(field.name)} is null)::int"
            digest = f'hashtextextended({text} collate "C", {digest})'
        return digest

    def copy(self, target: str, rows: Iterable[Sequence[object]]) -> None:
        """Put rows into a table. Statements with as many values take eight times as long."""
        query = f"copy {target} from stdin".encode()
        with self._errors(), self._connection.cursor() as cursor, cursor.copy(query) as stream:
            for row in rows:
                stream.write_row(row)

    def open_writer(self, selection: Selection) -> Writer:
        return _PostgresqlWriter(self, selection)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            kind = DatabaseError
            if isinstance(error, (psycopg.errors.QueryCanceled, psycopg.errors.SerializationFailure)):
                kind = ReadEndedError
            elif isinstance(error, _REFUSED):
                kind = RowsRefusedError
            raise kind(f"{self.title}: {' '.join(str(error).split())}") from error


def _kind_of(type_: str, *, is_enum: bool) -> Kind:
    if type_.endswith("[]"):
        return Kind.ARRAY
    return Kind.TEXT if is_enum else _KINDS.get(type_, Kind.OTHER)


def _text(name: str, field: Field) -> str:
    type_ = field.column.type
    match field.kind:
        case Kind.NUMBER | Kind.FLOAT if type_ in _INTEGERS:
            return f"{name}::text"
        case Kind.NUMBER | Kind.FLOAT if type_ == "boolean":
            return f"{name}::int::text"
        case Kind.NUMBER | Kind.FLOAT if type_ == "numeric":
            return f"trim_scale({name})::text"
        case Kind.FLOAT:
            # The shortest text that is this float, without an exponent; adding 0 makes 0 of -0.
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
    """As a replica writes: without triggers and without the database's own foreign keys, if its user may do that."""

    def prepare(self) -> None:
        ask = self.database.ask
        table = f"{string_literal(self.table)}::regclass"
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
        table = f"{string_literal(self.table)}::regclass"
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
            return string_literal
        convert = _input_of(field)
        return lambda value: string_literal(convert(value))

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
                    f"select setval({string_literal(sequence)}, last_value + step * {steps})"
                    f" from {sequence}, (select max({self.database.quote(column)})::bigint greatest from {table}) r,"
                    f" (select seqincrement step from pg_sequence where seqrelid = {string_literal(sequence)}::regclass) s"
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
