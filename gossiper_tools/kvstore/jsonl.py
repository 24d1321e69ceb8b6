"""Converts rows to human-readable text, and to and from JSON Lines (one ``{"key": ..., "value": ...}`` per line).

Keys and values are bytes, but JSON only has strings. Data that is not valid UTF-8 is therefore written as Base64 under
``key_base64`` or ``value_base64``, so that every row survives a round trip through ``scan --output json`` and ``load``.
"""

from __future__ import annotations

import base64
import binascii
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final

from antientropy.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from gossiper_tools.kvstore.client import KeyValue, KeyValueClient, Mutation
from gossiper_tools.kvstore.errors import InputError, KvStoreError
from gossiper_tools.kvstore.limits import REQUEST_BYTES_MAX
from peerkit.text import format_count

#: The maximum length of an input line: the largest key and value with every byte escaped, plus the field names.
_LINE_BYTES_MAX: Final = (VALUE_BYTES_MAX + KEY_BYTES_MAX) * 6 + 4096
_BATCH_ROWS: Final = 500


def encode_field(name: str, content: bytes) -> dict[str, str]:
    """Return ``content`` as the JSON field ``name``, or as ``<name>_base64`` if it is not valid UTF-8."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(content).decode("ascii")}


def row_to_json(row: KeyValue) -> dict[str, Any]:
    """Return the JSON object that ``--output json`` prints for a row."""
    value = {} if row.deleted else encode_field("value", row.value)
    return {**encode_field("key", row.key), **value, "version": row.version, "deleted": row.deleted}


def escape_bytes(content: bytes) -> str:
    """Decode bytes for display on one line, escaping tabs, line breaks and other unprintable characters."""
    text = content.decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)


def load_file(client: KeyValueClient, path: Path) -> int:
    """Load rows from a file (or stdin if ``path`` is "-") into the store. For duplicate keys, the last row wins.

    Returns:
        The number of rows written.

    Raises:
        InputError: The file cannot be read, or a line is invalid. The rows before that line have been written.
        KvStoreError: A write failed. The message includes the number of rows written.
    """
    rows_written = 0
    try:
        with sys.stdin.buffer if path == Path("-") else path.open("rb") as file:
            for batch in split_into_batches(read_rows(file, path)):
                client.write(batch)
                rows_written += len(batch)
    except OSError as error:
        raise InputError(f"cannot read {path}: {error.strerror}") from None
    except KvStoreError as error:
        raise type(error)(f"{error} ({format_count(rows_written, 'row')} written)", error.reason) from None
    return rows_written


def split_into_batches(rows: Iterator[Mutation]) -> Iterator[list[Mutation]]:
    """Group rows into batches that each fit in one call. If a row is invalid, yield the rows before it and raise."""
    batch: list[Mutation] = []
    batch_bytes = 0
    try:
        for row in rows:
            row_bytes = len(row.key) + len(row.value)
            if len(batch) >= _BATCH_ROWS or batch_bytes + row_bytes > REQUEST_BYTES_MAX:
                yield batch
                batch, batch_bytes = [], 0
            batch.append(row)
            batch_bytes += row_bytes
    except InputError:
        if batch:
            yield batch
        raise
    if batch:
        yield batch


def read_rows(file: IO[bytes], path: Path) -> Iterator[Mutation]:
    """Yield the mutation of each row in a file."""
    line_number = 0
    while line := file.readline(_LINE_BYTES_MAX + 1):
        line_number += 1
        location = f"{path}:{line_number}"
        if len(line) > _LINE_BYTES_MAX:
            raise InputError(f"{location}: the line exceeds the limit of {_LINE_BYTES_MAX} bytes")
        if not line.strip():
            continue
        try:
            record = json.loads(line)
            if not isinstance(record, dict):
                raise InputError(f"{location}: expected a JSON object, got {type(record).__name__}")
            yield _parse_row(record, location)
        except (binascii.Error, UnicodeEncodeError) as error:
            raise InputError(f"{location}: {error}") from None
        except (ValueError, RecursionError) as error:
            raise InputError(f"{location}: invalid JSON: {error}") from None


def _parse_row(record: dict[str, Any], location: str) -> Mutation:
    deleted = record.get("deleted") is True
    value = b"" if deleted else _decode_field(record, "value", location)
    key = _decode_field(record, "key", location)
    # The node would reject the whole batch, and could not name the line.
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise InputError(f"{location}: a key must be 1 to {KEY_BYTES_MAX} bytes long, got {len(key)}")
    if len(value) > VALUE_BYTES_MAX:
        raise InputError(f"{location}: a value must be at most {VALUE_BYTES_MAX} bytes long, got {len(value)}")
    return Mutation(key, value, deleted)


def _decode_field(record: dict[str, Any], name: str, location: str) -> bytes:
    """Return a field of a record as bytes. Base64 is decoded, and values other than strings are serialized as JSON."""
    base64_value = record.get(f"{name}_base64")
    if isinstance(base64_value, str):
        return base64.b64decode(base64_value, validate=True)
    if name not in record:
        raise InputError(f"{location}: missing field: expected {name} or {name}_base64")
    value = record[name]
    return (value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))).encode()
