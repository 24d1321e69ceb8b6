"""Decides whether a store that stops hands its rows over, and how long it waits for that.

These rules hold:

1. A routine stop waits for a few seconds. Docker kills after ten, and the peers take that for a crash.
2. It waits longer while rows are known to be at risk. A longer grace period raises both limits.
3. A store that has never been in use hands nothing over while a filled store runs. It may be a wrong database that an
   operator is stopping, and its rows would spread to all stores. The exception is a store that has confirmed a push,
   if another store may have crashed. It may then have the last copy of rows for which ``deliver`` has returned.
"""

from typing import Final

#: The limit of rule 1.
ROUTINE_SECONDS: Final = 5.0
#: The limit of rule 2. Kubernetes allows 30 seconds for the whole stop.
AT_RISK_SECONDS: Final = 20.0


def compute_wait_seconds(
    grace_seconds: float, *, has_miss: bool, has_pending_pushes: bool, has_filled_peer: bool
) -> float:
    """Return the longest time from the start of a stop to the end of its handover, by rules 1 and 2."""
    is_at_risk = has_miss or has_pending_pushes or not has_filled_peer
    return max(AT_RISK_SECONDS if is_at_risk else ROUTINE_SECONDS, grace_seconds)


def must_hand_over(
    *, was_ready: bool, has_pushed: bool, was_asked: bool, may_have_last_copy: bool, has_filled_peer: bool
) -> bool:
    """Return False if rule 3 applies. ``was_asked`` is whether another member has asked this one to take over."""
    return was_ready or has_pushed or was_asked or may_have_last_copy or not has_filled_peer
