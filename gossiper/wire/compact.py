"""Encodes, decodes and validates compact digests and their replies.

Decoded values satisfy the invariants of ``CompactDigests`` and ``CompactAnswer`` in ``gossiper.core.messages``: columns
have the expected lengths, indices are ascending and within the census, and numbers are in [0, ``limits.INTEGER_MAX``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NoReturn

import numpy as np

from gossiper import limits
from gossiper.core.messages import CompactAnswer, CompactDigests, Int64Column, Symbols
from gossiper.errors import PeerProtocolError
from gossiper.v1 import gossip_pb2
from gossiper.wire.bitpack import pack, unpack

_HASH_BYTES: Final = 16
_NO_SYMBOLS: Final = np.zeros(0, dtype=np.uint8)
_EMPTY_COLUMN: Final = np.zeros(0, dtype=np.int64)
#: The bound on the magnitude of ``base``. It is combined with numbers below 2**62, and the result must fit in an int64.
_BASE_MAGNITUDE_MAX: Final = 1 << 61


def encode_compact_digests(compact: CompactDigests, as_of_ms: int) -> gossip_pb2.CompactDigests:
    """Convert the compact digests of a SYN to protobuf, encoding the cut relative to the SYN's ``as_of_ms``."""
    wire = gossip_pb2.CompactDigests(
        cut_before_ms=as_of_ms - compact.cut_ms,
        count=compact.count,
        census_hash=compact.census_hash,
        base=compact.base,
        behind_hash=compact.behind_hash,
        recent_ticks=compact.recent_ticks,
        states_hash=compact.states_hash,
    )
    if len(compact.symbols):
        wire.alphabet, wire.rice, wire.bits = pack(compact.symbols)
    if len(compact.escapes):
        wire.escapes.extend(compact.escapes.tolist())
    if len(compact.recent_index):
        wire.recent_gaps.extend(_encode_gaps(compact.recent_index))
        wire.recent_offsets.extend(compact.recent_offsets.tolist())
    return wire


def encode_compact_reply(compact: CompactAnswer) -> gossip_pb2.CompactAnswer:
    """Convert the compact part of an ACK to protobuf."""
    wire = gossip_pb2.CompactAnswer(differs=compact.differs)
    if len(compact.symbols):
        wire.alphabet, wire.rice, wire.bits = pack(compact.symbols)
        if len(compact.escapes):
            wire.escapes.extend(compact.escapes.tolist())
    if len(compact.request_index):
        wire.request_gaps.extend(_encode_gaps(compact.request_index))
        wire.request_versions.extend(compact.request_versions.tolist())
    if len(compact.lagging_heartbeats):
        wire.lagging_heartbeats.extend(compact.lagging_heartbeats.tolist())
    return wire


def decode_compact_digests(wire: gossip_pb2.CompactDigests, as_of_ms: int) -> CompactDigests:
    """Return the validated compact digests of a SYN.

    Raises:
        PeerProtocolError: If they violate an invariant of ``CompactDigests``.
    """
    count = wire.count
    if not 1 <= count <= limits.ENDPOINTS_MAX:
        _reject(f"a census must have 1 to {limits.ENDPOINTS_MAX} entries, got {count}")
    if len(wire.census_hash) != _HASH_BYTES:
        _reject(f"the census hash must have {_HASH_BYTES} bytes, got {len(wire.census_hash)}")
    if not -_BASE_MAGNITUDE_MAX < wire.base < _BASE_MAGNITUDE_MAX:
        _reject(f"base must be between -2**61 and 2**61, got {wire.base}")
    if wire.cut_before_ms > as_of_ms:
        _reject(f"cut_before_ms is {wire.cut_before_ms}, which puts the cut before the Unix epoch")
    symbols = _decode_symbols(wire.alphabet, wire.rice, wire.bits, count)
    escapes = _decode_escapes(symbols, wire.escapes)
    index, offsets = _decode_indexed_versions(wire.recent_gaps, wire.recent_offsets, count)
    return CompactDigests(
        cut_ms=as_of_ms - wire.cut_before_ms,
        count=count,
        census_hash=wire.census_hash,
        base=wire.base,
        symbols=symbols,
        escapes=escapes,
        behind_hash=wire.behind_hash,
        recent_ticks=wire.recent_ticks,
        recent_index=index,
        recent_offsets=offsets,
        states_hash=wire.states_hash,
    )


