"""Checks the installation instructions against pyproject.toml, and runs their verification steps.

The pip commands are validated but not run, because tests/project/test_wheel.py builds and installs the package.
"""

from __future__ import annotations

import re
import shlex
import tomllib

import pytest
from click.testing import CliRunner
from page_scripts import Script, find_commands, find_files, find_sessions
from pages import ROOT, assert_output_matches, read_page

from gossiper import __version__
from gossiper.cli.main import gossiper

PAGE = "installation.md"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def list_names(heading: str) -> set[str]:
    """Return the names in the first column of the table under ``heading``."""
    section = read_page(PAGE).partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return set(re.findall(r"(?m)^\| `(\w+)` \|", section))


def test_page_lists_the_declared_python_versions_extras_and_commands() -> None:
    (requirement,) = re.findall(r"(?m)^- Python .*", read_page(PAGE))
    assert re.findall(r"3\.\d+", requirement) == re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    assert list_names("Optional features") == set(PROJECT["optional-dependencies"])
    assert list_names("Commands") == set(PROJECT["scripts"])


@pytest.mark.parametrize("page", [PAGE, "in-a-web-service.md", "testing.md"])
def test_pip_commands_install_the_clone_or_its_wheel(page: str) -> None:
    commands = [shlex.split(line) for line in find_commands(page) if line.startswith("pip install")]
    assert commands
    for _, _, target, *_ in commands:
        path, _, extras = target.removesuffix("]").partition("[")
        assert path in {".", f"dist/{PROJECT['name']}-{__version__}-py3-none-any.whl"}
        assert set(re.findall(r"\w+", extras)) <= set(PROJECT["optional-dependencies"])


def test_verification_steps_print_the_documented_output() -> None:
    outputs = dict(find_sessions(PAGE))
    version = CliRunner().invoke(gossiper, ["--version"], prog_name="gossiper").output
    assert_output_matches(outputs.pop("gossiper --version"), version, exact=True)
    assert_output_matches(outputs.pop("python check.py"), Script(find_files(PAGE)["check.py"]).wait())
    assert not outputs
