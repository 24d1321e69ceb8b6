"""Checks that the history of one key is linearizable, from nothing but what its clients saw.

The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with the memoization of Lowe
("Testing for Linearizability", 2017). Every put and every update has a unique value, and a delete is a write of None.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(slots=True)
class Operation:
    """One request for one key. A history has no read that failed, and no update that is known to have had no effect."""

    is_write: bool
    value: bytes | None
    started_at: float
    finished_at: float = math.inf
    """The time of the reply. It is infinite for a failed write, which may take effect at any later time, or never."""

    def can_follow(self, value: bytes | None) -> bool:
        """Return True if the request can take effect while the key has ``value``."""
        return self.is_write or self.value == value


@dataclass(slots=True)
class Update(Operation):
    """A write that takes effect only while the key has the value that its function has received."""

    old_value: bytes | None = field(kw_only=True)

    def can_follow(self, value: bytes | None) -> bool:
        """Return True if the function has received ``value``."""
        return self.old_value == value


def _find_values_read(history: Sequence[Operation]) -> set[bytes | None]:
    """Return the values that reads have returned, and those from which an update that matters has started."""
    values = {operation.value for operation in history if not operation.is_write}
    updates = [operation for operation in history if isinstance(operation, Update)]
    values.update(update.old_value for update in updates if update.finished_at < math.inf or update.value is None)
    while earlier := {update.old_value for update in updates if update.value in values} - values:
        values |= earlier
    return values


def find_anomaly(history: Sequence[Operation]) -> Operation | None:
    """Return the request at which the longest valid order of ``history`` ends, or None if it is linearizable."""
    values_read = _find_values_read(history)
    operations, failed_deletes = [], []
    for operation in sorted(history, key=lambda operation: operation.started_at):
        if operation.finished_at == math.inf and operation.value is None and not isinstance(operation, Update):
            failed_deletes.append(operation.started_at)
        elif operation.finished_at < math.inf or operation.value in values_read:
            operations.append(operation)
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
        horizon = min((operations[index].finished_at for index in remaining), default=math.inf)
        if horizon == math.inf:  # The remaining requests have failed, and need not take effect.
            return None
        fewest = min(fewest, remaining, key=len)
        started = [index for index in remaining if operations[index].started_at <= horizon]
        ready = [index for index in started if operations[index].can_follow(value)]
        reads = [index for index in ready if not operations[index].is_write]
        if reads:  # A read changes nothing, so no order is lost by placing it as early as possible.
            stack.append((tuple(index for index in remaining if index not in reads), value, delete_count))
            continue
        if value is not None and delete_count < len(failed_deletes) and failed_deletes[delete_count] <= horizon:
            stack.append((remaining, None, delete_count + 1))
        for write in reversed(ready):
            others = tuple(index for index in remaining if index != write)
            stack.append((others, operations[write].value, delete_count))
    return min((operations[index] for index in fewest), key=lambda operation: operation.finished_at)
