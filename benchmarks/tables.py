"""Measure the cost of finding and repairing the rows that differ between two SQL tables.

Usage: ``python -m benchmarks.tables [--rows N] [--databases postgresql,mariadb,sqlite] [--cases N] [--without-peers]``

Starts PostgreSQL and MariaDB (on Debian: ``apt-get install postgresql mariadb-server``), creates two copies of a table
in each, and modifies one copy. ``tablediff compare`` then runs as it would for a user. A relay counts the bytes
received from each database, and the operating system reports the resource usage of the server and the command.
Finally, ``tablediff repair`` makes the tables equal again.

For comparison, the benchmark also runs reladiff and, for SQLite, ``sqlite3_rsync``, which synchronizes files page by
page. Both are installed from PyPI under ``build/peers``, and are skipped with a message if installation fails.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import venv
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

from benchmarks.common import ROOT, Json, create_parser, format_table, log_progress, print_result, report_skip
from benchmarks.relay import Relay

sys.path.append(str(ROOT / "tests" / "support"))
from sql_servers import SqlServer, run_sql, running_mariadb, running_postgresql

BUILD: Final = ROOT / "build" / "peers" / "tables"
#: The package, the executable and the database of each other tool. The apsw package ships SQLite's executables.
PEERS: Final = {
    "reladiff": ("reladiff[postgresql,mysql]==0.6.0", "bin/reladiff", "postgresql"),
    "sqlite3_rsync": ("apsw", "lib/python*/site-packages/apsw/sqlite_extra_binaries/sqlite3_rsync", "sqlite"),
}
PEER_SECONDS_MAX: Final = 120
#: The other tools run only in cases with at most this share of differing rows, which is what they are designed for.
PEER_DIFFERING_SHARE_MAX: Final = 0.01
_TICKS_PER_SECOND: Final = os.sysconf("SC_CLK_TCK")
#: The query that generates the row ids in each database. The resulting rows are about 120 bytes each.
_ID_QUERIES: Final = {
    "postgresql": "select generate_series(1, {rows}) n",
    "mariadb": "select seq n from seq_1_to_{rows}",
    "sqlite": "with recursive s(n) as (select 1 union all select n + 1 from s where n < {rows}) select n from s",
}
_CREATE_TABLE: Final = (
    "create table orders (id bigint primary key, name varchar(80), amount decimal(12, 2), updated {time})"
)
#: The type of the ``updated`` column. MariaDB would overwrite a ``timestamp`` column on every update.
_TIME_TYPES: Final = {"postgresql": "timestamp", "mariadb": "datetime", "sqlite": "timestamp"}
_INSERT_ROWS: Final = """insert into orders select n, {name}, n * 7 % 100000 / 100.0, {updated} from ({numbers}) s"""
_VALUE_EXPRESSIONS: Final = {
    "postgresql": ("md5(n::text) || md5((n + 1)::text)", "timestamp '2026-01-01' + n * interval '1 second'"),
    "mariadb": ("concat(md5(n), md5(n + 1))", "timestamp '2026-01-01 00:00:00' + interval n second"),
    "sqlite": ("printf('%064d', n * 7919 % 1000003)", "datetime(1767225600 + n, 'unixepoch')"),
}
_CASE_COUNTS: Final = {"postgresql": 4, "mariadb": 2, "sqlite": 2}
_COLUMNS: Final = ("name", "amount", "updated")


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The resource usage, output and exit status of one command."""

    seconds: float
    client_cpu: float
    client_mb: float
    output: str
    status: int


def build_cases(rows: int) -> dict[str, tuple[int, str]]:
    """Return the number of differing rows for each case, and the SQL condition that selects them."""
    scattered_count, contiguous_count = rows // 2_000, rows // 20
    scattered_ids = random.Random(1).sample(range(1, rows + 1), scattered_count)
    return {
        "equal": (0, "id < 0"),
        f"{scattered_count:,} scattered": (scattered_count, f"id in ({', '.join(map(str, scattered_ids))})"),
        f"{contiguous_count:,} together": (
            contiguous_count,
            f"id > {rows // 4} and id <= {rows // 4 + contiguous_count}",
        ),
        "all": (rows, "id > 0"),
    }


def run(command: Sequence[str | Path], seconds_max: float = 3600) -> CommandResult:
    """Run a command to completion and return its resource usage.

    Raises:
        TimeoutError: If the command was killed because it ran for longer than ``seconds_max``.
    """
    start_time, memory = time.monotonic(), 0.0
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(command, stdout=output, cwd=ROOT)
        while True:
            pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if pid:
                break
            if time.monotonic() - start_time > seconds_max:
                process.kill()
                process.wait()
                raise TimeoutError(f"the command did not finish within {seconds_max:.0f} s")
            memory = max(memory, _read_peak_mb(process.pid))
            time.sleep(0.02)
        process.returncode = os.waitstatus_to_exitcode(status)  # wait4 has already reaped the process.
        output.seek(0)
        text = output.read(10_000)
    cpu = usage.ru_utime + usage.ru_stime
    return CommandResult(time.monotonic() - start_time, cpu, memory, text, process.returncode)


