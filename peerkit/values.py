"""Encodes the values that applications exchange: JSON values and bytes. Decoding never runs code, unlike unpickling."""

import json
from typing import Any, Final

_JSON_TAG: Final = b"j"
_BYTES_TAG: Final = b"b"
#: The bytes that an encoded value has in addition to its JSON text or its own bytes. Limits do not count them.
TAG_BYTES: Final = 1
#: The deepest nesting of lists and dictionaries. A deeper value might be encoded here, but overflow a reader's stack.
DEPTH_MAX: Final = 64
#: With these options, ``json.dumps`` would create an encoder for each value.
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def encode_value(value: object) -> bytes:
    """Return the encoding of bytes or of a JSON value.

    Raises:
        TypeError: The value would not be equal after decoding, such as a tuple or a dictionary with integer keys.
        ValueError: The value has an infinite number or NaN, or is nested too deeply.
    """
    if isinstance(value, bytes):
        return _BYTES_TAG + value
    _check_structure(value, DEPTH_MAX)
    text = _ENCODER.encode(value)
    return _JSON_TAG + text.encode(errors="surrogatepass")


def decode_value(data: bytes) -> Any:
    """Return a new copy of the value that ``data`` encodes.

    Raises:
        ValueError: The data is malformed.
    """
    tag, payload = data[:TAG_BYTES], data[TAG_BYTES:]
    if tag == _BYTES_TAG:
        return payload
    if tag != _JSON_TAG:
        raise ValueError(f"invalid value: unknown tag {tag!r}")
    try:
        return json.loads(payload.decode(errors="surrogatepass"))
    except RecursionError:
        raise ValueError("invalid value: it is nested too deeply") from None


def _check_structure(value: object, depth_left: int) -> None:
    if value is None or isinstance(value, (str, int, float)):
        return
    if not isinstance(value, (list, dict)):
        raise TypeError(
            f"expected bytes, or a value made of dict, list, str, int, float, bool and None, got {type(value).__name__}"
        )
    if not depth_left:
        raise ValueError(f"a value must not contain itself, or be nested more than {DEPTH_MAX} levels deep")
    # The json module would silently convert other keys to strings.
    if isinstance(value, dict) and not all(isinstance(key, str) for key in value):
        raise TypeError("the keys of a dictionary in a value must be strings")
    items = value.values() if isinstance(value, dict) else value
    for item in items:
        _check_structure(item, depth_left - 1)
