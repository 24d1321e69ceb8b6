"""Creates the databases of an example on real servers."""

from __future__ import annotations

import sqlite3
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

import psycopg
import pymysql
from pymysql.constants import CLIENT
from sql_servers import SqlServer, find_program

from differential.column_types import (
    MARIADB,
    POSTGRESQL,
    POSTGRESQL_TYPES,
    SQLITE,
    ColumnType,
    Family,
    Invalid,
    interpret,
)
from differential.generator import SOURCE, TARGET, Column, Example, Reference, Row, Table

DRIVER_ERRORS: Final = (psycopg.Error, pymysql.Error, sqlite3.Error)
AUDIT_TABLE: Final = "audit"
#: Checked columns must be less than this.
CHECK_LIMIT: Final = 20

_USER: Final = "differential_user"
#: Two PostgreSQL databases, so that their user-defined types have different OIDs. The second has unusual defaults.
_POSTGRESQL_DEFAULTS: Final = {
    "differential_plain": (),
    "differential_unusual": (
        "timezone = 'Asia/Kolkata'",
        "datestyle = 'SQL, DMY'",
        "intervalstyle = sql_standard",
        "extra_float_digits = 0",
        "bytea_output = escape",
        "standard_conforming_strings = off",
    ),
}
_SESSION_SETTINGS: Final = {
    POSTGRESQL: (
        "set timezone = 'UTC'; set datestyle = 'ISO, MDY'; set intervalstyle = postgres; set extra_float_digits = 3",
        "set bytea_output = hex; set standard_conforming_strings = on",
    ),
    MARIADB: (
        "set time_zone = '+00:00', sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO', foreign_key_checks = 0",
    ),
    SQLITE: ("pragma synchronous = off",),
}


class Session:
    """An administrator's connection in autocommit mode. It enforces no foreign keys in MariaDB and SQLite."""

    def __init__(self, engine: str, connection: Any) -> None:
        self.engine: Final = engine
        self.connection: Final = connection
        for statement in _SESSION_SETTINGS[engine]:
            self.run(statement)

    def run(self, statement: str, parameters: Sequence[Any] | None = None) -> list[Any]:
        """Run a statement and return its rows."""
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(statement, *([] if parameters is None else [parameters]))
            return list(cursor.fetchall()) if cursor.description else []

    def quote(self, name: str) -> str:
        """Return `name` as a quoted identifier."""
        mark = "`" if self.engine == MARIADB else '"'
        return mark + name.replace(mark, mark * 2) + mark

    def insert(self, table: str, cells: Sequence[tuple[str, ColumnType, Any]]) -> None:
        """Insert a row, given the name, type and value of each column, unless the database rejects it."""
        if self.engine != SQLITE and any(isinstance(value, Invalid) for _, _, value in cells):
            return
        head = f"insert into {self.quote(table)} ({', '.join(self.quote(name) for name, _, _ in cells)})"
        if self.engine == SQLITE:
            placeholders = ["?"] * len(cells)
        else:
            head = head.replace("%", "%%") + (" overriding system value" if self.engine == POSTGRESQL else "")
            placeholders = ["%s" if value is None else column_type.placeholder for _, column_type, value in cells]
        parameters = [
            value.value if isinstance(value, Invalid) else None if value is None else column_type.encode(value)
            for _, column_type, value in cells
        ]
        try:
            self.run(f"{head} values ({', '.join(placeholders)})", parameters)
        except DRIVER_ERRORS as error:
            if "syntax error at" in str(error) or "SQL syntax" in str(error):
                raise


