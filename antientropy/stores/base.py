"""The protocols that a store must implement to be repaired, and helpers for implementing them.

A store does not need to know about the hash tree or the sketches. :class:`antientropy.Replica` maintains them from the
changes that the store reports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from antientropy.core.rows import Changes, Row, RowDigests
from antientropy.core.tokens import BUCKET_BITS, BUCKETS, TOKEN_BITS, TokenRange
from antientropy.core.tombstones import (
    PURGE_WATERMARK_KEY,
    WRITE_FENCE_KEY,
    decode_versions,
    encode_versions,
    get_watermark,
    is_below,
    merge_versions,
)
from antientropy.errors import RowRejectedError, StoreError
from antientropy.limits import (
    KEY_BYTES_MAX,
    METADATA_BYTES_MAX,
    METADATA_NAME_BYTES_MAX,
    VALUE_BYTES_MAX,
    VERSION_MAX,
)

CLOSED_BUCKETS_KEY: Final = "closed"
"""The metadata entry that lists the buckets in which a store accepts only repair writes.

Its value is ``np.packbits(mask).tobytes()`` for a boolean mask of shape (256,). Without the entry, no bucket is closed.
"""

_BUCKET_SHIFT: Final = TOKEN_BITS - BUCKET_BITS

ChangeListener = Callable[[Changes], None]
"""A callback that receives the changes of each commit. See :meth:`RowStore.subscribe` for its contract."""


def _do_nothing() -> None:
    return None


class RowReader(Protocol):
    """A snapshot of a store's rows. Close it promptly, because it may prevent the store from reusing old pages.

    A reader is used by one thread at a time, but not always by the same thread. Callers may abandon its iterators.
    """

    def digests(self, ranges: Sequence[TokenRange]) -> Iterator[RowDigests]:
        """Read the digests of all rows in the given ranges, without reading values if possible.

        Args:
            ranges: Ascending, disjoint token ranges.

        Yields:
            Chunks of 1 to ``DIGESTS_PER_CHUNK_MAX`` rows in token order. Rows that share a token may come in any order,
            as long as that order is consistent.

        Raises:
            StoreClosedError: The reader or the store has been closed.
            StoreCorruptError: The token, version or digest of a row cannot be read.
        """
        ...

    def rows_at(self, tokens: Sequence[int]) -> Iterator[Row]:
        """Read the rows at the given tokens, and verify each against its digest.

        Args:
            tokens: Tokens in ascending order.

        Yields:
            The rows in token order. A token may have no row, or several if keys collide.

        Raises:
            StoreClosedError: The reader or the store has been closed.
            StoreCorruptError: A row does not match its digest. All rows before it have been yielded.
        """
        ...

    def tombstones(self, before_version: int) -> Iterator[RowDigests]:
        """Read the digests of old tombstones.

        This must not scan all rows, so a store should index its tombstones by version.

        Args:
            before_version: Only tombstones with a lower version are included.

        Yields:
            Chunks of 1 to ``DIGESTS_PER_CHUNK_MAX`` tombstones, in any order.
        """
        ...

    def close(self) -> None:
        """Release the reader, after waiting for any read in another thread. Closing it again has no effect."""
        ...


class RowStore(Protocol):
    """A set of rows with at most one row per key.

    Implementations must be thread-safe. Their methods may block, because the library calls them from worker threads.
    :class:`~antientropy.BaseRowStore` implements the rules below on top of a few storage primitives. Use
    :class:`antientropy.testing.StoreContract` to test an implementation.
    """

    def read(self, on_open: Callable[[], None] = _do_nothing) -> RowReader:
        """Open a snapshot of the current rows.

        Args:
            on_open: A callback that must be called once, atomically with taking the snapshot. The snapshot must contain
                exactly the changes that were reported to the listener before the call. The callback returns quickly and
                does not call the store.

        Returns:
            A reader, which the caller must close.
        """
        ...

    def apply(self, rows: Iterable[Row], *, from_repair: bool = False) -> int:
        """Store each row that wins over the stored row for its key, by ``(version, digest)``.

        The operation is idempotent, commutative, atomic, and durable when it returns.

        A winning row is rejected if its version is below the write fence or the purge watermark of its bucket, whether
        or not its key is stored. Such a row may have been deleted by a tombstone that has since been purged, or may
        itself be a tombstone that arrived too late. The store skips the row and counts it in :attr:`rows_rejected`, and
        the caller must not acknowledge it to the writer. Every row in a closed bucket is rejected in the same way,
        whatever its version and even if it would lose.

        Args:
            rows: The rows to apply.
            from_repair: Whether the rows come from a repair. Such rows bypass the watermarks, because repair has its
                own rules. They have background priority, so they must not hold up other writes. They may be committed
                in several transactions, so an error may leave only some of the rows applied. Each row is still written
                atomically.

        Returns:
            The number of rows that changed the store.

        Raises:
            RowRejectedError: A row fails :func:`check_row`. Nothing was applied.
            StoreError: The write failed, for example because the disk is full. The store remains usable.
        """
        ...

    def purge(self, purge_watermarks: NDArray[np.uint64], rows_max: int) -> int:
        """Remove tombstones older than their bucket's purge watermark, oldest first and with background priority.

        Before removing anything, the store must durably write the metadata entry that
        :meth:`EnforcedWatermarks.encode_purge` returns. A purge therefore never lowers a watermark, and :meth:`apply`
        enforces the new watermarks from then on.

        Args:
            purge_watermarks: One version per bucket, indexed by the top 8 bits of a token. Shape (256,), dtype uint64.
            rows_max: The maximum number of tombstones to remove.

        Returns:
            The number of tombstones removed. If it is less than `rows_max`, no expired tombstone remains.

        Raises:
            StoreError: The store failed. Some tombstones may have been removed, and the watermarks still apply.
        """
        ...

    def drop_range(self, token_range: TokenRange) -> int:
        """Remove all rows and tombstones in a range, with background priority and bounded memory.

        The rows may be removed in several transactions, so close the buckets first if no write may interleave. The
        removals are reported to the listener, and the metadata stays as it is. If the range is empty, nothing is
        written.

        Args:
            token_range: The range to remove.

        Returns:
            The number of rows removed, including tombstones.

        Raises:
            StoreError: The store failed. Some rows may have been removed, and the call can be repeated.
        """
        ...

    def read_metadata(self, name: str) -> bytes | None:
        """Read a small named value that is stored, backed up and deleted together with the rows.

        Args:
            name: The name of the entry.

        Returns:
            The value, or None if it has never been written.
        """
        ...

    def write_metadata(self, name: str, value: bytes) -> None:
        """Durably write a small named value.

        The entries ``fence``, ``floors`` and ``closed`` hold the write fence, the purge watermarks and the closed
        buckets, which :class:`EnforcedWatermarks` decodes. Once this call returns, :meth:`apply` must enforce them, so
        no row that violates them can appear afterward. They are overwritten rather than merged, so they can also be
        lowered.

        Args:
            name: The name of the entry, of 1 to 64 bytes in UTF-8.
            value: The value, of at most 1 MiB.

        Raises:
            StoreError: The entry is invalid or the write failed. Nothing was written.
        """
        ...

    def subscribe(self, listener: ChangeListener | None) -> None:
        """Set the listener that receives all later changes, replacing any previous listener.

        The store calls the listener after each commit and before the next one, including the commits of purges and
        quarantines. The listener returns quickly, does not call the store, and does not raise.

        Args:
            listener: The new listener, or None to unsubscribe.
        """
        ...

    @property
    def row_count(self) -> int:
        """The number of rows, including tombstones. An estimate is sufficient."""
        ...

    @property
    def tombstone_count(self) -> int:
        """The number of tombstones."""
        ...

    @property
    def stored_bytes(self) -> int:
        """The storage space that the rows use, in bytes."""
        ...

    @property
    def rows_rejected(self) -> int:
        """The number of rows rejected by a watermark or a closed bucket since the store was opened."""
        ...


@dataclass(frozen=True, slots=True)
class ScrubResult:
    """The result of verifying a batch of rows against their digests.

    A reader may offer an optional method ``scrub(token_range)`` that yields these results. If the store also has a
    method ``quarantine(row_ids)``, the periodic scrub uses it to remove corrupt rows, so that repair can replace them.

    Args:
        rows: The number of rows verified.
        row_bytes: The total size of these rows, in bytes.
        corrupt_ids: Store-specific identifiers of the rows that do not match their digest.

    Example:
        >>> from antientropy import ScrubResult
        >>> ScrubResult(rows=64, row_bytes=8192, corrupt_ids=(b"user:7",)).corrupt_ids
        (b'user:7',)
    """

    rows: int
    row_bytes: int
    corrupt_ids: tuple[bytes, ...]


class ScrubbingReader(RowReader, Protocol):
    """A reader that can report corrupt rows instead of raising an error."""

    def scrub(self, token_range: TokenRange) -> Iterator[ScrubResult]:
        """Verify all rows in a range, and yield one result for each batch. Each batch must be quick to process."""
        ...


class QuarantiningStore(Protocol):
    """A store that can quarantine corrupt rows."""

    def quarantine(self, row_ids: Sequence[bytes]) -> int:
        """Remove the given rows if they are still corrupt, notify the listener, and return the number removed."""
        ...


def as_scrubbing_reader(reader: RowReader) -> ScrubbingReader | None:
    """Return `reader` if it supports scrubbing, and None otherwise."""
    # Check the instance rather than its class, because wrappers forward methods dynamically.
    return cast("ScrubbingReader", reader) if callable(getattr(reader, "scrub", None)) else None


def as_quarantining_store(store: RowStore) -> QuarantiningStore | None:
    """Return `store` if it supports quarantining, and None otherwise."""
    return cast("QuarantiningStore", store) if callable(getattr(store, "quarantine", None)) else None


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


class EnforcedWatermarks:
    """The write fence, the purge watermarks and the closed buckets that a store enforces, decoded from its metadata.

    Instances are immutable. A store creates one when it opens, and replaces it with the result of
    :meth:`with_metadata` whenever it writes metadata.

    Args:
        read_metadata: A function that returns the stored value for a metadata name, or None if there is none. The
            default describes a new store.

    Attributes:
        purge_watermarks: The purge watermark of each bucket. Shape (256,), dtype uint64. Do not modify it.
        closed_buckets: The buckets that accept only repair writes. Shape (256,), dtype bool. Do not modify it.

    Raises:
        StoreError: A stored watermark cannot be decoded.

    Example:
        >>> import numpy as np
        >>> from antientropy import EnforcedWatermarks, token_of
        >>> watermarks = EnforcedWatermarks()
        >>> name, value = watermarks.encode_purge(np.full(256, 100, np.uint64))
        >>> watermarks = watermarks.with_metadata(name, value)
        >>> watermarks.get_write_fence(token_of(b"user:7"))
        100
        >>> watermarks.is_expired(token_of(b"user:7"), version=99)
        True
    """

    def __init__(self, read_metadata: Callable[[str], bytes | None] = lambda _: None) -> None:
        names = (WRITE_FENCE_KEY, PURGE_WATERMARK_KEY, CLOSED_BUCKETS_KEY)
        self._metadata = {name: read_metadata(name) for name in names}
        try:
            self.closed_buckets: Final = _decode_closed_buckets(self._metadata[CLOSED_BUCKETS_KEY])
            fence = decode_versions(self._metadata[WRITE_FENCE_KEY])
            self.purge_watermarks: Final = decode_versions(self._metadata[PURGE_WATERMARK_KEY])
        except ValueError as error:
            raise StoreError(f"cannot decode the watermark metadata: {error}") from error
        # Lists are faster than arrays for the single lookup that each row needs.
        self._closed_by_bucket: list[bool] = self.closed_buckets.tolist()
        self._purge_by_bucket: list[int] = self.purge_watermarks.tolist()
        self._fence_by_bucket: list[int] = merge_versions(self.purge_watermarks, fence).tolist()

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

    def encode_purge(self, purge_watermarks: NDArray[np.uint64]) -> tuple[str, bytes]:
        """Return the metadata entry that :meth:`RowStore.purge` must write before it removes a tombstone.

        Args:
            purge_watermarks: The requested purge watermark of each bucket. Shape (256,), dtype uint64.

        Returns:
            The name and the value of the entry. Each bucket gets the higher of its current and requested watermarks.
        """
        return PURGE_WATERMARK_KEY, encode_versions(np.maximum(purge_watermarks, self.purge_watermarks))

    def get_write_fence(self, token: int) -> int:
        """Return the lowest version that the store accepts for a non-repair write at a token.

        Args:
            token: The token of a row.

        Returns:
            The higher of the write fence and the purge watermark of the token's bucket.
        """
        return get_watermark(token, self._fence_by_bucket)

    def is_closed(self, token: int) -> bool:
        """Check whether the store rejects all non-repair writes at a token.

        Args:
            token: The token of a row.

        Returns:
            True if the token's bucket is closed.
        """
        return self._closed_by_bucket[token >> _BUCKET_SHIFT]

    def is_expired(self, token: int, version: int) -> bool:
        """Check whether a tombstone may be purged.

        Args:
            token: The token of the tombstone.
            version: The version of the tombstone.

        Returns:
            True if `version` is below the purge watermark of the token's bucket.
        """
        return is_below(token, version, self._purge_by_bucket)


def _decode_closed_buckets(data: bytes | None) -> NDArray[np.bool_]:
    if data is None:
        return np.zeros(BUCKETS, np.bool_)
    if len(data) != BUCKETS // 8:
        raise ValueError(f"invalid mask of closed buckets: expected {BUCKETS // 8} bytes, got {len(data)}")
    return np.unpackbits(np.frombuffer(data, np.uint8)).astype(np.bool_)


def check_metadata(name: str, value: bytes) -> None:
    """Validate a metadata entry against the limits that all stores share.

    Args:
        name: The name of the entry.
        value: Its value.

    Raises:
        StoreError: The name is not 1 to 64 bytes long in UTF-8, or the value exceeds 1 MiB.
    """
    if not 0 < len(name.encode()) <= METADATA_NAME_BYTES_MAX:
        raise StoreError(
            f"invalid metadata name {name!r}: expected 1 to {METADATA_NAME_BYTES_MAX} bytes, got {len(name.encode())}"
        )
    if len(value) > METADATA_BYTES_MAX:
        raise StoreError(
            f"metadata {name!r} is too large: expected at most {METADATA_BYTES_MAX} bytes, got {len(value)}"
        )
