"""Servers in child processes on loopback: for a local cluster, a demonstration, tests and measurements."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

#: After SIGTERM; then a child is killed.
STOP_SECONDS_MAX: Final = 15.0
#: A start reads the rows of a large store: a million in a second.
READY_SECONDS_MAX: Final = 120.0
_POLL_SECONDS: Final = 0.02
_LOG_LINES_SHOWN: Final = 10


class ChildError(Exception):
    """A child did not start, or ended; the message has the end of its log."""


class Child:
    """A server that writes a JSON file once it is ready, and stops when its standard input ends.

    So it does not outlive this process, even if that is killed. It may be started again after it has ended.

    Args:
        directory: of this child only; its name is the name of the child.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.name = directory.name
        self.log_path = directory / "log"
        self.ready_path = directory / "ready.json"
        self.ready: dict[str, Any] = {}
        """The content of that file at the last start."""
        self.process: subprocess.Popen[bytes] | None = None
        self.prefix: list[str] = []
        """Words before the command line, such as ``["nice"]``."""

    def spawn(self, command: Sequence[str]) -> None:
        """Start a module of Python, ``["gossiper_tools.kvstore", "serve", ...]``, and do not wait."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.ready_path.unlink(missing_ok=True)
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(  # noqa: S603 - this Python
                [*self.prefix, sys.executable, "-m", *command],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                process_group=0,  # Ctrl-C reaches this process only
            )

    @property
    def is_running(self) -> bool:
        """False before the start and after the end."""
        return self.process is not None and self.process.poll() is None

    def is_ready(self) -> bool:
        """True once the child serves.

        Raises:
            ChildError: it has ended.
        """
        if not self.is_running:
            raise ChildError(f"{self.name} did not start; its log ({self.log_path}) ends with:\n{self.log_end()}")
        try:
            self.ready = json.loads(self.ready_path.read_text())
        except FileNotFoundError:
            return False
        return True

    def signal(self, number: int) -> None:
        """Send a signal, if the child runs."""
        if self.process is not None and self.is_running:
            self.process.send_signal(number)

    def tell(self, order: str) -> None:
        """Write a line to the standard input of the child."""
        if self.process is not None and self.process.stdin is not None:
            self.process.stdin.write(order.encode() + b"\n")
            self.process.stdin.flush()

    def wait(self, seconds_max: float = STOP_SECONDS_MAX) -> int:
        """Wait for the end, kill the child after ``seconds_max``, and return the exit status."""
        if self.process is None:
            return 0
        try:
            self.process.wait(seconds_max)
        except subprocess.TimeoutExpired:
            self.process.kill()
        if self.process.stdin is not None:
            self.process.stdin.close()
        return self.process.wait()

    def stop(self) -> int:
        """Ask the child to stop, and return the exit status."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> None:
        """End the child with SIGKILL: it cannot say goodbye."""
        self.signal(signal.SIGKILL)
        self.wait()

    def log_end(self) -> str:
        """The last lines of the log, over all starts."""
        lines = self.log_path.read_text(errors="replace").splitlines() if self.log_path.exists() else []
        return "\n".join(lines[-_LOG_LINES_SHOWN:])


def wait_until(holds: Callable[[], object], what: str, seconds_max: float = READY_SECONDS_MAX) -> None:
    """Return once ``holds()`` is true.

    Raises:
        ChildError: it was not true in time; the message is ``what``.
    """
    ends_at = time.monotonic() + seconds_max
    while not holds():
        if time.monotonic() > ends_at:
            load, processors = os.getloadavg()[0], os.cpu_count() or 1
            busy = f"; this machine is busy (load {load:.0f}, {processors} processors), try again later"
            raise ChildError(f"after {seconds_max:g} s: {what}{busy * (load > 1.5 * processors)}")
        time.sleep(_POLL_SECONDS)


def reserve_port(port: int = 0) -> socket.socket:
    """A free port on loopback, or this one. While the socket is open, no other program gets the port by chance.

    A child can listen on it all the same, as Linux allows. On other systems the socket is closed already.

    Raises:
        OSError: another program listens on the port.
    """
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        reserved.bind(("127.0.0.1", port))
    except OSError:
        reserved.close()
        raise
    return reserved