class Servers:
    """The servers and the sessions that all examples share."""

    def __init__(self, postgresql: SqlServer, mariadb: SqlServer, stack: ExitStack) -> None:
        self.postgresql: Final = postgresql
        self.mariadb: Final = mariadb
        self._storable_values: dict[tuple[Family, ColumnType], list[Any]] = {}
        self.postgresql_sessions: Final[dict[str, Session]] = {}
        administrator = stack.enter_context(psycopg.connect(postgresql.url("postgres"), autocommit=True))
        administrator.execute(f"create role {_USER} login")
        stack.callback(administrator.execute, f"drop role {_USER}")
        for name, defaults in _POSTGRESQL_DEFAULTS.items():
            administrator.execute(f"create database {name}")
            stack.callback(administrator.execute, f"drop database {name} with (force)")
            for default in defaults:
                administrator.execute(f"alter database {name} set {default}")
            connection = psycopg.connect(postgresql.url(name), autocommit=True, prepare_threshold=None)
            self.postgresql_sessions[name] = Session(POSTGRESQL, stack.enter_context(connection))
            for statement in POSTGRESQL_TYPES:
                self.postgresql_sessions[name].run(statement)
        self.mariadb_sessions: Final = [
            Session(MARIADB, stack.enter_context(self.connect_to_mariadb())) for _ in (SOURCE, TARGET)
        ]
        mariadb_probe = Session(MARIADB, stack.enter_context(self.connect_to_mariadb()))
        for create, drop in (
            ("database differential character set utf8mb4", "database differential"),
            (f"user {_USER}@localhost", f"user {_USER}@localhost"),
        ):
            mariadb_probe.run(f"create {create}")
            stack.callback(mariadb_probe.run, f"drop {drop}")
        mariadb_probe.run("use differential")
        self._probe_sessions: Final = {
            POSTGRESQL: self.postgresql_sessions["differential_plain"],
            MARIADB: mariadb_probe,
            SQLITE: Session(SQLITE, stack.enter_context(closing(sqlite3.connect(":memory:", isolation_level=None)))),
        }

    def connect_to_mariadb(self, **options: Any) -> Any:
        """Return a new connection as ``root``."""
        socket = str(self.mariadb.socket)
        return pymysql.connect(unix_socket=socket, user="root", autocommit=True, ssl_disabled=True, **options)

    def find_storable_values(self, family: Family, column_type: ColumnType) -> list[Any]:
        """Return the values of `family` that a column of `column_type` returns unchanged."""
        if (family, column_type) not in self._storable_values:
            session = self._probe_sessions[column_type.engine]
            session.run(f"create temporary table probe (n integer, v {column_type.sql})")
            for index, value in enumerate(family.values):
                session.insert(
                    "probe", [("n", ColumnType(session.engine, "integer"), index), ("v", column_type, value)]
                )
            rows = session.run(f"select n, {column_type.select.format('v')} from probe order by n")
            session.run("drop table probe")
            values = [
                family.values[index]
                for index, stored in rows
                if family.parse is None or interpret(family, column_type, stored) == family.parse(family.values[index])
            ]
            assert len(values) >= 2, f"{column_type} stores only {values}"
            self._storable_values[family, column_type] = values
        return self._storable_values[family, column_type]


