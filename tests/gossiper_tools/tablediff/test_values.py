"""Tests for comparing edge-case values that other tools misclassify or crash on."""

from __future__ import annotations

import re

import pytest
from sql_servers import NewDatabase

from gossiper_tools.tablediff import TableRejectedError, compare

P, M, S = "postgresql", "mariadb", "sqlite"
#: Cases that must compare equal: (first database, column type, second database, column type, pairs of SQL values).
EQUAL_CASES = [
    (P, "numeric", P, "numeric", [("1.0", "1.00"), ("100", "100"), ("-0.50", "-0.5"), ("'NaN'", "'NaN'")]),
    (P, "numeric", M, "decimal(20,4)", [("1.0", "1"), ("100", "100"), ("0", "0"), ("-0.05", "-0.05")]),
    (P, "integer", M, "decimal(10,0)", [("100", "100"), ("-7", "-7")]),
    (P, "integer", M, "int(8) zerofill", [("42", "42")]),
    (P, "double precision", P, "double precision", [("'-0'", "0"), ("0.1", "0.1"), ("'Infinity'", "'inf'")]),
    (P, "real", P, "double precision", [("0.5", "0.5")]),
    (P, "double precision", M, "double", [("0.1::float8 + 0.2", "0.1e0 + 0.2e0"), ("'-0'", "-0e0"), ("1", "1")]),
    (P, "double precision", M, "double", [(x, x) for x in ("1e15", "1.5e300", "-1.25e-7", "1e-20", "5e-324", "1e16")]),
    (P, "double precision", M, "double", [(x, x) for x in ("1234567890123456.7", "12345678901234567", "123456.789")]),
    (P, "double precision", S, "real", [(x, x) for x in ("1e15", "0.1", "-1.25e-7", "3", "1.7976931348623157e308")]),
    (P, "real", M, "float", [("1.2345679", "1.2345679"), ("0.1", "0.1"), ("16777216", "16777216")]),
    (P, "boolean", M, "tinyint(1)", [("true", "1"), ("false", "0")]),
    (P, "boolean", S, "boolean", [("true", "1"), ("false", "false")]),
    (P, "integer", M, "bit(8)", [("5", "b'101'")]),
    (P, "text", M, "varchar(30)", [("'é'", "'é'"), ("'😀'", "'😀'"), ("''", "''"), ("'100%s'", "'100%s'")]),
    (P, "text", M, "varchar(9) character set latin1", [("'é'", "'é'")]),
    (P, "character(5)", P, "text", [("'ab'", "'ab'")]),
    (P, "character(5)", M, "char(5)", [("'ab'", "'ab'")]),
    (P, "text", M, "enum('new','paid')", [("'paid'", "'paid'")]),
    (P, "bytea", M, "varbinary(9)", [("'\\x00ff'", "x'00ff'"), ("''", "''")]),
    (P, "bytea", S, "blob", [("'\\x00ff'", "x'00ff'"), ("''", "x''")]),
    (P, "timestamp", M, "datetime(6)", [("'2026-01-01 00:00:00.1'",) * 2, ("'2026-01-01'",) * 2]),
    (P, "timestamp", M, "datetime", [("'2026-01-01 10:00:00'",) * 2]),
    (P, "timestamptz", M, "timestamp(3)", [("'2026-01-01 01:00:00.5+01'", "from_unixtime(1767225600.5)")]),
    (P, "timestamptz", S, "timestamp", [("'2026-01-01 01:00+01'", "'2026-01-01T00:00:00Z'")]),
    (P, "date", M, "date", [("'2026-01-31'", "'2026-01-31'")]),
    (P, "time", M, "time(6)", [("'10:00:00.5'", "'10:00:00.5'"), ("'10:00:00'", "'10:00:00'")]),
    (P, "uuid", M, "uuid", [("'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11'",) * 2]),
    (P, "uuid", M, "char(36)", [("'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'", "'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11'")]),
    (P, "uuid", M, "char(32)", [("'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'", "'a0eebc999c0b4ef8bb6d6bb9bd380a11'")]),
    (P, "uuid", S, "char(32)", [("'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'", "'a0eebc999c0b4ef8bb6d6bb9bd380a11'")]),
    (P, "jsonb", P, "json", [("""'{"b": 1, "a": 2.0}'""", """'{"a":2.00,"b":1}'""")]),
    (P, "jsonb", M, "json", [("""'{"b": 1, "a": [2.0, "é"]}'""", """'{"b":1,"a":[2.0,"é"]}'""")]),
    (P, "jsonb", S, "text", [("""'{"bb": 1, "a": [2.0, null]}'""", """'{"bb":1,"a":[2.0,null]}'""")]),
    (P, "integer[]", P, "integer[]", [("'{1,2}'", "array[1,2]")]),
    (P, "integer[]", M, "json", [("'{1,2}'", "'[1,2]'")]),
    (P, "text[]", S, "text", [("'{a,NULL}'", """'["a", null]'""")]),
    (P, "text[]", M, "set('a', 'b')", [("'{a,b}'", "'a,b'"), ("'{}'", "''")]),
    (P, "inet", M, "char(39)", [("'127.0.0.1'", "'127.0.0.1'")]),
    (P, "interval", P, "interval", [("'1 day'", "'1 day'")]),
    (M, "double", S, "real", [("0.1e0 + 0.2e0", "0.1 + 0.2"), ("1e22", "1e22")]),
    (M, "decimal(10,2)", S, "decimal(10,2)", [("1.50", "1.5"), ("100", "100"), ("1.50", "'1.50'")]),
    (S, "integer", S, "real", [("1", "1.0")]),
]
#: Cases that must compare as different, in the same format as `EQUAL_CASES`.
DIFFERENT_CASES = [
    (P, "text", P, "text", [("null", "''"), ("''", "chr(1)"), ("'N'", "null"), ("'Ann'", "'ANN'"), ("'a '", "'a'")]),
    (P, "text", M, "varchar(9)", [("null", "''"), ("''", "char(1)"), ("'N'", "null"), ("'Ann'", "'ANN'")]),
    (P, "text", S, "text", [("null", "''"), ("'N'", "null"), ("'a'", "'a '"), ("'1'", "'1.0'")]),
    (M, "varchar(9)", M, "varchar(9)", [("'é'", "'e'"), ("'a '", "'a'"), ("null", "'null'")]),
    (P, "numeric", M, "decimal(10,0)", [("1", "100"), ("10", "100")]),
    (P, "double precision", P, "double precision", [("1e-20", "2e-20"), ("0.1::float8 + 0.2", "0.3")]),
    (
        P,
        "double precision",
        M,
        "double",
        [("1e-20", "2e-20"), ("0.1::float8 + 0.2", "0.3"), ("1", "-1"), ("1e20", "1e21")],
    ),
    (
        P,
        "timestamp",
        M,
        "datetime(6)",
        [("'2026-01-01 00:00:00.1'", "'2026-01-01 00:00:00.01'"), ("'infinity'", "null")],
    ),
    (M, "decimal(12,0) unsigned", M, "decimal(12,0) unsigned", [("1000", "10")]),
    (P, "jsonb", P, "jsonb", [("'true'", "'1'"), ("'[0]'", "'[false]'"), ("'null'", "null"), ("'1'", "'\"1\"'")]),
    (
        P,
        "json",
        P,
        "json",
        [("""'{"a": 1, "a": 2}'""", """'{"a": 2}'"""), ("'0.1'", "'0.10000000000000000000000000000001'")],
    ),
    (M, "geometry", M, "geometry", [("st_geomfromtext('POINT(1 1)', 3857)", "st_geomfromtext('POINT(1 1)')")]),
    (P, "bigint", M, "double", [("9007199254740993", "9007199254740992")]),
    (P, "bytea", M, "blob", [("sha256(repeat('x', 2000)::bytea)", "repeat('x', 2000)")]),
    (P, "integer[]", M, "json", [("'[0:1]={1,2}'", "'[1, 2]'")]),
    (P, "text[]", M, "set('a', 'b')", [("array['a,b']", "'a,b'"), ("array['']", "''")]),
    (P, "text", S, "blob", [("'1'", "1"), ("'a'", "x'61'")]),
    (P, "date", S, "date", [("'2026-01-01'", "'2026-01-01 00:00+05:00'")]),
    (P, "timestamp", S, "text", [("'2026-01-01'", "'2026-01-01 00:00:00.0000001'")]),
    (P, "bytea", P, "bytea", [("null", "''"), ("'\\x00'", "'\\x0000'")]),
    (P, "jsonb", M, "json", [("""'{"a": 1}'""", """'{"a": 2}'"""), ("""'[1, 2]'""", """'[2, 1]'""")]),
    (S, "text", S, "text", [("'1'", "x'31'"), ("null", "''")]),
    (S, "text", S, "text", [("cast(x'610062' as text)", "cast(x'610063' as text)"), ("'a'", "cast(x'6100' as text)")]),
    (S, "blob", S, "blob", [("1", "'1'"), ("1.5", "'1.5'"), ("9007199254740993", "9007199254740992.0")]),
]


