"""The ``gossiper`` command: usage and configuration in this process, members as processes of their own."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from gossiper import (
    EndpointDead,
    EndpointJoined,
    EndpointRestarted,
    EndpointView,
    Event,
    EventsMissed,
    Liveness,
    Query,
    StateChanged,
    UserEvent,
)
from gossiper.cli.main import load_config, main
from gossiper.cli.run import EventWriter, format_text_line
from gossiper.core.messages import VersionedValue
from gossiper.member.persistence import IDENTITY_NAME, MemberFiles
from gossiper.member.reports import event_to_dict
from peerkit.cli import format_json_line
from peerkit.rpc.channels import is_loopback

WAIT_SECONDS = 30.0
COMMAND = (sys.executable, "-m", "gossiper", "run")
LOCAL = ("--cluster-name", "test", "--listen", "127.0.0.1:0", "--interval", "0.1")


@dataclass(frozen=True)
class Ran:
    """How a command ended."""

    status: int
    out: str = ""
    err: str = ""


Run = Callable[..., Ran]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def gossiper(*args: str) -> Ran:
        capsys.readouterr()
        status = main(list(args))
        return Ran(status, *capsys.readouterr())

    return gossiper


# -- usage and configuration ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [(), ("run", "--help"), ("generation", "show", "--help")])
def test_help_has_examples(run: Run, command: tuple[str, ...]) -> None:
    ran = run(*command)
    assert (ran.status, ran.err) == (0, "")
    assert "Examples:\n    gossiper " in ran.out


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("rum", "'rum' is not a command of gossiper; did you mean 'run'? See 'gossiper --help'."),
        ("generation show", "Missing option '--data'. See 'gossiper generation show --help'."),
        ("run --set role", "Invalid value for '--set': expected KEY=VALUE, got 'role'. See 'gossiper run --help'."),
        ("run --admin x", "Invalid value for '--admin': 'x' is not host:port. See 'gossiper run --help'."),
        ("run --config /none.toml", "/none.toml: cannot be read: No such file or directory"),
    ],
)
def test_wrong_usage_is_one_line(run: Run, arguments: str, line: str) -> None:
    assert run(*arguments.split()) == Ran(2, "", f"gossiper: {line}\n")


def test_all_faults_are_named_at_once_as_people_know_them(run: Run, tmp_path: Path) -> None:
    assert run("run", "--listen", "foo", "--interval", "0", "--seed", "bar").err.splitlines() == [
        "gossiper: --cluster-name: is required and must be a string",
        "gossiper: --listen: 'foo' is not host:port",
        "gossiper: --seed: 'bar' is not host:port",
        "gossiper: --interval: must be between 0.01 and 3600.0, got 0.0",
    ]
    file = tmp_path / "node.toml"
    file.write_text('cluster_name = 7\nlisten = "127.0.0.1:0"\nphi_treshold = 8\nrack = ""\n')
    assert run("run", "--config", str(file), "--interval", "0").err.splitlines() == [
        f"gossiper: {file}: cluster_name: must be a string, got 7",
        f"gossiper: {file}: phi_treshold: unknown key; did you mean phi_threshold?",
        f"gossiper: {file}: rack: must be a non-empty printable string, got ''",
        "gossiper: --interval: must be between 0.01 and 3600.0, got 0.0",
    ]


def test_options_win_over_the_file_and_values_to_publish_are_merged(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'cluster_name = "test"\nlisten = "127.0.0.1:0"\nrejoin = true\ndata_dir = "data"\n'
        '[states]\nrole = "db"\nzone = "x"\n'
    )
    config = load_config(file, {"rack": "r2", "states": {"zone": "y"}}, {})
    assert (config.rejoin, config.rack, config.data_dir) == (True, "r2", tmp_path / "data")
    assert dict(config.states) == {"role": "db", "zone": "y"}


def test_version(run: Run) -> None:
    assert re.fullmatch(r"gossiper, version \d+\.\d+\.\d+\S*\n", run("--version").out)


# -- generation -------------------------------------------------------------------------------------------------------


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    with MemberFiles(tmp_path) as files:
        files.store_generation(1_700_000_000, "00000000-0000-4000-8000-000000000001")
    return tmp_path


def test_the_identity_of_a_node_is_shown(run: Run, data_dir: Path) -> None:
    command = ("generation", "show", "--data", str(data_dir))
    assert run(*command).out.splitlines() == [
        "generation: 1700000000 (2023-11-14T22:13:20.000Z)",
        "host id:    00000000-0000-4000-8000-000000000001",
    ]
    assert json.loads(run(*command, "--output", "json").out) == {
        "schema_version": 1,
        "generation": 1_700_000_000,
        "generation_time": "2023-11-14T22:13:20.000Z",
        "host_id": "00000000-0000-4000-8000-000000000001",
    }
    with MemberFiles(data_dir) as files:
        files.load()
        ran = run(*command)
    assert ran.status == 1
    assert f"{data_dir} is in use by another node" in ran.err
    (data_dir / IDENTITY_NAME).unlink()
    assert run(*command) == Ran(1, "", f"gossiper: no node has run in {data_dir}\n")


@pytest.mark.parametrize("damage", ["other bytes", "a pipe"])
def test_a_damaged_identity_is_named_and_can_be_moved_away(run: Run, data_dir: Path, damage: str) -> None:
    file = data_dir / IDENTITY_NAME
    if damage == "a pipe":  # whoever reads it waits for ever
        file.unlink()
        os.mkfifo(file)
    else:
        file.write_bytes(file.read_bytes().replace(b"17", b"18"))
    reset = f"gossiper generation reset --data {data_dir}"
    for command in (("generation", "show", "--data", str(data_dir)), ("run", *LOCAL, "--data", str(data_dir))):
        ran = run(*command)
        assert (ran.status, ran.err.count("\n")) == (1, 1)
        assert reset in ran.err
    assert run(*reset.split()[1:]).out == f"moved to {file}.corrupt; the next start gets a new host id\n"
    assert not file.exists()
    assert run(*reset.split()[1:]).out == f"nothing to reset: no node has run in {data_dir}\n"
    assert json.loads(run(*reset.split()[1:], "--output", "json").out) == {"schema_version": 1, "moved_to": None}


# -- the lines of events ----------------------------------------------------------------------------------------------

ENDPOINT = "127.0.0.1:7001"


def view(generation: int = 5, **states: str) -> EndpointView:
    values = {key: VersionedValue(16, value) for key, value in {"HOST_ID": "h-1", **states}.items()}
    return EndpointView(ENDPOINT, generation, 1, 16, 100, Liveness.ALIVE, values)


@pytest.mark.parametrize(
    ("event", "line"),
    [
        (EndpointJoined(ENDPOINT, view()), "joined 127.0.0.1:7001 generation=5 host_id=h-1"),
        (
            EndpointDead(ENDPOINT, view(), view(), "convicted"),
            "dead 127.0.0.1:7001 generation=5 host_id=h-1 reason=convicted",
        ),
        (
            EndpointRestarted(ENDPOINT, view(), view(9)),
            "restarted 127.0.0.1:7001 generation=9 host_id=h-1 generation_before=5",
        ),
        (
            StateChanged(ENDPOINT, view(), view(role="d\x1bb"), ("role", "zone")),
            "changed 127.0.0.1:7001 role=d\\x1bb zone deleted",
        ),
        (EventsMissed(7), "missed count=7"),
        (UserEvent(ENDPOINT, "deploy", b"v\xff"), "user_event 127.0.0.1:7001 name=deploy payload=v\\xff"),
        (Query(ENDPOINT, "load"), "query 127.0.0.1:7001 name=load payload="),
    ],
)
def test_every_event_is_one_line(event: Event, line: str) -> None:
    stamped = {"time": "2026-01-02T03:04:05.678Z", **event_to_dict(event)}
    assert format_text_line(stamped) == f"2026-01-02T03:04:05.678Z {line}"
    content = json.loads(format_json_line(stamped))
    assert (content["schema_version"], content["event"]) == (1, line.split(maxsplit=1)[0])


@pytest.fixture
def replace_stdout(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[io.TextIOWrapper], None]]:
    files: list[io.TextIOWrapper] = []

    def replace(file: io.TextIOWrapper) -> None:
        files.append(file)
        monkeypatch.setattr(sys, "stdout", file)

    yield replace
    with suppress(OSError):
        files[0].close()


async def test_characters_that_the_output_does_not_have_are_escaped(
    replace_stdout: Callable[[io.TextIOWrapper], None],
) -> None:
    written = io.BytesIO()
    replace_stdout(io.TextIOWrapper(written, encoding="latin-1"))
    await EventWriter(as_json=False).write_event({"event": "changed", "endpoint": None, "values": {"city": "Łódź"}})
    assert written.getvalue().endswith(b" changed city=\\u0141\xf3d\\u017a\n")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has a disk that is always full")
async def test_a_full_disk_costs_lines_and_is_said_once(
    replace_stdout: Callable[[io.TextIOWrapper], None], caplog: pytest.LogCaptureFixture
) -> None:
    replace_stdout(Path("/dev/full").open("w"))  # noqa: SIM115, ASYNC230 - closed by the fixture
    output = EventWriter(as_json=True)
    for _ in range(3):
        await output.write_event({"event": "missed", "count": 1})
    assert ["No space left on device" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize(
    ("host", "expected"), [("127.0.0.1", True), ("::1", True), ("localhost", True), ("0.0.0.0", False), ("db1", False)]
)
def test_loopback(host: str, expected: bool) -> None:
    assert is_loopback(host) is expected


# -- members ----------------------------------------------------------------------------------------------------------


@dataclass
class Member:
    """A process of ``gossiper run --output json``, and what it has printed."""

    process: asyncio.subprocess.Process
    lines: list[dict[str, Any]] = field(default_factory=list)

    async def until(self, **wanted: Any) -> dict[str, Any]:
        """The first line, printed or to come, that has these fields."""
        async with asyncio.timeout(WAIT_SECONDS):
            for line in self.lines:
                if wanted.items() <= line.items():
                    return line
            assert self.process.stdout is not None
            while text := await self.process.stdout.readline():
                self.lines.append(json.loads(text))
                if wanted.items() <= self.lines[-1].items():
                    return self.lines[-1]
        raise AssertionError(f"it ended, and had printed {self.lines}")

    async def end(self) -> tuple[int | None, str]:
        """Wait for its end; exit status and standard error."""
        out, err = await asyncio.wait_for(self.process.communicate(), WAIT_SECONDS)
        self.lines += [json.loads(line) for line in (out or b"").splitlines()]
        return self.process.returncode, err.decode()

    async def terminate(self) -> tuple[int | None, str]:
        """Send SIGTERM, and wait for its end."""
        self.process.terminate()
        return await self.end()


@asynccontextmanager
async def member(*arguments: str, stdout: int = asyncio.subprocess.PIPE) -> AsyncIterator[Member]:
    process = await asyncio.create_subprocess_exec(
        *COMMAND, "--output", "json", *arguments, stdout=stdout, stderr=asyncio.subprocess.PIPE
    )
    try:
        yield Member(process)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


@pytest.mark.process
async def test_members_meet_and_nodetool_sees_them(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(member(*LOCAL, "--admin", "127.0.0.1:0"))
        started = await first.until(event="started")
        second = await stack.enter_async_context(
            member(*LOCAL, "--seed", started["endpoint"], "--data", str(tmp_path), "--set", "role=db")
        )
        other = await second.until(event="started")
        joined = await first.until(event="joined", endpoint=other["endpoint"])
        assert (joined["host_id"], joined["generation"]) == (other["host_id"], other["generation"])
        await first.until(event="alive", endpoint=other["endpoint"])
        nodetool = (sys.executable, "-m", "gossiper_tools.nodetool", "-p", started["admin"].rpartition(":")[2])
        status = await asyncio.create_subprocess_exec(*nodetool, "status", stdout=asyncio.subprocess.PIPE)
        out, _ = await asyncio.wait_for(status.communicate(), WAIT_SECONDS)
        assert out.count(b"\nUN  127.0.0.1:") == 2

        assert await second.terminate() == (0, "")
        assert second.lines[-1]["event"] == "stopped"
        assert (await first.until(event="dead", endpoint=other["endpoint"]))["reason"] == "shutdown"
        first.process.send_signal(signal.SIGINT)
        assert await first.end() == (0, "")
    with MemberFiles(tmp_path) as files:
        assert files.load().generation == other["generation"]


@pytest.mark.process
async def test_a_killed_process_is_convicted_and_one_that_stood_still_comes_back() -> None:
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(member(*LOCAL))
        seed = (await first.until(event="started"))["endpoint"]
        killed, stopped = [await stack.enter_async_context(member(*LOCAL, "--seed", seed)) for _ in range(2)]
        endpoints = [(await each.until(event="started"))["endpoint"] for each in (killed, stopped)]
        for endpoint in endpoints:
            await first.until(event="alive", endpoint=endpoint)
        killed.process.kill()
        stopped.process.send_signal(signal.SIGSTOP)
        for endpoint in endpoints:
            assert (await first.until(event="dead", endpoint=endpoint))["reason"] == "convicted"
        await asyncio.sleep(2)  # the pause is the fault itself
        first.lines.clear()
        stopped.process.send_signal(signal.SIGCONT)
        await first.until(event="alive", endpoint=endpoints[1])
        status, said = await stopped.terminate()
        assert status == 0
        assert re.match(r"\S+ \S+ WARNING gossiper\S+: this process stood still for ", said)


@pytest.mark.process
async def test_a_member_that_was_removed_while_it_was_dead_says_why_and_fails(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(member(*LOCAL, "--admin", "127.0.0.1:0"))
        started = await first.until(event="started")
        victim = (*LOCAL, "--seed", started["endpoint"], "--data", str(tmp_path))
        killed = await stack.enter_async_context(member(*victim))
        endpoint = (await killed.until(event="started"))["endpoint"]
        await first.until(event="alive", endpoint=endpoint)
        killed.process.kill()
        await first.until(event="dead", endpoint=endpoint)
        port = started["admin"].rpartition(":")[2]
        await asyncio.create_subprocess_exec(
            sys.executable, "-m", "gossiper_tools.nodetool", "-p", port, "assassinate", "--force", endpoint
        )
        assert (await first.until(event="removed", endpoint=endpoint))["removed_by"] == started["host_id"]
        back = await stack.enter_async_context(member(*victim, "--listen", endpoint))
        status, said = await back.end()
        assert status == 1
        assert "was removed from the cluster by" in said.splitlines()[-1]


@pytest.mark.process
async def test_a_second_signal_ends_it_at_once(tmp_path: Path) -> None:
    settings = tmp_path / "node.toml"
    settings.write_text("shutdown_grace_seconds = 600\nrpc_timeout_seconds = 600\nphi_threshold = 1000\n")
    async with member("--config", str(settings), *LOCAL) as patient:
        started = await patient.until(event="started")
        async with member(*LOCAL, "--seed", started["endpoint"]) as frozen:
            await patient.until(event="alive")
            frozen.process.send_signal(signal.SIGSTOP)
            patient.process.send_signal(signal.SIGINT)
            # It says so before it waits for the peer that cannot answer.
            await patient.until(event="changed", endpoint=started["endpoint"])
            patient.process.send_signal(signal.SIGINT)
            assert await patient.end() == (130, "")


@pytest.mark.process
@pytest.mark.parametrize("option", ["--listen", "--admin"])
async def test_a_port_in_use_is_one_line(option: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        taken = f"127.0.0.1:{listener.getsockname()[1]}"
        async with member(*LOCAL, option, taken) as refused:
            status, said = await refused.end()
    assert (status, refused.lines, said.count("\n")) == (1, [], 1)
    assert f"cannot listen on {taken}" in said


@pytest.mark.process
@pytest.mark.parametrize("reader", ["gone", "hangs"])
async def test_a_member_ends_whatever_becomes_of_the_reader_of_its_events(reader: str) -> None:
    read, write = os.pipe()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
    if reader == "hangs":
        os.set_blocking(write, False)
        with suppress(BlockingIOError):
            while True:
                os.write(write, b"x" * 512)
        os.set_blocking(write, True)
    else:
        os.close(read)
    async with member(*LOCAL, "--listen", endpoint, stdout=write) as unread:
        os.close(write)
        if reader == "hangs":
            async with member(*LOCAL, "--seed", endpoint) as other:
                await other.until(event="alive", endpoint=endpoint)
            unread.process.terminate()
        status, said = await unread.end()
    if reader == "hangs":
        os.close(read)
    assert (status, said) == (0 if reader == "hangs" else 141, "")
