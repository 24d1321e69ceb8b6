"""Tombstones go when every replica has acknowledged a repair that began after them, and deleted rows stay deleted."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from repair_cluster import Cluster, Store, cluster, repaired, rows_named, until, written_all_the_time

from antientropy import (
    ConfigError,
    MemoryRowStore,
    RepairConfig,
    RepairMode,
    RepairOptions,
    RepairState,
    Row,
    TokenRange,
)
from antientropy.core import tombstones as deletes
from antientropy.core.tokens import TOKEN_MAX
from antientropy.core.tombstones import PurgeMode
from antientropy.replica.watermarks import WatermarkStore
from antientropy.stores.memory import MemoryReader


def version_at(seconds: float) -> int:
    return int(seconds * 1_000)


def version_time(version: int) -> float:
    return version / 1_000


def config(purge: PurgeMode = PurgeMode.REPAIR, **changes: float) -> RepairConfig:
    return RepairConfig(
        version_at=version_at,
        version_time=version_time,
        propagation_delay_seconds=600,
        purge_interval_seconds=0.02,
        purge=purge,
        **changes,  # type: ignore[arg-type] # numbers of any kind
    )


def deleted_everywhere(made: Cluster, count: int = 50) -> int:
    """Rows and then their tombstones on all replicas, an hour ago. Returns the version of the tombstones."""
    version = version_at(made.clock() - 3_600)
    for node in made.nodes:
        # An hour is the past, which is closed to all but repair.
        node.store.apply(rows_named(200, version=version - 1), from_repair=True)
        tombs = [Row(b"key%d" % number, version, b"", deleted=True) for number in range(count)]
        node.store.apply(tombs, from_repair=True)
    return version


def tombstones(made: Cluster) -> list[int]:
    return [node.store.tombstone_count for node in made.nodes]


async def settled(made: Cluster) -> None:
    """Until no node has anything left to purge."""
    for node in made.nodes:
        while await node.service._maintenance.purge("kv"):
            pass


@pytest.mark.parametrize("replicas", [2, 3])
async def test_tombstones_go_after_all_have_acknowledged(replicas: int) -> None:
    stores: list[Store] = [MemoryRowStore() for _ in range(replicas)]
    async with cluster(*stores, config=config()) as made:
        deleted_everywhere(made)
        others = replicas - 1
        for expected in ([50] * replicas, [0] + [50] * others, [0] * replicas):
            # The first repair vouches; in the second one the others acknowledge it, and the coordinator knows; with the
            # third they know.
            updates = await repaired(made[0])
            assert updates[-1].state is RepairState.COMPLETED
            assert updates[-1].statistics.round_trips == 1
            await settled(made)
            await until(lambda: tombstones(made) == expected)  # noqa: B023 - waited for at once
            made.clock.ahead += 120
        assert made.equal()
        # A repair still costs one round trip.
        assert (await repaired(made[1]))[-1].statistics.round_trips == 1


async def test_a_replica_that_is_down_keeps_all_tombstones_alive() -> None:
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore(), MemoryRowStore()]
    async with cluster(*stores, config=config()) as made:
        deleted_everywhere(made)
        made.ring.dead.add(made.ring.endpoints[2])
        for options in (RepairOptions(), RepairOptions(force=True), RepairOptions(peers=(made.ring.endpoints[1],))):
            for _ in range(4):
                await repaired(made[0], options)
                made.clock.ahead += 120
        await settled(made)
        assert tombstones(made) == [50, 50, 50]
        assert (await made[0].service.summarize("kv"))[0].repaired_at is None


async def test_an_equal_replica_is_not_enough_while_another_brings_something_new() -> None:
    """The replica that is equal at first records nothing in that session's name before all are settled."""
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore(), MemoryRowStore()]
    async with cluster(*stores, config=config()) as made:
        version = deleted_everywhere(made)
        stores[2].apply([Row(b"key100", version, b"", deleted=True)], from_repair=True)
        born = [node.service.peer_service.watermarks["kv"].read().repaired for node in made.nodes]
        updates = await repaired(made[0])
        assert updates[-1].statistics.rows_moved == 2
        marks = [node.service.peer_service.watermarks["kv"].read() for node in made.nodes]
        assert marks[0].repaired.min() > version
        assert (marks[1].repaired == born[1]).all()
        assert (marks[2].repaired == born[2]).all()
        made.clock.ahead += 120
        await repaired(made[0])
        marks = [node.service.peer_service.watermarks["kv"].read() for node in made.nodes]
        assert all(one.repaired.min() > version for one in marks)


