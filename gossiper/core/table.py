"""The endpoint table, which stores one slot per known endpoint and one numpy column per numeric field.

The table only stores and retrieves data, and the ``state`` module decides how messages change it. An endpoint keeps its
slot until it is forgotten, after which the slot can be reused for another endpoint.
"""

from __future__ import annotations

import heapq
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_128_digest

from gossiper.core.application_states import (
    COMPACT,
    GONE_STATUSES,
    GUEST_STATUSES,
    HEARTBEATS,
    STOPPED_STATUSES,
    ApplicationState,
    parse_expiry_ms,
    parse_status,
)
from gossiper.core.events import EndpointView
from gossiper.core.messages import (
    LIVENESS_TRANSITIONS,
    DigestColumns,
    EndpointState,
    Liveness,
    Mask,
    Slots,
    States,
    VersionedValue,
)

_INITIAL_SLOT_COUNT: Final = 16
NEVER: Final = -np.inf
NO_EXPIRY: Final = np.iinfo(np.int64).max
#: The ``received_from`` value of a heartbeat that came from the endpoint itself, or that has not been received yet.
NO_PEER: Final = -1

_Number = TypeVar("_Number", bound=np.generic)


class LivenessCode:
    """The integer codes that represent ``Liveness`` in a column."""

    UNKNOWN: Final = 0
    ALIVE: Final = 1
    DOWN: Final = 2
    SUSPECT: Final = 3


#: The ``Liveness`` members, indexed by ``LivenessCode``.
LIVENESS: Final = (Liveness.UNKNOWN, Liveness.ALIVE, Liveness.DOWN, Liveness.SUSPECT)


class LivenessTransitionError(RuntimeError):
    """Raised for a liveness change that ``LIVENESS_TRANSITIONS`` does not allow. It always indicates a bug."""


def _new_column(dtype: type[_Number], default: float) -> NDArray[_Number]:
    return np.full(_INITIAL_SLOT_COUNT, default, dtype=dtype)


