"""``antientropy repair``."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import Any, Final, Literal, TextIO, cast

import click

from antientropy.cli.options import selection_options
from antientropy.cli.output import DIFFERENT, working
from antientropy.tables.sync import TableRepair, repair
from peerkit.cli import json_line, output_option

#: Of SQL: what comes first, and the statements for ten rows.
_LINES_SHOWN: Final = 15
_EPILOG: Final = """\b
Exit status:
  0    all rows are equal now
  1    failed: a database cannot be reached, no safe way to write into it, ...
  2    wrong usage
  3    rows differ: nothing was to be written, or some could not be

\b
Examples:
  antientropy repair $A $B --table orders --source A           # shows the SQL
  antientropy repair $A $B --table orders --source A --apply   # writes it
  antientropy repair $A $B --table orders --newest updated_at --apply
"""


@click.command("repair", epilog=_EPILOG)
@click.option("--table", required=True, metavar="NAME", help="The table.")
@click.option(
    "--source",
    type=click.Choice(("A", "B"), case_sensitive=False),
    metavar="A|B",
    help="This database is right. Rows that only the other one has are deleted there.",
)
@click.option("--newest", metavar="COLUMN", help="The row with the later time in this column is right.")
@click.option("--deleted", metavar="COLUMN", help="With --newest: the column that marks deleted rows.")
@selection_options
@click.option("--apply", is_flag=True, help="Write. Without it nothing is changed, and the first SQL is shown.")
@click.option(
    "--sql", type=click.Path(dir_okay=False, path_type=Path), help="Write all SQL into this file; - is standard output."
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
    """Make a table equal in two databases.

    Say who is right: --source or --newest. Each row is written only if it still is what was compared.
    """
    if (source is None) == (newest is None):
        raise click.UsageError("Say who is right: either --source A, --source B or --newest COLUMN.")
    if options["deleted"] is not None and newest is None:
        raise click.UsageError("--deleted goes with --newest; --source deletes the rows that only the other side has.")
    if apply and sql is not None:
        raise click.UsageError("--sql shows what --apply does; give one of them.")
    # First into a temporary file: nobody takes half of the SQL for all of it, and the bar has the terminal for itself.
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as statements:
        with working(f"{'repairing' if apply else 'comparing'} {options['table']}"):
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
            with click.open_file(str(sql), "w") as shown:
                shutil.copyfileobj(statements, shown)
        elif output == "text":
            click.echo("".join(islice(statements, _LINES_SHOWN)), nl=False)
            if hidden := sum(1 for _ in statements):
                click.echo(f"... and {hidden:,} more lines; --sql FILE writes all", err=True)
    if output == "json":
        click.echo(json_line(asdict(result)))
    else:
        click.echo(summary(result, applied=apply), err=not apply)  # the SQL may go into a pipe
    return DIFFERENT if result.left else 0


def summary(result: TableRepair, *, applied: bool) -> str:
    """What was done, and each row that could not be repaired."""
    changes = f"{result.inserted:,} inserted, {result.updated:,} updated, {result.deleted:,} deleted"
    left = result.left - (0 if applied else result.inserted + result.updated + result.deleted)
    if left:
        changes += f", {left:,} {'row still differs' if left == 1 else 'rows still differ'}"
    if result.left:
        first = f"{'not completed' if applied else 'nothing was changed; with --apply'}: {changes}"
    else:
        is_changed = applied and (result.inserted or result.updated or result.deleted)
        first = f"equal now: {changes}" if is_changed else "equal"
    lines = [f"{result.table}: {first}"]
    keys: dict[str, list[str]] = {}
    for row in result.rows_left:
        keys.setdefault(row.reason, []).append(", ".join(f"{name} {value}" for name, value in row.key.items()))
    lines.extend(f"  {'; '.join(rows)}: {reason}" for reason, rows in keys.items())
    return "\n".join(lines)
