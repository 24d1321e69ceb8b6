"""Snapshots of two nodes just before they gossip, used as input for every library.

Every node has published seven values at startup and LOAD later. The members are irregular, like real ones, because
regular addresses and equal ages would favor an encoding of differences. They exist only in engines without sockets:
never give their addresses to a running node, which would dial them.

A model decides how far each node's view lags behind. In every second, each member exchanges everything with one random
peer, after which both have the newer state of each endpoint. No message is lost, no change is pushed, and the
occasional calls to seeds are omitted. ``benchmarks.gossip.steady_changes`` measures complete members instead.

``python -m benchmarks.support.states N`` prints a snapshot as JSON. It has ``cluster_name``, ``as_of_ms`` (the wall
clock), and the nodes ``a`` and ``b``, each with an ``endpoint`` and a ``view``. A view lists each endpoint's
``generation`` (epoch seconds), ``heartbeat`` (ticks), ``states_version`` and ``values``. Each value has a ``key``, a
``version`` (tick * 16 + counter) and a ``value``.
"""

import ipaddress
import json
import math
import string
import sys
import uuid
from collections.abc import Iterator
from enum import StrEnum
from functools import lru_cache
from random import Random
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.support.common import Json
from gossiper.core.model.messages import PROTOCOL_VERSION, EndpointState, VersionedValue
from gossiper.core.model.versions import version_of

EPOCH_SECONDS: Final = 1_700_000_000
INTERVAL_MS: Final = 1000
#: The number of rounds after which the lag between nodes no longer depends on the fully converged initial state.
WARM_UP_ROUNDS: Final = 30
#: The number of exchanges that are recorded after that. Three or four members have fewer before the ticks run out.
RECORDED_EXCHANGES: Final = 400
#: The shortest and the longest uptime.
AGE_SECONDS: Final = (200, 365 * 86_400)
#: The share of the members whose clock is wrong, and the largest error.
SKEWED_SHARE: Final = 0.2
SKEW_SECONDS_MAX: Final = 300
#: The length of LOAD in Cassandra, for a node with a few hundred gigabytes.
LOAD_BYTES: Final = 14
#: The description of each kind of address, by its name on the command line.
ADDRESSES: Final = {"ipv4": "IPv4 addresses", "ipv6": "IPv6 addresses", "dns": "DNS names"}


class Cluster(NamedTuple):
    """The number of members, their kind of address, the size of the value that each changes, and their other values."""

    members: int
    addresses: str = "ipv4"
    value_bytes: int = LOAD_BYTES
    metadata: tuple[tuple[str, str], ...] = ()


class Difference(StrEnum):
    """The ways in which the views of the two nodes can differ."""

    NONE = "equal"
    HEARTBEATS = "heartbeats differ"
    """The steady state of a cluster that gossips heartbeats."""
    ONE_VALUE = "one value differs"
    """The initiator has a newer value of a third member, which takes the most messages."""
    ALL_VALUES = "all members differ"
    """Each node has a newer value of half of the members."""


def build_snapshot(cluster: Cluster, difference: Difference = Difference.HEARTBEATS) -> Json:
    """Return the cluster views of two nodes. The same arguments always produce the same snapshot."""
    (snapshot,) = build_steady_snapshots(cluster, count=1)
    if difference is Difference.HEARTBEATS:
        return snapshot
    owners = {snapshot[side]["endpoint"]: side for side in "ab"}
    pairs = zip(snapshot["a"]["view"], snapshot["b"]["view"], strict=True)
    entries = [max(pair, key=lambda entry: entry["heartbeat"]) for pair in pairs]
    names = [entry["endpoint"] for entry in entries]
    holders: dict[str, str] = {}  # The side that has a newer value, by endpoint.
    if difference is Difference.ONE_VALUE:
        holders = {next(name for name in names if name not in owners): "a"}
    elif difference is Difference.ALL_VALUES:
        holders = {name: "ab"[index % 2] for index, name in enumerate(names)} | owners

    def change(entry: Json) -> Json:
        heartbeat = entry["heartbeat"] + 1
        return _publish_load(entry | {"heartbeat": heartbeat}, heartbeat, cluster.value_bytes)

    def build_side(side: str) -> Json:
        view = [change(entry) if holders.get(entry["endpoint"]) == side else entry for entry in entries]
        return {"endpoint": snapshot[side]["endpoint"], "view": view}

    return snapshot | {side: build_side(side) for side in "ab"}


