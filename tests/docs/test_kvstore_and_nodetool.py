"""Runs the code blocks of docs/kvstore.md and docs/nodetool.md. Both pages use one ``kvstore cluster``."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from page_runner import WAIT_SECONDS, OpenPage
from pages import assert_output_matches, find_code_blocks, find_example

from gossiper import AsyncGossiper, GossipConfig
from gossiper_tools.kvstore.config import load_config
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.nodetool.main import main as nodetool

pytestmark = pytest.mark.slow


@contextmanager
def run_in_background(command: str, log: Path) -> Iterator[subprocess.Popen[str]]:
    program, *arguments = shlex.split(command)
    with (
        log.open("w") as output,
        subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=log.parent,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            text=True,
            bufsize=1,
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


@pytest.mark.timeout(400)
def test_commands_print_the_documented_output(
    open_page: OpenPage, tmp_path: Path, capsys: pytest.CaptureFixture[str], eventually: Callable[..., None]
) -> None:
    store, tool = open_page("kvstore.md"), open_page("nodetool.md")
    command, documented = store.take("kvstore cluster")
    log = tmp_path / "cluster.log"
    with run_in_background(f"{command} --base-port 0 --interval-seconds 0.2", log) as cluster:
        assert cluster.stdin is not None
        eventually(lambda: "Ctrl-C" in log.read_text(), "the cluster has started", WAIT_SECONDS)
        assert_output_matches(documented, log.read_text())
        ports = [
            re.findall(r"(?m)^  node\d .*?:(\d+) .*?:(\d+) .*?(\d+)$", text) for text in (documented, log.read_text())
        ]
        substitutions = {a: b for rows in zip(*ports, strict=True) for a, b in zip(*rows, strict=True)}
        store.substitutions = tool.substitutions = substitutions
        store.default_options = {"kvstore": ["--node", f"127.0.0.1:{substitutions['9042']}"]}
        tool.default_options = {"nodetool": ["-p", substitutions["7199"]]}

        for command in ("put", "get", "scan", "delete"):
            store.run(command, exact=True, retry=True)
        store.run("get", exact=True, status=1, retry=True)
        (program,) = find_code_blocks("kvstore.md")
        exec(store.substitute(program), {})
        assert [capsys.readouterr().out] == find_code_blocks("kvstore.md", "text")

        for command in ("status", "describecluster", "info", "throttle", "jq"):
            tool.run(command, retry=True)
        # Which of its two peers the node watches depends on their ports.
        command, documented = tool.take("failuredetector")
        note = re.escape(documented.partition("\n\n")[2].strip())
        table = re.compile(rf"Endpoint +Phi\n(127\S+ +(- \(up\)|\d+\.\d{{8}})\n){{2}}(\n{note}\n)?")
        assert table.fullmatch(documented)
        eventually(lambda: table.fullmatch(tool.execute(command)[1]), "both peers are listed", WAIT_SECONDS)
        eventually(lambda: tool.execute("nodetool repair")[0] == 0, "the replicas are in sync", WAIT_SECONDS)

        # Which evidence `why` has depends on which nodes monitor the third one, so only the verdict is compared.
        cluster.stdin.write("pause node3\n")
        command, documented = tool.take("why")
        verdict = tool.substitute(documented).partition(". ")[0]
        eventually(lambda: tool.execute(command)[1].startswith(verdict), "the node is down", WAIT_SECONDS)

        cluster.stdin.write("kill node3\n")
        eventually(lambda: "node3 was killed" in log.read_text(), "the node has exited", WAIT_SECONDS)
        eventually(lambda: store.execute("kvstore put city Lyon")[0] == 0, "a row is written", WAIT_SECONDS)
        cluster.stdin.write("start node3\n")
        tool.run("repair --preview", retry=True)
        tool.run("nodetool repair")
        tool.run("replicas")

        cluster.stdin.write("kill node3\n")
        eventually(lambda: "\nDN " in tool.execute("nodetool status")[1], "the node is down", WAIT_SECONDS)
        (host_id,) = re.findall(r"(?m)^DN .* ([0-9a-f-]{36})", tool.execute("nodetool status")[1])
        (documented_id,) = (command.split()[-1] for command, _ in tool.remaining if "removenode" in command)
        substitutions |= {documented_id: host_id, "7010": "0"}
        tool.run("removenode", retry=True)

        command, documented = tool.take("gossiper run")
        events = tmp_path / "member.log"
        with run_in_background(tool.substitute(command), events):
            eventually(lambda: " alive " in events.read_text(), "the member has joined", WAIT_SECONDS)
        assert_output_matches(documented, events.read_text())
    assert store.remaining == tool.remaining == []


def test_settings_file_is_valid(tmp_path: Path) -> None:
    (settings,) = find_code_blocks("kvstore.md", "toml")
    (tmp_path / "node.toml").write_text(settings)
    assert load_config(tmp_path / "node.toml", {}).cluster_name == "orders"


def test_completion_line_registers_the_command() -> None:
    (line,) = find_code_blocks("nodetool.md", "bash")
    script = f"PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH\n{line}complete -p nodetool"
    subprocess.run(["/bin/bash", "-ec", script], capture_output=True, check=True)


async def test_application_serves_nodetool(capsys: pytest.CaptureFixture[str]) -> None:
    with reserve_port() as reserved:
        port = str(reserved.getsockname()[1])
    namespace: dict[str, Any] = {}
    exec(find_example("nodetool.md", "GossipAdmin(").replace("7199", port), namespace)
    async with AsyncGossiper(GossipConfig.local()) as gossiper:
        server = await namespace["serve_nodetool"](gossiper)
        try:
            for command in ("status", "drain"):
                assert await asyncio.to_thread(nodetool, ["-p", port, command]) == 0
        finally:
            await server.stop(None)
        assert f"UN  {gossiper.endpoint.rpartition(':')[0]}" in capsys.readouterr().out
