"""Writes to PostgreSQL tables.

If the user may set ``session_replication_role``, rows are written in the replica role, in which neither triggers nor
cascades run. That role also skips deferrable unique constraints and temporal foreign keys, so it is not used for their
tables.
"""

from __future__ import annotations

import re
import time
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import Any, Final

import numpy as np

from gossiper_tools.tablediff.capacity import CAPACITY_SQL, Capacity
from gossiper_tools.tablediff.dialects.postgresql.database import FORMAT_SETTINGS, Postgresql, get_details
from gossiper_tools.tablediff.dialects.target import Action, ForeignKey, Parameters, Target, WriteRequest
from gossiper_tools.tablediff.errors import ConnectionLostError, DatabaseError, Risk, TableRejectedError
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Column, Field, Kind, Table
from gossiper_tools.tablediff.sequences import SequenceState, plan_advance
from gossiper_tools.tablediff.values import Converter, Row, choose_uuid_format, format_number, parse_json

#: How long a repair waits for a subscription to catch up. An idle subscriber confirms its position every 10 seconds.
_CATCH_UP_SECONDS_MAX: Final = 30.0
_CATCH_UP_POLL_SECONDS: Final = 0.05
#: The table ``$1`` and its partitions.
_TREE: Final = "(select $1::regclass::oid union select relid::oid from pg_partition_tree($1::regclass))"
#: The table ``$1``, its partitions and the tables of which it is a partition.
_FAMILY: Final = f"({_TREE} union select pg_partition_ancestors($1::regclass)::oid)"
_TRIGGERS_QUERY: Final = f"""select tgname::text, tgenabled::text, tgconstraint <> 0 from pg_trigger
        where not tgisinternal and tgrelid in {_TREE} and tgtype & 28 <> 0
    union select rulename::text, ev_enabled::text, false from pg_rewrite
        where ev_type <> '1' and ev_class = $1::regclass order by 1"""
#: Whether the constraint ``c`` compares periods, which only the server can check. Older servers lack the column.
_IS_TEMPORAL: Final = "(to_jsonb(c) ->> 'conperiod' is not distinct from 'true')"
#: The constraints that the replica role suspends, and that the writer cannot check in their place.
_IRREPLACEABLE_CONSTRAINTS_QUERY: Final = f"""select conname::text from pg_constraint c
    where conrelid in {_TREE} and contype in ('p', 'u', 'x') and condeferrable
        or contype = 'f' and (conrelid in {_TREE} or confrelid in {_TREE}) and {_IS_TEMPORAL} order by 1"""
#: The foreign keys that have the table or one of its partitions in the column ``{side}``. The copies of a constraint
#: that partitions inherit are skipped.
_FOREIGN_KEYS_QUERY: Final = f"""select
        (pg_identify_object_as_address('pg_class'::regclass, conrelid, 0)).object_names,
        array(select attname::text from unnest(conkey) with ordinality k(attnum, place)
            join pg_attribute using (attnum) where attrelid = conrelid order by place),
        (pg_identify_object_as_address('pg_class'::regclass, confrelid, 0)).object_names,
        array(select attname::text from unnest(confkey) with ordinality k(attnum, place)
            join pg_attribute using (attnum) where attrelid = confrelid order by place),
        confdeltype not in ('a', 'r') or confupdtype not in ('a', 'r'), confmatchtype = 'f',
        case when condeferrable then format('%s.%I', connamespace::regnamespace, conname) end
    from pg_constraint c where contype = 'f' and {{side}} in {_TREE} and not {_IS_TEMPORAL}
        and to_jsonb(c) ->> 'conenforced' is distinct from 'false'
        and not exists (select from pg_constraint p where p.oid = c.conparentid and p.{{side}} in {_TREE})
    order by oid"""
_SEQUENCES_QUERY: Final = """select distinct a.attname::text, seqrelid::regclass::text, seqstart, seqincrement,
        case when seqincrement > 0 then seqmax else seqmin end
    from pg_attribute a left join pg_attrdef d on d.adrelid = a.attrelid and d.adnum = a.attnum
    join pg_depend on (classid, refclassid, refobjid, refobjsubid)
            = ('pg_class'::regclass, 'pg_class'::regclass, a.attrelid, a.attnum)
        or (classid, objid, refclassid) = ('pg_attrdef'::regclass, d.oid, 'pg_class'::regclass)
    join pg_sequence on seqrelid = case classid when 'pg_class'::regclass then objid else refobjid end
    where a.attrelid = $1::regclass and a.attnum > 0"""