async def test_a_replica_that_lacks_the_newest_row_may_lack_the_deletion_before_it_too() -> None:
    """Method: one replica has an old value, one its deletion, and one writes that row all the time."""
    stores: list[Store] = [MemoryRowStore() for _ in range(3)]
    async with cluster(*stores, config=config()) as made:
        ago = [version_at(made.clock() - hours * 3_600) for hours in (9, 8)]
        for store in stores:
            store.apply([Row(b"key", ago[0], b"old")], from_repair=True)
        stores[1].apply([Row(b"key", ago[1], b"", deleted=True)], from_repair=True)
        async with written_all_the_time(lambda: stores[2].apply([Row(b"key", version_at(made.clock()), b"new")])):
            for _ in range(2):
                assert (await repaired(made[1]))[-1].state is RepairState.COMPLETED
            await settled(made)
        made.ring.dead.add("n2:1")
        await repaired(made[1])
        row = stores[1].get(b"key")
        assert row is not None
        assert row.deleted


async def test_a_deletion_wins_over_a_value_of_its_version_beside_writes() -> None:
    stores: list[Store] = [MemoryRowStore() for _ in range(2)]
    async with cluster(*stores, config=config()) as made:
        then = version_at(made.clock() - 8 * 3_600)
        stores[0].apply([Row(b"key", then, b"", deleted=True)], from_repair=True)
        stores[1].apply([Row(b"key", then, b"value")], from_repair=True)
        async with written_all_the_time(lambda: stores[1].apply([Row(b"other", version_at(made.clock()), b"new")])):
            await repaired(made[0])
            await settled(made)
            await repaired(made[1])
        assert all((row := store.get(b"key")) is None or row.deleted for store in stores)


async def test_modes_that_are_no_repair_vouch_for_nothing() -> None:
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore()]
    async with cluster(*stores, config=config()) as made:
        deleted_everywhere(made)
        born = made[0].service.peer_service.watermarks["kv"].read().repaired
        for mode in (RepairMode.PREVIEW, RepairMode.PULL):
            await repaired(made[0], RepairOptions(mode=mode))
        assert (await made[0].service.summarize("kv"))[0].repaired_at is None
        assert (made[0].service.peer_service.watermarks["kv"].read().repaired == born).all()


async def test_purge_by_time() -> None:
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore()]
    async with cluster(*stores, config=config(PurgeMode.TIME, gc_grace_seconds=7_200)) as made:
        deleted_everywhere(made)
        await settled(made)
        assert tombstones(made) == [50, 50]
        made.clock.ahead += 7_200
        await until(lambda: tombstones(made) == [0, 0])
        # One more where a replica has not purged as far as the other yet.
        assert (await repaired(made[0]))[-1].statistics.round_trips <= 2
    with pytest.raises(ConfigError, match="version_at"):
        RepairConfig(purge=PurgeMode.TIME)
    with pytest.raises(ConfigError, match="gc_grace_seconds"):
        config(PurgeMode.TIME, gc_grace_seconds=600)


async def test_who_purged_by_a_clock_that_was_ahead_says_so(caplog: pytest.LogCaptureFixture) -> None:
    stores: list[Store] = [MemoryRowStore() for _ in range(2)]
    async with cluster(*stores, config=config(PurgeMode.TIME, gc_grace_seconds=86_400)) as made:
        deleted_everywhere(made)
        made.clock.ahead += 30 * 86_400
        await until(lambda: not any(tombstones(made)))
        made.clock.ahead -= 30 * 86_400
        await until(lambda: "2505600 s ahead" in caplog.text)