def build_join_snapshot(cluster: Cluster) -> Json:
    """Return the views of a newcomer ``a``, which knows only itself, and of a seed ``b``, which knows all members."""
    snapshot = build_snapshot(cluster, Difference.NONE)
    newcomer = snapshot["a"]
    view = [entry for entry in newcomer["view"] if entry["endpoint"] == newcomer["endpoint"]]
    return snapshot | {"a": newcomer | {"view": view}}


def build_restart_snapshot(cluster: Cluster) -> Json:
    """Return two views that are equal, except that only ``a`` knows that a third member restarted two seconds ago."""
    snapshot = build_snapshot(cluster, Difference.NONE)
    owners, view = {snapshot[side]["endpoint"] for side in "ab"}, list(snapshot["a"]["view"])
    index = next(index for index, entry in enumerate(view) if entry["endpoint"] not in owners)
    version = version_of(1, 0)
    values = [value | {"version": version} for value in view[index]["values"]]
    generation = view[index]["generation"] + view[index]["heartbeat"] - 2  # By the member's own clock.
    restart = {"generation": generation, "heartbeat": 2, "states_version": version, "values": values}
    view[index] = view[index] | restart
    return snapshot | {"a": snapshot["a"] | {"view": view}}


def build_steady_snapshots(
    cluster: Cluster, *, count: int, change_seconds: int | None = None, neighbor_count: int | None = None
) -> Iterator[Json]:
    """Yield ``count`` snapshots that together represent the exchanges of the model, from small to large differences.

    Args:
        cluster: The members that both nodes know.
        count: The number of snapshots. Each is the median of an equal share of the recorded exchanges.
        change_seconds: The period at which every member publishes LOAD, or None if no value changes.
        neighbor_count: The number of fixed peers from which a member chooses, or None if it chooses from all.
    """
    members, exchanges, rng = _build_members(cluster), _record_exchanges(cluster.members, neighbor_count), Random(1)
    for number in range(count):
        phases = [rng.randrange(change_seconds or 1) for _ in members]
        snapshot: Json = {"cluster_name": "simulation", "as_of_ms": 1000 * EPOCH_SECONDS}
        exchange = exchanges[int((number + 0.5) / count * len(exchanges))]
        for side, owner, lags in zip("ab", members[-2:], exchange, strict=True):
            entries = []
            for member, lag, phase in zip(members, lags.tolist(), phases, strict=True):
                heartbeat = member["heartbeat"] - lag
                entry = member | {"heartbeat": heartbeat}
                if change_seconds is not None:
                    # A young member may not have published since its start.
                    tick = max(1, heartbeat - (heartbeat - phase) % change_seconds)
                    entry = _publish_load(entry, tick, cluster.value_bytes)
                entries.append(entry)
            snapshot[side] = {"endpoint": owner["endpoint"], "view": entries}
        yield snapshot


def _publish_load(entry: Json, tick: int, value_bytes: int) -> Json:
    """Return the entry of a view with the LOAD that its owner has published at ``tick``."""
    version, load = version_of(tick, 0), draw_load(Random(entry["generation"] * tick), value_bytes)
    values = [*entry["values"][:-1], {"key": "LOAD", "version": version, "value": load}]
    return entry | {"states_version": version, "values": values}


def draw_load(rng: Random, value_bytes: int = LOAD_BYTES) -> str:
    """Return a value of LOAD. It consists of random digits, which gzip reduces to about half."""
    return "".join(rng.choices(string.digits, k=value_bytes))


def parse_state(entry: Json) -> EndpointState:
    """Return the state that an entry of a view describes."""
    values = tuple((value["key"], VersionedValue(value["version"], value["value"])) for value in entry["values"])
    return EndpointState(
        entry["endpoint"], entry["generation"], INTERVAL_MS, entry["heartbeat"], 0, entry["states_version"], values
    )


def draw_age_seconds(rng: Random) -> int:
    """Return the uptime of a member. Each order of magnitude is equally likely."""
    return round(math.exp(rng.uniform(*map(math.log, AGE_SECONDS))))


