"""Compares and repairs SQL tables across PostgreSQL, MySQL, MariaDB and SQLite databases.

:func:`compare` finds the rows that differ while transferring only a few kilobytes, and :func:`repair` makes a table
equal to its source. :func:`repair_schema` repairs many tables in foreign-key order.
"""

from __future__ import annotations

from gossiper_tools.tablediff.api import Comparison, RowDifference, compare
from gossiper_tools.tablediff.errors import DatabaseError, TableRejectedError, TablesError
from gossiper_tools.tablediff.sync import TableRepair, UnrepairedRow, repair, repair_schema

__all__ = [
    "Comparison",
    "DatabaseError",
    "RowDifference",
    "TableRejectedError",
    "TableRepair",
    "TablesError",
    "UnrepairedRow",
    "compare",
    "repair",
    "repair_schema",
]
