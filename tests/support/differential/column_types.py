"""The column types of the differential test, their awkward values, and the definition of equality for each family.

No table lists which values a type can hold. ``Servers.find_storable_values`` stores each value and reads it back.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

POSTGRESQL: Final = "postgresql"
MARIADB: Final = "mariadb"
SQLITE: Final = "sqlite"
ENGINES: Final = (POSTGRESQL, MARIADB, SQLITE)

#: The user-defined types that every PostgreSQL database of the test has.
POSTGRESQL_TYPES: Final = (
    "create extension citext",
    "create type mood as enum ('b', 'a', 'A', 'it''s', '')",
    "create type pair as (number integer, label text, mood mood)",
    "create domain positive as integer check (value > 0)",
    "create domain label as varchar(8)",
)


def _unchanged(value: Any) -> Any:
    return value


@dataclass(frozen=True, eq=False)
class ColumnType:
    """A column type of one engine, and the form in which an application stores values in it.

    Attributes:
        engine: The engine that has the type.
        sql: The type's name in a column definition.
        encode: Converts a value of the family to a query parameter.
        placeholder: The SQL expression that converts the parameter to the type.
        select: The SQL expression that reads the column ``{}``.
        decode: Converts the result of `select` to the input of ``Family.parse``.
        spelling: A pattern that all text in the column matches, if there are several equal spellings.
        is_carrier: True if the type belongs to the family only when the other side's type does, like text for a UUID.
        is_mariadb_only: True if MySQL lacks the type.
    """

    engine: str
    sql: str
    encode: Callable[[Any], Any] = _unchanged
    placeholder: str = "%s"
    select: str = "{}"
    decode: Callable[[Any], Any] = _unchanged
    spelling: str | None = None
    is_carrier: bool = False
    is_mariadb_only: bool = False


@dataclass(frozen=True, eq=False)
class Family:
    """Types that can be compared with each other.

    Attributes:
        name: The name of the family.
        types: The types in all engines.
        values: The values to store. Neighbors are near misses, or different spellings of one value.
        parse: Returns an object that is equal for equal values only. None means that the family is one native type,
            whose values are equal if the server returns the same result for them.
        is_valid_in_sqlite: Returns True if a SQLite value has the storage class and the format of the family.
        invalid_in_sqlite: SQLite values that equal nothing on a server.
    """

    name: str
    types: tuple[ColumnType, ...]
    values: tuple[Any, ...]
    parse: Callable[[Any], Hashable] | None = None
    is_valid_in_sqlite: Callable[[Any], object] = lambda value: isinstance(value, str)
    invalid_in_sqlite: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Invalid:
    """A SQLite value of the wrong storage class or format."""

    value: Any


def interpret(family: Family, column_type: ColumnType, stored: Any) -> Hashable:
    """Return an object that is equal for equal values only, given the result of ``column_type.select``."""
    if stored is None:
        return None
    if family.parse is None:
        return stored  # type: ignore[no-any-return]
    if column_type.engine == SQLITE and not family.is_valid_in_sqlite(stored):
        return Invalid(stored)
    try:
        return family.parse(column_type.decode(stored))
    except (ValueError, ArithmeticError):
        return Invalid(stored)


def _types(engine: str, *names: str, **options: Any) -> tuple[ColumnType, ...]:
    return tuple(ColumnType(engine, name, **options) for name in names)


def _text_carriers(*sqlite_names: str) -> tuple[ColumnType, ...]:
    return (
        *_types(POSTGRESQL, "text", is_carrier=True),
        *_types(MARIADB, "longtext", is_carrier=True),
        *_types(SQLITE, "text", *sqlite_names, is_carrier=True),
    )


def _parse_number(value: Any) -> Hashable:
    number = Decimal(repr(value) if isinstance(value, float) else value)
    return "NaN" if number.is_nan() else number


def _encode_integer(text: str) -> str:
    number = Decimal(text)
    return str(int(number)) if number.is_finite() and number == number.to_integral_value() else text


def _encode_sqlite_number(text: str) -> int | float:
    number = Decimal(text)
    is_integer = number.is_finite() and number == number.to_integral_value() and -(2**63) <= number < 2**63
    return int(number) if is_integer else float(number)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


_INTEGER_TYPES: Final = (
    *_types(POSTGRESQL, "smallint", "integer", "bigint", encode=_encode_integer),
    *_types(MARIADB, "smallint", "int", "bigint", "bigint unsigned", encode=_encode_integer),
    *_types(SQLITE, "integer", "bigint", encode=_encode_sqlite_number),
)
NUMBERS: Final = Family(
    "number",
    (
        *_INTEGER_TYPES,
        *_types(POSTGRESQL, "boolean", "public.positive", encode=_encode_integer),
        *_types(POSTGRESQL, "numeric", "numeric(10, 2)", "numeric(30, 0)", "numeric(65, 30)", "double precision"),
        *_types(POSTGRESQL, "real", select="{}::float8"),
        *_types(MARIADB, "boolean", "tinyint unsigned", "mediumint", "int(6) zerofill", encode=_encode_integer),
        *_types(MARIADB, "decimal(10, 2)", "decimal(10, 0) unsigned", "decimal(65, 30)", "decimal(8, 2) zerofill"),
        *_types(MARIADB, "double"),
        *_types(MARIADB, "float", select="cast({} as double)"),
        *_types(SQLITE, "real", "numeric", "decimal(10, 2)", "boolean", encode=_encode_sqlite_number),
    ),
    (
        *("-1", "-0.0", "0", "1", "1.0", "1.00", "2", "10", "100", "1000", "2500", "25", "2.5", "2.50", "-2.5"),
        *("0.1", "0.10000000149011612", "0.3", "0.30000000000000004", "1.23", "1.234", "1.235", "0.0000001"),
        *("127", "128", "255", "32767", "32768", "16777216", "16777217", "2147483647", "2147483648", "99999999.99"),
        *("1e15", "9007199254740992", "9007199254740993", "9223372036854775806", "9223372036854775807"),
        *("-9223372036854775808", "18446744073709551615", "18446744073709551614", "1e22", "1e23", "1e30"),
        *("1000000000000000000000000000001", "0.123456789012345678901234567891", "0.123456789012345678901234567892"),
        *("1e-30", "5e-324", "1.7976931348623157e308", "Infinity", "-Infinity", "NaN"),
    ),
    _parse_number,
    _is_number,
    ("abc", "", b"1"),
)


def _strip_padding(text: str) -> str:
    return text.rstrip(" ")


_LONG: Final = "long " * 300
TEXTS: Final = Family(
    "text",
    (
        *_types(POSTGRESQL, "text", "varchar(5)", "varchar(2000)", "public.citext", "public.mood", "public.label"),
        *_types(POSTGRESQL, "char(8)", decode=_strip_padding),
        *_types(MARIADB, "text", "longtext", "tinytext", "varchar(5)", "varchar(2000)", "char(8)"),
        *_types(MARIADB, "text collate utf8mb4_bin", "enum('b', 'a', 'it''s', '1', '')"),
        *_types(MARIADB, *(f"varchar(50) character set {name}" for name in ("latin1", "utf8mb3", "utf16"))),
        *_types(SQLITE, "text", "varchar(5)", "text collate nocase", "text collate rtrim"),
    ),
    (
        *("", " ", "a", "A", "a ", " a", "a\0", "a\0b", "a\0c", "b", "it's", "it''s", '"', "NULL", "\\N", "\\", "\\\\"),
        *("\\'; select 1; --", "%s", "%", "?", "😀", "😁", "é", "e\u0301", "e", "ß", "ss", "€", "\x80", "日本語"),
        *("a\nb", "a\r\nb", "a\tb", ";\n", "a,b", "a|b", "\x1a", "1", "1.0", "01", "abcde", "abcde ", "abcdef"),
        *(_LONG + "a", _LONG + "b", "a" + _LONG, "é" * 600, "é" * 599 + "è", "x" * 70_000, "x" * 69_999 + "y"),
    ),
    str,
    invalid_in_sqlite=(b"a", b"\xff"),
)
BYTES: Final = Family(
    "bytes",
    (
        *_types(POSTGRESQL, "bytea"),
        *_types(MARIADB, "blob", "longblob", "varbinary(4)", "binary(4)"),
        *_types(SQLITE, "blob"),
    ),
    (
        *(b"", b"\0", b"\0\0", b"a", b"A", b"a ", b"a\0", b"a\0\0\0", b"abcd", b"abcde", b"\xff", b"\xfe", b"\\x61"),
        *(b"'", b"\\", bytes(range(256)) * 5, bytes(range(256)) * 5 + b"\0", b"x" * 70_000, b"x" * 69_999 + b"y"),
    ),
    bytes,
    lambda value: isinstance(value, bytes),
    ("a", 1),
)


def _parse_temporal(text: str) -> str:
    text = text.replace("T", " ").replace("+00", "")
    return re.sub(r"(\.\d*?)0*$", r"\1", text).removesuffix(".")


def _is_accepted_by(parse: Callable[[str], object]) -> Callable[[Any], bool]:
    def is_accepted(value: Any) -> bool:
        try:
            # SQLite can also hold MySQL's zero dates, and times from 24:00 on, as text.
            parse(re.sub(r"^2[4-9]:", "23:", re.sub(r"^\d{4}-00-00", "2000-01-01", value)))
        except (TypeError, ValueError):
            return False
        return True

    return is_accepted


TIMESTAMPS: Final = Family(
    "timestamp",
    (
        *_types(POSTGRESQL, "timestamp", "timestamptz", "timestamp(0)", "timestamptz(3)", select="{}::text"),
        *_types(MARIADB, "datetime(6)", "datetime", "datetime(3)", "timestamp(6)", select="cast({} as char)"),
        *_types(SQLITE, "datetime", "text", spelling=r"[^T]* [^T]*"),
        *_types(SQLITE, "timestamp", encode=lambda text: text.replace(" ", "T"), spelling=r"\S*T\S*"),
    ),
    (
        *("2024-02-29 12:00:00", "2024-02-29 12:00:00.000", "2024-02-29 12:00:00.000001", "2024-02-29 12:00:00.001"),
        *("2024-02-29 12:00:00.5", "2024-02-29 12:00:01", "2024-02-29 17:30:00", "2024-03-31 02:30:00"),
        *("1969-12-31 23:59:59.999999", "1970-01-01 00:00:00", "1970-01-01 00:00:01", "2038-01-19 03:14:08"),
        *("1582-10-10 00:00:00", "0001-01-01 00:00:00", "0001-01-01 00:00:00 BC", "9999-12-31 23:59:59.999999"),
        *("10000-01-01 00:00:00", "infinity", "-infinity", "0000-00-00 00:00:00"),
    ),
    _parse_temporal,
    _is_accepted_by(datetime.fromisoformat),
    ("yesterday", "2024-02-30 12:00:00"),
)
DATES: Final = Family(
    "date",
    (
        *_types(POSTGRESQL, "date", select="{}::text"),
        *_types(MARIADB, "date", select="cast({} as char)"),
        *_types(SQLITE, "date", "text"),
    ),
    (
        *("2024-02-29", "2024-03-01", "2024-01-03", "1969-12-31", "1582-10-10", "0001-01-01", "0001-01-01 BC"),
        *("9999-12-31", "10000-01-01", "infinity", "0000-00-00", "2024-00-00"),
    ),
    str,
    _is_accepted_by(date.fromisoformat),
    ("today", "2024-02-30"),
)
TIMES: Final = Family(
    "time",
    (
        *_types(POSTGRESQL, "time", "time(0)", select="{}::text"),
        *_types(MARIADB, "time(6)", "time", select="cast({} as char)"),
        *_types(SQLITE, "time", "text"),
    ),
    (
        *("12:00:00", "12:00:00.000001", "12:00:00.5", "12:00:01", "23:59:59.999999", "00:00:00", "24:00:00"),
        *("01:00:00", "-01:00:00", "25:00:00", "838:59:59"),
    ),
    _parse_temporal,
    _is_accepted_by(time.fromisoformat),
    ("noon",),
)


def _uuid_carriers(engine: str, short: str, long: str) -> tuple[ColumnType, ...]:
    return (
        ColumnType(engine, short, lambda text: UUID(text).hex, spelling="[0-9a-f]{32}", is_carrier=True),
        ColumnType(engine, long, spelling="[0-9a-f-]{36}", is_carrier=True),
        ColumnType(engine, long, str.upper, spelling="[0-9A-F-]{36}", is_carrier=True),
    )


UUIDS: Final = Family(
    "uuid",
    (
        *_types(POSTGRESQL, "uuid", select="{}::text"),
        *_types(MARIADB, "uuid", is_mariadb_only=True),
        *_uuid_carriers(POSTGRESQL, "varchar(32)", "text"),
        *_uuid_carriers(MARIADB, "char(32)", "char(36)"),
        *_uuid_carriers(SQLITE, "char(32)", "text"),
        *_types(SQLITE, "blob", encode=lambda text: UUID(text).bytes, is_carrier=True),
    ),
    (
        *(f"123e4567-e89b-{version}2d3-a456-42661417400{digit}" for version in "147" for digit in "01abf"),
        *("0000000a-0000-0000-0000-000000000000", "ffffffff-ffff-ffff-ffff-ffffffffffff"),
        "12345678-1234-4234-8234-1234567890e1",  # Without its hyphens, this is also a number.
    ),
    lambda value: UUID(bytes=value) if isinstance(value, bytes) else UUID(value),
    lambda value: isinstance(value, str | bytes),
    ("not a UUID",),
)


def _parse_json(text: str) -> Hashable:
    def freeze(value: Any) -> Hashable:
        if isinstance(value, list):
            return ("array", *map(freeze, value))
        if isinstance(value, tuple):
            return ("object", *((name, freeze(member)) for name, member in sorted(value, key=lambda pair: pair[0])))
        return (type(value).__name__, value)

    return freeze(json.loads(text, object_pairs_hook=tuple, parse_int=Decimal, parse_float=Decimal))


def _encode_set(text: str) -> str:
    members = json.loads(text)
    return ",".join(map(str, members)) if isinstance(members, list) else text


def _array(name: str) -> ColumnType:
    placeholder = f"array(select json_array_elements_text(%s::json))::{name}"
    return ColumnType(POSTGRESQL, name, placeholder=placeholder, select="to_json({})::text", is_carrier=True)


JSON: Final = Family(
    "json",
    (
        *_types(POSTGRESQL, "json", "jsonb", select="{}::text"),
        *_types(MARIADB, "json"),
        *_text_carriers(),
        *map(_array, ("integer[]", "text[]", "public.mood[]")),
        ColumnType(
            MARIADB,
            "set('a', 'b', 'c')",
            _encode_set,
            decode=lambda text: json.dumps(text.split(",") if text else []),
            is_carrier=True,
        ),
    ),
    (
        *("null", '"null"', "true", "1", "1.0", '"1"', "false", "0", '""', "{}", "[]", "[null]", "[1]", "[true]"),
        *("[1, 2]", "[1,2]", "[2, 1]", "[[1, 2]]", '["1"]', '["a"]', '["a", "b"]', '["b", "a"]', '["a,b"]', '["NULL"]'),
        *('{"a": 1, "b": 2}', '{"b":2,"a":1.0}', '{"a": 2, "b": 1}', '{"a": true}', '{"a": 1}', '{"a": 2, "a": 1}'),
        *('{"A": 1}', '{"a": null}', '{"a": {"bb": [], "c": {}}}', '{"a": {"c": {}, "bb": []}}', "[100]", "[1e2]"),
        *("[0.1]", "[0.10000000000000000001]", "[9007199254740992]", "[9007199254740993]", '["é"]', '["\\u00e9"]'),
        *('["😀"]', '["\\ud83d\\ude00"]', '["😁"]', '["\\\\"]', '["\\""]', '["\\u0000"]', '["a b"]', '["a  b"]'),
        *(json.dumps([_LONG, end]) for end in "ab"),
    ),
    _parse_json,
    invalid_in_sqlite=("{", "abc"),
)
ADDRESSES: Final = Family(
    "inet",
    (*_types(POSTGRESQL, "inet", decode=str), *_text_carriers()),
    ("10.0.0.1", "10.0.0.1/8", "10.0.0.1/24", "10.0.0.2", "::1", "2001:db8::1", "2001:DB8::1", "localhost"),
    str,
)
XML: Final = Family(
    "xml",
    (*_types(POSTGRESQL, "xml", select="{}::text"), *_text_carriers()),
    ("<a/>", "<a></a>", "<a> </a>", "<A/>", "<a>é😀</a>", "<a>&amp;</a>", "<a>", f"<a>{_LONG}</a>"),
    str,
)


def _native(engine: str, name: str, *values: Any, **options: Any) -> Family:
    select = "{}::text" if engine == POSTGRESQL else "{}"
    return Family(name or "untyped", _types(engine, name, select=select, **options), values)


def _point(srid: int, x: float, y: float) -> bytes:
    return struct.pack("<IBIdd", srid, 1, 1, x, y)


NATIVE_FAMILIES: Final = (
    _native(
        POSTGRESQL, "interval", "1 day", "24 hours", "1 mon", "30 days", "-1 day +1 hour", "-1 day -1 hour", "1 us"
    ),
    _native(POSTGRESQL, "int4range", "empty", "[1,2)", "[1,3)", "[1,)", "(,)"),
    _native(POSTGRESQL, "tstzrange", "empty", "[2024-01-02,2024-02-01)", "[2024-01-02,2024-02-01]", "[2024-01-02,)"),
    _native(POSTGRESQL, "int4multirange", "{}", "{[1,2)}", "{[1,2),[3,4)}"),
    _native(POSTGRESQL, "bit(4)", "0000", "0001", "1000"),
    _native(POSTGRESQL, "varbit", "", "0", "00", "1", "10"),
    _native(POSTGRESQL, "money", "0", "0.01", "-0.01", "1000", "92233720368547758.07"),
    _native(POSTGRESQL, "timetz", "12:00:00+00", "13:00:00+01", "12:00:00+01"),
    _native(POSTGRESQL, "point", "(0.3,1)", "(0.30000000000000004,1)", "(1,0.3)"),
    _native(POSTGRESQL, "box", "(1,1),(0,0)", "(2,2),(1,1)", "(2,2),(0,0)"),
    _native(POSTGRESQL, "macaddr", "08:00:2b:01:02:03", "08:00:2b:01:02:04"),
    _native(POSTGRESQL, "cidr", "10.0.0.0/8", "10.0.0.0/16", "::/0"),
    _native(POSTGRESQL, "tsvector", "", "a", "a:1", "a:1A", "a b"),
    _native(POSTGRESQL, "public.pair", "(,,)", '(,"",)', "(1,a,a)", "(1,a,b)", '(1,"a,\\\\",b)'),
    _native(POSTGRESQL, "public.pair[]", "{}", "{NULL}", '{"(,,)"}', '{"(1,a,a)"}', '{"(1,a,b)"}'),
    _native(POSTGRESQL, "integer[]", "{}", "{NULL}", "{1,2}", "[0:1]={1,2}", "{{1,2}}", "{{1},{2}}"),
    _native(POSTGRESQL, "text[]", "{}", '{""}', "{NULL}", '{"NULL"}', "{a,b}", '{"a,b"}'),
    _native(POSTGRESQL, "float8[]", "{0.3}", "{0.30000000000000004}", "{NaN}"),
    _native(POSTGRESQL, "bytea[]", "{}", "{a}", '{"\\\\x00"}'),
    _native(MARIADB, "bit(1)", 0, 1),
    _native(MARIADB, "bit(64)", 0, 1, 48, 2**63, 2**64 - 2, 2**64 - 1),
    _native(MARIADB, "year", 0, 2000, 1901, 2155),
    _native(MARIADB, "set('a', 'b', 'c')", "", "a", "a,b", "c"),
    _native(MARIADB, "geometry", _point(0, 1, 2), _point(4326, 1, 2), _point(3857, 1, 2), _point(0, 2, 1)),
    _native(MARIADB, "point", _point(0, 0.3, 2), _point(0, 0.1 + 0.2, 2), _point(4326, 0.3, 2)),
    _native(MARIADB, "inet6", "::", "::1", "::ffff:10.0.0.1", "2001:db8::1", is_mariadb_only=True),
    _native(SQLITE, "", 1, 1.0, "1", b"1", "1.0", 0, "", b"", 0.3, 0.1 + 0.2, 2**53 + 1, 2.0**53, "a\0b", "a\0c"),
)
COMMON_FAMILIES: Final = (NUMBERS, TEXTS, BYTES, TIMESTAMPS, DATES, TIMES, UUIDS, JSON, ADDRESSES, XML)

INTEGER_KEYS: Final = Family(
    "integer key",
    _INTEGER_TYPES,
    tuple(map(str, (*range(-2, 16), 1000, 2**31 - 1, 2**53, 2**53 + 1, 2**63 - 1, -(2**63), 2**64 - 1))),
    _parse_number,
    _is_number,
)
#: Small integers in a type that every engine can generate from a sequence.
COUNTERS: Final = Family(
    "counter",
    tuple(ColumnType(engine, "integer", int) for engine in ENGINES),
    tuple(map(str, range(24))),
    _parse_number,
    _is_number,
)
_TEXT_KEY_TYPES: Final = (
    *_types(POSTGRESQL, "text", "varchar(40)", "public.citext"),
    *_types(MARIADB, "varchar(40)", "varchar(40) collate utf8mb4_bin", "varchar(40) character set latin1"),
    *_types(SQLITE, "text", "text collate nocase"),
)
#: Text that is distinct in every collation.
TEXT_KEYS: Final = Family(
    "text key",
    _TEXT_KEY_TYPES,
    ("", "a", "B", "ab", "a,b", "it's", "\\", "%s", "NULL", "1", "01", "1.0", "é", "😀", "日本", "x\ny", '"', "z" * 40),
    str,
)
#: Text that is equal in some collations.
COLLIDING_KEYS: Final = Family(
    "colliding key",
    _TEXT_KEY_TYPES,
    ("", " ", "a", "A", "a ", "á", "b", "B", "ss", "ß", "😀", "😁", "c", "d", "e", "f", "g", "h"),
    str,
)
