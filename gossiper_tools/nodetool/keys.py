"""Computes the tokens of keys. This repeats the encoding of ``antientropy``, which nodetool must not import."""

import os
from contextlib import suppress

from xxhash import xxh3_64_intdigest

Key = str | bytes | int


def encode_key(key: Key) -> bytes:
    """Return the bytes of a key without its type. An integer is written in decimal."""
    return key if isinstance(key, bytes) else os.fsencode(str(key))


def compute_token(key: Key, *, is_typed: bool) -> int:
    """Return the token of a key. ``is_typed`` is True for an application's store, which hashes the key's type too."""
    prefix = {str: b"s", bytes: b"b", int: b"i"}[type(key)] if is_typed else b""
    return xxh3_64_intdigest(prefix + encode_key(key))


def list_possible_keys(argument: str) -> list[Key]:
    """Return each key that a command-line argument can mean, starting with its bytes."""
    keys: list[Key] = [encode_key(argument)]
    with suppress(ValueError):  # An argument that is not UTF-8 is neither text nor a number.
        keys.append(encode_key(argument).decode())
        keys.append(int(argument))
    return keys
