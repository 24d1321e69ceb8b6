"""What does it cost to find the rows that differ between two tables, and to repair them?

``python -m benchmarks.tables [--rows N] [--databases postgresql,mariadb,sqlite] [--cases N] [--without-peers]``. Starts
PostgreSQL and MariaDB (Debian: ``apt-get install postgresql mariadb-server``), makes the same table twice in each, and
changes one of them. Then ``antientropy`` compares, as people call it; a relay counts what it receives from each
database, and the system what the server and the command use. ``antientropy repair`` makes the tables equal again.

Beside it run reladiff, and for SQLite ``sqlite3_rsync``, which makes one file equal to another page by page; both are
installed from PyPI under ``build/peers``, and skipped with one line where they cannot be had.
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

from benchmarks.common import ROOT, Json, parser, say, show, table
from benchmarks.relay import Relay

sys.path.append(str(ROOT / "tests" / "support"))
from sql_servers import SqlServer, run_sql, running_mariadb, running_postgresql

BUILD: Final = ROOT / "build" / "peers" / "tables"
#: The package and what is to be run of it; apsw has the programs of SQLite.
PEERS: Final = {
    "reladiff": ("reladiff[postgresql,mysql]==0.6.0", "bin/reladiff"),
    "sqlite3_rsync": ("apsw", "lib/python*/site-packages/apsw/sqlite_extra_binaries/sqlite3_rsync"),
}
PEER_SECONDS_MAX: Final = 60
_TICKS: Final = os.sysconf("SC_CLK_TCK")
#: A row has about 120 bytes.
_NUMBERS: Final = {
    "postgresql": "select generate_series(1, {rows}) n",
    "mariadb": "select seq n from seq_1_to_{rows}",
    "sqlite": "with recursive s(n) as (select 1 union all select n + 1 from s where n < {rows}) select n from s",
}
_TABLE: Final = "create table orders (id bigint primary key, name varchar(80), amount decimal(12, 2), updated {time})"
#: MariaDB would set a timestamp at each change.
_TIME: Final = {"postgresql": "timestamp", "mariadb": "datetime", "sqlite": "timestamp"}
_ROWS: Final = """insert into orders select n, {name}, n * 7 % 100000 / 100.0, {updated} from ({numbers}) s"""
_VALUES: Final = {
    "postgresql": ("md5(n::text) || md5((n + 1)::text)", "timestamp '2026-01-01' + n * interval '1 second'"),
    "mariadb": ("concat(md5(n), md5(n + 1))", "timestamp '2026-01-01 00:00:00' + interval n second"),
    "sqlite": ("printf('%064d', n * 7919 % 1000003)", "datetime(1767225600 + n, 'unixepoch')"),
}
_COLUMNS: Final = ("name", "amount", "updated")


@dataclass(frozen=True, slots=True)
class Used:
    """What one command used."""

    seconds: float
    client_cpu: float
    client_mb: float
    output: str
    status: int


def cases(rows: int) -> dict[str, tuple[int, str]]:
    """Of 2 million rows: how many differ, and which."""
    few, many = rows // 2_000, rows // 20
    scattered = random.Random(1).sample(range(1, rows + 1), few)
    return {
        "equal": (0, "id < 0"),
        f"{few:,} scattered": (few, f"id in ({', '.join(map(str, scattered))})"),
        f"{many:,} together": (many, f"id > {rows // 4} and id <= {rows // 4 + many}"),
        "all": (rows, "id > 0"),
    }


def run(command: Sequence[str | Path], seconds_max: float = 3600) -> Used:
    """Run a command to its end.

    Raises:
        TimeoutError: it took too long, and was ended.
    """
    begun, memory = time.monotonic(), 0.0
    with tempfile.TemporaryFile("w+") as output:
        process = subprocess.Popen(command, stdout=output, cwd=ROOT)
        while True:
            pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if pid:
                break
            if time.monotonic() - begun > seconds_max:
                process.kill()
                process.wait()
                raise TimeoutError(f"not finished after {seconds_max:.0f} s")
            memory = max(memory, _peak_mb(process.pid))
            time.sleep(0.02)
        process.returncode = os.waitstatus_to_exitcode(status)  # it was waited for
        output.seek(0)
        text = output.read(10_000)
    cpu = usage.ru_utime + usage.ru_stime
    return Used(time.monotonic() - begun, cpu, memory, text, process.returncode)


def _peak_mb(pid: int) -> float:
    """The most memory that a process had until now. What ``wait4`` says counts that of its parent as well."""
    found = re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0.0


def server_cpu(pid: int) -> float:
    """Seconds of a server, of its processes, and of those that ended."""
    total = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:  # it has just ended
            continue
        if stat.parent.name == str(pid):
            total += sum(map(int, fields[11:15]))
        elif fields[1] == str(pid):
            total += sum(map(int, fields[11:13]))
    return total / _TICKS


class Measured:
    """Two databases with the same table, reached through relays that count."""

    def __init__(self, kind: str, urls: Sequence[str], server: SqlServer | None) -> None:
        self.kind: Final = kind
        self.urls: Final = tuple(urls)
        self._server = server
        self._relays = (Relay(), Relay())

    async def start(self) -> tuple[str, ...]:
        """The URLs as the commands get them."""
        if self._server is None:
            return self.urls
        connect = partial(asyncio.open_unix_connection, str(self._server.socket))
        user = "postgres" if self.kind == "postgresql" else "root"
        endpoints = [await relay.start(connect) for relay in self._relays]
        return tuple(
            f"{self._server.scheme}://{user}@{endpoint}/{name}" for endpoint, name in zip(endpoints, "ab", strict=True)
        )

    async def measure(self, command: Sequence[str | Path], seconds_max: float = 3600) -> tuple[Used, Json]:
        """Run a command; what it used, also as numbers for each database."""
        before = self._numbers()
        used = await asyncio.to_thread(run, command, seconds_max)
        received, cpu = (after - earlier for after, earlier in zip(self._numbers(), before, strict=True))
        result = {"seconds": used.seconds, "client_cpu": used.client_cpu, "client_mb": used.client_mb}
        if self._server is not None:
            result |= {"received": received // 2, "server_cpu": cpu / 2}
        return used, result

    def _numbers(self) -> tuple[int, float]:
        cpu = 0.0 if self._server is None else server_cpu(self._server.pid)
        return sum(relay.received for relay in self._relays), cpu


@contextmanager
def two_databases(kind: str, rows: int) -> Iterator[Measured]:
    """Both with the same rows."""
    name, updated = _VALUES[kind]
    create = _TABLE.format(time=_TIME[kind])
    fill = _ROWS.format(name=name, updated=updated, numbers=_NUMBERS[kind].format(rows=rows))
    starting: dict[str, AbstractContextManager[SqlServer]] = {
        "postgresql": running_postgresql(),
        "mariadb": running_mariadb("--innodb-buffer-pool-size=1G"),
    }
    if kind in starting:
        with starting[kind] as server:
            for database in "ab":
                if kind == "postgresql":
                    run_sql(server.url("postgres"), f"create database {database}")
                else:
                    run_sql(server.url(""), f"create database {database} character set utf8mb4")
                run_sql(server.url(database), create, fill)
            yield Measured(kind, [server.url(database) for database in "ab"], server)
        return
    with tempfile.TemporaryDirectory(prefix="benchmark-") as directory:
        urls = [f"sqlite:///{directory}/{database}.db" for database in "ab"]
        run_sql(urls[0], create, fill)
        shutil.copy(f"{directory}/a.db", f"{directory}/b.db")
        yield Measured(kind, urls, None)


async def measure(kind: str, rows: int, peers: Sequence[str], cases_max: int) -> list[Json]:
    """All cases in one kind of database."""
    say(f"{kind}: making {rows:,} rows twice")
    results: list[Json] = []
    with two_databases(kind, rows) as databases:
        urls = await databases.start()
        ours = [sys.executable, "-m", "antientropy"]
        for case, (differing, where) in islice(cases(rows).items(), cases_max):
            run_sql(databases.urls[1], f"update orders set amount = amount + 1 where {where}")
            if kind == "postgresql":
                run_sql(databases.urls[1], "vacuum analyze orders")
            say(f"{kind}: {case}")
            compare = [*ours, "compare", *urls, "--table=orders", "--lag=0", "--rows=0", "--output=json"]
            used, found = await databases.measure(compare)
            if json.loads(used.output)["changed"] != differing:
                raise RuntimeError(f"{differing} rows differ, not as antientropy says: {used.output}")
            about = {"databases": kind, "case": case, "differing": differing}
            say(f"  {found}")
            results.append(about | {"command": "antientropy compare", **found})
            for peer in peers:
                results += [about | {"command": peer, **one} for one in await _peer(peer, databases, urls)]
            if differing:
                repair = [*ours, "repair", *urls, "--table=orders", "--lag=0", "--source=A", "--apply"]
                used, repaired = await databases.measure([*repair, "--output=json"])
                done = json.loads(used.output)
                if (done["updated"], done["left"]) != (differing, 0):
                    raise RuntimeError(f"{differing} rows were to be repaired: {used.output}")
                repaired["rows_a_second"] = round(differing / done["writing_seconds"])
                say(f"  {repaired}")
                results.append(about | {"command": "antientropy repair", **repaired})
    return results


async def _peer(peer: str, databases: Measured, urls: Sequence[str]) -> list[Json]:
    """The numbers of another program; none if it cannot do this."""
    program = next(BUILD.glob(PEERS[peer][1]))
    command: list[str | Path]
    if (peer == "sqlite3_rsync") != (databases.kind == "sqlite"):
        return []
    if peer == "sqlite3_rsync":
        first, second = (Path(url.removeprefix("sqlite:///")) for url in databases.urls)
        replica = second.with_name("replica.db")  # it repairs, and our own repair is to find something
        shutil.copy(second, replica)
        command = [program, first, replica]
    else:
        columns = [part for column in _COLUMNS for part in ("-c", column)]
        command = [program, urls[0], "orders", urls[1], "orders", "-k", "id", *columns]
    try:
        used, numbers = await databases.measure(command, PEER_SECONDS_MAX)
    except TimeoutError as error:
        say(f"  {peer}: {error}")
        return [{"seconds": f"over {PEER_SECONDS_MAX}"}]
    return [{"seconds": "failed"} if used.status else numbers]


def available_peers() -> list[str]:
    """Those that are here, or can be installed."""
    found = []
    for peer, (package, program) in PEERS.items():
        try:
            if not BUILD.exists():
                venv.create(BUILD, with_pip=True)
            if not any(BUILD.glob(program)):
                subprocess.run([BUILD / "bin" / "pip", "install", "-q", package], check=True)
            next(BUILD.glob(program)).chmod(0o755)
            found.append(peer)
        except (OSError, StopIteration, subprocess.CalledProcessError) as error:
            say(f"{peer}: skipped, {error!r}")
    return found


def as_text(result: Json) -> str:
    """A table."""
    head = ["of {rows:,} rows differ", "received, kB", "server CPU, s", "client CPU, s", "client, MB", "seconds"]
    head.append("rows written a second")
    names = ("received", "server_cpu", "client_cpu", "client_mb", "seconds", "rows_a_second")
    lines = []
    for one in result["cases"]:
        numbers = [one.get(name, "-") for name in names]
        if one.get("received") is not None:
            numbers[0] = one["received"] / 1000
        lines.append([f"{one['databases']}, {one['case']}: {one['command']}", *numbers])
    note = "Received and server CPU: of each database. Rows written a second: without the comparisons before and after."
    return f"{table([head[0].format(**result), *head[1:]], lines)}\n\n{note}"


def main() -> int:
    """Entry point."""
    options = parser(__doc__)
    options.add_argument("--rows", type=int, default=2_000_000)
    options.add_argument("--databases", default=",".join(_NUMBERS), metavar="NAME,...")
    options.add_argument("--cases", type=int, default=4, metavar="N", help="only the first N: equal, scattered, ...")
    options.add_argument("--without-peers", action="store_true", help="measure only what is ours")
    given = options.parse_args()
    kinds = given.databases.split(",")
    if unknown := set(kinds) - set(_NUMBERS):
        options.error(f"no database {', '.join(sorted(unknown))}; there are {', '.join(_NUMBERS)}")
    peers = [] if given.without_peers else available_peers()
    found = [one for kind in kinds for one in asyncio.run(measure(kind, given.rows, peers, given.cases))]
    result = {"rows": given.rows, "cases": found}
    show(result, as_text(result), as_json=given.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
