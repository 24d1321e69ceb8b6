"""A terminal that runs the ``console`` blocks of a page, and compares the output with what the page shows."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from pages import assert_output_matches, find_code_blocks, parse_session

from gossiper_tools.kvstore.cli import main as kvstore
from gossiper_tools.nodetool.main import main as nodetool

WAIT_SECONDS = 120
_PROGRAMS: dict[str, Callable[[Sequence[str]], int]] = {"nodetool": nodetool, "kvstore": kvstore}


def _sort_nodes(output: str) -> str:
    """Sort the rows of ``nodetool status`` by state, because their real order depends on the ports."""
    return re.sub(
        r"(?m)(?:^[UD?][NLJM?]  .*\n)+", lambda rows: "".join(sorted(rows[0].splitlines(keepends=True))), output
    )


class Walkthrough:
    """The commands of one page. ``nodetool`` and ``kvstore`` run in this process, and all others in a shell.

    Attributes:
        substitutions: The words of the page, such as ports, and the values that they have in this test.
        default_options: The options that point each program to the test's node instead of the default one.
    """

    def __init__(self, page: str, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.page, self._directory, self._capsys = page, directory, capsys
        self.substitutions: dict[str, str] = {}
        self.default_options: dict[str, list[str]] = {}
        self.remaining = [step for block in find_code_blocks(page, "console") for step in parse_session(block)]

    def substitute(self, text: str) -> str:
        return re.sub(r"[0-9a-f-]{36}|\w+", lambda word: self.substitutions.get(word[0], word[0]), text)

    def take(self, with_text: str) -> tuple[str, str]:
        """Remove the first remaining command that contains ``with_text``, and return it with its documented output."""
        step = next((step for step in self.remaining if with_text in step[0]), None)
        assert step is not None, f"{self.page} has no further command with {with_text!r}"
        self.remaining.remove(step)
        return step

    def run(self, with_text: str, *, exact: bool = False, status: int = 0, retry: bool = False) -> str:
        """Run the first remaining command that contains ``with_text``, check its result, and return its output.

        With ``retry``, the command is repeated until the cluster has reached the state that the page shows.
        """
        command, documented = self.take(with_text)
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            actual_status, output = self.execute(command)
            try:
                assert actual_status == status, output
                assert_output_matches(_sort_nodes(self.substitute(documented)), _sort_nodes(output), exact=exact)
            except AssertionError:
                if not retry or time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
            else:
                return output

    def execute(self, command: str) -> tuple[int, str]:
        """Return the exit status and the output of a documented command."""
        if loop := re.fullmatch(r"for n in (.+); do (.+); done", command):
            results = [self.execute(loop[2].replace("$n", value)) for value in loop[1].split()]
            return max(status for status, _ in results), "".join(output for _, output in results)
        command = self.substitute(command)
        head, _, pipeline = command.partition(" || ")[0].partition(" | ")
        program, *arguments = shlex.split(head)
        if program not in _PROGRAMS:
            return self._run_shell(re.sub(r"^python ", f"{shlex.quote(sys.executable)} ", command), "")
        # The last occurrence of an option wins, and kvstore accepts options only after the command.
        position = int(program == "kvstore")
        arguments[position:position] = self.default_options.get(program, [])
        self._capsys.readouterr()
        status = _PROGRAMS[program](arguments)
        out, err = self._capsys.readouterr()
        return self._run_shell(pipeline, out) if pipeline and not status else (status, err + out)

    def _run_shell(self, command: str, stdin: str) -> tuple[int, str]:
        result = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=self._directory,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )
        return result.returncode, result.stdout + (result.stderr if result.returncode else "")
