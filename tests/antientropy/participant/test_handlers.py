"""What a replica answers to a coordinator: sessions, leases, rows, what it records, and what it refuses."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from repair_peers import FULL, NOW, Node, World, gone, in_order, opening, raw, row, until

from antientropy.core import tombstones as deletes
from antientropy.core.diff.locator import Locator
from antientropy.core.merkle import EMPTY_ROOT
from antientropy.core.rows import Row
from antientropy.core.sync_plan import Difference
from antientropy.core.tokens import TokenRange
from antientropy.errors import PeerError, SessionLostError
from antientropy.limits import EPOCH_STEP_MAX
from antientropy.membership import ReplicatedRange
from antientropy.replica.indexed import Replica
from antientropy.rpc.client import PeerClient
from antientropy.rpc.codec import CompareResult, OpenSession, Rejection, RejectionKind
from antientropy.v1 import repair_pb2 as pb

HOUR = 3600.0
HALF = TokenRange(0, 2**63 - 1)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    yield world
    await world.close()


def version(seconds_ago: float) -> int:
    return int((NOW - seconds_ago) * 1000) << 16


async def located(client: PeerClient, here: Node, answer: Any) -> Difference:
    """The difference of the peer's rows to those of ``here``, by the locator."""
    snapshot = here.replica.snapshot(client._range)
    try:
        locator = Locator(snapshot, remote_count=answer.root_count)
        while (request := locator.next_request()) is not None:
            locator.feed(await client.locate(request))
        return locator.difference
    finally:
        snapshot.close()


async def fetched(client: PeerClient, tokens: Any) -> list[Row]:
    return [one async for rows in client.fetch(np.array(sorted(tokens), np.uint64)) for one in rows]


async def refused(comparing: Awaitable[CompareResult]) -> Rejection:
    refusal = (await comparing).rejection
    assert refusal is not None
    return refusal


# --- comparing, and what it costs ---


async def test_equal_replicas_with_all_that_can_be_told_stay_below_100_bytes(world: World) -> None:
    rows = [row(number, version(30 * HOUR)) for number in range(20_000)]
    here, there = world.node(rows), world.node(rows)
    first = world.client(there)
    assert (await first.compare(here.root(), repaired_version=version(9 * HOUR))).equal
    world.statistics.find_bytes = 0
    answer = await world.client(there).compare(
        here.root(),
        np.full(256, version(20 * HOUR), np.uint64),
        repaired_version=version(HOUR),
        confirmed_session=first.session,
        purge_version=version(10 * HOUR),
        replicas=(here.endpoint, there.endpoint),
    )
    assert answer.equal
    assert answer.repaired_version == version(9 * HOUR)
    assert world.statistics.find_bytes <= 100, world.statistics.find_bytes


async def test_comparing_without_a_session_opens_none(world: World) -> None:
    here, there = world.node([row(1)]), world.node([row(2)])
    client = world.client(there)
    answer = await client.compare(here.root(), open_session=OpenSession.NEVER)
    assert (answer.equal, answer.root_count) == (False, 1)
    assert there.service.session_count == 0
    assert (await client.compare(there.root(), open_session=OpenSession.NEVER)).equal
    await client.compare(here.root())
    assert there.service.session_count == 1
    await client.compare(here.root(), open_session=OpenSession.NEVER)
    assert (there.service.session_count, client.is_session_open) == (0, False)


async def test_an_equal_replica_can_be_given_rows_of_others_in_a_session_without_a_snapshot(world: World) -> None:
    here, there = world.node([row(1)]), world.node([row(1)])
    client = world.client(there)
    assert (await client.compare(here.root())).equal
    assert (await client.compare(here.root(), open_session=OpenSession.ALWAYS)).equal
    assert (there.service.session_count, there.service.snapshot_count) == (1, 0)
    assert (await client.push(lambda: iter([row(2)]))).rows_applied == 1
    with pytest.raises(SessionLostError):
        await fetched(client, [row(1).token])


async def test_a_session_sees_its_snapshot_until_it_compares_again(world: World) -> None:
    here, there = world.node(), world.node([row(1)])
    client = world.client(there)
    await client.compare(here.root())
    there.store.apply([row(1, 5), row(2)])
    assert await fetched(client, [row(1).token]) == [row(1)]
    answer = await client.compare(here.root())
    assert answer.root_count == 2
    assert await fetched(client, [row(1).token]) == [row(1, 5)]
    assert there.service.snapshot_count == 1


# --- leases and the life of sessions ---


async def test_a_coordinator_refuses_others_while_it_repairs_itself(world: World) -> None:
    there = world.node([row(1)])
    session = world.session()
    assert there.service.acquire_lease("kv", FULL, session) is None
    refusal = await refused(world.client(there).compare(EMPTY_ROOT))
    assert refusal.holder == there.endpoint
    assert there.service.renew_lease(session)
    there.service.release_lease(session)
    assert not there.service.renew_lease(session)
    assert not (await world.client(there).compare(EMPTY_ROOT)).rejection


