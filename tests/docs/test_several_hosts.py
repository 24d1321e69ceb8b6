"""Follows the recipe for several hosts in docs/deployment.md, with a loopback address for each host."""

import os
import random
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs
from page_runner import OpenPage, wait_for_output
from pages import find_commands

pytestmark = pytest.mark.slow

PAGE = "deployment.md#Several hosts"
HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


def test_three_hosts_run_the_cron_job(open_page: OpenPage, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    guide = open_page(PAGE)
    guide.run("gossiper secret")
    network = f"127.{random.SystemRandom().randrange(1, 255)}.{random.SystemRandom().randrange(255)}"
    guide.substitutions = {host: host.replace("10.0.0", network) for host in HOSTS}
    guide.substitutions["secret"] = str(Path("secret").absolute())
    (path := tmp_path / "report.py").write_text(guide.files["report.py"])
    with ExitStack() as exit_stack:
        programs, workers = Programs(tmp_path, exit_stack), []
        # The first run waits for all hosts, so that the test need not wait for the next minute.
        programs.environment = {"GOSSIPER_MIN_MEMBERS": str(len(HOSTS))}
        for host in HOSTS:
            for command in find_commands(PAGE):
                guide.execute(command.replace(f"LISTEN={HOSTS[0]}", f"LISTEN={host}"))
            # Without a common state directory, only the secret lets the hosts trust each other.
            workers.append(programs.start(host, str(path), XDG_STATE_HOME=str(tmp_path / f"{host}-state")))
        wait_for_output(guide.take("report.py")[1], lambda: "".join(worker.log for worker in workers))
