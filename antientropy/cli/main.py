"""Defines the ``antientropy`` command group and its ``compare`` subcommand."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import click

from antientropy.cli.options import selection_options, throttle_option
from antientropy.cli.output import EXIT_DIFFERENT, WRITER_FACTORIES, show_progress, write_text
from antientropy.cli.process import run
from antientropy.cli.repair import repair_tables
from antientropy.cli.watch import watch_tables
from antientropy.tables.api import compare_pair, create_table_pair, open_databases
from antientropy.tables.dialects.base import Database
from antientropy.tables.errors import TableRejectedError, TablesError
from peerkit.cli import EXIT_FAILURE, CommandGroup, format_examples

#: The exit status when some, but not all, of the tables could not be compared.
EXIT_PARTIAL: Final = 4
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

\b
Examples:
  A=postgresql://reader@db1/shop B=postgresql://reader@db2/shop
  antientropy compare $A $B --table orders
  antientropy compare $A $B --table orders --where "updated_at > '2026-01-01'"
  antientropy compare $A $B                                 # all tables
  antientropy compare $A sqlite:///cache.db --table orders --columns name
  antientropy compare $A $B --output json | jq .changed
"""


@click.group(
    cls=CommandGroup,
    epilog=format_examples(
        "antientropy compare sqlite:///a.db sqlite:///b.db --table orders",
        "antientropy repair sqlite:///a.db sqlite:///b.db --table orders --source A",
        "antientropy compare --help     # shows the database URL formats",
    ),
)
@click.version_option(package_name="gossiper")
def antientropy() -> None:
    """Find and repair the rows that differ between two databases."""


@antientropy.command("compare", epilog=_EPILOG, short_help="Find the rows that differ.")
@click.option(
    "--table",
    "tables",
    multiple=True,
    metavar="NAME",
    help="Table to compare. Can be repeated.  [default: all tables in the schema]",
)
@click.option("--schema", metavar="NAME", help="Compare all tables in this schema.")
@selection_options
@throttle_option
@click.option(
    "--rows",
    "rows_max",
    type=click.IntRange(0),
    metavar="N",
    help=f"Show at most N differing rows per table.  [default: {DEFAULT_ROWS_SHOWN} for text, all for json and csv]",
)
@click.option(
    "--output", type=click.Choice(["text", *WRITER_FACTORIES]), default="text", show_default=True, help="Output format."
)
def compare_tables(
    url_a: str,
    url_b: str,
    *,
    tables: tuple[str, ...],
    schema: str | None,
    columns: Sequence[str],
    where: str | None,
    lag_seconds: float,
    throttle: float,
    rows_max: int | None,
    output: str,
) -> int:
    """Find the rows that differ between two databases, A and B, without modifying either.

    Only read privileges are required, and a hot standby works too. Each table is scanned once, and the segments that
    differ are read a second time. About 70 bytes are transferred per differing row.
    """  # noqa: DOC201, DOC501 - This docstring is the --help text.
    if tables and schema:
        raise click.UsageError(
            f"--schema cannot be combined with --table; to compare one table, use --table {schema}.{tables[0]}"
        )
    if rows_max is None and output == "text":
        rows_max = DEFAULT_ROWS_SHOWN
    write = write_text if output == "text" else WRITER_FACTORIES[output]()
    rejected_count, has_differences = 0, False
    with open_databases((url_a, url_b)) as databases:
        table_names = list(tables) or _list_all_tables(databases, schema)
        for index, table in enumerate(table_names):
            for database in databases if index else ():
                database.refresh()  # Release the locks on the previous table.
            try:
                with show_progress(f"comparing {table}"):
                    pair = create_table_pair(databases, table, columns=columns, where=where)
                    result, rows = compare_pair(
                        pair, table, rows_max=rows_max, lag_seconds=lag_seconds, throttle=throttle
                    )
            except TableRejectedError as error:
                if len(table_names) == 1:
                    raise
                click.echo(f"antientropy: {error}", err=True)
                rejected_count += 1
                continue
            write(result, rows)
            has_differences = has_differences or not result.equal
    if rejected_count:
        return EXIT_FAILURE if rejected_count == len(table_names) else EXIT_PARTIAL
    return EXIT_DIFFERENT if has_differences else 0


def _list_all_tables(databases: tuple[Database, Database], schema: str | None) -> list[str]:
    first, second = (database.list_tables(schema) for database in databases)
    names = sorted({*first, *second})
    if not names:
        raise TablesError(f"no tables found in {f'schema {schema} of ' if schema else ''}{databases[0].display_name}")
    return names


antientropy.add_command(repair_tables)
antientropy.add_command(watch_tables)


def main(args: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run(antientropy, args)