class EndpointTable:
    """Column-oriented storage for the state of all known endpoints.

    Every column has one entry per slot. Slots that are not ``in_use`` hold each column's default value.
    """

    def __init__(self) -> None:  # noqa: PLR0915 - one statement per column
        self.in_use = _new_column(np.bool_, default=False)

        # Fields that the endpoint publishes about itself.
        self.generation = _new_column(np.int64, 0)
        """The current generation, or 0 for an endpoint that is known only from an earlier run."""
        self.interval_ms = _new_column(np.int64, 0)
        self.heartbeat = _new_column(np.int64, 0)
        self.states_version = _new_column(np.int64, 0)
        """The version up to which all application states are known."""
        self.gc_version = _new_column(np.int64, 0)
        """The version up to which the owner has purged its tombstones."""

        # Fields that ``set_states`` derives from the application states.
        self.is_gone = _new_column(np.bool_, default=False)
        """Whether the published status is in ``GONE_STATUSES``. Detected failures are in ``liveness`` instead."""
        self.is_stopped = _new_column(np.bool_, default=False)
        """Whether the status is in ``STOPPED_STATUSES``, after which nothing is published in this generation."""
        self.is_guest = _new_column(np.bool_, default=False)
        """Whether the status is in ``GUEST_STATUSES``, which means that the endpoint is not a member yet."""
        self.has_replaces = _new_column(np.bool_, default=False)
        """Whether the endpoint has published REPLACES."""
        self.supports_compact = _new_column(np.bool_, default=False)
        self.uses_heartbeats = _new_column(np.bool_, default=False)
        """Whether the endpoint detects failures from gossiped heartbeats, and is therefore nobody's monitor."""
        self.has_hidden_values = _new_column(np.bool_, default=False)
        """Whether any value is deleted or expiring, in which case views must filter the values."""
        self.expire_ms = _new_column(np.int64, NO_EXPIRY)
        """The wall-clock time at which an endpoint that left or was removed is forgotten."""
        self.value_expiry_ms = _new_column(np.int64, NO_EXPIRY)
        """The wall-clock time at which the endpoint's next value expires."""
        self.last_expiry_ms = _new_column(np.int64, 0)
        """The wall-clock time at which the endpoint's latest expired value expired, or 0 if there is none."""

        # Failure detection. Times are in seconds on the local monotonic clock.
        self._liveness = _new_column(np.int8, LivenessCode.UNKNOWN)
        self._liveness.setflags(write=False)
        self.was_alive = _new_column(np.bool_, default=False)
        """Whether the current generation has ever been ALIVE."""
        self.verdict = _new_column(np.int64, 0)
        """The number of admissions and convictions of the current generation. It is odd while that is admitted."""
        self.convicted_at = _new_column(np.float64, NEVER)
        self.conviction_count = _new_column(np.int64, 0)
        """The number of recent convictions of the current generation that took effect on this node."""
        self.responsive_since = _new_column(np.float64, np.inf)
        """The time since which the endpoint has replied to every probe while it was convicted."""
        self.health_score = _new_column(np.int64, 0)
        """The local health score that the endpoint reported in its last reply."""
        self.known_since = _new_column(np.float64, NEVER)
        """The time at which this node first learned of the current generation."""
        self.received_at = _new_column(np.float64, NEVER)
        """The time at which the latest heartbeat arrived."""
        self.received_from = _new_column(np.intp, NO_PEER)
        """The slot of the peer that relayed the latest heartbeat."""
        self.generated_at = _new_column(np.float64, NEVER)
        """The estimated time at which the owner generated the latest heartbeat."""
        self.clock_origin = _new_column(np.float64, np.inf)
        self.previous_clock_origin = _new_column(np.float64, np.inf)
        """Estimates of when the owner's clock started, as described in ``failure_detector.OwnerClocks``."""
        self.replied_at = _new_column(np.float64, NEVER)
        """The time at which the endpoint last replied to a probe from this node."""
        self.probe_failed_at = _new_column(np.float64, NEVER)
        self.is_confirmed = _new_column(np.bool_, default=False)
        """Whether the endpoint is known to exist, as described in ``EndpointView.confirmed``."""
        self.needs_probe = _new_column(np.bool_, default=False)
        """Whether the endpoint must be probed because it appears to be running, but is not marked alive."""
        self.probe_generation = _new_column(np.int64, 0)
        """The generation that the probe in flight was sent to, or 0 if no probe is in flight."""
        self.probed_this_round = _new_column(np.bool_, default=False)
        """Whether the endpoint has been probed since the current round started."""

        self.acked_local_version = _new_column(np.int64, 0)
        """The highest ``states_version`` of this node that the endpoint is known to have received."""

        # History, which ``exchange.census`` and ``exchange.compact`` use to reconstruct an earlier view.
        self.started_ms = _new_column(np.int64, 0)
        """The earliest wall-clock time at which peers could have learned of this generation."""
        self.previous_generation = _new_column(np.int64, 0)
        """The generation before the current one. The next four columns describe that generation."""
        self.previous_interval_ms = _new_column(np.int64, 0)
        self.previous_started_ms = _new_column(np.int64, 0)
        self.previous_states_version = _new_column(np.int64, 0)
        self.previous_verdict = _new_column(np.int64, 0)
        self.older_version_1 = _new_column(np.int64, 0)
        """The previous ``states_version``. ``older_version_2`` and ``older_version_3`` hold the two before it."""
        self.older_version_2 = _new_column(np.int64, 0)
        self.older_version_3 = _new_column(np.int64, 0)

        self.hash_high = _new_column(np.int64, 0)
        """The upper half of the endpoint's xxh3_128 hash. ``hash_low`` holds the lower half."""
        self.hash_low = _new_column(np.int64, 0)

        self._defaults = {name: column[0] for name, column in vars(self).items()}
        self.states: list[dict[str, VersionedValue]] = []
        """The application states of each slot. Views share these dicts, so they are replaced and never mutated."""
        self.membership_version = 0
        """A counter that increases whenever the set of endpoints, a generation or an expiry time changes."""
        self.view_version = 0
        """A counter that increases with ``membership_version``, and when a liveness, status or capability changes."""
        self._index: dict[str, int] = {}
        self._endpoints: list[str | None] = []
        self._free_slots: list[int] = []
        self._cached_members: tuple[int, Slots, tuple[str, ...]] | None = None
        """The used slots and their endpoints, with the ``membership_version`` for which they are valid."""

    # -- endpoints and slots -----------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of known endpoints."""
        return len(self._index)

    def __contains__(self, endpoint: object) -> bool:
        """Return True if the endpoint is known."""
        return endpoint in self._index

    @property
    def capacity(self) -> int:
        """The length of every column."""
        return len(self.in_use)

    @property
    def liveness(self) -> NDArray[np.int8]:
        """The ``LivenessCode`` of each slot. The array is read-only; use ``set_liveness`` to change an entry."""
        return self._liveness

    def find_slot(self, endpoint: str) -> int | None:
        """Return the slot of an endpoint, or None if the endpoint is unknown."""
        return self._index.get(endpoint)

    def get_endpoint(self, slot: int) -> str:
        """Return the endpoint that occupies a slot, which must be in use."""
        endpoint = self._endpoints[slot]
        if endpoint is None:
            raise KeyError(slot)
        return endpoint

    def find_slots(self, endpoints: tuple[str, ...]) -> Slots:
        """Return the slot of each endpoint, with -1 for unknown endpoints."""
        get = self._index.get
        return np.fromiter((get(endpoint, -1) for endpoint in endpoints), dtype=np.intp, count=len(endpoints))

    def is_alive(self, slot: int, generation: int | None = None) -> bool:
        """Return True if the slot is ALIVE or SUSPECT, and in ``generation`` if one is given."""
        is_alive = self._liveness.item(slot) in {LivenessCode.ALIVE, LivenessCode.SUSPECT}
        return is_alive and generation in {None, self.generation.item(slot)}

    def alive_mask(self) -> Mask:
        """Return a mask of the slots that are ALIVE or SUSPECT."""
        mask: Mask = (self._liveness == LivenessCode.ALIVE) | (self._liveness == LivenessCode.SUSPECT)
        return mask

    def used_slots(self) -> Slots:
        """Return all slots in use, in ascending order. The array is cached, so callers must not modify it."""
        return self._get_members()[0]

    def _get_members(self) -> tuple[Slots, tuple[str, ...]]:
        # A reader in another thread may fill the cache late. The version, which is read first, exposes that.
        version, cached = self.membership_version, self._cached_members
        if cached is None or cached[0] != version:
            slots = np.flatnonzero(self.in_use)
            cached = self._cached_members = version, slots, tuple(self.get_endpoint(slot) for slot in slots.tolist())
        return cached[1], cached[2]

    def add(self, endpoint: str) -> int:
        """Allocate a slot for a new endpoint, with default values in all columns.

        Returns:
            The allocated slot.

        Raises:
            ValueError: If the endpoint is already in the table.
        """
        if endpoint in self._index:
            raise ValueError(f"cannot add {endpoint}: it is already in the endpoint table")
        if self._free_slots:
            slot = heapq.heappop(self._free_slots)
            self._endpoints[slot] = endpoint
        else:
            slot = len(self._endpoints)
            if slot == self.capacity:
                for name, default in self._defaults.items():
                    column = getattr(self, name)
                    setattr(self, name, np.concatenate((column, np.full_like(column, default))))
                self._liveness.setflags(write=False)
            self._endpoints.append(endpoint)
            self.states.append({})
        self._index[endpoint] = slot
        self.in_use[slot] = True
        self.hash_high[slot], self.hash_low[slot] = np.frombuffer(xxh3_128_digest(endpoint.encode()), dtype=">i8")
        self._bump_membership_version()
        return slot

    def remove(self, endpoint: str) -> None:
        """Remove an endpoint and free its slot.

        Raises:
            KeyError: If the endpoint is unknown.
        """
        slot = self._index[endpoint]
        self.set_liveness(slot, LivenessCode.UNKNOWN)
        del self._index[endpoint]
        self._endpoints[slot] = None
        self.states[slot] = {}
        for name, default in self._defaults.items():
            if name != "_liveness":
                getattr(self, name)[slot] = default
        self.received_from[self.received_from == slot] = NO_PEER
        heapq.heappush(self._free_slots, slot)
        self._bump_membership_version()

    def _bump_membership_version(self) -> None:
        self.membership_version += 1
        self.view_version += 1

    # -- changes of one slot -----------------------------------------------------------------------------------------

    def set_liveness(self, slot: int, code: int) -> None:
        """Change the liveness of a slot. This is the only method that writes the column.

        Setting the current value again is not a transition and has no effect.

        Raises:
            LivenessTransitionError: If ``LIVENESS_TRANSITIONS`` does not list the transition.
        """
        old, new = LIVENESS[self._liveness[slot]], LIVENESS[code]
        if new is old:
            return
        if new not in LIVENESS_TRANSITIONS[old]:
            raise LivenessTransitionError(
                f"invalid liveness transition for {self._endpoints[slot]}: {old} -> {new}; "
                f"expected one of: {', '.join(sorted(LIVENESS_TRANSITIONS[old]))}"
            )
        self._liveness.setflags(write=True)
        self._liveness[slot] = code
        self.view_version += 1
        self.was_alive[slot] = new is not Liveness.UNKNOWN and (new is Liveness.ALIVE or self.was_alive[slot])
        self._liveness.setflags(write=False)

    def start_generation(self, slot: int, generation: int, interval_ms: int, started_ms: int) -> None:
        """Switch a slot to a higher generation and reset its versions and liveness timestamps."""
        if self.generation[slot]:
            self.previous_generation[slot] = self.generation[slot]
            self.previous_interval_ms[slot] = self.interval_ms[slot]
            self.previous_started_ms[slot] = self.started_ms[slot]
            self.previous_states_version[slot] = self.states_version[slot]
            self.previous_verdict[slot] = self.verdict[slot]
        self.generation[slot] = generation
        self.interval_ms[slot] = interval_ms
        self.started_ms[slot] = started_ms
        self.states_version[slot] = 0
        self.older_version_1[slot] = self.older_version_2[slot] = self.older_version_3[slot] = 0
        self.generated_at[slot] = self.replied_at[slot] = self.probe_failed_at[slot] = self.convicted_at[slot] = NEVER
        self.verdict[slot] = self.conviction_count[slot] = self.health_score[slot] = 0
        self.responsive_since[slot], self.was_alive[slot] = np.inf, False
        self.clock_origin[slot] = self.previous_clock_origin[slot] = np.inf
        self.acked_local_version[slot] = 0
        self._bump_membership_version()

    def advance_states_version(self, slot: int, version: int) -> None:
        """Set a higher ``states_version`` and record the previous one in the history columns."""
        self.older_version_3[slot] = self.older_version_2[slot]
        self.older_version_2[slot] = self.older_version_1[slot]
        self.older_version_1[slot] = self.states_version[slot]
        self.states_version[slot] = version

    def set_states(self, slot: int, states: dict[str, VersionedValue], wall_ms: int) -> None:
        """Replace the application states of a slot and update the columns derived from them."""
        old_status = self.states[slot].get(ApplicationState.STATUS)
        self.states[slot] = states
        value = states.get(ApplicationState.STATUS)
        text = "" if value is None or value.deleted else value.value
        status = parse_status(text)
        self.is_gone[slot] = status in GONE_STATUSES
        self.is_stopped[slot] = status in STOPPED_STATUSES
        self.is_guest[slot] = status in GUEST_STATUSES
        self.has_replaces[slot] = ApplicationState.REPLACES in states
        capabilities = states.get(ApplicationState.CAPABILITIES)
        tokens = () if capabilities is None else capabilities.value.split(",")
        self.view_version += self.uses_heartbeats.item(slot) != (HEARTBEATS in tokens)
        self.supports_compact[slot], self.uses_heartbeats[slot] = COMPACT in tokens, HEARTBEATS in tokens
        if value != old_status:
            self.view_version += 1
            expire_ms = parse_expiry_ms(text, wall_ms / 1000) if status in GONE_STATUSES else NO_EXPIRY
            self.membership_version += expire_ms != self.expire_ms[slot]
            self.expire_ms[slot] = expire_ms
        hidden_values = [value for value in states.values() if value.deleted or value.expires_at_ms]
        self.has_hidden_values[slot] = bool(hidden_values)
        expiries = (value.expires_at_ms for value in hidden_values if value.expires_at_ms > wall_ms)
        self.value_expiry_ms[slot] = min(expiries, default=NO_EXPIRY)
        past_expiries = (value.expires_at_ms for value in hidden_values if value.expires_at_ms <= wall_ms)
        self.last_expiry_ms[slot] = max(past_expiries, default=0)

    def get_view(self, slot: int, wall_ms: int) -> EndpointView:
        """Return an immutable snapshot of a slot, omitting values that are deleted or expired as of ``wall_ms``."""
        states = self.states[slot]
        if self.has_hidden_values[slot]:
            states = {key: v for key, v in states.items() if not (v.deleted or 0 < v.expires_at_ms <= wall_ms)}
        return EndpointView(
            endpoint=self.get_endpoint(slot),
            generation=int(self.generation[slot]),
            heartbeat=int(self.heartbeat[slot]),
            states_version=int(self.states_version[slot]),
            interval_ms=int(self.interval_ms[slot]),
            liveness=LIVENESS[self.liveness[slot]],
            _versioned=States(states),
            confirmed=bool(self.is_confirmed[slot]),
        )

    # -- outgoing messages -------------------------------------------------------------------------------------------

    def build_digests(self, slots: Slots | None = None) -> DigestColumns:
        """Build digests for ``slots``, or by default for every endpoint whose generation is known."""
        if slots is None:
            slots, endpoints = self._get_members()
            has_generation = self.generation[slots] > 0
            if has_generation.all():
                return DigestColumns(
                    endpoints,
                    self.generation[slots],
                    self.heartbeat[slots],
                    self.states_version[slots],
                    self.verdict[slots],
                )
            slots = slots[has_generation]
        endpoints = tuple(self.get_endpoint(slot) for slot in slots.tolist())
        return DigestColumns(
            endpoints, self.generation[slots], self.heartbeat[slots], self.states_version[slots], self.verdict[slots]
        )

    def build_state(self, slot: int, from_version: int) -> EndpointState:
        """Return the application states of a slot that are newer than ``from_version``, sorted by version and key.

        If the owner has purged tombstones newer than ``from_version``, a delta cannot convey those deletions. The
        result is then the full state, with ``reset`` set.
        """
        reset = from_version < int(self.gc_version[slot])
        start = 0 if reset else from_version
        values = [(key, value) for key, value in self.states[slot].items() if value.version > start]
        values.sort(key=lambda pair: (pair[1].version, pair[0]))
        return EndpointState(
            endpoint=self.get_endpoint(slot),
            generation=int(self.generation[slot]),
            interval_ms=int(self.interval_ms[slot]),
            heartbeat=int(self.heartbeat[slot]),
            from_version=start,
            states_version=int(self.states_version[slot]),
            values=tuple(values),
            gc_version=int(self.gc_version[slot]),
            reset=reset,
            verdict=self.verdict.item(slot),
        )

    # -- silence -----------------------------------------------------------------------------------------------------

    def silent_since(self) -> NDArray[np.float64]:
        """Return the time at which each slot fell silent, or ``NEVER`` if it has sent no heartbeat or probe reply.

        Silence starts at the last probe reply or the last heartbeat, whichever is later. A delayed heartbeat is dated
        no later than the time at which its successor was due.
        """
        next_due = self.generated_at + self.interval_ms / 1000
        since: NDArray[np.float64] = np.maximum(np.minimum(next_due, self.received_at), self.replied_at)
        return since
