"""The cluster as repair sees it: who holds which range, who is alive, and who takes part in a repair."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final, Protocol

from antientropy.core.tokens import TokenRange, subtract
from antientropy.errors import ConfigError, RepairRequestError
from antientropy.limits import REPLICAS_MAX
from antientropy.models import RepairOptions

#: Names, IPv4, and IPv6 in brackets.
_ENDPOINT: Final = re.compile(r"(?:\[[^\[\]\s]+\]|[^\[\]:\s]+):(\d{1,5})", re.ASCII)


@dataclass(frozen=True, slots=True)
class ReplicatedRange:
    """Tokens that a set of replicas holds together."""

    token_range: TokenRange
    replicas: tuple[str, ...]
    """Endpoints of all replicas, the asking node included, ordered; dead ones too."""
    primary: str
    """The replica that repairs this range by its schedule and with ``nodetool repair -pr``, so that the ranges of all
    nodes together cover every token once (Cassandra's primary range)."""
    complete: bool = True
    """True if these are all replicas there are; False: one may be unknown yet, so no repair counts for the purge of
    tombstones."""


class Membership(Protocol):
    """Asked often and from the event loop: answers come from memory."""

    @property
    def local_endpoint(self) -> str:
        """This node, as its peers reach it: host:port of its peer listener."""
        ...

    def ranges(self, keyspace: str) -> Sequence[ReplicatedRange]:
        """The ranges of a keyspace that this node holds: ascending, disjoint. A changed answer is a new ring."""
        ...

    def is_alive(self, endpoint: str) -> bool:
        """True if the failure detector takes it for alive."""
        ...

    def datacenter(self, endpoint: str) -> str:
        """Its data centre; empty when that is not known."""
        ...


class FixedMembership:
    """A :class:`Membership` for a set of replicas that never changes and holds every row of every keyspace.

    Everybody counts as alive: who is not fails their part of a repair after a few deadlines.

    Args:
        local_endpoint: This node, host:port, as the others reach it.
        replicas: The others. This node may be among them, so that one list serves all.

    Raises:
        ConfigError: these cannot be the endpoints of a node and of others.
    """

    def __init__(self, local_endpoint: str, replicas: Iterable[str]) -> None:
        if isinstance(replicas, str):
            raise ConfigError([f"replicas is the text {replicas!r}; give a list of endpoints"])
        others = tuple(replicas)
        if faults := _faults(local_endpoint, others):
            raise ConfigError(faults)
        everybody = tuple(sorted({local_endpoint, *others}))
        self._local = local_endpoint
        self._ranges = (ReplicatedRange(TokenRange.full(), everybody, everybody[0]),)

    @property
    def local_endpoint(self) -> str:
        """This node."""
        return self._local

    def ranges(self, keyspace: str) -> Sequence[ReplicatedRange]:  # noqa: ARG002 - of the Protocol
        """The one range."""
        return self._ranges

    def is_alive(self, endpoint: str) -> bool:
        """Of all replicas."""
        return endpoint in self._ranges[0].replicas

    def datacenter(self, endpoint: str) -> str:  # noqa: ARG002 - of the Protocol
        """Not known."""
        return ""


def _faults(local_endpoint: str, others: Sequence[str]) -> list[str]:
    faults = [
        f"{endpoint!r} is no endpoint; host:port is needed, as 10.0.0.1:7100"
        for endpoint in (local_endpoint, *others)
        if (match := _ENDPOINT.fullmatch(endpoint)) is None or not 0 < int(match[1]) < 1 << 16
    ]
    if others and set(others) == {local_endpoint}:
        faults.append(f"{local_endpoint} is this node itself; name the others")
    return faults


@dataclass(frozen=True, slots=True)
class ChosenRange:
    """A range that is to be repaired."""

    token_range: TokenRange
    replicas: tuple[str, ...]
    """All of it, this node included."""
    complete: bool
    """True if these are all replicas there are, see :class:`~antientropy.membership.ReplicatedRange`."""
    peers: tuple[str, ...]
    """The other replicas that were asked for, dead ones included."""


def chosen_ranges(keyspace: str, options: RepairOptions, membership: Membership) -> list[ChosenRange]:
    """The ranges that are asked for, with the replicas that are asked for.

    Neighbours with the same replicas are one range: one round trip instead of one for each token of the ring.

    Raises:
        RepairRequestError: the request is wrong.
    """
    held = membership.ranges(keyspace)
    wanted = [part for part in held if not options.primary_only or part.primary == membership.local_endpoint]
    if options.token_ranges:
        _check_held(options.token_ranges, held, keyspace)
        wanted = [
            replace(part, token_range=common)
            for asked in options.token_ranges
            for part in wanted
            if (common := part.token_range.intersection(asked)) is not None
        ]
    if not wanted:
        what = "no primary range" if options.primary_only else "no range"
        raise RepairRequestError(f"this node holds {what} of keyspace {keyspace} that was asked for")
    ranges = _merged(sorted(wanted, key=lambda part: part.token_range))
    if (most := max(len(part.replicas) for part in ranges)) > REPLICAS_MAX:
        raise RepairRequestError(f"{most} replicas: at most {REPLICAS_MAX} can be repaired at once")
    peers = _peers(keyspace, options, ranges, membership)
    return [
        ChosenRange(part.token_range, part.replicas, part.complete, tuple(sorted(peers.intersection(part.replicas))))
        for part in ranges
    ]


def _check_held(asked: Sequence[TokenRange], held: Sequence[ReplicatedRange], keyspace: str) -> None:
    for before, after in pairwise(asked):
        if after.first <= before.last:
            raise RepairRequestError(f"token ranges {before} and {after} overlap, or are not ascending")
    for token_range in asked:
        if gaps := subtract(token_range, sorted(part.token_range for part in held)):
            raise RepairRequestError(f"tokens {gaps[0]} of keyspace {keyspace} are not held by this node")


def _merged(ranges: Sequence[ReplicatedRange]) -> list[ReplicatedRange]:
    merged: list[ReplicatedRange] = []
    for part in ranges:
        last = merged[-1] if merged else None
        if (
            last is not None
            and last.token_range.last + 1 == part.token_range.first
            and (set(last.replicas), last.complete) == (set(part.replicas), part.complete)
        ):
            merged[-1] = replace(last, token_range=TokenRange(last.token_range.first, part.token_range.last))
        else:
            merged.append(part)
    return merged


def _peers(
    keyspace: str, options: RepairOptions, ranges: Sequence[ReplicatedRange], membership: Membership
) -> set[str]:
    """The other replicas that take part."""
    local = membership.local_endpoint
    others = {endpoint for part in ranges for endpoint in part.replicas} - {local}
    names = {endpoint: {endpoint, endpoint.rpartition(":")[0].strip("[]")} for endpoint in others | {local}}
    if strangers := sorted(set(options.peers) - set().union(*names.values())):
        known = ", ".join(sorted(others)) or "none"
        raise RepairRequestError(f"{', '.join(strangers)}: no other replica of {keyspace}; the others are: {known}")
    centers = {endpoint: membership.datacenter(endpoint) for endpoint in others | {local}}
    if missing := sorted(set(options.datacenters) - set(centers.values())):
        known = ", ".join(sorted(set(centers.values()) - {""})) or "none"
        raise RepairRequestError(f"no replica of {keyspace} is in data centre {', '.join(missing)}; there is: {known}")
    peers = {
        endpoint
        for endpoint in others
        if (not options.peers or names[endpoint].intersection(options.peers))
        and (not options.datacenters or centers[endpoint] in options.datacenters)
    }
    if options.peers and not peers:
        raise RepairRequestError("only this node itself was named; name another replica, too")
    return peers


def ring_change(chosen: ChosenRange, keyspace: str, membership: Membership) -> str:
    """Why a range can no longer be repaired as it was chosen; empty: it can."""
    held = membership.ranges(keyspace)
    if any(
        part.token_range.intersection(chosen.token_range) is not None and set(part.replicas) != set(chosen.replicas)
        for part in held
    ):
        return "the ring has changed: other replicas hold these tokens now; repair again"
    if subtract(chosen.token_range, sorted(part.token_range for part in held)):
        return "the ring has changed: this node no longer holds these tokens; repair again"
    return ""
