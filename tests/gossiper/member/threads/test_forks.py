"""Tests for an application that forks children which do not use its member."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from gossiper import GossipConfig, Gossiper
from peerkit.forks import FORK_VARIABLE
from peerkit.tls.ca import create_ca, issue_certificate
from peerkit.tls.credentials import SecretTls
from peerkit.tls.secret import derive_key_material, generate_secret

pytestmark = pytest.mark.slow

PYTHON = [sys.executable, "-W", "ignore::DeprecationWarning"]  # Python 3.12 warns about every fork with threads.
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != FORK_VARIABLE}


def run(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    result = subprocess.run(
        [*PYTHON, *arguments], env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=100, check=False
    )
    assert result.returncode == 0, result.stderr
    return result


def test_children_of_every_kind_do_their_work() -> None:
    result = run(str(Path(__file__).parents[3] / "support" / "forking_app.py"), "10")
    kinds = ("run_process", "run_pool", "run_program", "exit_normally")
    assert json.loads(result.stdout) == {f"{kind} 0": 10 for kind in kinds}


SURVIVOR = """
import os, sys
from pathlib import Path
from gossiper import Gossiper, GossipConfig

listen, endpoint, path = sys.argv[1:]
g = Gossiper(GossipConfig(cluster_name="c", listen=listen, advertise=endpoint, seeds=(endpoint,), data_dir=Path(path)))
g.start()
print(flush=True)
input()
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
os._exit(0)
"""


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_child_of_a_killed_parent_keeps_no_port_connection_or_lock(host: str, free_port: int, tmp_path: Path) -> None:
    address = ("127.0.0.1", free_port)
    endpoint = f"127.0.0.1:{free_port}"
    command = [*PYTHON, "-c", SURVIVOR, f"{host}:{free_port}", endpoint, str(tmp_path)]
    secret = generate_secret()
    environment = ENVIRONMENT | {"GOSSIPER_SECRET": secret}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        assert parent.stdout.readline() == b"\n"
        # Without a handshake, the parent itself would close the connection after a few seconds.
        context = SecretTls(derive_key_material([secret])).ssl_context
        with context.wrap_socket(socket.create_connection(address, timeout=30)) as connection:
            assert connection.recv(1000)  # the server has accepted the connection
            parent.stdin.write(b"\n")
            assert parent.stdout.readline() == b"forked\n"
            parent.kill()
            parent.wait()
            while connection.recv(1000):  # this times out if the child keeps the connection
                pass
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with Gossiper(GossipConfig(cluster_name="c", listen=endpoint, seeds=(endpoint,), data_dir=tmp_path)):
            pass


OWN_SOCKETS = """
import asyncio, os, socket, stat
from gossiper import Gossiper, GossipConfig
from peerkit.http import WebListener
from peerkit.rpc.servers import listen, new_server, stop_server

def port_of(endpoint):
    return int(endpoint.rpartition(":")[2])

def count_listeners():
    count = 0
    for descriptor in range(3, 200):
        try:
            with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as copy:
                count += copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        except OSError:
            pass
    return count

async def main():
    with Gossiper(GossipConfig.local()) as stopped:
        pass
    tls = GossipConfig.local().credentials()
    server = new_server(calls_max=4, tls=tls)  # as for a RepairService or a store node
    endpoint = await listen(server, "127.0.0.1:0", tls)
    await listen(server, "127.0.0.1:0", tls)
    await server.start()
    page = WebListener(None, "0")
    with Gossiper(GossipConfig.local()) as g:
        own = [
            socket.create_server(("127.0.0.1", port_of(stopped.endpoint))),
            socket.create_server(("127.0.0.2", port_of(g.endpoint))),
            socket.create_connection(("127.0.0.1", port_of(g.endpoint))),
            socket.socket(type=socket.SOCK_DGRAM),
            *socket.socketpair(),
        ]
        own[3].bind(("127.0.0.1", port_of(endpoint)))
        socket.setdefaulttimeout(5)
        if not (pid := os.fork()):
            is_intact = all(stat.S_ISSOCK(os.fstat(s.fileno()).st_mode) and os.get_blocking(s.fileno()) for s in own)
            is_intact &= socket.getdefaulttimeout() == 5
            socket.setdefaulttimeout(None)
            print(is_intact, count_listeners(), flush=True)
            os._exit(0)
        os.waitpid(pid, 0)
    page.close()
    await stop_server(server, 0)

asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
def test_child_keeps_the_sockets_of_the_application_and_no_other_listener() -> None:
    assert run("-c", OWN_SOCKETS).stdout == "True 2\n"


FORK_TWICE = """
import os, sys
from gossiper import Gossiper, GossipConfig
import gossiper.transport.grpc, grpc

channel = grpc.insecure_channel("127.0.0.1:1") if sys.argv[1] == "used" else None
with Gossiper(GossipConfig.local()):
    for _ in range(2):
        if not (pid := os.fork()):
            os._exit(0)
        os.waitpid(pid, 0)
    os.system("echo $GRPC_ENABLE_FORK_SUPPORT")
"""


@pytest.mark.parametrize(
    ("usage", "setting", "warning_count"),
    [
        ("unused", "", 0),
        ("unused", "1", 1),
        ("used", "false", 0),
        pytest.param("used", "", 1, marks=pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")),
    ],
)
def test_active_fork_handlers_are_respected_and_reported_once(usage: str, setting: str, warning_count: int) -> None:
    result = run("-c", FORK_TWICE, usage, **({FORK_VARIABLE: setting} if setting else {}))
    assert result.stderr.count("fork handlers are active") == warning_count
    assert result.stdout.strip() == setting


PRELOAD = """
import sys
from gossiper import GossipConfig
from peerkit.forks import _has_grpc_threads
from peerkit.tls.secret import generate_secret

for settings in {"tls": sys.argv[1]}, {"secret": generate_secret()}, {}:
    assert GossipConfig(cluster_name="c", listen="127.0.0.1:0", **settings).credentials()
assert not _has_grpc_threads()
"""


def test_loading_credentials_does_not_start_grpc(tmp_path: Path) -> None:
    """A gossiper loads them when it is created, which may be before the fork and is before the handlers are off."""
    create_ca(tmp_path / "ca", "c")
    issue_certificate(tmp_path / "ca", tmp_path / "node", role="node", hosts=["127.0.0.1"])
    run("-c", PRELOAD, str(tmp_path / "node"))


FORK_WHILE_LOGGING = """
import logging, os, threading, time
from gossiper import Gossiper, GossipConfig

stream_lock, is_writing = threading.Lock(), threading.Event()

class SlowHandler(logging.Handler):
    def emit(self, record):
        with stream_lock:
            is_writing.set()
            time.sleep(0.2)

logging.basicConfig(level=logging.INFO, handlers=[SlowHandler()])
with Gossiper(GossipConfig.local()):
    is_writing.wait()
    if not (pid := os.fork()):
        os._exit(stream_lock.locked())
    assert os.waitpid(pid, 0)[1] == 0
"""


def test_child_inherits_no_lock_from_the_log_thread() -> None:
    run("-c", FORK_WHILE_LOGGING)
