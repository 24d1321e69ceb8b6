"""Real PostgreSQL and MariaDB servers for tests, each in a temporary directory and on a socket of its own.

def test_something(postgresql: SqlServer) -> None:
    url = postgresql.new_database("create table t (id int primary key)")
    run_sql(url, "insert into t values (1)")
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

_PLACES: Final = (*sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True), Path("/usr/sbin"), Path("/usr/bin"))
_NUMBERS: Final = count(1)


def find_program(name: str) -> str:
    """Its path; without it the test is skipped, but never in CI."""
    found = shutil.which(name) or shutil.which(name, path=os.pathsep.join(map(str, _PLACES)))
    if found is not None:
        return found
    message = f"{name} is not installed (Debian, Ubuntu: apt-get install postgresql mariadb-server)"
    if os.environ.get("CI"):
        pytest.fail(message)
    pytest.skip(message)


class SqlServer:
    """A server of one kind, run by a user of its own where the tests run as root."""

    def __init__(self, scheme: str, user: str) -> None:
        self.scheme: Final = scheme
        self.directory: Final = Path(tempfile.mkdtemp(prefix="sql-"))
        self._user = user if os.geteuid() == 0 else None
        if self._user is not None:
            found = pwd.getpwnam(self._user)
            os.chown(self.directory, found.pw_uid, found.pw_gid)
        self.socket: Final = self.directory / (".s.PGSQL.5432" if scheme == "postgresql" else "socket")
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """Of its first process."""
        assert self._process is not None
        return self._process.pid

    def url(self, database: str) -> str:
        """Of a database."""
        if self.scheme == "postgresql":
            return f"postgresql://postgres@/{database}?host={self.directory}"
        return f"mysql://root@localhost/{database}?unix_socket={self.socket}"

    def new_database(self, *statements: str) -> str:
        """The URL of a database of its own, in which these statements have run."""
        name = f"test{next(_NUMBERS)}"
        if self.scheme == "postgresql":  # a database would be a thousand files, a schema does as well
            run_sql(self.url("postgres"), f"create schema {name}")
            url = f"{self.url('postgres')}&options=-csearch_path%3D{name}"
        else:
            run_sql(self.url(""), f"create database {name} character set utf8mb4")
            url = self.url(name)
        run_sql(url, *statements)
        return url

    def run(self, *command: str) -> None:
        """A program that ends, as the server's user."""
        done = subprocess.run(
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
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self, *command: str, database: str) -> None:
        """The server itself; returns when it answers."""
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

        def answers() -> bool:
            assert self._process is not None
            # PyMySQL leaves its socket open when nobody listens yet.
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(self.socket)):
                    return False
            assert self._process.poll() is None, (self.directory / "log").read_text()
            try:
                run_sql(self.url(database), "select 1")
            except (psycopg.OperationalError, pymysql.OperationalError):
                return False
            return True

        wait_until(answers, f"{self.scheme} answers", 60.0)

    def stop(self) -> None:
        """End it and remove its data."""
        if self._process is not None:
            # Nobody needs the data. SIGQUIT ends PostgreSQL's processes at once, all of them.
            self._process.send_signal(signal.SIGQUIT if self.scheme == "postgresql" else signal.SIGKILL)
            self._process.wait(60)
        shutil.rmtree(self.directory)


@contextmanager
def running_postgresql(primary: SqlServer | None = None) -> Iterator[SqlServer]:
    """PostgreSQL with ``postgres`` as superuser; as a hot standby, if there is a primary."""
    postgres, initdb, copy = (find_program(name) for name in ("postgres", "initdb", "pg_basebackup"))
    server = SqlServer("postgresql", "postgres")
    try:
        data = str(server.directory / "data")
        if primary is None:
            locale = ("-E", "UTF8", "--locale", "C.UTF-8")
            server.run(initdb, "-D", data, "-A", "trust", "-U", "postgres", *locale, "--no-sync", "--no-instructions")
        else:
            server.run(
                copy, "-D", data, "-h", str(primary.directory), "-U", "postgres", "-R", "-c", "fast", "--no-sync"
            )
        settings = ("listen_addresses=", f"unix_socket_directories={server.directory}", "fsync=off")
        options = [part for one in settings for part in ("-c", one)]
        server.start(postgres, "-D", data, *options, database="postgres")
        yield server
    finally:
        server.stop()


@contextmanager
def running_mariadb(*options: str) -> Iterator[SqlServer]:
    """MariaDB with ``root`` as superuser."""
    mariadbd, install = find_program("mariadbd"), find_program("mariadb-install-db")
    server = SqlServer("mysql", "mysql")
    try:
        # In /tmp the temporary tables of several servers would have the same names.
        data = (f"--datadir={server.directory / 'data'}", f"--tmpdir={server.directory}")
        server.run(install, "--no-defaults", *data, "--auth-root-authentication-method=normal", "--skip-test-db")
        server.start(
            mariadbd,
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
    """The URL of a new file in which these statements have run."""
    path = directory / f"{next(_NUMBERS)}.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement)
    return f"sqlite:///{path}"


class NewDatabase(Protocol):
    """Makes a database of a kind (``postgresql``, ``mariadb`` or ``sqlite``) and returns its URL."""

    def __call__(self, kind: str, *statements: str) -> str:
        """``statements`` have run in it."""
        ...


def run_sql(url: str, *statements: str | tuple[str, Sequence[Any]]) -> list[Any]:
    """Run statements, each for itself; the rows of the last one."""
    from antientropy.tables.dialects.mysql import parse_connection_options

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
