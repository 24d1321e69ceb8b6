"""Runs the ``console`` blocks of a page in the current directory, with the project's commands in this process."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from string import Template

from pages import assert_output_matches, find_code_blocks, parse_session


class Shell:
    """A minimal shell that remembers variables and the last exit status.

    Args:
        programs: The ``main`` function of each command that runs in this process, which saves starting Python.
        replacements: Texts to replace in each command, such as the address of a server.
    """

    def __init__(
        self, programs: Mapping[str, Callable[[list[str]], int]], replacements: Mapping[str, str] | None = None
    ) -> None:
        self.variables: dict[str, str] = {}
        self.status = 0
        self._programs = programs
        self._replacements = {"python ": f"{shlex.quote(sys.executable)} ", **(replacements or {})}

    def run(self, command: str) -> str:
        """Run ``command``, and return its standard output and standard error. An external command must succeed."""
        for old, new in self._replacements.items():
            command = command.replace(old, new)
        program, *arguments = shlex.split(command.removeprefix("export "))
        if command == "echo $?":
            return f"{self.status}\n"
        if assignment := re.fullmatch(r"(\w+)=(.*)", program):
            self.variables[assignment[1]] = assignment[2]
            return ""
        if program in self._programs:
            buffer = BytesIO()  # Some commands write bytes.
            output = TextIOWrapper(buffer, "utf-8", write_through=True)
            with redirect_stdout(output), redirect_stderr(output):
                self.status = self._programs[program]([Template(word).substitute(self.variables) for word in arguments])
            return buffer.getvalue().decode()
        result = subprocess.run(
            ["sh", "-c", f"exec 2>&1; {command}"],
            env=os.environ | self.variables,
            stdout=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )
        self.status = result.returncode
        assert self.status == 0, f"{command}: {result.stdout}"
        return result.stdout


def read_commands(page: str) -> list[tuple[str, str]]:
    """Return the commands in all ``console`` blocks of ``page``, each with its documented output."""
    return [entry for block in find_code_blocks(page, "console") for entry in parse_session(block)]


def check_page(page: str, run: Callable[[str], str], *, exact: bool = True) -> None:
    """Assert that ``run`` returns the documented output for each command of ``page``."""
    for command, documented in read_commands(page):
        assert_output_matches(documented, run(command), exact=exact)
