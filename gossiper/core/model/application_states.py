"""Application states: the key-value pairs that every node publishes about itself.

Keys that start with a lowercase letter belong to the application. Uppercase keys are defined by this library, mostly
with the same meaning as in Cassandra's ``ApplicationState``. The application may publish any key not in
``MANAGED_KEYS``.

STATUS describes the lifecycle stage of a node:

==============  ======================  ============================================================
STATUS          value                   meaning
==============  ======================  ============================================================
(none)          key absent              not a member: a client, or a node that has just started
BOOT            BOOT                    joining, and not a member yet
NORMAL          NORMAL                  a member
LEAVING         LEAVING                 about to leave
LEFT            LEFT,expire_ms          has left
shutdown        shutdown,true           has stopped, and may restart
removed         removed,host_id,exp_ms  removed by an operator
==============  ======================  ============================================================

Source: Cassandra's ``VersionedValue`` and ``Gossiper`` (DEAD_STATES, SILENT_SHUTDOWN_STATES).
"""

import re
from enum import StrEnum
from types import MappingProxyType
from typing import Final

from gossiper.limits import HEALTH_REASON_BYTES_MAX, KEY_BYTES_MAX


class ApplicationState(StrEnum):
    """The application state keys that this library defines. Most have the same meaning as in Cassandra."""

    STATUS = "STATUS"
    LOAD = "LOAD"
    DC = "DC"
    RACK = "RACK"
    RELEASE_VERSION = "RELEASE_VERSION"
    HOST_ID = "HOST_ID"
    INTERNAL_ADDRESS_AND_PORT = "INTERNAL_ADDRESS_AND_PORT"
    NET_VERSION = "NET_VERSION"
    REMOVED_BY = "REMOVED_BY"
    HEALTH = "HEALTH"
    LEADERSHIP = "LEADERSHIP"
    JOB_RUNS = "JOB_RUNS"


#: The keys that are reserved for ``gossiper.coordination``. The core spreads their values, and never reads them.
COORDINATION_KEYS: Final = frozenset({ApplicationState.LEADERSHIP, ApplicationState.JOB_RUNS})
#: The keys that only the gossiper may write. The application may publish all other keys.
MANAGED_KEYS: Final = frozenset(
    {
        ApplicationState.STATUS,
        ApplicationState.HOST_ID,
        ApplicationState.INTERNAL_ADDRESS_AND_PORT,
        ApplicationState.NET_VERSION,
        ApplicationState.REMOVED_BY,
        ApplicationState.HEALTH,
        *COORDINATION_KEYS,
    }
)

#: The syntax of an application's keys, for error messages.
KEY_SYNTAX: Final = f"a lowercase letter followed by letters, digits or ._:/-, and at most {KEY_BYTES_MAX} bytes"
_USER_KEY_PATTERN: Final = re.compile(r"[a-z][a-zA-Z0-9._:/-]*")
_LIBRARY_KEY_PATTERN: Final = re.compile(r"[A-Z][A-Z0-9_]*")
#: A time in a value. At most 18 digits keep it below 2**62.
_NUMBER_PATTERN: Final = re.compile(r"[0-9]{1,18}")


def is_valid_key(key: str) -> bool:
    """Return True if ``key`` has the syntax of an application state key."""
    return (_USER_KEY_PATTERN.fullmatch(key) or _LIBRARY_KEY_PATTERN.fullmatch(key)) is not None


# -- STATUS ------------------------------------------------------------------------------------------------------------


class Status(StrEnum):
    """The lifecycle status of a node, which is the first comma-separated field of its STATUS value."""

    NONE = ""
    BOOT = "BOOT"
    NORMAL = "NORMAL"
    LEAVING = "LEAVING"
    LEFT = "LEFT"
    SHUTDOWN = "shutdown"
    REMOVED = "removed"


