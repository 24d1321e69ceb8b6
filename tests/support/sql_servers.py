"""Real PostgreSQL and MariaDB servers for tests, each with its own temporary directory and Unix socket.

Example::

    def test_something(postgresql: SqlServer) -> None:
        url = postgresql.new_database("create table t (id int primary key)")
        run_sql(url, "insert into t values (1)")

To test other servers, name the directories of their programs. The ``mariadb`` fixture then starts MySQL if the
directory contains no ``mariadbd``, and its ``is_mysql`` attribute is True::

    TEST_POSTGRESQL_BIN=postgresql-18/bin TEST_MYSQL_BIN=mysql-9/bin pytest tests/gossiper_tools/tablediff
"""

from __future__ import annotations

import os
import pwd
import shutil
import signal
import socket
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any, Final, Protocol

import psycopg
import pymysql
import pytest

from gossiper_tools.kvstore.devcluster.children import wait_until

_PROGRAM_DIRECTORIES: Final = (
    *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True),
    Path("/usr/sbin"),
    Path("/usr/bin"),
)
_DATABASE_NUMBERS: Final = count(1)
#: The number of server connections that PgBouncer opens to each database.
POOL_SIZE: Final = 4


def find_program(name: str, directory_variable: str = "") -> str:
    """Return the path of a program. If it is not installed, skip the test.

    If the environment variable `directory_variable` is set, the program must be in the directory that it names.
    """
    if directory := os.environ.get(directory_variable):
        path = shutil.which(name, path=Path(directory).resolve())
        assert path is not None, f"{directory_variable} is {directory}, which does not contain {name}"
        return path
    path = shutil.which(name) or shutil.which(name, path=os.pathsep.join(map(str, _PROGRAM_DIRECTORIES)))
    if path is not None:
        return path
    pytest.skip(f"{name} is not installed")


class SqlServer:
    """A database server or connection pooler. If the tests run as root, it runs as the unprivileged `user`."""

    def __init__(self, scheme: str, user: str, *, is_mysql: bool = False) -> None:
        self.scheme: Final = scheme
        #: True for MySQL, which lacks some features of MariaDB, such as the UUID and INET6 types.
        self.is_mysql: Final = is_mysql
        self.directory: Final = Path(tempfile.mkdtemp(prefix="sql-"))
        self._user = user if os.geteuid() == 0 else None
        if self._user is not None:
            account = pwd.getpwnam(self._user)
            os.chown(self.directory, account.pw_uid, account.pw_gid)
        self.socket: Final = self.directory / (".s.PGSQL.5432" if scheme == "postgresql" else "socket")
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The process ID of the server's main process."""
        assert self._process is not None
        return self._process.pid

    def url(self, database: str) -> str:
        """Return the connection URL for `database`."""
        if self.scheme == "postgresql":
            return f"postgresql://postgres@/{database}?host={self.directory}"
        return f"mysql://root@localhost/{database}?unix_socket={self.socket}"

    def new_database(self, *statements: str | tuple[str, Sequence[Any]]) -> str:
        """Create an isolated database, run `statements` in it, and return its URL."""
        name = f"test{next(_DATABASE_NUMBERS)}"
        if self.scheme == "postgresql":  # A schema is enough, and a database would create a thousand files.
            run_sql(self.url("postgres"), f"create schema {name}")
            url = f"{self.url('postgres')}&options=-csearch_path%3D{name}"
        else:
            run_sql(self.url(""), f"create database {name} character set utf8mb4")
            url = self.url(name)
        run_sql(url, *statements)
        return url

    def run(self, *command: str) -> None:
        """Run a command to completion as the server's user."""
        result = subprocess.run(
            command,
            user=self._user,
            group=self._user,
            extra_groups=[] if self._user else None,
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
            cwd=self.directory,
        )
        assert result.returncode == 0, result.stdout + result.stderr

    def start(self, *command: str, database: str) -> None:
        """Start the server process and wait until it accepts queries."""
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command,
                user=self._user,
                group=self._user,
                extra_groups=[] if self._user else None,
                stdout=log,
                stderr=log,
                cwd=self.directory,
            )

        def is_ready() -> bool:
            assert self._process is not None
            # Probe first, because PyMySQL leaks its socket if the server is not listening yet.
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(self.socket)):
                    return False
            assert self._process.poll() is None, (self.directory / "log").read_text()
            try:
                run_sql(self.url(database), "select 1")
            except (psycopg.OperationalError, pymysql.OperationalError):
                return False
            return True

        wait_until(is_ready, f"{self.scheme} accepts queries", 60.0)

    def stop(self, *, kill: bool = False) -> None:
        """Stop the server and remove its data. `kill` is for a single process that has no handler for SIGQUIT."""
        if self._process is not None:
            # The data is disposable. SIGQUIT stops all PostgreSQL processes immediately.
            self._process.send_signal(signal.SIGQUIT if self.scheme == "postgresql" and not kill else signal.SIGKILL)
            self._process.wait(60)
        shutil.rmtree(self.directory)


