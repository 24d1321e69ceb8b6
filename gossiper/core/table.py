"""EndpointTable: what this node knows, with one row per endpoint and one numpy column per number.

The table stores and looks up; what a message changes is decided in ``state``. An endpoint keeps its row number as long
as it is known; later the row is used for another one.
"""

from __future__ import annotations

import heapq
from typing import Final, TypeVar

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_128_digest

from gossiper.core.application_states import (
    COMPACT,
    DEAD_STATUSES,
    GONE_STATUSES,
    GUEST_STATUSES,
    PROOF_KEYS,
    STOPPED_STATUSES,
    ApplicationState,
    expire_ms_of,
    status_of,
)
from gossiper.core.events import EndpointView
from gossiper.core.messages import (
    LIVENESS_TRANSITIONS,
    DigestColumns,
    EndpointState,
    Liveness,
    Rows,
    States,
    VersionedValue,
)
from gossiper.limits import STATES_BYTES_MAX, STATES_PER_MESSAGE_MAX

_ROWS_INITIAL: Final = 16
NEVER: Final = -np.inf
NO_EXPIRY: Final = np.iinfo(np.int64).max
#: ``heard_from`` of an endpoint that told of itself, or of one never heard of.
NO_PEER: Final = -1
#: What protobuf adds to a value and to an endpoint state, generously.
_VALUE_OVERHEAD_BYTES: Final = 24
_STATE_OVERHEAD_BYTES: Final = 64

_Number = TypeVar("_Number", bound=np.generic)


class LivenessCode:
    """``Liveness`` as numbers in a column."""

    UNKNOWN: Final = 0
    ALIVE: Final = 1
    DOWN: Final = 2
    SUSPECT: Final = 3


#: By code.
LIVENESS: Final = (Liveness.UNKNOWN, Liveness.ALIVE, Liveness.DOWN, Liveness.SUSPECT)


class LivenessTransitionError(RuntimeError):
    """A change of liveness is not listed in ``LIVENESS_TRANSITIONS``. This is a bug: no input can cause it."""


def _column(kind: type[_Number], default: float) -> NDArray[_Number]:
    return np.full(_ROWS_INITIAL, default, dtype=kind)


