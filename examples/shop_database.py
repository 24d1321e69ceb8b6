"""Stands in for the application's database in celery_shop.py and django_site.py."""

import os
import sqlite3
import time
from contextlib import closing
from typing import Any

from gossiper import Gossiper

REPORT_SECONDS = float(os.environ.get("REPORT_SECONDS", "10"))
SCHEMA = """
CREATE TABLE IF NOT EXISTS prices (name TEXT PRIMARY KEY, price TEXT);
CREATE TABLE IF NOT EXISTS reports (token INTEGER, worker INTEGER, written_at REAL);
"""


def execute(statement: str, *parameters: object) -> list[Any]:
    with closing(sqlite3.connect(os.environ.get("DATABASE", "prices.db"), isolation_level=None)) as connection:
        connection.executescript(SCHEMA)
        return [value for (value,) in connection.execute(statement, parameters)]


def read_price(name: str) -> str | None:
    return next(iter(execute("SELECT price FROM prices WHERE name = ?", name)), None)


def write_price(name: str, price: str) -> None:
    execute("INSERT OR REPLACE INTO prices VALUES (?, ?)", name, price)


def write_report(gossiper: Gossiper, token: int) -> None:
    """Write a report, unless a later leader has written one. SQLite checks and writes in one atomic step."""
    insert = "INSERT INTO reports SELECT ?, ?, ? WHERE NOT EXISTS (SELECT 1 FROM reports WHERE token > ?) RETURNING 1"
    if not execute(insert, token, os.getpid(), time.time(), token):
        gossiper.report_higher_token("report", execute("SELECT max(token) FROM reports")[0])
