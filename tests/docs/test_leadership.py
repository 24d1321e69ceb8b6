"""Runs the code in docs/leadership.md."""

import asyncio
import queue
import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from members import Members, cluster_of
from page_runner import Script, wait_for_output
from pages import find_code_blocks, find_example

from gossiper import AsyncGossiper, Gossiper, Run
from gossiper_tools.kvstore.devcluster.children import reserve_port

pytestmark = pytest.mark.slow

PAGE = "leadership.md"


@pytest.fixture
def reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Return the page's module ``reports``."""
    monkeypatch.chdir(tmp_path)
    module = ModuleType("reports")
    exec(find_example(PAGE, "CREATE TABLE"), vars(module))
    return module


def test_first_example_runs_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    with reserve_port() as port:
        monkeypatch.setenv("GOSSIPER_LISTEN", f"127.0.0.1:{port}-{port + 19}")
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
    script = Script(find_code_blocks(PAGE)[0].replace("seconds=5", "seconds=1"))
    (output,) = find_code_blocks(PAGE, "text")
    try:
        wait_for_output(f"{output}...", lambda: script.output)
    finally:
        script.stop()


def test_tenure_example_follows_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPER_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
    output: queue.SimpleQueue[tuple[object, ...]] = queue.SimpleQueue()
    names: dict[str, Any] = {"print": lambda *words: output.put(words)}
    exec(find_example(PAGE, "relay_outbox"), names)
    g: Gossiper = names["g"]
    with g:
        line, leader = output.get(timeout=60), g.leader("outbox")
        assert leader is not None
        assert line == ("relaying with token", leader.token)


def test_cron_example_is_valid() -> None:
    exec(find_example(PAGE, "cron="), {"g": Gossiper("shop"), "send_invoices": print})


@cluster_of(3)
async def test_leader_recovers_from_the_token_of_an_isolated_member(cluster: Members, reports: ModuleType) -> None:
    outcomes: list[tuple[str, int]] = []

    async def write(node: AsyncGossiper, run: Run) -> None:
        reports.write_report(node, run)
        outcomes.append((node.endpoint, run.attempt))

    for node in cluster.nodes:
        node.run_periodically("report", partial(write, node), interval_seconds=100)
    await asyncio.sleep(50)
    ((leader, _),) = outcomes
    isolated = next(node for node in cluster.nodes if node.endpoint != leader)
    cluster.partition(isolated, [node for node in cluster.nodes if node is not isolated])
    await asyncio.sleep(110)
    cluster.network.heal_all()
    await asyncio.sleep(80)
    assert outcomes == [(leader, 1), (leader, 1), (isolated.endpoint, 1), (leader, 2)]
    with closing(sqlite3.connect("reports.db")) as database:
        assert database.execute("SELECT author FROM reports").fetchall() == [(leader,)] * 3
