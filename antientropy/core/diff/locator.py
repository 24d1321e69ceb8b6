"""Where two replicas differ: the asking side as a state machine without I/O, and the answering side as a function.

How rows are found is chosen by bytes. With d differing items (a row that one side lacks is one, an updated row two) in
n rows, a sketch costs 21 to 22 bytes for each of some 1.36 d (many) to 1.7 d (few) symbols; listing a node's rows costs
about 14 bytes for each of them, so it wins where more than half differs; descending costs 64 bytes for each differing
node of each level and 14 for each row of the differing leaves, so it wins nowhere but serves where the others cannot:
equal versions with different content are in no sketch and no list, and sketches that a peer (or a collision of a
32-bit check) has spoiled find no end.

Whatever strategy is forced, the result is exact as far as the peer tells the truth, or the difference is seen again
when the roots are compared afterwards; a peer that does not can make neither an endless loop nor a large allocation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from antientropy.core.diff.by_sketch import Items, Nodes, SketchSearch
from antientropy.core.diff.by_tree import TreeSearch, answer_hashes
from antientropy.core.diff.messages import LocateAnswer, LocateRequest, RowsAnswer
from antientropy.core.index import Searched, list_rows, node_symbols
from antientropy.core.modes import Strategy
from antientropy.core.rows import RowDigests
from antientropy.core.sketch import (
    MARK_MASK,
    SYMBOL_BYTES,
    U64,
    Indices,
    Symbols,
    decode_column,
    encode_column,
    hashes,
    symbols_of,
)
from antientropy.core.sync_plan import Difference, States
from antientropy.core.tokens import TOKEN_MAX, TokenRange, nodes_above, ranges_below
from antientropy.errors import PeerMessageError
from antientropy.limits import DIFFERENCE_ROWS_MAX, LOCATE_REQUESTS_MAX

__all__ = ["Glance", "LocateAnswer", "LocateRequest", "Locator", "Searched", "answer", "glance"]

#: Symbols of which a part travels, behind the first one: a row that was updated is found with 199 in 200 of them.
PARTIAL_SYMBOLS: Final = 11
_TOP_BYTES: Final = 5
_LOW_BITS: Final = 64 - 8 * _TOP_BYTES
GLANCE_BYTES: Final = SYMBOL_BYTES + PARTIAL_SYMBOLS * (_TOP_BYTES + 1)
#: Own rows looked at for one updated row: those whose tokens begin with the same 40 bits, which one is by far.
_CANDIDATES_MAX: Final = 64


@dataclass(frozen=True, slots=True, eq=False)
class Glance:
    """The first look at a difference: 88 bytes that ride on the answer which says that roots differ.

    One row that one side lacks is found from the first symbol of the sketches alone: it holds every item. A row that
    was updated is two items of one token, which cancel out there: what is left are the difference of the two versions
    and that of the two marks. So of the next symbols there is only a part, the first 40 bits of their sums of tokens
    and 8 bits of their counts: in every other one or so only one of the two items is left, and tells its token well
    enough to look the own row up; the first symbol then gives the peer's version and proves it. What is found so needs
    no further round trip.

    When more differs, the counts say about how much: a tug-of-war sketch (Alon, Matias and Szegedy, 1996).
    """

    first: Symbols
    """The first symbol of the range."""
    tops: U64
    """The upper 40 bits of the sums of tokens of the next symbols. Shape (``PARTIAL_SYMBOLS``,)."""
    counts: NDArray[np.int8]
    """Their counts modulo 256."""

    def encode(self) -> bytes:
        """``GLANCE_BYTES`` bytes."""
        return self.first.encode() + encode_column(self.tops, _TOP_BYTES) + self.counts.tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Glance:
        """The inverse.

        Raises:
            ValueError: another number of bytes.
        """
        if len(data) != GLANCE_BYTES:
            raise ValueError(f"{len(data)} bytes; {GLANCE_BYTES} are needed")
        ends = SYMBOL_BYTES, SYMBOL_BYTES + PARTIAL_SYMBOLS * _TOP_BYTES
        return cls(
            Symbols.decode(data[: ends[0]], 1),
            decode_column(data[ends[0] : ends[1]], _TOP_BYTES),
            np.frombuffer(data[ends[1] :], np.int8).copy(),
        )


def own_symbols(snapshot: Searched) -> Symbols:
    """The whole symbols of the own side, of which a peer is told a :class:`Glance`."""
    zero = np.zeros(1, np.int64)
    return snapshot.sketch.symbols(0, zero, zero, zero + 1 + PARTIAL_SYMBOLS)


def glance(snapshot: Searched) -> Glance:
    """The first look of the answering side at a snapshot."""
    return _told(own_symbols(snapshot))


def _told(symbols: Symbols) -> Glance:
    rest = symbols.take(slice(1, None))
    counts = rest.marks.astype(np.uint8).view(np.int8)
    return Glance(symbols.take(slice(0, 1)), rest.tokens >> np.uint64(_LOW_BITS), counts)


def one_row(
    own: Symbols, remote: Glance, read: Callable[[TokenRange], RowDigests], *, within: TokenRange, epoch: int
) -> tuple[Items, RowDigests] | None:
    """The items of the one row that differs, with the own rows of its token, if that is all that differs; else None.

    ``read`` gives the own rows of a small range.
    """
    items = _missing(own, remote, epoch)
    if items is None:
        items = _updated(own, remote, read, within, epoch)
    if items is None or not _explains(items, own, remote, epoch):
        return None
    token = int(items.tokens[0])
    return (items, read(TokenRange(token, token))) if within.contains(token) else None


def misleads(own: Symbols, remote: Glance, epoch: int) -> bool:
    """True if the first symbol looks like one item by chance (once in 2**32), as the rest of the glance tells."""
    items = _missing(own, remote, epoch)
    return items is not None and not _explains(items, own, remote, epoch)


def _missing(own: Symbols, remote: Glance, epoch: int) -> Items | None:
    """The one item of the first symbol, if it looks like one."""
    difference = own.take(slice(0, 1)).minus(remote.first)
    signs = difference.counts
    if abs(int(signs[0])) != 1:
        return None
    factor = signs.view(np.uint64)
    tokens, versions = difference.tokens * factor, difference.versions * factor
    _, marks = hashes(tokens, versions, epoch)
    if int(((difference.marks * factor - marks) & MARK_MASK)[0]):
        return None
    return Items(np.zeros(1, np.int64), tokens, versions, signs)


def _updated(
    own: Symbols, remote: Glance, read: Callable[[TokenRange], RowDigests], within: TokenRange, epoch: int
) -> Items | None:
    """The two items of one token, if the first symbol looks like that."""
    difference = own.take(slice(0, 1)).minus(remote.first)
    if int(difference.counts[0]) or int(difference.tokens[0]) or not int(difference.marks[0] & MARK_MASK):
        return None
    candidates = _tokens(own, remote, within)
    rows = RowDigests.empty() if candidates is None else read(candidates)
    if not 0 < len(rows) <= _CANDIDATES_MAX:
        return None
    versions: U64 = rows.versions - difference.versions
    _, held = hashes(rows.tokens, rows.versions, epoch)
    _, told = hashes(rows.tokens, versions, epoch)
    fits = np.flatnonzero((held - told - difference.marks) & MARK_MASK == 0)
    if len(fits) != 1:
        return None
    at = int(fits[0])
    pair = np.array([rows.versions[at], versions[at]], np.uint64)
    return Items(np.zeros(2, np.int64), rows.tokens[[at, at]], pair, np.array([1, -1], np.int64))


def _explains(items: Items, own: Symbols, remote: Glance, epoch: int) -> bool:
    """True if the peer told just what it would if these items were all that differs: no check can fit by chance."""
    zero = np.zeros(1, np.int64)
    pair = symbols_of(
        items.tokens,
        items.versions,
        groups=items.sketches,
        firsts=zero,
        lasts=zero + 1 + PARTIAL_SYMBOLS,
        epoch=epoch,
        signs=items.signs,
    )
    return _told(own.minus(pair)).encode() == remote.encode()


def _tokens(own: Symbols, remote: Glance, within: TokenRange) -> TokenRange | None:
    """Where the token of the one item must lie that is left in some of the symbols; None: it is in none alone."""
    first, last = within.first, within.last
    counts = own.take(slice(1, None)).marks.astype(np.uint8).view(np.int8) - remote.counts
    alone = np.flatnonzero(np.abs(counts) == 1).tolist()
    for number in alone:
        # The peer's sum lies less than 2**24 above what it told.
        mine, theirs = int(own.tokens[number + 1]), int(remote.tops[number]) << _LOW_BITS
        if int(counts[number]) > 0:
            end = (mine - theirs) & TOKEN_MAX
            first, last = max(first, end - (1 << _LOW_BITS) + 1), min(last, end)
        else:
            begin = (theirs - mine) & TOKEN_MAX
            first, last = max(first, begin), min(last, begin + (1 << _LOW_BITS) - 1)
    return TokenRange(first, last) if alone and first <= last else None


def estimate(own: Symbols, remote: Glance, imbalance: int) -> float:
    """About how many items differ, ``imbalance`` being own rows less those of the peer."""
    shares = 2.0 / (np.arange(1, 1 + PARTIAL_SYMBOLS) + 2.0)
    counts = (own.take(slice(1, None)).marks.astype(np.uint8).view(np.int8) - remote.counts).astype(np.float64)
    # Counts are known modulo 256: what is left beside the known imbalance is the square root of a number of rows.
    deviations = (counts - shares * imbalance + 128.0) % 256.0 - 128.0
    return max(float((deviations**2 / (shares * (1.0 - shares))).mean()), float(abs(imbalance)), 1.0)


#: Looking a row up costs about as much as reading so many neighbours (LMDB: 19 us and 0.43 us).
_ROWS_READ_PER_LOOKUP: Final = 40


def answer(request: LocateRequest, snapshot: Searched) -> LocateAnswer:
    """The answering side. Bounded by the limits of the request, and by one read of the rows of its nodes.

    Raises:
        PeerMessageError: the request does not fit the snapshot.
    """
    symbols, hashes, leaves, rows = None, None, None, None
    if (part := request.symbols) is not None:
        symbols = node_symbols(snapshot, part.bits, part.nodes, part.firsts, part.lasts)
    if (wanted := request.hashes) is not None:
        hashes, leaves = answer_hashes(wanted, snapshot)
    if (listed := request.rows) is not None:
        page = list_rows(snapshot, listed.bits, listed.nodes, listed.token)
        rows = RowsAnswer(page.rows, page.last)
    return LocateAnswer(symbols, hashes, leaves, rows)


class Locator:
    """The asking side: :meth:`next_request`, :meth:`feed` with its answer, until there is none; then the result.

    Attributes:
        requests: How many requests were made: round trips.
    """

    def __init__(
        self,
        snapshot: Searched,
        *,
        remote_count: int,
        first: Glance | None = None,
        strategy: Strategy = Strategy.AUTO,
        with_digests: bool = False,
        salt: int = 0,
        rows_max: int = DIFFERENCE_ROWS_MAX,
    ) -> None:
        """Begin.

        Args:
            snapshot: The own rows; read from while requests are made and answers fed.
            remote_count: The peer's rows in the range, by its root.
            first: The peer's :func:`glance`, when it came along.
            strategy: How to search.
            with_digests: Find content that differs at equal versions whatever else differs; by descent then. Without it
                that is only found where nothing else explains why the roots differ.
            salt: Random, another one for each session: for the hashes of the descent.
            rows_max: Differing rows at which the search ends; the rest is for the next pass.
        """
        self._snapshot = snapshot
        self._tree = TreeSearch(snapshot, salt=salt, rows_max=rows_max)
        self._sketch: SketchSearch | None = None
        self._decoded: list[Difference] = []
        self._asked: LocateRequest | None = None
        self._last_resort = False
        self.requests = 0
        root = np.zeros(1, np.int64)
        if strategy is Strategy.DESCENT or with_digests:
            self._tree.descend(0, root, with_digests=with_digests)
        elif strategy is Strategy.ROWS:
            self._tree.list_nodes(0, root)
        elif not remote_count:
            self._tree.list_nothing()
        else:
            self._begin_sketch(remote_count, first, by_cost=strategy is Strategy.AUTO, rows_max=rows_max)
        self._resort()

    def _begin_sketch(self, remote_count: int, first: Glance | None, *, by_cost: bool, rows_max: int) -> None:
        """Search by sketches; with the first look at them, one differing row is found without asking anything."""
        snapshot = self._snapshot
        if first is None:
            self._sketch = SketchSearch(snapshot, remote_count, by_cost=by_cost, items_max=rows_max)
            return
        own, epoch = own_symbols(snapshot), snapshot.sketch.epoch

        def read(tokens: TokenRange) -> RowDigests:
            return RowDigests.concatenate([*snapshot.digests([tokens])])

        found = one_row(own, first, read, within=snapshot.token_range, epoch=epoch)
        if found is not None:
            items, rows = found
            self._believe(Nodes(0, np.zeros(1, np.int64)), items, rows)
            return
        if misleads(own, first, epoch):
            self._sketch = SketchSearch(snapshot, remote_count, by_cost=by_cost, items_max=rows_max)
            return
        expected = estimate(own, first, snapshot.tree.root.count - remote_count)
        sketch = SketchSearch(snapshot, remote_count, by_cost=by_cost, items_max=rows_max, expected=expected)
        sketch.request()
        sketch.feed(first.first)
        self._sketch = sketch
        self._after_sketch(sketch)

    def next_request(self) -> LocateRequest | None:
        """The next request; None when the result is there.

        Raises:
            PeerMessageError: the peer leads on and on.
        """
        if self._asked is not None:
            raise RuntimeError("the last request has not been answered")
        sketch = self._sketch
        request = LocateRequest(
            None if sketch is None else sketch.request(), self._tree.request_hashes(), self._tree.request_rows()
        )
        if request.symbols is None and request.hashes is None and request.rows is None:
            return None
        self.requests += 1
        if self.requests > LOCATE_REQUESTS_MAX:
            raise PeerMessageError(f"{LOCATE_REQUESTS_MAX} answers have not settled what differs")
        self._asked = request
        return request

    def feed(self, answer: LocateAnswer) -> None:
        """The answer to the last request.

        Raises:
            PeerMessageError: it does not fit the request. The search cannot go on.
        """
        request, self._asked = self._asked, None
        if request is None:
            raise RuntimeError("nothing was asked")
        if request.hashes is not None:
            if answer.hashes is None:
                raise PeerMessageError("an answer lacks the hashes that were asked for")
            self._tree.feed_hashes(answer.hashes, answer.leaves)
        if request.rows is not None:
            if answer.rows is None:
                raise PeerMessageError("an answer lacks the rows that were asked for")
            self._tree.feed_rows(answer.rows)
        if request.symbols is not None and self._sketch is not None:
            if answer.symbols is None or len(answer.symbols) != len(request.symbols):
                raise PeerMessageError("an answer lacks the symbols that were asked for")
            self._sketch.feed(answer.symbols)
            self._after_sketch(self._sketch)
        self._resort()

    @property
    def difference(self) -> Difference:
        """The rows that differ, complete up to :attr:`complete_to`; digests are 0 where they are not known.

        Only token and version are known of the peer's rows, unless these are the same on both sides. So a digest is
        known of every row by which a winner has to be decided.
        """
        parts = [*self._decoded, *self._tree.found]
        every = Difference.concatenate(parts)
        order = np.argsort(every.tokens)
        merged = Difference(
            every.tokens[order], every.local.take(order), every.remote.take(order), np.unique(every.colliding)
        )
        return merged.up_to(self.complete_to)

    @property
    def complete_to(self) -> int:
        """The last token up to which the result is complete; less than the last one when there was too much."""
        complete_to = self._tree.complete_to
        return complete_to if self._sketch is None else min(complete_to, self._sketch.complete_to)

    @property
    def found_by(self) -> dict[Strategy, int]:
        """Number of rows that each strategy found."""
        counts = Counter({Strategy.SKETCH: sum(len(part) for part in self._decoded)})
        counts.update(self._tree.found_by)
        return {strategy: count for strategy, count in counts.items() if count}

    @property
    def unexplained(self) -> bool:
        """True if trees differ while all rows are equal: one of them is wrong and must be built anew."""
        return bool(self._tree.unexplained)

    def _resort(self) -> None:
        """Nothing found, though roots differ: rows of equal version and different content, seen by their digests."""
        sketch_open = self._sketch is not None and not self._sketch.finished
        if self._last_resort or sketch_open or not self._tree.finished or self.complete_to != TOKEN_MAX:
            return
        self._last_resort = True
        if not self.found_by and not self._tree.unexplained:
            self._tree.descend(0, np.zeros(1, np.int64), with_digests=True)

    def _after_sketch(self, sketch: SketchSearch) -> None:
        """Take what the sketches found, and go on in other ways where they do not serve."""
        for nodes, items in sketch.found:
            self._believe(nodes, items)
        for nodes in sketch.listed:
            self._tree.list_nodes(nodes.bits, nodes.nodes)
        for nodes in sketch.failed:
            self._tree.descend(nodes.bits, nodes.nodes)
        sketch.found, sketch.listed, sketch.failed = [], [], []

    def _believe(self, nodes: Nodes, items: Items, own: RowDigests | None = None) -> None:
        """Hold decoded items against the own rows: an own item must be one of them, a remote one must not.

        ``own``: the own rows at the tokens of the items, when they are at hand.
        """
        if not len(items):
            return
        if own is None:
            own = self._own_rows(nodes, np.unique(items.tokens))
        held, _ = hashes(own.tokens, own.versions, 0)
        named, _ = hashes(items.tokens, items.versions, 0)
        within = self._snapshot.token_range
        outside = (items.tokens < np.uint64(within.first)) | (items.tokens > np.uint64(within.last))
        wrong = (np.isin(named, held) != (items.signs > 0)) | outside
        if bool(wrong.any()):
            spoiled = np.unique(nodes_above(items.tokens[wrong], nodes.bits))
            self._tree.descend(nodes.bits, spoiled)
            items = items.take(~np.isin(nodes_above(items.tokens, nodes.bits), spoiled))
            if not len(items):
                return
        self._decoded.append(_difference(items, own))

    def _own_rows(self, nodes: Nodes, tokens: U64) -> RowDigests:
        """The own rows at some tokens, by looking each up or, when they are many, by reading their nodes."""
        if len(tokens) * _ROWS_READ_PER_LOOKUP < self._snapshot.tree.root.count:
            ranges = [TokenRange(token, token) for token in tokens.tolist()]
            return RowDigests.concatenate([*self._snapshot.digests(ranges)])
        ranges = ranges_below(nodes.bits, np.unique(nodes_above(tokens, nodes.bits)), self._snapshot.token_range)
        parts = []
        for part in self._snapshot.digests(ranges):
            where = np.minimum(tokens.searchsorted(part.tokens), len(tokens) - 1)
            parts.append(part.take(tokens[where] == part.tokens))
        return RowDigests.concatenate(parts)


def _difference(items: Items, own: RowDigests) -> Difference:
    """Items as what both sides hold at their tokens. ``own``: all own rows there, and perhaps others."""
    mine, theirs = items.take(items.signs > 0), items.take(items.signs < 0)
    theirs = theirs.take(np.argsort(theirs.tokens))
    tokens = np.unique(items.tokens)
    held, decoded, arrived = (_counts_at(tokens, column) for column in (own.tokens, mine.tokens, theirs.tokens))
    # An own row that is no difference, beside a row of the peer: the peer has both.
    shared = (held > 1) | (arrived > 1) | (held > decoded)
    plain = tokens[~shared]
    remote = RowDigests(theirs.tokens, theirs.versions, np.zeros((len(theirs), 2), np.uint64))
    return Difference(plain, States.at(own, plain), States.at(remote, plain), tokens[shared])


def _counts_at(tokens: U64, column: U64) -> Indices:
    """How often each token (ascending) is in a column of such tokens."""
    here = tokens.searchsorted(column)
    here = here[tokens[np.minimum(here, len(tokens) - 1)] == column]
    return np.bincount(here, minlength=len(tokens))
