"""The limits, watermarks and closed partitions that a store enforces on writes."""

from collections.abc import Callable
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import Row
from antientropy.core.tokens import PARTITION_SHIFT, PARTITIONS
from antientropy.core.tombstones import PURGE_WATERMARK_KEY, WRITE_FENCE_KEY, decode_versions, merge_versions
from antientropy.errors import RowRejectedError, StoreError
from antientropy.limits import (
    KEY_BYTES_MAX,
    METADATA_ENTRY_BYTES_MAX,
    METADATA_NAME_BYTES_MAX,
    VALUE_BYTES_MAX,
    VERSION_MAX,
)

CLOSED_PARTITIONS_KEY: Final = "closed"
"""The metadata entry that lists the partitions in which a store accepts only repair writes.

Its value is ``np.packbits(mask).tobytes()`` for a boolean mask of shape (256,). Without the entry, no partition is
closed.
"""


class EnforcedWatermarks:
    """The write fence, the purge watermarks and the closed partitions that a store enforces, decoded from its metadata.

    Instances are immutable. A store creates one when it opens, and replaces it with the result of
    :meth:`with_metadata` whenever it writes metadata.

    Args:
        read_metadata: A function that returns the stored value for a metadata name, or None if there is none. The
            default describes a new store.

    Attributes:
        purge_watermarks: The purge watermark of each partition. Shape (256,), dtype uint64. Do not modify it.

    Raises:
        StoreError: A stored watermark cannot be decoded.
    """

    def __init__(self, read_metadata: Callable[[str], bytes | None] = lambda _: None) -> None:
        names = (WRITE_FENCE_KEY, PURGE_WATERMARK_KEY, CLOSED_PARTITIONS_KEY)
        self._metadata = {name: read_metadata(name) for name in names}
        try:
            is_closed = _decode_closed_partitions(self._metadata[CLOSED_PARTITIONS_KEY])
            fence = decode_versions(self._metadata[WRITE_FENCE_KEY])
            self.purge_watermarks: Final = decode_versions(self._metadata[PURGE_WATERMARK_KEY])
        except ValueError as error:
            raise StoreError(f"cannot decode the watermark metadata: {error}") from error
        # Lists are faster than arrays for the single lookup that each row needs.
        self._closed_by_partition: list[bool] = is_closed.tolist()
        self._purge_by_partition: list[int] = self.purge_watermarks.tolist()
        self._fence_by_partition: list[int] = merge_versions(self.purge_watermarks, fence).tolist()

    def with_metadata(self, name: str, value: bytes) -> EnforcedWatermarks:
        """Return the watermarks that apply once a metadata entry has been written.

        Call this before the write, so that an invalid watermark is never stored.

        Args:
            name: The name of the entry.
            value: Its new value.

        Returns:
            The new watermarks, or this instance if the entry is not a watermark that stores enforce.

        Raises:
            StoreError: The entry is a watermark, and `value` cannot be decoded.
        """
        return EnforcedWatermarks({**self._metadata, name: value}.get) if name in self._metadata else self

    def get_write_fence(self, token: int) -> int:
        """Return the lowest version of a non-repair write: the higher of the write fence and the purge watermark."""
        return self._fence_by_partition[token >> PARTITION_SHIFT]

    def is_fenced(self, token: int, version: int) -> bool:
        """Return True if a new write is too old to be stored."""
        return version < self._fence_by_partition[token >> PARTITION_SHIFT]

    def is_closed(self, token: int) -> bool:
        """Return True if the token's partition rejects all non-repair writes."""
        return self._closed_by_partition[token >> PARTITION_SHIFT]

    def is_expired(self, token: int, version: int) -> bool:
        """Return True if a tombstone is below the purge watermark of its partition, so that it may be purged."""
        return version < self._purge_by_partition[token >> PARTITION_SHIFT]


def _decode_closed_partitions(data: bytes | None) -> NDArray[np.bool_]:
    if data is None:
        return np.zeros(PARTITIONS, np.bool_)
    if len(data) != PARTITIONS // 8:
        raise ValueError(f"invalid mask of closed partitions: expected {PARTITIONS // 8} bytes, got {len(data)}")
    return np.unpackbits(np.frombuffer(data, np.uint8)).astype(np.bool_)


def check_row(row: Row, value_bytes_max: int = VALUE_BYTES_MAX) -> None:
    """Validate a row against the limits that all stores share.

    Args:
        row: The row to validate.
        value_bytes_max: The maximum size of its value, in bytes.

    Raises:
        RowRejectedError: The key, value or version is out of bounds, or a tombstone has a value.
    """
    if not 0 < len(row.key) <= KEY_BYTES_MAX:
        raise RowRejectedError(f"invalid key: expected 1 to {KEY_BYTES_MAX} bytes, got {len(row.key)}")
    if len(row.value) > value_bytes_max:
        raise RowRejectedError(f"value too large: expected at most {value_bytes_max} bytes, got {len(row.value)}")
    if row.deleted and row.value:
        raise RowRejectedError(f"invalid tombstone: expected an empty value, got {len(row.value)} bytes")
    if not 0 <= row.version <= VERSION_MAX:
        raise RowRejectedError(f"invalid version: expected 0 to {VERSION_MAX}, got {row.version}")


def check_metadata(name: str, value: bytes) -> None:
    """Raise ``StoreError`` if the name or the value of a metadata entry exceeds its limit."""
    if not 0 < len(name.encode()) <= METADATA_NAME_BYTES_MAX:
        raise StoreError(
            f"invalid metadata name {name!r}: expected 1 to {METADATA_NAME_BYTES_MAX} bytes, got {len(name.encode())}"
        )
    if len(value) > METADATA_ENTRY_BYTES_MAX:
        raise StoreError(
            f"metadata {name!r} is too large: expected at most {METADATA_ENTRY_BYTES_MAX} bytes, got {len(value)}"
        )
