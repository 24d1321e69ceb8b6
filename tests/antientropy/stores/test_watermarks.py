"""Tests for updating a replica's durable watermarks and for detecting stale replicas."""

from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from antientropy import MemoryRowStore, RepairConfig, Row, TokenRange
from antientropy.core import tombstones
from antientropy.core.rows import RowBatch
from antientropy.core.tokens import overlapping_partitions
from antientropy.core.tombstones import encode_versions, uniform_versions
from antientropy.errors import PeerMessageError, StaleReplicaError, StoreCorruptError
from antientropy.stores.watermarks import (
    WatermarkStore,
    check_not_in_future,
    compute_repair_version,
)

FULL = TokenRange.full()
ROW = Row(b"key", 1, b"value")
TOMBSTONE = Row(ROW.key, 1, b"", deleted=True)
PARTITION_TOKENS = 1 << 56
ROW_PARTITION = ROW.token // PARTITION_TOKENS


def partition_range(first: int, last: int) -> TokenRange:
    return TokenRange(first * PARTITION_TOKENS, (last + 1) * PARTITION_TOKENS - 1)


def read_partition(store: MemoryRowStore, partition: int = 0) -> tuple[int, int, int]:
    """Return the write fence, the repaired version and the purge watermark as a restarted node would read them."""
    stored = WatermarkStore(store).read()
    return int(stored.fence[partition]), int(stored.repaired[partition]), int(stored.purge_watermarks[partition])


def confirm(
    watermarks: WatermarkStore,
    repair: int,
    token_range: TokenRange = FULL,
    *,
    purged_below: int = 0,
    purge_version: int = 0,
) -> None:
    confirmation = tombstones.Confirmation(token_range, purge_version, uniform_versions(purged_below))
    watermarks.confirm(repair, [confirmation])


def make_peer(repaired: int, purged: int = 0) -> tombstones.Watermarks:
    return tombstones.Watermarks(*map(uniform_versions, (repaired, repaired, purged)))


def admit(watermarks: WatermarkStore, peer: tombstones.Watermarks, token_range: TokenRange = FULL) -> None:
    watermarks.admit(peer, overlapping_partitions(token_range), local="here", remote="there")


@pytest.fixture
def store() -> MemoryRowStore:
    return MemoryRowStore()


@pytest.fixture
def watermarks(store: MemoryRowStore) -> WatermarkStore:
    return WatermarkStore(store)