async def test_nothing_is_purged_without_permission() -> None:
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore()]
    async with cluster(*stores, config=config(PurgeMode.NEVER)) as made:
        deleted_everywhere(made)
        for _ in range(4):
            await repaired(made[0])
            made.clock.ahead += 120
        await settled(made)
        assert tombstones(made) == [50, 50]


async def test_purging_goes_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.maintenance.PURGE_ROWS_PER_SLICE_MAX", 20)
    stores: list[Store] = [MemoryRowStore(), MemoryRowStore()]
    slices: list[int] = []
    async with cluster(*stores, config=config()) as made:
        deleted_everywhere(made)
        purge = stores[0].purge

        def counted(floors, rows_max):  # type: ignore[no-untyped-def] # a spy
            slices.append(rows_max)
            return purge(floors, rows_max)

        monkeypatch.setattr(stores[0], "purge", counted)
        for _ in range(3):
            await repaired(made[0])
            made.clock.ahead += 120
        await until(lambda: tombstones(made) == [0, 0])
        assert len([one for one in slices if one == 20]) >= 3


class WrittenStore(MemoryRowStore):
    """An application writes to it before each look at its rows."""

    writes = 0

    def read(self, on_open: Callable[[], None] = lambda: None) -> MemoryReader:
        self.writes += 1
        self.apply([Row(b"written", 10**15 + self.writes, b"")])
        return super().read(on_open)


async def test_beside_writes_rows_replace_tombstones_that_wait_for_their_purge() -> None:
    """Of a deletion that all have forgotten but this store nothing is told, so it is no write that came meanwhile."""
    stores = (WrittenStore(), MemoryRowStore())
    keys = [b"key%d" % number for number in range(20)]
    stores[0].apply([Row(key, 5, b"", deleted=True) for key in keys])
    stores[1].apply([Row(key, 100, b"written anew") for key in keys])
    for store in stores:
        store.write_metadata(deletes.REPAIRED_WATERMARK_KEY, deletes.encode_versions(deletes.uniform_versions(10)))
        store.write_metadata(deletes.PURGE_WATERMARK_KEY, deletes.encode_versions(deletes.uniform_versions(10)))
    async with cluster(*stores, config=RepairConfig(purge_interval_seconds=1_000.0, in_flight_seconds=0.0)) as made:
        await repaired(made[0])
        assert [row and row.value for row in stores[0].get_many(keys)] == [b"written anew"] * len(keys)


async def test_a_forced_repair_brings_rows_also_to_peers_that_are_equal() -> None:
    """Their tombstones are gone by age, and no repair has been complete for as long: force is the way out of that."""
    stores = [MemoryRowStore() for _ in range(3)]
    for store in stores:
        store.apply([*rows_named(20), Row(b"gone", 0, b"", deleted=True)])
        store.write_metadata(deletes.PURGE_WATERMARK_KEY, deletes.encode_versions(deletes.uniform_versions(50)))
    stores[2].apply([Row(b"new", 100, b"")])
    async with cluster(*stores, config=RepairConfig(purge_interval_seconds=1_000.0)) as made:
        last = (await repaired(made[0], RepairOptions(force=True)))[-1]
        assert last.state is RepairState.COMPLETED, last.message
        assert made.equal()


def test_floors_of_others_are_adopted_only_for_the_range_that_was_repaired() -> None:
    """Two ranges share a bucket. Who holds the other one may not have been repaired, and must not be refused for it."""
    middle = 1 << 55
    lower, upper, rest = (
        TokenRange(0, middle - 1),
        TokenRange(middle, 2 * middle - 1),
        TokenRange(2 * middle, TOKEN_MAX),
    )
    for repaired_range, adopted in ((lower, 0), (TokenRange(0, 2 * middle - 1), 50)):
        store = MemoryRowStore()
        marks = WatermarkStore(store)
        for session, as_of in ((1, 60), (2, 70)):
            marks.raise_fence(session, TokenRange.full() if session == 1 else repaired_range, as_of)
            floors = None if session == 1 else deletes.uniform_versions(50)
            marks.confirm(session, [lower, upper, rest], floors)
        assert int(marks.read().purge_watermarks[0]) == adopted
