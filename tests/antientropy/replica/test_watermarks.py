"""Tests for updating a replica's durable watermarks and for detecting stale replicas."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from antientropy import MemoryRowStore, RepairConfig, Row, TokenRange
from antientropy.core import tombstones
from antientropy.core.tombstones import encode_versions, uniform_versions
from antientropy.errors import StaleReplicaError, StoreCorruptError
from antientropy.replica.watermarks import (
    WatermarkStore,
    check_not_stale,
    compute_repair_version,
    initialize_watermarks,
)

FULL = TokenRange.full()
ROW = Row(b"key", 1, b"value")
BUCKET_TOKENS = 1 << 56
ROW_BUCKET = ROW.token // BUCKET_TOKENS


def bucket_range(first: int, last: int) -> TokenRange:
    return TokenRange(first * BUCKET_TOKENS, (last + 1) * BUCKET_TOKENS - 1)


def read_bucket(store: MemoryRowStore, bucket: int = 0) -> tuple[int, int, int]:
    """Return the write fence, the repaired version and the purge watermark as a restarted node would read them."""
    stored = WatermarkStore(store).read()
    return int(stored.fence[bucket]), int(stored.repaired[bucket]), int(stored.purge_watermarks[bucket])


def confirm(
    watermarks: WatermarkStore,
    repair: int,
    token_range: TokenRange = FULL,
    *,
    purged_below: int = 0,
    purge_version: int = 0,
    local_ranges: Sequence[TokenRange] = (FULL,),
) -> None:
    confirmation = tombstones.Confirmation(token_range, purge_version, uniform_versions(purged_below))
    watermarks.confirm(repair, [confirmation], local_ranges)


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


def test_new_store_is_fenced_but_not_repaired(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.initialize(100)
    assert read_bucket(store) == (100, 0, 0)
    assert store.apply([ROW]) == 0


def test_store_with_rows_is_not_new(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    store.apply([ROW])
    watermarks.initialize(100)
    assert read_bucket(store) == (0, 0, 0)


def test_store_with_a_fence_is_not_new(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [bucket_range(0, 0)], 50)
    watermarks.initialize(100)
    assert read_bucket(store) == (50, 0, 0)


def test_creation_version_follows_the_configuration(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    initialize_watermarks(watermarks, RepairConfig(), 1000)
    assert (read_bucket(store), compute_repair_version(RepairConfig(), 1000)) == ((0, 0, 0), 0)
    config = RepairConfig(version_at=int, propagation_delay_seconds=420)
    for now, expected in [(1000, 574), (2000, 574)]:  # The step is a sixtieth of the delay.
        initialize_watermarks(watermarks, config, now)
        assert read_bucket(store) == (expected, 0, 0)


def test_fence_covers_the_joined_ranges(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [bucket_range(1, 2), bucket_range(4, 4)], 100)
    assert [read_bucket(store, bucket)[0] for bucket in range(5)] == [0, 100, 100, 0, 100]
    watermarks.join(2, [bucket_range(2, 3)], 90)
    assert [read_bucket(store, bucket) for bucket in range(4)] == [(0, 0, 0), (100, 0, 0), (100, 0, 0), (90, 0, 0)]


def test_stale_check_raises_the_fence_to_the_peers_purge_watermarks(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    assert not watermarks.find_stale_buckets(bucket_range(1, 2), uniform_versions(50)).any()
    assert [read_bucket(store, bucket)[0] for bucket in range(4)] == [0, 50, 50, 0]


@pytest.mark.parametrize("token_range", [FULL, TokenRange(ROW.token, ROW.token)])
def test_old_rows_from_repair_do_not_make_a_checked_replica_stale_even_after_a_restart(
    store: MemoryRowStore, watermarks: WatermarkStore, token_range: TokenRange
) -> None:
    assert not watermarks.find_stale_buckets(token_range, uniform_versions(50)).any()
    store.apply([ROW], from_repair=True)
    for current in (watermarks, WatermarkStore(store)):
        assert not current.find_stale_buckets(token_range, uniform_versions(50)).any()
        assert current.find_stale_buckets(token_range, uniform_versions(51)).any(), "it has missed a later purge"


def test_stale_check_does_not_vouch_for_other_tokens_of_the_bucket(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    store.apply([ROW])
    assert not watermarks.find_stale_buckets(TokenRange(0, ROW.token - 1), uniform_versions(50)).any()
    assert watermarks.find_stale_buckets(FULL, uniform_versions(50)).any()


def test_purge_limit_is_capped_by_the_joined_version(watermarks: WatermarkStore) -> None:
    watermarks.join(1, [bucket_range(0, 0), bucket_range(1, 1)], 100)
    confirm(watermarks, 1, bucket_range(0, 0), purge_version=60)
    confirm(watermarks, 1, bucket_range(1, 1), purge_version=900)
    assert watermarks.get_purge_limits([FULL])[:3].tolist() == [60, 100, 0]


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
    watermarks.join(1, [bucket_range(1, 2)], 100)
    assert not watermarks.read().repaired.any()
    confirm(watermarks, 1, bucket_range(1, 2))
    assert watermarks.read().repaired[:4].tolist() == [0, 100, 100, 0]


def test_unknown_range_or_pre_restart_repair_is_not_confirmed(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 2, purged_below=50)
    confirm(WatermarkStore(store), 1, purged_below=50)
    confirm(watermarks, 1, bucket_range(0, 0), purged_below=50)
    assert read_bucket(store) == (100, 0, 0)


def test_fence_in_the_future_is_withdrawn_with_its_sessions(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(3, [FULL], 100)
    confirm(watermarks, 3)
    watermarks.join(1, [FULL], 900)
    assert watermarks.lower_future_fences(900) is False
    assert watermarks.lower_future_fences(899) is True
    assert read_bucket(store) == (100, 100, 0)
    watermarks.join(2, [FULL], 300)
    confirm(watermarks, 1)
    assert read_bucket(store) == (300, 100, 0)


def test_purge_watermarks_are_adopted_only_in_the_sessions_buckets_and_without_purging(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    watermarks.initialize(100)
    store.apply([Row(ROW.key, 1, b"", True)], from_repair=True)
    watermarks.join(1, [bucket_range(ROW_BUCKET, ROW_BUCKET)], 150)
    confirm(watermarks, 1, bucket_range(ROW_BUCKET, ROW_BUCKET), purged_below=50)
    assert (read_bucket(store, ROW_BUCKET), read_bucket(store, ROW_BUCKET + 1)) == ((150, 150, 50), (100, 0, 0))
    assert store.tombstone_count == 1


@pytest.mark.parametrize(("has_row", "expected"), [(False, 100), (True, 0)])
def test_bucket_with_rows_outside_the_owned_ranges_is_not_repaired(
    store: MemoryRowStore, watermarks: WatermarkStore, has_row: bool, expected: int
) -> None:
    store.apply([ROW] * has_row)
    owned = [TokenRange(ROW.token + 1, FULL.last), TokenRange(0, ROW.token - 1)]
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1, local_ranges=owned)
    assert [read_bucket(store, ROW_BUCKET + offset)[1] for offset in (-1, 0, 1)] == [100, expected, 100]


@pytest.mark.parametrize(
    ("purged_bucket", "purged_below", "session_range", "is_stale"),
    [
        (ROW_BUCKET, 101, FULL, True),
        (ROW_BUCKET, 100, FULL, False),
        (ROW_BUCKET ^ 128, 101, FULL, False),
        (ROW_BUCKET, 101, bucket_range(ROW_BUCKET ^ 1, ROW_BUCKET ^ 1), False),
    ],
    ids=["stale", "repaired since the purge", "empty bucket", "outside the session"],
)
def test_replica_is_stale_only_if_it_has_unrepaired_rows_below_a_purge(
    store: MemoryRowStore,
    watermarks: WatermarkStore,
    purged_bucket: int,
    purged_below: int,
    session_range: TokenRange,
    is_stale: bool,
) -> None:
    store.apply([ROW])
    store.write_metadata("repaired", encode_versions(uniform_versions(100)))
    purged = np.zeros(256, np.uint64)
    purged[purged_bucket] = purged_below
    config = RepairConfig(version_time=float)
    if is_stale:
        with pytest.raises(StaleReplicaError, match=r"127\.0\.0\.1:1.*00:01:40.*00:01:41"):
            check_not_stale(watermarks, session_range, purged, "127.0.0.1:1", config)
    else:
        check_not_stale(watermarks, session_range, purged, "127.0.0.1:1", config)


@pytest.mark.parametrize("row", [Row(ROW.key, 100, b"recent"), Row(ROW.key, 1, b"", deleted=True)])
def test_recent_row_or_old_tombstone_does_not_make_a_replica_stale(
    store: MemoryRowStore, watermarks: WatermarkStore, row: Row
) -> None:
    store.apply([row])
    assert not watermarks.find_stale_buckets(FULL, uniform_versions(100)).any()


def test_stored_names_are_stable() -> None:
    assert tombstones.WATERMARK_KEYS == ("fence", "repaired", "purged")


@pytest.mark.parametrize("versions", [np.zeros(255, np.uint64), np.zeros(256, np.int64)])
def test_versions_of_the_wrong_shape_or_type_are_not_encoded(versions: Any) -> None:
    with pytest.raises(ValueError, match="256"):
        encode_versions(versions)


@pytest.mark.parametrize("is_tombstone", [False, True])
@pytest.mark.parametrize("version", [9, 10])
def test_row_expires_only_if_it_is_a_tombstone_below_its_buckets_watermark(is_tombstone: bool, version: int) -> None:
    purged = [10 * (bucket == ROW_BUCKET) for bucket in range(256)]
    assert tombstones.is_row_expired(Row(ROW.key, version, b"", is_tombstone), purged) is (
        is_tombstone and version < 10
    )


@pytest.mark.parametrize(("purged_below", "adopted"), [(100, 100), (101, 0)])
def test_purge_watermark_is_adopted_only_up_to_the_repaired_version(
    store: MemoryRowStore, watermarks: WatermarkStore, purged_below: int, adopted: int
) -> None:
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1, purged_below=purged_below)
    assert read_bucket(store) == (100, 100, adopted)


def test_withdrawn_fence_stays_at_the_repaired_version() -> None:
    assert set(
        tombstones.Watermarks(uniform_versions(900), uniform_versions(200), uniform_versions(100))
        .without_future_fence(500)
        .fence.tolist()
    ) == {200}


@pytest.mark.parametrize(
    ("later_range", "later_version"), [(bucket_range(2, 2), 100), (bucket_range(1, 1), 100), (bucket_range(1, 2), 50)]
)
def test_later_session_supersedes_an_earlier_one_only_if_it_covers_it(
    later_range: TokenRange, later_version: int
) -> None:
    versions = tombstones.RangeVersions()
    versions.record(bucket_range(1, 2), 100)
    versions.record(later_range, later_version)
    assert versions.by_bucket([FULL])[:4].tolist() == [0, 100, 100, 0]


def test_renewed_session_is_the_last_to_be_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "JOINED_REPAIRS_MAX", 2)
    ledger, confirmations = tombstones.RepairLedger(), [tombstones.Confirmation(FULL, 0, uniform_versions(0))]
    for repair in (1, 2, 1, 3):
        ledger.join(repair, [FULL], 100)
    assert [bool(ledger.confirm(repair, confirmations)) for repair in (1, 2, 3)] == [True, False, True]


def test_rows_outside_the_sessions_range_do_not_make_a_replica_stale(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    store.apply([ROW])
    for token_range in (TokenRange(0, ROW.token - 1), TokenRange(ROW.token + 1, FULL.last)):
        check_not_stale(watermarks, token_range, uniform_versions(100), "127.0.0.1:1", RepairConfig())


def test_no_transition_lowers_a_watermark() -> None:
    before = tombstones.Watermarks(uniform_versions(300), uniform_versions(200), uniform_versions(100))
    lower = uniform_versions(50)
    for after in (
        before.with_fence(50, np.ones(256, np.bool_)),
        before.with_confirmed_repair(lower, lower),
        before.with_purge(lower),
    ):
        assert (after.fence.min(), after.repaired.min(), after.purge_watermarks.min()) == (300, 200, 100)


def test_row_at_the_watermark_is_not_below_it() -> None:
    versions = np.array([9, 10, 11], np.uint64)
    assert tombstones.find_rows_below(versions, versions, uniform_versions(10)).tolist() == [True, False, False]


def test_bucket_is_not_repaired_while_its_last_token_is_missing() -> None:
    assert tombstones.bucket_versions([(TokenRange(0, FULL.last - 1), 100)], [FULL])[-2:].tolist() == [100, 0]


def test_confirmation_closes_the_snapshot_that_it_reads(
    store: MemoryRowStore, watermarks: WatermarkStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Mock(wraps=store.read())
    monkeypatch.setattr(store, "read", lambda: reader)
    watermarks.join(1, [FULL], 100)
    confirm(watermarks, 1, local_ranges=[TokenRange(1, FULL.last)])
    reader.close.assert_called_once()


def test_enrolled_buckets_inherit_the_highest_watermarks_of_their_sponsors(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    def make(fence: int, repaired: int, purged: int) -> tombstones.Watermarks:
        return tombstones.Watermarks(*map(tombstones.uniform_versions, (fence, repaired, purged)))

    watermarks.join(1, [FULL], 80)
    confirm(watermarks, 1, purged_below=5)
    enrolled = tombstones.overlapping_buckets(bucket_range(ROW_BUCKET, ROW_BUCKET))
    watermarks.inherit([make(90, 20, 10), make(70, 30, 0)], enrolled)
    assert (read_bucket(store, ROW_BUCKET), read_bucket(store, ROW_BUCKET + 1)) == ((90, 30, 10), (80, 80, 5))
    watermarks.inherit([make(0, 0, 0)], enrolled)
    assert read_bucket(store, ROW_BUCKET) == (10, 10, 10), "a purge is never forgotten"


def test_enrollment_discards_what_was_verified_in_an_earlier_tenure(
    store: MemoryRowStore, watermarks: WatermarkStore
) -> None:
    purged = tombstones.uniform_versions(ROW.version + 1)
    row_range = bucket_range(ROW_BUCKET, ROW_BUCKET)
    assert not watermarks.find_stale_buckets(row_range, purged).any()
    watermarks.inherit([tombstones.Watermarks()], tombstones.overlapping_buckets(row_range))
    store.apply([ROW], from_repair=True)
    assert watermarks.find_stale_buckets(row_range, purged).any()
    assert (watermarks.take_stale_buckets(), watermarks.take_stale_buckets()) == ({ROW_BUCKET}, set())


def test_pending_purge_is_reported_before_it_has_run(store: MemoryRowStore, watermarks: WatermarkStore) -> None:
    watermarks.join(1, [FULL], 80)
    watermarks.confirm(1, [tombstones.Confirmation(FULL, 40, tombstones.zero_versions())], [FULL])
    assert set(watermarks.read_with_pending_purge([FULL]).purge_watermarks.tolist()) == {40}
    assert read_bucket(store) == (80, 80, 0)
