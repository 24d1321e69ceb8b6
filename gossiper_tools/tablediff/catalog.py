"""Finds the pairs of tables that the user asked for, and applies the column options to each pair."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from gossiper_tools.tablediff.comparison import TablePair
from gossiper_tools.tablediff.connections import DatabasePair
from gossiper_tools.tablediff.errors import ConnectionLostError, TableRejectedError, TablesError
from gossiper_tools.tablediff.names import TableName, find_name, fold_name, match_names
from gossiper_tools.tablediff.schema import ColumnOptions, Table, create_selections

T = TypeVar("T")

#: A name that is the same in both databases, or the names in A and in B.
NameSpec = str | tuple[str, str]


@dataclass(frozen=True, slots=True)
class TableRequest:
    """A pair of tables to compare."""

    label: str
    """The name by which results and messages refer to the pair."""
    names: tuple[TableName | str, ...]
    """The table in A and in B, either resolved or as the user spelled it."""
    options: ColumnOptions
    problem: str | None = None
    """The reason why the pair cannot be compared, if that is already known."""

    def describe(self, connections: DatabasePair) -> tuple[Table, Table]:
        """Return the descriptions of both tables.

        Raises:
            TableRejectedError: A table is missing or cannot be read.
        """
        if self.problem:
            raise TableRejectedError(self.problem)
        sides = zip(connections.databases, self.names, strict=True)
        first, second = connections.run_concurrently(
            [
                partial(database.describe, database.resolve(name) if isinstance(name, str) else name)
                for database, name in sides
            ]
        )
        return first, second

    def open(self, connections: DatabasePair, where: str | None) -> TablePair:
        """Return a :class:`TablePair` for comparing the tables, after reading their schemas.

        Raises:
            ValueError: ``where`` is blank.
        """
        if where is not None and not where.strip():
            raise ValueError("where is empty; pass None to select all rows")
        first, second = connections.databases
        use_native_hash = bool(first.native_hash_id) and first.native_hash_id == second.native_hash_id
        selections = create_selections(
            self.describe(connections), self.options, where=where, use_native_hash=use_native_hash
        )
        return TablePair(connections, selections)


def create_column_options(
    *,
    key: Sequence[str] | None,
    columns: Sequence[str] | None,
    exclude_columns: Sequence[str] | None,
    column_map: Mapping[str, str] | None,
) -> ColumnOptions:
    """Return the column arguments of the public functions as one object."""
    excluded = _read_names("exclude_columns", exclude_columns, may_be_empty=True)
    return ColumnOptions(_read_names("key", key), _read_names("columns", columns), excluded, column_map or {})


def _read_names(argument: str, names: Iterable[T] | None, *, may_be_empty: bool = False) -> list[T]:
    """Return an argument as a list, which is empty for None.

    Raises:
        TypeError: A single string was given instead of a list of names.
        ValueError: The list is empty. A filter that matched nothing must not select everything.
    """
    if isinstance(names, str):
        raise TypeError(f"{argument} must be a list of names, got the string {names!r}")
    result = list(names or ())
    if names is not None and not result and not may_be_empty:
        raise ValueError(f"{argument} is empty; pass None for the default")
    return result


def plan_tables(
    connections: DatabasePair,
    options: ColumnOptions,
    tables: Sequence[NameSpec] | None,
    *,
    schemas: Sequence[NameSpec] | None,
    exclude_tables: Collection[str],
    table_map: Mapping[str, str] | None,
) -> list[TableRequest]:
    """Return a request for each of ``tables``, or for each table of ``schemas`` if ``tables`` is None.

    Raises:
        TablesError: There are no tables, or an excluded or mapped table or a column option matches nothing.
        TypeError: A single string was given instead of a list of names.
        ValueError: ``tables`` or ``schemas`` is empty, or ``tables`` was combined with ``schemas`` or ``table_map``.
    """
    tables, schemas = _read_names("tables", tables), _read_names("schemas", schemas)
    if not all(name for schema in schemas for name in _split(schema)):
        raise ValueError("schemas has an empty name; pass None for the default")
    if tables and schemas:
        raise ValueError("tables and schemas cannot be combined; qualify each table with its schema instead")
    if tables and table_map:
        raise ValueError("tables and table_map cannot be combined; list a renamed table as a pair of names instead")
    if tables:
        requests = [TableRequest(_split(spec)[0], _split(spec), options) for spec in dict.fromkeys(tables)]
    else:
        schema_pairs = list(dict.fromkeys(map(_split, schemas)))
        requests = _list_schemas(connections, schema_pairs or [(None, None)], table_map or {}, options)
    for name in _read_names("exclude_tables", exclude_tables, may_be_empty=True):
        if (match := find_name(name, [each for request in requests for each in _list_names(request)])) is None:
            raise TablesError(f"cannot exclude the table {name}, because it is not among the selected tables")
        requests = [request for request in requests if match not in _list_names(request)]
    if not requests:
        raise TablesError("all tables are excluded")
    return _scope_options(connections, requests, options)


def _split(spec: NameSpec) -> tuple[str, str]:
    return (spec, spec) if isinstance(spec, str) else spec


def _list_names(request: TableRequest) -> list[str]:
    """Return the names by which an option can refer to the tables of ``request``."""
    bare_names = [name.name for name in request.names if isinstance(name, TableName)]
    return [request.label, *map(str, request.names), *bare_names]


def _list_tables(connections: DatabasePair, schemas: Sequence[Sequence[str | None]]) -> list[dict[str, TableName]]:
    """Return the tables of A and those of B, by the labels that decide which of them belong together.

    Raises:
        TablesError: A pair of schemas has no tables, or a schema of A is in two pairs.
    """
    if len({pair[0] for pair in schemas}) < len(schemas):
        raise TablesError("a schema of A is paired with several schemas of B; use one command for each")
    tables: list[dict[str, TableName]] = [{}, {}]
    for pair in schemas:
        found = [database.list_tables(schema) for database, schema in zip(connections.databases, pair, strict=True)]
        if not any(found):
            schema = f"schema {pair[0]} of " if pair[0] else ""
            raise TablesError(f"no tables found in {schema}{connections.databases[0].display_name}")
        # If a search path has a name twice, only the schemas can tell which tables belong together.
        counts = Counter(name.name for name in found[0]) | Counter(name.name for name in found[1])
        shadowed = {fold_name(name) for name, count in counts.items() if count > 1}
        for side, names in zip(tables, found, strict=True):
            for name in names:
                label = f"{pair[0]}.{name.name}" if pair[0] else name.name
                side[str(name) if fold_name(name.name) in shadowed else label] = name
    return tables


def _list_schemas(
    connections: DatabasePair,
    schemas: Sequence[Sequence[str | None]],
    table_map: Mapping[str, str],
    options: ColumnOptions,
) -> list[TableRequest]:
    databases, tables = connections.databases, _list_tables(connections, schemas)
    requests = []
    pairs = match_names(list(tables[0]), list(tables[1]), _resolve_table_map(table_map, tables))
    has_schemas = any(database.engine != "sqlite" for database in databases)
    suggests_schema = has_schemas and all(None in names for names in pairs)
    for names in pairs:
        found = tuple(tables[side][name] for side, name in enumerate(names) if name is not None)
        label, problem = names[0] or found[0].name, None
        if names[0] is None and names[1] != label:
            label = str(found[0])
        if None in names:
            hint = "if the tables are in another schema, use --schema A=B; otherwise " if suggests_schema else ""
            problem = (
                f"the table has no match in {databases[names.index(None)].display_name}; {hint}name its counterpart"
                " with --map-table A=B, or skip it with --exclude-table"
            )
        requests.append(TableRequest(label, found, options, problem))
    requests.sort(key=lambda request: request.label)
    for side, database in enumerate(databases):
        if any(database.may_hide_tables(pair[side]) for pair in schemas):
            problem = (
                f"{database.display_name} hides the tables that this user may not read, and they were not compared;"
                " grant SELECT on the whole database, or list the tables with --table"
            )
            requests.append(TableRequest(f"hidden tables in {'AB'[side]}", (), options, problem))
    return requests


def _resolve_table_map(table_map: Mapping[str, str], tables: Sequence[Mapping[str, TableName]]) -> dict[str, str]:
    """Return ``table_map`` with each name spelled as it is in ``tables``, which lists the tables of A and of B.

    Raises:
        TablesError: A table does not exist, or is mapped twice.
    """
    resolved: tuple[list[str], list[str]] = ([], [])
    for pair in table_map.items():
        for side, name in enumerate(pair):
            spellings = {label: (table.name, str(table)) for label, table in tables[side].items()}
            spelling = find_name(name, [each for names in spellings.values() for each in names])
            matches = [label for label, names in spellings.items() if spelling in names]
            if len(matches) != 1:
                problem = "in several schemas" if matches else "not among the tables"
                raise TablesError(f"cannot map the table {name}, because it is {problem} of {'AB'[side]}")
            (match,) = matches
            if match in resolved[side]:
                raise TablesError(f"the table {match} of {'AB'[side]} is mapped twice")
            resolved[side].append(match)
    return dict(zip(*resolved, strict=True))


def _scope_options(
    connections: DatabasePair, requests: Sequence[TableRequest], options: ColumnOptions
) -> list[TableRequest]:
    """Return the requests, each with the column names that apply to it.

    ``table.column`` applies to that table only. An unqualified column that is excluded or mapped applies to the tables
    that have it.

    Raises:
        TablesError: No table has a column that is excluded or mapped.
        ConnectionLostError: A connection failed.
    """

    def strip_table(name: str, request: TableRequest) -> str | None:
        prefixes = (f"{table}." for table in _list_names(request))
        return next((name[len(prefix) :] for prefix in prefixes if name.casefold().startswith(prefix.casefold())), None)

    all_names = {*options.key, *options.columns, *options.exclude_columns, *options.column_map}
    qualified = {name for name in all_names if any(strip_table(name, request) for request in requests)}
    optional = {*options.exclude_columns, *options.column_map} - qualified if len(requests) > 1 else set()
    unused, scoped_requests = set(optional), []
    for request in requests:
        try:
            present = _find_present_columns(connections, request, optional, options) if optional else set()
        except ConnectionLostError:
            raise
        except TablesError as error:  # If the error passed, the table would be written with its excluded columns.
            scoped_requests.append(replace(request, problem=str(error)))
            continue
        unused -= present
        scoped = {name: strip_table(name, request) if name in qualified else name for name in all_names}
        own = {name: column for name, column in scoped.items() if column and (name not in optional or name in present)}
        key, columns, excluded = (
            [own[name] for name in names if name in own]
            for names in (options.key, options.columns, options.exclude_columns)
        )
        column_map = {
            own[name]: strip_table(other, request) or other for name, other in options.column_map.items() if name in own
        }
        # A table for which no column is listed is compared in full.
        scoped_requests.append(replace(request, options=ColumnOptions(key, columns, excluded, column_map)))
    if unused:
        raise TablesError(f"no table has the column {min(unused)}")
    return scoped_requests


def _find_present_columns(
    connections: DatabasePair, request: TableRequest, names: Collection[str], options: ColumnOptions
) -> set[str]:
    """Return those of ``names`` that the tables have. A mapping applies only if both of its columns exist."""
    try:
        first, second = (
            {fold_name(column.name) for column in table.columns} for table in request.describe(connections)
        )
    finally:
        with suppress(ConnectionLostError):
            connections.refresh()
    return {
        name
        for name in names
        if (name in options.exclude_columns and fold_name(name) in first | second)
        or (fold_name(name) in first and name in options.column_map and fold_name(options.column_map[name]) in second)
    }
