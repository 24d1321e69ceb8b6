"""Runs the commands and the programs of a page, and compares their output with what the page shows.

The project's commands run in this process and the page's programs in threads, which costs far less CPU time than a
process for each. All other commands run in a shell. The ``open_page`` fixture creates a runner::

    guide = open_page("kvstore.md")
    guide.substitutions = {"9042": str(port)}
    guide.run("kvstore get", retry=True)
"""

import io
import queue
import re
import shlex
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import pytest
from pages import assert_output_matches, find_files, find_sessions

from gossiper import Gossiper
from gossiper.cli.main import main as gossiper
from gossiper_tools.kvstore.cli import main as kvstore
from gossiper_tools.kvstore.devcluster.children import reserve_port
from gossiper_tools.nodetool.main import main as nodetool

WAIT_SECONDS = 120
_PROGRAMS: dict[str, Callable[[list[str]], int]] = {
    "gossiper": gossiper,
    "kvstore": kvstore,
    "nodetool": nodetool,
}


def _retry[T](check: Callable[[], T]) -> T:
    """Call ``check`` until its assertions hold, and fail with the last error at the deadline."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def wait_for_output(documented: str, get_output: Callable[[], str]) -> None:
    """Wait until ``get_output`` returns the documented output."""
    _retry(lambda: assert_output_matches(documented, get_output()))


def _sort_nodes(output: str) -> str:
    """Sort the rows of ``nodetool status`` by state, because their real order depends on the ports."""
    return re.sub(
        r"(?m)(?:^[UD?][NLJM?]  .*\n)+", lambda rows: "".join(sorted(rows[0].splitlines(keepends=True))), output
    )


def _run_shell(command: str, stdin: str = "") -> tuple[int, str]:
    result = subprocess.run(
        ["/bin/sh", "-c", command],
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=WAIT_SECONDS,
        check=False,
    )
    return result.returncode, result.stdout


class Script:
    """A program that runs in a thread, with its own ``print`` and ``input``. It must name its gossiper ``g``."""

    def __init__(self, source: str) -> None:
        self._output = io.StringIO()
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._errors: list[Exception] = []
        self._namespace: dict[str, Any] = {
            "__name__": "__main__",
            "print": partial(print, file=self._output),
            "input": self._read_line,
        }
        self._thread = threading.Thread(target=self._run, args=(source,), daemon=True)
        self._thread.start()

    @property
    def output(self) -> str:
        """The output so far. An exception of the program is raised here."""
        if self._errors:
            raise self._errors[0]
        return self._output.getvalue()

    def enter(self, line: str) -> None:
        """Type a line at the program's prompt."""
        self._lines.put(line)

    def wait(self) -> str:
        """Wait for the program to finish, and return its output."""
        self._thread.join(WAIT_SECONDS)
        assert not self._thread.is_alive(), f"the program did not finish (output: {self.output!r})"
        return self.output

    def stop(self) -> None:
        """Close the program's input and stop its gossiper, in place of Ctrl-C."""
        self._lines.put(None)
        if isinstance(member := self._namespace.get("g"), Gossiper):
            member.stop()
        self.wait()

    def _run(self, source: str) -> None:
        try:
            exec(source, self._namespace)
        except Exception as error:  # noqa: BLE001 - raised again in the test's thread
            self._errors.append(error)

    def _read_line(self, prompt: str) -> str:
        self._output.write(prompt)
        if (line := self._lines.get()) is None:
            raise EOFError
        return line


