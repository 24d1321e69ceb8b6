"""Transfers: states that are too large for one message on a slow link are sent in pieces.

Each node keeps a *budget* per peer, which is the number of bytes of states that one message may carry. It shrinks when
a call is slow or misses its deadline, and grows when a full message arrives quickly. The initiator of an exchange
measures the call, so its SYN states the budget for the ACK.

A state that exceeds the budget is sent as a ``PartialState``, which lists every value but holds only part of their
texts. The receiver collects the texts, and tells its peers with a ``Cursor`` where to continue. These invariants hold:

1. A state is applied only when all of its texts are known, and then equals the state that its sender built. Values that
   were published together therefore appear together, and a signature is verified as if there had been one message.
2. A text is identified by (endpoint, generation, key, version), so its pieces may come from any peer in any order.
3. A cursor is only a hint. If it is wrong, the next partial state shows what is missing.
4. Senders keep nothing but the budgets. A steady exchange carries neither a budget nor a cursor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from gossiper.core.effects import Warn
from gossiper.core.messages import Cursor, EndpointState, PartialState, VersionedValue, is_within_state_limits
from gossiper.limits import (
    BUDGET_BYTES_DEFAULT,
    BUDGET_BYTES_MIN,
    STATES_BYTES_MAX,
    STATES_PER_MESSAGE_MAX,
    TRANSFERS_MAX,
    VALUE_BYTES_MAX,
)

#: A call that takes less than this fraction of its deadline is fast. One that takes twice as long is too slow.
FAST_DEADLINE_FRACTION: Final = 0.125
#: The factor by which a missed deadline shrinks the budget. A slow call halves it, and a fast one doubles it.
TIMEOUT_DIVISOR: Final = 4
#: A link is reported as slow if it stops the growth of its budget at this size. That is about 2 Mbit/s.
SLOW_BUDGET_BYTES_MAX: Final = 4 * BUDGET_BYTES_DEFAULT
#: An unused budget or transfer is dropped after this many intervals or this many seconds, whichever is longer.
RETENTION_INTERVALS: Final = 60
RETENTION_SECONDS: Final = 60.0
#: Upper estimates of the encoded size of a state and of a value, without their strings.
_STATE_OVERHEAD_BYTES: Final = 64
_VALUE_OVERHEAD_BYTES: Final = 24


class Batch(NamedTuple):
    """The states for one message."""

    states: tuple[EndpointState, ...]
    partial_states: tuple[PartialState, ...]
    deferred_count: int
    """The number of states whose transfer this message does not finish."""


def measure_state(state: EndpointState) -> int:
    """Return an upper estimate of the encoded size of ``state`` in bytes."""
    text_bytes = len("".join([key + value.value for key, value in state.values]).encode())
    return _STATE_OVERHEAD_BYTES + len(state.endpoint) + _VALUE_OVERHEAD_BYTES * len(state.values) + text_bytes


def pack_states(
    states: Iterable[EndpointState], count: int, budget_bytes: int, cursors: Iterable[Cursor] = ()
) -> Batch:
    """Fill one message from the first of ``count`` states. The state that exceeds the budget is split or deferred."""
    cursor_by_run = {(cursor.endpoint, cursor.generation): cursor for cursor in cursors}
    whole_states: list[EndpointState] = []
    partial_states: list[PartialState] = []
    remaining_bytes, finished_count = budget_bytes, 0
    for state in states:
        if finished_count >= STATES_PER_MESSAGE_MAX - 1:  # An ACK may add one rejection notice.
            break
        cursor, size = cursor_by_run.get((state.endpoint, state.generation)), measure_state(state)
        if size <= remaining_bytes and (cursor is None or size <= BUDGET_BYTES_MIN):
            whole_states.append(state)
        elif finished_count and (remaining_bytes < BUDGET_BYTES_MIN // 2 or size <= BUDGET_BYTES_MIN):
            break
        else:
            partial_state, is_finished = _split_state(state, remaining_bytes, cursor)
            partial_states.append(partial_state)
            if not is_finished:
                break
            size = measure_state(partial_state.state)
        finished_count += 1
        remaining_bytes -= size
        if len(partial_states) >= TRANSFERS_MAX:
            break
    return Batch(tuple(whole_states), tuple(partial_states), count - finished_count)


def _split_state(state: EndpointState, budget_bytes: int, cursor: Cursor | None) -> tuple[PartialState, bool]:
    """Return the texts from ``cursor`` on that fit the budget, and whether they reach the end of the state.

    Without a cursor the shortest texts go first, because the receiver often has the long ones already.
    """
    values = dict(state.values)
    text_bytes = sum(len(value.value.encode()) for value in values.values())
    # The keys alone may exceed the budget, but every message must make progress.
    remaining_bytes = max(BUDGET_BYTES_MIN // 2, budget_bytes - (measure_state(state) - text_bytes))
    start, start_offset = ((0, ""), 0) if cursor is None else ((cursor.version, cursor.key), cursor.offset)
    order = sorted(values, key=lambda key: (len(values[key].value) if cursor is None else values[key].version, key))
    pieces, offsets, is_finished = dict.fromkeys(values, ""), dict.fromkeys(values, 0), True
    for key in order:
        position, text = (values[key].version, key), values[key].value
        if position >= start:
            offsets[key] = min(start_offset, len(text)) if position == start else 0
            data = text[offsets[key] :].encode()
            pieces[key] = data[:remaining_bytes].decode(errors="ignore")  # This drops a character that was cut.
            is_finished &= len(data) <= remaining_bytes
            remaining_bytes = max(0, remaining_bytes - len(data))
    partial_state = PartialState(
        replace(state, values=tuple((key, replace(value, value=pieces[key])) for key, value in state.values)),
        tuple(offsets.values()),
        tuple(len(value.value) for value in values.values()),
    )
    return partial_state, is_finished


@dataclass(slots=True)
class _Transfer:
    """The texts that have arrived for one generation of an endpoint."""

    generation: int
    updated_at: float
    prefixes: dict[str, VersionedValue]
    cursor: Cursor
    is_complete: bool


class Transfers:
    """The budgets of a node's links, and the states that it is receiving in pieces."""

    def __init__(self) -> None:
        self.progress_count = 0
        """The number of partial states that have brought new text."""
        self._budgets: dict[str, tuple[int, float]] = {}
        """The budget and the time of its last use, for each peer that does not have the default."""
        self._transfers: dict[str, _Transfer] = {}

    # -- budgets -----------------------------------------------------------------------------------------------------

    def get_budget(self, peer: str) -> int:
        """Return the number of bytes of states that one message to or from ``peer`` may carry."""
        return self._budgets.get(peer, (BUDGET_BYTES_DEFAULT, 0.0))[0]

    def record_timeout(self, peer: str, now: float) -> None:
        """Shrink the budget, because a call that may have carried states missed its deadline."""
        self._budgets[peer] = (max(BUDGET_BYTES_MIN, self.get_budget(peer) // TIMEOUT_DIVISOR), now)

    def record_full_message(self, peer: str, deadline_fraction: float, now: float) -> list[Warn]:
        """Adapt the budget to a call that the budget limited. Return a warning if the link is slow."""
        budget = self.get_budget(peer)
        if deadline_fraction < FAST_DEADLINE_FRACTION:
            self._budgets[peer] = (min(STATES_BYTES_MAX, 2 * budget), now)
            return []
        if deadline_fraction >= 2 * FAST_DEADLINE_FRACTION:
            budget = max(BUDGET_BYTES_MIN, budget // 2)
        self._budgets[peer] = (budget, now)
        text = (
            f"the link to {peer} is slow for the amount of published states, so they are sent in pieces of {budget} "
            "bytes and arrive late. Publish smaller values, or check the link"
        )
        return [Warn("slow link", text)] if budget <= SLOW_BUDGET_BYTES_MAX else []

    def drop_unused(self, now: float, interval_seconds: float) -> None:
        """Drop the budgets and transfers that have not been used for a long time."""
        oldest = now - max(RETENTION_SECONDS, RETENTION_INTERVALS * interval_seconds)
        self._budgets = {peer: entry for peer, entry in self._budgets.items() if entry[1] >= oldest}
        self._transfers = {endpoint: item for endpoint, item in self._transfers.items() if item.updated_at >= oldest}

    # -- receiving ---------------------------------------------------------------------------------------------------

    @property
    def cursors(self) -> tuple[Cursor, ...]:
        """The position at which each transfer continues."""
        return tuple(transfer.cursor for transfer in self._transfers.values())

    def renew(self, now: float) -> None:
        """Restart the retention of all transfers, because a shadow round may have lasted longer than that."""
        for transfer in self._transfers.values():
            transfer.updated_at = now

    def drop(self, endpoint: str) -> None:
        """Drop the texts of ``endpoint``, because its state has been applied or rejected."""
        self._transfers.pop(endpoint, None)

    def receive(
        self, partial_state: PartialState, known_values: Mapping[str, VersionedValue], now: float
    ) -> EndpointState | None:
        """Add the texts of a partial state.

        ``known_values`` are the values that this node already holds for the same generation of that endpoint.

        Returns:
            The whole state, or None if texts are missing or exceed the limits.
        """
        state, transfer = partial_state.state, self._transfers.get(partial_state.state.endpoint)
        old_prefixes = transfer.prefixes if transfer is not None and transfer.generation == state.generation else {}
        prefixes: dict[str, VersionedValue] = {}
        missing: list[tuple[int, str, int]] = []
        has_progress = False
        for (key, value), offset, length in zip(
            state.values, partial_state.offsets, partial_state.lengths, strict=True
        ):
            candidates = (known_values.get(key), old_prefixes.get(key))
            text = next((old.value for old in candidates if old and old.version == value.version), "")[:length]
            if offset <= len(text) < offset + len(value.value):
                text, has_progress = text[:offset] + value.value, True
            prefixes[key] = replace(value, value=text)
            if len(text) < length:
                missing.append((value.version, key, len(text)))
        if not is_within_state_limits(prefixes) or any(
            len(value.value.encode()) > VALUE_BYTES_MAX for value in prefixes.values()
        ):
            self.drop(state.endpoint)
            return None
        # A rumour about newer values must not undo the transfer of the older ones.
        all_prefixes = {key: old for key, old in old_prefixes.items() if old.version <= state.from_version} | prefixes
        if transfer is not None or self._make_room():
            position = min(missing, default=(state.latest_version, "\x7f", 0))  # That key sorts after all valid ones.
            cursor = Cursor(state.endpoint, state.generation, *position)
            if transfer is not None and len(all_prefixes) > len(prefixes) and not transfer.is_complete:
                cursor = transfer.cursor
            self._transfers[state.endpoint] = _Transfer(
                state.generation,
                now,
                all_prefixes if is_within_state_limits(all_prefixes) else prefixes,
                cursor,
                is_complete=not missing and len(all_prefixes) == len(prefixes),
            )
            self.progress_count += has_progress
        return None if missing else replace(state, values=tuple(prefixes.items()))

    def _make_room(self) -> bool:
        """Return True if another transfer can start. A complete one is only a cache, and gives way."""
        if len(self._transfers) >= TRANSFERS_MAX:
            self.drop(next((endpoint for endpoint, item in self._transfers.items() if item.is_complete), ""))
        return len(self._transfers) < TRANSFERS_MAX

    def keep(self, state: EndpointState, now: float) -> None:
        """Keep the texts of a large state from the shadow round, so that they do not cross the link again."""
        if measure_state(state) > BUDGET_BYTES_MIN:
            lengths = tuple(len(value.value) for _, value in state.values)
            self.receive(PartialState(state, (0,) * len(lengths), lengths), {}, now)
