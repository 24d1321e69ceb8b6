"""Converts SQLite values to the canonical text that the database servers produce. This module does no I/O.

SQLite has no decimal or date types, so applications store such values as text or numbers in various formats. A value
that cannot be parsed as the expected kind is returned in quotes, so that it never equals a valid value.

The ``normalize_*`` functions raise an exception if their argument has the wrong type or format. ``CONVERTERS`` handles
those errors.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import UTC, date, datetime, time
from decimal import Decimal, InvalidOperation
from typing import Any, Final
from uuid import UUID

from antientropy.tables.schema import Kind

Value = int | float | str | bytes | None


def normalize_number(value: Value) -> str:
    """Return a number without an exponent or trailing zeros: ``1.50`` becomes ``1.5`` and ``1e3`` becomes ``1000``."""
    decimal = Decimal(repr(value) if isinstance(value, float) else value)  # type: ignore[arg-type]
    if not decimal.is_finite():
        return {"inf": "Infinity", "-inf": "-Infinity"}.get(str(float(decimal)), "NaN")
    text = format(decimal, "f")
    if "." in text:
        text = text.rstrip("0").rstrip(".")
    return "0" if text == "-0" else text


def format_time(moment: datetime | time) -> str:
    """Format a time or timestamp as in ``2026-01-31 12:00:00.5``, with no time zone or trailing fractional zeros."""
    text = moment.replace(tzinfo=None).isoformat(*[" "] * isinstance(moment, datetime))
    return text.rstrip("0") if moment.microsecond else text


def normalize_timestamp(value: Value) -> str:
    """Return a timestamp in UTC: ``2026-01-31T12:00:00.500+01:00`` becomes ``2026-01-31 11:00:00.5``."""
    moment = datetime.fromisoformat(value)  # type: ignore[arg-type]
    return format_time(moment if moment.tzinfo is None else moment.astimezone(UTC))


def normalize_date(value: Value) -> str:
    """Return a date in ISO 8601. The time of day is kept unless it is midnight."""
    moment = datetime.fromisoformat(value)  # type: ignore[arg-type]
    return date.isoformat(moment) if moment.time() == time() else format_time(moment)


def normalize_time(value: Value) -> str:
    """Return a time of day in ISO 8601, without trailing fractional zeros."""
    return format_time(time.fromisoformat(value))  # type: ignore[arg-type]


def normalize_uuid(value: Value) -> str:
    """Return a UUID, given as a string or as 16 bytes, in lowercase with hyphens."""
    return str(UUID(bytes=value) if isinstance(value, bytes) else UUID(value))  # type: ignore[arg-type]


def normalize_json(value: Value) -> str:
    """Return a JSON document formatted the way PostgreSQL formats ``jsonb``."""
    return json.dumps(_sort_json_keys(json.loads(value)), ensure_ascii=False)  # type: ignore[arg-type]


def _sort_json_keys(content: Any) -> Any:
    if isinstance(content, dict):
        # PostgreSQL and MySQL sort object keys by length first, then bytewise.
        names = sorted(content, key=lambda name: (len(name.encode()), name.encode()))
        return {name: _sort_json_keys(content[name]) for name in names}
    return [_sort_json_keys(item) for item in content] if isinstance(content, list) else content


def _with_fallback(convert: Callable[[Value], str]) -> Callable[[Value], str | None]:
    """Wrap ``convert`` so that it passes NULL through and quotes the values that it cannot parse."""

    def convert_or_quote(value: Value) -> str | None:
        try:
            return None if value is None else convert(value)
        except (AttributeError, InvalidOperation, TypeError, ValueError):
            text = value.hex() if isinstance(value, bytes) else str(value)
            return "'" + text.replace("\\", "\\\\").replace("|", "\\x7c") + "'"

    return convert_or_quote


#: The converter for each kind. The SQLite dialect registers them as the SQL functions ``as_<kind>``.
CONVERTERS: Final = {
    kind: _with_fallback(convert)
    for kind, convert in (
        (Kind.NUMBER, normalize_number),
        (Kind.FLOAT, normalize_number),
        (Kind.TIMESTAMP, normalize_timestamp),
        (Kind.DATE, normalize_date),
        (Kind.TIME, normalize_time),
        (Kind.UUID, normalize_uuid),
        (Kind.JSON, normalize_json),
    )
}