_SUBSCRIPTIONS_QUERY: Final = f"""select distinct subname::text, subslotname::text, subenabled and srsubstate = 'r'
    from pg_subscription_rel join pg_subscription s on s.oid = srsubid
    where $1::regclass is null or srrelid in {_FAMILY}"""
_SLOT_QUERY: Final = """select confirmed_flush_lsn >= $2::pg_lsn from pg_replication_slots
    where slot_name = $1 and database = current_database()"""
_needs_escapes: Final = re.compile(r"[\\\x00-\x1f\x7f]").search


def create_target(request: WriteRequest) -> Target:
    """Inspect a PostgreSQL table for writing."""
    return _PostgresqlTarget(request)


class _PostgresqlTarget(Target):
    """A PostgreSQL table. Each statement takes its rows as one array of text per column."""

    parent_lock_clause = " for key share"
    insert_override_clause = " overriding system value"
    script_hint = "psql -v ON_ERROR_STOP=1 -f FILE"

    def inspect(self) -> None:
        assert isinstance(self.database, Postgresql)  # noqa: S101 - This only narrows the type.
        self._server = self.database
        if self._server.is_citus and self._query("select from pg_dist_partition where logicalrelid = $1::regclass"):
            raise TableRejectedError(
                f"{self.table.name} is distributed across Citus shards, where its rows cannot be locked together; it"
                " can be compared or be the --source, but not be written"
            )
        self._inspect_triggers()
        if not self.is_reader:
            self._server.reject_owner_code(
                self.table.name,
                self.table.sql_name,
                is_writing=True,
                fires_triggers=self._fires_triggers,
                uses_defaults=bool(self.kept_fields) and Risk.PARTIAL_ROWS in self.database.allowed_risks,
            )
        self._deferrable_keys = {key.deferrable_name for key in self.outgoing + self.incoming if key.deferrable_name}
        self._inspect_sequences()
        self._inspect_replication()

    def fetch_foreign_keys(self, name: TableName) -> tuple[list[ForeignKey], list[ForeignKey]]:
        sides: tuple[list[ForeignKey], list[ForeignKey]] = ([], [])
        for side, keys in zip(("conrelid", "confrelid"), sides, strict=True):
            rows = self.database.execute(_FOREIGN_KEYS_QUERY.format(side=side), (self._fetch_oid(name),))
            for child, columns, parent, parent_columns, *rest in rows:
                keys.append(
                    ForeignKey(TableName(*child), tuple(columns), TableName(*parent), tuple(parent_columns), *rest)
                )
        return sides

    def find_root(self, name: TableName) -> Hashable:
        query = "select coalesce(pg_partition_root($1::regclass), $1::regclass)::text"
        return str(self.database.execute(query, (self._fetch_oid(name),))[0][0])

    def _fetch_oid(self, name: TableName) -> str:
        """Return a table's oid, or 0. Unlike a cast of its name, this needs no privilege on its schema."""
        query = """select c.oid from pg_class c join pg_namespace n on n.oid = relnamespace
            where nspname = $1 and relname = $2"""
        rows = self.database.execute(query, (name.schema, name.name))
        return str(rows[0][0] if rows else 0)

    def can_write(self) -> bool:
        query = """select has_any_column_privilege($1::regclass, 'insert, update')
            or has_table_privilege($1::regclass, 'delete')"""
        return bool(self._query(query)[0][0])

    def fetch_capacities(self) -> dict[str, Capacity]:
        query = f"""select column_name::text, {CAPACITY_SQL} from information_schema.columns
            where table_schema = $1 and table_name = $2"""
        rows = self.database.execute(query, (self.table.name.schema, self.table.name.name))
        return {name: Capacity(*limits) for name, *limits in rows}

    def _query(self, query: str) -> Sequence[Any]:
        return self.database.execute(query, (self.table.sql_name,))

    def _inspect_triggers(self) -> None:
        try:
            if not self.is_reader:
                self.database.execute("set local session_replication_role = replica")
        except ConnectionLostError:
            raise
        except DatabaseError:
            obstacle = (
                "this user may not suspend triggers (a superuser can allow it with: grant set on parameter"
                " session_replication_role to USER)"
            )
        else:
            obstacle = ""
        self.database.refresh()
        if not obstacle and (constraints := self._query(_IRREPLACEABLE_CONSTRAINTS_QUERY)):
            obstacle = f"suspending them would also suspend the constraint {constraints[0][0]}"
        ((session_role,),) = self.database.execute("show session_replication_role")
        self._uses_replica_role = not obstacle
        self._normal_role = "origin" if session_role == "replica" else None
        triggers = self._query(_TRIGGERS_QUERY)
        firing_modes = "AR" if self._uses_replica_role else "AO"
        firing = sorted({name for name, mode, _ in triggers if mode in firing_modes})
        self._fires_triggers = bool(firing)
        if firing:
            obstacle = obstacle or "they are enabled even in the replica role (see alter table ... disable trigger)"
            self.require(
                Risk.TRIGGERS, f"the triggers or rules {', '.join(firing)} fire for repaired rows, because {obstacle}"
            )
        suspended = [trigger for trigger in triggers if self._uses_replica_role and trigger[1] == "O"]
        if constraints := sorted({name for name, _, is_constraint in suspended if is_constraint}):
            self.require(Risk.TRIGGERS, f"the constraint triggers {', '.join(constraints)} do not check repaired rows")
        self.note_suspended_triggers([name for name, _, _ in suspended])

    def is_enforcing(self, action: Action, *, is_joint: bool) -> bool:
        del action, is_joint
        return not self._uses_replica_role

    def render_setup(self, *, is_enforcing: bool, is_joint: bool) -> list[str]:
        role = self._normal_role if is_enforcing else "replica"
        statements = [f"set local session_replication_role = {role}"] if role else []
        if is_enforcing and is_joint and self._deferrable_keys:
            statements.append(f"set constraints {', '.join(sorted(self._deferrable_keys))} deferred")
        if self._fires_triggers:  # The functions of triggers rely on the search path.
            statements.append(f"set local {self._server.user_path_setting}")
        return statements

    def render_teardown(self) -> list[str]:
        statements = ["set local session_replication_role = origin"] if self._uses_replica_role else []
        return statements + ([f"set local {FORMAT_SETTINGS[0]}"] if self._fires_triggers else [])

    def is_updatable(self, column: Column) -> bool:
        return not (column.is_generated or get_details(column).is_always_identity)

    # --- Logical replication ---

    def _inspect_replication(self) -> None:
        """Find the subscriptions that feed this table, and reject the table if its changes flow to the source."""
        self._subscriptions = self._query(_SUBSCRIPTIONS_QUERY)
        source = self.request.source
        if source.engine == self.database.engine:
            # A view can show the rows of any subscribed table.
            table = self.request.source_selection.table
            for name, slot, _ in source.execute(
                _SUBSCRIPTIONS_QUERY, (None if table.unwritable_reason else table.sql_name,)
            ):
                if self._query(
                    "select from pg_publication_tables"
                    f" where to_regclass(format('%I.%I', schemaname, tablename))::oid in {_FAMILY}"
                ):
                    self.require(
                        Risk.REPLICATION,
                        f"it is published, and the subscription {name} (slot {slot}) of the other database can stop"
                        " when it receives a repaired row that it already has; repair the subscriber instead",
                    )
        self.wait_for_replication()

    def wait_for_replication(self) -> None:
        """Wait until every subscription has applied what the source has committed, which includes what we read."""
        source, table = self.request.source, self.request.source_selection.table
        is_same_table = (table.engine, table.name) == (self.table.engine, self.table.name)
        is_published_table = is_same_table and table.unwritable_reason is None
        if self._subscriptions and is_published_table:
            source.refresh()
            ((self._replicated_xid,),) = source.execute("select pg_snapshot_xmin(pg_current_snapshot())::xid::text")
        for name, slot, is_running in self._subscriptions:
            if not (is_running and is_published_table and self._wait_for_slot(slot)):
                self.require(
                    Risk.REPLICATION,
                    f"it is fed by the subscription {name}, which is not known to have caught up with"
                    f" {source.display_name}, and which stops if it delivers a row that was already repaired",
                )
                self._subscriptions = []

    def fetch_replicated_digests(self, keys: Sequence[int]) -> dict[int, int] | None:
        """Return the digests of the source rows that have not been written since the subscriptions caught up.

        The subscriber ignores a change to a row that it lacks, so a row that changed before we wrote it would be stale
        and could conflict with a later insert. A change that arrives after we wrote the row waits for our commit.
        """
        if not self._subscriptions:
            return None
        source, sorted_keys = self.request.source, np.array(sorted(keys), np.uint64)
        is_old = f"age(xmin) not between 0 and age('{int(self._replicated_xid)}'::xid)"
        source.refresh()
        elements = source.fetch_elements_by_key(replace(self.request.source_selection, where=is_old), sorted_keys)
        source.refresh()
        return elements.sort_by_key().get_digests(sorted_keys)

    def _wait_for_slot(self, slot: str | None) -> bool:
        source, deadline = self.request.source, time.monotonic() + _CATCH_UP_SECONDS_MAX
        ((position,),) = source.execute("select case when not pg_is_in_recovery() then pg_current_wal_lsn()::text end")
        while True:
            rows = source.execute(_SLOT_QUERY, (slot, position))
            source.refresh()
            if not rows or rows[0][0] is not False or time.monotonic() > deadline:
                return bool(rows and rows[0][0])
            time.sleep(_CATCH_UP_POLL_SECONDS)

    # --- Sequences ---

    def _inspect_sequences(self) -> None:
        source, source_selection = self.request.source, self.request.source_selection
        source_starts = {}
        if source.engine == self.database.engine:
            source_starts = {
                row[0]: row[2] for row in source.execute(_SEQUENCES_QUERY, (source_selection.table.sql_name,))
            }
        index_by_name = {field.name: index for index, field in enumerate(self.selection.fields)}
        self._sequences = [
            (index, name, definition, source_starts.get(source_selection.fields[index].name))
            for column, name, *definition in self._query(_SEQUENCES_QUERY)
            if (index := index_by_name.get(column)) is not None and self.selection.fields[index].kind is Kind.NUMBER
        ]
        if self.is_reader:
            self._sequences = [sequence for sequence in self._sequences if self._can_read_sequence(sequence[1])]
        self.sequence_positions = {name: None for _, name, _, _ in self._sequences}

    def render_sequence_updates(self, action: Action, rows: Iterable[Row]) -> list[str]:
        """Return the statements that advance the table's sequences past the written ``rows``.

        Raises:
            TableRejectedError: This user lacks a privilege that is needed to keep a sequence intact.
        """
        statements, rows = [], list(rows) if self._sequences else []
        for index, name, (start, step, limit), source_start in self._sequences:
            numbers = [format_number(value) for row in rows if isinstance(value := row[index], int | float | Decimal)]
            values = [int(number) for number in numbers if number.lstrip("-").isdecimal()]
            if not values or (action is not Action.INSERT and index < self.selection.key_length):
                continue
            state, can_update = self._fetch_sequence(name, start, step, limit)
            # A dry run does not advance the sequence, but its later batches must build on the earlier ones.
            position = self.sequence_positions.get(name)
            if position is not None and (position - state.next_value) * step >= 0:
                state = replace(state, next_value=position + step, is_used=True)
            position, obstacle = plan_advance(state, values, source_start=source_start)
            if obstacle is not None:
                self.notes.setdefault(
                    f"gap {name}",
                    f"the sequence {name} is not advanced past {obstacle}, which seems to belong to another site's"
                    " range; if it does not, advance the sequence with setval",
                )
            if position is None:
                continue
            if not can_update and not self.is_reader:
                raise TableRejectedError(
                    f"the sequence {name} would generate the repaired value {position} again, and this user may not"
                    f" advance it; grant the privilege with: grant update on sequence {name} to USER"
                )
            self.sequence_positions[name] = position
            verb = "would be" if self.request.is_dry_run else "is"
            self.notes[f"advance {name}"] = f"the sequence {name} {verb} advanced to {position}"
            sequence, extreme = self.render_literal(name), "greatest" if step > 0 else "least"
            statements.append(f"select setval({sequence}, {extreme}({position}, pg_sequence_last_value({sequence})))")
        return statements

    def _can_read_sequence(self, name: str) -> bool:
        return bool(self.database.execute("select has_sequence_privilege($1, 'select, usage')", (name,))[0][0])

    def _fetch_sequence(self, name: str, start: int, step: int, limit: int) -> tuple[SequenceState, bool]:
        if not self._can_read_sequence(name):
            raise TableRejectedError(
                f"this user may not read the sequence {name}, which could generate a repaired value again; grant the"
                f" privileges with: grant usage, update on sequence {name} to USER"
            )
        ((can_select, can_update, last_value),) = self.database.execute(
            """select has_sequence_privilege($1, 'select'), has_sequence_privilege($1, 'update'),
            pg_sequence_last_value($1::regclass)""",
            (name,),
        )
        if last_value is not None:
            return SequenceState(start, step, limit, last_value + step, is_used=True), can_update
        next_value = self.database.execute(f"select last_value from {name}")[0][0] if can_select else start
        return SequenceState(start, step, limit, next_value, is_used=next_value != start), can_update

    # --- Values and statements ---

    def make_encoder(self, field: Field) -> Converter:
        column = field.column
        if field.kind is Kind.NUMBER:
            if column.is_integer:
                return _encode_integer
            return format_number if column.type == "bool" else _encode_number
        if field.kind is Kind.BYTES:
            return lambda value: f"\\x{value.hex()}"
        if field.is_uuid_in_text:
            ((modifier,),) = self.database.execute(
                "select atttypmod - 4 from pg_attribute where attrelid = $1::regclass and attname = $2",
                (self.table.sql_name, column.name),
            )
            return choose_uuid_format(self.fetch_samples(column), "hex" if modifier == 32 else "text")
        if column.kind is Kind.LIST and field.kind is Kind.JSON:
            is_builtin = get_details(column).type_schema is None  # The reader casts other arrays to text[].
            return partial(_encode_array, column.type if is_builtin else "_text")
        return _encode_text

    def render_literal(self, parameter: Any) -> str:
        if parameter is None:
            return "null"
        text = str(parameter).replace("'", "''")
        if not _needs_escapes(text):
            return f"'{text}'"
        return "E'" + "".join(f"\\x{ord(char):02x}" if _needs_escapes(char) else char for char in text) + "'"

    def render_source(self, table: Table) -> str:
        return f"only {table.sql_name}" if table.unwritable_reason else table.sql_name

    def _render_type(self, column: Column) -> str:
        return (
            f"{self.database.quote(get_details(column).type_schema or 'pg_catalog')}.{self.database.quote(column.type)}"
        )

    def render_operand(self, column: Column, qualifier: str) -> str:
        # The equality operator of enums does not accept a domain.
        name = super().render_operand(column, qualifier)
        return name if get_details(column).type_schema is None else f"{name}::{self._render_type(column)}"

    def render_equals(self, column: Column, qualifier: str, other: str) -> str:
        details, operand = get_details(column), self.render_operand(column, qualifier)
        if details.has_own_operator:
            schema = self.database.quote(details.type_schema or "")
            return f"{operand} operator({schema}.=) ({other})::{self._render_type(column)}"
        # The type of a literal cannot be inferred from a composite type, for example.
        return (
            f"{operand} = ({other})::{self._render_type(column)}"
            if column.kind is Kind.NATIVE
            else f"{operand} = {other}"
        )

    def _render_rows(
        self, fields: Sequence[Field], rows: Sequence[Parameters], parameters: list[Any]
    ) -> tuple[str, list[str]]:
        """Return a FROM item that produces ``rows``, and the SQL for each of its values."""
        arrays = [
            f"unnest({self.database.bind(_format_array(column), parameters)}::pg_catalog.text[])"
            for column in zip(*rows, strict=True)
        ]
        names = [f"tablediff_{index}" for index in range(len(fields))]
        # The cast has no length, so that the assignment rejects a long value instead of truncating it.
        values = [f"{name}::{self._render_type(field.column)}" for name, field in zip(names, fields, strict=True)]
        return f"rows from ({', '.join(arrays)}) tablediff_rows({', '.join(names)})", values

    def _render_matches(self, fields: Sequence[Field], values: Sequence[str], qualifier: str) -> str:
        pairs = zip(fields, values, strict=True)
        return " and ".join(self.render_equals(field.column, qualifier, value) for field, value in pairs)

    def render_tuple_filter(
        self, fields: Sequence[Field], rows: Sequence[Parameters], qualifier: str, parameters: list[Any]
    ) -> str:
        source, values = self._render_rows(fields, rows, parameters)
        return f"exists (select from {source} where {self._render_matches(fields, values, qualifier)})"

    def _render_statement(
        self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters], parameters: list[Any]
    ) -> str:
        table = self.table.sql_name
        if action is Action.DELETE:
            return f"delete from {table} where {self.render_in(self.locator_fields, rows, '', parameters)}"
        if action is Action.INSERT:
            source, values = self._render_rows(fields, rows, parameters)
            columns = self.render_columns(fields)
            return (
                f"insert into {table} ({columns}){self.insert_override_clause} select {', '.join(values)} from {source}"
            )
        source, values = self._render_rows((*fields, *self.locator_fields), rows, parameters)
        assignments = (f"{self.database.quote(field.name)} = {values[index]}" for index, field in enumerate(fields))
        where = self._render_matches(self.locator_fields, values[len(fields) :], "")
        return f"update {table} set {', '.join(assignments)} from {source} where {where}"

    def execute_rows(self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]) -> int:
        parameters: list[Any] = []
        return self._server.execute_write(self._render_statement(action, fields, rows, parameters), parameters)

    def write_together(
        self, action: Action, parts: Sequence[tuple[Target, Sequence[Field], Sequence[Parameters]]]
    ) -> bool:
        """Write to several tables in one statement, at whose end even non-deferrable foreign keys are checked."""
        parameters: list[Any] = []
        statements = [
            f"s{index} as ({target._render_statement(action, fields, rows, parameters)} returning 1)"  # noqa: SLF001
            for index, (target, fields, rows) in enumerate(parts)
            if isinstance(target, _PostgresqlTarget)
        ]
        counts = ", ".join(f"(select count(*) from s{index})" for index in range(len(parts)))
        (row,) = self.database.execute(f"with {', '.join(statements)} select {counts}", parameters)
        return list(row) == [len(rows) for _, _, rows in parts]

    def render_script_frame(self) -> tuple[list[str], list[str]]:
        settings = ("client_encoding = 'UTF8'", *FORMAT_SETTINGS)
        return ["begin", "; ".join(f"set local {setting}" for setting in settings)], ["commit"]


