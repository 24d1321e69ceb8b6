"""Stands in for the application's database in celery_shop.py and django_site.py."""

import os
import sqlite3
from contextlib import closing
from typing import Any

from gossiper import Gossiper, Run

REPORT_SECONDS = float(os.environ.get("REPORT_SECONDS", "10"))
SCHEMA = """
CREATE TABLE IF NOT EXISTS prices (name TEXT PRIMARY KEY, price TEXT);
CREATE TABLE IF NOT EXISTS reports (token INTEGER, worker INTEGER, period TEXT UNIQUE);
"""


def execute(statement: str, *parameters: object) -> list[Any]:
    with closing(sqlite3.connect(os.environ.get("DATABASE", "prices.db"), isolation_level=None)) as connection:
        connection.executescript(SCHEMA)
        return [value for (value,) in connection.execute(statement, parameters)]


def read_price(name: str) -> str | None:
    return next(iter(execute("SELECT price FROM prices WHERE name = ?", name)), None)


def write_price(name: str, price: str) -> None:
    execute("INSERT OR REPLACE INTO prices VALUES (?, ?)", name, price)


def write_report(gossiper: Gossiper, run: Run) -> None:
    """Write the period's report once, unless a later leader has written. SQLite checks and writes in one step."""
    insert = "INSERT OR IGNORE INTO reports SELECT ?, ?, ? WHERE NOT EXISTS (SELECT 1 FROM reports WHERE token > ?)"
    period = run.period.isoformat()
    execute(insert, run.token, os.getpid(), period, run.token)
    if not execute("SELECT 1 FROM reports WHERE period = ?", period):
        gossiper.report_higher_token(run.role, execute("SELECT max(token) FROM reports")[0])
        # Returning would count as a success, and the period would get no further attempt.
        raise RuntimeError(f"the database has rejected the token {run.token}")
