"""The ``antientropy`` command: equal tables in two databases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import click

from antientropy.cli.options import selection_options, throttle_option
from antientropy.cli.output import DIFFERENT, FORMATS, show_text, working
from antientropy.cli.repair import repair_tables
from antientropy.cli.watch import watch_tables
from antientropy.tables.api import compare_pair, open_pair, pair_of
from antientropy.tables.dialects.base import Database
from antientropy.tables.errors import TableRefusedError, TablesError
from peerkit.cli import FAILED, CommandGroup, examples, run_command

#: The exit status when some tables were not compared.
PARTLY: Final = 4
#: Differing rows that people are shown of each table.
ROWS_SHOWN: Final = 10

_EPILOG: Final = """\b
Databases:
  postgresql://user:password@host:5432/database
  mysql://user:password@host:3306/database    also for MariaDB
  sqlite:///relative.db   sqlite:////absolute.db
  A password can come from PGPASSWORD or ~/.pgpass.

\b
Exit status:
  0    all rows are equal
  1    failed: a database cannot be reached, a table cannot be compared, ...
  2    wrong usage
  3    rows differ
  4    some tables could not be compared; in the others, rows may differ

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
    epilog=examples(
        "antientropy compare sqlite:///a.db sqlite:///b.db --table orders",
        "antientropy repair sqlite:///a.db sqlite:///b.db --table orders --source A",
        "antientropy compare --help     # how to name a database",
    ),
)
@click.version_option(package_name="gossiper")
def antientropy() -> None:
    """Find and repair the rows that differ between two databases."""


@antientropy.command("compare", epilog=_EPILOG, short_help="Find the rows that differ.")
@click.option("--table", "tables", multiple=True, metavar="NAME", help="May be repeated.  [default: all of the schema]")
@click.option("--schema", metavar="NAME", help="Compare all tables of this schema.")
@selection_options
@throttle_option
@click.option(
    "--rows",
    "rows_max",
    type=click.IntRange(0),
    metavar="N",
    help=f"Show N rows.  [default: {ROWS_SHOWN}; json, csv: all]",
)
@click.option("--output", type=click.Choice(["text", *FORMATS]), default="text", show_default=True)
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
    """Find the rows in which tables differ between two databases, A and B. Both are only read.

    Reading rights are enough, and a hot standby will do. Each table is read once, and the parts of it that differ once
    more; about 70 bytes travel for each row that differs.
    """
    if tables and schema:
        raise click.UsageError(f"--schema compares all its tables; for one of them say --table {schema}.{tables[0]}")
    if rows_max is None and output == "text":
        rows_max = ROWS_SHOWN
    write = show_text if output == "text" else FORMATS[output]()
    refused, different = 0, False
    with open_pair((url_a, url_b)) as databases:
        chosen = list(tables) or _tables_of_both(databases, schema)
        for place, table in enumerate(chosen):
            for database in databases if place else ():
                database.refresh()  # or the tables before would stay locked
            try:
                with working(f"comparing {table}"):
                    pair = pair_of(databases, table, columns=columns, where=where)
                    result, rows = compare_pair(
                        pair, table, rows_max=rows_max, lag_seconds=lag_seconds, throttle=throttle
                    )
            except TableRefusedError as error:
                if len(chosen) == 1:
                    raise
                click.echo(f"antientropy: {error}", err=True)
                refused += 1
                continue
            write(result, rows)
            different = different or not result.equal
    if refused:
        return FAILED if refused == len(chosen) else PARTLY
    return DIFFERENT if different else 0


def _tables_of_both(databases: tuple[Database, Database], schema: str | None) -> list[str]:
    first, second = (database.tables(schema) for database in databases)
    names = sorted({*first, *second})
    if not names:
        raise TablesError(f"there are no tables in {f'the schema {schema} of ' if schema else ''}{databases[0].title}")
    return names


antientropy.add_command(repair_tables)
antientropy.add_command(watch_tables)


def main(args: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run_command(antientropy, "antientropy", args, errors=(TablesError,))
