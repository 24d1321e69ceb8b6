"""Tests each guard against concurrent sessions, by letting a real second session act at the critical moment.

A test either holds a lock in an open transaction, or runs its statements just before a method of the `Database` or
`Target` interface is called. Neither depends on timing.
"""

from __future__ import annotations

import io
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from typing import Any, Final

import psycopg
import pymysql
import pytest
from sql_servers import NewDatabase, run_sql, running_postgresql

from gossiper_tools.tablediff import (
    DatabaseError,
    TableRejectedError,
    TableRepair,
    compare,
    repair,
    repair_schema,
    undo,
)
from gossiper_tools.tablediff.cli.main import main
from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.dialects.mysql.database import Mysql, parse_connection_options
from gossiper_tools.tablediff.dialects.postgresql.database import Postgresql
from gossiper_tools.tablediff.dialects.postgresql.target import _PostgresqlTarget
from gossiper_tools.tablediff.dialects.sqlite.database import Sqlite
from gossiper_tools.tablediff.dialects.target import Target

P, M, S = "postgresql", "mariadb", "sqlite"
DATABASE_TYPES: Final[dict[str, type[Database]]] = {P: Postgresql, M: Mysql, S: Sqlite}
#: The time after which a repair counts as blocked. It is shorter than MariaDB's default lock timeout.
BLOCKED_SECONDS: Final = 40
TABLE: Final = "create table t (id integer primary key, n integer)"
FAMILY: Final = (
    "create table parent (id integer primary key)",
    "create table child (id integer primary key, parent integer, foreign key (parent) references parent (id))",
)
SELECT_ORPHANS: Final = "select * from child where parent not in (select id from parent)"


def connect(url: str) -> Any:
    """Return the application's connection, whose statements fail instead of waiting for a lock."""
    connection: Any
    if url.startswith("sqlite:"):
        return sqlite3.connect(url.removeprefix("sqlite:///"), isolation_level=None, timeout=0)
    if url.startswith("postgresql:"):
        connection, setting = psycopg.connect(url, autocommit=True), "set lock_timeout = '100ms'"
    else:
        connection = pymysql.connect(**parse_connection_options(url), autocommit=True)
        # The default isolation level takes gap locks, which would make up for a lock that the repair omits.
        connection.cursor().execute("set session transaction isolation level read committed")
        setting = "set innodb_lock_wait_timeout = 0, lock_wait_timeout = 0"
    connection.cursor().execute(setting)
    return connection


def try_sql(url: str, statement: str) -> bool:
    """Commit `statement` in a session of its own, and return False if a lock prevented that."""
    with closing(connect(url)) as connection:
        try:
            connection.cursor().execute(statement)
        except psycopg.errors.LockNotAvailable:
            return False
        except pymysql.OperationalError as error:
            if error.args[0] != pymysql.constants.ER.LOCK_WAIT_TIMEOUT:
                raise
            return False
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                raise
            return False
    return True


@contextmanager
def open_transaction(url: str, *statements: str) -> Iterator[None]:
    """Run `statements`, keep their locks during the block, and commit them after it."""
    with closing(connect(url)) as connection:
        cursor = connection.cursor()
        for statement in ("begin", *statements):
            cursor.execute(statement)
        yield
        cursor.execute("commit")


