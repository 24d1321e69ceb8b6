"""Tries on Windows what a developer does first. Paths contain a space and "é", and pipes have a legacy code page."""

import asyncio
import ctypes
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from antientropy import LmdbRowStore, SharedMap
from gossiper import AsyncGossiper, Gossiper, LocalStateError
from gossiper.testing import BlockingCluster
from peerkit.files import replace_file

assert sys.platform == "win32"

ROOT = Path(__file__).parents[2]
#: A scan of 64 ports that waited for each refusal would take twice as long.
WAIT_SECONDS = 60
PRESS_CTRL_C = """import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])) and kernel.SetConsoleCtrlHandler(None, True)
assert kernel.GenerateConsoleCtrlEvent(0, 0)"""
Start = Callable[..., "Program"]


def wait_until(condition: Callable[[], object], describe: Callable[[], str] = str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.1)


class Program(subprocess.Popen[bytes]):
    """A Python process with a console of its own, whose output goes to a file."""

    def __init__(self, log: Path, *arguments: object) -> None:
        self._log = log
        with log.open("wb") as file:
            command, flags = [sys.executable, "-u", *map(str, arguments)], subprocess.CREATE_NO_WINDOW
            super().__init__(command, 0, stdin=subprocess.PIPE, stdout=file, stderr=file, creationflags=flags)

    def read(self) -> str:
        return self._log.read_text("cp1252")

    def _type_until(self, condition: Callable[[], bool], line: str) -> None:
        def is_done() -> bool:
            if line and self.stdin:
                with suppress(OSError):
                    self.stdin.write(f"{line}\n".encode("cp1252"))
            return condition()

        wait_until(is_done, self.read)

    def expect(self, text: str, typed: str = "") -> None:
        self._type_until(lambda: text in self.read(), typed)

    def finish(self, seconds: float = WAIT_SECONDS) -> str:
        self.communicate(timeout=seconds)
        assert (self.returncode, "Traceback" in self.read()) == (0, False), self.read()
        return self.read()

    def interrupt(self) -> str:
        subprocess.run([sys.executable, "-c", PRESS_CTRL_C, str(self.pid)], check=True, timeout=WAIT_SECONDS)
        self._type_until(lambda: self.poll() is not None, " ")  # Ctrl-C does not interrupt a read from a pipe.
        return self.finish()


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (home := tmp_path / "José Luis").mkdir()
    for name in "LOCALAPPDATA", "TEMP", "TMP":
        monkeypatch.setenv(name, str(home))
    return home


