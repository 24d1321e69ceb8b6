"""Decides from which stores a store that starts must copy, and when it is *filled*.

A rollout stops the old stores once the new ones are ready, so a store that is ready too soon loses the rows for good.
:mod:`antientropy.core.copies` defines a complete copy. These rules hold:

1. A store is filled by a complete copy from a filled store, whatever rows it starts with. It keeps trying while a
   filled store runs, and waits for one that has only just ended, because that one may be restarting.
2. If no store is filled, any may have rows, so it needs a complete copy from all that run. It first waits for its
   member's search for peers. The oldest store tries first, but may be broken, so no other waits for its success. There
   is no time limit, because a version that rejects the rows would outlast it. A store that is alone is filled.
3. A member is ready when its store is filled. With ``serve_stale``, it is also ready once it has tried a few sources,
   or if none runs. That does not fill the store, because a new store would then copy only from it.
4. After a missed push, the source may lack a write that only other filled stores have. The store then also repairs with
   those. One attempt must do, or a single broken store would block every rollout.
5. A filled store can be emptied while it runs, as by a restore. An empty source therefore counts only if all other
   filled stores are empty too. A broken one is skipped once two are empty, or an unused table would block a rollout.

Times are seconds on one monotonic clock.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from antientropy.core.hashing import token_of
from antientropy.replicator.core.repair_status import DISTANCE_SECONDS_MIN

#: How long rule 1 waits for a store that has crashed, which is enough for a restart.
_CRASH_WAIT_SECONDS: Final = 120.0
#: How long it waits for a store that has announced its stop, which is enough for a reload.
_STOP_WAIT_SECONDS: Final = 15.0
#: The number of sources that rule 3 tries.
_SOURCES_MAX: Final = 3
#: The bounds of the delay before a source is tried again. Each attempt scans both stores.
_BACKOFF_SECONDS_MIN: Final = 2.0
_BACKOFF_SECONDS_MAX: Final = 60.0


class EndedStore(NamedTuple):
    """A store that was seen filled and does not run, with the time of its latest crash or stop."""

    name: str
    ended_at: float
    has_crashed: bool

    @property
    def awaited_until(self) -> float:
        """The end of the wait by rule 1."""
        return self.ended_at + (_CRASH_WAIT_SECONDS if self.has_crashed else _STOP_WAIT_SECONDS)


class Copy(NamedTuple):
    """The decision to copy the rows of some stores in one repair."""

    sources: tuple[str, ...]
    are_filled: bool


class Wait(NamedTuple):
    """The decision to wait. A wait that is bounded ends by itself, and the others follow a failed copy."""

    reason: str
    is_bounded: bool = True


@dataclass(frozen=True, slots=True)
class Filled:
    """The decision that the store is filled."""


class Attempt(NamedTuple):
    """A copy that has ended, with the reason why it is incomplete, or an empty string."""

    copy: Copy
    ended_at: float
    fault: str
    is_empty: bool = False
    """Whether the sources had no row."""


class Situation(NamedTuple):
    """Everything that a member knows about the other stores and its own attempts."""

    name: str
    """The name of the local store."""
    filled: Sequence[str] = ()
    """The other stores that run and are filled."""
    unfilled: Sequence[str] = ()
    """The other stores that run."""
    ended: Sequence[EndedStore] = ()
    attempts: Sequence[Attempt] = ()
    """The recent attempts, oldest first."""
    searched_at: float = 0.0
    """The end of the member's search for peers, or infinity while it lasts."""
    delay_seconds: float = 0.0
    """The time for which older stores go first, by rule 2."""
    has_miss: bool = False
    """Whether a push may have been missed since the last complete repair."""
    stale_interval_seconds: float | None = None
    """The time between scheduled repairs if the member is ready by rule 3, and otherwise None."""


