"""Tests the checks and the recorded figures of the comparison with Cassandra, without starting any node."""

import json
import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from benchmarks.kvstore import beside_cassandra
from benchmarks.support import common
from benchmarks.support.bare_repair import time_bare_repair
from benchmarks.support.common import Json, collect_environment
from benchmarks.support.repair_trials import Rows, TrialError, Trials, take_turn

pytestmark = pytest.mark.slow


@dataclass
class FakeCluster:
    """A cluster whose fields other than the rows plant one defect each."""

    has_hints: bool = False
    holds_rows: bool = True
    fixes_rows: bool = True
    extra_streamed_count: int = 0
    pids: list[int] = field(default_factory=list)
    last_node: dict[bytes, bytes] = field(default_factory=dict)
    missed_rows: Rows = field(default_factory=dict)

    def write(self, rows: Rows) -> None:
        self.last_node.update(rows)

    def miss_writes(self, rows: Rows) -> None:
        self.missed_rows = rows
        if self.has_hints:
            self.write(rows)

    def read_last_node(self, rows: Rows) -> Rows:
        return {key: self.last_node[key] for key in rows if self.holds_rows}

    def repair(self, *, is_full: bool) -> Json:
        if self.fixes_rows:
            self.write(self.missed_rows)
        return {"rows_streamed": len(self.missed_rows) + self.extra_streamed_count}

    def kill_second_node(self) -> None:
        raise NotImplementedError


def run_trial(cluster: FakeCluster, write_count: int) -> Json:
    trials = Trials(cluster, 10)
    trials.load()
    return trials.measure(write_count, 1)


def test_repair_that_fixes_the_missed_rows_is_accepted() -> None:
    assert run_trial(FakeCluster(), 3) == {"writes": 3, "runs": 1, "rows_missed": 3, "rows_streamed": 3}


@pytest.mark.parametrize(
    ("cluster", "write_count", "word"),
    [
        (FakeCluster(has_hints=True), 3, "before"),
        (FakeCluster(holds_rows=False), 3, "none"),
        (FakeCluster(fixes_rows=False), 3, "stale"),
        (FakeCluster(extra_streamed_count=-1), 3, "only"),
        (FakeCluster(extra_streamed_count=1), 0, "equal"),
    ],
)
def test_repair_that_did_other_work_is_rejected(cluster: FakeCluster, write_count: int, word: str) -> None:
    with pytest.raises(TrialError, match=word):
        run_trial(cluster, write_count)


def test_two_series_take_turns_until_one_ends() -> None:
    order: list[str] = []

    def run(name: str, baton: socket.socket, count: int) -> None:
        with baton:
            for _ in range(count):
                with take_turn(baton):
                    order.append(name)

    first, second = socket.socketpair()
    second.send(b".")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run, "b", second, 2)
        run("a", first, 4)
    assert "".join(order) == "ababaa"


def test_floor_copies_the_missed_rows() -> None:
    assert time_bare_repair(100, 10, 2) > 0  # It fails unless each row arrives and is newer.


def build_system(size_bytes: int) -> Json:
    cases = [{"writes": 200, "bytes": size_bytes, "cpu_seconds": 1.0, "seconds": 1.0, "rows_streamed": 200}]
    idle = {"idle_bytes_per_second": 1.0, "idle_cpu_seconds_per_second": 1.0}
    return {"default": cases, "full": cases, "down_seconds": 1.0} | idle


@pytest.fixture
def without_java(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = collect_environment() | {"cpu": "Other CPU"}
    stored = {"rows": 200_000, "cassandra": build_system(777), "kvstore": build_system(555), "environment": machine}
    (tmp_path / "results.json").write_text(json.dumps({"beside_cassandra": stored}))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(common, "_skipped_peers", set())
    monkeypatch.setattr(beside_cassandra, "RESULTS", tmp_path / "results.json")
    monkeypatch.setattr(beside_cassandra, "call_isolated", lambda *_: build_system(111))
    monkeypatch.setattr(beside_cassandra, "time_bare_repair", lambda *_: 0.5)
    monkeypatch.setattr(sys, "argv", ["beside_cassandra", "--json"])


@pytest.mark.usefixtures("without_java")
def test_recorded_figures_are_marked_and_cannot_be_stored_again(capsys: pytest.CaptureFixture[str]) -> None:
    beside_cassandra.main()
    result = json.loads(capsys.readouterr().out)
    text = result["markdown"]
    assert ["recorded" in row for row in re.findall(r"(?m)^\|.*Cassandra.*", text)] == [True] * 3
    assert len(re.findall(r"Cassandra.* 777 B", text)) == len(re.findall(r"kvstore.* 111 B", text)) == 2
    assert "Other CPU" in text
    assert result["skipped"]


@pytest.mark.usefixtures("without_java")
def test_figures_recorded_for_another_size_are_not_shown(capsys: pytest.CaptureFixture[str]) -> None:
    sys.argv.append("--rows=50000")
    beside_cassandra.main()
    assert "777 B" not in json.loads(capsys.readouterr().out)["markdown"]