@pytest.fixture
def start(home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setenv("GOSSIPER_ISOLATED", "0")
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    monkeypatch.setenv("GOSSIPER_JOIN_TIMEOUT_SECONDS", "600")  # A member that waits for a closed port never joins.
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # Children would inherit it if Ctrl-C is ignored here.
    with ExitStack() as stack:

        def start(*arguments: object) -> Program:
            program = stack.enter_context(Program(home / f"{os.urandom(4).hex()}.log", *arguments))
            stack.callback(program.kill)
            return program

        yield start


def run_nodetool(start: Start, cluster: str, command: str) -> str:
    return start("-m", "gossiper_tools.nodetool", "--cluster", cluster, *command.split()).finish()


def test_refusals_are_slow() -> None:
    with pytest.raises(TimeoutError):
        socket.create_connection(("127.0.0.1", 7099), 0.3)


def test_shop_of_the_readme(start: Start, home: Path) -> None:
    code = (ROOT / "README.md").read_text("utf-8").split("<!-- file: shop.py -->\n```python\n")[1].split("```")[0]
    (home / "shop.py").write_text(code)
    first, second = start(home / "shop.py"), start(home / "shop.py")
    first.expect("is up")
    assert run_nodetool(start, "shop", "status --wait-alive 2").count("UN ") == 2
    second.expect("is up")
    for program in first, second:  # The explanation of a peer has a sparkline, whose blocks cp1252 lacks.
        endpoint = program.read().split(" is up")[0].split()[-1]
        assert "is UP" in run_nodetool(start, "shop", f"why {endpoint}")
    second.interrupt()
    first.expect("is down")
    first.interrupt()


def test_toy_stores(start: Start, home: Path) -> None:
    memory = start(ROOT / "examples/toy_store.py")
    memory.expect("Orléans", "put city Orléans\nget city")
    durable = start(ROOT / "examples/sqlite_store.py", home / "a.db")
    durable.expect("Orléans", "get city")
    assert "completed" in run_nodetool(start, "toy", "repair")
    memory.interrupt()
    durable.interrupt()


def test_member_skips_a_reserved_port_and_a_seed_that_is_off(start: Start, home: Path) -> None:
    code = """import asyncio, socket
from gossiper import AsyncGossiper
def bind(self, address, bind=socket.socket.bind):  # Reserving a port needs an administrator.
    if address[1] == 7100:
        raise OSError(0, "reserved", None, 10013)
    bind(self, address)
socket.socket.bind = bind
async def main():
    g = AsyncGossiper("ports", listen="127.0.0.1:7100-7101", seeds=["127.0.0.1:7099", "127.0.0.1:7101"])
    await g.start()
    await g.wait_joined()
    asyncio.get_running_loop().call_soon(print, "joined at", g.endpoint)
    await g.run_until_signal()
asyncio.run(main())"""
    member = start("-c", code)
    member.expect("joined at 127.0.0.1:7101")
    member.interrupt()


@pytest.mark.parametrize("has_linux_member", [False, True])
def test_gossiper_run(start: Start, home: Path, monkeypatch: pytest.MonkeyPatch, has_linux_member: bool) -> None:
    options = ["--cluster", "mixed", "--listen", "127.0.0.1:7000-7003", "--data-dir", home / "data", "--listen-web", 0]
    if has_linux_member:
        options += ["--seeds", os.environ.get("LINUX_MEMBER") or pytest.skip("only Wine has a Linux member beside it")]
        monkeypatch.setenv("GOSSIPER_SECRET", os.environ["LINUX_SECRET"])
    member = start("-m", "gossiper", "run", *options)
    member.expect("alive 127.0.0.1:7000" if has_linux_member else "started")
    assert "stopped" in member.interrupt()


def test_closed_output_ends_a_member(start: Start) -> None:
    command = [sys.executable, "-m", "gossiper", "run", "--cluster", "pipe", "--listen", "127.0.0.1:0"]
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as output:
        assert subprocess.run(command, stdout=output, check=False, timeout=WAIT_SECONDS).returncode == 141


def test_demo(start: Start) -> None:
    start("-m", "gossiper_tools.kvstore", "demo").finish(4 * WAIT_SECONDS)


def test_job_and_map_with_its_file_under_the_plugin(home: Path) -> None:
    for expected in None, True:
        g, runs = Gossiper("app", data_dir=home / "data"), list[Any]()
        flags = SharedMap(g, "flags", path=home / "maps")
        g.run_periodically("tick", runs.append, interval_seconds=1)
        g.run_periodically("report", runs.append, cron="0 3 * * *", timezone="Europe/Paris")
        with g:
            assert flags.get("sale") is expected
            flags["sale"] = True
            wait_until(runs.__len__)
            with pytest.raises(LocalStateError, match="in use"):
                asyncio.run(AsyncGossiper("app", data_dir=home / "data").start())


@pytest.mark.parametrize("name", ["Flags", "aux"])
def test_map_rejects_a_name_that_windows_takes_for_another_file(start: Start, home: Path, name: str) -> None:
    code = """import sys
from antientropy import MapError, SharedMap
from gossiper import Gossiper
for name in "flags", sys.argv[2]:
    flags = SharedMap(g := Gossiper("app"), name, path=sys.argv[1])
    try:
        with g:
            flags["sale"] = True
    except MapError as error:
        print(name, "failed:", error)"""
    output = start("-c", code, home, name).finish()
    assert (f"{name} failed" in output, "flags failed" in output, "rename" in output) == (True, False, True), output


def test_cluster_in_memory(blocking_cluster: BlockingCluster) -> None:
    first, second = blocking_cluster.start_node(), blocking_cluster.start_node()
    blocking_cluster.converged()
    assert first.is_alive(second.endpoint)


def test_empty_store_is_small(home: Path) -> None:
    LmdbRowStore(home / "é").close()
    assert (home / "é" / "data.mdb").stat().st_size <= 2**30


def test_file_is_replaced_once_its_reader_has_closed_it(home: Path) -> None:
    replace_file(path := home / "identity", b"old")
    threading.Timer(0.3, path.open("rb").close).start()
    replace_file(path, b"new\n")
    assert path.read_bytes() == b"new\n"