def test_corrupt_watermark_is_an_error(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    store.write_metadata("repaired", b"short")
    with pytest.raises(StoreCorruptError):
        watermarks.read()


def test_new_store_is_repaired_up_to_its_fence(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.initialize(100)
    assert read_partition(store) == (100, 100, 0)
    assert store.apply([ROW]) == 0


def test_store_with_rows_is_not_new(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    store.apply([ROW])
    watermarks.initialize(100)
    assert read_partition(store) == (0, 0, 0)


def test_restart_renews_only_the_empty_partitions_that_were_never_confirmed(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    watermarks.initialize(50)
    store.apply([ROW], from_repair=True)
    watermarks.join(1, [partition_range(0, 0)], 60)
    confirm(watermarks, 1)
    WatermarkStore(store).initialize(100)
    assert [read_partition(store, partition)[1] for partition in (0, 1, ROW_PARTITION)] == [60, 100, 50]


@pytest.mark.parametrize(("has_row", "repaired"), [(False, 100), (True, 60)])
def test_partition_that_was_given_up_starts_anew_once_it_is_empty(
    store: MemoryRowStore, watermarks: WatermarkStore, has_row: bool, repaired: int
) -> None:
    watermarks.initialize(50)
    store.apply([ROW] * has_row, from_repair=True)
    watermarks.join(1, [FULL], 60)
    confirm(watermarks, 1, purged_below=10)
    watermarks.renew(100, overlapping_partitions(partition_range(ROW_PARTITION, ROW_PARTITION)))
    confirm(watermarks, 1)
    assert (read_partition(store, ROW_PARTITION), read_partition(store, 0)) == ((100, repaired, 10), (60, 60, 10))
    assert watermarks.read().is_confirmed[ROW_PARTITION] == has_row


def test_creation_version_follows_the_configuration(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.initialize(compute_repair_version(RepairConfig(), 1000))
    assert (read_partition(store), compute_repair_version(RepairConfig(), 1000)) == ((0, 0, 0), 0)
    config = RepairConfig(version_at=int, propagation_delay_seconds=420)
    WatermarkStore(store).initialize(compute_repair_version(config, 1000))
    assert read_partition(store) == (574, 574, 0), "the step is a sixtieth of the delay"


def test_fence_covers_the_joined_ranges(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [partition_range(1, 2), partition_range(4, 4)], 100)
    assert [read_partition(store, partition)[0] for partition in range(5)] == [0, 100, 100, 0, 100]
    watermarks.join(2, [partition_range(2, 3)], 90)
    assert [read_partition(store, partition) for partition in range(4)] == [
        (0, 0, 0),
        (100, 0, 0),
        (100, 0, 0),
        (90, 0, 0),
    ]


def test_permitted_purge_is_capped_by_the_joined_version(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    store.apply([TOMBSTONE])
    watermarks.join(1, [partition_range(0, 0), partition_range(1, 1)], 100)
    confirm(watermarks, 1, partition_range(0, 0), purge_version=60)
    confirm(watermarks, 1, partition_range(1, 1), purge_version=900)
    assert [read_partition(store, partition)[2] for partition in range(3)] == [60, 100, 0]


def test_unchanged_watermarks_are_not_written(
    store: MemoryRowStore, watermarks: WatermarkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1)
    for method in ("write_metadata", "purge"):
        monkeypatch.setattr(store, method, lambda *_: pytest.fail("the store was written"))
    watermarks.join(2, [FULL], 100)
    confirm(watermarks, 2)


def test_confirmed_session_advances_the_repaired_version_of_its_range(watermarks: WatermarkStore) -> None:
    watermarks.join(1, [partition_range(1, 2)], 100)
    assert not watermarks.read().repaired.any()
    confirm(watermarks, 1, partition_range(1, 2))
    assert watermarks.read().repaired[:4].tolist() == [0, 100, 100, 0]


def test_unknown_or_pre_restart_repair_is_not_confirmed(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 2)
    confirm(WatermarkStore(store), 1)
    assert read_partition(store) == (100, 0, 0)


def test_fence_in_the_future_is_withdrawn_with_its_sessions(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(3, [FULL], 100)
    confirm(watermarks, 3)
    watermarks.join(1, [FULL], 900)
    assert watermarks.lower_future_fences(900, 800) is False
    assert watermarks.lower_future_fences(899, 800) is True
    assert read_partition(store) == (100, 100, 0)
    watermarks.join(2, [FULL], 300)
    confirm(watermarks, 1)
    assert read_partition(store) == (300, 100, 0)


def test_purge_watermarks_are_adopted_only_in_the_sessions_partitions_and_without_purging(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    watermarks.initialize(100)
    store.apply([Row(ROW.key, 1, b"", True)], from_repair=True)
    watermarks.join(1, [partition_range(ROW_PARTITION, ROW_PARTITION)], 150)
    confirm(watermarks, 1, partition_range(ROW_PARTITION, ROW_PARTITION), purged_below=50)
    assert (read_partition(store, ROW_PARTITION), read_partition(store, ROW_PARTITION + 1)) == (
        (150, 150, 50),
        (100, 100, 0),
    )
    assert store.tombstone_count == 1


def test_partition_that_ranges_cut_is_neither_confirmed_nor_purged(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    store.apply([TOMBSTONE])
    halves = [TokenRange(0, ROW.token), TokenRange(ROW.token + 1, FULL.last)]
    watermarks.join(1, halves, 100)
    for token_range in (*halves, FULL):
        confirm(watermarks, 1, token_range, purge_version=50)
    expected = [(100, 100, 50), (100, 0, 0), (100, 100, 50)]
    assert [read_partition(store, ROW_PARTITION + offset) for offset in (-1, 0, 1)] == expected


@pytest.mark.parametrize(
    ("peer", "stale", "purged", "marked"),
    [(make_peer(200, 101), "here", "there", {1, 2}), (make_peer(49), "there", "here", set())],
)
def test_failed_check_names_both_replicas_marks_only_the_older_one_and_changes_nothing(
    store: MemoryRowStore,
    watermarks: WatermarkStore,
    peer: tombstones.Watermarks,
    stale: str,
    purged: str,
    marked: set[int],
) -> None:
    watermarks.initialize(100)
    admit(watermarks, make_peer(100, 50))
    with pytest.raises(StaleReplicaError) as caught:
        admit(watermarks, peer, partition_range(1, 2))
    assert (caught.value.stale_endpoint, caught.value.purged_endpoint) == (stale, purged)
    assert (watermarks.take_stale_partitions(), watermarks.take_stale_partitions()) == (marked, set())
    assert read_partition(store, 1) == (100, 100, 50)


@pytest.mark.parametrize(("is_confirmed", "repaired"), [(False, 60), (True, 100)])
def test_admission_saves_the_higher_purge_and_for_a_new_replica_the_lower_repair(
    store: MemoryRowStore, watermarks: WatermarkStore, is_confirmed: bool, repaired: int
) -> None:
    watermarks.initialize(100)
    if is_confirmed:
        watermarks.join(1, [FULL], 100)
        confirm(watermarks, 1)
    admit(WatermarkStore(store), make_peer(60, 60), partition_range(1, 1))
    assert (read_partition(store, 0), read_partition(store, 1)) == ((100, 100, 0), (100, repaired, 60))


def test_stored_names_are_stable() -> None:
    assert tombstones.WATERMARK_KEYS == ("fence", "repaired", "purged")


@pytest.mark.parametrize("versions", [np.zeros(255, np.uint64), np.zeros(256, np.int64)])
def test_versions_of_the_wrong_shape_or_type_are_not_encoded(versions: Any) -> None:
    with pytest.raises(ValueError, match="256"):
        encode_versions(versions)


@pytest.mark.parametrize("is_tombstone", [False, True])
@pytest.mark.parametrize("version", [9, 10])
def test_row_expires_only_if_it_is_a_tombstone_below_its_partitions_watermark(is_tombstone: bool, version: int) -> None:
    purged = [10 * (partition == ROW_PARTITION) for partition in range(256)]
    rows = RowBatch.from_rows([Row(ROW.key, version, b"", is_tombstone)]).headers
    assert tombstones.find_expired(rows, np.array(purged, np.uint64))[0] == (is_tombstone and version < 10)


@pytest.mark.parametrize(("purged_below", "expected"), [(50, (100, 100, 50)), (51, (100, 50, 0))])
def test_confirmation_is_ignored_by_a_replica_that_has_become_stale(
    store: MemoryRowStore, watermarks: WatermarkStore, purged_below: int, expected: tuple[int, int, int]
) -> None:
    watermarks.initialize(100)
    watermarks.join(1, [FULL], 100)
    admit(watermarks, make_peer(50))
    confirm(watermarks, 1, purged_below=purged_below)
    assert read_partition(store) == expected


def test_older_repair_lowers_only_a_watermark_that_was_never_confirmed(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    watermarks.initialize(300)
    for repair, as_of in enumerate((200, 50)):
        watermarks.join(repair, [FULL], as_of)
        confirm(watermarks, repair)
        assert read_partition(store) == (300, 200, 0)


def test_row_at_the_watermark_is_not_below_it() -> None:
    versions = np.array([9, 10, 11], np.uint64)
    assert tombstones.find_rows_below(versions, versions, uniform_versions(10)).tolist() == [True, False, False]


def test_renewal_closes_the_snapshot_that_it_reads(
    store: MemoryRowStore, watermarks: WatermarkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.apply([ROW])
    reader = Mock(wraps=store.read())
    monkeypatch.setattr(store, "read", lambda: reader)
    watermarks.renew(100, overlapping_partitions(FULL))
    reader.close.assert_called_once()


def test_enrolled_partitions_inherit_the_highest_watermarks_of_their_sponsors(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    def make(fence: int, repaired: int, purged: int) -> tombstones.Watermarks:
        return tombstones.Watermarks(*map(tombstones.uniform_versions, (fence, repaired, purged)))

    watermarks.initialize(80)
    watermarks.join(1, [FULL], 80)
    confirm(watermarks, 1, purged_below=5)
    enrolled = overlapping_partitions(partition_range(ROW_PARTITION, ROW_PARTITION))
    watermarks.inherit([make(90, 20, 10), make(70, 30, 0)], enrolled)
    assert (read_partition(store, ROW_PARTITION), read_partition(store, ROW_PARTITION + 1)) == (
        (90, 90, 10),
        (80, 80, 5),
    )
    watermarks.inherit([make(0, 0, 0)], enrolled)
    assert read_partition(store, ROW_PARTITION) == (90, 90, 10), "a purge is never forgotten"


def test_enrollment_discards_what_is_known_about_an_earlier_tenure(watermarks: WatermarkStore) -> None:
    watermarks.join(1, [FULL], 80)
    confirm(watermarks, 1)
    with pytest.raises(StaleReplicaError):
        admit(watermarks, make_peer(90, 90))
    watermarks.inherit([make_peer(90, 90)], overlapping_partitions(FULL))
    confirm(watermarks, 1)
    admit(watermarks, make_peer(90, 90))
    assert not watermarks.read().is_confirmed.any()
    assert not watermarks.take_stale_partitions()


def test_session_rejects_a_stale_local_replica(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1)
    with pytest.raises(StaleReplicaError, match="node1"):
        watermarks.admit_session(
            {"node2": make_peer(300, 200)}, overlapping_partitions(partition_range(0, 1)), local="node1", preview=False
        )
    assert (watermarks.take_stale_partitions(), read_partition(store)) == ({0, 1}, (100, 100, 0))


@pytest.mark.parametrize(("preview", "expected"), [(False, (100, 60, 60)), (True, (100, 100, 0))])
def test_session_saves_the_watermarks_of_its_peers_unless_it_is_a_preview(
    store: MemoryRowStore, watermarks: WatermarkStore, preview: bool, expected: tuple[int, int, int]
) -> None:
    watermarks.initialize(100)
    partitions = overlapping_partitions(partition_range(1, 1))
    watermarks.admit_session({"node2": make_peer(60, 60)}, partitions, local="node1", preview=preview)
    assert (read_partition(store, 0), read_partition(store, 1)) == ((100, 100, 0), expected)


def test_pardon_ends_the_staleness_of_only_its_partitions(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1)
    peer = make_peer(300, 200)
    with pytest.raises(StaleReplicaError):
        admit(watermarks, peer, partition_range(0, 1))
    watermarks.pardon(peer.purge_watermarks, overlapping_partitions(partition_range(1, 1)))
    assert (read_partition(store, 0), read_partition(store, 1)) == ((100, 100, 0), (200, 200, 200))
    admit(watermarks, peer, partition_range(1, 1))
    assert watermarks.take_stale_partitions() == {0}


def test_future_fence_of_a_single_partition_is_lowered(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [partition_range(0, 0)], 900)
    assert watermarks.lower_future_fences(200, 100)
    assert read_partition(store) == (0, 0, 0)


@pytest.mark.parametrize(("version_at", "version_max"), [(int, 100), (None, 0)])
def test_watermark_of_a_peer_must_not_be_ahead_of_the_clock(version_at: Any, version_max: int) -> None:
    config = RepairConfig(version_at=version_at)
    check_not_in_future(version_max, config, 100.0)
    with pytest.raises(PeerMessageError):
        check_not_in_future(version_max + 1, config, 100.0)
