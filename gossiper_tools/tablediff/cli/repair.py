"""Implements the ``tablediff repair`` and ``tablediff undo`` commands."""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import IO, Any, Final, TextIO, cast

import click

from gossiper_tools.tablediff.cli.options import (
    StrictCommand,
    allow_option,
    check_table_options,
    reject_nan,
    selection_options,
    table_options,
    timeout_option,
)
from gossiper_tools.tablediff.cli.output import report_outcomes, report_table_error, show_progress
from gossiper_tools.tablediff.cli.process import redact_arguments
from gossiper_tools.tablediff.errors import Outcome
from gossiper_tools.tablediff.preview import SCRIPT_HEADER
from gossiper_tools.tablediff.restoration import UndoRun
from gossiper_tools.tablediff.runs import Run, TableRepair, format_counts
from gossiper_tools.tablediff.sync import DEFAULT_DELETE_PERCENT_MAX, DEFAULT_DELETE_ROWS_MAX, RepairRun
from gossiper_tools.tablediff.urls import strip_password
from gossiper_tools.tablediff.values import format_key
from peerkit.cli import escape_lines, format_json_line, output_option
from peerkit.logs import escape_unprintable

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
  5    undecided: some rows kept changing, or --where selects no row

\b
Examples:
  tablediff repair $A $B --table orders --source A           # shows the SQL
  tablediff repair $A $B --table orders --source A --apply   # applies it
  tablediff repair $A $B --source A --apply                  # all tables
  tablediff repair $A $B --source A --apply --no-delete --undo-file shop.undo
"""
_UNDO_EPILOG: Final = """\b
Exit status:
  0    every change of the repair has been reverted
  1    failure, such as a file that belongs to another database
  2    invalid usage
  3    some rows were not restored, such as those that have changed since
  4    some tables could not be restored

\b
Examples:
  tablediff repair $A $B --source A --apply --undo-file shop.undo
  tablediff undo $B shop.undo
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
@click.option("--no-delete", is_flag=True, help="Keep the rows that the source lacks, and report them.")
@click.option(
    "--max-delete",
    "delete_percent_max",
    type=click.FloatRange(0, 100),
    callback=reject_nan,
    metavar="PERCENT",
    help="Write nothing if more of a table would be deleted."
    f"  [default: {DEFAULT_DELETE_PERCENT_MAX}, or {DEFAULT_DELETE_ROWS_MAX} rows if that is more]",
)
@click.option(
    "--undo-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Save the previous rows in this new file.  [default: tablediff-TIME.undo]",
)
@timeout_option("1h")
@click.option(
    "--sql",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the SQL of a dry run to this file, or to standard output if it is -.",
)
@output_option
def repair_tables(
    url_a: str,
    url_b: str,
    *,
    apply: bool,
    no_delete: bool,
    undo_file: Path | None,
    sql: Path | None,
    output: str,
    **options: Any,
) -> int:
    """Make tables equal to their copies in the --source database, which is never written.

    Tables are written in the order that their foreign keys require. A row is written only if it has not changed since
    it was compared, and it is read back and verified before it is committed. Its previous state is saved in a file,
    from which `tablediff undo` restores it.
    """  # noqa: DOC201, DOC501 - This docstring is the --help text.
    check_table_options(options["tables"], options["schemas"], options["table_map"])
    if apply and sql is not None:
        raise click.UsageError("--sql cannot be combined with --apply, because it is only for dry runs.")
    if output == "json" and str(sql) == "-":
        raise click.UsageError("--sql - cannot be combined with --output json; write the SQL to a file.")
    _check_script_path(sql)
    undo_file = undo_file or Path(f"tablediff-{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}.undo")
    _check_suffix("--undo-file", undo_file)
    # Buffer the SQL in a temporary file, so that a failure cannot leave a partial script that looks complete, and so
    # that the SQL does not interleave with the progress bar.
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as statements:
        script = None if apply else cast("TextIO", statements)
        run = RepairRun(apply=apply, sql=script, undo_file=undo_file, is_display_only=sql is None)
        try:
            with _follow_run(run, output):
                results = run.execute((url_a, url_b), delete=not no_delete, **options)
            _print_script(statements, sql, output)
            return _report_results(results, output, applied=apply)
        finally:
            if run.undo_file is not None and run.undo_file.has_rows:
                name, url = ("URL_B", url_b) if options["source"] == "A" else ("URL_A", url_a)
                # Without its password, a URL also loses the parameters that verify the server.
                command = shlex.join(["tablediff", "undo", url if url == strip_password(url) else name, str(undo_file)])
                click.echo(escape_unprintable(f"to revert this repair: {command}"), err=True)