class Application:
    """Runs the statements of a second session at chosen points of the code under test."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch

    def before(self, owner: type, method: str, url: str, *statements: str) -> list[bool]:
        """Try `statements` before the first call of a method, and return a list of whether each was committed."""
        original, pending, outcomes = getattr(owner, method), [statements], list[bool]()

        def run_first(*arguments: Any, **options: Any) -> Any:
            try:
                due = pending.pop()  # This is atomic, because both databases are read in threads of their own.
            except IndexError:
                due = ()
            outcomes.extend(try_sql(url, statement) for statement in due)
            return original(*arguments, **options)

        self._monkeypatch.setattr(owner, method, run_first)
        return outcomes

    def after_comparison(self, url: str, *statements: str) -> list[bool]:
        """Try `statements` when the changes are planned, and the rows to copy have not been read yet."""
        return self.before(Target, "__init__", url, *statements)

    def before_write(self, url: str, *statements: str) -> list[bool]:
        """Try `statements` when the rows of the first batch are locked and checked, but not yet written."""
        return self.before(Target, "write_rows", url, *statements)


@pytest.fixture
def application(monkeypatch: pytest.MonkeyPatch) -> Application:
    return Application(monkeypatch)


@pytest.fixture
def create(new_database: NewDatabase) -> NewDatabase:
    """Return a database factory that puts SQLite in WAL mode, in which a reader does not block the application."""
    return lambda kind, *statements: new_database(kind, *["pragma journal_mode = wal"] * (kind == S), *statements)


def apply_repair(a: str, b: str, table: str = "t", **options: Any) -> TableRepair:
    return repair(a, b, table=table, source="A", apply=True, lag_seconds=0, **options)


def read_rows(url: str, table: str = "t") -> list[Any]:
    return run_sql(url, f"select * from {table} order by 1, 2")


# --- The rows of the target ---


@pytest.mark.parametrize("kind", [P, M, S])
@pytest.mark.parametrize("source_rows", [["insert into t values (1, 1)"], []], ids=["update", "delete"])
def test_row_cannot_change_between_its_check_and_its_write(
    create: NewDatabase, application: Application, kind: str, source_rows: list[str]
) -> None:
    a, b = create(kind, TABLE, *source_rows), create(kind, TABLE, "insert into t values (1, 0)")
    committed = application.before_write(b, "update t set n = 7")
    assert apply_repair(a, b).completed
    assert committed == [False]


@pytest.mark.parametrize("kind", [P, M, S])
@pytest.mark.parametrize("source_rows", [["insert into t values (1, 1)"], []], ids=["update", "delete"])
def test_row_that_changed_after_the_comparison_is_compared_again_before_it_is_written(
    create: NewDatabase, application: Application, kind: str, source_rows: list[str]
) -> None:
    """Both databases receive the same write, as they do under replication. The planned change would undo it."""
    a, b = create(kind, TABLE, *source_rows), create(kind, TABLE, "insert into t values (1, 0)")
    application.before(DATABASE_TYPES[kind], "begin_write", a, "delete from t", "insert into t values (1, 7)")
    application.before(DATABASE_TYPES[kind], "begin_write", b, "update t set n = 7")
    result = apply_repair(a, b)
    assert (result.inserted, result.updated, result.deleted, result.completed) == (0, 0, 0, True)
    assert read_rows(b) == [(1, 7)]


@pytest.mark.parametrize("kind", [P, M, S])
@pytest.mark.parametrize("key", ["integer", "varchar(9)"])
def test_row_that_was_deleted_after_the_comparison_is_inserted_in_the_next_round(
    create: NewDatabase, application: Application, kind: str, key: str
) -> None:
    table = f"create table t (id {key} not null primary key, n integer)"
    a, b = (create(kind, table, f"insert into t values ('1', {n})") for n in (1, 0))
    application.after_comparison(b, "delete from t")
    result = apply_repair(a, b)
    assert (result.inserted, result.updated, result.completed) == (1, 0, True)


@pytest.mark.parametrize("kind", [P, M, S])
def test_row_that_leaves_the_condition_is_not_deleted(create: NewDatabase, application: Application, kind: str) -> None:
    """The column of the condition is not compared, so the row's digest does not reveal the change."""
    table = "create table t (id integer primary key, n integer, region integer)"
    a, b = create(kind, table), create(kind, table, "insert into t values (1, 0, 1)")
    application.before(DATABASE_TYPES[kind], "begin_write", b, "update t set region = 2")
    assert apply_repair(a, b, columns=["n"], where="region = 1").deleted == 0
    assert read_rows(b) == [(1, 0, 2)]


@pytest.mark.parametrize("kind", [P, M])
def test_new_row_with_the_key_of_a_locked_row_is_not_deleted_with_it(
    create: NewDatabase, application: Application, kind: str
) -> None:
    """Without a unique index, a row lock does not keep the application from using the key again."""
    table = "create table t (id integer, n integer)"
    a, b = create(kind, table), create(kind, table, "insert into t values (1, 0)")
    committed = application.before_write(b, "insert into t values (1, 7)")
    with pytest.raises(TableRejectedError, match="--key"):
        apply_repair(a, b, key=["id"])
    assert (committed, read_rows(b)) == ([True], [(1, 0), (1, 7)])