def _create_tables(
    new_database: NewDatabase, cases: tuple[str, str, str, str, list[tuple[str, str]]]
) -> tuple[str, str]:
    first, first_type, second, second_type, pairs = cases

    def create_table(kind: str, type_: str, values: list[str]) -> str:
        rows = [f"insert into t values ({number}, {value})" for number, value in enumerate(values)]
        return new_database(kind, f"create table t (id integer primary key, v {type_} null)", *rows)

    return create_table(first, first_type, [one for one, _ in pairs]), create_table(
        second, second_type, [other for _, other in pairs]
    )


def _format_case_id(cases: object) -> str:
    return re.sub(r"[^a-z0-9]+", "-", str(cases)[:60].lower())


@pytest.mark.parametrize("cases", EQUAL_CASES, ids=_format_case_id)
def test_equivalent_values_compare_equal(
    new_database: NewDatabase, cases: tuple[str, str, str, str, list[tuple[str, str]]]
) -> None:
    result = compare(*_create_tables(new_database, cases), table="t", lag_seconds=0)
    assert result.rows == ()
    assert result.equal


@pytest.mark.parametrize("cases", DIFFERENT_CASES, ids=_format_case_id)
def test_different_values_are_detected(
    new_database: NewDatabase, cases: tuple[str, str, str, str, list[tuple[str, str]]]
) -> None:
    result = compare(*_create_tables(new_database, cases), table="t", lag_seconds=0)
    assert [(row.first or {}).get("id") for row in result.rows] == [str(number) for number in range(len(cases[4]))]
    assert all(row.columns == ("v",) for row in result.rows)


@pytest.mark.parametrize(
    ("first", "first_type", "second", "second_type"),
    [
        (P, "timestamp", M, "int"),
        (P, "bytea", M, "varchar(9)"),
        (P, "date", P, "timestamp"),
        (P, "inet", M, "int"),
        (P, "interval", S, "bigint"),
        (P, "int4range", P, "point"),
    ],
)
def test_incompatible_column_is_rejected_by_name(
    new_database: NewDatabase, first: str, first_type: str, second: str, second_type: str
) -> None:
    urls = _create_tables(new_database, (first, first_type, second, second_type, []))
    with pytest.raises(TableRejectedError, match="--exclude-columns"):
        compare(*urls, table="t")
