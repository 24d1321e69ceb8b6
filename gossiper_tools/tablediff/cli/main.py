"""Defines the ``tablediff`` command group and its ``compare`` subcommand."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Any, Final

import click

from gossiper_tools.tablediff.api import fetch_row_differences, summarize_check
from gossiper_tools.tablediff.checks import Progress, plan_checks, run_checks
from gossiper_tools.tablediff.cli.options import (
    StrictCommand,
    check_table_options,
    selection_options,
    table_options,
    throttle_option,
    timeout_option,
)
from gossiper_tools.tablediff.cli.output import (
    CSV_HEADER,
    WRITER_BY_FORMAT,
    report_outcomes,
    report_table_error,
    show_progress,
)
from gossiper_tools.tablediff.cli.process import run
from gossiper_tools.tablediff.cli.repair import repair_tables, undo_repair
from gossiper_tools.tablediff.cli.watch import watch_tables
from gossiper_tools.tablediff.connections import ConnectionPool
from gossiper_tools.tablediff.errors import ConnectionLostError, Outcome, TablesError
from peerkit.cli import CommandGroup, format_examples

#: The number of differing rows per table that the text output shows by default.
DEFAULT_ROWS_SHOWN: Final = 10

_EPILOG: Final = """\b
Database URLs:
  postgresql://user:password@host:5432/database
  mysql://user:password@host:3306/database    also for MariaDB
  sqlite:///relative.db   sqlite:////absolute.db
  PostgreSQL passwords can also come from PGPASSWORD or ~/.pgpass.

\b
Exit status:
  0    all rows are equal
  1    failure, such as an unreachable database or an unsupported table
  2    invalid usage
  3    rows differ
  4    some tables could not be compared, and rows may differ in the others
  5    undecided: some rows kept changing, or --where selects no row

\b
Examples:
  A=postgresql://reader@db1/shop B=postgresql://reader@db2/shop
  tablediff compare $A $B --table orders
  tablediff compare $A $B --table orders --where "updated_at > '2026-01-01'"
  tablediff compare $A $B                                 # all tables
  tablediff compare $A $B --schema shop --schema billing --jobs 4
  tablediff compare $A sqlite:///cache.db --table orders --columns name
  tablediff compare $A $B --table Client=customers --map-column Tel=phone
  tablediff compare $A $B --table sales_view --key day,shop
  tablediff compare $A $B --output json | jq .changed
"""


@click.group(
    cls=CommandGroup,
    epilog=format_examples(
        "tablediff compare sqlite:///a.db sqlite:///b.db --table orders",
        "tablediff repair sqlite:///a.db sqlite:///b.db --table orders --source A",
        "tablediff compare --help     # shows the database URL formats",
    ),
)
@click.version_option(package_name="gossiper")
def tablediff() -> None:
    """Find and repair the rows that differ between two databases."""


@tablediff.command("compare", cls=StrictCommand, epilog=_EPILOG, short_help="Find the rows that differ.")
@table_options
@selection_options
@throttle_option
@timeout_option("1h")
@click.option(
    "--rows",
    "rows_max",
    type=click.IntRange(0),
    metavar="N",
    help=f"Show at most N differing rows per table.  [default: {DEFAULT_ROWS_SHOWN} for text, all for json and csv]",
)
@click.option(
    "--output", type=click.Choice(list(WRITER_BY_FORMAT)), default="text", show_default=True, help="Output format."
)
def compare_tables(
    url_a: str,
    url_b: str,
    *,
    allow: Sequence[str],
    lag_seconds: float,
    jobs: int,
    timeout_seconds: float,
    rows_max: int | None,
    output: str,
    **options: Any,
) -> int:
    """Find the rows that differ between two databases, A and B, without modifying either.

    Only read privileges are required, and a hot standby works too. Each table is scanned once, and the segments that
    differ are read a second time. About 70 bytes are transferred per differing row.
    """  # noqa: DOC201, DOC501 - This docstring is the --help text.
    check_table_options(options["tables"], options["schemas"], options["table_map"])
    if rows_max is None and output == "text":
        rows_max = DEFAULT_ROWS_SHOWN
    if output == "csv":
        click.echo(CSV_HEADER, nl=False)
    progress, outcomes = Progress(), []
    with ConnectionPool((url_a, url_b), allow=allow, jobs=jobs, timeout_seconds=timeout_seconds) as pool:
        checks = plan_checks(pool, **options)
        finished_checks = run_checks(pool, checks, lag_seconds, progress)
        for _ in checks:
            with show_progress(progress):
                check = next(finished_checks)
            try:
                with closing(fetch_row_differences(pool, check, rows_max)) as rows:
                    WRITER_BY_FORMAT[output](summarize_check(check), rows)
                outcomes.append(check.outcome)
            except ConnectionLostError:
                raise
            except TablesError as error:
                report_table_error(check.request.label, str(error), output)
                outcomes.append(Outcome.SKIPPED)
    return report_outcomes(outcomes)


tablediff.add_command(repair_tables)
tablediff.add_command(undo_repair)
tablediff.add_command(watch_tables)


def main(args: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run(tablediff, args)
