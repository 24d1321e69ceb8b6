"""Runs the commands and programs in docs/tables.md and docs/mysql-to-postgresql.md, and compares their output."""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path

import pytest
from page_runner import OpenPage
from pages import ROOT, assert_output_matches, find_code_blocks, read_page
from sql_servers import SqlServer, find_program, run_sql

from gossiper_tools.tablediff import compare, repair_schema

pytestmark = pytest.mark.slow

MIGRATION = "mysql-to-postgresql.md"
#: For each row of the guide's table of types, a MySQL literal and the PostgreSQL literal that must equal it.
EQUAL_LITERALS = {
    "tinyint(1)": ("1", "true"),
    "int": ("2026", "2026"),
    "decimal(10,2)": ("12.50", "12.5"),
    "float": ("0.5", "0.5"),
    "datetime": ("'2026-03-01 09:00:00'", "'2026-03-01 09:00:00+00'"),
    "date": ("'2026-03-01'", "'2026-03-01'"),
    "varchar(20)": ("'a'", "'a'"),
    "json": ("""'{"a": 1.0, "b": 2}'""", """'{"b":2,"a":1}'"""),
    "set('a','b')": ("'a,b'", "'{a,b}'"),
    "char(36)": ("'6F9619FF-8B86-4D01-B42D-00CF4FC964FF'", "'6f9619ff-8b86-4d01-b42d-00cf4fc964ff'"),
    "blob": ("x'00ff'", r"'\x00ff'"),
}


@pytest.fixture(autouse=True)
def enter_clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "120")


def test_tables_guide_shows_real_output(open_page: OpenPage, capsys: pytest.CaptureFixture[str]) -> None:
    guide = open_page("tables.md")
    while guide.remaining:
        guide.run("", exact=True, status=None)
    (program,), (output,) = find_code_blocks("tables.md"), find_code_blocks("tables.md", "text")
    exec(program, {})
    assert_output_matches(output, capsys.readouterr().out, exact=True)


def test_migration_guide_shows_real_output(open_page: OpenPage, mariadb: SqlServer, postgresql: SqlServer) -> None:
    """The commands reach the test servers through Unix sockets, but as the guide's user and with its privileges."""
    mysql_socket, postgresql_socket = f"unix_socket={mariadb.socket}", f"host={postgresql.directory}"
    guide = open_page(MIGRATION)
    guide.substitutions = {
        "sudo mysql": f"{find_program('mysql')} --no-defaults --user=root --socket={mariadb.socket}",
        'psql "$B"': 'psql -X "$B"',
        "sudo -u postgres psql": f"psql -X -U postgres -h {postgresql.directory}",
        "read_default_file=my.cnf'": f"read_default_file=my.cnf&{mysql_socket}'",
        "127.0.0.1/practice_shop'": f"127.0.0.1/practice_shop?{postgresql_socket}'",
    }
    Path("sequences.sql").write_text(find_code_blocks(MIGRATION, "sql")[0])
    for command, documented in guide.remaining:
        if command.startswith("psql"):  # The script must find a sequence that is behind.
            run_sql(os.environ["B"], "select setval('orders_id_seq', 1)")
        output = guide.execute(command)[1].replace(f"?{mysql_socket}", "").replace(f"?{postgresql_socket}", "")
        output = re.sub(r"undo '(.*)'", r"undo \1", output)  # Only the socket needs the quotes.
        assert_output_matches(documented, output, exact=True)


def test_every_documented_pair_of_types_compares_equal(mariadb: SqlServer, postgresql: SqlServer) -> None:
    section = read_page(MIGRATION).partition("## How types are compared")[2]
    columns = []
    for cells in re.findall(r"(?m)^\| (`.*?) \| (`.*?) \|", section):
        first, second = (re.findall(r"`(.*?)`", cell) for cell in cells)
        columns += [(types, EQUAL_LITERALS[first[0]]) for types in itertools.product(first, second)]
    assert {literals for _, literals in columns} == set(EQUAL_LITERALS.values())
    a, b = (
        server.new_database(
            "set time_zone = '+00:00'" if server is mariadb else "set timezone = 'UTC'",
            f"create table t ({', '.join(f'c{index} {types[side]}' for index, (types, _) in enumerate(columns))})",
            f"insert into t values ({', '.join(literals[side] for _, literals in columns)})",
        )
        for side, server in enumerate((mariadb, postgresql))
    )
    result = compare(a, b, table="t", lag_seconds=0)
    assert (result.first_count, result.equal) == (1, True), result.rows


def test_sequence_script_covers_every_schema(open_page: OpenPage, postgresql: SqlServer) -> None:
    run_sql(postgresql.url("postgres"), "create database sequence_script")
    url = postgresql.url("sequence_script")
    run_sql(
        url,
        "create schema clinic",
        'create table clinic."Visits" ("Id" serial)',
        "create table clinic.unused (id int generated always as identity)",
        'insert into clinic."Visits" values (7)',
    )
    Path("sequences.sql").write_text(find_code_blocks(MIGRATION, "sql")[0])
    _, output = open_page(MIGRATION).execute(f"psql -X '{url}' -At -v ON_ERROR_STOP=1 -f sequences.sql")
    assert sorted(output.split()) == ['clinic."Visits_Id_seq"|7', "clinic.unused_id_seq|"]
    assert run_sql(url, 'insert into clinic."Visits" default values returning "Id"') == [(8,)]


@pytest.mark.parametrize(("is_known", "year"), [(True, 2026), (False, 2026), (True, 1965), (True, 2040)])
def test_view_converts_a_time_zone_or_fails(
    mariadb: SqlServer, postgresql: SqlServer, is_known: bool, year: int
) -> None:
    """An offset stands for a known zone, because the test server has no time zone tables."""
    zone = "+01:00" if is_known else "Europe/Nowhere"
    check, view = (block.replace("Europe/Berlin", zone) for block in find_code_blocks(MIGRATION, "sql")[1:])
    table = "create table orders (id int primary key, customer_id int, status text, total int, placed_at {})"
    rows = "insert into orders values (1, 1, 'paid', 3, '{}'), (2, 1, 'open', 3, null)"
    a = mariadb.new_database(table.format("datetime"), rows.format(f"{year}-03-01 10:00:00"), view)
    b = postgresql.new_database(table.format("timestamptz"), rows.format("2000-01-01 00:00:00+00"))
    assert (run_sql(a, check) != [(None,)]) == is_known
    (result,) = repair_schema(a, b, tables=[("orders_utc", "orders")], source="A", apply=True, lag_seconds=0)
    is_converted = is_known and year == 2026
    assert result.completed if is_converted else "Subquery returns more than 1 row" in str(result.error)
    expected = "2026-03-01 10:00:00+01" if is_converted else "2000-01-01 00:00:00+00"
    assert run_sql(b, f"select placed_at = '{expected}' from orders order by id") == [(True,), (None,)]
    (rest,) = repair_schema(a, b, tables=[("orders_utc", "orders")], source="A", where="id <> 1", lag_seconds=0)
    assert rest.error is None
