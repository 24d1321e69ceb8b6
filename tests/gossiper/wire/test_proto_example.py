"""Tests that the example in ``gossip.proto`` is what two engines send, and that its comments suffice to compute it."""

import re
import struct
from functools import reduce
from operator import xor
from pathlib import Path
from typing import Any, Final, NamedTuple

from google.protobuf import text_format
from xxhash import xxh3_64_intdigest, xxh32_intdigest

from benchmarks.support.engines import EnginePair
from gossiper.v1 import gossip_pb2

PROTO: Final = (Path(__file__).parents[3] / "proto" / "gossiper" / "v1" / "gossip.proto").read_text()
EXAMPLE: Final = re.sub(r"(?m)^//", "", PROTO[PROTO.index("// An example of an exchange") :].partition("\n\n")[0])
NOW_MS: Final = 1000 * int(re.findall(r"Unix time (\d+)", EXAMPLE)[0])
INTERVAL_MS: Final = 1000
ADMITTED: Final = 1
MESSAGE_NAMES: Final = ["GossipDigestSyn", "GossipDigestAck", "GossipDigestAck2"]


class Entry(NamedTuple):
    endpoint: str
    generation: int
    heartbeat: int
    version: int
    load: str


def parse_tables() -> tuple[list[Entry], list[Entry]]:
    """Return the tables of A and B."""
    lines = [line.split() for line in EXAMPLE.splitlines() if re.match(r" +[\d.]+:\d+ ", line)]
    assert len(lines) == 3
    a, b = ([Entry(x[0], int(x[1]), int(x[2]), int(x[column]), x[column + 1]) for x in lines] for column in (3, 5))
    return a, b


def parse_messages() -> list[Any]:
    blocks = re.findall(r"(?ms)^   (\w+) \{$(.*?)^   \}$", EXAMPLE)
    assert [name for name, _ in blocks] == MESSAGE_NAMES
    return [text_format.Parse(text, getattr(gossip_pb2, name)()) for name, text in blocks]


def test_engines_send_the_messages_of_the_example() -> None:
    def describe(entry: Entry) -> dict[str, Any]:
        values = [{"key": "LOAD", "version": entry.version, "value": entry.load}]
        return {**entry._asdict(), "states_version": entry.version, "values": values}

    a, b = parse_tables()
    pair = EnginePair(
        {
            "as_of_ms": NOW_MS,
            "a": {"endpoint": a[0].endpoint, "view": list(map(describe, a))},
            "b": {"endpoint": b[1].endpoint, "view": list(map(describe, b))},
        },
        "monitors",
    )
    *messages, _receipt = pair.synchronize()
    for message, expected in zip(messages, parse_messages(), strict=True):
        sent = type(expected).FromString(message.data)
        sent.ClearField("sender")
        assert sent == expected
    assert pair.is_converged()


# The rest follows only the comments of gossip.proto, and uses no code of the library.


def hash_endpoint(entry: Entry, *numbers: int) -> int:
    return xxh3_64_intdigest(struct.pack(f"<{len(numbers)}Q", *numbers) + entry.endpoint.encode())


def compute_states_checksum(entry: Entry) -> int:
    return hash_endpoint(entry, entry.generation, entry.version, xxh32_intdigest(f"LOAD {entry.load}".encode()))


def compute_membership_checksum(entry: Entry) -> int:
    # The digest of an endpoint with an odd verdict has the heartbeat 0.
    return hash_endpoint(entry, entry.generation, INTERVAL_MS, ADMITTED, 0)


def compute_checksum(entry: Entry) -> int:
    return compute_states_checksum(entry) ^ compute_membership_checksum(entry)


def expand(short_version: int, tick: int) -> int:
    return (tick - short_version) * 16 if short_version >= 0 else -1 - short_version


def test_checksums_follow_from_the_comments() -> None:
    (a, b), (syn, ack, _) = parse_tables(), parse_messages()
    assert syn.checksum == reduce(xor, map(compute_checksum, a)) != reduce(xor, map(compute_checksum, b))
    for table in a, b:
        assert syn.membership_checksum == reduce(xor, map(compute_membership_checksum, table))
    assert ack.rest_checksum == compute_states_checksum(b[2]) == compute_states_checksum(a[2])


def test_versions_follow_from_the_comments() -> None:
    (a, b), (syn, ack, ack2) = parse_tables(), parse_messages()
    for entry, short_version in zip(sorted(a), syn.versions, strict=True):
        assert expand(short_version, (syn.as_of_ms - 1000 * entry.generation) // INTERVAL_MS + 4) == entry.version

    def read_version(digests: gossip_pb2.GossipDigests) -> int:
        (generation,) = digests.generations
        return expand(sum(digests.states_versions), digests.reference_seconds - generation)

    assert read_version(ack.requests) == b[0].version
    for states, newer, older in (ack.states, b[1], a[1]), (ack2.states, a[0], b[0]):
        assert read_version(states.digests) == newer.version
        assert states.digests.heartbeat_offsets == [newer.heartbeat - newer.version // 16 + 1]
        assert states.from_version_offsets == [newer.version - older.version + 1]
