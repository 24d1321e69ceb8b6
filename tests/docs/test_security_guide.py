"""Runs the commands and the program in docs/security.md, and compares their output."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from page_runner import OpenPage
from pages import find_code_blocks, find_sessions

from gossiper import AsyncGossiper, GossipConfig
from gossiper.cli.main import main as gossiper
from peerkit.tls.credentials import Tls
from peerkit.tls.identity import parse_roles

pytestmark = pytest.mark.slow

PAGE = "security.md"


@pytest.fixture(autouse=True)
def enter_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_commands_create_the_documented_certificates(capsys: pytest.CaptureFixture[str]) -> None:
    for command, _ in find_sessions(PAGE):
        if command.startswith("gossiper tls"):
            assert gossiper(command.split()[1:]) == 0, command
    assert Tls(Path("tls/10.0.0.2")).identity.hosts == ("10.0.0.2", "db-2.shop.internal")
    host_id = Tls(Path("tls/10.0.0.1")).identity.name
    assert gossiper(["tls", "node", "10.0.0.1"]) == 0  # A renewal keeps the identity.
    assert Tls(Path("tls/10.0.0.1")).identity.name == host_id
    capsys.readouterr()
    assert gossiper(["tls", "init", "shop"]) == 1
    assert "already" in capsys.readouterr().err


def test_guide_shows_real_output(
    open_page: OpenPage, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., None]
) -> None:
    """One local cluster serves both the first section and the revocations, for which it stands in for ``shop``."""
    start_command = find_code_blocks(PAGE, "sh")[0].splitlines()[-1].removeprefix("kvstore ")
    options = "--base-port 0 --interval-seconds 0.1 --output json"
    arguments = [sys.executable, "-m", "gossiper_tools.kvstore", *shlex.split(f"{start_command} {options}")]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as cluster:
        try:
            assert cluster.stdout is not None
            first, _, last = json.loads(cluster.stdout.readline())["nodes"]
            monkeypatch.setenv("KVSTORE_NODE", first["clients"])
            guide = open_page(PAGE)
            guide.substitutions = {"127.0.0.1:9042": first["clients"]}
            guide.default_options["nodetool"] = ["-p", first["admin"].rpartition(":")[2]]
            while not guide.remaining[0][0].startswith("nodetool"):
                guide.run("", status=None)

            guide.substitutions["shop"] = "kvstore"
            monkeypatch.chdir("cluster")
            monkeypatch.setenv("KVSTORE_TLS", "tls/operator")
            guide.execute("gossiper tls client alice --operator")
            guide.execute("gossiper tls client website")
            guide.run("revoke")
            os.kill(last["pid"], signal.SIGKILL)
            eventually(lambda: "\nDN " in guide.execute("nodetool status")[1])
            (prefix,) = re.findall(r"(?m)^DN .* ([0-9a-f]{8})\b", guide.execute("nodetool status")[1])
            ((command, _),) = guide.remaining
            guide.substitutions[command.split()[-1]] = prefix
            guide.run("removenode")
        finally:
            cluster.send_signal(signal.SIGINT)


def test_role_mapping_is_valid() -> None:
    (settings,) = map(tomllib.loads, find_code_blocks(PAGE, "toml"))
    assert set(settings) <= set(GossipConfig.__dataclass_fields__)
    assert parse_roles(settings["tls_roles"])


async def test_program_calls_a_service_over_tls() -> None:
    assert gossiper(["tls", "init", "shop"]) == gossiper(["tls", "node", "127.0.0.1"]) == 0
    transports = []

    async def ping(request: bytes, context: Any) -> bytes:
        transports.append(context.auth_context()["transport_security_type"])
        return request

    handler = grpc.method_handlers_generic_handler("shop.Shop", {"Ping": grpc.unary_unary_rpc_method_handler(ping)})
    member = AsyncGossiper("shop", listen="127.0.0.1:0", tls="tls/127.0.0.1")
    member.add_service(lambda server: server.add_generic_rpc_handlers([handler]))
    namespace: dict[str, Any] = {}
    (program,) = find_code_blocks(PAGE)
    exec(program, namespace)
    async with member:
        await namespace["ping_all"](member)
    assert transports == [[b"ssl"]]
