"""Measure how long ``tablediff compare`` takes for a database of many small, equal tables.

Usage: ``python -m benchmarks.many_tables [--tables N] [--runs N] [--baseline DIRECTORY]``

Starts PostgreSQL and MariaDB, and runs the commands alternately. ``--baseline`` adds the command of another checkout.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.common import ROOT, Json, create_parser, format_table, log_progress, print_result

sys.path.append(str(ROOT / "tests" / "support"))
from sql_servers import SqlServer, running_mariadb, running_postgresql

ROWS: Final = 200


def measure(server: SqlServer, table_count: int, runs: int, baseline: Path | None) -> dict[str, float]:
    """Return the median time of each command, in seconds."""
    rows = ", ".join(f"({number}, 'name {number}', {number}.25)" for number in range(ROWS))
    statements = []
    for number in range(table_count):
        statements.append(f"create table t{number} (id int primary key, name varchar(80), amount decimal(12, 2))")
        statements.append(f"insert into t{number} values {rows}")
    command = [
        sys.executable,
        "-m",
        "gossiper_tools.tablediff",
        "compare",
        *(server.new_database(*statements) for _ in "ab"),
    ]
    variants = {"default": (ROOT, command), "--jobs 4": (ROOT, [*command, "--jobs=4"])}
    if baseline is not None:
        variants["baseline"] = (baseline, command)
    seconds = defaultdict(list)
    for _ in range(runs):
        for name, (directory, arguments) in variants.items():
            started_at = time.monotonic()
            subprocess.run(arguments, cwd=directory, capture_output=True, check=True)
            seconds[name].append(time.monotonic() - started_at)
            log_progress(f"{server.scheme}, {name}: {seconds[name][-1]:.1f} s")
    return {name: median(times) for name, times in seconds.items()}


def format_result(result: Json) -> str:
    """Return the results as a table."""
    header = [f"seconds for {result['tables']:,} tables of {ROWS} rows", *result["seconds"]["postgresql"]]
    return format_table(header, [[name, *times.values()] for name, times in result["seconds"].items()])


def main() -> int:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--tables", type=int, default=500, help="tables per database (default: %(default)s)")
    parser.add_argument("--runs", type=int, default=3, help="runs of each command (default: %(default)s)")
    parser.add_argument("--baseline", type=Path, metavar="DIRECTORY", help="another checkout to measure too")
    options = parser.parse_args()
    result: Json = {"tables": options.tables, "seconds": {}}
    for name, start_server in (("postgresql", running_postgresql), ("mariadb", running_mariadb)):
        with start_server() as server:
            result["seconds"][name] = measure(server, options.tables, options.runs, options.baseline)
    print_result(result, format_result(result), as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