def _format_array(values: Sequence[Any]) -> str:
    """Return the text form of an array parameter. psycopg's own conversion of a list takes ten times as long."""
    items = [
        "NULL" if value is None else '"' + str(value).replace("\\", "\\\\").replace('"', '\\"') + '"'
        for value in values
    ]
    return f"{{{','.join(items)}}}"


def _encode_integer(value: Any) -> int:
    number = value if isinstance(value, int) else Decimal(format_number(value))
    if not (isinstance(number, int) or (number.is_finite() and number == number.to_integral_value())):
        raise ValueError("it is not an integer")
    return int(number)


def _encode_number(value: Any) -> str:
    return format(value, "f") if isinstance(value, Decimal) else repr(value)


def _encode_text(value: str) -> str:
    if "\0" in value:
        raise ValueError("PostgreSQL cannot store the NUL character")
    if not value.isascii():
        value.encode()  # This raises an error for bytes that were not valid UTF-8.
    return value


def _keeps_json_type(array_type: str, item: object) -> bool:
    """Return True if an array would return ``item`` as the same type of JSON value."""
    if array_type == "_bool":
        return isinstance(item, bool)
    if array_type in ("_int2", "_int4", "_int8"):
        return isinstance(item, Decimal)
    if array_type == "_numeric":
        return isinstance(item, Decimal) or item in ("NaN", "Infinity", "-Infinity")  # JSON has these only as strings.
    return isinstance(item, str)


def _encode_array(array_type: str, text: str) -> str:
    """Convert a JSON array such as ``[1, "two", null]`` to a PostgreSQL array literal."""

    def render(item: object) -> str:
        if isinstance(item, list):
            return f"{{{','.join(map(render, item))}}}"
        if item is None:
            return "NULL"
        # The server would turn 1 into "1" or the reverse, which a script would not notice.
        if not _keeps_json_type(array_type, item):
            raise ValueError("an element does not have the type of the array")
        escaped = str(item).replace("\\", "\\\\").replace('"', '\\"')
        return f'"{escaped}"'

    if not isinstance(content := parse_json(text), list):
        raise ValueError("it is not a JSON array")  # noqa: TRY004
    return _encode_text(render(content))
