"""Runs the verification steps of docs/installation.md. tests/project/test_wheel.py installs the package."""

from __future__ import annotations

from click.testing import CliRunner
from page_scripts import Script, find_files, find_sessions
from pages import assert_output_matches

from gossiper.cli.main import gossiper

PAGE = "installation.md"


def test_verification_steps_print_the_documented_output() -> None:
    outputs = dict(find_sessions(PAGE))
    version = CliRunner().invoke(gossiper, ["--version"], prog_name="gossiper").output
    assert_output_matches(outputs.pop("gossiper --version"), version, exact=True)
    assert_output_matches(outputs.pop("python check.py"), Script(find_files(PAGE)["check.py"]).wait())
    assert not outputs