class PageRunner:
    """A terminal in the current directory, in which a reader follows one page.

    Attributes:
        files: The source of the page's programs, by file name.
        remaining: The commands of the page that have not run yet, each with its documented output.
        substitutions: Texts of the page, such as ports, and the values that they have in this test.
        default_options: The options to add to each of the project's commands, such as the port of the test's node.
    """

    def __init__(self, page: str, monkeypatch: pytest.MonkeyPatch, exit_stack: ExitStack) -> None:
        self._page, self._monkeypatch, self._exit_stack = page, monkeypatch, exit_stack
        self._has_cluster = False
        self.files = find_files(page)
        self.remaining = find_sessions(page)
        self.substitutions: dict[str, str] = {}
        self.default_options: dict[str, list[str]] = {}

    def substitute(self, text: str) -> str:
        """Apply the substitutions to ``text``. None of them matches a part of a word or of a number."""
        if not self.substitutions:
            return text
        alternatives = "|".join(map(re.escape, self.substitutions))
        return re.sub(rf"(?<!\w)(?:{alternatives})(?!\w)", lambda found: self.substitutions[found[0]], text)

    def take(self, with_text: str) -> tuple[str, str]:
        """Remove the first remaining command that contains ``with_text``, and return it with its documented output."""
        step = next((step for step in self.remaining if with_text in step[0]), None)
        assert step is not None, f"{self._page} has no further command with {with_text!r}"
        self.remaining.remove(step)
        return step

    def run(self, with_text: str, *, exact: bool = False, status: int = 0, retry: bool = False) -> str:
        """Run the first remaining command that contains ``with_text``, check its result, and return its output.

        With ``retry``, the command is repeated until the cluster has reached the state that the page shows.
        """
        command, documented = self.take(with_text)

        def check() -> str:
            actual_status, output = self.execute(command)
            assert actual_status == status, output
            assert_output_matches(_sort_nodes(self.substitute(documented)), _sort_nodes(output), exact=exact)
            return output

        return _retry(check) if retry else check()

    def execute(self, command: str) -> tuple[int, str]:
        """Run ``command`` to its end, and return its exit status and its output, including errors."""
        if loop := re.fullmatch(r"for n in (.+); do (.+); done", command):
            results = [self.execute(loop[2].replace("$n", value)) for value in loop[1].split()]
            return max(status for status, _ in results), "".join(output for _, output in results)
        return self._execute_simple_command(self.substitute(command))

    def start(self, command: str) -> Script:
        """Start ``python FILE ...`` for one of the page's programs, which is stopped at the end of the test."""
        if not self._has_cluster:
            self._configure_cluster()
        _, *arguments = shlex.split(command)
        self._monkeypatch.setattr(sys, "argv", arguments)
        script = Script(self.files[arguments[0]])
        self._exit_stack.callback(script.stop)
        return script

    def _configure_cluster(self) -> None:
        """Make the page's programs form a cluster of their own, with a short gossip interval."""
        port = self._exit_stack.enter_context(reserve_port())
        self._monkeypatch.setenv("GOSSIPER_CLUSTER_NAME", uuid.uuid4().hex)
        self._monkeypatch.setenv("GOSSIPER_LISTEN", f"127.0.0.1:{port}-{port + 9}")
        self._monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")
        self._has_cluster = True

    def _execute_simple_command(self, command: str) -> tuple[int, str]:
        head, _, pipeline = command.partition(" | ")
        program, *arguments = shlex.split(head.removeprefix("export "))
        if assignment := re.fullmatch(r"(\w+)=(.*)", program):
            self._monkeypatch.setenv(assignment[1], assignment[2])
            return 0, ""
        if program == "python":
            return 0, self.start(command).wait()
        if ">" in arguments:  # The program must see the file as its standard output.
            return _run_shell(f"PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH {command}")
        if program not in _PROGRAMS:
            return _run_shell(command)
        status, output = self._run_program(program, arguments)
        return _run_shell(pipeline, output) if pipeline and not status else (status, output)

    def _run_program(self, program: str, arguments: list[str]) -> tuple[int, str]:
        # The last occurrence of an option wins, and only nodetool accepts options before its subcommand.
        position = 0 if program == "nodetool" else 1
        arguments[position:position] = self.default_options.get(program, [])
        buffer = io.BytesIO()  # Some commands write bytes.
        output = io.TextIOWrapper(buffer, "utf-8", write_through=True)
        with redirect_stdout(output), redirect_stderr(output):
            status = _PROGRAMS[program](arguments)
        return status, buffer.getvalue().decode()


OpenPage: TypeAlias = Callable[[str], PageRunner]
