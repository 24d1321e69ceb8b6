"""Checks the types of the arguments of the public classes."""

from collections.abc import Iterable
from numbers import Integral, Real
from types import GenericAlias
from typing import Any, get_args


def check_type(name: str, value: object, expected: Any, advice: str = "") -> Any:
    """Return the argument `name` as the `expected` type.

    `expected` is a class, a union of classes, or ``tuple[Item, ...]``, to which any iterable but a string is converted.
    NumPy's numbers become Python's, which do not overflow. A bool is not a number.

    Raises:
        TypeError: The value has another type. The message ends with `advice`.
    """
    if type(value) is expected:
        return value
    if isinstance(expected, GenericAlias):
        item_type = expected.__args__[0]
        if isinstance(value, str | bytes) or not isinstance(value, Iterable):
            raise TypeError(f"{name} must be a list of {item_type.__name__}, got {type(value).__name__}")
        item_name = f"each item of {name}"
        return tuple([item if type(item) is item_type else check_type(item_name, item, item_type) for item in value])
    if not isinstance(value, bool):
        if isinstance(value, expected):
            return value
        if isinstance(value, Integral if expected is int else Real) and expected in {int, float}:
            return expected(value)
    names = " or ".join(kind.__name__ for kind in get_args(expected) or [expected]).replace("NoneType", "None")
    raise TypeError(f"{name} must be {names}, got {type(value).__name__}{advice and f'; {advice}'}")
