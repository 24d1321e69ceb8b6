"""Tests what a repair of a ring tells its operator, in its updates and in the logs of the nodes."""

import asyncio
import logging

import pytest
from placed_dicts import ENDPOINTS, KEYS, fail, in_cluster, start

from antientropy import RepairState
from gossiper.testing import MemoryCluster


def test_only_the_whole_repair_logs_its_outcome(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, *_ = await start(cluster, 5, "abcde")
        with caplog.at_level(logging.INFO, "antientropy"):
            result = await a.repair()
        assert any("coordinates" in message for message in caplog.messages)
        assert [message for message in caplog.messages if "completed" in message] == [
            f"repair {result.repair_id}: {result.message}"
        ]


def test_repair_that_waits_for_a_drop_says_so_and_is_not_at_100_percent() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, _, c = await start(cluster, 3, "ab")
        c.rows, is_dropping = {KEYS[0]: (1, "v")}, asyncio.Event()

        async def drop_slowly(_: object) -> None:
            is_dropping.set()
            await asyncio.sleep(20)

        c.hooks["drop"] = drop_slowly
        first = asyncio.create_task(a.repair())
        await is_dropping.wait()
        assert (await a.service._engine.active_repairs())[0].progress < 1
        first.cancel()
        await asyncio.wait({first})
        messages = [update.message async for update in a.service.repair("kv")]
        assert any(ENDPOINTS["c"] in message and "drop()" in message for message in messages)


def test_repair_names_the_node_whose_reply_it_awaits() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, 2, "ab")
        cluster.network.hang(b.member.endpoint)
        messages = [update.message async for update in a.service.repair("kv")]
        cluster.network.resume(b.member.endpoint)
        assert f"Waiting: {ENDPOINTS['b']} does not reply" in messages


def test_notes_explain_what_the_options_have_not_achieved() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b, c = await start(cluster, 3, "ab")
        assert "has no stray rows" in (await c.repair(primary_only=True)).message
        c.rows = {KEYS[0]: (2, "new")}
        result = await a.repair(peers=[ENDPOINTS["c"]])
        assert (result.state, result.stray_rows) == (RepairState.COMPLETED, {ENDPOINTS["c"]: 1})
        assert any("all of their owners" in note for note in result.notes)
        b.hooks["scan"] = fail
        assert not (await a.repair()).notes
        assert any("gossip shows as down" in note for note in (await a.repair(force=True)).notes)


def test_failure_of_a_store_is_reported_without_a_doubled_word() -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await start(cluster, 2, "ab")
        b.hooks["scan"] = fail
        messages = [update.message async for update in a.service.repair("kv")]
        assert any(message.startswith(f"Repair with {ENDPOINTS['b']} failed: scan() raised") for message in messages)
