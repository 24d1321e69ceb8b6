"""Defines the lossless, database-independent form in which values are copied and verified. This module does no I/O.

===================== =================================================================================
Kind                  Python value
===================== =================================================================================
NUMBER                ``int``, ``Decimal`` (with its scale) or ``float``
TEXT, JSON            ``str``. Bytes that are not valid UTF-8 are preserved as surrogate escapes.
BYTES                 ``bytes``
TIMESTAMP, DATE, TIME ``str`` in ISO 8601, because ``datetime`` cannot hold values such as ``infinity``
UUID                  ``str`` in lowercase with hyphens
NATIVE, DYNAMIC       Whatever the driver returned
===================== =================================================================================

A SQLite column, or a text column that is compared with UUIDs, can hold values that are not of the expected kind. Such
a value is :class:`Invalid`. It equals no valid value, and it is never copied.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

from gossiper_tools.tablediff.schema import Field, Kind

#: A value as a driver returns it.
RawValue = int | float | str | bytes | None


@dataclass(frozen=True, slots=True)
class Invalid:
    """A stored value that is not a valid value of the kind as which its column is compared."""

    raw: RawValue


Value = RawValue | Decimal | Invalid
#: The values of one row, in the order of the selection's fields.
Row = tuple[Value, ...]
#: A function that converts a value other than NULL.
Converter = Callable[[Any], Any]

#: The spellings of a UUID in a text column. PostgreSQL and MySQL evaluate the same pattern.
UUID_PATTERN: Final = "[0-9a-fA-F]{32}|[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
_UUID: Final = re.compile(UUID_PATTERN)
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?")
_TIME_PATTERN: Final = r"(?P<minutes>[0-9]{2}:[0-9]{2})(?:(?P<seconds>:[0-9]{2})(?P<fraction>\.[0-9]+)?)?"
_TIME: Final = re.compile(_TIME_PATTERN)
_TIMESTAMP: Final = re.compile(
    rf"(?P<date>[0-9]{{4}}-[0-9]{{2}}-[0-9]{{2}})(?:(?P<separator>[ T]){_TIME_PATTERN}"
    r"(?P<zone> ?(?:Z|[+-][0-9]{2}(?::[0-5][0-9])?))?)?"
)
_MIDNIGHT: Final = " 00:00:00"


# --- Reading values from columns that do not enforce their kind ---


def trim_fraction(text: str) -> str:
    """Remove the trailing zeros of a number's or a time's fractional part."""
    return text.rstrip("0").rstrip(".") if "." in text else text


def parse_uuid(raw: RawValue) -> Value:
    """Return the UUID that ``raw`` spells as 32 or 36 characters or as 16 bytes."""
    if isinstance(raw, bytes) and len(raw) == 16:
        return str(UUID(bytes=raw))
    return str(UUID(raw)) if isinstance(raw, str) and _UUID.fullmatch(raw) else Invalid(raw)


def _parse_number(raw: RawValue) -> Value:
    if isinstance(raw, int | float):
        return raw
    return Decimal(raw) if isinstance(raw, str) and _NUMBER.fullmatch(raw) else Invalid(raw)


def parse_timestamp(raw: RawValue) -> Value:
    """Return an ISO 8601 timestamp in UTC. Every digit of the fraction is kept."""
    if not isinstance(raw, str) or not (match := _TIMESTAMP.fullmatch(raw)):
        return Invalid(raw)
    text = f"{match['date']} {match['minutes'] or '00:00'}{match['seconds'] or ':00'}"
    if match["zone"]:
        try:
            text = datetime.fromisoformat(text + match["zone"].strip()).astimezone(UTC).isoformat(" ")[:19]
        except (OverflowError, ValueError):
            return Invalid(raw)
    return trim_fraction(text + (match["fraction"] or ""))


def _parse_date(raw: RawValue) -> Value:
    timestamp = parse_timestamp(raw)
    return timestamp[:10] if isinstance(timestamp, str) and timestamp.endswith(_MIDNIGHT) else Invalid(raw)


def _parse_time(raw: RawValue) -> Value:
    if not isinstance(raw, str) or not (match := _TIME.fullmatch(raw)):
        return Invalid(raw)
    return trim_fraction(f"{match['minutes']}{match['seconds'] or ':00'}{match['fraction'] or ''}")


def _parse_json(raw: RawValue) -> Value:
    # A column with numeric affinity, such as one that is declared JSON, stores the document 1.5 as a number.
    if isinstance(raw, int | float) and math.isfinite(raw):
        return repr(raw)
    return raw if isinstance(raw, str) else Invalid(raw)


#: The function that reads a value of a SQLite column as each kind.
DYNAMIC_PARSERS: Final[dict[Kind, Converter]] = {
    Kind.NUMBER: _parse_number,
    Kind.TEXT: lambda raw: raw if isinstance(raw, str) else Invalid(raw),
    Kind.BYTES: lambda raw: raw if isinstance(raw, bytes) else Invalid(raw),
    Kind.TIMESTAMP: parse_timestamp,
    Kind.DATE: _parse_date,
    Kind.TIME: _parse_time,
    Kind.UUID: parse_uuid,
    Kind.JSON: _parse_json,
    Kind.DYNAMIC: lambda raw: raw,
}


def convert_row(converters: Sequence[Converter], row: Sequence[Any]) -> tuple[Any, ...]:
    """Apply one converter to each value of ``row`` that is not NULL."""
    return tuple([None if value is None else convert(value) for convert, value in zip(converters, row, strict=True)])


# --- Comparing values ---


def format_number(value: float | Decimal) -> str:
    """Return a number without an exponent or trailing zeros: ``1.50`` becomes ``1.5`` and ``1e3`` becomes ``1000``."""
    if isinstance(value, int):
        return str(value)
    number = Decimal(repr(value)) if isinstance(value, float) else value
    text = trim_fraction(format(number, "f"))
    return "0" if text == "-0" else text


def normalize(value: Value, kind: Kind) -> Hashable:
    """Return an object that is equal for two values of ``kind`` if and only if the values are equal."""
    if kind is Kind.NUMBER and isinstance(value, int | float | Decimal):
        return format_number(value)
    if kind is Kind.JSON and isinstance(value, str):
        try:
            return ("json", _normalize_json(parse_json(value, object_pairs_hook=tuple)))
        except (ArithmeticError, RecursionError, ValueError):
            return value
    return value


def normalize_row(row: Row, fields: Sequence[Field]) -> tuple[Hashable, ...]:
    """Apply :func:`normalize` to each value of ``row``."""
    return tuple([normalize(value, field.kind) for value, field in zip(row, fields, strict=True)])


def parse_json(text: str, **options: Any) -> Any:
    """Parse a JSON document without rounding its numbers. ``NaN`` and ``Infinity`` are not valid JSON."""

    def reject_constant(name: str) -> None:
        raise ValueError(name)

    return json.loads(text, parse_float=Decimal, parse_int=Decimal, parse_constant=reject_constant, **options)


def _normalize_json(content: Any) -> Hashable:
    """Tag each node with its type, because Python considers True equal to 1. Duplicate keys keep their order."""
    if isinstance(content, tuple):
        members = sorted(content, key=lambda member: member[0])
        return ("object", tuple((name, _normalize_json(item)) for name, item in members))
    if isinstance(content, list):
        return ("array", tuple(map(_normalize_json, content)))
    if isinstance(content, Decimal):  # Decimal.normalize() would round, and an exponent may be too large to expand.
        sign, digits, exponent = content.as_tuple()
        significant = "".join(map(str, digits)).rstrip("0")
        return ("number", sign, significant, int(exponent) + len(digits) - len(significant)) if significant else 0
    return (type(content).__name__, content)


def find_differing_fields(first: Row, second: Row, fields: Sequence[Field]) -> list[int]:
    """Return the indices of the fields whose values differ between two rows."""
    return [
        index
        for index, (field, left, right) in enumerate(zip(fields, first, second, strict=True))
        # Python's equality is only a shortcut for identical types: it compares a float with a Decimal in binary.
        if not (type(left) is type(right) and left == right)
        and normalize(left, field.kind) != normalize(right, field.kind)
    ]


def format_value(value: Value, other: Value = None) -> str | None:
    """Return a value as human-readable text. A string is quoted if it would look like ``other``, which differs."""
    if value is None:
        return None
    if isinstance(value, Invalid):
        return format_value(value.raw, other)
    if isinstance(value, bytes):
        return f"0x{value.hex()}"
    if not isinstance(value, str):
        return format_number(value)
    text = value.encode(errors="surrogateescape").decode(errors="backslashreplace")
    return f"'{text}'" if not isinstance(other, str) and text == format_value(other) else text


def describe_key(fields: Sequence[Field], row: Row) -> dict[str, str | None]:
    """Return the leading values of ``row`` as text, by the names of ``fields``."""
    return {field.name: format_value(value) for field, value in zip(fields, row, strict=False)}


def format_key(key: Mapping[str, str | None]) -> str:
    """Return the text by which a message names a row, such as ``day 2026-01-31, shop 7``."""
    return ", ".join(f"{name} {value}" for name, value in key.items())


# --- Writing values to columns that do not enforce their kind ---


def choose_uuid_format(samples: Sequence[RawValue], default: str) -> Converter:
    """Return a function that spells a UUID as most of ``samples`` do, or else as ``hex``, ``bytes`` or ``text``."""
    valid = [raw for raw in samples if not isinstance(parse_uuid(raw), Invalid)]
    texts = [raw for raw in valid if isinstance(raw, str)]
    spellings = ["hex" if len(text) == 32 else "text" for text in texts] + ["bytes"] * (len(valid) - len(texts))
    spelling = _find_most_common(spellings, default)
    if spelling == "bytes":
        return lambda value: UUID(value).bytes
    change_case = str.upper if sum(map(str.isupper, texts)) > sum(map(str.islower, texts)) else str.lower
    return lambda value: change_case(value.replace("-", "") if spelling == "hex" else value)


def choose_time_format(kind: Kind, samples: Sequence[RawValue]) -> Converter:
    """Return a function that formats a timestamp, date or time like most of ``samples``.

    SQLite compares such values as text, so an application does not find a value that is formatted differently.
    """
    pattern = _TIME if kind is Kind.TIME else _TIMESTAMP
    matches = [match.groupdict() for raw in samples if isinstance(raw, str) and (match := pattern.fullmatch(raw))]
    default_separator = " " if kind is Kind.TIMESTAMP else ""
    separator = _find_most_common([match.get("separator") or "" for match in matches], default_separator)
    zone = _find_most_common([re.sub("[0-9]", "0", match.get("zone") or "").replace("-", "+") for match in matches], "")
    fractions = [match["fraction"] for match in matches if match["fraction"]]
    digits = _find_most_common([len(fraction) - 1 for fraction in fractions], 6)
    # Some libraries omit a fraction that is zero, and others always write one.
    has_zero_fraction = any(not fraction.strip(".0") for fraction in fractions) or 0 < len(fractions) == len(matches)

    def format_time(value: str) -> str:
        text = value + _MIDNIGHT if kind is Kind.DATE else value
        if not pattern.fullmatch(text):
            raise ValueError("SQLite has no notation for it")
        if kind is not Kind.TIME and not separator and text.endswith(_MIDNIGHT):
            return text[:10]
        whole, _, fraction = text.partition(".")
        suffix = f".{fraction:0<{digits}}" if fraction or has_zero_fraction else ""
        return f"{whole.replace(' ', separator or ' ')}{suffix}{zone}"

    return format_time


def _find_most_common(items: Sequence[Any], default: Any) -> Any:
    return Counter(items).most_common(1)[0][0] if items else default
