"""Adds triggers that guard a replicated table to a database on SQLite or PostgreSQL."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa

logger = logging.getLogger(__name__)
DELETE_ERROR = "'a repair would undo this; set deleted instead, and keep the id'"
VERSION_ERROR = "'a repair would undo this; increase updated_at'"
SQLITE_GUARDS = [
    f"""CREATE TRIGGER IF NOT EXISTS notes_delete BEFORE DELETE ON notes WHEN NOT OLD.deleted
        BEGIN SELECT RAISE(ABORT, {DELETE_ERROR}); END""",
    f"""CREATE TRIGGER IF NOT EXISTS notes_update BEFORE UPDATE ON notes BEGIN
        SELECT RAISE(ABORT, {DELETE_ERROR}) WHERE NEW.id != OLD.id;
        SELECT RAISE(ABORT, {VERSION_ERROR}) WHERE NEW.updated_at <= OLD.updated_at; END""",
    # REPLACE runs neither of those. Only a trigger after the insert can tell it from a merge that skips an old row.
    "CREATE TABLE IF NOT EXISTS notes_replaced (updated_at)",
    """CREATE TRIGGER IF NOT EXISTS notes_before_insert BEFORE INSERT ON notes BEGIN DELETE FROM notes_replaced;
        INSERT INTO notes_replaced SELECT updated_at FROM notes WHERE id = NEW.id; END""",
    f"""CREATE TRIGGER IF NOT EXISTS notes_after_insert AFTER INSERT ON notes
        BEGIN SELECT RAISE(ABORT, {VERSION_ERROR}) FROM notes_replaced WHERE NEW.updated_at <= updated_at; END""",
]
POSTGRES_GUARDS = [
    f"""CREATE OR REPLACE FUNCTION notes_guard() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF TG_OP = 'DELETE' AND OLD.deleted THEN RETURN OLD; END IF;
        IF TG_OP = 'DELETE' OR NEW.id != OLD.id THEN RAISE {DELETE_ERROR}; END IF;
        IF NEW.updated_at <= OLD.updated_at THEN RAISE {VERSION_ERROR}; END IF;
        RETURN NEW; END $$""",
    "CREATE TRIGGER notes_guard BEFORE UPDATE OR DELETE ON notes FOR EACH ROW EXECUTE FUNCTION notes_guard()",
]
TRUNCATE_GUARD = [  # TRUNCATE runs no row trigger.
    "SET LOCAL lock_timeout = '2s'",  # All writers would queue behind this statement's wait.
    f"""CREATE OR REPLACE FUNCTION notes_truncate() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN RAISE {DELETE_ERROR}; END $$""",
    "CREATE TRIGGER notes_truncate BEFORE TRUNCATE ON notes EXECUTE FUNCTION notes_truncate()",
]
LIST_POSTGRES_TRIGGERS = sa.text("SELECT tgname FROM pg_trigger WHERE tgrelid = 'notes'::regclass")


@contextmanager
def begin(engine: sa.Engine) -> Iterator[sa.Connection]:
    is_sqlite = engine.name == "sqlite"  # The levels override any autocommit mode, and show other workers' commits.
    with engine.execution_options(isolation_level="SERIALIZABLE" if is_sqlite else "READ COMMITTED").begin() as db:
        db.exec_driver_sql("BEGIN IMMEDIATE" if is_sqlite else "SELECT pg_advisory_xact_lock(7000)")
        yield db  # Workers that start together take turns.


def execute_all(db: sa.Connection, statements: list[str]) -> None:
    for statement in statements:
        db.exec_driver_sql(statement)


def create_notes(engine: sa.Engine, notes: sa.Table) -> None:
    """Create the table if it is missing, and make it reject the statements that a repair would undo."""
    with begin(engine) as db:
        notes.create(db, checkfirst=True)
        if engine.name == "sqlite":
            execute_all(db, SQLITE_GUARDS)
            return
        triggers = db.scalars(LIST_POSTGRES_TRIGGERS).all()  # CREATE TRIGGER would wait for all writers.
        if "notes_guard" not in triggers:
            execute_all(db, POSTGRES_GUARDS)
        if "notes_truncate" not in triggers:
            try:
                with db.begin_nested():
                    execute_all(db, TRUNCATE_GUARD)
            except sa.exc.DBAPIError as error:  # A table that is in use may be busy, or have another owner.
                logger.warning("TRUNCATE is not rejected until a start as the table's owner succeeds: %s", error.orig)


def connect(engine: sa.Engine) -> Any:
    """Return a connection of the engine's driver for a `SqlSystemTable`, which closes it."""
    connection = engine.raw_connection()
    connection.detach()
    return connection.dbapi_connection
