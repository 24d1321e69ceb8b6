"""Writes the rows of a JSON Lines file to a cluster.

A store keeps its rows in token order, so a batch in file order changes about one page per row on every replica. A load
therefore reads a window of rows, and writes it in token order. These rules hold:

1. The last line of a key wins. The sort is stable, and a batch is sent only when the previous one is acknowledged.
2. A window is written in full before the next. After a failure, the load can continue from that window's first line.
3. A row from a pipe waits at most ``_HOLD_SECONDS_MAX`` for further rows, beyond the time that earlier writes take.
"""

import io
import os
import stat
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import wait
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_intdigest  # This is token_of, whose module would import numpy.

from antientropy.sharding.limits import KEYS_PER_REQUEST_MAX, REQUEST_BYTES_MAX
from gossiper_tools.kvstore.client import KeyValueClient, Mutation
from gossiper_tools.kvstore.errors import InputError, KvStoreError
from gossiper_tools.kvstore.jsonl import NumberedRow, read_rows
from peerkit.tasks import DaemonPool
from peerkit.text import format_count

#: The number of rows, and the size of their keys and values, at which a window is full. At most two are in memory.
_WINDOW_ROWS: Final = 100_000
_WINDOW_BYTES: Final = 32 * 1024 * 1024
#: The time after which the rows from a pipe are written, even if their window is not full.
_HOLD_SECONDS_MAX: Final = 1.0
#: The threads that read the input. Windows cannot wait for a pipe with a timeout, but it can wait for a thread.
_readers: Final = DaemonPool("kvstore load")


def load_file(client: KeyValueClient, path: Path) -> int:
    """Load rows from a file (or stdin if ``path`` is "-") into the store. For duplicate keys, the last row wins.

    Returns:
        The number of rows written.

    Raises:
        InputError: The file cannot be read, or a line is invalid. The rows before that line have been written.
        KvStoreError: A write failed. The message names the line from which to continue.
    """
    row_count, next_line = 0, 1
    try:
        for window in _read_windows(path):
            rows = sorted((row for _, row in window), key=lambda row: xxh3_64_intdigest(row.key))
            for batch in split_into_batches(rows):
                client.write(batch)
            row_count, next_line = row_count + len(window), window[-1][0] + 1
    except KvStoreError as error:
        if isinstance(error, InputError) and not row_count:
            raise
        advice = f"continue from line {next_line} ({format_count(row_count, 'row')} written before that line)"
        raise type(error)(f"{error}; {advice}", error.reason) from None
    return row_count


def split_into_batches(rows: Iterable[Mutation]) -> Iterator[list[Mutation]]:
    """Group rows into batches that each fit in one call."""
    batch: list[Mutation] = []
    batch_bytes = 0
    for row in rows:
        row_bytes = len(row.key) + len(row.value)
        if len(batch) >= KEYS_PER_REQUEST_MAX or batch_bytes + row_bytes > REQUEST_BYTES_MAX:
            yield batch
            batch, batch_bytes = [], 0
        batch.append(row)
        batch_bytes += row_bytes
    if batch:
        yield batch


def _read_windows(path: Path) -> Iterator[list[NumberedRow]]:
    """Yield the rows of a file in windows, none of which is empty. An ``InputError`` follows all rows before it."""
    is_stdin, pending = path == Path("-"), deque[NumberedRow]()
    if is_stdin and sys.stdin is None:
        raise InputError("cannot read -: standard input is closed")
    try:
        # Python aborts at exit if another thread is still reading from sys.stdin itself.
        file = open(sys.stdin.fileno() if is_stdin else path, "rb", closefd=not is_stdin)  # noqa: SIM115
        hold_seconds = None if stat.S_ISREG(os.fstat(file.fileno()).st_mode) else _HOLD_SECONDS_MAX
        rows = _read_and_close(file, path)
        reading = _readers.submit(_fill_window, pending, rows)
        while True:
            is_done = bool(wait([reading], hold_seconds).done)
            if pending:
                yield [pending.popleft() for _ in range(len(pending))]
            if is_done:
                if not reading.result():
                    return
                reading = _readers.submit(_fill_window, pending, rows)
    except OSError as error:
        raise InputError(f"cannot read {path}: {error.strerror}") from None


def _read_and_close(file: io.BufferedReader, path: Path) -> Iterator[NumberedRow]:
    """Yield the rows of ``file``, and close it. Closing it in another thread would wait for a blocked read."""
    with file:
        yield from read_rows(file, path)


def _fill_window(window: deque[NumberedRow], rows: Iterator[NumberedRow]) -> bool:
    """Append at most one window of ``rows``, and return True if more may follow."""
    size_bytes = 0
    for count, (line_number, row) in enumerate(rows, 1):
        window.append((line_number, row))
        size_bytes += len(row.key) + len(row.value)
        if count >= _WINDOW_ROWS or size_bytes >= _WINDOW_BYTES:
            return True
    return False