@contextmanager
def running_postgresql(primary: SqlServer | None = None, settings: Sequence[str] = ()) -> Iterator[SqlServer]:
    """Run PostgreSQL with the superuser ``postgres``, as a hot standby of `primary` if one is given."""
    names = ("postgres", "initdb", "pg_basebackup")
    postgres, initdb, basebackup = (find_program(name, "TEST_POSTGRESQL_BIN") for name in names)
    server = SqlServer("postgresql", "postgres")
    try:
        data = str(server.directory / "data")
        if primary is None:
            locale = ("-E", "UTF8", "--locale", "C.UTF-8")
            server.run(initdb, "-D", data, "-A", "trust", "-U", "postgres", *locale, "--no-sync", "--no-instructions")
        else:
            server.run(
                basebackup, "-D", data, "-h", str(primary.directory), "-U", "postgres", "-R", "-c", "fast", "--no-sync"
            )
        settings = ("listen_addresses=", f"unix_socket_directories={server.directory}", "fsync=off", *settings)
        options = [part for setting in settings for part in ("-c", setting)]
        server.start(postgres, "-D", data, *options, database="postgres")
        yield server
    finally:
        server.stop()


@contextmanager
def running_pgbouncer(postgresql: SqlServer) -> Iterator[SqlServer]:
    """Run PgBouncer in transaction mode in front of `postgresql`.

    Each database has `POOL_SIZE` server connections, which clients use in turn. Consecutive transactions of one client
    therefore run in different sessions, as they do under load.
    """
    pgbouncer = find_program("pgbouncer")
    pooler = SqlServer("postgresql", "postgres")
    try:
        configuration = pooler.directory / "pgbouncer.ini"
        configuration.write_text(
            f"[databases]\n* = host={postgresql.directory} user=postgres\n"
            f"[pgbouncer]\nunix_socket_dir = {pooler.directory}\nlisten_port = 5432\nauth_type = any\n"
            f"pool_mode = transaction\ndefault_pool_size = {POOL_SIZE}\nserver_round_robin = 1\n"
        )
        pooler.start(pgbouncer, str(configuration), database="postgres")
        yield pooler
    finally:
        pooler.stop(kill=True)  # A background job inherits SIGQUIT as ignored.


@contextmanager
def running_mariadb(*options: str) -> Iterator[SqlServer]:
    """Run MariaDB with the superuser ``root``, or MySQL if ``TEST_MYSQL_BIN`` names its programs."""
    directory = os.environ.get("TEST_MYSQL_BIN", "")
    is_mysql = bool(directory) and not (Path(directory) / "mariadbd").exists()
    program = find_program("mysqld" if is_mysql else "mariadbd", "TEST_MYSQL_BIN")
    install = program if is_mysql else find_program("mariadb-install-db", "TEST_MYSQL_BIN")
    server = SqlServer("mysql", "mysql", is_mysql=is_mysql)
    try:
        # Use a private tmpdir, because the temporary table names of several servers would collide in /tmp.
        data = (f"--datadir={server.directory / 'data'}", f"--tmpdir={server.directory}")
        if is_mysql:
            server.run(install, "--no-defaults", *data, "--initialize-insecure")
            options = ("--mysqlx=off", *options)
        else:
            server.run(install, "--no-defaults", *data, "--auth-root-authentication-method=normal", "--skip-test-db")
        server.start(
            program,
            "--no-defaults",
            *data,
            f"--socket={server.socket}",
            "--skip-networking",
            "--innodb-flush-log-at-trx-commit=0",
            "--skip-log-bin",
            *options,
            database="",
        )
        yield server
    finally:
        server.stop()


def new_sqlite(directory: Path, *statements: str) -> str:
    """Create a SQLite database in `directory`, run `statements` in it, and return its URL."""
    path = directory / f"{next(_DATABASE_NUMBERS)}.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement)
    return f"sqlite:///{path}"


class NewDatabase(Protocol):
    """A factory for ``postgresql``, ``mariadb`` and ``sqlite`` test databases."""

    def __call__(self, kind: str, *statements: str) -> str:
        """Create a database of the given kind, run `statements` in it, and return its URL."""
        ...


def run_sql(url: str, *statements: str | tuple[str, Sequence[Any]]) -> list[Any]:
    """Run statements in autocommit mode, and return the rows of the last one."""
    from gossiper_tools.tablediff.dialects.mysql.database import parse_connection_options

    rows: list[Any] = []
    connection: Any
    if url.startswith("sqlite:"):
        connection = sqlite3.connect(url.removeprefix("sqlite:///"), isolation_level=None)
    elif url.startswith("postgresql:"):
        connection = psycopg.connect(url, autocommit=True)
    else:
        connection = pymysql.connect(**parse_connection_options(url), charset="utf8mb4", autocommit=True)
    with closing(connection), closing(connection.cursor()) as cursor:
        for statement in statements:
            text, parameters = statement if isinstance(statement, tuple) else (statement, None)
            cursor.execute(text, *([] if parameters is None else [parameters]))
            rows = list(cursor.fetchall()) if cursor.description else []
    return rows
