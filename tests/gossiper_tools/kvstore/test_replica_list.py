"""Tests of the durable list of replicas."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from gossiper_tools.kvstore.limits import RETIRED_REPLICAS_MAX
from gossiper_tools.kvstore.replica_list import ReplicaEntry, ReplicaList

ENTRIES = st.builds(ReplicaEntry, st.sampled_from("abc"), st.integers(0, 4), st.sampled_from("xy"), st.integers(0, 4))


@given(st.lists(ENTRIES), st.lists(ENTRIES))
def test_one_exchange_makes_two_lists_equal(first_entries: list[ReplicaEntry], entries: list[ReplicaEntry]) -> None:
    first, second = ReplicaList().merge(first_entries), ReplicaList().merge(entries)
    merged = first.merge(second.entries.values())
    assert merged == second.merge(first.entries.values())
    assert merged.digest == second.merge(first.entries.values()).digest
    assert merged.merge(entries) is merged


def test_only_the_oldest_retirements_are_forgotten() -> None:
    retired = [ReplicaEntry(str(number), retired_generation=number) for number in range(1, RETIRED_REPLICAS_MAX + 2)]
    replicas = ReplicaList().merge([ReplicaEntry("a", 1), *retired])
    assert replicas.entries.keys() == {"a", *(entry.host_id for entry in retired[1:])}
