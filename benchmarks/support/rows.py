"""Test data for the repair benchmarks of all libraries: identical stores, and changes that make them differ."""

import time
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Final

import numpy as np

from antientropy import LmdbRowStore, Row, token_of
from antientropy.core.rows import RowBatch
from antientropy.sharding.core.versions import version_at

KEY_BYTES: Final = 16
VALUE_BYTES: Final = 100
#: The shared rows were written in the thirty days before this time, in milliseconds since the epoch.
_LAST_WRITE_MS: Final = 1_780_000_000_000
_THIRTY_DAYS_MS: Final = 30 * 86_400_000
#: The age of changed rows. They are old enough not to be mistaken for writes that are still in flight.
_CHANGE_AGE_SECONDS: Final = 600
#: A prime stride that scatters the updated rows across the key space.
_STRIDE: Final = 611_953
_BATCH_ROWS: Final = 10_000
_RANDOM_BYTES: Final = Random(1).randbytes(1 << 16)


def build_row(number: int, version: int) -> Row:
    """Return row ``number`` with a value derived from ``version``."""
    offset = (number + version) % (len(_RANDOM_BYTES) - VALUE_BYTES)
    return Row(
        b"user%012d" % number, version, _RANDOM_BYTES[offset : offset + VALUE_BYTES - 8] + version.to_bytes(8, "big")
    )


def create_stores(paths: list[Path], rows: int) -> None:
    """Write the same rows to the store at each path, which is created if it does not exist."""
    tokens = np.fromiter((token_of(b"user%012d" % number) for number in range(rows)), np.uint64, rows)
    ages = np.random.default_rng(1).integers(0, _THIRTY_DAYS_MS, rows).tolist()
    order = np.argsort(tokens).tolist()  # Inserting in token order is much faster.
    with ExitStack() as stack:
        stores = [stack.enter_context(LmdbRowStore(path, durable=False)) for path in paths]
        for start in range(0, rows, _BATCH_ROWS):
            numbers = order[start : start + _BATCH_ROWS]
            batch = RowBatch.from_rows(
                [build_row(number, _LAST_WRITE_MS - ages[number] << 16 | number & 0xFFFF) for number in numbers]
            )
            for store in stores:
                store.apply_batch(batch)


def build_changes(kind: str, count: int, offset: int, rows: int) -> tuple[list[Row], list[Row]]:
    """Return one set of changed rows for each of the two stores, with ``count`` rows split evenly between them.

    ``kind`` is ``missing`` if the other store lacks the row, or ``updated`` if it has an older version. ``offset`` is
    the number of rows that were changed earlier, which ensures that no row changes twice.
    """
    version = version_at(time.time() - _CHANGE_AGE_SECONDS)
    numbers = range(offset, offset + count)
    changed_rows = [
        build_row(rows + number if kind == "missing" else number * _STRIDE % rows, version + (number & 0xFFFF))
        for number in numbers
    ]
    return changed_rows[::2], changed_rows[1::2]