@pytest.mark.parametrize("kind", [P, M])
def test_row_that_the_application_inserts_first_is_not_duplicated(
    create: NewDatabase, application: Application, kind: str
) -> None:
    table = "create table t (id integer, n integer)"
    a, b = create(kind, table, "insert into t values (1, 1)"), create(kind, table)
    application.before_write(b, "insert into t values (1, 1)")
    assert apply_repair(a, b, key=["id"]).inserted == 0
    assert read_rows(b) == [(1, 1)]


@pytest.mark.slow
def test_new_row_with_the_key_of_a_locked_row_is_not_deleted_with_a_cycle(
    create: NewDatabase, application: Application
) -> None:
    """A user who cannot suspend foreign keys deletes rows that reference each other in one statement."""
    schema = (
        "create table t (id integer, code integer unique, other integer)",
        "create table u (id integer, code integer unique, other integer references t (code))",
        "alter table t add foreign key (other) references u (code)",
    )
    cycle = "with first as (insert into t values (1, 1, 1)) insert into u values (1, 1, 1)"
    a, b = create(P, *schema), create(P, *schema, cycle)
    name = b.rpartition("%3D")[2]
    run_sql(b, f"create role {name} login in role pg_read_all_data, pg_write_all_data")
    committed = application.before(_PostgresqlTarget, "write_together", b, "insert into t values (1, 7, null)")
    repair_schema(a, b.replace("postgres@", f"{name}@"), source="A", key=["id"], apply=True, lag_seconds=0)
    assert (committed, read_rows(b)) == ([True], [(1, 1, 1), (1, 7, None)])