class EndpointTable:
    """Columns have an entry for every row; rows that are not ``used`` hold defaults."""

    def __init__(self) -> None:  # noqa: PLR0915 - one statement per column
        self.used = _column(np.bool_, default=False)

        # What the endpoint says of itself.
        self.generation = _column(np.int64, 0)
        """0: only its address is known, from an earlier run."""
        self.interval_ms = _column(np.int64, 0)
        self.heartbeat = _column(np.int64, 0)
        self.states_version = _column(np.int64, 0)
        """All application states up to this version are known."""
        self.gc_version = _column(np.int64, 0)
        """The owner has dropped deletions up to this version."""

        # What follows from its application states; see ``set_states``.
        self.dead_status = _column(np.bool_, default=False)
        """In ``DEAD_STATUSES``: it said so itself. Whether it seems to be down is in ``liveness``."""
        self.stopped = _column(np.bool_, default=False)
        """In ``STOPPED_STATUSES``: nothing newer can come from this generation."""
        self.guest = _column(np.bool_, default=False)
        """In ``GUEST_STATUSES``: not a member yet."""
        self.replaces = _column(np.bool_, default=False)
        """It has published REPLACES."""
        self.speaks_compact = _column(np.bool_, default=False)
        self.hides_values = _column(np.bool_, default=False)
        """Some values are deleted, will expire, or are of no use to applications."""
        self.expire_ms = _column(np.int64, NO_EXPIRY)
        """When an endpoint that has left or was removed is forgotten, by the wall clock."""
        self.value_expiry_ms = _column(np.int64, NO_EXPIRY)
        """When the next of its values expires."""

        # Whether it lives. Times are in seconds of the local monotonic clock.
        self._liveness = _column(np.int8, LivenessCode.UNKNOWN)
        self._liveness.setflags(write=False)
        self.known_since = _column(np.float64, NEVER)
        """When this generation was first heard of."""
        self.heard_at = _column(np.float64, NEVER)
        """When its newest heartbeat arrived."""
        self.heard_from = _column(np.intp, NO_PEER)
        """The row of the peer that told it."""
        self.made_at = _column(np.float64, NEVER)
        """When its newest heartbeat was made; see ``failure_detector.heartbeat_made``."""
        self.origin = _column(np.float64, np.inf)
        self.origin_before = _column(np.float64, np.inf)
        """When the owner's clock began; see ``failure_detector.OwnerClocks``."""
        self.answered_at = _column(np.float64, NEVER)
        """When it last answered an ECHO of this node."""
        self.confirmed = _column(np.bool_, default=False)
        """See ``EndpointView.confirmed``."""
        self.echo_wanted = _column(np.bool_, default=False)
        """It gave a sign of life while it was not alive, so it is sent an ECHO."""
        self.echo_generation = _column(np.int64, 0)
        """The generation that was asked by the ECHO under way; 0: none is."""
        self.echo_tried = _column(np.bool_, default=False)
        """An ECHO was sent to it since the last round began."""

        self.knows_local_version = _column(np.int64, 0)
        """The greatest states_version of this node that the endpoint has shown to know."""

        # What was known some time ago; see ``exchange.roster`` and ``exchange.compact``.
        self.began_ms = _column(np.int64, 0)
        """When others could first hear of this generation, by the wall clock."""
        self.past_generation = _column(np.int64, 0)
        """The generation before this one; the next three columns are of that one."""
        self.past_interval_ms = _column(np.int64, 0)
        self.past_began_ms = _column(np.int64, 0)
        self.past_version = _column(np.int64, 0)
        self.version_1 = _column(np.int64, 0)
        """The states_version before the present one; ``version_2`` is the one before that."""
        self.version_2 = _column(np.int64, 0)
        self.version_3 = _column(np.int64, 0)

        self.name_high = _column(np.int64, 0)
        """xxh3_128 of the endpoint, as two numbers."""
        self.name_low = _column(np.int64, 0)

        self._defaults = {name: column[0] for name, column in vars(self).items()}
        self.states: list[dict[str, VersionedValue]] = []
        """Application states by row. They are replaced, never changed in place, so that views may keep them."""
        self.incarnations = 0
        """Increases whenever it changes who is known in which generation, or until when."""
        self._index: dict[str, int] = {}
        self._endpoints: list[str | None] = []
        self._free: list[int] = []
        self._used_rows: Rows | None = None
        self._used_endpoints: tuple[str, ...] = ()

    # -- endpoints and rows ------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """The number of endpoints."""
        return len(self._index)

    def __contains__(self, endpoint: object) -> bool:
        """Whether the endpoint is known."""
        return endpoint in self._index

    @property
    def capacity(self) -> int:
        """The length of every column."""
        return len(self.used)

    @property
    def liveness(self) -> NDArray[np.int8]:
        """The ``LivenessCode`` of each slot. The array is read-only; use ``set_liveness`` to change an entry."""
        return self._liveness

    def row(self, endpoint: str) -> int | None:
        """The row of an endpoint; None when it is not known."""
        return self._index.get(endpoint)

    def endpoint(self, row: int) -> str:
        """The endpoint in a row that is used."""
        endpoint = self._endpoints[row]
        if endpoint is None:
            raise KeyError(row)
        return endpoint

    def index_of(self, endpoints: tuple[str, ...]) -> Rows:
        """The rows of many endpoints; -1 for those that are not known."""
        get = self._index.get
        return np.fromiter((get(endpoint, -1) for endpoint in endpoints), dtype=np.intp, count=len(endpoints))

    def neighbours(self, row: int, among: Rows, count: int) -> Rows:
        """The ``count`` endpoints of ``among`` that are nearest to ``row`` in a circle, half of them on either side.

        In the circle, endpoints stand in the order of the hashes of their names.
        """
        distance = (self.name_high[among] - self.name_high[row]).view(np.uint64)
        circle = among[np.argsort(distance)]
        circle = circle[circle != row]
        after = min(count // 2, len(circle))
        before = min(count, len(circle)) - after
        return np.concatenate((circle[:after], circle[len(circle) - before :]))

    def rows(self) -> Rows:
        """All rows that are used, ascending. Do not change the array."""
        if self._used_rows is None:
            self._used_rows = np.flatnonzero(self.used)
            self._used_endpoints = tuple(self.endpoint(int(row)) for row in self._used_rows)
        return self._used_rows

    def add(self, endpoint: str) -> int:
        """Give a new endpoint a row, with defaults in all columns.

        Raises:
            ValueError: the endpoint is known already.
        """
        if endpoint in self._index:
            raise ValueError(f"{endpoint} is known already")
        if self._free:
            row = heapq.heappop(self._free)
            self._endpoints[row] = endpoint
        else:
            row = len(self._endpoints)
            if row == self.capacity:
                for name, default in self._defaults.items():
                    column = getattr(self, name)
                    setattr(self, name, np.concatenate((column, np.full_like(column, default))))
                self._liveness.setflags(write=False)
            self._endpoints.append(endpoint)
            self.states.append({})
        self._index[endpoint] = row
        self.used[row] = True
        self.name_high[row], self.name_low[row] = np.frombuffer(xxh3_128_digest(endpoint.encode()), dtype=">i8")
        self._membership_changed()
        return row

    def remove(self, endpoint: str) -> None:
        """Forget an endpoint.

        Raises:
            KeyError: the endpoint is not known.
        """
        row = self._index[endpoint]
        self.set_liveness(row, LivenessCode.UNKNOWN)
        del self._index[endpoint]
        self._endpoints[row] = None
        self.states[row] = {}
        for name, default in self._defaults.items():
            if name != "_liveness":
                getattr(self, name)[row] = default
        self.heard_from[self.heard_from == row] = NO_PEER
        heapq.heappush(self._free, row)
        self._membership_changed()

    def _membership_changed(self) -> None:
        self.incarnations += 1
        self._used_rows = None

    # -- changes of one row ------------------------------------------------------------------------------------------

    def set_liveness(self, row: int, code: int) -> None:
        """Change the liveness of a slot. This is the only method that writes the column.

        Setting the current value again is not a transition and has no effect.

        Raises:
            LivenessTransitionError: If ``LIVENESS_TRANSITIONS`` does not list the transition.
        """
        old, new = LIVENESS[self._liveness[row]], LIVENESS[code]
        if new is old:
            return
        if new not in LIVENESS_TRANSITIONS[old]:
            raise LivenessTransitionError(
                f"invalid liveness transition for {self._endpoints[row]}: {old} -> {new}; "
                f"expected one of: {', '.join(sorted(LIVENESS_TRANSITIONS[old]))}"
            )
        self._liveness.setflags(write=True)
        self._liveness[row] = code
        self._liveness.setflags(write=False)

    def begin_generation(self, row: int, generation: int, interval_ms: int, began_ms: int) -> None:
        """Begin a greater generation, of which no application state is known yet."""
        if self.generation[row]:
            self.past_generation[row] = self.generation[row]
            self.past_interval_ms[row] = self.interval_ms[row]
            self.past_began_ms[row] = self.began_ms[row]
            self.past_version[row] = self.states_version[row]
        self.generation[row] = generation
        self.interval_ms[row] = interval_ms
        self.began_ms[row] = began_ms
        self.states_version[row] = self.version_1[row] = self.version_2[row] = self.version_3[row] = 0
        self.made_at[row] = self.answered_at[row] = NEVER
        self.origin[row] = self.origin_before[row] = np.inf
        self.knows_local_version[row] = 0
        self._membership_changed()

    def advance_states_version(self, row: int, version: int) -> None:
        """Take a greater states_version, and remember the last ones."""
        self.version_3[row] = self.version_2[row]
        self.version_2[row] = self.version_1[row]
        self.version_1[row] = self.states_version[row]
        self.states_version[row] = version

    def set_states(self, row: int, states: dict[str, VersionedValue], wall_ms: int) -> None:
        """Replace the application states of a row, and all columns that follow from them."""
        status_before = self.states[row].get(ApplicationState.STATUS)
        self.states[row] = states
        value = states.get(ApplicationState.STATUS)
        text = "" if value is None or value.deleted else value.value
        status = status_of(text)
        self.dead_status[row] = status in DEAD_STATUSES
        self.stopped[row] = status in STOPPED_STATUSES
        self.guest[row] = status in GUEST_STATUSES
        self.replaces[row] = ApplicationState.REPLACES in states
        capabilities = states.get(ApplicationState.CAPABILITIES)
        self.speaks_compact[row] = capabilities is not None and COMPACT in capabilities.value.split(",")
        if value != status_before:
            expire_ms = expire_ms_of(text, wall_ms / 1000) if status in GONE_STATUSES else NO_EXPIRY
            self.incarnations += expire_ms != self.expire_ms[row]
            self.expire_ms[row] = expire_ms
        hidden = [value for value in states.values() if value.deleted or value.expires_at_ms]
        self.hides_values[row] = bool(hidden) or ApplicationState.SIGNATURE in states
        expiries = (value.expires_at_ms for value in hidden if value.expires_at_ms > wall_ms)
        self.value_expiry_ms[row] = min(expiries, default=NO_EXPIRY)

    def view(self, row: int, wall_ms: int) -> EndpointView:
        """An immutable picture of a row, without values that are deleted or had expired at ``wall_ms``."""
        states = self.states[row]
        if self.hides_values[row]:
            states = {
                key: v
                for key, v in states.items()
                if not (v.deleted or 0 < v.expires_at_ms <= wall_ms or key in PROOF_KEYS)
            }
        return EndpointView(
            endpoint=self.endpoint(row),
            generation=int(self.generation[row]),
            heartbeat=int(self.heartbeat[row]),
            states_version=int(self.states_version[row]),
            interval_ms=int(self.interval_ms[row]),
            liveness=LIVENESS[self.liveness[row]],
            states=States(states),
            confirmed=bool(self.confirmed[row]),
        )

    # -- what is told to others --------------------------------------------------------------------------------------

    def digests(self, rows: Rows | None = None) -> DigestColumns:
        """Digests of some rows; by default of all, without endpoints of which only the address is known."""
        if rows is None:
            rows, names = self.rows(), self._used_endpoints
            heard_of = self.generation[rows] > 0
            if heard_of.all():
                return DigestColumns(names, self.generation[rows], self.heartbeat[rows], self.states_version[rows])
            rows = rows[heard_of]
        names = tuple(self.endpoint(row) for row in rows.tolist())
        return DigestColumns(names, self.generation[rows], self.heartbeat[rows], self.states_version[rows])

    def endpoint_state(self, row: int, from_version: int) -> EndpointState:
        """All application states of a row above ``from_version``, ordered by (version, key).

        When the owner has dropped deletions above ``from_version``, a part could not say what was deleted. Then it is
        the whole state, marked ``reset``.
        """
        reset = from_version < int(self.gc_version[row])
        start = 0 if reset else from_version
        values = [(key, value) for key, value in self.states[row].items() if value.version > start]
        values.sort(key=lambda pair: (pair[1].version, pair[0]))
        return EndpointState(
            endpoint=self.endpoint(row),
            generation=int(self.generation[row]),
            interval_ms=int(self.interval_ms[row]),
            heartbeat=int(self.heartbeat[row]),
            from_version=start,
            states_version=int(self.states_version[row]),
            values=tuple(values),
            gc_version=int(self.gc_version[row]),
            reset=reset,
        )

    def endpoint_states(
        self, wanted: list[tuple[int, int]], bytes_max: int = STATES_BYTES_MAX
    ) -> tuple[tuple[EndpointState, ...], int]:
        """States for (row, from_version) pairs that fit into one message, at least one; and how many did not fit.

        Those are not lost: the digests still differ, so the next exchange asks again.
        """
        states: list[EndpointState] = []
        left_bytes = bytes_max
        for row, from_version in wanted[: STATES_PER_MESSAGE_MAX - 1]:  # an answer may add a refusal
            state = self.endpoint_state(row, from_version)
            left_bytes -= _STATE_OVERHEAD_BYTES + len(state.endpoint)
            for key, value in state.values:
                left_bytes -= _VALUE_OVERHEAD_BYTES + len(key.encode()) + len(value.value.encode())
            if left_bytes < 0 and states:
                break
            states.append(state)
        return tuple(states), len(wanted) - len(states)

    # -- silence -----------------------------------------------------------------------------------------------------

    def silent_since(self) -> NDArray[np.float64]:
        """Since when each row is silent, by its heartbeats alone; NEVER: there was no sign of life.

        A heartbeat holds until the next one was due, or until it arrived when that was sooner.
        """
        next_due = self.made_at + self.interval_ms / 1000
        since: NDArray[np.float64] = np.maximum(np.minimum(next_due, self.heard_at), self.answered_at)
        return since
