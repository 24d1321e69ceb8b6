"""nodetool's help, and wrong usage: one line, exit status 2. No node is asked here."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import pytest

from antientropy.cli.main import antientropy
from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.nodetool.main import main, nodetool


@dataclass(frozen=True)
class Ran:
    status: int
    out: str
    err: str


Run = Callable[..., Ran]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def nodetool(*args: str) -> Ran:
        capsys.readouterr()
        status = main(list(args))
        return Ran(status, *capsys.readouterr())

    return nodetool


def test_without_arguments_it_shows_its_help(run: Run) -> None:
    ran = run()
    assert ran.status == 0
    assert ran.out.startswith("Usage: nodetool [OPTIONS] COMMAND ")
    assert (run("help")).out == ran.out
    assert (run("--help")).out == ran.out
    for line in (
        "0    done",
        "1    it was tried and failed",
        "2    wrong usage",
        "3    replicas differ",
        "4    partly done",
    ):
        assert line in ran.out
    assert "5    the node cannot be reached" in ran.out
    assert "130  interrupted" in ran.out


def pages(group: click.Group, name: str) -> Iterator[tuple[str, click.Context]]:
    """The command and all below it."""
    context = click.Context(group, info_name=name, terminal_width=78)
    yield name, context
    for child, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from pages(command, f"{name} {child}")
        elif not command.hidden:
            yield f"{name} {child}", click.Context(command, info_name=child, parent=context, terminal_width=78)


PAGES = [page for group in (nodetool, kvstore, gossiper, antientropy) for page in pages(group, str(group.name))]
#: Their output is a file, a log or a show.
WITHOUT_JSON = {"nodetool help", "kvstore serve", "kvstore demo"}


def test_every_command_can_answer_in_json() -> None:
    commands = {name: context.command for name, context in PAGES if not isinstance(context.command, click.Group)}
    lacking = {name for name, command in commands.items() if "--output" not in str([p.opts for p in command.params])}
    assert lacking == WITHOUT_JSON


@pytest.mark.parametrize(("name", "context"), PAGES)
def test_every_page_of_help_has_examples_and_reads_whole_at_80_columns(name: str, context: click.Context) -> None:
    text = context.get_help()
    assert max(map(len, text.splitlines())) <= 80
    assert "..." not in text.partition("\nCommands:")[2].partition("\n\n")[0], "a description is cut off"
    assert f"  {name.split(maxsplit=1)[0]} " in text.partition("Examples:\n")[2]


def test_help_of_a_command_can_be_asked_for_in_two_ways(run: Run) -> None:
    for command in (["why"], ["repair_admin", "list"]):
        assert run("help", *command).out == run(*command, "--help").out
        assert f"Usage: nodetool {' '.join(command)} " in run("help", *command).out


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["staus"], "'staus' is not a command of nodetool; did you mean 'status'? See 'nodetool --help'."),
        (["xyzzy"], "'xyzzy' is not a command of nodetool. See 'nodetool --help'."),
        (["version"], "'version' is not a command of nodetool. See 'nodetool --help'."),
        (["ring"], "'ring' is not a command of nodetool. See 'nodetool --help'."),
        (["drian"], "'drian' is not a command of nodetool. See 'nodetool --help'."),
        (["help", "repiar"], "'repiar' is not a command of nodetool; did you mean 'repair'? See 'nodetool --help'."),
        (
            ["-p", "0", "status"],
            "Invalid value for '-p' / '--port': '0' is not a port, a number from 1 to 65535. See 'nodetool --help'.",
        ),
        (
            ["status", "-p", "x"],
            (
                "Invalid value for '-p' / '--port': 'x' is not a port, a number from 1 to 65535. "
                "See 'nodetool status --help'."
            ),
        ),
        (
            ["-h", "10.0.0.1/x", "status"],
            (
                "Invalid value for '-h' / '--host': '10.0.0.1/x' is not a host name or an IP address; "
                "the port goes into -p. See 'nodetool --help'."
            ),
        ),
        (
            ["status", "--wait-seconds", "3"],
            "--wait-seconds needs --wait-alive. See 'nodetool status --help'.",
        ),
        (
            ["repair", "-st", "9", "-et", "8"],
            "--start-token is greater than --end-token. See 'nodetool repair --help'.",
        ),
        (
            ["repair", "--preview", "--pull"],
            "--preview and --pull exclude one another. See 'nodetool repair --help'.",
        ),
        (["repair", "--exit-code"], "--exit-code needs --preview or --validate. See 'nodetool repair --help'."),
        (
            ["repair", "-hosts", "10.0.0.1", "-local"],
            (
                "-hosts names replicas and -dc, -local choose them by data centre; give one of these only. "
                "See 'nodetool repair --help'."
            ),
        ),
        (
            ["repair", "-dc", "dc1", "-local"],
            (
                "-local is the node's own data centre and -dc names one; give one of these only. "
                "See 'nodetool repair --help'."
            ),
        ),
        (
            ["repair", "-pr", "-dc", "dc1"],
            (
                "-pr repairs each range once if all nodes do it with all replicas; leave -hosts and -dc out. "
                "See 'nodetool repair --help'."
            ),
        ),
        (
            ["repair_admin", "canel"],
            (
                "'canel' is not a command of nodetool repair_admin; did you mean 'cancel'? "
                "See 'nodetool repair_admin --help'."
            ),
        ),
        (
            ["help", "repair_admin", "lst"],
            "'lst' is not a command of nodetool repair_admin; did you mean 'list'? See 'nodetool repair_admin --help'.",
        ),
        (
            ["repair_admin", "xyz"],
            "'xyz' is not a command of nodetool repair_admin. See 'nodetool repair_admin --help'.",
        ),
        (["help", "repair", "more"], "nodetool repair has no commands of its own. See 'nodetool repair --help'."),
        (["repair_admin", "cancel"], "name one repair, or give --all. See 'nodetool repair_admin cancel --help'."),
        (
            ["repair_admin", "cancel", "47", "--all"],
            "name one repair, or give --all. See 'nodetool repair_admin cancel --help'.",
        ),
        (
            ["repair_admin", "cancel", "47", "-s", "48"],
            "name one repair, or give --all. See 'nodetool repair_admin cancel --help'.",
        ),
        (
            ["repair_admin", "throttle", "--bytes-per-second", "fast"],
            (
                "Invalid value for '--bytes-per-second': 'fast' is not a number of bytes such as 500000, 512KiB or "
                "16MiB, nor 'none'. See 'nodetool repair_admin throttle --help'."
            ),
        ),
        (
            ["repair", "-st", "zz"],
            (
                "Invalid value for '-st' / '--start-token': 'zz' is not a decimal number, "
                "nor 0x and hexadecimal digits. See 'nodetool repair --help'."
            ),
        ),
    ],
)
def test_wrong_usage_is_one_line(run: Run, arguments: list[str], line: str) -> None:
    assert run(*arguments) == Ran(2, "", f"nodetool: {line}\n")


@pytest.mark.parametrize(
    "arguments",
    [
        ["status", "--bogus"],
        ["status", "keyspace", "extra"],
        ["why"],
        ["status", "--sort", "size"],
        ["status", "--output", "xml"],
        ["--timeout", "0", "status"],
        ["status", "--wait-alive", "0"],
        ["repair", "-st", "-1"],
        ["repair", "-et", str(2**64)],
        ["repair", "--session-timeout", "0"],
        ["repair_admin", "--bogus"],
        ["repair_admin", "history", "--limit", "1001"],
        ["repair_admin", "throttle", "--bytes-per-second", "-1"],
        ["repair_admin", "throttle", "--bytes-per-second", "0.0k"],
        ["repair_admin", "schedule", "stop"],
        ["-p"],
    ],
)
def test_other_wrong_usage_is_one_line_too(run: Run, arguments: list[str]) -> None:
    ran = run(*arguments)
    assert (ran.status, ran.out) == (2, "")
    assert ran.err.startswith("nodetool: ")
    assert ran.err.count("\n") == 1
    assert " --help'." in ran.err


def test_a_shell_can_complete_commands_and_options(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_NODETOOL_COMPLETE", "bash_complete")
    for words, found in {"nodetool st": ["status", "statusgossip"], "nodetool status --wa": ["--watch"]}.items():
        monkeypatch.setenv("COMP_WORDS", words)
        monkeypatch.setenv("COMP_CWORD", str(len(words.split()) - 1))
        ran = run()
        assert ran.status == 0
        assert {f"plain,{word}" for word in found} <= set(ran.out.splitlines())


def test_help_imports_neither_grpc_nor_rich() -> None:
    code = (
        "import sys; from gossiper_tools.nodetool.main import main; main(['--help']); "
        "names = ('grpc', 'rich', 'google.protobuf', 'gossiper.member', 'numpy'); "
        "print([name for name in names if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.endswith("nodetool help repair\n[]\n")


@pytest.mark.process
def test_ctrl_c_is_one_line() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        command = [
            sys.executable,
            "-m",
            "gossiper_tools.nodetool",
            "-p",
            str(listener.getsockname()[1]),
            "status",
            "--timeout",
            "60",
        ]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            try:
                with listener.accept()[0]:  # nobody answers
                    process.send_signal(signal.SIGINT)
                    out, err = process.communicate(timeout=30)
            finally:
                process.kill()
    assert (process.returncode, out, err) == (130, "", "nodetool: interrupted\n")


@pytest.mark.process
def test_a_reader_that_has_gone_is_no_traceback() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        done = subprocess.run(
            [sys.executable, "-m", "gossiper_tools.nodetool", "--help"],
            stdout=writer,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    finally:
        os.close(writer)
    assert (done.returncode, done.stderr) == (141, "")


@pytest.mark.process
@pytest.mark.parametrize("arguments", [["--help"], ["help", "status"]])
def test_a_full_disk_is_one_line(arguments: list[str]) -> None:
    with Path("/dev/full").open("w") as full:
        command = [sys.executable, "-m", "gossiper_tools.nodetool", *arguments]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, check=False)
        nowhere = subprocess.run([*command, "--wrong"], stdout=full, stderr=full, check=False)
    line = "nodetool: the output cannot be written: No space left on device\n"
    assert (done.returncode, done.stderr) == (1, line)
    assert nowhere.returncode == 2