#: The statuses that may follow each status within a generation.
TRANSITIONS: Final = MappingProxyType(
    {
        Status.NONE: frozenset({Status.BOOT, Status.NORMAL, Status.LEFT, Status.SHUTDOWN}),
        Status.BOOT: frozenset({Status.NORMAL, Status.LEFT, Status.SHUTDOWN}),
        Status.NORMAL: frozenset({Status.LEAVING, Status.LEFT, Status.SHUTDOWN}),
        Status.LEAVING: frozenset({Status.LEFT, Status.NORMAL, Status.SHUTDOWN}),
        Status.LEFT: frozenset[Status](),
        Status.SHUTDOWN: frozenset[Status](),
        Status.REMOVED: frozenset[Status](),
    }
)
#: The statuses of a node that is not a member yet. It is forgotten after a period of silence, like Cassandra's fat
#: clients and failed bootstraps.
GUEST_STATUSES: Final = frozenset({Status.NONE, Status.BOOT})
#: The statuses of a former member (Cassandra's DEAD_STATES). It is never chosen for gossip, and is forgotten at the
#: expiry time in its STATUS value.
GONE_STATUSES: Final = frozenset({Status.LEFT, Status.REMOVED})
#: The final statuses of a generation, after which it publishes nothing newer and is never considered alive.
STOPPED_STATUSES: Final = GONE_STATUSES | {Status.SHUTDOWN}
#: The statuses in which a node stops without a shutdown announcement (Cassandra's SILENT_SHUTDOWN_STATES).
SILENT_STATUSES: Final = GUEST_STATUSES | GONE_STATUSES

#: How long a node that left or was removed is remembered. Any peer whose outage is shorter than this still learns of
#: the departure. This is Cassandra's ``aVeryLongTime``.
GONE_EXPIRE_SECONDS: Final = 3 * 86_400
#: The cap on how far ahead an expiry time may be. A later one must come from a wrong clock.
GONE_EXPIRE_SECONDS_MAX: Final = 30 * 86_400

#: The reason in HEALTH while a member runs no handlers and no jobs. Unlike any other, it takes the member's keys.
STANDBY_REASON: Final = "it is starting, stopping or on standby"


def parse_status(value: str | None) -> str:
    """Return the status field of a STATUS value, or an empty string if there is none."""
    return value.partition(",")[0] if value else ""


def can_transition(current: str, target: str) -> bool:
    """Return True if a node may change its status from ``current`` to ``target``."""
    return current in TRANSITIONS and target in TRANSITIONS[Status(current)]


def format_health(*, serving: bool, reason: str) -> str:
    """Return the HEALTH value. Any ``reason`` is accepted: it is made one printable line and truncated."""
    if serving:
        return "serving"
    line = " ".join(str(reason).split())[: HEALTH_REASON_BYTES_MAX + 1]
    encoded = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line).encode()
    if len(encoded) > HEALTH_REASON_BYTES_MAX:
        encoded = encoded[: HEALTH_REASON_BYTES_MAX - len("...")] + b"..."
    return f"not_serving,{encoded.decode(errors='ignore')}"


def format_left_status(wall_seconds: float) -> str:
    """Return the STATUS value for a node that leaves at ``wall_seconds``."""
    return f"{Status.LEFT},{round((wall_seconds + GONE_EXPIRE_SECONDS) * 1000)}"


def format_removed_status(host_id: str, wall_seconds: float) -> str:
    """Return the STATUS value for a node that an operator removes at ``wall_seconds``."""
    return f"{Status.REMOVED},{host_id},{round((wall_seconds + GONE_EXPIRE_SECONDS) * 1000)}"


def parse_expiry_ms(value: str, wall_seconds: float) -> int:
    """Return when an endpoint with this STATUS value is forgotten, in milliseconds since the Unix epoch.

    If the value contains no valid time, the result is three days after ``wall_seconds``. The caller must store the
    result, because an expiry that is recomputed each time never arrives (CASSANDRA-5216).
    """
    last_part = value.rpartition(",")[2]
    if _NUMBER_PATTERN.fullmatch(last_part):
        return min(int(last_part), round((wall_seconds + GONE_EXPIRE_SECONDS_MAX) * 1000))
    return round((wall_seconds + GONE_EXPIRE_SECONDS) * 1000)