class Database:
    """One of the two databases of an example.

    Attributes:
        url: The URL for the code under test, which names the restricted user if the example has one.
        administrator_url: The URL for a user with all privileges.
        definitions: The statements that created the schema.
    """

    def __init__(self, servers: Servers, example: Example, side: int, directory: Path, stack: ExitStack) -> None:
        self.example: Final = example
        self.side: Final = side
        self.engine: Final = example.engines[side]
        self.definitions: Final[list[str]] = []
        self._servers = servers
        self._name = name = f"example{example.seed}_{'source' if side == SOURCE else 'target'}"
        self._has_constraints = side == TARGET or example.source_has_constraints
        if self.engine == POSTGRESQL:
            database = list(_POSTGRESQL_DEFAULTS)[(example.seed // 9 + side) % 2]
            self.session = servers.postgresql_sessions[database]
            self.session.run(f"create schema {name}; set search_path = {name}, public")
            stack.callback(self.session.run, f"drop schema {name} cascade")
            self.url = f"{servers.postgresql.url(database)}&options=-csearch_path%3D{name}"
        elif self.engine == MARIADB:
            self.session = servers.mariadb_sessions[side]
            self.session.run(f"create database {name} character set utf8mb4")
            stack.callback(self.session.run, f"drop database {name}")
            self.session.run(f"use {name}")
            self.url = servers.mariadb.url(name)
        else:
            path = directory / f"{name}.db"
            self.session = Session(SQLITE, stack.enter_context(closing(sqlite3.connect(path, isolation_level=None))))
            self.url = f"sqlite:///{path}"
        self.administrator_url = self.url
        if example.is_restricted and self.engine != SQLITE:
            self.url = self.url.replace("//postgres@", f"//{_USER}@").replace("//root@", f"//{_USER}@")

    def quote(self, name: str) -> str:
        """Return the quoted name that a table or column has in this database."""
        return self.session.quote(self.example.get_name(name, self.side))

    def list_names(self, columns: Sequence[Column]) -> str:
        """Return the quoted names of `columns`, separated by commas."""
        return ", ".join(self.quote(column.name) for column in columns)

    def create_tables(self) -> None:
        """Create the tables without triggers. Foreign keys are not enforced yet."""
        for table in self.example.tables:
            parts = [self._format_column(table, column) for column in table.columns]
            parts.append(f"primary key ({self.list_names(table.key)})")
            if table.unique and self._has_constraints:
                option = {POSTGRESQL: " deferrable", MARIADB: "", SQLITE: " on conflict replace"}[self.engine]
                parts.append(f"unique ({self.list_names(table.unique)}){option if table.is_unusual else ''}")
            if table.checked is not None and self._has_constraints:
                parts.append(f"check ({self.quote(table.checked.name)} < {CHECK_LIMIT})")
            if self.engine != POSTGRESQL and self._has_constraints:
                parts.extend(map(self._format_reference, table.references))
            suffix = " without rowid" if self.engine == SQLITE and table.is_unusual else ""
            self._define(f"create table {self.quote(table.name)} ({', '.join(parts)}){suffix}")

    def replace_rows(self, side: int) -> None:
        """Replace all rows with those that were generated for `side`, except the rows that violate a constraint."""
        for table in self.example.tables:
            self.session.run(f"delete from {self.quote(table.name)}")
            for row in table.rows[side]:
                self._insert(table, row)
        while self._has_constraints and (orphans := self.find_orphans()):
            table, keys = orphans[0]
            name, marker = self.quote(table.name), "?" if self.engine == SQLITE else "%s"
            head = f"delete from {name} where ({self.list_names(table.key)})"
            statement = f"{head if self.engine == SQLITE else head.replace('%', '%%')} = "
            for key in keys:
                self.session.run(f"{statement}({', '.join([marker] * len(key))})", key)

    def find_orphans(self) -> list[tuple[Table, list[Any]]]:
        """Return the keys of the rows that refer to a missing row, for each violated foreign key."""
        orphans = []
        for table in self.example.tables:
            for reference in table.references:
                names = [f"child.{self.quote(column.name)}" for column in reference.columns]
                pairs = zip(reference.parent.key, names, strict=True)
                keys = self.session.run(
                    f"select {self.list_names(table.key)} from {self.quote(table.name)} child"
                    f" where {' and '.join(f'{name} is not null' for name in names)}"
                    f" and not exists (select 1 from {self.quote(reference.parent.name)} parent"
                    f" where {' and '.join(f'parent.{self.quote(column.name)} = {name}' for column, name in pairs)})"
                )
                if keys:
                    orphans.append((table, keys))
        return orphans

    def finish_schema(self) -> None:
        """Add what would have interfered with inserting the rows, and grant the restricted user its privileges."""
        tables = self.example.tables
        if self.engine == POSTGRESQL:
            for table in tables:
                name = self.quote(table.name)
                if self._has_constraints:
                    for reference in table.references:
                        self._define(f"alter table {name} add {self._format_reference(reference)}")
                if table.key[0].is_serial:
                    key = self.quote(table.key[0].name)
                    [(start,)] = self.session.run(f"select coalesce(max({key}), 0) + 1 from {name}")
                    self._define(f"alter sequence {self.find_sequence(table)} restart with {start}")
        if self.side == TARGET and any(table.has_triggers for table in tables):
            self._create_triggers()
        if self.example.is_restricted:
            self._grant_privileges()

    def make_unique_constraints_immediate(self) -> None:
        """Replace the deferrable unique constraints of a PostgreSQL database with constraints that are not."""
        constraints = self.session.run(
            "select conrelid::regclass::text, quote_ident(conname), pg_get_constraintdef(oid) from pg_constraint"
            " where contype = 'u' and condeferrable and connamespace = %s::regnamespace",
            (self._name,),
        )
        for table, name, definition in constraints:
            self._define(f"alter table {table} drop constraint {name}, add {definition.removesuffix(' DEFERRABLE')}")

    def find_sequence(self, table: Table) -> str:
        """Return the name of the PostgreSQL sequence that generates the key of `table`."""
        arguments = (self.quote(table.name), self.example.get_name(table.key[0].name, self.side))
        return str(self.session.run("select pg_get_serial_sequence(%s, %s)", arguments)[0][0])

    def run_script(self, script: str) -> None:
        """Run `script` in a new session with the database's default settings, and stop at the first error."""
        if self.engine == POSTGRESQL:
            psql = find_program("psql", "TEST_POSTGRESQL_BIN")
            result = subprocess.run(
                [psql, "-X", "-q", "-v", "ON_ERROR_STOP=1", "-f", "-", self.url],
                input=script.encode(),
                capture_output=True,
                timeout=60,
                check=False,
            )
            if result.returncode:
                raise psycopg.Error(result.stderr.decode(errors="replace"))
        elif self.engine == MARIADB:
            options = {"database": self._name, "client_flag": CLIENT.MULTI_STATEMENTS}
            with self._servers.connect_to_mariadb(**options) as connection, closing(connection.cursor()) as cursor:
                cursor.execute(f"{script}\ndo 0")
                while cursor.nextset():
                    pass
        else:
            with closing(sqlite3.connect(self.url.removeprefix("sqlite:///"), isolation_level=None)) as connection:
                connection.executescript(script)

    def _define(self, statement: str) -> None:
        self.definitions.append(statement)
        self.session.run(statement)

    def _insert(self, table: Table, row: Row) -> None:
        columns = [column for column in table.columns if column.generated_from is None]
        get_name, side = self.example.get_name, self.side
        cells = [(get_name(each.name, side), each.types[side], row[each.name]) for each in columns]
        self.session.insert(get_name(table.name, side), cells)

    def _format_column(self, table: Table, column: Column) -> str:
        definition = f"{self.quote(column.name)} {column.types[self.side].sql}"
        if column.generated_from is not None:
            return f"{definition} generated always as ({self.quote(column.generated_from)} * 2) stored"
        if column.is_serial and self.engine == POSTGRESQL:
            return (
                f"{self.quote(column.name)} {'integer generated always as identity' if table.is_unusual else 'serial'}"
            )
        if column.is_serial and self.engine == MARIADB:
            return f"{definition} auto_increment"
        if column.is_required[self.side]:
            return f"{definition} not null"
        return f"{definition} null" if self.engine == MARIADB else definition

    def _format_reference(self, reference: Reference) -> str:
        parent = f"{self.quote(reference.parent.name)} ({self.list_names(reference.parent.key)})"
        deferral = " deferrable initially deferred" if reference.is_deferred else ""
        return f"foreign key ({self.list_names(reference.columns)}) references {parent} {reference.actions}{deferral}"

    def _create_triggers(self) -> None:
        self._define(f"create table {AUDIT_TABLE} (event varchar(10))")
        body = f"insert into {AUDIT_TABLE} values ('fired')"
        if self.engine == POSTGRESQL:
            body = body.replace(AUDIT_TABLE, f"{self._name}.{AUDIT_TABLE}")
            self._define(
                f"create function record() returns trigger language plpgsql as $$begin {body}; return null; end$$"
            )
        action = {POSTGRESQL: "execute function record()", MARIADB: body, SQLITE: f"begin {body}; end"}[self.engine]
        for table in self.example.tables:
            for event, name in list_triggers(self.example, table).items():
                self._define(f"create trigger {name} after {event} on {self.quote(table.name)} for each row {action}")

    def _grant_privileges(self) -> None:
        privileges = "select" if self.side == SOURCE else "select, insert, update, delete"
        if self.engine == POSTGRESQL:
            self._define(f"grant usage on schema {self._name} to {_USER}")
            self._define(f"grant {privileges} on all tables in schema {self._name} to {_USER}")
            if self.side == TARGET:
                self._define(f"grant all on all sequences in schema {self._name} to {_USER}")
        elif self.engine == MARIADB:
            # MySQL shows triggers only to users who may create them.
            privileges += ", trigger" if self.side == TARGET else ""
            self._define(f"grant {privileges} on {self._name}.* to {_USER}@localhost")


def list_triggers(example: Example, table: Table) -> dict[str, str]:
    """Return the names of the target's triggers on `table`, by event."""
    events = ("insert", "update", "delete") if table.has_triggers else ()
    return {event: f"audit_{event}_{example.tables.index(table)}" for event in events}


@contextmanager
def open_databases(servers: Servers, example: Example, directory: Path) -> Iterator[tuple[Database, Database]]:
    """Create the empty source and target databases, and drop them afterwards."""
    with ExitStack() as stack:
        yield Database(servers, example, SOURCE, directory, stack), Database(servers, example, TARGET, directory, stack)
