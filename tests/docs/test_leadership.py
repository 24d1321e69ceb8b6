"""Runs the code in docs/leadership.md, and compares its timings with those of the implementation."""

from __future__ import annotations

import asyncio
import queue
import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from members import Members, cluster_of
from pages import find_code_blocks, find_example, read_page

from gossiper import Gossiper
from gossiper.core import leadership, participation
from gossiper.limits import ROLES_PER_MEMBER_MAX
from gossiper_tools.kvstore.devcluster.children import reserve_port

PAGE = "leadership.md"
Eventually = Callable[..., None]


def run_example(with_text: str, **names: object) -> dict[str, Any]:
    exec(find_example(PAGE, with_text), names)
    return names


def test_first_example_runs_the_job_and_invalidates_a_peer(
    monkeypatch: pytest.MonkeyPatch, eventually: Eventually
) -> None:
    assert len(find_code_blocks(PAGE)[0].splitlines()) <= 10
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
    monkeypatch.setenv("GOSSIPER_LISTEN", f"127.0.0.1:{port}-{port + 19}")
    monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
    reports: list[str] = []
    outer: dict[str, Any] = {"print": lambda text, **_: reports.append(text)}
    inner = dict(outer)
    lines = ["", "tea"]

    def type_in_second_terminal(_: str) -> str:
        if len(lines) == 2:
            eventually(lambda: reports and inner["g"].is_alive(outer["g"].endpoint), "the job has run")
        else:
            eventually(lambda: inner["cache"] == outer["cache"] == {}, "both have dropped the entry")
        return lines.pop()

    def open_second_terminal(_: str) -> str:
        exec(find_code_blocks(PAGE)[0], inner)
        return ""

    outer["input"], inner["input"] = open_second_terminal, type_in_second_terminal
    exec(find_code_blocks(PAGE)[0], outer)
    assert not lines


def test_tenure_and_event_examples_follow_the_leader() -> None:
    output: queue.SimpleQueue[tuple[object, ...]] = queue.SimpleQueue()
    g = Gossiper("shop", listen="127.0.0.1:0", interval_seconds=0.1)
    run_example("relay_outbox", print=lambda *words: output.put(words))["register"](g)
    g.on_event(run_example("log_leader", print=lambda *words: output.put(words))["log_leader"])
    with g:
        lines = {output.get(timeout=30) for _ in range(2)}
        leader = g.leader("outbox")
        assert leader is not None
        assert lines == {("outbox", "is led by", g.endpoint), ("relaying with the token", leader.token)}


@cluster_of(1)
async def test_fencing_example_rejects_an_old_token_and_recovers(cluster: Members) -> None:
    write_report, (node,) = run_example("write_report")["write_report"], cluster.nodes
    await node.publish({"role": "report"})

    def get_token() -> int:
        leader = node.leader("report")
        return leader.token if leader else 0

    await cluster.wait_until(lambda: get_token() > 0)
    old_token = get_token()
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(find_code_blocks(PAGE, "sql")[0])
        assert write_report(node, database, old_token + 10**10), "a leader whose clock is ahead writes"
        database.executescript("DELETE FROM reports")
        assert not write_report(node, database, old_token)
        await asyncio.sleep(2)
        assert write_report(node, database, get_token())
        assert not write_report(node, database, old_token + 10**10)
        assert database.execute("SELECT token FROM reports").fetchall() == [(get_token(),)]


@pytest.mark.parametrize(
    "phrase",
    [
        f"jobs for {ROLES_PER_MEMBER_MAX} roles",
        f"up to {leadership.TERM_STEP_MAX / 1e6:.2f} seconds",
        f"{leadership.FIRST_CLAIM_DELAY_INTERVALS} interval more",
        f"{leadership.RANK_DELAY_INTERVALS} intervals more",
        f"waits {leadership.DISCOVERY_INTERVALS} intervals",
        f"stays for {leadership.HEARTBEAT_FRESH_INTERVALS} intervals",
        f"at most {leadership.RECLAIM_DELAY_INTERVALS_MAX} intervals",
        f"tenure of {2 * leadership.RECLAIM_DELAY_INTERVALS_MAX} intervals",
        f"alone after {participation.ALONE_INTERVALS} intervals",
        f"waits at most {participation.SYNC_INTERVALS} intervals",
        f"resigns after {participation.UNREACHED_INTERVALS} intervals",
    ],
)
def test_documented_limit_matches_the_implementation(phrase: str) -> None:
    assert phrase in read_page(PAGE)
