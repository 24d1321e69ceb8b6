"""Predicts from a column's declaration that it would round or reject a value. This module does no I/O.

A dry run cannot write a value and read it back, as a repair does. Both apply these checks, so that they agree.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

from gossiper_tools.tablediff.schema import Field, Kind
from gossiper_tools.tablediff.values import format_number

#: The expressions over ``information_schema.columns`` for the first four attributes of a :class:`Capacity`.
CAPACITY_SQL: Final = """is_nullable = 'YES', character_maximum_length + 0, numeric_precision + 0,
    coalesce(numeric_scale, datetime_precision) + 0"""
_BITS_BY_TYPE: Final = {
    "int2": 16,
    "int4": 32,
    "int8": 64,
    "tinyint": 8,
    "smallint": 16,
    "mediumint": 24,
    "int": 32,
    "bigint": 64,
}
_FRACTION: Final = re.compile(r"\.([0-9]+)")


@dataclass(frozen=True, slots=True)
class Capacity:
    """The limits of a column, as ``information_schema.columns`` reports them. None stands for no limit."""

    is_nullable: bool
    length: int | None = None
    precision: int | None = None
    scale: int | None = None
    """The number of decimal places of a number, or of the seconds of a time."""
    is_unsigned: bool = False

    def check(self, field: Field, value: Any) -> None:
        """Raise ``ValueError`` or ``OverflowError`` if the column would not store ``value`` exactly."""
        kind = field.column.kind
        if kind is Kind.FLOAT:
            _check_float(field.column.type, value)
        elif kind is Kind.NUMBER:
            self._check_number(field.column.type, format_number(value))
        elif kind in (Kind.TIMESTAMP, Kind.TIME):
            self._check_scale(value)
        elif field.kind is kind and kind in (Kind.TEXT, Kind.BYTES):
            self._check_string(field.column.type, value)

    def _check_scale(self, text: str) -> None:
        if self.scale is not None and (match := _FRACTION.search(text)) and len(match[1]) > self.scale:
            raise ValueError(f"it would be rounded to {self.scale} decimal places")

    def _check_number(self, type_: str, text: str) -> None:
        self._check_scale(text)
        if (number := Decimal(text)).is_nan():
            return
        if bits := _BITS_BY_TYPE.get(type_):
            lowest = 0 if self.is_unsigned else -(2 ** (bits - 1))
            if not lowest <= number < lowest + 2**bits:
                raise ValueError("it is out of range")
        elif self.precision is not None and self.scale is not None:
            digit_count = self.precision - self.scale
            if digit_count >= 0 and number.copy_abs() >= 10**digit_count:
                raise ValueError("it is out of range")

    def _check_string(self, type_: str, value: Any) -> None:
        if self.length is not None and len(value) > self.length:
            raise ValueError(f"it is too long for a length of {self.length}")
        if type_ in ("char", "bpchar") and value.endswith(" "):
            raise ValueError("its trailing spaces would be dropped")
        if type_ == "binary" and len(value) != self.length:
            raise ValueError("it would be padded with zeros")


def _check_float(type_: str, value: Any) -> None:
    layout = "<f" if type_ in ("float", "float4") else "<d"
    (stored,) = struct.unpack(layout, struct.pack(layout, float(value)))
    if format_number(stored) != format_number(value):
        raise ValueError(f"it would be rounded to {stored!r}")