async def test_a_silent_coordinator_loses_lease_and_snapshot(world: World) -> None:
    there = world.node([row(1)], lease_seconds=0.05, heartbeat_seconds=0.01)
    client = world.client(there)
    await client.compare(EMPTY_ROOT)
    assert there.service.snapshot_count == 1

    async def swept() -> None:
        while there.service.session_count:
            await there.service.close_expired_sessions()
            await asyncio.sleep(0.002)

    await asyncio.wait_for(swept(), 10)
    assert there.service.snapshot_count == 0
    for call in (client.heartbeat(), fetched(client, [row(1).token]), client.push(lambda: iter([row(2)]))):
        client.join_session()
        with pytest.raises(SessionLostError):
            await call
        assert not client.is_session_open
    assert there.rows() == [row(1)]
    await client.compare(EMPTY_ROOT)
    assert there.service.snapshot_count == 1


async def test_a_restarted_coordinator_takes_over_and_its_earlier_messages_do_nothing(world: World) -> None:
    there = world.node([row(1)])
    before, after = world.client(there), world.client(there)
    assert before.session < after.session
    await before.compare(EMPTY_ROOT)
    answer = await after.compare(EMPTY_ROOT)
    assert answer.rejection is None
    assert (there.service.session_count, there.service.snapshot_count) == (1, 1)
    with pytest.raises(SessionLostError):
        await before.push(lambda: iter([row(2)]))
    repeated = await raw(world, there, "Compare", opening(EMPTY_ROOT, before.session))
    assert not repeated.equal
    refused = await raw(world, there, "Compare", opening(EMPTY_ROOT, before.session, sequence=1))
    assert refused.rejection.kind == pb.Rejection.KIND_LEASED
    assert there.rows() == [row(1)]
    assert await fetched(after, [row(1).token]) == [row(1)]


async def test_no_more_snapshots_than_allowed(world: World) -> None:
    there = world.node([row(number) for number in range(100)], sessions_max=1)
    first = world.client(there, token_range=HALF)
    await first.compare(EMPTY_ROOT)
    other = world.client(there, token_range=TokenRange(HALF.last + 1, FULL.last), owner="127.0.0.1:9002")
    refusal = await refused(other.compare(EMPTY_ROOT))
    assert refusal.kind is RejectionKind.BUSY
    assert (await other.compare(there.root(other._range))).equal
    await first.close_session()
    await other.compare(EMPTY_ROOT)
    assert there.service.snapshot_count == 1


async def test_a_node_that_stops_closes_its_sessions_and_answers_no_more(world: World) -> None:
    there = world.node([row(1)])
    client = world.client(there)
    await client.compare(EMPTY_ROOT)
    await there.service.stop()
    await there.service.stop()
    assert there.service.snapshot_count == 0
    with pytest.raises(PeerError, match="cannot be reached"):
        await client.heartbeat()


# --- epochs, floors, what is recorded ---


async def test_whose_epoch_is_less_makes_its_hashes_anew(world: World) -> None:
    here, there = world.node([row(1), row(2)]), world.node([row(1), row(3)])
    here.replica.rebuild(3).result()
    client = world.client(there)
    answer = await client.compare(here.root(), epoch=3)
    assert (answer.equal, answer.epoch, client.is_session_open) == (False, 0, False)
    await until(lambda: there.replica.epoch == 3)
    await client.compare(here.root(), epoch=3)
    assert there.service.snapshot_count == 1
    behind = world.client(there, owner="127.0.0.1:9002", token_range=HALF)
    await client.close_session()
    assert (await behind.compare(EMPTY_ROOT, epoch=1)).epoch == 3
    assert there.replica.epoch == 3
    with pytest.raises(PeerError, match="epoch"):
        await client.compare(here.root(), epoch=4 + EPOCH_STEP_MAX)


