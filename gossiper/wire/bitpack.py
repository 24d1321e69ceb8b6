"""Compresses a column of small integers with Rice coding, using only vectorized operations.

Each symbol is replaced by its frequency rank, where 0 is the most frequent, and each rank is stored as a Rice code. The
low ``rice`` bits go into separate bit planes, and the remaining value is written in unary, as that many zeros and a
one. If each symbol is about half as frequent as the previous one, as with heartbeats, the result is within a few
percent of the entropy. Unlike arithmetic coding, both directions need only a few operations on entire columns.

Source: Rice, "Some Practical Universal Noiseless Coding Techniques" (1979).
"""

from __future__ import annotations

from typing import Final

import numpy as np

from gossiper.core.messages import Symbols

#: The maximum Rice parameter. With more low bits, one plain byte per entry would be about as compact.
RICE_PARAMETER_MAX: Final = 4
_SYMBOL_COUNT: Final = 256
#: The code length in bits, indexed by Rice parameter and rank.
_CODE_BITS: Final = np.stack([(np.arange(_SYMBOL_COUNT) >> rice) + 1 + rice for rice in range(RICE_PARAMETER_MAX + 1)])
_RANKS: Final = np.arange(_SYMBOL_COUNT, dtype=np.int64)


def pack(symbols: Symbols) -> tuple[bytes, int, bytes]:
    """Encode a non-empty column as (alphabet, rice, bits). ``CompactDigests`` in gossip.proto defines the format."""
    counts = np.bincount(symbols, minlength=_SYMBOL_COUNT)
    used_symbols = counts.nonzero()[0]
    frequencies = counts[used_symbols]
    order = (-frequencies).argsort(kind="stable")
    alphabet = used_symbols[order].astype(np.uint8)
    alphabet_size = len(alphabet)
    if alphabet_size == 1:
        return alphabet.tobytes(), 0, b""
    costs = _CODE_BITS[:, :alphabet_size].dot(frequencies[order]).tolist()
    total_bits = min(costs)
    rice = costs.index(total_bits)
    if total_bits + 8 * alphabet_size >= 8 * len(symbols):
        return b"", 0, symbols.tobytes()
    rank_by_symbol = np.empty(_SYMBOL_COUNT, dtype=np.int64)
    rank_by_symbol[alphabet] = _RANKS[:alphabet_size]
    ranks = rank_by_symbol.take(symbols)
    count = len(symbols)
    stream = np.zeros(total_bits, dtype=np.uint8)
    if rice:
        for plane in range(rice):
            stream[plane * count : (plane + 1) * count] = ranks >> plane & 1
        ranks >>= rice
    ranks += 1
    ranks[0] += rice * count - 1
    stream[ranks.cumsum()] = 1
    return alphabet.tobytes(), rice, np.packbits(stream).tobytes()


def unpack(alphabet: bytes, rice: int, bits: bytes, count: int) -> Symbols:
    """Return the column of ``count`` symbols that :func:`pack` encoded. ``count`` must be at least 1.

    Any valid encoding is accepted, not only the one that :func:`pack` would choose.

    Raises:
        ValueError: If the arguments are not a valid encoding of ``count`` symbols.
    """
    if not alphabet:
        if rice or len(bits) != count:
            raise ValueError(f"expected {count} raw bytes and rice=0, got {len(bits)} bytes and rice={rice}")
        return np.frombuffer(bits, dtype=np.uint8)
    symbols = np.frombuffer(alphabet, dtype=np.uint8)
    alphabet_size = len(symbols)
    if len(set(alphabet)) != alphabet_size:
        raise ValueError("the alphabet contains a symbol twice")
    if alphabet_size == 1:
        if rice or bits:
            raise ValueError("a column with an alphabet of one symbol must have no bits and rice=0")
        return np.repeat(symbols, count)
    if rice > RICE_PARAMETER_MAX or len(bits) > count:
        raise ValueError(
            f"expected at most {count} bytes and rice<={RICE_PARAMETER_MAX}, got {len(bits)} bytes and rice={rice}"
        )
    stream = np.unpackbits(np.frombuffer(bits, dtype=np.uint8))
    # nonzero() is twice as fast on booleans.
    terminators = stream[rice * count :].view(np.bool_).nonzero()[0]
    if len(terminators) != count or len(stream) - rice * count - int(terminators[-1]) > 8:
        raise ValueError(f"the bit stream does not end after exactly {count} symbols")
    ranks = terminators.copy()
    ranks[1:] -= terminators[:-1]
    ranks[1:] -= 1
    if rice:
        ranks <<= rice
        for plane in range(rice):
            ranks += stream[plane * count : (plane + 1) * count].astype(np.int64) << plane
    if int(ranks.max()) >= alphabet_size:
        raise ValueError(f"rank {int(ranks.max())} is out of range for an alphabet of {alphabet_size} symbols")
    column: Symbols = symbols[ranks]
    return column