def decide(situation: Situation, now: float) -> Copy | Wait | Filled:
    """Return the next step of a store that is not filled."""
    attempts, filled = situation.attempts, situation.filled
    if complete := [attempt for attempt in attempts if attempt.copy.are_filled and not attempt.fault]:
        source = next((attempt for attempt in complete if not attempt.is_empty), complete[-1])
        checked = set[str]().union(*(attempt.copy.sources for attempt in complete))
        tried = {attempt.copy.sources for attempt in attempts} if len(checked) > 1 else ()
        if source.is_empty and (others := sorted(name for name in set(filled) - checked if (name,) not in tried)):
            if source is attempts[-1]:
                return Copy(tuple(others), are_filled=True)
            return _choose_copy(situation._replace(filled=others), now)  # A broken one must not fail all again.
        if situation.has_miss and source is attempts[-1] and set(filled).difference(source.copy.sources):
            return Copy(tuple(sorted(filled)), are_filled=True)
        return Filled()
    awaited = [store for store in situation.ended if now < store.awaited_until]
    # A store that has started during the copy of rule 2 may have rows too.
    copied = attempts[-1].copy.sources if attempts and not attempts[-1].fault else ()
    if not awaited and now >= situation.searched_at and {*filled, *situation.unfilled}.issubset(copied):
        return Filled()
    if filled:
        return _choose_copy(situation, now)
    if awaited:
        return Wait(_describe_wait(max(awaited, key=lambda store: store.awaited_until)))
    if now < situation.searched_at:
        return Wait("searching for other members, whose stores may have rows")
    waited_until = max([situation.searched_at, *(store.awaited_until for store in situation.ended)])
    if now < waited_until + situation.delay_seconds:
        return Wait("no store is filled yet; waiting for an older store to collect all rows")
    return _choose_copy(situation, now)


def has_tried_enough(situation: Situation, now: float) -> bool:
    """Return True if rule 3 lets a member with ``serve_stale`` be ready."""
    tried = {attempt.copy for attempt in situation.attempts}
    return len(tried) >= _SOURCES_MAX or tried.issuperset(_list_copies(situation, now))


def _list_copies(situation: Situation, now: float) -> list[Copy]:
    """Return the copies of which any one could fill the store."""
    if situation.filled:
        # Each store has its own order, so that those which start together do not all wait for one source.
        names = sorted(situation.filled, key=lambda name: token_of(f"{name} {situation.name}".encode()))
        return [Copy((name,), are_filled=True) for name in names]
    if not situation.unfilled or any(now < store.awaited_until for store in situation.ended):
        return []
    return [Copy(tuple(sorted(situation.unfilled)), are_filled=False)]


def _choose_copy(situation: Situation, now: float) -> Copy | Wait:
    """Return a copy that has not failed yet, or else the one that failed longest ago, after a backoff."""
    copies = _list_copies(situation, now)
    failures = [attempt for attempt in situation.attempts if attempt.fault and attempt.copy in copies]
    positions = {attempt.copy: position for position, attempt in enumerate(failures, start=1)}
    copy = min(copies, key=lambda copy: positions.get(copy, 0))
    is_serving = situation.stale_interval_seconds is not None
    if not failures or (copy not in positions and not is_serving):
        return copy
    first_seconds = DISTANCE_SECONDS_MIN if is_serving else _BACKOFF_SECONDS_MIN
    doublings = (len(failures) - 1) // len(copies)  # The delay doubles when all sources have failed once more.
    backoff_seconds = min(first_seconds * 2**doublings, situation.stale_interval_seconds or _BACKOFF_SECONDS_MAX)
    return copy if now >= failures[-1].ended_at + backoff_seconds else Wait(failures[-1].fault, is_bounded=False)


def _describe_wait(store: EndedStore) -> str:
    if not store.has_crashed:
        return (
            f"waiting up to {_STOP_WAIT_SECONDS:g} s for the store {store.name}, which has stopped; "
            "restart it, or this store becomes ready without the stopped store's rows"
        )
    return (
        f"waiting up to {_CRASH_WAIT_SECONDS:g} s for the store {store.name}, which is down; "
        "restart it, or this store becomes ready without the crashed store's rows (`nodetool removenode` gives them up)"
    )
