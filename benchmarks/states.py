"""Snapshots of two nodes just before they gossip, used as input for every library.

In a steady state of Cassandra only heartbeats change, and an exchange leaves both nodes with the newer heartbeat of
each endpoint. That is simulated for one minute of rounds, with random phases and Cassandra's peer selection. The other
differences start from two nodes that have just exchanged those heartbeats. Every node has published seven values at
startup and LOAD later. Uptimes are up to 30 days, because a new cluster has smaller numbers, which take fewer bytes.

``python -m benchmarks.states N`` prints a snapshot as JSON. It contains ``cluster_name``, ``as_of_ms`` (the wall
clock of ``a``), and the nodes ``a`` and ``b``, each with an ``endpoint`` and a ``view``. A view lists each endpoint's
``generation`` (epoch seconds), ``heartbeat`` (ticks), ``states_version`` and ``values``. Each value has a ``key``, a
``version`` (tick * 16 + counter) and a ``value``.
"""

from __future__ import annotations

import json
import math
import sys
import uuid
from enum import StrEnum
from functools import lru_cache
from random import Random
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from gossiper.core.model.messages import PROTOCOL_VERSION, EndpointState, VersionedValue
from gossiper.core.model.versions import version_of

EPOCH_SECONDS: Final = 1_700_000_000.0
INTERVAL_MS: Final = 1000
#: The number of rounds after which the lag between nodes no longer depends on the fully converged initial state.
ROUNDS: Final = 60
AGE_SECONDS: Final = (3_600, 30 * 86_400)
#: The standard deviation of the wall clock error, typical of clocks synchronized by NTP.
CLOCK_ERROR_SECONDS: Final = 0.05

Json = dict[str, Any]


class Difference(StrEnum):
    """The ways in which the views of the two nodes can differ."""

    NONE = "equal"
    HEARTBEATS = "heartbeats differ"
    """The steady state of a cluster that gossips heartbeats."""
    ONE_VALUE = "one value differs"
    """The initiator has a newer value of a third member, which takes the most messages."""
    ALL_VALUES = "all members differ"
    """Each node has a newer value of half of the members."""


def build_snapshot(endpoints: int, difference: Difference = Difference.HEARTBEATS) -> Json:
    """Return the cluster views of two nodes. The same arguments always produce the same snapshot."""
    snapshot = _build_steady_snapshot(endpoints)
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

    def build_side(side: str) -> Json:
        view = [_change_load(entry) if holders.get(entry["endpoint"]) == side else entry for entry in entries]
        return {"endpoint": snapshot[side]["endpoint"], "view": view}

    return snapshot | {side: build_side(side) for side in "ab"}


def _change_load(entry: Json) -> Json:
    """Return the entry of a view after its owner has published a new LOAD with its next heartbeat."""
    heartbeat, (*values, load) = entry["heartbeat"] + 1, entry["values"]
    version = version_of(heartbeat, 0)
    values.append(load | {"version": version, "value": f"{float(load['value']) + 1:.1f}"})
    return entry | {"heartbeat": heartbeat, "states_version": version, "values": values}


def parse_state(entry: Json) -> EndpointState:
    """Return the state that an entry of a view describes."""
    values = tuple((value["key"], VersionedValue(value["version"], value["value"])) for value in entry["values"])
    return EndpointState(
        entry["endpoint"], entry["generation"], INTERVAL_MS, entry["heartbeat"], 0, entry["states_version"], values
    )


@lru_cache(maxsize=1)
def _build_steady_snapshot(endpoints: int) -> Json:
    rng = Random("1/rounds")
    start_times = np.array([rng.uniform(0.0, 2.0) for _ in range(endpoints)])
    heartbeats = _simulate_rounds(start_times, rng)
    # The node with the earliest phase starts the next round and increments its heartbeat.
    a = int(np.argmin(start_times % 1.0))
    b = rng.choice([node for node in range(endpoints) if node != a])
    heartbeats[a, a] += 1
    names = [f"10.{node >> 8 & 255}.{node & 255}.{node % 250 + 1}:7000" for node in range(endpoints)]
    values = [build_values(node, names[node], rng) for node in range(endpoints)]
    clock_errors = [rng.gauss(0.0, CLOCK_ERROR_SECONDS) for _ in range(endpoints)]
    generations = [math.floor(EPOCH_SECONDS + start_times[node] + clock_errors[node]) for node in range(endpoints)]

    rng = Random("1/age")
    order = sorted(range(endpoints), key=names.__getitem__)
    ages = {node: rng.randrange(*AGE_SECONDS) for node in order}
    for node in order:
        values[node][-1]["version"] += version_of(ages[node], 0)

    def build_view(observer: int) -> Json:
        rows = [
            {
                "endpoint": names[node],
                "generation": generations[node] - ages[node],
                "heartbeat": int(heartbeats[observer, node]) + ages[node],
                "states_version": values[node][-1]["version"],
                "values": values[node],
            }
            for node in order
        ]
        return {"endpoint": names[observer], "view": rows}

    as_of = EPOCH_SECONDS + ROUNDS + 3 + float(start_times[a] % 1.0) + clock_errors[a]
    return {"cluster_name": "simulation", "as_of_ms": round(as_of * 1000), "a": build_view(a), "b": build_view(b)}


def _simulate_rounds(start_times: NDArray[np.float64], rng: Random) -> NDArray[np.int8]:
    """Return the heartbeat that each node (row) has for each endpoint (column). Nodes 0 and 1 are the seeds."""
    nodes = len(start_times)
    heartbeats = np.ones((nodes, nodes), dtype=np.int8)
    for second in range(3, ROUNDS + 3):
        for node in np.argsort(start_times % 1.0, kind="stable").tolist():
            heartbeats[node, node] = second - int(start_times[node])
            for peer in _select_peers(node, nodes, rng):
                heartbeats[node] = heartbeats[peer] = np.maximum(heartbeats[node], heartbeats[peer])
    return heartbeats


def _select_peers(node: int, nodes: int, rng: Random) -> list[int]:
    """Select a random peer and occasionally a seed, as Cassandra does."""
    rng.random()  # Removing this draw would change the snapshots, and with them the published figures.
    seeds = [seed for seed in range(min(2, nodes - 1)) if seed != node]
    index = rng.randrange(nodes - 1)
    peers = [index if index < node else index + 1]
    if seeds and peers[0] not in seeds and rng.random() <= len(seeds) / (nodes - 1):
        peers.append(seeds[rng.randrange(len(seeds))])
    return peers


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
    return [*values, {"key": "LOAD", "version": load_version, "value": f"{rng.uniform(1e9, 9e11):.1f}"}]


if __name__ == "__main__":
    print(json.dumps(build_snapshot(int(sys.argv[1]))))