@click.command("undo", cls=StrictCommand, epilog=_UNDO_EPILOG, short_help="Revert a repair.")
@click.argument("url")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@allow_option
@output_option
def undo_repair(url: str, file: Path, *, allow: Sequence[str], output: str) -> int:
    """Restore the rows that a repair has written to the database at URL, from its undo FILE.

    This also works after an interrupted repair, and can be repeated. A row that has changed since the repair is
    reported, and left as it is.
    """  # noqa: DOC201 - This docstring is the --help text.
    run = UndoRun()
    with _follow_run(run, output):
        results = run.execute(url, file, allow)
    return _report_results(results, output, applied=True, goal="restored")


@contextmanager
def _follow_run(run: Run[Any], output: str) -> Iterator[None]:
    """Show the progress of ``run`` during the block, and what it has written if the block fails."""
    try:
        with show_progress(run.progress):
            yield
    except BaseException:
        _print_results(run.list_partial_results(), output, applied=True)
        raise


def _report_results(results: Sequence[TableRepair], output: str, *, applied: bool, goal: str = "equal") -> int:
    _print_results(results, output, applied=applied, goal=goal)
    for result in results:
        if result.error:
            report_table_error(result.table, result.error, "text")  # The JSON output already has the error.
    return report_outcomes([result.outcome for result in results])


def _check_suffix(option: str, path: Path) -> None:
    if os.path.realpath(path).lower().endswith(_SQLITE_FILE_SUFFIXES):
        raise click.UsageError(f"{option} cannot write {path}, because SQLite would take it for a part of a database")


def _check_script_path(path: Path | None) -> None:
    """Raise ``click.UsageError`` if the script would replace anything but an earlier script, such as a database."""
    if path is None or str(path) == "-":
        return
    _check_suffix("--sql", path)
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
            text = escape_unprintable(line[:_SQL_PREVIEW_WIDTH].rstrip("\n"))
            click.echo(f"{text}..." if len(line) > _SQL_PREVIEW_WIDTH else text)
        if hidden_count := sum(1 for _ in statements):
            lines = "line" if hidden_count == 1 else "lines"
            click.echo(f"... and {hidden_count:,} more {lines}; use --sql FILE to write all of them", err=True)


def _print_results(results: Sequence[TableRepair], output: str, *, applied: bool, goal: str = "equal") -> None:
    for result in results:
        has_written = applied and any((result.inserted, result.updated, result.deleted, result.unconfirmed))
        if output == "json":
            content = asdict(result)
            if result.error:  # A misplaced URL is taken for a table name.
                content |= {"table": redact_arguments(result.table), "error": redact_arguments(result.error)}
            click.echo(format_json_line(content | {"completed": result.completed}))
        elif has_written or not result.error:
            # In a dry run, standard output has the SQL.
            click.echo(format_summary(result, applied=applied, goal=goal), err=not applied)


def format_summary(result: TableRepair, *, applied: bool, goal: str = "equal") -> str:
    """Return a summary of the changes, followed by the unrepaired rows grouped by reason, and by the notes."""
    changes, change_count = format_counts(result), result.inserted + result.updated + result.deleted
    remaining = result.remaining - (0 if applied else change_count)
    if remaining:
        changes += f", {remaining:,} {'row still differs' if remaining == 1 else 'rows still differ'}"
    if result.completed:
        outcome = f"{goal} now: {changes}" if change_count else goal
    elif result.outcome == Outcome.UNDECIDED:
        outcome = f"undecided: {format_counts(result)}"
    else:
        outcome = f"{'not completed' if applied else 'nothing was changed; with --apply'}: {changes}"
    lines = [f"{result.table}: {outcome}"]
    keys_by_reason: dict[str, list[str]] = {}
    for row in result.unrepaired_rows:
        keys_by_reason.setdefault(row.reason, []).append(format_key(row.key))
    lines.extend(f"  {'; '.join(rows)}: {reason}" for reason, rows in keys_by_reason.items())
    lines.extend(f"  note: {note}" for note in result.notes)
    return "\n".join(map(escape_unprintable, lines))
