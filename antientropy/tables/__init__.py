"""Compares and repairs SQL tables across PostgreSQL, MySQL, MariaDB and SQLite databases.

:func:`compare` finds the rows that differ while transferring only a few kilobytes, and :func:`repair` makes the tables
equal. Use :func:`compare_async` and :func:`repair_async` with asyncio.
"""

from __future__ import annotations

from antientropy.tables.api import Comparison, RowDifference, compare, compare_async
from antientropy.tables.errors import DatabaseError, TableRejectedError, TablesError
from antientropy.tables.sync import TableRepair, UnrepairedRow, repair, repair_async

__all__ = [
    "Comparison",
    "DatabaseError",
    "RowDifference",
    "TableRejectedError",
    "TableRepair",
    "TablesError",
    "UnrepairedRow",
    "compare",
    "compare_async",
    "repair",
    "repair_async",
]
