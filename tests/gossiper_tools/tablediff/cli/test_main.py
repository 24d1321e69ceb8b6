"""Tests for the text, JSON and CSV output and the exit status of ``tablediff compare``."""

from __future__ import annotations

import csv
import io
import json

import pytest
from sql_servers import NewDatabase

from gossiper_tools.tablediff.cli.main import main

ORDERS = ("create table orders (id integer primary key, name text)", "insert into orders values (1, 'a'), (2, 'b')")


def _run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    status = main(["compare", "--lag", "0", *arguments])
    captured = capsys.readouterr()
    assert "Traceback" not in captured.err
    return status, captured.out, captured.err


@pytest.fixture
def urls(new_database: NewDatabase) -> tuple[str, str]:
    changes = ("update orders set name = null where id = 2", "insert into orders values (3, 'c')")
    return new_database("sqlite", *ORDERS), new_database("sqlite", *ORDERS, *changes)


def test_text_output_lists_differences(
    urls: tuple[str, str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert _run(capsys, urls[0], urls[0]) == (0, "orders: 2 rows, equal\n", "")
    status, out, _ = _run(capsys, *urls, "--table", "orders")
    assert status == 3
    assert out.splitlines() == [
        "orders: 2 rows in A, 3 in B; 1 changed, 1 only in B",
        "",
        "  id  column     A  B",
        "  2   name       b  NULL",
        "  3   only in B",
    ]
    _, out, _ = _run(capsys, *urls, "--rows", "1")
    assert out.endswith("  and 1 more; --rows 2 shows all\n")


def test_long_values_are_shown_where_they_differ(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    first = new_database("sqlite", *ORDERS, f"update orders set name = '{'same ' * 50}x' where id = 1")
    second = new_database("sqlite", *ORDERS, f"update orders set name = '{'same ' * 50}y' where id = 1")
    assert _run(capsys, first, second)[1].splitlines()[-1].split() == [
        "1",
        "name",
        "...me",
        "same",
        "x",
        "...me",
        "same",
        "y",
    ]


def test_json_and_csv_output_include_all_differences(urls: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    status, out, _ = _run(capsys, *urls, "--output", "json")
    content = json.loads(out)
    assert (status, content["changed"], content["only_b"], content["rows_b"]) == (3, 1, 1, 3)
    changed = {"key": {"id": "2"}, "a": {"id": "2", "name": "b"}, "b": {"id": "2", "name": None}}
    assert content["differences"][0] == changed
    _, out, _ = _run(capsys, *urls, "--output", "csv")
    assert [row["difference"] for row in csv.DictReader(io.StringIO(out))] == ["changed", "only in B", "only in B"]


@pytest.mark.slow
def test_timestamps_keep_their_time_zone(new_database: NewDatabase, capsys: pytest.CaptureFixture[str]) -> None:
    schema = "create table t (id integer primary key, at timestamptz, plain timestamp)"
    a, b = (
        new_database("postgresql", schema, f"insert into t values (1, '2026-01-31 12:00+0{zone}', '2026-01-0{zone}')")
        for zone in (1, 2)
    )
    _, out, _ = _run(capsys, a, b, "--table", "t", "--output", "csv")
    assert out.splitlines()[1:] == [
        "t,1,changed,at,2026-01-31 11:00:00+00,2026-01-31 10:00:00+00",
        "t,1,changed,plain,2026-01-01 00:00:00,2026-01-02 00:00:00",
    ]


def test_table_that_cannot_be_compared_does_not_hide_the_others(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    url = new_database("sqlite", *ORDERS, "create virtual table notes using fts5(text)")
    status, out, err = _run(capsys, url, url)
    assert (status, out) == (4, "orders: 2 rows, equal\n")
    assert "notes" in err
    assert "virtual" in err
    assert _run(capsys, url, url, "--table", "notes")[0] == 1
    assert _run(capsys, url, url, "--exclude-table", "NOTES")[0] == 0
    _, out, _ = _run(capsys, url, url, "--output", "json")
    assert [(line["table"], "error" in line) for line in map(json.loads, out.splitlines())] == [
        ("notes", True),
        ("orders", False),
    ]


@pytest.mark.parametrize("kind", ["postgresql", "mariadb", "sqlite"])
def test_missing_schema_is_an_error(new_database: NewDatabase, capsys: pytest.CaptureFixture[str], kind: str) -> None:
    url = new_database(kind, *ORDERS)
    status, out, err = _run(capsys, url, url, "--schema", "missing")
    assert (status, out) == (1, "")
    assert "missing" in err
    status, _, err = _run(capsys, url, url, "--schema", "missing", "--table", "orders")
    assert status == 2
    assert "--table missing.orders" in err


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("shop.db", "unsupported"),
        ("sqlite:///nowhere.db", "nowhere.db"),
        ("postgresql://clerk:secret@127.0.0.1:1/shop", "postgresql://clerk@127.0.0.1:1/shop"),
        ("mysql://clerk:secret@127.0.0.1:1/shop", "mysql://clerk@127.0.0.1:1/shop"),
        ("postgresql://127.0.0.1:1/shop?user=clerk&password=secret", "postgresql://127.0.0.1:1/shop"),
        ("mysql://clerk:secret@127.0.0.1:port/shop", "invalid"),
        ("mysql://clerk:secret@127.0.0.1:1/shop?sslmode=require", "sslmode"),
    ],
)
def test_connection_error_is_one_line_without_the_password(
    capsys: pytest.CaptureFixture[str], url: str, message: str
) -> None:
    status, _, err = _run(capsys, url, url)
    assert status == 1
    assert message in err
    assert "secret" not in err
    assert err.count("\n") == 1


@pytest.mark.parametrize(("value", "shown"), [("Bob ", "'Bob '"), (" Bob", "' Bob'"), ("'Bob'", "''Bob''")])
def test_outer_spaces_are_visible(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str], value: str, shown: str
) -> None:
    a, b = (
        new_database("sqlite", ORDERS[0], f"insert into orders values (1, '{name}')")
        for name in (value.replace("'", "''"), "Bob")
    )
    assert f"{shown}  Bob\n" in _run(capsys, a, b)[1]


def test_missing_option_file_is_named_as_the_cause(capsys: pytest.CaptureFixture[str]) -> None:
    url = "mysql://clerk@127.0.0.1:1/shop?read_default_file=nope.cnf"
    assert "read_default_file" in _run(capsys, url, url)[2]


@pytest.mark.parametrize(
    ("schema", "table", "expected"), [("s", "t", "s.t"), ("a=b", "t", "a.t=b.t"), ("s", "v=t", "s.v=s.t")]
)
def test_schema_with_table_suggests_the_names_on_both_sides(
    urls: tuple[str, str], capsys: pytest.CaptureFixture[str], schema: str, table: str, expected: str
) -> None:
    assert f"--table {expected}. " in _run(capsys, *urls, "--schema", schema, "--table", table)[2]


@pytest.mark.slow
def test_schema_is_suggested_if_no_table_has_a_counterpart(
    new_database: NewDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "--schema" in _run(capsys, new_database("sqlite", *ORDERS), new_database("postgresql"))[2]
