"""The floor of a digest exchange: the work that any Python program must do for two nodes that differ in values.

It compares versions, and fills and parses the same protobuf columns. For each change, it checks the numbers, replaces
the member's values, updates two checksums and records an event. It has no liveness, rumours or rules.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import sub

from xxhash import xxh3_64_intdigest, xxh32_intdigest

from benchmarks.support.common import Json
from gossiper.limits import INTEGER_MAX
from gossiper.v1.gossip_pb2 import EndpointStates, GossipDigests, GossipDigestSyn


@dataclass(slots=True)
class _Member:
    number: int
    generation: int
    heartbeat: int
    version: int
    values: dict[str, tuple[int, str]]
    values_hash: int = 0
    checksum: int = 0


def _load(view: Sequence[Json]) -> list[_Member]:
    return [
        _Member(
            number,
            entry["generation"],
            entry["heartbeat"],
            entry["states_version"],
            {value["key"]: (value["version"], value["value"]) for value in entry["values"]},
        )
        for number, entry in enumerate(view)
    ]


def _encode_digests(members: Sequence[_Member]) -> GossipDigests:
    def subtract_previous(numbers: list[int]) -> list[int]:
        return [*map(sub, numbers, [0, *numbers])]

    return GossipDigests(
        ipv4_addresses=subtract_previous([member.number for member in members]),
        generations=subtract_previous([member.generation for member in members]),
        states_versions=subtract_previous([member.version for member in members]),
        heartbeat_offsets=subtract_previous([member.heartbeat for member in members]),
    )


def _decode_digests(wire: GossipDigests) -> list[list[int]]:
    fields = wire.ipv4_addresses, wire.generations, wire.states_versions, wire.heartbeat_offsets
    columns = [[*accumulate(field[:])] for field in fields]
    assert all(0 <= min(column) <= max(column) < INTEGER_MAX for column in columns if column)
    return columns


def _push(changes: Sequence[tuple[_Member, int]], table: Sequence[_Member]) -> list[object]:
    """Send the one value that each member has beyond a version, apply it to ``table``, and return the events."""
    values = [item for member, known in changes for item in member.values.items() if item[1][0] > known]
    message = EndpointStates(
        digests=_encode_digests([member for member, _ in changes]),
        keys={key for key, _ in values},
        values=[text for _, (_, text) in values],
    )
    wire, events = EndpointStates.FromString(message.SerializeToString()), list[object]()
    key = "".join(wire.keys)
    for number, generation, version, heartbeat, text in zip(
        *_decode_digests(wire.digests), wire.values[:], strict=True
    ):
        member = table[number]
        if generation == member.generation and version > member.version:
            old = member.values
            member.values, member.version, member.heartbeat = old | {key: (version, text)}, version, heartbeat
            member.values_hash ^= xxh32_intdigest((key + old[key][1]).encode()) ^ xxh32_intdigest((key + text).encode())
            member.checksum = xxh3_64_intdigest(b"%d %d %d" % (generation, version, member.values_hash))
            events.append((member, old, key))
    return events


def time_bare_exchange(snapshot: Json) -> float:
    """Return the CPU time in which the nodes of ``snapshot`` agree. They may differ in one key of each member."""
    initiator, responder = (_load(snapshot[side]["view"]) for side in "ab")
    started_at = time.process_time()
    syn = GossipDigestSyn(versions=[member.version for member in initiator]).SerializeToString()
    pairs = zip(responder, GossipDigestSyn.FromString(syn).versions[:], strict=True)
    different = [(member, version) for member, version in pairs if member.version != version]
    requests = _encode_digests([member for member, version in different if member.version < version])
    _push([(member, version) for member, version in different if member.version > version], initiator)
    numbers, _, versions, _ = _decode_digests(GossipDigests.FromString(requests.SerializeToString()))
    _push([(initiator[number], version) for number, version in zip(numbers, versions, strict=True)], responder)
    seconds = time.process_time() - started_at
    assert [member.values for member in initiator] == [member.values for member in responder]
    return seconds
