"""Checks the arguments of public methods before they have any effect.

A wrong type raises ``TypeError``, and an impossible value raises ``ValueError``. Every message names the argument.
Limits on what is sent to peers are checked by the core, which raises ``PublishError``.
"""

import math
from collections.abc import Mapping
from datetime import timedelta
from numbers import Integral, Real
from typing import Final, NoReturn

from gossiper.core.model.application_states import KEY_SYNTAX, is_valid_key
from gossiper.core.model.endpoints import canonical_endpoint
from gossiper.core.model.events import Where
from gossiper.errors import PublishError
from gossiper.limits import KEY_BYTES_MAX

#: The longest duration, about 30 years. Longer ones, including infinity, are shortened, because timers overflow.
SECONDS_MAX: Final = 1e9


def reject_type(name: str, value: object, expected: str) -> NoReturn:
    """Raise the ``TypeError`` for an argument that is not of the ``expected`` type."""
    advice = "; call its total_seconds() method" if isinstance(value, timedelta) and "seconds" in name else ""
    raise TypeError(f"{name} must be {expected}, got {type(value).__name__}{advice}")


def check_text(name: str, value: object, error: type[Exception] = ValueError) -> str:
    """Return ``value`` if it is a string that can be encoded as UTF-8. A lone surrogate raises ``error``."""
    if not isinstance(value, str):
        reject_type(name, value, "a string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise error(f"{name} is not valid Unicode: it contains a lone surrogate") from None
    return value


def check_flag(name: str, value: object, *, optional: bool = False) -> None:
    """Check that ``value`` is a bool, or None if it is ``optional``."""
    if not isinstance(value, bool) and not (optional and value is None):
        reject_type(name, value, "True, False or None" if optional else "True or False")


def check_count(name: str, value: object) -> int:
    """Return ``value`` if it is an integer that is not negative."""
    if isinstance(value, bool) or not isinstance(value, int | Integral):
        reject_type(name, value, "an integer")
    if (count := int(value)) < 0:
        raise ValueError(f"{name} must not be negative")
    return count


def check_number(name: str, value: object) -> float:
    """Return ``value`` as a float if it is a number other than NaN. Its magnitude is limited to ``SECONDS_MAX``."""
    if isinstance(value, bool) or not isinstance(value, Real):
        reject_type(name, value, "a number")
    try:
        number = float(value)
    except OverflowError:
        number = -math.inf if value < 0 else math.inf
    if math.isnan(number):
        raise ValueError(f"{name} must be a number, got NaN")
    return max(-SECONDS_MAX, min(number, SECONDS_MAX))


def check_seconds(name: str, value: object, *, allow_zero: bool = True) -> float:
    """Return ``value`` as a float if it is a duration in seconds."""
    seconds = check_number(name, value)
    if seconds < 0 or (seconds == 0 and not allow_zero):
        raise ValueError(f"{name} must be {'at least' if allow_zero else 'above'} 0, got {seconds:g}")
    return seconds


def check_endpoint(name: str, value: object) -> str:
    """Return the canonical form of ``value`` if it is a ``host:port``."""
    text = check_text(name, value)
    try:
        return canonical_endpoint(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def check_payload(value: object) -> bytes:
    """Return the bytes of a payload. A string is encoded as UTF-8."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if not isinstance(value, str):
        reject_type("payload", value, "a string or bytes")
    return check_text("payload", value, PublishError).encode()


def check_values(values: object) -> dict[str, str | None]:
    """Return a copy of the metadata to publish, in which None stands for a deletion."""
    if not isinstance(values, Mapping):
        reject_type("values", values, 'a mapping such as {"role": "web"}')
    return {
        check_text("each key of values", key, PublishError): (
            None if value is None else check_text(f"values[{key!r}]", value, PublishError)
        )
        for key, value in values.items()
    }


def check_where(where: object) -> Where:
    """Return the pairs of a metadata filter, sorted by key. A key that no member could publish is an error."""
    if where is None:
        return ()
    if not isinstance(where, Mapping):
        reject_type("where", where, 'a mapping such as {"role": "web"}')
    for key, value in where.items():
        if not is_valid_key(check_text("each key of where", key)) or len(key) > KEY_BYTES_MAX:
            raise ValueError(f"invalid key {key!r} in where: expected {KEY_SYNTAX}")
        check_text(f"where[{key!r}]", value)
    return tuple(sorted(where.items()))
