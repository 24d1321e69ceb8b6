"""Checks that CONTRIBUTING.md and the changelog name only files, commands and identifiers that exist."""

from __future__ import annotations

import re
import shlex
import subprocess
import tomllib

import pytest
from pages import ROOT, find_code_blocks, read_page

TEXT = read_page("CONTRIBUTING.md")


def test_paths_exist() -> None:
    paths = re.findall(r"[`\"]((?:antientropy|gossiper|gossiper_tools|peerkit|proto|scripts|tests)/[\w/.*]*)", TEXT)
    assert paths
    assert [path for path in paths if not any(ROOT.glob(path))] == []


def test_identifiers_exist_in_the_cited_files() -> None:
    references = re.findall(r"`(\w+)`(?: and `(\w+)`)? (?:in|of|from) `([\w/]+\.py)`", TEXT)
    assert references
    for *names, path in references:
        assert set(filter(None, names)) <= set(re.findall(r"\w+", (ROOT / path).read_text())), path


def test_documented_timeout_matches_the_configuration(pytestconfig: pytest.Config) -> None:
    assert f"times out after {pytestconfig.getini('timeout')} s" in TEXT


def test_make_commands_are_valid() -> None:
    """The targets take minutes or hours, so make only prints what it would run."""
    commands = re.findall(r"(?m)^make (.*)", TEXT) + re.findall(r"`make ([^`]*)`", TEXT)
    assert commands
    for command in set(commands):
        arguments = shlex.split(command, comments=True)
        subprocess.run(["make", "--dry-run", *arguments], cwd=ROOT, check=True, capture_output=True)


@pytest.mark.parametrize(
    ("heading", "pattern"),
    [
        ("Simulation", "tests/simulation/*.py"),
        ("Mutation testing", "scripts/mutate.py"),
        ("Security guards", "scripts/guards.py"),
    ],
)
def test_documented_options_exist(heading: str, pattern: str) -> None:
    options = re.findall(r"--[a-z][a-z-]*", TEXT.partition(f"### {heading}\n")[2].partition("\n##")[0])
    source = "".join(path.read_text() for path in ROOT.glob(pattern))
    assert options
    assert [option for option in options if f'"{option}"' not in source] == []


def test_example_guard_is_a_real_one() -> None:
    (block,) = find_code_blocks("CONTRIBUTING.md", "toml")
    files = (ROOT / "tests" / "security" / "guards").glob("*.toml")
    assert tomllib.loads(block)["guard"][0] in [
        guard for path in files for guard in tomllib.loads(path.read_text())["guard"]
    ]


def test_new_names_in_the_changelog_exist() -> None:
    table = read_page("CHANGELOG.md").partition("#### Names")[2].partition("\n##")[0]
    names = [name for row in re.findall(r"(?m)^\|.*\|(.*)\|$", table) for name in re.findall(r"`(.*?)`", row)]
    source = "".join(
        path.read_text()
        for name in ("antientropy", "gossiper", "gossiper_tools")
        for path in (ROOT / name).rglob("*.py")
    )
    source += "".join(path.read_text() for path in (ROOT / "docs" / "monitoring").iterdir())
    assert names
    assert [name for name in names if name.removesuffix("()") not in source] == []
