"""Tests of the figures with which an LMDB store reports its free space, and the least space that rows need."""

import random
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from antientropy import LmdbRowStore, Row, TokenRange
from antientropy.core.rows import RowBatch

MAP_BYTES = 64 * 2**20


@pytest.mark.parametrize("sizes", [(0,), (100,), (1_000,), (1_400,), (1_980, 1_985), (4_050,), (10, 1_400, 30_000)])
def test_rows_never_take_less_than_their_minimum(tmp_path: Path, sizes: tuple[int, ...]) -> None:
    rng = random.Random(1)
    batch = RowBatch.from_winners(Row(b"%d" % number, 1, bytes(rng.choice(sizes))) for number in range(1_000))
    with LmdbRowStore(tmp_path, map_bytes_max=MAP_BYTES, durable=False) as store:
        free_bytes = store.free_bytes
        store.apply_batch(batch)  # A page that is split is only half full.
        used_bytes = free_bytes - store.free_bytes
        assert 0.45 * used_bytes < store.count_bytes_min(batch) <= used_bytes
        assert store.count_bytes_min(RowBatch.from_rows([])) == 0


def test_free_space_includes_freed_pages_and_is_limited_by_the_disk(tmp_path: Path) -> None:
    with LmdbRowStore(tmp_path, map_bytes_max=MAP_BYTES, durable=False) as store:
        store.apply([Row(b"%d" % number, 1, bytes(100_000)) for number in range(20)])
        with patch("shutil.disk_usage", return_value=Mock(free=1_000)):
            assert 1_000 <= store.free_bytes < 500_000
            store.drop_range(TokenRange.full())
            assert 2_000_000 < store.free_bytes <= store.stored_bytes + 1_000
        with patch("shutil.disk_usage", return_value=Mock(free=2**40)):
            assert MAP_BYTES - 500_000 < store.free_bytes <= MAP_BYTES
