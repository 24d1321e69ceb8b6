"""Tests the trace against the messages that cross the network, and the setting ``fanout``."""

import asyncio
import logging
import re
from collections import Counter
from unittest.mock import patch

import pytest
from replicated_dicts import in_cluster

from gossiper import ConfigError, GossipConfig
from gossiper.core.detection.local_health import LocalHealth
from gossiper.testing import MemoryCluster
from peerkit.rpc.fake_network import Crossing

LOGGER = "gossiper.trace"


def read_trace(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == LOGGER]


async def count_requests(cluster: MemoryCluster, seconds: int, *, is_busy: bool) -> Counter[tuple[str, str]]:
    """Return the requests by sender and method, while each member may keep changing a key that starts no rumour."""
    counts = Counter[tuple[str, str]]()

    def count(crossing: Crossing) -> None:
        counts[crossing.origin, crossing.method] += crossing.is_request

    cluster.network.faults = count
    for second in range(seconds):
        if is_busy:
            for member in cluster.nodes:
                await member.publish({"LOAD": str(second)})
        await asyncio.sleep(1)
    return counts


@pytest.mark.parametrize("is_busy", [False, True])
def test_both_sides_trace_every_exchange(is_busy: bool, caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        a, b = await cluster.start_node(), await cluster.start_node()
        await asyncio.sleep(20)
        with caplog.at_level(logging.DEBUG, LOGGER):
            counts = await count_requests(cluster, 10, is_busy=is_busy)
        lines = read_trace(caplog)
        traced = Counter(tuple(line.split()[:3]) for line in lines)
        for name in "Syn", "Ack2":
            assert traced["->", b.endpoint, name] == traced["<-", a.endpoint, name] == counts[a.endpoint, name.lower()]
        assert traced["<-", b.endpoint, "Ack"] == traced["->", a.endpoint, "Ack"] >= counts[a.endpoint, "syn"] > 0
        if is_busy:
            assert re.search(rf"state +{a.endpoint} +generation={a.generation} +LOAD=5@\d+", "\n".join(lines))
        else:
            assert all(re.fullmatch(r".. \S+ +(Syn +checksum \w+|Ack +equal)", line) for line in lines)


@pytest.mark.slow
def test_trace_is_bounded_escaped_and_without_payloads(caplog: pytest.LogCaptureFixture) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        first, *others = [await cluster.start_node() for _ in range(7)]
        caplog.set_level(logging.DEBUG, LOGGER)
        await cluster.start_node()
        await asyncio.sleep(10)
        await first.publish({f"key{number}": "\x1b[2J a=\n" * 20 for number in range(8)})
        await first.broadcast("deploy", "confidential")
        await cluster.kill(others[0])
        await cluster.converged()

    lines = read_trace(caplog)
    assert all(line.isprintable() and len(line) < 400 and "confidential" not in line for line in lines)
    for pattern in "Ack +and 2 more", r"Rumour state .*='\\x1b.* and \d+ more", "name=deploy", "Rumour down .*votes":
        assert any(re.search(pattern, line) for line in lines), pattern


def test_join_shows_the_values_of_the_application_first(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "gossiper.trace")

    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        await cluster.start_node()
        await cluster.start_node(metadata={"zone": "west"})
        await cluster.converged()

    assert any("zone=west" in line for line in read_trace(caplog))


@pytest.mark.parametrize("logger", [None, "gossiper"])
def test_nothing_is_formatted_unless_the_trace_is_named(logger: str | None, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, logger)
    with patch("gossiper.member.protocol.trace.format_message") as format_message:

        @in_cluster
        async def _(cluster: MemoryCluster) -> None:
            for _ in range(2):
                await cluster.start_node()

    assert (format_message.call_count, read_trace(caplog)) == (0, [])


@pytest.mark.parametrize("state", ["busy", "idle", "overloaded"])
def test_fanout_multiplies_the_exchanges_only_while_views_differ(state: str, monkeypatch: pytest.MonkeyPatch) -> None:
    @in_cluster
    async def _(cluster: MemoryCluster) -> None:
        members = [await cluster.start_node(fanout=fanout) for fanout in (1, 1, 2, 3, 4)]
        await asyncio.sleep(20)
        monkeypatch.setattr(LocalHealth, "is_overloaded", state == "overloaded")
        counts = await count_requests(cluster, 20, is_busy=state != "idle")
        for member in members:
            expected = {"busy": 20 * member.config.fanout, "overloaded": 4, "idle": 1}[state]
            # Some rounds also call the seed.
            assert 0.75 * expected <= counts[member.endpoint, "syn"] <= expected + (12 if state == "busy" else 4)


@pytest.mark.parametrize("fanout", [0, 5, 1.5, True])
def test_invalid_fanout_is_rejected(fanout: int) -> None:
    with pytest.raises(ConfigError, match="fanout"):
        GossipConfig(cluster_name="shop", listen="127.0.0.1:0", fanout=fanout)