@pytest.mark.slow
def test_batch_that_conflicts_in_every_attempt_is_split(create: NewDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    """The application inserts one of the rows of every large transaction, so only small ones can commit."""
    table = "create table t (id integer, n integer)"
    a, b = create(P, table, "insert into t select generate_series(1, 40), 1"), create(P, table)
    write_rows = Target.write_rows

    def write_after_conflict(target: Target, action: Any, fields: Any, rows: Any) -> None:
        if len(rows) > 10:
            run_sql(b, ("insert into t values (%s, 1)", rows[0][:1]))
        write_rows(target, action, fields, rows)

    monkeypatch.setattr(Target, "write_rows", write_after_conflict)
    result = apply_repair(a, b, key=["id"])
    assert (result.inserted > 30, result.completed) == (True, True)


# --- The rows of the source ---


@pytest.mark.parametrize("kind", [P, M, S])
def test_row_that_the_source_gains_after_the_comparison_is_not_deleted(
    create: NewDatabase, application: Application, kind: str
) -> None:
    a, b = create(kind, TABLE), create(kind, TABLE, "insert into t values (1, 0)")
    application.after_comparison(a, "insert into t values (1, 0)")
    result = apply_repair(a, b)
    assert (result.inserted, result.deleted, result.completed) == (0, 0, True)


@pytest.mark.parametrize("kind", [P, M, S])
def test_key_that_becomes_ambiguous_in_the_source_is_rejected(
    create: NewDatabase, application: Application, kind: str
) -> None:
    """The error interrupts a streamed read, which must not keep the connection busy."""
    table = "create table t (id integer, n integer)"
    a, b = create(kind, table, "insert into t values (1, 1)"), create(kind, table)
    application.after_comparison(a, "insert into t values (1, 1), (1, 1)")
    with pytest.raises(TableRejectedError, match="--key"):
        apply_repair(a, b, key=["id"])
    assert read_rows(b) == []


def test_source_that_is_emptied_during_a_repair_does_not_empty_the_target(
    create: NewDatabase, application: Application
) -> None:
    a, b = (create(S, TABLE, f"insert into t values (1, {n}), (2, 0)") for n in (1, 0))
    application.before_write(a, "delete from t")
    assert not apply_repair(a, b).completed
    assert len(read_rows(b)) == 2


def test_undo_returns_to_what_the_application_wrote_between_two_rounds(
    create: NewDatabase, application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Row 1 is written twice because the source changes, and row 2 because the application overwrites it."""
    a, b = (create(S, TABLE, f"insert into t values (1, {n}), (2, {n})") for n in (1, 0))
    application.before_write(a, "update t set n = 2 where id = 1")
    commit, statements = Sqlite.commit, ["update t set n = 7 where id = 2"]

    def commit_and_overwrite(database: Sqlite) -> None:
        commit(database)
        run_sql(b, *statements)
        statements.clear()

    monkeypatch.setattr(Sqlite, "commit", commit_and_overwrite)
    assert apply_repair(a, b, undo_file="t.undo").updated == 4
    undo(b, "t.undo")
    assert read_rows(b) == [(1, 0), (2, 7)]


def test_rejected_row_is_retried_if_the_source_corrects_it(create: NewDatabase, application: Application) -> None:
    a = create(S, TABLE, "insert into t values (1, -1), (2, 1)")
    b = create(S, "create table t (id integer primary key, n integer check (n > 0))")
    application.before_write(a, "update t set n = 1")
    assert apply_repair(a, b).completed


@pytest.mark.slow
def test_row_that_changes_in_a_publisher_is_copied_once_the_subscription_has_caught_up(
    application: Application,
) -> None:
    """The subscriber ignores the update of a row that it lacks, so only a later round can copy the new value."""
    with running_postgresql(settings=("wal_level=logical", "wal_receiver_status_interval=1s")) as server:
        run_sql(server.url("postgres"), "create database a", "create database b")
        a, b = server.url("a"), server.url("b")
        run_sql(a, TABLE, "insert into t values (1, 1)", "create publication p for table t")
        run_sql(a, "select pg_create_logical_replication_slot('s', 'pgoutput')")
        publisher = f"connection 'host={server.directory} user=postgres dbname=a' publication p"
        run_sql(b, TABLE, f"create subscription s {publisher} with (create_slot = false, copy_data = false)")
        application.before_write(a, "update t set n = 2")
        assert apply_repair(a, b).completed
        assert read_rows(b) == [(1, 2)]


# --- Foreign keys, which the repair suspends and checks itself ---


@pytest.mark.parametrize("kind", [P, M, S])
def test_parent_of_a_written_row_cannot_be_deleted_before_the_commit(
    create: NewDatabase, application: Application, kind: str
) -> None:
    a, b = (create(kind, *FAMILY, "insert into parent values (1)") for _ in range(2))
    run_sql(a, "insert into child values (1, 1)")
    committed = application.before(DATABASE_TYPES[kind], "commit", b, "delete from parent")
    assert apply_repair(a, b, "child").completed
    assert (committed, run_sql(b, SELECT_ORPHANS)) == ([False], [])


@pytest.mark.parametrize("kind", [P, M])
def test_row_is_not_written_while_its_parent_is_being_deleted(create: NewDatabase, kind: str) -> None:
    a, b = (create(kind, *FAMILY, "insert into parent values (1)") for _ in range(2))
    run_sql(a, "insert into child values (1, 1)")
    with ThreadPoolExecutor(1) as thread, open_transaction(b, "delete from parent"):
        result = thread.submit(apply_repair, a, b, "child").result(BLOCKED_SECONDS)
    assert (result.remaining, run_sql(b, SELECT_ORPHANS)) == (1, [])


@pytest.mark.parametrize("kind", [P, M, S])
def test_row_cannot_gain_a_child_while_it_is_deleted(create: NewDatabase, application: Application, kind: str) -> None:
    a, b = create(kind, *FAMILY), create(kind, *FAMILY, "insert into parent values (1)")
    committed = application.before_write(b, "insert into child values (1, 1)")
    assert apply_repair(a, b, "parent").completed
    assert (committed, run_sql(b, SELECT_ORPHANS)) == ([False], [])


@pytest.mark.parametrize("kind", [P, M])
@pytest.mark.parametrize("source_rows", [["insert into t values (1, 6)"], []], ids=["update", "delete"])
def test_referenced_unique_value_is_locked_like_a_primary_key(
    create: NewDatabase, application: Application, kind: str, source_rows: list[str]
) -> None:
    schema = (
        "create table t (id integer primary key, code integer unique)",
        "create table child (code integer, foreign key (code) references t (code))",
    )
    a, b = create(kind, *schema, *source_rows), create(kind, *schema, "insert into t values (1, 5)")
    committed = application.before_write(b, "insert into child values (5)")
    assert apply_repair(a, b).completed
    assert committed == [False]


@pytest.mark.parametrize("kind", [P, M])
def test_child_that_is_committed_after_the_transaction_started_keeps_its_parent(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The search for children must see the latest rows, not a snapshot from before their parent was locked."""
    a, b = create(kind, *FAMILY), create(kind, *FAMILY, "insert into parent values (1)")
    begin_write = DATABASE_TYPES[kind].begin_write

    def begin_and_add_child(database: Database) -> None:
        begin_write(database)
        database.execute(f"select 1 from {database.resolve('child')}")  # MariaDB takes a snapshot at the first read.
        run_sql(b, "insert into child select 1, id from parent where not exists (select 1 from child)")

    monkeypatch.setattr(DATABASE_TYPES[kind], "begin_write", begin_and_add_child)
    assert apply_repair(a, b, "parent").deleted == 0
    assert run_sql(b, SELECT_ORPHANS) == []


# --- Locks that the application holds ---


@pytest.mark.parametrize("kind", [P, M])
@pytest.mark.parametrize(
    ("statement", "locked_id"),
    [("update t set n = 7 where id = 1", 1), ("insert into t values (3, 7)", 3)],
    ids=["row", "key"],
)
def test_locked_row_is_skipped_and_the_others_are_repaired(
    create: NewDatabase, kind: str, statement: str, locked_id: int
) -> None:
    a = create(kind, TABLE, "insert into t values (1, 1), (2, 1), (3, 1), (4, 1)")
    b = create(kind, TABLE, "insert into t values (1, 0), (2, 0)")
    # The transaction ends first, so that a failure cannot leave the repair waiting for its lock.
    with ThreadPoolExecutor(1) as thread, open_transaction(b, statement):
        result = thread.submit(apply_repair, a, b).result(BLOCKED_SECONDS)
    assert [row.key for row in result.unrepaired_rows] == [{"id": str(locked_id)}]
    assert read_rows(b) == [(number, 7 if number == locked_id else 1) for number in range(1, 5)]
    assert apply_repair(a, b).completed


@pytest.mark.slow
def test_repair_does_not_wait_for_each_of_many_locked_rows(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    insert = "insert into t select generate_series(1, 500), 1"
    a, b = create(P, TABLE, insert), create(P, TABLE)
    write_rows, attempts = Target.write_rows, count()

    def write_impatiently(target: Target, *arguments: Any) -> None:
        next(attempts)
        target.database.execute("set local lock_timeout = '1ms'")
        write_rows(target, *arguments)

    monkeypatch.setattr(Target, "write_rows", write_impatiently)
    with open_transaction(b, insert):
        assert not apply_repair(a, b).completed
    assert 0 < next(attempts) < 500


@pytest.mark.slow
def test_server_does_not_end_a_transaction_that_waits_for_the_other_database(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = create(P, TABLE, "insert into t values (1, 1)"), create(P, TABLE)
    write_rows = Target.write_rows

    def write_late(*arguments: Any) -> None:
        run_sql(a, "select pg_sleep(1.5)")
        write_rows(*arguments)

    monkeypatch.setattr(Target, "write_rows", write_late)
    assert apply_repair(a, f"{b}%20-cidle_in_transaction_session_timeout%3D1s").completed


@pytest.mark.slow
def test_deadlock_that_rolls_back_the_transaction_is_retried(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    """InnoDB rolls back the smaller transaction, with its savepoints, so the application writes more rows."""
    table = "create table t (id integer primary key, n integer unique)"
    a = create(M, table, "insert into t values (1, 1)")
    b = create(M, table, "insert into t values (1, 0)", "create table ballast (id integer primary key)")
    write_rows, waiting = Target.write_rows, list[Future[None]]()
    with closing(pymysql.connect(**parse_connection_options(b))) as session, ThreadPoolExecutor(1) as thread:
        cursor = session.cursor()
        cursor.execute(f"insert into ballast values {', '.join(f'({number})' for number in range(100))}")
        cursor.execute("insert into t values (2, 1)")  # The repair needs this unique value.

        def lock_and_roll_back() -> None:
            cursor.execute("select * from t where id = 1 for update")
            session.rollback()

        def write_when_the_application_waits(*arguments: Any) -> None:
            if not waiting:
                waiting.append(thread.submit(lock_and_roll_back))
                eventually(lambda: int(run_sql(b, "show global status like 'Innodb_row_lock_current_waits'")[0][1]))
            write_rows(*arguments)

        monkeypatch.setattr(Target, "write_rows", write_when_the_application_waits)
        result = apply_repair(a, b)
        waiting[0].result()
    assert (result.updated, result.completed) == (1, True)


# --- Schema changes and sequences ---


@pytest.mark.parametrize("kind", [P, M, S])
def test_column_that_is_added_during_a_repair_is_noticed(
    create: NewDatabase, application: Application, kind: str
) -> None:
    a, b = create(kind, TABLE, "insert into t values (1, 1)"), create(kind, TABLE)
    committed = application.before(DATABASE_TYPES[kind], "begin_write", b, "alter table t add note text")
    with pytest.raises(TableRejectedError, match="altered"):
        apply_repair(a, b)
    assert committed == [True]


def test_trigger_that_is_created_during_a_repair_is_suspended_too(
    create: NewDatabase, application: Application
) -> None:
    a, b = create(S, TABLE, "insert into t values (1, 1)"), create(S, TABLE, "create table audit (id, n)")
    trigger = "create trigger record after insert on t begin insert into audit values (new.id, new.n); end"
    application.before(Sqlite, "begin_write", b, trigger)
    assert apply_repair(a, b).completed
    run_sql(b, "insert into t values (2, 2)")
    assert read_rows(b, "audit") == [(2, 2)]


def test_column_that_is_dropped_during_a_comparison_is_not_read_as_a_string(
    create: NewDatabase, application: Application
) -> None:
    """SQLite takes a quoted name that matches no column for a string, which here equals the other table's value."""
    table = "create table t (id integer primary key, n text)"
    a, b = (create(S, table, f"insert into t values (1, '{text}')") for text in ("n", "other"))
    application.before(Sqlite, "fetch_segment_digests", b, "alter table t drop column n")
    with pytest.raises(DatabaseError):
        compare(a, b, table="t", where="id > 0", lag_seconds=0)


@pytest.mark.slow
def test_sequence_is_not_moved_back_behind_the_application(create: NewDatabase) -> None:
    table = "create table t (id serial primary key, n integer)"
    a, b = create(P, table, "insert into t values (3, 1)"), create(P, table)
    repair(a, b, table="t", source="A", sql=(script := io.StringIO()), lag_seconds=0)
    run_sql(b, "select nextval('t_id_seq') from generate_series(1, 10)")
    run_sql(b, script.getvalue())
    assert run_sql(b, "select nextval('t_id_seq')") == [(11,)]


# --- Comparisons ---


@pytest.mark.parametrize("kind", [P, M, S])
def test_scan_and_search_read_the_same_snapshot(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The table changes after every scan, so a comparison without a snapshot would never account for its totals."""
    a, b = (create(kind, TABLE, f"insert into t values (1, {n})") for n in (0, 1))
    fetch_segment_digests = DATABASE_TYPES[kind].fetch_segment_digests

    def write_and_fetch(database: Database) -> bytes:
        run_sql(b, "update t set n = n + 1")
        return fetch_segment_digests(database)

    monkeypatch.setattr(DATABASE_TYPES[kind], "fetch_segment_digests", write_and_fetch)
    assert compare(a, b, table="t", where="id > 0", lag_seconds=0).changed == 1


def test_join_of_two_files_reads_the_snapshot_that_it_counted(
    create: NewDatabase, application: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With equal counts, a first table without unmatched rows would prove that the second has none either."""
    a, b = (create(S, TABLE, f"insert into t values ({number}, 0)") for number in (1, 2))
    diff_locally = Sqlite.diff_locally

    def diff_with_deletion(*arguments: Any) -> Any:
        application.before(Sqlite, "quote", a, "delete from t")  # The join is built after the rows are counted.
        return diff_locally(*arguments)

    monkeypatch.setattr(Sqlite, "diff_locally", diff_with_deletion)
    assert compare(a, b, table="t", lag_seconds=0).only_second == 1


@pytest.mark.slow
def test_scan_of_a_table_without_snapshots_is_repeated_if_it_changed(
    create: NewDatabase, application: Application
) -> None:
    a, b = (create(M, f"{TABLE} engine = MyISAM", f"insert into t values (1, {n}), (2, 0), (4, 0)") for n in (0, 1))
    application.before(Mysql, "fetch_segment_digests", b, "delete from t where id = 1")
    result = compare(a, b, table="t", lag_seconds=0)
    assert (result.first_count, result.second_count, result.changed, result.only_first) == (3, 2, 0, 1)


@pytest.mark.parametrize("kind", [P, M, S])
def test_write_that_is_replicated_before_the_recheck_is_not_a_difference(
    create: NewDatabase, application: Application, kind: str
) -> None:
    a, b = (create(kind, TABLE, f"insert into t values (1, {n}), (2, {n})") for n in (1, 0))
    application.before(DATABASE_TYPES[kind], "fetch_segment_digests", b, "update t set n = 1 where id = 1")
    result = compare(a, b, table="t", where="id > 0", lag_seconds=0)
    assert (result.changed, [row.key for row in result.rows]) == (1, [("2",)])


def test_row_that_changes_between_all_checks_is_unsettled(create: NewDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = (create(S, TABLE, f"insert into t values (1, {n})") for n in (0, 1))
    refresh = Sqlite.refresh

    def refresh_and_write(database: Sqlite) -> None:
        refresh(database)
        run_sql(b, "update t set n = n + 1")

    monkeypatch.setattr(Sqlite, "refresh", refresh_and_write)
    result = compare(a, b, table="t", lag_seconds=0)
    assert (result.changed, result.unsettled, result.outcome) == (0, 1, "undecided")
    assert "id 1" in result.notes[0]
    assert main(["compare", a, b, "--lag=0"]) == main(["repair", a, b, "--source=A", "--apply", "--lag=0"]) == 5


@pytest.mark.slow
@pytest.mark.parametrize("verb", [["compare"], ["repair", "--source", "A"]], ids=["compare", "repair"])
def test_finished_table_is_not_kept_locked(
    create: NewDatabase, monkeypatch: pytest.MonkeyPatch, verb: list[str]
) -> None:
    a, b = (create(P, TABLE, "create table u (id integer primary key)") for _ in range(2))
    scan, committed = Postgresql.scan, []

    def alter_and_scan(database: Postgresql, selection: Any, layout: Any) -> tuple[int, int]:
        if selection.table.name.name == "u" and b.endswith(selection.table.name.schema):
            committed.append(try_sql(b, "truncate t"))
        return scan(database, selection, layout)

    monkeypatch.setattr(Postgresql, "scan", alter_and_scan)
    assert main([*verb, a, b, "--lag", "0"]) == 0
    assert committed == [True]


@pytest.mark.parametrize("kind", [P, M, S])
def test_source_is_not_kept_locked_while_the_target_is_written(
    new_database: NewDatabase, application: Application, kind: str
) -> None:
    a, b = new_database(kind, TABLE, "insert into t values (1, 1)"), new_database(kind, TABLE)
    committed = application.before_write(a, "create index by_n on t (n)" if kind == S else "alter table t drop n")
    repair_schema(a, b, source="A", apply=True, lag_seconds=0)
    assert committed == [True]


#: A condition that is slow until the table `gate` has a row, and a query that shows a session which evaluates it.
SLOW_CONDITIONS: Final = {
    P: (
        "(exists (select from {}.gate) or pg_sleep(100)::text = '')",
        "select 1 from pg_stat_activity where wait_event = 'PgSleep'",
    ),
    M: (
        "(exists (select 1 from {}.gate) or sleep(100) = 0)",
        "select 1 from information_schema.processlist where db = database() and state = 'User sleep'",
    ),
}


@pytest.mark.parametrize("kind", [P, M])
def test_long_scan_yields_to_a_schema_change(create: NewDatabase, eventually: Callable[..., None], kind: str) -> None:
    a = create(kind, TABLE, "insert into t values (1, 1)", "create table gate (id integer)")
    b = create(kind, TABLE)  # An empty table is scanned immediately.
    condition, find_scan = SLOW_CONDITIONS[kind]
    ((schema,),) = run_sql(a, "select current_schema()" if kind == P else "select database()")
    timeout = f"set lock_timeout = '{BLOCKED_SECONDS}s'" if kind == P else f"set lock_wait_timeout = {BLOCKED_SECONDS}"
    where = f"case when id > 0 then {condition.format(schema)} end"
    with ThreadPoolExecutor(1) as thread:
        comparison = thread.submit(compare, a, b, table="t", where=where, lag_seconds=0)
        eventually(lambda: run_sql(a, find_scan))
        run_sql(a, "insert into gate values (1)", timeout, "alter table t add note text")
        assert comparison.result().only_first == 1
