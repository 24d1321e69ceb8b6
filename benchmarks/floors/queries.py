"""The queries of a member's view. Their floors read a dict of records that are ready to be returned."""

from collections.abc import Iterator
from itertools import count, cycle, repeat
from operator import itemgetter
from typing import Final

from xxhash import xxh3_64_intdigest

from benchmarks.floors.members import copy_table, run_member_among
from benchmarks.floors.timing import Growth, Workload, define_case
from gossiper.coordination.owners import BUCKETS

_get_endpoint: Final = itemgetter("endpoint")


@define_case("members", 100, "members", Growth.LINEAR, calls=20)
def list_members(size: int) -> Iterator[Workload]:
    with run_member_among(size) as member:
        table = copy_table(member)
        yield Workload(member.members, lambda: sorted(table.values(), key=_get_endpoint))


@define_case("members-where", 100, "members", Growth.LINEAR, calls=20)
def filter_members(size: int) -> Iterator[Workload]:
    with run_member_among(size) as member:
        table = copy_table(member)

        def run_floor() -> object:
            records = [
                record
                for record in table.values()
                if record["alive"] and record["serving"] and record["values"].get("RACK") == "rack0"
            ]
            return sorted(records, key=_get_endpoint)

        yield Workload(lambda: member.members(where={"RACK": "rack0"}, serving=True), run_floor)


@define_case("is-alive", 100, "members", Growth.CONSTANT, calls=2000)
def check_liveness(size: int) -> Iterator[Workload]:
    with run_member_among(size) as member:
        table = copy_table(member)
        endpoints = cycle(table)
        yield Workload(lambda: member.is_alive(next(endpoints)), lambda: table[next(endpoints)]["alive"])


@define_case("owner-new-key", 100, "members", Growth.LINEAR, calls=100)
def find_new_owner(size: int) -> Iterator[Workload]:
    """Rendezvous hashing scores every member. A run has so few keys that hardly any two share a bucket."""
    with run_member_among(size) as member:
        names = [endpoint.encode() for endpoint in copy_table(member)]
        keys = map(str, count())

        def find_owner(key: str) -> bytes:
            scores = list(map(xxh3_64_intdigest, names, repeat(xxh3_64_intdigest(key.encode()) % BUCKETS)))
            return names[scores.index(max(scores))]

        owner = member.owner("key")
        assert owner is not None
        assert owner.endpoint.encode() == find_owner("key")
        yield Workload(lambda: member.owner(next(keys)), lambda: find_owner(next(keys)))


@define_case("owner-known-key", 100, "members", Growth.CONSTANT, calls=2000)
def find_known_owner(size: int) -> Iterator[Workload]:
    with run_member_among(size) as member:
        known_keys = [str(number) for number in range(100)]
        owners = {xxh3_64_intdigest(key.encode()) % BUCKETS: member.owner(key) for key in known_keys}
        keys = cycle(known_keys)
        yield Workload(
            lambda: member.owner(next(keys)), lambda: owners[xxh3_64_intdigest(next(keys).encode()) % BUCKETS]
        )


CASES: Final = (list_members, filter_members, check_liveness, find_new_owner, find_known_owner)
