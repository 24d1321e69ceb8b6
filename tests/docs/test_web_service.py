"""Runs the programs in docs/in-a-web-service.md, with other ports and a shorter gossip interval."""

import json
import re
import runpy
import shlex
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
from example_programs import Programs, request_json
from job_drill import JobDrill, replace_job
from job_periods import compute_long_interval
from page_runner import OpenPage, wait_for_output
from pages import find_commands, find_example, find_files, find_sessions

from gossiper import Run

pytestmark = pytest.mark.slow

PAGE = "in-a-web-service.md"
OUTPUTS = dict(find_sessions(PAGE))
SIMULTANEOUS_WORKER = """
import pathlib, sys, time
from gossiper import Gossiper

directory = pathlib.Path(__file__).parent
g = Gossiper(sys.argv[1])
g.run_periodically("report", lambda run: sys.stdout.write("runs the job\\n"), interval_seconds=LONG_INTERVAL)
print("imported")
while not (directory / "start").exists():
    time.sleep(0.005)
with g:
    while not (directory / "stop").exists():
        if leader := g.leader("report"):
            sys.stdout.write(f"{len(g.members(alive=True))} members, token {leader.token}\\n")
        time.sleep(0.1)
"""


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    for name, source in find_files(PAGE).items():
        (tmp_path / name).write_text(source)
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        programs.working_directory = tmp_path
        yield programs


def find_command(program: str, replacements: dict[str, str]) -> list[str]:
    """Return the arguments of ``python`` that run the page's command for ``program``, with patterns replaced."""
    command = next(line for line in find_commands(PAGE) if line.startswith(f"{program} "))
    for pattern, replacement in replacements.items():
        command = re.sub(pattern, replacement, command)
    return ["-m", *shlex.split(command)]


def wait_for_members(documented_port: int, port: int) -> list[str]:
    """Wait until the server returns what the page's ``curl`` command shows, and return those endpoints."""
    members: list[str] = []

    def fetch() -> str:
        members[:] = request_json("GET", f"http://127.0.0.1:{port}/members") or []
        return json.dumps(members, separators=(",", ":"))

    wait_for_output(OUTPUTS[f"curl http://127.0.0.1:{documented_port}/members"], fetch)
    return members


def test_fastapi_workers_are_members_that_nodetool_lists(programs: Programs, open_page: OpenPage) -> None:
    port = programs.port()
    programs.start("uvicorn", *find_command("uvicorn", {"8000": str(port)}))
    endpoint = wait_for_members(8000, port)[0]
    status = f"nodetool -h {endpoint} status"  # These workers use reserved ports.
    wait_for_output(
        "...\nUN 127.0.0.1:1 ? ? 0123456789 rack1\n" * 2 + "...", lambda: open_page(PAGE).execute(status)[1]
    )


def test_uvicorn_job_survives_a_crash_a_reload_and_a_restart(programs: Programs, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        replace_job(find_files(PAGE)["shop.py"] + find_example(PAGE, "async def write_report"))
    )
    # On a busy machine, uvicorn would kill a worker that is slow to start.
    command = find_command("uvicorn", {"8000": f"{programs.port()} --timeout-worker-healthcheck 30"})
    JobDrill(tmp_path, programs).run(*command)


async def test_nightly_job_is_accepted_and_prints_its_period(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (path := tmp_path / "shop.py").write_text(
        find_files(PAGE)["shop.py"] + find_example(PAGE, "async def write_report")
    )
    await runpy.run_path(str(path))["write_report"](Run("report", 1, datetime(2026, 1, 2, 3, tzinfo=UTC), 1))
    assert "2026-01-02" in capsys.readouterr().out


def test_workers_that_start_together_run_the_job_once(tmp_path: Path, eventually: Callable[..., None]) -> None:
    (tmp_path / "worker.py").write_text(SIMULTANEOUS_WORKER.replace("LONG_INTERVAL", str(compute_long_interval())))
    with ExitStack() as exit_stack:
        programs, name = Programs(tmp_path, exit_stack), uuid.uuid4().hex
        programs.environment.clear()  # The workers have only a cluster name.
        workers = [programs.start(f"worker{i}", "-u", str(tmp_path / "worker.py"), name) for i in range(4)]
        eventually(lambda: all("imported" in worker.log for worker in workers), "all workers can start")
        (tmp_path / "start").touch()

        def has_settled() -> bool:
            views = {tuple(re.findall(r"(\d+) members, token (\d+)\n", worker.log)[-1:]) for worker in workers}
            has_run = any("runs the job" in worker.log for worker in workers)
            return has_run and len(views) == 1 and [count for count, _ in views.pop()] == ["4"]

        eventually(has_settled, "the job has run, and all workers name the same leader")
        (tmp_path / "stop").touch()
        assert [worker.process.wait(60) for worker in workers] == [0] * 4
        assert sum(worker.log.count("runs the job") for worker in workers) == 1


def test_flask_workers_are_members(programs: Programs, tmp_path: Path) -> None:
    port = programs.port()
    command = find_command("gunicorn", {"8001": str(port)})
    programs.start("gunicorn", *command, "--config", str(tmp_path / "gunicorn.conf.py"))
    wait_for_members(8001, port)


def test_callback_receives_the_event(open_page: OpenPage) -> None:
    open_page(PAGE).run("prices.py", exact=True)
