"""Key ownership: each key hashes to one of 65,536 buckets, which are divided among the eligible live members.

Rendezvous hashing ranks all members for each bucket, and the first member owns it. The buckets of a lost member pass to
the next in rank, a new member takes only the buckets in which it ranks first, and no other bucket moves. Nodes that see
the same members compute the same owners without coordination. The source is Thaler and Ravishankar, "Using name-based
mappings to increase hit rates" (1998).

Each result carries an ``epoch``, which is normally the current time. The epoch stops advancing shortly after this node
loses contact with a majority of members, and peers wait longer than that before taking over its keys. If the clocks
agree, a new owner's epoch is therefore higher than any that the old owner can still issue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from gossiper.core.application_states import ApplicationState, Status
from gossiper.core.events import EndpointView, Event, StateChanged
from gossiper.core.state import ClusterState
from gossiper.core.table import LivenessCode

#: The number of hash buckets. With 100 members, their shares vary by about 4%.
BUCKETS: Final = 1 << 16
#: The number of buckets that are ranked at a time. With numpy, a small block is as cheap to rank as one bucket.
BUCKETS_PER_BLOCK: Final = 64
#: The number of rounds without a change after which the cluster has settled. This is Cassandra's default.
STABLE_ROUNDS_MIN: Final = 3
#: The number of rounds after which the cluster counts as settled anyway, so a flapping member cannot block a new one.
SETTLING_ROUNDS_MAX: Final = 30
#: The maximum number of filters whose candidates are cached.
FILTERS_MAX: Final = 64

#: The constants of the splitmix64 finalizer (Steele, Lea and Flood, 2014).
_GOLDEN_GAMMA: Final = np.uint64(0x9E3779B97F4A7C15)
_MIX_STEPS: Final = (
    (np.uint64(30), np.uint64(0xBF58476D1CE4E5B9)),
    (np.uint64(27), np.uint64(0x94D049BB133111EB)),
)
_LAST_SHIFT: Final = np.uint64(31)

Where = tuple[str, str]
"""A filter on an application state, given as its key and the required value."""


@dataclass(frozen=True, slots=True)
class Owner:
    """A member that is responsible for a key, according to the local node.

    Attributes:
        member: A snapshot of the member.
        epoch: A fencing token, in microseconds since the Unix epoch. A store that remembers the highest epoch can
            reject writes from earlier owners.
        is_local: Whether the member is the local node.
    """

    member: EndpointView
    epoch: int
    is_local: bool

    @property
    def endpoint(self) -> str:
        """The endpoint of the owning member."""
        return self.member.endpoint


class Candidates:
    """A fixed set of members that share the buckets, with a cache of their rankings."""

    def __init__(self, endpoints: Iterable[str]) -> None:
        self.endpoints = tuple(endpoints)
        digests = b"".join(xxh3_64_digest(endpoint.encode()) for endpoint in self.endpoints)
        self._hashes = np.frombuffer(digests, dtype=">u8").astype(np.uint64)
        self._get_block = lru_cache(BUCKETS // BUCKETS_PER_BLOCK)(self._rank_block)

    def find_owners(self, key: str, count: int) -> tuple[str, ...]:
        """Return the ``count`` highest-ranked endpoints for ``key``."""
        block, offset = divmod(xxh3_64_intdigest(key.encode()) % BUCKETS, BUCKETS_PER_BLOCK)
        return self._get_block(block, count)[offset]

    def _rank_block(self, block: int, count: int) -> list[tuple[str, ...]]:
        buckets = np.arange(block * BUCKETS_PER_BLOCK, (block + 1) * BUCKETS_PER_BLOCK, dtype=np.uint64)
        order = np.argsort(_compute_scores(buckets[:, np.newaxis], self._hashes), axis=1)[:, ::-1][:, :count]
        return [tuple(self.endpoints[member] for member in members) for members in order.tolist()]


class Owners:
    """One node's view of key ownership. ``find_owners`` is thread-safe, and only the engine calls the other methods."""

    def __init__(self, state: ClusterState, silence_seconds_min: float) -> None:
        """Create the view. ``silence_seconds_min`` is the shortest silence after which a member can be marked down."""
        self._state = state
        self._silence_seconds_min = silence_seconds_min
        self._is_settled = False
        self._rounds = self._stable_rounds = 0
        self._snapshot: tuple[int, bytes] = (0, b"")
        self._epoch_max = 0.0
        """The highest epoch that this node may issue, in seconds since the Unix epoch."""
        self._epoch_suffix = xxh3_64_intdigest(state.endpoint.encode()) % 1000
        """The last three digits of every epoch from this node, so that two nodes rarely issue the same epoch."""
        self._candidates: dict[tuple[Where | None, bool], Candidates] = {}
        """The cached candidates by filter. A membership change replaces the whole dict."""

    def find_owners(
        self,
        key: str,
        count: int,
        *,
        where: Where | None,
        serving: bool,
        members: Callable[[], Iterable[EndpointView]],
        member: Callable[[str], EndpointView | None],
        wall_seconds: float,
    ) -> tuple[Owner, ...]:
        """Return up to ``count`` owners of ``key`` in rank order, or an empty tuple until the cluster has settled.

        Only members that match ``where`` are eligible. If ``serving`` is True, they must also be serving. ``members``
        lists all members, ``member`` looks one up by endpoint, and ``wall_seconds`` is the current Unix time.
        """
        if not self._is_settled:
            return ()
        # Read the cache before ``members``, so that an outdated result is stored in the dict that was discarded.
        cache = self._candidates
        candidates = cache.get((where, serving))
        if candidates is None:
            if len(cache) >= FILTERS_MAX:
                cache.clear()
            candidates = Candidates(view.endpoint for view in members() if _is_candidate(view, where, serving=serving))
            cache[where, serving] = candidates
        epoch = round(min(wall_seconds, self._epoch_max) * 1000) * 1000 + self._epoch_suffix
        local_endpoint = self._state.endpoint
        views = map(member, candidates.find_owners(key, count))
        return tuple([Owner(view, epoch, view.endpoint == local_endpoint) for view in views if view is not None])

    def handle_events(self, events: Iterable[Event]) -> None:
        """Invalidate the cached candidates if any of ``events`` can affect them."""
        for event in events:
            filter_keys = {where[0] for where, _ in tuple(self._candidates) if where is not None}
            keys = {ApplicationState.STATUS, ApplicationState.HEALTH, *filter_keys}
            if not isinstance(event, StateChanged) or not keys.isdisjoint(event.keys):
                self._candidates = {}
                return

    def start_round(self) -> None:
        """Check whether the cluster has settled, and update the epoch cap. The engine calls this once per round."""
        table, now = self._state.table, self._state.now
        if not self._is_settled:
            snapshot = (table.membership_version, table.liveness.tobytes())
            is_unknown = table.in_use & (table.generation > 0) & (table.liveness == LivenessCode.UNKNOWN)
            self._rounds += 1
            self._stable_rounds = self._stable_rounds + 1 if snapshot == self._snapshot and not is_unknown.any() else 1
            self._snapshot = snapshot
            self._is_settled = self._stable_rounds >= STABLE_ROUNDS_MIN or self._rounds >= SETTLING_ROUNDS_MAX
        is_member = table.in_use & (table.generation > 0) & ~(table.is_guest | table.is_stopped | table.has_dead_status)
        is_member[self._state.local_slot] = False
        last_contacts = np.sort(np.maximum(table.generated_at, table.replied_at)[is_member])[::-1]
        # Together with this node, these members form a majority.
        quorum_peer_count = (len(last_contacts) + 1) // 2
        silence_seconds = now.monotonic - float(last_contacts[quorum_peer_count - 1]) if quorum_peer_count else 0.0
        self._epoch_max = max(0.0, now.wall - silence_seconds + self._silence_seconds_min)


def _is_candidate(view: EndpointView, where: Where | None, *, serving: bool) -> bool:
    is_member = view.alive and view.status == Status.NORMAL
    return is_member and (where is None or view.get(where[0]) == where[1]) and (view.serving or not serving)


def _compute_scores(buckets: NDArray[np.uint64], hashes: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the score of each member for each bucket. The highest score ranks first."""
    scores = buckets + hashes * _GOLDEN_GAMMA
    for shift, factor in _MIX_STEPS:
        scores ^= scores >> shift
        scores *= factor
    scores ^= scores >> _LAST_SHIFT
    return scores
