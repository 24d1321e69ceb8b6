"""Runs the programs in docs/shared-map.md and docs/calls.md."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
from example_programs import Programs
from page_runner import OpenPage
from pages import find_commands
from skips import find_program

pytestmark = pytest.mark.slow


def test_flags_survive_their_process(open_page: OpenPage) -> None:
    guide = open_page("shared-map.md")
    guide.run("flags.py")
    guide.run("flags.py")


def test_flags_survive_the_kill_of_gunicorn(open_page: OpenPage, tmp_path: Path) -> None:
    find_program("curl")
    guide = open_page("shared-map.md")
    for name, source in guide.files.items():
        (tmp_path / name).write_text(source)
    with ExitStack() as exit_stack:
        programs = Programs(tmp_path, exit_stack)
        guide.substitutions = {"8000": str(programs.port())}
        _, command = map(guide.substitute, find_commands("shared-map.md"))
        arguments = ["-m", *command.split(), "--chdir", str(tmp_path), "--config", str(tmp_path / "gunicorn.conf.py")]
        server = programs.start("first", *arguments)
        guide.run("PATCH", retry=True)
        server.kill()
        programs.start("second", *arguments)
        guide.run("curl", retry=True)


def test_member_calls_its_handler(open_page: OpenPage) -> None:
    open_page("calls.md").run("counter.py")
