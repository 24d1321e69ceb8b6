"""Runs the code in docs/leadership.md."""

from __future__ import annotations

import asyncio
import queue
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from members import Members, cluster_of
from pages import assert_output_matches, find_code_blocks, find_example, parse_session

from gossiper import Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

PAGE = "leadership.md"


@pytest.fixture
def reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Return the page's module ``reports``, which other examples can import."""
    monkeypatch.chdir(tmp_path)
    module = ModuleType("reports")
    exec(find_example(PAGE, "CREATE TABLE"), vars(module))
    monkeypatch.setitem(sys.modules, "reports", module)
    return module


def test_first_example_runs_the_job(monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]) -> None:
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
    monkeypatch.setenv("GOSSIPER_LISTEN", f"127.0.0.1:{port}-{port + 19}")
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
    lines: list[str] = []

    def press_ctrl_c(_: float) -> None:
        eventually(lambda: len(lines) >= 2, "the job has run twice")
        raise KeyboardInterrupt

    source = find_code_blocks(PAGE)[0].replace("import time\n", "").replace("seconds=5", "seconds=0.1")
    names = {"print": lambda text, token, **_: lines.append(f"{text} {token}\n")}
    exec(source, {**names, "time": SimpleNamespace(sleep=press_ctrl_c)})
    (output,) = find_code_blocks(PAGE, "text")
    assert_output_matches(output, "".join(lines[:2]))


def test_tenure_and_event_examples_follow_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
    output: queue.SimpleQueue[tuple[object, ...]] = queue.SimpleQueue()
    names: dict[str, Any] = {"print": lambda *words: output.put(words)}
    exec(find_example(PAGE, "relay_outbox") + find_example(PAGE, "log_leader"), names)
    g: Gossiper = names["g"]
    with g:
        lines, deadline = set[tuple[object, ...]](), time.monotonic() + 60
        while len(lines) < 2 and time.monotonic() < deadline:
            lines.add(output.get(timeout=60))
        leader = g.leader("outbox")
        assert leader is not None
        assert lines == {("outbox", "is led by", g.endpoint), ("relaying with token", leader.token)}


@pytest.mark.usefixtures("reports")
def test_database_rejects_the_isolated_leader(capsys: pytest.CaptureFixture[str]) -> None:
    exec(find_example(PAGE, "cluster.partition"), {})
    ((_, documented),) = parse_session(*find_code_blocks(PAGE, "console"))
    assert_output_matches(documented, capsys.readouterr().out, exact=True)
    assert [line.split()[-1] for line in documented.splitlines()] == ["accepted", "leader", "accepted", "REJECTED"]


@cluster_of(1)
async def test_leader_recovers_from_a_higher_token_that_no_member_knows(cluster: Members, reports: ModuleType) -> None:
    (node,) = cluster.nodes
    await node.publish({"role": "report"})

    def get_token() -> int:
        leader = node.leader("report")
        return leader.token if leader else 0

    await cluster.wait_until(lambda: get_token() > 0)
    old_token = get_token()
    assert reports.write_report(node, old_token + 10**10, "first"), "a leader whose clock is ahead writes"
    assert not reports.write_report(node, old_token, "rejected")
    await asyncio.sleep(2)
    assert reports.write_report(node, get_token(), "second")
    assert reports.write_report(node, get_token(), "second"), "a repeated run is harmless"
    assert not reports.write_report(node, old_token + 10**10, "rejected")
    with closing(sqlite3.connect("reports.db")) as database:
        assert database.execute("SELECT day FROM reports ORDER BY day").fetchall() == [("first",), ("second",)]
