"""Implements the ``antientropy repair`` command."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import Any, Final, Literal, TextIO, cast

import click

from antientropy.cli.options import selection_options
from antientropy.cli.output import EXIT_DIFFERENT, show_progress
from antientropy.tables.sync import TableRepair, repair
from peerkit.cli import format_json_line, output_option

#: The number of SQL lines that a dry run prints, which is enough for the preamble and about ten rows.
_SQL_PREVIEW_LINES: Final = 15
#: The JSON keys that differ from the corresponding attribute names of :class:`TableRepair`.
_JSON_KEY_BY_FIELD: Final = {"remaining": "left", "unrepaired_rows": "rows_left"}
_EPILOG: Final = """\b
Exit status:
  0    all rows are now equal
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ, because this was a dry run or some could not be repaired

\b
Examples:
  antientropy repair $A $B --table orders --source A           # shows the SQL
  antientropy repair $A $B --table orders --source A --apply   # applies it
  antientropy repair $A $B --table orders --newest updated_at --apply
"""


@click.command("repair", epilog=_EPILOG)
@click.option("--table", required=True, metavar="NAME", help="Table to repair.")
@click.option(
    "--source",
    type=click.Choice(("A", "B"), case_sensitive=False),
    metavar="A|B",
    help="Treat this database as authoritative. Rows that exist only in the other one are deleted.",
)
@click.option("--newest", metavar="COLUMN", help="Keep the row with the later timestamp in this column.")
@click.option("--deleted", metavar="COLUMN", help="Column that marks deleted rows. Requires --newest.")
@selection_options
@click.option("--apply", is_flag=True, help="Write the changes. The default is a dry run that previews the SQL.")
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
    source: Literal["A", "B"] | None,
    newest: str | None,
    apply: bool,
    sql: Path | None,
    output: str,
    **options: Any,
) -> int:
    """Synchronize a table between two databases.

    Use --source or --newest to choose how conflicts are resolved. A row is written only if it has not changed since it
    was compared.
    """  # noqa: DOC201, DOC501 - This docstring is the --help text.
    if (source is None) == (newest is None):
        raise click.UsageError("Specify exactly one of --source A, --source B and --newest COLUMN.")
    if options["deleted"] is not None and newest is None:
        raise click.UsageError("--deleted requires --newest; --source deletes every row that the source does not have.")
    if apply and sql is not None:
        raise click.UsageError("--sql cannot be combined with --apply, because it is only for dry runs.")
    # Buffer the SQL in a temporary file, so that a failure cannot leave a partial script that looks complete, and so
    # that the SQL does not interleave with the progress bar.
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as statements:
        with show_progress(f"{'repairing' if apply else 'comparing'} {options['table']}"):
            result = repair(
                url_a,
                url_b,
                source=source,
                newest=newest,
                apply=apply,
                sql=cast("TextIO", statements),
                **options,
            )
        statements.seek(0)
        if sql is not None:
            with click.open_file(str(sql), "w") as sql_file:
                shutil.copyfileobj(statements, sql_file)
        elif output == "text":
            click.echo("".join(islice(statements, _SQL_PREVIEW_LINES)), nl=False)
            if hidden_count := sum(1 for _ in statements):
                click.echo(f"... and {hidden_count:,} more lines; use --sql FILE to write all of them", err=True)
    if output == "json":
        content = {_JSON_KEY_BY_FIELD.get(name, name): value for name, value in asdict(result).items()}
        click.echo(format_json_line(content))
    else:
        click.echo(format_summary(result, applied=apply), err=not apply)  # In a dry run, stdout carries the SQL.
    return EXIT_DIFFERENT if result.remaining else 0


def format_summary(result: TableRepair, *, applied: bool) -> str:
    """Return a summary of the changes, followed by the unrepaired rows grouped by reason."""
    changes = f"{result.inserted:,} inserted, {result.updated:,} updated, {result.deleted:,} deleted"
    remaining = result.remaining - (0 if applied else result.inserted + result.updated + result.deleted)
    if remaining:
        changes += f", {remaining:,} {'row still differs' if remaining == 1 else 'rows still differ'}"
    if result.remaining:
        outcome = f"{'not completed' if applied else 'nothing was changed; with --apply'}: {changes}"
    else:
        is_changed = applied and (result.inserted or result.updated or result.deleted)
        outcome = f"equal now: {changes}" if is_changed else "equal"
    lines = [f"{result.table}: {outcome}"]
    keys_by_reason: dict[str, list[str]] = {}
    for row in result.unrepaired_rows:
        keys_by_reason.setdefault(row.reason, []).append(
            ", ".join(f"{name} {value}" for name, value in row.key.items())
        )
    lines.extend(f"  {'; '.join(rows)}: {reason}" for reason, rows in keys_by_reason.items())
    return "\n".join(lines)
