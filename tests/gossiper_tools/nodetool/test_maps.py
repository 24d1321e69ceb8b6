"""Tests of the commands for shared maps, through a member that does not have the map itself."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs

from antientropy import SharedMap
from gossiper import GossipConfig, Gossiper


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
            "--seed",
            worker.endpoint,
        )
        programs.start("agent", "-m", "gossiper", "run", *options)

        def nodetool(*arguments: str) -> tuple[int, str]:
            command = [sys.executable, "-m", "gossiper_tools.nodetool", "-p", port, *arguments]
            process = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert "Traceback" not in process.stderr
            return process.returncode, process.stdout.strip()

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
