"""Snapshots of two nodes in a steady-state cluster just before they gossip, used as input for every library.

In a steady state only heartbeats change, and an exchange leaves both nodes with the newer heartbeat of each endpoint.
Only that is simulated, for one minute of rounds with random phases and Cassandra's peer selection. Every node has
published eight values at startup and LOAD later. Uptimes are up to 30 days, because a new cluster has smaller numbers,
which take fewer bytes to encode.

``python -m benchmarks.states N`` prints the snapshot as JSON. It contains ``cluster_name``, ``as_of_ms`` (the wall
clock of ``a``), and the nodes ``a`` and ``b``, each with an ``endpoint`` and a ``view``. A view lists each endpoint's
``generation`` (epoch seconds), ``heartbeat`` (ticks), ``states_version`` and ``values``. Each value has a ``key``, a
``version`` (tick * 16 + counter) and a ``value``.
"""

from __future__ import annotations

import json
import math
import sys
import uuid
from random import Random
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from gossiper.core.engine import CAPABILITIES
from gossiper.core.messages import PROTOCOL_VERSION
from gossiper.core.table import EndpointTable, LivenessCode
from gossiper.core.versions import version_of

EPOCH_SECONDS: Final = 1_700_000_000.0
INTERVAL_MS: Final = 1000
#: The number of rounds after which the lag between nodes no longer depends on the fully converged initial state.
ROUNDS: Final = 60
AGE_SECONDS: Final = (3_600, 30 * 86_400)
#: The standard deviation of the wall clock error, typical of clocks synchronized by NTP.
CLOCK_ERROR_SECONDS: Final = 0.05

Json = dict[str, Any]


def build_snapshot(endpoints: int, seed: int = 1) -> Json:
    """Return the cluster views of two nodes. The same seed always produces the same snapshot."""
    rng = Random(f"{seed}/rounds")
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

    rng = Random(f"{seed}/age")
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


def admit_all(table: EndpointTable) -> None:
    """Mark every endpoint in ``table`` as admitted and alive, as if it had replied to a probe."""
    slots = table.used_slots()
    for slot in slots.tolist():
        table.set_liveness(slot, LivenessCode.ALIVE)
    table.verdict[slots] = 1
    table.needs_probe[slots] = False


def _simulate_rounds(start_times: NDArray[np.float64], rng: Random) -> NDArray[np.int64]:
    """Return the heartbeat that each node (row) has for each endpoint (column). Nodes 0 and 1 are the seeds."""
    nodes = len(start_times)
    heartbeats = np.ones((nodes, nodes), dtype=np.int64)
    for second in range(3, ROUNDS + 3):
        for node in np.argsort(start_times % 1.0, kind="stable").tolist():
            heartbeats[node, node] = second - int(start_times[node])
            for peer in _select_peers(node, nodes, rng):
                heartbeats[node] = heartbeats[peer] = np.maximum(heartbeats[node], heartbeats[peer])
    return heartbeats


def _select_peers(node: int, nodes: int, rng: Random) -> list[int]:
    """Select a random peer and occasionally a seed, as Cassandra does."""
    rng.random()  # Removing this draw would change the snapshots, and with them the published figures.
    others = [other for other in range(nodes) if other != node]
    seeds = [seed for seed in range(min(2, nodes - 1)) if seed != node]
    peers = [others[rng.randrange(len(others))]]
    if seeds and peers[0] not in seeds and rng.random() <= len(seeds) / len(others):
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
        "CAPABILITIES": CAPABILITIES,
        "HOST_ID": str(uuid.UUID(int=rng.getrandbits(128), version=4)),
        "INTERNAL_ADDRESS_AND_PORT": name,
        "STATUS": "NORMAL",
    }
    values = [{"key": key, "version": version_of(1, 0), "value": value} for key, value in initial_values.items()]
    return [*values, {"key": "LOAD", "version": load_version, "value": f"{rng.uniform(1e9, 9e11):.1f}"}]


if __name__ == "__main__":
    print(json.dumps(build_snapshot(int(sys.argv[1]))))