def draw_endpoint(addresses: str, rng: Random) -> str:
    """Return an endpoint that a pod could have in a large Kubernetes cluster."""
    if addresses == "ipv4":
        return f"10.{rng.randrange(240, 248)}.{rng.randrange(256)}.{rng.randrange(2, 255)}:7000"
    if addresses == "ipv6":
        return f"[{ipaddress.IPv6Address(0x20010DB8 << 96 | rng.getrandbits(18) << 48 | rng.getrandbits(16))}]:7000"
    suffix = "".join(rng.choices(string.ascii_lowercase, k=5))
    return f"shop-7d9f8c6b5d-{suffix}.shop.production.svc.cluster.local:7000"


@lru_cache(maxsize=1)
def _build_members(cluster: Cluster) -> list[Json]:
    """Return each member's own entry, in the order of the addresses. Each has published LOAD about 30 s ago."""
    rng, endpoints = Random("1/endpoints"), set[str]()
    while len(endpoints) < cluster.members:
        endpoints.add(draw_endpoint(cluster.addresses, rng))
    rng, members = Random("1/members"), []
    for node, name in enumerate(sorted(endpoints)):
        age = draw_age_seconds(rng)
        skew = rng.randint(-SKEW_SECONDS_MAX, SKEW_SECONDS_MAX) if rng.random() < SKEWED_SHARE else 0
        # A generation is a whole second, so a heartbeat may be one tick behind what the clock predicts.
        generation = EPOCH_SECONDS + skew - age - rng.randrange(2)
        metadata = [{"key": key, "version": version_of(1, 0), "value": value} for key, value in cluster.metadata]
        values = [*metadata, *build_values(node, name, rng)]
        entry = {"endpoint": name, "generation": generation, "heartbeat": age, "values": values}
        members.append(_publish_load(entry, age - rng.randrange(25, 45), cluster.value_bytes))
    return members


@lru_cache(maxsize=2)
def _record_exchanges(endpoints: int, neighbor_count: int | None) -> list[NDArray[np.int8]]:
    """Run the model, and return the views before some exchanges, sorted by how much they differ.

    Each array has a row for the initiator and one for the responder, with the ticks by which its copy of each member
    lags. Those two are also the last two columns.
    """
    rng = Random("1/rounds")
    # As in gossiper's overlay, the neighbors of a member are its successors on random rings.
    rings = [rng.sample(range(endpoints), endpoints) for _ in range(neighbor_count or 0)]
    successors = [dict(zip(ring, ring[1:] + ring[:1], strict=True)) for ring in rings]
    order = rng.sample(range(endpoints), endpoints)  # The members start their rounds at different phases.
    ticks = np.zeros((endpoints, endpoints), dtype=np.int8)  # The tick that each member (row) has of each (column).
    exchanges: list[NDArray[np.int8]] = []
    tick = 0
    while len(exchanges) < RECORDED_EXCHANGES and tick < np.iinfo(ticks.dtype).max:
        tick += 1
        for a in order:
            ticks[a, a] = tick
            b = rng.choice(successors)[a] if successors else (a + rng.randrange(1, endpoints)) % endpoints
            if tick > WARM_UP_ROUNDS and len(exchanges) < RECORDED_EXCHANGES:
                lags = ticks.diagonal() - ticks[[a, b]]
                exchanges.append(np.hstack([np.delete(lags, [a, b], axis=1), lags[:, [a, b]]]))
            ticks[a] = ticks[b] = np.maximum(ticks[a], ticks[b])
    return sorted(exchanges, key=lambda lags: int(np.abs(lags[0] - lags[1]).sum()))


def build_values(node: int, name: str, rng: Random) -> list[Json]:
    """Return the values that a node has published, in the form that a snapshot lists them."""
    load_version = version_of(int(rng.uniform(20.0, 40.0)), 0)
    initial_values = {
        "DC": "dc1",
        "RACK": f"rack{node % 3}",
        "RELEASE_VERSION": "simulated",
        "NET_VERSION": str(PROTOCOL_VERSION),
        "HOST_ID": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
        "INTERNAL_ADDRESS_AND_PORT": name,
        "STATUS": "NORMAL",
    }
    values = [{"key": key, "version": version_of(1, 0), "value": value} for key, value in initial_values.items()]
    return [*values, {"key": "LOAD", "version": load_version, "value": draw_load(rng)}]


if __name__ == "__main__":
    print(json.dumps(build_snapshot(Cluster(int(sys.argv[1])))))
