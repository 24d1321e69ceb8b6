"""Tests that forked worker processes with one certificate all become members."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from certificates import Authority

pytestmark = pytest.mark.slow

#: The gossipers are created before the fork and started after it, as with ``gunicorn --preload``.
PROGRAM = """
import multiprocessing, sys, time
from pathlib import Path
from gossiper import GossipConfig, Gossiper

ports, tls, directory = sys.argv[1:]
settings = dict(cluster_name="shop", listen=ports, seeds=(ports,), tls=Path(tls), interval_seconds=0.1)
stateless, stateful = Gossiper(GossipConfig(**settings)), Gossiper(GossipConfig(data_dir=Path(directory), **settings))
context = multiprocessing.get_context("fork")
barrier = context.Barrier(3, timeout=30)

def work(g):
    with g:
        deadline = time.monotonic() + 30
        while len(g.members(alive=True)) < 3 and time.monotonic() < deadline:
            time.sleep(0.05)
        sys.stdout.write(f"{g.host_id} {len(g.members(alive=True))}\\n")
        barrier.wait()

for g in (stateless, stateless, stateful):
    context.Process(target=work, args=(g,)).start()
"""


def test_forked_workers_with_one_certificate_all_become_members(tmp_path: Path) -> None:
    tls = Authority(tmp_path / "ca").issue("machine")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = min(server.getsockname()[1], 65_500)
    command = [sys.executable, "-c", PROGRAM, f"127.0.0.1:{port}-{port + 7}", str(tls), str(tmp_path / "data")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=90, check=True)
    assert list(dict(line.split() for line in result.stdout.splitlines()).values()) == ["3"] * 3, result.stderr
