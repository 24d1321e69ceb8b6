"""Equal tables: finds the rows that differ between two databases, in a few kilobytes.

>>> from antientropy.tables import compare
>>> compare("postgresql://reader@a/shop", "sqlite:///shop.db", table="orders").equal
"""

from __future__ import annotations

from antientropy.tables.api import Comparison, RowDifference, compare, compare_async
from antientropy.tables.errors import DatabaseError, TableRefusedError, TablesError
from antientropy.tables.sync import RowLeft, TableRepair, repair, repair_async

__all__ = [
    "Comparison",
    "DatabaseError",
    "RowDifference",
    "RowLeft",
    "TableRefusedError",
    "TableRepair",
    "TablesError",
    "compare",
    "compare_async",
    "repair",
    "repair_async",
]
