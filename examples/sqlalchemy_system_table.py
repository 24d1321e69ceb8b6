"""A `system_table` on SQLite or PostgreSQL, in which the library keeps a database's ID and the name of its cluster."""

import sqlalchemy as sa

SELECT = sa.text("SELECT value FROM system_table WHERE key = :key")
INSERT = sa.text("INSERT INTO system_table VALUES (:key, :value) ON CONFLICT DO NOTHING")


class SystemTable:
    def __init__(self, engine: sa.Engine) -> None:
        # These levels override any autocommit mode, and let a transaction read the entry of a concurrent worker.
        is_sqlite = engine.name == "sqlite"
        self._engine = engine.execution_options(isolation_level="SERIALIZABLE" if is_sqlite else "READ COMMITTED")
        with self._engine.begin() as db:  # Workers that start together take turns.
            db.exec_driver_sql("BEGIN IMMEDIATE" if is_sqlite else "SELECT pg_advisory_xact_lock(7000)")
            if not sa.inspect(db).has_table("system_table"):
                db.exec_driver_sql("CREATE TABLE system_table (key TEXT PRIMARY KEY, value TEXT NOT NULL)")
                if sa.inspect(db).has_table("store_id"):  # A database of 0.4.0 keeps its ID, and thus its name.
                    db.exec_driver_sql("INSERT INTO system_table SELECT 'id', id FROM store_id")

    def setdefault(self, key: str, value: str) -> str:
        with self._engine.begin() as db:
            if db.scalar(SELECT, {"key": key}) is None:  # Only a new entry waits for SQLite's write lock.
                db.execute(INSERT, {"key": key, "value": value})
            return str(db.scalar(SELECT, {"key": key}))
