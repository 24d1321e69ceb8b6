"""The search by sketches: decodes them, and decides how many symbols of which nodes to ask for until all are decoded.

The first symbols tell about how many items there are, and so into how many nodes the range is best cut: some tens of
items a node, which the kept symbols decode without reading a row. Nodes that need more than is kept are cut further. A
bucket that needs more gets symbols made from its rows.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.diff.messages import SymbolsRequest
from antientropy.core.index import Searched, node_symbols
from antientropy.core.sketch import (
    MARK_MASK,
    SYMBOLS_KEPT,
    U64,
    Indices,
    Symbols,
    hashes,
    spans_of,
    symbol_bytes,
    symbols_of,
    token_mask,
    walk_at_once,
)
from antientropy.core.tokens import BUCKET_BITS, LEVEL_BITS, TOKEN_BITS, TOKEN_MAX, last_token, node_cover
from antientropy.limits import SYMBOLS_PER_REQUEST_MAX, SYMBOLS_PER_SKETCH_MAX

#: Rounds of peeling after one addition; decodable sketches of any size need some dozens.
_ROUNDS_MAX: Final = 512


@dataclass(frozen=True, slots=True, eq=False)
class Items:
    """Decoded items as columns of length n: rows that only one of both sides has."""

    sketches: Indices
    """The number of the sketch."""
    tokens: U64
    versions: U64
    signs: Indices
    """+1: an item of the side that subtracted the other (the own one); -1: of the other side."""

    def __len__(self) -> int:
        """The number of items."""
        return len(self.tokens)

    @classmethod
    def empty(cls) -> Items:
        """No items."""
        return cls(np.empty(0, np.int64), np.empty(0, np.uint64), np.empty(0, np.uint64), np.empty(0, np.int64))

    def take(self, where: NDArray[np.bool_] | Indices) -> Items:
        """Some of the items."""
        return Items(self.sketches[where], self.tokens[where], self.versions[where], self.signs[where])

    def plus(self, other: Items) -> Items:
        """The items of both."""
        return Items(
            np.concatenate((self.sketches, other.sketches)),
            np.concatenate((self.tokens, other.tokens)),
            np.concatenate((self.versions, other.versions)),
            np.concatenate((self.signs, other.signs)),
        )


class SketchDecoder:
    """k sketches of nodes of ``bits`` bits that receive symbols and are peeled in rounds over all of them.

    Peer input ends here, so nothing is believed: an item must lie in its sketch's part of the token line, a sketch has
    at most as many items as symbols, rounds are bounded, and a sketch is done only when everything in it cancels out to
    zero. A mark that fits by chance (once in 2**32) therefore leaves a sketch undone; it is never taken for a result.

    Attributes:
        lengths: Symbols received of each sketch. Shape (k,).
        done: Sketches that are decoded wholly. Shape (k,).
        failed: Sketches whose symbols contradict each other; they receive nothing more. Shape (k,).
        items: What was decoded so far; only those of sketches that are done are to be believed.
    """

    def __init__(self, bits: int, nodes: Indices, epoch: int, imbalance: int | None = None) -> None:
        """``imbalance``: own rows less those of the peer, when it is known otherwise and there is one sketch."""
        count = len(nodes)
        self.bits: Final = bits
        self.nodes: Final = nodes
        self.epoch: Final = epoch
        self.lengths = np.zeros(count, np.int64)
        self.done = np.zeros(count, np.bool_)
        self.failed = np.zeros(count, np.bool_)
        self.items = Items.empty()
        self._symbols = Symbols.zero(0)
        self._decoded = np.zeros(count, np.int64)
        self._imbalance = imbalance
        self._mask = np.uint64(token_mask(bits))
        self._prefixes = nodes.astype(np.uint64) << np.uint64(TOKEN_BITS - bits) if bits else np.zeros(count, np.uint64)

    def add(self, which: Indices, lengths: Indices, differences: Symbols) -> None:
        """Take the next symbols in, own minus peer's: ``lengths[j]`` more for sketch ``which[j]``, in this order.

        Raises:
            ValueError: the numbers do not fit.
        """
        if len(differences) != int(lengths.sum()):
            raise ValueError(f"{len(differences)} symbols where {int(lengths.sum())} were asked for")
        more = np.zeros(len(self.nodes), np.int64)
        more[which] = lengths
        differences = self._without_items(more, differences, which)
        old, new = self.lengths, self.lengths + more
        offsets = np.cumsum(new) - new
        symbols = Symbols.zero(int(new.sum()))
        of, at = spans_of(np.zeros_like(old), old)
        symbols.put(offsets[of] + at, self._symbols)
        of, at = spans_of(old[which], new[which])
        fresh = offsets[which][of] + at
        symbols.put(fresh, differences)
        self.lengths, self._symbols = new, symbols
        self._peel(fresh, offsets)
        self._settle(offsets)

    def estimates(self) -> NDArray[np.float64]:
        """About how many items each sketch has, those decoded included. Shape (k,).

        A symbol's count, less its share of the known imbalance, is a sum of d independent terms of variance p (1 - p):
        the tug-of-war sketch of Alon, Matias and Szegedy (1996), which works for any d.
        """
        left = self.imbalances()
        of, at = spans_of(np.zeros_like(self.lengths), self.lengths)
        shares = 2.0 / (at + 2.0)
        # Counts are known modulo 2**16; deviations are the square root of a number of rows.
        deviations: NDArray[np.float64] = (self._symbols.counts - shares * left[of] + 2**15) % 2**16 - 2**15
        # The first symbol holds every item: it says nothing but the imbalance.
        variances = np.where(at > 0, shares * (1.0 - shares), 1.0)
        squares = np.where(at > 0, deviations**2 / variances, 0.0)
        means: NDArray[np.float64] = np.bincount(of, squares, len(left)) / np.maximum(self.lengths - 1, 1)
        least = np.abs(left).astype(np.float64)
        return np.maximum(means, least) + self._decoded

    def imbalances(self) -> Indices:
        """Own items less those of the peer that are not yet decoded, of each sketch. Shape (k,)."""
        if self._imbalance is not None:
            return np.array([self._imbalance - int(self.items.signs.sum())])
        firsts = np.cumsum(self.lengths) - self.lengths
        imbalances = np.zeros(len(self.nodes), np.int64)
        some = self.lengths > 0
        imbalances[some] = self._symbols.counts[firsts[some]]
        return imbalances

    def _without_items(self, more: Indices, differences: Symbols, which: Indices) -> Symbols:
        """New symbols less the items that are known already."""
        if not len(self.items):
            return differences
        ranks = np.full(len(self.nodes), -1, np.int64)
        ranks[which] = np.arange(len(which))
        known = self.items.take(ranks[self.items.sketches] >= 0)
        firsts = self.lengths[which]
        mine = symbols_of(
            known.tokens,
            known.versions,
            groups=ranks[known.sketches],
            firsts=firsts,
            lasts=firsts + more[which],
            epoch=self.epoch,
            signs=known.signs,
        )
        return differences.minus(mine)

    def _peel(self, touched: Indices, offsets: Indices) -> None:
        """Find items that stand alone, take them out everywhere, look at the symbols that changed, and so on."""
        owners = np.repeat(np.arange(len(self.lengths)), self.lengths)
        for _ in range(_ROUNDS_MAX):
            items, seeds, marks = self._alone(touched, owners)
            if not len(items):
                return
            self._decoded += np.bincount(items.sketches, minlength=len(self._decoded))
            self.failed |= self._decoded > self.lengths
            if bool(self.failed.any()):
                sound = ~self.failed[items.sketches]
                items, seeds, marks = items.take(sound), seeds[sound], marks[sound]
            self.items = self.items.plus(items)
            touched = self._take_out(items, seeds, marks, offsets)
        self.failed[owners[touched]] = True

    def _alone(self, touched: Indices, owners: Indices) -> tuple[Items, U64, U64]:
        """The items of symbols that hold just one, and their hashes."""
        counts = self._symbols.counts[touched]
        single = np.abs(counts) == 1
        cells, signs = touched[single], counts[single]
        sketches = owners[cells]
        usable = ~(self.done | self.failed)[sketches]
        cells, signs, sketches = cells[usable], signs[usable], sketches[usable]
        factors = signs.view(np.uint64)
        tokens = (self._symbols.tokens[cells] * factors) & self._mask
        tokens |= self._prefixes[sketches] & ~self._mask
        versions = self._symbols.versions[cells] * factors
        seeds, marks = hashes(tokens, versions, self.epoch)
        fits = ((self._symbols.marks[cells] * factors) ^ marks) & MARK_MASK == 0
        if self.bits:
            fits &= (tokens ^ self._prefixes[sketches]) >> np.uint64(TOKEN_BITS - self.bits) == 0
        chosen = np.flatnonzero(fits)
        # Several symbols may hold the same one item.
        _, once = np.unique(seeds[chosen] + sketches[chosen].astype(np.uint64), return_index=True)
        chosen = chosen[once]
        items = Items(sketches[chosen], tokens[chosen], versions[chosen], signs[chosen])
        return items, seeds[chosen], marks[chosen]

    def _take_out(self, items: Items, seeds: U64, marks: U64, offsets: Indices) -> Indices:
        """Subtract items from all symbols that hold them; which symbols these were, each once."""
        factors = (-items.signs).view(np.uint64)
        columns = (items.tokens * factors, items.versions * factors, marks * factors)
        limits, starts = self.lengths[items.sketches], offsets[items.sketches]
        changed = np.zeros(len(self._symbols), np.bool_)
        positions, indices = walk_at_once(seeds, int(limits.max(initial=0)))
        inside = np.flatnonzero(indices < limits[positions])
        chosen = positions[inside]
        cells = starts[chosen] + indices[inside]
        np.add.at(self._symbols.tokens, cells, columns[0][chosen])
        np.add.at(self._symbols.versions, cells, columns[1][chosen])
        np.add.at(self._symbols.marks, cells, columns[2][chosen])
        changed[cells] = True
        touched: Indices = np.flatnonzero(changed)
        return touched

    def _settle(self, offsets: Indices) -> None:
        """Sketches in which nothing is left are done, unless an item was found twice."""
        mine = self._symbols
        left = (mine.tokens & self._mask) | mine.versions | (mine.marks & MARK_MASK)
        some = np.flatnonzero(self.lengths)
        if not len(some):
            return
        empty = np.zeros(len(self.lengths), np.bool_)
        empty[some] = np.bitwise_or.reduceat(left, offsets[some]) == 0
        fresh = empty & ~self.done & ~self.failed
        seeds, _ = hashes(self.items.tokens, self.items.versions, self.epoch)
        order = np.lexsort((seeds, self.items.sketches))
        sketches, seeds = self.items.sketches[order], seeds[order]
        twice = (seeds[1:] == seeds[:-1]) & (sketches[1:] == sketches[:-1])
        self.failed[sketches[1:][twice]] = True
        self.done |= fresh & ~self.failed


#: Symbols asked for first where nothing is known of the difference.
_FIRST_SYMBOLS: Final = 3
#: Bytes of a listed row (token and version, packed), for the choice between a sketch and a list.
ROW_LISTED_BYTES: Final = 14
#: Items of a node that the kept symbols decode with room for an estimate that was too low.
_ITEMS_PER_NODE: Final = 90
#: The first batch of many nodes is small: it tells which are empty, and how many items the others have.
_PROBE_SYMBOLS: Final = 8
_PROBE_SYMBOLS_TOTAL: Final = 256
#: Symbols that tell the number of items within a third.
_SAMPLES: Final = 24
#: From so many items on, it pays to ask for those first: a bad estimate would cost more.
_ITEMS_MANY: Final = 400
#: Nodes from whose common mean each one's estimate gains.
_NODES_MANY: Final = 8
#: An estimate from three symbols may be too great by far: the least share of it that the next batch aims at.
_SHARE_LEAST: Final = 0.4
#: Standard deviations above the estimate at which later batches aim.
_CONFIDENCE: Final = 0.4
#: By which share sketches grow that should have been decoded.
_GROWTH: Final = 0.25
#: A range that needs more than this share of the kept symbols is cut: early, while few symbols would be lost by that,
#: or late, when the kept ones come to their end.
_KEPT_SHARE_EARLY: Final = 0.6
_KEPT_SHARE_LATE: Final = 0.95


def symbols_needed(items: NDArray[np.float64]) -> NDArray[np.float64]:
    """Symbols that decode so many items on average, a fit of own runs from 1 to 1,000 items."""
    needed: NDArray[np.float64] = np.where(items <= 1.0, 1.0, 1.35 * items + 1.15 * np.sqrt(items) - 1.0)
    return needed


def _deviation(samples: Indices) -> NDArray[np.float64]:
    """The standard deviation of an estimate from so many symbols, as a share of it."""
    deviation: NDArray[np.float64] = np.sqrt(2.0 / np.maximum(samples - 1, 2))
    return deviation


@dataclass(frozen=True, slots=True, eq=False)
class Nodes:
    """Some nodes of ``bits`` bits, ascending."""

    bits: int
    nodes: Indices


class SketchSearch:
    """The search by sketches in the range of a snapshot: :meth:`request`, :meth:`feed` with its answer, and so on.

    Attributes:
        found: What was decoded, with the nodes that are known by it wholly.
        listed: Nodes whose rows are to be listed instead: that is fewer bytes.
        failed: Nodes whose sketches contradict themselves or find no end.
        complete_to: The last token up to which nodes were searched; less than all when there was too much for one pass.
    """

    def __init__(self, snapshot: Searched, remote_count: int, *, by_cost: bool, items_max: int) -> None:
        self._snapshot = snapshot
        self._remote_count = remote_count
        self._by_cost = by_cost
        self._items_max = items_max
        self._asked: SymbolsRequest | None = None
        self.found: list[tuple[Nodes, Items]] = []
        self.listed: list[Nodes] = []
        self.failed: list[Nodes] = []
        self.complete_to = TOKEN_MAX
        imbalance = snapshot.tree.root.count - remote_count
        self._begin(SketchDecoder(0, np.zeros(1, np.int64), snapshot.sketch.epoch, imbalance))
        self._targets[:] = _FIRST_SYMBOLS

    def _begin(self, decoder: SketchDecoder) -> None:
        count = len(decoder.nodes)
        self._decoder = decoder
        self._open = np.ones(count, np.bool_)
        self._targets = np.zeros(count, np.int64)
        self._batches = 0

    @property
    def finished(self) -> bool:
        """True if nothing is left to ask."""
        return not bool(self._open.any())

    def request(self) -> SymbolsRequest | None:
        """The next symbols to ask for; None when every node is decoded or handed on."""
        which = np.flatnonzero(self._open)
        firsts, lasts = self._decoder.lengths[which], self._targets[which]
        some = (np.cumsum(lasts - firsts) <= SYMBOLS_PER_REQUEST_MAX) & (lasts > firsts)
        if not bool(some.any()):
            return None
        self._asked = SymbolsRequest(self._decoder.bits, self._decoder.nodes[which[some]], firsts[some], lasts[some])
        return self._asked

    def feed(self, remote: Symbols) -> None:
        """The peer's symbols of the last request."""
        asked = self._asked
        if asked is None:
            raise RuntimeError("no symbols were asked for")
        self._asked = None
        own = node_symbols(self._snapshot, asked.bits, asked.nodes, asked.firsts, asked.lasts)
        which = np.searchsorted(self._decoder.nodes, asked.nodes)
        self._decoder.add(which, asked.lasts - asked.firsts, own.minus(remote))
        self._decide()

    def _decide(self) -> None:
        """After new symbols: what is done, what is handed on, and how far to go with the rest."""
        decoder = self._decoder
        hopeless = self._open & (decoder.failed | (decoder.lengths >= SYMBOLS_PER_SKETCH_MAX)) & ~decoder.done
        self._hand_over(self.failed, np.flatnonzero(hopeless))
        self._open &= ~decoder.done
        active = np.flatnonzero(self._open)
        if not len(active):
            self._harvest()
            return
        items = self._expected(active)
        if self._by_cost:
            self._hand_over(self.listed, active[self._cheaper_listed(active, items)])
        if decoder.bits == BUCKET_BITS:
            self._drop_beyond(active, items)
        keep = self._open[active]
        active, items = active[keep], items[keep]
        if not len(active):
            self._harvest()
            return
        have = decoder.lengths[active]
        needed = symbols_needed(items)
        room = SYMBOLS_KEPT * np.where(have <= _SAMPLES, _KEPT_SHARE_EARLY, _KEPT_SHARE_LATE)
        cramped = float(needed.mean()) > float(room.mean()) or bool((have >= SYMBOLS_KEPT).any())
        if not decoder.bits and int(have[0]) < _SAMPLES and float(items[0]) > _ITEMS_MANY:
            self._targets[:] = _SAMPLES
        elif decoder.bits < BUCKET_BITS and cramped:
            self._cut(active, items)
        else:
            self._targets[active] = self._batch(have, items)

    def _batch(self, have: Indices, items: NDArray[np.float64]) -> Indices:
        """How far to go: as far as is expected to do, then on by a quarter.

        What is asked for too much is never got back: the first batch aims at the estimate, later ones above it.
        """
        if self._batches and len(self._open) < _NODES_MANY:
            items = items * (1.0 + _CONFIDENCE * _deviation(have))
        self._batches += 1
        onward = have + np.maximum(2.0, np.ceil(have * _GROWTH))
        targets = np.maximum(onward, np.ceil(symbols_needed(items))).astype(np.int64)
        most = SYMBOLS_KEPT if self._decoder.bits < BUCKET_BITS else SYMBOLS_PER_SKETCH_MAX
        bounded: Indices = np.minimum(targets, most)
        return bounded

    def _expected(self, active: Indices) -> NDArray[np.float64]:
        """How many items each active node has, by its own symbols and by those of all nodes.

        An estimate from m symbols is off by a factor of about 1 + sqrt(2 / (m - 1)). Where tokens are spread evenly,
        nodes are alike and their mean is known far better; how alike they are is seen from their estimates.
        """
        decoder = self._decoder
        estimates = np.maximum(decoder.estimates(), 1.0)
        own = estimates[active]
        if len(estimates) < _NODES_MANY:
            return own
        mean = float(estimates.mean())
        samples = np.maximum(decoder.lengths - 1, 1)
        noise = 2.0 * mean**2 / samples
        spread = max(mean, float(np.var(estimates)) - float(noise.mean()))
        posterior: NDArray[np.float64] = (own * spread + mean * noise[active]) / (spread + noise[active])
        return posterior

    def _cheaper_listed(self, active: Indices, items: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Where the rows of a node are fewer bytes than the rest of its symbols."""
        decoder = self._decoder
        rest = np.maximum(symbols_needed(items) - decoder.lengths[active], 1.0) * symbol_bytes(decoder.bits)
        if not decoder.bits:
            # Three samples decide nothing unless it is plain.
            return 2.0 * ROW_LISTED_BYTES * self._remote_count < rest
        rows = np.array([self._rows_below(node) for node in decoder.nodes[active].tolist()])
        cheaper: NDArray[np.bool_] = rest > ROW_LISTED_BYTES * rows
        return cheaper

    def _rows_below(self, node: int) -> int:
        """About how many rows a node has: as many as on this side."""
        tree, bits = self._snapshot.tree, self._decoder.bits
        level = min(BUCKET_BITS // LEVEL_BITS, tree.depth)
        width = LEVEL_BITS * level - bits
        if width < 0:
            return int(tree.counts(level, np.array([node >> -width], np.uint32))[0]) >> -width
        return int(tree.counts(level, np.arange(node << width, (node + 1) << width, dtype=np.uint32)).sum())

    def _drop_beyond(self, active: Indices, items: NDArray[np.float64]) -> None:
        """Leave nodes to the next pass when their items are too many for one; the first is always searched."""
        if self._snapshot.tree.root.count + self._remote_count <= self._items_max:
            return
        far = np.flatnonzero(np.cumsum(items) > self._items_max)[1:]
        if len(far):
            first = int(self._decoder.nodes[active[far[0]]])
            self.complete_to = min(self.complete_to, last_token(BUCKET_BITS, first - 1))
            self._open[active[far]] = False

    def _hand_over(self, where: list[Nodes], which: Indices) -> None:
        if len(which):
            where.append(Nodes(self._decoder.bits, self._decoder.nodes[which]))
            self._open[which] = False

    def _harvest(self) -> None:
        """Take what is decoded; the decoder is not used any more."""
        done = np.flatnonzero(self._decoder.done)
        items = self._decoder.items
        if len(done):
            chosen = items.take(self._decoder.done[items.sketches])
            self.found.append((Nodes(self._decoder.bits, self._decoder.nodes[done]), chosen))

    def _cut(self, active: Indices, items: NDArray[np.float64]) -> None:
        """Go on with children of the active nodes: so many that each has some tens of items."""
        decoder = self._decoder
        self._harvest()
        steps = int(np.ceil(np.log2(max(float(items.mean()) / _ITEMS_PER_NODE, 2.0))))
        bits = min(decoder.bits + steps, BUCKET_BITS)
        steps = bits - decoder.bits
        width = 1 << steps
        children = ((decoder.nodes[active] << steps)[:, None] + np.arange(width)).ravel()
        parents = np.repeat(np.arange(len(active)), width)
        cover = node_cover(bits, self._snapshot.token_range)
        inside = (children >= cover[0]) & (children <= cover[-1])
        children, parents = children[inside], parents[inside]
        samples = decoder.lengths[active]
        careful = np.maximum(1.0 - _deviation(samples), _SHARE_LEAST) * items / width
        targets = np.ceil(symbols_needed(careful))
        probe = max(_PROBE_SYMBOLS, _PROBE_SYMBOLS_TOTAL // len(children))
        unsure = (samples < _SAMPLES) | (len(children) >= _NODES_MANY)
        most = np.where(unsure, probe, SYMBOLS_KEPT)
        targets = np.clip(targets, 2, np.minimum(most, SYMBOLS_KEPT)).astype(np.int64)
        self._begin(SketchDecoder(bits, children, decoder.epoch))
        self._targets = targets[parents]
