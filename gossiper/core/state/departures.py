"""The host ids that have left the cluster, or were removed or replaced.

A departure belongs to a host id, not to an address or to an entry of the table. It therefore outlasts a change of
address, the reuse of the address and, because it is saved on disk, a restart of the whole cluster.

It bars every later start of that host id, until the node *rejoins*: it is started with ``rejoin``, or it was running at
the time and refutes the departure. From then on, it publishes the generation in which it rejoined under REJOINED.

A starting node that finds its departure is rejected. If it finds none, for example because it starts first, any member
that knows of the departure tells it later, and it leaves again. Otherwise it would serve data that the cluster has
stopped maintaining. A node without a disk has no such data and cannot remember a rejoin, so each of its starts is one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from gossiper.core.model.application_states import (
    GONE_EXPIRE_SECONDS,
    GONE_STATUSES,
    ApplicationState,
    Status,
    is_valid_number,
    parse_expiry_ms,
    parse_status,
)
from gossiper.core.model.member import Member
from gossiper.core.model.messages import EndpointState, VersionedValue
from gossiper.limits import ENDPOINTS_MAX


class Departure(NamedTuple):
    """The record that a host id ended its membership in ``generation``."""

    host_id: str
    generation: int
    expire_ms: int
    """The Unix time in milliseconds at which the record is dropped."""
    description: str
    """What happened, as the predicate of a sentence about the node."""

    @property
    def decided_ms(self) -> int:
        """The Unix time in milliseconds of the departure, on the clock of the node that decided on it."""
        return self.expire_ms - 1000 * GONE_EXPIRE_SECONDS

    def format_error(self) -> str:
        """Return the message for the node that has this host id."""
        return (
            f"this node (host id {self.host_id}) {self.description}; set rejoin to come back with its data, or start "
            "it as a new node with an empty data directory"
        )

    def build_notice(self, member: Member) -> EndpointState:
        """Return the state that reports this departure to ``member``. Its own, later generation is not affected."""
        values = {ApplicationState.HOST_ID: self.host_id, ApplicationState.STATUS: f"{Status.LEFT},{self.expire_ms}"}
        versioned_values = tuple((str(key), VersionedValue(1, value)) for key, value in values.items())
        return EndpointState(member.endpoint, self.generation, member.interval_ms, 1, 0, 1, versioned_values)


class Departures:
    """The latest known departure of each host id. Beyond ``ENDPOINTS_MAX``, the oldest records are dropped."""

    def __init__(self, saved: Iterable[Departure] = ()) -> None:
        self._records = {departure.host_id: departure for departure in saved}

    def all(self) -> list[Departure]:
        """Return all records, oldest first."""
        return list(self._records.values())

    def find(self, host_id: str, rejoined_generation: int) -> Departure | None:
        """Return the departure that bars a host id which last rejoined in the given generation, or never if it is 0."""
        departure = self._records.get(host_id)
        return departure if departure is not None and departure.generation >= rejoined_generation else None

    def record_status(self, state: Member | EndpointState, wall_seconds: float) -> None:
        """Record the departure that the STATUS in ``state`` announces, if it does."""
        status, host_id = state.get(ApplicationState.STATUS) or "", state.get(ApplicationState.HOST_ID)
        if parse_status(status) not in GONE_STATUSES or host_id is None:
            return
        if (removed_by := state.get(ApplicationState.REMOVED_BY)) is not None:
            description = f"was removed from the cluster by {removed_by}"
        else:
            description = "has left the cluster"
        self._add(Departure(host_id, state.generation, parse_expiry_ms(status, wall_seconds), description))

    def record_replacement(self, host_id: str, generation: int, successor: Member) -> None:
        """Record that ``successor`` has replaced a host id, which it did no later than at its own start."""
        expire_ms = 1000 * (successor.generation + GONE_EXPIRE_SECONDS)
        self._add(Departure(host_id, generation, expire_ms, f"was replaced by {successor.endpoint}"))

    def _add(self, departure: Departure) -> None:
        known = self._records.get(departure.host_id)
        if known is not None and known.generation >= departure.generation:
            return
        self._records.pop(departure.host_id, None)
        self._records[departure.host_id] = departure
        if len(self._records) > ENDPOINTS_MAX:
            del self._records[next(iter(self._records))]

    def drop_expired(self, wall_ms: int) -> None:
        """Remove the records that have expired."""
        for departure in self.all():
            if departure.expire_ms <= wall_ms:
                del self._records[departure.host_id]


def parse_rejoined(value: str | None) -> int:
    """Return the generation in a REJOINED value, or 0 if there is none."""
    return int(value) if value and is_valid_number(value) else 0