def _read_peak_mb(pid: int) -> float:
    """Return the peak memory usage of a running process. Unlike ``wait4``, this excludes the parent's memory."""
    match = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(match[1]) / 1024 if match else 0.0


def read_server_cpu_seconds(pid: int) -> float:
    """Return the CPU seconds used by a server and its child processes, including those that have exited."""
    total = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:  # The process has just exited.
            continue
        if stat.parent.name == str(pid):
            total += sum(map(int, fields[11:15]))
        elif fields[1] == str(pid):
            total += sum(map(int, fields[11:13]))
    return total / _TICKS_PER_SECOND


class DatabasePair:
    """Two databases with the same table, accessed through relays that count the traffic."""

    def __init__(self, kind: str, urls: Sequence[str], server: SqlServer | None) -> None:
        self.kind: Final = kind
        self.urls: Final = tuple(urls)
        self._server = server
        self._relays = (Relay(), Relay())

    async def start(self) -> tuple[str, ...]:
        """Start the relays and return the URLs to pass to the commands."""
        if self._server is None:
            return self.urls
        connect = partial(asyncio.open_unix_connection, str(self._server.socket))
        user = "postgres" if self.kind == "postgresql" else "root"
        endpoints = [await relay.start(connect) for relay in self._relays]
        return tuple(
            f"{self._server.scheme}://{user}@{endpoint}/{name}" for endpoint, name in zip(endpoints, "ab", strict=True)
        )

    async def measure(self, command: Sequence[str | Path], seconds_max: float = 3600) -> tuple[CommandResult, Json]:
        """Run a command, and return its result and metrics. Traffic and server CPU time are per-database averages."""
        before = self._read_counters()
        command_result = await asyncio.to_thread(run, command, seconds_max)
        received, cpu = (after - earlier for after, earlier in zip(self._read_counters(), before, strict=True))
        result = {
            "seconds": command_result.seconds,
            "client_cpu": command_result.client_cpu,
            "client_mb": command_result.client_mb,
        }
        if self._server is not None:
            result |= {"received": received // 2, "server_cpu": cpu / 2}
        return command_result, result

    def _read_counters(self) -> tuple[int, float]:
        cpu = 0.0 if self._server is None else read_server_cpu_seconds(self._server.pid)
        return sum(relay.bytes_received for relay in self._relays), cpu


@contextmanager
def create_database_pair(kind: str, rows: int) -> Iterator[DatabasePair]:
    """Create two databases of the given kind that contain the same rows."""
    name, updated = _VALUE_EXPRESSIONS[kind]
    create = _CREATE_TABLE.format(time=_TIME_TYPES[kind])
    fill = _INSERT_ROWS.format(name=name, updated=updated, numbers=_ID_QUERIES[kind].format(rows=rows))
    servers: dict[str, AbstractContextManager[SqlServer]] = {
        "postgresql": running_postgresql(),
        "mariadb": running_mariadb("--innodb-buffer-pool-size=1G"),
    }
    if kind in servers:
        with servers[kind] as server:
            for database in "ab":
                if kind == "postgresql":
                    run_sql(server.url("postgres"), f"create database {database}")
                else:
                    run_sql(server.url(""), f"create database {database} character set utf8mb4")
                run_sql(server.url(database), create, fill)
            yield DatabasePair(kind, [server.url(database) for database in "ab"], server)
        return
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        urls = [f"sqlite:///{directory}/{database}.db" for database in "ab"]
        run_sql(urls[0], create, fill)
        shutil.copy(f"{directory}/a.db", f"{directory}/b.db")
        yield DatabasePair(kind, urls, None)


async def measure(kind: str, rows: int, peers: Sequence[str], cases_max: int) -> list[Json]:
    """Run the first ``cases_max`` cases against one kind of database."""
    log_progress(f"{kind}: creating two tables of {rows:,} rows")
    results: list[Json] = []
    with create_database_pair(kind, rows) as databases:
        urls = await databases.start()
        base_command = [sys.executable, "-m", "gossiper_tools.tablediff"]
        for case, (differing_count, condition) in islice(build_cases(rows).items(), cases_max):
            run_sql(databases.urls[1], f"update orders set amount = amount + 1 where {condition}")
            if kind == "postgresql":
                run_sql(databases.urls[1], "vacuum analyze orders")
            log_progress(f"{kind}: {case}")
            compare = [*base_command, "compare", *urls, "--table=orders", "--lag=0", "--rows=0", "--output=json"]
            command_result, compare_metrics = await databases.measure(compare)
            if json.loads(command_result.output)["changed"] != differing_count:
                raise RuntimeError(
                    f"expected {differing_count} differing rows, but tablediff reported: {command_result.output}"
                )
            labels = {"databases": kind, "case": case, "differing": differing_count}
            log_progress(f"  {compare_metrics}")
            results.append(labels | {"command": "tablediff compare", **compare_metrics})
            if differing_count <= rows * PEER_DIFFERING_SHARE_MAX:
                for peer in peers:
                    entries = await _measure_peer(peer, databases, urls)
                    results += [labels | {"command": peer, **entry} for entry in entries]
            if differing_count:
                repair = [*base_command, "repair", *urls, "--table=orders", "--lag=0", "--source=A", "--apply"]
                with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
                    repair += ["--output=json", f"--undo-file={directory}/orders.undo"]
                    command_result, repair_metrics = await databases.measure(repair)
                report = json.loads(command_result.output)
                if (report["updated"], report["remaining"]) != (differing_count, 0):
                    raise RuntimeError(
                        f"expected {differing_count} repaired rows, but tablediff reported: {command_result.output}"
                    )
                repair_metrics["rows_a_second"] = round(differing_count / report["writing_seconds"])
                log_progress(f"  {repair_metrics}")
                results.append(labels | {"command": "tablediff repair", **repair_metrics})
    return results


async def _measure_peer(peer: str, databases: DatabasePair, urls: Sequence[str]) -> list[Json]:
    """Return the metrics of another tool, or an empty list if it does not support this kind of database."""
    program = next(BUILD.glob(PEERS[peer][1]))
    command: list[str | Path]
    if databases.kind != PEERS[peer][2]:
        return []
    if peer == "sqlite3_rsync":
        first, second = (Path(url.removeprefix("sqlite:///")) for url in databases.urls)
        replica = second.with_name("replica.db")  # Use a copy, so that our own repair still finds the differences.
        shutil.copy(second, replica)
        command = [program, first, replica]
    else:
        columns = [part for column in _COLUMNS for part in ("-c", column)]
        command = [program, urls[0], "orders", urls[1], "orders", "-k", "id", *columns]
    try:
        command_result, numbers = await databases.measure(command, PEER_SECONDS_MAX)
    except TimeoutError as error:
        log_progress(f"  {peer}: {error}")
        return [{"seconds": f"over {PEER_SECONDS_MAX}"}]
    return [{"seconds": "failed"} if command_result.status else numbers]


def install_peers() -> list[str]:
    """Install the tools to compare with if necessary, and return the names of those that are available."""
    names = []
    for peer, (package, program, _) in PEERS.items():
        try:
            if not BUILD.exists():
                venv.create(BUILD, with_pip=True)
            if not any(BUILD.glob(program)):
                subprocess.run([BUILD / "bin" / "pip", "install", "-q", package], check=True)
            next(BUILD.glob(program)).chmod(0o755)
            names.append(peer)
        except (OSError, StopIteration, subprocess.CalledProcessError) as error:
            report_skip(peer, repr(error))
    return names


def format_result(result: Json) -> str:
    """Return the results as a table with a footnote."""
    header = ["differing rows of {rows:,}", "received, kB", "server CPU, s", "client CPU, s", "client, MB", "seconds"]
    header.append("rows written per second")
    names = ("received", "server_cpu", "client_cpu", "client_mb", "seconds", "rows_a_second")
    lines = []
    for entry in result["cases"]:
        numbers = [entry.get(name, "-") for name in names]
        if entry.get("received") is not None:
            numbers[0] = entry["received"] / 1000
        lines.append([f"{entry['databases']}, {entry['case']}: {entry['command']}", *numbers])
    note = "Received bytes and server CPU are per database. The write rate excludes the comparisons before and after."
    return f"{format_table([header[0].format(**result), *header[1:]], lines)}\n\n{note}"


def main() -> int:
    """Run the benchmark and print the results."""
    parser = create_parser(__doc__)
    parser.add_argument("--rows", type=int, default=2_000_000, help="rows per table (default: %(default)s)")
    parser.add_argument("--databases", default=",".join(_ID_QUERIES), metavar="NAME,...", help="databases to test")
    parser.add_argument(
        "--cases", type=int, metavar="N", help="run the first N of 4 cases (default: 4 for PostgreSQL, else 2)"
    )
    parser.add_argument("--without-peers", action="store_true", help="skip reladiff and sqlite3_rsync")
    options = parser.parse_args()
    kinds = options.databases.split(",")
    if unknown := set(kinds) - set(_ID_QUERIES):
        parser.error(f"unknown database {', '.join(sorted(unknown))}; choose from {', '.join(_ID_QUERIES)}")
    peers = [] if options.without_peers else install_peers()
    results = [
        entry
        for kind in kinds
        for entry in asyncio.run(measure(kind, options.rows, peers, options.cases or _CASE_COUNTS[kind]))
    ]
    result = {"rows": options.rows, "cases": results}
    print_result(result, format_result(result), as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
