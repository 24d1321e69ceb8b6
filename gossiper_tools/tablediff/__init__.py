"""Compares and repairs SQL tables across PostgreSQL, MySQL, MariaDB and SQLite databases.

:func:`compare` finds the rows that differ while transferring only a few kilobytes, and :func:`repair` makes the tables
equal. :func:`repair_schema` repairs many tables in foreign-key order. Each has an ``_async`` version for asyncio.
"""

from __future__ import annotations

from gossiper_tools.tablediff.api import Comparison, RowDifference, compare, compare_async
from gossiper_tools.tablediff.errors import DatabaseError, TableRejectedError, TablesError
from gossiper_tools.tablediff.sync import (
    TableRepair,
    UnrepairedRow,
    repair,
    repair_async,
    repair_schema,
    repair_schema_async,
)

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
    "repair_schema",
    "repair_schema_async",
]
