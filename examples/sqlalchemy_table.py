"""Replicates the table `notes` on SQLite or PostgreSQL: python sqlalchemy_table.py sqlite:///a.db

Any program may write to the table, also with plain SQL. Every write must raise `updated_at`, which is the row's version
in UTC. Delete a row by setting `deleted`, because a repair restores a row that was removed with DELETE.
"""

import hashlib
import json
import logging
import socket
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql, sqlite

from antientropy import Replicator
from gossiper import Gossiper, Tenure

logger = logging.getLogger(__name__)
Row = tuple[str, int, str]
EPOCH, MICROSECOND = datetime.fromtimestamp(0, UTC), timedelta(microseconds=1)
POLL_SECONDS = 0.2
COMMIT_WINDOW = timedelta(seconds=10)  # A write that commits later than this after its `updated_at` waits for a repair.
TAKEOVER_WINDOW = timedelta(minutes=2)  # Nobody polls during an election, which can take a minute after a partition.

notes = sa.Table(
    "notes",
    sa.MetaData(),
    sa.Column("id", sa.Uuid, primary_key=True),
    sa.Column("title", sa.Text, nullable=False),
    sa.Column("body", sa.Text),
    sa.Column("due_at", sa.DateTime(timezone=True)),
    sa.Column("deleted", sa.Boolean, nullable=False, server_default=sa.false()),
    sa.Column("updated_at", sa.DateTime(timezone=True), nullable=False, index=True),
    # SQLite compares UUIDs and times as text, so plain SQL must write them exactly as SQLAlchemy does.
    sa.CheckConstraint("length(id) = 32 AND id NOT GLOB '*[^0-9a-f]*'").ddl_if(dialect="sqlite"),
    sa.CheckConstraint("updated_at GLOB '????-??-?? ??:??:??.[0-9][0-9][0-9][0-9][0-9][0-9]'").ddl_if(dialect="sqlite"),
)


def encode_field(field: Any) -> Any:
    """Return a JSON value that is the same in every database and time zone. Add your other column types here."""
    if isinstance(field, datetime):
        return (field.replace(tzinfo=field.tzinfo or UTC) - EPOCH) // MICROSECOND
    return field.hex if isinstance(field, UUID) else field


def decode_field(column: sa.Column[Any], field: Any) -> Any:
    if field is not None and isinstance(column.type, sa.DateTime):
        return (EPOCH + field * MICROSECOND).replace(tzinfo=UTC if column.type.timezone else None)
    if field is not None and isinstance(column.type, sa.Uuid):
        return UUID(field)
    return field


def encode_row(record: sa.RowMapping) -> Row:
    # Without its NULLs, a row keeps its value when one replica gains a column before the others.
    fields = {name: encode_field(field) for name, field in record.items() if field is not None}
    key, version = fields.pop("id"), fields.pop("updated_at")
    return key, version, json.dumps(fields, sort_keys=True, ensure_ascii=False)


def decode_row(table: sa.Table, row: Row) -> dict[str, Any]:
    key, version, value = row
    fields = dict.fromkeys(table.c.keys()) | json.loads(value) | {"id": key, "updated_at": version}
    return {name: decode_field(table.c[name], field) for name, field in fields.items()}  # An unknown column raises.


def replicate_table(g: Gossiper, engine: sa.Engine, table: sa.Table, *, store: str) -> Replicator:
    """Replicate a table that has the columns `id` and `updated_at`. Call this in each worker, before `g` starts."""
    # The type is checked, because SQLite numbers an INTEGER PRIMARY KEY even without AUTOINCREMENT.
    if table.primary_key.columns.keys() != ["id"] or not isinstance(table.c.id.type, sa.Uuid | sa.String):
        raise ValueError(
            f"cannot replicate {table.name}: its primary key must be one UUID or text column named id, because "
            "auto-increment gives different rows on two replicas the same key, and one of them is lost"
        )
    if engine.name == "sqlite":
        with engine.connect() as db:
            db.exec_driver_sql("PRAGMA journal_mode = WAL")  # Otherwise a scan blocks every write.
    insert = sqlite.insert(table) if engine.name == "sqlite" else postgresql.insert(table)
    upsert = insert.on_conflict_do_update(
        index_elements=["id"], set_=dict(insert.excluded), where=insert.excluded.updated_at > table.c.updated_at
    )

    def scan() -> Iterator[Row]:
        with engine.connect() as db:
            yield from map(encode_row, db.execute(table.select().execution_options(yield_per=1000)).mappings())

    def merge(rows: list[Row]) -> None:
        with engine.begin() as db:  # In key order, two workers cannot deadlock.
            db.execute(upsert, [decode_row(table, row) for row in sorted(rows)])

    def push_writes(since: datetime, already_pushed: set[Any]) -> set[Any]:
        """Push each write after `since` once, and return them all. Merged rows are echoed, and peers ignore them."""
        raw_id: sa.ColumnClause[Any] = sa.column("id")  # This query converts nothing, so an invalid row cannot fail it.
        query = sa.select(raw_id, sa.cast(table.c.updated_at, sa.Text))
        query = query.where(table.c.updated_at > decode_field(table.c.updated_at, encode_field(since)))
        with engine.connect() as db:
            writes = set(db.execute(query))
            for key, _ in writes - already_pushed:
                try:
                    replicator.push(map(encode_row, db.execute(table.select().where(raw_id == key)).mappings()))
                except Exception:
                    db.execute(sa.select(1))  # This raises if the cause is an outage, and not the row.
                    logger.exception("cannot push the row %s of %s", key, table.name)
        return writes

    def poll(tenure: Tenure) -> None:
        # `since` follows the clock and not the rows, so a timestamp in the future cannot hide later writes.
        since, pushed = datetime.now(UTC) - TAKEOVER_WINDOW, set[Any]()
        while tenure.is_active:
            started_at = datetime.now(UTC)
            try:
                pushed = push_writes(since, pushed)
                since = started_at - COMMIT_WINDOW
            except sa.exc.SQLAlchemyError as error:  # `since` stays, so the next poll covers the outage.
                logger.warning("cannot poll %s: %s", table.name, error)
                tenure.sleep(1)
            tenure.sleep(POLL_SECONDS)

    replicator = Replicator(g, table.name, scan, merge, store=store)
    # Each database elects one of its workers to poll. A role has at most 64 bytes.
    g.run_while_leader(f"poll-{hashlib.sha256(f'{table.name} {store}'.encode()).hexdigest()[:16]}", poll)
    return replicator


def build_store_name(url: sa.URL) -> str:
    """Name a database, without its password. Two databases with the same name would never be compared."""
    if url.get_backend_name() == "sqlite":
        return f"{socket.gethostname()}:{Path(url.database or '').resolve()}"
    host, port = str(url.query.get("host", url.host or "")), url.query.get("port", url.port or 5432)
    if "." not in host or host.startswith(("127.", "/")):  # On another machine, "localhost" is another server.
        host = f"{socket.gethostname()}:{host}"
    return f"{host}:{port}/{url.database}"


def main() -> None:
    engine = sa.create_engine(sys.argv[1], pool_pre_ping=True)
    notes.create(engine, checkfirst=True)
    table = sa.Table("notes", sa.MetaData(), autoload_with=engine)  # An existing table may differ from the above.
    g, store = Gossiper("tables"), build_store_name(engine.url)
    try:
        replicate_table(g, engine, table, store=store)
    except ValueError as error:
        sys.exit(str(error))
    g.start()
    print("serving", store, "at", g.endpoint, flush=True)
    g.run_until_signal()


if __name__ == "__main__":
    main()
