"""Values of SQLite as text of a kind, as the servers write it themselves. No I/O.

SQLite has neither decimals nor dates: applications keep them as text or as numbers, each in its own way. A value that
is no number, date and so on comes back quoted, and so differs from every one that is.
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


def number(value: Value) -> str:
    """``1.50`` and ``1.5`` are ``1.5``, ``1e3`` is ``1000``."""
    exact = Decimal(repr(value) if isinstance(value, float) else value)  # type: ignore[arg-type]  # bytes raise
    if not exact.is_finite():
        return {"inf": "Infinity", "-inf": "-Infinity"}.get(str(float(exact)), "NaN")
    text = format(exact, "f")
    if "." in text:
        text = text.rstrip("0").rstrip(".")
    return "0" if text == "-0" else text


def plain_time(moment: datetime | time) -> str:
    """Without a ``T``, without zeros at the end."""
    text = moment.replace(tzinfo=None).isoformat(*[" "] * isinstance(moment, datetime))
    return text.rstrip("0") if moment.microsecond else text


def timestamp(value: Value) -> str:
    """``2026-01-31T12:00:00.500+01:00`` is ``2026-01-31 11:00:00.5``."""
    moment = datetime.fromisoformat(value)  # type: ignore[arg-type]  # others raise
    return plain_time(moment if moment.tzinfo is None else moment.astimezone(UTC))


def day(value: Value) -> str:
    """Midnight counts as the day."""
    moment = datetime.fromisoformat(value)  # type: ignore[arg-type]  # others raise
    return date.isoformat(moment) if moment.time() == time() else plain_time(moment)


def clock(value: Value) -> str:
    """A time of the day."""
    return plain_time(time.fromisoformat(value))  # type: ignore[arg-type]  # others raise


def uuid(value: Value) -> str:
    """In lower case with hyphens, also from 16 bytes."""
    return str(UUID(bytes=value) if isinstance(value, bytes) else UUID(value))  # type: ignore[arg-type]  # others raise


def plain_json(value: Value) -> str:
    """As PostgreSQL writes ``jsonb``."""
    return json.dumps(_ordered(json.loads(value)), ensure_ascii=False)  # type: ignore[arg-type]  # others raise


def _ordered(content: Any) -> Any:
    if isinstance(content, dict):
        # The order of PostgreSQL and MySQL: short names first.
        names = sorted(content, key=lambda name: (len(name.encode()), name.encode()))
        return {name: _ordered(content[name]) for name in names}
    return [_ordered(one) for one in content] if isinstance(content, list) else content


def _converting(convert: Callable[[Value], str]) -> Callable[[Value], str | None]:
    def converted(value: Value) -> str | None:
        try:
            return None if value is None else convert(value)
        except (AttributeError, InvalidOperation, TypeError, ValueError):
            text = value.hex() if isinstance(value, bytes) else str(value)
            return "'" + text.replace("\\", "\\\\").replace("|", "\\x7c") + "'"

    return converted


#: To be registered in SQLite.
CONVERSIONS: Final = {
    kind: _converting(convert)
    for kind, convert in (
        (Kind.NUMBER, number),
        (Kind.FLOAT, number),
        (Kind.TIMESTAMP, timestamp),
        (Kind.DATE, day),
        (Kind.TIME, clock),
        (Kind.UUID, uuid),
        (Kind.JSON, plain_json),
    )
}
