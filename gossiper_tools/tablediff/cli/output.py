"""Formats the result of a comparison as human-readable text, JSON or CSV."""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final

import click

from gossiper_tools.tablediff.api import Comparison, RowDifference
from gossiper_tools.tablediff.checks import Progress
from gossiper_tools.tablediff.cli.process import redact_arguments
from gossiper_tools.tablediff.errors import Outcome
from peerkit.cli import EXIT_FAILURE, format_json_line
from peerkit.logs import escape_unprintable

#: The exit status when rows differ.
EXIT_DIFFERENT: Final = 3
#: The exit status when some, but not all, of the tables could not be compared or repaired.
EXIT_PARTIAL: Final = 4
#: The exit status when no row is known to differ, but a table is undecided.
EXIT_UNDECIDED: Final = 5
#: The maximum width of a key or column name in the text output. JSON and CSV output is never truncated.
_NAME_LENGTH_MAX: Final = 30
#: The minimum width of a value in the text output, however narrow the terminal is.
_VALUE_LENGTH_MIN: Final = 12
#: The number of characters shown before the first mismatch when two long values are truncated.
_COMMON_PREFIX_LENGTH: Final = 8
_BAR_WIDTH: Final = 40
CSV_HEADER: Final = "table,key,difference,column,a,b\r\n"


def choose_exit_status(outcomes: Sequence[str]) -> int:
    """Return the exit status of a command whose tables have these outcomes."""
    if Outcome.SKIPPED in outcomes:
        return EXIT_FAILURE if set(outcomes) == {Outcome.SKIPPED} else EXIT_PARTIAL
    if Outcome.DIFFERENT in outcomes:
        return EXIT_DIFFERENT
    return EXIT_UNDECIDED if Outcome.UNDECIDED in outcomes else 0


def report_outcomes(outcomes: Sequence[str]) -> int:
    """Print the closing summary of several tables on standard error, and return the exit status."""
    if len(outcomes) > 1:
        counts = ", ".join(f"{outcomes.count(outcome):,} {outcome}" for outcome in Outcome)
        click.echo(f"{len(outcomes):,} tables: {counts}", err=True)
    return choose_exit_status(outcomes)


def report_table_error(table: str, error: str, output: str) -> None:
    """Report on standard error, and also in the JSON output, that a table could not be processed."""
    table, error = redact_arguments(table), redact_arguments(error)  # A misplaced URL is taken for a table name.
    if output == "json":
        click.echo(format_json_line({"table": table, "equal": False, "outcome": Outcome.SKIPPED, "error": error}))
    click.echo(escape_unprintable(f"tablediff: {table}: {error}"), err=True)


def format_summary(result: Comparison) -> str:
    """Return a one-line summary of a comparison."""
    if result.equal:
        return f"{result.table}: {_format_row_count(result.first_count)}, equal"
    counts = (
        (result.changed, "changed"),
        (result.only_first, "only in A"),
        (result.only_second, "only in B"),
        (result.unsettled, "still changing"),
    )
    differences = ", ".join(f"{count:,} {label}" for count, label in counts if count)
    if result.outcome == Outcome.UNDECIDED:
        differences = f"undecided, {differences}" if differences else "undecided"
    return f"{result.table}: {_format_row_count(result.first_count)} in A, {result.second_count:,} in B; {differences}"


def _format_row_count(count: int) -> str:
    return "1 row" if count == 1 else f"{count:,} rows"


def write_text(result: Comparison, rows: Iterable[RowDifference]) -> None:
    """Print the summary line, followed by a table that shows the differing values side by side."""
    click.echo(escape_unprintable(format_summary(result)))
    for note in result.notes:
        click.echo(escape_unprintable(f"  note: {note}"))
    result = replace(result, rows=tuple(rows))
    if result.rows:
        click.echo()
        for line in _format_table(result):
            click.echo(line.rstrip())
    if hidden_count := result.changed + result.only_first + result.only_second - len(result.rows):
        click.echo(f"  and {hidden_count:,} more; --rows {hidden_count + len(result.rows)} shows all")


