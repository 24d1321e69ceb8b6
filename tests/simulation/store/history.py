"""Checks that the history of one key is linearizable, from nothing but what its clients saw.

The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with the memoization of Lowe
("Testing for Linearizability", 2017). Every put has a unique value, and a delete is a write of None.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(slots=True)
class Operation:
    """One request for one key. A read that failed is not part of a history."""

    is_write: bool
    value: bytes | None
    started_at: float
    finished_at: float = math.inf
    """The time of the reply. It is infinite for a failed write, which may take effect at any later time, or never."""


def find_anomaly(history: Sequence[Operation]) -> Operation | None:
    """Return the read at which the longest valid order of ``history`` ends, or None if the history is linearizable."""
    values_read = {operation.value for operation in history if not operation.is_write}
    operations, failed_deletes = [], []
    for operation in sorted(history, key=lambda operation: operation.started_at):
        if operation.finished_at < math.inf or (operation.value is not None and operation.value in values_read):
            operations.append(operation)
        elif operation.value is None:
            failed_deletes.append(operation.started_at)
    # A state is the operations that remain, the value of the key, and the number of failed deletes that took effect.
    # Those are interchangeable, so it is enough to try the earliest one.
    stack: list[tuple[tuple[int, ...], bytes | None, int]] = [(tuple(range(len(operations))), None, 0)]
    visited = set()
    fewest = stack[0][0]
    while stack:
        if (state := stack.pop()) in visited:
            continue
        visited.add(state)
        remaining, value, delete_count = state
        if not remaining:
            return None
        fewest = min(fewest, remaining, key=len)
        horizon = min(operations[index].finished_at for index in remaining)
        ready = [index for index in remaining if operations[index].started_at <= horizon]
        reads = [index for index in ready if not operations[index].is_write and operations[index].value == value]
        if reads:  # A read changes nothing, so no order is lost by placing it as early as possible.
            stack.append((tuple(index for index in remaining if index not in reads), value, delete_count))
            continue
        if value is not None and delete_count < len(failed_deletes) and failed_deletes[delete_count] <= horizon:
            stack.append((remaining, None, delete_count + 1))
        for write in reversed([index for index in ready if operations[index].is_write]):
            others = tuple(index for index in remaining if index != write)
            stack.append((others, operations[write].value, delete_count))
    return min((operations[index] for index in fewest), key=lambda operation: operation.finished_at)
