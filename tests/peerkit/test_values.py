"""Tests of the encoding of the values that applications exchange."""

import math
import pickle

import pytest

from peerkit.values import DEPTH_MAX, TAG_BYTES, decode_value, encode_value

JSON_TAG = encode_value(0)[:TAG_BYTES]


def nest(depth: int) -> object:
    value: object = 0
    for level in range(depth):
        value = [value] if level % 2 else {"key": value}
    return value


@pytest.mark.parametrize(
    "value",
    [
        *(None, True, False, 0, 1, -(2**80), 1.0, -0.0, 0.1, 5e-324),
        *("", "null", "\0\n", "ü😀", "\ud800", "\ud83d\ude00"),
        *(b"", b"null", b"\xff\0", encode_value(1)),
        *([], {}, [1, [None]], {"b": 1, "": {"a": [True]}}),
    ],
    ids=ascii,
)
def test_value_keeps_its_type_and_content(value: object) -> None:
    assert ascii(decode_value(encode_value(value))) == ascii(value)


@pytest.mark.parametrize("value", [(1,), [(1,)], {1}, {1: 2}, {"a": {None: 2}}, [b""], {"a": b""}, bytearray(), 1j])
def test_value_that_would_change_is_rejected(value: object) -> None:
    with pytest.raises(TypeError):
        encode_value(value)


@pytest.mark.parametrize("value", [math.nan, math.inf, [-math.inf], {"a": math.nan}])
def test_number_that_json_lacks_is_rejected(value: object) -> None:
    with pytest.raises(ValueError, match="JSON"):
        encode_value(value)


def test_nesting_is_limited() -> None:
    assert decode_value(encode_value(nest(DEPTH_MAX))) == nest(DEPTH_MAX)
    cycle: list[object] = []
    cycle.append(cycle)
    for value in (nest(DEPTH_MAX + 1), cycle):
        with pytest.raises(ValueError, match="nested"):
            encode_value(value)


def test_size_is_that_of_the_bytes_or_of_compact_utf8_json() -> None:
    assert len(encode_value(bytes(100))) == 100 + TAG_BYTES
    assert len(encode_value({"ü": [1, 2]})) == len('{"ü":[1,2]}'.encode()) + TAG_BYTES


@pytest.mark.parametrize(
    "data",
    [b"", b"?1", pickle.dumps(1), JSON_TAG, JSON_TAG + b"[1", JSON_TAG + b'"\xff"', JSON_TAG + b"[" * 1_000_000],
    ids=["empty", "unknown tag", "pickle", "no text", "truncated", "not UTF-8", "deep"],
)
def test_malformed_data_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the json module words most of these
        decode_value(data)
