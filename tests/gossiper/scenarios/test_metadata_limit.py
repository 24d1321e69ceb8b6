"""Members whose metadata is full, clusters whose states exceed one message, and keys that come and go."""

import asyncio
from collections.abc import Mapping

import pytest
from members import Members, cluster_of, end_gossip

from gossiper import AsyncGossiper, PublishError
from gossiper.core.model.application_states import MANAGED_KEYS
from gossiper.limits import METADATA_BYTES_MAX, STATES_BYTES_MAX, STATES_PER_ENDPOINT_MAX
from peerkit.rpc.fake_network import Crossing

NEWCOMER = "10.0.0.99:7000"
#: The number of members with full metadata whose states do not fit into one message.
MEMBER_COUNT = STATES_BYTES_MAX // METADATA_BYTES_MAX + 2


def get_values(observer: AsyncGossiper, subject: AsyncGossiper, prefix: str) -> Mapping[str, str]:
    """Return the values of ``subject`` that ``observer`` sees under ``prefix``."""
    view = observer.member(subject.endpoint)
    return {} if view is None else {key: value for key, value in view.metadata.items() if key.startswith(prefix)}


def assert_nothing_was_rejected(cluster: Members) -> None:
    """Assert that no member saw a message beyond the limits."""
    for member in cluster.nodes:
        assert "gossiper_refused" not in "".join(
            sample.name
            for sample in member.metrics.samples()
            if sample.value and ("reason", "not_running") not in sample.labels
        )


def get_metadata(member: AsyncGossiper) -> dict[str, str]:
    """Return the values of ``member`` that count toward the limit."""
    return {key: value for key, value in get_values(member, member, "").items() if key not in MANAGED_KEYS}


async def fill_metadata(member: AsyncGossiper, character: str = "x") -> None:
    """Publish a value that takes all remaining bytes of the metadata."""
    used_bytes = sum(len(key + value) for key, value in (get_metadata(member) | {"filler": ""}).items())
    await member.publish({"filler": character * (METADATA_BYTES_MAX - used_bytes)})


# -- one member -------------------------------------------------------------------------------------------------------


@cluster_of(2)
async def test_one_byte_above_the_limit_is_rejected_and_changes_nothing(cluster: Members) -> None:
    owner, reader = cluster.nodes
    await owner.publish({"a": "1", "b": "2"})
    await fill_metadata(owner)
    before = get_metadata(owner)
    with pytest.raises(PublishError, match=str(METADATA_BYTES_MAX + 1)):
        await owner.publish({"a": None, "b": "2345"})
    await cluster.converged()
    assert get_metadata(owner) == before
    assert get_values(reader, owner, "").items() >= before.items()
    await owner.publish({"a": None, "b": "234"})


@cluster_of(2)
async def test_member_at_every_limit_still_leads_and_drains(cluster: Members) -> None:
    owner, reader = cluster.nodes
    await owner.publish({f"{'k' * 250}{n}": None for n in range(1000)})
    await owner.publish({f"{'t' * 250}{n}": None for n in range(100)})
    await owner.publish({"role": "cron"})
    key_count = STATES_PER_ENDPOINT_MAX - len(MANAGED_KEYS) - len(get_metadata(owner)) - 1
    await owner.publish({f"job.{n}": "" for n in range(key_count)})
    await fill_metadata(owner)
    with pytest.raises(PublishError):
        await owner.publish({"job.0": "x"})
    await cluster.wait_until(lambda: reader.leader("cron") is not None)
    owner.set_health(serving=False, reason="x" * METADATA_BYTES_MAX)
    await cluster.start_node()
    await cluster.converged()
    owner.set_health(serving=False, reason="draining")
    await end_gossip(owner)
    await cluster.wait_for_view(owner, "shutdown")
    assert get_values(reader, owner, "HEALTH") == {"HEALTH": "not_serving,draining"}
    assert_nothing_was_rejected(cluster)


@cluster_of(2)
async def test_tombstones_give_way_to_the_size_limit(cluster: Members) -> None:
    owner, _ = cluster.nodes
    await owner.publish({f"{'k' * 250}{n}": None for n in range(120)})
    await fill_metadata(owner)
    await cluster.start_node()
    await cluster.converged()
    assert_nothing_was_rejected(cluster)


# -- more states than fit into one message ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("bytes_per_second", [None, 125_000], ids=["fast link", "1 Mbit/s"])
@cluster_of(MEMBER_COUNT)
async def test_newcomer_joins_members_with_full_metadata(cluster: Members, bytes_per_second: int | None) -> None:
    leader = cluster.nodes[-1]
    await leader.publish({"role": "cron"})
    await cluster.wait_until(lambda: leader.leader("cron") is not None)
    first = leader.leader("cron")
    assert first is not None
    crossings: list[Crossing] = []
    cluster.network.faults = crossings.append
    await asyncio.gather(*map(fill_metadata, cluster.nodes))
    await cluster.converged()
    cluster.network.limit_bandwidth(NEWCOMER, bytes_per_second)
    newcomer = await cluster.start_node(NEWCOMER, metadata={"role": "cron"})
    await cluster.converged()
    await cluster.assert_stays_converged(5)
    assert {seen and seen.token for seen in (leader.leader("cron"), newcomer.leader("cron"))} == {first.token}
    assert not any("dead" in event for node in cluster.nodes for event in cluster.get_events(node, newcomer))
    assert max(len(crossing.data) for crossing in crossings) < STATES_BYTES_MAX + 4096  # The rest is digests.
    assert_nothing_was_rejected(cluster)


# -- keys that come and go --------------------------------------------------------------------------------------------


@pytest.mark.slow
@cluster_of(3)
async def test_one_key_per_job_works_without_end_and_no_key_survives_a_partition(cluster: Members) -> None:
    worker, near, far = cluster.nodes
    await worker.publish({"job.old": "running", "job.kept": "running"})
    await cluster.converged()
    cluster.split([worker, near], [far])
    await worker.publish({"job.old": None})
    for job in range(300):
        await worker.publish({f"job.{job}": "running"})
        await worker.publish({f"job.{job}": None})
    await asyncio.sleep(5)
    assert get_values(near, worker, "job") == {"job.kept": "running"}
    assert "job.old" in get_values(far, worker, "job")
    # Only a peer that has also purged the tombstones can tell the far side.
    await cluster.crash(worker)
    await cluster.heal()
    await cluster.assert_stays_converged()
    for observer in (near, far):
        assert get_values(observer, worker, "job") == {"job.kept": "running"}
    assert_nothing_was_rejected(cluster)
