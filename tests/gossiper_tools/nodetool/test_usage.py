"""Tests of nodetool's help and usage errors. A usage error prints one line and exits with status 2."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest
from commands import CommandResult

from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.nodetool.main import main, nodetool

Run = Callable[..., CommandResult]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def nodetool(*args: str) -> CommandResult:
        capsys.readouterr()
        status = main(list(args))
        return CommandResult(status, *capsys.readouterr())

    return nodetool


def test_help_is_shown_without_arguments(run: Run) -> None:
    result = run()
    assert result.status == 0
    assert result.out.startswith("Usage: nodetool [OPTIONS] COMMAND ")
    assert (run("help")).out == result.out
    assert (run("--help")).out == result.out
    for line in (
        "0    success",
        "1    the operation failed",
        "2    invalid usage",
        "3    replicas differ",
        "4    partial",
    ):
        assert line in result.out
    assert "5    the node is unreachable" in result.out
    assert "130  interrupted" in result.out


def iter_help_pages(group: click.Group, name: str) -> Iterator[tuple[str, click.Context]]:
    """Yield the name and context of ``group`` and of all its visible subcommands, recursively."""
    context = click.Context(group, info_name=name, terminal_width=78)
    yield name, context
    for child, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from iter_help_pages(command, f"{name} {child}")
        elif not command.hidden:
            yield f"{name} {child}", click.Context(command, info_name=child, parent=context, terminal_width=78)


PAGES = [page for group in (nodetool, kvstore, gossiper) for page in iter_help_pages(group, str(group.name))]
#: The commands whose output is help text, a log or an interactive demo.
COMMANDS_WITHOUT_JSON = {"nodetool help", "kvstore serve", "kvstore demo"}


def test_every_command_supports_json_output() -> None:
    commands = {name: context.command for name, context in PAGES if not isinstance(context.command, click.Group)}
    without_output_option = {
        name for name, command in commands.items() if "--output" not in str([p.opts for p in command.params])
    }
    assert without_output_option == COMMANDS_WITHOUT_JSON


def test_the_same_option_has_the_same_names_in_all_programs() -> None:
    spellings: dict[str, set[str]] = {}
    for page, context in PAGES:
        for option in context.command.get_params(context):
            if not isinstance(option, click.Option):
                continue
            long_names = {name for name in option.opts if name.startswith("--")}
            for key in (str(option.name), *option.opts):
                assert spellings.setdefault(key, long_names) == long_names, (page, key)


def test_kvstore_serve_has_the_options_of_gossiper_run() -> None:
    member_options = {name for option in gossiper.commands["run"].params for name in option.opts}
    store_options = {name for option in kvstore.commands["serve"].params for name in option.opts}
    assert member_options - store_options == {"--set", "--output"}


@pytest.mark.parametrize(("name", "context"), PAGES)
def test_every_help_page_has_examples_and_fits_80_columns(name: str, context: click.Context) -> None:
    text = context.get_help()
    assert max(map(len, text.splitlines())) <= 80
    assert "..." not in text.partition("\nCommands:")[2].partition("\n\n")[0], (
        "command descriptions must not be truncated"
    )
    assert f"  {name.split(maxsplit=1)[0]} " in text.partition("Examples:\n")[2]


def test_help_lists_every_command_under_a_heading(run: Run) -> None:
    text = run("--help").out
    assert "\nRepair:\n  repair " in text
    for command in nodetool.commands.values():
        assert text.count(f"\n  {command.name}  ") == 1
        assert command.get_short_help_str(1_000) in text


def test_help_command_and_help_option_are_equivalent(run: Run) -> None:
    for command in (["why"], ["repair_admin", "list"]):
        assert run("help", *command).out == run(*command, "--help").out
        assert f"Usage: nodetool {' '.join(command)} " in run("help", *command).out


@pytest.mark.parametrize(
    ("arguments", "keywords"),
    [
        (["staus"], ["'staus'", "did you mean 'status'"]),
        (["xyzzy"], ["'xyzzy'"]),
        (["compact"], ["'compact'"]),
        (["recraete"], ["'recraete'"]),
        (["decommission", "--cancel", "--force"], ["--cancel", "--force"]),
        (["getendpoints", "--hex", "xyz"], ["'xyz'", "hexadecimal"]),
        (["setreplicationfactor", "0"], ["FACTOR"]),
        (["drian"], ["'drian'"]),
        (["help", "repiar"], ["'repiar'", "did you mean 'repair'"]),
        (["-p", "0", "status"], ["--port", "'0'", "65535"]),
        (["status", "-p", "x"], ["'x'", "65535", "nodetool status --help"]),
        (["-h", "10.0.0.1/x", "status"], ["'10.0.0.1/x'", " -p "]),
        *(
            (["-h", address, "status"], ["--host"])
            for address in ("a:", ":7000", "a:0", "a:65536", "a:b", "10.0.0.1:1:2", "[::1]:", "[::1", "[::1]7000", "")
        ),
        (["-h", "127.0.0.1:1", "drain", "-p", "2"], ["-h", "-p"]),
        (["-p", "2", "-h", "[::1]:1", "drain"], ["-h", "-p"]),
        (["repair", "-st", "-007"], ["unsigned"]),
        (["repair", "-st", "00ff"], ["0x"]),
        (["status", "--wait-seconds", "3"], ["--wait-seconds", "--wait-alive"]),
        (["repair", "-st", "9", "-et", "8"], ["--start-token", "--end-token"]),
        (["repair", "--preview", "--pull"], ["--preview", "--pull", "nodetool repair --help"]),
        (["repair", "--exit-code"], ["--exit-code", "--validate"]),
        (["repair", "-hosts", "10.0.0.1", "-local"], ["-hosts", "-local"]),
        (["repair", "-dc", "dc1", "-local"], ["-dc", "-local"]),
        (["repair", "-pr", "-dc", "dc1"], ["-pr", "-dc"]),
        (["repair_admin", "canel"], ["'canel'", "did you mean 'cancel'"]),
        (["help", "repair_admin", "lst"], ["did you mean 'list'", "nodetool repair_admin --help"]),
        (["repair_admin", "xyz"], ["'xyz'", "nodetool repair_admin --help"]),
        (["help", "repair", "more"], ["subcommands", "nodetool repair --help"]),
        (["repair_admin", "cancel"], ["--all", "nodetool repair_admin cancel --help"]),
        (["repair_admin", "cancel", "47", "--all"], ["one repair"]),
        (["repair_admin", "throttle", "--bytes-per-second", "fast"], ["'fast'", "16MiB"]),
        (["repair", "-st", "zz"], ["'zz'", "hexadecimal"]),
    ],
)
def test_usage_error_prints_one_line_with_the_cause(run: Run, arguments: list[str], keywords: list[str]) -> None:
    result = run(*arguments)
    result.assert_error(2, *keywords, "--help")
    assert not result.out
    assert ("did you mean" in result.err) == any("did you mean" in keyword for keyword in keywords)


@pytest.mark.parametrize(
    "arguments",
    [
        ["status", "--bogus"],
        ["status", "keyspace", "extra"],
        ["why"],
        ["status", "--output", "xml"],
        ["--timeout", "0", "status"],
        ["status", "--wait-alive", "0"],
        ["repair", "-st", "-1"],
        ["repair", "-et", str(2**64)],
        ["repair", "--repair-timeout", "0"],
        ["repair_admin", "--bogus"],
        ["repair_admin", "history", "--limit", "1001"],
        ["repair_admin", "throttle", "--bytes-per-second", "-1"],
        ["repair_admin", "throttle", "--bytes-per-second", "0.0k"],
        ["repair_admin", "schedule", "stop"],
        ["-p"],
    ],
)
def test_other_usage_errors_print_one_line(run: Run, arguments: list[str]) -> None:
    result = run(*arguments)
    assert (result.status, result.out) == (2, "")
    assert result.err.startswith("nodetool: ")
    assert result.err.count("\n") == 1
    assert " --help'." in result.err


def test_a_shell_can_complete_commands_and_options(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_NODETOOL_COMPLETE", "bash_complete")
    for words, completions in {"nodetool st": ["status"], "nodetool status --wa": ["--watch"]}.items():
        monkeypatch.setenv("COMP_WORDS", words)
        monkeypatch.setenv("COMP_CWORD", str(len(words.split()) - 1))
        result = run()
        assert result.status == 0
        assert {f"plain,{word}" for word in completions} <= set(result.out.splitlines())


def test_help_imports_neither_grpc_nor_rich() -> None:
    code = (
        "import sys; from gossiper_tools.nodetool.main import main; main(['--help']); "
        "names = ('grpc', 'rich', 'google.protobuf', 'gossiper.member', 'numpy'); "
        "print([name for name in names if name in sys.modules])"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.endswith("nodetool help repair\n[]\n")


@pytest.mark.slow
def test_ctrl_c_prints_one_line() -> None:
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
                with listener.accept()[0]:  # Accept the connection, but never respond.
                    process.send_signal(signal.SIGINT)
                    out, err = process.communicate(timeout=30)
            finally:
                process.kill()
    assert (process.returncode, out, err) == (130, "", "nodetool: interrupted\n")


def test_closed_output_pipe_prints_no_traceback() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        result = subprocess.run(
            [sys.executable, "-m", "gossiper_tools.nodetool", "--help"],
            stdout=writer,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )
    finally:
        os.close(writer)
    assert (result.returncode, result.stderr) == (141, "")


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["--help"], ["help", "status"]])
def test_full_disk_prints_one_line(arguments: list[str]) -> None:
    with Path("/dev/full").open("w") as full_device:
        command = [sys.executable, "-m", "gossiper_tools.nodetool", *arguments]
        result = subprocess.run(command, stdout=full_device, stderr=subprocess.PIPE, text=True, check=False)
        without_stderr = subprocess.run([*command, "--wrong"], stdout=full_device, stderr=full_device, check=False)
    assert result.returncode == 1
    assert result.stderr.count("\n") == 1
    assert "No space left on device" in result.stderr
    assert without_stderr.returncode == 2
