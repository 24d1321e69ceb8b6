"""What a node remembers of its repairs over a restart, and what all nodes know together."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from repair_cluster import FULL, cluster, repaired, rows_named

from antientropy import (
    FixedMembership,
    MemoryRowStore,
    RepairConfig,
    RepairOptions,
    RepairState,
    ReplicatedRange,
    TokenRange,
)
from antientropy.core.tokens import BUCKETS, TOKEN_MAX
from antientropy.history import FILE_NAME, RepairedRange, RepairHistory, fetch_peer_histories, summarize_ranges
from antientropy.limits import REPAIRED_RANGES_MAX
from antientropy.rpc.codec import hash_replicas
from antientropy.v1 import repair_pb2 as pb

HALF = TOKEN_MAX // 2
LOW, HIGH = TokenRange(0, HALF), TokenRange(HALF + 1, TOKEN_MAX)


def entry(
    token_range: TokenRange, at: float, differences: int = 0, replicas: tuple[str, ...] = ("a", "b")
) -> RepairedRange:
    return RepairedRange(
        token_range=token_range,
        replicas=replicas,
        session=7,
        acknowledged_version=9,
        repaired_at=at,
        differences=differences,
    )


async def test_a_restart_forgets_nothing(tmp_path: Path) -> None:
    stores = [MemoryRowStore(), MemoryRowStore()]
    stores[1].apply(rows_named(10))
    async with cluster(*stores, config=lambda number: RepairConfig(data_dir=tmp_path / str(number))) as made:
        await repaired(made[0])
        before = await made[0].service.history(), await made[0].service.summarize("kv")
        restarted = await made.restart(0)
        assert (await restarted.service.history(), await restarted.service.summarize("kv")) == before
        assert before[0][0].state is RepairState.COMPLETED
        assert before[1][0].differences_last == 10


def test_later_repairs_take_the_place_of_earlier_ones(tmp_path: Path) -> None:
    record = RepairHistory(tmp_path)
    record.load()
    record.add_range("kv", entry(FULL, 1.0))
    record.add_range("kv", entry(TokenRange(10, 19), 2.0))
    record.add_range("other", entry(FULL, 3.0))
    expected = [entry(TokenRange(0, 9), 1.0), entry(TokenRange(10, 19), 2.0), entry(TokenRange(20, TOKEN_MAX), 1.0)]
    assert record.ranges("kv") == expected
    again = RepairHistory(tmp_path)
    again.load()
    assert again.ranges("kv") == expected
    assert again.ranges("unknown") == []


def test_the_file_stays_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("antientropy.history.HISTORY_LINES_MAX", 20)
    record = RepairHistory(tmp_path)
    record.load()
    for at in range(100):
        record.add_range("kv", entry(FULL, at))
    assert len((tmp_path / FILE_NAME).read_text().splitlines()) <= 20
    again = RepairHistory(tmp_path)
    again.load()
    assert again.ranges("kv") == [entry(FULL, 99)]


def test_damaged_lines_are_left_out_and_told(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    record = RepairHistory(tmp_path)
    record.load()
    record.add_range("kv", entry(LOW, 1.0))
    path = tmp_path / FILE_NAME
    with path.open("ab") as file:
        file.write(b'{"repaired": 7}\n\xff\xfe\n[]\n' + path.read_bytes()[:40])
    again = RepairHistory(tmp_path)
    again.load()
    assert again.ranges("kv") == [entry(LOW, 1.0)]
    assert "4 corrupt lines" in caplog.text
    assert all(json.loads(line) for line in path.read_text().splitlines())


async def test_a_record_that_cannot_be_written_keeps_no_repair_from_running(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("in the way")
    stores = [MemoryRowStore(), MemoryRowStore()]
    stores[1].apply(rows_named(10))
    async with cluster(*stores, config=RepairConfig(data_dir=tmp_path / "file")) as made:
        assert (await repaired(made[0]))[-1].state is RepairState.COMPLETED
        assert len(await made[0].service.history()) == 1
        assert made.equal()
    assert "not saved" in caplog.text


# --- all nodes together ---


async def test_a_node_tells_of_repairs_that_others_coordinated() -> None:
    stores = [MemoryRowStore() for _ in range(3)]
    stores[0].apply(rows_named(20))
    async with cluster(*stores) as made:
        everybody = tuple(sorted(made.ring.endpoints))
        made.ring.parts = [ReplicatedRange(part, everybody, everybody[n]) for n, part in enumerate((LOW, HIGH))]
        for number in (0, 1):
            await repaired(made[number], RepairOptions(primary_only=True))
        alone = [[one.repaired_at is not None for one in await made[n].service.summarize("kv")] for n in range(3)]
        assert alone == [[True, False], [False, True], [False, False]]
        told = [await made[n].service.summarize("kv", ask_peers=True) for n in range(3)]
        assert told[0] == told[1] == told[2]
        assert all(one.repaired_at is not None for one in told[0])
        assert sum(one.differences_last for one in told[0]) == 20
        made.ring.dead.add(everybody[1])
        known = [one.repaired_at is not None for one in await made[2].service.summarize("kv", ask_peers=True)]
        assert known == [True, False]
        assert {one.not_asked for one in await made[2].service.summarize("kv", ask_peers=True)} == {(everybody[1],)}
        made.ring.parts = [ReplicatedRange(FULL, everybody[::2], everybody[0])]
        [summary] = await made[2].service.summarize("kv", ask_peers=True)
        assert summary.repaired_at is None, "repaired with other replicas"


class OnePeer:
    """A transport whose every peer says the same."""

    def __init__(self, answer: pb.RecallResponse) -> None:
        self.answer = answer

    def connect(self, _endpoint: str) -> OnePeer:
        return self

    async def unary(self, *_request: object) -> pb.RecallResponse:
        return self.answer


@pytest.mark.parametrize(
    "ranges",
    [
        [pb.RepairedRange(repaired_at=math.nan)],
        [pb.RepairedRange(repaired_at=-1.0)],
        [pb.RepairedRange(first_token=9, tokens_after=TOKEN_MAX)],
        [pb.RepairedRange()] * (REPAIRED_RANGES_MAX + 1),
    ],
)
async def test_nonsense_of_a_peer_is_left_out(ranges: list[pb.RepairedRange]) -> None:
    members = FixedMembership("a:1", ["b:1"])
    sound = pb.RepairedRange(repaired_at=5.0, replicas_hash=hash_replicas(["a:1", "b:1"]))
    for told in ranges:
        told.replicas_hash = sound.replicas_hash
    for answer, times in (([sound], [5.0]), ([sound, *ranges], [])):
        transport: Any = OnePeer(pb.RecallResponse(ranges=answer))
        parts, silent = await fetch_peer_histories(transport, members, "kv")
        assert [part.repaired_at for part in parts] == times
        assert silent == (frozenset() if times else {"b:1"})


def test_of_overlapping_repairs_the_latest_count() -> None:
    held = [ReplicatedRange(part, ("a", "b"), "a") for part in (LOW, HIGH)]
    parts = [entry(FULL, 10.0, 7), entry(LOW, 20.0, 1), entry(TokenRange(0, 9), 5.0), entry(HIGH, 30.0, 2, ("a",))]
    floors = np.zeros(BUCKETS, np.uint64)
    found = summarize_ranges("kv", held, parts, floors)
    assert [(one.repaired_at, one.differences_last) for one in found] == [(20.0, 1), (10.0, 7)]
    found = summarize_ranges("kv", held, parts[1:], floors)
    assert [(one.repaired_at, one.differences_last) for one in found] == [(20.0, 1), (None, 0)]
    parts = [entry(TokenRange(0, HALF - 1), 30.0), entry(TokenRange(HALF, HALF), 20.0)]
    assert summarize_ranges("kv", held, parts, floors)[0].repaired_at == 20.0, "as old as its oldest part"


def test_file_format_does_not_change_with_python_names(tmp_path: Path) -> None:
    content = (
        '{"session":{"session_id":"abc","keyspace":"kv","state":"completed","coordinator":"a","replicas":["a","b"],'
        '"token_ranges":[{"first":0,"last":9}],"started_at":1.0,"updated_at":2.0,"ended_at":2.0,"progress":1.0,'
        '"statistics":{"rows_differing":1,"rows_moved":1,"rows_optimal":1,"rows_conflicting":0,"find_bytes":9,'
        '"move_bytes":9,"round_trips":3,"requests":3,"pairs_compared":1,"pairs_equal":0,"strategies":{},'
        '"elapsed_seconds":1.0},"detail":"","mode":"repair","restricted":false}}\n'
        '{"keyspace":"kv","repaired":{"token_range":{"first":0,"last":9},"replicas":["a","b"],"session":7,'
        '"acknowledged_version":9,"repaired_at":1.0,"differences":1}}\n'
    )
    (tmp_path / FILE_NAME).write_text(content)
    history = RepairHistory(tmp_path)
    history.load()
    assert [repair.repair_id for repair in history.repairs] == ["abc"]
    assert sorted((tmp_path / FILE_NAME).read_text().splitlines()) == sorted(content.splitlines())
