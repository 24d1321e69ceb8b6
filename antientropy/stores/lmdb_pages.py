"""Computes the least space that rows take in the pages of LMDB. The layout is that of ``mdb_node_add`` in ``mdb.c``."""

from typing import Final

import numpy as np

from antientropy.core.rows import RowBatch
from antientropy.stores.lmdb_files import ROW_HEADER, TOKEN
from antientropy.stores.lmdb_records import CHECKSUM_BYTES

#: The header of a page in LMDB 0.9. That of 1.0 is larger.
_PAGE_HEADER_BYTES: Final = 16
_NODE_HEADER_BYTES: Final = 8
#: The offset of a node, which its page lists.
_OFFSET_BYTES: Final = 2
#: The number of the first overflow page, which replaces a large record in its node.
_PAGE_NUMBER_BYTES: Final = 8


def count_packed_bytes(batch: RowBatch, page_bytes: int) -> int:
    """Return the size of the leaf and overflow pages of consecutive rows, if each leaf takes as many rows as fit."""
    usable_bytes = page_bytes - _PAGE_HEADER_BYTES
    heads = np.fromiter(map(len, batch.keys), np.int64, len(batch)) + _NODE_HEADER_BYTES + TOKEN.size
    records = np.fromiter(map(len, batch.values), np.int64, len(batch)) + CHECKSUM_BYTES + ROW_HEADER.size
    overflows = heads + records > usable_bytes // 2 - _OFFSET_BYTES
    page_count = int(np.ceil((records[overflows] + _PAGE_HEADER_BYTES) / page_bytes).sum())
    ends = np.cumsum(heads + np.where(overflows, _PAGE_NUMBER_BYTES, records) + _OFFSET_BYTES)
    packed_bytes, total_bytes = 0, int(ends.max(initial=0))
    while total_bytes - packed_bytes > usable_bytes:
        packed_bytes = int(ends[np.searchsorted(ends, packed_bytes + usable_bytes, "right") - 1])
        page_count += 1
    return page_count * page_bytes + total_bytes - packed_bytes  # Other rows can share the last leaf.
