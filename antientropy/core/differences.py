"""Counts what a repair finds in one range, across all passes and sessions that cover it."""

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from antientropy.core.tokens import TokenRange, slice_tokens


@dataclass(slots=True, eq=False)
class RangeDifferences:
    """The differences in one range. Its methods take ascending tokens, and ignore those of other ranges."""

    token_range: TokenRange
    rows: int = 0
    """The number of rows that had to be streamed, or that a preview would stream."""
    conflicts: int = 0
    """The number of those for which two replicas had the same version but different content."""
    peers: set[str] = field(default_factory=set)
    """The peers that had differences other than in-flight writes."""
    _counted_tokens: NDArray[np.uint64] = field(default_factory=lambda: np.empty(0, np.uint64))
    """The tokens of the latest pass, so that a row that is found again is not counted twice."""

    def add_rows(self, tokens: NDArray[np.uint64], conflicting_tokens: NDArray[np.uint64]) -> None:
        """Count the rows that one pass streams."""
        if len(tokens := tokens[slice_tokens(tokens, self.token_range)]):
            new_tokens = np.setdiff1d(tokens, self._counted_tokens, assume_unique=True)
            self.rows += len(new_tokens)
            self.conflicts += int(np.isin(new_tokens, conflicting_tokens).sum())
            self._counted_tokens = tokens

    def add_peer(self, endpoint: str, tokens: NDArray[np.uint64]) -> None:
        """Record that a peer differs at `tokens`."""
        if len(tokens[slice_tokens(tokens, self.token_range)]):
            self.peers.add(endpoint)

    def release_tokens(self) -> None:
        """Free the memory of the latest pass, once no further session will cover the range."""
        self._counted_tokens = np.empty(0, np.uint64)
