"""Compares and repairs SQL tables across PostgreSQL, MySQL, MariaDB and SQLite databases.

:func:`compare` finds the rows that differ while transferring only a few kilobytes, and :func:`repair` makes a table
equal to its source. :func:`repair_schema` repairs many tables in foreign-key order, and :func:`undo` reverts a repair.

The public names are imported lazily, so that the command handles Ctrl-C before it imports NumPy.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False  # Avoids importing typing, which takes longer to import than this package.
if TYPE_CHECKING:
    from gossiper_tools.tablediff.api import Comparison, RowDifference, compare
    from gossiper_tools.tablediff.errors import DatabaseError, TableRejectedError, TablesError
    from gossiper_tools.tablediff.restoration import undo
    from gossiper_tools.tablediff.runs import TableRepair, UnrepairedRow
    from gossiper_tools.tablediff.sync import repair, repair_schema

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
    "undo",
]

_MODULES_BY_NAME = {
    **dict.fromkeys(("Comparison", "RowDifference", "compare"), "api"),
    **dict.fromkeys(("DatabaseError", "TableRejectedError", "TablesError"), "errors"),
    **dict.fromkeys(("TableRepair", "UnrepairedRow"), "runs"),
    **dict.fromkeys(("repair", "repair_schema"), "sync"),
    "undo": "restoration",
}


def __getattr__(name: str) -> object:
    """Import a public name on first use (PEP 562)."""
    if name not in _MODULES_BY_NAME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES_BY_NAME[name]}"), name)
