"""Decides how far a sequence must advance after rows were written with explicit values. This module does no I/O.

A sequence that generates a value which is already in use makes the application's next insert fail. A sequence that is
moved into the range of another site makes the two sites generate the same keys. A sequence is therefore advanced only
past values that it would itself generate soon.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

#: The largest number of unused values that a sequence skips. A value beyond such a gap may belong to another site.
GAP_STEPS_MAX: Final = 100_000


@dataclass(frozen=True, slots=True)
class SequenceState:
    """The definition and position of a sequence."""

    start: int
    step: int
    """The increment, which is negative for a descending sequence."""
    limit: int
    """The last value that the sequence can generate."""
    next_value: int
    is_used: bool
    """Whether the sequence has generated a value."""


def plan_advance(
    sequence: SequenceState, values: Iterable[int], *, source_start: int | None
) -> tuple[int | None, int | None]:
    """Decide whether a sequence must move because ``values`` were written to its column.

    Args:
        sequence: The sequence of the table that was written.
        values: The values that were written.
        source_start: The first value of the source's sequence, if it is known. If it lies ahead of our own
            first value, it marks the beginning of that site's range.

    Returns:
        The value to set the sequence to, and the nearest value that the sequence will still run into. Each is None if
        there is no such value.
    """

    def count_steps(value: int) -> int:
        return (value - sequence.next_value) // sequence.step

    last_step = count_steps(sequence.limit)
    steps = sorted({count_steps(value) for value in values if (value - sequence.next_value) % sequence.step == 0})
    steps = [step for step in steps if 0 <= step <= last_step]
    if source_start is not None and count_steps(source_start) > max(count_steps(sequence.start), 0):
        last_step = count_steps(source_start) - 1
    reached = None
    for step in steps:
        # An unused sequence belongs to a fresh copy, which has no range of its own to stay in.
        can_skip_gap = reached is None and not sequence.is_used
        if step > last_step or (step - (reached or 0) > GAP_STEPS_MAX and not can_skip_gap):
            return _to_value(sequence, reached), _to_value(sequence, step)
        reached = step
    return _to_value(sequence, reached), None


def _to_value(sequence: SequenceState, steps: int | None) -> int | None:
    return None if steps is None else sequence.next_value + steps * sequence.step
