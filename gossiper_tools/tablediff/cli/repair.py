"""Implements the ``tablediff repair`` command."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import IO, Any, Final, TextIO, cast

import click

from gossiper_tools.tablediff.cli.options import StrictCommand, check_table_options, selection_options, table_options
from gossiper_tools.tablediff.cli.output import choose_exit_status, report_table_error, show_progress
from gossiper_tools.tablediff.cli.process import redact_arguments
from gossiper_tools.tablediff.preview import SCRIPT_HEADER
from gossiper_tools.tablediff.sync import RepairRun, TableRepair, format_counts
from gossiper_tools.tablediff.values import escape_controls
from peerkit.cli import escape_lines, format_json_line, output_option

#: The number of SQL lines that a dry run prints, which is enough for the preamble and about ten rows.
_SQL_PREVIEW_LINES: Final = 15
#: The number of characters of each previewed line.
_SQL_PREVIEW_WIDTH: Final = 500
#: The permissions of a new script, which contains the values of rows.
_SQL_FILE_MODE: Final = 0o600
#: The number of bytes at the start of a file in which the header of a script is expected.
_SQL_HEADER_BYTES_MAX: Final = 8_192
#: The endings of the files that SQLite keeps next to a database. They are often missing or empty.
_SQLITE_FILE_SUFFIXES: Final = ("-journal", "-wal", "-shm")
_EPILOG: Final = """\b
Exit status:
  0    all rows are now equal
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ, because this was a dry run or some could not be repaired
  4    some tables could not be compared or repaired

\b
Examples:
  tablediff repair $A $B --table orders --source A           # shows the SQL
  tablediff repair $A $B --table orders --source A --apply   # applies it
  tablediff repair $A $B --source A --apply                  # all tables
"""


@click.command("repair", cls=StrictCommand, epilog=_EPILOG, short_help="Make tables equal.")
@table_options
@click.option(
    "--source",
    type=click.Choice(("A", "B"), case_sensitive=False),
    metavar="A|B",
    required=True,
    help="Treat this database as authoritative. Rows that exist only in the other one are deleted.",
)
@selection_options
@click.option("--apply", is_flag=True, help="Write the changes. The default is a dry run that previews the SQL.")
@click.option(
    "--sql",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the SQL of a dry run to this file, or to standard output if it is -.",
)
@output_option
def repair_tables(url_a: str, url_b: str, *, apply: bool, sql: Path | None, output: str, **options: Any) -> int:
    """Make tables equal to their copies in the --source database, which is never written.

    Tables are written in the order that their foreign keys require. A row is written only if it has not changed since
    it was compared, and it is read back and verified before it is committed.
    """  # noqa: DOC201, DOC501 - This docstring is the --help text.
    check_table_options(options["tables"], options["schema"], options["table_map"])
    if apply and sql is not None:
        raise click.UsageError("--sql cannot be combined with --apply, because it is only for dry runs.")
    if output == "json" and str(sql) == "-":
        raise click.UsageError("--sql - cannot be combined with --output json; write the SQL to a file.")
    _check_script_path(sql)
    # Buffer the SQL in a temporary file, so that a failure cannot leave a partial script that looks complete, and so
    # that the SQL does not interleave with the progress bar.
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as statements:
        run = RepairRun(apply=apply, sql=None if apply else cast("TextIO", statements), is_display_only=sql is None)
        try:
            with show_progress(lambda: run.status):
                results = run.execute((url_a, url_b), **options)
        except BaseException:
            _print_results(run.list_partial_results(), output, applied=True)
            raise
        _print_script(statements, sql, output)
    _print_results(results, output, applied=apply)
    failures = [result for result in results if result.error]
    for result in failures:
        report_table_error(result.table, result.error or "", "text")  # The JSON output already has the error.
    return choose_exit_status(len(results), len(failures), has_differences=any(result.remaining for result in results))


def _check_script_path(path: Path | None) -> None:
    """Raise ``click.UsageError`` if the script would replace anything but an earlier script, such as a database."""
    if path is None or str(path) == "-":
        return
    if os.path.realpath(path).lower().endswith(_SQLITE_FILE_SUFFIXES):
        raise click.UsageError(f"--sql cannot write {path}, because SQLite would take it for a part of a database")
    if path.is_file():
        with path.open("rb") as file:
            start = file.read(_SQL_HEADER_BYTES_MAX)
        if start and not SCRIPT_HEADER.match(start):
            raise click.UsageError(f"--sql would overwrite {path}, which is not the script of an earlier dry run")


def _print_script(statements: IO[str], path: Path | None, output: str) -> None:
    statements.seek(0)
    if str(path) == "-" and sys.stdout.isatty():
        sys.stdout.writelines(map(escape_lines, statements))  # Values are already escaped, but names cannot be.
    elif path is not None:
        _check_script_path(path)  # The file may have been created or filled during the comparison.
        if str(path) != "-" and not path.exists():
            path.touch(_SQL_FILE_MODE)
        with click.open_file(str(path), "w", encoding="utf-8") as sql_file:
            shutil.copyfileobj(statements, sql_file)
    elif output == "text":
        for line in islice(statements, _SQL_PREVIEW_LINES):
            click.echo(
                escape_controls(line[:_SQL_PREVIEW_WIDTH].rstrip("\n")) + "..." * (len(line) > _SQL_PREVIEW_WIDTH)
            )
        if hidden_count := sum(1 for _ in statements):
            lines = "line" if hidden_count == 1 else "lines"
            click.echo(f"... and {hidden_count:,} more {lines}; use --sql FILE to write all of them", err=True)


def _print_results(results: Sequence[TableRepair], output: str, *, applied: bool) -> None:
    for result in results:
        if output == "json":
            content = asdict(result)
            if result.error:  # A misplaced URL is taken for a table name.
                content |= {"table": redact_arguments(result.table), "error": redact_arguments(result.error)}
            click.echo(format_json_line(content | {"completed": result.completed}))
        elif not result.error or (
            applied and (result.inserted or result.updated or result.deleted or result.unconfirmed)
        ):
            click.echo(format_summary(result, applied=applied), err=not applied)  # In a dry run, stdout has the SQL.


def format_summary(result: TableRepair, *, applied: bool) -> str:
    """Return a summary of the changes, followed by the unrepaired rows grouped by reason, and by the notes."""
    changes, change_count = format_counts(result), result.inserted + result.updated + result.deleted
    remaining = result.remaining - (0 if applied else change_count)
    if remaining:
        changes += f", {remaining:,} {'row still differs' if remaining == 1 else 'rows still differ'}"
    if result.completed:
        outcome = f"equal now: {changes}" if change_count else "equal"
    else:
        outcome = f"{'not completed' if applied else 'nothing was changed; with --apply'}: {changes}"
    lines = [f"{result.table}: {outcome}"]
    keys_by_reason: dict[str, list[str]] = {}
    for row in result.unrepaired_rows:
        keys_by_reason.setdefault(row.reason, []).append(
            ", ".join(f"{name} {value}" for name, value in row.key.items())
        )
    lines.extend(f"  {'; '.join(rows)}: {reason}" for reason, rows in keys_by_reason.items())
    lines.extend(f"  note: {note}" for note in result.notes)
    return "\n".join(map(escape_controls, lines))
