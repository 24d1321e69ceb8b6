"""How a comparison is shown: for people, as JSON, as CSV."""

from __future__ import annotations

import csv
import json
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import click

from antientropy.tables.api import Comparison, RowDifference
from peerkit.cli import json_line

#: The exit status when rows differ.
DIFFERENT: Final = 3
#: Characters of a key or the name of a column that people are shown; programs get all.
_NAME_LENGTH_MAX: Final = 30
#: Of a value, however narrow the terminal is.
_VALUE_LENGTH_MIN: Final = 12
#: Of what two long values have in common, before they differ.
_SAME_LENGTH: Final = 8

Writer = Callable[[Comparison, Iterable[RowDifference]], None]


def summary(result: Comparison) -> str:
    """A line."""
    if result.equal:
        return f"{result.table}: {_rows(result.first_count)}, equal"
    parts = (
        (result.changed, "changed"),
        (result.only_first, "only in A"),
        (result.only_second, "only in B"),
        (result.unsettled, "being written all the time"),
    )
    differences = ", ".join(f"{count:,} {what}" for count, what in parts if count)
    return f"{result.table}: {_rows(result.first_count)} in A, {result.second_count:,} in B; {differences}"


def _rows(count: int) -> str:
    return "1 row" if count == 1 else f"{count:,} rows"


def show_text(result: Comparison, rows: Iterable[RowDifference]) -> None:
    """A line, and below it the first differing rows, both values side by side."""
    click.echo(summary(result))
    result = replace(result, rows=tuple(rows))
    if result.rows:
        click.echo()
        for line in _table(result):
            click.echo(line.rstrip())
    if hidden := result.changed + result.only_first + result.only_second - len(result.rows):
        click.echo(f"  and {hidden:,} more; --rows {hidden + len(result.rows)} shows all")


def _table(result: Comparison) -> Iterator[str]:
    """As wide as the terminal; what differs is in colour."""
    lines = [(", ".join(result.key), "column", "A", "B"), *(line for row in result.rows for line in _lines(row))]
    keys, names = (min(_NAME_LENGTH_MAX, max(len(line[part]) for line in lines)) for part in (0, 1))
    width = max(_VALUE_LENGTH_MIN, (shutil.get_terminal_size().columns - keys - names - 8) // 2)
    values = [_beside(first, second, width) for *_, first, second in lines]
    width = max(len(first) for first, _ in values)
    for number, ((key, name, *_), (first, second)) in enumerate(zip(lines, values, strict=True)):
        beside = f"{first:{width}}  {second}"
        if number and first:
            beside = f"{click.style(first, fg='red')}{beside[len(first) : width + 2]}{click.style(second, fg='green')}"
        yield f"  {_cut(key, 0, keys):{keys}}  {_cut(name, 0, names):{names}}  {beside}"


def _lines(row: RowDifference) -> Iterator[tuple[str, str, str, str]]:
    """Key, column and both values; the key once."""
    key = ", ".join(map(_shown, row.key))
    if row.first is None or row.second is None:
        yield key, "only in B" if row.first is None else "only in A", "", ""
        return
    for name in row.columns:
        yield key, _shown(name), _shown(row.first[name]), _shown(row.second[name])
        key = ""


def _beside(first: str, second: str, width: int) -> tuple[str, str]:
    """Two values in their columns; of long ones the part where they begin to differ."""
    begin = 0
    if max(len(first), len(second)) > width:
        same = next((place for place, (one, other) in enumerate(zip(first, second, strict=False)) if one != other), 0)
        begin = max(0, same - _SAME_LENGTH)
    return _cut(first, begin, width), _cut(second, begin, width)


def _cut(text: str, begin: int, width: int) -> str:
    text = f"...{text[begin:]}" if begin else text
    return text if len(text) <= width else f"{text[: width - 3]}..."


def _shown(value: str | None) -> str:
    """Nothing in it moves a terminal's cursor; NULL is told from a text of that name."""
    if value is None:
        return "NULL"
    text = "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in value)
    return text if text and text != "NULL" else repr(text)


@contextmanager
def working(what: str) -> Iterator[None]:
    """A bar that moves while the databases work; on a terminal only."""
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield
        return
    from rich.console import Console  # noqa: PLC0415 - only here, and slow to import
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn  # noqa: PLC0415

    parts = (TextColumn("{task.description}", markup=False), BarColumn(), TimeElapsedColumn())
    with Progress(*parts, console=Console(stderr=True), transient=True) as progress:
        progress.add_task(what, total=None)
        yield


def numbers(result: Comparison) -> dict[str, Any]:
    """What programs are told of a comparison, without the rows."""
    return {
        "table": result.table,
        "equal": result.equal,
        "rows_a": result.first_count,
        "rows_b": result.second_count,
        "changed": result.changed,
        "only_a": result.only_first,
        "only_b": result.only_second,
        "unsettled": result.unsettled,
    }


def json_writer() -> Writer:
    """One object on one line for each table. It is written row by row, since there may be millions."""

    def write(result: Comparison, rows: Iterable[RowDifference]) -> None:
        sys.stdout.write(json_line(numbers(result) | {"differences": []}).removesuffix("]}"))
        for place, row in enumerate(rows):
            content = {"key": dict(zip(result.key, row.key, strict=True)), "a": row.first, "b": row.second}
            sys.stdout.write(f"{', ' if place else ''}{json.dumps(content)}")
        click.echo("]}")

    return write


def csv_writer() -> Writer:
    """One line for each value that differs, and for each value of a row that only one side has."""
    lines = csv.writer(sys.stdout)
    lines.writerow(("table", "key", "difference", "column", "a", "b"))

    def write(result: Comparison, rows: Iterable[RowDifference]) -> None:
        for row in rows:
            key = json.dumps(row.key[0] if len(row.key) == 1 else row.key, ensure_ascii=False).strip('"')
            first, second = row.first or {}, row.second or {}
            what = "only in A" if row.second is None else "only in B" if row.first is None else "changed"
            for column in row.columns or (first or second):
                lines.writerow((result.table, key, what, column, first.get(column), second.get(column)))

    return write


FORMATS: Final[dict[str, Callable[[], Writer]]] = {"json": json_writer, "csv": csv_writer}