async def test_hashes_that_are_ready_at_once_are_compared_with_the_next_request(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = world.node([row(1), row(2)]), world.node([row(1), row(3)])
    here.replica.rebuild(1).result()
    rebuild = there.replica.rebuild

    def at_once(epoch: int | None = None) -> Future[None]:
        made = rebuild(epoch)
        made.result()
        return made

    monkeypatch.setattr(there.replica, "rebuild", at_once)
    client = world.client(there)
    answer = await client.compare(here.root(), epoch=1)
    assert (answer.epoch, client.is_session_open, there.service.session_count) == (0, False, 0)
    answer = await client.compare(here.root(), epoch=1)
    assert (answer.epoch, client.is_session_open, there.service.session_count) == (1, True, 1)
    assert len(await located(client, here, answer)) == 2


async def test_an_index_that_is_being_built_is_not_waited_for(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    there = world.node([row(1)])
    there.replica = there.service._registry.replicas["kv"] = Replica(there.store)  # type: ignore[index] # a dict
    go_on = threading.Event()
    read = there.store.read

    def slow(*arguments: Any) -> Any:
        go_on.wait(30)
        return read(*arguments)

    monkeypatch.setattr(there.store, "read", slow)
    try:
        client = world.client(there)
        refusal = (await client.compare(EMPTY_ROOT)).rejection
        assert refusal is not None
        assert refusal.kind is RejectionKind.NOT_READY
        assert "building its index" in refusal.detail
        assert there.service.session_count == 0
    finally:
        go_on.set()
    await until(lambda: there.replica.is_ready)
    assert (await client.compare(EMPTY_ROOT)).rejection is None


async def test_tombstones_below_the_greatest_floor_of_both_are_left_out(world: World) -> None:
    common = [row(number) for number in range(100)]
    here = world.node(common)
    there = world.node([*common, *(gone(number, 5) for number in range(1_000, 1_020))])
    floors = np.full(256, 9, np.uint64)
    assert (await world.client(there).compare(here.root(floors=floors), floors)).equal
    there.store.write_metadata(deletes.REPAIRED_WATERMARK_KEY, deletes.encode_versions(floors))
    there.store.purge(floors, 0)
    answer = await world.client(there).compare(replace(here.root(), count=1))
    assert answer.purge_watermarks.tolist() == [9] * 256
    assert answer.root_count == 100


async def test_floors_are_no_less_than_what_was_purged_before_the_snapshot(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = world.node([row(1), gone(2, 5)])
    raised = np.full(256, 9, np.uint64)
    there.store.write_metadata(deletes.REPAIRED_WATERMARK_KEY, deletes.encode_versions(raised))
    opened = there.replica.snapshot

    def purged_first(*arguments: Any) -> Any:
        there.store.purge(raised, 10)
        return opened(*arguments)

    monkeypatch.setattr(there.replica, "snapshot", purged_first)
    answer = await world.client(there).compare(EMPTY_ROOT)
    assert answer.purge_watermarks.tolist() == raised.tolist()
    assert answer.root_count == 1
    assert there.service.snapshot_count == 1


@pytest.mark.parametrize("seconds_ago", [-60.0, -1e9])
async def test_a_fence_in_the_future_is_refused(world: World, seconds_ago: float) -> None:
    there = world.node([row(1)])
    with pytest.raises(PeerError, match="future"):
        await world.client(there).compare(EMPTY_ROOT, repaired_version=version(seconds_ago))
    with pytest.raises(PeerError, match="future"):
        await world.client(there).compare(EMPTY_ROOT, purge_version=version(seconds_ago))
    floors = np.full(256, version(seconds_ago), np.uint64)
    with pytest.raises(PeerError, match="future"):
        await world.client(there).compare(EMPTY_ROOT, floors, repaired_version=version(HOUR))
    assert not there.service.watermarks["kv"].read().fence.any()
    assert there.service.session_count == 0


async def test_where_versions_tell_no_time_nothing_is_recorded(world: World) -> None:
    there = world.node([row(1)], version_at=None)
    with pytest.raises(PeerError, match="version_at"):
        await world.client(there).compare(EMPTY_ROOT, repaired_version=5)


async def test_a_replica_that_was_away_for_too_long_is_refused_with_the_way_out(world: World) -> None:
    here, there = world.node([row(1)]), world.node([row(1), row(2)])
    floors = np.full(256, version(HOUR), np.uint64)
    refusal = await refused(world.client(there).compare(here.root(), floors))
    assert refusal.kind is RejectionKind.STALE_REPLICA
    assert "--force" in refusal.detail
    assert there.service.session_count == 0
    client = world.client(there)
    await client.compare(here.root(), floors, forced=True)
    assert there.service.snapshot_count == 1
    await client.close_session()
    empty = world.node()
    await world.client(empty).compare(here.root(), floors)
    assert empty.service.snapshot_count == 1


async def test_damaged_marks_are_told(world: World) -> None:
    there = world.node([row(1)])
    there.store.write_metadata(deletes.REPAIRED_WATERMARK_KEY, b"\xff\xff")
    with pytest.raises(PeerError, match="watermark is corrupt"):
        await world.client(there).compare(EMPTY_ROOT)


# --- rows to a third replica ---


async def test_a_holder_gives_rows_to_a_third_replica_directly(world: World) -> None:
    here, holder, target = world.node(), world.node([row(number) for number in range(300)]), world.node()
    session = world.session()
    at_holder, at_target = world.client(holder, session=session), world.client(target, session=session)
    await at_holder.compare(here.root())
    await at_target.compare(here.root(), open_session=OpenSession.ALWAYS)
    tokens = np.array(sorted(row(number).token for number in range(300)), np.uint64)
    moved = await at_holder.send_rows(target.endpoint, tokens)
    row_bytes = sum(len(one.key) + len(one.value) for one in holder.rows())
    assert (moved.rows_sent, moved.rows_applied, moved.row_bytes) == (300, 300, row_bytes)
    assert world.statistics.move_bytes == row_bytes
    assert target.rows() == holder.rows()
    assert (await at_target.compare(holder.root())).equal


async def test_a_target_that_fails_is_named(world: World) -> None:
    holder, target = world.node([row(1)]), world.node()
    client = world.client(holder)
    await client.compare(EMPTY_ROOT)
    with pytest.raises(PeerError, match="lost the session") as caught:
        await client.send_rows(target.endpoint, np.array([row(1).token], np.uint64))
    assert caught.value.endpoint == target.endpoint
    world.network.kill(target.endpoint)
    holder.ring.dead.add(target.endpoint)
    with pytest.raises(PeerError, match="cannot be reached") as caught:
        await client.send_rows(target.endpoint, np.array([row(1).token], np.uint64))
    assert caught.value.endpoint == target.endpoint
    assert await fetched(client, [row(1).token]) == [row(1)]


async def test_rows_are_sent_to_other_replicas_of_the_range_only(world: World) -> None:
    holder, target = world.node([row(1)]), world.node()
    client = world.client(holder)
    await client.compare(EMPTY_ROOT)
    for stranger in ("127.0.0.1:1", holder.endpoint, "", "x" * 300):
        with pytest.raises(PeerError, match="INVALID_ARGUMENT"):
            await client.send_rows(stranger, np.array([row(1).token], np.uint64))
    holder.ring.ring = [
        ReplicatedRange(HALF, (holder.endpoint, target.endpoint), holder.endpoint),
        ReplicatedRange(TokenRange(HALF.last + 1, FULL.last), (holder.endpoint,), holder.endpoint),
    ]
    with pytest.raises(PeerError, match="invalid target"):
        await client.send_rows(target.endpoint, np.array([row(1).token], np.uint64))


async def test_a_range_that_this_node_no_longer_holds_is_refused(world: World) -> None:
    there = world.node([row(1)])
    there.ring.ring = [ReplicatedRange(HALF, (there.endpoint,), there.endpoint)]
    refusal = await refused(world.client(there).compare(EMPTY_ROOT))
    assert refusal.kind is RejectionKind.NOT_A_REPLICA
    client = world.client(there, token_range=HALF)
    assert (await client.compare(EMPTY_ROOT)).rejection is None
    there.ring.ring = []
    refusal = await refused(client.compare(EMPTY_ROOT))
    assert refusal.kind is RejectionKind.NOT_A_REPLICA
    assert (there.service.session_count, client.is_session_open) == (0, False)


async def test_a_session_counts_only_for_replicas_that_both_sides_agree_on(world: World) -> None:
    here, there = world.node([row(1)]), world.node([row(1)])
    alone = (there.endpoint,)
    refusal = await refused(world.client(there).compare(here.root(), repaired_version=version(HOUR), replicas=alone))
    assert refusal.kind is RejectionKind.NOT_A_REPLICA
    assert not there.service.watermarks["kv"].read().fence.any()
    agreed = (there.endpoint, here.endpoint)
    answer = await world.client(there).compare(here.root(), repaired_version=version(HOUR), replicas=agreed)
    assert answer.equal


# --- faults of the store, the throttle ---


async def test_chunks_are_paid_for_before_they_are_sent_or_applied(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("antientropy.rpc.codec.CHUNK_ROWS_SENT_MAX", 40)
    rows = in_order([row(number) for number in range(100)])
    there = world.node(rows)
    client = world.client(there)
    await client.compare(EMPTY_ROOT)
    await fetched(client, [one.token for one in rows])
    assert len(there.spent) == 3
    await client.push(lambda: iter([replace(one, version=2) for one in rows]))
    assert len(there.spent) == 6
    assert all(size > 0 for size in there.spent)


async def test_the_owner_is_told_by_its_place_among_the_replicas(world: World) -> None:
    """15 bytes less; whoever is refused hears the name all the same."""
    here, there = world.node(), world.node([row(1)])
    agreed = (there.endpoint, here.endpoint)
    first = world.client(there, owner=here.endpoint)
    await first.compare(EMPTY_ROOT, repaired_version=version(HOUR), replicas=agreed)
    refusal = await refused(world.client(there, owner="127.0.0.1:9002").compare(here.root()))
    assert refusal.holder == here.endpoint
