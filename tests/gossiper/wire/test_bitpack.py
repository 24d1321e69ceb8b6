"""Tests for bit packing of symbol columns: columns round-trip and invalid encodings are rejected."""

from __future__ import annotations

import numpy as np
import pytest
from effort import scale_for_soak
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from gossiper.wire.bitpack import RICE_PARAMETER_MAX, pack, unpack

#: Columns of arbitrary bytes, of few symbols, with one dominant symbol, and with geometrically falling frequencies.
COLUMNS = st.one_of(
    st.binary(min_size=1, max_size=300),
    st.lists(st.sampled_from([0, 1, 2, 19]), min_size=1, max_size=400).map(bytes),
    st.lists(st.integers(0, 255), min_size=1, max_size=6).flatmap(
        lambda rare_symbols: st.integers(1, 500).map(lambda repeats: bytes([*rare_symbols, *[19] * repeats]))
    ),
    st.lists(st.integers(0, 30).map(lambda n: n & -n if n else 31), min_size=1, max_size=400).map(bytes),
).map(lambda data: np.frombuffer(data, dtype=np.uint8))


@settings(max_examples=scale_for_soak(80), deadline=None)
@given(COLUMNS)
def test_columns_round_trip(column: NDArray[np.uint8]) -> None:
    alphabet, rice, bits = pack(column)
    unpacked = unpack(alphabet, rice, bits, len(column))
    assert unpacked.dtype == np.uint8
    assert np.array_equal(unpacked, column)
    assert len(alphabet) + len(bits) <= len(column)
    assert pack(unpacked) == (alphabet, rice, bits)


@settings(max_examples=scale_for_soak(80), deadline=None)
@given(
    st.binary(max_size=20), st.integers(0, 2**32 - 1) | st.integers(0, 5), st.binary(max_size=60), st.integers(1, 99)
)
def test_arbitrary_bytes_decode_to_the_requested_length_or_are_rejected(
    alphabet: bytes, rice: int, bits: bytes, count: int
) -> None:
    try:
        column = unpack(alphabet, rice, bits, count)
    except ValueError:
        return
    assert len(column) == count
    assert set(column.tolist()) <= set(alphabet or bits)


def test_a_column_of_one_symbol_has_no_bits() -> None:
    assert pack(np.full(100_000, 19, dtype=np.uint8)) == (b"\x13", 0, b"")


def test_incompressible_column_is_stored_raw() -> None:
    column = np.arange(256, dtype=np.uint8)
    assert pack(column) == (b"", 0, column.tobytes())


def test_low_bits_are_stored_as_separate_planes() -> None:
    """Eight equally frequent symbols take fewer than the 4.5 bits each that a purely unary code would need."""
    column = np.tile(np.arange(8, dtype=np.uint8), 100)
    alphabet, rice, bits = pack(column)
    assert rice in {1, 2}
    assert len(bits) == 350
    assert len(alphabet) == 8
    stream = np.unpackbits(np.frombuffer(bits, dtype=np.uint8))
    ranks = np.array([alphabet.index(symbol) for symbol in column.tolist()])
    for plane in range(rice):
        assert np.array_equal(stream[plane * 800 : (plane + 1) * 800], ranks >> plane & 1)
    assert np.array_equal(unpack(alphabet, rice, bits, 800), column)


#: Five entries with the ranks 0, 1, 0, 2, 0 in an alphabet of three symbols, encoded in one byte as 1 01 1 001 1.
WORKED_EXAMPLE = (b"\x13\x14\x12", 0, bytes([0b10110011]), 5)


def test_worked_example_decodes() -> None:
    assert unpack(*WORKED_EXAMPLE).tolist() == [0x13, 0x14, 0x13, 0x12, 0x13]


@pytest.mark.parametrize(
    ("alphabet", "rice", "bits", "count", "pattern"),
    [
        (b"\x13\x13\x12", 0, bytes([0b10110011]), 5, "twice"),
        (bytes(range(256)) + b"\x00", 0, b"", 5, "twice"),
        (b"\x13\x14", 0, bytes([0b10110011]), 5, "rank"),
        (b"\x13\x14\x12", 1, bytes([0b11111011, 0b11100000]), 5, "rank"),
        (b"\x13\x14\x12", 0, bytes([0b10110011]), 4, "stream"),
        (b"\x13\x14\x12", 0, bytes([0b10110011]), 6, "stream"),
        (b"\x13\x14\x12", 0, b"", 5, "stream"),
        (b"\x13\x14\x12", 4, bytes([0b10110011]), 5, "stream"),
        (b"\x13\x14\x12", 0, bytes([0b10110011, 0]), 5, "stream"),
        (b"\x13\x14\x12", 0, bytes([0b10110011, 0b10000000]), 5, "stream"),
        (b"\x13\x14\x12", 0, bytes([0b11111001]), 5, "stream"),
        (b"\x13\x14\x12", RICE_PARAMETER_MAX + 1, bytes(5), 5, "rice=5"),
        (b"\x13\x14\x12", 2**32 - 1, bytes(5), 5, "rice=4294967295"),
        (b"\x13\x14\x12", 0, bytes(6), 5, "6"),
        (b"\x13", 0, b"\x00", 5, "alphabet"),
        (b"\x13", 1, b"", 5, "alphabet"),
        (b"", 0, bytes(4), 5, "4"),
        (b"", 0, bytes(6), 5, "6"),
        (b"", 1, bytes(5), 5, "rice=1"),
    ],
)
def test_invalid_encoding_is_rejected(alphabet: bytes, rice: int, bits: bytes, count: int, pattern: str) -> None:
    with pytest.raises(ValueError, match=pattern):
        unpack(alphabet, rice, bits, count)