def decode_compact_reply(wire: gossip_pb2.CompactAnswer, syn_digests: CompactDigests) -> CompactAnswer:
    """Return the validated compact part of the ACK to a SYN that contained ``syn_digests``.

    Raises:
        PeerProtocolError: If it violates an invariant of ``CompactAnswer``.
    """
    symbols = _NO_SYMBOLS
    if wire.alphabet or wire.bits:
        symbols = _decode_symbols(wire.alphabet, wire.rice, wire.bits, syn_digests.count)
    index, versions = _decode_indexed_versions(wire.request_gaps, wire.request_versions, syn_digests.count)
    if len(wire.lagging_heartbeats) > syn_digests.count:
        _reject(f"got {len(wire.lagging_heartbeats)} lagging_heartbeats for a census of {syn_digests.count} entries")
    lagging_heartbeats = _decode_numbers("lagging_heartbeats", wire.lagging_heartbeats)
    return CompactAnswer(
        symbols, _decode_escapes(symbols, wire.escapes), index, versions, lagging_heartbeats, wire.differs
    )


def _encode_gaps(index: Int64Column) -> list[int]:
    gaps = index.copy()
    gaps[1:] -= index[:-1] + 1
    gap_list: list[int] = gaps.tolist()
    return gap_list


def _decode_indexed_versions(
    gaps: Sequence[int], versions: Sequence[int], count: int
) -> tuple[Int64Column, Int64Column]:
    """Decode a gap-encoded list of census indices and the corresponding ``states_version`` values."""
    if len(gaps) != len(versions):
        _reject(f"expected one states_version per index, got {len(gaps)} indices and {len(versions)} versions")
    return _decode_gaps(gaps, count), _decode_numbers("states_versions", versions)


def _decode_gaps(gaps: Sequence[int], count: int) -> Int64Column:
    if not gaps:
        return _EMPTY_COLUMN
    if len(gaps) > count:
        _reject(f"got {len(gaps)} indices for a census of {count} entries")
    # Each gap has 32 bits and there are at most 100,000 of them, so the sum cannot overflow.
    index: Int64Column = np.cumsum(np.array(gaps, dtype=np.int64) + 1) - 1
    if int(index[-1]) >= count:
        _reject(f"index {int(index[-1])} is out of range for a census of {count} entries")
    return index


def _decode_numbers(field_name: str, values: Sequence[int]) -> Int64Column:
    if not values:
        return _EMPTY_COLUMN
    column = np.array(values, dtype=np.uint64)
    if int(column.max()) >= limits.INTEGER_MAX:
        _reject(f"{field_name} must be below 2**62, got {int(column.max())}")
    return column.astype(np.int64)


def _decode_symbols(alphabet: bytes, rice: int, bits: bytes, count: int) -> Symbols:
    try:
        return unpack(alphabet, rice, bits, count)
    except ValueError as error:
        raise PeerProtocolError("malformed", f"invalid compact column: {error}") from None


def _decode_escapes(symbols: Symbols, wire: Sequence[int]) -> Int64Column:
    expected_count = len(symbols) - int(np.count_nonzero(symbols))
    if len(wire) != expected_count:
        _reject(f"expected {expected_count} escapes, got {len(wire)}")
    return _decode_numbers("escapes", wire)


def _reject(detail: str) -> NoReturn:
    raise PeerProtocolError("malformed", f"invalid compact digests: {detail}")
