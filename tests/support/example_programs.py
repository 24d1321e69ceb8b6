"""Helpers that run the programs in examples/ as real processes."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import httpx

from gossiper_tools.kvstore.devcluster.children import reserve_port

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
#: The state of a listening socket in ``/proc/net/tcp``.
_LISTENING = "0A"


class Program:
    """A Python command that runs in ``directory``, in its own process group."""

    def __init__(self, log: Path, directory: Path, *command: str, **environment: str) -> None:
        self._log = log
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, *command],
                cwd=directory,
                env={**os.environ, "PYTHONPATH": f"{EXAMPLES.parent}:{log.parent}", **environment},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return self._log.read_text()

    def list_listening_ports(self) -> set[int]:
        """Return the TCP ports on which the processes of this program listen. Works only on Linux."""
        files = set()
        for descriptors in Path("/proc").glob("[0-9]*/fd"):
            with suppress(ProcessLookupError, FileNotFoundError):
                if os.getpgid(int(descriptors.parent.name)) == self.process.pid:
                    files |= {os.path.realpath(path).rpartition("/")[2] for path in descriptors.iterdir()}
        rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
        return {int(row[1][-4:], 16) for row in rows if row[3] == _LISTENING and f"socket:[{row[9]}]" in files}

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(f"--- {self._log.name}\n{self.log}")  # noqa: T201 - shown only when the test fails


class Programs:
    """A launcher for one test's programs, whose nodes form a cluster with a gossip interval of 0.1 seconds."""

    def __init__(self, directory: Path, exit_stack: ExitStack) -> None:
        self._directory = directory
        self.working_directory = EXAMPLES
        self._exit_stack = exit_stack
        port = self._reserve_port()
        self._seed_ports = range(port, port + 20)
        ports = f"127.0.0.1:{port}-{self._seed_ports[-1]}"
        self.environment = {
            "GOSSIPER_LISTEN": ports,
            "GOSSIPER_SEEDS": ports,
            "GOSSIPER_JOIN_TIMEOUT_SECONDS": "3600",  # Startup must not wait for the unused seed ports.
            "GOSSIPER_INTERVAL_SECONDS": "0.1",
            "HOME": str(directory),  # gunicorn creates a socket in the home directory.
        }

    def port(self) -> int:
        """Reserve a port that is not a seed. A web server there would look like a stalled member."""
        port = self._reserve_port()
        while port in self._seed_ports:
            port = self._reserve_port()
        return port

    def _reserve_port(self) -> int:
        return self._exit_stack.enter_context(reserve_port())

    def start(self, name: str, *command: str, **environment: str) -> Program:
        program = Program(self._directory / name, self.working_directory, *command, **self.environment, **environment)
        self._exit_stack.callback(program.kill)
        return program


#: An HTTP client that opens a new connection for each request, so that any worker can accept it.
CLIENT = httpx.Client(timeout=5, headers={"connection": "close"})


def request_json(method: str, url: str, **options: Any) -> Any:
    """Send a request and return its JSON response, or None if the request failed."""
    with suppress(httpx.TransportError):
        response = CLIENT.request(method, url, **options)
        if response.is_success:
            return response.json()
    return None
