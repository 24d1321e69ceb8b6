"""Tests that SECURITY.md is complete, and that ``make guards`` can prove each of its rows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gossiper.cli.main import gossiper
from gossiper_tools.kvstore.cli import kvstore
from gossiper_tools.nodetool.main import nodetool
from gossiper_tools.tablediff.cli.main import tablediff
from scripts.guards import ROOT, Guard, check_guard, find_tests, load_guards

DOCUMENT = (ROOT / "SECURITY.md").read_text()
PROGRAMS = {"gossiper": gossiper, "nodetool": nodetool, "kvstore": kvstore, "tablediff": tablediff}


def read_section(title: str) -> str:
    return DOCUMENT.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def iter_commands(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        for subname, subcommand in command.commands.items():
            yield from iter_commands(f"{name} {subname}", subcommand)
    else:
        yield name, command


COMMANDS = dict(entry for name, program in PROGRAMS.items() for entry in iter_commands(name, program))


def test_every_guarantee_names_a_test_with_a_guard() -> None:
    lines = [line for line in read_section("Guarantees").splitlines() if line.startswith("|")]
    rows = [line for line in lines if not line.endswith(("| test |", "-|"))]
    assert rows
    assert [row for row in rows if "`test_" not in row.rstrip("| ").rpartition("|")[2]] == []
    assert set(re.findall(r"`(test_\w+)`", "".join(rows))) - {guard.function for guard in load_guards()} == set()


def test_every_named_test_exists() -> None:
    assert set(re.findall(r"`(test_\w+)`", DOCUMENT)) - set(find_tests()) == set()


def test_every_guard_has_one_test_and_an_edit_that_applies() -> None:
    tests, problems = find_tests(), []
    for guard in load_guards():
        if len(tests.get(guard.function, ())) != 1:
            problems.append(f"{guard.area}: {guard.test} must be defined once")
        try:
            guard.remove((ROOT / guard.file).read_text())
        except (OSError, ValueError) as error:
            problems.append(f"{guard.area}: {guard.test}: {error}")
    assert not problems, "\n".join(problems)


def test_every_command_is_listed() -> None:
    """The first column has entries such as "`nodetool` `status`, `ring`"."""
    rows = re.findall(r"(?m)^\| `(\w+)` ([^|]*)", read_section("Commands"))
    listed = [f"{program} {name}" for program, names in rows for name in re.findall(r"`([^`]+)`", names)]
    assert sorted(listed) == sorted(COMMANDS)


def test_every_service_and_listener_is_listed() -> None:
    ports = read_section("Ports")
    definitions = "".join(path.read_text() for path in (ROOT / "proto").rglob("*.proto"))
    assert set(re.findall(r"`(\w+Service)`", ports)) == set(re.findall(r"(?m)^service (\w+)", definitions))
    options = {
        f"{name} {option}"
        for name, command in COMMANDS.items()
        for parameter in command.params
        for option in parameter.opts
        if re.fullmatch(r"--(listen.*|admin|web|metrics)", option)
    }
    assert options
    assert [option for option in options if f"`{option} ADDRESS`" not in ports] == []


@pytest.mark.process
@pytest.mark.parametrize(
    ("new", "is_proven"),
    [("return True", True), ("return bool(0)", False), ("return typo", False), ("__import__('pytest').skip()", False)],
)
def test_only_a_real_failure_proves_a_guard(tmp_path: Path, new: str, is_proven: bool) -> None:
    source = "def is_open():\n    return False\n"
    (tmp_path / "door.py").write_text(source)
    (tmp_path / "test_door.py").write_text("import door\ndef test_door():\n    assert not door.is_open()\n")
    guard = Guard("area", "test_door", "door.py", "return False", new)
    assert check_guard(tmp_path, guard, ["test_door.py"], baseline=False)[0] == is_proven
    assert (tmp_path / "door.py").read_text() == source
