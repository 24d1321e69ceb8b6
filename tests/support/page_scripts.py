"""Helpers that run the programs of a guide in threads, which costs far less CPU time than a process for each."""

from __future__ import annotations

import io
import queue
import re
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest
from pages import assert_output_matches, find_code_blocks, parse_session, read_page

from gossiper import Gossiper
from gossiper_tools.kvstore.devcluster.children import reserve_port

WAIT_SECONDS_MAX = 60.0


def find_files(page: str) -> dict[str, str]:
    """Return the Python blocks of ``page`` by file name. Each must follow a comment ``<!-- file: NAME -->``."""
    files = dict(re.findall(r"(?s)<!-- file: (\S+) -->\n```python\n(.*?)```", read_page(page)))
    assert list(files.values()) == find_code_blocks(page), f"a Python block of {page} has no file name"
    return files


def find_sessions(page: str) -> list[tuple[str, str]]:
    """Return all commands in the ``console`` blocks of ``page``, each with its documented output."""
    return [step for block in find_code_blocks(page, "console") for step in parse_session(block)]


def find_commands(page: str) -> list[str]:
    """Return the commands in the ``sh`` blocks of ``page``, which show no output, without their comments."""
    return [line.partition(" #")[0].strip() for line in "".join(find_code_blocks(page, "sh")).splitlines()]


def wait_for_output(documented: str, get_output: Callable[[], str], *, exact: bool = False) -> None:
    """Call ``get_output`` until it returns the documented output, and fail with the difference at the deadline."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        output = get_output()
        try:
            assert_output_matches(documented, output, exact=exact)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
        else:
            return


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
        self._thread.join(WAIT_SECONDS_MAX)
        assert not self._thread.is_alive(), f"the program did not finish (output: {self.output!r})"
        return self.output

    def stop(self) -> None:
        """Close the program's input and stop its gossiper, in place of Ctrl-C."""
        self._lines.put(None)
        if isinstance(gossiper := self._namespace.get("g"), Gossiper):
            gossiper.stop()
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


class Scripts:
    """A launcher for the programs of one page. They form a cluster of their own, with a short gossip interval."""

    def __init__(self, page: str, monkeypatch: pytest.MonkeyPatch, exit_stack: ExitStack) -> None:
        self.files = find_files(page)
        self._exit_stack = exit_stack
        port = exit_stack.enter_context(reserve_port()).getsockname()[1]
        monkeypatch.setenv("GOSSIPER_CLUSTER_NAME", uuid.uuid4().hex)
        monkeypatch.setenv("GOSSIPER_LISTEN", f"127.0.0.1:{port}-{port + 9}")
        monkeypatch.setenv("GOSSIPER_INTERVAL_SECONDS", "0.1")

    def start(self, name: str) -> Script:
        """Start the program ``name``, which is stopped at the end of the test."""
        script = Script(self.files[name])
        self._exit_stack.callback(script.stop)
        return script

    def run(self, name: str) -> str:
        """Run the program ``name`` to its end, and return its output."""
        return self.start(name).wait()
