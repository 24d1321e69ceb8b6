"""Converts between the keys and values of an application, and the bytes of a row store.

A ``str`` or an ``int`` starts with the byte 0xFF and a letter for its type. ``bytes`` stay as they are, unless they
look like such an encoding, and then get a prefix too. Every byte string is thus the encoding of exactly one field,
so a database can hold any row of another store. The encoding is stored data, and determines the token of a key.
"""

from contextlib import suppress
from typing import Final, TypeAlias

Field: TypeAlias = str | bytes | int

_STR: Final = b"\xffs"
_INT: Final = b"\xffi"
_BYTES: Final = b"\xffb"


def encode_field(field: object) -> bytes:
    """Return the encoding of a key or a value, or raise ``TypeError``, or ``ValueError`` for a lone surrogate."""
    if type(field) is bytes and field[:1] != b"\xff":
        return field
    if isinstance(field, str):
        return _STR + field.encode()
    if isinstance(field, (bytes, bytearray, memoryview)):
        data = bytes(field)
        return data if decode_field(data) is data else _BYTES + data
    if type(field) is int:
        return b"%b%d" % (_INT, field)
    raise TypeError(f"a key must be str, bytes or int, got the {type(field).__name__} {field!r:.200}")


def encode_value(key: object, value: object) -> bytes:
    """Return the encoding of the value of ``key``, as :func:`encode_field` does. A ``TypeError`` names the key."""
    try:
        return encode_field(value)
    except TypeError:
        problem = f"the value of the key {key!r:.200} must be str, bytes or int, got {type(value).__name__}"
        advice = "to remove the key, call delete()" if value is None else "convert it, for example with json.dumps()"
        raise TypeError(f"{problem}; {advice}") from None


def decode_field(data: bytes) -> Field:
    """Return the key or the value that ``data`` encodes."""
    if data[:1] != b"\xff":
        return data
    start = 0
    while data.startswith(_BYTES, start):
        start += len(_BYTES)
    tag, content = data[start : start + 2], data[start + 2 :]
    with suppress(ValueError):
        field = content.decode() if tag == _STR else int(content) if tag == _INT else None
        if isinstance(field, str) or (field is not None and b"%d" % field == content):
            return data[len(_BYTES) :] if start else field
    return data
