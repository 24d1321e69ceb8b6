"""The promises about reads and writes while the cluster changes, each in one scenario in virtual time."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any
from unittest.mock import patch

import grpc
import pytest
from sharded_nodes import KEYS, ShardedCluster, back_up, fails_with, in_cluster, never_drain

from antientropy import (
    VALUE_BYTES_MAX,
    MemoryRowStore,
    Row,
    SchedulerSettings,
    StoreFullError,
    token_of,
)
from antientropy.repair.rpc.transport import CallError
from antientropy.sharding.core.placement import partition_of
from antientropy.sharding.errors import ClusterError, RequestError
from antientropy.sharding.service import CLUSTER_SERVICE
from antientropy.sharding.v1 import cluster_pb2 as pb
from gossiper.member.protocol.health import Health

KEY = KEYS[0]


@contextmanager
def disable(cluster: ShardedCluster, method: str, *numbers: int, hang: bool = False) -> Iterator[None]:
    """Make ``method`` fail or hang on the given nodes for their peers, while gossip still considers them up."""

    async def fail(_request: object) -> None:
        await asyncio.sleep(3_600 if hang else 0)
        raise CallError(grpc.StatusCode.UNAVAILABLE, "disabled")

    with ExitStack() as stack:
        for number in numbers:
            stack.enter_context(patch.dict(cluster[number].cluster_handler.handlers, {method: fail}))
        yield


def never_fill() -> Any:
    return patch("antientropy.sharding.handoff.can_complete", return_value=False)


def find_key(cluster: ShardedCluster, *numbers: int) -> bytes:
    """Return a key whose owners are exactly the given nodes."""
    owners = set(map(cluster.endpoint, numbers))
    keys = (b"key%d" % number for number in range(10_000))
    return next(key for key in keys if set(cluster[numbers[0]].replicas(key)) == owners)


@asynccontextmanager
async def keep_writing(cluster: ShardedCluster) -> AsyncIterator[None]:
    """Write and read back through different nodes for the duration of the block. No request may fail."""
    is_stopped = False

    async def run() -> None:
        count = 0
        while not is_stopped:
            count += 1
            keys = KEYS[count % 7 :: 7]
            await cluster[1 + count % 2].write(dict.fromkeys(keys, b"%d" % count))
            assert {row and row.value for row in await cluster[2 - count % 2].read(keys)} == {b"%d" % count}
            await asyncio.sleep(0.3)

    task = asyncio.create_task(run())
    try:
        yield
    finally:
        is_stopped = True
        await task


# --- the five rules ---


@pytest.mark.slow
@in_cluster
async def test_rule_1_coordinator_that_has_not_learned_of_a_new_holder_cannot_write(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(2)
    owners = cluster[1].roster.owners
    with patch("antientropy.sharding.handoff.follow_placement", never_drain):
        with patch.object(cluster[1]._ring, "merge"):
            await cluster.start(3)
            await cluster.wait_until(lambda: cluster[3].roster.members[cluster.host_id(3)].sources)
            partition = min(cluster[3].roster.members[cluster.host_id(3)].sources)
            assert owners[partition] == (cluster.host_id(2),)
            key = next(key for number in range(10_000) if partition_of(key := b"%d" % number) == partition)
            with fails_with("replica_failure"):
                await cluster[1].put(key, b"lost")
        await cluster[1].put(key, b"kept")
        assert (await cluster.read_locally(3, key)).value == b"kept"


@pytest.mark.slow
@in_cluster
async def test_rule_2_write_counts_the_nodes_that_are_filling(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    with never_fill():
        await cluster.start(4)
        await asyncio.sleep(10)
        key = find_key(cluster, 1, 2, 4)
        with disable(cluster, "Write", 4):
            await cluster[1].put(key, b"value")
            with disable(cluster, "Write", 2), fails_with("replica_failure"):
                await cluster[1].put(key, b"value")


@pytest.mark.slow
@in_cluster
async def test_rule_3_read_leaves_out_at_most_one_of_the_complete_nodes(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    with patch("antientropy.sharding.handoff.follow_placement", never_drain):
        await cluster.start(4)
        await cluster[4].wait_ready(timeout_seconds=30)
        await asyncio.sleep(3)
        key = find_key(cluster, 1, 2, 4)
        with disable(cluster, "Read", 4):
            await cluster[1].get(key)
            with disable(cluster, "Read", 2), fails_with("replica_failure"):
                await cluster[1].get(key)


@pytest.mark.parametrize("is_scan", [False, True])
@in_cluster
async def test_rule_4_failed_write_that_was_read_once_is_read_from_then_on(
    cluster: ShardedCluster, *, is_scan: bool
) -> None:
    await cluster.grow_and_fill(3)
    with disable(cluster, "Write", 2, 3), fails_with("replica_failure"):
        await cluster[1].delete(KEY)
    await asyncio.sleep(1)
    if is_scan:
        assert KEY not in [row.key async for row in cluster[1].scan()]
    else:
        assert await cluster[1].get(KEY) is None
    await cluster.kill(1)
    assert await cluster[2].get(KEY) is None


@pytest.mark.slow
@in_cluster
async def test_rule_5_wiped_node_does_not_fill_from_less_than_a_read_quorum(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    with disable(cluster, "Write", 3):
        await cluster[1].put(KEY, b"only on 1 and 2")
        await asyncio.sleep(1)
    await cluster.kill(1)
    del cluster.stores[1]
    with patch("antientropy.sharding.handoff.find_pending_partitions", return_value=[]):
        await cluster.start(1)
        await asyncio.sleep(10)  # Node 1 enrolls with both holders.
        await cluster.kill(2)
    with pytest.raises(ClusterError, match=cluster.endpoint(2)):
        await cluster[1].wait_ready(timeout_seconds=60)
    assert cluster.endpoint(2) in cluster[1].gossiper.not_ready_reason()
    with fails_with("incomplete"):
        await cluster[3].get(KEY)
    await cluster.start(2)
    await cluster[1].wait_ready(timeout_seconds=60)
    assert cluster[1].gossiper.not_ready_reason() == ""
    assert (await cluster.read_locally(1, KEY)).value == b"only on 1 and 2"


# --- joining ---


@pytest.mark.slow
@in_cluster
async def test_empty_node_is_not_ready_at_any_moment_before_it_has_its_rows(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    for number in (1, 2, 3):
        await cluster.kill(number)
        del cluster.stores[number]
        await cluster.start(number)
        async with asyncio.timeout(60):
            while cluster[number].gossiper.not_ready_reason():
                await asyncio.sleep(0.01)
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_normal_start_publishes_one_plain_reason_for_not_serving(cluster: ShardedCluster) -> None:
    with patch.object(Health, "set_obstacle", autospec=True, side_effect=Health.set_obstacle) as set_obstacle:
        await cluster.grow_and_fill(5)
    reasons = [call.args[1] for call in set_obstacle.call_args_list if call.args[1]]
    assert reasons == [reasons[0]] * 5
    assert ":" not in reasons[0]


@in_cluster
async def test_node_leaves_the_health_that_its_application_has_set(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    cluster[1].gossiper.set_health(serving=False, reason="maintenance")
    await asyncio.sleep(5)
    assert "maintenance" in cluster[1].gossiper.not_ready_reason()


@pytest.mark.slow
@in_cluster
async def test_row_from_before_a_purge_can_be_read_while_a_newcomer_fills(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.write(KEYS[::2], deleted=True)
    for _ in range(2):
        await cluster.repair_all()
    assert cluster.stores[1].tombstone_count == 0
    with patch("antientropy.sharding.handoff.find_pending_partitions", return_value=[]):
        await cluster.start(4)
        await asyncio.sleep(10)
        with disable(cluster, "Write", 3):
            assert sorted([row.key async for row in cluster[1].scan()]) == sorted(KEYS[1::2])


@pytest.mark.slow
@in_cluster
async def test_blocked_handoff_names_its_cause_on_both_nodes(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.start(4)
    with patch.object(cluster[4].engine, "copy", side_effect=StoreFullError("no space left")):
        await cluster.wait_until(lambda: all("space" in node.status().blocker for node in cluster.nodes.values()))
        assert cluster.endpoint(4) in cluster[1].status().blocker
    await cluster.settle()
    assert {node.status().blocker for node in cluster.nodes.values()} == {""}


# --- two clusters of the same name ---


async def found_two_clusters(cluster: ShardedCluster) -> None:
    """Found one cluster on the nodes 4 and 5, and a later one on 1, 2 and 3, on two sides of a network partition."""
    for left in (1, 2, 3):
        for right in (4, 5):
            cluster.network.cut(cluster.endpoint(left), cluster.endpoint(right))
    await cluster.start(4, 5, seeds=tuple(map(cluster.endpoint, (1, 4, 5))))
    await cluster[5].wait_ready(timeout_seconds=100)
    await cluster.start(1, 2, 3)
    await cluster[3].wait_ready(timeout_seconds=100)
    cluster.truth = {KEY: Row(KEY, await cluster[1].put(KEY, b"value"), b"value")}


@pytest.mark.slow
@in_cluster
async def test_cluster_without_rows_joins_the_other_one_even_if_it_is_older(cluster: ShardedCluster) -> None:
    await found_two_clusters(cluster)
    cluster.network.heal_all()
    for _ in range(300):
        assert await cluster[1].get(KEY) == b"value"
        await asyncio.sleep(0.2)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners()


@pytest.mark.slow
@in_cluster
async def test_later_of_two_clusters_with_rows_stops(cluster: ShardedCluster) -> None:
    await found_two_clusters(cluster)
    await cluster[4].put(b"other", b"value")
    cluster.network.heal_all()
    await cluster.wait_until(lambda: all("older" in (cluster[number].failure or "") for number in (1, 2, 3)))
    with fails_with("stopping"):
        await cluster[1].get(KEY)
    assert (len(cluster[4].roster.members), cluster.stores[1].get(KEY)) == (2, cluster.truth[KEY])


@pytest.mark.slow
@in_cluster
async def test_new_nodes_wait_briefly_for_a_seed_before_they_found_a_cluster(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(1, 2, 3)
    del cluster.stores[1]
    shutil.rmtree(cluster.directory / "1")
    await asyncio.sleep(5)
    await cluster.start(1, 4)
    await asyncio.sleep(2)
    assert not cluster[1].roster.created_at


# --- slow replicas ---


@pytest.mark.slow
@in_cluster
async def test_replicas_that_hang_delay_only_the_keys_that_have_no_quorum(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(4)
    healthy_key, stuck_key = find_key(cluster, 1, 2, 3), find_key(cluster, 1, 3, 4)
    with disable(cluster, "Read", 3, 4, hang=True), disable(cluster, "Write", 3, 4, hang=True):
        stuck = asyncio.gather(cluster[1].put(stuck_key, b""), cluster[1].get(stuck_key), return_exceptions=True)
        for count in range(20):
            await cluster[1].put(healthy_key, b"%d" % count)
            assert await cluster[1].get(healthy_key) == b"%d" % count
        assert not stuck.done()
        assert [getattr(error, "reason", None) for error in await stuck] == ["write_timeout", "read_timeout"]


@pytest.mark.slow
@in_cluster
async def test_reads_avoid_a_replica_that_is_only_somewhat_slow(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    handlers, slow_reads = cluster[2].cluster_handler.handlers, []
    read = handlers["Read"]

    async def read_slowly(request: object) -> Any:
        slow_reads.append(request)
        await asyncio.sleep(0.05)
        return await read(request)

    with patch.dict(handlers, Read=read_slowly):
        for _ in range(20):
            await cluster[1].get(KEY)
    assert len(slow_reads) == 1


# --- catching up ---


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "partition", "failed writes"])
@pytest.mark.parametrize("is_scheduled", [True, False])
@in_cluster
async def test_replica_catches_up_by_itself_unless_scheduled_repairs_are_off(
    cluster: ShardedCluster, fault: str, *, is_scheduled: bool
) -> None:
    cluster.schedule = SchedulerSettings(enabled=is_scheduled, period_seconds=30 * 86_400)
    await cluster.grow_and_fill(3)
    await asyncio.sleep(30)
    if fault == "crash":
        await cluster.kill(3)
    elif fault == "partition":
        for number in (1, 2):
            cluster.network.cut(cluster.endpoint(number), cluster.endpoint(3))
    with disable(cluster, "Write", *([3] if fault == "failed writes" else [])):
        await asyncio.sleep(30)
        await cluster.write(KEYS, deleted=True)
    cluster.network.heal_all()
    if fault == "crash":
        await cluster.start(3)
    await asyncio.sleep(30)
    assert cluster.stores[3].tombstone_count == (len(KEYS) if is_scheduled else 0)


# --- backups ---


@pytest.mark.slow
@pytest.mark.parametrize("restored", ["store", "directory"])
@in_cluster
async def test_backup_that_lacks_one_write_is_not_read(cluster: ShardedCluster, restored: str) -> None:
    await cluster.grow_and_fill(3)
    directory = cluster.directory / "1"
    backup, directory_backup = back_up(cluster.stores[1]), shutil.copytree(directory, cluster.directory / "backup")
    with disable(cluster, "Write", 3):
        await cluster[1].put(KEY, b"only on 1 and 2")
        await asyncio.sleep(1)
    if restored == "directory":  # Only the peers can tell then.
        await cluster.nodes.pop(1).stop()
        shutil.copytree(directory_backup, directory, dirs_exist_ok=True)
    else:
        await cluster.kill(1)
    await cluster.kill(2)
    cluster.stores[1] = backup
    await cluster.start(1)
    await asyncio.sleep(30)
    with fails_with("incomplete"):
        await cluster[1].get(KEY)
    await cluster.start(2)
    await cluster.settle()
    assert (await cluster.read_locally(1, KEY)).value == b"only on 1 and 2"


@pytest.mark.slow
@in_cluster
async def test_start_that_fails_does_not_hide_a_backup_from_the_next_one(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    directory = cluster.directory / "1"
    backup, directory_backup = back_up(cluster.stores[1]), shutil.copytree(directory, cluster.directory / "backup")
    await cluster.write([KEY], deleted=True)
    await cluster.nodes.pop(1).stop()
    shutil.copytree(directory_backup, directory, dirs_exist_ok=True)
    cluster.stores[1], cluster.replication_factor = backup, 2
    with pytest.raises(ClusterError, match="factor"):
        await cluster.start(1)
    cluster.replication_factor = None
    await cluster.start(1)
    await cluster[1].wait_ready(timeout_seconds=30)
    assert (await cluster.read_locally(1, KEY)).deleted


@pytest.mark.slow
@in_cluster
async def test_backups_from_before_the_cluster_grew_do_not_vouch_for_each_other(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    backups = {number: back_up(cluster.stores[number]) for number in (1, 2, 3)}
    await cluster.start(4, 5)
    await cluster.settle()
    key = find_key(cluster, 1, 4, 5)
    await cluster[1].put(key, b"new")
    await cluster.kill(1, 2, 3, 4, 5)
    cluster.stores |= backups
    await cluster.start(1, 2, 3)
    with pytest.raises(ClusterError, match="recreate"):
        await cluster[1].wait_ready(timeout_seconds=60)
    with fails_with("incomplete"):
        await cluster[1].get(key)
    await cluster.start(4, 5)
    await asyncio.sleep(30)
    assert await cluster[1].commands.recreate_lost_partitions() > 0
    await cluster.settle()
    assert await cluster[1].get(key) == b"new"
    assert [await cluster[1].get(other) for other in KEYS if other != key] == [b"value"] * len(set(KEYS) - {key})


@pytest.mark.slow
@in_cluster
async def test_node_that_was_left_out_of_a_recreation_cannot_undo_later_writes(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    backups = {number: back_up(cluster.stores[number]) for number in (1, 2, 3)}
    await cluster.start(4, 5)
    await cluster.settle()
    key = find_key(cluster, 1, 4, 5)
    for _ in range(3):
        await cluster[1].put(key, b"after the backup")
    await cluster.kill(1, 2, 3, 4, 5)
    cluster.stores |= backups
    await cluster.start(1, 2, 3)
    await asyncio.sleep(30)
    assert await cluster[1].commands.recreate_lost_partitions() > 0
    await cluster.settle()
    await cluster[1].put(key, b"after the recreation")
    for number in (4, 5):
        with pytest.raises(ClusterError, match="recreated"):
            await cluster.start(number)
    await asyncio.sleep(60)
    assert len(cluster[1].roster.members) == 3
    assert [await cluster[number].get(key) for number in (1, 2, 3)] == [b"after the recreation"] * 3


@pytest.mark.slow
@in_cluster
async def test_node_that_crashed_is_not_taken_for_a_backup(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster.kill(1, 2, 3)
    await cluster.start(1, 2)
    await asyncio.sleep(5)
    assert await cluster[1].get(KEY) == b"value"


# --- the replication factor ---


@pytest.mark.slow
@in_cluster
async def test_requests_keep_working_while_the_factor_changes(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 1
    await cluster.grow_and_fill(5)
    for factor in (3, 5, 2, 3, 1):
        async with keep_writing(cluster):
            await cluster[1].commands.set_replication_factor(factor)
            await cluster.wait_until(lambda: not cluster[1].roster.is_changing_factor)
            await cluster.settle()
        await cluster.write(KEYS)
        cluster.assert_rows_are_on_exactly_their_owners(factor)


@pytest.mark.slow
@in_cluster
async def test_lower_factor_loses_no_write_that_the_remaining_replica_had_missed(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    with disable(cluster, "Write", 3):
        await cluster.write(KEYS, deleted=True)
    await cluster[1].commands.set_replication_factor(1)
    await cluster.wait_until(lambda: not cluster[3].roster.is_changing_factor)
    assert cluster.stores[3].tombstone_count == cluster.stores[3].row_count > 0


@pytest.mark.slow
@in_cluster
async def test_factor_is_changed_only_when_that_can_finish(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    for factor, word in ((0, "replication_factor"), (4, "add")):
        with pytest.raises(ClusterError, match=word):
            await cluster[1].commands.set_replication_factor(factor)
    await cluster[1].commands.set_replication_factor(2)
    with pytest.raises(ClusterError, match="finished"):
        await cluster[2].commands.set_replication_factor(1)
    await cluster.kill(3)
    with pytest.raises(ClusterError, match=cluster.endpoint(3)):
        await cluster[1].commands.set_replication_factor(1)
    await cluster[1].commands.set_replication_factor(3)
    await cluster.wait_until(lambda: not cluster[1].roster.is_changing_factor)
    await cluster[1].put(KEY, b"value")


@in_cluster
async def test_forced_decommission_keeps_a_majority_of_the_factor(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(2)
    with pytest.raises(ClusterError, match="setreplicationfactor"):
        await cluster[2].commands.decommission(force=True)


@pytest.mark.slow
@in_cluster
async def test_node_with_another_factor_is_rejected_and_leaves_no_trace(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 2
    await cluster.grow_and_fill(2)
    cluster.replication_factor = 30
    with pytest.raises(ClusterError, match="setreplicationfactor"):
        await cluster.start(4)
    await asyncio.sleep(5)
    assert len(cluster[1].roster.members) == 2
    await cluster.kill(2)
    with pytest.raises(ClusterError, match="setreplicationfactor"):
        await cluster.start(2)
    cluster.replication_factor = None
    await cluster.start(2, 4)
    await cluster.settle()
    cluster.assert_rows_are_on_exactly_their_owners(2)


@pytest.mark.slow
@in_cluster
async def test_new_nodes_that_disagree_about_the_factor_create_no_cluster(cluster: ShardedCluster) -> None:
    cluster.replication_factor = 30
    await cluster.start(1)
    cluster.replication_factor = 3
    await cluster.start(2, 3)
    with pytest.raises(ClusterError, match="30"):
        await cluster[2].wait_ready(timeout_seconds=30)
    await cluster.kill(1)
    await cluster.settle()


# --- requests ---


@pytest.mark.slow
@in_cluster
async def test_batches_and_scans_span_partitions_and_messages(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(5)
    await cluster.write(KEYS, deleted=True)
    truth = {b"small%d" % number: b"%d" % number for number in range(3_000)}
    truth |= {b"large%d" % number: bytes([number]) * VALUE_BYTES_MAX for number in range(24)}
    keys = list(truth)
    with disable(cluster, "Write", 2):  # The replicas then end their pages at different keys.
        for part in [keys[start : start + 1_000] for start in (0, 1_000, 2_000)] + [[key] for key in keys[3_000:]]:
            await cluster[1].write({key: truth[key] for key in part})
    rows = await cluster[2].read([b"absent", *keys[-500:], keys[-1]])
    assert [row and row.value for row in rows] == [None, *(truth[key] for key in keys[-500:]), truth[keys[-1]]]
    scanned = [(row.key, row.value) async for row in cluster[2].scan()]
    assert scanned == sorted(truth.items(), key=lambda item: token_of(item[0]))
    assert len([row async for row in cluster[3].scan(tombstones=True)]) == len(truth) + len(KEYS)
    assert (await cluster[1].read([]), await cluster[1].write({})) == ([], {})


@pytest.mark.parametrize(
    "changes",
    [
        {b"": b""},
        {bytes(504): b""},
        {"text": b""},
        {b"key": "text"},
        {b"key": bytes(VALUE_BYTES_MAX + 1)},
        {b"%d" % number: b"" for number in range(1_001)},
        {b"%d" % number: bytes(VALUE_BYTES_MAX) for number in range(4)},
    ],
    ids=["empty key", "long key", "text key", "text value", "large value", "many keys", "many bytes"],
)
@in_cluster
async def test_invalid_write_has_no_effect(cluster: ShardedCluster, changes: Any) -> None:
    cluster.replication_factor, cluster.stores[1] = 1, MemoryRowStore(value_bytes_max=4 * VALUE_BYTES_MAX)
    await cluster.start(1)
    await cluster.settle()
    with fails_with("invalid_request"):
        await cluster[1].write({b"valid": b""} | changes)
    assert cluster.stores[1].row_count == 0


@pytest.mark.slow
@in_cluster
async def test_malformed_request_of_a_peer_is_rejected_in_full(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    host_id, view = cluster.host_id(1), cluster[1].roster.views[0].digest
    row = pb.Rows(keys=[b"new"], versions=[2**63], values=[b""], deleted=[False])
    write, read = pb.ReplicaWriteRequest.Operation, pb.ReplicaReadRequest.Operation
    requests = [
        ("Write", pb.ReplicaWriteRequest(host_id=cluster.host_id(2), operations=[write(view=view, rows=row)])),
        ("Write", pb.ReplicaWriteRequest(host_id=host_id)),
        *(
            (
                "Write",
                pb.ReplicaWriteRequest(host_id=host_id, operations=[write(view=view, rows=row), write(rows=rows)]),
            )
            for rows in (
                pb.Rows(),
                pb.Rows(keys=[b"a"]),
                pb.Rows(keys=[b""], versions=[1], values=[b""], deleted=[True]),
            )
        ),
        *(
            ("Read", pb.ReplicaReadRequest(host_id=host_id, operations=[operation]))
            for operation in (
                read(kind=read.KIND_ROWS),
                read(keys=[b"no kind"]),
                read(kind=read.KIND_ROWS, keys=[b""]),
                read(kind=read.KIND_SCAN, last_partition=256),
            )
        ),
    ]
    for method, request in requests:
        with pytest.raises(CallError):
            await cluster[1].cluster_handler.unary(method, request, "peer")
    assert cluster.stores[1].get(b"new") is None


@pytest.mark.slow
@pytest.mark.parametrize("outcome", [0, 99], ids=["missing", "unknown"])
@in_cluster
async def test_result_without_a_known_outcome_is_no_acknowledgment(cluster: ShardedCluster, outcome: Any) -> None:
    async def reply(request: pb.ReplicaWriteRequest) -> pb.OperationResults:
        return pb.OperationResults(results=[pb.OperationResults.Result(outcome=outcome)] * len(request.operations))

    await cluster.grow_and_fill(3)
    with (
        patch.dict(cluster[2].cluster_handler.handlers, Write=reply),
        patch.dict(cluster[3].cluster_handler.handlers, Write=reply),
        pytest.raises(RequestError, match="outcome"),
    ):
        await cluster[1].put(KEY, b"new")


@pytest.mark.slow
@in_cluster
async def test_stopped_node_rejects_every_call_of_a_peer(cluster: ShardedCluster) -> None:
    await cluster.grow_and_fill(3)
    await cluster[1].stop()
    for name, method in CLUSTER_SERVICE.methods.items():
        with pytest.raises(CallError, check=lambda error: error.code is grpc.StatusCode.UNAVAILABLE):
            await cluster[1].cluster_handler.unary(name, method.request_type(), "peer")