def _format_table(result: Comparison) -> Iterator[str]:
    """Yield the lines of the table of differences, fitted to the terminal width and with the values in color."""
    lines = [
        (escape_unprintable(", ".join(result.key)) or "row", "column", "A", "B"),
        *(line for row in result.rows for line in _format_row(row)),
    ]
    key_width, name_width = (min(_NAME_LENGTH_MAX, max(len(line[column]) for line in lines)) for column in (0, 1))
    width = max(_VALUE_LENGTH_MIN, (shutil.get_terminal_size().columns - key_width - name_width - 8) // 2)
    values = [_fit_values(first, second, width) for *_, first, second in lines]
    width = max(len(first) for first, _ in values)
    for line_number, ((key, name, *_), (first, second)) in enumerate(zip(lines, values, strict=True)):
        value_columns = f"{first:{width}}  {second}"
        if line_number and first:
            padding = value_columns[len(first) : width + 2]
            value_columns = f"{click.style(first, fg='red')}{padding}{click.style(second, fg='green')}"
        key_text, name_text = _truncate(key, 0, key_width), _truncate(name, 0, name_width)
        yield f"  {key_text:{key_width}}  {name_text:{name_width}}  {value_columns}"


def _format_row(row: RowDifference) -> Iterator[tuple[str, str, str, str]]:
    """Yield ``(key, column name, value in A, value in B)`` for each differing column of ``row``.

    Only the first tuple includes the key. A row that exists in only one table yields a single tuple without values.
    """
    key = ", ".join(map(_format_value, row.key or (row.first or row.second or {}).values()))
    if row.first is None or row.second is None:
        yield key, "only in B" if row.first is None else "only in A", "", ""
        return
    for name in row.columns:
        yield key, _format_value(name), _format_value(row.first[name]), _format_value(row.second[name])
        key = ""


def _fit_values(first: str, second: str, width: int) -> tuple[str, str]:
    """Truncate two values to ``width`` characters, keeping the part where they start to differ."""
    start = 0
    if max(len(first), len(second)) > width:
        mismatch_index = next(
            (
                index
                for index, (first_char, second_char) in enumerate(zip(first, second, strict=False))
                if first_char != second_char
            ),
            0,
        )
        start = max(0, mismatch_index - _COMMON_PREFIX_LENGTH)
    return _truncate(first, start, width), _truncate(second, start, width)


def _truncate(text: str, start: int, width: int) -> str:
    text = f"...{text[start:]}" if start else text
    return text if len(text) <= width else f"{text[: width - 3]}..."


def _format_value(value: str | None) -> str:
    """Format a value for display. Control characters are escaped, and text that could be misread is quoted."""
    if value is None:
        return "NULL"
    text = escape_unprintable(value)
    # Text that is already in quotes is quoted too, or it would look like the same text without them.
    is_ambiguous = text in {"", "NULL"} or text != text.strip() or text[0] == text[-1] == "'"
    return f"'{text}'" if is_ambiguous else text


@contextmanager
def show_progress(progress: Progress) -> Iterator[None]:
    """Show a progress bar during the block, which must print nothing, if standard error is a terminal."""
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield
        return
    from rich.console import Console  # noqa: PLC0415 - rich is slow to import and only needed here.
    from rich.live import Live  # noqa: PLC0415
    from rich.progress_bar import ProgressBar  # noqa: PLC0415
    from rich.table import Table  # noqa: PLC0415

    def render() -> Table:
        line = Table.grid(padding=(0, 1))
        count = f"{progress.completed:,}/{progress.total:,}" if progress.total else ""
        line.add_row(progress.step, ProgressBar(progress.total or None, progress.completed, _BAR_WIDTH), count)
        return line

    with Live(console=Console(stderr=True), get_renderable=render, transient=True, redirect_stdout=False) as live:
        live.refresh()
        yield


def summarize_as_dict(result: Comparison) -> dict[str, Any]:
    """Return the counts of a comparison, without its rows, as a JSON-serializable dict."""
    return {
        "table": result.table,
        "equal": result.equal,
        "outcome": result.outcome,
        "rows_a": result.first_count,
        "rows_b": result.second_count,
        "changed": result.changed,
        "only_a": result.only_first,
        "only_b": result.only_second,
        "unsettled": result.unsettled,
        "notes": result.notes,
    }


def write_json(result: Comparison, rows: Iterable[RowDifference]) -> None:
    """Print one JSON line for a table. The rows are streamed, because there may be millions."""
    sys.stdout.write(format_json_line(summarize_as_dict(result) | {"differences": []}).removesuffix("]}"))
    try:
        for index, row in enumerate(rows):
            content = {"key": dict(zip(result.key, row.key, strict=True)), "a": row.first, "b": row.second}
            sys.stdout.write(f"{', ' if index else ''}{json.dumps(content)}")
    finally:  # An error is reported on a line of its own.
        click.echo("]}")


def write_csv(result: Comparison, rows: Iterable[RowDifference]) -> None:
    """Print one line per differing value, or per column of a row that exists in only one table.

    Control characters are escaped on a terminal, and are exact in a file or a pipe.
    """
    for note in result.notes:
        click.echo(escape_unprintable(f"{result.table}: note: {note}"), err=True)
    for row in rows:
        values = row.key or tuple((row.first or row.second or {}).values())
        key = values[0] if len(values) == 1 else json.dumps(values, ensure_ascii=False)
        first, second = row.first or {}, row.second or {}
        difference_type = "only in A" if row.second is None else "only in B" if row.first is None else "changed"
        for column in row.columns or (first or second):
            _write_csv_line((result.table, key, difference_type, column, first.get(column), second.get(column)))


def _write_csv_line(cells: Sequence[str | None]) -> None:
    """Print NULL as nothing and the empty string in quotes, as PostgreSQL does. Python 3.11's ``csv`` cannot."""
    is_terminal, texts = sys.stdout.isatty(), []
    for cell in cells:
        text = escape_unprintable(cell or "") if is_terminal else cell or ""
        if cell == "" or any(char in text for char in '",\r\n'):
            text = '"' + text.replace('"', '""') + '"'
        texts.append(text)
    sys.stdout.write(",".join(texts) + "\r\n")


WRITER_BY_FORMAT: Final = {"text": write_text, "json": write_json, "csv": write_csv}
