"""Predicts what a SQLite column makes of a value, such as 7 of ``'007'``.

The rules are those of https://www.sqlite.org/datatype3.html and https://www.sqlite.org/stricttables.html.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from enum import Enum, auto
from functools import lru_cache
from typing import Final

_NUMBER_TEXT: Final = re.compile(r"\s*[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?\s*", re.ASCII)
#: The only class of values that each type of a strict table accepts. The type ANY accepts all.
_STRICT_CLASSES: Final = {"int": int, "integer": int, "real": float, "text": str, "blob": bytes}


class Affinity(Enum):
    """The storage class that a column prefers. SQLite's INTEGER affinity stores values as NUMERIC does."""

    NONE = auto()
    TEXT = auto()
    NUMERIC = auto()
    REAL = auto()


@lru_cache
def find_affinity(type_: str, *, is_strict: bool) -> Affinity:
    """Return the affinity of a declared type, which is given in lowercase."""
    if "int" in type_:
        return Affinity.NUMERIC
    if any(word in type_ for word in ("char", "clob", "text")):
        return Affinity.TEXT
    if "blob" in type_ or type_ == "untyped" or (is_strict and type_ == "any"):
        return Affinity.NONE
    if any(word in type_ for word in ("real", "floa", "doub")):
        return Affinity.REAL
    return Affinity.NUMERIC


def predict_stored_value(value: float | str | bytes, type_: str, *, is_strict: bool) -> int | float | str | bytes:
    """Return what a column of the declared type holds after ``value`` is written to it.

    SQLite may spell a float that becomes text differently.

    Raises:
        ValueError: The column is strict, and rejects the value.
    """
    stored = _apply_affinity(value, find_affinity(type_, is_strict=is_strict))
    if is_strict and not isinstance(stored, _STRICT_CLASSES.get(type_, object)):
        raise ValueError(f"it accepts only {type_} values")
    return stored


def _apply_affinity(value: float | str | bytes, affinity: Affinity) -> int | float | str | bytes:
    if affinity is Affinity.NONE or isinstance(value, bytes):
        return value
    if affinity is Affinity.TEXT:
        return str(value)
    if isinstance(value, str):
        if not _NUMBER_TEXT.fullmatch(value):
            return value
        value = _parse_number(value)
    if affinity is Affinity.REAL:
        return float(value)
    if type(value) is float and value.is_integer() and abs(value) < 2**63:
        return int(value)
    return value


def _parse_number(text: str) -> int | float:
    """Let SQLite convert the text, because it rounds some decimals differently from Python."""
    with closing(sqlite3.connect(":memory:")) as connection:
        number: int | float = connection.execute("select cast(? as numeric)", (text,)).fetchone()[0]
    return number
