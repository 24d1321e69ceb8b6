"""Runs the commands in docs/security.md, and compares their output."""

import os
import random
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from page_runner import WAIT_SECONDS, OpenPage, PageRunner
from pages import find_code_blocks

from gossiper import GossipConfig

pytestmark = pytest.mark.slow

PAGE = "security.md"
HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


@pytest.fixture
def guide(open_page: OpenPage, monkeypatch: pytest.MonkeyPatch) -> PageRunner:
    """Open the page. Its machines become loopback addresses of this test, so its ports need not change."""
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    runner = open_page(PAGE)
    network = f"127.{random.SystemRandom().randrange(1, 255)}.{random.SystemRandom().randrange(255)}"
    runner.substitutions = {f"10.0.0.{number}": f"{network}.{number}" for number in range(1, 5)}
    return runner


@contextmanager
def run_node(guide: PageRunner, host: str, *options: str, tls: str = "") -> Iterator[None]:
    """Run the page's ``kvstore serve`` for ``host``, with ``tls`` in place of the secret if given."""
    (command,) = find_code_blocks(PAGE, "sh")
    command = command.replace("\\\n", "").replace("$HOST", host).replace("--data-dir data", f"--data-dir {host}")
    if tls:
        command = command.replace("--secret-file secret", f"--tls {tls}")
    arguments = [*shlex.split(guide.substitute(command)), "--interval-seconds", "0.2", *options]
    log = Path(f"{host}.log")
    with log.open("w") as output, subprocess.Popen(arguments, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            process.terminate()


def test_three_hosts_share_a_secret_and_report_a_mismatch(guide: PageRunner, monkeypatch: pytest.MonkeyPatch) -> None:
    guide.run("gossiper secret > secret")
    assert Path("secret").stat().st_mode & 0o077 == 0
    with ExitStack() as exit_stack:
        for host in HOSTS:
            exit_stack.enter_context(run_node(guide, host))
        for command in ("kvstore put", "export", "kvstore get", "nodetool"):
            guide.run(command, retry=True)

        monkeypatch.delenv("GOSSIPER_SECRET_FILE")
        guide.execute("gossiper secret > other-secret")
        # The parentheses start a real process, whose output also has the warnings that pytest would capture.
        _, output = guide.execute("(kvstore get city --node 10.0.0.1:9042 --secret-file other-secret)")
        (line,) = output.splitlines()
        assert "another secret" in line
        join = "gossiper run --cluster-name kvstore --listen 10.0.0.4:7000 --seeds 10.0.0.1:7000"
        status, output = guide.execute(f"{join} --secret-file other-secret")
        assert status == 1
        assert "another secret" in output


def test_node_without_a_secret_does_not_listen_beyond_loopback(guide: PageRunner) -> None:
    status, output = guide.execute("gossiper run --cluster-name shop --listen 10.0.0.9:7000")
    assert status == 1
    assert "no secret is set" in output


def test_client_certificate_works_until_it_is_denied(guide: PageRunner, eventually: Callable[..., None]) -> None:
    for command in ("tls init", "tls node", "tls client website", "tls client alice"):
        guide.run(command)
    options = ("--cluster-name", "shop", "--replication-factor", "1", "--seeds", guide.substitute("10.0.0.1:7000"))
    with run_node(guide, HOSTS[0], *options, tls="tls/10.0.0.1"):
        write = "kvstore put city Paris --node 10.0.0.1:9042 --tls tls/website"
        eventually(lambda: guide.execute(write)[0] == 0, "the client is admitted", WAIT_SECONDS)
        assert guide.execute("nodetool -h 10.0.0.1 --tls tls/alice status")[0] == 0
        assert guide.execute("nodetool -h 10.0.0.1 --tls tls/website status")[0] != 0
        guide.run("deny.txt")
        guide.run("--tls tls/website", status=1, retry=True)


def test_role_mapping_is_valid() -> None:
    (settings,) = map(tomllib.loads, find_code_blocks(PAGE, "toml"))
    assert GossipConfig(cluster_name="shop", listen="127.0.0.1:0", tls=Path("tls"), **settings).tls_roles
