"""Rows as text: for people, and as JSON lines, one ``{"key": ..., "value": ...}`` for each.

Keys and values are bytes, and JSON has only text. What is not UTF-8 is written as Base64 under ``key_base64`` and
``value_base64``, so every row survives ``scan --output json`` and ``load``.
"""

from __future__ import annotations

import base64
import binascii
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final

from gossiper_tools.kvstore.client import KeyValue, KeyValueClient
from gossiper_tools.kvstore.coordinator import Mutation
from gossiper_tools.kvstore.errors import InputError, InvalidRequestError, KvStoreError
from gossiper_tools.kvstore.limits import KEY_BYTES_MAX, MUTATIONS_BYTES_MAX, VALUE_BYTES_MAX
from gossiper_tools.kvstore.wire import check_mutations

#: The largest value in Base64 with its field names; a longer line is not a row.
_LINE_BYTES_MAX: Final = (VALUE_BYTES_MAX + KEY_BYTES_MAX) * 6 + 4096
_BATCH_ROWS: Final = 500


def encoded(name: str, content: bytes) -> dict[str, str]:
    """``{name: text}``, or ``{name_base64: ...}`` where it is not UTF-8."""
    try:
        return {name: content.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(content).decode("ascii")}


def row_json(row: KeyValue) -> dict[str, Any]:
    """A row as the commands print it with ``--output json``."""
    value = {} if row.deleted else encoded("value", row.value)
    return {**encoded("key", row.key), **value, "version": row.version, "deleted": row.deleted}


def one_line(content: bytes) -> str:
    """Bytes for a terminal: text where it is printable, escapes elsewhere, never a line break or a tab."""
    text = content.decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode("ascii") for char in text)


def load_file(client: KeyValueClient, path: Path) -> int:
    """Write all rows of a file ("-": stdin); returns how many. Of rows with the same key the last one wins.

    Raises:
        InputError: the file or one of its lines is wrong; the rows before it were written.
        KvStoreError: a write failed; the message says how many rows were written.
    """
    count = 0
    try:
        with sys.stdin.buffer if path == Path("-") else path.open("rb") as file:
            for batch in _batches(_rows(file, path)):
                client.write(batch)
                count += len(batch)
    except OSError as error:
        raise InputError(f"{path}: cannot be read: {error.strerror}") from None
    except KvStoreError as error:
        raise type(error)(f"{error} ({count:,} rows were written)") from None
    return count


def _batches(rows: Iterator[tuple[str, Mutation]]) -> Iterator[list[Mutation]]:
    """Batches that fit one call. Rows before a faulty one are still sent."""
    batch: list[Mutation] = []
    batch_bytes = 0
    try:
        for where, row in rows:
            try:
                check_mutations((row,))
            except InvalidRequestError as error:
                raise InputError(f"{where}: {error}") from None
            row_bytes = len(row.key) + len(row.value)
            if len(batch) >= _BATCH_ROWS or batch_bytes + row_bytes > MUTATIONS_BYTES_MAX:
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


def _rows(file: IO[bytes], path: Path) -> Iterator[tuple[str, Mutation]]:
    """Each row, and where it stands."""
    number = 0
    while line := file.readline(_LINE_BYTES_MAX + 1):
        number += 1
        where = f"{path}:{number}"
        if len(line) > _LINE_BYTES_MAX:
            raise InputError(f"{where}: a line of more than {_LINE_BYTES_MAX} bytes is not a row")
        if not line.strip():
            continue
        try:
            record = json.loads(line)
            if not isinstance(record, dict):
                raise InputError(f"{where}: is not a JSON object")
            deleted = record.get("deleted") is True
            value = b"" if deleted else _field(record, "value", where)
            yield where, Mutation(_field(record, "key", where), value, deleted)
        except (binascii.Error, UnicodeEncodeError) as error:
            raise InputError(f"{where}: {error}") from None
        except (ValueError, RecursionError) as error:
            raise InputError(f"{where}: is not JSON: {error}") from None


def _field(record: dict[str, Any], name: str, where: str) -> bytes:
    """A text as it is; what is neither text nor Base64 as JSON."""
    in_base64 = record.get(f"{name}_base64")
    if isinstance(in_base64, str):
        return base64.b64decode(in_base64, validate=True)
    if name not in record:
        raise InputError(f"{where}: has neither {name} nor {name}_base64")
    value = record[name]
    return (value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))).encode()
