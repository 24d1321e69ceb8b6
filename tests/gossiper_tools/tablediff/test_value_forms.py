"""Tests for how values are parsed, compared and formatted without a database."""

from __future__ import annotations

from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossiper_tools.tablediff.schema import Column, Field, Kind
from gossiper_tools.tablediff.values import (
    DYNAMIC_PARSERS,
    Invalid,
    choose_time_format,
    choose_uuid_format,
    convert_row,
    find_differing_fields,
    format_number,
    format_value,
    normalize_row,
)

UUID = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"
HEX = UUID.replace("-", "")
NUMBERS = st.integers(-20, 20) | st.decimals(
    allow_nan=False, allow_infinity=False, min_value=-20, max_value=20, places=2
)


def are_equal(kind: Kind, first: Any, second: Any) -> bool:
    fields = [Field(Column("v", "", kind), kind)]
    is_equal = not find_differing_fields((first,), (second,), fields)
    assert is_equal == (normalize_row((first,), fields) == normalize_row((second,), fields))
    return is_equal


@given(NUMBERS, NUMBERS)
def test_numbers_are_equal_exactly_if_their_fractions_are(first: Decimal, second: Decimal) -> None:
    assert are_equal(Kind.NUMBER, first, second) == (Fraction(first) == Fraction(second))
    assert are_equal(Kind.JSON, str(first), f"{second * 100}e-2") == (Fraction(first) == Fraction(second))
    assert Fraction(format_number(first)) == Fraction(first)


@pytest.mark.parametrize(
    ("kind", "first", "second", "expected"),
    [
        (Kind.NUMBER, 0.1, Decimal("0.10"), True),
        (Kind.NUMBER, 0.1, Decimal("0.1000000000000000055511151231257827021181583404541015625"), False),
        (Kind.NUMBER, -0.0, 0, True),
        (Kind.NUMBER, float("nan"), Decimal("NaN"), True),
        (Kind.NUMBER, 1e22, 10**22, True),
        (Kind.NUMBER, Invalid("1 "), 1, False),
        (Kind.TEXT, "[1]", "[ 1]", False),
        (Kind.JSON, '{"a": 1, "b": [-0]}', '{"b":[0.0],"a":10e-1}', True),
        (Kind.JSON, '{"a": 1, "a": 2}', '{"a": 2, "a": 1}', False),
        (Kind.JSON, "{}", "[]", False),
        (Kind.JSON, "[1]", "[-1]", False),
        (Kind.JSON, "10", "100", False),
        (Kind.JSON, "false", "0", False),
        (Kind.JSON, "null", None, False),
        (Kind.JSON, '"x"', "x", False),
        (Kind.JSON, "[NaN]", "[ NaN]", False),
    ],
)
def test_equality(kind: Kind, first: Any, second: Any, *, expected: bool) -> None:
    assert are_equal(kind, first, second) == expected


@pytest.mark.parametrize(
    ("kind", "valid", "invalid"),
    [
        (Kind.NUMBER, {1: 1, 1.5: 1.5, "-1.50": Decimal("-1.50")}, ["007", "1_0", " 1", "1\n", "NaN", b"1"]),
        (Kind.TEXT, {"a": "a"}, [1, b"a"]),
        (Kind.BYTES, {b"a": b"a"}, ["a", 1]),
        (Kind.UUID, {HEX.upper(): UUID, UUID: UUID, bytes.fromhex(HEX): UUID}, [f"{{{UUID}}}", HEX[1:], b"a", 1]),
        (Kind.JSON, {"[1]": "[1]", 1.5: "1.5"}, [b"1", float("inf")]),
        (
            Kind.DATE,
            {"2026-01-02": "2026-01-02", "2026-01-02T00:00Z": "2026-01-02"},
            ["2026-01-02 00:00:01", "20260102", 5],
        ),
        (Kind.TIME, {"10:00": "10:00:00", "10:00:05.50": "10:00:05.5"}, ["10:00+01:00", "10", 10]),
        (
            Kind.TIMESTAMP,
            {
                "2026-01-02": "2026-01-02 00:00:00",
                "2026-01-02T00:30:10.1234567890 +01:00": "2026-01-01 23:30:10.123456789",
            },
            ["0001-01-01 00:00+01", "2026-02-31 00:00Z", "infinity", 1767225600],
        ),
        (Kind.DYNAMIC, {b"a": b"a"}, []),
    ],
)
def test_sqlite_value_is_parsed_strictly(kind: Kind, valid: dict[Any, Any], invalid: list[Any]) -> None:
    values = [None, *valid, *invalid]
    assert convert_row([DYNAMIC_PARSERS[kind]] * len(values), values) == (None, *valid.values(), *map(Invalid, invalid))


@pytest.mark.parametrize(
    ("samples", "default", "expected"),
    [
        ([], "text", UUID),
        (["invalid"], "hex", HEX),
        ([HEX.upper(), HEX.upper(), UUID], "text", HEX.upper()),
        ([UUID.upper(), UUID], "hex", UUID),
        ([bytes(16), bytes(16), UUID], "text", bytes.fromhex(HEX)),
    ],
)
def test_uuid_is_spelled_like_most_others(samples: list[Any], default: str, expected: object) -> None:
    assert choose_uuid_format(samples, default)(UUID) == expected


@pytest.mark.parametrize(
    ("kind", "samples", "value", "expected"),
    [
        (Kind.TIMESTAMP, [], "2026-01-02 00:00:00", "2026-01-02 00:00:00"),
        (Kind.TIMESTAMP, [5], "2026-01-02 03:04:05.6", "2026-01-02 03:04:05.600000"),
        (Kind.TIMESTAMP, ["2020-01-01"], "2026-01-02 00:00:00", "2026-01-02"),
        (Kind.TIMESTAMP, ["2020-01-01"], "2026-01-02 03:00:00", "2026-01-02 03:00:00"),
        (Kind.TIMESTAMP, ["2020-01-01T01:00:00.123-05:00"], "2026-01-02 03:00:00", "2026-01-02T03:00:00.000+00:00"),
        (Kind.DATE, [], "2026-01-02", "2026-01-02"),
        (Kind.TIME, ["01:00:00.12", "01:00:00"], "03:00:00", "03:00:00"),
        (Kind.TIME, ["01:00:00.00", "01:00:00"], "03:00:00", "03:00:00.00"),
        (Kind.TIME, ["01:00:00.12"], "00:00:00.1234", "00:00:00.1234"),
    ],
)
def test_time_is_formatted_like_most_others(kind: Kind, samples: list[Any], value: str, expected: str) -> None:
    assert choose_time_format(kind, samples)(value) == expected


def test_time_without_a_notation_is_rejected() -> None:
    with pytest.raises(ValueError, match="notation"):
        choose_time_format(Kind.DATE, [])("infinity")


def test_different_values_are_displayed_differently() -> None:
    pairs: list[tuple[Any, Any]] = [
        ("1", 1),
        (Invalid("1"), 1),
        ("1", "1"),
        (b"\xff", 1),
        ("\udcff", None),
        (1.50, "a"),
        (None, 1),
    ]
    assert [format_value(*pair) for pair in pairs] == ["'1'", "'1'", "1", "0xff", "\\xff", "1.5", None]
