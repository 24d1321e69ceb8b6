"""Writes to MySQL and MariaDB tables.

These servers cannot suspend triggers. Their catalog also hides the triggers and foreign keys for which the user has no
privileges, so the user's grants determine whether the catalog can be believed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import cached_property
from typing import Any, Final

from gossiper_tools.tablediff.capacity import CAPACITY_SQL, Capacity
from gossiper_tools.tablediff.dialects.base import quote_plain_text
from gossiper_tools.tablediff.dialects.mysql.database import SQL_MODE, Mysql, get_details
from gossiper_tools.tablediff.dialects.target import (
    Action,
    ForeignKey,
    Parameters,
    Target,
    WriteRequest,
    group_foreign_keys,
)
from gossiper_tools.tablediff.errors import ConnectionLostError, DatabaseError, Risk, TableRejectedError
from gossiper_tools.tablediff.names import TableName
from gossiper_tools.tablediff.schema import Field, Kind
from gossiper_tools.tablediff.values import Converter, choose_uuid_format, format_number, parse_json

_NAME: Final = r"\*|`(?:[^`]|``)+`"
_GRANT: Final = re.compile(rf"(GRANT|REVOKE) (.+?) ON ({_NAME})\.({_NAME}) (?:TO|FROM) ")
#: The settings that a script changes, and their values.
_SCRIPT_SETTINGS: Final = {
    "character_set_client": "'utf8mb4'",
    "collation_connection": "'utf8mb4_general_ci'",
    "time_zone": "'+00:00'",
    "sql_mode": f"'{SQL_MODE}'",
    "foreign_key_checks": "1",
}


def create_target(request: WriteRequest) -> Target:
    """Inspect a MySQL or MariaDB table for writing."""
    return _MysqlTarget(request)


class _MysqlTarget(Target):
    """A MySQL or MariaDB table. Each row has its own statement, and many statements share one packet."""

    parent_lock_clause = " lock in share mode"
    script_hint = "mysql < FILE"

    def inspect(self) -> None:
        assert isinstance(self.database, Mysql)  # noqa: S101 - This only narrows the type.
        self._server, name = self.database, self.table.name
        ((engine,),) = self._server.query_catalog("engine", "tables", name)
        if engine != "InnoDB":
            raise TableRejectedError(
                f"{name} uses the {engine} engine, in which a failed write cannot be rolled back; convert it with:"
                f" alter table {self.table.sql_name} engine = InnoDB"
            )
        self._inspect_triggers()
        self._inspect_hidden_references()
        self.index_locks = self._render_index_locks()
        self._script_settings = dict(_SCRIPT_SETTINGS)
        self._inspect_replication()
        for (column,) in self._server.query_catalog(
            "column_name", "columns", name, "and column_default like 'nextval(%%'"
        ):
            self.notes[column] = f"the sequence of column {column} is not advanced; advance it with setval if necessary"

    def can_write(self) -> bool:
        rows = self.database.execute(
            "select privileges from information_schema.columns where table_schema = %s and table_name = %s",
            (self.table.name.schema, self.table.name.name),
        )
        return any(re.search("insert|update", row[0]) for row in rows) or self._has_table_privilege("DELETE")

    def fetch_capacities(self) -> dict[str, Capacity]:
        columns = f"column_name, {CAPACITY_SQL}, column_type like '%%unsigned%%'"
        return {name: Capacity(*row) for name, *row in self._server.query_catalog(columns, "columns", self.table.name)}

    @cached_property
    def _grants(self) -> list[re.Match[str]]:
        return [match for (line,) in self.database.execute("show grants") if (match := _GRANT.match(line))]

    def _list_grants(self, privilege: str) -> Iterator[tuple[str, str, str]]:
        """Yield the verb, the schema pattern and the table of each grant or partial revoke of ``privilege``."""
        for match in self._grants:
            # A privilege on columns is followed by their list, which may contain any name.
            if {privilege, "ALL PRIVILEGES"} & set(re.sub(r"`(?:[^`]|``)+`", "", match[2]).split(", ")):
                schema, table = (name if name == "*" else name[1:-1].replace("``", "`") for name in match.group(3, 4))
                yield match[1], schema, table

    def _has_table_privilege(self, privilege: str) -> bool:
        name = self.table.name
        verbs = {
            verb
            for verb, schema, table in self._list_grants(privilege)
            if (schema, table) == (name.schema, name.name)
            or (table == "*" and (schema == "*" or _matches_pattern(name.schema, schema)))
        }
        return verbs == {"GRANT"}

    def _inspect_triggers(self) -> None:
        name = self.table.name
        if not self.is_reader and not self._has_table_privilege("TRIGGER"):
            self.require(
                Risk.TRIGGERS,
                "it may have triggers that this user cannot see (make them visible with:"
                f" grant trigger on {self.table.sql_name} to USER)",
            )
        query = """select event_object_table, trigger_name from information_schema.triggers
            where event_object_schema = %s and event_object_table = %s order by 2"""
        if names := [row[1] for row in self.database.execute(query, (name.schema, name.name)) if row[0] == name.name]:
            self.require(
                Risk.TRIGGERS,
                f"the triggers {', '.join(names)} fire for repaired rows, because this server cannot suspend them",
            )

    def fetch_foreign_keys(self, name: TableName) -> tuple[list[ForeignKey], list[ForeignKey]]:
        rows = self.database.execute(
            """select constraint_name, table_schema, table_name, referenced_table_schema, referenced_table_name,
                column_name, referenced_column_name
            from information_schema.key_column_usage where referenced_table_name is not null
                and (%s, %s) in ((table_schema, table_name), (referenced_table_schema, referenced_table_name))
            order by ordinal_position""",
            (name.schema, name.name),
        )
        columns: dict[tuple[str, TableName, TableName], list[tuple[str, str]]] = {}
        for constraint, *names, column, parent_column in rows:
            key = (constraint, TableName(*names[:2]), TableName(*names[2:]))
            columns.setdefault(key, []).append((column, parent_column))
        # The referential actions are not visible to every user who can see the columns, so assume the worst.
        return group_foreign_keys(name, columns, cascades=True)

    def _inspect_hidden_references(self) -> None:
        name = self.table.name
        grants = {(verb, schema) for verb, schema, _ in self._list_grants("REFERENCES")}
        self._is_catalog_partial = ("GRANT", "*") not in grants or any(verb == "REVOKE" for verb, _ in grants)
        if self._is_catalog_partial and Risk.HIDDEN_REFERENCES in self.database.allowed_risks:
            self._is_catalog_partial = False
            self.notes["references"] = (
                f"accepted with --allow {Risk.HIDDEN_REFERENCES}: only visible tables are checked, so rows in hidden"
                " ones may lose their parent"
            )
        if self._is_catalog_partial and not self.is_reader:
            unique_columns = self._server.query_catalog("column_name", "statistics", name, "and non_unique = 0")
            self.guarded_columns = frozenset(column for (column,) in unique_columns if column is not None)

    def _render_index_locks(self) -> list[str]:
        """Return a condition for each secondary index that a foreign key may use, which locks the row's entry in it.

        A session that inserts a child locks its parent only in that index, where a lock on the row does not stop it.
        """
        indexes: dict[str, list[str]] = {}
        suffix = "and index_name <> 'PRIMARY' and index_type = 'BTREE' order by seq_in_index"
        for index, column in self._server.query_catalog(
            "index_name, column_name", "statistics", self.table.name, suffix
        ):
            indexes.setdefault(index, []).append(column)
        table, quote, conditions = self.table.sql_name, self.database.quote, []
        for index, columns in indexes.items():
            if any(key.parent_columns[0] == columns[0] for key in self.incoming):
                first, *others = map(quote, [*filter(None, columns), *(field.name for field in self.selection.key)])
                # The first column is not NULL here. With <=>, MariaDB can miss a timestamp that has a fraction.
                is_same = f"tablediff_entry.{first} = {table}.{first}"
                is_same += "".join(f" and tablediff_entry.{name} <=> {table}.{name}" for name in others)
                entry = f"select 1 from {table} tablediff_entry force index ({quote(index)}) where {is_same} limit 1"
                conditions.append(f"({table}.{first} is null or ({entry}{self.row_lock_clause}))")
        return conditions

    def _inspect_replication(self) -> None:
        """Reject the table if this server is a replica, or if the source is a replica of this server."""
        source = self.request.source
        ((server_id, has_binary_log),) = self.database.execute("select @@server_id, @@log_bin")
        if _list_replication_sources(self._server):
            problem = "its server is a replica, and replication stops if it delivers a row that was already repaired"
            if has_binary_log:
                problem += "; the repair bypasses the binary log, so replicas of this server do not receive it"
            self.require(Risk.REPLICATION, problem)
            if has_binary_log:
                self._bypass_binary_log()
        elif has_binary_log and isinstance(source, Mysql) and {server_id, None} & _list_replication_sources(source):
            self.require(
                Risk.REPLICATION,
                "the other database is a replica, and its replication stops if it receives a repaired row that it"
                " already has",
            )

    def _bypass_binary_log(self) -> None:
        """Keep the repair from becoming a transaction that the primary lacks, which stops replication with GTIDs.

        Raises:
            TableRejectedError: This user may not do that.
        """
        self._script_settings["sql_log_bin"] = "0"
        if self.is_reader:
            return
        try:
            self._server.disable_binary_log()
        except DatabaseError as error:
            raise TableRejectedError(
                f"{self.table.name} is on a replica, where a GTID of its own would stop replication, and this user"
                f" cannot set sql_log_bin = 0 ({error})"
            ) from error

    def is_enforcing(self, action: Action, *, is_joint: bool) -> bool:
        # An insert cannot affect a hidden table, so rows in a cycle can be inserted in any case.
        return self._is_catalog_partial and not (is_joint and action is Action.INSERT)

    def render_setup(self, *, is_enforcing: bool, is_joint: bool) -> list[str]:
        del is_joint
        return [f"set foreign_key_checks = {int(is_enforcing)}"]

    def render_teardown(self) -> list[str]:
        return ["set foreign_key_checks = 1"]

    def make_encoder(self, field: Field) -> Converter:
        column = get_details(field.column)
        if field.kind is Kind.NUMBER:
            return _encode_float if column.kind is Kind.FLOAT else _encode_exact_number
        if field.is_uuid_in_text:
            return choose_uuid_format(self.fetch_samples(column), "hex" if column.length == 32 else "text")
        return _encode_set if column.kind is Kind.LIST and field.kind is Kind.JSON else lambda value: value

    def render_literal(self, parameter: Any) -> str:
        if isinstance(parameter, str):
            return quote_plain_text(parameter) or f"_utf8mb4 x'{parameter.encode(errors='surrogateescape').hex()}'"
        return f"x'{parameter.hex()}'" if isinstance(parameter, bytes) else self.database.bind(parameter, [])

    def render_tuple_filter(
        self, fields: Sequence[Field], rows: Sequence[Parameters], qualifier: str, parameters: list[Any]
    ) -> str:
        columns = self.render_columns(fields, qualifier)
        tuples = [f"({', '.join(self.database.bind(value, parameters) for value in row)})" for row in rows]
        charsets = {get_details(field.column).charset for field in fields} - {None, "utf8", "utf8mb3", "utf8mb4"}
        if len(fields) > 1 and charsets:  # MariaDB does not convert the character set of the tuples in an IN list.
            return f"({' or '.join(f'({columns}) = {values}' for values in tuples)})"
        return f"({columns}) in ({', '.join(tuples)})"

    def render_preserving_assignments(self) -> list[str]:
        """Assign each uncompared column to itself, which disables ``ON UPDATE CURRENT_TIMESTAMP``."""
        return [f"{name} = {name}" for name in (self.database.quote(field.name) for field in self.kept_fields)]

    def execute_rows(self, action: Action, fields: Sequence[Field], rows: Sequence[Parameters]) -> int:
        return self._server.execute_writes(query for query, _ in self.build_row_statements(action, fields, rows))

    def render_script_frame(self) -> tuple[list[str], list[str]]:
        save = ", ".join(f"@old_{name} = @@{name}, {name} = {value}" for name, value in self._script_settings.items())
        restore = ", ".join(f"{name} = @old_{name}" for name in self._script_settings)
        return [f"set {save}", "start transaction"], ["commit", f"set {restore}"]


def _list_replication_sources(server: Mysql) -> set[int | None]:
    """Return the IDs of the servers from which ``server`` replicates. None stands for an unknown server."""
    for query in ("show all slaves status", "show replica status"):
        try:
            rows = server.fetch_records(query)
        except ConnectionLostError:
            raise
        except DatabaseError:
            continue
        return {row.get("Master_Server_Id") or row.get("Source_Server_Id") or None for row in rows}
    # Without the privilege to see the status, look for transactions that originate from another server.
    variables = dict(
        server.execute(
            "show global variables where variable_name in ('gtid_slave_pos', 'gtid_executed', 'server_uuid')"
        )
    )
    origins = set(re.findall("[0-9a-f-]{36}", variables.get("gtid_executed", ""))) - {variables.get("server_uuid")}
    return {None} if origins or variables.get("gtid_slave_pos") else set()


def _matches_pattern(name: str, pattern: str) -> bool:
    """Return True if a schema name matches the LIKE pattern of a grant."""
    parts = re.findall(r"\\?.", pattern, re.DOTALL)
    return bool(re.fullmatch("".join({"%": ".*", "_": "."}.get(part, re.escape(part[-1])) for part in parts), name))


def _encode_float(value: Any) -> float:
    if not math.isfinite(number := float(value)):
        raise ValueError("MySQL stores only finite numbers")
    return number


def _encode_exact_number(value: Any) -> int | Decimal:
    if isinstance(value, int):
        return value
    if not (number := Decimal(format_number(value))).is_finite():
        raise ValueError("MySQL stores only finite numbers")
    return int(number) if number.adjusted() < 20 and number == number.to_integral_value() else number


def _encode_set(text: str) -> str:
    members = parse_json(text)
    if not isinstance(members, list) or not all(isinstance(member, str) for member in members):
        raise ValueError("it is not a list of strings")
    return ",".join(members).encode().decode()
