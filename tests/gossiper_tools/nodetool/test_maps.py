"""Tests of the commands for shared maps, through a member that does not have the map itself."""

import asyncio
import json
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from commands import call_nodetool
from example_programs import Programs

from antientropy import SharedMap
from antientropy.map.replication import MapReplicator
from gossiper import GossipConfig, Gossiper


def run_nodetool(port: str, *arguments: str) -> tuple[int, str]:
    result = call_nodetool("-p", port, *arguments)
    return result.status, result.out.strip()


@pytest.mark.slow
def test_operator_lists_reads_and_writes_entries(tmp_path: Path, eventually: Callable[..., None]) -> None:
    with ExitStack() as exit_stack:
        worker = Gossiper(GossipConfig.local())
        flags = SharedMap(worker, "flags")
        exit_stack.enter_context(worker)
        flags.update({f"key {number}": number for number in range(700)})
        programs = Programs(tmp_path, exit_stack)
        programs.environment, port = {}, str(programs.port())
        options = (
            "--cluster-name",
            worker.config.cluster_name,
            "--listen",
            f"127.0.0.1:{port}",
            "--seeds",
            worker.endpoint,
        )
        programs.start("agent", "-m", "gossiper", "run", *options)

        nodetool = partial(run_nodetool, port)
        eventually(lambda: nodetool("maps") == (0, "flags"), "the agent has learned of the map")
        assert json.loads(nodetool("maps", "flags", "--output", "json")[1])["keys"] == sorted(flags)
        assert nodetool("setentry", "flags", "color", '["blue"]') == (0, "")
        assert nodetool("setentry", "flags", "logo", "/wA=", "--base64") == (0, "")
        assert (flags["color"], flags["logo"]) == (["blue"], b"\xff\0")
        assert nodetool("getentry", "flags", "color") == (0, '["blue"]')
        assert nodetool("getentry", "flags", "logo") == (0, "base64:/wA=")
        assert nodetool("setentry", "flags", "offset", "--", "-1") == (0, "")
        assert json.loads(nodetool("getentry", "flags", "offset", "--output", "json")[1])["value"] == -1
        assert json.loads(nodetool("getentry", "flags", "logo", "--output", "json")[1])["base64"] == "/wA="
        assert nodetool("deleteentry", "flags", "color") == (0, "")
        assert nodetool("getentry", "flags", "color") == (2, "")
        assert nodetool("maps", "missing") == (2, "")
        assert nodetool("setentry", "flags", "color", "blue") == (2, "")
        assert nodetool("setentry", "flags", "k" * 501, "1") == (1, "")


def start_worker(stack: ExitStack, *seeds: str) -> tuple[Gossiper, SharedMap]:
    member = Gossiper(GossipConfig.local(seeds=seeds))
    SharedMap(member, "other")
    flags = SharedMap(member, "flags")
    return stack.enter_context(member), flags


@pytest.mark.slow
def test_request_skips_a_worker_that_is_still_copying(monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        source, flags = start_worker(stack)
        flags["color"] = "blue"
        monkeypatch.setattr(MapReplicator, "_try_to_copy", AsyncMock(return_value=False))
        port = start_worker(stack, source.endpoint)[0].endpoint.rpartition(":")[2]
        assert run_nodetool(port, "getentry", "flags", "color") == (0, '"blue"')
        assert run_nodetool(port, "getentry", "other", "color") == (2, "")


@pytest.mark.slow
def test_write_that_may_have_run_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    writes = []

    async def hang(_: MapReplicator, entries: object) -> None:
        writes.append(entries)
        await asyncio.Event().wait()

    monkeypatch.setattr(MapReplicator, "write", hang)
    with ExitStack() as stack:
        first, _ = start_worker(stack)
        port = start_worker(stack, first.endpoint)[0].endpoint.rpartition(":")[2]
        assert run_nodetool(port, "--timeout", "3", "setentry", "flags", "count", "1")[0] != 0
        assert writes == [{"count": 1}]
