"""Implements the SQL dialects, and opens databases by URL.

Each dialect is a package whose ``database`` module provides ``connect``, which returns a
:class:`~gossiper_tools.tablediff.dialects.base.Database`, and whose ``target`` module provides ``create_target``, which
returns a :class:`~gossiper_tools.tablediff.dialects.target.Target`. To support another database, write one such
package and add its URL scheme to ``_DIALECT_BY_SCHEME`` and to the grammar in ``urls``.
"""

from __future__ import annotations

from importlib import import_module
from typing import Final

from gossiper_tools.tablediff.dialects.base import Database
from gossiper_tools.tablediff.dialects.target import Target, WriteRequest
from gossiper_tools.tablediff.errors import Risk
from gossiper_tools.tablediff.urls import validate_url

_DIALECT_BY_SCHEME: Final = {
    **dict.fromkeys(("postgresql", "postgres"), "postgresql"),
    **dict.fromkeys(("mysql", "mariadb"), "mysql"),
    "sqlite": "sqlite",
}


def open_database(url: str, *, writable: bool = False, allowed_risks: frozenset[Risk] = frozenset()) -> Database:
    """Connect to a database, importing its driver on first use.

    Args:
        url: A URL such as ``postgresql://user@host/db``, ``mysql://user@host/db`` or ``sqlite:///file.db``.
        writable: Whether write transactions will be started.
        allowed_risks: The risks that the user accepts.

    Returns:
        The open connection.

    Raises:
        DatabaseError: The URL is not supported, the driver is not installed, or the connection failed.
    """
    validate_url(url)
    scheme = url.partition("://")[0].partition("+")[0]  # Accept SQLAlchemy URLs such as postgresql+psycopg://.
    module = import_module(f"{__name__}.{_DIALECT_BY_SCHEME[scheme]}.database")
    database: Database = module.connect(url, writable=writable)
    database.allowed_risks = allowed_risks
    return database


def create_target(request: WriteRequest) -> Target:
    """Inspect the table that ``request`` writes to, and raise :class:`TableRejectedError` if that is not safe."""
    target: Target = import_module(f"{__name__}.{request.database.engine}.target").create_target(request)
    return target
